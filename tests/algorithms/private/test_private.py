"""DP-SGD and DP-FTRL, compared with NumPy, and ghost clipping, compared with plain clipping."""

import re
from dataclasses import replace
from functools import cache
from typing import Any

import jax
import numpy as np
import pytest

from research.algorithms import DPFTRL, DPSGD, AdaptiveClip, Setup, Synchronous
from research.algorithms.private.engine.base import (
    NormMethod,
    PrivateAlgorithm,
    private_engine,
)
from research.algorithms.private.engine.mechanism import Mechanism, PrivateEngine
from research.data import CyclicBatches, DistillationData, ImagesConfig, PoissonBatches
from research.errors import UserError
from research.experiment import Experiment
from research.losses import CrossEntropy
from research.models import (
    CNNConfig,
    LinearConfig,
    MLPConfig,
    ResNetConfig,
    Specification,
    TransformerConfig,
)
from research.optimizers import SGD
from research.parallel.spmd.layout import batch_sharding, place_batch
from research.parallel.spmd.mesh import MeshConfig
from research.privacy import Event, Quantile
from research.privacy.keys import SimulatedKeys
from research.recipe import BuiltModel, RunPlan, RunStep
from research.tools.reproduction.network import Convolution, Dense, Network
from tests.engines import programs_of

TABLE = Specification((5,), 3)
RATE, EXPECTED = 0.5, 20.0
ROWS, DRAWN = 8, 6
LINEAR, ONE = LinearConfig(), MeshConfig(data=1)


@cache
def single_model(model: Any, specification: Specification, mesh: MeshConfig) -> RunStep:
    optimizer = SGD(learning_rate=RATE, schedule="constant", clip=None)
    built_mesh = mesh.build(jax.devices("cpu")[: mesh.named_devices])
    schedule = optimizer.learning_rate_schedule(10)
    return RunStep(
        BuiltModel(model, specification, CrossEntropy(), built_mesh, seed=3),
        RunPlan(built_mesh),
        optimizer.build(10),
        schedule,
    )


def private(
    model: Any = LINEAR,
    specification: Specification = TABLE,
    mesh: MeshConfig = ONE,
    noise: float = 0.0,
    norm_method: NormMethod = "auto",
    seed: int = 2**63 + 5,
    **mechanism: Any,
) -> PrivateEngine:
    settings = {"clip_norm": 1.0, "keys": SimulatedKeys(seed)} | mechanism
    single = single_model(model, specification, mesh)
    return private_engine(
        single, Mechanism(Event(noise, 0.125), EXPECTED, **settings), 2, norm_method
    )


def batch_for(specification: Specification, drawn: int = DRAWN) -> dict[str, np.ndarray]:
    generator = np.random.default_rng(1)
    weights = (np.arange(ROWS) // 2 < drawn / 2).astype(np.float32)  # the first microbatch is full
    if specification.shape == (8,):
        tokens = generator.integers(specification.classes, size=(ROWS, 9), dtype=np.int32)
        return {"inputs": tokens[:, :-1], "targets": tokens[:, 1:], "weights": weights}
    inputs = generator.normal(size=(ROWS, *specification.shape)).astype(np.float32)
    inputs *= np.exp(generator.normal(size=(ROWS, *(1,) * len(specification.shape))))
    targets = generator.integers(specification.classes, size=ROWS, dtype=np.int32)
    return {"inputs": inputs.astype(np.float32), "targets": targets, "weights": weights}


def step(engine: PrivateEngine, rows: dict[str, np.ndarray], steps: int = 1) -> tuple[Any, Any]:
    """Returns the state and the metrics after some steps with the same batch, as NumPy arrays."""
    with jax.set_mesh(engine.mesh):
        state = programs_of(engine).init()
        for i in range(steps):
            batch = place_batch(rows, batch_sharding(engine.mesh, ROWS // 2), ROWS)
            state, metrics = programs_of(engine).step(state, batch | engine.extra_inputs(i))
        return jax.device_get((state, metrics))


def clipped_sum(engine: PrivateEngine, rows: dict[str, np.ndarray]) -> Any:
    with jax.set_mesh(engine.mesh):
        state = programs_of(engine).init()
        batch = place_batch(rows, batch_sharding(engine.mesh, ROWS // 2), ROWS)
        summed = jax.jit(engine.clipped_sum)
        return jax.device_get(summed(state.parameters, state.bounds, batch, jax.random.key(1)))


def expected_sum(
    rows: dict[str, np.ndarray], bound: float
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Returns Σ clip(g_i) of softmax regression with parameters of zero (kernel and bias), and the
    norms ‖g_i‖. The gradients are x·(p - y)ᵀ for the kernel, and p - y for the bias."""
    errors = 1 / 3 - np.eye(3)[rows["targets"]]
    inputs = rows["inputs"].astype(np.float64)
    norms = np.sqrt((np.sum(inputs**2, axis=1) + 1) * np.sum(errors**2, axis=1))
    factors = rows["weights"] * np.minimum(1, bound / norms)
    return (inputs.T * factors) @ errors, factors @ errors, norms[rows["weights"] > 0]


def test_a_step_equals_the_equation_of_abadi_2016() -> None:
    """Without noise: w - η/(q·N)·Σ clip(g_i). The divisor q·N is the expected batch size."""
    rows = batch_for(TABLE)
    bound = 1.5
    state, metrics = step(private(clip_norm=bound), rows)
    kernel, bias, norms = expected_sum(rows, bound)
    assert 0 < np.sum(norms > bound) < len(norms)
    output = state.parameters["output"]
    np.testing.assert_allclose(output["kernel"], -RATE / EXPECTED * kernel, rtol=1e-5, atol=1e-8)
    np.testing.assert_allclose(output["bias"], -RATE / EXPECTED * bias, rtol=1e-5, atol=1e-8)
    assert metrics["examples_drawn"] == len(norms) == DRAWN
    assert metrics["share_clipped"] == pytest.approx(np.mean(norms > bound))
    assert metrics["loss"] == pytest.approx(np.log(3), rel=1e-6)
    assert metrics["clip_norm"] == bound
    assert state.ledger.counts.tolist() == [1] + 15 * [0]
    assert state.ledger.events[0].tolist() == [0.0, 0.125, 0.0]


def test_noise_has_the_standard_deviation_that_is_accounted() -> None:
    """The standard deviation is z·C/(q·N). Steps and seeds are not correlated."""
    model, specification, bound, noise = MLPConfig(widths=(64,)), Specification((200,), 3), 0.5, 4.0

    def noise_of_step(seed: int, steps: int) -> np.ndarray:
        engine = private(model, specification, noise=noise, clip_norm=bound, seed=seed)
        empty_batch = batch_for(specification, drawn=0)
        states = [step(engine, empty_batch, n)[0].parameters for n in (steps, steps + 1)]
        leaves = [np.concatenate([x.ravel() for x in jax.tree.leaves(s)]) for s in states]
        return (leaves[0] - leaves[1]) / RATE

    first, second, other_seed = noise_of_step(1, 1), noise_of_step(1, 2), noise_of_step(2, 1)
    tolerance = 4 / np.sqrt(len(first))
    for sample in (first, second, other_seed):
        assert sample.std() == pytest.approx(noise * bound / EXPECTED, rel=tolerance)
        assert abs(sample.mean()) < tolerance * sample.std()
    assert abs(np.corrcoef([first, second, other_seed]) - np.eye(3)).max() < tolerance


def test_noise_of_dp_ftrl_has_the_covariance_of_the_matrix() -> None:
    """The covariance of the noise between steps is (z·L/(q·N))²·(CᵀC)⁻¹."""
    model, specification, bound, noise = MLPConfig(widths=(64,)), Specification((200,), 3), 0.5, 4.0
    steps, bands = 5, 3
    engine = private(model, specification, ONE, noise, clip_norm=bound, bands=bands)
    empty_batch = batch_for(specification, drawn=0)
    states = [programs_of(engine).init().parameters]
    states += [step(engine, empty_batch, n)[0].parameters for n in range(1, steps + 1)]
    leaves = [np.concatenate([np.ravel(x) for x in jax.tree.leaves(s)]) for s in states]
    noise_of_steps = (
        np.diff(np.array(leaves, np.float64), axis=0) * -EXPECTED / (RATE * noise * bound)
    )
    c = np.array([1, 1 / 2, 3 / 8]) / np.sqrt(1 + 1 / 4 + 9 / 64)
    matrix = sum(c[i] * np.eye(steps, k=-i) for i in range(bands))
    expected = np.linalg.inv(matrix.T @ matrix)
    tolerance = 5 / np.sqrt(noise_of_steps.shape[1])
    np.testing.assert_allclose(
        noise_of_steps @ noise_of_steps.T / noise_of_steps.shape[1],
        expected,
        atol=tolerance * expected.max(),
    )
    assert expected[1, 0] < -0.5  # a step cancels most of the previous noise


@pytest.mark.exhaustive
def test_correlated_noise_is_the_same_on_every_mesh() -> None:
    model, specification = MLPConfig(widths=(16,)), Specification((10,), 4)
    rows = batch_for(specification)
    meshes = (ONE, MeshConfig(data=2, fsdp=2, tensor=2))
    states = [
        step(private(model, specification, mesh, 1.0, bands=3), rows, 4)[0] for mesh in meshes
    ]
    on_one_device, on_eight_devices = (
        jax.tree.leaves((s.parameters, s.past_noise)) for s in states
    )
    assert all(np.abs(leaf).min() > 0 for leaf in jax.tree.leaves(states[0].past_noise))
    for a, b in zip(on_one_device, on_eight_devices, strict=True):
        np.testing.assert_allclose(a, b, rtol=1e-5, atol=1e-6)


def test_noise_depends_on_all_bits_of_the_seed() -> None:
    rows = batch_for(TABLE, drawn=0)
    kernels = [
        step(private(noise=1.0, seed=seed), rows)[0].parameters["output"]["kernel"]
        for seed in (7, 7 + 2**32, 7 + 2**63)
    ]
    assert len({kernel.tobytes() for kernel in kernels}) == 3


def test_a_step_with_an_empty_batch_adds_only_noise() -> None:
    state, metrics = step(private(noise=1.0), batch_for(TABLE, drawn=0))
    assert np.isnan(metrics["loss"]) and metrics["examples_drawn"] == 0
    assert np.isfinite(state.parameters["output"]["kernel"]).all()
    assert np.std(state.parameters["output"]["kernel"]) > 0
    assert state.ledger.counts[0] == 1


@pytest.mark.exhaustive
def test_layers_are_clipped_to_equal_parts_of_the_bound() -> None:
    model = MLPConfig(widths=(4, 4), activation="tanh")
    rows = batch_for(TABLE)
    unclipped = clipped_sum(private(model, clip_norm=1e9), rows)
    engine = private(model, clip_norm=0.3, clip_by_layer=True)
    assert engine.groups.size == 3
    # With a single example, the norm of each layer is at most C / √3.
    rows["weights"] = np.eye(ROWS, dtype=np.float32)[0]
    gradients = clipped_sum(private(model, clip_norm=1e9), rows).gradients
    clipped = clipped_sum(engine, rows).gradients
    assert unclipped.clipped == 0
    for layer in (("hidden", "layer_0"), ("hidden", "layer_1"), ("output",)):
        clipped_layer, layer_gradients = clipped, gradients
        for name in layer:
            clipped_layer, layer_gradients = clipped_layer[name], layer_gradients[name]
        norm = np.sqrt(sum(np.sum(leaf**2) for leaf in layer_gradients.values()))
        factor = min(1.0, 0.3 / np.sqrt(3) / norm)
        np.testing.assert_allclose(
            clipped_layer["kernel"], factor * layer_gradients["kernel"], rtol=1e-4, atol=1e-7
        )


@pytest.mark.exhaustive
def test_adaptive_clipping_equals_the_equations_of_andrew_2021() -> None:
    """C ← C·exp(-η·(b̃ - γ)) with b̃ = Σ(b_i - ½)/(q·N) + ½, if the counts have almost no noise.
    The noise multiplier of the sum is z_Δ = (z⁻² - (2σ_b)⁻²)^-½."""
    rows = batch_for(TABLE)
    bound, target, rate = 1.5, 0.9, 0.4
    norms = expected_sum(rows, bound)[2]
    little_noise = Quantile(target, rate, deviation=1e-6)
    state, _ = step(private(noise=0.0, clip_norm=bound, quantile=little_noise), rows)
    share = np.sum((norms <= bound) - 0.5) / EXPECTED + 0.5
    assert state.bounds[0] == pytest.approx(bound * np.exp(-rate * (share - target)), rel=1e-5)

    much_noise = Quantile(target, rate, deviation=2.0)
    engine = private(noise=2.0, quantile=much_noise)
    assert engine.noise_multiplier == pytest.approx((2.0**-2 - 4.0**-2) ** -0.5)
    with pytest.raises(UserError, match="--algorithm.adaptive-clip.noise must be above 1 "):
        private(noise=2.0, quantile=much_noise._replace(deviation=0.9))


TEXT = Specification((8,), 11)
IMAGE = Specification((12, 12, 2), 3)


class Strided:
    def build(self, specification, rngs):
        layers = [Convolution(3, 4, stride=2, padding=1), Convolution(2, 3, stride=2), Dense(3)]
        return Network(layers, "pytorch", specification, rngs)


@pytest.mark.ci_cases("whole-strides")
@pytest.mark.parametrize(
    ("model", "specification"),
    [
        (MLPConfig(widths=(7, 6), activation="tanh", dropout=0.2), TABLE),
        (CNNConfig("lenet"), IMAGE),
        (Strided(), IMAGE),
    ],
    ids=["mlp", "cnn", "strides"],
)
@pytest.mark.parametrize("by_layer", [False, True], ids=["whole", "by-layer"])
def test_ghost_clipping_equals_plain_clipping(
    model: Any, specification: Specification, by_layer: bool
) -> None:
    rows = batch_for(specification)
    rows["inputs"][3] = np.nan  # dropped by both methods
    clipping = {"clip_norm": 2.0, "clip_by_layer": by_layer}
    methods: tuple[NormMethod, ...] = ("ghost", "per_example")
    ghost, per_example = (
        clipped_sum(private(model, specification, norm_method=method, **clipping), rows)
        for method in methods
    )
    assert ghost.dropped == 1 and 0 < ghost.clipped < ghost.examples
    # The methods compute norms by different products, so results differ by float32 rounding.
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, rtol=2e-4, atol=2e-6), ghost, per_example
    )


def test_models_and_meshes_that_mix_examples_are_rejected() -> None:
    resnet = ResNetConfig(width=8, normalization="batch")
    with pytest.raises(UserError, match="BatchNorm mixes .* use --model.normalization group"):
        private(resnet, Specification((8, 8, 3), 3))
    transformer = TransformerConfig(layers=2, width=8, heads=2)
    with pytest.raises(UserError, match="for --mesh.context 2: use --mesh.context 1,"):
        private(transformer, TEXT, MeshConfig(data=1, context=2))


# Settings -----------------------------------------------------------------------------------------

DIGITS = ImagesConfig(name="digits", batch=100)  # 1,437 training examples


def setup(batch: int = 100, steps: int = 20) -> Setup:
    mesh = ONE.build(jax.devices("cpu")[:1])
    return Setup(MLPConfig(widths=(8,)), DIGITS.load(), SGD(), mesh, steps, batch)


@pytest.mark.exhaustive
def test_resolve_sets_the_noise_once_and_no_seed() -> None:
    first = DPSGD(delta=1e-4).resolve(setup())
    assert first.seed is None
    assert first.resolve(setup(steps=40)) == first
    longer = DPSGD(delta=1e-4).resolve(setup(steps=40))
    assert (longer.noise_multiplier or 0) > (first.noise_multiplier or 0)
    given = DPSGD(delta=1e-4, noise_multiplier=1.3, seed=3)
    assert given.resolve(setup()) == given


@pytest.mark.slow_cases("dp-sgd")
@pytest.mark.parametrize(
    ("algorithm", "kind"),
    [(DPSGD(delta=1e-4, seed=1), PoissonBatches), (DPFTRL(delta=1e-4, seed=1), CyclicBatches)],
    ids=["dp-sgd", "dp-ftrl"],
)
def test_batches_and_accounting_describe_the_same_sampling(
    algorithm: PrivateAlgorithm, kind: type
) -> None:
    training = algorithm.resolve(setup()).build(setup())
    assert training.account is not None
    event, batches = training.account.event, training.batches
    assert type(batches) is kind
    assert batches.probability == pytest.approx(event.sampling_probability, rel=1e-7)
    assert event.groups == (14 if kind is CyclicBatches else 0)  # 1,437 / 100
    assert training.batch_layout.count == batches.count >= 100
    state = training.programs.init()
    assert training.account.last_step(state, 0, 20) == 20
    assert training.account.observe(state)["epsilon"] == 0


def test_noise_on_counts_is_a_share_of_the_batch_size() -> None:
    algorithm = DPSGD(delta=1e-4, seed=1, adaptive_clip=AdaptiveClip(0.7, 0.3, 0.5))
    mechanism = algorithm.mechanism(algorithm.plan(setup()), SimulatedKeys(1))
    assert mechanism.quantile == pytest.approx((0.7, 0.3, 50.0))


def test_bands_must_not_exceed_the_steps_until_an_example_returns() -> None:
    assert DPFTRL(delta=1e-4, bands=14, seed=1).resolve(setup()).bands == 14
    with pytest.raises(UserError, match="--algorithm.bands 15 must .* 14 .*: use .*bands 14, or"):
        DPFTRL(delta=1e-4, bands=15).resolve(setup())


@pytest.mark.parametrize(
    ("algorithm", "sentence"),
    [
        (DPSGD(epsilon=0), "--algorithm.epsilon must be more than 0, and finite, but is 0"),
        (DPSGD(noise_multiplier=0), "--algorithm.noise-multiplier must be more than 0"),
        (DPSGD(clip_norm=float("inf")), "--algorithm.clip-norm must be more than 0, and finite"),
        (DPSGD(delta=1), "--algorithm.delta must be more than 0, and below 1, but is 1"),
        (DPSGD(seed=2**64), "--algorithm.seed must be 0 or more, and below 2^64 (or None)"),
    ],
)
def test_settings_without_a_guarantee_are_rejected(
    algorithm: PrivateAlgorithm, sentence: str
) -> None:
    with pytest.raises(UserError, match=re.escape(sentence)):
        Experiment(algorithm=algorithm).check()


def test_gradient_accumulation_and_distillation_are_rejected() -> None:
    with pytest.raises(
        UserError, match="--optimizer.microbatches 2 .* use --algorithm.microbatch,"
    ):
        DPSGD().check(ONE, SGD(microbatches=2), 100)
    data = DIGITS.load()
    distillation = replace(data, train=DistillationData(data.train, dict))
    for algorithm in (DPSGD(), DPFTRL(), Synchronous(canaries=9)):
        with pytest.raises(UserError, match="--distillation"):
            algorithm.prepare_data(distillation, 0)


# Exact noise --------------------------------------------------------------------------------------


def test_a_step_with_exact_noise_has_the_same_sum_and_the_accounted_noise() -> None:
    """The grid for so few examples is fine, so the sum without noise hardly changes."""
    rows, exact = batch_for(TABLE), {"exact_summands": 2 * ROWS}
    quantile = Quantile(0.5, 0.2, 1e-4)
    states = [
        step(private(noise=1e-4, quantile=quantile, **settings), rows)[0]
        for settings in ({}, exact)
    ]
    for a, b in zip(*(jax.tree.leaves(s.parameters) for s in states), strict=True):
        np.testing.assert_allclose(a, b, atol=5 * np.sqrt(2) * 1e-4 * RATE / EXPECTED)
    assert states[0].bounds == pytest.approx(states[1].bounds, rel=1e-4)

    model, specification, bound, noise = MLPConfig(widths=(64,)), Specification((200,), 3), 0.5, 4.0
    engine = private(model, specification, noise=noise, clip_norm=bound, **exact)
    first, second = (
        step(engine, batch_for(specification, drawn=0), n)[0].parameters for n in (1, 2)
    )
    sample = np.concatenate(
        [np.ravel(a - b) for a, b in zip(*map(jax.tree.leaves, (first, second)), strict=True)]
    )
    tolerance = 4 / np.sqrt(len(sample))
    assert sample.std() / RATE == pytest.approx(noise * bound / EXPECTED, rel=tolerance)


def test_one_example_moves_the_exact_sum_by_no_more_than_its_sensitivity() -> None:
    """Also if another example takes its row, as in a batch without it."""
    engine, rows = private(noise=1.0, exact_summands=ROWS, clip_norm=0.5), batch_for(TABLE)
    used = np.flatnonzero(rows["weights"])
    without = {name: leaf.copy() for name, leaf in rows.items()}
    for leaf in without.values():
        leaf[used[0]] = leaf[used[-1]]
    without["weights"][used[-1]] = 0
    whole, fewer = (
        np.concatenate([np.ravel(x) for x in jax.tree.leaves(clipped_sum(engine, r).gradients)])
        for r in (rows, without)
    )
    assert whole.dtype == np.int32
    change = np.linalg.norm(whole.astype(np.float64) - fewer)
    assert 0.9 * engine.grid.steps < change <= engine.grid.sensitivity


def test_exact_noise_needs_the_gradient_of_each_example() -> None:
    with pytest.raises(UserError, match="exact-noise True rounds .* use auto"):
        private(exact_summands=8, norm_method="ghost")
    with pytest.raises(UserError, match="--algorithm.bands 8 .* use --algorithm.bands 1, or"):
        DPFTRL(exact_noise=True).check(ONE, SGD(), 100)
