"""Gives a run with differential privacy a schema that no single record decides.

What the user has not stated is estimated with noise, once, and then stated in config.json. The
account of the run includes that release.
"""

from dataclasses import replace
from typing import Any

from research.data.object_stores import local_data
from research.data.schema.private import Noise
from research.data.schema.stated import stated_schema, with_schema, with_split_by_record
from research.experiment import Experiment
from research.privacy.keys import RunSecret, derive

SHARE_OF_EPSILON = 0.3
"""Share of ε that the estimates would cost alone. Composed with the steps of training, they raise
the noise of these by about 5 %."""


def with_private_schema(experiment: Experiment, secret: RunSecret) -> Experiment:
    """Returns `experiment` with a stated schema, if it protects each example of a user's files."""
    algorithm: Any = experiment.algorithm
    data = experiment.data
    if getattr(algorithm, "protects_examples", False):  # of clients, who cannot estimate together
        return replace(experiment, data=with_split_by_record(data))
    if not algorithm.estimates_schema or not hasattr(data, "private_schema"):
        return experiment
    stated = stated_schema(data)
    if stated.legacy or stated.split == "record":  # an earlier start of the run has made it
        return experiment
    from dp_accounting import get_sigma_gaussian

    multiplier = get_sigma_gaussian(SHARE_OF_EPSILON * algorithm.epsilon, algorithm.delta)
    seed = secret.labels if algorithm.seed is None else algorithm.seed.to_bytes(32, "little")
    noise = Noise(derive(seed, b"schema"), float(f"{multiplier:.4g}"))
    local: Any = replace(data, path=local_data(data.path))  # type: ignore[type-var, attr-defined]
    return replace(experiment, data=with_schema(data, local.private_schema(noise)))
