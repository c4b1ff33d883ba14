"""`research.jit(algorithm=...)` with clients equals a plain loop over these clients."""

from dataclasses import dataclass

import jax
import numpy as np
import optax
import pytest

import research
from research import algorithms
from research.aggregation import Clip, SecureSum
from research.aggregation.robust import Median
from research.algorithms import FedAvg, FedProx, Scaffold
from research.data import IID
from research.errors import RunError, UserError
from tests.algorithms.own_steps import (
    BATCHES,
    WEIGHTS,
    assert_close,
    create_with_target,
    loss,
    mean,
    plain_step,
    step_with_target,
)

CLIENTS = {3: BATCHES[0], 0: BATCHES[1, :8], 2: BATCHES[2, :16], 1: BATCHES[3, :24]}
FIRST_BATCH = BATCHES[0, :8]


def trained(function, create, algorithm, rounds, mesh=None):
    step = research.jit(function, algorithm=algorithm, mesh=mesh or {"data": 1})
    state = step.init(create, FIRST_BATCH)
    for clients in rounds:
        state, result = step(state, clients)
    return step, state, result


def test_fedavg_renews_the_optimizer_and_the_keys_and_averages_all_else():
    mesh = {"replica": 2, "fsdp": 2, "tensor": 2}
    algorithm = FedAvg(clients_per_round=4, local_epochs=2)
    step, state, result = trained(
        step_with_target, create_with_target, algorithm, [CLIENTS] * 2, mesh
    )

    local_step = jax.jit(step_with_target)
    server = create_with_target()
    for number in range(2):
        states, losses = [], []
        for client, examples in CLIENTS.items():
            key = jax.random.fold_in(jax.random.fold_in(server["key"], number), client)
            own = server | {"key": key}
            for batch in 2 * np.split(examples, len(examples) // 8):
                own, metrics = local_step(own, batch)
                losses.append(metrics["loss"])
            states.append(own)
        averaged = mean(states, weights=[*map(len, CLIENTS.values())])
        server |= {name: averaged[name] for name in ("weights", "target", "count")}
    assert_close(step.unreplicate(state), server)
    assert_close(result["loss"], np.mean(losses))
    assert step.metrics(state)["bytes_sent_total"] == 2 * 4 * 2 * 512 * 4  # down and up


@pytest.mark.parametrize(
    "mesh", [{"data": 1}, {"replica": 2, "fsdp": 2}], ids=["one-device", "sharded"]
)
def test_a_short_last_batch_has_each_example_once(mesh):
    function, create = plain_step()
    rounds = [{0: BATCHES[0, :11], 1: BATCHES[1, :8]}, {0: BATCHES[2, :5], 1: BATCHES[3, :19]}]
    algorithm = FedAvg(clients_per_round=2, local_epochs=2)
    step, state, _ = trained(function, create, algorithm, rounds, mesh)

    weights, moments = create()
    for clients in rounds:
        results = []
        for examples in clients.values():
            own = weights, moments
            for batch in 2 * np.split(examples, range(8, len(examples), 8)):
                own, _ = function(own, batch)
            results.append(own[0])
        weights = mean(results, weights=[*map(len, clients.values())])
    assert_close(step.unreplicate(state)[0], weights)


def test_a_step_with_a_fixed_batch_size_refuses_a_short_batch():
    function, create = plain_step()
    with pytest.raises(UserError, match="fails for a last batch of 3 examples.*multiple of 8"):
        clients = {0: BATCHES[0, :11]}
        fixed = lambda state, x: function(state, x.reshape(8, 8))  # noqa: E731
        trained(fixed, create, FedAvg(clients_per_round=1), [clients])


@dataclass(frozen=True)
class HalfStep(algorithms.LocalStepSettings):
    """A user's algorithm, whose clients send half of their change."""

    def client_update(self, client):
        result = client.train(client.parameters)
        delta = jax.tree.map(lambda a, b: (a - b) / 2, client.parameters, result.parameters)
        return algorithms.ClientUpdate(result, delta)


def test_a_users_own_algorithm_runs_around_a_step():
    function, create = plain_step()
    clients = {0: FIRST_BATCH, 1: BATCHES[1, :8]}
    step, state, _ = trained(function, create, HalfStep(clients_per_round=2), [clients])
    ends = [function(create(), examples)[0][0] for examples in clients.values()]
    assert_close(step.unreplicate(state)[0], mean([WEIGHTS, mean(ends)]))


POPULATION = {"partition": IID(num_clients=4), "clients_per_round": 4}
ADAM = research.Adam(learning_rate=0.01, schedule="constant", clip=None)


@pytest.mark.parametrize(
    "algorithm",
    [
        Scaffold(**POPULATION, weighting="uniform"),  # the run has more examples than its rounds
        FedProx(**POPULATION, mu=1.0, server_optimizer=ADAM),
        FedAvg(**POPULATION, aggregate=(Median(),), weighting="uniform", local_steps=2),
        pytest.param(
            FedAvg(**POPULATION, aggregate=(Clip(1.0), SecureSum()), weighting="uniform"),
            marks=pytest.mark.exhaustive,
        ),
        pytest.param(algorithms.FedNova(**POPULATION), marks=pytest.mark.exhaustive),
    ],
    ids=["scaffold", "fedprox-adam", "median", "secure-sum", "fednova"],
)
def test_a_round_equals_that_of_a_run(algorithm):
    optimizer = optax.sgd(optax.linear_schedule(0.1, 0.02, 3))  # in both, it counts rounds
    rate = research.SGD(learning_rate=0.1, momentum=0.0, schedule="constant", clip=None)
    if isinstance(algorithm, Scaffold | algorithms.FedNova):
        optimizer = optax.sgd(0.1)
    else:
        rate = optimizer
    experiment = research.Experiment.from_loss(
        loss, WEIGHTS, np.tile(BATCHES[0], (5, 1)), batch=8, algorithm=algorithm, optimizer=rate
    )
    stepper = research.Stepper(experiment.replace(mesh=research.MeshConfig(data=1)))
    for _ in range(3):
        stepper.step(CLIENTS)
    step, state, _ = trained(*plain_step(optimizer), algorithm, [CLIENTS] * 3)
    assert_close(step.unreplicate(state)[0], stepper.trees().parameters)


def test_a_client_that_is_not_finite_ends_the_training():
    clients = {0: FIRST_BATCH, 7: np.nan * FIRST_BATCH}
    step, state, value = trained(*plain_step(), FedAvg(clients_per_round=2), [clients])
    assert np.isnan(value)
    with pytest.raises(RunError, match="update of client 7 is not finite"):
        step.unreplicate(state)
    state, _ = step(state, clients)
    with pytest.raises(RunError, match="update of client 7 is not finite"):
        step(state, clients)


def test_a_robust_rule_leaves_out_and_counts_a_client_that_is_not_finite():
    function, create = plain_step()
    clients = {0: FIRST_BATCH, 1: np.nan * FIRST_BATCH}
    algorithm = FedAvg(clients_per_round=2, aggregate=(Median(byzantine=0),), weighting="uniform")
    step, state, value = trained(function, create, algorithm, [clients])
    (weights, _), expected = function(create(), FIRST_BATCH)
    assert_close((step.unreplicate(state)[0], value), (weights, expected))
    assert step.metrics(state)["clients_dropped"] == 1
    state, value = step(state, {0: clients[1], 1: clients[1]})
    assert np.isnan(value)
    assert_close(step.unreplicate(state)[0], weights)


@pytest.mark.parametrize(
    ("algorithm", "clients", "message"),
    [
        (FedAvg(clients_per_round=4), FIRST_BATCH, "a call is a round"),
        (FedAvg(), CLIENTS, "has 4 clients, but clients_per_round is 10"),
        (FedAvg(clients_per_round=1), {0: FIRST_BATCH[:, :3]}, "not like the batch of `init`"),
        (FedAvg(clients_per_round=1), {0: FIRST_BATCH[:0]}, "number of examples above 0"),
        (FedAvg(failure_rate=0.5), CLIENTS, "cannot apply `failure_rate`.*from_loss"),
        (FedAvg(server_optimizer=research.Adam()), CLIENTS, "needs the number of rounds"),
        (algorithms.FedPer(), CLIENTS, "from_loss"),
        (algorithms.QFedAvg(**POPULATION), CLIENTS, "from_loss"),
        (Scaffold(), CLIENTS, "needs the number of all clients"),
        (Scaffold(**POPULATION), CLIENTS, "use SGD without momentum"),
        (Scaffold(IID(num_clients=9), 4), CLIENTS, 'use weighting="uniform"'),
        (Scaffold(IID(num_clients=2), 1), {2: FIRST_BATCH}, "client 2 is not among the 2"),
    ],
)
def test_a_mistake_gets_one_sentence(algorithm, clients, message):
    with pytest.raises(UserError, match=message):
        trained(*plain_step(), algorithm, [clients])


def test_nothing_bypasses_a_robust_rule():
    algorithm = FedAvg(aggregate=(Median(),), weighting="uniform")
    with pytest.raises(UserError, match=r"`target\..* would bypass `aggregate`"):
        trained(step_with_target, create_with_target, algorithm, [])
