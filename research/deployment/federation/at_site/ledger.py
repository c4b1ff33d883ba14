"""A site's own records of what it has sent, and of the privacy that it has spent.

`sent.jsonl` has a line for each message that has left the site.

`ledger.json` has the privacy that the site has spent on its examples. It counts every update that
the site has computed, also one that was late, lost or asked for twice. `spent.json` has
the releases of all experiments, and a policy's `max_epsilon` limits their total.
`shared_ledger.json` names the last `ledger` of a policy, for commands that do not get the policy.
"""

import hashlib
import json
import os
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

from research.algorithms.federated.engine.example_privacy import ExamplePrivacy
from research.base import formats
from research.base.file_status import exists
from research.base.private_folders import write_private
from research.data.federated.one_site import Texts
from research.data.schema import Schema
from research.data.schema.stated import stated_schema, takes_schema
from research.deployment.federation.members import fingerprint
from research.deployment.federation.messages import SiteMessage, encode
from research.deployment.federation.submissions import FIRST, experiments_in
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.locks import wait_for_lock
from research.privacy.accounting import (
    COARSE,
    FINE,
    NEIGHBORS,
    Event,
    Spent,
    does_not_hold,
    epsilon_of,
)
from research.run_folder.storage.json_files import read_json, read_lines

SENT = "sent.jsonl"


def record(
    path: Path, message: SiteMessage, what: str, repeated: bytes = b"", **spent: float
) -> bytes:
    """Returns the encoded message, and adds a line about it to the record. Bytes that
    are `repeated` take its place."""
    content = repeated or encode(message)
    line = {
        "time": datetime.now().astimezone().isoformat(timespec="seconds"),
        "kind": message.kind,
        **({"round": message.metadata["round"] + 1} if "round" in message.metadata else {}),
        "content": what,
        "bytes": len(content),
        "sha256": hashlib.sha256(content).hexdigest(),
        **spent,
    }
    with (path / SENT).open("a+b") as file:
        end = file.seek(0, os.SEEK_END)
        is_cut = end > 0 and os.pread(file.fileno(), 1, end - 1) != b"\n"  # by a crash
        file.write(is_cut * b"\n" + json.dumps(line).encode() + b"\n")
        file.flush()
        if message.kind == "update":  # the receipt may have it
            os.fsync(file.fileno())
    return content


def read_sent(path: Path) -> list[dict[str, Any]]:
    """Returns the lines of the record in a site's folder. A line that a crash has cut is left out:
    its message was never sent."""
    return read_lines(path / SENT, keeps_cuts=True)


def count_updates(path: Path) -> int:
    """Returns the number of updates that a site has computed and sent."""
    return sum(line["kind"] == "update" for line in read_sent(path))


LEDGER = "ledger.json"


class SiteLedger:
    """The ledger in the folder of a site."""

    unit = "example"
    """Name of the unit of privacy."""

    def __init__(self, path: Path, algorithm: ExamplePrivacy, updates: int, before: Spent = ()):
        """`updates` is the number of updates that the site's record has. Raises UserError if the
        ledger is damaged, or if it has fewer. The releases `before` are those of the schema."""
        self._before = before
        self._path, self._algorithm, self._event = path / LEDGER, algorithm, algorithm.event()
        self.steps = 0
        """Number of noisy sums so far."""
        self.violations: list[str] = []
        """Reasons why ε does not hold for the site's data."""
        try:
            if exists(self._path):
                content = formats.LEDGER.read(json.loads(self._path.read_text()), self._path)
                self.steps, self.violations = int(content["steps"]), list(content["violations"])
                if content["event"] != list(self._event):
                    raise ValueError("it is of another experiment")
            if self.steps < updates * algorithm.steps_per_round:
                raise ValueError(f"the site has sent {updates} updates")
        except (ValueError, KeyError, TypeError) as error:
            raise _damaged(self._path, str(error)) from None

    def spend(self, violations: Sequence[str]) -> float | None:
        """Counts the steps of one round, and returns the ε after them when the disk has them.

        Returns None, and counts nothing, if they would exceed the budget.
        """
        steps, budget = self.steps + self._algorithm.steps_per_round, self._algorithm.budget
        epsilon = epsilon_of([*self._before, (self._event, steps)], budget.delta, COARSE)
        if not epsilon <= budget.epsilon:
            return None
        self.steps, self.violations = steps, list(dict.fromkeys([*self.violations, *violations]))
        content = {"event": list(self._event), "steps": steps, "violations": self.violations}
        write_private(self._path, json.dumps(formats.LEDGER.numbered(content)).encode())
        return epsilon

    def epsilon(self) -> float:
        """Returns the ε spent so far."""
        return epsilon_of([*self._before, (self._event, self.steps)], self._algorithm.delta)

    def summary(self) -> str:
        """Returns a sentence with the ε spent so far, and everything that defines it."""
        epsilon, delta = self.epsilon(), self._algorithm.delta
        steps = f"{self.steps} steps" + (" and the schema" if self._before else "")
        return (
            f"By this site's own ledger, {steps} have spent ε = {epsilon:.3f} at δ = "
            f"{delta:g} for each {self.unit} ({NEIGHBORS}, Poisson sampling, PLD accountant)"
            + (f", but this {does_not_hold(self.violations)}." if self.violations else ".")
        )


def ledger_of(path: Path, experiment: Experiment) -> SiteLedger:
    """Returns the ledger in the folder of a site whose `experiment` protects each example."""
    algorithm, data = experiment.algorithm, experiment.data
    assert isinstance(algorithm, ExamplePrivacy)
    releases = stated_schema(data).releases if takes_schema(data) else ()
    before = [(Event(noise, 1.0), 1) for noise in releases]
    ledger = SiteLedger(path, algorithm, count_updates(path), before)
    ledger.unit = unit_of(experiment)
    return ledger


def unit_of(experiment: Experiment) -> str:
    """Returns the unit of privacy of sites that add the noise themselves."""
    data = experiment.data
    if isinstance(data, Texts) and data.unit is not None:
        return f"block of {data.context + 1} characters" if data.unit == "block" else data.unit
    return "person" if getattr(data, "person", "") else "example"


SPENT, SHARED = "spent.json", "shared_ledger.json"


class TotalLedger:
    """The privacy that a site has spent in all experiments, and in other federations that share
    the file. An entry has the `unit` and the `releases` of one experiment, and its `violations`."""

    def __init__(self, home: Path, server: bytes, name: str, shared: str | None = None):
        """`name` is this experiment, in the federation with the public key `server`. Raises
        UserError if a file is damaged, or lacks an experiment that has used the data."""
        self._files = [home / SPENT]
        self._shared = shared = shared or read_json(home / SHARED).get("file")
        if shared is not None:
            self._files.append(home / Path(shared).expanduser())
            if not exists(self._files[1]):
                raise UserError(
                    f"the policy's ledger {self._files[1]} does not exist: restore it, or write "
                    "{} into it if no federation has used it"
                )
        prefix = fingerprint(server)[:16]
        self._key = f"{prefix}/{name}"
        self._older: dict[str, Any] = {}
        known = self.entries()
        for other, path in experiments_in(home).items():
            if f"{prefix}/{other}" in known or not _has_used_data(path):
                continue
            if other != FIRST:
                raise _damaged(self._files[0], f"it lacks the experiment {other}")
            self._older[f"{prefix}/{other}"] = _entry_of_release(path)

    def entries(self) -> dict[str, dict[str, Any]]:
        """Returns what each experiment has spent."""
        entries = dict(self._older)
        for file in reversed(self._files):
            entries |= self._read(file)
        return entries

    def others(self) -> list[dict[str, Any]]:
        """Returns the entries of all experiments but this one."""
        return [entry for key, entry in self.entries().items() if key != self._key]

    def epsilon(self, own: Spent, delta: float, grid: float = COARSE) -> float:
        """Returns ε of all other experiments together with the releases `own`."""
        rows = [row for entry in self.others() for row in entry["releases"]]
        return epsilon_of([*((Event(*row[:3]), row[3]) for row in rows), *own], delta, grid)

    def of_all(self, delta: float) -> float:
        """Returns ε of all experiments so far."""
        rows = self.entries().get(self._key, {}).get("releases", ())
        return self.epsilon([(Event(*row[:3]), row[3]) for row in rows], delta, FINE)

    def write(
        self, unit: str, own: Spent, violations: Sequence[str], check: Callable[[], None]
    ) -> None:
        """Records the releases of this experiment, unless `check` raises an error. No other process
        changes the ledger between both. A `unit` of "" means no privacy."""
        releases = [[*event, count] for event, count in own if count]
        entry = {"unit": unit, "releases": releases, "violations": list(violations)}
        lock = wait_for_lock(self._files[-1].with_suffix(".lock"), lambda seconds: True)
        assert lock is not None
        with lock:
            check()
            if self._shared is not None:
                named = json.dumps({"file": self._shared})
                write_private(self._files[0].with_name(SHARED), named.encode())
            of_site = self._older | self._read(self._files[0]) | {self._key: entry}
            for file in self._files:
                write_private(file, json.dumps(self._read(file) | of_site, indent=1).encode())

    def summary(self, delta: float) -> str:
        """Returns a sentence with the ε of all experiments, or nothing if there is only one."""
        if len(entries := self.entries()) < 2:
            return ""
        epsilon, reasons = self.of_all(delta), violations_in(entries.values())
        total = f"All {len(entries)} experiments have spent ε = {epsilon:.3f} at δ = {delta:g}"
        return total + (f", but this {does_not_hold(reasons)}." if reasons else ".")

    def _read(self, file: Path) -> dict[str, Any]:
        entries = read_json(file, fix="restore its newest copy, or do not take part any more")
        try:
            for entry in entries.values():
                is_sound = isinstance(entry["unit"], str) and isinstance(entry["violations"], list)
                for noise, probability, groups, count in entry["releases"]:
                    is_sound &= noise > 0 and 0 < probability <= 1 and groups >= 0 and count > 0
                if not is_sound:
                    raise ValueError("an entry is impossible")
        except (ValueError, TypeError) as error:
            raise _damaged(file, str(error)) from None
        return dict(entries)


def _damaged(file: Path, reason: str) -> UserError:
    return UserError(
        f"{file} is missing, old or damaged ({reason}), so nobody knows what this site has "
        "spent: restore its newest copy, or do not take part any more"
    )


def violations_in(entries: Iterable[dict[str, Any]]) -> list[str]:
    """Returns the reasons why the ε of several experiments together does not hold."""
    entries = list(entries)
    reasons = [reason for entry in entries for reason in entry["violations"]]
    units = {entry["unit"] for entry in entries}
    if "" in units:
        reasons.append("an experiment without differential privacy has used the same data")
    if len(units - {""}) > 1:
        reasons.append("its experiments protect different units")
    return list(dict.fromkeys(reasons))


def _has_used_data(path: Path) -> bool:
    return any(line["kind"] in ("update", "statistics") for line in read_sent(path))


def _entry_of_release(path: Path) -> dict[str, Any]:
    """Returns the entry of a first experiment that has none, from its own records."""
    schema = Schema.read(path / "schema.json") if exists(path / "schema.json") else Schema()
    releases, unit = [[noise, 1.0, 0, 1] for noise in schema.releases], ""
    ledger = read_json(path / LEDGER)
    config, receipt = read_json(path / "config.json"), read_json(path / "receipt.json")
    if "epsilon" in config["algorithm"]:
        if not ledger and count_updates(path):
            raise _damaged(path / LEDGER, "the site has sent updates")
        unit = "person" if config["data"].get("person") else "example"
        releases += [[*ledger["event"], ledger["steps"]]] if ledger else []
    elif privacy := receipt.get("receipt", {}).get("privacy"):
        unit, releases = "site", privacy["events"]
    return {"unit": unit, "releases": releases, "violations": ledger.get("violations", [])}
