"""Finds what a chat template leaves out: a part is left out if its change does not show."""

from collections.abc import Callable, Iterator
from typing import NamedTuple

from research.data.texts.conversations import ChatMessage, Conversation, texts_of, with_arguments
from research.data.texts.flags import FLAGS, TEXTS

PROBE = "\ue000answer\ue001"
"""Text that replaces an answer to show its place. These characters have no meaning in Unicode."""

Render = Callable[[Conversation, list[ChatMessage]], str | None]
"""Returns the text of a conversation with other messages (None: the template refuses them)."""


class Field(NamedTuple):
    """A kind of content, such as the `thinking` of assistant messages."""

    name: str
    owner: str = ""

    def __str__(self) -> str:
        return f"the `{self.name}` of {self.owner}" if self.owner else f"the `{self.name}`"


def omissions(conversation: Conversation, text: str, render: Render) -> set[Field]:
    """Returns the kinds of content that the `text` of a conversation lacks."""
    messages, kinds = conversation.messages, set[Field]()
    for name in ("tools", "documents"):
        if name in conversation.variables:
            without = conversation._replace(variables=conversation.variables | {name: None})
            if render(without, messages) == text:
                kinds.add(Field(name))
    emptied = with_arguments(conversation, lambda arguments: type(arguments)()).messages
    if emptied != messages and render(conversation, emptied) == text:
        kinds.add(Field("arguments", "calls"))
    compact = "".join(text.split())
    for number, message in enumerate(messages):
        for field in message:
            kind = Field(field, f"{message['role']} messages")
            for changed in () if kind in kinds else _changes(message, field):
                others = [*messages[:number], changed, *messages[number + 1 :]]
                if render(conversation, others) == text:
                    kinds.add(kind)
            # A template can also cut an answer, as at the end of its thoughts.
            parts = texts_of(message, field) if field in TEXTS else []
            is_cut = any("".join(part.split()) not in compact for part in parts)
            if is_cut and message["role"] == "assistant":
                kinds.add(kind)
    return kinds


def _changes(message: ChatMessage, field: str) -> Iterator[ChatMessage]:
    """Yields changes of a message that a template shows if it writes all of this `field`."""
    value = message[field]
    is_empty = value in (None, [], {}) or not str(value).strip()
    if is_empty or field in ("role", "from", "train_detail", *FLAGS):
        return
    if isinstance(value, str) and value in (message.get(name) for name in TEXTS):
        # The same text may have several names, of which a template reads one.
        yield message | {name: value + PROBE for name in TEXTS if message.get(name) == value}
    elif isinstance(value, list):
        yield message | {field: value[:-1]}
    else:
        yield {key: item for key, item in message.items() if key != field}


def unknown_keys(conversation: Conversation) -> set[Field]:
    """Returns the keys of parts that nothing reads."""
    values = (message.get(field) for message in conversation.messages for field in TEXTS)
    parts = (part for value in values if isinstance(value, list) for part in value)
    keys = {key for part in parts for key, item in part.items() if item}
    return {Field(key, "parts") for key in keys - {"type", "text", *FLAGS}}
