"""Shows several inspections side by side, each named by the settings in which it differs."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from humanize import naturalsize
from rich.console import Group
from rich.table import Table
from rich.text import Text

from research.base.plain_text import listed, printable
from research.cost.advice import limit_of, parts_of_time
from research.cost.inspect_program import Inspection
from research.errors import UserError
from research.hosts.system.hardware import hardware_of
from research.runs.plots.console import Answer, Fold, as_html, time_text
from research.runs.plots.picture import Picture
from research.runs.plots.placement import ModelOnMesh, model_placement

MAX_DIFFERENCES = 4
"""Number of settings in a name."""
SIZES = ("parameters", "optimizer", "activations", "memory", "sent")


class Compared(NamedTuple):
    """One step of a comparison."""

    mesh: str
    settings: Mapping[str, str]
    result: Inspection | UserError


class MeshComparison:
    """Inspections of several meshes or settings. `comparison[0]` is the first one."""

    def __init__(self, steps: Sequence[Compared]):
        self._steps = steps
        self._names = _names(steps)

    def __getitem__(self, number: int) -> Inspection:
        if isinstance(result := self._steps[number].result, UserError):
            raise result
        return result

    @property
    def table(self) -> Any:
        """A frame of pandas with a row for each step: bytes on one device, and seconds."""
        import pandas

        rows = [
            {"name": name, "mesh": step.mesh} | _figures(step.result)
            for name, step in zip(self._names, self._steps, strict=True)
        ]
        return pandas.DataFrame(rows, columns=["name", "mesh", *SIZES, "seconds", "reason"])

    @property
    def picture(self) -> Picture | None:
        """The placements side by side, if any step compiles. `picture.save(path)` writes them."""
        models = self._models()
        return model_placement(models) if models else None

    def _inspections(self) -> dict[str, Inspection]:
        results = zip(self._names, (step.result for step in self._steps), strict=True)
        return {name: result for name, result in results if isinstance(result, Inspection)}

    def _models(self) -> list[ModelOnMesh]:
        return [ModelOnMesh(x.mesh, x.placed, name) for name, x in self._inspections().items()]

    def _answer(self) -> Answer:
        inspections = self._inspections()
        fitting = {name: x for name, x in inspections.items() if not _lack(x)}
        times = {name: x.time.total for name, x in fitting.items() if x.time}
        sentences = {}
        if inspections and not fitting:
            sentences["fits"] = "none of these steps: `comparison[0]` suggests a change"
        if times:
            best = min(times, key=times.__getitem__)
            first = next(iter(times))
            sentences["fastest"] = f"{best}: about {time_text(times[best])}, by an estimate"
            if best != first:
                gain = 1 - times[best] / times[first]
                sentences["fastest"] += f", which is {gain:.0%} less than with {first}"
        if inspections:
            smallest = min(inspections, key=lambda name: inspections[name].memory.total)
            size = naturalsize(inspections[smallest].memory.total)
            sentences["smallest"] = f"{smallest}: {size} on a device"
        return Answer(sentences)

    def _side_by_side(self) -> Table:
        columns = {name: _cells(x) for name, x in self._inspections().items()}
        table = Table("per device", *columns)
        for row in dict.fromkeys(row for cells in columns.values() for row in cells):
            table.add_row(row, *(cells.get(row, "-") for cells in columns.values()))
        return table

    def __repr__(self) -> str:
        table = printable(self.table.to_string(index=False))
        return f"{self._answer()}\n{table}".lstrip("\n")

    def _repr_html_(self) -> str:
        parts: list[Any] = [self._answer()]
        if models := self._models():
            parts.append(self._side_by_side())
        for name, step in zip(self._names, self._steps, strict=True):
            if reason := _figures(step.result)["reason"]:
                parts.append(Text(f"{name}: {reason}", style="yellow"))
        if models:  # separate pictures move below each other in a narrow window
            pictures: Any = (model_placement([model]) for model in models)
            parts.append(Fold("Sharding of the parameters", Group(*pictures)))
        return as_html(Group(*parts))


def _names(steps: Sequence[Compared]) -> list[str]:
    """Returns a different name for each step: its mesh and its settings, as far as they differ."""
    paths = _differing([step.settings for step in steps if step.settings])
    ends = Counter(_end_of(path) for path in paths)
    has_one_mesh = len({step.mesh for step in steps}) == 1
    names = []
    for step in steps:
        parts = [] if has_one_mesh and paths else [step.mesh]
        for path in (path for path in paths if path in step.settings):
            name = _end_of(path) if ends[_end_of(path)] == 1 else path
            parts.append(f"{name}={step.settings[path]}")
        names.append(listed(parts, MAX_DIFFERENCES) or "default")
    repeated = {name for name, count in Counter(names).items() if count > 1}
    return [f"[{n}] {name}" if name in repeated else name for n, name in enumerate(names)]


def _differing(settings: Sequence[Mapping[str, str]]) -> list[str]:
    """Returns the paths whose values differ. Of two kinds of models, only the kind counts."""
    paths: list[str] = []
    for path in dict.fromkeys(path for texts in settings for path in texts):
        is_ignored = path.partition(".")[0] in ("", "mesh", "run")
        is_named = path.startswith(tuple(f"{outer}." for outer in paths))
        # A step may lack a setting, but a missing entry of a dict, such as a rule, is a difference.
        values = {texts.get(path) for texts in settings if path in texts or "[" in path}
        if not is_ignored and not is_named and len(values) > 1:
            paths.append(path)
    return paths


def _end_of(path: str) -> str:
    """Returns `rules['up.kernel']` for `sharding.rules['up.kernel']`."""
    fields, bracket, key = path.partition("[")
    return fields.rpartition(".")[2] + bracket + key


def _lack(inspection: Inspection) -> str:
    """Returns why a step does not fit, or an empty text."""
    gpu = hardware_of(inspection.device)
    if gpu and inspection.memory.total > gpu.usable_memory:
        return f"does not fit: {naturalsize(gpu.usable_memory)} of a device are usable"
    return ""


def _figures(result: Inspection | UserError) -> dict[str, Any]:
    if isinstance(result, UserError):
        return {"reason": str(result)}
    return vars(result.memory) | {
        "memory": result.memory.total,
        "sent": sum(row.wire for row in result.traffic),
        "seconds": result.time and result.time.total,
        "reason": _lack(result),
    }


def _cells(inspection: Inspection) -> dict[str, str]:
    cells = {}
    if inspection.time is not None:
        cells["fits"] = "no" if _lack(inspection) else "yes"
        cells["estimated step"] = time_text(inspection.time.total)
        cells["limited by"] = limit_of(parts_of_time(inspection)).name
    figures = _figures(inspection)
    return cells | {name: naturalsize(figures[name]) for name in SIZES}
