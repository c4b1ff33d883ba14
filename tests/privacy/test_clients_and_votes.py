"""On a user's files, a client changes no other client, and a record only one member of a teacher.

Where no sound default exists, the warning has a fix that works.
"""

from collections import Counter
from contextlib import nullcontext
from dataclasses import replace

import jax
import numpy as np
import pandas as pd
import pytest

from research.algorithms import DPSGD, DeepEnsemble, FedAvg
from research.algorithms.federated.engine.base import ClientPrivacy
from research.data import (
    IID,
    ArraysConfig,
    CSVConfig,
    Natural,
    TextConfig,
    privacy_units,
    read_rows,
)
from research.data.distillation import PATE
from research.data.schema.stated import stated_schema
from research.data.tables.labeled_texts import LabeledTextConfig
from research.errors import UserError
from research.experiment import Experiment, LinearConfig, RunConfig
from research.privacy.accounting import UNPREPARED, epsilon_of, is_of_data
from research.run_folder.storage.folder import RunFolder
from research.runs.preparation.prepare import prepare
from research.runs.preparation.privacy_guarantee import STATE_SCHEMA, fix_for, violations_of_new_run
from research.runs.preparation.saved_experiment import saved_experiment
from research.runs.results.evaluate import evaluate
from research.runs.storage.guarantee import judge
from research.runs.train import train
from tests.laws.test_sensitivity_from_files import (
    KINDS,
    ODD,
    bag_of_words,
    bigrams,
    frame,
    texts_of,
    tokenizer,
)
from tests.releases.stored import edit, without_preparation

PRIVACY = ClientPrivacy(epsilon=30.0, delta=1e-4, noise_multiplier=2.0, seed=1)
CLIENTS = FedAvg(Natural(), 2, "poisson", "uniform", privacy=PRIVACY)
TEACHER = DeepEnsemble(members=4, member_data="disjoint")


def experiment_of(data, model, algorithm, folder=None, **settings):
    run = RunConfig(steps=2, directory=folder and str(folder), tensorboard=False)
    data = replace(data, batch=8)
    return Experiment(model=model, data=data, algorithm=algorithm, run=run, **settings)


def prepared(*parts):
    experiment = experiment_of(*parts)
    return prepare(experiment, experiment.mesh.build(jax.devices()[:1]))


def contents(source, groups):
    """Returns the examples of each group, without their order."""
    rows = (read_rows(source, np.asarray(group)) for group in groups)
    pairs = (
        zip(map(bytes, each["inputs"]), each["targets"].tolist(), strict=True) for each in rows
    )
    return Counter(repr(sorted(each)) for each in pairs)


# Clients: each patient is one ---------------------------------------------------------------------


def table(folder, numbers, **settings):
    frame(numbers, True).drop(columns="text").to_csv(folder / "t.csv", index=False)
    return CSVConfig(str(folder / "t.csv"), "ill", client="patient", **settings), LinearConfig()


def labeled_texts(folder, numbers):
    frame(numbers, True).to_csv(folder / "t.csv", index=False)
    settings = {"tokenizer": tokenizer(folder), "context": 16, "client": "patient"}
    return LabeledTextConfig(str(folder / "t.csv"), "ill", ("text",), **settings), bag_of_words


def arrays(folder, numbers):
    rows = frame(numbers, True)
    inputs = np.minimum(20 * rows[["cost"]].to_numpy(), 255).astype(np.uint8)
    labels = rows["ill"].str[-1].to_numpy(int)
    return ArraysConfig((inputs, labels), clients=rows["patient"].to_numpy(str)), LinearConfig()


def texts(folder, numbers):
    for number, text in zip(numbers, texts_of(numbers, "\n"), strict=True):
        (folder / f"{number}.txt").write_text(f"{text}\nsome\nmore\nlines")
    return TextConfig(str(folder), "character", context=8, files_are_clients=True), bigrams


CLASSES = ("class 0", "class 1")


@pytest.mark.slow_cases("labeled_texts-200-settings2-1")
@pytest.mark.parametrize(
    ("write", "count", "settings", "releases"),
    [
        (table, 200, {"class_weights": "balanced"}, 2),
        (table, 5, {"classes": CLASSES}, 1),  # too few for an estimate: each has its own scales
        (labeled_texts, 200, {}, 1),
        (arrays, 200, {}, 1),
        (texts, 5, {}, 0),
    ],
)
def test_a_client_changes_no_other_one(write, count, settings, releases, tmp_path):
    """Neighbors keep what the first run has released, and its account pays for that."""
    (tmp_path / "more").mkdir()
    first = prepared(*write(tmp_path, range(count), **settings), CLIENTS)
    data, model = write(tmp_path / "more", [ODD[1], *range(count)], **settings)
    kept = {"schema_text", "class_weights", "scaling"} & vars(data).keys()
    data = replace(data, **{name: getattr(first.experiment.data, name) for name in kept})
    more = prepared(data, model, CLIENTS)
    before, after = (contents(run.data.train, run.data.train_clients) for run in (first, more))
    assert ((after - before).total(), (before - after).total()) == (1, 0)
    assert first.data.specification == more.data.specification
    account = first.training.account
    assert (account.violations, len(account.budget.before)) == ((), releases)
    assert bool(first.data.schema.by_client) == (write is table and count == 5)


def test_a_client_with_many_rows_counts_once_in_an_estimate(tmp_path):
    data, model = table(tmp_path, range(200))
    rows = pd.DataFrame({"patient": "p", "cost": 1e6, "city": "Atlantis", "ill": ["x"] * 5000})
    rows.to_csv(data.path, mode="a", header=False, index=False)
    run = prepared(data, model, CLIENTS)
    schema = run.data.schema
    cost, city = schema.inputs.columns
    assert (city.categories, schema.targets.names) == (("Oslo",), CLASSES)
    assert 4 < cost.mean < 6 and 0.5 < cost.deviation < 2  # the others have 5 ± 1
    for other in (DPSGD(noise_multiplier=5.0), replace(CLIENTS, partition=IID(9))):
        assert prepared(run.experiment.data, model, other).training.account.violations


def test_the_noise_of_clients_leaves_room_for_the_estimates(tmp_path):
    algorithm = replace(CLIENTS, privacy=replace(PRIVACY, epsilon=0.5, noise_multiplier=None))
    account = prepared(*table(tmp_path, range(5), classes=CLASSES), algorithm).training.account
    rounds = [(account.event, 2)]
    alone, together = (epsilon_of([*first, *rounds], 1e-4) for first in ((), account.budget.before))
    assert alone < 0.49 < together <= 0.5


def test_each_fix_makes_epsilon_hold(tmp_path):
    def fix(data, algorithm=CLIENTS):
        run = prepared(data, LinearConfig(), algorithm)
        violations = run.training.account.violations
        return violations and fix_for(violations, run.experiment)

    data, drawn = table(tmp_path, range(5))[0], replace(CLIENTS, partition=IID(3))
    assert fix(data) == "state the classes with --data.classes"
    assert not fix(replace(data, classes=CLASSES))
    values = replace(data, target="cost", inputs=("age",))
    pd.read_csv(data.path).assign(age=np.pi).to_csv(data.path, index=False)
    assert fix(values) == "add --data.problem regression"
    assert not fix(replace(values, problem="regression"))
    inferred = replace(data, schema_text=data.load().schema.to_text())
    unnamed = {"client": "", "ignore": ("patient",)}
    assert fix(replace(data, **unnamed), drawn) == fix(inferred) == STATE_SCHEMA
    stated = replace(data, schema_text=inferred.schema_text.replace("inferred", "stated"))
    assert fix(stated, drawn) == "use --algorithm.partition natural"
    assert not fix(stated) and not fix(stated, replace(CLIENTS, partition=FedAvg.partition))
    stated = replace(stated, **unnamed)
    assert not fix(stated, drawn)
    assert fix(replace(stated, class_weights="balanced"), drawn).endswith("weights as numbers")


def test_a_run_with_unprepared_clients_never_gets_a_verdict_from_todays_data(tmp_path):
    with without_preparation():
        experiment = experiment_of(*table(tmp_path, range(5)), CLIENTS, tmp_path / "run")
        path = train(experiment, accept="simulated-privacy")
    edit(path / "format.json", lambda content: content.update(format=4))
    for name in ("guarantee.json", "origins.json", "schema.json"):  # as in an early release
        (path / name).unlink()
    assert UNPREPARED in judge(RunFolder(path), found=())
    with pytest.raises(UserError, match="no unit changes another one.*accept changed-examples"):
        evaluate(path)
    verdict = evaluate(path, {"run.accept": ("changed-examples",)})["guarantee"]
    assert not verdict["holds"] and any(map(is_of_data, verdict["violations"]))


# PATE ---------------------------------------------------------------------------------------------


@pytest.mark.slow_cases("persons-of-images")
@pytest.mark.parametrize(
    "kind", ["rows", "persons-of-a-table", "labeled-texts", "arrays", "images", "persons-of-images"]
)
def test_a_record_changes_one_member_of_a_teacher(kind, tmp_path):
    """Nothing is kept from the first run. Records that are held out are public."""
    _, write, settings = KINDS[kind]

    def teacher(name, numbers):
        (tmp_path / name).mkdir()
        data, model = write(tmp_path / name, numbers, **settings)
        run = prepared(replace(data, validation=0.2), model, TEACHER)
        assert not run.data.privacy_violations("vote")
        members = map(run.training.batches.examples_of, range(4))
        public = contents(run.data.validation, [range(len(run.data.validation))])
        return run.data, contents(run.data.train, members), public

    first, before, public = teacher("first", range(100))
    changed = []
    for odd in ODD:
        data, after, own = teacher(str(odd), [odd, *range(100)])
        if len(data.validation) == len(first.validation):
            assert own == public and data.schema == first.schema
            changed.append((after - before).total())
    assert max(changed) == 1


@pytest.mark.slow_cases("True")
@pytest.mark.parametrize("is_prepared", [True, False])
def test_a_student_says_whether_the_epsilon_of_its_labels_holds(is_prepared, tmp_path, capsys):
    data, model = table(tmp_path, range(100))
    with nullcontext() if is_prepared else without_preparation():
        path = train(experiment_of(data, model, TEACHER, tmp_path / "teacher"))
    votes = PATE(str(path), noise=1.0)

    def warnings(data):
        capsys.readouterr()
        student = prepare(experiment_of(data, model, Experiment().algorithm, distillation=votes))
        read_rows(student.data.train, np.arange(1))
        teacher = saved_experiment(RunFolder(path))
        assert stated_schema(student.experiment.data) == stated_schema(teacher.data)
        return capsys.readouterr().err

    if is_prepared:
        assert "not hold" not in warnings(data)
        assert privacy_units.OTHER_SPLIT.reason in warnings(replace(data, validation=0.3))
    else:
        edit(path / "format.json", lambda content: content.update(format=4))
        student = prepare(experiment_of(data, model, Experiment().algorithm, distillation=votes))
        assert privacy_units.MEMBERS.reason in violations_of_new_run(student, [])
