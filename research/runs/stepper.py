"""Training by hand: `Stepper` takes the steps of any algorithm one at a time.

It has the checks, the batches, the initial state and the loop of `train`, so its losses. Its step
overwrites no state, so earlier states stay usable, and a failed step loses nothing.
"""

import atexit
import contextlib
import copy
import functools
import math
import weakref
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import jax
import numpy as np

from research.algorithms.own_batches import OwnBatches
from research.algorithms.own_loss import TreeLoss, Trees
from research.base import Tree
from research.base.paths import is_address
from research.base.risks import accepting, met_risks
from research.base.user_code.modules import stop_saved_script
from research.data.streams import StreamBatches
from research.errors import BudgetReached, Diverged, UserError
from research.experiment import Experiment
from research.hosts.group.log import errors_as_warnings, inform, inform_once, warn_of_failure
from research.hosts.group.processes import is_first, join, on_process_0, to_host
from research.optimizers import Parametrization
from research.optimizers.groups import name_of
from research.optimizers.optimizer import SKIPPED_IN_STEP
from research.parallel.layer_stacks.rows import LayerOrder
from research.privacy.origins import Origin
from research.run_folder.lifecycle import open_checkpoints
from research.run_folder.recorder import MetricsLogger, first_not_finite
from research.run_folder.storage.checkpoint_reader import CheckpointReader
from research.run_folder.storage.checkpoint_writer import Attachments
from research.run_folder.storage.folder import Outcome, RunFolder, write_atomically
from research.run_folder.storage.ledger import Entry, Reason
from research.run_folder.storage.metrics import JsonLines, Record, read
from research.run_folder.storage.remote_checkpoints import copied
from research.run_folder.storage.remote_runs import working_folder
from research.run_folder.storage.risk_records import read_risks, record_risks
from research.run_folder.storage.state_checks import StateGuard, Worst, examine
from research.run_folder.storage.translation import Translation, Weights, by_path
from research.run_folder.timing.goodput import GOODPUT, Times
from research.runs.branches import Fork, parent_of_branch, parent_of_weights
from research.runs.loop.loop import StepFunction, Steps, is_recorded, log_layers
from research.runs.loop.probe import Arrays, LayerLog, Probe, by_name, norms_in
from research.runs.opening import (
    Continued,
    New,
    check_same_experiment,
    in_directory,
    new_setup,
    opened,
)
from research.runs.origins.gathering import gather_origins, origins_of_branch, with_next_steps
from research.runs.pages.run_page import RunPage, record_step
from research.runs.plots.placement import with_places
from research.runs.preparation.consumed import Consumed
from research.runs.preparation.initial_state import new_state
from research.runs.preparation.prepare import prepare
from research.runs.preparation.privacy_guarantee import (
    check_guarantee,
    draft_folder,
    record_guarantee,
    report_guarantee,
    violations_of_new_run,
)
from research.runs.preparation.privacy_releases import begin, write_secret
from research.runs.preparation.saved_experiment import (
    own_source,
    saved_experiment,
)
from research.runs.preparation.setup import RunSetup
from research.runs.results.load import Run, chosen_step, run_at
from research.runs.results.trained_model import TrainedModel
from research.runs.storage.parent import Parent

if TYPE_CHECKING:
    import pandas

NOT_PRIVATE = (
    "gradients, norms, activations and drift read examples without noise: keep them secret"
)

Orders = tuple[tuple[str, LayerOrder], ...]
"""The order of the layers in each stack of a pipeline that has one."""

_HANDED_OUT: dict[Orders, weakref.WeakValueDictionary[int, jax.Array]] = {}
"""The arrays of the states that users have from pipelined Steppers, by their `id`. Two schedules
can store other layers in arrays of the same shape, so a state itself does not show its order."""


class _ByHand(Steps):
    """The loop of a Stepper, which waits for the metrics of every step."""

    in_flight = 0

    def __init__(self, setup: RunSetup, step: StepFunction, probe: Probe, records: list[Record]):
        super().__init__(setup.training, setup.experiment.run)
        self._probe, self._skips = probe, setup.experiment.optimizer.skip_non_finite
        self.step_function = step
        self.on_metrics.append(self._skip)
        self.on_record.append(lambda record: self._record.update(record))
        if self.config.log_layers:
            log_layers(self, records, probe)

    def take(self, state: Any, step: int, batch: dict[str, Any], seconds: float) -> Record:
        """Takes the step after `step`, and returns its record."""
        self.state, self.step, self.end, self._inputs = state, step, step + 1, (state, batch)
        self._record: Record = {}
        units = self.training.data.unit, self.training.units
        next(self.steps(iter([batch]), MetricsLogger(*units, step, seconds)))
        del self._inputs  # frees the earlier state
        return self._record

    def warn(self, text: str) -> None:
        warn_of_failure(text)

    def _skip(self, step: int, values: dict[str, float]) -> None:
        values.pop(SKIPPED_IN_STEP, None)
        if self._skips and first_not_finite(values) and math.isfinite(values["parameter_norm"]):
            warn_of_failure(f"step {step}: skipped a batch that is not finite")
            for name in [name for name in values if not math.isfinite(values[name])]:
                del values[name]

    def _is_logged(self, step: int) -> bool:
        return True

    def _what_is_kept(self) -> str:
        return "the Stepper has not taken this step"

    def _diverged(self, step: int, metric: str, values: dict[str, float]) -> Diverged:
        finding = self._probe.first_not_finite(*self._inputs, lambda: self.state)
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
        self._records: list[Record] = []
        self._parent_record = Parent()  # only process 0 needs it, and the origins
        self._origins: list[Origin] = []
        self._parent: RunFolder | None = None
        self._consumed: Consumed | None = None
        self._has_lost_epsilon = False
        self._violations: list[str] = []  # of the ε, until a step has checked them
        self._guard = StateGuard()
        if isinstance(experiment, Experiment):
            self._start(experiment.replace(**settings))
        else:
            self._continue(experiment, settings)
        self.experiment = self._setup.experiment
        """All settings."""
        self._training, self._probe = self._setup.training, Probe(self._setup.training.functions)
        self._after = self._training._keeping_states()
        self._seconds = self._records[-1]["seconds"] if self._records else 0.0
        self._feed: Iterator[dict[str, Any]] | None = None
        self._next: dict[str, Any] | None = None  # the batch that the feed has already given
        self._loop: _ByHand | None = None
        self._last: Record = {}
        alive = weakref.ref(self)  # a feed has to close while Python still has its modules
        atexit.register(lambda: setattr(alive(), "_feed", None) if alive() else None)

    def _start(self, experiment: Experiment) -> None:
        check_same_experiment(experiment)
        self._given = experiment
        with accepting(experiment.run.accept) as self._risks:
            self._setup = new_setup(experiment, prepare)
        if is_first():
            self._parent_record = parent_of_weights(self._setup)
            self._origins = gather_origins(experiment, self._setup)
        self._violations = violations_of_new_run(self._setup, self._origins)
        with jax.set_mesh(self._setup.mesh):
            self._state, self._step = new_state(self._setup), 0
            if (account := self._setup.training.account) is not None:
                self._first_history = account.history(self._state)
                with draft_folder(self._setup, self._origins) as folder:
                    self._state, _ = begin(self._setup, folder, self._state, 0)
                    report_guarantee(account, folder, self._setup.experiment)
                if not isinstance(experiment.objective, TreeLoss):  # own batches need no budget
                    _ = self._end
        self._guard.accept_first(by_path(self._state), self._step)

    @functools.cached_property
    def _end(self) -> int:
        """The last step that the privacy budget allows. It is first read before step 1."""
        account = self._setup.training.account
        assert account is not None
        return account.last_step(self._state, 0, self._given.run.steps)

    def _continue(self, run: Path | str, settings: dict[str, Any]) -> None:
        def prepare_without_secret(experiment: Experiment, **options: Any) -> RunSetup:
            if (setup := prepare(experiment, **options)).needs_secret:
                raise UserError(
                    f"{run} is private, and its ε must count all further steps: use "
                    "research.resume, or give the Stepper an experiment"
                )
            self._given = experiment
            return setup

        fork = Fork(chosen_step(run), is_best=chosen_step(run) == "best")
        request = Continued(run, lambda e: e.replace(**settings), fork=fork, only_reads=True)
        with opened(request) as opening:
            self._setup = setup = opening.prepare(prepare_without_secret)
            self._risks = [record.risk for record in read_risks(opening.folder.path)] + met_risks()
        self._parent = folder = opening.folder
        checkpoints = CheckpointReader(folder.checkpoints, folder.known_identity())
        with jax.set_mesh(setup.mesh):
            functions = setup.training.functions
            shapes, model = functions.abstract_state, lambda: functions.single.descriptions
            self._step, self._state = checkpoints.restore(
                shapes, warn_of_failure, opening.step, model, first_state=setup.untrained_state
            )
            setup.read_base()
        self._guard.allow_inherited(by_path(self._state))
        self._records = [record for record in read(folder.metrics) if record["step"] <= self._step]
        self._consumed = opening.move_data(setup, self._step)
        self._parent_record = parent_of_branch(folder, self._step, fork)
        inherited = origins_of_branch(folder, self._step, fork.is_best)
        self._origins = with_next_steps(inherited, folder, setup)
        batches, position = setup.training.batches, checkpoints.saved_position(self._step)
        if position and isinstance(batches, StreamBatches):
            batches.restore(position, self._step)

    # Steps ----------------------------------------------------------------------------------------

    @property
    def steps(self) -> int:
        """Number of steps so far."""
        return self._step

    @property
    def state(self) -> Any:
        """The algorithm's state on the devices. Assign an earlier one to go back to its step."""
        if self._setup.mesh.shape["stage"] > 1:
            arrays = _HANDED_OUT.setdefault(self._orders, weakref.WeakValueDictionary())
            arrays.update(
                {id(x): x for x in jax.tree.leaves(self._state) if isinstance(x, jax.Array)}
            )
        return self._state

    @state.setter
    def state(self, state: Any) -> None:
        self._check_private("assigning `state`")
        placed = _like(self._training.functions.abstract_state, state, "state")
        is_private = self._has_lost_epsilon or self._training.account is not None
        if is_private and int(placed.step) < self._step:
            raise UserError(
                "an earlier state would use the same noise twice: assign it to a new Stepper"
            )
        self._state = self._in_own_order(placed, by_path(state))
        not_finite = examine(by_path(self._state)).worst  # the user may have set a mask
        self._guard.allow(dict.fromkeys(not_finite, Worst.INFINITY))
        self._note_unknown_data()  # it may be the state of another Stepper
        self._step, self._last = int(self._state.step), {}
        self._feed = self._next = self._loop = None
        self._records = [record for record in self._records if record["step"] <= self._step]

    @functools.cached_property
    def _orders(self) -> Orders:
        return tuple(self._training.functions.single.orders.items())

    def _in_own_order(self, state: Tree, given: Mapping[str, object]) -> Tree:
        """Returns `state` with the layers where this Stepper's stages store them. Some of its
        `given` arrays may come from a Stepper with another schedule."""
        if self._setup.mesh.shape["stage"] == 1:
            return state
        arrays, unknown, rivals = by_path(state), {*given}, set[str]()
        learner = self._training.functions.single
        for orders, handed_out in _HANDED_OUT.items():
            names = {name for name, array in given.items() if handed_out.get(id(array)) is array}
            unknown -= names
            if orders == self._orders or not handed_out:
                continue
            rivals |= {f"parameters.{name}" for name, _ in (*orders, *self._orders)}
            if names:
                stored = Weights.of(state, dict(orders))
                with jax.set_mesh(self._setup.mesh):
                    translation = Translation(stored, state, lambda: learner.descriptions)
                    if translation.misfits:
                        raise UserError(
                            f"`{translation.misfits[0]}` of this state has other layers than in "
                            "this Stepper: give both the same number of blocks"
                        )
                    moved = by_path(translation.read(names))
                arrays |= {name: moved[name] for name in names}
        if unknown & rivals:
            inform_once(
                "this state has copies of stacked layers, which are taken to be in this Stepper's "
                "order: assign the state of a Stepper with another schedule before you change it"
            )
        return jax.tree.unflatten(jax.tree.structure(state), arrays.values())

    def next_batch(self) -> Arrays:
        """Returns the batch of the next step, as the algorithm gets it."""
        batch = self._batch()
        return Arrays((name, batch[name]) for name in batch if name not in self._extra_inputs)

    @functools.cached_property
    def _extra_inputs(self) -> set[str]:
        """Names of the algorithm's other inputs, such as the secret key of its noise."""
        return set(self._training.functions.extra_inputs(self._step))

    def step(self, batch: Tree = None) -> Record:
        """Takes a step, and returns its metrics. `batch` takes the place of `next_batch()`.

        With the arrays of `Experiment.from_loss`, it is a batch of your loss, a list with one for
        each member, or `{number: examples}` for the clients of a round. A private algorithm then
        states no ε any more.

        Raises Diverged, which names the layer, if a metric is not finite. The state then stays.
        """
        training, config, step = self._training, self.experiment.run, self._step + 1
        if batch is not None:
            self._check_private("a batch of your own")
            with jax.set_mesh(self._setup.mesh):
                batch = self._batch(batch)
            self._note_unknown_data()
        if self._violations and not self._has_lost_epsilon:  # steps with own batches state no ε
            with accepting(config.accept) as met:
                check_guarantee(self._violations, self.experiment)
            self._risks += met
            self._violations = []
        if training.account is not None and step > self._end:
            raise BudgetReached(
                f"the privacy budget is planned for {self._end} steps: save the run"
            )
        loop = self._loop or _ByHand(self._setup, self._after, self._probe, self._records)
        with jax.set_mesh(self._setup.mesh):
            training.compile()
            batch = batch or self._batch()
            self._loop = None  # an error ends a loop
            self._last = loop.take(self._state, self._step, batch, self._seconds)
        if step == config.steps + 1 and self._last.get("learning_rate") == 0:
            inform(
                f"the learning rate is 0 after step {config.steps}, where its schedule ends: "
                "to train longer, give the Stepper more `steps`"
            )
        self._seconds = self._last["seconds"]
        self._records += [self._last] * is_recorded(config, step)
        if self._next is None:  # the feed has not given this step's batch
            self._feed = None
        self._state, self._step, self._next, self._loop = loop.state, step, None, loop
        return dict(self._last)

    @functools.cached_property
    def _own_batches(self) -> OwnBatches | None:
        loss = self.experiment.objective
        if not isinstance(loss, TreeLoss) or loss.form is None:
            return None
        return OwnBatches(self._training, loss.form)

    def _batch(self, given: Tree = None) -> dict[str, Any]:
        """Returns all inputs of the next step, with the `given` batch in place of its own."""
        if given is not None and not isinstance(given, Arrays) and self._own_batches:
            return self._own_batches(given, self._step)
        if self._next is None:
            feed, self._feed = self._feed or self._training.feed(self._step), None
            with accepting(self.experiment.run.accept) as met:  # of a stream's position
                self._next, self._feed = next(feed), feed  # an error ends a feed
            self._risks += met
        if given is None:
            return self._next
        if not isinstance(given, Mapping):
            raise UserError(
                f"this batch is a {type(given).__name__}, but must be a dict with "
                f"{', '.join(self.next_batch())}: change a copy of next_batch()"
            )
        return self._next | _like(dict(self.next_batch()), dict(given), "batch")

    def _note_unknown_data(self) -> None:
        if self._training.account is not None:
            self._training.account = None
            self._has_lost_epsilon = True
            inform(
                "the steps still clip and add noise, but have no ε and no budget, since Reigen has "
                "not drawn all their batches: for an ε, call only `step()`, without a batch"
            )
        own_batches = Origin("weights", "the batches or states that a Stepper got", "unknown")
        if own_batches not in self._origins:
            self._origins.append(own_batches)

    def _check_private(self, what: str) -> None:
        """Raises UserError unless a private algorithm can continue without its ε."""
        if self._training.account is None:
            return
        if self._own_batches is None:
            raise UserError(f"{what} would break the ε of this private algorithm: use another one")
        privacy = getattr(self._given.algorithm, "privacy", self._given.algorithm)
        if getattr(privacy, "noise_multiplier", None) is None:
            raise UserError(
                f"{what} would break the ε from which this algorithm has its noise: state "
                "noise_multiplier= to train without an ε, or call only `step()`, without a batch"
            )

    # A look inside --------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _looking(self) -> Iterator[Probe]:
        if self._training.account is not None or self._has_lost_epsilon:
            inform_once(NOT_PRIVATE)
        with jax.set_mesh(self._setup.mesh):
            yield self._probe

    def parameters(self) -> Arrays:
        """Returns the trained parameters by name, sharded over the devices."""
        with jax.set_mesh(self._setup.mesh):
            return by_name(
                with_places(self._probe.learner, self._probe.model(self._state).parameters)
            )

    def gradients(self, batch: Tree = None) -> Arrays:
        """Returns the gradient of the mean loss over `batch` (None: the next one), before any
        clipping, by the names of the parameters. Of clients, the first local batches count."""
        with self._looking() as probe:
            gradient, _ = probe.gradient(probe.model(self._state), self._batch(batch))
            return by_name(with_places(probe.learner, gradient))

    def norms(self, batch: Tree = None) -> "pandas.DataFrame":
        """Returns a row for each layer, with the norms of its `gradient` and its `update` in the
        next step, and of its `parameter`s after it."""
        with self._looking() as probe:
            log, batch = LayerLog(probe), self._batch(batch)
            before = log.before(self._state, batch)
            table = norms_in(log.metrics(log.after(self._after(self._state, batch)[0], before)))
        if not table["update"].any():
            inform(f"step {self._step + 1} changes no parameter, as with a learning rate of 0")
        return table

    def activations(self, inputs: Any = None, layers: str | Iterable[str] | None = None) -> Arrays:
        """Returns the outputs of `layers` in evaluation mode. See `Run.activations`. Without
        `inputs`, it takes the examples of the next step."""
        with self._looking() as probe:
            if inputs is None or isinstance(inputs, Arrays):  # a batch of the algorithm
                functions = self._training.functions
                batches = to_host(functions.jit(functions.plain_batches)(self._batch(inputs)))
                inputs = jax.tree.map(lambda x: x.swapaxes(0, 1).reshape(-1, *x.shape[2:]), batches)
                if "weights" in inputs:  # they are 0 for padding
                    is_used = inputs["weights"].reshape(len(inputs["weights"]), -1).any(axis=1)
                    inputs = jax.tree.map(lambda x: x[is_used], inputs)
            return probe.activations(self._state, inputs, layers)

    @property
    def mup(self) -> Parametrization | None:
        """The role and the factors of each weight, if the experiment has μP."""
        return self._training.functions.single.mup.parametrization

    def shardings(self) -> "pandas.DataFrame":
        """Returns a row for each parameter: its shape, its mesh axes, and a device's shard."""
        return self._probe.shardings()

    def drift(self) -> "pandas.DataFrame":
        """Returns the distance of each replica, worker or member from their mean, with a row for
        each layer. Clients are those of the next round, after their local steps."""
        with self._looking() as probe:
            return probe.drift(self._state, self._batch())

    @property
    def model(self) -> TrainedModel:
        """The model of this step, like `Run.model`."""
        setup: Any = self._setup
        functions, schema = setup.training.functions, setup.data.schema
        return TrainedModel(functions, setup.mesh, self._state, self._step, lambda: schema)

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
            return self._training.evaluate(self._state, "validation", limit)

    # A run folder ---------------------------------------------------------------------------------

    def save(self, directory: Path | str | None = None) -> Run:
        """Writes a new run with the state and the logged metrics, which `resume` can continue.

        `directory` is its folder or address (None: that of the experiment, or a new one in `runs`).

        Raises Diverged if an array that began finite is not, and RunError if its replicas differ.
        """
        if self._has_lost_epsilon:
            raise UserError(
                "a private run states an ε, which steps with your own batches or state do not "
                "have: save `stepper.state` or `stepper.trees()` yourself"
            )
        self._check_state()
        place, parent = str(directory or self.experiment.run.directory or ""), self._parent
        config = parent.path / "config.json" if parent else None
        with contextlib.ExitStack() as stack, jax.set_mesh(self._setup.mesh):
            if parent is not None:
                stack.enter_context(own_source(parent, for_training=True))
                with contextlib.suppress(UserError):  # imports the modules that the new run keeps
                    saved_experiment(parent, self._parent_record.step)
            if place and not is_address(place):  # so that all processes get the error
                on_process_0(RunFolder(working_folder(place)).create)
            request = New(in_directory(self._given, place), "stepper", config)
            opening = stack.enter_context(opened(request, check=lambda folder: None))
            folder, setup = opening.folder, copy.copy(self._setup)
            setup.experiment = in_directory(self.experiment, opening.given.run.directory)
            self._write_privacy(folder)
            opening.record_new(setup, self._parent_record, self._origins, self._consumed)
            record_risks(folder, self._risks, 0)
            if is_first() and (account := self._training.account) is not None:
                record_guarantee(account, folder, self._step, account.epsilon_after(self._state, 0))
            elif is_first():  # a student of PATE has an ε too
                report_guarantee(None, folder, setup.experiment)
            checkpoints, _ = open_checkpoints(folder, setup.experiment.run, stack)
            if self._training.account is None:  # a private run keeps no old checkpoint
                checkpoints.keep(Entry(self._step, Reason.FINAL))
            position = getattr(self._training.batches, "position", lambda: "")()
            orders = self._training.functions.single.orders
            checkpoints.save(self._step, self._state, Attachments(position, orders))
            checkpoints.wait()
            if is_first():
                self._write_results(folder)
            stack.enter_context(copied(folder, None))
        return run_at(folder.path)

    def _check_state(self) -> None:
        kept = "the Stepper has saved nothing"
        if flaw := self._guard.check(by_path(self._state), self._step, lambda: kept):
            raise Diverged(
                f"{flaw} at step {self._step}, and {kept}: assign an earlier `state`, or look at "
                "what updates this array"
            )

    def _write_results(self, folder: RunFolder) -> None:
        is_missing = bool(self._last) and self._last not in self._records[-1:]
        records, steps = self._records + [self._last] * is_missing, self.experiment.run.steps
        with contextlib.closing(JsonLines(folder.metrics)) as lines:
            for record in records:
                lines.log(record)
        if self._parent is not None and (earlier := self._parent.read("step", missing_ok=True)):
            folder.write("step", earlier)
        if self._training.compiling_seconds:
            with errors_as_warnings("step.json was not written"):
                record_step(folder, self._training, self._setup.mesh, self._parent_record.fork or 0)
        times = Times(step=self._step, useful_steps=self._step, useful_seconds=self._seconds)
        write_atomically(folder.path / GOODPUT, times.to_text())
        state = "finished" if self._step >= steps else "ended"
        Outcome(state, self._step, steps).write(folder.path)
        RunPage(folder, records, self.experiment, self._training).close()

    def _write_privacy(self, folder: RunFolder) -> None:
        """Writes the key and the releases of a private run that has stopped at this step."""
        if is_first() and self._setup.needs_secret:
            write_secret(folder, self._setup.keys.secret)
        if (account := self._training.account) is not None:
            first = account.with_history(self._state, self._first_history)
            _, record_releases = begin(self._setup, folder, first, 0)
            if is_first():
                record_releases()

    def __repr__(self) -> str:
        loss = f", loss {self._last['loss']:.4g}" if "loss" in self._last else ""
        model, algorithm = (
            type(x).__name__ for x in (self.experiment.model, self.experiment.algorithm)
        )
        position = f"step {self._step} of {self.experiment.run.steps}"
        return f"<Stepper of {model} with {algorithm} at {position}{loss}>"


def _like(expected: Any, given: Any, name: str) -> Any:
    """Returns `given` with the types and shardings of `expected`. Raises UserError if its arrays
    have other names or shapes."""
    shapes, found = (
        {key: np.shape(leaf) for key, leaf in by_name(tree).items()} for tree in (expected, given)
    )
    for key in (key for key in shapes | found if shapes.get(key) != found.get(key)):
        has, needs = (list(each[key]) if key in each else "absent" for each in (found, shapes))
        raise UserError(
            f"`{key}` of this {name} is {has}, but must be {needs} for the compiled step: change a "
            f"copy of {'next_batch()' if name == 'batch' else 'the state'}"
        )

    def placed(old: Any, new: Any) -> Any:
        new = new if isinstance(new, jax.Array) else np.asarray(new)
        if isinstance(new, jax.Array) and new.is_deleted():
            raise UserError(f"this {name} has an array that a `jit` has deleted: do not donate it")
        if isinstance(new, np.ndarray) and new.dtype.kind in "OSU":
            raise UserError(
                f"this {name} has texts or objects, but needs {old.dtype}: convert them"
            )
        if jax.dtypes.issubdtype(old.dtype, np.integer) and new.dtype.kind == "f":
            raise UserError(
                f"this {name} has floats where the step needs {old.dtype}: convert them"
            )
        if not hasattr(old, "sharding"):
            return np.asarray(new, old.dtype)
        return jax.device_put(new.astype(old.dtype), old.sharding)

    # By name, since a checkpoint may return dicts in the place of named tuples.
    arrays = by_name(given)
    return jax.tree.map_with_path(lambda path, old: placed(old, arrays[name_of(path)]), expected)
