"""`research.jit(algorithm=...)` with replicas equals a plain loop over these replicas."""

from dataclasses import dataclass

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research import algorithms
from research.aggregation.robust import Median
from research.algorithms import DiLoCo, GradientAveraging, LocalSGD, SlowMo
from research.communication import TopK
from research.errors import RunError, UserError
from research.parallel.library.sharded import Sharded
from tests.algorithms.own_steps import (
    BATCHES,
    MOMENTUM,
    WEIGHTS,
    assert_close,
    create_with_target,
    loss,
    mean,
    network,
    plain_step,
    step_with_target,
)
from tests.laws.sent import sent_over_replica

ONE_DEVICE = {"data": 1}


def trained(function, create, algorithm, batches=BATCHES, mesh=ONE_DEVICE):
    step = research.jit(function, algorithm=algorithm, mesh=mesh)
    state = step.init(create, batches[0])
    for batch in batches:
        state, result = step(state, batch)
    return step, state, result


def diloco_by_hand(replicas, period):
    """Returns the states of the replicas, and the results of their last step."""
    step = jax.jit(step_with_target)
    first = create_with_target()
    states = [first | {"key": jax.random.fold_in(first["key"], n)} for n in range(replicas)]
    start = WEIGHTS
    velocity = jax.tree.map(np.zeros_like, start)
    for number, batch in enumerate(BATCHES, 1):
        states, results = zip(*map(step, states, np.split(batch, replicas)), strict=True)
        if number % period == 0:
            delta = jax.tree.map(np.subtract, start, mean([x["weights"] for x in states]))
            velocity = jax.tree.map(lambda m, d: 0.9 * m + d, velocity, delta)
            start = jax.tree.map(lambda w, d, m: w - 0.7 * (d + 0.9 * m), start, delta, velocity)
            states = [state | {"weights": start} for state in states]
    return states, results


@pytest.mark.parametrize(
    ("replicas", "mesh"),
    [
        (4, {"replica": 2, "fsdp": 2, "tensor": 2}),
        pytest.param(2, {"replica": 2, "fsdp": 2, "stage": 2}, marks=pytest.mark.exhaustive),
        pytest.param(2, None, marks=pytest.mark.exhaustive),
    ],
    ids=["tensor", "stages", "chosen"],
)
def test_diloco_equals_a_plain_loop_and_sends_only_its_exchange(replicas, mesh):
    algorithm = DiLoCo(replicas=replicas, period=3)
    step, state, result = trained(step_with_target, create_with_target, algorithm, mesh=mesh)
    states, results = diloco_by_hand(replicas, period=3)
    assert_close(step.unreplicate(state), mean(states) | {"key": states[0]["key"]})
    assert_close(result["loss"], mean(results)["loss"])
    assert_close(result["outputs"], np.concatenate([each["outputs"] for each in results]))

    kernel = state.arrays["moments"]["0"]["trace"]["blocks"]["0"]["up"]
    assert kernel.sharding.mesh.shape["replica"] == 2
    if mesh and "tensor" in mesh:
        assert kernel.addressable_shards[0].data.size == kernel.size / 8
    program = step.lower(state, BATCHES[0]).compile().as_text()
    sent = sent_over_replica(program, kernel.sharding.mesh)
    assert sent and all(is_in_some_steps for *_, is_in_some_steps in sent)
    # One ring all-reduce of 512 weights in float32.
    assert step.metrics(state)["bytes_sent_total"] == 2 * (replicas - 1) / replicas * 512 * 4


REPLICATED = [
    algorithms.StreamingDiLoCo(replicas=2, period=2, exchange=research.communication.Int8()),
    GradientAveraging(replicas=2, exchange=TopK(ratio=0.25)),
    SlowMo(replicas=2, period=2, optimizer_momentum="reset"),
]
OTHERS = [
    GradientAveraging(replicas=2, combines="steps", exchange=research.communication.Sign()),
    algorithms.Adasum(replicas=2),
    algorithms.PostLocalSGD(replicas=2, period=2, first_local_step=1),
    algorithms.EASGD(replicas=2, period=2),
    algorithms.DecentralizedSGD(replicas=4),
    algorithms.GradientPush(replicas=4),
    algorithms.NoLoCo(replicas=2, period=2),
    algorithms.SparseLoCo(replicas=2, period=2),
    algorithms.SPARTA(replicas=2, period=2),
    algorithms.DeMo(replicas=2),
]


@pytest.mark.slow_cases("StreamingDiLoCo", "GradientAveraging0")
@pytest.mark.parametrize(
    "algorithm",
    [*REPLICATED, *(pytest.param(each, marks=pytest.mark.exhaustive) for each in OTHERS)],
    ids=lambda algorithm: type(algorithm).__name__,
)
def test_a_step_trains_as_a_run_of_its_loss_does(algorithm):
    optimizer = research.SGD(learning_rate=0.1, momentum=0.9, schedule="constant", clip=None)
    experiment = research.Experiment.from_loss(
        loss, WEIGHTS, BATCHES[0], batch=32, algorithm=algorithm, optimizer=optimizer
    )
    stepper = research.Stepper(experiment.replace(mesh=research.MeshConfig(data=1)))
    losses = [stepper.step(batch)["loss"] for batch in BATCHES]
    step, state, last = trained(*plain_step(), algorithm)
    assert float(last) == pytest.approx(losses[-1], rel=1e-5)
    assert_close(step.unreplicate(state)[0], stepper.trees().parameters)


def test_map_changes_each_replica_between_two_steps():
    algorithm = DiLoCo(replicas=2, period=9)
    step, state, _ = trained(step_with_target, create_with_target, algorithm, BATCHES[:1])
    state = step.map(lambda own: own | {"target": own["weights"]}, state)
    assert_close(state.arrays["target"], state.arrays["weights"], tolerance=0)
    assert step.metrics(state)["consensus_distance"] > 0
    with pytest.raises(UserError, match="must return a tree like"):
        step.map(lambda own: own["weights"], state)


@pytest.mark.exhaustive
def test_lookups_in_and_beside_the_loss_run_on_three_axes():
    """XLA ends the process at some of these, unless they have their guards."""

    def function(weights, batch):
        states, actions = batch
        target = network(weights["network"], weights["table"][actions]).max(axis=1)

        def error(weights):
            values = network(weights["network"], weights["table"][states])
            return jnp.mean((values[jnp.arange(len(actions)), actions] - target) ** 2)

        gradients = research.grad(error)(weights)
        return jax.tree.map(lambda w, g: w - 0.1 * g, weights, gradients), None

    first = {"network": WEIGHTS, "table": BATCHES[0]}
    batch = np.arange(32), np.arange(32) % 8
    mesh = {"replica": 2, "fsdp": 2, "tensor": 2}
    step, state, _ = trained(function, lambda: first, LocalSGD(replicas=2, period=1), [batch], mesh)
    assert_close(step.unreplicate(state), function(first, batch)[0])


def gan_step(generator, critic, x, key):
    noise = jax.random.normal(key, x.shape)

    def gap(generator, critic):
        fake = network(generator, noise)
        return jnp.mean(jnp.tanh(x @ critic)) - jnp.mean(jnp.tanh(fake @ critic))

    critic += 0.1 * research.grad(gap, argnums=1)(generator, critic)
    value, gradients = research.value_and_grad(gap)(generator, critic)
    return value, critic, jax.tree.map(lambda w, g: w - 0.1 * g, generator, gradients)


def test_both_networks_of_a_gan_are_exchanged_and_each_replica_has_its_key():
    first = WEIGHTS, jnp.eye(8)
    key = jax.random.key(0)
    step = research.jit(gan_step, algorithm=LocalSGD(replicas=2, period=1), mesh=ONE_DEVICE)
    _, critic, generator = step(*step.init(lambda: first, BATCHES[0], key), BATCHES[0], key)
    halves = enumerate(np.split(BATCHES[0], 2))
    _, *expected = mean([gan_step(*first, x, jax.random.fold_in(key, n)) for n, x in halves])
    assert_close(step.unreplicate((critic, generator)), expected)
    assert step.metrics((critic, generator))["consensus_distance"] == 0

    compressed = GradientAveraging(replicas=2, exchange=TopK())
    with pytest.raises(UserError, match=r"test_replicated_step.py:\d+: .* this step has several"):
        research.jit(gan_step, algorithm=compressed).init(lambda: first, BATCHES[0], key)


def test_results_find_their_arguments_in_any_order():
    def function(weights, average, x):
        gradients = research.grad(loss)(weights, x)
        weights = jax.tree.map(lambda w, g: w - 0.1 * g, weights, gradients)
        return gradients, optax.incremental_update(weights, average, 0.5), weights

    step = research.jit(function, algorithm=LocalSGD(replicas=2, period=1), mesh=ONE_DEVICE)
    state = step.init(lambda: (WEIGHTS, WEIGHTS), BATCHES[0])
    gradients, average, weights = step(*state, BATCHES[0])
    found = gradients, step.unreplicate(average), step.unreplicate(weights)
    assert_close(found, function(WEIGHTS, WEIGHTS, BATCHES[0]))
    assert (weights.argument, average.argument) == (0, 1)


class Normalized(nnx.Module):
    def __init__(self, rngs):
        self.linear = nnx.Linear(8, 8, rngs=rngs)
        self.norm = nnx.BatchNorm(8, rngs=rngs)
        self.dropout = nnx.Dropout(0.5, rngs=rngs)

    def __call__(self, x):
        return self.dropout(self.norm(self.linear(x)))


def create_modules():
    model = Normalized(nnx.Rngs(0))
    return model, nnx.Optimizer(model, MOMENTUM, wrt=nnx.Param)


def step_in_place(model, optimizer, x):
    value, gradients = research.value_and_grad(lambda model: jnp.mean((model(x) - x) ** 2))(model)
    optimizer.update(model, gradients)
    return value


@pytest.mark.exhaustive
def test_nnx_modules_change_in_place():
    step = research.jit(
        step_in_place, algorithm=LocalSGD(replicas=2, period=1), mesh={"replica": 2}
    )
    model, optimizer = step.init(create_modules, BATCHES[0])
    value = step(model, optimizer, BATCHES[0])

    values, states = [], []
    for number, x in enumerate(np.split(BATCHES[0], 2)):
        own, its_optimizer = create_modules()
        key = own.dropout.rngs.key
        key[...] = jax.random.fold_in(key[...], number)
        values.append(step_in_place(own, its_optimizer, x))
        states.append(nnx.state(own, (nnx.Param, nnx.BatchStat)))
    assert_close(value, np.mean(values))
    assert_close(nnx.state(step.unreplicate(model), (nnx.Param, nnx.BatchStat)), mean(states))
    assert step.unreplicate(optimizer).step[...] == 1
    first, second = model.arrays["norm"]["mean"]
    assert not np.allclose(first, second)


@pytest.mark.exhaustive
def test_an_equinox_module_keeps_its_functions():
    eqx = pytest.importorskip("equinox")

    def function(model, x):
        gradients = research.grad(lambda model: jnp.mean((jax.vmap(model)(x) - x) ** 2))(model)
        return eqx.apply_updates(model, jax.tree.map(lambda g: -0.1 * g, gradients)), None

    def create():
        return eqx.nn.MLP(8, 8, 16, 1, key=jax.random.key(0))

    step, state, _ = trained(function, create, GradientAveraging(replicas=2), BATCHES[:1])
    expected, _ = function(create(), BATCHES[0])
    assert_close(step.unreplicate(state)(BATCHES[0, 0]), expected(BATCHES[0, 0]))


def test_a_replica_that_is_not_finite_is_dropped_from_a_robust_rule():
    batch = BATCHES[:1].copy()
    batch[0, 0] = np.nan
    function, create = plain_step()
    step, state, value = trained(function, create, LocalSGD(4, period=1, exchange=Median()), batch)
    states, values = zip(*(function(create(), x) for x in np.split(batch[0], 4)[1:]), strict=True)
    expected = jax.tree.map(lambda *w: np.median(w, axis=0), *(weights for weights, _ in states))
    assert_close((step.unreplicate(state)[0], value), (expected, np.mean(values)))
    assert step.metrics(state)["replicas_dropped"] == 1


def test_an_open_run_resumes_exactly_and_logs_the_bytes(tmp_path):
    def train(folder, steps):
        algorithm = DiLoCo(replicas=2, period=2)
        mesh = {"replica": 2, "fsdp": 2}
        step = research.jit(step_with_target, algorithm=algorithm, mesh=mesh, donate_argnums=0)
        with research.open_run(folder, steps, log_every=1, tensorboard=False) as run:
            state = run.restore_or(lambda: step.init(create_with_target, BATCHES[0]))
            for number in run:
                state, result = step(state, BATCHES[number])
                run.record(state, loss=result["loss"])
        return jax.tree.leaves(state)

    train(tmp_path / "resumed", 3)
    assert_close(train(tmp_path / "resumed", 4), train(tmp_path / "whole", 4), tolerance=0)
    assert [*research.load(tmp_path / "resumed").metrics["bytes_sent"]] == [0, 2048, 0, 2048]


def test_a_resume_with_another_learning_rate_is_refused(tmp_path):
    def train(rate, steps):
        function, create = plain_step(optax.sgd(rate))
        step = research.jit(function, algorithm=DiLoCo(replicas=2), mesh=ONE_DEVICE)
        with research.open_run(tmp_path / "run", steps, tensorboard=False) as run:
            state = run.restore_or(lambda: step.init(create, BATCHES[0]))
            for number in run:
                state, _ = step(state, BATCHES[number])
                run.record(state)

    train(0.1, steps=2)
    with pytest.raises(UserError, match="changed-training"):
        train(0.3, steps=3)


def test_check_compares_with_one_device_and_sees_a_wrong_gradient(monkeypatch):
    def checked():
        function, create = plain_step()
        algorithm = DiLoCo(replicas=2, period=1)
        step = research.jit(function, algorithm=algorithm, mesh={"replica": 2, "fsdp": 2})
        return step.check(step.init(create, BATCHES[0]), BATCHES[0])

    assert checked()
    right = Sharded.value_and_grad

    def doubled(*arguments):
        result, gradients = right(*arguments)
        return result, jax.tree.map(lambda gradient: 2 * gradient, gradients)

    monkeypatch.setattr(Sharded, "value_and_grad", doubled)
    with pytest.raises(RunError, match="blocks"):
        checked()


def test_inspect_reads_the_program_of_the_replicas():
    step, state, _ = trained(*plain_step(), DiLoCo(replicas=2), BATCHES[:1], {"replica": 2})
    assert research.inspect(step, state, BATCHES[0]).mesh["replica"] == 2


def without_result(weights, x):
    return research.grad(loss)(weights, x)


def with_jax(weights, x):
    return jax.tree.map(jnp.subtract, weights, jax.grad(loss)(weights, x))


def with_constant_key(weights, x):
    noisy = x + jax.random.normal(jax.random.key(0), x.shape)
    return jax.tree.map(jnp.subtract, weights, research.grad(loss)(weights, noisy))


def with_moments_apart(weights, moments, x):
    updates, moments = MOMENTUM.update(research.grad(loss)(weights, x), moments)
    return optax.apply_updates(weights, updates), moments


@pytest.mark.parametrize(
    ("function", "arguments", "message"),
    [
        (without_result, [BATCHES[0]], r"test_replicated_step.py:\d+: the weights .* not among"),
        (with_jax, [BATCHES[0]], "has no `research.value_and_grad`"),
        (with_jax, [BATCHES[0, :5]], "5 examples does not divide over 2 replicas"),
        (with_constant_key, [BATCHES[0]], r"step.py:\d+: the step draws from a key that"),
        (with_jax, [], "`init` cannot fill"),
        (with_moments_apart, [MOMENTUM.init(WEIGHTS), BATCHES[0]], "updates argument 1, which"),
    ],
)
def test_init_refuses_a_step_without_clear_roles(function, arguments, message):
    with pytest.raises(UserError, match=message):
        research.jit(function, algorithm=DiLoCo(replicas=2)).init(lambda: WEIGHTS, *arguments)


@pytest.mark.parametrize(
    ("algorithm", "message"),
    [
        (algorithms.BatchEnsemble(), "BatchEnsemble cannot run around a step.*from_loss"),
        (DiLoCo, "is no algorithm"),
        (DiLoCo(period=0), "period must be 1 or more"),
        (DiLoCo(replicas=2, partition=research.data.IID()), "cannot apply a partition"),
        (algorithms.PostLocalSGD(replicas=2), "needs the number of steps"),
        (SlowMo(replicas=2), "needs the schedule of the learning rate"),
    ],
)
def test_an_algorithm_that_needs_a_run_is_refused(algorithm, message):
    with pytest.raises(UserError, match=message):
        trained(*plain_step(optax.sgd(optax.linear_schedule(0.1, 0, 9))), algorithm)


def test_a_state_that_is_not_from_init_is_refused():
    function, create = plain_step()
    steps = [research.jit(function, algorithm=DiLoCo(replicas=n), mesh=ONE_DEVICE) for n in (2, 4)]
    with pytest.raises(UserError, match="must come from this step's `init`"):
        steps[0](create(), BATCHES[0])
    _, of_four = (step.init(create, BATCHES[0]) for step in steps)
    for state in (create(), of_four):
        with pytest.raises(UserError, match="must come from this step's `init`"):
            steps[0](state, BATCHES[0])


def with_rate(rate):
    def function(state, x, *others):
        weights, count = state
        gradients = research.grad(loss)(weights, x)
        return jax.tree.map(
            lambda w, g: w - rate(count, *others) * g, weights, gradients
        ), count + 1

    return function


@pytest.mark.parametrize(
    ("rate", "others"), [(lambda count: 0.1 / (1 + count), ()), (lambda count, rate: rate, (0.1,))]
)
def test_slowmo_takes_no_changing_rate_for_a_constant(rate, others):
    step = research.jit(with_rate(rate), algorithm=SlowMo(replicas=2), mesh=ONE_DEVICE)
    with pytest.raises(UserError, match="needs the schedule of the learning rate"):
        step.init(lambda: (WEIGHTS, 0), BATCHES[0], *others)


def test_slowmo_accepts_the_counters_of_adam_and_of_a_loop():
    steps = (with_rate(lambda count: 0.1), lambda: (WEIGHTS, 0)), plain_step(optax.adam(0.1))
    for function, create in steps:
        research.jit(function, algorithm=SlowMo(replicas=2), mesh=ONE_DEVICE).init(
            create, BATCHES[0]
        )


@dataclass(frozen=True)
class Swap(algorithms.ReplicatedAlgorithm):
    """A user's algorithm, whose replicas pass their weights on after every second step."""

    def rule(self, setup, replicas):
        def swap(weights, state, context):
            return jax.tree.map(lambda w: replicas.shift(w, 1), weights), state + 1

        return algorithms.Rule(
            init=lambda weights: jnp.int32(0),
            on_gradients=algorithms.unchanged,
            on_parameters=algorithms.at(algorithms.every(2), swap),
            scheduled_messages=lambda shapes, replicas: [],
            metrics=lambda weights, state: {"swaps": state},
        )


def test_a_users_own_algorithm_runs_around_a_step():
    function, create = plain_step()
    step, state, _ = trained(function, create, Swap(replicas=2), BATCHES[:3], {"replica": 2})
    states = [create()] * 2
    for number, batch in enumerate(BATCHES[:3]):
        states = [function(*pair)[0] for pair in zip(states, np.split(batch, 2), strict=True)]
        if number == 1:
            states = [(states[1 - n][0], states[n][1]) for n in range(2)]
    assert_close(step.unreplicate(state), mean(states))
    assert step.metrics(state)["swaps"] == 1


def test_the_state_may_be_any_arguments():
    function, create = plain_step()

    def scattered(x, weights, repeats, moments):
        for _ in range(repeats):
            (weights, moments), value = function((weights, moments), x)
        return value, weights, moments

    algorithm = DiLoCo(replicas=2, period=2)
    step = research.jit(scattered, algorithm=algorithm, mesh=ONE_DEVICE, static_argnums=2)
    weights, moments = step.init(create, BATCHES[0], ..., 1, ...)
    for batch in BATCHES:
        _, weights, moments = step(batch, weights, 1, moments)
    usual, state, _ = trained(function, create, algorithm)
    assert_close(step.unreplicate((weights, moments)), usual.unreplicate(state))
