"""Turns Python's values into JSON and back, with their types. Nothing is pickled."""

import base64
import sys
from collections.abc import Mapping

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.errors import UserError
from research.hosts.group.processes import to_host


def encoded(value: Tree, name: str) -> Tree:
    """Returns `value` for JSON. A type that JSON would lose becomes an object with its name.

    Raises UserError for any other type. `name` is what the user calls the value.
    """
    if isinstance(value, np.generic):
        return {"scalar": encoded(np.asarray(value), name)}
    if isinstance(value, str | int | float | None):
        return value
    if isinstance(value, complex):
        return {"complex": [value.real, value.imag]}
    if isinstance(value, list):
        return [encoded(item, name) for item in value]
    if isinstance(value, tuple):
        return {"tuple": encoded([*value], name)}
    if isinstance(value, Mapping):  # its keys may be numbers
        return {"dict": [encoded([*pair], name) for pair in value.items()]}
    if isinstance(value, bytes):
        return {"bytes": base64.b64encode(value).decode()}
    if isinstance(value, np.ndarray) and _is_raw(value.dtype):
        dtype = encoded(np.lib.format.dtype_to_descr(value.dtype), name)
        content = base64.b64encode(value.tobytes()).decode()
        return {"raw": content, "dtype": dtype, "shape": value.shape}
    if isinstance(value, np.ndarray):
        entries = encoded(value.tolist(), name)
        return {"numpy": entries, "dtype": str(value.dtype), "shape": value.shape}
    if isinstance(value, jax.Array) and jax.dtypes.issubdtype(value.dtype, jax.dtypes.prng_key):
        return {
            "key": encoded(jax.random.key_data(value), name),
            "impl": jax.random.key_impl(value),
        }
    if isinstance(value, jax.Array) and value.weak_type and not value.shape:
        return {"weak": encoded(to_host(value).item(), name)}
    if isinstance(value, jax.Array):
        return {"jax": encoded(to_host(value), name)}
    if is_tensor(value):
        return {"torch": encoded(value.numpy(force=True), name)}
    raise UserError(
        f"{name} has a {type(value).__name__}, which is not saved: use only numbers, texts, bytes "
        "and arrays, in lists, tuples and dicts"
    )


def is_tensor(value: object) -> bool:
    """Returns whether a value is a tensor of PyTorch. It does not import that."""
    return "torch" in sys.modules and isinstance(value, sys.modules["torch"].Tensor)


def _is_raw(dtype: np.dtype) -> bool:
    """Returns whether the bytes of an array and NumPy's description of its dtype say all."""
    is_of_a_package = dtype.isbuiltin == 2  # as bfloat16 is
    return not (dtype.hasobject or is_of_a_package)


def decoded(value: Tree) -> Tree:
    """Returns the value that `encoded` has got."""
    match value:
        case list():
            return [decoded(item) for item in value]
        case {"scalar": array}:
            return decoded(array)[()]
        case {"complex": [real, imaginary]}:
            return complex(real, imaginary)
        case {"tuple": items}:
            return tuple(decoded(items))
        case {"dict": pairs}:
            return dict(decoded(pairs))
        case {"bytes": text}:
            return base64.b64decode(text)
        case {"raw": text, "dtype": description, "shape": shape}:
            dtype = np.lib.format.descr_to_dtype(decoded(description))
            if dtype.hasobject:
                raise ValueError("an array has the addresses of objects")
            return np.ndarray(shape, dtype, buffer=bytearray(base64.b64decode(text)))
        case {"numpy": entries, "dtype": dtype, "shape": shape}:
            return np.array(decoded(entries), dtype).reshape(shape)
        case {"key": numbers, "impl": impl}:
            return jax.random.wrap_key_data(decoded(numbers), impl=impl)
        case {"weak": number}:
            return jnp.asarray(decoded(number))
        case {"jax": array}:
            return jax.device_put(decoded(array))
        case {"torch": array}:
            return sys.modules["torch"].from_numpy(decoded(array))
    return value
