"""The laws of layout, replicas and communication for `research.shard` in a `ReplicatedLoop`."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research.algorithms import DiLoCo, ReplicatedLoop, StreamingDiLoCo
from research.communication import Int8
from research.errors import UserError
from tests.laws.sent import sent_over_replica
from tests.laws.test_front_ends import Network
from tests.own_models.axes import Built, token_batch

RANDOM = np.random.default_rng(0)
OPTIMIZER = optax.sgd(0.1, momentum=0.9)


def normal(*shape):
    return (RANDOM.normal(size=shape) / shape[-2] ** 0.5).astype("f4")


WEIGHTS = {"blocks": [{"up": normal(8, 16), "down": normal(16, 8)} for _ in range(4)]}
BATCHES = 5 * normal(5, 32, 8)


def loss(weights, x):
    y = x
    for block in weights["blocks"]:
        y = y + jnp.tanh(y @ block["up"]) @ block["down"]
    return jnp.mean((y - x[:, ::-1]) ** 2)


def loop_of(value_and_grad, algorithm, mesh=None, init=OPTIMIZER.init):
    def step(state, batch):
        parameters, moments = state
        value, gradients = value_and_grad(parameters, batch)
        updates, moments = OPTIMIZER.update(gradients, moments)
        return (optax.apply_updates(parameters, updates), moments), value

    return ReplicatedLoop(lambda w: (w, init(w)), step, algorithm, mesh)


def trained(loop, weights):
    state, losses = loop.init(weights), []
    for batch in BATCHES:
        state, value = loop.step(state, batch)
        losses.append(float(value))
    return state, losses


def on_one_device(algorithm):
    mesh = research.MeshConfig(data=1).build()
    return trained(loop_of(jax.value_and_grad(loss), algorithm, mesh), WEIGHTS)[1]


def share_of_a_device(tree):
    arrays = jax.tree.leaves(tree)
    return sum(x.addressable_shards[0].data.size for x in arrays) / sum(x.size for x in arrays)


def exhaustive(*values):
    return pytest.param(*values, marks=pytest.mark.exhaustive)


STREAMING = StreamingDiLoCo(replicas=2, period=2, exchange=Int8())


@pytest.mark.parametrize(
    ("algorithm", "mesh", "options"),
    [
        (STREAMING, {"replica": 2, "fsdp": 2, "stage": 2}, {}),
        exhaustive(DiLoCo(replicas=4, period=2), {"replica": 2, "data": 2, "stage": 2}, {}),
        exhaustive(
            DiLoCo(replicas=4, period=2, schedule="vmap"),
            {"replica": 2, "data": 2, "tensor": 2},
            {"microbatches": 2, "remat": True},
        ),
        exhaustive(STREAMING, {"replica": 2, "data": 2, "fsdp": 2}, {"zero": 2, "microbatches": 2}),
    ],
    ids=["streaming-stages", "two-on-a-device", "side-by-side", "zero"],
)
def test_sharded_replicas_have_the_losses_of_one_device(algorithm, mesh, options):
    sharded = research.shard(loss, WEIGHTS, BATCHES[0], mesh=mesh, **options)
    loop = loop_of(sharded.value_and_grad, algorithm, sharded.mesh)
    state, losses = trained(loop, sharded.place(WEIGHTS))
    # The layout law allows 1e-3 for algorithms that round.
    tolerance = 1e-3 if algorithm is STREAMING else 1e-5
    assert losses == pytest.approx(on_one_device(algorithm), rel=tolerance)
    splitting = np.prod([size for axis, size in mesh.items() if axis != "data"])
    assert share_of_a_device(state.replicas[0]) == 1 / splitting

    # Over `replica`, a step sends only the exchange, and only in the steps that have one.
    with jax.set_mesh(sharded.mesh):
        program = loop.step.lower(state, BATCHES[0]).compile().as_text()
    sent = sent_over_replica(program, sharded.mesh)
    assert sent and all(is_in_some_steps for *_, is_in_some_steps in sent)
    if algorithm is STREAMING:
        floats = sum(count for (_, dtype, *_), count in sent.items() if dtype != "int8")
        assert floats < 0.1 * sent.total()  # the scales

    # Outside of the loop, all devices evaluate the mean.
    mean = loop.parameters(state)
    expected = loss(jax.device_get(mean), BATCHES[0])
    np.testing.assert_allclose(sharded(mean, BATCHES[0]), expected, rtol=1e-5)


def test_a_loop_on_the_users_own_mesh_takes_a_sharded_step():
    mesh = jax.sharding.Mesh(np.reshape(jax.devices()[:4], (2, 2)), ("replica", "fsdp"))
    sharded = research.shard(loss, WEIGHTS, BATCHES[0], mesh=mesh, zero=1)
    algorithm = DiLoCo(replicas=2, period=2)
    loop = loop_of(
        sharded.value_and_grad, algorithm, mesh, lambda w: sharded.init(OPTIMIZER.init, w)
    )
    state, losses = trained(loop, sharded.place(WEIGHTS))
    assert losses == pytest.approx(on_one_device(algorithm), rel=1e-5)
    parameters, moments = state.replicas[0]
    assert (share_of_a_device(parameters), share_of_a_device(moments)) == (1 / 2, 1 / 4)


def test_a_loop_with_another_mesh_is_refused():
    sharded = research.shard(loss, WEIGHTS, BATCHES[0], mesh={"fsdp": 2})
    loop = loop_of(sharded.value_and_grad, DiLoCo(replicas=2, period=2))
    with pytest.raises(UserError, match=r"mesh replica 2, but .* fsdp 2: .* `sharded.mesh`"):
        trained(loop, WEIGHTS)
    sharded = research.shard(loss, WEIGHTS, BATCHES[0], mesh={"replica": 2, "fsdp": 2})
    with pytest.raises(UserError, match=r"is on 4 devices, .* such as `sharded.mesh`"):
        loop.init(sharded.place(WEIGHTS))
    with pytest.raises(UserError, match=r'3 replicas do not divide over mesh\["replica"\] = 2'):
        loop_of(sharded.value_and_grad, DiLoCo(replicas=3), sharded.mesh)


def test_a_loop_that_continues_without_init_keeps_its_state_sharded():
    sharded = research.shard(loss, WEIGHTS, BATCHES[0], mesh={"replica": 2, "fsdp": 4})
    first, second = (loop_of(sharded.value_and_grad, STREAMING, sharded.mesh) for _ in range(2))
    state = first.init(sharded.place(WEIGHTS))
    before = share_of_a_device(state)
    jax.eval_shape(second.init, WEIGHTS)  # as for the target of a checkpoint
    state, _ = second.step(state, BATCHES[0])
    assert share_of_a_device(state.replicas[0]) == 1 / 8
    assert share_of_a_device(state) <= before  # XLA also shards the residuals of int8
    assert share_of_a_device(second.parameters(state)) == 1 / 4


@pytest.mark.parametrize(
    "mesh",
    [{"replica": 2}, exhaustive({"replica": 2, "fsdp": 2, "stage": 2})],
    ids=["replicas", "stages"],
)
def test_streaming_diloco_in_a_loop_has_the_losses_of_a_run(mesh):
    tokens = token_batch(64)
    stepper = research.Stepper(
        research.Experiment(
            model=Built(Network),
            data=research.ArraysConfig(
                train=(tokens["inputs"], tokens["targets"]), validation=0.25, batch=16
            ),
            algorithm=STREAMING,
            optimizer=research.SGD(learning_rate=0.1, momentum=0.9, schedule="constant", clip=None),
            mesh=research.MeshConfig(data=1, replica=2),
        )
    )
    graph, weights = nnx.split(stepper.module)

    def of_network(weights, batch):
        logits = nnx.merge(graph, weights)(batch["inputs"])
        return optax.softmax_cross_entropy_with_integer_labels(logits, batch["targets"]).mean()

    sharded = research.shard(of_network, weights, token_batch(8), mesh=mesh)
    loop = loop_of(sharded.value_and_grad, STREAMING, sharded.mesh)
    state = loop.init(sharded.place(jax.device_get(weights)))
    for _ in range(6):
        batch = jax.device_get(stepper.next_batch())
        state, value = loop.step(state, {name: batch[name] for name in ("inputs", "targets")})
        assert float(value) == pytest.approx(stepper.step()["loss"], rel=1e-3)  # int8 rounds

    # Losses alone would pass with other fragments. The layout law allows 2 % of the change.
    start = jax.tree.leaves(weights)
    found = jax.tree.leaves(loop.parameters(state))
    expected = jax.tree.leaves(nnx.state(stepper.module))
    start, found, expected = (
        np.concatenate([np.ravel(array) for array in arrays]) for arrays in (start, found, expected)
    )
    assert np.linalg.norm(found - expected) <= 0.02 * np.linalg.norm(expected - start)
