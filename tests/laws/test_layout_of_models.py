"""Law 1 for one model of every kind: every mesh has the losses and gradients of one device."""

from collections.abc import Iterator

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from research.errors import UserError
from research.experiment import MeshConfig
from research.models.experts import routing
from research.parallel.spmd.layout import LAYOUT
from tests.laws.models import MESHES, MODELS, PIPELINES, REFUSED_AXES, Case, Pipeline, accepts, deep
from tests.laws.run import OF_LARGEST, RELATIVE, Run, Step, largest_error, on_one_device

# An activation on the other side of a kink changes a gradient by its own share of it. A mistake in
# the layout does so in every batch: one of four has to hold the usual tolerance, and all this one.
KINKED = 0.1

ON_MESHES = [(name, mesh) for name in MODELS for mesh in MESHES if accepts(name, MESHES[mesh])]
IN_PIPELINES = [
    (name, pipeline)
    for name in ("gpt2", "llama", "llama-lora", "gemma", "mixture", "mixture-dropless")
    for pipeline in PIPELINES
    if accepts(name, PIPELINES[pipeline].mesh)
]


def assert_equal_traces(trace: list[Step], expected: list[Step], kinked: bool = False) -> None:
    errors = []
    for number, (step, other) in enumerate(zip(trace, expected, strict=True), 1):
        assert step.loss == pytest.approx(other.loss, rel=RELATIVE), f"loss of step {number}"
        errors.append(largest_error(step.gradients, other.gradients))
    if kinked:
        assert min(errors)[0] <= OF_LARGEST and max(errors)[0] <= KINKED, errors
    else:
        assert max(errors)[0] <= OF_LARGEST, errors


@pytest.mark.slow_cases("resnet-group-context", "resnet-group-expert")
@pytest.mark.parametrize(
    ("name", "axis"), [(name, axis) for name, axes in REFUSED_AXES.items() for axis in axes]
)
def test_a_model_refuses_an_axis_that_it_cannot_use(name: str, axis: str) -> None:
    with pytest.raises(UserError, match=REFUSED_AXES[name][axis]):
        Run(MODELS[name], MeshConfig(**{"data": 1, axis: 2}))


@pytest.mark.ci_cases("llama-context2-fsdp2-tensor2", "mixture-data2-expert4", "cnn-fsdp8")
@pytest.mark.quick_cases("llama-context2-fsdp2-tensor2", "mixture-data2-expert4")
@pytest.mark.parametrize(("name", "mesh"), ON_MESHES)
def test_losses_and_gradients_equal_those_of_one_device(name: str, mesh: str) -> None:
    case = MODELS[name]
    run = Run(case, MESHES[mesh])
    expected = on_one_device(case)
    assert_equal_traces(run.trace(expected.initial), expected.trace, case.kinked)
    losses = [step.loss for step in expected.trace]
    assert max(losses) - min(losses) > 1e-3  # training changed something
    # What no gradient would show: BatchNorm's averages are those of the global batch.
    buffers = jax.device_get(run.state.buffers)
    assert jax.tree.structure(buffers) == jax.tree.structure(expected.buffers)
    for leaf, other in zip(*map(jax.tree.leaves, (buffers, expected.buffers)), strict=True):
        np.testing.assert_allclose(leaf, other, rtol=1e-4, atol=1e-6)
    totals = run.totals()
    assert totals == pytest.approx(expected.totals, rel=RELATIVE)
    held_out = run.setup.data.validation
    assert len(held_out) % case.data.batch  # the last batch is padded, and padding is not counted
    assert totals["targets"] == len(held_out) * held_out[0]["targets"].size


@pytest.mark.exhaustive
@pytest.mark.parametrize("mesh", MESHES)
@pytest.mark.parametrize("name", ["gpt2", "mlp"])
def test_a_seed_initializes_the_same_on_every_mesh(name: str, mesh: str) -> None:
    config = MESHES[mesh]
    if config.expert > 1:
        name = "mixture"
    elif config.tensor * config.context > 1 and name == "mlp":
        name = "llama"
    initial, expected = Run(MODELS[name], config).init(), on_one_device(MODELS[name]).initial
    for leaf, other in zip(*map(jax.tree.leaves, (initial, expected)), strict=True):
        # The draws are the same bits; the functions that shape them may be fused differently.
        np.testing.assert_allclose(leaf, other, rtol=1e-6, atol=1e-9)


@pytest.mark.exhaustive
@pytest.mark.parametrize("layers", [2, 4])
@pytest.mark.parametrize("name", ["mixture", "mixture-dropless"])
def test_no_choice_of_experts_depends_on_rounding(
    name: str, layers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The batches of the law are fit to hold it: another mesh makes the same choices."""
    plain, gaps = routing.route, []

    def watched(x: jax.Array, router: jax.Array, k: int) -> routing.Routing:
        routes = plain(x, router, k)
        falling = jnp.sort(routes.probabilities, axis=-1, descending=True)
        # Between each of the chosen experts, which get their places in turn, and the next.
        gap = jnp.min(falling[..., :k] - falling[..., 1 : k + 1])
        jax.debug.callback(lambda gap: gaps.append(float(gap)), gap)
        return routes

    monkeypatch.setattr(routing, "route", watched)
    one = Run(MODELS[name] if layers == 2 else deep(name))
    one.trace(one.init())
    jax.effects_barrier()
    assert len(gaps) >= 4 * layers
    # A probability of another mesh differs by a few 2^-24.
    assert min(gaps) > 30 * 2**-24


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["gpt2", "llama"])
@pytest.mark.parametrize("method", ["all_to_all"])
def test_gathered_keys_and_values_give_the_same(name: str, method: str) -> None:
    """On the meshes of the table a split sequence is attended to by a ring; here it is gathered."""
    expected = on_one_device(MODELS[name])
    case = MODELS[name].with_model(context_parallelism=method)
    run = Run(case, MeshConfig(data=1, fsdp=2, context=4))
    assert_equal_traces(run.trace(expected.initial, 2), expected.trace[:2])
    assert run.totals()["targets"] == expected.totals["targets"]


@pytest.mark.exhaustive
def test_one_head_of_keys_for_four_devices_stays_whole() -> None:
    case = MODELS["llama"].with_model(key_value_heads=1)
    run = Run(case, MeshConfig(data=2, tensor=4))
    expected = on_one_device(case)
    assert_equal_traces(run.trace(expected.initial, 2), expected.trace[:2])
    attention = run.state.parameters["blocks"]["attention"]
    assert attention["query"]["kernel"].sharding.spec[2] == "tensor"
    assert attention["key"]["kernel"].sharding.is_fully_replicated
    # Neither a vocabulary of 77 nor 341 hidden units divide by 4.
    assert run.state.parameters["head"].sharding.is_fully_replicated
    assert run.state.parameters["blocks"]["mlp"]["up"]["kernel"].sharding.is_fully_replicated


# Microbatches and pipelines -------------------------------------------------------------------


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["gpt2", "mlp", "mixture"])
@pytest.mark.parametrize("mesh", [MeshConfig(data=2), MeshConfig(data=1, fsdp=2)])
def test_microbatches_add_up_to_the_whole_batch(name: str, mesh: MeshConfig) -> None:
    case = MODELS[name]
    assert case.model.dropout > 0  # an example draws the same, in whatever microbatch it is
    expected = on_one_device(case)
    parts = Run(case, mesh, microbatches=4)
    assert_equal_traces(parts.trace(expected.initial, 2), expected.trace[:2])


@pytest.mark.exhaustive
def test_microbatches_add_up_above_frozen_weights() -> None:
    expected = on_one_device(MODELS["llama-lora"])
    parts = Run(MODELS["llama-lora"], MeshConfig(data=2), microbatches=4)
    assert_equal_traces(parts.trace(expected.initial, 2), expected.trace[:2])


@pytest.mark.exhaustive
def test_microbatches_add_up_where_the_sequence_is_split() -> None:
    """The loop over them is written for one `data` part: the ring goes round inside it."""
    expected = on_one_device(MODELS["gpt2"])
    parts = Run(MODELS["gpt2"], MeshConfig(data=2, context=2), microbatches=4)
    assert_equal_traces(parts.trace(expected.initial, 2), expected.trace[:2])


@pytest.mark.ci_cases("llama-gpipe-stage4-data2")
@pytest.mark.quick_cases
@pytest.mark.parametrize(("name", "pipeline"), IN_PIPELINES)
def test_a_pipeline_learns_what_one_device_learns(name: str, pipeline: str) -> None:
    assert_pipeline_learns(deep(name), PIPELINES[pipeline])


@pytest.mark.exhaustive
@pytest.mark.parametrize("pipeline", ["gpipe-stage4-data2", "1f1b-stage4-data2"])
def test_stages_can_have_different_numbers_of_tokens(pipeline: str) -> None:
    assert_pipeline_learns(deep("gpt2").with_data(context=18), PIPELINES[pipeline])


def assert_pipeline_learns(case: Case, chosen: Pipeline) -> None:
    """Compares the losses and gradients of a pipeline with those of one device."""
    run = Run(case, chosen.mesh, microbatches=chosen.microbatches, pipeline=chosen.config)
    expected = on_one_device(case)
    # A seed initializes the same, in rounds or not; and so the traces may start from it.
    initial = run.init()
    for leaf, other in zip(*map(jax.tree.leaves, (initial, expected.initial)), strict=True):
        np.testing.assert_allclose(leaf.reshape(other.shape), other, rtol=1e-6, atol=1e-9)
    trace = run.trace(initial, len(expected.trace))
    rounds = run.engine.single.layout.layers.stored
    in_rounds = [
        Step(step.loss, step.state._replace(optimizer=(rounds(step.gradients),)))
        for step in expected.trace
    ]
    assert_equal_traces(trace, in_rounds)
    assert run.totals()["loss"] == pytest.approx(expected.totals["loss"], rel=RELATIVE)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "mesh"),
    [
        ("llama", "data2-fsdp2-tensor2"),
        ("llama", "context2-fsdp2-tensor2"),
        ("mixture", "expert2-fsdp2-tensor2"),
        ("mixture-dropless", "expert2-fsdp2-tensor2"),
    ],
)
def test_bfloat16_computes_over_float32_parameters(name: str, mesh: str) -> None:
    short = Run(MODELS[name].with_model(dtype="bfloat16", attention="xla"), MESHES[mesh])
    expected = on_one_device(MODELS[name])
    trace = short.trace(expected.initial)
    for leaf in jax.tree.leaves((short.state.parameters, short.state.optimizer)):
        assert leaf.dtype in (np.float32, np.int32)
    for step, other in zip(trace, expected.trace, strict=True):
        # 8 bits of mantissa: products are off by 2^-9, a mean of 256 losses by less than 1 %.
        assert step.loss == pytest.approx(other.loss, rel=0.01)
        assert step.loss != other.loss


# The combinations that CI does not compile ----------------------------------------------------


@pytest.mark.ci_cases(
    "gpt2-context2-fsdp2-tensor2",
    "gemma-context2-fsdp2-tensor2",
    "mixture-expert2-fsdp2-tensor2",
    "mixture-dropless-data2-expert4",
    "mlp-data2-fsdp2-tensor2",
    "resnet-group-fsdp8",
    "resnet-batch-data8",
    "linear-data8",
    "lstm-fsdp8",
    "gpt2-interleaved-stage2-data2-tensor2",
    "gpt2-1f1b-stage2-data2-context2",
    "llama-lora-1f1b-stage2-fsdp2-tensor2",
    "mixture-1f1b-stage2-data2-expert2",
    "mixture-dropless-gpipe-stage2-data2-expert2",
)
@pytest.mark.parametrize(("name", "place"), ON_MESHES + IN_PIPELINES)
def test_a_traced_step_keeps_the_shapes_of_its_state(name: str, place: str) -> None:
    """Tracing finds shapes that do not divide, unbound axes and wrong types."""
    if place in MESHES:
        run = Run(MODELS[name], MESHES[place])
    else:
        mesh, config, microbatches = PIPELINES[place]
        run = Run(deep(name), mesh, microbatches=microbatches, pipeline=config)
    with jax.set_mesh(run.mesh):
        before = run.engine.abstract_state
        after, metrics = jax.eval_shape(
            run.training.programs.step, before, run.training.abstract_batch()
        )
    same = jax.tree.map(lambda a, b: (a.shape, a.dtype) == (b.shape, b.dtype), after, before)
    assert jax.tree.all(same), same
    assert metrics["loss"].shape == ()


# What the layout knows ------------------------------------------------------------------------


def logical_axes(case: Case) -> Iterator[str | None]:
    from flax import nnx

    specification = case.data.specification()
    abstract = nnx.eval_shape(lambda: case.model.build(specification, nnx.Rngs(0)))
    for _, variable in nnx.to_flat_state(nnx.state(abstract, nnx.Param)):
        yield from variable.get_metadata().get("axes") or ()


@pytest.mark.parametrize("name", MODELS)
def test_what_the_models_name_is_in_the_layout(name: str) -> None:
    """A misspelled logical axis would be a KeyError deep inside a model."""
    assert set(logical_axes(MODELS[name])) <= {None, *LAYOUT}
