"""An algorithm proves the role of each array and each result of a step, or refuses the step."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research.algorithms import (
    DPSGD,
    DeepEnsemble,
    DiLoCo,
    FedAvg,
    GradientAveraging,
    LocalSGD,
    Scaffold,
)
from research.errors import RunError, UserError
from tests.algorithms.own_steps import BATCHES, assert_close
from tests.parallel.kernels.test_cudnn_attention import needs_compiler

X = BATCHES[0]
W = np.eye(8, dtype="f4") / 2
IDS = np.arange(8)[::-1]


def loss(w, x):
    return jnp.mean((x @ w - x) ** 2)


def started(function, create, *inputs, algorithm=None, **options):
    algorithm = algorithm or LocalSGD(replicas=2, period=1)
    step = research.jit(function, algorithm=algorithm, mesh={}, **options)
    return step, step.init(create, *(inputs or [X]))


def names_of_weights(step):
    local = step._first
    return {local.roles.arrays[number].path[-1] for number in local.model.weights}


def looked_up(s, x):
    gradient = research.grad(loss)(s["w"][IDS], x)
    return s | {"w": s["w"].at[IDS].add(-gradient)}


def pruned(s, x):
    w = s["w"] - research.grad(loss)(s["other"] * s["w"], x)
    return {"w": w, "other": (abs(w) > 0.1) * 1.0}


def looking_ahead(s, x):
    momentum = 0.9 * s["other"] - research.grad(loss)(0.9 * s["other"] + s["w"], x)
    return {"w": s["w"] + momentum, "other": momentum}


def with_slow_weights(s, x):
    fast = s["w"] - research.grad(loss)(s["w"], x)
    slow = s["other"] + 0.5 * (fast - s["other"])
    return {"w": fast + 0.1 * (slow - fast), "other": slow}


def with_sum_of_squares(s, x):
    gradient = research.grad(loss)(s["w"], x)
    squares = s["other"] + gradient**2
    return {"w": 0.99 * s["w"] - gradient / jnp.sqrt(squares), "other": squares}


def with_interpolated_momentum(s, x):
    momentum = s["other"] + 0.1 * (research.grad(loss)(s["w"], x) + 0.01 * s["w"] - s["other"])
    return {"w": s["w"] - 0.5 * momentum, "other": momentum}


def factorized(s, x):
    product, backward = jax.vjp(jnp.matmul, s["w"], s["other"])
    first, second = backward(research.grad(loss)(product, x))
    return {"w": s["w"] - first, "other": s["other"] - second}


def two_arrays():
    return {"w": jnp.array(W), "other": jnp.ones((8, 8))}


@pytest.mark.parametrize(
    ("function", "weights"),
    [
        (looked_up, {"w"}),
        (pruned, {"w"}),
        (looking_ahead, {"w"}),
        (with_sum_of_squares, {"w"}),
        (with_interpolated_momentum, {"w"}),
        (with_slow_weights, {"w", "other"}),
        (factorized, {"w", "other"}),
    ],
)
def test_replicas_exchange_the_weights_and_their_copies_alone(function, weights):
    assert names_of_weights(started(function, two_arrays)[0]) == weights


def binarized(s, x):
    latent = s["other"] - research.grad(loss)(s["w"], x)
    return {"w": jnp.sign(latent), "other": latent}


def from_the_start(s, x):
    return s | {"w": s["w"] + (s["other"] - research.grad(loss)(s["w"], x) - s["w"])}


def toward_the_start(s, x):
    return s | {"w": s["w"] + 0.1 * (s["other"] - research.grad(loss)(s["w"], x) - s["w"])}


def dual_averaging(s, x):
    return s | {"w": 0.9 * s["w"] + 0.1 * (s["other"] - research.grad(loss)(s["w"], x))}


@pytest.mark.parametrize("function", [binarized, from_the_start, toward_the_start, dual_averaging])
def test_an_update_that_would_undo_an_exchange_is_refused(function):
    with pytest.raises(UserError, match="next `w` of argument 0 from `other` of argument 0"):
        started(function, two_arrays)
    step, _ = started(function, two_arrays, algorithm=GradientAveraging(replicas=2))
    assert names_of_weights(step) == {"w"}  # an exchange of gradients stays


def tied(s, x):
    gradients = research.grad(lambda a, b: loss(a @ b, x), (0, 1))(s["w"], s["w"].T)
    return s | {"w": s["w"] - gradients[0] - gradients[1].T}


@pytest.mark.parametrize("function", [looked_up, tied, factorized])
@pytest.mark.parametrize("algorithm", [GradientAveraging(replicas=2), DPSGD()], ids=["mean", "dp"])
def test_a_changed_gradient_must_be_that_of_one_weight(function, algorithm):
    with pytest.raises(UserError, match="not the one gradient of `(w|other)` of argument 0"):
        started(function, two_arrays, algorithm=algorithm)


def descend(w, x):
    return w - 0.1 * research.grad(loss)(w, x)


def test_any_formula_of_the_outputs_is_that_of_the_whole_batch():
    def function(w, x):
        outputs = x @ w
        first = outputs[:, 0]
        explained = 1 - ((first - x[:, 1]) ** 2).sum() / ((x[:, 1] - x[:, 1].mean()) ** 2).sum()
        precision = ((first > 0) & (x[:, 1] > 0)).sum() / (first > 0).sum()
        statistics = explained, precision, outputs.var(), jnp.exp(loss(w, x)), jnp.median(first)
        rows = first[0], jnp.sort(first), outputs.T.ravel(), jnp.concatenate([first, first])
        return descend(w, x), statistics, rows, jnp.zeros_like(outputs)

    step, state = started(function, lambda: W)
    assert_close(step(state, X)[1:], function(W, X)[1:])


def test_a_ratio_keeps_the_sum_of_a_replica_that_has_no_count():
    def function(w, x):
        return descend(w, x), abs(x @ w).sum() / jnp.maximum((x[:, 0] == 9).sum(), 1)

    x = X.copy()
    x[:3, 0] = 9
    step, state = started(function, lambda: W)
    assert_close(step(state, x)[1], function(W, x)[1])


def test_a_formula_of_a_loss_after_an_update_is_that_of_the_whole_batch():
    def function(w, x, returns_loss=True):
        w = descend(w, x)
        later, gradient = research.value_and_grad(loss)(w, x)
        return w - 0.1 * gradient, jnp.exp(later), later if returns_loss else None

    x = X * np.linspace(0.1, 2, len(X), dtype=np.float32)[:, None]
    step, state = started(function, lambda: jnp.zeros((8, 8)), x)
    _, perplexity, later = step(state, x)
    assert perplexity == pytest.approx(np.exp(later), rel=1e-5)
    with pytest.raises(UserError, match="is no sum, mean or extreme"):
        started(lambda w, x: function(w, x, False), lambda: jnp.zeros((8, 8)), x)


def test_a_result_that_the_replicas_cannot_combine_is_refused():
    def function(w, x):
        return descend(w, x), {"spread": jax.jit(lambda w, x: (x @ w).std())(w, x)}

    with pytest.raises(UserError, match=r"step.py:\d+: the step's result `1.spread` is no sum"):
        started(function, lambda: W)


def test_clients_refuse_an_integer_that_may_be_a_count():
    def function(w, x):
        return descend(w, x.reshape(32, 8)), (x @ w > 0).sum()

    with pytest.raises(UserError, match="result `1` may be a count"):
        started(function, lambda: W, algorithm=FedAvg(clients_per_round=1))


def test_a_guard_against_nan_makes_no_statistic_a_part_of_the_optimizer():
    def function(s, x):
        new = {"w": descend(s["w"], x), "other": 0.5 * (s["other"] + x.mean())}
        is_finite = jnp.isfinite(new["w"]).all() & ~jnp.isnan(new["other"]).any()
        return jax.tree.map(lambda a, b: jnp.where(is_finite, a, b), new, s)

    step, state = started(function, two_arrays, algorithm=FedAvg(clients_per_round=1))
    assert_close(step.unreplicate(step(state, {0: X})), function(two_arrays(), X))


def test_a_second_batch_is_split_but_a_frozen_matrix_is_not():
    def function(w, x, unlabeled, prototypes):
        def both(w):
            sizes = ((unlabeled @ w) ** 2).mean(1)
            return loss(w, x) + sizes.mean() + jnp.tanh(x @ w @ prototypes.T).mean(), sizes

        gradient, sizes = research.grad(both, has_aux=True)(w)
        return w - 0.1 * gradient, sizes

    inputs = X, BATCHES[1, :24], BATCHES[2, :12]
    step, state = started(function, lambda: W, *inputs)
    assert "finds the examples in argument 1, argument 2\n" in f"{step}\n"
    state, sizes = step(state, *inputs)
    assert_close((step.unreplicate(state), sizes), function(W, *inputs))


COMPARISONS = {
    "contrastive": lambda h: jax.nn.logsumexp(h @ h.T, axis=1).mean(),
    "batch norm": lambda h: jnp.abs(h - h.mean(0)).mean(),
    "negatives": lambda h: jnp.abs(h - h[::-1]).mean(),
    "survival": lambda h: jax.lax.cumlogsumexp(h[:, 0]).mean(),
    "covariance": lambda h: jnp.sum((h.T @ h / len(h) - jnp.eye(h.shape[1])) ** 2),
    "root": lambda h: jnp.sqrt(jnp.mean(h**2)),
    "stated partners": lambda h: jnp.abs(h - h[(h[:, 0] > 0).astype(int)]).mean(),
}
APART = {
    "label": lambda h: h[jnp.arange(len(h)), h.argmax(1)].mean(),
    "sort by expert": lambda h: h[jnp.argsort(h.argmax(1))].mean(),
    "masked mean": lambda h: jnp.sum(h * (h > 0)) * (1 / (jnp.sum(h > 0) + 1e-8)),
}


@pytest.mark.parametrize("name", APART)
def test_a_private_loss_may_index_its_own_rows(name):
    def function(w, x):
        return w - research.grad(lambda w: APART[name](x @ w))(w)

    step, _ = started(function, lambda: W, algorithm=DPSGD())
    assert f"trains {W.size} weights" in str(step)


def test_a_private_loss_must_not_mix_shuffled_examples():
    def mixup(w, x, key):
        mixed = 0.7 * x + 0.3 * x[jax.random.permutation(key, len(x))]
        return w - research.grad(lambda w: jnp.mean((mixed @ w) ** 2))(w)

    with pytest.raises(UserError, match="the loss compares the examples"):
        started(mixup, lambda: W, X, jax.random.key(0), algorithm=DPSGD())


@pytest.mark.parametrize("name", COMPARISONS)
def test_a_private_loss_must_not_compare_examples(name):
    def function(w, x):
        return w - research.grad(lambda w: COMPARISONS[name](x @ w))(w)

    with pytest.raises(UserError, match=r"step.py:\d+: .*the loss compares the examples"):
        started(function, lambda: W, algorithm=DPSGD())
    started(function, lambda: W, algorithm=DPSGD(), independent_examples=True)


def test_a_private_sum_has_the_size_of_a_batch_and_an_empty_sample_has_a_loss():
    def function(w, x):
        value, gradient = research.value_and_grad(lambda w: jnp.sum(w + x))(w)
        return w - 0 * gradient, value

    data = np.ones(64, "f4")
    algorithm = DPSGD(noise_multiplier=9.0, seed=0)
    step, state = started(function, lambda: jnp.zeros(()), data[:2], algorithm=algorithm)
    for batch in step.batches(state, data, steps=40, accept="simulated-privacy"):
        state, value = step(state, batch)  # each sample is empty with the probability 0.13
        assert value == 2


def test_a_step_without_a_line_of_the_users_is_found_again():
    """The same holds for a step from an installed package."""
    names = {"research": research, "loss": loss}
    exec("def function(w, x): return w - 0.1 * research.grad(loss)(w, x)", names)
    step = research.jit(names["function"], algorithm=GradientAveraging(replicas=2), mesh={})
    state = step.init(lambda: W, X)
    assert_close(step.unreplicate(step(state, X)), descend(W, X))


def test_messages_number_the_arguments_as_the_users_step_does():
    step, _ = started(lambda x, w: descend(w, x), lambda: W, X, ...)
    assert "finds the examples in argument 0" in repr(step)


@pytest.mark.parametrize("is_spread", [True, False])
def test_a_default_argument_shifts_no_other(is_spread):
    def spread(w, count, x, rate=0.0):
        return w - rate * research.grad(loss)(w, x), count + 1

    def whole(state, x, rate, decay=0.0):
        return spread(*state, x, rate)

    step, state = started(spread if is_spread else whole, lambda: (W, 0), X, 0.1)
    state = step(*state, X, 0.1) if is_spread else step(state, X, 0.1)
    assert_close(step.unreplicate(state)[0], descend(W, X))


def test_map_takes_a_change_in_place():
    def function(w, average, x):
        average.update(values=x)
        return descend(w, x)

    algorithm = DiLoCo(replicas=2)
    step, (w, average) = started(function, lambda: (W, nnx.metrics.Average()), algorithm=algorithm)
    step(w, average, X)
    assert step.unreplicate(average).count[...] > 0
    assert step.unreplicate(step.map(lambda each: each.reset(), average)).count[...] == 0


def test_clients_find_the_examples_of_a_step_that_scans_over_batches():
    def function(w, batches):
        return jax.lax.scan(lambda w, x: (descend(w, x), None), w, batches)[0]

    batches = BATCHES[:2]
    step, state = started(
        function, lambda: W, batches[:, :8], algorithm=FedAvg(clients_per_round=1)
    )
    expected = function(function(W, batches[:, :8]), batches[:, 8:16])
    assert_close(step.unreplicate(step(state, {0: batches[:, :16]})), expected)


@pytest.mark.slow_cases("dp")
@needs_compiler
@pytest.mark.parametrize("algorithm", [FedAvg(clients_per_round=2), DPSGD()], ids=["clients", "dp"])
def test_a_step_that_forms_its_batches_is_inspected_for_absent_gpus(algorithm):
    step = research.jit(descend, algorithm=algorithm)
    state = step.init(lambda: jnp.zeros((8, 8)), X[:8])
    is_private = isinstance(algorithm, DPSGD)
    batch = next(step.batches(state, X, steps=2)) if is_private else {0: X, 1: X[:16]}
    inspection = research.inspect(step, state, batch, topology="h100:2")
    assert inspection.mesh["data" if is_private else "replica"] == 2


def test_an_inspection_counts_all_local_steps_of_a_round_once():
    step = research.jit(descend, algorithm=FedAvg(clients_per_round=2), mesh={"data": 1})
    state = step.init(lambda: jnp.zeros((8, 8)), X[:8])
    inspection = research.inspect(step, state, {0: X[:8], 1: np.tile(X[:8], (5, 1))})
    assert inspection.flops == (8 + 40) * 2 * (2 * 8 * 8)  # a matmul and its gradient


def test_an_inspection_counts_all_microbatches_of_a_private_step():
    def flops(rows):
        algorithm = DPSGD(noise_multiplier=9.0, microbatch=4)
        step = research.jit(descend, algorithm=algorithm, mesh={"data": 1})
        state = step.init(lambda: jnp.zeros((8, 8)), X[:rows])
        batch = next(step.batches(state, np.tile(X, (8, 1)), steps=2))
        return research.inspect(step, state, batch).flops

    # The last microbatch has 1.5 rows of padding on average.
    assert flops(30) / flops(14) == pytest.approx((30 + 1.5) / (14 + 1.5), rel=0.1)


def test_a_round_averages_a_mean_over_all_entries_but_one():
    def function(w, x):
        value, gradient = research.value_and_grad(lambda w: (x * w).ravel()[1:].mean())(w)
        return w - 0 * gradient, value

    ones = np.ones((8, 3), np.float32)
    step, state = started(
        function, lambda: jnp.ones(3), ones[:4], algorithm=FedAvg(clients_per_round=1)
    )
    assert step(state, {0: ones})[1] == pytest.approx(1)


def test_a_mean_with_a_summed_penalty_is_averaged_over_the_replicas():
    def penalized(w, x):
        return loss(w, x) + 1e-4 * jnp.abs(x @ w).sum()

    def function(w, x):
        value, gradient = research.value_and_grad(penalized)(w, x)
        return w - gradient, value

    step, state = started(function, lambda: W)
    assert_close(step(state, X)[1], np.mean([penalized(W, x) for x in np.split(X, 2)]))


def test_scaffold_does_not_train_in_silence_with_two_rates():
    def function(w, x):
        a, b = research.grad(lambda w: loss(w[0] @ w[1], x))(w)
        return w[0] - 0.1 * a, w[1] - 0.03 * b

    algorithm = Scaffold(clients_per_round=2, partition=research.data.IID(num_clients=2))
    step, state = started(function, lambda: (W, W), algorithm=algorithm)
    with pytest.raises(RunError, match="not finite"):
        step.unreplicate(step(step(state, {0: X, 1: -X}), {0: X, 1: -X}))


@pytest.mark.ci_cases("masked")
@pytest.mark.parametrize("update", ["masked", "projected"])
def test_scaffold_finds_the_rate_of_an_update_that_holds_some_entries(update):
    def updated(w, gradient):
        if update == "masked":
            return w - 0.1 * (np.arange(8) > 0) * gradient
        return jnp.maximum(w - 0.1 * gradient, 0)

    algorithm = Scaffold(clients_per_round=1, partition=research.data.IID(num_clients=1))
    step, state = started(
        lambda w, x: updated(w, research.grad(loss)(w, x)), lambda: W, algorithm=algorithm
    )
    [variate] = jax.tree.leaves(step(state, {0: X}).algorithm.server)
    assert_close(variate, (W - updated(W, jax.grad(loss)(W, X))) / 0.1)


def test_the_results_of_a_round_are_those_of_all_its_examples():
    def results(w, x):
        errors = (x @ w - x) ** 2
        mask = x > 0.5
        value = (errors * mask).sum() / jnp.maximum(mask.sum(), 1)
        hits = ((x @ w)[:, 0] > 0).sum()
        large = (x[:, 1] > 0).sum()
        return value, (jnp.exp(value), hits, large, hits / large)

    def function(w, x):
        outputs, gradient = research.value_and_grad(results, has_aux=True)(w, x)
        return w - 0 * gradient, outputs

    # The clients have whole batches, one without targets, a short one and a single example.
    x = X[:20] * np.linspace(0, 3, 20, dtype="f4")[:, None] ** 2
    step, state = started(function, lambda: W, x[:4], algorithm=FedAvg(clients_per_round=2))
    assert_close(step(state, {0: x[:11], 1: x[11:]})[1], results(W, x))


@pytest.mark.parametrize(
    "result",
    [lambda total, x: jnp.sqrt((x**2).mean()), lambda total, x: jnp.sqrt(total) / len(x)],
    ids=["another mean", "the size of the batch"],
)
def test_a_round_refuses_a_formula_that_its_other_results_do_not_give(result):
    def function(w, x):
        total = abs(x @ w).sum()
        return descend(w, x), total, result(total, x)

    with pytest.raises(UserError, match="result `2` is no sum, mean or extreme"):
        started(function, lambda: W, algorithm=FedAvg(clients_per_round=1))


def test_a_round_averages_a_term_of_the_loss():
    def with_spread(w, x):
        spread = (x @ w).std()
        return loss(w, x) + spread, spread

    def function(w, x):
        gradient, spread = research.grad(with_spread, has_aux=True)(w, x)
        return w - gradient, spread

    step, _ = started(function, lambda: W, algorithm=FedAvg(clients_per_round=1))
    assert "FedAvg trains 64 weights" in repr(step)


@pytest.mark.parametrize(
    "algorithm", [None, FedAvg(clients_per_round=1)], ids=["replicas", "round"]
)
@pytest.mark.parametrize("share", [len, lambda x: (x > 0).sum()], ids=["examples", "hits"])
def test_a_result_must_not_show_a_total_of_the_state(algorithm, share):
    def function(s, x):
        return {"w": descend(s["w"], x), "total": s["total"] + share(x)}, s["total"] + share(x)

    with pytest.raises(UserError, match=r"reads .*total.*, a total of which"):
        started(function, lambda: {"w": W, "total": jnp.int32(0)}, algorithm=algorithm)


def test_replicas_refuse_a_weight_that_only_jax_differentiates():
    def function(s, x, key="other"):
        other = s["other"] - jax.grad(loss)(s[key], x)
        return {"w": descend(s["w"], x), "other": other}

    with pytest.raises(UserError, match=r"other.* is trained by JAX's own gradient"):
        started(function, lambda: {"w": W, "other": W})
    step, _ = started(lambda s, x: function(s, x, "w"), lambda: {"w": W, "other": W})
    assert names_of_weights(step) == {"w"}  # a sum of its gradients is a statistic


def with_warm_up(s, x):
    rate = jnp.minimum(s["t"] / 5, 1)
    return s | {"w": s["w"] - rate * research.grad(loss)(s["w"], x), "t": s["t"] + 1}


def with_decay(s, x):
    return s | {"w": s["w"] - 0.9 ** s["t"] * research.grad(loss)(s["w"], x), "t": s["t"] + 1}


def with_earlier_weights(s, x):
    return s | {"w": descend(s["w"], x) + 0.5 * (s["w"] - s["other"]), "other": s["w"]}


def with_corrected_momentum(s, x):
    t = s["t"] + 1
    momentum = 0.9 * s["other"] + 0.1 * research.grad(loss)(s["w"], x)
    return s | {"w": s["w"] - momentum / (1 - s["decay"] ** t), "other": momentum, "t": t}


def as_client(function):
    def create():
        return {"w": W, "other": 0 * W, "t": jnp.int32(0), "decay": jnp.float32(0.9)}

    return started(function, create, algorithm=FedAvg(clients_per_round=1))


@pytest.mark.parametrize("function", [with_warm_up, with_decay, with_earlier_weights])
def test_a_client_refuses_to_renew_what_must_outlast_its_round(function):
    with pytest.raises(UserError, match="starts anew in each round, but"):
        as_client(function)


def test_a_client_renews_the_count_of_its_own_momentum():
    step, state = as_client(with_corrected_momentum)
    assert_close(step.unreplicate(step(state, {0: X}))["w"], W - jax.grad(loss)(W, X))


def test_a_client_refuses_to_accumulate_across_rounds():
    optimizer = optax.MultiSteps(optax.sgd(0.1), 2)

    def function(w, moments, x):
        updates, moments = optimizer.update(research.grad(loss)(w, x), moments)
        return w + updates, moments

    with pytest.raises(UserError, match="would lose the batches"):
        started(function, lambda: (W, optimizer.init(W)), algorithm=FedAvg(clients_per_round=1))


def test_the_members_of_an_ensemble_must_differ_in_their_weights_or_their_rows():
    step, state = started(descend, lambda key: W, algorithm=DeepEnsemble(members=2))
    with pytest.raises(UserError, match="they would stay equal"):
        step(state, np.tile(X[:16], (2, 1)))
    first, second = step.members(step(state, X))
    assert not np.allclose(first, second)


def test_a_flag_of_the_gradient_covers_all_replicas():
    def function(w, x):
        gradient = research.grad(loss)(w, x)
        is_finite = jnp.isfinite(gradient).all()
        return w - gradient, (is_finite, ~is_finite, jnp.isnan(gradient.sum()))

    step, state = started(function, lambda: W)
    for batch in (X, np.concatenate([X[:-1], np.nan * X[-1:]])):
        flags = step(state, batch)[1]
        assert [(x.dtype, x) for x in flags] == [(x.dtype, x) for x in function(W, batch)[1]]


@pytest.mark.parametrize(
    ("result", "message"),
    [
        (lambda by_w, by_x: jnp.linalg.norm(by_w) > 1, "tests a gradient"),
        (lambda by_w, by_x: by_x, "is a gradient by the examples"),
    ],
    ids=["threshold", "saliency"],
)
def test_a_result_that_only_one_replica_has_is_refused(result, message):
    def function(w, x):
        gradients = research.grad(loss, argnums=(0, 1))(w, x)
        return w - gradients[0], result(*gradients)

    with pytest.raises(UserError, match=message):
        started(function, lambda: W)
