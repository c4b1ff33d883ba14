"""`research train`, `resume` and `branch`, which accept every setting of an experiment.

`train CONFIG --run.directory RUN --resume` starts a run or continues it. A scheduler can repeat
this command on any host at any time.
"""

import contextlib
import os
from argparse import Namespace
from collections.abc import Callable
from dataclasses import astuple
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from research.base.configuration import NonNegativeInt
from research.base.file_status import exists
from research.base.paths import find_config, is_address
from research.errors import HoldsRun, UserError
from research.hosts.group import processes
from research.hosts.group.log import spinner
from research.hosts.launcher.launch import SCRIPT, resumed_folder
from research.hosts.launcher.supervision import BEGUN_VARIABLE, report_phase
from research.hosts.launcher.watchdog import LOADING
from research.runs.storage.setting_changes import is_applied_again
from research.tools.cli.commands import DEVICES, add_cpu_devices, add_step, read_target
from research.tools.cli.options import Parser, change, load_config, number, override, split_options

if TYPE_CHECKING:
    from research.experiment import Experiment


def train(command: str, parser: Parser, rest: list[str]) -> int:
    """Runs train, resume or branch."""
    add_cpu_devices(parser)
    if command == "train":
        _add_resume(parser)
    if command == "branch":
        _add_fork(parser)
    target, options, fields = read_target(command, parser, rest)
    folder = target if command == "branch" else resumed_folder([command, *rest])
    repeated = target.parent if target.name == "config.json" else None
    _restore_devices(
        folder if repeated is None or (folder and _holds_run(folder)) else repeated,
        options.cpu_devices,
    )
    processes.initialize(options.cpu_devices)
    with spinner("starting"):
        from research.run_folder.lifecycle import LateSignal
        from research.run_folder.storage.folder import RunFolder
        from research.runs import train as runs
        from research.runs.opening import Continued
        from research.runs.preparation.saved_experiment import experiment_in
        from research.runs.preparation.summary import print_next

    report_phase(LOADING)  # a config may load data

    def start() -> None:
        name = target.stem if repeated is None else f"{repeated.resolve().name}-again"
        with experiment_in(target) as loaded:
            experiment = override(loaded, fields, f"research train {target}")
            print_next(runs.train(_on_all_devices(experiment), name=name, config=target))

    with contextlib.suppress(LateSignal):
        if command == "branch" and _holds_run(target) and RunFolder.existing(target).is_of_own_loop:
            given: dict[str, Any] = {
                flag: " ".join(values) for flag, *values in split_options(fields)
            }
            given["directory"] = given.pop("--run.directory", "")
            runs.branch(target, step=options.step, skip_batches=options.skip_batches, **given)
        elif command == "branch":
            edit = changes(command, target, fields)
            print_next(runs.branch(target, edit, options.step, skip_batches=options.skip_batches))
        elif not started(command, folder, start) and folder is not None:
            apply, has_mesh = changes(command, target, fields), "--mesh." in " ".join(fields)
            check = _on_all_devices if has_mesh else lambda experiment: experiment
            again = Continued(folder, lambda saved: check(apply(saved)), is_repeated=True)
            is_repeated = command == "train"
            print_next(runs.carry_out(again) if is_repeated else runs.resume(folder, again.change))
    return 0


def rewind(command: str, parser: Parser, rest: list[str]) -> int:
    """Takes a run back to a step. It needs no devices."""
    parser.add_help_option()
    _add_fork(parser)
    target, options, _ = read_target(command, parser, rest)
    parser.parse_args(rest[1:])  # refuses settings
    from research.runs.rewind import rewind

    rewind(target, options.step, options.skip_batches)
    return 0


def _on_all_devices(experiment: "Experiment") -> "Experiment":
    """Returns `experiment`. Raises UserError if it leaves devices idle, as only Python may."""
    import jax

    from research.runs.preparation.chosen_plan import chooses_plan
    from research.runs.preparation.setup import choose_dispatch

    takes_all = -1 in astuple(experiment.mesh) or chooses_plan(experiment)
    if not takes_all and processes.count() == 1:
        choose_dispatch(experiment.run.initialize_from)
        experiment.mesh.sizes(jax.device_count())
    return experiment


def stand_by(parser: Parser, words: list[str]) -> list[str]:
    """Runs a standby worker of an elastic launch, whose command is `words`.

    Returns the command that the supervisor assigns to it (see research.deployment.elastic).
    """
    from research.deployment.elastic.standby import (
        requirements_of,
        script_requirements,
        wait_for_assignment,
    )
    from research.run_folder.storage.folder import RunFolder
    from research.runs.preparation.saved_experiment import needs_trust, saved_experiment

    command, target = words[0], Path(words[1])
    if command == SCRIPT:
        return wait_for_assignment(partial(script_requirements, target))
    options, fields = read_options(parser, words)
    devices, trust = options.cpu_devices, options.trust
    folder = target if command == "branch" else resumed_folder(words)

    def experiment() -> Experiment:
        if folder is None or not continues(command, folder):
            return load_config(target, fields, f"research train {target}")
        _restore_devices(folder, devices)
        run, step = RunFolder.existing(folder), vars(options).get("step")
        saved = saved_experiment(run, step + 1 if isinstance(step, int) else None)
        applied = _applied_again(fields) if command == "train" else fields
        return override(saved, applied, f"research {command} {target}")

    def trusted_experiment() -> Experiment:
        found = experiment()
        place = found.run.directory if command == "branch" else folder or found.run.directory
        if is_address(place) and needs_trust(found) and not trust:
            raise UserError(
                "after a failure, this elastic launch would run your Python files from the run's "
                "address: add --trust if no other user can change them there"
            )
        return found

    sees_run = folder is not None and not is_address(folder) and _holds_run(folder)
    return wait_for_assignment(lambda: requirements_of(trusted_experiment(), devices), sees_run)


def read_options(parser: Parser, words: list[str]) -> tuple[Namespace, list[str]]:
    """Returns the options of a whole command, and the words that change its experiment."""
    parser.add_argument("--cpu-devices", type=DEVICES)
    _add_resume(parser)
    if words[0] == "branch":
        _add_fork(parser)
    return parser.parse_known_args(words[2:])


def continues(command: str, folder: Path) -> bool:
    """Returns whether the command continues a run in `folder`. Process 0 decides for all."""
    return command != "train" or processes.on_process_0(lambda: _holds_run(folder))


def started(command: str, folder: Path | None, start: Callable[[], object]) -> bool:
    """Calls `start` for a new run. Returns False if the command has to continue a run in `folder`,
    also one that another job has begun while this one was waiting for the lock."""
    if folder is not None and continues(command, folder):
        return False
    try:
        start()
    except HoldsRun:
        if folder is None or not continues(command, folder):
            raise
        return False
    return True


def changes(command: str, target: Path, fields: list[str]) -> "Callable[[Experiment], Experiment]":
    """Returns a function that applies a command to the experiment of the run it continues.

    For `train`, that function raises UserError if the config or an option describes another run.
    """
    prog = f"research {command} {target}"
    if command != "train":
        return change(fields, prog)
    from research.run_folder.storage.folder import RunFolder
    from research.runs.if_exists import Definitions, as_repeated, with_resumed_operation
    from research.runs.preparation.prepare import prepare
    from research.runs.preparation.saved_experiment import experiment_in, with_data_of

    def unchecked(saved: "Experiment") -> "Experiment":
        with_data = saved if target.suffix == ".json" else with_data_of(saved, target)
        return override(with_data, _applied_again(fields), prog)

    if os.environ.get(BEGUN_VARIABLE):
        return unchecked
    with experiment_in(target) as loaded:
        definitions = Definitions.of(loaded, find_config(target))

    def continued(saved: "Experiment") -> "Experiment":
        given = override(with_resumed_operation(loaded, saved), fields, prog)
        fix = "change that run with `research resume`, or choose another --run.directory"
        repeated = as_repeated(given, prepare, saved, fix)
        definitions.check_unchanged(RunFolder(Path(str(saved.run.directory))))
        return repeated

    return continued


def _add_fork(parser: Parser) -> None:
    add_step(parser)
    parser.add_argument(
        "--skip-batches",
        type=number(NonNegativeInt),
        default=0,
        metavar="N",
        help="number of batches to leave out after the step, such as those of a spike (0)",
    )


def _add_resume(parser: Parser) -> None:
    parser.add_argument(
        "--resume", action="store_true", help="continue the run in --run.directory, if there is one"
    )
    parser.add_argument(
        "--trust",
        action="store_true",
        help="with --resume: run that folder's Python files, even if other users can change them",
    )


def _restore_devices(folder: Path | None, cpu_devices: int | None) -> None:
    if folder is not None and cpu_devices is None and "JAX_NUM_CPU_DEVICES" not in os.environ:
        from research.runs.preparation.saved_experiment import restore_virtual_devices

        restore_virtual_devices(folder)


def _holds_run(folder: Path) -> bool:
    if not is_address(folder):
        return exists(folder / "config.json")
    from research.run_folder.storage.remote_runs import has_begun

    return has_begun(folder)


def _applied_again(fields: list[str]) -> list[str]:
    """Returns the words of the options that apply to a run that has begun."""
    applied = []
    for option in split_options(fields):
        path = option[0].removeprefix("--").replace("-", "_")
        if path != "run.directory" and is_applied_again(path):
            applied += option
    return applied
