"""Training algorithms, with one file for each algorithm:

    synchronous/     one model, sharded over the mesh
    replicated/      several models that exchange gradients or parameters
    asynchronous/    workers and a parameter server
    federated/       clients that train on their own data
    private/         differential privacy for every training example
    ensembles/       several models whose predictions are combined

`ALGORITHMS` has all of them by name. To add an algorithm, write its file and add a line to that
table.

`algorithm.py` has the interface that all algorithms implement, and `setup.py` and `training.py`
have the parts that a run needs. The base classes and the engine of a family are in its folder
`engine`, and build on `methods/`. The files `own_*.py` apply them to your loss.

An algorithm of your own is a `ReplicatedAlgorithm` that returns a `Rule`, or a `FederatedAlgorithm`
with a `client_update`. This module exports both with their parts.
"""

from research.algorithms.algorithm import Algorithm
from research.algorithms.asynchronous.async_easgd import AsyncEASGD
from research.algorithms.asynchronous.async_sgd import AsyncSGD
from research.algorithms.asynchronous.backup_workers import BackupWorkers
from research.algorithms.asynchronous.buffered_sgd import BufferedSGD
from research.algorithms.asynchronous.dc_asgd import DelayCompensatedSGD
from research.algorithms.asynchronous.decoupled_diloco import DecoupledDiLoCo
from research.algorithms.asynchronous.engine.virtual_time import (
    ConstantDurations,
    ExponentialDurations,
    LogNormalDurations,
    UniformDurations,
)
from research.algorithms.asynchronous.hogwild import Hogwild
from research.algorithms.asynchronous.staleness_aware import StalenessAwareSGD
from research.algorithms.ensembles.batch_ensemble import BatchEnsemble
from research.algorithms.ensembles.deep_ensemble import DeepEnsemble
from research.algorithms.ensembles.snapshot_ensemble import SnapshotEnsemble
from research.algorithms.federated.agnostic import AgnosticFedAvg
from research.algorithms.federated.ditto import Ditto
from research.algorithms.federated.engine.base import (
    AggregationSettings,
    ClientStorageSettings,
    FederatedAlgorithm,
    LocalEpochSettings,
    LocalStepSettings,
)
from research.algorithms.federated.engine.client_privacy import ClientPrivacy
from research.algorithms.federated.engine.method import (
    Client,
    ClientUpdate,
    MeanUpdate,
    Server,
    difference,
    zeros_like,
)
from research.algorithms.federated.fedavg import FedAvg
from research.algorithms.federated.fedavg_dp_sgd import FedAvgDPSGD
from research.algorithms.federated.fedbuff import FedBuff
from research.algorithms.federated.fedcm import FedCM
from research.algorithms.federated.feddyn import FedDyn
from research.algorithms.federated.fednova import FedNova
from research.algorithms.federated.fedper import FedPer
from research.algorithms.federated.fedprox import FedProx
from research.algorithms.federated.fedrep import FedRep
from research.algorithms.federated.fedsgd import FedSGD
from research.algorithms.federated.ifca import IFCA
from research.algorithms.federated.mimelite import MimeLite
from research.algorithms.federated.pfedme import PFedMe
from research.algorithms.federated.q_fedavg import QFedAvg
from research.algorithms.federated.scaffold import Scaffold
from research.algorithms.federated.secure_dp_sgd import SecureDPSGD
from research.algorithms.private.dp_ftrl import DPFTRL
from research.algorithms.private.dp_sgd import DPSGD, AdaptiveClip
from research.algorithms.replicated.adasum import Adasum
from research.algorithms.replicated.decentralized_sgd import DecentralizedSGD
from research.algorithms.replicated.demo import DeMo
from research.algorithms.replicated.diloco import DiLoCo
from research.algorithms.replicated.easgd import EASGD
from research.algorithms.replicated.engine.base import AveragingAlgorithm, ReplicatedAlgorithm
from research.algorithms.replicated.engine.rule import (
    Rule,
    ScheduledMessages,
    always,
    at,
    every,
    unchanged,
)
from research.algorithms.replicated.gradient_averaging import GradientAveraging
from research.algorithms.replicated.gradient_push import GradientPush
from research.algorithms.replicated.local_sgd import LocalSGD
from research.algorithms.replicated.noloco import NoLoCo
from research.algorithms.replicated.post_local_sgd import PostLocalSGD
from research.algorithms.replicated.slowmo import SlowMo
from research.algorithms.replicated.sparseloco import SparseLoCo
from research.algorithms.replicated.sparta import SPARTA
from research.algorithms.replicated.streaming_diloco import StreamingDiLoCo
from research.algorithms.setup import Setup
from research.algorithms.synchronous.synchronous import Synchronous
from research.algorithms.training import Training
from research.base.configuration import choices
from research.methods.engine import Engine
from research.parallel.spmd.side_by_side import side_by_side
from research.recipe.evaluation.one_model import Evaluator, evaluator_of

ALGORITHMS: dict[str, type[Algorithm]] = {
    "synchronous": Synchronous,
    # replicated
    "gradient-averaging": GradientAveraging,
    "adasum": Adasum,
    "local-sgd": LocalSGD,
    "post-local-sgd": PostLocalSGD,
    "diloco": DiLoCo,
    "slowmo": SlowMo,
    "noloco": NoLoCo,
    "sparseloco": SparseLoCo,
    "sparta": SPARTA,
    "demo": DeMo,
    "streaming-diloco": StreamingDiLoCo,
    "easgd": EASGD,
    "decentralized-sgd": DecentralizedSGD,
    "gradient-push": GradientPush,
    # asynchronous
    "async-sgd": AsyncSGD,
    "staleness-aware-sgd": StalenessAwareSGD,
    "dc-asgd": DelayCompensatedSGD,
    "hogwild": Hogwild,
    "async-easgd": AsyncEASGD,
    "buffered-sgd": BufferedSGD,
    "decoupled-diloco": DecoupledDiLoCo,
    "backup-workers": BackupWorkers,
    # federated
    "fedsgd": FedSGD,
    "fedavg": FedAvg,
    "fedprox": FedProx,
    "scaffold": Scaffold,
    "feddyn": FedDyn,
    "fednova": FedNova,
    "mimelite": MimeLite,
    "fedcm": FedCM,
    "fedper": FedPer,
    "fedrep": FedRep,
    "ditto": Ditto,
    "pfedme": PFedMe,
    "ifca": IFCA,
    "q-fedavg": QFedAvg,
    "agnostic": AgnosticFedAvg,
    "fedbuff": FedBuff,
    "fedavg-dp-sgd": FedAvgDPSGD,
    "secure-dp-sgd": SecureDPSGD,
    # private
    "dp-sgd": DPSGD,
    "dp-ftrl": DPFTRL,
    # ensembles
    "deep-ensemble": DeepEnsemble,
    "snapshot-ensemble": SnapshotEnsemble,
    "batch-ensemble": BatchEnsemble,
}
"""All algorithms, by their names on the command line."""

choices(Algorithm, ALGORITHMS)

__all__ = [
    "ALGORITHMS",
    "DPFTRL",
    "DPSGD",
    "EASGD",
    "IFCA",
    "SPARTA",
    "AdaptiveClip",
    "Adasum",
    "AggregationSettings",
    "AgnosticFedAvg",
    "Algorithm",
    "AsyncEASGD",
    "AsyncSGD",
    "AveragingAlgorithm",
    "BackupWorkers",
    "BatchEnsemble",
    "BufferedSGD",
    "Client",
    "ClientPrivacy",
    "ClientStorageSettings",
    "ClientUpdate",
    "ConstantDurations",
    "DeMo",
    "DecentralizedSGD",
    "DecoupledDiLoCo",
    "DeepEnsemble",
    "DelayCompensatedSGD",
    "DiLoCo",
    "Ditto",
    "Engine",
    "Evaluator",
    "ExponentialDurations",
    "FedAvg",
    "FedAvgDPSGD",
    "FedBuff",
    "FedCM",
    "FedDyn",
    "FedNova",
    "FedPer",
    "FedProx",
    "FedRep",
    "FedSGD",
    "FederatedAlgorithm",
    "GradientAveraging",
    "GradientPush",
    "Hogwild",
    "LocalEpochSettings",
    "LocalSGD",
    "LocalStepSettings",
    "LogNormalDurations",
    "MeanUpdate",
    "MimeLite",
    "NoLoCo",
    "PFedMe",
    "PostLocalSGD",
    "QFedAvg",
    "ReplicatedAlgorithm",
    "Rule",
    "Scaffold",
    "ScheduledMessages",
    "SecureDPSGD",
    "Server",
    "Setup",
    "SlowMo",
    "SnapshotEnsemble",
    "SparseLoCo",
    "StalenessAwareSGD",
    "StreamingDiLoCo",
    "Synchronous",
    "Training",
    "UniformDurations",
    "always",
    "at",
    "difference",
    "evaluator_of",
    "every",
    "side_by_side",
    "unchanged",
    "zeros_like",
]
