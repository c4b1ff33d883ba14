"""Runs a subcommand of `research`, and turns its errors into a message and an exit status.

`research.__main__` starts it. JAX is imported only when a command needs it, so that
`research --help` is fast.

Errors of the operating system and of sizes are explained in one sentence, with a fix.
RESEARCH_TRACEBACK=1 also prints where they come from.
"""

import errno
import gc
import os
import shlex
import sys
import traceback
from pathlib import Path

from research.base.configuration import nearest
from research.base.file_status import exists
from research.base.optional_packages import explain_light_installation
from research.base.outages import status_of
from research.base.plain_text import printable
from research.base.private_folders import Trust
from research.base.user_code.modules import forget_modules
from research.errors import INTERRUPTED, Preempted, RunError, UserError
from research.hosts.group import failures
from research.hosts.launcher.launch import SCRIPT
from research.hosts.launcher.output import tolerant_output
from research.hosts.launcher.supervision import is_elastic, next_command
from research.tools.cli.commands import evaluate, export, inspect, predict, sample
from research.tools.cli.doctor import doctor
from research.tools.cli.experiments import compare, reproduce, sweep
from research.tools.cli.federate import federate
from research.tools.cli.launch import launch
from research.tools.cli.options import Parser
from research.tools.cli.preflight import check, plan
from research.tools.cli.prepare import data, new, tokenize
from research.tools.cli.runs import board, clean, plot, runs
from research.tools.cli.script import run_script
from research.tools.cli.train import rewind, stand_by, train

GROUPS = {
    "train": {
        "new": (new, "FILE", "write a config to start from"),
        "tokenize": (tokenize, "SOURCE ...", "prepare texts that are larger than memory"),
        "train": (train, "CONFIG", "train a model from a config file"),
        "resume": (train, "RUN", "continue a run from its newest checkpoint"),
        "branch": (train, "RUN", "train a new run from any kept step of a run"),
        "rewind": (rewind, "RUN", "take a run back to a kept step, in its own folder"),
        "launch": (launch, "-- train CONFIG", "train in several processes, or `-- python SCRIPT`"),
        "sweep": (sweep, "CONFIG", "train it or a script with every combination of values"),
        "federate": (federate, "prepare CONFIG", "train across owners who keep their data"),
        "reproduce": (reproduce, "NAME", "repeat a paper's experiment; without NAME, list them"),
    },
    "look": {
        "data": (data, "CONFIG", "show or write the schema of the data"),
        "check": (check, "CONFIG", "find mistakes that change results on several devices"),
        "doctor": (doctor, "[FOLDER]", "test hosts, devices, network and disk of a cluster"),
        "inspect": (inspect, "CONFIG", "show a step's memory and collectives, or a trace"),
        "plan": (plan, "CONFIG", "find the fastest mesh for a number of GPUs"),
        "evaluate": (evaluate, "RUN", "compute metrics on the test split, or on a new file"),
        "predict": (predict, "RUN", "predict classes or values for a new file or folder"),
        "sample": (sample, "RUN", "generate text with a trained language model"),
    },
    "compare": {
        "compare": (compare, "FILE", "train several methods on equal terms"),
        "runs": (runs, "[FOLDER]", "list runs, best first, and write their pages"),
        "plot": (plot, "RUN ...", "draw the curves of several runs into one picture"),
        "board": (board, "[FOLDER]", "show the pages of runs in a browser"),
    },
    "share and clean up": {
        "export": (export, "RUN", "write a trained model for programs without Reigen"),
        "clean": (clean, "[--remove]", "list or remove what killed runs left in memory"),
    },
}
"""The commands in the order of the help, each with its function, its argument and its purpose."""

COMMANDS = {name: command for group in GROUPS.values() for name, command in group.items()}

STAND_BY = "stand-by"
"""Internal command, with which a supervisor starts standby workers."""


def main(arguments: list[str] | None = None) -> int:
    """Runs the command and returns its exit status.

    0 is success, 2 a mistake in the command or config, 75 a run that a signal has stopped, 130 an
    interrupt by Ctrl-C, and 1 any other failure.
    """
    arguments = sys.argv[1:] if arguments is None else arguments
    try:
        is_of_sweep = os.environ.pop("RESEARCH_SWEEP", None)
        while not (status := _run(arguments)) and is_of_sweep and (arguments := next_command()):
            sys.argv[1:] = arguments  # a run stores its command
            forget_modules()
            gc.collect()  # cycles hold the state of the last run
        sys.stdout.flush()
    except UserError as error:
        status = _failed(str(error), status_of(error), command=_with_options(arguments, error))
    except RunError as error:
        status = _failed(str(error), 1)
    except Preempted as stopped:
        # A normal exit, because all processes stop together.
        return stopped.STATUS
    except KeyboardInterrupt:
        _failed(
            "interrupted: continue from the last checkpoint with `research resume RUN`", INTERRUPTED
        )
        failures.exit_immediately(INTERRUPTED)
    except BrokenPipeError:  # the program that reads the output has ended, such as `head`
        status = 1
    except Exception as error:
        explained = explain(error)
        if explained is None:
            raise
        if os.environ.get("RESEARCH_TRACEBACK"):
            traceback.print_exception(error)
        from research.run_folder.storage.disk_errors import is_disk_full

        is_permanent = isinstance(explained, UserError) or is_disk_full(error)
        status = _failed(str(explained), 2 if isinstance(explained, UserError) else 1, is_permanent)
    if status:
        _end_output()
        failures.exit_process(status)
    return status


def _with_options(arguments: list[str], error: UserError) -> str:
    """Returns the command with the options that an `error` names as its fix, if it names any."""
    options = getattr(error, "options", None)
    if not options or arguments[0] not in ("train", "data", "check", "inspect", "plan"):
        return ""
    words, is_replaced = ["research"], False
    for word in arguments:
        if word.startswith("--"):
            is_replaced = word.partition("=")[0].replace("_", "-") in options
        words += [] if is_replaced else [word]
    for option, values in options.items():
        words += [option, *values]
    return shlex.join(words)


def _failed(message: str, status: int, is_permanent: bool = True, command: str = "") -> int:
    """Prints the error, and returns the exit status. An elastic launch repeats a run whose error is
    not permanent."""
    message = printable(" ".join(message.split()))
    if is_permanent or not is_elastic():
        message, status = failures.agree(message, status)
    if command:
        message += f"\n\n    {printable(command)}"
    with tolerant_output():  # the status must still say what has happened
        print(f"error: {message}", file=sys.stderr, flush=True)
    return status


def _end_output() -> None:
    """Writes the rest of the output, or drops it if nobody can read it."""
    try:
        sys.stdout.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _run(arguments: list[str]) -> int:
    if not arguments or arguments[0] in ("-h", "--help"):
        _print_help()
        return 0 if arguments else _failed("no command was given", 2)
    if arguments[0] == "--version":
        print(_version())
        return 0
    command, *rest = arguments
    internal = {SCRIPT: (run_script, "", ""), STAND_BY: (_stand_by, "", "")}
    if command not in COMMANDS and command not in internal:
        raise UserError(f"there is no command `{command}`: {nearest(command, list(COMMANDS))}")
    function, argument, text = (COMMANDS | internal)[command]
    words = ["[options]", argument] if argument.startswith("--") else [argument, "[options]"]
    usage = " ".join(["research", command, *words])
    parser = Parser(f"research {command}", argument, description=text, usage=usage)
    before, Trust.is_given = Trust.is_given, "--trust" in rest
    try:
        return function(command, parser, rest)
    finally:
        Trust.is_given = before


def _print_help() -> None:
    parser = Parser("research", usage="research COMMAND ...")
    parser.description = "Distributed learning in JAX."
    for title, commands in GROUPS.items():
        group = parser.add_argument_group(title)
        for name, (_, argument, text) in commands.items():
            group.add_argument(name, metavar=f"{name} {argument}", help=text)
    parser.print_help()
    print(
        "",
        "Every setting of a config is an option, such as --run.steps, --mesh.data or",
        "--algorithm NAME: `research train CONFIG --help` shows them. --cpu-devices N",
        "simulates N devices on the CPU. `research --version` prints the version.",
        "",
        "examples:",
        "  research train configs/python_stdlib.py --cpu-devices 8",
        "  research train configs/digits.py --algorithm diloco --algorithm.replicas 4",
        "",
        "Exit status: 0 success, 2 a mistake in the command or config, 75 stopped by a",
        "signal and saved, 130 Ctrl-C, 1 any other failure.",
        sep="\n",
    )


def _stand_by(command: str, parser: Parser, rest: list[str]) -> int:
    return _run(stand_by(parser, rest))


def _version() -> str:
    from research.hosts.group.consistency import versions

    found = versions()
    return f"reigen {found['reigen']} (JAX {found['jax']}, Python {found['Python']})"


MISTAKES = {
    errno.ENOENT: "{path} does not exist: check how it is written",
    errno.EISDIR: "{path} is a folder, but a file is needed: give the path of a file",
    errno.ENOTDIR: "{path} needs a folder, but a part of this path is a file: use another path",
    errno.EEXIST: "{path} exists already: use another path, or remove it",
    errno.ENOTEMPTY: "{path} is not empty: use another path, or remove its files",
    errno.EROFS: "{path} is on a read-only file system: use a path that you can write to",
    errno.ENAMETOOLONG: "the path {path} is too long for this file system: use a shorter one",
    errno.ELOOP: "{path} is a link that leads back to itself: use another path",
    errno.EINVAL: "this file system does not support an operation on {path}: use another path",
    errno.ETXTBSY: "{path} is a program that is running: use another path",
}
"""Sentences for what the command or the config can change."""

FAILURES = {
    errno.ENOSPC: "no space left on the disk while writing {path}: free some space, and continue "
    "from the last checkpoint with `research resume RUN`",
    errno.EDQUOT: "the disk quota is used up while writing {path}: free some space, and continue "
    "from the last checkpoint with `research resume RUN`",
    errno.EFBIG: "{path} is larger than this file system or `ulimit -f` allows: raise the limit, "
    "or use another disk",
    errno.EMFILE: "this process has too many open files: raise the limit with `ulimit -n 65536`",
    errno.ENFILE: "this machine has too many open files: end other programs",
    errno.ENOMEM: "this machine has no memory left: end other programs, or use a smaller "
    "--data.batch or model",
    errno.EIO: "the disk failed while using {path}: check the disk, and continue from the last "
    "checkpoint with `research resume RUN`",
    errno.ESTALE: "the network file system lost {path}: mount it again, and continue from the last "
    "checkpoint with `research resume RUN`",
}
"""Sentences for what the machine has to change."""


def explain(error: BaseException) -> UserError | RunError | None:
    """Returns the error as a sentence: a UserError if the command or the config can avoid it, else
    a RunError. Returns None for other errors, which are bugs or come from a library."""
    if isinstance(error, OSError):
        return _explain_system(error)
    if isinstance(error, ModuleNotFoundError):
        return explain_light_installation(error, "this command")
    text = " ".join(str(error).split())[:300]
    if isinstance(error, MemoryError) or "out of memory" in text.lower():
        return RunError(
            f"not enough memory ({text or 'the system refused more'}): use a smaller --data.batch "
            "or model, more --optimizer.microbatches, or more devices"
        )
    if lost := failures.explain_lost_process(error):
        return RunError(f"{lost} with `research resume RUN`")
    if isinstance(error, OverflowError):
        return UserError(f"a number is too large ({text}): use smaller numbers in the options")
    if isinstance(error, RecursionError):
        return UserError(
            f"a file or a config is nested too deeply ({text}): check for a part that contains "
            "itself"
        )
    return None


def _explain_system(error: OSError) -> UserError | RunError | None:
    path = _path(error)
    if path is None and error.errno == errno.ENOENT and not _current_folder_exists():
        return UserError("the current folder was deleted: change to another one with `cd`")
    if error.errno in (errno.EACCES, errno.EPERM) and path is not None:
        return UserError(_explain_permission(path))
    if error.errno in MISTAKES and path is not None:
        return UserError(MISTAKES[error.errno].format(path=path))
    if error.errno in FAILURES:
        return RunError(FAILURES[error.errno].format(path=path or "a file"))
    return None


def _path(error: OSError) -> str | None:
    """Returns the path of an error, shortened to one that a terminal can show."""
    named = error.filename2 if error.filename2 is not None else error.filename
    if named is None or isinstance(named, int):
        return None
    text = os.fsdecode(named) or "''"
    return text if len(text) <= 200 else f"{text[:100]}...{text[-50:]}"


def _explain_permission(path: str) -> str:
    """Returns which right is missing: to enter a folder on the way, to read, or to write."""
    effective = os.access in os.supports_effective_ids
    target = Path(os.path.abspath(path))
    closed = [p for p in target.parents if not os.access(p, os.X_OK, effective_ids=effective)]
    if closed:
        needed, place = "enter", closed[-1]
    elif not exists(target):
        needed, place = "write to", target.parent
    elif os.access(target, os.R_OK, effective_ids=effective):
        needed, place = "write to", target
    else:
        needed, place = "read", target
    reason = "" if place == target else f", which {path} needs"
    return (
        f"you have no permission to {needed} {place}{reason}: use another path, or change the "
        "rights of this one with `chmod`"
    )


def _current_folder_exists() -> bool:
    try:
        os.getcwd()
    except OSError:
        return False
    return True
