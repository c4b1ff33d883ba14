"""On TPUs, any collective may wait for all chips, so all of them must run it equally often."""

import jax
import jax.numpy as jnp
import pytest
from jax.sharding import AbstractDevice, AbstractMesh, AxisType

import research
from research.hosts.group.log import forget_printed
from research.parallel.compiling.deadlocks import SKIPPED_PASSES, may_hang
from research.parallel.jaxprs.rewriting import equations_of
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.kernels import expert_exchange
from research.parallel.spmd import mesh


def loss(weights, x):
    for layer in weights:
        x = x + jnp.tanh(x @ layer["up"]) @ layer["down"]
    return (x**2).mean()


@pytest.mark.slow_cases("cpu-tensor-True", "tpu-tensor-False")
@pytest.mark.parametrize(
    ("platform", "axis", "skips"),
    [("cpu", "tensor", True), ("tpu", "tensor", False), ("tpu", "data", True)],
)
def test_stages_on_tpus_skip_only_passes_without_collectives(
    platform, axis, skips, monkeypatch, capsys
):
    """A pass has an all-reduce over `tensor`, and sends nothing over `data`."""
    monkeypatch.setattr(mesh, "platform", lambda: platform)
    forget_printed()
    weights = [{"up": jnp.ones((16, 64)), "down": jnp.ones((64, 16))} for _ in range(2)]
    x = jnp.ones((8, 16))
    sharded = research.shard(loss, weights, x, mesh={"stage": 2, axis: 2}, skip_idle=True)
    program = sharded.jit(sharded.value_and_grad).lower(weights, x).compile().as_text()
    assert ("/alone/runs_" in program) == skips
    assert ("on a TPU may wait for all stages" in capsys.readouterr().err) != skips
    assert not (skips and may_hang(program, SKIPPED_PASSES))


@pytest.mark.parametrize(
    ("platform", "axis", "has_rounds", "agreeing_axes"),
    [
        ("gpu", "data", True, set()),
        ("gpu", "replica", True, set()),
        ("tpu", "data", True, {"data", "expert"}),
        ("tpu", "replica", False, set()),
    ],
)
def test_all_chips_of_a_tpu_exchange_tokens_equally_often(
    platform, axis, has_rounds, agreeing_axes, monkeypatch
):
    monkeypatch.setattr(expert_exchange, "has_fault", lambda trial: False)  # it needs the devices
    device = AbstractDevice("an accelerator", 1, platform)
    devices = AbstractMesh((2, 2), (axis, "expert"), (AxisType.Auto,) * 2, abstract_device=device)

    def on_device(tokens, choices):
        number = jax.lax.axis_index("expert")
        return expert_exchange.dispatch(lambda rows, *_: rows, tokens, choices, (), 4, 2, number)

    rows = jax.P((axis, "expert"))
    exchange = jax.shard_map(on_device, in_specs=rows, out_specs=rows, check_vma=False)
    tokens, choices = jnp.ones((64, 8)), jnp.zeros((64, 1), int)
    with jax.sharding.use_abstract_mesh(devices):
        equations = [*equations_of(make_jaxpr(exchange)(tokens, choices))]
    assert any(each.primitive.name == "while" for each in equations) == has_rounds
    maxima = [each for each in equations if each.primitive.name == "pmax"]
    assert {name for each in maxima for name in each.params["axes"]} == agreeing_axes
