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
from itertools import product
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
    ahead = stages - 1 - stage
    for turn in range(-ahead, microbatches + delay):
        actions = ("F", turn + ahead), ("B", turn), ("W", turn - delay)
        yield from ((kind, m) for kind, m in actions if 0 <= m < microbatches)


def interleaved(stage: int, stages: int, microbatches: int, rounds: int = 2) -> Actions:
    """Alternates the passes, while groups of S microbatches pass the stages in several `rounds`
    (Narayanan et al. 2021, arXiv:2104.04473)."""
    groups = product(range(0, microbatches, stages), range(rounds), range(stages))
    work = [(first + m, number) for first, number, m in groups if first + m < microbatches]
    ahead = 2 * (stages - 1 - stage) + (rounds - 1) * stages
    for turn in range(-ahead, len(work)):
        for m, number in work[turn + ahead : turn + ahead + 1]:
            yield "F", m, number * stages + stage
        if turn >= 0:
            yield "B", work[turn][0], (rounds - 1 - work[turn][1]) * stages + stage


def zero_bubble_h1(stage: int, stages: int, microbatches: int) -> Actions:
    """Fills the idle time at the end of 1F1B with W (Qi et al. 2023, arXiv:2401.10241, §2.1)."""
    return one_forward_one_backward(stage, stages, microbatches, delay=stage)


def zero_bubble_v(stage: int, stages: int, microbatches: int) -> Actions:
    """Sends a microbatch down the stages and up again (Qi et al. 2023, §6). Small letters are for
    a stage's first chunk, and capitals for its second one."""
    rest, turns = stages - stage, max(microbatches - stages, stages - 1)
    start = "f" * (2 * rest - 1) + "Ff" * stage + "FBW" * rest
    end = "bB" * stage + "bw" * rest + "Ww" * stage
    done: Counter[str] = Counter()
    for letter in start + "fbwFBW" * turns + end:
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

    def refusal(stage: int, problem: str) -> UserError:
        return UserError(f"in the schedule {name}, stage {stage} {problem}")

    def called(stage: int) -> Actions:
        try:
            yield from order(stage, stages, microbatches) or ()
        except Exception as error:
            fix = f"let it yield actions for (stage={stage}, {stages=}, {microbatches=})"
            problem = f"fails with {in_one_line(error)}: {fix}"
            raise refusal(stage, problem).at(place_of_error(error)) from error

    def read(stage: int) -> Iterator[Action]:
        seen: set[Action] = set()
        for given in called(stage):
            parts: Any = (*given, stage)[:3] if isinstance(given, tuple | list) else ()
            is_action = len(parts) == 3 and len(given) <= 3 and parts[0] in ("F", "B", "W")
            are_numbers = all(isinstance(n, Integral) and int(n) >= 0 for n in parts[1:])
            if not (is_action and are_numbers and parts[1] < microbatches):
                raise refusal(
                    stage,
                    f'has {given!r:.60}: write ("F", m), ("B", m) or ("W", m) with m from 0 to '
                    f"{microbatches - 1}, and possibly a chunk after m",
                )
            if (action := Action(parts[0], *map(int, parts[1:]))) in seen:
                raise refusal(stage, f"repeats {action}: leave one out")
            seen.add(action)
            yield action

    actions = [[*read(stage)] for stage in range(stages)]
    rounds = 1 + max((each.chunk for own in actions for each in own), default=0) // stages
    kinds = "FBW" if any(each.kind == "W" for own in actions for each in own) else "FB"
    taken: set[int] = set()
    for stage, own in enumerate(map(set, actions)):
        chunks = sorted({each.chunk for each in own}) or [stage]
        if not len(chunks) == rounds == len({c // stages for c in chunks}) or taken & {*chunks}:
            raise refusal(
                stage,
                f"has the chunks {chunks}: give each stage one chunk of its own among 0 to "
                f"{stages - 1}, and one of each further {stages}",
            )
        taken.update(chunks)
        for needed in map(Action._make, product(kinds, range(microbatches), chunks)):
            if needed not in own:
                raise refusal(stage, f"misses {needed}: add it")
    return actions


def ticks_of(
    actions: list[list[Action]], name: str, pairs: bool = False
) -> Iterator[list[tuple[int, Action]]]:
    """Yields the stages and actions of each tick. An action runs as soon as its input is there.

    F, B and W take about equally long, so a stage runs one of them in a tick. With `pairs`, it can
    run a W and then an F, which last as long as a B that recomputes. Without W, it can run an F and
    then a B. Raises UserError if stages would wait for each other for ever.
    """
    queues, done = [*map(deque, actions)], set[Action]()
    last = max(each.chunk for own in actions for each in own)
    has_weights = any(each.kind == "W" for each in actions[0])
    together = {*"FBW", "WF" * pairs if has_weights else "FB"}

    def awaited(action: Action) -> Action:
        kind, m, chunk = action
        if kind == "B":
            return Action("F", m, chunk) if chunk == last else Action("B", m, chunk + 1)
        return Action("F", m, chunk - 1) if kind == "F" else Action("B", m, chunk)

    while any(queues):
        tick: list[tuple[int, Action]] = []
        for stage, queue in enumerate(queues):
            kinds = ""
            while queue and (kinds := kinds + queue[0].kind) in together:
                needed = awaited(queue[0])
                if not (needed.chunk < 0 or needed in done or (stage, needed) in tick):
                    break
                tick.append((stage, queue.popleft()))
        if not tick:
            stage, met = next(s for s, queue in enumerate(queues) if queue), set[int]()
            while stage not in met:  # leads to a stage that is part of the circle
                met.add(stage)
                needed = awaited(queues[stage][0])
                stage = next(s for s, queue in enumerate(queues) if needed in queue)
            raise UserError(
                f"in the schedule {name}, stage {stage} would wait for ever at {queues[stage][0]}, "
                f"which can only follow its own {needed}: run that one earlier"
            )
        done.update(action for _, action in tick)
        yield tick
