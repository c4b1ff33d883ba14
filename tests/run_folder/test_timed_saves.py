"""`--run.checkpoint-minutes` counts minutes."""

from types import SimpleNamespace

from research import RunConfig
from research.run_folder import hooks
from research.run_folder.recorder import Hooks


def test_two_minutes_are_120_steps_of_a_second(monkeypatch):
    run = SimpleNamespace(step=0, config=RunConfig(checkpoint_minutes=2), on_step=Hooks())
    monkeypatch.setattr(hooks, "time", SimpleNamespace(monotonic=lambda: run.step))
    hooks.save_by_time(run)
    saved = []
    for run.step in range(1, 300):
        run.on_step(agenda := SimpleNamespace(saves=False))
        saved += [run.step] * agenda.saves
    assert saved == [120, 240]
