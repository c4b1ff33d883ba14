"""`research check` compares with plain Flax: it finds planted faults, and blames no rounding."""

from dataclasses import dataclass

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx
from flax.training.train_state import TrainState

import research
from research.checks import CHECKS, Trial
from research.parallel.library.checking.differences import first_differing_array
from research.recipe import RunStep, step
from research.tools.cli.options import override

UPDATES = CHECKS["two updates equal those of plain Flax"]
MICROBATCHES = CHECKS["microbatches do not change the loss"]
X = np.random.default_rng(0).normal(size=(64, 4)).astype(np.float32)


class Block(nnx.Linear):
    def __call__(self, x):
        return x + jnp.tanh(super().__call__(x))


class Noisy(nnx.Sequential):
    """The gradient of the bias before BatchNorm is only rounding."""

    def __init__(self, *sizes, rngs):
        layers = nnx.Linear(*sizes, rngs=rngs), nnx.BatchNorm(4, rngs=rngs)
        super().__init__(*layers, nnx.Dropout(0.2, rngs=rngs), nnx.relu)


class Network(nnx.Module):
    def __init__(self, block, layers, rngs):
        self.blocks = nnx.List([block(4, 4, rngs=rngs) for _ in range(layers)])
        self.head = nnx.Linear(4, 3, rngs=rngs)

    def __call__(self, x):
        for block in self.blocks:
            x = block(x)
        return self.head(x)


class Balanced(Network):
    def __call__(self, x):
        logits = super().__call__(x)
        return logits, (nnx.softmax(4 * logits).mean(0) ** 2).sum()


def with_balance(outputs, batch):
    losses = optax.softmax_cross_entropy_with_integer_labels(outputs[0], batch["targets"])
    return (losses + outputs[1]).sum(), len(losses), {}


@dataclass(frozen=True)
class Model:
    block: type = Block
    layers: int = 2
    network: type = Network

    def build(self, specification, rngs):
        return self.network(self.block, self.layers, rngs)


EXPERIMENT = research.Experiment(
    model=Model(),
    data=research.ArraysConfig(train=(X, np.arange(64) % 3), batch=16),
    optimizer=research.SGD(learning_rate=0.1, microbatches=2),
    mesh=research.MeshConfig(data=1),
    run=research.RunConfig(steps=20),
)


@pytest.mark.exhaustive
def test_a_fault_of_one_percent_that_only_lockstep_has_is_found(monkeypatch, capfd):
    sound = step.in_parts

    def scaled(model, passes, *arguments, **options):
        gradients, others = sound(model, passes, *arguments, **options)
        factor = 1.01 if passes.stages and not passes.stages.schedule.skips_idle else 1.0
        return gradients | {"head": optax.tree.scale(factor, gradients["head"])}, others

    monkeypatch.setattr(step, "in_parts", scaled)
    [problem] = UPDATES(Trial(EXPERIMENT.replace({"mesh.stage": 2, "optimizer.clip": None})))
    assert problem.startswith("with stages in lockstep (stage 2), after update 1, head.bias diff")
    assert "equal with stages that skip idle passes (stage 2)" in capfd.readouterr().out


def second_block_frozen(steps):
    def label(path, _):
        return jax.tree_util.keystr(path, simple=True, separator=".").startswith("blocks.1.")

    groups = {True: optax.set_to_zero(), False: optax.sgd(0.1)}
    return optax.multi_transform(groups, lambda tree: jax.tree.map_with_path(label, tree))


@pytest.mark.exhaustive
def test_a_frozen_block_that_trains_is_named_as_in_the_module(monkeypatch):
    sound = RunStep.fitted
    monkeypatch.setattr(RunStep, "fitted", lambda single, _: sound(single, optax.sgd(0.1)))
    settings = {"optimizer": second_block_frozen, "compute.remat": "full"}
    [problem] = UPDATES(Trial(EXPERIMENT.replace(settings)))
    assert "blocks.1.bias differs by" in problem and "the right change is 0 " in problem


@pytest.mark.exhaustive
def test_statistics_that_are_not_kept_are_found(monkeypatch):
    sound = RunStep.gradients

    def forgetful(single, parameters, buffers, *others):
        return *sound(single, parameters, buffers, *others)[:2], buffers

    monkeypatch.setattr(RunStep, "gradients", forgetful)
    [problem] = UPDATES(Trial(EXPERIMENT.replace(model=Model(Noisy, 1), microbatches=1)))
    assert "after update 1, blocks.0.layers.1.mean differs" in problem


@pytest.mark.exhaustive
@pytest.mark.parametrize("layers", [1, pytest.param(2, marks=pytest.mark.exhaustive)])
def test_dropout_batch_norm_adam_bfloat16_and_noisy_algorithms_are_not_blamed(layers, capfd):
    options = "--algorithm gradient-averaging --algorithm.replicas 2 --algorithm.schedule scan "
    options += "--algorithm.attack gaussian --algorithm.attack.count 1 --compute.dtype bfloat16"
    settings = {"model": Model(Noisy, layers), "optimizer": research.AdamW(microbatches=2)}
    experiment = EXPERIMENT.replace(settings | {"mesh.data": 2})
    trial = Trial(override(experiment, options.split(), "check"))
    assert not [*UPDATES(trial), *MICROBATCHES(trial)]
    printed = capfd.readouterr().out
    assert "equal without stages (data 2)" in printed and "equal in mixed precision" in printed
    assert printed.count("equal with stages") == 2 and "not compared" not in printed
    assert "microbatches change the loss" not in printed


class Chaotic(nnx.Linear):
    def __call__(self, x):
        return jnp.sin(100 * super().__call__(x).astype(jnp.bfloat16)).astype(x.dtype)


@pytest.mark.exhaustive
def test_updates_that_rounding_decides_are_not_called_equal(capfd):
    assert not [*UPDATES(Trial(EXPERIMENT.replace(model=Model(Chaotic, 1), microbatches=1)))]
    assert "cannot decide without stages" in capfd.readouterr().out


@pytest.mark.exhaustive
def test_microbatches_change_a_balance_loss_only_if_that_is_stated(capfd):
    assert not list(MICROBATCHES(Trial(EXPERIMENT)))
    balanced = EXPERIMENT.replace(model=Model(layers=1, network=Balanced), loss=with_balance)
    assert not list(MICROBATCHES(Trial(balanced)))
    assert "change the loss" not in capfd.readouterr().out
    assert not list(MICROBATCHES(trial := Trial(balanced.replace(loss_by_microbatch=True))))
    assert "2 microbatches change the loss from" in capfd.readouterr().out
    assert not list(CHECKS["examples are independent in evaluation"](trial))


def spread(outputs, batch):
    return outputs.std(axis=0).sum() * len(outputs), len(outputs), {}


@pytest.mark.exhaustive
def test_a_loss_that_sees_the_whole_batch_is_compared_with_the_whole_batch(capfd):
    trial = Trial(EXPERIMENT.replace(model=Model(layers=1), loss=spread))
    assert not [*MICROBATCHES(trial), *UPDATES(trial)]
    assert "equal without stages" in capfd.readouterr().out


def test_the_small_batch_divides_into_the_microbatches():
    trial = Trial(EXPERIMENT.replace(batch=40, microbatches=5))
    assert trial.experiment.data.batch == 30


@dataclass(frozen=True)
class Float8:
    def build(self, specification, rngs):
        return linen.Dense(3, dot_general_cls=linen.Fp8DirectDotGeneralOp)


@pytest.mark.exhaustive
def test_the_reference_replaces_the_scales_of_float8_as_flax_does():
    reference = Trial(EXPERIMENT.replace(model=Float8(), microbatches=1)).reference
    module = Float8().build(None, None)

    def total(variables, batch):
        logits = module.apply(variables, batch["inputs"])
        return optax.softmax_cross_entropy_with_integer_labels(logits, batch["targets"]).sum()

    with jax.set_mesh(reference.setup.mesh):
        first, batch = reference.model.init(), reference._batches[0]
        found = reference.means(first.parameters, first.buffers)[-1]
    variables = {"params": first.parameters, "_overwrite_with_gradient": first.buffers}
    state = TrainState.create(apply_fn=None, params=variables, tx=optax.sgd(0.1))
    state = state.apply_gradients(grads=jax.jit(jax.grad(total))(variables, batch))
    expected = state.params["_overwrite_with_gradient"]
    assert first_differing_array(first.buffers, expected, first.buffers, 0.1)
    assert first_differing_array(found, expected, first.buffers, 0) is None


@pytest.mark.parametrize(
    ("found", "expected", "disturbed", "differs"),
    [
        ([1.001, 0], [1, 0], [], False),
        ([1.1, 0], [1, 0], [], True),
        ([1.1, 0], [1, 0], [[1, 0], [1.03, 0]], False),
        ([1.1, 0], [1, 0], [[np.inf, 0], [np.nan, 0]], True),
        ([1e-9, 0], [0, 0], [[0, 0]], True),
        ([np.nan, 0], [1, 0], [], True),
        ([1, 0], [np.nan, 0], [], True),
        ([1, -np.inf], [1, -np.inf], [], False),
        ([2, -np.inf], [1, -np.inf], [], True),
        ([1, 0], [1, -np.inf], [], True),
        ([1j, 0], [-1j, 0], [], True),
        ([True, False], [True, True], [], True),
    ],
)
def test_two_trees_are_compared_by_the_change_of_each_array(found, expected, disturbed, differs):
    def tree(values):
        return {"a": jax.random.key(0), "b": [np.array(values)], "c": np.array(values)}

    others = [*map(tree, disturbed)]
    problem = first_differing_array(tree(found), tree(expected), tree([0, 0]), 0.01, others)
    assert (problem or "").startswith("b.0 differs") == differs


def test_real_devices_are_no_virtual_ones(config, mistake):
    assert "--real-devices needs" in mistake(
        "check", config, "--real-devices", "--topology", "t4:1"
    )


@pytest.mark.exhaustive
def test_the_command_can_use_the_devices_that_jax_finds(research, tmp_path):
    (config := tmp_path / "config.py").write_text(
        "import research\n"
        "experiment = research.Experiment(research.LinearConfig(), research.ImagesConfig('digits'))"
    )
    done = research("check", config, "--real-devices", JAX_NUM_CPU_DEVICES="2")
    assert "equal without stages (data 2)" in done.stdout and done.stdout.endswith("no problems\n")
