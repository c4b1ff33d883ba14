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
from collections.abc import Callable, Iterator, Mapping
from dataclasses import MISSING, fields, is_dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

from research.base.configuration import (
    accepts_functions,
    choices_of,
    common_settings,
    field_types,
    fix_for_missing,
    nearest,
    record_to_text,
    shorten,
    with_value,
)
from research.base.paths import expand_home, is_address
from research.base.user_code.modules import find
from research.errors import UserError
from research.tools.cli.help import HelpFormatter, print_help, print_options

if TYPE_CHECKING:
    from research.experiment import Experiment


class Parser(argparse.ArgumentParser):
    """A parser that reports a mistake as UserError, instead of printing its usage."""

    def __init__(self, **settings: Any):
        super().__init__(formatter_class=HelpFormatter, **settings)

    def add_help_option(self) -> None:
        """Adds --help, for a command that does not pass it on to the settings of a run."""
        self.add_argument("-h", "--help", action="help", help="show this message")

    def print_help(self, file: Any = None) -> None:
        print_help(self.format_help())

    def error(self, message: str) -> NoReturn:
        # "argument --processes: must be 1 or more" has no need for its first word.
        sentence = re.sub(r"^argument (--\S+): must", r"\1 must", message)
        raise UserError(f"{sentence} (see {self.prog} --help)")


def number(annotation: Any) -> Callable[[str], Any]:
    """Returns a function for argparse, which reads a number of this type, such as PositiveInt."""
    kind = annotation.__origin__
    name = "a whole number" if kind is int else "a number"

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
    known = [*flags(experiment), "--help"]
    for word in words:
        flag = word.replace("_", "-")
        if word.startswith("--") and flag not in known:
            raise UserError(f"unknown option {word}: {_hint(flag, experiment, known)}")
        if word.startswith("--") and flag != "--help":
            _check_writable(experiment, flag)
    if "--help" in words:
        _show_help(experiment, words, prog)
    named = [flag[2:] for flag, *values in split_options(words) if values != ["None"]]
    changed = _parse(experiment.ready_for(named), words, prog)
    changed.check()
    return changed


def load_config(target: Path, words: list[str], prog: str) -> "Experiment":
    """Returns the experiment of a config file, with the options of the command line."""
    from research.experiment import Experiment

    return override(Experiment.load(target), words, prog)


def _check_writable(experiment: "Experiment", flag: str) -> None:
    """Raises UserError for a setting whose values no command line can state, such as arrays."""
    path = _path_of(flag)
    value = _value_at(experiment, path)
    if _type_of_option(_annotation_at(experiment, path), value) is None:
        raise UserError(
            f"{flag} holds a {type(value).__name__}, which no option can state: annotate it "
            "as a number or a text, or set it in the config, whose `variants` a sweep trains"
        )


def _show_help(experiment: "Experiment", words: list[str], prog: str) -> NoReturn:
    """Prints the options that `--help` or `--help TOPIC` asks for, with the values that the other
    `words` give them. Ends the program."""
    topic, others = "", []
    for flag, *values in split_options(words):
        if flag == "--help":
            topic = " ".join(values)
        else:
            others += [flag, *values]
    print_options(_parse(experiment, others, prog), topic)
    raise SystemExit(0)


def change(words: list[str], prog: str) -> "Callable[[Experiment], Experiment]":
    """Returns a function that applies `override` to an experiment. It may be loaded later."""
    return lambda experiment: override(experiment, words, prog)


# Flags --------------------------------------------------------------------------------------------


def _records(section: Any, prefix: str) -> Iterator[tuple[str, Any, dict[str, type]]]:
    hints = field_types(type(section))
    for field in fields(section):
        value, flag = getattr(section, field.name), prefix + field.name.replace("_", "-")
        if table := choices_of(hints[field.name]):
            yield flag, value, table
        if is_dataclass(value):
            yield from _records(value, f"{flag}.")


def flags(section: Any, prefix: str = "--") -> list[str]:
    """Returns the option of every field of an experiment, such as `--run.log-every`."""
    options: list[str] = []
    for field in fields(section):
        value, flag = getattr(section, field.name), prefix + field.name.replace("_", "-")
        options += flags(value, f"{flag}.") if is_dataclass(value) else [flag]
    return options


# Fields, parsed by tyro ---------------------------------------------------------------------------


def _parse(experiment: "Experiment", words: list[str], prog: str) -> "Experiment":
    import tyro

    registry = tyro.constructors.ConstructorRegistry()
    registry.primitive_rule(_list_of_records)
    registry.struct_rule(_fields_of_record)
    errors = io.StringIO()
    try:
        with registry, contextlib.redirect_stderr(errors):
            return tyro.cli(
                type(experiment),
                default=_with_emptied_dicts(experiment, words),
                args=words,
                prog=prog,
                config=(tyro.conf.AvoidSubcommands, tyro.conf.FlagConversionOff),
            )
    except SystemExit as end:
        if end.code:
            error = _explain(errors.getvalue())
            problem = _too_many_values(error, words) or f"{error} (see {prog} --help)"
            raise UserError(problem) from None
        raise


def _with_emptied_dicts(experiment: "Experiment", words: list[str]) -> "Experiment":
    """Empties the dicts that `words` replace. tyro reads only an empty dict from one option, and
    otherwise expects an option for each entry."""
    for flag, *_ in split_options(words):
        path = _path_of(flag)
        if flag.startswith("--") and isinstance(_value_at(experiment, path), Mapping):
            experiment = with_value(experiment, ".".join(path), {})
    return experiment


def _fields_of_record(info: Any) -> Any:
    """Tells tyro the fields of a chosen record. Its class can be any, also one of the user."""
    import tyro

    record = info.default
    if not is_dataclass(record) or isinstance(record, type):
        return None
    types = field_types(type(record))
    values = {field.name: getattr(record, field.name) for field in fields(record) if field.init}
    return tyro.constructors.StructConstructorSpec(
        instantiate=partial(replace, record),
        fields=tuple(
            tyro.constructors.StructFieldSpec(name, annotation, value)
            for name, value in values.items()
            if (annotation := _type_of_option(types[name], value)) is not None
        ),
    )


def _type_of_option(annotation: Any, value: Any) -> Any:
    """Returns the type of the option for a field with this `value`, or None if there is none.

    If the field accepts more than the command line can say, such as arrays, the type is that of a
    simple value.
    """
    if is_dataclass(value):
        return type(value)
    if _is_readable(annotation):
        return annotation
    return type(value) if type(value) in (int, float, str, bool) else None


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
    return annotation in (int, float, str, bool, type(None))


def _list_of_records(info: Any) -> Any:
    """Tells tyro how to read a list of records, such as `'clip(1.0)' 'krum(byzantine=2)'`."""
    import tyro

    items = typing.get_args(info.type)[:1] if typing.get_origin(info.type) is tuple else ()
    table = choices_of(items[0]) if items else {}
    if not table:
        return None
    return tyro.constructors.PrimitiveConstructorSpec(
        nargs="*",
        metavar=f"[{'|'.join(table)} ...]",
        instance_from_str=lambda words: tuple(record_from_text(word, table) for word in words),
        is_instance=lambda value: isinstance(value, tuple),
        str_from_instance=lambda records: [record_to_text(record) for record in records],
    )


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


def _hint(flag: str, experiment: "Experiment", known: list[str]) -> str:
    """Returns a hint for an unknown option.

    The name may be a setting of a record that was not chosen, the name of an option in another
    section, or similar to a known option.
    """
    owner, _, name = flag.removeprefix("--").rpartition(".")
    if fix := fix_for_missing(_value_at(experiment, _path_of(owner)), name.replace("-", "_")):
        return fix
    owner = f"--{owner}"
    # For each option that takes a name, such as --algorithm: the choices that have this setting.
    settings = {
        option: [kind for kind, record in table.items() if name in _names(record)]
        for option, _, table in _records(experiment, "--")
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


def _too_many_values(error: str, words: list[str]) -> str | None:
    """Returns a better error if an option has more values than it takes, or None. The shell gives
    it several if a pattern such as `*.md` has no quotes."""
    surplus = error.removeprefix("Unrecognized options: ").split(", ")[0]
    for flag, *values in split_options(words):
        if flag.startswith("--") and surplus in values[1:]:
            return f"{flag} takes one value, but has {len(values)}: put patterns in quotes"
    return None


def _explain(box: str) -> str:
    """Returns the error at the top of tyro's box, on one line.

    On terminals without UTF-8, and in notebooks, the title has a line of its own, and a rule.
    """
    title_lines = 1 if box.startswith("╭") else 2
    lines: list[str] = []
    for line in box.splitlines()[title_lines:]:
        text = line.strip("│╰╯ ")
        if set(text) <= {"─", "-"}:
            break
        lines.append(text)
    error = " ".join(lines)
    if no_pairs := re.match(r"Error parsing (--\S+): .*key-value pairs", error):
        return f"{no_pairs[1]} takes pairs: give each name a value of the option's type"
    # tyro says "invalid literal for int()" or "no type matching {None}|INT" for a wrong number.
    no_number = re.fullmatch(
        r"Error parsing (--\S+): (.*(?:int|float|INT|FLOAT)[^']*)'([^']*)'\]?\.?", error
    )
    if no_number is None:
        return error
    flag, reason, value = no_number.groups()
    expected = "a whole number" if "int(" in reason or "INT" in reason else "a number"
    return f"{flag} must be {expected}{' (or None)' if 'None' in reason else ''}, but is {value!r}"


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
        path = _path_of(word)
        annotation = _annotation_at(experiment, path) if word.startswith("--") else None
        table = choices_of(annotation)
        if not table and not accepts_functions(annotation):
            rest += [word, *values]
            continue
        literals = [
            m for m in typing.get_args(annotation) if typing.get_origin(m) is typing.Literal
        ]
        names = [*table, *(name for member in literals for name in typing.get_args(member))]
        if not values:
            raise UserError(f"{word} needs a name: use {_names_for(names)}")
        name, *others = values
        record: Any
        if accepts_functions(annotation) and typing.get_origin(annotation) is tuple:
            record, others = tuple(map(find, values)), []
        elif name in table:
            record = _new_record(table[name], _value_at(experiment, path))
        elif name in names:
            record = name
        elif name == "None" and type(None) in typing.get_args(annotation):
            record = None
        elif (kind := name.partition(":")[0]) in table:  # such as hf:openai-community/gpt2
            record = table[kind](name.removeprefix(f"{kind}:"))
        elif ":" in name or name.endswith(".py"):
            record = _own_part(name, _value_at(experiment, path))
        else:
            hint = nearest(name, names) if names else f"use {_names_for(names)}"
            raise UserError(f"there is no {word} `{name}`: {hint}")
        rest += others
        experiment = with_value(experiment, ".".join(path), record)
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
    import tyro

    required: dict[str, Any] = {
        field.name: tyro.MISSING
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


def _path_of(flag: str) -> list[str]:
    """Returns the path of an option's field, such as `run`, `log_every` for `--run.log-every`."""
    return flag.removeprefix("--").replace("-", "_").split(".")


def _value_at(config: Any, path: list[str]) -> Any:
    """Returns the value of the field at `path`, or None if there is no such field."""
    for name in path:
        config = getattr(config, name, None)
    return config


def _annotation_at(config: Any, path: list[str]) -> Any:
    """Returns the type of the field at `path`, or None if there is no such field."""
    *parents, last = path
    owner = _value_at(config, parents)
    if not is_dataclass(owner):
        return None
    return field_types(type(owner)).get(last)
