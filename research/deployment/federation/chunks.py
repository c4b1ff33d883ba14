"""A message on a stream: its number of bytes, and then these bytes in chunks."""

from collections.abc import Iterable, Iterator
from pathlib import Path

from research.deployment.federation.stored_arrays import CHUNK, Content

SIZE_BYTES = 8


def send(size: int, parts: Iterable[bytes]) -> Iterator[bytes]:
    """Yields the chunks of a message of this `size`. Small `parts` share a chunk."""
    chunk = bytearray(size.to_bytes(SIZE_BYTES, "little"))
    for part in parts:
        rest = memoryview(part)
        while rest:
            room = CHUNK - len(chunk)
            chunk += rest[:room]
            rest = rest[room:]
            if len(chunk) == CHUNK:
                yield bytes(chunk)
                chunk.clear()
    if chunk:
        yield bytes(chunk)


def receive(
    chunks: Iterator[bytes], max_bytes: int, folder: Path | None = None, hashed: bool = True
) -> Content:
    """Returns the next message of a stream. A large one is in a file without a name in `folder`.

    Raises ValueError if it has more than `max_bytes`, and EOFError if the stream ends before it.
    """
    if (first := next(chunks, None)) is None:
        raise EOFError("the stream has ended")
    size = int.from_bytes(first[:SIZE_BYTES], "little")
    if size > max_bytes:
        raise ValueError(f"it has {size:,} bytes, and at most {max_bytes:,} were expected")

    def parts() -> Iterator[bytes]:
        part: bytes | None = first[SIZE_BYTES:]
        missing = size
        while part is not None:
            missing -= len(part)
            if missing < 0 or (missing and not part):
                raise ValueError("its chunks do not fit its size: use the same version everywhere")
            yield part
            if not missing:
                return
            part = next(chunks, None)
        raise EOFError("the stream has ended within a message")

    return Content.of(parts(), folder, hashed)
