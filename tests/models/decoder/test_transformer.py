"""The transformer: sizes of published models, causality, and options that change no result."""

from dataclasses import replace

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from research.base.configuration import check
from research.errors import UserError
from research.models import Specification, TransformerConfig
from research.models.decoder.attention import rotary_frequencies, rotate

SMALL = TransformerConfig(layers=2, width=32, heads=4)
LLAMA = replace(
    SMALL,
    key_value_heads=2,
    positions="rotary",
    normalization="rms",
    activation="swiglu",
    tied_head=False,
)
SPECIFICATION = Specification((16,), 50)


def tokens(rows=3, length=16, seed=0):
    return np.random.default_rng(seed).integers(0, 50, (rows, length)).astype(np.int32)


def model_of(config, specification=SPECIFICATION):
    return config.build(specification, nnx.Rngs(0))


def count(config, specification):
    module = jax.eval_shape(
        lambda key: config.build(specification, nnx.Rngs(key)), jax.random.key(0)
    )
    return sum(leaf.size for leaf in jax.tree.leaves(nnx.state(module, nnx.Param)))


def test_gpt2_has_its_published_number_of_parameters():
    """124,439,808 parameters: the smallest model of Radford et al. 2019."""
    gpt2 = TransformerConfig(layers=12, width=768, heads=12, bias=True)
    assert count(gpt2, Specification((1024,), 50_257)) == 124_439_808


def test_nanogpt_cpu_model_has_its_published_number_of_parameters():
    """nanoGPT prints 0.80 M without positions, for 4 layers, width 128 and 65 characters."""
    config = TransformerConfig(layers=4, width=128, heads=4)
    assert count(config, Specification((64,), 65)) - 64 * 128 == 795_904


@pytest.mark.parametrize("config", [SMALL, LLAMA], ids=["gpt2", "llama"])
def test_the_model_is_causal(config):
    model, first = model_of(config), tokens()
    second = first.copy()
    second[:, 9:] = (second[:, 9:] + 1) % 50
    before, after = model(first), model(second)
    np.testing.assert_array_equal(before[:, :9], after[:, :9])
    assert not np.allclose(before[:, 9:], after[:, 9:])


@pytest.mark.exhaustive
@pytest.mark.parametrize("config", [SMALL, LLAMA], ids=["gpt2", "llama"])
@pytest.mark.parametrize(
    "change",
    [{"remat": "full"}, {"remat": "dots"}, {"remat": "attention"}, {"unroll": 2}],
    ids=lambda change: "-".join(map(str, change.values())),
)
def test_options_for_running_layers_change_no_gradient(config, change):
    """Only the order of float32 sums may differ: 1e-5 of gradients of order one."""

    def gradients(config):
        graph, parameters = nnx.split(model_of(config), nnx.Param)

        def loss(parameters):
            return jnp.mean(nnx.merge(graph, parameters)(tokens()) ** 2)

        return nnx.to_pure_dict(jax.jit(jax.grad(loss))(parameters))

    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-5),
        gradients(config),
        gradients(replace(config, **change)),
    )


@pytest.mark.exhaustive
@pytest.mark.parametrize("config", [SMALL, LLAMA], ids=["gpt2", "llama"])
def test_packed_documents_have_the_logits_of_single_ones(config):
    """The separator belongs to the document after it."""
    model = model_of(replace(config, separator=7))
    documents = [[3, 4, 5], [7, 8, 9, 3, 1], [7, 2], [7, 8, 6, 5, 4, 2]]
    row = np.array([[token for document in documents for token in document]], np.int32)
    packed = model(row)[0]
    single = [model(np.array([document], np.int32))[0] for document in documents]
    np.testing.assert_allclose(packed, np.concatenate(single), atol=1e-5)
    assert np.abs(packed - model_of(config)(row)[0]).max() > 0.01


def test_rotary_scores_depend_on_distance_only():
    """Su et al. 2021, eq. 16: <rotate(q, m), rotate(k, n)> is a function of m - n."""
    query, key = jax.random.normal(jax.random.key(0), (2, 8))

    def rotated(x):
        frequencies = rotary_frequencies(replace(LLAMA, head_dim=8))
        return rotate(jnp.broadcast_to(x, (1, 12, 1, 8)), jnp.arange(12), frequencies)[0, :, 0]

    scores = rotated(query) @ rotated(key).T  # [12, 12]
    for distance in range(-11, 12):
        diagonal = np.diagonal(scores, distance)
        # float32 cosines of angles up to 12 radians
        np.testing.assert_allclose(diagonal, diagonal[0], atol=1e-5)


def test_grouped_queries_share_keys_and_values():
    """If its 2 key-value heads are repeated for 4 query heads, the ungrouped model is the same."""
    grouped = model_of(LLAMA)
    full = model_of(replace(LLAMA, key_value_heads=4))
    state = nnx.to_pure_dict(nnx.state(grouped, nnx.Param))
    for name in ("key", "value"):
        kernel = state["blocks"]["attention"][name]["kernel"]  # [layers, width, heads, head_dim]
        state["blocks"]["attention"][name]["kernel"] = jnp.repeat(kernel, 2, axis=2)
    graph, _ = nnx.split(full, nnx.Param)
    np.testing.assert_allclose(
        nnx.merge(graph, state)(tokens()), grouped(tokens()), rtol=1e-5, atol=1e-5
    )


def test_dropout_depends_on_the_key_of_each_example_and_only_in_training():
    model = model_of(replace(SMALL, dropout=0.5))
    keys = jax.random.split(jax.random.key(1), len(tokens()))
    plain = model(tokens())
    np.testing.assert_array_equal(model(tokens(), keys=keys), plain)
    dropped = model(tokens(), train=True, keys=keys)
    assert not np.allclose(dropped, plain)
    # An example has the same dropout alone and in any batch.
    for row in (1, 0):
        single = model(tokens()[row : row + 1], train=True, keys=keys[row : row + 1])
        np.testing.assert_allclose(single[0], dropped[row], rtol=1e-5, atol=1e-6)


def test_residual_projections_start_smaller_with_depth():
    """GPT-2 uses 0.02 / sqrt(2 · layers). 5 % is several standard errors of 8,192 samples."""
    model = model_of(replace(SMALL, layers=8, width=32))
    for kernel in (model.blocks.attention.output.kernel, model.blocks.mlp.down.kernel):
        assert np.std(kernel[...]) == pytest.approx(0.02 / 4, rel=0.05)
    assert np.std(model.blocks.mlp.up.kernel[...]) == pytest.approx(0.02, rel=0.05)


@pytest.mark.parametrize(
    ("change", "parts"),
    [
        ({"heads": 5}, ["width 32", "5 heads", "35"]),
        ({"key_value_heads": 3}, ["--model.heads 4", "but is 3"]),
        ({"head_dim": 7, "positions": "rotary"}, ["an even --model.head-dim, but it is 7"]),
        ({"dropout": 1.0}, ["--model.dropout must be", "but is 1.0"]),
        ({"vocabulary_size": 40}, ["40", "50"]),
        ({"experts": -2}, ["--model.experts must be 0 or more, but is -2"]),
        ({"experts": 8, "experts_per_token": 9}, ["must be 1 to 8", "but is 9", "9 or more"]),
        ({"experts": 8, "experts_per_token": 0}, ["must be 1 or more", "but is 0"]),
        ({"capacity_factor": 0.0}, ["--model.capacity-factor must be more than 0", "but is 0.0"]),
        ({"capacity_factor": float("nan")}, ["more than 0", "(or None), but is nan"]),
        ({"balance_loss": -0.1}, ["--model.balance-loss must be 0 or more", "but is -0.1"]),
        ({"router_z_loss": -0.1}, ["--model.router-z-loss must be 0 or more", "but is -0.1"]),
    ],
    ids=lambda value: "-".join(value) if isinstance(value, dict) else "",
)
def test_sizes_that_do_not_fit_are_named(change, parts):
    config = replace(SMALL, **change)
    with pytest.raises(UserError) as error:
        check(config, "experiment.model")
        model_of(config)
    for part in parts:
        assert part in str(error.value)


def test_more_tokens_than_learned_positions_are_rejected():
    with pytest.raises(UserError, match=r"17 tokens, .* only 16 learned positions"):
        model_of(SMALL)(tokens(length=17))
    assert model_of(LLAMA)(tokens(length=17)).shape == (3, 17, 50)
