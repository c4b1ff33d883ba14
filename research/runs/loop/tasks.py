"""Finds and loads the tasks of lm-evaluation-harness, and turns their scores into metrics.

A run with `--run.tasks` loads them once, before its first step. After that, a scoring reads no
file before the model has answered. So no process can fail alone while the others wait for it in a
collective. `research.runs.results.harness` has the model that answers.

`lm_eval` is an extra that takes seconds to import, so the functions import it.

Relative paths in a user's tasks begin at the folder in which `--run.task-folder` was given, also
after a resume from another one. If a scoring fails, a metric that `--run.keep-best` names is NaN.
"""

import hashlib
import os
import random
from collections.abc import Iterator, Sequence
from contextlib import chdir, contextmanager, suppress
from dataclasses import dataclass
from difflib import get_close_matches
from functools import cached_property, partial
from numbers import Real
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from research.base.file_status import is_dir
from research.base.optional_packages import install_command
from research.base.outages import despite_outages
from research.base.run_config import RunConfig
from research.data import Tokenizer
from research.errors import RunError, UserError
from research.hosts.group.processes import on_each_process

if TYPE_CHECKING:
    from lm_eval.api.instance import Instance
    from lm_eval.api.model import LM
    from lm_eval.api.task import Task
    from lm_eval.tasks import TaskManager
    from lm_eval.tasks.manager import TaskDict


def task_manager(names: Sequence[str], folder: Path | str | None, section: str) -> "TaskManager":
    """Returns the known tasks, with those in `folder`. Raises UserError if it lacks one of `names`.

    Errors put `section` in front of the options: `--` or `--run.`.
    """
    try:
        from lm_eval.tasks import TaskManager
    except ImportError as error:
        raise UserError(
            f"{section}tasks needs lm_eval, which is not installed: run "
            f"`{install_command('lm-eval')}`"
        ) from error
    if folder is not None:
        if not is_dir(Path(folder)):
            raise UserError(f"{section}task-folder {folder} is no folder: give an existing one")
        # Reading the list of lm_eval's own tasks takes half a minute.
        manager = TaskManager(include_path=str(folder), include_defaults=False)
        if {*names} <= {*manager.all_subtasks}:
            return manager
    manager = TaskManager(include_path=None if folder is None else str(folder))
    for name in names:
        if not manager.match_tasks([name]):
            near = get_close_matches(name, manager.all_tasks, n=1)
            fix = f"did you mean `{near[0]}`?" if near else "check how it is written"
            raise UserError(
                f"{section}tasks must be names from `lm-eval ls tasks` or {section}task-folder, "
                f"but is {name}: {fix}"
            )
    return manager


def is_own(name: str, manager: "TaskManager", folder: Path | str | None) -> bool:
    """Returns whether a file in the user's `folder` defines the task `name`."""
    file = getattr(manager.task_index.get(name), "yaml_path", None)
    if file is None or folder is None:
        return False
    return Path(folder).resolve() in file.resolve().parents


@contextmanager
def explaining_task(name: str, own_folder: Path | str | None, section: str) -> Iterator[None]:
    """Turns every error in loading a task into a UserError. A public task has no `own_folder`."""
    try:
        yield
    except RunError:  # an outage that has lasted
        raise
    except Exception as error:  # from YAML, Jinja, `datasets` and lm_eval
        fix = "check the connection to the Hugging Face Hub, or leave it out"
        if own_folder is not None:
            fix = f"correct its file in {own_folder}"
        cause = " ".join(str(error).split())[:200]
        raise UserError(
            f"{section}tasks {name} cannot be used: {fix} ({type(error).__name__}: {cause})"
        ) from error


@dataclass(frozen=True)
class LoadedTask:
    """A name in `--run.tasks`, with the requests of its task, or of all tasks in its group."""

    name: str
    members: "TaskDict"
    limit: int | None
    """Number of examples of each task that are scored (None: all)."""

    @property
    def requests(self) -> list["Instance"]:
        """The texts that a model has to score or to continue."""
        return [request for task in self.members["tasks"].values() for request in task.instances]

    @property
    def names(self) -> list[str]:
        """The names with which its metrics begin."""
        return [*self.members["tasks"], *self.members["groups"]]

    @cached_property
    def digest(self) -> str:
        """The digest of its requests."""
        texts = [request.args for request in self.requests]
        return hashlib.sha256(repr(texts).encode()).hexdigest()

    def reports(self, metric: str) -> bool:
        """Returns whether a name such as `hellaswag/acc` belongs to this task."""
        return metric.partition("/")[0] in self.names

    def check_length(self, tokenizer: Tokenizer, context: int) -> None:
        """Raises UserError if an answer has more tokens than the model's `context`."""
        answers = {r.args[1] for r in self.requests if r.request_type == "loglikelihood"}
        longest = max((len(tokenizer.encode(answer)) for answer in answers), default=0)
        if longest > context:
            raise UserError(
                f"--run.tasks {self.name} has an answer of {longest} tokens, but this model reads "
                f"at most {context}: leave out the task, or use a longer --data.context"
            )

    def check_characters(self, tokenizer: Tokenizer) -> None:
        """Raises UserError if a text cannot be encoded, so that every scoring would fail."""
        texts = (
            text for request in self.requests for text in request.args if isinstance(text, str)
        )
        try:
            tokenizer.encode("".join(sorted(set[str]().union(*texts))))
        except UserError as error:
            raise UserError(f"--run.tasks {self.name} cannot be scored, because {error}") from None

    def scores(self, model: "LM") -> dict[str, float]:
        """Returns the scores of `model` as `TASK/METRIC`, or `TASK/METRIC/FILTER` if the task
        filters the answers. All processes must call this, and all get the same result or error."""
        return on_each_process("scores of a task", partial(self._scores, model))[0]

    def _scores(self, model: "LM") -> dict[str, float]:
        from lm_eval.evaluator import evaluate

        results = evaluate(
            lm=model, task_dict=self.members, limit=self.limit, bootstrap_iters=0, log_samples=False
        )
        scores = {}
        for task, values in results["results"].items():
            for key, value in values.items():
                metric, has_filter, filter_name = key.partition(",")  # such as "acc,none"
                if has_filter and isinstance(value, Real) and not metric.endswith("_stderr"):
                    suffix = "" if filter_name == "none" else f"/{filter_name}"
                    scores[f"{task}/{metric}{suffix}"] = float(value)
        return scores


def load_tasks(config: RunConfig, started_in: str | None = None) -> list[LoadedTask]:
    """Returns the tasks of a run. All processes must call this.

    Relative paths in the user's tasks begin at the folder `started_in` (None: the current one).
    Raises UserError if a task cannot be loaded, or differs between the processes.
    """
    tasks: list[LoadedTask] = []

    def load() -> str:
        manager = task_manager(config.tasks, config.task_folder, "--run.")
        for name in dict.fromkeys(config.tasks):
            own_folder = config.task_folder if is_own(name, manager, config.task_folder) else None
            with explaining_task(name, own_folder, "--run."):
                members = load_members(name, manager, started_in if own_folder else None)
            for task in members["tasks"].values():
                _check_supported(task)
                with explaining_task(name, own_folder, "--run."), _default_seeds():
                    _build_requests(task, config.task_examples)
            tasks.append(LoadedTask(name, members, config.task_examples))
        return " ".join(task.digest for task in tasks)

    if config.tasks and len(set(on_each_process("loading tasks", load))) > 1:
        raise UserError(
            f"--run.tasks {' '.join(config.tasks)} has other examples on some hosts: give all "
            "hosts the same task files and the same version of lm_eval"
        )
    return tasks


def load_members(name: str, manager: "TaskManager", started_in: str | None = None) -> "TaskDict":
    """Returns the tasks that `name` stands for, with their data. A job waits during an outage."""

    def load() -> "TaskDict":
        if started_in is not None and started_in != os.getcwd():
            # The files may have moved, or lie in another folder on this host.
            with suppress(FileNotFoundError, PermissionError), chdir(started_in), _default_seeds():
                return manager.load(manager.match_tasks([name]))
        with _default_seeds():
            return manager.load(manager.match_tasks([name]))

    return despite_outages(load, f"the source of the task {name}")


def _check_supported(task: "Task") -> None:
    reasons = {"UNSAFE_CODE": "executes code that the model writes", "MULTIMODAL": "is multimodal"}
    for attribute, reason in reasons.items():
        if getattr(task, attribute, False):
            raise UserError(f"--run.tasks has {task.task_name}, which {reason}: leave it out")


def _build_requests(task: "Task", limit: int | None) -> None:
    """Builds the requests of `task` as `lm_eval.simple_evaluate` does, and makes it keep them."""
    from lm_eval.defaults import DEFAULT_OTHER_SEED

    task.set_fewshot_seed(DEFAULT_OTHER_SEED)
    task.build_all_requests(limit=limit)

    def forget_answers(**options: object) -> None:
        for request in task.instances:
            request.resps, request.filtered_resps = [], {}

    # `evaluate` would build them again at each scoring, with other few-shot examples.
    task.build_all_requests = forget_answers


@contextmanager
def _default_seeds() -> Iterator[None]:
    """Seeds the global generators as lm_eval does, since some tasks shuffle their choices with
    them. The user's program gets its own states back."""
    from lm_eval.defaults import DEFAULT_OTHER_SEED, DEFAULT_RANDOM_SEED

    python_state = random.getstate()
    numpy_state = np.random.get_state()  # noqa: NPY002
    random.seed(DEFAULT_RANDOM_SEED)
    np.random.seed(DEFAULT_OTHER_SEED)  # noqa: NPY002
    try:
        yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)  # noqa: NPY002
