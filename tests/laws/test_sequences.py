"""The law of sequences. `tests/laws/sequences.py` has its model, and a command for more of them."""

import pytest

pytest.importorskip("s3fs", reason="s3fs is not installed: make setup EXTRA=remote")
pytest.importorskip("moto", reason="moto is not installed: make setup EXTRA=remote")

import research
from research.errors import UserError
from tests.laws.sequences import FAULTS, Sequence, check_sequences, new_world


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with new_world(tmp_path_factory.mktemp("sequences")) as world:
        yield world


@pytest.fixture
def sequence(world):
    sequence = Sequence(world)
    yield sequence
    sequence.teardown()


@pytest.mark.exhaustive
@pytest.mark.fuzz(seeds=[0])
def test_a_few_sequences_keep_one_history(seed, world):
    check_sequences(world, seed, count=2)


@pytest.mark.exhaustive
def test_the_steps_of_a_snapshot_keep_their_settings_and_their_line(sequence):
    sequence.train("run", is_list=False, layout="one", steps=1)
    sequence.copy_or_move("a b", is_move=False, follows=False)
    sequence.take_snapshots_and_kill({"rate": 0.25}, steps=3, then=None)
    sequence.resume_and_kill({"rate": 0.125}, steps=1)
    sequence.restore_from_a_copy_and_resume({})


def test_a_checkpoint_of_an_abandoned_line_is_left_out(sequence):
    sequence.train("run", is_list=False, layout="one", steps=4)
    sequence.resume({"rate": 0.25}, steps=1)
    sequence.rewind(choice=0, skip=1)
    sequence.resume_and_kill({}, steps=1)
    sequence.bring_back_an_abandoned_checkpoint()
    with pytest.raises(UserError, match="of another line, because the run has since continued"):
        sequence.evaluate(6)
    sequence.resume({}, steps=1)


@pytest.mark.exhaustive
def test_a_damaged_checkpoint_stays_if_a_snapshot_has_passed_it(sequence):
    sequence.train("run", is_list=False, layout="one", steps=3)
    sequence.damage_the_newest_checkpoint()
    sequence.take_snapshots_and_kill({}, steps=4, then=None)
    sequence.resume({}, steps=1)
    sequence.resume({}, steps=1)
    sequence.rewind(choice=1, skip=0)
    assert sequence.line.unusable == {4}


def test_a_copy_of_a_checkpoint_is_no_run_and_is_refused_if_damaged(sequence, world):
    sequence.train("run", is_list=False, layout="one", steps=1)
    copy = sequence.copy_checkpoint(2)
    with pytest.raises(UserError, match="is a checkpoint, not a run"):
        research.evaluate(copy)
    (copy / "default" / "_sharding").write_text("{}")
    with pytest.raises(UserError, match=r"is damaged \(default/_sharding has changed"):
        research.Stepper(world.experiment, initialize_from=copy, callbacks=())


@pytest.mark.exhaustive
@pytest.mark.parametrize("fault", FAULTS)
def test_the_law_notices_a_planted_fault(fault, sequence, monkeypatch):
    """The operations are given, because a random search for them can take many minutes."""
    operation = {
        "abandoned-snapshot": lambda: sequence.take_snapshots_and_kill({}, steps=3, then={}),
        "copied-stacks": lambda: sequence.evaluate_or_export(choice=0, exports=True),
        "held-out-share": sequence.hold_out_trained_tokens,
        "permuted-layers": lambda: sequence.initialize_from(choice=0, source="run", layout="one"),
    }[fault]
    has_stages = fault in ("copied-stacks", "permuted-layers")
    sequence.train("run", fault == "copied-stacks", "zb-v" if has_stages else "one", steps=1)
    line = sequence.line
    operation()
    sequence.lines = [line]
    FAULTS[fault](monkeypatch)
    symptom = {
        "abandoned-snapshot": "^did not restore step",
        "copied-stacks": r"Not equal to tolerance .*\nlayers\.",
        "held-out-share": "DID NOT RAISE .*UserError",
        "permuted-layers": r"Not equal to tolerance .*\nloss\n",
    }[fault]
    with pytest.raises((AssertionError, pytest.fail.Exception), match=symptom):
        operation()
