"""Pairs of a chosen and a rejected answer, in the forms of TRL and LLaMA-Factory.

{"prompt": ..., "chosen": ..., "rejected": ...}         three texts, or three lists of messages
{"chosen": [...], "rejected": [...]}                    two conversations that begin alike
{"chosen": "...", "rejected": "..."}                    two texts that begin alike
{"conversations": [...], "chosen": {...}, "rejected": {...}}            two last messages
"""

from dataclasses import dataclass, field
from typing import ClassVar

import numpy as np

from research.base import Tree
from research.base.meanings import TRAINING, declare
from research.data.source import Example
from research.data.texts.chat import Chat, ChatConfig, Groups, PackedConversations, Tokenized
from research.data.texts.chat_template import ChatTemplate, shared_length
from research.data.texts.conversations import LISTS, PAIRS, Conversation, to_conversation
from research.data.tokenizers.tokenizer import SubwordTokenizer, encode_document
from research.errors import UserError

SIDES = "chosen", "rejected"
QUESTIONS = {question for question, _ in PAIRS}
OTHER_ANSWERS = {*SIDES, *(answer for _, answer in PAIRS), "label", "kto_tag"}
"""The fields that must not take the place of a pair's answer, or give a verdict on it."""


@dataclass(frozen=True)
class PreferenceConfig(ChatConfig):
    """Pairs of a chosen and a rejected answer to one prompt, for DPO. A pair is one example."""

    pack: bool = field(default=False, metadata=declare(TRAINING))
    """Pairs are never packed."""

    array_names: ClassVar[tuple[str, ...]] = (
        *ChatConfig.array_names,
        *("rejected_inputs", "rejected_targets"),
    )

    def __post_init__(self) -> None:
        if self.pack:
            raise UserError("each answer of a pair needs its own sequence: leave out --data.pack")

    def _tokenized(self, row: dict[str, Tree], place: str, template: ChatTemplate) -> Tokenized:
        if missing := [side for side in SIDES if row.get(side) in (None, "", [])]:
            raise UserError(
                f'{place} has no `{missing[0]}` answer: write {{"prompt": ..., "chosen": ..., '
                f'"rejected": ...}} in place of its fields {", ".join(row):.200}'
            )
        has_prompt = any(row.get(name) for name in (*QUESTIONS, *LISTS))
        if not has_prompt and all(isinstance(row[side], str) for side in SIDES):
            chosen, rejected = self._plain_texts(row, place, template.tokenizer)
            return Tokenized(chosen._replace(rejected=rejected), frozenset(SIDES))
        conversations = _without_shared_answers([_conversation(row, x, place) for x in SIDES])
        chosen, rejected = (Chat(*template.tokens(x, self.max_bytes)) for x in conversations)
        return Tokenized(chosen._replace(rejected=rejected), conversations[0].fields | {*SIDES})

    def _plain_texts(
        self, row: dict[str, Tree], place: str, tokenizer: SubwordTokenizer
    ) -> list[Chat]:
        """Returns two texts without a template. Their prompt is what both begin with."""
        if row["chosen"][0] != row["rejected"][0]:
            raise UserError(
                f"{place} has no `prompt`, and its two texts do not begin alike: rename the field "
                f"with the question, among {', '.join(row):.200}"
            )
        texts = []
        for side in SIDES:
            if self.max_bytes and len(row[side].encode()) > self.max_bytes:
                raise UserError(
                    f"the `{side}` text of {place} has more than {self.max_bytes:,} bytes: shorten "
                    "or remove it, or raise --data.max-bytes"
                )
            texts.append([*encode_document(tokenizer, row[side]).tolist(), *tokenizer.ends()[:1]])
        shared = shared_length(*texts)
        return [Chat(np.array(text, np.int32), np.arange(len(text)) >= shared) for text in texts]

    def _sequences(self, groups: Groups) -> PackedConversations:
        return PairedSequences(groups, self.length)


def _conversation(row: dict[str, Tree], side: str, place: str) -> Conversation:
    """Returns the prompt of a pair with one of its answers."""
    answer = [row[side]] if isinstance(row[side], dict) else row[side]
    others = {name: value for name, value in row.items() if name not in OTHER_ANSWERS}
    without_lists = {name: value for name, value in others.items() if name not in LISTS}
    if isinstance(answer, list):
        alone = to_conversation(without_lists | {"messages": answer}, place)
        has_question = any(message["role"] == "user" for message in alone.messages)
        if has_question and not _continues(answer, row.get("prompt")):
            return alone
    listed = next((name for name in LISTS if row.get(name)), None)
    if listed is None:
        return to_conversation(others | {"output": answer}, place)
    prompt = to_conversation({"messages": row[listed]}, place).messages
    if prompt[-1]["role"] == "assistant":  # some data sets keep the chosen answer there
        prompt = prompt[:-1]
    read = to_conversation(without_lists | {"prompt": prompt, "output": answer}, place)
    return read._replace(fields=read.fields | {listed})


def _continues(answer: list[Tree], prompt: Tree) -> bool:
    """Returns whether some messages follow those of a `prompt`, rather than repeat them."""
    return isinstance(prompt, list) and answer[: len(prompt)] != prompt


def _without_shared_answers(conversations: list[Conversation]) -> list[Conversation]:
    """Returns both conversations with their common beginning as a prompt, which does not count."""
    first, second = (conversation.messages[:-1] for conversation in conversations)
    prompt = [message | {"weight": 0} for message in first[: shared_length(first, second)]]
    return [x._replace(messages=[*prompt, *x.messages[len(prompt) :]]) for x in conversations]


class PairedSequences(PackedConversations):
    """The sequences of the chosen answers, each with that of its rejected answer."""

    def __init__(self, groups: Groups, context: int):
        super().__init__(groups, context, pack=False)
        rejected = [[chat.sides[1] for chat in group] for group in groups]
        self._rejected = PackedConversations(rejected, context, pack=False)

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns the `array_names` of the config, int32 `[rows, context]` each."""
        rejected = self._rejected.rows(indexes)
        return super().rows(indexes) | {f"rejected_{name}": rejected[name] for name in rejected}
