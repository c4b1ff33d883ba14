"""An error may only advise options that exist."""

import ast
import re
from dataclasses import fields, is_dataclass
from typing import Any, get_args

from research.base.configuration import choices_of, field_types, members_of
from research.base.paths import source_files
from research.experiment import Experiment


def options_of(annotation: Any, path: str, outer: tuple[type, ...] = ()) -> set[str]:
    """Returns the options below `path`, for every record that can be chosen there."""
    found = {path}
    kinds = {*choices_of(annotation).values(), *members_of(annotation), *get_args(annotation)[:1]}
    for kind in kinds - {*outer}:
        if isinstance(kind, type) and is_dataclass(kind):
            for field in fields(kind):
                name = f"{path}.{field.name.replace('_', '-')}".lstrip(".")
                found |= options_of(field_types(kind)[field.name], name, (*outer, kind))
    return found


def test_every_option_that_a_message_names_exists():
    known = options_of(Experiment, "")
    sections = "|".join(name for name in known if name and "." not in name)
    option = re.compile(rf"(?<![\w-])--((?:{sections})(?:\.[a-z][a-z0-9-]*)+)")
    unknown, count = [], 0
    for file in source_files():
        text = file.read_text()
        for node in ast.walk(ast.parse(text)) if option.search(text) else ():
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                for name in option.findall(node.value):
                    count += 1
                    is_begun = name.endswith("-") and any(k.startswith(name) for k in known)
                    unknown += [] if name in known or is_begun else [f"{file.name}: --{name}"]
    assert count > 500 and not unknown, unknown


def test_every_setting_that_both_front_ends_spell_exists():
    text = "".join(file.read_text() for file in source_files())
    paths = set(re.findall(r"\bsetting\(['\"]([a-z_]+\.[a-z_]+)['\"]", text))
    assert len(paths) > 5
    assert {path.replace("_", "-") for path in paths} <= options_of(Experiment, "")
