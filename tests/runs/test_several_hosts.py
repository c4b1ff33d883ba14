"""Commands read a run that is sharded over two processes, with the results of a single one."""

import json
import sys

import numpy as np
import pytest
from safetensors.numpy import load_file

from research import load
from research.hosts.launcher.launch import launch
from research.runs.results.export import export
from tests.releases.stored import edit, unpack, use_one_device
from tests.runs import several_hosts

pytestmark = pytest.mark.distributed
CLOSE = {"rel": 1e-4, "abs": 1e-5}  # sums over devices have another order


def on_two_processes(root, meshes, *names):
    for name, mesh in meshes.items():
        edit(root / "runs" / name / "config.json", lambda config, m=mesh: config["mesh"].update(m))
    program = [sys.executable, "-P", several_hosts.__file__]
    assert launch(2, [str(root), *names], program=program, hang_seconds=300) == 0
    first, second = (json.loads((root / f"{index}.json").read_text()) for index in (0, 1))
    assert first == second
    return first


@pytest.mark.exhaustive
def test_language_models_evaluate_sample_export_load_and_initialize(tmp_path, monkeypatch):
    use_one_device(monkeypatch)
    expected = unpack("3891d6e", tmp_path)
    logits = load(tmp_path / "runs/text").model(several_hosts.TOKENS)
    export(tmp_path / "runs/lora", tmp_path / "merged-alone")
    export(tmp_path / "runs/lora", tmp_path / "adapter-alone", only_adapter=True)
    sharded, too_large = {"fsdp": 2, "tensor": 2}, {"fsdp": 64}
    results = on_two_processes(tmp_path, {"text": sharded, "lora": sharded, "tokens": too_large})
    for name in ("text", "tokens"):
        assert results[name] == pytest.approx(expected[name]["evaluation"]["loss"], **CLOSE)
    assert results["sample"] == expected["text"]["sample"]
    assert np.array(results["logits"]) == pytest.approx(logits, **CLOSE)
    for pair in (
        ("exported", "published"),
        ("again", "published"),
        ("merged", "merged-alone"),
        ("adapter", "adapter-alone"),
    ):
        ours, alone = (load_file(*(tmp_path / name).glob("*.safetensors")) for name in pair)
        assert ours.keys() == alone.keys()
        for name in ours:
            assert ours[name] == pytest.approx(alone[name], **CLOSE)


@pytest.mark.exhaustive
def test_all_families_evaluate_and_load(tmp_path, monkeypatch):
    use_one_device(monkeypatch)
    expected = unpack("3891d6e", tmp_path)
    replicated = ("diloco", "async-sgd", "deep-ensemble", "scaffold")
    meshes = {name: {"replica": 2, "tensor": 2} for name in replicated}
    meshes |= {name: {"fsdp": 4} for name in ("dp-sgd", "own-model")}
    meshes |= {"fedavg": {"replica": 64}}
    alone = several_hosts.families(tmp_path, *meshes)
    for name, (loss, logits) in on_two_processes(tmp_path, meshes, *meshes).items():
        assert loss == pytest.approx(expected[name]["evaluation"]["loss"], **CLOSE)
        assert np.array(logits) == pytest.approx(np.array(alone[name][1]), **CLOSE)
