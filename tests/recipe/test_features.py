"""Every feature of a run's step reaches every family, or is refused. Programs are only traced."""

from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from jax.interpreters.partial_eval import dce_jaxpr

from research import SGD, ArraysConfig, CrossEntropy, MeshConfig, MLPConfig, algorithms
from research.data import IID, load_data
from research.deployment.actors.worker import Worker
from research.errors import UserError
from research.losses.objective import FunctionObjective
from research.models.frozen import FrozenWeights
from research.models.wrapping.lora import AdaptedModel, LoRA
from research.optimizers.weight_average import averages_in
from research.parallel.compiling import checked_programs
from research.recipe import RunStep
from research.recipe.objectives import Turn, Turns
from research.runs.preparation.setup import build_training
from tests.engines import programs_of
from tests.laws.algorithms import ROWS as ALGORITHMS

FAMILIES = {
    "synchronous": algorithms.Synchronous(),
    "replicas": algorithms.DiLoCo(replicas=2),
    "backup workers": algorithms.BackupWorkers(),
    "servers of gradients": algorithms.AsyncSGD(),
    "servers of local steps": algorithms.AsyncEASGD(),
    "federated": algorithms.FedAvg(IID(num_clients=2), clients_per_round=2),
    "private": algorithms.DPSGD(noise_multiplier=2.0),
    "deep ensemble": algorithms.DeepEnsemble(members=2),
    "batch ensemble": algorithms.BatchEnsemble(members=2),
    "snapshot ensemble": algorithms.SnapshotEnsemble(members=2),
}
MODEL = MLPConfig(widths=(4,))
ROWS = {"inputs": np.zeros((400, 3)), "targets": np.arange(400) % 2, "weights": np.ones(400)}
DATA = load_data(ArraysConfig(ROWS, ROWS))
MESH = MeshConfig().build(jax.devices()[:1])


@dataclass(frozen=True)
class Watched(CrossEntropy):
    """Records the number of examples that a model sees at once."""

    sizes: list = field(default_factory=list, hash=False)

    def terms(self, outputs, targets, batch):
        self.sizes.append(len(outputs))
        return super().terms(outputs, targets, batch)


def build(algorithm, model=MODEL, loss=None, batch=12, after_step=None, zero=3, **settings):
    optimizer = SGD(**settings)
    algorithm.check(MeshConfig(), optimizer, batch)
    data = algorithm.prepare_data(DATA, 0)
    setup = algorithms.Setup(model, data, optimizer, MESH, 10, batch, loss=loss or CrossEntropy())
    setup = setup._replace(after_step=after_step, zero=zero)
    return build_training(algorithm.resolve(setup), setup)


def used_by(function, *arguments):
    """Returns whether the results of a function depend on each array of its arguments."""
    with jax.set_mesh(MESH):
        jaxpr = jax.make_jaxpr(function)(*arguments).jaxpr
    used = dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))[1]
    return jax.tree.unflatten(jax.tree.structure(arguments), used)


def draws_weights(training, weights):
    """Returns whether random weights are a part of the initial state."""
    with jax.set_mesh(MESH):
        return "normal" in training.programs.init.lower(weights).as_text()  # JAX's samplers


def pretrained_start(algorithm, batch=12):
    training = build(algorithm, batch=batch)
    assert draws_weights(training, None)
    assert not draws_weights(training, training.engine.single.abstract_state.parameters)


def lora(algorithm):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RunStep, "_initial_frozen", lambda _: pytest.fail("it draws random weights"))
        training = build(algorithm, AdaptedModel(MODEL, LoRA(rank=2)))
    frozen = training.engine.single.built.frozen
    frozen.read = lambda: pytest.fail("the base weights would be constants of the program")
    with jax.set_mesh(MESH):
        (weights, state, _), _ = training.lower().args_info
    assert jax.tree.structure(weights) == jax.tree.structure(frozen.abstract)
    assert not any("kernel" in str(path) for path, _ in jax.tree.leaves_with_path(state))


def microbatches(algorithm):
    sizes = []
    for count in (1, 3):
        training = build(algorithm, loss=(loss := Watched()), microbatches=count)
        with jax.set_mesh(MESH):
            training.programs.step.eval_shape(
                training.engine.abstract_state, training.abstract_batch()
            )
        sizes.append(max(loss.sizes))
    assert sizes[0] == 3 * sizes[1]


def example_weights(algorithm):
    training = build(algorithm)
    engine, batch = training.engine, training.abstract_batch()
    assert used_by(programs_of(engine).step, engine.abstract_state, batch)[1]["weights"]


def moving_average(algorithm):
    training = build(algorithm, average_decay=0.9)
    engine = training.engine
    used, _ = used_by(
        programs_of(engine).evaluate, engine.abstract_state, DATA.specification.batch(12)
    )
    (found,) = averages_in(used)
    assert all(jax.tree.leaves(found.average)) and not any(jax.tree.leaves(used.parameters))


def skipping(algorithm):
    with jax.set_mesh(MESH):
        texts = [build(algorithm, skip_non_finite=on).lower().as_text() for on in (False, True)]
    assert texts[1].count("is_finite") > texts[0].count("is_finite")


def squares(model, batch, context):
    return (model(batch["inputs"]) ** 2).sum() * context.step, len(batch["inputs"]), {}


def own_objective(algorithm, turns=False):
    objective = FunctionObjective(squares, compares_examples=False)
    training = build(
        algorithm, loss=Turns((Turn(squares, "*"),), (objective,)) if turns else objective
    )
    with jax.set_mesh(MESH):
        engine = training.engine
        programs_of(engine).step.eval_shape(engine.abstract_state, training.abstract_batch())
        programs_of(engine).evaluate.eval_shape(engine.abstract_state, DATA.specification.batch(12))


def after_step(algorithm):
    def round_weights(model, context):
        nnx.update(model, jax.tree.map(jnp.ceil, nnx.state(model)))

    with jax.set_mesh(MESH):
        assert "stablehlo.ceil" in build(algorithm, after_step=round_weights).lower().as_text()


def zero(algorithm):
    assert build(algorithm, zero=1).setup.zero == 1  # tests/laws/test_zero.py has its laws


FEATURES = {
    "pretrained start": pretrained_start,
    "LoRA": lora,
    "microbatches": microbatches,
    "example weights": example_weights,
    "moving average": moving_average,
    "skipping bad batches": skipping,
    "`objective`": own_objective,
    "`after_step`": after_step,
    "objectives that take turns": partial(own_objective, turns=True),
    "ZeRO-1 and ZeRO-2": zero,
}
REFUSED = {
    ("batch ensemble", "LoRA"): "no",
    ("private", "microbatches"): "with `--algorithm.microbatch` instead",
    ("servers of local steps", "moving average"): "no",
    ("snapshot ensemble", "moving average"): "no",
    ("private", "skipping bad batches"): "no need: bad examples are always dropped",
    ("batch ensemble", "`after_step`"): "no",
    (
        "servers, federated, private, batch ensemble, snapshot ensemble",
        "objectives that take turns",
    ): "no",
}
"""The exceptions, as the documentation lists them."""


@pytest.mark.slow_cases(
    "synchronous-LoRA",
    "synchronous-microbatches",
    "synchronous-skipping bad batches",
    "synchronous-`after_step`",
    "synchronous-objectives that take turns",
    "replicas-pretrained start",
    "replicas-microbatches",
    "replicas-example weights",
    "replicas-skipping bad batches",
    "replicas-`objective`",
    "replicas-objectives that take turns",
    "backup workers-pretrained start",
    "backup workers-LoRA",
    "backup workers-`objective`",
    "backup workers-objectives that take turns",
    "servers of gradients-LoRA",
    "servers of gradients-microbatches",
    "servers of gradients-skipping bad batches",
    "servers of gradients-`objective`",
    "servers of gradients-`after_step`",
    "servers of local steps-pretrained start",
    "servers of local steps-microbatches",
    "servers of local steps-example weights",
    "servers of local steps-`objective`",
    "federated-LoRA",
    "federated-microbatches",
    "federated-`objective`",
    "federated-`after_step`",
    "private-pretrained start",
    "private-microbatches",
    "private-example weights",
    "private-skipping bad batches",
    "private-`after_step`",
    "deep ensemble-pretrained start",
    "deep ensemble-LoRA",
    "deep ensemble-example weights",
    "deep ensemble-skipping bad batches",
    "deep ensemble-`objective`",
    "deep ensemble-objectives that take turns",
    "batch ensemble-example weights",
    "batch ensemble-moving average",
    "batch ensemble-`objective`",
    "batch ensemble-`after_step`",
    "snapshot ensemble-pretrained start",
    "snapshot ensemble-LoRA",
    "snapshot ensemble-microbatches",
    "snapshot ensemble-skipping bad batches",
    "snapshot ensemble-`after_step`",
    "federated-skipping bad batches",
)
@pytest.mark.parametrize("feature", FEATURES)
@pytest.mark.parametrize("family", FAMILIES)
def test_a_family_has_a_feature_or_refuses_it(family, feature):
    groups = [name for names, of in REFUSED if of == feature for name in names.split(", ")]
    if any(group.removesuffix("s") in family for group in groups):
        with pytest.raises(UserError):
            FEATURES[feature](FAMILIES[family])
    else:
        FEATURES[feature](FAMILIES[family])


def test_the_documentation_has_this_table():
    rows = [f"| {family} | {feature} | {entry} |" for (family, feature), entry in REFUSED.items()]
    table = "\n".join(["| family | feature | available |", "|---|---|---|", *rows])
    page = (Path(__file__).parents[2] / "docs/combinations.md").read_text()
    assert table in page.strip().split("\n\n"), table


@pytest.mark.ci_cases(
    "synchronous",
    "easgd",
    "async-sgd",
    "deep-ensemble",
    "batch-ensemble",
    "snapshot-ensemble",
    "fedper",
    "ditto",
    "ifca",
)
@pytest.mark.parametrize(
    "name", {type(row.algorithm): name for name, row in ALGORITHMS.items()}.values()
)
def test_every_algorithm_starts_from_pretrained_weights(name):
    row = ALGORITHMS[name]
    pretrained_start(row.with_models(4), batch=16)


def test_pretrained_weights_replace_random_ones_that_an_algorithm_has_read():
    frozen = FrozenWeights()
    frozen.read = lambda: "random"
    assert frozen.values == "random"
    frozen.read = lambda: "published"
    assert frozen.values == "published"


def test_a_real_worker_gets_frozen_weights_as_arguments():
    training = build(FAMILIES["servers of gradients"], AdaptedModel(MODEL, LoRA(rank=2)))
    engine = training.engine
    engine.single.built.frozen.read = lambda: pytest.fail("they would be constants of the program")
    state, batch = engine.single.abstract_state, DATA.specification.batch(12)
    with jax.set_mesh(MESH):
        step = Worker(engine, lambda step: batch)._step
        lowered = step.lower(state.parameters, state.buffers, (), batch, state.step)
    weights = lowered.args_info[0][0]
    assert jax.tree.structure(weights) == jax.tree.structure(engine.single.built.frozen.abstract)


def test_a_program_gets_the_options_of_its_devices_unless_it_is_a_part_of_another(monkeypatch):
    monkeypatch.setattr(
        checked_programs, "compiler_options", lambda deterministic: {"no_such": True}
    )
    double = checked_programs.CheckedProgram(checked_programs.Compilation(), lambda x: 2 * x, {})
    assert jax.jit(double)(1.0) == 2
    with pytest.raises(jax.errors.JaxRuntimeError, match="no_such"):
        double(1.0)
