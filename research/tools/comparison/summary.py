"""Summarizes a comparison's finished runs: a row per method, the papers' claims, scaling laws.

Intervals are those of Student's t for the mean over seeds, with 95 %. Methods are compared seed by
seed, because runs with the same seed have the same initialization and batches.

A scaling law fits the loss over the size of the model and the number of replicas. It follows
Charles et al. 2025, *Communication-Efficient Language Model Training Scales Reliably and Robustly:
Scaling Laws for DiLoCo*, arXiv:2503.09799, with N parameters and M replicas:

    L(N, M) = A · N^α · M^β

This form was not checked against the text of the paper, of which only the beginning could be read.
The fit is a linear regression of log L. It has one point for each N and M, the mean over seeds.
More seeds cannot make a wrong form right, so they must not narrow its intervals.
"""

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import Literal, NamedTuple

import numpy as np

from research.cost.goodput import goodput
from research.runs.results.scaling_laws import MIN_SIZES, Interval, Regression, interval_around
from research.tools.comparison.records import Claim, Comparison, Failures, Method, Network, Size
from research.tools.comparison.runs import Finished, RunResult, grids, plan

SIMULATED_DAYS = 100


@dataclass(frozen=True)
class Row:
    """A method with one size of the model, and its runs with the chosen value."""

    method: Method
    size: Size
    value: float
    """The chosen value of the tuned setting."""
    is_at_edge: bool
    """Whether it is the lowest or highest value that was tried, so that others may be better."""
    runs: tuple[RunResult, ...]
    """One run per seed."""
    step_seconds: float
    """Time in which a replica computes a step. It is equal for all methods."""

    @property
    def losses(self) -> list[float]:
        """Returns the last validation losses of the runs that did not diverge."""
        return [run.loss for run in self.runs if run.loss is not None]

    @property
    def bytes_sent(self) -> float:
        """Returns the bytes that a replica sends in a whole run, or nan if they are not known."""
        return last(self.curve("bytes_sent_total"))

    @property
    def loss(self) -> float:
        """Returns the mean of the losses, or infinity if all runs diverged."""
        return statistics.fmean(self.losses or [math.inf])

    @property
    def replicas(self) -> int:
        """Returns the number of replicas or workers."""
        return self.method.algorithm.num_models() or 1

    def curve(self, metric: str) -> np.ndarray:
        """Returns a metric at each evaluation: its mean over the runs that did not diverge. It is
        nan if the algorithm does not log it."""
        curves = [
            [point.get(metric, math.nan) for point in run.points]
            for run in self.runs
            if run.loss is not None
        ]
        return np.mean(curves, axis=0) if curves else np.zeros(0)

    def tokens(self) -> np.ndarray:
        """Returns the number of tokens before each evaluation."""
        return self.curve("step") * self.runs[0].tokens_per_step

    def seconds(self, network: Network) -> np.ndarray:
        """Returns the estimated time until each evaluation, with a machine for each replica:

        (steps · seconds per step + 8 · bytes / bandwidth + messages · latency) / goodput
        """
        seconds = self.curve("step") * self.step_seconds
        seconds += 8 * self.curve("bytes_sent_total") / network.bandwidth
        seconds += self.curve("messages_sent_total") * network.latency
        if network.failures is None:
            return seconds
        return seconds / goodput_of(network.failures, self.method.algorithm.workers_in_turn())


def last(curve: np.ndarray) -> float:
    """Returns the last value of a curve, or nan if it is empty."""
    return float(curve[-1]) if len(curve) else math.nan


@cache
def goodput_of(failures: Failures, islands: int) -> float:
    """Returns the goodput of a cluster with some `islands`, which do not wait for each other."""
    assumptions = replace(failures.assumptions, islands=islands)
    return goodput("diloco", failures.devices, assumptions, SIMULATED_DAYS, seed=0)


def rows_of(comparison: Comparison, size: Size, finished: Finished) -> list[Row]:
    """Returns the rows of the methods whose runs are finished with every seed.

    Until the runs of a wider grid are finished, a method keeps the row of its earlier grid.
    """
    rows: list[Row] = []
    for method in comparison.methods:
        for grid in reversed(grids(comparison, method, size, finished)):
            if (value := grid.best) is None:
                continue
            names = [plan(comparison, method, size, value, seed).name for seed in comparison.seeds]
            if all(name in finished for name in names):
                runs = tuple(finished[name] for name in names)
                # The fastest run of the baseline: other programs have slowed down the others.
                seconds = rows[0].step_seconds if rows else min(run.step_seconds for run in runs)
                rows.append(Row(method, size, value, grid.is_at_edge, runs, seconds))
                break
    return rows


def interval(values: Sequence[float]) -> Interval:
    """Returns the interval of a mean over seeds. It is infinite for a single value."""
    mean = statistics.fmean(values)
    if len(values) < 2:
        return Interval(mean, -math.inf, math.inf)
    error = statistics.stdev(values) / math.sqrt(len(values))
    return interval_around(mean, error, len(values) - 1)


class Effect(NamedTuple):
    """A claim with our measurement: by how much the loss is higher than claimed, in percent."""

    claim: Claim
    difference: Interval
    verdict: Literal["shown", "denied", "open"]


def effects(comparison: Comparison, rows: Sequence[Row]) -> list[Effect]:
    """Returns the claims about methods whose runs have all finished without divergence.

    An effect is shown if its whole interval agrees with the claim, and denied if none of it does.
    """
    runs = {row.method.name: row.runs for row in rows if len(row.losses) == len(row.runs)}
    measured = []
    for claim in comparison.claims:
        if not all(name in runs for name in (*claim.lower, *claim.higher)):
            continue
        differences = []
        for number in range(len(comparison.seeds)):
            logarithm = 0.0
            for sign, names in ((1, claim.lower), (-1, claim.higher)):
                logarithm += sign * sum(math.log(runs[name][number].loss or 1) for name in names)
            differences.append(100 * math.expm1(logarithm))
        difference = interval(differences)
        verdict: Literal["shown", "denied", "open"] = "open"
        if difference.high <= claim.margin:
            verdict = "shown"
        elif difference.low > claim.margin:
            verdict = "denied"
        measured.append(Effect(claim, difference, verdict))
    return measured


class Point(NamedTuple):
    """A measured loss."""

    parameters: int
    replicas: int
    loss: float


class PowerLaw(NamedTuple):
    """A fit of L = A · N^α · M^β."""

    name: str
    points: Sequence[Point]
    factor: float  # A
    alpha: Interval
    beta: Interval | None  # None if all points have the same number of replicas
    extrapolation_error: float
    """Largest error of a prediction for the largest size from the other sizes, in percent."""

    def loss(self, parameters: int, replicas: int) -> float:
        """Returns the loss that the fit predicts."""
        beta = 0.0 if self.beta is None else self.beta.mean
        return self.factor * parameters**self.alpha.mean * replicas**beta


def power_laws(comparison: Comparison, rows: Sequence[Row]) -> list[PowerLaw]:
    """Returns the fits that have enough sizes. A size counts if all methods of the fit have
    finished it without divergence."""
    laws = []
    for scaling in comparison.scaling:
        points = []
        for size in comparison.sizes:
            of_size = [
                Point(row.runs[0].parameters, row.replicas, row.loss)
                for row in rows
                if row.size.name == size.name
                and row.method.name in scaling.methods
                and len(row.losses) == len(row.runs)
            ]
            if len(of_size) == len(scaling.methods):
                points += of_size
        if len({point.parameters for point in points}) >= MIN_SIZES:
            laws.append(fit(scaling.name, points))
    return laws


def fit(name: str, points: Sequence[Point]) -> PowerLaw:
    """Returns the power law with the least squared error of log L."""
    sizes, replicas, losses = np.array(points, float).T
    causes = np.column_stack([sizes, replicas] if np.ptp(replicas) else [sizes])
    regression = Regression(causes, losses)
    alpha, *others = regression.exponents
    beta = others[0] if others else None
    return PowerLaw(name, points, regression.factor, alpha, beta, regression.extrapolation_error)
