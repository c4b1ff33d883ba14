"""The memory law: no phase of a run gives a device more than twice its share of the state, plus
the largest layer.

After each program, the test adds its temporary memory to the live arrays of the fullest device.
With 8 shards and Adam, the limit is 2 · 3/8 + 1/8 of a model, so one whole model breaks it.
"""

import gc
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass, replace

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from jax._src import pjit
from jax._src.interpreters.pxla import ExecuteReplicated

import research
from research.run_folder.storage.folder import RunFolder
from research.runs.loop.probe import Probe
from research.runs.preparation.restore import LoadedRun
from research.runs.results.sample import sample

LAYERS, WIDTH = 8, 256


class Block(nnx.Module):
    def __init__(self, width, rngs):
        options = {"use_bias": False, "kernel_init": nnx.initializers.uniform(0.01), "rngs": rngs}
        self.up, self.down = (nnx.Linear(width, width, **options) for _ in range(2))

    def __call__(self, x):
        return x + self.down(jnp.tanh(self.up(x)))


class Network(nnx.Module):
    def __init__(self, width, tokens, rngs):
        self.tokens = nnx.Embed(tokens, width, rngs=rngs)
        self.tower = nnx.List([Block(width, rngs) for _ in range(LAYERS)])

    def __call__(self, tokens):
        x = self.tokens(tokens)
        for block in self.tower:
            x = block(x)
        return self.tokens.attend(x)


@dataclass(frozen=True)
class Model:
    width: int = WIDTH

    def build(self, specification, rngs):
        return Network(self.width, specification.outputs, rngs)


def on(blocks=None, **axes):
    return {"mesh": research.MeshConfig(data=1, **axes), "pipeline.blocks": blocks}


OURS = research.TransformerConfig(layers=LAYERS, width=WIDTH, heads=8, hidden=WIDTH)
CASES = {  # the model, the matrices of a layer, its mesh, and the mesh to which it moves
    "own-stage": (Model(), 2, on("tower", stage=8), on(fsdp=8)),
    "own-fsdp": (Model(), 2, on(fsdp=8), on("tower", stage=8)),
    "own-uneven": (Model(WIDTH + 1), 2, on("tower", stage=8), on("tower", stage=8)),
    "ours-mixed": (
        OURS,
        6,
        # The law exempts activations, but this test counts them: 4 tokens take 0.09 of a model.
        on(stage=2, fsdp=2, tensor=2) | {"pipeline.schedule": "interleaved", "data.context": 2},
        on(fsdp=8) | {"pipeline.schedule": "1f1b"},
    ),
    "own-replica": (Model(), 2, on("tower", replica=2, stage=4), on(replica=2, fsdp=4)),
    "ours-expert": (replace(OURS, experts=8), 4 + 16, on(fsdp=2, expert=4), on(fsdp=8)),
    "ours-context": (OURS, 6, on(fsdp=4, context=2), on(fsdp=8)),
}
SHARES = {"own-replica": 1 / 4, "ours-expert": (4 / 2 + 16 / 8) / 20, "ours-context": 1 / 4}
"""A device's share of a model, if it is not an eighth. `expert` does not split the attention."""
EXCEPTIONS = {
    # Programs of XLA for CPUs that are known to break the law.
    "own-fsdp": ("jit(advance)", "jit(totals)"),  # they hold all layers of a plain list
    "ours-mixed": ("jit(initial)",),  # for GPUs, this program needs nothing beside the state
}


def held():
    """Returns the bytes of the live arrays on each device."""
    arrays = [x for x in jax.live_arrays() if x.size > WIDTH and x.dtype == jnp.float32]
    shards = [shard for x in arrays if not x.is_deleted() for shard in x.addressable_shards]
    sizes = {(s.device, s.data.unsafe_buffer_pointer()): s.data.nbytes for s in shards}
    total = Counter()
    for (device, _), size in sizes.items():
        total[device] += size
    return total


@contextmanager
def peaks():
    """Yields the most bytes that a device has held with each program, by the program's name."""
    gc.collect()
    found, before, execute = Counter(), held(), ExecuteReplicated.__call__

    def measured(program, *arguments):
        results = execute(program, *arguments)
        temporary = program.xla_executable.get_compiled_memory_stats().temp_size_in_bytes
        size = temporary + max((held() - before).values(), default=0)
        found[program.name] = max(found[program.name], size)
        return results

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ExecuteReplicated, "__call__", measured)
        patch.setattr(pjit, "_get_fastpath_data", lambda *_, **__: None)  # or C++ calls programs
        yield found


def diagnose(run):
    loaded = LoadedRun(RunFolder(run))
    batch = dict.fromkeys(
        ("inputs", "targets"), np.zeros((8, loaded.experiment.data.context), np.int32)
    )
    with jax.set_mesh(loaded.mesh):
        probe = Probe(loaded.engine)
        calls, _ = probe._watch_training(loaded.state, batch, loaded.engine.plain_batches)
        assert len(calls) > 3 * LAYERS


def experiment_of(case, tmp_path, monkeypatch):
    model, _, first, second = CASES[case]
    for each in (first, second):
        each["microbatches"] = each["mesh"].stage
    monkeypatch.chdir(tmp_path)
    (tmp_path / "text.txt").write_text("abc\n" * 200)
    experiment = research.Experiment(
        model=model,
        data=research.TextConfig(source="text.txt", tokenizer="character", context=4, batch=8),
        optimizer=research.AdamW(),
        run=research.RunConfig(steps=1, tensorboard=False, evaluate_batches=1, sample_tokens=0),
    ).replace(first)
    if first["mesh"].replica > 1:
        experiment = experiment.replace(
            algorithm=research.algorithms.LocalSGD(replicas=2, period=1)
        )
    return experiment


@pytest.mark.parametrize(
    "case",
    [c if c == "own-stage" else pytest.param(c, marks=pytest.mark.exhaustive) for c in CASES],
)
def test_no_device_holds_more_than_twice_its_share(case, tmp_path, monkeypatch):
    experiment, second = experiment_of(case, tmp_path, monkeypatch), CASES[case][3]
    phases = {
        "train": lambda: research.train(experiment, directory="run"),
        "evaluate": lambda: research.evaluate("run"),
        "sample": lambda: sample("run", ["a"], tokens=2),
        "diagnose": lambda: diagnose(tmp_path / "run"),
        "export": lambda: research.export("run", "export", format="jax"),
        "from export": lambda: research.Stepper(experiment, initialize_from="export"),
        "from run": lambda: research.Stepper(experiment.replace(second), initialize_from="run"),
        "resume": lambda: LoadedRun(RunFolder(tmp_path / "run"), lambda e: e.replace(second)),
    }
    if case == "own-fsdp":
        changes = second | {"steps": 2, "algorithm": research.algorithms.LocalSGD(replicas=1)}
        phases["branch"] = lambda: research.branch("run", directory="branch", **changes)
    assert_within_the_limit(case, phases)


def assert_within_the_limit(case, phases):
    size, excess = 4 * LAYERS * CASES[case][1] * WIDTH**2, {}
    for phase, action in phases.items():
        with peaks() as found:
            action()
        # These phases read only the weights, so they stay below the state and one layer.
        copies = 3 if phase in ("evaluate", "sample", "export") else 6
        limit = copies * SHARES.get(case, 1 / 8) + 1 / LAYERS
        limit += 2 * 3 * 4 * 4 * WIDTH / size  # every stage has the embeddings of the 4 characters
        shares = {n: x / size for n, x in found.items() if n not in EXCEPTIONS.get(case, ())}
        excess |= {(phase, name): share for name, share in shares.items() if share > limit}
    assert not excess


@dataclass(frozen=True)
class Wide:
    """A model whose matrices have one long dimension, which both `fsdp` and `stage` prefer."""

    def build(self, specification, rngs):
        model = Network(16, specification.outputs, rngs)
        for block in model.tower:
            block.up, block.down = nnx.Linear(16, 64, rngs=rngs), nnx.Linear(64, 16, rngs=rngs)
        return model


@pytest.mark.exhaustive
def test_the_initialization_of_stages_with_zero_1_gathers_no_stack():
    data = research.TextConfig(source=__file__, context=4, batch=8)
    settings = on("tower", stage=4, fsdp=2) | {"zero": 1, "microbatches": 4}
    setup = research.prepare(research.Experiment(Wide(), data).replace(settings))
    with jax.set_mesh(setup.mesh):
        single = setup.training.engine.single
        start = single.jit(lambda: single.start()[0], out_shardings=single.shardings.parameters)
        assert f"f32[{LAYERS},16,64]" not in start.lower().compile().as_text()


@pytest.mark.exhaustive
def test_the_search_for_a_nan_keeps_no_copy_of_the_weights():
    data = research.TextConfig(source=__file__, context=4, batch=8)
    stepper = research.Stepper(research.Experiment(Model(32), data).replace(on()))
    batch = dict(stepper.next_batch())
    before = held()

    def after():
        assert not held() - before
        return stepper.state

    with stepper._looking() as probe:
        assert probe.first_not_finite(stepper.state, batch, after).layer is None


@pytest.mark.exhaustive
def test_scoring_needs_no_more_memory_than_a_step_with_microbatches(tmp_path):
    instance = pytest.importorskip("lm_eval.api.instance")
    (tmp_path / "text.txt").write_text("abc\n" * 4000)
    experiment = research.Experiment(
        model=Model(width=16),
        data=research.TextConfig(
            str(tmp_path / "text.txt"), tokenizer="byte", context=32, batch=64
        ),
        optimizer=research.SGD(microbatches=32),
        mesh=research.MeshConfig(data=1),
        run=research.RunConfig(steps=1, tensorboard=False, sample_tokens=0),
    )
    with peaks() as found:
        model = research.harness_model(research.train(experiment, directory=tmp_path / "run"))
        model.loglikelihood(64 * [instance.Instance("loglikelihood", {}, ("abc" * 9, "a"), 0)])
    assert 0 < found["jit(score)"] <= found["jit(advance)"]
