"""Times the best few plans or schedules on the real devices, without any of our rates.

Times vary, but all processes need the same plan, and so does an exact resume. So process 0 decides,
and a choice of `research.shard` is stored in the cache folder.
"""

import hashlib
import json
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

import jax

from research.base.cache import cache_folder, read_cached, save_atomically
from research.errors import UserError
from research.hosts.group.log import warn_of_cost
from research.hosts.group.processes import broadcast_from_process_0, is_first
from research.parallel.library.choice.plans import Plan

TIMED = 6
"""Number of plans that are timed."""
ROUNDS = 3
"""How often each plan has a turn. A machine's speed drifts, and that must not favor one plan."""
MAX_SECONDS = 60.0
"""Time after which no further round begins."""
SECONDS_OF_TURN = 1.0
MOST_STEPS = 20
"""Number of timed steps in a turn, which has at least one."""

Start = Callable[[], Callable[[], object]]
"""Creates the state of a plan. Its result takes a step, and waits for the devices."""
Times = dict[Plan, float]
"""The seconds of a step, the fastest plan first."""


def time_steps[Name](starts: Mapping[Name, Start]) -> dict[Name, float]:
    """Returns the median times that process 0 has measured, fastest first. All must call it."""
    seconds: dict[Name, list[float]] = {name: [] for name in starts}
    for _ in range(ROUNDS):
        for name, start in starts.items():
            seconds[name] += _turn(start)
        is_late = sum(map(sum, seconds.values())) > MAX_SECONDS
        if json.loads(broadcast_from_process_0("end of timing", json.dumps(is_late))):
            break
    medians = [statistics.median(steps) for steps in seconds.values()]
    shared = json.loads(broadcast_from_process_0("times of plans", json.dumps(medians)))
    return dict(sorted(zip(starts, shared, strict=True), key=lambda entry: entry[1]))


def _turn(start: Start) -> list[float]:
    """Each turn has a new state, because the devices may have room for only one."""
    step = start()

    def seconds_of_step() -> float:
        began = time.perf_counter()
        step()
        return time.perf_counter() - began

    step()  # it compiles, and NCCL connects
    first = seconds_of_step()
    # Steps contain collectives, so all processes must take equally many.
    count = min(int(SECONDS_OF_TURN / max(first, 1e-9)), MOST_STEPS)
    count = int(broadcast_from_process_0("timed steps", str(count)))
    return [first, *(seconds_of_step() for _ in range(count - 1))]


def remembered(question: Sequence[object], measure: Callable[[], Times]) -> tuple[Times, bool]:
    """Returns the stored answer to a `question`, or else a new one, and whether it is new."""
    digest = hashlib.sha256(repr((jax.__version__, *question)).encode()).hexdigest()
    path = cache_folder() / "plans" / f"{digest[:32]}.json"
    stored = (read_cached(path) or b"") if is_first() else b""
    text = broadcast_from_process_0("stored plan", stored.decode(errors="replace") or "[]")
    with suppress(ValueError, TypeError):  # a damaged file is measured again
        if times := {Plan(**plan): float(seconds) for plan, seconds in json.loads(text)}:
            return times, False
    times = measure()
    if is_first():
        entries = [[plan._asdict(), seconds] for plan, seconds in times.items()]
        try:
            save_atomically(path, json.dumps(entries).encode())
        except UserError as error:
            warn_of_cost(
                f"the next start will time the plans again, and may choose another one: {error}"
            )
    return times, True


def describe_times(times: Times) -> str:
    """Returns the reason for the first plan."""
    fastest, *others = times.values()
    reason = f"with {1e3 * fastest:,.1f} ms the fastest of {len(times)} timed plans"
    return f"{reason} (the next takes {others[0] / fastest:.2f} ×)" if others else reason
