"""Linen's blocks and a model's own scan run in a pipeline as they do in plain Flax."""

from functools import cache

import jax
import jax.numpy as jnp
import optax
import pytest
from flax import nnx

from research.errors import UserError
from tests.own_models.axes import (
    Built,
    assert_same,
    in_plain_flax,
    run_step_of,
    specs,
    step_of,
    token_batch,
    trace,
)
from tests.own_models.linen_and_scans import (
    LAYERS,
    LinenLM,
    ScanLM,
    Settings,
    scan,
    scan_with_a_counter,
)

STYLES = {
    "linen": lambda rngs, rate: LinenLM(Settings(rate)),
    "linen remat": lambda rngs, rate: LinenLM(Settings(rate), "remat"),
    "linen scan": lambda rngs, rate: LinenLM(Settings(rate), "scan"),
    "linen fields": lambda rngs, rate: LinenLM(Settings(rate), gains=(1.0, 1.0, 0.5, 1.0)),
    "nnx scan with outputs": lambda rngs, rate: ScanLM(rngs, rate, outputs_of_each_layer),
    "nnx scan with a total": lambda rngs, rate: ScanLM(rngs, rate, with_a_total),
    "nnx scan": lambda rngs, rate: ScanLM(rngs, rate),
    "nnx scan with a counter": lambda rngs, rate: ScanLM(rngs, rate, scan_with_a_counter),
}
SCHEDULES = ("1f1b", "gpipe", "interleaved")


def cases(*in_ci):
    return [
        pytest.param(
            style, schedule, marks=() if (style, schedule) in in_ci else pytest.mark.exhaustive
        )
        for style in STYLES
        for schedule in SCHEDULES
    ]


def staged(style, rate, mesh=None, schedule="1f1b"):
    return run_step_of(
        Built(lambda rngs: STYLES[style](rngs, rate)), mesh, schedule, blocks="layer"
    )


def in_plain_linen(module, parameters, batch):
    def loss(parameters):
        own = dict(parameters)
        if module.style != "scan":
            stacked = own.pop("layer")
            own |= {f"layer_{i}": jax.tree.map(lambda w, i=i: w[i], stacked) for i in range(LAYERS)}
        logits = module.apply({"params": own}, batch["inputs"])
        return optax.softmax_cross_entropy_with_integer_labels(logits, batch["targets"]).mean()

    return jax.device_get(jax.jit(jax.value_and_grad(loss))(parameters))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("style", "schedule"),
    cases(("linen remat", "interleaved"), ("nnx scan with a counter", "1f1b")),
)
def test_masks_and_a_tied_embedding_equal_plain_flax(style, schedule):
    single, batch = staged(style, 0.0, {"stage": 2}, schedule), token_batch()
    assert "stage" in specs(single)["layer.up.kernel"]
    result, plain = step_of(single, batch), STYLES[style](nnx.Rngs(0), 0.0)
    reference = in_plain_linen if style.startswith("linen") else in_plain_flax
    assert_same(result, *reference(plain, result.parameters, batch))


@cache
def on_one_device(style):
    return step_of(staged(style, 0.3), token_batch(), evaluates=True)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("style", "schedule"), cases(("linen", "1f1b")))
def test_dropout_is_that_of_one_device(style, schedule):
    mesh = {"data": 2, "stage": 2, "tensor": 2 if style.startswith("linen") else 1}
    expected = on_one_device(style)
    result = step_of(staged(style, 0.3, mesh, schedule), token_batch(), evaluates=True)
    assert_same(result, expected.metrics["loss"], expected.gradients)
    assert result.evaluated == pytest.approx(expected.evaluated, rel=2e-5)
    assert abs(expected.evaluated - expected.metrics["loss"]) > 1e-4  # dropout was on


def outputs_of_each_layer(model, x, mask):
    return nnx.scan(lambda x, block: (block(x, mask),) * 2)(x, model.layer)[1].mean(axis=0)


def with_a_total(model, x, mask):
    def layer(carry, block):
        x = block(carry[0], mask)
        return (x, carry[1] + x.sum((1, 2))), None

    x, total = nnx.scan(layer)((x, jnp.zeros(len(x))), model.layer)[0]
    return x + 0.01 * total[:, None, None]


def scanned(run):
    return lambda rngs: ScanLM(rngs, run=run)


MISTAKES = {
    "parameters": (
        scanned(lambda m, x, mask: scan(m, x, mask * m.layer.up.bias[...].sum(0)[0])),
        "reads parameters of layer outside of their scan",
    ),
    "no scan": (scanned(lambda m, x, mask: jnp.tanh(x)), "does not depend on block 0 of layer"),
}


@pytest.mark.slow_cases("parameters")
@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_is_explained_before_the_first_step(mistake):
    make, message = MISTAKES[mistake]
    with pytest.raises(UserError, match=rf"\.py:\d+: .*{message}"):
        trace(run_step_of(Built(make), {"stage": 2}, blocks="layer"), token_batch())


@pytest.mark.parametrize("style", ["linen", "nnx scan"])
def test_a_wrong_name_gets_the_right_one(style):
    with pytest.raises(UserError, match="use one of layer, or wrap"):
        run_step_of(Built(lambda rngs: STYLES[style](rngs, 0.0)), {"stage": 2}, blocks="blocks")
