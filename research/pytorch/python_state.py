"""Refuses a module that carries state in Python from one call to the next.

A graph would repeat the first call for ever. So if that call changes anything in the module's
objects, a second call follows, and shows which kind of change it is:

    self.features = h                                     no later call reads it       converted
    if self.mask is None: self.mask = causal(n)           a constant, which stays      converted
    if self.center is None: self.center = x.mean(0)       it depends on a batch        refused
    self.hidden = cell(x, self.hidden)                    each call replaces it        refused
    self.counts["steps"] += 1, self.rng.random()          each call changes it         refused

This needs no values, so it covers every mode, and a module of any size. `check.py` finds state
outside of the module, such as a global variable.
"""

import contextlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from types import FunctionType, MethodType, ModuleType

import torch

from research.errors import UserError

Path = tuple[str | int, ...]
"""The full name of an attribute, and then the way to a part of its value."""
State = dict[Path, object]

_PLAIN = (type(None), int, float, str, bytes)
_OPAQUE = (type, ModuleType, torch.SymInt, torch.SymFloat, torch.SymBool)


@dataclass(frozen=True, eq=False)
class _Held:
    """A tensor that an attribute holds."""

    tensor: torch.Tensor
    writes: int

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, _Held):
            return False
        return self.tensor is other.tensor and self.writes == other.writes


def state_of(module: torch.nn.Module, variables: Mapping[str, str]) -> State:
    """Returns all that the submodules hold, but for the parameters and buffers in `variables`."""
    tensors = [*module.named_parameters(), *module.named_buffers()]
    known = [*module.modules(), *(tensor for name, tensor in tensors if name in variables)]
    seen: dict[int, object] = {id(each): each for each in known}  # it keeps temporary parts alive
    state: State = {}

    def visit(path: Path, value: object) -> None:
        if isinstance(value, _PLAIN):
            state[path] = value
        elif id(value) in seen:
            return
        elif isinstance(value, torch.Tensor):
            state[path] = _Held(value, 0 if value.is_inference() else value._version)
        else:
            state[path] = type(value)
            seen[id(value)] = value
            for number, part in enumerate(_parts(value)):
                visit((*path, number), part)

    for prefix, submodule in module.named_modules():
        attributes = vars(submodule) | submodule._parameters | submodule._buffers
        for name in sorted(attributes.keys() - {"_parameters", "_buffers", "_modules"}):
            visit((f"{prefix}.{name}".lstrip("."),), attributes[name])
    return state


def _parts(value: object) -> Iterator[object]:
    """Yields what `copy.deepcopy` would copy of an object, and the variables of a closure."""
    if isinstance(value, dict):
        yield from value.items()
    elif isinstance(value, list | tuple):
        yield from value
    elif isinstance(value, MethodType):
        yield from (value.__self__, value.__func__)
    elif isinstance(value, FunctionType):
        yield value.__defaults__
        for cell in value.__closure__ or ():
            with contextlib.suppress(ValueError):  # its variable has no value
                yield cell.cell_contents
    elif not isinstance(value, _OPAQUE):
        # A closure may hold what cannot be copied, such as a file or a lock.
        with contextlib.suppress(TypeError, RuntimeError, NotImplementedError):
            recipe = value.__reduce_ex__(4)
            yield from recipe[1:3]  # the arguments of its constructor, and its state
            yield [[*items] for items in recipe[3:5] if items]  # the items of a container


def changes(before: State, after: State) -> list[Path]:
    """Returns the places that differ between two states."""
    return [path for path in before | after if not _is_same(before.get(path), after.get(path))]


def _is_same(old: object, new: object) -> bool:
    return old is new or old == new  # NaN is not equal to itself


def carried_tensors(
    before: State, first: State, second: State, read: Mapping[int, torch.Tensor]
) -> dict[Path, torch.Tensor]:
    """Returns the tensors that the first call has left, and the second one has `read`.

    The states are those before and after these calls. Raises UserError for state that moves on.
    """
    moving = changes(first, second)
    for path in moving:
        is_overwritten = isinstance(first.get(path), _Held) and isinstance(second.get(path), _Held)
        if not is_overwritten:
            raise refusal(path)
    carried = {}
    for path in changes(before, first):
        left = first.get(path)
        # After a flag such as `is_first`, all later calls may differ from the graph.
        if isinstance(before.get(path), int | float):
            raise refusal(path)
        if isinstance(left, _Held) and id(left.tensor) in read:
            if path in moving:
                raise refusal(path)
            carried[path] = left.tensor
    return carried


def refusal(path: Path) -> UserError:
    """Returns the error for state at this place."""
    return UserError(
        f"a call changes the attribute `{path[0]}`, but a graph keeps no state in Python: if only "
        "the first call sets it, call the module once before, else make it a buffer or an input"
    )
