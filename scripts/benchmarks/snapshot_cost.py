"""Measures the share of a run that the snapshots of a large state take.

    python scripts/benchmarks/snapshot_cost.py [--seconds 240] [--quick]

The training loop runs a stand-in step on 1.5 GB of state, about that of GPT-2 124M with Adam. The
step takes the state as a donated argument, changes each array in place, and sleeps for the rest of
20 ms, like a host whose accelerator works. The cost is the time of the whole run beyond that of as
many undisturbed steps. Those are the steps during which no snapshot is taken or written.

Timed snapshots have the default settings, and the last one must restore the state of its step. A
short run with a snapshot every 10 steps follows. Goal: below 2 %. The copy from an accelerator and
the copy to another host are not measured. This takes about four minutes, and 6 GB of memory.
"""

import statistics
import tempfile
import threading
import time
from functools import partial
from itertools import repeat
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import jax
import jax.numpy as jnp
from harness import results

from research.base.run_config import RunConfig
from research.hosts.group.stopping import StopRequest
from research.run_folder.hooks import plan_snapshot
from research.run_folder.recorder import MetricsLogger
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.memory import snapshots
from research.run_folder.storage.memory.snapshot_files import memory_folder
from research.runs.loop.loop import Loop

GOAL, STEP_SECONDS, ARRAYS = 0.02, 0.02, 50


class NoCheckpoints:
    """Replaces `Checkpoints` and saves nothing: the loop would save the last step."""

    def save(self, step: int, state: Any, *others: object) -> None:
        """Does nothing."""

    def keep(self, entry: object) -> None:
        """Does nothing."""

    def wait(self) -> None:
        """Does nothing."""

    def latest(self) -> None:
        """Returns None."""


def main() -> None:
    """Measures, prints a table and writes the result."""
    parser = results.parser(__doc__)
    parser.add_argument("--seconds", type=float, default=240, help="length of the run (240)")
    parser.add_argument("--gigabytes", type=float, default=1.5, help="size of the state (1.5)")
    options = parser.parse_args()
    if options.quick:
        options.seconds, options.gigabytes = 6, 0.01
    before = results.provenance()
    size = round(options.gigabytes * 1e9 / 4 / ARRAYS)
    sides = {
        "by time": measure(size, round(options.seconds / STEP_SECONDS), None),
        "every 10 steps": measure(size, 60, 10),
    }
    rows = [
        [name, str(of["snapshots"]), f"{of['pause']['median']:.2f} s", f"{100 * of['cost']:.2f} %"]
        for name, of in sides.items()
    ]
    results.table(["", "snapshots", "pause", "added time"], rows)
    print(results.goal("timed snapshots", 100 * sides["by time"]["cost"], 100 * GOAL, " %"))
    provenance = results.with_final_load(before)
    result = {"benchmark": "snapshot_cost", "provenance": provenance, "sides": sides, "goal": GOAL}
    results.write("snapshot_cost", result | {"gigabytes": options.gigabytes}, options)


@partial(jax.jit, donate_argnums=0)
def count_step(state: list[jax.Array]) -> list[jax.Array]:
    """Counts the steps in the first number of each array."""
    return [jax.lax.dynamic_update_slice(array, array[:1] + 1, (0,)) for array in state]


def measure(size: int, steps: int, every: int | None) -> dict[str, Any]:
    """Runs the loop on arrays of `size` numbers, with a snapshot `every` steps (None: by time)."""
    state, times = [jnp.full(size, -10.0, jnp.float32) for _ in range(ARRAYS)], []
    for _ in range(10):
        began = time.perf_counter()
        state = jax.block_until_ready(count_step(state))
        times.append(time.perf_counter() - began)
    rest = max(STEP_SECONDS - min(times), 0)
    ends: list[float] = []
    disturbed: list[bool] = []

    def step(state: list[jax.Array], batch: None) -> tuple[list[jax.Array], dict[str, float]]:
        disturbed.append(any(thread.name == "snapshot" for thread in threading.enumerate()))
        state = jax.block_until_ready(count_step(state))
        time.sleep(rest)
        ends.append(time.perf_counter())
        return state, {"loss": 0.0}

    with tempfile.TemporaryDirectory(dir=memory_folder()) as name, StopRequest() as stop:
        folder, config = Path(name), RunConfig(steps=steps, checkpoint_every=0)
        start = {"seconds": config.snapshot_seconds, "state": state, "step": 0}
        writer = (
            snapshots.Snapshots(folder, "run", every)
            if every
            else snapshots.TimedSnapshots(folder, "run", 0, **start)
        )
        pauses, save = {}, writer.save

        def timed_save(step: int, *arguments: Any) -> None:
            began = time.perf_counter()
            save(step, *arguments)
            pauses[step] = time.perf_counter() - began

        writer.save = timed_save
        training = SimpleNamespace(
            evaluate=lambda *_: {},
            extra_metrics=lambda *_: {},
            engine=SimpleNamespace(
                metrics_before=lambda step, state: {},
                stop_reason=lambda values: None,
                step_warning=lambda values: None,
            ),
            warnings=(),
        )
        loop = Loop(training, config, RunFolder(folder), NoCheckpoints(), stop)
        loop.state = state
        loop.step_function = step
        loop.on_step.append(partial(plan_snapshot, loop, writer))
        began = time.perf_counter()
        list(loop.steps(repeat(None), MetricsLogger("examples", 1, 0, 0.0)))
        writer.wait()
        if stop.signal_name:
            raise SystemExit(f"stopped by {stop.signal_name}")
        seconds = time.perf_counter() - began
        if not pauses:
            raise SystemExit("the run took no snapshot: use more --seconds")
        restored = snapshots.restore(folder, "run", max(pauses), loop.state)
        if any(array[0] != max(pauses) for array in restored):
            raise SystemExit(f"the snapshot of step {max(pauses)} has the state of another step")
    undisturbed = statistics.mean(
        ends[done] - ends[done - 1]
        for done in range(1, steps)
        if done not in pauses and not disturbed[done]
    )
    return {
        "run_seconds": seconds,
        "step_seconds": undisturbed,
        "snapshots": len(pauses),
        "at_steps": list(pauses),
        "pause": results.statistics_of(list(pauses.values())),
        "cost": seconds / (steps * undisturbed) - 1,
    }


if __name__ == "__main__":
    main()
