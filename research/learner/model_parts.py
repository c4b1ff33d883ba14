"""A model in three parts: the input of its blocks, some blocks, and the rest with the loss.

Pipeline stages compute these parts, and `--compute.scan` joins them on any other mesh.

With `Blocks`, each part computes the objective and intercepts the blocks
(`research.models.stacks.blocks`). For other blocks, the parts are cut out of the objective's traced
program (`research.parallel.pipelines.cutting`).

The cut could serve every model, but its programs send more. For our Llama 3 8B on `stage 4 × fsdp
2`, it sends 1.9 GB between stages instead of 1.3 GB, and XLA adds 2.4 GB of collective-permutes.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from itertools import compress
from typing import Any, Self

import jax
import jax.numpy as jnp
from flax import nnx
from jax.extend.core import get_opaque_trace_state

from research.base import Tree
from research.base.configuration import is_shipped
from research.errors import UserError
from research.learner.objectives import totals_of
from research.learner.rewrites import rewritten
from research.learner.state import Batch
from research.learner.traits import OUR_LAYERS
from research.losses import Totals
from research.models.frozen import on_current_mesh
from research.models.kernels.elementwise import REMAT_POLICIES
from research.models.model import Extras, collect_extras, inputs_of, num_rows
from research.models.stacks.blocks import (
    AbsentParameter,
    Arguments,
    Blocks,
    Path,
    Replacement,
    find_blocks,
    intercept,
    run_blocks,
    settings_of,
)
from research.models.wrapping.any_module import Structure, arrange, buffers_of, forward
from research.models.wrapping.pipeline_stages import (
    Stack,
    join_at,
    split_at,
)
from research.parallel.fsdp import gather_again_in_backward, gather_arrays
from research.parallel.layout import is_split, path_text, with_stated_sharding
from research.parallel.mesh import platform
from research.parallel.mixing import find_mixing
from research.parallel.pipelines import pipeline
from research.parallel.pipelines.cutting import CutProgram
from research.parallel.pipelines.pipeline import (
    Own,
    StageContext,
    StagedModel,
    at,
)
from research.parallel.pipelines.pipeline import Sums as Part


class _Reached(BaseException):
    """Ends the call of a model at its blocks. No `except Exception` of the model catches it."""


def staged_blocks(module: nnx.Module) -> Blocks:
    """Returns the blocks of `module` that the pipeline splits."""
    return next(blocks for blocks in find_blocks(module).values() if settings_of(blocks).is_staged)


@dataclass(frozen=True)
class StageParts:
    """The functions of a `StagedModel`, for a model with `Blocks` at `path`."""

    structure: Structure
    path: Path
    loss: Any
    """The objective. Only a `TargetLoss` is split by tokens."""
    buffers: Tree
    train: bool
    stages: int
    loss_axis: int | None
    stack: Stack
    changes: Tree
    """Whether this pass changes each buffer."""
    shards: Tree = None
    """The shapes and shardings of the parameters."""
    count: int = 0
    """Number of layers."""
    is_padded: bool = False
    """Whether the stages have further layers, which do nothing."""
    remat: str | None = None
    """The setting --compute.remat."""

    def staged(self, place: StageContext) -> StagedModel:
        """Returns the three parts, for the microbatches of a device."""

        def run(*arguments: Any) -> Any:
            return self.with_changed(arguments[-1]).run(*arguments[:-1])

        def leave(*arguments: Any) -> Any:
            return self.with_changed(arguments[-1]).leave(*arguments[:-1])

        blocks = find_blocks(self.module(place.shared)).get(self.path)
        splits_tokens = blocks is not None and settings_of(blocks).sequence_parallel
        return StagedModel(self.enter, run, leave, self.loss_axis, splits_tokens)

    def with_changed(self, changed: Tree) -> Self:
        """Returns the parts of the model with these `changed` buffers."""
        return replace(self, buffers=with_changed_buffers(self.buffers, self.changes, changed))

    def changed(self, buffers: Tree) -> tuple[jax.Array, ...]:
        """Returns those of the `buffers` that this pass changes."""
        return tuple(compress(jax.tree.leaves(buffers), jax.tree.leaves(self.changes)))

    def enter(self, shared: Tree, batch: Batch) -> jax.Array:
        """Returns the input of the first block."""
        rows = num_rows(batch)

        def checked(_: Blocks, x: Any, __: Arguments) -> jax.Array:
            is_float = isinstance(x, jax.Array) and jnp.issubdtype(x.dtype, jnp.floating)
            if not is_float or x.shape[:1] != (rows,):
                raise UserError(
                    f"pipeline stages send one array of floats [batch, ...], but {self.name} "
                    f"receive {jax.tree.map(jnp.shape, x)} for a batch of {rows}: keep the batch "
                    "first, and pass what the blocks do not change as further arguments"
                )
            return x

        return self._at_blocks(self.module(shared), batch, checked)

    def run(
        self, shared: Tree, layers: tuple[Tree, Tree], x: jax.Array, batch: Batch, first: jax.Array
    ) -> tuple[jax.Array, Part]:
        """Returns `x` after the `layers` of this stage, and their penalties and extras."""

        def own_blocks(blocks: Any, _: Any, arguments: Arguments) -> tuple[jax.Array, Part]:
            with collect_extras() as collector:
                y = run_blocks(blocks, x, arguments, first, is_padded=self.is_padded)
            return y, Part(_penalty(collector.extras), collector.extras)

        module = self.module(shared, layers)
        y, part = self._at_blocks(module, batch, own_blocks)
        own, rest = split_at(buffers_of(module), self.path)[0], split_at(self.buffers, self.path)[1]
        return y, part._replace(buffers=self.changed(join_at(own, rest, self.path)))

    def leave(self, shared: Tree, x: jax.Array, batch: Batch, own: Own) -> Part:
        """Returns the loss of this stage's part `x` of the last block's output."""
        module = self.module(shared)
        with self._absence_explained():
            if self.loss_axis == 1:
                totals, extras = self._of_tokens(module, x, batch, own)
                if type(self) is StageParts and not is_shipped(type(module)):
                    self._check_tokens(shared, x, batch)
            else:
                with self._intercept(lambda *_: x):
                    rows = self._own_examples(batch, own)
                    totals, extras = totals_of(self.loss, module, rows, self.train)
        changed = self.changed(buffers_of(module))
        return Part(totals.loss + _penalty(extras), (totals, extras), changed)

    @property
    def name(self) -> str:
        """The path of the blocks, for messages."""
        return path_text(self.path)

    def module(self, shared: Tree, layers: tuple[Tree, Tree] | None = None) -> Any:
        """Returns the module with the parameters and frozen weights of some `layers` (None: with
        the shapes of all)."""
        _, frozen = split_at(self.structure.weights.values, self.path)
        if layers is None:
            layers = jax.tree.map(lambda w: AbsentParameter(w.shape, w.dtype), self._all_layers())
        parameters = join_at(layers[0], shared, self.path)
        return self.structure.merge(parameters, self.buffers, join_at(layers[1], frozen, self.path))

    def _all_layers(self) -> tuple[Tree, ...]:
        """Returns the shapes [layers, ...] of the blocks' parameters and frozen weights."""
        states = self.structure.parameters, self.structure.frozen
        return tuple(split_at(nnx.to_pure_dict(state), self.path)[0] for state in states)

    @contextmanager
    def _absence_explained(self) -> Iterator[None]:
        try:
            yield
        except (TypeError, AttributeError) as error:
            if AbsentParameter.__name__ not in str(error):
                raise
            raise UserError(
                f"the model or its loss reads parameters of {self.name} outside of the blocks, or "
                "passes them to a scan or remat, but a pipeline stage has only its own: call the "
                "blocks directly and use weight decay for a penalty, or use --mesh.stage 1"
            ) from error

    def _intercept(self, replacement: Replacement) -> AbstractContextManager[None]:
        return intercept(self.name, replacement)

    def _at_blocks(self, module: Any, batch: Batch, function: Callable[..., Any]) -> Any:
        """Calls `module` until it reaches its blocks. Returns `function(blocks, x, arguments)`."""
        trace = get_opaque_trace_state()

        def stop(*arguments: Any) -> None:
            if trace != get_opaque_trace_state():
                raise UserError(
                    f"the model calls {self.name} inside a scan, vmap, remat or jit, where a "
                    "pipeline cannot split them: call them directly, or keep them in a plain list "
                    "and name it with --pipeline.blocks"
                )
            raise _Reached(function(*arguments))

        try:
            with self._absence_explained(), self._intercept(stop):
                totals_of(self.loss, module, batch, self.train)
        except _Reached as reached:
            return reached.args[0]
        raise AssertionError("`intercept` raises an error if the blocks do not run")

    def _own_examples(self, batch: Batch, own: Own) -> Batch:
        rows = jax.tree.map(own, batch)
        if self.loss_axis is not None and (count := num_rows(batch)) % self.stages:
            is_example = own(jnp.arange(count + -count % self.stages)) < count
            weights = rows.get("weights", jnp.ones(len(is_example)))
            rows["weights"] = weights * jnp.expand_dims(is_example, range(1, weights.ndim))
        return rows

    def _own_tokens(self, module: Any, batch: Batch, own: Own) -> Batch:
        """Returns the targets and weights of this stage's tokens."""
        targets = batch["targets"]
        rows = {"targets": own(arrange(module, targets))}
        if (weights := batch.get("weights")) is not None:
            rows["weights"] = own(arrange(module, weights)) if weights.ndim > 1 else weights
        if (count := targets.shape[1]) % self.stages:
            is_token = own(jnp.arange(count + -count % self.stages)[None]) < count
            weights = rows.get("weights", jnp.ones(len(targets)))
            rows["weights"] = is_token * weights.reshape(len(targets), -1)
        return rows

    def _of_tokens(
        self, module: Any, x: jax.Array, batch: Batch, own: Own
    ) -> tuple[Totals, Extras]:
        with self._intercept(lambda *_: x):
            part = self._own_tokens(module, batch, own)
            totals, extras = totals_of(self.loss, module, batch, self.train, part=part)
        if extras.penalties:
            raise UserError(
                f"split_loss='tokens' allows no mixture outside of {self.name}: use "
                "split_loss='examples'"
            )
        return totals, extras

    def _check_tokens(self, shared: Tree, x: jax.Array, batch: Batch) -> None:
        """Raises UserError if the rest of the model mixes the tokens of `x`."""

        def rest(x: jax.Array) -> Any:
            module = self.module(shared)
            with self._intercept(lambda *_: x):
                inputs = inputs_of(module, batch)
                return forward(module, inputs, train=self.train, keys=batch.get("keys"))[0]

        longer = jax.eval_shape(lambda: jnp.concatenate([x, x], axis=1))
        small, large = map(jax.make_jaxpr(rest), (x, longer))
        mixing = find_mixing(small, large, x.shape[1], OUR_LAYERS)
        if mixing and mixing.is_certain:
            raise UserError(
                f"the model mixes tokens after {self.name}, but with split_loss='tokens' a stage "
                "has only some of them: use split_loss='examples'"
            ).at(mixing.place)


class OwnParts(StageParts):
    """The parts of a `Model` that has no `Blocks`, but the methods `embed`, `run` and `read`."""

    def enter(self, shared: Tree, batch: Batch) -> jax.Array:
        module = self.module(shared)
        return module.embed(inputs_of(module, batch), batch["keys"] if self.train else None)

    def run(
        self, shared: Tree, layers: tuple[Tree, Tree], x: jax.Array, batch: Batch, first: jax.Array
    ) -> tuple[jax.Array, Part]:
        module, keys = self.module(shared, layers), batch["keys"] if self.train else None
        x, extras = module.run(x, keys, first, inputs_of(module, batch))
        return x, Part(_penalty(extras), extras)

    def _of_tokens(
        self, module: Any, x: jax.Array, batch: Batch, own: Own
    ) -> tuple[Totals, Extras]:
        rows = self._own_tokens(module, batch, own)
        return self.loss.totals(module.read(x), rows), Extras({}, {})


class CutParts(StageParts):
    """The parts of a model whose blocks are a list, numbered modules, or the stack of a scan."""

    def staged(self, place: StageContext) -> StagedModel:
        batch, loss_axis = place.microbatch(0), self.loss_axis
        layer = at((place.layers, place.frozen), (0, 0))
        whole = last = self._cut(layer, (place.shared, batch, place.buffers))
        if loss_axis is not None and _have_rows(whole.shapes, num_rows(batch)):
            part = self._own_examples(batch, place.own(0))
            last = self._cut(layer, (place.shared, part, place.buffers))
            if last.shapes != [(num_rows(part), *shape[1:]) for shape in whole.shapes]:
                last = whole
        if last is whole:
            loss_axis = None

        def leave(shared: Tree, x: Tree, batch: Batch, own: Own, buffers: Tree) -> Part:
            rows = batch if loss_axis is None else self._own_examples(batch, own)
            (totals, extras), buffers = last.leave(x, (shared, rows, buffers))
            return Part(totals.loss + _penalty(extras), (totals, extras), buffers)

        run = partial(self._run, whole)
        return StagedModel(lambda *two: whole.enter((*two, place.buffers)), run, leave, loss_axis)

    def in_a_scan(self, parameters: Tree, batch: Batch) -> tuple[Totals, Extras, Tree]:
        """Returns the totals and extras of `batch`, and the new buffers, without any stages."""
        trained, shared = split_at(parameters, self.path)
        frozen = split_at(self.structure.weights.values, self.path)[0]
        layers, buffers = jax.tree.map(
            on_current_mesh, ((trained, frozen), self.changed(self.buffers))
        )
        program = self._cut(at(layers, 0), (shared, batch, buffers))
        stored, types = split_at(self.shards, self.path)[1], program.types_in_use()[1]
        shared, _ = gather_arrays(shared, stored, types, ())
        x = pipeline.as_activations(program.enter((shared, batch, buffers)))
        x, part = self._run(program, shared, layers, x, batch, jnp.int32(0), buffers)
        (totals, extras), buffers = program.leave(x, (shared, batch, part.buffers))
        return totals, extras, self.with_changed(buffers).buffers

    def _cut(self, layer: Tree, others: tuple[Tree, Batch, Tree]) -> CutProgram:
        """Returns the objective, cut at blocks with the arrays of `layer`. The `others` are the
        shared parameters, the batch and the changed buffers."""
        _, frozen = split_at(self.structure.weights.values, self.path)
        frozen, is_scan = jax.tree.map(on_current_mesh, frozen), not self.stack.members

        def objective(layers: Any, others: tuple[Tree, Batch, Tree]) -> Any:
            weights = layers, others[0], frozen
            return rewritten(partial(as_written, layers, others), self.structure, weights)

        def as_written(layers: Any, others: tuple[Tree, Batch, Tree]) -> Any:
            shared, batch, buffers = others
            if is_scan:
                parts = map(partial(join_at, path=self.path), layers, (shared, frozen))
            else:
                parts = map(self.stack.joined, zip(*layers, strict=True), (shared, frozen))
            parameters, weights = parts
            module = self.structure.merge(parameters, self.with_changed(buffers).buffers, weights)
            with intercept(self.name, None) if self.path in find_blocks(module) else nullcontext():
                totals, extras = totals_of(self.loss, module, batch, self.train)
            metrics, statistics = jax.lax.stop_gradient((totals.metrics, extras.statistics))
            result = totals._replace(metrics=metrics), extras._replace(statistics=statistics)
            return result, self.changed(buffers_of(module))

        repeats = self.remat or self.stages > 1 or is_split("embed") or platform() != "cpu"
        return CutProgram(objective, layer, self.count, is_scan, others, self.name, not repeats)

    def _run(
        self,
        program: CutProgram,
        shared: Tree,
        layers: Any,
        x: Tree,
        batch: Batch,
        first: Any,
        buffers: Tree,
    ) -> tuple[Tree, Part]:
        size = len(jax.tree.leaves(layers)[0])
        function = program.layer_function((shared, batch, buffers), size, self.is_padded)
        stored = [split_at(w, self.path)[0] for w in (self.shards, self.structure.weights.abstract)]

        def one_block(x: Tree, row: tuple[Tree, jax.Array]) -> tuple[Tree, Tree]:
            own, x = gather_arrays(row[0], stored, program.types_in_use()[0], x)
            return function(x, own, first, row[1])

        layer = with_stated_sharding(one_block, pipeline.as_activations)
        may_share = self.remat == "full" and self.stages == 1 and is_split("heads")
        if saves_shares := may_share and not program.states_sharding():
            layer, x = partial(_between_shares, layer), pipeline.as_shares(x)
        is_flat = not (program.remat or self.remat) and pipeline.copies_dominate(x, size)
        name = self.remat or ("none" if platform() == "cpu" and not is_flat else "dots")
        remat: dict[str, Any] = {"policy": REMAT_POLICIES[name]} if name != "none" else {}
        remat = remat if self.remat else program.remat or remat
        if remat:
            layer = jax.checkpoint(layer, prevent_cse=False, **remat)
        else:
            layer = gather_again_in_backward(layer)
        scan: Any = pipeline.one_by_one if is_flat else jax.lax.scan
        y, written = scan(layer, x, (layers, jnp.arange(size)))
        y = pipeline.as_activations(y) if saves_shares else y
        return y, Part(jnp.zeros(()), Extras({}, {}), program.write(buffers, written, first))


def with_changed_buffers(buffers: Tree, changes: Tree, changed: Tree) -> Tree:
    """Returns `buffers` with the `changed` arrays in the place of those that have `changes`."""
    new = iter(changed)
    return jax.tree.map(lambda old, is_new: next(new) if is_new else old, buffers, changes)


def _between_shares(layer: Callable[..., Any], x: Tree, row: Any) -> tuple[Tree, Tree]:
    """Returns `layer(x, row)`. Each device along `tensor` saves only its share of `x`."""
    y, written = layer(pipeline.as_activations(pipeline.as_shares(x)), row)
    return pipeline.as_shares(y), written


def _have_rows(shapes: list[tuple[int, ...]], rows: int) -> bool:
    return all(shape[:1] == (rows,) for shape in shapes)


def _penalty(extras: Extras) -> jax.Array:
    return sum(extras.penalties.values(), jnp.zeros(()))
