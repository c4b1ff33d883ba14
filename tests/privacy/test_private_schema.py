"""From the file on, one record changes one example, and the estimates are charged to the budget."""

import json
from collections import Counter
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent
from dp_accounting.pld import PLDAccountant
from PIL import Image

import research
from research import CSVConfig, Experiment, ImageFolderConfig, LinearConfig, RunConfig
from research.algorithms import DPSGD
from research.data import load_data, read_rows
from research.data.privacy_units import CLASSES
from research.data.schema import Number
from research.data.schema.private import Noise, private_scale
from research.data.schema.stated import with_schema
from research.data.splits import split_by_content
from research.privacy.keys import RunSecret
from research.runs.preparation.private_schema import with_private_schema

NOISE = Noise(b"key", 4.0)


def patients(rows=4000):
    rng = np.random.default_rng(0)
    cost = rng.normal(5000, 30, rows).round(2)
    city = rng.choice(["Oslo", "Rome"], rows)
    return pd.DataFrame({"cost": cost, "city": city, "ill": np.where(cost > 5000, "yes", "no")})


def table(frame, path, **settings):
    frame.to_csv(path, index=False)
    return CSVConfig(path=str(path), **{"target": "ill", **settings})


def examples(data):
    rows = read_rows(data.train, np.arange(len(data.train)))
    return Counter(zip(map(bytes, rows["inputs"]), rows["targets"].tolist(), strict=True))


STRANGER = pd.DataFrame({"cost": [1e12], "city": ["Atlantis"], "ill": ["perhaps"]})
NEIGHBORS = {
    "outlier": lambda frame: pd.concat([STRANGER.assign(ill="yes"), frame]),
    "new class": lambda frame: pd.concat([frame[:9], STRANGER, frame[9:]]),
    "duplicate": lambda frame: pd.concat([frame[5:6], frame]),
    "removed": lambda frame: frame[1:],
}


@pytest.mark.parametrize("neighbor", NEIGHBORS)
def test_given_the_released_schema_one_row_changes_one_example(tmp_path, neighbor):
    config = table(patients(), tmp_path / "a.csv")
    other = table(NEIGHBORS[neighbor](patients()), tmp_path / "b.csv")
    schema = config.private_schema(NOISE)
    before, after = (load_data(with_schema(each, schema)) for each in (config, other))
    assert before.specification == after.specification and not after.privacy_violations("example")
    changed = examples(before)
    changed.subtract(examples(after))
    assert sum(map(abs, changed.values())) <= 1
    own = other.private_schema(NOISE)
    assert own.inputs.columns[1].categories == ("Oslo", "Rome")
    assert own.targets.names == ("no", "yes")


@pytest.mark.parametrize("settings", [{}, {"target": "cost"}])
def test_all_queries_together_have_sensitivity_1(tmp_path, monkeypatch, settings):
    """The second table gets the noisy answers of the first one, so both ask the same queries."""
    frame, added, answers, distances = patients(), Noise.added, {}, []

    def first(noise, values):
        answers[noise.key] = (np.copy(values), added(noise, values))
        return answers[noise.key][1]

    def second(noise, values):
        before, answer = answers.get(noise.key, (0, 0))  # a name that only this table has
        distances.append(np.sum(((values - before) / noise.multiplier) ** 2))
        return answer

    settings = {"validation": 0.01, "test": 0.0, **settings}
    monkeypatch.setattr(Noise, "added", first)
    table(frame, tmp_path / "a.csv", **settings).private_schema(NOISE)
    monkeypatch.setattr(Noise, "added", second)
    table(pd.concat([frame, STRANGER]), tmp_path / "b.csv", **settings).private_schema(NOISE)
    assert 0.5 < NOISE.multiplier**2 * sum(distances) <= 1 + 1e-6


def test_the_noise_is_standard_normal_and_differs_between_queries():
    from scipy import stats

    draws = [NOISE.part(name, 0.25).added(np.zeros(5000)) / 8 for name in "ab"]
    assert stats.kstest(draws[0], "norm").pvalue > 0.001
    assert abs(np.corrcoef(*draws)[0, 1]) < 0.05  # 3.5 standard errors


@pytest.mark.parametrize(("mean", "deviation"), [(0, 1), (5000, 30), (-3e7, 1e7), (0.002, 0.0001)])
def test_scales_are_found_without_bounds(mean, deviation):
    values = np.random.default_rng(0).normal(mean, deviation, 5000)
    values[::4], values[1] = np.nan, 1e30
    number = private_scale(values, Number("x"), NOISE)
    assert number.count is None and abs(number.mean - mean) < 0.5 * deviation
    assert 0.6 < number.deviation / deviation < 1.6  # rounded to powers of √2


@pytest.mark.parametrize("size", [0, 455, 5000])
def test_a_scale_costs_its_whole_share_whatever_noise_hides(size, monkeypatch):
    added, shares = Noise.added, []

    def counted(noise, values):
        shares.append((27 / noise.multiplier) ** 2)
        return added(noise, values)

    monkeypatch.setattr(Noise, "added", counted)
    for seed in range(20):
        shares.clear()
        private_scale(np.linspace(200, 900, size), Number("x"), Noise(bytes([seed]), 27.0))
        assert sum(shares) == pytest.approx(1)


def test_a_coarse_scale_has_the_size_of_the_values():
    """A column has this noise among 30, in a table with 455 training rows at ε = 3."""
    values = np.random.default_rng(0).lognormal(np.log(600), 0.4, 455)
    numbers = [private_scale(values, Number("x"), Noise(bytes([n]), 27.0)) for n in range(100)]
    sizes = np.array([np.sqrt(np.mean((values - n.mean) ** 2)) / n.deviation for n in numbers])
    assert np.mean((sizes > 1 / 4) & (sizes < 4)) >= 0.9  # features that an optimizer can use


def test_equal_rows_are_spread_over_the_splits():
    sizes = list(map(len, split_by_content(np.arange(10_000, dtype=np.uint64) % 2, 0.1, 0.2)))
    np.testing.assert_allclose(sizes, [7000, 1000, 2000], atol=150)  # 3 standard deviations


def test_classes_that_cannot_be_found_are_inferred_with_a_warning(tmp_path):
    config = table(patients(40), tmp_path / "t.csv", ignore=("city",))
    data = load_data(with_schema(config, config.private_schema(NOISE)))
    assert data.labels == ("no", "yes") and data.privacy_violations("example") == (CLASSES.reason,)


def test_one_image_changes_one_example(tmp_path):
    for number in range(300):
        (folder := tmp_path / "ab"[number % 2]).mkdir(exist_ok=True)
        Image.new("L", (2, 2), number // 2).save(folder / f"{number}.png")
    experiment = Experiment(data=ImageFolderConfig(str(tmp_path), size=2), algorithm=DPSGD())
    config = with_private_schema(experiment, RunSecret(b"", 0, b"labels")).data
    before = load_data(config)
    for name in "ac":
        (tmp_path / name).mkdir(exist_ok=True)
        Image.new("L", (2, 2), 255).save(tmp_path / name / "00.png")
    after = load_data(config)
    assert (examples(after) - examples(before)).total() <= 1 and not examples(before) - examples(
        after
    )
    assert after.labels == ("a", "b") and not after.privacy_violations("example")


@pytest.mark.usefixtures("fixed_secrets")
def test_the_reported_epsilon_includes_the_estimates_and_survives_a_resume(tmp_path, capsys):
    settings = RunConfig(steps=4, directory=str(tmp_path / "run"), tensorboard=False)
    data, algorithm = table(patients(), tmp_path / "t.csv", batch=400), DPSGD(epsilon=1.0)
    run = research.train(
        Experiment(model=LinearConfig(), data=data, algorithm=algorithm, run=settings)
    )
    output = "".join(capsys.readouterr())
    assert "per example (a row)" in output and "not hold" not in output
    loaded, schema = research.load(run), (run / "schema.json").read_text()
    rows = json.loads((run / "data.json").read_text())["examples"]["train"]
    step = GaussianDpEvent(loaded.experiment.algorithm.noise_multiplier)
    accountant = PLDAccountant().compose(PoissonSampledDpEvent(400 / rows, step), 4)
    assert accountant.get_epsilon(1e-5) < 0.97
    expected = accountant.compose(GaussianDpEvent(*loaded.schema.releases)).get_epsilon(1e-5)
    assert 0.99 < expected <= loaded.metrics["epsilon"][-1] <= 1

    more = {"run": replace(settings, steps=5), "algorithm": replace(algorithm, epsilon=2.0)}
    research.resume(run, lambda experiment: replace(experiment, **more))
    assert (run / "schema.json").read_text() == schema
    assert research.load(run).experiment.data == loaded.experiment.data


@pytest.mark.usefixtures("fixed_secrets")
def test_a_batch_of_the_expected_number_of_training_rows_takes_all(tmp_path):
    data = table(patients(1000), tmp_path / "t.csv", classes=("no", "yes"))
    rows = len(with_schema(data, data.private_schema(NOISE)).load().train)
    settings = RunConfig(steps=1, directory=str(tmp_path / "run"), tensorboard=False)
    data, algorithm = replace(data, batch=rows + 5), DPSGD(noise_multiplier=5.0)
    run = research.train(
        Experiment(model=LinearConfig(), data=data, algorithm=algorithm, run=settings)
    )
    assert research.load(run).model.step == 1
