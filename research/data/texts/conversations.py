"""Brings the records of fine-tuning tools into one form, a `Conversation`.

{"messages": [{"role": "user", "content": ...}, ...], "tools": [...]}           OpenAI
{"conversations": [{"from": "human", "value": ...}, ...], "system": ...}        ShareGPT
{"instruction": ..., "input": ..., "output": ..., "history": [[..., ...]]}      Alpaca
{"prompt": ..., "completion": ...}                          texts, or lists of messages
"""

import contextlib
import itertools
from collections.abc import Callable
from copy import deepcopy
from typing import Any, NamedTuple

from research.base.formats import Json
from research.data.files.file_contents import parse_json
from research.data.texts.flags import TEXTS, is_learned
from research.errors import UserError

ROLES = ("system", "user", "assistant", "tool", "developer", "ipython")
SPEAKERS = {
    **dict.fromkeys(("human", "prompter"), "user"),
    **dict.fromkeys(("gpt", "chatgpt", "bing", "bard", "bot", "model", "ai"), "assistant"),
    **dict.fromkeys(("observation", "function", "function_response"), "tool"),
}
"""Roles by their other names."""
CALLERS = ("function_call", "tool_call")
"""Speakers whose text is a call of the assistant."""
LISTS = ("messages", "conversations", "conversation")
PAIRS = (
    *itertools.product(
        ("prompt", "instruction", "question", "query"),
        ("completion", "output", "response", "answer"),
    ),
    ("input", "output"),
)
"""Fields of a question and its answer."""
MEDIA = ("images", "image", "videos", "video", "audios", "audio")

ChatMessage = dict[str, Any]


class Conversation(NamedTuple):
    """The content of one record."""

    messages: list[ChatMessage]
    variables: dict[str, Any]
    """Further variables of the chat template, such as `tools`."""
    place: str
    """Line and file, for errors."""
    fields: frozenset[str] = frozenset()
    """The fields of the record that were read."""

    @property
    def answers(self) -> list[int]:
        """Numbers of the messages of the assistant."""
        return [n for n, message in enumerate(self.messages) if message["role"] == "assistant"]

    def counts(self, number: int) -> bool:
        """Returns whether an answer is part of the loss."""
        return is_learned(self.messages[number], self.place)


def with_arguments(conversation: Conversation, change: Callable[[object], object]) -> Conversation:
    """Returns a conversation in which `change` has replaced the arguments of each call."""
    messages = deepcopy(conversation.messages)
    for function in functions_in(messages):
        if "arguments" in function:
            function["arguments"] = change(function["arguments"])
    return conversation._replace(messages=messages)


def functions_in(messages: list[ChatMessage]) -> list[Json]:
    """Returns the object with the name and the arguments of each call."""
    calls = [call for message in messages for call in message.get("tool_calls", ())]
    functions = [call.get("function", call) for call in calls]
    return [function for function in functions if isinstance(function, dict)]


def to_conversation(row: dict[str, Any], place: str) -> Conversation:
    """Returns the conversation of a record. Raises UserError if it has none, or if a field changes
    its meaning and cannot be used."""
    read = set[str]()

    def take(*names: str) -> Any:
        """Returns the first of these fields that is not empty."""
        read.update(name for name in names if row.get(name, True) in (None, "", []))
        name = next((name for name in names if row.get(name) not in (None, "", [])), "")
        read.add(name)
        return row.get(name) if name else None

    messages = take(*LISTS)
    if isinstance(cases := row.get("instances"), list) and [*map(type, cases)] == [dict]:
        row = take("instances")[0] | row  # Self-Instruct
    pair = next((p for p in PAIRS if all(row.get(name) is not None for name in p)), None)
    if messages is None and pair is not None:
        read.update(pair)
        question, answer = (row[name] for name in pair)
        if pair[0] != "input" and (extra := take("input", "context")) is not None:
            if not isinstance(question, str) or not isinstance(extra, str | int | float):
                raise UserError(f"{place} has an `input` or `context` that is no text: correct it")
            question = f"{question}\n\n{extra}" if question else str(extra)
        messages = [message | {"weight": 0} for message in _as_messages(question, "user", place)]
        messages += _as_messages(answer, "assistant", place)
    if isinstance(messages, str):
        messages = _objects(messages, "messages", place)
    if messages is None and row.get("conversations") == []:  # ShareGPT has such records
        return Conversation([], {}, place, frozenset(read))
    is_preference = bool(row.get("chosen") and row.get("rejected"))
    if not is_preference and (not isinstance(messages, list) or not messages):
        raise UserError(
            f'{place} has no `messages`: write {{"messages": [{{"role": "user", "content": ...}}]}}'
            ', {"prompt": ..., "completion": ...} or {"instruction": ..., "output": ...} in place '
            f"of its fields {', '.join(row):.200}"
        )
    messages = [*_history(take("history"), place), *(messages or ())]
    messages = [_checked(message, place) for message in messages]
    if is_preference and [message["role"] for message in messages[-1:]] != ["assistant"]:
        raise UserError(
            f"{place} has a `chosen` and a `rejected` answer, but chat data have one: make the "
            "chosen answer the last message, or use --data preferences"
        )
    variables = take("chat_template_kwargs") or {}
    if not isinstance(variables, dict):
        raise UserError(f"{place} has `chat_template_kwargs` that are no object: correct them")
    for name in ("tools", "documents"):
        if value := take(name):
            variables[name] = _objects(value, name, place)
    if name := next((name for name in MEDIA if row.get(name)), ""):
        raise UserError(f"{place} has `{name}`, but the model reads only text: remove them")
    if "tools" not in variables and (functions := take("functions")):
        functions = _objects(functions, "functions", place)
        variables["tools"] = [{"type": "function", "function": each} for each in functions]
    messages = _with_system(messages, take("system", "system_prompt"), place)
    if (weight := take("weight")) not in (None, 0, 1):
        raise UserError(f"{place} has the `weight` {weight!r}: use 0 or 1")
    verdicts = [take(name) for name in ("label", "kto_tag") if isinstance(row.get(name), bool)]
    if weight == 0 or False in verdicts:  # an example of a bad answer
        messages = [message | {"weight": 0} for message in messages]
    return Conversation(messages, variables, place, frozenset(read))


def _history(pairs: Any, place: str) -> list[Any]:
    """Returns the messages of earlier questions and answers."""
    if pairs is None or (isinstance(pairs, list) and all(isinstance(m, dict) for m in pairs)):
        return pairs or []
    if not isinstance(pairs, list) or not all(isinstance(p, list) and len(p) == 2 for p in pairs):
        raise UserError(
            f"{place} has a `history` that is no list of [question, answer]: correct it"
        )
    turns = (zip(("user", "assistant"), pair, strict=True) for pair in pairs)
    return [{"role": role, "content": text} for turn in turns for role, text in turn]


def _with_system(messages: list[ChatMessage], system: Any, place: str) -> list[ChatMessage]:
    if system is None or (messages[0]["role"], messages[0].get("content")) == ("system", system):
        return messages
    if messages[0]["role"] == "system":
        raise UserError(f"{place} has a field `system` and another system message: remove one")
    return [*_as_messages(system, "system", place), *messages]


def _in_usual_form(message: ChatMessage, place: str) -> ChatMessage:
    """Returns a message with the names of today's OpenAI form, for its calls and parts."""
    # Exports of tables give every message all fields. Templates ask whether a field exists.
    message = {key: item for key, item in message.items() if item is not None or key == "content"}
    # Beside `tool_calls`, the older field stays, and counts as left out.
    call = None if message.get("tool_calls") else message.pop("function_call", None)
    if message.get("role", message.get("from")) in CALLERS:
        call = message.pop("value", None) or message.get("content")
        message |= {"role": "assistant", "content": None}
    if call is not None:
        with contextlib.suppress(ValueError):
            call = parse_json(call) if isinstance(call, str) else call
        calls = _objects(call if isinstance(call, list) else [call], "tool_calls", place)
        message["tool_calls"] = [{"type": "function", "function": each} for each in calls]
    if isinstance(parts := message.get("content"), list):
        message["content"] = [_as_text(p) for p in parts if _kind(p) in (None, "text")]
        if thoughts := [_as_text(part) for part in parts if _kind(part) == "reasoning"]:
            message["reasoning_content"] = thoughts
        if texts := [part["value"] for part in parts if _kind(part) == "tool_call"]:
            _check_learned([part for part in parts if _kind(part) == "tool_call"], place)
            calls = _objects(f"[{','.join(texts)}]", "tool_calls", place)
            message["tool_calls"] = [{"type": "function", "function": each} for each in calls]
    return message


def _check_learned(calls: list[dict[str, Any]], place: str) -> None:
    if not all(is_learned(call, place) for call in calls):
        raise UserError(f"{place} excludes a call from the loss: flag its whole message")


def _kind(part: Any) -> Any:
    """Returns the type of a part that has its text in `value`, as LLaMA-Factory writes it."""
    is_known = isinstance(part, dict) and isinstance(part.get("value"), str) and "text" not in part
    return (
        part["type"]
        if is_known and part.get("type") in ("text", "reasoning", "tool_call")
        else None
    )


def _as_text(part: Any) -> Any:
    if _kind(part) is None:
        return part
    others = {key: item for key, item in part.items() if key != "value"}
    return others | {"type": "text", "text": part["value"]}


def texts_of(message: ChatMessage, field: str = "content") -> list[str]:
    """Returns the texts in a field of a message: none, one, or those of a list of parts."""
    value = message.get(field)
    if isinstance(value, list):
        return [part["text"] for part in value]
    return [value] if isinstance(value, str) else []


def _as_messages(value: Any, role: str, place: str) -> list[ChatMessage]:
    messages = value if isinstance(value, list) else [{"role": role, "content": value}]
    return [_checked(message, place) for message in messages]


def _objects(value: Any, name: str, place: str) -> list[dict[str, Any]]:
    """Returns a list of objects. Tables often store it, or each object, as JSON text."""
    try:
        objects = parse_json(value) if isinstance(value, str) else value
        if isinstance(objects, list):
            objects = [parse_json(each) if isinstance(each, str) else each for each in objects]
    except ValueError:
        objects = None
    if not isinstance(objects, list) or not all(isinstance(each, dict) for each in objects):
        raise UserError(f"{place} has `{name}` that are no list of JSON objects: correct them")
    return objects


def role_of(speaker: object) -> object:
    """Returns the role that a `speaker` names, such as "user" for "Human", or else the speaker."""
    if speaker in CALLERS:
        return "assistant"
    name = str(speaker).lower()
    return name if name in ROLES else SPEAKERS.get(name, speaker)


def _checked(message: Any, place: str) -> ChatMessage:
    if not isinstance(message, dict):
        raise UserError(f"{place} has a message that is no object: give it `role` and `content`")
    message = _in_usual_form(message, place)
    if "role" not in message and isinstance(speaker := message.get("from"), str):
        message = message | {"role": speaker}
        if not message.get("content"):
            message["content"] = message.pop("value", message.get("content", message.get("text")))
    elif "content" not in message and "value" in message:
        message = message | {"content": message["value"]}
    role = role_of(message.get("role"))
    message = message | {"role": role}
    content = message.get("content")
    if role not in ROLES:
        raise UserError(f"{place} has the role {role!r}: use {', '.join(ROLES)}")
    if "tool_calls" in message:
        message["tool_calls"] = _objects(message["tool_calls"], "tool_calls", place)
        _check_learned([*message["tool_calls"], *functions_in([message])], place)
    for parts in (message[field] for field in TEXTS if isinstance(message.get(field), list)):
        if not all(isinstance(p, dict) and isinstance(p.get("text"), str) for p in parts):
            raise UserError(
                f"{place} has a part of a message that is no text: leave out images and sounds, "
                'and write texts as {"type": "text", "text": ...}'
            )
    if not isinstance(content, str | list) and not (content is None and message.get("tool_calls")):
        raise UserError(f"{place} has a message of the {role} without a text as its `content`")
    return message
