"""Law 4 on GPUs and TPUs: what XLA makes of each algorithm there, compiled without any of them.

On each platform, XLA has other ways to undo what an algorithm saves; the other modules look at the
CPU backend. It sometimes gathers single numbers of each replica, such as the scale of an array, as
a sum with zeros: 4 bytes each.
"""

from importlib.util import find_spec

import pytest

from research.experiment import Experiment, MeshConfig, TextConfig, TransformerConfig
from research.runs.planning.inspect import inspect_experiment
from tests.laws.algorithms import REPLICATED, Row, over_algorithms

REPLICAS = 8
MODEL = TransformerConfig(layers=2, width=256, heads=4)
A_FEW_NUMBERS = 2048
"""Maximum size of the single numbers that replicas send for the 11 arrays of this model and for
the metrics (bytes)."""

TOPOLOGIES = {"h200:8": "jax_plugins", "v5e:2x4": "libtpu"}
"""Devices, and the package of the compiler for them."""


@pytest.mark.exhaustive
@pytest.mark.parametrize("topology", TOPOLOGIES)
@over_algorithms(REPLICATED)
def test_the_step_compiled_for_accelerators_sends_what_is_stated(row: Row, topology: str) -> None:
    if find_spec(TOPOLOGIES[topology]) is None:
        pytest.skip("needs a compiler: make setup EXTRA=cuda13 (GPUs) or EXTRA=tpu")
    data, mesh = TextConfig(batch=REPLICAS), MeshConfig(replica=REPLICAS, data=1)
    experiment = Experiment(MODEL, data, algorithm=row.algorithm, mesh=mesh)
    messages = [each for each in inspect_experiment(experiment, topology).traffic if each.axes]
    assert sum(each.wire for each in messages) > 50 * A_FEW_NUMBERS
    for each in messages:
        expected = each.expected or 0
        if topology == "h200:8" and row.algorithm == REPLICATED["local-sgd-groups"].algorithm:
            # XLA joins the sum in groups and the sum over groups, and sends less.
            assert 0 < each.wire < expected
        else:
            assert each.wire == pytest.approx(expected, abs=A_FEW_NUMBERS), each
