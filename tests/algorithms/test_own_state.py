"""The loops take the usual states of Flax, and say what they cannot know."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.training import train_state

from research import MeshConfig
from research.aggregation import CenteredClipping
from research.algorithms import (
    DiLoCo,
    FederatedLoop,
    LocalSGD,
    ReplicatedLoop,
    SlowMo,
    StreamingDiLoCo,
)
from research.communication import Sign
from research.errors import UserError
from research.hosts.group.log import forget_printed
from tests.algorithms.test_own_loop import alone, move

OPTIMIZER = optax.sgd(optax.constant_schedule(1.0), momentum=0.5)
ROWS = np.float32([[0], [2], [2], [4]])  # the halves have the means 1 and 3
ZERO = np.zeros(2, "f4")
TWO = LocalSGD(replicas=2)


@pytest.fixture(autouse=True)
def new_warnings():
    forget_printed()


class TrainState(train_state.TrainState):
    batch_stats: dict
    key: jax.Array


def with_linen():
    """Returns a state, a step whose bias has the batch's mean as its gradient, and a reader of the
    bias, its momentum, the running mean and the count."""
    model = nn.BatchNorm(use_running_average=False, momentum=0.5)
    key = jax.random.PRNGKey(0)

    def step(state, x):
        def loss(params):
            variables = {"params": params, "batch_stats": state[0].batch_stats}
            y, changed = model.apply(variables, x, mutable="batch_stats")
            return y.mean() * x.mean(), changed

        gradients, changed = jax.grad(loss, has_aux=True)(state[0].params)
        return (state[0].apply_gradients(grads=gradients, **changed),), {}

    def read(first):
        momentum, schedule = first.opt_state
        return (
            first.params["bias"],
            momentum.trace["bias"],
            first.batch_stats["mean"],
            schedule.count,
        )

    first = TrainState.create(apply_fn=None, tx=OPTIMIZER, key=key, **model.init(key, ROWS))
    return first, step, read


def with_nnx():
    """Returns the same for a model and its optimizer, which are split together."""
    model = nnx.BatchNorm(1, momentum=0.5, rngs=nnx.Rngs(0))
    graph, first = nnx.split((model, nnx.Optimizer(model, OPTIMIZER, wrt=nnx.Param), nnx.Rngs(0)))

    def step(state, x):
        model, optimizer, rngs = nnx.merge(graph, state[0], copy=True)
        optimizer.update(model, nnx.grad(lambda model: model(x).mean() * x.mean())(model))
        return (nnx.state((model, optimizer, rngs)),), {}

    def read(first):
        model, optimizer, _ = nnx.merge(graph, first)
        return model.bias, optimizer.opt_state[0].trace["bias"], model.mean, optimizer.step

    return first, step, read


def numbers(tree):
    return [np.asarray(leaf).item() for leaf in jax.tree.leaves(tree)]


@pytest.mark.parametrize("library", [with_linen, with_nnx])
def test_an_outer_step_moves_only_the_parameters(library, capsys):
    first, step, read = library()
    loop = ReplicatedLoop(alone, step, DiLoCo(replicas=2, period=1, not_finite="drop"))
    state, _ = loop.step(loop.init(first), ROWS)
    # The mean gradient is 2, and Nesterov's first step is η·(1 + μ) times the change.
    assert numbers(read(loop.parameters(state))) == pytest.approx([-0.7 * 1.9 * 2, 2, 1, 1])
    assert loop.bytes_sent(first, 0) == 2 * 4  # the scale and the bias
    assert not capsys.readouterr().err


def test_a_rule_finds_the_optimizer_in_a_train_state_that_init_creates():
    first, step, read = with_linen()
    slowmo = SlowMo(replicas=2, period=1, optimizer_momentum="reset")
    loop = ReplicatedLoop(lambda w: (first.replace(params=w),), step, slowmo, learning_rate=1.0)
    state, _ = loop.step(loop.init(first.params), ROWS)
    assert numbers(read(loop.parameters(state))) == pytest.approx([-2, 0, 1, 1])


@pytest.mark.parametrize("library", [with_linen, with_nnx])
def test_a_server_optimizes_parameters_and_averages_statistics(library, capsys):
    first, step, read = library()
    loop = FederatedLoop(alone, jax.jit(step), server_optimizer=optax.sgd(3.0))
    server = loop.round(loop.init(first), [[ROWS[:2]], [ROWS[2:]]], weights=[1, 3])
    assert numbers(read(server.parameters)) == pytest.approx([-3 * 2.5, 0, 2.5 / 2, 0])
    assert not capsys.readouterr().err


def restored(template, leaves):
    return jax.tree.unflatten(jax.tree.structure(template), leaves)


def keep(state, batch):
    return state, {}


def test_replicas_continue_from_a_released_state():
    loop = ReplicatedLoop(alone, keep, DiLoCo(replicas=2, period=1))
    # The statistic and the parameter, then the start of each, then the velocity of each.
    rows = [np.full(2, value, "f4") for value in (1, 2, 3, 4, 5, 6)]
    state = restored(loop.init({"batch_stats": 0.0, "params": 0.0}), [7, *rows])
    state, _ = loop.step(state, ROWS)
    velocity = 0.9 * 6 + 2
    moved = 4 - 0.7 * (2 + 0.9 * velocity)
    found = [row[0] for row in jax.tree.leaves(jax.device_get(state.replicas))]
    assert found == pytest.approx([1, moved, 3, moved, 5, velocity])


def test_fragments_keep_their_released_structure():
    layer = {"w": ZERO}
    first = {"batch_stats": {"a": layer}, "params": {"a": layer, "b": layer}}
    loop = ReplicatedLoop(alone, keep, StreamingDiLoCo(replicas=2, exchange=Sign()))
    state, _ = loop.step(loop.init(first), ROWS)
    assert [jax.tree.map(len, errors.own) for errors in state.replicas[1].exchange] == [
        {"batch_stats": {"a": {"w": 2}}, "params": {"a": {"w": None}, "b": {"w": 2}}},
        {"batch_stats": {"a": {"w": None}}, "params": {"a": {"w": 2}, "b": {"w": None}}},
    ]


def test_a_server_continues_from_a_released_state():
    loop = FederatedLoop(alone, keep, [CenteredClipping()], optax.sgd(1.0, momentum=0.5))
    # The moment and the parameter, then the momentum of each, then the last update of each.
    leaves = [7, *np.float32([1, 2, 3, 6, 5, 0])]
    server = restored(loop.init({"opt_state": 0.0, "params": 0.0}), leaves)
    # The moment is reset, or every client would start from the stored one.
    assert numbers(loop.round(server, [[ROWS]] * 3)) == [8, 0, 2 - 0.5 * 6, 3, 0.5 * 6, 5, 0]


def test_a_flat_server_optimizer_continues_from_a_released_state():
    loop = FederatedLoop(alone, keep, server_optimizer=optax.flatten(optax.sgd(1.0, momentum=0.5)))
    template = loop.init({"params": 0.0, "step": 0})
    leaves = [7, np.float32(2), np.int32(9), np.float32([6, 4])]  # one momentum for both arrays
    assert [*map(np.shape, jax.tree.leaves(template))] == [*map(np.shape, leaves)]
    server = loop.round(restored(template, leaves), [[ROWS]])
    assert numbers(server.parameters) == [2 - 0.5 * 6, 9]


@pytest.mark.parametrize("replicas", [None, 8])
def test_a_released_state_keeps_its_replica_for_each_device(replicas):
    mesh = MeshConfig(replica=2, fsdp=4).build(jax.devices())
    loop = ReplicatedLoop(alone, keep, LocalSGD(replicas=replicas, period=1), mesh)
    state = jax.tree.map(lambda x: np.arange(8.0) if x.ndim else x, loop.init(0.0))
    state, _ = loop.step(state, np.zeros(8))
    assert state.replicas[0][0].tolist() == [3.5] * 8


@pytest.mark.parametrize("shared", [False, True])
def test_replicas_clients_and_rounds_have_their_own_keys(shared):
    keys = {
        "typed": jax.random.split(jax.random.key(0), 2),
        "dropout_rng": jax.random.PRNGKey(1),
        "streams": nnx.state(nnx.Rngs(2), nnx.RngKey),
    }
    seen = []

    def step(state, batch):
        seen.append(state[1])
        return state, {}

    def num_different(tree):
        rows = [np.reshape(jax.random.key_data(key), (-1, 2)) for key in jax.tree.leaves(tree)]
        return len(np.unique(np.concatenate(rows), axis=0))

    replicas = ReplicatedLoop(lambda w: (w, keys), step, TWO, shared_keys=shared)
    assert num_different(replicas.init(ZERO).replicas[0][1]) == (4 if shared else 8)
    loop = FederatedLoop(lambda w: (w, keys), step, shared_keys=shared)
    loop.round(loop.round(loop.init(ZERO), [[0], [0]]), [[0], [0]])
    assert num_different(seen) == (4 if shared else 16)


def test_counters_with_the_shape_of_a_key_are_kept(capsys):
    counters = {"rngs": {"count": nnx.RngCount(jnp.zeros(2, jnp.uint32))}, "keys": jnp.uint32(0)}
    state = ReplicatedLoop(lambda w: (w, counters), move, TWO).init(ZERO)
    assert not any(map(np.any, jax.tree.leaves(jax.device_get(state))))
    assert not capsys.readouterr().err


def on_replicas(init=alone, step=move, first=ZERO, batch=ROWS, state=None):
    loop = ReplicatedLoop(init, step, TWO)
    loop.step(state or loop.init(first), batch)


def on_clients(init=alone, step=move, first=ZERO, batch=ROWS, state=None):
    loop = FederatedLoop(init, step)
    loop.round(state or loop.init(first), [[batch]])


@pytest.mark.parametrize("train", [on_replicas, on_clients])
def test_a_loop_refuses_what_it_cannot_know(train):
    with pytest.raises(UserError, match="would update average like the `params`"):
        train(first={"params": ZERO, "average": ZERO})
    with pytest.raises(UserError, match="if state.1 is a key"):
        train(lambda w: (w, jax.random.PRNGKey(0)))
    with pytest.raises(UserError, match="draws random numbers but gets no key"):
        train(step=jax.jit(lambda state, batch: (state, jax.random.bits(jax.random.key(0)))))


def test_the_server_applies_no_optimizer_to_a_variable_that_is_no_parameter():
    def step(state, batch):
        return jax.tree.map(lambda x: x + 1, state), {}

    loop = FederatedLoop(alone, step, server_optimizer=optax.sgd(3.0))
    first = {"weight": nnx.Param(ZERO), "average": nnx.Variable(ZERO)}
    after = loop.round(loop.init(first), [[ROWS]]).parameters
    assert (after["weight"][0], after["average"][0]) == (3, 1)


def test_clients_name_the_changes_that_they_lose(capsys):
    def step(state, batch):
        return (*jax.tree.map(lambda x: x + 1, state[:3]), state[3]), {}

    with pytest.raises(UserError, match="lose their changes of state.2.mean after"):
        on_clients(lambda w: (w, OPTIMIZER.init(w), {"mean": ZERO}, {"frozen": ZERO}), step)
    on_clients(lambda w: (w, OPTIMIZER.init(w), {"velocity": ZERO}, {"frozen": ZERO}), step)
    assert "begin each round with state.2.velocity of" in capsys.readouterr().err


def test_an_exhausted_client_is_left_out_and_named(capsys):
    loop = FederatedLoop(alone, move)
    clients = [iter([ROWS]), [ROWS]]
    server = loop.round(loop.round(loop.init(ZERO), clients), clients)
    assert server.parameters.tolist() == [4, 4]
    assert "round 2 leaves out 1 of 2 clients, which have no batches" in capsys.readouterr().err


def test_the_mesh_counts_the_replicas_and_frozen_weights_stay_sharded(capsys):
    mesh = MeshConfig(replica=2, data=1, fsdp=4).build()
    sharding = jax.NamedSharding(mesh, jax.P("fsdp"))
    base = np.eye(8, dtype="f4")
    placed = jax.device_put(base, sharding)

    def init(w):
        frozen = placed, placed.astype(jnp.bfloat16), jax.device_put(base, sharding)
        return w, frozen, jnp.zeros((1024, 1024))

    loop = ReplicatedLoop(init, move, DiLoCo(), mesh)
    state, _ = loop.step(loop.init(ZERO), ROWS)
    for array in state.replicas[0][1]:
        assert array.addressable_shards[0].data.shape == (1, 2, 8)
        assert array.tolist() == [base.tolist()] * 2
    assert "every device stores all of state.2:" in capsys.readouterr().err


@pytest.mark.parametrize("options", [{}, {"donate": True}])
def test_a_step_deletes_its_state_only_on_request(options):
    loop = ReplicatedLoop(alone, move, TWO, **options)
    state = loop.init(ZERO)
    loop.step(state, ROWS)
    assert state.replicas[0][0].is_deleted() == bool(options)


@pytest.mark.parametrize("train", [on_replicas, on_clients])
@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ({"init": lambda w: w}, "must return a tuple that begins"),
        ({"first": {"w": ZERO, "activation": abs}}, "parameters.activation has the type"),
        ({"first": np.int32(0)}, "no parameters of floats"),
        ({"state": (ZERO,)}, "got tuple as its state"),
        ({"step": lambda state, x: state}, "and then metrics"),
        ({"step": lambda state, x: (0.0, state)}, "and then metrics"),
        ({"step": lambda state, x: ((state[0][:1],), 0)}, r"is \[2\] before .* \[1\] after"),
        ({"step": lambda state, x: x["y"], "batch": {"x": ROWS}}, r"py:\d+: .*'y'.* with x \["),
    ],
)
def test_a_mistake_gets_one_sentence(train, mistake, message):
    with pytest.raises(UserError, match=message):
        train(**mistake)


def test_a_mistake_with_replicas_gets_one_sentence():
    with pytest.raises(UserError, match="`replica` is explicit"):
        ReplicatedLoop(alone, move, TWO, jax.make_mesh((2,), ("replica",)))
    of_four = ReplicatedLoop(alone, move, LocalSGD(replicas=4)).init(ZERO)
    for mistake, message in [
        ({"batch": {"text": np.array(["a", "b"])}}, "batch.text has the type"),
        ({"batch": ROWS[:0]}, "has no rows"),
        ({"init": lambda w: (w, "train")}, "state.1 has the type str"),
        ({"step": lambda state, x: (state, "good")}, "metrics has the type str"),
        ({"step": lambda state, x: ((*state, x), 0)}, r"\[1\] arrays, but returns \[1, 1\]"),
        ({"state": of_four}, "one row for each of 2 replicas"),
    ]:
        with pytest.raises(UserError, match=message):
            on_replicas(**mistake)


def test_a_mistake_with_clients_gets_one_sentence():
    loop = FederatedLoop(alone, move)
    for clients, weights, message in [
        ({"a": [ROWS]}, None, "`clients` has the type dict"),
        ([{"x": ROWS}], None, "client 0 has the type dict"),
        ([[ROWS], None], None, "client 1 has the type NoneType"),
        (iter([]), None, "0 clients: pass lists"),
        ([[ROWS]], {"a": 1}, "in a list"),
        ([[ROWS]], [1, 2], "one number for each client"),
    ]:
        with pytest.raises(UserError, match=message):
            loop.round(loop.init(ZERO), clients, weights)
