"""`plan` and `inspect` take a model that has no formulas, and say what they leave out."""

from contextlib import suppress
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path

import jax
import jax.numpy as jnp
import pytest
from flax import nnx

from research import Experiment, TextConfig
from research.cost.planner.workload import Division
from research.errors import UserError
from research.hosts.system.hardware import GPUS
from research.runs.planning.inspect import inspect_experiment
from research.runs.planning.plan import plan_experiment, with_options
from research.runs.planning.plan_by_compiling import CompilingSearch
from research.runs.plots.inspection import print_inspection
from research.runs.plots.planning import print_planning
from research.tools.cli.options import override
from tests.own_models import unet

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


@needs_compiler
def test_neither_of_two_lists_is_named_and_a_stated_remat_stays(capsys):
    experiment = BASE.replace(model=Config(2, 3), compute={"remat": "full"})
    print_planning(planning := plan(experiment, 2, num_compiled=1), 10)
    chosen = override(experiment, planning.plans[0].options.split(), "research train")
    assert (chosen.pipeline.blocks, chosen.mesh.data) == (None, 2)  # a name would leave one out
    assert (chosen.compute.remat, chosen.compute.dtype) == ("full", "bfloat16")
    report, progress = capsys.readouterr()
    assert "changes the numbers" in report and "1 of at most 1" in progress
    assert "candidates left out: 4" in report  # fsdp, tensor, stage and float32


@needs_compiler
def test_the_first_candidates_are_the_configs_mesh_and_data_parallelism_without_a_scan():
    experiment = BASE.replace({"model": Config(2), "mesh.tensor": 2})
    plans = plan(experiment, 2, num_compiled=2).plans
    in_bfloat16 = experiment.replace({"compute.dtype": "bfloat16"})
    meshes = {"mesh.data": 1}, {"mesh.data": 2, "mesh.tensor": 1}
    expected = [in_bfloat16.replace(mesh) for mesh in meshes]
    candidates = [with_options(experiment, each) for each in plans]
    assert candidates in (expected, expected[::-1])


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
@pytest.mark.exhaustive  # CI checks the first candidates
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
    assert plans[0].time.total <= 1.01 * min(seconds.values())  # within 1 %, fewer axes come first


@needs_compiler
def test_a_model_without_blocks_or_bfloat16_gets_microbatches():
    experiment = BASE.replace(model=Config(is_wide=True), batch_schedule={5: 4096}, batch=2048)
    logits = 4 * 4096 * 64 * 256
    planning = plan(experiment, memory=logits)
    [best] = planning.plans
    assert best.division.microbatches > 1 and "--compute" not in best.options
    assert best.memory.total < logits
    refused, too_large, *_ = planning.left_out.values()
    assert "only float32" in refused and "the step needs" in too_large


STATED = {"compute.dtype": "bfloat16", "compute.remat": "none"}  # so that the search keeps them


@needs_compiler
@pytest.mark.parametrize(
    ("stages", "settings", "expected"),
    [
        (1, {"model": Config(is_wide=True)}, [3, 3, 1, 2]),  # the second one has remat
        (1, {"sharding.zero": 3, **STATED}, [3]),
        pytest.param(2, STATED, [3, 1], marks=pytest.mark.exhaustive),  # in bfloat16, 2 equals 1
    ],
)
def test_the_stages_of_zero_are_compiled_unless_one_is_stated(stages, settings, expected):
    class OneMesh(CompilingSearch):
        def _usual_meshes(self, devices):
            return []

        def _meshes(self, devices, state):
            yield Division(fsdp=2, stage=stages)

    experiment = BASE.replace({"model": Config(2), "optimizer.microbatches": 4} | settings)
    search = OneMesh(experiment, GPUS["h100"], f"h100:{2 * stages}", 8)
    best = search.run(2 * stages, 12)[0]
    assert [each.zero for each in search.compiled] == expected
    assert len({(each.zero, each.remat) for each in search.compiled}) == len(expected)
    assert (best.zero < 3) == (1 in expected)  # ZeRO-3 gathers for each microbatch
    assert override(experiment, best.options.split(), "research train").sharding.zero == best.zero


@needs_compiler
def test_a_state_that_is_too_large_is_not_compiled(capsys):
    with pytest.raises(UserError, match="the state needs"):
        plan(BASE, memory=12 * 256 * 16)
    assert "at most" not in capsys.readouterr().err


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
