"""The comparisons of the laws, for `research check`, `research doctor --laws` and `tests/laws`."""

import contextlib
import math
from pathlib import Path
from typing import Any

import jax
import numpy as np

from research.run_folder.storage.saving.checkpoint_writer import Attachments
from research.run_folder.storage.saving.checkpoints import Checkpoints
from research.runs.preparation.setup import RunSetup
from research.tools.checks.trial import Steps, first_steps

RELATIVE = 2e-5
"""Accepted relative difference of a loss. A mesh changes the order of float32 sums, and so a sum of
n terms by about sqrt(n) · 2^-24. Each update adds its share. The tests' models reach 6e-7."""
OF_LARGEST = 5e-5
"""The same for an array, relative to its largest entry. ResNet-18 reaches 7e-6."""
FLOOR = 2e-3
"""Smallest scale of an array. Some are all rounding, such as the gradient of the keys' bias."""
Verdict = tuple[str | None, float | None]  # a problem, or else the largest difference of an array


def compare(
    found: Steps,
    expected: Steps,
    where: str = "on one device",
    metrics: dict[str, float] | None = None,
    arrays: float = OF_LARGEST,
    floor: float = FLOOR,
) -> Verdict:
    """Compares all steps with those that were computed elsewhere, as `where` says. `metrics` has
    relative tolerances by name (None: of the loss), and `arrays` that of the kept states."""
    if not expected.metrics:
        return "no step was compared", None
    for step, (values, right) in enumerate(zip(found.metrics, expected.metrics, strict=True), 1):
        for name, tolerance in (metrics or {"loss": RELATIVE}).items():
            if name in right and not math.isclose(
                values[name], right[name], rel_tol=tolerance, abs_tol=min(tolerance / 1000, 1e-6)
            ):
                both = f"{values[name]:.8g}, but {right[name]:.8g}"
                return f"the {name.replace('_', ' ')} of step {step} is {both} {where}", None
    pairs = zip(found.states, expected.states, strict=True)
    error, name = max((largest_error(*pair, floor) for pair in pairs), default=(0.0, ""))
    if error > arrays:
        return f"state{name} differs from that {where} by {error:.2g} of its largest entry", None
    return None, error


def largest_error(tree: Any, expected: Any, floor: float = FLOOR) -> tuple[float, str]:
    """Returns the largest error in any array, relative to its largest entry or to `floor`, and the
    array's name. The error is infinite if whole numbers differ, or if a number is not finite."""
    errors = [(0.0, "")]

    def error(path: Any, leaf: Any, other: Any) -> None:
        size = 0.0 if np.array_equal(leaf, other) else math.inf
        if not (np.isfinite(leaf).all() and np.isfinite(other).all()):
            size = math.inf  # `max` would drop NaN
        elif size and np.issubdtype(other.dtype, np.floating):
            size = float(np.abs(leaf - other).max()) / max(float(np.abs(other).max()), floor)
        errors.append((size, jax.tree_util.keystr(path)))

    jax.tree.map_with_path(error, tree, expected)
    return max(errors)


def compare_resumed(before: RunSetup, after: RunSetup, folder: Path) -> Verdict:
    """Compares 5 steps of `before` with the equal run `after`, which continues from a checkpoint in
    `folder`. That is of step 3, between two exchanges of every second step."""
    whole = first_steps(before, 5, keep=True)
    old, new = before.training.engine, after.training.engine
    with jax.set_mesh(before.mesh), contextlib.closing(Checkpoints(folder)) as checkpoints:
        state = jax.device_put(whole.states[2], old.shardings)
        checkpoints.save(3, state, Attachments(orders=old.single.orders))
        checkpoints.wait()
        step, state = checkpoints.restore(new.abstract_state, model=lambda: new.single.descriptions)
    rest = first_steps(after, 2, state, first=step, keep=True)
    metrics, states = whole.metrics[:3] + rest.metrics, whole.states[:3] + rest.states
    return compare(
        Steps(None, metrics, None, states), whole, "without the resume", {"loss": 0.0}, 0.0
    )
