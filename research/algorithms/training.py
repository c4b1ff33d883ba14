"""What an algorithm gives to the training loop: its batches, its compiled step, its evaluation."""

import itertools
import time
from collections.abc import Callable, Iterator
from copy import copy
from functools import cached_property, partial
from typing import Any

import jax
import numpy as np

from research.algorithms.feeding import checked, evaluation_feed, placing
from research.algorithms.padded_data import saving_of_run
from research.algorithms.programs import EVALUATE, STEP, Programs, needs_of
from research.algorithms.setup import Setup
from research.base.configuration import is_shipped, multiples_near
from research.base.piecewise import Piecewise
from research.data import Batches, Source, evaluated_examples
from research.data.source import Workers, read_rows, reading
from research.data.stream_batches import StreamBatches
from research.data.streams import Stream
from research.data.texts.client_texts import ClientWindows, ScoredOnce
from research.errors import UserError
from research.hosts.launcher.supervision import expect_slow_steps
from research.hosts.system.cpu import release_freed_memory
from research.losses import CrossEntropy
from research.losses.loss import TargetLoss
from research.losses.objective import FunctionObjective
from research.methods.engine import Engine, State
from research.methods.state import Batch, StepMetrics
from research.models.model import num_rows
from research.optimizers import logged_learning_rate
from research.parallel.compiling.excess_traffic import warn_of_traffic
from research.parallel.gradients.padding_probe import Saving
from research.parallel.jaxprs.surroundings import OUTERMOST, Outermost, Padding
from research.parallel.spmd.compilation import compile_on_all_processes
from research.parallel.spmd.layout import BatchLayout, abstract, shared_batch
from research.privacy import Account
from research.recipe import RunStep
from research.recipe.evaluation.one_model import affordable_rows, keeps_batches_whole
from research.recipe.evaluation.totals import Sums, evaluate, sums_of
from research.recipe.objectives import parts_of_evaluation

EVALUATION_BYTES = 2**32
"""Limit of all intermediate results of a split that is evaluated at once. Few of them live long."""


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
        engine: Engine[RunStep],
        batches: Callable[[], Any],
        batch_layout: BatchLayout,
        evaluation_layout: BatchLayout | None = None,
        rows_at_once: int | None = None,
    ):
        """`batches()` is called when the first batch is needed. It returns an object with the
        interface of `Batches`. `rows_at_once` is the number of examples whose activations a step
        holds at the same time, on all devices (None: a microbatch)."""
        self.setup = setup
        self.engine = engine
        self.programs = Programs(engine)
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
        return self.engine.single.compilation.deterministic

    @deterministic.setter
    def deterministic(self, value: bool) -> None:
        self.engine.single.compilation.deterministic = value

    # Batches --------------------------------------------------------------------------------------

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
        batches, layouts = self.batches, self.layouts
        self.workers = Workers(*self.reading)
        changes = [step + 1 for step in layouts.changes if step > start]
        expect_slow_steps([*self.engine.first_exchanges(start), *changes])
        original = getattr(batches, "source", None)
        placings = layouts.map(partial(placing, self.setup, original))
        source, _ = placings.at(0)
        places = placings.map(lambda pair: pair[1])
        if source is not original:  # other readers of `self.batches` need the scaled images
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
                yield places.at(step)(checked(self.setup, rows)) | self.engine.extra_inputs(step)
        finally:
            getattr(steps, "close", lambda: None)()

    # Compiling ------------------------------------------------------------------------------------

    def abstract_batch(self, step: int = 0) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and shardings of a step's batch and extra inputs."""
        extra = self.engine.extra_inputs(0)
        rows = self.layouts.at(step).abstract(self.batches.rows(0, [0]))
        return rows | abstract(extra, dict.fromkeys(extra, self.engine.replicated))

    @cached_property
    def saving(self) -> Saving:
        """The padding that the step skips. All processes must ask for it."""
        # The decision would reveal something about the examples of a private run.
        if self.account is not None or not self.has_examples:
            return Saving(Padding.COMPUTED)
        rows = self.engine.rows_of_a_model(self.setup.batch_size)
        return saving_of_run(self.engine.single, self.data.train, rows)

    def lower(self) -> jax.stages.Lowered:
        """Returns the training step, lowered for the shapes of its batch."""
        with OUTERMOST(Outermost(padding=self.saving.padding)):
            return self.programs.step.lower(self.engine.abstract_state, self.abstract_batch())

    def lowered_at(self, step: int) -> Any:
        """Returns the training step, lowered for the batch size of this `step`."""
        batch = self.abstract_batch(step)
        with OUTERMOST(Outermost(padding=self.saving.padding)):
            return self.programs.shared(STEP, self.engine.abstract_state, batch)

    def compile(self) -> Callable[[State, Any], tuple[State, Any]]:
        """Returns the compiled training step, which has a program for each batch size."""
        programs, reduce_metrics = self._programs, self.engine.reduce_metrics
        for first, layout in self.layouts.parts.items():
            if layout.count not in programs:
                start = time.perf_counter()
                options = self.deterministic, self.traced
                programs[layout.count] = compile_on_all_processes(self.lowered_at(first), *options)
                self.compiling_seconds += time.perf_counter() - start
                if needs := needs_of(self.engine):
                    warn_of_traffic(programs[layout.count], needs)
                release_freed_memory()
        program, *others = programs.values()
        if reduce_metrics is None and not others:
            return program

        def step(state: State, batch: Any) -> tuple[State, Any]:
            for_batch = programs[num_rows(batch)] if others else program
            state, metrics = for_batch(state, batch)
            return state, reduce_metrics(metrics) if reduce_metrics else metrics

        return step

    def _keeping_states(self) -> Callable[[State, Batch], tuple[State, StepMetrics]]:
        """Returns a step that leaves its state intact. It copies that only if it must."""
        is_ours = is_shipped(type(self)) and is_shipped(type(self.engine))
        if is_ours and not (self._programs or self.engine.keeps_state_on_host):
            self.programs.stop_donating()
            return lambda state, batch: self.compile()(state, batch)
        return lambda state, batch: self.compile()(jax.tree.map(_copy, state), batch)

    def program_text(self, step: int = 0) -> str:
        """Returns the text of the compiled program of a `step` (optimized HLO)."""
        return self._programs[self.layouts.at(step).count].as_text()

    def extra_metrics(self, step: int, state: State) -> dict[str, Any]:
        """Returns metrics that are computed only for logged steps, including the spent privacy
        budget."""
        metrics = self.engine.extra_metrics(step, state)
        if self.setup.optimizer.known_learning_rate(self.setup.steps) is None:
            rate = logged_learning_rate(state.optimizer)
            if rate is not None:
                metrics |= {"learning_rate": rate}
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
            layout = BatchLayout.of(self.engine.replicated, len(chosen))
            batches = iter([layout.place(read_rows(source, chosen))])
        return evaluate(self.call(EVALUATE), state, batches, self.has_perplexity)

    def evaluated_at_once(self, source: Source, limit: int) -> np.ndarray:
        """Returns the examples of an evaluation, if its loss is only right for a single batch and
        they fill several. Otherwise the result is empty."""
        loss, rows = self.engine.single.built.loss, self.evaluation_layout.count
        chosen = np.asarray(evaluated_examples(len(source), rows, limit))
        is_unknown = isinstance(loss, FunctionObjective) and loss.traits.has_unknown_count
        return chosen if is_unknown and len(chosen) > self.evaluation_part.count else chosen[:0]

    @property
    def most_at_once(self) -> int:
        """The largest number of examples that one device evaluates in a single batch."""
        return EVALUATION_BYTES // self.engine.single.built.traits.bytes_per_example

    def scored(self, source: Source) -> Source:
        """Returns `source` as evaluations read it: each token of a client's text counts once."""
        loss = self.setup.loss
        if not isinstance(source, ClientWindows) or loss.repeats_examples(training=False):
            return source
        # A user's function expects no weights for single targets.
        return ScoredOnce(source, by_window=not isinstance(loss, TargetLoss))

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
        layout, single = self.evaluation_layout, self.engine.single
        if layout.count <= self.rows_at_once or single.built.loss.compares_examples:
            return layout
        if keeps_batches_whole(single) or single.built.loss.is_unproven:
            return layout
        devices = layout.count // layout.sharding.shard_shape((layout.count,))[0]
        if self.setup.mesh.shape["stage"] > 1:  # a pipeline divides each part again
            devices *= single.plan.microbatches
        affordable = affordable_rows(single, self.rows_at_once)
        parts = parts_of_evaluation(layout.count, devices, affordable)
        return BatchLayout.of(layout.sharding, layout.count // parts)

    def evaluation_batches(self, source: Source, limit: int = 0) -> Iterator[dict[str, jax.Array]]:
        """Yields the examples of `source` for an evaluation, on the devices. `limit` counts batches
        of `evaluation_layout`, each of which may come in several parts."""
        layout = self.evaluation_part
        limit *= self.evaluation_layout.count // layout.count
        workers = Workers(self.reading[0])
        return evaluation_feed(self.setup, self.engine.single, source, layout, limit, workers)

    def sums_of_examples(
        self, state: State, source: Source, limit: int = 0
    ) -> tuple[Sums, np.ndarray]:
        """Returns the sums over the targets of each evaluated example, and the indexes of these
        examples."""
        chosen = evaluated_examples(len(source), self.evaluation_layout.count, limit)
        batches = self.evaluation_batches(self.scored(source), limit)
        sums = sums_of(self.call("totals_of_each"), state, batches)
        return {name: values[: len(chosen)] for name, values in sums.items()}, chosen

    def call(self, name: str) -> Callable[[Any, dict[str, jax.Array]], Any]:
        """Returns the program with this `name`. It is compiled at its first call."""

        def compiled(state: Any, batch: dict[str, jax.Array]) -> Any:
            key = name, num_rows(batch), jax.tree.structure(state)  # it may have only weights
            if key not in self._compiled:
                lowered = self.programs.shared(name, state, batch)
                self._compiled[key] = compile_on_all_processes(lowered, self.deterministic)
            return self._compiled[key](state, batch)

        return compiled


def _copy(leaf: jax.Array | np.ndarray) -> jax.Array | np.ndarray:
    if isinstance(leaf, jax.Array):
        return jax.device_put(leaf, leaf.sharding, may_alias=False)
    return np.copy(leaf)


def on_shared_batches(
    setup: Setup, engine: Engine[RunStep], per_device: int = 1, kind: type[Training] = Training
) -> Training:
    """Returns a training whose steps have one batch of the whole data set, split over the mesh.
    `kind` is its class."""
    layout = shared_batch(setup.mesh, setup.batch_size, setup.optimizer.microbatches, per_device)
    layouts = Piecewise.of(layout)
    microbatches = setup.optimizer.microbatches
    for step, size in setup.later_batches if engine.takes_any_batch else ():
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

    training = kind(setup, engine, batches, layout)
    training.rows_at_once //= per_device
    training.layouts = layouts
    return training
