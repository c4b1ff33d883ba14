"""An export has the weights of any model, and the function that the user names."""

from dataclasses import dataclass
from typing import Any, NamedTuple

import jax
import numpy as np
import pytest
from flax import linen, nnx
from safetensors.numpy import load_file

import research
from research.errors import UserError
from research.tools.cli.main import main

X = np.random.default_rng(0).random((8, 4), np.float32)


class Code(NamedTuple):
    mean: Any


class Denoiser(linen.Module):
    def setup(self):
        self.scale = self.param("scale", linen.initializers.constant(3.0), (4,))
        self.dropout = linen.Dropout(0.5)

    def encode(self, x, train=True):
        return Code(self.dropout(x * self.scale, deterministic=not train))

    def __call__(self, x, level, train=False):
        return self.encode(x, train).mean * level


@dataclass(frozen=True)
class Model:
    def build(self, specification, rngs):
        return nnx.bridge.ToNNX(Denoiser(), rngs).lazy_init(X, 1.0)


def denoising(model, batch, context):
    return model(batch["inputs"], 0.5, context.training).sum(), len(batch["inputs"]), {}


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    data = research.ArraysConfig((X, X), (-X, -X), batch=8)
    still = research.SGD(learning_rate=0.0)
    experiment = research.Experiment(Model(), data, objective=denoising, optimizer=still)
    folder = str(tmp_path_factory.mktemp("export") / "run")
    return research.train(experiment, steps=1, directory=folder, tensorboard=False)


def outputs(folder, inputs):
    function = jax.export.deserialize(bytearray((folder / "function.jax").read_bytes()))
    return function.call(load_file(folder / "weights.safetensors"), inputs)["outputs"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_named", [False, True])
def test_the_weights_are_written_without_a_function(run, is_named, tmp_path, capsys):
    research.export(run, tmp_path, function="encode")
    if is_named:
        with pytest.raises(UserError, match=r"no function.jax \(.*py:\d+: TypeError: .*level"):
            research.export(run, tmp_path, function=lambda module, inputs: module(inputs))
    else:
        assert main(["export", str(run), "--to", str(tmp_path)]) == 0
        assert "no function.jax (Denoiser.__call__ needs `level`" in capsys.readouterr().err
    assert load_file(tmp_path / "weights.safetensors")["scale"].tolist() == [3] * 4
    assert not (tmp_path / "function.jax").exists()


def test_a_method_is_exported_in_evaluation_mode(run, tmp_path):
    research.export(run, tmp_path, function="encode")
    np.testing.assert_array_equal(outputs(tmp_path, X[:3])["mean"], 3 * X[:3])


def test_the_command_exports_a_function_with_its_own_inputs(run, tmp_path):
    (file := tmp_path / "serving.py").write_text(
        "import numpy as np\n"
        "example = np.ones((1, 4)), np.ones(1)\n"
        "def serve(module, inputs): return module(inputs[0], inputs[1][:, None])\n"
    )
    options = ["--function", f"{file}:serve", "--inputs", f"{file}:example"]
    assert main(["export", str(run), "--to", str(tmp_path), *options]) == 0
    np.testing.assert_array_equal(outputs(tmp_path, (X, np.full(8, 2, np.float32))), 6 * X)


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        ({"function": "encod"}, "no method of Denoiser: .*encode"),
        ({"inputs": (X, 0.5)}, "--inputs must be an array"),
        ({"function": "encode", "format": "huggingface"}, "are for --format jax"),
    ],
)
def test_a_wrong_option_changes_no_file(run, options, sentence, tmp_path):
    with pytest.raises(UserError, match=sentence):
        research.export(run, tmp_path, **options)
    assert not list(tmp_path.iterdir())


@pytest.mark.exhaustive
def test_a_transformer_that_hugging_face_lacks_has_the_format_jax(tmp_path, capsys):
    model = research.TransformerConfig(layers=1, width=8, heads=2, experts=2, experts_per_token=1)
    (text := tmp_path / "text.txt").write_text("to be or not to be " * 200)
    data = research.TextConfig(source=str(text), context=8, batch=8)
    settings = {"directory": str(tmp_path / "run"), "tensorboard": False, "sample_tokens": 0}
    run = research.train(research.Experiment(model, data), steps=1, **settings)
    research.export(run, tmp_path / "model")
    assert "this export has --format jax" in capsys.readouterr().err
    assert outputs(tmp_path / "model", np.zeros((3, 8), np.int32)).shape[:2] == (3, 8)


@pytest.mark.exhaustive
def test_an_ensemble_of_transformers_is_exported_whole(tmp_path):
    (text := tmp_path / "text.txt").write_text("to be or not to be " * 200)
    experiment = research.Experiment(
        model=research.TransformerConfig(layers=1, width=8, heads=2),
        data=research.TextConfig(source=str(text), context=8, batch=8),
        algorithm=research.algorithms.DeepEnsemble(members=2),
    )
    run = research.Stepper(experiment, mesh={"data": 1}).save(tmp_path / "run")
    weights = load_file(research.export(run, tmp_path / "model") / "weights.safetensors")
    assert {name.partition(".")[0] for name in weights} == {"member_0", "member_1"}
    with pytest.raises(UserError, match="holds one model"):
        research.export(run, tmp_path / "other", format="huggingface")
