"""The plans that Reigen has chosen for an open run, so that a resume takes them without a search.

A resume is exact only with the same plan. A new search could find another one, since it reads the
free memory, and since its formulas change between releases. The run stores the plans, and the
compiler reads and adds them. Neither of the two imports the other.
"""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from research.base.formats import Json


class StoredPlans:
    """The plans of one run. All processes have the same ones."""

    def __init__(self, content: Json):
        self.content = content
        """The fields of each plan, by a digest of the question that it answers, and the size of
        the batch for which it was chosen: "3f9a for 256"."""
        self.has_changed = False
        self.on_change: Callable[[], None] = lambda: None

    def key_of(self, question: str) -> tuple[str, int | None]:
        """Returns the key of a question's plan, and the size of its batch if that is known."""
        for key in self.content:
            if match := re.fullmatch(rf"{question} for (\d+)", key):
                return key, int(match[1])
        return question, None

    def put(self, question: str, rows: int, fields: Json) -> None:
        """Stores a new choice, in the form in which a later start reads it."""
        self.content.pop(self.key_of(question)[0], None)
        self.content[f"{question} for {rows}"] = json.loads(json.dumps(fields))
        self.has_changed = True
        self.on_change()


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
