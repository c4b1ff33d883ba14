"""Federated algorithms, compared with their equations in NumPy, and special cases."""

from dataclasses import replace
from typing import Any

import jax
import numpy as np
import pytest

from research.aggregation.robust import Median
from research.algorithms import ClientPrivacy, FedAvg, FedNova, FedProx, FedSGD, MimeLite, Scaffold
from research.base.configuration import check
from research.data import IID, Dirichlet, Natural
from research.errors import UserError
from research.models import MLPConfig
from research.optimizers import Adam, AdamW
from research.parallel.compiling.collectives import KINDS
from research.parallel.compiling.hlo import parse
from research.parallel.spmd.mesh import MeshConfig
from tests.algorithms.federated.tiny import (
    BASE,
    CLIENTS,
    FEDAVG,
    INPUTS,
    LABELS,
    LOCAL_SGD,
    RATE,
    ROUND,
    TOLERANCE,
    as_vector,
    batch,
    batches_of,
    build,
    gradient,
    initial_parameters,
    only,
    run,
    setup,
    training,
    with_nan,
)
from tests.engines import programs_of

ALL_CLIENTS = {**BASE, "clients_per_round": CLIENTS}


def expected_parameters(algorithm: Any, rounds: int = 4, momentum: float = 0.0) -> np.ndarray:
    """Returns w after some rounds, computed as in the papers."""
    w = initial_parameters()
    c, controls, m = np.zeros_like(w), np.zeros((CLIENTS, len(w))), np.zeros_like(w)
    is_scaffold, is_mime = isinstance(algorithm, Scaffold), isinstance(algorithm, MimeLite)
    for step in range(rounds):
        round = batch(training(algorithm), step)
        updates, control_changes, sizes, steps, gradients = [], [], [], [], []
        for row, client in enumerate(round["client"]):
            w_k, velocity = w.copy(), np.zeros_like(w)
            batches = batches_of(round, row)
            for rows, labels in batches:
                g = gradient(w_k, rows, labels)
                if isinstance(algorithm, FedProx):
                    g = g + algorithm.mu * (w_k - w)
                if is_scaffold:
                    g = g - controls[client] + c
                if is_mime:
                    w_k = w_k - RATE * ((1 - momentum) * g + momentum * m)
                    continue
                velocity = momentum * velocity + g
                w_k = w_k - RATE * velocity
            updates.append(w_k - w)
            sizes.append(round["examples"][row])
            steps.append(len(batches))
            gradients.append(gradient(w, *map(np.concatenate, zip(*batches, strict=True))))
            if is_scaffold:
                new_control = controls[client] - c + (w - w_k) / (len(batches) * RATE)
                control_changes.append(new_control - controls[client])
                controls[client] = new_control
        weights = np.array(sizes if algorithm.weighting == "examples" else [1.0] * len(sizes))
        weights = weights / weights.sum()
        if isinstance(algorithm, FedNova):
            lengths = [
                (count - momentum * (1 - momentum**count) / (1 - momentum)) / (1 - momentum)
                for count in steps
            ]
            w = w + (weights @ lengths) * sum(
                p * update / length
                for p, update, length in zip(weights, updates, lengths, strict=True)
            )
        else:
            w = w + weights @ np.array(updates)
        if is_scaffold:
            c = c + np.sum(control_changes, axis=0) / CLIENTS
        if is_mime:
            m = (1 - momentum) * (weights @ np.array(gradients)) + momentum * m
    return w


@pytest.mark.ci_cases("FedProx-examples-float-0.0", "FedNova-examples-float-0.5")
@pytest.mark.parametrize(
    ("algorithm", "momentum"),
    [
        (FEDAVG, 0.0),
        (FEDAVG, 0.5),
        (FedAvg(**BASE, weighting="uniform"), 0.0),
        (FedProx(**BASE, mu=0.7), 0.0),
        (Scaffold(**BASE, weighting="uniform"), 0.0),
        (FedNova(**BASE), 0.0),
        (FedNova(**BASE), 0.5),
        (MimeLite(**BASE, momentum=0.5), 0.5),
    ],
    ids=lambda value: f"{type(value).__name__}-{getattr(value, 'weighting', value)}",
)
def test_rounds_equal_the_equations(algorithm: Any, momentum: float) -> None:
    local_momentum = 0.0 if isinstance(algorithm, MimeLite) else momentum
    state, _ = run(algorithm, local=replace(LOCAL_SGD, momentum=local_momentum))
    expected = expected_parameters(algorithm, momentum=momentum)
    np.testing.assert_allclose(as_vector(state.parameters), expected, **TOLERANCE)


# Special cases ------------------------------------------------------------------------------------


def test_fedsgd_with_all_clients_is_gradient_descent() -> None:
    """The mean of the clients' gradients, weighted by examples, is the gradient of all examples."""
    state, _ = run(FedSGD(**{**ROUND, "clients_per_round": CLIENTS}), rounds=3)
    w = initial_parameters()
    for _ in range(3):
        w = w - RATE * gradient(w, INPUTS, LABELS)
    np.testing.assert_allclose(as_vector(state.parameters), w, **TOLERANCE)


def test_fedprox_without_mu_is_fedavg() -> None:
    same, _ = run(FedProx(**BASE, mu=0.0))
    jax.tree.map(np.testing.assert_array_equal, same, run(FEDAVG)[0])


@pytest.mark.exhaustive
def test_the_server_may_have_any_optimizer() -> None:
    """The first step of FedAdam (Reddi 2021) is the learning rate times the sign of the mean
    update."""
    server = Adam(learning_rate=0.01, schedule="constant", clip=None)
    state, _ = run(replace(FEDAVG, server_optimizer=server), rounds=1)
    averaged, _ = run(FEDAVG, rounds=1)
    start = initial_parameters()
    change = as_vector(state.parameters) - start
    np.testing.assert_allclose(
        change, 0.01 * np.sign(as_vector(averaged.parameters) - start), rtol=1e-2
    )


# Clients that are left out ------------------------------------------------------------------------


def batch_with_nan(algorithm: Any, step: int, row: int) -> dict[str, np.ndarray]:
    return with_nan(batch(training(algorithm), step), [row])


@pytest.mark.slow_cases("0.3")
@pytest.mark.parametrize("failure_rate", [0.0, 0.3])
def test_a_run_ends_at_its_first_update_that_is_not_finite(failure_rate: float) -> None:
    algorithm = replace(FEDAVG, failure_rate=failure_rate)
    engine = training(algorithm).engine
    rounds = (batch(training(algorithm), step) for step in range(20))
    clean = next(each for each in rounds if each["present"].sum() == 3 - bool(failure_rate))
    reasons = []
    for round in clean, with_nan(clean, [clean["present"].argmax()]):
        with jax.set_mesh(engine.mesh):
            _, metrics = programs_of(engine).step(programs_of(engine).init(), round)
        reasons.append(engine.stop_reason(jax.tree.map(float, metrics)))
    assert reasons[0] is None and "1 of this round's clients is not finite" in reasons[1]


def test_a_robust_run_ends_if_many_updates_are_not_finite() -> None:
    robust = replace(FEDAVG, aggregate=(Median(byzantine=0),), weighting="uniform")
    engine = training(robust).engine
    metrics = {"clients": 2, "step": 30}
    assert engine.stop_reason(metrics | {"clients_dropped": 5}) is None
    assert "30 updates" in engine.stop_reason(metrics | {"clients_dropped": 30})
    failing = training(replace(robust, failure_rate=0.3)).engine
    assert failing.stop_reason(metrics | {"clients_dropped": 30}) is None


def test_an_update_that_is_not_finite_is_dropped_and_counted() -> None:
    engine = training(FEDAVG).engine
    with jax.set_mesh(engine.mesh):
        state, metrics = programs_of(engine).step(
            programs_of(engine).init(), batch_with_nan(FEDAVG, 0, 1)
        )
        finite_clients = only(batch(training(FEDAVG), 0), [0, 2])
        of_two = training(replace(FEDAVG, clients_per_round=2)).programs
        expected, _ = of_two.step(of_two.init(), finite_clients)
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, **TOLERANCE),
        state.parameters,
        expected.parameters,
    )
    assert (metrics["clients"], metrics["clients_dropped"]) == (2, 1)
    assert np.isfinite(metrics["loss"])


def test_a_round_with_too_few_answers_changes_nothing_and_ends_the_run() -> None:
    engine = training(replace(FEDAVG, min_clients=3)).engine
    with jax.set_mesh(engine.mesh):
        before = jax.device_get(programs_of(engine).init().parameters)
        state, metrics = programs_of(engine).step(
            programs_of(engine).init(), batch_with_nan(FEDAVG, 0, 1)
        )
    jax.tree.map(np.testing.assert_array_equal, jax.device_get(state.parameters), before)
    reason = engine.stop_reason({name: float(value) for name, value in metrics.items()})
    assert reason is not None and reason.startswith(
        "2 of 3 clients answered, and --algorithm.min-clients is 3: use more"
    )
    assert engine.stop_reason({"clients": 3.0}) is None


def test_clients_that_fail_keep_their_state() -> None:
    federated = training(Scaffold(**ALL_CLIENTS, failure_rate=0.5))
    rows = batch(federated, 0)
    assert 0 < rows["present"].sum() < CLIENTS
    with jax.set_mesh(federated.setup.mesh):
        state, _ = federated.programs.step(federated.programs.init(), rows)
    changed = np.abs(jax.tree.leaves(state.clients)[0]).reshape(CLIENTS, -1).sum(axis=1)
    np.testing.assert_array_equal(changed[rows["client"]] > 0, rows["present"])


# Law 3: results do not depend on the mesh ---------------------------------------------------------


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", [FedAvg, Scaffold, MimeLite, FedNova])
@pytest.mark.parametrize(("devices", "schedule", "width"), [(1, "chunk", 3), (2, "vmap", None)])
def test_rounds_do_not_depend_on_devices_or_schedule(
    kind: Any, devices: int, schedule: Any, width: int | None
) -> None:
    expected, _ = run(kind(**ALL_CLIENTS))
    state, _ = run(kind(**ALL_CLIENTS, schedule=schedule, width=width), devices=devices)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, **TOLERANCE), state, expected)


def test_the_compiled_round_sums_updates_once() -> None:
    """Law 4: devices exchange the updates and single numbers."""
    federated = training(FedAvg(**ALL_CLIENTS), devices=2)
    with jax.set_mesh(federated.setup.mesh):
        text = federated.lower().compile().as_text()
    sizes = [
        array.size
        for visit in parse(text).visits()
        if visit.instruction.opcode in KINDS
        for array in visit.computation.operands(visit.instruction)
    ]
    parameters = sum(
        leaf.size for leaf in jax.tree.leaves(federated.engine.abstract_state.parameters)
    )
    assert sum(size for size in sizes if size > 1) == parameters
    assert all(
        visit.instruction.opcode == "all-reduce"
        for visit in parse(text).visits()
        if visit.instruction.opcode in KINDS
    )


def test_the_error_for_a_wrong_width_lists_the_possible_ones() -> None:
    with pytest.raises(UserError, match="does not divide the 6 clients .* use one of 1, 2, 3, 6"):
        build(FedAvg(**ALL_CLIENTS, schedule="chunk", width=4))


def test_auto_compares_three_schedules() -> None:
    algorithm = FedAvg(**ALL_CLIENTS, schedule="auto")
    schedules: Any = algorithm.schedules(CLIENTS)
    assert list(schedules) == ["scan", "chunk --algorithm.width 3", "vmap"]
    assert [candidate.clients_side_by_side(CLIENTS) for candidate in schedules.values()] == [
        1,
        3,
        6,
    ]
    assert list(algorithm.schedules(3)) == ["scan", "vmap"] and not FEDAVG.schedules(3)


@pytest.mark.exhaustive
def test_a_local_step_updates_parameters_in_place() -> None:
    """The compiled loop over local steps copies no matrix, not even those that the backward pass
    reads."""
    federated = build(FEDAVG, model=MLPConfig(widths=(16, 16)))
    with jax.set_mesh(federated.setup.mesh):
        text = federated.lower().compile().as_text()
    instructions = [visit.instruction for visit in parse(text).visits() if visit.unknown]
    assert any(instruction.opcode == "dot" for instruction in instructions)
    copied = [
        instruction.arrays[0].size for instruction in instructions if instruction.opcode == "copy"
    ]
    assert max(copied, default=0) < 16 * 16


@pytest.mark.parametrize(
    ("change", "sentence"),
    [
        ({"clients_per_round": 0}, "--clients-per-round must be 1 or more, but is 0"),
        ({"local_epochs": 0}, "--local-epochs must be 1 or more, but is 0"),
        ({"failure_rate": 1.0}, "--failure-rate must be 0 or more, and below 1, but is 1.0"),
        ({"width": 3}, "--algorithm.width 3 needs --algorithm.schedule chunk: use that"),
        (
            {"stragglers": 0.6, "partial_work": "drop", "min_clients": 2},
            "--algorithm.min-clients 2 is more than the 1 clients of a round that can answer: use "
            "--algorithm.min-clients 1",
        ),
        (
            {"stragglers": 1.0, "partial_work": "drop"},
            "more than the 0 clients of a round that can answer: use fewer stragglers",
        ),
        ({"min_clients": 4}, "more than the 3 clients of a round that can answer: use --algorithm"),
    ],
)
def test_an_error_names_the_option_and_a_fix(change: dict[str, Any], sentence: str) -> None:
    algorithm = replace(FEDAVG, **change)
    with pytest.raises(UserError) as caught:
        check(algorithm, "algorithm")
        algorithm.check(MeshConfig(), LOCAL_SGD, 4)
    assert sentence in str(caught.value)


@pytest.mark.parametrize(
    ("partition", "expected"), [(IID(5), 5), (Dirichlet(5), 5), (Natural(), CLIENTS), (IID(11), 10)]
)
def test_the_default_round_has_at_most_all_clients(partition: Any, expected: int) -> None:
    algorithm = FedAvg(partition)
    assert algorithm.resolve(setup(algorithm)).clients_per_round == expected


def test_privacy_and_other_settings_hold_for_the_smaller_default() -> None:
    private = FedAvg(IID(5), sampling="poisson", weighting="uniform", privacy=ClientPrivacy())
    stated = replace(private, clients_per_round=5)
    assert private.resolve(setup(private)) == stated.resolve(setup(stated))
    with pytest.raises(UserError, match="min-clients 6 is more than the 5 clients"):
        build(FedAvg(IID(5), min_clients=6))
    with pytest.raises(UserError, match="clients-per-round 6 is not possible with 5 clients"):
        build(FedAvg(IID(5), clients_per_round=6))


@pytest.mark.parametrize(
    ("algorithm", "local", "sentence"),
    [
        (Scaffold(), AdamW(), "--optimizer is adamw: use --optimizer sgd, or --algorithm fedavg"),
        (Scaffold(), replace(LOCAL_SGD, momentum=0.9), "use --optimizer.momentum 0"),
        (MimeLite(), replace(LOCAL_SGD, momentum=0.9), "has its own --algorithm.momentum"),
        (FedNova(), replace(LOCAL_SGD, nesterov=True), "use --optimizer.nesterov False"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_algorithms_that_need_plain_sgd_reject_other_optimizers(
    algorithm: Any, local: Any, sentence: str
) -> None:
    with pytest.raises(UserError) as caught:
        algorithm.check(MeshConfig(), local, 4)
    assert sentence in str(caught.value)
    algorithm.check(MeshConfig(), LOCAL_SGD, 4)
