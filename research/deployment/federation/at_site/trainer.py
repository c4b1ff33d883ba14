"""A site whose local steps are the owner's own program, for example in PyTorch or scikit-learn.

The program is a function `train(parameters, round)`. It gets the server's parameters as NumPy
arrays by name, and a `Round`. It returns three things:

    parameters after the local steps, with the same names and shapes
    number of examples in these steps, each counted as often as it was used
    means over them: {"loss": ..., "accuracy": ...}

The site sends the change of the parameters, after the same clipping or secure sum as all others.
Evaluations use the model of the experiment.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields, replace
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.algorithms import FedAvg
from research.algorithms.federated.engine.method import (
    Client,
    ClientUpdate,
    LocalResult,
    difference,
)
from research.algorithms.federated.engine.round import ClientResults, FederatedState
from research.base import Tree
from research.base.configuration import option_name
from research.deployment.federation.at_site.site_model import SiteModel
from research.deployment.federation.deployable import federated
from research.deployment.federation.messages import to_arrays, to_tree
from research.deployment.federation.server_setup import results_of_site
from research.errors import UserError
from research.experiment import Experiment
from research.losses import Totals
from research.methods.state import Batch


class Round(NamedTuple):
    """Inputs of a trainer in a round, besides the server's parameters."""

    number: int
    """Number of the round, from 1."""
    learning_rate: float
    """Learning rate of the local steps in this round."""
    batches: list[dict[str, np.ndarray]]
    """A batch for each local step, with `inputs` [examples, ...] and `targets` [examples]. They are
    those with which the site would train without a trainer."""


Trainer = Callable[
    [dict[str, np.ndarray], Round], tuple[Mapping[str, Any], int, Mapping[str, float]]
]


def check_trainer(experiment: Experiment) -> None:
    """Raises UserError if a client of this experiment does more than to change the parameters."""
    algorithm = federated(experiment)
    name = f"--algorithm {option_name(algorithm)}"
    if isinstance(algorithm, FedAvg) and algorithm.client_momentum:
        name = f"--algorithm.client-momentum {algorithm.client_momentum}"
    elif type(algorithm) is FedAvg:
        return
    raise UserError(
        f"--trainer only changes parameters, and clients with {name} do more than that: leave out "
        "--trainer, or prepare a federation with --algorithm fedavg"
    )


@dataclass(frozen=True)
class TrainedFedAvg(FedAvg):
    """FedAvg after the local steps: the state of a client has their results."""

    def client_update(self, client: Client) -> ClientUpdate:
        """Returns the update w - w_k."""
        if not client.state:  # only shapes are needed
            return super().client_update(client)
        parameters, totals = client.state
        metrics = client.zero_metrics(client.parameters)._replace(totals=totals)
        result = LocalResult(parameters, client.buffers, metrics)
        return ClientUpdate(result, difference(client.parameters, parameters), state=client.state)


class TrainerModel(SiteModel):
    """The site's client, which trains by a `Trainer`."""

    def __init__(self, trainer: Trainer, experiment: Experiment, *others: Any):
        """`others` are the arguments of `SiteModel`."""
        algorithm: Any = federated(experiment)
        settings = {field.name: getattr(algorithm, field.name) for field in fields(algorithm)}
        super().__init__(replace(experiment, algorithm=TrainedFedAvg(**settings)), *others)
        self._trainer = trainer
        with jax.set_mesh(self.mesh):
            sums = results_of_site(self._training, self._number).sums
        self._metrics = sums.metrics.totals.metrics
        if jax.tree.leaves((sums.buffers, sums.metrics.extras)):
            raise UserError(
                "--trainer returns only parameters, a loss and metrics, and this model also keeps "
                "statistics of its batches: leave out --trainer, or use another --model"
            )

    def _local_steps(
        self, state: FederatedState, info: Batch, examples: Batch
    ) -> tuple[ClientResults, Tree]:
        step = int(state.step)
        rate = float(self._engine.learning_rate(jnp.int32(step)))
        arrays = {name: array.copy() for name, array in to_arrays(state.parameters).items()}
        answer = self._trainer(arrays, Round(step + 1, rate, batches_of(info, examples)))
        try:
            trained = self._read(answer, state.parameters)
        except (ValueError, TypeError) as error:
            raise UserError(
                f"--trainer must return (parameters, number of examples, metrics), but {error}: "
                "change your function"
            ) from error
        of_clients = jax.tree.map(lambda leaf: np.asarray(leaf)[None], trained)
        return self._run(state, info, of_clients, examples)[0], ()

    def _read(self, answer: Any, like: Tree) -> tuple[Tree, Totals]:
        """Returns what the trainer has returned, or raises ValueError or TypeError."""
        arrays, examples, metrics = answer
        types = {name: array.dtype for name, array in to_arrays(like).items()}
        arrays = {name: np.asarray(value, types.get(name)) for name, value in arrays.items()}
        names = {"loss", *self._metrics}
        if set(metrics) != names:
            raise ValueError(f"the metrics are {sorted(metrics)} instead of {sorted(names)}")
        if not examples > 0:
            raise ValueError(f"the number of examples is {examples}")
        sums: dict[str, Any] = {
            name: np.float32(examples * value) for name, value in metrics.items()
        }
        loss, count = sums.pop("loss"), jnp.float32(examples)
        return to_tree(arrays, like, finite=False), Totals(loss, sums, count)


def batches_of(info: Batch, examples: Batch) -> list[dict[str, np.ndarray]]:
    """Returns the batches of the only client in a round, without padding.

    `info` and `examples` are those of `split_client_info`.
    """
    order, steps = info["order"][0], int(info["steps"][0])  # [max batches, batch]; 0 for padding
    return [
        {name: rows[0][positions[positions > 0]] for name, rows in examples.items()}
        for positions in order[:steps]
    ]
