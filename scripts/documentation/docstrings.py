"""Reads the arguments, members and explanations of functions, classes and constants."""

import ast
import functools
import inspect
import itertools
import re
import sys
from collections.abc import Callable
from dataclasses import is_dataclass
from textwrap import dedent

from docstring_parser import google

from research.tools.cli.help import documentation


def docstring_of(value: object) -> str:
    """Returns the docstring of a function or a class. That of a class ends with its `__init__`."""
    text = inspect.getdoc(value) or ""
    if isinstance(value, type) and not is_dataclass(value) and "__init__" in vars(value):
        of_init = inspect.cleandoc(vars(value)["__init__"].__doc__ or "")
        return f"{text}\n\n{of_init}".strip()
    return text


def prose(value: object) -> str:
    """Returns a docstring without its arguments, result, errors and example."""
    sections = r"^(?:Args|Returns|Yields|Raises|Example):$"
    return re.split(sections, docstring_of(value), flags=re.MULTILINE)[0].rstrip()


def arguments(value: object) -> dict[str, str]:
    """Returns the meaning of each argument. Those of a record are below its fields."""
    if is_dataclass(value) and isinstance(value, type):
        return documentation(value)
    described = google.parse(docstring_of(value)).params
    return {each.arg_name.lstrip("*"): each.description or "" for each in described}


def parameters(value: Callable[..., object]) -> dict[str, inspect.Parameter]:
    """Returns the parameters of a call. Flax hides those of a module behind its metaclass."""
    if isinstance(value, type):
        # A NamedTuple has only `__new__`. Errors and protocols have no constructor of their own.
        constructor = value.__new__ if issubclass(value, tuple) else value.__init__  # type: ignore[misc]
        if not inspect.isfunction(constructor) or constructor.__module__ == "typing":
            return {}
        return dict([*inspect.signature(constructor).parameters.items()][1:])
    found = inspect.signature(value).parameters
    return {name: each for name, each in found.items() if name != "self"}


def members(kind: type) -> dict[str, object]:
    """Returns the explained methods and properties that a class adds to those of its bases."""
    found = {}
    for name in [*vars(kind)]:  # reading annotations adds their cache to the class
        is_inherited = any(hasattr(base, name) for base in kind.__mro__[1:])
        if name.startswith("_") or is_inherited:
            continue
        member = getattr(kind, name)
        is_property = isinstance(member, property | functools.cached_property)
        is_method = inspect.isfunction(member) or inspect.ismethod(member)
        is_default = name in inspect.get_annotations(kind)  # such as a field's function
        if (is_property or is_method) and member.__doc__ and not is_default:
            found[name] = member
    return found


def attributes(kind: type) -> dict[str, str]:
    """Returns the string below each public attribute of a class, also within its `__init__`."""
    [definition] = ast.parse(dedent(inspect.getsource(kind))).body
    assert isinstance(definition, ast.ClassDef)
    texts = _strings_below_assignments(definition.body)
    for statement in definition.body:
        if isinstance(statement, ast.FunctionDef) and statement.name == "__init__":
            texts |= _strings_below_assignments(statement.body)
    return {name: text for name, text in texts.items() if not name.startswith("_")}


def explanation_of_constant(name: str, value: object) -> str:
    """Returns the string below the assignment of a constant, in whichever module that is."""
    for path, module in sorted(sys.modules.items()):
        if path.startswith("research.") and vars(module).get(name) is value:
            texts = _strings_below_assignments(ast.parse(inspect.getsource(module)).body)
            if name in texts:
                return texts[name]
    return ""


def _strings_below_assignments(statements: list[ast.stmt]) -> dict[str, str]:
    texts = {}
    for statement, below in itertools.pairwise(statements):
        match statement, below:
            case (
                ast.Assign(targets=[target]) | ast.AnnAssign(target=target),
                ast.Expr(value=ast.Constant(value=str(text))),
            ):
                texts[ast.unparse(target).removeprefix("self.")] = inspect.cleandoc(text)
    return texts
