"""Orders of F, B and W: the bubbles and the memory of the papers, and what is refused."""

import random
from dataclasses import dataclass

import pytest

from research.errors import UserError
from research.parallel.pipelines.orders import gpipe
from research.parallel.pipelines.schedules import PipelineConfig
from research.parallel.pipelines.ticks import Ticks


@dataclass(frozen=True)
class RandomOrder:
    """A valid order: a random microbatch takes its next step. Chunks lie on random stages."""

    seed: int

    def __call__(self, stage, stages, microbatches):
        rng, rounds, has_weights = random.Random(self.seed), 1 + self.seed % 2, self.seed % 4 < 2
        owners = [owner for _ in range(rounds) for owner in rng.sample(range(stages), stages)]
        chunks = range(len(owners))
        ways = [
            [("F", m, c) for c in chunks] + [("B", m, c) for c in chunks[::-1]]
            for m in range(microbatches)
        ]
        while ways := [way for way in ways if way]:
            kind, m, chunk = rng.choice(ways).pop(0)
            ways += [[("W", m, chunk)]] * (kind == "B" and has_weights)
            if owners[chunk] == stage:
                yield kind, m, chunk


@pytest.mark.parametrize(("p", "m"), [(2, 4), (3, 6), (4, 8), (8, 32)])
def test_idle_time_and_saved_microbatches_are_those_of_the_papers(p, m):
    """Narayanan et al. 2021, §2.2, and Qi et al. 2023, table 2, with F = B = W = 1 for a stage."""
    expected = {
        "gpipe": (3 * (p - 1), m),
        "1f1b": (2 * (p - 1), p),  # their 3 (p - 1), but B sends before W runs
        "interleaved": (3 * (p - 1) / 2, p + (p - 1) / 2),
        "zb-h1": (p - 1, p),
        "zb-v": ((p - 1) / 2, p),  # all stages start a step together, so the last waits for F
    }
    for name, (idle, saved) in expected.items():
        schedule = PipelineConfig(name, skip_idle=True).build(p, m)
        ticks = Ticks(schedule)
        assert schedule.bubble == pytest.approx(idle / (3 * m + idle)), name
        assert ticks.sizes["forward"] / schedule.rounds == saved, name
        links = p * schedule.rounds - 1 - (name == "zb-v")
        assert ticks.messages().sum() == 2 * m * links, name


@pytest.mark.parametrize(("p", "m"), [(2, 4), (4, 8), (12, 60)])
def test_no_stage_waits_for_its_neighbors_recomputation(p, m):
    """With F = W = 1 and B = 2, only the first F and B of each other stage delay the first one."""
    schedule = PipelineConfig(skip_idle=True).build(p, m, remat=True)
    ticks, idle = Ticks(schedule), 3 * (p - 1)
    bubbles = [schedule.bubble, ticks.bubble({"forward": 1, "backward": 2, "weights": 1})]
    assert bubbles == pytest.approx([idle / (4 * m + idle)] * 2)
    assert ticks.sizes["forward"] == schedule.max_saved == p


def test_a_tick_lasts_as_long_as_its_slowest_stage():
    ticks = Ticks(PipelineConfig("gpipe", skip_idle=True).build(2, 2))
    # F takes 1, B 2, and a whole head 4. The ticks are F0, F1 | F0 head, F1 head B1, B1 | B0, B0.
    totals = {"forward": 2, "backward": 4, "loss": 4}
    assert ticks.bubble(totals, shares_loss=False) == pytest.approx(1 - 10 / (1 + 5 + 7 + 2 + 2))
    assert ticks.bubble(totals) == pytest.approx(1 - 10 / (1 + 3 + 5 + 2 + 2))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda own: own[1:], "stage 1 misses F of microbatch 0"),
        (lambda own: own + own[-1:], "stage 1 repeats B of microbatch 0"),
        (lambda own: [*own, ("W", 0)], "stage 0 misses W of microbatch 0"),
        (lambda own: own[::-1], "stage 1 would wait for ever at B of microbatch 0"),
        (lambda own: [*own, ("F", 2)], r"stage 1 has \('F', 2\): write"),
        (lambda own: 3, "stage 1 fails with TypeError"),
        (lambda own: own[9], r"stage 1 fails with IndexError.*stages=2, microbatches=2\)"),
        (lambda own: ["F0"], "stage 1 has 'F0': write"),
        (lambda own: [(*each, 0) for each in own], r"stage 1 has the chunks \[0\]"),
    ],
)
def test_a_wrong_order_is_refused_with_its_stage_and_action(change, message):
    def mine(stage, stages, microbatches):
        own = [*gpipe(stage, stages, microbatches)]
        return change(own) if stage else own

    with pytest.raises(UserError, match=f"in the schedule mine, {message}"):
        PipelineConfig(mine).build(2, 2)
