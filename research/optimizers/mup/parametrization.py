"""μP: factors for the initialization and the updates of each weight of a larger model.

Yang et al. 2022, *Tensor Programs V: Tuning Large Neural Networks via Zero-Shot Hyperparameter
Transfer*, arXiv:2203.03466. Depth: Dey et al. 2025, *Don't be lazy: CompleteP enables
compute-efficient deep transformers*, arXiv:2505.01618, with α = 1.

A weight has i times the inputs and o times the outputs that it has in the base model, and its stack
has l times the layers. A vector or an embedding has i = 1. The papers multiply some results by a
constant a, such as 1/l for a residual branch. Here a weight absorbs it, so the model stays plain.

    initial RMS = base model's RMS · a/√i        or a/i for an output layer
    u = a/i                                      factor of the update
    g = a·o·l                                    factor of the gradient
    ΔW = u · optimizer(g·∇W, W/u)

The optimizer sees gradients whose entries are as large as in the base model. So one rule covers all
optimizers that treat each entry alone. Adam gets the rate η·u and ε/g, and SGD the rate η·u·g.
Weight decay removes the same share of a weight in a step as in the base model.

An update of Muon is orthogonal, and needs a spectral norm that grows by a·√(o/i) (Yang, Simon and
Bernstein 2023, arXiv:2310.17813). Its u is that, divided by the growth of Muon's own factor.

Checked against the authors' code: microsoft/mup, and the branch `completep` of
EleutherAI/nanoGPT-mup (run, from equal weights; the initialization was read). Departures:

- `mup` leaves ε as it is. CompleteP divides it by the width and the depth for all weights. Here,
  the depth counts only inside the blocks, because the other gradients do not shrink with it.
- Both clip the plain norm of the gradient. Here, each weight keeps its share of the base model's
  norm, so a bound means the same at every width.
- They scale attention by 1/d, and we by √(base d)/d, which leaves the base model as it is.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Literal

import jax
import jax.numpy as jnp
import optax

from research.base import Tree
from research.errors import UserError
from research.optimizers.groups import name_of
from research.optimizers.mup.dependencies import orthogonalized_weights
from research.parallel.layer_stacks.paths import Path
from research.parallel.weight_rules.optimizer_sharding import lists_in_use

Role = Literal["input", "hidden", "output", "fixed"]
"""What grows in a weight: its outputs, both sides, its inputs, or nothing."""

MuonScale = Literal["rms", "shape"]
"""Muon's own factor. rms: √max(inputs, outputs), as in `research.Muon`. shape: √max(1, outputs /
inputs), as in the authors' code and in `optax.contrib.muon`."""


@dataclass(frozen=True)
class Scaling:
    """How one weight has grown from the base model, and the factors that follow."""

    role: Role
    inputs: float = 1.0
    """i: growth of its inputs."""
    outputs: float = 1.0
    """o: growth of its outputs."""
    layers: float = 1.0
    """l: growth of the number of layers in its stack."""
    multiplier: float = 1.0
    """a: the constant that it absorbs."""
    base_rms: float | None = None
    """Root mean square of its initial entries in the base model (None: it is not rescaled)."""
    base_aspect: float = 1.0
    """Outputs / inputs of its matrix in the base model."""

    @property
    def initial_rms(self) -> float | None:
        """Root mean square of its initial entries (None: as the model initializes it)."""
        if self.base_rms is None:
            return None
        shrinkage = self.inputs if self.role == "output" else math.sqrt(self.inputs)
        return self.base_rms * self.multiplier / shrinkage

    @property
    def is_kept(self) -> bool:
        """Whether only its updates are scaled, because the user has brought its values."""
        return self.base_rms is None and self != Scaling("fixed")

    @property
    def update(self) -> float:
        """u: factor of Adam's learning rate."""
        return self.multiplier / self.inputs

    @property
    def gradient(self) -> float:
        """g: factor that gives the entries of its gradient the size of the base model's."""
        return self.multiplier * self.outputs * self.layers

    @property
    def sgd_rate(self) -> float:
        """Factor of SGD's learning rate."""
        return self.update * self.gradient

    @property
    def norm(self) -> float:
        """Factor that gives its gradient the norm of the base model's."""
        return self.gradient / math.sqrt(self.inputs * self.outputs * self.layers)

    def muon_update(self, scale: MuonScale) -> float:
        """Returns the factor of Muon's learning rate."""
        aspect = self.base_aspect * self.outputs / self.inputs
        own_growth = math.sqrt(max(1, aspect) / max(1, self.base_aspect))
        if scale == "rms":  # max(inputs, outputs) = inputs · max(1, aspect)
            own_growth *= math.sqrt(self.inputs)
        return self.multiplier * math.sqrt(self.outputs / self.inputs) / own_growth


@dataclass(frozen=True, repr=False)
class Parametrization:
    """μP for one model, from `derive_mup`. `print` shows the role and the factors of each weight.

    Example:
        >>> import jax.numpy as jnp
        >>> from research.optimizers import derive_mup
        >>> def loss(weights, x):
        ...     return (jnp.tanh(x @ weights["up"]) @ weights["down"]).mean()
        >>> def init(width):
        ...     return {"up": jnp.ones((3, width)), "down": jnp.ones((width, 2))}
        >>> derive_mup(loss, init(32), jnp.ones((5, 3)), base_weights=init(8))
        weight  role    inputs  outputs  layers  multiplier  initial RMS  Adam's rate  SGD's rate
        down    output  4       1        1       1           0.25         0.25         0.25
        up      input   1       4        1       1           1            1            4
    """

    weights: Mapping[str, Scaling]
    """The scaling of each weight, by its name."""

    @property
    def is_base(self) -> bool:
        """Whether the model is the base model, for which μP changes nothing."""
        return all(scaling == Scaling("fixed") for scaling in self.weights.values())

    def initial_factors(self, weights: Tree) -> Tree:
        """Returns a factor for each of the `weights`, which the model has just initialized.

        It measures their size, so it does not matter whether an initializer knows the fan-in.
        """

        def factor(path: Path, weight: jax.Array) -> jax.Array | float:
            wanted = self._scaling(path).initial_rms
            if wanted is None:
                return 1.0
            rms = root_mean_square(weight)
            return jnp.where(rms > 0, wanted / rms, 1.0)

        return jax.tree.map_with_path(factor, weights)

    def initialize(self, weights: Tree) -> Tree:
        """Returns newly initialized `weights`, multiplied by their `initial_factors`."""
        return jax.tree.map(_times, weights, self.initial_factors(weights))

    def optimizer(
        self,
        optimizer: optax.GradientTransformation,
        clip: float | None = None,
        muon: MuonScale | None = None,
    ) -> optax.GradientTransformation:
        """Returns `optimizer` for this model. Give it the settings of the base model.

        Args:
            optimizer: one of optax that treats each entry alone, such as AdamW or SGD, or Muon.
            clip: largest global norm of the base model's gradient (None: no clipping).
            muon: for Muon, its own factor: `shape` for the default of `optax.contrib.muon`, and
                `rms` with its `consistent_rms`.

        Raises:
            UserError: from `init`, if μP has no rule for the optimizer.
        """
        scaled = self._wrapped(optimizer, lambda scaling: scaling.gradient, muon)
        if clip is None:
            return scaled
        return optax.chain(self.clipping(optax.clip_by_global_norm(clip)), scaled)

    def outer_optimizer(
        self, optimizer: optax.GradientTransformation
    ) -> optax.GradientTransformation:
        """Returns `optimizer` for a server, whose gradients are differences of weights. The inner
        optimizer has scaled those already, so SGD stays as it is."""
        return self._wrapped(optimizer, lambda scaling: 1 / scaling.update, muon=None)

    def clipping(
        self, clip: optax.GradientTransformation, is_outer: bool = False
    ) -> optax.GradientTransformation:
        """Returns `clip`, which sees gradients with the norms that they have in the base model.
        If it `is_outer`, they are differences of weights."""
        if self.is_base:
            return clip

        def factor(scaling: Scaling) -> float:
            return scaling.norm / scaling.sgd_rate if is_outer else scaling.norm

        def update(gradients: Tree, state: Tree, params: Tree = None) -> tuple[Tree, Tree]:
            clipped, state = clip.update(self.scaled(gradients, factor), state, params)
            return self.scaled(clipped, lambda scaling: 1 / factor(scaling)), state

        return optax.GradientTransformation(clip.init, update)

    def scaled(self, tree: Tree, factor: Callable[[Scaling], float]) -> Tree:
        """Returns a `tree` like the weights, with each array multiplied by `factor(scaling)`."""
        return jax.tree.map_with_path(lambda path, x: _times(x, factor(self._scaling(path))), tree)

    def _wrapped(
        self,
        optimizer: optax.GradientTransformation,
        of_gradient: Callable[[Scaling], float],
        muon: MuonScale | None,
    ) -> optax.GradientTransformation:
        if self.is_base:
            return optimizer
        if muon not in (None, "rms", "shape"):
            raise UserError(f"`muon` is {muon!r}, but must be 'shape', 'rms' or None")
        inner = optax.with_extra_args_support(optimizer)

        def update_factors(weights: Tree) -> Tree:
            orthogonalized = orthogonalized_weights(inner, weights, is_muon=muon is not None)

            def factor(path: Path, _: jax.Array) -> float:
                scaling = self._scaling(path)
                return (
                    scaling.muon_update(muon) if muon and path in orthogonalized else scaling.update
                )

            return jax.tree.map_with_path(factor, weights)

        def divided(weights: Tree, factors: Tree) -> Tree:
            return jax.tree.map(lambda weight, factor: _times(weight, 1 / factor), weights, factors)

        def init(weights: Tree) -> Tree:
            return inner.init(divided(weights, update_factors(weights)))

        def update(gradients: Tree, state: Tree, params: Tree = None, **extra: Tree) -> Tree:
            factors = update_factors(gradients)
            weights = None if params is None else divided(params, factors)
            gradients = self.scaled(gradients, of_gradient)
            updates, state = inner.update(gradients, state, weights, **extra)
            return jax.tree.map(_times, updates, factors), state

        return optax.GradientTransformationExtraArgs(init, update)

    def _scaling(self, path: Path) -> Scaling:
        """Returns the scaling of a weight, or the common one of the layers in a stack."""
        names = lists_in_use().names(path)
        if unknown := [name for name in names if name not in self.weights]:
            raise UserError(
                f"μP knows no weight {unknown[0]}: train the tree from which it was derived, with "
                "an algorithm that adds no weights of its own"
            )
        first, *others = (self.weights[name] for name in names)
        if any(
            (other.update, other.gradient) != (first.update, first.gradient) for other in others
        ):
            raise UserError(
                f"μP has other factors for {name_of(path)} than for the layers that are stacked "
                "with it: give them one role, or leave out --compute.scan and --mesh.stage"
            )
        # A stack has one initial factor, which must not change a trained layer.
        return next((other for other in others if other.is_kept), first)

    def __repr__(self) -> str:
        header = ["weight", "role", "inputs", "outputs", "layers", "multiplier", "initial RMS"]
        rows = [[*header, "Adam's rate", "SGD's rate"]]
        for name, scaling in self.weights.items():
            growth = scaling.inputs, scaling.outputs, scaling.layers, scaling.multiplier
            numbers = *growth, scaling.initial_rms, scaling.update, scaling.sgd_rate
            rows.append([name, scaling.role, *("-" if x is None else f"{x:.3g}" for x in numbers)])
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows)


def root_mean_square(weight: jax.Array) -> jax.Array:
    """Returns the size of an array's entries, as float32."""
    return jnp.sqrt(jnp.mean(jnp.square(jnp.abs(weight).astype(jnp.float32))))


def _times(array: jax.Array, factor: jax.Array | float) -> jax.Array:
    if isinstance(factor, float) and factor == 1:
        return array
    return (array * factor).astype(array.dtype)
