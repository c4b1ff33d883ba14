"""Persons and documents as units of privacy: their examples, gradients, accounts and old runs."""

import json
from collections import Counter
from itertools import pairwise

import jax
import numpy as np
import pandas as pd
import pytest
from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent
from dp_accounting.pld import PLDAccountant

import research
from research.algorithms import DPFTRL, DPSGD
from research.data import ArraysConfig, CSVConfig, LabeledArrays, TextConfig, load_data, read_rows
from research.data.corpus.token_files import Tokens, find_units
from research.data.privacy_units import (
    OTHER_ESTIMATES,
    UnitExamples,
    hashes_of_persons,
)
from research.data.schema.private import Noise
from research.data.schema.stated import stated_schema, with_schema
from research.errors import UserError
from research.experiment import Experiment, LinearConfig, MeshConfig, RunConfig
from research.privacy.keys import RunSecret
from research.runs.preparation.prepare import prepare
from research.runs.preparation.private_schema import with_private_schema
from tests.laws.test_sensitivity_from_files import bigrams
from tests.releases.stored import edit, with_run


def visits(persons=600):
    """Returns 1 to 12 rows for each person."""
    random = np.random.default_rng(0)
    patient = random.permutation(np.repeat(np.arange(persons), 1 + np.arange(persons) % 12))
    cost = random.normal(50, 10, len(patient)).round(2)
    return pd.DataFrame({"patient": patient, "cost": cost, "ill": np.where(cost > 55, "yes", "no")})


def table(frame, path, **settings):
    frame.to_csv(path, index=False)
    return CSVConfig(str(path), "ill", **{"person": "patient", **settings})


def privately(data, algorithm=DPSGD(seed=1)):  # noqa: B008
    experiment = Experiment(data=data, algorithm=algorithm)
    return with_private_schema(experiment, RunSecret(b"", 0, b"labels")).data


def test_all_examples_of_a_large_unit_are_equally_likely_and_none_comes_twice():
    hashes = hashes_of_persons(["a"] * 10 + ["b"] * 2)
    source = UnitExamples(LabeledArrays(np.zeros((12, 1)), np.arange(12)), hashes, 4)
    counts = Counter()
    for step in range(1000):
        rows = source.at_step(step).rows(np.arange(2))
        present = rows["targets"][rows["weights"] > 0].tolist()
        assert len(set(present)) == 4 + 2
        assert all(len(set(hashes[own])) == 1 for own in rows["targets"])  # padding too
        counts.update(present)
    assert counts[10] == counts[11] == 1000
    assert [counts[i] for i in range(10)] == pytest.approx([400] * 10, abs=62)  # 4 deviations


def test_spellings_of_a_name_are_one_person():
    hashes = hashes_of_persons(["Zoë", " zoe\u0308", 7, "7.0", "70", "Zoe"])
    assert hashes[0] == hashes[1] and hashes[2] == hashes[3] and len(set(hashes)) == 4


@pytest.mark.slow_cases("ghost-2")
@pytest.mark.parametrize(("method", "devices"), [("ghost", 2), ("per_example", 1)])
def test_the_mean_gradient_of_each_person_is_clipped(method, devices):
    """Against softmax regression in NumPy, with weights of classes."""
    random, clip, weights = np.random.default_rng(0), 0.8, np.array([1.0, 2.0])
    persons = np.repeat(np.arange(12), 1 + np.arange(12) % 4)
    x, y = random.normal(size=(30, 3)).astype(np.float32), random.integers(2, size=30)
    data = ArraysConfig((x, y), (x, y), classes=2, batch=12, class_weights=(1, 2), persons=persons)
    algorithm = DPSGD(noise_multiplier=1.0, clip_norm=clip, norm_method=method)
    mesh = MeshConfig(data=devices).build(jax.devices()[:devices])
    training = prepare(
        Experiment(model=LinearConfig(), data=data, algorithm=algorithm), mesh
    ).training
    with jax.set_mesh(mesh):
        state, layout = training.programs.init(), training.batch_layout
        batch = layout.place(training.batches.rows(0, range(layout.count)))
        function = jax.jit(training.engine.clipped_sum)
        found = function(state.parameters, state.bounds, batch, jax.random.key(0))

    def joined(tree):
        return np.vstack([tree["output"]["kernel"], tree["output"]["bias"]])

    inputs = np.c_[x, np.ones(30)]
    errors = np.exp(inputs @ joined(state.parameters))
    errors = (errors / errors.sum(1, keepdims=True) - np.eye(2)[y]) * weights[y, None]
    gradients = inputs[:, :, None] * errors[:, None, :]
    means = np.array([gradients[persons == person].mean(0) for person in range(12)])
    norms = np.linalg.norm(means, axis=(1, 2))
    assert 0 < np.sum(norms > clip) == found.clipped < found.examples == 12
    wanted = np.sum(means * np.minimum(1, clip / norms)[:, None, None], axis=0)
    np.testing.assert_allclose(joined(found.gradients), wanted, atol=1e-5)  # float32


@pytest.mark.parametrize("kind", ["table", "arrays"])
def test_each_release_has_sensitivity_1_for_a_person_with_many_rows(kind, tmp_path, monkeypatch):
    """The second data get the noisy answers of the first, so both ask the same queries."""
    added, answers, distances = Noise.added, {}, []

    def first(noise, values):
        answers[noise.key] = (np.copy(values), added(noise, values))
        return answers[noise.key][1]

    def second(noise, values):
        before, answer = answers.get(noise.key, (0, 0))
        distances.append(np.sum(((values - before) / noise.multiplier) ** 2))
        return answer

    stranger = pd.DataFrame({"patient": 999, "cost": 1e9 + np.arange(500), "ill": "yes"})
    settings = {"validation": 0.01, "test": 0.0, "class_weights": "balanced"}
    for frame, answer in ((visits(), first), (pd.concat([stranger, visits()]), second)):
        monkeypatch.setattr(Noise, "added", answer)
        data = table(frame, tmp_path / "t.csv", **settings)
        if kind == "arrays":
            train = frame[["cost"]].to_numpy(), (frame["ill"] == "yes").to_numpy(int)
            data = ArraysConfig(train, persons=frame["patient"], **settings)
        data = privately(data)
    of_schema, of_weights = stated_schema(data).releases
    assert 0.5 < of_schema**2 * sum(distances[:-1]) <= 1 + 1e-6
    assert of_weights**2 * distances[-1] == pytest.approx(1)
    assert data.class_weights == pytest.approx((0.5 / 0.69, 0.5 / 0.31), rel=0.15)  # Φ(0.5) = 0.69
    assert not load_data(data).privacy_violations("example")


@pytest.mark.usefixtures("fixed_secrets")
def test_a_run_names_and_accounts_for_persons(tmp_path, capsys):
    run = RunConfig(steps=4, directory=str(tmp_path / "run"), tensorboard=False)
    data, algorithm = table(visits(), tmp_path / "t.csv", batch=100), DPSGD(epsilon=4.0)
    path = research.train(Experiment(model=LinearConfig(), data=data, algorithm=algorithm, run=run))
    said = " ".join("".join(capsys.readouterr()).split())
    assert "per person (all records with one value of `patient`); logged metrics are not" in said
    assert "not hold" not in said and "more than --algorithm.examples-per-unit 8" in said

    loaded = research.load(path)
    splits = load_data(loaded.experiment.data)
    persons = len(set(splits.units.hashes))
    assert f"{persons} training persons" in said and persons == pytest.approx(480, abs=40)
    of_persons = Counter(hashes_of_persons(visits()["patient"]))
    assert Counter(splits.units.hashes).items() <= of_persons.items()  # with all of their rows
    step = GaussianDpEvent(loaded.experiment.algorithm.noise_multiplier)
    accountant = PLDAccountant().compose(PoissonSampledDpEvent(100 / persons, step), 4)
    expected = accountant.compose(GaussianDpEvent(*loaded.schema.releases)).get_epsilon(1e-5)
    assert 3.96 < expected <= loaded.metrics["epsilon"][-1] <= 4
    assert json.loads((path / "guarantee.json").read_text())["unit"] == "person"


def test_estimates_for_rows_do_not_protect_persons(tmp_path):
    of_rows = privately(table(visits(), tmp_path / "t.csv", person="", ignore=("patient",)))
    data = with_schema(table(visits(), tmp_path / "t.csv"), stated_schema(of_rows))
    assert load_data(privately(data)).privacy_violations("example") == (OTHER_ESTIMATES.reason,)


def test_a_record_without_a_person_is_refused(tmp_path):
    frame = visits(20).astype({"patient": object})
    frame.loc[5, "patient"] = None
    with pytest.raises(UserError, match="line 7: column `patient` has no value"):
        table(frame, tmp_path / "t.csv").load()
    with pytest.raises(UserError, match="no missing one"):
        ArraysConfig((frame[["cost"]], frame["cost"]), persons=frame["patient"]).load()


def test_each_token_of_a_document_but_the_first_is_a_target_once(tmp_path):
    texts = [f"{number}:" + "é" * number for number in range(30)]
    for number, text in enumerate([*texts, "?"]):
        (tmp_path / f"{number}.txt").write_text(text, encoding="utf-8")
    data = load_data(privately(TextConfig(str(tmp_path), "bpe", context=5, batch=4)))
    found = Counter()
    for source in (data.train, data.validation):
        rows = read_rows(source, np.arange(len(source)))
        found.update(zip(*(rows[name][rows["targets"] >= 0] for name in rows), strict=True))
    encoded = [text.encode() for text in texts]
    assert found == Counter(pair for own in encoded for pair in pairwise(own))
    assert data.dropped == ("1 documents have fewer than 2 tokens",)


def test_a_run_says_what_it_has_chosen_for_a_text(tmp_path, capsys):
    (tmp_path / "t.txt").write_text("some words\n" * 50)
    data = TextConfig(str(tmp_path / "t.txt"), "character", context=4, batch=4)
    prepare(Experiment(model=bigrams, data=data, algorithm=DPSGD(noise_multiplier=5.0)))
    said = capsys.readouterr().err
    assert "this run uses bytes" in said and "ε covers one line" in said
    assert "label -1" not in said


def test_a_document_in_two_files_of_tokens_is_one_unit(tmp_path):
    def hashes(*files):
        corpus = Tokens(tmp_path, [np.array(file, np.uint16) for file in files], "")
        pieces, hashes = find_units([corpus], "document", 0, 4)
        return [hashes[file.units].tolist() for file in pieces]

    [[a, b, c]] = hashes([1, 0, 2, 3, 4, 0, 5, 0])
    assert hashes([1, 0, 2], [], [3], [4, 0, 5, 0]) == [[a, b], [b], [b, c]]


def test_dp_ftrl_cannot_continue_with_other_groups_than_an_earlier_version_drew(tmp_path):
    data = privately(table(visits(50), tmp_path / "t.csv", person="", classes=("no", "yes")))
    algorithm = DPFTRL(bands=2, noise_multiplier=5.0)
    run = RunConfig(steps=0, directory=str(tmp_path / "run"), tensorboard=False)
    path = research.train(Experiment(model=LinearConfig(), data=data, algorithm=algorithm, run=run))
    edit(path / "config.json", lambda config: config["algorithm"].update(private_preparation=False))
    with pytest.raises(UserError, match="its noise protects only its earlier examples"):
        research.resume(path, with_run(steps=1, accept=("changed-examples",)))
    assert research.load(path).experiment.data == data
