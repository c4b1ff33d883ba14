"""The first steps of a reproduction's runs, which `curves.json` keeps beside its results.

A result takes minutes or hours, and its first steps take seconds. `research reproduce --confirm`
takes these steps again with later code. The file also keeps the settings of each variant, because
the first steps show neither the length of a run nor the end of its schedule.
"""

import json
import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

import numpy as np

from research.base import formats
from research.base.durable_files import write_atomically
from research.base.file_status import exists
from research.base.formats import Json
from research.data import load_data
from research.errors import BudgetReached, Diverged, UserError
from research.experiment import Experiment
from research.run_folder.storage.json_files import read_json
from research.runs.stepping.stepper import Stepper
from research.runs.storage.setting_changes import meaning_of
from research.tools.reproduction.measurements import Row

Curve = dict[str, list[float]]
"""Values of some metrics at the steps under `step`. An evaluation has only the last value."""

METRICS = (
    "step",
    "loss",
    "gradient_norm",
    "parameter_norm",
    "learning_rate",
    "bytes_sent_total",
    "consensus_distance",
    "virtual_seconds",
    "gradient_variance",
    "epsilon",
)
"""Metrics of a curve. An accuracy is not among them, since rounding can change a whole example."""

EVALUATED = ("loss", "personal_loss_mean")
"""Metrics of one validation batch after the last step."""

POINTS = 10
"""Largest number of steps that a curve keeps."""

SECRET_SEEDS = ("algorithm.seed", "algorithm.privacy.seed")
"""Settings with which a private run is a simulation, whose noise can be repeated."""

MEASURING = ("run.log_every", "run.evaluate_every", "run.evaluate_batches")
"""Settings that change a measurement, although the run learns the same."""

NOT_DECIDING = ("run.seed", "algorithm.schedule", "algorithm.microbatch")
"""The seed, and the settings that an estimate chooses for speed."""

ROUNDING = 4e-6
"""Relative change of the updates in a perturbed run, as after a long sum in another order."""


def first_steps(experiment: Experiment, steps: int) -> Curve:
    """Returns the curve of the first `steps` of a run, and writes nothing.

    The learning rate follows the schedule of the whole run. A private run draws its noise from
    the run's seed. A run that diverges has a shorter curve, without an evaluation.
    """
    settings = deciding_settings(experiment)
    secret = [name for name in SECRET_SEEDS if name in settings and settings[name] is None]
    simulated = experiment.replace(dict.fromkeys(secret, experiment.run.seed), evaluate_batches=1)
    if secret:
        simulated = simulated.replace(accept=(*experiment.run.accept, "simulated-privacy"))
    stepper = Stepper(simulated)
    steps = min(steps, stepper.experiment.run.steps)
    kept = _kept_steps(steps)
    curve: Curve = {"step": []}
    with suppress(Diverged, BudgetReached):
        for step in range(1, steps + 1):
            record = stepper.step()
            if step not in kept:
                continue
            for name in METRICS:
                if name in record:
                    curve.setdefault(name, []).append(_as_float32(record[name]))
        evaluation = stepper.evaluate()
        for name in EVALUATED:
            if name in evaluation and np.isfinite(evaluation[name]):
                curve[f"validation_{name}"] = [_as_float32(evaluation[name])]
    return curve


def up_to(curve: Curve, step: int) -> Curve:
    """Returns a curve without its values after this `step`, and so without its evaluation."""
    count = sum(each <= step for each in curve["step"])
    return {name: values[:count] for name, values in curve.items() if name in METRICS}


class OwnLoop(NamedTuple):
    """A training that an experiment's `measure` makes in a loop of its own, and not in a run."""

    settings: Json
    """Values that decide its results but do not show in its first steps, such as its length."""
    losses: Callable[[int, int], Sequence[float]]
    """`losses(seed, steps)` returns the training losses of so many first steps."""

    def first_steps(self, seed: int, steps: int) -> Curve:
        """Returns the curve of the first `steps`. It ends before a loss that is not finite.

        Raises UserError unless `losses` returns a number for each step up to there.
        """
        returned = self.losses(seed, steps)
        try:
            numbers = [float(loss) for loss in returned]
        except TypeError, ValueError:
            raise UserError(
                "the function of an OwnLoop must return a list with one number for each step: "
                "return only the losses"
            ) from None
        losses = [*takewhile(math.isfinite, numbers)]
        if losses == numbers and len(losses) < steps:
            raise UserError(
                f"the function of an OwnLoop returned {len(losses)} losses for {steps} steps: "
                "return one for each step, or lower `first_steps`"
            )
        kept = [step for step in _kept_steps(steps) if step <= len(losses)]
        if not kept:
            return {"step": []}
        return {"step": [*map(float, kept)], "loss": [_as_float32(losses[n - 1]) for n in kept]}


def first_steps_of_seed(variant: Experiment | OwnLoop, seed: int, steps: int) -> Curve:
    """Returns the curve of the first `steps` of a variant with this `seed`."""
    if isinstance(variant, OwnLoop):
        return variant.first_steps(seed, steps)
    return first_steps(replace(variant, run=replace(variant.run, seed=seed)), steps)


def perturbed(variant: Experiment | OwnLoop) -> Experiment | None:
    """Returns a variant whose updates differ by rounding, if it has a learning rate."""
    if isinstance(variant, OwnLoop):
        return None
    rate = getattr(variant.optimizer, "learning_rate", None)
    if not isinstance(rate, int | float):
        return None
    return variant.replace({"optimizer.learning_rate": rate * (1 + ROUNDING)})


def _kept_steps(steps: int) -> list[int]:
    """Returns at most `POINTS` steps, which are spread evenly from the first to the last."""
    return sorted(set(np.linspace(1, steps, POINTS).round().astype(int).tolist()))


def _as_float32(value: float) -> float:
    """Returns `value` with the seven digits that the steps compute, which keeps the file short."""
    return float(f"{value:.7g}")


def deciding_settings(variant: Experiment | OwnLoop) -> Json:
    """Returns the settings that decide a result by name, such as `optimizer.learning_rate`.

    The seed is not among them. Neither are the mesh, the kernels and the number of models or
    examples that run side by side, which change only rounding.
    """
    if isinstance(variant, OwnLoop):
        as_stored = json.loads(json.dumps(variant.settings))  # a tuple comes back as a list
        return dict(_flattened(as_stored, ""))
    return {
        name: value
        for name, value in _flattened(variant.to_json(), "")
        if name in MEASURING or (name not in NOT_DECIDING and meaning_of(name).is_in_history)
    }


def digest_of_data(variant: Experiment | OwnLoop) -> str:
    """Returns the digest of all examples, of which the first steps read only a few.

    It is empty for a loop of the experiment, whose data Reigen does not see.
    """
    return "" if isinstance(variant, OwnLoop) else load_data(variant.data).digest


def _flattened(value: object, name: str) -> Iterator[tuple[str, object]]:
    """Yields the values inside of a setting. A record has its class, and a list its length.

    `{"type": "/home/me/experiment.py:Net", "widths": [64]}` with the name `model` yields
    `("model", "Net")`, `("model.widths", 1)` and `("model.widths.0", 64)`.
    """
    if isinstance(value, dict):
        for key, item in value.items():
            if key in ("type", "import"):  # without the place of the file, which may move
                yield name or key, str(item).rpartition(":")[2]
            else:
                yield from _flattened(item, f"{name}.{key}".removeprefix("."))
    elif isinstance(value, list):
        yield name, len(value)
        for index, item in enumerate(value):
            yield from _flattened(item, f"{name}.{index}")
    elif not re.fullmatch("object-[0-9a-f]{32}", str(value)):  # such a name is random
        yield name, value


class VariantCurves(NamedTuple):
    """The first steps of all runs of one variant."""

    settings: Json
    steps: int  # that were asked for; a curve may end earlier
    seeds: list[int]
    curves: list[Curve]  # one for each seed
    data_digest: str = ""  # empty: unknown, so only the first batches are compared


class Training(NamedTuple):
    """The variants that one command has trained, and the results that it measured from them."""

    results: dict[str, float | None]  # the means in `results.json`, by name
    random_stream: int  # see `Reproduction.random_stream`
    variants: dict[str, VariantCurves]


def training_of(row: Row, trainings: Sequence[Training]) -> Training | None:
    """Returns the newest training that gave the result in `row`, with that very value."""
    for training in reversed(trainings):
        if row.name in training.results and training.results[row.name] == row.ours:
            return training
    return None


def write_trainings(path: Path, trainings: Sequence[Training], rows: Sequence[Row]) -> bool:
    """Writes `curves.json` with those `trainings` from which one of the `rows` still comes.

    Returns False, and leaves no file, if there are none.
    """
    origins = [training_of(row, trainings) for row in rows]
    used = [each for each in trainings if any(each is origin for origin in origins)]
    if not used:
        path.unlink(missing_ok=True)
        return False
    content = formats.REPRODUCTION.numbered({"trainings": [*map(_as_json, used)]})
    text = json.dumps(content, indent=1, ensure_ascii=False)
    numbers = r"\[\n[-+.,\de\s]*\]"  # a list of numbers gets one line
    write_atomically(path, re.sub(numbers, lambda found: "".join(found[0].split()), text) + "\n")
    return True


def _as_json(training: Training) -> Json:
    """Returns a training with the settings that all its variants share in one place."""
    first, *others = (variant.settings for variant in training.variants.values())
    shared = {
        name: value
        for name, value in first.items()
        if all(name in other and other[name] == value for other in others)
    }
    variants = {}
    for name, variant in training.variants.items():
        settings = {key: value for key, value in variant.settings.items() if key not in shared}
        variants[name] = variant._replace(settings=settings)._asdict()
    return training._asdict() | {"variants": variants, "shared_settings": shared}


def read_trainings(path: Path) -> list[Training]:
    """Returns what `write_trainings` has written, or nothing if there is no such file.

    Raises UserError if it is damaged.
    """
    if not exists(path):
        return []
    fix = "remove it, or restore a copy"
    try:
        content = formats.REPRODUCTION.read(dict(read_json(path, fix=fix)), path)
        return [_from_json(dict(training)) for training in content["trainings"]]
    except (ValueError, TypeError, KeyError) as error:
        raise UserError(f"{path} is damaged ({error}): {fix}") from None


def _from_json(content: Json) -> Training:
    shared = dict(content.pop("shared_settings"))
    training = Training(**content)
    variants = {}
    for name, fields in dict(content["variants"]).items():
        variant = VariantCurves(**fields)
        variants[name] = VariantCurves(
            settings=shared | variant.settings,
            steps=_whole(variant.steps),
            seeds=[*map(_whole, variant.seeds)],
            curves=[*map(_checked_curve, variant.curves)],
            data_digest=str(variant.data_digest),
        )
        if not variant.curves or len(variant.curves) != len(variant.seeds):
            raise ValueError(f"{name} needs a curve for each seed")
    if not variants:
        raise ValueError("a training has no variants")
    return Training(dict(training.results), _whole(training.random_stream), variants)


def _whole(value: object) -> int:
    if type(value) is not int or value < 0:
        raise ValueError(f"{value!r:.30} is no whole number")
    return value


def _checked_curve(content: Mapping[str, Sequence[float]]) -> Curve:
    curve = {name: [float(value) for value in values] for name, values in dict(content).items()}
    if "step" not in curve or (curve["step"] and not curve.get("loss")):
        raise ValueError("a curve lacks its steps or its losses")
    if not all(np.isfinite(values).all() for values in curve.values()):
        raise ValueError("a curve is not finite")
    return curve
