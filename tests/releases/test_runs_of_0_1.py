"""Runs of version 0.1 open whole. All expected values were written by that version."""

import json
import shutil
import tarfile
from dataclasses import fields, is_dataclass, replace
from pathlib import Path

import numpy as np
import pytest

import research
from research.base.configuration import default_of
from research.errors import UserError
from research.models.sampling.generation import Sampling
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.logs.metrics import read
from research.runs.migrations import upgrade
from research.runs.preparation.pretrained_inputs import check_tokenizer, with_fixed_start
from research.runs.preparation.restore import LoadedRun
from research.runs.results.sample import sample
from research.tools.cli.main import main
from research.tools.cli.options import change

RELEASE = Path(__file__).parent / "bfaad10"
NAMES = [line.split()[0] for line in (RELEASE / "commands.txt").read_text().splitlines()]
PRIVATE = ["dp_sgd", "dp_ftrl", "dp_clients"]
IN_CI = {"transformer", "diloco", "dc_asgd", "stages", "batch", "pate", "shifted", "dp_ftrl"}

FORMER_RULES = {name: ["--algorithm.clipping", "after"] for name in ("top_k", "powersgd")}
FORMER_RULES |= {name: ["--run.accept", "changed-training"] for name in ("scaffold", "on_host")}
FORMER_RULES |= {name: ["--run.accept", "simulated-privacy"] for name in (*PRIVATE, "pate")}
ALL_PASSAGES = {"lstm": ["--run.accept", "leaked-validation"]}  # its validation repeats training
FORMER_RULES |= ALL_PASSAGES
COMPARED_STEPS = {"scaffold": 4, "on_host": 4}  # later ones use the corrected server state

CLOSE = {"rel": 1e-4, "abs": 1e-5}  # other programs add float32 numbers in another order


def cases(names):
    return [pytest.param(n, marks=() if n in IN_CI else pytest.mark.exhaustive) for n in names]


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory):
    folder = tmp_path_factory.mktemp("runs")
    with tarfile.open(RELEASE / "runs.tar.xz") as archive:
        archive.extractall(folder)
    return folder


@pytest.fixture
def copy_of(unpacked, tmp_path, monkeypatch):
    """Returns a copy of a run. Runs use one device, as they did."""
    monkeypatch.chdir(unpacked)
    build = research.MeshConfig.build
    first = list(research.MeshConfig().build().devices.flat[:1])
    monkeypatch.setattr(research.MeshConfig, "build", lambda self, devices=None: build(self, first))
    return lambda name: shutil.copytree(name, tmp_path / name)


def contents(run):
    files = (file for file in run.rglob("*") if file.is_file() and file.name != ".lock")
    return {str(file.relative_to(run)): file.read_bytes() for file in files}


def assert_same(actual, expected):
    """Compares all numbers that do not depend on a clock."""
    clocks = ("seconds", "data_wait_seconds", "tokens_per_second", "examples_per_second")
    clocks += ("goodput",)
    numbers = {k: v for k, v in expected.items() if isinstance(v, int | float) and k not in clocks}
    numbers = {k: v for k, v in numbers.items() if (k, v) != ("groups", np.inf)}  # for no rule
    numbers.pop("consensus_distance", None)  # that version measured it after the exchange
    assert {key: actual.get(key) for key in numbers} == pytest.approx(numbers, **CLOSE)


def evaluate_and_repeat(run):
    """Evaluates step 6, and trains again from step 3. Returns the new and the old records."""
    expected = json.loads((run / "evaluation.json").read_text())
    scored = change(ALL_PASSAGES.get(run.name, []), "research evaluate")
    assert_same(research.evaluate(run, scored), expected)
    logged = read(run / "metrics.jsonl")
    shutil.rmtree(run / "checkpoints" / "6")
    before = contents(run)
    research.resume(run, change(FORMER_RULES.get(run.name, []), "research resume"))
    assert contents(run / upgrade.ORIGINAL) == before
    assert RunFolder(run).format > 1
    return read(run / "metrics.jsonl"), logged


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", cases(name for name in NAMES if name not in PRIVATE))
def test_a_run_evaluates_and_continues_as_it_did(copy_of, name):
    records = list(zip(*evaluate_and_repeat(copy_of(name)), strict=True))
    for actual, expected in records[: COMPARED_STEPS.get(name)]:
        assert_same(actual, expected)


def test_passages_that_are_left_out_are_no_change_of_the_examples(copy_of):
    run = copy_of("lstm")
    stored = json.loads((run / "evaluation.json").read_text())
    assert 0 < research.evaluate(run)["examples"] < stored["examples"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["transformer", "diloco"])
def test_a_branch_repeats_the_steps_of_a_run(copy_of, name, tmp_path):
    run = copy_of(name)
    before = contents(run)
    new = research.branch(run, step=3, directory=str(tmp_path / "branch"))
    logged = read(run / "metrics.jsonl")
    for actual, expected in zip(read(new.path / "metrics.jsonl"), logged, strict=True):
        assert_same(actual, expected)
    assert contents(run) == before


@pytest.mark.exhaustive
def test_a_config_is_that_which_the_first_converter_made(unpacked):
    """`converted.json` has what version 0.12 read from each run, without the default values."""
    expected = json.loads((RELEASE / "converted.json").read_text())
    assert sorted(expected) == sorted(NAMES)
    for name, parts in expected.items():
        experiment = research.Experiment.from_json(RunFolder(unpacked / name).read("config"))
        assert {part: stated(getattr(experiment, part)) for part in parts} == parts, name


def stated(value):
    """Returns a record as JSON, without the fields that have their default."""
    if isinstance(value, tuple):
        return [stated(item) for item in value]
    if not is_dataclass(value):
        return value
    content = {"type": type(value).__name__}
    for field in fields(value):
        if getattr(value, field.name) != default_of(field):
            content[field.name] = stated(getattr(value, field.name))
    return content


@pytest.mark.parametrize("name", cases(PRIVATE))
def test_a_private_run_pays_for_the_steps_that_get_new_noise(copy_of, name):
    run = copy_of(name)
    records, logged = evaluate_and_repeat(run)
    [[(noise, _, groups), lost]] = RunFolder(run).read("releases")["lost"]
    assert (noise, lost) == (3, 2 * groups or 3)
    assert records[3]["epsilon"] > logged[-1]["epsilon"]
    assert records[0].get("clip_norm") == logged[0].get("bound")
    algorithm = research.load(run).experiment.algorithm
    assert getattr(algorithm, "privacy", algorithm).seed is None
    if groups:  # each example stays in its group, also after the next resume
        shutil.rmtree(run / "checkpoints" / "6")
        research.resume(run)
        for each in (records, read(run / "metrics.jsonl")):
            assert each[3]["loss"] == pytest.approx(logged[3]["loss"], **CLOSE)
            assert [r["examples_drawn"] for r in each] == [r["examples_drawn"] for r in logged]


@pytest.mark.parametrize("name", ["sgd_zero", "scaffold", "on_host", "dp_clients", "snapshot"])
def test_loading_changes_no_file(copy_of, name):
    run = copy_of(name)
    before = contents(run)
    assert research.load(run).model(np.zeros((1, 30), np.float32)).shape == (1, 2)
    assert contents(run) == before


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", cases(["transformer", "mixture", "lstm"]))
def test_samples_use_the_tokenizer_of_the_run(copy_of, name):
    run = copy_of(name)
    assert sample(run, ["the"], 5, Sampling(0.0)) == [(run / "sample.txt").read_bytes().decode()]


def test_a_new_run_from_the_weights_has_their_tokenizer(copy_of):
    run = copy_of("transformer")
    characters = json.loads((run / "vocabulary.json").read_text())["characters"]
    data = research.TextConfig("text.txt", context=8)
    new = with_fixed_start(research.Experiment(data=data).replace(initialize_from=str(run)))
    tokens = new.data.load().tokenizer.encode("the")
    assert tokens.tolist() == [characters.index(character) for character in "the"]
    with pytest.raises(UserError, match="belong to its own tokenizer"):
        check_tokenizer(str(run), replace(data, tokenizer="byte").load())


def test_another_model_is_refused(copy_of):
    wider = research.MLPConfig(widths=(4,))
    with pytest.raises(UserError, match="belongs to another model"):
        LoadedRun(RunFolder(copy_of("scaffold")), lambda e: replace(e, model=wider))


def test_pages_and_plots_have_the_runs_but_no_secret_seed(copy_of, tmp_path, capsys):
    runs, seed = [copy_of("dp_sgd"), copy_of("fedavg")], "987654321987"
    for name, old in (("config", '"seed": 1\n'), ("environment", '"1"')):
        text = (runs[0] / f"{name}.json").read_text()
        assert old in text
        (runs[0] / f"{name}.json").write_text(text.replace(old, old.replace("1", seed)))
    assert main(["runs", str(tmp_path)]) == 0
    assert main(["plot", *map(str, runs), "--to", str(tmp_path / "loss.svg")]) == 0
    assert "fedavg" in (tmp_path / "loss.svg").read_text()
    shown = [*capsys.readouterr(), *(page.read_text() for page in tmp_path.rglob("*.html"))]
    assert len(shown) == 5 and "DPSGD" in "".join(shown) and seed not in "".join(shown)


def test_a_run_stays_as_it_is_if_its_copy_differs(copy_of, monkeypatch):
    run = copy_of("transformer")
    before = contents(run)
    monkeypatch.setattr(shutil, "copy2", lambda source, target: Path(target).write_text("torn"))
    with pytest.raises(UserError, match="differs.*unchanged"):
        upgrade.upgrade(RunFolder(run))
    assert contents(run) == before


def test_an_interrupted_upgrade_can_be_repeated(copy_of):
    run = copy_of("secure")
    before = contents(run)
    upgrade.upgrade(RunFolder(run))
    upgraded = contents(run)
    (run / "config.json").write_bytes(before["config.json"])  # the last file was not written
    upgrade.upgrade(RunFolder(run))
    assert upgraded.items() <= contents(run).items()
