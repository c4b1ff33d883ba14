"""One call for each kernel of attention, on any mesh: cuDNN's, splash, or the blockwise one."""

from collections.abc import Callable
from dataclasses import dataclass

import jax

from research.base import Tree
from research.parallel.kernels.attention_choice import NAMES, KernelName
from research.parallel.kernels.attention_division import Division, attend_divided
from research.parallel.kernels.attention_inputs import Form, Gathered, Operands, Terms
from research.parallel.kernels.blockwise_attention import blockwise_attention, splash_attention_with
from research.parallel.kernels.cudnn_attention import cudnn_attention_with
from research.parallel.kernels.sharded_attention import attend_locally


@dataclass(frozen=True)
class Kernel:
    """A kernel with its settings. Its arrays are [batch, tokens, heads, features], and the values
    may have another width than the keys."""

    library: KernelName
    form: Form
    division: Division | None = None
    """How the devices along `context` divide it (None: there is only one)."""

    def __call__(self, operands: Operands, terms: Terms) -> jax.Array:
        if self.division is not None:
            return attend_divided(self.division, self._on_device, operands, terms)
        if self.library == "blocks":
            return self._on_device(operands, terms, None)

        def attend(*arrays: Tree) -> jax.Array:
            query, key, value, *terms = arrays
            return self._on_device(Operands(query, key, value), Terms(*terms), None)

        # XLA cannot partition a fused kernel.
        of_heads = terms.bias, terms.sinks
        return attend_locally(attend, *operands, terms.mask, terms.documents, of_heads=of_heads)

    def _on_device(self, operands: Operands, terms: Terms, gathered: Gathered | None) -> jax.Array:
        kernels: dict[str, Callable[..., jax.Array]] = {
            "blocks": blockwise_attention,
            "cudnn": cudnn_attention_with,
            "splash": splash_attention_with,
        }
        return kernels[self.library](self.form, operands, terms, gathered)

    def describe(self) -> str:
        """Returns the words that follow "attention" in a note."""
        _, band, cap = self.form
        parts = [f"runs in {NAMES.get(self.library, self.library)}"]
        if band.is_causal:
            parts.append("causal")
        if band.window:
            parts.append(f"in a window of {band.window}")
        if cap is not None:
            parts.append(f"with a soft cap of {cap:g}")
        if self.division is not None:
            parts.append(self.division.describe())
        return ", ".join(parts)
