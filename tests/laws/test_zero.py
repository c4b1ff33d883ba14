"""Stages 1 and 2 of ZeRO learn as one device does, and send the bytes of data parallelism."""

from dataclasses import replace
from functools import partial
from importlib.util import find_spec

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import research
from research.cost.expected_communication import expected, traffic
from research.cost.step import Step
from research.cost.topology import compiling_for
from research.errors import UserError
from research.experiment import MeshConfig, ShardingConfig
from research.parallel.compiling.collectives import collectives
from research.parallel.spmd.layout import bytes_per_device
from research.run_folder.storage.logs.metrics import read
from research.runs.planning.inspect import data_for_shapes, inspect_experiment
from research.runs.preparation.setup import RunSetup
from research.runs.preparation.summary import describe_zero
from research.runs.storage.provenance import Identity
from research.tools.reproduction.compiled import compile_step, gpt
from tests.laws.models import IMAGES, MODELS, SMALL, Case
from tests.laws.run import RELATIVE, Run, largest_error, on_one_device
from tests.laws.test_layout_of_models import assert_equal_traces
from tests.own_models.axes import Built


class Plain(nnx.Module):
    """A user's model without annotations."""

    def __init__(self, rngs, normalizes=False):
        self.up = nnx.Linear(64, 256, use_bias=False, rngs=rngs)
        self.norm = nnx.BatchNorm(256, rngs=rngs) if normalizes else None
        self.down = nnx.Linear(256, 10, rngs=rngs)

    def __call__(self, images):
        hidden = self.up(images.reshape(len(images), -1))
        return self.down(jnp.tanh(self.norm(hidden) if self.norm else hidden))


class Mixed(nnx.Module):
    """A user's model in mixed precision. Only `up` and `stack` are never read in float32."""

    def __init__(self, rngs):
        self.up = nnx.Linear(64, 32, use_bias=False, dtype=jnp.bfloat16, rngs=rngs)
        self.stack = nnx.Param(jax.random.normal(rngs.params(), (2, 32, 32)) / 6)
        self.both = nnx.Linear(32, 32, use_bias=False, dtype=jnp.bfloat16, rngs=rngs)
        self.down = nnx.Linear(32, 10, use_bias=False, rngs=rngs)

    def __call__(self, images):
        def layer(x, matrix):
            return jnp.tanh(x @ matrix.T.astype(x.dtype)), None

        x = jax.lax.scan(layer, self.up(images.reshape(len(images), -1)), self.stack[...])[0]
        return self.down(self.both(x) + self.both.kernel[0])


FSDP, BOTH = MeshConfig(data=1, fsdp=4), MeshConfig(data=2, fsdp=2)
THREE = MeshConfig(data=2, fsdp=2, tensor=2)
CASES = MODELS | {
    "text": SMALL["text"].with_model(width=32),
    "own": Case(Built(Plain), IMAGES),
    "own-batch": Case(Built(lambda rngs: Plain(rngs, normalizes=True)), IMAGES),
}
SEVERAL = pytest.mark.distributed, pytest.mark.exhaustive
EXPERIMENT = research.Experiment(model=research.MLPConfig(widths=(256, 256)), data=IMAGES)


def messages(run):
    experiment = run.setup.experiment
    step = Step.of(run.engine, experiment.model, experiment.data.batch, experiment.pipeline)
    return list(traffic(collectives(run.program(), step.mesh), expected(step)))


def sent(rows):
    return sum(row.wire for row in rows)


def in_data_parallelism(mesh):
    return replace(mesh, data=mesh.data * mesh.fsdp, fsdp=1)


def rarely(*values):
    return pytest.param(*values, marks=pytest.mark.exhaustive)


@pytest.mark.ci_cases("own-mesh3-2-1")
@pytest.mark.parametrize(
    ("name", "mesh", "zero", "microbatches"),
    [
        ("text", FSDP, 1, 1),
        ("text", THREE, 2, 2),
        ("own", BOTH, 1, 4),
        ("own", FSDP, 2, 1),
        rarely("text", THREE, 1, 1),
        rarely("llama", BOTH, 2, 1),
        rarely("llama-lora", FSDP, 1, 2),
        rarely("llama-lora", FSDP, 2, 1),
        rarely("mixture", MeshConfig(data=1, fsdp=2, expert=2), 2, 2),
        rarely("gemma", MeshConfig(data=1, fsdp=2, context=2), 1, 2),
        rarely("lstm", FSDP, 2, 2),
        rarely("mlp", THREE, 1, 2),
    ],
)
def test_a_stage_keeps_the_laws_with_the_bytes_of_data_parallelism(name, mesh, zero, microbatches):
    case = CASES[name]
    run, alone = Run(case, mesh, microbatches=microbatches, zero=zero), on_one_device(case)
    assert_equal_traces(run.trace(alone.initial), alone.trace)
    assert run.totals() == pytest.approx(alone.totals, rel=RELATIVE)
    rows = messages(run)
    plain = messages(Run(case, in_data_parallelism(mesh), microbatches=microbatches))
    assert sent(rows) <= 1.05 * sent(plain)
    of_fsdp = {row.kind: row for row in rows if row.axes == ("fsdp",)}
    for kind in ("all-gather", "reduce-scatter"):
        assert of_fsdp[kind].ratio == pytest.approx(1, abs=0.01)
    if name in ("text", "own", "llama"):  # others have messages without a formula on every mesh
        assert not [row for row in rows if "theory" in row.note or "no formula" in row.note]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("zero", "mesh"), [(2, THREE), rarely(1, FSDP)])
def test_large_layers_are_gathered_one_by_one_with_the_same_result(zero, mesh, monkeypatch):
    monkeypatch.setattr("research.parallel.spmd.fsdp.LARGE_LAYER", 1)
    run, alone = Run(CASES["text"], mesh, zero=zero), on_one_device(CASES["text"])
    assert_equal_traces(run.trace(alone.initial), alone.trace)
    (gathered,) = (r for r in messages(run) if (r.kind, r.axes) == ("all-gather", ("fsdp",)))
    assert gathered.ratio == pytest.approx(1, abs=0.01)


@pytest.mark.exhaustive
def test_batch_statistics_are_those_of_whole_microbatches():
    case = CASES["own-batch"]
    alone, run = Run(case, microbatches=2), Run(case, FSDP, microbatches=2, zero=2)
    initial = alone.init()
    assert_equal_traces(run.trace(initial), alone.trace(initial))
    rows = messages(run)
    assert sent(rows) <= sent(messages(Run(case, MeshConfig(data=4), microbatches=2)))
    assert [r.ratio for r in rows if r.kind == "reduce-scatter"] == [pytest.approx(1, abs=0.05)]
    assert "each microbatch reduces its gradients" in describe_zero(run.setup)


@pytest.mark.ci_cases("2-1-4-16")
@pytest.mark.parametrize(
    ("zero", "microbatches", "whole", "sharded"),
    [(1, 1, 4, 12), (1, 2, 8, 8), (2, 1, 4, 16), (2, 2, 8, 12)],
)
def test_the_memory_is_that_of_the_documentation(zero, microbatches, whole, sharded):
    experiment = EXPERIMENT.replace(
        model=Built(Plain), mesh=MeshConfig(fsdp=4), zero=zero, microbatches=microbatches
    )
    found = inspect_experiment(experiment)
    state = found.memory.parameters + found.memory.gradients + found.memory.optimizer
    assert state / found.parameters == pytest.approx(whole + sharded / 4, rel=0.01)


def test_stage_1_stores_whole_parameters_and_a_part_of_the_optimizer():
    state = Run(CASES["own"], FSDP, zero=1).engine.abstract_state
    whole = Run(CASES["own"]).engine.abstract_state
    assert bytes_per_device(state.parameters) == bytes_per_device(whole.parameters)
    assert bytes_per_device(state.optimizer) < 0.26 * bytes_per_device(whole.optimizer)


@pytest.mark.exhaustive
def test_stage_1_rounds_only_the_parameters_that_the_model_would_round():
    case = Case(Built(Mixed), IMAGES)
    run, plain = Run(case, FSDP, zero=1), Run(case, MeshConfig(data=4))
    stored = jax.tree.leaves_with_path(run.engine.abstract_state.parameters)
    assert {path[0].key for path, leaf in stored if "fsdp" in leaf.sharding.spec} == {"up", "stack"}
    initial = plain.init()
    (step,), (expected,) = run.trace(initial, steps=1), plain.trace(initial, steps=1)
    assert step.loss == pytest.approx(expected.loss, rel=RELATIVE)
    # Each device rounds its part of a gradient to 8 bits.
    assert largest_error(step.state, expected.state)[0] < 2**-7


LAYERS = research.TransformerConfig(layers=8, width=512, heads=4, dtype="bfloat16", attention="xla")


class Deep(nnx.Module):
    """A user's model with matmuls in bfloat16."""

    def __init__(self, rngs):
        linear = partial(nnx.Linear, use_bias=False, dtype=jnp.bfloat16, rngs=rngs)
        self.layers = nnx.Sequential(linear(64, 512), nnx.relu, linear(512, 512), linear(512, 16))

    def __call__(self, images):
        return self.layers(images.reshape(len(images), -1))[:, :10]


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.skipif(find_spec("jax_plugins") is None, reason="needs make setup EXTRA=cuda13")
@pytest.mark.parametrize("name", ["own", rarely("transformer")])
def test_in_bfloat16_gpus_send_the_bytes_and_hold_the_memory_of_the_paper(name):
    """Data parallelism sends 2 · 2 (n-1)/n bytes for a parameter. The paper's stage 1 holds
    4 + 12/n bytes, and its stage 2 holds 2 + 14/n (figure 1)."""
    experiment = EXPERIMENT.replace(model=Built(Deep), mesh=MeshConfig(data=1, fsdp=8), zero=1)
    if name == "transformer":  # with 8 tokens on a device, so that activations take no memory
        data = replace(CASES["text"].data, context=8, batch=8)
        experiment = experiment.replace(model=LAYERS, data=data)
    found = inspect_experiment(experiment, "h100:8")
    memory, count = found.memory, found.parameters
    assert sent(found.traffic) / count == pytest.approx(4 * 7 / 8, rel=0.05)
    state = memory.parameters + memory.gradients + memory.optimizer
    assert state / count == pytest.approx(2 + 14 / 8, rel=0.01)
    assert name == "own" or memory.total / count < 4 + 12 / 8


@pytest.mark.skipif(find_spec("jax_plugins") is None, reason="needs make setup EXTRA=cuda13")
def test_gpus_gather_all_matrices_of_a_llama_in_bfloat16():
    """Where GPUs store whole matrices, they multiply some by the scale of their norm in float32."""
    model = replace(LAYERS, layers=2, bias=False, normalization="rms", activation="swiglu")
    mesh = MeshConfig(data=1, fsdp=8)
    experiment = EXPERIMENT.replace(model=model, data=CASES["text"].data, mesh=mesh, zero=2)
    with compiling_for("h100:8") as devices:
        run = RunSetup(experiment, mesh.build(devices), data_for_shapes(experiment))
        with jax.set_mesh(run.mesh):
            sent = run.training.engine.single.layout.sent
    kernels = [x for path, x in jax.tree.leaves_with_path(sent) if path[-1].key == "kernel"]
    assert [kernel.dtype for kernel in kernels] == [jnp.bfloat16] * 7


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.skipif(find_spec("jax_plugins") is None, reason="needs make setup EXTRA=cuda13")
def test_stage_2_has_the_memory_of_the_papers_table():
    """Table 1 has 16.6 GB for 7.5 B parameters on 64 GPUs."""
    model = gpt(36, 4096, 32, bias=False, attention="xla")
    step = compile_step(model, MeshConfig(data=1, fsdp=64), sequence=8, batch=64, zero=2)
    assert step.memory == pytest.approx(16.6e9, rel=0.03)


FRAGILE = """
from dataclasses import dataclass
import jax.numpy as jnp, numpy as np
from flax import nnx
import research

class Student(nnx.Module):
    def __init__(self, rngs):
        self.up, self.down = nnx.Linear(8, 16, rngs=rngs), nnx.Linear(16, 2, rngs=rngs)
        self.teacher = nnx.Variable(jnp.zeros((8, 16)))

    def __call__(self, x):
        x = x / (x < 1e6)
        return self.down(jnp.tanh(self.up(x) + x @ self.teacher[...]))

@dataclass(frozen=True)
class StudentConfig:
    def build(self, specification, rngs):
        return Student(rngs)

def follow(module, context):
    module.teacher[...] = 0.5 * (module.teacher[...] + module.up.kernel[...])
    module.down.kernel[...] /= jnp.linalg.norm(module.down.kernel[...])

x = np.random.default_rng(0).normal(size=(32, 8)).astype(np.float32)
x[5] = 1e6
experiment = research.Experiment(
    model=StudentConfig(),
    data=research.ArraysConfig(train=(x, np.arange(32) % 2), batch=8),
    optimizer=research.SGD(0.1, "constant", momentum=0.9, skip_non_finite=True, microbatches=2),
    after_step=follow,
    run=research.RunConfig(steps=8, log_every=1, evaluate_every=0),
)
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("zero", "processes"),
    [(1, 1), (2, 1), *(pytest.param(zero, 2, marks=SEVERAL) for zero in (1, 2))],
)
def test_after_step_and_skipped_steps_are_those_of_one_device(zero, processes, tmp_path, request):
    def figures(run):
        rows = [row for row in read(run / "metrics.jsonl") if "loss" in row]
        return np.array([[row["step"], row["loss"], row["parameter_norm"]] for row in rows], float)

    (config := tmp_path / "fragile.py").write_text(FRAGILE)
    experiment, run = research.Experiment.load(config), tmp_path / "run"
    alone = figures(research.train(experiment, mesh=MeshConfig(data=1), directory=tmp_path / "one"))
    if processes == 1:
        research.train(experiment, mesh=FSDP, zero=zero, directory=run)
    else:
        options = f"--mesh.data 1 --mesh.fsdp 4 --sharding.zero {zero} --cpu-devices 2".split()
        launch = partial(request.getfixturevalue("research"), "launch", "--processes", 2, "--")
        launch("train", config, *options, "--run.directory", run, "--run.steps", 3)
        launch("resume", run, "--run.steps", 8)
    assert len(alone) == 5  # each of three epochs skips a step, which logs no loss
    np.testing.assert_allclose(figures(run), alone, rtol=RELATIVE)


@pytest.mark.exhaustive
def test_a_run_resumes_on_other_meshes_and_stages(tmp_path):
    def losses(run):
        return [record["loss"] for record in read(run / "metrics.jsonl") if "loss" in record]

    experiment = EXPERIMENT.replace(
        optimizer=research.SGD(schedule="constant", momentum=0.9, microbatches=2), log_every=1
    )
    alone = research.train(experiment, steps=6, mesh=MeshConfig(data=1), directory=tmp_path / "a")
    run = research.train(experiment, steps=2, mesh=FSDP, zero=1, directory=tmp_path / "b")
    research.resume(run, steps=4, mesh=BOTH, zero=2)
    research.resume(run, steps=5, mesh=FSDP, zero=3)
    research.resume(run, steps=6, mesh=BOTH, zero=1)
    assert len(losses(run)) == 6 and losses(run) == pytest.approx(losses(alone), rel=RELATIVE)


def test_what_cannot_work_is_refused_or_said():
    with pytest.raises(UserError, match=r"sharding\.zero must be 1, 2 or 3"):
        EXPERIMENT.replace(zero=0).check()
    shared = ShardingConfig(rules={"up.kernel": (None, ("data", "fsdp"))}, zero=2)
    with pytest.raises(UserError, match=r"up\.kernel has data\+fsdp"):
        inspect_experiment(EXPERIMENT.replace(model=Built(Plain), fsdp=2, sharding=shared))
    assert "shards nothing" in describe_zero(Run(CASES["own"], zero=1).setup)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("mesh", "zero", "microbatches"),
    [
        (MeshConfig(data=1, fsdp=2, context=2), 3, 1),
        rarely(MeshConfig(data=1, context=2), 3, 1),
        rarely(MeshConfig(data=1, context=2), 1, 2),
        rarely(MeshConfig(data=2, context=2), 2, 2),
        rarely(MeshConfig(data=1, fsdp=2, context=2, tensor=2), 2, 2),
    ],
)
def test_context_can_shard_the_state_as_fsdp_does(mesh, zero, microbatches):
    run = Run(CASES["text"], mesh, microbatches=microbatches, zero=zero, shard_over_context=True)
    alone = on_one_device(CASES["text"])
    assert_equal_traces(run.trace(alone.initial), alone.trace)
    assert run.engine.single.layout.zero == zero
    moments = [moment for moment in jax.tree.leaves(run.state.optimizer) if moment.ndim > 2]
    parts = {moment.size // moment.addressable_shards[0].data.size for moment in moments}
    assert parts == {mesh.fsdp * mesh.context * mesh.tensor}


def test_the_default_keeps_the_identity_of_stored_runs():
    config = EXPERIMENT.to_json()
    later = "zero", "shard_over_context"
    stored = config | {"sharding": {k: v for k, v in config["sharding"].items() if k not in later}}
    assert Identity.of(config, "", "").digest == Identity.of(stored, "", "").digest
