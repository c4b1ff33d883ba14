"""The order in which each pipeline stage works: the built-in ones, and the check of any order.

An order is a function of `(stage, stages, microbatches)` that yields the actions of one stage:

    ("F", m)    the forward pass of microbatch m
    ("B", m)    its backward pass: the gradient of the input, which the previous stage waits for
    ("W", m)    the gradient of the weights. If an order has no W, then B computes it too.

A third entry names a *chunk*, if stages have several. The layers are cut into R·S equal chunks for
S stages, and a microbatch passes them in R rounds. Every stage has one chunk of each round.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, product
from numbers import Integral
from typing import Any, NamedTuple

from research.errors import UserError, in_one_line, place_of_error

Actions = Iterator[tuple[Any, ...]]
Order = Callable[[int, int, int], Iterable[tuple[Any, ...]]]


def gpipe(stage: int, stages: int, microbatches: int) -> Actions:
    """Runs all microbatches forward, then all backward (Huang et al. 2019, arXiv:1811.06965)."""
    yield from (("F", m) for m in range(microbatches))
    yield from (("B", m) for m in reversed(range(microbatches)))


def one_forward_one_backward(stage: int, stages: int, microbatches: int, delay: int = 0) -> Actions:
    """Alternates the passes, with S microbatches under way (Narayanan et al. 2021,
    arXiv:2006.09503). Each W waits for `delay` further microbatches."""
    ahead = stages - 1 - stage  # forward passes before the stages alternate
    for turn in range(-ahead, microbatches + delay):
        for kind, m in [("F", turn + ahead), ("B", turn), ("W", turn - delay)]:
            if 0 <= m < microbatches:
                yield kind, m


def interleaved(stage: int, stages: int, microbatches: int, rounds: int = 2) -> Actions:
    """Alternates the passes, while groups of S microbatches pass the stages in several `rounds`
    (Narayanan et al. 2021, arXiv:2104.04473)."""
    groups = product(range(0, microbatches, stages), range(rounds), range(stages))
    work = [(first + m, number) for first, number, m in groups if first + m < microbatches]
    ahead = 2 * (stages - 1 - stage) + (rounds - 1) * stages
    for turn in range(-ahead, len(work)):
        if turn + ahead < len(work):
            m, number = work[turn + ahead]
            yield "F", m, number * stages + stage
        if turn >= 0:
            m, number = work[turn]
            yield "B", m, (rounds - 1 - number) * stages + stage  # the last round comes first


def zero_bubble_h1(stage: int, stages: int, microbatches: int) -> Actions:
    """Fills the idle time at the end of 1F1B with W (Qi et al. 2023, arXiv:2401.10241, §2.1)."""
    return one_forward_one_backward(stage, stages, microbatches, delay=stage)


def zero_bubble_v(stage: int, stages: int, microbatches: int) -> Actions:
    """Sends a microbatch down the stages and up again (Qi et al. 2023, §6). Small letters are for
    a stage's first chunk, and capitals for its second one."""
    remaining = stages - stage  # this stage and the later ones
    warm_up = "f" * (2 * remaining - 1) + "Ff" * stage + "FBW" * remaining
    steady = "fbwFBW" * max(microbatches - stages, stages - 1)
    cool_down = "bB" * stage + "bw" * remaining + "Ww" * stage
    done: Counter[str] = Counter()
    for letter in warm_up + steady + cool_down:
        if done[letter] < microbatches:
            chunk = stage if letter.islower() else 2 * stages - 1 - stage
            yield letter.upper(), done[letter], chunk
        done[letter] += 1


ORDERS: dict[str, Order] = {
    "gpipe": gpipe,
    "interleaved": interleaved,
    "1f1b": one_forward_one_backward,
    "zb-h1": zero_bubble_h1,
    "zb-v": zero_bubble_v,
}


class Action(NamedTuple):
    """One pass of one microbatch through one chunk."""

    kind: str
    microbatch: int
    chunk: int

    def __str__(self) -> str:
        return f"{self.kind} of microbatch {self.microbatch} in chunk {self.chunk}"


def actions_of(order: Order, name: str, stages: int, microbatches: int) -> list[list[Action]]:
    """Returns the actions of each stage.

    Raises UserError unless every stage has a chunk of each round, and all actions of it once.
    """
    actions = [_read_actions(order, name, stage, stages, microbatches) for stage in range(stages)]
    all_actions = list(chain.from_iterable(actions))
    rounds = 1 + max((action.chunk for action in all_actions), default=0) // stages
    kinds = "FBW" if any(action.kind == "W" for action in all_actions) else "FB"
    taken: set[int] = set()
    for stage, of_stage in enumerate(map(set, actions)):
        chunks = sorted({action.chunk for action in of_stage}) or [stage]
        has_one_per_round = [chunk // stages for chunk in chunks] == list(range(rounds))
        if not has_one_per_round or not taken.isdisjoint(chunks):
            raise _refusal(
                name,
                stage,
                f"has the chunks {chunks}: give each stage one chunk of its own among 0 to "
                f"{stages - 1}, and one of each further {stages}",
            )
        taken.update(chunks)
        for needed in map(Action._make, product(kinds, range(microbatches), chunks)):
            if needed not in of_stage:
                raise _refusal(name, stage, f"misses {needed}: add it")
    return actions


def _read_actions(
    order: Order, name: str, stage: int, stages: int, microbatches: int
) -> list[Action]:
    """Returns the actions of one stage. Raises UserError for a malformed or repeated one."""

    # This stays lazy, so that an order without an end is refused at its first wrong action.
    def entries() -> Actions:
        try:
            yield from order(stage, stages, microbatches) or ()
        except Exception as error:
            fix = f"let it yield actions for ({stage=}, {stages=}, {microbatches=})"
            problem = f"fails with {in_one_line(error)}: {fix}"
            raise _refusal(name, stage, problem).at(place_of_error(error)) from error

    actions = []
    seen: set[Action] = set()
    for entry in entries():
        action = _as_action(entry, default_chunk=stage)
        if action is None or action.microbatch >= microbatches:
            raise _refusal(
                name,
                stage,
                f'has {entry!r:.60}: write ("F", m), ("B", m) or ("W", m) with m from 0 to '
                f"{microbatches - 1}, and possibly a chunk after m",
            )
        if action in seen:
            raise _refusal(name, stage, f"repeats {action}: leave one out")
        seen.add(action)
        actions.append(action)
    return actions


def _as_action(entry: object, default_chunk: int) -> Action | None:
    """Returns the action that an order has yielded, or None if the `entry` is malformed."""
    if not isinstance(entry, tuple | list) or len(entry) not in (2, 3):
        return None
    kind, microbatch, chunk = entry if len(entry) == 3 else (*entry, default_chunk)
    are_numbers = all(isinstance(n, Integral) and int(n) >= 0 for n in (microbatch, chunk))
    if kind not in ("F", "B", "W") or not are_numbers:
        return None
    return Action(kind, int(microbatch), int(chunk))


def _refusal(name: str, stage: int, problem: str) -> UserError:
    return UserError(f"in the schedule {name}, stage {stage} {problem}")


def ticks_of(
    actions: list[list[Action]], name: str, pairs: bool = False
) -> Iterator[list[tuple[int, Action]]]:
    """Yields the stages and actions of each tick. An action runs as soon as its input is there.

    F, B and W take about equally long, so a stage runs one of them in a tick. With `pairs`, it can
    run a W and then an F, which last as long as a B that recomputes. Without W, it can run an F and
    then a B. Raises UserError if stages would wait for each other for ever.
    """
    last_chunk = max(action.chunk for action in chain.from_iterable(actions))
    fit_in_a_tick = {"F", "B", "W"}
    if not any(action.kind == "W" for action in actions[0]):
        fit_in_a_tick.add("FB")
    elif pairs:
        fit_in_a_tick.add("WF")

    queues = [deque(of_stage) for of_stage in actions]
    done: set[Action] = set()
    while any(queues):
        tick: list[tuple[int, Action]] = []
        for stage, queue in enumerate(queues):
            kinds = ""
            while queue and kinds + queue[0].kind in fit_in_a_tick:
                needed = _awaited(queue[0], last_chunk)
                reads_batch = needed.chunk < 0
                # The results of other stages arrive only after the tick.
                if not (reads_batch or needed in done or (stage, needed) in tick):
                    break
                action = queue.popleft()
                kinds += action.kind
                tick.append((stage, action))
        if not tick:
            raise _deadlock(name, queues, last_chunk)
        done.update(action for _, action in tick)
        yield tick


def _awaited(action: Action, last_chunk: int) -> Action:
    """Returns the action whose result an `action` reads. For the first F, its chunk is -1."""
    if action.kind == "F":
        return action._replace(chunk=action.chunk - 1)
    if action.kind == "W":
        return action._replace(kind="B")
    if action.chunk == last_chunk:
        return action._replace(kind="F")
    return action._replace(chunk=action.chunk + 1)


def _deadlock(name: str, queues: list[deque[Action]], last_chunk: int) -> UserError:
    """Returns the error for a stage in the cycle of stages that wait for each other."""
    stage = next(stage for stage, queue in enumerate(queues) if queue)
    visited: set[int] = set()
    while stage not in visited:
        visited.add(stage)
        needed = _awaited(queues[stage][0], last_chunk)
        stage = next(stage for stage, queue in enumerate(queues) if needed in queue)
    return _refusal(
        name,
        stage,
        f"would wait for ever at {queues[stage][0]}, which can only follow its own {needed}: "
        "run that one earlier",
    )
