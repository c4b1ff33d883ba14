"""`research.shard`: any loss of JAX on any mesh, for a training loop of the user's own."""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields
from functools import partial
from typing import Literal

import jax
from jax.sharding import Mesh

from research.base import Tree
from research.base.signatures import signature_of
from research.errors import UserError
from research.parallel.library.choice.choosing import Optimizer
from research.parallel.library.losses.trees import ARRAYS, shapes_of
from research.parallel.library.losses.user_loss import KEY_NAMES
from research.parallel.library.options import ANY_ZERO, Example, Options
from research.parallel.library.sharded import Sharded
from research.parallel.pipelines.orders import Order
from research.parallel.rewrites.logits import MAX_LOGITS
from research.parallel.rewrites.offload import Offload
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
    max_logits: int | None = MAX_LOGITS,
    bfloat16_attention: bool = False,
    deterministic: bool = False,
    schedule: str | Order = "1f1b",
    rounds: int = 2,
    recompute: bool = False,
    skip_idle: bool | None = None,
    independent_examples: bool | None = None,
    memory_gb: float | None = None,
    offload: Offload | Literal[False] | None = None,
    optimizer: Optimizer | None = None,
    network: float | None = None,
    timed: bool = False,
) -> Sharded:
    """Shards a loss function over a mesh of devices, for use in your own training loop.

    This is the explicit form of `research.jit`. You give it the loss and an example of its
    arguments, and so you know the mesh and all shardings before the first step. The loss and its
    gradients are those of one device, up to rounding. `research.jit` takes the same options, except
    for `has_aux`.

    Args:
        loss: a pure function `loss(parameters, batch, *others)` that returns a scalar.
        parameters: the model's parameters, as any pytree of arrays or of their shapes. Its
            floating-point arrays get gradients.
        batch: an example of the global batch, as any pytree of arrays or shapes [examples, ...].
            Later batches may have another number of examples.
        *others: an example of each further argument of the loss, such as mutable state or frozen
            weights. Frozen weights are sharded like the parameters. If the only further argument is
            a random key, you can leave it out.
        mesh: the number of devices along each mesh axis, as in `{"fsdp": 4, "tensor": 2}`. The axes
            are `data`, `fsdp`, `tensor`, `context`, `expert` and `stage`, and `replica` for the
            copies of a model. One size may be -1, which takes all remaining devices. You can also
            pass a `jax.sharding.Mesh` with these names. By default, Reigen chooses the mesh, and
            also `zero`, `microbatches` and `remat` unless you state them.
        has_aux: whether the loss returns a pair `(loss, aux)`, as in `jax.value_and_grad`. Use it
            to return metrics, or mutable state such as BatchNorm statistics.
        rules: how to shard particular weights. Each entry maps the end of a parameter's path to a
            mesh axis for each dimension, as in `{"up.kernel": (None, "tensor")}`. Rules override
            Flax's annotations. Reigen derives the rules for `tensor` and `expert` itself, unless
            one of your rules or annotations names that axis.
        zero: the ZeRO stage of the axis `fsdp`. Stage 1 shards the optimizer state, stage 2 also
            the gradients, and stage 3 also the parameters. With a stated mesh, the default is 3.
        shard_over_context: whether the axis `context` also shards the weights, the gradients and
            the optimizer state, as `fsdp` does. By default, it shards only the tokens.
        microbatches: the number of parts into which gradient accumulation splits each batch. With a
            stated mesh, the default is 1, or in a pipeline twice the number of stages.
        blocks: the path of the repeated blocks that a pipeline divides between its stages, such as
            `encoder.layers` or `layers[1:]`. `*` cuts the traced program into unequal pieces
            instead. By default, Reigen takes the list of blocks that balances the stages best,
            unless pieces balance them far better.
        remat: the activation checkpointing policy. From the least memory to the most, these are
            `full` (or True), `attention_output`, `narrow_dots`, `deep_dots` and `dots`, whose
            leaner variant is `dots_without_batch`. With any policy, repeated blocks run in a scan,
            and `none` gives you that scan without recomputation. `full:12,dots` gives the first 12
            blocks `full`, and the others `dots`.
        dtype: the dtype of matmuls and convolutions, for mixed precision: `bfloat16` or `float8`.
            The parameters keep their own dtype. By default, the model computes as you wrote it.
        kernels: whether Reigen may use its kernels for attention, for the experts of an MoE, and
            for a large LM head.
        max_logits: the largest number of logits that a device holds at once. If a batch has more,
            the LM head and its loss run for one chunk of tokens at a time. None switches that off.
        bfloat16_attention: whether to round float32 attention to bfloat16 on GPUs and TPUs, so that
            it can use flash attention. The scores and the softmax stay in float32.
        deterministic: whether GPUs use only deterministic operations, so that a repeated step gives
            the same bits. It can be slower, and needs `research.jit` or `Sharded.jit`.
        schedule: the pipeline schedule: `gpipe`, `1f1b`, `interleaved`, `zb-h1` or `zb-v`, or your
            own function that yields the actions of a stage.
        rounds: the number of chunks of layers on each pipeline stage, for `interleaved`.
        recompute: whether each pipeline stage saves only its input, and recomputes its activations
            in the backward pass.
        skip_idle: whether idle pipeline stages skip their work instead of running on dummy data. By
            default, they do on CPUs, and with schedules that need it.
        independent_examples: whether you accept that each microbatch runs through the network by
            itself. If a layer may mix the examples of a batch, as BatchNorm does, microbatches
            change its result. Unless you state True, such a network gets neither microbatches nor a
            pipeline. False is the same as None. A loss that compares the network's outputs, such as
            a contrastive loss, always sees the whole batch.
        memory_gb: a memory budget for each device in GB, as an alternative to `remat`. Under
            `research.jit` and `Sharded.jit`, the step gets the policy with the least recomputation
            that fits. Under any other `jit`, it gets `full`. Without a `mesh`, the chosen plan has
            to fit this budget instead of the devices' free memory.
        offload: the arrays that stay in the host's pinned memory, from which a step fetches them
            in pieces: `optimizer` for the optimizer state, or `all` for the weights and the saved
            activations too. By default, a chosen plan offloads only if no other one fits the
            devices, and False forbids that. It needs `research.jit` or `Sharded.jit`.
        optimizer: your Optax optimizer, so that a chosen plan leaves room for its state. By
            default, `shard` assumes Adam, and `research.jit` looks at the step's arguments.
        network: the bandwidth between hosts for which Reigen chooses the plan, in Gbit/s for each
            GPU. By default, it assumes a cluster's usual network, such as 400 for an H100.
        timed: whether to choose the plan by timing the best few candidates on your devices, instead
            of by estimates alone. The result is stored in the cache folder, so later starts get the
            same plan without timing again.

    Returns:
        A `Sharded`. Its `value_and_grad` replaces JAX's in your step, and its `jit` compiles that
        step. Its `init` and `place` put your parameters on the mesh.

    Raises:
        UserError: if the loss does not return a scalar, or if the mesh does not suit the model.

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
    given = locals()
    options = Options(**{field.name: given[field.name] for field in fields(Options)})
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
    defaults = signature_of(shard).parameters
    return Options(
        **{field.name: defaults[field.name].default for field in fields(Options)} | stated
    )


def _as_shape(leaf: Tree) -> Tree:
    return shapes_of(leaf) if isinstance(leaf, ARRAYS) else leaf


def _key_for(loss: Callable[..., Tree]) -> tuple[jax.ShapeDtypeStruct, ...]:
    """Returns the shape of a key if the loss needs exactly one further argument."""
    required = [
        argument.name
        for argument in signature_of(loss).parameters.values()
        if argument.default is argument.empty and argument.kind <= argument.POSITIONAL_OR_KEYWORD
    ]
    further = required[2:]
    if len(further) == 1 and re.search(KEY_NAMES, further[0], re.IGNORECASE):
        return (jax.eval_shape(lambda: jax.random.key(0)),)
    if further:
        names = ", ".join(further)
        raise UserError(f"the loss also needs {names}: give `shard` examples after the batch")
    return ()
