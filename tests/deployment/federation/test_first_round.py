"""Sites find one schema by a secure sum. The references are pandas and scikit-learn on the pooled
rows."""

import os
import re
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import dp_accounting
import numpy as np
import pandas as pd
import pytest

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent, pld

from research.aggregation.secure import integers
from research.algorithms import FedAvg, FedAvgDPSGD
from research.data import Natural
from research.data.schema import Category, Classes, Number, Schema, TableInputs
from research.data.splits import draw_splits
from research.deployment.federation.at_site.join import Site
from research.deployment.federation.final_model import load_model
from research.deployment.federation.first_round import (
    AGREED_SCHEMA,
    ESTIMATE,
    open_schema,
    pooled,
    summand,
)
from research.deployment.federation.folders import FederationFolder, prepare
from research.deployment.federation.messages import SiteMessage
from research.deployment.federation.secure_sums import to_array
from research.errors import UserError
from research.experiment import SGD, CSVConfig, Experiment, LinearConfig, RunConfig
from tests.deployment.federation.running import NAMES, Federation

COLUMNS = "age sex pain pressure fat sugar ecg rate angina depression slope vessels thal".split()  # noqa: SIM905
CODES = ("ecg", "slope", "thal")
PAINS = {1: "typical", 2: "atypical", 3: "not from the heart", 4: "none"}
STATISTICS = SiteMessage("statistics", {}, {})


def experiment_for(data, algorithm=None, steps=40, seed=0):
    return Experiment(
        model=LinearConfig(),
        data=CSVConfig(target="ill", classes=("no", "yes"), missing="fill", batch=16, **data),
        algorithm=algorithm or FedAvg(partition=Natural(), clients_per_round=4),
        optimizer=SGD(learning_rate=0.05, schedule="constant", clip=None),
        run=RunConfig(steps=steps, seed=seed, tensorboard=False),
    )


def written(frames, path):
    files = [path / f"{name}.csv" for name in NAMES]
    for frame, file in zip(frames, files, strict=True):
        frame.to_csv(file, index=False)
    return SimpleNamespace(files=files)


def run(federation):
    for name in NAMES:
        federation.start(name)
    federation.serve(120)  # all sites compile their steps in this one process
    federation.wait()
    assert not federation.errors
    return Schema.read(federation.places["server"] / AGREED_SCHEMA)


def heart_accuracies(seed, path):
    """Returns the accuracy of four hospitals, and that of a regression on their pooled rows."""
    from sklearn.linear_model import LogisticRegression

    source = Path(os.environ.get("RESEARCH_DATA", ""), "heart-4-hospitals")
    if not source.is_dir():
        pytest.skip("$RESEARCH_DATA has no heart-4-hospitals")
    frames = []
    for file in sorted(source.glob("processed.*")):  # as texts: one has `3.0`, the others `3`
        frame = pd.read_csv(file, names=[*COLUMNS, "ill"], dtype=str)
        frame["pain"] = frame["pain"].astype(float).map(PAINS)
        frame["ill"] = np.where(frame["ill"] == "0", "no", "yes")
        frames.append(frame.sample(frac=1, random_state=seed))
    frames[1] = frames[1].iloc[:, ::-1]
    experiment = experiment_for({"inputs": tuple(COLUMNS), "categories": CODES}, seed=seed)
    federation = Federation(written(frames, path), path / "f", experiment, NAMES)
    schema = run(federation)
    federation.check_one_model(*NAMES)

    rows = pd.concat(pd.read_csv(file, na_values="?") for file in federation.files.values())
    is_train = np.concatenate(
        [np.isin(np.arange(len(f)), draw_splits(len(f), None, 0.1, 0.1)[0]) for f in frames]
    )
    numbers = rows[[name for name in COLUMNS if name not in (*CODES, "pain")]]
    mean, deviation = numbers[is_train].mean(), numbers[is_train].std(ddof=0)
    columns = {column.name: column for column in schema.inputs.columns}
    for name in numbers:  # sums of float64
        found = columns[name].mean, columns[name].deviation
        assert found == pytest.approx((mean[name], deviation[name]), rel=1e-12)
    assert columns["thal"].categories == ("3", "6", "7")
    assert columns["pain"].categories == tuple(sorted(PAINS.values()))

    dummies = pd.get_dummies(rows[[*CODES, "pain"]].astype("category"))
    inputs = np.hstack([((numbers - mean) / deviation).fillna(0), dummies]).astype(float)
    together = LogisticRegression().fit(inputs[is_train], rows["ill"][is_train])
    models = {name: load_model(federation.places[name]) for name in NAMES}
    predicted = [models[name].predict(federation.files[name])["prediction"] for name in NAMES]
    is_right = np.concatenate(predicted) == rows["ill"].to_numpy()
    return is_right[~is_train].mean(), together.score(inputs[~is_train], rows["ill"][~is_train])


@pytest.mark.exhaustive
def test_four_hospitals_find_the_schema_of_their_pooled_rows(tmp_path, mistake):
    ours, theirs = heart_accuracies(0, tmp_path)
    assert ours > theirs - 0.04  # 7 of 184 patients, for a single split
    site = tmp_path / "f/sites/east"
    (site / AGREED_SCHEMA).write_text((site / AGREED_SCHEMA).read_text().replace("typ", "t"))
    assert "has another schema" in mistake("federate", "verify", site)


@pytest.mark.exhaustive
def test_four_hospitals_come_within_two_points_of_pooled_training(tmp_path_factory):
    results = [heart_accuracies(seed, tmp_path_factory.mktemp("heart")) for seed in range(5)]
    ours, theirs = np.mean(results, axis=0)
    print(f"\nfederation {ours:.4f}, pooled {theirs:.4f}: {np.round(results, 3).tolist()}")
    assert ours > theirs - 0.02


@pytest.fixture
def private(tmp_path):
    """A federation with DP-SGD, whose sites have different patients."""
    random = np.random.default_rng(0)
    frames = [
        pd.DataFrame(
            {
                "pressure": random.normal(mean, 10, 2000).round(1),
                "ward": ["only this patient", *random.choice(["a", "b"], 1999)],
                "ill": random.choice(["no", "yes"], 2000),
            }
        )
        for mean in (120, 130, 150, 160)
    ]
    algorithm = FedAvgDPSGD(partition=Natural(), clients_per_round=4, epsilon=1.0, local_steps=10)
    data = {"inputs": ("pressure", "ward"), "categories": ("ward",)}
    experiment = experiment_for(data, algorithm, steps=2)
    return Federation(written(frames, tmp_path), tmp_path / "f", experiment, NAMES)


def test_sites_with_dp_sgd_add_estimates_with_noise(private, fixed_secrets, monkeypatch):
    monkeypatch.setattr("research.deployment.federation.first_round.secrets", fixed_secrets)
    sites = [Site(private.folder(name), private.files[name]) for name in NAMES]
    total = sum(site._data.first_round.summand(4, site.examples["train"]) for site in sites)
    pressure, ward = pooled(open_schema(sites[0]._experiment.data), total, True).inputs.columns
    assert ward.categories == ("a", "b")
    # A site rounds its deviation to a power of √2, and its mean to a quarter of that.
    assert pressure.mean == pytest.approx(140, abs=4) and 15 < pressure.deviation < 24
    assert Schema.read(private.places["east"] / ESTIMATE).inputs.columns[0].origin == "private"

    accountant = pld.PLDAccountant(value_discretization_interval=1e-3)
    noise = sites[0]._experiment.algorithm.noise_multiplier
    accountant.compose(PoissonSampledDpEvent(0.1, GaussianDpEvent(noise)), 20)
    assert accountant.get_epsilon(1e-5) < 0.98
    accountant.compose(GaussianDpEvent(dp_accounting.get_sigma_gaussian(0.3, 1e-5)))
    spent = [sites[0]._ledger.spend(()) for _ in range(3)]
    assert spent[1] == pytest.approx(accountant.get_epsilon(1e-5), abs=1e-3)
    assert 0.99 < spent[1] <= 1 and spent[2] is None

    sites[0].answer(STATISTICS)
    (private.places["east"] / ESTIMATE).unlink()
    with pytest.raises(UserError, match="a second estimate would exceed"):
        sites[0].answer(STATISTICS)


@pytest.mark.exhaustive
def test_the_epsilon_of_a_site_holds_after_a_first_round(private, capsys):
    for name in NAMES:
        (private.places[name] / "policy.toml").write_text("max_epsilon = 1.0")
    run(private)
    assert private.rounds == 2 * [list(NAMES)]
    private.check_one_model("east")
    printed = capsys.readouterr().out
    spent = re.search(r"and the schema have spent ε = ([\d.]+)", printed)
    assert 0.99 <= float(spent[1]) <= 1.0 and "does not hold" not in printed  # the whole budget


def test_a_site_takes_only_a_schema_that_completes_the_agreed_one(tables, tmp_path):
    experiment = experiment_for({"inputs": ("age",)})
    prepare(experiment, NAMES, tmp_path / "f", "localhost:7443", 1)
    site = Site(FederationFolder.read(tmp_path / "f/sites/east"), tables.files[0])
    missing = CSVConfig().missing_values
    right = Schema(
        TableInputs((Number("age", 1.0, 2.0),), "fill", missing), Classes("ill", ("no", "yes"))
    )

    def send(schema):
        site.answer(SiteMessage("schema", {}, to_array(schema.to_text().encode())))

    with pytest.raises(UserError, match="has left out the first round"):
        site.answer(SiteMessage("train", {"round": 0}, {}))
    other_column = replace(right.inputs, columns=(Number("weight", 1.0, 2.0),))
    for change in ({"inputs": other_column}, {"split": "record"}, {"targets": None}):
        with pytest.raises(UserError, match="does not follow the agreed experiment"):
            send(replace(right, **change))
    send(right)
    with pytest.raises(UserError, match="another schema before"):
        send(replace(right, releases=(1.0,)))
    with pytest.raises(UserError, match="the first round again"):
        site.answer(STATISTICS)


def table_of(*columns):
    return Schema(TableInputs(columns), Classes("ill", ("no", "yes")))


def sum_of(*columns):
    agreed = table_of(Number("x"))
    total = sum(summand(agreed, table_of(column), len(columns)) for column in columns)
    return pooled(agreed, total, False).inputs.columns[0]


@pytest.mark.parametrize(("center", "spread"), [(-1e12, 1.0), (3e-30, 1e-31), (1e38, 1e37)])
def test_scales_of_any_size_are_those_of_the_pooled_values(center, spread):
    parts = np.split(np.random.default_rng(0).normal(center, spread, 60), [5, 20])
    found = sum_of(*(Number("x", p.mean(), p.std(), count=len(p)) for p in parts))
    values = np.concatenate(parts)
    # A mean near 1e12 is rounded by 1e-4 of the deviation.
    expected = pytest.approx((values.mean(), values.std()), rel=2e-4, abs=0)
    assert (found.mean, found.deviation) == expected and found.count == 60


@pytest.mark.parametrize(
    ("first", "second", "error"),
    [
        (Number("x", 1, 1, count=1), Category("x", ("a",)), "numbers at some sites"),
        (Number("x", 1, 1, count=1, unit="$"), Number("x", 1, 1, count=1, unit="€"), "units"),
        (Number("x", 0, 1, count=0), Category("x", ()), "no site has a value in column `x`"),
        (Category("x", ("é" * 58,)), Category("x", ()), "longer than the 115 bytes"),
        (Category("x", tuple(map(str, range(4000)))), Category("x", ()), "more than the 2,500"),
    ],
)
def test_columns_that_do_not_fit_together_are_named(first, second, error):
    with pytest.raises(UserError, match=error):
        sum_of(first, second)


def test_a_sum_of_tables_has_the_union_of_the_names():
    names = [f"név {number}".encode() for number in range(integers.MAX_NAMES - 2)]
    names += [b"", b"\xff" * integers.NAME_BYTES]
    sets = names[:1500], names[1000:], names[::2]
    found = integers.decode_names(sum(map(integers.encode_names, sets)))
    sets = list(map(set, sets))
    assert found == {name: sum(name in each for each in sets) for name in names}


def test_the_digits_of_a_sum_do_not_show_the_signs_of_its_terms():
    """Without random carries, the highest digit would be 255 times the number of negative ones."""
    totals = [
        sum(integers.encode_integers([value] * 2000, 3) for value in terms)
        for terms in ((1, 1, 1), (-1, -1, 5))
    ]
    for total in totals:
        assert integers.decode_integers(total) == [3] * 2000
        assert len(set(total.reshape(2000, -1)[:, -1] % 256)) > 250
