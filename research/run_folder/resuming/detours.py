"""Tells a user's own loop what `rewind` and `branch` have asked for, through `detours.json`.

Both commands only prepare a folder, since only the script knows its model and its batches.
"""

from typing import NamedTuple

from research.base.formats import Json
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import checking_types, read_json


class Detours(NamedTuple):
    """The steps after which a run does not simply continue."""

    skips: dict[int, int]
    """The number of batches that are left out after a step."""
    branch_step: int | None
    """The step at which the run has left its parent. The script may change its training there."""

    @classmethod
    def read(cls, folder: RunFolder) -> "Detours":
        """Returns the record of a run. Raises UserError if its file is damaged."""
        stored = read_json(path := folder.path / "detours.json")
        with checking_types(path):
            skips = {int(step): int(count) for step, count in stored.get("skips", {}).items()}
            branch_step = None if stored.get("branch_step") is None else int(stored["branch_step"])
        return cls(skips, branch_step)

    def write(self, folder: RunFolder) -> None:
        folder.write("detours", self._asdict())

    def skipping(self, step: int, batches: int) -> "Detours":
        """Returns the record of a run that goes back to `step`, and then leaves out `batches`."""
        earlier = {after: count for after, count in self.skips.items() if after < step}
        return self._replace(skips=earlier | {step: batches})

    def claims_at(self, step: int, claims: Json) -> Json:
        """Returns those `claims` of a checkpoint that its next step must still meet."""
        waived = set()
        if step == self.branch_step:
            waived |= {"training", "id"}  # the id leads to the step that has once followed
        if self.skips.get(step):
            waived |= {"examples", "id"}
        return {name: claim for name, claim in claims.items() if name not in waived}

    def skipped_until(self, step: int) -> int:
        """Returns the number of all batches that are left out before the step after `step`."""
        return sum(count for after, count in self.skips.items() if after <= step)
