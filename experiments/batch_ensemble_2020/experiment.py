"""BatchEnsemble (Wen et al. 2020): members of rank one, a single network and a deep ensemble.

    research reproduce batch_ensemble_2020

Trains LeNets on 4,500 images of CIFAR-10: one, four that share their weights up to factors of rank
one, four that share nothing, and four snapshots of one run.
"""

from typing import Any

import jax
from matplotlib.axes import Axes

from research.algorithms import Algorithm, BatchEnsemble, DeepEnsemble, SnapshotEnsemble
from research.experiment import AdamW, CNNConfig, Experiment, ImagesConfig, RunConfig
from research.run_folder.storage.folder import RunFolder
from research.runs.plots.picture import SERIES
from research.runs.preparation.restore import LoadedRun
from research.runs.results.evaluate import evaluate
from research.tools.reproduction.reproduce import Measurement, Reproduction, Results, Run

MEMBERS = 4
ONE, BATCH, DEEP, SNAPSHOTS = "one network", "BatchEnsemble", "deep ensemble", "snapshots"
ENSEMBLES: dict[str, Algorithm] = {
    ONE: DeepEnsemble(members=1),
    BATCH: BatchEnsemble(members=MEMBERS),
    DEEP: DeepEnsemble(members=MEMBERS),
    SNAPSHOTS: SnapshotEnsemble(members=MEMBERS),
}
SCORES = {"error": ("error", "%"), "nll": ("NLL", "nats"), "ece": ("ECE", "")}


def variants(quick: bool) -> dict[str, Experiment]:
    """Returns the ensembles. Every member sees 64 images in a step, as many as the one network."""
    return {
        name: Experiment(
            model=CNNConfig(kind="lenet"),
            data=ImagesConfig(name="cifar10_5k", batch=64),
            algorithm=algorithm,
            optimizer=AdamW(learning_rate=2e-3, warmup_steps=20, weight_decay=1e-2, clip=None),
            run=RunConfig(
                steps=12 if quick else 300,
                log_every=12 if quick else 50,
                evaluate_batches=2 if quick else 0,
                checkpoint_every=0,
                tensorboard=False,
            ),
        )
        for name, algorithm in ENSEMBLES.items()
    }


def evaluation(run: Run) -> dict[str, Any]:
    """Returns the ensemble's part of the evaluation of a finished run. It is computed once."""
    folder = RunFolder(run.folder)
    if not (run.folder / "evaluation.json").exists():
        evaluate(run.folder)
    return folder.read("evaluation")["ensemble"]


def num_parameters(run: Run) -> int:
    """Returns the number of parameters of all members together."""
    state = LoadedRun(RunFolder(run.folder)).engine.abstract_state
    return sum(leaf.size for leaf in jax.tree.leaves(state.parameters))


def measure(results: Results) -> list[Measurement]:
    """Returns the scores of all members together and of one, and the number of parameters."""
    rows = []
    for score, (name, unit) in SCORES.items():
        scale = 100 if unit == "%" else 1

        def scores(runs: Any, row: str, score: str = score, scale: int = scale) -> list[float]:
            return [scale * evaluation(run)["combinations"][row][score] for run in runs]

        for variant, runs in results.runs.items():
            rows.append(Measurement(f"{name} of {variant}", scores(runs, "mean"), unit))
            if variant != ONE:
                label = f"{name} of one member of {variant} (average)"
                rows.append(Measurement(label, scores(runs, "average member"), unit))
    one = num_parameters(results.runs[ONE][0])
    for variant in (BATCH, DEEP):
        share = num_parameters(results.runs[variant][0]) / one
        rows.append(Measurement(f"parameters of {variant}, relative to {ONE}", share, ""))
    for variant in (BATCH, DEEP, SNAPSHOTS):
        shares = [100 * evaluation(run)["disagreement"] for run in results.runs[variant]]
        rows.append(Measurement(f"disagreement of members of {variant}", shares, "%"))
    return rows


def draw(axes: Axes, results: Results) -> None:
    """Draws error and NLL for every seed: of the average member, and of all members together."""
    for color, (variant, runs) in zip(SERIES, results.runs.items(), strict=False):
        for number, run in enumerate(runs):
            table = evaluation(run)["combinations"]
            (x, y), (member_x, member_y) = (
                (100 * table[row]["error"], table[row]["nll"]) for row in ("mean", "average member")
            )
            axes.plot([member_x, x], [member_y, y], color=color, linewidth=0.9)
            axes.plot(member_x, member_y, "o", color=color, markerfacecolor="white", markersize=5)
            axes.plot(x, y, "o", color=color, markersize=5, label=None if number else variant)
    axes.set_xlabel("test error (%): open dot, one member; full dot, all together")
    axes.set_ylabel("test NLL (nats)")
    axes.legend()


reproduction = Reproduction(variants, seeds=(0, 1), measure=measure, draw=draw)
