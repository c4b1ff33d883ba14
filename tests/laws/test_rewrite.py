"""The rewrite law: a random program trains as in plain JAX and optax, or is refused."""

import collections

import jax.numpy as jnp
import pytest

from research.parallel.pipelines import executor
from tests.laws import random_losses
from tests.laws.random_models import PATTERNS
from tests.laws.random_programs import Program, draw, judge, judge_library, smallest

DRAWS_IN_A_TEST = 20


@pytest.mark.ci_cases("inject+hash+booleans+key+maximum+flag+counter 1f1b+lockstep first_frozen 3")
@pytest.mark.parametrize(
    "program",
    [
        "inject+hash+booleans+key+maximum+flag+counter 1f1b+lockstep first_frozen 3",
        "ref+print+psum+logged+fixed_point+spread zb-h1+data sgd 2",
        "linen+psum+clipped+x0+inject_first+after_step scan partition 3",
        *(
            pytest.param(program, marks=pytest.mark.exhaustive)
            for program in (
                "inject+activation+constant 1f1b+tensor sgd 4",  # all kinds run, and one is chosen
                "inject+detached scan sgd 4",
                "attention+window+convolution+recurrence+associative remat+context sgd 4",
                "linen+attention+checkpoint+experts micro+context+zero2 sgd 3",
                "long+attention+linen zb-v+zero3 sgd 4",
                "inject_first+clipped+x0 gpipe+lockstep sgd 4",
                "capacity+balance micro+zero2 sgd 2",
                "capacity micro sgd 2",
            )
        ),
    ],
)
def test_idioms_that_were_rewritten_wrongly_are_right(program):
    verdict, detail = judge(Program.parse(program))
    assert verdict == "right", detail


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "program",
    [
        "attention+ragged+head plain+context sgd 2",
        pytest.param(
            "attention+ragged+head+linen 1f1b+context sgd 4", marks=pytest.mark.exhaustive
        ),
    ],
)
def test_the_idioms_of_patterns_get_their_kernels(program):
    verdict, detail = judge(Program.parse(program))
    assert verdict == "right" and all(words in detail for words in PATTERNS.values()), detail


@pytest.mark.exhaustive
def test_attention_as_it_is_written_runs_in_blocks_on_stages():
    verdict, detail = judge(Program.parse("long 1f1b sgd 2"))
    assert verdict == "right" and "runs blockwise, with its own operations" in detail, detail


@pytest.mark.exhaustive
@pytest.mark.fuzz(seeds=[0])
def test_a_random_program_is_right_or_refused(seed):
    program = draw(seed, 0)
    verdict, detail = judge(program)
    assert verdict in ("right", "refused"), f"{smallest(program, verdict)}: {detail}"


@pytest.mark.exhaustive
def test_few_random_programs_are_refused():
    programs = [draw(1, number) for number in range(DRAWS_IN_A_TEST)]
    verdicts = collections.Counter(judge(program)[0] for program in programs)
    assert verdicts.keys() <= {"right", "refused"}, verdicts
    assert verdicts["refused"] <= 0.05 * DRAWS_IN_A_TEST


@pytest.mark.fuzz(seeds=[0])
def test_the_library_computes_the_whole_batch_or_names_the_line_that_mixes_it(seed):
    program = draw(seed, 0)
    verdict, detail = judge_library(program)
    assert verdict == "right", f"{program}: {detail}"


@pytest.mark.exhaustive
def test_a_metric_with_an_infinite_derivative_spoils_no_gradient_of_the_library():
    verdict, detail = judge_library(Program.parse("unet+sown+logged+detached+integers remat sgd 4"))
    assert verdict == "right", detail


@pytest.mark.exhaustive
def test_the_law_catches_a_dummy_pass_that_adds_its_gradient(monkeypatch):
    add = executor._Stage._added

    def always(stage, carry, task, *gradients):
        return add(stage, carry, task._replace(is_busy=jnp.array(True)), *gradients)

    monkeypatch.setattr(executor._Stage, "_added", always)
    assert judge(Program.parse("inject 1f1b+lockstep sgd 2"))[0] == "wrong"


def test_a_fault_is_shrunk_to_the_words_that_it_needs():
    def planted(program):
        return ["wrong" if "ref" in program.idioms and "scan" in program.layout else "right"]

    assert (
        str(smallest(Program.parse("x0+ref+key scan+data"), "wrong", planted)) == "ref scan sgd 4"
    )


@pytest.mark.exhaustive
def test_random_losses_are_exact_in_microbatches_and_few_get_a_warning():
    count = 50
    verdicts = collections.Counter()
    for drawn in (random_losses.draw(1, number) for number in range(count)):
        verdict, detail = random_losses.judge_cheaply(drawn, "shard")
        assert verdict in ("right", "warned", "undecided", "refused"), f"{drawn}: {detail}"
        verdicts[verdict] += 1
    # The law allows 5 % of all draws. Among 50, chance adds up to three more.
    assert count - verdicts["right"] <= 0.11 * count, verdicts


@pytest.mark.exhaustive
@pytest.mark.fuzz(seeds=[random_losses.FIRST_WIDE_SEED])
def test_no_wide_draw_is_wrong_or_crashes_in_either_front_end(seed):
    drawn = random_losses.draw(seed, 0)
    for front_end in random_losses.FRONT_ENDS:
        verdict, detail = random_losses.judge_cheaply(drawn, front_end)
        assert verdict not in ("wrong", "crashed"), f"{front_end} {drawn}: {detail}"


@pytest.mark.parametrize(
    "blocks",
    [
        ("batch_norm",),
        *(
            pytest.param(
                ("batch_norm", "balance", "counts", "numbered", *around),
                marks=pytest.mark.exhaustive,
            )
            for around in ((), ("scan",), ("checkpoint",))
        ),
    ],
    ids="+".join,
)
def test_layers_that_mix_examples_do_what_their_warning_says(blocks):
    drawn = random_losses.Loss("x", "(z**2).mean()", "z", blocks, {"mesh": {}, "microbatches": 4})
    verdict, detail = random_losses.judge(drawn)
    assert verdict == "warned", detail


def test_a_maximum_after_layers_that_mix_examples_has_its_gradient():
    options = {"mesh": {}, "microbatches": 4}
    drawn = random_losses.Loss("x", "z[:, 0].max()", "z", ("batch_norm",), options)
    verdict, detail = random_losses.judge(drawn)
    assert verdict == "warned", detail
