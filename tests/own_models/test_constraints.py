"""A model's own sharding constraints, written for another mesh, become those of ours."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen, nnx
from jax.lax import with_sharding_constraint as imported_by_name
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from research.errors import UserError
from research.parallel.jaxprs.rewriting import equations_of
from research.recipe.evaluation.one_model import (
    evaluated_totals,
)
from tests.own_models.axes import (
    VOCABULARY,
    Built,
    assert_same,
    in_plain_flax,
    run_step_of,
    step_of,
    token_batch,
)

HIDDEN = 6  # no other array has this size


class Constrained(nnx.Module):
    def __init__(self, rngs, constrain):
        self.embed = nnx.Embed(VOCABULARY, HIDDEN, rngs=rngs)
        self.blocks = nnx.List([nnx.Linear(HIDDEN, HIDDEN, rngs=rngs) for _ in range(2)])
        self.constrain = constrain

    def __call__(self, tokens):
        x = self.constrain(self.embed(tokens))
        for block in self.blocks:
            x = block(x)
        return self.embed.attend(jnp.tanh(x))


def run_step_with(constrain, mesh, **options):
    model = Built(lambda rngs: Constrained(rngs, constrain))
    return run_step_of(model, mesh, rules={"embedding": ("tensor", None)}, **options)


def own_mesh():
    return Mesh(np.array(jax.devices()[:1]).reshape(1, 1), ("batch", "model"))


SPLIT = P(("data", "fsdp"), None, "tensor")
STYLES = {
    "spec": (lambda x: jax.lax.with_sharding_constraint(x, P("data", None, "model")), SPLIT, {}),
    "own mesh": (
        lambda x: imported_by_name(x, NamedSharding(own_mesh(), P("batch", None, "model"))),
        SPLIT,
        {},
    ),
    "tree": (lambda x: imported_by_name((x, x), (P("data", None, "model"), None))[0], SPLIT, {}),
    "logical": (lambda x: linen.with_logical_constraint(x, ("batch", "length", "mlp")), SPLIT, {}),
    "Flax's rules": (
        lambda x: linen.with_logical_constraint(
            x, ("b", None, "h"), [("b", "data"), ("h", "model")]
        ),
        SPLIT,
        {},
    ),
    "stated": (lambda x: imported_by_name(x, P("data", None, "wide")), SPLIT, {"wide": "tensor"}),
    "unknown": (
        lambda x: imported_by_name(x, P("rows", None, "model")),
        P(P.UNCONSTRAINED, None, "tensor"),
        {},
    ),
}


@pytest.mark.parametrize("style", STYLES)
def test_a_constraint_names_our_axes(style):
    constrain, expected, axes = STYLES[style]
    single = run_step_with(constrain, {"data": 2, "fsdp": 2, "tensor": 2}, axes=axes)
    state = single.abstract_state
    with jax.set_mesh(single.mesh):
        traced = jax.make_jaxpr(partial(evaluated_totals, single))(
            state.parameters, state.buffers, token_batch()
        )
    found = [
        equation.params["sharding"].spec
        for equation in equations_of(traced.jaxpr)
        if equation.primitive.name == "sharding_constraint"
        and equation.outvars[0].aval.shape[-1] == HIDDEN
    ]
    # Ours follow the lookup, surround both blocks, and precede the head.
    ours = P(("data", "fsdp"), P.UNCONSTRAINED, P.UNCONSTRAINED)
    assert found == [ours, expected, *[ours] * 5]


@pytest.mark.exhaustive
def test_a_constraint_in_a_pipeline_changes_no_number():
    mesh, batch = {"data": 2, "tensor": 2, "stage": 2}, token_batch()
    result = step_of(
        run_step_with(STYLES["spec"][0], mesh, schedule="gpipe", blocks="blocks"), batch
    )
    plain = Constrained(nnx.Rngs(0), lambda x: x)
    assert_same(result, *in_plain_flax(plain, result.parameters, batch, ("blocks",)))


def test_too_many_names_are_explained():
    single = run_step_with(lambda x: imported_by_name(x, P("data", None, None, "model")), {})
    with pytest.raises(UserError, match=r"names 4 dimensions, but its array \[2, 8, 6\] has 3"):
        single.built.outputs()


def test_jax_is_unchanged_outside_of_a_model():
    single = run_step_with(STYLES["spec"][0], {"tensor": 2})
    with jax.set_mesh(single.mesh), pytest.raises(ValueError, match="model"):
        jax.eval_shape(STYLES["spec"][0], jnp.zeros((2, 2, 2)))


def test_the_functions_of_jax_are_restored_also_after_an_error():
    def functions():
        return jax.lax.with_sharding_constraint, imported_by_name, linen.with_logical_constraint

    run_step_with(STYLES["spec"][0], {"tensor": 2}).built.outputs()
    with pytest.raises(ZeroDivisionError):
        run_step_with(lambda x: 1 / 0, {}).built.outputs()
    assert not any(hasattr(function, "__wrapped__") for function in functions())
