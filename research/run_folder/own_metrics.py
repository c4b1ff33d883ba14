"""Checks the metrics of a user's own loop, and tells its evaluations from its other steps."""

from collections.abc import Collection, Iterator, Mapping
from functools import cache
from typing import cast

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import ArrayLike

from research.base import Tree
from research.base.configuration import nearest
from research.base.run_config import RunConfig
from research.errors import UserError
from research.hosts.group.log import inform, inform_once
from research.hosts.group.processes import count, to_host
from research.run_folder.own_tree import NUMBERS, Array
from research.run_folder.recorder import as_floats
from research.run_folder.storage.logs.kept_steps import AUTO, EVALUATIONS, Criterion, words_of
from research.run_folder.storage.logs.metrics import Medium, as_result

RENAMED = {name: f"loop_{name}" for name in ("step", "seconds", "steps_per_second")}
"""The run logs these metrics itself, so those of a loop get other names."""

COUNTERS = frozenset({"epoch", "examples", "tokens", "flops", *RENAMED.values()})
"""Metrics that need no mean or extremes."""

MAX_ENTRIES = 64
"""Size of the largest array whose entries are all logged. Each one is a curve."""

Metric = ArrayLike | str | None | Mapping[str, "Metric"]
"""A value for `record`: a number, an array or a text, None without one, or a dict of these."""


def flat_metrics(metrics: Mapping[str, Metric], prefix: str = "") -> dict[str, ArrayLike]:
    """Returns the numbers by the names under which they are logged, such as `train/loss`.

    Raises UserError for a metric that cannot be logged.
    """
    numbers: dict[str, ArrayLike] = {}
    for key, value in metrics.items():
        name = RENAMED.get(f"{prefix}{key}", f"{prefix}{key}")
        if value is None:
            continue
        if isinstance(value, Mapping):
            added = flat_metrics(value, prefix=f"{name}/")
        else:
            added = {name: _checked(name, value)}
        if twice := added.keys() & numbers.keys():
            raise UserError(f"two metrics would be logged as `{min(twice)}`: rename one of them")
        numbers |= added
    return numbers


def _checked(name: str, value: Tree) -> ArrayLike:
    if isinstance(value, jax.core.Tracer):
        raise UserError(f"the metric `{name}` is traced: call `record` outside of `jax.jit`")
    if isinstance(value, jax.Array) and not value.shape and _is_real_dtype(value.dtype):
        return value  # the usual case, which each step pays for
    if isinstance(value, str):
        return cast(ArrayLike, value)
    if type(value).__module__.startswith("PIL."):
        return np.asarray(value.convert("RGB"))
    if not isinstance(value, NUMBERS) or not np.size(value) or not _is_real(value):
        is_array = isinstance(value, Array)
        kind = f"{value.dtype}{list(value.shape)}" if is_array else f"{value!r:.40}"
        raise UserError(f"the metric `{name}` is {kind}: give a real number, an array or a text")
    if isinstance(value, np.ndarray):  # an environment may fill the same array in its next step
        return value.copy()
    if isinstance(value, jax.Array) and value.ndim and not value.is_fully_addressable:
        return value if value.is_fully_replicated else to_host(value)
    return cast(ArrayLike, value)


def _is_real(value: Tree) -> bool:
    return not isinstance(value, complex) and _is_real_dtype(getattr(value, "dtype", float))


@cache
def _is_real_dtype(dtype: jax.typing.DTypeLike) -> bool:
    return any(jnp.issubdtype(dtype, kind) for kind in (jnp.floating, jnp.integer, jnp.bool_))


def _is_medium(name: str, value: ArrayLike) -> bool:
    """Returns whether a metric is a text or has images. A loss [batch, token, 1] has none."""
    shape: tuple[int, ...] = getattr(value, "shape", ())
    if len(shape) not in (3, 4):
        return isinstance(value, str)
    return shape[-1] in (1, 3) and np.size(value) > MAX_ENTRIES and "loss" not in words_of(name)


def media_in(metrics: Mapping[str, ArrayLike]) -> Iterator[tuple[str, Medium]]:
    """Yields the texts and the grids of images among the metrics, with their names."""
    for name, value in metrics.items():
        if _is_medium(name, value):
            yield name, cast(Medium, as_result(value, f"the metric `{name}`"))


def logged_numbers(metrics: Mapping[str, ArrayLike]) -> dict[str, float]:
    """Returns the metrics on the host. An array gives its mean, and a number for each entry.

    So `loss=[1, 3]`, as from a `vmap` over two seeds, is {"loss": 2, "loss/0": 1, "loss/1": 3}.
    """
    scalars = {}
    arrays = {}
    for name, value in metrics.items():
        if not getattr(value, "shape", ()) and not isinstance(value, str):
            scalars[name] = value
        elif not _is_medium(name, value):
            arrays[name] = value
    numbers = as_floats(scalars)
    for name, array in arrays.items():
        entries = np.asarray(array, np.float64)
        with np.errstate(invalid="ignore"):  # infinities of both signs
            numbers[name] = float(entries.mean())
        if entries.size > MAX_ENTRIES:
            inform_once(
                f"the metric `{name}` has more than {MAX_ENTRIES} entries, so only their mean is "
                "logged: record the statistics that you need, or images as [height, width, 1 or 3]"
            )
        elif entries.size > 1:
            for index, entry in np.ndenumerate(entries):
                numbers.setdefault("/".join(map(str, [name, *index])), float(entry))
    return numbers


def criterion_of(config: RunConfig) -> Criterion | None:
    """Returns the metric whose best step the run keeps, if any."""
    # If only process 0 evaluated, the others would not join its save.
    if config.keep_best is None or (config.keep_best == AUTO and count() > 1):
        return None
    return Criterion.of_own_loop(config.keep_best)


class MetricNames:
    """The names of the metrics that the steps have had since the script began."""

    def __init__(self, config: RunConfig, start: int):
        """The run has had `start` steps before."""
        self._config = config
        self._criterion = criterion_of(config)
        self._start = start
        self._all: set[str] = set()
        self._first_steps: dict[str, int] = {}  # since which each metric was in every step

    def add(self, step: int, names: Collection[str]) -> None:
        """Takes the names of the next step. Raises UserError for a mistyped `keep_best`."""
        self._first_steps = {name: self._first_steps.get(name, step) for name in names}
        if self._all.issuperset(names):
            return
        had_evaluation = any(map(_is_evaluation, self._all))
        is_unused = self._config.keep_best == AUTO and not self._criterion
        if is_unused and "validation_loss" in set(names) - self._all:
            inform(
                'several processes keep no best step unless you pass keep_best="validation_loss", '
                "and record this metric in all of them"
            )
        self._all.update(names)
        evaluations = sorted(filter(_is_evaluation, names))
        if had_evaluation or not evaluations:
            return
        # A costly metric may come later than the others, so only a similar name is a mistake.
        if self._criterion and any(_is_similar(self._criterion.name, x) for x in evaluations):
            self.check_criterion()
        if self._config.keep_best == AUTO and "validation_loss" not in self._all:
            inform(
                "without a validation_loss, no best step is kept: pass a metric such as "
                f"{evaluations[0]} as `keep_best`, or None"
            )

    def check_criterion(self) -> None:
        """Raises UserError if the run has evaluations, but not the metric that the user named."""
        if self._config.keep_best == AUTO or not self._criterion:
            return
        name = self._criterion.name
        has_evaluated = any(map(_is_evaluation, self._all)) or not _is_evaluation(name)
        if name not in self._all and has_evaluated:
            hint = nearest(name, sorted(self._all))
            raise UserError(f"no step has recorded {name}, so `keep_best` keeps none: {hint}")

    def has_evaluation(self, step: int) -> bool:
        """Returns whether the last `step` has a metric that must be logged whenever it is there.

        A metric of another name counts as regular when `log_every` steps in a row have had it.
        """
        for name, first_step in self._first_steps.items():
            is_recent = step - first_step < self._config.log_every
            is_from_start = first_step == self._start + 1
            if first_step == step or (is_recent and not is_from_start) or _is_evaluation(name):
                return True
        return False


def _is_similar(*names: str) -> bool:
    """Returns whether two names mean one metric, as `val_acc` and `eval/accuracy` do."""
    short, long = sorted(([x for x in words_of(n) if x not in EVALUATIONS] for n in names), key=str)
    return len(short) == len(long) and all(map(str.startswith, long, short))


@cache
def _is_evaluation(name: str) -> bool:
    return not EVALUATIONS.isdisjoint(words_of(name))
