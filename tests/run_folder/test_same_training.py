"""A resume is refused for another script, model, loss or rate, and for no harmless change."""

import contextlib
import json
import runpy
import signal
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research.aggregation.robust import Median
from research.algorithms import DPSGD, DiLoCo, FedAvg, FedProx
from research.errors import BudgetReached, Preempted, UserError
from research.run_folder.own_config import changes_of_training
from research.run_folder.own_loop import OwnLoop
from research.run_folder.resuming.fingerprint import Circumstances, Fingerprint
from research.run_folder.resuming.same_algorithm import changes_of_algorithm, settings_of
from tests.run_folder.test_own_run import open_run, saved

X = np.random.default_rng(0).normal(size=(8, 4)).astype("float32")

SCHEDULES = {
    "cosine": lambda rate, steps: optax.warmup_cosine_decay_schedule(0, rate, steps // 10, steps),
    "linear": lambda rate, steps: optax.linear_schedule(rate, 0, steps),
    "one cycle": lambda rate, steps: optax.cosine_onecycle_schedule(steps, rate),
    "stairs": lambda rate, steps: optax.piecewise_constant_schedule(rate, {steps // 2: 0.1}),
    "inverse": lambda rate, steps: lambda n: rate / (1 + n),
    "linear by hand": lambda rate, steps: lambda n: rate * (steps - n) / steps,
    "by hand": lambda rate, steps: (
        lambda n: jnp.where(
            n < steps / 7, rate * n / (steps / 7), rate * 0.5 ** (n // (steps // 3))
        )
    ),
}


def fingerprint(rate=0.003, steps=100, rows=8, schedule="cosine", block=jnp.tanh, metric=jnp.sum):
    optimizer = optax.adamw(SCHEDULES.get(schedule, schedule)(rate, steps))

    def step(weights, moments, x):
        gradient = research.grad(lambda w: (block(x @ w) ** 2).sum() * (1 / len(x)))(weights)
        updates, moments = optimizer.update(gradient, moments, weights)
        return optax.apply_updates(weights, updates), moments, metric(gradient)

    state = jnp.eye(4), optimizer.init(jnp.eye(4))
    program = research.jit(step)._as_written((*state, np.ones((rows, 4), "f4")), {}).program
    stored = json.dumps(Fingerprint.readings(program, jax.tree.leaves(state))[0])
    return Fingerprint(*json.loads(stored))


SAME = Circumstances(False, False, frozenset())


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_a_schedule_may_stretch_with_the_run_but_keeps_its_peak(schedule):
    old = fingerprint(schedule=schedule)
    longer = SAME._replace(has_other_length=True)
    stretched = fingerprint(steps=250, schedule=schedule)
    assert not stretched.change_from(old, longer)
    assert "numbers" in stretched.change_from(old, SAME) or schedule == "inverse"
    assert "numbers" in fingerprint(0.007, 250, schedule=schedule).change_from(old, longer)


@pytest.mark.parametrize(
    ("edit", "words"),
    [
        ({"metric": lambda x: 3 * jnp.abs(x).max()}, ""),
        ({"block": jax.checkpoint(jax.jit(jnp.tanh))}, ""),
        ({"rows": 3}, ""),
        ({"rows": 16, "rate": 0.006}, "0.006"),
        ({"block": jnp.sin}, "sin in place of tanh"),
        ({"block": lambda x: jnp.tanh(x.astype(jnp.bfloat16)).astype(x.dtype)}, "dtypes"),
    ],
)
def test_only_a_change_of_the_weights_is_named(edit, words):
    change = fingerprint(**edit).change_from(fingerprint(), SAME)
    assert words in change and bool(change) == bool(words)


def test_other_libraries_may_trace_other_operations_but_no_other_rate():
    upgraded = SAME._replace(upgraded={"jax"})
    assert not fingerprint(block=jax.nn.gelu).change_from(fingerprint(), upgraded)
    assert "0.006" in fingerprint(0.006).change_from(fingerprint(), upgraded)


def test_an_upgrade_excuses_no_edit_and_only_packages_that_the_step_uses_count():
    def old(x):
        return jnp.tanh(x)

    def edited(x):
        return jnp.sin(x)

    upgraded = SAME._replace(upgraded={"jax"})
    assert "sin" in fingerprint(block=edited).change_from(fingerprint(block=old), upgraded)
    for package, is_used in [("optax", True), ("matplotlib", False)]:
        upgraded = SAME._replace(upgraded={package})
        assert bool(fingerprint(block=jnp.sin).change_from(fingerprint(), upgraded)) != is_used


@pytest.mark.parametrize("has_other_devices", [False, True])
def test_a_large_array_in_a_closure_may_only_be_rounded_differently(has_other_devices):
    def with_teacher(teacher):
        return fingerprint(block=lambda x: x * teacher)

    now = SAME._replace(has_other_devices=has_other_devices)
    old = with_teacher(X)
    one_changed = X.copy()
    one_changed[3, 1] += 1
    assert not with_teacher(X * np.float32(1 + 1e-6)).change_from(old, now)
    for other in (X[::-1], one_changed):
        assert "closes over an array [8, 4]" in with_teacher(other).change_from(old, now)


def test_a_rate_in_the_state_must_be_created_as_before(tmp_path):
    def start(steps, rate):
        def create():
            return optax.inject_hyperparams(optax.sgd)(rate).init(jnp.ones(2)), time.time()

        with open_run(tmp_path, steps) as run:
            state = run.restore_or(create)
            for _ in run:
                state[0].hyperparams["learning_rate"] /= 2  # as on a plateau
                run.record(state)

    start(1, 0.1)
    start(2, 0.1)
    for steps in (2, 3):
        with pytest.raises(UserError, match="learning_rate is created as 0.2 in place of 0.1"):
            start(steps, 0.2)


def train(folder, steps, rate, kill_at=None, **options):
    @research.jit(mesh={"data": 1})
    def step(model, optimizer, batch, key):
        noisy = batch["x"] + jax.random.normal(key, X.shape)
        optimizer.update(model, research.grad(lambda model: model(noisy).var())(model))

    def create():
        model = nnx.Linear(4, 2, rngs=nnx.Rngs(0))
        return model, nnx.Optimizer(model, optax.sgd(rate), wrt=nnx.Param)

    with open_run(folder, steps, keep_checkpoints=1, checkpoint_every=1, **options) as run:
        state = run.restore_or(create)
        for number in run:
            if number == kill_at:
                raise ConnectionError
            step(*state, {"x": X}, jax.random.key(number))
            run.record(state)


def test_an_accepted_change_is_recorded_and_keeps_the_checkpoint_before_it(tmp_path):
    with contextlib.suppress(ConnectionError):
        train(tmp_path, 3, 0.1, kill_at=1)
    with pytest.raises(UserError, match="-0.2 in place of -0.1.*directory.*changed-training"):
        train(tmp_path, 3, 0.2)
    train(tmp_path, 3, 0.2, accept="changed-training")
    assert saved(tmp_path) == [1, 3]
    [risk] = json.loads((tmp_path / "risks.json").read_text())["risks"]
    assert (risk["name"], risk["step"]) == ("changed-training", 1)
    train(tmp_path, 3, 0.2)
    with pytest.raises(UserError, match="-0.3 in place of -0.2"):  # although it is finished
        train(tmp_path, 3, 0.3)


def descend(folder, steps, rate_at, kill_at=None, **options):
    step = research.jit(lambda w, rate: w - rate * jnp.sin(w), **options)
    with open_run(folder, steps, checkpoint_every=2) as run:
        weights = run.restore_or(lambda: jnp.ones(4))
        for number in run:
            if number == kill_at:
                raise ConnectionError
            weights = step(weights, rate_at(number))
            run.record(weights)


@pytest.mark.slow_cases("options1")
@pytest.mark.parametrize("options", [{}, {"static_argnums": 1}])
def test_a_rate_among_the_arguments_may_follow_its_schedule(options, tmp_path):
    def stairs(number):
        return 0.1 if number < 2 else 0.01

    with contextlib.suppress(ConnectionError):
        descend(tmp_path / "stairs", 4, stairs, kill_at=3, **options)
    descend(tmp_path / "stairs", 4, stairs, **options)
    descend(tmp_path / "constant", 2, lambda _: 0.1, **options)
    with pytest.raises(UserError, match=r"\[0.2\] in place of \[0.1\]"):
        descend(tmp_path / "constant", 4, lambda _: 0.2, **options)


@pytest.mark.parametrize("batches", [None, 2, 3], ids=["steps", "between epochs", "in an epoch"])
def test_a_signal_may_come_just_before_the_first_change_of_a_rate(batches, tmp_path):
    def start(rates):
        step = research.jit(lambda w, rate: w - rate * jnp.sin(w))
        length = {"epochs": 6 // batches} if batches else {"steps": 6}
        with open_run(tmp_path, **length) as run:
            weights = run.restore_or(lambda: jnp.ones(4))
            for _ in run:
                for _ in run.batches(range(batches)) if batches else [None]:
                    weights = step(weights, rates[run.step >= 4])
                    if run.step == 3:
                        signal.raise_signal(signal.SIGTERM)
                    run.record(weights)
        return weights

    with pytest.raises(Preempted):
        start([0.1, 0.01])
    assert saved(tmp_path) == [4]
    expected = 1.0
    for rate in [0.1] * 4 + [0.01] * 2:
        expected -= rate * np.sin(expected)
    np.testing.assert_allclose(start([0.1, 0.01]), expected, rtol=1e-6)  # of float32


SCRIPT = """
import research
with research.open_run({folder!r}, 9, tensorboard=False, keep_checkpoints=1) as run:
    count = run.restore_or(lambda: 0)
    for number in run:
        count += {increment}
        run.record(count)
        if number == run_until:
            run.save()
            raise ConnectionError
"""


def test_a_plain_script_keeps_a_checkpoint_before_an_edit_and_is_no_other_script(tmp_path, capsys):
    def start(name, increment, run_until):
        (tmp_path / name).write_text(
            SCRIPT.format(folder=str(tmp_path / "run"), increment=increment)
        )
        with contextlib.suppress(ConnectionError):
            runpy.run_path(str(tmp_path / name), {"run_until": run_until})

    start("first.py", "1", 0)
    start("renamed.py", "1  # a comment", 1)
    start("renamed.py", "2", 2)
    assert saved(tmp_path / "run") == [2, 3]
    assert "".join(capsys.readouterr()).count("does not verify its model, loss, rate or batch") == 3
    with pytest.raises(UserError, match="copy.py is another script than renamed.py"):
        start("copy.py", "3", 3)


def test_a_folder_of_an_earlier_release_resumes_and_gets_the_records(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(OwnLoop, "_beside_arrays", lambda loop: "")
        descend(tmp_path, 1, lambda _: 0.1)
    descend(tmp_path, 3, lambda _: 0.2)
    with pytest.raises(UserError, match="in place of"):
        descend(tmp_path, 4, lambda _: 0.3)


def test_a_registered_object_must_stay_registered(tmp_path):
    def count(steps, **objects):
        with open_run(tmp_path, steps) as run:
            run.restore_or(lambda: 0)
            run.register(**objects)
            for _ in run:
                run.record(0)

    count(1, buffer=[])
    count(2, buffer=[], for_a_plot=[])
    with pytest.raises(UserError, match="`buffer` is no longer registered"):
        count(3, for_a_plot=[])


def test_a_config_may_follow_the_job_the_length_and_the_devices():
    old = {"n": 10, "warmup_steps": 1, "batchSize": 8, "data_dir": "a", "log_every": 1, "lr": 0.1}
    new = {"n": 20, "warmup_steps": 2, "batchSize": 4, "data_dir": "b", "log_every": 2, "lr": 0.2}
    assert changes_of_training(old, new | {"new": 1}, (10, 20), True) == ["lr=0.2 (was 0.1)"]
    changes = changes_of_training(old, new, (10, 10), False)
    assert [change.partition("=")[0] for change in changes] == [
        "batchSize",
        "lr",
        "n",
        "warmup_steps",
    ]


@pytest.mark.parametrize("rate", ["RATE", "rate", "0.5 * rate", "options.rate", "table['rate']"])
def test_a_finished_run_notices_another_rate_among_the_arguments(rate, tmp_path):
    script = f"""
import types, jax.numpy as jnp, research
rate, alpha = RATE, ALPHA
options, table = types.SimpleNamespace(rate=rate, alpha=alpha), dict(rate=rate)
step = research.jit(lambda w, rate: w - rate * jnp.sin(w))
with research.open_run({str(tmp_path / "run")!r}, 2, tensorboard=False) as run:
    weights = run.restore_or(lambda: jnp.ones(4))
    for _ in run:
        weights = step(weights, {rate})
        run.record(weights)
"""

    def start(rate, alpha):
        (tmp_path / "train.py").write_text(script.replace("RATE", rate).replace("ALPHA", alpha))
        runpy.run_path(str(tmp_path / "train.py"))

    start("0.1", "0.7")
    start("0.1", "0.8")
    with pytest.raises(UserError, match="0.1.*changed-training"):
        start("0.2", "0.8")


def mixed(mix=0.3, temperature=3.0, scale=0.001, rows=8):
    def block(y):
        return scale * (mix * jnp.sin(y / temperature) + (1 - mix) * jnp.cos(y)) / y.var(ddof=1)

    return fingerprint(block=block, rows=rows)


@pytest.mark.parametrize("rows", [8, 40])
def test_a_number_keeps_its_place_and_another_batch_size_excuses_only_sizes(rows):
    old = mixed()
    assert not mixed(rows=rows).change_from(old, SAME)
    assert "0.3, 0.7 in other places" in mixed(mix=0.7, rows=rows).change_from(old, SAME)
    assert "6" in mixed(temperature=6.0, rows=rows).change_from(old, SAME)
    assert "0.0001" in mixed(scale=0.0001, rows=rows).change_from(old, SAME)


def test_a_fingerprint_of_an_earlier_release_has_no_places():
    old = Fingerprint(*mixed()[:8])
    assert not mixed().change_from(old, SAME)
    assert not mixed(rows=40).change_from(old, SAME)
    assert "0.0001" in mixed(scale=0.0001, rows=40).change_from(old, SAME)


def test_a_number_may_follow_a_short_batch_in_any_way(tmp_path):
    def start(steps, rate):
        step = research.jit(lambda w, x: w - rate * (1000 / len(x)) * (x @ w).sum(0), mesh={})
        with open_run(tmp_path, steps) as run:
            weights = run.restore_or(lambda: jnp.eye(4))
            for number in run:
                weights = step(weights, X if number == 0 else X[:5])
                run.record(weights)

    start(1, 0.001)
    with pytest.raises(UserError, match="numbers"):
        start(2, 0.002)
    start(2, 0.001)


METRICS = {
    "of each class": lambda logits, gradient: jax.nn.softmax(logits).mean(0),
    "of the gradient": lambda logits, gradient: abs(gradient["bias"]),
}


@pytest.mark.slow_cases("of each class")
@pytest.mark.parametrize("metric", METRICS)
def test_a_new_metric_may_have_the_shape_of_a_weight(metric, tmp_path):
    def start(steps, measure, rate=0.1):
        def loss(weights, x):
            logits = x @ weights["kernel"] + weights["bias"]
            return jax.nn.logsumexp(logits, 1).mean(), logits

        @research.jit(mesh={})
        def step(weights, x):
            gradient, logits = research.grad(loss, has_aux=True)(weights, x)
            new = jax.tree.map(lambda w, g: w - rate * g, weights, gradient)
            return new, measure(logits, gradient)

        with open_run(tmp_path, steps) as run:
            weights = run.restore_or(lambda: {"kernel": jnp.ones((4, 3)), "bias": jnp.ones(3)})
            for _ in run:
                weights, _ = step(weights, X)
                run.record(weights)

    start(1, lambda *_: None)
    with pytest.raises(UserError, match="0.2"):
        start(2, METRICS[metric], rate=0.2)
    start(1, METRICS[metric])
    start(2, METRICS[metric])


def test_a_step_that_has_trained_does_not_vouch_for_the_one_that_replaces_it(tmp_path):
    steps = []

    def start(optimizer):
        steps.append(research.jit(lambda w: optimizer(w), mesh={}))
        with open_run(tmp_path, 1) as run:
            weights = run.restore_or(lambda: jnp.ones(4))
            for _ in run:
                run.record(steps[-1](weights))

    start(jnp.sin)
    with pytest.raises(UserError, match="cos in place of sin"):
        start(jnp.cos)


def test_a_new_metric_may_follow_from_the_weights_and_stand_anywhere(tmp_path):
    def start(steps, names, rate=0.1):
        @research.jit(mesh={})
        def step(weights):
            new = weights - rate * jnp.sin(weights)
            return {"new": new} | {name: abs(new - weights) for name in names}

        with open_run(tmp_path, steps) as run:
            weights = run.restore_or(lambda: jnp.ones(4))
            for _ in run:
                weights = step(weights)["new"]
                run.record(weights)

    start(1, [])
    with pytest.raises(UserError, match="0.2 in place of 0.1"):
        start(2, ["change", "update"], rate=0.2)
    start(2, ["change", "update"])


def test_a_small_array_keeps_the_order_of_its_numbers():
    def weighted(factors, rows=8):
        return fingerprint(block=lambda y: y * jnp.array(factors), rows=rows)

    old = weighted([1.0, 9.0, 9.0, 1.0])
    assert not weighted([1.0, 9.0, 9.0, 1.0], rows=3).change_from(old, SAME)
    for factors in [9.0, 1.0, 1.0, 9.0], [1.0, 9.0, 1.0, 1.0]:
        assert "in place of [1, 9, 9, 1]" in weighted(factors).change_from(old, SAME)


def test_a_rate_may_contain_the_length_of_the_run():
    def inverse(rate, steps):
        return lambda n: rate * steps / (steps + n)

    longer = SAME._replace(has_other_length=True)
    old = fingerprint(schedule=inverse)
    assert not fingerprint(steps=250, schedule=inverse).change_from(old, longer)


@pytest.mark.parametrize("form", [jnp.float32, lambda rate: {"rate": rate}], ids=["array", "dict"])
def test_a_rate_among_the_arguments_may_have_any_form(form, tmp_path):
    def start(steps, rate):
        @research.jit(mesh={})
        def step(weights, scale, rate, length, time):
            [rate] = jax.tree.leaves(rate)
            return weights - rate * scale * jnp.sin(weights), time / length

        with open_run(tmp_path, steps) as run:
            weights, scale = run.restore_or(lambda: (jnp.ones(4), jnp.float32(1)))
            for number in run:
                weights, _ = step(weights, scale, form(rate), jnp.float32(steps), float(number))
                if number == 1:  # a part of the state may change at any time
                    scale = 2 * scale
                run.record((weights, scale))

    start(2, 0.125)
    with pytest.raises(UserError, match=r"\[0.25\] in place of \[0.125\]"):
        start(4, 0.25)
    start(4, 0.125)


def descend_on_batch(weights, x):
    return weights - 0.1 * research.grad(lambda w: ((x @ w - 1) ** 2).mean())(weights)


def test_a_step_keeps_its_algorithm(tmp_path):
    def start(steps, algorithm, function=descend_on_batch):
        step = research.jit(function, algorithm=algorithm, mesh={})
        with open_run(tmp_path, steps) as run:
            state = run.restore_or(lambda: step.init(lambda: jnp.zeros(4), X[:4]))
            for _ in run:
                state = step(state, {0: X[:4]})
                run.record(state)

    start(1, FedAvg(clients_per_round=1))
    start(1, FedAvg(clients_per_round=1, schedule="vmap"))
    for steps in (1, 2):
        with pytest.raises(UserError, match="algorithm='FedProx' .was 'FedAvg'"):
            start(steps, FedProx(clients_per_round=1))

    def edited(weights, x):
        return 0.5 * descend_on_batch(weights, x)

    edited.__name__ = "descend_on_batch"
    with pytest.raises(UserError, match="has gained the operations mul"):
        start(1, FedAvg(clients_per_round=1), edited)


def test_a_finished_private_run_has_the_budget_that_its_script_states(tmp_path):
    def start(epsilon):
        algorithm = DPSGD(epsilon=epsilon, delta=1e-3, noise_multiplier=2.0)
        step = research.jit(descend_on_batch, algorithm=algorithm, mesh={"data": 1})
        with open_run(tmp_path, 3, checkpoint_every=1) as run:
            state = run.restore_or(lambda: step.init(lambda: jnp.zeros(4), X[:4]))
            for _, batch in zip(run, step.batches(state, X, steps=3), strict=False):
                state = step(state, batch)
                run.record(state)
        return step.metrics(state)["epsilon"]

    with pytest.raises(BudgetReached):
        start(1.0)
    assert start(8.0) > 1
    start(8.0)
    with pytest.raises(UserError, match=r"already spent ε = 1.39, more than the budget of 1:"):
        start(1.0)
    with pytest.raises(UserError, match=r"epsilon=2.0 \(was 8.0\)"):
        start(2.0)


def test_the_settings_of_an_algorithm_may_follow_the_length_and_the_devices():
    def changed(old, new, **circumstances):
        saved, given = (json.loads(json.dumps(settings_of(each))) for each in (old, new))
        changes = changes_of_algorithm(saved, given, SAME._replace(**circumstances), False)
        return [change.partition("=")[0].removeprefix("algorithm.") for change in changes]

    late = DiLoCo(first_local_step=10)
    assert changed(DiLoCo(), late) == ["first_local_step"]
    assert not changed(DiLoCo(), late, has_other_length=True)
    assert changed(DiLoCo(), DiLoCo(exchange=Median())) == ["exchange"]
    assert changed(FedAvg(), FedAvg(aggregate=(Median(),))) == ["aggregate"]
    larger = FedAvg(clients_per_round=4, local_epochs=2)
    assert changed(FedAvg(), larger, has_other_length=True) == ["clients_per_round", "local_epochs"]
    assert changed(FedAvg(), larger, has_other_devices=True) == ["local_epochs"]
    assert not changed(DPSGD(epsilon=1.0, noise_multiplier=2.0), DPSGD(epsilon=2.0, microbatch=4))
    assert changed(DPSGD(epsilon=2.0), DPSGD(epsilon=1.0, clip_norm=2.0)) == [
        "clip_norm",
        "epsilon",
    ]

    def with_server(rate, steps):
        schedule = optax.warmup_cosine_decay_schedule(0.0, rate, 0.1 * steps, steps)
        return FedAvg(server_optimizer=optax.adam(schedule))

    assert not changed(with_server(0.1, 10), with_server(0.1, 20), has_other_length=True)
    assert changed(with_server(0.1, 10), with_server(0.2, 20), has_other_length=True)
