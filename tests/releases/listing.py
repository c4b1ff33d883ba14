"""Records what the manual of a release shows: its public names, its options and its examples.

    cd RELEASE && PYTHONPATH=. python PATH/tests/releases/listing.py

This replaces `last/examples.json` and `last/interface.txt`. The interface has
one kind of line for each part:

    name research:train (experiment, name='run', prepare=...)
    name research:Experiment.check (self)
    name research:AdamW = research.optimizers:AdamW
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
import shlex
import typing
from pathlib import Path
from unittest import mock

import research
from research.base.configuration import choices_of
from research.tools.cli import federate
from research.tools.cli.main import COMMANDS, main

LAST = Path(__file__).with_name("last")


def code_blocks(page: Path, *languages: str) -> list[str]:
    """Returns the fenced blocks of a page in these languages."""
    blocks = re.findall(r"^```(\w*)\n(.*?)^```$", page.read_text(), re.MULTILINE | re.DOTALL)
    return [text for language, text in blocks if language in languages]


def programs(pages: list[Path]) -> dict[str, list[str]]:
    """Returns the Python blocks of each page, followed by those of the pages that continue it."""
    blocks = {page.stem: code for page in pages if (code := code_blocks(page, "python"))}
    for later in ("own_loop_results", "shard"):
        blocks["own_loop"] += blocks.pop(later, [])  # earlier releases had a single page
    return blocks


def commands(page: Path) -> list[str]:
    """Returns the `research` commands of a page with an argument, in blocks and sentences."""
    blocks = "\n".join(code_blocks(page, "", "bash")).replace("\\\n", " ")
    lines = [*blocks.splitlines(), *re.findall(r"`(research [^`]+)`", page.read_text())]
    known = [line for line in lines if re.match(rf"research ({'|'.join(COMMANDS)}) +[^ #]", line)]
    return [shlex.join(shlex.split(line, comments=True)) for line in known]


def examples(root):
    """Returns the commands, the Python programs and the configs of the manual in `root`."""
    pages = [root / "README.md", *sorted(root.glob("docs/*.md"))]
    # These pages show internals or upgrade steps, which no release promises.
    pages = [page for page in pages if page.stem not in ("compiler", "add_rewrite", "upgrading")]
    return {
        "commands": sorted({line for page in pages for line in commands(page)}),
        "programs": programs(pages),
        "configs": {file.name: file.read_text() for file in sorted(root.glob("configs/*.py"))},
    }


def released_examples():
    """Returns the `examples` of the last release."""
    return json.loads((LAST / "examples.json").read_text())


def exported():
    """Returns module and name of everything that is public."""
    modules = ["research", *(f"research.{name}" for name in research._PUBLIC_MODULES)]
    return {(each, name) for each in modules for name in importlib.import_module(each).__all__}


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
    except TypeError, ValueError:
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
    records, lines = [research.Experiment], set()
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


def command_options(command):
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


def command_lines():
    for command in COMMANDS:
        words = federate.WORDS if command == "federate" else [""]
        for whole in (f"{command} {word}".strip() for word in words):
            yield f"command {whole}: {' '.join(command_options(whole))}"


if __name__ == "__main__":
    lines = sorted({*name_lines(exported()), *settings()[1], *command_lines()})
    (LAST / "interface.txt").write_text("\n".join(lines) + "\n")
    content = json.dumps(examples(Path.cwd()), indent=1, ensure_ascii=False)
    (LAST / "examples.json").write_text(content + "\n")
