"""The choices in a config.json of format 1, and the records that have replaced them.

Format 1 had one section for each family of algorithms. Its field `rule` chose a method, and the
section had the settings of all methods:

    "exchange": {"rule": "local_sgd", "period": 5, "outer_momentum": 0.9, ...}

Today's record has only the settings that its method reads:

    "algorithm": {"type": "LocalSGD", "period": 5}
"""

from typing import NamedTuple

from research.base.formats import Json
from research.errors import UserError


class Choice(NamedTuple):
    """A field that chose one of several methods."""

    field: str
    rows: dict[str, str]
    """For each method, today's type and then its fields: `name`, or `new_name=old_name`."""

    def record(self, section: Json) -> Json:
        """Returns the record of the method that a `section` has chosen."""
        method = section[self.field]
        if method not in self.rows:
            raise UserError(
                f"config.json has the unknown method {method!r}: restore it from a copy"
            )
        kind, *fields = self.rows[method].split()
        record = {"type": kind}
        for field in fields:
            new_name, _, old_name = field.partition("=")
            value = section[old_name or new_name]
            if value is not None:  # None stood for the method's default
                record[new_name] = value
        return record


_REPLICAS = "replicas schedule=plan not_finite"
_OUTER = "period outer_learning_rate outer_momentum"
REPLICATED = Choice(
    "rule",
    {
        "every_step": f"GradientAveraging {_REPLICAS} worker_momentum",
        "adasum": f"Adasum {_REPLICAS}",
        "local_sgd": f"LocalSGD {_REPLICAS} period",
        "post_local_sgd": f"PostLocalSGD {_REPLICAS} period first_local_step groups",
        "diloco": f"DiLoCo {_REPLICAS} {_OUTER} first_local_step",
        "streaming_diloco": f"StreamingDiLoCo {_REPLICAS} {_OUTER} fragments overlap mixing",
        "easgd": f"EASGD {_REPLICAS} period alpha",
        "dpsgd": f"DecentralizedSGD {_REPLICAS} graph",
        "sgp": f"GradientPush {_REPLICAS}",
    },
)

COMPRESSION = Choice(
    "compression",
    {
        "none": "Mean groups",
        "bfloat16": "BFloat16",
        "int8": "Int8",
        "sign": "Sign",
        "qsgd": "QSGD",
        "top_k": "TopK ratio momentum_correction=correction",
        "powersgd": "PowerSGD rank",
    },
)

_ROBUST_RULES = {
    "mean": "PlainMean byzantine",
    "median": "Median byzantine",
    "trimmed_mean": "TrimmedMean byzantine",
    "geometric_median": "GeometricMedian byzantine",
    "krum": "Krum byzantine",
    "multi_krum": "MultiKrum byzantine",
    "bulyan": "Bulyan byzantine",
    "norm_clipping": "NormClipping byzantine radius",
    "centered_clipping": "CenteredClipping byzantine radius",
}
ROBUST_EXCHANGE = Choice("robust", _ROBUST_RULES)
ROBUST_AGGREGATION = Choice("rule", _ROBUST_RULES)

_NETWORK = "workers bandwidth latency"
_WORKERS = f"{_NETWORK} maximum_staleness"
ASYNCHRONOUS = Choice(
    "rule",
    {
        "plain": f"AsyncSGD {_WORKERS}",
        "staleness_aware": f"StalenessAwareSGD {_WORKERS}",
        "dc_asgd": f"DelayCompensatedSGD {_WORKERS} compensation compensation_decay",
        "hogwild": f"Hogwild {_WORKERS} share",
        "easgd": f"AsyncEASGD {_WORKERS} period alpha",
        "buffered": f"BufferedSGD {_WORKERS} {_OUTER} buffer_size=buffer",
        "diloco": f"DecoupledDiLoCo {_WORKERS} {_OUTER} quorum grace",
        "backup_workers": f"BackupWorkers {_NETWORK} backup",
    },
)

DURATIONS = Choice(
    "durations",
    {
        "constant": "ConstantDurations seconds slow_factor",
        "uniform": "UniformDurations seconds slow_factor spread",
        "exponential": "ExponentialDurations seconds slow_factor",
        "log_normal": "LogNormalDurations seconds slow_factor spread",
    },
)

# The durations of FedBuff's clients had no settings.
CLIENT_DURATIONS = Choice(
    "durations", {method: row.split()[0] for method, row in DURATIONS.rows.items()}
)

_ROUNDS = (
    "clients_per_round=cohort sampling weighting failure_rate=failing min_clients=minimum "
    "fine_tuning_steps=fine_tuning schedule=plan width"
)
_EPOCHS = f"{_ROUNDS} local_epochs=epochs stragglers"
_STEPS = f"{_EPOCHS} local_steps=steps"
_STORED = f"{_STEPS} client_storage=table"
FEDERATED = Choice(
    "rule",
    {
        "fedsgd": f"FedSGD {_ROUNDS} client_storage=table",
        "fedavg": f"FedAvg {_STORED}",
        "fedprox": f"FedProx {_STORED} mu",
        "scaffold": f"Scaffold {_STORED}",
        "fednova": f"FedNova {_STEPS}",
        "mimelite": f"MimeLite {_STEPS}",
        "fedper": f"FedPer {_STORED} personal_parameters=own",
        "fedrep": f"FedRep {_STORED} personal_parameters=own",
        "ditto": f"Ditto {_STORED} proximal_weight=pull",
        "pfedme": f"PFedMe {_STORED} proximal_weight=pull search_steps=search step_share=share",
        "ifca": f"IFCA {_EPOCHS} clusters",
        "q_fedavg": f"QFedAvg {_EPOCHS} q",
        "agnostic": f"AgnosticFedAvg {_EPOCHS} mixture_learning_rate=ascent",
        "fedbuff": f"FedBuff {_STEPS} concurrent_clients=concurrency",
    },
)

_CLIENTS = "num_clients=clients seed"
PARTITION = Choice(
    "kind",
    {
        "iid": f"IID {_CLIENTS}",
        "shards": f"Shards {_CLIENTS} shards_per_client",
        "similarity": f"Similarity {_CLIENTS} similarity",
        "dirichlet": f"Dirichlet {_CLIENTS} alpha",
        "dirichlet_by_label": f"DirichletByLabel {_CLIENTS} alpha min_examples=minimum",
        "quantity": f"Quantity {_CLIENTS} alpha min_examples=minimum",
        "feature": f"Feature {_CLIENTS} shift column",
        "natural": "Natural",
    },
)

ATTACK = Choice(
    "name",
    {
        "sign_flip": "SignFlip share count strength",
        "scaling": "Scaling share count strength",
        "gaussian": "GaussianNoise share count strength",
        "alie": "ALIE share count strength",
        "ipm": "IPM share count strength",
        "mimic": "Mimic share count",
        "label_flip": "LabelFlip share count",
        "backdoor": "Backdoor share count strength target",
    },
)

_MEMBERS = "members combination ood_data=outside"
_SIDE_BY_SIDE = f"{_MEMBERS} schedule=plan member_data=share"
ENSEMBLE = Choice(
    "rule",
    {
        "deep": f"DeepEnsemble {_SIDE_BY_SIDE} learning_rates weight_decays dropouts widths",
        "snapshot": f"SnapshotEnsemble {_MEMBERS}",
        "batch": f"BatchEnsemble {_SIDE_BY_SIDE}",
    },
)

# No row takes the `seed` of the noise: it was secret, and today's keys replace it.
_NOISE = "epsilon delta noise_multiplier"
_EXAMPLES = f"{_NOISE} canaries clip_norm=clip norm_method=method microbatch"
PRIVATE = Choice(
    "mechanism", {"dp_sgd": f"DPSGD {_EXAMPLES}", "dp_ftrl": f"DPFTRL {_EXAMPLES} bands"}
)
CLIENT_PRIVACY = Choice("unit", {"client": f"ClientPrivacy {_NOISE} clip"})
