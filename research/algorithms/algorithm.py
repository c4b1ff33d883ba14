"""The interface of all algorithms. An algorithm is a frozen dataclass of its settings.

The training loop and the commands `evaluate`, `sample`, `export` and `inspect` are the same for all
algorithms. They call three methods:

    data = algorithm.prepare_data(data, seed)        the data set, for example divided among clients
    algorithm = algorithm.resolve(setup)             the algorithm, with a value for every setting
    training = algorithm.build(setup)                compiled functions, batches and evaluation

A `Setup` has the settings and data that an algorithm gets from a run, and makes the learner from
them. A `Training` has the compiled steps, batches and evaluations that an algorithm gives to the
training loop.

`Functions` is the interface of the compiled functions. The training loop calls `init` and `step`.
The commands `evaluate`, `sample`, `export` and `inspect` call the others. Each family of algorithms
has a subclass, which holds a `Learner`, writes `_initial` and `_step`, and calls `define`.
"""

import itertools
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from copy import copy
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache, partial
from types import MappingProxyType
from typing import Any, ClassVar, Literal, NamedTuple, Self

import jax
import numpy as np
import optax
from flax import nnx
from jax.sharding import NamedSharding, PartitionSpec

from research.base import Tree
from research.base.configuration import is_shipped, multiples_near
from research.base.piecewise import Piecewise
from research.communication.message import Expected
from research.data import (
    Batches,
    Dataset,
    LabeledArrays,
    Source,
    evaluated_examples,
    evaluation_batches,
)
from research.data.loading import check_labels
from research.data.source import Workers, as_bytes, read_rows, reading
from research.data.streams import Stream, StreamBatches
from research.data.texts.client_texts import ClientWindows, ScoredOnce
from research.errors import UserError
from research.hosts.group.log import inform_once, silenced
from research.hosts.launcher.supervision import expect_slow_steps
from research.hosts.system.cpu import release_freed_memory
from research.learner import Batch, Learner, ModelConfig, StepMetrics, num_rows
from research.learner.evaluation.totals import Sums, evaluate, sums_of
from research.learner.objectives import Turns, parts_of_evaluation
from research.learner.stack import replica_at, stack_copies
from research.losses import CrossEntropy, Objective
from research.losses.loss import TargetLoss
from research.losses.objective import FunctionObjective
from research.optimizers import Optimizer, is_schedule_free, logged_learning_rate
from research.optimizers.groups import freezes
from research.optimizers.mup.running import NO_MUP, RunningMuP
from research.optimizers.optimizer import with_learning_rate, with_other_numbers
from research.parallel.compiling.excess_traffic import Needs, warn_of_traffic
from research.parallel.compiling.program_inputs import ProgramInputs
from research.parallel.pipelines.schedules import PipelineConfig
from research.parallel.spmd.compilation import compile_on_all_processes
from research.parallel.spmd.layout import BatchLayout, abstract, into_microbatches, shared_batch
from research.parallel.spmd.mesh import MeshConfig
from research.parallel.steps.jit import Jit
from research.privacy import Account, StepKeys

EVALUATION_BYTES = 2**32
"""Limit of all intermediate results of a split that is evaluated at once. Few of them live long."""


class Setup(NamedTuple):
    """The settings and the data of a run that an algorithm needs."""

    model: ModelConfig
    """The settings that build the model."""
    data: Dataset
    """The data set that `prepare_data` has returned. If a finished run is only evaluated, it may
    have sizes and shapes without data."""
    optimizer: Optimizer
    """The settings of the optimizer. With replicas or clients, it takes their local steps."""
    mesh: jax.sharding.Mesh
    """All devices of the run, with every named axis."""
    steps: int
    """Number of steps of the whole run, or of rounds in federated learning."""
    batch_size: int
    """`--data.batch`: number of examples in a step, or in a local step of a client or member."""
    seed: int = 0
    """`--run.seed`: seed of the initialization, and of all random choices that are not secret."""
    pipeline: PipelineConfig = PipelineConfig()
    """The schedule and the blocks for the mesh's axis `stage`."""
    keys: StepKeys | None = None
    """The secret keys of the run (None: new ones), for private algorithms."""
    loss: Objective = CrossEntropy()
    """The objective that the run minimizes."""
    after_step: Callable[..., None] | None = None
    """The user's function that changes the module after each update, if there is one."""
    zero: int = 3
    """Stage of ZeRO."""
    later_batches: tuple[tuple[int, int], ...] = ()
    """Batch sizes that follow `batch_size`, as pairs of a first step and a size."""
    independent_examples: bool | None = None
    """The user's statement about the examples of a batch, if there is one."""
    loss_by_microbatch: bool = False
    """Whether a loss that may compare examples gets one microbatch at a time."""
    shard_over_context: bool = False
    """Whether `context` shards the weights together with `fsdp`."""
    mup: RunningMuP = NO_MUP
    """How μP scales the model and its updates. The default scales nothing."""

    def learning_rate_schedule(self) -> optax.Schedule:
        """Returns the optimizer's learning rate by step. Raises UserError if it is not known."""
        return with_learning_rate(self.optimizer).learning_rate_schedule(self.steps)

    def learner(
        self,
        schedule: optax.Schedule | None = None,
        rate: optax.Schedule | None = None,
        outside: tuple[str, ...] = ("replica",),
        any_order: bool = False,
    ) -> Learner:
        """Returns the learner of one model. The algorithm uses the mesh axes `outside` itself.

        `schedule` replaces the learning-rate schedule of the optimizer. `rate` replaces only the
        factor of the updates, while `schedule` is still logged as the learning rate. With
        `any_order`, the algorithm leaves the rows of stacks to the learner.
        """
        any_order &= fits_any_order(self.optimizer, self.after_step, isinstance(self.loss, Turns))
        specification = self.data.specification
        factors = getattr(self.optimizer, "rate_factors", {})
        optimizer = self.optimizer.build(self.steps, rate or schedule)
        logged = schedule or self.optimizer.known_learning_rate(self.steps)
        inputs, extended = ProgramInputs(), optax.with_extra_args_support
        if isinstance(self.loss, Turns):
            optimizer, logged = self.loss.optimizer(self.optimizer, self.steps), None
        elif logged is not None:
            shared = partial(inputs.found_in, settings=self.optimizer, vary=with_other_numbers)
            update = shared(lambda own: extended(own.build(self.steps, rate or schedule)).update)
            optimizer = optax.GradientTransformationExtraArgs(optimizer.init, update)
            logged = schedule or shared(lambda own: own.known_learning_rate(self.steps))
        learner = Learner(
            self.model,
            replace(specification, example=specification.example_of(self.data.unit)),
            optimizer,
            logged,
            self.mesh,
            self.seed,
            self.optimizer.microbatches,
            self.pipeline,
            outside,
            self.loss,
            partial(freezes, factors),
            self.optimizer.skip_non_finite,
            self.after_step,
            self.zero,
            any_order,
            self.shard_over_context,
            self.mup,
            self.batch_size,
        )
        learner.inputs = inputs
        learner.analysis.independent_examples = self.independent_examples
        learner.analysis.loss_by_microbatch = self.loss_by_microbatch
        if outside and is_schedule_free(learner.abstract_state.optimizer):
            raise UserError(
                "a schedule-free optimizer evaluates other parameters than it trains, and this "
                "algorithm does not know them: use --algorithm synchronous, or another optimizer"
            )
        return learner


State = Any


def fits_any_order(optimizer: Optimizer, after_step: Any, takes_turns: bool) -> bool:
    """Returns whether an update gives the same result for any `LayerOrder` of the stacks."""
    return optimizer.takes_any_order and after_step is None and not takes_turns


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
        init, single = self.single.init, self.single
        if single.inputs.traced is not None:  # a trace that JAX has kept would have a constant seed
            init = jax.jit(partial(init.__wrapped__), out_shardings=single.shardings)
        return init(weights)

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
        step = self.single.after_step.required_in(self._step)
        self.step = self.jit(step, donate_argnums=0, out_shardings=results)
        self.evaluate = self.jit(self._evaluate, out_shardings=self.replicated)
        self.evaluate_each = self.jit(self._evaluate_each, out_shardings=self.replicated)
        self._definitions: dict[object, tuple[Callable[..., Tree], Callable[..., Tree]]] = {
            self.init: (partial(jax.jit, out_shardings=shardings), self._initial),
            self.step: (partial(self.jit, donate_argnums=0, out_shardings=results), step),
            self.evaluate: (partial(self.jit, out_shardings=self.replicated), self._evaluate),
        }

    def _stop_donating(self) -> bool:
        """Lets `step` leave its argument intact. Returns False for a step of an engine's own."""
        if self.step not in self._definitions:
            return False
        donating, step = self._definitions.pop(self.step)
        jit = partial(donating, donate_argnums=())
        self.step = jit(step)
        self._definitions[self.step] = jit, step
        return True

    def shared(self, program: Any, *arguments: Any) -> Any:
        """Returns `init`, `step` or `evaluate`, lowered to a program that runs with other seeds
        and numbers share, if there is one."""
        if program not in getattr(self, "_definitions", ()):  # as in an engine of a user
            return program.lower(*arguments)
        names = [name for name in self.twins if getattr(self, name) is program]
        twin = self.twins[names[0]]() if names else None
        is_open = bool(vars(type(self)).get("takes_inputs")) and program is not self.evaluate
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

    def had_unproven_ghost(self, rows: int) -> bool:
        """Returns whether versions up to 0.8.0 may have clipped something else than single
        examples, in a microbatch of so many `rows`."""
        return False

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


class Training:
    """An algorithm that is ready to run on a mesh and a data set. This is the interface of the
    training loop."""

    account: Account | None = None
    """The privacy budget, and the part that is spent, if the algorithm is private."""
    reading: tuple[int | None, int | None] = None, 0
    """Numbers of threads and of processes that read examples (None: what fits the data)."""
    feeds_numpy: bool = False
    """Whether `feed` may leave it to the compiled step to put a batch on the device."""
    mean_client_steps: float | None = None
    """Local steps of a client in a step of the run, averaged over clients, if there are clients."""
    traced: bool = False  # whether the step is compiled for a profiler
    has_examples: bool = True
    """Whether the examples of a step are here, and not at the sites of a federation."""

    def __init__(
        self,
        setup: Setup,
        functions: Functions,
        batches: Callable[[], Any],
        batch_layout: BatchLayout,
        evaluation_layout: BatchLayout | None = None,
        rows_at_once: int | None = None,
    ):
        """`batches()` is called when the first batch is needed. It returns an object with the
        interface of `Batches`. `rows_at_once` is the number of examples whose activations a step
        holds at the same time, on all devices (None: a microbatch)."""
        self.setup, self.functions = setup, functions
        self.data = setup.data
        self._make_batches = batches
        self.batch_layout = batch_layout
        self.layouts: Piecewise[BatchLayout] = Piecewise.of(batch_layout)  # of all steps
        self.evaluation_layout = evaluation_layout or batch_layout
        self.rows_at_once = rows_at_once or setup.batch_size // setup.optimizer.microbatches
        self.compiling_seconds = 0.0  # of the step
        self.workers = Workers()  # of the latest `feed`
        self._programs: dict[int, Any] = {}  # by the rows of their batch
        self._compiled: dict[Any, Any] = {}

    def check_new_run(self) -> None:
        """Raises UserError if a new run would lose some of its batches. A family may know that."""

    @property
    def deterministic(self) -> bool:
        """Whether programs for GPUs are compiled to give the same bits in every run."""
        return self.functions.single.compiler.deterministic

    @deterministic.setter
    def deterministic(self, value: bool) -> None:
        self.functions.single.compiler.deterministic = value

    # Training -----------------------------------------------------------------------------------

    @cached_property
    def batches(self) -> Any:
        """The batches of all steps. Each depends only on (seed, step), unless it is of a stream."""
        return self._make_batches()

    @property
    def units_per_step(self) -> int:
        """Number of tokens or examples in an average step."""
        context = self.data.specification.shape[0] if self.data.unit == "tokens" else 1
        return self.batches.examples * context

    @property
    def units(self) -> Piecewise[int]:
        """Number of tokens or examples in each step. `units_per_step` is that of the first ones."""
        first = self.batch_layout.count
        return self.layouts.map(lambda layout: self.units_per_step * layout.count // first)

    def feed(self, start: int) -> Iterator[dict[str, Any]]:
        """Yields the batch and the extra inputs of every step from `start` on, on the devices."""
        batches, layouts, self.workers = self.batches, self.layouts, Workers(*self.reading)
        changes = [step + 1 for step in layouts.changes if step > start]
        expect_slow_steps([*self.functions.first_exchanges(start), *changes])
        placing = layouts.map(partial(self._placing, getattr(batches, "source", None)))
        source, places = placing.at(0)[0], placing.map(lambda pair: pair[1])
        if source is not getattr(batches, "source", None):
            batches = copy(batches)
            batches.source = source
        elif self.feeds_numpy:
            places = Piecewise.of(dict)
        local = layouts.map(lambda layout: layout.local_rows)
        with reading(workers=self.workers):
            steps = iter(batches.iterate(start, local if local.changes else local.at(0)))
        try:
            for step in itertools.count(start):
                began = time.perf_counter()
                if (rows := next(steps, None)) is None:
                    return
                self.workers.waited += time.perf_counter() - began
                yield places.at(step)(self._checked(rows)) | self.functions.extra_inputs(step)
        finally:
            getattr(steps, "close", lambda: None)()

    def _placing(self, source: Any, layout: BatchLayout) -> tuple[Any, Callable[[Any], Any]]:
        """Returns the source to read, and the function that puts its rows on the devices.

        Images travel as bytes, a quarter of their floats, and are standardized there.
        """
        if (raw := as_bytes(source)) is None:
            return source, layout.place
        is_small = raw.mean.size * self.setup.batch_size < MIN_SCALED_ON_CPU
        is_cpu = self.setup.mesh.devices.flat[0].platform == "cpu"
        if is_small and is_cpu and isinstance(source, LabeledArrays):
            return source, layout.place
        scale = _standardization(layout.sharding)

        def place(rows: dict[str, Any]) -> dict[str, Any]:
            batch = layout.place(rows)
            return batch | {"inputs": scale(batch["inputs"], mean, factor)}

        replicated = self.functions.replicated
        mean, factor = (
            jax.make_array_from_callback(x.shape, replicated, x.__getitem__) for x in raw[1:]
        )
        return raw.source, place

    def _checked(self, rows: dict[str, Any]) -> dict[str, Any]:
        """Returns `rows`. Raises UserError for a label that is no class."""
        loss, specification = self.setup.loss, self.data.specification
        if isinstance(loss, CrossEntropy) and specification.predicts_classes:
            check_labels(rows["targets"], specification.classes, loss.ignore, "an example")
        return rows

    def abstract_batch(self, step: int = 0) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and shardings of a step's batch and extra inputs."""
        extra = self.functions.extra_inputs(0)
        replicated = jax.sharding.NamedSharding(self.setup.mesh, jax.sharding.PartitionSpec())
        rows = self.layouts.at(step).abstract(self.batches.rows(0, [0]))
        return rows | abstract(extra, dict.fromkeys(extra, replicated))

    def lower(self) -> jax.stages.Lowered:
        """Returns the training step, lowered for the shapes of its batch."""
        return self.functions.step.lower(self.functions.abstract_state, self.abstract_batch())

    def lowered_at(self, step: int) -> Any:
        """Returns the training step, lowered for the batch size of this `step`."""
        functions = self.functions
        if not (functions.takes_any_batch or functions.twins):
            return self.lower()
        return functions.shared(functions.step, functions.abstract_state, self.abstract_batch(step))

    def compile(self) -> Callable[[State, Any], tuple[State, Any]]:
        """Returns the compiled training step, which has a program for each batch size."""
        programs, reduce_metrics = self._programs, self.functions.reduce_metrics
        for first, layout in self.layouts.parts.items():
            if layout.count not in programs:
                start = time.perf_counter()
                options = self.deterministic, self.traced
                programs[layout.count] = compile_on_all_processes(self.lowered_at(first), *options)
                self.compiling_seconds += time.perf_counter() - start
                if needs := self.functions._needs():
                    warn_of_traffic(programs[layout.count], needs)
                release_freed_memory()
        program, *others = programs.values()
        if reduce_metrics is None and not others:
            return program

        def step(state: State, batch: Any) -> tuple[State, Any]:
            state, metrics = (programs[num_rows(batch)] if others else program)(state, batch)
            return state, reduce_metrics(metrics) if reduce_metrics else metrics

        return step

    def _keeping_states(self) -> Callable[[State, Batch], tuple[State, StepMetrics]]:
        """Returns a step that leaves its state intact. It copies that only if it must."""
        is_ours = is_shipped(type(self)) and is_shipped(type(self.functions))
        if is_ours and not self._programs and self.functions._stop_donating():
            return lambda state, batch: self.compile()(state, batch)
        return lambda state, batch: self.compile()(jax.tree.map(_copy, state), batch)

    def program_text(self, step: int = 0) -> str:
        """Returns the text of the compiled program of a `step` (optimized HLO)."""
        return self._programs[self.layouts.at(step).count].as_text()

    def extra_metrics(self, step: int, state: State) -> dict[str, Any]:
        """Returns metrics that are computed only for logged steps, including the spent privacy
        budget."""
        metrics = self.functions.extra_metrics(step, state)
        if self.setup.optimizer.known_learning_rate(self.setup.steps) is None:
            rate = logged_learning_rate(state.optimizer)
            metrics |= {} if rate is None else {"learning_rate": rate}
        if isinstance(batches := vars(self).get("batches"), StreamBatches):  # if it has read any
            metrics = metrics | batches.metrics()
        return metrics | (self.account.observe(state) if self.account else {})

    def summary(self) -> str:
        """Returns one line about the algorithm's data or members, which is printed before
        training."""
        return ""

    # Evaluation -----------------------------------------------------------------------------------

    def evaluate(self, state: State, split: str, limit: int = 0) -> dict[str, float]:
        """Returns the loss and other metrics over a split, `validation` or `test`. `limit` is the
        largest number of batches (0: all)."""
        return self.evaluate_source(state, getattr(self.data, split), limit)

    def evaluate_source(self, state: State, source: Source, limit: int = 0) -> dict[str, float]:
        """Returns the mean of the loss and of its other metrics over the targets of `source`."""
        source = self.scored(source)
        batches = self.evaluation_batches(source, limit)
        chosen = self.evaluated_at_once(source, limit)
        if 0 < len(chosen) <= self.most_at_once:
            layout = BatchLayout.of(self.functions.replicated, len(chosen))
            batches = iter([layout.place(read_rows(source, chosen))])
        return evaluate(self.call("evaluate"), state, batches, self.has_perplexity)

    def evaluated_at_once(self, source: Source, limit: int) -> np.ndarray:
        """Returns the examples of an evaluation, if its loss is only right for a single batch and
        they fill several. Otherwise the result is empty."""
        loss, rows = self.functions.single.loss, self.evaluation_layout.count
        chosen = np.asarray(evaluated_examples(len(source), rows, limit))
        is_unknown = isinstance(loss, FunctionObjective) and loss.traits.has_unknown_count
        return chosen if is_unknown and len(chosen) > self.evaluation_part.count else chosen[:0]

    @property
    def most_at_once(self) -> int:
        """The largest number of examples that one device evaluates in a single batch."""
        return EVALUATION_BYTES // self.functions.single.traits.bytes_per_example

    def scored(self, source: Source) -> Source:
        """Returns `source` as evaluations read it: each token of a client's text counts once."""
        if not isinstance(source, ClientWindows):
            return source
        if isinstance(self.setup.loss, TargetLoss):
            return ScoredOnce(source)
        if source.repeated_targets:  # a user's function expects no weights for single targets
            inform_once(
                f"your loss gets no mask, so {source.repeated_targets:,} of the "
                f"{len(source) * source.context:,} targets of an evaluation repeat others, where a "
                "client's text does not fill its last window: the default loss scores each once"
            )
        return source

    @property
    def has_perplexity(self) -> bool:
        """Whether the exponential of the loss is a perplexity."""
        return self.data.unit == "tokens" and isinstance(self.setup.loss, CrossEntropy)

    def final_evaluation(
        self, state: State, metrics: dict[str, Any], limit: int = 0
    ) -> tuple[dict[str, Any], list[str]]:
        """Returns metrics that only `research evaluate` computes, and lines that explain the
        results. `metrics` are those of the test split."""
        return {}, []

    @cached_property
    def evaluation_part(self) -> BatchLayout:
        """The part of an evaluation's batch that is computed at once. It needs no more memory than
        a training step."""
        layout, learner = self.evaluation_layout, self.functions.single
        if layout.count <= self.rows_at_once or learner.loss.compares_examples:
            return layout
        if learner.evaluates_microbatches or learner.loss.is_unproven:
            return layout
        devices = layout.count // layout.sharding.shard_shape((layout.count,))[0]
        if self.setup.mesh.shape["stage"] > 1:  # a pipeline divides each part again
            devices *= learner.microbatches
        affordable = learner.affordable_rows(self.rows_at_once)
        parts = parts_of_evaluation(layout.count, devices, affordable)
        return BatchLayout.of(layout.sharding, layout.count // parts)

    def evaluation_batches(self, source: Source, limit: int = 0) -> Iterator[dict[str, jax.Array]]:
        """Yields the examples of `source` for an evaluation, on the devices. `limit` counts batches
        of `evaluation_layout`, each of which may come in several parts."""
        layout = self.evaluation_part
        limit *= self.evaluation_layout.count // layout.count
        chosen = evaluated_examples(len(source), layout.count, limit)
        whole, rest = divmod(len(chosen), layout.count)
        unscaled, place = self._placing(source, layout)
        parts = evaluation_batches(unscaled, layout.count, layout.local_rows, limit)
        batches = map(self._checked, _with_workers(parts, Workers(self.reading[0])))
        learner = self.functions.single
        if learner.has_own_objective and "weights" not in learner.specification.batch(1):
            batches = map(_without_weights, batches)
        if not (rest and (learner.has_own_objective or self.setup.loss.may_compare_examples)):
            yield from map(place, batches)
            return
        yield from map(place, itertools.islice(batches, whole))
        # Padding would change this loss, so all devices get the last examples as they are.
        last = BatchLayout.of(self.functions.replicated, rest)
        yield last.place(read_rows(source, chosen[-rest:]))

    def sums_of_examples(
        self, state: State, source: Source, limit: int = 0
    ) -> tuple[Sums, np.ndarray]:
        """Returns the sums over the targets of each evaluated example, and the indexes of these
        examples."""
        chosen = evaluated_examples(len(source), self.evaluation_layout.count, limit)
        batches = self.evaluation_batches(self.scored(source), limit)
        sums = sums_of(self.call("evaluate_each"), state, batches)
        return {name: values[: len(chosen)] for name, values in sums.items()}, chosen

    def call(self, name: str) -> Callable[[Any, dict[str, jax.Array]], Any]:
        """Returns the function `name` of `functions`. It is compiled at its first call."""

        def compiled(state: Any, batch: dict[str, jax.Array]) -> Any:
            key = name, num_rows(batch), jax.tree.structure(state)  # it may have only weights
            if key not in self._compiled:
                program = getattr(self.functions, name)
                if name in self.functions.twins:
                    lowered = self.functions.shared(program, state, batch)
                else:
                    lowered = program.lower(state, batch)
                self._compiled[key] = compile_on_all_processes(lowered, self.deterministic)
            return self._compiled[key](state, batch)

        return compiled


def _copy(leaf: jax.Array | np.ndarray) -> jax.Array | np.ndarray:
    if isinstance(leaf, jax.Array):
        return jax.device_put(leaf, leaf.sharding, may_alias=False)
    return np.copy(leaf)


MIN_SCALED_ON_CPU = 2**18
"""Number of pixel values in a batch below which NumPy is faster than one more program on a CPU."""


@lru_cache(maxsize=8)
def _standardization(sharding: NamedSharding) -> Any:
    """Returns a function with the bits of `LabeledArrays.rows`: a difference, then a product."""
    return jax.jit(
        lambda pixels, mean, factor: (pixels.astype(np.float32) - mean) * factor,
        out_shardings=sharding,
    )


def _with_workers(batches: Iterator[Any], workers: Workers) -> Iterator[Any]:
    with closing(workers):
        while True:
            with reading(workers=workers):
                batch = next(batches, None)
            if batch is None:
                return
            yield batch


def _without_weights(rows: dict[str, Any]) -> dict[str, Any]:
    return {name: leaf for name, leaf in rows.items() if name != "weights"}


PrivacyNeeds = Literal["none", "units", "units of clients", "clients", "votes"]
"""Names the data that the preparation of a user's files must keep apart: units, units within their
clients, whole clients, or the records behind the votes of PATE."""


@dataclass(frozen=True)
class Algorithm:
    """Base of all algorithms. The fields of a subclass are its settings."""

    uses_replicas: ClassVar[bool] = True
    """Whether the algorithm uses the mesh axis `replica`."""
    needs_data: ClassVar[bool] = False
    """Whether the shapes of a step depend on the data. Then `research inspect` loads the data."""
    varying_steps: ClassVar[bool] = False
    """Whether the amount of work in a step is random. Then the cost of a step is not known from the
    compiled program."""
    splits_batch: ClassVar[bool] = True
    """Whether `--data.batch` is split over the devices. (Clients have their own batches.)"""
    shares_data: ClassVar[bool] = True
    """Whether all examples are in one place. Only then can a teacher label them for
    distillation."""
    allows_turns: ClassVar[bool] = True
    """Whether objectives can take turns with some of its settings (`Functions.takes_turns`)."""
    allows_streams: ClassVar[bool] = True
    """Whether it can train without the number and the indexes of the examples."""
    estimates_schema: ClassVar[bool] = False
    """Whether its privacy budget (`epsilon`, `delta`) pays for what the schema leaves open."""

    def check(self, mesh: MeshConfig, optimizer: Optimizer, batch_size: int) -> None:
        """Raises UserError for settings that contradict each other. Called before data is
        loaded."""
        if mesh.replica > 1 and not self.uses_replicas:
            raise UserError(
                f"--mesh.replica {mesh.replica} needs several models, and this algorithm trains "
                "one: use --algorithm diloco (--help lists the others), or --mesh.data "
                f"{mesh.replica}"
            )
        microbatches = optimizer.microbatches
        if batch_size % microbatches:
            parts = microbatches * abs(mesh.replica * mesh.data * mesh.fsdp * mesh.expert)
            multiple = max(batch_size - batch_size % parts, parts)
            raise UserError(
                f"batch {batch_size} does not divide into {microbatches} microbatches: use "
                f"--data.batch {multiple} or another --optimizer.microbatches"
            )

    @classmethod
    def uses_length(cls, settings: dict[str, Any]) -> bool:
        """Returns whether its steps depend on `--run.steps`, given its stored `settings`."""
        return False

    def obstacle_to_mup(self) -> str | None:
        """Returns what it does against the rules of μP, or None if it can follow them."""
        return None

    def settings_without_mup(self) -> tuple[str, ...]:
        """Returns the settings, if it has them, that are norms or sizes of gradients. μP has no
        rule for these."""
        return "privacy", "clip_norm", "mu", "proximal_weight", "compensation", "q"

    def privacy_needs(self) -> PrivacyNeeds:
        """Returns how files must become examples for the ε of this algorithm to hold."""
        return "units" if self.estimates_schema else "none"

    def prepare_data(self, data: Dataset, seed: int) -> Dataset:
        """Returns the data set as the algorithm needs it, for example divided among clients."""
        return data

    def resolve(self, setup: Setup) -> Self:
        """Returns the algorithm with a value for every setting that depends on the mesh or the
        data. The result is saved in config.json, so that the run can continue on another mesh."""
        return self

    def build(self, setup: Setup) -> Training:
        """Returns the training of a resolved algorithm. Raises UserError if settings, model, data
        and mesh do not fit together."""
        raise NotImplementedError

    def around(self, step: Jit) -> Callable[..., Tree]:
        """Returns a user's `step` with this algorithm, for `research.jit(algorithm=...)`."""
        raise UserError(
            f"{type(self).__name__} cannot run around a step, as replicas, clients and DP-SGD can: "
            "give your loss to `research.Experiment.from_loss`"
        )

    # For launchers, autotuning and distillation ---------------------------------------------------

    def disjoint_members(self) -> int:
        """Returns the number of ensemble members, if they train on disjoint parts of the data, or
        0."""
        return 0

    def num_models(self) -> int | None:
        """Returns the number of replicas, workers or clients of a round, which `--mesh.replica`
        must divide. None: it follows from the mesh."""
        return None

    def examples_per_step(self, batch_size: int, client_examples: Callable[[], int]) -> int:
        """Returns the number of examples whose gradients an average step or round computes.
        `client_examples` returns the mean size of a client, and may have to load the data."""
        return batch_size

    def workers_in_turn(self) -> int:
        """Returns the number of workers that take turns, if each step of a run belongs to a single
        worker. Otherwise returns 1."""
        return 1

    def schedules(self, per_device: int) -> "dict[str, Algorithm]":
        """Returns the schedules that `--algorithm.schedule auto` compares for the models of a
        device, by name. The first one needs the least memory. Empty if the schedule is fixed."""
        return {}


def on_shared_batches(
    setup: Setup, functions: Functions, per_device: int = 1, kind: type[Training] = Training
) -> Training:
    """Returns a training whose steps have one batch of the whole data set, split over the mesh.
    `kind` is its class."""
    layout = shared_batch(setup.mesh, setup.batch_size, setup.optimizer.microbatches, per_device)
    layouts, microbatches = Piecewise.of(layout), setup.optimizer.microbatches
    for step, size in setup.later_batches if functions.takes_any_batch else ():
        devices = layout.count // layout.sharding.shard_shape((layout.count,))[0]
        if size % (parts := devices * per_device * microbatches):
            raise UserError(
                f"--run.batch-schedule {step}:{size} does not divide into the {parts} parts that "
                f"devices, replicas and microbatches need: use {multiples_near(size, parts)}"
            )
        layouts.parts[step] = shared_batch(setup.mesh, size, microbatches, per_device)
    sizes = layouts.map(lambda layout: layout.count)

    def batches() -> Batches | StreamBatches:
        if isinstance(train := setup.data.train, Stream):
            return StreamBatches(train, sizes, setup.seed, setup.steps)
        return Batches(train, sizes, setup.seed)

    training = kind(setup, functions, batches, layout)
    training.rows_at_once //= per_device
    training.layouts = layouts
    return training
