"""The trials of the storage law: a command meets a fault at one file operation, and is repeated.

Faults that leave the same files share one repetition. The law covers `train`, `resume`, `branch`,
`rewind`, `export`, `research.sweep`, a loop with `open_run`, snapshots and a bucket.

Two hosts also train and resume together, on a shared disk and in a bucket. A fault meets one of
them, and a kill ends the other one a second later, as a scheduler would. Only `make test-all` runs
these scenarios, with a sample of their faults.
"""

import contextlib
import io
import json
import logging
import platform
import random
import re
import shutil
import signal
import threading
from collections import Counter
from collections.abc import Hashable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import tensorstore

from tests.laws.disk_states import state_of
from tests.laws.failing_disk import Ending, Fault, Machine, TwoHosts

CONFIG = """
import os, signal
import numpy as np
import research

def warn(record):  # as a scheduler does
    if os.environ["IS_WARNED"] and record["step"] == 1:
        signal.raise_signal(signal.SIGTERM)

x = np.random.default_rng(0).normal(size=(48, 2)).astype("float32")
y = (x[:, 0] > 0).astype("int32")
experiment = research.Experiment(
    model=research.LinearConfig(),
    data=research.ArraysConfig(train=(x[:40], y[:40]), validation=(x[40:], y[40:]), batch=4),
    optimizer=research.SGD(learning_rate=0.1, momentum=0.9, schedule="constant"),
    run=research.RunConfig(steps=5, log_every=1, checkpoint_every=2),
    callbacks=(warn,),
)
"""
OWN_LOOP = """
import os, signal, sys
import jax
import numpy as np
import research

data = np.random.default_rng(0)
with research.open_run(sys.argv[1], 5, data, log_every=1, checkpoint_every=2) as run:
    weights, total = run.restore_or(lambda: (jax.device_put(np.ones(2, "float32")), 0.0))
    for number in run:
        weights = jax.device_put(np.asarray(weights) + data.random(2, "float32"))
        total += np.asarray(weights).sum()
        if os.environ["IS_WARNED"] and number == 2:
            signal.raise_signal(signal.SIGTERM)
        run.record((weights, total), loss=total)
"""
LAST_STEP = 5
ADDRESS = "s3://law/run"
TRAIN = "train {config} --resume --trust --run.directory "

WORKER = {
    "RESEARCH_HOST": platform.node(),
    "RESEARCH_HOSTS": json.dumps([platform.node()]),
    "RESEARCH_GENERATION": "1",
    "RESEARCH_SNAPSHOT": "0",
}
"""What a supervisor tells its only worker."""


class Scenario(NamedTuple):
    """Commands, and the folders that they write."""

    command: str
    results: tuple[str, ...]
    before: tuple[str, ...] = ()
    """Commands that have run before. A signal stops them after step 3 (two hosts: 3 or 4)."""
    is_warned: bool = False
    """Whether a signal also stops `command`."""
    then: str = ""
    """A command that follows `command`."""
    takes_snapshots: bool = False
    """Whether `command` is the worker of an elastic launch. It is repeated without a supervisor."""
    has_two_hosts: bool = False
    """Whether two hosts run all commands together."""


STOPPED, UPLOADED = (TRAIN + "{disk}/run",), (TRAIN + ADDRESS,)
SHARDED = "train {config} --mesh.data 1 --mesh.fsdp 2 --resume --trust --run.directory "
"""A command for two hosts, each of which has to save its own shards."""
LOOP = "python {script} "

SCENARIOS = {
    "train": Scenario(STOPPED[0], ("run",), is_warned=True),
    "resume": Scenario("resume {disk}/run", ("run",), STOPPED),
    "branch": Scenario(
        "branch {disk}/run --step 2 --skip-batches 1 --optimizer.learning-rate 0.2 "
        "--run.directory {disk}/branch",
        ("branch",),
        STOPPED,
    ),
    "rewind": Scenario(
        "rewind {disk}/run --step 2 --skip-batches 1", ("run",), STOPPED, then=STOPPED[0]
    ),
    "snapshots": Scenario(
        "resume {disk}/run --run.snapshot-every 1 --run.checkpoint-every 0",
        ("run",),
        STOPPED,
        takes_snapshots=True,
    ),
    "export": Scenario("export {disk}/run --step 3 --to {disk}/export", ("export",), STOPPED),
    "sweep": Scenario("sweep {config} {disk}/sweep", ("sweep/run,seed-0", "sweep/run,seed-1")),
    "bucket": Scenario(UPLOADED[0], (ADDRESS,), is_warned=True),
    "bucket-resume": Scenario(UPLOADED[0], (ADDRESS,), UPLOADED),
    "loop": Scenario(LOOP + "{disk}/run", ("run",), is_warned=True),
    "loop-resume": Scenario(LOOP + "{disk}/run", ("run",), (LOOP + "{disk}/run",)),
    "loop-bucket": Scenario(LOOP + ADDRESS, (ADDRESS,), (LOOP + ADDRESS,)),
    # No signal stops this command, because the step at which two hosts stop differs between runs.
    "hosts": Scenario(SHARDED + "{disk}/run", ("run",), has_two_hosts=True),
    "hosts-resume": Scenario(
        "resume {disk}/run", ("run",), (SHARDED + "{disk}/run",), has_two_hosts=True
    ),
    "hosts-bucket": Scenario(
        SHARDED + ADDRESS, (ADDRESS,), (SHARDED + ADDRESS,), has_two_hosts=True
    ),
    "hosts-loop-bucket": Scenario(
        LOOP + ADDRESS, (ADDRESS,), (LOOP + ADDRESS,), has_two_hosts=True
    ),
}

NEEDS_SPACE = ("create", "write", "mkdir", "link", "PUT")
CHANGES = (*NEEDS_SPACE, "rename", "remove", "truncate", "chmod", "DELETE", "POST")
"""A kill at any other operation leaves the same files as a kill at the next of these."""

LOGS = re.compile(r"write (?!.*abandoned).*(metrics\.jsonl$|/events\.|index\.html|step\.json)")
"""Writes that must not end a run. A command must end if it cannot copy the logs so far."""


class Bucket:
    """A local S3 server, whose requests are operations too."""

    def __init__(self, kill: Any):
        from moto import server
        from werkzeug.serving import make_server
        from werkzeug.test import Client

        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        self._app, self._kill = server.create_backend_app("s3"), kill
        self._client, self._lock = Client(self._app), threading.Lock()
        self._client.put("/law")
        self.watch(Fault())
        self.server = make_server("127.0.0.1", 0, self._answer, threaded=True)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def watch(self, fault: Fault) -> None:
        self._fault, self._left, self._is_full = fault, fault.number, False
        self.operations: list[str] = []

    def _answer(self, request: dict[str, Any], respond: Any) -> Any:
        name = re.sub("[0-9a-f]{6,}", "*", f"{request['REQUEST_METHOD']} {request['PATH_INFO']}")
        body = request["wsgi.input"].read(size := int(request.get("CONTENT_LENGTH") or 0))
        with self._lock:
            self._left -= name == self._fault.operation
            is_met = name == self._fault.operation and self._left == 0
            self.operations.append("!" * is_met + name)
            self._is_full |= is_met and self._fault.kind == "full"
            if is_met and self._fault.kind == "kill":
                self._kill()
            if is_met or len(body) < size or (self._is_full and name.startswith("PUT")):
                respond("503 Service Unavailable", [("Content-Length", "0")])
                return []
            return self._app(request | {"wsgi.input": io.BytesIO(body)}, respond)

    def files(self) -> dict[str, bytes]:
        with self._lock:
            return {name: key.value for name, key in self._keys().items()}

    def reset(self, files: dict[str, bytes]) -> None:
        with self._lock:
            self._keys().clear()
            for name, content in files.items():
                self._backend().put_object("law", name, content)

    def _backend(self) -> Any:
        from moto.core import DEFAULT_ACCOUNT_ID
        from moto.s3.models import s3_backends

        return s3_backends[DEFAULT_ACCOUNT_ID]["aws"]

    def _keys(self) -> Any:
        return self._backend().get_bucket("law").keys


@contextlib.contextmanager
def laboratory(scratch: Path) -> Iterator["Laboratory"]:
    with contextlib.ExitStack() as stack:
        yield Laboratory(scratch.resolve(), stack)


class Laboratory:
    """One machine or two, their disk, and a bucket."""

    def __init__(self, scratch: Path, stack: contextlib.ExitStack):
        self.scratch, self.disk, self._stack = scratch, scratch / "disk", stack
        self._machines: dict[type, Machine | TwoHosts] = {}
        self.bucket: Bucket | None = None
        self.config = scratch / "tiny.py"
        self.config.write_text(CONFIG)
        self.script = scratch / "loop.py"
        self.script.write_text(OWN_LOOP)
        self._environment = {"RESEARCH_CACHE": str(self.disk / "cache"), "GIT_DIR": str(scratch)}

    def use(self, kind: type[Machine | TwoHosts]) -> None:
        """Chooses what runs the next commands."""
        if kind not in self._machines:
            machine = contextlib.closing(kind(self.scratch, self.disk))
            self._machines[kind] = self._stack.enter_context(machine)
        self.machine = self._machines[kind]

    def start_bucket(self) -> None:
        self.bucket = Bucket(lambda: self.machine.kill())
        self._stack.callback(self.bucket.server.shutdown)
        self._environment |= {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.bucket.server.port}",
            "AWS_ACCESS_KEY_ID": "key",
            "AWS_SECRET_ACCESS_KEY": "secret",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_MAX_ATTEMPTS": "1",  # or the client would hide each fault
        }

    def run(
        self,
        command: str,
        fault: Fault | None = None,
        is_warned: bool = False,
        is_worker: bool = False,
    ) -> Ending:
        paths = {"config": self.config, "script": self.script, "disk": self.disk}
        words = [word.format(**paths) for word in command.split()]
        if self.bucket:
            self.bucket.watch(fault or Fault())
        environment = self._environment | {"IS_WARNED": "1" * is_warned}
        environment |= {name: value if is_worker else None for name, value in WORKER.items()}
        ending = self.machine.run(words, fault or Fault(), environment)
        ending.operations.extend(self.bucket.operations if self.bucket else ())
        return ending

    def change_machine(self) -> None:
        """Empties the cache with the working folders of runs in the bucket."""
        shutil.rmtree(self.disk / "cache", ignore_errors=True)
        (self.disk / "cache").mkdir(parents=True)

    def folder(self, result: str) -> Path:
        """Returns the folder of a result. That of the bucket is a copy."""
        if result != ADDRESS:
            return self.disk / result
        shutil.rmtree(copy := self.scratch / "copy", ignore_errors=True)
        for name, content in self.bucket.files().items():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            (copy / name).write_bytes(content)
        return copy / "run"


def checkpoints_in(folder: Path) -> dict[int, dict[str, bytes]]:
    """Returns the arrays of the checkpoints that look complete, as TensorStore reads them."""
    found = {}
    for file in folder.glob("checkpoints/*/digests.json"):
        if file.parent.name.isdecimal():
            place = f"file://{file.parent}/default/"
            is_tree = (file.parent / "default/manifest.ocdbt").exists()
            store = tensorstore.KvStore.open(
                {"driver": "ocdbt", "base": place} if is_tree else place
            ).result()
            try:
                names = [name for name in store.list().result() if re.search(rb"/[\d.]+$", name)]
                found[int(file.parent.name)] = {name: store[name] for name in names}
            except ValueError, KeyError:
                found[int(file.parent.name)] = {}
    return found


def result_in(folder: Path) -> Any:
    """Returns all that must not depend on a fault: the last state and the losses, or an export."""
    if not (folder / "metrics.jsonl").exists():
        return {file.name: file.read_bytes() for file in folder.glob("[!.]*")}
    records = map(json.loads, (folder / "metrics.jsonl").read_text().split("\n")[:-1])
    losses = [(r["step"], r["loss"], r.get("validation_loss")) for r in records]
    return losses, checkpoints_in(folder).get(LAST_STEP)


def usual_status(is_warned: bool) -> int:
    """Returns the exit status of a command that meets no fault."""
    return 75 if is_warned else 0


class Trials:
    """The trials of one scenario. Its reference has met no fault."""

    def __init__(self, lab: Laboratory, name: str):
        self.lab, self.scenario = lab, SCENARIOS[name]
        scenario, self._start = self.scenario, lab.scratch / f"before-{name}"
        if ADDRESS in scenario.results and not lab.bucket:
            lab.start_bucket()
        self._start.mkdir()
        self._uploaded: dict[str, bytes] = {}
        self.reset()
        for command in scenario.before:
            self._succeed(command, is_warned=True)
        lab.change_machine()
        shutil.copytree(lab.disk, self._start, dirs_exist_ok=True)
        self._uploaded = lab.bucket.files() if lab.bucket else {}
        self._had = [{*checkpoints_in(lab.folder(result))} for result in scenario.results]
        first = self._succeed(scenario.command, scenario.is_warned, scenario.takes_snapshots)
        self.operations = first.operations
        self._saved = [checkpoints_in(lab.folder(result)) for result in scenario.results]
        if scenario.is_warned or scenario.then:
            self._succeed(scenario.then or scenario.command)
        self._reference = self._results()
        self._recovered: set[Hashable] = set()  # states from which the next command has succeeded
        assert all(self._reference) and all(all(each) for each in self._reference)

    def faults(self) -> list[Fault]:
        """Returns each fault at each operation."""
        return [
            Fault(kind, operation, number + 1)
            for operation, count in sorted(Counter(self.operations).items())
            for kind, verbs in {"full": NEEDS_SPACE, "kill": CHANGES, "error": ""}.items()
            for number in range(count if operation.startswith(verbs) else 0)
        ]

    def sample(self, seed: int, count: int) -> list[Fault]:
        """Returns faults of each kind in turn. No kind meets an operation twice before it has met
        all others."""
        faults, seen, places = self.faults(), Counter[Any](), {}
        random.Random(seed).shuffle(faults)
        for fault in faults:
            seen[alike := (fault.kind, re.sub(r"\d+|default.*", "", fault.operation))] += 1
            seen[fault.kind, seen[alike]] += 1
            places[fault] = seen[alike], seen[fault.kind, seen[alike]]
        return sorted(faults, key=places.__getitem__)[:count]

    def check(self, fault: Fault) -> bool:
        """Raises AssertionError if `fault` breaks the law. Returns whether the command has met it:
        threads do not repeat all their operations in every run."""
        lab, scenario = self.lab, self.scenario
        self.reset()
        status, output, operations = lab.run(
            scenario.command, fault, scenario.is_warned, scenario.takes_snapshots
        )
        is_met = any(operation.startswith("!") for operation in operations)

        def require(holds: Any, problem: str) -> None:
            if not holds:
                raise AssertionError(f"{problem}, after {fault}:\n{output}")

        require(status is not None, "it hangs")
        require("Traceback" not in output, "it prints a traceback")
        usual = usual_status(scenario.is_warned)
        allowed = (usual,)
        if is_met:
            allowed = (-signal.SIGKILL,) if fault.kind == "kill" else (usual, 1)
        require(status in allowed, f"its status is {status}")
        require(status != 1 or re.search("^error: ", output, re.M), "it fails without a sentence")
        # No snapshot may get ahead of the metrics.
        needs_log = scenario.takes_snapshots and fault.operation.endswith("metrics.jsonl")
        may_end = needs_log or "cannot copy" in output
        if fault.kind == "error" and LOGS.match(fault.operation) and not may_end:
            require(status == usual, "a log has ended the run")
        claims = re.findall(r"(?:saved at|last complete one is) step (\d+)", output)
        for result, had, saved in zip(scenario.results, self._had, self._saved, strict=True):
            found = checkpoints_in(lab.folder(result))
            intact = {step for step, own in found.items() if own and own == saved.get(step, own)}
            if result == ADDRESS:  # the other claim is about the working folder
                claims = re.findall(r"saved at step (\d+)", output)
            if not scenario.results[1:]:
                require({*map(int, claims)} <= intact, "it has not saved what it says")
            if had and not scenario.then:
                require(max(intact, default=0) >= max(had), "it has lost saved steps")
            if status == usual and saved:
                require(max(saved) in intact, "it succeeds without its last checkpoint")
        if result == ADDRESS and fault.number % 2 == len(fault.operation) % 2:
            lab.change_machine()
        is_repeated = bool(status or scenario.is_warned or "lacks its last" in output)
        if (state := (is_repeated, self.state())) in self._recovered:
            return is_met  # the next command knows only the files, and most faults leave the same
        if is_repeated:
            again = lab.run(scenario.command)
            if advice := again.status and re.search("`research (resume [^`]+)`", again.output):
                again = lab.run(advice[1])  # a branch that has begun
            output += f"\nThe next command:\n{again.output}"
            require(again.status == 0, f"the next command has status {again.status}")
        if scenario.then:
            output += self._succeed(scenario.then).output
        require(self._results() == self._reference, "its result differs")
        self._recovered.add(state)
        return is_met

    def state(self) -> Hashable:
        """Returns all that the next command can find."""
        lab = self.lab
        folders = [*map(lab.folder, self.scenario.results), *lab.disk.glob("cache/**/runs/*/")]
        arrays = frozenset(
            (folder, step, frozenset(own.items()))
            for folder in folders
            for step, own in checkpoints_in(folder).items()
        )
        return arrays, state_of(lab.disk, lab.bucket.files() if lab.bucket else {})

    def _results(self) -> list[Any]:
        return [result_in(self.lab.folder(result)) for result in self.scenario.results]

    def _succeed(self, command: str, is_warned: bool = False, is_worker: bool = False) -> Ending:
        ending = self.lab.run(command, is_warned=is_warned, is_worker=is_worker)
        assert ending.status == usual_status(is_warned), ending.output
        return ending

    def reset(self) -> None:
        self.lab.use(TwoHosts if self.scenario.has_two_hosts else Machine)
        shutil.rmtree(self.lab.disk, ignore_errors=True)
        shutil.copytree(self._start, self.lab.disk)
        self.lab.change_machine()
        if self.lab.bucket:
            self.lab.bucket.reset(self._uploaded)
