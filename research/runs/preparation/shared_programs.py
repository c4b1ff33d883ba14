"""Lets runs share their programs if they differ only in the floats of a user's algorithm or loss.

The run is built a second time, as a *twin* whose floats are slightly smaller. Constants in which
the two traces differ become inputs. So a user's code computes with plain numbers of Python, and may
branch on them.
"""

import itertools
from collections.abc import Callable, Iterator
from copy import copy
from dataclasses import fields, is_dataclass
from functools import cache
from typing import cast

from research.algorithms.algorithm import Algorithm
from research.algorithms.programs import EVALUATE, INIT, STEP
from research.algorithms.setup import Setup
from research.algorithms.training import Training
from research.base.configuration import is_in_package
from research.hosts.group.log import silenced
from research.methods.engine import Engine
from research.recipe import RunStep


def share_programs(
    training: Training,
    algorithm: Algorithm,
    setup: Setup,
    build: Callable[[Algorithm, Setup], Training],
) -> None:
    """Gives the programs of `training = build(algorithm, setup)` their twins, if they need any."""
    # The checks for deadlocks and the audits of privacy are for the programs as they are written.
    if setup.mesh.shape["stage"] > 1 or training.account is not None:
        return
    factors = (1 - 1 / number for number in itertools.count(101))
    other_algorithm = _with_other_floats(algorithm, factors)
    other_loss = _with_other_floats(setup.loss, factors)

    @cache
    def twin() -> Engine[RunStep] | None:
        try:
            with silenced():
                engine = build(other_algorithm, setup._replace(loss=other_loss)).engine
        except Exception:  # a user's class may refuse other numbers, in any way
            return None
        engine.single.compilation.kernels = training.engine.single.compilation.kernels
        return engine

    names = []
    if other_algorithm is not algorithm:
        names += [INIT, STEP]
    if other_loss is not setup.loss:
        names += [STEP, EVALUATE]
    training.programs.twins = dict.fromkeys(names, twin)


def _with_other_floats[Value](
    value: Value, factors: Iterator[float], is_of_user: bool = False
) -> Value:
    """Returns `value` with a factor on each float in a user's record, or itself if it has none."""
    if isinstance(value, float):
        return cast(Value, value * next(factors)) if is_of_user and value else value
    if type(value) is tuple:
        originals = cast(tuple[object, ...], value)
        items = [_with_other_floats(item, factors, is_of_user) for item in originals]
        is_same = all(new is old for new, old in zip(items, originals, strict=True))
        return value if is_same else cast(Value, tuple(items))
    if type(value) is dict and is_of_user:
        by_key = cast(dict[object, object], value)
        entries = tuple(by_key.values())
        varied = _with_other_floats(entries, factors, is_of_user)
        return value if varied is entries else cast(Value, dict(zip(by_key, varied, strict=True)))
    if not is_dataclass(value) or isinstance(value, type):
        return value

    names = [field.name for field in fields(value)]
    before = tuple(getattr(value, name, None) for name in names)
    after = _with_other_floats(before, factors, is_of_user=not is_in_package(type(value)))
    if after is before:
        return value
    record = copy(value)  # `replace` would run the user's checks, and miss fields that they set
    for name, item in zip(names, after, strict=True):
        object.__setattr__(record, name, item)
    return record
