"""`research.shard`: any loss of JAX on any mesh, for a training loop of the user's own."""

import inspect
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields
from functools import partial
from typing import Literal

import jax
from jax.sharding import Mesh

from research.base import Tree
from research.errors import UserError
from research.parallel.library.choice.choosing import Optimizer
from research.parallel.library.options import ANY_ZERO, Example, Options
from research.parallel.library.sharded import Sharded
from research.parallel.library.trees import ARRAYS, shapes_of
from research.parallel.library.user_loss import KEY_NAMES
from research.parallel.pipelines.orders import Order
from research.parallel.spmd.compilation import prepare_own_loop
from research.parallel.spmd.layout import Axes


def shard(
    loss: Callable[..., Tree],
    parameters: Tree,
    batch: Tree,
    *others: Tree,
    mesh: Mapping[str, int] | Mesh | None = None,
    has_aux: bool = False,
    rules: Mapping[str, Axes | str | None] | None = None,
    zero: Literal[1, 2, 3] = ANY_ZERO,
    shard_over_context: bool = False,
    microbatches: int | None = None,
    blocks: str | None = None,
    remat: str | bool | None = None,
    dtype: Literal["bfloat16", "float8"] | type | None = None,
    kernels: bool = True,
    bfloat16_attention: bool = False,
    schedule: str | Order = "1f1b",
    rounds: int = 2,
    recompute: bool = False,
    skip_idle: bool | None = None,
    independent_examples: bool | None = None,
    memory_gb: float | None = None,
    optimizer: Optimizer | None = None,
    timed: bool = False,
) -> Sharded:
    """Returns `loss(parameters, batch, *others)` on a mesh, with the results of one device.

    Args:
        loss: a pure function that returns a scalar, or with `has_aux` a scalar and any arrays.
        parameters: any pytree, as arrays or shapes. Its floats get gradients.
        batch: any pytree of arrays or shapes [examples, ...]. Later calls may have any size.
        *others: examples of further arguments, such as a state or frozen weights, which are
            sharded like the parameters. A single key can be left out.
        mesh: the sizes of `data`, `fsdp`, `tensor`, `context`, `expert` and `stage`, and of
            `replica` for a `ReplicatedLoop`. One may be -1 for all remaining devices. Or a
            `jax.sharding.Mesh` with these names. None: Reigen chooses the axes for all devices,
            and those of `zero`, `microbatches` and `remat` that you leave out.
        has_aux: as in `jax.value_and_grad`. Return a state that changes in this way.
        rules: mesh axes by the end of a parameter's path, as in `{"up.kernel": (None, "tensor")}`.
            They replace Flax's annotations. Those for `tensor` and `expert` are derived, unless a
            rule or an annotation names that axis.
        zero: the stage of ZeRO over `fsdp`.
        shard_over_context: whether `context` also shards the weights, the gradients and the
            optimizer's state, as `fsdp` does.
        microbatches: the number of parts of a batch (None: 1, or twice the number of stages).
        blocks: the path of the repeated blocks, a slice such as `layers[1:]`, or `*` to cut the
            program into unequal pieces (None: the best list, unless pieces are far better).
        remat: the activation checkpointing policy, such as `dots` (True: `full`). Equal blocks then
            run in a scan. With `full:12,dots`, the first 12 of them get `full`.
        dtype: the type in which matmuls and convolutions compute (None: as written).
        kernels: whether attention, experts and a large head get our kernels.
        bfloat16_attention: whether attention in float32 is rounded to bfloat16 on GPUs and TPUs,
            so that it gets a fused kernel. Scores and softmax keep 32 bits.
        schedule: `gpipe`, `1f1b`, `interleaved`, `zb-h1`, `zb-v`, or a function of your own.
        rounds: the chunks of layers on each stage, for `interleaved`.
        recompute: whether a stage saves only its input.
        skip_idle: whether an idle stage computes nothing (None: on CPUs, and if `schedule` must).
        independent_examples: what to do with operations that may mix the examples of a batch.
            Inside the network, each microbatch computes them alone, with a warning. True ends
            that warning. False is the same as None: a contrastive loss sees the whole batch.
        memory_gb: a budget for each device, in place of `remat`. A step from `Sharded.jit` gets the
            least recomputation with which it compiles within the budget, and any other gets `full`.
            Without a `mesh`, it replaces the memory of the devices.
        optimizer: an optimizer of optax, for whose state a chosen mesh leaves room (None: Adam).
        timed: whether to time the best few plans on the devices, and keep the fastest. The choice
            is stored in the cache folder, so that a later start has the same plan.

    Returns:
        A `Sharded`. Its `value_and_grad` replaces JAX's, and its `init`, `place` and `jit` put your
        parameters and your step on the mesh.

    Raises:
        UserError: if the loss is no scalar, or if the mesh does not fit the model.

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
    options = Options(
        mesh=mesh,
        rules=rules,
        zero=zero,
        shard_over_context=shard_over_context,
        microbatches=microbatches,
        blocks=blocks,
        remat=remat,
        dtype=dtype,
        kernels=kernels,
        bfloat16_attention=bfloat16_attention,
        schedule=schedule,
        rounds=rounds,
        recompute=recompute,
        skip_idle=skip_idle,
        independent_examples=independent_examples,
        memory_gb=memory_gb,
        optimizer=optimizer,
        timed=timed,
    )
    others = others or _key_for(loss)
    # Shapes suffice, and keep no array alive.
    example = Example(loss, has_aux, *jax.tree.map(_as_shape, (parameters, batch, others)))
    if example.user_loss().arguments(example.parameters, example.batch, (), {}).rows == 0:
        raise UserError("the batch is empty: give `shard` one of the usual size")

    def on_devices(devices: Sequence[jax.Device] | None, real_batch: Tree = None) -> Sharded:
        sharded = options.sharded(example, devices, real_batch)
        sharded._on_devices = on_devices
        sharded._problem_on = partial(options.problem, example)
        sharded._takes_all_devices = options.takes_all_devices
        return sharded

    prepare_own_loop()
    return on_devices(None, batch if timed else None)


def options_of(**stated: Tree) -> Options:
    """Returns the `stated` options of `shard`, with its defaults for all others."""
    defaults = inspect.signature(shard).parameters
    return Options(
        **{field.name: defaults[field.name].default for field in fields(Options)} | stated
    )


def _as_shape(leaf: Tree) -> Tree:
    return shapes_of(leaf) if isinstance(leaf, ARRAYS) else leaf


def _key_for(loss: Callable[..., Tree]) -> tuple[jax.ShapeDtypeStruct, ...]:
    """Returns the shape of a key if the loss needs exactly one further argument."""
    required = [
        argument.name
        for argument in inspect.signature(loss).parameters.values()
        if argument.default is argument.empty and argument.kind <= argument.POSITIONAL_OR_KEYWORD
    ]
    further = required[2:]
    if len(further) == 1 and re.search(KEY_NAMES, further[0], re.IGNORECASE):
        return (jax.eval_shape(lambda: jax.random.key(0)),)
    if further:
        names = ", ".join(further)
        raise UserError(f"the loss also needs {names}: give `shard` examples after the batch")
    return ()
