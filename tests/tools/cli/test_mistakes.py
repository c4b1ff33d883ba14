"""A table of wrong commands. Each one ends in one sentence with the right status.

`tests/laws/test_errors.py` has more, about the settings of algorithms.
"""

import errno
import json
import os
import shlex
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from research.base.optional_packages import install_command
from research.errors import RunError, UserError
from research.experiment import Experiment
from research.tools.cli.main import explain
from research.tools.cli.options import override

Mistake = Callable[..., str]

WRONG_COMMANDS = [
    # Numbers
    ("train {config} --run.steps 1.5", "--run.steps must be a whole number, but is '1.5'"),
    ("train {config} --run.steps ''", "--run.steps must be a whole number, but is ''"),
    ("train {config} --run.steps nan", "--run.steps must be a whole number, but is 'nan'"),
    ("train {config} --run.steps", "--run.steps has no value: add a whole number"),
    ("train {config} --run.steps 3 --run.steps x", "must be a whole number, but is 'x'"),
    ("train {config} --run.steps 99999999999999999999", "--run.steps must be below 2^31"),
    ("train {config} --run.seed -1", "--run.seed must be 0 or more, and below 2^32, but is -1"),
    ("train {config} --run.seed 4294967296", "--run.seed must be 0 or more, and below 2^32"),
    ("train {config} --run.keep-every 0", "--run.keep-every must be 1 or more (or None), but is 0"),
    ("train {config} --run.tensorboard maybe", "must be True or False, but is 'maybe'"),
    ("train {config} --optimizer.learning-rate -1", "learning-rate must be 0 or more, and finite"),
    ("train {config} --optimizer.learning-rate nan", "must be 0 or more, and finite, but is nan"),
    ("train {config} --optimizer.learning-rate 1e400", "must be 0 or more, and finite, but is inf"),
    ("train {config} --optimizer.learning-rate ''", "learning-rate must be a number, but is ''"),
    ("train {config} --optimizer.final-learning-rate -1", "must be 0 or more, and finite"),
    ("train {config} --optimizer.warmup-steps -3", "--optimizer.warmup-steps must be 0 or more"),
    ("train {config} --optimizer.decay-steps 0", "--optimizer.decay-steps must be 1 or more (or N"),
    ("train {config} --optimizer.clip 0", "clip must be more than 0, and finite (or None), but is"),
    ("train {config} --optimizer.microbatches 0", "--optimizer.microbatches must be 1 or more"),
    ("train {config} --optimizer.weight-decay -1", "--optimizer.weight-decay must be 0 or more"),
    ("train {config} --optimizer.epsilon 0", "--optimizer.epsilon must be more than 0"),
    ("train {config} --optimizer sgd --optimizer.momentum 1", "--optimizer.momentum must be 0 or"),
    ("train {config} --model.width 0", "--model.width must be 1 or more, but is 0"),
    ("train {config} --model.width -4", "--model.width must be 1 or more, but is -4"),
    ("train {config} --model.width 99999999999", "--model.width must be below 2^31"),
    ("train {config} --model.layers 0", "--model.layers must be 1 or more, but is 0"),
    ("train {config} --model.heads 0", "--model.heads must be 1 or more, but is 0"),
    ("train {config} --model.key-value-heads 0", "--model.key-value-heads must be 1 or more (or N"),
    ("train {config} --model.head-dim 0", "--model.head-dim must be 1 or more (or None), but is 0"),
    ("train {config} --model.hidden -1", "--model.hidden must be 1 or more (or None), but is -1"),
    ("train {config} --model.experts -1", "--model.experts must be 0 or more, but is -1"),
    ("train {config} --model.experts-per-token 0", "--model.experts-per-token must be 1 or more"),
    ("train {config} --model.epsilon 0", "--model.epsilon must be more than 0, and finite"),
    ("train {config} --model.rope-theta -1", "--model.rope-theta must be more than 0, and finite"),
    ("train {config} --model.initial-deviation -1", "--model.initial-deviation must be 0 or more"),
    ("train {config} --model.unroll 0", "--model.unroll must be 1 or more, but is 0"),
    ("train {config} --model.vocabulary-size 0", "--model.vocabulary-size must be 1 or more (or N"),
    (
        "train {config} --model mlp --model.widths 0",
        "--model.widths must be 1 or more, but is (0,)",
    ),
    ("train {config} --model mlp --model.widths x", "must be several values, each a whole"),
    (
        "train {config} --model resnet --model.groups 0",
        "--model.groups must be 1 or more, but is 0",
    ),
    ("train {config} --data.batch 0", "--data.batch must be 1 or more, but is 0"),
    ("train {config} --data.batch -8", "--data.batch must be 1 or more, but is -8"),
    ("train {config} --data.context 0", "--data.context must be 1 or more, but is 0"),
    ("train {config} --mesh.data -2", "--mesh.data must be 1 or more devices, or -1 for all remai"),
    ("train {config} --mesh.data x", "--mesh.data must be a whole number, but is 'x'"),
    ("train {config} --mesh.tensor 99999999999", "--mesh.tensor must be below 2^31"),
    ("train {config} --cpu-devices -1", "--cpu-devices must be 1 or more, but is -1"),
    ("train {config} --cpu-devices 99999", "--cpu-devices must be at most 65,536, but is 99999"),
    ("train {config} --cpu-devices ''", "--cpu-devices must be a whole number, but is ''"),
    # Names
    ("train {config} --optimizer ''", "there is no --optimizer ``: it has adamw, muon, soap"),
    ("train {config} --optimizer optax --optimizer.name ''", "--optimizer.name is empty"),
    (
        "train {config} --optimizer optax --optimizer.arguments learning_rate 3",
        "optax.adafactor takes no argument `learning_rate`: it takes min_dim",
    ),
    (
        "train {config} --data images --data.name mnist1",
        "--data.name must be digits or mnist or ",
    ),
    (
        "train {config} --distillation soft-labels",
        "needs a teacher: add --distillation.teacher RUN",
    ),
    ("train {config} extra words", "`extra` belongs to no option"),
    (
        "train {config} --data.source a.md b.md",
        "--data.source takes one value, but has 2: put patterns in quotes",
    ),
    ("train {config} -x", "`-x` belongs to no option"),
    ("train {config} --", "unknown option --: `--help all` lists all options"),
    ("--cpu-devices 3 train {config}", "there is no command `--cpu-devices`"),
    # Paths
    ("train {config} --run.directory ''", "--run.directory is empty: give it a value, or leave it"),
    ("train {config} --run.directory {file}", "cannot create the run folder {file} (File exists)"),
    ("train {config} --run.directory {long}", "is too long for this file system"),
    ("train {config} --run.directory=~nobody-here/x", "there is no home folder ~nobody-here"),
    ("train {config} --data.source ''", "--data.source is empty: give it a value, or leave it out"),
    ("train {config} --data.source {empty}", "has 0 tokens"),
    ("train {config} --data.source {empty}/x", "there is no text at"),
    ("train {config} --data.source {binary}", "{binary} is not UTF-8 text: byte 128 of 1024"),
    ("train {config} --data.source '{folder}/[[['", "there is no text at"),
    ("train {folder}", "there is no config file {folder}"),
    ("train {binary}", "Error: source code string cannot contain null bytes"),
    ("train {text}", "{text}, line 1: NameError: name 'hello' is not defined"),
    ("train {empty}", "{empty} does not define `experiment = Experiment(...)`"),
    ("train '{spaces}'", "{spaces} does not define `experiment = Experiment(...)`"),
    ("train {unicode}", "{unicode} does not define `experiment = Experiment(...)`"),
    ("train {exits}", "{exits} ends the program: remove exit() from it"),
    ("train {endless}", "{endless}, line 1: RecursionError: maximum recursion depth exceeded"),
    ("train {long}", "is too long for this file system: use a shorter one"),
    ("train {config}/x", "there is no config file {config}/x"),
    ("train ''", "the CONFIG after `research train` is empty: give its path"),
    # Run folders
    ("resume ''", "the RUN after `research resume` is empty: give its path"),
    ("resume {config}", "{config} does not exist: give the folder that `research train` printed"),
    ("resume {run} --run.steps -1", "--run.steps must be 0 or more, but is -1"),
    ("resume {run} --run.stepz 1", "did you mean `--run.steps`?"),
    ("resume {list}", "{list}/config.json is not valid JSON (it begins with no {{)"),
    ("resume {deep}", "{deep}/config.json is not valid JSON"),
    ("resume {wrong}", "experiment.run.steps is 'x', but must be a whole number"),
    ("resume {unknown}", "experiment.model: Nothing is none of TransformerConfig, "),
    ("resume {other}", "experiment has no field `nothing`"),
    ("evaluate {run}", "{run}/data.json is missing: the run folder is incomplete"),
    ("evaluate {poor}", "{poor}/data.json has no `shape`: the run folder is damaged"),
    ("evaluate {run} --run.evaluate-batches -1", "--run.evaluate-batches must be 0 or more"),
    ("evaluate {run} --task-folder tasks", "--task-folder tasks needs --tasks: add the names of"),
    ("sample {run} --tokens 0", "--tokens must be 1 or more, but is 0"),
    ("sample {run} --tokens x", "--tokens must be a whole number, but is 'x'"),
    ("sample {run} --tokens 99999999999", "--tokens must be below 2^31"),
    ("sample {run} --temperature -1", "--temperature must be 0 or more, and finite, but is -1"),
    ("sample {run} --temperature nan", "--temperature must be 0 or more, and finite, but is nan"),
    ("sample {run} --top-k 0", "--top-k must be 1 or more, but is 0"),
    ("sample {run} --seed -1", "--seed must be 0 or more, and below 2^32, but is -1"),
    ("export {run} --to ''", "--to must be a path, but is empty"),
    ("export {run} --to {folder} --run.steps 3", "unknown option --run.steps"),
    ("export {empty} --to {folder}", "{empty} does not exist: give the folder that"),
    # Inspect and reproduce
    ("inspect {config} --devices 0", "--devices must be 1 or more, but is 0"),
    ("inspect {config} --devices x", "--devices must be a whole number, but is 'x'"),
    ("inspect {config} --mesh.data 0", "--mesh.data must be 1 or more devices"),
    ("inspect {config} --mesh.data 5000000", "this mesh has 5,000,000 devices, but at most 65,536"),
    ("inspect {config} --jsn", "unknown option --jsn"),
    (
        "inspect {config} --topology v5e:2x4 --devices 3",
        "--topology defines the devices: leave out",
    ),
    ("reproduce ''", "there is no experiment ``"),
    ("reproduce ../x", "there is no experiment `../x`"),
    ("reproduce --experiments {folder}/x", "--experiments {folder}/x is no folder"),
    ("reproduce x --experiments {empty}", "--experiments {empty} is no folder"),
    ("reproduce x --seeds", "expected at least one argument"),
    ("reproduce x --seeds -1", "--seeds must be 0 or more, and below 2^32, but is -1"),
    ("reproduce x --seeds a", "--seeds must be a whole number, but is 'a'"),
    ("reproduce broken --experiments {experiments}", "experiment.py, line 1: ZeroDivisionError"),
    (
        "reproduce vacant --experiments {experiments}",
        "defines no `reproduction = Reproduction(...)",
    ),
    # Launches
    ("launch --processes 0 -- train {config}", "--processes must be 1 or more, but is 0"),
    ("launch --processes 99999 -- train {config}", "--processes must be at most 1,024"),
    ("launch --processes 2 -- plan {config}", "cannot launch 'plan' in several processes"),
    ("launch --processes 2 --elastic 3:2 -- train {config}", "--elastic 3:2 must be MIN:MAX"),
    ("launch --processes 2 --elastic 5 -- train {config}", "--elastic 5 must be MIN:MAX"),
    ("launch --processes 2 --elastic 4:5 -- train {config}", "below the minimum of --elastic 4:5"),
    ("launch --processes 1 --elastic 1:1 -- train", "add a config or a run folder after `train`"),
    (
        "launch --processes 2 --hang-seconds -1 -- train {config}",
        "--hang-seconds must be 0 or more",
    ),
    ("launch --processes 2 --heartbeat-seconds 0 -- train x", "--heartbeat-seconds must be"),
    ("launch --processes 2 --hang-seconds 1e300 -- train x", "--hang-seconds must be at most 1e9"),
    (
        "launch --processes 2 --elastic 1:2 --rendezvous localhost:99999 -- train {config}",
        "must be HOST:PORT of the rendezvous host, with a port up to 65535",
    ),
    (
        "launch --processes 2 --elastic 1:2 --secret-file {folder} -- train {config}",
        "--secret-file {folder} cannot be read: Is a directory",
    ),
    ("launch --processes 2 --host a/b -- train {config}", "--host must be a name of letters"),
    ("launch --engine spark -- train {config}", "invalid choice: 'spark'"),
    ("launch --engine ray --worker-cpus -1 -- train x", "--worker-cpus must be 0 or more"),
    ("launch --engine ray -- evaluate {run}", "--engine ray needs train, resume or branch"),
]


@pytest.fixture
def places(config: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Path]:
    """Files and folders for the table. No run is trained: `config.json` is enough for these."""
    monkeypatch.chdir(tmp_path)
    saved = Experiment.load(config).to_json()
    files: dict[str, str | bytes] = {
        "empty": "",
        "text": "hello",
        "binary.txt": bytes(range(256)) * 4,
        "with spaces.py": "",
        "ünï☃.py": "",
        "exits.py": "raise SystemExit(0)",
        "endless.py": "def f(): return f()\nf()",
        "experiments/broken/experiment.py": "1 / 0",
        "experiments/vacant/experiment.py": "",
        "run/config.json": json.dumps(saved),
        "list/config.json": "[]",
        "deep/config.json": "[" * 100_000,
        "wrong/config.json": json.dumps(saved | {"run": saved["run"] | {"steps": "x"}}),
        "unknown/config.json": json.dumps(saved | {"model": {"type": "Nothing"}}),
        "other/config.json": json.dumps(saved | {"nothing": 1}),
        "poor/config.json": json.dumps(saved),
        "poor/data.json": "{}",
    }
    for name, content in files.items():
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
    (tmp_path / "folder").mkdir()
    named = {
        Path(name).parts[0].partition(".")[0]: tmp_path / Path(name).parts[0] for name in files
    }
    return named | {
        "config": config,
        "folder": tmp_path / "folder",
        "file": tmp_path / "text",
        "long": Path("/", "x" * 5000),
        "spaces": tmp_path / "with spaces.py",
        "unicode": tmp_path / "ünï☃.py",
    }


@pytest.mark.parametrize(("command", "sentence"), WRONG_COMMANDS)
def test_a_wrong_command(
    command: str, sentence: str, places: dict[str, Path], mistake: Mistake
) -> None:
    complaint = mistake(*(word.format(**places) for word in shlex.split(command)))
    assert sentence.format(**places) in complaint
    assert len(complaint) < 1000


def test_tasks_without_their_library(monkeypatch: pytest.MonkeyPatch, mistake: Mistake) -> None:
    monkeypatch.setitem(sys.modules, "lm_eval", None)
    monkeypatch.delitem(sys.modules, "research.runs.results.harness", raising=False)
    assert mistake("evaluate", "run", "--tasks", "hellaswag") == (
        f"--tasks needs lm_eval, which is not installed: run `{install_command('lm-eval')}`"
    )


def test_a_home_folder_anywhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The shell expands `~` only at the beginning of a word."""
    monkeypatch.setenv("HOME", str(tmp_path))
    words = ["--run.directory=~/runs/x", "--data.source", "~/books/**/*.txt"]
    experiment = override(Experiment(), words, "research train CONFIG")
    assert experiment.run.directory == f"{tmp_path}/runs/x"
    assert experiment.data.source == f"{tmp_path}/books/**/*.txt"  # type: ignore[union-attr]
    assert Experiment.from_json(experiment.to_json()) == experiment


def test_a_home_folder_as_a_target(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mistake: Mistake
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert f"{tmp_path}/x does not exist" in mistake("resume", "~/x")
    assert f"--secret-file {tmp_path}/x cannot be read" in mistake(
        *("launch", "--processes", 1, "--elastic", "1:1", "--secret-file=~/x", "--", "train", "x")
    )


# Errors of the operating system -------------------------------------------------------------------


@pytest.fixture
def nobody(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder that everybody can enter, while this process has the rights of `nobody`.

    Root ignores permissions. What the commands import may belong to root, so it is imported before.
    """
    import research.deployment.elastic
    import research.runs.results.evaluate
    import research.runs.train  # noqa: F401

    override(Experiment(), ["--run.steps", "1"], "research train CONFIG")
    folder = Path(tempfile.mkdtemp())
    folder.chmod(0o755)
    is_root = os.geteuid() == 0
    cache = folder / "cache"
    cache.mkdir(mode=0o700)
    if is_root:
        os.chown(cache, 65534, 65534)
    monkeypatch.setenv("RESEARCH_CACHE", str(cache))
    yield folder
    if is_root:
        os.seteuid(0)
    for path in [folder, *folder.rglob("*")]:
        path.chmod(0o700)
    shutil.rmtree(folder)


@pytest.mark.parametrize(
    ("command", "sentence"),
    [
        ("train {folder}/secret.py", "permission to read {folder}/secret.py: use another path"),
        ("train {folder}/closed/x.py", "enter {folder}/closed, which {folder}/closed/x.py needs"),
        ("train {config} --run.directory {folder}/run", "{folder}/run (Permission denied): choose"),
        (
            "train {config} --run.directory {folder}/open/run --data.source {folder}/secret.py",
            "permission to read {folder}/secret.py",
        ),
        ("resume {folder}/saved", "write to {folder}/saved, which {folder}/saved/.lock needs"),
        ("resume {folder}/open", "you have no permission to read {folder}/open/config.json"),
        (
            "launch --processes 1 --elastic 1:1 --secret-file {folder}/secret.py -- train x",
            "--secret-file {folder}/secret.py cannot be read: Permission denied",
        ),
    ],
)
def test_files_without_rights(
    command: str, sentence: str, nobody: Path, config: Path, mistake: Mistake
) -> None:
    public = nobody / "config.py"
    shutil.copy(config, public)
    secret = nobody / "secret.py"
    secret.touch(mode=0)
    for name, mode in (("open", 0o777), ("saved", 0o555), ("closed", 0)):
        (nobody / name).mkdir()
        (nobody / name / "config.json").write_text('{"type": "Experiment"}')
        (nobody / name / "config.json").chmod(0o444 if name == "saved" else 0)
        (nobody / name).chmod(mode)
    nobody.chmod(0o555)
    if os.geteuid() == 0:
        os.seteuid(65534)
    try:
        words = [word.format(folder=nobody, config=public) for word in shlex.split(command)]
        complaint = mistake(*words)
    finally:
        if os.getuid() == 0:
            os.seteuid(0)
    assert sentence.format(folder=nobody) in complaint


@pytest.mark.parametrize(
    ("error", "kind", "sentence"),
    [
        (OSError(errno.EROFS, "", "/x"), UserError, "/x is on a read-only file system: use a path"),
        (
            IsADirectoryError(errno.EISDIR, "", "/x"),
            UserError,
            "/x is a folder, but a file is need",
        ),
        (OSError(errno.ENOSPC, "", "/x"), RunError, "no space left on the disk while writing /x"),
        (OSError(errno.EMFILE, "", "/x"), RunError, "too many open files: raise the limit with"),
        (OSError(errno.EIO, "", "/x"), RunError, "the disk failed while using /x: check the disk"),
        (MemoryError(), RunError, "not enough memory (the system refused more): use a smaller"),
        (
            RuntimeError("RESOURCE_EXHAUSTED: Out of memory"),
            RunError,
            "not enough memory (RESOURCE",
        ),
        (OverflowError("too large"), UserError, "a number is too large (too large): use smaller"),
    ],
)
def test_an_error_of_the_machine(error: Exception, kind: type, sentence: str) -> None:
    explained = explain(error)
    assert type(explained) is kind
    assert sentence in str(explained)


@pytest.mark.parametrize(
    "error", [ValueError("x"), TimeoutError(), ConnectionResetError(errno.ECONNRESET, "reset")]
)
def test_a_bug_or_the_network_keeps_its_traceback(error: Exception) -> None:
    """A launcher repeats a run after an error of the network."""
    assert explain(error) is None


def test_a_deleted_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    gone: Any = tmp_path / "gone"
    gone.mkdir()
    monkeypatch.chdir(gone)
    gone.rmdir()
    with pytest.raises(FileNotFoundError) as error:
        Path("x").absolute()
    assert str(explain(error.value)).startswith("the current folder was deleted: change to another")
