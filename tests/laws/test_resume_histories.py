"""The law of resumes, for drawn histories of kills, signals, edits, loaders, batches and devices.

Each history ends as an uninterrupted run does. A harmful edit is refused by name, and is then
undone. Most kills are exceptions, which save nothing either. In a tenth of the histories, the first
start has a process of its own, and SIGKILL ends it, maybe while it writes a checkpoint.
"""

import contextlib
import dataclasses
import itertools
import random
import signal
import subprocess
import sys
from pathlib import Path

import grain
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import research
from research.errors import Preempted, UserError
from research.run_folder.storage.folder import complete_steps

ROOT = Path(__file__).parents[2]
EXAMPLES = np.random.default_rng(0).normal(size=(400, 4)).astype("float32")
RATE = 0.05
BATCH = 8
BATCHES_IN_EPOCH = 3


class Killed(BaseException):
    pass


def files_of(folder):
    paths = [path for path in folder.rglob("*") if path.is_file() and path.name != ".lock"]
    return {path: path.read_bytes() for path in paths}


@dataclasses.dataclass(frozen=True)
class Script:
    """A user's script, whose batches are the numbers of examples in their order."""

    loader: str
    has_plain_jit: bool
    steps: int = 6
    batch: int = BATCH
    devices: int = 1
    rate: float = RATE
    error: object = jnp.square
    has_metric: bool = False
    seed: int = 0
    is_forgetful: bool = False


class Counting:
    """A loader whose position is a number of examples."""

    def __init__(self, batch):
        self.batch = batch
        self.position = 0

    def __iter__(self):
        return self

    def __next__(self):
        self.position += self.batch
        return np.arange(self.position - self.batch, self.position)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def step_of(script):
    library = jax if script.has_plain_jit else research

    def step(weights, x, number):
        gradient = library.grad(lambda w: script.error(x @ w - x.sum(1)).mean())(weights)
        schedule = jnp.minimum(1.0, (2.5 * script.steps - number) / 2)  # 1 in all steps
        metrics = {"norm": jnp.linalg.norm(gradient)} if script.has_metric else {}
        return weights - script.rate * schedule * gradient, metrics

    if script.has_plain_jit:
        return jax.jit(step, donate_argnums=0)
    mesh = jax.sharding.Mesh(jax.devices()[: script.devices], "data")
    return research.jit(step, mesh=mesh, donate_argnums=0)


def start(script, folder, trained, interrupt):
    """Runs the script, and notes the examples of each step in `trained`."""
    step = step_of(script)
    size = script.batch
    data = None
    if script.loader == "grain":
        data = iter(grain.MapDataset.range(len(EXAMPLES)).batch(size))
    elif script.loader == "counting":
        data = Counting(size)
    has_epochs = script.loader == "epochs"
    length = {"epochs": script.steps // BATCHES_IN_EPOCH} if has_epochs else {"steps": script.steps}
    config = {"seed": script.seed, "max_steps": script.steps, "out_dir": str(folder)}
    with research.open_run(
        folder, data=data, config=config, checkpoint_every=2, tensorboard=False, **length
    ) as run:
        weights = run.restore_or(lambda: jnp.zeros(4))
        batches = data or Counting(size)
        if script.loader == "skipping" and not script.is_forgetful:
            batches = itertools.islice(batches, run.step, None)
        for turn in run:
            if has_epochs:
                rows = np.arange(BATCHES_IN_EPOCH * BATCH) + turn * BATCHES_IN_EPOCH * BATCH
                of_turn = run.batches(rows.reshape(-1, size))
            elif script.loader == "fresh":
                of_turn = [np.random.default_rng().choice(len(EXAMPLES), size, replace=False)]
            else:
                of_turn = [next(batches)]
            for rows in of_turn:
                weights, metrics = step(weights, EXAMPLES[rows], run.step)
                trained[run.step] = rows
                interrupt(run.step)
                run.record(weights, **metrics)
    return weights


def harmful_edits(script, step):
    """Returns the edits that a resume after `step` has to refuse, with words of each refusal."""
    edits = [({"seed": 1}, "seed=1")]
    if not script.has_plain_jit:
        edits += [({"rate": 2 * RATE}, "0.1 in place of 0.05"), ({"error": jnp.abs}, "abs")]
    if step < script.steps:
        if script.loader == "grain" or (script.loader == "epochs" and step % BATCHES_IN_EPOCH):
            edits += [({"batch": 4}, "other batch")] * 2
        if script.loader == "skipping" and not script.has_plain_jit and step > 1:
            edits += [({"is_forgetful": True}, "as step 1"), ({"batch": 16}, "16 examples")] * 2
    return edits


def interruption(draw, steps):
    """Returns a function that kills or signals the run in a drawn step, or never."""
    kind = draw.choice(["kill", "kill", "signal", "signal", "none"])
    target = draw.randrange(1, steps)

    def interrupt(step):
        if step == target and kind == "kill":
            raise Killed
        if step == target and kind == "signal":
            signal.raise_signal(signal.SIGTERM)

    return interrupt


def killed_in_a_process(call, step):
    """Runs a `call` of this module in a new process, where `kill` ends it in the given `step`."""
    code = (
        "import os, signal\n"
        f"from {__name__} import *\n"
        f"def kill(step): step == {step} and os.kill(os.getpid(), signal.SIGKILL)\n{call}"
    )
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == -signal.SIGKILL, done.stderr


class ExampleFiles:
    """Keeps the examples of each step in a file, which outlives a kill."""

    def __init__(self, folder):
        self.folder = Path(folder)

    def __setitem__(self, step, rows):
        np.save(self.folder / f"{step}.npy", rows)

    def __getitem__(self, step):
        return np.load(self.folder / f"{step}.npy")


@pytest.mark.ci_cases("0", "1", "2", "3", "4")
@pytest.mark.fuzz(seeds=[0, 1, 2, 3, 4, 13, 20, 31, 44])
def test_a_history_of_an_own_loop(seed, tmp_path):
    draw = random.Random(seed)
    loaders = ["grain", "counting", "skipping", "epochs", "fresh"]
    script = Script(loaders[seed % len(loaders)], has_plain_jit=draw.random() < 0.25)
    folder = tmp_path / "run"
    trained = ExampleFiles(tmp_path)
    for number in range(2):
        if number == 0 and seed % 50 in (2, 13, 20, 31, 44):  # one for each loader
            same = f"Script({script.loader!r}, {script.has_plain_jit})"
            call = f"start({same}, {str(folder)!r}, ExampleFiles({str(tmp_path)!r}), kill)"
            killed_in_a_process(call, step=draw.randrange(2, script.steps))
        else:
            with contextlib.suppress(Killed, Preempted):
                start(script, folder, trained, interruption(draw, script.steps))
        harmless = [{"steps": script.steps + 3}, {"devices": draw.choice([2, 4])}]
        harmless += [{"has_metric": True}]
        if script.loader == "counting":
            harmless += [{"batch": draw.choice([4, 16])}]
        for edit in draw.sample(harmless, draw.randrange(3)):
            script = dataclasses.replace(script, **edit)
        if draw.random() < 0.3:
            folder = folder.rename(tmp_path / f"moved {number}")
        if (steps := complete_steps(folder / "checkpoints")) and draw.random() < 0.5:
            edit, words = draw.choice(harmful_edits(script, steps[-1]))
            before = files_of(folder)
            with pytest.raises(UserError, match=words):
                start(dataclasses.replace(script, **edit), folder, {}, lambda step: None)
            assert files_of(folder) == before
    weights = start(script, folder, trained, lambda step: None)

    batches = [trained[step] for step in range(script.steps)]
    if script.loader != "fresh":
        np.testing.assert_array_equal(np.concatenate(batches), range(sum(map(len, batches))))
    expected = np.zeros(4)
    for x in (EXAMPLES[rows] for rows in batches):
        expected -= RATE * 2 * x.T @ (x @ expected - x.sum(1)) / len(x)
    np.testing.assert_allclose(weights, expected, atol=1e-5)  # a few roundings of float32


# `train` ------------------------------------------------------------------------------------------

SHIFT = [0]
"""The number of examples that the stream has lost behind those that identify it."""

INTERRUPT = [lambda step: None]


def stream():
    numbers = (n if n < 64 else n + SHIFT[0] for n in range(len(EXAMPLES) - 1))
    return ((EXAMPLES[n], int(EXAMPLES[n, 0] > 0)) for n in numbers)


def callback(record):
    INTERRUPT[0](record["step"])


def experiment_of(has_stream, folder, steps=6, devices=1, rate=RATE):
    labeled = EXAMPLES, (EXAMPLES[:, 0] > 0).astype(int)
    validation = -EXAMPLES[:8], labeled[1][:8]
    return research.Experiment(
        model=research.LinearConfig(),
        data=research.ArraysConfig(stream if has_stream else labeled, validation, batch=40),
        optimizer=research.SGD(learning_rate=rate, schedule="constant"),
        mesh=research.MeshConfig(data=devices),
        callbacks=(callback,),
        run=research.RunConfig(
            directory=str(folder), steps=steps, checkpoint_every=2, log_every=1, tensorboard=False
        ),
    )


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory):
    losses = {}

    def losses_of(has_stream):
        if has_stream not in losses:
            experiment = experiment_of(has_stream, tmp_path_factory.mktemp("whole") / "run", 8)
            losses[has_stream] = research.train(experiment).metrics["loss"]
        return losses[has_stream]

    return losses_of


@pytest.mark.fuzz(seeds=[0])
def test_a_history_of_train(seed, tmp_path, uninterrupted, monkeypatch):
    draw = random.Random(seed)
    has_stream = seed % 2 == 0
    expected = uninterrupted(has_stream)
    settings = {"folder": tmp_path / "run", "steps": 6}

    def train(**edit):
        return research.train(experiment_of(has_stream, **settings | edit), if_exists="resume")

    if seed % 20 in (2, 3):  # with a stream, and without one
        experiment = f"experiment_of({has_stream}, {str(settings['folder'])!r})"
        call = f"INTERRUPT[0] = kill\nresearch.train({experiment})"
        killed_in_a_process(call, step=draw.randrange(2, 6))
    else:
        with monkeypatch.context() as patch, contextlib.suppress(Killed, Preempted):
            patch.setitem(globals(), "INTERRUPT", [interruption(draw, 5)])
            train()
    settings |= {"steps": draw.choice([7, 8]), "devices": draw.choice([1, 2, 4])}
    if draw.random() < 0.3:
        settings["folder"] = settings["folder"].rename(tmp_path / "moved")
    if complete_steps(settings["folder"] / "checkpoints") and draw.random() < 0.7:
        if has_stream:
            with monkeypatch.context() as patch, pytest.raises(UserError, match="another example"):
                patch.setitem(globals(), "SHIFT", [1])
                train()
        else:
            with pytest.raises(UserError, match="learning_rate"):
                train(rate=2 * RATE)
    # Other devices sum in another order.
    np.testing.assert_allclose(train().metrics["loss"], expected[: settings["steps"]], rtol=1e-5)
