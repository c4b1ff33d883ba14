"""Deep ensembles (Lakshminarayanan et al. 2017): scores over the number of members.

    research reproduce deep_ensembles_2017

Trains 15 MLPs of 3 × 200 units on MNIST, one MLP with as many parameters as all of them together,
and 10 LeNets. They are evaluated on digits, on digits with permuted pixels, and on photographs.
"""

import json
from dataclasses import replace
from typing import Any

from matplotlib.axes import Axes
from matplotlib.ticker import MaxNLocator

from research.algorithms import DeepEnsemble
from research.experiment import (
    Adam,
    CNNConfig,
    Experiment,
    ImagesConfig,
    MLPConfig,
    RunConfig,
)
from research.run_folder.storage.folder import RunFolder
from research.runs.plots.curves import draw_curves
from research.runs.results.evaluate import evaluate
from research.tools.reproduction.reproduce import Measurement, Reproduction, Results, Run

MEMBERS = (5, 10, 15)
ENSEMBLE, LARGE = "15 members", "one network with 15 times the parameters"
LENETS = "10 LeNets"
SCORES = {"nll": "NLL", "error": "error", "brier": "Brier score", "ece": "ECE"}
OOD_DATA = {"permuted": "permuted pixels", "cifar10_5k": "photographs"}


def variants(quick: bool) -> dict[str, Experiment]:
    """Returns the ensembles. The large network is an ensemble of one, so that it has the same
    scores."""

    def experiment(members: int, model: MLPConfig | CNNConfig) -> Experiment:
        return Experiment(
            model=model,
            data=ImagesConfig(name="mnist", batch=100),
            algorithm=DeepEnsemble(members=members),
            optimizer=Adam(learning_rate=1e-3, clip=None),
            run=RunConfig(
                steps=20 if quick else 2750,
                log_every=20 if quick else 100,
                evaluate_batches=2 if quick else 0,
                checkpoint_every=0 if quick else 500,
                tensorboard=False,
            ),
        )

    small, large = (20, 110) if quick else (200, 1154)
    mlps = {
        ENSEMBLE: experiment(15, MLPConfig(widths=(small,) * 3)),
        LARGE: experiment(1, MLPConfig(widths=(large,) * 3)),
    }
    return mlps if quick else mlps | {LENETS: experiment(10, CNNConfig(kind="lenet"))}


def evaluation(run: Run, ood_data: str) -> dict[str, Any]:
    """Returns the ensemble's part of the evaluation of a finished run, with one kind of
    out-of-distribution examples. It is computed once."""
    folder = RunFolder(run.folder / ood_data)
    if not (folder.path / "ensemble.json").exists():
        result = evaluate(
            run.folder,
            lambda e: replace(e, algorithm=replace(e.algorithm, ood_data=ood_data)),  # type: ignore
        )
        folder.path.mkdir(exist_ok=True)
        folder.write("ensemble", result["ensemble"])
    return json.loads((folder.path / "ensemble.json").read_text())


def measure(results: Results) -> list[Measurement]:
    """Returns the scores of the average member, of the first M members, and of the large
    network."""
    rows = []
    ensembles = [evaluation(run, "permuted") for run in results.runs[ENSEMBLE]]
    large = [evaluation(run, "permuted") for run in results.runs[LARGE]]
    lenets = [evaluation(run, "permuted") for run in results.runs.get(LENETS, ())]
    for score, name in SCORES.items():
        unit = {"error": "%", "nll": "nats"}.get(score, "")
        values = {
            "one member (average)": [_average(each)[score] for each in ensembles],
            **{
                f"{count} members": [each["by_members"][count - 1][score] for each in ensembles]
                for count in MEMBERS
            },
            LARGE: [each["by_members"][0][score] for each in large],
            "one LeNet (average)": [_average(each)[score] for each in lenets],
            LENETS: [each["by_members"][-1][score] for each in lenets],
        }
        scale = 100 if unit == "%" else 1
        for who, of_seeds in values.items():
            rows.append(Measurement(f"{name} of {who}", [scale * v for v in of_seeds], unit))
    for ood_data, what in OOD_DATA.items():
        ensembles = [evaluation(run, ood_data) for run in results.runs[ENSEMBLE]]
        large = [evaluation(run, ood_data) for run in results.runs[LARGE]]
        values = {
            "one member (average)": [_average(each)["auroc"] for each in ensembles],
            "5 members": [each["by_members"][4]["auroc"] for each in ensembles],
            "15 members": [each["by_members"][14]["auroc"] for each in ensembles],
            LARGE: [each["by_members"][0]["auroc"] for each in large],
        }
        for who, of_seeds in values.items():
            rows.append(Measurement(f"AUROC of {who}, digits against {what}", of_seeds, ""))
    return rows


def _average(evaluation: dict[str, Any]) -> dict[str, float]:
    return evaluation["combinations"]["average member"]


def draw(axes: Axes, results: Results) -> None:
    """Draws the NLL of the first M members, of the average member, and of the large network."""
    ensembles = [evaluation(run, "permuted") for run in results.runs[ENSEMBLE]]
    large = [evaluation(run, "permuted")["by_members"][0] for run in results.runs[LARGE]]
    members = list(range(1, len(ensembles[0]["by_members"]) + 1))
    ends = [members[0], members[-1]]
    draw_curves(
        axes,
        {
            "the first M members together": [
                (members, [row["nll"] for row in content["by_members"]]) for content in ensembles
            ],
            "one member (average)": [(ends, 2 * [_average(each)["nll"]]) for each in ensembles],
            "one network with as many parameters": [(ends, 2 * [row["nll"]]) for row in large],
        },
    )
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    axes.set_xlabel("members M")
    axes.set_ylabel("test NLL (nats)")
    axes.legend(
        loc="lower left",
        bbox_to_anchor=(0, 1),
        title="thin lines: single seeds",
        alignment="left",
    )


reproduction = Reproduction(
    variants, seeds=(0, 1), measure=measure, draw=draw, other_data=[ImagesConfig("cifar10_5k")]
)
