"""Measures how much one slow worker reduces the speed of training.

    python scripts/benchmarks/slow_worker.py --rounds 3        needs Ray: make setup EXTRA=ray

It compares synchronous steps, a parameter server, and DiLoCo with a quorum. Four processes train an
MLP with 0.46 M parameters on digits, with 256 examples for each gradient. One process is paused
repeatedly (SIGSTOP, SIGCONT), so that it runs a quarter of the time. The script counts gradients
per second, after all four have started. Each round measures every algorithm, without and with a
slow worker.
"""

import argparse
import importlib.util
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
WORKERS, BATCH = 4, 256
PERIOD = 0.2
"""Period in which the slow process runs a quarter of the time (seconds)."""

CONFIG = """
from research.experiment import *

experiment = Experiment(
    model=MLPConfig(widths=(640, 640)),
    data=ImagesConfig(name="digits", batch={batch}),
    optimizer=SGD(learning_rate=0.05, schedule="constant", clip=None),
    run=RunConfig(checkpoint_every=0, log_every=5, tensorboard=False),
)
"""
GRADIENTS = 600
ASYNCHRONOUS = ["--engine", "ray", "--", "train", "CONFIG", "--run.steps", str(GRADIENTS)]
SYNCHRONOUS = "gradient-averaging"
COMMANDS = {
    SYNCHRONOUS: [
        *("--processes", str(WORKERS), "--", "train", "CONFIG", "--cpu-devices", "1"),
        *("--algorithm", SYNCHRONOUS, "--mesh.replica", str(WORKERS)),
        *("--data.batch", str(WORKERS * BATCH), "--run.steps", str(GRADIENTS // WORKERS)),
    ],
    "async-sgd": [*ASYNCHRONOUS, "--algorithm", "async-sgd"],
    "decoupled-diloco, quorum 3": [*ASYNCHRONOUS, "--algorithm", "decoupled-diloco"],
}


def main() -> None:
    """Prints a line for every algorithm, and writes the measurements to `--output` as JSON."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3, help="number of rounds (3)")
    parser.add_argument("--quick", action="store_true", help="only test that measuring works")
    parser.add_argument("--output", type=Path, help="result file (JSON; default: none)")
    options = parser.parse_args()
    if importlib.util.find_spec("ray") is None:
        print("Ray is not installed: make setup EXTRA=ray")
        return
    if options.quick:
        for algorithm in list(COMMANDS)[:2]:  # one of each engine
            rate = gradients_per_second(algorithm, slow=True)
            print(f"{algorithm}, one slow: {rate:.1f} gradients/s", flush=True)
        return
    measured: dict[str, list[float]] = {}
    for number in range(options.rounds):
        for algorithm in COMMANDS:
            for slow in (False, True):
                rate = gradients_per_second(algorithm, slow)
                name = f"{algorithm}{', one slow' if slow else ''}"
                measured.setdefault(name, []).append(rate)
                print(f"round {number + 1}: {name}: {rate:.1f} gradients/s", flush=True)
    load = os.getloadavg()[0]
    for algorithm in COMMANDS:
        normal, slow = measured[algorithm], measured[f"{algorithm}, one slow"]
        shares = [b / a for a, b in zip(normal, slow, strict=True)]
        print(
            f"{algorithm}: {statistics.median(normal):.1f} gradients/s ({min(normal):.1f} to "
            f"{max(normal):.1f}), with a slow worker {statistics.median(slow):.1f} "
            f"({min(slow):.1f} to {max(slow):.1f}), which is {statistics.median(shares):.0%} "
            f"({min(shares):.0%} to {max(shares):.0%})"
        )
    print(f"load {load:.1f} on {os.cpu_count()} cores")
    if options.output is not None:
        content = {"gradients_per_second": measured, "load": load, "cores": os.cpu_count()}
        options.output.write_text(json.dumps(content, indent=1) + "\n")


def gradients_per_second(algorithm: str, slow: bool) -> float:
    """Runs a training and returns its speed."""
    with tempfile.TemporaryDirectory() as temporary, tempfile.TemporaryFile("w+") as errors:
        config, folder = Path(temporary) / "digits.py", Path(temporary) / "run"
        config.write_text(CONFIG.format(batch=BATCH))
        words = [str(config) if word == "CONFIG" else word for word in COMMANDS[algorithm]]
        environment = os.environ | {"PYTHONPATH": str(ROOT), "JAX_PLATFORMS": "cpu"}
        # Each worker uses a single core, as it would use a single accelerator.
        environment["XLA_FLAGS"] = "--xla_cpu_multi_thread_eigen=false"
        launch = subprocess.Popen(
            [sys.executable, "-m", "research", "launch", *words, "--run.directory", str(folder)],
            env=environment,
            stdout=subprocess.DEVNULL,
            stderr=errors,
        )
        over = threading.Event()
        try:
            synchronous = algorithm == SYNCHRONOUS
            first = wait_for_all_workers(folder, synchronous, launch)
            if slow:
                process = last_worker(launch.pid, synchronous)
                threading.Thread(target=slow_down, args=(process, over), daemon=True).start()
            if launch.wait() != 0:
                errors.seek(0)
                raise SystemExit(f"{errors.read()}{algorithm} has status {launch.returncode}")
        finally:
            over.set()
            launch.kill()
        lines = read_steps(folder, synchronous)
    done = [line for line in lines if line["step"] > first]
    gradients = (done[-1]["step"] - done[0]["step"]) * (WORKERS if synchronous else 1)
    return gradients / (done[-1]["seconds"] - done[0]["seconds"])


def read_steps(folder: Path, synchronous: bool) -> list[dict[str, Any]]:
    """Returns the steps and seconds that the run has logged."""
    path = folder / ("metrics.jsonl" if synchronous else "pushes.jsonl")
    lines = path.read_text().splitlines(keepends=True) if path.exists() else []
    return [json.loads(line) for line in lines if line.endswith("\n")]


def wait_for_all_workers(folder: Path, synchronous: bool, launch: Any) -> int:
    """Waits until all workers take part, and returns the step."""
    while launch.poll() is None:
        lines = read_steps(folder, synchronous)
        if lines and (synchronous or len({line["worker"] for line in lines}) == WORKERS):
            return int(lines[-1]["step"])
        time.sleep(0.05)
    raise SystemExit(f"the run ended with status {launch.returncode} before all workers took part")


def last_worker(launcher: int, synchronous: bool) -> int:
    """Returns the process of a worker that is not the first."""
    for process in reversed(descendants(launcher)):
        try:
            title = Path(f"/proc/{process}/cmdline").read_bytes().decode()
            environment = Path(f"/proc/{process}/environ").read_bytes().decode()
        except OSError:
            continue
        last = f"RESEARCH_PROCESS={WORKERS - 1}" in environment.split("\0")
        if last if synchronous else title.startswith("ray::ActorProcess.work"):
            return process
    raise SystemExit("no worker was found")


def descendants(process: int) -> list[int]:
    """Returns the children of a process, and their descendants."""
    found: list[int] = []
    for path in Path(f"/proc/{process}/task").glob("*/children"):
        for child in map(int, path.read_text().split()):
            found += [child, *descendants(child)]
    return found


def slow_down(process: int, over: threading.Event) -> None:
    """Lets `process` run a quarter of the time."""
    try:
        while not over.is_set():
            os.kill(process, signal.SIGSTOP)
            time.sleep(0.75 * PERIOD)
            os.kill(process, signal.SIGCONT)
            time.sleep(0.25 * PERIOD)
    except ProcessLookupError:
        pass


if __name__ == "__main__":
    main()
