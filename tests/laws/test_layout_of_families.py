"""Law 1 for every family of algorithms on every axis of the mesh, unless it refuses that axis."""

from dataclasses import fields, replace

import pytest

from research.algorithms import FedAvg
from research.data import Natural
from research.errors import UserError
from research.experiment import MeshConfig
from tests.laws.algorithms import EXAMPLES, PLACES, Place
from tests.laws.models import LICENSE, MIXTURE, SMALL, TEXT, Case
from tests.laws.run import Run
from tests.laws.test_layout import assert_equal_on_one_device

CASES = {
    **SMALL,
    "mixture": Case(replace(MIXTURE, layers=1, capacity_factor=None, dropout=0.0), TEXT),
}
OTHER_PLACES = {
    "context-expert": Place(MeshConfig(replica=2, data=1, context=2, expert=2), None, "mixture"),
    "stage-data": Place(MeshConfig(replica=2, stage=2, data=2), None, "text", 2),
    "data-fsdp": Place(MeshConfig(replica=2, data=2, fsdp=2), None, "clients"),
}
ADDED = {
    "diloco": ["context-expert"],
    "async-sgd": ["context-expert", "stage-data"],
    "deep-ensemble": ["context-expert", "stage-data"],
    "fedavg": ["context-expert", "stage-data", "data-fsdp"],
}
"""Places with the axes that a family's first row lacks. `test_layout_of_models.py` has synchronous
training on all of its axes."""

REFUSED = {
    ("synchronous", "replica"): "needs several models",
    ("dp-sgd", "replica"): "needs several models",
    ("dp-sgd", "stage"): "--mesh.stage|--optimizer.microbatches",
    ("dp-sgd", "context"): "clips the gradient of each example",
    ("dp-sgd", "expert"): "clips the gradient of each example",
}


@pytest.mark.exhaustive
@pytest.mark.parametrize(("name", "where"), [(n, where) for n in ADDED for where in ADDED[n]])
def test_a_family_computes_the_same_on_its_other_axes(name, where, tmp_path):
    row, place = EXAMPLES[name], OTHER_PLACES[where]
    case, algorithm = CASES[place.case], row.with_models(place.models)
    if name == "fedavg" and case.data == TEXT:  # clients need a text each
        lines = [line.strip() for line in LICENSE.read_text().splitlines() if line.strip()]
        for client in range(2):
            (tmp_path / f"{client}.txt").write_text("\n".join(lines[10 + client : 20 : 2]))
        case = case.with_data(source=str(tmp_path / "*.txt"), files_are_clients=True, batch=8)
        algorithm = FedAvg(partition=Natural(), clients_per_round=2)
    assert_equal_on_one_device(row, Run(case, place.mesh, algorithm, place.microbatches))


@pytest.mark.parametrize(("name", "axis"), REFUSED)
def test_a_family_refuses_an_axis(name, axis):
    case, microbatches = (CASES["text"], 2) if axis == "stage" else (CASES["mixture"], 1)
    with pytest.raises(UserError, match=REFUSED[name, axis]):
        Run(case, MeshConfig(**{"data": 1, axis: 2}), EXAMPLES[name].with_models(2), microbatches)


@pytest.mark.parametrize("name", sorted(EXAMPLES.keys() - {"synchronous"}))
def test_every_axis_is_run_or_refused(name):
    places = [PLACES[place] for place in EXAMPLES[name].places]
    places += [OTHER_PLACES[place] for place in ADDED.get(name, [])]
    for axis in (field.name for field in fields(MeshConfig)):
        is_run = any((getattr(place.mesh, axis) or 1) > 1 for place in places)
        assert is_run != ((name, axis) in REFUSED), axis
