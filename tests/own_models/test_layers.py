"""The public attention and mixture, in a user's model."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from research.errors import UserError
from research.layers import Blocks, MixtureOfExperts, SelfAttention, collect_extras
from tests.own_models.axes import (
    VOCABULARY,
    Built,
    assert_same,
    in_plain_flax,
    run_step_of,
    specs,
    step_of,
    token_batch,
    trace,
)

WIDTH = 16


@pytest.mark.slow_cases("True")
@pytest.mark.parametrize("causal", [True, False])
def test_attention_equals_that_of_flax(causal):
    ours = SelfAttention(WIDTH, 4, causal=causal, use_bias=True, rngs=nnx.Rngs(0))
    theirs = nnx.MultiHeadAttention(4, WIDTH, decode=False, rngs=nnx.Rngs(1))
    weights = nnx.to_pure_dict(nnx.state(theirs, nnx.Param))
    nnx.update(ours, {"output": weights.pop("out")} | weights)
    x = jax.random.normal(jax.random.key(0), (2, 6, WIDTH))
    is_token = (jnp.arange(6) < jnp.array([[6], [4]]))[:, None, None]
    mask = nnx.combine_masks(is_token, nnx.make_causal_mask(x[..., 0]) if causal else None)
    np.testing.assert_allclose(ours(x, is_token), theirs(x, mask=mask), atol=1e-5)


class Block(nnx.Module):
    def __init__(self, rngs, experts, heads=2, **attention):
        self.attention = SelfAttention(WIDTH, heads, initial_deviation=0.3, rngs=rngs, **attention)
        self.mixture = None if not experts else nnx.data(mixture(rngs, experts))

    def __call__(self, x, mask):
        x = x + self.attention(x, mask)
        return x if self.mixture is None else x + self.mixture(x)


def mixture(rngs, experts=4):
    return MixtureOfExperts(WIDTH, 8, experts, initial_deviation=0.3, balance_loss=0.5, rngs=rngs)


class Net(nnx.Module):
    def __init__(self, rngs, experts=0, container=Blocks, masks=False, **attention):
        self.embed = nnx.Embed(VOCABULARY, WIDTH, rngs=rngs)
        self.blocks = container([Block(rngs, experts, **attention) for _ in range(2)])
        self.masks = masks

    def __call__(self, tokens):
        x, mask = self.embed(tokens), (tokens > 0)[:, None, None] if self.masks else None
        for block in self.blocks:
            x = block(x, mask)
        return self.embed.attend(x)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "settings",
    [
        {"context_parallelism": "ring", "rotary": True},
        {"causal": False, "masks": True},
    ],
    ids=["ring", "gather"],
)
def test_a_split_sequence_changes_nothing(settings):
    batch = token_batch()
    single = run_step_of(Built(lambda rngs: Net(rngs, **settings)), {"context": 2, "tensor": 2})
    result, plain = step_of(single, batch), Net(nnx.Rngs(0), container=nnx.List, **settings)
    assert_same(result, *in_plain_flax(plain, result.parameters, batch, ("blocks",)))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "mesh",
    [
        {"expert": 2},
        pytest.param({"expert": 2, "stage": 2}, marks=pytest.mark.exhaustive),
    ],
    ids=str,
)
def test_the_losses_of_routers_are_trained_and_logged(mesh):
    batch, model = token_batch(), Built(lambda rngs: Net(rngs, experts=4))
    single = run_step_of(model, mesh, "gpipe")
    assert "expert" in specs(single)["blocks.mixture.up"]
    result, plain = step_of(single, batch), Net(nnx.Rngs(0), 4, nnx.List)

    def balance(module):
        """E · Σ_e share of assignments · mean probability, per sequence (Fedus et al., eq. 4)."""
        x, total = module.embed(batch["inputs"]), 0
        for block in module.blocks:
            x = x + block.attention(x)
            probabilities = jax.nn.softmax(x @ block.mixture.router[...])
            shares = jax.nn.one_hot(jax.lax.top_k(probabilities, 2)[1], 4).mean(axis=(1, 2))
            total += 4 * jnp.sum(shares * probabilities.mean(axis=1), axis=-1).mean()
            x = x + block.mixture(x)
        return total

    def penalty(module):
        with collect_extras() as collector:
            module(batch["inputs"])
        return sum(collector.extras.penalties.values()) / batch["targets"].size

    arguments = plain, result.parameters, batch, ("blocks",)
    loss, _ = in_plain_flax(*arguments)
    assert_same(result, loss, in_plain_flax(*arguments, penalty)[1])
    of_balance = in_plain_flax(*arguments, balance)[0] - loss
    assert result.metrics["balance_loss"] == pytest.approx(0.5 * of_balance, rel=1e-4)
    assert 0 < result.metrics["router_entropy"] <= np.log(4)  # a mean over the layers


def test_mistakes_are_explained():
    with pytest.raises(UserError, match=r"blocks\.attention\.\w+\.kernel .* over tensor = 4"):
        run_step_of(Built(Net), {"tensor": 4})
    with pytest.raises(UserError, match=r"blocks\.mixture\.\w+ \[3, .* over expert = 2"):
        run_step_of(Built(lambda rngs: Net(rngs, experts=3)), {"expert": 2})
    with pytest.raises(UserError, match=r"does not use `expert`.*MixtureOfExperts"):
        run_step_of(Built(Net), {"expert": 2})
    with pytest.raises(UserError, match="context 3 does not divide the sequence of 8"):
        run_step_of(Built(Net), {"context": 3})
    with pytest.raises(UserError, match=r"is_token\[:, None, None, :\]"):
        SelfAttention(WIDTH, 2, rngs=nnx.Rngs(0))(jnp.ones((2, 6, WIDTH)), jnp.ones((2, 6)))

    class Recomputed(Net):
        def __call__(self, tokens):
            return nnx.remat(Net.__call__)(self, tokens)

    with pytest.raises(UserError, match="reports balance_loss"):
        trace(run_step_of(Built(lambda rngs: Recomputed(rngs, experts=2))), token_batch())
