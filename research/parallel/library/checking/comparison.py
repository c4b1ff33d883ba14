"""Compares the results of a sharded step with those of plain JAX on one device.

In a deep model with 16 bits, rounding can change a gradient as much as a lost factor of 2 does. So
the programs as they run show only gross faults. The verdict comes from both at full precision.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial, wraps
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, primitives
from jax.sharding import Mesh
from jax.tree_util import KeyPath

from research.base import Tree
from research.base.plain_text import listed
from research.errors import UserError, in_one_line
from research.hosts.group.processes import to_host
from research.parallel.jaxprs.rewriting import Nesting, call_rewritten, equations_of
from research.parallel.jaxprs.surroundings import OUTERMOST, Outermost
from research.parallel.jaxprs.widening import Widening, is_narrow, wide_array
from research.parallel.library.checking.differences import (
    distance,
    first_differing_array,
    undecided_arrays,
)
from research.parallel.library.checking.zero_gradients import unjudged_weights, with_zeros_filled
from research.parallel.library.losses.trees import ARRAYS, names_of, restore_static
from research.parallel.library.meshes import as_mesh
from research.parallel.library.placing.step_shardings import StepShardings
from research.parallel.library.settings import Settings

Function = Callable[..., Tree]
Call = tuple[tuple[Tree, ...], dict[str, Tree]]
"""The positional and the named arguments of a function."""


class Tolerance(NamedTuple):
    """The differences that rounding explains."""

    share: float
    """Share of its norm by which an array may differ."""
    rounding: float
    """Relative noise of the weights. Its effect shows how sensitive each result is."""


IN_FLOAT32 = Tolerance(share=1e-4, rounding=2**-22)
IN_16_BITS = Tolerance(share=5e-2, rounding=2**-8)
"""Also for accelerators, whose matmuls round float32 by default."""
IN_8_BITS = Tolerance(share=0.25, rounding=2**-4)

FEW_ENTRIES = 0.05
"""Share of a step's results that may be rounding alone. Adam makes a whole step of a gradient that
is zero but for its last bits, such as that of the bias of attention's keys."""
SAMPLED_ENTRIES = 1000
"""Number of entries by which a result finds its argument. A deep model has many of one shape."""
FAILURES = RuntimeError, MemoryError, TypeError, ValueError
"""The errors of JAX for a program that needs a mesh, more devices or more memory."""


class Pair(NamedTuple):
    """Two functions that should return the same for one `call`."""

    on_mesh: Function
    plain: Function
    """The function for one device, where each sharded loss is computed as it is written."""
    call: Call
    options: dict[str, Tree]
    """The options of their `jit`."""
    updates_state: bool
    """Whether a result may be an argument after a small change, which is then what counts."""


class Model(NamedTuple):
    """The parts of a sharded step that a comparison needs."""

    mesh: Mesh
    jit: Callable[..., Function]
    """`jit(function, has_limit, **options)` compiles a function as the step is compiled."""
    hide_static: Callable[[Tree], Tree]
    trees: StepShardings
    tolerance: Tolerance


class Verdict(NamedTuple):
    """The outcome of a comparison. The programs agree if it has neither text."""

    fault: str | None = None
    """The first array that differs, and by how much."""
    doubt: str | None = None
    """The reason why the comparison cannot decide, and what to try."""
    unchanged: Sequence[str] = ()
    """The weights that the step has left as they were, so that their gradients are unknown."""


def tolerance_of(jaxpr: Jaxpr, settings: Settings) -> Tolerance:
    """Returns the tolerance for a loss with this program, as it runs."""
    results = (result for equation in equations_of(jaxpr) for result in equation.outvars)
    dtypes = {getattr(result.aval, "dtype", None) for result in results}
    if settings.dtype == "float8":
        return IN_8_BITS
    is_accelerator = settings.mesh.devices.flat[0].platform != "cpu"
    if settings.dtype is not None or is_accelerator or any(map(is_narrow, dtypes)):
        return IN_16_BITS
    return IN_FLOAT32


def compare_with_one_device(pair: Pair, model: Model) -> Verdict:
    """Judges the results on the mesh as they are, and if they round much, at full precision.

    Raises UserError if one device cannot compute them.
    """
    tolerance = model.tolerance
    pair = pair._replace(call=_with_gradients_everywhere(pair.call, model.trees))
    as_run = _Comparison(pair, model, tolerance.rounding)
    # One rounded sign changes Adam's first update by a whole step, so only a loss can be judged.
    only_scalars = pair.updates_state and tolerance != IN_FLOAT32
    if fault := as_run.difference(tolerance.share, only_scalars):
        return Verdict(fault)
    if tolerance == IN_FLOAT32:
        return as_run.verdict()
    del as_run  # it holds three copies of the results

    widening = Widening()
    wide = _Comparison(pair, model, IN_FLOAT32.rounding, widening)
    difference = wide.difference(IN_FLOAT32.share)
    if difference is None:
        return wide.verdict()
    if widening.kernels:
        cause = f"`{min(widening.kernels)}` always rounds: compare without it, as by kernels=False"
        return Verdict(doubt=f"the {difference}, but {cause}")
    # A constant may have been rounded while the program was traced. That shows in the loss.
    if wide.has_same_loss() and (fault := wide.difference(IN_16_BITS.share)):
        return Verdict(f"{fault}, at full precision")
    cause = "a rounded constant or a kink may explain that: compare in float32 on CPUs"
    return Verdict(doubt=f"at full precision, the {difference}, but {cause}")


class _Comparison:
    """The sharded results beside those of plain JAX, with exact and with noisy weights."""

    def __init__(self, pair: Pair, model: Model, noise: float, widening: Widening | None = None):
        self._updates_state = pair.updates_state
        self._rounding = noise
        found = _on_mesh(pair, model, widening)
        with jax.set_mesh(None):
            self._found = self._in_parts(to_host(model.hide_static(found)))
            call = jax.tree.map(_on_host, tuple(map(model.hide_static, pair.call)))
            if widening:
                call = jax.tree.map(wide_array, call)
            noisy = _with_noisy_weights(call, model.trees, noise)
            expected, disturbed = _on_one_device(pair, model, widening, [call, noisy])
            changed = (call, noisy) if pair.updates_state else ((), ())
            starts, noisy_starts = _starts(expected, *changed)
            # The noise itself is still in a new weight, and is no effect of rounding.
            disturbed = jax.tree.map(_without_noise, disturbed, starts, noisy_starts)
            self._unjudged = unjudged_weights(expected, starts, model.trees.losses)
            self._expected = self._in_parts(expected)
            self._disturbed = self._in_parts(disturbed)
            self._initial = self._in_parts(starts)

    def _in_parts(self, results: Tree) -> list[Tree]:
        """Returns the results that have a scale of their own, such as the loss and the gradients,
        each under its name."""
        parts, _ = jax.tree.flatten_with_path(results, lambda node: node is not results)
        prefix = "result " if self._updates_state else ""
        return [{f"{prefix}{_text(path)}".strip(): part} for path, part in parts]

    def difference(self, share: float, only_scalars: bool = False) -> str | None:
        """Describes the first array that differs by more than a `share` and the noise explain."""
        trees = self._found, self._expected, self._initial, self._disturbed
        for found, expected, initial, disturbed in zip(*trees, strict=True):
            if only_scalars and any(array.ndim for array in jax.tree.leaves(expected)):
                continue
            with jax.set_mesh(None):
                problem = first_differing_array(
                    found, expected, initial, share, [disturbed], self._rounding
                )
            if problem:
                return problem if self._updates_state else problem.replace("change", "norm")
        return None

    def has_same_loss(self) -> bool:
        """Returns whether the first result that is a scalar of floats agrees, if there is one."""
        trees = self._found, self._expected, self._disturbed
        for found, expected, disturbed in zip(*map(_leaves_of_single_parts, trees), strict=True):
            if expected.shape == () and jnp.issubdtype(expected.dtype, jnp.floating):
                start = np.zeros_like(expected)
                share = IN_FLOAT32.share
                return not first_differing_array(found, expected, start, share, [disturbed])
        return True

    def verdict(self) -> Verdict:
        """Returns the verdict for results that have no difference."""
        doubt = self._doubt()
        if doubt is None and (names := self._unjudged.without_gradient):
            doubt = (
                f"the gradient of {listed(names, 3)} is zero in both programs: compare with "
                "arguments for which these weights change the loss"
            )
        return Verdict(doubt=doubt, unchanged=self._unjudged.unchanged)

    def _doubt(self) -> str | None:
        """Describes the first array that would also have passed with a wrong factor."""
        parts = [*zip(self._expected, self._initial, self._disturbed, strict=True)]
        sizes: dict[str, int] = {}
        names = []
        for expected, initial, disturbed in parts if self._updates_state else parts[-1:]:
            sizes |= {_text(path): x.size for path, x in jax.tree.leaves_with_path(expected)}
            with jax.set_mesh(None):
                names += undecided_arrays(expected, initial, [disturbed])
        allowed = FEW_ENTRIES * sum(sizes.values()) if self._updates_state else 0
        if sum(sizes[name] for name in names) <= allowed:
            return None
        return (
            f"even in plain JAX at full precision, the {names[0]} is NaN or depends on the last "
            "bits of the weights: compare with fewer layers or other weights"
        )


def _text(path: KeyPath) -> str:
    return jax.tree_util.keystr(path, simple=True, separator=".")


def _leaves_of_single_parts(parts: list[Tree]) -> list[np.ndarray]:
    return [leaves[0] for leaves in map(jax.tree.leaves, parts) if len(leaves) == 1]


def _on_host(leaf: Tree) -> Tree:
    """A number stays what it is, since it may be static or have a weak type."""
    return to_host(leaf) if isinstance(leaf, jax.Array) else leaf


def _with_gradients_everywhere(call: Call, trees: StepShardings) -> Call:
    arguments, named = call
    filled = with_zeros_filled((arguments, [*named.values()]), trees.losses)
    return filled[0], dict(zip(named, filled[1], strict=True))


def _on_mesh(pair: Pair, model: Model, widening: Widening | None) -> Tree:
    """Returns the results of the sharded function. The caller keeps all its arrays."""
    arguments, named = pair.call
    kept = {name: value for name, value in pair.options.items() if not name.startswith("donate_")}
    if widening is not None:  # it needs more memory than the step, whose budget does not apply
        widened = _widened(pair.on_mesh, model, widening)
        return model.jit(widened, has_limit=False, **kept)(*arguments, **named)
    if len(kept) < len(pair.options):  # the step may fit its budget only because it donates
        arguments, named = jax.tree.map(_copied, pair.call)
    return model.jit(pair.on_mesh, has_limit=True, **pair.options)(*arguments, **named)


def _copied(leaf: Tree) -> Tree:
    return jax.device_put(leaf, may_alias=False) if isinstance(leaf, jax.Array) else leaf


def _widened(function: Function, model: Model, widening: Widening) -> Function:
    """Returns `function` at full precision, for trees that may have static leaves."""

    @wraps(function)
    def widened(*arguments: Tree, **named: Tree) -> Tree:
        call = model.hide_static(arguments), model.hide_static(named)
        return restore_static(widening.call(_called, function, model, call))

    return widened


def _called(function: Function, model: Model, call: Call) -> Tree:
    arguments, named = restore_static(call)
    return model.hide_static(function(*arguments, **named))


def _with_noisy_weights(call: Call, trees: StepShardings, noise: float) -> Call:
    """Returns the arguments with relative `noise` on all floats that belong to a weight."""
    random = np.random.default_rng(0)

    def disturbed(leaf: Tree, sharding: jax.NamedSharding) -> Tree:
        is_float = isinstance(leaf, ARRAYS) and jnp.issubdtype(leaf.dtype, jnp.inexact)
        if sharding is trees.unknown or not is_float:
            return leaf
        return leaf * random.normal(1, noise, leaf.shape).astype(leaf.dtype)

    def in_tree(tree: Tree) -> Tree:
        return jax.tree.map(disturbed, tree, trees.of(tree))

    arguments, named = call
    return tuple(map(in_tree, arguments)), {name: in_tree(tree) for name, tree in named.items()}


def _on_one_device(
    pair: Pair, model: Model, widening: Widening | None, calls: list[Call]
) -> list[Tree]:
    """Returns the results of plain JAX for some `calls`, whose arrays may have been widened."""
    given = tuple(map(model.hide_static, pair.call))

    def as_given(call: Call) -> Tree:
        # The function is traced with its own dtypes. A widening then undoes this conversion.
        call = jax.tree.map(_narrowed_like, call, given)
        return call_rewritten(partial(_called, pair.plain, model, call), _without_placement)

    @wraps(pair.plain)
    def plain(*arguments: Tree, **named: Tree) -> Tree:
        call = arguments, named
        return as_given(call) if widening is None else widening.call(as_given, call)

    static = {name: value for name, value in pair.options.items() if name.startswith("static_")}
    program = jax.jit(plain, **static)

    def under(mesh: Mesh | None) -> list[Tree]:
        with jax.set_mesh(mesh), OUTERMOST(Outermost(is_reference=True)):
            return [to_host(program(*arguments, **named)) for arguments, named in calls]

    # JAX cannot map every convolution under a mesh. So only a function that names axes gets one.
    with suppress(*FAILURES):
        return under(None)
    try:
        return under(as_mesh({}, model.mesh.local_devices[:1]))
    except FAILURES as error:
        raise UserError(
            f"the step cannot be compared, because it fails on one device ({in_one_line(error)}): "
            "check a size that fits one device, and name only axes in the step, not devices"
        ) from error


def _narrowed_like(leaf: Tree, given: Tree) -> Tree:
    is_widened = is_narrow(getattr(given, "dtype", None))
    return leaf.astype(given.dtype) if is_widened else leaf


def _without_placement(equation: JaxprEqn, _: Nesting) -> list[JaxprEqn] | None:
    """Returns copies in the place of a constraint or a transfer, which may name many devices."""
    if equation.primitive.name not in ("sharding_constraint", "device_put"):
        return None
    return [
        equation.replace([operand], [result], primitive=primitives.copy_p, params={})
        for operand, result in zip(equation.invars, equation.outvars, strict=True)
    ]


class _Start(NamedTuple):
    """The array from which a result has changed, in the exact call and in the noisy one."""

    exact: np.ndarray
    noisy: np.ndarray


def _starts(results: Tree, call: Tree, noisy: Tree) -> tuple[Tree, Tree]:
    """Returns both trees of the results' starts. That of a result is the nearest one of zeros and
    of the arguments with its shape and its last name. A wrong update is small beside a weight."""
    candidates = defaultdict(list)

    def key_of(path: KeyPath, array: np.ndarray) -> tuple[object, ...]:
        return array.shape, names_of(path)[-1:]

    for (path, leaf), twin in zip(
        jax.tree.leaves_with_path(call), jax.tree.leaves(noisy), strict=True
    ):
        if isinstance(leaf, np.ndarray) and jnp.issubdtype(leaf.dtype, jnp.inexact):
            candidates[key_of(path[2:], leaf)].append(_Start(leaf, twin))

    def start(path: KeyPath, result: np.ndarray) -> _Start:
        if not jnp.issubdtype(result.dtype, jnp.inexact):
            zeros = to_host(jnp.zeros_like(result))  # NumPy has none for keys
            return _Start(zeros, zeros)
        # The whole result may be the state, or only one of its entries.
        keys = dict.fromkeys([key_of(path, result), key_of(path[1:], result)])
        alike = [each for key in keys for each in candidates[key]]
        sample = slice(None, None, result.size // SAMPLED_ENTRIES + 1)
        return min(
            [_Start(*[np.zeros_like(result)] * 2), *alike],
            key=lambda each: distance(np.ravel(each.exact)[sample], np.ravel(result)[sample]),
        )

    starts = [start(path, result) for path, result in jax.tree.leaves_with_path(results)]
    like_results = partial(jax.tree.unflatten, jax.tree.structure(results))
    return like_results(s.exact for s in starts), like_results(s.noisy for s in starts)


def _without_noise(result: np.ndarray, start: np.ndarray, noisy_start: np.ndarray) -> np.ndarray:
    return result if noisy_start is start else result - (noisy_start - start)
