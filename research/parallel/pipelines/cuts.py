"""The three parts of a cut program, and the values that its stages send (see `cutting.py`)."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Var
from jax.typing import DTypeLike

from research.base import Tree
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.graph import connected, depending_on, needed_for, readers_in, reads
from research.parallel.jaxprs.rewriting import has_custom_gradient, shape_of
from research.parallel.jaxprs.side_effects import has_effect
from research.parallel.kernels.float8 import is_float8_matmul
from research.parallel.layer_stacks.remat import Policy
from research.parallel.pipelines.graph import LayerGraph, Operation, equations_in, needed_operations
from research.parallel.pipelines.pipeline import unless_dummy
from research.parallel.pipelines.recomputation import Remat, with_remat

Values = tuple[jax.Array, ...]

Known = dict[Var, jax.Array]
"""The values of some variables."""

LayerResult = tuple[Values, list[jax.Array]]
"""The message for the next layer, and the arrays for `Cut.write` and `Cut.report`."""

LayerFunction = Callable[[Values, Tree, jax.Array, jax.Array], LayerResult]
"""`layer(x, parameters, first, position)` runs layer `first + position` on the message `x`."""

FEW_MATMULS = 3
"""Number of matmuls up to which the work outside of the layers gets no remat, such as heads."""


class LayerProgram(NamedTuple):
    """The program of a layer."""

    operations: list[Operation]
    inputs: list[Var]
    """The slots of a message, the parameters, and the `free` values."""
    outputs: list[Var]
    """The values that the layer computes for the next message, and its rows of stacked results."""
    free: list[Var]


class Cut:
    """A function in three parts: `enter`, a `layer_function`, and `leave`."""

    policy: Policy | None = None
    """Remat for the work before and after the layers, such as an encoder."""
    sent: Sequence[Var]
    """The variables of the `rest` that it gets from the layers."""
    rest: list[Operation]
    """The operations from which `leave` takes those that the `results` need."""
    results: list[Var | None]
    """The outputs of the function. Those that the layers `report` themselves are None."""
    _slots: list[Var]
    """An example of each value that stages send."""

    def __init__(self, graph: LayerGraph, others: Tree):
        self.graph = graph
        self._num_layers = len(graph.parameters)
        self._shared = graph.others[: len(jax.tree.leaves(others[0]))]

    def _follow_gradients(self) -> None:
        graph = self.graph
        equations = equations_in(graph.operations)
        # A caller may differentiate by an array that the function closes over.
        traced = [v for v, value in graph.constants.items() if isinstance(value, jax.core.Tracer)]
        self._varying = connected(equations, [*graph.trained, *self._shared, *traced])
        """The values that have a derivative."""
        reached = connected(equations, graph.outputs, backward=True)
        self._without_cotangent = self._varying - reached
        """The values that have a derivative but get no gradient, such as statistics."""

    # The three parts ----------------------------------------------------------------------------

    def enter(self, others: Tree) -> Values:
        """Returns the input of the first layer."""
        raise NotImplementedError

    def layer_function(self, others: Tree, size: int, is_padded: bool = False) -> LayerFunction:
        """Returns the function of a layer on a stage with `size` layers. If the stage `is_padded`,
        layers past the last one leave the message as it is."""
        layer = self._layer_function(others, size)

        def padded(x: Values, weights: Tree, first: jax.Array, position: jax.Array) -> LayerResult:
            is_real = first + position < self._num_layers
            y, written = unless_dummy(is_real, partial(layer, x, weights, first, position))
            return jax.tree.map(partial(jnp.where, is_real), y, x), written

        return padded if is_padded else layer

    def _layer_function(self, others: Tree, size: int) -> LayerFunction:
        raise NotImplementedError

    def leave(self, x: Values, others: Tree) -> Tree:
        """Returns the result of the function, given the output `x` of the last layer."""
        outputs = present(self.results)
        needed = needed_operations(self.rest, outputs, keeps_effects=True)
        values = iter(self._outside_of_layers(needed, others, self.received(x), outputs))
        leaves = [None if result is None else next(values) for result in self.results]
        return self.graph.result.unflatten(leaves)

    def received(self, x: Values) -> Known:
        """Returns the variables of the `rest` that the output `x` of the last layer has."""
        raise NotImplementedError

    def free(self, others: Tree, variables: Iterable[Var]) -> Known:
        """Returns the values of `variables` that depend on no layer."""
        outputs = [*dict.fromkeys(variables)]
        operations = needed_operations(self.graph.operations, outputs)
        values = self._outside_of_layers(operations, others, {}, outputs)
        # A number stays one, so that layers with equal numbers need not select among them.
        constants = cast(Known, self.graph.constants)
        return {v: constants.get(v, value) for v, value in zip(outputs, values, strict=True)}

    def _outside_of_layers(
        self, operations: list[Operation], others: Tree, received: Known, outputs: list[Var]
    ) -> list[jax.Array]:
        run = partial(self.graph.evaluate, operations, self._known(others) | received, outputs)
        costly = [equation for equation, _ in operations if work_of(equation)]
        is_network = len(costly) > FEW_MATMULS or any("jaxpr" in each.params for each in costly)
        if self.policy is None or not is_network:
            return run()
        data = others[1:], [*received.values()]
        return with_remat(run, data, Remat(self.policy, ends_loss=bool(received)))

    def _known(self, others: Tree) -> Known:
        return dict(zip(self.graph.others, jax.tree.leaves(others), strict=True))

    # What the layers return besides their messages ----------------------------------------------

    def report(self, others: Tree, written: list[jax.Array], first: jax.Array) -> Tree:
        """Returns the share of the layers from `first` on in the result, with None for what `leave`
        returns."""
        return self.graph.result.unflatten([None] * len(self.results))

    # Questions about the program ----------------------------------------------------------------

    @property
    def shapes(self) -> list[tuple[int, ...]]:
        """The shapes of the values that stages send."""
        return [shape_of(slot).shape for slot in self._slots]

    def after_layers(self) -> list[JaxprEqn] | None:
        """Returns the equations of the `rest` that depend on the layers (None: it prints)."""
        needed = needed_for(equations_in(self.rest), present(self.results), must_run=has_effect)
        return None if any(map(has_effect, needed)) else depending_on(needed, self.sent)

    def states_sharding(self) -> bool:
        """Returns whether the model itself splits an array over `tensor`."""
        for equation, _ in self._all_operations():
            spec = getattr(equation.params.get("sharding"), "spec", ())
            if "tensor" in jax.tree.leaves(tuple(spec)):
                return True
        return False

    def types_in_use(self) -> tuple[list[DTypeLike], list[DTypeLike]]:
        """Returns the dtypes in which the program computes with the parameters of a layer, and with
        the `others`. A dtype has 16 bits if every use converts the array first, and 8 bits if only
        matmuls in float8 read it.

        A conversion after a lookup or inside a loop does not count. Moved before them, it would
        sum their gradients in 16 bits.
        """
        readers = readers_in(equations_in(self._all_operations()))

        def dtype_in_use(*variables: Var) -> DTypeLike:
            dtypes = set()
            for variable in variables:
                for reader in readers[variable]:
                    if reader.primitive.name in ("reshape", "transpose"):
                        dtypes.add(dtype_in_use(reader.outvars[0]))
                    elif is_float8_matmul(reader):
                        dtypes.add(jnp.dtype(jnp.float8_e4m3fn))
                    elif reader.params.get("new_dtype") == jnp.bfloat16:
                        dtypes.add(dtype_in_use(reader.outvars[0]))
                    else:
                        dtypes.add(shape_of(variable).dtype)
            own = shape_of(variables[0]).dtype
            narrow = {jnp.dtype(jnp.bfloat16), jnp.dtype(jnp.float8_e4m3fn)}
            # Only these two dtypes hold all values that are rounded to 8 bits.
            if own in (jnp.float32, jnp.bfloat16) and dtypes and dtypes <= narrow:
                return max(dtypes, key=lambda dtype: jnp.dtype(dtype).itemsize)
            return own

        columns = zip(*self.graph.parameters, strict=True)
        of_layers = [dtype_in_use(*column) for column in columns]
        return of_layers, [*map(dtype_in_use, self.graph.others)]

    def _all_operations(self) -> list[Operation]:
        return self.graph.operations

    def _has_custom_gradient(self, equation: JaxprEqn) -> bool:
        return reads(equation, self._varying) and has_custom_gradient(equation)


def present(variables: Iterable[Var | None]) -> list[Var]:
    """Returns the `variables` of the slots that are filled."""
    return [variable for variable in variables if variable is not None]


def is_only_effect(operation: Operation) -> bool:
    """Returns whether an operation has no result, as a print."""
    return not operation.equation.outvars


def _is_key(variable: Var) -> bool:
    return bool(jnp.issubdtype(shape_of(variable).dtype, jax.dtypes.prng_key))


def as_sent(value: jax.Array | None, slot: Var) -> jax.Array:
    """Returns `value` as an ordinary array (None: any value for this `slot`)."""
    array = shape_of(slot)
    if value is None:  # at zeros, the gradient of an idle stage might not be finite
        value = (jnp.zeros if _is_key(slot) else jnp.ones)(array.shape, array.dtype)
    if _is_key(slot):
        return jax.random.key_data(value)
    return jax.lax.convert_element_type(value, array.dtype)


def as_received(value: jax.Array, slot: Var) -> jax.Array:
    """Inverts `as_sent`."""
    return jax.random.wrap_key_data(value, dtype=shape_of(slot).dtype) if _is_key(slot) else value
