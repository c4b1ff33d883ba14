"""The two recipes: llm.c's GPT-2 124M with AdamW, and modded-nanogpt's model with tuned Muon.

This Muon is not that of `--optimizer muon`. For a matrix W [inputs, outputs] in a block:

    M ← μ·M + (1-μ)·∇W
    W ← (1 - η·λ)·W - η·√max(1, outputs / inputs)·orthogonal(μ·M + (1-μ)·∇W)

orthogonal takes 12 steps from X = M / ‖M‖, in bfloat16:   X ← 2·X - 1.5·(XXᵀ)X + 0.5·(XXᵀ)²X

Checked against `train_gpt2.py` of karpathy/llm.c at f1e2ace (run), and `train_gpt_simple.py` of
KellerJordan/modded-nanogpt at f411b3d (run). README.md has the departures.
"""

from collections import defaultdict
from dataclasses import dataclass, replace
from typing import Any, Literal

import jax
import jax.numpy as jnp
import optax
from fineweb_shards import FineWeb
from modded_gpt import ModdedGPT

from research import AdamW, Experiment, RunConfig, TransformerConfig, Tree
from research.base.configuration import Decay, InnerShare, NonNegativeFloat, PositiveFloat
from research.layers import constrain
from research.optimizers import ScheduledOptimizer, groups_by_name

GROUPS = {"embedding": "embedding", "head/kernel": "head", "*/kernel": "blocks", "*": "vectors"}


@dataclass(frozen=True)
class LlmcAdamW(AdamW):
    """AdamW whose warm-up reaches the peak in its last step, one step before ours."""

    def learning_rate_schedule(self, steps: int) -> optax.Schedule:
        usual = super().learning_rate_schedule(steps)
        peak, warmup = self.learning_rate, max(self.warmup_steps, 1)
        return lambda step: jnp.where(step < warmup, peak * (step + 1) / warmup, usual(step))


@dataclass(frozen=True)
class TunedMuon(ScheduledOptimizer):
    """Muon for the matrices of the blocks, and AdamW for all other parameters.

    `learning_rate` is that of the blocks, and the other rates follow its schedule. To replace only
    Muon, override `direction`.
    """

    learning_rate: PositiveFloat = 0.025
    """Peak learning rate of the blocks' matrices."""
    schedule: Literal["constant", "cosine", "linear", "wsd", "steps"] = "wsd"
    """Schedule of all rates. wsd keeps the peak, and then decreases linearly."""
    decay_share: InnerShare = 0.7
    """Share of the steps in which wsd decreases the rates."""
    clip: PositiveFloat | None = None
    """Largest global norm of the gradients (None: no clipping)."""
    momentum: Decay = 0.95
    """μ: decay of Muon's momentum."""
    weight_decay: NonNegativeFloat = 0.05
    """λ: weight decay of the blocks' matrices."""
    embedding_rate: NonNegativeFloat = 0.7
    """Peak learning rate of the embedding."""
    head_rate: NonNegativeFloat = 0.004
    """Peak learning rate of the head's matrix."""
    vector_rate: NonNegativeFloat = 0.015
    """Peak learning rate of biases and scales."""
    dtype: Literal["float32", "bfloat16"] = "bfloat16"
    """Type in which matrices are orthogonalized."""
    summed_tokens: PositiveFloat = 2.0**19
    """Factor of the gradients. The source's ε are for the sum over a batch, and not the mean."""

    def direction(self) -> optax.GradientTransformation:
        """Returns the rule for the blocks' matrices, before weight decay and learning rate."""

        def of_matrices(traces: Tree, _: Tree) -> Tree:
            averages = jax.tree.map(lambda m: ((1 - self.momentum) * m).astype(self.dtype), traces)
            return jax.tree.map(scaled, all_orthogonal(averages), traces)

        def scaled(direction: jax.Array, trace: jax.Array) -> jax.Array:
            inputs, outputs = trace.shape
            return (max(1, outputs / inputs) ** 0.5 * direction).astype(trace.dtype)

        return optax.chain(optax.trace(self.momentum, nesterov=True), optax.stateless(of_matrices))

    def transformation(self, rate: optax.Schedule) -> optax.GradientTransformation:
        def adamw(peak: float) -> optax.GradientTransformation:
            factor = peak / self.learning_rate
            return optax.adamw(lambda n: factor * rate(n), 0.8, 0.95, 1e-10, weight_decay=0.001)

        decay = optax.add_decayed_weights(self.weight_decay)
        rules: dict[Any, optax.GradientTransformation] = {
            "blocks": optax.chain(self.direction(), decay, optax.scale_by_learning_rate(rate)),
            "embedding": adamw(self.embedding_rate),
            "head": adamw(self.head_rate),
            "vectors": adamw(self.vector_rate),
        }
        by_group = optax.partition(rules, groups_by_name(GROUPS))
        return optax.chain(optax.scale(self.summed_tokens), by_group)


def all_orthogonal(tree: Tree) -> Tree:
    """Returns `orthogonal` of each matrix in a `tree`. The devices divide this work."""
    matrices, structure = jax.tree.flatten(tree)
    by_shape = defaultdict(list)
    for index, matrix in enumerate(matrices):
        by_shape[tuple(sorted(matrix.shape))].append(index)
    results = {}
    for shape, indices in by_shape.items():
        stack = jnp.stack([in_shape(matrices[index], shape) for index in indices])
        # Each device of the data-parallel axes gets some whole matrices, and then all the results.
        stack = constrain(stack, "batch", None, None)
        stack = constrain(jax.vmap(orthogonal)(stack), "batch", None, None)
        stack = constrain(stack, None, None, None)
        for index, result in zip(indices, stack, strict=True):
            results[index] = in_shape(result, matrices[index].shape)
    return structure.unflatten([results[index] for index in range(len(matrices))])


def in_shape(matrix: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    """Returns the `matrix` or its transpose, whichever has this `shape`."""
    return matrix if matrix.shape == shape else matrix.T


def orthogonal(matrix: jax.Array) -> jax.Array:
    """Returns `matrix` with singular values near 1, in its own type."""
    if matrix.shape[0] > matrix.shape[1]:  # the matmuls are smaller this way
        return orthogonal(matrix.T).T
    x = matrix / (jnp.linalg.norm(matrix.astype(jnp.float32)) + 1e-7).astype(matrix.dtype)
    for _ in range(12):
        gram = x @ x.T
        x = 2 * x + (0.5 * gram @ gram - 1.5 * gram) @ x
    return x


RUN = RunConfig(log_every=25, checkpoint_every=1000, keep_best=None, sample_tokens=0)

RECIPES = {
    "muon": Experiment(
        model=ModdedGPT(),
        data=FineWeb(vocabulary=50_304),
        optimizer=TunedMuon(),
        run=replace(RUN, steps=3250, evaluate_every=125),
    ),
    "llmc": Experiment(
        model=TransformerConfig(
            layers=12,
            width=768,
            heads=12,
            bias=True,
            max_context=1024,
            vocabulary_size=50_257,
            dtype="bfloat16",
            unroll=12,
        ),
        data=FineWeb(),
        optimizer=LlmcAdamW(learning_rate=6e-4, warmup_steps=700, beta2=0.95, weight_decay=0.1),
        run=replace(RUN, steps=18_865, evaluate_every=250),
    ),
}

# --quick: the same models, optimizers and schedules at a size for a CPU, on the bytes of a text.
QUICK = "-quick"
QUICK_DATA = FineWeb(
    batch=16,
    context=128,
    vocabulary=256,
    validation_tokens=2**15,
    shard_tokens=2**20,
    download=False,
    tokenizer="byte",
)
QUICK_SIZE = {"model.layers": 2, "model.width": 128, "model.dtype": "float32"}
QUICK_SIZE |= {"run.steps": 250, "run.evaluate_every": 125}
QUICK_CHANGES = {
    "muon": {
        "model.head_dim": 32,
        "optimizer.dtype": "float32",
        "optimizer.summed_tokens": float(QUICK_DATA.batch * QUICK_DATA.context),
    },
    "llmc": {
        "model.heads": 4,
        "model.max_context": QUICK_DATA.context,
        "model.vocabulary_size": QUICK_DATA.vocabulary,
        "model.unroll": 2,
        "optimizer.learning_rate": 3e-3,  # five times the rate, for a sixth of the width
        "optimizer.warmup_steps": 10,  # the same share of the steps
    },
}
RECIPES |= {
    name + QUICK: replace(RECIPES[name], data=QUICK_DATA).replace(QUICK_SIZE | changes)
    for name, changes in QUICK_CHANGES.items()
}
