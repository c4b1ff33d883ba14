"""Checks the training steps of an experiment.

- The losses of several devices are those of one device.
- Two updates give the arrays of the unrewritten module in plain JAX and optax.
- A step sends no more bytes than the algorithm needs.
- In private training, one example changes a step by no more than the algorithm says.
- A run that was killed and resumed ends like one that was not.

The data must be equal at each start and in each process, and split without overlap.
"""

import contextlib
import hashlib
import io
import itertools
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import jax
import numpy as np

from research.algorithms.sensitivity import excess_influence
from research.data import Dataset, load_data
from research.data.source import Example, read_rows
from research.data.user_examples import indexed, leaves
from research.errors import Preempted, UserError
from research.experiment import Experiment, MeshConfig
from research.hosts.group.log import log
from research.parallel.library.checking.differences import first_differing_array, undecided_arrays
from research.parallel.spmd.mesh import describe
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.runs.planning.inspect import inspect_experiment
from research.runs.preparation.restore import LoadedRun
from research.runs.preparation.saved_experiment import own_source
from research.runs.preparation.setup import RunSetup
from research.runs.train import resume, train
from research.tools.checks.laws import RELATIVE, compare
from research.tools.checks.reference import Reference
from research.tools.checks.trial import Trial, first_steps, same_bits

EXAMPLES = 256
"""Number of examples of a split that are compared."""
MAX_OVERLAP = 0.1
"""Largest accepted share of validation examples that are also training examples."""


def data_are_equal_at_each_start(trial: Trial) -> Iterator[str]:
    """A resumed run, and each process, loads the data again."""
    config: Any = trial.original.data
    name, known = type(config).__name__, _hashes(trial.data)
    if _hashes(trial.data) != known:
        yield (
            f"an example of {name} changes when it is read again: compute it from its index alone, "
            "so that a resumed run sees the same examples"
        )
        return
    if _hashes(load_data(config)) != known:
        yield (
            f"{name}.load() returns other examples at each call: use a fixed seed, and sort the "
            "names of files"
        )
        return
    with patch("jax.process_count", lambda *_: 2), patch("jax.process_index", lambda *_: 1):
        other = _hashes(load_data(config))
    if other != known:
        yield (
            f"{name}.load() returns other examples if there are two processes: return all examples "
            "in each process, and each one reads its own part"
        )


def data_are_sound(trial: Trial) -> Iterator[str]:
    """All numbers are finite, and the validation examples are new."""
    for split in ("train", "validation"):
        for name, array in leaves(_rows(getattr(trial.data, split))):
            if array.dtype.kind == "f" and not np.isfinite(array).all():
                example = int(np.argwhere(~np.isfinite(array))[0][0])
                yield (
                    f"{name} of {split} example {example} is not finite: fill in or leave out "
                    "missing values"
                )
    validation = _hashes(trial.data, "validation")
    train = set(_hashes(trial.data, count=len(indexed(trial.data.train))))
    known = sum(each in train for each in validation)
    if known > MAX_OVERLAP * len(validation):
        yield (
            f"{known} of {len(validation)} validation examples are also training examples, so the "
            "validation loss is too low: split the examples before you repeat or mix them"
        )


def _rows(source: Any, count: int = EXAMPLES) -> Any:
    source = indexed(source)
    return read_rows(source, np.arange(min(count, len(source))))


def _hashes(data: Dataset, split: str = "train", count: int = EXAMPLES) -> list[bytes]:
    """Returns a hash of each of the first examples, at most 100,000."""
    arrays = [array for _, array in leaves(_rows(getattr(data, split), min(count, 100_000)))]
    return [
        hashlib.sha256(b"".join(array.tobytes() for array in example)).digest()
        for example in zip(*arrays, strict=True)
    ]


MESHES = (
    MeshConfig(data=8),
    MeshConfig(data=1, fsdp=8),
    MeshConfig(data=4, fsdp=2),
    MeshConfig(data=4, tensor=2),
    MeshConfig(data=2, fsdp=2, tensor=2),
    MeshConfig(data=4, context=2),
    MeshConfig(data=4, expert=2),
    MeshConfig(replica=2, data=4),
    MeshConfig(replica=4, data=1, fsdp=2),
    MeshConfig(replica=8, data=1),
)
TOLERANCE = {"loss": 1e-3, "gradient_norm": 1e-2}
"""Accepted differences of each metric, relative to one device. Another order of sums changes it by
less than 1e-4."""


def losses_are_equal_on_all_meshes(trial: Trial) -> Iterator[str]:
    """Starts from the same parameters, and compares losses and gradients."""
    compared: list[str] = []
    smaller = (MeshConfig(data=count) for count in range(7, 1, -1) if not compared)
    for mesh in itertools.chain(MESHES, smaller):
        try:
            setup = trial.on(mesh)
        except UserError:  # the experiment does not use one of these axes
            continue
        if difference := first_difference(trial, setup):
            yield f"{difference}: {trial.model_name} or the loss depends on how a batch is split"
            return
        compared.append(describe(setup.mesh))
    if compared:
        log(f"  compared with one device: {', '.join(compared)}")
    elif jax.device_count() == 1:
        fix = "call research.create_virtual_devices(8) first, or use --cpu-devices 8"
        if jax.default_backend() != "cpu":
            fix = "use --cpu-devices 8, or JAX_PLATFORMS=cpu with JAX_NUM_CPU_DEVICES=8"
        yield f"no mesh was compared, because there is only one device: {fix}"
    else:
        yield "no mesh was compared, because none divides the batch: use a --data.batch of 32"


ONE = MeshConfig(data=1)
WIDE, NARROW = (2.0**-20, 2e-3), (2.0**-8, 5e-2)
"""The disturbance of the reference, and the accepted share of an array's change. Sums in float32
differ by a few times 2^-24, and one ReLU at its kink changes a gradient by about 1e-3. With 16
bits, each result is rounded by up to 2^-8, and a gradient passes through tens of them."""


def updates_equal_plain_flax(trial: Trial) -> Iterator[str]:
    """Compares all arrays in two synchronous updates, on the run's mesh and on stages."""
    own, wide = replace(trial.original.mesh, replica=1), {"compute.dtype": None}
    staged = [m for m in (own, replace(ONE, stage=own.stage), replace(ONE, stage=2)) if m.stage > 1]
    split = wide | {"optimizer.microbatches": max(trial.experiment.optimizer.microbatches, 2)}
    forms: dict[str, Any] = {
        "without stages": (wide, [replace(own, stage=1), ONE]),
        "with stages that skip idle passes": (split | {"pipeline.skip_idle": True}, staged),
        "with stages in lockstep": (split | {"pipeline.skip_idle": False}, staged),
    }
    forms |= {"in mixed precision": ({}, [own, ONE])} if trial.experiment.compute.dtype else {}
    for form, (settings, meshes) in forms.items():
        try:
            setup = trial.synchronous(settings, meshes)
            form += f" ({describe(setup.mesh)})"
            updates = _compare_updates(trial.reference, setup)
            if problem := updates.problem:
                yield f"{form}, {problem} in plain Flax: report this, and avoid these settings"
                return
            log(f"  {updates.agreement(form)}")
        except UserError as error:
            log(f"  not compared {form}: {error}")


class _Updates(NamedTuple):
    """The outcome of a comparison with plain Flax."""

    problem: str | None = None
    undecided: Sequence[str] = ()
    """The parameters for which rounding could hide a factor of 2 in each update."""
    num_parameters: int = 0

    def agreement(self, form: str) -> str:
        """Says how much a comparison without a problem has shown."""
        if not self.undecided:
            return f"equal {form}"
        count = len(self.undecided)
        arrays = f"{count} of {self.num_parameters} arrays, such as {self.undecided[0]}"
        if 2 * count < self.num_parameters:  # Adam makes a step of a gradient that is only rounding
            return f"equal {form}, but cannot decide {arrays}"
        return (
            f"cannot decide {form}, because rounding could hide a factor of 2 in {arrays}: check "
            "the model in float32, or with fewer layers"
        )


@jax.default_matmul_precision("highest")  # accelerators would round to fewer bits
def _compare_updates(reference: Reference, setup: RunSetup) -> _Updates:
    single = setup.training.engine.single
    if not single.sees_whole_batch:
        raise UserError("its settings let each microbatch stand for the batch")
    steps = first_steps(setup, 2, keep=True)
    noise, share = NARROW if reference.has_16_bits or single.built.compute.dtype else WIDE
    with jax.set_mesh(reference.setup.mesh):
        states = steps.initial, *steps.states
        first, *found = ((single.layout.listed(each.parameters), each.buffers) for each in states)
        plain = (reference.train(*first, noise * (n > 0), n) for n in range(5))
        undecided = []
        for step, trees in enumerate(zip(found, *plain, strict=True), 1):
            for start, own, right, *disturbed in zip(first, *trees, strict=True):
                if problem := first_differing_array(own, right, start, share, disturbed):
                    return _Updates(f"after update {step}, {problem}")
            _, right, *disturbed = (parameters for parameters, _ in trees)
            undecided.append({*undecided_arrays(right, first[0], disturbed)})
    in_all_updates = sorted(set.intersection(*undecided))
    return _Updates(undecided=in_all_updates, num_parameters=len(jax.tree.leaves(first[0])))


def microbatches_change_nothing(trial: Trial) -> Iterator[str]:
    """Compares the first loss with that of the whole batch. Some models are meant to change it."""
    parts = trial.experiment.optimizer.microbatches
    if parts == 1:
        return
    try:
        plain = trial.reference
    except UserError as error:
        return log(f"  not compared: {error}")
    with jax.set_mesh(plain.setup.mesh), jax.default_matmul_precision("highest"):
        whole, split = plain.first_losses()
    if abs(split - whole) > (NARROW[0] if plain.has_16_bits else RELATIVE) * max(abs(whole), 1):
        text = f"{parts} microbatches change the loss from {whole:.6g} to {split:.6g}"
        if not plain.model.sees_whole_batch:
            log(f"  {text}")
        else:
            fix = "use --optimizer.microbatches 1, or leave out --independent-examples"
            yield f"{text}, because {trial.model_name} or its loss mixes examples: {fix}"


def first_difference(trial: Trial, setup: RunSetup) -> str | None:
    """Describes the first metric of `setup` that differs from one device, or returns None."""
    alone = trial.steps_alone
    problem, _ = compare(first_steps(setup, trial.steps, alone.initial), alone, metrics=TOLERANCE)
    return problem and f"on {describe(setup.mesh)} devices, {problem}"


FACTOR = 1.5
"""Largest accepted ratio to the theory. Statistics of the user's layers are in no formula."""
STATISTICS = 4096
"""Bytes that are always accepted."""


def step_sends_what_it_needs(trial: Trial) -> Iterator[str]:
    """Compares the compiled step for all devices with theory."""
    if trial.alone.training.setup.loss.compares_examples:
        return  # the examples of all devices have to meet
    if not trial.alone.training.engine.theory_covers_models:
        log("  not compared, because no formula has the collectives of these local steps")
        return
    experiment = replace(trial.experiment, mesh=MeshConfig())
    if not trial.alone.training.engine.single.built.separates_examples():
        # Each microbatch of such a model sends its gradients, which is no mistake of the user.
        optimizer: Any = experiment.optimizer
        experiment = replace(experiment, optimizer=replace(optimizer, microbatches=1))
    try:
        inspection = inspect_experiment(experiment)
    except UserError:  # there is no theory, or the small batch does not divide
        return
    sent = sum(row.wire for row in inspection.traffic)
    expected = sum(row.expected or 0 for row in inspection.traffic)
    if sent > FACTOR * expected + STATISTICS:
        row = max(inspection.traffic, key=lambda row: row.wire - (row.expected or 0))
        yield (
            f"on {inspection.mesh['data']} devices, each sends {sent / 1000:,.0f} kB in a step, "
            f"but needs to send only {expected / 1000:,.0f} kB: {trial.model_name} mixes the "
            f"examples of all devices, mostly in {row.largest:.200}"
        )


def examples_have_bounded_influence(trial: Trial) -> Iterator[str]:
    """Leaves out each of a few examples, and compares the sums to which noise is added."""
    if (training := trial.alone.training).account is None:
        return

    def read(indexes: np.ndarray) -> Example:
        return trial.examples(len(indexes))

    if problem := excess_influence(training, read, trial.steps_alone.state):
        yield f"{problem}: {trial.model_name} mixes the examples of a batch"


def resuming_changes_nothing(trial: Trial) -> Iterator[str]:
    """Trains a run, removes its last checkpoint as a kill would, and continues."""
    if trial.alone.needs_secret:
        return  # a resumed private run has new noise
    last = trial.steps + 1
    killed = (last + 1) // 2  # step of the checkpoint from which the run continues
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "run")
        settings = replace(
            trial.experiment.run,
            steps=last,
            checkpoint_every=killed,
            keep_checkpoints=2,
            evaluate_every=0,
            evaluate_batches=1,
            directory=str(path),
            tensorboard=False,
            wandb_project=None,
        )
        experiment = replace(trial.experiment, run=settings, mesh=MeshConfig())
        with contextlib.redirect_stdout(io.StringIO()):
            with contextlib.suppress(Preempted):
                _train(experiment)
            if max(complete_steps(path / "checkpoints"), default=0) < last:
                raise KeyboardInterrupt  # a signal has stopped the training
            expected = _state(path)
            for step in complete_steps(path / "checkpoints"):
                if step > killed:
                    shutil.rmtree(path / "checkpoints" / str(step))
            resume(path)
        if not same_bits(_state(path), expected):
            yield (
                "a run that was killed and resumed has other parameters than one that was not: "
                "the model, the data or the optimizer keeps values outside of its state"
            )


def _train(experiment: Experiment) -> None:
    """Trains on all devices, with a larger batch if that of one device does not divide."""
    data: Any = experiment.data
    for factor in (1, 2, 4):
        with contextlib.suppress(UserError):
            train(replace(experiment, data=replace(data, batch=factor * data.batch)))
            return
    train(experiment)


def _state(path: Path) -> Any:
    """Returns the state of the newest checkpoint, in NumPy."""
    folder = RunFolder.existing(path)
    with own_source(folder):
        return jax.device_get(LoadedRun(folder).state)
