"""Starts workers that train the same transformer: our side and PyTorch's."""

import importlib.util
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from harness.workers import Worker
from research.experiment import Experiment

UPDATES = 3
"""Number of updates after which the losses of both sides are compared."""


def reigen(
    name: str, experiment: Experiment, cpus: Sequence[int], environment: dict[str, str]
) -> Worker:
    """Starts a worker that trains `experiment` with our code."""
    settings = {"experiment": experiment.to_json()}
    return Worker(name, "harness.reigen_worker", [json.dumps(settings)], cpus, environment)


def pytorch(
    name: str,
    experiment: Experiment,
    vocabulary: int,
    cpus: Sequence[int],
    *,
    compiled: bool = False,
    fused: bool = False,
    keep_memory: bool = False,
    group: dict[str, Any] | None = None,
) -> Worker:
    """Starts a worker that trains the model of `experiment` with PyTorch.

    vocabulary     number of rows in the embedding table
    compiled       uses `torch.compile`
    fused          uses a single kernel for AdamW
    keep_memory    lets malloc keep freed memory, as our side does
    group          makes it one of several processes, with these settings of `torch_rank`
    """
    model, optimizer = experiment.model, experiment.optimizer
    settings: dict[str, Any] = {
        "sizes": {
            "layers": model.layers,
            "width": model.width,
            "heads": model.heads,
            "context": experiment.data.context,
            "vocabulary": vocabulary,
            "exact_gelu": model.activation == "gelu_exact",
            "epsilon": model.epsilon,
        },
        "beta1": optimizer.beta1,
        "beta2": optimizer.beta2,
        "weight_decay": optimizer.weight_decay,
        "clip": optimizer.clip,
        "dtype": model.dtype,
        "threads": len(cpus),
        "compile": compiled,
        "fused": fused,
        "keep_memory": keep_memory,
    }
    environment = {"TORCHINDUCTOR_COMPILE_THREADS": "1"}
    if group is not None:
        settings, environment = settings | group, environment | {"GLOO_SOCKET_IFNAME": "lo"}
    module = "harness.torch_worker" if group is None else "harness.torch_rank"
    return Worker(name, module, [json.dumps(settings)], cpus, environment)


def require_torch(alternative: str) -> None:
    """Raises SystemExit if PyTorch is missing. `alternative` is an option that does not need it."""
    if importlib.util.find_spec("torch") is None:
        raise SystemExit(
            f"PyTorch is not installed: run `make setup EXTRA=torch`, or {alternative}"
        )


def check_parity(
    ours: list[float], theirs: list[float], name: str, first: float, last: float
) -> dict[str, float]:
    """Returns the differences of the initial losses, and of the losses after `UPDATES` updates.

    Raises SystemExit if they are larger than `first` and `last`.
    """
    differences = [abs(a - b) for a, b in zip(ours, theirs, strict=True)]
    if not (differences[0] <= first and differences[-1] <= last):  # also for NaN
        raise SystemExit(
            f"{name} computes a different model: its losses are {theirs}, and ours {ours}; the "
            f"first may differ by {first:g}, and the last by {last:g}"
        )
    return {"initial": differences[0], f"after_{UPDATES}_updates": differences[-1]}


def table_rows(weights: Path) -> int:
    """Returns the number of rows of the embedding table in the file of `reigen_worker`."""
    import numpy as np

    with np.load(weights) as arrays:
        return arrays["parameters.embedding"].shape[0]
