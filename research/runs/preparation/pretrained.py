"""Finds and opens the weights from which a run starts.

`--run.initialize-from` names a run, an export, an Orbax tree, safetensors or a Hugging Face model.
Each process reads only the shards of its own devices from the files.
"""

import contextlib
import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Literal, NamedTuple

import jax

from research.base.cache import cache_folder
from research.base.paths import is_address
from research.errors import RunError, UserError, in_one_line
from research.experiment import Experiment
from research.hosts.group.processes import on_process_0
from research.models import huggingface
from research.models.classifiers import ClassifierConfig
from research.models.huggingface.classifier_weights import ClassifierWeights
from research.models.huggingface.hub import with_revision
from research.models.huggingface.tensors import WeightFiles, digest_of_files, index_in
from research.models.huggingface.transformer_weights import TransformerWeights
from research.run_folder.storage import digests, disk_errors
from research.run_folder.storage.checkpoints import StoredArrays
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.run_folder.storage.kept_steps import Step, fetch_chosen
from research.run_folder.storage.remote_runs import fetch_checkpoint, fetch_files
from research.run_folder.storage.translation import Weights


class Start(NamedTuple):
    """The place of initial weights."""

    kind: Literal["run", "orbax", "safetensors", "huggingface"]
    path: Path
    step: Step = None


def find_start(place: str) -> Start:
    """Returns what `--run.initialize-from` names. A step follows an `@`. Reads no weights."""
    name, at, chosen = place.rpartition("@")
    has_step = at and (chosen.isdecimal() or chosen == "best") and not os.path.exists(place)
    step: Step = None if not has_step else "best" if chosen == "best" else int(chosen)
    path = Path(name if has_step else place)
    if path.name.isdecimal() and is_run(path.parent.parent) and path.parent.name == "checkpoints":
        return Start("run", path.parent.parent, int(path.name))
    if is_address(place) or is_run(path) or (has_step and path.is_absolute() and not path.exists()):
        return Start("run", path, step)
    if path.is_file() or path.suffix == ".safetensors":
        return Start("safetensors", path)
    if (path / "config.json").exists() or not path.exists():
        return Start("huggingface", Path(place))
    if len(files := disk_errors.matching(path, "*.safetensors")) == 1 or index_in(path):
        return Start("safetensors", files[0] if len(files) == 1 else path)
    return Start("orbax", path, step)


def is_run(path: Path) -> bool:
    """Returns whether `path` is a run folder. An export has a config.json too."""
    files = ("checkpoints", "environment.json")
    return (path / "config.json").exists() and any((path / name).exists() for name in files)


def is_hugging_face(place: str | None) -> bool:
    """Returns whether the weights at `place` have the names of `transformers`."""
    return place is not None and find_start(place).kind == "huggingface"


def chosen_checkpoint(run: RunFolder, step: Step) -> int:
    """Returns the number of a checkpoint (None: the newest). Raises UserError if it is not kept."""
    if step is None:
        fetch_checkpoint(run.path)
    chosen: int | str = max(complete_steps(run.checkpoints), default=0) if step is None else step
    return fetch_chosen(run, chosen, run.read("config")["run"].get("keep_best"))


def weights_in_files(experiment: Experiment) -> Weights:
    """Returns the arrays that `--run.initialize-from` names. Of a run, these are the arrays of its
    checkpoint as they were saved. Raises UserError if they cannot be read."""
    kind, path, step = find_start(experiment.run.initialize_from or "")
    if kind == "run":
        run = RunFolder.existing(path)
        path = run.checkpoints / str(chosen_checkpoint(run, step))
        try:
            fetch_files(path)
            digests.check(path)
        except digests.Damaged as error:
            raise UserError(f"{path} is damaged ({error}): choose another step") from None
        if reason := run.why_abandoned(path):
            raise UserError(
                f"{path} is of another line, because {reason}: choose another step, or move it out "
                "of the run and give its new path"
            )
    elif kind == "orbax" and step is not None:
        if step not in (steps := complete_steps(path)):
            raise UserError(f"{path} has no step {step}: choose one of the steps {steps}")
        path /= str(step)
    if kind == "orbax":
        _check_copy(path.parent if path.name == digests.COVERED else path)
    if kind != "safetensors":
        return orbax_weights(path)
    files = WeightFiles(path)

    def placed(name: str, like: jax.ShapeDtypeStruct) -> jax.Array:
        return jax.make_array_from_callback(
            like.shape,
            like.sharding,
            lambda index: files.read(name, index or ()).astype(like.dtype),
        )

    shapes = {name: stored.shape for name, stored in files.tensors.items()}
    return Weights(shapes, lambda wanted: {name: placed(name, wanted[name]) for name in wanted})


def _check_copy(checkpoint: Path) -> None:
    """Raises UserError if a checkpoint that was copied out of its run fails its digests."""
    if digests.origin(checkpoint).step is None:  # another program has written it
        return
    try:
        digests.check(checkpoint)
    except digests.Damaged as error:
        raise UserError(
            f"{checkpoint} is damaged ({error}): copy it again, or delete its {digests.NAME} if "
            "you have changed it on purpose"
        ) from None


def orbax_weights(folder: Path) -> Weights:
    """Returns the arrays of a tree that Orbax has saved, alone or as an item of a checkpoint."""
    places = (folder, *disk_errors.matching(folder, "*"))
    trees = [place for place in places if "_METADATA" in disk_errors.names_in(place)]
    if len(trees) != 1:
        found = f"the trees {', '.join(sorted(t.name for t in trees))}" if trees else "no weights"
        raise UserError(
            f"{folder} has {found}: give --run.initialize-from a run, an export, one Orbax tree, a "
            "file of safetensors or a Hugging Face model"
        )
    disk_errors.quiet_orbax()
    path = trees[0].absolute()

    @contextlib.contextmanager
    def explained() -> Iterator[None]:
        try:
            yield
        except Exception as error:  # damaged files raise many kinds of errors in Orbax
            if disk_errors.is_failed_read(error):
                problem = f"{path} cannot be read ({disk_errors.reason(error)}), but may be intact"
                raise RunError(f"{problem}: check the disk and try again") from error
            problem = in_one_line(error)
            raise UserError(f"{path} cannot be read ({problem}): restore it from a copy") from None

    with explained():
        stored = StoredArrays(path)

    def read(wanted: dict[str, jax.ShapeDtypeStruct]) -> dict[str, jax.Array]:
        with explained():
            return stored.read(wanted)

    return Weights(stored.shapes, read, stored.orders)


def with_known_base(experiment: Experiment) -> Experiment:
    """Returns `experiment` with the digest and the type of the weights below its adapter, and with
    their revision on the Hub. Without an adapter, the checkpoints hold all weights.

    Raises UserError if the weights are not those that the experiment already names.
    """
    place, adapter = experiment.run.initialize_from, experiment.adapter
    if place is None or adapter is None:
        return experiment
    start, types = find_start(place), set[str]()
    if start.kind == "huggingface":
        is_classifier = isinstance(experiment.model, ClassifierConfig)
        kind = ClassifierWeights if is_classifier else TransformerWeights
        files, place = kind(huggingface.find_model(place)).files, with_revision(place)
        paths, types = files.paths, {x.dtype for x in files.tensors.values() if len(x.shape) > 1}
    else:
        paths = _files_of(start)
    digest = on_process_0(lambda: digest_of_files(paths, cache_folder() / "digests"))
    if adapter.base_digest not in (None, digest):
        raise UserError(
            f"the weights of {place} are not those that this adapter belongs to (their digest was "
            f"{adapter.base_digest!s:.12}, and is {digest[:12]}): restore them, or start a new run "
            "with --adapter.base-digest None"
        )
    if adapter.base_dtype == "auto":
        adapter = replace(adapter, base_dtype="bfloat16" if types == {"BF16"} else "float32")
    return replace(
        experiment,
        adapter=replace(adapter, base_digest=digest),
        run=replace(experiment.run, initialize_from=place),
    )


def _files_of(start: Start) -> list[Path]:
    """Returns the files with the weights below an adapter. Raises UserError if they are gone."""
    path = start.path
    if start.kind == "run" and (is_address(path) or path.exists()):
        run = RunFolder.existing(path)
        path = run.checkpoints / str(chosen_checkpoint(run, start.step)) / digests.COVERED
        with contextlib.suppress(digests.Damaged):  # whoever reads the weights reports it
            fetch_files(path.parent)
    elif start.step is not None:
        path /= str(start.step)
    if not path.exists():
        raise UserError(f"the weights below this adapter were in {path}: bring them back")
    return sorted(file for file in (path, *disk_errors.files_below(path)) if file.is_file())
