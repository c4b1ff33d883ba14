"""Where the modules and the names of version 0.1 are today, and the warning for such a name.

All paths are below `research`.
"""

import sys
import warnings

from research.errors import UserError

warned: set[str] = set()
"""The names for which this process has warned."""


class DeprecatedName(DeprecationWarning, FutureWarning):
    """A name of an earlier version, which still works."""


class Removed(UserError, ImportError):
    """A name of an earlier version, which cannot be forwarded."""


def removed(old: str, new: str) -> Removed:
    """Returns the error for a name that is gone."""
    return Removed(f"{old} of version 0.1 no longer exists: use {new}")


def deprecated(old: str, new: str) -> None:
    """Warns once of the name `old`, at the line of the program that uses it."""
    if old in warned:
        return
    warned.add(old)
    frame = sys._getframe()
    inside = ("research", "dataclasses", "importlib")
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in inside:
        frame = frame.f_back
    place = frame.f_code.co_filename, frame.f_lineno, frame.f_globals.get("__name__", "")
    warnings.warn_explicit(f"{old} is deprecated: use {new}", DeprecatedName, *place)


PACKAGES = {
    "exchange.privacy": "privacy",
    "exchange.secure_aggregation": "secure_aggregation",
    "exchange.robust": "aggregation.robust",
    "exchange": "communication",
    "learning.ensemble": "algorithms.ensembles",
    "learning": "algorithms",
    "planning": "cost",
    "reporting": "plots",
}
"""Packages that have moved with their modules. Inner packages come first."""

MODULES = {
    "algorithms.federated.server_round": "algorithms.federated.engine.round",
    "algorithms.replicas_on_a_device": "learner.stack",
    "algorithms.synchronous.gradients": "learner.gradient_average",
    "algorithms.synchronous.model_functions": "compatibility.model_functions",
    "algorithms.synchronous.pipelined": "learner.pipelined",
    "data.outside": "data.images.out_of_distribution",
    "data.taught": "data.distillation",
    "data.vocabulary": "data.tokenizers.tokenizer",
    "deployment.actors.methods": "deployment.actors.server",
    "engine": "deployment.actors.run",
    "exchange.attacks": "aggregation.attacks",
    "exchange.groups": "aggregation.groups",
    "exchange.senders": "aggregation.senders",
    "exchange.stages": "aggregation.stages",
    "exchange.updates": "aggregation.updates",
    "fields": "tools.cli.options",
    "inspection": "runs.planning.inspect",
    "launching": "tools.cli.launch",
    "learners": "runs.preparation.setup",
    "learning.asynchronous.asynchronous_config": "algorithms",
    "learning.asynchronous.move_rules": "algorithms",
    "learning.asynchronous.turns": "algorithms",
    "learning.attack_config": "aggregation.attacks",
    "learning.ensemble.combination": "learner.evaluation.combination",
    "learning.ensemble.ensemble_config": "algorithms",
    "learning.federated.aggregation_config": "aggregation",
    "learning.federated.federated_config": "algorithms",
    "learning.gradients": "learner.gradient_average",
    "learning.objective": "losses",
    "learning.optimizer": "optimizers",
    "learning.private.privacy_config": "algorithms",
    "learning.replicated.exchange_config": "algorithms",
    "parallel.arithmetic": "parallel.compiling.flops",
    "parallel.collectives": "parallel.compiling.collectives",
    "parallel.device_groups": "parallel.compiling.collectives",
    "parallel.hlo": "parallel.compiling.hlo",
    "parallel.wire": "communication.message",
    "planning.communication": "cost.expected_communication",
    "planning.inspection": "cost.inspect_program",
    "prepared": "runs.preparation.prepare",
    "restored": "runs.preparation.restore",
    "results": "tools.reproduction.definition",
    "trained": "runs.results.evaluate",
    "training.combiners": "learner.evaluation.combination",
    "training.evaluation": "learner.evaluation.totals",
    "training.evaluation_of_clients": "learner.evaluation.totals",
    "training.evaluation_of_ensembles": "learner.evaluation.ensembles",
    "training.uncertainty": "learner.evaluation.ensembles",
}

CALLABLE = ("cli.main", "reproduction.reproduce", "runs.train")
"""Functions that have become modules, each with a function of its own name."""

SECTIONS = {
    f"{name}Config": f"compatibility.sections:{name}Config"
    for name in (
        *("Aggregation", "Asynchronous", "Attack", "Ensemble", "Exchange", "Federated"),
        *("Optimizer", "Partition", "Privacy"),
    )
}

ADAPTER = "compatibility.adapters:"
LEARNERS = "compatibility.learners:"

NAMES = {
    "training.loop": {"train": ADAPTER + "train_in_loop"},
    "cli": {"main": "tools.cli.main:main"},
    "data": {
        "BatchesInTurn": "!research.data.CyclicBatches, with secret keys in place of a seed",
        "Federation": ADAPTER + "Federation",
        "Members": "data:MemberBatches",
        "PartitionConfig": SECTIONS["PartitionConfig"],
        "Taught": "data:DistillationData",
        "Vocabulary": "data:Tokenizer",
        "outside": "data:ood_examples",
        "poisoned": ADAPTER + "poisoned",
        "triggered": "data:add_trigger",
        "vocabulary_from_json": ADAPTER + "vocabulary_from_json",
    },
    "deployment.actors": {
        "Deck": ADAPTER + "Deck",
        "InTurn": "deployment.actors:SequentialStepQueue",
        "Pushed": "deployment.actors:Push",
        "Taken": "deployment.actors:AppliedPush",
        **dict.fromkeys(
            ("Method", "OfGradients", "OfMoves", "method_of"), "deployment.actors:ServerModel"
        ),
    },
    "exchange": {"Exchange": "communication:Collective", "Moment": "communication:StepContext"},
    "exchange.privacy": {
        "Account": LEARNERS + "Account",
        "Clipped": "privacy:ClipFactors",
        "Ledger": "!research.privacy.Ledger, which also has a `history`",
        "adapted": "!research.privacy.adapt_bounds, with counts that have their noise already",
        "audited": "privacy:audit",
        "clipped": "privacy:clip_factors",
        "correlated": "privacy:correlate",
        "gaussian": "!research.privacy.gaussian, with a secret key of 256 bits",
        "no_past": "privacy:initial_past",
    },
    "exchange.stages": {
        "Round": "aggregation.stages:AggregationContext",
        "Several": "aggregation.stages:StackedUpdates",
    },
    "exchange.attacks": {"Attack": ADAPTER + "Attack"},
    "exchange.robust": {
        name: ADAPTER + name
        for name in (
            *("MIXINGS", "RULES", "Robust", "RobustRule"),
            *("attack_stage", "check_breakdown", "robust", "rule_stage"),
        )
    },
    "exchange.secure_aggregation": {
        "SMALLEST_COHORT": "aggregation.secure:MIN_CLIENTS",
        **{name: ADAPTER + name for name in ("Client", "Round", "Server", "simulate")},
    },
    "experiment": SECTIONS,
    "learning": {
        **SECTIONS,
        **{
            name: LEARNERS + name
            for name in (
                *("BatchEnsemble", "Clipping", "Durations", "Ensemble", "Federated", "Private"),
                *("LocalWorkers", "Rounds", "Rule", "Snapshots", "Synchronous", "Traits"),
            )
        },
        "Asynchronous": "algorithms.asynchronous.engine.functions:GradientFunctions",
        "BackupWorkers": "algorithms.asynchronous.backup_workers:BackupWorkersFunctions",
        "AsynchronousState": ("algorithms.asynchronous.engine.functions:GradientServerState"),
        "BatchEnsembleState": "algorithms.ensembles.batch_ensemble:BatchEnsembleState",
        "EnsembleState": "algorithms.ensembles.deep_ensemble:DeepEnsembleState",
        "FederatedState": "algorithms.federated.engine.round:FederatedState",
        "Learner": "algorithms:Functions",
        "LocalWorkersState": "algorithms.asynchronous.engine.functions:LocalStepState",
        "Member": "algorithms.ensembles.engine:Member",
        "MoveRule": "algorithms.asynchronous.engine.parameter_server:UpdateRule",
        "Plan": "learner.stack:Schedule",
        "Predictions": "learner.evaluation.ensembles:Predictions",
        "PrivateState": "algorithms.private.engine.base:PrivateState",
        "Replicated": "algorithms.replicated.engine.functions:ReplicatedFunctions",
        "ReplicatedState": "algorithms.replicated.engine.functions:ReplicatedState",
        "ServerRule": "algorithms.asynchronous.engine.parameter_server:GradientRule",
        "SnapshotState": "algorithms.ensembles.snapshot_ensemble:SnapshotState",
        "State": "algorithms.algorithm:State",
        "StepMetrics": "learner:StepMetrics",
        "Totals": ADAPTER + "Totals",
        "TrainState": "learner:TrainState",
        "cross_entropy": ADAPTER + "cross_entropy",
        "places": "algorithms.private.engine.clipping:padded_batch",
    },
    "learning.asynchronous": {
        "Center": "algorithms.asynchronous.engine.parameter_server:UpdateServer",
        "Meeting": "algorithms.asynchronous.engine.virtual_time:MergePolicy",
        "Turns": "algorithms.asynchronous.engine.virtual_time:LocalStepTimeline",
    },
    "learning.federated": {
        **{
            name: f"compatibility.federated:{name}"
            for name in ("Algorithm", "Client", "Server", "by_optimizer")
        },
        "Replies": "algorithms.federated.engine.method:MeanUpdate",
        "Reply": "algorithms.federated.engine.method:ClientUpdate",
        "Population": "algorithms.federated.engine.round:Population",
        "check_private_rounds": ADAPTER + "check_private_rounds",
    },
    "prepared": {"Prepared": "compatibility.prepared:Prepared"},
    "reporting": {
        "of_one_model": "runs.plots:with_gradient_traffic",
        "timeline": ADAPTER + "timeline",
    },
    "reproduction": {
        name: f"tools.reproduction.reproduce:{name}"
        for name in ("Measurement", "Reproduction", "Results", "Run", "names", "reproduce")
    },
    "restored": {"Restored": "runs.preparation.restore:LoadedRun"},
    "runs": {"resume": "runs.train:resume", "train": "runs.train:train"},
    "trained": {
        "evaluate": ADAPTER + "evaluate",
        "export": "runs.results.export:export",
        "sample": ADAPTER + "sample",
    },
    "training.evaluation": {"totals_of": ADAPTER + "totals_of"},
    "training.evaluation_of_clients": {"sums_by_client": ADAPTER + "sums_by_client"},
}
"""For an old module and those below it, the names that did not just move with it. A text after `!`
is the replacement of a name that cannot be forwarded."""
