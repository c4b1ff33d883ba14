"""Each setting that names a file, and each file of an export, has an origin."""

import dataclasses
import json
import re
import typing

import numpy as np
import pytest
from flax import nnx

import research
from research import Experiment, Stepper
from research.algorithms import DPSGD
from research.base.configuration import choices_of, field_types, members_of
from research.base.paths import FilePath
from research.errors import UserError
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import read_json
from research.runs.origins import settings
from research.runs.storage.guarantee import judge

X = np.random.default_rng(0).normal(size=(32, 4)).astype("f4")
MEAN = X.mean(0)
PRIVATE = Experiment(
    model=research.LinearConfig(),
    data=research.ArraysConfig(train=(X, np.arange(32) % 2), classes=2, batch=4),
    algorithm=DPSGD(noise_multiplier=5.0),
    mesh=research.MeshConfig(data=1),
    run=research.RunConfig(steps=1, tensorboard=False),
)


def settings_in(kind, prefix="", above=()):
    """Yields the path and the type of each field of a record, and of all records that it takes."""
    for field in dataclasses.fields(kind):
        annotation = field_types(kind)[field.name]
        yield prefix + field.name, annotation
        members = [*members_of(annotation), *choices_of(annotation).values()]
        members += [item for member in members for item in typing.get_args(member)]
        for member in members:
            if dataclasses.is_dataclass(member) and member not in above:
                yield from settings_in(member, f"{prefix}{field.name}.", (*above, kind))


def test_each_setting_that_names_a_file_says_what_it_holds():
    def is_file(path, annotation):
        sounds_so = re.search(r"(path|file|folder|directory|place)$", path)
        return settings.names_file(annotation) or (sounds_so and str in members_of(annotation))

    found = {path for path, annotation in settings_in(Experiment) if is_file(path, annotation)}
    # The base model of μP gives only its shapes.
    found = {path for path in found if not path.startswith("mup.base_model.")}
    assert found == {*settings.FILE_SETTINGS}


@dataclasses.dataclass(frozen=True)
class WithFile:
    sizes: FilePath

    def build(self, specification, rngs):
        return nnx.Linear(4, 2, rngs=rngs)


def test_the_file_of_another_setting_is_unknown():
    [origin] = settings.undeclared_files(PRIVATE.replace(model=WithFile("sizes.json")))
    assert (origin.name, origin.source) == ("the file of --model.sizes", "unknown")


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return Stepper(PRIVATE).save(tmp_path_factory.mktemp("private") / "run")


def check_files(folder):
    names = {path.name for path in folder.iterdir()} - {"guarantee.json", "origins.json"}
    assert {*read_json(folder / "origins.json")["files"]} == names


def test_each_file_of_an_export_says_what_it_holds(run, tmp_path):
    check_files(exported := research.export(run, tmp_path / "jax"))
    assert read_json(exported / "guarantee.json")["holds"]
    sources = [origin["source"] for origin in read_json(exported / "origins.json")["origins"]]
    assert sources == ["seed", "setting", "counted"]  # the weights, the schema, the steps

    (tmp_path / "notes.txt").write_text("a note\n" * 200)
    text = Experiment(
        model=research.TransformerConfig(layers=1, width=8, heads=1),
        data=research.TextConfig(str(tmp_path / "notes.txt"), context=8, batch=2),
        mesh=PRIVATE.mesh,
        run=PRIVATE.run,
    )
    check_files(base := research.export(Stepper(text).save(tmp_path / "base"), tmp_path / "hf"))
    for name, adapter in (
        ("peft", research.LoRA(rank=2)),
        ("other", research.LoRA(trained=("scale",))),
    ):
        stepper = Stepper(text, model=research.HuggingFace(str(base)), adapter=adapter)
        adapted = stepper.save(tmp_path / f"run of {name}")
        check_files(research.export(adapted, tmp_path / name, only_adapter=True))


def test_an_exported_file_without_an_origin_is_named(run, tmp_path, monkeypatch):
    monkeypatch.delitem(settings.EXPORTED_FILES, "schema.json")
    (tmp_path / "README.md").touch()  # the user's own
    exported = research.export(run, tmp_path, accept="simulated-privacy")
    [doubt] = read_json(exported / "guarantee.json")["violations"]
    assert doubt.endswith("stayed out of the exported file `schema.json`")


def test_an_exported_function_brings_its_arrays_along(run, tmp_path, capsys):
    def verdict(function, name="first", accept=()):
        folder = research.export(run, tmp_path / name, function=function, accept=accept)
        return read_json(folder / "guarantee.json")

    assert verdict(lambda module, x: module(2 * x))["holds"]
    [doubt] = verdict(lambda module, x: module(x - MEAN), accept="simulated-privacy")["violations"]
    assert "the array `MEAN` in the exported function" in doubt
    assert f"ε may not hold, because {doubt}" in capsys.readouterr().err
    research.resume(run, public_weights=True)
    assert verdict(lambda module, x: module(x - MEAN), "resumed")["holds"]


GOOD = {"kind": "weights", "name": "the weights", "source": "seed"}
DAMAGED = [{}, {"origins": None}, {"origins": [1]}, {"origins": [{"kind": "weights"}]}]
DAMAGED += [{"origins": [GOOD | change]} for change in ({"source": "fine"}, {"data": "abc"})]


@pytest.mark.parametrize("content", DAMAGED)
def test_a_damaged_list_never_counts_as_empty(content, tmp_path):
    (tmp_path / "origins.json").write_text(json.dumps(content))
    with pytest.raises(UserError, match=r"origins\.json"):
        judge(RunFolder(tmp_path), found=())
