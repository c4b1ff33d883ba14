"""The verdict on ε follows weights through branches, Steppers and files, also in old records."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import jax
import numpy as np
import pytest
from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent, pld
from safetensors.numpy import save_file

import research
from research import ArraysConfig, CSVConfig, Stepper
from research.algorithms import DPSGD, DeepEnsemble, FedAvg
from research.base.configuration import to_json
from research.data import IID, PATE, Natural, SoftLabels
from research.data.dataset import OF_SITES
from research.errors import UserError
from research.privacy.accounting import (
    OTHER_UNIT,
    PRIVATE_PARENT,
    SEEN_BY_PARENT,
    TRUE_LABELS,
    UNKNOWN_UNIT,
    UNKNOWN_WEIGHTS,
)
from research.privacy.origins import violations_of
from research.run_folder.pages.html_page import content_of
from research.run_folder.storage.folder import RunFolder
from research.runs.origins.inheritance import training_of
from research.runs.storage.data_names import private_data_of
from research.runs.storage.guarantee import judge
from research.runs.storage.origin_list import origins_of
from research.runs.storage.privacy_records import compare_units
from tests.laws import test_sensitivity_from_files as files

X = np.random.default_rng(0).normal(size=(200, 2)).astype(np.float32)
Y = (X[:, 0] > 0).astype(np.int32)
PLAIN = research.Experiment(
    model=research.LinearConfig(),
    data=ArraysConfig(train=(X, Y), classes=2, batch=8),
    optimizer=research.SGD(learning_rate=0.1),
    mesh=research.MeshConfig(data=1),
    run=research.RunConfig(steps=1, tensorboard=False),
)
PRIVATE = PLAIN.replace(algorithm=DPSGD(noise_multiplier=5.0))
OTHER = ArraysConfig(train=(-X, Y), classes=2, batch=8)


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def stored(run):
    return RunFolder(run).read("guarantee")["violations"]


def make_old(run, ancestors, **entries):
    """Gives a run the records of an earlier version, by which ε holds."""
    folder = RunFolder(run)
    parent = folder.read("parent")
    del parent["is_complete"], parent["ancestors"]
    (folder.path / "origins.json").unlink()
    folder.write("parent", parent | entries | ({"ancestors": ancestors} if ancestors else {}))
    if guarantee := folder.read("guarantee", missing_ok=True):
        folder.write("guarantee", guarantee | {"holds": True, "violations": []})
    return folder


def test_an_epsilon_for_rows_is_none_for_persons(tmp_path):
    rows = [f"p{i // 2},{x},{'ny'[Y[i]]}" for i, x in enumerate(X[:, 0])]
    (tmp_path / "a.csv").write_text("\n".join(["patient,x,ill", *rows]))
    inputs = {
        "kind": "table",
        "columns": [{"kind": "number", "name": "x", "mean": 0, "deviation": 1}],
    }
    targets = {"kind": "classes", "column": "ill", "names": ["n", "y"]}
    (tmp_path / "schema.json").write_text(json.dumps({"inputs": inputs, "targets": targets}))
    parent = research.train(PRIVATE, data=CSVConfig("a.csv", schema="schema.json", batch=8))
    with pytest.raises(UserError, match="changed since"):
        research.resume(parent, steps=2, person="patient")
    run = research.branch(parent, steps=2, person="patient", accept="simulated-privacy")
    assert (stored(parent), stored(run)) == ([], [OTHER_UNIT])
    for each, is_void in ((parent, False), (run, True)):
        for metrics in (["epsilon"], ["loss"], None):
            table = research.compare_runs([each], metrics=metrics)
            assert ("not hold" in table.to_latex()) == ("not hold" in table.to_csv()) == is_void
    # Earlier versions began new data with an offset of minus the examples so far.
    old = make_old(run, [{"is_private": False, "is_chosen": False}], offset=-8)
    assert judge(old) == (OTHER_UNIT,)
    shutil.rmtree(parent)
    assert judge(old) == (UNKNOWN_UNIT,)


@pytest.mark.exhaustive
def test_a_branch_with_new_persons_is_told_to_begin_again(tmp_path, capsys):
    rows = [f"{i // 2},{i % 7},{'ny'[i % 2]}" for i in range(4000)]
    (tmp_path / "a.csv").write_text("\n".join(["patient,x,ill", *rows]))
    parent = research.train(PRIVATE, data=CSVConfig("a.csv", target="ill", inputs=("x",), batch=8))
    capsys.readouterr()
    research.branch(parent, steps=2, person="patient", accept="simulated-privacy")
    warning = capsys.readouterr().err
    assert "estimates in the schema were made for another unit" in warning
    assert "in a new run, protect this unit from the first step" in warning


TABLE = PLAIN.replace(data=CSVConfig("a.csv", person="patient", client="ward"))
NATURAL, DRAWN = (TABLE.replace(algorithm=FedAvg(partition=p)) for p in (Natural(), IID()))


@pytest.mark.parametrize(
    ("experiment", "unit", "change", "expected"),
    [
        (TABLE, "person", {"data.path": "b.csv"}, "same"),
        (TABLE, "person", {"data.person": "family"}, "other"),
        (NATURAL, "client", {"run.seed": 7}, "same"),
        (NATURAL, "client", {"data.client": "hospital"}, "other"),
        (DRAWN, "client", {"algorithm.partition.num_clients": 20}, "other"),
        (research.Experiment(), "block", {"data.context": 999}, "other"),
        (PLAIN, "example", {"data": OTHER}, "same"),
        (PLAIN.replace(persons=np.arange(200)), "person", {"data.persons": Y}, "unknown"),
    ],
)
def test_units_of_one_name_can_differ(experiment, unit, change, expected, tmp_path):
    parent = RunFolder(tmp_path)
    parent.write("config", experiment.to_json())
    parent.write("data", {"digest": "old"})
    assert compare_units(parent, experiment.replace(change).to_json(), unit, "new") == expected


def test_steppers_remember_every_ancestor():
    seen = Stepper(PLAIN).save()
    stepper = Stepper(PLAIN, data=OTHER, initialize_from=seen)
    shutil.rmtree(seen)
    between = Stepper(other := stepper.save()).save()
    private = Stepper(
        PRIVATE, initialize_from=between, public_weights=True, accept="simulated-privacy"
    )
    assert private.step()["epsilon_holds"] == 0
    run = private.save()
    assert stored(run) == [SEEN_BY_PARENT]
    of_seen, of_other, *_ = (origin for origin in origins_of(RunFolder(run)) if origin.data)
    make_old(other, [{"data": of_seen.data}], is_complete=True)
    make_old(between, [])
    old = make_old(run, [{"data": of_other.data}])
    assert judge(old) == (SEEN_BY_PARENT,)
    shutil.rmtree(other)
    assert judge(old) == (UNKNOWN_WEIGHTS,)


@pytest.mark.exhaustive
def test_weights_of_unknown_origin_prove_nothing(tmp_path, capsys):
    def started_from(start, **settings):
        return Stepper(PRIVATE, initialize_from=start, **settings).save()

    stepper = Stepper(PLAIN, data=OTHER)
    assert stored(started_from(stepper.save(), public_weights=True)) == []
    stepper.step({**stepper.next_batch(), "inputs": X[:8]})
    assert "the batches or states that a Stepper got" in stored(started_from(stepper.save()))[0]
    weights = {name.replace("/", "."): np.asarray(x) for name, x in stepper.parameters().items()}
    save_file(weights, tmp_path / "w.safetensors")
    (tmp_path / "data.json").write_text("[]")  # of another program
    run = started_from("w.safetensors")
    [doubt] = stored(run)
    assert "the weights in `w.safetensors`" in doubt and "--run.public-weights True" in doubt
    assert "ε may not hold" in capsys.readouterr().err
    assert judge(make_old(run, [])) == (UNKNOWN_WEIGHTS,)
    (tmp_path / "data.json").unlink()
    assert stored(started_from("w.safetensors", public_weights=True)) == []
    (tmp_path / "parent.json").write_text('{"ancestors": [{"is_public": true}]}')
    assert stored(started_from("w.safetensors")) == []


def test_a_server_does_not_know_what_its_initial_weights_have_seen(tmp_path):
    (folder := RunFolder(tmp_path / "run")).create()
    folder.write("config", PRIVATE.to_json())
    folder.write("data", {"name": OF_SITES})
    assert judge(folder, found=()) == ()
    (tmp_path / "start.safetensors").touch()
    assert judge(folder, found=()) == (UNKNOWN_WEIGHTS,)


def table_in(path, count=200):
    rows = [f"{x},{'ny'[y]}" for x, y in zip(X[:count, 0], Y, strict=False)]
    path.write_text("\n".join(["x,ill", *rows]))
    return CSVConfig(str(path), target="ill", classes=("n", "y"), batch=8)


@pytest.mark.parametrize(
    ("write", "change"),
    [
        (files.table, {"test": 0.3}),
        (files.labeled_texts, {"context": 8}),
        (files.images, {"size": 4}),
        (files.documents, {"unit": "document"}),
        (files.tokens, {"unit": "document"}),
        (files.chat, {"unit": "conversation"}),
        (files.arrays, {"validation": 0.3}),
    ],
)
def test_a_copy_with_other_settings_is_the_same_data(write, change, tmp_path):
    def recorded(name, units, **settings):
        (folder := RunFolder(tmp_path / name)).create()
        (place := tmp_path / f"{name} files").mkdir()
        data = replace(write(place, units)[0], batch=2, **settings)
        folder.write("config", {"data": to_json(data)})
        folder.write("data", data.load().files()["data"])
        folder.write("environment", {})
        return folder

    parent = recorded("parent", range(60))
    assert has_seen(parent, recorded("copy", range(60), **change))
    assert not has_seen(parent, recorded("new", range(60, 120), **change))


def described(path, data, **changes):
    """Returns the folder of a run on `data`. `changes` replace entries of its data.json."""
    (folder := RunFolder(path)).create()
    folder.write("config", {"data": to_json(data)})
    folder.write("data", data.load().files()["data"] | changes)
    folder.write("environment", {})
    return folder


def has_seen(parent, child):
    return violations_of(training_of(parent), private_data_of([child])) == [SEEN_BY_PARENT]


@pytest.mark.parametrize(
    "write",
    [files.table, files.labeled_texts, files.images, files.documents, files.tokens, files.chat],
)
def test_some_of_the_files_are_the_same_data(write, tmp_path):
    """The data lie at different paths, and one has further files."""
    runs = []
    for name, units in (("few", range(60)), ("other", range(60, 120)), ("both", range(60))):
        (place := tmp_path / name).mkdir()
        data = replace(write(place, units)[0], batch=2)
        if name == "both":
            data = with_files_of(data, place, tmp_path / "other")
        runs.append(described(tmp_path / f"run of {name}", data))
    few, other, both = runs
    assert has_seen(both, few) and has_seen(other, both) and not has_seen(few, other)


def with_files_of(data, place, other):
    """Copies the files below `other` beside those of `data`, and returns data that have both."""
    if hasattr(data, "sources"):
        return replace(
            data, sources=(*data.sources, data.sources[0].replace(str(place), str(other)))
        )
    for file in [file for file in other.rglob("*") if file.is_file()]:
        shutil.copy(file, (place / file.relative_to(other)).with_name(f"more-{file.name}"))
    name = "path" if hasattr(data, "path") else "source"
    given = Path(getattr(data, name))
    return data if given.is_dir() else replace(data, **{name: f"{given.parent}/*{given.suffix}"})


def test_only_files_that_an_ancestor_has_read_and_a_run_trains_on_break_epsilon(tmp_path):
    def folder_of(name, rows):
        (folder := tmp_path / name).mkdir()
        table_in(folder / "test.csv", 50)
        return replace(table_in(folder / "train.csv", rows), path=str(folder))

    def on_file(name):
        return described(tmp_path / f"on {name}", replace(data, path=f"{data.path}/{name}"))

    parent = described(tmp_path / "parent", data := folder_of("data", 200))
    old = described(tmp_path / "old", data, raw_digest="0" * 64, has_file_digests=False)
    trained = on_file("train.csv")
    assert has_seen(parent, trained) and has_seen(old, trained)
    assert has_seen(parent, on_file("test.csv"))  # its metrics may have chosen the weights
    assert not has_seen(parent, described(tmp_path / "same test", folder_of("other", 100)))
    table_in(tmp_path / "data/later.csv", 150)
    assert not has_seen(parent, on_file("later.csv"))


def test_a_private_export_has_no_digest_of_records():
    run = Stepper(PRIVATE, initialize_from=Stepper(PLAIN).save()).save()
    [digests] = [origin.data for origin in origins_of(RunFolder(run)) if origin.data]
    exported = research.export(run, "model", accept="simulated-privacy")
    published = "".join(file.read_text() for file in exported.glob("*.json"))
    assert SEEN_BY_PARENT in published and not any(each in published for each in digests)


def test_a_branch_does_not_extend_a_declaration_to_the_data_of_its_parent():
    part = replace(PLAIN.data, train=(X[:100], Y[:100]))
    parent = Stepper(PLAIN, data=part, steps=2, public_weights=True).save()
    run = research.branch(
        parent, data=PLAIN.data, algorithm=PRIVATE.algorithm, steps=1, accept="simulated-privacy"
    )
    assert stored(run) == [UNKNOWN_WEIGHTS]


def test_a_branch_without_noise_voids_the_logged_epsilon():
    run = research.branch(research.train(PRIVATE), steps=2, algorithm=PLAIN.algorithm)
    for shown in (research.run_table(run).iloc[0], content_of(run.path / "index.html")):
        assert shown["privacy_warning"].startswith("ε does not hold")


def test_the_delta_of_votes_hides_the_number_of_rows_of_persons():
    data = replace(PLAIN.data, persons=np.arange(200) // 2)
    teacher = Stepper(PLAIN, data=data, algorithm=DeepEnsemble(members=2, member_data="disjoint"))
    run = Stepper(PLAIN, data=data, distillation=PATE(str(teacher.save()))).save()
    found = RunFolder(run).read("guarantee")
    assert (found["unit"], found["delta"]) == ("person", 1e-7)


@pytest.mark.usefixtures("fixed_secrets")
def test_a_branch_on_new_data_pays_for_the_schema_of_its_parent(tmp_path):
    parent = research.train(PRIVATE, data=table_in(tmp_path / "a.csv"))
    other = table_in(tmp_path / "b.csv", 190)
    run = research.branch(parent, lambda saved: saved.replace(data=other), steps=2)
    (noise,) = RunFolder(parent).read("schema")["releases"]
    accountant = pld.PLDAccountant().compose(GaussianDpEvent(noise))
    for each in (parent, run):
        share = 8 / RunFolder(each).read("data")["examples"]["train"]
        accountant.compose(PoissonSampledDpEvent(share, GaussianDpEvent(5.0)))
    found = RunFolder(run).read("guarantee")
    expected = pytest.approx(accountant.get_epsilon(1e-5), abs=0.005)  # the grid
    assert (found["epsilon"], found["violations"]) == (expected, [])
    old = make_old(run, [{"is_private": False, "is_chosen": False}])
    old.write("schema", old.read("schema") | {"releases": []})
    assert judge(old) == (PRIVATE_PARENT,)


@pytest.mark.exhaustive
def test_a_student_has_the_epsilon_of_its_labels_and_the_past_of_its_teacher():
    members = PLAIN.replace(algorithm=DeepEnsemble(members=2, member_data="disjoint"))
    teacher = Stepper(members).save()
    run = research.train(PLAIN, distillation=PATE(str(teacher), 40.0))
    sizes, accountant = RunFolder(teacher).read("data")["examples"], pld.PLDAccountant()
    for steps, noise in ((2, 40.0), (3, 20.0)):  # only other noise is another release
        research.resume(run, steps=steps, distillation=PATE(str(teacher), noise))
        accountant.compose(GaussianDpEvent(noise / 2**0.5), sizes["validation"])
    expected = pytest.approx(accountant.get_epsilon(0.1 / sizes["train"]), abs=0.005)  # the grid
    shutil.rmtree(teacher)
    found = RunFolder(research.export(run, "model")).read_as_stored("guarantee")
    assert (found["epsilon"], found["violations"]) == (expected, [])
    row, page = research.run_table(run).iloc[0], content_of(run.path / "index.html")
    assert [row["epsilon"], page["columns"]["epsilon"][-1]] == [expected, expected]
    assert "privacy_warning" not in row and not page["privacy_warning"]
    assert stored(research.resume(run, steps=4, distillation=None, accept="simulated-privacy")) == [
        TRUE_LABELS
    ]
    assert "not hold" in research.compare_runs([run], metrics=["epsilon"]).to_latex()
    assert TRUE_LABELS in content_of(run.path / "index.html")["privacy_warning"]

    seen = Stepper(PLAIN).save()
    teacher = Stepper(members, initialize_from=seen).save()
    run = Stepper(PLAIN, distillation=PATE(str(teacher))).save()
    for name in ("guarantee.json", "origins.json"):  # as in earlier versions
        (run.path / name).unlink()
    assert SEEN_BY_PARENT in research.run_table(run)["privacy_warning"][0]
    assert ", which does not hold" in run._repr_mimebundle_()["text/plain"]
    assert research.evaluate(run)["guarantee"]["violations"] == [SEEN_BY_PARENT]
    soft = Stepper(PLAIN, data=OTHER, distillation=SoftLabels(str(seen))).save()
    research.resume(soft, steps=1)
    research.resume(soft, steps=2, distillation=None)
    assert stored(Stepper(PRIVATE, initialize_from=soft, public_weights=True).save()) == [
        SEEN_BY_PARENT
    ]


def contrastive(module, batch, context):
    codes = module(batch["inputs"])
    return -jax.nn.log_softmax(codes @ codes.T).diagonal().sum(), len(codes), {}


def test_private_training_tests_that_examples_are_independent():
    with pytest.raises(UserError, match="the gradient of contrastive changes by"):
        Stepper(PRIVATE, objective=contrastive, independent_examples=True)
