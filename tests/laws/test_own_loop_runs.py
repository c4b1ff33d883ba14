"""The laws of resume and history for a loop with `open_run`. `test_storage.py` has the third."""

import contextlib
import random
import shutil
import signal

import numpy as np
import pytest

from research import open_run, rewind, step_table
from research.errors import Preempted
from research.run_folder.storage.folder import complete_steps
from tests.laws import sharded_script

DRAWS = np.random.default_rng(0).random(200)


class Crash(Exception):
    pass


def train(folder, steps, rate, ending="", at=0):
    """Adds `rate` times a random number in each step, in place. Returns the restored step."""
    data = np.random.default_rng(0)
    options = {"log_every": 1, "checkpoint_every": 2, "keep_checkpoints": 99, "tensorboard": False}
    with contextlib.suppress(Crash, Preempted), open_run(folder, steps, data, **options) as run:
        total = run.restore_or(lambda: np.zeros(()))
        start = run.step
        for number in run:
            total += rate * data.random()
            event = ending if number + 1 == at else ""
            if event == "crash":
                raise Crash
            if event == "signal":
                signal.raise_signal(signal.SIGTERM)
            run.record(total, loss=total)
            if event == "break":
                break
    return start


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(1, 20))]
)
def test_any_sequence_of_operations_keeps_one_history(seed, tmp_path):
    """Each launch has another rate, so a state of an abandoned line has other losses."""
    choices, folder = random.Random(seed), tmp_path / "run"
    train(folder, 6, rate=1)
    rates = [1] * 6  # of each step on the present line
    operations = choices.sample(["crash", "signal", "break", "damage", "rewind", "move"], 6)
    for rate, operation in enumerate(operations, 2):
        saved = complete_steps(folder / "checkpoints")
        if operation == "move":
            folder = folder.rename(tmp_path / "another name")
        elif operation == "damage":
            (folder / f"checkpoints/{saved[-1]}/default/_METADATA").write_text("{}")
            del rates[saved[-2] :]
        elif operation == "rewind":
            rewind(folder, step=saved[-3])
            del rates[saved[-3] :]
        start = len(rates)
        end = start + (1 if operation == "rewind" else choices.randint(3, 4))
        steps = end + 9 if operation in ("crash", "signal", "break") else end
        assert train(folder, steps, rate, operation, at=end) == start
        end = (end - 1) // 2 * 2 if operation == "crash" else end
        rates += [rate] * (end - start)
        if operation == "rewind":  # a synchronization of files brings the newest step back
            abandoned = max(folder.glob(f"checkpoints/abandoned-*/{saved[-1]}"))
            shutil.copytree(abandoned, folder / "checkpoints" / abandoned.name)
            assert train(folder, end + 1, rate) == end
            rates.append(rate)
    assert train(folder, len(rates) + 1, rate=0) == len(rates)
    found, rates = step_table([folder]), [*rates, 0]
    assert found["step"].tolist() == [*range(1, len(rates) + 1)]
    assert found["loss"].tolist() == np.cumsum(rates * DRAWS[: len(rates)]).tolist()


@pytest.mark.distributed
def test_a_script_stops_on_two_processes_and_continues_on_another_mesh(research, tmp_path):
    script = "python", sharded_script.__file__, tmp_path, 40, "batches"
    done = research("launch", "--processes", 2, "--", *script, status=75)
    assert "SIGTERM: saved at step" in done.stdout
    assert "refused: argument 1 has other values in process 1 than in process 0" in done.stderr
    sharded_script.main(tmp_path, 40)
    sharded_script.check_losses(tmp_path, 40)


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_an_elastic_script_gets_a_number_of_processes_that_divides_its_batch(research, tmp_path):
    options = "--processes", 3, "--elastic", "2:4", "--gather-seconds", 1, "--no-standby"
    done = research("launch", *options, "--", "python", sharded_script.__file__, tmp_path, 9)
    assert "generation 2: 2 processes" in done.stdout + done.stderr
    assert "has other values" not in done.stdout + done.stderr
    sharded_script.check_losses(tmp_path, 9)
