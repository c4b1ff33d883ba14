"""Give an algorithm the settings and the data of a run, and the step of one model."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import jax
import optax

from research.data import Dataset
from research.errors import UserError
from research.losses import CrossEntropy, Objective
from research.optimizers import Optimizer, is_schedule_free
from research.optimizers.groups import freezes
from research.optimizers.mup.running import NO_MUP, RunningMuP
from research.optimizers.optimizer import with_learning_rate, with_other_numbers
from research.parallel.compiling.program_inputs import ProgramInputs
from research.parallel.library.choice.widths import Forward, Workload
from research.parallel.pipelines.schedules import PipelineConfig
from research.parallel.rewrites.offload import Offload
from research.privacy import StepKeys
from research.recipe import BuiltModel, ModelConfig, RunPlan, RunStep
from research.recipe.objectives import Turns


class Setup(NamedTuple):
    """The settings and the data of a run that an algorithm needs."""

    model: ModelConfig
    """The settings that build the model."""
    data: Dataset
    """The data set that `prepare_data` has returned. If a finished run is only evaluated, it may
    have sizes and shapes without data."""
    optimizer: Optimizer
    """The settings of the optimizer. With replicas or clients, it takes their local steps."""
    mesh: jax.sharding.Mesh
    """All devices of the run, with every named axis."""
    steps: int
    """Number of steps of the whole run, or of rounds in federated learning."""
    batch_size: int
    """`--data.batch`: number of examples in a step, or in a local step of a client or member."""
    seed: int = 0
    """`--run.seed`: seed of the initialization, and of all random choices that are not secret."""
    pipeline: PipelineConfig = PipelineConfig()
    """The schedule and the blocks for the mesh's axis `stage`."""
    keys: StepKeys | None = None
    """The secret keys of the run (None: new ones), for private algorithms."""
    loss: Objective = CrossEntropy()
    """The objective that the run minimizes."""
    after_step: Callable[..., None] | None = None
    """The user's function that changes the module after each update, if there is one."""
    zero: int = 3
    """Stage of ZeRO."""
    later_batches: tuple[tuple[int, int], ...] = ()
    """Batch sizes that follow `batch_size`, as pairs of a first step and a size."""
    independent_examples: bool | None = None
    """The user's statement about the examples of a batch, if there is one."""
    loss_by_microbatch: bool = False
    """Whether a loss that may compare examples gets one microbatch at a time."""
    shard_over_context: bool = False
    """Whether `context` shards the weights together with `fsdp`."""
    mup: RunningMuP = NO_MUP
    """How μP scales the model and its updates. The default scales nothing."""
    offload: Offload | None = None
    """The arrays that stay in the host's memory."""

    def learning_rate_schedule(self) -> optax.Schedule:
        """Returns the optimizer's learning rate by step. Raises UserError if it is not known."""
        return with_learning_rate(self.optimizer).learning_rate_schedule(self.steps)

    def workload(self) -> Workload:
        """Returns the estimate by which models or examples run side by side."""

        def forward() -> Forward:
            model = self._built_model()
            trace = model.trace(True)
            batch = jax.tree.leaves(trace.as_inputs(trace.program.invars).batch)
            return Forward(trace.program, batch, model.rows)

        return Workload(forward, self.mesh)

    def _built_model(self) -> BuiltModel:
        specification = self.data.specification
        return BuiltModel(
            self.model,
            replace(specification, example=specification.example_of(self.data.unit)),
            self.loss,
            self.mesh,
            self.seed,
            self.independent_examples,
            self.loss_by_microbatch,
        )

    def run_step(
        self,
        schedule: optax.Schedule | None = None,
        rate: optax.Schedule | None = None,
        outside: tuple[str, ...] = ("replica",),
        any_order: bool = False,
    ) -> RunStep:
        """Returns the step of one model. The algorithm uses the mesh axes `outside` itself.

        `schedule` replaces the learning-rate schedule of the optimizer. `rate` replaces only the
        factor of the updates, while `schedule` is still logged as the learning rate. With
        `any_order`, the algorithm leaves the rows of stacks to that step.
        """
        # Only these updates give the same result for any `LayerOrder` of the stacks.
        is_plain_update = self.after_step is None and not isinstance(self.loss, Turns)
        any_order = any_order and is_plain_update and self.optimizer.takes_any_order
        optimizer = self.optimizer.build(self.steps, rate or schedule)
        logged = schedule or self.optimizer.known_learning_rate(self.steps)
        inputs = ProgramInputs()
        if isinstance(self.loss, Turns):
            optimizer = self.loss.optimizer(self.optimizer, self.steps)
            logged = None
        elif logged is not None:
            # The optimizer's numbers become inputs, so that the runs of a sweep share a program.
            shared = partial(inputs.found_in, settings=self.optimizer, vary=with_other_numbers)
            extended = optax.with_extra_args_support
            update = shared(lambda own: extended(own.build(self.steps, rate or schedule)).update)
            optimizer = optax.GradientTransformationExtraArgs(optimizer.init, update)
            logged = schedule or shared(lambda own: own.known_learning_rate(self.steps))
        plan = RunPlan(
            self.mesh,
            batch_size=self.batch_size,
            microbatches=self.optimizer.microbatches,
            pipeline=self.pipeline,
            zero=self.zero,
            shard_over_context=self.shard_over_context,
            offload=self.offload,
            outside=outside,
            any_order=any_order,
        )
        single = RunStep(
            self._built_model(),
            plan,
            optimizer,
            learning_rate=logged,
            is_fixed=partial(freezes, getattr(self.optimizer, "rate_factors", {})),
            skips=self.optimizer.skip_non_finite,
            after_step=self.after_step,
            mup=self.mup,
            inputs=inputs,
        )
        if outside and is_schedule_free(single.abstract_state.optimizer):
            raise UserError(
                "a schedule-free optimizer evaluates other parameters than it trains, and this "
                "algorithm does not know them: use --algorithm synchronous, or another optimizer"
            )
        return single
