"""A run chooses its mesh, keeps it, and chooses again on other devices."""

import math
from dataclasses import asdict
from pathlib import Path

import jax
import numpy as np
import pytest

import research
from research.deployment.elastic.standby import requirements_of
from research.errors import UserError
from research.hosts.system.hardware import GPUS
from research.parallel.compiling.flops import matrix_flops
from research.parallel.compiling.hlo import parse
from research.parallel.compiling.memory_budget import planned_bytes
from research.parallel.layer_stacks.remat import ByLayer
from research.parallel.library.choice import deciding, timing
from research.parallel.library.choice.choosing import Choice
from research.parallel.library.choice.machine import Machine
from research.parallel.library.choice.ranking import Formulas
from research.runs.planning.inspect import data_for_shapes
from research.runs.planning.problem import problem_of
from research.runs.preparation.memory_budget import largest_step
from research.tools.cli.options import override
from tests.small_devices import refuse_above, report_memory

EXPERIMENT = research.Experiment(
    model=research.MLPConfig(widths=(64,)),
    data=research.ImagesConfig(name="digits", batch=2),
    run=research.RunConfig(steps=2, log_every=1),
    sharding=research.ShardingConfig(plan="estimated"),
)


@pytest.fixture
def use_devices(monkeypatch):
    """Gives a function that leaves this process only so many of its devices."""
    devices = jax.devices()
    return lambda count: monkeypatch.setattr(jax, "devices", lambda *_: devices[:count])


def test_a_new_run_chooses_until_somebody_states_a_mesh(use_devices, tmp_path):
    def axes(run):
        return {axis: size for axis, size in asdict(run.experiment.mesh).items() if size != 1}

    use_devices(4)
    experiment = EXPERIMENT.replace({"sharding.plan": None}, directory=str(tmp_path))
    first = research.train(experiment)
    assert axes(first)["tensor"] > 1  # 2 rows need another axis
    assert axes(research.train(experiment.replace(steps=3), if_exists="resume")) == axes(first)

    use_devices(2)
    assert math.prod(axes(research.resume(tmp_path, steps=4)).values()) == 2
    stated = research.resume(tmp_path, lambda each: each.replace({"mesh.fsdp": 2}, steps=5))
    assert axes(stated) == {"data": -1, "fsdp": 2} and stated.experiment.sharding.chosen is None


def test_a_stored_run_that_has_not_chosen_keeps_its_mesh(use_devices, tmp_path):
    use_devices(2)
    experiment = EXPERIMENT.replace(
        {"sharding.plan": None, "mesh.data": 2}, directory=str(tmp_path)
    )
    research.train(experiment)
    research.resume(tmp_path, lambda each: each.replace({"mesh.data": -1}, steps=3))
    assert research.resume(tmp_path, steps=4).experiment.mesh == research.MeshConfig()


def test_a_run_keeps_its_plan_and_chooses_again_on_other_devices(
    use_devices, tmp_path, capsys, monkeypatch
):
    use_devices(4)
    experiment = EXPERIMENT.replace(directory=str(tmp_path / "run"))
    first = research.train(experiment).experiment
    assert first.mesh.named_devices == 4 and first.mesh.tensor > 1  # 2 rows need another axis
    assert f"chose {first.sharding.chosen} for 4 × cpu" in capsys.readouterr().out
    assert requirements_of(first, 1) == requirements_of(experiment, 1)
    assert requirements_of(first, 1)["mesh"] == {}  # an elastic launch leaves it to the run

    with monkeypatch.context() as other_formulas:
        ranked = Formulas.ranked
        other_formulas.setattr(Formulas, "ranked", lambda *all: ranked(*all)[::-1])
        assert research.prepare(first).experiment == first

    use_devices(2)
    run = research.train(experiment.replace(steps=3), if_exists="resume")
    assert run.experiment.mesh.named_devices == 2
    plain = experiment.replace(
        {"sharding.plan": None, "mesh.data": 1, "directory": str(tmp_path / "plain")}
    )
    np.testing.assert_allclose(
        run.metrics["loss"][:2], research.train(plain).metrics["loss"], rtol=1e-5
    )


@pytest.mark.exhaustive
def test_what_the_user_states_stays_also_in_a_timed_run(use_devices, monkeypatch, capsys):
    use_devices(4)
    monkeypatch.setattr(deciding, "TIMED", 2)
    monkeypatch.setattr(timing, "ROUNDS", 1)
    stated = {"sharding.plan": "timed", "mesh.fsdp": 2, "optimizer.microbatches": 2, "batch": 8}
    chosen = research.prepare(EXPERIMENT.replace(stated)).experiment
    assert (chosen.mesh.fsdp, chosen.optimizer.microbatches, chosen.mesh.named_devices) == (2, 2, 4)
    assert "the fastest of 2 timed plans" in capsys.readouterr().out


def test_a_compiled_step_that_does_not_fit_gives_way(use_devices, monkeypatch, capsys):
    def loss(weights, x):
        return (jax.nn.gelu(x @ weights) ** 2).mean()

    use_devices(1)
    needed = Formulas._temporary_bytes
    monkeypatch.setattr(Formulas, "_temporary_bytes", lambda *all: needed(*all) / 100)  # hopeful
    experiment = research.Experiment.from_loss(loss, np.ones((4, 256)), np.ones((1024, 4)))
    settings = {"sharding.plan": "estimated", "compute.memory_gb": 1024 * 256 * 4 / 1e9}
    chosen = research.prepare(experiment.replace(settings)).experiment
    assert chosen.optimizer.microbatches > 1
    assert "needs too much memory with --mesh.data 1\n" in capsys.readouterr().out


def test_a_step_that_the_compiler_refuses_gives_way(use_devices, monkeypatch):
    def loss(weights, x):
        return (jax.nn.gelu(x @ weights) ** 2).mean()

    use_devices(1)
    refuse_above(monkeypatch, 1024 * 256 * 4)
    experiment = research.Experiment.from_loss(loss, np.ones((4, 256)), np.ones((1024, 4)))
    settings = {"sharding.plan": "estimated", "compute.memory_gb": 1.0}
    chosen = research.prepare(experiment.replace(settings)).experiment
    assert (chosen.optimizer.microbatches, chosen.compute.remat) != (1, None)


def test_a_resume_keeps_a_plan_that_fits_only_before_the_rounding(use_devices, monkeypatch):
    use_devices(1)
    first = research.prepare(EXPERIMENT.replace(batch=256))
    needed = planned_bytes(largest_step(first))
    # The step takes 96 % of the device and other arrays 2 %, so a new plan would get 95 %.
    limit = needed / 0.96
    report_memory(monkeypatch, limit, lambda device: 0.02 * limit)
    assert research.prepare(first.experiment).experiment == first.experiment


def test_a_run_chooses_for_the_network_that_it_states():
    def seconds_of_messages(**settings):
        experiment = EXPERIMENT.replace({"data.batch": 64} | settings)
        problem = problem_of(experiment, data_for_shapes(experiment), jax.devices()[0])
        choice = Choice(problem, Machine.absent(GPUS["h100"], 16))
        by_data = next(each for each in choice.ranking if each.plan.data == 16)
        return by_data.parts.communication

    assert seconds_of_messages(**{"sharding.network": 0.1}) > 2 * seconds_of_messages()


def test_other_algorithms_are_refused():
    with pytest.raises(UserError, match="chooses for synchronous training .* state the mesh"):
        research.prepare(EXPERIMENT.replace(algorithm="diloco", batch=16))


# Two policies of remat ----------------------------------------------------------------------------

CONFIGS = Path(__file__).parents[2] / "configs"
MODELS = {
    "own": lambda: research.Experiment.load(CONFIGS / "plain_flax.py"),
    "ours": lambda: research.Experiment(
        research.TransformerConfig(layers=4, width=16, heads=2),
        research.TextConfig(context=16, batch=2),
    ),
}


def with_options(model, options):
    return override(MODELS[model](), f"--mesh.data 1 {options}".split(), "research train")


@pytest.mark.exhaustive
@pytest.mark.parametrize("model", MODELS)
def test_a_run_gives_each_policy_its_layers(use_devices, model):
    def flops(remat):
        setup = research.prepare(with_options(model, f"--compute.remat {remat}"))
        if model == "ours":  # JSON cannot find a class of a config file
            assert research.Experiment.from_json(setup.experiment.to_json()) == setup.experiment
        return matrix_flops(parse(largest_step(setup).as_text()))

    use_devices(1)
    full, mixed, dots = map(flops, ["full", "full:2,dots", "dots"])
    # The layers outside of the blocks keep the first policy. They have under 1 % of the FLOPs.
    assert full > 1.05 * dots and mixed == pytest.approx((full + dots) / 2, rel=0.01)


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("full:4,dots", "only 4 repeated blocks"),
        ("full:1,dots --mesh.stage 2 --optimizer.microbatches 2", "stages run one program"),
        ("full:0,dots", "remat must be one of none, .* as in full:12,dots"),
        ("ful", "remat must be one of none, full"),
    ],
)
def test_a_run_refuses_policies_that_it_cannot_follow(use_devices, model, options, error):
    use_devices(2)
    with pytest.raises(UserError, match=error):
        research.prepare(with_options(model, f"--compute.remat {options}"))


def test_a_ranking_fills_the_memory_with_two_policies_as_the_choice_of_a_run_does():
    llama = research.Experiment.load(CONFIGS / "llama3_8b.py")
    llama = llama.replace({"data.batch": 8, "data.context": 22_528, "model.remat": "none"})
    best = research.plan(llama, hardware="h100", devices=8)[0]
    assert ByLayer.of(best.experiment.model.remat) and best.remat in best.options

    llama = llama.replace(mesh=research.MeshConfig())
    problem = problem_of(llama, data_for_shapes(llama), jax.devices()[0])
    assert next(Choice(problem, Machine.absent(GPUS["h100"], 8)).candidates()).plan == best.plan


def test_a_resume_keeps_two_policies_although_more_memory_is_free(use_devices, monkeypatch):
    use_devices(1)
    report_memory(monkeypatch, 1e9, lambda device: 0)
    stored = with_options("own", "--sharding.plan estimated --compute.remat full:1,dots")
    stored = stored.replace({"sharding.chosen": "--mesh.data 1 --compute.remat full:1,dots"})
    assert research.prepare(stored).experiment.compute.remat == "full:1,dots"
