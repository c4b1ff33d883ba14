"""`risks.json`: the accepted risks that a run has met, each with its name, step and cause."""

from collections.abc import Iterable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import NamedTuple

from research.base.formats import Json
from research.base.risks import Risk, accepting
from research.hosts.group.log import print_summary
from research.hosts.group.processes import is_first
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import checking_types, read_json

RISKS = "risks.json"


class RiskRecord(NamedTuple):
    """A risk in a run's folder. It concerns the steps after `step`."""

    name: str
    step: int
    cause: str

    @property
    def risk(self) -> Risk:
        """The risk without its step."""
        return Risk(self.name, self.cause)


def read_risks(folder: Path) -> list[RiskRecord]:
    """Returns the risks of a run or an export. Raises UserError if their file is damaged."""
    path = folder / RISKS
    with checking_types(path):
        entries = read_json(path).get("risks", ())
        return [RiskRecord(each["name"], int(each["step"]), each["cause"]) for each in entries]


def accepting_in(folder: Path, stated: Iterable[str]) -> AbstractContextManager[list[Risk]]:
    """Returns `accepting` for the run in `folder`, with the risks that it has recorded."""
    return accepting(stated, [record.risk for record in read_risks(folder)])


def record_risks(folder: RunFolder, met: list[Risk], step: int) -> list[str]:
    """Adds the risks that the run has `met` after `step`, and returns the names of the new ones."""
    if not met or not is_first():
        return []
    records = read_risks(folder.path)
    known = {record.risk for record in records}
    new = [risk for risk in dict.fromkeys(met) if risk not in known]
    if new:
        records += [RiskRecord(risk.name, step, risk.cause) for risk in new]
        folder.write("risks", {"risks": [record._asdict() for record in records]})
    return [risk.name for risk in new]


def risks_of_model(folder: Path, step: int, met: Iterable[Risk] = ()) -> list[RiskRecord]:
    """Returns the risks that concern a run's model of `step`, with those that the present command
    has `met`. A risk from a later resume has not touched that model."""
    records = [each for each in read_risks(folder) if each.step < step or each.step == 0]
    known = {record.risk for record in records}
    return records + [RiskRecord(risk.name, step, risk.cause) for risk in met if risk not in known]


def report_risks(records: list[RiskRecord]) -> Json:
    """Prints the risks beside a command's numbers, and returns the entry for its result, if any."""
    for record in records:
        print_summary(accepted=f"{record.name} at step {record.step}: {record.cause}")
    return {"risks": [record._asdict() for record in records]} if records else {}
