"""The plans that Reigen has chosen for an open run, so that a resume takes them without a search.

A resume is exact only with the same plan. A new search could find another one, since it reads the
free memory, and since its formulas change between releases.
"""

import hashlib
import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

import jax

from research.base import Tree
from research.base.formats import Json

if TYPE_CHECKING:  # `open_run` imports this file, and must start without the compiler
    from research.parallel.library.choice.choosing import Problem
    from research.parallel.library.choice.plans import Plan


class StoredPlans:
    """The plans of one run. All processes have the same ones."""

    def __init__(self, content: Json):
        self.content = content
        """The fields of each plan, by the `question_of` its choice."""
        self.has_changed = False
        self.on_change: Callable[[], None] = lambda: None

    def get(self, question: str) -> "Plan | None":
        """Returns the plan for a `question`, if this release can read one."""
        from research.parallel.library.choice.plans import Plan

        fields = self.content.get(question)
        if not isinstance(fields, dict) or not fields.keys() <= {*Plan._fields}:
            return None
        plan = Plan(**{name: _hashable(value) for name, value in fields.items()})
        sizes = [size for size, default in zip(plan, Plan(), strict=True) if type(default) is int]
        return plan if all(type(size) is int and size > 0 for size in sizes) else None

    def put(self, question: str, plan: "Plan") -> None:
        """Stores a new choice."""
        self.content[question] = json.loads(json.dumps(plan._asdict()))
        self.has_changed = True
        self.on_change()


def _hashable(value: Tree) -> Tree:
    return tuple(map(_hashable, value)) if isinstance(value, list) else value


_of_open_runs: list[StoredPlans] = []


@contextmanager
def storing_plans(plans: StoredPlans) -> Iterator[None]:
    """Makes each choice look into `plans` first, and add to them."""
    _of_open_runs.append(plans)
    try:
        yield
    finally:
        _of_open_runs.remove(plans)


def current_plans() -> StoredPlans:
    """Returns the plans of the innermost open run. Outside of one, no plan is kept."""
    return _of_open_runs[-1] if _of_open_runs else StoredPlans({})


def question_of(problem: "Problem", devices: Sequence[jax.Device], is_timed: bool) -> str:
    """Returns a digest of the devices, the shapes and the stated options of a choice."""
    from research.parallel.library.trees import ARRAYS

    leaves = jax.tree.leaves((problem.parameters, problem.batch, problem.others))
    shapes = [(leaf.shape, str(leaf.dtype)) for leaf in leaves if isinstance(leaf, ARRAYS)]
    machine = len(devices), devices[0].device_kind, jax.process_count()
    values = problem.values
    allowed = [*values.zero], [*values.remat], values.microbatches, sorted(values.axes.items())
    settings = problem.settings
    stated = settings.dtype, settings.kernels, settings.memory_gb, settings.pipeline.name, is_timed
    text = repr((shapes, machine, allowed, stated, settings.rules))
    return hashlib.sha256(text.encode()).hexdigest()[:16]
