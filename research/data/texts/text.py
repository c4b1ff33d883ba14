"""Text data: finds, reads and tokenizes a text, splits it, and cuts it into windows of tokens.

For differential privacy, the text is divided into units, and each unit into examples of its own.
"""

import contextlib
import hashlib
import io
import os
import re
import sysconfig
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from difflib import get_close_matches
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import numpy as np

from research.base.cache import cache_folder, read_cached, save_atomically
from research.base.configuration import Decay, PositiveInt
from research.base.file_status import is_dir
from research.base.meanings import ENCODING, HELD_OUT_SHARE, LOCATION, TRAINING, declare
from research.base.paths import PathOr
from research.data.dataset import SPLITS, Dataset, NaturalClients, dataset_of_splits
from research.data.files import finder
from research.data.files.download import PublishedFile, find
from research.data.files.file_contents import ending
from research.data.files.file_digests import with_file_digests
from research.data.files.finder import HELD_OUT, Account, Count, FileSplits, Found, find_files
from research.data.privacy_units import OVERLAP, VOCABULARY, WINDOWS, Units, hashes_of, numbered
from research.data.readers.read import read_records
from research.data.source import Example, RowSource, Source
from research.data.splits import split_by_files, split_by_unit
from research.data.texts.client_texts import ClientWindows, read_speeches, split_texts
from research.data.texts.passages import without_trained_passages
from research.data.texts.text_files import TABLES, FileText, describe_tables, read_file
from research.data.tokenizers.tokenizer import (
    ByteTokenizer,
    CharacterTokenizer,
    SubwordTokenizer,
    Tokenizer,
    encode_document,
    first_token,
)
from research.errors import UserError

if TYPE_CHECKING:
    from research.models.specification import Specification


BY_ROLE = "shakespeare_by_role"
CLEAN_STDLIB = "python_stdlib_clean"
TEXT_SUFFIXES = (".txt", ".py", ".md")
_ABOUT_DATA = re.compile(r"(?i)(readme|licen[cs]e|copying|notice|citation|changelog)([-_.]\w+)?")

# Parts of the standard library that are skipped: tests, demos, installed packages, generated files.
_SKIPPED_FOLDERS = {
    *("test", "tests", "idlelib", "lib2to3", "turtledemo", "__pycache__"),
    *("site-packages", "dist-packages"),
}
_SKIPPED_PREFIXES = ("config-", "_sysconfigdata")


def find_texts(source: str) -> Found:
    """Returns the files of a source, in the order of their names. Of a folder, these are its plain
    texts, or its tables if the texts only describe these. Raises UserError for none."""
    if source in ("python_stdlib", CLEAN_STDLIB):
        root = Path(sysconfig.get_path("stdlib"))
        found = Found(str(root), [*_library_files(root)])
        if not found.files:
            raise UserError(
                f"there are no source files in {root}: set --data.source to another text"
            )
    else:
        path = Path(source).expanduser()
        found = find_files(str(path), partial(_ends_in, TEXT_SUFFIXES))
        if is_dir(path):
            tables = find_files(str(path), *(partial(_ends_in, endings) for endings in TABLES))
            found = tables if tables.files and _describe(found.files, tables.files) else found
        if not found.files and is_dir(path):
            raise UserError(
                f"{source} has no {', '.join(TEXT_SUFFIXES)} files: add some, or tables such as "
                f"JSON Lines; if its texts have other names, use --data.source '{path / '*'}'"
            )
        if not found.files:
            raise UserError(
                f"there is no text at {source!r}: set --data.source to python_stdlib, "
                f"tiny_shakespeare, {BY_ROLE}, a file, a folder, or a pattern that matches at "
                "least one file"
            )
    found.files.sort(key=Path.as_posix)
    return found


def _describe(texts: Sequence[Path], tables: Sequence[Path]) -> bool:
    """Returns whether `texts` have names such as LICENSE, or are little beside tables of texts."""
    if all(_ABOUT_DATA.fullmatch(file.stem) for file in texts):
        return True
    if 10 * sum(map(os.path.getsize, texts)) < sum(map(os.path.getsize, tables)):
        with contextlib.suppress(UserError):  # such as a table of numbers
            _, row = next(read_records(tables[0], lambda value: True), ("", None))
            return isinstance(row, dict) and "text" in row
    return False


def _ends_in(endings: Sequence[str], file: Path) -> bool:
    return ending(file) in endings


def _by_name(files: Sequence[Path]) -> dict[str, Path]:
    """Returns files by their names in the folder that they share."""
    root = os.path.commonpath([file.parent for file in files])
    return {file.relative_to(root).as_posix(): file for file in files}


def _library_files(root: Path) -> Iterable[Path]:
    for folder, folders, names in os.walk(root):
        folders[:] = [
            name
            for name in folders
            if name not in _SKIPPED_FOLDERS and not name.startswith(_SKIPPED_PREFIXES)
        ]
        for name in names:
            if name.endswith(".py") and not name.startswith(_SKIPPED_PREFIXES):
                yield Path(folder, name)


TextUnit = Literal["document", "paragraph", "line", "block"]

IGNORED = -1
"""Target of padding, and of tokens that are no part of an answer."""
LEARNED = ("character", "bpe")
"""Tokenizers that are learned from the text."""
START = "\ufdd0"
"""Stands for the tokenizer's first token in a continuous text. Unicode keeps it for such uses."""
MEANINGS = {
    "document": "a file",
    "paragraph": "the text between blank lines",
    "line": "a line of the text",
    "block": "{size:,} characters at a fixed place",
}


class UnitWindows(RowSource):
    """Sequences of `context` tokens, each from a single unit, with the next tokens as targets.

    Each token of a unit but the first is a target once. The unit's last sequence is padded.
    """

    def __init__(self, tokens: np.ndarray, starts: np.ndarray, ends: np.ndarray, context: int):
        """Unit i is `tokens[starts[i]:ends[i]]`."""
        counts = np.maximum(-(-(ends - starts - 1) // context), 0)
        self.units = np.repeat(np.arange(len(starts)), counts)
        """Number of each sequence's unit, int64 `[sequences]`."""
        numbers = np.arange(len(self.units)) - (np.cumsum(counts) - counts)[self.units]
        self._starts, self._ends = starts[self.units] + numbers * context, ends[self.units]
        self._tokens, self._offsets = tokens, np.arange(context + 1)

    def __len__(self) -> int:
        return len(self.units)

    @property
    def targets(self) -> np.ndarray:
        """Targets of all sequences, int32 `[sequences, context]`."""
        return self.rows(np.arange(len(self)))["targets"]

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns `inputs` and `targets`, int32 `[rows, context]`."""
        places, ends = self._starts[indexes][:, None] + self._offsets, self._ends[indexes][:, None]
        windows = self._tokens[np.minimum(places, ends - 1)].astype(np.int32)
        targets = np.where(places < ends, windows, np.int32(IGNORED))
        return {"inputs": windows[:, :-1], "targets": targets[:, 1:]}


def divide(text: str, unit: TextUnit, context: int) -> list[str]:
    """Returns the units of one file. Paragraphs and lines end with a line break, wherever they
    stand."""
    text = text.removeprefix("\ufeff").replace("\r\n", "\n").replace("\r", "\n")
    if unit == "document":
        return [text]
    if unit == "block":
        return [text[start : start + context + 1] for start in range(0, len(text), context + 1)]
    parts = text.split("\n") if unit == "line" else re.split(r"\n\s*\n", f"\n\n{text}\n\n")
    return [f"{part}\n" for part in parts if part.strip()]


def _units_of(content: FileText, unit: TextUnit, context: int) -> list[str]:
    return [part for document in content.documents for part in divide(document, unit, context)]


def dataset_of_units(
    config: "TextConfig",
    texts: Mapping[str, FileText],
    has_clients: bool,
    make_tokenizer: Any,
    found: FileSplits | None = None,
) -> Dataset:
    """Returns the data set of `texts` by the names of their files, which may be clients.
    `make_tokenizer(text, training_text)` returns the tokenizer. `found` has the splits of the same
    files, in the same order."""
    from research.models.specification import Specification  # imports JAX

    unit, context, notes = config.unit, config.context, found.notes if found else []
    assert unit is not None
    by_file = [_units_of(text, unit, context) for text in texts.values()]
    parts = [part for own in by_file for part in own]
    files = np.repeat(np.arange(len(texts)), [len(own) for own in by_file])
    has_rows = any(text.is_table for text in texts.values())
    # Equal parts of two clients are two units.
    is_named = has_clients and (unit != "document" or has_rows)
    owners, given = list(texts), np.zeros(len(texts), np.int64)
    if found is not None and found.is_used:
        numbers = {p: SPLITS.index(split) for split, own in found.by_split().items() for p in own}
        given = np.array([numbers[path] for path in found.names if path in numbers])
        owners = [name for path, name in found.clients().items() if path in numbers]
    clients = {name: number for number, name in enumerate(dict.fromkeys(owners))}
    given, client_of_part = given[files], np.array([clients[name] for name in owners])[files]
    names = [ascii(name).encode() if is_named else b"" for name in owners]
    contents = (names[file] + part.encode() for file, part in zip(files, parts, strict=True))
    hashes = hashes_of(contents).copy()
    for number in np.unique(given):  # a held-out copy must not change a training unit
        hashes[given == number] = numbered(hashes[given == number])

    def split_parts(chosen: np.ndarray, notes: list[str]) -> list[np.ndarray]:
        def draw(own: np.ndarray, validation: float, test: float) -> list[np.ndarray]:
            return split_by_unit(hashes[chosen[own]], validation, test, notes)

        shares = config.validation_fraction, config.test_fraction
        return [chosen[split] for split in split_by_files(given[chosen], *shares, draw)]

    training_text = "".join(parts[i] for i in split_parts(np.arange(len(parts)), [])[0])
    tokenizer: Tokenizer = make_tokenizer("".join(parts), training_text)
    tokens = _encoded(parts, tokenizer, unit)
    sizes = np.array([len(own) for own in tokens], np.int64)
    ends, kept = np.cumsum(sizes), np.flatnonzero(sizes > 1)
    if not len(kept) or not (config.validation_fraction or (given[kept] == 1).any()):
        raise UserError(
            f"{config.source} has no {unit} of 2 tokens or more for validation: use more text, and "
            "a --data.validation-fraction above 0"
        )
    splits = split_parts(kept, notes)
    joined = np.concatenate(tokens)
    sources = [UnitWindows(joined, (ends - sizes)[own], ends[own], context) for own in splits]
    units = [own[source.units] for own, source in zip(splits, sources, strict=True)]
    short, records = len(parts) - len(kept), Count(len(kept), f"{unit}s")
    records.leave_out("have fewer than 2 tokens", short)
    meaning = MEANINGS[unit].format(size=context + 1)
    if unit == "document" and has_rows:
        meaning = "a row of a table, or a file of plain text"
    has_first_token = first_token(tokenizer) is not None  # which earlier releases left out
    owner_of_part = client_of_part if has_clients else None
    return dataset_of_splits(
        config.source,
        sources,
        Specification((context,), tokenizer.size, ignored=IGNORED),
        Units(unit, "", hashes + given.astype(np.uint64) + has_first_token).digest,
        tokenizer,
        clients=NaturalClients.of([*clients], owner_of_part, units),
        couplings=(VOCABULARY,) if config.tokenizer in LEARNED else (),
        dropped=(f"{short:,} {unit}s have fewer than 2 tokens",) if short else (),
        notes=tuple(notes),
        account={"records": records},
        units=Units(unit, meaning, hashes[units[0]]),
    )


def _encoded(parts: Sequence[str], tokenizer: Tokenizer, unit: TextUnit) -> list[np.ndarray]:
    """Returns the tokens of each part, after the tokenizer's first token. A document gets the token
    for its end, if there is one."""
    end = tokenizer.special("eos_token") if unit == "document" else None
    tokens = [encode_document(tokenizer, part) for part in parts]
    return tokens if end is None else [np.append(own, own.dtype.type(end)) for own in tokens]


def _tokens_of(tokenizer: Tokenizer, text: str) -> np.ndarray:
    """Returns the tokens of a continuous text, in which `START` may begin documents."""
    head, *documents = [text] if first_token(tokenizer) is None else text.split(START)
    tokens = [encode_document(tokenizer, document) for document in documents]
    return np.concatenate([tokenizer.encode(head), *tokens])


# Karpathy 2015, the corpus of char-rnn and of nanoGPT: 1,115,394 characters, public domain.
TINY_SHAKESPEARE = PublishedFile(
    "input.txt",
    "86c4e6aa9db7c042ec79f339dcb96d42b0075e16b8fc2e86bf0ca57e2dc565ed",
    "https://raw.githubusercontent.com/karpathy/char-rnn/master/data/tinyshakespeare/input.txt",
)
TOKENIZERS = ("byte", "character", "bpe")


class _Unstated(str):
    """A default that equals its text, but can be told from a user's statement of that text."""


UNSTATED_BYTES = _Unstated("byte")


def takes_tokenizer(config: "TextConfig", kind: str | None) -> bool:
    """Returns whether a model's tokenizer of this `kind` may replace that of the text. A file in
    Hugging Face's format has no kind."""
    stated_kind = {"character": "character", "bpe": "subword"}.get(config.tokenizer)
    if stated_kind is None:
        return isinstance(config.tokenizer, _Unstated)
    return kind in (None, stated_kind)


NAMES = ("python_stdlib", CLEAN_STDLIB, "tiny_shakespeare", BY_ROLE)


@dataclass(frozen=True)
class TextConfig:
    """A text that is divided into sequences of tokens.

    Example:
        >>> from pathlib import Path
        >>> import research
        >>> _ = Path("book.txt").write_text("to be or not to be " * 100)
        >>> data = research.TextConfig(source="book.txt", tokenizer="byte", context=16).load()
        >>> data.train.rows(range(4))["inputs"].shape  # [sequences, tokens]
        (4, 16)
    """

    source: Annotated[str, PathOr(NAMES)] = field(
        default="python_stdlib", metadata=declare(LOCATION)
    )
    """Name or path of the text. python_stdlib: Python's standard library, 10 MB, no download.
    python_stdlib_clean: the same, but never with held-out passages that occur in training.
    tiny_shakespeare. shakespeare_by_role: each role is a client. A path is a file, a folder (all
    .txt, .py and .md files in it, or else its tables), or a pattern such as 'books/**/*.txt'. A
    table, such as JSON Lines, Parquet or CSV, has a document in each row."""
    tokenizer: Annotated[str, PathOr(TOKENIZERS)] = field(
        default=UNSTATED_BYTES, metadata=declare(ENCODING)
    )
    """How the text becomes tokens. byte: the 256 bytes. character: the characters of the text. bpe:
    byte pair encoding, learned from the training text. Else that of a pretrained model: its folder,
    or its name on the Hugging Face Hub, such as openai-community/gpt2. If you state none, a run
    takes that of its initial weights from another run."""
    vocabulary_size: PositiveInt = 4096
    """Number of tokens for bpe. The other tokenizers ignore it."""
    context: PositiveInt = field(default=128, metadata=declare(TRAINING))
    """Number of tokens per sequence."""
    batch: PositiveInt = field(default=32, metadata=declare(TRAINING))
    """Global batch size: the number of sequences in one step, on all devices together."""
    validation_fraction: Decay = field(default=0.1, metadata=declare(HELD_OUT_SHARE))
    """Fraction of the characters for validation. They follow the training text."""
    test_fraction: Decay = field(default=0.0, metadata=declare(HELD_OUT_SHARE))
    """Fraction of the characters for the test, at the end of the text (0: test on the validation
    text)."""
    files_are_clients: bool = False
    """Each file is a client of federated learning, with --algorithm.partition natural. The last
    lines or documents of every file are for validation."""
    unit: TextUnit | None = None
    """Unit of privacy, which has its own examples and is in one split: a file or a row of a table
    (document), a paragraph, a line, or a block of one sequence (None: the text is continuous; a
    private run takes the largest unit of which there are enough for a batch)."""
    column: str = field(default="text", kw_only=True)
    """Column or field with the documents, in JSON Lines and other tables."""
    file_splits: bool = field(default=True, kw_only=True)
    """Whether files with names such as `test-0.parquet` or `validation/a.txt` are that split, in
    place of its share of the training data."""

    def load(self) -> Dataset:
        """Reads, splits and tokenizes the text.

        The text is split into contiguous parts: training, validation, test. By default, the first
        90 % of the characters are for training, as in nanoGPT. A training example starts at every
        token. Validation and test examples do not overlap, so each token is predicted at most once.
        The text of a client is split in the same way, see `research.data.texts.client_texts`.

        Raises UserError if the text is missing, not in UTF-8, or too short for the context.
        """
        if self.validation_fraction + self.test_fraction >= 1:
            raise UserError(
                f"--data.validation-fraction {self.validation_fraction} and --data.test-fraction "
                f"{self.test_fraction} leave no text for training: their sum must be below 1"
            )
        if self.source == CLEAN_STDLIB and (self.unit is not None or self.files_are_clients):
            raise UserError(
                f"--data.source {CLEAN_STDLIB} is one continuous text, without clients or units of "
                "privacy: use --data.source python_stdlib"
            )

        found, account = self._listing()
        data = self._load(found)
        raw = ""
        if found:
            raw = with_file_digests(finder.hash_of_bytes(found.names).hexdigest(), found.by_split())
        notes = data.notes
        if found and self.source not in NAMES:
            notes += tuple(describe_tables(found.names, self.column))
        return replace(data, account=account | data.account, raw_digest=raw, notes=notes)

    def _load(self, found: FileSplits | None) -> Dataset:
        if self.unit is not None:
            has_clients = self.files_are_clients or self.source == BY_ROLE
            contents = _texts_of_files(self.source, found, self.column)
            return dataset_of_units(self, contents, has_clients, self._tokenizer, found)
        if self.source == BY_ROLE:
            return self._load_clients({"train": read_speeches()}, found)
        if self.files_are_clients:
            return self._load_clients(_lines_of_files(found, self.column, self._start()), found)
        texts = self._texts_of_splits(found)
        text, given = texts["train"], {split: texts[split] for split in HELD_OUT if split in texts}
        validation_fraction = 0.0 if "validation" in given else self.validation_fraction
        test_fraction = 0.0 if "test" in given else self.test_fraction
        train_end = int(len(text) * (1 - validation_fraction - test_fraction))
        validation_end = int(len(text) * (1 - test_fraction))
        train_text = text[:train_end]
        tokenizer = self._tokenizer("".join(texts.values()), train_text)

        def windows(split: str, part: str, stride: int) -> TokenWindows:
            tokens = _encode(tokenizer, given.get(split, part))
            if len(tokens) > self.context:
                return TokenWindows(tokens, self.context, stride)
            size = (
                "in its own files" if split in given else f"{len(part)} of {len(text)} characters"
            )
            fix = "--data.file-splits False" if split in given else f"a larger {split} fraction"
            raise UserError(
                f"the {split} split of {self.source} has {len(tokens)} tokens ({size}), but a "
                f"sequence of --data.context {self.context} needs {self.context + 1}: use a "
                f"shorter context, {fix}, or more text"
            )

        train = windows("training", train_text, stride=1)
        validation = windows("validation", text[train_end:validation_end], stride=self.context)
        test = validation
        if test_fraction or "test" in given:
            test = windows("test", text[validation_end:], stride=self.context)
        data = self._dataset(texts, found, tokenizer, [train, validation, test])
        return without_copies(data) if self.source == CLEAN_STDLIB else data

    def private_settings(self, has_clients: bool) -> dict[str, Any]:
        """Returns a tokenizer that is not learned from the texts, and the largest unit of which
        they have enough for a batch. The number of units counts as public, as that of examples."""
        settings: dict[str, Any] = {"tokenizer": "byte"} if self.tokenizer in LEARNED else {}
        if self.source == CLEAN_STDLIB:  # which passages it leaves out depends on all files
            settings["source"] = "python_stdlib"
        if self.unit is not None:
            return settings
        texts = _texts_of_files(self.source, self._found(), self.column, ("train",))
        # With clients, each file is one, and has no batches of a given size.
        has_clients &= self.files_are_clients or self.source == BY_ROLE
        needed = 10 * len(texts) if has_clients else max(self.batch, 2)
        units: list[TextUnit] = ["document", "paragraph", "line"]
        counts = ((unit, sum(len(_units_of(t, unit, 0)) for t in texts.values())) for unit in units)
        return settings | {"unit": next((unit for unit, n in counts if n >= needed), "block")}

    def _found(self) -> FileSplits | None:
        """Returns the files in the order of their names, or None for a published text."""
        return self._listing()[0]

    def _listing(self) -> tuple[FileSplits | None, Account]:
        if self.source in ("tiny_shakespeare", BY_ROLE):
            return None, {}
        found = find_texts(self.source)
        if self.source in NAMES:
            names = {path: name for name, path in _by_name(found.files).items()}
            return FileSplits(names, dict.fromkeys(names, "train")), {"files": found.count()}
        splits = found.splits(self.file_splits)
        return splits, {"files": found.count(splits)}

    def _start(self) -> str:
        """Returns what stands before each document of a continuous text."""
        is_plain = self.tokenizer in TOKENIZERS or first_token(self._tokenizer("", "")) is None
        return "" if is_plain else START

    def _texts_of_splits(self, found: FileSplits | None) -> dict[str, str]:
        """Returns the text of each split that has its own files."""
        if found is None:
            return {"train": read_corpus(self.source)}
        start = self._start()
        if not found.is_used:
            return {"train": _joined(_by_name(list(found.names)), self.column, start)}
        return {
            split: _joined({found.names[path]: path for path in files}, self.column, start)
            for split, files in found.by_split().items()
        }

    def _load_clients(
        self, lines: dict[str, dict[str, list[str]]], found: FileSplits | None
    ) -> Dataset:
        """Returns the data set of the `lines` of each split and client."""
        given = {split: lines[split] for split in HELD_OUT if split in lines}
        owners = split_texts(lines["train"], self.validation_fraction, self.test_fraction, given)
        texts = self._texts_of_splits(found)
        tokenizer = self._tokenizer("".join(texts.values()), "".join(o.train for o in owners))

        def windows(split: str) -> ClientWindows:
            return ClientWindows(
                [_tokens_of(tokenizer, getattr(o, split)) for o in owners], self.context
            )

        train, validation = windows("train"), windows("validation")
        test = windows("test") if self.test_fraction or "test" in given else validation
        clients = NaturalClients(
            tuple(owner.name for owner in owners), train.owners, validation.owners, test.owners
        )
        data = self._dataset(texts, found, tokenizer, [train, validation, test], clients)
        trained = sum(bool(owner.train) for owner in owners)
        if found is not None and (short := len(lines["train"]) - trained):
            return replace(data, dropped=(f"{short:,} files have too few lines for all splits",))
        return data

    def _dataset(
        self,
        texts: dict[str, str],
        found: FileSplits | None,
        tokenizer: Tokenizer,
        splits: Sequence[Source],
        clients: NaturalClients | None = None,
    ) -> Dataset:
        from research.models.specification import Specification  # imports JAX

        digest = hashlib.sha256(texts["train"].encode())
        for split in (split for split in HELD_OUT if split in texts):
            digest.update(f"\0{split}\0{texts[split]}".encode())
        characters = sum(len(text) - text.count(START) for text in texts.values())
        return dataset_of_splits(
            self.source,
            splits,
            Specification(shape=(self.context,), outputs=tokenizer.size),
            digest.hexdigest(),
            tokenizer,
            notes=tuple(found.notes if found else ()),
            account={"records": Count(characters, "characters")},
            clients=clients,
            couplings=(VOCABULARY,) if self.tokenizer in LEARNED else (),
        )

    def specification(self) -> "Specification":
        """Returns the context and the number of tokens. Reads the text only for the tokenizer
        `character`."""
        from research.models.specification import Specification  # imports JAX

        if self.tokenizer == "bpe":
            size = self.vocabulary_size
        else:
            texts = self._texts_of_splits(self._found()) if self.tokenizer == "character" else {}
            text = "".join(texts.values())
            size = self._tokenizer(text, text).size
        return Specification(shape=(self.context,), outputs=size)

    def _tokenizer(self, text: str, train_text: str) -> Tokenizer:
        if self.tokenizer == "byte":
            return ByteTokenizer()
        if self.tokenizer == "character":
            # Uses the whole text, as nanoGPT does, so that all validation characters have a token.
            return CharacterTokenizer.of_text(text)
        if self.tokenizer == "bpe":
            return SubwordTokenizer.of_text(train_text, self.vocabulary_size)
        return pretrained_tokenizer(self.tokenizer)


def pretrained_tokenizer(place: str) -> SubwordTokenizer:
    """Returns the tokenizer of a pretrained model: its folder, or its name on the Hugging Face Hub.

    Raises UserError if there is none.
    """
    from research.models.huggingface.hub import find_model

    if not is_dir(Path(place)) and "/" not in place:
        near = get_close_matches(place, TOKENIZERS, n=1)
        hint = f"did you mean {near[0]!r}? Known are" if near else "use"
        raise UserError(
            f"there is no --data.tokenizer {place}: {hint} {', '.join(TOKENIZERS)}, the folder of "
            "a Hugging Face model, or its name on the Hub, such as openai-community/gpt2"
        )
    return SubwordTokenizer.of_folder(find_model(place, weights=False))


class TokenWindows(RowSource):
    """Sequences of `context` tokens. The targets are the next tokens."""

    def __init__(self, tokens: np.ndarray, context: int, stride: int):
        """Window `i` starts at token `i * stride` of `tokens`, an integer array `[tokens]`."""
        self.tokens = tokens
        self.context = context
        self.stride = stride
        self.couplings = (OVERLAP,) if stride < context else (WINDOWS,) if stride == context else ()
        self._offsets = np.arange(context + 1)

    def __len__(self) -> int:
        return max(0, (len(self.tokens) - 1 - self.context) // self.stride + 1)

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns `inputs` and `targets`, int32 `[rows, context]`."""
        starts = np.asarray(indexes, np.int64)[:, None] * self.stride
        windows = self.tokens[starts + self._offsets]  # [rows, context + 1]
        return {
            "inputs": windows[:, :-1].astype(np.int32),
            "targets": windows[:, 1:].astype(np.int32),
        }


def without_copies(data: Dataset) -> Dataset:
    """Returns a continuous text without the held-out passages that occur in its training text.

    Other data stay as they are, and so does a split of which no sequence would be left.
    """
    train, validation, test = data.train, data.validation, data.test
    if data.is_decontaminated or not isinstance(train, TokenWindows):
        return data
    notes = []

    def cleaned(split: str, source: Source) -> Source:
        if not (isinstance(source, TokenWindows) and isinstance(source.tokens, np.ndarray)):
            return source
        tokens = without_trained_passages(source.tokens, train.tokens, source.context)
        if not source.context < len(tokens) < len(source.tokens):
            return source
        notes.append(
            f"{len(source.tokens) - len(tokens):,} of {len(source.tokens):,} {split} tokens are "
            "left out, because they repeat the training text"
        )
        return TokenWindows(tokens, source.context, source.stride)

    validation = cleaned("validation", validation)
    test = validation if data.test_is_validation else cleaned("test", test)
    if not notes:
        return data
    data = replace(data, validation=validation, test=test, is_decontaminated=True)
    return replace(data, notes=(*data.notes, *notes))


def read_corpus(source: str) -> str:
    """Returns the text of a source (see `TextConfig.source`).

    Several files are joined, each after a line with its name. Their order is that of a hash of
    their paths. In alphabetical order, the validation text at the end would differ in topic from
    the training text. A single file stays unchanged. Raises UserError if the source does not exist.
    """
    if source == "tiny_shakespeare":
        [content] = find("tinyshakespeare", [TINY_SHAKESPEARE])
        return content.decode()
    if source == BY_ROLE:
        speeches = read_speeches().values()
        return "".join(f"{speech}\n" for role_speeches in speeches for speech in role_speeches)
    return _joined(_by_name(find_texts(source).files), "text")


def _joined(files: dict[str, Path], column: str, start: str = "") -> str:
    if len(files) == 1:
        [file] = files.values()
        return read_file(file, column).after(start).text
    parts = []
    for name in sorted(files, key=lambda name: hashlib.sha256(name.encode()).digest()):
        text = read_file(files[name], column).after(start).text
        parts += [start, f"# {name}\n", text.removeprefix(start), "\n"]
    return "".join(parts)


def _texts_of_files(
    source: str, found: FileSplits | None, column: str, splits: Sequence[str] = SPLITS
) -> dict[str, FileText]:
    """Returns the text of each file of some `splits` of a source, or of each role."""
    if source == BY_ROLE:
        return {role: FileText(["\n\n".join(own)]) for role, own in read_speeches().items()}
    if found is None:
        return {source: FileText([read_corpus(source)])}
    used = {path for split, own in found.by_split().items() if split in splits for path in own}
    names = found.names if found.is_used else found.clients()
    return {name: read_file(path, column) for path, name in names.items() if path in used}


def _lines_of_files(
    found: FileSplits | None, column: str, start: str
) -> dict[str, dict[str, list[str]]]:
    """Returns the lines of each split and client. Raises UserError if there are no files."""
    if found is None:
        raise UserError(
            "--data.files-are-clients needs several files, but tiny_shakespeare is a single text: "
            f"use --data.source {BY_ROLE}"
        )
    lines: dict[str, dict[str, list[str]]] = {}
    clients = found.clients()
    for split, files in found.by_split().items():
        for path in files:
            own = lines.setdefault(split, {}).setdefault(clients[path], [])
            own += read_file(path, column).after(start).lines
    return lines


def _encode(tokenizer: Tokenizer, text: str) -> np.ndarray:
    """Returns the tokens of a text. Caches those of words' pieces, which take seconds."""
    if not isinstance(tokenizer, SubwordTokenizer):
        return tokenizer.encode(text)
    digest = hashlib.sha256(tokenizer.digest + text.encode()).hexdigest()
    cached = cache_folder() / "data" / "tokens" / f"{digest}.npy"
    if (content := read_cached(cached)) is not None:
        with contextlib.suppress(ValueError, EOFError):  # incomplete
            return np.load(io.BytesIO(content), allow_pickle=False)
    tokens = _tokens_of(tokenizer, text)
    file = io.BytesIO()
    np.save(file, tokens, allow_pickle=False)
    save_atomically(cached, file.getvalue())
    return tokens
