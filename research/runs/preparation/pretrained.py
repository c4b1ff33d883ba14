"""Finds and opens the weights from which a run starts.

`--run.initialize-from` names a run, an export, an Orbax tree, safetensors or a Hugging Face model.
Each process reads only the shards of its own devices from the files.
"""

import contextlib
import os
from collections.abc import Iterator, Sequence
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
    """Returns what `--run.initialize-from` names. Reads no weights.

    runs/a, runs/a@best, runs/a/checkpoints/500, s3://bucket/a@500     a run
    w.safetensors, a folder with one such file or with an index        safetensors
    a folder with config.json, openai-community/gpt2@main              Hugging Face
    any other folder, with or without a step                           Orbax
    """
    path, step = _path_and_step(place)
    if _is_checkpoint_of_run(path):
        return Start("run", path.parent.parent, int(path.name))
    # A stored config still names a run after that run is deleted.
    is_deleted_run = step is not None and path.is_absolute() and not path.exists()
    if is_address(place) or is_run(path) or is_deleted_run:
        return Start("run", path, step)
    if path.is_file() or path.suffix == ".safetensors":
        return Start("safetensors", path)
    if (path / "config.json").exists() or not path.exists():
        return Start("huggingface", Path(place))  # on the Hub, an `@` begins the revision
    files = disk_errors.matching(path, "*.safetensors")
    if len(files) == 1:
        return Start("safetensors", files[0])
    if index_in(path):
        return Start("safetensors", path)
    return Start("orbax", path, step)


def _path_and_step(place: str) -> tuple[Path, Step]:
    """Divides `runs/a@500` and `runs/a@best` at the `@`, unless a file has that whole name."""
    name, at, ending = place.rpartition("@")
    if not at or os.path.exists(place):
        return Path(place), None
    if ending == "best":
        return Path(name), "best"
    if ending.isdecimal():
        return Path(name), int(ending)
    return Path(place), None


def _is_checkpoint_of_run(path: Path) -> bool:
    is_checkpoint = path.name.isdecimal() and path.parent.name == "checkpoints"
    return is_checkpoint and is_run(path.parent.parent)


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
    start = find_start(experiment.run.initialize_from or "")
    if start.kind == "safetensors":
        return _safetensors_weights(start.path)
    if start.kind == "run":
        return orbax_weights(_intact_checkpoint(start))
    if start.kind == "orbax":
        return orbax_weights(_intact_tree(start))
    return orbax_weights(start.path)  # which says that a Hugging Face folder has no such weights


def _intact_checkpoint(start: Start) -> Path:
    """Returns the checkpoint of a run. Raises UserError if it is damaged or abandoned."""
    run = RunFolder.existing(start.path)
    path = run.checkpoints / str(chosen_checkpoint(run, start.step))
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
    return path


def _intact_tree(start: Start) -> Path:
    """Returns the folder of an Orbax tree. Raises UserError if it is missing or damaged."""
    path = start.path
    if start.step is not None:
        steps = complete_steps(path)
        if start.step not in steps:
            raise UserError(f"{path} has no step {start.step}: choose one of the steps {steps}")
        path /= str(start.step)
    # The digests of a checkpoint lie beside the folder with its arrays.
    _check_copy(path.parent if path.name == digests.COVERED else path)
    return path


def _safetensors_weights(path: Path) -> Weights:
    """Returns the arrays in a file of safetensors, or in a folder with an index."""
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


class Base(NamedTuple):
    """The frozen weights below an adapter."""

    place: str
    """Their place. A name on the Hub has the commit that it means today."""
    files: Sequence[Path]
    dtype: Literal["bfloat16", "float32"] = "float32"
    """The dtype in which a run keeps them: bfloat16 only if all their matrices are stored so."""


def with_known_base(experiment: Experiment) -> Experiment:
    """Returns `experiment` with the digest and the type of the weights below its adapter, and with
    their revision on the Hub. Without an adapter, the checkpoints hold all weights.

    Raises UserError if the weights are not those that the experiment already names.
    """
    place, adapter = experiment.run.initialize_from, experiment.adapter
    if place is None or adapter is None:
        return experiment
    base = _find_base(place, is_classifier=isinstance(experiment.model, ClassifierConfig))
    place = base.place
    digest = on_process_0(lambda: digest_of_files(base.files, cache_folder() / "digests"))
    if adapter.base_digest not in (None, digest):
        raise UserError(
            f"the weights of {place} are not those that this adapter belongs to (their digest was "
            f"{adapter.base_digest!s:.12}, and is {digest[:12]}): restore them, or start a new run "
            "with --adapter.base-digest None"
        )
    if adapter.base_dtype == "auto":
        adapter = replace(adapter, base_dtype=base.dtype)
    return replace(
        experiment,
        adapter=replace(adapter, base_digest=digest),
        run=replace(experiment.run, initialize_from=place),
    )


def _find_base(place: str, is_classifier: bool) -> Base:
    start = find_start(place)
    if start.kind != "huggingface":
        return Base(place, _files_of(start))
    folder = huggingface.find_model(place)
    files = ClassifierWeights(folder).files if is_classifier else TransformerWeights(folder).files
    # Many models of 16 bits store their vectors, such as the scales of norms, in float32.
    dtypes = {tensor.dtype for tensor in files.tensors.values() if len(tensor.shape) > 1}
    return Base(with_revision(place), files.paths, "bfloat16" if dtypes == {"BF16"} else "float32")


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
