"""A loop over epochs: wherever it stops, it continues with the batches of an uninterrupted one."""

import contextlib
import itertools
import random
import signal
from functools import partial

import jax.numpy as jnp
import numpy as np
import pytest

import research
from research.errors import Preempted, UserError
from tests.run_folder.test_own_run import open_run, saved, train


def learn(run, batches_of, signals=(), history=None):
    """Trains a number that depends on the order of all batches, and on the numbers of `random`."""
    random.seed(0)
    total = run.restore_or(lambda: 0.0)
    for epoch in run:
        for batch in run.batches(batches_of(epoch)):
            total = total / 2 + float(batch) + random.random()
            run.record(total, loss=total)
            if run.step in signals:
                signal.raise_signal(signal.SIGTERM)
        total += 1
        run.record(total, validation_loss=total)
        if history is not None:
            history.append(float(batch))


def logged(folder):
    return research.step_table([folder])[["step", "epoch", "loss", "validation_loss"]].to_csv()


def test_a_shuffled_loop_resumes_within_an_epoch_and_at_its_end(tmp_path, capsys):
    def start(folder, epochs, signals=()):
        order = [0, 1, 2]
        history = []
        generator = np.random.default_rng(0)

        def shuffled(_):
            generator.shuffle(order)
            return (number + random.random() for number in order)

        with (
            contextlib.suppress(Preempted),
            open_run(folder, data=generator, epochs=epochs, log_every=1) as run,
        ):
            run.register(order=order, history=history)
            learn(run, shuffled, signals, history)
        return run.step, history, research.run_table(folder)["state"][0]

    whole = start(tmp_path / "whole", 3)
    ends = [start(tmp_path / "parts", 2, signals=(3, 5)) for _ in range(3)]
    assert [(step, state) for step, _, state in ends] == [
        (3, "stopped"),
        (5, "stopped"),
        (6, "finished"),
    ]
    assert start(tmp_path / "parts", 3) == whole and whole[0] == 9
    assert logged(tmp_path / "parts") == logged(tmp_path / "whole")
    assert "warning" not in "".join(capsys.readouterr())


@pytest.mark.ci_cases("epoch-signal", "epoch-crash")
@pytest.mark.parametrize("ending", ["signal", "crash"])
@pytest.mark.parametrize("place", ["epoch", "batch", "copy"])
def test_a_change_at_the_start_of_an_epoch_never_counts_twice(tmp_path, place, ending):
    step = research.jit(
        lambda w, x: w - 0.1 * research.grad(lambda w: ((w - x) ** 2).mean())(w), mesh={"data": 1}
    )

    def start(folder, stop=None):
        with open_run(tmp_path / folder, epochs=2, checkpoint_every=1) as run:
            w = run.restore_or(lambda: jnp.ones(2))
            for _ in run:
                w = {"epoch": w / 2, "copy": jnp.copy(w)}.get(place, w)
                for x in run.batches(np.arange(48.0).reshape(3, 8, 2)):
                    w = step(w / 2 if place == "batch" else w, x)
                    if ending == "crash" and run.step == stop:
                        raise KeyError
                    run.record(w)
                    if ending == "signal" and run.step == stop:
                        signal.raise_signal(signal.SIGTERM)
        return w

    with contextlib.suppress(KeyError, Preempted):
        start("parts", stop=4)
    if place == "epoch":
        with pytest.raises(UserError, match="changed it a second time"):
            start("parts")
    else:
        np.testing.assert_array_equal(start("parts"), start("whole"))


@pytest.mark.slow_cases("<lambda>1")
@pytest.mark.filterwarnings("ignore:.*fork")
@pytest.mark.parametrize(
    "options",
    [
        lambda torch: {"generator": torch.Generator().manual_seed(1)},
        lambda _: {"num_workers": 1, "persistent_workers": True},
    ],
)
def test_a_loader_of_pytorch_has_the_same_order_after_a_resume(options, tmp_path):
    torch = pytest.importorskip("torch")

    @contextlib.contextmanager
    def new_loaders():
        torch.manual_seed(0)
        create = partial(torch.utils.data.DataLoader, **options(torch))
        loaders = create(range(5), shuffle=True), create(range(1))
        yield loaders
        for loader in loaders:  # if the garbage collector ends the workers, it waits for seconds
            loader._iterator = None

    expected = []
    with new_loaders() as (loader, validation):
        for _ in range(3):
            expected += map(int, loader)
            list(validation)
    for _ in range(3):
        with (
            new_loaders() as (loader, validation),
            contextlib.suppress(Preempted),
            open_run(tmp_path, epochs=3) as run,
        ):
            run.restore_or(lambda: 0)
            run.register(seen=(seen := []))
            for _ in run:
                for batch in run.batches(loader):
                    seen.append(int(batch))
                    run.record(0)
                    if run.step in (5, 7):
                        signal.raise_signal(signal.SIGTERM)
                list(validation)
    assert seen == expected


@pytest.mark.parametrize("signals", [[], [2]])
def test_a_signal_that_breaks_the_loader_loses_no_step(signals, tmp_path):
    def dying(_):
        yield from (0, 1)
        signal.raise_signal(signal.SIGTERM)
        raise RuntimeError("a worker is killed")

    with pytest.raises(Preempted), open_run(tmp_path, epochs=1, log_every=1) as run:
        learn(run, dying, signals)
    assert saved(tmp_path) == [2]
    with open_run(tmp_path, epochs=1, log_every=1) as run:
        learn(run, lambda _: range(3))
    numbers = random.Random(0)
    totals = itertools.accumulate(range(3), lambda x, n: x / 2 + n + numbers.random(), initial=0)
    assert research.load(tmp_path).metrics["loss"].tolist() == list(totals)[1:]


def test_other_batches_after_a_resume_are_refused(tmp_path):
    with pytest.raises(Preempted), open_run(tmp_path, epochs=1) as run:
        learn(run, lambda _: [0, 1, 2], signals=[1])
    with pytest.raises(UserError, match="has 0 batches, but"), open_run(tmp_path, epochs=1) as run:
        learn(run, lambda _: [])
    with pytest.raises(UserError, match="has other batches"), open_run(tmp_path, epochs=1) as run:
        learn(run, lambda _: [0, 2, 1])


def test_an_early_stop_keeps_the_best_epoch_and_stays_stopped(tmp_path):
    ends = []
    for epochs in (9, 9, 10):
        with open_run(tmp_path, epochs=epochs, keep_checkpoints=1) as run:
            run.restore_or(lambda: 0)
            for epoch in run:
                for _ in run.batches(range(2)):
                    run.record(-1)
                run.record(epoch, validation_loss=epoch)
                if epoch > 0:
                    break
        ends.append(run.step)
    assert ends == [4, 4, 6] and saved(tmp_path) == [2, 4, 6]
    assert research.load(tmp_path, step="best").restore(0) == 0


def test_several_steps_of_an_epoch_may_add_an_evaluation(tmp_path):
    with open_run(tmp_path, epochs=1) as run:
        run.restore_or(lambda: 0)
        for _ in run:
            for batch in run.batches([3, 1, 2]):
                run.record(batch, loss=0.0)
                run.record(batch, validation_loss=batch)
    assert research.load(tmp_path).metrics["validation_loss"].tolist() == [3, 1, 2]
    assert research.load(tmp_path, step="best").restore(0) == 1


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (lambda run: None, "epoch 0 has recorded no step"),
        (lambda run: list(run.batches([1, 2])), "step 1 was not recorded"),
        (lambda run: [run.record(0), run.record(0)], "at most once more"),
        (lambda run: [run.record(0), *run.batches([1])], "before any `record`"),
    ],
)
def test_a_wrong_loop_is_told_so(body, message, tmp_path):
    with pytest.raises(UserError, match=message), open_run(tmp_path, epochs=2) as run:
        run.restore_or(lambda: 0)
        for _ in run:
            body(run)


@pytest.mark.parametrize("lengths", [{"steps": None}, {"steps": 1, "epochs": 1}])
def test_a_run_has_one_length(lengths, tmp_path):
    with pytest.raises(UserError, match="either `steps` or `epochs`"):
        train(tmp_path, **lengths)
