"""Converts the config.json of format 1 into that of format 2. `base/formats.py` does the rest.

Its sections become the `algorithm`, the `optimizer` and the `distillation` of an experiment. The
result has none of the secret seeds that format 1 stored.
"""

from collections.abc import Callable

from research.base.formats import Json
from research.migrations import algorithms_of_format_1 as choices

SECTIONS = ("exchange", "asynchronous", "federated", "ensemble", "partition", "attack", "privacy")

SECRET_OPTIONS = ("--privacy.seed", "--ensemble.vote-seed")


def is_of_format_1(config: Json) -> bool:
    """Returns whether a config.json has format 1, which stored no number."""
    return "exchange" in config


def convert_config(config: Json, report: Callable[[str], None]) -> Json:
    """Returns a config.json in format 2, and reports the settings that it cannot keep."""
    _report_lost_settings(config, report)
    converted = {name: value for name, value in config.items() if name not in SECTIONS}
    optimizer = config["optimizer"]
    if config["federated"]["rule"] == "mimelite":  # its momentum belongs to the algorithm now
        optimizer = optimizer | {"beta1": None}
    converted["optimizer"] = _optimizer(optimizer)
    converted["algorithm"] = _algorithm(config)
    converted["distillation"] = _distillation(config)
    return converted


def without_secrets(environment: Json) -> Json:
    """Returns an environment.json without the seeds in its commands, which a run's page shows."""
    for start in (environment, *environment.get("earlier", ())):
        command = start.get("command", [])
        words = [word.replace("_", "-") for word in command]
        for position, word in enumerate(words):
            follows_option = position > 0 and words[position - 1] in SECRET_OPTIONS
            if follows_option or ("=" in word and word.startswith(SECRET_OPTIONS)):
                command[position] = "SECRET"
    return environment


PRIVACY_DEFAULTS = {
    "mechanism": "dp_sgd",
    "bands": 8,
    "epsilon": 8.0,
    "delta": 1e-05,
    "noise_multiplier": None,
    "clip": 1.0,
    "layers": "together",
    "quantile": None,
    "quantile_rate": 0.2,
    "quantile_noise": 0.05,
    "method": "auto",
    "microbatch": 32,
    "seed": None,
}


def _report_lost_settings(config: Json, report: Callable[[str], None]) -> None:
    privacy = config["privacy"]
    stated = [name for name, default in PRIVACY_DEFAULTS.items() if privacy[name] != default]
    if privacy["canaries"] and "delta" in stated:  # an audit needs δ, also without privacy
        stated.remove("delta")
    if stated and privacy["unit"] == "none":
        option = f"--privacy.{stated[0].replace('_', '-')}"
        report(f"a run of version 0.1 is not private: {option} had no effect on it")
    federated = config["federated"]
    drops_stragglers = federated["straggling"] == "drop" and federated["stragglers"]
    if federated["rule"] == "fedsgd" and drops_stragglers:
        report("fedsgd no longer drops stragglers: resume with --algorithm.failure-rate")


# Optimizers ---------------------------------------------------------------------------------------

COMMON = (
    "learning_rate",
    "schedule",
    "warmup_steps",
    "decay_steps",
    "final_learning_rate",
    "clip",
    "microbatches",
)

# Format 1 named a function of Optax, and gave it those of these arguments that it accepted.
_WITH_BOTH = ("adabelief", "adamaxw", "adamw", "adan", "lamb", "lion", "nadamw", "novograd")
_ONLY_BETAS = ("adam", "adamax", "amsgrad", "nadam", "radam", "yogi")
WITH_BETAS = (*_WITH_BOTH, *_ONLY_BETAS, "optimistic_adam", "optimistic_adam_v2")
WITH_WEIGHT_DECAY = (*_WITH_BOTH, "adadelta", "lars")
WITH_MOMENTUM = ("adafactor", "lars", "rmsprop", "sgd", "sm3")

_ADAM = {"b1": "beta1", "b2": "beta2", "eps": "epsilon"}
RECORDS = {
    "sgd": ("SGD", {"momentum": "momentum", "nesterov": "nesterov"}),
    "adam": ("Adam", _ADAM),
    "yogi": ("Yogi", _ADAM),
    "adamw": ("AdamW", _ADAM | {"weight_decay": "weight_decay"}),
    "lamb": ("LAMB", _ADAM | {"weight_decay": "weight_decay"}),
    "lion": ("Lion", {"b1": "beta1", "b2": "beta2", "weight_decay": "weight_decay"}),
    "adagrad": ("Adagrad", {"initial_accumulator_value": "initial_accumulator", "eps": "epsilon"}),
}
"""The optimizers that have a record today: its type, and its field for each argument of Optax."""


def _optimizer(section: Json) -> Json:
    """Returns the optimizer that calls Optax with the same arguments as a `section` did."""
    name = section["name"]
    named: Json = {}
    if name in WITH_BETAS:
        named.update(b1=section["beta1"], b2=section["beta2"])
    if name in WITH_MOMENTUM:
        named.update(momentum=section["beta1"])
    if name in WITH_WEIGHT_DECAY:
        named.update(weight_decay=section["weight_decay"])
    arguments = {key: value for key, value in named.items() if value is not None}
    arguments |= section["arguments"]

    common = {field: section[field] for field in COMMON}
    kind, fields = RECORDS.get(name, (None, {}))
    if kind is None or arguments.keys() - fields.keys():
        return {"type": "Optax", **common, "name": name, "arguments": arguments}
    if "nesterov" in arguments:  # all arguments were numbers
        arguments["nesterov"] = bool(arguments["nesterov"])
    return {"type": kind, **common, **{fields[key]: value for key, value in arguments.items()}}


# Algorithms ---------------------------------------------------------------------------------------


def _algorithm(config: Json) -> Json:
    privacy = config["privacy"]
    if privacy["unit"] == "example":
        return _private(privacy)
    if config["exchange"]["rule"] != "none":
        algorithm = _replicated(config["exchange"])
    elif config["asynchronous"]["rule"] != "none":
        algorithm = choices.ASYNCHRONOUS.record(config["asynchronous"])
        algorithm["durations"] = choices.DURATIONS.record(config["asynchronous"])
    elif config["federated"]["rule"] != "none":
        algorithm = _federated(config)
    elif config["ensemble"]["rule"] != "none":
        algorithm = choices.ENSEMBLE.record(config["ensemble"])
    else:
        algorithm = {"type": "Synchronous"}
    if privacy["canaries"]:
        algorithm["canaries"] = privacy["canaries"]
    if privacy["unit"] == "client":
        algorithm["privacy"] = choices.CLIENT_PRIVACY.record(privacy)
    if config["attack"]["name"] != "none":
        algorithm["attack"] = choices.ATTACK.record(config["attack"])
    return algorithm


def _replicated(section: Json) -> Json:
    algorithm = choices.REPLICATED.record(section)
    has_groups = section["groups"] != 1 and section["rule"] != "post_local_sgd"
    if section["robust"] != "none":
        rule = choices.ROBUST_EXCHANGE.record(section)
        algorithm["exchange"] = rule | {"mix_neighbors": section["nearest_neighbors"]}
    elif section["compression"] != "none" or has_groups:
        algorithm["exchange"] = choices.COMPRESSION.record(section)
    return algorithm


def _federated(config: Json) -> Json:
    section = config["federated"]
    algorithm = choices.FEDERATED.record(section)
    algorithm["partition"] = choices.PARTITION.record(config["partition"])
    algorithm["server_optimizer"] = _optimizer(section["server"])
    if stages := _stages(section["aggregation"]):
        algorithm["aggregate"] = stages
    if section["aggregation"]["momentum"]:
        algorithm["client_momentum"] = section["aggregation"]["momentum"]
    if section["straggling"] == "drop" and section["rule"] != "fedsgd":
        algorithm["partial_work"] = "drop"
    if section["rule"] == "mimelite":
        algorithm["momentum"] = config["optimizer"]["beta1"] or 0.0
    if section["rule"] == "fedbuff":
        algorithm["durations"] = choices.CLIENT_DURATIONS.record(section)
    return algorithm


def _stages(section: Json) -> list[Json]:
    """Returns the stages of a round's aggregation, in the order in which they ran."""
    stages: list[Json] = []
    if section["clip"] is not None:
        stages.append({"type": "Clip", "norm": section["clip"]})
    if section["compression"] == "top_k":
        stages.append({"type": "Sparsify", "ratio": section["ratio"]})
    elif section["compression"] != "none":
        stages.append({"type": "Quantize", "codec": section["compression"]})
    if section["secure"]:
        stages.append({"type": "SecureSum", "groups": section["groups"], "bits": section["bits"]})
    elif section["groups"] != 1:
        stages.append({"type": "Bucketing", "groups": section["groups"]})
    mixes = section["mixing"] != "none"
    if section["rule"] != "mean" or mixes:
        stages.append(choices.ROBUST_AGGREGATION.record(section) | {"mix_neighbors": mixes})
    return stages


def _private(section: Json) -> Json:
    algorithm = choices.PRIVATE.record(section)
    algorithm["clip_by_layer"] = section["layers"] == "apart"
    if section["quantile"] is not None:
        algorithm["adaptive_clip"] = {
            "type": "AdaptiveClip",
            "quantile": section["quantile"],
            "rate": section["quantile_rate"],
            "noise": section["quantile_noise"],
        }
    return algorithm


def _distillation(config: Json) -> Json | None:
    teacher = config["ensemble"]["teacher"]
    if config["privacy"]["unit"] == "example":  # it learned from the labels, even with a teacher
        return None
    if noise := config["ensemble"]["vote_noise"]:
        return {"type": "PATE", "teacher": teacher or "", "noise": noise}
    if teacher is not None:
        return {"type": "SoftLabels", "teacher": teacher}
    return None
