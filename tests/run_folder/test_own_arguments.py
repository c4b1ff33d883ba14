"""A resume warns if it repeats the key or the batch of step 1, and only if the script is wrong."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import research
from research.base.step_calls import StepCall, announce_step
from research.run_folder import own_arguments
from tests.run_folder.test_own_run import open_run

KEY = jax.random.key(0)
WARNING = "as step 1"


def batch(number):
    return np.random.default_rng(number).random((8, 4), np.float32)


def step(*arguments, **named):
    """Does what a compiled step does before it runs."""
    mesh = jax.make_mesh((1,), ("data",))
    announce_step(
        StepCall(step, arguments, named, step, jax.jit(lambda *_, **__: 0).lower, mesh, None)
    )


def warnings_of(capsys):
    printed = capsys.readouterr()
    return [line for line in (printed.out + printed.err).splitlines() if WARNING in line]


def resume(folder, arguments_of, lengths, **options):
    """Runs a script once for each length. `arguments_of` gets the step's number in the run, and
    its number since the script has started."""
    for steps in lengths:
        with open_run(folder, steps, **options) as run:
            run.restore_or(lambda: 0)
            for since_start, number in enumerate(run):
                step(*arguments_of(number, since_start))
                run.record(0)


def test_a_sharded_step_that_gets_its_first_key_again_warns(tmp_path, capsys):
    def loss(weights, x, key):
        return jnp.mean((x @ weights - jax.random.normal(key, x.shape)) ** 2)

    sharded = research.shard(loss, jnp.eye(4), batch(0), KEY, mesh={"data": 2})

    @sharded.jit(donate_argnums=0)
    def update(weights, x, key):
        return weights - sharded.value_and_grad(weights, x, key)[1]

    for steps in (2, 4):
        key = KEY
        with open_run(tmp_path, steps) as run:
            weights = run.restore_or(lambda: sharded.place(jnp.eye(4)))
            for number in run:
                key, step_key = jax.random.split(key)
                weights = update(weights, batch(number), key=step_key)
                run.record(weights)
    [warning] = warnings_of(capsys)
    assert "step 3 gets the same argument key of `update`" in warning and "fold_in" in warning


@pytest.mark.parametrize(
    ("forgotten", "fix"),
    [
        (lambda since_start: {"x": batch(since_start), "y": batch(since_start)}, "`data`"),
        (lambda since_start: jnp.asarray(batch(since_start), jnp.bfloat16), "`data`"),
        (jax.random.PRNGKey, "fold_in"),
    ],
    ids=["batch on the host", "batch on a device", "raw key"],
)
def test_each_resume_of_a_forgetful_script_warns_once(forgotten, fix, tmp_path, capsys):
    resume(tmp_path, lambda _, since_start: [forgotten(since_start), KEY], lengths=(2, 4, 5))
    assert [fix in warning for warning in warnings_of(capsys)] == [True, True]


RIGHT_SCRIPTS = {
    "a full batch and a key that the step folds": lambda number: [batch(0), KEY, number],
    "a flag and a mask that return": lambda number: [
        np.array(number % 40),
        np.eye(9) * (number % 40),
    ],
    "a few batches in turn": lambda number: [batch(number % 4)],
    "a period that divides the length": lambda number: [batch(number % 20)],
}


@pytest.mark.parametrize("script", RIGHT_SCRIPTS)
def test_a_right_script_gets_no_warning(script, tmp_path, capsys):
    resume(tmp_path, lambda number, _: RIGHT_SCRIPTS[script](number), lengths=(40, 41))
    assert not warnings_of(capsys)


def test_restored_data_may_begin_again(tmp_path, capsys):
    resume(tmp_path, lambda number, _: [batch(number % 3)], (3, 4), data=np.random.default_rng(0))
    assert not warnings_of(capsys)


def test_a_step_may_be_called_inside_of_a_users_jit(tmp_path):
    with open_run(tmp_path, 1) as run:
        run.restore_or(lambda: 0)
        for _ in run:
            jax.jit(lambda x: step(x, KEY))(batch(0))
            run.record(0)


def test_a_constant_gets_no_warning_after_a_single_step(tmp_path, capsys):
    resume(tmp_path, lambda *_: [batch(0), KEY], lengths=(1, 2))
    assert not warnings_of(capsys)


@pytest.mark.parametrize("forgets_key", [False, True])
def test_an_epoch_may_repeat_its_batches_but_not_its_keys(forgets_key, tmp_path, capsys):
    for epochs in (1, 2):
        seeds = itertools.count()
        with open_run(tmp_path, epochs=epochs) as run:
            run.restore_or(lambda: 0)
            for _ in run:
                for x in run.batches(map(batch, range(3))):
                    step(x, jax.random.key(next(seeds) if forgets_key else run.step))
                    run.record(0)
    assert ["argument 1" in warning for warning in warnings_of(capsys)] == [True] * forgets_key


def test_most_steps_read_no_argument_and_none_reads_the_state(tmp_path, monkeypatch):
    reads = []
    weights = batch(0)
    with open_run(tmp_path, 101) as run:
        run.restore_or(lambda: weights)

        def read(array):
            assert array is not weights
            reads.append(run.step)
            return array

        monkeypatch.setattr(own_arguments, "_local_values", read)
        for number in run:
            step(weights, batch(number))
            run.record(weights)
    assert reads == [*range(17), 20, 25, 50, 100]  # the last ones divide `checkpoint_every`
