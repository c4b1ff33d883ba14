"""Many failures at random times in one run: it finishes, and every step is logged exactly once.

`CHAOS_FAULTS=200 make test-all ARGS='-k many -s'` runs a longer version, and prints the seed.
"""

import os
import random
import signal
import time
from typing import Any

import pytest

pytestmark = [pytest.mark.distributed, pytest.mark.long]

FAULTS = int(os.environ.get("CHAOS_FAULTS", "8"))
SEED = int(os.environ.get("CHAOS_SEED", "0"))

TOLERANCES = {"rel": 1e-2, "abs": 2e-3}
"""For several meshes. They sum in different orders, and the differences grow with the steps."""


@pytest.mark.exhaustive
@pytest.mark.timeout(0)
def test_many_faults_at_random_times(elastic: Any) -> None:
    """Sends SIGKILL and SIGSTOP to workers, standby workers and coordination services. If all
    generations have the same mesh, the losses equal those of a run without failures bit for bit."""
    generator = random.Random(SEED)
    run = elastic(*("--return-seconds", 0, "--hang-seconds", 3), more=["--run.steps", "1_000_000"])
    start_time, faults = time.monotonic(), 0
    while faults < FAULTS:
        run.wait(lambda: run.process.poll() is not None or len(run.children()) > 3)
        time.sleep(generator.uniform(0, 6))
        children = run.children()
        assert children, run.end()
        try:
            os.kill(
                generator.choice(children),
                generator.choice([signal.SIGKILL] * 3 + [signal.SIGSTOP]),
            )
            faults += 1
        except ProcessLookupError:
            continue
    done = len(run.metrics())
    run.wait(lambda: len(run.metrics()) > done + 50)
    seconds = time.monotonic() - start_time
    run.process.send_signal(signal.SIGTERM)
    run.end(status=75)
    generations, trained = run.generations(), run.metrics()[-1]["seconds"]
    steps = len(run.losses()) + 50
    more = ["--run.steps", steps]
    elastic(resume=True, more=more).end()
    undisturbed = elastic("--no-standby", run="undisturbed", more=more)
    assert "1 generation, no step was lost" in undisturbed.end(max_seconds=3600)

    smaller = [g["number"] for g in generations if g["processes"] < 3]
    assert run.losses() == pytest.approx(undisturbed.losses(), **TOLERANCES)
    assert smaller or run.losses() == undisturbed.losses()
    assert all(g["lost"] <= 10 for g in generations)
    recoveries = sorted(g["recovery"] for g in generations if g["recovery"] is not None)
    median, lost = recoveries[len(recoveries) // 2], sum(g["lost"] for g in generations)
    print(
        f"\nseed {SEED}: {faults} faults, {len(generations)} generations ({len(smaller)} with a "
        f"smaller mesh), {steps - 50} steps in {seconds:.0f} s, {lost} repeated, goodput "
        f"{trained / seconds:.2f}; median recovery {median:.1f} s, "
        f"longest recovery {recoveries[-1]:.1f} s"
    )
