"""Law 6 for whole runs: data, run folders, checkpoints, and programs that are interrupted."""

import fcntl
import gzip
import hashlib
import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import orbax.checkpoint as ocp
import pytest

from research.data import Batches, TextConfig
from research.tools.cli.main import main
from tests.laws.models import LICENSE
from tests.laws.run_folders import complete
from tests.laws.test_errors import rewritten

Mistake = Callable[..., str]


@pytest.fixture(autouse=True)
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run folders that nobody named come to lie in a folder of the test."""
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="session")
def trained_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("trained") / "run"


@pytest.fixture
def trained(trained_folder: Path, config: Path, tmp_path: Path) -> Path:
    """A copy of the folder of a run of 12 steps, with checkpoints at 9 and 12."""
    if not trained_folder.exists():
        assert main(["train", str(config), "--run.directory", str(trained_folder)]) == 0
    copy = tmp_path / "run"
    shutil.copytree(trained_folder, copy)
    return copy


# Data -----------------------------------------------------------------------------------------


def test_a_corrupt_data_file_names_both_digests(
    config: Path, tmp_path: Path, mistake: Mistake, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RESEARCH_DATA", str(tmp_path / "data"))
    path = tmp_path / "data" / "tinyshakespeare" / "input.txt"
    path.parent.mkdir(parents=True)
    path.write_text("First Citizen: this is another text\n")
    complaint = mistake("train", config, "--data.source", "tiny_shakespeare")
    assert str(path) in complaint
    assert f"is {hashlib.sha256(path.read_bytes()).hexdigest()}" in complaint
    assert "must be 86c4e6aa9db7c042ec79f339dcb96d42b0075e16b8fc2e86bf0ca57e2dc565ed" in complaint


def test_a_torn_download_is_named(
    config: Path, tmp_path: Path, mistake: Mistake, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RESEARCH_DATA", str(tmp_path / "data"))
    path = tmp_path / "data" / "mnist" / "train-images-idx3-ubyte.gz"
    path.parent.mkdir(parents=True)
    path.write_bytes(gzip.compress(bytes(10_000))[:-20])
    changed = rewritten(
        rewritten(config, "TransformerConfig(layers=2, width=32, heads=4)", "LinearConfig()"),
        f'TextConfig(source={str(LICENSE)!r}, tokenizer="character", context=16, batch=8)',
        "ImagesConfig(name='mnist', batch=8)",
    )
    complaint = mistake("train", changed)
    assert f"{path} is not a complete gz file" in complaint


def test_an_empty_text_is_named(config: Path, tmp_path: Path, mistake: Mistake) -> None:
    (tmp_path / "empty.txt").touch()
    complaint = mistake("train", config, "--data.source", tmp_path / "empty.txt")
    assert "empty.txt" in complaint and "0 tokens" in complaint and "17" in complaint


def test_data_that_changed_since_the_run_began_is_refused(
    config: Path, tmp_path: Path, research: Any, mistake: Mistake, trained: Path
) -> None:
    recorded = json.loads((trained / "data.json").read_text())
    recorded["digest"] = "0" * 64
    (trained / "data.json").write_text(json.dumps(recorded))
    complaint = mistake("resume", trained, "--run.steps", 15)
    assert "changed since" in complaint and "was 000000000000" in complaint
    assert recorded["name"] in complaint


def test_a_model_of_the_wrong_kind_of_data_says_which_fits(config: Path, mistake: Mistake) -> None:
    changed = rewritten(config, "layers=2, width=32, heads=4", "").read_text()
    path = config.with_name("changed.py")
    path.write_text(changed.replace("TransformerConfig()", "LinearConfig()"))
    complaint = mistake("train", path)
    assert "int32" in complaint and "use the transformer for text" in complaint


# Run folders and checkpoints ------------------------------------------------------------------


def test_a_folder_that_holds_a_run_is_left_alone(
    config: Path, trained: Path, mistake: Mistake
) -> None:
    before = (trained / "metrics.jsonl").read_bytes()
    complaint = mistake("train", config, "--run.directory", trained)
    assert f"{trained} already holds a run" in complaint
    assert f"`research resume {trained}`" in complaint
    assert (trained / "metrics.jsonl").read_bytes() == before


@pytest.mark.parametrize("command", ["resume", "evaluate", "sample"])
def test_a_run_that_is_not_there_is_named(command: str, tmp_path: Path, mistake: Mistake) -> None:
    assert "nowhere does not exist" in mistake(command, tmp_path / "nowhere")
    assert "no run folder (no config.json)" in mistake(command, tmp_path)


def test_a_folder_in_use_names_the_process(
    config: Path, trained: Path, mistake: Mistake, tmp_path: Path
) -> None:
    with open(trained / ".lock", "a+") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        lock.truncate(0)
        lock.write("4321")
        lock.flush()
        complaint = mistake("resume", trained)
        assert f"{trained} is in use by process 4321" in complaint


def test_a_run_folder_that_cannot_be_made_is_named(
    config: Path, tmp_path: Path, mistake: Mistake
) -> None:
    (tmp_path / "file").touch()
    complaint = mistake("train", config, "--run.directory", tmp_path / "file" / "run")
    assert "cannot create the run folder" in complaint and "--run.directory" in complaint


@pytest.mark.exhaustive
def test_a_checkpoint_of_another_model_names_the_first_difference_and_harms_nothing(
    trained: Path, mistake: Mistake, capfd: Any
) -> None:
    complaint = mistake("resume", trained, "--run.steps", 15, "--model.width", 64)
    assert "checkpoint 12" in complaint and "belongs to another model" in complaint
    assert "32" in complaint and "with --model.width 64" in complaint
    assert main(["resume", str(trained), "--run.steps", "13"]) == 0
    assert "restored step 12" in capfd.readouterr().out


def test_checkpoints_of_which_none_can_be_read_are_named(trained: Path, mistake: Mistake) -> None:
    for path in [path for path in (trained / "checkpoints").rglob("*") if path.is_file()]:
        path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])
    damaged = {path: path.read_bytes() for path in trained.rglob("*") if path.is_file()}
    with pytest.raises(AssertionError) as shown:  # two warnings come before the error
        mistake("resume", trained, "--run.steps", 15)
    lines = str(shown.value).splitlines()
    assert sum("warning: checkpoint" in line for line in lines) >= 2
    assert any("none of the checkpoints 12, 9 in" in line for line in lines)
    for path, content in damaged.items():  # what might still be rescued is there
        assert path.name == ".lock" or path.read_bytes() == content


def test_a_damaged_config_of_a_run_is_named(trained: Path, mistake: Mistake) -> None:
    (trained / "config.json").write_text('{"type": "Experi')
    assert "config.json is not valid JSON" in mistake("resume", trained)


# While it runs --------------------------------------------------------------------------------


@pytest.mark.exhaustive
def test_a_rate_that_is_too_high_leaves_no_checkpoint_of_what_it_made(
    trained: Path, mistake: Mistake
) -> None:
    words = ["--run.steps", 18, "--run.checkpoint-every", 1]
    complaint = mistake("resume", trained, *words, "--optimizer.learning-rate", 1e30, status=1)
    assert " is inf at step 13" in complaint or " is nan at step 13" in complaint
    assert "the last good checkpoint is 12" in complaint
    assert f"`research resume {trained}`" in complaint
    source = TextConfig(source=str(LICENSE), tokenizer="character", context=16).load().train
    examples = Batches(source, batch=8, seed=0).indexes(12).tolist()
    assert ", ".join(map(str, examples)) in complaint
    listed = json.loads((trained / "not_finite.json").read_text())
    assert (listed["step"], listed["examples"]) == (13, examples)
    assert complete(trained)[-1] == 12
    assert_finite(trained, 12)
    # And the way out that the sentence names is one.
    lower = "--optimizer.learning-rate", "1e-3"
    assert main(["resume", str(trained), "--run.steps", "15", *lower]) == 0
    assert_finite(trained, 15)


def assert_finite(folder: Path, step: int) -> None:
    with ocp.CheckpointManager((folder / "checkpoints").absolute()) as manager:
        tree = manager.restore(step, args=ocp.args.StandardRestore())
    import jax

    for leaf in jax.tree.leaves(tree):
        assert np.isfinite(leaf).all()


@pytest.mark.exhaustive
def test_a_first_step_that_is_not_finite_says_that_nothing_was_saved(
    config: Path, tmp_path: Path, mistake: Mistake
) -> None:
    folder = tmp_path / "run"
    words = ["--run.directory", folder, "--optimizer.learning-rate", 1e30]
    complaint = mistake("train", config, *words, "--run.checkpoint-every", 1, status=1)
    assert "at step 1" in complaint and "no checkpoint was saved before it" in complaint
    assert complete(folder) == []


@pytest.mark.exhaustive
@pytest.mark.flaky(reruns=1)
def test_a_second_interrupt_ends_at_once(config: Path, tmp_path: Path, research: Any) -> None:
    """In the middle of an evaluation of 100,000 batches, which would take minutes."""
    process = research.start(
        *("train", config, "--cpu-devices", 1, "--run.directory", tmp_path / "run"),
        *("--data.source", "python_stdlib", "--data.tokenizer", "byte", "--data.batch", 1),
        *("--run.steps", 1, "--run.evaluate-batches", 0),
    )
    while "compiled" not in process.stdout.readline():
        assert process.poll() is None, process.communicate()
    process.send_signal(signal.SIGINT)
    lines = (line for line in process.stderr if "also occur in training" not in line)
    assert next(lines) == "SIGINT: stopping after this step\n"
    process.send_signal(signal.SIGINT)
    began = time.monotonic()
    _, errors = process.communicate(timeout=60)
    assert time.monotonic() - began < 10
    assert process.returncode == 130
    assert errors.startswith("error: interrupted") and "research resume" in errors
    assert "Traceback" not in errors


@pytest.mark.exhaustive
def test_an_interrupt_anywhere_has_status_130(tmp_path: Path, research: Any) -> None:
    """In executed source text, too, after which Python would end itself by SIGINT."""
    interrupted = tmp_path / "interrupted.py"
    interrupted.write_text('exec("raise KeyboardInterrupt")\n')
    process = research.start("train", interrupted)
    _, errors = process.communicate(timeout=60)
    assert process.returncode == 130
    assert errors.startswith("error: interrupted")


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system with room for 3½ checkpoints. Skips the test if none can be mounted."""
    path = tmp_path / "disk"
    path.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=9500k", "tmpfs", str(path)]
    if os.name != "posix" or shutil.which("mount") is None:
        pytest.skip("there is no mount command")
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        pytest.skip(f"cannot mount a small disk: {done.stderr.strip()}")
    yield path
    subprocess.run(["umount", str(path)], check=True)


@pytest.mark.exhaustive
def test_a_full_disk_names_the_last_good_checkpoint(
    config: Path, small_disk: Path, research: Any, error_of: Any, losses: Any
) -> None:
    """All checkpoints are to be kept. The size of their metadata depends on timing, so the model is
    wide enough that this does not decide which write meets the full disk."""
    folder = small_disk / "run"
    words = ["--cpu-devices", 8, "--run.directory", folder, "--run.keep-checkpoints", 10]
    words += ["--model.width", 96, "--run.checkpoint-every", 1]
    done = research("train", config, *words, status=1)
    sentence = error_of(done)
    good = complete(folder)
    assert good and good[-1] < 12
    assert "no space left on the disk" in sentence and "(2.8 MB needed, " in sentence
    assert f"the last complete one is step {good[-1]}" in sentence
    assert f"`research resume {folder}`" in sentence
    for step in good[:-1]:
        shutil.rmtree(folder / "checkpoints" / str(step))
    done = research("resume", folder, "--cpu-devices", 8, "--run.checkpoint-every", 0)
    assert f"restored step {good[-1]}" in done.stdout
    assert len(losses(folder)) == 12
