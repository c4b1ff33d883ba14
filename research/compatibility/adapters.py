"""Functions and classes of version 0.1 whose arguments or results have changed."""

import functools
import inspect
import json
from collections.abc import Callable
from dataclasses import dataclass, fields, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Literal, NamedTuple

import jax
import numpy as np
from flax import nnx

from research import data
from research.aggregation import secure
from research.aggregation.robust.rule import combine_gathered, mix_nearest_neighbors
from research.base import formats
from research.base.configuration import check
from research.base.run_config import RunConfig
from research.compatibility.algorithms import parts_of
from research.compatibility.choices import AGGREGATION, ATTACK, PARTITION
from research.compatibility.moved import deprecated, removed
from research.compatibility.sections import AggregationConfig, AttackConfig, Sections
from research.data.federated.cohorts import LocalWork
from research.learner.evaluation import totals as by_client
from research.learner.evaluation.ensembles import AVERAGE_MEMBER
from research.learner.evaluation.totals import sums_of
from research.losses import CrossEntropy
from research.models import TransformerConfig
from research.models.sampling.generation import Sampling
from research.parallel.spmd.mesh import MeshConfig
from research.run_folder.hooks import plan_snapshot
from research.run_folder.storage.folder import RunFolder
from research.runs import plots
from research.runs.loop import hooks
from research.runs.loop.loop import Loop
from research.runs.results.evaluate import evaluate as evaluate_run
from research.runs.results.sample import sample as sample_texts


def build(self: Any, specification: Any, key: jax.Array) -> Any:
    """Returns the model of a config, from a random key."""
    deprecated("build(specification, key)", "build(specification, nnx.Rngs(key))")
    return self.build(specification, nnx.Rngs(key))


def checker(record: Any, name: str) -> Callable[[], None]:
    """Returns the method `check` of a record whose ranges are in its types now."""
    return lambda: check(record, type(record).__name__)


def sample(
    path: Path,
    prompt: str,
    tokens: int = 256,
    temperature: float = 0.8,
    top_k: int | None = None,
    seed: int = 0,
    change: Callable[[Any], Any] = lambda e: e,
) -> str:
    """Prints and returns one text of a run's language model."""
    sampling = Sampling(temperature, top_k)
    return sample_texts(path, [prompt], tokens, sampling, seed=seed, change=change)[0]


def evaluate(path: Path, change: Callable[[Any], Any] = lambda e: e) -> dict[str, Any]:
    """Returns the test metrics of a run. The rows of an ensemble have their old names."""
    result = evaluate_run(path, change)
    for table in ("combinations", "reliability") if "ensemble" in result else ():
        result["ensemble"][table] = {
            name.replace(AVERAGE_MEMBER, "a member").replace("best on", "best by"): row
            for name, row in result["ensemble"][table].items()
        }
    return result


def timeline(schedule: Any, path: Path | None = None) -> Any:
    """Draws one pipeline schedule."""
    return plots.timeline(schedule, path=path)


def vocabulary_from_json(text: str) -> Any:
    """Returns the tokenizer in the text of a vocabulary.json."""
    content = formats.TOKENIZER.read(json.loads(text), "the vocabulary")
    return data.tokenizer_from_json(json.dumps(content))


@dataclass(frozen=True)
class Federation:
    """A `dataset`, and the clients of each split."""

    dataset: Any
    partition: Any
    train: data.Clients
    validation: data.Clients
    test: data.Clients

    @classmethod
    def of(cls, dataset: Any, partition: Any) -> "Federation":
        """Returns the old form of a `FederatedDataset`."""
        return cls(dataset, partition, *map(dataset.clients_of, SPLITS))

    def to_json(self) -> dict[str, Any]:
        """Returns the content of clients.json."""
        return _federated(self).files()["clients"]


SPLITS = ("train", "validation", "test")


def _federated(old: Federation) -> data.FederatedDataset:
    dataset = {each.name: getattr(old.dataset, each.name) for each in fields(data.Dataset)}
    clients = {f"{split}_clients": getattr(old, split) for split in SPLITS}
    return data.FederatedDataset(**dataset, **clients, partition=PARTITION.record(old.partition))


def federate(dataset: data.Dataset, config: Any) -> Federation:
    """Divides a data set among clients by a `PartitionConfig`."""
    partition = PARTITION.record(config)
    deprecated("PartitionConfig", f"research.data.{type(partition).__name__}")
    return Federation.of(data.federate(dataset, partition), config)


def poisoned(federation: Federation, byzantine: Any, kind: str, target: int = 0) -> Federation:
    """Returns the data after the attack `label_flip` or `backdoor`."""
    if kind == "label_flip":
        return Federation.of(
            data.flip_labels(_federated(federation), byzantine), federation.partition
        )
    dataset = data.insert_backdoor(_federated(federation), byzantine, target)
    return Federation.of(dataset, federation.partition)


class Totals(NamedTuple):
    """Sums of the loss, of correct predictions and of targets."""

    loss: jax.Array
    correct: jax.Array
    targets: jax.Array

    def add(self, other: "Totals") -> "Totals":
        """Returns the totals of both."""
        return Totals(*(a + b for a, b in zip(self, other, strict=True)))


def correct(totals: Any, name: str) -> jax.Array:
    """Returns the number of correct predictions in today's totals."""
    return totals.metrics["accuracy"]


def cross_entropy(logits: Any, targets: Any, weights: Any = None, soft: Any = None) -> Totals:
    """Returns the totals of the cross-entropy over a batch."""
    batch = {"targets": targets, "weights": weights, "soft": soft}
    totals = CrossEntropy().totals(logits, {k: v for k, v in batch.items() if v is not None})
    return Totals(totals.loss, totals.metrics["accuracy"], totals.targets)


def totals_of(evaluate_batch: Any, state: Any, batches: Any) -> np.ndarray:
    """Returns the `Totals` of each batch or example, [n, 3]."""
    sums = sums_of(evaluate_batch, state, batches)
    return np.stack([sums[name] for name in ("loss", "accuracy", "targets")], axis=-1)


def sums_by_client(totals: np.ndarray, owners: np.ndarray, clients: int) -> np.ndarray:
    """Returns the sums of `totals` [examples, 3] for each client, [clients, 3]."""
    columns = {str(number): column for number, column in enumerate(totals.T)}
    return np.stack(list(by_client.sums_by_client(columns, owners, clients).values()), axis=-1)


def of_message(signed: Any, name: str) -> Any:
    """Returns a field of a message, which had no signature around it."""
    return getattr(signed.message, name)


_server = functools.cache(secure.Identity)
"""Returns the server of all old rounds. They named none, so they work within one process only."""


class Round(secure.RoundContext):
    """A secure sum whose server is this process."""

    def __init__(
        self,
        identities: tuple[bytes, ...],
        size: int,
        threshold: int,
        neighbors: int | None = None,
        minimum: int | None = None,
        nonce: bytes | None = None,
        smallest: int = secure.MIN_CLIENTS,
        **newer: Any,
    ):
        newer = {"server": _server().public, **newer} | ({} if nonce is None else {"nonce": nonce})
        super().__init__(
            identities,
            size,
            threshold,
            neighbors=neighbors,
            minimum=minimum,
            smallest=smallest,
            **newer,
        )


class Server(secure.Server):
    """The server of a `Round`."""

    def __init__(self, round: Round):
        super().__init__(round, _server())


class Client(secure.Client):
    """A client of a `Round`, without a lasting record of the rounds that it has answered."""

    def __init__(self, round: Round, number: int, identity: secure.Identity, values: np.ndarray):
        super().__init__(round, number, identity, values, secure.MemoryRecord())


def simulate(round: Round, identities: Any, values: np.ndarray, drops: Any = None) -> Any:
    """Runs a `Round` with all its clients."""
    return secure.simulate(round, _server(), identities, values, drops)


def train_in_loop(
    step_function: Any, state: Any, feed: Any, run: Any, *, start: int, logger: Any, **parts: Any
) -> tuple[Any, int]:
    """Runs a `Loop` with the arguments of `research.training.loop.train`."""
    training: Any = SimpleNamespace(
        evaluate=lambda state, split, limit: parts["evaluate"](state),
        extra_metrics=parts.get("extra_metrics", lambda step, state: {}),
        warnings=(),
        functions=SimpleNamespace(
            metrics_before=lambda step, state: {},
            step_warning=lambda values: None,
            stop_reason=parts.get("stop_reason", lambda values: None),
        ),
        batches=SimpleNamespace(indexes=parts["indexes"]),
    )
    loop = Loop(training, run, RunFolder(parts["folder"]), parts["checkpoints"], parts["stop"])
    loop.state, loop.step, loop.progress = state, start, parts["progress"]
    loop.on_record.append(logger.write)
    if (best := parts.get("best")) is not None:
        loop.on_evaluation.append(functools.partial(hooks.save_if_best, loop, best))
    if (skipped := parts.get("skipped")) is not None:
        loop.on_metrics.append(functools.partial(hooks.count_skipped, loop, skipped))
    if (snapshots := parts.get("snapshots")) is not None:
        loop.on_step.append(functools.partial(plan_snapshot, loop, snapshots))
    loop.train(step_function, feed, logger, parts.get("unlogged"))
    return loop.state, loop.step


# Constructors with another order of arguments -----------------------------------------------------


def _in_old_order(kind: Any, names: str, **old_defaults: Any) -> Callable[..., None]:
    """Returns an `__init__` of the dataclass `kind` whose positional arguments are `names`."""
    Parameter, today = inspect.Parameter, inspect.signature(kind).parameters
    defaults = {name: each.default for name, each in today.items()} | old_defaults
    old = [
        Parameter(
            name, Parameter.POSITIONAL_OR_KEYWORD, default=defaults.get(name, Parameter.empty)
        )
        for name in ("self", *names.split())
    ]
    signature = inspect.Signature([*old, Parameter("newer", Parameter.VAR_KEYWORD)])

    def init(*arguments: Any, **keywords: Any) -> None:
        deprecated(f"{kind.__name__} with so many positional arguments", "keywords")
        given = signature.bind(*arguments, **keywords).arguments
        self, newer = given.pop("self"), given.pop("newer", {})
        kind.__init__(self, **old_defaults | given | newer)

    vars(init)["__signature__"] = signature
    return init


run_config = _in_old_order(
    RunConfig,
    "directory steps seed log_every evaluate_every evaluate_batches checkpoint_every "
    "snapshot_every keep_checkpoints keep_every sample_tokens initialize_from tensorboard "
    "wandb_project compilation_cache",
)
transformer_config = _in_old_order(
    TransformerConfig,
    "layers width heads key_value_heads head_dim hidden experts experts_per_token capacity_factor "
    "balance_loss router_z_loss positions rope_theta normalization epsilon activation tied_head "
    "bias dropout vocabulary_size initial_deviation dtype remat unroll attention "
    "context_parallelism",
    remat="none",
    context_parallelism="ring",
)
dataset = _in_old_order(
    data.Dataset,
    "name train validation test specification unit vocabulary digest test_is_validation columns "
    "clients",
)


def cohorts(
    self: Any,
    source: Any,
    clients: Any,
    cohort: int,
    batch: int | None,
    epochs: int,
    seed: int,
    sampling: Any = "uniform",
    failing: float = 0.0,
    stragglers: float = 0.0,
    devices: int = 1,
    waiting: bool = True,
    most: int | None = None,
    places: int | None = None,
    secret: int | None = None,
) -> None:
    """Initializes `Cohorts`. A secret seed is refused, because it is too short to be a key."""
    if secret is not None:
        raise removed("Cohorts(secret=...)", "secret `keys` in place of a seed")
    deprecated("Cohorts(..., batch, epochs, ...)", "research.data.Cohorts with a LocalWork")
    work = LocalWork(batch, epochs, most, stragglers, waiting)
    data.Cohorts.__init__(
        self, source, clients, cohort, work, seed, sampling, failing, devices, places
    )


def step(
    self: Any,
    learner: Any,
    model: Any,
    batch: int,
    pipeline: Any,
    platform: str,
    replicas: Any = None,
    server: Any = None,
    clients: Any = None,
) -> None:
    """Initializes the `Step` of the cost formulas. Its platform is that of the learner's mesh."""
    deprecated("Step(learner, model, batch, pipeline, platform)", "Step.of")
    type(self).__init__(self, replicas or server or clients or learner, model, batch, pipeline)
    if platform != self.platform:
        raise removed(f"a Step for {platform} on another platform", "a topology, as in `inspect`")


def launch_elastic(options: Any, program: list[str] | None = None) -> int:
    """Launches `program`, which was the second argument."""
    from research.deployment import elastic

    deprecated("launch_elastic(options, program)", "the keyword `program`")
    return elastic.launch_elastic(options, program=program)


class Deck:
    """Base of a queue of steps, whose subclass has the old names of the methods."""

    def take(self, worker: int) -> Any:
        """Returns the steps of the worker's next lease, or None."""

    def give_back(self, worker: int, steps: Any) -> None:
        """Takes back steps that were not used."""

    def to_json(self, lent: list[Any]) -> Any:
        """Returns the remaining steps, with those that are `lent`."""

    def put_back(self, worker: int, steps: Any) -> None:
        """Calls `give_back`, for today's server."""
        self.give_back(worker, steps)


def check_private_rounds(federated: Any, privacy: Any) -> None:
    """Raises UserError for rounds whose privacy for clients has no analysis."""
    privacy = replace(privacy, unit="client")
    parts = parts_of(Sections(federated=federated, privacy=privacy))
    parts["algorithm"].check(MeshConfig(), parts["optimizer"], 1)


# Robust aggregation -------------------------------------------------------------------------------

RobustRule = Literal[tuple(AGGREGATION.rows)[1:]]  # type: ignore[valid-type]
MIXINGS = {"nearest_neighbors": mix_nearest_neighbors}


@dataclass(frozen=True)
class Robust:
    """A robust rule by its name."""

    rule: str
    byzantine: int = 0
    radius: float = 1.0
    mixing: Any = "none"

    @property
    def record(self) -> Any:
        """Today's rule."""
        config = AggregationConfig(**vars(self))
        return AGGREGATION.record(config, mix_neighbors=self.mixing != "none")

    @property
    def least(self) -> int:
        """Minimum number of updates."""
        return self.record.min_updates

    def init(self, like: Any) -> Any:
        """Returns the initial state."""
        return self.record.init(like)

    def apply(self, x: Any, alive: jax.Array, before: Any) -> Any:
        """Returns the combination of the updates x [n, ...], and the new state."""
        return self.record.apply(x, alive, before)


class _Rule:
    """An entry of `RULES`."""

    def __init__(self, name: str):
        kind = AGGREGATION.row(name)[0]
        self.name, self.times, self.more = name, kind.factor, kind.offset
        self.remembers = kind.uses_previous

    def least(self, byzantine: int) -> int:
        return Robust(self.name, byzantine).least

    def apply(self, x: Any, alive: jax.Array, byzantine: int, radius: float, before: Any) -> Any:
        return Robust(self.name, byzantine, radius).record.combine(x, alive, before)


RULES = {name: _Rule(name) for name in AGGREGATION.rows}


def Attack(name: str, strength: float | None = None) -> Any:
    """Returns an attack on updates by its name."""
    return ATTACK.record(AttackConfig(name, strength=strength))


def check_breakdown(robust: Robust, count: int, of_what: str, flags: tuple[str, str]) -> None:
    """Raises UserError if `count` updates are too few for a rule."""
    robust.record.check_count(count, of_what, flags[1])


def robust(rule: Robust, momentum: float = 0.0, attack: Any = None, attackers: int = 0) -> Any:
    """Returns the collective that combines the updates of replicas by a `rule`."""
    return combine_gathered(rule.record, momentum, attack, attackers)


def rule_stage(robust: Robust) -> Any:
    """Returns a rule as the last stage of a chain."""
    return robust.record.functions(())


def attack_stage(attack: Any, byzantine: np.ndarray) -> Any:
    """Returns an attack of the `byzantine` clients as a stage."""
    return attack.stage(byzantine)
