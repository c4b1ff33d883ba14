"""Synthetic(α, β): generated data of devices with different labeling models and different inputs.

Li, Sahu, Zaheer, Sanjabi, Talwalkar and Smith, "Federated Optimization in Heterogeneous Networks",
2020, arXiv:1812.06127, §5.1, after Shamir, Srebro and Zhang, 2014. For device k, with x in R^60 and
y in {0, ..., 9}:

    u_k ~ N(0, α)        W_k, b_k ~ N(u_k, 1)            y = argmax softmax(W_k x + b_k)
    B_k ~ N(0, β)        v_k ~ N(B_k, 1)                 x ~ N(v_k, Σ),  Σ_jj = j^-1.2

In the paper, α controls how much the devices' models differ, and β how much their inputs differ.
But u_k adds the same number to all logits of an example, so α has no effect on the labels. The
models differ because W_k and b_k are drawn around u_k, with standard deviation 1 for every α. So
the data is not iid for α = 0.

The sizes n_k follow a power law: 50 + exp(N(4, 2)), rounded down. As in the authors' code, α, β and
the 2 are standard deviations.
"""

import hashlib
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from research.base.configuration import NonNegativeFloat, PositiveInt, Seed
from research.base.meanings import TRAINING, declare
from research.data.dataset import Dataset, LabeledArrays, NaturalClients, dataset_of_splits

if TYPE_CHECKING:
    from research.models.specification import Specification

FEATURES, CLASSES = 60, 10
MIN_EXAMPLES = 50
"""Minimum number of examples per device."""
HELD_OUT = 0.2  # fraction of each device's examples


@dataclass(frozen=True)
class SyntheticConfig:
    """Generated examples of the data set Synthetic(α, β)."""

    alpha: NonNegativeFloat = 1.0
    """α: how much the devices' models differ. It has no effect on the labels, as synthetic.py
    explains."""
    beta: NonNegativeFloat = 1.0
    """β: how much the devices' inputs differ."""
    devices: PositiveInt = 30
    """Number of devices, which are the natural clients."""
    batch: PositiveInt = field(default=10, metadata=declare(TRAINING))
    """Global batch size: the number of examples in one step, on all devices together. In federated
    learning, it is the batch size of each client's local steps."""
    seed: Seed = 0
    """Seed of the examples, independent of --run.seed."""

    def specification(self) -> "Specification":
        """Returns the shape and the number of classes, without generating the examples."""
        from research.models.specification import Specification  # imports JAX

        return Specification(shape=(FEATURES,), outputs=CLASSES)

    def load(self) -> Dataset:
        """Returns the examples, ordered by device.

        80 % of them are for training. The others are for both validation and test.
        """
        random = np.random.RandomState(self.seed)
        sizes = random.lognormal(4.0, 2.0, self.devices).astype(np.int64) + MIN_EXAMPLES
        examples = [draw_device(self.alpha, self.beta, int(size), random) for size in sizes]
        held_out = (sizes * HELD_OUT).astype(np.int64)
        digest = hashlib.sha256()
        for inputs, labels in examples:
            digest.update(inputs.tobytes() + labels.tobytes())
        # The examples of a device are independent draws, so the last ones are a random sample.
        devices = [*zip(examples, held_out, strict=True)]
        train = LabeledArrays.joined([LabeledArrays(x[:-n], y[:-n]) for (x, y), n in devices])
        test = LabeledArrays.joined([LabeledArrays(x[-n:], y[-n:]) for (x, y), n in devices])
        owners = [np.repeat(np.arange(self.devices), n) for n in (sizes - held_out, held_out)]
        names = tuple(f"device {number}" for number in range(self.devices))
        return dataset_of_splits(
            f"synthetic({self.alpha:g}, {self.beta:g})",
            [train, test],
            self.specification(),
            digest.hexdigest(),
            clients=NaturalClients(names, owners[0], owners[1], owners[1]),
        )


def draw_device(
    alpha: float, beta: float, size: int, random: np.random.RandomState
) -> tuple[np.ndarray, np.ndarray]:
    """Returns the inputs x, float32 `[size, features]`, and labels y, int32 `[size]`, of a
    device."""
    u, b_mean = random.normal(0.0, alpha), random.normal(0.0, beta)
    weights = random.normal(u, 1.0, (CLASSES, FEATURES))
    bias = random.normal(u, 1.0, CLASSES)
    v = random.normal(b_mean, 1.0, FEATURES)
    deviation = np.arange(1, FEATURES + 1) ** -0.6  # Σ^(1/2)
    x = v + deviation * random.standard_normal((size, FEATURES))
    y = (x @ weights.T + bias).argmax(axis=1)  # the softmax does not change the order
    return x.astype(np.float32), y.astype(np.int32)
