"""An objective that a user writes as a function of the module, the batch and a context.

    def denoising(model, batch, context):
        noise = jax.random.normal(context.rngs.noise(), batch["inputs"].shape)
        errors = (model(batch["inputs"] + noise) - noise) ** 2
        return errors.sum(), errors.size, {}

The function calls the module as it likes. It returns the sum of the losses over the batch, the
number of targets, and the sums of other metrics by name.

A batch can have weights, which are 0 for padding. A function that reads `batch["weights"]` applies
them itself. Otherwise independent examples are computed side by side, and their sums are weighted.
Examples that depend on each other take the place of the padding, and their sums are scaled down.

`traced_objective` traces the function before the first step. It reads traits from the traced
program, and computes nothing.
"""

import inspect
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx
from flax.errors import InvalidRngError, TraceContextError

from research.errors import UserError, in_one_line, place_of_error
from research.hosts.group.stopping import stop_point
from research.losses.loss import Batch, Objective, Totals, checked_totals, scaled
from research.models.model import CALL, Extras, Rows
from research.models.specification import Specification, with_positions
from research.models.wrapping.any_module import Structure, buffers_of, count_changes, ready_to_call
from research.models.wrapping.batch_invariance import find_streams
from research.models.wrapping.building import has_linen
from research.models.wrapping.effects import count_draws
from research.models.wrapping.modes import may_switch_fields
from research.models.wrapping.sharding_annotations import call_sharded
from research.models.wrapping.tracing import Trace, trace_of
from research.parallel.microbatches.growth import Growth, growth_of_results
from research.parallel.spmd.side_by_side import side_by_side


def at_step(step: jax.Array | None) -> AbstractContextManager[Any]:
    """Makes `step` [] the step of all that is traced in this context (None: leaves it as it is)."""
    return CALL.changed(step=CALL.now.step if step is None else step)


def current_step() -> jax.Array | None:
    """Returns the step of the program that is being traced, if it has one."""
    return CALL.now.step


@dataclass(frozen=True)
class Context:
    """The step, the random numbers and the mode for one call of a user's function."""

    training: bool
    """Whether the module is trained, rather than evaluated."""
    keys: Any = None
    """A random key for each example, [batch]. Built-in models take them for their dropout."""
    key: Any = None
    """The random key of the whole batch (None: that of its first example)."""
    present: Any = None
    """[batch] bool: false for padding (None: there is none)."""

    @property
    def step(self) -> jax.Array:
        """Number of previous steps, or of previous rounds if there are clients, [] int32."""
        if (step := current_step()) is None:
            raise UserError(
                "this algorithm does not tell `context.step`: leave it out, or choose another "
                "--algorithm"
            )
        return step

    @cached_property
    def rngs(self) -> nnx.Rngs:
        """Random streams with any name, as in `context.rngs.noise()`. Each call gives a new key."""
        key = self.keys[0] if self.key is None else self.key
        return nnx.Rngs(jax.random.fold_in(key, 2**31 - 2))

    def stop_point(self) -> None:
        """Lets a stop signal end `on_evaluation` here. All processes must call it equally often."""
        stop_point()


ObjectiveFunction = Callable[..., tuple[Any, Any, dict[str, Any]]]
"""`objective(module, batch, context)`: the sum of the losses, their count, and sums of metrics."""


class ObjectiveTraits(NamedTuple):
    """The properties that the traced program of an objective shows."""

    reads_weights: bool = False
    draws: bool = True
    changes_buffers: bool = False
    streams: tuple[tuple[str, ...], ...] = ((), ())
    """Streams of its Linen modules, in evaluation and in training."""
    switches: tuple[bool, bool] = (False, False)
    """Whether flags in the module's fields are switched, in evaluation and in training."""
    sums_single_examples: tuple[bool, bool] = False, False
    """Whether its sums are proven to be those of single examples, in evaluation and in training."""
    has_unknown_count: bool = False
    """Whether the losses of batches do not give the loss of all, as with a root of a mean."""


@dataclass(frozen=True)
class FunctionObjective(Objective):
    """The objective of a user's `function`."""

    function: ObjectiveFunction
    compares_examples: bool = field(default=True, kw_only=True)  # type: ignore[misc]
    traits: ObjectiveTraits = field(default=ObjectiveTraits(), kw_only=True)

    @property
    def name(self) -> str:
        return function_name(self.function)

    @property
    def uses_key(self) -> bool:  # type: ignore[override]
        return self.traits.draws

    def compute(
        self, module: Any, batch: Batch, context: Context, of_each: bool = False
    ) -> tuple[Totals, Extras]:
        if of_each:
            self.check_single_examples()
            return self._of_each(module, batch, context)
        if self.traits.reads_weights or "weights" not in batch:
            return self._call(module, batch, context)
        if self.repeats_examples(context.training):
            return self._without_padding(module, batch, context)
        return jax.tree.map(partial(jnp.sum, axis=0), self._of_each(module, batch, context))

    def repeats_examples(self, training: bool) -> bool:
        if self.traits.reads_weights:
            return False
        may_compare = self.compares_examples and not self.traits.sums_single_examples[training]
        return may_compare or (training and self.traits.changes_buffers)

    def _call(self, module: Any, batch: Batch, context: Context) -> tuple[Totals, Extras]:
        if self.traits.reads_weights:
            batch = {"weights": jnp.ones(len(context.keys), jnp.float32)} | batch
        else:
            batch = {name: leaf for name, leaf in batch.items() if name != "weights"}
        train, streams = context.training, self.traits.streams[context.training]

        def call(module: Any, batch: Batch, step: Any, *random: Any) -> tuple[Totals, Extras]:
            own = Context(train, *random)
            _ = own.rngs  # created here, outside of the function's own transforms
            rows = Rows(own.keys, own.present, streams=streams)
            infers = self.traits.switches[train]
            with at_step(step), ready_to_call(module, train, rows, own.key, infers) as extras:
                result = self.function(module, with_positions(batch), own)
            return checked_totals(result, f"the objective {described(self.function)}"), extras()

        keys, key = context.keys, context.keys[0] if context.key is None else context.key
        return call_sharded(call, module, batch, current_step(), keys, key, context.present)

    def _of_each(self, module: Any, batch: Batch, context: Context) -> tuple[Totals, Extras]:
        parts = nnx.split(module)

        def of_one(example: Batch, key: jax.Array) -> Any:
            alone = jax.tree.map(lambda leaf: leaf[None], example)
            own = Context(context.training, key[None])
            sums = self._call(nnx.merge(*parts, copy=True), alone, own)
            if self.traits.reads_weights or "weights" not in example:
                return sums
            return jax.tree.map(partial(scaled, example["weights"]), sums)

        return side_by_side(of_one)(batch, context.keys)

    def _without_padding(self, module: Any, batch: Batch, context: Context) -> Any:
        weights = batch["weights"]
        count, numbers = jnp.sum(weights > 0), jnp.arange(len(weights))
        rows = jnp.argsort(weights <= 0)[numbers % jnp.maximum(count, 1)]
        batch = jax.tree.map(lambda leaf: leaf[rows], batch)
        sums = self._call(module, batch, replace(context, present=numbers < count))
        return jax.tree.map(partial(scaled, jnp.mean(weights)), sums)


# Mistakes in a user's function --------------------------------------------------------------------


def function_name(function: Any) -> str:
    """Returns the name of a function, for messages and metrics."""
    return getattr(function, "__name__", type(function).__name__)


def described(function: Any, place: str | None = None) -> str:
    """Returns the name of a function with its file and line, or with another `place`."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    place = place or (code and f"{code.co_filename}:{code.co_firstlineno}")
    return f"{function_name(function)} ({place})" if place else function_name(function)


@contextmanager
def explaining(role: str, function: Any, occasion: str = "") -> Iterator[None]:
    """Turns an exception of a user's `function` into a UserError with the user's file and line."""
    try:
        yield
    except UserError:
        raise
    except Exception as error:
        who = f"{role} {described(function, place_of_error(error))}"
        raise UserError(f"{who} fails{occasion}: {reason_of(error, 'context.rngs')}") from error


def reason_of(error: Exception, rngs: str) -> str:
    """Returns the cause of an exception of the user's code. `rngs` has every random stream."""
    if isinstance(error, TraceContextError):
        return (
            "it draws from a stream or changes a variable inside a transform of JAX: draw the key "
            "before it, or pass the module and the streams to the transform of nnx"
        )
    reason = in_one_line(error).split(" (https://")[0]
    if isinstance(error, InvalidRngError) or "RngStream" in reason:
        reason += f": pass rngs={rngs}, which has every stream"
    return reason


ROWS = 8
"""Number of examples for which an objective is traced."""


class _Trace(NamedTuple):
    """The program of an objective in one mode, and how its module was prepared."""

    call: Trace
    draws: int
    changes: int  # number of changed buffers
    switches: bool
    streams: tuple[str, ...]


def traced_objective(
    function: ObjectiveFunction, is_independent: bool, module: Any, specification: Specification
) -> FunctionObjective:
    """Returns the objective of `function`, for a `module` of shapes.

    Raises UserError if the function fails, returns means, or ignores weights that it must apply.
    """
    structure, changes = Structure(module), []

    def traced(train: bool, switches: bool, streams: tuple[str, ...], rows: int = ROWS) -> _Trace:
        traits = ObjectiveTraits(True, streams=(streams, streams), switches=(switches, switches))
        objective = FunctionObjective(function, traits=traits)

        def call(module: Any, batch: Batch) -> Totals:
            before, examples = buffers_of(module), dict(batch)
            context = Context(train, examples.pop("keys"))
            totals, _ = objective.compute(module, examples, context)
            changes.append(count_changes(before, buffers_of(module)))
            return totals

        batch = specification.batch(rows)
        weights = batch.pop("weights", jax.ShapeDtypeStruct((rows,), jnp.float32))
        shapes = jax.tree.map(lambda leaf: leaf.shape, batch)
        with explaining("the objective", function, f" for a batch of {rows} examples {shapes}"):
            trace = trace_of(structure, call, batch | {"weights": weights})
        return _Trace(trace, count_draws(trace.program), changes[-1], switches, streams)

    def with_streams(train: bool, switches: bool) -> _Trace:
        trace = partial(traced, train, switches)
        return trace(find_streams(trace, train) if has_linen(module) else ())

    def in_mode(train: bool) -> _Trace:
        """Switches the module's fields if that works, and changes random numbers or statistics."""
        switched = None
        with suppress(UserError):
            switched = with_streams(train, True) if may_switch_fields(module, train) else None
        if switched is None:
            return with_streams(train, False)
        with suppress(UserError):
            as_built = with_streams(train, False)
            if (as_built.draws, as_built.changes) == (switched.draws, switched.changes):
                return as_built
        return switched

    evaluation, training = in_mode(False), in_mode(True)
    larger = traced(True, training.switches, training.streams, 2 * ROWS)
    growths = growth_of_results(training.call.program, larger.call.program)
    _check_sums(function, training.call.outputs, growths)
    traits = ObjectiveTraits(
        training.call.used().batch["weights"],
        evaluation.draws + training.draws > 0,
        evaluation.changes + training.changes > 0,
        (evaluation.streams, training.streams),
        (evaluation.switches, training.switches),
    )
    weights = specification.batch(ROWS).get("weights")
    can_weigh = is_independent and not traits.changes_buffers
    if weights is not None and not traits.reads_weights and not (can_weigh and weights.ndim == 1):
        raise UserError(
            f"the data have `weights`, which the objective {described(function)} does not read: "
            'multiply its losses and its count by batch["weights"]'
        )
    return FunctionObjective(function, compares_examples=not is_independent, traits=traits)


def _check_sums(function: Any, totals: Totals, growths: list[Growth | None]) -> None:
    loss, *metrics, count = growths
    names = ["its first value", *(f"the metric `{name}`" for name in sorted(totals.metrics))]
    for name, growth in zip(names, [loss, *metrics], strict=True):
        if growth == Growth(0, is_divided=True):
            raise UserError(
                f"the objective {described(function)} returns a mean over the batch as {name}, "
                "which would be divided by the count again: return the sum"
            )
    if count == Growth() and loss is not None and loss.degree > 0:
        raise UserError(
            f"the objective {described(function)} returns a count that does not grow with the "
            "batch: return the number of targets in the sum"
        )
