"""`research.jit(algorithm=DPSGD(...))` clips, adds noise, counts ε, and refuses every leak."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import research
from research.algorithms import DPSGD
from research.errors import BudgetReached, UserError
from research.privacy import Event, rdp_epsilon
from tests.algorithms.own_steps import (
    BATCHES,
    WEIGHTS,
    assert_close,
    create_with_target,
    loss,
    plain_step,
    step_with_target,
)

DATA = BATCHES[0]


def started(algorithm, rows, mesh=None):
    function, create = plain_step(optax.sgd(1.0))
    step = research.jit(function, algorithm=algorithm, mesh=mesh)
    return step, step.init(create, DATA[:rows])


def as_vector(tree):
    return np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(tree)])


def test_the_gradient_is_the_mean_of_clipped_ones_with_the_stated_noise():
    """All examples are in the batch. Two noises of one seed differ only by their factor."""
    each = np.array([as_vector(jax.grad(loss)(WEIGHTS, x[None])) for x in DATA])
    norms = np.linalg.norm(each, axis=1, keepdims=True)
    bound = float(np.median(norms))
    expected = np.mean(each * np.minimum(1, bound / norms), axis=0)

    gradients = []
    for noise in (1.0, 2.0):
        algorithm = DPSGD(noise_multiplier=noise, clip_norm=bound, microbatch=4, seed=0)
        step, state = started(algorithm, len(DATA), {"data": 2, "fsdp": 2, "tensor": 2})
        [batch] = step.batches(state, DATA, steps=1, accept="simulated-privacy")
        assert noise > 1 or step.check(state, batch)
        state, value = step(state, batch)
        gradients.append(as_vector(WEIGHTS) - as_vector(step.unreplicate(state)[0]))
    assert_close(2 * gradients[0] - gradients[1], expected)
    assert_close(value, loss(WEIGHTS, DATA))
    # The deviation of 512 normal numbers has a standard error of 3 %.
    assert np.std(gradients[1] - gradients[0]) == pytest.approx(bound / len(DATA), rel=0.12)


def test_a_run_spends_its_budget_across_a_resume(tmp_path):
    def train(folder, stop):
        step = research.jit(
            step_with_target, algorithm=DPSGD(epsilon=3.0, seed=1), mesh={"data": 2}
        )
        with research.open_run(folder, stop, log_every=1, tensorboard=False) as run:
            state = run.restore_or(lambda: step.init(create_with_target, DATA[:8]))
            batches = step.batches(state, DATA, steps=4, accept="simulated-privacy")
            for _ in run:
                state, result = step(state, next(batches))
                run.record(state, loss=result["loss"])
        return jax.tree.leaves(state)

    train(tmp_path / "resumed", 2)
    assert_close(train(tmp_path / "resumed", 4), train(tmp_path / "whole", 4), tolerance=0)
    notes = [path.read_text() for path in tmp_path.rglob("*.json")]
    assert notes and not any("privacy_key" in text or "sample'" in text for text in notes)
    spent = research.load(tmp_path / "resumed").metrics["epsilon"]
    assert np.all(np.diff(spent) > 0)
    assert 2.97 < spent[-1] <= 3  # the search for the noise ends within 0.1 %


def test_only_drawn_batches_train_and_only_within_the_budget():
    step, state = started(DPSGD(epsilon=2.0, noise_multiplier=2.0), 8, {"data": 1})
    with pytest.raises(UserError, match="only for batches that the step has drawn"):
        step(state, DATA[:8])
    count = 0
    with pytest.raises(BudgetReached, match="would exceed the budget of ε = 2"):
        for batch in step.batches(state, DATA, steps=100):
            state, _ = step(state, batch)
            count += 1
    # The accountant of Rényi divergences is looser, by less than a fifth here.
    looser = rdp_epsilon([(Event(2.0, 0.25), count)], 1e-5)
    assert 0.8 * looser < step.metrics(state)["epsilon"] <= min(2, looser)
    with pytest.raises(UserError, match="each used once"):
        step(state, batch)


def test_a_print_after_the_gradient_shows_no_single_example():
    printed = []

    @research.jit(algorithm=DPSGD(noise_multiplier=2.0), mesh={"data": 1})
    def step(weights, x):
        value, gradients = research.value_and_grad(loss)(weights, x)
        jax.debug.callback(printed.append, value)
        return jax.tree.map(jnp.subtract, weights, gradients)

    state = step.init(lambda: WEIGHTS, DATA[:8])
    step(state, next(step.batches(state, DATA, steps=1)))
    jax.effects_barrier()
    assert len(printed) == 1


def test_a_seed_is_a_risk_that_must_be_accepted():
    step, state = started(DPSGD(seed=0), 8)
    with pytest.raises(UserError, match=r'ε does not hold.*accept="simulated-privacy"'):
        step.batches(state, DATA, steps=1)


def through_a_ref(x):
    ref = jax.new_ref(0.0)
    ref[...] = x.sum()
    return ref[...]


LEAKS = {
    "stored loss": lambda x, value, aux: value,
    "statistic from the loss": lambda x, value, aux: aux,
    "mean of the batch": lambda x, value, aux: x.mean(),
    "skipped step": lambda x, value, aux: jnp.where(jnp.isfinite(value), 1.0, 0.0),
    "branch": lambda x, value, aux: jax.lax.cond(x[0, 0] > 0, lambda: 1.0, lambda: 2.0),
    "length of a loop": lambda x, value, aux: jax.lax.while_loop(
        lambda n: n < value, lambda n: n + 1, 0.0
    ),
    "late carry": lambda x, value, aux: jax.lax.scan(
        lambda carry, _: ((carry[1], carry[2], value), None), (0.0, 0.0, 0.0), length=3
    )[0][0],
    "index": lambda x, value, aux: jnp.arange(8.0)[x[0].argmax()],
    "seed": lambda x, value, aux: jax.random.uniform(jax.random.key(x.argmax())),
    "gradient of JAX": lambda x, value, aux: optax.tree.norm(jax.grad(loss)(WEIGHTS, x)),
    "inner jit": lambda x, value, aux: jax.jit(lambda: jax.lax.stop_gradient(x).max())(),
    "ref": lambda x, value, aux: through_a_ref(x),
    "callback": lambda x, value, aux: jax.pure_callback(lambda: np.float32(0), value),
}


@pytest.mark.parametrize("name", LEAKS)
def test_a_leak_around_the_gradient_is_refused(name):
    def function(weights, x):
        (value, aux), gradients = research.value_and_grad(
            lambda weights: (loss(weights, x), x.var()), has_aux=True
        )(weights)
        rate = LEAKS[name](x, value, aux)
        return jax.tree.map(lambda w, g: w - rate * g, weights, gradients)

    with pytest.raises(UserError, match=r"the batch reaches `blocks.* without noise"):
        research.jit(function, algorithm=DPSGD(), mesh={"data": 1}).init(lambda: WEIGHTS, DATA)


def test_a_second_gradient_is_refused():
    def function(weights, x):
        for _ in range(2):
            weights = jax.tree.map(jnp.subtract, weights, research.grad(loss)(weights, x))
        return weights

    with pytest.raises(UserError, match="pays for one gradient"):
        research.jit(function, algorithm=DPSGD(), mesh={"data": 1}).init(lambda: WEIGHTS, DATA)
