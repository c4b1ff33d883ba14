"""Compares the algorithm around a step with the one that has trained a checkpoint.

A fingerprint has only the user's local step. So a checkpoint also has the algorithm's settings:

    DiLoCo(period=10, exchange=Median())     algorithm            DiLoCo
                                             algorithm.period     10
                                             algorithm.exchange   Median
"""

import dataclasses
from collections.abc import Iterator, Mapping
from inspect import getclosurevars
from types import FunctionType

import jax
import numpy as np

from research.base import Tree
from research.base.formats import Json
from research.parallel.library.losses.objects import PLAIN, Parts, package_of
from research.run_folder.own_config import OF_THE_LENGTH, stored, words_in
from research.run_folder.resuming.fingerprint import Circumstances

OF_THE_SPEED = {"schedule", "width", "microbatch", "norm_method", "client_storage"}
"""The settings of an algorithm that change only the time, the memory and the rounding."""

OF_THE_DEVICES = {"replicas", "members", "workers", "clients_per_round", "groups"}
"""A script may compute these settings from its number of devices."""

OF_A_DURATION = {*OF_THE_LENGTH, "first", "begin", "boundaries"}
"""Words in those that it may compute from its length, as in `first_local_step` and in Optax."""

OF_THE_BUDGET = {"epsilon", "noise_multiplier"}
"""A private run may raise these settings to go on. Its ledger has what earlier steps spent."""

DEPTH = 12
"""Number of references that are followed from an algorithm. A closure may contain itself."""


def settings_of(algorithm: object) -> Json:
    """Returns the class and the settings of an algorithm, or {} for None."""
    if algorithm is None:
        return {}
    pairs = _values_in(algorithm, "algorithm", DEPTH)
    return {name: x for name, x in pairs if name.removeprefix("algorithm.") not in OF_THE_SPEED}


def _values_in(value: object, name: str, depth: int) -> Iterator[tuple[str, object]]:
    parts: Parts = {}
    if type(value) in PLAIN or isinstance(value, np.ndarray | np.generic | jax.Array):
        yield name, stored(value)
    elif package_of(value) == "optax":
        yield from _floats_of_optax(value, name, depth)
    elif isinstance(value, tuple | list):
        yield name, f"{len(value)} items"
        parts = dict(enumerate(value))
    elif isinstance(value, Mapping):
        parts = dict(value)
    else:  # the text of an unknown object may differ between two starts
        yield name, type(value).__name__
        if dataclasses.is_dataclass(value):
            settings = [each.name for each in dataclasses.fields(value) if each.compare]
            parts = {setting: getattr(value, setting) for setting in settings}
    for key, part in parts.items() if depth else ():
        yield from _values_in(part, f"{name}.{key}", depth - 1)


def _floats_of_optax(value: object, name: str, depth: int) -> Iterator[tuple[str, float]]:
    """Yields the rates in the closures of an optimizer. All else may follow Optax's version."""
    parts: Parts = {}
    if isinstance(value, float):
        yield name, stored(value)
    elif isinstance(value, tuple | list):
        parts = dict(enumerate(value))
    elif isinstance(value, FunctionType) and value.__module__.startswith("optax"):
        parts = dict(getclosurevars(value).nonlocals)
    for key, part in parts.items() if depth else ():
        yield from _floats_of_optax(part, f"{name}.{key}", depth - 1)


def changes_of_algorithm(
    saved: Mapping[str, Tree], given: Mapping[str, Tree], now: Circumstances, is_finished: bool
) -> list[str]:
    """Returns a phrase such as `algorithm.mu=0.1 (was 0.2)` for each change of the training.

    A setting that only one side has says nothing: another release may have added it.
    """
    phrases = []
    for name in sorted(saved.keys() & given.keys()):
        old, new = saved[name], given[name]
        if old == new:
            continue
        setting = name.rpartition(".")[2]
        # `local_steps` and `local_epochs` are the length of a round, and not of the run.
        is_duration = bool(words_in(name) & OF_A_DURATION) and not setting.startswith("local_")
        is_stretched = is_duration and (now.has_other_length or now.has_other_devices)
        follows_devices = setting in OF_THE_DEVICES and now.has_other_devices
        # A finished run has no step left in which its accountant could apply another budget.
        is_budget = setting in OF_THE_BUDGET and not is_finished
        is_raised = is_budget and (None in (old, new) or new > old)
        if not (is_stretched or follows_devices or is_raised):
            phrases.append(f"{name}={new!r} (was {old!r})")
    return phrases
