"""The interface of all models: their inputs, dropout, penalties and statistics.

A collector carries penalties and statistics from a layer to the training step, past the user's
model.

Packed sequences hold several documents, each of which a model reads as if it stood alone. A batch
of such sequences has `documents` [batch, sequence] beside `inputs`: the number of each token's
document. The tokens of a document follow each other.
"""

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Annotated, Any, ClassVar, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx
from jax.extend.core import get_opaque_trace_state

from research.base.configuration import Range
from research.base.scoped import Scoped
from research.base.signatures import signature_of
from research.errors import UserError
from research.models.specification import Specification

DropoutRate = Annotated[float, Range("0 or more, and below 1", lambda x: 0 <= x < 1)]

LAYERS = "blocks"
"""Name of the parameters that are stacked over the layers of a model."""


class Extras(NamedTuple):
    """Results of a forward pass besides the logits, as sums over the examples of the batch.

    Sums can be added over microbatches and devices. A step reports each of them divided by the
    number of targets.
    """

    penalties: dict[str, jax.Array]  # [] float32 each, nats: added to the losses
    statistics: dict[str, jax.Array]  # float32: only reported


class Model(nnx.Module):
    """A module from inputs [batch, ...] to float32 logits [batch, ..., classes].

    `train` is true in training. `keys` [batch] then determine the dropout of each example, so that
    it does not depend on the batch or the device.
    """

    splits: ClassVar[tuple[str, ...]] = ("batch",)
    """Logical axes of the activations that a mesh can split."""

    takes_rewrites: ClassVar[bool] = False
    """Whether its attention, experts and LM head get kernels as those of a plain module do."""

    takes_narrow_weights: ClassVar[bool] = False
    """Whether ZeRO may hand over a parameter in bfloat16, if each use converts it to that dtype."""

    def __call__(
        self, inputs: jax.Array, *, train: bool = False, keys: jax.Array | None = None
    ) -> jax.Array:
        raise NotImplementedError

    def forward(
        self, inputs: jax.Array, *, train: bool = False, keys: jax.Array | None = None
    ) -> tuple[jax.Array, Extras]:
        """Returns the logits, with penalties and statistics if the model has any."""
        return self(inputs, train=train, keys=keys), Extras({}, {})

    def arrange(self, targets: jax.Array) -> jax.Array:
        """Returns `targets` [batch, ...] in the order of the logits of `forward`.

        The order differs from that of the inputs only if a mesh splits examples.
        """
        return targets

    def logits_on_device(self) -> int | None:
        """Returns its own setting in the place of --compute.max-logits, if it has one."""
        return None

    def check_mesh(self, specification: Specification) -> None:
        """Raises UserError if the current mesh cannot split examples of this `specification`."""


class Rows(NamedTuple):
    """Keys and padding of the rows of the current batch."""

    keys: jax.Array | None  # [batch]
    present: jax.Array | None  # [batch] bool: false for padding (None: there is none)
    rngs: nnx.Rngs | None = None  # the argument `rngs` of the model
    streams: tuple[str, ...] = ()  # the random streams of Linen modules


class Call(NamedTuple):
    """The values that a step shares with the layers of a model, outside of their arguments."""

    step: jax.Array | None = None  # []
    rows: Rows = Rows(None, None)
    dropout_rate: jax.Array | None = None  # [] in the place of the model's rate
    collector: "Collector | None" = None
    axis_names: set[str] | None = None  # receives those that the model's constraints use


CALL = Scoped(Call())


def override_dropout(rate: jax.Array | None) -> AbstractContextManager[Any]:
    """Makes dropout that is traced in this context use `rate` [] (None: the rate of the model).

    With a traced `rate`, one program can train several models with different rates.
    """
    return CALL.changed(dropout_rate=rate)


def uses_dropout(rate: float) -> bool:
    """Returns whether a model with this `rate` has any dropout."""
    return rate > 0 or CALL.now.dropout_rate is not None


def dropout(x: jax.Array, rate: float, keys: jax.Array | None, layer: int | jax.Array) -> jax.Array:
    """Applies dropout (Srivastava et al. 2014) to `x` [batch, ...].

    There is one key per example, `keys` [batch], or per token, `keys` [batch, sequence]. `layer`
    gives each dropout layer of a model its own random numbers. Without keys, `x` is unchanged.
    """
    if keys is None or not uses_dropout(rate):
        return x
    traced_rate = CALL.now.dropout_rate
    keep = 1 - (rate if traced_rate is None else traced_rate)

    def sample(key: jax.Array) -> jax.Array:
        return jax.random.bernoulli(jax.random.fold_in(key, layer), keep, x.shape[keys.ndim :])

    for _ in range(keys.ndim):
        sample = jax.vmap(sample)
    return jax.numpy.where(sample(keys), x / keep, 0).astype(x.dtype)


class Collector:
    """The sum of the extras that layers have reported."""

    def __init__(self) -> None:
        self.extras = Extras({}, {})
        self.trace = get_opaque_trace_state()


@contextmanager
def collect_extras() -> Iterator[Collector]:
    """Adds up the auxiliary losses and statistics that layers report in this context.

    A run does so itself. In your own loop, add the penalties to your loss.

    Returns:
        A context manager. Its collector has the sums in `extras.penalties` and `extras.statistics`.

    Example:
        >>> import jax.numpy as jnp
        >>> from flax import nnx
        >>> from research.layers import MixtureOfExperts, collect_extras
        >>> mixture = MixtureOfExperts(8, hidden=16, experts=4, rngs=nnx.Rngs(0))
        >>> with collect_extras() as collector:
        ...     outputs = mixture(jnp.ones((2, 4, 8)))
        >>> "balance_loss" in collector.extras.penalties
        True
    """
    with CALL.changed(collector=(collector := Collector())):
        yield collector


def report(extras: Extras) -> None:
    """Adds `extras` to those of the forward pass. Outside of `collect_extras`, nobody reads them.

    Raises UserError inside a transformation that the values cannot leave.
    """
    collector = CALL.now.collector
    if collector is None or not jax.tree.leaves(extras):
        return
    if collector.trace != get_opaque_trace_state():
        raise UserError(
            f"a layer reports {', '.join(extras.penalties | extras.statistics)} from inside a "
            "scan, vmap, remat or jit of the model: call it directly, or in "
            "research.layers.Blocks, which has the option `remat`"
        )
    collector.extras = add_extras(collector.extras, extras)


def add_extras(first: Extras, second: Extras) -> Extras:
    """Returns the sums by name. A name may be missing on one side."""
    return Extras(
        *(
            a | {name: a.get(name, 0.0) + value for name, value in b.items()}
            for a, b in zip(first, second, strict=True)
        )
    )


class PackedTokens(NamedTuple):
    """Tokens and the numbers of their documents, int32 [batch, sequence] each."""

    tokens: jax.Array
    documents: jax.Array


def inputs_of(module: Any, batch: Mapping[str, Any]) -> Any:
    """Returns the inputs of `module` for a `batch`, with the documents if it can use them.

    A module asks for them with a parameter `documents` of `__call__`. One that sets
    `reads_packed_tokens` gets them as `PackedTokens`, which also pass through a pipeline.
    """
    if "documents" not in batch:
        return batch["inputs"]
    if getattr(module, "reads_packed_tokens", False):
        return PackedTokens(batch["inputs"], batch["documents"])
    names = list(signature_of(module.__call__).parameters)
    if "documents" in names:
        return {names[0]: batch["inputs"], "documents": batch["documents"]}
    return batch["inputs"]


def unpack(
    inputs: jax.Array | PackedTokens, separator: int | None
) -> tuple[jax.Array, jax.Array | None]:
    """Returns the tokens and their documents (None: each sequence is one document).

    Plain tokens are divided at the `separator`, which belongs to the document after it.
    """
    if isinstance(inputs, PackedTokens):
        return inputs
    return inputs, None if separator is None else jnp.cumsum(inputs == separator, axis=1)


def positions_in(documents: jax.Array) -> jax.Array:
    """Returns the position of each token in its document, [batch, sequence]."""
    order = jnp.arange(documents.shape[1])
    starts = jnp.where(documents != jnp.roll(documents, 1, axis=1), order, 0)
    return order - jax.lax.cummax(starts, axis=1)


def num_rows(batch: Mapping[str, Any]) -> int:
    """Returns the number of examples of a batch, including padding."""
    return len(jax.tree.leaves(batch)[0])
