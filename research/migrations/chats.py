"""Keeps the digests that versions up to 0.13.0 gave to conversations with today's tokens.

The digest of conversations covers their files. It must differ from a stored run's if these files
now give other tokens or targets, so that the run notices the change.
"""

import json
from collections.abc import Collection

from research.base.formats import Json

WEIGHTS = ("weight", "loss_weight", "loss", "train", "training")
"""The names of a message's weight. Only the first of them was read."""

THOUGHTS = ("reasoning_content", "thinking", "reasoning")


class DigestMark:
    """The end of a digest. It is empty until a conversation has other tokens or targets."""

    def __init__(self) -> None:
        self.is_adjusted = False
        self.has_other_ends = False
        """Whether an emptied turn has lost its end, or an answer that quotes one has got it."""

    @property
    def content(self) -> bytes:
        """The bytes to add to the digest."""
        if self.has_other_ends:
            return b"other ends"
        return b"adjusted" if self.is_adjusted else b""

    def note(
        self, given: list[Json], rendered: list[Json], has_masks: bool, has_new_end: bool
    ) -> None:
        """Takes the messages of a conversation as they were read, and as the template got them."""
        has_other_arguments = _calls_in(given) != _calls_in(rendered)
        if has_masks or has_new_end or has_other_arguments or any(map(_is_read_anew, given)):
            self.is_adjusted = True


def _calls_in(messages: list[Json]) -> list[object]:
    return [message.get("tool_calls") for message in messages]


def _is_read_anew(message: Json) -> bool:
    """Returns whether those versions have read another part of a message in its usual form."""
    has_two_weights = len({bool(message[name]) for name in WEIGHTS if name in message}) > 1
    has_two_texts = "from" in message and message.get("value") not in (None, message.get("content"))
    has_two_calls = "function_call" in message  # it replaced the `tool_calls`
    has_parts_of_thoughts = any(isinstance(message.get(name), list) for name in THOUGHTS)
    is_masked = bool(message.get("masked"))
    return has_two_weights or has_two_texts or has_two_calls or has_parts_of_thoughts or is_masked


def bytes_of_row(row: object, plain: object, fields: Collection[str | None]) -> bytes:
    """Returns the bytes of a table's `row`, which is `plain` in the types of JSON. Those versions
    read Python's spelling of a date, so the bytes differ from theirs if one is in the `fields`."""
    spelled = json.dumps(row, default=repr)
    earlier = json.loads(spelled)
    if isinstance(plain, dict) and [*map(earlier.get, fields)] == [*map(plain.get, fields)]:
        return spelled.encode()
    return json.dumps(plain).encode()
