"""Changes an experiment by command-line options, with a hint for each mistake.

`--algorithm diloco` chooses a record by name, and `--algorithm.period 50` sets one of its fields.
A record can also come from the user's file. An option that the chosen record does not have is an
unknown option.
"""

import argparse
import ast
import contextlib
import io
import re
import typing
from collections.abc import Callable
from dataclasses import MISSING, fields, is_dataclass, make_dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

from research.base.configuration import (
    accepts_functions,
    choices_of,
    common_settings,
    field_types,
    fix_for_missing,
    members_of,
    nearest,
    shorten,
    with_settings,
    with_value,
)
from research.base.paths import expand_home, is_address
from research.base.user_code.modules import find
from research.errors import UserError
from research.tools.cli.fields import Option, options_of
from research.tools.cli.help import HelpFormatter, literals_of, print_options

if TYPE_CHECKING:
    from research.experiment import Experiment

SIMPLE_TYPES = {int: "a whole number", float: "a number", str: "a text", bool: "True or False"}
"""The types that a single word can state, with their names in errors."""


class Parser(argparse.ArgumentParser):
    """A parser that reports a mistake as UserError, instead of printing its usage."""

    def __init__(self, prog: str, argument: str = "", **settings: Any):
        """`argument` is the first word after the command in its help, such as CONFIG or RUN."""
        super().__init__(
            prog, formatter_class=HelpFormatter, allow_abbrev=False, add_help=False, **settings
        )
        self.argument = argument

    def add_help_option(self) -> None:
        """Adds --help, for a command that does not pass it on to the settings of a run."""
        self.add_argument("-h", "--help", action="help", help="show this message")

    def error(self, message: str) -> NoReturn:
        # "argument --processes: must be 1 or more" has no need for its first word.
        sentence = re.sub(r"^argument (--\S+): must", r"\1 must", message)
        raise UserError(f"{sentence} (see {self.prog} --help)")


def number(annotation: Any) -> Callable[[str], Any]:
    """Returns a function for argparse, which reads a number of this type, such as PositiveInt."""
    kind = annotation.__origin__
    name = SIMPLE_TYPES[kind]

    def read(text: str) -> Any:
        try:
            value = kind(text)
        except ValueError:
            raise argparse.ArgumentTypeError(f"must be {name}, but is {shorten(text)!r}") from None
        for bounds in annotation.__metadata__:
            if not bounds.accepts(value):
                raise argparse.ArgumentTypeError(
                    f"must be {bounds.description}, but is {shorten(text)}"
                )
        return value

    return read


def place(text: str) -> Path:
    """Reads a path or an address for argparse, with the home folder in place of `~`."""
    if not text:
        raise argparse.ArgumentTypeError("must be a path, but is empty")
    return Path(expand_home(text))


def path(text: str) -> Path:
    """Reads a path for argparse, with the home folder in place of `~`."""
    if is_address(text):
        raise argparse.ArgumentTypeError(f"must be a path on this machine, but is {text}")
    return place(text)


def override(experiment: "Experiment", words: list[str], prog: str) -> "Experiment":
    """Returns `experiment` with the options of the command line. Raises UserError for a mistake."""
    if not words:
        return experiment
    experiment, words = choose(experiment, ["--help" if word == "-h" else word for word in words])
    options = options_of(experiment)
    known = [flag for flag, option in options.items() if not is_dataclass(option.value)]
    settings: dict[str, Any] = {}
    topic = None
    for word, *values in split_options(words):
        flag = word.replace("_", "-")
        if flag == "--help":
            topic = " ".join(values)
        elif flag in known:
            settings[options[flag].path] = _read(options[flag], values)
        elif word.startswith("--"):
            raise UserError(f"unknown option {word}: {_hint(flag, options, known)}")
        else:
            raise UserError(f"`{word}` belongs to no option (see {prog} --help)")
    named = [path for path, value in settings.items() if value is not None]
    try:
        changed = with_settings(experiment.ready_for(named), settings, "experiment")
    except ValueError as error:  # from the `__post_init__` of a user's record
        raise UserError(f"{error} (see {prog} --help)") from error
    for option in options_of(changed).values():
        if option.value is MISSING:
            raise UserError(f"{option.flag} has no default: add this option with a value")
    if topic is not None:
        print_options(changed, topic)
        raise SystemExit(0)
    changed.check()
    return changed


def load_config(target: Path, words: list[str], prog: str) -> "Experiment":
    """Returns the experiment of a config file, with the options of the command line."""
    from research.experiment import Experiment

    return override(Experiment.load(target), words, prog)


def change(words: list[str], prog: str) -> "Callable[[Experiment], Experiment]":
    """Returns a function that applies `override` to an experiment. It may be loaded later."""
    return lambda experiment: override(experiment, words, prog)


# Values -------------------------------------------------------------------------------------------


def _read(option: Option, values: list[str]) -> Any:
    """Returns the value that the words after an `option` state. Raises UserError for a mistake.

    If the field accepts more than the command line can say, such as arrays, the option has the
    type of its present value.
    """
    import tyro

    annotation = option.annotation if _is_readable(option.annotation) else type(option.value)
    if annotation is not option.annotation and annotation not in SIMPLE_TYPES:
        raise UserError(
            f"{option.flag} holds a {annotation.__name__}, which no option can state: annotate it "
            "as a number or a text, or set it in the config, whose `variants` a sweep trains"
        )
    if typing.get_origin(annotation) is tuple and (table := choices_of(annotation.__args__[0])):
        return tuple(record_from_text(word, table) for word in values)
    record: Any = make_dataclass("Record", [("value", annotation)])
    markers = (tyro.conf.FlagConversionOff,)  # a truth value is written out, like all others
    try:
        with contextlib.redirect_stderr(io.StringIO()):  # tyro prints its errors
            return tyro.cli(record, args=["--value", *values], config=markers).value
    except SystemExit:
        raise UserError(f"{option.flag} {_mistake(annotation, values)}") from None


def _is_readable(annotation: Any) -> bool:
    """Returns whether a value of this type can be written on the command line."""
    if typing.get_origin(annotation) is typing.Literal or choices_of(annotation):
        return True
    if hasattr(annotation, "__metadata__"):
        return _is_readable(annotation.__origin__)
    if typing.get_origin(annotation) is Callable:
        return False
    items = [item for item in typing.get_args(annotation) if item is not Ellipsis]
    if items:
        return all(map(_is_readable, items))
    return annotation in (*SIMPLE_TYPES, type(None))


def record_from_text(text: str, table: dict[str, type]) -> Any:
    """Returns the record that `text` describes, such as `krum(byzantine=2)`. Values are literals:
    nothing is executed. Raises UserError for a mistake."""
    name, parenthesis, arguments = text.strip().partition("(")
    if name not in table:
        raise UserError(f"there is no `{name}`: {nearest(name, list(table))}")
    kind: Any = table[name]
    known = [field.name for field in fields(kind)]
    try:
        call: Any = ast.parse(f"f({arguments}" if parenthesis else "f()", mode="eval").body
        positional = [ast.literal_eval(argument) for argument in call.args]
        given = {keyword.arg: ast.literal_eval(keyword.value) for keyword in call.keywords}
        return kind(*positional, **given)
    except SyntaxError, ValueError, TypeError, AttributeError:
        raise UserError(
            f"`{text}` cannot be read: write {name}, or {name}(...) with {', '.join(known)}"
        ) from None


# Mistakes -----------------------------------------------------------------------------------------


def _hint(flag: str, options: dict[str, Option], known: list[str]) -> str:
    """Returns a hint for an unknown option.

    The name may be a setting of a record that was not chosen, the name of an option in another
    section, or similar to a known option.
    """
    owner, _, name = flag.removeprefix("--").rpartition(".")
    owner = f"--{owner}"
    if owner in options and (fix := fix_for_missing(options[owner].value, name.replace("-", "_"))):
        return fix
    # For each option that takes a name, such as --algorithm: the choices that have this setting.
    settings = {
        option: [kind for kind, record in table.items() if name in _names(record)]
        for option in options
        if (table := choices_of(options[option].annotation))
        if option == owner or option != "--mup.base-model"  # it would repeat the hint for --model
    }
    if not settings.get(owner):
        same = [other for other in known if other.rpartition(".")[-1] == name]
        if same and (owner == "--" or not settings["--algorithm"]):
            return f"did you mean `{same[0]}`?"
        owners = [
            option for option in dict.fromkeys(("--algorithm", *settings)) if settings[option]
        ]
    else:
        owners = [owner]
    if not owners:
        return _similar(flag, known)
    owners = [option for option in owners if option.startswith(owner)] or owners
    kinds = ", or ".join(f"{option} {', '.join(settings[option])}" for option in owners[:2])
    return f"`{name}` is a setting of {kinds}"


def _names(record: type) -> list[str]:
    return [field.name.replace("_", "-") for field in fields(record)]  # type: ignore[arg-type]


def _similar(flag: str, known: list[str]) -> str:
    name = flag.removeprefix("--").rpartition(".")[-1]
    for option in known:
        own = option.rpartition(".")[-1]
        initials = "".join(word[:1] for word in own.split("-"))
        if name in (initials, f"{own}-size") and len(name) > 1:  # lr, batch-size
            return f"did you mean `{option}`?"
    hint = nearest(flag, [option for option in known if "." in option])
    return hint if hint.startswith("did") else "`--help all` lists all options"


def _mistake(annotation: Any, values: list[str]) -> str:
    """Returns the end of a sentence about `values` that do not have the type of their option."""
    containers = {*map(typing.get_origin, members_of(annotation))} - {None, typing.Literal}
    if dict in containers:
        return "takes pairs: give each name a value of the option's type"
    if not values:
        return f"has no value: add {_expected(annotation)}"
    if len(values) > 1 and not containers:  # the shell expands a pattern such as *.md
        return f"takes one value, but has {len(values)}: put patterns in quotes"
    text = shorten(" ".join(values))
    if any(re.match(r"-[^\W\d]", value) for value in values):
        return f"is {text!r}, but only a number may begin with `-`"
    return f"must be {_expected(annotation)}, but is {text!r}"


def _expected(annotation: Any) -> str:
    """Returns a type in words, such as `a whole number or None`."""
    texts = [*literals_of(annotation)]
    for member in members_of(annotation):
        items = typing.get_args(member)
        if not items:
            texts.append(SIMPLE_TYPES.get(member, "None"))
        elif typing.get_origin(member) is not typing.Literal:
            count = "several" if items[1:] in ((), (...,)) else len(items)
            texts.append(f"{count} values, each {_expected(items[0])}")
    return " or ".join(texts)


def choose(experiment: Any, words: list[str]) -> tuple[Any, list[str]]:
    """Returns `experiment` with the records that `words` choose by name, and the other words.

    A new record keeps the settings of a base class that it shares with the old one. The options can
    have any order: `--algorithm` is applied before `--algorithm.exchange`, and `--data` before
    `--model`, because a pretrained model brings its tokenizer. Raises UserError for an unknown
    name.
    """
    rest: list[str] = []

    def order(option: list[str]) -> tuple[int, bool]:
        return option[0].count("."), option[0] == "--model"

    for word, *values in sorted(split_options(words), key=order):
        option = options_of(experiment).get(word.replace("_", "-"))
        annotation = option.annotation if option else None
        table = choices_of(annotation)
        if option is None or not (table or accepts_functions(annotation)):
            rest += [word, *values]
            continue
        names = [*table, *literals_of(annotation)]
        if not values:
            raise UserError(f"{word} needs a name: use {_names_for(names)}")
        name, *others = values
        record: Any
        if accepts_functions(annotation) and typing.get_origin(annotation) is tuple:
            record, others = tuple(map(find, values)), []
        elif name in table:
            record = _new_record(table[name], option.value)
        elif name in names:
            record = name
        elif name == "None" and type(None) in typing.get_args(annotation):
            record = None
        elif (kind := name.partition(":")[0]) in table:  # such as hf:openai-community/gpt2
            record = table[kind](name.removeprefix(f"{kind}:"))
        elif ":" in name or name.endswith(".py"):
            record = _own_part(name, option.value)
        else:
            hint = nearest(name, names) if names else f"use {_names_for(names)}"
            raise UserError(f"there is no {word} `{name}`: {hint}")
        rest += others
        experiment = with_value(experiment, option.path, record)
    return experiment, rest


def _own_part(place: str, previous: Any) -> Any:
    """Returns the user's record or function at a `place` such as `my_models.py:TwoTower`. A class
    gives a new record."""
    part = find(place)
    return _new_record(part, previous) if isinstance(part, type) else part


def _new_record(kind: type, previous: Any) -> Any:
    """Returns a new `kind` with the settings that it shares with `previous`.

    The command line has to set the fields that have no default.
    """
    if not is_dataclass(kind):
        return kind()
    required: dict[str, Any] = {
        field.name: MISSING
        for field in fields(kind)
        if field.init and field.default is MISSING and field.default_factory is MISSING
    }
    types, common = field_types(kind), common_settings(kind, previous)
    kept = {name: value for name, value in common.items() if not _has_one_value(types[name])}
    return kind(**(required | kept))


def _has_one_value(annotation: Any) -> bool:
    return typing.get_origin(annotation) is typing.Literal and len(typing.get_args(annotation)) == 1


def _names_for(names: list[str]) -> str:
    """Returns the values of an option that takes a name."""
    return f"one of {', '.join(names)}, or your own FILE.py:NAME" if names else "FILE.py:NAME"


def split_options(words: list[str]) -> list[list[str]]:
    """Returns every option with its values. `--flag=value` is an option with one value."""
    options: list[list[str]] = []
    for word in words:
        flag, equals, value = word.partition("=")
        if word.startswith("--"):
            options.append([flag, value] if equals else [word])
        elif options:
            options[-1].append(word)
        else:
            options.append([word])
    return options
