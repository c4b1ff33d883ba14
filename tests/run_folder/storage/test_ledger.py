"""A later start deletes no best, periodic or final checkpoint, and none from before a change."""

import json
import shutil

import numpy as np
import pytest

import research
from research.errors import RunError, UserError
from research.run_folder.storage import digests
from research.run_folder.storage.folder import complete_steps
from research.run_folder.storage.ledger import LEDGER, Entry, Ledger, Reason, Score


class Crash(Exception):
    pass


def train(folder, steps, crashes_at=None, **options):
    """`val_acc` is best at step 2, and `val_f1` at the last step."""
    options = {"checkpoint_every": 1, "keep_checkpoints": 1, "keep_best": "val_acc"} | options
    with research.open_run(folder, steps, tensorboard=False, **options) as run:
        count = run.restore_or(lambda: np.zeros(()))
        for number in run:
            if number == crashes_at:
                raise Crash
            count = count + 1
            run.record(count, val_acc=-abs(count - 2), val_f1=count)


def saved(folder):
    return complete_steps(folder / "checkpoints")


def reasons(folder):
    entries = json.loads((folder / LEDGER).read_text())["checkpoints"]
    return {(entry["step"], entry["reason"]) for entry in entries}


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    train(folder := tmp_path_factory.mktemp("ledger") / "run", 5, keep_every=3)
    return folder


@pytest.fixture
def run(finished, tmp_path):
    return shutil.copytree(finished, tmp_path / "run")


def test_the_ledger_says_why_each_checkpoint_is_kept(finished):
    assert saved(finished) == [2, 3, 5]
    assert reasons(finished) == {(2, "best"), (3, "periodic"), (5, "final"), (5, "newest")}


@pytest.mark.parametrize("keep_best", ["val_acc", "val_f1", None])
@pytest.mark.parametrize("lost", [(), ("metrics.jsonl",), (LEDGER,), ("metrics.jsonl", LEDGER)])
def test_a_later_start_keeps_every_promise(run, keep_best, lost):
    """A folder without a ledger is that of an earlier release."""
    for name in lost:
        (run / name).unlink()
    train(run, 7, keep_best=keep_best)
    # Without log and ledger, nothing has the old scores, so step 6 is a best one too.
    expected = [2, 3, 5, 6, 7] if keep_best == "val_acc" and len(lost) == 2 else [2, 3, 5, 7]
    assert saved(run) == sorted({step for step, _ in reasons(run)}) == expected
    if keep_best == "val_acc" and len(lost) < 2:
        assert research.load(run, step="best").restore() == 2


def test_the_checkpoint_before_a_change_stays(tmp_path):
    with pytest.raises(Crash):
        train(tmp_path, 4, crashes_at=2, keep_best=None, config={"rate": 1})
    with pytest.raises(Crash):
        train(tmp_path, 5, crashes_at=3, keep_best=None, config={"rate": 1})
    train(tmp_path, 5, keep_best=None, config={"rate": 2}, accept="changed-training")
    assert reasons(tmp_path) == {(3, "before a change"), (5, "final"), (5, "newest")}
    assert saved(tmp_path) == [3, 5]


def test_a_best_step_goes_only_when_a_better_one_is_complete():
    ledger = Ledger(newest=1)
    for step, loss in ((2, 0.5), (4, 0.25)):
        ledger.add(Entry(step, Reason.BEST, Score("loss", 1, "examples", loss)))
    assert ledger.kept([2, 3]) == {2, 3} and ledger.kept([2, 4, 5]) == {4, 5}
    ledger.forget_after(3)  # a kill came before step 4 was saved, and it is trained again
    assert ledger.kept([2, 4, 5]) == {2, 5}


@pytest.mark.parametrize(("old", "new"), [("]", ""), ('"step": 2', '"step": "x"'), ("-0.0", "NaN")])
def test_a_damaged_ledger_deletes_nothing(run, old, new):
    (run / LEDGER).write_text((run / LEDGER).read_text().replace(old, new))
    with pytest.raises(UserError, match="checkpoints.json .* or delete it"):
        train(run, 7)
    assert saved(run) == [2, 3, 5]


@pytest.mark.parametrize(("room", "expected"), [(3, [2, 5, 6]), (2, [1, 2])])
def test_a_full_disk_loses_only_what_the_save_would_replace(tmp_path, monkeypatch, room, expected):
    def usage(path, real=shutil.disk_usage):
        return real(path)._replace(free=0) if len(saved(tmp_path)) >= room else real(path)

    monkeypatch.setattr(shutil, "disk_usage", usage)
    if room == 3:
        train(tmp_path, 6, keep_checkpoints=2)
    else:  # the next save replaces none
        with pytest.raises(RunError, match="no space left .* start the script again"):
            train(tmp_path, 6, keep_checkpoints=3)
    assert saved(tmp_path) == expected


def test_a_name_with_a_backslash_is_refused_before_the_first_step(tmp_path):
    with pytest.raises(UserError, match="has a backslash"):
        train(tmp_path / "runs\\first", 2)
    assert not [*tmp_path.iterdir()]


def test_a_checkpoint_without_its_arrays_is_not_complete(tmp_path, monkeypatch):
    def lose_arrays(own, of_arrays=digests.of_arrays):
        for path in (own / "default").glob("*ocdbt*"):
            shutil.rmtree(path)
        return of_arrays(own)

    monkeypatch.setattr(digests, "of_arrays", lose_arrays)
    with pytest.raises(RunError, match="step 1 could not be written"):
        train(tmp_path, 1)
    assert saved(tmp_path) == []
