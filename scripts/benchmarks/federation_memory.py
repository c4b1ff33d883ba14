"""Measures the peak memory of a federation's server, by the size of the model and the sites.

    python scripts/benchmarks/federation_memory.py [--cases 75x24 1200x2]

A case is the model's size in MB and the number of sites. The server is `research federate server`,
for two rounds of FedAvg with a checkpoint after each, an evaluation and the delivery of the model.
The sites are threads with their own connections, which all answer at once with the same update.
With `--real`, one of them is `research federate join`. Needs Linux.

With `--cases 5x2 5x100 1200x2` on an AMD EPYC, the server's peak for a model of 5 MB is 0.54 GB
with 2 sites, and 0.69 GB with 100. For a model of 1.2 GB and 2 sites, it is 5.2 GB, and a site's is
6.6 GB. More than 100 sites are not measured.
"""

import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

import jax
import numpy as np
from harness import results

from research import SGD, CSVConfig, Experiment, MLPConfig, RunConfig
from research.algorithms import FedAvg
from research.data import Natural
from research.deployment.federation.at_server.admit_or_refuse import introduction
from research.deployment.federation.connection import take_part
from research.deployment.federation.folders import FederationFolder, prepare
from research.deployment.federation.messages import SiteMessage, encode, to_arrays
from research.deployment.federation.receipt import read_receipt, verify
from research.deployment.federation.server_setup import rehearse, results_of_site
from research.runs.preparation.saved_experiment import saved_experiment

CASES = ("5x2", "5x100", "75x2", "75x24", "200x2", "1200x2")
ROUNDS, GB = 2, 1e9


def experiment_of(megabytes: int, sites: int) -> Experiment:
    """Returns FedAvg for an MLP of this size. Its arrays have 25 MB or less up to 75 MB, because
    malloc keeps such blocks for each thread. A larger model is a single array."""
    layers = 3 if megabytes <= 75 else 1
    width = round((megabytes * 1e6 / 4 / layers) ** 0.5)
    return Experiment(
        model=MLPConfig(widths=(width,) * (layers + 1)),
        data=CSVConfig(target="y", classes=("0", "1"), inputs=("x",), scaling="client", batch=8),
        algorithm=FedAvg(Natural(), clients_per_round=sites, local_steps=1),
        optimizer=SGD(learning_rate=0.1, schedule="constant", clip=None),
        run=RunConfig(steps=ROUNDS, checkpoint_every=1, tensorboard=False),
    )


def answers_of(server: FederationFolder) -> dict[str, bytes]:
    """Returns a site's answer to each kind of question."""
    training = rehearse(saved_experiment(server.run), server.sites)
    with jax.set_mesh(training.setup.mesh):
        like = results_of_site(training)
    update = jax.tree.map(lambda leaf: np.full(leaf.shape, leaf.size == 1, leaf.dtype), like)
    sums = {f"server/{name}": np.array(1.0) for name in ("loss", "targets", "accuracy")}
    return {
        "train": encode(SiteMessage("update", {}, to_arrays(update))),
        "evaluate": encode(SiteMessage("sums", {}, sums)),
        "receipt": encode(SiteMessage("thanks", {}, {})),
    }


def pretend(path: Path, answers: dict[str, bytes], examples: int) -> None:
    """Takes part as the site with the folder `path`, without computing anything."""
    folder = FederationFolder.read(path)
    metadata = introduction(folder, {"train": examples, "validation": 1, "test": 1})
    address, identity, first = (
        folder.address,
        folder.identity,
        encode(SiteMessage("join", metadata, {})),
    )
    del folder  # it has the certificates of all sites
    take_part(address, identity, first, lambda q: answers[q.kind], 300, lambda line: None, path)


def peaks_of(processes: list[subprocess.Popen[bytes]]) -> list[float]:
    """Waits for the processes, and returns the peak memory of each in GB."""
    peaks = dict.fromkeys(processes, 0.0)
    while running := [process for process in processes if process.poll() is None]:
        assert not any(process.returncode for process in processes), "a process has failed"
        for process in running:
            # `ru_maxrss` of a child would begin with the memory of this process.
            with contextlib.suppress(OSError, IndexError):
                status = Path(f"/proc/{process.pid}/status").read_text()
                peaks[process] = 1024 * int(status.split("VmHWM:")[1].split()[0]) / GB
        time.sleep(0.05)
    assert not any(process.returncode for process in processes), "a process has failed"
    return list(peaks.values())


def measure(case: str, folder: Path, is_real: bool, examples: int) -> dict[str, Any]:
    """Runs a federation, and returns the size of its model and the peaks of its processes (GB)."""
    megabytes, count = map(int, case.split("x"))
    names = [f"site{number}" for number in range(count)]
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    paths = prepare(experiment_of(megabytes, count), names, folder / "federation", address, 2)
    server, table = FederationFolder.read(paths[0]), folder / "table.csv"
    answers = answers_of(server)
    table.write_text("\n".join(["x,y", *(f"{row},{row % 2}" for row in range(40))]))
    commands = [["server", paths[0]], *([["join", paths[1], "--data", table]] if is_real else [])]
    with contextlib.ExitStack() as stack:
        processes = []
        for words in commands:
            command = [sys.executable, "-m", "research", "federate", *map(str, words)]
            process = subprocess.Popen(command, env=os.environ | {"XLA_FLAGS": ""}, stdout=2)
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        for path in paths[1 + is_real :]:
            threading.Thread(target=pretend, args=(path, answers, examples), daemon=True).start()
        peaks = dict(zip(("server", "site"), peaks_of(processes), strict=False))
    owner = FederationFolder.read(paths[is_real])
    verify(owner, saved_experiment(owner.run))
    assert [len(updates) for updates in read_receipt(owner)["rounds"]] == [count] * ROUNDS
    return {"model": len(answers["train"]) / GB, "sites": count, **peaks}


def main() -> None:
    """Measures, prints a table and writes the result."""
    parser = results.parser(__doc__)
    parser.add_argument("--cases", nargs="+", default=CASES, help="MEGABYTESxSITES")
    parser.add_argument("--real", nargs="*", default=CASES[-1:], help="cases with a real site")
    parser.add_argument("--examples", type=int, default=10_000, help="of each site (10000)")
    parser.add_argument("--add", action="store_true", help="keep the other cases of --output")
    options = parser.parse_args()
    provenance, found = results.provenance(), {}
    if options.add:
        found = json.loads(options.output.read_text())["gigabytes"]
    for case in CASES[:1] if options.quick else options.cases:
        with tempfile.TemporaryDirectory() as folder:
            found[case] = measure(case, Path(folder), case in options.real, options.examples)
    for case, sizes in found.items():
        print(results.goal(f"{case}, the server", sizes["server"], 5 * sizes["model"] + 1, " GB"))
    result = {"benchmark": "federation_memory", "provenance": provenance, "gigabytes": found}
    results.write("federation_memory", result, options)


if __name__ == "__main__":
    main()
