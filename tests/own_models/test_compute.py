"""The options of `--compute` change how an unedited model runs, and not what it learns."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import research
from research import ComputeConfig
from research.errors import UserError
from research.losses import FunctionLoss
from research.parallel.jaxprs.rewriting import equations_of
from research.recipe.findings import unreached
from tests.laws.run import largest_error
from tests.own_models import gpt, parallel_gpt
from tests.own_models.axes import (
    TOKENS,
    Built,
    assert_same,
    in_plain_flax,
    run_step_of,
    step_of,
    token_batch,
)
from tests.own_models.linen_and_scans import LinenLM, ScanLM, Settings
from tests.own_models.test_pipelines import RULES, Classifier, Counting, exhaustive

MIXED = ComputeConfig(dtype="bfloat16")
MODELS = {
    "list": (gpt.GPTConfig(), "blocks"),
    "blocks": (parallel_gpt.GPTConfig(), None),
    "linen": (Built(lambda rngs: LinenLM(Settings(0.3))), "layer"),
    "scan": (Built(lambda rngs: ScanLM(rngs, 0.3)), "layer"),
}


def matmuls(model, blocks, compute):
    single = run_step_of(model, blocks=blocks, compute=compute)
    with jax.set_mesh(single.mesh):
        traced = jax.make_jaxpr(single.update)(single.abstract_state, token_batch())
    return [each for each in equations_of(traced.jaxpr) if each.primitive.name == "dot_general"]


@pytest.mark.exhaustive
def test_a_scan_with_remat_on_a_mesh_equals_plain_flax():
    config, batch, compute = gpt.GPTConfig(dropout=0.0), token_batch(), ComputeConfig(remat="full")
    mesh = {"fsdp": 2, "tensor": 2}
    result = step_of(
        run_step_of(config, mesh, blocks="blocks", compute=compute, rules=RULES), batch
    )
    plain = config.build(TOKENS, nnx.Rngs(0))
    assert_same(result, *in_plain_flax(plain, result.parameters, batch, ("blocks",)))


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["linen", *map(exhaustive, ("list", "blocks", "scan"))])
def test_a_scan_keeps_dropout_and_evaluation(name):
    (model, blocks), batch = MODELS[name], token_batch()
    single = run_step_of(model, {"fsdp": 2}, blocks=blocks, compute=ComputeConfig(scan=True))
    result, expected = step_of(single, batch, True), step_of(run_step_of(model), batch, True)
    assert_same(result, expected.metrics["loss"], single.built.stack.stacked(expected.gradients))
    assert result.evaluated == pytest.approx(expected.evaluated, rel=2e-5)


@pytest.mark.exhaustive
def test_a_scan_updates_the_statistics_of_each_block():
    def make(rngs):
        def run(model, x, *_):
            for block in model.encoder.layers:
                x = block(x + 1)
            return x

        return Classifier(rngs, run=run, make=lambda rngs, _: Counting(rngs))

    def buffers(**settings):
        single = run_step_of(Built(make), **settings)
        with jax.set_mesh(single.mesh):
            step = single.jit(single.update)
            return step(single.init(), token_batch(per_token=False))[0].buffers

    scanned = buffers(blocks="encoder.layers", compute=ComputeConfig(remat="full"))
    assert largest_error(scanned, buffers())[0] < 1e-5
    np.testing.assert_allclose(scanned["encoder"]["layers"][3]["norm"]["mean"], 0.01, rtol=1e-3)


def test_a_scan_has_the_matmuls_of_one_block():
    # A block has 8 matmuls and the head has 1. Each has two more in the backward pass.
    assert len(matmuls(*MODELS["list"], ComputeConfig(remat="none"))) == 3 * (8 + 1)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", MODELS)
def test_full_remat_repeats_matmuls(name):
    saved, full = (matmuls(*MODELS[name], ComputeConfig(remat=r)) for r in ("dots", "full"))
    assert len(full) > len(saved)


@pytest.mark.slow_cases("list")
@pytest.mark.parametrize("name", MODELS)
def test_mixed_precision_reaches_every_matmul(name):
    types = [[x.aval.dtype for x in each.invars] for each in matmuls(*MODELS[name], MIXED)]
    # The gradient of the scores of attention has 32 bits.
    assert types and all(jnp.bfloat16 in operands for operands in types)


@pytest.mark.exhaustive
def test_mixed_precision_rounds_gradients_of_float32_parameters():
    model, batch = MODELS["linen"][0], token_batch()
    result, expected = (step_of(run_step_of(model, compute=c), batch) for c in (MIXED, None))
    assert largest_error(result.parameters, expected.parameters)[0] == 0
    assert 1e-4 < largest_error(result.gradients, expected.gradients)[0] < 0.1


def test_a_matmul_that_stays_wide_is_named():
    def run(model, x, *_):
        return x.astype(jnp.float32) @ model.condition.kernel[...]

    def loss(outputs, batch):  # its matmul stays wide too, but is no part of the model
        return (outputs.T @ outputs).sum(), len(outputs), {}

    model = Built(lambda rngs: Classifier(rngs, run=run))
    [sentence] = unreached(run_step_of(model, compute=MIXED, loss=FunctionLoss(loss)))
    assert f"test_compute.py:{run.__code__.co_firstlineno + 1}: if you" in sentence


def test_a_built_in_model_is_referred_to_its_own_settings():
    with pytest.raises(UserError, match=r"such as --model\.dtype"):
        research.Experiment(compute=MIXED).check()
