"""Law 2: k steps, a checkpoint and N - k steps are N steps, bit for bit on the same mesh.

Here for every algorithm; `test_resume_of_runs.py` kills whole runs, and resumes them elsewhere.
"""

from pathlib import Path

import jax
import numpy as np
import pytest

from research.data import Batches, TextConfig
from research.parallel.spmd.layout import batch_sharding, rows_of_this_process
from research.parallel.spmd.mesh import MeshConfig
from research.tools.checks.laws import compare_resumed
from tests.laws.algorithms import Row, over_algorithms
from tests.laws.run import Run

pytestmark = pytest.mark.quick_cases


@pytest.mark.ci_cases(
    "synchronous",
    "diloco",
    "streaming-diloco",
    "async-sgd",
    "deep-ensemble",
    "fedavg",
    "dp-sgd",
    "dp-ftrl",
)
@over_algorithms()
def test_an_algorithm_continues_bit_for_bit_from_a_checkpoint(
    row: Row, shared_run: Run, tmp_path: Path
) -> None:
    """All that an algorithm remembers is in its state (errors, momenta, centers, what workers have
    fetched), or follows from the step. So the run that continues is a new one."""
    assert_continues(shared_run, row.run(row.places[0]), tmp_path)


def assert_continues(before, after, tmp_path):
    """Restores a checkpoint of the run `before` into the equal run `after`."""
    problem, _ = compare_resumed(before.setup, after.setup, tmp_path / "checkpoints")
    assert not problem, problem


# The order of the data ------------------------------------------------------------------------


def test_the_examples_of_a_step_are_those_of_any_number_of_hosts(config: Path) -> None:
    """The rows that hosts read make up one and the same batch, however many read them, and
    wherever they begin."""
    source = TextConfig(source=str(Path(__file__).parents[2] / "LICENSE"), context=16).load().train
    whole = Batches(source, batch=8, seed=5)
    for hosts in (1, 2, 4):
        parts = np.array_split(np.arange(8), hosts)
        for step in (0, 7, 2000):  # the last in another epoch
            read = [Batches(source, 8, seed=5).rows(step, rows)["inputs"] for rows in parts]
            np.testing.assert_array_equal(
                np.concatenate(read), source.rows(whole.indexes(step))["inputs"]
            )
    later = whole.iterate(3, np.arange(8))
    np.testing.assert_array_equal(next(later)["targets"], whole.rows(3, np.arange(8))["targets"])
    later.close()


def test_every_process_reads_its_own_rows_once() -> None:
    mesh = MeshConfig(data=4, tensor=2).build(jax.devices("cpu"))
    np.testing.assert_array_equal(rows_of_this_process(batch_sharding(mesh, 12), 12), np.arange(12))
