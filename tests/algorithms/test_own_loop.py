"""Replicas and clients around a loop in plain optax train as those of `research train`."""

from dataclasses import replace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from research.aggregation import Clip, TopK
from research.aggregation.robust import CenteredClipping, GeometricMedian, Median
from research.algorithms import (
    DiLoCo,
    FedAvg,
    FederatedLoop,
    GradientAveraging,
    LocalSGD,
    PostLocalSGD,
    ReplicatedLoop,
    SlowMo,
    StreamingDiLoCo,
)
from research.communication import Int8, PowerSGD
from research.errors import UserError
from research.experiment import SGD, MeshConfig
from research.hosts.group.log import forget_printed
from tests.laws.models import SMALL
from tests.laws.run import Run

OPTIMIZER = optax.sgd(0.1, momentum=0.9)


def init(parameters: Any) -> Any:
    return parameters, OPTIMIZER.init(parameters)


def step(state: Any, batch: Any) -> Any:
    """A step of linear regression."""
    parameters, optimizer_state = state

    def loss_of(parameters: Any) -> jax.Array:
        return jnp.mean((batch["x"] @ parameters["w"] - batch["y"]) ** 2)

    loss, gradients = jax.value_and_grad(loss_of)(parameters)
    updates, optimizer_state = OPTIMIZER.update(gradients, optimizer_state, parameters)
    return (optax.apply_updates(parameters, updates), optimizer_state), {"loss": loss}


@pytest.mark.parametrize("devices", [1, 2])
def test_replicas_equal_those_of_a_run(devices: int) -> None:
    """The loop computes the gradients of the run's model, in steps of its own."""
    diloco = DiLoCo(replicas=4, period=2, exchange=TopK(ratio=0.1))
    named = SGD(learning_rate=0.1, momentum=0.9, schedule="constant", clip=None)
    case: Any = replace(SMALL["table"].with_model(dropout=0.0), optimizer=named)
    run = Run(case, MeshConfig(replica=devices), diloco)
    single = run.functions.single

    def train(state: Any, batch: Any) -> Any:
        parameters, optimizer_state = state
        gradients, sums, _ = single.gradients(parameters, {}, batch, jax.random.key(0))
        updates, optimizer_state = OPTIMIZER.update(gradients, optimizer_state, parameters)
        totals = sums.totals
        return (optax.apply_updates(parameters, updates), optimizer_state), totals.loss

    initial = run.init()
    expected = run.trace(initial)
    loop = ReplicatedLoop(init, train, diloco, run.mesh)
    state = loop.init(jax.tree.map(lambda leaf: leaf[0], initial.parameters))
    with jax.set_mesh(run.mesh):
        feed = run.training.feed(0)
        for _ in expected:
            state, _ = loop.step(state, next(feed))
        feed.close()
    jax.tree.map(
        lambda leaf, other: np.testing.assert_allclose(leaf, other, rtol=1e-5, atol=1e-6),
        state.replicas[0][0],
        expected[-1].state.parameters,
    )


def test_clients_are_averaged_by_their_weights() -> None:
    """McMahan et al. 2017: w ← Σ n_k·w_k / Σ n_k. With a median, one wrong client does no harm."""
    keys = jax.random.split(jax.random.key(0), 6).reshape(3, 2)
    clients = [
        [{"x": jax.random.normal(key, (8, 2)), "y": jnp.full(8, k + 1.0)} for key in row]
        for k, row in enumerate(keys)
    ]
    start = {"w": jnp.array([1.0, -1.0])}
    ends = []
    for batches in clients:
        state = init(start)
        for batch in batches:
            state, _ = step(state, batch)
        ends.append(state[0]["w"])

    loop = FederatedLoop(init, jax.jit(step, donate_argnums=0))
    server = loop.round(loop.init(start), clients, weights=[1, 2, 3])
    np.testing.assert_allclose(
        server.parameters["w"], np.average(ends, axis=0, weights=[1, 2, 3]), rtol=1e-5
    )
    robust = FederatedLoop(init, step, [Clip(100.0), Median()])
    server = robust.round(robust.init(start), clients)
    np.testing.assert_allclose(server.parameters["w"], np.median(ends, axis=0), rtol=1e-5)


def test_algorithms_that_need_more_than_a_step_say_so() -> None:
    with pytest.raises(UserError, match="GradientAveraging averages gradients, which only your"):
        ReplicatedLoop(init, step, GradientAveraging(replicas=2))
    with pytest.raises(UserError, match="PostLocalSGD needs the `steps` of an experiment"):
        ReplicatedLoop(init, step, PostLocalSGD(replicas=2))
    with pytest.raises(UserError, match="Clip cannot follow it|clip cannot follow it"):
        FederatedLoop(init, step, [Median(), Clip(1.0)])
    loop = ReplicatedLoop(init, step, LocalSGD(replicas=8, period=5))
    parameters = {"w": jax.ShapeDtypeStruct((100,), jnp.float32)}
    assert [loop.bytes_sent(parameters, number) for number in (3, 4)] == [0, 2 * 7 * 400 // 8]


@pytest.mark.parametrize("name", ["blocks", "layers"])
def test_the_stated_stacks_decide_what_is_a_matrix_whatever_their_name(name):
    diloco = DiLoCo(replicas=2, period=1, exchange=PowerSGD(rank=1))

    def bytes_of(shape, stacks):
        parameters = {"net": {name: {"w": jax.ShapeDtypeStruct(shape, jnp.float32)}}}
        return ReplicatedLoop(init, step, diloco, stacks=stacks).bytes_sent(parameters, 0)

    # At rank 1, each of two replicas sends one row and one column of every matrix.
    assert bytes_of((3, 16, 32), [f"net.{name}"]) == 3 * (16 + 32) * 4
    assert bytes_of((16, 32), []) == (16 + 32) * 4
    with pytest.raises(UserError, match=f"no parameter is below `{name}`.*net.{name}.w"):
        bytes_of((16, 32), [name])


def move(state, batch):
    """A step that adds its batch to the parameters, and keeps the rest of the state."""
    parameters = jax.tree.map(lambda w: w + batch.mean().astype(w.dtype), state[0])
    return (parameters, *state[1:]), batch.mean()


def alone(parameters):
    return (parameters,)


@pytest.mark.parametrize("index", [None, 2])
def test_a_rule_changes_the_state_of_the_optimizer_and_no_other_state(index):
    def start(w):
        momentum = optax.TraceState(jnp.ones(2)) if index is None else jnp.ones(2)
        return w, {"statistics": jnp.ones(2)}, momentum

    slowmo = SlowMo(replicas=2, period=2, optimizer_momentum="reset")
    loop = ReplicatedLoop(start, move, slowmo, optimizer_index=index, learning_rate=0.1)
    state = loop.init(jnp.zeros(2))
    for momentum in (1, 0):
        state, _ = loop.step(state, jnp.ones(2))
        assert [x.tolist() for x in jax.tree.leaves(state.replicas[0][1:])] == [
            [[1, 1]] * 2,
            [[momentum] * 2] * 2,
        ]


def test_slowmo_follows_the_learning_rate_of_the_loop():
    """Wang et al. 2020, Alg. 1, with changes of 2: x = 2 + 2 + β·2·γ_2/γ_1."""
    slowmo = SlowMo(replicas=2, period=1, slow_momentum=0.5)
    loop = ReplicatedLoop(alone, move, slowmo, learning_rate=lambda step: 0.5**step)
    state = loop.init(jnp.zeros(()))
    for _ in range(2):
        state, _ = loop.step(state, jnp.array([1.0, 3.0]))
    assert loop.parameters(state) == 4.5


@pytest.mark.parametrize(
    "algorithm",
    [
        LocalSGD(replicas=2, period=1),
        LocalSGD(replicas=2, period=1, exchange=Int8()),
        StreamingDiLoCo(
            replicas=2,
            period=1,
            fragments=1,
            overlap=0,
            mixing=0,
            outer_learning_rate=1,
            outer_momentum=0,
            exchange=Int8(),
        ),
    ],
    ids=["mean", "int8", "streaming"],
)
def test_parameters_in_bfloat16_are_averaged_and_keep_their_dtype(algorithm):
    loop = ReplicatedLoop(alone, move, algorithm, stacks=[])
    state, _ = loop.step(loop.init({"w": jnp.zeros(4, jnp.bfloat16)}), jnp.array([1.0, 3.0]))
    found = state.replicas[0][0]["w"]
    assert (found.dtype, found.tolist()) == (jnp.bfloat16, [[2] * 4] * 2)


@pytest.mark.parametrize("rule", [CenteredClipping(), GeometricMedian()], ids=lambda x: x.name)
def test_iterative_robust_rules_take_bfloat16(rule):
    loop = ReplicatedLoop(alone, move, LocalSGD(replicas=3, exchange=rule))
    state, _ = jax.eval_shape(loop.step, loop.init(jnp.zeros(4, jnp.bfloat16)), jnp.ones(3))
    assert state.replicas[0][0].dtype == jnp.bfloat16


@pytest.mark.parametrize("schedule", ["scan", "vmap"])
def test_a_device_computes_its_replicas_by_the_schedule(schedule):
    mesh = MeshConfig().build(jax.devices()[:1])
    loop = ReplicatedLoop(alone, move, LocalSGD(replicas=2, schedule=schedule), mesh)
    program = jax.make_jaxpr(loop.step)(loop.init(jnp.zeros(())), jnp.ones(2))
    assert ("scan[" in str(program)) == (schedule == "scan")


def test_a_dropped_replica_is_left_out_of_the_metrics():
    loop = ReplicatedLoop(alone, move, LocalSGD(replicas=2, period=1, not_finite="drop"))
    state, metric = loop.step(loop.init(jnp.zeros(())), jnp.array([jnp.nan, 3.0]))
    assert (loop.parameters(state), metric) == (3, 3)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"algorithm": FedAvg()}, "FedAvg is no algorithm for replicas"),
        ({"algorithm": DiLoCo(replicas=2, period=0)}, "period must be"),
        ({"algorithm": StreamingDiLoCo(replicas=2, period=2, overlap=2)}, "overlap must be below"),
        ({"algorithm": DiLoCo(replicas=3)}, r"array \[2\], whose rows do not divide over 3"),
        ({"mesh": jax.sharding.Mesh(jax.devices()[:1], ("data",))}, "need one named `replica`"),
        ({"learning_rate": None}, "SlowMo computes with your optimizer's learning rate"),
        ({"init": lambda w: {"w": w}}, "must return a tuple that begins with the parameters"),
        ({"init": lambda w: (w, w)}, "optimizer_index=None does not find"),
        ({"init": init, "optimizer_index": 0}, "optimizer_index=0 does not find"),
    ],
)
def test_a_loop_refuses_what_it_cannot_do(changes, message):
    slowmo = SlowMo(replicas=2, optimizer_momentum="reset")
    with pytest.raises(UserError, match=message):
        usual = {"init": alone, "step": move, "algorithm": slowmo, "learning_rate": 0.1}
        loop = ReplicatedLoop(**usual | changes)
        loop.step(loop.init(jnp.zeros(2)), jnp.ones(2))


@pytest.mark.parametrize("aggregate", [[], [Clip(100.0), Median()]], ids=["mean", "median"])
def test_a_client_that_is_not_finite_is_left_out_and_named(aggregate, capsys):
    forget_printed()
    loop = FederatedLoop(alone, move, aggregate, optax.sgd(1.0, momentum=0.5))
    server = loop.round(loop.init(jnp.zeros(())), jnp.array([[1], [jnp.nan], [3], [jnp.inf], [2]]))
    assert server.parameters == 2
    assert "round 1 leaves out 2 of 5 clients" in capsys.readouterr().err
    after = loop.round(server, jnp.full((5, 1), jnp.nan))
    assert jax.tree.leaves(after[1:]) == jax.tree.leaves(server[1:])
    assert "round 2 changes nothing" in capsys.readouterr().err


def test_a_weight_of_a_client_must_be_a_number_from_zero():
    loop = FederatedLoop(alone, move)
    with pytest.raises(UserError, match="must be finite and at least 0"):
        loop.round(loop.init(jnp.zeros(())), jnp.ones((2, 1)), weights=[1, np.nan])
