"""Settings of sharding: rules by parameter path, names of axes, and the stage of ZeRO."""

from collections.abc import Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Annotated, Any

from research.base.configuration import Range
from research.base.spelling import setting
from research.errors import UserError
from research.parallel.layout import Axes, Name


@dataclass(frozen=True)
class ShardingConfig:
    """How the parameters are split. In Python, `rules` and `axes` also take dicts:

    ShardingConfig(rules={"up.kernel": (None, "tensor")}, axes={"hidden": "tensor"})
    """

    rules: tuple[str, ...] = ()
    """Rules such as `mlp.up.kernel=None,tensor`: the end of a parameter's path, where * stands for
    any text, and an axis for each dimension. The first rule that matches replaces the parameter's
    annotation."""

    axes: tuple[str, ...] = ()
    """Mesh axes for the model's own logical names, such as `hidden=tensor` or `embed=data+fsdp`."""

    zero: Annotated[int, Range("1, 2 or 3", lambda stage: stage in (1, 2, 3))] | None = None
    """Stage of ZeRO over --mesh.fsdp. 1 keeps whole parameters, 2 gathers them once in a step, and
    3 gathers them in every pass (None: 3)."""

    def __post_init__(self) -> None:
        rules: Any = self.rules
        axes: Any = self.axes
        if isinstance(rules, Mapping):
            texts = (f"{path}={_axes_text(names)}" for path, names in rules.items())
            object.__setattr__(self, "rules", tuple(texts))
        if isinstance(axes, Mapping):
            texts = (f"{name}={_name_text(axis)}" for name, axis in axes.items())
            object.__setattr__(self, "axes", tuple(texts))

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
    return fnmatchcase(f".{path}", f"*.{pattern.replace('/', '.')}")


def _sides(text: str, option: str, example: str) -> tuple[str, str]:
    left, sign, right = text.partition("=")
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
