"""A long attention warns if it loses its fused kernel, and the warning's remedy brings it back."""

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from importlib.util import find_spec
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import AbstractDevice, AbstractMesh, AxisType, Mesh, use_abstract_mesh

import research
from research.base.spelling import spelled_as_arguments
from research.cost.topology import compiling_for
from research.hosts.group.log import forget_printed
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.kernels.choices import TARGET
from research.parallel.rewrites.attention.replacement import AttentionOptions
from research.parallel.spmd.mesh import AXES
from research.runs.planning.inspect import data_for_shapes
from research.runs.preparation.kernels import choose_kernels
from research.runs.preparation.setup import RunSetup
from tests.absent_gpus import on_absent_gpu
from tests.parallel.rewrites.test_attention_rewrite import by_einsum, causal, dropout, rewritten
from tests.runs.test_plan_by_compiling import BASE, Config

LONG = 2048
needs_compiler = pytest.mark.skipif(not find_spec("jax_plugins"), reason="needs the GPU compiler")


@pytest.fixture(autouse=True)
def forget_earlier_warnings():
    forget_printed()


def attend(x, **options):
    return by_einsum(x, x, x, None, **options)


def is_present(x):
    return x[:, None, None, :, 0, 0] > 0


def with_padding(x):
    return attend(x, before=lambda scores: jnp.where(is_present(x), scores, -1e30))


def with_added_mask(x, fill):
    return attend(x, before=lambda s: s + jnp.where(is_present(x), 0, fill).astype(s.dtype))


def with_bias(x):
    return attend(x, before=lambda scores: scores + x[0, :, :, 0].T[:, None] * x[0, :, 0, :1])


def with_two_products(x):
    first, second = (jnp.einsum("bqhd,bkhd->bhqk", part, part) for part in (x, 2 * x))
    return jnp.einsum("bhqk,bkhd->bqhd", jax.nn.softmax(causal(first + second)), x)


def with_mask_of_numbers(x):
    numbers = x[:, None, None, :, 0, 0].astype(int)
    return attend(x, before=lambda scores: scores - 1e30 * (1 - numbers))


def with_read_weights(x):
    kept = []
    return attend(x, after=lambda weights: kept.append(weights) or weights) + kept[0].max()


def with_sinks(x, queries=1):
    def softmax(scores):
        sinks = jnp.broadcast_to(x[0, :queries, :, 0].T[..., None], (*scores.shape[:3], 1))
        return jax.nn.softmax(jnp.concatenate([scores, sinks], -1))[..., :-1]

    return attend(x, softmax=softmax)


def with_two_fills(x):
    added = jnp.where(is_present(x), 0, -1e30).astype(x.dtype)
    return attend(x, before=lambda scores: causal(scores, -1e30) + added)


def with_own_derivative(x, function=attend):
    wrapped = jax.custom_jvp(function)
    wrapped.defjvp(lambda primals, tangents: (function(*primals), tangents[0]))
    return wrapped(x)


def with_closed_derivative(x, closes):
    def scaled(y, factor):
        return y * factor

    factor = jax.lax.stop_gradient(x.mean())
    if closes:
        function = jax.custom_vjp(lambda y: scaled(y, factor))
        function.defvjp(lambda y: (y * factor, None), lambda _, gradient: (gradient,))
        return function(attend(x))
    function = jax.custom_vjp(scaled)
    function.defvjp(lambda y, factor: (y * factor, None), lambda _, gradient: (gradient, None))
    return function(attend(x), factor)


class Setup(NamedTuple):
    """An attention of `x` [2, tokens, heads, width], and the settings of its step."""

    function: Callable = attend
    device: str = "h100"
    context: int = 1
    tokens: int = LONG
    heads: int = 4
    width: int = 64
    dtype: str = "bfloat16"
    rounds: bool = False
    is_deterministic: bool = False

    @property
    def x(self):
        return jax.ShapeDtypeStruct((2, self.tokens, self.heads, self.width), self.dtype)


class Case(NamedTuple):
    """A setup, a part of its warning, and the changes that follow this advice."""

    setup: Setup
    advice: str
    remedy: dict


PLAIN = {"function": attend}
CASES = {
    "two products": Case(
        Setup(with_two_products),
        "concatenating their features",
        {"function": lambda x: attend(jnp.concatenate([x, 2 * x], -1))},
    ),
    "odd width": Case(Setup(width=60), "with zeros to width 64", {"width": 64}),
    "wide heads": Case(Setup(device="a100", width=192), "heads of width 128", {"width": 128}),
    "float32": Case(Setup(dtype="float32"), "with bfloat16_attention=True", {"rounds": True}),
    "float16": Case(Setup(dtype="float16"), "compute it in bfloat16", {"dtype": "bfloat16"}),
    "precision": Case(Setup(partial(attend, precision="highest")), "out `precision`", PLAIN),
    "sine": Case(Setup(partial(attend, before=jnp.sin)), "(sin): keep only", PLAIN),
    "soft cap": Case(Setup(partial(attend, before=jnp.tanh)), "leave out the cap", PLAIN),
    "dropout": Case(Setup(partial(attend, after=dropout)), "keep only a scale", PLAIN),
    "sinks of queries": Case(
        Setup(partial(with_sinks, queries=LONG)), "each head one sink", {"function": with_sinks}
    ),
    "read weights": Case(Setup(with_read_weights), "use only its output", PLAIN),
    "weak mask": Case(
        Setup(partial(with_added_mask, fill=-1e8), dtype="float32", rounds=True),
        "add `jnp.finfo(dtype).min`",
        {"function": partial(with_added_mask, fill=jnp.finfo("float32").min)},
    ),
    "mask of numbers": Case(
        Setup(with_mask_of_numbers), "masks in `jnp.where`", {"function": with_padding}
    ),
    "masks of heads": Case(
        Setup(
            lambda x: attend(x, before=lambda s: jnp.where(x[..., 0].mT[:, :, None] > 0, s, -1e30))
        ),
        "size 1 along the heads",
        {"function": with_padding},
    ),
    "two fills": Case(
        Setup(with_two_fills),
        "join them with `&`",
        {
            "function": lambda x: attend(
                x, before=lambda s: jnp.where(jnp.tri(LONG, dtype=bool) & is_present(x), s, -1e30)
            )
        },
    ),
    "bias": Case(Setup(with_bias, tokens=32_768), "leave out the bias", PLAIN),
    "own derivative": Case(Setup(with_own_derivative), "move it out", PLAIN),
    "closure": Case(
        Setup(partial(with_closed_derivative, closes=True)),
        "pass that array as an argument",
        {"function": partial(with_closed_derivative, closes=False)},
    ),
}
ONLY_TRACED = {
    "workspace": Case(
        Setup(tokens=32_768, heads=8, is_deterministic=True), "smaller microbatches", {"heads": 2}
    ),
    "deterministic mask": Case(
        Setup(with_padding, "b200", is_deterministic=True), "only a causal mask", PLAIN
    ),
    "mask on a TPU": Case(Setup(with_padding, "tpu"), "only a causal mask", PLAIN),
    "wide heads on a TPU": Case(Setup(device="tpu", width=512), "of width 256", {"width": 256}),
}


def on_device(setup):
    if setup.device == "cpu":
        return nullcontext()
    if setup.device != "tpu":
        return on_absent_gpu(setup.device, context=setup.context)
    device = AbstractDevice("TPU v5 lite", 1, "tpu")
    types = (AxisType.Auto,) * len(AXES)
    return use_abstract_mesh(AbstractMesh((1,) * len(AXES), AXES, types, abstract_device=device))


def is_fused(setup):
    function = rewritten(setup.function, [], AttentionOptions(bfloat16_attention=setup.rounds))
    target = TARGET.changed(is_deterministic=setup.is_deterministic, absent_memory=80e9)
    with on_device(setup), target, spelled_as_arguments():
        program = str(make_jaxpr(function)(setup.x))
    return "dot_product_attention_fwd" in program or "pallas_call" in program


@pytest.mark.parametrize("name", CASES | ONLY_TRACED)
def test_a_lost_kernel_has_one_warning_whose_remedy_brings_it_back(name, capsys):
    setup, advice, remedy = (CASES | ONLY_TRACED)[name]
    assert not is_fused(setup)
    [warning] = capsys.readouterr().err.splitlines()
    assert "gets no fused kernel" in warning and ".py:" in warning and advice in warning
    assert is_fused(setup._replace(**remedy))
    assert not capsys.readouterr().err


def with_narrow_values(x):
    return by_einsum(x, x, x[..., : 2 * x.shape[3] // 3], None)


FUSED = {
    "28 heads": Setup(context=8, heads=28),
    "more devices than heads": Setup(context=8, heads=2),
    "tokens": Setup(context=4, tokens=2050),
    "narrow values": Setup(with_narrow_values, width=192),
    "narrow values on an A100": Setup(with_narrow_values, "a100", width=96),
    "wide values": Setup(lambda x: by_einsum(x[..., :32], x[..., :32], x, None)),
    "soft cap on a TPU": Setup(partial(attend, before=jnp.tanh), "tpu"),
    "sinks on a TPU": Setup(with_sinks, "tpu"),
    "other keys on a TPU": Setup(lambda x: jax.nn.dot_product_attention(x[:, :1280], x, x), "tpu"),
}


@pytest.mark.parametrize("name", FUSED)
def test_no_shape_of_heads_or_tokens_loses_the_kernel(name, capsys):
    assert is_fused(FUSED[name])
    assert not capsys.readouterr().err


@pytest.mark.parametrize("change", [{"tokens": 1024}, {"device": "cpu"}, {"device": "t4"}], ids=str)
def test_short_attention_and_devices_without_a_kernel_get_no_warning(change, capsys):
    assert not is_fused(Setup(dtype="float32", **change))
    assert not capsys.readouterr().err


def shard(setup, devices, **options):
    def loss(weight, x):
        return setup.function(x * weight.astype(x.dtype)).astype("float32").mean()

    weight = jax.ShapeDtypeStruct((setup.width,), "float32")
    mesh = Mesh(np.array(devices), ("context",))
    options["bfloat16_attention"] = setup.rounds
    return research.shard(loss, weight, setup.x, mesh=mesh, **options), weight


@needs_compiler
@pytest.mark.parametrize("kernels", [True, False])
def test_shard_warns_once_when_it_traces_the_step_unless_kernels_are_off(kernels, capsys):
    setup = Setup(dtype="float32")
    with compiling_for("h100:1") as devices:
        sharded, weight = shard(setup, devices, kernels=kernels, microbatches=2)
        jax.eval_shape(sharded.value_and_grad, weight, setup.x)
    assert capsys.readouterr().err.count("attention over 2,048 tokens at ") == kernels


@needs_compiler
@pytest.mark.parametrize(
    ("changes", "advice"),
    [
        ({"model": Config(2, kernel="xla")}, "with --compute.bfloat16-attention True"),
        ({"model": Config(2, kernel="xla"), "compute.fused_attention": False}, None),
        ({"model": research.TransformerConfig()}, "use --model.dtype bfloat16"),
        ({"model": research.TransformerConfig(attention="xla")}, None),
    ],
)
def test_a_run_warns_once_before_its_first_step_unless_kernels_are_off(changes, advice, capsys):
    experiment = BASE.replace(changes | {"data.context": LONG})
    with compiling_for("h100:1") as devices:
        setup = RunSetup(experiment, experiment.mesh.build(devices), data_for_shapes(experiment))
        choose_kernels(setup)
    warnings = [line for line in capsys.readouterr().err.splitlines() if "attention" in line]
    assert [advice in line for line in warnings] == ([True] if advice else [])


@needs_compiler
@pytest.mark.exhaustive
@pytest.mark.parametrize("name", CASES)
def test_the_compiled_step_has_cudnn_only_after_the_remedy(name):
    def inspect(setup):
        with compiling_for(f"{setup.device}:{setup.context}") as devices:
            sharded, weight = shard(setup, devices)
        step = sharded.jit(sharded.value_and_grad)
        found = research.inspect(step, weight, setup.x, topology=f"{setup.device}:{setup.context}")
        return found.attention == "cudnn", any("no fused kernel" in w for w in found.warnings)

    setup, _, remedy = CASES[name]
    assert inspect(setup) == (False, True)
    assert inspect(setup._replace(**remedy)) == (True, False)
