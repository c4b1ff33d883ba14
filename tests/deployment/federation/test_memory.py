"""The server of a plain mean needs at most 5 times the model and 1 GB, for any number of sites."""

import json
import os
import subprocess
import sys
import tracemalloc
from pathlib import Path

import jax
import numpy as np
import pytest

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from research.data import Clients
from research.data.federated.clients import CountedClients
from research.deployment.federation.deployable import deployable
from research.deployment.federation.server_setup import results_of_site, setup_of_server
from tests.deployment.federation.running import experiment_of

BENCHMARK = Path(__file__).parents[3] / "scripts" / "benchmarks" / "federation_memory.py"


def peaks_of_server(folder, *cases):
    """Returns the peak of each case in GB, after it is compared with the goal."""
    words = [sys.executable, BENCHMARK, "--output", folder / "result.json", "--cases", *cases]
    subprocess.run(words, env=os.environ | {"JAX_DISABLE_MOST_OPTIMIZATIONS": "0"}, check=True)
    found = json.loads((folder / "result.json").read_text())["gigabytes"].values()
    assert all(case["server"] <= 5 * case["model"] + 1 for case in found)
    return [case["server"] for case in found]


@pytest.mark.exhaustive
@pytest.mark.parametrize("cases", [("75x2", "75x24"), ("5x2", "5x100")], ids="-".join)
def test_the_server_keeps_no_array_and_no_large_buffer_for_each_site(cases, tmp_path):
    """One array for each of 22 further sites would be 0.55 GB, and chunks of 1 MB for each of 98
    sites 0.5 GB."""
    few, many = peaks_of_server(tmp_path, *cases)
    assert many < few + 0.3


@pytest.mark.exhaustive
def test_a_model_of_more_than_a_gibibyte(tmp_path):
    peaks_of_server(tmp_path, "1200x2")


@pytest.mark.exhaustive
def test_the_server_keeps_nothing_for_each_example_of_all_sites(tables):
    names = tuple(map(str, range(200)))
    experiment = deployable(experiment_of(tables, local_steps=1), len(names))
    setup_of_server(experiment, names)  # for its imports

    def peak(count):
        examples = {"train": count, "validation": 9, "test": 9}
        tracemalloc.start()
        try:
            setup = setup_of_server(experiment, names, [examples] * len(names))
            with jax.set_mesh(setup.mesh):
                results_of_site(setup.training)
            setup.data.files()
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    # An index of each example would take 80 MB in both. A table of Python, such as that of all
    # interned strings, may grow by many megabytes in one of them.
    assert min(peak(50_000), peak(50_001)) < 20e6


def test_counted_clients_are_those_that_earlier_releases_stored():
    sizes, names = [3, 70_000, 1], ("a", "b", "c")
    owners = np.repeat(np.arange(3), sizes)
    listed = Clients.of(owners, np.zeros_like(owners), 1, names)
    counted = CountedClients.of_sizes(names, sizes)
    assert counted.to_json() == listed.to_json()
    np.testing.assert_array_equal(counted[1], listed[1], strict=True)
