"""The interface of the compiled functions of all algorithms.

The training loop calls `init` and `step`. The commands `evaluate`, `sample`, `export` and `inspect`
call the others. Each family of algorithms has a subclass, which holds a `Learner`, writes
`_initial` and `_step`, and calls `define`.
"""

from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from flax import nnx
from jax.sharding import NamedSharding, PartitionSpec

from research.communication.expected import Expected
from research.learner import Batch, Learner, StepMetrics
from research.learner.stack import replica_at, stack_copies
from research.parallel.layout import abstract

Tree = Any
State = Any


class Functions:
    """Functions of a training state on one mesh. Call them within `jax.set_mesh(mesh)`."""

    init: Any
    """`init(weights=None)`: returns the initial state. See `Learner.start` for the `weights`."""
    step: Any
    """`step(state, batch)`: returns the next state, and the metrics of the step."""
    evaluate: Any
    """`evaluate(state, batch)`: returns the `Totals` of the losses over the batch."""
    evaluate_each: Any = None
    """`evaluate_each(state, batch)`: returns the same for each example. None if the algorithm does
    not support it."""
    reduce_metrics: Callable[[Any], Any] | None = None
    """Reduces the metrics of a step over devices. None if the step itself does it."""

    jit: Any
    """`jit(function)`: returns `jax.jit(function)`, for a function that may call the model."""

    shardings: Any
    """Sharding of every array of the state."""
    abstract_state: Any
    """Shapes and shardings of the state."""
    evaluates_average: bool = True
    """Whether evaluations use the moving average of the weights, if the optimizer keeps one."""
    copies: int | None = None
    """Size of the leading axis of the state's parameters, if it has several models."""

    def __init__(self, single: Learner):
        """`single` is the learner of a single model."""
        self.single = single
        self.mesh = single.mesh
        self.specification = single.specification
        self.structure = single.structure
        self.jit = single.jit
        self.replicated: Any = NamedSharding(single.mesh, PartitionSpec())

    def _initial(self, weights: Tree = None) -> State:
        """Returns the state before the first step."""
        return self.single.init(weights)

    def _step(self, state: State, batch: Batch) -> tuple[State, StepMetrics]:
        """Returns the next state, and the metrics of the step."""
        return self.single.update(state, batch)

    def _evaluated(self, state: State) -> tuple[Tree, Tree]:
        """Returns the parameters and buffers that evaluations use."""
        return self.single.trained(state), state.buffers

    def define(self, shapes: State, shardings: State, of_metrics: Any = None) -> None:
        """Sets the attributes above for a state with these `shapes` and `shardings`. `of_metrics`
        is the sharding of a step's metrics (None: replicated)."""
        self.shardings, self.abstract_state = shardings, abstract(shapes, shardings)
        self.init = jax.jit(self._initial, out_shardings=shardings)
        results = shardings, of_metrics or self.replicated
        self.step = self.jit(self._step, donate_argnums=0, out_shardings=results)
        self.evaluate = self.jit(self._evaluate, out_shardings=self.replicated)
        self.evaluate_each = self.jit(self._evaluate_each, out_shardings=self.replicated)

    def _evaluate(self, state: State, batch: Batch) -> Any:
        return self.single.totals(*self._evaluated(state), batch)

    def _evaluate_each(self, state: State, batch: Batch) -> Any:
        return self.single.totals_of_each(*self._evaluated(state), batch)

    def model(self, state: State) -> Any:
        """Returns the trained model, which can be called on inputs [batch, ...]."""
        return self.single.model(state)

    def parameters(self, state: State) -> Tree:
        """Returns the parameters of the trained model for an export, in the layout of the model."""
        return self.single.parameters(state)

    is_ensemble: bool = False
    """Whether `model` combines the outputs of several `modules`."""

    def modules(self, state: State) -> list[Any]:
        """Returns the Flax modules of the trained model. All processes must call this."""
        model = self.model(state)
        return [model if isinstance(model, nnx.Module) else model.module]

    def to_pipeline_layout(self, parameters: Tree) -> Tree:
        """Converts parameters from the layout of the model to the layout of the state: the inverse
        of `parameters`."""
        parameters = self.single.to_pipeline_layout(parameters)
        return parameters if self.copies is None else stack_copies(parameters, self.copies)

    def with_parameters(self, state: State, parameters: Tree) -> State:
        """Returns the initial state with other `parameters`, which are in the layout of the state.
        Optimizers and rules start from those of the first model."""
        if self.copies is None:
            return self.init(parameters)
        state = self.init(replica_at(parameters, 0))
        pairs = zip(jax.tree.leaves(state.parameters), jax.tree.leaves(parameters), strict=True)
        given = {id(old): new for old, new in pairs}
        return jax.tree.map(lambda leaf: given.get(id(leaf), leaf), state)

    def extra_inputs(self, step: int) -> dict[str, np.ndarray]:
        """Returns the inputs of `step` (from 0) that are not in its batch. They are replicated on
        all devices."""
        return {}

    def extra_metrics(self, step: int, state: State) -> dict[str, Any]:
        """Returns metrics that are computed only for logged steps, after `step` updates."""
        return {}

    def stop_reason(self, metrics: dict[str, float]) -> str | None:
        """Returns the reason why the run cannot continue after a step with these metrics, or
        None."""
        return None

    # For `research inspect`, which compares the compiled program with theory ----------------------

    models_per_device: int = 1
    """Number of models that a device trains in a step."""
    own_batches: bool = False
    """Whether each model along `replica` has its own batch."""
    theory_covers_models: bool = True
    """Whether the bytes that the training of a single model sends are known. For clients they are
    not, because their numbers of steps differ."""

    def rows_of_a_model(self, batch: int) -> int:
        """Returns the number of examples for one model, in a step with `batch` examples."""
        return batch

    def expected_messages(self) -> list[Expected]:
        """Returns the messages of a step over `replica`, except for the gradients of single
        models."""
        return []

    @property
    def state_on_devices(self) -> State:
        """The part of the abstract state that is on the devices during a step."""
        return self.abstract_state
