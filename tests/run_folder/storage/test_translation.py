"""Every layer keeps its values on the way between checkpoints, exports and meshes."""

import importlib
import json
import tracemalloc

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from safetensors.numpy import load_file

import research
from research.algorithms import DiLoCo
from research.models.huggingface.tensors import write_files
from research.parallel.layer_stacks.rows import Layers
from research.parallel.layer_stacks.stored_parameters import Parameter
from research.run_folder.storage.arrays.translation import Translation, Weights, by_path
from research.run_folder.storage.folder import RunFolder
from research.runs.preparation.restore import LoadedRun
from research.tools.cli.main import main
from tests.laws.test_structure import BASE, INTERLEAVED, STAGED, WIDTH, X

VALUES = np.arange(24, dtype=np.float32).reshape(8, 3)


def translation(stored, wanted, model, **options):
    whole = jax.NamedSharding(research.MeshConfig(data=1).build(), jax.P())
    stored, wanted = jax.device_put((stored, jax.tree.map(np.zeros_like, wanted)), whole)
    return Translation(Weights.of(stored, **options), wanted, model.copy)


def test_a_stack_is_read_by_whole_layers():
    mesh = research.MeshConfig(data=1, fsdp=2).build()
    layer = jax.ShapeDtypeStruct((6,), "f4", sharding=jax.NamedSharding(mesh, jax.P("fsdp")))
    wanted = {f"tower.{n}.w": layer for n in range(4)}
    model = {name: Parameter(paths=(name,), shape=(6,)) for name in wanted}

    def read(arrays):
        [(name, stack)] = arrays.items()
        assert stack.sharding.shard_shape(stack.shape) == (2, 6)
        return {name: jax.device_put(VALUES.reshape(4, 6), stack.sharding)}

    found = Translation(Weights({"tower.w": (4, 6)}, read), wanted, model.copy).read()
    np.testing.assert_array_equal([*found.values()], VALUES.reshape(4, 6))


def test_another_slice_of_a_list_has_other_layers_under_the_same_name():
    paths = tuple(f"tower.{n}.w" for n in range(8))
    model = {
        "tower_stack.w": Parameter(1, 1, paths=paths[:7], shape=(3,)),
        "tower.7.w": Parameter(paths=paths[7:], shape=(3,)),
    }
    wanted = {"mu.tower_stack.w": VALUES[:7], "mu.tower.7.w": VALUES[7]}
    found = translation({"mu.tower.0.w": VALUES[0], "mu.tower_stack.w": VALUES[1:]}, wanted, model)
    assert not found.misfits
    jax.tree.map(np.testing.assert_array_equal, found.read(), wanted)


@pytest.mark.parametrize(("name", "layers"), [("tower.w", 2), ("blocks.w", 0)])
def test_only_a_stack_has_rounds_whatever_its_name(name, layers):
    model = {name: Parameter(layers, paths=(name,), shape=(8, 3))}
    found = translation({name: VALUES.reshape(2, 4, 3)}, {name: VALUES.reshape(4, 2, 3)}, model)
    assert found.misfits == ([] if layers else [name])
    if layers:
        np.testing.assert_array_equal(found.read()[name], VALUES.reshape(4, 2, 3))


@pytest.mark.parametrize(
    ("stacks", "others"),
    [
        (["w"], ["mu.w", "prior.w"]),
        (["parameters.w", "optimizer.mu.w"], ["optimizer.mu.mu.w", "buffers.prior.w"]),
    ],
    ids=["module", "state"],
)
def test_only_a_stack_and_its_moments_have_its_order(stacks, others):
    """`mu.w` is another parameter, and `prior.w` a frozen copy. Both are stored in order."""
    model = {
        "w": Parameter(1, paths=("w",), shape=(8, 3)),
        "mu.w": Parameter(paths=("mu.w",), shape=(8, 3)),
    }
    wanted = dict.fromkeys(stacks + others, VALUES)
    stored = wanted | dict.fromkeys(stacks, VALUES[::-1])
    options = {"orders": {"w": (7, 6, 5, 4, 3, 2, 1, 0)}, "is_module": "w" in stacks}
    found = translation(stored, wanted, model, **options).read()
    np.testing.assert_equal(jax.device_get(found), wanted)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    directory = str(tmp_path_factory.mktemp("staged") / "run")
    return research.train(BASE, steps=1, momentum=0.9, directory=directory, **INTERLEAVED)


@pytest.mark.exhaustive
def test_an_export_in_several_files_starts_some_layers_of_a_stack(run, tmp_path, monkeypatch):
    stack = LoadedRun(RunFolder(run)).state.parameters["layers"]["kernel"]
    kernels = np.asarray(stack).reshape(-1, WIDTH, WIDTH)
    assert main(["export", str(run), "--to", str(tmp_path), "--mesh.stage", "1"]) == 0
    monkeypatch.setattr(
        importlib.import_module("research.runs.results.export_jax"), "SHARD_BYTES", 2500
    )
    research.export(run, tmp_path)
    files = json.loads((tmp_path / "weights.safetensors.index.json").read_text())["weight_map"]
    assert {file.name for file in tmp_path.glob("*.safetensors")} == {*files.values()}
    for number, kernel in enumerate(kernels):
        name = f"layers.{number}.kernel"
        np.testing.assert_array_equal(load_file(tmp_path / files[name])[name], kernel)
    new = research.Stepper(BASE).state.parameters["layers"][2]["kernel"]
    for place in (tmp_path, run):
        stepper = research.Stepper(BASE, initialize_from=str(place), new_layers=("2",), **STAGED)
        found = stepper.state.parameters["layers"]["kernel"]
        np.testing.assert_allclose(found, [*kernels[:2], new, kernels[3]], atol=1e-6)  # fused draws


@pytest.mark.exhaustive
def test_a_loaded_model_has_its_mesh_and_no_optimizer(run):
    model = research.load(run, mesh={"stage": 1, "fsdp": 4}).model
    assert {name.split(".")[0] for name in by_path(model._state)} == {"step", "parameters"}
    assert model._state.parameters["head"]["kernel"].addressable_data(0).size == WIDTH * 8 // 4
    np.testing.assert_allclose(model(X[:4]), run.module(X[:4]), atol=1e-5)  # sums in another order


@pytest.mark.exhaustive
def test_a_branch_warns_that_it_drops_the_outer_momentum(tmp_path, capsys):
    parent = research.train(
        BASE, steps=1, algorithm=DiLoCo(replicas=2), directory=str(tmp_path / "a")
    )
    research.branch(parent, steps=2, algorithm="synchronous", directory=str(tmp_path / "b"))
    assert "drops the state of the parent's outer optimizer" in capsys.readouterr().err


def test_files_have_all_types_and_the_host_holds_one_layer(tmp_path):
    kinds = ("float32", "bfloat16", "int32", "uint8", "bool", "complex64")
    arrays = {kind: VALUES.T.astype(jnp.dtype(kind)) for kind in kinds}
    arrays |= {"scalar": np.array(2.0), "empty": np.zeros((0, 2))}
    split = jax.NamedSharding(research.MeshConfig().build(), jax.P(None, "data"))
    arrays["stack"] = jax.device_put(np.ones((16, 512, 512), np.float32), split)
    parts = (part for array in arrays.values() for part in Layers.of(array))
    tracemalloc.start()
    write_files(tmp_path / "w.safetensors", arrays, parts, 2**30, is_shared=False)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < arrays["stack"].nbytes / 4
    for name, array in load_file(tmp_path / "w.safetensors").items():
        np.testing.assert_array_equal(array, arrays.pop(name), strict=True)
    assert not arrays
