"""Settings of sharding: rules by parameter path, names of axes, and the stage of ZeRO.

Runs and `research.shard` both give each weight its rule with `match_rules`.
"""

import difflib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Annotated, Any, Literal, NamedTuple

from research.base.configuration import PositiveFloat, Range
from research.base.meanings import COUNTER, PLACEMENT, declare
from research.base.spelling import has_arguments, setting
from research.errors import UserError
from research.parallel.spmd.layout import Axes, Name
from research.parallel.weight_rules.axis_names import check_names


@dataclass(frozen=True)
class ShardingConfig:
    """How the parameters are split. In Python, `rules` and `axes` also take dicts:

    ShardingConfig(rules={"up.kernel": (None, "tensor")}, axes={"hidden": "tensor"})
    """

    rules: tuple[str, ...] = ()
    """Rules that say how to shard particular parameters, such as `mlp.up.kernel=None,tensor`. A
    rule names the end of a parameter's path, in which * matches any text, and then a mesh axis for
    each dimension. The first matching rule overrides the parameter's annotation."""

    axes: tuple[str, ...] = ()
    """Mesh axes for the logical axis names in your model's annotations, such as `hidden=tensor` or
    `embed=data+fsdp`."""

    zero: Annotated[int, Range("1, 2 or 3", lambda stage: stage in (1, 2, 3))] | None = None
    """ZeRO stage of the axis --mesh.fsdp, by default 3. Stage 1 keeps the parameters replicated.
    Stage 2 shards them, and all-gathers them once per step. Stage 3 all-gathers them in every
    forward and backward pass, and needs the least memory."""

    shard_over_context: bool | None = field(default=None, metadata=declare(PLACEMENT))
    """Whether --mesh.context also shards the weights, the gradients and the optimizer state, as
    --mesh.fsdp does. By default, it shards only the tokens."""

    plan: Literal["estimated", "timed"] | None = field(default=None, metadata=declare(PLACEMENT))
    """Method by which the run chooses its own mesh, microbatches, ZeRO stage and activation
    checkpointing. It keeps any of these that you have changed from its default. estimated ranks all
    plans with a cost model, and timed also measures the best few on your devices. By default, a
    new run of synchronous training uses estimated if you state no mesh."""

    network: PositiveFloat | None = field(default=None, kw_only=True, metadata=declare(PLACEMENT))
    """Bandwidth between hosts for which the run chooses its plan, in Gbit/s for each GPU. By
    default, it assumes a cluster's usual network, such as 400 for an H100."""

    chosen: str | None = field(default=None, metadata=declare(COUNTER))
    """Record of the options that the run has chosen. You need not set it. The run writes
    it, and chooses again if it resumes on other devices."""

    offload: Literal["optimizer", "all", "none"] | None = None
    """Arrays that stay in the host's pinned memory, from which a step fetches them in pieces.
    optimizer moves the optimizer's state there, and all also the weights and the saved activations.
    By default, a run that chooses its plan offloads only if no other plan fits. none forbids it."""

    def __post_init__(self) -> None:
        rules: Any = self.rules
        axes: Any = self.axes
        if isinstance(rules, Mapping):
            texts = (f"{path}={_axes_text(names)}" for path, names in rules.items())
            object.__setattr__(self, "rules", tuple(texts))
        if isinstance(axes, Mapping):
            texts = (f"{name}={_name_text(axis)}" for name, axis in axes.items())
            object.__setattr__(self, "axes", tuple(texts))

    @property
    def offloaded(self) -> Literal["optimizer", "all"] | None:
        """The arrays on the host, if there are any."""
        return None if self.offload == "none" else self.offload

    def parsed_rules(self) -> list[tuple[str, Axes]]:
        """Returns the pattern and the axes of each rule. Raises UserError for a malformed one."""
        pairs = (_sides(rule, "rules", "mlp.up.kernel=None,tensor") for rule in self.rules)
        return [
            (pattern, tuple(map(_name, names.split(","))) if names else ())
            for pattern, names in pairs
        ]

    def parsed_axes(self) -> dict[str, Name]:
        """Returns the mesh axes of each logical name. Raises UserError for a malformed entry."""
        pairs = (_sides(entry, "axes", "hidden=tensor") for entry in self.axes)
        return {name: _name(axes) for name, axes in pairs}


def matches(pattern: str, path: str) -> bool:
    """Returns whether `pattern` describes the last parts of `path`. A slash counts as a dot."""
    return fnmatchcase(f".{path}".replace("/", "."), f"*.{pattern}".replace("/", "."))


class Weight(NamedTuple):
    """An array that may get a rule."""

    paths: Sequence[str]
    """The weight's path, and further paths that a rule may match, such as that of its stack."""
    shape: tuple[int, ...]
    may_skip: bool = False
    """Whether it skips a rule with too many names. A rule for the parameters may match the end of
    an unrelated path among the other arguments of a loss."""


class MatchedRule(NamedTuple):
    """The first rule that matches a weight."""

    source: str
    """The name of the rule in a message."""
    names: Axes
    """The axes as the user has written them."""


def match_rules(
    rules: Sequence[tuple[str, Axes]], weights: Sequence[Weight], table: Mapping[str, Name]
) -> list[MatchedRule | None]:
    """Gives each weight the first of the `rules` that matches. `table` has further names of axes.

    Raises UserError for a rule that no weight gets, or that has an unknown name or too many names.
    """
    found: list[MatchedRule | None] = [None] * len(weights)
    used_patterns = set()
    for pattern, names in rules:
        source = f"the rule {pattern}" if has_arguments() else f"--sharding.rules {pattern}"
        matched = [
            number
            for number, weight in enumerate(weights)
            if any(matches(pattern, path) for path in weight.paths)
        ]
        if not matched:
            raise _matches_nothing(source, pattern, weights)
        check_names(names, table, source)
        too_small = [number for number in matched if len(weights[number].shape) < len(names)]
        for number in too_small:
            weight = weights[number]
            if too_small == matched or (found[number] is None and not weight.may_skip):
                raise too_many_names(weight.paths[0], weight.shape, names, source)
        for number in matched:
            if found[number] is None and number not in too_small:
                found[number] = MatchedRule(source, names)
                used_patterns.add(pattern)
        if pattern not in used_patterns:
            raise UserError(
                f"{source} has no effect, because an earlier rule takes "
                f"{weights[matched[0]].paths[0]}: move it before that rule, or remove it"
            )
    return found


def too_many_names(path: str, shape: Sequence[int], names: Axes, source: str) -> UserError:
    """Returns the error for a rule or an annotation with more `names` than dimensions."""
    return UserError(
        f"the parameter {path} {list(shape)} has {len(shape)} dimensions, but {source} names "
        f"{len(names)}: give it one axis or None for each dimension"
    )


def _matches_nothing(source: str, pattern: str, weights: Sequence[Weight]) -> UserError:
    paths = [weight.paths[0] for weight in weights]
    nearest = difflib.get_close_matches(pattern, paths, n=3, cutoff=0)
    return UserError(
        f"{source} matches no parameter: use the end of a path such as {', '.join(nearest)}"
    )


def _sides(text: str, option: str, example: str) -> tuple[str, str]:
    left, sign, right = text.rpartition("=")
    if not sign or not left.strip():
        name = setting(f"sharding.{option}")
        raise UserError(f"{name} `{text}` needs a name and `=`: write it as {example}")
    return left.strip(), right.strip()


def _name(text: str) -> Name:
    parts = tuple(part.strip() for part in text.split("+") if part.strip() not in ("", "None"))
    return parts[0] if len(parts) == 1 else parts or None


def _name_text(name: Any) -> str:
    return "+".join(map(str, name)) if isinstance(name, tuple | list) else str(name)


def _axes_text(names: Any) -> str:
    if names is None or isinstance(names, str):
        return names or ""
    return ",".join(map(_name_text, names))
