"""Verifies the position of a resume in its data, for both `train` and `open_run`."""

import hashlib
from collections.abc import Iterator, Mapping

import numpy as np

from research.base.risks import refuse_unless_accepted


def digest_of_example(value: object) -> bytes:
    """Returns a digest of an example. Raises TypeError for an object whose content is unknown."""
    if isinstance(value, Mapping):
        value = tuple(sorted(value.items(), key=lambda item: str(item[0])))
    if isinstance(value, list) and {*map(type, value)} <= {int, float}:
        value = np.asarray(value)
    if isinstance(value, tuple | list):
        data = b"".join(map(digest_of_example, value))
    elif isinstance(value, bytes):
        data = value
    elif isinstance(value, str | int | float | None):
        data = ascii(value).encode()
    elif (array := np.asarray(value)).dtype.kind in "OSU" and array.ndim:  # widths vary by batch
        return digest_of_example(array.tolist())
    elif array.dtype.hasobject:
        raise TypeError(type(value))
    else:
        data = str(array.shape).encode() + array.tobytes()
    return hashlib.sha256(data).digest()


def refuse_other_examples(cause: str, fix: str) -> None:
    """Raises UserError, unless the user accepts that a resume is at another place in its data."""
    refuse_unless_accepted(
        "changed-examples", f"{cause}, so this resume would repeat or skip examples", fix
    )


def below(node: object, *names: str) -> Iterator[object]:
    """Yields a step of a library's pipeline, and all steps before it."""
    yield node
    for name in names:
        found = getattr(node, name, ())
        for earlier in found if isinstance(found, list | tuple) else [found]:
            yield from below(earlier, *names)


def has_shuffle_buffer(stream: object) -> bool:
    """Returns whether a Hugging Face stream is shuffled. Its state then lacks that buffer."""
    steps = below(getattr(stream, "_ex_iterable", None), "ex_iterable", "ex_iterables")
    return any(hasattr(step, "buffer_size") for step in steps)
