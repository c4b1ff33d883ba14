"""Keeps the position of a user's own iterator as JSON, for each process. Nothing is pickled."""

import base64
import json
import sys
from collections.abc import Callable, Mapping
from functools import partial

import jax
import numpy as np

from research.base import Tree
from research.base.outages import may_pass
from research.errors import UserError, in_one_line
from research.hosts.group.processes import count, gather_from_processes, index

METHODS = (("get_state", "set_state"), ("state_dict", "load_state_dict"))
"""The names in grain and NumPy, and those in PyTorch and Hugging Face's `datasets`."""


class OwnPosition:
    """The state of the `data` of `open_run`."""

    _get: Callable[[], Tree]
    _set: Callable[[Tree], object]

    def __init__(self, data: object):
        """Raises UserError if `data` has no state."""
        if isinstance(data, np.random.Generator):
            self._get = partial(getattr, data.bit_generator, "state")
            self._set = partial(setattr, data.bit_generator, "state")
            return
        for getter, setter in METHODS:
            if hasattr(data, getter) and hasattr(data, setter):
                self._get = getattr(data, getter)
                self._set = getattr(data, setter)
                return
        raise UserError(
            f"`data` is a {type(data).__name__}, which cannot save its position: give an iterator "
            "with get_state or state_dict, such as `iter(dataset)` of grain, or leave `data` out "
            "and skip batches with `itertools.islice(batches, run.step, None)`"
        )

    def text(self) -> str:
        """Returns the positions of all processes, or one if they agree. All processes call it."""
        texts = gather_from_processes("own position", json.dumps(_encoded(self._get())))
        return f"[{', '.join(texts if len({*texts}) > 1 else texts[:1])}]"

    def restore(self, text: str) -> None:
        """Moves the data to a position from `text`. Raises UserError if it does not fit them."""
        positions = json.loads(text)
        if len(positions) not in (1, count()):
            raise UserError(
                f"each of {len(positions)} processes has saved its own position in `data`, so "
                f"{count()} cannot continue: start {len(positions)} processes"
            )
        try:
            self._set(_decoded(positions[index() if positions[1:] else 0]))
        except Exception as error:  # of the user's code
            if may_pass(error):
                raise
            raise UserError(
                f"`data` refuses its saved position ({in_one_line(error)}): give the data with "
                "which the run began, or choose another directory"
            ) from error


def _encoded(value: Tree) -> Tree:
    """Returns `value` for JSON. A type that JSON would lose becomes an object with its name."""
    if isinstance(value, np.generic):
        return _encoded(value.item())
    if isinstance(value, str | int | float | None):
        return value
    if isinstance(value, list):
        return [_encoded(item) for item in value]
    if isinstance(value, tuple):
        return {"tuple": _encoded([*value])}
    if isinstance(value, Mapping):  # its keys may be numbers
        return {"dict": [_encoded([*pair]) for pair in value.items()]}
    if isinstance(value, bytes):
        return {"bytes": base64.b64encode(value).decode()}
    if isinstance(value, np.ndarray):
        return {"numpy": _encoded(value.tolist()), "dtype": str(value.dtype), "shape": value.shape}
    if isinstance(value, jax.Array) and jax.dtypes.issubdtype(value.dtype, jax.dtypes.prng_key):
        return {"key": _encoded(jax.random.key_data(value)), "impl": jax.random.key_impl(value)}
    if isinstance(value, jax.Array):
        return {"jax": _encoded(np.asarray(value))}
    if "torch" in sys.modules and isinstance(value, sys.modules["torch"].Tensor):
        return {"torch": _encoded(value.numpy())}
    raise UserError(
        f"the state of `data` has a {type(value).__name__}, which is not saved: return only "
        "numbers, texts, bytes and arrays, in lists, tuples and dicts"
    )


def _decoded(value: Tree) -> Tree:
    match value:
        case list():
            return [_decoded(item) for item in value]
        case {"tuple": items}:
            return tuple(_decoded(items))
        case {"dict": pairs}:
            return dict(_decoded(pairs))
        case {"bytes": text}:
            return base64.b64decode(text)
        case {"numpy": entries, "dtype": dtype, "shape": shape}:
            return np.array(_decoded(entries), dtype).reshape(shape)
        case {"key": numbers, "impl": impl}:
            return jax.random.wrap_key_data(_decoded(numbers), impl=impl)
        case {"jax": array}:
            return jax.device_put(_decoded(array))
        case {"torch": array}:
            return sys.modules["torch"].from_numpy(_decoded(array))
    return value
