"""Runs and data at s3://, with a local S3 server."""

import contextlib
import errno
import json
import logging
import os
import re
import shutil
import signal
import socket
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from research.base.object_store import Store
from research.data.files.download import local_data
from research.deployment.elastic.run import has_finished
from research.errors import Preempted, RunError, UserError
from research.run_folder.own_run import open_run
from research.run_folder.storage import digests, remote_runs
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.run_folder.storage.private_runs import close_run
from research.run_folder.storage.remote_runs import (
    begun_steps,
    check_new,
    copied_steps,
    fetch_checkpoint,
    fetch_files,
    fetch_run,
    remember_address,
    working_folder,
)
from research.run_folder.storage.saving import remote_checkpoints
from research.run_folder.storage.saving.remote_checkpoints import copied
from research.runs.loop import run_to_end
from research.runs.preparation.restore import LoadedRun
from research.runs.preparation.saved_experiment import saved_experiment
from research.runs.rewind import rewind
from research.runs.train import branch, resume, train
from research.tools.cli.main import main
from research.tools.doctor.examine import check_bucket
from tests.laws.entries import check_sequence
from tests.laws.run_folders import assert_same_checkpoint
from tests.ports import free_port
from tests.privacy.test_closed_runs import is_open, records, train_privately
from tests.releases.stored import unpack, use_one_device, with_run
from tests.runs.test_history import experiment_in
from tests.tools.doctor.test_findings import problems_of

pytest.importorskip("s3fs", reason="s3fs is not installed: make setup EXTRA=remote")
server = pytest.importorskip("moto.server", reason="moto is not installed: make setup EXTRA=remote")

RUN = "s3://bucket/runs/first"


def steps_at(address: str) -> set[int]:
    """Returns the steps of the complete checkpoints of a run at an address."""
    return {*copied_steps(Store(address))}


def environment() -> dict[str, str]:
    """Returns the settings for commands that a test starts."""
    return {k: v for k, v in os.environ.items() if k.startswith("AWS_") or k == "RESEARCH_CACHE"}


class Gateway:
    """Stands before the S3 server. It records requests, and can delay or refuse them."""

    def __init__(self) -> None:
        self._server = server.DomainDispatcherApplication(server.create_backend_app)
        self.reset()

    def reset(self) -> None:
        self.requests: list[str] = []  # such as "key PUT /bucket/file"
        self.refuses: Callable[[str], Any] = lambda request: False

    def __call__(self, variables: dict[str, Any], respond: Any) -> Any:
        key = re.search(r"Credential=(\w+)", variables.get("HTTP_AUTHORIZATION", ""))
        request = f"{key and key[1]} {variables['REQUEST_METHOD']} {variables['PATH_INFO']}"
        if self.refuses(request):
            respond("403 Forbidden", [("Content-Length", "0")])
            return []
        self.requests.append(request)
        return self._server(variables, respond)

    def shards(self, host: str, method: str, step: int) -> set[str]:
        """Returns the shards of the first matrix for which a host has sent such a request."""
        pattern = rf"{host} {method} .*/{step}/default/parameters[^/]*0[^/]*kernel[^/]*/(\d.*)"
        return {match[1] for each in self.requests if (match := re.fullmatch(pattern, each))}


GATEWAY = Gateway()


@pytest.fixture(scope="module")
def endpoint() -> Iterator[str]:
    """Address of the server."""
    from werkzeug.serving import make_server

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    running = make_server("127.0.0.1", 0, GATEWAY, threaded=True)
    threading.Thread(target=running.serve_forever, daemon=True).start()
    yield f"http://127.0.0.1:{running.port}"
    running.shutdown()


@pytest.fixture(autouse=True)
def bucket(endpoint: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """An empty bucket, with the settings of a user who can write to it."""
    import s3fs

    for name, value in {
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_ACCESS_KEY_ID": "key",
        "AWS_SECRET_ACCESS_KEY": "secret",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_DEFAULT_REGION": "us-east-1",
        "RESEARCH_CACHE": str(tmp_path / "cache"),
    }.items():
        monkeypatch.setenv(name, value)
    s3fs.S3FileSystem.clear_instance_cache()
    files = s3fs.S3FileSystem()
    files.mkdir("bucket")
    yield files
    GATEWAY.reset()
    files.invalidate_cache()
    files.rm("bucket", recursive=True)


@pytest.fixture
def other_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Continues the test on a machine with an empty cache."""

    def change() -> None:
        shutil.rmtree(tmp_path / "other", ignore_errors=True)
        monkeypatch.setenv("RESEARCH_CACHE", str(tmp_path / "other"))

    return change


@pytest.mark.exhaustive
@pytest.mark.long
def test_a_killed_run_continues_on_another_machine_bit_for_bit(
    config: Path, tmp_path: Path, research: Any, until: Any, other_machine: Callable[[], None]
) -> None:
    endless = "--run.steps", 10**6, "--run.checkpoint-every", 10
    process = research.start("train", config, *endless, "--run.directory", RUN, **environment())
    until(lambda: steps_at(RUN), process)
    process.kill()
    process.wait()
    step = max(steps_at(RUN))
    other_machine()
    steps = "--run.steps", step + 10
    resumed = research("resume", RUN, *steps, **environment())
    assert f"restored step {step}" in resumed.stdout
    research("train", config, *steps, "--run.directory", tmp_path / "whole")
    assert_same_checkpoint(working_folder(RUN), tmp_path / "whole", step + 10)


@pytest.mark.exhaustive
@pytest.mark.long
def test_two_processes_train_a_run_at_an_address(
    config: Path, research: Any, other_machine: Callable[[], None]
) -> None:
    launch = "launch", "--processes", 2, "--"
    research(*launch, "train", config, "--run.directory", RUN, **environment())
    assert max(steps_at(RUN)) == 12
    other_machine()
    done = research(*launch, "resume", RUN, "--run.steps", 14, **environment())
    assert "restored step 12" in done.stdout
    assert max(steps_at(RUN)) == 14
    missing = research(*launch, "resume", f"{RUN}x", status=2, **environment())
    assert f"there is no run at {RUN}x" in missing.stderr


@pytest.mark.exhaustive
def test_the_printed_commands_work_on_another_machine(config, other_machine, capsys):
    options = f"--run.directory {RUN} --run.steps 2 --run.profile 2 2"
    assert main(["train", str(config), *options.split()]) == 0
    commands = dict(re.findall(r"research (\w+) ([^\s`]+)", capsys.readouterr().out))
    assert commands == {"resume": RUN, "inspect": RUN, "sample": RUN}
    other_machine()
    assert main(["inspect", RUN]) == 0
    assert "measured in steps 2 to 2" in capsys.readouterr().out
    with pytest.raises(SystemExit, match="2"):
        main(["check", RUN])
    assert "cannot be an address" in capsys.readouterr().err


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_elsewhere", [pytest.param(False, marks=pytest.mark.exhaustive), True])
def test_a_run_is_rewound_at_its_address(is_elsewhere, other_machine, tmp_path, monkeypatch):
    run = train(experiment_in(RUN, checkpoint_every=2))
    skipping = branch(run, step=2, skip_batches=1, directory=tmp_path / "branch")
    last = Store(RUN).find("checkpoints/4")
    if is_elsewhere:
        other_machine()
    rewind(RUN, 2, skip_batches=1)
    assert steps_at(RUN) == {2} and not Store(RUN).has("outcome.json")
    kept = {re.sub("abandoned-[^/]*/", "", name) for name in Store(RUN).find("checkpoints")}
    assert kept > {*last, "checkpoints/metrics.jsonl"}
    monkeypatch.setenv("RESEARCH_CACHE", str(tmp_path / "cache"))
    if not is_elsewhere:
        other_machine()
    assert list(resume(RUN).metrics["loss"]) == list(skipping.metrics["loss"])


class Killed(BaseException):
    """Ends a copy in the middle, as SIGKILL does."""


class DyingStore(Store):
    """Writes and deletes `operations` files one after the other, and then kills the copy."""

    operations = 0

    def write(self, name: str, content: bytes) -> None:
        self._count()
        super().write(name, content)

    def upload(self, files: list[Path], names: list[str]) -> None:
        for file, name in zip(files, names, strict=True):
            self.write(name, file.read_bytes())

    def remove(self, names: list[str]) -> None:
        for name in names:
            self._count()
            super().remove([name])

    def _count(self) -> None:
        DyingStore.operations -= 1
        if DyingStore.operations < 0:
            raise Killed


@pytest.mark.exhaustive
def test_a_copy_that_ends_anywhere_leaves_a_complete_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, other_machine: Callable[[], None]
) -> None:
    monkeypatch.setattr(remote_runs, "Store", DyingStore)
    monkeypatch.setattr(remote_checkpoints, "POLL_SECONDS", 1000)  # everything is copied at the end
    found = []
    for operations in range(100):
        run = f"{RUN}-{operations}"
        folder = RunFolder(tmp_path / str(operations))
        DyingStore.operations = 100
        save(folder, 1)
        remember_address(folder.path, run)
        folder.write("config", {})
        with copied(folder, None):
            pass
        save(folder, 2)
        DyingStore.operations = operations
        with contextlib.suppress(Killed), copied(folder, None):
            pass
        other_machine()
        fetched = RunFolder.existing(run)
        fetch_checkpoint(fetched.path)
        [step] = complete_steps(fetched.checkpoints)
        fetch_files(fetched.checkpoints / str(step))
        assert digests.check(fetched.checkpoints / str(step))
        found.append(step)
        if DyingStore.operations > 0:  # nothing was left to do
            break
    assert found == sorted(found)
    assert {*found} == {1, 2}
    assert steps_at(run) == {2}


def save(folder: RunFolder, step: int) -> None:
    """Writes a checkpoint of two files, and deletes the one before."""
    checkpoint = folder.checkpoints / str(step)
    (checkpoint / "default").mkdir(parents=True)
    for name in ("a", "b"):
        (checkpoint / "default" / name).write_text(f"{name} of step {step}")
    digests.write(checkpoint, "identity", step)
    shutil.rmtree(folder.checkpoints / str(step - 1), ignore_errors=True)


@pytest.mark.exhaustive
def test_a_new_run_at_an_address_gets_no_cached_file_of_the_earlier_one(bucket):
    def cached(files):
        for name, content in files.items():
            Store(RUN).write(name, content)
        fetch_run(RUN, working_folder(RUN))
        return {path.name for path in working_folder(RUN).glob("*.json")}

    first = {"config.json": b"{}", ".identity": b"first", "history.json": b"{}"}
    assert cached(first) == {"config.json", "history.json"}
    Store(RUN).remove([*first])
    assert cached({"config.json": b"{}", ".identity": b"second"}) == {"config.json"}


@pytest.mark.exhaustive
def test_a_run_branches_to_another_address_and_to_a_disk(tmp_path: Path) -> None:
    second = "s3://bucket/runs/second"
    train(experiment_in(RUN))
    before = {name: Store(RUN).read(name) for name in Store(RUN).find()}
    resume(RUN, with_run(directory=second, steps=6))
    shutil.rmtree(tmp_path / "cache")
    local = resume(second, with_run(directory=str(tmp_path / "third"), steps=8))
    assert {name: Store(RUN).read(name) for name in Store(RUN).find()} == before
    assert (max(steps_at(second)), complete_steps(local / "checkpoints")) == (6, [6, 8])


@pytest.mark.exhaustive
def test_checkpoints_at_multiples_of_keep_every_stay_at_the_address(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path / "run")
    folder.path.mkdir()
    remember_address(folder.path, RUN)
    for step in (4, 5, 6):
        with copied(folder, keep_every=4):
            save(folder, step)
    assert steps_at(RUN) == {4, 6}
    folder.keep_config({"run": {"keep_every": 4}})  # as a resume without the option does
    with copied(folder, keep_every=None):
        save(folder, 7)
    assert steps_at(RUN) == {4, 7}


def test_a_run_that_another_machine_continued_is_not_overwritten(
    tmp_path: Path, other_machine: Callable[[], None]
) -> None:
    folder = RunFolder(tmp_path / "run")
    folder.path.mkdir()
    folder.write("config", {})
    remember_address(folder.path, RUN)
    with copied(folder, None):
        pass
    other_machine()
    with copied(RunFolder.existing(RUN), None):
        pass
    message = f"another process has continued the run at {RUN}"
    with pytest.raises(UserError, match=message), copied(folder, None):
        pass


@pytest.fixture
def trained(tmp_path, monkeypatch):
    """Trains a run with checkpoints 2 and 4 at the address. Returns the losses of five steps."""
    use_one_device(monkeypatch)
    losses = unpack("3891d6e", tmp_path)["csv"]["losses"]
    change = with_run(directory=RUN, steps=4, checkpoint_every=2, compilation_cache=False)
    train(change(saved_experiment(RunFolder(tmp_path / "runs/csv"))))
    return pytest.approx(dict(enumerate(losses, 1)), rel=1e-4)  # other processors round differently


def damage(step, part="/0"):
    """Cuts a file of a checkpoint at the address short."""
    store = Store(RUN)
    name = next(name for name in store.find(f"checkpoints/{step}") if part in name)
    store.write(name, store.read(name)[:-3])


@pytest.mark.exhaustive
@pytest.mark.parametrize("part", ["/0", pytest.param("digests.json", marks=pytest.mark.exhaustive)])
def test_a_damaged_checkpoint_is_skipped_and_replaced(part, trained, other_machine, losses, capsys):
    damage(4, part)
    other_machine()
    resume(RUN)
    assert "restored step 2" in capsys.readouterr().out
    assert steps_at(RUN) == {2, 4}
    other_machine()
    assert losses(resume(RUN, with_run(steps=5))) == trained
    assert "restored step 4" in capsys.readouterr().out
    assert steps_at(RUN) == {4, 5}


@pytest.mark.exhaustive
def test_a_resume_without_a_new_checkpoint_deletes_nothing(trained, other_machine, capsys):
    next(working_folder(RUN).glob("checkpoints/4/default/*/0")).write_bytes(b"")
    resume(RUN)  # uses the intact copy at the address
    assert "restored step 4" in capsys.readouterr().out
    other_machine()
    resume(RUN)
    assert steps_at(RUN) == {2, 4}
    damage(2)
    damage(4)
    before = Store(RUN).find()
    other_machine()
    with pytest.raises(UserError, match="none of the checkpoints 4, 2"):
        resume(RUN)
    assert Store(RUN).find() == before


def test_only_an_intact_copy_displaces_an_older_checkpoint(tmp_path, monkeypatch):
    folder = RunFolder(tmp_path / "run")
    save(folder, 1)
    remember_address(folder.path, RUN)
    with copied(folder, None):
        pass
    save(folder, 2)
    (folder.checkpoints / "2/default/a").write_text("damaged on the disk")
    with copied(folder, None):
        pass
    assert steps_at(RUN) == {1}

    class DamagingStore(Store):
        def upload(self, files, names):
            for file, name in zip(files, names, strict=True):
                self.write(name, file.read_bytes()[::-1])

    monkeypatch.setattr(remote_runs, "Store", DamagingStore)
    save(folder, 3)
    with pytest.raises(RunError, match="checkpoint 3 has arrived damaged"), copied(folder, None):
        pass
    assert steps_at(RUN) == {1}


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_down", [False, True])
def test_a_stopped_run_uploads_and_reports_before_other_handlers(is_down, capsys):
    def warn(record):
        if record["step"] == 1:
            os.kill(os.getpid(), signal.SIGUSR2)

    def in_upload(request):
        if is_last := "PUT" in request and request.endswith("/digests.json"):
            events.extend(re.findall("saved at", capsys.readouterr().out))
            os.kill(os.getpid(), signal.SIGTERM)
        return is_last and is_down

    def handle(number, frame):
        events.append((number, steps_at(RUN), "saved at" in capsys.readouterr().out))

    events, GATEWAY.refuses = [], in_upload
    with contextlib.ExitStack() as stack, pytest.raises(Preempted) as stopped:
        for number in (signal.SIGUSR2, signal.SIGTERM):
            stack.callback(signal.signal, number, signal.signal(number, handle))
        train(experiment_in(RUN, steps=9), callbacks=[warn], optimizer="sgd")
    assert events == [(signal.SIGUSR2, set() if is_down else {4}, not is_down)]
    assert (1 if is_down else 75) == stopped.value.STATUS


@pytest.mark.exhaustive
@pytest.mark.parametrize("part", range(4))
def test_no_saved_step_is_lost(part, other_machine, capfd):
    check_sequence("s3://bucket", 2, slice(part, None, 4), steps_at, capfd, other_machine)


def test_the_rest_of_a_checkpoint_that_was_never_uploaded_is_kept(tmp_path):
    save(folder := RunFolder(tmp_path / "run"), 1)
    remember_address(folder.path, RUN)
    (folder.checkpoints / "1/default/a").unlink()
    remote_checkpoints.gather_checkpoints(folder)
    assert not complete_steps(folder.checkpoints)
    assert any(folder.checkpoints.glob("incomplete-1-*/digests.json"))


@pytest.mark.exhaustive
def test_the_last_checkpoint_overtakes_older_uploads(tmp_path):
    def delay(request):
        if "PUT" in request and "/checkpoints/" in request and not has_begun.is_set():
            save(folder, 6)
            has_begun.set()
            time.sleep(1)

    folder, has_begun = RunFolder(tmp_path / "run"), threading.Event()
    for step in (2, 4):
        save(folder, step)
    remember_address(folder.path, RUN)
    GATEWAY.refuses = lambda request: request.endswith("/a") and delay(request)
    with copied(folder, None):
        assert has_begun.wait(60)
    order = re.findall(r"PUT \S+/(\d)/digests", " ".join(GATEWAY.requests))
    assert order.index("6") < order.index("2") and steps_at(RUN) == {2, 4, 6}


def test_a_download_that_arrives_damaged_is_repeated(tmp_path):
    def repair(request):
        if "GET" in request and request in GATEWAY.requests:
            bucket.put_object(Bucket="bucket", Key=f"runs/first/{name}", Body=b"a of step 1")

    bucket, name = pytest.importorskip("boto3").client("s3"), "checkpoints/1/default/a"
    save(folder := RunFolder(tmp_path / "run"), 1)
    remember_address(folder.path, RUN)
    with copied(folder, None):
        pass
    (folder.path / name).unlink()
    Store(RUN).write(name, b"a of")
    GATEWAY.requests, GATEWAY.refuses = [], repair
    fetch_files(folder.checkpoints / "1")
    assert (folder.path / name).read_text() == "a of step 1"


def test_an_error_of_the_disk_in_a_download_is_no_mistake_of_the_user(tmp_path, monkeypatch):
    def fail(file):
        raise OSError(errno.EIO, "Input/output error")

    save(folder := RunFolder(tmp_path / "run"), 1)
    remember_address(folder.path, RUN)
    with copied(folder, None):
        pass
    (folder.checkpoints / "1/default/a").unlink()
    of_file = digests.of_file
    monkeypatch.setattr(digests, "of_file", lambda f: (fail if f.suffix == ".part" else of_file)(f))
    with pytest.raises(OSError, match="Input/output error"):
        fetch_files(folder.checkpoints / "1")


def test_changed_data_are_copied_again(bucket: Any) -> None:
    bucket.pipe_file("bucket/books/first.txt", b"one")
    bucket.pipe_file("bucket/books/second.txt", b"two")
    assert Path(local_data("s3://bucket/books/first.txt")).read_text() == "one"
    folder = Path(local_data("s3://bucket/books"))
    assert {path.name: path.read_text() for path in folder.iterdir()} == {
        "first.txt": "one",
        "second.txt": "two",
    }
    bucket.pipe_file("bucket/books/first.txt", b"three")
    assert Path(local_data("s3://bucket/books/first.txt")).read_text() == "three"
    assert local_data("books/first.txt") == "books/first.txt"


@pytest.mark.parametrize(
    ("place", "message"),
    [
        ("s3://missing/run", "s3://missing/run .*bucket does not exist"),
        ("s4://bucket/run", "unknown kind of address: use s3://"),
        ("s3://key:sec/ret@bucket/run", "contains credentials"),
        ("https://host/text.txt?token=abc", "contains credentials"),
        ("s3://bucket/run", "there is no run at s3://bucket/run"),
    ],
)
def test_mistakes_are_explained(place: str, message: str) -> None:
    with pytest.raises(UserError, match=message) as error:
        RunFolder.existing(place)
    assert "sec/ret" not in str(error.value)


def test_a_missing_permission_is_explained(endpoint: str) -> None:
    def check_rights(operations: str) -> None:
        """Lets the server check the rights of users after a number of operations."""
        text = {"Content-Type": "text/plain"}
        address = f"{endpoint}/moto-api/reset-auth"
        urllib.request.urlopen(urllib.request.Request(address, operations.encode(), text)).close()

    check_rights("0")
    try:
        with pytest.raises(UserError, match=f"cannot read {RUN} .*: check .* your credentials"):
            check_new(RUN)
    finally:
        check_rights("inf")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "is_of_version_0_2", [False, pytest.param(True, marks=pytest.mark.exhaustive)]
)
def test_a_run_that_has_lost_its_checkpoints_keeps_its_metrics(
    is_of_version_0_2, trained, other_machine, losses
):
    store = Store(RUN)
    store.remove([f"checkpoints/{step}/digests.json" for step in steps_at(RUN)])
    if is_of_version_0_2:
        store.remove([".saved", "format.json"])
    before = store.find()
    other_machine()
    with pytest.raises(UserError, match=f"{RUN} has no complete checkpoint any more"):
        resume(RUN)
    assert store.find() == before
    store.remove(["metrics.jsonl"])  # as the message says
    assert losses(resume(RUN, with_run(steps=5))) == trained


@pytest.mark.exhaustive
def test_a_run_that_ended_before_its_first_copy_continues(tmp_path, monkeypatch, losses):
    def kill(*_, **__):
        raise Killed

    use_one_device(monkeypatch)
    (config := tmp_path / "tiny.py").write_text(
        "from research.experiment import *\n"
        "experiment = Experiment(LinearConfig(), ImagesConfig(name='digits', batch=8))"
    )
    words = f"train {config} --run.directory {RUN} --resume --run.steps 2 --run.log-every 1".split()
    words += ["--run.compilation-cache", "False"]
    with monkeypatch.context() as patches, pytest.raises(Killed):
        patches.setattr(run_to_end, "new_state", kill)
        main(words)
    assert Store(RUN).read("config.json") is None
    assert main(words) == 0
    assert steps_at(RUN) == {2} and len(losses(working_folder(RUN))) == 2


@pytest.mark.exhaustive
def test_a_job_blames_nobody_for_a_store_that_is_down(monkeypatch):
    import s3fs

    monkeypatch.setenv("RESEARCH_WAIT_SECONDS", "1")
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    monkeypatch.setattr(s3fs.S3FileSystem, "retries", 1)
    with pytest.raises(UserError, match="bucket does not exist"):
        Store("s3://missing/run").write("file", b"")
    with socket.socket() as closed, monkeypatch.context() as patches:
        closed.bind(("127.0.0.1", 0))
        patches.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{closed.getsockname()[1]}")
        s3fs.S3FileSystem.clear_instance_cache()
        with pytest.raises(RunError, match=f"{RUN} does not answer"):
            Store(RUN).read("config.json")


@pytest.mark.exhaustive
def test_the_best_checkpoint_stays_at_the_address_and_loads_on_another_machine(
    config: Path, other_machine: Callable[[], None]
) -> None:
    # Training lowers the loss, so the first evaluation has the highest one.
    settings = ["--run.keep-best", "max:loss", "--run.evaluate-every", "2", "--run.steps", "9"]
    assert main(["train", str(config), "--run.directory", RUN, *settings]) == 0
    other_machine()
    resume(RUN, with_run(steps=15))
    assert steps_at(RUN) >= {2, 12, 15}
    assert not steps_at(RUN) & {3, 6, 9}
    other_machine()
    assert LoadedRun(RunFolder.existing(RUN), step="best").step == 2
    assert complete_steps(working_folder(RUN) / "checkpoints") == [2]
    assert LoadedRun(RunFolder.existing(RUN), step=12).step == 12
    assert LoadedRun(RunFolder.existing(RUN)).step == 15


def test_a_run_that_version_0_5_has_uploaded_loads_and_continues(
    tmp_path, monkeypatch, bucket, losses
):
    use_one_device(monkeypatch)
    expected = unpack("df62713a", tmp_path)["csv"]["losses"]
    old = tmp_path / "runs/csv"  # that version uploaded the folder as it was
    for file in filter(Path.is_file, old.rglob("[!.]*")):
        Store(RUN).upload([file], [file.relative_to(old).as_posix()])
    assert any("ocdbt" in name for name in Store(RUN).find())
    assert LoadedRun(RunFolder.existing(RUN)).step == max(steps_at(RUN)) < len(expected)
    run = resume(RUN, with_run(steps=len(expected), compilation_cache=False))
    # Other processors round differently.
    assert [*losses(run).values()] == pytest.approx(expected, rel=1e-4)
    assert max(steps_at(RUN)) == len(expected)


@pytest.mark.exhaustive
def test_a_store_that_fails_in_a_restore_is_no_damage(trained, other_machine):
    before = Store(RUN).find()
    other_machine()
    GATEWAY.refuses = lambda request: "/4/default/" in request
    with pytest.raises(UserError, match=f"cannot read {RUN}"):
        resume(RUN)
    assert Store(RUN).find() == before


def test_the_doctor_names_a_host_that_cannot_use_the_bucket_and_leaves_nothing():
    assert problems_of(lambda group: check_bucket(group, RUN)) == [[], []]
    problems, _ = problems_of(lambda group: check_bucket(group, f"{RUN}/{group.process}"))
    assert f"on host a, {RUN}/0 does not show what host b writes" in problems[0]
    GATEWAY.refuses = lambda request: re.search("PUT .*/1$", request)
    [problem], _ = problems_of(lambda group: check_bucket(group, RUN))
    assert problem.startswith(f"on host b, cannot write to {RUN}")
    assert not Store(RUN).find()


def test_digests_cannot_name_a_file_outside_of_their_checkpoint(tmp_path):
    digests.write(tmp_path, "identity", 1, {"default/../../../source/model.py": "0"})
    with pytest.raises(digests.Damaged, match="outside"):
        digests.listed(tmp_path)


# Hosts without a shared disk ----------------------------------------------------------------------


def test_a_host_accepts_only_files_that_are_signed_for_its_address():
    ours, other, files = Store(RUN), Store(f"{RUN}-other"), {"source/model.py": b"pass"}
    foreign = remote_runs._Manifest.signed(other, files)
    with pytest.raises(UserError, match="not signed"):  # the address has no key yet
        foreign._replace(signature=remote_runs._signature(b"", foreign.digests)).check(ours)
    manifest = remote_runs._Manifest.signed(ours, files)
    manifest.check(ours)
    assert manifest.lists("source/model.py", b"pass") and not manifest.lists("source/model.py", b"")
    for forged in foreign, manifest._replace(digests={"source/model.py": "0"}):
        with pytest.raises(UserError, match="not signed"):
            forged.check(ours)


SHARDED = """
import os, time
from research.experiment import *

def pause(record):
    while record["step"] == 6 and os.path.exists(os.environ.get("PAUSE", "")):
        time.sleep(0.05)

experiment = Experiment(
    model=MLPConfig(widths=(256,)),
    data=ImagesConfig(name="digits", batch=24),
    optimizer=AdamW(schedule="constant"),
    mesh=MeshConfig(data=1, fsdp=-1),
    run=RunConfig(steps=8, log_every=1, checkpoint_every=4, tensorboard=False, keep_best=None),
    callbacks=(pause,),
)
"""


class Hosts:
    """Hosts with one-letter names. Each has its own cache, and its own key for the store."""

    def __init__(self, research: Any, root: Path):
        self._research, self._root = research, root
        self.config, self.pause = root / "sharded.py", root / "pause"
        self.config.write_text(SHARDED)
        self.train = "train", self.config, "--run.directory", RUN

    def variables(self, host: str) -> dict[str, str]:
        own = {"RESEARCH_CACHE": str(self._root / host), "AWS_ACCESS_KEY_ID": host}
        return environment() | own | {"PAUSE": str(self.pause)}

    def start(self, hosts: str, *words: object) -> list[Any]:
        """Starts a process for each letter."""
        group = {"RESEARCH_COORDINATOR": f"127.0.0.1:{free_port()}"}
        group["RESEARCH_PROCESSES"] = str(len(hosts))
        return [
            self._research.start(*words, RESEARCH_PROCESS=str(n), **group, **self.variables(host))
            for n, host in enumerate(hosts)
        ]

    def run(self, hosts: str, *words: object) -> str:
        """Returns the output of process 0."""
        first, *_ = map(self._research.end, self.start(hosts, *words))
        return first.stdout

    def folder(self, host: str) -> Path:
        return self._root / host / "runs" / working_folder(RUN).name


@pytest.fixture
def hosts(research: Any, tmp_path: Path) -> Hosts:
    return Hosts(research, tmp_path)


@pytest.mark.exhaustive
@pytest.mark.long
def test_a_host_dies_in_a_save_and_new_hosts_continue_bit_for_bit(hosts, until, losses):
    hosts.pause.touch()
    first, second = hosts.start("ab", *hosts.train)
    until(lambda: any("PUT /bucket/runs/first/.saved" in r for r in GATEWAY.requests), first)

    def kill_in_upload(request):
        if is_upload := re.match(r"b PUT .*/8/default/parameters", request):
            until(lambda: len((hosts.folder("a") / "metrics.jsonl").read_text().splitlines()) == 8)
            second.kill()
        return is_upload

    GATEWAY.refuses = kill_in_upload
    hosts.pause.unlink()
    assert second.wait(120) == -signal.SIGKILL
    first.kill()
    first.wait()
    assert steps_at(RUN) == {4} and begun_steps(Store(RUN)) == [4, 8]

    assert "restored step 4" in hosts.run("cd", "resume", RUN, "--trust")
    # The first hosts had trained to step 8 without a break, and the digests cover all arrays.
    assert losses(hosts.folder("c")) == losses(hosts.folder("a"))
    unbroken = json.loads((hosts.folder("a") / "checkpoints/8/digests.json").read_bytes())
    resumed = json.loads(Store(RUN).read("checkpoints/8/digests.json"))
    assert len(resumed.pop("segments")) == len(unbroken.pop("segments")) + 1  # of the resume
    assert resumed == unbroken
    written = [GATEWAY.shards(host, "PUT", 4) for host in "ab"]
    assert [*map(len, written)] == [1, 1] and written[0] != written[1]
    assert [GATEWAY.shards(host, "GET", 4) for host in "cd"] == written


@pytest.mark.exhaustive
def test_shards_continue_on_other_meshes_and_on_one_machine(hosts, tmp_path, losses):
    hosts.run("ab", *hosts.train)
    Store(RUN).write("checkpoints/9/default/step/0", b"of an interrupted upload")
    Store(RUN).write(
        "notes.bin", notes := os.urandom(5 * 2**20)
    )  # its mirrors need several messages
    mesh = "--mesh.fsdp", 2, "--mesh.data", 3, "--cpu-devices", 2
    assert "restored step 8" in hosts.run("baa", "resume", RUN, "--trust", "--run.steps", 12, *mesh)
    assert begun_steps(Store(RUN)) == [8, 12]
    assert (hosts.folder("a") / "notes.bin").read_bytes() == notes

    assert main(["evaluate", RUN, "--trust"]) == 0
    alone = "--run.steps=14", "--cpu-devices=8", "--mesh.data=8", "--mesh.fsdp=1", "--run.directory"
    assert main(["branch", RUN, "--trust", *alone, str(tmp_path / "branch")]) == 0
    assert main(["train", str(hosts.config), *alone, str(tmp_path / "whole")]) == 0
    # Other meshes sum in another order.
    assert losses(tmp_path / "branch") == pytest.approx(losses(tmp_path / "whole"), rel=1e-5)


@pytest.mark.exhaustive
def test_hosts_keep_what_they_cannot_upload_and_upload_it_later(hosts, research, until, losses):
    hosts.pause.touch()
    started = hosts.start("ab", *hosts.train, "--run.steps", 16, "--run.keep-checkpoints", 1)
    until(lambda: steps_at(RUN), started[0])
    GATEWAY.refuses = lambda request: request.startswith("b ")
    hosts.pause.unlink()
    for process in started:
        assert "copies the rest" in research.end(process, 1).stderr
    assert steps_at(RUN) == {4}
    assert LoadedRun(RunFolder.existing(RUN)).step == 4
    GATEWAY.reset()
    assert "restored step 16" in hosts.run("ab", "resume", RUN, "--run.steps", 18)
    assert begun_steps(Store(RUN)) == [16, 18] and len(losses(hosts.folder("b"))) == 18


@pytest.mark.exhaustive
def test_hosts_branch_to_another_algorithm_and_evaluate(hosts):
    hosts.run("a", *hosts.train)
    branch = f"{RUN}-branch"
    diloco = "--algorithm", "diloco", "--algorithm.replicas", 2, "--run.directory", branch
    hosts.run("bc", "branch", RUN, "--trust", "--step", 4, "--mesh.replica", 2, *diloco)
    assert steps_at(branch) == {4, 8}
    assert "accuracy" in hosts.run("de", "evaluate", branch, "--trust")


def generations():
    return [*map(json.loads, Store(RUN).read("generations.jsonl").splitlines())]


def paused_launch(hosts, research, until, sizes, snapshots):
    """Returns the hosts a and b after their first upload, and a function that starts another."""
    launch = "launch", "--processes", 1, "--elastic", sizes, "--no-standby", "--rendezvous"
    launch += (f"127.0.0.1:{free_port()}", "--gather-seconds", 60)
    train = *hosts.train, "--resume", "--trust", "--cpu-devices", 1
    train += ("--run.snapshot-every", snapshots)

    def start(host):
        variables = hosts.variables(host) | {"RESEARCH_SECRET": "0123456789abcdef" * 4}
        return research.start(*launch, "--host", host, "--", *train, **variables)

    hosts.pause.touch()
    first = start("a")
    until(lambda: "has joined" in first.stderr.readline(), first)
    second = start("b")
    until(lambda: any("PUT /bucket/runs/first/.saved" in r for r in GATEWAY.requests), first)
    return first, second, start


@pytest.mark.exhaustive
def test_an_elastic_launch_replaces_its_first_host(hosts, research, until, losses):
    first, second, start = paused_launch(hosts, research, until, "2:2", snapshots=0)
    until(lambda: len((hosts.folder("a") / "metrics.jsonl").read_text().splitlines()) >= 5, first)
    for pid in (first.pid, generations()[0]["pids"]["0"]):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    first.wait()
    hosts.pause.unlink()
    research.end(start("c"))
    research.end(second)
    assert sorted(generations()[-1]["hosts"]) == ["b", "c"] and generations()[-1]["restored"] == 4
    found = losses(RunFolder.existing(RUN).path)
    assert len(found) == 8 and found[5] == losses(hosts.folder("a"))[5]


@pytest.mark.exhaustive
@pytest.mark.parametrize("snapshots", [0, 1])
def test_an_elastic_launch_loses_a_host_in_a_save(snapshots, hosts, research, until, losses):
    first, second, _ = paused_launch(hosts, research, until, "1:2", snapshots)
    doomed = [second.pid, generations()[0]["pids"]["1"]]

    def kill_in_upload(request):
        if is_upload := re.match(r"b PUT .*/8/default/parameters", request):
            with contextlib.suppress(IndexError):
                while True:
                    os.kill(doomed.pop(0), signal.SIGKILL)
        return is_upload

    GATEWAY.refuses = kill_in_upload
    hosts.pause.unlink()
    research.end(first)
    assert [each["hosts"] for each in generations()] == [["a", "b"], ["a"]]
    assert generations()[1]["source"] == ("snapshot" if snapshots else "checkpoint")
    assert steps_at(RUN) == {4, 8} and len(losses(RunFolder.existing(RUN).path)) == 8
    assert LoadedRun(RunFolder.existing(RUN)).step == 8
    assert has_finished(first.args[first.args.index("--") + 1 :])


@pytest.mark.exhaustive
def test_an_elastic_launch_asks_for_trust_before_it_needs_it(hosts, research):
    launch = "launch", "--processes", 1, "--elastic", "1:1", "--"
    assert "add --trust" in research(*launch, *hosts.train, status=2, **environment()).stderr


def test_the_bucket_of_a_private_run_gets_only_what_a_resume_needs(other_machine):
    spent = train_privately(RUN).metrics["epsilon"][-1]
    store = Store(RUN)
    names = [name for name in store.find() if not name.startswith(("checkpoints/", "."))]
    assert [name for name in names if not name.endswith(".json")] == ["metrics.jsonl"]
    uploaded = json.loads(store.read("metrics.jsonl").splitlines()[-1])
    assert set(uploaded) == {"step", "seconds", "epsilon", "delta"}
    other_machine()
    assert resume(RUN, data=records()).model.step == 2  # it has finished
    continued = resume(RUN, steps=3, data=records())
    assert continued.metrics["epsilon"][-1] > spent and not is_open(continued.path)


def test_a_rewind_uploads_no_metrics_of_private_data():
    with open_run(RUN, 2, checkpoint_every=1, log_every=1, tensorboard=False) as run:
        close_run(RunFolder(run.path))  # as a private step does
        run.restore_or(lambda: 0.0)
        for _ in run:
            run.record(0.0, loss=0.123456)
    rewind(RUN, 1)
    store = Store(RUN)
    assert steps_at(RUN) == {1} and json.loads(store.read("metrics.jsonl"))["step"] == 1
    assert b"0.12345" in (run.path / "metrics.jsonl").read_bytes()
    logs = [name for name in store.find() if not name.endswith("/stream.json")]  # of a checkpoint
    assert [name for name in logs if b"0.12345" in store.read(name)] == []


def test_folders_that_are_objects_are_not_fetched_as_files():
    client = pytest.importorskip("boto3").client("s3")
    for name in ("", "config.json", "media/", "media/4/", "media/4/text", "stacks/"):
        client.put_object(Bucket="bucket", Key=f"runs/first/{name}", Body=b"")
    remote_runs.fetch_run(RUN, folder := working_folder(RUN))
    assert sorted(remote_runs.copied_files(folder)) == ["config.json", "media/4/text"]


def test_a_state_with_nan_replaces_no_checkpoint_at_an_address() -> None:
    with (
        pytest.raises(RunError, match="NaN at step 2, and the last good checkpoint is 1"),
        open_run(RUN, 2, checkpoint_every=1, keep_checkpoints=1, tensorboard=False) as run,
    ):
        run.restore_or(lambda: 0.0)
        for number in run:
            run.record([1.0, float("nan")][number])
    assert os.listdir(run.path / "checkpoints") == ["1"]
    assert steps_at(RUN) == {1}
