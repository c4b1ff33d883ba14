"""Gives today's classes and functions the members and parameters that earlier releases had."""

import functools
import importlib
from collections.abc import Callable
from types import ModuleType
from typing import Any

from research.compatibility.moved import ADAPTER, LEARNERS, deprecated, removed

SECTION_NAMES = "exchange asynchronous federated ensemble partition attack privacy".split()  # noqa: SIM905
MODELS = [f"{name}Config" for name in ("CNN", "LSTM", "Linear", "MLP", "ResNet", "Transformer")]

FIELDS = {
    "algorithms.asynchronous.engine.parameter_server:GradientRule": "share=share_sent",
    "algorithms.federated.engine.method:ClientUpdate": "descent=result move=delta more=extra "
    "own=state",
    "algorithms.federated.engine.method:LocalResult": "sums=metrics",
    "algorithms.federated.engine.method:MeanUpdate": "move=delta more=extra share=participation",
    "deployment.federation.messages:SiteMessage": "facts=metadata",
    "algorithms.ensembles.engine:Member": "frozen=frozen_at",
    "algorithms.federated.engine.round:FederatedState": "shared=server",
    "algorithms.federated.engine.round:Population": "minimum=min_clients",
    "algorithms.private.engine.base:PrivateState": "past=past_noise",
    "data:Dataset": "vocabulary=tokenizer",
    "data:TextConfig": "vocabulary=tokenizer",
    "deployment.actors:Lease": "since=start_time",
    "deployment.actors:Push": "numbers=metrics",
    "privacy:Groups": "many=size",
}
"""Renamed fields of records, which are both members and parameters."""

MEMBERS = {
    **FIELDS,
    "algorithms.federated.engine.method:LocalTraining": "one=model rate=learning_rate "
    "share=learning_rate_factor split=is_split",
    "algorithms.private.engine.clipping:ClippedSum": "sums=metrics cut=clipped",
    "algorithms.replicated.engine.rule:Rule": "sendings=scheduled_messages facts=constant_metrics",
    "algorithms.algorithm:Functions": "complaint=stop_reason events=extra_inputs one=single "
    "observe=extra_metrics in_rounds=to_pipeline_layout sendings=scheduled_messages",
    "compatibility.model_functions:ModelFunctions": "merged=module updated=update",
    "communication:Replicas": "seats=per_device sum_inside=sum_in_group trade=all_to_all "
    "sum_of_groups=sum_over_groups",
    "communication:StepContext": "each=map_leaves living=num_alive own_key=replica_key",
    "hosts.system.hardware:Rates": "products=matmuls of_product=of_matmul",
    "cost.plans:PlannedTime": "products=matmuls",
    "cost.step_time:StepTime": "products=matmuls",
    "data:Canaries": "each=as_source",
    "data:Cohorts": "filling=padding in_words=summary members=sampled_clients",
    "deployment.actors:SequentialStepQueue": "give_back=put_back",
    "deployment.actors:ParameterServer": "absent=worker_absent lost=worker_lost observe=metrics "
    "recall=restore record=to_json",
    "deployment.actors:ServerModel": "own=start_parameters take=apply",
    "parallel.spmd.layout:BatchLayout": "own=local_rows",
    "privacy:Account": "in_words=summary",
    "privacy:Audit": "in_words=summary",
    "runs.preparation.restore:LoadedRun": "learner=functions",
    "aggregation.stages:StageFunctions": "sees=input gives=output sent=bytes_sent "
    "bounds=bounds_norm counts_alike=needs_uniform_weights least=min_updates",
    "aggregation.secure:FixedPoint": "largest=max_integer room=max_summands",
    "aggregation.secure:RoundContext": "least=min_clients",
    "run_folder.storage.folder:RunFolder": "leave_no_trace=remove_if_unused "
    "write_again=add_environment",
}
"""Renamed members, as `old=new`."""

KEYWORDS = {
    **FIELDS,
    "algorithms.asynchronous.backup_workers:BackupWorkersFunctions": "one=single rounds=timeline",
    "algorithms.asynchronous.engine.functions:GradientFunctions": "one=single",
    "algorithms.private.engine.clipping:padded_batch": "most=examples",
    "algorithms.replicated.engine.functions:ReplicatedFunctions": "one=single plan=schedule",
    "algorithms.replicated.engine.rule:bytes_before": "sendings=scheduled_messages",
    "communication:Replicas": "seats=per_device",
    "aggregation.stages:AggregationContext": "who=clients",
    "cost.step:Step.of": "learner=functions",
    "data:DistillationData": "answers=labels",
    "data:MemberBatches": "share=member_data",
    "deployment.actors:SequentialStepQueue.to_json": "lent=leased",
    "deployment.actors:ParameterServer": "method=model deck=queue total=total_steps meeting=policy "
    "bound=maximum_staleness size=bytes_per_update on_taken=on_applied",
    "deployment.actors:ParameterServer.push": "pushed=push",
    "deployment.actors:ParameterServer.restore": "record=content",
    "deployment.actors:ParameterServer.tick": "least=hang_seconds",
    "deployment.actors:ServerModel": "learner=functions",
    "deployment.actors:ServerModel.apply": "pushed=push",
    "deployment.actors:Worker": "learner=functions",
    "models:Specification": "classes=outputs",
    "runs.plots:goodputs": "assumed=assumptions",
    "privacy:Audit.summary": "at_most=upper",
    "aggregation.secure:Client.receive": "message=signed",
    "aggregation.secure:Server.receive": "message=signed",
    "aggregation.secure:encode": "message=signed",
}
"""Renamed parameters, as `old=new`."""

SECTION, OPTIMIZER = "compatibility.experiments:section", "compatibility.experiments:as_optimizer"
COMPUTED = {
    "data.streams:Stream": {"hold_out": "data.stream_splits:hold_out()"},
    "experiment:Experiment": dict.fromkeys(SECTION_NAMES, SECTION),
    "compatibility.sections:OptimizerConfig": dict.fromkeys(
        ("build", "constant", "learning_rate_schedule"), OPTIMIZER
    ),
    "losses:Totals": {"correct": ADAPTER + "correct"},
    "aggregation.secure.messages:Signed": {"values": ADAPTER + "of_message"},
    "data:ImageShift": {"check": ADAPTER + "checker"},
    "runs.loop:RunConfig": {"check": ADAPTER + "checker"},
    **{
        f"compatibility.sections:{name.title()}Config": {"build": f"{LEARNERS}_build_{name}()"}
        for name in ("asynchronous", "ensemble", "exchange", "federated")
    },
    "compatibility.sections:PrivacyConfig": {
        "build": LEARNERS + "_build_privacy()",
        "decided": LEARNERS + "_decided()",
    },
}
"""Members that a function of (object, name) computes. With `()`, the function is a method."""

CALLS: dict[str, tuple[str, dict[Any, str]]] = {
    "experiment:Experiment": (
        "compatibility.experiments:create",
        {3: "OptimizerConfig", "optimizer": "OptimizerConfig", **dict.fromkeys(SECTION_NAMES, "")},
    ),
    "data:federate": (ADAPTER + "federate", {1: "PartitionConfig", "config": ""}),
    "data:Cohorts": (ADAPTER + "cohorts", {4: "int int64 NoneType", "cohort": "", "epochs": ""}),
    "data:PoissonBatches": ("!secret `keys` in place of a seed", {5: "int", "seed": ""}),
    "data:Dataset": (ADAPTER + "dataset", {11: "NaturalClients"}),
    "cost.step:Step": (ADAPTER + "step", {5: "str", "platform": ""}),
    "deployment.elastic:launch_elastic": (ADAPTER + "launch_elastic", {1: "list"}),
    "models:TransformerConfig": (ADAPTER + "transformer_config", {14: "str"}),
    "runs.loop:RunConfig": (ADAPTER + "run_config", {11: "int"}),
    **{
        f"models:{name}.build": (ADAPTER + "build", {2: "PRNGKeyArray ArrayImpl", "key": ""})
        for name in MODELS
    },
}
"""Calls in their old form: the function that takes them, and the arguments that show the form, by
position or keyword, with the names of their types (empty: any). A method has `self` at 0."""


PLACES = [*{**MEMBERS, **COMPUTED, **KEYWORDS, **CALLS}]


def resolve(old: str, target: str) -> Any:
    """Returns the `target` in a table. Raises Removed if it only names a replacement."""
    if target.startswith("!"):
        raise removed(old, target[1:])
    module, _, name = target.partition(":")
    return getattr(importlib.import_module(f"research.{module}"), name)


class OldMember:
    """A member of version 0.1. An object's own attribute of this name comes first."""

    def __init__(self, owner: str, name: str, target: str):
        self.owner, self.name, self.target = owner, name, target

    def __get__(self, instance: Any, kind: Any = None) -> Any:
        if self.target.endswith("()"):
            return resolve(self.name, self.target[:-2]).__get__(instance, kind)
        if instance is None:
            return self
        old, is_renamed = f"{self.owner}.{self.name}", self.target.isidentifier()
        if is_renamed:
            value = getattr(instance, self.target)
        else:
            value = resolve(old, self.target)(instance, self.name)
        deprecated(old, self.target if is_renamed else "today's records (see docs/upgrading.md)")
        return value


def extend(module: ModuleType) -> None:
    """Applies the tables to a module that was just imported."""
    prefix = f"{module.__name__.removeprefix('research.')}:"
    for place in (place for place in PLACES if place.startswith(prefix)):
        path = place.removeprefix(prefix)
        *parents, name = path.split(".")
        owner: Any = functools.reduce(getattr, parents, module)
        value = getattr(owner, name)
        for old, target in (_pairs(MEMBERS.get(place, "")) | COMPUTED.get(place, {})).items():
            setattr(value, old, OldMember(path, old, target))
        if place not in KEYWORDS and place not in CALLS:
            continue
        if place in FIELDS and hasattr(value, "_replace"):
            value._replace = _accepting(value._replace, place)
        if isinstance(value, type):
            owner, name = value, "__new__" if issubclass(value, tuple) else "__init__"
        function = vars(owner)[name]
        if isinstance(function, staticmethod | classmethod):
            setattr(owner, name, type(function)(_accepting(function.__func__, place)))
        else:
            setattr(owner, name, _accepting(function, place))


def _pairs(text: str) -> dict[str, str]:
    return dict(pair.split("=") for pair in text.split())


def _accepting(function: Callable[..., Any], place: str) -> Callable[..., Any]:
    """Returns `function`, which also accepts the calls of version 0.1."""
    name, renamed = place.partition(":")[2], _pairs(KEYWORDS.get(place, ""))
    adapter, signs = CALLS.get(place, ("", {}))

    @functools.wraps(function)
    def call(*arguments: Any, **keywords: Any) -> Any:
        for old in renamed.keys() & keywords.keys():
            deprecated(f"{name}({old}=...)", f"{name}({renamed[old]}=...)")
            keywords[renamed[old]] = keywords.pop(old)
        for key, kinds in signs.items():
            given: dict[Any, Any] = keywords if isinstance(key, str) else dict(enumerate(arguments))
            if key in given and (not kinds or type(given[key]).__name__ in kinds.split()):
                return resolve(f"this form of {name}(...)", adapter)(*arguments, **keywords)
        return function(*arguments, **keywords)

    vars(call).update(renamed=renamed, adapter=adapter)
    return call
