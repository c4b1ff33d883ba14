"""MaxText's side of `beside_maxtext.py`. It runs in the environment of `maxtext_peers.txt`.

It calls MaxText's `train_step`, and not its program `train`, which starts Google Cloud's clients.
"""

import os

# MaxText reads the first variable when it is imported. It then replaces its clients for storage and
# monitoring by stubs, among them the one that asks the metadata server.
os.environ.update(
    DECOUPLE_GCLOUD="TRUE",
    NO_GCE_CHECK="true",
    TPU_SKIP_MDS_QUERY="1",
    HF_HUB_OFFLINE="1",
    JAX_PLATFORMS="cpu",
    JAX_SKIP_CUDA_CONSTRAINTS_CHECK="1",
)

import contextlib
import itertools
import sys
import tempfile
from importlib.metadata import version
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import maxtext
import numpy as np
from flax.core.spmd import logical_axis_rules

from harness.workers import serve, timed
from research.cost.topology import compiling_for
from research.hosts.system.cpu import keep_freed_memory
from research.hosts.system.hardware import GPUS
from research.parallel.compiling.collectives import collectives
from research.parallel.compiling.flops import matrix_flops
from research.parallel.compiling.hlo import parse
from research.parallel.compiling.step_time import step_time
from research.parallel.spmd.compilation import compile_program

with contextlib.redirect_stdout(sys.stderr):  # its stubs print, and the output is for answers
    from maxtext.configs import pyconfig
    from maxtext.trainers.pre_train import train, train_compile
    from maxtext.utils import maxtext_utils, sharding

SWITCHED_OFF = (
    *("enable_goodput_recording", "monitor_goodput", "monitor_step_time_deviation"),
    *("enable_gcp_goodput_metrics", "enable_gcp_step_deviation_metrics"),
    *("enable_rolling_window_goodput", "managed_mldiagnostics_on_demand_profiling"),
    *("enable_tensorboard", "enable_checkpointing", "log_config", "packing"),
)

OUR_NAMES = {
    "token_embedder.embedding": "embedding",
    "decoder_norm.scale": "final_norm.scale",
    "logits_dense.kernel": "head",
    "pre_self_attention_layer_norm.scale": "blocks.attention_norm.scale",
    "post_self_attention_layer_norm.scale": "blocks.mlp_norm.scale",
    "query.kernel": "blocks.attention.query.kernel",
    "key.kernel": "blocks.attention.key.kernel",
    "value.kernel": "blocks.attention.value.kernel",
    "out.kernel": "blocks.attention.output.kernel",
    "wi_0.kernel": "blocks.mlp.gate.kernel",
    "wi_1.kernel": "blocks.mlp.up.kernel",
    "wo.kernel": "blocks.mlp.down.kernel",
}
"""Our name of each parameter, by the end of its path in MaxText."""


def compile_step(settings: dict[str, Any], devices: list[Any]) -> tuple[Any, Any, dict[str, int]]:
    """Returns the compiled step of Llama 3 8B with `settings`, its abstract state and its mesh."""
    config = pyconfig.initialize(
        ["", str(Path(maxtext.__file__).parent / "configs/base.yml")],
        model_name="llama3-8b",
        override_model_config=True,
        run_name="benchmark",
        base_output_directory=tempfile.gettempdir(),
        dataset_type="synthetic",
        skip_jax_distributed_system=True,
        jax_cache_dir="",
        **dict.fromkeys(SWITCHED_OFF, False),
        **settings,
    )
    jax.config.update("jax_remove_size_one_mesh_axis_from_type", True)  # as its `train` does
    mesh = jax.sharding.Mesh(np.reshape(devices, config.ici_parallelism), config.mesh_axes)
    (state, batch), _, of_state, _, model = train_compile.get_shaped_inputs(mesh, config)
    of_parameters, of_state = sharding.maybe_update_params_sharding_with_opt(config, of_state)
    of_batch = sharding.get_input_data_sharding(config, mesh)
    step, inputs, outputs, _, donated = maxtext_utils.get_functional_train_with_signature(
        train.train_step, of_batch, of_state, model, config, of_parameters
    )
    step = jax.jit(
        step, in_shardings=inputs, out_shardings=outputs, donate_argnums=donated, keep_unused=True
    )
    with jax.set_mesh(mesh), logical_axis_rules(config.logical_axis_rules):
        return compile_program(step.lower(state, batch)), state, dict(mesh.shape)


def cost(settings: dict[str, Any]) -> dict[str, float]:
    """Returns the cost of a step for one of 8 H100s, counted as `research inspect` counts ours."""
    with compiling_for("h100:8") as devices:
        compiled, _, mesh = compile_step(settings, devices)
    program, memory = parse(compiled.as_text()), compiled.memory_analysis()
    results = memory.output_size_in_bytes - memory.alias_size_in_bytes
    estimate = step_time(program, mesh, GPUS["h100"])
    return {
        "memory GB": (memory.argument_size_in_bytes + memory.temp_size_in_bytes + results) / 1e9,
        "TFLOPs": matrix_flops(program) / 1e12,
        "sent GB": sum(each.total for each in collectives(program, mesh)) / 1e9,
        "read and written GB": estimate.bytes / 1e9,
        "estimated seconds": estimate.total,
    }


def initial_value(path: Any, leaf: Any, arrays: dict[str, np.ndarray]) -> jax.Array:
    """Returns a leaf of MaxText's state: our weights for a parameter, and otherwise zeros."""
    names = [str(part.key) for part in path if hasattr(part, "key")]
    if names[0] != "model" or not jnp.issubdtype(leaf.dtype, jnp.floating):
        return jnp.zeros(leaf.shape, leaf.dtype)
    value = arrays[f"parameters.{OUR_NAMES['.'.join(names[-2:])]}"]
    if names[2].startswith("layers_"):
        value = value[int(names[2].removeprefix("layers_"))]
    if names[-2] == "query":  # MaxText has the scale of the attention scores in these weights
        value = value / leaf.shape[-1] ** 0.5
    return jnp.array(value.reshape(leaf.shape))


class Training:
    """Steps on the CPU, with the weights and batches that `reigen_worker` has written."""

    def parity(self, settings: dict[str, Any], path: str) -> list[float]:
        """Returns the loss of each batch in the file, before its update."""
        keep_freed_memory()  # as Reigen does
        arrays = dict(np.load(path))
        self.step, state, _ = compile_step(settings, jax.devices())
        self.state = jax.tree.map_with_path(lambda *leaf: initial_value(*leaf, arrays), state)
        self.batches = itertools.cycle(zip(arrays["inputs"], arrays["targets"], strict=True))
        return [self._one_step() for _ in arrays["inputs"]]

    def run(self, steps: int) -> tuple[list[float], list[float]]:
        """Returns wall and CPU seconds of each step."""
        return timed(self._one_step, steps)

    def _one_step(self) -> float:
        batch = {}
        for name, tokens in zip(("inputs", "targets"), next(self.batches), strict=True):
            batch[name] = tokens.astype(np.int32)
            batch[f"{name}_position"] = np.indices(tokens.shape, np.int32)[1]
            batch[f"{name}_segmentation"] = np.ones(tokens.shape, np.int32)
        self.state, metrics = self.step(self.state, batch)
        return float(metrics["scalar"]["learning/loss"])


if __name__ == "__main__":
    training = Training()
    serve(
        {
            "versions": lambda: {name: version(name) for name in ("maxtext", "jax", "flax")},
            "cost": cost,
            "parity": training.parity,
            "run": training.run,
        }
    )
