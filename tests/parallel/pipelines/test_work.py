"""The estimates for stages and remat agree with formulas, and with compiled programs."""

import re
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import research
from research.hosts.group.log import forget_printed

MATRIX = np.ones((16, 16), "f4")
WEIGHTS = {"scale": MATRIX[0], "encoder": [MATRIX] * 4, "decoder": [MATRIX] * 4}
STACKS = WEIGHTS | {name: np.stack(WEIGHTS[name]) for name in ("encoder", "decoder")}
X = np.ones((128, 16), "f4")
LOCKSTEP = {"mesh": {"stage": 4}, "microbatches": 16, "skip_idle": False}


@pytest.fixture(autouse=True)
def new_warnings():
    forget_printed()


def looped(layers, x, memory=0.0):
    for w in layers:
        x = jnp.tanh((x + memory) @ w)
    return x


def scanned(layers, x, memory=0.0):
    return jax.lax.scan(lambda x, w: (looped([w], x, memory), None), x, layers)[0]


def translation(weights, x, run=looped):
    x *= weights["scale"]  # so every matmul has two gradients
    return run(weights["decoder"], x, run(weights["encoder"], x)).mean()


def chain(weights, x, between=lambda x: x):
    x = looped(weights["encoder"], x * weights["scale"])
    return looped(weights["decoder"], between(x)).mean()


def skip(weights, x):
    x = looped(weights["encoder"], x * weights["scale"])
    return (looped(weights["decoder"], x) * x).mean()


def decayed(weights, x):
    return chain(weights, x) + sum((w**2).sum() for w in jax.tree.leaves(weights))


def estimate(sharded, line="work"):
    share = int(re.search(rf"{line}: .*?estimated (\d+)%", repr(sharded))[1]) / 100
    return pytest.approx(share, abs=0.0051)  # it is printed in whole percent


# Each list has half of the work. In lockstep, 16 microbatches take 19 ticks. The loop of
# `translation` sends `x + memory`, so its first input needs the encoder a second time.
@pytest.mark.parametrize(
    ("loss", "weights", "options", "expected"),
    [
        (translation, WEIGHTS, {}, (2 / 2 + 1 / 8) * 19 / 16),
        (jax.jit(translation), WEIGHTS, {}, (2 / 2 + 1 / 8) * 19 / 16),
        (partial(translation, run=scanned), STACKS, {}, (1 / 2 + 1 / 8) * 19 / 16),
        (chain, WEIGHTS, {"skip_idle": True}, 1 / 2 + 1 / 8),
        (chain, WEIGHTS, {"schedule": "gpipe"}, 1 / 2 + 19 / 16 / 8),
        (skip, WEIGHTS, {"skip_idle": True}, 1 / 2 + 1 / 8 + 1 / 8),
        (decayed, WEIGHTS, {"blocks": "encoder"}, 19 / 16 / 8 + 1 / 8),
        (chain, WEIGHTS, {"blocks": "encoder", "microbatches": 64}, 67 / 64 / 8 + 1 / 2),
    ],
    ids=["memory", "jit", "scans", "first stage", "gpipe", "skip", "shared", "too few to share"],
)
def test_the_busiest_stage_has_the_share_of_the_formula(loss, weights, options, expected):
    options = LOCKSTEP | {"blocks": "decoder"} | options
    assert estimate(research.shard(loss, weights, X, **options)) == expected


@pytest.mark.exhaustive
@pytest.mark.parametrize(("loss", "blocks"), [(translation, "decoder"), (chain, "encoder")])
def test_the_busiest_stage_has_the_flops_of_the_compiled_step(loss, blocks):
    sharded = research.shard(loss, WEIGHTS, X, blocks=blocks, **LOCKSTEP)
    estimated = estimate(sharded)
    flops = research.inspect(sharded.jit(sharded.value_and_grad), WEIGHTS, X).flops
    assert flops / 4 / (6 * 8 * MATRIX.size) == estimated  # 6 FLOPs for each weight and example


def test_the_best_list_is_chosen_and_another_gets_a_warning_also_with_fsdp(capsys):
    options = LOCKSTEP | {"mesh": {"stage": 4, "fsdp": 2}}
    assert "4 of `encoder`" in repr(research.shard(translation, WEIGHTS, X, **options))
    assert capsys.readouterr().err == ""
    research.shard(translation, WEIGHTS, X, blocks="decoder", **options)
    assert 'that of encoder.0: try blocks="encoder" for 27%' in capsys.readouterr().err
    research.shard(chain, WEIGHTS, X[:32], blocks="encoder", **options)
    assert "microbatches of a multiple of 4 examples" in capsys.readouterr().err


def test_a_step_warns_if_its_stages_cannot_share_the_rest(capsys):
    loss = partial(chain, between=lambda x: x - x.mean(0))
    sharded = research.shard(loss, WEIGHTS, X, independent_examples=True, **LOCKSTEP)
    jax.eval_shape(sharded.value_and_grad, WEIGHTS, X)
    assert estimate(sharded) == 19 / 16 / 8 + 1 / 2
    assert "the busiest of 4 stages" in capsys.readouterr().err


def test_remat_tells_the_share_of_the_activations_in_its_blocks():
    def loss(weights, x):
        return chain(weights, looped([weights["stem"]], x).mean(1))

    x = np.ones((8, 32, 16), "f4")
    weights = WEIGHTS | {"stem": MATRIX}
    sharded = research.shard(loss, weights, x, mesh={"fsdp": 2}, remat=True, blocks="decoder")
    # A layer saves the inputs of its matmul and its tanh: the stem for 32 tokens, others for one.
    # The last tanh of the decoder counts as the loss.
    assert estimate(sharded, "memory") == 7 / (15 + 64)


@pytest.mark.parametrize(("rows", "has_scan"), [(8, False), (4096, True)])
def test_remat_stacks_no_copy_of_large_weights_that_do_little_work(rows, has_scan):
    weights = [jax.ShapeDtypeStruct((4096, 4096), "float32")] * 4
    x = jax.ShapeDtypeStruct((rows, 4096), "float32")
    sharded = research.shard(lambda *a: looped(*a).sum(), weights, x, mesh={"data": 1}, remat=True)
    assert ("blocks: 4" in repr(sharded)) == has_scan
