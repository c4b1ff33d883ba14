"""An ordinary step has the results of plain JAX with every pass, and those of a plain loop with
every method. Each given step has an idiom that once gave a wrong result."""

import pytest

from tests.laws.random_steps.comparison import difference
from tests.laws.random_steps.grammar import RESULTS, Draw, draw

ONE_DEVICE = {"mesh": {}}


def step(model="convolutional", layout=ONE_DEVICE, **parts):
    return Draw(model, layout, jit="research", **parts)


GIVEN = {
    "padding beside a penalty, a key and a counter": step(
        "tokens in a scan", habits=("dropout",), fires="padding"
    ),
    "all results of replicas": step(
        layout={"mesh": {"replica": 2}},
        method="diloco",
        habits=("empty mask", "masters"),
        results=(*RESULTS,),
    ),
    "schedule-free clients": step(
        method="fedavg", optimizer="schedule-free", habits=("short batch",), results=(*RESULTS,)
    ),
    "transposed weights of clients": step(method="fedprox", view="transposed"),
    "masked weights in two losses": step(method="fedprox", view="masked", habits=("two losses",)),
    "stale master weights": step(
        method="stale gradients", view="transposed", habits=("masters", "dropout", "short batch")
    ),
    "masked weights with privacy": step(
        "tied", method="dp-sgd", view="masked", fires="ghost clipping"
    ),
}


@pytest.mark.slow_cases("schedule-free clients", "transposed weights of clients")
@pytest.mark.parametrize("case", [pytest.param(case, id=name) for name, case in GIVEN.items()])
def test_a_step_has_the_results_of_its_reference(case):
    assert difference(case) is None


@pytest.mark.exhaustive
@pytest.mark.fuzz(seeds=range(10))
def test_a_drawn_step_has_the_results_of_its_reference(seed):
    assert difference(draw(seed)) is None
