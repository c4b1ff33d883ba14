"""Finds the promises of a run that has no ledger, because an earlier release has trained it.

Those releases decided from the settings and the log. So the history of the settings shows which
checkpoints they have kept, and why.
"""

from collections.abc import Collection

from research.base.file_status import exists
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.run_folder.storage.ledger import Entry, Ledger, Reason, read_entries
from research.run_folder.storage.logs.kept_steps import AUTO, Criterion, Evaluated, examples_at
from research.run_folder.storage.logs.metrics import read
from research.run_folder.storage.outcomes import Outcome


def promises_of(folder: RunFolder, steps: Collection[int]) -> list[Entry]:
    """Returns the entries of a run's ledger, or those that it would have for these checkpoints."""
    if (stored := read_entries(folder)) is not None or not steps:
        return stored or []
    # A private run has to keep the secret keys of all steps after its oldest checkpoint.
    is_private = exists(folder.path / "releases.json")
    settings = folder.read("config", missing_ok=True).get("run", {})
    periods = [(entry["before"], entry["config"]["run"]) for entry in folder.earlier_configs()]
    ledger = Ledger()

    for before, run in [*periods, (max(steps) + 1, settings)]:
        for step in (step for step in steps if step < before):
            if run.get("keep_every") and step % run["keep_every"] == 0:
                ledger.add(Entry(step, Reason.PERIODIC))
            if step == run.get("steps") and not is_private:
                ledger.add(Entry(step, Reason.FINAL))
    outcome = Outcome.read(folder.path)
    if outcome.state in ("finished", "ended") and outcome.step in steps and not is_private:
        ledger.add(Entry(outcome.step, Reason.FINAL))

    keep_best = settings.get("keep_best")
    if keep_best is not None and not (keep_best == AUTO and is_private):
        criterion = Criterion.of_run(folder, keep_best)
        if best := criterion.best(criterion.comparable(folder, read(folder.metrics)), steps):
            examples = examples_at(Evaluated.read(folder), criterion.name, best["step"])
            ledger.add(criterion.entry(best, examples))

    # What is older than the newest ones had a reason too, which a lost log may no longer show.
    if newest := settings.get("keep_checkpoints"):
        explained = {entry.step for entry in ledger.entries}
        for step in {*complete_steps(folder.checkpoints)[:-newest]} - explained:
            ledger.add(Entry(step, Reason.UNKNOWN))
    return ledger.entries
