"""Combines an experiment with a mesh and data into everything that the training loop needs.

`build_training` fits the optimizers of a run to its model and its algorithm.
"""

import hashlib
import json
import os
import secrets
from collections.abc import Callable
from dataclasses import fields, replace
from functools import cache, partial
from typing import Any

import jax
import jaxlib
from flax import nnx

from research.algorithms import Algorithm, Setup, Training
from research.algorithms.own_loss import SummedLoss, TreeLoss, TreeModel, shared_seeds
from research.algorithms.own_optimizer import on_user_tree
from research.algorithms.synchronous.synchronous import SynchronousEngine
from research.base import Tree
from research.base.cache import cache_folder
from research.base.configuration import option_name
from research.base.paths import source_files
from research.base.user_code.source import source_of
from research.data import Dataset
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group import processes
from research.hosts.system.cpu import keep_freed_memory, run_in_calling_thread
from research.losses import CrossEntropy, Loss, Objective, ObjectiveFunction, fitting_loss
from research.losses.fit import fitting_objective
from research.losses.function import FunctionLoss
from research.losses.means import Count
from research.losses.objective import ROWS, FunctionObjective
from research.losses.preferences import has_pairs
from research.methods.method import AS_TWO_PARTS, refuse_complex
from research.models.decoder.matmuls import with_chosen_matmuls
from research.models.model import Model
from research.models.specification import Specification
from research.models.wrapping.any_module import Structure
from research.models.wrapping.building import abstract_module, reusing_shapes, with_sharding
from research.models.wrapping.lora import AdaptedModel
from research.models.wrapping.pipeline_stages import stack_blocks, stack_of
from research.models.wrapping.tracing import outputs_of, trace_of
from research.optimizers import SOAP, Adagrad, Muon, Optimizer, Shampoo
from research.optimizers.matrix_parameters import MatrixChoice, hidden_matrices
from research.optimizers.weight_average import averages_in
from research.parallel.kernels.choices import KernelChoices
from research.parallel.layer_stacks.paths import StackedLists
from research.parallel.spmd.compilation import (
    allows_determinism,
    enable_compilation_cache,
    prepare_process,
)
from research.privacy.keys import RunSecret, StepKeys
from research.pytorch.hub.configs import ConvertedConfig
from research.recipe import ModelConfig, RunStep
from research.recipe.findings import check_module
from research.recipe.objectives import Turns, totals_of
from research.run_folder.storage.arrays.translation import Weights
from research.runs.loop.tasks import LoadedTask, load_tasks
from research.runs.preparation.derived_settings import computing_model, with_derived_settings
from research.runs.preparation.initial_weights import frozen_weights
from research.runs.preparation.mup import mup_of
from research.runs.preparation.pretrained import (
    converted_weights,
    is_hugging_face,
    weights_in_files,
)
from research.runs.preparation.shared_programs import share_programs
from research.runs.preparation.single_examples import check_single_examples
from research.runs.storage.setting_changes import learning_settings


class RunSetup:
    """An experiment with its mesh and data. `training` has the compiled step and the batches."""

    @reusing_shapes()
    def __init__(
        self,
        experiment: Experiment,
        mesh: jax.sharding.Mesh,
        data: Dataset,
        secret: RunSecret | None = None,
        open_weights: Callable[[Experiment], Weights] = weights_in_files,
    ):
        """Builds the algorithm. It must have prepared `data` already (see `prepare`). Private
        algorithms use the `secret` (None: a new one). `open_weights` finds the initial weights.

        Raises UserError if the experiment does not fit the mesh or the data.
        """
        self.mesh, self.data, self._open_weights = mesh, data, open_weights
        self._weights: Weights | None = None
        self._tasks: list[LoadedTask] | None = None
        self.keys = StepKeys(secret or RunSecret.random())
        specification = data.specification
        specification = replace(specification, example=specification.example_of(data.unit))
        model = computing_model(experiment)
        loss = objective_of(experiment, model, specification)
        experiment, self.derived = with_derived_settings(
            experiment, model, loss, specification, mesh
        )
        if experiment.distillation is not None and not isinstance(loss, CrossEntropy):
            raise UserError(
                f"--distillation replaces class labels, which --loss {loss.name} does not use: "
                "leave one of them out"
            )
        mup = mup_of(experiment, objective_of, specification, mesh)
        optimizer = experiment.optimizer
        if isinstance(experiment.model, TreeModel):
            optimizer = on_user_tree(optimizer, abstract_module(model, specification))
        model = with_chosen_matmuls(experiment.model, mesh)
        experiment = replace(experiment, model=model)
        model = with_sharding(
            model, experiment.sharding, experiment.pipeline.blocks, experiment.compute
        )
        if experiment.adapter is not None:
            model = AdaptedModel(model, experiment.adapter)
        experiment = _with_tokens_for_size(experiment, model, specification)
        setup = Setup(
            model,
            data,
            optimizer,
            mesh,
            experiment.run.steps,
            experiment.data.batch,
            experiment.run.seed,
            experiment.pipeline,
            self.keys,
            loss,
            experiment.after_step,
            experiment.sharding.zero or 3,
            later_batches=tuple(experiment.batch_sizes.after(0)[1:]),
            independent_examples=experiment.independent_examples,
            loss_by_microbatch=experiment.loss_by_microbatch,
            shard_over_context=bool(experiment.sharding.shard_over_context),
            mup=mup,
            offload=experiment.sharding.offloaded,
        )
        algorithm = experiment.algorithm.resolve(setup)
        if (steps := replace(experiment, algorithm=algorithm).run.steps) != setup.steps:
            algorithm = experiment.algorithm.resolve(setup := setup._replace(steps=steps))
        self.experiment = replace(experiment, algorithm=algorithm)
        self.training: Training = build_training(algorithm, setup)
        share_programs(self.training, algorithm, setup, build_training)
        # A resumed private run repeats its noise. Two different sums with the same noise would
        # reveal their difference.
        self.training.deterministic = experiment.run.deterministic or self.needs_secret
        self.training.traced = bool(experiment.run.profile)
        place = experiment.run.initialize_from
        if experiment.adapter is not None and place is not None:
            single = self.training.engine.single
            single.built.frozen.read = lambda: frozen_weights(
                experiment, single, self.given_weights()
            )
        elif isinstance(experiment.model, TreeModel):
            experiment.model.place_frozen(self.training.engine.single)

    def given_weights(self) -> Weights | None:
        """Returns the weights of `--run.initialize-from`, unless a port translates them."""
        place, model = self.experiment.run.initialize_from, self.experiment.model
        if self._weights is not None or place is None:
            return self._weights
        if not is_hugging_face(place):
            self._weights = self._open_weights(self.experiment)
        elif isinstance(model, ConvertedConfig):
            specification = self.training.engine.single.built.specification
            self._weights = converted_weights(model, specification, place)
        return self._weights

    def tasks(self, started_in: str | None = None) -> list[LoadedTask]:
        """Returns the tasks of `--run.tasks`. All processes must make the first call, which
        passes `started_in` to `load_tasks`."""
        if self._tasks is None:
            self._tasks = load_tasks(self.experiment.run, started_in)
        return self._tasks

    def untrained_state(self) -> Tree:
        """Returns the state before the first step, without the weights of another run."""
        self.read_base()
        return self.training.programs.init()

    def read_base(self) -> None:
        """Reads the `given_weights` below an adapter, and frees the memory of the others."""
        if self.experiment.adapter is not None and self.given_weights() is not None:
            frozen = self.training.engine.single.built.frozen
            values = frozen.read()
            frozen.read = lambda: values
        self._weights = None

    def with_experiment(self, experiment: Experiment) -> "RunSetup":
        """Returns the setup of another `experiment` with the same mesh and data."""
        setup = RunSetup(experiment, self.mesh, self.data, self.keys.secret, self._open_weights)
        setup.derived, setup._tasks = self.derived, self._tasks
        setup.training.engine.single.compilation.kernels = self.kernels
        return setup

    @property
    def kernels(self) -> KernelChoices:
        """The decisions about the model's kernels."""
        return self.training.engine.single.compilation.kernels

    @property
    def needs_secret(self) -> bool:
        """Whether the run can only be repeated with its secret."""
        distillation = self.experiment.distillation
        has_noisy_labels = distillation is not None and distillation.uses_secret
        return self.training.account is not None or has_noisy_labels

    def settings(self, *context: bytes) -> bytes:
        """Returns a digest of everything that the sums of a step depend on, beside the state.

        Sums of floats also depend on the mesh, on the versions and on the code.
        """
        content = self.experiment.to_json()
        del content["mesh"]  # it may leave the size of an axis open
        content["run"] = {"type": content["run"]["type"]} | learning_settings(content["run"])
        content["data_digest"] = [self.data.name, self.data.digest, len(self.data.train)]
        content["mesh_shape"] = [dict(self.mesh.shape), self.mesh.devices.flat[0].device_kind]
        content["versions"] = [jax.__version__, jaxlib.__version__, jax.process_count()]
        content["code"] = digest_of_code(self.experiment)
        if (device := self.mesh.devices.flat[0]).platform != "cpu":
            content["arithmetic"] = _arithmetic(device)
            content["kernels"] = [sorted(self.kernels.faults), self.kernels.max_workspace]
        text = json.dumps(content, sort_keys=True, default=repr)  # a Stepper stores no settings
        return hashlib.sha256(b"".join([*context, text.encode()])).digest()


def _with_tokens_for_size(
    experiment: Experiment, model: ModelConfig, specification: Specification
) -> Experiment:
    """Returns `experiment` with the length that `--run.tokens-per-parameter` gives its `model`."""
    if (ratio := experiment.run.tokens_per_parameter) is None:
        return experiment
    if not isinstance(getattr(experiment.data, "context", None), int):
        raise UserError(
            "--run.tokens-per-parameter needs data with a --data.context: use --run.examples"
        )
    tokens = ratio * Structure(abstract_module(model, specification)).num_parameters
    experiment = replace(experiment, run=replace(experiment.run, tokens=float(tokens)))
    experiment.check()
    return experiment


def objective_of(experiment: Experiment, model: Any, specification: Specification) -> Objective:
    """Returns what `experiment` minimizes. Raises UserError if it does not fit model and data."""
    chosen, stated = experiment.objective, experiment.independent_examples
    may_leave_out_adapter = chosen is not None or has_pairs(specification)
    if experiment.adapter is not None and may_leave_out_adapter:
        model = AdaptedModel(model, experiment.adapter)
    if chosen is None:
        batch_size = max(experiment.batch_sizes.parts.values())
        by_microbatch = experiment.loss_by_microbatch and not stated
        return fitting_loss(
            experiment.loss, model, specification, stated, batch_size, by_microbatch
        )

    def fitted(function: ObjectiveFunction) -> FunctionObjective:
        if not isinstance(function, TreeLoss):
            return fitting_objective(function, model, specification, bool(stated))
        summed = SummedLoss(function)
        objective = fitting_objective(summed, model, specification, bool(stated))
        traits = objective.traits._replace(
            sums_single_examples=(summed.is_separable(False), summed.is_separable(True)),
            has_unknown_count=Count.UNKNOWN in summed.kinds_of_count,
        )
        return replace(objective, traits=traits)

    if isinstance(chosen, tuple):
        return Turns(chosen, tuple(fitted(turn.objective) for turn in chosen))
    return fitted(chosen)


def mixes_conversations(single: RunStep) -> bool:
    """Returns whether sequences hold several conversations, and the model does not ask where."""
    is_packed = "documents" in single.built.specification.batch(2)
    if not is_packed or getattr(single.built.shapes, "reads_packed_tokens", False):
        return False
    return not single.built.trace(True).used().batch["documents"]


def check_trainable(training: Training, algorithm: Algorithm | None = None) -> None:
    """Raises UserError for a model that would train wrongly without a sign of it. A stored run with
    such a model still opens."""
    single, optimizer = training.engine.single, training.setup.optimizer
    check_module(single)
    seeds = shared_seeds(single.built.loss)
    if seeds and not isinstance(training.engine, SynchronousEngine):
        raise UserError(
            f"the loss uses the integers of `{min(seeds)}` as a seed, so all replicas and clients "
            "would draw the same random numbers: add the argument `key` to the loss, and draw "
            "from that"
        )
    is_own = single.built.has_own_objective or isinstance(single.built.loss, FunctionLoss)
    if is_own and training.account is not None and training.account.budget.unit != "client":
        check_single_examples(training)
    parameters = jax.tree.leaves_with_path(single.abstract_state.parameters)
    if not (names := [single.lists.names(p)[0] for p, w in parameters if w.dtype.kind == "c"]):
        return
    if training.account is not None or (algorithm and not algorithm.takes_complex_weights()):
        refuse_complex(names[0])
    if isinstance(optimizer, Muon | Shampoo | SOAP | Adagrad):
        raise UserError(
            f"{names[0]} is complex, but --optimizer {option_name(optimizer)} is for real "
            f"numbers: use adamw, or {AS_TWO_PARTS}"
        )


def _arithmetic(device: jax.Device) -> list[str | None]:
    """Returns the settings outside of an experiment that decide how an accelerator rounds."""
    if device.platform == "gpu" and not allows_determinism():
        return [secrets.token_hex()]  # no two starts compute the same sums
    variables = ("XLA_FLAGS", "LIBTPU_INIT_ARGS", "NVIDIA_TF32_OVERRIDE", "NCCL_ALGO", "NCCL_PROTO")
    precision = jax.config.values["jax_default_matmul_precision"]
    return [device.client.platform_version, precision, *map(os.environ.get, variables)]


def choose_dispatch(initialize_from: str | None) -> None:
    """Makes a single process run the long steps of a pretrained model in the calling thread."""
    if initialize_from is not None and processes.count() == 1:
        run_in_calling_thread()


def tune_process(experiment: Experiment) -> None:
    """Enables the cache of compiled programs. On CPUs, also keeps freed memory for later steps."""
    choose_dispatch(experiment.run.initialize_from)
    if jax.default_backend() == "cpu":
        keep_freed_memory()
    prepare_process()
    if experiment.run.compilation_cache:
        enable_compilation_cache(cache_folder() / "xla")


def digest_of_code(experiment: Experiment) -> str:
    """Returns a digest of this package, and of the user's files that define `experiment`."""
    contents = [file.read_bytes() for file in source_files()]
    contents += [file.content for file in source_of(experiment)]
    digests = sorted(hashlib.sha256(content).hexdigest() for content in contents)
    return hashlib.sha256("".join(digests).encode()).hexdigest()


def build_training(algorithm: Algorithm, setup: Setup) -> Training:
    """Returns the training of `algorithm`, whose optimizers know the matrices of the model.

    Raises UserError if the algorithm cannot follow a setting of an optimizer.
    """
    describe = cache(lambda: _describe(setup))

    def fitted(optimizer: Any) -> Any:
        if not isinstance(optimizer, MatrixChoice):
            return optimizer
        parameters, by_use, lists = describe()
        return optimizer.for_model(parameters, by_use, setup.steps, lists)

    values = {field.name: getattr(algorithm, field.name) for field in fields(algorithm)}
    others = {name: value for name, value in values.items() if isinstance(value, Optimizer)}
    for name, optimizer in others.items():
        if optimizer.skip_non_finite or optimizer.average_decay is not None:
            raise UserError(
                f"--algorithm.{name.replace('_', '-')} can neither skip batches nor average the "
                "weights: leave out its skip-non-finite, and use --optimizer.average-decay"
            )
    with reusing_shapes():
        if changes := {name: fitted(value) for name, value in others.items()}:
            algorithm = replace(algorithm, **changes)
        if isinstance(setup.loss, Turns):
            turns = tuple(replace(t, optimizer=fitted(t.optimizer)) for t in setup.loss.turns)
            setup = setup._replace(loss=replace(setup.loss, turns=turns))
        training = algorithm.build(setup._replace(optimizer=fitted(setup.optimizer)))
    if isinstance(setup.loss, Turns) and not training.engine.takes_turns:
        raise UserError(
            "objectives that take turns are not implemented for these settings of --algorithm "
            f"{option_name(algorithm)}: use synchronous, deep-ensemble, or replicas as in diloco"
        )
    if setup.later_batches and not training.layouts.changes:
        raise UserError(
            f"--algorithm {option_name(algorithm)} needs one batch size in all steps: leave out "
            "--run.batch-schedule, or use synchronous, or replicas as in diloco"
        )
    _check_zero(algorithm, training)
    _check_skipping(training)
    _check_average(algorithm, training)
    return training


def _describe(setup: Setup) -> tuple[Tree, Callable[[], dict[str, str]] | None, StackedLists]:
    """Returns the stored shapes of the parameters, a function that finds the matrices among them,
    and their stacks. The models of this package need no such function, because their names say it.
    """
    specification = setup.data.specification
    specification = replace(specification, example=specification.example_of(setup.data.unit))
    module = abstract_module(setup.model, specification)
    structure, stack = Structure(module), stack_of(module)
    parameters = nnx.to_pure_dict(structure.parameters)

    def call(module: Any, batch: Tree) -> Any:
        if isinstance(setup.loss, Loss):
            return outputs_of(module, batch)
        return totals_of(setup.loss, module, batch)[0].loss

    def by_use() -> dict[str, str]:
        batch = specification.batch(2 if isinstance(setup.loss, Loss) else ROWS)
        trace = trace_of(structure, call, batch, setup.mesh)
        forms = hidden_matrices(trace.program, trace.inputs[:2])
        return {name[2:]: form for name, form in forms.items() if name.startswith("0/")}

    layers = [node for _, node in nnx.iter_graph(module) if isinstance(node, nnx.Module)]
    packages = {type(layer).__module__.partition(".")[0] for layer in layers}
    is_built_in = isinstance(module, Model) and packages <= {"research", "flax"}
    stored = jax.eval_shape(partial(stack_blocks, stack), parameters)
    lists = stack.lists(parameters, stored)
    return stored, None if is_built_in else by_use, lists


def _check_zero(algorithm: Algorithm, training: Training) -> None:
    zero, engine = training.setup.zero, training.engine
    if engine.single.layout.zero != zero and engine.mesh.shape["fsdp"] > 1:
        raise UserError(
            f"--algorithm {option_name(algorithm)} has a step without --sharding.zero {zero}: "
            "let it call `setup.run_step()`, or use --sharding.zero 3"
        )


def _check_skipping(training: Training) -> None:
    if training.setup.optimizer.skip_non_finite and training.account is not None:
        raise UserError(
            "--optimizer.skip-non-finite would let one example decide about a whole step of a "
            "private run: leave it out; gradients that are not finite are dropped one by one there"
        )


def _check_average(algorithm: Algorithm, training: Training) -> None:
    if training.setup.optimizer.average_decay is None:
        return
    engine = training.engine
    if not (engine.evaluates_average and averages_in(engine.abstract_state)):
        raise UserError(
            f"--optimizer.average-decay does not work with --algorithm {option_name(algorithm)}, "
            "which does not evaluate the weights of one optimizer: leave it out, or use "
            "--algorithm synchronous"
        )
