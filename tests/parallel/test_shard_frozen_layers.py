"""Frozen trees lie on their stages: the base of LoRA, the reference of DPO, and a teacher."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import research
from research.errors import UserError
from research.parallel.pipelines import parts
from research.parallel.pipelines.scan_cut import ScanCut
from research.parallel.spmd.layout import bytes_per_device

WIDTH = 16
RANDOM = np.random.default_rng(0)


def normal(*shape):
    return (RANDOM.normal(size=shape) / shape[-2] ** 0.5).astype("float32")


def network(layers=4, hidden=32):
    blocks = [{"up": normal(WIDTH, hidden), "down": normal(hidden, WIDTH)} for _ in range(layers)]
    return {"first": normal(WIDTH, WIDTH), "blocks": blocks}


def stacked(blocks):
    return jax.tree.map(lambda *rows: np.stack(rows), *blocks)


def with_stacks(model):
    return model | {"blocks": stacked(model["blocks"])}


X = normal(16, WIDTH)
BASE = network()
ADAPTERS = [{"a": normal(WIDTH, 2), "b": normal(2, 32)} for _ in range(4)]


def block(x, weights):
    return x + jnp.tanh(jnp.sin(x) @ weights["up"]) @ weights["down"]


def forward(model, x):
    x = x @ model["first"]
    if isinstance(model["blocks"], dict):
        return jax.lax.scan(lambda x, weights: (block(x, weights), None), x, model["blocks"])[0]
    for weights in model["blocks"]:
        x = block(x, weights)
    return x


def adapted(weights, adapter):
    return weights | {"up": weights["up"] + adapter["a"] @ adapter["b"]}


def lora(adapters, x, base):
    """The last blocks have adapters."""
    plain = len(base["blocks"]) - len(adapters)
    blocks = [*base["blocks"][:plain], *map(adapted, base["blocks"][plain:], adapters)]
    return jnp.mean(forward(base | {"blocks": blocks}, x) ** 2)


def lora_in_a_scan(adapters, x, base):
    def layer(x, row):
        return block(x, adapted(*row)), None

    return jnp.mean(jax.lax.scan(layer, x @ base["first"], (base["blocks"], adapters))[0] ** 2)


def beside(model, x, other):
    return jnp.mean((forward(model, x) - forward(other, x)) ** 2)


def after(model, x, encoder):
    return jnp.mean(forward(model, forward(encoder, x)) ** 2)


def probe(head, x, backbone):
    return jnp.mean((forward(backbone, x) @ head) ** 2)


# The loss, its trained and its frozen weights, and the number of arrays in a layer.
CASES = {
    "lora": (lora, ADAPTERS, BASE, 4),
    "lora in a scan": (lora_in_a_scan, stacked(ADAPTERS), with_stacks(BASE), 4),
    "lora on the last blocks": (lora, ADAPTERS[2:], BASE, 4),
    "reference": (beside, network(), BASE, 4),
    "reference in a scan": (beside, with_stacks(network()), with_stacks(BASE), 4),
    "deeper teacher": (beside, network(2), network(hidden=64), 4),
    "shallower teacher": (beside, BASE, network(2, hidden=64), 2),
    "encoder": (after, BASE, network(hidden=64), 2),
    "encoder in a scan": (after, with_stacks(BASE), with_stacks(network(hidden=64)), 2),
    "backbone": (probe, normal(WIDTH, 2), BASE, 2),
}
MESH = {"fsdp": 2, "stage": 2}


@pytest.fixture
def cuts(monkeypatch):
    found = []
    original = parts.cut
    monkeypatch.setattr(parts, "cut", lambda *x: found.append(original(*x)) or found[-1])
    return found


@pytest.mark.parametrize("name", CASES)
def test_frozen_blocks_are_stored_on_stages_and_join_the_layers_that_they_run_in(name, cuts):
    loss, weights, frozen, arrays = CASES[name]
    sharded = research.shard(loss, weights, X, frozen, mesh=MESH)
    placed = sharded.place(weights), sharded.place(frozen)
    fair_share = sum(w.nbytes for w in jax.tree.leaves(placed)) / sharded.mesh.size
    assert bytes_per_device(placed) <= 1.5 * fair_share

    jax.eval_shape(sharded, weights, X, frozen)
    assert len(cuts[0].graph.parameters[0]) == arrays
    assert isinstance(cuts[0], ScanCut) or {*cuts[0].kinds} == {0}  # one layer's program


def exhaustive(*values):
    return pytest.param(*values, marks=pytest.mark.exhaustive)


@pytest.mark.slow_cases("reference-{'mesh': {'stage': 2}}")
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("lora", {}),
        ("reference", {"mesh": {"stage": 2}}),
        *(exhaustive(name, {}) for name in CASES if name != "lora"),
        exhaustive("lora", {"zero": 1}),
        exhaustive("lora", {"schedule": "zb-v", "mesh": {"data": 2, "stage": 2}}),
        exhaustive("lora in a scan", {"mesh": {"stage": 3}}),
        exhaustive("lora", {"mesh": {"fsdp": 2}, "remat": True}),
        exhaustive("lora", {"mesh": {"fsdp": 2}, "remat": True, "zero": 2, "microbatches": 2}),
        exhaustive("backbone", {"schedule": "zb-h1", "mesh": {"stage": 2}}),
    ],
    ids=str,
)
def test_frozen_layers_have_the_loss_and_the_gradients_of_plain_jax(name, options):
    loss, weights, frozen, _ = CASES[name]
    x = X[:12] if options.get("mesh") == {"stage": 3} else X
    sharded = research.shard(loss, weights, x, frozen, **{"mesh": MESH} | options)
    found = sharded.value_and_grad(sharded.place(weights), x, sharded.place(frozen))
    expected = jax.jit(jax.value_and_grad(loss))(weights, x, frozen)
    for array, wanted in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        # Sums of float32 in another order.
        np.testing.assert_allclose(array, wanted, atol=1e-5 * np.abs(wanted).max())


def test_a_call_may_name_its_frozen_tree_but_not_leave_out_the_only_blocks(cuts):
    sharded = research.shard(lora, ADAPTERS, X, BASE, mesh=MESH)
    jax.eval_shape(sharded, ADAPTERS, X, base=BASE)
    assert len(cuts[0].graph.parameters[0]) == 4

    loss, head, backbone, _ = CASES["backbone"]
    sharded = research.shard(loss, head, X, backbone, mesh=MESH)
    with pytest.raises(UserError, match="lacks the frozen blocks `blocks`: pass them"):
        sharded(head, X, network(hidden=64))
