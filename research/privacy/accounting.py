"""Privacy accounting: ε and δ of all that a run releases, the noise for a budget, and the ledger.

Each step releases the sum of one clipped vector per unit in its batch (norm at most C), plus noise:

    s = Σ_{i in the batch} clip_C(g_i) + N(0, (z·C)²)  z: the noise multiplier
    (ε, δ):  P[M(D) ∈ S] <= e^ε·P[M(D') ∈ S] + δ       for all D, D' that differ by one unit

D' is D with one unit (such as a person) added or removed. Under Poisson sampling each unit is in
the batch with probability q, independently of everything else. Two accountants of Google's
`dp-accounting` compose T steps:

- RDP (Abadi et al. 2016, arXiv:1607.00133, §3.2, moments; Mironov et al. 2019, arXiv:1908.10530)
  is fast and never below the true ε. It gives a first estimate of the noise.
- PLD (privacy loss distributions; Koskela et al. 2020, arXiv:1906.03049; Doroshenko et al. 2022,
  arXiv:2207.04380) is tight. It determines the noise and all reported values. It only rounds up.
  With almost no noise its grid overflows, and RDP takes its place.

With cyclic batches (`research.privacy.noise`), fixed groups of units take turns. Then one pass over
the data costs one Gaussian release (q = 1), and T steps cost ⌈T / groups⌉ of them.

A batch has a limited number of rows (`research.data.sampling.poisson`). With probability TAIL, more
units are sampled than fit. The analysis above holds for any fixed sample of the *other* units that
leaves one row free. They fill all rows with probability at most TAIL / q, because the batch then
overflows with probability q. So T·TAIL / q of δ is reserved, at most a thousandth.

**The ledger** counts everything that a run has released, and an `Account` has its remaining privacy
budget. The ledger is part of the training state. Each step that adds noise updates it. So every
checkpoint has the releases that led to its parameters, even if a run was resumed with other noise
or batches.

Steps after the last checkpoint are lost in a crash, and so are their entries. With the same
settings, a resumed run repeats these steps bit for bit, and a repeated release reveals nothing new.
With other settings it has other noise, and the lost steps stay releases of their own. The run
folder remembers them (`releases.json`), and an `Account` adds them to the ledger. But if you
continue *two copies* of a run and publish both results, add up their ledgers.
"""

import math
from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache, reduce
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.base.spelling import setting
from research.data.sampling.poisson import TAIL, padded_batch_size
from research.errors import BudgetSpent, UserError

Unit = str
"""Name of a unit of privacy: example, client, person, document, and so on."""

RESERVED = 1e-3
"""Share of δ that is reserved for batches that overflow."""
FINE, COARSE = 1e-4, 1e-3
"""Grid steps of privacy losses. Both grids round upwards, the coarse one by more."""
FINEST = 5e-5
"""Grid step below which a grid is not refined for tiny losses."""
LITTLE_NOISE = 0.25
"""Noise multiplier below which the grid becomes coarser."""
TINY_NOISE = LITTLE_NOISE * 2**-9.5
"""Noise multiplier below which a step of the coarse grid exceeds 709, so that e^step overflows."""
SMALLEST_NOISE, LARGEST_NOISE = 0.01, 1e6
"""Noise multipliers at which the search for a budget ends."""
ORDERS = (*range(2, 129), 160, 192, 256, 384, 512, 768, 1024)
"""Orders of Rényi divergences: whole numbers, for which the divergence is a finite sum."""


class Event(NamedTuple):
    """The release of one step. All fields are exact in float32, the type that checkpoints store."""

    noise_multiplier: float  # z: standard deviation of the noise, in units of the clipping norm
    sampling_probability: float  # q
    groups: int = 0  # number of groups that take turns as batches (0: Poisson sampling)


Spent = Sequence[tuple[Event, int]]
"""Events with their counts."""


class Plan(NamedTuple):
    """Noise, sampling and batch size that keep a budget."""

    event: Event  # the release of every step
    expected: float  # q·N: expected number of units in a batch, and the denominator of every mean
    most: int  # maximum number of units in a batch


@dataclass(frozen=True)
class Budget:
    """Privacy budget: ε at δ, for one `unit`."""

    epsilon: float
    """The largest ε that a run may spend."""
    delta: float
    """The δ at which ε is stated."""
    unit: Unit
    """What is protected, such as an example, a client or a person."""
    before: Spent = ()
    """Releases before the first step, such as the estimates in a schema. They use the budget
    too."""
    meaning: str = ""
    """Meaning of a unit in the user's files."""

    def plan(
        self,
        units: int,
        expected: int,
        steps: int,
        noise_multiplier: float | None = None,
        in_turn: bool = False,
    ) -> Plan:
        """Returns the plan for `steps` steps, with `expected` of `units` units in each batch.

        Batches are Poisson-sampled, or cyclic if `in_turn`. Without a `noise_multiplier`, the plan
        has the least noise that keeps the budget. Raises UserError for a budget that guarantees
        nothing, or that no noise can keep.
        """
        if self.delta >= 1 / units:
            raise UserError(
                f"--algorithm.delta {self.delta:g} must be below 1 / {units:,} {self.unit}s. "
                f"Otherwise the guarantee allows publishing one of them: use {0.1 / units:.0e} or "
                "less"
            )
        if not 1 <= expected <= units:
            option = "--data.batch " if self.unit != "client" else ""
            raise UserError(
                f"a step cannot have {expected:,} of {units:,} {self.unit}s on average: use "
                f"{option}1 to {units:,}"
            )
        groups = round(units / expected) if in_turn else 0
        probability = float(np.float32(1 / groups if groups else expected / units))
        if noise_multiplier is None:
            noise_multiplier = self._least_noise(probability, groups, max(steps, 1))
        event = Event(_round_up(noise_multiplier), probability, groups)
        return Plan(event, probability * units, padded_batch_size(units, probability))

    def noise_for_rest(self, past: Spent, event: Event, steps: int) -> float | None:
        """Returns the least noise with which `steps` more releases, sampled as in `event`, keep the
        budget after those of the `past`. Returns None if these have left less than 1 % of it."""
        rest = replace(self, before=(*self.before, *past))
        if epsilon_of(rest.before, self.delta, COARSE) > 0.99 * self.epsilon:
            return None
        return _round_up(rest._least_noise(event.sampling_probability, event.groups, steps))

    def _least_noise(self, probability: float, groups: int, steps: int) -> float:
        """Returns the smallest noise multiplier that keeps the budget."""

        def by_rdp(noise: float) -> float:
            spent = [*self.before, (Event(noise, probability, groups), steps)]
            return rdp_epsilon(spent, self.delta * (1 - RESERVED))

        def by_pld(noise: float) -> float:
            spent = [*self.before, (Event(noise, probability, groups), steps)]
            return epsilon_of(spent, self.delta, COARSE)

        low, high = 0.0, 1.0
        # By RDP, earlier releases alone may exceed a budget that has some room by PLD.
        estimate = by_rdp if by_rdp(LARGEST_NOISE) <= self.epsilon or not self.before else by_pld
        while estimate(high) > self.epsilon:
            low, high = high, 2 * high
            if high > LARGEST_NOISE:
                raise UserError(
                    f"no noise keeps {steps:,} steps below ε = {self.epsilon:g} at δ = "
                    f"{self.delta:g}: use a larger --algorithm.epsilon"
                )
        high = _bisect(estimate, self.epsilon, max(low, SMALLEST_NOISE), high, 1e-2)
        # RDP overestimates ε, especially for few steps. So PLD may allow much less noise.
        low = high
        while low > SMALLEST_NOISE and by_pld(low) <= self.epsilon:
            high, low = low, 0.9 * low
        return _bisect(by_pld, self.epsilon, low, high, 1e-3)


def epsilon_of(spent: Spent, delta: float, grid: float = FINE) -> float:
    """Returns ε at `delta` of all events in `spent`.

    It covers batches that may overflow, and is infinite if `delta` is too small for them.
    """
    epsilon = pld_epsilon(spent, delta * (1 - RESERVED), grid)
    # The usual bound for close distributions, (1 + e^ε)·T·TAIL, is better for a small ε.
    steps = sum(count for _, count in spent)
    usual = (1 + math.exp(min(epsilon, 700.0))) * steps * TAIL
    full = sum(count * TAIL / event.sampling_probability for event, count in spent)
    return epsilon if min(usual, full) <= RESERVED * delta else math.inf


def _has_tiny_noise(spent: Spent) -> bool:
    return any(event.noise_multiplier < TINY_NOISE for event, count in spent if count)


def releases(spent: Spent) -> Spent:
    """Returns `spent`, where events of cyclic batches are replaced by one Gaussian release for each
    pass that has begun."""
    return [
        (Event(event.noise_multiplier, 1.0), -(-count // event.groups))
        if event.groups
        else (event, count)
        for event, count in spent
    ]


def rdp_epsilon(spent: Spent, delta: float) -> float:
    """Returns ε at `delta` from Rényi divergences, for one unit added or removed."""
    return _rdp_epsilon(_counted(spent), float(delta))


def _counted(spent: Spent) -> tuple[tuple[Event, int], ...]:
    """Returns the releases as the key of a cache. One run asks for the same ε several times."""
    return tuple((event, count) for event, count in releases(spent) if count > 0)


@lru_cache(maxsize=1024)
def _rdp_epsilon(events: Spent, delta: float) -> float:
    from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent, rdp

    accountant = rdp.RdpAccountant(ORDERS)
    for event, count in events:
        gaussian = GaussianDpEvent(event.noise_multiplier)
        accountant.compose(PoissonSampledDpEvent(event.sampling_probability, gaussian), count)
    return float(accountant.get_epsilon(delta))


def pld_epsilon(spent: Spent, delta: float, grid: float = FINE) -> float:
    """Returns ε at `delta` from privacy loss distributions, for one unit added or removed.

    `grid` is the step between privacy losses, unless they are very small or very large. Below
    `TINY_NOISE`, no grid has room for the losses, and the result is the upper bound of RDP.
    """
    return _pld_epsilon(_counted(spent), float(delta), grid)


@lru_cache(maxsize=1024)
def _pld_epsilon(events: Spent, delta: float, grid: float) -> float:
    if not events:
        return 0.0
    if _has_tiny_noise(events):
        return rdp_epsilon(events, delta)
    grid = _fitted_grid(events, grid)
    parts = (_loss_distribution(event, grid).self_compose(count) for event, count in events)
    total = reduce(lambda earlier, part: earlier.compose(part), parts)
    return float(total.get_epsilon_for_delta(delta))


def _fitted_grid(events: Spent, grid: float) -> float:
    """Returns a grid that suits the size of the losses. Every grid gives an upper bound on ε.

    Each step adds about grid²/6 to the variance of the privacy loss, so tiny losses need a finer
    grid. With little noise, losses grow as 1/z², and would need millions of points.
    """
    least = min(event.noise_multiplier for event, _ in events)
    if least < LITTLE_NOISE:
        return grid * 2.0 ** math.ceil(2 * math.log2(LITTLE_NOISE / least))
    if (steps := sum(count for _, count in events)) < 8:  # too few for the error to add up
        return grid
    variance = sum(count * q**2 * math.expm1(z**-2) for (z, q, _), count in events)
    deviation = math.sqrt(variance / steps)  # of one step's loss
    finer = COARSE
    while finer > max(deviation / 4, FINEST):
        finer /= 2
    return grid if finer == COARSE else min(grid, finer)


@lru_cache(maxsize=32)
def _loss_distribution(event: Event, grid: float) -> Any:
    from dp_accounting.pld import privacy_loss_distribution

    return privacy_loss_distribution.from_gaussian_mechanism(
        event.noise_multiplier,
        sampling_prob=event.sampling_probability,
        value_discretization_interval=grid,
        use_connect_dots=True,
    )


def _bisect(
    epsilon: Callable[[float], float], budget: float, low: float, high: float, tolerance: float
) -> float:
    """Returns the least noise between `low` and `high` whose `epsilon` is at most `budget`.

    The result may be too large by a share of `tolerance`. `high` must keep the budget.
    """
    while high - low > tolerance * high:
        middle = (low + high) / 2
        low, high = (low, middle) if epsilon(middle) <= budget else (middle, high)
    return high


def _round_up(number: float) -> float:
    """Returns the smallest float32 that is not below `number`."""
    rounded = np.float32(number)
    is_above = float(rounded) >= number  # as float64: NumPy would compare the rounded numbers
    return float(rounded if is_above else np.nextafter(rounded, np.float32(np.inf)))


KINDS = 16
"""Maximum number of different events in a ledger."""

NEIGHBORS = "add or remove one"
"""Neighboring relation of data sets, for the summary."""


class Ledger(NamedTuple):
    """The events of a run and their counts, as arrays in its state."""

    events: jax.Array  # [KINDS, 3] float32: one `Event` per row
    counts: jax.Array  # [KINDS] int32: how often each event happened; unused rows come last
    history: jax.Array  # [2, 8] uint32: digests of the settings so far (see `keys.continued`)


def empty() -> Ledger:
    """Returns an empty ledger."""
    return Ledger(
        jnp.zeros((KINDS, len(Event._fields)), jnp.float32),
        jnp.zeros((KINDS,), jnp.int32),
        jnp.zeros((2, 8), jnp.uint32),
    )


def add_event(ledger: Ledger, event: Event) -> Ledger:
    """Returns the ledger with one more `event`."""
    values = jnp.array(event, jnp.float32)
    is_usable = (ledger.counts == 0) | jnp.all(ledger.events == values, axis=1)
    row = jnp.argmax(is_usable)  # the row of this event, or the first unused one
    return ledger._replace(
        events=ledger.events.at[row].set(values), counts=ledger.counts.at[row].add(1)
    )


def spent(ledger: Any) -> Spent:
    """Returns the events of a ledger and their counts, on the host."""
    events, counts, _ = map(np.asarray, jax.device_get(ledger))
    return [
        (Event(float(event[0]), float(event[1]), int(event[2])), int(count))
        for event, count in zip(events, counts, strict=True)
        if count
    ]


class Account:
    """A privacy budget, and the part of it that a run has spent."""

    steps_per_round = 1
    """Number of releases that one entry of the ledger stands for."""

    def __init__(
        self,
        budget: Budget,
        event: Event,
        ledger_of: Callable[[Any], Ledger],
        with_ledger: Callable[[Any, Ledger], Any],
        is_simulation: bool = False,
        violations: tuple[str, ...] = (),
    ):
        """`event` is the release of each future step. `ledger_of(state)` returns the ledger, and
        `with_ledger(state, ledger)` the state with another one. In a simulation, the noise follows
        from a seed that is no secret. `violations` are the reasons why ε does not hold for the
        data of the run."""
        self.violations = violations
        self.budget, self.event, self.is_simulation = budget, event, is_simulation
        self._ledger_of, self._with_ledger = ledger_of, with_ledger
        self.lost: Spent = ()
        """Releases of the run that its state does not follow from."""

    def history(self, state: Any) -> np.ndarray:
        """Returns the history of settings in a state, uint32 [2, 8]."""
        return np.asarray(jax.device_get(self._ledger_of(state).history))

    def with_history(self, state: Any, history: np.ndarray) -> Any:
        """Returns the state with another history of settings."""
        ledger = self._ledger_of(state)
        placed = jax.device_put(history, ledger.history.sharding)
        return self._with_ledger(state, ledger._replace(history=placed))

    def with_ledger_of(self, state: Any, other: "Account", earlier: Any) -> Any:
        """Returns the state with the ledger of an `earlier` state, which has an `other` account."""
        ledger = jax.tree.map(
            lambda like, value: jax.make_array_from_callback(
                like.shape, like.sharding, np.asarray(value).__getitem__
            ),
            self._ledger_of(state),
            other._ledger_of(earlier),
        )
        return self._with_ledger(state, ledger)

    def observe(self, state: Any) -> dict[str, float]:
        """Returns the metrics `epsilon`, spent so far, and `delta` of the budget. If this ε does
        not hold, there is also `epsilon_holds`, which is 0."""
        epsilon = self.epsilon_after(state, 0)
        verdict = {"epsilon_holds": 0.0} if self.violations else {}
        return {"epsilon": epsilon, "delta": self.budget.delta, **verdict}

    def epsilon_after(self, state: Any, steps: int) -> float:
        """Returns the ε that will be spent after some more `steps`."""
        future = [(self.event, self.steps_per_round * steps)] if steps else []
        return epsilon_of(
            [*self.budget.before, *self.releases(state), *future], self.budget.delta, COARSE
        )

    def last_step(self, state: Any, step: int, steps: int) -> int:
        """Returns the last step after `step`, up to `steps`, that the budget allows.

        Raises BudgetSpent if the budget does not allow the next step, and UserError if the ledger
        is full.
        """
        past = self.releases(state)
        if other := {event.groups for event, _ in past} - {self.event.groups}:
            raise UserError(
                f"this run had {_batches(other.pop())} before, and would now have "
                f"{_batches(self.event.groups)}. An example could take part again too early for "
                "the privacy guarantee: keep --data.batch and --algorithm as they were"
            )
        kinds = [event for event, _ in spent(self._ledger_of(state))]
        # The ledger adds up the steps of one event, but two stretches can begin two passes.
        if self.event.groups and self.event in kinds[:-1]:
            raise UserError(
                f"this run had the noise {self.event.noise_multiplier:.4g} before its present one, "
                "and a return to it could hide a pass over the data from ε: use "
                f"{setting('algorithm.noise_multiplier')} {kinds[-1].noise_multiplier:.9g}, or a "
                "new value"
            )
        if len(kinds) == KINDS and self.event not in kinds:
            raise UserError(
                f"this run already has {KINDS} different combinations of noise and batch size, the "
                "maximum: use the --algorithm.noise-multiplier and --data.batch of one of them"
            )

        def fits(end: int) -> bool:
            return self.epsilon_after(state, end - step) <= self.budget.epsilon

        if fits(steps):
            return steps
        if not fits(step + 1):
            raise BudgetSpent(
                f"{self.summary(state)}: one more step with noise {self.event.noise_multiplier:.3g}"
                f" would exceed the budget of ε = {self.budget.epsilon:g}: use a larger "
                f"{setting('algorithm.noise_multiplier')} or {setting('algorithm.epsilon')}"
            )
        return bisect_left(range(steps), True, lo=step + 2, key=lambda end: not fits(end)) - 1

    def end_of_loop(self, state: Tree, step: int, steps: int) -> int:
        """Is `last_step` for a loop that may have taken all its `steps`, under another budget."""
        if step < steps:
            return self.last_step(state, step, steps)
        if (epsilon := self.epsilon_after(state, 0)) > self.budget.epsilon:
            raise UserError(
                f"this state has already spent ε = {epsilon:.3g}, more than the budget of "
                f"{self.budget.epsilon:g}: train a new one, in a new folder"
            )
        return steps

    def summary(self, state: Any) -> str:
        """Returns a sentence with the ε spent so far, and everything that defines it."""
        rows = self.releases(state)
        steps = sum(count for _, count in rows)
        events = ", ".join(
            f"{count:,} with noise {event.noise_multiplier:.4g} and "
            + (
                f"{event.groups:,} groups"
                if event.groups
                else f"q = {event.sampling_probability:.4g}"
            )
            for event, count in rows
        )
        sampling = "cyclic batches" if self.event.groups else "Poisson sampling"
        epsilon = epsilon_of([*self.budget.before, *rows], self.budget.delta)
        accountant = "RDP" if _has_tiny_noise([*self.budget.before, *rows]) else "PLD"
        schema = " and the estimates in the schema" if self.budget.before else ""
        return (
            f"{steps:,} steps{schema} have spent ε = {epsilon:.3f} at δ = "
            f"{self.budget.delta:g} per {self.budget.unit} ({NEIGHBORS}, {sampling}, "
            f"{accountant} accountant)"
            + (f": {events}" if events else "")
            + (f" (this {does_not_hold(self.violations)})" if self.violations else "")
        )

    def releases(self, state: Any) -> Spent:
        """Returns everything that a run with this state has released."""
        total = dict(spent(self._ledger_of(state)))
        for event, count in self.lost:
            total[event] = total.get(event, 0) + count
        return [(event, self.steps_per_round * count) for event, count in total.items()]


# Reasons why ε does not hold for a model. `research.data.privacy_units` has those of the data.
PUBLIC_SEED = (
    "the seed of noise and sampling is in config.json, so this run is a simulation and protects "
    "nobody"
)
CANARIES = "canaries are made from private examples, which then count more than once"
PRIVATE_PARENT = "the initial weights come from a private run, whose ε is not included"
SEEN_BY_PARENT = "the initial weights were trained on the same data without noise"
OTHER_UNIT = "the steps of an earlier run protected another unit of privacy"
UNKNOWN_UNIT = "nothing shows that the steps of an earlier run protected the same unit of privacy"
UNKNOWN_WEIGHTS = "nothing shows that the initial weights were trained without the private data"
SEEN_BY_TEACHER = "the teacher was trained on the same data without noise"
PRIVATE_TEACHER = "the teacher comes from a private run, whose ε is not included"
UNKNOWN_TEACHER = "nothing shows how the teacher was trained"
ONLY_SITES_KNOW = "each site keeps its own ledger: export the model in the folder of a site"
TRUE_LABELS = "some steps of the student have trained on the private examples"
BEST_STEP = "the best step was chosen by held-out records without noise"
CHOSEN_PARENT = "the step of the parent was chosen by its records without noise"
STOPPED_EARLY = "a callback stopped the run at this step, by metrics without noise"
MAYBE_STOPPED_EARLY = "a callback may have stopped the run at this step, by metrics without noise"
CROSSED_DEVICES = "an earlier version let a collective of the model mix units across devices"
UNPROVEN_GHOST = (
    "an earlier version used ghost clipping, and nothing shows that it clipped single examples"
)
UNPREPARED = "nothing shows that an earlier version prepared each unit without the others"
UNBOUNDED_INFLUENCE = "the model mixes examples, so that clipping does not bound their influence"

OF_STEPS = (BEST_STEP, STOPPED_EARLY, MAYBE_STOPPED_EARLY)
"""Reasons that concern one checkpoint of a run, and not the others."""
OF_OWN_CODE = (
    "nothing shows that the arrays which you gave to `from_loss`, or which your code brings along, "
    "were made without the private data",
    "an earlier version did not record whether your code brings weights along (`research evaluate` "
    "checks that)",
)
"""Reasons in the records of version 0.11, which end when the user declares the weights public."""
NO_PROOF = "nothing shows"
"""The first words of each reason about a thing of unknown origin."""
OF_ANCESTORS = (PRIVATE_PARENT, SEEN_BY_PARENT, CHOSEN_PARENT, OTHER_UNIT)
OF_TEACHER = (SEEN_BY_TEACHER, PRIVATE_TEACHER)
OF_MODEL = (CROSSED_DEVICES, UNBOUNDED_INFLUENCE)


def is_unproven(reason: str) -> bool:
    """Returns whether a reason is a missing proof, and no known fault."""
    return reason.startswith(NO_PROOF) or reason in (ONLY_SITES_KNOW, UNPROVEN_GHOST, *OF_OWN_CODE)


def is_of_data(reason: str) -> bool:
    """Returns whether a reason is about the preprocessing of a run's data."""
    others = (PUBLIC_SEED, CANARIES, *OF_ANCESTORS, *OF_TEACHER, *OF_MODEL, *OF_STEPS)
    return reason not in others and not is_unproven(reason)


def does_not_hold(violations: Sequence[str]) -> str:
    """Returns the warning for an ε with these `violations`."""
    verb = "may" if all(map(is_unproven, violations)) else "does"
    return f"ε {verb} not hold, because {'; '.join(violations)}"


def _batches(groups: int) -> str:
    return f"cyclic batches of {groups:,} groups" if groups else "Poisson-sampled batches"
