"""A user's model in a pipeline computes what it computes in plain Flax on one device."""

import difflib
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from research.errors import UserError
from research.layers import Blocks, LayerNumber
from tests.own_models import gpt, parallel_gpt
from tests.own_models.axes import (
    TOKENS,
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

WIDTH = 8
THREE_AXES = {"data": 2, "tensor": 2, "stage": 2}
RULES = {
    "attention.out.kernel": ("tensor", None, None),
    "attention.*.kernel": (None, "tensor", None),
    "blocks.*.up.kernel": (None, "tensor"),
    "down/kernel": ("tensor", None),
    "tokens.embedding": ("tensor", None),
}


def exhaustive(*values):
    return pytest.param(*values, marks=pytest.mark.exhaustive)


def test_the_parallel_gpt_has_at_most_ten_changed_lines():
    before, after = (
        Path(each.__file__).read_text().splitlines()[1:] for each in (gpt, parallel_gpt)
    )
    before, after = ([line for line in lines if line] for lines in (before, after))
    changes = difflib.SequenceMatcher(None, before, after).get_opcodes()
    assert sum(max(b - a, d - c) for kind, a, b, c, d in changes if kind != "equal") <= 10


@cache
def parallel_gpt_on_one_device():
    return step_of(run_step_of(parallel_gpt.GPTConfig()), token_batch(), evaluates=True)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("mesh", "schedule"),
    [
        (THREE_AXES, "1f1b"),
        exhaustive(THREE_AXES, "gpipe"),
        exhaustive(THREE_AXES, "interleaved"),
        exhaustive({"fsdp": 2, "context": 2, "stage": 2}, "1f1b"),
        exhaustive({"fsdp": 2, "context": 2, "tensor": 2}, "1f1b"),
    ],
    ids=str,
)
def test_a_gpt_with_dropout_has_the_gradients_of_one_device(mesh, schedule):
    expected = parallel_gpt_on_one_device()
    result = step_of(run_step_of(parallel_gpt.GPTConfig(), mesh, schedule), token_batch(), True)
    assert_same(result, expected.metrics["loss"], expected.gradients)
    assert result.evaluated == pytest.approx(expected.evaluated, rel=2e-5)
    assert abs(expected.evaluated - expected.metrics["loss"]) > 1e-3  # dropout was on


@pytest.mark.parametrize(
    ("mesh", "schedule"),
    [
        ({"stage": 2}, "gpipe"),
        *(exhaustive(THREE_AXES, schedule) for schedule in ("interleaved", "gpipe", "1f1b")),
    ],
    ids=str,
)
def test_an_unedited_gpt_equals_plain_flax(mesh, schedule):
    config, batch = gpt.GPTConfig(dropout=0.0), token_batch()
    single = run_step_of(config, mesh, schedule, blocks="blocks", rules=RULES)
    columns = "tensor" if "tensor" in mesh else None
    assert specs(single)["blocks.up.kernel"][-3:] == ("stage", None, columns)
    result = step_of(single, batch)
    plain = config.build(TOKENS, nnx.Rngs(0))
    assert_same(result, *in_plain_flax(plain, result.parameters, batch, ("blocks",)))


class Mixer(nnx.Module):
    def __init__(self, rngs, hidden=WIDTH, gain=1.0):
        self.linear = nnx.Linear(WIDTH, hidden, rngs=rngs)
        self.table = jnp.linspace(0.5, 1.5, WIDTH)
        self.activation, self.gain = lambda x: jnp.tanh(x), gain

    def __call__(self, x, mask=1.0, condition=0.0):
        x = x / jnp.linalg.norm(x, axis=-1, keepdims=True)  # not finite for zeros
        mixed = jnp.cumsum(self.linear(x) * mask, axis=1) * self.table
        return x + self.gain * self.activation(mixed + condition)


class Encoder(nnx.Module):
    def __init__(self, layers):
        self.layers = layers


class Classifier(nnx.Module):
    """A model whose blocks get a mask and a learned argument. The head pools the tokens, and reads
    the input."""

    def __init__(self, rngs, container=nnx.List, run=None, make=lambda rngs, _: Mixer(rngs)):
        self.embed = nnx.Embed(VOCABULARY, WIDTH, rngs=rngs)
        self.condition = nnx.Linear(WIDTH, WIDTH, rngs=rngs)
        self.encoder = Encoder(container([make(rngs, number) for number in range(4)]))
        self.head = nnx.Linear(WIDTH, VOCABULARY, rngs=rngs)
        self.run = run or loop

    def __call__(self, tokens):
        start = self.embed(tokens)
        x = self.run(self, start, (tokens > 0)[..., None], self.condition(start[:, :1]))
        return self.head(jnp.mean(x + start, axis=1))


def loop(model, x, mask, condition):
    for block in model.encoder.layers:
        x = block(x, mask, condition=condition)
    return x


def at_once(model, x, *arguments):
    return model.encoder.layers(x, *arguments)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("mesh", "schedule"),
    [
        ({"stage": 2, "data": 2}, "1f1b"),
        exhaustive({"stage": 2, "data": 2}, "gpipe"),
        exhaustive({"stage": 2, "data": 2}, "interleaved"),
        exhaustive({"stage": 2, "fsdp": 2}, "1f1b"),
        ({}, "1f1b"),
    ],
    ids=str,
)
def test_masks_learned_arguments_and_skip_connections_equal_plain_flax(mesh, schedule):
    batch = token_batch(12, per_token=False)  # 3 rows in a microbatch do not divide over 2 stages
    result = step_of(run_step_of(Built(Classifier), mesh, schedule, blocks="encoder.layers"), batch)
    plain = Classifier(nnx.Rngs(0))
    assert_same(result, *in_plain_flax(plain, result.parameters, batch, ("encoder", "layers")))


def with_a_penalty(model, x, *arguments):
    squares = sum(jnp.sum(block.linear.kernel[...] ** 2) for block in model.encoder.layers)
    return loop(model, x, *arguments) * (1 + 0.01 * squares)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("run", "make"),
    [
        ("collected", lambda rngs, number: Mixer(rngs, gain=1 / (1 + number))),
        exhaustive("between", lambda rngs, _: Mixer(rngs)),
        exhaustive("numbered", lambda rngs, _: Mixer(rngs)),
        exhaustive("with_a_penalty", lambda rngs, _: Mixer(rngs)),
        exhaustive("in_remat", lambda rngs, _: Mixer(rngs)),
    ],
)
def test_a_loop_over_a_list_may_use_the_values_between_blocks(run, make):
    model = Built(lambda rngs: Classifier(rngs, run=globals()[run], make=make))
    batch = token_batch(per_token=False)
    result = step_of(run_step_of(model, {"stage": 2}, "gpipe", blocks="encoder.layers"), batch)
    plain = model.build(TOKENS, nnx.Rngs(0))
    assert_same(result, *in_plain_flax(plain, result.parameters, batch, ("encoder", "layers")))


def in_remat(model, x, mask, condition):
    return nnx.remat(loop)(model, x, mask, condition)


@pytest.mark.exhaustive
def test_a_sequential_can_be_named():
    def make(rngs):
        return Classifier(
            rngs, lambda blocks: nnx.Sequential(*blocks), lambda m, x, *_: at_once(m, x)
        )

    batch = token_batch(per_token=False)
    result = step_of(
        run_step_of(Built(make), {"stage": 2}, "gpipe", blocks="encoder/layers"), batch
    )
    plain = make(nnx.Rngs(0))
    assert_same(result, *in_plain_flax(plain, result.parameters, batch, ("encoder", "layers")))


class Noisy(Classifier):
    """Adds noise before the blocks, and removes it after them."""

    def __init__(self, rngs, scale):
        super().__init__(rngs, Blocks)
        self.rngs, self.scale = rngs.fork(), scale

    def __call__(self, tokens):
        x = self.embed(tokens)
        noise = self.scale * jax.random.normal(self.rngs.noise(), x.shape)
        return self.head(jnp.mean(self.encoder.layers(x + noise) - noise, axis=1))


class Shift(nnx.Module):
    def __init__(self, rngs):
        self.shift = nnx.Param(jax.random.normal(rngs.params(), (WIDTH,)))

    def __call__(self, x):
        return x + self.shift[...]


@pytest.mark.exhaustive
def test_the_head_sees_the_noise_that_the_blocks_saw():
    def make(scale):
        def build(rngs):
            model = Noisy(rngs, scale)
            model.encoder.layers = Blocks([Shift(rngs) for _ in range(2)])
            return model

        return Built(build)

    batch = token_batch(per_token=False)
    expected = step_of(run_step_of(make(0.0)), batch)
    result = step_of(run_step_of(make(1.0), {"stage": 2}), batch)
    assert_same(result, expected.metrics["loss"], expected.gradients)


class Counting(nnx.Module):
    def __init__(self, rngs):
        self.norm = nnx.BatchNorm(WIDTH, rngs=rngs)
        self.dropout = nnx.Dropout(0.5)

    def __call__(self, x, number=0, rngs=None):
        x = self.norm(x) + number
        return x if rngs is None else self.dropout(x, rngs=rngs)


def test_blocks_update_statistics_as_a_list_does():
    rngs, x = nnx.Rngs(0), jax.random.normal(jax.random.key(0), (6, WIDTH))
    listed = [Counting(rngs) for _ in range(3)]
    blocks, looped = Blocks(listed), Blocks(listed)
    expected, in_loop = x, x
    for number, block in enumerate(listed):
        expected, in_loop = block(expected, number), looped[number](in_loop, number)
    means = np.stack([block.norm.mean[...] for block in listed])
    for module, result in ((blocks, blocks(x, LayerNumber())), (looped, in_loop)):
        np.testing.assert_allclose(result, expected, atol=1e-5)
        np.testing.assert_allclose(module.norm.mean[...], means, atol=1e-6)
    assert np.abs(means[2]).min() > 1e-3


@pytest.mark.parametrize("source", ["argument", "shared attribute"])
def test_each_block_and_each_call_has_its_own_random_numbers(source):
    class Drawing(nnx.Module):
        def __init__(self, rngs):
            self.rngs = rngs

        def __call__(self, x, number, rngs):
            rngs = rngs if source == "argument" else self.rngs
            return x.at[number].set(jax.random.uniform(rngs()))

    rngs = nnx.Rngs(0)
    blocks = Blocks([Drawing(rngs) for _ in range(3)])
    drawn = [blocks(jnp.zeros(3), LayerNumber(), rngs) for _ in range(2)]
    assert len(np.unique(drawn)) == 6


def between(model, x, mask, condition):
    for block in model.encoder.layers:
        x = 2 * block(x)
    return x


def collected(model, x, *_):
    outputs = [x := block(x) for block in model.encoder.layers]
    return jnp.mean(jnp.stack(outputs), axis=0)


def numbered(model, x, *_):
    for number, block in enumerate(model.encoder.layers):
        x = block(x, condition=number)
    return x


def time_first(model, x, *_):
    return at_once(model, x[:, :3].swapaxes(0, 1)).swapaxes(0, 1)[:, :1]


def at_once_in_remat(model, x, *arguments):
    return nnx.remat(at_once)(model, x, *arguments)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "run", [collected, *map(exhaustive, (between, numbered, time_first, at_once_in_remat))]
)
def test_blocks_on_stages_may_be_called_in_any_way(run):
    model, batch = Built(lambda rngs: Classifier(rngs, Blocks, run)), token_batch(per_token=False)
    alone = run_step_of(model)
    expected, result = step_of(alone, batch), step_of(run_step_of(model, {"stage": 2}), batch)
    assert_same(result, expected.metrics["loss"], expected.gradients)


@pytest.mark.exhaustive
def test_a_loop_over_blocks_on_stages_updates_the_statistics_of_each():
    model = Built(lambda rngs: Classifier(rngs, Blocks, numbered_rows, lambda r, _: Counting(r)))

    def buffers_on(mesh):
        single = run_step_of(model, mesh)
        single.passes = replace(single.passes, microbatches=2)
        with jax.set_mesh(single.mesh):
            state, _ = single.jit(single.update)(single.init(), token_batch(per_token=False))
        return jax.device_get(state.buffers)

    expected = buffers_on({})
    assert np.abs(expected["encoder"]["layers"]["norm"]["mean"]).min() > 0
    jax.tree.map(partial(np.testing.assert_allclose, atol=1e-6), buffers_on({"stage": 2}), expected)


def numbered_rows(model, x, *_):
    for number, block in enumerate(model.encoder.layers):
        x = jnp.sin(block(x, number))
    return x


def shared(rngs, number, first=[]):  # noqa: B006
    first[:] = first if number else [Mixer(rngs)]
    return first[0]


class Caching(Shift):
    def __call__(self, x, cache):
        cache.set_value(x)
        return super().__call__(x)


class Sowing(Shift):
    def __call__(self, x):
        self.sow(nnx.Intermediate, "penalty", jnp.sum(x))
        return super().__call__(x)


MISTAKES = {
    "sow": (
        {"make": lambda rngs, _: Sowing(rngs), "run": lambda m, x, *_: at_once(m, x)},
        "creates the variable penalty",
    ),
    "shapes": (
        {"make": lambda rngs, number: Mixer(rngs, WIDTH + (number == 2))},
        r"unequal: blocks.2.linear.\w+ is float32\[.*9\], but blocks.0.linear",
    ),
    "settings": (
        {"make": lambda rngs, number: Mixer(rngs, gain=1 / (1 + number))},
        r"blocks.1.gain is 0.5, but blocks.0.gain is 1.0",
    ),
    "classes": (
        {"make": lambda rngs, number: Shift(rngs) if number == 3 else Mixer(rngs)},
        r"unequal: blocks.3",
    ),
    "shared": ({"make": shared}, r"several blocks share blocks.0.linear"),
    "count": (
        {"container": lambda blocks: nnx.List(blocks[:1])},
        r"encoder.layers has 1 blocks, too few for 2 stages: use 2 blocks or more",
    ),
    "unused": ({"run": lambda model, x, *_: x}, "does not depend on block 0 of encoder.layers"),
    "order": ({"run": lambda m, x, *_: m.encoder.layers[-1](x)}, "does not depend on block 0"),
    "twice": (
        {"run": lambda m, x, *_: at_once(m, at_once(m, x))},
        "uses block 0 of encoder.layers after block 3",
    ),
    "type": (
        {"run": lambda m, x, *_: at_once(m, x.astype(jnp.bfloat16))},
        r"receives bfloat16\[.*\] but returns float32",
    ),
    "parameters": (
        {"run": lambda m, x, *_: at_once(m, x) + jnp.sum(m.encoder.layers.linear.bias.get_value())},
        "reads parameters of encoder.layers outside",
    ),
    "cache": (
        {
            "make": lambda rngs, _: Caching(rngs),
            "run": lambda m, x, *_: at_once(m, x, nnx.Cache(x)),
        },
        "changes a variable that is not its own",
    ),
    "shapes in a list": (
        {"container": nnx.List, "make": lambda rngs, number: Mixer(rngs, WIDTH + (number == 2))},
        r"unequal: encoder.layers.2.linear.\w+ is float32\[.*9\], but encoder.layers.0.linear",
    ),
    "shared in a list": ({"container": nnx.List, "make": shared}, "several blocks share"),
    "unused in a list": (
        {"container": nnx.List, "run": lambda m, x, *_: m.encoder.layers[0](x)},
        "does not depend on block 1 of encoder.layers",
    ),
    "twice in a list": (
        {"container": nnx.List, "run": lambda m, x, *rest: loop(m, loop(m, x, *rest), *rest)},
        "uses block 0 of encoder.layers after block 3",
    ),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_is_explained_with_its_line_before_the_first_step(mistake):
    settings, message = MISTAKES[mistake]
    model = Built(lambda rngs: Classifier(rngs, **{"container": Blocks} | settings))
    with pytest.raises(UserError, match=rf"test_pipelines\.py:\d+: .*{message}"):
        single = run_step_of(model, {"stage": 2}, blocks="encoder.layers")
        trace(single, token_batch(per_token=False))


def test_the_blocks_of_a_pipeline_must_be_known():
    def with_two(rngs):
        model = Classifier(rngs, Blocks, lambda m, x, *_: m.second(at_once(m, x)))
        model.second = Blocks([Shift(rngs) for _ in range(3)])
        return model

    with pytest.raises(UserError, match=r"does not use `stage`.*--pipeline\.blocks"):
        run_step_of(Built(Classifier), {"stage": 2})
    with pytest.raises(UserError, match=r"head is no list of blocks.*one of encoder\.layers"):
        run_step_of(Built(Classifier), {"stage": 2}, blocks="head")
    with pytest.raises(UserError, match=r"has encoder\.layers and second: choose one"):
        run_step_of(Built(with_two), {"stage": 2})
    chosen = run_step_of(Built(with_two), {"stage": 2}, blocks="encoder.layers")
    assert specs(chosen)["second.shift"] == (None, None)
    assert specs(chosen)["encoder.layers.linear.bias"] == ("stage", None)
    trace(chosen, token_batch(per_token=False))
