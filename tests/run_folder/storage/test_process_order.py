"""On TPU pods, JAX numbers the processes by their chips, and not by the ranks that connect them."""

import json
import os
import subprocess
import sys

import pytest

from tests.ports import free_port

SCRIPT = """
import json
import sys
from pathlib import Path

import jax
import numpy as np
from jaxlib import xla_client

import research
from research.hosts.group import processes
from research.run_folder.storage import digests
from research.run_folder.storage.memory import snapshots
from research.run_folder.storage.folder import RunFolder

make_client = xla_client.make_cpu_client
xla_client.make_cpu_client = lambda node_id, **others: make_client(node_id=1 - node_id, **others)
research.join_processes()
assert jax.process_index() == 1 - processes.index()

seen = {"recorded": []}
record_checkpoint, write = RunFolder.record_checkpoint, digests.write

def recording(folder, step):
    seen["recorded"].append(step)
    record_checkpoint(folder, step)

def writing(checkpoint, run, step, written, segments):
    seen["sent by"] = sorted({name.split("/")[1] for name in written if "ocdbt" in name})
    write(checkpoint, run, step, written, segments)

RunFolder.record_checkpoint, digests.write = recording, writing

folder = Path(sys.argv[1])
rows = jax.NamedSharding(research.MeshConfig().build(), jax.P("data"))

def start():
    return jax.make_array_from_callback((4,), rows, lambda index: np.arange(4.0)[index])

for steps in (1, 2):
    with research.open_run(folder / "run", steps=steps, tensorboard=False) as run:
        state = run.restore_or(start)
        for _ in run:
            run.record(state := state + 1)
seen["resumed"] = processes.to_host(state).tolist()

snapshots.Snapshots(folder / "memory", "run", every=1).save(2, state)
processes.barrier("snapshot")
restored = snapshots.restore(folder / "memory", "run", 2, state)
seen["snapshot"] = processes.to_host(restored).tolist()
print(json.dumps(seen))
"""


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_checkpoints_and_snapshots_work_if_jax_reverses_the_processes(tmp_path):
    group = {"RESEARCH_COORDINATOR": f"127.0.0.1:{free_port()}", "RESEARCH_PROCESSES": "2"}
    started = [
        subprocess.Popen(
            [sys.executable, "-c", SCRIPT, tmp_path],
            env=os.environ | group | {"RESEARCH_PROCESS": rank},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        for rank in "01"
    ]
    try:
        outputs = [process.communicate(timeout=120)[0] for process in started]
    finally:
        for process in started:
            process.kill()
    assert [process.returncode for process in started] == [0, 0], outputs
    first, second = (json.loads(output.splitlines()[-1]) for output in outputs)
    # Process 0 holds the folder's lock, so it must be the one that completes a checkpoint.
    assert (first["recorded"], second["recorded"]) == ([1, 2], [])
    assert first["sent by"] == ["ocdbt.process_0", "ocdbt.process_1"]
    for seen in (first, second):
        assert seen["resumed"] == seen["snapshot"] == [2, 3, 4, 5]
