"""`research.open_run`: the run folder of `train`, for a loop that the user writes.

This is what users call. The lock comes from `opening`, and the run's life from `own_life`.
"""

import math
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from numbers import Real
from pathlib import Path

import jax

from research.base import Tree
from research.base.configuration import check, field_types, normalized
from research.base.paths import expand_home
from research.base.run_config import RunConfig
from research.base.run_plans import storing_plans
from research.base.spelling import spelled_as_arguments
from research.errors import UserError, place_of_caller
from research.hosts.group.consistency import check_same_run
from research.hosts.group.processes import join_for_run
from research.parallel.jaxprs.strict_flags import lifting_flags, with_user_flags
from research.parallel.spmd.compilation import prepare_own_loop
from research.run_folder.hooks import measure_loop
from research.run_folder.lifecycle import OpenRun
from research.run_folder.opening import LoopOpening, opened_for_loop
from research.run_folder.own_config import hyperparameters, in_sweep
from research.run_folder.own_epochs import EpochLoop
from research.run_folder.own_life import running
from research.run_folder.own_loop import OwnLoop
from research.run_folder.own_metrics import Metric, flat_metrics
from research.run_folder.own_objects import OwnObjects
from research.run_folder.own_position import OwnPosition, accessors_of, is_library_loader
from research.run_folder.storage.logs.kept_steps import Criterion
from research.run_folder.storage.risk_records import accepting_in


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
    examples_per_step: float | None = None,
    tokens_per_step: float | None = None,
    log_layers: bool = False,
    profile: Sequence[int] = (),
    accept: str | Sequence[str] = (),
) -> Iterator["OwnRun"]:
    """Adds checkpoints and logs to your own training loop, so that it resumes after a failure.

    Use it in a `with` statement. Get your state from `run.restore_or`, loop over `run`, and end
    each step with `run.record`. If the script is interrupted, start it again: it continues from the
    newest checkpoint in the folder.

    Args:
        directory: the run folder, or an address in a bucket, such as s3://BUCKET/run. If it already
            holds a run, that run continues. Under `research sweep`, the sweep chooses the folder.
        steps: the total number of training steps, including those before a resume. Give either
            `steps` or `epochs`.
        data: the source of your batches, whose position each checkpoint then includes. It can be a
            Grain iterator, a NumPy random generator, or any object with `state_dict` and
            `load_state_dict`. Leave it out if each batch follows from the step's number.
        epochs: the total number of epochs. The run then yields the numbers of the epochs, and you
            wrap each epoch's loader in `OwnRun.batches`.
        config: your hyperparameters, as a dict, a dataclass or an argparse namespace. Tables, plots
            and Weights & Biases show them, and a resume refuses values that change the training.
        log_every: the number of steps between two logged steps. Evaluations are always logged.
        checkpoint_every: the number of steps between two checkpoints. With 0, the run saves only by
            time, and at its end.
        checkpoint_minutes: the longest time between two checkpoints, in minutes. With None, only
            the steps count.
        keep_checkpoints: the number of recent checkpoints to keep. Older ones are deleted.
        keep_every: the number of steps between permanent checkpoints, which are never deleted. By
            default, there are none.
        tensorboard: whether to write TensorBoard events into the folder.
        wandb_project: a Weights & Biases project that also receives the metrics.
        keep_best: the recorded metric by which the run chooses its best step, such as `val_acc` or
            `max:score`. That step's checkpoint is saved and kept too. The default, `auto`, uses
            `validation_loss` if there is only one process. With None, no best step is kept.
        flops_per_step: the model's FLOPs in one step, on all devices together, for the metrics
            `flops` and `mfu`. By default, Reigen counts the matmuls in each call of `research.jit`
            or `sharded.jit` that computes a gradient.
        examples_per_step: the examples in one step, for the metric `examples`, which counts all
            steps so far. By default, Reigen counts the rows of the batches in these calls.
        tokens_per_step: the tokens in one step, for the metric `tokens`. Plots take each of these
            three totals as their horizontal axis.
        log_layers: whether to log the norms of each layer's weights and gradients, as
            `research.value_and_grad` or `research.grad` sees them in your step.
        profile: the first and the last step to trace, such as `(10, 15)`. Read the trace with
            `research inspect RUN`, Perfetto or XProf.
        accept: the names of risks with which the run continues, although its results may be wrong.
            A refusal prints the name. The folder records each risk that the run meets.

    Returns:
        A context manager that yields an `OwnRun`. It locks the folder against other runs.

    Raises:
        UserError: if another run is using the folder. Also if the folder holds a state with another
            structure, or a run of `research.train`. Also if a resume is another training, or is at
            another place in its data, which may show only at its first `record`.
        RunError: if a checkpoint cannot be written, or if the copies of a replicated array differ.
        Diverged: if the metric `loss` is NaN or infinite, or an array of the state has become so.
        Preempted: if a signal, such as Ctrl-C or SIGTERM, has stopped the run. The state is saved
            by then. In a script, this is also a SystemExit, with the same exit status as the
            `research` command.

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
    per_step = _amounts(flops=flops_per_step, examples=examples_per_step, tokens=tokens_per_step)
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
    of_this_start = {"accept": accept, "log_layers": log_layers, "profile": profile}
    not_stored = {name: normalized(types[name], value) for name, value in of_this_start.items()}
    with spelled_as_arguments():
        stated = RunConfig(**settings, **not_stored)
        check(stated, "open_run")
        tools = _tools(stated, per_step, steps)
    Criterion.of_own_loop(keep_best)
    position = None if data is None else OwnPosition(data)
    values = None if config is None else hyperparameters(config, settings["directory"])
    settings["directory"], values = in_sweep(settings["directory"], values)
    script, _, _ = (place_of_caller() or "").rpartition(":")
    join_for_run()
    check_same_run(**settings, epochs=epochs, log_layers=log_layers, profile=stated.profile)
    with opened_for_loop(settings) as opening, ExitStack() as life:
        life.enter_context(accepting_in(opening.folder.path, stated.accept))
        prepare_own_loop()
        opening = opening._replace(
            hyperparameters=values, epochs=epochs, tools=tools, script=script
        )
        yield OwnRun(opening, position, life)


def _amounts(**per_step: float | None) -> dict[str, float]:
    """Returns the amounts that are not None. Raises UserError unless they are positive numbers."""
    stated = {name: amount for name, amount in per_step.items() if amount is not None}
    for name, amount in stated.items():
        if not (isinstance(amount, Real) and 0 < amount < math.inf):
            raise UserError(f"`{name}_per_step` is {amount!r:.60}, but must be a number above 0")
    return {name: float(amount) for name, amount in stated.items()}


def _tools(
    config: RunConfig, per_step: dict[str, float], steps: int | None
) -> list[Callable[[OpenRun], object]]:
    """Returns the hooks that measure the loop. Each imports what it needs only on request."""
    tools: list[Callable[[OpenRun], object]] = [partial(measure_loop, per_step, config.profile)]
    if config.profile:
        from research.run_folder.timing.profiler import check_profile

        check_profile(config.profile, steps)
    if config.log_layers:
        from research.run_folder.own_layers import log_layers

        tools.append(log_layers)
    return tools


class OwnRun:
    """The run of your own training loop, as `open_run` yields it.

    With several processes, all of them must call the same methods in the same order.
    """

    def __init__(self, opening: LoopOpening, position: OwnPosition | None, life: ExitStack):
        self._opening = opening
        self._position = position
        self._life = life
        self._objects = OwnObjects()
        life.enter_context(storing_plans(opening.plans))
        self._restored: OwnLoop | None = None
        self.path: Path = opening.folder.path
        """The run folder. For a run in a bucket, this is the local copy on this host."""

    @lifting_flags
    def restore_or[State](
        self, create: Callable[[], State], step: int | Callable[[State], int] = 0
    ) -> State:
        """Returns the state from the newest intact checkpoint, or calls `create` if there is none.

        Call it once, before the loop. A resume also moves the `data` of `open_run` to its saved
        position. Objects that change in place, such as NNX modules, are filled in place, and parts
        that they share stay shared.

        A resume still calls `create`, to learn the shapes and shardings of the state. It frees the
        result before it reads the checkpoint.

        Args:
            create: a function without arguments that returns the initial state, as any pytree.
            step: the number of steps that the initial state has already been trained, or a function
                that reads this number from the state. Use it if `create` loads a checkpoint of your
                own. The run then begins after that step.

        Returns:
            The training state, with the structure and the shardings of `create()`.

        Raises:
            UserError: if the checkpoint has another structure or dtype than the result of `create`.
                The error names the first path that differs.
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
        return self._restored.recorded.state

    def register(self, **objects: object) -> None:
        """Includes Python objects in every checkpoint. A resume fills them in place.

        Use it for whatever changes during training but is not in the state, as in
        `run.register(history=history, scheduler=scheduler)`. Call it before the loop.

        Args:
            **objects: the objects, each under a name of your choice. An object can be a list, a
                dict, a deque, a NumPy array, a random generator, or anything with `state_dict`. The
                modules `random`, `numpy.random` and `torch` stand for their global generators. An
                instance of your own class works if its attributes are of these kinds.

        Raises:
            UserError: if a part of an object cannot be saved. The error names its path.
        """
        if self._restored is not None and self._restored.has_begun:
            raise UserError("a resume fills objects before the loop: call `register` there")
        for name, value in objects.items():
            self._objects.add(name, value)

    @property
    def step(self) -> int:
        """The number of steps that have been recorded so far, including those before a resume."""
        return self._loop.step

    @property
    def batches_to_skip(self) -> int:
        """The number of further batches that your script has to leave out before its loop.

        It comes from `--skip-batches` of `research rewind` or `research branch`. It is 0 for an
        iterator as `data`, and in a loop over epochs, because the run then skips them itself.
        Without `data`, the next batch has the number `run.step + run.batches_to_skip`.
        """
        self._loop.is_skip_known = True
        return self._loop.batches_to_skip

    def __iter__(self) -> Iterator[int]:
        """Yields the numbers of the steps that remain, and then closes the run.

        It counts from 0, like `range(steps)`, but skips the steps before a resume. A run with
        `epochs` yields the numbers of its epochs instead.

        To stop early, `break` after `record`. The run then stays stopped at later starts, unless
        you change its `steps` or `epochs`.

        Raises:
            Preempted: if a signal has stopped the run. So the code after the loop runs only when
                the training has finished.
        """
        yield from self._loop.turns()
        self._close()

    def batches[Batch](self, loader: Iterable[Batch]) -> Iterator[Batch]:
        """Yields the batches of one epoch, and at a resume skips those that were trained on.

        It needs a run with `epochs`. Write `for batch in run.batches(loader)` inside
        `for epoch in run`, and call `record` once for each batch.

        A resume runs the beginning of the epoch again with the same random numbers, so your loader
        shuffles as it did before. If the next batch is still not the expected one, it is refused.

        Args:
            loader: any iterable with the epoch's training batches, such as a DataLoader.

        Raises:
            Preempted: if a signal has stopped the run.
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
        """Ends a training step. It logs the metrics and saves a checkpoint whenever these are due.

        Call it in every step. It waits for the device only before a save, and the next step may
        donate the state. In a loop over epochs, you can call it once more after the `batches`, to
        add an evaluation to the epoch's last step.

        Most metrics are logged only every `log_every` steps, but evaluations are always logged. An
        evaluation is a metric with a name like `validation_loss`, or one that other steps lack.
        A logged step also gets the mean and the extremes since the last one, such as `loss_max`.

        Args:
            state: the training state after this step, with the same structure as in `restore_or`.
            **metrics: the values to log, such as `loss=loss`. A value of None is left out. A dict
                is flattened, so `train={"loss": loss}` is logged as `train/loss`. An array, as from
                a `vmap` over seeds, is logged as its mean and as `loss/0`, `loss/1` and so on. The
                run logs `step`, `seconds` and `steps_per_second` itself, so your metrics with these
                names get the prefix `loop_`. A text, a Pillow image, and an array of images
                [count, height, width, 1 or 3] or of one image, go to the page, TensorBoard and
                Weights & Biases. Pixels are floats from 0 to 1, or whole numbers to 255.

        Raises:
            UserError: if a resume could not restore this state, as when it has gained a new leaf.
        """
        self._loop.end_step(state, flat_metrics(metrics))

    def save(self) -> None:
        """Saves a checkpoint of the current step in the background, even if none is due.

        After this step's `record`, the save begins at once. Before it, the save waits for `record`.
        """
        self._loop.ask_for_save()

    @property
    def _loop(self) -> OwnLoop:
        if self._restored is None:
            raise UserError("this run has no state yet: call `run.restore_or(...)` before the loop")
        return self._restored
