"""Simulated attacks by Byzantine clients or replicas, on updates or on training data.

Of n updates x_i, f come from attackers. The attackers know all updates. The honest ones have the
mean μ and the standard deviation σ, per coordinate. Each attacker sends, with a strength z:

    sign-flip   -z·x_i        the negative of its update                                   z = 1
    scaling     z·x_i         model replacement (Bagdasaryan et al. 2018,                  z = n/f
                              arXiv:1807.00459, eq. 3)
    gaussian    z·N(0, 1)     in every coordinate (Blanchard et al. 2017, §6)              z = 200
    alie        μ - z·σ       a little is enough (Baruch et al. 2019, arXiv:1902.06156,    z = z_max
                              Alg. 3)
    ipm         -z·μ          inner product manipulation (Xie et al. 2019,                 z = 0.1
                              arXiv:1903.03936, §4)
    mimic       x_{i*}        all copy one honest update (Karimireddy et al. 2022,
                              arXiv:2006.09365, §3.3)

z_max of alie is the largest strength with which s honest updates are still expected to be farther
from μ than the attack, if their values are normally distributed: Φ(z_max) = (n - f - s) / (n - f).
With s = ⌊n/2 + 1⌋ - f, these and the attackers are a majority. s is at least 1, so z_max is finite.

i* of mimic is the honest update that is farthest along d, the direction in which honest updates
differ most. The attackers learn d over the rounds by Oja's rule (appendix B of the paper):

    d ← t/(t+1)·d + 1/(t+1)·Σ_i ⟨x_i - μ, d⟩·(x_i - μ) / ‖...‖        i* = argmax_i ⟨x_i, d⟩

The attacks label-flip and backdoor change the training data instead. Their equations are in
`research.data.federated.poisoning`.

Checked against epfml/byzantine-robust-noniid-optimizer (run: alie, ipm, and mimic with `warmup` 1).
Departures: its mimic keeps the first i*, and a longer warm-up averages μ over the rounds. Its σ has
the divisor n - f - 1. Here it is n - f, as in moranant/attacking_distributed_learning (read), the
authors' code of alie. There, attackers estimate μ and σ from their own updates.
"""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.aggregation.stages import AggregationContext, StackedUpdates, StageFunctions
from research.aggregation.updates import (
    expand_weights,
    finite,
    inner_products,
    mean,
    normalize,
    weighted_sum,
)
from research.base import Tree
from research.base.configuration import Decay, FiniteFloat, NonNegativeInt, PositiveInt
from research.data import (
    Dataset,
    FederatedDataset,
    LabeledArrays,
    Source,
    add_trigger,
    flip_labels,
    insert_backdoor,
)
from research.errors import UserError


class AttackerView(NamedTuple):
    """Everything that attackers know in one round."""

    x: Tree  # all updates, [n, ...]
    honest: jax.Array  # [n] bool: honest and alive
    byzantine: jax.Array  # [n] bool: Byzantine and alive
    key: jax.Array
    step: jax.Array
    state: Tree  # knowledge from earlier rounds
    senders: Any = None  # [n] int32: number of each client or replica

    @property
    def honest_mean(self) -> Tree:
        """Mean of the honest updates, μ."""
        return mean(self.x, self.honest)


@dataclass(frozen=True)
class Attack:
    """Base of all simulated attacks by some of the clients or replicas."""

    share: Decay = 0.2
    """Share of the clients or replicas that attack, rounded down."""

    count: NonNegativeInt | None = None
    """Number of clients or replicas that attack (None: computed from `share`)."""

    def num_byzantine(self, population: int) -> int:
        """Returns the number of attackers. Raises UserError if nobody is honest."""
        count = int(self.share * population) if self.count is None else self.count
        if count >= population:
            raise UserError(
                f"--algorithm.attack.count must be at most {population - 1} of {population} "
                f"clients or replicas, but is {count}: one must be honest"
            )
        return count

    def choose_byzantine(self, population: int, seed: int) -> np.ndarray:
        """Returns a random mask of the attackers, bool [population], which depends on `seed`."""
        order = np.random.default_rng([seed, population]).permutation(population)
        byzantine = np.zeros(population, bool)
        byzantine[order[: self.num_byzantine(population)]] = True
        return byzantine

    def update_attack(self) -> "UpdateAttack | None":
        """Returns the part of the attack that changes updates, or None."""
        return None

    def poison(self, data: FederatedDataset, byzantine: np.ndarray) -> FederatedDataset:
        """Returns the `data` after the `byzantine` clients (bool [clients]) have changed their
        examples. Raises UserError if the attack is impossible with these data."""
        return data

    def trigger(self, split: Source, data: Dataset) -> Source | None:
        """Returns examples of a `split` that measure the success of a backdoor, or None if the
        attack has no backdoor."""
        return None


@dataclass(frozen=True)
class UpdateAttack(Attack):
    """Base of attacks that replace the updates of the attackers."""

    def update_attack(self) -> "UpdateAttack | None":
        return self

    def init(self, like: Tree) -> Tree:
        """Returns the initial knowledge of the attackers, for updates with these shapes."""
        return ()

    def learn(self, view: AttackerView) -> Tree:
        """Returns the knowledge of the attackers after this round."""
        return view.state

    def send(self, view: AttackerView) -> Tree:
        """Returns an update for every sender, [n, ...]. Only those of attackers are used."""
        raise NotImplementedError

    def apply(
        self,
        x: Tree,
        alive: jax.Array,
        byzantine: jax.Array,
        state: Tree,
        step: jax.Array,
        key: jax.Array,
        senders: jax.Array | None = None,
    ) -> tuple[Tree, jax.Array, Tree]:
        """Returns x [n, ...] after the attack of the `byzantine` [n] senders, the new `alive`, and
        the new state. `senders` [n] are their numbers (None: 0 to n - 1).

        Updates that are not finite become zeros, and are no longer alive.
        """
        senders = jnp.arange(len(alive)) if senders is None else senders
        view = AttackerView(x, alive & ~byzantine, alive & byzantine, key, step, state, senders)
        view = view._replace(state=self.learn(view))
        x = jax.tree.map(
            lambda honest, attack: jnp.where(
                expand_weights(view.byzantine, honest), attack, honest
            ),
            x,
            self.send(view),
        )
        is_finite = jax.vmap(finite)(x)
        x = jax.tree.map(lambda leaf: jnp.where(expand_weights(is_finite, leaf), leaf, 0), x)
        return x, alive & is_finite, view.state

    def stage(self, byzantine: np.ndarray) -> StageFunctions:
        """Returns the attack as a stage. `byzantine` [population] marks the attackers."""

        def apply(
            x: StackedUpdates, state: Tree, context: AggregationContext
        ) -> tuple[StackedUpdates, Tree]:
            is_byzantine = jnp.asarray(byzantine)[context.clients]
            updates, alive, state = self.apply(
                x.updates, x.alive, is_byzantine, state, context.step, context.key, context.clients
            )
            return StackedUpdates(updates, jnp.where(alive, x.weight, 0)), state

        # The output is `one`: an attacker still sends a single update, so a secure sum may follow.
        return StageFunctions("attack", "one", "one", apply, init=self.init, gathers=True)


@dataclass(frozen=True)
class SignFlip(UpdateAttack):
    """Sends -z·x_i, the opposite of the attacker's update."""

    strength: FiniteFloat = 1.0
    """Factor z."""

    def send(self, view: AttackerView) -> Tree:
        return jax.tree.map(lambda leaf: -self.strength * leaf, view.x)


@dataclass(frozen=True)
class Scaling(UpdateAttack):
    """Sends z·x_i, to replace the model (Bagdasaryan et al. 2018)."""

    strength: FiniteFloat | None = None
    """Factor z (None: n / f)."""

    def send(self, view: AttackerView) -> Tree:
        num_byzantine = jnp.sum(view.byzantine)
        z: Any = self.strength
        if z is None:
            z = (num_byzantine + jnp.sum(view.honest)) / jnp.maximum(num_byzantine, 1)
        return jax.tree.map(lambda leaf: z * leaf, view.x)


@dataclass(frozen=True)
class GaussianNoise(UpdateAttack):
    """Sends Gaussian noise z·N(0, 1) in every coordinate (Blanchard et al. 2017)."""

    strength: FiniteFloat = 200.0
    """Standard deviation z."""

    def send(self, view: AttackerView) -> Tree:
        leaves, structure = jax.tree.flatten(view.x)
        noise = [
            self.strength
            * jax.random.normal(jax.random.fold_in(view.key, n), leaf.shape, leaf.dtype)
            for n, leaf in enumerate(leaves)
        ]
        return jax.tree.unflatten(structure, noise)


@dataclass(frozen=True)
class ALIE(UpdateAttack):
    """Sends μ - z·σ, just inside the spread of honest updates (Baruch et al. 2019)."""

    strength: FiniteFloat | None = None
    """Distance z from the honest mean, in standard deviations (None: z_max)."""

    def send(self, view: AttackerView) -> Tree:
        num_honest, num_byzantine = jnp.sum(view.honest), jnp.sum(view.byzantine)
        supporters = jnp.floor((num_honest + num_byzantine) / 2 + 1) - num_byzantine  # s
        z: Any = self.strength
        if z is None:
            z = jax.scipy.stats.norm.ppf((num_honest - jnp.maximum(supporters, 1)) / num_honest)
            z = jnp.where(num_honest > 1, z, 0)  # a single update has σ = 0
        weight = view.honest / num_honest

        def shift(leaf: jax.Array, center: jax.Array) -> jax.Array:
            variance = weighted_sum((leaf - center) ** 2, weight)
            return jnp.broadcast_to(center - z * jnp.sqrt(variance), leaf.shape)

        return jax.tree.map(shift, view.x, view.honest_mean)


@dataclass(frozen=True)
class IPM(UpdateAttack):
    """Sends -z·μ (inner product manipulation, Xie et al. 2019)."""

    strength: FiniteFloat = 0.1
    """Factor z."""

    def send(self, view: AttackerView) -> Tree:
        return jax.tree.map(
            lambda leaf, center: jnp.broadcast_to(-self.strength * center, leaf.shape),
            view.x,
            view.honest_mean,
        )


@dataclass(frozen=True)
class Mimic(UpdateAttack):
    """Sends a copy of one honest update (Karimireddy et al. 2022)."""

    warmup: PositiveInt | None = field(default=None, kw_only=True)
    """Number of rounds after which the attackers keep copying the same sender, if it takes part
    (None: they choose in every round). The authors' code has 1."""

    def init(self, like: Tree) -> Tree:
        leaves, structure = jax.tree.flatten(like)
        keys = jax.random.split(jax.random.key(0), max(len(leaves), 1))
        normal = [jax.random.normal(key, x.shape) for key, x in zip(keys, leaves, strict=False)]
        d = normalize(jax.tree.unflatten(structure, normal))
        return d if self.warmup is None else (d, jnp.int32(-1))

    def learn(self, view: AttackerView) -> Tree:
        """Returns the new direction d, and with a warm-up also the number of the copied sender."""
        d, target = (view.state, -1) if self.warmup is None else view.state
        difference = jax.tree.map(jnp.subtract, view.x, view.honest_mean)
        projection = jnp.where(view.honest, inner_products(difference, d), 0)
        new = normalize(weighted_sum(difference, projection))
        t = view.step.astype(jnp.float32)
        d = normalize(jax.tree.map(lambda d, n: t / (t + 1) * d + n / (t + 1), d, new))
        if self.warmup is None:
            return d
        is_chosen = (view.step >= self.warmup) & (target >= 0)
        return d, jnp.where(is_chosen, target, view.senders[_farthest(view, d)])

    def send(self, view: AttackerView) -> Tree:
        d, target = (view.state, -1) if self.warmup is None else view.state
        is_target = view.honest & (view.senders == target)
        chosen = jnp.where(jnp.any(is_target), jnp.argmax(is_target), _farthest(view, d))  # i*
        return jax.tree.map(lambda leaf: jnp.broadcast_to(leaf[chosen], leaf.shape), view.x)


@dataclass(frozen=True)
class LabelFlip(Attack):
    """Trains on wrong labels: label y of C classes becomes C - 1 - y."""

    def poison(self, data: FederatedDataset, byzantine: np.ndarray) -> FederatedDataset:
        return flip_labels(data, byzantine)


@dataclass(frozen=True)
class Backdoor(Attack):
    """Trains on images with a mark and the label `target` (Gu et al. 2017)."""

    target: NonNegativeInt = 0
    """Label of the marked images."""

    strength: FiniteFloat = 1.0
    """Factor of the attackers' updates (1: unchanged)."""

    def update_attack(self) -> UpdateAttack | None:
        return Scaling(strength=self.strength) if self.strength != 1 else None

    def poison(self, data: FederatedDataset, byzantine: np.ndarray) -> FederatedDataset:
        return insert_backdoor(data, byzantine, self.target)

    def trigger(self, split: Source, data: Dataset) -> Source | None:
        assert isinstance(split, LabeledArrays) and isinstance(data.train, LabeledArrays)
        return add_trigger(split, data.train.inputs.max(), self.target)


def _farthest(view: AttackerView, d: Tree) -> jax.Array:
    """Returns the row of the honest update that is farthest along `d`."""
    return jnp.argmax(jnp.where(view.honest, inner_products(view.x, d), -jnp.inf))
