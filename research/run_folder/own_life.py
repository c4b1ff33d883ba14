"""Opens and closes the run of a user's own loop: it restores, yields the run, and ends the script
after a signal."""

import gc
import math
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path

import jax.numpy as jnp

from research.base import Tree
from research.base.run_config import RunConfig
from research.errors import Interrupted, Preempted, is_interactive
from research.hosts.group.log import log
from research.hosts.group.processes import (
    is_first,
    on_process_0,
    to_host,
)
from research.hosts.group.stopping import BY_BREAK, StopRequest
from research.run_folder.hooks import (
    attach_folder_features,
    name_slow_process,
    take_snapshots,
)
from research.run_folder.lifecycle import life_of_run, load_run, pass_on_signal
from research.run_folder.opening import LoopOpening
from research.run_folder.own_loop import OwnLoop
from research.run_folder.own_objects import OwnObjects
from research.run_folder.own_position import OwnPosition
from research.run_folder.own_tree import OwnTree
from research.run_folder.resuming.loop_inputs import LoopInputs
from research.run_folder.resuming.restored_loop import FirstStep
from research.run_folder.storage.folder import complete_steps
from research.run_folder.storage.outcomes import Outcome

RATE = re.compile(r"\.hyperparams\.|[._](lr|learning_rate|step_size|weight_decay)$|\.rate$")
"""The names of the scalars in a state that are hyperparameters. Others may be random or a time."""


class _Exit(Preempted, SystemExit):
    """A stop that ends a script as it ends the `research` command, without a traceback."""


class _InterruptedExit(Interrupted, SystemExit):
    """The same for Ctrl-C. A script can still catch it as a KeyboardInterrupt."""


@contextmanager
def running(
    opening: LoopOpening,
    position: OwnPosition | None,
    objects: OwnObjects,
    create: Callable[[], Tree],
    kind: Callable[..., OwnLoop],
    first_step: FirstStep = 0,
) -> Iterator[OwnLoop]:
    """Yields a restored run, and closes it. It is `run_to_end.running` without an algorithm."""
    folder = opening.folder
    config = RunConfig(**opening.settings)
    has_checkpoint = not opening.is_new and on_process_0(lambda: complete_steps(folder.checkpoints))
    # A second call of `create` would advance the user's random generators.
    first_state = cache(create)
    tree = OwnTree(first_state())
    if has_checkpoint:
        on_process_0(opening.check_hyperparameters)
    if opening.is_new:
        if position:
            position.check_start()
        opening.record_new()
    try:
        with (
            StopRequest(folder.announce_end) as stop,
            life_of_run(folder, config, stop, partial(kind, opening, config)) as loop,
        ):
            attach_folder_features(loop)
            loop.on_start += [take_snapshots, name_slow_process]
            # Flax leaves cycles that hold weights.
            loop.on_reading += [first_state.cache_clear, gc.collect, tree.forget_unused]
            loop.first_step = first_step
            loop.created_rates = _rates_in(tree.by_name(first_state()), tree)
            if is_first():
                loop.inputs = LoopInputs.of_caller(tree.by_name(first_state()))
            loop.restore_tree(tree, position, objects, first_state)
            first_state.cache_clear()
            loop.start_uploads()
            advice = f"raise `{loop.length_name}`"
            if not loop.is_over and on_process_0(lambda: _has_stopped_early(opening, loop)):
                log(f"this run has stopped early at step {loop.step}: to train on, {advice}")
                loop.is_over = True
                stop.signal_name = BY_BREAK
            elif loop.is_over:
                log(f"this run is finished at step {loop.step}: to train longer, {advice}")
            if loop.is_over:
                yield loop
            else:
                on_process_0(folder.check_writable)
                with loop.beginning():
                    try:
                        with stop.ending_if_stuck(loop.is_stuck):
                            yield loop
                    except (Exception, Preempted) as error:
                        if not loop.stops_after(error):
                            raise
                    else:
                        loop.leave()
        pass_on_signal(stop, folder, loop.result())
        loop.check_best_step()  # only now, so that the last checkpoint is complete
    except Preempted as stopped:
        if is_interactive():
            raise
        raise _exit_for(stopped, folder.path) from None


def _rates_in(created: dict[str, Tree], tree: OwnTree) -> dict[str, float]:
    """Returns the hyperparameters in a created state, as `optax.inject_hyperparams` has them."""
    names = [
        name
        for name, like in tree.abstract.items()
        if not like.shape and jnp.issubdtype(like.dtype, jnp.floating) and RATE.search(name)
    ]
    rates = {name: float(to_host(created[name])) for name in names}
    return {name: rate for name, rate in rates.items() if math.isfinite(rate)}


def _exit_for(stopped: Preempted, path: Path) -> SystemExit:
    """Returns the error that ends a script, with the status of the `research` command."""
    kind = _InterruptedExit if isinstance(stopped, Interrupted) else _Exit
    ending = kind(str(stopped), partial(load_run, path))
    ending.code = stopped.STATUS
    return ending


def _has_stopped_early(opening: LoopOpening, loop: OwnLoop) -> bool:
    """Returns whether a loop of the same length was left at the restored step."""
    folder = opening.folder
    has_same_epochs = folder.read("config")["run"].get("epochs") == opening.epochs
    outcome = Outcome("ended", loop.step, loop.planned_steps)
    return has_same_epochs and Outcome.read(folder.path) == outcome
