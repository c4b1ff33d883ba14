"""Every setting is free, recorded or refused, at a resume and at a branch, as it is declared."""

import dataclasses
import json
import operator
import shutil
import subprocess
import sys
from collections import defaultdict

import numpy as np
import pytest

import research
from research import Experiment
from research.base import meanings
from research.base.configuration import field_types
from research.base.meanings import Kind
from research.data import ByteTokenizer, tokenize_documents
from research.errors import UserError
from research.runs.storage.provenance import identity_of_run
from research.runs.storage.setting_changes import OBSERVING_PARTS, all_settings, meaning_of
from tests.laws.test_sensitivity_from_files import tokenizer


def test_a_setting_has_the_same_meaning_in_all_classes():
    """A class that repeats a field, such as `batch` or `replicas`, must repeat its declaration."""
    meanings_at = defaultdict(set)
    for setting in all_settings():
        meanings_at[setting.path].add(setting.meaning)
    ambiguous = {path for path in meanings_at if len(meanings_at[path]) > 1}
    assert ambiguous == {"data.class_weights", "data.context"}


@pytest.mark.parametrize(
    ("path", "record", "meaning"),
    [
        ("run.log_every", "", meanings.OPERATION),  # declared by the field
        ("algorithm.partition.shift.blur", "", meanings.STATE),  # by an enclosing field
        ("optimizer.learning_rate", "", meanings.TRAINING),  # by no field
        ("mup.base_model.width", "", meanings.TRAINING),  # a second model is one setting
        ("data.context", "TextConfig", meanings.TRAINING),
        ("data.context", "LabeledTextConfig", meanings.EXAMPLES),
        ("data.field_of_a_user", "Waves", meanings.EXAMPLES),
    ],
)
def test_a_field_without_a_declaration_has_the_meaning_of_its_part(path, record, meaning):
    assert meaning_of(path, record) is meaning


def test_tables_know_which_parts_are_not_in_the_identity():
    parts = [field.name for field in dataclasses.fields(Experiment)]
    assert {part for part in parts if not meaning_of(part).is_in_identity} == {*OBSERVING_PARTS}


def test_the_identity_of_settings_needs_no_jax():
    program = """
import sys
from research.runs.storage.provenance import Identity
config = {"run": {"steps": 5, "log_every": 1}, "model": {"width": 8}, "callbacks": []}
assert Identity.of(config, "", "").settings == {"run.seed": 0, "run.steps": 5, "model.width": 8}
assert "jax" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def doubled(example, generator):
    inputs, target = example
    return generator.uniform(1.9, 2.1) * inputs, target


RUN = research.RunConfig(
    steps=2, log_every=1, keep_checkpoints=9, sample_tokens=0, tensorboard=False
)
SGD = research.SGD(learning_rate=0.5, schedule="constant", warmup_steps=0)
TRANSFORMER = research.TransformerConfig(layers=1, width=8, heads=2, positions="rotary")
"""A model whose shapes do not depend on the context."""

METHODS = {
    "momentum": {"optimizer.momentum": 0.5, "optimizer.clip": None},
    "adamw": {"optimizer": "adamw", "optimizer.schedule": "constant"},
    "diloco": {"algorithm": "diloco", "algorithm.replicas": 2, "algorithm.period": 2},
    "async": {"algorithm": "async-sgd"},
    "ensemble": {"algorithm": "deep-ensemble", "algorithm.members": 2},
    "fedavg": {
        "algorithm": "fedavg",
        "algorithm.partition.num_clients": 4,
        "algorithm.clients_per_round": 2,
    },
    "dp-sgd": {"algorithm": "dp-sgd", "algorithm.noise_multiplier": 2.0},
    "dp-ftrl": {"algorithm": "dp-ftrl", "algorithm.noise_multiplier": 4.0, "algorithm.bands": 2},
}
"""Optimizers and algorithms, which train on the arrays."""


def first_experiment(name, home):
    """Returns the experiment of a run that is changed after two steps."""
    random = np.random.default_rng(0)
    x = random.normal(size=(60, 2)).astype(np.float32)
    model = research.LinearConfig()
    text = bytes(random.integers(97, 105, 600).tolist()).decode()
    if name in ("arrays", *METHODS):
        y = (x[:, 0] > 0.5).astype(np.int32)
        data = research.ArraysConfig(train=(x[:40], y[:40]), validation=(x[40:], y[40:]), batch=4)
    elif name == "table":
        rows = (f"{a},{b},{'pq'[int(a > 0.5)]},{'pq'[int(b > 0)]}\n" for a, b in x)
        (home / "rows.csv").write_text("a,b,y,z\n" + "".join(rows))
        data = research.CSVConfig(str(home / "rows.csv"), target="y", inputs=("a", "b"), batch=4)
    elif name == "images":
        data = research.ImagesConfig(name="digits", batch=4, hold_out=False)
    elif name == "chat":
        turns = ({"instruction": text[n : n + 2], "output": text[n + 2]} for n in range(100))
        (home / "chat.jsonl").write_text("".join(json.dumps(turn) + "\n" for turn in turns))
        model = TRANSFORMER
        template = "{% for m in messages %}{{ m.content }}<end>{% endfor %}"
        source = str(home / "chat.jsonl")
        data = research.ChatConfig(source, tokenizer(home), None, 16, 2, template_text=template)
    elif name == "text":
        (home / "text.txt").write_text(text)
        model = TRANSFORMER
        data = research.TextConfig(str(home / "text.txt"), "character", context=4, batch=4)
    else:
        tokenize_documents([text], home / "tokens", ByteTokenizer())
        model = TRANSFORMER
        data = research.TokensConfig(
            (str(home / "tokens"),), context=4, batch=4, validation_fraction=0.1
        )
    experiment = Experiment(model, data, optimizer=SGD, run=RUN, mesh=research.MeshConfig(data=1))
    return experiment.replace(METHODS.get(name, {}))


CHANGES = {
    "arrays": {
        "run.seed": 1,
        "run.log_every": 2,
        "run.evaluate_every": 1,
        "run.evaluate_batches": 1,
        "run.checkpoint_every": 1,
        "run.checkpoint_minutes": 5.0,
        "run.snapshot_every": 1,
        "run.snapshot_seconds": 5.0,
        "run.keep_checkpoints": 5,
        "run.keep_every": 1,
        "run.keep_best": "accuracy",
        "run.compress_checkpoints": True,
        "run.sample_tokens": 1,
        "run.tensorboard": True,
        "run.deterministic": True,
        "run.data_threads": 2,
        "run.log_layers": True,
        "run.new_layers": ("head",),
        "run.pad_streams": True,
        "run.batch_schedule": ("3:8",),
        "data.batch": 8,
        "data.transform": doubled,
        "data.evaluation_transform": doubled,
        "data.class_weights": "balanced",
        "data.classes": 3,
        "model.dtype": "bfloat16",
        "optimizer.learning_rate": 0.25,
        "mesh.data": 2,
        "sharding.zero": 1,
        "independent_examples": True,
    },
    "table": {
        "data.target": "z",
        "data.inputs": ("a",),
        "data.ignore": ("b",),
        "data.scaling": "client",
        "data.missing": "drop",
        "data.class_weights": "balanced",
        "data.validation": 0.3,
        "data.test": 0.3,
        "data.time": "a",
        "data.separator": ",",
    },
    "momentum": {"optimizer.momentum": 0.9, "optimizer.clip": 0.1, "optimizer.weight_decay": 0.1},
    "adamw": {"optimizer.beta2": 0.9, "optimizer.clip": None, "optimizer.skip_non_finite": True},
    "diloco": {"algorithm.replicas": 4, "algorithm.period": 1, "algorithm.outer_momentum": 0.5},
    "async": {"algorithm.workers": 2, "algorithm.durations.seconds": 2.0},
    "ensemble": {"algorithm.members": 3},
    "fedavg": {
        "algorithm.clients_per_round": 3,
        "algorithm.partition.seed": 1,
        "algorithm.partition.num_clients": 5,
        "algorithm.server_optimizer.learning_rate": 0.5,
    },
    "images": {"data.hold_out": True},
    "chat": {"data.context": 8, "data.pack": False, "data.validation_fraction": 0.3},
    "text": {
        "data.context": 8,
        "data.tokenizer": "byte",
        "data.validation_fraction": 0.3,
        "data.test_fraction": 0.3,
    },
    "tokens": {
        "data.context": 8,
        "data.validation_fraction": 0.3,
        "data.windows": "anywhere",
        "data.file_splits": False,
        "model.layers": 2,
        "model.width": 16,
        "model.heads": 1,
        "model.key_value_heads": 1,
        "model.head_dim": 2,
        "model.hidden": 4,
        "model.experts": 2,
        "model.positions": "learned",
        "model.normalization": "rms",
        "model.query_key_norm": True,
        "model.output_norms": True,
        "model.tied_head": not TRANSFORMER.tied_head,
        "model.bias": True,
        "model.query_key_value_bias": True,
        "model.rope_theta": 10.0,
        "model.window": 2,
        "model.dropout": 0.5,
        "model.epsilon": 0.1,
    },
}
"""Other values for the settings of each run."""

IN_CI = {
    ("arrays", "run.evaluate_every", "resume"),
    ("arrays", "data.transform", "resume"),
    ("table", "data.target", "resume"),
    ("table", "data.validation", "branch"),
}


def cases():
    for name, changes in CHANGES.items():
        for path in changes:
            for command in ("resume", "branch"):
                is_in_ci = (name, path, command) in IN_CI
                yield pytest.param(
                    name, path, command, marks=() if is_in_ci else pytest.mark.exhaustive
                )


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    """Returns a run after 2 steps, and the same run resumed to step 4 without a change."""
    trained = {}

    def runs(name):
        if name not in trained:
            home = tmp_path_factory.mktemp(name)
            first = research.train(first_experiment(name, home), directory=str(home / "first"))
            trained[name] = first, research.resume(shutil.copytree(first, home / "same"), steps=4)
        return trained[name]

    return runs


def value_of(experiment, path):
    return operator.attrgetter(path)(experiment)


@pytest.mark.parametrize(("name", "path", "command"), [*cases()])
def test_a_change_does_what_is_declared(name, path, command, runs, tmp_path):
    first, unchanged = runs(name)
    meaning = meaning_of(path, type(first.experiment.data).__name__)
    value = CHANGES[name][path]
    kind = meaning.at_resume if command == "resume" else meaning.at_branch
    before = value_of(first.experiment, path)
    assert value != before
    folder = tmp_path / "run"
    changes = {path: value, "run.steps": 4}
    try:
        if command == "resume":
            run = research.resume(shutil.copytree(first, folder), changes)
        else:
            run = research.branch(first, changes, directory=str(folder))
    except UserError:
        if kind is not Kind.REFUSED:
            raise
        if command == "resume":
            assert research.load(folder).experiment == first.experiment
        assert folder.exists() == (command == "resume")
        return
    assert value_of(run.experiment, path) == value
    if kind is Kind.RECORDED:
        # A branch on new examples has no checkpoint that belongs to its parent's.
        if meaning.at_resume is Kind.RECORDED:
            assert value_of(research.load(folder, 2).experiment, path) == before
        return
    # A refused setting may pass only if it has no effect.
    assert run.metrics["loss"][-1] == unchanged.metrics["loss"][-1]
    if path != "run.evaluate_batches":
        assert run.metrics["validation_loss"][-1] == unchanged.metrics["validation_loss"][-1]
    if kind is Kind.FREE:
        assert value_of(research.load(folder, 2).experiment, path) == value
        assert path not in identity_of_run(folder).history


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "command"),
    [
        ("dp-sgd", "resume"),
        pytest.param("dp-sgd", "branch", marks=pytest.mark.exhaustive),
        pytest.param("dp-ftrl", "resume", marks=pytest.mark.exhaustive),
    ],
)
def test_a_new_clipping_norm_holds_from_that_step_on(name, command, tmp_path):
    first = research.train(first_experiment(name, tmp_path), directory=str(tmp_path / "first"))
    changes = {"algorithm.clip_norm": 0.25, "run.steps": 4}
    if command == "resume":
        run = research.resume(first, changes)
    else:
        run = research.branch(first, changes, directory=str(tmp_path / "branch"))
    assert run.metrics["clip_norm"].tolist() == [1.0, 1.0, 0.25, 0.25]


@pytest.mark.exhaustive
def test_an_adapted_clipping_norm_stays_unless_the_adaptation_ends(tmp_path):
    adaptive = research.algorithms.AdaptiveClip(noise=1.0)
    same_noise = {"algorithm.seed": 1, "run.accept": "simulated-privacy"}
    experiment = first_experiment("dp-sgd", tmp_path).replace(same_noise, adaptive_clip=adaptive)
    whole = research.train(experiment, steps=3, directory=str(tmp_path / "whole"))
    run = research.train(experiment, directory=str(tmp_path / "run"))
    run = research.resume(run, steps=3, clip_norm=0.25)
    run = research.resume(run, steps=4, adaptive_clip=None)
    assert whole.metrics["clip_norm"][2] != 1.0
    assert run.metrics["clip_norm"].tolist() == [*whole.metrics["clip_norm"], 0.25]


def test_a_refusal_names_the_setting(runs, tmp_path):
    run = shutil.copytree(runs("table")[0], tmp_path / "run")
    with pytest.raises(UserError, match=r"--data.target is z, so .*: keep y, or use `research br"):
        research.resume(run, target="z", steps=4)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "change",
    [
        {"optimizer.clip": 1e9},
        pytest.param({"optimizer.weight_decay": 1e-12}, marks=pytest.mark.exhaustive),
    ],
)
@pytest.mark.parametrize(
    "command", ["resume", pytest.param("branch", marks=pytest.mark.exhaustive)]
)
def test_the_momentum_stays_if_a_part_without_state_joins_the_optimizer(
    change, command, runs, tmp_path
):
    """The new values have no effect, so any other loss comes from a lost momentum."""
    first, unchanged = runs("momentum")
    if command == "resume":
        run = research.resume(shutil.copytree(first, tmp_path / "run"), change, steps=4)
    else:
        run = research.branch(first, change, steps=4, directory=str(tmp_path / "run"))
    # Another program may round differently.
    np.testing.assert_allclose(run.metrics["loss"], unchanged.metrics["loss"], rtol=1e-6)


@pytest.mark.parametrize("change", [{"optimizer.momentum": 0.0}, {"optimizer": "adamw"}])
def test_the_refusal_of_another_state_names_the_setting(change, runs, tmp_path):
    run = shutil.copytree(runs("momentum")[0], tmp_path / "run")
    [(path, value)] = change.items()
    with pytest.raises(UserError, match=f"^--{path} {value} needs another state.*research branch"):
        research.resume(run, change, steps=4)


@pytest.mark.parametrize("command", [research.resume, research.branch])
def test_a_setting_of_a_wrong_type_gets_a_sentence(command, runs, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run = shutil.copytree(runs("momentum")[0], tmp_path / "run")
    inner = ("run.steps", "run.directory", "run.tokens", "data.batch", "optimizer.clip")
    for path in (*field_types(Experiment), *inner):
        with pytest.raises(UserError, match=f"^experiment.{path} is (1j|a complex)"):
            command(run, {path: 1j})
    with pytest.raises(UserError, match="must be a Run or the path of its folder"):
        command(None)


def test_moved_data_are_found_for_earlier_steps_too(runs, tmp_path):
    first, unchanged = runs("table")
    moved = str(shutil.copy(first.experiment.data.path, tmp_path))
    run = research.resume(shutil.copytree(first, tmp_path / "run"), {"data.path": moved}, steps=4)
    assert run.metrics["loss"][-1] == unchanged.metrics["loss"][-1]
    assert research.load(run.path, 2).experiment.data.path == moved
    assert identity_of_run(run).history == ""
