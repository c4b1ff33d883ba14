"""Compares members of a deep ensemble with single models, and combined predictions with NumPy."""

import shutil
from dataclasses import replace
from functools import cache
from typing import Any

import jax
import numpy as np
import pytest

import research
from research.algorithms import DeepEnsemble, Setup
from research.algorithms.synchronous.synchronous import SynchronousEngine
from research.data import shapes_only
from research.errors import UserError
from research.models import CNNConfig, MLPConfig, Specification
from research.optimizers import SGD, Adam, AdamW, Optax, Optimizer
from research.parallel.spmd.mesh import MeshConfig
from research.recipe.evaluation.combination import CombinationName, combination
from research.recipe.evaluation.one_model import evaluator_of
from tests.engines import programs_of

TABLE = Specification(shape=(6,), outputs=3)
MODEL = MLPConfig(widths=(8, 8), activation="tanh")
ADAM = AdamW(learning_rate=0.02, warmup_steps=2, weight_decay=0.01, clip=0.3)
# Sums have another order, and Adam amplifies the difference if a gradient is near zero.
CLOSE: dict[str, float] = {"rtol": 2e-5, "atol": 2e-5}
STEPS, BATCH, M = 6, 8, 3


def setup(model: Any = MODEL, optimizer: Optimizer = ADAM, mesh: MeshConfig | None = None) -> Setup:
    mesh = mesh or MeshConfig(data=1)
    devices = jax.devices()[: mesh.named_devices]
    return Setup(
        model, shapes_only(TABLE, "examples", 100), optimizer, mesh.build(devices), STEPS, BATCH
    )


@cache
def single(model: Any = MODEL, optimizer: Optimizer = ADAM) -> SynchronousEngine:
    return SynchronousEngine(setup(model, optimizer).run_step())


@cache
def batches(seed: int = 0) -> list[dict[str, np.ndarray]]:
    """Returns the batches of all steps, with arrays [members, batch, ...]."""
    generator = np.random.default_rng(seed)
    return [
        {
            "inputs": generator.normal(size=(M, BATCH, 6)).astype(np.float32),
            "targets": generator.integers(3, size=(M, BATCH), dtype=np.int32),
        }
        for _ in range(STEPS)
    ]


@cache
def ensemble(algorithm: DeepEnsemble, model: Any = MODEL, optimizer: Optimizer = ADAM) -> Any:
    """Returns the functions of M members on one device."""
    return replace(algorithm, members=M).build(setup(model, optimizer)).engine


def train(engine: Any, data: list[dict[str, np.ndarray]]) -> tuple[Any, list[dict[str, float]]]:
    """Returns the last state, and the metrics of every step."""
    records = []
    with jax.set_mesh(engine.mesh):
        state = programs_of(engine).init()
        for batch in data:
            state, metrics = programs_of(engine).step(state, batch)
            reduced = engine.reduce_metrics(metrics)
            records.append({name: float(value) for name, value in reduced.items()})
    return state, records


def member_of(state: Any, number: int) -> Any:
    return jax.tree.map(lambda leaf: leaf[number], state.members)


def train_alone(
    start: Any, member: int, engine: SynchronousEngine | None = None
) -> tuple[Any, list[float]]:
    """Trains a single model from the parameters `start` on the batches of `member`. Returns its
    parameters and losses."""
    engine = engine or single()
    losses = []
    with jax.set_mesh(engine.mesh):
        optimizer = engine.single.optimizer.init(start)
        state = programs_of(engine).init()._replace(parameters=start, optimizer=optimizer)
        for batch in batches():
            state, metrics = programs_of(engine).step(
                state, {n: leaf[member] for n, leaf in batch.items()}
            )
            losses.append(float(metrics["loss"]))
    return state.parameters, losses


def start_of(engine: Any, member: int) -> Any:
    """Returns the initial parameters of a member."""
    with jax.set_mesh(engine.mesh):
        return member_of(programs_of(engine).init(), member).parameters


def assert_same(tree: Any, expected: Any) -> None:
    for leaf, other in zip(*map(jax.tree.leaves, (tree, expected)), strict=True):
        np.testing.assert_allclose(leaf, other, **CLOSE)


@pytest.mark.ci_cases("unroll")
@pytest.mark.parametrize("schedule", ["scan", "unroll", "vmap"])
def test_every_member_trains_like_a_single_model(schedule: Any) -> None:
    """Each member clips its gradient by the norm of this gradient, in all of these steps."""
    engine = ensemble(DeepEnsemble(schedule=schedule))
    state, records = train(engine, batches())
    losses = []
    for member in range(M):
        expected, of_member = train_alone(start_of(engine, member), member)
        assert_same(member_of(state, member).parameters, expected)
        losses.append(of_member)
    assert ADAM.clip is not None and min(each["gradient_norm"] for each in records) > ADAM.clip
    for step, record in enumerate(records):
        of_step = [of_member[step] for of_member in losses]
        assert record["loss"] == pytest.approx(np.mean(of_step), rel=2e-5)
        assert record["loss_lowest"] == pytest.approx(min(of_step), rel=2e-5)
        assert record["loss_highest"] == pytest.approx(max(of_step), rel=2e-5)


@pytest.mark.exhaustive
def test_member_0_is_the_single_model_of_the_same_seed() -> None:
    """Member 0 has the same initialization and dropout. Those of other members differ."""
    model = replace(MODEL, dropout=0.3)
    state, _ = train(ensemble(DeepEnsemble(), model), batches())
    engine = single(model)
    with jax.set_mesh(engine.mesh):
        start = programs_of(engine).init().parameters
    expected, _ = train_alone(start, 0, engine)
    assert_same(member_of(state, 0).parameters, expected)
    kernel = jax.tree.leaves(state.members.parameters)[1]
    assert min(np.abs(kernel[a] - kernel[b]).max() for a, b in ((0, 1), (0, 2), (1, 2))) > 0.1


@pytest.mark.exhaustive
def test_a_member_that_diverges_is_frozen_and_left_out() -> None:
    """The member keeps its last finite parameters, and does not affect the others."""
    data = [{name: leaf.copy() for name, leaf in batch.items()} for batch in batches()]
    data[3]["inputs"][1] = np.inf
    engine = ensemble(DeepEnsemble())
    state, records = train(engine, data)
    before, _ = train(engine, batches()[:3])
    finite, expected = train(engine, batches())
    frozen, kept = member_of(state, 1), member_of(before, 1)
    assert_same(frozen._replace(frozen_at=0), kept._replace(frozen_at=0))
    for member in (0, 2):
        assert_same(member_of(state, member), member_of(finite, member))
    assert [each["members_frozen"] for each in records] == [0, 0, 0, 1, 1, 1]
    assert records[-1]["first_frozen"] == 3 and list(state.members.frozen_at) == [-1, 3, -1]
    assert all(np.isfinite(list(each.values())).all() for each in records)
    assert engine.stop_reason(records[-1]) is None
    assert records[-1]["loss"] != expected[-1]["loss"]
    # The frozen member does not take part in predictions.
    batch = {name: leaf[0] for name, leaf in batches()[0].items()}
    with jax.set_mesh(engine.mesh):
        log_p = programs_of(engine).of("predict")(state, batch).log_probabilities
        combined = jax.jit(lambda state, x: evaluator_of(engine).model(state)(x))(
            state, batch["inputs"]
        )
    active = np.asarray(log_p, np.float64)[[0, 2]]
    np.testing.assert_allclose(np.exp(combined), np.exp(active).mean(0), rtol=1e-5)


@pytest.mark.exhaustive
def test_a_run_without_active_members_stops_with_the_reason() -> None:
    data = [batch | {"inputs": np.full_like(batch["inputs"], np.nan)} for batch in batches()[:1]]
    engine = ensemble(DeepEnsemble())
    _, records = train(engine, data)
    assert "all 3 members are frozen" in engine.stop_reason(records[0])
    assert "after 0 updates" in engine.stop_reason(records[0])


# Hyperparameters of members -----------------------------------------------------------------------


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "optimizer",
    [ADAM, replace(ADAM, weight_decay=0.0), SGD(learning_rate=0.2, schedule="constant")],
    ids=["adamw", "adamw-without-decay", "sgd-without-decay"],
)
def test_members_can_have_different_learning_rates_and_weight_decays(optimizer: Any) -> None:
    """Each member trains as a single model with its learning rate and weight decay."""
    peak = optimizer.learning_rate
    rates, decays = (peak, peak, 2.5 * peak), (0.0, 0.01, 0.3)
    algorithm = DeepEnsemble(learning_rates=rates, weight_decays=decays)
    engine = ensemble(algorithm, MODEL, optimizer)
    state, records = train(engine, batches())
    for member in range(M):
        of_member = replace(optimizer, learning_rate=rates[member], weight_decay=decays[member])
        expected, _ = train_alone(start_of(engine, member), member, single(MODEL, of_member))
        assert_same(member_of(state, member).parameters, expected)
    schedule = optimizer.learning_rate_schedule(STEPS)
    mean = np.mean(rates) / peak
    assert records[2]["learning_rate"] == pytest.approx(float(schedule(2)) * mean, rel=1e-5)


@pytest.mark.exhaustive
def test_members_can_have_different_weight_decays_with_any_optax_optimizer() -> None:
    optimizer = Optax(learning_rate=0.02, name="nadamw")
    algorithm = DeepEnsemble(members=M, weight_decays=(0.0, 0.1, 0.3))
    engine = algorithm.build(setup(MODEL, optimizer)).engine
    state, _ = train(engine, batches())
    decaying = replace(optimizer, arguments={"weight_decay": 0.3})
    alone = SynchronousEngine(setup(MODEL, decaying).run_step())
    expected, _ = train_alone(start_of(engine, 2), 2, alone)
    assert_same(member_of(state, 2).parameters, expected)


@pytest.mark.exhaustive
def test_members_can_have_different_dropout_rates() -> None:
    """Each member trains like a single model with its dropout rate, which may be 0."""
    engine = ensemble(DeepEnsemble(dropouts=(0.3, 0.0, 0.6)))
    state, _ = train(engine, batches())
    for member, rate in ((0, 0.3), (1, 0.0)):
        alone = single(replace(MODEL, dropout=rate))
        expected, _ = train_alone(start_of(engine, member), member, alone)
        assert_same(member_of(state, member).parameters, expected)


@pytest.mark.exhaustive
def test_a_narrow_member_trains_like_a_narrow_model() -> None:
    """The first units of the member train like a model of that width, and the others stay 0."""
    engine = ensemble(DeepEnsemble(widths=(8, 5, 3)))
    state, _ = train(engine, batches())
    narrow = single(replace(MODEL, widths=(5, 5)))
    shapes = narrow.abstract_state.parameters

    def cut(tree: Any) -> Any:
        return jax.tree.map(lambda leaf, s: leaf[tuple(map(slice, s.shape))], tree, shapes)

    expected, _ = train_alone(cut(start_of(engine, 1)), 1, narrow)
    parameters = member_of(state, 1).parameters
    assert_same(cut(parameters), expected)
    for layer in parameters["hidden"].values():
        assert not np.any(layer["kernel"][:, 5:]) and not np.any(layer["bias"][5:])
    assert not np.any(parameters["output"]["kernel"][5:])
    # Initial weights have the variance of a narrow model, 1 / fan-in.
    wide = MLPConfig(widths=(400, 400), activation="tanh")
    engine = ensemble(DeepEnsemble(widths=(400, 100, 25)), wide)
    with jax.set_mesh(engine.mesh):
        kernels = programs_of(engine).init().members.parameters["hidden"]["layer_1"]["kernel"]
    for member, width in enumerate((400, 100, 25)):
        deviation = np.std(kernels[member][:width, :width])
        assert deviation == pytest.approx(width**-0.5, rel=0.1)


# Combined predictions -----------------------------------------------------------------------------


@pytest.mark.ci_cases("mean-1")
@pytest.mark.parametrize(("name", "replica"), [("mean", 1), ("product", 3), ("majority", 1)])
def test_evaluation_uses_the_combined_prediction(name: CombinationName, replica: int) -> None:
    here = setup(mesh=MeshConfig(replica=replica, data=1))
    engine: Any = DeepEnsemble(members=M, combination=name).build(here).engine
    batch = {name: leaf[0] for name, leaf in batches()[0].items()}
    weights = np.array([1, 1, 1, 1, 1, 0, 1, 0], np.float32)
    with jax.set_mesh(here.mesh):
        state = programs_of(engine).init()
        predictions = programs_of(engine).of("predict")(state, batch)
        totals = programs_of(engine).evaluate(state, batch | {"weights": weights})
    log_p = combination(name).combine(predictions.log_probabilities)
    losses = -np.asarray(log_p)[np.arange(BATCH), batch["targets"]]
    assert predictions.log_probabilities.shape == (M, BATCH, 3)
    assert totals.loss == pytest.approx((losses * weights).sum(), rel=1e-5)
    assert totals.targets == 6


# Errors -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("algorithm", "model", "optimizer", "message"),
    [
        (DeepEnsemble(dropouts=(0.1,) * M), CNNConfig(), ADAM, "a CNNConfig, which has no dropout"),
        (DeepEnsemble(widths=(1,) * M), CNNConfig(), ADAM, "--algorithm.widths does not work for"),
        (DeepEnsemble(widths=(9, 1, 1)), MODEL, ADAM, "widths must be at most 8, .* but is 9 1 1"),
        (DeepEnsemble(weight_decays=(1.0,) * M), MODEL, Adam(), "Adam, which has no weight decay"),
        (DeepEnsemble(widths=(1, 2)), MODEL, ADAM, "has 2 values, but there are 3 members"),
    ],
)
def test_hyperparameters_that_do_not_apply_are_refused(
    algorithm: DeepEnsemble, model: Any, optimizer: Optimizer, message: str
) -> None:
    with pytest.raises(UserError, match=message):
        replace(algorithm, members=M).build(setup(model, optimizer))


def test_learning_rates_of_members_need_a_positive_peak() -> None:
    with pytest.raises(UserError, match=r"--optimizer.learning-rate, which is 0: use 0\.001"):
        DeepEnsemble(learning_rates=(0.1,)).check(MeshConfig(), AdamW(learning_rate=0.0), BATCH)


@pytest.mark.exhaustive
def test_members_that_would_stay_equal_are_refused(tmp_path):
    def loss(weights, x):
        return ((x @ weights - 1) ** 2).mean()

    def train(weights, **settings):
        x = np.random.default_rng(0).normal(size=(16, 2))
        experiment = research.Experiment.from_loss(loss, weights, x, steps=1)
        algorithm = DeepEnsemble(members=2, **settings)
        research.train(experiment.replace(algorithm=algorithm, directory=tmp_path / "run"))

    with pytest.raises(UserError, match="would stay equal: use --algorithm.member-data bagging"):
        train(np.ones(2))
    train(np.ones(2), member_data="bagging")
    shutil.rmtree(tmp_path / "run")
    train(lambda key: jax.random.normal(key, (2,)))
