"""A private run says that ε holds if, and only if, nothing else reveals a unit in its model."""

import json
import tempfile
from collections import Counter
from dataclasses import replace

import numpy as np
import pytest
from PIL import Image

from research.algorithms import DPFTRL, DPSGD, FedAvg
from research.algorithms.federated.engine.base import ClientPrivacy
from research.data import (
    IID,
    ArraysConfig,
    CSVConfig,
    ImageFolderConfig,
    ImagesConfig,
    Natural,
    SubwordTokenizer,
    SyntheticConfig,
    TableConfig,
    TextConfig,
    federate,
    read_rows,
)
from research.data.corpus.config import TokensConfig
from research.data.privacy_units import (
    CATEGORIES,
    CLASSES,
    OVERLAP,
    PACKING,
    SCALING,
    SPLIT,
    VOCABULARY,
    WINDOWS,
)
from research.data.texts.chat import ChatConfig
from research.data.tokenizers.tokenizer import write_tokenizer
from research.errors import BudgetReached, UserError
from research.experiment import Experiment, LinearConfig, RunConfig
from research.optimizers import SGD
from research.privacy import accounting
from research.run_folder.pages.html_page import content_of
from research.run_folder.storage.folder import RunFolder
from research.runs.pages.index_page import page_entry
from research.runs.preparation.prepare import prepare
from research.runs.preparation.privacy_guarantee import report_votes
from research.runs.results.evaluate import evaluate
from research.runs.results.export import export
from research.runs.results.figures import plot_runs
from research.runs.storage.guarantee import judge
from research.runs.storage.table import StoredRun
from research.runs.train import resume, train
from tests.releases.stored import without_preparation

X = np.random.default_rng(0).uniform(0, 100, (61, 2)).astype(np.float32)
Y = np.arange(61) % 2
X[0] = 255  # the record that neighboring data sets have, or lack
OWN = {"scaling": "client", "inputs": ("cost",), "classes": ("0", "1")}


def arrays(folder, more, dtype=np.float32, label=0, **settings):
    x, y = X.astype(dtype), np.append(label, Y[1:])
    settings = {"validation": (x[9:17] + 1, y[9:17]), "classes": 2} | settings
    return ArraysConfig((x[1 - more :], y[1 - more :]), batch=8, **settings)


def table(folder, more, **settings):
    rows = [
        f"{X[i, 0]},{'xy'[i % 2] if i else 'z'},{'abc'[i % 3]},{Y[i]}" for i in range(1 - more, 61)
    ]
    (folder / "t.csv").write_text("\n".join(["cost,city,site,ill", *rows]))
    return CSVConfig(str(folder / "t.csv"), "ill", client="site", batch=8, **settings)


def images(folder, more, parts=("",), **settings):
    for i in range(1 - more, 61):
        place = folder / parts[i // 2 % len(parts)] / str(Y[i])
        place.mkdir(parents=True, exist_ok=True)
        Image.new("L", (2, 2), int(X[i, 0])).save(place / f"{i:02}.png")
    return ImageFolderConfig(str(folder), size=2, **settings)


def text(folder, more, **settings):
    for name in "abc":
        lines = [f"{name}{x}" for x in X[1:, 0]]
        lines[9] += "!" * (more and name == "a")
        (folder / f"{name}.txt").write_text("\n".join(lines))
    return TextConfig(str(folder), context=8, **settings)


def tokenizer(folder):
    write_tokenizer(SubwordTokenizer.of_text("public words " * 9, 260), folder)
    return str(folder)


def tokens(folder, more):
    np.insert(np.arange(200, dtype=np.uint16), 50, [7] * more).tofile(folder / "t.bin")
    return TokensConfig((str(folder / "t.bin"),), (), 8, 2, 0.2, tokenizer(folder))


def chat(folder, more):
    turns = [[{"role": role, "content": str(x)} for role in ("user", "assistant")] for x in X[:, 0]]
    (folder / "c.jsonl").write_text(
        "\n".join(json.dumps({"messages": t}) for t in turns[1 - more :])
    )
    return ChatConfig(str(folder / "c.jsonl"), tokenizer(folder), context=128)


def units(data, unit):
    """Returns the contents of all training examples, or of all clients."""
    groups = data.train_clients if unit == "client" else np.arange(len(data.train))[:, None]
    rows = (read_rows(data.train, group) for group in groups)
    return Counter((each["inputs"].tobytes(), each["targets"].tobytes()) for each in rows)


NAMED = {"classes": ("0", "1")}
FOLDERS = {"parts": "abc", "folders_are_clients": True, **NAMED}
FILES = {"files_are_clients": True}


@pytest.mark.parametrize(
    ("kind", "settings", "unit", "couplings"),
    [
        (arrays, {}, "example", []),
        (arrays, {"validation": 0.2}, "example", [SPLIT]),
        (arrays, {"test": 0.2}, "example", [SPLIT]),
        (arrays, {"dtype": np.uint8}, "example", [SCALING]),
        (arrays, {"classes": None, "label": 2}, "example", [CLASSES]),
        (table, {}, "example", [SCALING, CATEGORIES, CLASSES, SPLIT]),
        (table, NAMED, "client", [SCALING, CATEGORIES, SPLIT]),
        (table, OWN, "example", [SCALING, SPLIT]),
        (table, OWN, "client", []),
        (images, {}, "example", [SCALING, CLASSES, SPLIT]),
        (images, {"parts": ("train", "val"), **NAMED}, "example", [SCALING]),
        (images, FOLDERS, "example", [SCALING, SPLIT]),
        (images, FOLDERS, "client", []),
        (text, {}, "example", [OVERLAP]),
        (text, {"tokenizer": "bpe", "vocabulary_size": 260}, "example", [OVERLAP, VOCABULARY]),
        (text, FILES, "example", [WINDOWS]),
        (text, FILES, "client", []),
        (text, {**FILES, "tokenizer": "character"}, "client", [VOCABULARY]),
        (tokens, {}, "example", [WINDOWS]),
        (chat, {}, "example", [PACKING, SPLIT]),
    ],
)
def test_violations_are_named_where_a_record_changes_other_units(
    kind, settings, unit, couplings, tmp_path
):
    found = []
    for more in (0, 1):
        (folder := tmp_path / str(more)).mkdir()
        data = kind(folder, more, **settings).load()
        data = federate(data, Natural()) if unit == "client" else data
        found.append((units(data, unit), data.specification))
    (before, shapes), (after, new_shapes) = found
    is_contained = (after - before).total() <= 1 and shapes == new_shapes
    assert is_contained == (not couplings)
    assert data.privacy_violations(unit) == tuple(coupling.reason for coupling in couplings)


def test_built_in_data_warn_only_if_they_are_scaled_by_their_own_rows():
    assert SCALING.reason in TableConfig().load().privacy_violations("example")
    assert not ImagesConfig().load().privacy_violations("example")
    assert not SyntheticConfig(devices=2).load().privacy_violations("example")


@pytest.mark.usefixtures("fixed_secrets")
def test_every_private_algorithm_knows_its_violations(tmp_path, capsys):
    data = table(tmp_path, 1, **OWN)
    privacy = ClientPrivacy(noise_multiplier=5.0)
    clients = FedAvg(Natural(), 2, "poisson", "uniform", privacy=privacy)
    for algorithm, holds in [
        (DPFTRL(noise_multiplier=5.0, bands=2, canaries=4), False),
        (clients, True),
        (replace(clients, partition=IID(3)), False),  # rows were scaled by other clients' rows
    ]:
        run = prepare(Experiment(model=LinearConfig(), data=data, algorithm=algorithm))
        assert (not run.training.account.violations) == holds
    report_votes(arrays(tmp_path, 1).load(), data.load().files()["data"])
    assert f"ε does not hold, because {SCALING.reason}" in capsys.readouterr().err


def private_run(data, folder, accept=(), **settings):
    run = RunConfig(steps=1, directory=str(folder / "run"), tensorboard=False, accept=accept)
    algorithm = DPSGD(noise_multiplier=5.0, **settings)
    return train(Experiment(model=LinearConfig(), data=data, algorithm=algorithm, run=run))


@without_preparation()  # so that the classes come from the records
def test_the_warning_accompanies_epsilon_everywhere(tmp_path, capsys):
    path = private_run(arrays(tmp_path, 1, classes=None), tmp_path, accept="simulated-privacy")
    warning = f"ε does not hold, because {CLASSES.reason}"
    out, err = capsys.readouterr()
    assert err.count(warning) == 2 and out.count("does not hold") == 2  # at the start and the end
    assert content_of(path / "index.html")["privacy_warning"] == warning
    assert json.loads((path / "metrics.jsonl").read_text())["epsilon_holds"] == 0
    plot_runs([path], "epsilon")
    assert warning in capsys.readouterr().err

    for name in ("guarantee.json", "origins.json", "index.html"):  # as in an early release
        (path / name).unlink()
    assert "may not hold" in page_entry(StoredRun(path))["privacy_warning"]
    resume(path)
    assert warning in capsys.readouterr().err
    assert content_of(path / "index.html")["privacy_warning"] == warning

    # Stating the classes afterwards does not undo the steps that were taken.
    assert evaluate(path, data=arrays(tmp_path, 1))["epsilon_holds"] == 0
    assert warning in capsys.readouterr().out


def test_a_run_whose_epsilon_holds_only_says_that_metrics_are_not_private(tmp_path, capsys):
    path = private_run(arrays(tmp_path, 1), tmp_path)
    output = "".join(capsys.readouterr())
    assert "logged metrics are not private" in output and "spent ε = " in output
    assert "not hold" not in output
    assert content_of(path / "index.html")["privacy_warning"] == ""
    assert "epsilon_holds" not in (path / "metrics.jsonl").read_text()


def verdict(folder):
    return json.loads((folder / "guarantee.json").read_text())


def as_of_version_0_5(path):
    """Gives a run the record of that version, which judged the data only."""
    (path / "guarantee.json").write_text('{"unit": "example", "holds": true, "violations": []}')


def exported(path, step=None):
    folder = tempfile.mkdtemp(dir=path.parent)
    return verdict(export(path, folder, step=step, accept="simulated-privacy"))


@pytest.mark.slow_cases("seed")
@pytest.mark.parametrize(
    ("settings", "reason"),
    [({"seed": 0}, accounting.PUBLIC_SEED), ({"canaries": 4}, accounting.CANARIES)],
    ids=["seed", "canaries"],
)
def test_epsilon_does_not_hold_with_a_public_seed_or_canaries(settings, reason, tmp_path, capsys):
    path = private_run(arrays(tmp_path, 1), tmp_path, accept="simulated-privacy", **settings)
    assert (verdict(path)["holds"], verdict(path)["violations"]) == (False, [reason])
    fix = f"{reason}: in a new run, leave out --algorithm.{min(settings)}"
    assert fix in capsys.readouterr().err

    as_of_version_0_5(path)
    assert reason in page_entry(StoredRun(path))["privacy_warning"]
    assert exported(path)["violations"] == [reason]
    if "seed" in settings:  # secret noise from now on does not hide the first step
        resume(path, lambda e: replace(e, algorithm=replace(e.algorithm, seed=None), run=more(e)))
        assert (verdict(path)["step"], verdict(path)["violations"]) == (2, [reason])


def more(experiment, steps=2):
    return replace(experiment.run, steps=steps)


@pytest.mark.parametrize(
    ("config", "reasons"),
    [
        ({"algorithm": {"privacy": {"seed": 0}}}, (accounting.PUBLIC_SEED,)),
        ({"algorithm": {"privacy": {"seed": None}}, "run": {"seed": 0}}, ()),
        ({"run": {"initialize_from": "."}}, (accounting.PRIVATE_PARENT,)),
        ({"run": {"initialize_from": "gpt2"}}, ()),
    ],
)
def test_the_seed_of_clients_and_a_private_parent_count(config, reasons, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    RunFolder(tmp_path).write("config", config)
    as_of_version_0_5(tmp_path)
    assert judge(RunFolder(tmp_path)) == reasons


@pytest.mark.parametrize("content", ["{", "{}", '{"violations": null}'])
def test_a_damaged_record_never_counts_as_empty(content, tmp_path):
    (tmp_path / "guarantee.json").write_text(content)
    with pytest.raises(UserError, match=r"guarantee\.json"):
        judge(RunFolder(tmp_path), found=())


def stop_early(record):
    return record["step"] == 1


def test_epsilon_does_not_hold_for_a_step_that_held_out_records_chose(tmp_path, capsys):
    # The learning rate of 0 makes all evaluations equal, so that the first one is the best.
    run = RunConfig(str(tmp_path / "run"), 3, evaluate_every=1, keep_best="loss", tensorboard=False)
    data, algorithm = table(tmp_path, 1, **NAMED), DPSGD(noise_multiplier=5.0)
    parts = {"optimizer": SGD(learning_rate=0.0), "run": run, "callbacks": (stop_early,)}
    experiment = Experiment(model=LinearConfig(), data=data, algorithm=algorithm, **parts)
    path = train(experiment, accept="weak-estimates")
    assert "per example, which does not hold" in capsys.readouterr().out
    assert (verdict(path)["step"], verdict(path)["violations"]) == (2, [accounting.STOPPED_EARLY])
    assert exported(path).items() <= verdict(path).items()

    record = (path / "guarantee.json").read_text()
    as_of_version_0_5(path)
    assert accounting.MAYBE_STOPPED_EARLY in page_entry(StoredRun(path))["privacy_warning"]
    (path / "guarantee.json").write_text(record)

    resume(path)  # the last step does not depend on the interruption
    last = json.loads((path / "metrics.jsonl").read_text().splitlines()[-1])
    # The export has no data, and must still count the estimates in the schema.
    expected = {"epsilon": last["epsilon"], "delta": 1e-5, "unit": "example", "step": 3}
    assert exported(path) == expected | {"holds": True, "violations": []}
    assert evaluate(path)["guarantee"] == exported(path) and verdict(path)["holds"]
    assert exported(path, 2)["violations"] == [accounting.STOPPED_EARLY]
    assert exported(path, 1)["violations"] == [accounting.BEST_STEP]  # kept only as the best
    capsys.readouterr()
    for file in (None, tmp_path / "t.csv"):
        result = evaluate(path, file=file, step="best")
        assert result["guarantee"]["violations"] == [accounting.BEST_STEP]
        assert result["epsilon_holds"] == 0
        assert f"does not hold, because {accounting.BEST_STEP}" in capsys.readouterr().err
    assert verdict(path)["holds"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("noise", [None, 5.0], ids=["planned", "stated"])
def test_a_longer_run_plans_its_noise_or_says_how_far_its_budget_reaches(noise, tmp_path, capsys):
    run = RunConfig(str(tmp_path / "run"), 2, tensorboard=False)
    algorithm = DPSGD(epsilon=0.5, noise_multiplier=noise)
    data = arrays(tmp_path, 1)
    path = train(Experiment(model=LinearConfig(), data=data, algorithm=algorithm, run=run))

    def longer(old):
        return replace(old, algorithm=replace(old.algorithm, epsilon=0.6), run=more(old, 60))

    if noise is None:
        resume(path, longer)
        assert verdict(path)["step"] == 60 and 0.594 < verdict(path)["epsilon"] <= 0.6
        return
    with pytest.raises(BudgetReached):
        resume(path, longer)
    assert f"lasts until step {verdict(path)['step']} of 60" in capsys.readouterr().err
