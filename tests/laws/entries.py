"""The ways into a run, and a seeded sequence of them with faults."""

import errno
import itertools
import random
import re
import signal
from contextlib import nullcontext
from unittest.mock import patch

import numpy as np
import pytest

import research
from research.deployment.actors import run as launcher
from research.deployment.actors.ray_engine import Options
from research.errors import Preempted, RunError
from research.run_folder import recorder
from research.run_folder.storage import digests
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.outcomes import Outcome
from research.tools.cli.main import main

X = np.random.default_rng(0).normal(size=(64, 4)).astype(np.float32)
Y = (X[:, 0] > 0).astype(np.int32)
EXPERIMENT = research.Experiment(
    model=research.LinearConfig(),
    data=research.ArraysConfig(train=(X, Y), validation=(X + 1, Y), batch=8),
    optimizer=research.SGD(learning_rate=0.05, schedule="constant"),
    mesh=research.MeshConfig(data=1),
    run=research.RunConfig(steps=2, log_every=1, checkpoint_every=4, tensorboard=False),
).replace(algorithm="async-sgd", workers=1)


class InThisProcess:
    """Runs the server and one worker here, which saves the start of Ray."""

    lost, excluded = 0, ()

    def __init__(self, options, workers, make_server, make_worker, show):
        self.server, self.worker = make_server(), make_worker(0)()

    def run(self, display, must_stop):
        def ask(name, *arguments):
            if reason := must_stop():
                display(self.server.stop(reason))
            return getattr(self.server, name)(*arguments)

        self.worker.work(ask)
        return self.server.tick(300)

    def close(self): ...


def with_ray(start, fork=None, **settings):
    with patch.multiple(launcher, Engine=InThisProcess, import_ray=lambda: None):
        if isinstance(start, research.Experiment):
            return launcher.train(start.replace(**settings), "run", Options(), None)
        return launcher.resume(start, lambda e: e.replace(**settings), Options(), None, fork)


def by_hand(start, **settings):
    stepper = research.Stepper(start, **settings)
    while stepper.steps < stepper.experiment.run.steps:
        stepper.step()
    return stepper.save()


def by_command(place, steps):
    try:
        if main(["resume", place, "--run.steps", str(steps)]) in (75, 130):
            raise Preempted
    except SystemExit as end:
        assert end.code == 1
        raise RunError from None


ENTRIES = {
    "resume": research.resume,
    "repeat": lambda run, **s: research.train(EXPERIMENT, directory=run, if_exists="resume", **s),
    "command": by_command,
    "ray": with_ray,
    "branch": research.branch,
    "stepper": by_hand,
}
SIGNALS = ("SIGINT", "SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2")
EVENTS = [
    (entry, fault)
    for entry, fault in itertools.product(ENTRIES, ("none", "kill", "read error", *SIGNALS))
    if entry != "stepper" or fault in ("none", "read error")  # it has no folder before `save`
]


class Killed(BaseException):
    """Ends a run without a save. `test_resume_of_runs.py` kills real processes."""


def with_fault(fault, at):
    def after(step):
        if step == at and fault == "kill":
            raise Killed
        if step == at and fault in SIGNALS:
            signal.raise_signal(signal.Signals[fault])

    if fault == "read error":
        return patch.object(digests, "of_file", side_effect=OSError(errno.EIO, "I/O error"))
    return patch.object(recorder, "report_step", after)


def check_sequence(root, seed, part, steps_in, capture, change_machine=lambda: None):
    """Takes a run through a `part` of all events, in the order that the `seed` draws."""
    draw, place, reported = random.Random(seed), f"{root}/first", 2
    research.train(EXPERIMENT, directory=place)
    for number, (entry, fault) in enumerate(draw.sample(EVENTS, len(EVENTS))[part]):
        before, _ = steps_in(place), capture.readouterr()
        start, event = max(before), (number, entry, fault)
        new = {"directory": f"{root}/{number}"} if entry in ("branch", "stepper") else {}
        error = {"kill": Killed, "read error": (RunError, OSError)}.get(fault, Preempted)
        expected = nullcontext() if fault == "none" else pytest.raises(error)
        with with_fault(fault, start + draw.randint(1, 3)), expected:
            ENTRIES[entry](place, steps=start + 7, **new)
        if new or fault == "read error":
            assert steps_in(place) == before, event
        if fault == "read error":
            continue
        place = new.get("directory", place)
        change_machine()
        if fault != "kill":
            said = re.findall(rf"{fault}: saved at step (\d+)", capture.readouterr().out)
            state, reported = ("stopped", int(*said)) if said else ("finished", start + 7)
            assert bool(said) == (fault in SIGNALS), event
            assert Outcome.read(RunFolder.existing(place).path)[:2] == (state, reported), event
        assert max(steps_in(place)) >= max(reported, start), event
    steps = max(steps_in(place)) + 1
    undisturbed = research.train(EXPERIMENT, directory=f"{root}/whole", steps=steps)
    found = research.resume(place, steps=steps).metrics["loss"]
    np.testing.assert_array_equal(found, undisturbed.metrics["loss"])
