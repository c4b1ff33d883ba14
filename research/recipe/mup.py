"""The settings of μP in an experiment. `research/optimizers/mup/` has the rules."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from numbers import Integral

from research.base.configuration import PositiveInt
from research.errors import UserError
from research.losses import ObjectiveFunction
from research.optimizers.mup.parametrization import MuonScale, Role
from research.recipe.model import ModelConfig


@dataclass(frozen=True)
class MuP:
    """The base model of μP. The optimizer's settings then are those that suit the base model.

    An `Experiment` also takes the base model's experiment in the place of this record.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.TransformerConfig(width=512, heads=8, layers=8),
        ...     mup=research.MuP(base={"width": 128, "heads": 2, "layers": 2}),
        ... )
        >>> experiment.mup.is_on
        True
    """

    base: dict[str, PositiveInt] = field(default_factory=dict, hash=False)
    """Sizes of the base model, as settings of the model, such as `width 128 heads 2`. For a list
    such as `widths`, give the first entry: the others keep their ratios to it."""

    base_model: ModelConfig | None = None
    """The base model, if `base` cannot describe it (None: the experiment's model)."""

    base_objective: ObjectiveFunction | None = None
    """The objective of the base model, if it knows the model's size (None: the experiment's)."""

    roles: dict[str, Role] = field(default_factory=dict, hash=False)
    """Roles that replace the derived ones, by the names of weights, such as `head output`: input,
    hidden, output or fixed."""

    branch_ends: tuple[str, ...] = ()
    """Names of the last weights of the residual branches, with their biases, if a model of your own
    scans more layers than its base model."""

    multipliers: bool = True
    """Whether to derive the multipliers of tied embeddings and wider heads. With False, the model
    must have them."""

    muon: MuonScale | None = None
    """Factor of the updates in a Muon that your function returns. shape: the default of
    optax.contrib.muon; rms: with its consistent_rms (None: it is no Muon)."""

    def __post_init__(self) -> None:
        fix = "give `base` only sizes, as in {'width': 128}, or give another model as `base_model`"
        if not isinstance(self.base, Mapping):
            raise UserError(f"the base of μP is a {type(self.base).__name__}: {fix}")
        for name, size in self.base.items():
            if isinstance(size, bool) or not isinstance(size, Integral):
                raise UserError(f"the base of μP has {name} = {size!r}, which is no size: {fix}")

    @property
    def is_on(self) -> bool:
        """Whether there is a base model."""
        return bool(self.base) or self.base_model is not None
