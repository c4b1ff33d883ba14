"""Several processes share the work of computing the digests of a checkpoint."""

import json
import sys
from hashlib import sha256
from pathlib import Path

import pytest

from research.hosts.launcher.launch import launch
from research.run_folder.storage import digests

ROOT = Path(__file__).parents[3]

SAVE = """
import json, pathlib, sys
from research.hosts.group import processes

processes.initialize(cpu_devices=1)

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec
from research.parallel.spmd.mesh import MeshConfig
from research.run_folder.storage import digests
from research.run_folder.storage.saving.checkpoints import Checkpoints

read, digests_of = [], digests._digests_of
digests._digests_of = lambda folder, names: read.extend(names) or digests_of(folder, names)
folder = pathlib.Path(sys.argv[1])
sharding = jax.NamedSharding(MeshConfig(data=1, fsdp=2).build(jax.devices()), PartitionSpec("fsdp"))
checkpoints = Checkpoints(folder / "checkpoints")
checkpoints.save(3, {"kernel": jax.jit(lambda: jnp.ones((2, 9)), out_shardings=sharding)()})
checkpoints.close()
(folder / f"read-{processes.index()}").write_text(json.dumps(read))
"""


@pytest.mark.distributed
def test_each_process_reads_the_files_that_it_has_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.delenv("XLA_FLAGS", raising=False)
    (tmp_path / "save.py").write_text(SAVE)
    program = [sys.executable, str(tmp_path / "save.py")]
    assert launch(2, [str(tmp_path)], program=program) == 0
    checkpoint = tmp_path / "checkpoints" / "3"
    saved = json.loads((checkpoint / "digests.json").read_text())["sha256"]
    assert saved == {name: sha256((checkpoint / name).read_bytes()).hexdigest() for name in saved}
    read = [json.loads((tmp_path / f"read-{process}").read_text()) for process in (0, 1)]
    assert sorted(Path(name).name for names in read for name in names) == sorted(
        Path(name).name for name in saved
    )
    for process in (0, 1):
        own = {Path(name).name for name in saved if f"ocdbt.process_{process}/d/" in name}
        assert own and own <= {Path(name).name for name in read[process]}


def test_a_file_that_has_changed_since_it_was_written_is_read_again(tmp_path: Path) -> None:
    for name in ("same", "changed"):
        path = tmp_path / "default" / "ocdbt.process_1" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(name)
    written = {
        name: file._replace(sha256="as sent")
        for name, file in digests.written_by(1, tmp_path).items()
    }
    path.write_text("changed again")
    digests.write(tmp_path, "run", 5, written)
    assert json.loads((tmp_path / "digests.json").read_text())["sha256"] == {
        "default/ocdbt.process_1/changed": sha256(b"changed again").hexdigest(),
        "default/ocdbt.process_1/same": "as sent",
    }
