"""Several processes share the work of computing the digests of a checkpoint."""

import json
import sys
from hashlib import sha256
from pathlib import Path

import pytest

from research.hosts.launcher.launch import launch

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

read, of_file = [], digests.of_file
digests.of_file = lambda path: read.append(str(path)) or of_file(path)
folder = pathlib.Path(sys.argv[1])
sharding = jax.NamedSharding(MeshConfig(data=1, fsdp=2).build(jax.devices()), PartitionSpec("fsdp"))
checkpoints = Checkpoints(folder / "checkpoints")
checkpoints.save(3, {"kernel": jax.jit(lambda: jnp.ones((2, 9)), out_shardings=sharding)()})
checkpoints.close()
(folder / f"read-{processes.index()}").write_text(json.dumps(read))
"""


@pytest.mark.exhaustive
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
