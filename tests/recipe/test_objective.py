"""An explicit objective trains as a plain loop of Flax and optax does, or is refused."""

from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx
from PIL import Image

import research
from research import SGD, Adam, Experiment, MeshConfig, Turn, algorithms
from research.aggregation.robust import Median
from research.algorithms import DiLoCo, FedAvg
from research.communication import TopK
from research.data import IID
from research.errors import UserError
from research.layers import Blocks, MixtureOfExperts
from research.recipe.findings import findings
from research.run_folder.pages.html_page import content_of
from research.run_folder.storage.logs.metrics import as_result
from research.runs.preparation.setup import check_trainable
from research.runs.preparation.summary import print_inferred
from tests.recipe.conftest import Fit

RANDOM = np.random.default_rng(0)
X = RANDOM.normal(size=(20, 4)).astype(np.float32)
IMAGES = RANDOM.uniform(size=(20, 8, 8, 1)).astype(np.float32), np.arange(20) % 10
STEPS = 4


def assert_equal(found, expected):
    # Sums of float32 in another order.
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=2e-5), found, expected)


def key_of_step(step):
    """Returns the key with which stored runs of seed 0 take a step."""
    return jax.random.fold_in(jax.random.fold_in(jax.random.key(0), 1), step)


def plain_loop(run, module, turns, after_step=None, key_of=key_of_step):
    """Returns the parameters after the steps of `run`, with its batches and first weights.
    `turns` are an objective, the path of its parameters, and an optimizer of optax each."""
    nnx.update(module, run.initial.parameters)
    owns = [nnx.All(nnx.Param, nnx.PathContains(p) if p else ...) for _, p, _ in turns]
    optimizers = [nnx.Optimizer(module, t[2], wrt=own) for t, own in zip(turns, owns, strict=True)]
    for step in range(len(run.losses)):
        number, batch = step % len(turns), run.training.batches.rows(step, np.arange(8))
        key = jax.random.fold_in(jax.random.fold_in(key_of(step), 0), 2**31 - 2)

        def mean(module, step=step, number=number, batch=batch, key=key):
            context = SimpleNamespace(step=step, rngs=nnx.Rngs(key), training=True)
            total, count, _ = turns[number][0](module, batch, context)
            return total / count

        gradients = nnx.grad(mean, argnums=nnx.DiffState(0, owns[number]))(module)
        optimizers[number].update(module, gradients)
        if after_step:
            after_step(module, SimpleNamespace(step=step))
    return nnx.to_pure_dict(nnx.state(module, nnx.Param))


# The configs --------------------------------------------------------------------------------------

TRAINED = {
    "diffusion": [""],
    "gan": ["discriminator", "generator"],
    "self_distillation": ["student"],
}


@cache
def config(name):
    return Experiment.load(Path(__file__).parents[2] / "configs" / f"{name}.py")


def fit_config(name, steps=STEPS, **parts):
    experiment = config(name)
    optimizer = SGD(0.1, "constant", momentum=0.9, clip=None)
    parts = {
        "objective": experiment.objective,
        "after_step": experiment.after_step,
        "independent_examples": True,
        "optimizer": replace(optimizer, rate_factors=experiment.optimizer.rate_factors),
    } | parts
    return Fit(replace(experiment.model, width=8), IMAGES, steps=steps, **parts)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", TRAINED)
def test_a_config_equals_a_plain_loop_on_one_device_and_on_four(name):
    experiment, alone = config(name), fit_config(name)
    with nnx.use_eager_sharding(False):
        module = replace(experiment.model, width=8).build(
            alone.single.built.specification, nnx.Rngs(0)
        )
    objectives = (
        [t.objective for t in experiment.objective] if name == "gan" else [experiment.objective]
    )
    turns = [(f, p, optax.sgd(0.1, 0.9)) for f, p in zip(objectives, TRAINED[name], strict=True)]
    expected = plain_loop(alone, module, turns, experiment.after_step)
    assert_equal(alone.parameters, expected)
    split = fit_config(name, mesh=MeshConfig(data=1, fsdp=2, tensor=2))
    assert_equal(split.parameters, expected)
    assert split.evaluate() == pytest.approx(alone.evaluate(), rel=1e-4)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["gan", "self_distillation"])
def test_one_replica_of_diloco_with_a_plain_outer_step_is_synchronous_training(name):
    diloco = algorithms.DiLoCo(replicas=1, period=2, outer_learning_rate=1.0, outer_momentum=0.0)
    replica = fit_config(name, algorithm=diloco)
    one = SimpleNamespace(**vars(replica))
    one.initial = jax.tree.map(lambda leaf: leaf[0], replica.initial.replicas)
    experiment = config(name)
    with nnx.use_eager_sharding(False):
        module = replace(experiment.model, width=8).build(
            replica.single.built.specification, nnx.Rngs(0)
        )
    objectives = (
        [t.objective for t in experiment.objective] if name == "gan" else [experiment.objective]
    )
    turns = [(f, p, optax.sgd(0.1, 0.9)) for f, p in zip(objectives, TRAINED[name], strict=True)]
    found = jax.tree.map(lambda leaf: leaf[0], replica.state.replicas.parameters)
    assert_equal(
        found,
        plain_loop(
            one,
            module,
            turns,
            experiment.after_step,
            lambda step: jax.random.fold_in(key_of_step(step), 0),
        ),
    )


# Meshes, parts of a batch, and families -----------------------------------------------------------


class Block(nnx.Module):
    def __init__(self, rngs):
        self.linear = nnx.Linear(4, 4, rngs=rngs)

    def __call__(self, x):
        return x + nnx.tanh(self.linear(x))


class Net(nnx.Module):
    """Has no `__call__`."""

    def __init__(self, rngs):
        self.blocks = Blocks([Block(rngs), Block(rngs)])
        self.head = nnx.Linear(4, 4, rngs=rngs)

    def denoise(self, x):
        return self.head(self.blocks(x))


def denoising(model, batch, context):
    noise = jax.random.normal(context.rngs.noise(), batch["inputs"].shape)
    errors = (model.denoise(batch["inputs"] + noise / (1 + context.step)) - noise) ** 2
    return errors.sum(), errors.size, {}


def shrink(model, context):
    for kernel in (model.head.kernel, *jax.tree.leaves(nnx.state(model.blocks), is_leaf=is_param)):
        kernel[...] *= 1 - 0.1 / (1 + context.step)


def is_param(node):
    return isinstance(node, nnx.Param)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("mesh", "microbatches"),
    [(MeshConfig(data=2), 2), (MeshConfig(data=2, stage=2), 2)],
    ids=["microbatches", "stages"],
)
def test_independent_examples_can_be_divided(mesh, microbatches, fit):
    optimizer = SGD(0.1, "constant", clip=None, microbatches=microbatches)
    parts = {"objective": denoising, "after_step": shrink, "optimizer": optimizer, "mesh": mesh}
    run = fit(Net, (X, X), steps=2, independent_examples=True, **parts)
    expected = plain_loop(run, Net(nnx.Rngs(0)), [(denoising, "", optax.sgd(0.1))], shrink)
    assert_equal(run.parameters, expected)
    assert np.isfinite(run.evaluate()["loss"])
    assert_equal(fit(Net, (X, X), steps=2, **parts).parameters, expected)  # without a statement


class Experts(nnx.Module):
    def __init__(self, rngs):
        self.layers = nnx.List(
            [MixtureOfExperts(4, hidden=4, experts=2, experts_per_token=1, rngs=rngs) for _ in "ab"]
        )

    def denoise(self, x):
        x = x[:, None]  # [batch, sequence, width]
        for layer in self.layers:
            x = x + layer(x)
        return x[:, 0]


class Scaled(nnx.Module):
    def __init__(self, rngs):
        self.blocks = nnx.List([Block(rngs), Block(rngs)])
        self.scales = nnx.Variable(jnp.linspace(0.5, 1, 4))

    def denoise(self, x):
        return self.blocks[1](self.blocks[0](x * self.scales[...]))


def test_stages_inside_replicas_read_buffers_and_the_step(fit):
    parts = {"objective": denoising, "independent_examples": True, "steps": 0}
    parts |= {"algorithm": algorithms.DiLoCo(replicas=2), "optimizer": SGD(microbatches=2)}
    pipeline = research.PipelineConfig(blocks="blocks")
    run = fit(Scaled, (X, X), mesh=MeshConfig(data=1, stage=2), pipeline=pipeline, **parts)
    with jax.set_mesh(run.setup.mesh):
        assert "collective_permute" in run.training.lower().as_text()


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "mesh",
    [
        MeshConfig(data=1, expert=2),
        pytest.param(MeshConfig(data=1, stage=2), marks=pytest.mark.exhaustive),
    ],
    ids=["expert", "stage"],
)
def test_an_objective_with_experts_and_their_penalties_is_that_of_one_device(mesh, fit):
    parts = {"objective": denoising, "independent_examples": True}
    parts["optimizer"] = SGD(0.1, "constant", microbatches=2)
    parts["pipeline"] = research.PipelineConfig(blocks="layers")
    expected, found = (fit(Experts, (X, X), mesh=each, **parts) for each in (None, mesh))
    assert_equal(found.parameters, expected.parameters)
    assert_equal(found.metrics, expected.metrics)
    assert any("balanc" in name for name in found.metrics[0])


def linear(rngs):
    return nnx.Linear(4, 4, rngs=rngs)


def squares(model, batch, context):
    errors = ((model(batch["inputs"]) - batch["targets"]) ** 2).sum(axis=1)
    return errors.sum(), len(errors), {"steps": len(errors) * context.step}


def weighted_squares(model, batch, context):
    errors = ((model(batch["inputs"]) - batch["targets"]) ** 2).sum(axis=1)
    return errors @ batch["weights"], batch["weights"].sum(), {}


def squares_of_outputs(outputs, batch):
    return ((outputs - batch["targets"]) ** 2).sum(), len(outputs), {}


FAMILIES = {
    "clients with padding": algorithms.FedAvg(IID(num_clients=2), clients_per_round=2),
    "private": algorithms.DPSGD(noise_multiplier=1.0, seed=0),
    "server": algorithms.AsyncEASGD(),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("family", FAMILIES)
def test_an_objective_equals_the_same_loss_in_other_families(family, fit):
    parts = {"algorithm": FAMILIES[family], "optimizer": SGD(0.1, "constant"), "steps": 2}
    expected = fit(linear, (X, X), loss=squares_of_outputs, **parts)
    found = fit(linear, (X, X), objective=squares, independent_examples=True, **parts)
    assert_equal(found.parameters, expected.parameters)
    assert found.evaluate()["loss"] == pytest.approx(expected.evaluate()["loss"], rel=1e-5)


@pytest.mark.exhaustive
def test_an_ensemble_trains_as_with_a_loss_and_evaluates_the_mean_of_its_members(fit):
    parts = {"algorithm": algorithms.DeepEnsemble(members=2), "optimizer": SGD(0.1, "constant")}
    found = fit(linear, (X, X), objective=squares, **parts)
    members = found.parameters
    assert_equal(members, fit(linear, (X, X), loss=squares_of_outputs, **parts).parameters)
    errors = (X @ members["kernel"] + members["bias"][:, None] - X) ** 2  # [members, examples, 4]
    assert found.evaluate()["loss"] == pytest.approx(errors.sum(axis=2).mean(), rel=1e-5)


def test_weights_of_the_data_are_applied_once_or_refused(fit):
    data = {"inputs": X, "targets": X, "weights": RANDOM.uniform(size=20).astype(np.float32)}
    own = fit(linear, data, objective=weighted_squares)
    expected = plain_loop(own, linear(nnx.Rngs(0)), [(weighted_squares, "", optax.sgd(1.0))])
    assert_equal(own.parameters, expected)
    assert_equal(
        fit(linear, data, objective=squares, independent_examples=True).parameters, expected
    )
    with pytest.raises(UserError, match="the data have `weights`, which the objective squares"):
        fit(linear, data, objective=squares)


@pytest.mark.exhaustive
def test_evaluation_has_no_padding_and_no_dropout(fit):
    def centered(model, batch, context):
        x = model(batch["inputs"])
        return ((x - x.mean(axis=0)) ** 2).sum(), len(x), {"trains": len(x) * context.training}

    def build(rngs):
        return nnx.Sequential(linear(rngs), nnx.Dropout(0.5, rngs=rngs))

    run = fit(build, (X, X), objective=centered)
    outputs = np.split(X @ run.parameters["layers"][0]["kernel"], [8, 16])
    expected = sum(((x - x.mean(axis=0)) ** 2).sum() for x in outputs) / 20
    assert run.evaluate() == pytest.approx({"loss": expected, "trains": 0}, rel=1e-5)
    assert run.metrics[0]["trains"] == 1


@pytest.mark.exhaustive
def test_linen_gets_its_streams_from_the_context(fit):
    def build(rngs):
        dropout = linen.vmap(linen.Dropout, split_rngs={"dropout": True, "params": False})
        return linen.Sequential([linen.Dense(64), dropout(0.5, deterministic=False)])

    def masks(model, batch, context):
        x = model(batch["inputs"], rngs=context.rngs)
        return x.sum(), len(x), {"same": ((x == 0) == (x[:1] == 0)).all(axis=1).sum()}

    assert fit(build, (X, X), objective=masks).metrics[0]["same"] == 1 / 8


# After a step -------------------------------------------------------------------------------------


class Followed(nnx.Linear):
    def __init__(self, rngs):
        super().__init__(4, 4, rngs=rngs)
        self.teacher = nnx.Variable(jnp.zeros((4, 4)))


def follow(model, context):
    model.teacher[...] = (model.teacher[...] + model.kernel[...]) / 2


@pytest.mark.ci_cases("synchronous")
@pytest.mark.parametrize(
    ("algorithm", "updates"),
    [
        (algorithms.Synchronous(), 2),
        (algorithms.FedAvg(IID(num_clients=2), clients_per_round=2), 4),
        (algorithms.DPSGD(noise_multiplier=1.0), 2),
    ],
    ids=["synchronous", "clients", "private"],
)
def test_a_variable_that_follows_the_weights_is_sharded_and_kept(algorithm, updates, fit):
    parts = {"optimizer": SGD(1e-9), "mesh": MeshConfig(data=1, fsdp=2), "algorithm": algorithm}
    run = fit(Followed, (X, X), steps=2, after_step=follow, **parts)
    teacher = run.state.buffers["teacher"]
    assert_equal(teacher, (1 - 0.5**updates) * run.parameters["kernel"])
    assert teacher.sharding.shard_shape(teacher.shape) in [(2, 4), (4, 2)]


# Mistakes -----------------------------------------------------------------------------------------


def errors_of(model, batch):
    return (model(batch["inputs"]) ** 2).sum(axis=1)


MISTAKES = {
    "mean": (lambda m, b, c: (errors_of(m, b).mean(), 1, {}), "a mean over the batch as its first"),
    "mean and count": (lambda m, b, c: (errors_of(m, b).mean(), len(b["inputs"]), {}), "a mean"),
    "masked mean": (
        lambda m, b, c: (errors_of(m, b).sum() / (b["inputs"] > 0).sum(), len(b["inputs"]), {}),
        "a mean",
    ),
    "metric": (
        lambda m, b, c: (errors_of(m, b).sum(), len(b["inputs"]), {"size": b["inputs"].mean()}),
        "as the metric `size`",
    ),
    "count": (lambda m, b, c: (errors_of(m, b).sum(), 1, {}), "a count that does not grow"),
    "number": (lambda m, b, c: errors_of(m, b).mean(), r"must return \(sum, count, metrics\)"),
    "shape": (lambda m, b, c: (errors_of(m, b), 8, {}), r"returns an array \(8,\) as sum"),
    "entry": (lambda m, b, c: b["label"], "KeyError: 'label'"),
    "arguments": (lambda outputs, batch: 0, "takes 2 positional arguments"),
    "stream": (lambda m, b, c: nnx.Rngs(params=0).noise(), "pass rngs=context.rngs"),
    "transform": (lambda m, b, c: jax.vmap(lambda _: c.rngs.noise())(X), "inside a transform"),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_is_named_with_its_file_and_line(mistake, fit):
    objective, sentence = MISTAKES[mistake]
    with pytest.raises(UserError, match=rf"test_objective.py:\d+\).*{sentence}"):
        fit(linear, (X, X), objective=objective, steps=0)


def test_a_module_that_draws_inside_a_transform_of_jax_is_named_with_its_line(fit):
    class Drawing(nnx.Sequential):
        def __call__(self, x):
            return jax.checkpoint(self.layers[0].__call__)(x)

    with pytest.raises(
        UserError, match=r"test_objective.py:\d+: .*inside a transform of JAX"
    ) as info:
        fit(lambda rngs: Drawing(nnx.Dropout(0.5, rngs=rngs)), (X, X), steps=0)
    assert "TraceContextError" not in str(info.value)


def test_a_mean_times_the_count_is_a_sum(fit):
    def scaled_mean(model, batch, context):
        errors = errors_of(model, batch)
        return (errors.mean() + (model.kernel[...] ** 2).mean()) * len(errors), len(errors), {}

    run = fit(linear, (X, X), objective=scaled_mean, steps=0)
    assert findings(run.single)["objective"] == "scaled_mean; examples may depend on each other"


@pytest.mark.parametrize(
    ("parts", "sentence"),
    [
        ({"objective": squares, "loss": squares_of_outputs}, "leave one of them out"),
        ({"objective": (Turn(squares, "kernels"),)}, "did you mean `kernel`"),
        ({"objective": squares, "algorithm": FAMILIES["private"]}, "--independent-examples True"),
        ({"after_step": lambda model, context: model.teacher}, r"test_objective.py:\d+\) fails"),
        ({"after_step": lambda model, context: 0}, "change the module in place"),
    ],
)
def test_settings_that_do_not_fit_are_refused(parts, sentence, fit):
    with pytest.raises(UserError, match=sentence):
        fit(linear, (X, X), steps=0, **parts)


# What the path of a loss would lose in silence ----------------------------------------------------


@pytest.mark.slow_cases("True")
@pytest.mark.parametrize("is_random", [False, True])
def test_microbatches_of_a_loss_that_compares_examples_are_announced(is_random, fit, capsys):
    def pairs(outputs, batch):
        return jax.nn.logsumexp(outputs @ outputs.T, axis=1).sum(), len(outputs), {}

    def noisy_pairs(outputs, batch, key):
        return pairs(outputs + jax.random.normal(key, outputs.shape), batch)

    loss = noisy_pairs if is_random else pairs
    print_inferred(fit(linear, (X, X), steps=0, loss=loss, optimizer=SGD(microbatches=4)).setup)
    printed = capsys.readouterr().out
    assert "pairs sees the whole batch" in printed
    assert "sgd clips gradients at a global norm of 1.0" in printed


CALLS = {
    "average": lambda m: m.kernel.set_value((m.kernel[...] + m.other[...]) / 2),
    "copy": lambda m: m.kernel.set_value(m.other[...]),
    "reset": lambda m: m.kernel.set_value(jnp.zeros((4, 4))),
    "remat": lambda m: nnx.remat(lambda m: 2 * m.kernel[...])(m),
    "scan": lambda m: nnx.scan(lambda m: 2 * m.kernel[...], in_axes=0, out_axes=0)(m),
}


@pytest.mark.parametrize("call", CALLS)
def test_an_assignment_to_a_parameter_is_refused_but_not_a_transform(call, fit):
    class Writing(nnx.Linear):
        def __call__(self, x):
            CALLS[call](self)
            return super().__call__(x)

    def build(rngs):
        module = Writing(4, 4, rngs=rngs)
        module.other = nnx.Param(jnp.ones((4, 4)))
        return module

    run = fit(build, (X, X), steps=0)
    assert run.single.built.traits.writes == (() if call in ("remat", "scan") else ("kernel",))
    if run.single.built.traits.writes:
        with pytest.raises(UserError, match="assigns to kernel"):
            check_trainable(run.training)


def test_a_complex_parameter_descends_like_its_two_parts(fit):
    class Factor(nnx.Module):
        def __init__(self, rngs):
            self.factor = nnx.Param(jnp.zeros(2, jnp.complex64))

        def __call__(self, x):
            y = x[:, :2] * self.factor[...]
            return jnp.concatenate([y.real, y.imag], axis=1)

    x = X[:8]
    gradient = -2 * (np.tile(x[:, :2], 2) * x).sum(axis=0) / x.size  # of the mean squared error
    found = fit(Factor, (x, x)).parameters["factor"]
    assert_equal(np.concatenate([found.real, found.imag]), -gradient)
    with pytest.raises(UserError, match="factor is complex"):
        check_trainable(fit(Factor, (x, x), steps=0, algorithm=FAMILIES["private"]).training)
    training = fit(Factor, (x, x), steps=0).training
    check_trainable(training, DiLoCo())
    for algorithm in DiLoCo(exchange=TopK()), FedAvg(aggregate=(Median(),)):
        with pytest.raises(UserError, match="factor is complex"):
            check_trainable(training, algorithm)


# Run folders --------------------------------------------------------------------------------------


@pytest.mark.exhaustive
def test_turns_are_stored_resumed_evaluated_and_loaded(tmp_path):
    gan = config("gan")
    turns = gan.objective[0], replace(gan.objective[1], optimizer=Adam(0.01, "constant"), steps=2)
    experiment = replace(
        gan,
        model=replace(gan.model, width=8),
        data=research.ArraysConfig(IMAGES, (1 - IMAGES[0], IMAGES[1]), batch=8),
        objective=turns,
        optimizer=SGD(0.1, "constant"),
    )

    def lasting(steps, name):
        run = research.RunConfig(steps=steps, directory=str(tmp_path / name), tensorboard=False)
        return replace(experiment, run=run)

    whole = research.load(research.train(lasting(4, "whole")))
    folder = research.train(lasting(2, "parts"))
    research.resume(folder, lambda e: replace(e, run=replace(e.run, steps=4)))
    parts = research.load(folder)
    jax.tree.map(np.testing.assert_array_equal, nnx.state(parts.module), nnx.state(whole.module))
    result = research.evaluate(folder)
    assert result["loss"] == pytest.approx(result["generator_loss"] + result["discriminator_loss"])


def look(model, context):
    images = jnp.stack([jnp.zeros((2, 2, 1)), jnp.ones((2, 2, 1))])
    size = jnp.linalg.norm(model.kernel[...])
    return {"samples": images, "note": f"<b>{context.step}", "size": size, "late": context.step % 3}


def watched(folder, on_evaluation, **settings):
    run = research.RunConfig(steps=3, evaluate_every=1, directory=str(folder), **settings)
    data = research.ArraysConfig((X, X), (-X, -X), batch=8)
    return Experiment(Linear(), data, run=run, on_evaluation=on_evaluation)


@dataclass(frozen=True)
class Linear:
    def build(self, specification, rngs):
        return linear(rngs)


@pytest.mark.exhaustive
def test_an_evaluation_logs_numbers_images_and_texts(tmp_path):
    folder = research.train(watched(tmp_path / "run", look, keep_best="max:late"))
    run = research.load(folder)
    assert run.metrics["validation_size"][-1] == pytest.approx(
        np.linalg.norm(run.module.kernel[...])
    )
    assert research.load(folder, step="best").model.step == 2
    pixels = np.asarray(Image.open(folder / "media/samples/3.png"))
    assert pixels[:2, :, 0].tolist() == [[0, 0, 64, 255, 255, 64]] * 2
    note, samples = content_of(folder / "index.html")["media"]
    assert (note["text"], samples["step"]) == ("<b>3", 3) and samples["image"]
    events = b"".join(file.read_bytes() for file in folder.rglob("events.*"))
    assert b"PNG" in events and b"<b>3" in events and b"validation_size" in events
    (folder / "media/note/2.txt").unlink()
    assert research.evaluate(folder, step=2)["size"] == pytest.approx(
        run.metrics["validation_size"][1]
    )
    assert [(folder / f"media/note/{n}.txt").read_text() for n in (2, 3)] == ["<b>2", "<b>3"]


@pytest.mark.parametrize(
    "value", [np.zeros(3), np.zeros((5, 4, 4)), None, [1, [2]], 1j], ids=range(5)
)
def test_other_results_are_refused(value):
    with pytest.raises(UserError, match="return a number, a text, or images"):
        as_result(value, "it")


@pytest.mark.exhaustive
def test_a_failure_at_an_evaluation_loses_no_step(tmp_path):
    with pytest.raises(UserError, match=r"test_objective.py:\d+\) fails.*step 1 is saved"):
        research.train(watched(tmp_path / "run", follow, tensorboard=False))
    assert research.load(tmp_path / "run").model.step == 1
