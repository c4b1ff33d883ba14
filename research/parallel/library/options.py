"""Turns the options that a user has stated into the plan of a loss, and chooses all others."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple, cast

import jax
import jax.numpy as jnp
from jax.sharding import Mesh

from research.base import Tree
from research.base.spelling import spelled_as_arguments
from research.errors import UserError
from research.hosts.group.log import warn_of_cost
from research.hosts.launcher.supervision import is_elastic
from research.parallel.compiling.memory_budget import LEVELS, Limit
from research.parallel.compiling.phases import phase
from research.parallel.jaxprs.strict_flags import no_strict_flags
from research.parallel.jaxprs.surroundings import Attempt
from research.parallel.library.choice.choosing import ADAM_STATE, Optimizer, Problem
from research.parallel.library.choice.plans import OFFLOADS, REMATS, Open
from research.parallel.library.chosen import with_chosen_plan
from research.parallel.library.losses.user_loss import UserLoss
from research.parallel.library.meshes import as_mesh
from research.parallel.library.settings import Settings, check_choice
from research.parallel.library.sharded import Sharded
from research.parallel.pipelines.orders import Order
from research.parallel.pipelines.schedules import PipelineConfig
from research.parallel.rewrites.offload import OFFLOADED, Offload
from research.parallel.rewrites.order import PassOptions, cost_effects_of
from research.parallel.spmd.layout import Axes, zero_stage
from research.parallel.weight_rules.sharding_rules import ShardingConfig


class _Default(int):
    """A number that the user has not stated."""


ANY_ZERO = cast(Literal[3], _Default(3))
"""The default of `zero`: stage 3 on a stated mesh, and the best stage on a chosen one."""


class Example(NamedTuple):
    """A loss with the shapes of its arguments, and what is known of the step around it."""

    loss: Callable[..., Tree]
    has_aux: bool
    parameters: Tree
    batch: Tree
    others: tuple[Tree, ...]
    state_factor: float = ADAM_STATE
    """Bytes of the optimizer's state for each byte of the weights."""
    axes: Mapping[str, int] = {}
    """The sizes of the mesh axes that a choice must keep."""
    is_traced: bool = False
    """Whether `research.jit` has traced the loss in a step."""
    is_whole_work: bool = False
    """Whether the step around the loss is small, so that the loss's estimate holds for it."""

    def user_loss(self) -> UserLoss:
        return UserLoss(self.loss, self.has_aux, self.parameters, self.is_traced)

    def sharded(self, settings: Settings, limit: Limit | None) -> Sharded:
        """Returns the loss with these `settings`."""
        return Sharded(self.user_loss(), settings, self.parameters, self.batch, self.others, limit)


@dataclass(frozen=True)
class Options(PassOptions):
    """The options of `research.shard`, which documents them, as the user has written them."""

    mesh: Mapping[str, int] | Mesh | None
    rules: Mapping[str, Axes | str | None] | None
    zero: Literal[1, 2, 3]
    shard_over_context: bool
    microbatches: int | None
    blocks: str | None
    remat: str | bool | None
    dtype: Literal["bfloat16", "float8"] | type | None
    kernels: bool
    max_logits: int | None
    deterministic: bool
    schedule: str | Order
    rounds: int
    recompute: bool
    skip_idle: bool | None
    independent_examples: bool | None
    memory_gb: float | None
    offload: Offload | Literal[False] | None
    optimizer: Optimizer | None
    network: float | None
    timed: bool

    def __post_init__(self) -> None:
        if self.memory_gb is not None and self.remat not in (None, False):
            raise UserError("memory_gb chooses remat, but both are given: leave one of them out")
        check_choice("timed", self.timed, [False, True])
        if self.timed and self.mesh is not None:
            raise UserError("timed=True chooses the mesh, but one is given: leave one of them out")
        check_choice("zero", self.zero, [1, 2, 3])
        check_choice("offload", self.offload, [None, False, *OFFLOADED])

    @property
    def takes_all_devices(self) -> bool:
        has_free_axis = isinstance(self.mesh, Mapping) and -1 in self.mesh.values()
        return self.mesh is None or has_free_axis

    @property
    def _policy(self) -> str | None:
        return "full" if self.remat is True else self.remat or None

    def settings_on(self, mesh: Mesh) -> Settings:
        """Returns the options with the defaults that suit a `mesh`."""
        usual = 2 * mesh.shape["stage"] if mesh.shape["stage"] > 1 else 1
        schedule: Tree = self.schedule
        return Settings(
            mesh=mesh,
            rules=ShardingConfig(self.rules or {}).parsed_rules(),  # type: ignore[arg-type]
            zero=zero_stage(int(self.zero), mesh, self.shard_over_context),
            shard_over_context=self.shard_over_context,
            microbatches=usual if self.microbatches is None else self.microbatches,
            remat=self._policy if self.memory_gb is None else "full",
            dtype="bfloat16" if self.dtype is jnp.bfloat16 else self.dtype,  # type: ignore[arg-type]
            kernels=self.kernels,
            max_logits=self.max_logits,
            of_passes=PassOptions.of(self),
            deterministic=self.deterministic,
            pipeline=PipelineConfig(
                schedule, self.rounds, self.blocks, self.recompute, self.skip_idle
            ),
            independent_examples=self.independent_examples,
            memory_gb=self.memory_gb,
            network=self.network,
            offload=self.offload or None,
        )

    def problem(self, example: Example, device: jax.Device) -> Problem:
        """Returns the question for the choice of a plan on devices like this one."""
        axes = {} if self.kernels else {"context": 1}  # it needs our kernel for attention
        values = Open(
            zero=Open().zero if self.zero is ANY_ZERO else [self.zero],
            remat=REMATS if self.remat is None else [self._policy],
            microbatches=self.microbatches,
            offload=OFFLOADS if self.offload is None else [self.offload or None],
            axes=axes | dict(example.axes),
            may_be_uneven=not is_elastic(),
            needs_all_devices="data" in example.axes,
            may_take_fewer=example.is_whole_work,
        )
        settings = self.settings_on(as_mesh({}, [device]))
        return Problem(
            loss=example.user_loss(),
            parameters=example.parameters,
            batch=example.batch,
            others=example.others,
            settings=settings,
            effects=cost_effects_of(settings.rewrites),
            values=values,
            optimizer=self.optimizer,
            state_factor=example.state_factor,
        )

    def sharded(
        self,
        example: Example,
        devices: Sequence[jax.Device] | None,
        timed_batch: Tree = None,
        arrays: Sequence[Tree] = (),
    ) -> Sharded:
        """Returns the loss on these `devices` (None: the process's). Given a `timed_batch`, a
        stopwatch chooses its plan. The `arrays` are the arguments of the step around it."""
        with phase("planning"), spelled_as_arguments(), no_strict_flags():
            if self.mesh is None:
                devices = jax.devices() if devices is None else devices
                problem = self.problem(example, devices[0])
                sharded = with_chosen_plan(problem, devices, timed_batch, arrays)
            else:
                settings = self.settings_on(as_mesh(self.mesh, devices))
                sharded = example.sharded(settings, _limit_of(settings))
        _judge_usual_batch(sharded)
        return sharded


def _judge_usual_batch(sharded: Sharded) -> None:
    """Warns if the plan does not divide the batch for which it was made. An elastic launch gets
    UserError instead, so that it tries fewer processes."""
    cause = sharded._settings.cause_of_uneven_parts(sharded._usual_rows)
    if cause is None or sharded._usual_rows == 1:  # a `vmap` may add the examples
        return
    if is_elastic():
        raise UserError(cause)
    warn_of_cost(cause)


def _limit_of(settings: Settings) -> Limit | None:
    """Returns the attempts for a stated budget on a stated mesh, which change only the remat."""
    if settings.memory_gb is None:
        return None
    attempts = [Attempt(level, settings.microbatches) for level in LEVELS]
    return Limit(settings.memory_gb, lambda: attempts)
