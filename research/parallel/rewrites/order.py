"""The table of all passes, and the function that applies them to a step of any entry point.

A row says at which stage its pass runs, what it needs, and what it changes in the cost of a plan. A
front end only states the facts about its program, as `RewriteSettings`. docs/combinations.md shows
this table.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

import jax
from jax.extend.core import Jaxpr
from jax.sharding import AbstractMesh, Mesh, use_abstract_mesh

from research.base import Tree
from research.base.spelling import has_arguments, setting
from research.errors import UserError
from research.hosts.system.device_memory import fetched, is_on_host
from research.parallel.compiling.checked_programs import Compilation
from research.parallel.dimensions.safe_splits import safely_split
from research.parallel.jaxprs.conversions import types_in_use
from research.parallel.jaxprs.rewriting import Note, Rewrite, call_rewritten, with_rewrites
from research.parallel.jaxprs.side_effects import checkpoint_without_refs, manual_callbacks
from research.parallel.jaxprs.surroundings import OUTERMOST
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.kernels.embedding_lookup import whole_tables
from research.parallel.rewrites import sparse_update
from research.parallel.rewrites.attention.replacement import AttentionOptions, find_attention
from research.parallel.rewrites.attention.user_cudnn import local_attention
from research.parallel.rewrites.experts.one_hot import with_sent_tokens
from research.parallel.rewrites.experts.sorted_tokens import with_local_experts
from research.parallel.rewrites.locality.embeddings import sharded_embeddings
from research.parallel.rewrites.locality.matrix_owners import with_owners
from research.parallel.rewrites.logits import find_head, find_sliced_head
from research.parallel.rewrites.offload import with_streaming
from research.parallel.rewrites.operations.cpu_convolutions import fast_convolutions
from research.parallel.rewrites.operations.cpu_matmuls import fast_weight_gradients
from research.parallel.rewrites.operations.grouped_convolutions import (
    aligned_groups,
    aligned_when_lowered,
)
from research.parallel.rewrites.own_axes import with_our_axes
from research.parallel.rewrites.patterns import Find, replacing
from research.parallel.rewrites.precision import in_bfloat16, in_float8, wide_sums
from research.parallel.spmd.layout import is_split
from research.parallel.spmd.mesh import has_global_barriers, platform


@dataclass(frozen=True, kw_only=True)
class PassOptions:
    """The options that only their pass reads. `research.shard` and `ComputeConfig` document them,
    under the same names."""

    bfloat16_attention: bool = False

    @staticmethod
    def of(stated: object) -> "PassOptions":
        """Returns those among all `stated` options of a step or a run."""
        names = [field.name for field in fields(PassOptions)]
        return PassOptions(**{name: getattr(stated, name) for name in names})


class RewriteSettings(NamedTuple):
    """What a front end asks for, and what it knows about its program."""

    bfloat16: bool = False
    float8: bool = False
    attention: bool = False
    experts: bool = False
    max_logits: int | None = None
    """Number of logits on a device above which the LM head runs in chunks (None: never)."""
    options: PassOptions = PassOptions()
    is_portable: bool = False
    """Whether the program has to run on other devices too, as an export does."""
    has_remat: bool = False
    """Whether the layers will get a checkpoint that saves no scores."""
    is_chosen: bool = False
    """Whether a ranking has chosen the mesh, and so has counted what runs whole on it."""
    chunks_after_cut: bool = False
    """Whether the chunks of the LM head are left to `Stage.SHARE`."""

    needs_guards: bool = False
    """Whether the program may have any operation. Most of our own models save the further trace."""
    has_large_matmuls: bool = False
    has_convolutions: bool = False
    is_mixed: bool = False
    """Whether the user has asked for mixed precision, for all matmuls or only for layers."""
    has_own_mesh: bool = False
    """Whether a module may run on a mesh with its own names for our axes."""
    is_finished: bool = False
    """Whether no `vmap` and no derivative can follow."""
    algorithm_offloads: bool = True
    """Whether the algorithm can keep those arrays on the host that the option names."""
    shards: Sequence[jax.ShapeDtypeStruct] = ()
    """The shapes and shardings of the weights, which tell which device can own a matrix."""

    def without_kernels(self) -> "RewriteSettings":
        return self._replace(attention=False, experts=False, max_logits=None)


class Stage(Enum):
    """The program that a pass gets."""

    BATCH = auto()  # the loss of a whole batch, while `gradients/ways.py` divides it
    LOSS = auto()  # the loss of a microbatch, before its cut and its derivative
    SHARE = auto()  # what follows the layers, for the tokens of one pipeline stage
    GRADIENT = auto()  # the program with its backward pass
    STEP = auto()  # the same program at once, with its optimizer


class Need(NamedTuple):
    """A precondition of passes. The current mesh is that of their program."""

    text: str
    holds: Callable[[RewriteSettings], object]
    of_step: str = ""
    of_run: str = ""
    """The option that decides it, in both spellings."""


class CostEffects(NamedTuple):
    """The passes change the cost of a loss in these ways, which the choice of a plan reads.

    It sees neither a batch nor an update, so it leaves out skipped padding and sparse rows.
    """

    rounds_matmuls: bool = False
    fuses_attention: bool = False
    """Whether attention with 16 bits can get a kernel that stores no scores."""
    rounds_attention: bool = False
    most_logits: float = math.inf
    """Number of logits that a device holds at once."""


class Pass(NamedTuple):
    """A row of the table."""

    name: str
    stage: Stage
    needs: Sequence[Need]
    rewrite: Callable[[RewriteSettings, list[Note]], Rewrite] | None = None
    """Returns its rewrite of single equations, which may append to the notes."""
    finish: Callable[[RewriteSettings, Jaxpr], Jaxpr] | None = None
    """Returns the whole program after a pass of `Stage.STEP`."""
    option: str = ""
    """The path of its own option in an experiment. A step has the last name as a keyword."""
    effect: Callable[[RewriteSettings, CostEffects], CostEffects] | None = None
    """Returns the effects of the passes before it, with its own."""

    def applies(self, settings: RewriteSettings) -> bool:
        return all(need.holds(settings) for need in self.needs)

    def check_option(self, settings: RewriteSettings) -> None:
        """Raises UserError if another option excludes this pass, whose own option is stated."""
        for need in self.needs:
            other = need.of_step if has_arguments() else need.of_run
            if other and not need.holds(settings):
                raise UserError(
                    f"`{setting(self.option)}` needs {need.text}, which `{other}` rules out: "
                    "leave out one of them"
                )


def _devices(axis: str | None = None) -> int:
    mesh = jax.sharding.get_abstract_mesh()
    return mesh.size if axis is None else mesh.shape.get(axis, 1)


BFLOAT16 = Need("mixed precision", lambda s: s.bfloat16, "dtype", "--compute.dtype")
MIXED = BFLOAT16._replace(holds=lambda s: s.is_mixed)
FLOAT8 = Need("float8", lambda s: s.float8, 'dtype="float8"', "--compute.dtype float8")
KERNELS = Need("kernels", lambda s: s.attention or s.experts or s.max_logits)
ATTENTION = Need(
    "kernels", lambda s: s.attention, "kernels=False", "--compute.fused-attention False"
)
EXPERTS = Need("kernels", lambda s: s.experts, "kernels=False", "--compute.local-experts False")
LOGITS = Need("kernels", lambda s: s.max_logits, "max_logits=None", "--compute.max-logits None")
GUARDED = Need("your own model or loss", lambda s: s.needs_guards)
FINISHED = Need("Reigen's own `jit`", lambda s: s.is_finished)
LASTING_STATE = Need(
    "synchronous training, or for the optimizer alone also replicas or private training",
    lambda s: s.algorithm_offloads,
    "algorithm",
    "--algorithm",
)
DEVICES = Need("several devices", lambda _: _devices() > 1)
CPU = Need("a CPU", lambda _: platform() == "cpu")


def pattern(name: str, find: Find) -> Pass:
    """Returns the row of a pattern without settings. Its notes begin with `name`."""
    return Pass(name, Stage.LOSS, [KERNELS], lambda _, notes: replacing(name, find, notes))


def _guard(name: str, rewrite: Rewrite, *needs: Need) -> Pass:
    """Returns the row of a rewrite without which XLA may fail, be wrong or be slow. It has no
    switch for the user, and leaves no note."""
    return Pass(name, Stage.GRADIENT, needs, lambda *_: rewrite)


def _attention(settings: RewriteSettings, notes: list[Note]) -> Rewrite:
    rounds = settings.options.bfloat16_attention
    options = AttentionOptions(settings.is_portable, rounds, settings.has_remat)
    return replacing("attention", partial(find_attention, options=options), notes)


def _head(find: Callable[..., Tree], settings: RewriteSettings, notes: list[Note]) -> Rewrite:
    # Stages share the head, so each one holds only a part of the logits.
    limit = (settings.max_logits or 0) * _devices("stage")
    return replacing("the LM head", partial(find, limit), notes)


PADDING = Pass(
    "skipped padding",
    Stage.BATCH,
    [
        Need("no `context`", lambda _: _devices("context") == 1),
        # Replicas repeat a batch independently, so no collective in it may wait for all of them.
        Need("no stages within replicas", lambda _: 1 in (_devices("replica"), _devices("stage"))),
        Need(
            "no sharded replicas on TPUs",
            lambda _: _devices("replica") in (1, _devices()) or not has_global_barriers(),
        ),
    ],
)
OFFLOADING = Pass(
    "offloading",
    Stage.STEP,
    [FINISHED, LASTING_STATE],
    finish=lambda _, program: with_streaming(program),
    option="sharding.offload",
)
PASSES: tuple[Pass, ...] = (
    PADDING,
    Pass("refs in checkpoints", Stage.LOSS, [KERNELS], lambda *_: checkpoint_without_refs),
    # Precision comes before the kernels, because their choice depends on the dtypes.
    Pass(
        "matmuls in bfloat16",
        Stage.LOSS,
        [BFLOAT16],
        lambda _, notes: in_bfloat16(notes),
        effect=lambda _, effects: effects._replace(rounds_matmuls=True),
    ),
    Pass("matmuls in float8", Stage.LOSS, [FLOAT8], lambda _, notes: in_float8(notes)),
    Pass(
        "attention",
        Stage.LOSS,
        [ATTENTION],
        _attention,
        option="compute.bfloat16_attention",
        effect=lambda s, effects: effects._replace(
            fuses_attention=True, rounds_attention=s.options.bfloat16_attention
        ),
    ),
    Pass("sorted experts", Stage.LOSS, [EXPERTS], lambda _, notes: with_local_experts(notes)),
    Pass(
        "one-hot experts",
        Stage.LOSS,
        [EXPERTS, Need("`expert`", lambda _: _devices("expert") > 1)],
        lambda _, notes: with_sent_tokens(notes),
    ),
    Pass("a sliced LM head", Stage.LOSS, [LOGITS], partial(_head, find_sliced_head)),
    Pass(
        "the LM head in chunks",
        Stage.LOSS,
        [LOGITS, Need("no layers on stages", lambda s: not s.chunks_after_cut)],
        lambda s, notes: _head(partial(find_head, has_remat=s.has_remat), s, notes),
        effect=lambda s, effects: effects._replace(most_logits=s.max_logits or math.inf),
    ),
    Pass(
        "sharded embeddings",
        Stage.LOSS,
        [LOGITS, Need("`fsdp` and `tensor`", lambda _: is_split("vocab") and is_split("embed"))],
        lambda *_: sharded_embeddings,
    ),
    Pass(
        "a stage's LM head in chunks",
        Stage.SHARE,
        [LOGITS],
        lambda s, notes: replacing("the LM head", partial(find_head, s.max_logits or 0), notes),
    ),
    _guard("callbacks", manual_callbacks, GUARDED),
    _guard("windows and slices", safely_split, GUARDED, DEVICES),
    Pass(
        "grouped convolutions",
        Stage.GRADIENT,
        [GUARDED, DEVICES],
        lambda s, _: aligned_groups if s.is_finished else aligned_when_lowered,
    ),
    # XLA fails at a lookup in a split table beside one manual and two automatic axes.
    _guard("split tables", whole_tables, GUARDED, Need("8 devices", lambda _: _devices() >= 2**3)),
    _guard(
        "calls of cuDNN", local_attention, GUARDED, Need("a GPU", lambda _: platform() == "gpu")
    ),
    _guard(
        "gradients of matmuls",
        fast_weight_gradients,
        CPU,
        Need("your own model, or a large one", lambda s: s.needs_guards or s.has_large_matmuls),
    ),
    _guard(
        "convolutions",
        fast_convolutions,
        CPU,
        Need("a convolution", lambda s: s.needs_guards or s.has_convolutions),
    ),
    _guard("sums in float32", wide_sums, MIXED),
    Pass(
        "sparse rows",
        Stage.STEP,
        [FINISHED],  # a derivative would read all rows
        finish=lambda _, program: sparse_update.with_sparse_updates(program),
    ),
    Pass(
        "owners of matrices",
        Stage.STEP,
        [Need("an update in Reigen's own `jit`", lambda s: s.shards)],
        finish=lambda s, program: with_owners(s.shards, program),
    ),
    OFFLOADING,
    Pass(
        "a module's own axes",
        Stage.STEP,
        [Need("a run whose model calls `shard_map`", lambda s: s.has_own_mesh)],
        finish=lambda _, program: with_our_axes(program),
    ),
)
"""All passes. Each gets the program that those before it have left."""


def check_options(settings: RewriteSettings) -> None:
    """Raises UserError for one of the `PassOptions` that can have no effect."""
    for row in PASSES:
        name = row.option.rpartition(".")[2]
        if getattr(settings.options, name, None) != getattr(PassOptions(), name, None):
            row.check_option(settings)


def cost_effects_of(settings: RewriteSettings) -> CostEffects:
    """Returns the effects of all passes that apply."""
    effects = CostEffects()
    for row in PASSES:
        if row.effect and row.applies(settings):
            effects = row.effect(settings, effects)
    return effects


def rewrites_for(
    settings: RewriteSettings, notes: list[Note], stage: Stage = Stage.LOSS
) -> list[Rewrite]:
    """Returns the rewrites of a `stage` that apply, in their order. They append to `notes`."""
    if OUTERMOST.value.is_plain:
        settings = settings.without_kernels()
    rows = [row for row in PASSES if row.stage is stage and row.applies(settings)]
    return [row.rewrite(settings, notes) for row in rows if row.rewrite]


def call_with_passes(
    settings: RewriteSettings,
    function: Callable[..., Tree],
    *arguments: Tree,
    after_guards: Callable[[Jaxpr], Jaxpr] = lambda program: program,
) -> Tree:
    """Returns `function(*arguments)` after all passes that follow the derivative, from one trace.

    The arguments may lie on the host.
    """
    rewrites = rewrites_for(settings, [], Stage.GRADIENT)
    passes = [row.finish for row in PASSES if row.finish and row.applies(settings)]
    arrays = jax.tree.leaves(arguments)
    may_gain = (is_on_host(x) or x.size >= sparse_update.FEWEST_ENTRIES for x in arrays)
    if not (rewrites or settings.has_own_mesh or (passes and any(may_gain))):
        return function(*arguments)  # this saves a trace

    def finished(program: Jaxpr) -> Jaxpr:
        program = after_guards(program)
        for finish in passes:
            program = finish(settings, program)
        return program

    def call() -> Tree:
        return function(*jax.tree.map(fetched, arguments))

    return call_rewritten(call, *rewrites, finish=finished)


def types_of_weights(settings: RewriteSettings, loss: Callable[..., Tree], *shapes: Tree) -> Tree:
    """Returns the `types_in_use` of `loss(weights, ...)` in the precision of these `settings`."""
    precision = settings.without_kernels()

    def forward(weights: Tree, *others: Tree) -> Tree:
        call = partial(loss, weights, *others)
        return with_rewrites(call, weights, rewrites_for(precision, []), [])()

    return types_in_use(make_jaxpr(forward)(*shapes).jaxpr, shapes[0])


def agree_on_kernels(
    compilation: Compilation,
    mesh: Mesh,
    settings: RewriteSettings,
    loss: Callable[..., Tree],
    *shapes: Tree,
) -> None:
    """Limits the memory of the kernels that the rewrites give to `loss(weights, ...)`, for
    arguments with these `shapes`. All processes of `mesh` must call it. If there are several, they
    try the kernels now, and then avoid the same ones."""

    def forward(weights: Tree, *others: Tree) -> None:
        notes = list[Note]()
        rewrites = rewrites_for(settings, notes)
        with_rewrites(partial(loss, weights, *others), weights, rewrites, notes)

    with use_abstract_mesh(AbstractMesh((), ())), use_abstract_mesh(mesh.abstract_mesh):
        if platform() == "cpu":
            return
        with compilation.tracing():
            compilation.kernels.limit_workspace(mesh, shapes)
            if mesh.is_multi_process:
                compilation.kernels.agree(partial(jax.eval_shape, forward, *shapes), mesh)
