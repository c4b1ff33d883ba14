"""Partitions: divide the examples of a data set among clients.

Each partition is a dataclass with its own settings. Those that ignore the labels come first. The
partitions by label follow, which give clients different label distributions. `feature_partition`
has the one that depends on inputs.

Every example goes to exactly one client, and no client is empty. (`Natural` may leave out small
clients.) The result depends only on the data and the settings. It is the same with every version of
NumPy, because the output of `RandomState` never changes (NEP 19).
"""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from research.base.configuration import PositiveFloat, PositiveInt, Seed, Share
from research.data.dataset import SPLITS, Dataset
from research.data.federated.clients import NOBODY, Clients
from research.data.source import Source
from research.errors import UserError


@dataclass(frozen=True)
class Partition:
    """Base class of all partitions."""

    def clients(self, data: Dataset) -> dict[str, Clients]:
        """Returns the clients of each split of `data`, in the same order for all splits.

        Validation and test examples go to clients with similar training examples. Raises UserError
        if this partition does not fit the data.
        """
        raise NotImplementedError

    def for_data(self, data: Dataset) -> "Partition":
        """Returns the partition that divides `data`, which a run stores."""
        return self

    def apply_feature_shift(self, data: Dataset, clients: dict[str, Clients]) -> Dataset:
        """Returns `data` with the changes that each client makes to its inputs. By default, there
        are none."""
        return data


@dataclass(frozen=True)
class Division(Partition):
    """Base class of partitions with a given number of clients."""

    num_clients: PositiveInt = 100
    """Number of clients."""

    seed: Seed = 0
    """Seed of the partition, independent of --run.seed."""

    def owners(self, labels: np.ndarray, classes: int, random: np.random.RandomState) -> np.ndarray:
        """Returns the client that owns each training example, integer `[examples]`."""
        raise NotImplementedError

    def assign(self, labels: np.ndarray, classes: int) -> Clients:
        """Returns the clients, given the `labels` of the training examples.

        `labels` are integers below `classes`, `[examples]`. For text they are `[examples, ...]`.
        Raises UserError if there are too few examples, or if a label has no examples.
        """
        self.check_examples(labels, classes)
        owners = self.owners(labels, classes, np.random.RandomState(self.seed))
        return Clients.of(owners, labels, classes, self.names)

    @property
    def names(self) -> tuple[str, ...]:
        """Names of the clients, which are their numbers."""
        return tuple(map(str, range(self.num_clients)))

    def check_examples(self, labels: np.ndarray, classes: int) -> None:
        """Raises UserError if the examples do not fit this partition."""
        if labels.ndim == 1:
            _check_labels(labels, classes)
        self.check_count(len(labels))

    def check_count(self, examples: int, minimum: int = 1) -> None:
        """Raises UserError if there are fewer than `minimum` examples per client."""
        if self.num_clients * minimum > examples:
            smaller = ", or a smaller --algorithm.partition.min-examples" if minimum > 1 else ""
            raise UserError(
                f"--algorithm.partition.num-clients {self.num_clients} with at least {minimum} "
                f"examples each need {self.num_clients * minimum}, but there are {examples}: use "
                f"--algorithm.partition.num-clients {max(examples // minimum, 1)} or less{smaller}"
            )

    def clients(self, data: Dataset) -> dict[str, Clients]:
        train = self.assign(split_labels(data, "train"), num_labels(data))

        def owners(split: str) -> np.ndarray:
            random = np.random.RandomState([self.seed, 1 + SPLITS.index(split)])
            return owners_by_label(split_labels(data, split), train, random)

        return with_held_out(data, train, owners)


@dataclass(frozen=True)
class IID(Division):
    """Gives all clients equally many random examples."""

    def owners(self, labels: np.ndarray, classes: int, random: np.random.RandomState) -> np.ndarray:
        return assign_in_order(
            random.permutation(len(labels)), equal_sizes(len(labels), self.num_clients)
        )


@dataclass(frozen=True)
class Quantity(Division):
    """Gives clients different numbers of random examples (Li et al. 2022, arXiv:2102.02079)."""

    alpha: PositiveFloat = 0.5
    """Concentration of the Dirichlet distribution of sizes. Near 0, one client has almost all
    examples. With large values, all sizes are equal."""

    min_examples: PositiveInt = 1
    """Minimum number of examples per client."""

    def owners(self, labels: np.ndarray, classes: int, random: np.random.RandomState) -> np.ndarray:
        examples, clients = len(labels), self.num_clients
        self.check_count(examples, self.min_examples)
        shares = np.exp(log_dirichlet(random, np.full(clients, self.alpha)))
        remaining = examples - clients * self.min_examples
        sizes = self.min_examples + proportional_sizes(remaining, shares, 0.5)
        return assign_in_order(random.permutation(examples), sizes)


@dataclass(frozen=True)
class Natural(Partition):
    """Uses the natural clients of the data set, such as hospitals or the roles of a play."""

    min_examples: PositiveInt = 1
    """Minimum number of training examples. Smaller clients are left out."""

    def clients(self, data: Dataset) -> dict[str, Clients]:
        labels, natural = split_labels(data, "train"), data.clients
        if labels.ndim == 1:
            _check_labels(labels, num_labels(data))
        if natural is None:
            raise UserError(
                f"--algorithm.partition natural needs data with natural clients, but {data.name} "
                "has none: use heart_disease or shakespeare_by_role, add --data.files-are-clients "
                "True to your texts or --data.client COLUMN to your table or conversations or "
                "--data.folders-are-clients True to your images, or choose another "
                "--algorithm.partition"
            )
        sizes = np.bincount(natural.train, minlength=len(natural.names))
        kept = np.flatnonzero(sizes >= self.min_examples)
        if not len(kept):
            raise UserError(
                f"--algorithm.partition.min-examples {self.min_examples} leaves out all "
                f"{len(sizes)} clients, the largest of which has {sizes.max(initial=0)} examples: "
                "use a smaller number"
            )
        # Number of each natural client among those that are kept. The last entry is for NOBODY, -1.
        new_number = np.full(len(sizes) + 1, NOBODY)
        new_number[kept] = np.arange(len(kept))
        train = Clients.of(
            new_number[natural.train],
            labels,
            num_labels(data),
            tuple(natural.names[client] for client in kept),
        )
        if labels.ndim == 1 and (missing := np.flatnonzero(train.histogram.sum(axis=0) == 0)).size:
            raise UserError(
                f"--algorithm.partition.min-examples {self.min_examples} leaves {len(kept)} "
                f"clients, none of which has label {missing[0]}: use a smaller number"
            )
        return with_held_out(data, train, lambda split: new_number[getattr(natural, split)])


@dataclass(frozen=True)
class Automatic(IID):
    """Uses the clients that the data name (natural), and shuffles data without any (iid)."""

    def for_data(self, data: Dataset) -> Partition:
        if data.clients is None:
            return IID(self.num_clients, self.seed)
        if self.num_clients not in (Division.num_clients, len(data.clients.names)):
            raise UserError(
                f"--algorithm.partition.num-clients is {self.num_clients}, but {data.name} names "
                f"{len(data.clients.names)} clients: leave it out, or shuffle their examples with "
                "--algorithm.partition iid"
            )
        return Natural()


def num_labels(data: Dataset) -> int:
    """Returns the number of different labels in `split_labels`."""
    return data.specification.classes if data.specification.predicts_classes else 1


def split_labels(data: Dataset, split: str) -> np.ndarray:
    """Returns the labels of a split: integers `[examples]`, or `[examples, context]` for text.

    Examples without classes, such as those of a regression, all have the label 0.
    Raises UserError for a single continuous text, because its windows overlap.
    """
    source: Source = getattr(data, split)
    if not data.specification.predicts_classes:
        return np.zeros(len(source), np.int64)
    targets = getattr(source, "targets", None)
    if targets is None:
        raise UserError(
            f"{data.name} is a single text, whose overlapping windows cannot be divided among "
            "clients: add --data.files-are-clients True, or use images or a table"
        )
    return targets


def with_held_out(
    data: Dataset, train: Clients, owners: Callable[[str], np.ndarray]
) -> dict[str, Clients]:
    """Returns the clients of all splits, given the clients `train` of the training split.

    `owners(split)` returns the client of each example in another split.
    """
    clients = {"train": train}
    for split in SPLITS[1:]:
        if split == "test" and data.test_is_validation:
            clients[split] = clients["validation"]
            continue
        labels, classes = split_labels(data, split), num_labels(data)
        clients[split] = Clients.of(owners(split), labels, classes, train.names)
    return clients


def owners_by_label(
    labels: np.ndarray, train: Clients, random: np.random.RandomState
) -> np.ndarray:
    """Returns the owners of held-out examples.

    The clients share the examples of a label in proportion to their training examples of it.
    """
    if labels.ndim > 1:  # text: in proportion to all training examples
        labels, weights = np.zeros(len(labels), np.int64), train.sizes[:, None]
    else:
        weights = train.histogram
    counts = np.empty_like(weights)
    totals = np.bincount(labels, minlength=weights.shape[1])
    for label, total in enumerate(totals):
        # The random offset makes the rounding unbiased: the expected count is the exact share.
        counts[:, label] = proportional_sizes(int(total), weights[:, label], random.uniform())
    return assign_by_counts(labels, counts, random)


# Helpers ------------------------------------------------------------------------------------------


def log_dirichlet(random: np.random.RandomState, alpha: np.ndarray) -> np.ndarray:
    """Returns the logarithms of a sample from Dir(alpha), `[len(alpha)]`.

    Uses Gamma(a) = Gamma(a + 1) U^(1/a) in logarithms, because with a small alpha all gamma samples
    underflow to 0.
    """
    uniform = 1 - random.uniform(size=alpha.shape)  # above 0
    logarithms = np.log(random.standard_gamma(alpha + 1)) + np.log(uniform) / alpha
    logarithms -= logarithms.max()
    return logarithms - np.log(np.exp(logarithms).sum())


def assign_by_counts(
    labels: np.ndarray, counts: np.ndarray, random: np.random.RandomState
) -> np.ndarray:
    """Returns random owners `[examples]`, such that client c has `counts[c, label]` examples of
    each label.

    Each column of `counts` `[clients, classes]` must add up to the number of examples of its label.
    """
    owners = np.empty(len(labels), np.int64)
    for label in range(counts.shape[1]):
        examples = random.permutation(np.flatnonzero(labels == label))
        owners[examples] = np.repeat(np.arange(len(counts)), counts[:, label])
    return owners


def proportional_sizes(total: int, shares: np.ndarray, start: float) -> np.ndarray:
    """Returns sizes in proportion to `shares` that add up to `total`, int64 `[parts]`.

    Each size differs by less than 1 from the exact one. `shares` are positive and can have any sum.
    `start`, at least 0 and below 1, determines which sizes are rounded up.
    """
    ends = np.cumsum(shares) / np.sum(shares)
    ends[-1] = 1.0
    return np.diff(np.floor(ends * total + start).astype(np.int64), prepend=0)


def equal_sizes(total: int, parts: int) -> np.ndarray:
    """Returns sizes that add up to `total` and differ by at most 1, int64 `[parts]`."""
    return np.diff(np.arange(parts + 1) * total // parts)


def assign_in_order(order: np.ndarray, sizes: np.ndarray) -> np.ndarray:
    """Returns the owner of each example, int64 `[examples]`.

    Client 0 gets the first `sizes[0]` examples of `order`, client 1 the next `sizes[1]`, and so on.
    """
    owners = np.empty(len(order), np.int64)
    owners[order] = np.repeat(np.arange(len(sizes)), sizes)
    return owners


def _check_labels(labels: np.ndarray, classes: int) -> None:
    if len(labels) and not 0 <= labels.min() <= labels.max() < classes:
        raise ValueError(f"labels {labels.min()} to {labels.max()} of {classes} classes")
    missing = np.flatnonzero(np.bincount(labels, minlength=classes) == 0)
    if len(missing):
        listed = ", ".join(map(str, missing[:5])) + (", ..." if len(missing) > 5 else "")
        raise UserError(
            f"{len(missing)} of the {classes} labels ({listed}) have no example among the "
            f"{len(labels)} training examples: train on more data, or on fewer classes"
        )


ATTEMPTS = 100
"""Maximum number of draws of `DirichletByLabel` until every client has enough examples."""


@dataclass(frozen=True)
class LabelPartition(Division):
    """Base class of partitions that need one label per example."""

    def check_examples(self, labels: np.ndarray, classes: int) -> None:
        if labels.ndim > 1 or classes < 2:
            raise UserError(
                "this --algorithm.partition needs examples with one class each, unlike text and "
                "values to predict: use natural, iid or quantity"
            )
        super().check_examples(labels, classes)


@dataclass(frozen=True)
class Shards(LabelPartition):
    """Sorts the examples by label, cuts them into equal shards, and assigns the shards at random.

    McMahan et al. 2017, arXiv:1602.05629, §3.
    """

    shards_per_client: PositiveInt = 2
    """Number of shards per client. A client has about as many different labels."""

    def owners(self, labels: np.ndarray, classes: int, random: np.random.RandomState) -> np.ndarray:
        shards = self.num_clients * self.shards_per_client
        if shards > len(labels):
            raise UserError(
                f"--algorithm.partition.num-clients {self.num_clients} with "
                f"{self.shards_per_client} shards each need {shards} examples, but there are "
                f"{len(labels)}: use fewer clients, or fewer "
                "--algorithm.partition.shards-per-client"
            )
        client = random.permutation(shards) // self.shards_per_client  # [shards]
        sizes = equal_sizes(len(labels), shards)
        owners = np.empty(len(labels), np.int64)
        owners[np.argsort(labels, kind="stable")] = np.repeat(client, sizes)
        return owners


@dataclass(frozen=True)
class Similarity(LabelPartition):
    """Gives all clients equally many examples: some at random, the others sorted by label.

    Karimireddy et al. 2020, arXiv:1910.06378, §7. The sorted examples are cut into one piece per
    client.
    """

    similarity: Share = 0.1
    """Share of a client's examples that is random (0: all sorted by label, 1: iid)."""

    def owners(self, labels: np.ndarray, classes: int, random: np.random.RandomState) -> np.ndarray:
        sizes = equal_sizes(len(labels), self.num_clients)
        random_sizes = np.rint(self.similarity * sizes).astype(np.int64)
        shuffled, rest = np.split(random.permutation(len(labels)), [random_sizes.sum()])
        order = random.permutation(self.num_clients)
        owners = np.empty(len(labels), np.int64)
        owners[shuffled] = np.repeat(np.arange(self.num_clients), random_sizes)
        by_label = rest[np.argsort(labels[rest], kind="stable")]
        owners[by_label] = np.repeat(order, (sizes - random_sizes)[order])
        return owners


@dataclass(frozen=True)
class Dirichlet(LabelPartition):
    """Gives all clients equally many examples, each with its own label distribution.

    Hsu et al. 2019, arXiv:1909.06335. Client k draws its label distribution q_k ~ Dir(alpha p),
    where p is that of all examples. Then it draws examples by q_k, without replacement. When a
    label has run out, q_k is renormalized over the others, so the last clients get the remaining
    examples.
    """

    alpha: PositiveFloat = 0.5
    """Concentration. Near 0, a client has a single label. With large values, all clients have the
    same label distribution."""

    def owners(self, labels: np.ndarray, classes: int, random: np.random.RandomState) -> np.ndarray:
        totals = np.bincount(labels, minlength=classes)
        remaining = totals.copy()
        sizes = equal_sizes(int(totals.sum()), self.num_clients)
        counts = np.zeros((self.num_clients, len(totals)), np.int64)
        for client, size in enumerate(sizes):
            logarithms = log_dirichlet(random, self.alpha * totals / totals.sum())
            while (missing := size - counts[client].sum()) > 0:
                # Uses logarithms, because with a small alpha all but one q underflow.
                available = np.where(remaining > 0, logarithms, -np.inf)
                q = np.exp(available - available.max())
                drawn = np.minimum(self._multinomial(random, missing, q / q.sum()), remaining)
                counts[client] += drawn
                remaining -= drawn
        return assign_by_counts(labels, counts, random)

    def _multinomial(self, random: np.random.RandomState, left: int, q: np.ndarray) -> np.ndarray:
        """Replaces `random.multinomial`, which spends a random number on a probability of 0 only
        from NumPy 2.5 on."""
        counts, rest = np.zeros(len(q), np.int64), 1.0
        for label, share in enumerate(q[:-1].tolist()):
            if left and share:
                counts[label] = random.binomial(left, min(share / rest, 1.0))
                left -= int(counts[label])
                rest -= share
        counts[-1] = left
        return counts


@dataclass(frozen=True)
class DirichletByLabel(LabelPartition):
    """Divides the examples of each label among the clients, in random proportions.

    Yurochkin et al. 2019, arXiv:1905.12022. The proportions of label y are p_y ~ Dir(alpha) over
    the clients, so the clients' sizes differ too. All proportions are drawn again if a client has
    too few examples, as in Li et al. 2022.
    """

    alpha: PositiveFloat = 0.5
    """Concentration. Near 0, each label belongs to a single client. With large values, all clients
    are alike."""

    min_examples: PositiveInt = 1
    """Minimum number of examples per client."""

    def owners(self, labels: np.ndarray, classes: int, random: np.random.RandomState) -> np.ndarray:
        self.check_count(len(labels), self.min_examples)
        totals = np.bincount(labels, minlength=classes)
        counts = np.empty((self.num_clients, classes), np.int64)
        best = 0  # size of the smallest client in the best draw
        for _ in range(ATTEMPTS):
            for label, total in enumerate(totals):
                shares = np.exp(log_dirichlet(random, np.full(self.num_clients, self.alpha)))
                counts[:, label] = proportional_sizes(int(total), shares, 0.5)
            smallest = int(counts.sum(axis=1).min())
            if smallest >= self.min_examples:
                return assign_by_counts(labels, counts, random)
            best = max(best, smallest)
        raise UserError(
            f"--algorithm.partition.alpha {self.alpha} left one of {self.num_clients} clients with "
            f"fewer than {self.min_examples} examples in each of {ATTEMPTS} draws ({best} in the "
            "best draw): use a larger alpha, fewer clients or a smaller min-examples, or "
            "--algorithm.partition dirichlet, which has equal sizes"
        )
