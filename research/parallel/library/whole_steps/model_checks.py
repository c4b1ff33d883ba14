"""Raises a model's own message if a step fails one of its checks, such as that of its labels.

A step cannot raise: that needs a callback, which a pipeline would also call with its dummy values.
So a model reports each condition, and returns NaN if it fails. A second program computes only these
conditions, from the step as it is written:

    loss = guarded(model(x), labels < 4)      ->      error = not all(labels < 4)
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import compress

import jax
import jax.numpy as jnp
import numpy as np
from jax.ad_checkpoint import checkpoint_name
from jax.experimental import checkify
from jax.extend.core import Jaxpr, JaxprEqn

from research.base import Tree
from research.errors import UserError
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.rewriting import Nesting, call_rewritten, equations_of, pruned
from research.parallel.jaxprs.side_effects import CALLBACKS, with_effects
from research.parallel.jaxprs.surroundings import OUTERMOST, Outermost
from research.parallel.library.checking.comparison import Call
from research.parallel.rewrites.offload import fetched, is_on_host

ON_CHECK = jax.make_user_context(None)
"""A function `on_check(holds, complaint)` that is traced for each condition [] of a model."""

_MARK = "check_of_model"


def report_check(holds: jax.Array, complaint: str) -> None:
    """Tells the trace of a step that all elements of `holds` must be true."""
    if ON_CHECK.value is None:
        checkpoint_name(holds, _MARK)
    else:
        ON_CHECK.value(holds.all(), complaint)


def has_checks(program: Jaxpr) -> bool:
    """Returns whether a model has reported a check while `program` was traced."""
    names = (each.params["name"] for each in equations_of(program) if each.primitive.name == "name")
    return _MARK in names


class ModelChecks:
    """The checks of a `step`, for calls with the shapes of one `example`."""

    def __init__(self, step: Callable[[Call], Tree], example: Call, donates: bool):
        self._errors = jax.jit(checkify.checkify(partial(_with_checks, step)))
        program, is_read = pruned(self._errors.trace(example).jaxpr)
        self._is_read = is_read[-len(jax.tree.leaves(example)) :]  # constants may come first
        self._can_run = not any(with_effects(program.eqns))  # they must happen only once
        # A check of activations repeats layers. So it waits for a NaN, if the arguments survive.
        self._comes_first = donates or not any(map(work_of, program.eqns))

    def around(self, run: Callable[[], Tree], call: Call, given: Sequence[Tree]) -> Tree:
        """Returns `run()`, which is the step for a `call` that was placed from the `given` leaves.
        Raises UserError if a check fails."""
        _refuse_cut_integers(compress(given, self._is_read))
        if self._comes_first:
            self._raise_first(call)
        result = run()
        if not self._comes_first and _has_nan(result):
            self._raise_first(call)
        return result

    def _raise_first(self, call: Call) -> None:
        if not self._can_run:
            return
        error, _ = jax.device_get(self._errors(call))
        if complaint := error.get():
            complaint = complaint.removesuffix(" (`check` failed)")
            raise UserError(f"{complaint}: correct the inputs of this step")


def _with_checks(step: Callable[[Call], Tree], call: Call) -> None:
    def check(holds: jax.Array, complaint: str) -> None:
        checkify.check(holds, complaint.replace("{", "{{").replace("}", "}}"))  # a format string

    def checks() -> None:
        step(jax.tree.map(fetched, call))

    # `checkify` passes its error through every call, after which JAX could not remove the layers.
    def only_checks(program: Jaxpr) -> Jaxpr:
        needed, _ = pruned(program, instantiate=True)
        return needed.with_consts(program.consts)

    # A sharded loss then runs as it is written, without a pipeline and its dummy values.
    with ON_CHECK(check), OUTERMOST(Outermost(is_reference=True)):
        call_rewritten(checks, _without_reports, finish=only_checks)


def _without_reports(equation: JaxprEqn, _: Nesting) -> list[JaxprEqn] | None:
    """Removes a print, or a callback without results. Only the step itself may call them."""
    return [] if equation.primitive.name in CALLBACKS and not equation.outvars else None


def _refuse_cut_integers(arrays: Iterable[Tree]) -> None:
    """JAX cuts integers to 32 bits in silence, and a cut index may pass its check."""
    for array in arrays:
        if isinstance(array, np.ndarray) and array.dtype.kind in "iu":
            cut = array.astype(jax.dtypes.canonicalize_dtype(array.dtype))
            if not np.array_equal(cut, array):
                raise UserError("an argument has integers beyond 32 bits: set JAX_ENABLE_X64=1")


@jax.jit
def _has_nan(result: Tree) -> jax.Array:
    arrays = [array for array in jax.tree.leaves(result) if not is_on_host(array)]
    floats = [array for array in arrays if jnp.issubdtype(array.dtype, jnp.inexact)]
    return jnp.array([jnp.isnan(array).any() for array in floats]).any()
