"""Aggregation stages in federated rounds, compared with NumPy, on one and on two devices."""

from dataclasses import dataclass, replace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.flatten_util import ravel_pytree

from research.aggregation import Bucketing, Clip, Quantize, SecureSum, Sparsify, Stage
from research.aggregation.attacks import ALIE, IPM, SignFlip
from research.aggregation.robust import Krum, Median, TrimmedMean
from research.aggregation.stages import AggregationContext, StageFunctions
from research.algorithms import FedAvg, Scaffold
from research.base.configuration import check
from research.data import LabeledArrays
from research.errors import UserError
from research.models import ResNetConfig, Specification
from research.parallel.spmd.mesh import MeshConfig
from tests.algorithms.federated.test_federated import batch_with_nan
from tests.algorithms.federated.tiny import (
    BASE,
    CLIENTS,
    FEDAVG,
    LOCAL_SGD,
    SEED,
    TOLERANCE,
    as_vector,
    batch,
    build,
    dataset,
    initial_parameters,
    only,
    run,
    training,
    with_nan,
)
from tests.engines import programs_of, with_parameters

UNIFORM = replace(FEDAVG, weighting="uniform")
ALL_CLIENTS = replace(UNIFORM, clients_per_round=CLIENTS)


def with_stages(algorithm: Any, *stages: Stage, **settings: Any) -> Any:
    return replace(algorithm, aggregate=stages, **settings)


def client_updates(algorithm: Any = UNIFORM) -> np.ndarray:
    """Returns the update of each client of the first round, [cohort, parameters]. Each is computed
    in a round with this client alone."""
    engine = training(replace(algorithm, clients_per_round=1, aggregate=(), attack=None)).engine
    rows, updates = batch(training(algorithm), 0), []
    with jax.set_mesh(engine.mesh):
        for row in range(algorithm.clients_per_round):
            client_batch = only(rows, [row])
            updates.append(
                initial_parameters()
                - as_vector(
                    programs_of(engine).step(programs_of(engine).init(), client_batch)[0].parameters
                )
            )
    return np.array(updates)


def server_change(algorithm: Any, devices: int = 1) -> np.ndarray:
    """Returns how much the first round changes the server's parameters, [parameters]."""
    state, _ = run(algorithm, rounds=1, devices=devices)
    return initial_parameters() - as_vector(state.parameters)


def test_updates_are_clipped_before_they_are_averaged() -> None:
    """The norm is that of the whole update. Clipping does not change the weights of clients."""
    updates = client_updates()
    norms = np.linalg.norm(updates, axis=1)
    bound = float(np.median(norms))
    for weighting, weights in (
        ("uniform", np.ones(len(updates))),
        ("examples", batch(training(UNIFORM), 0)["examples"]),
    ):
        expected = weights / weights.sum() @ (updates * np.minimum(1, bound / norms)[:, None])
        algorithm = with_stages(FEDAVG, Clip(bound), weighting=weighting)
        np.testing.assert_allclose(server_change(algorithm), expected, **TOLERANCE)


def test_updates_are_compressed_and_their_bytes_are_counted() -> None:
    algorithm = with_stages(UNIFORM, Sparsify(ratio=0.25))
    sparse = np.zeros_like(updates := client_updates())
    for row, update in enumerate(updates):  # 3 biases: the largest; 15 weights: the largest 4
        for array in (slice(0, 3), slice(3, 18)):
            largest = np.argsort(-np.abs(update[array]))[: max(1, round(0.25 * len(update[array])))]
            sparse[row, largest + array.start] = update[array][largest]
    np.testing.assert_allclose(server_change(algorithm), sparse.mean(0), **TOLERANCE)
    engine = training(algorithm).engine
    extra_metrics = engine.extra_metrics(5, engine.abstract_state)
    assert extra_metrics["bytes_sent"] == 3 * (4 * 18 + 8 * (1 + 4))
    assert extra_metrics["bytes_sent_total"] == 5 * extra_metrics["bytes_sent"]


@dataclass(frozen=True)
class MeanOfAll(Stage):
    """Computes the mean of all updates side by side, and counts the rounds."""

    def functions(self, before: Any) -> StageFunctions:
        def apply(x: Any, state: Any, context: AggregationContext) -> Any:
            p = x.alive.astype(jnp.float32)
            mean = jax.tree.map(lambda leaf: jnp.tensordot(p / p.sum(), leaf, 1), x.updates)
            return mean, state + 1

        return StageFunctions("weighted", "all", "result", apply, init=lambda like: jnp.zeros(()))


@pytest.mark.exhaustive
@pytest.mark.parametrize(("kind", "devices", "width"), [(Scaffold, 1, 3), (FedAvg, 2, 1)])
def test_a_mean_of_stacked_updates_equals_the_plain_mean(
    kind: Any, devices: int, width: int
) -> None:
    algorithm = kind(**{**BASE, "clients_per_round": CLIENTS}, weighting="uniform")
    expected, _ = run(algorithm, rounds=2)
    side_by_side = with_stages(algorithm, MeanOfAll(), schedule="chunk", width=width)
    state, _ = run(side_by_side, rounds=2, devices=devices)
    assert state.stages == {"weighted": 2.0}
    same = state._replace(stages=expected.stages)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, **TOLERANCE), same, expected)


def test_stacked_updates_that_are_not_finite_have_no_weight() -> None:
    algorithm = with_stages(UNIFORM, MeanOfAll())
    engine = training(algorithm).engine
    with jax.set_mesh(engine.mesh):
        state, metrics = programs_of(engine).step(
            programs_of(engine).init(), batch_with_nan(algorithm, 0, 1)
        )
    change = initial_parameters() - as_vector(state.parameters)
    np.testing.assert_allclose(change, client_updates()[[0, 2]].mean(0), **TOLERANCE)
    assert (metrics["clients"], metrics["clients_dropped"]) == (2, 1)


def test_updates_are_checked_to_be_finite_before_they_are_quantized() -> None:
    algorithm = with_stages(UNIFORM, Quantize("int8"))
    engine = training(algorithm).engine
    with jax.set_mesh(engine.mesh):
        state, metrics = programs_of(engine).step(
            programs_of(engine).init(), batch_with_nan(algorithm, 0, 1)
        )
    assert metrics["clients_dropped"] == 1
    updates = client_updates()[[0, 2]]
    step = np.abs(updates).max() / 127
    assert (
        np.abs(initial_parameters() - as_vector(state.parameters) - updates.mean(0)).max()
        <= step / 2 + 1e-6
    )


# Robust rules, and attacks ------------------------------------------------------------------------


@pytest.mark.slow_cases("2")
@pytest.mark.parametrize("devices", [1, 2])
def test_the_server_uses_the_result_of_a_robust_rule(devices: int) -> None:
    updates = client_updates(ALL_CLIENTS)
    expected = np.sort(updates, axis=0)[1:-1].mean(0)
    algorithm = with_stages(ALL_CLIENTS, TrimmedMean(byzantine=1))
    np.testing.assert_allclose(server_change(algorithm, devices), expected, **TOLERANCE)


def test_a_chain_of_several_stages_equals_numpy() -> None:
    """Clipping, then an attack, then mixing with neighbors, then the median."""
    updates, attack = client_updates(ALL_CLIENTS), SignFlip(count=2, strength=3.0)
    bound = float(np.median(np.linalg.norm(updates, axis=1)))
    sent = updates * np.minimum(1, bound / np.linalg.norm(updates, axis=1))[:, None]
    is_attacker = attack.choose_byzantine(CLIENTS, SEED)
    assert is_attacker.sum() == 2
    sent[is_attacker[batch(training(ALL_CLIENTS), 0)["client"]]] *= -3
    distance = ((sent[:, None] - sent[None]) ** 2).sum(-1)
    mixed = sent[np.argsort(distance, axis=1)[:, :4]].mean(1)
    rule = Median(byzantine=2, mix_neighbors=True)
    algorithm = with_stages(ALL_CLIENTS, Clip(bound), rule, attack=attack)
    np.testing.assert_allclose(server_change(algorithm, 2), np.median(mixed, 0), **TOLERANCE)
    assert run(algorithm, rounds=1, devices=2)[1][0]["byzantine"] == 2


@pytest.mark.exhaustive
def test_clients_send_the_momentum_of_their_updates() -> None:
    """m_k ← β·m_k + (1 - β)·Δ_k for the clients of a round. The server uses the median of m_k."""
    beta, algorithm = 0.6, replace(UNIFORM, clients_per_round=4)
    engine = training(replace(algorithm, clients_per_round=1)).engine
    with jax.set_mesh(engine.mesh):
        first, as_tree = ravel_pytree(programs_of(engine).init().parameters)
        w, m = np.asarray(first, np.float64), np.zeros((CLIENTS, len(first)))
        for step in range(4):
            rows = batch(training(algorithm), step)
            for row, client in enumerate(rows["client"]):
                client_batch = only(rows, [row])
                state = with_parameters(engine, as_tree(w.astype(np.float32)))
                update = w - as_vector(programs_of(engine).step(state, client_batch)[0].parameters)
                m[client] = beta * m[client] + (1 - beta) * update
            w = w - np.median(m[rows["client"]], axis=0)
    state, _ = run(with_stages(algorithm, Median(byzantine=0), client_momentum=beta), devices=2)
    np.testing.assert_allclose(as_vector(state.parameters), w, **TOLERANCE)


@pytest.mark.exhaustive
def test_an_attack_on_a_mean_does_not_change_its_weights() -> None:
    attack = IPM(count=2, strength=2.0)
    algorithm = replace(FEDAVG, clients_per_round=CLIENTS, attack=attack)
    updates, rows = client_updates(algorithm), batch(training(algorithm), 0)
    is_attacker = attack.choose_byzantine(CLIENTS, SEED)[rows["client"]]
    sent = np.where(is_attacker[:, None], -2 * updates[~is_attacker].mean(0), updates)
    expected = rows["examples"] @ sent / rows["examples"].sum()
    np.testing.assert_allclose(server_change(algorithm), expected, **TOLERANCE)


def test_a_robust_rule_gets_the_means_of_secure_groups() -> None:
    """With 2 groups of 3 clients, the median of both means is the mean of all updates, up to half
    of the precision of a secure sum."""
    algorithm = with_stages(ALL_CLIENTS, Clip(10.0), SecureSum(groups=2), Median(byzantine=0))
    updates, precision = (
        client_updates(ALL_CLIENTS),
        2.0**-15,
    )  # 19 bits and a sign for ±10: 2^15 numbers per 1.0
    np.testing.assert_allclose(
        server_change(algorithm, 2), updates.mean(0), atol=precision / 2 + 1e-6
    )
    state, metrics = run(algorithm, rounds=1, devices=2)
    assert metrics[0]["groups"] == 2
    extra_metrics = training(algorithm, devices=2).engine.extra_metrics(1, state)
    assert extra_metrics["bytes_sent"] == CLIENTS * 2 * 4 * 18


@pytest.mark.exhaustive
def test_groups_can_be_divided_into_larger_groups() -> None:
    """With equal weights, the mean of all groups is the mean of all clients."""
    stages = (Clip(10.0), SecureSum(groups=2), Bucketing(groups=1), Median(byzantine=0))
    change = server_change(with_stages(ALL_CLIENTS, *stages))
    np.testing.assert_allclose(change, client_updates(ALL_CLIENTS).mean(0), atol=2.0**-15)


def test_the_run_ends_if_secure_groups_have_too_few_answers() -> None:
    algorithm = with_stages(ALL_CLIENTS, Clip(10.0), SecureSum(groups=2), Median(byzantine=0))
    engine = training(algorithm).engine
    rows = with_nan(batch(training(algorithm), 0), range(4))  # 2 clients are left
    with jax.set_mesh(engine.mesh):
        before = jax.device_get(programs_of(engine).init().parameters)
        state, metrics = programs_of(engine).step(programs_of(engine).init(), rows)
    jax.tree.map(np.testing.assert_array_equal, jax.device_get(state.parameters), before)
    reason = engine.stop_reason({name: float(value) for name, value in metrics.items()})
    assert reason is not None and reason.startswith("0 groups of clients had enough answers")


def test_the_run_ends_if_a_robust_rule_gets_too_few_updates() -> None:
    algorithm = with_stages(ALL_CLIENTS, Krum(byzantine=1))
    engine = training(algorithm).engine
    rows = with_nan(batch(training(algorithm), 0), range(2))
    with jax.set_mesh(engine.mesh):
        before = jax.device_get(programs_of(engine).init().parameters)
        state, metrics = programs_of(engine).step(programs_of(engine).init(), rows)
    jax.tree.map(np.testing.assert_array_equal, jax.device_get(state.parameters), before)
    reason = engine.stop_reason({name: float(value) for name, value in metrics.items()})
    assert reason is not None and reason.startswith(
        "4 of 6 clients answered, and the robust rule in --algorithm.aggregate needs 5: use more "
        "--algorithm.clients-per-round"
    )


@pytest.mark.parametrize("groups", [1, 2])
def test_a_round_without_three_clients_in_any_secure_sum_has_no_effect(groups: int) -> None:
    algorithm = with_stages(ALL_CLIENTS, Clip(), SecureSum(groups))
    engine = training(algorithm).engine
    rows = batch(training(algorithm), 0)
    rows["present"] = np.arange(len(rows["present"])) < 2
    with jax.set_mesh(engine.mesh):
        before = jax.device_get(programs_of(engine).init().parameters)
        state, _ = programs_of(engine).step(programs_of(engine).init(), rows)
    jax.tree.map(np.testing.assert_array_equal, jax.device_get(state.parameters), before)
    reason = engine.stop_reason({"clients": 2.0})
    assert reason.startswith("2 of 6 clients answered, and a secure sum needs 3: use more")


def test_attackers_depend_on_the_seed_and_some_clients_stay_honest() -> None:
    attack = ALIE(share=0.3)
    assert attack.choose_byzantine(10, 5).sum() == 3
    np.testing.assert_array_equal(attack.choose_byzantine(10, 5), attack.choose_byzantine(10, 5))
    assert any(
        (attack.choose_byzantine(10, 5) != attack.choose_byzantine(10, seed)).any()
        for seed in range(5)
    )
    with pytest.raises(UserError, match="must be at most 9 of 10 clients or replicas, but is 10"):
        ALIE(count=10).num_byzantine(10)


@pytest.mark.parametrize(
    ("stages", "sentence"),
    [
        ([Krum(byzantine=1)], "use byzantine=0, or --algorithm.clients-per-round 5"),
        ([SecureSum()], "no stage clips the updates: put clip(1.0) before secure-sum"),
        ([Clip(), SecureSum(groups=2)], "needs at least 3 clients, but has 1 with groups=2"),
        ([Clip(), SecureSum(), Median()], "median needs single updates"),
        ([Clip(), SecureSum(bits=31)], "does not fit into 32 bits"),
        ([Bucketing(groups=4)], "cannot divide 3 clients per round: use 3 groups or fewer"),
        (
            [Bucketing(groups=2), Median(byzantine=1)],
            "there are 2 groups: use byzantine=0, or groups = 3",
        ),
        ([Clip(0.0)], "norm must be more than 0, and finite, but is 0.0"),
        ([Sparsify(2.0)], "ratio must be more than 0, at most 1, but is 2.0"),
    ],
)
def test_an_error_names_the_option_and_a_fix(stages: list[Stage], sentence: str) -> None:
    with pytest.raises(UserError) as caught:
        algorithm = with_stages(UNIFORM, *stages)
        check(algorithm, "algorithm")
        algorithm.check(MeshConfig(), LOCAL_SGD, 4)
    assert sentence in str(caught.value)


def test_client_momentum_needs_a_robust_rule() -> None:
    with pytest.raises(UserError, match="--algorithm.aggregate has none: add one such as median"):
        replace(UNIFORM, client_momentum=0.9).check(MeshConfig(), LOCAL_SGD, 4)


def test_stages_do_not_accept_models_with_batchnorm() -> None:
    images = np.zeros((61, 8, 8, 3), np.float32)
    source = LabeledArrays(images, np.arange(61) % 10)
    specification = Specification((8, 8, 3), 10)
    data = replace(
        dataset(), train=source, validation=source, test=source, specification=specification
    )
    model = ResNetConfig(width=8, normalization="batch")
    with pytest.raises(UserError, match="averaged over clients and do not go through"):
        build(with_stages(FEDAVG, Clip(1.0)), model=model, data=data)
