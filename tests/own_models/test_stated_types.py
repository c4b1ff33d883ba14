"""`--compute.dtype bfloat16` keeps a model's parameters, and the types that it states."""

from dataclasses import replace
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen, nnx

from research import ComputeConfig
from research.errors import UserError
from research.models.wrapping.effects import place_of_rounded_positions
from research.models.wrapping.tracing import outputs_of
from research.parallel.jaxprs.rewriting import equations_of
from research.recipe.evaluation.one_model import (
    evaluated_totals,
)
from research.recipe.findings import check_module, findings, unreached
from tests.own_models.axes import VOCABULARY, Built, run_step_of, token_batch, trace

MIXED, WIDTH = ComputeConfig(dtype="bfloat16"), 8


def mixed(make):
    return run_step_of(Built(make), compute=MIXED)


def forward_types(single):
    """Returns the type of each matmul in the forward pass, in order."""

    def call(state):
        module = single.built.structure.merge(state.parameters, state.buffers)
        keys = jax.random.split(jax.random.key(0), 16)
        return outputs_of(module, token_batch() | {"keys": keys})

    with jax.set_mesh(single.mesh):
        equations = equations_of(jax.make_jaxpr(call)(single.abstract_state).jaxpr)
    return [e.invars[1].aval.dtype.name for e in equations if e.primitive.name == "dot_general"]


class WithPositions(linen.Module):
    @linen.compact
    def __call__(self, tokens):
        x = linen.Embed(VOCABULARY, WIDTH)(tokens)
        last = self.variable("seen", "last", jnp.zeros, x.shape[1:], x.dtype)
        if self.is_mutable_collection("seen"):
            last.value = x[0]
        x += self.param("positions", linen.initializers.normal(1.0), x.shape[1:], x.dtype)
        return linen.Dense(VOCABULARY)(x)


@pytest.mark.exhaustive
def test_variables_in_the_type_of_the_activations_start_and_stay_as_in_float32():
    wide, narrow = run_step_of(Built(lambda _: WithPositions())), mixed(lambda _: WithPositions())
    expected, found = ((s.parameters, s.buffers) for s in (wide.init(), narrow.init()))
    jax.tree.map(lambda *two: np.testing.assert_array_equal(*two, strict=True), found, expected)
    with jax.set_mesh(narrow.mesh):
        state, _ = narrow.jit(narrow.update).eval_shape(narrow.abstract_state, token_batch())
    assert state.buffers["last"].dtype == jnp.float32
    assert forward_types(narrow) == ["bfloat16"]


class LinenNet(linen.Module):
    others: Any
    head: Any

    @linen.compact
    def __call__(self, tokens):
        x = linen.Embed(VOCABULARY, WIDTH, dtype=self.others)(tokens)
        x = linen.Dense(WIDTH, dtype=self.others)(x) * jnp.ones(WIDTH)  # float32 again
        return linen.Dense(VOCABULARY, name="head", **dict(self.head))(x)


class Net(nnx.Module):
    def __init__(self, others, head, rngs):
        self.embed = nnx.Embed(VOCABULARY, WIDTH, dtype=others, rngs=rngs)
        self.hidden = nnx.Linear(WIDTH, WIDTH, dtype=others, rngs=rngs)
        self.head = nnx.Linear(WIDTH, VOCABULARY, rngs=rngs, **dict(head))

    def __call__(self, tokens):
        return self.head(self.hidden(self.embed(tokens)) * jnp.ones(WIDTH))


NETS = {"linen": lambda others, head, _: LinenNet(others, head), "nnx": Net}


@pytest.mark.parametrize("api", NETS)
@pytest.mark.parametrize("stated", [("dtype", jnp.float32), ("precision", "highest")], ids=str)
def test_a_layer_keeps_what_only_it_states(api, stated):
    single = mixed(lambda rngs: NETS[api](None, (stated,), rngs))
    assert forward_types(single) == ["bfloat16", "float32"]
    [sentence] = unreached(single)
    assert "leaves 1 matmuls in float32" in sentence and "test_stated_types.py" in sentence


@pytest.mark.parametrize("api", NETS)
def test_the_float32_of_all_layers_is_overridden_and_named(api):
    single = mixed(lambda rngs: NETS[api](jnp.float32, (("dtype", jnp.float32),), rngs))
    assert forward_types(single) == ["bfloat16", "bfloat16"]
    [sentence] = unreached(single)
    assert "overrides the float32" in sentence and "head" in sentence


@pytest.mark.parametrize(("stated", "expected"), [(None, "bfloat16"), (jnp.float32, "float32")])
def test_a_tied_head_keeps_only_a_stated_type(stated, expected):
    class Tied(Net):
        def __call__(self, tokens):
            return self.embed.attend(self.hidden(self.embed(tokens)) * jnp.ones(WIDTH))

    def make(rngs):
        model = Tied(None, (), rngs)
        model.embed = nnx.Embed(VOCABULARY, WIDTH, dtype=stated, rngs=rngs)
        return model

    assert forward_types(mixed(make)) == ["bfloat16", expected]


class WithKernel(linen.Module):
    """Refuses float32 as cuDNN's attention does, and counts 300 positions in the type it gets."""

    @linen.compact
    def __call__(self, tokens):
        x = linen.Embed(VOCABULARY, WIDTH)(tokens)
        if x.dtype == jnp.float32:
            raise NotImplementedError("only 16 bits")
        return linen.Dense(VOCABULARY)(x + jnp.arange(300, dtype=x.dtype)[-WIDTH:])


def test_a_model_that_needs_16_bits_traces_and_its_rounded_positions_are_refused():
    trace(single := mixed(lambda _: WithKernel()), token_batch())
    with pytest.raises(UserError, match=r"test_stated_types\.py.* positions or angles in bfloat16"):
        check_module(single)


@pytest.mark.parametrize(
    ("function", "is_rounded"),
    [
        (lambda x: jnp.cos(jnp.einsum("i,j->ij", jnp.arange(8, dtype=x.dtype), x[0])), True),
        (lambda x: jnp.cos(jnp.outer(jnp.arange(8.0), x[0])).astype(x.dtype), False),
        (lambda x: jnp.sin(x @ x), False),
        (lambda x: jax.lax.broadcasted_iota(x.dtype, (64, 64), 0), False),
    ],
)
def test_only_rounded_positions_and_their_angles_count(function, is_rounded):
    program = jax.make_jaxpr(function)(jnp.ones((8, 8), jnp.bfloat16))
    assert bool(place_of_rounded_positions([*equations_of(program.jaxpr)])) == is_rounded


class Projection(nnx.Module):
    def __init__(self, rngs, columns=WIDTH, dtype=None):
        self.w, self.dtype = nnx.Param(jax.random.normal(rngs.params(), (WIDTH, columns))), dtype

    def project(self, x):
        return jnp.einsum("bti,io->bto", x, self.w[...])

    def __call__(self, x):
        return jnp.tanh(self.project(x))


class OwnNet(nnx.Module):
    def __init__(self, rngs):
        self.table = nnx.Param(jax.random.normal(rngs.params(), (VOCABULARY, WIDTH)))
        self.layers = nnx.List([Projection(rngs), Projection(rngs)])
        self.head = Projection(rngs, VOCABULARY, jnp.float32)

    def __call__(self, tokens):
        x = self.table[...][tokens]
        for layer in self.layers:
            x = layer(x)
        return self.head.project(x)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, ["bfloat16", "bfloat16", "float32"]),
        ({"scan": True}, ["bfloat16", "float32"]),  # both blocks are of one kind
        ({"own_matmuls": False}, ["float32"] * 3),
    ],
    ids=str,
)
def test_own_matmuls_are_narrow_except_in_a_layer_that_states_float32(settings, expected):
    blocks = "layers" if "scan" in settings else None
    single = run_step_of(Built(OwnNet), blocks=blocks, compute=replace(MIXED, **settings))
    state = single.abstract_state
    with jax.set_mesh(single.mesh):
        traced = jax.make_jaxpr(partial(evaluated_totals, single))(
            state.parameters, state.buffers, token_batch()
        )
    matmuls = (e for e in equations_of(traced.jaxpr) if e.primitive.name == "dot_general")
    assert [each.invars[1].aval.dtype.name for each in matmuls] == expected
    assert (__file__ in findings(single).get("rewritten", "")) == ("bfloat16" in expected)
