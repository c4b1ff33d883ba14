"""No module outside of an algorithm's own folder knows that the algorithm exists.

An `if` about an algorithm belongs into `Algorithm`, `Training` or `Engine`, as an attribute or a
method with a default. So no other module imports an algorithm's class, or compares with its name.
"""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

from research.algorithms import ALGORITHMS

RESEARCH = Path(__file__).parents[2] / "research"
FAMILIES = tuple(
    f"research.algorithms.{path.name}"
    for path in (RESEARCH / "algorithms").iterdir()
    if path.is_dir() and path.name not in ("__pycache__", "synchronous")
)
"""Folders of algorithms, without synchronous training: it is the default, and every family uses the
functions of its one model."""

ALLOWED = {
    "algorithms/__init__.py": "the table of algorithms",
    "migrations/": "a migration names the algorithm whose stored settings it converts",
    "runs/migrations/": "the same, for those that need a run's data",
    "cost/goodput.py": "simulates failures of three ways to train, and no algorithm",
    "tools/doctor/laws.py": "a table of test cases, with one algorithm of each family",
    "deployment/actors/": "real workers and a real server, for asynchronous algorithms only",
    "deployment/federation/": "real clients and a real server, for federated algorithms only",
    "base/formats.py": "a migration names the algorithm whose stored settings it completes",
    "runs/preparation/saved_experiment.py": "warns of wrong results of earlier versions",
}
"""Modules that may know algorithms, with the reason."""


def modules() -> list[str]:
    """Returns the modules that may know no algorithm."""
    paths = sorted(path.relative_to(RESEARCH).as_posix() for path in RESEARCH.rglob("*.py"))
    allowed = (
        *ALLOWED,
        *(f"algorithms/{path.name}/" for path in (RESEARCH / "algorithms").iterdir()),
    )
    return [path for path in paths if not path.startswith(allowed)]


def mentions(tree: ast.AST) -> Iterator[str]:
    """Yields where a module imports an algorithm, or compares with the name of one."""
    classes = {kind.__name__ for kind in ALGORITHMS.values()} - {"Synchronous"}
    for node in ast.walk(tree):
        line = getattr(node, "lineno", 0)
        if isinstance(node, ast.ImportFrom):
            if (node.module or "").startswith(FAMILIES) or classes & {a.name for a in node.names}:
                yield f"line {line} imports from {node.module}"
        elif isinstance(node, ast.Attribute) and node.attr in classes:
            yield f"line {line} uses {node.attr}"
        elif isinstance(node, ast.Compare | ast.MatchValue):
            constants = {leaf.value for leaf in ast.walk(node) if isinstance(leaf, ast.Constant)}
            for name in {*ALGORITHMS, *classes} & constants:
                yield f"line {line} compares with {name!r}"


@pytest.mark.parametrize("module", modules())
def test_a_module_knows_no_algorithm(module: str) -> None:
    assert not list(mentions(ast.parse((RESEARCH / module).read_text())))


def test_what_is_allowed_is_there() -> None:
    for path, reason in ALLOWED.items():
        assert (RESEARCH / path).exists(), f"{path} is gone: remove it ({reason})"
