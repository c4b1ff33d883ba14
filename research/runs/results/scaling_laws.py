"""Fits power laws over the size of a model: for its loss, and for its best settings.

    value = A · size^α

The fit is a linear regression of the logarithms, with one point for each size. Intervals are those
of Student's t, with 95 %. More seeds cannot make a wrong form right, so they do not narrow them.

A grid is coarse, so several sizes often have the same best point, and would fit without any error.
So a best setting is the minimum of a parabola through that point and its neighbors, over the
logarithms of the settings.
"""

import itertools
import math
import statistics
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple, TypeGuard

import numpy as np
from scipy.special import stdtrit

from research.errors import UserError
from research.hosts.group.log import inform
from research.runs.results.run_groups import (
    RunGroup,
    apart_from,
    describe,
    full_name,
    full_names,
    read_groups,
)
from research.runs.results.tuned_methods import Tuned, method_names, tuned_methods
from research.runs.storage.table import Runs, StoredRun

CONFIDENCE = 0.95
MIN_SIZES = 3
"""Number of sizes that a fit needs: a line fits any two."""


class Interval(NamedTuple):
    """An estimate, and the interval that contains the true value with 95 % confidence."""

    mean: float
    low: float
    high: float


def interval_around(mean: float, error: float, degrees_of_freedom: int) -> Interval:
    """Returns the interval of an estimate with this standard `error`."""
    width = error * float(stdtrit(degrees_of_freedom, (1 + CONFIDENCE) / 2))
    return Interval(mean, mean - width, mean + width)


class Regression:
    """The least-squares fit of log value = log A + α · log size + ..., for `causes` [points, k]
    whose first column is the size."""

    def __init__(self, causes: np.ndarray, values: np.ndarray):
        inputs = np.column_stack([np.ones(len(values)), np.log(causes)])  # [points, 1 + k]
        targets = np.log(values)
        self._coefficients = np.linalg.lstsq(inputs, targets)[0]
        self._degrees = len(values) - inputs.shape[1]
        self._variance = np.sum((inputs @ self._coefficients - targets) ** 2) / self._degrees
        self._covariance = self._variance * np.linalg.inv(inputs.T @ inputs)

        self.factor = math.exp(self._coefficients[0])
        errors = np.sqrt(np.diag(self._covariance))
        self.exponents = [
            interval_around(float(exponent), float(error), self._degrees)
            for exponent, error in zip(self._coefficients[1:], errors[1:], strict=True)
        ]

        is_largest = causes[:, 0] == causes[:, 0].max()
        from_smaller = np.linalg.lstsq(inputs[~is_largest], targets[~is_largest])[0]
        percent = 100 * np.expm1((inputs @ from_smaller - targets)[is_largest])
        self.extrapolation_error = float(max(percent, key=abs))
        """Largest error of a prediction for the largest size from the other sizes, in percent."""

    def predict(self, *causes: float) -> Interval:
        """Returns the value for these `causes`, with the interval of a new measurement."""
        inputs = np.append(1, np.log(causes))
        error = math.sqrt(self._variance + inputs @ self._covariance @ inputs)
        logarithms = interval_around(float(inputs @ self._coefficients), error, self._degrees)
        return Interval(*np.exp(logarithms).tolist())


@dataclass(frozen=True)
class ScalingLaw:
    """The fit of one quantity of one method."""

    method: str
    quantity: str
    """`validation_loss`, or the name of a tuned setting."""
    points: dict[float, float]
    """The measured value at each size."""
    is_at_edge: bool
    """Whether a best setting was at the edge of its grid, so that the true one may lie beyond."""

    @property
    def _regression(self) -> Regression:
        return Regression(np.array([*self.points])[:, None], np.array([*self.points.values()]))

    @property
    def factor(self) -> float:
        """A."""
        return self._regression.factor

    @property
    def exponent(self) -> Interval:
        """α, with its interval."""
        return self._regression.exponents[0]

    @property
    def extrapolation_error(self) -> float:
        """Error of a prediction for the largest size from the other sizes, in percent."""
        return self._regression.extrapolation_error

    def predict(self, size: float) -> Interval:
        """Returns the value at `size`, with the interval in which a new measurement would lie."""
        if not 0 < size < math.inf:
            raise UserError(f"a size must be more than 0, and finite, but is {size}")
        return self._regression.predict(size)

    def __repr__(self) -> str:
        mean, low, high = self.exponent
        return (
            f"{self.method}: {self.quantity} = {self.factor:.3g} · size^{mean:+.3f} (exponent "
            f"{low:+.3f} to {high:+.3f}, error at the largest size {self.extrapolation_error:+.1f} "
            f"%){', from the edge of a grid' if self.is_at_edge else ''}"
        )


def scaling_laws(
    runs: Runs,
    best: str | Sequence[str] | None = None,
    over: str = "parameters",
    at: Literal["best", "last"] = "best",
) -> list[ScalingLaw]:
    """Fits the validation loss and the best settings of each method as A · size^α.

    Args:
        runs: a folder with runs of three sizes or more, or a list of runs.
        best: the tuned settings, such as `["learning_rate", "batch"]` (None: only the loss).
        over: the size: `parameters`, or a setting such as `width` or `run.tokens`.
        at: evaluation whose loss counts, as in `compare_runs`.

    Returns:
        A law for each method and quantity. It has its `method`, `quantity`, `points` and `factor`.
        Its `exponent` and `predict(size)` are triples of an estimate and its 95 % interval.

    Raises:
        UserError: if no method has three sizes, or if the runs do not differ in a setting.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.LinearConfig(),
        ...     data=research.ImagesConfig(name="digits"),
        ...     run=research.RunConfig(steps=2),
        ... )
        >>> runs = [research.train(experiment, steps=steps) for steps in (20, 40, 80)]
        >>> [law] = research.scaling_laws(runs, over="steps")
        >>> law.exponent.mean < 0
        True
    """

    def read(run: StoredRun) -> dict[str, object]:
        size = {"parameters": run.parameters} if over == "parameters" else {}
        return {"scores": run.scores(at), "settings": run.settings | size}

    groups = read_groups(runs, None, read)
    size = full_name(over, groups, ["parameters"])
    settings = full_names(best, groups)
    if size in settings:
        raise UserError(f"{size} is the size, so it cannot be tuned: leave it out of --best")
    names = apart_from([size, *settings], groups)
    methods = defaultdict(list)
    for tuned in tuned_methods(settings, groups):
        methods[describe(tuned.best, names)].append(tuned)

    laws = []
    tried = [[group for tuned in sizes for group in tuned.tried] for sizes in methods.values()]
    for method, sizes in zip(method_names(tried), methods.values(), strict=True):
        laws += _laws_of(method, sizes, size, settings)
    if not laws:
        raise UserError(
            f"a fit needs a method with finished runs at {MIN_SIZES} values of {size} or more: add "
            "sizes to the sweep, and name all tuned settings with --best"
        )
    return laws


def _laws_of(
    method: str, sizes: Sequence[Tuned], size: str, settings: Sequence[str]
) -> list[ScalingLaw]:
    """Returns the laws of a method that is tuned at some `sizes`. Warns of what it leaves out."""
    points: dict[str, dict[float, float]] = defaultdict(dict)
    for tuned in sizes:
        if not (_is_positive(tuned.best.settings.get(size)) and math.isfinite(_loss(tuned.best))):
            inform(
                f"{tuned.best.name} is left out of the fit: it lacks its {size} or its final loss"
            )
            continue
        best = {"validation_loss": _loss(tuned.best), **_interpolated_best(tuned, settings)}
        for quantity, value in best.items():
            points[quantity][tuned.best.settings[size]] = value

    laws = []
    for quantity, values in points.items():
        if len(values) < MIN_SIZES or not all(map(_is_positive, values.values())):
            inform(f"{method}: {quantity} gets no fit, which needs numbers above 0 at 3 sizes")
            continue
        edges = {name for tuned in sizes for name in tuned.edges}
        is_at_edge = bool(edges) if quantity == "validation_loss" else quantity in edges
        laws.append(ScalingLaw(method, quantity, dict(sorted(values.items())), is_at_edge))
    return laws


def _is_positive(value: object) -> TypeGuard[float]:
    return isinstance(value, int | float) and not isinstance(value, bool) and value > 0


def _loss(group: RunGroup) -> float:
    """Returns the mean validation loss, or infinity unless all seeds have finished."""
    losses = group.values("validation_loss")
    is_complete = group.state == "finished" and len(losses) == len(group.runs)
    return statistics.fmean(losses) if is_complete else math.inf


def _interpolated_best(tuned: Tuned, settings: Sequence[str]) -> dict[str, float]:
    """Returns the best values of the `settings` that a method has tried several values of."""
    best = tuned.best.settings
    grids = {name: tuned.values(name) for name in settings}
    results = {name: best.get(name, math.nan) for name in settings if len(grids[name]) > 1}
    bounds = {}
    for name in results:
        below = [value for value in grids[name] if 0 < value < (results[name] or 0)]
        above = [value for value in grids[name] if value > (results[name] or 0)]
        if below and above:
            bounds[name] = max(below), min(above)

    def is_near(group: RunGroup, name: str) -> bool:
        value = group.settings.get(name)
        if name not in bounds:
            return value == best.get(name)
        return _is_positive(value) and bounds[name][0] <= value <= bounds[name][1]

    near = [group for group in tuned.tried if all(is_near(group, name) for name in settings)]
    near = [group for group in near if math.isfinite(_loss(group))]
    if not bounds:
        return results
    offsets = np.log([[group.settings[name] / best[name] for name in bounds] for group in near])
    minimum = _minimum_of_parabola(offsets, np.array([*map(_loss, near)]))
    for name, offset in zip(bounds, minimum, strict=True):
        results[name] = float(np.clip(best[name] * np.exp(offset), *bounds[name]))
    return results


def _minimum_of_parabola(offsets: np.ndarray, losses: np.ndarray) -> np.ndarray:
    """Returns the minimum [k] of the quadratic that fits `losses` at `offsets` [points, k].

    It is 0 if the points do not surround 0, as beside a run that has diverged, or show no minimum.
    """
    count = offsets.shape[1]
    pairs = [*itertools.combinations_with_replacement(range(count), 2)]
    products = [offsets[:, i] * offsets[:, j] for i, j in pairs]
    inputs = np.column_stack([np.ones(len(losses)), offsets, *products])
    coefficients = np.linalg.lstsq(inputs, losses)[0]
    hessian = np.zeros((count, count))
    for (i, j), coefficient in zip(pairs, coefficients[1 + count :], strict=True):
        hessian[i, j] += coefficient
        hessian[j, i] += coefficient
    surrounds = (offsets.min(axis=0) < 0).all() and (offsets.max(axis=0) > 0).all()
    if not surrounds or np.linalg.eigvalsh(hessian).min() <= 0:
        return np.zeros(count)
    return np.linalg.solve(hessian, -coefficients[1 : 1 + count])
