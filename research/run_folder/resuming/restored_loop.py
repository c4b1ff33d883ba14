"""What a checkpoint holds of a user's own loop, and how a resume brings it back.

The arrays are those of the user's state. The JSON beside them has the position in the data, the
registered objects, and the claims by which a resume is verified.
"""

import json
import operator
from collections.abc import Callable
from functools import cached_property

import jax.numpy as jnp

from research.base import Tree
from research.base.formats import Json
from research.errors import Diverged, UserError
from research.hosts.group.consistency import check_same_run
from research.hosts.group.log import warn_of_failure
from research.hosts.group.processes import (
    broadcast_from_process_0,
    on_process_0,
)
from research.migrations.own_loops import read_beside_arrays
from research.run_folder.lifecycle import OpenRun
from research.run_folder.opening import LoopOpening
from research.run_folder.own_metrics import (
    criterion_of,
)
from research.run_folder.own_objects import OwnObjects
from research.run_folder.own_position import OwnPosition
from research.run_folder.own_tree import Array, Notes, OwnTree, Recorded
from research.run_folder.resuming.claims import Claims
from research.run_folder.resuming.detours import Detours
from research.run_folder.resuming.loop_inputs import LoopInputs
from research.run_folder.resuming.same_training import Script
from research.run_folder.storage.arrays.state_checks import (
    Arrays,
    NotFinite,
    Worst,
    examine,
)
from research.run_folder.storage.saving.checkpoint_reader import (
    NoFiniteCheckpoint,
    OtherState,
)
from research.run_folder.storage.saving.frozen_weights import FrozenWeights

FirstStep = int | Callable[[Tree], int]
"""The number of steps that a created state has had, or a function that finds it there."""


class RestoredLoop(OpenRun):
    """An open run whose `state` has the arrays of the user's tree."""

    first_step: FirstStep = 0

    created_rates: Json
    inputs = LoopInputs()
    is_over = False
    _is_past_record = False
    """Whether the data and the objects may have the changes of a step that was never recorded."""
    _wrong_position: tuple[str, str] | None = None
    """The cause and the fix, if the position in the data could not be restored."""
    batches_to_skip = 0
    """Number of batches that only the script can leave out."""

    recorded: Recorded
    """The user's tree, as it was last recorded."""

    def __init__(self, opening: LoopOpening, *arguments: Tree):
        """The further `arguments` are those of `OpenRun`."""
        super().__init__(*arguments)
        self._opening = opening
        self._saved_claims: Json = {}
        self._arrays_at_start: dict[str, Array] = {}
        self._frozen_weights = FrozenWeights()

    @property
    def state(self) -> dict[str, Array]:
        return self._arrays_at_start or self._tree.arrays(self.recorded)

    @state.setter
    def state(self, state: Tree) -> None:
        if state is not None:  # a run has none until it is restored
            self.recorded = self._tree.recorded(state, self.step)

    def restore_tree(
        self,
        tree: OwnTree,
        position: OwnPosition | None,
        objects: OwnObjects,
        first_state: Callable[[], Tree],
    ) -> None:
        """Restores the state and the position, or else takes the `first_state`."""
        restoring = not self._opening.is_new
        self._tree = tree
        self._position = position
        self._objects = objects
        self.criterion = criterion_of(self.config)
        self.position = self._beside_arrays
        self._allow_created_values(first_state(), restoring)
        try:
            self.restore(tree.abstract, lambda: self._started(first_state()), restoring)
        except OtherState as error:
            raise UserError(
                f"{error.cause_for_a_state}: create the state with which the run began, or choose "
                "another directory"
            ) from None
        self.is_over = self.is_finished
        self._has_frozen_weights()  # the first save compares its state with this one

    @cached_property
    def _claims(self) -> Claims:
        """The checks of this start. They are first needed when the state is restored."""
        opening = self._opening
        length = opening.epochs or self.config.steps
        saved = self._saved_claims
        script = Script(opening.script, opening.settings["directory"], length, self.inputs)
        return Claims(self.folder, saved, self.step, script, self.created_rates)

    def _started(self, created: Tree) -> Tree:
        """Returns the state of a run without a checkpoint, and sets its step."""
        given = self.first_step(created) if callable(self.first_step) else self.first_step
        try:
            step = operator.index(given)
        except TypeError:
            step = -1
        if step < 0:
            raise UserError(
                f"`step` of `restore_or` is {given!r:.40}, but must be a whole number of 0 or more"
            )
        check_same_run(step=step)
        if step > self.end:
            raise UserError(
                f"the state has had {step} steps, but the run has only {self.end}: `steps` counts "
                "from the beginning of the training, so raise it"
            )
        self.step = step
        return self._tree.started(created)

    def _allow_created_values(self, created: Tree, restoring: bool) -> None:
        """Notes which arrays may be infinite or NaN. A checkpoint may not show that any more."""
        # A counter or a `best = 0` is no weight, and has no way to begin with an infinity.
        for name, like in self._tree.abstract.items():
            if not jnp.issubdtype(like.dtype, jnp.inexact):
                self.guard.allow({name: Worst.INFINITY})
        if restoring:
            self.guard.allow(examine(self._tree.first_numbers(created)).worst)

    def _newest_checkpoint(self, abstract: Tree) -> tuple[int, Tree]:
        """Returns the newest checkpoint that a save would accept."""
        try:
            return self.checkpoints.restore(
                abstract,
                warn_of_failure,
                check_dtypes=self._tree.check_dtypes,
                find_flaw=lambda arrays: self.guard.first_violation(examine(arrays).worst),
            )
        except NoFiniteCheckpoint as error:
            raise Diverged(
                f"{error}: choose another directory, {_or_on_purpose(error.flaw)}"
            ) from None

    def _arrays_to_check(self) -> Arrays:
        return self._tree.numbers(self.recorded)

    def _beside_arrays(self) -> str:
        """Returns the JSON of a checkpoint. All processes call it."""
        notes = self._tree.notes(self.recorded)
        content = {"state": notes.to_json(), "outline": self._tree.outline} | self._saved_parts()
        # Only process 0 has followed the calls, but all hosts must write the same file.
        checks = {"claims": self._claims.to_json()}
        if self._position:
            checks["anchor"] = self._position.anchor
        checks = json.loads(broadcast_from_process_0("claims", json.dumps(checks)))
        return json.dumps(content | checks)

    def write_checkpoint(self) -> None:
        self._claims.expect_checkpoint()
        super().write_checkpoint()

    def _has_frozen_weights(self) -> bool:
        arrays = self._tree.numbers(self.recorded)
        return on_process_0(lambda: self._frozen_weights.follow(arrays))

    def _saved_parts(self) -> Json:
        """Returns what a checkpoint has of the loop besides its state. All processes call it."""
        parts: Json = {}
        if self._position:
            parts["data"] = self._position.saved()
        if self._objects:
            parts["objects"] = self._objects.saved()
        if self._is_past_record:
            parts["is_past_record"] = True
        return parts

    def _continue_from(self, state: Tree, step: int) -> None:
        self.step = step
        beside = read_beside_arrays(self.saved_position())
        notes = Notes.from_json(beside["state"]) if "state" in beside else None
        self.state = self._tree.restored(state, notes)
        detours = Detours.read(self.folder)
        self._saved_claims = detours.claims_at(step, beside.get("claims", {}))
        self._restore_parts(beside)
        self._skip_batches(detours)

    def _skip_batches(self, detours: Detours) -> None:
        """Leaves out the batches that a rewind has named, or else lets the script do so."""
        if self._position:  # it has moved past the earlier ones
            self.batches_to_skip = self._position.skip(detours.skips.get(self.step, 0))
        else:
            self.batches_to_skip = detours.skipped_until(self.step)

    def _restore_parts(self, parts: Json) -> None:
        self._objects.restore(parts.get("objects", {}))
        anchor = parts.get("anchor", {})
        is_useless = anchor.get("lead") or anchor.get("lacks_buffer")  # so we advise to drop `data`
        fix = "start it with the `data` that it had"
        if "data" in parts and self._position:
            self._position.resume(parts["data"], anchor)
        elif "data" in parts and not is_useless:
            cause = f"step {self.step} has a position in its data, but `data` is missing"
            self._wrong_position = cause, fix
        elif self._position:
            self._wrong_position = f"step {self.step} was saved without a position of `data`", fix
        if parts.get("is_past_record"):
            cause = f"step {self.step + 1} was left by `break`, and may have used up a batch"
            self._wrong_position = cause, "put `break` after `run.record` for a new run"

    def _fix_for(self, flaw: NotFinite) -> str:
        return f"lower the learning rate and start the script again, {_or_on_purpose(flaw)}"


def _or_on_purpose(flaw: NotFinite) -> str:
    return f"or, if that value is intended, let `restore_or` create this array with {flaw.value}"
