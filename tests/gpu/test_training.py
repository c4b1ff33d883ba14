"""Each family of algorithms follows its formula in plain JAX, and a killed run resumes exactly."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import research
from research import algorithms
from research.parallel.spmd.compilation import AMPERE
from research.run_folder.storage.folder import complete_steps
from research.tools.cli.main import main
from tests.gpu.device import CAPABILITY, NIGHTLY, ON_GPU, largest_error, precisely, size

RANDOM = np.random.default_rng(0)
WIDTH = size(256, 8)
WEIGHTS = {name: np.float32(RANDOM.normal(size=(WIDTH, WIDTH)) / WIDTH**0.5) for name in "ab"}
X = np.float32(RANDOM.normal(size=(2, 2, 8, WIDTH)))  # [step, replica or client, example, width]
RATE = 0.5


def loss(weights, x):
    return ((jnp.tanh(x @ weights["a"]) @ weights["b"] - x) ** 2).mean()


def descend(weights, x, library=research):
    gradients = library.grad(lambda weights: loss(weights, x))(weights)
    return jax.tree.map(lambda weight, gradient: weight - RATE * gradient, weights, gradients)


def after_steps(batches):
    weights = WEIGHTS
    for x in batches:
        weights = descend(weights, x, jax)
    return weights


def mean_of_local_models():
    models = jax.vmap(after_steps, in_axes=1)(X)
    return jax.tree.map(lambda weights: weights.mean(0), models)


def assert_same_change(found, reference):
    """By default, a GPU rounds the factors of each matmul by up to 0.05 %."""
    changes = [jax.tree.map(np.subtract, last, WEIGHTS) for last in (found, precisely(reference))]
    assert largest_error(*changes) <= 0.01


def test_replicas_average_their_local_steps():
    step = research.jit(descend, algorithm=algorithms.LocalSGD(replicas=2, period=2))
    batches = X.reshape(2, -1, WIDTH)
    state = step.init(lambda: WEIGHTS, batches[0])
    for batch in batches:
        state = step(state, batch)
    assert_same_change(step.unreplicate(state), mean_of_local_models)


def test_a_server_averages_the_models_of_its_clients():
    step = research.jit(descend, algorithm=algorithms.FedAvg(clients_per_round=2, local_epochs=1))
    state = step.init(lambda: WEIGHTS, X[0, 0])
    state = step(state, {client: X[:, client].reshape(-1, WIDTH) for client in (0, 1)})
    assert_same_change(step.unreplicate(state), mean_of_local_models)


def test_a_private_step_averages_clipped_gradients():
    examples = X[0, 0]
    bound = 0.1

    def with_clipping():
        gradients = jax.vmap(jax.grad(loss), (None, 0))(WEIGHTS, examples[:, None])
        sums, _ = optax.per_example_global_norm_clip(jax.tree.leaves(gradients), bound)
        pairs = zip(WEIGHTS, sums, strict=True)
        return {name: WEIGHTS[name] - RATE * total / len(examples) for name, total in pairs}

    def trained(noise):
        """The batch has all examples, so each sample has them too."""
        private = algorithms.DPSGD(noise_multiplier=noise, clip_norm=bound, seed=0)
        step = research.jit(descend, algorithm=private)
        state = step.init(lambda: jax.tree.map(jnp.asarray, WEIGHTS), examples)
        options = {"accept": "simulated-privacy", "public_weights": True}
        [batch] = step.batches(state, examples, steps=1, **options)
        return step.unreplicate(step(state, batch))

    # Both steps draw the same numbers, so their noise cancels.
    found = jax.tree.map(lambda once, twice: 2 * once - twice, trained(1.0), trained(2.0))
    assert_same_change(found, with_clipping)


@pytest.mark.parametrize(
    "algorithm",
    [
        pytest.param(algorithms.AsyncSGD(workers=1), id="asynchronous"),
        pytest.param(algorithms.DeepEnsemble(members=2), id="ensemble", marks=NIGHTLY),
    ],
)
def test_a_worker_or_a_member_takes_the_steps_of_sgd(algorithm):
    sgd = research.SGD(RATE, momentum=0, schedule="constant", warmup_steps=0, clip=None)
    experiment = research.Experiment.from_loss(loss, lambda key: WEIGHTS, X[0, 0], optimizer=sgd)
    stepper = research.Stepper(experiment, algorithm=algorithm)
    for batch in X[:, 0]:
        stepper.step(batch)
    is_ensemble = isinstance(algorithm, algorithms.DeepEnsemble)
    weights, _ = stepper.trees(1) if is_ensemble else stepper.trees()
    assert_same_change(weights, lambda: after_steps(X[:, 0]))


def test_a_killed_run_resumes_with_the_same_bits(config, research, until, metrics, tmp_path):
    """With a GPU, the model's attention must run in cuDNN, unless it is older than an A100."""
    options = [str(config), "--run.deterministic", "True", "--run.evaluate-every", "1000000"]
    if ON_GPU and CAPABILITY >= AMPERE:
        options += [
            "--model.dtype",
            "bfloat16",
            "--model.attention",
            "cudnn",
            "--model.width",
            "256",
        ]
        options += ["--data.context", "64"]
    killed, whole = tmp_path / "killed", tmp_path / "whole"
    process = research.start("train", *options, "--run.steps", 10**6, "--run.directory", killed)
    until(lambda: complete_steps(killed / "checkpoints"), process, seconds=300)
    process.kill()
    process.wait()

    steps = str(max(complete_steps(killed / "checkpoints")) + 5)
    assert main(["resume", str(killed), "--run.steps", steps]) == 0
    assert main(["train", *options, "--run.steps", steps, "--run.directory", str(whole)]) == 0
    found, expected = ([record["loss"] for record in metrics(run)] for run in (killed, whole))
    assert found == expected and len(found) == int(steps)
