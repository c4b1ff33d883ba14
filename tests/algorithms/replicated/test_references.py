"""Compares whole training steps with their sources, in NumPy and PyTorch."""

import jax
import numpy as np
import pytest

from research import Experiment, RunConfig
from research.algorithms import (
    Adasum,
    BackupWorkers,
    ConstantDurations,
    DecentralizedSGD,
    DeepEnsemble,
    DeMo,
    DiLoCo,
    GradientAveraging,
    Hogwild,
    SlowMo,
    Synchronous,
)
from research.algorithms.replicated.engine.rule import bytes_at
from research.communication import Int8, PowerSGD, Replicas, Sign, TopK
from research.errors import UserError
from research.experiment import SGD, Adam, ArraysConfig, LinearConfig, MeshConfig
from research.runs.preparation.prepare import prepare
from tests.algorithms.replicated import one_device
from tests.algorithms.replicated.one_device import CLOSE, rule_of, shapes
from tests.engines import programs_of

X, Y = np.random.default_rng(0).normal(size=(2, 10, 2, 3, 8)).astype(np.float32)
"""[steps, replicas, examples, features] of a linear regression, which starts at zero."""


def train(algorithm, optimizer, x=X, y=Y, shape=(6, 8)):
    """Returns the bias and the kernel of all replicas."""
    arrays = X.reshape(-1, 8), Y.reshape(-1, 8)
    experiment = Experiment(
        model=LinearConfig(),
        data=ArraysConfig(train=arrays, batch=6),
        algorithm=algorithm,
        optimizer=optimizer,
        run=RunConfig(steps=len(x), compilation_cache=False),
    )
    run = prepare(experiment, MeshConfig().build(jax.devices()[:1]))
    engine = run.training.engine
    with jax.set_mesh(run.mesh):
        state = programs_of(engine).init()
        for step, (inputs, targets) in enumerate(zip(x, y, strict=True)):
            batch = {"inputs": inputs.reshape(shape), "targets": targets.reshape(shape)}
            state, _ = programs_of(engine).step(state, batch | engine.extra_inputs(step))
    return jax.device_get(jax.tree.leaves(state.parameters))


def gradients(w, x, y):
    """Returns the gradients of the mean squared error for the bias and the kernel."""
    error = 2 * (x @ w[1] + w[0] - y) / y.size
    return [error.sum(0), x.T @ error]


def zeros(*leading):
    return [np.zeros((*leading, 8)), np.zeros((*leading, 8, 8))]


def assert_all_replicas_have(found, expected):
    for leaf, w in zip(found, expected, strict=True):
        np.testing.assert_allclose(leaf, np.broadcast_to(w, leaf.shape), **CLOSE)


def test_deep_gradient_compression_clips_first_warms_up_and_sends_vectors_whole():
    exchange = TopK(1 / 32, 0.9, whole_vectors=True)
    algorithm = GradientAveraging(2, exchange=exchange, sparsity_warmup_steps=4)
    w, momentum, u, v = zeros(), 0, np.zeros((2, 64)), np.zeros((2, 64))
    scheduled = rule_of(algorithm, 2).scheduled_messages(shapes(b=(8,), w=(8, 8)), Replicas(2))
    for step, kept in enumerate([32, 16, 8, 4] + 6 * [2]):
        momentum, sent = 0.9 * momentum, np.zeros(64)
        for r in range(2):
            bias, kernel = gradients(w, X[step, r], Y[step, r])
            factor = min(1, 1 / np.linalg.norm(np.append(bias, kernel)))
            momentum += factor * bias / 2
            u[r] = 0.9 * u[r] + factor * kernel.ravel()
            v[r] += u[r]
            chosen = np.argsort(abs(v[r]))[-kept:]
            sent[chosen] += v[r, chosen] / 2
            u[r, chosen] = v[r, chosen] = 0
        w = [w[0] - 0.1 * momentum, w[1] - 0.1 * sent.reshape(8, 8)]
        assert bytes_at(scheduled, step) == 8 * kept + 4 * 8
    assert_all_replicas_have(train(algorithm, SGD(0.1, schedule="constant", clip=1.0)), w)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "algorithm",
    [GradientAveraging(2, exchange=Sign()), GradientAveraging(2, exchange=PowerSGD(1)), DeMo(2)],
    ids=["sign", "power-sgd", "demo"],
)
def test_a_clip_that_no_gradient_reaches_changes_nothing(algorithm):
    x, y = (np.broadcast_to(each[0, 0], (30, 2, 3, 8)) for each in (X, Y))
    bound = 1.01 * float(np.linalg.norm(np.append(*gradients(zeros(), x[0, 0], y[0, 0]))))
    clipped, free = (train(algorithm, SGD(1e-5, clip=clip), x, y)[1] for clip in (bound, None))
    assert np.linalg.norm(clipped - free) < 1e-4 * np.linalg.norm(free)  # rounding


def test_frozen_parameters_do_not_count_in_the_local_norm():
    optimizer = SGD(1.0, clip=0.01, rate_factors={"output/kernel": 0.0, "output/bias": 2.0})
    found = train(GradientAveraging(2, clipping="before"), optimizer, X[:1], Y[:1])
    biases = [gradients(zeros(), X[0, r], Y[0, r])[0] for r in range(2)]
    expected = -2.0 * np.mean([0.01 * g / np.linalg.norm(g) for g in biases], axis=0)
    assert_all_replicas_have(found, [expected, 0.0])


def test_signs_of_steps_are_ef_signsgd():
    """Karimireddy et al. 2019, Alg. 1, with momentum and a falling rate inside the error."""
    w, momentum, error = zeros(), zeros(), zeros()
    for step in range(10):
        for i, g in enumerate(gradients(w, X[step].reshape(6, 8), Y[step].reshape(6, 8))):
            momentum[i] = 0.9 * momentum[i] + g
            p = 0.1 * (1 - step / 10) * momentum[i] + error[i]
            delta = abs(p).mean() * np.sign(p)
            w[i], error[i] = w[i] - delta, p - delta
    algorithm = GradientAveraging(1, exchange=Sign(), combines="steps")
    assert_all_replicas_have(train(algorithm, SGD(0.1, "linear", momentum=0.9, clip=None)), w)


@pytest.mark.exhaustive
def test_adasum_combines_the_steps_of_adam_and_moves_a_dropped_replica_too():
    torch = pytest.importorskip("torch")
    x = X.copy()
    x[3, 1] = np.nan
    steps = [[torch.tensor(leaf) for leaf in zeros()] for _ in range(2)]
    optimizers, w = [torch.optim.Adam(leaves, lr=0.05) for leaves in steps], zeros()
    for step in range(10):
        for r in range(2):
            for leaf, g in zip(steps[r], gradients(w, x[step, r], Y[step, r]), strict=True):
                leaf.zero_().grad = torch.tensor(g)
            if (step, r) != (3, 1):
                optimizers[r].step()
        for i in range(2):
            a, b = steps[0][i].numpy(), steps[1][i].numpy()
            w[i] += sum((1 - np.vdot(a, b) / (2 * np.vdot(s, s))) * s for s in (a, b) if s.any())
    found = train(Adasum(2, not_finite="drop"), Adam(0.05, "constant", clip=None), x)
    assert_all_replicas_have(found, w)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"exchange": Int8(), "sparsity_warmup_steps": 5}, "needs --algorithm.exchange top-k"),
        ({"combines": "steps", "clipping": "after"}, "leave one of them out"),
    ],
)
def test_settings_without_an_effect_are_refused(settings, message):
    with pytest.raises(UserError, match=message):
        rule_of(GradientAveraging(**settings), 2)


def of_replicas(w, step):
    """Returns the gradients [replicas, ...] of the replicas' own parameters and examples."""
    found = [gradients([leaf[r] for leaf in w], X[step, r], Y[step, r]) for r in range(2)]
    return [np.array(leaves) for leaves in zip(*found, strict=True)]


@pytest.mark.parametrize("mixes", ["before", "after"])
def test_decentralized_sgd_mixes_before_or_after_the_update(mixes):
    start, *changes = np.random.default_rng(1).normal(size=(5, 5, 3)).astype(np.float32)
    ring = sum(np.roll(np.eye(5), offset, 0) for offset in (-1, 0, 1)) / 3
    history = one_device.train(DecentralizedSGD(mixes=mixes), start, changes)
    for change, (found, _) in zip(changes, history, strict=True):
        start = ring @ start + change if mixes == "before" else ring @ (start + change)
        np.testing.assert_allclose(found, start, **CLOSE)


def test_slowmo_keeps_its_momentum_in_units_of_a_falling_learning_rate():
    w, start, u = zeros(2), zeros(), zeros()
    for step in range(10):
        rate = 0.1 * (1 - step / 10)
        w = [leaf - rate * g for leaf, g in zip(w, of_replicas(w, step), strict=True)]
        for i in range(2) if step % 2 else ():
            u[i] = 0.6 * u[i] + (start[i] - w[i].mean(0)) / rate
            w[i][:] = start[i] = start[i] - 0.8 * rate * u[i]
    found = train(SlowMo(2, period=2, slow_learning_rate=0.8), SGD(0.1, "linear", clip=None))
    assert_all_replicas_have(found, w)


def test_diloco_is_adam_inside_and_nesterov_outside_in_pytorch():
    torch = pytest.importorskip("torch")
    w, center = ([torch.tensor(leaf) for leaf in zeros(*leading)] for leading in ((2,), ()))
    inner = torch.optim.Adam(w, lr=0.05)  # elementwise, so one serves both replicas
    outer = torch.optim.SGD(center, lr=0.7, momentum=0.9, nesterov=True)
    for step in range(10):
        for leaf, g in zip(w, of_replicas([leaf.numpy() for leaf in w], step), strict=True):
            leaf.grad = torch.tensor(g)
        inner.step()
        if step % 3 == 2:  # the run ends between two exchanges
            for start, leaf in zip(center, w, strict=True):
                start.grad = start - leaf.mean(0)
            outer.step()
            for start, leaf in zip(center, w, strict=True):
                leaf.copy_(start)
    found = train(DiLoCo(2, period=3), Adam(0.05, "constant", clip=None))
    assert_all_replicas_have(found, [leaf.numpy() for leaf in w])


@pytest.mark.parametrize(
    ("algorithm", "rows", "delay"),
    [
        (Synchronous(), np.s_[:], 0),
        (BackupWorkers(3, backup=1, durations=ConstantDurations(slow_factor=9)), np.s_[:4], 0),
        (Hogwild(workers=3, share=1.0), np.s_[:], 2),
    ],
    ids=["synchronous", "backup-workers", "hogwild"],
)
def test_one_model_takes_the_steps_of_sgd_with_the_gradients_that_arrive(algorithm, rows, delay):
    x, history = X * (X > 0.8), [zeros()]  # sparse examples
    for step in range(10):
        inputs, targets = (each[step].reshape(6, 8)[rows] for each in (x, Y))
        arrived = gradients(history[max(step - delay, 0)], inputs, targets)
        history.append([w - 0.3 * g for w, g in zip(history[-1], arrived, strict=True)])
    assert_all_replicas_have(train(algorithm, SGD(0.3, "constant", clip=None), x), history[-1])


def test_members_of_a_deep_ensemble_take_the_steps_of_sgd_on_their_own_batches():
    w = zeros(2)
    for step in range(10):
        w = [leaf - 0.3 * g for leaf, g in zip(w, of_replicas(w, step), strict=True)]
    found = train(DeepEnsemble(2), SGD(0.3, "constant", clip=None), shape=(2, 3, 8))
    assert_all_replicas_have(found, w)


def test_a_run_that_mixes_before_the_update_follows_d_psgd():
    w = zeros(2)
    for step in range(10):
        w = [leaf.mean(0) - 0.3 * g for leaf, g in zip(w, of_replicas(w, step), strict=True)]
    algorithm = DecentralizedSGD(2, graph="complete", mixes="before")
    assert_all_replicas_have(train(algorithm, SGD(0.3, "constant", clip=None)), w)
