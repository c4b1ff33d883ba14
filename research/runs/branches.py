"""Begins a run from a step of another run, and records where it comes from.

A branch gets a copy of its parent's files up to that step, so the parent can be deleted. If another
algorithm or optimizer has another state, the branch replaces the copied checkpoint by that state.
"""

import contextlib
import json
import os
import shutil
import stat
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx

from research.algorithms import Engine
from research.base import Tree
from research.base.durable_files import sync
from research.base.file_status import exists, is_dir, is_file
from research.base.paths import expand_home, is_address, shown_path
from research.data import Dataset, load_data
from research.errors import Diverged, UserError
from research.experiment import Experiment
from research.hosts.group.log import inform, log, print_summary, spinner, warn_of_failure
from research.hosts.group.processes import barrier, count, is_first, on_process_0
from research.models.wrapping.any_module import buffers_of
from research.parallel.spmd.compilation import compile_on_all_processes
from research.privacy.origins import without_ledger
from research.recipe.evaluation.one_model import evaluator_of
from research.recipe.model import as_weights
from research.run_folder.opening import locked, newest_folder
from research.run_folder.resuming.detours import Detours
from research.run_folder.storage import digests
from research.run_folder.storage.arrays.state_checks import StateGuard
from research.run_folder.storage.arrays.translation import (
    Translation,
    Weights,
    by_path,
    leaf_name,
    shapes_of,
)
from research.run_folder.storage.folder import (
    BRANCHING,
    RunFolder,
    complete_steps,
    create_default_folder,
    write_atomically,
)
from research.run_folder.storage.ledger import write_entries
from research.run_folder.storage.logs.kept_steps import Step
from research.run_folder.storage.logs.metrics import read, remove_records_after
from research.run_folder.storage.outcomes import OUTCOME
from research.run_folder.storage.private_runs import close, has_private_data
from research.run_folder.storage.remote_runs import (
    check_new,
    fetch_checkpoint,
    fetch_files,
    on_other_disks,
    read_file,
    remember_address,
    share,
)
from research.run_folder.storage.saving.checkpoint_writer import Attachments
from research.run_folder.storage.saving.checkpoints import Checkpoints
from research.run_folder.storage.saving.remote_checkpoints import gather_checkpoints
from research.run_folder.timing.goodput import GOODPUT
from research.runs.migrations.data_digest import read_with_digest
from research.runs.migrations.earlier_behavior import take_over
from research.runs.origins.gathering import origins_of_branch
from research.runs.origins.inheritance import origins_of_unit
from research.runs.preparation.consumed import Consumed
from research.runs.preparation.initial_weights import misfit_shapes
from research.runs.preparation.pretrained import chosen_checkpoint, find_start, orbax_weights
from research.runs.preparation.pretrained_inputs import with_encoding_of
from research.runs.preparation.privacy_releases import (
    forget_releases_after,
    shares_ledger,
    with_noise_after,
    with_releases_of,
)
from research.runs.preparation.restore import LoadedRun, loaded_beside, stored_modules
from research.runs.preparation.saved_experiment import save_experiment
from research.runs.preparation.setup import RunSetup, check_trainable
from research.runs.storage.origin_list import ORIGINS, has_records, origins_of, write_origins
from research.runs.storage.parent import Parent
from research.runs.storage.privacy_records import compare_units, is_private
from research.runs.storage.provenance import identity_of_run
from research.runs.storage.trust import APPROVED, CONFIG_FILE, approve_code

NO_FIXED_ORDER = (
    "--skip-batches needs batches in a fixed order, but this algorithm samples them anew in every "
    "step: leave it out, and use another --run.seed"
)


class Fork(NamedTuple):
    """Where a branch leaves its parent."""

    step: Step = None
    """Step of the parent at which the branch begins (None: the newest intact checkpoint)."""
    skip_batches: int = 0
    is_best: bool = False

    def resolved(self, parent: RunFolder) -> "Fork":
        """Returns the fork with the number of its step. Raises UserError if that is not kept."""
        if self.step is None:
            return self
        return Fork(chosen_checkpoint(parent, self.step), self.skip_batches, self.step == "best")


def parent_of_weights(run_setup: RunSetup) -> Parent:
    """Returns the run or the files from which a new run has its weights. The Hub counts as none."""
    if (place := run_setup.experiment.run.initialize_from) is None:
        return Parent()
    kind, path, step = find_start(place)
    if kind == "huggingface" and not exists(path):
        return Parent()
    if kind != "run" and not has_records(RunFolder(path.parent if is_file(path) else path)):
        return Parent(takes="weights")
    return Parent(str(path), step if isinstance(step, int) else None, takes="weights")


def parent_of_branch(parent: RunFolder, step: int, fork: Fork) -> Parent:
    """Returns the record of a run that continues `parent` after `step`."""
    return Parent(
        run=str(parent.path.absolute()),
        step=step,
        takes="state",
        group=identity_of_run(parent.path).group,
        skip_batches=fork.skip_batches,
        offset=Parent.read(parent.path).offset,
    )


# The copy -----------------------------------------------------------------------------------------

NOT_INHERITED = (
    *(".*", "*.part", "privacy.key", "wandb*", "stacks", "index.html", "*.svg", "sample.txt"),
    *("evaluation*.json", "tasks.json", "result.json", "not_finite.json", "parent.json"),
    f"{ORIGINS}.json",
    APPROVED,
    OUTCOME,
    GOODPUT,
)
"""Files that belong to one run alone, or to its end."""


def default_place(parent: RunFolder, fork: Fork) -> str:
    """Creates a folder for a branch that was given none, and returns its path."""
    suffix = "branch" if fork.step is None else f"from-{fork.step}"
    name = f"{parent.path.resolve().name}-{suffix}"
    return on_process_0(lambda: str(create_default_folder(name)))


def branch_own_loop(path: Path | str, fork: Fork, directory: Path | str | None) -> Path:
    """Returns a new folder, in which the user's script can continue a step of its run."""
    if is_address(directory) or count() > 1:
        raise UserError("a branch of your own loop needs a single process, and a folder on a disk")
    parent = newest_folder(path)
    fork = fork.resolved(parent)
    place = expand_home(os.fspath(directory)) if directory else default_place(parent, fork)
    folder = RunFolder(Path(place))
    # Only the script knows the length of the branch.
    with branched(parent, folder, place, fork, end=lambda _: sys.maxsize, check=lambda _: None):
        step = Parent.read(folder.path).step or 0
        detours = Detours.read(folder)
        skipped = detours.skips.get(step, 0) + fork.skip_batches
        detours.skipping(step, skipped)._replace(branch_step=step).write(folder)
        (folder.path / BRANCHING).unlink()
    log(f"{place} is a branch at step {step}: give it to `open_run`, and start your script")
    return folder.path


@contextlib.contextmanager
def branched(
    parent: RunFolder,
    folder: RunFolder,
    place: str,
    fork: Fork,
    end: Callable[[int], int],
    check: Callable[[Path | None], None],
) -> Iterator[None]:
    """Copies `parent` into the new `folder`, and locks that. Removes the copy again if an error
    comes before the new run has recorded its settings. `end` is that of `copy_run`."""

    def create() -> None:
        if folder.path.resolve().is_relative_to(parent.path.resolve()):
            raise UserError(f"--run.directory {place} is inside of {parent.path}: choose another")
        if folder.is_in_use():
            raise UserError(f"{place} is in use by a process: choose another --run.directory")
        if exists(folder.path / BRANCHING):  # after a kill
            with folder.locked():
                folder.remove_copy(folder.read_as_stored(Path(BRANCHING).stem)["before"])
        check_new(place)
        folder.create()
        if has_private_data(parent.path):
            close(folder.path)

    def copy() -> None:
        folder.write(Path(BRANCHING).stem, {"before": before})
        copy_run(parent, folder, end, fork)
        remember_address(folder.path, place)

    on_process_0(create)
    with locked(folder, place, is_new=True):
        before = os.listdir(folder.path) if is_first() else []
        inherited = read_file(parent.path / "environment.json")
        try:
            check(None if is_address(place) else folder.path)
            fetch_checkpoint(parent.path)
            with spinner("copying the run"):
                on_process_0(copy)
                if is_address(place):
                    share(folder.path, place)
                    on_other_disks(folder.path, lambda: copy_arrays(parent, folder))
            yield
        except BaseException:
            is_unused = read_file(folder.path / "environment.json") in (None, inherited)
            if is_first() and is_unused and not folder.loss():
                folder.remove_copy(before)
                folder.remove_if_unused()
            raise


def copy_run(parent: RunFolder, branch: RunFolder, end: Callable[[int], int], fork: Fork) -> None:
    """Copies what a new run needs to continue `parent`, and changes nothing there. `end` returns
    its number of steps, if it begins at a step.

    Raises UserError if there is nothing to continue, or if the new folder has such files already.
    """
    kept = [fork.step] if isinstance(fork.step, int) else complete_steps(parent.checkpoints)
    on_line = [step for step in kept if not parent.why_abandoned(parent.checkpoints / str(step))]
    first = next((s for s in reversed(on_line) if is_intact(parent.checkpoints / str(s))), None)
    if first is None:
        which = "checkpoint" if fork.step is None else f"checkpoint of step {fork.step}"
        raise UserError(
            f"{parent.path} has no intact {which} from which {branch.path} could continue: choose "
            "another step, or start a new run with `research train`"
        )
    for left_out in (step for step in kept if step > first and step not in on_line):
        reason = parent.why_abandoned(parent.checkpoints / str(left_out))
        warn_of_failure(f"checkpoint {left_out} of {parent.path} is not used, because {reason}")
    if first >= (steps := end(first)):
        raise UserError(
            f"{parent.path} is at step {first} of {steps}, so {branch.path} has nothing to train: "
            "use a larger --run.steps"
        )
    names = {path.name for path in parent.path.iterdir()}
    names = {name for name in names if not any(fnmatch(name, each) for each in NOT_INHERITED)}
    for name in sorted({*names, "privacy.key"} & {path.name for path in branch.path.iterdir()}):
        raise UserError(f"{branch.path} already has {name}: choose another --run.directory")
    record = parent_of_branch(parent, first, fork)
    origins = origins_of_branch(parent, first, fork.is_best)
    try:
        identity = branch.identity()
        # The checkpoints come first, because a running parent deletes them.
        for step in map(str, on_line[on_line.index(first) :]):
            digests.check_origin(parent.checkpoints / step, parent.known_identity())
            copy_synced(parent.checkpoints / step, branch.checkpoints / step)
        for name in names - {"checkpoints", "config.json"}:
            copy_synced(parent.path / name, branch.path / name)
        for checkpoint in branch.checkpoints.iterdir():
            digests.change_run(checkpoint, identity)
        branch.record_first_checkpoint(first)
        write_entries(branch, [])  # the parent keeps what it has promised
        record.write(branch.path)
        write_origins(branch.path, origins)
        approve_code(branch, parent.read("config"))  # opening the parent has checked it
        copy_synced(parent.path / "config.json", branch.path / "config.json")  # makes it a run
        if fork.step is not None:
            remove_records_after(branch.metrics, first)
            forget_releases_after(branch, first)
    except OSError as error:
        raise UserError(
            f"cannot copy {parent.path} to {branch.path} ({error}): check both disks, or choose "
            "another --run.directory"
        ) from None


def copy_arrays(parent: RunFolder, mirror: RunFolder) -> None:
    """Gives the mirror of a new branch the arrays of its checkpoint, which its address lacks."""
    step = str(Parent.read(mirror.path).step)
    source, target = parent.checkpoints / step, mirror.checkpoints / step
    fetch_files(source)
    for name in digests.listed(target):
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        copy_synced(source / name, target / name)


def is_intact(checkpoint: Path) -> bool:
    """Returns whether a checkpoint has the files that its digests name."""
    with contextlib.suppress(digests.Damaged):
        fetch_files(checkpoint)
        digests.check(checkpoint)
        return True
    return False


def copy_synced(source: Path, target: Path) -> None:
    """Copies a file or a folder. The copy is as private as its source, but writable."""
    mode = stat.S_IMODE(source.stat().st_mode) | stat.S_IWUSR
    if is_dir(source):
        target.mkdir(mode, parents=True)
        for path in source.iterdir():
            copy_synced(path, target / path.name)
    else:
        target.touch(mode)
        shutil.copyfile(source, target)
    sync(target)


# Other data and other privacy ---------------------------------------------------------------------


def with_parents_encoding(
    folder: RunFolder, saved: Experiment, changed: Experiment, is_other_data: bool
) -> Experiment:
    """Returns the `changed` experiment of a branch, whose new data are encoded like the old ones.
    A run that becomes private would also estimate its encoding again."""
    if exists(Path(str(getattr(changed.data, "tokenizer", None)), "data.json")):  # of a run
        return changed.replace({"data.tokenizer": str(folder.path.absolute())})
    if saved.algorithm.privacy_needs() == changed.algorithm.privacy_needs() and (
        not is_other_data or load_data(changed.data).digest == _digest_of_data(folder)
    ):
        return changed
    return with_releases_of(saved, with_encoding_of(folder.path, changed))


def _digest_of_data(folder: RunFolder) -> str:
    data = read_with_digest(folder, "data")
    return str(data.get("loaded_digest", data["digest"]))


def with_privacy_of_branch(
    run_setup: RunSetup, folder: RunFolder, saved: Experiment, changed: Experiment
) -> RunSetup:
    """Returns the setup of a new branch, which continues its parent's ledger or begins its own.

    A branch has a new secret key, so no noise is used for two gradients. Raises UserError if its ε
    would not hold with that.
    """
    account, distillation = run_setup.training.account, run_setup.experiment.distillation
    parent = Parent.read(folder.path)
    has_noisy_labels = distillation and distillation.uses_secret
    if has_noisy_labels or (account is not None and account.event.groups):
        reason = "its labels are noisy" if has_noisy_labels else "its steps depend on each other"
        raise UserError(
            f"this private run cannot be a branch of {parent.run}, because {reason}, and two "
            "branches cannot share their noise: resume that run, or use --run.initialize-from"
        )
    inherits = account is not None and is_private(folder.path) and shares_ledger(saved, changed)

    def record() -> None:
        origins = origins_of(folder)
        if account is not None and inherits:  # the ε of the parent is included
            config, digest = run_setup.experiment.to_json(), run_setup.data.digest
            unit = compare_units(folder, config, account.budget.unit, digest)  # still the copy
            origins += origins_of_unit(unit)
        else:
            origins = without_ledger(origins)
        write_origins(folder.path, origins)
        for name in () if inherits else ("releases.json", "guarantee.json"):
            (folder.path / name).unlink(missing_ok=True)

    if account is None and is_private(folder.path):
        inform(f"{parent.run} is private, but this branch is not: no ε holds for its model")
    on_process_0(record)
    if not inherits:
        return with_noise_after(run_setup, changed, parent.step or 0)
    inform(
        f"this run has new noise, and its ε includes the steps of {parent.run} up to "
        f"{parent.step}; if that run or another branch of it trains on, or has done so, their "
        "further ε adds to this one"
    )
    return run_setup


def adopt(run_setup: RunSetup, folder: RunFolder, saved: Experiment) -> Experiment:
    """Fits the copy in a branch's folder to its data and its algorithm, and returns the experiment
    that its checkpoint then has. Raises UserError if the weights do not fit its model."""
    experiment, training = run_setup.experiment, run_setup.training
    parent = Parent.read(folder.path)
    step, data = parent.step or 0, run_setup.data
    print_summary(branch=f"of {shown_path(str(parent.run))} at step {step}")
    digest = _digest_of_data(folder)
    is_new_data = digest != data.loaded_digest and not data.has_digest(digest)
    if parent.skip_batches and not hasattr(training.batches, "shift"):
        raise UserError(NO_FIXED_ORDER)
    consumed = Consumed.read(folder, saved).continued(run_setup, saved, step, is_new_data)
    if is_new_data:
        print_summary(new_data=f"{data.name}, from the first batch of each new source")
    state = None
    if _has_other_state(run_setup, folder, saved, step) or (is_new_data and data.num_clients):
        check_trainable(training, experiment.algorithm)
        state = _translated(loaded_beside(experiment, folder, step), run_setup, is_new_data)
        _check_first_state(state, str(parent.run), step)
    has_same_clients = saved.algorithm == experiment.algorithm or _has_clients_of(folder, data)
    barrier("consumed")  # all have read the files
    on_process_0(lambda: consumed.skipping(step, parent.skip_batches).write(folder))
    stored_digest = read_with_digest(folder, "data")["digest"]
    if state is None and has_same_clients and data.has_digest(stored_digest):
        return saved

    def remove() -> None:
        take_over(folder, saved, step)
        names = ["config.json", "history.json", "clients.json", "clients.svg"]
        if is_new_data:  # evaluations of other data cannot be compared
            records = [
                {name: value for name, value in record.items() if "validation_" not in name}
                for record in read(folder.metrics)
            ]
            write_atomically(folder.metrics, "".join(json.dumps(r) + "\n" for r in records))
            names += ["batch_sizes.json", f"source/{CONFIG_FILE}"]
            shutil.rmtree(folder.path / "arrays", ignore_errors=True)
        for name in names:
            (folder.path / name).unlink(missing_ok=True)
        if state is not None:
            shutil.rmtree(folder.checkpoints)
            (folder.path / "server" / f"{step}.json").unlink(missing_ok=True)  # of real workers

    def write() -> None:
        for name, content in data.files().items():
            folder.write(name, content)
        if saved.model != experiment.model:
            folder.keep_config(replace(experiment, model=saved.model).to_json())
        save_experiment(experiment, folder)

    stream = folder.checkpoints / str(step) / digests.POSITION
    position = on_process_0(lambda: stream.read_text().strip() if exists(stream) else "")
    on_process_0(remove)
    if state is not None:
        with contextlib.closing(Checkpoints(folder.checkpoints, identity=folder.identity())) as new:
            orders = run_setup.training.engine.single.orders
            new.save(step, state, Attachments(position, orders))
            new.wait()
    on_process_0(write)
    if state is not None:
        gather_checkpoints(folder)
    return experiment


def _check_first_state(state: Tree, parent: str, step: int) -> None:
    """Raises Diverged for NaN in a branch's weights, and RunError if their replicas differ."""
    arrays = by_path(state)
    guard = StateGuard()
    guard.allow_inherited(arrays)
    kept = f"{shown_path(parent)} is unchanged"
    if flaw := guard.check(arrays, step, lambda: kept):
        raise Diverged(f"{flaw} at step {step}, and {kept}: branch from an earlier --step")


def _has_clients_of(folder: RunFolder, data: Dataset) -> bool:
    """Returns whether `data` have no clients, or exactly the clients that a run has stored."""
    if not data.num_clients:
        return True
    as_stored = json.loads(json.dumps(data.files().get("clients")))
    return bool(as_stored == folder.read("clients", missing_ok=True))


# Another state ------------------------------------------------------------------------------------


def _has_other_state(run_setup: RunSetup, folder: RunFolder, saved: Experiment, step: int) -> bool:
    experiment, abstract = run_setup.experiment, run_setup.training.engine.abstract_state
    if (saved.adapter is None) != (experiment.adapter is None):
        raise UserError(
            "a branch cannot add or remove an --adapter: start a new run with "
            f"--run.initialize-from {Parent.read(folder.path).run}@{step}"
        )
    parts = ("algorithm", "optimizer", "model", "objective", "adapter", "data")
    if all(getattr(saved, name) == getattr(experiment, name) for name in parts):
        return False
    if any(type(getattr(saved, name)) is not type(getattr(experiment, name)) for name in parts[:2]):
        return True
    stored = orbax_weights(folder.checkpoints / str(step))
    if stored.shapes == shapes_of(abstract):
        return False
    if (saved.model, saved.algorithm) != (experiment.model, experiment.algorithm):
        return True  # other widths or numbers of replicas may look like other rounds of layers
    single = run_setup.training.engine.single
    return bool(Translation(stored, abstract, lambda: single.descriptions).misfits)


def _translated(old: LoadedRun, run_setup: RunSetup, is_new_data: bool) -> Any:
    """Returns the state of `run_setup` at the step of `old`, with all that it can take from there.

    Every model starts from the mean of the old ones. The algorithm's own state starts anew.
    """
    training, engine = run_setup.training, run_setup.training.engine
    like = engine.single.as_stored(engine.single.abstract_state)
    before = old.engine.single.abstract_state

    orders = old.engine.single.orders

    def translation(stored: Tree, wanted: Tree, is_module: bool = False) -> Translation:
        return Translation(
            Weights.of(stored, orders, is_module), wanted, lambda: engine.single.descriptions
        )

    is_one_model = not (old.engine.is_ensemble or engine.is_ensemble)
    keeps_optimizer = (
        is_one_model
        and not (old.data.get("clients") or run_setup.data.num_clients)  # they have a server's
        and type(old.experiment.optimizer) is type(run_setup.experiment.optimizer)
        and not translation(before.optimizer, like.optimizer).misfits
        and all(_has_optimizer(f, f.abstract_state) for f in (old.engine, engine))
    )
    with jax.set_mesh(old.mesh):
        if old.engine.is_ensemble:
            inform("the parent is an ensemble, and this branch continues one of its members")
            parameters = evaluator_of(old.engine).parameters(old.state)
        else:
            parameters = _mean(old.engine, old.state.parameters)
        buffers = buffers_of(stored_modules(old.engine, old.state)[0])
        weights = by_path(parameters) | by_path(buffers)
        optimizer = _mean(old.engine, old.state.optimizer) if keeps_optimizer else None
    theirs, models = _beside_optimizer(old.state), old.engine.copies or 1
    has_moments = any(x.size > models for n, x in by_path(old.state).items() if n not in theirs)
    old.state = jax.tree.map_with_path(lambda path, _: theirs.get(leaf_name(path)), old.state)
    flatten = nnx.traversals.flatten_mapping
    wanted = as_weights(flatten(like.parameters) | flatten(like.buffers))
    if misfits := translation(weights, wanted, is_module=True).misfits:
        there, here = shapes_of(weights), shapes_of(wanted)
        raise UserError(
            f"step {old.step} of the parent belongs to another model: "
            f"{misfit_shapes(there, here, misfits)}; keep --model and the form of the data, or "
            "start a new run with --run.initialize-from"
        )
    with jax.set_mesh(run_setup.mesh):
        weights = translation(weights, wanted, is_module=True).read()
        if engine.single.plan.offload:
            state = training.programs.init_in_pieces(weights)
        else:
            state = compile_on_all_processes(training.programs.init.lower(weights))(weights)
        state, weights = _at_step(state, old.step), {}
        own = translation(theirs, _beside_optimizer(engine.abstract_state))
        is_same = type(old.experiment.algorithm) is type(run_setup.experiment.algorithm)
        if keeps_state := is_same and not is_new_data and not own.misfits:
            state = _with_leaves(state, _beside_optimizer(state), own.read())
        if optimizer is not None:
            new = engine.abstract_state.optimizer
            state = _with_leaves(state, state.optimizer, new)  # frees the new moments
            optimizer = translation(optimizer, like.optimizer).read()
            copies = jax.jit(
                lambda one: jax.tree.map(lambda a, b: jnp.broadcast_to(a, b.shape), one, new),
                out_shardings=jax.tree.map(lambda leaf: leaf.sharding, new),
            )(optimizer)
            state = _with_leaves(state, new, copies)
        if old.account and training.account and shares_ledger(old.experiment, run_setup.experiment):
            state = training.account.with_ledger_of(state, old.account, old.state)
    has_outer = any({"velocity", "momentum"} & {*name.split(".")[:3]} for name in theirs)
    dropped = ["optimizer"] * (has_moments and not keeps_optimizer)
    for name in dropped + ["outer optimizer"] * (has_outer and not keeps_state):
        inform(
            f"this branch drops the state of the parent's {name}, such as its momentum, because "
            "its own optimizer or algorithm cannot use it"
        )
    kept = {"the weights": True, "the optimizer": keeps_optimizer, "the algorithm": keeps_state}
    print_summary(
        kept=", ".join(name for name in kept if kept[name]),
        new=", ".join(f"the state of {name}" for name in kept if not kept[name]) or "nothing",
    )
    return state


def _has_optimizer(engine: Engine, state: Any) -> bool:
    """Returns whether `state.optimizer` is that of the run's step, once or for each model."""
    single = engine.single.abstract_state.optimizer
    return by_path(getattr(state, "optimizer", None)).keys() == by_path(single).keys()


def _mean(engine: Engine, tree: Tree) -> Tree:
    """Returns the arrays of one model, if the state has several. Counters are equal in all."""
    if engine.copies is None:
        return tree
    return jax.jit(
        lambda tree: jax.tree.map(
            lambda x: x.mean(0) if jnp.issubdtype(x.dtype, jnp.inexact) else x[0], tree
        )
    )(tree)


def _beside_optimizer(state: Any) -> dict[str, Any]:
    return {name: x for name, x in by_path(state).items() if "optimizer" not in name.split(".")}


def _with_leaves(state: Any, part: Tree, new: Tree) -> Any:
    given = dict(zip(map(id, jax.tree.leaves(part)), jax.tree.leaves(new), strict=True))
    return jax.tree.map(lambda leaf: given.get(id(leaf), leaf), state)


def _at_step(state: Any, step: int) -> Any:
    """Returns a new state whose schedules are at `step`. Adam still corrects its first moments."""

    def is_schedule(node: Any) -> bool:
        return type(node).__name__ in ("ScaleByScheduleState", "WrappedScheduleState")  # of optax

    nodes = jax.tree.leaves(state, is_leaf=is_schedule)
    counts = [state.step, *(node.count for node in nodes if is_schedule(node))]
    add = jax.jit(
        lambda counts: [c + step for c in counts], out_shardings=[c.sharding for c in counts]
    )
    return _with_leaves(state, counts, add(counts))
