"""Batches whose parts come from different examples, for replicas with non-IID data."""

import numpy as np

from research.base.piecewise import Piecewise
from research.data.federated.clients import Clients
from research.data.sampling.batches import Batches, in_epochs
from research.data.source import Source
from research.errors import UserError


class ReplicaBatches(Batches):
    """Batches of equal parts, one for each replica. Each replica goes through its own shard in
    shuffled epochs, so a small shard has more of them."""

    def __init__(
        self, source: Source, batch: Piecewise[int], seed: int, clients: Clients, replicas: int
    ):
        """Replica r gets the `clients` r, r + `replicas`, ... Raises UserError if it gets none."""
        super().__init__(source, 1, seed)  # a batch may be larger than all shards together
        self._sizes = batch
        self.batch = batch.at(0)
        owners = clients.owners[clients.indexes] % replicas
        self.shards = [clients.indexes[owners == replica] for replica in range(replicas)]
        """The indexes of each replica's examples."""
        if empty := sum(not len(shard) for shard in self.shards):
            raise UserError(
                f"--algorithm.partition has {len(clients)} clients, and leaves {empty} of "
                f"{replicas} replicas without examples: use fewer --algorithm.replicas"
            )

    def _examples(self, step: int, rows: np.ndarray) -> np.ndarray:
        count = len(self.shards)
        replicas, own_rows = np.divmod(rows, self._sizes.at(step) // count)
        positions = (self._offset + self._sizes.before(step)) // count + own_rows
        indexes = np.empty_like(rows)
        for replica in np.unique(replicas):
            shard, is_own = self.shards[replica], replicas == replica
            seed = self.seed * count + int(replica)  # shards of one size get different orders
            indexes[is_own] = shard[in_epochs(positions[is_own], len(shard), seed)]
        return indexes
