"""DP-SGD around a user's own step, with the engine, the sampler and the accountant of runs.

A call runs the step twice:

    for each example alone, up to `research.value_and_grad`     its gradient is clipped
    once more, with the noisy mean of these as its gradient     this gives the new state

The step's dataflow proves that the second run carries nothing else from the batch into the state.
Its other results, such as the loss, are not private.

An open run keeps the secret key, so a resume repeats the lost steps exactly, and they count once.
The same noise on two different sums would reveal their difference, and a loop can change anything
between two starts. So the noise of such a step also depends on a checksum of its clipped sum.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import NormalDist
from typing import NoReturn, cast

import jax
import jax.numpy as jnp
import numpy as np

from research.algorithms.private.engine.clipping import padded_batch
from research.algorithms.private.engine.mechanism import (
    FOLLOWS_SUM,
    Mechanism,
    PrivateEngine,
    PrivateState,
)
from research.algorithms.private.engine.method import PrivateMethod
from research.algorithms.private.engine.samples import (
    IndexedExamples,
    RowsOf,
    Samples,
    Transform,
    is_source,
)
from research.base import Tree
from research.base.spelling import spelled_as_arguments
from research.base.step_calls import SecretInputs
from research.data import PoissonBatches, Source
from research.data.user_examples import ArrayExamples, digest_of
from research.errors import BudgetReached, RunError, UserError, in_one_line, place_of_error
from research.hosts.group.log import inform
from research.hosts.group.processes import on_process_0
from research.losses import Totals
from research.methods.around_step import AlgorithmStep
from research.methods.batching_step import BatchingStep, batch_arguments
from research.methods.local_update import SHARED
from research.methods.proven_update import BesideSample, ProvenUpdate, check_one_gradient
from research.methods.state import Batch, Sums
from research.methods.step_state import Inputs, State, StepCounter
from research.models.model import Extras
from research.optimizers import SGD
from research.parallel.gradients.step import SummedFunction, Weights
from research.parallel.jaxprs.rewriting import place_of
from research.parallel.library.choice.widths import mean_microbatches
from research.parallel.library.settings import Settings
from research.parallel.local_steps.local_step import LocalStep
from research.parallel.rewrites.order import RewriteSettings, call_with_passes
from research.parallel.spmd.mesh import MeshConfig
from research.parallel.steps.gradient import Differentiate, Objective, by_jax
from research.parallel.steps.jit import Jit
from research.privacy import Account, Event, Ledger, StepKeys, accounting
from research.privacy.secret_file import load_secret, write_secret
from research.run_folder.own_loop import OwnLoop

DIGEST_WORDS = 8


@dataclass(eq=False)
class DrawnBatch:
    """A batch of `PrivateStep.batches`. Its examples and its noise are secret, and serve once."""

    number: int
    """The number of steps that the state must have taken."""
    _mechanism: Mechanism = field(repr=False)
    _draw: Callable[[], Batch] | None = field(repr=False)


class _DrawnInputs(Inputs, SecretInputs):
    """The inputs of a step with a `DrawnBatch`."""


class PrivateStep(BatchingStep):
    """A step of `research.jit` with differential privacy. It takes only its own `batches`."""

    _is_private = True

    def __init__(self, step: Jit, algorithm: PrivateMethod):
        if step._of_shard.mesh is None:  # the plans of ordinary steps do not suit single examples
            options = replace(step._of_shard, mesh={"data": -1}, timed=False)
            step = Jit(step._function, step._stated, options, step._devices)
        super().__init__(step, algorithm, copies=1)
        self._stated = algorithm
        self._algorithm = algorithm
        """The same, with the microbatch of the latest `batches`."""
        # Only `batches` knows the sampling and the noise. The state depends on neither.
        self._mechanism = Mechanism(
            event=Event(1.0, 1.0),
            expected=1.0,
            clip_norm=algorithm.clip_norm,
            keys=StepKeys.of(None, algorithm.seed),
            clip_by_layer=algorithm.clip_by_layer,
            bands=algorithm.num_bands(),
        )
        """The clipping and the noise of the latest `batches`."""
        self._microbatches = 1
        self._data: tuple[Source, int] | None = None
        """Their examples, and their number of steps."""
        self._digest: Tree = np.zeros(DIGEST_WORDS, np.uint32) if algorithm.uses_cycle else ()
        self._violations: tuple[str, ...] = ()
        """The reasons why their ε does not hold, which the user has accepted."""
        self._has_stored_key = False
        self._is_checked = False
        """Whether the latest batch is one after which the host waits for the dropped examples."""
        self._counter = StepCounter()

    def _new_engine(self, local: LocalStep) -> PrivateEngine[ProvenUpdate]:
        algorithm = self._algorithm
        algorithm.check(MeshConfig(**local.mesh.shape), SGD(), local.rows)
        _prove_privacy(local)
        local.check_gradients()
        if not self._step._of_shard.independent_examples:
            _check_examples_are_apart(local)
        single = ProvenUpdate(local)
        plain = local.on_one_device()
        settings = self._step._of_shard.settings_on(plain.mesh)
        of_example = partial(_gradient_of_example, single, plain, settings)
        return PrivateEngine(
            single, self._mechanism, self._microbatches, of_example, algorithm.norm_method
        )

    def _start(self, local: LocalStep, arrays: list[jax.Array]) -> State:
        arrays, own = super()._start(local, arrays)
        return State(arrays, own._replace(examples=jax.tree.map(jnp.zeros_like, self._digest)))

    def _shardings(self, local: LocalStep) -> State:
        arrays, own = super()._shardings(local)
        return State(arrays, own._replace(examples=jax.tree.map(lambda _: own.step, self._digest)))

    def batches(
        self,
        state: Tree,
        *data: Tree,
        steps: int,
        transform: Transform | None = None,
        public_weights: bool | Sequence[str] = False,
        accept: str | Sequence[str] = (),
    ) -> Iterator[Tree]:
        """Returns an iterator over Poisson samples of your data, for the steps that remain. With
        DP-FTRL, they are fixed groups in a cycle.

        On average, a sample has as many examples as the batch of `init`. Unless you have stated the
        noise, it is the least with which all `steps` keep the budget.

        Args:
            state: the step's state, or a tuple of its arguments. It tells how many steps are done.
            *data: all training examples, in the form of the step's batch. If that has several
                arguments, such as inputs and labels, give one array for each, and get tuples.
                An object with `__len__` and `__getitem__`, such as a PyTorch `Dataset`, may take
                their place. Only the sampled examples are then read, one step ahead.
            steps: the number of steps of the whole training.
            transform: a function of one example and a NumPy generator that returns the changed
                example, as for an augmentation. The generator has a secret seed.
            public_weights: the names of the arrays that `create` and the step bring along, such
                as pretrained weights, and that have never seen your data. True stands for all.
            accept: `simulated-privacy`, to train although ε does not hold, as with a `seed`.

        Raises:
            UserError: if ε may not hold, if no noise keeps the budget, or if the budget is spent.
            BudgetReached: from the iterator, before the step that would exceed the budget.
        """
        algorithm = self._algorithm
        own: PrivateState = self._whole(state).algorithm
        self._violations = self._privacy_violations(algorithm.seed, public_weights, accept)
        if algorithm.uses_cycle:
            data = self._with_fixed_positions(own, data)
        source = self._source_of(data, transform)
        self._data = source, steps
        sampler = self._plan(source, steps)
        engine = self._private_engine
        mechanism = self._mechanism

        event = mechanism.event
        inform(
            f"{self._method} has a noise multiplier of {event.noise_multiplier:.4g}, and samples "
            f"{mechanism.expected:.0f} of {len(source):,} examples on average"
        )
        account = Account(algorithm.budget, event, lambda own: own.ledger, _with_ledger)
        first = int(own.step)
        with spelled_as_arguments():
            last = account.end_of_loop(own, first, steps)
        samples = Samples(sampler, self._first.rows, last)
        copies = len(batch_arguments(self._first))

        def draw(step: int) -> Batch:
            for loop in OwnLoop.open_loops:
                loop.keep_private()
            self._use_stored_key(mechanism.keys, event)
            self._is_checked = step + 1 == last or step.bit_count() == 1
            return _batch_of(step, samples, engine)

        def drawn() -> Iterator[Tree]:
            for step in range(first, last):
                batch = DrawnBatch(step, mechanism, partial(draw, step))
                yield batch if copies == 1 else (batch,) * copies
            if last < steps:
                raise BudgetReached(
                    f"step {last + 1} would exceed the budget of ε = {algorithm.epsilon:g}: use "
                    f"steps={last}, or more noise"
                )

        return drawn()

    def _is_source(self, data: Sequence[Tree]) -> bool:
        return len(data) == 1 and is_source(data[0], len(self._first.batch_axes))

    def _source_of(self, data: Sequence[Tree], transform: Transform | None) -> Source:
        """Returns the user's `data` with their arrays by their numbers among the inputs."""
        local = self._first
        has_several = len(batch_arguments(self._first)) > 1
        if len(data) == 1 and type(data[0]) is tuple and has_several:
            data = data[0]
        axes = [axis for _, axis in sorted(local.batch_axes.items())]

        def stacked(examples: list[Tree]) -> Batch:
            first = [*examples[0]] if has_several else [examples[0]]
            columns = zip(*map(jax.tree.leaves, examples), strict=True)
            try:
                arrays = [np.stack(rows, axis) for rows, axis in zip(columns, axes, strict=True)]
            except ValueError as error:
                raise UserError(
                    "the examples of the source differ from each other or from those of `init` "
                    f"({in_one_line(error)}): let it return arrays of the same shapes"
                ) from error
            return self._examples(jax.tree.unflatten(jax.tree.structure(first), arrays))

        if self._is_source(data):
            if not len(data[0]):
                raise UserError("the source has no examples: give `batches` one that has some")
            return IndexedExamples(data[0], transform, stacked)
        arrays = self._examples(data)
        if transform is None:
            return ArrayExamples(arrays)
        structure = jax.tree.structure(tuple(data) if has_several else data[0])
        rows = RowsOf(structure, [arrays[str(number)] for number in sorted(local.batch_axes)])
        return IndexedExamples(rows, transform, stacked)

    def _with_fixed_positions(self, own: PrivateState, data: tuple[Tree, ...]) -> tuple[Tree, ...]:
        """Returns a copy of the `data`, which the loop cannot shuffle in place. Raises UserError
        unless the earlier steps had these examples, in the same order."""
        if self._is_source(data):
            raise UserError(
                f"with {self._method}, an example must keep its position, which a source cannot "
                "promise: pass arrays, or use DPSGD"
            )
        data = jax.tree.map(np.array, data)
        arrays = {str(number): array for number, array in enumerate(jax.tree.leaves(data))}
        digest = np.frombuffer(bytes.fromhex(digest_of(arrays)), np.uint32)
        if int(own.step) and not np.array_equal(digest, jax.device_get(own.examples)):
            raise UserError(
                f"with {self._method}, the position of an example decides its steps, so with other "
                "data it could return too early for ε: pass the examples of the earlier steps in "
                "the same order, and leave random changes to `transform`"
            )
        self._digest = digest
        return data

    def _plan(self, source: Source, steps: int) -> PoissonBatches:
        """Chooses the sampling and the noise of the next batches."""
        algorithm = self._stated
        local = self._first
        plan = algorithm.plan_for(algorithm.budget, len(source), local.rows, steps)
        keys = StepKeys.of(None, algorithm.seed)
        microbatch = algorithm.microbatch_for(local.workload(), local.mesh, plan.expected)
        self._algorithm = replace(algorithm, microbatch=microbatch)
        rows, self._microbatches = padded_batch(plan.most, microbatch, local.mesh)
        self._mechanism = algorithm.mechanism(plan, keys)
        self._has_stored_key = False
        self._engine.cache_clear()  # engines and programs have the noise of earlier batches
        self._programs.cache_clear()
        return algorithm.batches(source, plan.event, rows, self._microbatches, keys)

    @property
    def _private_engine(self) -> PrivateEngine[ProvenUpdate]:
        return cast(PrivateEngine[ProvenUpdate], self._engine(self._first))

    def _call_on_devices(
        self, devices: Sequence[jax.Device], arguments: tuple[Tree, ...]
    ) -> tuple[AlgorithmStep, tuple[Tree, ...]]:
        """A batch is padded for the mesh of its step, so other devices draw their own."""
        moved, arguments = super()._call_on_devices(devices, arguments)
        assert isinstance(moved, PrivateStep)
        if self._data is None:
            return moved, arguments
        samples = Samples(moved._plan(*self._data), moved._first.rows, last=1)
        draw = partial(_batch_of, 0, samples, moved._private_engine)
        batch = DrawnBatch(0, moved._mechanism, draw)
        return moved, tuple(batch if isinstance(x, DrawnBatch) else x for x in arguments)

    def _use_stored_key(self, keys: StepKeys, event: Event) -> None:
        """Takes the secret of the open run, if there is one. Exact noise is drawn on the host,
        where it cannot follow the sum, so it gets a new secret in each start."""
        algorithm = self._algorithm
        needs_key = algorithm.seed is None and not algorithm.exact_noise
        if needs_key and OwnLoop.open_loops and not self._has_stored_key:
            folder = OwnLoop.open_loops[-1].folder
            keys.secret = load_secret(folder)
            keys.history = repr((algorithm, event)).encode()  # one noise must have one scale
            on_process_0(lambda: write_secret(folder, keys.secret))
            self._has_stored_key = True

    def _inputs(self, others: tuple[Tree, ...], named: dict[str, Tree]) -> tuple[LocalStep, Inputs]:
        local, shared, (batch, *copies) = self._beside_batch(others, named)
        is_ours = isinstance(batch, DrawnBatch) and batch._mechanism is self._mechanism
        if not is_ours or batch._draw is None or any(each is not batch for each in copies):
            raise UserError(
                "ε holds only for batches that the step has drawn, each used once: write "
                "`for batch in step.batches(state, data, steps=...)`"
            )
        return local, _DrawnInputs(shared, batch._draw(), self._digest)

    def _used(self, arguments: tuple[Tree, ...], state: State, inputs: Inputs) -> Inputs:
        batch = next(argument for argument in arguments if isinstance(argument, DrawnBatch))
        steps_taken = self._counter.read(state.algorithm.step)
        if batch.number != steps_taken:
            raise UserError(
                f"this batch was drawn for step {batch.number + 1}, but the state is at step "
                f"{steps_taken + 1}, and ε needs a new sample in each step: call `step.batches` "
                "with the state that you train, after `restore_or`, and skip none of them"
            )
        batch._draw = None  # two steps with one noise reveal their difference
        # The two sums of `check` differ by rounding, and must get the same noise.
        inputs.batch["sample"][FOLLOWS_SUM] = np.uint32(self._has_stored_key)
        return inputs

    def _engine_batch(self, local: LocalStep, inputs: Inputs) -> Batch:
        shown = {number: inputs.batch["shown"][str(number)] for number in local.batch_axes}
        return inputs.batch["sample"] | {SHARED: BesideSample(inputs.shared, shown)}

    def _advance(self, local: LocalStep, state: State, inputs: Inputs) -> tuple[State, list[Tree]]:
        own: PrivateState = state.algorithm._replace(examples=inputs.event)
        if self._mechanism.quantile is None:  # a restored state may have another clipping norm
            own = own._replace(bounds=jnp.asarray(self._private_engine.stated_bounds()))
        return super()._advance(local, state._replace(algorithm=own), inputs)

    def _mean_trips(self, local: LocalStep, inputs: Inputs) -> float:
        expected = self._mechanism.expected
        microbatch = len(inputs.batch["sample"]["weights"]) // self._microbatches
        return mean_microbatches(NormalDist(expected, expected**0.5), microbatch)

    def _check_step(self, state: State, inputs: Inputs, outputs: list[Tree]) -> None:
        own: PrivateState = state.algorithm
        self._counter.advance(own.step)
        if not self._is_checked:
            return
        if reason := self._private_engine.why_failed(int(own.dropped), int(own.step)):
            raise RunError(reason)

    def _metrics(self, state: State) -> dict[str, Tree]:
        own: PrivateState = state.algorithm
        delta = self._algorithm.delta
        return {
            "epsilon": accounting.epsilon_of(
                accounting.spent(own.ledger), delta, accounting.COARSE
            ),
            "delta": delta,
            "clip_norm": np.linalg.norm(jax.device_get(own.bounds)),
            "examples_dropped": own.dropped,
            **({"epsilon_holds": 0.0} if self._violations else {}),
        }


def _batch_of(step: int, samples: Samples, engine: PrivateEngine[ProvenUpdate]) -> Batch:
    batch = samples.of_step(step)
    sample = batch["sample"] | engine.extra_inputs(step) | {FOLLOWS_SUM: np.uint32(0)}
    return batch | {"sample": sample}


def _with_ledger(own: PrivateState, ledger: Ledger) -> PrivateState:
    return own._replace(ledger=ledger)


def _prove_privacy(local: LocalStep) -> None:
    """Raises UserError unless the batch reaches the state only through one gradient."""
    check_one_gradient(local, "DP-SGD pays for one gradient in a step")
    for number in local.roles.changed:
        if local.reads_batch(local.roles.successors[number]):
            raise UserError(
                f"the batch reaches {local.roles.arrays[number].name} without noise, as a stored "
                "loss or BatchNorm's statistics do: change the state only by the gradient, and "
                "return metrics beside it"
            ).at(local.cuts[0].place)


def _check_examples_are_apart(local: LocalStep) -> None:
    """Raises UserError for a loss that compares examples. Each one alone has another gradient."""
    for loss in local.results.losses:
        if loss.mixed_at:
            raise UserError(
                "DP-SGD computes each example alone, but here the loss compares the examples of "
                "its batch, as a contrastive loss and BatchNorm do: use a loss of single examples "
                "and GroupNorm, or accept that with independent_examples=True"
            ).at(min(filter(None, map(place_of, loss.mixed_at)), default=None))


class _ReachedLoss(BaseException):
    """Ends the trace of a step at its loss, so that a `jax.debug.print` after it shows no single
    example. A user's `except Exception` lets it pass."""


def _gradient_of_example(
    single: ProvenUpdate,
    local: LocalStep,
    settings: Settings,
    model: tuple[Tree, Tree],
    batch: Batch,
) -> tuple[Tree, Sums]:
    """Is the `GradientOfRow` of a step: the one that it asks for, if it gets a single example."""
    weights, (state, shared) = model
    arrays = single.arrays_of(state._replace(parameters=weights), with_views=False)
    example = {number: batch[str(number)] for number in local.batch_axes}

    def stop_at_loss(objective: Objective, weights: Tree, usual: Differentiate) -> NoReturn:
        def of_example(weights: Weights, rows: Batch) -> tuple[jax.Array, None]:
            loss, _ = objective(weights.trained)
            return loss, None

        model = SummedFunction(of_example, settings.rewrites, frozen={}, remat=settings.remat)
        without_aux = partial(model, batch={str(n): rows for n, rows in example.items()})
        guards = RewriteSettings(is_mixed=settings.dtype is not None)
        (loss, _), gradients = call_with_passes(guards, partial(by_jax, without_aux, weights))
        gradients = local.from_cut(gradients, [*map(jnp.zeros_like, arrays)], weights)
        raise _ReachedLoss(loss.astype(jnp.float32), gradients)

    secret = jax.random.bits(batch["keys"][0], (2,))  # each example gets its own dropout
    try:
        inputs = local.inputs_with(shared, example, *secret)
        local.run(local.state_with_keys(arrays, *secret), inputs, stop_at_loss)
    except _ReachedLoss as reached:
        loss, gradients = reached.args
    except (TypeError, ValueError) as error:
        raise UserError(
            f"the step fails for a single example ({in_one_line(error)}): take the number of "
            "examples from the shape of the batch"
        ).at(place_of_error(error)) from error
    return gradients, Sums(Totals(loss=loss, metrics={}, targets=jnp.ones(())), Extras({}, {}))
