"""Every model starts from a run, an export, an Orbax tree or safetensors."""

import shutil
from dataclasses import dataclass

import jax
import numpy as np
import orbax.checkpoint as ocp
import pytest
from flax import nnx
from safetensors.numpy import save_file

import research
from research import ArraysConfig, Experiment, LoRA, RunConfig, TextConfig, TransformerConfig, load
from research.algorithms import DPSGD, DiLoCo
from research.errors import UserError
from research.privacy.accounting import SEEN_BY_PARENT
from research.recipe.evaluation.one_model import evaluator_of
from research.run_folder.storage.arrays.translation import by_path
from research.run_folder.storage.folder import RunFolder
from research.runs.preparation.initial_state import new_state
from research.runs.preparation.pretrained_inputs import with_encoding_of, with_fixed_start
from research.runs.storage.guarantee import judge
from research.tools.cli.options import override
from tests.runs.test_branches import write_table
from tests.runs.test_history import X, Y, files_of


class Net(nnx.Module):
    def __init__(self, inputs, width, outputs, has_statistics, rngs):
        self.body = nnx.Linear(inputs, width, rngs=rngs)
        self.norm = (nnx.BatchNorm if has_statistics else nnx.LayerNorm)(width, rngs=rngs)
        self.head = nnx.Linear(width, outputs, rngs=rngs)

    def __call__(self, x):
        return self.head(nnx.relu(self.norm(self.body(x))))


@dataclass(frozen=True)
class Own:
    width: int = 8
    has_statistics: bool = True

    def build(self, specification, rngs):
        sizes = specification.shape[0], self.width, specification.outputs
        return Net(*sizes, self.has_statistics, rngs)


EXPERIMENT = Experiment(
    model=Own(),
    data=ArraysConfig(train=(X, Y), validation=(X + 1, Y), batch=8, classes=2),
    optimizer=research.AdamW(learning_rate=0.05),
    run=RunConfig(steps=4, keep_every=2, tensorboard=False, sample_tokens=0),
)


@pytest.fixture(scope="module")
def parent(tmp_path_factory):
    return research.train(EXPERIMENT, directory=tmp_path_factory.mktemp("weights") / "parent")


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def arrays_of(module):
    return by_path(jax.device_get(nnx.to_pure_dict(nnx.state(module))))


def started(place, experiment=EXPERIMENT, **settings):
    """Returns the arrays of the module with which a run would start."""
    experiment = with_fixed_start(experiment.replace(initialize_from=place, **settings))
    setup = research.prepare(experiment)
    with jax.set_mesh(setup.mesh):
        return arrays_of(evaluator_of(setup.training.engine).modules(new_state(setup))[0])


@pytest.mark.exhaustive
def test_every_source_gives_all_arrays_on_another_mesh(parent, tmp_path):
    before, module = files_of(parent), load(parent, 2).module
    expected = arrays_of(module)
    save_file({f"params/{n.replace('.', '/')}": a for n, a in expected.items()}, "w.safetensors")
    with ocp.StandardCheckpointer() as saver:
        saver.save(tmp_path / "tree", {"model": nnx.state(module), "step": 2})
    export = research.export(parent, "export", step=2)
    steps = f"{parent}@2", parent / "checkpoints" / "2", load(parent, step=2)
    for place in (*steps, export, "w.safetensors", "tree"):
        np.testing.assert_equal(started(place, mesh={"data": 1, "fsdp": 8}), expected)
    assert files_of(parent) == before


@pytest.mark.exhaustive
def test_a_head_for_other_classes_is_new(parent, capsys):
    arrays, expected = started(parent, classes=3), arrays_of(parent.module)
    assert "new         head.bias, head.kernel" in capsys.readouterr().out
    np.testing.assert_array_equal(arrays["body.kernel"], expected["body.kernel"])
    assert not started(parent, new_layers=["body"])["body.bias"].any()


@pytest.mark.exhaustive
def test_bad_weights_leave_no_run(parent, tmp_path):
    save_file({"fc.weight": X}, "other.safetensors")
    renamed = {n.replace("body", "backbone"): a for n, a in arrays_of(parent.module).items()}
    save_file(renamed, "renamed.safetensors")
    for problem, settings in {
        r"body.kernel is \(4, 8\) there and \(4, 2\) here.*head.kernel is \(8, 2\)": {"width": 2},
        "steps 2, 4": {"initialize_from": f"{parent}@3"},
        "has fc.weight, and the model has body.bias": {"initialize_from": "other.safetensors"},
        "lacks body.bias, .* --run.new-layers body": {"initialize_from": "renamed.safetensors"},
        "has no steps: leave out @2": {"initialize_from": "other.safetensors@2"},
        "names two steps": {"initialize_from": f"{parent}/checkpoints/2@4"},
        "there is no folder": {"initialize_from": parent.parent / "typo"},
        "add --adapter.trained head": {"adapter": LoRA(), "classes": 3},
    }.items():
        with pytest.raises(UserError, match=problem):
            research.train(EXPERIMENT, directory="new", **{"initialize_from": parent} | settings)
        assert not (tmp_path / "new").exists()


@pytest.mark.exhaustive
def test_replicas_give_their_mean():
    algorithm, model = DiLoCo(replicas=2, period=100), Own(has_statistics=False)
    run = research.train(EXPERIMENT, algorithm=algorithm, model=model, batch=16, steps=2)
    np.testing.assert_equal(started(run, model=model), arrays_of(run.module))


@pytest.mark.exhaustive
def test_lora_trains_on_the_frozen_weights_of_a_run(parent, tmp_path):
    base = shutil.copytree(parent, tmp_path / "base")
    settings = {
        "adapter": LoRA(rank=2),
        "mesh": research.MeshConfig(data=2),
    }  # not that of the base
    run = research.train(EXPERIMENT, initialize_from=base, steps=2, **settings)
    arrays, expected = arrays_of(run.module), arrays_of(parent.module)
    np.testing.assert_array_equal(arrays["body.kernel"], expected["body.kernel"])
    assert arrays["body.lora_up"].any()
    assert research.evaluate(run)["loss"] == pytest.approx(run.metrics["validation_loss"][-1])
    shutil.rmtree(base)
    with pytest.raises(UserError, match="the weights below this adapter were in"):
        research.evaluate(run)


@pytest.mark.exhaustive
def test_a_table_keeps_the_scales_and_the_classes_of_its_parent(tmp_path):
    first = research.train(EXPERIMENT, data=write_table(tmp_path / "a.csv", 0), steps=0)

    def schema(names):
        data = write_table(tmp_path / "b.csv", 5, names)
        experiment = with_fixed_start(EXPERIMENT.replace(data=data, initialize_from=first))
        return experiment.data.load().schema

    assert schema(["yes"]).targets.names == ("no", "yes")
    other = schema(["a", "b"])
    assert other.targets.names == ("a", "b")
    assert other.inputs.columns[0].mean == first.schema.inputs.columns[0].mean


@pytest.mark.exhaustive
def test_a_language_model_keeps_its_tokens_and_fills_pipeline_stages(tmp_path):
    (tmp_path / "a.txt").write_text("abcd " * 200)
    (tmp_path / "b.txt").write_text("dcb" * 300)
    model = TransformerConfig(layers=4, width=8, heads=2)
    data = TextConfig("a.txt", "character", context=4, batch=8)
    experiment = EXPERIMENT.replace(model=model, data=data, steps=0)
    first = research.train(experiment)
    stages = {
        "mesh": {"stage": 2, "data": 4},
        "rounds": 2,
        "microbatches": 2,
        "pipeline.schedule": "interleaved",
    }
    arrays = started(first, experiment, source="b.txt", seed=1, **stages)
    np.testing.assert_equal(arrays, arrays_of(first.module))


@pytest.mark.exhaustive
def test_the_verdict_knows_the_data_of_every_ancestor(tmp_path):
    experiment = EXPERIMENT.replace(has_statistics=False, steps=0)
    other = ArraysConfig(train=(-X, Y), validation=(X, Y), batch=8, classes=2)
    first = research.train(experiment)
    second = research.train(experiment, data=other, initialize_from=research.export(first, "out"))
    private = experiment.replace(
        algorithm=DPSGD(noise_multiplier=3.0), steps=1, public_weights=True
    )
    seen = research.train(private, initialize_from=second, accept="simulated-privacy")
    unseen = research.train(private, initialize_from=first, data=other)
    for folder in (first, second, tmp_path / "out"):
        shutil.rmtree(folder)
    assert (judge(RunFolder(seen)), judge(RunFolder(unseen))) == ((SEEN_BY_PARENT,), ())


@pytest.mark.parametrize(
    ("words", "is_replaced"),
    [
        ("--data.batch 2", True),
        ("--data.tokenizer character", True),
        ("--data.tokenizer byte", False),
        ("--data.tokenizer bpe", False),
    ],
)
def test_a_stated_tokenizer_is_not_replaced_by_another_kind(words, is_replaced, tmp_path):
    (tmp_path / "tokenizer.json").write_text('{"kind": "character", "characters": "ab"}')
    experiment = override(Experiment(), words.split(), "research train")
    tokenizer = with_encoding_of(tmp_path, experiment).data.tokenizer
    assert (tokenizer == str(tmp_path)) == is_replaced


def test_weights_with_more_layers_are_not_cut_without_consent(tmp_path):
    def mlp(*widths, **settings):
        return EXPERIMENT.replace(model=research.MLPConfig(widths=widths), **settings)

    deep = research.train(mlp(8, 8), steps=1, directory=tmp_path / "deep")
    weights = research.export(deep, tmp_path / "export") / "weights.safetensors"
    for place in (deep, weights):
        with pytest.raises(UserError, match="more layers.*layer_1.*accept fewer-layers"):
            research.Stepper(mlp(8), initialize_from=str(place))
    research.Stepper(mlp(8, accept="fewer-layers"), initialize_from=str(weights))
