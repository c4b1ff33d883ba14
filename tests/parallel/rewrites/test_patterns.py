"""`PatternGraph.replace` guards a new rewrite against the mistakes that are easy to make."""

import jax
import jax.numpy as jnp
import pytest

from research.parallel.jaxprs.rewriting import call_rewritten
from research.parallel.rewrites.patterns import replacing


def without_double_negation(function, new=lambda x: x):
    def find(graph, first):
        second = next(iter(graph.readers[first.outvars[0]]), None)
        if second is None or {first.primitive.name, second.primitive.name} != {"neg"}:
            return None
        return lambda: graph.replace([first, second], new, first.invars, second.outvars) or "ends"

    notes = []
    rewrite = replacing("a double negation", find, notes)
    result = jax.jit(lambda x: call_rewritten(lambda: function(x), rewrite))(jnp.arange(3.0))
    return result.tolist(), [note.text for note in notes]


def twice(x):
    return jax.lax.neg(jax.lax.neg(x)) + 1


def test_a_replacement_may_return_its_input():
    assert without_double_negation(twice) == ([1, 2, 3], ["a double negation ends"])


def test_a_pattern_stays_if_an_intermediate_result_has_another_reader():
    def function(x):
        negative = jax.lax.neg(x)
        return jax.lax.neg(negative) * negative

    result, [note] = without_double_negation(function)
    assert result == [0, -1, -4] and "something else reads" in note


def test_a_replacement_with_another_shape_is_an_error():
    with pytest.raises(TypeError, match=r"returns \['float32\[1\]'\], but the pattern has"):
        without_double_negation(twice, new=lambda x: x[:1])
