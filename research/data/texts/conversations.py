"""Reads conversations, and turns them into tokens with a chat template.

The files are JSON Lines, JSON lists, Parquet, Arrow or CSV, in the forms of fine-tuning tools:

    {"messages": [{"role": "user", "content": ...}, ...], "tools": [...]}           OpenAI
    {"conversations": [{"from": "human", "value": ...}, ...], "system": ...}        ShareGPT
    {"instruction": ..., "input": ..., "output": ..., "history": [[..., ...]]}      Alpaca
    {"prompt": ..., "completion": ...}                          texts, or lists of messages

`transformers` runs the template, and the whole text is tokenized at once. So the tokens are those
of `apply_chat_template`. An answer is what the template marks with `{% generation %}`. Without
marks, it is the text that a message of the assistant adds after the generation prompt. The token
that ends the turn always belongs to the answer.
"""

import contextlib
import itertools
import json
import re
from collections.abc import Callable, Collection, Generator, Iterator
from copy import copy, deepcopy
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from research.base.file_status import is_dir, is_file
from research.data.files.download import local_data
from research.data.files.file_contents import encoding_of, ending, open_bytes, parse_json
from research.data.files.finder import Found, find_files
from research.data.readers import read as reader
from research.data.texts.flags import FLAGS, TEXTS, is_learned, with_masks
from research.data.tokenizers.auto_tokenizer import quiet_transformers
from research.data.tokenizers.tokenizer import SubwordTokenizer
from research.errors import UserError

ROLES = ("system", "user", "assistant", "tool", "developer", "ipython")
SPEAKERS = {
    **dict.fromkeys(("human", "prompter"), "user"),
    **dict.fromkeys(("gpt", "chatgpt", "bing", "bard", "bot", "model", "ai"), "assistant"),
    **dict.fromkeys(("observation", "function", "function_response"), "tool"),
}
"""Roles by their other names."""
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
NO_TEXTS = {"weight", "label", "kto_tag", "history", "chat_template_kwargs", *MEDIA}
"""Fields that a spreadsheet can only spell. Messages and tools may be JSON text in any file."""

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


def find_conversations(source: str) -> Found:
    """Returns the files of a path, a folder or a pattern. Raises UserError if there are none."""
    endings = (".jsonl", ".ndjson", ".parquet", ".arrow")

    def has_conversations(file: Path) -> bool:  # other .json files describe the data
        is_json = ending(file) == ".json"
        return ending(file) in endings or (is_json and _has_records(file))

    found = find_files(source, has_conversations, lambda file: ending(file) in reader.CSV)
    reader.check_other_formats(found)
    if not found.files:
        raise UserError(
            f"there are no conversations at {source!r}: set --data.source to a .jsonl, .json, "
            ".csv or .parquet file, to a folder of them, or to a pattern"
        )
    if not is_dir(Path(source)):
        found.files.sort(key=str)
    return found


def _has_records(path: Path) -> bool:
    with contextlib.suppress(UserError), contextlib.closing(read_records(path)) as records:
        for place, row, _ in records:
            return bool(to_conversation(row, place))
    with open_bytes(path) as file:  # a damaged list is an error, and no description
        return re.match(rb"\W*\[", file.peek(100)[:100]) is not None


def read_records(
    path: Path, names: Collection[str | None] = ()
) -> Generator[tuple[str, dict[str, Any], bytes]]:
    """Yields the records of a file, each with its place and with its bytes for a digest.

    The texts in a spreadsheet keep their white space. Its columns with `names`, such as those of
    clients, are no texts.
    """
    records: Iterator[tuple[str, Any]] = reader.read_records(path, _is_conversation, alone=LISTS)
    if reader.is_spreadsheet(path):
        for place, cells in records:
            for name in cells:
                if name in names or name.lower() in (*NO_TEXTS, "split"):
                    cells[name] = cells[name].replace("\u00a0", " ").strip()
            yield place, _with_values(cells), json.dumps(cells).encode()
        return
    lines, start = _stored_lines(path), list(itertools.islice(records, 1))
    if start and start[0][0].startswith("row") and _are_messages([start[0][1]]):
        start += records
        if _are_messages(messages := [row for _, row in start]):  # the file is one conversation
            start = [(start[0][0], messages)]
    is_stored = is_file(path)  # a pipe can be read only once
    for place, row in itertools.chain(start, records):
        if not (content := next(lines, b"") if is_stored and place.startswith("line") else b""):
            row = json.loads(content := json.dumps(row, default=repr).encode())
        if not isinstance(row, dict | list):
            raise UserError(f"{place} is no JSON object: write each conversation in its own line")
        yield place, row if isinstance(row, dict) else {"messages": row}, content


def _with_values(cells: dict[str, str]) -> dict[str, Any]:
    """Returns a row of a spreadsheet, with the numbers, truth values and lists that its cells spell
    in the fields that are no texts. A header such as `Prompt` names the field `prompt`."""
    known = {*LISTS, *itertools.chain(*PAIRS), *NO_TEXTS, "system", "context", "tools"}
    known -= cells.keys()
    cells = {name.lower() if name.lower() in known else name: cell for name, cell in cells.items()}
    row: dict[str, Any] = dict(cells)
    for name in cells.keys() & NO_TEXTS:
        is_truth = cells[name].lower() in ("true", "false")
        with contextlib.suppress(ValueError):  # `to_conversation` explains what it needs
            row[name] = parse_json(cells[name].lower() if is_truth else cells[name])
    return row


def _are_messages(rows: list[Any]) -> bool:
    return all(isinstance(r, dict) and "role" in r and not _is_conversation(r) for r in rows)


def _is_conversation(row: dict[str, Any]) -> bool:
    """Returns whether a record has the fields of a conversation, even if it has a mistake."""
    has_pair = any(all(row.get(name) is not None for name in pair) for pair in PAIRS)
    with contextlib.suppress(UserError):
        return bool(to_conversation(deepcopy(row), ""))
    return has_pair or any(_has_roles(row.get(name)) for name in LISTS)


def _has_roles(messages: object) -> bool:
    if not (isinstance(messages, list) and messages):
        return False
    return all(isinstance(message, dict) and "role" in message for message in messages)


def _stored_lines(path: Path) -> Iterator[bytes]:
    """Yields the lines of a file as the digests of runs have them."""
    with open_bytes(path) as file:
        lines: Any = file
        if (encoding := encoding_of(file.peek(4))) in ("utf-16", "utf-32"):
            lines = file.read().decode(encoding, "replace").encode().splitlines(keepends=True)
        yield from (line for line in lines if line.removeprefix(b"\xef\xbb\xbf").strip())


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
    messages = [_in_usual_form(message, place) for message in messages]
    messages = [_checked(message, place) for message in messages]
    if is_preference and [message["role"] for message in messages[-1:]] != ["assistant"]:
        raise UserError(
            f"{place} has a `chosen` and a `rejected` answer, but chat data have one: make the "
            "chosen answer the last message"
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


def _in_usual_form(message: Any, place: str) -> Any:
    """Returns a message with the names of today's OpenAI form, for its calls and parts."""
    if not isinstance(message, dict):
        return message
    message = {key: item for key, item in message.items() if item is not None or key == "content"}
    call = message.pop("function_call", None)
    if message.get("role", message.get("from")) in ("function_call", "tool_call"):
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
            if not all(is_learned(part, place) for part in parts if _kind(part) == "tool_call"):
                raise UserError(f"{place} excludes a call from the loss: flag its whole message")
            calls = _objects(f"[{','.join(texts)}]", "tool_calls", place)
            message["tool_calls"] = [{"type": "function", "function": each} for each in calls]
    return message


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
    """Returns a list of objects, which tables often store as JSON text."""
    try:
        objects = parse_json(value) if isinstance(value, str) else value
    except ValueError:
        objects = None
    if not isinstance(objects, list) or not all(isinstance(each, dict) for each in objects):
        raise UserError(f"{place} has `{name}` that are no list of JSON objects: correct them")
    return objects


def _checked(message: Any, place: str) -> ChatMessage:
    if not isinstance(message, dict):
        raise UserError(f"{place} has a message that is no object: give it `role` and `content`")
    if "role" not in message and isinstance(speaker := message.get("from"), str):
        message = message | {"role": speaker}
        message["content"] = message.pop("value", message.get("content", message.get("text")))
    elif "content" not in message and "value" in message:
        message = message | {"content": message["value"]}
    if isinstance(speaker := message.get("role"), str) and speaker not in ROLES:
        role = SPEAKERS.get(speaker.lower(), speaker.lower())
        message = message | {"role": role if role in ROLES else speaker}
    # Exports of tables give every message all fields. Templates ask whether a field exists.
    message = {key: item for key, item in message.items() if item is not None or key == "content"}
    role, content = message.get("role"), message.get("content")
    if role not in ROLES:
        raise UserError(f"{place} has the role {role!r}: use {', '.join(ROLES)}")
    if "tool_calls" in message:
        message["tool_calls"] = _objects(message["tool_calls"], "tool_calls", place)
    for parts in (message[field] for field in TEXTS if isinstance(message.get(field), list)):
        if not all(isinstance(p, dict) and isinstance(p.get("text"), str) for p in parts):
            raise UserError(
                f"{place} has a part of a message that is no text: leave out images and sounds, "
                'and write texts as {"type": "text", "text": ...}'
            )
    if not isinstance(content, str | list) and not (content is None and message.get("tool_calls")):
        raise UserError(f"{place} has a message of the {role} without a text as its `content`")
    return message


PLAIN_TEMPLATE = (
    r"{{ bos_token or '' }}"
    r"{{ 'Tools: ' ~ tools | tojson ~ '\n\n' if tools else '' }}"
    r"{% for message in messages %}{{ message.role | capitalize }}: {{ message.content }}"
    r"{{ message.tool_calls | tojson if message.tool_calls else '' }}"
    r"{{ eos_token or '\n\n' if message.role == 'assistant' else '\n\n' }}{% endfor %}"
    r"{{ 'Assistant:' if add_generation_prompt else '' }}"
)
"""The template of models without one, such as GPT-2."""

MARKS = re.compile(r"\{%[-+]?\s*generation\s*[-+]?%\}")
PROBE = "\ue000answer\ue001"
"""Text that replaces an answer to show its place. These characters have no meaning in Unicode."""
REPLY = "\ue000reply\ue001"

Span = tuple[int, int]


class Field(NamedTuple):
    """A kind of content, such as the `thinking` of assistant messages."""

    name: str
    owner: str = ""

    def __str__(self) -> str:
        return f"the `{self.name}` of {self.owner}" if self.owner else f"the `{self.name}`"


class TurnEnd(NamedTuple):
    """How a template ends an answer, or a call of tools."""

    tokens: list[int]
    """The token after the last answer, and that after an earlier one if it differs."""
    following: str
    """The text up to the content of the next message."""


def _read_template(path: str) -> str:
    try:
        return Path(local_data(path)).read_text(encoding="utf-8-sig")
    except (OSError, UnicodeError) as error:
        raise UserError(
            f"--data.template {path} cannot be read ({error}): give a Jinja file"
        ) from error


def with_template(tokenizer: SubwordTokenizer, path: str | None, text: str) -> SubwordTokenizer:
    """Returns `tokenizer` with the chat template in the file `path`, or else in `text`, or else
    with its own or the plain one. The tokens that end its turns also end generation.

    Raises UserError if the file cannot be read.
    """
    template: Any = text or tokenizer.settings.get("chat_template") or PLAIN_TEMPLATE
    if path is not None:
        template = _read_template(path)
    elif text.startswith('[{"name": '):
        with contextlib.suppress(ValueError):
            template = json.loads(text)
    result = copy(tokenizer)
    result.settings = tokenizer.settings | {"chat_template": template}
    result.add_ends(ChatTemplate(result).end_tokens)
    return result


def template_text(tokenizer: SubwordTokenizer) -> str:
    """Returns the `text` for `with_template`. Several named templates become a JSON list."""
    template = tokenizer.settings["chat_template"]
    return template if isinstance(template, str) else json.dumps(template, sort_keys=True)


class ChatTemplate:
    """The chat template of a tokenizer."""

    def __init__(self, tokenizer: SubwordTokenizer):
        self._tokenizer = tokenizer
        templates: Any = tokenizer.settings.get("chat_template") or PLAIN_TEMPLATE
        self._templates = {"default": templates}
        if isinstance(templates, list):
            named = {each["name"]: each["template"] for each in templates}
            self._templates = {"default": PLAIN_TEMPLATE} | named
        names = [name for name in tokenizer.settings if name.endswith("_token")]
        special = {name: tokenizer.special_text(name) for name in names}
        self._special = {name: text for name, text in special.items() if isinstance(text, str)}
        self.omitted: dict[Field, list[str]] = {}
        """Places of the conversations in which the template has left out each field."""
        self.has_adjusted = False
        """Whether flags, parsed arguments or a missing end have changed any tokens or targets."""

    @property
    def end_tokens(self) -> list[int]:
        """All tokens that end a turn of the assistant."""
        return sorted({token for end in self._ends for token in end.tokens})

    @cached_property
    def _ends(self) -> tuple[TurnEnd, TurnEnd]:
        """The ends of an answer and of a call of tools."""
        answer: ChatMessage = {"role": "assistant"} | dict.fromkeys(TEXTS, PROBE)
        end = self._end([answer], {"role": "user"}, {}, self._tokenizer.ends())
        schema = {"type": "object", "properties": {"x": {"type": "string", "description": "x"}}}
        tool = {"name": "f", "description": "f", "parameters": schema}
        function = {"name": "f", "arguments": {"x": PROBE}}
        call = {"id": "call00001", "type": "function", "function": function}
        calls = [{"role": "assistant", "content": "", "tool_calls": [call] * n} for n in (2, 1)]
        result = {"role": "tool", "name": "f", "tool_call_id": call["id"]}
        variables = {"tools": [{"type": "function", "function": tool}]}
        return end, self._end(calls, result, variables, end.tokens)

    def _end(
        self,
        answers: list[ChatMessage],
        reply: ChatMessage,
        variables: dict[str, Any],
        known: list[int],
    ) -> TurnEnd:
        """Returns the end of the first of these `answers` that the template takes.

        Its tokens are added ones that follow the last probe, and do not separate the probes. A
        `known` end is preferred, and serves if the template has none.
        """
        question = {"role": "user", "content": "?"}
        last = continued = ""
        for answer in answers:
            probe = self._with_known_calls(Conversation([question, answer], variables, ""))
            if last := self._text_or_none(probe, probe.messages) or "":
                messages = [*probe.messages, reply | {"content": REPLY}]
                continued = self._text_or_none(probe, messages) or ""
                break
        parts = last.split(PROBE)[1:] or [""]
        following = "".join(continued.split(PROBE)[1:][-1:]).partition(REPLY)[0]
        inside = self._tokenizer.added_tokens_in("".join(parts[:-1]))
        closing, between = map(self._tokenizer.added_tokens_in, (parts[-1], following))
        usual = [token for token in closing if token in known and token in between]
        closing, between = ([t for t in tokens if t not in inside] for tokens in (closing, between))
        # GLM writes nothing after an answer, and stops at the token that opens the next turn.
        return TurnEnd(usual[:1] or closing[:1] + between[:1] or known[:1], following)

    def ask(self, question: str) -> str:
        """Returns the text of a conversation that begins with a `question`, up to the answer."""
        messages = [{"role": "user", "content": question}]
        return self._text(Conversation(messages, {}, "the prompt"), messages, prompt=True)

    def tokens(
        self, conversation: Conversation, max_bytes: int | None = None
    ) -> tuple[np.ndarray, np.ndarray]:
        """Returns the tokens of a conversation, and which of them belong to an answer that counts.

        Raises UserError if the template refuses the conversation, or does not show its answers.
        """
        given = conversation
        messages, masks = with_masks(given.messages, given.place)
        self.has_adjusted |= bool(masks) or any(m.get("masked") for m in messages)
        conversation = self._with_known_calls(given._replace(messages=messages))
        text, marked = self._render(conversation, conversation.messages)
        if max_bytes and (size := len(text.encode())) > max_bytes:
            raise UserError(
                f"{conversation.place} has {size:,} bytes of text, and the limit for a "
                f"conversation is {max_bytes:,}: shorten or remove it, or raise --data.max-bytes"
            )
        counted = [number for number in conversation.answers if conversation.counts(number)]
        has_marks = MARKS.search(self._source(conversation)) is not None
        if has_marks and counted == conversation.answers:
            spans = marked
        elif has_marks and len(marked) == len(conversation.answers):
            spans = [marked[conversation.answers.index(number)] for number in counted]
        else:
            spans = [self._span(conversation, number, text) for number in counted]
        if counted and not any(start < end for start, end in spans):
            raise _no_answer(conversation)
        for kind in self._omissions(conversation, text) | _unknown_in_parts(given):
            self.omitted.setdefault(kind, []).append(given.place)
        is_answer, is_excluded = np.zeros((2, len(text) + 1), bool)  # by character
        for start, end in spans:
            is_answer[start:end] = True
        for (number, field), learned in masks.items():
            start, learned = self._located(conversation, number, field, learned, text)
            is_answer[start : start + len(learned)] |= learned
            is_excluded[start : start + len(learned)] = ~learned
        tokens, places = self._tokenizer.encode_with_places(text)
        last = places[:, 1] - 1
        first = np.minimum(places[:, 0], last)  # a space can have an empty place
        excluded = np.append(0, is_excluded.cumsum())  # before each character
        is_target = (is_answer[first] | is_answer[last]) & (excluded[first] == excluded[last + 1])
        ranges = [(np.searchsorted(last, a), np.searchsorted(first, b)) for a, b in spans]
        final = messages[-1] if len(messages) - 1 in counted else None
        return self._with_ends(tokens, is_target, ranges, final)

    def _with_ends(
        self,
        tokens: np.ndarray,
        is_target: np.ndarray,
        answers: list[tuple[np.intp, np.intp]],
        final: ChatMessage | None,
    ) -> tuple[np.ndarray, np.ndarray]:
        """Returns tokens and targets in which each of the `answers` reaches the end of its turn.
        If the template does not end the `final` answer, that token is added."""
        ends = self._tokenizer.ends() + self.end_tokens
        places = np.flatnonzero(np.isin(tokens, ends))
        has_end = True
        for start, end in answers:
            # The marks of a template may end before its token does, and GLM's opens the next turn.
            later = places[places >= start]
            gap = self._tokenizer.decode(tokens[end : later[0] + 1]).strip() if len(later) else None
            has_end = gap is not None and any(gap in each.following for each in self._ends)
            if has_end and gap:
                is_target[end : later[0] + 1] = True
                self.has_adjusted = True
        missing = self._ends[1 if final and final.get("tool_calls") else 0].tokens[:1]
        if has_end or final is None or not missing:
            return tokens, is_target
        self.has_adjusted = True
        return np.append(tokens[:end], np.int32(missing[0])), np.append(is_target[:end], True)

    def _located(
        self, conversation: Conversation, number: int, field: str, learned: np.ndarray, text: str
    ) -> tuple[int, np.ndarray]:
        """Returns where a message's `field` begins in the `text`, and the part of its mask
        `learned` that is left after the template has trimmed it."""
        messages = [dict(message) for message in conversation.messages]
        value = messages[number][field]
        space = len(value) - len(value.lstrip())
        messages[number][field] = value[:space] + PROBE + value[space:]
        head, found, _ = self._text(conversation, messages).partition(PROBE)
        if not found and value.strip() not in text:  # it counts as left out
            return 0, learned[:0]
        if found and text.startswith(value, len(head) - space):
            return len(head) - space, learned
        if found and text.startswith(value.strip(), len(head)):
            return len(head), learned[space : len(value.rstrip())]
        raise UserError(
            f"the chat template rewrites a text with flags in {conversation.place}: write thoughts "
            "as `reasoning_content`, or flag only whole answers"
        )

    def _span(self, conversation: Conversation, number: int, text: str) -> Span:
        """Returns the characters of message `number` in the `text` of the whole conversation."""
        earlier, later = conversation.messages[:number], conversation.messages[number + 1 :]
        before = self._text(conversation, earlier, prompt=True) if earlier else None
        after = self._text(conversation, conversation.messages[: number + 1]) if later else text
        if before is not None and after.startswith(before) and text.startswith(after):
            return len(before), len(after)
        # The template writes a message differently once others follow: it drops thoughts, or moves
        # the system prompt. A probe in place of the answer shows what surrounds it in the end.
        probe: ChatMessage = {"role": "assistant", "content": PROBE}
        plain, _, closing = self._text(conversation, [*earlier, probe]).partition(PROBE)
        call_start = ""  # the text of a call before the tool's name
        if (call := _probing_call(conversation.messages[number])) is not None:
            opening, found, rest = self._text(conversation, [*earlier, call]).partition(PROBE)
            if found:
                probe, closing, call_start = call, rest, opening[_shared_start(plain, opening) :]
        head, found, tail = self._text(conversation, [*earlier, probe, *later]).partition(PROBE)
        closing, tail = closing.replace(PROBE, ""), tail.replace(PROBE, "")
        shared = _shared_start(closing, tail)
        if shared < len(closing):  # two different tokens can begin with the same characters
            ends = self._tokenizer.encode_with_places(tail)[1][:, 1]
            shared = int(ends[ends <= shared].max(initial=0))
        if not found or not text.endswith(tail[shared:]):
            raise _no_answer(conversation)
        start = _shared_start(head, text) - _shared_start(call_start[::-1], head[::-1])
        if before is not None and text.startswith(before):
            start = len(before)
        return start, len(text) - len(tail[shared:])

    def _with_known_calls(self, conversation: Conversation) -> Conversation:
        """Returns the conversation in a known form. The arguments of its calls are objects, unless
        the template needs JSON text."""
        if not any(message.get("tool_calls") for message in conversation.messages):
            return self._in_known_form(conversation)
        parsed: list[object] = []

        def as_object(arguments: object) -> object:
            if not isinstance(arguments, str) or arguments.lstrip()[:1] not in ("{", ""):
                return arguments  # such as the code for an interpreter
            try:
                parsed.append(parse_json(arguments.strip() or "{}"))
            except ValueError as error:
                raise UserError(
                    f"{conversation.place} has `arguments` that are no JSON ({error}): correct them"
                ) from None
            return parsed[-1]

        def as_text(value: object) -> object:
            return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)

        objects = self._in_known_form(_with_arguments(conversation, as_object))
        text = self._text_or_none(objects, objects.messages)
        if text is None or any(str(each) in text for each in parsed if each):  # Python's spelling
            return self._in_known_form(_with_arguments(conversation, as_text))
        self.has_adjusted |= bool(parsed)
        return objects

    def _in_known_form(self, conversation: Conversation) -> Conversation:
        """Returns the conversation with plain texts as contents, unless the template knows what to
        do with its lists of parts and missing contents.

        `apply_chat_template` removes a content of None. Some older templates need it.
        """
        messages = conversation.messages
        if all(isinstance(message.get("content"), str) for message in messages):
            return conversation
        plain = [message | {"content": "".join(texts_of(message))} for message in messages]
        without_none = [{k: v for k, v in m.items() if v is not None} for m in messages]
        parts = [part.strip() for message in messages for part in texts_of(message)]
        reference = self._text_or_none(conversation, plain)
        for form in (without_none, [{"content": None} | message for message in messages]):
            if (text := self._text_or_none(conversation, form)) is None:
                continue
            if reference is None or not (
                any(text.count(python) > reference.count(python) for python in ("None", "'text': "))
                or any(part in reference and part not in text for part in parts)
            ):
                return conversation._replace(messages=form)
        return conversation._replace(messages=plain)

    def _omissions(self, conversation: Conversation, text: str) -> set[Field]:
        """Returns the kinds of content that the `text` of a conversation lacks."""
        messages, kinds = conversation.messages, set[Field]()
        for name in ("tools", "documents"):
            if name in conversation.variables:
                without = conversation._replace(variables=conversation.variables | {name: None})
                if self._text_or_none(without, messages) == text:
                    kinds.add(Field(name))
        emptied = _with_arguments(conversation, lambda arguments: type(arguments)()).messages
        if emptied != messages and self._text_or_none(conversation, emptied) == text:
            kinds.add(Field("arguments", "calls"))
        compact = "".join(text.split())
        for number, message in enumerate(messages):
            for field in message:
                kind = Field(field, f"{message['role']} messages")
                for changed in () if kind in kinds else _changes(message, field):
                    others = [*messages[:number], changed, *messages[number + 1 :]]
                    if self._text_or_none(conversation, others) == text:
                        kinds.add(kind)
                # A template can also cut an answer, as at the end of its thoughts.
                parts = texts_of(message, field) if field in TEXTS else []
                is_cut = any("".join(part.split()) not in compact for part in parts)
                if is_cut and message["role"] == "assistant":
                    kinds.add(kind)
        return kinds

    def _text_or_none(self, conversation: Conversation, messages: list[ChatMessage]) -> str | None:
        try:
            return self._text(conversation, messages)
        except UserError:
            return None

    def _source(self, conversation: Conversation) -> str:
        has_own = conversation.variables.get("tools") and "tool_use" in self._templates
        return self._templates["tool_use" if has_own else "default"]

    def _text(
        self, conversation: Conversation, messages: list[ChatMessage], prompt: bool = False
    ) -> str:
        return self._render(conversation, messages, prompt)[0]

    def _render(
        self, conversation: Conversation, messages: list[ChatMessage], prompt: bool = False
    ) -> tuple[str, list[Span]]:
        """Returns the text of `messages` and its marked answers. With `prompt`, the beginning of a
        further answer follows."""
        quiet_transformers()
        from jinja2 import TemplateSyntaxError
        from transformers.utils.chat_template_utils import render_jinja_template

        source = self._source(conversation)
        variables: dict[str, Any] = self._special | conversation.variables
        try:
            rendered: Any = render_jinja_template(
                [messages],
                chat_template=source,
                add_generation_prompt=prompt,
                return_assistant_tokens_mask=MARKS.search(source) is not None,
                **variables,
            )
        except TemplateSyntaxError as error:
            raise UserError(
                f"the chat template is wrong ({error}): give another one with --data.template"
            ) from error
        except Exception as error:  # a template is a program
            raise UserError(
                f"the chat template refuses {conversation.place}: {error}; change the "
                "conversation, or give another template with --data.template"
            ) from error
        texts, spans = rendered
        return texts[0], spans[0] if spans else []


def _with_arguments(conversation: Conversation, change: Callable[[object], object]) -> Conversation:
    messages = deepcopy(conversation.messages)
    for call in (call for message in messages for call in message.get("tool_calls", ())):
        function = call.get("function", call)
        if isinstance(function, dict) and "arguments" in function:
            function["arguments"] = change(function["arguments"])
    return conversation._replace(messages=messages)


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


def _unknown_in_parts(conversation: Conversation) -> set[Field]:
    values = (message.get(field) for message in conversation.messages for field in TEXTS)
    parts = (part for value in values if isinstance(value, list) for part in value)
    keys = {key for part in parts for key, item in part.items() if item}
    return {Field(key, "parts") for key in keys - {"type", "text", *FLAGS}}


def _probing_call(answer: ChatMessage) -> ChatMessage | None:
    """Returns an `answer` with `PROBE` before the name of its first tool (None: it calls none).

    A call must stay a call, because templates check that a result follows one.
    """
    first, *others = answer.get("tool_calls") or [{}]
    function = first.get("function", first)
    if not isinstance(function, dict) or not isinstance(function.get("name"), str):
        return None
    function = function | {"name": PROBE + function["name"]}
    first = first | {"function": function} if "function" in first else function
    return answer | {"tool_calls": [first, *others]}


def _shared_start(first: str, second: str) -> int:
    """Returns the number of characters with which both texts begin."""
    pairs = enumerate(zip(first, second, strict=False))
    return next((place for place, (a, b) in pairs if a != b), min(len(first), len(second)))


def _no_answer(conversation: Conversation) -> UserError:
    return UserError(
        f"the chat template marks no answer in {conversation.place}: give one with --data.template "
        "that writes each answer between {% generation %} and {% endgeneration %}"
    )
