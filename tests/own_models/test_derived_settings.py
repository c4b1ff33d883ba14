"""A mesh alone is enough for a model without annotations: a run derives its rules and blocks."""

import shlex
from dataclasses import dataclass

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen, nnx

import research
from research.errors import UserError
from research.models.wrapping.pipeline_stages import large_lists
from research.parallel.weight_rules.derived_rules import as_rules, split_dimensions
from research.parallel.weight_rules.sharding_rules import ShardingConfig, Weight, match_rules
from research.recipe.findings import unreached
from research.runs.planning.inspect import data_for_shapes
from research.runs.preparation.setup import RunSetup
from research.runs.preparation.summary import inferred, print_inferred
from tests.own_models import gpt, parallel_gpt
from tests.own_models.axes import VOCABULARY, Built, experiment_of, specs


def setup_of(model, mesh, optimizer=research.SGD, **settings):
    mesh = research.MeshConfig(data=1, **mesh)
    optimizer = optimizer(microbatches=2 if mesh.stage < 3 else 4)
    experiment = experiment_of(model, mesh=mesh, optimizer=optimizer, **settings)
    devices = jax.devices()[: mesh.named_devices]
    return RunSetup(experiment, mesh.build(devices), data_for_shapes(experiment))


def split(setup):
    """Returns the dimension that `tensor` splits in each kernel, counted from the last one."""
    found = specs(setup.training.engine.single)
    return {
        path.removesuffix(".kernel"): spec.index("tensor") - len(spec)
        for path, spec in found.items()
        if "tensor" in spec and path.endswith("kernel")
    }


def test_a_gpt_gets_the_rules_of_megatron_and_its_blocks():
    setup = setup_of(gpt.GPTConfig(), {"tensor": 2, "stage": 2})
    heads = {f"blocks.attention.{name}": -2 for name in ("query", "key", "value")}
    assert split(setup) == heads | {"blocks.attention.out": -3, "blocks.up": -1, "blocks.down": -2}
    assert shlex.split(setup.derived)[:3] == ["--pipeline.blocks", "blocks", "--sharding.rules"]


class Bottleneck(linen.Module):
    @linen.compact
    def __call__(self, x, _):
        return x + linen.Conv(8, 3)(linen.relu(linen.Conv(64, 3)(x))), None


class Convolutions(linen.Module):
    @linen.compact
    def __call__(self, tokens):
        embed, axes = linen.Embed(VOCABULARY, 8), {"params": 0}
        blocks = linen.scan(linen.remat(Bottleneck), axes, split_rngs={"params": True}, length=2)
        return embed.attend(blocks(name="blocks")(embed(tokens), None)[0])


@pytest.mark.exhaustive
@pytest.mark.parametrize("stages", [1, 2])
def test_convolutions_in_a_scan_are_split_by_their_hidden_channels(stages):
    setup = setup_of(Built(lambda _: Convolutions()), {"tensor": 2, "stage": stages})
    assert split(setup) == {"blocks.Conv_1": -1, "blocks.Conv_0": -2}


def split_of(function, *shapes, devices=2):
    """Returns the split dimension of each weight. The last shape is that of the input."""
    jaxpr = jax.make_jaxpr(function)(*(jax.ShapeDtypeStruct(each, "float32") for each in shapes))
    return split_dimensions(jaxpr.jaxpr, len(shapes) - 1, devices)


def test_a_gate_that_is_fused_with_its_value_is_split_by_its_hidden_units():
    def model(fused, down, x):
        gate, value = jnp.unstack((x @ fused.reshape(256, -1)).reshape(-1, 2, 512), axis=1)
        return (jax.nn.gelu(gate) * value) @ down

    assert split_of(model, (256, 2, 512), (512, 256), (64, 256), devices=4) == [2, 0]


def test_thin_layers_of_a_wide_model_stay_whole():
    def model(stem, up, down, gate, back, x):
        x = x @ stem
        x += jnp.tanh(x @ up) @ down
        return x + jnp.tanh(x @ gate) @ back

    mlp = (1024, 4096), (4096, 1024)
    assert split_of(model, (48, 1024), *mlp, *mlp, (8, 48)) == [None, 1, 0, 1, 0]


def test_a_layer_stays_whole_if_its_result_is_concatenated_with_a_skip_connection():
    def model(stem, inner, up, down, x):
        skip = x @ stem
        return skip + jnp.tanh(jnp.concatenate([skip @ inner, skip], 1) @ up) @ down

    shapes = (3, 2048), (2048, 2048), (4096, 16384), (16384, 2048), (8, 3)
    assert split_of(model, *shapes) == [None, None, 1, 0]


def test_annotations_and_rules_stay_as_they_are():
    assert setup_of(parallel_gpt.GPTConfig(), {"tensor": 2}).derived == ""
    rules = research.ShardingConfig({"up.kernel": ("tensor", None)})
    setup = setup_of(gpt.GPTConfig(layers=1), {"tensor": 2}, sharding=rules)
    assert split(setup) == {"blocks.0.up": -2}


@pytest.mark.exhaustive
def test_rules_that_leave_most_weights_whole_are_warned_of(capfd):
    print_inferred(setup_of(gpt.GPTConfig(layers=1), {"tensor": 2}))
    assert "splits only" not in "".join(capfd.readouterr())
    rules = research.ShardingConfig({"up.bias": ("tensor",)})  # 128 of about 14,000 weights
    print_inferred(setup_of(gpt.GPTConfig(layers=1), {"tensor": 2}, sharding=rules))
    printed = "".join(capfd.readouterr())
    assert "splits only 1%" in printed and "first for blocks.0.down.kernel" in printed


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("stages", "in_order", "warns"), [(2, True, False), (3, True, True), (3, False, False)]
)
def test_stages_that_divide_neither_layers_nor_width_are_warned_of(stages, in_order, warns, capfd):
    optimizer = research.Optax if in_order else research.SGD  # Optax's may index the layers
    print_inferred(setup_of(gpt.GPTConfig(layers=stages + 1), {"stage": stages}, optimizer))
    assert ("every stage stores" in "".join(capfd.readouterr())) == warns


def test_a_rule_takes_no_other_parameter_with_the_same_ending():
    rules = as_rules({"w": ("tensor",), "a.0.w": (None,), "a.1.w": (None,), "b": (None,)})
    assert [*rules.items()] == [("a.*.w", (None,)), ("w", ("tensor",))]


@pytest.mark.parametrize("name", ["a/b", "<b>x</b>", "w[0]", "k=3", "a*"])
def test_derived_rules_reach_parameters_with_any_name(name):
    axes = {f"layers.{n}.{name}.kernel": (None, "tensor") for n in (0, 1)}
    axes["layers.0.another.kernel"] = ("tensor", None)
    rules = research.ShardingConfig(rules=as_rules(axes)).parsed_rules()
    found = match_rules(rules, [Weight([path], (4, 4)) for path in axes], {})
    assert [rule and rule.names for rule in found] == [*axes.values()]


def test_sizes_that_do_not_divide_are_listed():
    with pytest.raises(UserError, match=r"replicate blocks.0.down.kernel \[128, 32\], .* of 3"):
        setup_of(gpt.GPTConfig(layers=1), {"tensor": 3})


@pytest.mark.parametrize("width", [32, 33])
def test_sizes_are_not_blamed_where_no_size_would_help(width):
    weights = {"w": np.ones((width, width), "f4")}
    x = np.ones((4, width), "f4")
    with pytest.raises(UserError, match=r"\]: give rules, or use"):
        research.shard(lambda p, x: (x @ p["w"] @ p["w"]).sum(), weights, x, mesh={"tensor": 2})


def names_of_lists(make):
    module = nnx.eval_shape(make)
    paths = nnx.to_flat_state(nnx.state(module, nnx.Param)).paths
    return [layers.name for layers in large_lists(module, [*paths])]


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [((2, 2), ["a"]), ((2, 3, 2, 3), ["a"]), ((5, 2, 2, 2, 7), ["a[1:4]"]), ((2, 3, 4), [])],
)
def test_repeated_blocks_are_found(sizes, expected):
    def make():
        return nnx.Dict(a=nnx.List(nnx.Linear(8, size, rngs=nnx.Rngs(0)) for size in sizes))

    assert names_of_lists(make) == expected


def test_a_block_with_another_dtype_is_left_out():
    def make():
        dtypes = jnp.bfloat16, jnp.float32, jnp.float32
        layers = (nnx.Linear(8, 8, param_dtype=dtype, rngs=nnx.Rngs(0)) for dtype in dtypes)
        return nnx.Dict(a=nnx.List(layers))

    assert names_of_lists(make) == ["a[1:3]"]


@pytest.mark.exhaustive
def test_a_scan_takes_the_largest_of_several_lists():
    def make(rngs):
        model = gpt.GPT(config := gpt.GPTConfig(), VOCABULARY, 8, rngs)
        model.others = nnx.List(gpt.Block(config, rngs) for _ in range(2))
        return model

    scanned = setup_of(Built(make), {}, compute=research.ComputeConfig(scan=True))
    assert scanned.derived == "--pipeline.blocks blocks"
    # The model never calls the others.
    assert setup_of(Built(make), {"stage": 2}).derived == "--pipeline.blocks blocks"


class TwoLists(nnx.Module):
    def __init__(self, rngs):
        self.embed = nnx.Embed(VOCABULARY, 16, rngs=rngs)
        self.encoder = nnx.List(nnx.Linear(16, 16, rngs=rngs) for _ in range(3))
        self.decoder = nnx.List(nnx.Linear(16, 16, rngs=rngs) for _ in range(4))

    def __call__(self, tokens):
        x = memory = self.embed(tokens)
        for layer in self.encoder:
            memory = jnp.tanh(layer(memory))
        for layer in self.decoder:
            x = jnp.tanh(layer(x) + memory)
        return self.embed.attend(x)


@dataclass(frozen=True)
class TwoListsConfig:
    def build(self, specification, rngs):
        return TwoLists(rngs)


def test_a_run_chooses_its_list_by_the_busiest_stage_and_warns_of_another():
    """The model has 8 equal matmuls. A stage has 2 of the encoder, the decoder's first, and half of
    the last 4. With the decoder, it has 3 + 2 + 3 + 1 / 2, since the loss reads the encoder too."""
    setup = setup_of(TwoListsConfig(), {"stage": 2}, compute=research.ComputeConfig(remat="full"))
    assert setup.experiment.pipeline.blocks == "encoder"
    assert "estimated 62%" in inferred(setup)["work"]
    assert "remat covers" in inferred(setup)["memory"]
    assert not [*unreached(setup.training.engine.single)]

    pipeline = research.PipelineConfig(blocks="decoder")
    setup = setup_of(TwoListsConfig(), {"stage": 2, "fsdp": 2}, pipeline=pipeline)
    [warning] = unreached(setup.training.engine.single)
    assert "estimated 106%" in warning and "--pipeline.blocks encoder for 62%" in warning


@pytest.mark.exhaustive
def test_a_repeated_call_keeps_the_stored_list_on_a_mesh_that_would_choose_another(tmp_path):
    experiment = experiment_of(TwoListsConfig(), optimizer=research.SGD(microbatches=4))
    options = {"steps": 0, "directory": tmp_path / "run", "if_exists": "resume"}
    research.train(experiment, mesh={"data": 1, "stage": 4}, **options)  # chooses pieces
    run = research.train(experiment, mesh={"data": 1, "stage": 2}, **options)
    assert research.load(run).experiment.pipeline.blocks == "*"


@pytest.mark.exhaustive
def test_a_run_stores_what_it_derived_and_resumes_on_other_meshes(tmp_path):
    model = gpt.GPTConfig(layers=3, width=8, dropout=0.0)
    experiment = experiment_of(model, optimizer=research.AdamW(microbatches=2, schedule="constant"))
    plain = research.train(experiment, steps=4, mesh={"data": 1}, directory=tmp_path / "plain")
    run = research.train(
        experiment, steps=1, mesh={"data": 1, "tensor": 2}, directory=tmp_path / "run"
    )
    assert "blocks.*.up.kernel=None,tensor" in research.load(run).experiment.sharding.rules
    research.resume(run, {"run.steps": 2, "mesh.stage": 2, "mesh.tensor": 1})
    research.resume(run, {"run.steps": 4, "mesh.stage": 1, "compute.remat": "full"})
    last, expected = (research.step_table(each)["loss"].iloc[-1] for each in (run, plain))
    np.testing.assert_allclose(last, expected, rtol=1e-5)


@pytest.mark.exhaustive
def test_a_repeated_call_finds_the_run_with_derived_settings(tmp_path):
    experiment = experiment_of(gpt.GPTConfig(layers=1, width=8, dropout=0.0))
    options = {"steps": 1, "mesh": {"data": 1, "tensor": 2}, "directory": tmp_path / "run"}
    research.train(experiment, **options)
    run = research.train(experiment, **options, if_exists="resume")
    assert [*research.step_table(run)["step"]][-1] == 1
    assert research.load(run).experiment.sharding.rules


class OnlyFSDP(linen.Module):
    @linen.compact
    def __call__(self, tokens):
        initial = linen.with_partitioning(linen.initializers.lecun_normal(), ("fsdp", None))
        embed = linen.Embed(VOCABULARY, 8)
        x = linen.relu(linen.Dense(64, kernel_init=initial, name="up")(embed(tokens)))
        return embed.attend(linen.Dense(8, kernel_init=initial, name="down")(x))


def test_derived_rules_complete_annotations_that_leave_tensor_out():
    setup = setup_of(Built(lambda rngs: OnlyFSDP()), {"fsdp": 2, "tensor": 2})
    found = specs(setup.training.engine.single)
    assert tuple(found["up.kernel"]) == ("fsdp", "tensor")
    assert tuple(found["down.kernel"]) == (("tensor", "fsdp"), None)


def settled(layer, x):
    return jax.lax.while_loop(lambda z: z.std() > 0.1, layer, x)


def test_rules_follow_the_body_of_a_while():
    def solver(up, down, x):
        return settled(lambda z: jnp.tanh(z @ up) @ down, x)

    program = jax.make_jaxpr(solver)(np.ones((32, 128)), np.ones((128, 32)), np.ones((8, 32)))
    assert split_dimensions(program.jaxpr, 2, devices=2) == [1, 0]  # Megatron's MLP


def test_a_while_that_ties_all_dimensions_leaves_the_layers_around_it_split():
    def loss(w, x):
        return (settled(lambda z: jnp.tanh(z @ w["loop"]), x @ w["up"]) @ w["down"]).sum()

    weights = {"up": np.ones((3, 32)), "loop": np.ones((32, 32)), "down": np.ones((32, 3))}
    sharded = research.shard(loss, weights, np.ones((8, 3)), mesh={"tensor": 2})
    assert sharded.shardings(weights)["up"].shard_shape((3, 32)) == (3, 16)


def test_a_short_rule_names_the_first_dimensions_of_a_layer_in_both_front_ends():
    def loss(weights, x):
        return jax.lax.scan(lambda x, w: (x @ w, None), x, weights["up"]["kernel"])[0].sum()

    rules = {"up.kernel": ("tensor",)}
    stacks = {"up": {"kernel": np.ones((2, 4, 4))}}
    sharded = research.shard(loss, stacks, np.ones((8, 4)), mesh={"tensor": 2}, rules=rules)
    assert sharded.shardings(stacks)["up"]["kernel"].shard_shape((2, 4, 4)) == (2, 2, 4)
    setup = setup_of(gpt.GPTConfig(), {"tensor": 2}, sharding=ShardingConfig(rules))
    kernel = setup.training.engine.single.shards["blocks"][0]["up"]["kernel"]
    assert kernel.sharding.shard_shape(kernel.shape) == (kernel.shape[0] // 2, kernel.shape[1])


def test_a_rule_for_another_axis_leaves_tensor_to_be_derived():
    rules = ShardingConfig({"up.kernel": ("fsdp", None)})
    setup = setup_of(gpt.GPTConfig(), {"fsdp": 2, "tensor": 2}, sharding=rules)
    kernel = setup.training.engine.single.shards["blocks"][0]["up"]["kernel"]
    assert tuple(kernel.sharding.spec) == ("fsdp", "tensor")


@pytest.mark.parametrize("hidden", [32, 33])
def test_only_an_odd_size_is_told_to_become_even(hidden):
    def loss(w, x):
        return (x @ w @ (w if hidden == 32 else w.T)).sum()

    width = 32 if hidden == 32 else 3
    with pytest.raises(UserError, match="finds no matmul") as error:
        research.shard(loss, np.ones((width, hidden)), np.ones((8, width)), mesh={"tensor": 2})
    assert ("multiples of 2" in str(error.value)) == (hidden == 33)
