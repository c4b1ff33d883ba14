"""Prepares an experiment for training: checks it, builds the mesh and loads the data.

Checks of devices, network and disk space run before the first step, so that problems appear early.
"""

from dataclasses import replace
from functools import partial

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from research.algorithms import Synchronous
from research.base.configuration import with_settings
from research.base.paths import with_absolute_paths
from research.data import DataConfig, Dataset, LabeledTextConfig, SoftLabels, load_data
from research.data.arrays import refuse_stream
from research.data.corpus import TokensConfig
from research.data.distillation import PATE
from research.data.federated.partition import Automatic
from research.data.loading import check_splits
from research.data.schema.stated import without_schema_file
from research.data.source import size_of
from research.data.streams import Stream
from research.data.texts.text import without_copies
from research.errors import UserError
from research.experiment import ChatConfig, Experiment
from research.hosts.group.log import inform_once, log
from research.hosts.group.processes import barrier, count
from research.hosts.launcher.supervision import report_phase
from research.losses import CrossEntropy
from research.models.wrapping.compute import shares_settings
from research.parallel.spmd.mesh import AXES
from research.privacy.clipping import MIXED_EXAMPLES
from research.privacy.keys import RunSecret
from research.runs.preparation.chosen_plan import chooses_plan, setup_with_chosen_plan
from research.runs.preparation.distillation import label_data
from research.runs.preparation.memory_budget import setup_within_budget
from research.runs.preparation.pretrained import with_known_base
from research.runs.preparation.pretrained_inputs import with_data_for_model, with_model_for_data
from research.runs.preparation.private_schema import report_choices, with_private_schema
from research.runs.preparation.restore import given_weights
from research.runs.preparation.setup import RunSetup, mixes_conversations, tune_process


def prepare(
    experiment: Experiment, mesh: jax.sharding.Mesh | None = None, secret: RunSecret | None = None
) -> RunSetup:
    """Returns the setup of `experiment`, with its data, on its own mesh or on another `mesh`.

    It creates no run folder. The paths in the settings become absolute.

    Args:
        experiment: what to train.
        mesh: a mesh with all axes of a run, as `MeshConfig.build` returns it (None: the
            experiment's own).
        secret: the key from which noise, private samples and noisy labels come (None: a new one).

    Returns:
        The `experiment`, its `mesh`, its `data`, and in `training` the step and the batches.

    Raises:
        UserError: if the experiment is invalid, or does not fit the devices or the data.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.LinearConfig(),
        ...     data=research.ImagesConfig(name="digits"),
        ...     run=research.RunConfig(steps=2),
        ... )
        >>> research.prepare(experiment).data.specification.outputs
        10
    """
    requested = experiment
    experiment.check()
    _check_pairs(experiment)
    experiment = without_separator(with_absolute_paths(experiment))
    experiment = with_data_for_model(with_known_base(experiment))
    experiment = replace(experiment, data=without_small_files(experiment.data))
    tune_process(experiment)
    if mesh is None and not chooses_plan(experiment):
        mesh = experiment.mesh.build()
    secret = secret or RunSecret.random()
    # In a private run, the length of the longest text must stay secret.
    is_private = experiment.algorithm.privacy_needs() != "none"
    is_private |= isinstance(experiment.distillation, PATE)
    if is_private and not isinstance(experiment.data, ChatConfig):
        experiment = _with_context(experiment)
    given, experiment = experiment.data, with_private_schema(experiment, secret)
    loaded = load_data(experiment.data)
    if (
        is_private
        and isinstance(given, ChatConfig)
        and loaded.specification.shape[0] > given.length
    ):
        raise UserError(
            f"some answers end after token {given.length}, and a private run must not take its "
            "context from the data: state --data.context, at which longer conversations are cut"
        )
    if "leaked-validation" not in experiment.run.accept:
        loaded = without_copies(loaded)
    partition = getattr(experiment.algorithm, "partition", None)
    if isinstance(partition, Automatic):
        changes = {"partition": partition.for_data(loaded)}
        algorithm = with_settings(experiment.algorithm, changes, "algorithm")
        if loaded.clients is not None and algorithm.privacy_needs() != "none":
            # Named clients are prepared in another way than those that a partition draws.
            return prepare(replace(requested, algorithm=algorithm), mesh, secret)
        experiment = replace(experiment, algorithm=algorithm)
        experiment.check()
    experiment = _with_context(experiment, loaded)
    data = label_data(loaded, experiment.distillation, secret.labels)
    experiment = with_model_for_data(experiment, data)
    prepared = experiment.algorithm.prepare_data(data, experiment.run.seed)
    experiment = _with_batch_for(prepared, experiment)

    def build(chosen: Experiment, mesh: Mesh) -> RunSetup:
        return RunSetup(chosen, mesh, prepared, secret, given_weights)

    if mesh is None:
        run_setup = setup_with_chosen_plan(experiment, prepared, jax.devices(), build)
    else:
        run_setup = setup_within_budget(experiment, partial(build, mesh=mesh))
    if isinstance(given, ChatConfig) and mixes_conversations(run_setup.training.engine.single):
        log("each conversation gets its own sequence, because the model reads no `documents`")
        return prepare(requested.replace({"data.pack": False}), mesh, secret)
    loss = run_setup.training.setup.loss
    keeps_order = run_setup.training.engine.takes_any_batch and prepared.train is loaded.train
    if isinstance(given, TokensConfig) and given.weight_schedule and not keeps_order:
        raise UserError(
            "--data.weight-schedule needs --algorithm synchronous, or replicas as in diloco, "
            "without canaries or distillation: leave it out"
        )
    if experiment.run.pad_streams and isinstance(prepared.train, Stream):
        prepared.train.is_padded = True
        is_own = experiment.objective is not None and "weights" not in prepared.train.head
        if is_own or loss.needs_whole_batch:
            raise UserError(
                f"--run.pad-streams True adds examples of weight 0, which change {loss.name}: "
                "use a loss of single examples, or give the examples of an objective `weights`"
            )
    if isinstance(loss, CrossEntropy) and data.specification.predicts_classes:
        check_splits(loaded, loss.ignore)
    report_choices(given, experiment)
    return run_setup


def _with_batch_for(data: Dataset, experiment: Experiment) -> Experiment:
    """Returns `experiment` with a smaller batch, if the default exceeds all training examples."""
    config, examples = experiment.data, size_of(data.train)
    is_default = config.batch == getattr(type(config), "batch", None)
    # A mixture of corpora repeats its examples, and other algorithms divide them in their own way.
    repeats = hasattr(data.train, "training_order")
    is_plain = type(experiment.algorithm) is Synchronous and not repeats
    if not (is_default and is_plain and examples and examples < config.batch):
        return experiment
    batch = 1 << (examples.bit_length() - 1)  # usual meshes divide a power of 2
    inform_once(f"--data.batch is {batch}, because there are only {examples} training examples")
    return experiment.replace({"data.batch": batch})


def _with_context(experiment: Experiment, loaded: Dataset | None = None) -> Experiment:
    """Returns `experiment`, whose open context is that of its `loaded` texts, or else the least."""
    data = experiment.data
    if not isinstance(data, ChatConfig | LabeledTextConfig) or data.context is not None:
        return experiment
    context = data.length if loaded is None else loaded.specification.shape[0]
    return replace(experiment, data=replace(data, context=context))


def _check_pairs(experiment: Experiment) -> None:
    """Refuses a stream or BatchNorm where the settings alone show that they do not fit."""
    model, algorithm = experiment.model, experiment.algorithm
    labels = experiment.distillation  # a student of PATE trains on the validation examples
    if isinstance(labels, SoftLabels) or (labels is None and not algorithm.allows_streams):
        refuse_stream(experiment.data)
    has_statistics = getattr(model, "has_batch_statistics", False)
    if has_statistics and algorithm.privacy_needs() in ("units", "units of clients"):
        raise UserError(MIXED_EXAMPLES)


def without_small_files(data: DataConfig) -> DataConfig:
    """Returns the settings of `data` with the text of their schema or their chat template, so that
    a run depends on no such file. A template also gets its date."""
    if isinstance(data, ChatConfig):
        return data.with_template_text().with_template_date()
    return without_schema_file(data)


def without_separator(experiment: Experiment) -> Experiment:
    """Removes a separator from a model for conversations. It could hide a question from its
    answer, since many templates begin every turn with the same token."""
    model = experiment.model
    has_separator = shares_settings(model) and vars(model)["separator"] is not None
    if not has_separator or not isinstance(experiment.data, ChatConfig):
        return experiment
    inform_once("--model.separator is ignored: --data chat knows where each conversation begins")
    return replace(experiment, model=replace(model, separator=None))  # type: ignore[type-var]


def check_devices(mesh: Mesh) -> None:
    """Waits until all processes have loaded their data. Raises UserError if a sum over all devices
    is wrong."""
    if count() == 1:
        return
    barrier("data")
    report_phase("testing a sum over all devices")
    sharded = NamedSharding(mesh, PartitionSpec(AXES))
    ones = jax.make_array_from_callback(
        (mesh.size,), sharded, lambda index: np.ones(mesh.size, np.float32)[index]
    )
    replicated = NamedSharding(mesh, PartitionSpec())
    total = float(jax.jit(lambda x: x.sum(), out_shardings=replicated)(ones))
    if total != mesh.size:
        raise UserError(
            f"the sum of {mesh.size} ones, one per device, is {total:g}: collectives fail on this "
            "network or driver, so look at the logs (NCCL_DEBUG=INFO)"
        )
