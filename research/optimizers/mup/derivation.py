"""Derives μP from the traced programs of a base model and a larger copy of it.

The shapes show which dimensions grow, and the program shows which of them are a weight's inputs.
Four cases also need a multiplier, which some weights absorb:

    a table or an output layer with a constant such as √width      that weight undoes the constant
    an output layer that is tied to the embedding, 1/width         the last norm's scale and bias
    a product of two activations, such as wider heads, 1/d         the weights of queries or keys
    more layers, 1/depth                                           the last weights of each branch
"""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cached_property
from typing import NamedTuple, get_args

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr

from research.base import Tree
from research.errors import UserError
from research.optimizers.groups import check_patterns, first_match, name_of
from research.optimizers.matrix_parameters import uses_in
from research.optimizers.mup.parametrization import (
    Parametrization,
    Role,
    Scaling,
    root_mean_square,
)
from research.optimizers.mup.products import Products, Site
from research.parallel.jaxprs.tracing import make_jaxpr

DRAWS = 8
"""Initializations of the base model that are measured. One has an error of 18 % for 16 entries."""

ROUNDING = 0.01
"""Relative difference below which two constants are equal. They may be rounded to bfloat16."""

SCALE_ATTENTION = "scale the scores by √(base head_dim) / head_dim"


class TracedModel:
    """A program whose first inputs are the `weights`, which may be abstract."""

    def __init__(self, jaxpr: Jaxpr, weights: Tree):
        self._jaxpr = jaxpr
        self.uses, self.weights = uses_in(jaxpr, weights)

    @cached_property
    def products(self) -> Products:
        return Products.of(self._jaxpr, list(self.weights), self.uses.embeddings)


def derive_mup(
    loss: Callable[[Tree, Tree], Tree],
    weights: Tree,
    batch: Tree,
    *,
    base_weights: Tree,
    base_loss: Callable[[Tree, Tree], Tree] | None = None,
    roles: Mapping[str, Role] | None = None,
    branch_ends: Sequence[str] = (),
    multipliers: bool = True,
) -> Parametrization:
    """Derives μP for a model from a narrow copy of it, the base model.

    Args:
        loss: `loss(weights, batch)` calls the model. It is only traced.
        weights: the model's tree of arrays, or their shapes.
        batch: any batch, or its shapes.
        base_weights: the base model's initial weights, or a function of a key that returns them.
            A function is better, because the sizes of several initializations are averaged.
        base_loss: the loss of the base model (None: `loss`).
        roles: `input`, `hidden`, `output` or `fixed` for some weights, by patterns of their names.
        branch_ends: patterns of the last weights of the residual branches, with their biases. They
            are needed if the model scans more layers than the base model.
        multipliers: whether to derive the multipliers of tied embeddings and wider heads. With
            False, the model must have them.

    Returns:
        A `Parametrization`. Apply both its `initialize` and its `optimizer`.

    Raises:
        UserError: if the models differ in more than their sizes, or the model needs an edit.

    Example:
        >>> import jax.numpy as jnp
        >>> import optax
        >>> from research.optimizers import derive_mup
        >>> def loss(weights, x):
        ...     return (jnp.tanh(x @ weights["up"]) @ weights["down"]).mean()
        >>> def init(width):
        ...     return {"up": jnp.ones((3, width)), "down": jnp.ones((width, 2))}
        >>> mup = derive_mup(loss, init(32), jnp.ones((5, 3)), base_weights=init(8))
        >>> weights = mup.initialize(init(32))
        >>> optimizer = mup.optimizer(optax.adamw(0.01), clip=1.0)
        >>> mup.weights["down"].role, float(weights["down"][0, 0])
        ('output', 0.25)
    """
    # A module of Equinox or NNX is callable too, but is no leaf.
    is_function = callable(base_weights) and jax.tree_util.all_leaves([base_weights])
    init = base_weights if is_function else lambda key: base_weights
    base_shapes = jax.eval_shape(init, jax.random.key(0))
    check_alike(base_shapes, weights)
    base = TracedModel(make_jaxpr(base_loss or loss)(base_shapes, batch).jaxpr, base_shapes)
    model = TracedModel(make_jaxpr(loss)(weights, batch).jaxpr, weights)
    return parametrization_of(
        model, base, initial_sizes(init), roles or {}, branch_ends, multipliers
    )


def initial_sizes(init: Callable[[jax.Array], Tree]) -> dict[str, float]:
    """Returns the root mean square of each weight of `init(key)`, by its name."""

    @jax.jit
    def sizes() -> Tree:
        keys = jax.random.split(jax.random.key(0), DRAWS)
        draws = jax.lax.map(lambda key: jax.tree.map(root_mean_square, init(key)), keys)
        return jax.tree.map(root_mean_square, draws)

    return {name_of(path): float(size) for path, size in jax.tree.leaves_with_path(sizes())}


def check_alike(base_weights: Tree, weights: Tree) -> None:
    """Raises UserError for the first weight in which two models differ by more than its sizes."""

    def described(tree: Tree) -> dict[str, str]:
        return {
            name_of(path): f"{jnp.result_type(leaf)} of rank {len(jnp.shape(leaf))}"
            for path, leaf in jax.tree.leaves_with_path(tree)
        }

    in_base, in_model = described(base_weights), described(weights)
    for name in in_model | in_base:
        if in_base.get(name) != in_model.get(name):
            raise UserError(
                f"the weight {name} is {in_model.get(name, 'absent')} in the model, but "
                f"{in_base.get(name, 'absent')} in its base model: μP needs two models that differ "
                "only in their sizes, with more layers only in a scan"
            )


def parametrization_of(
    model: TracedModel,
    base: TracedModel,
    base_sizes: Mapping[str, float],
    roles: Mapping[str, Role],
    branch_ends: Sequence[str],
    derives_multipliers: bool,
) -> Parametrization:
    """Returns μP for a `model` that is like its `base`. See `derive_mup`."""
    check_patterns([*roles, *branch_ends], list(model.weights))
    growths = {name: _growth(name, model, base, roles) for name in model.weights}
    multipliers = _depth_multipliers(growths, branch_ends)
    if derives_multipliers:
        for name, multiplier in _width_multipliers(model, base, growths).items():
            multipliers[name] *= multiplier

    def scaling(name: str, growth: _Growth) -> Scaling:
        is_unchanged = growth.role == "fixed" and growth.layers == multipliers[name] == 1
        if is_unchanged:
            return Scaling("fixed")
        return Scaling(
            growth.role,
            growth.inputs,
            growth.outputs,
            growth.layers,
            multipliers[name],
            base_sizes[name],
            growth.base_aspect,
        )

    return Parametrization({name: scaling(name, growth) for name, growth in growths.items()})


# Roles --------------------------------------------------------------------------------------------


class _Growth(NamedTuple):
    """The ratios of a weight's sizes to those in the base model."""

    inputs: float
    outputs: float
    layers: float
    base_aspect: float

    @property
    def role(self) -> Role:
        if self.inputs == 1:
            return "fixed" if self.outputs == 1 else "input"
        return "output" if self.outputs == 1 else "hidden"


def _growth(name: str, model: TracedModel, base: TracedModel, roles: Mapping[str, Role]) -> _Growth:
    shape, base_shape = model.weights[name].shape, base.weights[name].shape
    grown = {axis for axis, size in enumerate(shape) if size != base_shape[axis]}

    def ratio(axes: Collection[int]) -> float:
        return math.prod(shape[axis] for axis in axes) / math.prod(
            base_shape[axis] for axis in axes
        )

    layers = {axis for axis in grown if (name, axis) in model.uses.scanned}
    widths = grown - layers
    is_matrix = name in model.uses.matrices and name not in model.uses.embeddings
    inputs, outputs = model.uses.matrices[name] if is_matrix else (frozenset(), frozenset())
    fan_in, fan_out = (math.prod(base_shape[axis] for axis in axes) for axes in (inputs, outputs))
    growth = _Growth(
        ratio(widths & inputs), ratio(widths - inputs), ratio(layers), fan_out / fan_in
    )
    is_other_weight = not is_matrix and name not in model.uses.embeddings
    if widths and is_other_weight:
        growth = _with_inputs_of_product(growth, name, model, base)

    if pattern := first_match(roles, name):
        return _with_role(growth, roles[pattern], pattern)
    # A bias [heads, head_dim] may grow twice, but it is added to the data and never summed over.
    if len(widths) > 1 and not is_matrix and name not in model.uses.order:
        raise UserError(
            f"{name} grows from {list(base_shape)} to {list(shape)}, but no matmul shows its "
            f"inputs: state its role in `roles` (--mup.roles {name} hidden)"
        )
    return growth


def _with_inputs_of_product(
    growth: _Growth, name: str, model: TracedModel, base: TracedModel
) -> _Growth:
    """Returns the growth of a weight that is no matrix of a matmul, but may still be summed over:
    `w` is an output layer in `h @ w` for a vector, and in `(h * w).sum(-1)`."""
    for site in model.products.uses("weight", name):
        inputs = _growth_of_terms(site, model, base)
        if inputs != 1 and model.products.found[site].applies_weight:
            outputs = growth.outputs / inputs
            return growth._replace(inputs=inputs, outputs=outputs)
    return growth


def _with_role(growth: _Growth, role: Role, pattern: str) -> _Growth:
    """Returns `growth` with the user's `role`, which gives its sides the growth of the width."""
    if role not in get_args(Role):
        raise UserError(f"the role of {pattern} is {role!r}: use {', '.join(get_args(Role))}")
    if role == growth.role:
        return growth
    width = growth.inputs if growth.inputs != 1 else growth.outputs
    if role == "hidden" and growth.role == "input":  # no matmul has told its two sides apart
        width = math.sqrt(width)
    return growth._replace(
        inputs=width if role in ("hidden", "output") else 1.0,
        outputs=width if role in ("hidden", "input") else 1.0,
    )


# Multipliers --------------------------------------------------------------------------------------


def _depth_multipliers(growths: Mapping[str, _Growth], ends: Sequence[str]) -> dict[str, float]:
    """Returns a multiplier for each weight: 1/depth at the `ends` of branches, and otherwise 1."""
    deeper = [name for name, growth in growths.items() if growth.layers != 1]
    if deeper and not any(first_match(ends, name) for name in deeper):
        raise UserError(
            f"{deeper[0]} has {growths[deeper[0]].layers:g} times the layers of the base model: "
            "name the last weights of the residual branches in `branch_ends` (--mup.branch-ends), "
            "or give both models the same depth"
        )
    return {
        name: 1 / growth.layers if first_match(ends, name) else 1.0
        for name, growth in growths.items()
    }


class _Need(NamedTuple):
    """A multiplier that a product lacks."""

    multiplier: float
    growth: float
    """Growth of the number of terms in its sums."""
    what: str
    """The product, as an error names it."""


def _width_multipliers(
    model: TracedModel, base: TracedModel, growths: Mapping[str, _Growth]
) -> dict[str, float]:
    """Returns the multipliers that some weights absorb. Raises UserError if none can."""
    multipliers = _inverse_constants(model, base, growths)
    needs = _needs(model, base, growths, multipliers)
    while needs:
        site, need = next(iter(needs.items()))
        alike = [other for other in needs if _is_one(needs[other].multiplier / need.multiplier)]
        absorbers, scaled = model.products.absorbers(site, alike)
        if not absorbers:
            raise _unabsorbed(need).at(model.products.found[site].place)
        for name in absorbers:
            multipliers[name] *= need.multiplier
        needs = {other: needs[other] for other in needs if other not in scaled}

    # Attention kernels have the size of a head last. More heads of one size need no multiplier.
    base_sizes = {sizes for _, sizes in base.products.kernels}
    unknown_places = [place for place, sizes in model.products.kernels if sizes not in base_sizes]
    for site, product in model.products.found.items():
        if site.kind == "activations" and site not in base.products.found:
            unknown_places.append(product.place or "the model")
    if unknown_places:
        raise UserError(
            "μP cannot see which multiplier this kernel or matmul needs: if it is attention with "
            f"wider heads, {SCALE_ATTENTION}, and in any case write all multipliers into the "
            "model and set `multipliers` (--mup.multipliers) to False"
        ).at(min(unknown_places))
    return multipliers


def _inverse_constants(
    model: TracedModel, base: TracedModel, growths: Mapping[str, _Growth]
) -> dict[str, float]:
    """Returns the multipliers by which tables and output layers undo the model's own constants."""
    multipliers = dict.fromkeys(growths, 1.0)
    for name, growth in growths.items():
        if name in model.uses.embeddings:  # √width may scale the inputs, but not the targets
            sites = model.products.uses("lookup", name)
        elif growth.role == "output":
            sites = model.products.uses("weight", name)[-1:]
        else:
            continue
        gain = max((_gain(site, model, base) for site in sites), default=1.0)
        if not _is_one(gain):
            multipliers[name] = 1 / gain
    return multipliers


def _needs(
    model: TracedModel,
    base: TracedModel,
    growths: Mapping[str, _Growth],
    inverse_constants: Mapping[str, float],
) -> dict[Site, _Need]:
    """Returns the tied output layers and the products of two activations that lack a multiplier.
    Training aligns their operands, so each must be a mean over the width, and no sum."""
    products = model.products

    def undone(sites: Sequence[Site]) -> float:
        """Returns how much of an operand's constant its own weights have undone."""
        names = [name for site in sites for name in products.found[site].weights]
        return max((inverse_constants[name] for name in names), default=1.0)

    def need(site: Site, multiplier_of_weight: float, what: str) -> _Need:
        growth = _growth_of_terms(site, model, base)
        gain = _gain(site, model, base) * math.prod(map(undone, products.found[site].inputs))
        multiplier = 1 / (growth * gain * multiplier_of_weight) if growth != 1 else 1.0
        return _Need(multiplier, growth, what)

    needs = {}
    for name, growth in growths.items():
        if growth.role == "input" and (model.uses.is_tied(name) or name in model.uses.embeddings):
            for site in products.uses("weight", name):
                if products.found[site].applies_weight:
                    what = f"the output layer that is tied to {name}"
                    own = inverse_constants[name] if name in site.carriers[0] else 1.0
                    needs[site] = need(site, own, what)
    for site, product in products.found.items():
        if site.kind == "activations":
            what = f"this product of two activations with {product.terms} terms"
            needs[site] = need(site, 1.0, what)
    return {site: need for site, need in needs.items() if not _is_one(need.multiplier)}


def _unabsorbed(need: _Need) -> UserError:
    """Returns the error that asks for exactly the factor that is missing."""
    power = -math.log(need.multiplier) / math.log(need.growth)
    powers = {1.0: "base width / width", 0.5: "√(base width / width)"}
    factor = powers.get(round(power, 2), f"(base width / width)^{power:.4g}")
    return UserError(
        f"μP must multiply {need.what} by {need.multiplier:.4g}, and no weight can absorb that: "
        f"keep its present constants and multiply its result by {factor}, where the width is the "
        "dimension that it sums over, or set `multipliers` (--mup.multipliers) to False to go "
        "without"
    )


def _is_one(ratio: float) -> bool:
    return math.isclose(ratio, 1, rel_tol=ROUNDING)


def _gain(site: Site, model: TracedModel, base: TracedModel) -> float:
    """Returns the growth of the model's own constant at a product."""
    if site not in base.products.found:
        return 1.0
    return model.products.found[site].gain / base.products.found[site].gain


def _growth_of_terms(site: Site, model: TracedModel, base: TracedModel) -> float:
    if site not in base.products.found:
        return 1.0
    return model.products.found[site].terms / base.products.found[site].terms
