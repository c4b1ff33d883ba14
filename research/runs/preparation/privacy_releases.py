"""What private runs keep in their folder: the secret key, and the record of their releases.

privacy.key     the keys of noise, sampling and noisy labels; only its owner can read it
releases.json   the steps that the run has released, also those that it does not follow from

A run that continues with the same settings repeats the steps after its checkpoint bit for bit. With
other settings, these steps get other noise. Then the first ones stay releases of their own, because
their metrics and checkpoints may have been read.
"""

import contextlib
import json
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from research.base.file_status import exists
from research.data.schema import Schema
from research.data.schema.stated import stated_schema, takes_schema, with_schema
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import log
from research.hosts.group.processes import broadcast_from_process_0, is_first, on_process_0
from research.privacy import Event
from research.privacy.accounting import COARSE, Account, Spent, epsilon_of
from research.privacy.keys import RunSecret, continued
from research.privacy.secret_file import write_secret
from research.run_folder.storage.disk_errors import names_in
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.run_folder.storage.logs.metrics import Record, read
from research.run_folder.storage.saving.checkpoints import Checkpoints
from research.runs.preparation.setup import RunSetup

RELEASES = "releases"
EXAMINED = "is_examined"
"""Entry of `releases.json` which says that the verdict covers `unexamined_steps.py`.
Versions with these faults drop it when they continue a run."""
ROUNDS = "rounds.jsonl"
"""File of a federation across owners, with a line for each round. The line is written before the
round's result is sent."""


# The secret key -------------------------------------------------------------------------------


class Forgetting:
    """Forgets the keys of steps that the run will not repeat: those before its oldest checkpoint.

    It is called like a tracker, after each logged step.
    """

    def __init__(self, folder: RunFolder, secret: RunSecret, checkpoints: Checkpoints):
        self._folder, self._secret, self._checkpoints = folder, secret, checkpoints

    def log(self, record: Record) -> None:
        """Forgets keys if there are newer checkpoints."""
        if (self._checkpoints.oldest() or 0) > self._secret.step:
            self.close()

    def close(self) -> None:
        """Forgets the keys of all steps before the oldest complete checkpoint."""
        oldest = min(self._checkpoints.complete(), default=None)
        if oldest is not None and oldest > self._secret.step and not self._folder.loss():
            self._secret.forget_before(oldest)
            with contextlib.suppress(OSError):  # a full disk must not end the run: try again later
                write_secret(self._folder, self._secret)


# Releases -------------------------------------------------------------------------------------


def begin(
    run_setup: RunSetup, folder: RunFolder, state: Any, step: int
) -> tuple[Any, Callable[[], None]]:
    """Returns the `state` with which a run continues after `step` updates, and a function that
    records this. Process 0 calls it before the metrics after `step` are removed.

    Chooses the noise of the next steps, and tells the account which releases the run has lost.
    """
    account, keys = run_setup.training.account, run_setup.keys
    if account is None:
        return state, lambda: None
    if step < keys.secret.step:
        keys.secret.renew(step)
    saved = account.history(state)
    identity = b"" if account.is_simulation else keys.secret.identity
    settings = run_setup.settings(identity).hex() if is_first() else ""
    settings = broadcast_from_process_0("settings", settings)
    history = continued(saved, bytes.fromhex(settings), step)
    keys.history = history.tobytes()
    content: dict[str, Any] = {}
    if is_first():
        branches = _load(folder)
        branches.begin(saved.tobytes().hex(), history.tobytes().hex(), step, account.event)
        content = branches.to_json() | {EXAMINED: True}
    lost = broadcast_from_process_0("lost releases", json.dumps(content.get("lost")))
    account.lost = _events(json.loads(lost))

    def record() -> None:
        folder.write(RELEASES, content)

    return account.with_history(state, history), record


def lost_releases(folder: RunFolder) -> Spent:
    """Returns the releases of a run that its newest checkpoint does not follow from."""
    return _events(_load(folder).lost)


def with_noise_for_rest(
    run_setup: RunSetup, saved: Experiment, changed: Experiment, folder: RunFolder
) -> RunSetup:
    """Returns the setup of a resumed run, with the noise that spends the rest of its budget.

    The noise is planned again if the user has `changed` it to None. Noise that the run has chosen
    for the `saved` experiment is also planned again for another budget, or for more steps.
    """
    account = run_setup.training.account
    if account is None or not exists(folder.path / f"{RELEASES}.json"):
        return run_setup
    noise = on_process_0(lambda: _noise_for_rest(account, saved, changed, folder))
    return _with_noise(run_setup, noise)


def with_noise_after(run_setup: RunSetup, given: Experiment, step: int) -> RunSetup:
    """Returns the setup of a run that becomes private after `step`. Unless its noise was `given`,
    the remaining steps spend the whole budget."""
    account = run_setup.training.account
    if account is None or getattr(privacy_of(given), "noise_multiplier", 0) is not None:
        return run_setup
    steps = account.steps_per_round * (given.run.steps - step)
    return _with_noise(run_setup, account.budget.noise_for_rest([], account.event, steps))


def shares_ledger(first: Experiment, second: Experiment) -> bool:
    """Returns whether two experiments protect the same unit in the same way, if one is private."""
    return type(privacy_of(first)) is type(privacy_of(second))


def with_privacy_of(source: Experiment, experiment: Experiment, *names: str) -> Experiment:
    """Returns `experiment` with some privacy settings of `source`, such as `epsilon`, if both are
    private in the same way."""
    private = privacy_of(source)
    if not (hasattr(private, "noise_multiplier") and shares_ledger(source, experiment)):
        return experiment
    return with_privacy(experiment, **{name: getattr(private, name) for name in names})


def noise_of(experiment: Experiment) -> float | None:
    """Returns the noise multiplier, or None if it is open or the experiment is not private."""
    return getattr(privacy_of(experiment), "noise_multiplier", None)


def with_releases_of(parent: Experiment, branch: Experiment) -> Experiment:
    """Returns a branch whose schema counts the private estimates with which its parent trained."""
    old = stated_schema(parent.data) if takes_schema(parent.data) else Schema()
    if not (old.releases and shares_ledger(parent, branch)):
        return branch
    if not takes_schema(branch.data):
        raise UserError("this --data cannot count the parent's private schema: start a new run")
    new = stated_schema(branch.data)
    if (new.inputs, new.releases) == (old.inputs, old.releases):
        return branch
    if not new.releases:
        new = replace(new, person_column=old.person_column, protects_clients=old.protects_clients)
    new = replace(new, releases=old.releases + new.releases)
    return replace(branch, data=with_schema(branch.data, new))


def forget_releases_after(folder: RunFolder, step: int) -> None:
    """Leaves a new branch the releases of its parent up to `step`. Later ones are a sibling's."""
    if not (content := folder.read(RELEASES, missing_ok=True)):
        return
    branches, current = content["branches"], content["current"]
    while branches[current]["first"] >= step and branches[current]["parent"] in branches:
        current = branches[current]["parent"]
    kept = {name: branch for name, branch in branches.items() if branch["first"] < step}
    kept[current] = branches[current] | {"last": step}
    folder.write(RELEASES, content | {"current": current, "branches": kept})


def _with_noise(run_setup: RunSetup, noise: float | None) -> RunSetup:
    if noise is None:
        return run_setup
    return run_setup.with_experiment(with_privacy(run_setup.experiment, noise_multiplier=noise))


def with_privacy(experiment: Experiment, **settings: float) -> Experiment:
    """Returns `experiment` with other `settings` in its `privacy_of`."""
    algorithm: Any = experiment.algorithm
    private = replace(privacy_of(experiment), **settings)
    algorithm = replace(algorithm, privacy=private) if _has_clients(experiment) else private
    return replace(experiment, algorithm=algorithm)


def _noise_for_rest(
    account: Account, saved: Experiment, changed: Experiment, folder: RunFolder
) -> float | None:
    old = privacy_of(saved)
    new = privacy_of(changed)
    branches = _load(folder)
    step, size = max(complete_steps(folder.checkpoints), default=0), account.steps_per_round
    if step >= changed.run.steps or not all(hasattr(p, "noise_multiplier") for p in (old, new)):
        return None

    if new.noise_multiplier is not None:
        is_same_budget = (new.epsilon, new.delta) == (old.epsilon, old.delta)
        is_same_plan = is_same_budget and changed.run.steps <= saved.run.steps
        if is_same_plan or new.noise_multiplier != old.noise_multiplier:
            return None
        # Noise that the run has chosen spends the whole budget with the last step.
        events = Branches(folder.read(RELEASES), saved.run.steps).released(saved.run.steps)
        planned = [*account.budget.before, *((event, size * count) for event, count in events)]
        if not 0.99 <= epsilon_of(planned, old.delta, COARSE) / old.epsilon <= 1.01:
            return None
    past = [(event, size * count) for event, count in branches.released(step)]
    noise = account.budget.noise_for_rest(past, account.event, size * (changed.run.steps - step))
    if noise is not None:
        log(
            f"the noise multiplier from step {step + 1} to {changed.run.steps} is {noise:.4g}, "
            f"which spends the rest of ε = {new.epsilon:g}"
        )
    return noise


def _has_clients(experiment: Experiment) -> bool:
    return getattr(experiment.algorithm, "privacy", None) is not None


def privacy_of(experiment: Experiment) -> Any:
    """Returns the record with the budget and the noise of a private experiment."""
    return getattr(experiment.algorithm, "privacy", None) or experiment.algorithm


class Branches:
    """The stretches of steps that a run has released, each with its own settings and noise."""

    def __init__(self, content: dict[str, Any], published: int):
        """`published` is the last step of the current branch that somebody may have seen."""
        self.branches: dict[str, dict[str, Any]] = content.get("branches", {})
        self.lost: list[Any] = content.get("lost", [])
        self._current: str = content.get("current", "")
        if current := self.branches.get(self._current):
            current["last"] = max(current["last"], published)

    def begin(self, saved: str, history: str, step: int, event: Event) -> None:
        """Continues the branch `saved` after `step`, as the branch `history`."""
        if history not in self.branches:
            first = {"parent": saved, "first": step, "last": step, "event": list(event)}
            self.branches[history] = first
        self._current = history
        followed, name, end = {}, saved, step  # last steps of the branches that we follow from
        while name in self.branches and name not in followed:
            followed[name] = end
            name, end = self.branches[name]["parent"], self.branches[name]["first"]
        self.lost = []
        for name, branch in self.branches.items():
            steps = branch["last"] - followed.get(name, branch["first"])
            if steps > 0 and name != history:  # the current branch repeats its own steps
                self.lost.append([branch["event"], _cost(steps, Event(*branch["event"]))])

    def released(self, step: int) -> Spent:
        """Returns all releases so far, as a run counts them that has other noise after `step`."""
        followed, name, end = {}, self._current, step
        while name in self.branches and name not in followed:
            followed[name] = end = min(end, step)
            name, end = self.branches[name]["parent"], self.branches[name]["first"]
        counts: Counter[Event] = Counter()
        for name, branch in self.branches.items():
            event, first = Event(*branch["event"]), branch["first"]
            last = max(followed.get(name, first), first)
            lost = branch["last"] - last
            counts[event] += last - first + (_cost(lost, event) if lost > 0 else 0)
        return [(event, count) for event, count in counts.items() if count]

    def to_json(self) -> dict[str, Any]:
        """Returns the content of `releases.json`."""
        return {"current": self._current, "lost": self.lost, "branches": self.branches}


def _cost(steps: int, event: Event) -> int:
    """Returns the number of steps that lost `steps` count as.

    With cyclic batches, an example may have taken part in each pass that they touch, and in one
    more by correlated noise.
    """
    if not event.groups:
        return steps
    return event.groups * (-(-steps // event.groups) + 1)


def _load(folder: RunFolder) -> Branches:
    steps = [int(name) for name in names_in(folder.checkpoints) if name.isdigit()]
    steps += [int(record["step"]) for record in read(folder.metrics)]
    if exists(rounds := folder.path / ROUNDS):
        steps.append(rounds.read_bytes().count(b"\n"))
    return Branches(folder.read(RELEASES, missing_ok=True), max(steps, default=0))


def _events(lost: list[Any]) -> Spent:
    return [(Event(z, q, int(groups)), count) for (z, q, groups), count in lost]
