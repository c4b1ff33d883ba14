"""Refuses a change that its field declares as refused, if it has an effect.

The reader of checkpoints finds other shapes, and this file names the setting that causes them.
"""

import contextlib
from collections.abc import Iterator
from dataclasses import fields, is_dataclass, replace
from functools import partial
from pathlib import Path

import jax
import jax.numpy as jnp

from research.algorithms.own_loss import TreeModel
from research.base.configuration import Json, check, check_type, field_types, to_json
from research.base.meanings import ENCODING, EXAMPLES, HELD_OUT_SHARE, LOCATION, Kind
from research.base.plain_text import listed
from research.base.risks import refuse_unless_accepted
from research.data import DataConfig, Dataset, TokensConfig
from research.data.files.file_digests import PARTIAL
from research.errors import UserError
from research.experiment import Experiment
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.saving.checkpoint_reader import OtherState
from research.runs.migrations.data_digest import read_with_digest
from research.runs.pages.run_page import changed_options
from research.runs.preparation.saved_experiment import lost_callback, lost_fields
from research.runs.preparation.setup import RunSetup
from research.runs.storage.setting_changes import meaning_of, names_with


def check_changed_types(saved: Experiment, changed: Experiment) -> None:
    """Raises UserError if a changed setting has a wrong type. A run reads some settings before it
    checks the whole experiment, which may still lack the data that its folder does not keep."""
    annotations = field_types(Experiment)
    for name in (field.name for field in fields(Experiment)):
        part = getattr(changed, name)
        if part is getattr(saved, name):
            continue
        check_type(annotations[name], part, f"experiment.{name}")
        if is_dataclass(part) and not (name == "data" and lost_fields(changed)):
            check(part, f"experiment.{name}")


@contextlib.contextmanager
def naming_changed_state(saved: Experiment | None, changed: Experiment) -> Iterator[None]:
    """Names the changed settings, if the checkpoint of the `saved` experiment does not fit them."""
    try:
        yield
    except OtherState as error:
        if saved is None:
            raise
        is_other_model = (saved.model, saved.adapter) != (changed.model, changed.adapter)
        parts = ("--model", "--adapter") if is_other_model else ("--optimizer", "--algorithm")
        options = [c for c in changed_options(changed, saved) if c.option.startswith(parts)]
        if not options:
            raise
        # Another optimizer or algorithm also brings its own settings, which explain nothing.
        causes = [change for change in options if change.option in parts] or options
        given = listed([f"{change.option} {change.value}" for change in causes], 4)
        if is_other_model:
            raise UserError(f"with {given}, {error.cause}: leave that out") from None
        raise UserError(
            f"{given} needs another state of the optimizer or algorithm than the checkpoint has: "
            "leave that out, or use `research branch`, which keeps the weights"
        ) from None


def without_lost_callback(changed: Experiment, step: int) -> Experiment:
    """Returns the experiment that trains after `step`, if it has all callbacks or no steps."""
    if lost_callback not in changed.callbacks:
        return changed
    if step < changed.run.steps:
        fix = "state the callbacks again, with --callbacks (callbacks=... in Python)"
        refuse_unless_accepted("changed-training", "a callback cannot be imported", fix)
    return replace(changed, callbacks=tuple(x for x in changed.callbacks if x is not lost_callback))


def has_same_data(first: Experiment, second: Experiment) -> bool:
    """Returns whether the settings of the data differ at most in their batch size."""
    one, other = (to_json(experiment.data) | {"batch": 0} for experiment in (first, second))
    return bool(one == other)


def check_same_examples(
    saved: Experiment, changed: Experiment, data: Dataset, run: RunFolder, shown: Path
) -> None:
    """Raises UserError unless `data` are those of a `run`, which the user knows as `shown`. The
    sentence names the changed setting that can be the cause, if there is one."""
    try:
        data.check_unchanged(partial(read_with_digest, run), str(shown))
    except UserError:
        if data.has_digest(read_with_digest(run, "data")["digest"]):
            raise  # about the tokenizer
        for option, value, before in changed_options(changed, saved):
            meaning = meaning_of(option[2:].replace("-", "_"), type(changed.data).__name__)
            if meaning.at_resume is Kind.REFUSED and option.startswith("--data."):
                is_possible = meaning.at_branch is not Kind.REFUSED
                fix = "use `research branch`" if is_possible else "start a new run"
                raise UserError(
                    f"{option} is {value}, so the data {data.name} changed since {shown} was "
                    f"started: keep {before or 'its earlier value'}, or {fix}"
                ) from None
        raise


def check_held_out(saved: DataConfig, changed: DataConfig, data: Dataset, run: RunFolder) -> None:
    """Raises UserError if the `changed` config divides the data of a `run` at another place than
    the `saved` one. The digest of token files does not show that.

    A branch can have new `data`. It is refused if it holds out more of the same examples, and must
    accept a risk if it has some of the run's files.
    """
    for name in names_with(HELD_OUT_SHARE, "data"):
        before = getattr(saved, name, None)
        after = getattr(changed, name, None)
        if not (isinstance(before, int | float) and isinstance(after, int | float)):
            continue
        if before == after:
            continue
        stored = run.read("data")
        if stored.get("examples") == data.sizes():
            continue  # files with the names of splits leave a share without effect
        option = f"--data.{name.replace('_', '-')}"
        raw = data.raw_digest
        has_same_files = raw == stored.get("raw_digest", "")
        is_same = has_same_files and _reading(saved, raw) == _reading(changed, raw)
        takes_trained = is_same and after > before
        if takes_trained or data.has_digest(stored["digest"]):
            raise UserError(
                f"{option} is {after}, but the run has trained with {before}, so examples "
                f"would move between training and evaluation: keep {before}, or start a new run"
            )
        files = {*data.raw_digest.split()} - {PARTIAL}
        if files.intersection(stored.get("raw_digest", "").split()):
            refuse_unless_accepted(
                "changed-examples",
                f"{option} is {after}, but was {before}, so evaluations may have examples on "
                "which the parent has trained",
                f"keep {before}",
            )
    if isinstance(saved, TokensConfig) and isinstance(changed, TokensConfig):
        is_same_data = run.read("data")["digest"] == data.digest
        if is_same_data and not changed.holds_out_like(saved):
            raise UserError(
                f"--data.context {changed.context} joins other files than {saved.context}, so "
                "examples would move between training and evaluation: add a file such as val.bin "
                "to the --data.sources of a branch"
            )


def frozen_checksum(setup: RunSetup) -> int | None:
    """Returns a checksum of the frozen weights that the model's `build` returns, if it has any.

    It is a sum of their bits, so it is the same on every mesh. All processes must call this.
    """
    experiment = setup.experiment
    frozen = setup.training.engine.single.built.frozen
    # The files below an adapter and the arrays of `from_loss` have digests in the config. What JAX
    # draws for them from the run's seed is rounded differently on other devices.
    is_from_config = experiment.adapter is not None or isinstance(experiment.model, TreeModel)
    if is_from_config or not jax.tree.leaves(frozen.abstract):
        return None

    def checksum(weights: list[jax.Array]) -> jax.Array:
        bits = (weight.real.astype(jnp.float32).view(jnp.uint32) for weight in weights)
        return jnp.stack([x.sum(dtype=jnp.uint32) for x in bits]).sum(dtype=jnp.uint32)

    with jax.set_mesh(setup.mesh):
        return int(setup.training.engine.single.jit(checksum)(jax.tree.leaves(frozen.values)))


def check_same_frozen(setup: RunSetup, run: RunFolder) -> None:
    """Raises UserError unless `build` has returned the frozen weights with which a `run` began."""
    stored = run.read("frozen", missing_ok=True)
    if stored and stored.get("checksum") != frozen_checksum(setup):
        raise UserError(
            f"{type(setup.experiment.model).__name__}.build returns other frozen weights than when "
            f"{run.path} was started, and no checkpoint has them: restore the files that it loads, "
            "or start a new run whose `build` sets a seed for its random weights"
        )


def _reading(config: DataConfig, raw_digest: str) -> Json:
    """Returns the settings that decide the examples. Without a digest of files, paths count too."""
    meanings = [EXAMPLES, ENCODING] if raw_digest else [EXAMPLES, ENCODING, LOCATION]
    content = to_json(config)
    return {name: content[name] for name in content if meaning_of(f"data.{name}") in meanings}
