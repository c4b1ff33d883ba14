"""Declares the meaning of a change of each setting, at a resume and at a branch.

    free       The run learns the same. All its steps have the present value.
    recorded   The new value holds from that step on. Earlier checkpoints keep the old one.
    refused    The run cannot continue with a value that has another effect.

A refusal compares effects, because many values mean the same: `auto` and what it stands for, or a
share of files that name their splits. The effects are the digest of the data, the held-out
examples, and the shapes of the state. So a free or recorded setting is refused too if it changes
one of these, as a path to other files does, or a momentum that was 0.

Every setting of the package needs its name in `SETTINGS`. This file imports no JAX.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto

from research.base.configuration import Json


class Kind(Enum):
    """The response of a run to a changed setting."""

    FREE = auto()
    RECORDED = auto()
    REFUSED = auto()


class Repeat(Enum):
    """The response to a changed setting if the command that began a run is repeated."""

    APPLIES = auto()
    IGNORES = auto()
    REFUSES = auto()


@dataclass(frozen=True, eq=False)
class Meaning:
    """The meaning of a change, for a group of settings."""

    at_resume: Kind
    at_branch: Kind
    at_repeat: Repeat = Repeat.REFUSES
    is_in_identity: bool = True
    """Whether two runs that differ in it are different experiments."""
    is_in_history: bool = True
    """Whether an earlier value makes a run differ from one that had the last value from step 0."""


OPERATION = Meaning(Kind.FREE, Kind.FREE, Repeat.APPLIES, is_in_identity=False, is_in_history=False)
"""Logging, evaluation, checkpointing and the speed of the input pipeline."""

START = Meaning(Kind.FREE, Kind.FREE)
"""The first weights. A checkpoint replaces them, and a digest guards those below an adapter."""

LOCATION = Meaning(Kind.FREE, Kind.RECORDED)
"""The location of the data. A resume needs the same examples, and a branch may get new ones."""

TRAINING = Meaning(Kind.RECORDED, Kind.RECORDED)
"""The computation of the next steps."""

LENGTH = replace(TRAINING, at_repeat=Repeat.APPLIES)
"""The length of a run. A schedule of the learning rate depends on it."""

BUDGET = replace(LENGTH, is_in_history=False)
"""A length in other units, from which `run.steps` follows."""

MESH = replace(TRAINING, at_repeat=Repeat.APPLIES, is_in_history=False)
"""The devices. A job that is started again may have others."""

PLACEMENT = replace(TRAINING, is_in_history=False)
"""The division of the work between devices. It changes only rounding."""

KERNEL = replace(PLACEMENT, at_repeat=Repeat.IGNORES)
"""Forms of a computation in which runs of earlier versions differ. They make no other run."""

COUNTER = replace(KERNEL, is_in_identity=False)
"""The records that a run writes into its own settings, to track its budget and its plan."""

OBSERVER = replace(TRAINING, is_in_identity=False, is_in_history=False)
"""Functions of the user that only look at a model, and may need that of their own steps."""

CALLBACK = replace(OBSERVER, at_repeat=Repeat.APPLIES)
"""Functions of the user that only look at the metrics."""

EXAMPLES = Meaning(Kind.REFUSED, Kind.RECORDED)
"""The choice of examples. A branch may get new ones."""

SCHEMA = replace(EXAMPLES, is_in_history=False)
"""The encoding that the user states, as a run writes it into its own settings."""

READING = replace(EXAMPLES, at_repeat=Repeat.IGNORES)
"""Ways to read files in which runs of earlier versions differ. A repeated command keeps them."""

ENCODING = Meaning(Kind.REFUSED, Kind.REFUSED)
"""The meaning of the model's inputs and outputs. A branch keeps it, also for new examples."""

HELD_OUT = Meaning(Kind.REFUSED, Kind.REFUSED)
"""The held-out share of the examples. A run must not be evaluated on trained examples. If a
smaller share gives the data another digest, they are new examples for a branch."""

STATE = Meaning(Kind.REFUSED, Kind.RECORDED)
"""The shapes of an algorithm's state, or the examples of its clients. A branch keeps the weights,
and begins the other state anew."""

SHAPES = Meaning(Kind.REFUSED, Kind.REFUSED)
"""The names and shapes of a model's parameters."""

SETTINGS: Mapping[Meaning, Mapping[str, str]] = {
    OPERATION: {
        "run": """
            directory log_every log_layers profile tensorboard wandb_project sample_tokens
            evaluate_every evaluate_batches tasks task_folder task_examples
            checkpoint_every checkpoint_minutes compress_checkpoints snapshot_every snapshot_seconds
            keep_checkpoints keep_every keep_best
            compilation_cache deterministic data_threads data_processes
            public_weights public_tokenizer
        """,
    },
    START: {"run": "initialize_from new_layers"},
    LOCATION: {"data": "path source sources template schema"},
    TRAINING: {
        "": "model loss objective independent_examples after_step optimizer algorithm adapter mup",
        "mup": "base base_model base_objective roles branch_ends multipliers muon matmuls_only",
        "run": "seed batch_schedule",
        "data": """
            batch context weights weight_schedule windows epochs class_weights pack
            augmentation smallest_crop transform evaluation_transform template_text
        """,
        "model": """
            activation dropout attention_dropout augmentation epsilon normalization groups
            initial_deviation scale_embedding
            experts_per_token capacity_factor balance_loss router_z_loss
            rope_theta rope_factor rope_trained_context local_rope_theta max_context
            window full_attention_every separator padding
            dtype products remat max_logits unroll attention center_head
            context_parallelism expert_kernel sequence_parallel
            size crop interpolation mean deviation data_mean data_deviation new_head
        """,
        "compute": "scan remat memory_gb dtype bfloat16_attention",
        "loss": "ignore temperature",
        "objective": "objective parameters optimizer steps",
        "adapter": "alpha base_dtype base_digest",
        "optimizer": """
            learning_rate schedule warmup_steps decay_steps decay_share decay_at decay_factor
            final_learning_rate rate_factors clip weight_decay microbatches skip_non_finite
            momentum nesterov beta1 beta2 epsilon period norms initial_accumulator average_decay
            matrices find_matrices joins_adapters joins_layers name arguments function
        """,
        "algorithm": """
            schedule width not_finite find_layers exchange attack combines clipping
            worker_momentum sparsity_warmup_steps period first_local_step groups graph alpha
            outer_learning_rate outer_momentum slow_learning_rate slow_momentum optimizer_momentum
            attraction share memory_decay mean_over tiles momentum signs per_tile
            fragments overlap mixing outer_optimizer

            durations bandwidth latency maximum_staleness compensation compensation_decay
            buffer_size quorum grace backup

            clients_per_round sampling weighting server_optimizer failure_rate min_clients
            fine_tuning_steps local_statistics client_storage aggregate client_momentum
            local_epochs local_steps stragglers partial_work mu proximal_weight
            search_steps step_share search_from q mixture_learning_rate

            privacy epsilon delta noise_multiplier clip_norm sampling_probability seed exact_noise
            examples_per_unit norm_method microbatch adaptive_clip min_survivors colluding
            expected_batch

            combination ood_data member_data learning_rates weight_decays dropouts
        """,
        "algorithm.exchange": """
            groups bits ratio momentum_correction whole_vectors byzantine mix_neighbors radius
        """,
        "algorithm.attack": "share count strength warmup target",
        "algorithm.durations": "seconds slow_factor spread",
        "algorithm.privacy": "epsilon delta clip noise_multiplier exact_noise seed",
        "algorithm.adaptive_clip": "quantile rate noise",
    },
    STATE: {
        "algorithm": """
            replicas mixes workers members widths clusters concurrent_clients personal_parameters
            partition canaries bands clip_by_layer private_preparation
        """,
        "algorithm.exchange": "rank",
        "algorithm.privacy": "private_preparation",
        "algorithm.partition": """
            num_clients seed shards_per_client similarity alpha sampler min_examples shift column
        """,
        "algorithm.partition.shift": "rotation blur darkness",
    },
    LENGTH: {"run": "steps pad_streams"},
    BUDGET: {"run": "tokens examples tokens_per_parameter"},
    MESH: {"": "mesh", "mesh": "replica stage data fsdp expert context tensor"},
    PLACEMENT: {
        "": "sharding",
        "pipeline": "schedule rounds blocks recompute skip_idle",
        "sharding": "rules axes zero shard_over_context plan",
    },
    COUNTER: {"run": "consumed", "sharding": "chosen"},
    KERNEL: {
        "": "loss_by_microbatch",
        "algorithm": "sends_frozen",
        "optimizer": "restarts_schedules",
        "pipeline": "joins_layers stores_in_order",
        "compute": """
            fused_attention rewrite_version local_experts own_matmuls max_logits bucket_gradients
        """,
    },
    OBSERVER: {"": "on_evaluation"},
    CALLBACK: {"": "callbacks"},
    EXAMPLES: {
        "": "data distillation",
        "distillation": "teacher noise",
        "data": """
            name train target missing missing_values date_order separator decimal encoding header
            client clients files_are_clients folders_are_clients person persons unit time group
            column sheet batched size color damaged vocabulary_size token_bits join_files max_bytes
            file_splits legacy_files alpha beta devices seed
        """,
        "CSVConfig": "class_weights",
        "ParquetConfig": "class_weights",
        "ImageFolderConfig": "class_weights",
        "LabeledTextConfig": "context",
    },
    READING: {"data": "verbatim strip_cells"},
    ENCODING: {"data": "inputs ignore problem classes categories scaling dates tokenizer"},
    SCHEMA: {"data": "schema_text"},
    HELD_OUT: {"data": "validation validation_fraction test test_fraction hold_out"},
    SHAPES: {
        "model": """
            layers depth depths width widths stem_width hidden embedding bottleneck kind family
            heads key_value_heads head_dim experts vocabulary_size positions segments patch grid
            query_key_norm output_norms tied_head bias query_key_value_bias
        """,
        "adapter": "rank matrices trained",
    },
}
"""The names of the settings with each meaning, by their part of the experiment. The empty part is
the experiment itself. A class stands for its part where a name means something else in it. The
optimizer of a server or of a turn has the meanings of `optimizer`."""

DECLARED = {
    f"{part}.{name}".lstrip("."): meaning
    for meaning, parts in SETTINGS.items()
    for part, names in parts.items()
    for name in names.split()
}
"""The meanings by path, such as `run.steps` or `algorithm.exchange.rank`."""

OF_OWN_DATA = ("batch", "context")
"""The settings that mean the same in a user's class of data as in ours."""


def meaning_of(path: str, record: str = "") -> Meaning:
    """Returns the meaning of a setting such as `run.steps`, or of anything inside of it.

    `record` is the name of the class of the setting's part. A field that only a user's class has
    gets the meaning of its part.
    """
    names = path.split(".")
    in_record = ".".join([record, *names[1:2]])
    enclosing = [".".join(names[:length]) for length in range(len(names), 0, -1)]
    for key in (in_record, *enclosing):
        if key in DECLARED:
            return DECLARED[key]
    return TRAINING


def is_applied_again(path: str) -> bool:
    """Returns whether a repeated command applies a setting, such as `run.steps`, to its run."""
    is_misspelled = path.startswith("run.") and path not in DECLARED  # the parser explains it
    return is_misspelled or meaning_of(path).at_repeat is Repeat.APPLIES


def learning_settings(run: Json) -> Json:
    """Returns the settings in `config["run"]` that decide what a run learns."""
    declared = (name for name in run if f"run.{name}" in DECLARED)
    return {name: run[name] for name in declared if meaning_of(f"run.{name}").is_in_identity}


def names_with(meaning: Meaning, part: str) -> list[str]:
    """Returns the names of the settings of a `part`, such as `data`, that have this `meaning`."""
    return SETTINGS[meaning].get(part, "").split()


def with_past_settings(present: Json, past: Json) -> Json:
    """Returns the settings of an earlier step, in the form of `config.json`.

    They are the `past` ones, but a resume may have found the same data and weights at other paths.
    So `run` and `data` have their `present` values, except for those that are recorded.
    """
    parts = {part: _with_recorded(part, present[part], past[part]) for part in ("run", "data")}
    return past | parts


def _with_recorded(part: str, present: Json, past: Json) -> Json:
    kind = str(present.get("type"))
    if part == "data" and (":" in kind or kind != past.get("type")):
        return present | {name: past[name] for name in OF_OWN_DATA if name in past}

    def is_recorded(name: str) -> bool:
        value = past.get(name)
        if isinstance(value, dict) and value.get("type") == "InMemory":
            return False  # such as a lambda, which only the program of that time had
        meaning = DECLARED.get(f"{part}.{name}")
        return meaning is not None and meaning.at_resume is Kind.RECORDED

    kept = {name: value for name, value in present.items() if not is_recorded(name)}
    return kept | {name: value for name, value in past.items() if is_recorded(name)}
