"""The definition of a comparison: its methods, model sizes, seeds, networks and claims.

It is a Python file that defines `comparison = Comparison(...)`, such as
`configs/bench/low_communication.py`. `--add` takes a method from another file.
"""

import dataclasses
import hashlib
import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from research.algorithms import Algorithm
from research.base.configuration import default_of, nearest, with_value
from research.base.file_status import is_file
from research.base.user_code.modules import load_file
from research.base.user_code.source import source_of
from research.cost.goodput import Assumptions
from research.errors import UserError
from research.experiment import Experiment
from research.optimizers import Optimizer, ScheduledOptimizer, with_learning_rate
from research.recipe import ModelConfig

EVALUATIONS = 6
"""Number of evaluations in a run. They are the points of its curve."""
CHECKPOINTS = 3
"""Number of checkpoints in a run."""


@dataclass(frozen=True)
class Method:
    """A method of training, with its settings."""

    name: str
    """Name of the method in tables and figures."""
    algorithm: Algorithm
    """The algorithm with all settings that are not tuned."""
    optimizer: Optimizer | None = None
    """Optimizer of the replicas (None: that of the comparison)."""
    values: tuple[float, ...] | None = None
    """Values to try for the tuned setting (None: those of the comparison)."""
    tuned: str = "optimizer.learning_rate"
    """The setting that is tuned, such as `algorithm.outer_learning_rate`."""
    paper: str = ""
    """Address of the paper."""


@dataclass(frozen=True)
class Size:
    """A model, and how long it is trained."""

    name: str
    """Name of the size in tables and figures."""
    model: ModelConfig
    """The model of this size."""
    steps: int
    """Number of steps of each run."""
    batch: int
    """Number of examples per step, for all replicas together."""
    rate: float = 1.0
    """Factor of all learning rates: larger models need lower ones."""


@dataclass(frozen=True)
class Failures:
    """A cluster whose devices fail, as `research.cost.goodput` simulates it."""

    devices: int
    """Number of devices of all replicas together."""
    assumptions: Assumptions = Assumptions()
    """Times between failures, for a repair, and for a recovery."""


@dataclass(frozen=True)
class Network:
    """A network between replicas, for estimates of the duration of training."""

    name: str
    """Name of the network in tables."""
    bandwidth: float
    """Bits per second."""
    latency: float
    """Seconds per message."""
    failures: Failures | None = None
    """Failures of the machines on this network (None: there are none)."""


@dataclass(frozen=True)
class Claim:
    """An effect that a paper reports: the loss of one method is at most that of another."""

    text: str
    """The effect, in one sentence."""
    source: str
    """Where the paper reports it."""
    lower: tuple[str, ...]
    """The methods with the lower loss. Losses of several methods are multiplied, so that `lower=(A,
    b)` and `higher=(B, a)` state that A/a is at most B/b."""
    higher: tuple[str, ...]
    """The methods with the higher loss, as many as in `lower`."""
    margin: float = 0.0
    """How far the loss may lie above, in percent."""


@dataclass(frozen=True)
class Scaling:
    """Methods that differ only in their number of replicas. One power law is fitted to them."""

    name: str
    """The name of the group."""
    methods: tuple[str, ...]
    """The names of its methods."""


@dataclass(frozen=True)
class Comparison:
    """Methods that are compared with equal models, data, tokens and numbers of tuning runs."""

    title: str
    """Heading of the page."""
    base: Experiment
    """Data, optimizer, mesh and evaluation of all runs."""
    methods: tuple[Method, ...]
    """The first method is the baseline, whose time per step is used for all methods."""
    sizes: tuple[Size, ...]
    """The models on which all methods are compared."""
    quick: Size
    """Size for `--quick`."""
    values: tuple[float, ...]
    """Values of the tuned setting that each method tries."""
    seeds: tuple[int, ...] = (1, 2, 3)
    """Seeds of the runs that are reported."""
    tuning_seed: int = 0
    """Seed of the runs that choose among `values`."""
    networks: tuple[Network, ...] = ()
    """The networks for which the duration of training is estimated."""
    claims: tuple[Claim, ...] = ()
    """Effects from papers, each of which gets a verdict."""
    scaling: tuple[Scaling, ...] = ()
    """Groups of methods to which a power law is fitted."""
    introduction: str = ""
    """Text for the top of the page, in Markdown."""
    widenings: int = 0
    """Number of further values that a method may try. While its best value is its lowest or highest
    one, it tries the next one beyond, at the ratio of the last two."""

    def check(self) -> None:
        """Raises UserError if the methods are not compared fairly, or if names are wrong."""
        names = [method.name for method in self.methods]
        for kind, each in (("methods", names), ("sizes", [size.name for size in self.sizes])):
            if not each or len(set(each)) < len(each):
                raise UserError(f"{kind} must have different names, but are: {', '.join(each)}")
        for method in self.methods:
            values = self.values_of(method)
            if len(set(values)) != len(self.values) or len(set(values)) < len(values):
                raise UserError(
                    f"{method.name} tries {len(values)} values of {method.tuned}, but every method "
                    f"must try {len(self.values)} different ones: change its `values`"
                )
            if self.widenings and min(values) <= 0:
                raise UserError(
                    f"{method.name} tries the value {min(values):g}, but `widenings` multiplies "
                    "values: use values above 0, or widenings=0"
                )
        if self.tuning_seed in self.seeds or len(set(self.seeds)) < len(self.seeds):
            raise UserError(
                f"seeds {self.seeds} must be different, and must not contain the tuning seed "
                f"{self.tuning_seed}: use other seeds"
            )
        for claim in self.claims:
            if len(claim.lower) != len(claim.higher):
                raise UserError(f"the claim {claim.text!r} needs as many methods on both sides")
        uses = [(name, claim.text) for claim in self.claims for name in claim.lower + claim.higher]
        uses += [(name, scaling.name) for scaling in self.scaling for name in scaling.methods]
        for name, use in uses:
            if name not in names:
                raise UserError(f"there is no method {name!r} for {use!r}: {nearest(name, names)}")

    def values_of(self, method: Method) -> tuple[float, ...]:
        """Returns the values that `method` tries for its tuned setting."""
        return self.values if method.values is None else method.values

    def small(self) -> "Comparison":
        """Returns the comparison for `--quick`: a tiny model, one value and one seed."""

        def middle(values: tuple[float, ...]) -> tuple[float, ...]:
            return (sorted(values)[len(values) // 2],)

        methods = [replace(m, values=m.values and middle(m.values)) for m in self.methods]
        run = replace(self.base.run, evaluate_batches=1)
        return replace(
            self,
            base=replace(self.base, run=run),
            methods=tuple(methods),
            sizes=(self.quick,),
            values=middle(self.values),
            seeds=self.seeds[:1],
            claims=(),
            widenings=0,
        )

    def experiment(self, method: Method, size: Size, value: float, seed: int) -> Experiment:
        """Returns the experiment of one run, without its folder.

        If n workers take turns, the run has n times the steps, each with 1/n of the batch. So a
        worker computes as many gradients as a replica of other methods, from as many tokens.
        """
        turns = method.algorithm.workers_in_turn()
        if size.batch % turns:
            raise UserError(
                f"{method.name} has {turns} workers, which do not divide the batch of size "
                f"{size.name}, {size.batch}: use another number of workers"
            )
        steps, optimizer = turns * size.steps, method.optimizer or self.base.optimizer
        if isinstance(optimizer, ScheduledOptimizer):
            warmup, decay = optimizer.warmup_steps, optimizer.decay_steps
            optimizer = replace(
                optimizer, warmup_steps=turns * warmup, decay_steps=decay and turns * decay
            )
        # All sizes are evaluated on the same examples, whatever their batches are.
        validation_examples = self.base.run.evaluate_batches * self.base.data.batch
        run = replace(
            self.base.run.ready_for(["steps"]),
            steps=steps,
            seed=seed,
            log_every=max(steps // (4 * EVALUATIONS), 1),
            evaluate_every=steps // EVALUATIONS,
            evaluate_batches=turns * math.ceil(validation_examples / size.batch),
            checkpoint_every=steps // CHECKPOINTS,
            keep_checkpoints=1,
        )
        experiment = replace(
            self.base,
            model=size.model,
            data=with_value(self.base.data, "batch", size.batch // turns),
            algorithm=method.algorithm,
            optimizer=optimizer,
            run=run,
        )
        experiment = with_value(experiment, method.tuned, value)
        if size.rate == 1:
            return experiment
        rate = size.rate * with_learning_rate(experiment.optimizer).learning_rate
        return with_value(experiment, "optimizer.learning_rate", rate)


def chosen[Named: (Method, Size)](
    records: Sequence[Named], names: Sequence[str], option: str
) -> tuple[Named, ...]:
    """Returns the records with these names. Raises UserError if `option` has an unknown name."""
    known = [record.name for record in records]
    for name in names:
        if name not in known:
            raise UserError(f"{option} {name}: {nearest(name, known)}")
    return tuple(record for record in records if record.name in names)


def settings(record: Any) -> str:
    """Returns a record as text, without the fields that have their default values.

    So the text stays the same if a later version adds a setting.
    """
    if isinstance(record, tuple):
        return f"({', '.join(map(settings, record))})"
    if not dataclasses.is_dataclass(record) or isinstance(record, type):
        return re.sub(" at 0x[0-9a-f]+", "", repr(record))  # functions have other addresses
    parts = []
    for field in dataclasses.fields(record):
        value = getattr(record, field.name)
        if value != default_of(field):
            parts.append(f"{field.name}={settings(value)}")
    return f"{type(record).__name__}({', '.join(parts)})"


def run_name(method: Method, size: Size, value: float, seed: int, experiment: Experiment) -> str:
    """Returns the name of a run. Its end is a digest, so that other settings are another run.
    So is other code in the user's own files."""
    contents = [settings(experiment).encode(), *(file.content for file in source_of(experiment))]
    digest = hashlib.sha256(b"".join(contents)).hexdigest()[:6]
    slug = re.sub(r"\W+", "-", method.name.lower()).strip("-")
    return f"{size.name}-{slug}-{value:g}-seed{seed}-{digest}"


def load_comparison(path: Path) -> Comparison:
    """Returns the `comparison` that a Python file defines, checked."""
    if not is_file(path):
        raise UserError(
            f"there is no file {path}: give a comparison, such as those in configs/bench"
        )
    comparison = getattr(load_file(path), "comparison", None)
    if not isinstance(comparison, Comparison):
        raise UserError(f"{path} defines no `comparison = Comparison(...)`")
    comparison.check()
    return comparison


def load_method(path: Path) -> Method:
    """Returns the `method` that a Python file defines. Raises UserError if there is none."""
    if not is_file(path):
        raise UserError(f"--add {path} is no file: give one that defines `method = Method(...)`")
    method = getattr(load_file(path), "method", None)
    if not isinstance(method, Method):
        raise UserError(f"--add {path} defines no `method = Method(...)`: add this line to it")
    return method
