"""The law of sequences: whatever is done to a run, it equals an uninterrupted run along its line.

Hypothesis draws operations. A small model says which states remain, and computes them with its own
SGD. After each operation, the run must have the model's checkpoints, settings, losses and weights.

    python -m tests.laws.sequences --seed 0 --sequences 300

All operations run in this process. A kill is an exception that no handler of a run catches. A
machine is a cache and a folder for snapshots, and an elastic launch is one worker's environment.
"""

import argparse
import contextlib
import functools
import gc
import io
import itertools
import platform
import shutil
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

import tests.conftest  # noqa: F401 - the devices and the cache of compiled programs, before JAX starts

# isort: split
import hypothesis
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    precondition,
    rule,
    run_state_machine_as_test,
)
from safetensors.numpy import load_file

import research
from research.base.private_folders import Trust
from research.data import ByteTokenizer, load_data, tokenize_documents
from research.errors import UserError
from research.run_folder.storage.arrays import translation
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.run_folder.storage.memory import snapshot_files
from research.run_folder.storage.outcomes import OUTCOME
from research.run_folder.storage.remote_runs import steps_at_address
from research.runs import opening
from research.runs.preparation import initial_weights
from research.runs.preparation.saved_experiment import config_at
from tests.laws.sequence_parts import LAYERS, Model, kill
from tests.laws.storage import Bucket

OPERATIONS = 8
MOMENTUM = 0.5
CHECKPOINT_EVERY = 3

TOLERANCE = 1e-4
"""Another mesh sums in another order. A wrong batch, rate or layer changes 100 times as much."""

NAMES = ("run", "widths=[64]", "a b", "größe*", "{x}?", "7")


def on_stages(schedule: str) -> dict[str, object]:
    pipeline = {"pipeline.blocks": "layers", "pipeline.schedule": schedule}
    return {"mesh.data": 1, "mesh.stage": 2, "optimizer.microbatches": 2} | pipeline


LAYOUTS = {
    "one": {"mesh.data": 1, "mesh.stage": 1, "optimizer.microbatches": 1},
    "two": {"mesh.data": 2, "mesh.stage": 1, "optimizer.microbatches": 1},
    "zb-v": on_stages("zb-v"),
}


# The model ----------------------------------------------------------------------------------------

Arrays = dict[str, np.ndarray]


class Settings(NamedTuple):
    rate: float = 0.5
    batch: int = 4
    layout: str = "one"

    def options(self) -> dict[str, object]:
        changes = {"optimizer.learning_rate": self.rate, "data.batch": self.batch}
        return changes | LAYOUTS[self.layout]


@dataclass(frozen=True, eq=False)
class State:
    """The result of a step. Two states of one step are the same only if they are one object."""

    weights: Arrays
    momentum: Arrays
    step: int = 0
    position: int = 0
    """Number of examples that the line has taken or skipped."""
    loss: float = 0.0
    settings: Settings = field(default_factory=Settings)


@dataclass
class Line:
    """The expected history of a run."""

    place: str
    settings: Settings
    """The settings with which the run continues."""
    states: list[State]
    """The present line, by step."""
    saved: frozenset[int] = frozenset()
    unusable: frozenset[int] = frozenset()
    """Steps of checkpoints that are damaged, or of another line."""
    skips: dict[int, int] = field(default_factory=dict)
    """Number of examples that are left out after a step."""
    sizes: tuple[int, ...] = ()
    """The batch of each step so far. A rewind skips batches of the sizes that they have had."""
    rewound: dict[int, Path] = field(default_factory=dict)
    """Copies of the checkpoints that a rewind has set aside."""
    abandoned: dict[int, Path] = field(default_factory=dict)
    """Copies of such checkpoints, once the run has continued without them."""
    original: str | None = None
    """The place of the run of which this one is a copy."""

    @property
    def is_local(self) -> bool:
        return not self.place.startswith("s3://")

    def newest(self) -> int:
        return max(self.saved | self.unusable)


def loss_of(weights: Arrays, inputs: jax.Array, targets: jax.Array) -> jax.Array:
    x = weights["table"][inputs]
    for w in (*jax.lax.stop_gradient(weights["prior.layers.w"]), *weights["layers.w"]):
        x = x + jnp.tanh(x @ w)
    log_probabilities = jax.nn.log_softmax(x @ weights["head"])
    return -jnp.take_along_axis(log_probabilities, targets[..., None], -1).mean()


loss_and_gradient = jax.jit(jax.value_and_grad(loss_of))


def stacked(arrays: Arrays) -> Arrays:
    """Returns the arrays of either form of the network, with its layers in one stack."""
    arrays = {name: np.asarray(array) for name, array in arrays.items()}
    if "layers.w" not in arrays:
        arrays["layers.w"] = np.stack([arrays.pop(f"layers.{n}.w") for n in range(LAYERS)])
    return arrays


def weights_of(module: nnx.Module) -> Arrays:
    return stacked(translation.by_path(nnx.to_pure_dict(nnx.state(module))))


def assert_weights(found: Arrays, expected: Arrays) -> None:
    assert found.keys() == expected.keys()
    for name in expected:
        np.testing.assert_allclose(found[name], expected[name], atol=TOLERANCE, err_msg=name)


class World:
    """The data, the bucket and the batches of an uninterrupted run, which all sequences share."""

    def __init__(self, home: Path, patch: pytest.MonkeyPatch):
        self.home = home
        self.bucket = Bucket(kill=None)
        self.numbers = itertools.count()
        self.counts = Counter[str]()
        for name, value in {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.bucket.server.port}",
            "AWS_ACCESS_KEY_ID": "key",
            "AWS_SECRET_ACCESS_KEY": "secret",
            "AWS_DEFAULT_REGION": "us-east-1",
            "GIT_DIR": str(home),  # or each new run would search the repository for changes
        }.items():
            patch.setenv(name, value)
        patch.setattr(Trust, "is_given", True)  # of the code in the bucket
        letters = np.random.default_rng(0).integers(97, 123, 4000).tolist()
        tokenize_documents([bytes(letters).decode()], home / "tokens", ByteTokenizer())
        self.experiment = research.Experiment(
            model=Model(),
            data=research.TokensConfig(
                (str(home / "tokens"),), context=4, batch=4, validation_fraction=0.01
            ),
            optimizer=research.SGD(
                momentum=MOMENTUM, schedule="constant", warmup_steps=0, clip=None
            ),
            mesh=research.MeshConfig(data=1),
            run=research.RunConfig(
                log_every=1, keep_checkpoints=99, sample_tokens=0, tensorboard=False
            ),
            callbacks=(kill,),
        )
        stepper = research.Stepper(self.experiment, callbacks=())
        batches = []
        for _ in range(16 * OPERATIONS):  # up to 8 batches of 8 examples in an operation
            batches.append(jax.device_get(dict(stepper.next_batch())))
            stepper.step()
        self.examples = jax.tree.map(lambda *parts: np.concatenate(parts), *batches)
        held_out = load_data(self.experiment.data).test
        rows = [held_out[number] for number in range(len(held_out))]
        self.held_out = jax.tree.map(lambda *parts: np.stack(parts), *rows)
        self.first_weights = functools.cache(self._first_weights)

    def _first_weights(self, model: Model) -> Arrays:
        return weights_of(research.Stepper(self.experiment, model=model, callbacks=()).module)

    def step(self, state: State, settings: Settings, skipped: int) -> State:
        first = state.position + skipped
        end = first + settings.batch
        batch = (self.examples[name][first:end] for name in ("inputs", "targets"))
        loss, gradient = jax.device_get(loss_and_gradient(state.weights, *batch))
        momentum = {name: gradient[name] + MOMENTUM * m for name, m in state.momentum.items()}
        weights = {name: w - settings.rate * momentum[name] for name, w in state.weights.items()}
        return State(weights, momentum, state.step + 1, end, float(loss), settings)


# The operations -----------------------------------------------------------------------------------

CHANGES = st.sampled_from(
    [{"rate": 0.25}, {"rate": 0.125}, {"rate": 0.5}, {"batch": 8}, {"batch": 4}, {}]
    + [{"layout": layout} for layout in LAYOUTS]
)
LENGTHS = st.integers(1, 4)
CHOICES = st.integers(0, 11)
"""Picks one of the runs or steps that exist by then."""
PLACES = st.sampled_from([*NAMES, "s3://", "s3://"])


class Sequence(RuleBasedStateMachine):
    def __init__(self, world: World):
        super().__init__()
        self.world = world
        self.patch = pytest.MonkeyPatch()
        self.home = world.home / f"sequence-{next(world.numbers)}"
        self.lines: list[Line] = []
        self.snapshots: dict[tuple[int, str], list[State]] = {}  # by machine and place
        self.was_refused = False
        self.has_just_read = False
        self._use_machine(0)

    def teardown(self) -> None:
        self.patch.undo()
        self.world.bucket.reset({})
        self.world.counts["sequences"] += bool(self.lines)
        shutil.rmtree(self.home, ignore_errors=True)

    @property
    def line(self) -> Line:
        """The run that the last operation has made or chosen."""
        return self.lines[-1]

    @initialize(
        name=PLACES, is_list=st.booleans(), layout=st.sampled_from([*LAYOUTS]), steps=LENGTHS
    )
    def train(self, name: str, is_list: bool, layout: str, steps: int) -> None:
        self.model = Model(is_list)
        self._begin(name, self.world.first_weights(self.model), layout, steps + 1)

    @rule(change=CHANGES, steps=LENGTHS)
    def resume(self, change: dict, steps: int) -> None:
        self._resume("resume", change, steps)

    @rule(change=CHANGES, steps=LENGTHS)
    def resume_and_kill(self, change: dict, steps: int) -> None:
        self._resume("kill", change, steps, is_killed=True)

    @rule(change=CHANGES, steps=st.integers(3, 5), then=st.none() | CHANGES)
    def take_snapshots_and_kill(self, change: dict, steps: int, then: dict | None) -> None:
        """The scheduler may `then` start the job on another host, which has no snapshot, and
        later on this one again."""
        self._resume("snapshot", change, steps, is_killed=True, host=platform.node())
        if then is not None:
            self._resume("resume on another host", then, 1, host="another")
            self._resume("resume", {}, 1)

    @precondition(lambda self: len(self.line.states) > min(self.line.saved) + 1)
    @rule(choice=CHOICES, skip=st.integers(0, 1))
    def rewind(self, choice: int, skip: int) -> None:
        line = self.line
        step = self._saved_step(choice)
        for later in (later for later in line.saved if later > step and line.is_local):
            line.rewound = line.rewound | {later: self.copy_checkpoint(later)}
        with self._operation("rewind"):
            research.rewind(line.place, step, skip)
        size = line.sizes[step] if step < len(line.sizes) else line.settings.batch
        line.skips = {after: n for after, n in line.skips.items() if after < step}
        line.skips[step] = skip * size
        line.states = line.states[: step + 1]
        line.saved = frozenset(saved for saved in line.saved if saved <= step)
        line.unusable = frozenset(earlier for earlier in line.unusable if earlier < step)
        self._check()

    @rule(choice=st.none() | CHOICES, change=CHANGES, skip=st.integers(0, 1), name=PLACES)
    def branch(self, choice: int | None, change: dict, skip: int, name: str) -> None:
        """A branch at an address is an upload."""
        parent = self.line
        chosen = None if choice is None else self._saved_step(choice)
        step = chosen or max(parent.saved)
        settings = parent.settings
        if chosen is not None and chosen + 1 < len(parent.states):
            settings = parent.states[chosen + 1].settings  # without changes, it repeats its parent
        changed = settings._replace(**change)
        line = Line(self._place(name), changed, parent.states, frozenset({step}))
        line.sizes = parent.sizes
        line.skips = dict(parent.skips)
        line.skips[step] = line.skips.get(step, 0) + skip * changed.batch
        options = self._changes(settings, changed) | self._saving(step + 2, CHECKPOINT_EVERY)
        with self._operation("branch" if line.is_local else "upload"):
            research.branch(parent.place, options, chosen, None, skip, directory=line.place)
        self._check(reads_weights=False)
        self.lines.append(line)
        self._advance(step, step + 2, CHECKPOINT_EVERY)

    @precondition(lambda self: self.line.is_local)
    @rule(name=st.sampled_from(NAMES), is_move=st.booleans(), follows=st.booleans())
    def copy_or_move(self, name: str, is_move: bool, follows: bool) -> None:
        line = self.line
        place = self._place(name)
        with self._operation("move" if is_move else "copy"):
            (shutil.move if is_move else shutil.copytree)(line.place, place)
        if is_move:
            line.place = place
        else:
            copy = replace(line, place=place, skips=dict(line.skips), original=line.place)
            self.lines.insert(len(self.lines) if follows else -1, copy)
        self._check(reads_weights=False)

    @precondition(lambda self: any(line.original == self.line.place for line in self.lines))
    @rule(change=CHANGES)
    def restore_from_a_copy_and_resume(self, change: dict) -> None:
        lost = self.lines.pop()
        copy = next(line for line in self.lines if line.original == lost.place)
        with self._operation("restore from a copy"):
            shutil.rmtree(lost.place)
            shutil.move(copy.place, lost.place)
        copy.place = lost.place
        copy.original = None
        self._choose(copy)
        self._resume("resume", change, 1)

    @precondition(lambda self: len(self.lines) > 1)
    @rule(choice=CHOICES, change=CHANGES)
    def resume_an_earlier_run(self, choice: int, change: dict) -> None:
        self._choose(self.lines[choice % (len(self.lines) - 1)])
        self._resume("resume", change, 1)

    @precondition(lambda self: not self.line.is_local or self.snapshots)
    @rule()
    def open_on_another_machine(self) -> None:
        with self._operation("open on another machine"):
            self._use_machine(1 - self.machine)
        self._check()

    @precondition(lambda self: self.line.is_local and len(self.line.saved) > 1)
    @rule()
    def damage_the_newest_checkpoint(self) -> None:
        line = self.line
        step = max(line.saved)
        with self._operation("damage"):
            Path(line.place, f"checkpoints/{step}/default/_METADATA").write_text("{}")
        line.saved -= {step}
        line.unusable |= {step}
        self._check()

    @precondition(lambda self: max(self.line.abandoned, default=0) > self.line.newest())
    @rule()
    def bring_back_an_abandoned_checkpoint(self) -> None:
        line = self.line
        step = max(line.abandoned)
        with self._operation("bring back"):
            shutil.copytree(line.abandoned[step], Path(line.place, "checkpoints", str(step)))
        line.unusable |= {step}
        self._check()

    @rule(
        choice=CHOICES,
        source=st.sampled_from(["copy", "run", "export"]),
        layout=st.sampled_from([*LAYOUTS]),
    )
    def initialize_from(self, choice: int, source: str, layout: str) -> None:
        line = self.line
        step = self._saved_step(choice)
        start = f"{line.place}@{step}"
        if source == "export":
            start = str(self._export(step))
        elif source == "copy" and line.is_local:
            start = str(self.copy_checkpoint(step))
        self._begin("run", line.states[step].weights, layout, 1, initialize_from=start)

    @precondition(lambda self: not self.has_just_read)
    @rule(choice=CHOICES, exports=st.booleans())
    def evaluate_or_export(self, choice: int, exports: bool) -> None:
        step = self._saved_step(choice)
        if self.line.is_local:
            self._read_copy(step)
        if exports:
            self._export(step)
        else:
            self.evaluate(step)
        self.has_just_read = True  # reading again would check little, and take an operation

    def evaluate(self, step: int) -> None:
        with self._operation("evaluate"):
            found = research.evaluate(self.line.place, step=step)
        examples = self.world.held_out
        expected = loss_of(self.line.states[step].weights, examples["inputs"], examples["targets"])
        assert found["step"] == step
        assert found["loss"] == pytest.approx(float(expected), abs=TOLERANCE)

    @precondition(lambda self: not self.was_refused)
    @rule()
    def hold_out_trained_tokens(self) -> None:
        self.was_refused = True  # once is enough, and leaves room for other operations
        with self._operation("refused resume"), pytest.raises(UserError, match="validation-frac"):
            research.resume(self.line.place, validation_fraction=0.5, steps=99)
        self._check(reads_weights=False)

    # Parts of several operations ------------------------------------------------------------------

    def _begin(self, name: str, weights: Arrays, layout: str, steps: int, **options: str) -> None:
        settings = Settings(layout=layout)
        first = State(weights, jax.tree.map(np.zeros_like, weights))
        self.lines.append(Line(self._place(name), settings, [first]))
        changes = settings.options() | self._saving(steps, CHECKPOINT_EVERY)
        experiment = self.world.experiment.replace(changes, model=self.model, **options)
        with self._operation("initialize from" if options else "train"):
            research.train(experiment, directory=self.line.place)
        self._advance(0, steps, CHECKPOINT_EVERY)

    def _resume(
        self, name: str, change: dict, steps: int, is_killed: bool = False, host: str = ""
    ) -> None:
        """Resumes for so many `steps`. The supervisor of a `host` offers no snapshot."""
        line = self.line
        settings = line.settings._replace(**change)
        start = max(line.saved)
        for state in [] if host else self.snapshots.get((self.machine, line.place), []):
            if state in line.states and state.step > line.newest():
                start = max(start, state.step)
        if start not in line.saved and not self._fits(line.states[start].settings, settings):
            start = max(line.saved)
        end = start + steps
        every = 0 if host else CHECKPOINT_EVERY
        options = self._changes(line.settings, settings) | self._saving(end + is_killed, every)
        variables = {"KILLED_AT": str(end)} if is_killed else {}
        if host:
            options["run.snapshot_every"] = 1
            generation = str(next(self.world.numbers))
            worker = {"HOST": host, "HOSTS": f'["{host}"]', "GENERATION": generation}
            variables |= {f"RESEARCH_{key}": text for key, text in worker.items()}
            variables["RESEARCH_SNAPSHOT"] = "0"
        ending = pytest.raises(SystemExit, match="killed") if is_killed else None
        with self._operation(name, variables) as output, ending or contextlib.nullcontext():
            research.resume(line.place, options)
        printed = output.getvalue()
        assert f"restored step {start}" in printed, f"did not restore step {start}:\n{printed}"
        if is_killed and line.is_local:
            Path(line.place, OUTCOME).unlink()
        line.settings = settings
        self._advance(start, end, every, is_killed)
        if host == platform.node():
            taken = line.states[start + 1 : end]
            self.snapshots.setdefault((self.machine, line.place), []).extend(taken)

    def _advance(self, start: int, end: int, every: int, is_killed: bool = False) -> None:
        """Lets the model of the run train from step `start` to `end`, and compares both."""
        line = self.line
        line.states = line.states[: start + 1]
        line.skips = {after: count for after, count in line.skips.items() if after <= start}
        line.sizes = line.sizes[:start] + (line.settings.batch,) * (end - start)
        line.abandoned = line.abandoned | {n: path for n, path in line.rewound.items() if n > start}
        line.rewound = {}
        for step in range(start, end):
            skipped = line.skips.get(step, 0)
            line.states.append(self.world.step(line.states[-1], line.settings, skipped))
        saved = {step for step in range(start + 1, end) if every and step % every == 0}
        saved |= set() if is_killed else {end}
        if saved and start == max(line.saved, default=0):
            # The first save removes the checkpoints that the resume has skipped.
            line.unusable = frozenset(step for step in line.unusable if step < start)
        line.saved |= saved
        self._check(reads_weights=bool(saved))

    def _check(self, reads_weights: bool = True) -> None:
        line = self.line
        self.has_just_read = False
        with self._operation(""):
            run = research.load(line.place)
            folder = RunFolder.existing(line.place)
            kept = steps_at_address(folder.path) or complete_steps(folder.checkpoints)
            assert {*kept} == line.saved | line.unusable
            states = line.states[1:]
            assert run.metrics["step"].tolist() == [state.step for state in states]
            losses = [state.loss for state in states]
            np.testing.assert_allclose(run.metrics["loss"], losses, atol=TOLERANCE, err_msg="loss")
            past = [(state.step, state.settings) for state in states]
            for step, settings in [*past, (None, line.settings)]:
                config = config_at(folder, step)
                found = config["optimizer"]["learning_rate"], config["data"]["batch"]
                assert found == (settings.rate, settings.batch), f"the settings of step {step}"
            if reads_weights and self._is_newest_damaged():
                with pytest.raises(UserError, match="is damaged"):
                    _ = run.model
                run = research.load(line.place, step=max(line.saved))
            if reads_weights:
                assert run.model.step == max(line.saved)
                assert_weights(weights_of(run.model.module), line.states[run.model.step].weights)

    def _is_newest_damaged(self) -> bool:
        line = self.line
        later = (step for step in line.unusable if step > max(line.saved))
        files = (Path(line.place, f"checkpoints/{step}/default/_METADATA") for step in later)
        return any(file.read_text() == "{}" for file in files)

    @contextlib.contextmanager
    def _operation(
        self, name: str, variables: dict[str, str] | None = None
    ) -> Iterator[io.StringIO]:
        """Counts an operation, and yields its output."""
        self.world.counts.update([name] if name else [])
        output = io.StringIO()
        with (
            pytest.MonkeyPatch.context() as patch,
            contextlib.redirect_stdout(output),
            contextlib.redirect_stderr(output),
        ):
            for variable, value in (variables or {}).items():
                patch.setenv(variable, value)
            yield output

    def _export(self, step: int) -> Path:
        with self._operation("export"):
            folder = research.export(self.line.place, self._place("export"), step=step)
        found = stacked(load_file(folder / "weights.safetensors"))
        assert_weights(found, self.line.states[step].weights)
        return folder

    def _read_copy(self, step: int) -> None:
        """Checks that a checkpoint has its weights also without its run."""
        options = {"model": self.model, "initialize_from": self.copy_checkpoint(step)}
        with self._operation("read a copied checkpoint"):
            stepper = research.Stepper(self.world.experiment, callbacks=(), **options)
        assert_weights(weights_of(stepper.module), self.line.states[step].weights)

    def copy_checkpoint(self, step: int) -> Path:
        checkpoint = Path(self.line.place, "checkpoints", str(step))
        return Path(shutil.copytree(checkpoint, self._place("archived")))

    def _use_machine(self, number: int) -> None:
        self.machine = number
        machine = self.home / f"machine-{number}"
        (machine / "memory").mkdir(parents=True, exist_ok=True)
        self.patch.setenv("RESEARCH_CACHE", str(machine / "cache"))
        self.patch.setattr(snapshot_files, "memory_folder", lambda: machine / "memory")

    def _place(self, name: str) -> str:
        number = next(self.world.numbers)
        if name == "s3://":
            return f"s3://law/{number}"
        (self.home / str(number)).mkdir()
        return str(self.home / str(number) / name)

    def _choose(self, chosen: Line) -> None:
        self.lines = [*(line for line in self.lines if line is not chosen), chosen]

    def _saved_step(self, choice: int) -> int:
        return sorted(self.line.saved)[choice % len(self.line.saved)]

    @staticmethod
    def _fits(snapshot: Settings, settings: Settings) -> bool:
        """Returns whether a launch can read a snapshot: only checkpoints move between stages."""
        return (snapshot.layout == "zb-v") == (settings.layout == "zb-v")

    @staticmethod
    def _changes(old: Settings, new: Settings) -> dict[str, object]:
        """Returns only the options that differ, so that the run has to remember the others."""
        return dict(new.options().items() - old.options().items())

    @staticmethod
    def _saving(steps: int, every: int) -> dict[str, object]:
        return {"run.steps": steps, "run.checkpoint_every": every}


# Planted faults -----------------------------------------------------------------------------------


def match_names_by_their_end(patch: pytest.MonkeyPatch) -> None:
    layers = translation._layers
    divided = translation._divided

    def divide_buffers_too(names, paths):
        found = divided([f"_{name}" if "prior" in name else name for name in names], paths)
        return {name.removeprefix("_"): parts for name, parts in found.items()}

    patch.setattr(translation, "_divided", divide_buffers_too)
    patch.setattr(translation, "_layers", lambda *given, **_: layers(*given[:4], is_module=False))


FAULTS: dict[str, Callable[[pytest.MonkeyPatch], None]] = {
    "abandoned-snapshot": lambda patch: patch.setattr(
        snapshot_files.SnapshotFile, "why_excluded", lambda *_: ""
    ),
    "copied-stacks": lambda patch: patch.setattr(initial_weights, "possible_stacks", lambda *_: {}),
    "held-out-share": lambda patch: patch.setattr(opening, "check_held_out", lambda *_: None),
    "permuted-layers": match_names_by_their_end,
}
"""Faults that the product once had."""


@contextlib.contextmanager
def new_world(home: Path) -> Iterator[World]:
    with pytest.MonkeyPatch.context() as patch:
        world = World(home.resolve(), patch)
        try:
            yield world
        finally:
            world.bucket.server.shutdown()


def check_sequences(world: World, seed: int, count: int, fault: str | None = None) -> None:
    """Raises the error of the first of `count` sequences that fails, with its operations."""
    settings = hypothesis.settings(
        max_examples=count,
        stateful_step_count=OPERATIONS,
        phases=[hypothesis.Phase.generate],  # shrinking would train for many minutes
        database=None,
        deadline=None,
        derandomize=False,
        report_multiple_bugs=False,
        suppress_health_check=list(hypothesis.HealthCheck),
    )
    with pytest.MonkeyPatch.context() as patch:
        if fault is not None:
            FAULTS[fault](patch)
        machine = hypothesis.seed(seed)(lambda: Sequence(world))
        run_state_machine_as_test(machine, settings=settings)


def main() -> None:
    parser = argparse.ArgumentParser(description="Checks the law of sequences.")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--sequences", type=int, default=20)
    parser.add_argument("--plant", choices=FAULTS, help="a fault that the law has to find")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as home, new_world(Path(home)) as world:
        gc.freeze()  # or each search for garbage would go through all imported libraries
        try:
            check_sequences(world, arguments.seed, arguments.sequences, arguments.plant)
        finally:
            print(", ".join(f"{name}: {count}" for name, count in world.counts.most_common()))


if __name__ == "__main__":
    main()
