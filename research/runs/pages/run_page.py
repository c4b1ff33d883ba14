"""The sections of a run's page that describe its experiment.

They show the settings that differ from their defaults, as options of the command line, and the
clients with their labels. `record_step` writes `step.json`: what a step computes and sends.
"""

import base64
import os
from collections.abc import Iterator
from dataclasses import MISSING, fields, is_dataclass
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from research.algorithms import Training
from research.base.configuration import (
    choices_of,
    common_settings,
    default_of,
    field_types,
    option_name,
    value_text,
)
from research.base.file_status import is_file
from research.base.formats import Json
from research.cost.inspect_program import Step, formula_flops, placed_parameters
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import errors_as_warnings
from research.models.wrapping.building import ShardedModel
from research.models.wrapping.lora import AdaptedModel
from research.parallel.compiling.collectives import collectives
from research.run_folder.pages.html_page import content_of
from research.run_folder.pages.run_page import LivePage, folder_content, read_text, write_page
from research.run_folder.storage.disk_errors import matching
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import read_json, read_lines
from research.run_folder.storage.logs.metrics import Curves, Record, read
from research.runs.pages.index_page import write_index
from research.runs.storage.guarantee import privacy_warning, spent_on_votes
from research.runs.storage.parent import Parent
from research.runs.storage.table import total_parts, with_totals

LEFT_OUT = ("--run.directory", "--data.schema-text")
"""Options that say nothing about what a run computes, or that a file of the run shows."""


class ChangedOption(NamedTuple):
    """An option whose value is not the default."""

    option: str
    value: str
    default: str


def changed_options(experiment: Experiment, base: Experiment | None = None) -> list[ChangedOption]:
    """Returns the options with which `research train` gets to `experiment`, from `base` (None: the
    defaults)."""
    changed = _changes(experiment, base or Experiment(), "--")
    return [each for each in changed if each.option not in LEFT_OUT]


def _changes(section: Any, before: Any, prefix: str) -> Iterator[ChangedOption]:
    """Yields the changes of a record. `before` is the record that it replaces."""
    shared, hints = common_settings(type(section), before), field_types(type(section))
    for field in fields(section):
        value, option = getattr(section, field.name), prefix + field.name.replace("_", "-")
        default = shared[field.name] if field.name in shared else default_of(field)
        if not is_dataclass(value):
            if value != default:
                yield ChangedOption(option, value_text(value), _default_text(default))
            continue
        if type(value) is not type(default) and choices_of(hints[field.name]):
            yield ChangedOption(option, option_name(value), _default_text(default))
        yield from _changes(value, default, f"{option}.")


def _default_text(default: Any) -> str:
    if default is MISSING:
        return ""
    return option_name(default) if is_dataclass(default) else value_text(default)


PICTURES = ("placement", "timeline")
"""Names of the PNG files that show the mesh."""


def write_run_page(folder: RunFolder, curves: Curves | None = None, state: str = "") -> None:
    """Writes the page of a run.

    Its curves and its state are read from the folder if they are not given.
    """
    curves = Curves(read(folder.metrics)) if curves is None else curves
    write_page(folder, page_content(folder, curves, state) | {"options": options_of(folder)})


def page_content(folder: RunFolder, curves: Curves, state: str = "") -> Json:
    """Returns what the page of a run shows. It comes only from files that can be published."""
    if folder.is_of_own_loop:
        return folder_content(folder, curves.arrays(), curves.last, state)
    path = folder.path
    step_content = folder.read("step", missing_ok=True)
    columns = with_totals(curves.arrays(), total_parts(step_content))
    votes = spent_on_votes(folder)
    columns |= {name: np.full(len(columns["step"]), votes[name]) for name in votes}
    origin = Parent.read(path)
    has_page = origin.run and os.path.isfile(f"{origin.run}/index.html")
    link = has_page and os.path.relpath(f"{origin.run}/index.html", path)
    return folder_content(folder, columns, curves.last, state) | {
        "parent": {"run": origin.run, "step": origin.step, "takes": origin.takes, "link": link},
        "unit": read_json(path / "data.json").get("unit", "examples"),
        "last": {**curves.last, **votes},
        "privacy_warning": privacy_warning(path) if "epsilon" in columns else "",
        "step_content": step_content,
        "clients": clients_content(read_json(path / "clients.json")),
        "sites": read_json(path / "sites.json"),
        "evaluation": read_json(path / "evaluation.json"),
        "new_files": [read_json(file) for file in sorted(matching(path, "evaluation-*.json"))],
        "generations": read_lines(path / "generations.jsonl"),
        "sample": read_text(path / "sample.txt"),
        "pictures": {
            name: base64.b64encode(file.read_bytes()).decode()
            for name in PICTURES
            if is_file(file := path / f"{name}.png")
        },
    }


def options_of(folder: RunFolder) -> list[dict[str, str]]:
    """Returns the changed options of a run. Those of a run with the user's own parts come from its
    old page, because its settings cannot be read without running code from its folder."""
    try:
        return _options(Experiment.from_json(folder.read("config")))
    except UserError:
        return content_of(folder.path / "index.html").get("options", [])


def _options(experiment: Experiment) -> list[dict[str, str]]:
    return [option._asdict() for option in changed_options(experiment)]


class RunPage(LivePage):
    """The live page of an experiment, with its options and the pictures of its mesh."""

    def __init__(
        self,
        folder: RunFolder,
        records: list[Record],
        experiment: Experiment,
        training: Training | None = None,
    ):
        """`records` are those that the run has logged before it was resumed."""
        self._undrawn: Training | None = None
        self._options: list[dict[str, str]] = []
        with errors_as_warnings("the page of this run was not written"):
            self._options = _options(experiment)
        super().__init__(folder, records, experiment.run.steps)
        self._undrawn = training  # pictures take a second, for which no first step should wait

    def _write(self, state: str) -> None:
        training = self._undrawn
        if training is not None and not self._folder.loss():
            self._undrawn = None
            with errors_as_warnings("the pictures of the mesh were not drawn"):
                _draw_mesh(self._folder.path, training.engine, dict(training.setup.mesh.shape))
        super()._write(state)

    def _content(self, state: str) -> Json:
        return page_content(self._folder, self._curves, state) | {"options": self._options}

    def _write_index(self, root: Path, state: str) -> None:
        write_index(root, {self._folder.path: state})


def clients_content(clients: dict[str, Any]) -> dict[str, Any]:
    """Returns the training examples of up to MAX_ROWS clients by label.

    `clients` is the content of `clients.json`, which may be empty.
    """
    train = clients.get("train", {})
    if not train.get("sizes"):
        return {}
    from research.runs.plots.clients import MAX_ROWS, group_rare_labels, sample_clients

    count = len(train["sizes"])
    shown = np.arange(count) if count <= MAX_ROWS else sample_clients(train, MAX_ROWS)
    names = clients.get("labels", ())  # runs of version 0.2.0 have no names
    histogram, labels = group_rare_labels(np.array(train["histogram"]), names)
    return {
        "count": count,
        "heterogeneity": train["heterogeneity"],
        "names": [train["names"][client] for client in shown],
        "labels": labels,
        "histogram": histogram[shown].tolist(),  # [client, label]
    }


def record_step(folder: RunFolder, training: Training, mesh: jax.sharding.Mesh, first: int) -> None:
    """Writes `step.json`: the size of the model, and the units, FLOPs and bytes of a step.

    `first` is the step from which the run continues. The units and bytes of earlier steps are
    kept, because the run may have had another batch or mesh.
    """
    previous = folder.read("step", missing_ok=True) if first else {}
    of_steps = {
        step: collectives(training.program_text(step), mesh.shape) if mesh.size > 1 else []
        for step, _ in training.layouts.after(first)
    }
    messages: dict[tuple[Any, ...], dict[str, Any]] = {}
    for found in of_steps[first]:
        is_certain = found.is_certain and not found.branches
        message = messages.setdefault(
            (found.kind, found.axes, is_certain),
            {
                "kind": found.kind,
                "axes": list(found.axes),
                "in_every_step": is_certain,
                "calls": 0,
                "bytes": 0,
            },
        )
        message["calls"] += found.calls
        message["bytes"] += round(found.total)
    sent = [
        {"from": step, "bytes": sum(round(c.total) for c in own if c.is_certain and not c.branches)}
        for step, own in of_steps.items()
    ]
    earlier = [part for part in previous.get("bytes_per_step", []) if part["from"] < first]
    units = total_parts(previous).get(training.data.unit, [])
    content = {
        "unit": training.data.unit,
        "units_per_step": training.units_per_step,
        "units_from": [*(u for u in units if u[0] < first), *training.units.after(first)],
        "mesh": dict(mesh.shape),
        "device": mesh.devices.flat[0].device_kind,
        "messages": sorted(messages.values(), key=lambda message: -message["bytes"]),
        "bytes_per_step": [*earlier, *sent],
    }
    content["parameters"] = training.engine.single.built.structure.num_parameters
    with errors_as_warnings("the FLOPs of this run were not counted"):
        flops = _flops_per_unit(training)
        # The steps of a version that counted none have had the same model.
        past = previous.get("flops_from") or [(step, round(n * flops)) for step, n in units]
        future = [(step, round(n * flops)) for step, n in training.units.after(first)]
        content["flops_from"] = [*(part for part in past if part[0] < first), *future]
    folder.write("step", content)
    for name in PICTURES:  # of the mesh before a resume
        (folder.path / f"{name}.png").unlink(missing_ok=True)


def _flops_per_unit(training: Training) -> float:
    """Returns the FLOPs of the gradient for a token or an example. They are those of the model as
    it is written, so they are the same on every mesh, and with remat."""
    setup = training.setup
    single = training.engine.single
    model = setup.model
    while isinstance(model, AdaptedModel | ShardedModel):
        model = model.model
    if flops := formula_flops(Step.of(training.engine, model, setup.batch_size, setup.pipeline)):
        return flops
    trace = single.built.trace(True)
    context = single.built.specification.shape[0] if training.data.unit == "tokens" else 1
    return trace.work().flops / (len(trace.inputs.batch["keys"]) * context)


def _draw_mesh(path: Path, engine: Any, mesh: dict[str, int]) -> None:
    """Draws the placement, if devices hold only parts of a model, and the timeline of stages."""
    placed = [*placed_parameters(engine.state_on_devices.parameters, mesh, 3)]
    axes = {axis for each in placed for entry in each.split for axis in entry.split("×")}
    is_split = any(size > 1 for axis, size in mesh.items() if axis in axes - {"replica"})
    stages = engine.single.passes.stages
    if not (is_split or stages):
        return  # without the import of matplotlib
    from research.runs.plots.placement import model_placement
    from research.runs.plots.timeline import timeline

    pictures = is_split and model_placement([(mesh, placed)]), stages and timeline(stages.schedule)
    for name, picture in zip(PICTURES, pictures, strict=True):
        if picture:
            (path / f"{name}.png").write_bytes(picture.small_png())
