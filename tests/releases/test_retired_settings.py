"""A stored run opens whole without the settings that kept a fault, and has today's behavior."""

import json

import jax
import numpy as np
import pytest
from flax import nnx
from PIL import Image
from safetensors.numpy import load_file

import research
from research.algorithms import DPFTRL, DPSGD, DiLoCo, FedAvg
from research.data import Dirichlet, read_rows
from research.errors import UserError
from research.hosts.group.log import forget_printed
from research.migrations.retired_settings import may_change_layout, retired_in, without_retired
from research.run_folder.storage.arrays.translation import by_path
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.logs.metrics import read
from research.runs.preparation.pretrained import orbax_weights
from research.runs.preparation.restore import LoadedRun
from research.runs.preparation.saved_experiment import stored_schema
from research.runs.storage.guarantee import judge
from tests.laws.test_sensitivity_from_files import bag_of_words, tokenizer
from tests.releases.stored import contents, edit, unpack, use_one_device

LINE = "now has today's behavior"
CLOSE = {"rel": 1e-4, "abs": 1e-5}  # other processors and versions of XLA round differently
ACCEPT = {"accept": "changed-examples"}
WITHOUT_EPSILON = {"accept": ("changed-examples", "simulated-privacy")}


@pytest.fixture(autouse=True)
def one_device(monkeypatch):
    use_one_device(monkeypatch)
    forget_printed()


def said(capsys):
    return "".join(capsys.readouterr())


# Configs ------------------------------------------------------------------------------------------


def test_a_config_loses_retired_settings_at_any_depth():
    experiment = research.Experiment(
        optimizer=research.LAMB(),
        algorithm=FedAvg(partition=Dirichlet(), server_optimizer=research.Muon()),
    )
    stored = experiment.to_json()
    stored["optimizer"]["norms"] = "arrays"
    stored["algorithm"]["partition"]["sampler"] = "numpy-2.5"
    stored["algorithm"]["server_optimizer"] |= {"find_matrices": "use", "joins_adapters": False}
    stored["data"] |= {"verbatim": False, "legacy_files": False, "strip_cells": False}
    assert research.Experiment.from_json(stored) == experiment
    assert [each.name for each in retired_in(stored, 12)] == ["sampler", "norms"]
    assert retired_in(experiment.to_json(), 12) == []


def test_a_classifier_that_resizes_its_images_is_told_of_their_new_range():
    model = research.models.ImageNetResNetConfig(data_mean=(0.3,), data_deviation=(0.4,))
    stored = research.Experiment(model=model, data=research.ImagesConfig("digits")).to_json()
    assert [each.name for each in retired_in(stored, 12)] == ["overshoots"]
    assert retired_in(stored, 13) == []


def test_a_users_own_fields_stay():
    own = {"type": "mine:Data", "batch": 4, "verbatim": True, "sampler": "auto", "norms": "arrays"}
    assert without_retired({"type": "Experiment", "data": own})["data"] == own
    of_loop = {"type": "own loop", "optimizer": {"type": "LAMB", "norms": "arrays"}}
    assert without_retired(of_loop) == of_loop


def test_no_migration_drops_weights_or_a_ledger():
    config = research.Experiment(algorithm=DiLoCo()).replace(rate_factors={"output": 0}).to_json()
    retired = retired_in(config, 9)
    assert may_change_layout(retired, "replicas.exchange.start.output.kernel")
    for name in ("parameters.output.kernel", "buffers.mean", "ledger.steps", "optimizer.0.mu.w"):
        assert not may_change_layout(retired, name)


def test_clipping_by_layer_may_get_other_bounds_but_keeps_its_noise():
    config = research.Experiment(algorithm=DPSGD()).replace({"pipeline.blocks": "layers"}).to_json()
    retired = retired_in(config, 7)
    assert may_change_layout(retired, "bounds")
    assert not may_change_layout(retired, "past_noise.layers.kernel")


# Other steps --------------------------------------------------------------------------------------


def exhaustive(*values):
    return pytest.param(*values, marks=pytest.mark.exhaustive)


@pytest.mark.parametrize(
    ("release", "name", "words"),
    [
        ("ad0cfcf8", "listed-powersgd", "exchanges find stacked layers"),
        exhaustive("ad0cfcf8", "listed-streaming", "exchanges find stacked layers"),
        exhaustive("ad0cfcf8", "stacked-int8", "exchanges find stacked layers"),
        exhaustive("e7c29854", "scanned-groups", "groups of parameters"),
        exhaustive("e7c29854", "scanned-attack", "noise, clipping"),
        exhaustive("3a5eaf52", "hardest", "gets the whole batch"),
        exhaustive("095557ba", "mup", "summed products"),
        exhaustive("30fb2d6", "csv", "values in tables"),
    ],
)
def test_a_run_loads_exports_branches_and_continues(release, name, words, tmp_path, capsys):
    expected, run = unpack(release, tmp_path)[name], tmp_path / "runs" / name
    files = contents(run)
    stored = orbax_weights(run / "checkpoints" / "2")
    state = by_path(LoadedRun(RunFolder(run)).state)
    kept = {name: state[name] for name in state if stored.shapes.get(name) == state[name].shape}
    in_files = stored.read(kept)
    for array, values in kept.items():
        np.testing.assert_array_equal(values, in_files[array])
    assert all(array in kept for array in stored.shapes if array.startswith("parameters."))

    research.export(run, tmp_path / "export", format="safetensors")
    exported = [load_file(file) for file in (tmp_path / "export").glob("*.safetensors")]
    weights = jax.tree.leaves(nnx.state(research.load(run).module, nnx.Param))
    total = sum(np.abs(array).sum() for arrays in exported for array in arrays.values())
    assert total == pytest.approx(sum(np.abs(array).sum() for array in weights), **CLOSE)

    capsys.readouterr()
    branch = research.branch(run, steps=5, directory=str(tmp_path / "branch"))
    assert words in said(capsys)
    assert files.items() <= contents(run).items()
    losses = research.resume(run, steps=5).metrics["loss"].tolist()
    assert said(capsys).count(LINE) == 1
    assert losses == pytest.approx(branch.metrics["loss"].tolist(), **CLOSE)
    assert losses[:2] == pytest.approx(expected["losses"][:2], **CLOSE)
    assert RunFolder(run).retired_at(2) and not RunFolder(run).retired_at(5)


def test_an_exchange_sends_what_that_of_a_new_run_sends(tmp_path, capsys):
    """Version 0.6 took the matrices in a list `blocks` for stacks of vectors, and sent them all."""
    unpack("ad0cfcf8", tmp_path / "old")
    unpack("9f5cc391", tmp_path / "new")
    old, new = (tmp_path / each / "runs/listed-powersgd" for each in ("old", "new"))
    sent = research.resume(old, steps=3).metrics["bytes_sent"].tolist()
    assert sent[1] > sent[2] == read(new / "metrics.jsonl")[-1]["bytes_sent"]
    assert "begin as in a new run" in said(capsys)
    state = by_path(LoadedRun(RunFolder(old)).state)
    assert all(np.any(state[name]) for name in state if "exchange" in name and "kernel" in name)


@pytest.mark.exhaustive
def test_a_loss_that_compares_examples_gets_the_whole_batch(tmp_path, capsys):
    expected, run = unpack("3a5eaf52", tmp_path)["hardest"], tmp_path / "runs/hardest"
    loss = research.evaluate(run)["loss"]
    assert LINE in said(capsys)
    assert loss == pytest.approx(research.evaluate(run, {"microbatches": 1})["loss"], **CLOSE)
    whole = research.Stepper(run, steps=3, microbatches=1).step()["loss"]
    assert whole != pytest.approx(expected["losses"][2], **CLOSE)
    assert research.resume(run, steps=3).metrics["loss"][2] == pytest.approx(whole, **CLOSE)


def test_a_run_that_sent_frozen_parameters_keeps_the_rest_of_its_state(
    tmp_path, monkeypatch, capsys
):
    experiment = research.Experiment(
        model=research.MLPConfig(widths=(7,)),
        data=research.ImagesConfig(name="digits", batch=8),
        optimizer=research.SGD(0.1, "constant", clip=None, rate_factors={"hidden": 0}),
        algorithm=DiLoCo(replicas=2, period=2),
        run=research.RunConfig(steps=6, log_every=1, keep_every=3, tensorboard=False),
    )
    with monkeypatch.context() as patch:
        patch.setattr(DiLoCo, "_sends_everything", lambda self: True)
        expected = research.train(experiment, directory=str(tmp_path / "run")).metrics["loss"]
    run = tmp_path / "run"
    with pytest.raises(UserError, match="belongs to another model"):  # nothing explains the state
        LoadedRun(RunFolder(run))
    edit(run / "config.json", lambda config: config["algorithm"].update(sends_frozen=True))
    branch = research.branch(run, step=3, directory=str(tmp_path / "branch"))
    assert "frozen parameters are not sent" in said(capsys)
    assert branch.metrics["loss"].tolist() == pytest.approx(expected.tolist(), **CLOSE)
    assert "sends_frozen" not in (branch.path / "config.json").read_text()
    assert LoadedRun(RunFolder(branch.path), step=3).step == 3  # it still has the old layout


# Other examples -----------------------------------------------------------------------------------

NOTES = [{"name": f"Patient {n}", "text": f"note {n} about a cough"} for n in range(60)]
BY_LINE = {"tokenizer": "byte", "unit": "line", "accept": "leaked-validation"}
"""Settings of a private run, whose examples of 8 bytes recur in all lines."""


def verbatim_run(folder, **settings):
    """Returns a run that has read JSON Lines as a plain text, as those up to version 0.10 did."""
    lines = "".join(json.dumps(note) + "\n" for note in NOTES)
    for name in ("notes.txt", "notes.jsonl"):
        (folder / name).write_text(lines)
    experiment = research.Experiment(
        model=research.LSTMConfig(width=8, layers=1),
        data=research.TextConfig(str(folder / "notes.txt"), "character", context=8, batch=4),
        run=research.RunConfig(steps=2, log_every=1, evaluate_batches=1, tensorboard=False),
    )
    run = research.train(experiment.replace(**settings), directory=str(folder / "run")).path
    old = {"source": str(folder / "notes.jsonl"), "verbatim": True}
    edit(run / "config.json", lambda config: config["data"].update(old))
    return run


def test_other_examples_need_the_users_acceptance(tmp_path, capsys):
    run = verbatim_run(tmp_path)
    characters = sorted({*(tmp_path / "notes.txt").read_text()})
    files = contents(run)
    with pytest.raises(UserError, match="only the documents are read.*accept changed-examples"):
        research.resume(run, steps=3)
    assert contents(run) == files
    with pytest.raises(UserError, match="give this run other examples.*accept changed-examples"):
        research.evaluate(run)
    assert research.evaluate(run, ACCEPT)["risks"][0]["name"] == "changed-examples"

    resumed = research.resume(run, steps=3, **ACCEPT)
    data = resumed.experiment.data.load()
    tokens = read_rows(data.train, [0, 8])["inputs"].ravel()
    assert "".join(characters[token] for token in tokens) == "note 0 about a c"
    assert "changed-examples" in (run / "risks.json").read_text()
    assert research.evaluate(run)["step"] == 3

    with (tmp_path / "notes.jsonl").open("a") as file:
        file.write('{"text": "a note"}\n')
    with pytest.raises(UserError, match="changed since"):  # the acceptance covers no later edit
        research.resume(run, steps=4, **ACCEPT)


def test_short_files_that_a_run_left_out_need_the_users_acceptance(tmp_path):
    unpack("df62713a", tmp_path)
    run = tmp_path / "runs/short-files"
    with pytest.raises(UserError, match="files of tokens are joined.*accept changed-examples"):
        research.resume(run, steps=3)
    assert len(research.resume(run, steps=3, **ACCEPT).metrics["loss"]) == 3


@pytest.mark.parametrize(("release", "name"), [("3891d6e", "dp-sgd"), ("2c258d5", "private-text")])
def test_an_unprepared_private_run_keeps_its_model_and_its_ledger(release, name, tmp_path):
    expected, run = unpack(release, tmp_path)[name], tmp_path / "runs" / name
    encoding = stored_schema(RunFolder(run)).to_json()["inputs"]
    with pytest.raises(UserError, match="no unit changes another one.*accept changed-examples"):
        research.resume(run, steps=3)
    metrics = research.resume(run, steps=3, **WITHOUT_EPSILON).metrics
    assert metrics["loss"][:2] == pytest.approx(expected["losses"][:2], **CLOSE)
    assert metrics["epsilon"][2] > expected["evaluation"]["epsilon"]
    if name == "dp-sgd":
        columns = stored_schema(RunFolder(run)).to_json()["inputs"]["columns"]
        assert [each | {"origin": ""} for each in columns] == [
            each | {"origin": ""} for each in encoding["columns"]
        ]
    assert judge(RunFolder(run), found=()), "today's data cannot mend the earlier steps"
    assert len(research.resume(run, steps=4).metrics["loss"]) == 4


def test_a_setting_that_is_retired_after_a_resume_joins_the_earlier_ones(tmp_path):
    config = research.Experiment(data=research.TextConfig(), algorithm=DPSGD()).to_json()
    config["algorithm"]["private_preparation"] = False
    folder = RunFolder(tmp_path)
    folder.write("config", config)
    folder.write("retired", {"last_step": 2, "settings": [["norms", 7]]})
    assert [each.name for each in folder.retired_at(4)] == ["private_preparation"]
    folder.end_retired(4)
    assert {each.name for each in folder.retired_at(2)} == {"norms", "private_preparation"}
    assert not folder.retired_at(5) and not folder.retired_in_config()


def test_copies_of_images_that_a_run_has_parted_need_the_users_acceptance(tmp_path, monkeypatch):
    for number in range(40):
        (folder := tmp_path / "photos" / "ab"[number % 2]).mkdir(parents=True, exist_ok=True)
        Image.new("L", (2, 2), number // 4).save(folder / f"{number}.png")
    data = research.ImageFolderConfig(str(tmp_path / "photos"), size=2, batch=4)
    experiment = research.Experiment(research.LinearConfig(), data)
    with monkeypatch.context() as earlier:
        earlier.setattr("research.data.images.folders.Images.originals", {})
        run = research.train(experiment.replace(steps=1, directory=tmp_path / "run"))
    with pytest.raises(UserError, match="copies of an image stay in one split.*changed-examples"):
        research.resume(run, steps=2)
    assert len(research.resume(run, steps=2, **ACCEPT).metrics["loss"]) == 2


def test_copies_of_texts_that_a_run_has_parted_need_the_users_acceptance(tmp_path, monkeypatch):
    rows = [f"at {np.sin(number % 30):.9f},{number % 2}" for number in range(60)]
    (tmp_path / "t.csv").write_text("\n".join(["text,y", *rows]))
    settings = {"tokenizer": tokenizer(tmp_path), "context": 24, "batch": 4}
    data = research.LabeledTextConfig(str(tmp_path / "t.csv"), "y", ("text",), **settings)
    experiment = research.Experiment(bag_of_words, data).replace(accept="leaked-validation")
    with monkeypatch.context() as earlier:
        earlier.setattr("research.data.splits.originals_of", lambda rows: np.arange(len(rows[0])))
        run = research.train(experiment.replace(steps=1, directory=tmp_path / "run"))
    with pytest.raises(UserError, match="copies of a text stay in one split.*changed-examples"):
        research.resume(run, steps=2)
    assert len(research.resume(run, steps=2, **ACCEPT).metrics["loss"]) == 2


def test_a_table_of_format_12_keeps_its_row_numbers(tmp_path, monkeypatch):
    table = tmp_path / "table.csv"
    table.write_text("ID,x,y\n" + "".join(f"{n},{np.sin(n)},{np.cos(7 * n)}\n" for n in range(60)))
    experiment = research.Experiment(
        model=research.MLPConfig(widths=()),
        data=research.CSVConfig(str(table), target="y", batch=4),
        run=research.RunConfig(steps=1, tensorboard=False),
    )
    with monkeypatch.context() as earlier:
        earlier.setattr("research.data.tables.config.without_row_numbers", lambda rows, _: rows)
        run = research.train(experiment, directory=str(tmp_path / "run")).path
    edit(run / "format.json", lambda content: content.update(format=12))
    with pytest.raises(UserError, match="row numbers.*accept changed-examples"):
        research.resume(run, steps=2)
    resumed = research.resume(run, steps=2, **ACCEPT)
    assert resumed.experiment.data.load().columns == ("ID", "x")


def test_a_stored_run_keeps_the_column_that_names_its_rows(tmp_path, monkeypatch):
    table = tmp_path / "table.csv"
    rows = (f"s-{n}-a,{np.sin(n)},{np.cos(7 * n)}\n" for n in range(30))
    table.write_text("sample,x,y\n" + "".join(rows))
    experiment = research.Experiment(
        model=research.MLPConfig(widths=()),
        data=research.CSVConfig(str(table), target="y", batch=4),
        run=research.RunConfig(steps=1, tensorboard=False),
    )
    with monkeypatch.context() as earlier:
        earlier.setattr("research.data.tables.config.without_row_numbers", lambda rows, _: rows)
        run = research.train(experiment, directory=str(tmp_path / "run")).path
    with pytest.raises(UserError, match="only names the rows.*accept changed-examples"):
        research.resume(run, steps=2)
    resumed = research.resume(run, steps=2, **ACCEPT)
    assert len(resumed.experiment.data.load().columns) == 24 + 1  # the training rows, and x


def test_the_source_of_another_python_can_be_accepted(tmp_path):
    experiment = research.Experiment(
        model=research.LSTMConfig(width=8, layers=1),
        data=research.TextConfig("python_stdlib", context=8, batch=4),
        run=research.RunConfig(steps=0, tensorboard=False),
    )
    run = research.train(experiment, directory=str(tmp_path / "run")).path
    edit(run / "data.json", lambda content: content.update(digest="0" * 64))
    with pytest.raises(UserError, match="changed since"):
        research.resume(run, steps=1, **ACCEPT)
    edit(run / "environment.json", lambda content: content["versions"].update(python="3.12.1"))
    with pytest.raises(UserError, match="was that of 3.12.1.*accept changed-examples"):
        research.resume(run, steps=1)


@pytest.mark.exhaustive
def test_edited_files_are_not_blamed_on_the_readers(tmp_path):
    run = verbatim_run(tmp_path)
    (tmp_path / "notes.jsonl").write_text('{"text": "another note"}\n' * 60)
    with pytest.raises(UserError, match="changed since"):
        research.resume(run, steps=3, **ACCEPT)


@pytest.mark.exhaustive
@pytest.mark.usefixtures("fixed_secrets")
def test_epsilon_counts_the_steps_on_the_earlier_examples(tmp_path):
    private = DPSGD(noise_multiplier=2.0, epsilon=50.0)
    run = verbatim_run(tmp_path, algorithm=private, **BY_LINE)
    assert RunFolder(run).read("guarantee")["holds"]
    epsilons = research.resume(run, steps=3, **WITHOUT_EPSILON).metrics["epsilon"].tolist()
    assert epsilons[2] > epsilons[1]
    assert not RunFolder(run).read("guarantee")["holds"]
    assert "same unit of privacy" in (run / "guarantee.json").read_text()


@pytest.mark.exhaustive
def test_correlated_noise_refuses_other_examples(tmp_path):
    private = DPFTRL(noise_multiplier=9.0, bands=2, epsilon=50.0)
    run = verbatim_run(tmp_path, algorithm=private, **BY_LINE)
    with pytest.raises(UserError, match="its noise protects only its earlier examples"):
        research.resume(run, steps=3, **ACCEPT)


@pytest.mark.exhaustive
def test_other_dirichlet_clients_need_the_users_acceptance(tmp_path, monkeypatch):
    experiment = research.Experiment(
        model=research.LinearConfig(),
        data=research.ImagesConfig(name="digits", batch=8),
        algorithm=FedAvg(partition=Dirichlet(num_clients=8), clients_per_round=2, local_steps=1),
        run=research.RunConfig(steps=1, tensorboard=False, directory=str(tmp_path / "run")),
    )
    with monkeypatch.context() as patch:
        patch.setattr(Dirichlet, "_multinomial", lambda _, random, n, q: random.multinomial(n, q))
        patch.setattr("research.data.federated.partition.equal_sizes", reversed_sizes)
        run = research.train(experiment).path
    old = {"sampler": "numpy-2.5"}
    edit(run / "config.json", lambda config: config["algorithm"]["partition"].update(old))
    with pytest.raises(UserError, match="Dirichlet clients.*accept changed-examples"):
        research.resume(run, steps=2)
    research.resume(run, steps=2, **ACCEPT)
    today = research.prepare(experiment).data.train_clients.digest
    assert RunFolder(run).read("clients")["train"]["digest"] == today


def reversed_sizes(total, count):
    """Gives other clients the remainder, so that they differ with every version of NumPy."""
    return np.array([len(part) for part in np.array_split(np.arange(total), count)])[::-1]


def test_fields_that_an_old_reader_ignored_need_the_users_acceptance(tmp_path):
    """The digest of a chat covers its file, which has not changed."""
    unpack("df62713a", tmp_path)
    run, chat = tmp_path / "runs/chat", tmp_path / "chat.jsonl"
    rows = [json.loads(line) | {"weight": 1} for line in chat.read_text().splitlines()]
    chat.write_text("".join(json.dumps(row) + "\n" for row in rows))
    digest = research.Experiment.from_json(RunFolder(run).read("config")).data.load().digest
    edit(run / "data.json", lambda data: data.update(digest=digest))
    with pytest.raises(UserError, match="files and their fields.*accept changed-examples"):
        research.resume(run, steps=3)
