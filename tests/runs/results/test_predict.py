"""From raw records to names and units: `predict`, `evaluate` on a new file, and `export`."""

import gc
import io
import json
import subprocess
import sys
from dataclasses import dataclass

import jax
import numpy as np
import optax
import pandas as pd
import pytest
from flax import nnx
from PIL import Image
from safetensors.numpy import load_file
from scipy import special, stats
from sklearn import datasets, metrics

import research
from research import Adam, CSVConfig, Experiment, ImageFolderConfig, MLPConfig, RunConfig
from research.algorithms import DPSGD, BatchEnsemble, DeepEnsemble, DiLoCo, FedAvg, FedPer
from research.data import Natural, own_dataset
from research.errors import UserError
from research.run_folder.pages.html_page import content_of
from research.runs.results.export import export
from research.runs.results.predictions import Predictions, write_csv
from research.tools.cli.main import main


def payments(rows, seed):
    """Fraud is a large amount, and far from the scale of 1. The fee is 2 % of the amount."""
    rng = np.random.default_rng(seed)
    amount = rng.normal(5000, 100, rows).round(2)
    return pd.DataFrame(
        {
            "id": [f"{i:05}" for i in range(rows)],
            "amount": amount,
            "shop": rng.choice(["=web", "store"], rows),
            "fee": (amount * 0.02).round(4),
            "kind": np.where(amount + rng.normal(0, 20, rows) > 5100, "=fraud", "honest"),
        }
    )


def trained(folder, steps=100, model=None, data=None, **parts):
    """Returns a run whose training file is gone."""
    payments(600, 0).to_csv(folder / "train.csv", index=False)
    settings = {"target": "kind", "inputs": ("amount", "shop"), **(data or {})}
    experiment = Experiment(
        model=model or MLPConfig(widths=(8,)),
        data=CSVConfig(path=str(folder / "train.csv"), **settings),
        run=RunConfig(steps=steps, directory=str(folder / "run"), tensorboard=False),
        **{"optimizer": Adam(learning_rate=0.05), **parts},
    )
    run = research.train(experiment)
    (folder / "train.csv").rename(folder / "moved.csv")
    return run


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return trained(tmp_path_factory.mktemp("classes"))


@pytest.fixture(scope="module")
def loaded(run):
    return research.load(run)


@pytest.fixture
def new(tmp_path):
    payments(300, 1).to_csv(tmp_path / "new.csv", index=False)
    return tmp_path / "new.csv"


def test_raw_rows_get_their_class_names_in_every_form(loaded, new):
    frame = payments(300, 1)
    predictions = loaded.predict(new)
    assert (predictions["prediction"] == frame.kind).mean() > 0.93  # the noise allows 0.96
    assert list(pd.DataFrame(predictions)) == [
        "prediction",
        "probability_=fraud",
        "probability_honest",
    ]
    frame.to_parquet(new.with_suffix(".parquet"))
    frame.iloc[:, ::-1].to_csv(new, sep=";", decimal=",", index=False)
    for records in (frame, frame.to_dict("records"), new.with_suffix(".parquet"), new):
        np.testing.assert_array_equal(
            loaded.predict(records).probabilities, predictions.probabilities
        )


@pytest.mark.slow_cases("flags", "codes")
@pytest.mark.parametrize(
    "labels", [(-1, 1), (False, True), ("01", "02")], ids=["numbers", "flags", "codes"]
)
def test_a_predicted_class_compares_equal_to_its_label(labels, tmp_path):
    frame = payments(100, 0)
    frame["kind"] = np.where(frame.amount > 5000, *labels)
    frame.to_parquet(tmp_path / "train.parquet")
    data = CSVConfig(path=str(tmp_path / "train.parquet"), target="kind", inputs=("amount",))
    experiment = Experiment(
        model=research.LinearConfig(), data=data, optimizer=Adam(learning_rate=0.1)
    )
    run = research.train(experiment, steps=20, directory=str(tmp_path / "run"), tensorboard=False)
    predicted = run.predict({"amount": [5300.0, 4700.0]})["prediction"]
    assert metrics.accuracy_score(labels, predicted) == 1
    predicted = run.predict({"amount": [5300.0, None]}, missing="drop")["prediction"]
    assert predicted.tolist() == [labels[0], None]


def test_missing_and_unknown_values_are_never_replaced_in_silence(loaded):
    rows = {"amount": [5300.0, None, 4900.0], "shop": ["store", "store", "kiosk"]}
    with pytest.raises(UserError, match="`amount` has no value.*--missing fill"):
        loaded.predict(rows)
    with pytest.raises(UserError, match="`shop` has 'kiosk', which is no known.*--missing fill"):
        loaded.predict(rows | {"amount": [5300.0] * 3})
    predictions = loaded.predict(rows, missing="drop")
    assert predictions["prediction"].tolist() == ["=fraud", None, None]
    assert "1 in `amount`, 1 in `shop`" in predictions.notes[0]
    filled = loaded.predict({"amount": [4900.0] * 2, "shop": ["kiosk", None]}, missing="fill")
    np.testing.assert_array_equal(*filled.probabilities)
    assert "'kiosk'" in filled.notes[1]
    with pytest.raises(UserError, match="no column `amount`.*Amount"):
        loaded.predict({"Amount": [1.0], "shop": ["store"]})


def test_the_command_writes_csv_in_chunks(run, loaded, new, capsys, monkeypatch):
    monkeypatch.setattr("research.data.new_records.MAX_ROWS", 128)
    assert main(["predict", str(run), str(new), "--keep", "id"]) == 0
    written = pd.read_csv(io.StringIO(capsys.readouterr().out), dtype={"id": str})
    assert written.id.tolist() == payments(300, 1).id.tolist()
    assert set(written.prediction) == {"'=fraud", "honest"}  # no formula for a spreadsheet
    expected = loaded.predict(new)["probability_honest"]
    np.testing.assert_allclose(written.probability_honest, expected, rtol=1e-4)  # 6 digits


def test_an_empty_row_does_not_count_as_a_prediction(run, tmp_path, capsys):
    (new := tmp_path / "new.csv").write_text("amount,shop\n5300,store\n4900,kiosk\n")
    options = ["--missing", "drop", "--to", str(tmp_path / "predictions.csv")]
    assert main(["predict", str(run), str(new), *options]) == 0
    assert "wrote 1 prediction" in "".join(capsys.readouterr())


def test_a_carriage_return_begins_no_row_with_a_formula():
    file = io.StringIO()
    write_csv([Predictions(id=np.array(["a\r=1+1"], object), prediction=np.array([1.5]))], file)
    assert file.getvalue() == 'id,prediction\n"a\r=1+1",1.5\n'


def test_a_new_file_gets_the_scores_of_scikit_learn(run, loaded, new, capsys):
    assert main(["evaluate", str(run), str(new)]) == 0
    result = json.loads((run / "evaluation-new.csv.json").read_text())
    truth, predictions = payments(300, 1).kind, loaded.predict(new)
    is_fraud, scores = truth == "=fraud", predictions["probability_=fraud"]
    predicted = predictions["prediction"]
    expected = {
        "auroc": metrics.roc_auc_score(is_fraud, scores),
        "average_precision": metrics.average_precision_score(is_fraud, scores),
        "recall": metrics.recall_score(truth, predicted, pos_label="=fraud"),
        "accuracy": metrics.accuracy_score(truth, predicted),
        "majority_accuracy": 1 - is_fraud.mean(),
        "loss": metrics.log_loss(is_fraud, scores),
    }
    assert {name: result[name] for name in expected} == pytest.approx(expected, rel=1e-4)
    confusion = metrics.confusion_matrix(truth, predicted).tolist()
    assert result["classification"]["confusion"] == confusion
    assert "baseline, always `honest`" in capsys.readouterr().out
    assert content_of(run / "index.html")["new_files"] == [result]


PREDICT_WITHOUT_RESEARCH = """
import csv, json, sys
import jax, numpy as np
from safetensors.numpy import load_file

folder, file = sys.argv[1:]
columns = json.load(open(f"{folder}/schema.json"))["inputs"]["columns"]
def features(row):
    for c in columns:
        if c["kind"] == "number":
            yield (float(row[c["name"]]) - c["mean"]) / c["deviation"]
        else:
            yield from (row[c["name"]] == name for name in c["categories"])
inputs = np.array([list(features(row)) for row in csv.DictReader(open(file))], np.float32)
function = jax.export.deserialize(bytearray(open(f"{folder}/function.jax", "rb").read()))
results = function.call(load_file(f"{folder}/weights.safetensors"), inputs)
assert not {"research", "flax"} & set(sys.modules)
print(json.dumps({name: values.tolist() for name, values in results.items()}))
"""


def test_predictions_under_the_name_of_another_format_are_refused(run, new, tmp_path, mistake):
    assert "would be plain CSV" in mistake("predict", run, new, "--to", tmp_path / "result.XLSX")


def test_an_export_predicts_without_this_package(run, loaded, new, tmp_path):
    assert main(["export", str(run), "--to", str(tmp_path / "model")]) == 0
    command = [sys.executable, "-I", "-c", PREDICT_WITHOUT_RESEARCH, tmp_path / "model", new]
    printed = subprocess.run(command, capture_output=True, text=True, check=True, cwd=tmp_path)
    expected = loaded.predict(new).probabilities
    np.testing.assert_allclose(json.loads(printed.stdout)["probabilities"], expected, atol=1e-5)


def exported_results(run, folder, source):
    import jax
    from safetensors.numpy import load_file

    export(run, folder)
    [chunk] = research.load(run).model.records().chunks(source)
    function = jax.export.deserialize(bytearray((folder / "function.jax").read_bytes()))
    return function.call(load_file(folder / "weights.safetensors"), chunk.inputs)


@pytest.mark.exhaustive
def test_an_ensemble_predicts_values_in_their_unit_with_a_deviation(tmp_path, new):
    run = trained(tmp_path, data={"target": "fee"}, algorithm=DeepEnsemble(members=2))
    predictions, truth = research.load(run).predict(new), payments(300, 1).fee
    error = metrics.root_mean_squared_error(truth, predictions["prediction"])
    assert error < 0.1 * truth.std()
    assert research.evaluate(run, file=new)["rmse"] == pytest.approx(error, rel=1e-4)
    results = exported_results(run, tmp_path / "model", new)
    np.testing.assert_allclose(results["values"][:, 0], predictions["prediction"], rtol=1e-5)
    assert predictions["deviation"].max() > 0
    np.testing.assert_allclose(results["deviation"][:, 0], predictions["deviation"], atol=1e-4)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "algorithm",
    [
        DeepEnsemble(members=3),
        BatchEnsemble(members=2),
        DiLoCo(replicas=2, period=5),
        FedAvg(clients_per_round=2, partition=Natural()),
        DPSGD(noise_multiplier=1.0),
    ],
    ids=lambda algorithm: type(algorithm).__name__,
)
def test_every_family_predicts_and_exports(tmp_path, new, algorithm):
    data = {"inputs": ("amount",), "client": "shop"}
    if isinstance(algorithm, FedAvg):
        data |= {"scaling": "client", "classes": ("honest", "=fraud")}
    run = trained(tmp_path, 60, data=data, algorithm=algorithm)
    model = research.load(run).model
    predictions = model.predict(new)
    assert (
        metrics.roc_auc_score(payments(300, 1).kind == "honest", predictions["probability_honest"])
        > 0.95
    )
    results = exported_results(run, tmp_path / "model", new)
    np.testing.assert_allclose(results["probabilities"], predictions.probabilities, atol=1e-5)
    if model.is_ensemble:
        [chunk] = model.records().chunks(new)
        members = special.softmax([module(chunk.inputs) for module in model.modules], axis=-1)
        total = stats.entropy(members.mean(axis=0), axis=-1)
        np.testing.assert_allclose(predictions["entropy"], total, atol=1e-5)
        information = total - stats.entropy(members, axis=-1).mean(axis=0)
        np.testing.assert_allclose(predictions["disagreement"], information, atol=1e-5)


@pytest.mark.exhaustive
def test_images_as_files_as_pillow_images_and_as_arrays(tmp_path):
    rng = np.random.default_rng(0)
    for split, count in (("photos", 20), ("new", 3)):
        for name, level in (("dark", 100), ("light", 120)):
            (tmp_path / split / name).mkdir(parents=True)
            for number in range(count):
                pixels = rng.integers(level - 5, level + 5, (12, 10, 3), np.uint8)
                Image.fromarray(pixels).save(tmp_path / split / name / f"{number}.png")
    run = research.train(
        Experiment(
            model=MLPConfig(widths=(4,)),
            data=ImageFolderConfig(path=str(tmp_path / "photos"), size=4, batch=16),
            optimizer=Adam(learning_rate=0.02),
            run=RunConfig(steps=30, directory=str(tmp_path / "run"), tensorboard=False),
        )
    )
    assert research.evaluate(run)["auroc"] == 1
    (tmp_path / "photos").rename(tmp_path / "gone")
    loaded = research.load(run)
    predictions = loaded.predict(tmp_path / "new")
    assert predictions["prediction"].tolist() == 3 * ["dark"] + 3 * ["light"]
    arrays = np.stack([np.asarray(Image.open(file)) for file in predictions["file"]])
    for records in (arrays, [Image.fromarray(array) for array in arrays]):
        np.testing.assert_array_equal(
            loaded.predict(records).probabilities, predictions.probabilities
        )
    with pytest.raises(UserError, match="from 0 .black. to 255"):
        loaded.predict(arrays / 255)
    assert research.evaluate(run, file=tmp_path / "new")["accuracy"] == 1


def test_the_command_data_writes_a_schema_that_a_run_keeps(tmp_path, new, capsys):
    config, schema = tmp_path / "config.py", tmp_path / "schema.json"
    config.write_text(
        "from research import *\n"
        f"experiment = Experiment(model=LinearConfig(), data=CSVConfig(path={str(new)!r}))\n"
    )
    options = ["--data.target", "kind", "--data.ignore", "id", "fee", "--to", str(schema)]
    assert main(["data", str(config), *options]) == 0
    assert "shop, inferred: =web (" in capsys.readouterr().out
    options = ["--data.schema", str(schema), "--run.directory", str(tmp_path / "run")]
    assert main(["train", str(config), *options, "--run.steps", "1"]) == 0
    assert "classes     2 of `kind`: =fraud (" in capsys.readouterr().out
    schema.unlink()
    assert "auroc" in research.evaluate(tmp_path / "run")


class WithPenalty(nnx.Module):
    """Needs the size of its batch as a number, and returns a scalar beside its logits."""

    def __init__(self, rngs):
        self.linear, self.norm = nnx.Linear(3, 2, rngs=rngs), nnx.BatchNorm(2, rngs=rngs)

    def __call__(self, x):
        return {"logits": self.norm(self.linear(x.reshape(len(x), -1))), "penalty": x.sum() * 0}


@dataclass(frozen=True)
class WithPenaltyConfig:
    def build(self, specification, rngs):
        return WithPenalty(rngs)


def penalized(outputs, batch):
    losses = optax.softmax_cross_entropy_with_integer_labels(outputs["logits"], batch["targets"])
    total = (losses + 0 * batch["inputs"][:, 0]).sum()
    return total + outputs["penalty"], len(losses), {}


@pytest.mark.exhaustive
def test_other_outputs_of_an_own_model_stay_as_they_are(tmp_path, new):
    run = trained(tmp_path, 3, WithPenaltyConfig(), loss=penalized)
    predictions = research.load(run).predict(new)
    assert list(predictions) == ["output_logits"]
    logits, is_honest = predictions["output_logits"], payments(300, 1).kind == "honest"
    expected = metrics.log_loss(is_honest, special.softmax(logits, axis=1))
    assert research.evaluate(run, file=new)["loss"] == pytest.approx(expected, rel=1e-4)
    results = exported_results(run, tmp_path / "model", new)
    np.testing.assert_allclose(results["outputs"]["logits"], logits, atol=1e-5)


def test_an_empty_row_shifts_no_prediction(loaded, tmp_path):
    file = tmp_path / "rows.csv"
    file.write_text("amount,shop\n5000,store\n,\n5300,store\n")
    with pytest.raises(UserError, match="all cells of line 3 are empty"):
        loaded.predict(file)
    file.write_text("amount,shop\n5000,store\n\n5300,store\n,\n")
    assert len(loaded.predict(file)["prediction"]) == 2


def test_two_files_of_one_name_keep_their_scores(run, tmp_path):
    for rows in (20, 30, 20):
        (tmp_path / str(rows)).mkdir(exist_ok=True)
        payments(rows, 1).to_csv(tmp_path / f"{rows}/same.csv", index=False)
        assert main(["evaluate", str(run), str(tmp_path / f"{rows}/same.csv")]) == 0
    stored = sorted(run.glob("evaluation-*same.csv.json"))
    assert [json.loads(file.read_text())["examples"] for file in stored] == [30, 20]
    for file in stored:  # other tests share this run
        file.unlink()


@pytest.mark.exhaustive
def test_a_server_without_a_trained_head_predicts_nothing(tmp_path, new):
    run = trained(tmp_path, steps=1, algorithm=FedPer(clients_per_round=2))
    with pytest.raises(UserError, match="fedper trains only the clients' own models"):
        research.load(run).predict(new)
    with pytest.raises(UserError, match="fedper trains only the clients' own models"):
        export(run, tmp_path / "model")
    assert not (tmp_path / "model").exists()


def shrunk(example, generator):
    inputs, target = example
    return inputs / 50 - 1, target


def test_new_records_get_the_transform_of_held_out_examples(tmp_path):
    x = np.random.default_rng(0).uniform(0, 100, (60, 3)).astype("float32")
    y = (x[:, 0] > 50).astype(int)
    transforms = {"transform": shrunk, "evaluation_transform": lambda *both: shrunk(*both)}
    data = research.ArraysConfig((x[:40], y[:40]), (x[40:], y[40:]), batch=8, **transforms)
    experiment = Experiment(model=MLPConfig(widths=(8,)), data=data)
    run = research.train(experiment, steps=2, directory=tmp_path / "run")
    del transforms, data, experiment
    gc.collect()  # the run must hold the lambda
    expected = special.softmax(run.model(x / 50 - 1), axis=1)
    np.testing.assert_allclose(run.predict(x).probabilities, expected, rtol=1e-5)  # float32
    np.savez(tmp_path / "new.npz", inputs=x[40:], targets=y[40:])
    loss = research.evaluate(run, file=tmp_path / "new.npz")["loss"]
    assert loss == pytest.approx(research.evaluate(run)["loss"], rel=1e-5)

    folder = tmp_path / "model"
    with pytest.raises(UserError, match="lacks that step: give a --function.*lost-transform"):
        research.export(run, folder)
    assert not folder.exists()
    research.export(run, folder, function=lambda module, raw: module(raw / 50 - 1), inputs=x)
    function = jax.export.deserialize(bytearray((folder / "function.jax").read_bytes()))
    logits = function.call(load_file(folder / "weights.safetensors"), x)["outputs"]
    np.testing.assert_allclose(special.softmax(logits, axis=1), expected, rtol=1e-5)
    research.export(run, folder, accept="lost-transform")
    assert "evaluation_transform" in (folder / "risks.json").read_text()


@dataclass(frozen=True)
class ShrunkData:
    batch: int = 8

    def load(self):
        x = np.random.default_rng(0).uniform(0, 100, (40, 3)).astype("float32")
        examples = x, (x[:, 0] > 50).astype(int)
        return own_dataset(examples, 0.2, transform=shrunk, evaluation_transform=shrunk)


def test_the_transform_in_a_data_class_is_not_lost_in_silence(tmp_path):
    experiment = Experiment(model=research.LinearConfig(), data=ShrunkData())
    run = research.train(experiment, steps=1, directory=tmp_path / "run")
    with pytest.raises(UserError, match="need the `evaluation_transform` of this run"):
        run.predict(np.full((2, 3), 70, np.float32))
    with pytest.raises(UserError, match="lost-transform"):
        research.export(run, tmp_path / "model")
    with pytest.raises(UserError, match="need the `evaluation_transform` of this run"):
        research.Stepper(experiment).model.predict(np.full((2, 3), 70, np.float32))


def test_an_empty_row_of_a_workbook_shifts_no_prediction(loaded, tmp_path):
    rows, path = payments(4, 1).assign(shop="store"), tmp_path / "new.xlsx"
    for empty in (0, 2):
        rows.drop(empty).reindex(range(4)).to_excel(path, index=False)
        with pytest.raises(UserError, match=f"all cells of row {empty + 2} are empty"):
            loaded.predict(path)
    assert len(loaded.predict(path, keep="id")["id"]) == 3
    rows.reindex(range(6)).to_excel(path, index=False, startrow=2)
    assert len(loaded.predict(path)["prediction"]) == 4


def test_a_column_in_another_unit_is_refused(loaded):
    rows = payments(20, 1)
    for factor in (100, 0.01):
        with pytest.raises(UserError, match="column `amount` has values .* about 5e"):
            loaded.predict(rows.assign(amount=rows["amount"] * factor))
    assert len(loaded.predict(rows.assign(amount=[1e9, *rows["amount"][1:]]))["prediction"]) == 20


@pytest.fixture(scope="module")
def iris(tmp_path_factory):
    """The rows of the iris data in cm, and a run on them."""
    folder, rows = tmp_path_factory.mktemp("iris"), datasets.load_iris(as_frame=True).frame
    rows.to_csv(folder / "iris.csv", index=False)
    data = CSVConfig(str(folder / "iris.csv"), target="target")
    run = research.train(Experiment(research.LinearConfig(), data), steps=1, directory=folder / "r")
    return rows.to_numpy()[:, :4], research.load(run)


def test_millimeters_are_not_taken_for_centimeters(iris):
    rows, run = iris
    for factor in (10, 0.1):
        with pytest.raises(UserError, match="give them on that scale"):
            run.predict(rows * factor)
    assert len(run.predict(rows * 10, extrapolate=True)["prediction"]) == 150
    assert not run.predict(rows[:50]).notes  # one species is no other scale
    assert not run.predict(np.array([[9.9, 5.0, 8.0, 3.0]])).notes
    assert "far from the training values" in run.predict(rows[:1] * 10).notes[0]


def test_the_command_extrapolates_if_it_is_told_to(iris, tmp_path):
    (datasets.load_iris(as_frame=True).data * 10).to_csv(tmp_path / "mm.csv", index=False)
    command = ["predict", str(iris[1].path), str(tmp_path / "mm.csv")]
    with pytest.raises(SystemExit, match="2"):
        main(command)
    assert main([*command, "--extrapolate"]) == 0


def test_the_model_refuses_raw_rows_of_small_numbers(iris):
    rows, run = iris
    with pytest.raises(UserError, match="give raw records to `predict`"):
        run.model(rows.astype(np.float32))
    encoded = ((rows - rows.mean(0)) / rows.std(0)).astype(np.float32)
    assert run.model(encoded).shape == run.model(3 * encoded).shape == (150, 3)


def test_a_code_in_a_new_row_is_a_missing_value(iris):
    rows, run = iris
    coded, empty = rows.copy(), rows.copy()
    coded[:50:8, 2], empty[:50:8, 2] = 999, np.nan
    with pytest.raises(UserError, match="has 999, which may mean.*--missing fill or drop"):
        run.predict(coded)
    for missing in ("fill", "drop"):
        found, expected = (run.predict(each, missing=missing) for each in (coded, empty))
        np.testing.assert_array_equal(found.probabilities, expected.probabilities)


@pytest.mark.parametrize("has_clients", [False, True])
def test_transformed_arrays_and_those_of_clients_have_a_scale(has_clients):
    x, y = np.random.default_rng(0).uniform(0, 100, (60, 3)).astype("f4"), np.arange(60) % 2
    data = research.ArraysConfig((x, y), transform=shrunk, evaluation_transform=shrunk, batch=8)
    if has_clients:
        data = research.ArraysConfig({"a": (x[:30], y[:30]), "b": (x[30:], y[30:])}, batch=8)
    model = research.Stepper(Experiment(research.LinearConfig(), data)).model
    assert len(model.predict(x)["prediction"]) == 60
    for factor in (255, 1 / 255):
        with pytest.raises(UserError, match="give them on that scale"):
            model.predict(x * factor)
        model.predict(x * factor, extrapolate=True)


def test_a_run_that_fills_empty_cells_refuses_an_unknown_category(tmp_path):
    loaded = research.load(trained(tmp_path, steps=1, data={"missing": "fill"}))
    rows = {"amount": [np.nan, 5000], "shop": ["store", "Laden"]}
    with pytest.raises(UserError, match="'Laden', which is no known category.*--missing fill"):
        loaded.predict(rows)
    assert np.isfinite(loaded.predict(rows, missing="fill").probabilities).all()


@pytest.mark.slow_cases("True")
@pytest.mark.parametrize("has_bytes", [True, False])
def test_pixels_on_another_scale_are_refused(tmp_path, has_bytes):
    pixels = np.random.default_rng(0).integers(256, size=(40, 4, 4, 1), dtype=np.uint8)
    right, wrong = (pixels, pixels / 255) if has_bytes else (pixels / 255, pixels)
    data = research.ArraysConfig((right, np.arange(40) % 2), batch=8)
    run = RunConfig(steps=1, directory=str(tmp_path / "run"), tensorboard=False)
    loaded = research.load(research.train(Experiment(MLPConfig(widths=(4,)), data, run=run)))
    with pytest.raises(UserError, match="give them on that scale"):
        loaded.predict(wrong)
    expected = loaded.predict(right.astype(float)).probabilities
    np.testing.assert_allclose(special.softmax(loaded.model(right), 1), expected, atol=1e-6)
    if has_bytes:
        with pytest.raises(UserError, match="give raw records to `predict`"):
            loaded.model(right.astype(np.float32))
