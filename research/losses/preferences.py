"""Direct preference optimization (DPO): a language model learns from pairs of answers.

Rafailov et al. 2023, *Direct Preference Optimization: Your Language Model is Secretly a Reward
Model*, arXiv:2305.18290, eq. 7. For a prompt x with the chosen answer y_w and the rejected one y_l:

    r(y) = β·(log π(y|x) - log π_ref(y|x))        the sum over the answer's tokens
    ℓ = -log σ(r(y_w) - r(y_l))

The reference π_ref is the model without its LoRA adapter, so it takes no memory. A pair is one
example. As in TRL, both models run without dropout.
"""

from dataclasses import dataclass

import jax
import jax.numpy as jnp
from flax import nnx

from research.base.configuration import PositiveFloat
from research.errors import UserError
from research.losses.cross_entropy import CrossEntropy
from research.losses.loss import Batch, Loss
from research.losses.objective import Context
from research.models.frozen import is_frozen
from research.models.specification import Specification
from research.models.wrapping.any_module import arrange, forward
from research.models.wrapping.lora import ADAPTER_MATRICES, without_adapter

REJECTED = "rejected_inputs", "rejected_targets"
"""The arrays of a pair's rejected answer. The chosen one has the `inputs` and the `targets`."""


@dataclass(frozen=True)
class DPO(Loss):
    """Direct preference optimization, for --data preferences and a model with --adapter lora."""

    beta: PositiveFloat = 0.1
    """β: a larger value keeps the model closer to its reference."""

    def check(self, module: nnx.Module, specification: Specification) -> None:
        """Raises UserError unless the data are pairs, and the model is its own reference."""
        if not has_pairs(specification):
            raise UserError("--loss dpo needs pairs of answers: use --data preferences")
        trained = nnx.to_flat_state(nnx.state(module, nnx.All(nnx.Param, nnx.Not(is_frozen))))
        if others := [path for path, _ in trained if path[-1] not in ADAPTER_MATRICES]:
            raise UserError(
                "the reference of DPO is the model without its adapter, but this run would also "
                f"change {'.'.join(map(str, others[0]))}: use --adapter lora, without "
                "--adapter.trained"
            )

    def dpo(
        self, model: nnx.Module, batch: Batch, context: Context
    ) -> tuple[jax.Array, int, dict[str, jax.Array]]:
        """Is the objective. It calls two models, so it needs more than the outputs of one."""
        # The answers of a pair are neighbors, so that they stay on one device.
        inputs, targets = (
            jnp.stack([batch[name], batch[other]], axis=1).reshape(-1, batch[name].shape[1])
            for name, other in zip(("inputs", "targets"), REJECTED, strict=True)
        )
        policy = _log_likelihoods(model, inputs, targets)
        reference = jax.lax.stop_gradient(_log_likelihoods(without_adapter(model), inputs, targets))
        rewards = self.beta * (policy - reference).reshape(-1, 2)  # [pairs, 2]
        chosen = rewards[:, 0]
        margins = chosen - rewards[:, 1]

        metrics = {
            "accuracy": jnp.sum(margins > 0),
            "reward": jnp.sum(chosen),
            "reward_margin": jnp.sum(margins),
        }
        return -jnp.sum(jax.nn.log_sigmoid(margins)), len(margins), metrics


def has_pairs(specification: Specification) -> bool:
    """Returns whether each example is a chosen and a rejected answer."""
    return REJECTED[0] in (specification.example or ())


def _log_likelihoods(model: nnx.Module, inputs: jax.Array, targets: jax.Array) -> jax.Array:
    """Returns log π(y|x) of each row, [rows]. The targets of prompts and of padding are -1."""
    logits, _ = forward(model, inputs, train=False)
    return (
        -CrossEntropy(ignore=-1).totals_of_each(logits, {"targets": arrange(model, targets)}).loss
    )
