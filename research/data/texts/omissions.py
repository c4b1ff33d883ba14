"""Finds what a chat template leaves out: a part is left out if its change does not show."""

import json
from collections.abc import Callable, Iterator
from copy import deepcopy
from typing import NamedTuple

from research.data.texts.conversations import ChatMessage, Conversation, functions_in, texts_of
from research.data.texts.flags import FLAGS, TEXTS

PROBE = "\ue000answer\ue001"
"""Text that replaces an answer to show its place. These characters have no meaning in Unicode."""

Render = Callable[[Conversation, list[ChatMessage]], str | None]
"""Returns the text of a conversation with other messages (None: the template refuses them)."""


KNOWN_KEYS = {
    "parts": {"type", "text", *FLAGS},
    "calls": {"id", "index", "type", "function", "name", "arguments", *FLAGS},
    "ranges": {"begin_offset", "end_offset", *FLAGS},
}
"""The keys that are read in the objects that a message lists."""

EMPTY: tuple[object, ...] = (None, "", [], {})


class Field(NamedTuple):
    """A kind of content, such as the `thinking` of assistant messages."""

    name: str
    owner: str = ""

    def __str__(self) -> str:
        return f"the `{self.name}` of {self.owner}" if self.owner else f"the `{self.name}`"


def omissions(conversation: Conversation, text: str, render: Render) -> set[Field]:
    """Returns the kinds of content that the `text` of a conversation lacks."""
    messages = conversation.messages
    kinds: set[Field] = set()
    for name in conversation.variables.keys() & {"tools", "documents"}:
        without = conversation._replace(variables=conversation.variables | {name: None})
        if render(without, messages) == text:
            kinds.add(Field(name))
    for key in _keys_of_functions(messages):
        without_key = deepcopy(messages)
        for function in functions_in(without_key):
            function.pop(key, None)
        if render(conversation, without_key) == text:
            kinds.add(Field(key, "calls"))
    compact = "".join(text.split())
    for number, message in enumerate(messages):
        for field in message:
            kind = Field(field, f"{message['role']} messages")
            parts = texts_of(message, field) if field in TEXTS else []
            is_whole = all(_is_in(part, compact) for part in parts)
            # A template may remove a switch such as `/no_think` from a prompt, but from no answer.
            if not is_whole and message["role"] == "assistant":
                kinds.add(kind)
            if kind in kinds:
                continue
            for changed in _changes(message, field, is_whole):
                others = [*messages[:number], changed, *messages[number + 1 :]]
                if render(conversation, others) == text:
                    kinds.add(kind)
    return kinds


def _keys_of_functions(messages: list[ChatMessage]) -> set[str]:
    """Returns the keys that hold something to learn beside a tool's name, such as `arguments`."""
    functions = functions_in(messages)
    keys = {key for function in functions for key in function if function[key] not in EMPTY}
    return keys - (KNOWN_KEYS["calls"] - {"arguments"})


def _is_in(part: str, compact: str) -> bool:
    """Returns whether a text without white space has this `part`, as it is or as a JSON string."""
    spellings = part, json.dumps(part, ensure_ascii=False)
    return any("".join(spelling.split()) in compact for spelling in spellings)


def _changes(message: ChatMessage, field: str, is_whole: bool) -> Iterator[ChatMessage]:
    """Yields changes of a message that a template shows if it writes all of this `field`."""
    value = message[field]
    is_empty = value in EMPTY or not str(value).strip()
    if is_empty or field in ("role", "from", "train_detail", *FLAGS):
        return
    # The same text may have several names, of which a template reads one.
    names = [name for name in TEXTS if message.get(name) == value]
    if isinstance(value, str) and names:
        yield message | dict.fromkeys(names, value + PROBE)
        if not is_whole:
            yield message | dict.fromkeys(names, PROBE + value)
    elif isinstance(value, list):
        for number, item in enumerate(value):
            is_blank = field in TEXTS and not item["text"].strip()
            if not is_blank:
                yield message | {field: value[:number] + value[number + 1 :]}
    else:
        yield {key: item for key, item in message.items() if key != field}


def unknown_keys(conversation: Conversation) -> set[Field]:
    """Returns the keys that nothing reads in the parts, calls and ranges of the messages."""
    owners = dict.fromkeys(TEXTS, "parts") | {"tool_calls": "calls", "train_detail": "ranges"}
    kinds = set()
    for message in conversation.messages:
        for field, owner in owners.items():
            items = message.get(field)
            if not isinstance(items, list) or not all(isinstance(item, dict) for item in items):
                continue
            for item in items:
                keys = {key for key in item if item[key] not in EMPTY} - KNOWN_KEYS[owner]
                # A part of the type `thinking` would be learned as an answer.
                if field == "content" and not str(item.get("type") or "text").endswith("text"):
                    keys.add("type")
                kinds |= {Field(key, owner) for key in keys}
    return kinds
