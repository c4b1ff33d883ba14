"""FedPer: clients share the body of a model, and each one keeps its own head.

Arivazhagan et al. 2019, *Federated Learning with Personalization Layers*, arXiv:1912.00818. The
server keeps the body φ (the base layers), and client k keeps its head h_k (the personalization
layers). In each round, every client k of a random subset S trains both on its n_k examples:

    φ_k ← φ
    (φ_k, h_k) ← (φ_k, h_k) - η·∇ℓ(φ_k, h_k; batch)         K times

The server averages the bodies:

    φ ← Σ_{k ∈ S} n_k·φ_k / Σ_{k ∈ S} n_k

The server's own model has the initial head, which is never trained. So evaluate FedPer by the
metrics of the clients' own models (`personal_...`).

Checked against these equations in NumPy, with unequal clients and partial participation, and
against the least-squares optimum with an intercept for each client. Other code: lgcollins/FedRep,
`main_fedrep.py` (run, with all clients in every round), and adap/flower, `baselines/fedper` (read).
Departures: all heads start from the same parameters. In FedRep's code, a client's first head is the
mean of the last round's heads.

Options:

    |S|   --algorithm.clients-per-round
    K     steps in --algorithm.local-epochs epochs, at most --algorithm.local-steps
    h_k   --algorithm.personal-parameters
    η     --optimizer.learning-rate, with --optimizer sgd (others are possible)

Communication: a client receives φ, and sends φ - φ_k.
"""

from dataclasses import dataclass, field, replace
from typing import ClassVar, Self

from research.algorithms.federated.engine.base import (
    AggregationSettings,
    ClientStorageSettings,
    LocalStepSettings,
)
from research.algorithms.federated.engine.method import Client, ClientUpdate, difference
from research.algorithms.federated.engine.parts import as_stored, join, split
from research.base import Tree
from research.base.meanings import STATE, declare
from research.parallel.layer_stacks.paths import StackedLists


@dataclass(frozen=True)
class PersonalHead(LocalStepSettings, AggregationSettings, ClientStorageSettings):
    """Base of FedPer and FedRep, whose clients keep a part of the parameters."""

    has_personal_models: ClassVar[bool] = True
    trains_server_model: ClassVar[bool] = False

    personal_parameters: tuple[str, ...] = field(default=("head",), metadata=declare(STATE))
    """Parameters that clients keep, by the beginnings of their names, such as hidden/layer_1 (head:
    the last layer)."""

    def for_stacks(self, lists: StackedLists) -> Self:
        return replace(self, personal_parameters=as_stored(self.personal_parameters, lists))

    def split(self, parameters: Tree) -> tuple[Tree, Tree]:
        """Returns the head and the body."""
        return split(parameters, self.personal_parameters)

    def client_state(self, parameters: Tree) -> Tree:
        """Returns the initial h_k, which client k keeps between rounds."""
        return self.split(parameters)[0]

    def personal_model(self, client: Client) -> Tree:
        """Returns φ and h_k."""
        return join(self.split(client.parameters)[1], client.state)

    def download(self, parameters: Tree, server_state: Tree) -> Tree:
        return self.split(parameters)[1]

    def upload(self, parameters: Tree, server_state: Tree) -> tuple[Tree, Tree]:
        return self.split(parameters)[1], ()


@dataclass(frozen=True)
class FedPer(PersonalHead):
    """Trains a shared body together with a head that each client keeps."""

    def client_update(self, client: Client) -> ClientUpdate:
        """Trains client k of S. It sends `delta`, which is averaged over S, and keeps `state`.
        `result` has its training metrics."""
        _, body = self.split(client.parameters)  # φ
        result = client.train(join(body, client.state))
        head, trained_body = self.split(result.parameters)  # h_k and φ_k
        return ClientUpdate(result, delta=difference(body, trained_body), state=head)
