"""Sites on several hosts (network namespaces), whose connections and processes fail in a run.

Whatever happens, every update counts once. The server records whose updates counted in each round.
So the same rounds are repeated in this process, without a network and with only these sites. Their
updates and the trained parameters must have the same bits. Clients keep control variates between
rounds, so that a lost or repeated round would change all later updates.

`CHAOS_FAULTS=100 make test-all ARGS='-k faults_of_sites -s -o faulthandler_timeout=0'` runs a
longer version, and prints the seed.
"""

import json
import os
import random
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from research.tools.cli.main import main
from tests.chaos.hosts import Hosts, why_not

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from research.deployment.federation.at_server.rounds import read_rounds
from research.deployment.federation.receipt import digest_of_parameters
from research.run_folder.storage.folder import RunFolder
from research.runs.preparation.saved_experiment import saved_experiment
from tests.deployment.federation.test_equality import deploy, run

pytestmark = [pytest.mark.distributed, pytest.mark.long]

NAMES = ("east", "north", "south", "west")
HOSTS = dict(zip(NAMES, "abcd", strict=True))
SERVER = "s"
FAULTS = int(os.environ.get("CHAOS_FAULTS", "5"))
SEED = int(os.environ.get("CHAOS_SEED", "0"))
ROUND_SECONDS = 1


class Federation:
    """A server on host s, and a site on each of the hosts a to d."""

    def __init__(self, hosts: Hosts, tables: Any, folder: Path, rounds: int):
        self.hosts, self.tables, self.folder = hosts, tables, folder
        self.server = folder / "new" / "server"
        words = ["federate", "prepare", tables.config, "--sites", *NAMES, "--to", folder / "new"]
        words += ["--address", "10.77.0.1:7443", "--algorithm", "scaffold", "--run.steps", rounds]
        words.append("--plain-updates")  # test_secure_faults.py has the faults of secure sums
        assert main(list(map(str, words))) == 0
        for host in hosts.names:
            self.start(host)

    def start(self, host: str) -> None:
        """Starts the process of a host."""
        words: list[object] = ["server", self.server, "--round-seconds", ROUND_SECONDS]
        if host != SERVER:
            name = NAMES["abcd".index(host)]
            file = self.tables.files[NAMES.index(name)]
            words = ["join", self.server.parent / "sites" / name, "--data", file]
        self.hosts.start(host, self.log(host), "federate", *words)

    def log(self, host: str) -> Path:
        return self.folder / f"{host}.log"

    def logs(self) -> str:
        return "\n".join(f"== {n}\n{self.log(n).read_text()[-3000:]}" for n in self.hosts.names)

    @property
    def rounds(self) -> list[dict[int, str]]:
        """The digests of the updates that counted in each round, by site."""
        return read_rounds(self.server / "run")

    def wait(self, condition: Any, seconds: float = 120) -> None:
        deadline = time.monotonic() + seconds
        while not condition():
            assert time.monotonic() < deadline, self.logs()
            time.sleep(0.02)

    def wait_for_update(self, name: str) -> None:
        """Waits until an update of a site counts, after those that have counted already."""
        reached, site = len(self.rounds), NAMES.index(name)
        self.wait(lambda: any(site in updates for updates in self.rounds[reached:]))

    def wait_for_line(self, line: str) -> None:
        """Waits until the server prints a line, after those that it has printed already."""
        log = self.log(SERVER)
        reached = log.stat().st_size
        self.wait(lambda: line in log.read_text()[reached:])

    def check(self) -> None:
        """Checks that every site has the receipt, and that a repetition has the same bits."""
        for host, process in self.hosts.processes.items():
            assert process.wait(60) == 0, (host, self.logs())
        for place in (self.server, *(self.server.parent / "sites" / name for name in NAMES)):
            assert main(["federate", "verify", str(place)]) == 0
        rounds, repetition = self.rounds, self.folder / "repetition"
        repetition.mkdir()
        experiment = saved_experiment(RunFolder(self.server))
        training, sites, mesh = deploy(experiment, self.tables, NAMES, repetition)
        sites.takes_part = lambda site, step: site in rounds[step]
        state, _, _ = run(training, mesh, len(rounds))
        assert read_rounds(repetition) == rounds
        receipt = json.loads((self.server / "receipt.json").read_text())["receipt"]
        assert digest_of_parameters(state.parameters) == receipt["parameters"]


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    if reason := why_not():
        pytest.skip(reason)
    hosts = Hosts(SERVER + "abcd")
    yield hosts
    hosts.close()


@pytest.mark.exhaustive
def test_a_site_that_is_cut_off_takes_part_again(hosts: Hosts, tables: Any, tmp_path: Path) -> None:
    """The first cut is so short that the connection survives. The second one ends it."""
    federation = Federation(hosts, tables, tmp_path, rounds=80)
    for name, line in (
        ("south", "no answer from south: this round goes on without"),
        ("east", "east is not connected any more"),
    ):
        federation.wait_for_update(name)
        hosts.cut(HOSTS[name])
        federation.wait_for_line(line)
        hosts.restore(HOSTS[name])
        federation.wait_for_update(name)
    federation.wait(lambda: len(federation.rounds) == 80)
    federation.check()


@pytest.mark.exhaustive
@pytest.mark.timeout(0)
def test_faults_of_sites_and_server_at_random_times(
    hosts: Hosts, tables: Any, tmp_path: Path
) -> None:
    """Kills processes, and cuts hosts off for up to half a minute. Whoever starts the processes
    starts them again."""
    generator, start_time = random.Random(SEED), time.monotonic()
    rounds = 5 * FAULTS + 40
    faults_at = sorted(generator.sample(range(1, rounds - 35), FAULTS))
    federation = Federation(hosts, tables, tmp_path, rounds)
    restored_at: dict[str, float] = {}
    started_at: dict[str, float] = {}
    faults: Counter[str] = Counter()
    last_change, reached = start_time, 0
    while hosts.processes[SERVER].poll() != 0:
        now, done = time.monotonic(), len(federation.rounds)
        if done != reached:
            last_change, reached = now, done
        assert now < last_change + 180, federation.logs()
        for host in [host for host, end in restored_at.items() if end < now]:
            hosts.restore(host)
            del restored_at[host]
        for host, process in hosts.processes.items():
            if process.poll() not in (None, 0) and started_at.get(host, 0.0) < now - 3:
                federation.start(host)
                started_at[host] = now
        if faults_at and done >= faults_at[0]:
            faults_at.pop(0)
            host, kind = generator.choice(hosts.names), generator.choice(["kill", "cut"])
            faults[f"{kind} {'server' if host == SERVER else 'site'}"] += 1
            if kind == "kill":
                hosts.processes[host].kill()
            else:
                hosts.cut(host)
                restored_at[host] = now + generator.choice([1, 5, 30]) * generator.random()
        time.sleep(0.02)
    seconds = time.monotonic() - start_time
    federation.check()
    counted = sum(map(len, federation.rounds))
    print(
        f"\nseed {SEED}: {FAULTS} faults {dict(faults)} in {rounds} rounds and {seconds:.0f} s; "
        f"{counted} of {3 * rounds} updates counted, each once"
    )
