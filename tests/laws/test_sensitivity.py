"""Law 5: one example, or one client, changes the clipped sum by no more than the bound.

The bound is C if it is added or removed, and 2·C if it is replaced, on 1, 2 and 8 devices, however
norms are computed; examples that are not finite or huge included.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

from research.algorithms import DPFTRL, DPSGD, ClientPrivacy, FedAvg
from research.data import IID
from research.experiment import CNNConfig, MeshConfig, TextConfig, TransformerConfig
from research.privacy.noise import coefficients
from tests.laws.models import IMAGES, LICENSE, SMALL, Case
from tests.laws.run import Run
from tests.rounds import packed, unpacked

C = 0.5
# Factors and sums are float32: some of its roundings, of numbers that add up to rows · C.
ROUNDING = 1 + 1e-5

Batch = dict[str, np.ndarray]
MODELS = {
    "table": SMALL["clients"],
    "cnn": Case(CNNConfig("lenet"), IMAGES),
    "text": Case(
        TransformerConfig(layers=2, width=16, heads=2, hidden=32, dropout=0.1),
        TextConfig(str(LICENSE), tokenizer="character", context=8, batch=8),
    ),
}


class Place(NamedTuple):
    """A model, how norms are computed, and where."""

    model: str
    norm_method: str
    mesh: MeshConfig
    microbatch: int = 32
    clip_by_layer: bool = False


PLACES = {
    "one-per-example": Place("table", "per_example", MeshConfig(data=1), 8),
    "one-ghost-cnn": Place("cnn", "ghost", MeshConfig(data=1), 8, clip_by_layer=True),
    "data2-per-example": Place("table", "per_example", MeshConfig(data=2), 4),
    "data2-ghost": Place("table", "ghost", MeshConfig(data=2)),
    "fsdp2-per-example": Place("table", "per_example", MeshConfig(data=1, fsdp=2), 4),
    "tensor2-text": Place("text", "per_example", MeshConfig(data=1, tensor=2), 8),
    "data8-per-example": Place("table", "per_example", MeshConfig(data=8)),
    "data8-ghost-cnn": Place("cnn", "ghost", MeshConfig(data=8), 1),
    "all-ghost": Place("table", "ghost", MeshConfig(data=2, fsdp=2, tensor=2), 2, True),
    "all-text": Place("text", "per_example", MeshConfig(data=2, fsdp=2, tensor=2)),
}


def flat(tree: Any) -> np.ndarray:
    """Returns all numbers of a tree as one vector."""
    return np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(jax.device_get(tree))])


def changed(rows: Batch, row: int, **values: Any) -> Batch:
    """Returns `rows` with other values in one of them."""
    copies = {name: leaf.copy() for name, leaf in rows.items()}
    for name, value in values.items():
        copies[name][row] = value
    return copies


def private_run(where: Place) -> tuple[Run, Callable[[Batch], np.ndarray]]:
    """Returns a run of DP-SGD, and the clipped sum of a batch as one vector."""
    algorithm = DPSGD(
        noise_multiplier=1.0,
        seed=1,
        clip_norm=C,
        clip_by_layer=where.clip_by_layer,
        norm_method=where.norm_method,
        microbatch=where.microbatch,
    )
    return with_clipped_sum(Run(MODELS[where.model], where.mesh, algorithm))


def with_clipped_sum(run: Run) -> tuple[Run, Callable[[Batch], np.ndarray]]:
    with jax.set_mesh(run.mesh):
        state = run.training.programs.init()
    compiled, key = jax.jit(run.engine.clipped_sum), jax.random.key(1)

    def clipped_sum(rows: Batch) -> np.ndarray:
        with jax.set_mesh(run.mesh):
            batch = run.training.batch_layout.place(rows)
            summed = compiled(state.parameters, state.bounds, batch, key)
            return flat(summed.gradients).astype(np.float64)

    return run, clipped_sum


def random_rows(run: Run, unused: int) -> Batch:
    """Returns a batch of random numbers, whose gradients all have a norm above C. The last rows are
    `unused`."""
    generator = np.random.default_rng(0)
    count, specification = run.training.batch_layout.count, run.setup.data.specification
    weights = (np.arange(count) < count - unused).astype(np.float32)
    if run.setup.data.unit == "tokens":
        size = (count, specification.shape[0] + 1)
        tokens = generator.integers(specification.classes, size=size, dtype=np.int32)
        return {"inputs": tokens[:, :-1], "targets": tokens[:, 1:], "weights": weights}
    inputs = generator.normal(size=(count, *specification.shape)).astype(np.float32)
    targets = generator.integers(specification.classes, size=count, dtype=np.int32)
    return {"inputs": inputs, "targets": targets, "weights": weights}


@pytest.mark.ci_cases("data2-per-example")
@pytest.mark.quick_cases
@pytest.mark.parametrize("name", PLACES)
def test_one_example_changes_the_sum_by_no_more_than_the_bound(name: str) -> None:
    run, clipped_sum = private_run(PLACES[name])
    rows = random_rows(run, unused=3)
    last = len(rows["weights"]) - 1  # unused, as the two before it
    whole = clipped_sum(rows)
    assert np.isfinite(whole).all()

    def change(row: int, **values: Any) -> float:
        other = clipped_sum(changed(rows, row, **values))
        assert np.isfinite(other).all()
        return float(np.linalg.norm(other - whole))

    removed = [change(row, weights=0.0) for row in (0, 7, last - 3)]
    added = [change(row, weights=1.0) for row in (last - 2, last)]
    for each in (*removed, *added):
        # All of these are clipped: they change the sum by the bound itself.
        assert 0.9 * C < each <= C * ROUNDING
    other = rows["inputs"][last]
    label = (rows["targets"][5] + 1) % run.setup.data.specification.classes
    replaced = [
        change(5, inputs=other, targets=rows["targets"][last]),
        change(5, targets=label),
        change(5, weights=0.0),
    ]
    assert max(replaced) > C  # else the next line could not fail
    assert max(replaced) <= 2 * C * ROUNDING
    assert change(last, inputs=1) == 0  # an unused row

    if rows["inputs"].dtype == np.float32:
        for value in (np.nan, np.inf, 1e30, -1e10, 1e-30):
            assert change(5, inputs=value) <= 2 * C * ROUNDING
            everywhere = {"inputs": np.full_like(other, value), "weights": 1.0}
            assert change(last - 1, **everywhere) <= C * ROUNDING
            assert change(last, inputs=value) == 0


def test_one_example_changes_all_sums_by_no_more_than_its_passes() -> None:
    """DP-FTRL: C times the sums of 11 steps, in groups of 4, by √3 bounds at most, as the example
    comes 3 times; and by more if it came before the noise of its last time has run out."""
    groups, steps = 4, 11
    algorithm = DPFTRL(noise_multiplier=1.0, seed=1, clip_norm=C, bands=groups)
    case = SMALL["clients"].with_data(batch=100)  # a quarter of the 399 examples
    run, clipped_sum = with_clipped_sum(Run(case, MeshConfig(data=2), algorithm))
    batches, source = run.training.batches, run.setup.data.train
    rows = [batches.rows(step, range(run.training.batch_layout.count)) for step in range(steps)]

    def sums_without(example: int | None) -> np.ndarray:
        """[steps, parameters]"""
        sums = []
        for batch in rows:
            batch = changed(batch, 0)
            if example is not None:
                there = (batch["inputs"] == source[example]["inputs"]).all(axis=1)
                batch["weights"][there] = 0
            sums.append(clipped_sum(batch))
        return np.array(sums)

    def matrix(bands: int) -> np.ndarray:
        c = coefficients(bands)
        return np.asarray(sum(c[i] * np.eye(steps, k=-i) for i in range(bands)))

    difference = sums_without(None) - sums_without(int(batches.indexes(0)[0]))
    assert np.flatnonzero(np.abs(difference).max(axis=1) > 0).tolist() == [0, 4, 8]
    assert 0.9 * 3**0.5 * C < np.linalg.norm(matrix(groups) @ difference) <= 3**0.5 * C * ROUNDING
    assert np.linalg.norm(matrix(groups + 4) @ difference) > 3**0.5 * C * ROUNDING


@pytest.mark.ci_cases("replica2")
@pytest.mark.quick_cases
@pytest.mark.parametrize(
    "mesh",
    [MeshConfig(data=1), MeshConfig(replica=2), MeshConfig(replica=4, tensor=2)],
    ids=["one-device", "replica2", "replica4-tensor2"],
)
def test_one_client_changes_a_round_by_no_more_than_the_bound(mesh: MeshConfig) -> None:
    """With all its examples, of which it may have as many as it likes. Noise is the same in every
    run of the round, so that it cancels."""
    expected = 4
    algorithm = FedAvg(
        partition=IID(num_clients=12),
        clients_per_round=expected,
        sampling="poisson",
        weighting="uniform",
        privacy=ClientPrivacy(epsilon=1e3, delta=1e-3, clip=C, noise_multiplier=0.1, seed=1),
    )
    run = Run(SMALL["clients"], mesh, algorithm)
    layout = run.training.batch_layout
    # A round in which some clients take part, and some rows are empty.
    devices = mesh.replica
    rounds = (
        unpacked(run.training.batches.rows(step, range(layout.count)), devices)
        for step in range(100)
    )
    rows = next(rows for rows in rounds if 3 <= rows["sampled"].sum() < layout.count)
    taken, empty = np.flatnonzero(rows["sampled"]), np.flatnonzero(~rows["sampled"])
    # What the client of an empty row would train on, if it took part.
    for name in ("inputs", "targets", "weights", "steps"):
        rows[name][empty[0]] = rows[name][taken[0]]

    def update(rows: Batch) -> np.ndarray:
        with jax.set_mesh(run.mesh):
            state = run.training.programs.init()
            before = flat(state.parameters)
            batch = layout.place(packed(rows, devices)) | run.engine.extra_inputs(0)
            after, _ = run.training.programs.step(state, batch)
            return expected * (flat(after.parameters) - before)

    whole = update(rows)

    def change(row: int, **values: Any) -> float:
        other = update(changed(rows, row, **values))
        assert np.isfinite(other).all()
        return float(np.linalg.norm(other - whole))

    # The sum is read from parameters, whose rounding it has.
    rounding = 1 + 1e-4
    assert 0.9 * C < change(taken[0], sampled=False, present=False) <= C * rounding
    assert 0.9 * C < change(empty[0], sampled=True, present=True) <= C * rounding
    assert C < change(taken[1], targets=1 - rows["targets"][taken[1]]) <= 2 * C * rounding
    for value in (np.nan, np.inf, 1e30):
        assert change(taken[2], inputs=value) <= 2 * C * rounding
        assert change(empty[0], inputs=value, sampled=True, present=True) <= C * rounding
    assert change(empty[0], inputs=1) == 0


@pytest.mark.parametrize("broken", [True, False])
def test_a_replicated_parameter_must_vary_before_gradients_are_clipped(broken: bool) -> None:
    """Why private steps declare what varies: by default `shard_map` adds up, over the devices, the
    gradients of a parameter that is the same on all, *before* they are clipped."""
    mesh = MeshConfig(data=2).build(jax.devices("cpu")[:2])
    inputs = np.random.default_rng(0).normal(size=(8, 5)).astype(np.float32) * 3

    def on_device(w: jax.Array, rows: jax.Array) -> jax.Array:
        if not broken:
            w = jax.lax.pcast(w, "data", to="varying")
        gradients = jax.vmap(jax.grad(lambda w, x: jnp.sum(jnp.tanh(x * w))), (None, 0))(w, rows)
        norms = jnp.linalg.norm(gradients, axis=1)
        clipped = gradients * jnp.minimum(1, C / norms)[:, None]
        return jax.lax.psum(jnp.sum(clipped, axis=0), "data")

    summed = jax.jit(
        jax.shard_map(
            on_device, mesh=mesh, in_specs=(P(), P("data")), out_specs=P(), axis_names={"data"}
        )
    )
    w = jnp.full(5, 0.1)
    whole = summed(w, inputs)
    changes = []
    for row in range(8):
        other = inputs.copy()
        other[row] = -2 * other[row, ::-1]
        changes.append(float(jnp.linalg.norm(summed(w, other) - whole)))
    assert (max(changes) > 2 * C * ROUNDING) == broken
