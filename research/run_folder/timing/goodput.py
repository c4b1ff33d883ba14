"""Measures a run's goodput: the share of its time that went into the steps that it has kept.

    goodput = useful / (useful + starts + saves + repeated)

A start lasts until the first step is dispatched, so it has the imports, the restore and the
compilation. A save counts while the loop waits for it. Evaluations are useful. The time between two
launches, as in a scheduler's queue, is not counted. `research.cost.goodput` predicts this share.

`goodput.json` has the sums of all launches. A kill loses the time since the last logged step.
"""

import json
import math
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, fields
from pathlib import Path

from research.errors import RunError, UserError, is_interactive
from research.hosts.group.log import errors_as_warnings, warn_of_failure
from research.hosts.launcher.supervision import is_elastic
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import read_json

GOODPUT = "goodput.json"

EVERY_SECONDS = 1.0
"""Minimum time between two updates of the file."""

_has_had_run = False
"""Whether this process has begun a run. A later one does not count the time before its opening."""


@dataclass
class Times:
    """The sums of all launches of a run."""

    step: int = 0
    """The last step that they count."""
    useful_steps: int = 0
    useful_seconds: float = 0.0
    starts: int = 0
    start_seconds: float = 0.0
    save_seconds: float = 0.0
    repeated_steps: int = 0
    """The steps that a resume has gone back, after a failure or a rewind."""
    repeated_seconds: float = 0.0

    @classmethod
    def read(cls, path: Path) -> "Times":
        """Returns the sums in a file. A damaged one costs a warning, and no run."""
        try:
            stored = read_json(path)
        except UserError, RunError:
            stored = {"step": None}
        numbers = {each.name: stored.get(each.name, each.default) for each in fields(cls)}
        if all(type(x) in (int, float) and 0 <= x < math.inf for x in numbers.values()):
            return cls(**numbers)
        warn_of_failure(f"{path} cannot be read, so the goodput counts from this start")
        return cls()

    @property
    def goodput(self) -> float:
        """The useful share of all seconds."""
        lost = self.start_seconds + self.save_seconds + self.repeated_seconds
        return self.useful_seconds / max(self.useful_seconds + lost, 1e-9)

    def to_text(self) -> str:
        """Returns the content of `goodput.json`."""
        return json.dumps({"goodput": self.goodput} | asdict(self), indent=2) + "\n"

    def go_back_to(self, step: int) -> None:
        """Counts the steps after `step` as lost, each with the mean time of a useful step."""
        steps = min(self.step - step, self.useful_steps)
        if steps > 0:
            seconds = self.useful_seconds * (steps / self.useful_steps)
            self.useful_steps -= steps
            self.useful_seconds -= seconds
            self.repeated_steps += steps
            self.repeated_seconds += seconds
        self.step = step


class Goodput:
    """The clock of one launch. It writes nothing until `begin`, which only process 0 calls."""

    def __init__(self, folder: RunFolder):
        self._folder = folder
        self.times = Times()
        self._counted_until = time.monotonic()
        self._written_at = -math.inf
        self._has_stepped = False

    def begin(self, step: int) -> None:
        """Continues the sums of a run that goes on after `step`."""
        self.times = Times.read(self._folder.path / GOODPUT)
        self.times.go_back_to(step)
        self.times.starts += 1
        self._counted_until = _beginning_of_launch(self._folder)

    def advance(self, step: int) -> None:
        """Counts the steps up to `step`, which is dispatched."""
        self.times.useful_steps += step - self.times.step
        self.times.step = step
        if not self._has_stepped:
            self.write()  # a launch that fails soon has still cost its start
            self._has_stepped = True

    @contextmanager
    def saving(self) -> Iterator[None]:
        """Counts the time in this context as that of a save."""
        self._count()
        try:
            yield
        finally:
            self.times.save_seconds += self._elapsed()

    def measure(self) -> float:
        """Returns the goodput so far, and keeps the file up to date."""
        self._count()
        if self._counted_until - self._written_at >= EVERY_SECONDS:
            self.write()
        return self.times.goodput

    def write(self) -> None:
        """Replaces the file. It does not wait for the disk, which a checkpoint may keep busy."""
        self._count()
        self._written_at = self._counted_until
        if self._folder.loss():
            return
        path = self._folder.path / GOODPUT
        part = path.with_name(f".{GOODPUT}.part")
        with errors_as_warnings(f"{path} is behind, and the run continues"):
            part.write_text(self.times.to_text())
            os.replace(part, path)

    def _count(self) -> None:
        if self._has_stepped:
            self.times.useful_seconds += self._elapsed()
        else:
            self.times.start_seconds += self._elapsed()

    def _elapsed(self) -> float:
        """Returns the seconds that no sum has yet. The caller must add them to one."""
        before = self._counted_until
        self._counted_until = time.monotonic()
        return self._counted_until - before


def _beginning_of_launch(folder: RunFolder) -> float:
    """Returns when this process began, or else when it opened the `folder`.

    A notebook and the standby process of an elastic launch have waited for long before that.
    """
    global _has_had_run
    is_script = not (_has_had_run or is_interactive() or is_elastic())
    _has_had_run = True
    age = _age_of_process() if is_script else None
    return folder.opened_at if age is None else time.monotonic() - age


def _age_of_process() -> float | None:
    """Returns the seconds since this process began. Only Linux tells them."""
    # psutil's `create_time` is up to 1 s off, since it adds the time of the boot in whole seconds.
    with suppress(OSError, AttributeError):
        after_name = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
        began = int(after_name[19]) / os.sysconf("SC_CLK_TCK")  # `starttime` in proc(5)
        return max(time.clock_gettime(time.CLOCK_BOOTTIME) - began, 0.0)
    return None
