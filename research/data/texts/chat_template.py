"""Turns a conversation into tokens and targets with a chat template.

`transformers` runs the template, and the whole text is tokenized at once. So the tokens are those
of `apply_chat_template`. An answer is what the template marks with `{% generation %}`. Without
marks, it is the text that a message of the assistant adds after the generation prompt. The token
that ends the turn always belongs to the answer, unless the template has dropped all of that.
"""

import contextlib
import json
import re
from collections.abc import Sequence
from copy import copy
from datetime import date
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from research.base.optional_packages import quiet_transformers
from research.data.files.download import local_data
from research.data.files.file_contents import parse_json
from research.data.texts.conversations import ChatMessage, Conversation, texts_of, with_arguments
from research.data.texts.flags import TEXTS, with_masks
from research.data.texts.omissions import PROBE, Field, is_emptied, omissions, unknown_keys
from research.data.tokenizers.tokenizer import SubwordTokenizer
from research.errors import UserError
from research.migrations.chats import DigestMark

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
CLOCK = re.compile(r"""strftime_now\(\s*(['"])([^'"\\]*)\1\s*\)""")
"""A template's call for the present time. The second group is its format."""
REPLY = "\ue000reply\ue001"

Span = tuple[int, int]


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

    def __init__(self, tokenizer: SubwordTokenizer, day: str | None = None):
        """The template's clock stands at the beginning of this `day` (None: today). Raises
        UserError if that is no date."""
        self.tokenizer = tokenizer
        templates: Any = tokenizer.settings.get("chat_template") or PLAIN_TEMPLATE
        self._templates = {"default": templates}
        if isinstance(templates, list):
            named = {each["name"]: each["template"] for each in templates}
            self._templates = {"default": PLAIN_TEMPLATE} | named
        self._templates = {name: _on_day(text, day) for name, text in self._templates.items()}
        names = [name for name in tokenizer.settings if name.endswith("_token")]
        special = {name: tokenizer.special_text(name) for name in names}
        self._special = {name: text for name, text in special.items() if isinstance(text, str)}
        self.omitted: dict[Field, list[str]] = {}
        """Places of the conversations in which the template has left out each field."""
        self.digest_mark = DigestMark()

    @property
    def end_tokens(self) -> list[int]:
        """All tokens that end a turn of the assistant."""
        return sorted({token for end in self._ends for token in end.tokens})

    @cached_property
    def _ends(self) -> tuple[TurnEnd, TurnEnd]:
        """The ends of an answer and of a call of tools."""
        answer: ChatMessage = {"role": "assistant"} | dict.fromkeys(TEXTS, PROBE)
        end = self._end([answer], {"role": "user"}, {}, self.tokenizer.ends())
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
            last = self._text_or_none(probe, probe.messages) or ""
            if last:
                messages = [*probe.messages, reply | {"content": REPLY}]
                continued = self._text_or_none(probe, messages) or ""
                break
        parts = last.split(PROBE)[1:] or [""]
        following = "".join(continued.split(PROBE)[1:][-1:]).partition(REPLY)[0]
        inside = self.tokenizer.added_tokens_in("".join(parts[:-1]))
        closing = self.tokenizer.added_tokens_in(parts[-1])
        between = self.tokenizer.added_tokens_in(following)
        usual = [token for token in closing if token in known and token in between]
        closing = [token for token in closing if token not in inside]
        between = [token for token in between if token not in inside]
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
        conversation = self._with_known_calls(given._replace(messages=messages))
        text, marked = self._render(conversation, conversation.messages)
        if max_bytes and (size := len(text.encode())) > max_bytes:
            raise UserError(
                f"{conversation.place} has {size:,} bytes of text, and the limit for a "
                f"conversation is {max_bytes:,}: shorten or remove it, or raise --data.max-bytes"
            )
        render = self._text_or_none
        omitted = omissions(conversation, text, render)
        for kind in omitted | unknown_keys(given):
            self.omitted.setdefault(kind, []).append(given.place)
        counted = [number for number in conversation.answers if conversation.counts(number)]
        spans = self._spans(conversation, counted, text, marked)
        emptied = [n for n in counted if omitted and is_emptied(conversation, n, text, render)]
        if emptied:  # the end of such a turn would teach the model to answer with nothing
            counted = [number for number in counted if number not in emptied]
            spans = self._spans(conversation, counted, text, marked)
        is_answer, is_excluded = np.zeros((2, len(text) + 1), bool)  # by character
        for start, end in spans:
            is_answer[start:end] = True
        for (number, field), learned in masks.items():
            start, learned = self._located(conversation, number, field, learned, text)
            is_answer[start : start + len(learned)] |= learned
            is_excluded[start : start + len(learned)] = ~learned
        tokens, places = self.tokenizer.encode_with_places(text)
        last = places[:, 1] - 1
        first = np.minimum(places[:, 0], last)  # a space can have an empty place
        excluded = np.append(0, is_excluded.cumsum())  # before each character
        is_target = (is_answer[first] | is_answer[last]) & (excluded[first] == excluded[last + 1])
        ranges = [(np.searchsorted(last, a), np.searchsorted(first, b)) for a, b in spans]
        final = messages[-1] if len(messages) - 1 in counted else None
        stops = self.tokenizer.ends() + self.end_tokens
        is_end = np.isin(tokens, stops)
        quoted = self._quoted(conversation, stops, text)
        is_quoted = is_end & (quoted[first] | quoted[last])  # a token may take in white space
        has_quoted_end = bool((is_quoted & is_target).any())
        ends = np.flatnonzero(is_end & ~is_quoted)
        tokens, with_ends = self._with_ends(tokens, is_target.copy(), ends, ranges, final)
        has_new_end = not np.array_equal(with_ends, is_target)
        self.digest_mark.note(given.messages, conversation.messages, bool(masks), has_new_end)
        self.digest_mark.has_other_ends |= bool(emptied) or (has_quoted_end and has_new_end)
        return tokens, with_ends

    def _spans(
        self, conversation: Conversation, counted: list[int], text: str, marked: list[Span]
    ) -> list[Span]:
        """Returns the characters of the `counted` answers. Raises UserError if none shows."""
        has_marks = MARKS.search(self._source(conversation)) is not None
        if has_marks and counted == conversation.answers:
            spans = marked
        elif has_marks and len(marked) == len(conversation.answers):
            spans = [marked[conversation.answers.index(number)] for number in counted]
        else:
            spans = [self._span(conversation, number, text) for number in counted]
        answers = [conversation.messages[number] for number in counted]
        has_text = any(answer.get("content") or answer.get("tool_calls") for answer in answers)
        if has_text and not any(start < end for start, end in spans):
            raise _no_answer(conversation)
        return spans

    def _quoted(self, conversation: Conversation, tokens: list[int], text: str) -> np.ndarray:
        """Returns which characters of the `text` spell one of the `tokens` inside a message.
        They are those that change when the messages have underscores in place of these tokens."""
        original = json.dumps(conversation.messages, ensure_ascii=False)
        masked = original
        for token in tokens:
            spelling = self.tokenizer.decode([token])
            masked = masked.replace(spelling, "_" * len(spelling))
        other = None if masked == original else self._text_or_none(conversation, json.loads(masked))
        if other is None or len(other) != len(text):  # a template may remove such tokens itself
            return np.zeros(len(text), bool)
        return np.array([*text]) != np.array([*other])

    def _with_ends(
        self,
        tokens: np.ndarray,
        is_target: np.ndarray,
        places: np.ndarray,
        answers: list[tuple[np.intp, np.intp]],
        final: ChatMessage | None,
    ) -> tuple[np.ndarray, np.ndarray]:
        """Returns tokens and targets in which each of the `answers` reaches the end of its turn,
        at one of the `places`. A `final` answer that the template does not end gets that token."""
        has_end = True
        for start, end in answers:
            # The marks of a template may end before its token does, and GLM's opens the next turn.
            later = places[places >= start]
            gap = self.tokenizer.decode(tokens[end : later[0] + 1]).strip() if len(later) else None
            has_end = gap is not None and any(gap in each.following for each in self._ends)
            if has_end and gap:
                is_target[end : later[0] + 1] = True
        missing = self._ends[1 if final and final.get("tool_calls") else 0].tokens[:1]
        if has_end or final is None or not missing:
            return tokens, is_target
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
                probe, closing = call, rest
                call_start = opening[shared_length(plain, opening) :]
        head, found, tail = self._text(conversation, [*earlier, probe, *later]).partition(PROBE)
        closing, tail = closing.replace(PROBE, ""), tail.replace(PROBE, "")
        shared = shared_length(closing, tail)
        if shared < len(closing):  # two different tokens can begin with the same characters
            ends = self.tokenizer.encode_with_places(tail)[1][:, 1]
            shared = int(ends[ends <= shared].max(initial=0))
        if not found or not text.endswith(tail[shared:]):
            raise _no_answer(conversation)
        start = shared_length(head, text) - shared_length(call_start[::-1], head[::-1])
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
            if not isinstance(arguments, str):
                return arguments
            spelling = arguments.strip() or "{}"
            try:
                value = parse_json(spelling)
                # Some converters encode a text that was JSON already.
                parsed.append(parse_json(value) if isinstance(value, str) else value)
            except ValueError as error:
                if not spelling.startswith(("{", '"{')):
                    return arguments  # such as the code for an interpreter
                raise UserError(
                    f"{conversation.place} has `arguments` that are no JSON ({error}): correct them"
                ) from None
            return parsed[-1]

        def as_text(value: object) -> object:
            return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)

        objects = self._in_known_form(with_arguments(conversation, as_object))
        text = self._text_or_none(objects, objects.messages)
        in_python = [str(each) for each in parsed if str(each) != json.dumps(each)]
        if text is not None and not any(each in text for each in in_python):
            return objects
        texts = self._in_known_form(with_arguments(conversation, as_text))
        if text is None:
            return texts
        # Python's spelling may also stand in a message, as in the error of a tool.
        reference = self._text_or_none(texts, texts.messages) or text
        writes_python = any(text.count(each) > reference.count(each) for each in in_python)
        return texts if writes_python else objects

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
        # JSON text inside a record can have half of an emoji. Its reader replaces those outside.
        text = re.sub("[\ud800-\udfff]", "\ufffd", texts[0])
        return text, spans[0] if spans else []


def _on_day(template: str, day: str | None) -> str:
    """Returns a template with a `day` in place of the present time."""
    try:
        shown = date.today() if day is None else date.fromisoformat(day)
    except ValueError:
        raise UserError(f"--data.template-date {day} is no date: write it as 2025-12-31") from None
    return CLOCK.sub(lambda call: repr(shown.strftime(call[2])), template)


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


def shared_length(first: Sequence[object], second: Sequence[object]) -> int:
    """Returns the number of items, such as characters, with which both sequences begin."""
    pairs = enumerate(zip(first, second, strict=False))
    return next((place for place, (a, b) in pairs if a != b), min(len(first), len(second)))


def _no_answer(conversation: Conversation) -> UserError:
    return UserError(
        f"the chat template marks no answer in {conversation.place}: give one with --data.template "
        "that writes each answer between {% generation %} and {% endgeneration %}"
    )
