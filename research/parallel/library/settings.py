"""The settings of `research.shard`, checked against each other and against a batch."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from jax.sharding import Mesh

from research.base.configuration import check_range, check_type, field_types, multiples_near
from research.errors import UserError
from research.parallel.layer_stacks.remat import (
    REMAT_POLICIES,
    REPEATS_SCORES,
    ByLayer,
    all_among,
)
from research.parallel.pipelines.orders import ORDERS
from research.parallel.pipelines.schedules import PipelineConfig
from research.parallel.rewrites.logits import MAX_LOGITS
from research.parallel.rewrites.offload import Offload
from research.parallel.rewrites.order import PassOptions, RewriteSettings, check_options
from research.parallel.spmd.layout import Axes

Rules = Sequence[tuple[str, Axes]]
"""Pairs of a pattern for the end of a path, and an axis for each dimension."""


@dataclass(frozen=True)
class Settings:
    """The arguments of `research.shard`, which documents them, with their defaults filled in."""

    mesh: Mesh
    rules: Rules
    zero: int
    microbatches: int
    remat: str | None
    dtype: Literal["bfloat16", "float8"] | None
    kernels: bool
    of_passes: PassOptions
    pipeline: PipelineConfig
    independent_examples: bool | None
    memory_gb: float | None = None
    network: float | None = None
    shard_over_context: bool = False
    max_logits: int | None = MAX_LOGITS
    deterministic: bool = False
    offload: Offload | None = None
    is_chosen: bool = False
    """Whether Reigen has chosen the mesh, and so has weighed what it leaves replicated."""
    keeps_results: bool = False
    """Whether Reigen has chosen the microbatches, which then may not change any result."""
    usual_rows: int | None = None
    """The size of the batch for which the microbatches are meant (None: that of the example)."""

    def __post_init__(self) -> None:
        if not callable(self.pipeline.schedule):
            check_choice("schedule", self.pipeline.schedule, [*ORDERS])
        check_choice("independent_examples", self.independent_examples, [None, True, False])
        check_choice("shard_over_context", self.shard_over_context, [False, True])
        check_choice("deterministic", self.deterministic, [False, True])
        if ByLayer.of(self.remat) is None:
            if isinstance(self.remat, str) and ":" in self.remat:
                raise UserError(
                    f"remat={self.remat!r} does not name two known policies: write them as in "
                    "'full:12,dots', with the number of layers that get the first one"
                )
            check_choice("remat", self.remat, [None, "none", *REMAT_POLICIES])
        check_choice("dtype", self.dtype, [None, "bfloat16", "float8"])
        for name, annotation in field_types(PipelineConfig).items():
            value = getattr(self.pipeline, name)
            check_type(annotation, value, name)
            check_range(annotation, value, f"experiment.pipeline.{name}")
        for name, size in ("memory_gb", self.memory_gb), ("network", self.network):
            if size is not None and not (isinstance(size, int | float) and size > 0):
                raise UserError(f"{name} must be a number above 0, but is {size!r}")
        counts = {"microbatches": self.microbatches}
        if self.max_logits is not None:
            counts["max_logits"] = self.max_logits
        for name, count in counts.items():
            if not isinstance(count, int) or count < 1:
                raise UserError(f"{name} must be 1 or more, but is {count!r}")
        if self.mesh.shape["context"] > 1 and not self.kernels:
            raise UserError(
                "`context` splits attention by our kernel, which kernels=False switches off: "
                "leave out one of them"
            )
        check_options(self.rewrites)

    @property
    def stages(self) -> int:
        return self.mesh.shape["stage"]

    @property
    def chunks(self) -> int:
        """The number of groups of layers on all stages together."""
        if self.stages == 1:
            return 1
        return self.stages * self.pipeline.rounds_of(self.stages, self.microbatches)

    @property
    def rewrites(self) -> RewriteSettings:
        return RewriteSettings(
            bfloat16=self.dtype is not None,
            float8=self.dtype == "float8",
            attention=self.kernels,
            experts=self.kernels,
            max_logits=self.max_logits if self.kernels else None,
            has_remat=all_among(self.remat, REPEATS_SCORES),
            options=self.of_passes,
            is_chosen=self.is_chosen,
        )

    def cause_of_uneven_parts(self, rows: int, replicas: int = 1) -> str | None:
        """Returns the cause and the fix if the microbatches and the devices of so many `replicas`
        do not divide a batch of so many `rows`."""
        divisors = {"replica": replicas}
        divisors |= {axis: self.mesh.shape[axis] for axis in ("data", "fsdp", "expert")}
        divisors["microbatches"] = self.microbatches
        num_parts = math.prod(divisors.values())
        if rows % num_parts == 0:
            return None
        product = " × ".join(f"{name} {count}" for name, count in divisors.items() if count > 1)
        return (
            f"a batch of {rows} examples does not divide over {product}, so it is slower and may "
            f"need more memory: use {multiples_near(rows, num_parts)} examples"
        )


def check_choice(name: str, value: object, choices: list[object]) -> None:
    """Raises UserError unless the argument `name` is one of the `choices`."""
    if value not in choices:
        raise UserError(f"{name}={value!r} is unknown: use one of {choices}")
