"""A look inside the training state of any algorithm: shardings, activations, norms and drift.

Everything here is a program beside the training step, which stays as it is. A layer is a Flax
module, named by its path. Each of the stacked `Blocks` has its number, as in `blocks/3/mlp/up`.

The gradient noise scale is B_simple of McCandlish et al. 2018, *An empirical model of large-batch
training*, arXiv:1812.06162. The batches of a logged step and of the step before it, with n₁ and n₂
examples, give g₁ and g₂ at weights that have been trained on neither:

    S = ‖g₁ - g₂‖² / (1/n₁ + 1/n₂)       estimates tr Σ, the variance of one example's gradient
    |G|² = g₁ · g₂                       estimates the squared norm of the true gradient
    B_simple = S / |G|²                  of their moving averages, as in appendix A.1

For n₁ = n₂, these are the paper's estimates with B_small = n₁ and B_big = 2·n₁. Checked against
crowsonkb/k-diffusion (run), with our decay of the averages.
"""

import html
import math
import traceback
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property, partial, wraps
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen, nnx
from jax.experimental import io_callback

from research.algorithms import Engine
from research.base import Tree
from research.errors import UserError
from research.hosts.group.log import warn_of_cost
from research.hosts.group.processes import on_process_0, to_host
from research.hosts.system.device_memory import fetched
from research.losses.loss import divisor
from research.losses.objective import at_step
from research.methods.state import Batch, TrainState
from research.models.model import Extras, Model, inputs_of
from research.models.stacks.blocks import change_settings, find_blocks, settings_of
from research.models.wrapping.any_module import forward
from research.models.wrapping.modes import wrapped_linen
from research.optimizers.groups import first_match, name_of
from research.parallel.library.whole_steps.model_checks import ON_CHECK
from research.parallel.spmd.compilation import compile_on_all_processes
from research.parallel.spmd.layout import axes_of_dimension, bytes_per_device, path_text
from research.recipe.objectives import totals_of

if TYPE_CHECKING:
    import pandas

KINDS = ("parameter", "gradient", "update")
"""The norms of a layer. Their metrics are `KIND_norm/LAYER`."""

DECAY = 0.9
"""Weight of the earlier logged steps in the moving averages of the noise scale."""

SHOWN = 40
"""Number of arrays that a display lists."""


@jax.tree_util.register_pytree_node_class
class Arrays(dict[str, Any]):
    """Arrays by name. It is a pytree, and its display has a line for each array."""

    def tree_flatten(self) -> tuple[list[Any], tuple[str, ...]]:
        return list(self.values()), tuple(self)

    @classmethod
    def tree_unflatten(cls, names: tuple[str, ...], values: Iterable[Any]) -> "Arrays":
        return cls(zip(names, values, strict=True))

    def _lines(self) -> list[str]:
        named = [
            (f"{name}{jax.tree_util.keystr(path)}", leaf)
            for name, value in self.items()
            for path, leaf in jax.tree.leaves_with_path(value)
        ]
        width = max((len(name) for name, _ in named[:SHOWN]), default=0)
        lines = [f"{name:<{width}}  {_summary(leaf)}" for name, leaf in named[:SHOWN]]
        return lines + [f"... and {len(named) - SHOWN} more"] * (len(named) > SHOWN)

    def __repr__(self) -> str:
        return "\n".join(self._lines()) or "{}"

    def _repr_html_(self) -> str:
        return f"<pre>{html.escape(repr(self))}</pre>"


def _summary(array: Any) -> str:
    text = f"{getattr(array, 'dtype', type(array).__name__)}{list(np.shape(array))}"
    is_here = isinstance(array, np.ndarray) or getattr(array, "is_fully_addressable", False)
    if not (is_here and array.size):
        return text
    values = np.asarray(array)
    values = (np.abs(values) if np.iscomplexobj(values) else values).astype(np.float32)
    with np.errstate(all="ignore"):
        spread = f"{values.mean():.3g} ± {values.std():.3g}"
    return f"{text:<24}  {spread}, from {values.min():.3g} to {values.max():.3g}"


def by_name(tree: Tree) -> Arrays:
    """Returns the arrays of a nested dict by their names, such as `blocks/mlp/up/kernel`."""
    return Arrays((name_of(path), leaf) for path, leaf in jax.tree.leaves_with_path(tree))


def _table(content: Any, rows: Sequence[str], name: str = "layer") -> "pandas.DataFrame":
    import pandas  # takes half a second, which a run does not need

    return pandas.DataFrame(content, index=pandas.Index(rows, name=name))


def has_norms(record: Mapping[str, float]) -> bool:
    """Returns whether a record of metrics has the norms of layers."""
    return any(name.startswith(f"{KINDS[0]}_norm/") for name in record)


def norms_in(record: Mapping[str, float]) -> "pandas.DataFrame":
    """Returns the norms in a record of metrics, with a row for each layer."""
    prefix = f"{KINDS[0]}_norm/"
    layers = [name.removeprefix(prefix) for name in record if name.startswith(prefix)]
    columns = {k: [record.get(f"{k}_norm/{layer}", math.nan) for layer in layers] for k in KINDS}
    return _table(columns, layers)


class Finding(NamedTuple):
    """Where the numbers of a step stop being finite."""

    layer: str | None
    text: str


class Probe:
    """The programs that look into the states of an `engine`. Call them within its mesh. With
    several processes, all must call them."""

    def __init__(self, engine: Engine):
        self.engine, self.single = engine, engine.single
        whole, placed = engine.replicated, self.single.shardings._replace(optimizer=())

        def copy(state: Any) -> TrainState:
            return jax.tree.map(jnp.copy, TrainState(state.step, *engine.one_model(state), ()))

        self.model = engine.single.jit(copy, out_shardings=placed)
        """`model(state)`: a copy of `Engine.one_model`, which outlives a step."""
        self.norms = jax.jit(lambda tree: jnp.sqrt(self._squares(tree)), out_shardings=whole)
        """`norms(tree)`: the norm of each of the `layers`, for a tree like the parameters."""
        self.distances = jax.jit(
            lambda a, b: self.norms(jax.tree.map(jnp.subtract, a, b)), out_shardings=whole
        )
        self._gradient_program: Any = None

    # Layers and their norms -----------------------------------------------------------------------

    @cached_property
    def _layers_of_parameters(self) -> dict[Any, list[str]]:
        """The layer of each parameter by its path, or its layers if it is stacked."""
        stacks, result = find_blocks(self.single.built.shapes), {}
        for path, _ in jax.tree.leaves_with_path(self.single.built.own_shapes):
            parts = tuple(key.key for key in path)
            names = [parts[:-1] or parts]
            for start, blocks in stacks.items():
                if parts[: len(start)] == start:
                    names = [(*start, n, *parts[len(start) : -1]) for n in range(len(blocks))]
            result[path] = ["/".join(map(str, name)) for name in names]
        return result

    @cached_property
    def layers(self) -> list[str]:
        """Names of the layers that have trained parameters."""
        names = {name for names in self._layers_of_parameters.values() for name in names}
        return sorted(names, key=lambda n: [p.zfill(9 * p.isdigit()) for p in n.split("/")])

    def _squares(self, tree: Tree) -> jax.Array:
        """Returns the squared norm of each layer, [layers]."""
        total = jnp.zeros(len(self.layers), jnp.float32)
        stored = self.single.stored_weights()

        def summed(path: Any, leaf: jax.Array) -> jax.Array:  # so layers stay on their stages
            axes = tuple(range(stored[path_text(path)].layers, leaf.ndim))
            return jnp.sum(jnp.square(jnp.abs(leaf).astype(jnp.float32)), axes, keepdims=True)

        sums = self.single.layout.layers.listed(jax.tree.map_with_path(summed, tree))
        for path, leaf in jax.tree.leaves_with_path(sums):
            names = self._layers_of_parameters[path]
            squares = jnp.sum(leaf, tuple(range(len(names) > 1, leaf.ndim)))
            total = total.at[np.array([self.layers.index(name) for name in names])].add(squares)
        return total

    def gradient(self, model: TrainState, batch: Batch) -> tuple[Tree, jax.Array]:
        """Returns the gradient of the mean loss over a step's `batch` for a result of `model`, and
        the number of its examples."""
        if self._gradient_program is None:
            results = self.single.shardings.parameters, self.engine.replicated
            lowered = self.engine.single.jit(self._gradient, out_shardings=results).lower(
                model, batch
            )
            deterministic = self.single.compilation.deterministic
            self._gradient_program = compile_on_all_processes(lowered, deterministic)
        return self._gradient_program(model, batch)

    def _gradient(self, model: TrainState, batch: Batch) -> tuple[Tree, jax.Array]:
        parameters, buffers = model.parameters, model.buffers
        batches = self.engine.plain_batches(batch)
        key = self.single.key(model.step)
        count, rows = jax.tree.leaves(batches)[0].shape[:2]
        examples = jnp.sum(~batches["padding"]) if "padding" in batches else jnp.int32(count * rows)
        if count == 1:
            only = jax.tree.map(lambda leaf: leaf[0], batches)
            return self.single.gradients(parameters, buffers, only, key)[0], examples

        def add(total: Any, part: tuple[Batch, jax.Array]) -> tuple[Any, None]:
            own_key = jax.random.fold_in(key, part[1])
            gradient, sums, _ = self.single.gradients(parameters, buffers, part[0], own_key)
            targets = jnp.asarray(sums.totals.targets, jnp.float32)
            terms = jax.tree.map(lambda g: targets * g, gradient), targets
            return jax.tree.map(jnp.add, total, terms), None

        zeros = jax.tree.map(jnp.zeros_like, parameters), jnp.float32(0)
        (total, targets), _ = jax.lax.scan(add, zeros, (batches, jnp.arange(count)))
        return jax.tree.map(lambda g: g / divisor(targets), total), examples

    # Shardings and drift --------------------------------------------------------------------------

    def shardings(self) -> "pandas.DataFrame":
        """Returns a row for each parameter of one model: how the mesh splits it."""
        trained = by_name(self.single.abstract_state.parameters)
        sizes = self.single.mesh.shape
        leaves = trained | by_name(self.single.built.frozen.abstract)

        def row(name: str, leaf: Any) -> dict[str, Any]:
            entries = [*leaf.sharding.spec, *[None] * leaf.ndim][: leaf.ndim]
            axes = [[a for a in axes_of_dimension(entry) if sizes[a] > 1] for entry in entries]
            return {
                "shape": leaf.shape,
                "axes": tuple("×".join(names) or None for names in axes),
                "shard": leaf.sharding.shard_shape(leaf.shape),
                "bytes_per_device": bytes_per_device(leaf),
                "trained": name in trained,
            }

        return _table([row(*item) for item in leaves.items()], list(leaves), "parameter")

    def drift(self, state: Any, batch: Batch) -> "pandas.DataFrame":
        """Returns the distance of each of `Engine.local_models` from their mean, with a row for
        each layer and a column for each model. Raises UserError if there is one model."""
        numbers, distances = to_host(self._drift(self.engine.on_devices(state, batch), batch))
        pairs = sorted(zip(numbers.tolist(), distances, strict=True), key=lambda pair: pair[0])
        return _table({number: column for number, column in pairs if number >= 0}, self.layers)

    @cached_property
    def _drift(self) -> Any:
        def distances(state: Any, batch: Batch) -> tuple[jax.Array, jax.Array]:
            if (found := self.engine.local_models(state, batch)) is None:
                raise UserError(
                    "drift() compares replicas, workers, members or clients, but this algorithm "
                    "trains one model: use another one, such as DiLoCo or FedAvg"
                )
            numbers, models = jnp.asarray(found[0]), found[1]

            def centered(leaf: jax.Array) -> jax.Array:
                is_present = (numbers >= 0).reshape(-1, *[1] * (leaf.ndim - 1))
                leaf = leaf - leaf[jnp.argmax(numbers >= 0)]  # equal models give exactly 0
                return leaf - jnp.mean(leaf, axis=0, where=is_present)

            return numbers, jnp.sqrt(jax.vmap(self._squares)(jax.tree.map(centered, models)))

        return self.engine.single.jit(distances, out_shardings=self.engine.replicated)

    # Activations ----------------------------------------------------------------------------------

    def activations(self, state: Any, inputs: Any, layers: str | Iterable[str] | None) -> Arrays:
        """Returns the outputs of the `layers` of the evaluated model, in the order of their calls.

        Raises UserError for a name that no layer of this call has.
        """
        patterns = ["*"] if layers is None else [layers] if isinstance(layers, str) else [*layers]
        patterns = [pattern.replace(".", "/") for pattern in patterns]
        is_batch = isinstance(inputs, Mapping) and "inputs" in inputs
        batch = dict(inputs) if is_batch else {"inputs": inputs}
        batch = to_host(jax.tree.map(_array, batch, is_leaf=lambda node: isinstance(node, list)))

        def call(module: Any, batch: Batch) -> None:
            if self.single.built.has_own_objective and is_batch:
                totals_of(self.single.built.loss, module, batch)
            else:
                forward(module, inputs_of(module, batch))

        engine = self.engine
        model = engine.evaluated
        watcher = Watcher(patterns, lambda given, result: result)
        calls = defaultdict(list)
        # Only process 0 would see the outputs, and the axis `context` reorders the tokens.
        may_shard = jax.process_count() == engine.mesh.shape["context"] == 1
        for name, result in self._watch(watcher, call, model, state, lambda _: [batch], may_shard)[
            0
        ]:
            calls[name].append(result)
        for pattern in patterns if layers is not None else ():
            if not any(first_match([pattern], name) for name in calls):
                known = list(watcher.names)
                raise UserError(
                    f"layers={pattern!r} matches no layer that the model calls: use one of "
                    f"{', '.join(known[:SHOWN]) or 'none'}{', ...' * (len(known) > SHOWN)}"
                )
        return Arrays((name, _joined(results)) for name, results in calls.items())

    def _watch(
        self,
        watcher: "Watcher",
        call: Callable[[Any, Batch], None],
        model: Callable[[Any], tuple[Tree, Tree]],
        state: Any,
        batches: Callable[[int], Iterable[Batch]],
        may_shard: bool = True,
    ) -> list[list[tuple[str, Any]]]:
        """Returns what `watcher` sees in `call(module, batch)`, for each of `batches(devices)`.
        A sharded model stays on its devices if it can, and then only process 0 sees anything."""
        single = self.single
        placed = single.shardings.parameters, single.shardings.buffers
        if self.engine.copies or not isinstance(state, TrainState):  # this makes a copy
            model = single.jit(model, out_shardings=placed)
        arrays = jax.tree.map(fetched, (single.built.frozen.values, *model(state), state.step))

        def watched(weights: Tree, parameters: Tree, buffers: Tree, step: Any, batch: Any) -> None:
            with single.built.frozen.replaced(weights):
                module = nnx.clone(single.module(parameters, buffers))
                with watcher.watching(module), at_step(step):
                    call(module, batch)

        def seen(mesh: jax.sharding.Mesh, arrays: Tree) -> Iterator[list[tuple[str, Any]]]:
            for batch in batches(mesh.size):
                watcher.seen = []
                with jax.set_mesh(mesh):
                    jax.jit(watched)(*arrays, batch)
                    jax.effects_barrier()
                yield watcher.seen

        if not all(leaf.is_fully_replicated for leaf in jax.tree.leaves(arrays)):
            with suppress(ValueError, NotImplementedError, UserError):  # such as layers in a `vmap`
                if may_shard:
                    return [*seen(single.mesh, arrays)]
            warn_of_cost("one device gathers the whole model to record the outputs of its layers")
        device = np.array(single.mesh.local_devices[:1]).reshape([1] * single.mesh.devices.ndim)
        alone = jax.sharding.Mesh(device, single.mesh.axis_names, single.mesh.axis_types)
        return [*seen(alone, to_host(arrays))]

    # Numbers that are not finite ------------------------------------------------------------------

    def first_not_finite(self, state: Any, batch: Batch, after: Callable[[], Any]) -> Finding:
        """Returns where the step from `state` with `batch` first has numbers that are not finite.

        `after()` returns the next state. It is called last, so it may overwrite `state`.
        """
        is_plain = isinstance(state, TrainState) and not self.engine.copies
        model_of = (lambda state: state._replace(optimizer=())) if is_plain else self.model
        seen, complaint = self._watch_training(state, batch, self.engine.plain_batches)
        model = model_of(state)
        names, last, calls = [name for name, _ in seen], None, Counter[str]()
        if layer := self._first_bad(self.norms(model.parameters), names):
            return Finding(layer, f"the parameters of layer {layer} are not finite before it")
        if complaint:
            return Finding(None, complaint)
        for name, (has_finite_input, is_finite) in seen:
            calls[name] += 1
            where = f"layer {name}" + f" (call {calls[name]})" * (names.count(name) > 1)
            if not is_finite and has_finite_input:
                return Finding(name, f"the first output that is not finite is that of {where}")
            if not is_finite:
                cause = f"it is computed after layer {last}" if last else "no layer is before it"
                return Finding(name, f"the input of {where} is not finite, and {cause}")
            last = name
        gradients = self.norms(self.gradient(model, batch)[0])
        if layer := self._first_bad(gradients, names[::-1]):
            if not seen:  # a plain function shows no outputs
                return Finding(layer, f"the gradient of {layer} is not finite")
            return Finding(
                layer,
                "the outputs of all layers are finite, and the first gradient of the backward "
                f"pass that is not is that of layer {layer}",
            )
        del model  # a copy would take memory that the step needs
        if layer := self._first_bad(self.norms(model_of(after()).parameters), names):
            return Finding(layer, f"the update of layer {layer} is the first that overflows")
        return Finding(None, "the outputs and gradients of all layers are finite")

    def failed_check(self, state: Tree, batch: Batch) -> str | None:
        """Returns the message of the first of the model's own checks that `batch` fails."""
        _, complaint = self._watch_training(state, batch, self.engine.every_batch)
        return complaint

    def _watch_training(
        self, state: Any, batch: Batch, batches_of: Callable[[Batch], Batch]
    ) -> tuple[list[tuple[str, tuple[Any, Any]]], str | None]:
        """Returns each call of a layer in a step, and whether its input and output are finite.
        Also returns the `failed_check`."""
        single, engine = self.single, self.engine
        batches = to_host(engine.single.jit(batches_of)(batch))
        count, rows = jax.tree.leaves(batches)[0].shape[:2]
        step = int(state.step)

        def pieces(devices: int) -> Iterator[Batch]:
            parts = single.mesh.size // devices * single.plan.microbatches  # rows as in training
            size = rows // math.gcd(rows, parts if single.built.separates_examples() else 1)
            for number, start in np.ndindex(count, rows // size):
                chosen = np.arange(start * size, (start + 1) * size)
                piece = jax.tree.map(lambda leaf, at=(number, chosen): leaf[at], batches)
                yield piece | {"keys": chosen}

        complaints: list[str] = []

        def on_check(holds: jax.Array, complaint: str) -> None:
            _in_order(lambda holds: None if holds else complaints.append(complaint), holds)

        def call(module: Any, batch: Batch) -> None:
            keys = jax.vmap(partial(jax.random.fold_in, single.key(jnp.int32(step))))
            with ON_CHECK(on_check):
                totals_of(
                    single.built.loss, module, batch | {"keys": keys(batch["keys"])}, train=True
                )

        def first_bad_call(seen: list[Any]) -> float:
            return next((n for n, (_, flags) in enumerate(seen) if not flags[1]), math.inf)

        watcher = Watcher(["*"], lambda given, result: (_is_finite(given), _is_finite(result)))
        watched = self._watch(watcher, call, engine.one_model, state, pieces)
        first = min(watched, key=first_bad_call)
        calls = on_process_0(lambda: [(name, (bool(a), bool(b))) for name, (a, b) in first])
        return calls, on_process_0(lambda: next(iter(complaints), None))

    def _first_bad(self, norms: jax.Array, order: list[str]) -> str | None:
        """Returns the first layer in `order` whose norm is not finite, or else any such layer."""
        bad = [self.layers[index] for index in np.flatnonzero(~np.isfinite(np.asarray(norms)))]
        return next((name for name in (*order, *bad) if name in bad), None)


def _array(values: Any) -> Any:
    return values if isinstance(values, jax.Array) else np.asarray(values)


def _is_finite(tree: Tree) -> jax.Array:
    return jnp.array([jnp.isfinite(leaf).all() for leaf in jax.tree.leaves(tree)]).all()


def _joined(results: list[Any]) -> Any:
    """Returns the result of a layer's only call, or those of all calls, stacked if they can be."""
    shapes = [jax.tree.map(np.shape, result) for result in results]
    if len(results) == 1 or shapes.count(shapes[0]) < len(shapes):
        return results if results[1:] else results[0]
    return jax.tree.map(lambda *arrays: np.stack(arrays), *results)


_new_trace = jax.make_user_context()
"""A new value makes JAX and Flax trace again what they have cached without callbacks."""

NUMBER = "*"
"""Stands for the number of a block in a layer's name, while the blocks are traced."""


class Watcher:
    """Records the calls of layers by callbacks, which also work in scans and other transforms."""

    def __init__(self, patterns: Sequence[str], keep: Callable[[Tree, Tree], Tree]):
        """`keep(first argument, result)` returns what is recorded of the layers in `patterns`."""
        self._patterns, self._keep = patterns, keep
        self.seen: list[tuple[str, Any]] = []
        self.names: dict[str, None] = {}
        """All layers that were traced, in order."""
        self._number, self._most_blocks = 0, 1
        self._linen_path: tuple[Any, ...] = ()

    @contextmanager
    def watching(self, module: Any) -> Iterator[None]:
        """Changes `module`, which must be a copy, so that its calls in this context are seen."""
        stacks = find_blocks(module)
        for path, layer in list(nnx.iter_graph(module)):
            if path and isinstance(layer, nnx.Module) and callable(layer):
                start = next((s for s in stacks if path[: len(s)] == s != path), None)
                named = path if start is None else (*start, NUMBER, *path[len(start) :])
                object.__setattr__(layer, "__class__", self._subclass(type(layer), named))
        for path, blocks in stacks.items():
            kind = self._subclass(settings_of(blocks).block_class, (*path, NUMBER), is_block=True)
            change_settings(blocks, block_class=kind)
            blocks.watched_number = nnx.Variable(jnp.arange(len(blocks)))  # type: ignore[attr-defined]
            self._most_blocks = max(self._most_blocks, len(blocks))
        if isinstance(module, Model) and hasattr(type(module), "embed"):  # it is no module
            kind = self._subclass(type(module), ("embedding",), method="embed")
            object.__setattr__(module, "__class__", kind)
        with linen.intercept_methods(self._intercept), _new_trace(uuid.uuid4().int):
            yield

    def _subclass(
        self, base: Any, path: tuple[Any, ...], method: str = "__call__", is_block: bool = False
    ) -> Any:
        @wraps(getattr(base, method))
        def watched(layer: Any, *arguments: Any, **options: Any) -> Any:
            if is_block:
                _in_order(self._enter, layer.watched_number[...])
            outer = self._linen_path
            self._linen_path = outer if wrapped_linen(layer) is None else path
            result = getattr(base, method)(layer, *arguments, **options)
            self._linen_path = outer
            return self._record(path, arguments, result)

        return type(base)(base.__name__, (base,), {method: watched, "is_watched": True})

    def _intercept(self, call: Callable[..., Any], arguments: Any, options: Any, of: Any) -> Any:
        result = call(*arguments, **options)
        if of.method_name == "__call__" and of.module.scope is not None and of.module.path:
            self._record((*self._linen_path, *of.module.path), arguments, result)
        return result

    def _record(self, path: tuple[Any, ...], arguments: Sequence[Any], result: Any) -> Any:
        name = "/".join(map(str, path))
        self.names[name] = None
        numbered = {name.replace(NUMBER, str(number)) for number in range(self._most_blocks)}
        if any(first_match(self._patterns, each) for each in numbered) and not _is_trial():
            has_extras = type(result) is tuple and result and isinstance(result[-1], Extras)
            arrays = _numbers_in((arguments[:1], result[0] if has_extras else result))
            _in_order(partial(self._receive, name), self._keep(*arrays))
        return result

    def _enter(self, number: Any) -> None:
        self._number = int(number)

    def _receive(self, name: str, value: Any) -> None:
        name = name.replace(NUMBER, str(self._number))
        if first_match(self._patterns, name):
            self.seen.append((name, jax.tree.map(np.array, value)))


def _in_order(receive: Callable[[Tree], None], value: Tree) -> None:
    """Calls `receive` when the program has `value`. Debug callbacks have no order on a mesh."""
    if jax.sharding.get_abstract_mesh().size > 1:
        io_callback(receive, None, jax.lax.stop_gradient(value), ordered=True)
    else:
        jax.debug.callback(receive, value, ordered=True)


def _is_trial() -> bool:
    """Returns whether Linen's scan only looks for constants. It refuses callbacks in that trace."""
    return any(
        frame.f_globals.get("__name__") == "flax.core.axes_scan" and frame.f_locals.get("init_mode")
        for frame, _ in traceback.walk_stack(None)
    )


def _numbers_in(tree: Tree) -> Tree:
    """Returns `tree` with None for everything but arrays of numbers."""

    def has_numbers(leaf: Any) -> bool:
        is_array = isinstance(leaf, jax.Array | np.ndarray)
        return is_array and not jnp.issubdtype(leaf.dtype, jax.dtypes.extended)

    return jax.tree.map(lambda leaf: leaf if has_numbers(leaf) else None, tree)


# The option --run.log-layers ----------------------------------------------------------------------


class Sample(NamedTuple):
    """The model before a step, and its gradient for the batch of that step."""

    model: TrainState
    gradient: Tree
    examples: jax.Array
    noise: jax.Array | None
    """S and |G|², if the step before it has a sample too."""


class LayerLog:
    """Measures the norms of all layers and the gradient noise scale around single steps."""

    def __init__(self, probe: Probe, records: Iterable[Mapping[str, float]] = ()):
        """`records` are those of the run so far, from which the moving averages continue."""
        self._probe, self._averages = probe, np.zeros(2)
        for record in records:
            self._noise_scale(record)

    def before(self, state: Any, batch: Batch, earlier: Sample | None = None) -> Sample:
        """Returns the sample of the next step. `earlier` is that of the step before it."""
        probe, noise = self._probe, None
        model = probe.model(state)
        if earlier is not None:  # with this step's dropout
            second = probe.gradient(earlier.model._replace(step=model.step), batch)
            noise = _noise(earlier.gradient, earlier.examples, *second)
        return Sample(model, *probe.gradient(model, batch), noise)

    def after(self, state: Any, sample: Sample) -> dict[str, Any]:
        """Returns the measurements of a step on the devices. It does not wait for them."""
        probe, new = self._probe, self._probe.model(state).parameters
        return {
            "parameter": probe.norms(new),
            "gradient": probe.norms(sample.gradient),
            "update": probe.distances(new, sample.model.parameters),
            "noise": sample.noise,
        }

    def metrics(self, arrays: dict[str, Any]) -> dict[str, float]:
        """Returns the metrics for the result of `after`."""
        arrays, values = to_host(arrays), {}
        if arrays["noise"] is not None and np.isfinite(arrays["noise"]).all():
            values = dict(zip(NOISE, arrays["noise"].tolist(), strict=True))
            values |= self._noise_scale(values)
        for kind in KINDS:
            names = (f"{kind}_norm/{layer}" for layer in self._probe.layers)
            values |= zip(names, arrays[kind].tolist(), strict=True)
        return values

    def _noise_scale(self, record: Mapping[str, float]) -> dict[str, float]:
        """Adds a record to the averages. Returns their ratio, unless noise hides the gradient."""
        if NOISE[0] in record:
            self._averages = DECAY * self._averages + [record[name] for name in NOISE]
        variance, signal = self._averages.tolist()
        return {"gradient_noise_scale": variance / signal} if signal > 0 else {}


NOISE = ("gradient_variance", "gradient_signal")


@jax.jit
def _noise(first: Tree, examples: jax.Array, second: Tree, others: jax.Array) -> jax.Array:
    """Returns S and |G|² from two gradients and their numbers of examples."""
    pairs = list(zip(jax.tree.leaves(first), jax.tree.leaves(second), strict=True))
    difference = sum(jnp.sum(jnp.abs(a - b) ** 2) for a, b in pairs)
    product = sum(jnp.sum(a.conj() * b).real for a, b in pairs)
    return jnp.stack([difference / (1 / examples + 1 / others), product])
