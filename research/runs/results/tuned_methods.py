"""Finds the methods among groups of runs, and the best values of the settings that were tuned."""

import json
import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from research.errors import UserError
from research.hosts.group.log import inform
from research.runs.results.run_groups import (
    RunGroup,
    apart_from,
    describe,
    differences,
    mean_cost,
    shared_criterion,
)
from research.runs.storage.table import SEED


class Tuned(NamedTuple):
    """A method with one size of the model, and the grid of settings that it has tried."""

    best: RunGroup
    tried: list[RunGroup]
    settings: Sequence[str]

    def values(self, setting: str) -> set[float]:
        """Returns the numbers that it has tried for a `setting`."""
        values = (group.settings[setting] for group in self.tried if setting in group.settings)
        return {value for value in values if type(value) in (int, float)}

    @property
    def edges(self) -> dict[str, str]:
        """The settings whose best value is the `lowest` or the `highest` one."""
        edges = {}
        for setting in self.settings:
            values = self.values(setting)
            ends = {min(values): "lowest", max(values): "highest"} if len(values) > 1 else {}
            if ends and (value := self.best.settings.get(setting)) and value in ends:
                edges[setting] = ends[value]  # 0 is a limit, and no edge
        return edges


def tuned_methods(settings: Sequence[str], groups: Sequence[RunGroup]) -> list[Tuned]:
    """Returns each method with the values of `settings` that have the best mean `shared_criterion`.
    Warns of each value at the edge of its grid."""
    criterion = shared_criterion(groups)
    if settings and not any(group.values(criterion.name) for group in groups):
        raise UserError(
            f"no run has a {criterion.name} by which --best could choose: leave --best out, wait "
            "for an evaluation, or name the metric of your own loop as `keep_best`"
        )

    def rank(group: RunGroup) -> tuple[bool, float]:  # one lucky seed must not hide diverged ones
        is_broken = any(run["state"] in ("failed", "diverged") for run in group.runs)
        return is_broken, mean_cost(group, criterion)

    names, grids = apart_from(settings, groups), defaultdict(list)
    stored = [json.dumps(group.settings, sort_keys=True) for group in groups]
    # Runs do not store the numbers inside a function, so only names tell such methods apart.
    has_twins = any(re.search("<locals>|<lambda>", t) for t, n in Counter(stored).items() if n > 1)
    for group in groups:
        name = without_values(group.name, group) if has_twins else ""
        grids[describe(group, names), name].append(group)
    methods = [Tuned(min(tried, key=rank), tried, settings) for tried in grids.values()]
    for method in methods:
        for setting, end in method.edges.items():
            inform(
                f"{method.best.name}: its best {setting} is the {end} one tried: widen the sweep"
            )
    return methods


def at_best(settings: Sequence[str], groups: Sequence[RunGroup]) -> list[RunGroup]:
    """Returns the best group of each of the `tuned_methods`, or all groups without `settings`."""
    if not settings:
        return [*groups]
    methods = tuned_methods(settings, groups)
    names = method_names([method.tried for method in methods])
    return [replace(each.best, method=name) for each, name in zip(methods, names, strict=True)]


def without_values(name: str, group: RunGroup) -> str:
    """Returns `diloco` for `diloco,learning-rate-0.1`, the `name` that a sweep gives a `group`."""
    words = [re.escape(n.rpartition(".")[-1].replace("_", "-")) for n in (*group.settings, SEED)]
    return re.sub(rf"(^|,)([\w-]+\.)*({'|'.join(words)})-[\d.][^,]*", "", name).strip(",")


def method_names(methods: Sequence[Sequence[RunGroup]]) -> list[str]:
    """Returns the words that the names of each method's groups share, such as `DiLoCo` for
    `DiLoCo-0.4,0.01` and `DiLoCo-0.8,0.03`. Without any, its settings are its name."""
    every = [group for groups in methods for group in groups]
    kinds = [
        name
        for name in differences(every)
        if any(isinstance(group.settings.get(name), str) for group in every)
    ]
    names = []
    for groups in methods:
        texts = [
            group.label or without_values(str(run["name"]), group)
            for group in groups
            for run in group.runs
        ]
        # Each word keeps the separator before it. A number such as 1e-05 is one word.
        words = [re.findall(r"[-_,/= ]*(?:[\d.]+e-\d+|[^-_,/= ]+)", text) for text in texts]
        shared = [word for word in words[0] if all(word in others for others in words)]
        name = texts[0] if len({*texts}) == 1 else "".join(shared).strip("-_,/= ")
        algorithm = str(groups[0].settings.get("algorithm", groups[0].name)).rpartition(":")[2]
        name = re.sub(r"[-_,/ ]*\bseed$", "", name)
        names.append(name or describe(groups[0], kinds) or algorithm)
    return names
