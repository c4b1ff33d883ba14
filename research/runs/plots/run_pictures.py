"""Figures that `research train` and `research evaluate` write into a run folder."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from research.base.file_status import exists
from research.data import Dataset


def draw_data(data: Dataset, folder: Path) -> None:
    """Draws the labels of each client into `clients.svg`, if the data is federated."""
    path = folder / "clients.svg"
    clients = getattr(data, "train_clients", None)
    if clients is None or exists(path):
        return
    from research.runs.plots.clients import client_labels

    client_labels(clients, path, data.labels)


def draw_evaluation(result: Mapping[str, Any], folder: Path, log: Callable[[str], None]) -> None:
    """Prints the scores of an ensemble and draws its figures, if `result` is that of an ensemble.

    `log` receives a line with the paths of the figures.
    """
    if "ensemble" not in result:
        return
    from research.runs.plots.ensembles import nll_over_members, print_ensemble, reliability_diagram

    print_ensemble(result)
    figures = {"reliability.svg": reliability_diagram, "nll_over_members.svg": nll_over_members}
    for name, draw in figures.items():
        draw(result, folder / name)
    log(f"figures: {', '.join(str(folder / name) for name in figures)}")
