"""`open_run`: any state and any position come back, and a mistake leaves the folder whole."""

import contextlib
import itertools
import multiprocessing.connection
import os
import signal
import weakref
from functools import partial
from types import SimpleNamespace

import grain
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.training.train_state import TrainState

import research
from research.errors import Diverged, Preempted, UserError
from research.run_folder import recorder
from research.run_folder.own_loop import OwnLoop
from research.run_folder.own_position import OwnPosition
from research.run_folder.storage.arrays.stored_arrays import StoredArrays
from research.run_folder.storage.folder import LAUNCH_FINISHED, complete_steps
from research.run_folder.storage.logs.kept_steps import Criterion
from research.tools.cli.main import main

open_run = partial(research.open_run, tensorboard=False)


def train(folder, steps, create=lambda: {"w": np.zeros(2)}, step=lambda state: state, **options):
    with open_run(folder, steps, **options) as run:
        state = run.restore_or(create)
        for number in run:
            state = step(state)
            run.record(state, loss=number, **({"validation_loss": 0.5} if number == 2 else {}))
    return state


def saved(folder):
    return complete_steps(folder / "checkpoints")


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    train(folder := tmp_path_factory.mktemp("own") / "run", 12, tensorboard=True)
    return folder


def test_every_kind_of_leaf_comes_back_on_todays_mesh_without_a_second_copy(tmp_path, monkeypatch):
    created = []

    def create(value, devices):
        mesh = jax.sharding.Mesh(jax.devices()[:devices], "x")
        rows = np.arange(value, value + 8).astype(jnp.bfloat16)
        state = {
            "a/~/b": jax.device_put(rows, jax.NamedSharding(mesh, jax.P("x"))),
            "free": nnx.List([nnx.Param(jnp.asarray(rows))]),
            "weak": jnp.asarray(value / 2),
            "key": jax.random.key(value),
            "host": (value * 2**40, value / 3, value > 0, np.float32(value), np.full(2, value / 3)),
            "static": (len, "text", None, np.zeros(0)),
        }
        created.append(weakref.ref(state["a/~/b"]))
        return state

    def read(*arguments, read=StoredArrays.read):
        assert created[-1]() is None
        return read(*arguments)

    train(tmp_path, 1, partial(create, 0, devices=2), lambda _: create(5, devices=2))
    monkeypatch.setattr(StoredArrays, "read", read)
    found, expected = train(tmp_path, 1, partial(create, 0, devices=4)), create(5, devices=4)
    assert jax.tree.structure(found) == jax.tree.structure(expected)
    for leaf, like in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        assert type(leaf) is type(like) and repr(leaf) == repr(like)
        if isinstance(like, jax.Array):
            assert (leaf.sharding, leaf.committed) == (like.sharding, like.committed)


def test_a_step_may_donate_a_state_that_is_saved_or_logged(tmp_path):
    step = jax.jit(lambda x: x + 1, donate_argnums=0)
    for steps in (5, 6):
        with open_run(tmp_path, steps, log_every=1, checkpoint_every=3) as run:
            count = run.restore_or(lambda: 0)
            for _ in run:
                run.record(count := step(count), loss=count)
    assert research.step_table([tmp_path])["loss"].tolist() == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize("step", [100, lambda state: state["count"]])
def test_a_state_from_an_old_checkpoint_keeps_its_step(step, tmp_path):
    numbers = []
    for steps, fails in [(102, True), (102, False), (103, False)]:
        with contextlib.suppress(OSError), open_run(tmp_path, steps, log_every=1) as run:
            state = run.restore_or(lambda: {"count": jnp.int32(100)}, step)
            for number in run:
                numbers.append(number)
                run.record(state := {"count": state["count"] + 1}, loss=1.0)
                if fails:
                    raise OSError("before the first checkpoint")
    assert numbers == [100, 100, 101, 102] and state["count"] == 103
    assert saved(tmp_path) == [102, 103]
    assert research.load(tmp_path).metrics["step"].tolist() == [101, 102, 103]


def test_an_old_checkpoint_may_have_had_all_steps_but_no_more(tmp_path):
    for step, message in [(10, "has had 10 steps"), (-1, "whole number"), (1.5, "whole number")]:
        with pytest.raises(UserError, match=message), open_run(tmp_path / "run", 9) as run:
            run.restore_or(lambda: 0.5, step)
    with open_run(tmp_path / "finished", 9) as run:
        run.restore_or(lambda: 0.5, step=9)
        assert list(run) == []
    assert research.load(run.path, step=9).restore() == 0.5


class Stateful:
    def __init__(self, state=None):
        self.state = state

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


def test_a_position_keeps_its_types():
    arrays = [np.eye(2, dtype="uint8"), jax.random.key(3), np.ones(1, "f4,?"), np.zeros((0, 2))]
    state = {0: (b"\xff", None), "tuple": arrays, "large": 2**100}
    OwnPosition(restored := Stateful()).restore(OwnPosition(Stateful(state)).saved())
    assert repr(restored.state) == repr(state)
    with pytest.raises(UserError, match="each of 2 processes has saved its own position"):
        OwnPosition(restored).restore([1, 2])


def test_a_signal_saves_the_position_of_grain_and_ends_the_script(tmp_path):
    batches, seen = iter(grain.MapDataset.range(9)), []

    def step(state):
        seen.append(next(batches))
        if len(seen) == 2:
            signal.raise_signal(signal.SIGTERM)
        return state

    with pytest.raises(Preempted) as stopped:
        train(tmp_path, 4, step=step, data=batches)
    assert isinstance(stopped.value, SystemExit) and stopped.value.code == 75
    assert stopped.value.run == research.load(tmp_path)
    train(tmp_path, 4, step=step, data=(batches := iter(grain.MapDataset.range(9))))
    assert seen == [0, 1, 2, 3]


def test_ctrl_c_ends_a_script_without_a_traceback(tmp_path):
    def step(state):
        signal.raise_signal(signal.SIGINT)
        return state

    with pytest.raises(KeyboardInterrupt) as stopped:
        train(tmp_path, 2, step=step)
    assert isinstance(stopped.value, SystemExit) and stopped.value.code == 130


def test_a_run_saves_by_time_and_a_rewind_lets_its_launch_start_again(tmp_path):
    train(tmp_path, 2, checkpoint_every=0, checkpoint_minutes=1e-9)
    (tmp_path / LAUNCH_FINISHED).touch()
    research.rewind(tmp_path, step=1)
    assert saved(tmp_path) == [1] and not (tmp_path / LAUNCH_FINISHED).exists()


def test_tables_plots_and_pages_read_the_folder(finished):
    [row] = research.run_table(finished).to_dict("records")
    assert (row["state"], row["loss"], row["validation_loss"]) == ("finished", 11, 0.5)
    assert research.load(finished).metrics["step"].tolist() == [1, 3, 10, 12]
    assert research.plot_runs(finished, "loss").axes[0].lines[0].get_ydata()[-1] == 11
    assert "run · finished" in (finished / "index.html").read_text()
    assert any(finished.glob("tensorboard/events.*"))


@pytest.mark.parametrize(
    "command",
    ["resume", "branch --run.steps 20", "evaluate", "sample", "export --to unused"],
)
def test_other_commands_say_what_they_lack(command, finished, mistake):
    name, *options = command.split()
    assert "is the run of your own loop" in mistake(name, finished, *options)


@pytest.mark.parametrize(
    ("state", "message"),
    [
        ({"w": np.zeros(3)}, r"state.w has shape \(2,\) in the checkpoint and has shape \(3,\)"),
        ({"w": np.zeros(2), "b": 1.0}, "state.b is missing in the checkpoint"),
        ({"w": Stateful()}, "state.w is a Stateful"),
        ({"w": np.zeros(2, "float32")}, "state.w is float64 in checkpoint 12, and float32 in"),
        ({"w": jnp.zeros(2, int)}, "would lose digits: create it as float64"),
        (None, "has no array"),
    ],
)
def test_another_state_is_refused_and_the_folder_stays_whole(state, message, finished):
    def files():
        return {path: path.read_bytes() for path in finished.rglob("*") if path.is_file()}

    before = files()
    with pytest.raises(UserError, match=message):
        train(finished, 20, lambda: state)
    assert files() == before


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"step": lambda state: state | {"v": 1}}, "state.v is new"),
        ({"create": lambda: np.arange(2), "step": np.sqrt}, r"from int64\[2\] to float64"),
        ({"create": {"w": 1}}, "needs a function"),
        ({"data": iter([])}, "cannot save its position"),
        ({"data": Stateful({1})}, "has a set"),
        ({"log_every": 0}, "^log_every must be"),
    ],
)
def test_a_mistake_shows_by_the_first_step(options, message, tmp_path):
    with pytest.raises(UserError, match=message):
        train(tmp_path, 10**9, checkpoint_every=0, **options)


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (lambda run: None, "step 1 was not recorded"),
        (lambda run: [run.record(0), run.record(0)], "once in each turn"),
        (lambda run: run.record(0, loss=np.ones(2, complex)), "complex128.2.: give a real number"),
        (lambda run: run.record(0, loss=np.ones(0)), "give a real number"),
        (lambda run: run.record(0, key=jax.random.key(0)), "give a real number"),
        (lambda run: run.record(0, step=1, loop_step=2), "logged as `loop_step`"),
        (lambda run: train(run.path, 9), "is in use by process"),
    ],
)
def test_a_wrong_loop_is_told_so(body, message, tmp_path):
    with pytest.raises(UserError, match=message), open_run(tmp_path, 9) as run:
        run.restore_or(lambda: 0)
        for _ in run:
            body(run)
    assert not saved(tmp_path)


def test_a_script_may_record_its_dict_of_metrics_as_it_is(tmp_path):
    reward = np.zeros(1)
    with open_run(tmp_path, 2, log_every=1) as run:
        run.restore_or(lambda: 0)
        for number in run:
            reward[0] = number + 5
            loss = jnp.full(1, 0.5) if number else None
            run.record(0, step=number, reward=reward, train={"loss": loss, "seconds": 7})
    expected = {
        "step": [1, 2],
        "loop_step": [0, 1],
        "reward": [5, 6],
        "train/loss": [np.nan, 0.5],
        "train/seconds": [7, 7],
    }
    metrics = research.load(tmp_path).metrics
    np.testing.assert_equal({name: np.asarray(metrics[name]) for name in expected}, expected)


def test_an_array_is_logged_as_its_mean_and_its_entries(tmp_path, capsys):
    with open_run(tmp_path, 3, log_every=1) as run:
        run.restore_or(lambda: 0)
        for number in run:
            of_seeds = jnp.array([[3, 5], [1, 2], [0, 9]], jnp.bfloat16)[number]
            run.record(number, validation_loss=of_seeds, grid=np.eye(2), rows=np.arange(101))
    metrics = research.load(tmp_path).metrics
    assert metrics["validation_loss"].tolist() == [4, 1.5, 4.5]
    assert metrics["validation_loss/1"].tolist() == [5, 2, 9]
    assert (metrics["grid"][0], metrics["grid/0/1"][0], metrics["grid/1/1"][0]) == (0.5, 0, 1)
    assert metrics["rows"][0] == 50 and "rows/0" not in metrics
    assert capsys.readouterr().err.count("only their mean is logged") == 1
    assert research.load(tmp_path, step="best").restore(0) == 1


def test_a_caught_error_saves_neither_half_a_step_nor_a_diverged_one(tmp_path):
    with pytest.raises(UserError, match="within step 1"), open_run(tmp_path, 9) as run:
        state = run.restore_or(lambda: np.zeros(2))
        for _ in run:
            state[0] = 1
            break
    with pytest.raises(Diverged, match="loss is nan at step 1"), open_run(tmp_path, 9) as run:
        state = run.restore_or(lambda: np.zeros(2))
        with contextlib.suppress(Diverged):
            for number in run:
                run.record(state, loss=number or np.nan)
    assert not saved(tmp_path)
    assert research.run_table(tmp_path)["state"].tolist() == ["diverged"]


def test_a_step_that_took_its_batch_before_a_break_is_refused_at_the_resume(tmp_path):
    with open_run(tmp_path, 9, data=(data := np.random.default_rng(0))) as run:
        run.restore_or(lambda: 0)
        for number in run:
            data.random()
            if number == 2:
                break
            run.record(number)
    assert saved(tmp_path) == [2]
    with pytest.raises(UserError, match="step 3 was left by `break`.*changed-examples"):
        train(tmp_path, 9, lambda: 0, data=data)


def test_a_part_of_any_kept_step_is_read_and_the_folder_stays_as_it_is(tmp_path):
    def files():
        return {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}

    def create():
        return {"w": jnp.zeros(2)}, np.zeros(3)

    train(tmp_path, 4, create, partial(jax.tree.map, lambda x: x + 1), keep_every=1)
    before = files()
    weights, _ = research.load(tmp_path, step=1).restore((jax.eval_shape(create)[0], None))
    assert weights["w"].tolist() == [1, 1]
    assert research.load(tmp_path).restore(create())[1].tolist() == [4, 4, 4]
    with pytest.raises(UserError, match=r"state\.w is missing in the checkpoint"):
        research.load(tmp_path).restore(weights)
    assert research.load(tmp_path, step="best").restore(create())[1].tolist() == [3, 3, 3]
    assert files() == before


def test_a_state_is_read_without_a_template(tmp_path):
    def create():
        on_mesh = jax.NamedSharding(jax.sharding.Mesh(jax.devices(), "data"), jax.P("data"))
        weights = {"mlp/~/linear.0": {7: jax.device_put(jnp.arange(8.0), on_mesh)}}
        trained = TrainState.create(apply_fn=jnp.dot, params=weights, tx=optax.sgd(1, momentum=1))
        others = ["warmup", jnp.sin, None, np.zeros((0, 2)), jax.random.key(3, impl="rbg")]
        return trained, nnx.Linear(1, 1, rngs=nnx.Rngs(0)), others, {"best": 0, "x": jnp.ones(2)}

    def step(state):
        return *state[:3], {"best": 0.5, "x": jnp.ones(2, jnp.bfloat16)}

    _, module, *_ = train(tmp_path, 1, create, step)
    trained, layer, others, changed = research.load(tmp_path).restore()
    np.testing.assert_equal(
        trained,
        {
            "step": 0,
            "params": {"mlp/~/linear.0": {7: np.arange(8)}},
            "opt_state": ({"trace": {"mlp/~/linear.0": {7: np.zeros(8)}}}, {}),
        },
    )
    assert type(trained["step"]) is int and type(layer["kernel"]) is np.ndarray
    assert layer["kernel"] == module.kernel[...]
    assert others[:3] == ["warmup", None, None] and others[3].shape == (0, 2)
    assert others[4] == jax.random.key(3, impl="rbg")
    assert changed["best"] == 0.5 and changed["x"].dtype == jnp.bfloat16


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        (({"a": [1, 2], "b": {3: 4}}, 5), [{"a": [1, 2], "b": {"3": 4}}, 5]),
        ({"a": 1, "a.b": 2}, {"state.a": 1, "state.a.b": 2}),
        (1, 1),
    ],
)
def test_a_checkpoint_without_an_outline_is_nested_by_its_names(
    state, expected, tmp_path, monkeypatch
):
    monkeypatch.setattr(OwnLoop, "_beside_arrays", lambda loop: "")  # as in the first releases
    train(tmp_path, 1, lambda: state)
    assert research.load(tmp_path).restore() == expected


def test_steps_that_are_read_together_keep_their_own_speed(tmp_path, monkeypatch):
    clock = SimpleNamespace(now=0.0, perf_counter=lambda: clock.now)
    monkeypatch.setattr(recorder, "time", clock)

    def step(state):
        clock.now += 0.25
        return state

    train(tmp_path, 6, step=step, log_every=1, checkpoint_every=4)
    assert research.load(tmp_path).metrics["steps_per_second"].tolist() == [4] * 6


def test_tables_and_plots_name_the_runs_by_their_folders(tmp_path, capsys):
    train(tmp_path / "short", 3)
    train(tmp_path / "long", 4)
    _, labels = research.plot_runs(tmp_path, "loss").axes[0].get_legend_handles_labels()
    assert sorted(labels) == ["long", "short"]
    assert main(["runs", str(tmp_path)]) == 0
    assert "None" not in capsys.readouterr().out


@pytest.mark.parametrize(
    ("name", "keep_best", "sign"), [("validation_loss", "auto", 1), ("reward", "max:reward", -1)]
)
def test_the_best_step_is_kept_across_a_resume(name, keep_best, sign, tmp_path):
    for steps in (3, 6):
        with open_run(tmp_path, steps, keep_best=keep_best, keep_checkpoints=1) as run:
            run.restore_or(lambda: 0)
            for number in run:
                run.record(number + 1, **{name: sign * [3, 1, 4, 2, np.nan, 5][number]})
    assert saved(tmp_path) == [2, 3, 6]  # step 3 was the final one
    assert research.load(tmp_path, step="best").restore(0) == 2


def test_the_usual_names_of_metrics_have_a_direction():
    signs = {"val_acc": -1, "Loss/test": 1, "eval/return_mean": -1, "valid_ppl": 1, "min:acc": 1}
    assert {name: Criterion.of_own_loop(name).sign for name in signs} == signs
    for name in ("loss_scale", "val", "score"):
        with pytest.raises(UserError, match="low or high"):
            Criterion.of_own_loop(name)


def test_a_loop_over_epochs_is_shown_without_a_validation_loss_or_a_number_of_steps(tmp_path):
    with open_run(tmp_path, epochs=1, keep_best="val_acc") as run:
        run.restore_or(lambda: 0)
        for _ in run:
            run.record(0, loss=2.0, val_acc=0.5)
    loaded = research.load(tmp_path)
    assert loaded.plot().axes[0].lines[0].get_ydata().tolist() == [0.5]
    assert "finished at step 1, after" in loaded._repr_mimebundle_()["text/plain"]


def test_runs_are_compared_and_tuned_by_their_own_metric(tmp_path):
    accuracies = {(0.1, 0): [0.5, 0.6], (0.2, 0): [0.9, 0.1], (0.2, 1): [0.7, 0.2]}
    for (rate, seed), values in accuracies.items():
        folder = tmp_path / f"{rate}-{seed}"
        config = {"rate": rate, "seed": seed, "output_dir": folder}
        with open_run(folder, 2, config=config, keep_best="val_acc") as run:
            run.restore_or(lambda: 0)
            for number in run:
                run.record(0, loss=rate, val_acc=values[number])
    table = research.run_table(tmp_path)[["val_acc", "best_step"]]
    assert table.values.tolist() == [[0.6, 2], [0.9, 1], [0.7, 1]]
    assert research.compare_runs(tmp_path).to_pandas()["val_acc"].tolist() == [0.8, 0.6]
    for at, rate in [("best", 0.2), ("last", 0.1)]:
        [row] = research.compare_runs(tmp_path, ["loss"], at=at, best="rate").to_pandas()["loss"]
        assert row == rate
    [line] = research.plot_runs(tmp_path, over="rate").axes[0].lines[:1]
    assert line.get_ydata().tolist() == [0.6, 0.8]


def test_runs_without_an_evaluation_are_compared_by_their_last_loss(tmp_path):
    train(tmp_path / "a", 2)
    train(tmp_path / "b", 1)
    table = research.compare_runs(tmp_path).to_pandas()
    assert table[["group", "loss"]].values.tolist() == [["b", 0], ["a", 1]]


def test_a_metric_for_the_best_step_may_come_late_but_must_come(tmp_path):
    def record(name, steps):
        with open_run(tmp_path / f"{name}{steps}", steps, keep_best=name) as run:
            run.restore_or(lambda: 0)
            for step in run:
                seen.append(step)
                run.record(0, val_accuracy=0.5, val_loss=1.0 if len(seen) == 3 else None)

    for name, num_steps in (("val_acc", 1), ("val_loss", 2)):  # a typo ends the run at once
        seen = []
        with pytest.raises(UserError, match=f"no step has recorded {name}"):
            record(name, 2)
        assert len(seen) == num_steps
    assert research.load(tmp_path / "val_loss2", step=2).restore() == 0
    seen = []
    record("val_loss", 3)


def test_an_evaluation_whose_best_step_is_not_kept_is_reported(tmp_path, capsys):
    with open_run(tmp_path, 1) as run:
        run.restore_or(lambda: 0)
        for _ in run:
            run.record(0, val_acc=0.5)
    assert "such as val_acc as `keep_best`" in capsys.readouterr().err


def test_a_loop_can_ask_for_a_save_before_or_after_its_record(tmp_path):
    with open_run(tmp_path, 5, keep_checkpoints=9) as run:
        run.restore_or(lambda: 0)
        for number in run:
            if number == 0:
                run.save()
            run.record(number + 1)
            if number == 2:
                run.save()
    assert saved(tmp_path) == [1, 3, 5]


@pytest.mark.parametrize("has_signal", [False, True])
def test_an_early_stop_stays_stopped_until_the_length_changes(has_signal, tmp_path):
    ends = []
    for steps in (9, 9, 10):
        with contextlib.suppress(Preempted), open_run(tmp_path, steps) as run:
            run.restore_or(lambda: 0)
            for number in run:
                if has_signal:
                    signal.raise_signal(signal.SIGTERM)
                run.record(number)
                break
        ends.append(run.step)
    assert ends == [1, 1, 2]


@pytest.mark.parametrize("records_before", [0, 1, 2])
def test_a_signal_saves_two_open_runs(records_before, tmp_path):
    folders = tmp_path / "a", tmp_path / "b"
    with pytest.raises(Preempted), open_run(folders[0], 9) as a, open_run(folders[1], 9) as b:
        counts = [run.restore_or(lambda: np.zeros(())) for run in (a, b)]
        for number, _ in zip(a, b, strict=True):
            for position, run in enumerate([a, b, None]):
                if number == 1 and position == records_before:
                    signal.raise_signal(signal.SIGTERM)
                if run:
                    counts[position] += 1
                    run.record(counts[position])
    steps = 3 if records_before == 2 else 2
    for folder in folders:
        assert saved(folder) == [steps] and research.load(folder).restore(0.0) == steps
    assert research.run_table(tmp_path)["state"].tolist() == ["stopped"] * 2


def test_the_handlers_of_two_runs_end_with_the_last_one(tmp_path):
    handler = signal.getsignal(signal.SIGTERM)
    with open_run(tmp_path / "a", 0) as first, open_run(tmp_path / "b", 0) as second:
        for run in (first, second):
            run.restore_or(lambda: 0)
        assert not list(first) and signal.getsignal(signal.SIGTERM) is not handler
    assert signal.getsignal(signal.SIGTERM) is handler


@pytest.mark.filterwarnings("ignore:.*fork")
@pytest.mark.parametrize("is_fetching", [False, True])
@pytest.mark.parametrize("start", ["fork", "forkserver"])
def test_a_signal_that_kills_the_workers_of_a_loader_loses_no_step(is_fetching, start, tmp_path):
    torch = pytest.importorskip("torch")
    loader = torch.utils.data.DataLoader(range(99), num_workers=1, multiprocessing_context=start)
    batches = iter(loader)

    def step(count):
        if count == 2:
            [worker] = batches._workers
            signal.raise_signal(signal.SIGTERM)
            worker.kill()
            multiprocessing.connection.wait([worker.sentinel])
            if is_fetching:
                os.write(batches._data_queue._writer.fileno(), b"\0")  # a batch was half written
                list(batches)
        return count + 1

    with pytest.raises(Preempted):
        train(tmp_path, 9, lambda: 0, step)
    assert saved(tmp_path) == [2 if is_fetching else 3]


def test_hyperparameters_reach_tables_and_plots_and_a_change_is_named(tmp_path):
    def config(rate, seed):
        optimizer = {"rate": rate, "schedule": lambda: 0}
        return SimpleNamespace(seed=seed, optimizer=optimizer, type=1, hf_token="hf_123")

    for name, rate, seed in [("a", 0.1, 1), ("b", 0.1, 2), ("c", 0.2, 1)]:
        train(tmp_path / name, 1, config=config(rate, seed))
    table = research.run_table(tmp_path)[["group", "seed", "config.optimizer.rate"]]
    assert table.values.tolist() == [["a", 1, 0.1], ["a", 2, 0.1], ["c", 1, 0.2]]
    _, labels = research.plot_runs(tmp_path, "loss").axes[0].get_legend_handles_labels()
    assert "0.1" in labels[0] and "0.2" in labels[1]
    assert "hf_123" not in (tmp_path / "a/config.json").read_text()
    for steps in (1, 2):  # also if the run is finished
        with pytest.raises(UserError, match=r"`config` has optimizer.rate=0.3 \(was 0.1\), but"):
            train(tmp_path / "a", steps, config=config(0.3, 1))
    train(tmp_path / "a", 2, config=config(0.3, 1), accept="changed-training")
    [history] = research.run_table(tmp_path / "a")["history"]
    assert "config.optimizer.rate 0.1" in history and "until step 1" in history


def test_data_that_refuse_their_own_position_begin_no_run(tmp_path):
    class Picky(Stateful):
        def load_state_dict(self, state):
            self.state = state.index

    with pytest.raises(UserError, match="refuses its own position"):
        train(tmp_path / "run", 1, data=Picky({}))
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize("ahead", [0, 2])
def test_a_prefetcher_around_the_data_is_refused_at_a_resume(ahead, tmp_path):
    def start(steps):
        data = iter(grain.MapDataset.range(99).batch(3))
        batches = prefetch_to_host(data, ahead)
        train(tmp_path, steps, step=lambda _: next(batches), create=lambda: np.arange(3), data=data)

    start(2)
    with pytest.raises(UserError, match="2 steps ahead") if ahead else contextlib.nullcontext():
        start(3)
    if ahead:  # as the refusal advises
        train(tmp_path, 3, create=lambda: np.arange(3))


def prefetch_to_host(batches, ahead):
    queue = []
    for batch in batches:
        queue.append(batch)
        if len(queue) > ahead:
            yield queue.pop(0)


class Wrapper:
    def __init__(self, stream):
        self.stream = stream

    def state_dict(self):
        return {"stream": self.stream.state_dict()}

    def load_state_dict(self, state):
        self.stream.load_state_dict(state["stream"])


@pytest.mark.parametrize("first_steps", [2, 3])  # within a pass, and at its end
@pytest.mark.parametrize("before_loop", ["nothing", "peeks", "prefetches"])
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_later_passes_of_a_resumed_stream_begin_at_its_start(
    tmp_path, first_steps, before_loop, is_wrapped
):
    datasets = pytest.importorskip("datasets")
    seen = []
    for steps in (first_steps, 9):
        stream = datasets.Dataset.from_dict({"x": range(3)}).to_iterable_dataset()
        examples = (example["x"] for _ in range(9) for example in stream)
        data = Wrapper(stream) if is_wrapped else stream
        with research.open_run(tmp_path, steps, data, tensorboard=False) as run:
            run.restore_or(lambda: 0)
            if before_loop == "peeks":
                next(iter(stream), None)
            if before_loop == "prefetches" and run.step == 2:
                examples = itertools.chain([next(examples)], examples)
            for _ in run:
                seen.append(next(examples))
                run.record(0)
    assert seen == [0, 1, 2] * 3


def test_a_shuffled_stream_of_hugging_face_is_refused_at_a_resume():
    datasets = pytest.importorskip("datasets")
    stream = datasets.Dataset.from_dict({"x": range(4)}).to_iterable_dataset()
    OwnPosition(stream.map(dict)).check_resume(is_verified=False)
    with pytest.raises(UserError, match="lacks its buffer"):
        OwnPosition(stream.shuffle(seed=0).map(dict)).check_resume(is_verified=False)
    with pytest.raises(UserError, match="finds the position: leave `data` out"):
        train("unused", None, data=stream, epochs=1)
