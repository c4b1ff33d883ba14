"""The compiled functions of an algorithm.

The training loop calls `init` and `step`. The commands `evaluate`, `sample`, `export` and `inspect`
call the others. Each family of algorithms has a subclass of `Functions`, which holds a `Learner`,
writes `_initial` and `_step`, and calls `define`.
"""

from collections.abc import Callable, Mapping
from functools import partial
from types import MappingProxyType
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.sharding import NamedSharding, PartitionSpec

from research.base import Tree
from research.communication.message import Expected
from research.hosts.group.log import silenced
from research.hosts.system.device_memory import fetched
from research.learner import Batch, Learner, StepMetrics
from research.learner.placed_model import shardings_of
from research.learner.stack import replica_at, stack_copies
from research.parallel.compiling.excess_traffic import Needs
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.library.whole_steps.creation import created
from research.parallel.spmd.layout import abstract, into_microbatches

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
    takes_turns: bool = False
    """Whether each step is one update with the learner's optimizer, as several objectives need."""
    takes_any_batch: bool = False
    """Whether the size and the mixture of its batches can change from step to step."""
    takes_inputs: bool = False
    """Whether the seed and the optimizers' numbers can be `ProgramInputs`. That needs a step
    without inner compiled functions that read them, so subclasses do not inherit it."""
    twins: Mapping[str, Callable[[], "Functions | None"]] = MappingProxyType({})
    """For `init`, `step` and `evaluate`, the same functions with other numbers in the user's
    algorithm and loss, if these may read any. Such numbers become `ProgramInputs`."""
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

    def _needs(self) -> Needs | None:
        """Returns the sizes that decide what a step sends, if it is one update of each model."""
        if not self.takes_turns:
            return None
        single = self.single
        weights = single.shards, single.frozen.abstract
        return Needs(self.mesh.shape, *weights, single.microbatches, self.models_per_device)

    def _initial(self, weights: Tree = None) -> State:
        """Returns the state before the first step."""
        return self.single.initial(weights)

    def _step(self, state: State, batch: Batch) -> tuple[State, StepMetrics]:
        """Returns the next state, and the metrics of the step."""
        return self.single.update(state, batch)

    def _evaluated(self, state: State) -> tuple[Tree, Tree]:
        """Returns the parameters and buffers that evaluations use."""
        return self.single.trained(state), state.buffers

    def define(self, shapes: State, shardings: State, of_metrics: Any = None) -> None:
        """Sets the attributes above for a state with these `shapes` and `shardings`. `of_metrics`
        is the sharding of a step's metrics (None: replicated)."""
        self.abstract_state = self.single.as_stored(abstract(shapes, shardings))
        self.shardings = shardings = shardings_of(self.abstract_state)
        self._definitions: dict[object, tuple[Callable[..., Tree], Callable[..., Tree]]] = {}
        self.init = self._jitted(partial(jax.jit, out_shardings=shardings), self._initial)
        results = shardings, of_metrics or self.replicated
        donating = partial(self.jit, donate_argnums=0, out_shardings=results)
        self.step = self._jitted(donating, self.single.after_step.required_in(self._step))
        replicating = partial(self.jit, out_shardings=self.replicated)
        self.evaluate = self._jitted(replicating, self._evaluate)
        self.evaluate_each = replicating(self._evaluate_each)

    def init_in_pieces(self, weights: Tree) -> State:
        """Is `init` for an offloaded state, whose arrays the devices hold one at a time."""
        program = make_jaxpr(self._initial)(weights)
        shardings, structure = jax.tree.flatten(self.shardings)
        return jax.tree.unflatten(structure, created(program, jax.tree.leaves(weights), shardings))

    def _jitted(self, jit: Callable[..., Tree], function: Callable[..., Tree]) -> Tree:
        """Returns `jit(function)`, and keeps both, so that `shared` can trace it again."""
        program = jit(function)
        self._definitions[program] = jit, function
        return program

    def _stop_donating(self) -> bool:
        """Lets `step` leave its argument intact. Returns False for a step of an engine's own."""
        if self.step not in self._definitions:
            return False
        donating, step = self._definitions.pop(self.step)
        self.step = self._jitted(partial(donating, donate_argnums=()), step)
        return True

    def shared(self, program: Any, *arguments: Any) -> Any:
        """Returns `init`, `step` or `evaluate`, lowered to a program that runs with other seeds
        and numbers share, if there is one."""
        if program not in getattr(self, "_definitions", ()):  # as in an engine of a user
            return program.lower(*arguments)
        names = [name for name in self.twins if getattr(self, name) is program]
        twin = self.twins[names[0]]() if names else None
        takes_inputs = self.takes_inputs and "takes_inputs" in vars(type(self))
        is_open = takes_inputs and program is not self.evaluate
        if not (is_open or twin):
            return program.lower(*arguments)
        inputs = self.single.inputs
        jit, function = self._definitions[program]
        if twin is not None:
            function = inputs.found_beside(function, partial(twin._as_twin, self.single, names[0]))
        return inputs.lower(jit, function, self.replicated, *arguments, is_open=is_open)

    def _as_twin(self, original: Learner, name: str, *arguments: Tree) -> Tree:
        """Calls the function `name` with the inputs and the frozen weights of the `original`."""
        _, function = self._definitions[getattr(self, name)]
        frozen = self.single.frozen.replaced(original.frozen.current)
        with self.single.inputs.borrowed_from(original.inputs), frozen, silenced():
            return function(*arguments)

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
        module = model if isinstance(model, nnx.Module) else model.module
        if self.single.offload:
            nnx.update(module, jax.tree.map(fetched, nnx.state(module)))
        return [module]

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

    def with_settings(self, state: State) -> State:
        """Returns a restored state in which the present settings replace any that it holds."""
        return state

    def extra_inputs(self, step: int) -> dict[str, np.ndarray]:
        """Returns the inputs of `step` (from 0) that are not in its batch. They are replicated on
        all devices."""
        return {}

    def extra_metrics(self, step: int, state: State) -> dict[str, Any]:
        """Returns metrics that are computed only for logged steps, after `step` updates."""
        return {}

    def metrics_before(self, step: int, state: State) -> dict[str, Any]:
        """Returns `extra_metrics` that need the `state` before the logged `step` (from 1)."""
        return {}

    def costly_metrics(self, state: State, batch: Batch) -> dict[str, Any]:
        """Returns metrics of the next step that repeat a part of it, for `--run.log-layers`."""
        return {}

    def check_predicts(self) -> None:
        """Raises UserError if the algorithm trains no model that can predict for any record."""

    def undefined_metrics(self, metrics: dict[str, float]) -> list[str]:
        """Returns the names of a step's `metrics` that are NaN since it had no examples."""
        return []

    def stop_reason(self, metrics: dict[str, float]) -> str | None:
        """Returns the reason why the run cannot continue after a step with these metrics, or
        None."""
        return None

    def step_warning(self, metrics: dict[str, float]) -> str | None:
        """Returns a warning about a step with these metrics, or None."""
        return None

    # For a look inside: gradients, norms and drift. No step calls these ---------------------------

    def one_model(self, state: State) -> tuple[Tree, Tree]:
        """Returns the parameters and buffers that are being trained, without a moving average: the
        server's, or the mean of all copies."""
        parameters = state.parameters
        if self.copies is not None:
            parameters = jax.tree.map(lambda leaf: leaf.mean(axis=0), parameters)
        return parameters, self._evaluated(state)[1]

    def plain_batches(self, batch: Batch) -> Batch:
        """Returns the examples of a step as batches for one model, [batches, rows, ...]."""
        extra = self.extra_inputs(0)
        rows = {name: leaf for name, leaf in batch.items() if name not in extra}
        return jax.tree.map(lambda leaf: into_microbatches(leaf, self.models_per_device), rows)

    def every_batch(self, batch: Batch) -> Batch:
        """Is `plain_batches` with all examples of a step, where that returns only some."""
        return self.plain_batches(batch)

    def local_models(self, state: State, batch: Batch) -> tuple[Any, Tree] | None:
        """Returns the numbers of the replicas, workers, members or clients (-1: absent), and their
        parameters [models, ...]. None if there is one model. It gets the state of `on_devices`."""
        return None if self.copies is None else (np.arange(self.copies), state.parameters)

    def on_devices(self, state: State, batch: Batch) -> State:
        """Returns the part of `state` that the step with `batch` has on the devices."""
        return state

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

    def first_exchanges(self, start: int) -> list[int]:
        """Returns the steps after `start` (from 1) that send a scheduled message for the first
        time. They connect devices, and may take much longer than the steps before them."""
        return []

    @property
    def state_on_devices(self) -> State:
        """The part of the abstract state that is on the devices during a step."""
        return self.abstract_state


def model_at(stacked: Tree, number: jax.Array, shardings: Tree) -> Tree:
    """Returns one of the `stacked` models [models, ...], with the `shardings` of a single one."""
    # XLA turns a `take` over the sharded axis into an all-reduce of one model.
    model = jax.tree.map(lambda rows: rows.take(number, axis=0, mode="clip"), stacked)
    return jax.lax.with_sharding_constraint(model, shardings)


def with_model_at(stacked: Tree, number: jax.Array, model: Tree) -> Tree:
    """Returns the `stacked` models with a new `model` at this `number`, or with several."""
    return jax.tree.map(lambda rows, new: rows.at[number].set(new), stacked, model)


def zeros_of(function: Callable[..., Tree], *arguments: Tree) -> Tree:
    """Returns zeros like the result of a call, which is only traced. They begin a sum."""
    return jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), jax.eval_shape(function, *arguments))


def with_leading_axis(sharding: NamedSharding) -> NamedSharding:
    """Returns the sharding of arrays with another axis in front, which is not split."""
    return NamedSharding(sharding.mesh, PartitionSpec(None, *sharding.spec))
