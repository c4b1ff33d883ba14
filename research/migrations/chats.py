"""Finds the messages to which versions up to 0.13.0 gave other tokens or targets.

The digest of conversations covers their files. It gets a mark for such a message, so that a stored
run notices the change.
"""

from research.base.formats import Json

WEIGHTS = ("weight", "loss_weight", "loss", "train", "training")
"""The names of a message's weight. Only the first of them was read."""

THOUGHTS = ("reasoning_content", "thinking", "reasoning")


def is_read_anew(message: Json) -> bool:
    """Returns whether those versions have read another part of a message in its usual form."""
    has_two_weights = len({bool(message[name]) for name in WEIGHTS if name in message}) > 1
    has_two_texts = "from" in message and message.get("value") not in (None, message.get("content"))
    has_two_calls = "function_call" in message  # it replaced the `tool_calls`
    has_parts_of_thoughts = any(isinstance(message.get(name), list) for name in THOUGHTS)
    is_masked = bool(message.get("masked"))
    return has_two_weights or has_two_texts or has_two_calls or has_parts_of_thoughts or is_masked
