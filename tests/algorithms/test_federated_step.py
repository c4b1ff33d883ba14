"""`research.jit(algorithm=...)` with clients equals a plain loop over these clients."""

from dataclasses import dataclass

import jax
import jax.numpy as jnp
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


def without_rows(state, x):
    state, results = step_with_target(state, x)
    return state, {"loss": results["loss"]}


def trained(function, create, algorithm, rounds, mesh=None):
    step = research.jit(function, algorithm=algorithm, mesh=mesh or {"data": 1})
    state = step.init(create, FIRST_BATCH)
    for clients in rounds:
        state, result = step(state, clients)
    return step, state, result


def test_fedavg_renews_the_optimizer_and_the_keys_and_averages_all_else():
    mesh = {"replica": 2, "fsdp": 2, "tensor": 2}
    algorithm = FedAvg(clients_per_round=4, local_epochs=2)
    step, state, result = trained(without_rows, create_with_target, algorithm, [CLIENTS] * 2, mesh)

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


def test_absent_clients_and_those_without_examples_take_no_part():
    function, create = plain_step()
    clients = {0: BATCHES[0, :0], 1: FIRST_BATCH, 2: np.array([]), 3: [], 4: ([], np.array([]))}
    step, state, result = trained(function, create, FedAvg(), [clients])
    (weights, _), value = function(create(), FIRST_BATCH)
    assert_close((step.unreplicate(state)[0], result), (weights, value))

    state, _ = step(state, {5: FIRST_BATCH, 6: FIRST_BATCH})
    of_client = 2 * 512 * 4  # down and up
    expected = {"bytes_sent": 2 * of_client, "bytes_sent_total": 3 * of_client}
    assert step.metrics(state) == expected | {"clients_dropped": 0}


@pytest.mark.parametrize(
    ("weighting", "third", "share"), [("uniform", {}, 2 / 3), ("examples", {2: []}, 1)]
)
def test_scaffold_weighs_a_small_round_against_all_clients(weighting, third, share):
    """After one local step, a client's control variate is its gradient."""
    clients = {0: FIRST_BATCH, 1: BATCHES[1, :8]}
    algorithm = Scaffold(IID(num_clients=3), weighting=weighting)
    _, state, _ = trained(with_loss, lambda: W, algorithm, [clients | third])
    gradients = [jax.grad(error)(W, examples) for examples in clients.values()]
    assert_close(*jax.tree.leaves(state.algorithm.clients), np.stack([*gradients, 0 * W]))
    assert_close(*jax.tree.leaves(state.algorithm.server), share * mean(gradients))


@pytest.mark.exhaustive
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


def test_unequal_clients_side_by_side_compute_each_local_step_once():
    function, create = plain_step()
    whole = {0: BATCHES[0, :16], 1: BATCHES[1, :8]}
    unequal = whole | {0: BATCHES[0, :13]}
    step = research.jit(function, algorithm=FedAvg(clients_per_round=2, schedule="vmap"), mesh={})
    state = step.init(create, FIRST_BATCH)
    texts = [step.lower(state, clients).as_text() for clients in (whole, unequal)]
    assert texts[1].count("dot_general") == texts[0].count("dot_general")

    state, result = step(state, unequal)
    first, first_loss = function(create(), unequal[0][:8])
    first, short_loss = function(first, unequal[0][8:])
    second, second_loss = function(create(), unequal[1])
    assert_close(step.unreplicate(state)[0], mean([first[0], second[0]], weights=[13, 8]))
    assert_close(result, np.average([first_loss, short_loss, second_loss], weights=[8, 5, 8]))


def test_clients_side_by_side_run_short_copies_of_the_step_after_their_loop():
    def function(w, x):
        return with_loss(w, jnp.sort(x, axis=0))  # so that each size needs a copy

    clients = {0: BATCHES[0, :17], 1: BATCHES[1, :1], 2: BATCHES[2, :11], 3: [], 4: BATCHES[3]}
    algorithm = FedAvg(clients_per_round=5, schedule="vmap")
    step, state, value = trained(function, lambda: W, algorithm, [clients])
    del clients[3]
    expected, losses = by_hand(jax.jit(function), W, clients)
    sizes = [8, 8, 1, 1, 8, 3, 8, 8, 8, 8]
    assert_close((step.unreplicate(state), value), (expected, np.average(losses, weights=sizes)))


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


@pytest.mark.ci_cases("fedprox-adam")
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


def with_stages(*stages):
    return FedAvg(aggregate=stages, weighting="uniform")


@pytest.mark.parametrize(
    ("algorithm", "clients", "message"),
    [
        (FedAvg(clients_per_round=4), FIRST_BATCH, "a call is a round"),
        (FedAvg(clients_per_round=3), CLIENTS, "has 4 clients, but clients_per_round is 3"),
        (FedAvg(min_clients=5), CLIENTS, "4 of these clients have examples, but a round needs 5"),
        (with_stages(Clip(1.0), SecureSum()), CLIENTS | {0: [], 1: []}, "a round needs 3"),
        (with_stages(Clip(1.0), SecureSum(groups=2)), CLIENTS, "groups of `aggregate` need all 10"),
        (
            with_stages(Clip(1.0), SecureSum(groups=2)),
            {number: FIRST_BATCH if number < 7 else [] for number in range(10)},
            "7 of these clients have examples, but each of the 2 secure sums needs 3.*give 8",
        ),
        (Scaffold(IID(num_clients=4), 5), CLIENTS, "5 is not possible with 4 clients"),
        (FedAvg(), {0: FIRST_BATCH, 1: None}, "not like the batch of `init`"),
        (FedAvg(clients_per_round=1), {0: FIRST_BATCH[:, :3]}, "not like the batch of `init`"),
        (FedAvg(clients_per_round=1), {0: FIRST_BATCH[:0]}, "0 of these clients have examples"),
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
        trained(without_rows, create_with_target, algorithm, [])


W = np.eye(8, dtype="f4") / 2


def error(w, x):
    return jnp.mean((x @ w - x) ** 2)


def descend(w, x):
    return w - 0.1 * research.grad(error)(w, x)


def by_hand(function, weights, clients):
    """Returns the average of the clients' weights, and the results of all local steps."""
    ends, results = [], []
    for examples in clients.values():
        own = weights
        for batch in np.split(examples, range(8, len(examples), 8)):
            own, result = function(own, batch)
            results.append(result)
        ends.append(own)
    return mean(ends, weights=[*map(len, clients.values())]), results


@pytest.mark.slow_cases("scan-2")
@pytest.mark.parametrize(("schedule", "replicas"), [("scan", 2), ("vmap", 1)])
def test_a_round_has_the_extremes_of_all_its_batches(schedule, replicas):
    @jax.jit
    def function(w, x):
        sizes = abs(x @ w).sum(axis=1)
        largest = {"negative": (-sizes).max(), "any": (sizes > 4).any()}
        smallest = {"positive": sizes.min(), "count": (x > 0).sum(axis=1).min()}
        return descend(w, x), (largest, smallest | {"all": (sizes < 4).all()})

    algorithm = FedAvg(clients_per_round=4, schedule=schedule)
    *_, found = trained(
        function.__wrapped__, lambda: W, algorithm, [CLIENTS], {"replica": replicas}
    )
    largest, smallest = zip(*by_hand(function, W, CLIENTS)[1], strict=True)
    assert {bool(each["any"]) for each in largest} == {True, False}
    assert_close(found[0], jax.tree.map(lambda *values: max(values), *largest))
    assert_close(found[1], jax.tree.map(lambda *values: min(values), *smallest))
    assert found[0]["any"].dtype == bool


def scaled(w, x, scale=1024.0):
    return w - 0.1 * (research.grad(lambda w: scale * error(w, x))(w) / scale)


def scaled_by_reciprocal(w, x):
    scale = 2 ** jnp.float32(10)
    return w - 0.1 * (research.grad(lambda w: error(w, x) * scale)(w) * (1 / scale))


def ascending(w, x):
    adam = optax.adam(optax.cosine_decay_schedule(0.1, 9))
    return w - adam.update(research.grad(error)(w, x), adam.init(w))[0]


def in_a_loop(view, w, x):
    return jax.lax.fori_loop(0, 2, lambda _, w: w - research.grad(error)(view(w), x), w)


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (scaled, "gradient of argument 0, but the step then divides both by the scale"),
        (scaled_by_reciprocal, "divides both by the scale"),
        (lambda w, x: w + 0.1 * research.grad(error)(w, x), "ascends it: negate the loss"),
        (ascending, "ascends it"),
        (lambda w, x: in_a_loop(lambda w: W * w, w, x), r"step.py:\d+: FedProx needs argument 0"),
        (lambda w, x: in_a_loop(jnp.bfloat16, w, x), "needs argument 0 after each update"),
        (lambda w, x: (descend(w, x), x @ w), "result `1` has a row for each example"),
        (lambda w, x: (descend(w, x.reshape(8, 8)), (x @ w).max()), "`1` may be a count, an ext"),
    ],
)
def test_a_step_whose_round_would_be_wrong_is_refused(function, message):
    with pytest.raises(UserError, match=message):
        trained(function, lambda: W, FedProx(clients_per_round=1), [{0: FIRST_BATCH}])


def test_fedprox_takes_a_loss_that_unscales_its_own_gradient():
    def function(w, x):
        unscaling = lambda w: 1024 * error(optax.scale_gradient(w, 1 / 1024), x)  # noqa: E731
        return w - 0.1 * research.grad(unscaling)(w)

    clients = {0: BATCHES[0]}
    step, state, _ = trained(
        lambda w, x: (function(w, x), None),
        lambda: W,
        FedProx(clients_per_round=1, mu=2),
        [clients],
    )
    expected, _ = by_hand(lambda w, x: (descend(w, x) - 0.1 * 2 * (w - W), None), W, clients)
    assert_close(step.unreplicate(state), expected)


def with_loss(w, x):
    return descend(w, x), error(w, x)


def sequences(*shapes):
    rows = BATCHES.reshape(-1, 8)
    return {n: np.resize(rows[n:], (size, length, 8)) for n, (size, length) in enumerate(shapes)}


@pytest.mark.exhaustive
def test_clients_differ_in_their_sequence_lengths():
    rounds = [sequences((8, 3), (16, 3), (8, 3)), sequences((16, 3), (8, 2), (8, 3))]
    algorithm = FedAvg(clients_per_round=3)
    step = research.jit(with_loss, algorithm=algorithm, mesh={})
    state = step.init(lambda: W, np.zeros((8, 5, 8), "f4"))
    expected = W
    for clients in rounds:
        state, value = step(state, clients)
        expected, losses = by_hand(jax.jit(with_loss), expected, clients)
        assert_close((step.unreplicate(state), value), (expected, np.mean(losses)))
    assert step.metrics(state)["clients_dropped"] == 0
    assert step.check(state, clients)  # they share a program
    with pytest.raises(UserError, match="pass clients of one length"):
        step.check(state, sequences((8, 3), (8, 5), (8, 3)))


@pytest.mark.exhaustive
def test_lengths_change_neither_the_states_of_clients_nor_a_robust_rule():
    """A sequence that repeats one token has the same mean loss at any length."""
    algorithm = Scaffold(**POPULATION, aggregate=(Median(),), weighting="uniform")
    results = []
    for lengths in (2, 2, 2, 2), (1, 3, 2, 1):
        clients = {n: np.repeat(x[:, None], lengths[n], axis=1) for n, x in CLIENTS.items()}
        step = research.jit(with_loss, algorithm=algorithm, mesh={"replica": 2})
        state = step.init(lambda: W, clients[0])
        for _ in range(2):
            state, value = step(state, clients)
        results.append((step.unreplicate(state), value))
    assert_close(*results)


@pytest.mark.exhaustive
def test_a_loop_over_unlike_clients_resumes_exactly(tmp_path):
    rounds = [sequences((8 + 30 * (n == 0), 3), (11 + n, 3 - n % 2)) for n in range(4)]

    def train(folder, last):
        step = research.jit(with_loss, algorithm=FedAvg(clients_per_round=2), mesh={})
        with research.open_run(tmp_path / folder, last, tensorboard=False) as run:
            state = run.restore_or(lambda: step.init(lambda: W, rounds[0][0][:8]))
            for _ in run:
                state, value = step(state, rounds[run.step])
                run.record(state, loss=value)
        return step.unreplicate(state)

    train("resumed", last=1)
    np.testing.assert_array_equal(train("resumed", last=4), train("whole", last=4))
