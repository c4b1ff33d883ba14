"""`research.shard`: any loss of JAX on any mesh, for a training loop of the user's own."""

import inspect
import math
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property, partial, wraps
from itertools import compress
from typing import Any, Literal, NoReturn

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, Var
from jax.sharding import AbstractMesh, AxisType, Mesh, NamedSharding, use_abstract_mesh

from research.base import Tree
from research.base.configuration import check, multiples_near
from research.errors import RunError, UserError, located
from research.hosts.group.log import warn_once
from research.hosts.group.processes import to_host
from research.parallel.analysis.repeated_layers import find_layers
from research.parallel.axis_names import Translation, name_parts, translated_constraints
from research.parallel.checked_programs import CheckedProgram, Compilation, is_traced
from research.parallel.comparison import first_differing_array
from research.parallel.embedding_lookup import OWN_MODULE
from research.parallel.fsdp import placed_like, without_fsdp
from research.parallel.gradient import Division
from research.parallel.layer_scan import LayerScan
from research.parallel.layout import LAYOUT, abstract
from research.parallel.library.placement import (
    STAGE_NAMES,
    Leaf,
    Placement,
    Rules,
    frozen_weights,
    known_end,
    leaves_of,
    unknown_name,
)
from research.parallel.library.sharded_loss import ALONE, ShardedLoss, partitionable
from research.parallel.library.trees import ARRAYS, Stacks, hidden, names_of, shown
from research.parallel.mesh import AXES, MeshConfig, describe
from research.parallel.optimizer_sharding import state_shardings
from research.parallel.pipelines.orders import ORDERS, Order
from research.parallel.pipelines.schedules import PipelineConfig
from research.parallel.pipelines.stages import Stages
from research.parallel.remat import REMAT_POLICIES
from research.parallel.rewrites.order import MAX_LOGITS, agree_on_kernels, rewrites_for
from research.parallel.rewrites.precision import with_wide_sums
from research.parallel.rewriting import Note, equations_of
from research.parallel.sharding_rules import ShardingConfig

USUAL_NAMES = {
    **dict.fromkeys(("model", "tp", "mp"), "tensor"),
    **dict.fromkeys(("batch", "dp"), "data"),
    **dict.fromkeys(("pipeline", "pp"), "stage"),
    "ep": "expert",
}
USED_AXES = ("stage", "data", "fsdp", "tensor", "expert")
LARGE_MATRIX = 2**20
"""Number of values from which `place` warns of a matrix that it does not know."""


def shard(
    loss: Callable[..., Any],
    parameters: Tree,
    batch: Tree,
    *others: Tree,
    mesh: Mapping[str, int] | Mesh,
    has_aux: bool = False,
    rules: Mapping[str, Any] | None = None,
    zero: Literal[1, 2, 3] = 3,
    microbatches: int | None = None,
    blocks: str | None = None,
    remat: str | bool | None = None,
    dtype: Literal["bfloat16", "float8"] | type | None = None,
    kernels: bool = True,
    schedule: str | Order = "1f1b",
    rounds: int = 2,
    recompute: bool = False,
    skip_idle: bool | None = None,
    independent_examples: bool | None = None,
) -> "Sharded":
    """Returns `loss(parameters, batch, *others)` on a mesh, with the results of one device.

    Args:
        loss: a pure function that returns a scalar, or with `has_aux` a scalar and any arrays.
        parameters: any pytree, as arrays or shapes. Its floats get gradients.
        batch: any pytree of arrays or shapes [examples, ...].
        *others: examples of further arguments, such as a state or frozen weights, which are
            sharded like the parameters. A single key can be left out.
        mesh: the sizes of `data`, `fsdp`, `tensor`, `expert` and `stage`. One may be -1 for all
            remaining devices. Or a `jax.sharding.Mesh` with these names.
        has_aux: as in `jax.value_and_grad`. Return a state that changes in this way.
        rules: mesh axes by the end of a parameter's path, as in `{"up.kernel": (None, "tensor")}`.
            They replace Flax's annotations. Those for `tensor` and `expert` are derived, unless a
            rule or an annotation names that axis.
        zero: the stage of ZeRO over `fsdp`.
        microbatches: the number of parts of a batch (None: 1, or twice the number of stages).
        blocks: the path of the repeated blocks, if there are several lists of them.
        remat: what the blocks save, such as `dots` (True: `full`). They then run in a scan.
        dtype: the type in which matmuls and convolutions compute (None: as written).
        kernels: whether attention, experts and a large head get our kernels.
        schedule: `gpipe`, `1f1b`, `interleaved`, `zb-h1`, `zb-v`, or a function of your own.
        rounds: the chunks of layers on each stage, for `interleaved`.
        recompute: whether a stage saves only its input.
        skip_idle: whether an idle stage computes nothing (None: on CPUs, and if `schedule` must).
        independent_examples: what to do with operations that may mix the examples of a batch.
            Inside the network, each microbatch computes them alone, with a warning. True ends
            that warning. False also lets a contrastive loss see one microbatch at a time, which
            saves its second forward pass.

    Raises:
        UserError: if the loss is no scalar, or if the mesh does not fit the batch or the model.

    Example:
        >>> import jax.numpy as jnp
        >>> import research
        >>> def loss(weights, x):
        ...     for w in weights:
        ...         x = jnp.tanh(x @ w)
        ...     return (x**2).mean()
        >>> weights, x = [jnp.eye(16)] * 4, jnp.ones((32, 16))
        >>> sharded = research.shard(loss, weights, x, mesh={"fsdp": -1})
        >>> value, gradients = sharded.value_and_grad(sharded.place(weights), x)
        >>> round(float(value), 4), gradients[0].shape
        (0.2628, (16, 16))
    """
    with _as_arguments():
        remat = ("full" if remat else None) if isinstance(remat, bool) else remat
        dtype = "bfloat16" if dtype is jnp.bfloat16 else dtype
        for name, value, choices in (
            ("schedule", schedule, (schedule,) if callable(schedule) else ORDERS),
            ("zero", zero, (1, 2, 3)),
            ("independent_examples", independent_examples, (None, True, False)),
            ("remat", remat, (None, "none", *REMAT_POLICIES)),
            ("dtype", dtype, (None, "bfloat16", "float8")),
        ):
            if value not in choices:
                raise UserError(f"{name}={value!r} is unknown: use one of {[*choices]}")
        pipeline = PipelineConfig(schedule, rounds, blocks, recompute, skip_idle)  # type: ignore[arg-type]
        check(pipeline, "experiment.pipeline")
        settings = _as_mesh(mesh), rules or {}, zero, microbatches, remat, dtype, kernels, pipeline
        example = parameters, batch, *(others or _key_for(loss))
        return Sharded(loss, has_aux, example, *settings, independent_examples)


class Sharded:
    """A loss on a mesh, as `research.shard` returns it."""

    def __init__(
        self,
        loss: Callable[..., Any],
        has_aux: bool,
        example: tuple[Tree, ...],
        mesh: Mesh,
        rules: Mapping[str, Any],
        zero: int,
        microbatches: int | None,
        remat: str | None,
        dtype: Any,
        kernels: bool,
        pipeline: PipelineConfig,
        independent_examples: bool | None = None,
    ):
        self.mesh: Mesh = mesh
        """The mesh of all arrays. It has every axis of a run, most of them with one device."""
        self._plain, self._has_aux, self._dtype = loss, has_aux, dtype
        stages, leaves = mesh.shape["stage"], jax.tree.leaves_with_path(example[0])
        self._settings = frozenset(path for path, leaf in leaves if not isinstance(leaf, ARRAYS))
        parameters = hidden(example[0], self._settings)
        leaves = jax.tree.leaves_with_path(parameters)
        self._tree: Any = jax.tree.structure(parameters)
        self._is_weight = [jnp.issubdtype(leaf.dtype, jnp.inexact) for _, leaf in leaves]
        self._paths = [*compress((path for path, _ in leaves), self._is_weight)]
        self._fixed_paths = [
            p for (p, _), trains in zip(leaves, self._is_weight, strict=True) if not trains
        ]
        self._count = (2 * stages if stages > 1 else 1) if microbatches is None else microbatches
        weights, batch, others = _shapes(self._arguments(example[0], example[1], example[2:], {}))
        self._check_batch(batch)
        jaxpr = self._jaxpr(weights, batch, others)
        types = {getattr(v.aval, "dtype", None) for e in equations_of(jaxpr) for v in e.outvars}
        self._is_narrow = bool(dtype) or any(each in ("bfloat16", "float16") for each in types)
        names, layers = [*map(names_of, self._paths)], None
        if stages > 1 or remat is not None:
            layers = find_layers(names, jaxpr, pipeline.blocks, takes_largest=stages == 1)
        zero = zero if mesh.shape["fsdp"] > 1 else 3
        stacks = Stacks(layers, names, weights)
        arrays = leaves_of(_shapes((parameters, *hidden(example[2:]))))
        self._annotated_names = _names_in_annotations(arrays)
        parsed_rules = ShardingConfig(rules).parsed_rules()  # type: ignore[arg-type]
        trained = [*compress(arrays, self._is_weight)]
        frozen = self._frozen_weights(arrays, jaxpr, parsed_rules, weights, batch, others)
        further = [each for each in jaxpr.invars[len(trained) :] if each not in frozen]
        placement = Placement(
            trained=trained,
            frozen=[*frozen.values()],
            jaxpr=jaxpr.replace(invars=[*jaxpr.invars[: len(trained)], *frozen, *further]),
            mesh=mesh,
            rules=parsed_rules,
            layers=layers,
            zero=zero,
            warn=_warn,
        )
        all_weights = [*trained, *frozen.values()]
        shapes = [jax.ShapeDtypeStruct(leaf.shape, leaf.dtype) for leaf in all_weights]
        shards = abstract(shapes, placement.shardings())
        stored = without_fsdp(shards) if zero == 1 else shards
        self._shards = shards[: len(trained)]
        self._stored = stored[: len(trained)]
        self._gathers_once = zero < 3
        self._by_path = {
            (leaf.path, leaf.shape): array
            for leaf, array in reversed([*zip(all_weights, stored, strict=True)])
        }
        """All weights as they are stored. Of two with the same path and shape, the first counts."""
        self._compilation = Compilation()
        if layers and stages > 1:
            if layers.length < (chunks := stages * pipeline.rounds_of(stages, self._count)):
                other = ' or rounds, or schedule="1f1b"' * (stages <= layers.length)
                raise UserError(
                    f"{layers.name or 'the model'} has {layers.length} blocks, too few for "
                    f"{chunks} chunks on the stages: use fewer stages{other}"
                )
            sizes = self._count, layers.length, remat == "full"
            self._compilation.pipeline = Stages(pipeline, mesh, *sizes, _warn)
        division = Division(self._count, zero, stacks.stacked(self._shards), False)
        rewrites = partial(
            rewrites_for,
            bfloat16=bool(dtype),
            float8=dtype == "float8",
            attention=kernels,
            experts=kernels,
            max_logits=MAX_LOGITS if kernels else None,
            center_head=kernels,
        )
        self.notes: list[Note] = []
        """The patterns that got kernels or fewer bits, and those that did not, with their lines."""
        self._sharded = ShardedLoss(
            loss=self._loss,
            stored=self._stored,
            stacks=stacks,
            division=division,
            scan=LayerScan(remat or "auto"),
            stages=self._compilation.pipeline,
            rewrites=rewrites,
            notes=self.notes,
            warn=_warn,
            independent_examples=independent_examples,
        )
        if kernels and mesh.is_multi_process:
            agree_on_kernels(self._compilation, mesh, rewrites, self._loss, weights, batch, others)

    def value_and_grad(
        self, parameters: Tree, batch: Tree, *others: Tree, **named: Tree
    ) -> tuple[Any, Tree]:
        """Returns the same as `jax.value_and_grad(loss, has_aux=has_aux)`, with sharded gradients.

        A leaf that is no array of floats gets None.
        """
        if not is_traced((parameters, batch, others, named)):
            return self._programs[True](parameters, batch, *others, **named)
        result, found = self._run_traced(True, parameters, batch, others, named)
        own = iter(found)
        gradients = self._tree.unflatten(next(own) if each else None for each in self._is_weight)
        return result, shown(gradients, as_none=True)

    def __call__(self, parameters: Tree, batch: Tree, *others: Tree, **named: Tree) -> Any:
        """Returns the result of the loss without a backward pass, for an evaluation."""
        if not is_traced((parameters, batch, others, named)):
            return self._programs[False](parameters, batch, *others, **named)
        return self._run_traced(False, parameters, batch, others, named)[0]

    def init(self, function: Callable[..., Tree], *arguments: Tree) -> Tree:
        """Returns `function(*arguments)`, such as parameters or the state of an optimizer, with its
        `shardings`. Each device computes only its own shards."""

        def create(*arguments: Tree) -> Tree:
            with _user_constraints():
                return hidden(function(*shown(arguments)), self._settings)

        arguments = hidden(arguments, frozenset({()}))  # any number may be a size
        # NNX creates an annotated variable only on a mesh that has the names of its annotation.
        mesh = _with_axes(self.mesh, self._annotated_names)
        arguments = _moved(arguments, self.mesh, mesh)
        with _mesh_context(mesh):
            shardings = self.shardings(jax.eval_shape(create, *arguments))
            shardings = jax.tree.map(lambda each: NamedSharding(mesh, each.spec), shardings)
            result = jax.jit(create, out_shardings=shardings)(*arguments)
        return shown(_moved(result, mesh, self.mesh))

    def place(self, tree: Tree) -> Tree:
        """Returns existing arrays with their `shardings`. All processes must have the same ones."""

        def placed(leaf: Any, sharding: NamedSharding) -> jax.Array:
            is_global = isinstance(leaf, jax.Array) and not leaf.is_fully_addressable
            if sharding.is_fully_addressable or is_global:
                return jax.device_put(leaf, sharding)
            array: Any = leaf if isinstance(leaf, ARRAYS) else np.asarray(leaf)
            return jax.make_array_from_callback(array.shape, sharding, array.__getitem__)

        tree = hidden(tree, self._settings)
        unknown = NamedSharding(self.mesh, jax.P())
        shardings = self._shardings(tree, unknown)
        splits_weights = any(
            not each.sharding.is_fully_replicated for each in self._by_path.values()
        )
        pairs = zip(jax.tree.leaves_with_path(tree), jax.tree.leaves(shardings), strict=True)
        for (path, leaf), sharding in pairs:
            is_large = np.ndim(leaf) >= 2 and np.size(leaf) >= LARGE_MATRIX
            if splits_weights and is_large and sharding is unknown:
                _warn(
                    f"`place` replicates {'.'.join(names_of(path)) or 'an array'} "
                    f"{[*leaf.shape]}, which is no weight of the loss: give frozen weights to "
                    "`shard` after the batch, and place that whole argument"
                )
                break
        return shown(jax.tree.map(placed, tree, shardings))

    def shardings(self, tree: Tree) -> Tree:
        """Returns the sharding of each array or shape in `tree`, as a checkpoint needs it.

        An array is split like the parameter or the frozen weight whose path ends its own. All
        other arrays are replicated.
        """
        return self._shardings(tree, NamedSharding(self.mesh, jax.P()))

    @property
    def batch_sharding(self) -> NamedSharding:
        """The sharding of a batch, for `jax.make_array_from_process_local_data`."""
        return NamedSharding(self.mesh, jax.P(LAYOUT["batch"].mesh_axes))

    def jit(self, function: Callable[..., Any] | None = None, **options: Any) -> Callable[..., Any]:
        """Returns `jax.jit(function, **options)` on the mesh, or without a function a decorator.

        Its results keep their `shardings`. It searches the compiled program for messages that
        could hang, so that idle stages can skip their passes on every mesh.
        """
        if function is None:
            return partial(self.jit, **options)
        free = NamedSharding(self.mesh, jax.P())

        def placed(leaf: Any, sharding: NamedSharding) -> Any:
            return leaf if sharding is free else jax.lax.with_sharding_constraint(leaf, sharding)

        @wraps(function)
        def traced(*arguments: Tree, **named: Tree) -> Tree:
            own = shown((arguments, named))
            before = {*map(id, jax.tree.leaves(own))}
            result = hidden(function(*own[0], **own[1]), self._settings)
            known = before | {*map(id, jax.tree.leaves(result))}
            if any(isinstance(x, jax.Array) and id(x) not in known for x in jax.tree.leaves(own)):
                raise UserError(
                    "the function changes its arguments in place, which a `jit` forgets: return "
                    "them, such as a model and an optimizer of NNX, and pass them to the next call"
                )
            return jax.tree.map(placed, result, self._shardings(result, free))

        program = CheckedProgram(self._compilation, traced, options)

        def on_mesh(method: Callable[..., Any], /, *arguments: Tree, **named: Tree) -> Any:
            arguments = hidden(arguments, self._settings)
            named = hidden(named, self._settings)
            arguments, named = self._onto_mesh((arguments, named))
            with _mesh_context(self.mesh):
                return method(*arguments, **named)

        @wraps(function)
        def call(*arguments: Tree, **named: Tree) -> Tree:
            return shown(on_mesh(program, *arguments, **named))

        call.lower = partial(on_mesh, program.lower)  # type: ignore[attr-defined]
        call.sharded = self  # type: ignore[attr-defined]
        return call

    def check(self, parameters: Tree, batch: Tree, *others: Tree, **named: Tree) -> None:
        """Compares the loss, its further results and its gradients with plain JAX on one device.

        Raises RunError with the first array that differs by more than rounding explains.
        """
        result, gradients = self.value_and_grad(parameters, batch, *others, **named)
        value, aux = result if self._has_aux else (result, None)
        is_exact = not self._is_narrow and self.mesh.devices.flat[0].platform == "cpu"
        share, rounding = (1e-4, 2**-22) if is_exact else (5e-2, 2**-8)
        random, compute = (
            np.random.default_rng(0),
            jax.jit(jax.value_and_grad(self._loss, has_aux=True)),
        )

        def on_host(loss: Any, aux: Tree, gradients: list[Any]) -> Tree:
            names = (".".join(names_of(path)) for path in self._paths)
            by_name = dict(zip(names, gradients, strict=True))
            return to_host({"a loss": loss, "aux": aux, "gradient": by_name})

        def plain(noise: float) -> Tree:
            own = [w * random.normal(1, noise, w.shape).astype(w.dtype) for w in weights]
            result, gradients = compute(own, *rest)
            return on_host(result[0], result[1], gradients)

        with jax.set_mesh(None):
            weights, *rest = to_host(self._arguments(parameters, batch, others, named))
            expected, disturbed = plain(0), plain(rounding)
            zeros = jax.tree.map(jnp.zeros_like, expected)
            found = on_host(value, aux, jax.tree.leaves(gradients))
            problem = first_differing_array(found, expected, zeros, share, [disturbed])
        if problem:
            cause = problem.removeprefix("a ").replace("right change", "right norm")
            if places := [note.place for note in self.notes if note.text == ALONE]:
                cause += f", and from {places[0]} on, {ALONE}: use microbatches=1 to compare"
            raise RunError(f"on {describe(self.mesh)}, the {cause}")

    @cached_property
    def _programs(self) -> dict[bool, Callable[..., Any]]:
        return {True: self.jit(self.value_and_grad), False: self.jit(self.__call__)}

    def _shardings(self, tree: Tree, otherwise: NamedSharding) -> Tree:
        shapes = _shapes(hidden(tree, self._settings))
        shards, stored = (
            state_shardings(shapes, self._tree.unflatten(self._leaves(each)), otherwise)
            for each in (self._shards, self._stored)
        )

        def chosen(
            path: Any, array: jax.ShapeDtypeStruct, shard: NamedSharding, whole: NamedSharding
        ) -> NamedSharding:
            names = names_of(path)
            if (end := known_end(names, array.shape, self._by_path)) is not None:
                stored = self._by_path[end, array.shape].sharding
                if (end, array.shape) not in parameters:  # a frozen weight
                    return stored
                if shard is otherwise:  # a module of NNX has other keys than its optimizer's state
                    shard = parameters[end, array.shape].sharding
                    whole = stored
            # Only the parameters themselves are whole in stage 1 of ZeRO.
            start = next((n for n in range(len(names) + 1) if names[n:] in paths), len(names))
            outer = {name for name in names[:start] if not name.isdigit()}
            return whole if outer <= {"params", "parameters", "model"} else shard

        pairs = zip(map(names_of, self._paths), self._shards, strict=True)
        parameters = {(names, shard.shape): shard for names, shard in pairs}
        paths = {names for names, _ in parameters}
        return jax.tree.map_with_path(chosen, shapes, shards, stored)

    def _jaxpr(self, weights: Tree, batch: Tree, others: Tree) -> Jaxpr:
        with use_abstract_mesh(AbstractMesh((), ())), use_abstract_mesh(self.mesh.abstract_mesh):
            return jax.make_jaxpr(lambda *x: self._loss(*x)[0])(weights, batch, others).jaxpr

    def _frozen_weights(
        self,
        arrays: list[Leaf],
        jaxpr: Jaxpr,
        rules: Rules,
        weights: Tree,
        batch: Tree,
        others: Tree,
    ) -> dict[Var, Leaf]:
        """Returns the frozen weights among the `arrays`, by their inputs of the loss's `jaxpr`."""
        is_trained = [*self._is_weight, *[False] * (len(arrays) - len(self._is_weight))]
        fixed = [leaf for leaf, trains in zip(arrays, is_trained, strict=True) if not trains]
        inputs = jaxpr.invars[len(jaxpr.invars) - len(fixed) :]
        trained = [*compress(arrays, is_trained)]
        frozen = frozen_weights(dict(zip(inputs, fixed, strict=True)), trained, jaxpr, rules)

        # An argument such as the carry of an RNN has a row for each example, and holds no weights.
        rows = jax.tree.leaves(batch)[0].shape[0]
        without_rows = {leaf.argument for leaf in frozen.values() if rows not in leaf.shape}
        certain = {var: leaf for var, leaf in frozen.items() if leaf.argument in without_rows}
        if len(certain) == len(frozen):
            return frozen
        doubled = jax.tree.map(lambda x: x.update(shape=(2 * rows, *x.shape[1:])), batch)
        try:
            self._jaxpr(weights, doubled, others)
        except Exception:  # the loss may check its shapes in any way
            return certain
        return frozen  # their size equals that of the batch by chance

    def _with_frozen_placed(self, others: Tree) -> Tree:
        """Returns the last of the `_arguments`, with its frozen weights sharded for a step."""

        def placed(path: Any, array: jax.Array) -> jax.Array:
            end = known_end(names_of(path), jnp.shape(array), self._by_path)
            if end is None or jnp.ndim(array) < 2:
                return array
            stored = self._by_path[end, array.shape]
            array = placed_like(array, stored)
            return placed_like(array, without_fsdp(stored)) if self._gathers_once else array

        in_tree = partial(jax.tree.map_with_path, placed)
        structure, fixed, further, named = others
        named = {name: in_tree(tree) for name, tree in named.items()}
        fixed = [*map(placed, self._fixed_paths, fixed)]
        return structure, fixed, tuple(map(in_tree, further)), named

    def _onto_mesh(self, arguments: Tree) -> Tree:
        """Returns the `arguments` of a call, which tell a user's own `jit` the mesh's devices.

        Our constraints name only axes. JAX takes the devices from the context or from an argument,
        and without either it compiles the whole program for one device.
        """
        tracers = [leaf for leaf in jax.tree.leaves(arguments) if is_traced(leaf)]
        has_context = not jax.sharding.get_abstract_mesh().empty
        if not tracers or has_context or self.mesh.size == 1:
            return arguments
        if any(jax.typeof(leaf).sharding.mesh.size == self.mesh.size for leaf in tracers):
            return arguments  # the user's mesh may have the devices in another order
        return jax.tree.map(lambda x: _on_devices(x, self.mesh) if is_traced(x) else x, arguments)

    def _run_traced(self, backward: bool, *arguments: Tree) -> tuple[Any, Tree]:
        if not jax.sharding.get_abstract_mesh().empty:
            return self._run(backward, *arguments)
        # The transformation may be a `vmap` alone, which would run each operation by itself.
        return self._jitted_run(backward, *self._onto_mesh(hidden(arguments, self._settings)))

    @cached_property
    def _jitted_run(self) -> Callable[..., tuple[Any, Tree]]:
        return jax.jit(self._run, static_argnums=0)

    def _leaves(self, weights: list[Any], fixed: list[Any] | None = None) -> list[Any]:
        own, others = iter(weights), iter(fixed or [None] * len(self._is_weight))
        return [next(own if is_weight else others) for is_weight in self._is_weight]

    def _arguments(
        self, parameters: Tree, batch: Tree, others: Tree, named: Tree
    ) -> tuple[Any, Tree, Tree]:
        """Returns the arrays that get gradients, the batch, and all other arrays."""
        leaves, tree = jax.tree.flatten(hidden(parameters, self._settings))
        if len(leaves) != len(self._is_weight):
            raise UserError(
                f"the parameters have {len(leaves)} arrays, but those given to `shard` had "
                f"{len(self._is_weight)}: call `shard` again for another model"
            )
        fixed = [x for x, is_weight in zip(leaves, self._is_weight, strict=True) if not is_weight]
        return [*compress(leaves, self._is_weight)], batch, hidden((tree, fixed, others, named))

    def _loss(self, weights: list[Any], batch: Tree, others: Tree) -> tuple[jax.Array, Tree]:
        tree, fixed, others, named = shown(others)
        with jax.named_scope(OWN_MODULE), _user_constraints():
            parameters = shown(tree.unflatten(self._leaves(weights, fixed)))
            result = self._plain(parameters, batch, *others, **named)
        is_pair = isinstance(result, tuple | list) and len(result) == 2
        loss, aux = result if is_pair and self._has_aux else (result, None)
        is_scalar = isinstance(loss, jax.Array) and not loss.shape and is_pair == self._has_aux
        if not (is_scalar and jnp.issubdtype(loss.dtype, jnp.floating)):
            shapes = jax.tree.map(lambda x: f"{jnp.result_type(x)}{[*jnp.shape(x)]}", result)
            fix = "return a mean or a sum of floats"
            fix = f"use has_aux={is_pair}" if is_pair != self._has_aux else fix
            if isinstance(result, tuple | list) and len(result) > 2:
                fix = "return a pair, such as `loss, (a, b)`, and use has_aux=True"
            raise UserError(f"the loss must be a scalar, but the function returns {shapes}: {fix}")
        return loss, aux

    def _run(self, backward: bool, *arguments: Tree) -> tuple[Any, Tree]:
        with _as_arguments(), located(), use_abstract_mesh(self.mesh.abstract_mesh):
            weights, batch, others = jax.tree.map(jnp.asarray, self._arguments(*arguments))
            self._check_batch(batch)
            if [w.shape for w in weights] != [w.shape for w in self._stored]:
                raise UserError(
                    "the parameters have other shapes than those given to `shard`: call `shard` "
                    "again for another model"
                )
            others = self._with_frozen_placed(others)
            run = partitionable(partial(self._sharded, backward), self.mesh.size > 1)
            run = with_wide_sums(run) if self._dtype else run
            with self._compilation.tracing():
                result, gradients = run(*_undifferentiated((weights, batch, others)))
            gradients = gradients and placed_like(gradients, self._shards)
        return result if self._has_aux else result[0], gradients

    def _check_batch(self, batch: Tree) -> None:
        sizes = {leaf.shape[:1] for leaf in jax.tree.leaves(batch)}
        if len(sizes) != 1 or () in sizes:
            raise UserError(
                f"the batch has the shapes {jax.tree.map(jnp.shape, batch)}, but all its arrays "
                "need the examples first: pass the others as further arguments of the loss"
            )
        if not isinstance(self._count, int) or self._count < 1:
            raise UserError(f"microbatches must be 1 or more, but is {self._count!r}")
        parts = {axis: self.mesh.shape[axis] for axis in ("data", "fsdp", "expert")}
        parts = {name: n for name, n in (parts | {"microbatches": self._count}).items() if n > 1}
        if (size := sizes.pop()[0]) % (total := math.prod(parts.values())) or not size:
            product = " × ".join(f"{name} {count}" for name, count in parts.items())
            raise UserError(
                f"a batch of {size} examples does not divide over {product or 'one device'}: use "
                f"{multiples_near(size, total)} examples, and mask any padding in the loss"
            )


def _shapes(tree: Tree) -> Tree:
    """Returns the shapes and types that JAX gives the leaves, without their shardings."""
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(np.shape(x), jnp.result_type(x)), tree)


def _user_constraints() -> AbstractContextManager[None]:
    """Translates the sharding constraints of the user's code in this context, as a run does."""
    return translated_constraints(Translation(STAGE_NAMES, lambda name: _warn(unknown_name(name))))


@partial(jax.jit, static_argnums=1)
def _on_devices(array: jax.Array, mesh: Mesh) -> jax.Array:
    """Returns `array` on the devices of `mesh`, with a sharding that XLA chooses."""
    unconstrained = jax.P(*[jax.P.UNCONSTRAINED] * array.ndim)
    return jax.lax.with_sharding_constraint(array, NamedSharding(mesh, unconstrained))


def _mesh_context(mesh: Mesh) -> AbstractContextManager[object]:
    """Returns a context with this `mesh`, also inside a transformation of JAX."""
    try:
        return jax.set_mesh(mesh)
    except ValueError:  # JAX has no public way to ask whether it is tracing
        return use_abstract_mesh(mesh.abstract_mesh)


def _names_in_annotations(arrays: list[Leaf]) -> list[str]:
    """Returns the mesh axes that Flax itself expects for the annotations of these `arrays`."""
    names: set[str] = set()
    for leaf in arrays:
        if leaf.annotation is not None:
            stated = name_parts(leaf.annotation.names)
            names.update(stated, name_parts(tuple(map(leaf.annotation.rules.get, stated))))
    return sorted(names)


def _with_axes(mesh: Mesh, names: list[str]) -> Mesh:
    """Returns `mesh` with an axis of one device for each of the `names` that it lacks."""
    added = [name for name in names if name not in mesh.axis_names]
    devices = mesh.devices.reshape(*mesh.devices.shape, *[1] * len(added))
    return Mesh(devices, (*mesh.axis_names, *added), axis_types=(AxisType.Auto,) * devices.ndim)


def _moved(tree: Tree, source: Mesh, target: Mesh) -> Tree:
    """Returns `tree` with its arrays on `target` in the place of `source`. The two meshes differ
    only in axes of one device, so no data moves."""

    def moved(leaf: Any) -> Any:
        sharding = None if is_traced(leaf) else getattr(leaf, "sharding", None)
        if not isinstance(sharding, NamedSharding) or sharding.mesh != source:
            return leaf
        return jax.device_put(leaf, NamedSharding(target, sharding.spec))

    return tree if source == target else jax.tree.map(moved, tree)


@jax.custom_jvp
def _undifferentiated(arguments: Tree) -> Tree:
    return arguments


@_undifferentiated.defjvp
def _refuse_derivative(*_: Tree) -> NoReturn:
    raise UserError("a sharded loss computes its own gradient: call its `value_and_grad` instead")


def _key_for(loss: Callable[..., Any]) -> tuple[Any, ...]:
    """Returns the shape of a key if the loss needs exactly one further argument."""
    own = inspect.signature(loss).parameters.values()
    needed = [p for p in own if p.default is p.empty and p.kind <= p.POSITIONAL_OR_KEYWORD]
    if len(needed) == 3 and re.search("key|rng|seed|^k$", needed[2].name, re.IGNORECASE):
        return (jax.eval_shape(lambda: jax.random.key(0)),)
    if len(needed) > 2:
        names = ", ".join(each.name for each in needed[2:])
        raise UserError(f"the loss also needs {names}: give `shard` examples after the batch")
    return ()


def _as_mesh(mesh: Mapping[str, int] | Mesh) -> Mesh:
    """Returns a mesh with all our axes. That of a user keeps the order of its devices."""
    given = mesh.shape if isinstance(mesh, Mesh) else mesh
    if not isinstance(given, Mapping):
        raise UserError(
            f'mesh={mesh!r} does not name its axes: write it as {{"fsdp": 2, "stage": 2}}'
        )
    sizes = {USUAL_NAMES.get(name, name): size for name, size in given.items()}
    unknown = [
        name for name, size in sizes.items() if name not in (USED_AXES if size != 1 else AXES)
    ]
    if unknown or len(sizes) < len(given):
        raise UserError(
            f"mesh has the axes {', '.join(map(str, given))}: name each one of "
            f"{', '.join(USED_AXES)} at most once, and no others"
        )
    if not isinstance(mesh, Mesh):
        return MeshConfig(**{"data": 1} | sizes).build()
    names = (*sizes, *(axis for axis in AXES if axis not in sizes))
    devices = mesh.devices.reshape([sizes.get(name, 1) for name in names])
    return Mesh(devices, names, axis_types=(AxisType.Auto,) * len(names))


def _with_arguments(message: str) -> str:
    """Returns a `message` with the arguments of `shard` in the place of a run's options."""
    for pattern, argument in (
        (r"--compute.scan and --compute.remat", "remat"),
        (r"--cpu-devices (\d+)", r"research.create_virtual_devices(\1)"),
        (r"use (--mesh\.\w+ -?\d+ ?)+(?=, or (simulate|restart))", "use sizes that fit them"),
        (r"experiment\.pipeline\.", ""),
        (r"--mesh\.(\w+) (-?\d+)", r'mesh["\1"] = \2'),
        (r"skip-idle", "skip_idle"),
        (r"--\w+\.(\w+) (\d+\b|True|False)", r"\1=\2"),
        (r"--pipeline\.(schedule) (gpipe|interleaved|1f1b|zb-\w+)", r'\1="\2"'),
        (r"--\w+\.(\w+)", r"\1"),
    ):
        message = re.sub(pattern, argument, message)
    return message


def _warn(message: str) -> None:
    warn_once(_with_arguments(message))


@contextmanager
def _as_arguments() -> Iterator[None]:
    try:
        yield
    except UserError as error:
        error.args = (_with_arguments(error.args[0]),)
        raise
