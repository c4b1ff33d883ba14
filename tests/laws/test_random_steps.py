"""An ordinary step has the results of plain JAX with every pass, and those of a plain loop with
every method. Each given step has an idiom that once gave a wrong result."""

from collections import Counter

import pytest

from tests.laws.random_steps.comparison import difference, smallest, verdict
from tests.laws.random_steps.grammar import RESULTS, SUBJECTS, Draw, draw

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


@pytest.mark.ci_cases("0-attention", "0-head", "0-masks", "0-lookups")
@pytest.mark.fuzz(seeds=[0, 1])
@pytest.mark.parametrize("subject", SUBJECTS)
def test_a_drawn_step_has_the_results_of_its_reference(subject, seed):
    case = draw(f"{subject}/{seed}", subject)
    name, detail = verdict(case)
    # Only these networks have parts that Reigen may refuse. The next tests count how often it does.
    may_be_refused = case.model in ("blocks", "expressions") and name == "refused"
    assert name in ("right", "warned", "undecided") or may_be_refused, f"{case}: {detail}"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("subject", "count", "allowed"),
    # The law allows 5 % of all draws. Among 50, chance adds up to three more.
    [("blocks", 20, 1), ("microbatches", 50, 5)],
)
def test_few_drawn_steps_are_refused_or_get_a_warning(subject, count, allowed):
    verdicts = Counter(verdict(draw(seed, subject))[0] for seed in range(count))
    assert verdicts.keys() <= {"right", "warned", "undecided", "refused"}, verdicts
    assert count - verdicts["right"] <= allowed, verdicts


def test_a_fault_is_shrunk_to_the_words_that_it_needs():
    def planted(case):
        return ["wrong" if "ref" in case.idioms and "average" in case.habits else "right"]

    case = Draw("blocks", ONE_DEVICE, idioms=("x0", "ref", "key"), habits=("clipping", "average"))
    expected = case._replace(idioms=("ref",), habits=("average",))
    assert smallest(case, "wrong", planted) == expected
