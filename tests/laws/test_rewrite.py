"""The rewrite law for programs that once broke it: they train as in plain JAX and Optax.

`test_random_steps.py` draws new ones from the same grammar.
"""

import jax.numpy as jnp
import pytest

from research.parallel.pipelines import executor
from tests.laws.random_steps.blocks import PATTERNS
from tests.laws.random_steps.comparison import judged
from tests.laws.random_steps.grammar import Draw, of_blocks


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
    verdict, detail = judged(of_blocks(program))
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
    verdict, detail = judged(of_blocks(program))
    assert verdict == "right" and all(words in detail for words in PATTERNS.values()), detail


@pytest.mark.exhaustive
def test_attention_as_it_is_written_runs_in_blocks_on_stages():
    verdict, detail = judged(of_blocks("long 1f1b sgd 2"))
    assert verdict == "right" and "runs blockwise, with its own operations" in detail, detail


@pytest.mark.exhaustive
def test_a_metric_with_an_infinite_derivative_spoils_no_gradient_of_the_library():
    program = "unet+sown+logged+detached+integers remat sgd 4"
    verdict, detail = judged(of_blocks(program, jit="sharded"))
    assert verdict == "right", detail


@pytest.mark.exhaustive
def test_the_law_catches_a_dummy_pass_that_adds_its_gradient(monkeypatch):
    add = executor._Stage._added

    def always(stage, carry, task, *gradients):
        return add(stage, carry, task._replace(is_busy=jnp.array(True)), *gradients)

    monkeypatch.setattr(executor._Stage, "_added", always)
    assert judged(of_blocks("inject 1f1b+lockstep sgd 2"))[0] == "wrong"


def in_microbatches(value, idioms):
    layout = {"mesh": {}, "microbatches": 4}
    return Draw("expressions", layout, idioms=idioms, texts=("x", value, "z"))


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
    verdict, detail = judged(in_microbatches("(z**2).mean()", blocks))
    assert verdict == "warned", detail


def test_a_maximum_after_layers_that_mix_examples_has_its_gradient():
    verdict, detail = judged(in_microbatches("z[:, 0].max()", ("batch_norm",)))
    assert verdict == "warned", detail
