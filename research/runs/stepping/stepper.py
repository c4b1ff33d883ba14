"""Training by hand: `Stepper` takes the steps of any algorithm one at a time.

It has the checks, the batches, the initial state and the loop of `train`, so its losses. Its step
overwrites no state, so earlier states stay usable, and a failed step loses nothing.
"""

import atexit
import contextlib
import functools
import math
import weakref
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import jax

from research.algorithms.own_batches import OwnBatches
from research.algorithms.own_loss import TreeLoss, Trees
from research.base import Tree
from research.base.risks import accepting
from research.base.user_code.modules import stop_saved_script
from research.errors import Diverged, UserError
from research.experiment import Experiment
from research.hosts.group.log import inform, inform_once, warn_of_failure
from research.hosts.group.processes import join, to_host
from research.methods.state import Batch
from research.optimizers import Parametrization
from research.optimizers.optimizer import SKIPPED_IN_STEP
from research.run_folder.recorder import MetricsLogger, first_not_finite
from research.run_folder.storage.arrays.state_checks import Worst, examine
from research.run_folder.storage.arrays.translation import by_path
from research.run_folder.storage.logs.metrics import Record
from research.runs.loop.loop import (
    StepFunction,
    Steps,
    end_at_failed_checks,
    is_recorded,
    log_layers,
)
from research.runs.loop.probe import Arrays, LayerLog, Probe, by_name, norms_in
from research.runs.plots.shardings import with_places
from research.runs.results.load import Run
from research.runs.results.trained_model import TrainedModel
from research.runs.stepping.given_trees import in_order_of, note_order, placed_like
from research.runs.stepping.saving import save_run
from research.runs.stepping.unsaved_run import UnsavedRun

if TYPE_CHECKING:
    import pandas


class _ByHand(Steps):
    """The loop of a Stepper, which waits for the metrics of every step."""

    in_flight = 0

    def __init__(self, run: UnsavedRun, step: StepFunction, probe: Probe):
        super().__init__(run.setup.training, run.setup.experiment.run)
        self.step_function = step
        self._run = run
        self._probe = probe
        self.on_metrics.append(self._skip)
        self.on_record.append(lambda record: self._record.update(record))
        if self.training.account is None:  # no example may end a private run
            end_at_failed_checks(self)
        if self.config.log_layers:
            log_layers(self, run.records, probe)

    def take(self, batch: Batch, seconds: float) -> Record:
        """Takes the run's next step, and returns its record. The run itself stays as it is."""
        self.state = self._run.state
        self.step = self._run.step
        self.end = self.step + 1
        self._batch = batch
        self._record: Record = {}
        logger = MetricsLogger(self.training.data.unit, self.training.units, self.step, seconds)
        next(self.steps(iter([batch]), logger))
        del self._batch  # frees its memory on the devices
        return self._record

    def _skip(self, step: int, values: dict[str, float]) -> None:
        """Removes the metrics of a batch that the optimizer has skipped, or the loop would stop."""
        values.pop(SKIPPED_IN_STEP, None)
        skips = self._run.setup.experiment.optimizer.skip_non_finite
        if skips and first_not_finite(values) and math.isfinite(values["parameter_norm"]):
            warn_of_failure(f"step {step}: skipped a batch that is not finite")
            for name in [name for name in values if not math.isfinite(values[name])]:
                del values[name]

    def _is_logged(self, step: int) -> bool:
        return True

    def _what_is_kept(self) -> str:
        return "the Stepper has not taken this step"

    def _diverged(self, step: int, metric: str, values: dict[str, float]) -> Diverged:
        finding = self._probe.first_not_finite(self._run.state, self._batch, lambda: self.state)
        return Diverged(
            f"{metric.replace('_', ' ')} is {values[metric]} at step {step}: {finding.text}; "
            f"{self._what_is_kept()}, so look at its next_batch() and activations()"
        )


class Stepper:
    """Training by hand, for any algorithm. It writes nothing before `save`.

    `gradients`, `norms`, `activations` and `drift` describe the next step, and do not take it. They
    look at one model: the server's, the mean of the replicas, or an ensemble's first member.

    Args:
        experiment: all settings, or a run, which continues from its checkpoint and stays as it is.
        **settings: other settings, as in `Experiment.replace`, such as `learning_rate=0.01`.

    Raises:
        UserError: if the experiment is invalid.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.MLPConfig(widths=(32,)), data=research.ImagesConfig(name="digits")
        ... )
        >>> stepper = research.Stepper(experiment)
        >>> losses = [stepper.step()["loss"] for _ in range(5)]
        >>> stepper.norms()["update"].idxmax()
        'hidden/layer_0'
        >>> stepper.save().model.step
        5
    """

    def __init__(self, experiment: Experiment | Path | str, **settings: Any):
        stop_saved_script()
        join(uses_preemption_service=False)
        if isinstance(experiment, Experiment):
            self._run = UnsavedRun.new(experiment.replace(**settings))
        else:
            self._run = UnsavedRun.continued(experiment, settings)
        self._setup = self._run.setup
        self.experiment = self._setup.experiment
        """All settings."""
        self._training = self._setup.training
        self._probe = Probe(self._training.engine)
        self._step_function = self._training._keeping_states()
        self._seconds = self._run.records[-1]["seconds"] if self._run.records else 0.0
        self._restart()
        alive = weakref.ref(self)  # a feed has to close while Python still has its modules
        atexit.register(lambda: setattr(alive(), "_feed", None) if alive() else None)

    def _restart(self) -> None:
        """Forgets all that depends on the steps that led to the present state."""
        self._feed: Iterator[Batch] | None = None
        self._next: Batch | None = None  # the batch that the feed has already given
        self._loop: _ByHand | None = None
        self._last: Record = {}

    # Steps ----------------------------------------------------------------------------------------

    @property
    def steps(self) -> int:
        """Number of steps so far."""
        return self._run.step

    @property
    def state(self) -> Tree:
        """The algorithm's state on the devices. Assign an earlier one to go back to its step."""
        if self._setup.mesh.shape["stage"] > 1:
            note_order(self._training.engine.single, self._run.state)
        return self._run.state

    @state.setter
    def state(self, state: Tree) -> None:
        run = self._run
        self._check_private("assigning `state`")
        placed = placed_like(self._training.engine.abstract_state, state, "state")
        if run.is_private and int(placed.step) < run.step:
            raise UserError(
                "an earlier state would use the same noise twice: assign it to a new Stepper"
            )
        if self._setup.mesh.shape["stage"] > 1:
            with jax.set_mesh(self._setup.mesh):
                placed = in_order_of(self._training.engine.single, placed, state)
        run.state = placed
        not_finite = examine(by_path(placed)).worst  # the user may have set a mask
        run.guard.allow(dict.fromkeys(not_finite, Worst.INFINITY))
        run.note_unknown_data()  # it may be the state of another Stepper
        run.step = int(placed.step)
        run.records = [record for record in run.records if record["step"] <= run.step]
        self._restart()

    def next_batch(self) -> Arrays:
        """Returns the batch of the next step, as the algorithm gets it."""
        batch = self._batch()
        return Arrays((name, batch[name]) for name in batch if name not in self._extra_inputs)

    @functools.cached_property
    def _extra_inputs(self) -> set[str]:
        """Names of the algorithm's other inputs, such as the secret key of its noise."""
        return set(self._training.engine.extra_inputs(self.steps))

    def step(self, batch: Tree = None) -> Record:
        """Takes a step, and returns its metrics. `batch` takes the place of `next_batch()`.

        With the arrays of `Experiment.from_loss`, it is a batch of your loss, a list with one for
        each member, or `{number: examples}` for the clients of a round. A private algorithm then
        states no ε any more.

        Raises Diverged, which names the layer, if a metric is not finite. The state then stays.
        """
        run, planned = self._run, self.experiment.run.steps
        if run.step > planned and self._last.get("learning_rate") == 0:
            raise UserError(
                f"the learning rate is 0 after step {planned}, where its schedule ends: to train "
                "longer, give the Stepper more `steps`"
            )
        if batch is not None:
            self._check_private("a batch of your own")
            with jax.set_mesh(self._setup.mesh):
                batch = self._batch(batch)
            run.note_unknown_data()
        run.check_next_step()
        loop = self._loop or _ByHand(run, self._step_function, self._probe)
        with jax.set_mesh(self._setup.mesh):
            self._training.compile()  # before the step's time is measured
            batch = batch or self._batch()
            self._loop = None  # an error ends a loop, so only a step that succeeds keeps it
            self._last = loop.take(batch, self._seconds)
        self._loop = loop
        self._seconds = self._last["seconds"]
        run.state = loop.state
        run.step += 1
        if self._next is None:  # the feed has not given this step's batch, so it is behind
            self._feed = None
        self._next = None

        if is_recorded(self.experiment.run, run.step):
            run.records.append(self._last)
        if self._last.get("examples_drawn") == 0:  # the caller's loop reads a loss in each step
            return self._last | {"loss": math.nan}
        return dict(self._last)

    @functools.cached_property
    def _own_batches(self) -> OwnBatches | None:
        loss = self.experiment.objective
        if not isinstance(loss, TreeLoss) or loss.form is None:
            return None
        return OwnBatches(self._training, loss.form)

    def _batch(self, given: Tree = None) -> Batch:
        """Returns all inputs of the next step, with the `given` batch in place of its own."""
        if given is not None and not isinstance(given, Arrays) and self._own_batches:
            with accepting(self.experiment.run.accept) as risks:
                batch = self._own_batches(given, self.steps)
            self._run.risks += [risk for risk in risks if risk not in self._run.risks]
            return batch
        if self._next is None:
            feed = self._feed or self._training.feed(self.steps)
            self._feed = None  # an error ends a feed, so only a batch that arrives keeps it
            with accepting(self.experiment.run.accept) as risks:  # of a stream's position
                self._next = next(feed)
            self._feed = feed
            self._run.risks += risks
        if given is None:
            return self._next
        if not isinstance(given, Mapping):
            raise UserError(
                f"this batch is a {type(given).__name__}, but must be a dict with "
                f"{', '.join(self.next_batch())}: change a copy of next_batch()"
            )
        return self._next | placed_like(dict(self.next_batch()), dict(given), "batch")

    def _check_private(self, what: str) -> None:
        """Raises UserError unless a private algorithm can continue without its ε."""
        if self._training.account is None:
            return
        if self._own_batches is None:
            raise UserError(f"{what} would break the ε of this private algorithm: use another one")
        algorithm = self._run.given.algorithm
        privacy = getattr(algorithm, "privacy", algorithm)  # federated algorithms nest it
        if getattr(privacy, "noise_multiplier", None) is None:
            raise UserError(
                f"{what} would break the ε from which this algorithm has its noise: state "
                "noise_multiplier= to train without an ε, or call only `step()`, without a batch"
            )

    # A look inside --------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _looking(self) -> Iterator[Probe]:
        if self._run.is_private:
            inform_once(
                "gradients, norms, activations and drift read examples without noise: keep them "
                "secret"
            )
        with jax.set_mesh(self._setup.mesh):
            yield self._probe

    def parameters(self) -> Arrays:
        """Returns the trained parameters by name, sharded over the devices."""
        with jax.set_mesh(self._setup.mesh):
            model = self._probe.model(self._run.state)
            return by_name(with_places(self._probe.single, model.parameters))

    def gradients(self, batch: Tree = None) -> Arrays:
        """Returns the gradient of the mean loss over `batch` (None: the next one), before any
        clipping, by the names of the parameters. Of clients, the first local batches count."""
        with self._looking() as probe:
            gradient, _ = probe.gradient(probe.model(self._run.state), self._batch(batch))
            return by_name(with_places(probe.single, gradient))

    def norms(self, batch: Tree = None) -> "pandas.DataFrame":
        """Returns a row for each layer, with the norms of its `gradient` and its `update` in the
        next step, and of its `parameter`s after it."""
        with self._looking() as probe:
            log = LayerLog(probe)
            batch = self._batch(batch)
            before = log.before(self._run.state, batch)
            next_state, _ = self._step_function(self._run.state, batch)
            table = norms_in(log.metrics(log.after(next_state, before)))
        if not table["update"].any():
            inform(f"step {self.steps + 1} changes no parameter, as with a learning rate of 0")
        return table

    def activations(self, inputs: Tree = None, layers: str | Iterable[str] | None = None) -> Arrays:
        """Returns the outputs of `layers` in evaluation mode. See `Run.activations`. Without
        `inputs`, it takes the examples of the next step."""
        with self._looking() as probe:
            if inputs is None or isinstance(inputs, Arrays):  # a batch of the algorithm
                engine = self._training.engine
                batches = to_host(engine.single.jit(engine.plain_batches)(self._batch(inputs)))
                inputs = jax.tree.map(lambda x: x.swapaxes(0, 1).reshape(-1, *x.shape[2:]), batches)
                if "weights" in inputs:  # they are 0 for padding
                    is_used = inputs["weights"].reshape(len(inputs["weights"]), -1).any(axis=1)
                    inputs = jax.tree.map(lambda x: x[is_used], inputs)
            return probe.activations(self._run.state, inputs, layers)

    @property
    def mup(self) -> Parametrization | None:
        """The role and the factors of each weight, if the experiment has μP."""
        return self._training.engine.single.mup.parametrization

    def shardings(self) -> "pandas.DataFrame":
        """Returns a row for each parameter: its shape, its mesh axes, and a device's shard."""
        return self._probe.shardings()

    def drift(self) -> "pandas.DataFrame":
        """Returns the distance of each replica, worker or member from their mean, with a row for
        each layer. Clients are those of the next round, after their local steps."""
        with self._looking() as probe:
            return probe.drift(self._run.state, self._batch())

    @property
    def model(self) -> TrainedModel:
        """The model of this step, like `Run.model`."""
        schema: Any = self._setup.data.schema
        return TrainedModel(
            self._training.engine,
            self._setup.mesh,
            self._run.state,
            self.steps,
            lambda: schema,
            self._setup.experiment.data,
            self._setup.data.is_transformed,
        )

    @property
    def module(self) -> Any:
        """A copy of the Flax module with the weights of this step, in evaluation mode."""
        return self.model.module

    def trees(self, member: int | None = None) -> Trees:
        """Returns the `parameters` and the `state` of `Experiment.from_loss` at this step: the
        server's, the mean of the replicas, or those of a `member` of an ensemble."""
        return self.model.trees(member)

    def evaluate(self) -> dict[str, float]:
        """Returns the loss and the other metrics over the validation split. A `from_loss` without
        `validation` has only its training examples."""
        with jax.set_mesh(self._setup.mesh):
            limit = self.experiment.run.evaluate_batches
            return self._training.evaluate(self._run.state, "validation", limit)

    def save(self, directory: Path | str | None = None) -> Run:
        """Writes a new run with the state and the logged metrics, which `resume` can continue.

        `directory` is its folder or address (None: that of the experiment, or a new one in `runs`).

        Raises Diverged if an array that began finite is not, and RunError if its replicas differ.
        """
        records = list(self._run.records)
        if self._last and self._last not in records[-1:]:  # a run always logs its last step
            records.append(self._last)
        place = str(directory or self.experiment.run.directory or "")
        return save_run(self._run, place, records, self._seconds)

    def __repr__(self) -> str:
        loss = f", loss {self._last['loss']:.4g}" if "loss" in self._last else ""
        model = type(self.experiment.model).__name__
        algorithm = type(self.experiment.algorithm).__name__
        position = f"step {self.steps} of {self.experiment.run.steps}"
        return f"<Stepper of {model} with {algorithm} at {position}{loss}>"
