"""Conversations for fine-tuning: packed into sequences, with a loss on the answers only.

The units of privacy are single conversations, or all conversations of one person.
"""

import hashlib
import itertools
from dataclasses import dataclass, field, replace
from datetime import date
from operator import attrgetter
from typing import Annotated, Any, ClassVar, Literal, NamedTuple

import numpy as np

from research.base.configuration import InnerShare, PositiveInt
from research.base.meanings import (
    ENCODING,
    EXAMPLES,
    HELD_OUT_SHARE,
    LOCATION,
    TRAINING,
    declare,
)
from research.base.paths import FilePath, PathOr, PretrainedModel
from research.data.dataset import SPLITS, Dataset, NaturalClients, dataset_of_splits
from research.data.files.download import local_data
from research.data.files.file_digests import with_file_digests
from research.data.files.finder import (
    Account,
    Count,
    FileSplits,
    Leak,
    Public,
    count_fields,
    divides,
    hash_of_bytes,
    split_of_name,
)
from research.data.privacy_units import (
    PACKING,
    SPLIT,
    Units,
    hashes_of,
    hashes_of_persons,
    numbered,
)
from research.data.schema.encoding import context_for
from research.data.source import Example, RowSource
from research.data.splits import shared_persons, split_by_unit
from research.data.texts.chat_template import ChatTemplate, template_text, with_template
from research.data.texts.conversation_files import find_conversations, read_records
from research.data.texts.conversations import to_conversation
from research.data.texts.omissions import Field
from research.data.texts.text import IGNORED, pretrained_tokenizer
from research.data.tokenizers.tokenizer import SubwordTokenizer
from research.errors import UserError
from research.hosts.group.processes import on_process_0


class Chat(NamedTuple):
    """A tokenized conversation, and its place in the data."""

    tokens: np.ndarray
    is_answer: np.ndarray
    split: str = "train"
    client: str = ""
    person: str = ""
    rejected: "Chat | None" = None
    """The same conversation with a worse answer, in preference data."""

    @property
    def sides(self) -> "list[Chat]":
        """The conversation itself, and any rejected one."""
        return [self] if self.rejected is None else [self, self.rejected]

    @property
    def last_answer(self) -> int:
        """The last position of a token of an answer (0: there is nothing to learn)."""
        ends = [int(np.flatnonzero(side.is_answer).max(initial=0)) for side in self.sides]
        return max(ends) if all(ends) else 0

    def has_answer_within(self, context: int) -> bool:
        """Returns whether a sequence of so many tokens has a target."""
        return all(side.is_answer[1 : context + 1].any() for side in self.sides)

    def content(self) -> bytes:
        """Returns all that a model can learn from it."""
        return b"".join(side.tokens.tobytes() + side.is_answer.tobytes() for side in self.sides)


class Tokenized(NamedTuple):
    """A record of a file."""

    chat: Chat | None
    """None for a record without messages."""
    fields: frozenset[str]
    """The fields that were read."""


class Omission(Leak):
    """A note about text that the chat template leaves out. It refuses a new run."""

    risk = "omitted-text"


Groups = list[list[Chat]]
"""The conversations of each client, or of each unit of privacy."""

LINKS = ("id", "tool_call_id", "name")
"""Fields that link a message to a call or a speaker. Most templates need only the order."""

OPEN_SEQUENCES = 32
"""Number of sequences that can still get a conversation."""


@dataclass(frozen=True)
class ChatConfig:
    """Conversations for fine-tuning. Only the answers of the assistant count."""

    source: Annotated[str, PathOr(others=True)] = field(default="", metadata=declare(LOCATION))
    """JSON Lines, JSON or Parquet file, or a folder or pattern for several, with records such as
    {"messages": [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]}."""
    tokenizer: PretrainedModel = field(default="openai-community/gpt2", metadata=declare(ENCODING))
    """Tokenizer: a Hugging Face folder, or a name on its Hub. --model hf:NAME sets it."""
    template: FilePath | None = field(default=None, metadata=declare(LOCATION))
    """Jinja file that turns messages into text (None: the template of the tokenizer)."""
    context: PositiveInt | None = field(default=None, metadata=declare(TRAINING))
    """Number of tokens per sequence. Longer conversations are cut, and counted (None: enough for
    all answers, and at least 512; a private run takes 512, and a federation needs a number)."""
    batch: PositiveInt = field(default=8, metadata=declare(TRAINING))
    """Global batch size: the number of sequences in one step, on all devices together."""
    validation_fraction: InnerShare = field(default=0.05, metadata=declare(HELD_OUT_SHARE))
    """Fraction of the conversations for validation, at the end of the data or of each client."""
    files_are_clients: bool = False
    """Each file is a client of federated learning, with --algorithm.partition natural."""
    client: str | None = None
    """Field of each line that names its client, for --algorithm.partition natural (None: no
    field)."""
    pack: bool = field(default=True, metadata=declare(TRAINING))
    """Whether a sequence holds several conversations, which do not attend to each other. Those of
    different units of privacy never share one. A model that reads no `documents` turns it off."""
    person: str | None = field(default=None, kw_only=True)
    """Field of each line that names its person. All conversations of a person are in one split, and
    are the unit of privacy (None: no field)."""
    unit: Literal["conversation"] | None = field(default=None, kw_only=True)
    """Unit of privacy without --data.person: each conversation is an example, and decides its own
    split (None: only in a private run)."""
    file_splits: bool = field(default=True, kw_only=True)
    """Whether files with names such as `test-0.parquet` or `validation/a.txt` are that split, in
    place of its share of the training data."""
    template_text: str = field(default="", kw_only=True, repr=False, metadata=declare(TRAINING))
    """Chat template as a text, if there is no --data.template. A run keeps its template here."""
    max_bytes: PositiveInt | None = field(default=2**21, kw_only=True, metadata=declare(EXAMPLES))
    """Largest text of a conversation. A tokenizer needs hundreds of times as much memory."""
    template_date: str | None = field(default=None, kw_only=True, metadata=declare(TRAINING))
    """Date that the chat template shows, such as 2025-12-31 (None: today). A run keeps its first
    day here, if its template calls `strftime_now`."""

    array_names: ClassVar[tuple[str, ...]] = "inputs", "targets"
    """The arrays of a sequence that is not packed."""

    @property
    def length(self) -> int:
        """The `context`, or else the least one."""
        return self.context or 512

    def load(self) -> Dataset:
        """Reads all conversations, and counts everything that training will not see.

        Raises UserError for lines without messages, and for unknown roles.
        """
        from research.models.specification import ArrayType, Specification  # imports JAX

        if self.files_are_clients and self.client is not None:
            raise UserError(
                f"--data.files-are-clients and --data.client {self.client} both choose the "
                "clients: leave one of them out"
            )
        listing = find_conversations(self.source)
        files = listing.files
        name = files[0].name if len(files) == 1 else f"{self.source} ({len(files):,} files)"
        found = listing.splits(self.file_splits)
        tokenizer = self._tokenizer()
        records = Count(noun="conversations")
        dropped: list[str] = []
        account = {"files": listing.count(found), "records": records}
        template = ChatTemplate(tokenizer, self.template_date)
        chats, digest = self._read(found, template, account)
        needed = max(chat.last_answer for chat in chats)
        if self.context is None and needed > self.length:
            return replace(self, context=context_for(needed)).load()
        by_split = {
            split: self._with_answers(own, split, records, dropped)
            for split in SPLITS
            if (own := [chat for chat in chats if chat.split == split])
        }
        dropped += self._drop_shared_persons(by_split, records)
        records.used = sum(map(len, by_split.values()))
        names = sorted({chat.client for own in by_split.values() for chat in own})
        notes = found.notes + _notes_on(template, len(chats))
        fraction = 0.0 if "validation" in by_split else self.validation_fraction
        couplings = [PACKING, SPLIT] if self.pack else [SPLIT]
        if self.person is None and self.unit is None:
            groups, held_out = self._split(_by_client(by_split["train"]), fraction)
        else:
            groups, held_out, hashes = self._split_units(by_split["train"], fraction, notes)
        held_out, num_copies = _without_trained(held_out, groups)
        if num_copies:
            notes.append(
                f"{num_copies:,} validation conversations are left out, because they repeat "
                "training conversations"
            )
        of_files = {split: _by_client(own) for split, own in by_split.items()}
        parts = [groups, of_files.get("validation", held_out), of_files.get("test", [])]
        sources = [*map(self._sequences, parts)]
        train = sources[0]
        units = clients = None
        if self.person is not None or self.unit is not None:
            of_sequences = hashes[train.groups]
            units = Units("conversation", "a line of the file", of_sequences)
            if self.person is not None:
                units = Units.of_persons(self.person, of_sequences)
            couplings = []
            digest = hashlib.sha256(f"{digest} {units.digest}".encode()).hexdigest()
        is_stated = self.batch != ChatConfig.batch  # a run shrinks the default
        if units is None and is_stated and self.batch > len(train):
            raise UserError(
                f"--data.batch {self.batch} is more than the {len(train)} sequences of "
                f"{self.length} tokens that the training conversations fill: use a smaller "
                "batch, or a smaller --data.context"
            )
        if self.files_are_clients or self.client is not None:
            couplings = [coupling.within_clients() for coupling in couplings]
            owners = [np.searchsorted(names, source.clients) for source in sources]
            tested = owners[2 if "test" in by_split else 1]
            clients = NaturalClients(tuple(names), owners[0], owners[1], tested)
        example = dict.fromkeys(train[0], ArrayType((self.length,), "int32"))
        return dataset_of_splits(
            name,
            sources,
            Specification((self.length,), tokenizer.size, example, IGNORED),
            digest,
            tokenizer,
            raw_digest=with_file_digests(hash_of_bytes(files).hexdigest(), found.by_split()),
            clients=clients,
            couplings=tuple(couplings),
            dropped=tuple(dropped),
            notes=tuple(notes),
            units=units,
            account=account,
            is_decontaminated=num_copies > 0,
        )

    def private_settings(self, has_clients: bool) -> dict[str, Any]:
        """Returns the settings that a private run changes."""
        return {"unit": "conversation"} if self.person is None else {}

    def with_template_text(self) -> "ChatConfig":
        """Returns the settings with the text of the template, so that a run needs no file."""
        return replace(self, template=None, template_text=template_text(self._tokenizer()))

    def with_template_date(self) -> "ChatConfig":
        """Returns the settings with the date that the template shows, so that other days and other
        hosts get the same tokens. All processes must call this."""
        if self.template_date is not None:
            return self
        if "strftime_now" not in (self.template_text or template_text(self._tokenizer())):
            return self
        return replace(self, template_date=on_process_0(lambda: date.today().isoformat()))

    def _tokenizer(self) -> SubwordTokenizer:
        tokenizer = pretrained_tokenizer(local_data(self.tokenizer))
        return with_template(tokenizer, self.template, self.template_text)

    def _read(
        self, found: FileSplits, template: ChatTemplate, account: Account
    ) -> tuple[list[Chat], str]:
        """Returns the conversations, sorted by file split and client, and the digest of the files.
        Adds to the `account`."""
        names = self.client, self.person
        fields: dict[str, None] = {}
        read = {*names}
        content = hashlib.sha256()
        chats: list[Chat] = []
        files = found.clients()
        for split, paths in found.by_split().items():
            own = []
            content.update(b"" if split == "train" else split.encode())
            for path in paths:
                file = files[path] if self.files_are_clients else ""
                for place, row, line in read_records(path, names):
                    content.update(line)
                    record = self._tokenized(row, place, template)
                    fields |= dict.fromkeys(row)
                    read |= record.fields
                    if record.chat is None:
                        account["records"].leave_out("are empty")
                        continue
                    client = file if self.client is None else self._name_in(row, "client", place)
                    person = "" if self.person is None else self._name_in(row, "person", place)
                    may_state = self.file_splits and split == "train"
                    stated = split_of_name(str(row.get("split"))) if may_state else None
                    chat = record.chat._replace(client=client, person=person)
                    own.append(chat._replace(split=stated or split))
            if not own:
                raise UserError(
                    f"{self._place(split)} has no conversations: write one in each line"
                )
            if split == "train" and divides(chat.split for chat in own):
                read.add("split")
            else:
                own = [chat._replace(split=split) for chat in own]
            chats += sorted(own, key=lambda chat: chat.client)
        content.update(template.digest_mark.content)
        unread = {name: "are no part of a conversation" for name in fields if name not in read}
        account["fields"] = count_fields(len(fields) - len(unread), unread)
        return chats, content.hexdigest()

    def _tokenized(self, row: dict[str, Any], place: str, template: ChatTemplate) -> Tokenized:
        record = to_conversation(row, place)
        chat = Chat(*template.tokens(record, self.max_bytes)) if record.messages else None
        return Tokenized(chat, record.fields)

    def _sequences(self, groups: Groups) -> "PackedConversations":
        return PackedConversations(groups, self.length, self.pack and self.unit is None)

    def _place(self, split: str) -> str:
        return self.source if split == "train" else f"the {split} split of {self.source}"

    def _drop_shared_persons(self, by_split: dict[str, list[Chat]], records: Count) -> list[str]:
        """Removes the training conversations of held-out persons. Returns a sentence on them."""
        if self.person is None or len(by_split) == 1:
            return []
        chats = [chat for own in by_split.values() for chat in own]  # those for training first
        given = np.array([SPLITS.index(chat.split) for chat in chats])
        is_shared, sentences = shared_persons(given, hashes_of_persons(c.person for c in chats))
        records.leave_out("have a held-out person", is_shared.sum())
        by_split["train"] = list(itertools.compress(by_split["train"], ~is_shared))
        return sentences

    def _name_in(self, row: dict[str, Any], option: str, place: str) -> str:
        key = getattr(self, option)
        name = row.get(key)
        if not isinstance(name, str | int) or name == "":
            raise UserError(
                f"{place} has no name or number in the field --data.{option} {key}: add "
                f"it, or use another of its fields ({', '.join(row)})"
            )
        return str(name)

    def _with_answers(
        self, chats: list[Chat], split: str, records: Count, dropped: list[str]
    ) -> list[Chat]:
        """Returns the conversations with an answer inside the context, and counts the others."""
        answered = [chat for chat in chats if chat.last_answer]
        if not answered:
            raise UserError(
                f"no conversation has an answer in {self._place(split)}: add messages with the "
                "role assistant, whose `weight` is not 0, or a --data.template that writes them"
            )
        longest = max(chat.last_answer for chat in answered)
        kept = [chat for chat in answered if chat.has_answer_within(self.length)]
        if not kept:
            raise UserError(
                f"no conversation has an answer in its first {self.length} tokens: use a longer "
                f"--data.context, up to {longest}"
            )
        kind = "conversations" if split == "train" else f"{split} conversations"
        if count := len(chats) - len(answered):
            dropped.append(
                f"{count} of {len(chats)} {kind} are left out: they have no answer to learn"
            )
        late = len(answered) - len(kept)
        cut = sum(chat.last_answer > self.length for chat in kept)
        records.leave_out("have no answer to learn", count)
        records.leave_out("have their answers beyond --data.context", late)
        if late or cut:
            dropped.append(
                f"of {len(chats)} {kind}, {late} are left out and {cut} are cut, because "
                f"answers lie beyond --data.context {self.length}: use {longest} to keep all"
            )
        clients = {chat.client for chat in chats}
        if empty := len(clients - {chat.client for chat in kept}):
            dropped.append(
                f"{empty} of {len(clients)} clients are left out: they have no conversation left"
            )
        return kept

    def _split(self, groups: Groups, fraction: float) -> tuple[Groups, Groups]:
        """Returns the training and validation conversations. Each client trains on one or more."""
        train, validation = [], []
        for group in groups:
            end = max(1, len(group) - max(int(fraction > 0), round(fraction * len(group))))
            train.append(group[:end])
            validation.append(group[end:])
        if fraction and not any(validation):
            each = " of each client" if len(groups) > 1 else ""
            raise UserError(
                f"{self.source} has only 1 conversation{each} with an answer, so none is left for "
                "validation: add more"
            )
        return train, validation

    def _split_units(
        self, chats: list[Chat], fraction: float, notes: list[str]
    ) -> tuple[Groups, Groups, np.ndarray]:
        """Returns the training and validation units, and the hashes of the former. A person has a
        unit at each client."""
        if self.person is not None and self.unit is not None:
            raise UserError("--data.person and --data.unit both choose the unit: leave one out")
        if self.person is None:
            contents = (ascii(chat.client).encode() + chat.content() for chat in chats)
            of_chats = numbered(hashes_of(contents))
        else:
            of_chats = hashes_of_persons(chat.person for chat in chats)
        units: dict[tuple[str, int], list[Chat]] = {}
        for chat, unit in zip(chats, of_chats.tolist(), strict=True):
            units.setdefault((chat.client, unit), []).append(chat)
        groups = [*units.values()]
        hashes = np.array([unit for _, unit in units], np.uint64)
        train, validation, _ = split_by_unit(hashes, fraction, 0.0, notes)
        return [groups[i] for i in train], [groups[i] for i in validation], hashes[train]


def _notes_on(template: ChatTemplate, conversations: int) -> list[str]:
    """Returns what the model cannot learn with this template."""

    def cause(kinds: list[Field]) -> str:
        by_places: dict[str, list[str]] = {}
        for kind in sorted(kinds):
            places = template.omitted[kind]
            where = f"in {len(places):,} of {conversations:,} conversations, as in {places[0]}"
            by_places.setdefault(where, []).append(str(kind))
        clauses = [f"{' and '.join(names)} {where}" for where, names in by_places.items()]
        return "the chat template leaves out " + "; it leaves out ".join(clauses)

    notes: list[str] = []
    if texts := [kind for kind in template.omitted if kind.name not in LINKS]:
        notes.append(Omission(f"{cause(texts)}: remove them, or give another --data.template"))
    if links := [kind for kind in template.omitted if kind.name in LINKS]:
        notes.append(cause(links))
    if not template.end_tokens:
        notes.append(Public("the tokenizer has no end token, so `sample` needs --stop"))
    return notes


def _without_trained(held_out: Groups, train: Groups) -> tuple[Groups, int]:
    """Returns the held-out conversations that training lacks, and the number of the others.

    No conversation changes its split, so a stored run keeps its training examples.
    """
    trained = {chat.content() for group in train for chat in group}
    new = [[chat for chat in group if chat.content() not in trained] for group in held_out]
    if not any(new):  # a new run is refused for its copies
        return held_out, 0
    return new, sum(map(len, held_out)) - sum(map(len, new))


def _by_client(chats: list[Chat]) -> Groups:
    by_name = attrgetter("client")
    return [list(own) for _, own in itertools.groupby(sorted(chats, key=by_name), by_name)]


class PackedConversations(RowSource):
    """Sequences of `context` tokens, each with one or more conversations of a single group."""

    def __init__(self, groups: Groups, context: int, pack: bool = True):
        """Each conversation goes into the first of its group's last sequences that has room."""
        rows: list[list[tuple[np.ndarray, np.ndarray]]] = []
        used: list[int] = []
        owners: list[int] = []
        open_sequences = OPEN_SEQUENCES if pack else 0
        for group, chats in enumerate(groups):
            first = len(rows)
            for tokens, is_answer, *_ in chats:
                size = min(len(tokens) - 1, context)
                recent = range(max(first, len(rows) - open_sequences), len(rows))
                row = next((row for row in recent if used[row] + size <= context), len(rows))
                if row == len(rows):
                    rows.append([])
                    used.append(0)
                    owners.append(group)
                rows[row].append((tokens[: size + 1], is_answer[: size + 1]))
                used[row] += size
        self.groups = np.array(owners, np.int64)
        """Group of each sequence, `[sequences]`."""
        self.clients = [groups[group][0].client for group in owners]
        self.inputs = np.zeros((len(rows), context), np.int32)
        self.targets = np.full_like(self.inputs, IGNORED)
        self.documents = np.zeros_like(self.inputs)
        """Number of each token's conversation in its sequence. Padding follows as a further one."""
        self.is_packed = pack
        for row, conversations in enumerate(rows):
            start = 0
            for tokens, is_answer in conversations:
                end = start + len(tokens) - 1
                self.inputs[row, start:end] = tokens[:-1]
                self.targets[row, start:end] = np.where(is_answer, tokens, IGNORED)[1:]
                self.documents[row, end:] += 1
                start = end

    def __len__(self) -> int:
        return len(self.inputs)

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns `inputs`, `targets` and, if packed, `documents`: int32 `[rows, context]`."""
        rows = {"inputs": self.inputs[indexes], "targets": self.targets[indexes]}
        return rows | {"documents": self.documents[indexes]} if self.is_packed else rows
