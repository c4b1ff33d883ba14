"""Settings with which earlier releases kept a behavior that has since been corrected.

A stored config loses these settings when it is read, so its run continues with today's behavior.
A run that is older than such a setting had the old behavior without saying so.
"""

import json
from collections.abc import Callable, Collection, Iterator
from copy import deepcopy
from typing import Literal, NamedTuple

from research.base.formats import Json


class Retired(NamedTuple):
    """An old behavior, and the setting that kept it."""

    name: str
    old_value: object
    first_format: int
    """The first format of run folders that has the setting."""
    is_in: Callable[[Json], bool]
    """Whether a record is of a class that had the setting, or of a user's subclass."""
    today: str
    matters: Callable[[Json, Json], object] = lambda config, record: True
    """Whether today's behavior may be another one for a run with this config and record."""
    changes: Literal["steps", "optimizer", "algorithm", "examples"] = "steps"
    """The part that may differ: only the next steps, the layout of a state, or the examples."""


def without_retired(config: Json) -> Json:
    """Returns the JSON of an experiment without the retired settings."""
    config = deepcopy(config)
    for record in _records(config):
        for name in [setting.name for setting in RETIRED if setting.is_in(record)]:
            record.pop(name, None)
    return config


def retired_in(config: Json, number: int) -> list[Retired]:
    """Returns the old behaviors of a run with this stored `config` and format `number`."""

    def had(setting: Retired, record: Json) -> bool:
        if setting.name in record:
            return bool(record[setting.name] == setting.old_value)
        return number < setting.first_format

    return [
        setting
        for setting in RETIRED
        if any(
            setting.is_in(record) and had(setting, record) and setting.matters(config, record)
            for record in _records(config)
        )
    ]


def may_change_layout(retired: Collection[Retired], array: str) -> bool:
    """Returns whether a state may have an `array`, such as `optimizer.0.nu.w`, only with these old
    behaviors, or only without them. That never holds for the weights or the privacy ledger."""
    parts = array.split(".")
    if {"parameters", "buffers", "ledger", "step"} & {*parts[:2]}:
        return False
    # DP-SGD has one of its `bounds` for each layer that it clips, so they follow the layers too.
    state = "optimizer" if "optimizer" in array or array == "bounds" else "algorithm"
    return any(setting.changes == state for setting in retired)


def was_unprepared(retired: Collection[Retired]) -> bool:
    """Returns whether a private run, or a teacher of PATE, has had data in which one unit may have
    changed the examples of others. Today's data of that run cannot show this."""
    return any(setting.name == "private_preparation" for setting in retired)


def _records(config: Json) -> Iterator[Json]:
    """Yields an experiment and the records in it. The config of a user's own loop has none."""

    def below(value: object) -> Iterator[Json]:
        if isinstance(value, dict):
            if isinstance(value.get("type"), str):
                yield value
            value = list(value.values())
        if isinstance(value, list):
            for item in value:
                yield from below(item)

    return below(config if config.get("type") == "Experiment" else None)


# Kinds of records ---------------------------------------------------------------------------------


def _has(*fields: str) -> Callable[[Json], bool]:
    return lambda record: all(name in record for name in fields)


def _is(kind: str) -> Callable[[Json], bool]:
    return lambda record: record["type"] == kind


def _lacks(kind: str, field: str) -> Callable[[Json], bool]:
    """Selects the records that are older than a setting. It stays, and has today's default."""
    return lambda record: record["type"] == kind and field not in record


_is_optimizer = _has("microbatches")
_is_replicated = _has("replicas", "not_finite")
_is_asynchronous = _has("workers", "latency")
_is_data = _has("batch")
_is_private = _has("epsilon", "noise_multiplier")
_is_deep_ensemble = _has("member_data", "dropouts")
_is_text_or_chat = _has("source", "files_are_clients", "validation_fraction")


def _is_lamb(record: Json) -> bool:
    return record["type"] == "LAMB" or (
        "beta2" in record and record.get("norms") in ("layers", "arrays")
    )


def _is_dirichlet(record: Json) -> bool:
    return record["type"] == "Dirichlet" or (
        "alpha" in record and record.get("sampler") in ("auto", "numpy-2.5")
    )


def _has_no_schema(record: Json) -> bool:
    """Returns whether data are older than schemas. Later releases marked that in a schema."""
    is_older = "schema_text" not in record or '"legacy": true' in record["schema_text"]
    return is_older and record["type"] in ("CSVConfig", "ParquetConfig", "ImageFolderConfig")


# Runs for which a behavior matters ----------------------------------------------------------------


def _has_own_model(config: Json) -> bool:
    kind = config["model"]["type"]
    return ":" in kind or not kind.endswith(("Config", "HuggingFace"))


def _has_stages(config: Json) -> bool:
    return bool(config.get("mesh", {}).get("stage", 1) != 1)


def _stacks_blocks(config: Json) -> bool:
    return bool(config.get("pipeline", {}).get("blocks"))


def _may_use_matrices(optimizer: Json) -> bool:
    kind = optimizer["type"]
    return kind in ("Muon", "Shampoo", "SOAP", "Optax", "OwnOptimizer") or ":" in kind


def _freezes(config: Json, record: Json) -> bool:
    return 0 in config["optimizer"].get("rate_factors", {}).values()


def _is_prepared_today(config: Json, record: Json) -> bool:
    data = config["data"]
    if data["type"] in ("ImagesConfig", "TableConfig", "SyntheticConfig"):
        return False
    if not _is_private(record):
        return bool(record["member_data"] == "disjoint")
    # Version 0.4 has estimated the schema for DP-SGD as today, but no class weights.
    is_dp_sgd = record is config["algorithm"] and "bands" not in record
    has_estimates = json.loads(data.get("schema_text") or "{}").get("split") == "record"
    return not (is_dp_sgd and has_estimates and data.get("class_weights") != "balanced")


def _reads_files(config: Json, data: Json) -> bool:
    kinds = ("CSV", "Parquet", "LabeledText", "ImageFolder", "Text", "Chat", "Tokens")
    published = ("python_stdlib", "python_stdlib_clean", "tiny_shakespeare", "shakespeare_by_role")
    is_known = data["type"].removesuffix("Config") in kinds or "legacy_files" in data
    return is_known and data.get("source") not in published


def _may_read_tables(config: Json, data: Json) -> bool:
    return _reads_files(config, data) and not data["source"].endswith((".txt", ".md", ".py"))


def _may_read_cells(config: Json, data: Json) -> bool:
    others = (".jsonl", ".ndjson", ".json", ".parquet", ".arrow")
    return _may_read_tables(config, data) and not data["source"].endswith(others)


RETIRED = (
    Retired(
        "legacy",
        old_value=True,
        first_format=13,
        is_in=_has_no_schema,
        today="the values in tables and images are read as in a new run",
    ),
    Retired(
        "find_matrices",
        old_value="names",
        first_format=4,
        is_in=_is_optimizer,
        matters=lambda config, record: _has_own_model(config) and _may_use_matrices(record),
        today="matrices are found by their use, not by their names",
        changes="optimizer",
    ),
    Retired(
        "private_preparation",
        old_value=False,
        first_format=5,
        is_in=lambda record: _is_private(record) or _is_deep_ensemble(record),
        matters=_is_prepared_today,
        today="private data are prepared so that no unit changes another one",
        changes="examples",
    ),
    Retired(
        "legacy_files",
        old_value=True,
        first_format=6,
        is_in=_is_data,
        matters=_reads_files,
        today="files and their fields are found as in a new run",
        changes="examples",
    ),
    Retired(
        "join_files",
        old_value=False,
        first_format=6,
        is_in=lambda record: record["type"] == "TokensConfig" or "join_files" in record,
        today="short files of tokens are joined",
        changes="examples",
    ),
    Retired(
        "sampler",
        old_value="numpy-2.5",
        first_format=7,
        is_in=_is_dirichlet,
        today="Dirichlet clients no longer depend on NumPy's version",
        changes="examples",
    ),
    Retired(
        "find_layers",
        old_value="names",
        first_format=7,
        is_in=_is_replicated,
        matters=lambda config, record: _has_own_model(config) or _has_stages(config),
        today="exchanges find stacked layers from the model, not by their names",
        changes="algorithm",
    ),
    Retired(
        "norms",
        old_value="arrays",
        first_format=7,
        is_in=_is_lamb,
        today="LAMB has a trust ratio for each stacked layer",
    ),
    Retired(
        "joins_adapters",
        old_value=True,
        first_format=7,
        is_in=_is_optimizer,
        matters=lambda config, record: config.get("adapter") and _may_use_matrices(record),
        today="each layer's adapter is a matrix of its own",
        changes="optimizer",
    ),
    Retired(
        "joins_layers",
        old_value=True,
        first_format=7,
        is_in=_is_optimizer,
        matters=lambda config, record: (
            _stacks_blocks(config) and record["type"] in ("Optax", "OwnOptimizer")
        ),
        today="the Optax optimizer sees each stacked layer alone",
        changes="optimizer",
    ),
    Retired(
        "joins_layers",
        old_value=True,
        first_format=8,
        is_in=_is("PipelineConfig"),
        matters=lambda config, record: _stacks_blocks(config),
        today="noise, clipping and groups of parameters treat each stacked layer alone",
        changes="optimizer",
    ),
    Retired(
        "stores_in_order",
        old_value=True,
        first_format=8,
        is_in=_is("PipelineConfig"),
        matters=lambda config, record: _has_stages(config) and "fragments" in config["algorithm"],
        today="the fragments of Streaming DiLoCo consist of layers on every mesh",
        changes="algorithm",
    ),
    Retired(
        "own_matmuls",
        old_value=False,
        first_format=8,
        is_in=_lacks("ComputeConfig", "own_matmuls"),
        matters=lambda config, record: record.get("dtype"),
        today="--compute.dtype also applies to matmuls outside of Flax's layers",
    ),
    Retired(
        "rewrite_version",
        old_value=1,
        first_format=9,
        is_in=_is("ComputeConfig"),
        matters=lambda config, record: False,
        today="kernels round differently",
    ),
    Retired(
        "sends_frozen",
        old_value=True,
        first_format=10,
        is_in=lambda record: _is_replicated(record) or _is_asynchronous(record),
        matters=_freezes,
        today="frozen parameters are not sent",
        changes="algorithm",
    ),
    Retired(
        "loss_by_microbatch",
        old_value=True,
        first_format=10,
        is_in=_lacks("Experiment", "loss_by_microbatch"),
        matters=lambda config, record: (
            config.get("loss") and config["optimizer"].get("microbatches", 1) != 1
        ),
        today="a loss that compares examples gets the whole batch, not one microbatch",
    ),
    Retired(
        "restarts_schedules",
        old_value=True,
        first_format=11,
        is_in=_is_optimizer,
        matters=lambda config, record: (
            record["type"] == "OwnOptimizer" and "clients_per_round" in config["algorithm"]
        ),
        today="the schedules of the clients' optimizer count rounds, not local steps",
    ),
    Retired(
        "verbatim",
        old_value=True,
        first_format=11,
        is_in=lambda record: _is_text_or_chat(record) and "vocabulary_size" in record,
        matters=_may_read_tables,
        today="of a table such as JSON Lines, only the documents are read",
        changes="examples",
    ),
    Retired(
        "strip_cells",
        old_value=True,
        first_format=12,
        is_in=_is_text_or_chat,
        matters=_may_read_cells,
        today="the cells of CSV and workbooks keep their white space",
        changes="examples",
    ),
    Retired(
        "matmuls_only",
        old_value=True,
        first_format=12,
        is_in=_is("MuP"),
        matters=lambda config, record: record.get("base") or record.get("base_model"),
        today="μP also scales summed products, and lookups under vmap",
    ),
    Retired(
        "overshoots",
        old_value=True,
        first_format=13,
        is_in=_has("data_mean", "interpolation"),
        matters=lambda config, record: (
            record["data_mean"]
            and record["interpolation"] == "bicubic"
            and config["data"]["type"] != "ImageFolderConfig"
        ),
        today="the pixels that the model resizes stay between black and white",
    ),
)
