"""Each device gets its shard of a published model, and nothing else is read."""

import json
import platform
import subprocess
import sys
import threading
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import jax
import ml_dtypes
import numpy as np
import optax
import pytest
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from research import MeshConfig, PipelineConfig
from research.errors import UserError
from research.experiment import Experiment, HuggingFace, LoRA
from research.losses import CrossEntropy
from research.models.huggingface import export, find_model
from research.models.huggingface.hub import with_revision
from research.models.huggingface.tensors import WeightFiles
from research.recipe import BuiltModel, RunPlan, RunStep
from research.runs.preparation.initial_weights import pretrained_weights
from research.runs.preparation.pretrained import with_known_base
from tests.models.huggingface.test_huggingface import CONFIGS, TEXT, parameters_of, rewrite


def step_that_stores(stored):
    """Returns what the reader needs of a step, for meshes that no run has."""
    return SimpleNamespace(layout=SimpleNamespace(layers=SimpleNamespace(stored=stored)), orders={})


def in_rounds(parameters):
    blocks = jax.tree.map(lambda x: x.reshape(2, 2, *x.shape[1:]), parameters["blocks"])
    return parameters | {"blocks": blocks}


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["gpt2", "gemma3", "mixtral"])
def test_any_sharding_gets_the_exported_parameters(name, tmp_path):
    config = replace(CONFIGS[name], layers=4)
    parameters = parameters_of(config)
    export(config, TEXT, parameters, tmp_path, shard_bytes=20_000)
    mesh = Mesh(np.array(jax.devices()).reshape(2, 2, 2), ("a", "b", "c"))
    random = np.random.default_rng(0)

    def abstract(leaf):
        axes = random.permutation(np.array(["a", "b", "c", None, None]))
        axes = [
            axis if size % 2 == 0 else None for axis, size in zip(axes, leaf.shape, strict=False)
        ]
        sharding = NamedSharding(mesh, PartitionSpec(*axes))
        return jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=sharding)

    for layout in (in_rounds, lambda tree: tree):
        expected = layout(parameters)
        single = step_that_stores(layout)
        result = pretrained_weights(str(tmp_path), single, jax.tree.map(abstract, expected))
        # Gemma stores scales minus 1, which rounds.
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=2e-7), result, expected)
    export(config, TEXT, result, tmp_path / "again", shard_bytes=20_000)
    for file in tmp_path.glob("*.safetensors") if name != "gemma3" else ():
        assert (tmp_path / "again" / file.name).read_bytes() == file.read_bytes()


@pytest.mark.exhaustive
def test_a_stage_reads_the_layers_that_it_stores(tmp_path):
    config = replace(CONFIGS["llama"], layers=7)
    export(config, TEXT, parameters := parameters_of(config), tmp_path)
    mesh = MeshConfig(data=1, stage=2).build(jax.devices()[:2])
    plan = RunPlan(mesh, microbatches=4, pipeline=PipelineConfig("zb-v"), any_order=True)
    single = RunStep(BuiltModel(config, TEXT, CrossEntropy(), mesh), plan, optax.sgd(0.1))
    found = pretrained_weights(str(tmp_path), single, single.abstract_state.parameters)
    for stored, layers in zip(
        *(jax.tree.leaves(x["blocks"]) for x in (found, parameters)), strict=True
    ):
        rows = np.concatenate([layers, np.zeros_like(layers[:1])])[[0, 1, 2, 3, 6, 7, 4, 5]]
        np.testing.assert_array_equal(np.reshape(stored, rows.shape), rows)


@pytest.mark.exhaustive
def test_shards_together_read_each_matrix_once(tmp_path, monkeypatch):
    parameters = parameters_of(CONFIGS["llama"])
    export(CONFIGS["llama"], TEXT, parameters, tmp_path)
    mesh = Mesh(np.array(jax.devices()).reshape(4, 2), ("fsdp", "data"))
    sizes, read = [], WeightFiles.read

    def counted(files, name, part=()):
        value = read(files, name, part)
        sizes.extend([value.size] * ("up_proj" in name))
        return value

    def abstract(leaf):
        axes = (None, "fsdp") if leaf.ndim == 3 else ()
        sharding = NamedSharding(mesh, PartitionSpec(*axes))
        return jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=sharding)

    monkeypatch.setattr(WeightFiles, "read", counted)
    single = step_that_stores(lambda tree: tree)
    pretrained_weights(str(tmp_path), single, jax.tree.map(abstract, parameters))
    assert sizes == [24 * 40 // 4] * 3 * 4  # a quarter of the matrix, for 3 layers and 4 shards


def test_frozen_weights_keep_the_type_of_bfloat16_files(tmp_path):
    export(CONFIGS["llama"], TEXT, parameters_of(CONFIGS["llama"]), tmp_path)
    experiment = Experiment(model=HuggingFace(str(tmp_path)), adapter=LoRA())
    assert with_known_base(experiment).adapter.base_dtype == "float32"
    rewrite(tmp_path, lambda t: t.update({k: v.astype(ml_dtypes.bfloat16) for k, v in t.items()}))
    assert with_known_base(experiment).adapter.base_dtype == "bfloat16"


PAGE_FAULTS = """
import contextlib, resource, sys
import jax
from research import Experiment, RunConfig, TextConfig, train
from research.errors import UserError
run = RunConfig(initialize_from="some/model", directory=sys.argv[1])
with contextlib.suppress(UserError):  # the process is set up before any file is read
    train(Experiment(data=TextConfig("missing.txt", context=8, batch=1), run=run))
step, x = jax.jit(lambda x: jax.numpy.tanh(x @ x.T) @ x), jax.numpy.ones((5000, 4))
faults = []
for _ in range(21):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    step(x).block_until_ready()
    faults.append(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
print(sorted(faults)[5])
"""


@pytest.mark.exhaustive
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="it tests a setting of glibc")
def test_the_steps_of_a_pretrained_model_reuse_their_memory(tmp_path):
    """The step has a temporary array of 100 MB, which is 24,414 pages of 4 KiB.

    Without the setting, every step faults them in. With it, the heap still grows in a few steps,
    whose number differs from run to run, so the test takes the lower quartile of the steps.
    """
    command = [sys.executable, "-c", PAGE_FAULTS, tmp_path / "run"]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert int(done.stdout.splitlines()[-1]) < 1000


def use_server(server, monkeypatch):
    """Sends all requests for the Hub to a local `server`: those for listings and for files."""
    address = f"http://127.0.0.1:{server.server_port}"
    template = address + "/{repo_id}/resolve/{revision}/{filename}"
    monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", address)
    monkeypatch.setattr("huggingface_hub.constants.HUGGINGFACE_CO_URL_TEMPLATE", template)


@pytest.fixture
def hub(tmp_path, monkeypatch):
    """Returns a local server in place of the Hub, which refuses every model."""
    from huggingface_hub import constants

    class Refusing(BaseHTTPRequestHandler):
        def do_GET(self):
            is_gated = "gated" in self.path
            self.send_response(403 if is_gated else 404)
            self.send_header("X-Error-Code", "GatedRepo" if is_gated else "RepoNotFound")
            self.end_headers()
            self.wfile.write(json.dumps({"error": "no"}).encode())

    server = HTTPServer(("127.0.0.1", 0), Refusing)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    use_server(server, monkeypatch)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    yield constants
    server.shutdown()
    server.server_close()


def test_a_model_that_cannot_be_downloaded_names_the_fix(hub, monkeypatch):
    with pytest.raises(UserError, match="is gated: accept its terms at .*/some/gated, and run"):
        find_model("some/gated")
    with pytest.raises(UserError, match="does not give a model of this name: correct the name"):
        find_model("some/typo")
    monkeypatch.setattr(hub, "HF_HUB_OFFLINE", True)
    with pytest.raises(UserError, match="cannot be reached .* give its folder"):
        find_model("some/model")


def test_a_revision_outlasts_a_newer_download(hub, tmp_path):
    cached = tmp_path / "models--some--model"
    (cached / "refs").mkdir(parents=True)
    old, new = "a" * 40, "b" * 40
    for commit in (old, new):
        (cached / "snapshots" / commit).mkdir(parents=True)
        for name in ("config.json", "model.safetensors"):
            (cached / "snapshots" / commit / name).touch()
    (cached / "refs" / "main").write_text(old)
    place = with_revision("some/model")
    (cached / "refs" / "main").write_text(new)
    assert (find_model(place).name, find_model("some/model").name) == (old, new)


@pytest.fixture
def partly_cached(hub, tmp_path):
    """Returns the snapshot of an image classifier, as `AutoModel.from_pretrained` leaves it."""
    cached = tmp_path / "models--some--model"
    (snapshot := cached / "snapshots" / ("a" * 40)).mkdir(parents=True)
    (snapshot / "config.json").write_text('{"model_type": "resnet", "id2label": {"0": "cat"}}')
    (snapshot / "model.safetensors").touch()
    (cached / "refs").mkdir()
    (cached / "refs" / "main").write_text(snapshot.name)
    return snapshot


@pytest.mark.exhaustive
def test_a_partly_cached_model_gets_its_other_files(hub, partly_cached, monkeypatch):
    content = json.dumps({"image_mean": [0.1, 0.2, 0.3]}).encode()
    files = [{"type": "file", "path": "preprocessor_config.json", "size": len(content), "oid": "1"}]

    class Serving(BaseHTTPRequestHandler):
        def do_GET(self):
            body = json.dumps(files).encode() if "/tree/" in self.path else content
            self.send_response(200)
            self.send_header("Content-Length", len(body))
            self.send_header("X-Repo-Commit", partly_cached.name)
            self.send_header("ETag", "1")
            self.end_headers()
            if self.command == "GET":
                self.wfile.write(body)

        def do_HEAD(self):
            self.do_GET()

    with HTTPServer(("127.0.0.1", 0), Serving) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        use_server(server, monkeypatch)
        try:
            assert HuggingFace("some/model").config().mean == (0.1, 0.2, 0.3)
        finally:
            server.shutdown()


def test_a_partly_cached_model_is_refused_without_the_hub(hub, partly_cached, monkeypatch):
    monkeypatch.setattr(hub, "HF_HUB_OFFLINE", True)
    with pytest.raises(UserError, match="lacks the preprocessor_config.json .* cannot be reached"):
        HuggingFace("some/model").config()
