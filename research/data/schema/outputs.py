"""Decodes the outputs of a model by a schema: into probabilities, or into values in their units."""

from types import ModuleType
from typing import Any

import numpy as np

from research.data.schema.parts import Classes, Labels, Targets, Values


def decoded(
    outputs: Any, targets: Targets | None, are_logits: bool = False, xp: ModuleType = np
) -> dict[str, Any]:
    """Returns `probabilities` `[records, classes or labels]`, or `values` `[records, columns]`.

    Outputs that do not fit the `targets` stay as they are, under `outputs`. `are_logits` says that
    numbers were trained as probabilities. `xp` is numpy or jax.numpy.
    """
    if targets is None or getattr(outputs, "ndim", 0) not in (1, 2):
        return {"outputs": outputs}
    rows = (outputs[:, None] if outputs.ndim == 1 else outputs).astype(float)
    width = rows.shape[1]
    if isinstance(targets, Classes):
        classes = len(targets.names or ())
        if width == 1 and classes == 2:  # the logit of the second class
            rows = xp.concatenate([xp.zeros_like(rows), rows], axis=1)
        if rows.shape[1] >= classes:
            exponentials = xp.exp(rows[:, :classes] - rows[:, :classes].max(1, keepdims=True))
            return {"probabilities": exponentials / exponentials.sum(1, keepdims=True)}
    elif isinstance(targets, Labels) and width == len(targets.names):
        return {"probabilities": xp.exp(-xp.logaddexp(0.0, -rows))}
    elif isinstance(targets, Values) and width == len(targets.columns):
        rows = xp.exp(-xp.logaddexp(0.0, -rows)) if are_logits else rows
        return {"values": in_units(rows, targets, xp)}
    return {"outputs": outputs}


def in_units(scaled: Any, targets: Values, xp: ModuleType = np) -> Any:
    """Returns `scaled` values `[records, columns]` in the units of their columns."""
    means = xp.array([column.mean for column in targets.columns])
    return scaled * xp.array([column.deviation for column in targets.columns]) + means


def uncertainty(members: list[dict[str, Any]], targets: Any, xp: ModuleType = np) -> dict[str, Any]:
    """Returns how unsure an ensemble is, from the `decoded` outputs of its members.

    For classes, `entropy` `[records]` is that of the mean probabilities, in nats. `disagreement` is
    the part of it that comes from differences between members (the mutual information). For values
    and labels, `deviation` `[records, columns]` is the standard deviation over members.
    """
    [name] = members[0]
    if name == "outputs":
        return {}
    stacked = xp.stack([member[name] for member in members])  # [members, records, columns]
    if not isinstance(targets, Classes):
        return {"deviation": stacked.std(0)}

    def entropy(probabilities: Any) -> Any:
        return -(probabilities * xp.log(xp.maximum(probabilities, 1e-30))).sum(-1)

    total = entropy(stacked.mean(0))
    return {"entropy": total, "disagreement": xp.maximum(total - entropy(stacked).mean(0), 0.0)}
