"""A run as the laws see it: prepared as by `research train`, with the state after each step."""

import contextlib
from dataclasses import replace
from functools import cache
from typing import Any, NamedTuple

import jax

from research.algorithms import Algorithm, Synchronous
from research.algorithms.programs import EVALUATE
from research.experiment import Experiment, MeshConfig, PipelineConfig, RunConfig, ShardingConfig
from research.recipe.evaluation.totals import sums_of
from research.runs.preparation.prepare import prepare
from research.tools.checks import laws
from research.tools.checks.trial import Steps
from tests.laws.models import Case

RELATIVE, OF_LARGEST, largest_error = laws.RELATIVE, laws.OF_LARGEST, laws.largest_error


class Step(NamedTuple):
    """What a step leaves, in NumPy."""

    loss: float
    state: Any

    @property
    def gradients(self) -> Any:
        """Those that the optimizer got."""
        return self.state.optimizer[0]


class Run:
    """A case on a mesh, trained by an algorithm. Takes as few devices as the mesh names."""

    def __init__(
        self,
        case: Case,
        mesh: MeshConfig | None = None,
        algorithm: Algorithm | None = None,
        microbatches: int = 1,
        pipeline: PipelineConfig | None = None,
        zero: int | None = None,
        shard_over_context: bool | None = None,
    ):
        """Raises UserError where they do not fit each other."""
        self.case, mesh = case, mesh or MeshConfig()
        experiment = Experiment(
            model=case.model,
            data=case.data,
            loss=case.loss,
            algorithm=algorithm or Synchronous(),
            optimizer=replace(case.optimizer, microbatches=microbatches),
            run=RunConfig(steps=100, seed=3, compilation_cache=False),
            mesh=mesh,
            pipeline=pipeline or PipelineConfig(),
            sharding=ShardingConfig(zero=zero, shard_over_context=shard_over_context),
        )
        self.setup = prepare(experiment, mesh.build(jax.devices("cpu")[: mesh.named_devices]))
        self.mesh, self.training = self.setup.mesh, self.setup.training
        self.engine: Any = self.training.engine
        self.state: Any = None
        """The state after the last step, on the devices."""

    def init(self) -> Any:
        """Returns the initial state, in NumPy."""
        with jax.set_mesh(self.mesh):
            return jax.device_get(self.training.programs.init())

    def trace(self, initial: Any, steps: int = 4, first: int = 0) -> list[Step]:
        """Returns the loss of every step from the state `initial` on, and the state after it.

        `first` is the number of the first step, which decides its batch. A case with kinks starts
        every step from `initial`: otherwise the first kink would change all later steps. Buffers
        stay those of the last step.
        """
        trace = []
        with jax.set_mesh(self.mesh), contextlib.closing(self.training.feed(first)) as feed:  # type: ignore[type-var]
            step = self.training.compile()
            state = jax.device_put(initial, self.engine.shardings)
            for _ in range(steps):
                state, metrics = step(state, next(feed))
                trace.append(Step(float(metrics["loss"]), jax.device_get(state)))
                if self.case.kinked:
                    buffers = state.buffers
                    state = jax.device_put(initial, self.engine.shardings)
            self.state = state._replace(buffers=buffers) if self.case.kinked else state
        return trace

    def totals(self) -> dict[str, float]:
        """Returns the sums of the loss, its metrics and the targets over the validation split,
        by the state after the last step. The last batch of the split is padded."""
        with jax.set_mesh(self.mesh):
            batches = self.training.evaluation_batches(self.setup.data.validation)
            sums = sums_of(self.training.call(EVALUATE), self.state, batches)
            return {name: float(values.sum()) for name, values in sums.items()}

    def program(self) -> str:
        """Returns the compiled step as XLA prints it."""
        with jax.set_mesh(self.mesh):
            return str(self.training.lower().compile().as_text())

    def trained_program(self) -> str:
        """Returns the step that `trace` runs, where the seed and the rates may be inputs."""
        with jax.set_mesh(self.mesh):
            self.training.compile()
            return self.training.program_text()


class Reference(NamedTuple):
    """What synchronous training of a case does on one device."""

    initial: Any
    trace: list[Step]
    totals: dict[str, float]
    buffers: Any  # after the trace


@cache
def on_one_device(case: Case) -> Reference:
    """Returns the reference of a case. It is computed once for all tests."""
    one = Run(case)
    initial = one.init()
    trace = one.trace(initial)
    return Reference(initial, trace, one.totals(), jax.device_get(one.state.buffers))


def difference(trace: list[Step], expected: list[Step], **tolerances: Any) -> str | None:
    """Describes how two traces differ in a loss or a state, or returns None."""
    found, wanted = (
        Steps(None, [{"loss": s.loss} for s in steps], None, tuple(s.state for s in steps))
        for steps in (trace, expected)
    )
    return laws.compare(found, wanted, **tolerances)[0]
