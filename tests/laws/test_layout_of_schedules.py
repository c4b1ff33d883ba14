"""Any valid pipeline schedule computes what one device does, on every mesh, and none hangs."""

import sys
from dataclasses import dataclass
from types import SimpleNamespace

import jax
import numpy as np
import optax
import pytest
from flax import linen, nnx

import research
from research.algorithms import BatchEnsemble
from research.experiment import MeshConfig, PipelineConfig
from research.hosts.group.log import forget_printed
from research.hosts.launcher.launch import launch
from research.models import MLPConfig
from research.tools.cli.main import main
from tests.laws.models import deep
from tests.laws.run import RELATIVE
from tests.laws.test_layout_of_models import assert_pipeline_learns
from tests.laws.test_structure import BASE, LAYERS, STAGED, WIDTH, Model, X, losses_of
from tests.parallel.pipelines.test_orders import RandomOrder

RARELY = pytest.mark.exhaustive


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("model", "axis", "seed"),
    [
        ("llama", "fsdp", 1),
        ("llama", "context", 0),
        pytest.param("gpt2", "tensor", 5, marks=RARELY),
        pytest.param("mixture", "expert", 4, marks=RARELY),
        pytest.param("mixture-dropless", "expert", 3, marks=RARELY),
    ],
)
def test_a_random_order_has_the_gradients_of_one_device(model, axis, seed, capsys):
    forget_printed()
    case, mesh = deep(model), MeshConfig(stage=2, data=1, **{axis: 2})
    config = PipelineConfig(RandomOrder(seed).__call__)
    assert_pipeline_learns(case, SimpleNamespace(mesh=mesh, microbatches=4, config=config))
    assert ("in lockstep" in capsys.readouterr().err) == (axis == "context")  # it has a ring


IN_PROCESSES = """
import sys
from research.hosts.group import processes
processes.initialize(cpu_devices=2)
import numpy as np, research
from tests.laws.test_structure import BASE
from tests.parallel.pipelines.test_orders import RandomOrder
for seed in range(8):
    mesh = {"stage": 2, "fsdp" if seed % 3 else "data": 2} if seed % 2 else {"stage": 4}
    pipeline = {"blocks": "layers", "schedule": RandomOrder(seed).__call__, "recompute": seed > 3}
    stepper = research.Stepper(BASE, mesh=mesh, pipeline=pipeline, microbatches=4)
    losses = [stepper.step()["loss"] for _ in range(3)]
    np.save(f"{sys.argv[1]}/{seed}-{processes.index()}", losses)
processes.barrier("written")
"""


@RARELY
@pytest.mark.distributed
def test_random_orders_have_the_losses_of_one_device_in_two_processes(tmp_path):
    assert launch(2, [], program=[sys.executable, "-c", IN_PROCESSES, str(tmp_path)]) == 0
    found = [np.load(file) for file in tmp_path.glob("*.npy")]
    np.testing.assert_allclose(found, [losses_of()[:3]] * 16, rtol=RELATIVE)


OWN = """
def weights_last(stage, stages, microbatches):
    return [(kind, m) for kind in "FBW" for m in range(microbatches)]
"""


@pytest.mark.exhaustive
def test_a_resume_can_change_the_schedule_also_to_one_in_a_file(tmp_path):
    (file := tmp_path / "my_order.py").write_text(OWN)
    run = research.train(BASE, steps=1, directory=str(tmp_path / "run"), **STAGED)
    for steps, schedule in enumerate(["zb-v", f"{file}:weights_last", None], 2):
        options = ["--pipeline.schedule", schedule] if schedule else []
        assert main(["resume", str(run), "--run.steps", str(steps), *options]) == 0
    run = research.load(run.path)
    assert run.experiment.pipeline.name == "weights_last"
    assert list(run.metrics["loss"]) == pytest.approx(losses_of(), rel=RELATIVE)


class Normalizing(nnx.Module):
    def __init__(self, rngs):
        self.norm = nnx.BatchNorm(WIDTH, momentum=0.5, rngs=rngs)
        self.linear = nnx.Linear(WIDTH, WIDTH, rngs=rngs)

    def __call__(self, x):
        return x + nnx.tanh(self.linear(self.norm(x)))


class Network(nnx.Module):
    def __init__(self, container, rngs):
        self.stem, self.head = Normalizing(rngs), Normalizing(rngs)
        self.layers = container([Normalizing(rngs) for _ in range(LAYERS)])

    def __call__(self, x):
        x = self.stem(x)
        for layer in self.layers:
            x = layer(x)
        return self.head(x)[:, :8]


class WithNormsBetween(nnx.Module):
    def __init__(self, rngs):
        self.layers = nnx.List([nnx.Linear(WIDTH, WIDTH, rngs=rngs) for _ in range(2)])
        self.norms = nnx.List([nnx.BatchNorm(WIDTH, momentum=0.5, rngs=rngs) for _ in range(2)])

    def __call__(self, x):
        for layer, norm in zip(self.layers, self.norms, strict=True):
            x = nnx.tanh(norm(layer(x)))
        return x[:, :8]


class LinenBlock(linen.Module):
    train: bool

    @linen.compact
    def __call__(self, x, _):
        return x + linen.BatchNorm(not self.train, momentum=0.5)(linen.Dense(WIDTH)(x)), None


class Scanned(linen.Module):
    @linen.compact
    def __call__(self, x, train=False):
        axes = {"params": 0, "batch_stats": 0}
        scan = linen.scan(LinenBlock, axes, split_rngs={"params": True}, length=LAYERS)
        return scan(train, name="layers")(x, None)[0][:, :8]


@dataclass(frozen=True)
class WithStatistics:
    form: str

    def build(self, specification, rngs):
        if self.form == "between":
            return WithNormsBetween(rngs)
        container = nnx.List if self.form == "list" else research.layers.Blocks
        return Scanned() if self.form == "scan" else Network(container, rngs)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("form", "pipeline"),
    [
        ("list", {"schedule": "zb-v"}),
        ("scan", {}),
        ("between", {}),
    ],
)
def test_batch_statistics_are_those_of_whole_microbatches_without_stages(form, pipeline):
    place = {"mesh": {"stage": 2, "data": 2}, "pipeline": {"blocks": "layers"} | pipeline}
    assert_same_steps(place, model=WithStatistics(form), independent_examples=True)


@RARELY
def test_a_loop_over_stacked_blocks_on_stages_has_the_statistics_of_a_list():
    """Without stages, such blocks run in a scan, whose variances are averaged and not pooled."""
    place = {"mesh": {"stage": 2, "data": 2}, "pipeline": {"blocks": "layers", "skip_idle": False}}
    stacked, listed = (
        research.Stepper(BASE, model=WithStatistics(form), independent_examples=True, **each)
        for form, each in (("Blocks", place), ("list", {}))
    )
    for _ in range(2):
        assert stacked.step()["loss"] == pytest.approx(listed.step()["loss"], rel=RELATIVE)
    buffers = listed.state.buffers
    rows = [buffers["layers"][number] for number in range(LAYERS)]
    expected = buffers | {"layers": jax.tree.map(lambda *each: np.stack(each), *rows)}
    for got, wanted in zip(*map(jax.tree.leaves, (stacked.state.buffers, expected)), strict=True):
        np.testing.assert_allclose(got, wanted, rtol=1e-4, atol=1e-5)


def assert_same_steps(place, **settings):
    both = [research.Stepper(BASE, **settings, **each) for each in (place, {})]
    losses, expected = ([each.step()["loss"] for _ in range(2)] for each in both)
    assert losses == pytest.approx(expected, rel=RELATIVE)
    for got, wanted in zip(*(jax.tree.leaves(each.state.buffers) for each in both), strict=True):
        np.testing.assert_allclose(got, wanted, rtol=1e-4, atol=1e-5)  # variances of 8 examples


def two_views(model, batch, context):
    errors = (model(batch["inputs"]) - model(batch["inputs"][:, ::-1])) ** 2
    return errors.sum(), errors.size, {}


@pytest.mark.exhaustive
def test_two_loops_over_stacked_blocks_update_their_statistics_twice():
    model = WithStatistics("Blocks")
    assert_same_steps(STAGED, model=model, objective=two_views, loss_by_microbatch=True)


def squares(model, batch, context):
    return (model(batch["inputs"]) ** 2).mean(axis=1).sum(), len(batch["inputs"]), {}


@pytest.mark.exhaustive
def test_stages_apply_the_weights_of_examples_to_an_objective():
    data = research.ArraysConfig(train={"inputs": X, "weights": abs(X[:, 0])}, batch=16)
    stated = {"objective": squares, "independent_examples": True}
    assert_same_steps(STAGED, model=Model(form="Blocks"), data=data, **stated)


def contrastive(model, batch, context):
    scores = model(batch["inputs"]) @ batch["inputs"][:, :8].T
    losses = optax.softmax_cross_entropy_with_integer_labels(scores, np.arange(len(scores)))
    return losses.sum(), len(losses), {}


@pytest.mark.exhaustive
def test_an_objective_can_compare_the_examples_of_a_microbatch():
    stated = {"objective": contrastive, "loss_by_microbatch": True}
    staged = losses_of(**stated, **STAGED | {"mesh": {"stage": 2, "data": 2}})
    assert staged == pytest.approx(losses_of(**stated), rel=RELATIVE)


@pytest.mark.exhaustive
@pytest.mark.parametrize("form", ["list", "Blocks"])
def test_large_layers_run_without_a_scan_with_the_same_losses(form, monkeypatch):
    monkeypatch.setattr("research.parallel.pipelines.layer_scan.LARGE_ACTIVATIONS", 1)
    assert losses_of(form=form, mesh={"data": 2}) == pytest.approx(losses_of(), rel=RELATIVE)
    assert losses_of(form=form, **STAGED) == pytest.approx(losses_of(), rel=RELATIVE)


@pytest.mark.exhaustive
def test_a_batch_ensemble_has_the_same_losses_on_stages_and_resumes_without_them(tmp_path):
    model, ensemble = MLPConfig(widths=(WIDTH,) * 4), BatchEnsemble(members=2)
    experiment = BASE.replace(model=model, algorithm=ensemble)
    place = {"mesh": {"stage": 2}, "pipeline": {"blocks": "hidden.layer"}}
    run = research.train(experiment, steps=2, directory=str(tmp_path / "run"), **place)
    options = ["--run.steps", "3", "--mesh.stage", "1", "--mesh.data", "8"]
    assert main(["resume", str(run), *options]) == 0
    plain = research.Stepper(experiment)
    expected = [plain.step()["loss"] for _ in range(3)]
    assert list(research.load(run.path).metrics["loss"]) == pytest.approx(expected, rel=RELATIVE)


def noisy(model, batch, context):
    noise = jax.random.normal(context.rngs.noise(), batch["inputs"].shape)
    return squares(model, {"inputs": batch["inputs"] + noise}, context)


@pytest.mark.exhaustive
def test_the_noise_of_an_objective_does_not_force_stages_into_lockstep(capsys):
    forget_printed()
    place = STAGED | {"mesh": {"stage": 2, "data": 2}}
    assert_same_steps(place, objective=noisy, loss_by_microbatch=True)
    assert "in lockstep" not in capsys.readouterr().err
