"""A site learns whether its columns fit and how good the model is. The reference is scikit-learn on
the pooled predictions."""

import json
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from sklearn import metrics

import research
from research.data.schema import Category, Classes, Number, Schema, TableInputs
from research.data.splits import draw_splits
from research.deployment.federation.at_site.columns import differences
from research.deployment.federation.at_site.join import Site
from research.deployment.federation.at_site.ledger import read_sent
from research.deployment.federation.first_round import open_schema, pooled, summand
from research.deployment.federation.receipt import print_receipt
from research.errors import UserError
from research.tools.cli.main import main
from tests.deployment.federation.running import NAMES, Federation
from tests.deployment.federation.test_first_round import experiment_for, run, written

INPUTS = {"inputs": ("glucose", "weight", "sex")}


def patients(seed, **changes):
    random = np.random.default_rng(seed)
    glucose = random.normal(105 + 4 * seed, 25, 200)  # populations differ a little
    frame = pd.DataFrame({"glucose": glucose, "weight": random.normal(78, 15, 200)})
    frame["sex"] = random.choice(["f", "m"], 200)
    frame["ill"] = np.where(glucose + random.normal(0, 15, 200) > 130, "yes", "no")
    return frame.assign(**changes)


FAULTS = {
    "nothing": {},
    "mmol/L": {"glucose": lambda frame: frame["glucose"] / 18},
    "pounds": {"weight": lambda frame: frame["weight"] * 2.2},
    "0 for unknown": {"weight": 0.0},
    "empty": {"sex": lambda frame: frame["sex"].where(frame.index < 20)},
    "capitals": {"sex": lambda frame: frame["sex"].replace("f", "F")},
    "other words": {"sex": lambda frame: frame["sex"].map({"f": "female", "m": "male"})},
}
STATED = Schema(
    TableInputs(
        (Number("glucose", 110, 30), Number("weight", 80, 15), Category("sex", ("f", "m"))), "fill"
    ),
    Classes("ill", ("no", "yes")),
)


@pytest.mark.parametrize("has_first_round", [True, False])
@pytest.mark.parametrize("fault", FAULTS)
def test_the_column_with_a_fault_is_named_and_no_other(tmp_path, fault, has_first_round):
    files = written([patients(0), patients(1), patients(2), patients(3, **FAULTS[fault])], tmp_path)
    config, schema, own = experiment_for(INPUTS).data, STATED, [None]
    if has_first_round:
        own = [replace(config, path=str(file)).load().schema for file in files.files]
        agreed = open_schema(config)
        schema = pooled(agreed, sum(summand(agreed, each, 4) for each in own), False)
    (tmp_path / "schema.json").write_text(schema.to_text())
    config = replace(config, path=str(files.files[-1]), schema=str(tmp_path / "schema.json"))
    is_harmless = fault == "capitals" and not has_first_round  # a stated `f` also matches `F`
    assert set(differences(config.load(), own[-1])) == set(() if is_harmless else FAULTS[fault])


def test_a_policy_stops_a_site_whose_column_differs_before_it_sends_anything(tmp_path, capsys):
    tables = written([patients(seed, **FAULTS["mmol/L"]) for seed in range(4)], tmp_path)
    (tmp_path / "schema.json").write_text(STATED.to_text())
    experiment = experiment_for({"schema": str(tmp_path / "schema.json")})
    federation = Federation(tables, tmp_path / "f", experiment, NAMES)
    policy = federation.places["east"] / "policy.toml"
    policy.write_text("matching_columns = true")
    with pytest.raises(UserError, match="matching_columns is true, and 'glucose'"):
        Site(federation.folder("east"), tables.files[0])
    assert "column `glucose` has 5.8" in "".join(capsys.readouterr())
    assert not read_sent(federation.places["east"])
    policy.write_text('matching_columns = true\nknown_differences = ["glucose"]')
    assert Site(federation.folder("east"), tables.files[0]).examples["train"] == 160


@pytest.mark.exhaustive
def test_the_scores_are_those_of_the_sites_that_share_them(tmp_path, capsys):
    frames = [patients(seed) for seed in range(4)]
    experiment = experiment_for(INPUTS, steps=3)
    federation = Federation(written(frames, tmp_path), tmp_path / "f", experiment, NAMES)
    (federation.places["west"] / "policy.toml").write_text("share_scores = false")
    run(federation)
    said = "".join(capsys.readouterr())
    assert "scores of 60 examples at east, north, south (without west)" in said
    assert "column `" not in said

    model, held_out = (
        research.load(federation.places["east"]).model,
        draw_splits(200, None, 0.1, 0.1)[2],
    )

    def check(path, frames, tolerance):
        found = json.loads((path / "evaluation.json").read_text())
        rows = pd.concat([frame.iloc[held_out] for frame in frames])
        predicted = model.predict(rows)
        confusion = metrics.confusion_matrix(rows["ill"], predicted["prediction"])
        assert found["classification"]["confusion"] == confusion.tolist()
        auroc = metrics.roc_auc_score(rows["ill"], predicted.probabilities[:, 1])
        assert found["auroc"] == pytest.approx(auroc, abs=tolerance)
        assert found["majority_accuracy"] == rows["ill"].value_counts(normalize=True).max()
        return found

    check(federation.places["west"], frames[3:], 1e-9)
    found = check(federation.places["server"] / "run", frames[:3], 0.005)  # ties within a bin
    assert (found["examples"], found["scored"]) == (80, {"sites": [*NAMES[:3]], "examples": 60})
    assert "scores" not in (federation.places["west"] / "sent.jsonl").read_text()

    east = federation.places["east"]
    stored = json.loads((east / "evaluation.json").read_text())
    (east / "evaluation.json").unlink()  # as if it had missed the last evaluation
    assert main(["federate", "join", str(east), "--data", str(federation.files["east"])]) == 0
    assert json.loads((east / "evaluation.json").read_text())["auroc"] == stored["auroc"]
    assert main(["federate", "verify", str(east)]) == 0
    (east / "schema.json").write_text((east / "schema.json").read_text().replace('"f"', '"x"'))
    with pytest.raises(UserError, match="schema.json is missing, or is not what this site"):
        print_receipt(federation.folder("east"))
