"""Each rule of the table holds for its primitive: parts of a factor give the whole result."""

from functools import partial, reduce

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.extend.core import Literal

from research.parallel.dimensions import rules
from research.parallel.dimensions.execution import run
from research.parallel.dimensions.rules import RULES, Reduction, rule_of
from research.parallel.dimensions.splits import Split, divide
from research.parallel.dimensions.steps import Part, Program, Step, Value
from research.parallel.jaxprs.tracing import make_jaxpr

RANDOM = np.random.default_rng(0)
X, Y = (RANDOM.normal(size=(4, 6, 2)).astype("f4") for _ in range(2))
SQUARE = RANDOM.normal(size=(2, 3, 3)).astype("f4") + 4 * np.eye(3, dtype="f4")
INDEX = RANDOM.integers(0, 4, (4, 2)).astype("i4")
KEY = jax.random.key(0)
KEYS = jax.random.split(KEY, 2)
COMBINE = {Reduction.SUM: np.add, Reduction.MAX: np.maximum, Reduction.MIN: np.minimum}


def pooled(x, start=-np.inf, combine=lax.max):
    return lax.reduce_window(x, np.float32(start), combine, (1, 2, 1), (1, 2, 1), "VALID")


def mapped(function):
    return jax.vmap(function)


CALLS = {
    "approx_top_k": [(partial(lax.approx_max_k, k=2, reduction_dimension=1), X)],
    "argmax": [(partial(jnp.argmax, axis=1), X)],
    "argmin": [(partial(jnp.argmin, axis=0), X)],
    "bitcast_convert_type": [(partial(lax.bitcast_convert_type, new_dtype="u1"), X)],
    "broadcast_in_dim": [(lambda x: lax.broadcast_in_dim(x, (2, 4, 6, 2), (1, 2, 3)), X[:, :1])],
    "cholesky": [(lambda a: lax.linalg.cholesky(a @ a.mT), SQUARE)],
    "concatenate": [(lambda x, y: jnp.concatenate([x, y]), X, Y[:2])],
    "conv_general_dilated": [
        (lambda x, w: lax.conv(x, w, (1,), "SAME"), X, Y[:2]),
        (
            partial(
                lax.conv_general_dilated, window_strides=(1,), padding="SAME", feature_group_count=3
            ),
            X,
            Y.reshape(12, 2, 2),
        ),
    ],
    **{name: [(partial(getattr(lax, name), axis=1), X)] for name in rules.CUMULATIVE},
    "device_put": [(jax.device_put, X)],
    "dot_general": [(partial(jnp.einsum, "ibk,jbk->bij"), X, Y[:2])],
    "dynamic_slice": [(lambda x, i: lax.dynamic_slice(x, (i, i, i), (4, 2, 2)), X, np.int32(1))],
    "dynamic_update_slice": [
        (lambda x, y, i: lax.dynamic_update_slice(x, y, (i, i, i)), X, Y[:, :2], np.int32(1))
    ],
    "eigh": [(lax.linalg.eigh, SQUARE)],
    "fft": [(jnp.fft.rfft2, X)],
    "gather": [
        (lambda x, i: x[i], X, INDEX),
        (lambda x, i: x[:, i, :1], X, INDEX),
        (mapped(lambda x, i: x[i]), X, INDEX),
    ],
    "iota": [(lambda: lax.broadcasted_iota("i4", (4, 6), 1),)],
    "lu": [(lax.linalg.lu, SQUARE)],
    "mul": [(lax.mul, X, Y[:, :1]), (lax.mul, X, np.float32(2))],
    "optimization_barrier": [(lambda x, y: lax.optimization_barrier((x, y)), X, INDEX)],
    "pad": [(lambda x: lax.pad(x, np.float32(1), ((2, 4, 0), (-3, 0, 0), (0, 0, 1))), X)],
    "qr": [(lax.linalg.qr, SQUARE)],
    "ragged_dot_general": [(lax.ragged_dot, X[..., 0], Y[:2], np.int32([1, 3]))],
    "random_bits": [
        (partial(jax.random.bits, shape=(2, 4, 3)), KEY),
        (mapped(partial(jax.random.bits, shape=(4,), dtype="u1")), KEYS),
    ],
    "random_fold_in": [(mapped(jax.random.fold_in), KEYS, INDEX[0])],
    "random_gamma": [(jax.random.gamma, KEY, abs(X[0, :2]) + 1)],
    "random_split": [(partial(jax.random.split, num=(2, 3)), KEY)],
    "random_unwrap": [(jax.random.key_data, KEYS)],
    "random_wrap": [(jax.random.wrap_key_data, INDEX.astype("u4"))],
    "reduce": [(lambda x: lax.reduce(x, np.float32(0), jnp.hypot, (1,)), X)],
    "reduce_and": [(partial(lax.reduce_and, axes=(1,)), X > -1)],
    "reduce_max": [(partial(jnp.max, axis=(0, 2)), X)],
    "reduce_min": [(partial(jnp.min, axis=1), X)],
    "reduce_or": [(partial(lax.reduce_or, axes=(0,)), x) for x in (X > 1, INDEX)],
    "reduce_prod": [(partial(jnp.prod, axis=1), X)],
    "reduce_sum": [(partial(jnp.sum, axis=(0, 1)), X)],
    "reduce_window": [(partial(pooled, start=0, combine=jnp.hypot), X)],
    "reduce_window_max": [(pooled, X)],
    "reduce_window_min": [(partial(pooled, start=np.inf, combine=lax.min), X)],
    "reduce_window_sum": [(partial(pooled, start=0, combine=lax.add), X)],
    "reduce_xor": [(partial(lax.reduce_xor, axes=(1,)), INDEX)],
    "reshape": [
        *((partial(jnp.reshape, shape=shape), X) for shape in ((24, 2), (2, 2, 12), (6, 1, 4, 2))),
        (partial(lax.reshape, new_sizes=(8, 6), dimensions=(2, 0, 1)), X),
    ],
    "rev": [(partial(jnp.flip, axis=1), X)],
    "scatter": [(mapped(lambda x, i, y: x.at[i].set(y)), X, INDEX[:, 0], Y[:, 0])],
    **{
        f"scatter-{name}": [(lambda x, i, y, m=method: getattr(x.at[i], m)(y), X, INDEX[:, 0], Y)]
        for name, method in (
            *(("add", "add"), ("max", "max"), ("min", "min")),
            *(("mul", "multiply"), ("sub", "subtract")),
        )
    },
    "select_and_gather_add": [(lambda x, y: jax.jvp(pooled, (x,), (y,)), X, Y)],
    "select_and_scatter_add": [(jax.grad(lambda x: (pooled(x) ** 2).sum()), X)],
    "select_n": [(lax.select, X > 0, X, Y)],
    "slice": [(lambda x: lax.slice(x, (2, 0, 0), (4, 6, 2), (1, 2, 1)), X)],
    "sort": [(lambda x, y: lax.sort((x, y), dimension=1), X, Y)],
    "split": [(partial(lax.split, sizes=(2, 4), axis=1), X)],
    "squeeze": [(jnp.squeeze, X[:, :1])],
    "stack": [(lambda x, y: jnp.stack([x, y], 1), X, Y)],
    "svd": [(lax.linalg.svd, SQUARE)],
    "tile": [(partial(jnp.tile, reps=(2, 1, 3)), X)],
    "top_k": [(partial(lax.top_k, k=2, axis=1), X)],
    "random_poisson": [(mapped(jax.random.poisson), KEYS, 20 * abs(X[:2]))],
    "transpose": [(partial(jnp.transpose, axes=(2, 0, 1)), X)],
    "triangular_solve": [(lax.linalg.triangular_solve, SQUARE, SQUARE[::-1])],
    "unstack": [(partial(jnp.unstack, axis=2), X)],
}


def equation_of(name, function, *arguments):
    """Returns the last equation with this primitive, and the values of its operands."""
    with jax.disable_jit():
        program = make_jaxpr(function)(*arguments)
    equation = [each for each in program.eqns if each.primitive.name == name][-1]
    earlier = program.eqns[: program.eqns.index(equation)]
    jaxpr = program.jaxpr.replace(eqns=earlier, outvars=equation.invars)
    return equation, jax.jit(partial(jax.core.eval_jaxpr, jaxpr, program.consts))(*arguments)


def as_numbers(array):
    is_key = jnp.issubdtype(array.dtype, jax.dtypes.prng_key)
    return np.asarray(jax.random.key_data(array) if is_key else array)


def rows_of(array, split, rows, count):
    """Selects rows as the docstring of `Split` says."""
    is_own = np.isin(np.arange(array.shape[split.axis]) // split.stride % count, rows)
    return array[(slice(None),) * split.axis + (np.flatnonzero(is_own),)]


def proven_splits(equation):
    """Yields each way in which the table lets the equation run on parts of a factor."""
    rule, seen = rule_of(equation), set()
    for side, arrays in ("operands", rule.operands), ("results", rule.results):
        for number, dimensions in enumerate(arrays):
            for axis, dimension in enumerate(dimensions):
                stride = 1
                for factor in reversed(dimension):
                    if factor.size > 1 and not factor.is_whole and factor not in seen:
                        seen.add(factor)
                        splits = [None] * number + [Split(axis, stride)]
                        yield factor.size, divide(equation, factor.size, **{side: splits})
                    stride *= factor.size


def check(name, function, *arguments, must_divide=True):
    equation, operands = equation_of(name, function, *arguments)
    variables = [Value(atom, None) for atom in equation.invars if not isinstance(atom, Literal)]
    pairs = zip(operands, equation.invars, strict=True)
    values = [x for x, atom in pairs if not isinstance(atom, Literal)]

    def computed(step, part):
        return run(Program(variables, [step], step.writes, {}), values, part)

    ways = [*proven_splits(equation)]
    if not ways:
        assert not must_divide
        return

    def in_all_ways():
        results = [computed(Step.whole(equation), Part(1, 1, None))]
        for count, forms in ways:
            step = Step(equation, forms.operands, forms.results)
            parts = [jnp.asarray(rows) for rows in unequal_parts(count)]
            results.append([computed(step, Part(len(rows), count, rows)) for rows in parts])
        return results

    whole, *divided = jax.tree.map(as_numbers, jax.jit(in_all_ways)())
    for (count, forms), parts in zip(ways, divided, strict=True):
        for expected, form, *shares in zip(whole, forms.results, *parts, strict=True):
            if isinstance(form, Reduction):
                assert_close(reduce(COMBINE[form], shares), expected)
                continue
            for rows, share in zip(unequal_parts(count), shares, strict=True):
                assert_close(share, rows_of(expected, form, rows, count) if form else expected)


def unequal_parts(count):
    return [row for row in range(count) if row != 1], [1]


def assert_close(found, expected):
    """Sums of a few floats differ by their order. Integers and bits are equal."""
    assert found.shape == expected.shape
    tolerance = 1e-5 if np.issubdtype(expected.dtype, np.inexact) else 0
    np.testing.assert_allclose(found.astype(complex), expected.astype(complex), 0, tolerance)


@pytest.mark.slow_cases("random_gamma", "random_poisson")
@pytest.mark.quick_cases("random_bits", "reshape")
@pytest.mark.parametrize("name", CALLS)
def test_parts_of_each_factor_give_the_whole_result(name):
    for call in CALLS[name]:
        check(name, *call)


WITH_KEYS = {
    "random_bits": mapped(partial(jax.random.bits, shape=(2,))),
    "random_clone": jax.random.clone,
    "random_fold_in": lambda keys: mapped(jax.random.fold_in)(keys, jnp.arange(2)),
    "random_gamma": lambda keys: mapped(jax.random.gamma)(keys, abs(X[0, :2]) + 0.5),
    "random_poisson": lambda keys: mapped(jax.random.poisson)(keys, 20 * abs(X[0, :2])),
    "random_seed": lambda keys: mapped(partial(jax.random.key, impl=jax.random.key_impl(keys)))(
        INDEX[0]
    ),
    "random_split": mapped(jax.random.split),
    "random_unwrap": jax.random.key_data,
    "random_wrap": lambda keys: jax.random.wrap_key_data(
        jax.random.key_data(keys), impl=jax.random.key_impl(keys)
    ),
}
COUNTING = "threefry2x32", "threefry4x32", "philox2x32", "philox4x32"


@pytest.mark.parametrize(
    "generator",
    ["rbg", "unsafe_rbg", *(pytest.param(name, marks=pytest.mark.exhaustive) for name in COUNTING)],
)
def test_each_rule_of_keys_holds_with_each_generator(generator):
    assert {name for name in RULES if name.startswith("random_")} == {
        *WITH_KEYS,
        "random_gamma_grad",
    }
    try:
        keys = jax.random.split(jax.random.key(0, impl=generator))
    except ValueError:
        pytest.skip(f"this version of JAX has no {generator}")
    for name, function in WITH_KEYS.items():
        if name == "random_poisson" and (generator != "threefry2x32" or name not in CALLS):
            continue  # JAX has it for no other generator
        check(name, function, keys, must_divide=generator in COUNTING)


def test_every_rule_has_a_call():
    without_results = {"debug_callback", "debug_print"}
    only_on_gpus_or_newer = {*rules.CUDNN_ATTENTION, "random_poisson"}
    never_traced = {rules.MIXTURE}  # the law of padding runs it on parts
    others = without_results | only_on_gpus_or_newer | never_traced
    assert RULES.keys() - CALLS.keys() <= rules.ELEMENTWISE | others


def test_a_wrong_rule_is_noticed(monkeypatch):
    monkeypatch.setitem(RULES, "cumsum", RULES["mul"])
    with pytest.raises(AssertionError):
        check("cumsum", *CALLS["cumsum"][0])


@pytest.mark.parametrize(
    ("old", "new", "passing"),
    [
        ((4, 6), (24,), [4, 6]),
        ((8, 3), (2, 12), [2, 4, 3]),
        ((4, 6, 5), (6, 4, 5), [2, 2, 5]),  # 2 · (2 · 3) · 2 · 5
        ((3, 8), (2, 12), [4]),
    ],
)
def test_a_reshape_passes_all_factors_that_both_shapes_have(old, new, passing):
    before, after = rules.common_factors(old, new)
    assert [f.size for dimension in before for f in dimension if not f.is_whole] == passing
    assert [np.prod([f.size for f in dimension]) for dimension in after] == [*new]


def test_rows_in_two_dimensions_and_unknown_primitives_prove_nothing():
    [scores] = make_jaxpr(lambda a, b: lax.dot(a, b))(X[..., 0], Y[..., 0].T).eqns
    assert divide(scores, 4, [Split(0), None]).results == (Split(0),)
    assert divide(scores, 4, [Split(0), Split(1)]) is None
    [callback] = make_jaxpr(lambda x: jax.pure_callback(abs, x, x))(X).eqns
    assert divide(callback, 4, [Split(0)]) is None
