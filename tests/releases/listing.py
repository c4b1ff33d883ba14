"""Lists the interface of a release: exported names with their parameters, and all options.

    cd RELEASE && PYTHONPATH=. python PATH/tests/releases/listing.py > interface.txt

Use the oldest Python: with later ones, `Run` has a hook of pathlib that the oldest lacks.
A name is exported if a module has it in `__all__`, or if the README, the docs, a notebook, a config
or an experiment imports it. The listing has one kind of line for each part:

    name research.runs.train:train (experiment, name='run', prepare=...)
    name research.experiment:Experiment.check (self)
    name research:train = research.runs.train:train
    choice algorithm diloco DiLoCo
    values AdamW.schedule constant cosine linear
    command sample: --prompt --tokens

The options of an experiment are the parameters of its records, and the names that choose them.
"""

import argparse
import contextlib
import dataclasses
import importlib
import inspect
import json
import re
import typing
from pathlib import Path
from unittest import mock

IMPORT = re.compile(r"^\s*from (research[\w.]*) import (\([^)]*\)|[\w, ]+)", re.MULTILINE)
EXAMPLES = "*.md", "docs/**/*.md", "notebooks/*.ipynb", "configs/**/*.py", "experiments/**/*.py"


def exported(root):
    """Returns module and name of everything that the release in `root` exports."""
    names = set()
    for file in root.glob("research/**/*.py"):
        if re.search(r"^__all__", file.read_text(), re.MULTILINE):
            module = ".".join(file.relative_to(root).with_suffix("").parts)
            module = module.removesuffix(".__init__")
            names |= {(module, name) for name in importlib.import_module(module).__all__}
    for file in (file for pattern in EXAMPLES for file in root.glob(pattern)):
        if file.name == "compiler.md":  # shows internals, which no release promises
            continue
        text = file.read_text()
        if file.suffix == ".ipynb":
            text = "\n".join("".join(cell["source"]) for cell in json.loads(text)["cells"])
        for module, imported in IMPORT.findall(text):
            parts = [part.split() for part in imported.strip("()").split(",")]
            names |= {(module, part[0]) for part in parts if part}
    return names


def find(place):
    """Returns what `from MODULE import NAME` gives, for a `place` such as `MODULE:NAME.MEMBER`."""
    module, _, path = place.partition(":")
    first, *members = path.split(".")
    value = getattr(__import__(module, fromlist=[first]), first)
    for member in members:
        value = getattr(value, member)
    return value


def is_ours(value):
    return str(getattr(value, "__module__", "")).split(".")[0] == "research"


def parameters(value):
    """Returns the parameters as in a definition. Defaults that are no simple values are `...`."""
    try:
        signature = inspect.signature(value)
    except (TypeError, ValueError):
        return ""
    if not is_ours(value) or typing.get_origin(value) or getattr(value, "_is_protocol", False):
        return ""
    plain = []
    for each in signature.parameters.values():
        is_simple = type(each.default) in (int, float, str, bool, type(None))
        default = each.default if is_simple or each.default is each.empty else ...
        plain.append(each.replace(annotation=each.empty, default=default))
    return str(inspect.Signature(plain)).replace("=Ellipsis", "=...")


def name_lines(names):
    first_places, listed = {}, set()
    for module, name in sorted(names, key=lambda each: (-each[0].count("."), each)):
        place = f"{module}:{name}"
        value = find(place)
        has_identity = inspect.isclass(value) or inspect.isfunction(value)
        if has_identity and first_places.setdefault(value, place) != place:
            yield f"name {place} = {first_places[value]}"
            continue
        yield f"name {place} {parameters(value)}".strip()
        for base in filter(is_ours, value.__mro__ if inspect.isclass(value) else ()):
            for member, definition in vars(base).items() if base not in listed else ():
                kinds = property | classmethod | staticmethod
                if member[0] != "_" and (
                    inspect.isfunction(definition) or isinstance(definition, kinds)
                ):
                    yield f"name {place}.{member} {parameters(getattr(value, member))}".strip()
            listed.add(base)


def types_in(annotation):
    yield annotation
    if typing.get_origin(annotation) is not typing.Literal:
        for part in typing.get_args(annotation):
            yield from types_in(part)


def literals(annotation):
    parts = [part for part in types_in(annotation) if typing.get_origin(part) is typing.Literal]
    return [str(value) for part in parts for value in typing.get_args(part)]


def settings():
    """Returns all records that an experiment can hold, and the lines of their choices."""
    from research import configuration
    from research.experiment import Experiment

    choices_of = getattr(configuration, "choices_of", lambda annotation: {})
    records, lines = [Experiment], set()
    for record in records:
        hints = typing.get_type_hints(record)
        for field in dataclasses.fields(record):
            if values := literals(hints[field.name]):
                lines.add(f"values {record.__name__}.{field.name} {' '.join(values)}")
            for part in types_in(hints[field.name]):
                table = {} if isinstance(part, list) else choices_of(part)
                lines |= {f"choice {field.name} {n} {kind.__name__}" for n, kind in table.items()}
                kinds = filter(dataclasses.is_dataclass, [part, *table.values()])
                records += [kind for kind in kinds if kind not in records]
    return records, lines


def command_options(main, command):
    """Returns the options of a command, which ends as soon as it begins to read them."""
    options = []

    def parse(parser, *arguments, **keywords):
        options.extend(parser._option_string_actions)
        raise SystemExit

    with (
        mock.patch.object(argparse.ArgumentParser, "parse_known_args", parse),
        contextlib.suppress(SystemExit),
    ):
        main([*command.split(), "TARGET"])
    return sorted(options)


def command_lines(root):
    is_package = not (root / "research" / "cli.py").exists()
    cli = importlib.import_module("research.cli.main" if is_package else "research.cli")
    for command in cli.COMMANDS:
        words = find("research.cli.federate:WORDS") if command == "federate" else [""]
        for whole in (f"{command} {word}".strip() for word in words):
            yield f"command {whole}: {' '.join(command_options(cli.main, whole))}"


if __name__ == "__main__":
    names, (records, lines) = exported(Path.cwd()), settings()
    values = [find(":".join(name)) for name in names]
    others = [record for record in records if not any(record is value for value in values)]
    names |= {(record.__module__, record.__name__) for record in others}
    print(*sorted({*name_lines(names), *lines, *command_lines(Path.cwd())}), sep="\n")
