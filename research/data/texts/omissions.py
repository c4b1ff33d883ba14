"""Finds what a chat template leaves out: a part is left out if its change does not show."""

import json
from collections.abc import Callable, Iterator
from copy import deepcopy
from typing import NamedTuple

from research.base.formats import Json
from research.data.texts.conversations import (
    ChatMessage,
    Conversation,
    functions_in,
    role_of,
    texts_of,
)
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
    if Field("tool_calls", "assistant messages") not in kinds:  # a lost call implies its parts
        for key, others in _without_parts_of_calls(messages):
            if render(conversation, others) == text:
                kinds.add(Field(key, "calls"))
    return kinds


def _without_parts_of_calls(messages: list[ChatMessage]) -> Iterator[tuple[str, list[ChatMessage]]]:
    """Yields each key of a call that holds something to learn, and the messages without it.
    Arguments are removed one at a time, since a template may write only those that it knows."""
    for number, function in enumerate(functions_in(messages)):
        for key in _filled_keys(function) - (KNOWN_KEYS["calls"] - {"arguments"}):
            has_arguments = key == "arguments" and isinstance(function[key], dict)
            for name in _filled_keys(function[key]) if has_arguments else [key]:
                others = deepcopy(messages)
                changed = functions_in(others)[number]
                owner = changed[key] if has_arguments else changed
                del owner[name]
                yield key, others


def _filled_keys(item: Json) -> set[str]:
    return {key for key in item if item[key] not in EMPTY}


def is_emptied(conversation: Conversation, number: int, text: str, render: Render) -> bool:
    """Returns whether an answer says something, but the `text` has an empty turn in its place."""
    messages = list(conversation.messages)
    answer = messages[number]
    texts = [part for field in TEXTS for part in texts_of(answer, field)]
    if not answer.get("tool_calls") and not "".join(texts).strip():
        return False
    others = {key: item for key, item in answer.items() if key not in (*TEXTS, "tool_calls")}
    # A template that reads only lists of parts may raise for an empty text, and drop any other.
    for content in ("", PROBE):
        messages[number] = others | {"content": content}
        if render(conversation, messages) == text:
            return True
    return False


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
    """Returns the keys that nothing reads in the messages, and in their parts, calls and ranges."""
    owners = dict.fromkeys(TEXTS, "parts") | {"tool_calls": "calls", "train_detail": "ranges"}
    kinds = set()
    for message in conversation.messages:
        if message.get("from") and role_of(message["from"]) != message["role"]:
            kinds.add(Field("from", "messages with another `role`"))
        for call in message.get("tool_calls", ()):
            function = call.get("function", call)
            for key in _filled_keys(call) & {"name", "arguments"}:
                if not isinstance(function, dict) or function.get(key) != call[key]:
                    kinds.add(Field(key, "calls outside their `function`"))
        for field, owner in owners.items():
            items = message.get(field)
            if not isinstance(items, list) or not all(isinstance(item, dict) for item in items):
                continue
            for item in items:
                keys = _filled_keys(item) - KNOWN_KEYS[owner]
                # A part of the type `thinking` would be learned as an answer.
                if field == "content" and not str(item.get("type") or "text").endswith("text"):
                    keys.add("type")
                kinds |= {Field(key, owner) for key in keys}
    return kinds
