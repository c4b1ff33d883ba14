"""Numbers that the doctor compares: each kernel of accelerators with its plain form, and a few
steps of a small transformer on random tokens between meshes and precisions.
"""

import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from research.data import own_dataset, shapes_only
from research.experiment import SGD, AdamW, Experiment, RunConfig, TextConfig
from research.models import TransformerConfig
from research.models.decoder.attention import Attention
from research.models.decoder.mixture import Mixture
from research.models.specification import Specification
from research.models.wrapping.any_module import predicted
from research.parallel.kernels import grouped_matmul
from research.parallel.kernels.custom_kernels import difference
from research.parallel.spmd.compilation import AMPERE, HOPPER, compiler_options, compute_capability
from research.parallel.spmd.mesh import MeshConfig, describe
from research.privacy.keys import RunSecret
from research.runs.preparation.setup import RunSetup, tune_process
from research.tools.checks.trial import first_steps

CONFIG = TransformerConfig(
    width=256, heads=4, key_value_heads=2, hidden=256, experts=8, initial_deviation=0.06
)
LENGTH = 256


def comparisons(platform: str) -> dict[str, Callable[[], float]]:
    """Returns a comparison for each kernel that the devices of this process would use."""
    of_groups = grouped_matmul.difference_from_numpy
    found: dict[str, Callable[[], float]] = {}
    if platform == "tpu" or (platform == "gpu" and compute_capability() >= AMPERE):
        kernel = "splash" if platform == "tpu" else "cudnn"
        found[f"{kernel} attention"] = partial(attention, kernel)
        found[f"{kernel} attention with a window"] = partial(attention, kernel, window=100)
        found[f"{kernel} attention with documents"] = partial(attention, kernel, packed=True)
    found["grouped matmul of XLA"] = partial(of_groups, grouped_matmul.TILES)
    if platform == "tpu":
        found["grouped matmul of Pallas"] = partial(of_groups, grouped_matmul.MEGABLOX)
    elif platform == "gpu" and compute_capability() == HOPPER:
        found["grouped matmul of Pallas"] = partial(of_groups, grouped_matmul.MOSAIC_GPU)
    if jax.local_device_count() > 1:
        found["exchange of experts"] = exchange
    return found


def attention(kernel: Any, window: int | None = None, packed: bool = False) -> float:
    """Returns the difference of a layer with this `kernel` from XLA's attention in float32."""
    documents = np.arange(2 * LENGTH).reshape(2, LENGTH) // 150 if packed else None
    plain = replace(CONFIG, window=window, attention="xla")
    fused = replace(plain, attention=kernel, dtype="bfloat16")
    expected, results = (
        _with_gradients(Attention(config, nnx.Rngs(0)), documents=documents)
        for config in (plain, fused)
    )
    return difference(results, expected)


def exchange() -> float:
    """Returns the difference of a mixture on two devices from that on one, with an uneven load."""
    mixture = Mixture(replace(CONFIG, expert_kernel="xla"), nnx.Rngs(0))
    # Each token chooses one of these two experts, and the first device has both.
    mixture.router[...] = mixture.router[...].at[:, 2:].multiply(0.1)
    expected = _with_gradients(mixture, training=True)
    with jax.set_mesh(MeshConfig(data=1, expert=2).build(jax.local_devices()[:2])):
        return difference(_with_gradients(mixture, training=True), expected)


def _with_gradients(layer: nnx.Module, **arguments: Any) -> list[np.ndarray]:
    """Returns the output of `layer` for random tokens, and the gradients of them and of weights."""
    graph, state = nnx.split(layer)
    x, gradient = np.random.default_rng(0).normal(size=(2, 2, LENGTH, CONFIG.width))

    def apply(state: Any, x: jax.Array) -> jax.Array:
        outputs = predicted(lambda layer: layer(x, **arguments), nnx.merge(graph, state))
        return jax.tree.leaves(outputs)[0].astype(jnp.float32)

    def both(state: Any, x: jax.Array, gradient: jax.Array) -> Any:
        output, backward = jax.vjp(apply, state, x)
        return output, backward(gradient)

    return jax.device_get(jax.tree.leaves(jax.jit(both)(jax.device_get(state), x, gradient)))


STEPS, CONTEXT, VOCABULARY = 3, 16, 64
LONG_BATCH, LONG_CONTEXT = 64, 64
MODEL = TransformerConfig(layers=1, width=64, heads=2)
RUN = RunConfig(steps=8, deterministic=True, compilation_cache=False)
METRICS = ("loss", "gradient_norm")


def first_metrics(devices: list[Any], batch: int) -> tuple[str, dict[str, list[float]]]:
    """Returns the name of the mesh, and `METRICS` at each step. Shards batch and parameters.

    `devices` are all of the run, or a single one. All processes must call this.
    """
    text = TextConfig(context=CONTEXT, batch=batch, vocabulary_size=VOCABULARY)
    optimizer = AdamW(learning_rate=1e-3, schedule="constant")
    mesh = MeshConfig(fsdp=math.gcd(len(devices), MODEL.width))
    setup = random_setup(Experiment(MODEL, text, optimizer=optimizer, mesh=mesh, run=RUN), devices)
    with jax.default_matmul_precision("highest"):  # the rounding of TF32 would hide small faults
        metrics = first_steps(setup, STEPS).metrics
    return describe(setup.mesh), {name: [step[name] for step in metrics] for name in METRICS}


def bfloat16_errors(device: Any) -> dict[str, float]:
    """Returns the error of each parameter's update by a step in bfloat16 on one `device`.

    An error is relative to the norm of the update in float32. A few tokens are frequent, as in a
    text, so their gradients are sums of thousands of terms.
    """
    shape = (LONG_BATCH, LONG_CONTEXT + 1)
    tokens = (np.random.default_rng(0).zipf(2, shape) % VOCABULARY).astype(np.int32)
    with jax.default_matmul_precision("highest"):
        expected = _updates(device, "float32", tokens)
    return {
        name: float(np.linalg.norm(update - expected[name]) / np.linalg.norm(expected[name]))
        for name, update in _updates(device, "bfloat16", tokens).items()
    }


def _updates(device: Any, dtype: Any, tokens: np.ndarray) -> dict[str, np.ndarray]:
    """Returns the change of each parameter by one step of SGD on `tokens` [batch, context + 1]."""
    experiment = Experiment(
        replace(MODEL, dtype=dtype, tied_head=False),  # a head would hide errors of the table
        TextConfig(context=LONG_CONTEXT, batch=LONG_BATCH, vocabulary_size=VOCABULARY),
        optimizer=SGD(learning_rate=1.0, schedule="constant", clip=None),
        run=RUN,
    )
    training = random_setup(experiment, [device]).training
    batch = training.batch_layout.place({"inputs": tokens[:, :-1], "targets": tokens[:, 1:]})
    with jax.set_mesh(training.setup.mesh):
        state = training.programs.init.lower().compile(compiler_options())()
        before = jax.tree.map(np.array, state.parameters)  # the step donates the state
        state, _ = training.lower().compile(compiler_options())(state, batch)
    updates = jax.tree.map(np.subtract, jax.device_get(state.parameters), before)
    return {
        jax.tree_util.keystr(path, simple=True, separator="/"): update
        for path, update in jax.tree.leaves_with_path(updates)
    }


def random_setup(experiment: Experiment, devices: list[Any] | None = None) -> RunSetup:
    """Returns `experiment` on `devices` (None: all), with random data and a public secret."""
    config, rows, random = experiment.data, 32 * experiment.data.batch, np.random.default_rng(0)
    if isinstance(config, TextConfig):
        tokens = random.integers(0, config.vocabulary_size, (rows, config.context + 1), np.int32)
        data = shapes_only(Specification((config.context,), config.vocabulary_size), "tokens", rows)
        data = replace(data, train=own_dataset((tokens[:, :-1], tokens[:, 1:])).train)
    else:
        inputs = random.standard_normal((rows, 8), np.float32)
        data = own_dataset((inputs, inputs[:, :4].argmax(axis=1)))
    tune_process(experiment)
    data = experiment.algorithm.prepare_data(data, experiment.run.seed)
    return RunSetup(experiment, experiment.mesh.build(devices), data, RunSecret(bytes(32)))
