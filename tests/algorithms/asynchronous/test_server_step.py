"""`research.jit(algorithm=...)` with a parameter server equals a plain loop, and a run."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research import algorithms
from research.errors import UserError
from tests.algorithms.own_steps import BATCHES, WEIGHTS, assert_close, loss, plain_step

ONE_DEVICE = {"data": 1}
MANY_BATCHES = np.concatenate([BATCHES, -BATCHES])
UNEQUAL = algorithms.ExponentialDurations()


def trained(function, create, algorithm, batches=MANY_BATCHES, mesh=ONE_DEVICE):
    step = research.jit(function, algorithm=algorithm, mesh=mesh)
    state = step.init(create, batches[0])
    results = []
    for batch in batches:
        state, result = step(state, batch)
        results.append(result)
    return step, state, results


class Network(nnx.Module):
    def __init__(self):
        self.linear = nnx.Linear(8, 8, use_bias=False, rngs=nnx.Rngs(0))
        self.norm = nnx.BatchNorm(8, momentum=0.5, rngs=nnx.Rngs(0))

    def __call__(self, x):
        errors = self.norm(jnp.tanh(self.linear(x))) - x[:, ::-1]
        return jnp.mean(errors**2), jnp.abs(errors).max()


def test_a_worker_has_stale_weights_and_the_server_updates_its_own():
    """The loss of an NNX module returns its stale weights too, which must not reach the server."""

    def create():
        model = Network()
        return model, nnx.Optimizer(model, optax.sgd(0.5, momentum=0.9), wrt=nnx.Param)

    def function(model, optimizer, x):
        results, gradients = research.value_and_grad(Network.__call__, has_aux=True)(model, x)
        optimizer.update(model, gradients)
        return results

    algorithm = algorithms.AsyncSGD(workers=4)
    step = research.jit(function, algorithm=algorithm, mesh={"replica": 2, "fsdp": 2})
    state = step.init(create, BATCHES[0])
    server, optimizer = create()
    fetched = [nnx.clone(server)] * 4
    for number, x in enumerate(MANY_BATCHES):  # workers of equal speed take turns
        worker = nnx.clone(fetched[number % 4])
        nnx.update(worker, nnx.state(server, nnx.BatchStat))
        results, gradients = nnx.value_and_grad(Network.__call__, has_aux=True)(worker, x)
        optimizer.update(server, gradients)
        nnx.update(server, nnx.state(worker, nnx.BatchStat))
        fetched[number % 4] = nnx.clone(server)
        assert_close(step(*state, x), results)
    assert_close(nnx.state(step.unreplicate(state[0])), nnx.state(server))
    assert step.metrics(state)["staleness_maximum"] == 3
    assert step.check(*state, BATCHES[0])


QUICK = [
    algorithms.Hogwild(workers=3, share=0.5, durations=UNEQUAL, maximum_staleness=2),
    algorithms.BufferedSGD(workers=2, period=2, durations=UNEQUAL, outer_momentum=0.5),
]
OTHERS = [
    algorithms.StalenessAwareSGD(workers=3),
    algorithms.DelayCompensatedSGD(workers=3, compensation=2, compensation_decay=0.9),
    algorithms.AsyncEASGD(workers=2, period=2),
    algorithms.DecoupledDiLoCo(workers=3, period=1, durations=UNEQUAL),
]


@pytest.mark.slow_cases("Hogwild")
@pytest.mark.parametrize(
    "algorithm",
    [*QUICK, *(pytest.param(each, marks=pytest.mark.exhaustive) for each in OTHERS)],
    ids=lambda algorithm: type(algorithm).__name__,
)
def test_a_step_trains_as_a_run_of_its_loss_does(algorithm):
    """The schedule counts the steps of all workers."""
    optimizer = research.SGD(
        learning_rate=0.1, momentum=0.9, schedule="linear", warmup_steps=0, decay_steps=8, clip=None
    )
    experiment = research.Experiment.from_loss(
        loss, WEIGHTS, BATCHES[0], batch=32, algorithm=algorithm, optimizer=optimizer
    )
    stepper = research.Stepper(experiment.replace(mesh=research.MeshConfig(data=1)))
    expected = [stepper.step(batch)["loss"] for batch in MANY_BATCHES]
    own = optax.sgd(optimizer.learning_rate_schedule(8), momentum=0.9)
    step, state, losses = trained(*plain_step(own), algorithm)
    assert_close(losses, expected)
    assert_close(step.unreplicate(state)[0], stepper.trees().parameters)


def test_a_resumed_loop_continues_the_order_of_the_workers(tmp_path):
    def train(folder, stop):
        function, create = plain_step()
        algorithm = algorithms.StalenessAwareSGD(workers=3, durations=UNEQUAL)
        step = research.jit(function, algorithm=algorithm, mesh=ONE_DEVICE)
        with research.open_run(folder, stop, log_every=1, tensorboard=False) as run:
            state = run.restore_or(lambda: step.init(create, BATCHES[0]))
            for number in run:
                state, value = step(state, MANY_BATCHES[number])
                run.record(state, loss=value)
        return jax.tree.leaves(state)

    train(tmp_path / "resumed", 3)
    assert_close(train(tmp_path / "resumed", 6), train(tmp_path / "whole", 6), tolerance=0)
    assert research.load(tmp_path / "resumed").metrics["staleness_maximum"][-1] > 0


def twice(state, x):
    function, _ = plain_step()
    return function(function(state, x)[0], x)


@pytest.mark.parametrize(
    ("function", "create", "message"),
    [
        (twice, plain_step()[1], "sends one gradient in a step, but this step has several"),
        (*plain_step(optax.contrib.schedule_free_sgd(0.1)), "the optimizer also moves `.*z"),
        (*plain_step(optax.scale(0.1)), "the step ascends it"),
    ],
    ids=["two gradients", "schedule-free", "ascent"],
)
def test_a_step_that_a_rule_would_get_wrong_is_refused(function, create, message):
    with pytest.raises(UserError, match=message):
        trained(function, create, algorithms.DelayCompensatedSGD())


def test_a_schedule_that_counts_fewer_steps_is_refused():
    optimizer = optax.MultiSteps(optax.sgd(optax.linear_schedule(0.1, 0, 4)), 2)
    with pytest.raises(UserError, match="one in `optax.MultiSteps` counts fewer"):
        trained(*plain_step(optimizer), algorithms.AsyncEASGD())


def test_a_rule_forgets_a_gradient_that_the_optimizer_skips():
    algorithm = algorithms.DelayCompensatedSGD(workers=2, compensation_decay=0.9)
    batches = [BATCHES[0], np.nan * BATCHES[1], BATCHES[2]]
    _, state, _ = trained(*plain_step(optax.apply_if_finite(optax.sgd(0.1), 9)), algorithm, batches)
    assert state.arrays["1"]["total_notfinite"] == 1
