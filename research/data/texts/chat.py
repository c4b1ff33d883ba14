"""Conversations for fine-tuning: packed into sequences, with a loss on the answers only.

The units of privacy are single conversations, or all conversations of one person.
"""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Literal, NamedTuple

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
from research.data.dataset import SPLITS, Dataset, NaturalClients
from research.data.files.download import local_data
from research.data.files.file_digests import with_file_digests
from research.data.files.finder import (
    HELD_OUT,
    Account,
    Count,
    FileSplits,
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
from research.data.texts.conversations import (
    ChatTemplate,
    find_conversations,
    read_records,
    template_text,
    to_conversation,
    with_template,
)
from research.data.texts.text import pretrained_tokenizer
from research.data.tokenizers.tokenizer import SubwordTokenizer
from research.errors import UserError

Tokenized = tuple[np.ndarray, np.ndarray]
"""The tokens of a conversation, and which of them belong to an answer."""


Groups = dict[str, list[Tokenized]]
"""The conversations of each client."""


class ChatUnits(NamedTuple):
    """The conversations of each unit. A person has a unit at each client."""

    conversations: list[list[Tokenized]]
    hashes: np.ndarray  # [units] uint64
    clients: np.ndarray  # [units] int64


def chat_units(
    groups: Mapping[str, Sequence[Tokenized]], persons: Mapping[int, str] | None
) -> ChatUnits:
    """Returns the units of the clients' conversations. `persons` has the name of each
    conversation's person, by the `id` of its tokens (None: each conversation is a unit)."""
    owned = [(client, each) for client, own in enumerate(groups.values()) for each in own]
    if persons is None:
        names = [ascii(name).encode() for name in groups]
        contents = (names[client] + b"".join(x.tobytes() for x in each) for client, each in owned)
        hashes = numbered(hashes_of(contents))
    else:
        hashes = hashes_of_persons(persons[id(tokens)] for _, (tokens, _) in owned)
    units: dict[tuple[int, int], list[Tokenized]] = {}
    for (client, conversation), unit in zip(owned, hashes.tolist(), strict=True):
        units.setdefault((client, unit), []).append(conversation)
    return ChatUnits(
        list(units.values()),
        np.array([unit for _, unit in units], np.uint64),
        np.array([client for client, _ in units], np.int64),
    )


IGNORED = -1
"""Target of tokens that are no part of an answer."""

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
    all answers, and at least 512; in a private run or a federation, 512)."""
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
        found, tokenizer = listing.splits(self.file_splits), self._tokenizer()
        records, dropped = Count(noun="conversations"), list[str]()
        account = {"files": listing.count(found), "records": records}
        by_split, persons, digest = self._read(found, ChatTemplate(tokenizer), account, dropped)
        if self.context is None and (needed := _last_answer(by_split)) > self.length:
            return replace(self, context=context_for(needed)).load()
        by_split = {s: self._with_answers(own, s, records, dropped) for s, own in by_split.items()}
        dropped += self._drop_shared_persons(by_split, persons, records)
        records.used = sum(len(own) for groups in by_split.values() for own in groups.values())
        names = sorted({client for groups in by_split.values() for client in groups})
        groups, notes, units = by_split["train"], found.notes, None
        fraction = 0.0 if "validation" in by_split else self.validation_fraction
        couplings, clients = [PACKING, SPLIT] if self.pack else [SPLIT], None
        if self.person is None and self.unit is None:
            train, validation = self._split(list(groups.values()), fraction)
        else:
            train, validation, units = self._split_units(groups, persons, fraction, notes)
            couplings, digest = [], hashlib.sha256(f"{digest} {units.digest}".encode()).hexdigest()
        numbers = np.flatnonzero([client in groups for client in names])
        train.owners, validation.owners = numbers[train.owners], numbers[validation.owners]
        given = {
            split: PackedConversations(
                [by_split[split].get(client, []) for client in names], self.length, train.is_packed
            )
            for split in HELD_OUT
            if split in by_split
        }
        validation = given.get("validation", validation)
        test = given.get("test", validation)
        if units is None and self.batch > len(train):
            raise UserError(
                f"--data.batch {self.batch} is more than the {len(train)} sequences of "
                f"{self.length} tokens that the training conversations fill: use a smaller "
                "batch, or a smaller --data.context"
            )
        if self.files_are_clients or self.client is not None:
            couplings = [coupling.within_clients() for coupling in couplings]
            clients = NaturalClients(tuple(names), train.owners, validation.owners, test.owners)
        example = dict.fromkeys(train[0], ArrayType((self.length,), "int32"))
        return Dataset(
            name=name,
            train=train,
            validation=validation,
            test=test,
            specification=Specification((self.length,), tokenizer.size, example, IGNORED),
            unit="tokens",
            tokenizer=tokenizer,
            digest=digest,
            raw_digest=with_file_digests(hash_of_bytes(files).hexdigest(), found.by_split()),
            test_is_validation=test is validation,
            clients=clients,
            couplings=tuple(couplings),
            dropped=tuple(dropped),
            notes=tuple(notes),
            units=units,
            account=account,
        )

    def private_settings(self, has_clients: bool) -> dict[str, Any]:
        """Returns the settings that a private run changes."""
        return {"unit": "conversation"} if self.person is None else {}

    def with_template_text(self) -> "ChatConfig":
        """Returns the settings with the text of the template, so that a run needs no file."""
        return replace(self, template=None, template_text=template_text(self._tokenizer()))

    def _tokenizer(self) -> SubwordTokenizer:
        tokenizer = pretrained_tokenizer(local_data(self.tokenizer))
        return with_template(tokenizer, self.template, self.template_text)

    def _read(
        self, found: FileSplits, template: ChatTemplate, account: Account, dropped: list[str]
    ) -> tuple[dict[str, Groups], dict[int, str], str]:
        """Returns the conversations of each split that has files, their persons by the `id` of
        their tokens, and the digest of the files. Adds to the `account` and to `dropped`."""
        stated: dict[int, str] = {}  # the field `split`, by the `id` of the tokens
        names = self.client, self.person
        fields, read = dict[str, None](), {*names}
        by_split: dict[str, Groups] = {}
        content, persons, files, total = hashlib.sha256(), {}, found.clients(), 0
        for split, paths in found.by_split().items():
            groups: Groups = {}
            content.update(b"" if split == "train" else split.encode())
            for path in paths:
                file = files[path] if self.files_are_clients else ""
                for place, row, line in read_records(path, names):
                    content.update(line)
                    record = to_conversation(row, place)
                    fields |= dict.fromkeys(row)
                    read |= record.fields
                    if not record.messages:
                        account["records"].leave_out("are empty")
                        continue
                    client = file if self.client is None else self._name_in(row, "client", place)
                    conversation = template.tokens(record, self.max_bytes)
                    groups.setdefault(client, []).append(conversation)
                    if self.file_splits and split == "train":
                        stated[id(conversation[0])] = split_of_name(str(row.get("split"))) or split
                    if self.person is not None:
                        persons[id(conversation[0])] = self._name_in(row, "person", place)
            if not groups:
                raise UserError(
                    f"{self._place(split)} has no conversations: write one in each line"
                )
            by_split[split] = dict(sorted(groups.items()))
            total += sum(map(len, groups.values()))
        if divides(stated.values()):
            by_split = _moved(by_split, stated)
            read.add("split")
        for kind, count in sorted(template.omitted.items()):
            dropped.append(
                f"the chat template leaves out {kind} in {count} of {total} conversations: to "
                "train on them, give another one with --data.template"
            )
        unread = {name: "are no part of a conversation" for name in fields if name not in read}
        account["fields"] = count_fields(len(fields) - len(unread), unread)
        return by_split, persons, content.hexdigest()

    def _place(self, split: str) -> str:
        return self.source if split == "train" else f"the {split} split of {self.source}"

    def _drop_shared_persons(
        self, by_split: dict[str, Groups], persons: dict[int, str], records: Count
    ) -> list[str]:
        """Removes the training conversations of held-out persons. Returns a sentence on them."""
        if self.person is None or len(by_split) == 1:
            return []
        owned = [
            (SPLITS.index(split), id(tokens))
            for split, groups in by_split.items()
            for own in groups.values()
            for tokens, _ in own
        ]
        given, keys = np.array(owned).T
        is_shared, sentences = shared_persons(given, hashes_of_persons(persons[k] for k in keys))
        shared = set(keys[is_shared].tolist())
        records.leave_out("have a held-out person", len(shared))
        kept = {
            n: [c for c in own if id(c[0]) not in shared] for n, own in by_split["train"].items()
        }
        by_split["train"] = {name: own for name, own in kept.items() if own}
        return sentences

    def _name_in(self, row: dict[str, Any], option: str, place: str) -> str:
        name = row.get(key := getattr(self, option))
        if not isinstance(name, str | int) or name == "":
            raise UserError(
                f"{place} has no name or number in the field --data.{option} {key}: add "
                f"it, or use another of its fields ({', '.join(row)})"
            )
        return str(name)

    def _with_answers(
        self, groups: Groups, split: str, records: Count, dropped: list[str]
    ) -> Groups:
        """Returns the conversations with an answer inside the context, and counts the others."""

        def is_kept(is_answer: np.ndarray) -> bool:
            return bool(is_answer[1 : self.length + 1].any())

        masks = [is_answer for group in groups.values() for _, is_answer in group]
        answered = [mask for mask in masks if mask[1:].any()]
        if not answered:
            raise UserError(
                f"no conversation has an answer in {self._place(split)}: add messages with the "
                "role assistant, whose `weight` is not 0"
            )
        longest = max(np.flatnonzero(mask)[-1] for mask in answered)
        kept = [mask for mask in answered if is_kept(mask)]
        if not kept:
            raise UserError(
                f"no conversation has an answer in its first {self.length} tokens: use a longer "
                f"--data.context, up to {longest}"
            )
        kind = "conversations" if split == "train" else f"{split} conversations"
        if count := len(masks) - len(answered):
            dropped.append(
                f"{count} of {len(masks)} {kind} are left out: they have no answer to learn"
            )
        late = len(answered) - len(kept)
        cut = sum(mask[self.length + 1 :].any() for mask in kept)
        records.leave_out("have no answer to learn", count)
        records.leave_out("have their answers beyond --data.context", late)
        if late or cut:
            dropped.append(
                f"of {len(masks)} {kind}, {late} are left out and {cut} are cut, because "
                f"answers lie beyond --data.context {self.length}: use {longest} to keep all"
            )
        groups = {name: [c for c in group if is_kept(c[1])] for name, group in groups.items()}
        if empty := sum(not group for group in groups.values()):
            dropped.append(
                f"{empty} of {len(groups)} clients are left out: they have no conversation left"
            )
        return {name: group for name, group in groups.items() if group}

    def _split(
        self, groups: list[list[Tokenized]], fraction: float
    ) -> tuple["PackedConversations", "PackedConversations"]:
        """Returns the training and validation sequences. Each client trains on one conversation or
        more."""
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
        return (
            PackedConversations(train, self.length, self.pack),
            PackedConversations(validation, self.length, self.pack),
        )

    def _split_units(
        self, groups: Groups, persons: dict[int, str], fraction: float, notes: list[str]
    ) -> tuple["PackedConversations", "PackedConversations", Units]:
        """Returns the training and validation sequences, and the units of the former."""
        if self.person is not None and self.unit is not None:
            raise UserError("--data.person and --data.unit both choose the unit: leave one out")
        found = chat_units(groups, None if self.person is None else persons)
        pack, sources, hashes = self.pack and self.person is not None, [], []
        for split in split_by_unit(found.hashes, fraction, 0.0, notes)[:2]:
            source = PackedConversations([found.conversations[i] for i in split], self.length, pack)
            hashes.append(found.hashes[split[source.owners]])
            source.owners = found.clients[split[source.owners]]
            sources.append(source)
        if self.person is None:
            return sources[0], sources[1], Units("conversation", "a line of the file", hashes[0])
        return sources[0], sources[1], Units.of_persons(self.person, hashes[0])


def _last_answer(by_split: dict[str, Groups]) -> int:
    """Returns the last position at which any conversation has a token of an answer."""
    groups = (group for split in by_split.values() for group in split.values())
    masks = (is_answer for group in groups for _, is_answer in group)
    return max((int(np.flatnonzero(mask).max(initial=0)) for mask in masks), default=0)


def _moved(by_split: dict[str, Groups], stated: Mapping[int, str]) -> dict[str, Groups]:
    """Returns the conversations in the splits that are `stated` for the `id` of their tokens."""
    moved: dict[str, Groups] = {split: {} for split in SPLITS}
    for split, groups in by_split.items():
        for client, own in groups.items():
            for each in own:
                moved[stated.get(id(each[0]), split)].setdefault(client, []).append(each)
    return {split: groups for split, groups in moved.items() if groups}


class PackedConversations(RowSource):
    """Sequences of `context` tokens, each with one or more conversations of a single client."""

    def __init__(self, clients: Sequence[Sequence[Tokenized]], context: int, pack: bool = True):
        """Each conversation goes into the first of its client's last sequences that has room."""
        rows: list[list[Tokenized]] = []
        used: list[int] = []
        owners: list[int] = []
        for client, conversations in enumerate(clients):
            first = len(rows)
            for tokens, is_answer in conversations:
                size = min(len(tokens) - 1, context)
                recent = range(max(first, len(rows) - OPEN_SEQUENCES * pack), len(rows))
                row = next((row for row in recent if used[row] + size <= context), len(rows))
                if row == len(rows):
                    rows.append([])
                    used.append(0)
                    owners.append(client)
                rows[row].append((tokens[: size + 1], is_answer[: size + 1]))
                used[row] += size
        self.owners = np.array(owners, np.int64)
        """Client of each sequence, `[sequences]`."""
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
