"""A model on a mesh: the shapes, shardings and initialization of its arrays, and its programs.

`place` decides where the parameters are stored, and checks that the model can use the mesh.

`Compiler` makes all programs that call a model. A program gets the model's frozen weights as a
first argument that its callers do not see, so they are stored once and never compiled in.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial, wraps
from typing import Any, Protocol

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from research.base import Tree
from research.errors import UserError
from research.hosts.group.log import warn_of_cost
from research.hosts.system.device_memory import PINNED_HOST, fetched
from research.learner.state import TrainState, with_weights
from research.losses.objective import at_step
from research.models.frozen import FrozenWeights
from research.models.model import Model
from research.models.optional_methods import check_sequence_split, splits_sequence
from research.models.parameters import describe_parameters, parameter_shardings
from research.models.specification import Specification
from research.models.wrapping.any_module import Structure, forward
from research.models.wrapping.building import abstract_module, concrete_module, traced_module
from research.models.wrapping.code_words import words_in
from research.models.wrapping.compute import compute_of
from research.models.wrapping.concrete_values import NeedsValues
from research.models.wrapping.explicit_sharding import with_our_axes
from research.models.wrapping.pipeline_stages import (
    check_stages,
    find_scanned,
    has_pieces,
    into_rounds,
    out_of_rounds,
    stack_blocks,
    stack_of,
    staged_layers,
)
from research.optimizers.mup.running import NO_MUP, RunningMuP
from research.parallel.compiling.checked_programs import CheckedProgram, Compilation
from research.parallel.compiling.program_inputs import Bound, ProgramInputs
from research.parallel.layer_stacks.paths import Path
from research.parallel.layer_stacks.rows import LayerOrder, across_stages, order_for
from research.parallel.layer_stacks.stacks import is_below
from research.parallel.layer_stacks.stored_parameters import Parameter
from research.parallel.rewrites.offload import Offload, offloaded, stored_on_host
from research.parallel.rewrites.operations.cpu_matmuls import FEWEST_WEIGHTS
from research.parallel.rewrites.order import RewriteSettings, call_with_passes
from research.parallel.spmd.fsdp import placed_like, whole_on_stages, without_fsdp
from research.parallel.spmd.layout import (
    abstract,
    over_stages,
    sharding_over_context,
    unused_axes,
    zero_stage,
)
from research.parallel.spmd.mesh import describe
from research.parallel.weight_rules.derived_rules import Use


class Compiler(Compilation):
    """Makes the programs of one model."""

    tells_step: bool = False
    """Whether a program whose first argument is a state tells its step to a user's functions."""
    passes = RewriteSettings(has_convolutions=True, is_finished=True)
    """The facts about the model that decide which passes its programs get."""
    renames_axes: bool = False
    """Whether the model may run on a mesh with its own names for our axes."""
    skips_padding: bool = False
    """Whether a traced gradient has skipped padding."""

    def __init__(self, frozen: FrozenWeights | None = None):
        super().__init__()
        self.frozen = frozen or FrozenWeights()

    def jit(self, function: Callable[..., Any], **options: Any) -> "ModelProgram":
        """Returns `jax.jit(function, **options)`, for a function that may call the model."""
        return ModelProgram(self, _telling_step(function) if self.tells_step else function, options)


def _telling_step(function: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(function)
    def told(*arguments: Any) -> Any:
        step = getattr(arguments[0], "step", None) if arguments else None
        with at_step(step if isinstance(step, jax.Array) else None):
            return function(*arguments)

    return told


class ModelProgram(CheckedProgram):
    """A compiled function that gets the frozen weights before its arguments."""

    def __init__(self, compiler: Compiler, function: Callable[..., Any], options: dict[str, Any]):
        frozen = compiler.frozen
        self._frozen = frozen
        self._has_weights = bool(jax.tree.leaves(frozen.abstract))

        def with_weights(weights: Any, *arguments: Any) -> Any:
            with frozen.replaced(weights):
                return function(*arguments)

        if self._has_weights:
            donated = options.get("donate_argnums", ())
            donated = donated if isinstance(donated, Sequence) else (donated,)
            options = options | {"donate_argnums": [number + 1 for number in donated]}
        step = with_weights if self._has_weights else function
        settings = compiler.passes
        out_shardings = options.get("out_shardings")

        def with_stored_results(*arguments: Tree) -> Tree:
            results = step(*arguments)
            return jax.tree.map(_stored, out_shardings, results, is_leaf=lambda node: node is None)

        @wraps(step)
        def with_passes(*arguments: Tree) -> Tree:
            return call_with_passes(settings, with_stored_results, *arguments)

        program = with_our_axes(with_passes) if compiler.renames_axes else with_passes
        super().__init__(compiler, program, options)

    def __call__(self, *arguments: Any) -> Any:
        weights = (self._frozen.values,) if self._has_weights else ()
        return super().__call__(*weights, *arguments)

    def lower(self, *arguments: Any) -> Any:
        if not self._has_weights:
            return super().lower(*arguments)
        lowered = super().lower(self._frozen.abstract, *arguments)
        return Bound(lowered, lambda *given: (self._frozen.values, *given))

    def eval_shape(self, *arguments: Any) -> Any:
        """Returns the shapes of the result."""
        weights = (self._frozen.abstract,) if self._has_weights else ()
        with self.tracing():  # a call then reuses this trace
            return self._plain.eval_shape(*weights, *arguments)


def _stored(sharding: NamedSharding | None, result: Tree) -> Tree:
    if sharding is None or sharding.memory_kind != PINNED_HOST:
        return result
    return stored_on_host(result, sharding)


class ModelConfig(Protocol):
    """The interface of all model configs."""

    def build(self, specification: Specification, rngs: nnx.Rngs) -> nnx.Module: ...


class PlacedModel:
    """The part of a `Learner` that needs neither a loss nor an optimizer.

    Raises UserError if the model cannot use the mesh.
    """

    mup: RunningMuP = NO_MUP

    def __init__(
        self,
        model: ModelConfig,
        specification: Specification,
        mesh: Mesh,
        seed: int,
        rounds: int,
        outside: Sequence[str],
        zero: int = 3,
        chunks: Callable[[], np.ndarray] | None = None,
        shard_over_context: bool = False,
        offload: Offload | None = None,
    ):
        """`rounds` are those of a pipeline. The algorithm uses the mesh axes `outside` itself.
        With the `chunks()` of a schedule, each stage stores the layers that it computes."""
        self.zero = zero_stage(zero, mesh, shard_over_context)
        self.shard_over_context = shard_over_context
        self.offload = offload
        self.mesh = mesh
        self.specification = specification
        self.seed = seed
        self.inputs = ProgramInputs()
        self._config = model

        module = abstract_module(model, specification, self._initial_key)
        self.shapes = module
        check_stages(module, mesh.shape["stage"], rounds)
        self.staged = staged_layers(module)
        num_layers = self.staged.length
        self.order: LayerOrder = order_for(chunks(), num_layers) if chunks and num_layers else ()
        """The layers in the rows of the staged stacks."""
        self.is_uneven = not self.order and num_layers % (mesh.shape["stage"] * rounds) > 0
        """Whether the chunks of a pipeline do not divide these rows."""
        self.has_pieces = has_pieces(module) and mesh.shape["stage"] > 1
        """Whether the stages run unequal pieces. Each then stores a part of every weight."""
        self._rounds = 1 if self.is_uneven or self.has_pieces else rounds
        self.compute = compute_of(module)
        self.stack = stack_of(module)
        self.structure = Structure(module)
        self.frozen = self.structure.weights
        self.compiler = self._new_compiler()
        self.jit = self.compiler.jit

        if self.is_uneven or self.has_pieces:  # `stage` splits no layers, and still is not unused
            outside = (*outside, "stage")
        with sharding_over_context(shard_over_context):
            shards, frozen = place(module, self._stored_states(), specification, mesh, outside)
            if self.has_pieces:
                shards, frozen = jax.tree.map(
                    lambda w: w.update(sharding=over_stages(w.sharding, w.shape)), (shards, frozen)
                )
        self.shards: Tree = shards
        """Shapes and shardings of the gradients, and of the parameters in an update."""
        self.frozen.abstract = without_fsdp(frozen) if self.zero < 3 else frozen
        if offload == "all":
            self.frozen.abstract = offloaded(self.frozen.abstract)
        if jax.tree.leaves(self.frozen.abstract):
            placed = shardings_of(self.frozen.abstract)
            self.frozen.read = jax.jit(self._initial_frozen, out_shardings=placed)

        parameters = without_fsdp(shards) if self.zero == 1 else shards
        others = jax.ShapeDtypeStruct((), jnp.int32), nnx.to_pure_dict(self.structure.buffers)
        replicated = NamedSharding(mesh, PartitionSpec())
        step, buffers = abstract(others, jax.tree.map(lambda _: replicated, others))
        self.abstract_model = TrainState(step, parameters, buffers, ())
        """Shapes and shardings of a state without an optimizer."""

    @property
    def scans_blocks(self) -> bool:
        """Whether the blocks are cut out of the model's program, and run in a scan of ours."""
        is_cut = self.compute.runs_blocks and (self.stack.members or find_scanned(self.shapes))
        return bool(is_cut) and self.mesh.shape["stage"] == 1

    def _new_compiler(self) -> Compiler:
        compiler = Compiler(self.frozen)
        compiler.shard_over_context = self.shard_over_context
        has_convolution = any(isinstance(node, nnx.Conv) for _, node in nnx.iter_graph(self.shapes))
        largest = max((x.size for x in jax.tree.leaves(self.structure.parameters)), default=0)
        takes_rewrites = getattr(self.shapes, "takes_rewrites", False)
        # A user's subclass of `Model` may convolve without `nnx.Conv`.
        is_built_in = type(self.shapes).__module__.startswith("research.")
        compiler.passes = RewriteSettings(
            # A `vmap` gives convolutions groups, which XLA may split wrongly.
            needs_guards=not self.structure.is_model or (has_convolution and self.mesh.size > 1),
            has_large_matmuls=takes_rewrites and largest >= FEWEST_WEIGHTS,
            has_convolutions=has_convolution or not is_built_in,
            is_mixed=self.compute.dtype is not None,
            is_finished=True,
        )
        compiler.renames_axes = bool({"shard_map", "get_abstract_mesh"} & words_in(self.shapes))
        return compiler

    def _stored_states(self) -> Sequence[nnx.State]:
        """Returns the parameters and the frozen weights in the layout of the state, as shapes with
        their annotations."""
        states = jax.eval_shape(
            lambda states: tuple(map(self.to_pipeline_layout, states)),
            (self.structure.parameters, self.structure.frozen),
        )
        uses = {self.stack.stored_path(path): use for path, use in self._uses_of_weights().items()}
        for state in states:
            for path, variable in nnx.to_flat_state(state):
                if path in uses:
                    variable.set_metadata(**uses[path]._asdict())
                if self._rounds > 1 and is_below(path, self.staged.path):
                    variable.set_metadata(rounds=1)  # a dimension before those of the layers
        return states

    def _uses_of_weights(self) -> dict[Path, Use]:
        """Returns what `fsdp` must know of the weights. That depends on a loss and a batch."""
        return {}

    def start(
        self, weights: Tree = None, number: int | jax.Array = 0, count: int = 1
    ) -> tuple[Tree, Tree]:
        """Returns the first parameters and buffers of model `number`. If that is traced, it is one
        of `count` models.

        `weights` has pretrained parameters and buffers in one nested dict, in the layout of the
        state. All arrays that it lacks are random.
        """
        parameters, buffers, _ = self._initial_arrays(number, count)
        if self.mup.parametrization is not None:
            parameters = self.mup.parametrization.initialize(parameters)
        parameters = self._spread(self.to_pipeline_layout(parameters))
        stages = jax.sharding.get_abstract_mesh().shape.get("stage", 1)  # shapes need no mesh
        if self.zero == 1 and stages > 1:  # or XLA gathers each whole stack
            parameters = placed_like(parameters, self.shards)
        return with_weights((parameters, buffers), jax.tree.map(fetched, weights))

    def _initial_key(self, number: int | jax.Array = 0, is_traced: bool = False) -> jax.Array:
        seed = self.inputs.get("seed", self.seed, "uint32") if is_traced else self.seed
        return key_of_model(jax.random.fold_in(jax.random.key(seed), 0), number)

    def _initial_arrays(self, number: int | jax.Array = 0, count: int = 1) -> list[Tree]:
        """Returns the parameters, the buffers and the frozen weights of model `number`."""

        def arrays(module: nnx.Module) -> list[Tree]:
            parts = Structure(module)
            return list(map(nnx.to_pure_dict, (parts.parameters, parts.buffers, parts.frozen)))

        def concrete(number: int) -> list[Tree]:
            key = partial(self._initial_key, number)
            return arrays(concrete_module(self._config, self.specification, key))

        mesh = jax.sharding.get_abstract_mesh()
        if mesh.empty:
            mesh = self.mesh.abstract_mesh
        key = self._initial_key(number, is_traced=True)
        with suppress(NeedsValues):
            return arrays(traced_module(self._config, self.specification, key, mesh))
        if isinstance(number, int):
            return concrete(number)
        # This model reads values while it is built, so a traced number selects among all models.
        return jax.tree.map(lambda *rows: jnp.stack(rows)[number], *map(concrete, range(count)))

    def _initial_frozen(self) -> Tree:
        return self._spread(self.to_pipeline_layout(self._initial_arrays()[2]))

    def module(self, parameters: Tree, buffers: Tree) -> Any:
        """Returns the Flax module with `parameters` in the layout of the state."""
        if self.has_pieces:
            frozen = whole_on_stages(self.frozen.values, self.frozen.abstract)
            return self.structure.merge(whole_on_stages(parameters, self.shards), buffers, frozen)
        frozen = self.in_order(self.frozen.values, self.spreads_layers)
        return self.structure.merge(self.in_order(parameters, self.spreads_layers), buffers, frozen)

    @property
    def spreads_layers(self) -> bool:
        """Whether each stage computes a part of every layer, outside of a pipeline."""
        # XLA can swap examples in a matmul that `stage` splits, if two further axes split them.
        axes = "data", "fsdp", "expert", "context"
        return sum(self.mesh.shape[axis] > 1 for axis in axes) < 2

    def shard_buffers(self, chosen: Tree) -> None:
        """Shards the `chosen` buffers like parameters. Pipeline stages need whole ones."""
        if self.mesh.shape["stage"] > 1 or not any(jax.tree.leaves(chosen)):
            return
        state = self.abstract_model
        variables = nnx.filter_state(self.structure.buffers, nnx.Variable)
        with sharding_over_context(self.shard_over_context):
            split = dict(jax.tree.leaves_with_path(parameter_shardings(variables, self.mesh, True)))

        def placed(path: Path, leaf: jax.ShapeDtypeStruct, is_chosen: bool) -> Tree:
            return leaf.update(sharding=split[path]) if is_chosen and path in split else leaf

        buffers = jax.tree.map_with_path(placed, state.buffers, chosen)
        buffers = without_fsdp(buffers) if self.zero == 1 else buffers
        self.abstract_model = state._replace(buffers=buffers)

    def in_order(self, parameters: Tree, spreads: bool = True) -> Tree:
        """Returns `parameters` of the state in the layout of the model. If it `spreads` them, every
        pipeline stage gets a part of each layer."""
        parameters = self._spread(parameters) if spreads else parameters
        stacked = out_of_rounds(parameters, self._rounds, self.staged.path, self.order)
        return self.stack.listed(stacked)

    def _spread(self, parameters: Tree) -> Tree:
        mesh = jax.sharding.get_abstract_mesh()
        if mesh.shape.get("stage", 1) == 1 or mesh.manual_axes or self.has_pieces:
            return parameters
        stacked_dimensions = 1 if self.is_uneven else 2  # those of rounds and of layers
        specs = {
            path: weight.sharding.spec
            for tree in (self.shards, self.frozen.abstract)
            for path, weight in jax.tree.leaves_with_path(tree)
            if "stage" in tuple(weight.sharding.spec)[:stacked_dimensions]
        }

        def spread(path: Path, weight: Tree) -> Tree:
            is_staged = path in specs and isinstance(weight, jax.Array)
            return across_stages(weight, specs[path]) if is_staged else weight

        return jax.tree.map_with_path(spread, parameters)

    def stored_weights(self) -> dict[str, Parameter]:
        """Returns how the parameters and the frozen weights are stored, without a trace."""
        frozen = nnx.to_pure_dict(self.structure.frozen), self.frozen.abstract
        trained = describe_parameters(self.shapes, self.own_shapes, self.shards, None, self.order)
        return trained | describe_parameters(self.shapes, *frozen, None, self.order)

    @property
    def orders(self) -> dict[str, LayerOrder]:
        """The `order` of each stack that has one, by its name. What stores a state records them."""
        if not self.order:
            return {}
        weights = self.stored_weights()
        return {name: weight.order for name, weight in weights.items() if weight.order}

    def to_pipeline_layout(self, parameters: Tree) -> Tree:
        """Returns the model's `parameters` in the layout of the state. Inverts `in_order`."""
        stacked = stack_blocks(self.stack, parameters)
        return into_rounds(stacked, self._rounds, self.staged.path, self.order)

    @property
    def own_shapes(self) -> Tree:
        """The shapes of the parameters in the layout of the model."""
        return nnx.to_pure_dict(self.structure.parameters)

    @property
    def size(self) -> int:
        """Size of all parameters (bytes)."""
        leaves = jax.tree.leaves(self.abstract_model.parameters)
        return sum(leaf.size * leaf.dtype.itemsize for leaf in leaves)

    def outputs(self) -> Any:
        """Returns the shapes of the model's outputs for a batch of two examples."""

        def outputs(state: TrainState, inputs: Any) -> Any:
            return forward(self.module(state.parameters, state.buffers), inputs)[0]

        batch = self.specification.batch(2)
        return self.jit(outputs).eval_shape(self.abstract_model, batch["inputs"])


def key_of_model(key: jax.Array, number: int | jax.Array) -> jax.Array:
    """Returns the random key of model `number`. Model 0 uses `key` itself, like a single model."""
    if isinstance(number, int):
        return jax.random.fold_in(key, number) if number else key
    return jnp.where(number == 0, key, jax.random.fold_in(key, number))


def shardings_of(tree: Tree) -> Tree:
    """Returns the sharding of each array."""
    return jax.tree.map(lambda leaf: leaf.sharding, tree)


REMEDIES = {
    "tensor": "annotate its parameters or give --sharding.rules",
    "stage": "wrap its blocks in research.layers.Blocks or name them with --pipeline.blocks",
    "context": "use --compute.fused-attention True",
    "expert": "give it a mixture of experts (MoE) with `ragged_dot`, `einsum` or "
    "research.layers.MixtureOfExperts, and no --sharding.rules that omit `expert`",
}
"""How a user's model can use an axis."""


def place(
    module: nnx.Module,
    states: Sequence[nnx.State],
    specification: Specification,
    mesh: Mesh,
    outside: Sequence[str],
) -> list[Tree]:
    """Returns the shapes and shardings of the `states` of `module`, as nested dicts.

    Raises UserError for a mesh axis that neither the model uses, nor the algorithm (`outside`).
    """
    is_model = isinstance(module, Model)
    placed = [parameter_shardings(state, mesh, split_unnamed=not is_model) for state in states]
    _check_mesh(module, placed, mesh, specification, outside)
    pairs = zip(states, placed, strict=True)
    return [abstract(nnx.to_pure_dict(state), shardings) for state, shardings in pairs]


def _check_mesh(
    module: nnx.Module,
    shardings: Tree,
    mesh: Mesh,
    specification: Specification,
    outside: Sequence[str],
) -> None:
    """Raises UserError if an axis of `mesh` would only repeat work, or cannot split the examples.

    `shardings` are those of the parameters. `outside` are the axes that the algorithm uses.
    """
    variables = [node for _, node in nnx.iter_graph(module) if isinstance(node, nnx.Variable)]
    unknown = sorted({name for node in variables for name in node.get_metadata("unknown_axes", ())})
    splits = tuple(module.splits) if isinstance(module, Model) else ()
    if splits_sequence(module) or compute_of(module).fused_attention:
        splits += ("sequence",)
    if unused := [axis for axis in unused_axes(shardings, mesh, splits) if axis not in outside]:
        raise _unused_axes_error(module, mesh, unused, unknown)
    if unknown and mesh.shape["tensor"] * mesh.shape["fsdp"] * mesh.shape["expert"] > 1:
        warn_of_cost(
            f"the annotations {', '.join(unknown)} lead to no mesh axis: give each one with "
            f"--sharding.axes, such as {unknown[0]}=tensor or {unknown[0]}=None"
        )
    with jax.set_mesh(mesh):
        if isinstance(module, Model):
            module.check_mesh(specification)
        check_sequence_split(module, specification)


def _unused_axes_error(
    module: nnx.Module, mesh: Mesh, unused: list[str], unknown_names: list[str]
) -> UserError:
    names = " and ".join(f"`{axis}` = {mesh.shape[axis]}" for axis in unused)
    flags = " ".join(f"--mesh.{axis} 1" for axis in unused)
    remedy = None if isinstance(module, Model) else REMEDIES.get(unused[0])
    if unknown_names and unused[0] in ("tensor", "expert"):
        option = f"--sharding.axes NAME={unused[0]}"
        remedy = f"map one of its names {', '.join(unknown_names)} with {option}"
    alternative = f", or {remedy}" if remedy else ""
    return UserError(
        f"mesh {describe(mesh)}: this model does not use {names}: set {flags}, and use the "
        f"devices for another axis{alternative}"
    )
