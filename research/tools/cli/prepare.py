"""The subcommands that prepare a config and its data.

research new        writes a config to start from
research tokenize   turns documents into files of tokens, for corpora of any size
research data       shows how the data of a config become arrays, and writes their schema
"""

import shlex
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

from research.base.configuration import PositiveInt
from research.base.destinations import writing
from research.base.file_status import is_dir
from research.base.paths import expand_home, find_config
from research.errors import UserError
from research.tools.cli.commands import read_target
from research.tools.cli.options import Parser, load_config, number, override, path

TEMPLATES = Path(__file__).parents[2] / "templates"


def new(command: str, parser: Parser, rest: list[str]) -> int:
    """Copies a config, and prints how to train it."""
    parser.add_help_option()
    parser.add_argument("file", type=path, metavar="FILE", help="file to write, such as my_run.py")
    parser.add_argument(
        "--like",
        type=path,
        default=Path("digits"),
        metavar="CONFIG",
        help="config to copy: a file, or a name that `research train --help` lists (digits)",
    )
    parser.add_argument(
        "--template",
        choices=sorted(file.name for file in TEMPLATES.glob("*") if file.suffix != ".md"),
        help="instead, copy this template of a job for a cluster",
    )
    options = parser.parse_args(rest)
    if options.template is not None:
        write_template(options.file, options.template)
        print(f"edit the settings in {options.file}, then start it as its first lines say")
        return 0
    write_config(options.file, options.like)
    print(f"edit {options.file}, then train it: research train {shlex.quote(str(options.file))}")
    return 0


def write_config(file: Path, like: Path) -> None:
    """Writes a copy of the config `like`, whose commands name the new file.

    Raises UserError if `file` exists, is no Python file, or cannot be written.
    """
    if file.suffix != ".py":
        raise UserError(f"{file} must be a Python file: call it {file.with_suffix('.py')}")
    source = find_config(like)
    text = source.read_text(encoding="utf-8").replace(f"configs/{source.name}", str(file))
    _write_new(file, text)


def write_template(file: Path, name: str) -> None:
    """Writes a copy of a template for a cluster, as `write_config` does."""
    text = (TEMPLATES / name).read_text(encoding="utf-8")
    _write_new(file, text.replace(f"scripts/launch/{name}", str(file)))
    if name.endswith(".sh"):
        file.chmod(file.stat().st_mode | 0o100)


def _write_new(file: Path, text: str) -> None:
    try:
        with open(file, "x", encoding="utf-8") as copy:
            copy.write(text)
    except FileExistsError:
        raise UserError(f"{file} exists already: choose another name") from None
    except OSError as error:
        raise UserError(f"{file} cannot be written ({error.strerror}): choose another") from error


def tokenize(command: str, parser: Parser, rest: list[str]) -> int:
    """Writes the tokens of all sources to a folder."""
    parser.add_help_option()
    parser.add_argument(
        "sources",
        nargs="+",
        metavar="SOURCE",
        help="files, folders or patterns: text, .jsonl, .parquet, or folders of `datasets`; or "
        "hf:NAME[:CONFIG[:SPLIT]] from the Hugging Face Hub, such as hf:allenai/c4:en",
    )
    parser.add_argument(
        "--to", type=path, required=True, metavar="FOLDER", help="folder for the tokens"
    )
    parser.add_argument(
        "--tokenizer",
        default="byte",
        help="byte, or that of a pretrained model: its folder, or its name on the Hugging Face "
        "Hub, such as openai-community/gpt2 (byte)",
    )
    parser.add_argument("--column", default="text", help="field or column with the text (text)")
    parser.add_argument(
        "--workers", type=number(PositiveInt), help="number of processes (one for each core)"
    )
    options = parser.parse_args(rest)
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

    from research.data.corpus import tokenize_files
    from research.data.texts.text import pretrained_tokenizer
    from research.data.tokenizers.tokenizer import ByteTokenizer, Tokenizer
    from research.runs.origins.tokenizers import origins_of_pretrained
    from research.runs.storage.origin_list import origins_of, write_origins

    if options.tokenizer in ("character", "bpe"):
        raise UserError(
            f"--tokenizer {options.tokenizer} would have to be learned first: use byte, or the "
            "folder of an exported run with this tokenizer"
        )
    tokenizer: Tokenizer = ByteTokenizer()
    if options.tokenizer != "byte":
        tokenizer = pretrained_tokenizer(expand_home(options.tokenizer))
    columns = TextColumn("{task.description}"), BarColumn(), TimeRemainingColumn()
    start = time.monotonic()
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task("0 tokens")

        def report(done: int, parts: int, tokens: int) -> None:
            text = f"{tokens / 1e6:,.1f} million tokens"
            progress.update(task, completed=done, total=parts, description=text)

        sources = [expand_home(source) for source in options.sources]
        count = tokenize_files(
            sources, options.to, tokenizer, options.column, options.workers, report
        )
    origins = origins_of_pretrained(expand_home(options.tokenizer), tokenizer, origins_of)
    write_origins(options.to, origins)
    print(f"{count:,} tokens in {options.to}, written in {time.monotonic() - start:.0f} s")
    print(
        f"next: research train CONFIG --data tokens --data.sources {shlex.quote(str(options.to))}"
    )
    return 0


def data(command: str, parser: Parser, rest: list[str]) -> int:
    """Prints the schema of a config or a run with counts, or combines the schemas of sites."""
    parser.add_argument(
        "--to", type=path, metavar="FILE", help="write the schema, to edit it for --data.schema"
    )
    parser.add_argument(
        "--agree-with",
        nargs="+",
        type=path,
        default=[],
        metavar="SCHEMA",
        help="with a schema in place of CONFIG: pool it with those of other sites",
    )
    parser.add_argument(
        "--trust", action="store_true", help="with a run in place of CONFIG: run its Python files"
    )
    target, options, fields = read_target(command, parser, rest)
    if options.agree_with:
        if fields or options.to is None:
            raise UserError("--agree-with needs --to FILE, and no other option")
        schema = _agreed([target, *options.agree_with])
    else:
        schema = _show(target, fields)
    if options.to is not None:
        _write(schema, options.to)
    return 0


def _agreed(files: list[Path]) -> Any:
    from research.data.schema import Schema
    from research.data.schema.stated import agreed

    return agreed({str(file): Schema.read(file) for file in files})


def _write(schema: Any, file: Path) -> None:
    try:
        with writing(file, "`research data`"):
            schema.write(file)
    except OSError as error:
        raise UserError(f"--to {file} cannot be written ({error.strerror})") from None
    print(f"wrote the schema to {file}: --data.schema {file} uses it")


def _show(target: Path, fields: list[str]) -> Any:
    """Prints the data of a config or a run, and returns their schema."""
    from research.data import load_data
    from research.data.schema_report import long_form
    from research.hosts.group.log import print_summary
    from research.run_folder.storage.folder import RunFolder
    from research.runs.preparation.saved_experiment import own_source, saved_experiment

    name = f"research data {target}"
    if is_dir(target):
        folder = RunFolder.existing(target)
        with own_source(folder):
            dataset = load_data(override(saved_experiment(folder), fields, name).data)
    else:
        dataset = load_data(load_config(target, fields, name).data)
    for fact, text in long_form(dataset):
        print_summary(**{fact: text})
    schema: Any = dataset.schema
    if schema.by_client and not is_dir(target):  # each client infers its own scales again
        return replace(schema, inputs=_without_scales(schema.any_inputs), by_client=None)
    return schema


def _without_scales(inputs: Any) -> Any:
    if hasattr(inputs, "columns"):
        return replace(inputs, columns=tuple(map(_without_scales, inputs.columns)))
    if getattr(inputs, "mean", None) is None or inputs.origin != "inferred":
        return inputs
    return replace(inputs, mean=None, deviation=None)
