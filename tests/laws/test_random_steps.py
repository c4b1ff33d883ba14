"""An ordinary step has the results of plain JAX with every pass, and those of a plain loop with
every method. Each given step has an idiom that once gave a wrong result."""

import itertools
from collections import Counter

import pytest

from tests.laws.random_steps import expressions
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


@pytest.mark.ci_cases("0-attention", "0-head")
@pytest.mark.fuzz(seeds=[0, 1])
@pytest.mark.parametrize("subject", SUBJECTS)
def test_a_drawn_step_has_the_results_of_its_reference(subject, seed):
    case = draw(f"{subject}/{seed}", subject)
    name, detail = verdict(case)
    # Only these networks have parts that Reigen may refuse. Further tests count how often it does.
    may_be_refused = case.model in ("blocks", "expressions") and name == "refused"
    assert name in ("right", "warned", "undecided") or may_be_refused, f"{case}: {detail}"


@pytest.mark.exhaustive
def test_a_step_fails_if_its_pass_has_not_fired():
    case = step("lookups", idioms=("index",), optimizer="tables: momentum", fires="sparse rows")
    assert difference(case) == "the pass for sparse rows has not fired"


def assert_few_are_not_right(cases, allowed):
    verdicts = Counter(verdict(case)[0] for case in cases)
    assert verdicts.keys() <= {"right", "warned", "undecided", "refused"}, verdicts
    assert verdicts.total() - verdicts["right"] <= allowed, verdicts


@pytest.mark.exhaustive
def test_few_models_are_refused():
    assert_few_are_not_right([draw(seed, "blocks") for seed in range(20)], allowed=1)


@pytest.mark.exhaustive
def test_few_losses_with_usual_layers_get_a_warning():
    cases = (draw(seed, "microbatches") for seed in itertools.count())
    usual = (case for case in cases if {*case.idioms} <= {*expressions.USUAL, "objective"})
    # The law allows 5 % of all draws. Among 50, chance adds up to three more.
    assert_few_are_not_right(itertools.islice(usual, 50), allowed=5)


def test_a_fault_is_shrunk_to_the_words_that_it_needs():
    def planted(case):
        return ["wrong" if "ref" in case.idioms and "average" in case.habits else "right"]

    case = Draw("blocks", ONE_DEVICE, idioms=("x0", "ref", "key"), habits=("clipping", "average"))
    expected = case._replace(idioms=("ref",), habits=("average",))
    assert smallest(case, "wrong", planted) == expected
