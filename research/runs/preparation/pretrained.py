"""Finds and opens the weights from which a run starts.

`--run.initialize-from` names a run, an export, an Orbax tree, safetensors or a Hugging Face model.
This file takes that name in three steps, each in its own section:

1. `find_start` decides what the name means, and returns a `Start`. It reads no weights.
2. `weights_in_files` verifies the files of a `Start`, and opens them as `Weights`. Each process
   later reads only the shards of its own devices.
3. `with_known_base` records the digest of these files, if the run trains an adapter.

`initial_weights.py` then gives the arrays to the model. The settings that a run takes over, such as
a tokenizer or the size of images, come from `pretrained_inputs.py`. A new format needs a kind of
`Start`, a rule in `find_start`, and a reader in `weights_in_files`.
"""

import contextlib
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Literal, NamedTuple

import jax
import numpy as np

from research.base.cache import cache_folder
from research.base.file_status import exists, is_file
from research.base.paths import is_address
from research.errors import RunError, UserError, in_one_line
from research.experiment import Experiment
from research.hosts.group.processes import on_process_0
from research.models import huggingface
from research.models.huggingface.hub import with_revision
from research.models.huggingface.tensors import WeightFiles, digest_of_files, index_in
from research.models.specification import Specification
from research.pytorch.hub.configs import ConvertedConfig
from research.run_folder.storage import digests, disk_errors
from research.run_folder.storage.arrays.stored_arrays import StoredArrays
from research.run_folder.storage.arrays.translation import Weights
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.run_folder.storage.logs.kept_steps import Step, fetch_chosen
from research.run_folder.storage.remote_runs import fetch_checkpoint, fetch_files
from research.runs.preparation.untrained_tokens import with_learnable_ends

# What a name means --------------------------------------------------------------------------------


class Start(NamedTuple):
    """The place of initial weights."""

    kind: Literal["run", "orbax", "safetensors", "huggingface"]
    """Format of the weights."""
    path: Path
    """File or folder, without a step. It can also be a run's address, or a name on the Hub."""
    step: Step = None
    """Step that the name has chosen (None: a run's newest one, or weights without steps)."""


def find_start(place: str) -> Start:
    """Returns what `--run.initialize-from` names. The first rule that fits decides.

    runs/a/checkpoints/500                     the run `runs/a`, at step 500
    runs/a, runs/a@best, s3://bucket/a@500     a run
    w.safetensors, or any other file           safetensors
    a folder with config.json                  Hugging Face
    no such path: openai-community/gpt2@main   Hugging Face, where `@` begins the revision
    a folder with one file of safetensors      that file
    a folder with an index of safetensors      all its files
    any other folder: trees, trees@500         Orbax

    Raises UserError if the name ends with a step that would have no effect.
    """
    path, step = _path_and_step(place)
    if _is_checkpoint_of_run(path):
        if step not in (None, int(path.name)):
            raise UserError(f"{place} names two steps: write {path.parent.parent}@{step}")
        return Start("run", path.parent.parent, int(path.name))
    if is_address(place) or is_run(path) or _is_deleted_run(path, step):
        return Start("run", path, step)
    if is_file(path) or path.suffix == ".safetensors":
        return _safetensors(path, step)
    if exists(path / "config.json") or not exists(path):
        return Start("huggingface", Path(place))
    files = disk_errors.matching(path, "*.safetensors")
    if len(files) == 1:
        return _safetensors(files[0], step)
    if index_in(path):
        return _safetensors(path, step)
    return Start("orbax", path, step)


def _safetensors(path: Path, step: Step) -> Start:
    if step is not None:
        raise UserError(f"{path} holds one set of weights, and has no steps: leave out @{step}")
    return Start("safetensors", path)


def _path_and_step(place: str) -> tuple[Path, Step]:
    """Divides a name at its last `@`, if a step follows.

    runs/a@500    runs/a, step 500, unless a file or folder is called `a@500`
    runs/a@best   runs/a, step "best"
    gpt2@main     gpt2@main, no step
    """
    name, at, ending = place.rpartition("@")
    if not at or os.path.exists(place):
        return Path(place), None
    if ending == "best":
        return Path(name), "best"
    if ending.isdecimal():
        return Path(name), int(ending)
    return Path(place), None


def _is_checkpoint_of_run(path: Path) -> bool:
    """Returns whether `path` is `RUN/checkpoints/STEP`. A copy elsewhere is an Orbax tree."""
    is_checkpoint = path.name.isdecimal() and path.parent.name == "checkpoints"
    return is_checkpoint and is_run(path.parent.parent)


def _is_deleted_run(path: Path, step: Step) -> bool:
    """Returns whether a stored config names a run that is gone, as in `/data/runs/a@500`.

    A run stores its parent with an absolute path and a step. A name on the Hub, which does not
    exist on the disk either, is never absolute.
    """
    return step is not None and path.is_absolute() and not exists(path)


def is_run(path: Path) -> bool:
    """Returns whether `path` is a run folder. An export has a config.json too."""
    files = ("checkpoints", "environment.json")
    return exists(path / "config.json") and any(exists(path / name) for name in files)


def is_hugging_face(place: str | None) -> bool:
    """Returns whether the weights at `place` have the names of `transformers`."""
    return place is not None and find_start(place).kind == "huggingface"


def starts_from_port(experiment: Experiment) -> bool:
    """Returns whether `research.models.huggingface` translates the initial weights."""
    is_converted = isinstance(experiment.model, ConvertedConfig)
    return is_hugging_face(experiment.run.initialize_from) and not is_converted


def chosen_checkpoint(run: RunFolder, step: Step) -> int:
    """Returns the number of a checkpoint (None: the newest). Raises UserError if it is not kept."""
    if step is None:
        fetch_checkpoint(run.path)  # the newest one may only be in the run's bucket
        step = max(complete_steps(run.checkpoints), default=0)
    keep_best = run.read("config")["run"].get("keep_best")
    return fetch_chosen(run, step, keep_best)


def _checkpoint_folder(run: RunFolder, step: Step) -> Path:
    return run.checkpoints / str(chosen_checkpoint(run, step))


# Verifying and opening the files ------------------------------------------------------------------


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
    # Callers read a Hugging Face model with `research.models.huggingface`. If a folder with a
    # config.json gets here anyway, it has an Orbax tree, or the error says that it has no weights.
    return orbax_weights(start.path)


def _intact_checkpoint(start: Start) -> Path:
    """Returns the checkpoint of a run. Raises UserError if it is damaged or abandoned.

    A run that has gone back from step 600 to step 400 has abandoned its checkpoint of step 500.
    """
    run = RunFolder.existing(start.path)
    checkpoint = _checkpoint_folder(run, start.step)
    try:
        fetch_files(checkpoint)
        digests.check(checkpoint)
    except digests.Damaged as error:
        raise UserError(f"{checkpoint} is damaged ({error}): choose another step") from None
    if reason := run.why_abandoned(checkpoint):
        raise UserError(
            f"{checkpoint} is of another line, because {reason}: choose another step, or move it "
            "out of the run and give its new path"
        )
    return checkpoint


def _intact_tree(start: Start) -> Path:
    """Returns the folder of an Orbax tree: `trees/500` for `trees@500`.

    Raises UserError if it is missing or damaged.
    """
    folder = start.path
    if start.step is not None:
        steps = complete_steps(folder)
        if start.step not in steps:
            raise UserError(f"{folder} has no step {start.step}: choose one of the steps {steps}")
        folder /= str(start.step)
    # A user may name `copy` or `copy/default`, which has the arrays. The digests are in `copy`.
    checkpoint = folder.parent if folder.name == digests.COVERED else folder
    _check_copy(checkpoint)
    return folder


def _check_copy(checkpoint: Path) -> None:
    """Raises UserError if a checkpoint that was copied out of its run fails its digests."""
    is_ours = digests.origin(checkpoint).step is not None
    if not is_ours:  # other programs write no digests
        return
    try:
        digests.check(checkpoint)
    except digests.Damaged as error:
        raise UserError(
            f"{checkpoint} is damaged ({error}): copy it again, or delete its {digests.NAME} if "
            "you have changed it on purpose"
        ) from None


def _safetensors_weights(path: Path) -> Weights:
    """Returns the arrays in a file of safetensors, or in a folder with an index."""
    files = WeightFiles(path)
    return _weights({name: stored.shape for name, stored in files.tensors.items()}, files.read)


def converted_weights(model: ConvertedConfig, specification: Specification, place: str) -> Weights:
    """Returns the arrays that `transformers` loads from `place`, under the paths of a converted
    model. They lack a head for other classes."""
    architecture = model.architecture(specification)
    folder = huggingface.find_model(place)
    tensors, unused = architecture.pretrained(folder, model.new_head)
    arrays = {f"network.{name}": tensor for name, tensor in tensors.items()}
    shapes = {name: array.shape for name, array in arrays.items()}
    stored = WeightFiles(folder).tensors
    shapes |= {f"network.{name}": stored[name].shape if name in stored else () for name in unused}
    return _weights(shapes, lambda name, slices: arrays[name][slices])


def _weights(
    shapes: dict[str, tuple[int, ...]], read_part: Callable[[str, tuple[slice, ...]], np.ndarray]
) -> Weights:
    def read_array(name: str, like: jax.ShapeDtypeStruct) -> jax.Array:
        # JAX calls the function for each shard of this process, with the shard's slices.
        return jax.make_array_from_callback(
            like.shape,
            like.sharding,
            lambda slices: read_part(name, slices or ()).astype(like.dtype),
        )

    def read(wanted: dict[str, jax.ShapeDtypeStruct]) -> dict[str, jax.Array]:
        return {name: read_array(name, like) for name, like in wanted.items()}

    return Weights(shapes, read)


def orbax_weights(folder: Path) -> Weights:
    """Returns the arrays of a tree that Orbax has saved, alone or as an item of a checkpoint."""
    tree = _only_tree_in(folder).absolute()
    disk_errors.quiet_orbax()
    with _explaining_errors(tree):
        stored = StoredArrays(tree)

    def read(wanted: dict[str, jax.ShapeDtypeStruct]) -> dict[str, jax.Array]:
        with _explaining_errors(tree):
            return stored.read(wanted)

    return Weights(stored.shapes, read, stored.orders)


def _only_tree_in(folder: Path) -> Path:
    """Returns the Orbax tree that is `folder`, or lies directly in it. `_METADATA` marks a tree.

    weights/_METADATA                             weights
    500/default/_METADATA                         500/default
    500/params/_METADATA and 500/ema/_METADATA    UserError: the user must name one
    """
    candidates = (folder, *disk_errors.matching(folder, "*"))
    trees = [path for path in candidates if "_METADATA" in disk_errors.names_in(path)]
    if len(trees) == 1:
        return trees[0]
    names = sorted(tree.name for tree in trees)
    found = f"the trees {', '.join(names)}" if trees else "no weights"
    raise UserError(
        f"{folder} has {found}: give --run.initialize-from a run, an export, one Orbax tree, a "
        "file of safetensors or a Hugging Face model"
    )


@contextlib.contextmanager
def _explaining_errors(tree: Path) -> Iterator[None]:
    """Turns an error of Orbax into RunError if the disk has failed, and otherwise into UserError.

    Only damaged files need a copy. After a failed read, the same command may succeed.
    """
    try:
        yield
    except Exception as error:  # damaged files raise many kinds of errors in Orbax
        if disk_errors.is_failed_read(error):
            problem = f"{tree} cannot be read ({disk_errors.reason(error)}), but may be intact"
            raise RunError(f"{problem}: check the disk and try again") from error
        problem = in_one_line(error)
        raise UserError(f"{tree} cannot be read ({problem}): restore it from a copy") from None


# The base of an adapter ---------------------------------------------------------------------------


class Base(NamedTuple):
    """The frozen weights below an adapter."""

    place: str
    """Their place. A name on the Hub has the commit that it means today."""
    files: Sequence[Path]
    """The files that the digest covers."""
    dtype: Literal["bfloat16", "float32"] = "float32"
    """The dtype in which a run keeps them."""


def with_known_base(experiment: Experiment) -> Experiment:
    """Returns `experiment` with settings that identify the frozen weights below its adapter.

    The checkpoints of an adapter lack these weights, so every resume reads them again, and must
    find the same ones. An experiment without an adapter stays as it is.

        setting                 before                  after
        run.initialize_from     openai-community/gpt2   openai-community/gpt2@COMMIT
        adapter.base_digest     None                    the digest of the files
        adapter.base_dtype      auto                    float32

    Raises UserError if the experiment already has a digest, and the files have another one.
    """
    place = experiment.run.initialize_from
    adapter = experiment.adapter
    if place is None or adapter is None:
        return experiment

    base = _find_base(place)
    digest = on_process_0(lambda: digest_of_files(base.files, cache_folder() / "digests"))
    if adapter.base_digest not in (None, digest):
        raise UserError(
            f"the weights of {base.place} are not those that this adapter belongs to (their digest "
            f"was {adapter.base_digest!s:.12}, and is {digest[:12]}): restore them, or start a new "
            "run with --adapter.base-digest None"
        )
    if adapter.base_digest is None and is_hugging_face(place):  # a stored run keeps its layers
        adapter = with_learnable_ends(adapter, experiment, huggingface.find_model(place))
    dtype = base.dtype if adapter.base_dtype == "auto" else adapter.base_dtype
    return replace(
        experiment,
        adapter=replace(adapter, base_digest=digest, base_dtype=dtype),
        run=replace(experiment.run, initialize_from=base.place),
    )


def _find_base(place: str) -> Base:
    """Returns the base at `place`, after downloading it if necessary."""
    start = find_start(place)
    if start.kind != "huggingface":
        return Base(place, _files_of(start))
    files = WeightFiles(huggingface.find_model(place))
    return Base(with_revision(place), files.paths, _dtype_of(files))


def _dtype_of(files: WeightFiles) -> Literal["bfloat16", "float32"]:
    """Returns bfloat16 if all matrices are stored so, because that then loses nothing in them.

    Vectors do not count: many models of 16 bits store the scales of their norms in float32.
    """
    matrices = [tensor for tensor in files.tensors.values() if len(tensor.shape) > 1]
    dtypes = {matrix.dtype for matrix in matrices}
    return "bfloat16" if dtypes == {"BF16"} else "float32"


def _files_of(start: Start) -> list[Path]:
    """Returns the files with the weights below an adapter. Raises UserError if they are gone.

    runs/a@500       all files in runs/a/checkpoints/500/default
    trees@500        all files in trees/500
    w.safetensors    that file
    """
    path = start.path
    is_existing_run = start.kind == "run" and (is_address(path) or exists(path))
    if is_existing_run:
        checkpoint = _checkpoint_folder(RunFolder.existing(path), start.step)
        with contextlib.suppress(digests.Damaged):  # `weights_in_files` reports it
            fetch_files(checkpoint)
        path = checkpoint / digests.COVERED
    elif start.step is not None:
        path /= str(start.step)
    if not exists(path):
        raise UserError(f"the weights below this adapter were in {path}: bring them back")
    return sorted(file for file in (path, *disk_errors.files_below(path)) if is_file(file))
