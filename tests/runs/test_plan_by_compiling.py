"""`plan` and `inspect` take any model or loss, and say what they leave out."""

from contextlib import suppress
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path

import jax
import jax.numpy as jnp
import pytest
from flax import nnx

import research
from research import Experiment, TextConfig
from research.errors import UserError
from research.hosts.system.hardware import GPUS
from research.parallel.library.choice.choosing import Choice
from research.parallel.library.choice.machine import Machine
from research.runs.planning.inspect import inspect_experiment
from research.runs.planning.plan import plan_experiment, with_options
from research.runs.planning.plan_by_compiling import Shortlist
from research.runs.plots.console import ProgressBar
from research.runs.plots.inspection import print_inspection
from research.runs.plots.planning import print_planning
from research.tools.cli.options import override
from tests.own_models import unet
from tests.small_devices import refuse_above

needs_compiler = pytest.mark.skipif(not find_spec("jax_plugins"), reason="needs the GPU compiler")


def attend(x, kernel):
    return jax.nn.dot_product_attention(x, x, x, implementation=kernel)


class Net(nnx.Module):
    def __init__(self, config, rngs):
        self.config, self.embed = config, nnx.Embed(256, 16, rngs=rngs)
        self.first = nnx.List([nnx.Linear(16, 16, rngs=rngs) for _ in range(config.first)])
        self.second = nnx.List([nnx.Linear(16, 16, rngs=rngs) for _ in range(config.second)])

    def __call__(self, tokens):
        x = self.embed(tokens)
        assert x.dtype == jnp.float32 or not self.config.is_wide, "only float32"
        for layer in (*self.first, *self.second):
            x = jnp.tanh(layer(x))
            if self.config.kernel:
                x = attend(x.reshape(*tokens.shape, 2, 8), self.config.kernel).reshape(x.shape)
        return self.embed.attend(x)


@dataclass(frozen=True)
class Config:
    first: int = 0
    second: int = 0
    kernel: str = ""
    is_wide: bool = False

    def build(self, specification, rngs):
        return Net(self, rngs)


BASE = Experiment(Config(), TextConfig(context=64, batch=8))


def plan(experiment, devices=1, memory=80e9, **options):
    return plan_experiment(
        experiment, replace(GPUS["h100"], memory=memory), devices, 5e4, **options
    )


@pytest.mark.exhaustive
@needs_compiler
def test_neither_of_two_lists_is_named_and_a_stated_remat_stays(capsys):
    experiment = BASE.replace(model=Config(2, 3), compute={"remat": "full"})
    print_planning(planning := plan(experiment, 2, num_compiled=1), 10)
    chosen = override(experiment, planning.plans[0].options.split(), "research train")
    assert chosen.pipeline.blocks is None  # a name would leave one out
    assert chosen.mesh.named_devices == 2
    assert (chosen.compute.remat, chosen.compute.dtype) == ("full", "bfloat16")
    report, progress = capsys.readouterr()
    assert "changes the numbers" in report and "1 of at most 1" in progress
    assert "the formulas rank them lower" in report


def dense_loss(weights, x):
    for w in weights:
        x = jnp.tanh(x @ w)
    return (x**2).mean()


def dense_arguments(width, rows):
    weights = [jax.ShapeDtypeStruct((width, width), "float32")] * 2
    return dense_loss, weights, jax.ShapeDtypeStruct((rows, width), "float32")


@needs_compiler
def test_a_loss_gets_the_plan_that_shard_would_choose_with_its_compiled_figures(capsys):
    loss, weights, x = dense_arguments(4096, 8192)
    [best] = research.plan(loss, weights, x, hardware="h100", devices=2, compile=1)

    sharded = research.shard(loss, weights, x)
    capsys.readouterr()
    research.inspect(sharded.jit(sharded.value_and_grad), weights, x, topology="h100:2")
    assert f"`shard` chose {best.options} for 2 × NVIDIA H100" in capsys.readouterr().out
    assert research.shard(loss, weights, x, **best.shard_arguments).mesh.size == 2
    # Each device multiplies 4096³ values in 5 matmuls, at 61 % of half the peak.
    assert best.time.matmuls == pytest.approx(5 * 2 * 4096**3 / (0.61 * 989e12 / 2), rel=0.01)


def test_a_loss_is_ranked_for_tpus_by_formulas_alone():
    ranking = research.plan(*dense_arguments(16_384, 4096), hardware="v5e", devices=8)
    assert not ranking.is_compiled and "formulas alone" in ranking.warnings[0]
    assert "compiled only for a100" in ranking.warnings[0]
    assert 'dtype="bfloat16" would change the numbers' in ranking.warnings[1].replace("'", '"')
    assert all(plan.memory.total <= 0.9 * 16e9 for plan in ranking)
    assert {plan.plan.devices for plan in ranking} == {8}
    assert [*ranking[0].to_json()["mesh"]] == [
        "stage",
        "data",
        "fsdp",
        "expert",
        "context",
        "tensor",
    ]
    assert "Length of the run" not in ranking._repr_html_()


def test_a_chosen_plan_that_is_not_the_fastest_has_a_star(capsys):
    ranking = research.plan(*dense_arguments(16_384, 4096), hardware="v5e", devices=8)
    fastest, *_, slowest = sorted(ranking, key=lambda plan: plan.time.total)
    print_planning(replace(ranking, plans=(slowest, fastest)), 2)
    report = capsys.readouterr().out
    rows = [line for line in report.splitlines() if line.count(" ms ") == 2]
    assert [" * " in row for row in rows] == [False, True] and "* is chosen" in report


@pytest.mark.parametrize(
    ("arguments", "settings", "error"),
    [
        (dense_arguments(65_536, 8), {}, "at least 68.7 GB on each of 2 .* at least 10 devices"),
        (dense_arguments(8, 8), {"mesh": {"data": 2}}, "mesh= is given: leave it out"),
        (dense_arguments(8, 8)[:2], {}, "a loss with its weights and its batch"),
        ((BASE,), {"dtype": "bfloat16"}, "no settings beside an Experiment"),
    ],
)
def test_a_wrong_call_of_plan_is_refused(arguments, settings, error):
    with pytest.raises(UserError, match=error):
        research.plan(*arguments, hardware="v5e", devices=2, **settings)


def residual_mlps(**sizes):
    experiment = Experiment.load(Path(__file__).parents[2] / "configs/plain_flax.py")
    return experiment.replace(model=replace(experiment.model, **sizes))


SHAPES = {
    "narrow": lambda: residual_mlps(width=32, layers=4),
    "wide": lambda: residual_mlps(width=4096, layers=2),
    "convolutional": lambda: unet.experiment.replace(model=unet.UNetConfig(256), batch=64),
}
ONE_OPTION = [
    {},
    {"mesh.data": 1, "mesh.fsdp": 2},
    {"mesh.data": 1, "mesh.tensor": 2},
    {"optimizer.microbatches": 2},
    {"compute.scan": True},
    {"compute.remat": "dots_without_batch"},
    {"compute.remat": "full"},
]


@needs_compiler
@pytest.mark.exhaustive  # CI checks the choice for one loss
@pytest.mark.parametrize("shape", SHAPES)
def test_the_first_choice_loses_to_no_setting_of_one_option(shape):
    experiment = SHAPES[shape]().replace({"mesh.data": 2})
    plans = plan(experiment, 2).plans
    candidates = [with_options(experiment, each) for each in plans]
    in_bfloat16 = experiment.replace({"compute.dtype": "bfloat16"})
    seconds = {each.options: each.time.total for each in plans}
    for rival in (experiment, *map(in_bfloat16.replace, ONE_OPTION)):
        if rival not in candidates:
            name = f"{rival.compute}, {rival.mesh}, {rival.optimizer.microbatches} microbatches"
            with suppress(UserError):  # a model without blocks has no scan, for example
                seconds[name] = inspect_experiment(rival, "h100:2").time.total
    print(*(f"{1e3 * time:.3f} ms  {name}" for name, time in seconds.items()), sep="\n")
    assert plans[0].time.total <= 1.05 * min(seconds.values())  # formulas pick the few candidates


@pytest.mark.exhaustive
@needs_compiler
def test_a_model_without_blocks_or_bfloat16_gets_microbatches():
    experiment = BASE.replace(model=Config(is_wide=True), batch_schedule={5: 4096}, batch=2048)
    logits = 4 * 4096 * 64 * 256
    planning = plan(experiment, memory=logits, num_compiled=1)
    best = planning.plans[0]
    assert best.plan.microbatches > 1 and "bfloat16" not in best.options
    assert best.memory.total < logits


@needs_compiler
def test_a_state_that_is_too_large_is_not_compiled(capsys):
    with pytest.raises(UserError, match="state need at least"):
        plan(BASE.replace({"sharding.offload": "none"}), memory=12 * 256 * 16)
    assert "at most" not in capsys.readouterr().err


def test_a_ranking_tries_smaller_plans_as_long_as_the_compiler_refuses():
    shapes = [jax.ShapeDtypeStruct(shape, "float32") for shape in ((4, 256), (1024, 4))]
    sharded = research.shard(lambda w, x: jnp.tanh(x @ w).mean(), *shapes, mesh={})
    choice = Choice(sharded._problem_on(jax.devices()[0]), Machine.absent(GPUS["h100"], 1))
    tried = []

    def refuse(plan):
        tried.append(plan)
        raise jax.errors.JaxRuntimeError("RESOURCE_EXHAUSTED: Ran out of memory")

    with pytest.raises(UserError, match=r"with every plan \(Ran out of memory\)"):
        Shortlist(choice, str, units=1024).compile(refuse, 1, ProgressBar())
    assert tried[-1] == min(choice.ranking, key=lambda estimate: estimate.bytes).plan != tried[0]


@needs_compiler
@pytest.mark.exhaustive
def test_a_plan_that_the_compiler_refuses_is_left_out(monkeypatch):
    refuse_above(monkeypatch, 4 * 2048 * 64 * 256)  # the logits
    planning = plan(BASE.replace(model=Config(is_wide=True), batch=2048), num_compiled=1)
    assert planning.plans[0].plan.microbatches > 1
    assert any("Ran out of memory" in reason for reason in planning.left_out.values())


@pytest.mark.parametrize(("name", "has_units"), [("t4", False), ("l4", True)])
def test_a_plan_selects_bfloat16_only_on_gpus_with_units_for_it(name, has_units):
    hardware = replace(GPUS[name], name="a GPU without a compiler")
    planning = plan_experiment(BASE, hardware, 1, 5e4)
    assert ("bfloat16" in planning.plans[0].options) == has_units


@pytest.mark.exhaustive
def test_inspect_names_derived_options_stored_scores_and_the_largest_batch(capsys):
    experiment = BASE.replace(model=Config(2, kernel="xla"), batch_schedule={5: 32, 9: 16})
    experiment = experiment.replace(compute={"remat": "full"}, tensor=2)
    print_inspection(found := inspect_experiment(experiment))
    report = " ".join(capsys.readouterr().out.split())
    assert (
        "derived: --pipeline.blocks first --sharding.rules" in report
        and "--model.remat" not in report
    )
    assert f"compiling.py:{attend.__code__.co_firstlineno + 1} stores its scores" in report
    assert (2, 32 // 4, 64 // 2, 16) in [each.shape for each in found.saved]  # data 4, tensor 2


def test_a_long_attention_in_float32_needs_no_room_for_all_its_scores():
    """The scores would take 69 GB, and a v5e has 16. The blockwise kernel holds only some."""

    def loss(weights, x):
        heads = (x @ weights).reshape(1, -1, 4, 64)
        return jax.nn.dot_product_attention(heads, heads, heads, is_causal=True).mean()

    shapes = (jax.ShapeDtypeStruct(shape, "float32") for shape in [(256, 256), (1, 2**16, 256)])
    assert research.plan(loss, *shapes, hardware="v5e", devices=1)[0].memory.total < 2e9
