"""Tokenizers convert text to numbers and back: bytes, characters, and pieces of words.

A long text is divided at boundaries of its tokens, so that the pieces can be tokenized apart.
`write_tokenizer` writes a tokenizer as Hugging Face stores it, so that `transformers.AutoTokenizer`
reads it.
"""

import hashlib
import json
import re
from collections.abc import Sequence
from functools import cached_property
from itertools import pairwise
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from research.base.cache import cache_folder, read_cached, save_atomically
from research.base.optional_packages import quiet_transformers
from research.data.tokenizers.auto_tokenizer import GENERATION, TOKEN_IDS, read_tokenizer
from research.errors import UserError

Tokens = np.ndarray | Sequence[int]

PARALLEL_PIECES = 64

BYTE_PAIR_TRAINING_CHARACTERS = 16 * 2**20
"""Maximum number of characters of the training text that BPE learns from."""


class Tokenizer(Protocol):
    """A reversible map from text to tokens between 0 and `size - 1`."""

    @property
    def size(self) -> int:
        """Number of different tokens."""
        ...

    def encode(self, text: str) -> np.ndarray:
        """Returns the tokens `[tokens]`, in the smallest unsigned integer type.

        Raises UserError if the vocabulary has no token for a character.
        """
        ...

    def decode(self, tokens: Tokens) -> str:
        """Returns the text of the tokens. Invalid UTF-8 becomes U+FFFD."""
        ...

    def begin(self, text: str) -> np.ndarray:
        """Returns the tokens of a text that a model continues, one or more."""
        ...

    def special(self, name: str) -> int | None:
        """Returns a special token by its name, such as `eos_token` for the end of a document."""
        ...

    def to_json(self) -> str:
        """Returns JSON text for `tokenizer_from_json`."""
        ...


class ByteTokenizer:
    """The 256 bytes of UTF-8, which can represent every text."""

    size = 256

    def begin(self, text: str) -> np.ndarray:
        """Returns the bytes of `text`. An empty text becomes a line break."""
        return self.encode(text or "\n")

    def encode(self, text: str) -> np.ndarray:
        """Returns the bytes of the text in UTF-8, uint8 `[bytes]`."""
        return np.frombuffer(text.encode(), np.uint8)

    def decode(self, tokens: Tokens) -> str:
        """Returns the text of the tokens. Invalid UTF-8 becomes U+FFFD."""
        return bytes(np.asarray(tokens, np.uint8)).decode(errors="replace")

    def special(self, name: str) -> None:
        """Returns None: this tokenizer has no special tokens."""

    def to_json(self) -> str:
        """Returns JSON text for `tokenizer_from_json`."""
        return json.dumps({"kind": "byte"})


class CharacterTokenizer:
    """One token for each different character of a text, in sorted order.

    tiny_shakespeare has 65 of them, as in nanoGPT.
    """

    def __init__(self, characters: str):
        """`characters[i]` is the character of token i."""
        self.characters = characters
        self.size = len(characters)
        self._token = np.full(max(map(ord, characters), default=-1) + 1, -1, np.int64)
        self._token[[ord(character) for character in characters]] = np.arange(self.size)

    @classmethod
    def of_text(cls, text: str) -> "CharacterTokenizer":
        """Returns the tokenizer for all characters in `text`."""
        return cls("".join(sorted(set(text))))

    def encode(self, text: str) -> np.ndarray:
        """Returns the tokens `[characters]`. Raises UserError for unknown characters."""
        # UTF-32 is an array of code points, so a single NumPy lookup finds all tokens.
        points = np.frombuffer(text.encode("utf-32-le", "surrogatepass"), np.uint32)
        known = points < len(self._token)
        tokens = np.where(known, self._token[np.where(known, points, 0)], -1)
        if len(tokens) and tokens.min() < 0:
            character = text[int(np.argmin(tokens >= 0))]
            raise UserError(
                f"character {character!r} is not among the {self.size} characters of the "
                "tokenizer: remove it, or train with --data.tokenizer byte"
            )
        return tokens.astype(smallest_unsigned(self.size))

    def begin(self, text: str) -> np.ndarray:
        """Returns the tokens of `text`. An empty text becomes a line break, or the first character
        if there is none."""
        return self.encode(text or ("\n" if "\n" in self.characters else self.characters[:1]))

    def decode(self, tokens: Tokens) -> str:
        """Returns the text of the tokens."""
        return "".join(self.characters[int(token)] for token in tokens)

    def special(self, name: str) -> None:
        """Returns None: this tokenizer has no special tokens."""

    def to_json(self) -> str:
        """Returns JSON text for `tokenizer_from_json`."""
        return json.dumps({"kind": "character", "characters": self.characters})


class SubwordTokenizer:
    """Any tokenizer of Hugging Face: the one of a pretrained model, or one that is learned.

    `of_text` learns byte pair encoding (BPE), which merges the most frequent pairs of tokens:
    Sennrich, Haddow and Birch 2016, "Neural Machine Translation of Rare Words with Subword Units"
    (arXiv:1508.07909). The first tokens are bytes, as in Radford et al. 2019, "Language Models are
    Unsupervised Multitask Learners".
    """

    def __init__(self, tokenizer: Any, settings: dict[str, Any] | None = None):
        """`tokenizer` is a `tokenizers.Tokenizer`. `settings` are those of Hugging Face's
        `tokenizer_config.json`, such as the names of special tokens and the chat template."""
        tokenizer.no_truncation()
        tokenizer.no_padding()
        self.settings = settings or {}
        tokenizer.encode_special_tokens = bool(self.settings.get("split_special_tokens"))
        self._tokenizer = tokenizer
        self.size: int = max(tokenizer.get_vocab(with_added_tokens=True).values()) + 1
        is_of_characters = type(tokenizer.model).__name__ == "WordLevel" and (
            tokenizer.token_to_id(tokenizer.model.unk_token) is None
        )
        self._characters = {*tokenizer.get_vocab()} if is_of_characters else None
        has_line_break = self._characters is None or "\n" in self._characters
        self._line_break = self._encode_one("\n") if has_line_break else [0]

    @classmethod
    def of_folder(cls, folder: Path) -> "SubwordTokenizer":
        """Returns the tokenizer of a pretrained model or a run. Raises UserError without one."""
        from tokenizers import Tokenizer

        from research.run_folder.storage.folder import RunFolder

        run = RunFolder(folder)
        if run.has("data") and run.has("tokenizer"):
            return as_subwords(tokenizer_from_json(json.dumps(run.read("tokenizer"))))
        content, settings = read_tokenizer(folder)
        return cls(Tokenizer.from_str(content), settings)

    @classmethod
    def of_text(cls, text: str, size: int) -> "SubwordTokenizer":
        """Learns up to `size` tokens from `text`, or reads an earlier result from the cache.

        The result depends only on `text` and `size`. A short text may have too few pairs for `size`
        tokens.
        """
        if size < 256:
            raise UserError(
                "--data.vocabulary-size must be 256 or more for bpe, to include all bytes, but is "
                f"{size}"
            )
        text = text[:BYTE_PAIR_TRAINING_CHARACTERS]
        digest = hashlib.sha256(f"subword {size}\n".encode() + text.encode()).hexdigest()
        cached = cache_folder() / "tokenizers" / f"{digest}.json"
        if (content := read_cached(cached)) is not None:
            return as_subwords(tokenizer_from_json(content.decode()))
        tokenizer = cls(_learn_byte_pairs(text, size))
        save_atomically(cached, tokenizer.to_json().encode())
        return tokenizer

    def encode(self, text: str) -> np.ndarray:
        """Returns the tokens of `text`, without special tokens around them.

        Encodes the pieces of a long text in parallel, with the same result.
        """
        if self._characters is not None and (unknown := {*text} - self._characters):
            raise UserError(
                f"character {min(unknown)!r} is not among the {self.size} characters of the "
                "tokenizer: remove it, or train with --data.tokenizer byte"
            )
        # Some tokenizers add a space at the beginning. So all pieces but the first get the last
        # character before them, whose tokens are removed again.
        pieces = pieces_of(text, longest=LONGEST_PIECE)
        overlaps = ["", *(piece[-1] for piece in pieces[:-1])]
        dtype = smallest_unsigned(self.size)
        tokens = []
        group = PARALLEL_PIECES if max(map(len, pieces)) < LONGEST_PIECE else 2
        for first in range(0, len(pieces), group):  # their encodings need much memory
            numbers = range(len(pieces))[first : first + group]
            encodings = self._tokenizer.encode_batch_fast(
                [overlaps[number] + pieces[number] for number in numbers], add_special_tokens=False
            )
            for number, encoding in zip(numbers, encodings, strict=True):
                tokens.append(
                    np.array(encoding.ids[len(self._encode_one(overlaps[number])) :], dtype)
                )
        return np.concatenate(tokens)

    def encode_with_places(self, text: str) -> tuple[np.ndarray, np.ndarray]:
        """Returns the tokens of `text`, int32 `[tokens]`, and the start and end of each among its
        characters, `[tokens, 2]`."""
        encoding = self._tokenizer.encode(text, add_special_tokens=False)
        return np.array(encoding.ids, np.int32), np.array(encoding.offsets, int).reshape(-1, 2)

    def encode_padded(self, texts: list[Any], context: int) -> tuple[np.ndarray, np.ndarray]:
        """Returns the tokens of texts or of pairs of texts, with the special tokens around them.

        They are cut or padded to int32 `[texts, context]`. Also returns their numbers before that.
        """
        tokens = np.full((len(texts), context), self.special("pad_token"), np.int32)
        lengths = np.zeros(len(texts), np.int64)
        is_pair = bool(texts) and not isinstance(texts[0], str)
        special = self._tokenizer.num_special_tokens_to_add(is_pair)
        if context < special + (2 if is_pair else 1):
            raise UserError(
                f"--data.context {context} leaves no room beside {special} special tokens: use a "
                "longer one"
            )
        for first in range(0, len(texts), 1024):  # their encodings need much memory
            part = texts[first : first + 1024]
            encodings = self._tokenizer.encode_batch_fast(part)
            lengths[first : first + len(part)] = [*map(len, encodings)]
            self._tokenizer.enable_truncation(context)
            try:
                for row, text, encoding in zip(tokens[first:], part, encodings, strict=False):
                    if len(encoding) > context:
                        [encoding] = self._tokenizer.encode_batch_fast([text])
                    row[: len(encoding)] = encoding.ids
            finally:
                self._tokenizer.no_truncation()
        return tokens, lengths

    def begin(self, text: str) -> np.ndarray:
        """Returns the tokens of `text` after the token for the beginning, if the model has one.

        An empty text without such a token becomes a line break.
        """
        tokens = self._encode_one(text) if text else []
        start = self.first_token if tokens else self.special("bos_token")
        if start is not None and tokens[:1] != [start]:
            tokens = [start, *tokens]
        return np.array(tokens or self._line_break, smallest_unsigned(self.size))

    @cached_property
    def first_token(self) -> int | None:
        """The token with which `transformers` begins every text, if there is one."""
        # An empty text would not tell the beginning from an end with the same token.
        text = min(self.added_tokens().values(), default=None)
        if text is None:
            return None
        encoding = self._tokenizer.encode(text)
        return encoding.ids[0] if encoding.special_tokens_mask[0] else None

    def special(self, name: str) -> int | None:
        """Returns a special token by its name in `settings`, or None if there is none."""
        text = self.special_text(name)
        return None if text is None else self._tokenizer.token_to_id(text)

    @cached_property
    def digest(self) -> bytes:
        """SHA-256 of everything that decides the tokens of a text."""
        content = f"{self._tokenizer.encode_special_tokens} {self._tokenizer.to_str()}"
        return hashlib.sha256(content.encode()).digest()

    def ends(self) -> list[int]:
        """Returns all tokens with which a model ends a text. Chat models often have several."""
        tokens = [self.special("eos_token"), *self._listed_ends()]
        return [token for token in tokens if token is not None]

    def add_ends(self, tokens: list[int]) -> None:
        """Lets these tokens end a text too, also in the files of an export."""
        listed = self._listed_ends()  # `transformers` stops only at these
        if {*tokens} <= {*listed}:
            return
        ends = {"eos_token_id": [*dict.fromkeys((listed or self.ends()) + tokens)]}
        ids = special_tokens(self)
        generation = self.settings.get(GENERATION) or ids
        self.settings = self.settings | {GENERATION: generation | ends, TOKEN_IDS: ids | ends}

    def _listed_ends(self) -> list[int]:
        listed = self.settings.get(GENERATION) or self.settings.get(TOKEN_IDS) or {}
        tokens = listed.get("eos_token_id")
        if tokens is None:
            return []
        return tokens if isinstance(tokens, list) else [tokens]

    def added_tokens(self) -> dict[int, str]:
        """Returns the texts of the tokens that were added to the vocabulary, except white space."""
        added = self._tokenizer.get_added_tokens_decoder()
        return {token: each.content for token, each in added.items() if each.content.strip()}

    def added_tokens_in(self, text: str) -> list[int]:
        """Returns those tokens of a text that are among the `added_tokens`."""
        added = self.added_tokens()
        return [token for token in self._encode_one(text) if token in added]

    def vocabulary(self) -> dict[str, int]:
        """Returns the number of each token, by its text."""
        return self._tokenizer.get_vocab()

    def has_tokens_of(self, other: Tokenizer | None) -> bool:
        """Returns whether each number means the same text to the `other` tokenizer."""
        if not isinstance(other, SubwordTokenizer):
            return False
        return self._tokenizer.get_vocab() == other._tokenizer.get_vocab()

    def contradicts(self, other: Tokenizer) -> bool:
        """Returns whether the `other` tokenizer differs by more than added tokens."""
        if not isinstance(other, SubwordTokenizer):
            return True
        own, others = (each._tokenizer.get_vocab().items() for each in (self, other))
        return not (own <= others or others <= own)

    def special_text(self, name: str) -> str | None:
        """Returns the text of a special token by its name in `settings`, or None."""
        token = self.settings.get(name)
        return token.get("content") if isinstance(token, dict) else token

    def decode(self, tokens: Tokens, skip_special: bool = False) -> str:
        """Returns the text of the tokens. Invalid UTF-8 becomes U+FFFD."""
        return self._tokenizer.decode([int(token) for token in tokens], skip_special)

    def to_json(self) -> str:
        """Returns JSON text for `tokenizer_from_json`."""
        content = {"tokenizer": json.loads(self._tokenizer.to_str()), "settings": self.settings}
        return json.dumps({"kind": "subword", **content})

    def _encode_one(self, text: str) -> list[int]:
        return self._tokenizer.encode(text, add_special_tokens=False).ids


def tokenizer_from_json(text: str) -> Tokenizer:
    """Returns the tokenizer that `to_json` has written. Raises UserError for any other text."""
    try:
        fields = json.loads(text)
        kind = fields["kind"]
        if kind == "byte":
            return ByteTokenizer()
        if kind == "character":
            return CharacterTokenizer(fields["characters"])
        if kind == "subword":
            from tokenizers import Tokenizer as AnyTokenizer

            content = json.dumps(fields["tokenizer"])
            return SubwordTokenizer(AnyTokenizer.from_str(content), fields["settings"])
    except (ValueError, KeyError, TypeError) as error:
        raise UserError(f"the text is not the tokenizer of a run: {error}") from error
    raise UserError(f"unknown tokenizer {kind!r}: it must be byte, character or subword")


def first_token(tokenizer: Tokenizer | None) -> int | None:
    """Returns the token with which each document begins, if there is one."""
    return tokenizer.first_token if isinstance(tokenizer, SubwordTokenizer) else None


def encode_document(tokenizer: Tokenizer, text: str) -> np.ndarray:
    """Returns the tokens of `text` after the `first_token`, unless it is empty or spells that."""
    tokens = tokenizer.encode(text)
    first = first_token(tokenizer)
    if first is None or not len(tokens) or tokens[0] == first:
        return tokens
    return np.insert(tokens, 0, first)


def smallest_unsigned(size: int) -> type[np.unsignedinteger]:
    """Returns the smallest unsigned integer type for 0 to `size - 1`."""
    if size <= 2**8:
        return np.uint8
    return np.uint16 if size <= 2**16 else np.uint32


def _learn_byte_pairs(text: str, size: int) -> Any:
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=size,
        show_progress=False,
        initial_alphabet=sorted(pre_tokenizers.ByteLevel.alphabet()),
    )
    tokenizer.train_from_iterator(pieces_of(text), trainer)
    return tokenizer


LONGEST_PIECE = 2**20
"""Number of characters after which a line is divided between words, to bound the memory."""

_LINE_BREAK = re.compile(r"(?<=\S)\n(?=\S)")
_BETWEEN_WORDS = re.compile(r"(?<=[^\W\d_])(?= [^\W\d_])")


def pieces_of(text: str, characters: int = 2**16, longest: int | None = None) -> list[str]:
    """Returns consecutive pieces with about `characters` characters, one or more.

    All pieces but the last end with a single line break, with no other space around it. There, the
    tokens of the whole text have a boundary, too. If there is none within `longest` characters, a
    piece ends before a space between two letters.
    """
    pieces: list[str] = []
    start = 0
    while True:
        limit = len(text) if longest is None else start + longest
        cut = _LINE_BREAK.search(text, start + characters, limit)
        cut = cut or _BETWEEN_WORDS.search(text, limit) or _LINE_BREAK.search(text, limit)
        if cut is None:
            return [*pieces, text[start:]]
        pieces.append(text[start : cut.end()])
        start = cut.end()


def cut_where_needed(text: str) -> list[str]:
    """Returns `text` in parts, one or more, that a tokenizer can read in bounded memory.

    Only a stretch that `pieces_of` cannot divide is cut, before a space if there is one. The tokens
    next to such a cut may differ from those of the whole text.
    """
    cuts = [0]
    end = 0
    for piece in pieces_of(text, longest=LONGEST_PIECE):
        start, end = end, end + len(piece)
        for limit in range(start + LONGEST_PIECE, end - LONGEST_PIECE, LONGEST_PIECE):
            space = text.rfind(" ", limit - LONGEST_PIECE // 16, limit)
            cuts.append(limit if space < 0 else space)
    return [text[start:end] for start, end in pairwise([*cuts, len(text)])]


SPECIAL_TOKENS = ("bos_token", "eos_token", "pad_token")


def write_tokenizer(tokenizer: Tokenizer, folder: Path) -> None:
    """Writes `tokenizer.json` and `tokenizer_config.json` into an existing `folder`.

    The tokenizer of a pretrained model also has its `generation_config.json`.
    """
    subwords = as_subwords(tokenizer)
    settings = {"clean_up_tokenization_spaces": False} | subwords.settings
    settings.pop(TOKEN_IDS, None)
    if generation := settings.pop(GENERATION, None):
        (folder / "generation_config.json").write_text(json.dumps(generation, indent=2) + "\n")
    if "tokenizer_class" in settings and "padding_side" not in settings:
        quiet_transformers()
        from transformers.models.auto.tokenization_auto import tokenizer_class_from_name

        # Llama's class pads on the left, as a batch of prompts needs.
        original = tokenizer_class_from_name(settings["tokenizer_class"] or "")
        settings["padding_side"] = getattr(original, "padding_side", "right")
    # The class of any tokenizer.json. Special classes would change it when they read it.
    settings["tokenizer_class"] = "PreTrainedTokenizerFast"
    (folder / "tokenizer.json").write_text(subwords._tokenizer.to_str(), encoding="utf-8")
    (folder / "tokenizer_config.json").write_text(json.dumps(settings, indent=2) + "\n")


def special_tokens(tokenizer: Tokenizer) -> dict[str, Any]:
    """Returns the entries of a model's `config.json` for the special tokens that exist."""
    tokens = {f"{name}_id": tokenizer.special(name) for name in SPECIAL_TOKENS}
    if isinstance(tokenizer, SubwordTokenizer):
        tokens |= tokenizer.settings.get(TOKEN_IDS, {})
    return {name: token for name, token in tokens.items() if token is not None}


def as_subwords(tokenizer: Tokenizer) -> SubwordTokenizer:
    """Returns a tokenizer of the library `tokenizers` with the same tokens."""
    from tokenizers import Regex, decoders, models, pre_tokenizers
    from tokenizers import Tokenizer as AnyTokenizer

    if isinstance(tokenizer, SubwordTokenizer):
        return tokenizer
    if isinstance(tokenizer, ByteTokenizer):
        # A printable byte is its own letter. The other bytes take the letters from U+0100 on.
        letters = sorted(pre_tokenizers.ByteLevel.alphabet())
        in_their_order = sorted(range(256), key=lambda byte: chr(byte) not in letters)
        content = AnyTokenizer(models.BPE(dict(zip(letters, in_their_order, strict=True)), []))
        content.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
        content.decoder = decoders.ByteLevel()
    elif isinstance(tokenizer, CharacterTokenizer):
        tokens = {character: token for token, character in enumerate(tokenizer.characters)}
        content = AnyTokenizer(models.WordLevel(tokens))
        content.pre_tokenizer = pre_tokenizers.Split(Regex(r"[\s\S]"), "isolated")
        content.decoder = decoders.Fuse()
    else:
        raise UserError(f"a {type(tokenizer).__name__} cannot be written for Hugging Face")
    return SubwordTokenizer(content)
