"""Seeded faults in a federation with secure sums end with one verified model at every site.

The server and the sites are processes, which are killed or frozen. Their links break or get slow.
The rounds of the receipt are then repeated without a network, and must give the same bits.

The hundred faults are in four federations. Each also has kills before its first round and after its
last one, and two of them find their schema in a first round.

`CHAOS_SEED=1 make test-all ARGS='-k hundred_faults -s'` runs other faults.
"""

import json
import multiprocessing
import os
import random
import signal
import sys
import time
from collections import Counter
from dataclasses import replace

import pytest

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from research.deployment.federation import connection
from research.deployment.federation.at_server.rounds import read_rounds
from research.deployment.federation.receipt import digest_of_parameters
from research.tools.cli.main import main
from tests.deployment.federation.running import NAMES, SECURE, Federation, experiment_of
from tests.deployment.federation.slow_link import Link
from tests.deployment.federation.test_equality import deploy, run

pytestmark = [pytest.mark.distributed, pytest.mark.long]

SEED = int(os.environ.get("CHAOS_SEED", "0"))
KINDS = ("kill site", "miss a round", "kill server", "slow link", "cut link")
ROUND_SECONDS, ROUNDS_PER_FAULT = 0.6, 3


def own_process(log, *words):
    with open(log, "a") as file:
        for stream in (1, 2):
            os.dup2(file.fileno(), stream)
    connection.PAUSES = (0.2,)
    sys.exit(main(["federate", *map(str, words)]))


class Processes:
    """The processes of a federation. They are forks of one that has imported this file, so they
    start in a fraction of the time."""

    def __init__(self, federation):
        self.federation, self.running = federation, {}
        self.links = {name: Link(int(federation.address.split(":")[1])) for name in NAMES}
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload([__name__])
        for name in ("server", *NAMES):
            self.start(name)

    def start(self, name):
        place = self.federation.places[name]
        words = ["server", place, "--round-seconds", ROUND_SECONDS, "--absent-seconds", 0.2]
        if name != "server":
            words = ["join", place, "--data", self.federation.files[name]]
            words += ["--address", f"127.0.0.1:{self.links[name].port}"]
        arguments = (self.federation.path / f"{name}.log", *words)
        self.running[name] = self._context.Process(target=own_process, args=arguments)
        self.running[name].start()

    def fault(self, kind, name):
        if kind.startswith("kill"):
            name = "server" if kind == "kill server" else name
            self.running[name].kill()
            self.running[name].join()
            self.start(name)
        elif kind == "miss a round" and self.running[name].is_alive():
            os.kill(self.running[name].pid, signal.SIGSTOP)
            time.sleep(2 * ROUND_SECONDS)
            os.kill(self.running[name].pid, signal.SIGCONT)
        elif kind == "slow link":
            self.links[name].bytes_per_second = 2000  # a message takes about as long as a stage
            time.sleep(2 * ROUND_SECONDS)
            self.links[name].bytes_per_second = float("inf")
        else:
            self.links[name].cut()

    def wait(self, condition):
        """Waits, and fails if any process ends with an error."""
        deadline = time.monotonic() + 90
        while not condition():
            failed = [name for name, process in self.running.items() if process.exitcode]
            assert not failed and time.monotonic() < deadline, (failed, self.logs())
            time.sleep(0.01)

    def logs(self):
        return "\n".join(
            f"== {path.name}\n{path.read_text()[-1500:]}"
            for path in self.federation.path.glob("*.log")
        )

    def close(self):
        for process in self.running.values():
            process.kill()
            process.join()
        for link in self.links.values():
            link.close()


def survive(faults, tables, tmp_path, seed=SEED, at_the_ends=0):
    """Some of the `faults` are `at_the_ends`: before round 1, and as many after the last."""
    within = faults - 2 * at_the_ends
    generator, rounds = random.Random(seed), ROUNDS_PER_FAULT * within + 10
    settings = {"checkpoint_every": 7, "evaluate_every": 0, "log_every": 10}
    experiment = experiment_of(tables, 4, rounds, settings, **SECURE)
    if seed % 2:
        experiment = replace(experiment, data=replace(experiment.data, path="", scaling="all"))
    federation = Federation(tables, tmp_path / "f", experiment, NAMES)
    kills = [["kill server", "kill site"][n % 2] for n in range(at_the_ends)]
    kinds = [*kills, *KINDS, *generator.choices(KINDS, k=within - len(KINDS)), *kills[::-1]]
    dues = [ROUNDS_PER_FAULT * number for number in range(1, within + 1)]
    dues = [*at_the_ends * [0], *dues, *at_the_ends * [rounds]]
    processes, folder, began = Processes(federation), federation.path / "server", time.monotonic()
    try:
        processes.wait((folder / "run/fingerprints.json").exists)
        for kind, due in zip(kinds, dues, strict=True):
            processes.wait(lambda due=due: len(read_rounds(folder / "run")) >= due)
            time.sleep((0.03 if 0 < due < rounds else 1.0) * generator.random())  # any stage
            processes.fault(kind, generator.choice(NAMES))
        processes.wait(lambda: processes.running["server"].exitcode == 0)
        if any(not (federation.places[name] / "receipt.json").exists() for name in NAMES):
            processes.start("server")
        processes.wait(lambda: all(each.exitcode == 0 for each in processes.running.values()))
    finally:
        processes.close()
    seconds, counted = time.monotonic() - began, federation.rounds
    federation.check_one_model(*NAMES)
    assert len(counted) == rounds and sum(map(bool, counted)) > 0.8 * rounds

    repetition = tmp_path / "repetition"
    repetition.mkdir()
    agreed = federation.folder("server").experiment()
    training, sites, mesh = deploy(agreed, tables, NAMES, repetition)
    sites.takes_part = lambda site, step: NAMES[site] in (counted[step] or NAMES[:1])
    receipt = json.loads((folder / "receipt.json").read_text())["receipt"]
    assert digest_of_parameters(run(training, mesh, rounds)[0].parameters) == receipt["parameters"]
    print(
        f"\nseed {seed}: {dict(Counter(kinds))} in {rounds} rounds and {seconds:.0f} s; rounds by "
        f"their number of sites: {dict(Counter(map(len, counted)))}"
    )


@pytest.mark.exhaustive
@pytest.mark.flaky(reruns=1)
def test_one_fault_of_each_kind(tables, tmp_path):
    survive(len(KINDS), tables, tmp_path)


@pytest.mark.exhaustive
@pytest.mark.parametrize("part", range(4))
def test_a_hundred_faults(part, tables, tmp_path):
    survive(25, tables, tmp_path, 4 * SEED + part, at_the_ends=2)
