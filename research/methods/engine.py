"""An engine turns the step of one model into the step of an algorithm.

Each family has one engine, which is a set of pure functions around a `LocalUpdate`. A run and
`research.jit(algorithm=...)` compile the same ones.
A family writes `initial`, `advance` and `_placed`. The other methods answer the questions of a run.
"""

from collections.abc import Callable
from functools import cached_property
from typing import Any, ClassVar, Final, NamedTuple

import jax
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec
from jax.stages import Wrapped

from research.base import Tree
from research.communication.message import Expected
from research.methods.local_update import LocalUpdate
from research.methods.state import NO_HOOKS, Batch, StepMetrics
from research.parallel.spmd.fsdp import shardings_of
from research.parallel.spmd.layout import BatchLayout, into_microbatches
from research.privacy.exact_noise import Grid

State = Any


class Clipping(NamedTuple):
    """The way in which an algorithm clips a microbatch on its mesh."""

    summed: Callable[[tuple[Tree, Tree], Batch, jax.Array], Tree]
    """`summed((parameters, buffers), rows, bounds)`: the clipped sum over all devices."""
    layout: BatchLayout
    """The rows of a microbatch, on all devices."""
    groups: int = 1
    """Number of `bounds`."""
    grid: Grid | None = None
    """The grid of the sum, if that has integers."""


class Engine[Single: LocalUpdate]:
    """The functions of an algorithm on one mesh. The defaults train a single model."""

    model_fields: ClassVar[tuple[str, ...]] = "parameters", "buffers", "optimizer"
    """The fields of a state that belong to the model. Around a step, the user holds them."""
    copies: int | None = None
    """Size of the leading axis of the state's parameters, if it has several models."""
    evaluates_average: bool = True
    """Whether evaluations use the moving average of the weights, if the optimizer keeps one."""
    takes_turns: bool = False
    """Whether each step is one update with the model's optimizer, as several objectives need."""
    takes_any_batch: bool = False
    """Whether the size and the mixture of its batches can change from step to step."""
    takes_inputs: bool = False
    """Whether the seed and the optimizers' numbers can be `ProgramInputs`. That needs a step
    without inner compiled functions that read them, so subclasses do not inherit it."""
    keeps_state_on_host: bool = False
    """Whether its programs are `called_by_host`."""

    def __init__(self, single: Single):
        self.single: Final = single
        self.mesh = single.mesh
        self.replicated: Any = NamedSharding(single.mesh, PartitionSpec())
        self.metric_sharding = self.replicated

    def initial(self, weights: Tree = None) -> State:
        """Returns the state before the first step. It has any given `weights`."""
        return self.single.initial(weights)

    def advance(self, state: State, batch: Batch) -> tuple[State, Tree]:
        """Returns the next state, and the results of the step. Those of a run are its metrics."""
        return self.single.update(state, batch, NO_HOOKS)

    def _placed(self) -> State:
        """Returns the shapes and shardings of the `initial` state."""
        return self.single.abstract_state

    @cached_property
    def state_on_devices(self) -> State:
        """The shapes and shardings of the state that a program gets."""
        return self.single.as_stored(self._placed())

    @cached_property
    def shardings(self) -> State:
        """Only the shardings."""
        return shardings_of(self.state_on_devices)

    @property
    def abstract_state(self) -> State:
        """The same for the whole state, as a checkpoint has it."""
        return self.state_on_devices

    def called_by_host(self, name: str, program: Wrapped) -> Wrapped:
        """Returns the `program` of the function `name` for a whole state."""
        return program

    # The trained model ----------------------------------------------------------------------------

    is_ensemble: bool = False
    """Whether it combines the outputs of several members."""

    def evaluated(self, state: State) -> tuple[Tree, Tree]:
        """Returns the parameters and buffers that evaluations use."""
        return self.single.trained(state), state.buffers

    # For the loop ---------------------------------------------------------------------------------

    reduce_metrics: Wrapped | None = None
    """Reduces the metrics of a step over devices. None if the step itself does it."""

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

    def costly_metrics(self, state: State, batch: Batch) -> StepMetrics:
        """Returns metrics of the next step that repeat a part of it, for `--run.log-layers`. A run
        compiles this function."""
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
        return parameters, self.evaluated(state)[1]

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
