"""Budgets and positions follow from what a run has consumed, and not from its newest settings."""

import json
import shutil
import tempfile
from dataclasses import replace

import numpy as np
import pytest

import research
from research.algorithms import DeepEnsemble, FedAvg
from research.data import IID, ByteTokenizer
from research.data.tokenizers.tokenizer import write_tokenizer
from research.errors import UserError
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.run_folder.storage.ledger import LEDGER, read_entries
from research.run_folder.storage.logs.kept_steps import fetch_chosen
from research.run_folder.storage.memory.snapshot_files import memory_folder, snapshot_folder
from research.runs.preparation.consumed import Consumed
from research.tools.cli.main import main
from tests.laws.run_folders import arrays

X, Y = np.arange(64, dtype=np.float32)[:, None] / 64, np.arange(64) % 2
BASE = research.Experiment(
    model=research.LinearConfig(),
    data=research.ArraysConfig(train=(X, Y), validation=(X + 1, Y), batch=4),
    optimizer=research.SGD(learning_rate=0.1, schedule="constant"),
    run=research.RunConfig(steps=6, log_every=1, keep_every=2, tensorboard=False),
    mesh=research.MeshConfig(data=1),
)


@pytest.fixture(scope="module")
def parent(tmp_path_factory):
    return research.train(BASE, directory=tmp_path_factory.mktemp("consumed") / "parent")


@pytest.fixture
def run(parent, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return research.load(shutil.copytree(parent, tmp_path / "run"))


@pytest.fixture
def as_of_version_7(monkeypatch):
    monkeypatch.setattr("research.runs.migrations.consumed.FIRST_FORMAT", 99)
    return lambda run: (run / "consumed.json").unlink()


def totals(run, unit="examples"):
    return research.step_table(run)[unit].tolist()


# Budgets ------------------------------------------------------------------------------------------


@pytest.mark.slow_cases("True")
@pytest.mark.parametrize("is_old", [False, True])
def test_a_budget_counts_the_batches_that_earlier_steps_had(run, is_old, as_of_version_7):
    """With batches of 32 from step 0, the budget would have ended before the branch begins."""
    if is_old:
        as_of_version_7(run)
    other = research.ArraysConfig(train=(X + 2, Y), validation=(X + 1, Y), batch=32)
    branch = research.branch(run, examples=80, data=other)
    assert totals(branch)[5:] == [24, 56, 88]
    assert totals(research.resume(branch, examples=100, batch=4))[7:] == [88, 92, 96, 100]
    assert research.Stepper(branch.experiment).experiment.run.steps == 100 // 4


def test_a_resume_from_before_a_change_of_the_batch_forgets_the_change(run):
    research.resume(run, batch=8, steps=8)
    research.rewind(run, 2)
    stepper, plain = research.Stepper(run, batch=2, examples=20), research.Stepper(BASE, batch=10)
    assert stepper.experiment.run.steps == 2 + (20 - 8) // 2
    np.testing.assert_array_equal(stepper.next_batch()["inputs"], plain.next_batch()["inputs"][8:])


def test_a_budget_counts_the_members_that_the_mesh_gives_an_ensemble():
    mesh = research.MeshConfig(replica=4, data=1)
    setup = research.prepare(BASE.replace(algorithm=DeepEnsemble(), mesh=mesh, examples=160))
    assert setup.training.setup.steps == setup.experiment.run.steps == 160 // (4 * 4)


@pytest.mark.exhaustive
def test_a_budget_counts_the_rounds_of_a_federated_parent(tmp_path):
    fedavg = FedAvg(partition=IID(num_clients=4), clients_per_round=2)
    run = research.train(BASE, algorithm=fedavg, steps=2, directory=tmp_path / "rounds")
    branch = research.branch(run, algorithm="synchronous", examples=72, directory=tmp_path / "then")
    assert totals(branch) == [32, 64, 68, 72]


# Mixtures -----------------------------------------------------------------------------------------


@pytest.fixture
def mixed(tmp_path, monkeypatch):
    """An experiment on two of three sources. Each sequence begins with two tokens of its own."""
    monkeypatch.chdir(tmp_path)
    write_tokenizer(ByteTokenizer(), tmp_path)
    for source in range(3):
        rows = np.stack([np.full(41, source), np.arange(41)], 1)
        np.save(tmp_path / f"{source}.npy", rows.ravel().astype(np.uint16))
    sources = (f"{tmp_path}/0.npy", f"{tmp_path}/1.npy")
    data = research.TokensConfig(sources, (3, 1), 2, 4, 0.1, str(tmp_path))
    model = research.LSTMConfig(layers=1, width=4)
    return BASE.replace(model=model, data=data, sample_tokens=0)


def sequences(stepper, steps):
    """Returns the source and the number of each sequence in the next steps."""
    batches, rows = stepper._training.batches, np.arange(stepper.experiment.data.batch)
    found = [batches.rows(stepper.steps + n, rows)["inputs"] for n in range(steps)]
    return [*map(tuple, np.concatenate(found).tolist())]


@pytest.mark.exhaustive
def test_no_source_repeats_a_sequence_after_new_weights_a_skip_or_a_new_source(mixed, tmp_path):
    """Each source has 36 sequences. The first two give 18 + 2 + 2 + 4 and 6 + 6 + 6 + 4."""
    seen = sequences(research.Stepper(mixed), 6)
    run = research.train(mixed)
    seen += (second := sequences(research.Stepper(run, weights=(1, 3)), 2))
    run = research.resume(run, weights=(1, 3), steps=8)
    research.rewind(run, skip_batches=1)
    seen += sequences(research.Stepper(run), 1)
    run = research.resume(run, steps=9)
    sources = [f"{tmp_path}/{source}.npy" for source in (2, 1, 0)]
    run = research.branch(run, sources=sources, weights=(1, 1, 1), steps=10)
    seen += (last := sequences(research.Stepper(run), 3))
    assert len({*seen}) == len(seen) == 48
    assert np.bincount([source for source, _ in second]).tolist() == [2, 6]
    assert np.bincount([source for source, _ in last]).tolist() == [4, 4, 4]


@pytest.mark.exhaustive
def test_a_stored_run_keeps_its_batches_and_can_get_new_weights(mixed, as_of_version_7):
    mixed = mixed.replace(weight_schedule={3: (1, 1)})
    whole, run = sequences(research.Stepper(mixed), 12), research.train(mixed)
    recorded = sequences(research.Stepper(run, weights=(1, 2), weight_schedule={}), 6)
    assert sequences(research.Stepper(run), 6) == whole[24:]
    as_of_version_7(run)
    assert sequences(research.Stepper(run), 6) == whole[24:]
    assert sequences(research.Stepper(run, weights=(1, 2), weight_schedule={}), 6) == recorded
    assert not {*recorded} & {*whole[:24]}
    shorter = research.Stepper(run, data={"context": 1}, tokens=60)
    assert shorter.experiment.run.steps == 6 + (60 - 48) // 4


def test_trained_tokens_never_become_validation_data(mixed):
    run, more = research.train(mixed, steps=1), {"data.validation_fraction": 0.4}
    for command in (research.resume, research.branch):
        with pytest.raises(UserError, match=r"--data.validation-fraction is 0.4, but the run has"):
            command(run, steps=2, validation_fraction=0.4)
    with pytest.raises(UserError, match="would move between training and evaluation"):
        research.evaluate(run, more)


def test_a_context_that_joins_other_files_holds_out_other_tokens(mixed, tmp_path, monkeypatch):
    """Each of the three files has 82 tokens. A group needs (context + 2) / 0.1 of them."""
    monkeypatch.setattr("research.data.corpus.config.JOINED_TOKENS", 1)
    data = mixed.replace(sources=(f"{tmp_path}/*.npy",), weights=()).data
    assert [replace(data, context=n).holds_out_like(data) for n in (6, 7)] == [True, False]


@pytest.mark.exhaustive
def test_each_checkpoint_has_the_context_of_its_steps(mixed):
    run = research.resume(research.train(mixed, steps=2), {"data.context": 3}, steps=3)
    assert RunFolder(run.path).read("data")["shape"] == [3]
    for step, context in ((2, 2), (3, 3)):
        model = research.load(run, step).model
        assert model.schema.inputs.context == context
        assert model._functions.specification.shape == (context,)


@pytest.mark.parametrize(
    ("batches", "is_old", "best"), [(1, False, 8), (99, False, 6), (0, True, 6)]
)
def test_only_evaluations_of_the_same_examples_compete(batches, is_old, best, run):
    """No loss can beat that of step 6. The whole split has 16 batches, so 99 change nothing."""
    folder = RunFolder(run.path)
    *earlier, last = folder.metrics.read_text().splitlines()
    unbeatable = json.dumps(json.loads(last) | {"validation_loss": 0.0})
    folder.metrics.write_text("\n".join([*earlier, unbeatable, ""]))
    (folder.path / LEDGER).unlink()  # it has the score that the log had
    if is_old:
        environment = folder.read("environment")
        environment.pop("evaluated", None)
        folder.write("environment", environment)
    research.resume(run, steps=8, evaluate_batches=batches)
    assert fetch_chosen(folder, "best", "loss") == best
    assert research.run_table(run)["validation_step"].tolist() == [best]
    assert 6 in [entry.step for entry in read_entries(folder) if entry.score]


def test_a_missing_record_is_refused_unless_that_is_accepted(run):
    (run / "consumed.json").unlink()
    with pytest.raises(UserError, match="consumed.json is missing.*changed-examples"):
        research.resume(run, steps=8)
    research.resume(run, steps=8, accept="changed-examples")
    assert (run / "consumed.json").exists()


def test_a_damaged_record_is_named(run):
    stored = json.loads((run / "consumed.json").read_text())
    (run / "consumed.json").write_text(json.dumps(stored | {"skips": 3}))
    with pytest.raises(UserError, match=r"consumed\.json is damaged"):
        Consumed.read(RunFolder(run.path), BASE)


# Back to a step -----------------------------------------------------------------------------------


def test_a_rewound_run_skips_batches_with_its_old_command_and_deletes_nothing(run, parent):
    branch, before = research.branch(run, step=2, skip_batches=3), RunFolder(run.path).identity()
    research.rewind(run, 4, skip_batches=9)
    assert main(["rewind", str(run), "--step", "2", "--skip-batches", "3"]) == 0
    assert complete_steps(run / "checkpoints") == [2] and not (run / "outcome.json").exists()
    assert research.run_table(run)["state"].tolist() == ["stopped"]
    after = RunFolder(run.path).identity()
    assert snapshot_folder(before, run, "host") != snapshot_folder(after, run, "host")
    run = research.train(BASE, directory=run.path, if_exists="resume")
    assert list(run.metrics["loss"]) == list(branch.metrics["loss"]) != list(parent.metrics["loss"])
    np.testing.assert_equal(arrays(run, 6), arrays(branch, 6))
    for step in (4, 6):
        [kept] = run.glob(f"checkpoints/abandoned-*/{step}/digests.json")
        assert kept.read_bytes() == (parent / f"checkpoints/{step}/digests.json").read_bytes()
    assert (kept.parents[1] / "metrics.jsonl").read_text() == (parent / "metrics.jsonl").read_text()


def test_a_run_is_rewound_whose_checkpoints_are_on_another_disk(run):
    (run / "sample.txt").write_text("a sample")
    with tempfile.TemporaryDirectory(dir=memory_folder()) as disk:
        (run / "checkpoints").symlink_to(shutil.move(run / "checkpoints", disk))
        research.rewind(run, 2)
        [aside] = (run / "checkpoints").glob("abandoned-*")
        assert (complete_steps(run / "checkpoints"), complete_steps(aside)) == ([2], [4, 6])
        assert (aside / "sample.txt").read_text() == "a sample"
        assert not (run / "sample.txt").exists()
        with pytest.raises(UserError, match=f"--run.initialize-from .*{aside.name}/4 reads it"):
            research.evaluate(run, step=4)


def test_a_refused_rewind_changes_nothing(run, mistake):
    next((run / "checkpoints/2/default/d").iterdir()).write_text("damaged")
    assert "choose one of the steps 2, 4, 6" in mistake("rewind", run, "--step", 3)
    assert "is damaged" in mistake("rewind", run, "--step", 2)
    assert "--run.steps" in mistake("rewind", run, "--step", 4, "--run.steps", 9)
    with RunFolder(run.path).locked():
        assert "in use" in mistake("rewind", run, "--step", 4)
    (run / "releases.json").write_text("{}")
    assert "use `research branch`" in mistake("rewind", run, "--step", 4)
    assert sorted(path.name for path in (run / "checkpoints").iterdir()) == ["2", "4", "6"]
