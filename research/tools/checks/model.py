"""Checks a model and its loss.

The model's random numbers come from the seed, and each output depends on one example. The loss is a
sum over examples, and comes with the number of targets.
"""

from collections.abc import Iterator
from typing import Any

import jax
import numpy as np

from research.base.configuration import is_shipped
from research.errors import UserError
from research.experiment import MeshConfig
from research.losses import FunctionLoss
from research.models.model import inputs_of
from research.models.wrapping.any_module import forward, linen_streams
from research.models.wrapping.batch_invariance import recording_streams
from research.runs.preparation.setup import check_trainable
from research.runs.preparation.single_examples import dependence
from research.tools.checks.trial import Trial, first_steps, same_bits

TOLERANCE = 1e-3
LOSS_TOLERANCE = 1e-3


def flags_are_known(trial: Trial) -> Iterator[str]:
    """Every flag that switches dropout or BatchNorm gets a value, and no assignment is lost."""
    try:
        check_trainable(trial.alone.training)
    except UserError as error:
        yield str(error)


def arguments_of_loss_are_known(trial: Trial) -> Iterator[str]:
    """No parameter of the loss gets its argument by a guess."""
    loss = trial.alone.training.setup.loss
    if isinstance(loss, FunctionLoss) and loss.guess:
        yield loss.guess


def examples_have_own_noise(trial: Trial) -> Iterator[str]:
    """In training, Linen's dropout gives copies of one example different outputs."""
    single = trial.alone.training.engine.single
    if single.built.has_own_objective or not (
        streams := linen_streams(single.built.shapes, train=True)
    ):
        return
    copies = jax.tree.map(lambda leaf: np.repeat(leaf, 8, axis=0), trial.examples(1))

    def outputs(model: Any, key: jax.Array) -> list[jax.Array]:
        module = single.module(*model)
        keys = jax.random.split(key, 8)
        return jax.tree.leaves(forward(module, inputs_of(module, copies), train=True, keys=keys)[0])

    with jax.set_mesh(trial.alone.mesh):
        model = jax.jit(single.start)()
        compiled = single.jit(outputs)
        with recording_streams() as requests:
            first, second = (jax.device_get(compiled(model, jax.random.key(n))) for n in (0, 1))
    # Other streams may be meant for the whole batch, as noise on the weights is.
    suspects = [name for name in streams if name == "dropout" or name in requests.missing]
    noisy = [a for a, b in zip(first, second, strict=True) if a.ndim and not same_bits(a, b)]
    if suspects and noisy and all(np.allclose(a, a[:1]) for a in noisy):
        yield (
            f"in training, all examples of {trial.model_name} get the same random numbers from "
            f'`{suspects[0]}`: write split_rngs={{"{suspects[0]}": True}} in linen.vmap, and '
            "broadcast no dropout over the batch"
        )


def seed_decides(trial: Trial) -> Iterator[str]:
    """Two runs with the same seed are equal bit for bit."""
    again = first_steps(trial.on(MeshConfig(data=1)), trial.steps)
    expected = trial.steps_alone
    if not same_bits(again.initial, expected.initial):
        yield (
            f"the initial parameters of {trial.model_name} differ from start to start: draw all "
            "random numbers from `rngs` in its method `build`"
        )
    elif not (same_bits(again.state, expected.state) and again.metrics == expected.metrics):
        yield (
            f"two runs with the same seed differ after the first steps: {trial.model_name}, the "
            "loss or the optimizer uses random numbers or variables of Python; keep them in `rngs` "
            "or in an nnx.Variable"
        )


def evaluation_is_fixed(trial: Trial) -> Iterator[str]:
    """The same examples have the same outputs."""
    if trial.experiment.objective is not None:
        return  # only the objective can call the module
    inputs = trial.examples(8)["inputs"]
    if not same_bits(trial.predict(inputs), trial.predict(inputs)):
        yield (
            f"in evaluation, the outputs of {trial.model_name} are random: leave out dropout and "
            "noise if its parameter `deterministic` is true"
        )


def examples_are_independent(trial: Trial) -> Iterator[str]:
    """In evaluation, the others in a batch do not matter."""
    if is_shipped(type(trial.experiment.model)):
        return  # experts with a capacity depend on the batch, as documented
    if trial.experiment.objective is not None or trial.experiment.independent_examples is False:
        return
    inputs, others = trial.examples(8)["inputs"], trial.examples(8, 8)["inputs"]
    mixed = jax.tree.map(lambda x, y: np.concatenate([x[:4], y[4:]]), inputs, others)
    for outputs, expected in zip(trial.predict(mixed), trial.predict(inputs), strict=True):
        if not outputs.ndim:
            continue  # of the whole batch, such as a balance loss
        if len(outputs) != 8:
            yield (
                f"{trial.model_name} returns {len(outputs)} outputs for 8 examples: return one for "
                "each"
            )
            return
        scale = np.abs(expected).max(initial=1e-6)
        if not np.allclose(outputs[:4] / scale, expected[:4] / scale, atol=TOLERANCE):
            yield (
                f"in evaluation, the output of {trial.model_name} for an example depends on the "
                "other examples of its batch: normalize over features, or with nnx.BatchNorm"
            )
            return


def independence_is_true(trial: Trial) -> Iterator[str]:
    """If two batches exchange independent examples, the sum of their gradients stays the same."""
    if not trial.experiment.independent_examples:
        return
    single = trial.alone.training.engine.single
    with jax.set_mesh(trial.alone.mesh):
        problem = dependence(single, (trial.examples(8), trial.examples(8, 8)))
    if problem:
        yield f"{problem}: state False, or remove what mixes the examples, such as BatchNorm"


def loss_is_a_sum(trial: Trial) -> Iterator[str]:
    """Parts of a batch can have different sizes, so their means cannot be averaged."""
    loss = trial.alone.training.setup.loss
    if not isinstance(loss, FunctionLoss):
        return
    batch: Any = trial.examples(8)
    single = trial.alone.training.engine.single
    random, (shapes, structure) = np.random.default_rng(0), jax.tree.flatten(single.built.outputs())
    leaves = [
        np.zeros(leaf.shape, np.float32)
        if number in loss.shared_outputs
        else random.uniform(0.05, 0.95, (8, *leaf.shape[1:])).astype(np.float32)
        for number, leaf in enumerate(shapes)
    ]
    doubled = [
        x if i in loss.shared_outputs else np.concatenate([x, x]) for i, x in enumerate(leaves)
    ]
    outputs = jax.tree.unflatten(structure, leaves)
    parameters = jax.tree.map(
        lambda leaf: np.zeros(leaf.shape, leaf.dtype), single.abstract_state.parameters
    )
    loss = loss.given(parameters, jax.random.split(jax.random.key(0), 16))
    once = loss.totals(outputs, batch)
    repeated = jax.tree.map(lambda x: np.concatenate([x, x]), batch)
    twice = loss.totals(jax.tree.unflatten(structure, doubled), repeated)
    if abs(float(twice.loss - once.loss)) < LOSS_TOLERANCE * abs(float(once.loss)):
        yield (
            f"{loss.name} returns a mean over the batch, which is wrong if parts of a batch have "
            "different sizes: return the sum of the losses, and the number of targets"
        )
    elif twice.targets == once.targets:
        yield (
            f"the second value of {loss.name} is the same for 8 and 16 examples: return the number "
            "of targets in the batch"
        )
    elif loss.compares_examples and (pair := _broadcast(loss, outputs, batch)):
        yield (
            f"{loss.name} gets outputs {pair[0]} and targets {pair[1]}, and their difference "
            "has a value for each pair of examples: write outputs[:, 0]"
        )
    elif loss.compares_examples and not loss.takes_weights:
        yield (
            f"{loss.name} compares the examples of a batch, so short batches repeat some of them: "
            "add a third parameter `weights`, which is 0 for examples that only fill up a batch"
        )


def _broadcast(
    loss: FunctionLoss, outputs: Any, batch: Any
) -> tuple[tuple[int, ...], tuple[int, ...]] | None:
    """Returns the shapes of outputs [examples, 1] and targets [examples], if `loss` pairs them."""
    targets = batch.get("targets")
    if not (hasattr(outputs, "shape") and hasattr(targets, "shape")):
        return None
    if targets.ndim != 1 or outputs.shape != (*targets.shape, 1):
        return None
    # If each output meets all targets, their order does not matter.
    orders = (batch | {"targets": each} for each in (targets, np.roll(targets, 1)))
    first, second = (loss.totals(outputs, each).loss for each in orders)
    return (outputs.shape, targets.shape) if np.isclose(first, second) else None
