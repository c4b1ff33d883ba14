"""Lets the real cuDNN build its plans for GPUs that are absent.

XLA can ask cuDNN for a plan without a device. cuDNN then loads the plan's kernels, so a stand-in
for CUDA's driver reports that this has worked. No kernel runs. The wheels of the extra `torch`
bring cuDNN, NVRTC and the driver's header.
"""

import json
import os
import re
import subprocess
import sys
import sysconfig
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import jax
import jax.numpy as jnp

from research.cost import topology
from research.errors import UserError
from research.parallel.kernels.attention_choice import Facts, Scores, choose_attention
from research.parallel.kernels.attention_inputs import Band, Form, Mask, Operands, Terms
from research.parallel.kernels.choices import TARGET
from research.parallel.kernels.cudnn_attention import (
    Call,
    _in_one_call,
    deterministic_workspace,
    obstacle_to_cudnn,
    pads_with_mask,
    takes_documents,
    trial_of,
)
from research.parallel.spmd.compilation import compile_program, compute_capability
from research.parallel.spmd.mesh import MeshConfig

NVIDIA = Path(sysconfig.get_path("purelib"), "nvidia")
HEADER = NVIDIA / "cu13/include/cuda.h"
HAS_CUDNN = HEADER.exists() and (NVIDIA / "cudnn/lib").exists()

WITHOUT_DEVICE = "--xla_gpu_cudnn_deviceless_compilation_mode=CUDNN_DEVICELESS_COMPILATION_ALWAYS"
LOADS = re.compile("cu(Func|Kernel|Library|Module)")
GIVES_HANDLE = re.compile(r"Load(Data|DataEx|FatBinary|FromFile)?$|Get(Function|Kernel|Module)$")
NO_DRIVER = 34  # CUDA_ERROR_STUB_LIBRARY


def in_one_call(query, key, value, mask=None, bias=None, *, is_causal, window=None):
    """Returns our call of cuDNN, with the arguments of `jax.nn.dot_product_attention`."""
    form = Form(query.shape[3] ** -0.5, Band(is_causal, window))
    terms = Terms(None if mask is None else Mask.of(jnp.asarray(mask)), bias=bias)
    return _in_one_call(form, Operands(query, key, value), terms)


def environment_with_driver(folder: Path) -> dict[str, str]:
    """Builds the stand-in in `folder`. Returns the variables of a process that uses it."""
    lines = ["static char handle[4096];"]
    for name in sorted(set(re.findall(r"\bcu[A-Z]\w+", HEADER.read_text()))):
        if not LOADS.match(name):
            lines.append(f"int {name}() {{ return {NO_DRIVER}; }}")
        elif GIVES_HANDLE.search(name):
            lines.append(f"int {name}(void **result) {{ *result = handle; return 0; }}")
        else:
            lines.append(f"int {name}() {{ return 0; }}")
    command = ["cc", "-shared", "-fPIC", "-x", "c", "-", "-o", str(folder / "libcuda.so.1")]
    subprocess.run(command, input="\n".join(lines), text=True, check=True)
    (folder / "libcuda.so").symlink_to("libcuda.so.1")
    libraries = f"{folder}:{NVIDIA}/cudnn/lib:{NVIDIA}/cu13/lib"
    return os.environ | {"LD_LIBRARY_PATH": libraries, "XLA_FLAGS": WITHOUT_DEVICE}


@contextmanager
def installed_versions():
    """Describes absent GPUs with the installed cuDNN and CUDA, which XLA compares with its own."""
    header = (NVIDIA / "cudnn/include/cudnn_version.h").read_text()
    minor, level = (re.search(rf"CUDNN_{n} (\d+)", header)[1] for n in ("MINOR", "PATCHLEVEL"))
    describe = topology._description

    def with_versions(hardware):
        text = re.sub(
            r"(dnn_version_info \{ major: 9 minor:) \d+", rf"\1 {minor}", describe(hardware)
        )
        text = re.sub(r"runtime_version \{.*\}", "runtime_version { major: 13 minor: 0 }", text)
        return text.replace(
            "gpu_device_info {", f'gpu_device_info {{ dnn_version: "9.{minor}.{level}"'
        )

    with patch.object(topology, "_description", with_versions):
        yield


@contextmanager
def on_one(gpu, is_deterministic):
    with (
        installed_versions(),
        topology.compiling_for(f"{gpu}:1") as devices,
        jax.set_mesh(MeshConfig().build(devices)),
        TARGET.changed(is_deterministic=is_deterministic),
    ):
        yield


def plan_of(
    gpu,
    is_deterministic,
    length=4096,
    width=128,
    key_heads=4,
    is_causal=True,
    has_window=False,
    has_mask=False,
    has_bias=False,
):
    """Returns whether we choose cuDNN for this attention, the workspace that we assume, the bytes
    of the queries in float32, and the workspace of cuDNN's backward pass or else its error."""
    is_masked = has_mask or (not has_bias and pads_with_mask(length, is_causal))
    call = Call(2, 4, key_heads, length, length, width, is_causal, has_window, is_masked, has_bias)
    window = 100 if has_window else None

    def loss(*arrays):
        return in_one_call(*arrays, is_causal=is_causal, window=window).sum(dtype=jnp.float32)

    def shape(*sizes, dtype=jnp.bfloat16):
        return jax.ShapeDtypeStruct((2, *sizes), dtype, sharding=jax.P())

    with on_one(gpu, is_deterministic):
        arrays = [shape(length, heads, width) for heads in (4, key_heads, key_heads)]
        mask = shape(1, length, length, dtype=bool) if has_mask else None
        bias = jax.ShapeDtypeStruct((1, 4, length, length), jnp.bfloat16, sharding=jax.P())
        workspace = deterministic_workspace(2 * 4 * length**2, compute_capability())
        plan = {
            "call": call,
            "is_chosen": obstacle_to_cudnn(call) is None,
            "assumed": 2 * 2 * 4 * length**2 if has_bias else workspace * is_deterministic,
            "queries": 4 * arrays[0].size,
        }
        lowered = jax.jit(jax.grad(loss, (0, 1, 2, 4))).lower(
            *arrays, mask, bias if has_bias else None
        )
        try:
            text = compile_program(lowered, is_deterministic).as_text()
        except UserError as error:
            return plan | {"error": str(error)}
    [size] = re.findall(r"u8\[(\d+)\]\S*\) custom-call.*fmha\w*Backward", text)
    return plan | {"workspace": int(size)}


def plan_of_trial(gpu, is_deterministic, traits):
    """Returns whether we choose cuDNN for a call with these `traits`, and any error with which it
    then refuses the program of the trial."""
    call = Call(2, 4, 2, 4096, 4096, 128, True, has_window=False, has_mask=False)._replace(**traits)
    with on_one(gpu, is_deterministic):
        facts = Facts(call, jnp.dtype("bfloat16"), "gpu", Scores(1, None, True))
        is_refused = call.is_packed and not takes_documents(call)
        plan = {"call": call, "is_chosen": False}
        if is_refused or choose_attention(facts).kernel != "cudnn":
            return plan
        plan["is_chosen"] = True
        trial = trial_of(call)
        arrays = [jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=jax.P()) for x in trial.shapes]
        try:
            compile_program(jax.jit(trial.program()).lower(*arrays), is_deterministic)
        except (UserError, jax.errors.JaxRuntimeError) as error:
            plan["error"] = str(error)
    return plan


if __name__ == "__main__":
    forms = json.loads(sys.argv[1])
    print(json.dumps([(plan_of_trial if "traits" in form else plan_of)(**form) for form in forms]))
