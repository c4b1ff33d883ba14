"""A resume that repeats or skips batches or keys is refused, and only such a resume."""

import contextlib
import itertools
import signal

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import research
from research.base.step_calls import StepCall, announce_step
from research.errors import Preempted, UserError
from research.run_folder.resuming import same_examples
from tests.run_folder.test_own_run import open_run, prefetch_to_host

KEY = jax.random.key(0)


def batch(number):
    return np.random.default_rng(number).random((8, 4), np.float32)


def step(*arguments, **named):
    """Does what a compiled step does before it runs."""
    mesh = jax.make_mesh((1,), ("data",))
    lower = jax.jit(lambda *_, **__: 0).lower
    announce_step(StepCall(step, arguments, named, step, lower, mesh, None))


def resume(folder, arguments_of, lengths, **options):
    """Runs a script once for each length. `arguments_of` gets the step's number in the run, and
    its number since the script has started."""
    for steps in lengths:
        with open_run(folder, steps, **options) as run:
            run.restore_or(lambda: 0)
            for since_start, number in enumerate(run):
                step(*arguments_of(number, since_start))
                run.record(0)


def test_a_sharded_step_that_gets_its_first_key_again_is_refused(tmp_path):
    def loss(weights, x, key):
        return jnp.mean((x @ weights - jax.random.normal(key, x.shape)) ** 2)

    sharded = research.shard(loss, jnp.eye(4), batch(0), KEY, mesh={"data": 2})

    @sharded.jit(donate_argnums=0)
    def update(weights, x, key):
        return weights - sharded.value_and_grad(weights, x, key)[1]

    def train(steps):
        key = KEY
        with open_run(tmp_path, steps) as run:
            weights = run.restore_or(lambda: sharded.place(jnp.eye(4)))
            for number in run:
                key, step_key = jax.random.split(key)
                weights = update(weights, batch(number), key=step_key)
                run.record(weights)

    train(2)
    with pytest.raises(UserError, match="step 3 gets the same argument key of `update`.*fold_in"):
        train(4)


@pytest.mark.parametrize(
    ("forgotten", "fix"),
    [
        (lambda since_start: {"x": batch(since_start), "y": batch(since_start)}, "`data`"),
        (lambda since_start: jnp.asarray(batch(since_start), jnp.bfloat16), "`data`"),
        (jax.random.PRNGKey, "fold_in"),
    ],
    ids=["batch on the host", "batch on a device", "raw key"],
)
def test_a_forgetful_script_is_refused_unless_that_is_accepted(forgotten, fix, tmp_path):
    def arguments_of(_, since_start):
        return [forgotten(since_start), KEY]

    with pytest.raises(UserError, match=fix):
        resume(tmp_path, arguments_of, lengths=(2, 4))
    resume(tmp_path, arguments_of, lengths=[4], accept="changed-examples")


RIGHT_SCRIPTS = {
    "a full batch and a key that the step folds": lambda number: [batch(0), KEY, number],
    "a flag and a mask that return": lambda number: [
        np.array(number % 40),
        np.eye(9) * (number % 40),
    ],
    "a few batches in turn": lambda number: [batch(number % 4)],
    "a long cycle": lambda number: [batch(number % 70)],
    "a short batch after the resume": lambda number: [batch(number)[: 3 if number == 140 else 8]],
    "fresh batches": lambda number: [batch(None)],
}


@pytest.mark.parametrize("script", RIGHT_SCRIPTS)
def test_a_right_script_resumes(script, tmp_path):
    resume(tmp_path, lambda number, _: RIGHT_SCRIPTS[script](number), lengths=(140, 142))


def test_a_cycle_that_starts_over_is_refused(tmp_path):
    with pytest.raises(UserError, match="step 8 gets the same argument 0 of `step` as step 1"):
        resume(tmp_path, lambda _, since_start: [batch(since_start % 3)], lengths=(7, 9))


def test_restored_data_may_begin_again(tmp_path):
    resume(tmp_path, lambda number, _: [batch(number % 3)], (3, 4), data=np.random.default_rng(0))


def killed_after_checkpoint(folder, batches, **options):
    """Runs a script that is killed in step 4, after its checkpoint of step 2."""
    with (
        contextlib.suppress(ConnectionError),
        open_run(folder, 9, checkpoint_every=2, **options) as run,
    ):
        run.restore_or(lambda: 0)
        for number in run:
            step(batches(number))
            if number == 3:
                raise ConnectionError
            run.record(0)


def test_the_next_batch_shows_a_first_return_to_be_right(tmp_path):
    for _ in range(2):
        killed_after_checkpoint(tmp_path, lambda number: batch(number % 2))


@pytest.mark.parametrize("stop", [2, 3], ids=["within the first pass", "at its end"])
@pytest.mark.parametrize("is_forgetful", [False, True])
def test_a_signal_notes_whether_the_data_begin_again(stop, is_forgetful, tmp_path):
    trained = []

    def start():
        with open_run(tmp_path, 5) as run:
            run.restore_or(lambda: 0)
            for since_start, number in enumerate(run):
                index = (since_start if is_forgetful else number) % 3
                step(batch(index))
                if number + 1 == stop:
                    signal.raise_signal(signal.SIGTERM)
                run.record(0)
                trained.append(index)

    with pytest.raises(Preempted):
        start()
    if is_forgetful and stop == 2:
        with pytest.raises(UserError, match="as step 1"):
            start()
    else:
        start()
        assert trained == [0, 1, 2, 0, 1]


@pytest.mark.parametrize(
    ("epoch_of", "is_fresh"),
    [
        (lambda generator: list(generator.random((4, 16, 5))), True),
        (lambda generator: generator.integers(64, size=(4, 16)), True),
        (lambda generator: generator.permutation(64).reshape(4, 16), False),
        (lambda generator: generator.permutation(np.arange(320).reshape(4, 16, 5)), False),
    ],
    ids=["rollouts", "samples of a data set", "another order", "another order of the batches"],
)
def test_an_epoch_with_a_length_may_be_fresh_but_not_in_another_order(epoch_of, is_fresh, tmp_path):
    def start(seed):
        with open_run(tmp_path, epochs=1) as run:
            run.restore_or(lambda: 0)
            for _ in run:
                for _ in run.batches(epoch_of(np.random.default_rng(seed))):
                    if run.step == 1:
                        signal.raise_signal(signal.SIGTERM)
                    run.record(0)
        return run.step

    with pytest.raises(Preempted):
        start(0)
    with contextlib.nullcontext() if is_fresh else pytest.raises(UserError, match="other batches"):
        assert start(1) == 4


def test_the_next_batch_shows_a_prefetcher_around_a_generator(tmp_path):
    def start():
        generator = np.random.default_rng(0)
        batches = prefetch_to_host((generator.random((8, 4)) for _ in range(9)), ahead=2)
        killed_after_checkpoint(tmp_path, lambda _: next(batches), data=generator)

    start()
    with pytest.raises(UserError, match="step 3 gets another batch than before"):
        start()


@pytest.mark.parametrize("has_other_devices", [False, True])
def test_another_batch_size_is_refused_unless_it_may_follow_the_devices(
    has_other_devices, tmp_path, monkeypatch
):
    resume(tmp_path, lambda number, _: [batch(number)], [2])
    if has_other_devices:
        monkeypatch.setattr(jax, "device_count", lambda: 99)
    refusal = pytest.raises(UserError, match="has 4 examples after step 2, but had 8")
    with contextlib.nullcontext() if has_other_devices else refusal:
        resume(tmp_path, lambda number, _: [batch(number)[:4]], [4])


@pytest.mark.parametrize("is_fresh", [False, True])
def test_an_epoch_may_have_fresh_batches_but_not_those_of_the_first_one(is_fresh, tmp_path):
    def start():
        generator = np.random.default_rng(None if is_fresh else 0)
        with open_run(tmp_path, epochs=2, checkpoint_every=4) as run:
            run.restore_or(lambda: 0)
            for _ in run:
                for _ in run.batches(generator.random(8) for _ in range(3)):
                    if run.step == 5:
                        raise ConnectionError
                    run.record(0)

    with pytest.raises(ConnectionError):
        start()
    with pytest.raises(ConnectionError if is_fresh else UserError):
        start()


def test_a_step_may_be_called_inside_of_a_users_jit(tmp_path):
    with open_run(tmp_path, 1) as run:
        run.restore_or(lambda: 0)
        for _ in run:
            jax.jit(lambda x: step(x, KEY))(batch(0))
            run.record(0)


def test_a_constant_may_return_after_a_single_step(tmp_path):
    resume(tmp_path, lambda *_: [batch(0), KEY], lengths=(1, 2))


@pytest.mark.parametrize("forgets_key", [False, True])
def test_an_epoch_may_repeat_its_batches_but_not_its_keys(forgets_key, tmp_path):
    def start(epochs):
        seeds = itertools.count()
        with open_run(tmp_path, epochs=epochs) as run:
            run.restore_or(lambda: 0)
            for _ in run:
                for x in run.batches(map(batch, range(3))):
                    step(x, jax.random.key(next(seeds) if forgets_key else run.step))
                    run.record(0)

    start(1)
    with pytest.raises(UserError, match="argument 1") if forgets_key else contextlib.nullcontext():
        start(2)


def test_most_steps_read_no_argument_and_none_reads_the_state(tmp_path, monkeypatch):
    reads = []
    mark_of = same_examples.mark_of
    weights = batch(0)
    with open_run(tmp_path, 200) as run:
        run.restore_or(lambda: weights)

        def read(array):
            assert array is not weights
            reads.append(run.step)
            return mark_of(array)

        monkeypatch.setattr(same_examples, "mark_of", read)
        for number in run:
            step(weights, batch(number))
            run.record(weights)
    assert reads == [*range(65), 128, 192]
