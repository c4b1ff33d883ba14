"""The form of a mixture for accelerators, with an emulation of their exchange of rows."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from research.hosts.group.log import forget_printed
from research.models import TransformerConfig
from research.models.decoder.mixture import Mixture
from research.models.experts import dropless
from research.parallel.kernels import choices, expert_exchange, grouped_matmul
from research.parallel.kernels.custom_kernels import difference
from research.parallel.spmd.mesh import MeshConfig
from tests.absent_gpus import on_absent_gpu

CONFIG = TransformerConfig(
    width=32, hidden=40, experts=8, activation="swiglu", initial_deviation=0.2, expert_kernel="xla"
)
MESHES = [
    MeshConfig(data=2, expert=4),
    MeshConfig(data=1, expert=2, fsdp=2, tensor=2),
    MeshConfig(data=1, expert=8),
]


def ragged_all_to_all(
    operand: jax.Array,
    output: jax.Array,
    input_offsets: jax.Array,
    send_sizes: jax.Array,
    output_offsets: jax.Array,
    recv_sizes: jax.Array,
    *,
    axis_name: str,
) -> jax.Array:
    """Emulates `jax.lax.ragged_all_to_all`, as its documentation describes it.

    Each sender has equally many slices for each device. A slice begins at its `input_offsets`, and
    is written to the receiver's output from the sender's `output_offsets` on.
    """
    devices = jax.lax.axis_size(axis_name)
    first, size, output_first = (
        jax.lax.all_to_all(table.reshape(devices, -1), axis_name, 0, 0).reshape(-1)
        for table in (input_offsets, send_sizes, output_offsets)
    )
    number = jnp.arange(len(output))[:, None] - output_first  # [rows, slices]
    is_inside = (number >= 0) & (number < size)
    part = jnp.argmax(is_inside, axis=1)
    row = first[part] + jnp.arange(len(output)) - output_first[part]
    rows = jax.lax.all_gather(operand, axis_name)[part // (len(size) // devices), row]
    is_valid = jnp.all(size == recv_sizes) & (jnp.sum(is_inside.any(axis=1)) == jnp.sum(size))
    invalid = jnp.nan if jnp.issubdtype(output.dtype, jnp.floating) else -1
    return jnp.where(is_valid, jnp.where(is_inside.any(axis=1)[:, None], rows, output), invalid)


def gradients(is_even: bool = True) -> tuple[Any, ...]:
    """Returns a function of weights and tokens, with the mixture's gradients, and its arguments."""
    mixture = Mixture(CONFIG, nnx.Rngs(0))
    if not is_even:  # all tokens choose the experts 0 and 1
        mixture.router[...] = mixture.router[...].at[:, :2].add(1.0)
    graph, state = nnx.split(mixture)

    def value(weights: Any, x: jax.Array) -> jax.Array:
        return jnp.sum(nnx.merge(graph, weights)(x, True)[0] ** 2)

    x = jax.random.normal(jax.random.key(1), (8, 16, CONFIG.width)) + (not is_even)
    return jax.value_and_grad(value, (0, 1)), nnx.to_pure_dict(state), x


def use_the_form_for_accelerators(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (dropless, expert_exchange, grouped_matmul):
        monkeypatch.setattr(module, "platform", lambda: "gpu")
    monkeypatch.setattr(jax.lax, "ragged_all_to_all", ragged_all_to_all)
    assert not choices.has_fault(expert_exchange.ExchangeTrial())


def test_absent_gpus_pass_the_trial_of_the_exchange() -> None:
    with on_absent_gpu("h100"):
        assert not choices.has_fault(expert_exchange.ExchangeTrial())


@pytest.mark.exhaustive
def test_an_exchange_with_nan_gradients_gives_way_to_the_padded_one(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    function, *arguments = gradients(is_even=False)
    expected = jax.jit(function)(*arguments)
    use_the_form_for_accelerators(monkeypatch)
    sound = expert_exchange._exchange
    monkeypatch.setattr(
        expert_exchange, "_exchange", lambda x, *ways: sound(x + jnp.sqrt(x - x), *ways)
    )
    monkeypatch.setattr(choices, "_fault_on_device", choices._fault_on_device.__wrapped__)
    forget_printed()
    with jax.set_mesh(MESHES[0].build(jax.devices("cpu"))):
        result = jax.jit(function)(*jax.device_get(arguments))
    assert "ragged_all_to_all differs from its plain form by inf" in capsys.readouterr().err
    # Sums of float32 in another order.
    assert difference(*map(jax.tree.leaves, (result, expected))) < 1e-4


@pytest.mark.exhaustive
@pytest.mark.parametrize("mesh", MESHES, ids=["expert4", "expert2-fsdp2-tensor2", "expert8"])
@pytest.mark.parametrize("is_even", [True, False], ids=["even", "uneven"])
def test_rounds_give_the_results_of_one_device(
    mesh: MeshConfig, is_even: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    function, *arguments = gradients(is_even)
    expected = jax.jit(function)(*arguments)
    use_the_form_for_accelerators(monkeypatch)
    with jax.set_mesh(mesh.build(jax.devices("cpu"))):
        result = jax.jit(function)(*jax.device_get(arguments))
    for leaf, other in zip(*map(jax.tree.leaves, (result, expected)), strict=True):
        largest = float(np.abs(other).max())  # of sums in another order
        np.testing.assert_allclose(leaf, other, rtol=0, atol=1e-5 * largest)
