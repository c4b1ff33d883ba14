"""Keeps the plans that `shard` and `research.jit` choose for an own loop in its `plans.json`."""

from research.base.formats import Json
from research.base.run_plans import StoredPlans
from research.errors import UserError
from research.hosts.group.log import errors_as_warnings, warn_of_failure
from research.hosts.group.processes import is_first, on_process_0
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import read_json


def read_plans(folder: RunFolder) -> StoredPlans:
    """Returns the plans of earlier starts. All processes call it."""

    def read() -> Json:
        try:
            return dict(read_json(folder.path / "plans.json", fix="the plan is chosen again"))
        except UserError as error:
            warn_of_failure(str(error))
            return {}

    return StoredPlans(on_process_0(read))


def keep_plans(folder: RunFolder, plans: StoredPlans) -> None:
    """Writes the `plans` now, and after each new choice. The folder must be a run by now."""

    def write() -> None:
        if is_first():
            with errors_as_warnings(
                "plans.json was not written, so a resume chooses its plan again"
            ):
                folder.write("plans", plans.content)

    plans.on_change = write
    if plans.has_changed:
        write()
