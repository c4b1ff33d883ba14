"""cuDNN gets only attention that it can train, and `inspect` counts its workspace."""

import json
import subprocess
import sys
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import research
from research.cost.topology import compiling_for
from research.data import shapes_only
from research.hosts.group.log import forget_printed
from research.layers import SelfAttention
from research.models.wrapping.any_module import predicted
from research.parallel.jaxprs.rewriting import call_rewritten, equations_of
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.kernels.choices import TARGET
from research.parallel.kernels.cudnn_attention import Call, obstacle_to_cudnn
from research.parallel.rewrites.attention.replacement import find_attention
from research.parallel.rewrites.patterns import replacing
from research.parallel.spmd.side_by_side import side_by_side
from research.runs.preparation.setup import RunSetup
from research.tools.cli.options import override
from tests.absent_driver import HAS_CUDNN, environment_with_driver, in_one_call
from tests.absent_gpus import on_absent_gpu

needs_compiler = pytest.mark.skipif(
    find_spec("jax_plugins") is None, reason="needs a compiler: make setup EXTRA=gpu-compiler"
)
needs_cudnn = pytest.mark.skipif(not HAS_CUDNN, reason="needs cuDNN: make setup EXTRA=torch")


def keys_in_cudnn(function, *shapes):
    equations = equations_of(make_jaxpr(function)(*shapes).jaxpr)
    calls = (each for each in equations if "product_attention_fwd" in each.primitive.name)
    return [call.invars[1].aval.shape[1] for call in calls]


def users_attention(notes, x, mask):
    attend = partial(jax.nn.dot_product_attention, x, x, x, mask=mask)
    return call_rewritten(attend, replacing("attention", find_attention, notes))


def our_attention(x, mask):
    layer = SelfAttention(16, heads=2, dtype=jnp.bfloat16, rngs=nnx.Rngs(0))
    return predicted(lambda layer: layer(x.reshape(*x.shape[:2], 16), mask), layer)


def with_mask(length):
    x = jax.ShapeDtypeStruct((1, length, 2, 8), jnp.bfloat16)
    return x, jax.ShapeDtypeStruct((1, 1, length, length), bool)


@pytest.mark.parametrize("attend", [partial(users_attention, []), our_attention])
def test_masked_keys_never_end_in_the_middle_of_a_tile(attend):
    with on_absent_gpu("h100"):
        assert keys_in_cudnn(attend, *with_mask(192)) == [256]
        assert keys_in_cudnn(attend, *with_mask(190)) == [190]


@pytest.mark.slow_cases("False")
@pytest.mark.parametrize("is_causal", [False, True])
def test_added_keys_change_no_result(is_causal, monkeypatch):
    """XLA's attention stands for cuDNN's. Without `is_causal`, the first query sees no key."""
    plain, random = jax.nn.dot_product_attention, np.random.default_rng(0)
    monkeypatch.setattr(
        jax.nn, "dot_product_attention", lambda *x, implementation, **options: plain(*x, **options)
    )
    arrays = random.normal(size=(3, 1, 64, 1, 4)).astype(np.float32)
    mask = (random.random((1, 1, 64, 64)) < 0.5) | np.eye(64, dtype=bool)
    mask[0, 0, 0] = is_causal
    found, expected = (
        attend(*arrays, mask=mask, is_causal=is_causal) for attend in (in_one_call, plain)
    )
    np.testing.assert_allclose(found, expected, atol=1e-6)  # float32


def test_a_b200_computes_deterministic_attention_with_a_mask_without_cudnn():
    notes = []
    with on_absent_gpu("b200"):
        assert keys_in_cudnn(partial(users_attention, []), *with_mask(128))
        with TARGET.changed(is_deterministic=True):
            assert not keys_in_cudnn(partial(users_attention, notes), *with_mask(128))
            assert not keys_in_cudnn(our_attention, *with_mask(128))
    assert "because cuDNN has no deterministic gradients with a mask" in notes[0].text


@pytest.mark.parametrize(
    ("gpu", "flags", "fits"),
    [
        ("h100", "", True),
        ("h100", "--xla_gpu_deterministic_ops=true", False),
        ("a100", "--xla_gpu_exclude_nondeterministic_ops", False),
        ("b200", "--xla_gpu_deterministic_ops=true", True),
    ],
)
def test_only_deterministic_attention_needs_the_workspace(gpu, flags, fits, monkeypatch):
    call = Call(1, 32, 32, 32_768, 32_768, 128, is_causal=True, has_window=False, has_mask=False)
    jax.devices()  # XLA must not read the flags
    monkeypatch.setenv("XLA_FLAGS", flags)
    with on_absent_gpu(gpu), TARGET.changed(absent_memory=80e9):
        assert (obstacle_to_cudnn(call) is None) == fits


def test_the_workspace_grows_with_the_models_side_by_side():
    call = Call(1, 32, 32, 8192, 8192, 128, is_causal=True, has_window=False, has_mask=False)
    found = []
    with on_absent_gpu("h100"), TARGET.changed(is_deterministic=True, absent_memory=80e9):
        for models in (4, 5):  # 4.3 GB each, of 20 GB
            mapped = side_by_side(lambda _: found.append(obstacle_to_cudnn(call)))
            jax.eval_shape(mapped, jax.ShapeDtypeStruct((models,), bool))
    assert found == [None, "needs a workspace of over 20 GB for deterministic gradients"]


MODEL = research.TransformerConfig(layers=1, width=256, heads=32, dtype="bfloat16")


@pytest.mark.exhaustive
@needs_compiler
@pytest.mark.parametrize(("microbatch", "fits"), [(17, True), (18, False)])
def test_a_private_run_counts_the_workspace_of_all_its_examples(microbatch, fits, capsys):
    """An example needs 2 · 32 · 4096² bytes, or 1.07 GB. An H100 gives a workspace 19 GB."""
    forget_printed()
    experiment = research.Experiment(MODEL, research.TextConfig(context=4096, batch=32))
    options = "--algorithm dp-sgd --algorithm.noise-multiplier 1 --algorithm.microbatch"
    experiment = override(experiment, [*options.split(), str(microbatch)], "test")
    data = shapes_only(experiment.data.specification(), "tokens", 4096)
    with compiling_for("h100:1") as devices:
        run = RunSetup(experiment, experiment.mesh.build(devices), data)
        with jax.set_mesh(run.mesh):
            assert ("__cudnn$" in run.training.lower().as_text()) == fits
    assert ("needs a workspace of over 19 GB" in capsys.readouterr().err) != fits


@pytest.mark.exhaustive
@needs_compiler
def test_inspect_counts_the_workspace_on_each_device():
    experiment = research.Experiment(MODEL, research.TextConfig(context=8192, batch=2))
    found = research.inspect(experiment, topology="h100:2", **{"run.deterministic": True})
    workspace = 2 * 32 * 8192**2
    assert found.attention == "cudnn"
    assert workspace < found.memory.total < 1.1 * workspace  # all else is small in this model


def real_plans(folder, forms):
    """Returns the `plan_of` each of the `forms`, from a process that can load cuDNN."""
    command = [sys.executable, "-m", "tests.absent_driver", json.dumps(forms)]
    ended = subprocess.run(
        command,
        env=environment_with_driver(folder),
        cwd=Path(__file__).parents[3],
        capture_output=True,
        text=True,
    )
    assert ended.returncode == 0, ended.stderr[-3000:]
    return json.loads(ended.stdout.splitlines()[-1])


@pytest.mark.exhaustive
@needs_compiler
@needs_cudnn
def test_the_real_cudnn_has_the_workspace_and_the_gap_that_we_assume(tmp_path):
    masked = {"length": 4032, "has_mask": True, "is_deterministic": True}  # 64 + 128 · 31
    h100, b200 = real_plans(tmp_path, [masked | {"gpu": gpu} for gpu in ("h100", "b200")])
    assert_as_assumed(h100)
    assert not b200["is_chosen"] and "--compute.fused-attention False" in b200["error"]


FORMS = {
    "causal": {},
    "window": {"has_window": True, "width": 64},
    "all-keys": {"is_causal": False, "key_heads": 2, "width": 72, "length": 4002},
    "mask": {"is_causal": False, "has_mask": True, "key_heads": 2},
    "causal-mask-padded": {"has_mask": True, "length": 4032},
    "odd": {"length": 4001},
    "odd-all-keys": {"is_causal": False, "length": 4001},
    "bias": {"is_causal": False, "has_bias": True, "length": 1024},
    "causal-bias-odd": {"has_bias": True, "key_heads": 2, "length": 577},
    "window-mask": {"has_mask": True, "has_window": True},
}


@needs_compiler
@needs_cudnn
@pytest.mark.exhaustive
@pytest.mark.parametrize("gpu", ["a100", "h100", "b200"])
def test_the_real_cudnn_has_a_plan_for_exactly_the_forms_that_we_choose(gpu, tmp_path):
    forms = [*FORMS.values(), *([{"width": 256}] if gpu == "h100" else [])]
    forms = [form | {"gpu": gpu, "is_deterministic": on} for form in forms for on in (False, True)]
    for plan in real_plans(tmp_path, forms):
        assert plan["is_chosen"] == ("error" not in plan), plan
        if plan["is_chosen"]:
            assert_as_assumed(plan)


TRAITS = [
    {"is_packed": True, "has_chunks": True, "has_sinks": True},
    {"is_packed": True, "is_causal": False, "value_width": 64},
    {"width": 192, "value_width": 128, "has_chunks": True},
    {"width": 96, "value_width": 64, "has_mask": True},
    {"has_mask": True, "has_window": True, "has_chunks": True},
    {"has_sinks": True, "has_window": True, "width": 64},
]


@needs_compiler
@needs_cudnn
@pytest.mark.exhaustive
@pytest.mark.parametrize("is_deterministic", [False, True])
@pytest.mark.parametrize("gpu", ["a100", "h100", "b200"])
def test_the_real_cudnn_has_a_plan_for_each_trial_that_we_choose(gpu, is_deterministic, tmp_path):
    forms = [{"gpu": gpu, "is_deterministic": is_deterministic, "traits": each} for each in TRAITS]
    chosen = [plan for plan in real_plans(tmp_path, forms) if plan["is_chosen"]]
    assert chosen and [plan for plan in chosen if "error" in plan] == []


def assert_as_assumed(plan):
    """Beside the assumed workspace, cuDNN keeps up to five arrays of the queries' size in float32,
    and rounds the lengths up to whole tiles."""
    assert plan["is_chosen"] and "error" not in plan, plan
    assert 0 <= plan["workspace"] - plan["assumed"] <= 5 * plan["queries"] + 0.05 * plan["assumed"]


@pytest.mark.parametrize(("heads", "key_heads", "on_device"), [(32, 8, (8, 2)), (8, 1, (2, 1))])
def test_context_and_tensor_both_divide_the_heads(heads, key_heads, on_device):
    def attend(query, key):
        plain = partial(jax.nn.dot_product_attention, query, key, key, is_causal=True)
        return call_rewritten(plain, replacing("attention", find_attention, []))

    shapes = [jax.ShapeDtypeStruct((1, 4096, n, 64), jnp.bfloat16) for n in (heads, key_heads)]
    with on_absent_gpu("h100", context=2, tensor=2):
        equations = equations_of(make_jaxpr(attend)(*shapes).jaxpr)
    [call] = [each for each in equations if "product_attention_fwd" in each.primitive.name]
    assert tuple(x.aval.shape[2] for x in call.invars[:2]) == on_device
