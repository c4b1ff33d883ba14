"""All families share one update: with ZeRO, frozen parameters and `after_step`."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import research
from research.algorithms import DPSGD, AsyncSGD, DeepEnsemble, DiLoCo
from research.parallel.weight_rules.optimizer_sharding import placed_state
from tests.laws.run import RELATIVE
from tests.laws.test_structure import BASE, CLIENTS, losses_of

SAME_NOISE = DPSGD(epsilon=100.0, noise_multiplier=1.0, seed=1)
FAMILIES = {
    "stages": ({}, {"mesh": {"fsdp": 2, "stage": 2}, "pipeline": {"blocks": "layers"}}),
    "replicas": ({"algorithm": DiLoCo(replicas=2, period=2)}, {"mesh": {"fsdp": 2, "replica": 2}}),
    "clients": ({"algorithm": CLIENTS}, {"mesh": {"fsdp": 2, "replica": 2}}),
    "members": ({"algorithm": DeepEnsemble(members=2)}, {"mesh": {"fsdp": 2}}),
    "server": ({"algorithm": AsyncSGD(workers=2)}, {"mesh": {"fsdp": 2}}),
    "private": (
        {"algorithm": SAME_NOISE, "microbatches": 1, "accept": "simulated-privacy"},
        {"mesh": {"fsdp": 2, "data": 2}},
    ),
}


def share(array):
    return array.addressable_shards[0].data.size / array.size


def clear_bias(model, context):
    model.head.bias[...] = 0 * model.head.bias[...]


@pytest.mark.exhaustive
@pytest.mark.parametrize("zero", [1, pytest.param(2, marks=pytest.mark.exhaustive)])
@pytest.mark.parametrize("family", FAMILIES)
def test_zero_only_places_the_arrays_of_a_family(family, zero):
    settings, place = FAMILIES[family]
    settings = settings | {"optimizer.momentum": 0.9, "after_step": clear_bias}
    stepper = research.Stepper(BASE, zero=zero, **settings, **place)
    losses = [stepper.step()["loss"] for _ in range(4)]
    assert losses == pytest.approx(losses_of(**settings), rel=RELATIVE)
    state = stepper.state
    assert not np.asarray(state.parameters["head"]["bias"]).any()
    if family != "clients":  # whose optimizer lasts for one round
        momentum = optax.tree.get(state.optimizer, "trace")["head"]["kernel"]
        assert share(state.parameters["head"]["kernel"]) == share(momentum) * {1: 2, 2: 1}[zero]
        assert "fsdp" in momentum.sharding.spec


def first(model, batch, context):
    errors = (model(batch["inputs"]) - batch["inputs"][:, :8]) ** 2
    return errors.sum(), errors.size, {}


def second(model, batch, context):
    return first(model, batch, context)


@pytest.mark.exhaustive
@pytest.mark.parametrize("algorithm", ["synchronous", DeepEnsemble(members=2)], ids=["one", "two"])
def test_a_frozen_layer_stays_also_if_the_optimizer_of_a_turn_decays_it(algorithm):
    decaying = research.AdamW(weight_decay=0.1)
    turns = research.Turn(first, "layers", decaying), research.Turn(second, "head")
    optimizer = research.SGD(learning_rate=0.1, rate_factors={"layers/0": 0})
    stepper = research.Stepper(BASE, objective=turns, optimizer=optimizer, algorithm=algorithm)
    before = stepper.parameters()
    stepper.step(), stepper.step()
    same = {name for name, w in stepper.parameters().items() if np.array_equal(w, before[name])}
    assert same == {"layers/0/kernel", "layers/0/bias"}


def test_a_history_is_sharded_like_its_parameter_and_other_state_as_stated():
    mesh = research.MeshConfig(data=1, fsdp=4).build()
    w = jax.ShapeDtypeStruct((8, 12), "float32", sharding=jax.NamedSharding(mesh, jax.P("fsdp")))

    def init(parameters):
        sketch = research.layers.constrain(jnp.zeros((5, 20)), None, "fsdp")
        return {"w": jnp.zeros((3, 8, 12))}, {"w": jnp.zeros((8, 12, 3))}, sketch

    state = jax.tree.leaves(placed_state(init, {"w": w}, mesh))
    assert [x.sharding.shard_shape(x.shape) for x in state] == [(3, 2, 12), (2, 12, 3), (5, 5)]
