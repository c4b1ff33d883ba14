"""Reads the flags that say which text of a message is learned.

    {"content": "no", "weight": 0}                         or "train": false, or "masked": true
    {"content": [{"type": "text", "text": "no", "train": false}, ...]}
    {"content": "no yes", "train_detail": [{"begin_offset": 0, "end_offset": 1, "train": false}]}

The last two forms are Axolotl's. Its ranges include their end.
"""

from typing import Any

import numpy as np

from research.errors import UserError

FLAGS = ("weight", "loss_weight", "loss", "train", "training", "masked")
TEXTS = ("content", "reasoning_content", "thinking", "reasoning")
"""Fields of a message with its text and its thoughts."""


def is_learned(item: dict[str, Any], place: str, default: bool = True) -> bool:
    """Returns what the flags of a message, a part or a range say. Any flag can exclude it."""
    flags = {name: item[name] for name in FLAGS if item.get(name) is not None}
    for name, value in flags.items():
        if value not in (0, 1):
            raise UserError(f"{place} has the `{name}` {value!r}: use 0 or 1")
    if not flags:
        return default
    is_masked = flags.pop("masked", False)
    return not is_masked and all(flags.values())


def with_masks(
    messages: list[dict[str, Any]], place: str
) -> tuple[list[dict[str, Any]], dict[tuple[int, str], np.ndarray]]:
    """Returns the messages, whose thoughts and flagged parts are joined into texts, and which
    characters are learned, by message and field. Texts that follow their message have no mask."""
    messages = [dict(message) for message in messages]
    masks = {}
    for number, message in enumerate(messages):
        for field in TEXTS:
            learned = _learned_characters(message, field, place)
            if learned is not None:
                masks[number, field] = learned
            needs_text = learned is not None or field != "content"
            if needs_text and isinstance(message.get(field), list):
                message[field] = "".join(part["text"] for part in message[field])
    return messages, masks


def _learned_characters(message: dict[str, Any], field: str, place: str) -> np.ndarray | None:
    value = message.get(field) or ""
    is_answer = message["role"] == "assistant"
    if not is_learned(message, place) or not isinstance(value, str | list):
        return None
    # OpenAI's `weight` is only about answers. The other flags can add a question to the loss.
    default = is_learned(message | {"weight": None}, place, is_answer)
    parts = [{"text": value}] if isinstance(value, str) else value
    verdicts = np.array([is_learned(part, place, default) for part in parts], bool)
    learned = verdicts.repeat([len(part["text"]) for part in parts])
    ranges = message.get("train_detail")
    if field == "content" and ranges:
        try:
            flags = [is_learned(each, place) for each in ranges]
            if any(flags):  # if some ranges are chosen, the rest is not learned
                learned[:] = False
            for each, flag in zip(ranges, flags, strict=True):
                first, last = each["begin_offset"], each["end_offset"]
                if not value or not 0 <= first <= min(last, len(learned)):
                    raise IndexError
                learned[first : last + 1] = flag
        except AttributeError, LookupError, TypeError:
            raise UserError(
                f"{place} has a wrong `train_detail`: list ranges inside the text, such as "
                '{"begin_offset": 0, "end_offset": 8, "train": false}'
            ) from None
    return None if (learned == is_answer).all() else learned
