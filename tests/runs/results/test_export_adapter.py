"""An adapter that `peft` does not know is exported alone, and gives the model with its base."""

import json

import numpy as np
from safetensors.numpy import load_file, save_file

import research


def test_the_adapter_of_any_model_adds_to_its_base(tmp_path):
    random = np.random.default_rng(0)
    kernel = random.normal(0, 0.1, (64, 10)).astype("float32")
    base = tmp_path / "base.safetensors"
    save_file({"output.kernel": kernel, "output.bias": np.zeros(10, "float32")}, base)
    experiment = research.Experiment(
        model=research.LinearConfig(),
        data=research.ImagesConfig(name="digits"),
        adapter=research.LoRA(rank=2),
        optimizer=research.SGD(0.1),
        mesh=research.MeshConfig(data=1),
        run=research.RunConfig(str(tmp_path / "run"), steps=2, initialize_from=str(base)),
    )
    run = research.train(experiment)
    folder = research.export(run, tmp_path / "adapter", only_adapter=True)
    arrays = load_file(folder / "adapter.safetensors")
    settings = json.loads((folder / "adapter.json").read_text())["adapter"]
    product = arrays.pop("output.lora_down") @ arrays.pop("output.lora_up")
    assert not arrays and abs(product).max() > 1e-3
    images = random.normal(size=(3, 8, 8, 1)).astype("float32")
    expected = images.reshape(3, 64) @ (kernel + settings["alpha"] / settings["rank"] * product)
    np.testing.assert_allclose(run.model(images), expected, atol=1e-5)  # float32
