"""The server of a plain mean needs at most 5 times the model and 1 GB, for any number of sites."""

import contextlib
import os
import subprocess
import sys
import threading
from dataclasses import replace

import jax
import numpy as np
import pytest

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from research.deployment.federation.connection import take_part
from research.deployment.federation.folders import FederationFolder
from research.deployment.federation.gate import introduction
from research.deployment.federation.messages import Message, encode, to_arrays
from research.deployment.federation.server_setup import rehearse, results_of_site
from research.experiment import MLPConfig
from research.runs.saved import saved_experiment
from tests.deployment.federation.running import Federation, command, experiment_of

GB = 1e9


@pytest.mark.exhaustive
@pytest.mark.parametrize(("width", "sites"), [(7_100, 8), (17_350, 2)], ids=["200MB", "1.2GB"])
def test_peak_memory_of_the_server(width, sites, tables, tmp_path):
    """One site is real. The others send the same zeros in each round, to spare this machine."""
    names = ("east", *(f"site{number}" for number in range(1, sites)))
    experiment = experiment_of(tables, sites, 2, {"checkpoint_every": 1}, local_steps=1)
    experiment = replace(experiment, model=MLPConfig(widths=(width, width)))
    federation = Federation(tables, tmp_path / "f", experiment, names)
    training = rehearse(saved_experiment(federation.folder("server").run), names)
    with jax.set_mesh(training.setup.mesh):
        like = results_of_site(training)
    arrays = to_arrays(
        jax.tree.map(lambda leaf: np.full(leaf.shape, leaf.size == 1, leaf.dtype), like)
    )
    sums = {f"server/{name}": np.array(1.0) for name in ("loss", "targets", "accuracy")}
    answers = {
        "train": encode(Message("update", {}, arrays)),
        "evaluate": encode(Message("sums", {}, sums)),
    }
    answers["receipt"], model = encode(Message("thanks", {}, {})), len(answers["train"])
    del arrays

    def pretend(name):
        folder = FederationFolder.read(federation.path / "sites" / name)
        facts = introduction(folder, {"train": 9, "validation": 1, "test": 1})
        first = encode(Message("join", facts, {}))
        take_part(
            folder.address, folder.identity, first, lambda q: answers[q.kind], 120, len, tmp_path
        )

    with contextlib.ExitStack() as stack:

        def start(*words):
            environment = {**os.environ, "XLA_FLAGS": "", "JAX_DISABLE_MOST_OPTIMIZATIONS": "0"}
            words = [sys.executable, "-m", "research", "federate", *words]
            process = stack.enter_context(subprocess.Popen(words, env=environment))
            stack.callback(process.kill)
            return process

        server = start("server", federation.path)
        site = start("join", federation.places["east"], "--data", federation.files["east"])
        for name in names[1:]:
            threading.Thread(target=pretend, args=(name,), daemon=True).start()
        # VmHWM, because `ru_maxrss` of a child begins with the memory of this process.
        peaks = {server: 0, site: 0}
        while running := [process for process in peaks if process.poll() is None]:
            assert not server.returncode and not site.returncode
            for process in running:
                with (
                    contextlib.suppress(OSError, IndexError),
                    open(f"/proc/{process.pid}/status") as file,
                ):
                    peaks[process] = 1024 * int(file.read().split("VmHWM:")[1].split()[0])
            threading.Event().wait(0.05)
    print(
        f"\nmodel {model / GB:.2f} GB, {sites} sites: server {peaks[server] / GB:.2f} GB, "
        f"site {peaks[site] / GB:.2f} GB"
    )
    assert (server.returncode, site.returncode) == (0, 0)
    assert federation.rounds == 2 * [sorted(names)]
    command("verify", federation.places["east"])
    assert peaks[server] <= 5 * model + GB
