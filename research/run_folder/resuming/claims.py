"""A resume claims to be the same training, at the same example. This file checks both in a loop.

Process 0 follows the calls of the user's steps. All processes learn its verdict at the first
`record`, before which a resume writes nothing into its folder.

A checkpoint has all that the run knew at its step. `next_steps.json` adds what only the step after
it could show: its batch, and whether a new phase of the training begins there. A loop that a signal
stops has no such step. So if a resume would be in doubt, it runs on until it calls its step.
"""

import json
import math
import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto

from research.base import Tree
from research.base.formats import Json
from research.base.risks import refuse_unless_accepted
from research.base.step_calls import (
    SecretInputs,
    StepCall,
    TracedStep,
    after_traced_step,
    before_traced_step,
    listening_to_steps,
)
from research.errors import Preempted, UserError
from research.hosts.group.log import errors_as_warnings
from research.hosts.group.processes import is_first
from research.migrations.own_loops import claims_of_training
from research.run_folder.own_tree import Recorded
from research.run_folder.resuming.same_examples import SameExamples
from research.run_folder.resuming.same_state import SameState
from research.run_folder.resuming.same_training import SameTraining, Script
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import read_json

NEXT_STEPS = "next_steps"

FIX_FOR_DATA = "give `open_run` the data with which the run began, without a prefetcher around them"


class Source(Enum):
    """The source from which a loop learns its position in the data."""

    DATA = auto()
    EPOCHS = auto()
    STEPS = auto()
    """Only the number of the step, if anything."""


class Claims:
    """The checks of one start. Only those of process 0 count."""

    def __init__(self, folder: RunFolder, saved: Json, step: int, script: Script, rates: Json):
        """`saved` is a result of `to_json` from the checkpoint of `step`, or empty. `rates` are the
        hyperparameters in the state that the script has created."""
        self._rates = rates
        self._saved_rates: Json = saved.get("rates", {})
        self._folder = folder
        self._next_steps: Json = {}  # by the id of their checkpoint
        with suppress(UserError, KeyError, TypeError):  # or the checks are those after a stop
            stored = read_json(folder.path / f"{NEXT_STEPS}.json")
            self._next_steps = {saved["id"]: stored[saved["id"]]}
            saved = saved | stored[saved["id"]]
        self._start = self._step = step
        self.training = SameTraining(script, claims_of_training(saved))
        self.examples = SameExamples(saved.get("examples", {}), step)
        self.state = SameState(saved.get("passed", ()))
        self._saved_id: str | None = None  # of a checkpoint whose next step is this one
        self._is_read = True  # whether the arguments of this step are needed
        self.has_calls = bool(saved.get("has_calls"))
        """Whether the run has seen a batch. It sees no call of a plain `jax.jit`."""
        self.paddings: dict[str, str] = dict(saved.get("paddings", {}))
        """The run's entry in `paddings_of_runs`, which all processes need."""

    def to_json(self) -> Json:
        """Returns what a checkpoint or a snapshot of the last step has."""
        content = {"training": self.training.to_json(), "examples": self.examples.to_json()}
        return content | {
            "id": self._saved_id,
            "has_calls": self.has_calls,
            "rates": self._rates,
            "paddings": self.paddings,
        }

    def expect_checkpoint(self) -> None:
        """Tells that the last step is about to be saved."""
        self._saved_id = self._saved_id or uuid.uuid4().hex
        self._is_read = True

    @contextmanager
    def following(self, recorded: Callable[[], Recorded | None]) -> Iterator[None]:
        """Follows this thread's calls whenever there is a `recorded` state."""
        thread = threading.get_ident()

        def before_call(call: StepCall) -> None:
            if any(isinstance(argument, SecretInputs) for argument in call.arguments):
                return
            if self._is_read and threading.get_ident() == thread and (last := recorded()):
                self.has_calls = True
                name = getattr(call.function, "__name__", type(call.function).__name__)
                arguments = dict[object, Tree](enumerate(call.arguments)) | dict(call.named)
                self.examples.follow(name, arguments, state=frozenset(map(id, last.leaves)))
                is_after_save = self._saved_id or self._step == self._start
                if is_after_save and self.state.follow((call.arguments, call.named), last):
                    self._note_next_step({})  # the process may die in this call

        def after_call(
            step: TracedStep, plan: object, arguments: tuple[Tree, ...], named: Json
        ) -> None:
            if threading.get_ident() == thread and (last := recorded()):
                self.training.follow(step, plan, (arguments, named), last.state)

        after_traced_step.append(after_call)
        try:
            with listening_to_steps(before_call):
                yield
        finally:
            after_traced_step.remove(after_call)

    def lacks_next_call(self, source: Source) -> bool:
        """Returns whether only the call after the last checkpoint can tell a resume from a mistake:
        the data may be about to begin their second pass, a rate to change for the first time, or a
        replayed epoch to change the state."""
        may_start_over = source is Source.STEPS and self.examples.is_in_first_pass
        is_replayed = source is Source.EPOCHS and self.training.has_step
        is_in_doubt = may_start_over or is_replayed or self.training.has_constant_floats
        return bool(self._saved_id) and is_in_doubt

    @contextmanager
    def stopping_at_call(self) -> Iterator[None]:
        """Notes the arguments of this thread's next call, and raises Preempted before it runs."""
        thread = threading.get_ident()

        def stop(call: StepCall) -> None:
            if threading.get_ident() == thread:
                self.end_step()
                raise Preempted

        before_traced_step.append(self.training.follow_floats)
        try:
            with listening_to_steps(stop):
                yield
        finally:
            before_traced_step.remove(self.training.follow_floats)

    def check_rates(self) -> None:
        """Raises UserError for another rate in the created state. The checkpoint replaces it."""
        for name in sorted(self._rates.keys() & self._saved_rates.keys()):
            new, old = self._rates[name], self._saved_rates[name]
            if not math.isclose(new, old, rel_tol=1e-4):  # other devices may round it differently
                refuse_unless_accepted(
                    "changed-training",
                    f"{name} is created as {new:.6g} in place of {old:.6g}, but a resume takes it "
                    "from the checkpoint",
                    "choose another directory for a new run, set it after `restore_or` instead",
                )

    def follow_batch(self, batch: object) -> None:
        """Takes the batch that `run.batches` gives to this step."""
        if self._is_read:
            self.has_calls = True
            self.examples.follow("run.batches", {0: batch}, state=frozenset())

    def check_step(self, source: Source, ended_epochs: int) -> None:
        """Raises UserError if one of the first two steps contradicts the checkpoint.
        `ended_epochs` is the number of epochs so far if the checkpoint ends one, and else 0."""
        is_first_step = self._step == self._start
        self.training.check_calls(is_first_step)
        if is_first_step:
            # Nothing has shown yet whether the loop shuffles or lowers its rate between epochs.
            ends_first_epoch = ended_epochs == 1
            may_lower_rate = ends_first_epoch or (ended_epochs and self.training.is_requeued)
            if self.examples.knows_next or (self._start > 1 and not may_lower_rate):
                self.training.check_floats()
            self.examples.check_start_over(source is Source.DATA or ends_first_epoch)
            if source is Source.DATA:
                self.examples.check_next(FIX_FOR_DATA)
            self.state.check()
        # A batch that follows the devices must not stop a job that has lost some of them.
        may_follow = self.training.circumstances.has_other_devices
        if source is Source.STEPS and not may_follow:
            self.examples.check_size()

    def end_step(self) -> None:
        """Notes a step, also for the checkpoint before it."""
        # A function may have its first call only now. Other processes then end with this one.
        self.training.check_calls(is_first_step=False)
        self._step += 1
        marks = self.examples.end_step(self._step) if self._is_read else {}
        if self._saved_id and self.has_calls:
            examples = self.examples.to_json() | {"next": marks}
            self._note_next_step({"training": self.training.to_json(), "examples": examples})
        self._saved_id = None
        self.state = SameState()
        self._is_read = self.examples.is_read(self._step)

    def _note_next_step(self, after: Json) -> None:
        """Stores what the step after the last checkpoint has shown so far."""
        if not (self._saved_id and is_first()):
            return
        after = after | {"passed": sorted(self.state.passed)}
        # The checkpoint before is still needed, since this one may be incomplete.
        kept = [pair for pair in self._next_steps.items() if pair[0] != self._saved_id][-1:]
        self._next_steps = dict(kept) | {self._saved_id: json.loads(json.dumps(after))}
        with errors_as_warnings(f"{NEXT_STEPS}.json was not written"):
            self._folder.write(NEXT_STEPS, self._next_steps)
