"""Federated data sets: a data set whose examples are divided among clients."""

from collections.abc import Callable
from dataclasses import dataclass, fields
from typing import Any

from research.base.configuration import choices, to_json
from research.data.dataset import Dataset
from research.data.federated.clients import Clients
from research.data.federated.feature_partition import Feature
from research.data.federated.partition import (
    IID,
    Automatic,
    Dirichlet,
    DirichletByLabel,
    Natural,
    Partition,
    Quantity,
    Shards,
    Similarity,
)
from research.data.privacy_units import SHUFFLED_CLIENTS
from research.errors import UserError

PARTITIONS: dict[str, type[Partition]] = choices(
    Partition,
    {
        "auto": Automatic,
        "iid": IID,
        "shards": Shards,
        "similarity": Similarity,
        "dirichlet": Dirichlet,
        "dirichlet-by-label": DirichletByLabel,
        "quantity": Quantity,
        "feature": Feature,
        "natural": Natural,
    },
)
"""Partitions by name. To add one, write a dataclass and add a line here."""


@dataclass(frozen=True, kw_only=True)
class FederatedDataset(Dataset):
    """A data set that is divided among clients. All splits have the same clients, in the same
    order."""

    partition: Partition
    """The partition that divided the data."""
    train_clients: Clients
    """The training examples of each client."""
    validation_clients: Clients
    """The validation examples of each client, similar to its training examples. A client may have
    none."""
    test_clients: Clients
    """The test examples of each client. A client may have none."""

    @property
    def num_clients(self) -> int:
        return len(self.train_clients)

    def privacy_violations(self, unit: str) -> tuple[str, ...]:
        if unit == "client" and isinstance(self.partition, Natural):
            return tuple(each.reason for each in self.couplings_for(unit) if each.crosses_clients)
        if unit == "client" and self.clients is not None:
            return (SHUFFLED_CLIENTS.reason,)
        if unit == "client" and self.schema is not None and self.schema.protects_clients:
            unit = "drawn client"  # the estimates protect the natural ones
        return super().privacy_violations(unit)

    def clients_of(self, split: str) -> Clients:
        """Returns the clients of a `split`: train, validation or test."""
        return getattr(self, f"{split}_clients")

    def files(self) -> dict[str, dict[str, Any]]:
        splits = {
            split: self.clients_of(split).to_json() for split in ("train", "validation", "test")
        }
        content = {"partition": to_json(self.partition), "labels": list(self.labels), **splits}
        return super().files() | {"clients": content}

    def check_unchanged(self, read: Callable[[str], dict[str, Any]], folder: str) -> None:
        recorded = read("clients")["train"]["digest"]
        if recorded != self.train_clients.digest:
            raise UserError(
                f"the clients have other examples than when {folder} was started (their digest was "
                f"{recorded[:12]}, and is now {self.train_clients.digest[:12]}): use the original "
                "--algorithm.partition, or start a new run"
            )
        super().check_unchanged(read, folder)


def federate(data: Dataset, partition: Partition) -> FederatedDataset:
    """Divides a data set among clients.

    Args:
        data: the data set, as `load` of a data config returns it.
        partition: how to divide it, such as `IID`, `Dirichlet`, `Shards` or `Natural`.

    Returns:
        The data set, with the examples of each client in each split.

    Raises:
        UserError: if the partition does not fit the data.

    Example:
        >>> from research.data import Dirichlet, ImagesConfig, federate
        >>> digits = ImagesConfig(name="digits").load()
        >>> clients = federate(digits, Dirichlet(num_clients=10, alpha=0.5)).train_clients
        >>> len(clients), int(clients.sizes.sum()) == len(digits.train)
        (10, True)
    """
    partition = partition.for_data(data)
    clients = partition.clients(data)
    shifted = partition.apply_feature_shift(data, clients)
    return FederatedDataset(
        **{field.name: getattr(shifted, field.name) for field in fields(Dataset)},
        partition=partition,
        train_clients=clients["train"],
        validation_clients=clients["validation"],
        test_clients=clients["test"],
    )
