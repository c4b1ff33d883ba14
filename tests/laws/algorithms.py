"""The table of the laws: every algorithm, and the places where it must hold them.

A new algorithm is a row here. Every law then runs over it.
"""

from collections.abc import Callable
from dataclasses import fields, replace
from typing import Any, Literal, NamedTuple

import pytest

from research.aggregation import Clip
from research.aggregation.attacks import ALIE
from research.aggregation.robust import CenteredClipping, Median
from research.algorithms import (
    DPFTRL,
    DPSGD,
    EASGD,
    IFCA,
    SPARTA,
    AdaptiveClip,
    Adasum,
    AgnosticFedAvg,
    Algorithm,
    AsyncEASGD,
    AsyncSGD,
    BackupWorkers,
    BatchEnsemble,
    BufferedSGD,
    ConstantDurations,
    DecentralizedSGD,
    DecoupledDiLoCo,
    DeepEnsemble,
    DelayCompensatedSGD,
    DeMo,
    DiLoCo,
    Ditto,
    ExponentialDurations,
    FedAvg,
    FedAvgDPSGD,
    FedBuff,
    FedCM,
    FedDyn,
    FedNova,
    FedPer,
    FedProx,
    FedRep,
    FedSGD,
    GradientAveraging,
    GradientPush,
    Hogwild,
    LocalSGD,
    LogNormalDurations,
    MimeLite,
    NoLoCo,
    PFedMe,
    PostLocalSGD,
    QFedAvg,
    Scaffold,
    SecureDPSGD,
    SlowMo,
    SnapshotEnsemble,
    SparseLoCo,
    StalenessAwareSGD,
    StreamingDiLoCo,
    Synchronous,
    UniformDurations,
)
from research.communication import QSGD, BFloat16, Exchange, Int8, Mean, PowerSGD, Sign, TopK
from research.data import Quantity
from research.experiment import MeshConfig, Optimizer
from tests.laws.models import SMALL
from tests.laws.run import Run


class Place(NamedTuple):
    """A mesh, the number of models on it, and what they learn."""

    mesh: MeshConfig
    models: int | None = None
    """Replicas or members (None: one for each device along `replica`)."""
    case: str | None = None
    """Name in `SMALL` (None: that of the algorithm)."""
    microbatches: int = 1


PLACES = {
    "replica8": Place(MeshConfig(replica=8)),
    "replica4": Place(MeshConfig(replica=4)),
    "replica4-tensor2": Place(MeshConfig(replica=4, tensor=2)),
    "replica2-fsdp2-tensor2": Place(MeshConfig(replica=2, fsdp=2, tensor=2), 4),
    "replica2-data2-fsdp2": Place(MeshConfig(replica=2, data=2, fsdp=2), microbatches=2),
    "replica2-stage2-data2": Place(MeshConfig(replica=2, stage=2, data=2), None, "text", 2),
    "data2-fsdp2": Place(MeshConfig(data=2, fsdp=2)),
    "data2-fsdp2-tensor2": Place(MeshConfig(data=2, fsdp=2, tensor=2)),
}

COMMON = ("replica2-fsdp2-tensor2",)
"""Two models on a device, whose arrays are split in two ways: the place for an algorithm that sees
nothing new at the others. Every program takes its time to compile."""
EVERYWHERE = (*COMMON, "replica8", "replica2-stage2-data2")


class Row(NamedTuple):
    """An algorithm, and how it holds the laws."""

    algorithm: Algorithm
    places: tuple[str, ...] = COMMON
    """Where the algorithm sees something new. The laws that need one place take the first."""
    gradients: Literal["own", "shared", "one"] = "own"
    """In the first step every model has its own gradient, or all get the same; or there is one
    model."""
    rounds: bool = False
    """Whether numbers are rounded to levels, or chosen by their size. A number next to a border may
    then fall on either side, so that a few numbers differ, and nearly all are equal."""
    case: str = "table"
    """What is learned, by its name in `SMALL`."""

    def with_models(self, count: int | None) -> Algorithm:
        """Returns the algorithm with `count` replicas or members, if it has any."""
        names = {"replicas", "members"} & {field.name for field in fields(self.algorithm)}
        return replace(self.algorithm, **dict.fromkeys(names, count))

    def run(self, name: str, optimizer: Optimizer | None = None) -> Run:
        """Returns the algorithm at the place of that name in `PLACES`."""
        place = PLACES[name]
        case = SMALL[place.case or self.case]
        if optimizer is not None:
            case = replace(case, optimizer=optimizer)  # type: ignore[arg-type]
        return Run(case, place.mesh, self.with_models(place.models), place.microbatches)


def of_one_model(rows: dict[str, Row]) -> dict[str, Row]:
    """Returns the rows of algorithms whose optimizer gets one gradient."""
    return {name: row._replace(gradients="one") for name, row in rows.items()}


SYNCHRONOUS = of_one_model({"synchronous": Row(Synchronous(), ("data2-fsdp2-tensor2",))})

# Replicas -------------------------------------------------------------------------------------


def averaging(exchange: Exchange, places: tuple[str, ...] = COMMON, **row: Any) -> Row:
    """Returns the row of a way to average gradients."""
    return Row(GradientAveraging(exchange=exchange), places, "shared", **row)


REPLICATED = {
    "diloco": Row(DiLoCo(period=2), EVERYWHERE),
    "gradient-averaging": averaging(Mean(), EVERYWHERE),
    # It divides by the norm of a gradient, and with two classes that of a bias may cancel.
    "adasum": Row(Adasum(), case="digits"),
    "local-sgd": Row(LocalSGD(period=2)),
    "local-sgd-groups": Row(LocalSGD(period=2, exchange=Mean(groups=2))),
    "post-local-sgd": Row(PostLocalSGD(period=2, first_local_step=1), gradients="shared"),
    "slowmo": Row(SlowMo(period=2, optimizer_momentum="reset")),
    "noloco": Row(NoLoCo(period=1)),
    "sparseloco": Row(SparseLoCo(period=2, share=0.2), rounds=True, case="digits"),
    "sparta": Row(SPARTA(period=4)),
    "demo": Row(DeMo(share=0.2, signs=False), gradients="shared", rounds=True, case="digits"),
    "diloco-pretrained": Row(DiLoCo(period=2, first_local_step=1), gradients="shared"),
    "diloco-int8": Row(DiLoCo(period=2, exchange=Int8()), rounds=True),
    "diloco-centered-clipping": Row(DiLoCo(period=2, exchange=CenteredClipping())),
    "streaming-diloco": Row(StreamingDiLoCo(period=4, fragments=2, overlap=1)),
    "easgd": Row(EASGD(period=2, alpha=0.1)),
    "decentralized-sgd": Row(DecentralizedSGD(graph="torus")),
    "gradient-push": Row(GradientPush()),
    "bfloat16": averaging(BFloat16(), rounds=True),
    "int8": averaging(Int8(), rounds=True),
    "sign": averaging(Sign(), EVERYWHERE, rounds=True),
    "sign-steps": Row(GradientAveraging(exchange=Sign(), combines="steps"), rounds=True),
    "qsgd": averaging(QSGD(), rounds=True),
    "top-k": averaging(TopK(0.05, momentum_correction=0.5), rounds=True, case="digits"),
    "top-k-warm-up": Row(
        GradientAveraging(exchange=TopK(0.05, 0.5, whole_vectors=True), sparsity_warmup_steps=2),
        gradients="shared",
        rounds=True,
        case="digits",
    ),
    "power-sgd": averaging(PowerSGD(rank=2)),
    "median": Row(
        GradientAveraging(exchange=Median(mix_neighbors=True), worker_momentum=0.5),
        gradients="shared",
    ),
}

# Workers around a server ----------------------------------------------------------------------

SERVERS = (*COMMON, "replica4", "data2-fsdp2", "replica2-stage2-data2")
"""Workers on several devices, one on each, and all on the same ones."""
EXPONENTIAL = ExponentialDurations()

ASYNCHRONOUS = of_one_model(
    {
        "async-sgd": Row(AsyncSGD(durations=EXPONENTIAL)),
        "staleness-aware-sgd": Row(StalenessAwareSGD(durations=LogNormalDurations())),
        "dc-asgd": Row(DelayCompensatedSGD(compensation=0.5, durations=UniformDurations())),
        "dc-asgd-adaptive": Row(
            DelayCompensatedSGD(compensation=0.1, compensation_decay=0.9), SERVERS
        ),
        "hogwild": Row(Hogwild(share=0.5, durations=ConstantDurations(slow_factor=2.0))),
        "async-easgd": Row(AsyncEASGD(period=2, alpha=0.2, durations=EXPONENTIAL)),
        "buffered-sgd": Row(BufferedSGD(period=1, durations=EXPONENTIAL)),
        "decoupled-diloco": Row(DecoupledDiLoCo(period=1, quorum=2, durations=EXPONENTIAL)),
        "backup-workers": Row(BackupWorkers(durations=EXPONENTIAL), SERVERS[:3]),
    }
)

# Ensembles ------------------------------------------------------------------------------------

ENSEMBLES = {
    # Members never communicate, so that every place shows something new.
    "deep-ensemble": Row(DeepEnsemble(), (*COMMON, "replica8", "replica2-data2-fsdp2")),
    **of_one_model(
        {
            "batch-ensemble": Row(BatchEnsemble()),
            "snapshot-ensemble": Row(SnapshotEnsemble(), ("replica4-tensor2",)),
        }
    ),
}

# Clients --------------------------------------------------------------------------------------

ROUNDS: dict[str, Any] = {"partition": Quantity(num_clients=16), "clients_per_round": 8}
EPOCHS: dict[str, Any] = {**ROUNDS, "local_epochs": 2, "stragglers": 0.5}
OWN_NOISE: dict[str, Any] = {"noise_multiplier": 1.0, "sampling_probability": 0.5, "seed": 5}

FEDERATED = of_one_model(
    {
        name: Row(algorithm, ("replica4-tensor2",), case="clients")
        for name, algorithm in {
            "fedavg": FedAvg(**EPOCHS),
            "fedsgd": FedSGD(**ROUNDS),
            "fedavg-robust": FedAvg(
                **EPOCHS,
                weighting="uniform",
                aggregate=(Clip(2.0), CenteredClipping()),
                client_momentum=0.5,
                attack=ALIE(),
            ),
            "fedprox": FedProx(**EPOCHS),
            "scaffold": Scaffold(**EPOCHS),
            "feddyn": FedDyn(**EPOCHS),
            "fednova": FedNova(**EPOCHS),
            "mimelite": MimeLite(**EPOCHS),
            "fedcm": FedCM(**EPOCHS),
            "fedper": FedPer(**EPOCHS),
            "fedrep": FedRep(**EPOCHS),
            "ditto": Ditto(**EPOCHS),
            "pfedme": PFedMe(**EPOCHS),
            "ifca": IFCA(**EPOCHS),
            "q-fedavg": QFedAvg(**EPOCHS),
            "agnostic": AgnosticFedAvg(**EPOCHS),
            "fedbuff": FedBuff(**EPOCHS, concurrent_clients=16),
            "fedavg-dp-sgd": FedAvgDPSGD(**ROUNDS, **OWN_NOISE, local_steps=2),
            "secure-dp-sgd": SecureDPSGD(**ROUNDS, **OWN_NOISE, min_survivors=5),
        }.items()
    }
)

# Privacy --------------------------------------------------------------------------------------

BUDGET: dict[str, Any] = {"noise_multiplier": 1.0, "microbatch": 8, "seed": 5}

PRIVATE = of_one_model(
    {
        name: Row(algorithm, ("data2-fsdp2-tensor2",))
        for name, algorithm in {
            "dp-sgd": DPSGD(**BUDGET),
            "dp-sgd-adaptive": DPSGD(**BUDGET, adaptive_clip=AdaptiveClip()),
            "dp-sgd-exact": DPSGD(**BUDGET, exact_noise=True),
            "dp-ftrl": DPFTRL(**BUDGET, bands=3),
        }.items()
    }
)

FAMILIES = (SYNCHRONOUS, REPLICATED, ASYNCHRONOUS, ENSEMBLES, FEDERATED, PRIVATE)
ROWS: dict[str, Row] = {name: row for family in FAMILIES for name, row in family.items()}
EXAMPLES = {name: ROWS[name] for name in (next(iter(family)) for family in FAMILIES)}
"""The first algorithm of each family."""


def marks(name: str, place: int = 0) -> tuple[pytest.MarkDecorator, ...]:
    """Returns the marks of a row. `make test` runs a law for `EXAMPLES`, at their first places."""
    return () if name in EXAMPLES and place == 0 else (pytest.mark.long,)


def over_places(rows: dict[str, Row] = ROWS) -> Callable[[Any], Any]:
    """Runs a test for every algorithm at each of its places, as `(row, place)`."""
    return pytest.mark.parametrize(
        ("row", "place"),
        [
            pytest.param(row, place, id=f"{name}-{place}", marks=marks(name, number))
            for name, row in rows.items()
            for number, place in enumerate(row.places)
        ],
    )


def over_algorithms(rows: dict[str, Row] = ROWS) -> Callable[[Any], Any]:
    """Runs a test for every algorithm, as `row`."""
    return pytest.mark.parametrize(
        "row", [pytest.param(row, id=name, marks=marks(name)) for name, row in rows.items()]
    )
