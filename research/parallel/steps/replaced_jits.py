"""The functions that `research.jit` replaces: their options, and the one that a script had.

`check` compares a step with that function, so it sees a fault in our own rules for arguments.
"""

import inspect
import sys
from functools import wraps

import jax

from research.base import Tree
from research.errors import UserError
from research.parallel.library.checking.comparison import Call, Function
from research.parallel.library.whole_steps.around_loss import static_positions
from research.parallel.steps.modules import changes_in_place, equinox_modules

OPTIONS_OF_JAX = [*inspect.signature(jax.jit).parameters][1:]
OPTIONS_OF_NNX = ("graph", "graph_updates")
OPTIONS = (*OPTIONS_OF_JAX, *OPTIONS_OF_NNX, "donate")

FIRST_DONATED = {"all": 0, "warn": 0, "all-except-first": 1, "warn-except-first": 1, "none": None}
"""For each value of Equinox's `donate`, the position from which the arguments are donated."""
MOST_ARGUMENTS = 64
"""Number of arguments that a function with `*args` donates."""


def check_options(options: dict[str, Tree]) -> None:
    """Raises UserError for one of the `OPTIONS` that a step on a mesh cannot keep."""
    if options.get("device") or options.get("backend"):
        raise UserError("`research.jit` runs on a mesh: give it `mesh`, not `device` or `backend`")
    for name in OPTIONS_OF_NNX:
        if options.get(name) is False:
            raise UserError(
                f"`research.jit` always updates NNX modules as graphs: leave out {name}=False"
            )
    if options.get("donate", "none") not in FIRST_DONATED:
        values = ", ".join(FIRST_DONATED)
        raise UserError(f"donate={options['donate']!r} is unknown: use one of {values}")
    if "donate" in options and options.keys() & {"donate_argnums", "donate_argnames"}:
        raise UserError("`donate` and `donate_argnums` exclude each other: leave one out")


def as_options_of_jax(function: Function, options: dict[str, Tree]) -> dict[str, Tree]:
    """Returns the options of `jax.jit` for a step on our mesh."""
    of_jax = {name: value for name, value in options.items() if name in OPTIONS_OF_JAX}
    # The plan places the arguments. JAX would refuse those that differ from a stated sharding.
    of_jax.pop("in_shardings", None)
    donate = options.get("donate", "none")
    return of_jax | _donation(function, donate, static_positions(function, of_jax))


def _donation(function: Function, donate: str, static: set[int | str]) -> dict[str, Tree]:
    first = FIRST_DONATED[donate]
    if first is None:
        return {}
    parameters = [*inspect.signature(function).parameters.values()]
    count = sum(each.kind <= each.POSITIONAL_OR_KEYWORD for each in parameters)
    if any(each.kind is each.VAR_POSITIONAL for each in parameters):
        count = MOST_ARGUMENTS
    return {"donate_argnums": tuple(n for n in range(first, count) if n not in static)}


def replaced_jit(function: Function, call: Call, options: dict[str, Tree]) -> Function:
    """Returns `function` under the real `jit` of the library to which a `call` belongs."""
    if _is_of_equinox(call, options) and not options.keys() - {"donate"}:
        donate = options.get("donate", "none")
        return sys.modules["equinox"].filter_jit(function, donate=donate)
    if any(map(changes_in_place, jax.tree.leaves(call, is_leaf=changes_in_place))):
        return sys.modules["flax.nnx"].jit(function, **options)
    return jax.jit(function, **{name: options[name] for name in options if name in OPTIONS_OF_JAX})


def as_reference(function: Function, call: Call, options: dict[str, Tree]) -> Function:
    """Is `replaced_jit` for one device. The result is traced inside of another program, so it takes
    the Python scalars from the `call`."""
    static = {name: value for name, value in options.items() if name.startswith("static_")}
    kept = {"donate": "none"} if _is_of_equinox(call, options) else static
    jitted = replaced_jit(function, call, kept)
    scalars = _scalars_in(call)

    @wraps(function)
    def with_scalars(*arguments: Tree, **named: Tree) -> Tree:
        leaves, structure = jax.tree.flatten((arguments, named), is_leaf=changes_in_place)
        leaves = [scalars.get(number, leaf) for number, leaf in enumerate(leaves)]
        arguments, named = jax.tree.unflatten(structure, leaves)
        return jitted(*arguments, **named)

    return with_scalars


def _is_of_equinox(call: Call, options: dict[str, Tree]) -> bool:
    return bool(equinox_modules(call)) or ("donate" in options and "equinox" in sys.modules)


def _scalars_in(call: Call) -> dict[int, object]:
    leaves = jax.tree.leaves(call, is_leaf=changes_in_place)
    return {n: leaf for n, leaf in enumerate(leaves) if type(leaf) in (bool, int, float, complex)}
