"""`research.open_run`: the run folder of `train`, for a loop that the user writes.

This is what users call. The lock comes from `opening`, and the run's life from `own_loop`.
"""

import math
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from numbers import Real
from pathlib import Path
from typing import TypeVar

import jax

from research.base import Tree
from research.base.configuration import check, field_types, normalized
from research.base.paths import expand_home
from research.base.run_config import RunConfig
from research.base.run_plans import storing_plans
from research.base.spelling import spelled_as_arguments
from research.errors import UserError
from research.hosts.group.consistency import check_same_run
from research.hosts.group.processes import join_for_run
from research.parallel.jaxprs.strict_flags import lifting_flags, with_user_flags
from research.parallel.spmd.compilation import prepare_own_loop
from research.run_folder.opening import LoopOpening, opened_for_loop
from research.run_folder.own_config import hyperparameters
from research.run_folder.own_epochs import Batch, EpochLoop
from research.run_folder.own_loop import OwnLoop, running
from research.run_folder.own_metrics import Metric, flat_metrics
from research.run_folder.own_objects import OwnObjects
from research.run_folder.own_plans import keep_plans, read_plans
from research.run_folder.own_position import OwnPosition, accessors_of, is_library_loader
from research.run_folder.storage.kept_steps import Criterion

State = TypeVar("State")


@contextmanager
def open_run(
    directory: str | os.PathLike[str],
    steps: int | None = None,
    data: object = None,
    *,
    epochs: int | None = None,
    config: object = None,
    log_every: int = RunConfig.log_every,
    checkpoint_every: int = RunConfig.checkpoint_every,
    checkpoint_minutes: float | None = RunConfig.checkpoint_minutes,
    keep_checkpoints: int = RunConfig.keep_checkpoints,
    keep_every: int | None = None,
    tensorboard: bool = True,
    wandb_project: str | None = None,
    keep_best: str | None = RunConfig.keep_best,
    flops_per_step: float | None = None,
) -> Iterator["OwnRun"]:
    """Gives your own training loop a run folder, from which it continues after any interruption.

    Args:
        directory: the folder, or an address such as s3://BUCKET/run. A run that is there continues.
        steps: number of steps of the whole run (None: it has `epochs`).
        data: what knows the position in your data: an iterator of grain, a random generator of
            NumPy, or any object with `state_dict` and `load_state_dict` (None: the step decides).
        epochs: number of epochs of the whole run, for a loop over `OwnRun.batches` in each.
        config: your hyperparameters, as a dict, a dataclass or the result of argparse. Tables,
            plots and W&B show them, and a resume says which ones differ.
        log_every: number of steps from one logged step to the next.
        checkpoint_every: number of steps between checkpoints (0: by time, and at the end).
        checkpoint_minutes: maximum time between two checkpoints (None: only by steps).
        keep_checkpoints: number of the newest checkpoints that are kept.
        keep_every: number of steps between checkpoints that are never deleted (None: none).
        tensorboard: whether the folder also gets TensorBoard events.
        wandb_project: Weights & Biases project that also receives the metrics (None: none).
        keep_best: metric of `record` whose best step is saved and kept too, such as val_acc or
            max:score (auto: validation_loss, in a single process; None: none).
        flops_per_step: FLOPs of the model in a step, on all devices together, for the metric `mfu`
            (None: the matmuls in the calls of `research.jit` and `sharded.jit`).

    Returns:
        A context that locks the folder, and yields an `OwnRun`.

    Raises:
        UserError: the folder is in use, or holds another state or a run of `train`.
        RunError: a checkpoint cannot be written, or the replicas of an array differ.
        Diverged: the metric `loss` is not finite, or an array of the state that began finite.
        Preempted: a signal has stopped the run, and its state is saved. In a script, this is also
            a SystemExit, with the status of the `research` command.

    Example:
        >>> import research
        >>> for steps in (2, 3):  # the second time, the run takes one more step
        ...     with research.open_run("runs/halves", steps) as run:
        ...         weight = run.restore_or(lambda: 8.0)
        ...         for number in run:
        ...             weight /= 2
        ...             run.record(weight, loss=weight**2)
        >>> weight
        1.0
    """
    if not isinstance(directory, str | os.PathLike) or not os.fspath(directory):
        raise UserError(f"`directory` is {directory!r:.60}, but must be a path such as runs/mine")
    if (steps is None) == (epochs is None):
        raise UserError("a run needs one length: give `open_run` either `steps` or `epochs`")
    if epochs is not None:
        epochs = normalized(int, epochs)
        if type(epochs) is not int or epochs < 0:
            raise UserError(f"`epochs` is {epochs!r:.60}, but must be a whole number of 0 or more")
        if is_library_loader(data) or (data is not None and not accessors_of(data)):
            raise UserError(
                f"`data` is a {type(data).__name__}, but with `epochs`, `run.batches(loader)` "
                "finds the position: leave `data` out"
            )
    if flops_per_step is not None and not (
        isinstance(flops_per_step, Real) and 0 < flops_per_step < math.inf
    ):
        raise UserError(f"`flops_per_step` is {flops_per_step!r:.60}, but must be a number above 0")
    given = {
        "directory": expand_home(os.fspath(directory)),
        "steps": steps if epochs is None else 0,
        "log_every": log_every,
        "checkpoint_every": checkpoint_every,
        "checkpoint_minutes": checkpoint_minutes,
        "keep_checkpoints": keep_checkpoints,
        "keep_every": keep_every,
        "tensorboard": tensorboard,
        "wandb_project": wandb_project,
        "keep_best": keep_best,
    }
    types = field_types(RunConfig)
    settings = {name: normalized(types[name], value) for name, value in given.items()}
    with spelled_as_arguments():
        check(RunConfig(**settings), "open_run")
    Criterion.of_own_loop(keep_best)
    position = None if data is None else OwnPosition(data)
    values = None if config is None else hyperparameters(config, settings["directory"])
    join_for_run()
    check_same_run(**settings, epochs=epochs)
    with opened_for_loop(settings) as opening, ExitStack() as life:
        prepare_own_loop()
        opening = opening._replace(
            hyperparameters=values, epochs=epochs, flops_per_step=flops_per_step
        )
        yield OwnRun(opening, position, life)


class OwnRun:
    """The run of your own loop, as `open_run` yields it. All processes make the same calls."""

    def __init__(self, opening: LoopOpening, position: OwnPosition | None, life: ExitStack):
        self._opening = opening
        self._position = position
        self._life = life
        self._objects = OwnObjects()
        self._plans = read_plans(opening.folder)
        life.enter_context(storing_plans(self._plans))
        self._restored: OwnLoop | None = None
        self.path: Path = opening.folder.path
        """The run folder. For an address, it is this host's copy."""

    @lifting_flags
    def restore_or(
        self, create: Callable[[], State], step: int | Callable[[State], int] = 0
    ) -> State:
        """Returns the newest intact state of the run, or else `create()`. Also moves the `data`.

        The state can be any pytree. A resume needs today's shardings, so it traces `create`, as
        `jax.eval_shape` does. If that does not tell all, it runs `create`, and frees the result
        before a checkpoint is read. Objects that the loop changes in place, such as NNX's modules,
        are filled in place, and shared ones stay shared.

        If `create` reads a checkpoint of your own, `step` is the number of steps that it has had,
        or a function that finds this number in the state. The run then begins after that step.

        Raises UserError with the first path at which a checkpoint has another structure or dtype.
        """
        if self._restored is not None:
            raise UserError("a run has one state: call `restore_or` once, and return a tuple")
        is_model = not isinstance(create, partial) and not jax.tree_util.all_leaves([create])
        if is_model or not callable(create):
            raise UserError(
                f"`restore_or` got a {type(create).__name__}, but needs a function that creates "
                "the state: write `run.restore_or(lambda: ...)`"
            )
        epochs = self._opening.epochs
        kind = OwnLoop if epochs is None else partial(EpochLoop, epochs)
        create = with_user_flags(create)
        loop = running(self._opening, self._position, self._objects, create, kind, step)
        self._restored = self._life.enter_context(loop)
        keep_plans(self._opening.folder, self._plans)
        return self._restored.recorded.state

    def register(self, **objects: object) -> None:
        """Saves Python objects with each checkpoint. At a resume, it fills them in place.

        An object can be a list, a dict, a deque, an array of NumPy, a random generator, one of the
        modules `random`, `numpy.random` and `torch`, anything with `state_dict`, or an object of
        your own class whose attributes are such. Call it before the loop.

        Raises UserError with the path of a part that cannot be saved.
        """
        if self._restored is not None and self._restored.has_begun:
            raise UserError("a resume fills objects before the loop: call `register` there")
        for name, value in objects.items():
            self._objects.add(name, value)

    @property
    def step(self) -> int:
        """Number of recorded steps, including those before a resume."""
        return self._loop.step

    def __iter__(self) -> Iterator[int]:
        """Yields the numbers of the remaining steps or epochs, from 0, and then closes the run.

        A `break` after `record` ends the run for good, unless a later start has another length.

        Raises Preempted after a signal, so that the code after the loop sees only a finished run.
        """
        yield from self._loop.turns()
        self._close()

    def batches(self, loader: Iterable[Batch]) -> Iterator[Batch]:
        """Yields the training batches of an epoch, one for each step. It needs `epochs`.

        A resume runs the beginning of the epoch again, with the random numbers that it had, and
        skips the batches that were trained. It warns if the next batch is another one.

        Raises Preempted after a signal.
        """
        loop = self._loop
        if not isinstance(loop, EpochLoop):
            raise UserError("`run.batches` is for a loop over epochs: give `open_run` `epochs`")
        yield from loop.batches(loader)
        if loop.is_over:
            self._close()

    def _close(self) -> None:
        self._loop.is_exhausted = True
        self._life.close()

    @lifting_flags
    def record(self, state: Tree, /, **metrics: Metric) -> None:
        """Ends a step: logs its `metrics` and saves `state`, when these are due.

        It waits for the device only before a save, and the next step may donate `state`. Each
        evaluation is logged: a metric such as `validation_loss`, or one that other steps lack.
        After the `batches` of an epoch, one more call adds to its last step.

        A metric that is None is absent in this step, and a dict gives names such as `train/loss`.
        An array, as from a `vmap` over seeds, gives its mean as `loss`, and `loss/0`, `loss/1`, ...
        The run logs `step`, `seconds` and `steps_per_second` itself, so yours get `loop_` in front.

        Raises UserError if a resume could not bring `state` back.
        """
        self._loop.end_step(state, flat_metrics(metrics))

    def save(self) -> None:
        """Saves the current step in the background: at once after `record`, or else in `record`."""
        self._loop.ask_for_save()

    @property
    def _loop(self) -> OwnLoop:
        if self._restored is None:
            raise UserError("this run has no state yet: call `run.restore_or(...)` before the loop")
        return self._restored
