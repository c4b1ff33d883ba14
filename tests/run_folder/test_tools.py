"""The tools of a run in a user's own loop: spikes, totals, media, layers, traces and branches."""

import contextlib

import numpy as np
import pytest

import research
from research.run_folder.pages.html_page import content_of
from tests.run_folder.test_own_run import open_run


@pytest.mark.parametrize("failing_step", [None, 17])
def test_a_spike_between_logged_steps_is_in_the_table_the_plot_and_the_page(failing_step, tmp_path):
    losses = np.arange(1.0, 31.0)
    losses[12] = 1e4  # in step 13, before the checkpoint of step 15
    for failure in (failing_step, None):
        with contextlib.suppress(OSError), open_run(tmp_path, 30, checkpoint_every=15) as run:
            run.restore_or(lambda: 0)
            for number in run:
                run.record(number, loss=losses[number], reward=-losses[number])
                if run.step == failure:
                    raise OSError("a host has failed")
    step = 16 if failing_step else 20  # a loop logs the first step of each start
    row = research.step_table(tmp_path).set_index("step").loc[step]
    assert (row["loss"], row["loss_min"], row["loss_max"]) == (step, 11, 1e4)
    assert (row["loss_mean"], row["reward_min"]) == (losses[10:step].mean(), -1e4)
    assert research.plot_runs(tmp_path, "loss").axes[0].get_ylim()[1] >= 1e4
    assert 1e4 in content_of(tmp_path / "index.html")["columns"]["loss_max"]
