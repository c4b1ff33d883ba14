"""A module means what it means in plain Flax.

For the same weights and batch, the loss, the gradients, the updated statistics and the predictions
equal those of `tests/flax_models/plain.py`.
"""

import itertools
import math
from dataclasses import replace
from functools import cache

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research.algorithms import DPSGD, AsyncSGD, DeepEnsemble, DiLoCo, FedAvg
from research.data import IID
from research.errors import UserError
from research.methods.state import without_shardings
from research.models.sampling.generation import Sampling
from research.models.wrapping import any_module
from research.recipe import loss as module_loss
from research.recipe.evaluation.one_model import evaluator_of
from research.run_folder.storage.folder import RunFolder
from research.runs.preparation.prepare import prepare
from research.runs.results.sample import read_tokenizer, sample
from tests.engines import programs_of
from tests.flax_models import plain
from tests.laws.flax_table import RATE, TABLE, experiment
from tests.laws.run import largest_error
from tests.releases.stored import use_one_device

ROUNDING = 1e-4  # of float32 sums in another order, relative to an array's largest number
BFLOAT16 = 2**-7  # the plain loop rounds each updated parameter, and we keep a float32 copy


def on_one_device(chosen):
    return prepare(chosen, chosen.mesh.build(jax.devices()[:1]))


@pytest.fixture
def fixed_noise(monkeypatch):
    """Gives the random streams of both sides the same keys, in the order of their use."""

    def restart():
        seeds = itertools.count()
        monkeypatch.setattr(nnx.RngStream, "__call__", lambda stream: jax.random.key(next(seeds)))

    return restart


def plain_results(name, specification, state, batch, fixed_noise):
    """Returns the loss, the gradients, all variables after a step, and the predictions then."""
    row, sgd = TABLE[name], optax.sgd(RATE)
    loss = row.loss or plain.cross_entropy
    if name == "linen":
        model = row.module(specification.outputs)
        variables = {"params": state.parameters, "batch_stats": state.buffers}
        value, gradients, after = plain.linen_step(model, variables, batch, loss, sgd)
        outputs = model.apply(after, batch["inputs"], False)
        return value, gradients, after["params"], after["batch_stats"], outputs
    model = row.module(specification.shape, specification.outputs, nnx.Rngs(0))
    own = nnx.to_pure_dict(nnx.state(model, nnx.Param))
    nnx.update(model, jax.tree.map(lambda a, b: b.astype(a.dtype), own, state.parameters))
    trained = nnx.All(nnx.Param, nnx.Not(nnx.PathContains(row.frozen)))
    random = {"rngs": nnx.Rngs(0)} if name == "vae" else {}
    flag = {row.flag: True} if row.flag else {}
    fixed_noise()
    value, gradients = plain.nnx_step(model, batch, loss, trained, sgd, **flag, **random)
    model.eval()
    fixed_noise()
    outputs = model(batch["inputs"], **random)
    _, parameters, _, buffers = nnx.split(model, nnx.Param, nnx.RngState, ...)
    return value, gradients, nnx.to_pure_dict(parameters), nnx.to_pure_dict(buffers), outputs


@pytest.mark.ci_cases("resnet")
@pytest.mark.quick_cases
@pytest.mark.parametrize("name", TABLE)
def test_a_step_and_a_prediction_equal_those_of_plain_flax(name, fixed_noise):
    setup = on_one_device(experiment(name))
    engine, batch = setup.training.engine, setup.training.batches.rows(0, range(8))
    with jax.set_mesh(setup.mesh):
        before = jax.device_get(programs_of(engine).init())
        fixed_noise()
        after, metrics = programs_of(engine).step(before, batch)
        fixed_noise()
        outputs = engine.single.jit(lambda state, x: evaluator_of(engine).model(state)(x))(
            after, batch["inputs"]
        )
    loss, gradients, *expected = plain_results(
        name, setup.data.specification, before, batch, fixed_noise
    )
    ours = jax.tree.map(lambda old, new: (old - new) / RATE, before.parameters, after.parameters)
    if frozen := TABLE[name].frozen:
        assert not any(np.any(leaf) for leaf in jax.tree.leaves(ours.pop(frozen)))
    found = (metrics["loss"], ours, after.parameters, after.buffers, outputs)
    found, expected = jax.tree.map(np.float32, (found, (loss, gradients, *expected)))
    error, where = largest_error(found, expected, floor=0.01)
    assert error < (BFLOAT16 if name == "bfloat16" else ROUNDING), f"plain Flax differs: {where}"
    changed = largest_error(*jax.tree.map(np.float32, (after.buffers, before.buffers)))[0] > 0
    assert changed == TABLE[name].has_statistics


@pytest.mark.slow_cases("flag")
@pytest.mark.quick_cases
@pytest.mark.parametrize(
    ("name", "owner", "function", "fault"),
    [
        ("vit", any_module, "call_arguments", lambda *arguments: {}),
        (
            "resnet",
            module_loss,
            "buffers_of",
            lambda m: jax.tree.map(abs, any_module.buffers_of(m)),
        ),
    ],
    ids=["flag", "statistics"],
)
def test_the_law_catches_a_planted_fault(name, owner, function, fault, monkeypatch, fixed_noise):
    monkeypatch.setattr(owner, function, fault)
    with pytest.raises(AssertionError, match="plain Flax differs"):
        test_a_step_and_a_prediction_equal_those_of_plain_flax(name, fixed_noise)


@pytest.mark.ci_cases("tagger")
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.exhaustive if name in ("vit", "scan-gpt") else [])
        for name in TABLE
    ],
)
def test_a_model_trains_resumes_evaluates_and_loads(name, tmp_path):
    def train(folder, steps):
        chosen = experiment(name, mesh=research.MeshConfig(data=4, fsdp=2))
        run = replace(chosen.run, steps=steps, directory=str(tmp_path / folder), sample_tokens=0)
        return research.train(replace(chosen, run=run))

    whole = research.load(train("whole", 3))
    research.resume(train("parts", 1), lambda e: replace(e, run=replace(e.run, steps=3)))
    resumed = research.load(tmp_path / "parts")
    assert list(resumed.metrics["loss"]) == list(whole.metrics["loss"])

    inputs, targets = (array[37:] for array in TABLE[name].data())
    outputs = resumed.model(inputs.astype(np.float32) if inputs.dtype.kind == "f" else inputs)
    loss = research.evaluate(tmp_path / "parts")["loss"]
    assert loss == pytest.approx(whole.metrics["validation_loss"][-1], rel=1e-6)
    if TABLE[name].loss is None:  # the others draw other noise in a prediction
        expected = plain.mean(plain.cross_entropy, outputs, {"targets": targets})
        assert loss == pytest.approx(float(expected), rel=ROUNDING)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["list-gpt", "scan-gpt"])
def test_a_sample_is_that_of_a_plain_loop(name, tmp_path, monkeypatch):
    use_one_device(monkeypatch)
    (tmp_path / "text.txt").write_text("abcacb" * 50)
    data = research.TextConfig(
        str(tmp_path / "text.txt"), tokenizer="character", context=6, batch=8
    )
    chosen = experiment(name, data=data)
    run = replace(chosen.run, directory=str(tmp_path / "run"), sample_tokens=0)
    folder = research.train(replace(chosen, run=run))
    tokenizer, module = read_tokenizer(RunFolder(folder)), research.load(folder).module
    tokens, call = tokenizer.encode("abcacb").tolist(), nnx.jit(lambda model, x: model(x))
    for _ in range(5):
        tokens.append(int(call(module, np.array([tokens[-6:]]))[0, -1].argmax()))
    assert sample(folder, ["abcacb"], 5, Sampling(0)) == [tokenizer.decode(np.array(tokens))]


FAMILIES = {
    "replicated": DiLoCo(replicas=2, period=1),
    "asynchronous": AsyncSGD(workers=2),
    "federated": FedAvg(IID(num_clients=3), clients_per_round=2),
    "private": DPSGD(noise_multiplier=2.0, microbatch=8, seed=0),
    "ensemble": DeepEnsemble(members=2),
}
REFUSED = {
    ("resnet", "private"): "BatchNorm mixes",
    ("linen", "private"): "BatchNorm mixes",
}


@cache
def constants(name):
    setup = on_one_device(experiment(name))
    with jax.set_mesh(setup.mesh):
        return jax.device_get(setup.training.programs.init().buffers)


IN_CI = {("tagger", "private")}
"""CI computes these. The others also have a test that only traces them."""
PAIRS = [pair for pair in itertools.product(TABLE, FAMILIES) if pair not in REFUSED]


@pytest.mark.parametrize(("name", "family"), REFUSED)
def test_a_family_refuses_a_model(name, family):
    with pytest.raises(UserError, match=REFUSED[name, family]):
        on_one_device(experiment(name, algorithm=FAMILIES[family]))


@pytest.mark.ci_cases(
    "tagger-federated",
    "vit-asynchronous",
    "resnet-replicated",
    "fine-tuned-ensemble",
    "bfloat16-private",
    "linen-replicated",
    "vae-federated",
    "diffusion-private",
)
@pytest.mark.parametrize(("name", "family"), [pair for pair in PAIRS if pair not in IN_CI])
def test_a_step_keeps_the_shapes_of_the_state_in_every_family(name, family):
    setup = on_one_device(experiment(name, algorithm=FAMILIES[family]))
    engine = setup.training.engine
    with jax.set_mesh(setup.mesh):
        after, _ = programs_of(engine).step.eval_shape(
            engine.abstract_state, setup.training.abstract_batch()
        )
    assert without_shardings(after) == without_shardings(engine.abstract_state)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "family"),
    [pytest.param(*pair, marks=[] if pair in IN_CI else pytest.mark.exhaustive) for pair in PAIRS],
)
def test_a_model_learns_in_every_family(name, family):
    setup = on_one_device(experiment(name, algorithm=FAMILIES[family]))
    training = setup.training
    with jax.set_mesh(setup.mesh):
        state, feed = training.programs.init(), training.feed(0)
        before = training.evaluate(state, "validation")["loss"]
        state, metrics = training.compile()(state, next(feed))
        feed.close()
        after = training.evaluate(state, "validation")["loss"]
    assert math.isfinite(metrics["loss"]) and math.isfinite(after) and after != before
    if hasattr(state, "buffers") and not TABLE[name].has_statistics:
        jax.tree.map(np.testing.assert_array_equal, jax.device_get(state.buffers), constants(name))
