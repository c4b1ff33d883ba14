"""Files of tokens: the folders of `research tokenize`, and the files of other programs.

    tokens.json         the number of tokens and the split of each file, and their SHA-256
    00000.bin ...       tokens of 16 or 32 bits, little-endian
    tokenizer.json      the tokenizer, as Hugging Face stores it

    llm.c       256 int32 (a mark, a version, the number of tokens), then the tokens
    Megatron    bare tokens in NAME.bin; NAME.idx has their type and the length of each sequence
    NumPy       an array of whole numbers in a .npy file
    nanoGPT     bare tokens, whose width only their values show

The units of privacy in these files are documents, or blocks of one sequence.
"""

import functools
import hashlib
import json
import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np

from research.base import formats
from research.base.file_status import exists, is_dir, is_file
from research.data.files.file_contents import COMPRESSED, is_compressed
from research.data.files.finder import Found, Named, digest_of_files, find_files, find_splits
from research.data.privacy_units import numbered
from research.errors import UserError
from research.migrations.token_shards import documents_of_files

DESCRIPTION = "tokens.json"
PLAN = "parts.json"
"""The parts of the sources, and how many of them each file of tokens has."""

TokenBits = Literal[16, 32, 64]
LLM_C = {(20240520, 1): "<u2", (20240801, 7): "<u4"}
"""Type of the tokens by the mark and the version: dev/data/data_common.py of llm.c."""
MEGATRON = {1: "<u1", 2: "<i1", 3: "<i2", 4: "<i4", 5: "<i8", 8: "<u2"}
"""Type of the tokens by its code: megatron/core/datasets/indexed_dataset.py."""
SAMPLED_BYTES = 2**16
"""Size of the beginning, the middle and the end of a file, whose tokens are checked."""


@dataclass(frozen=True, eq=False)
class TokenFile:
    """The tokens of a file, which is open only while it is among the last ones that were read."""

    path: Path
    dtype: np.dtype
    size: int
    offset: int = 0  # in bytes

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, places: Any) -> np.ndarray:
        return _mapped(self)[places]


@functools.lru_cache(64)  # each map holds a descriptor, of which a process may have only 256
def _mapped(file: TokenFile) -> np.ndarray:
    return np.asarray(_map(file.path, file.dtype.str, file.offset))[: file.size]


@dataclass(frozen=True)
class Tokens:
    """The tokens of a folder or of one file."""

    place: Path
    files: list[TokenFile]
    """Tokens of each file. They stay on the disk until they are used."""
    digest: str
    """The digest that versions up to 0.5 compared: the SHA-256 in the description, or for a single
    file its name, size and time of change."""
    roles: list[str] = field(default_factory=list)
    """Split of each file of a folder, as `FileSplits.roles` (empty: all are for training)."""
    named: Named = field(default_factory=dict)
    """The documents' files, by their roles."""
    form: str = ""
    """End of a sentence that says how a file of another program is read."""


def find_tokens(source: str) -> Found:
    """Returns the files of a folder or a pattern. A folder of `research tokenize` has only its
    description among them."""
    place = Path(source)
    if not is_file(place) and is_file(Path(f"{source}.idx")):
        return Found(source, [Path(f"{source}.bin")])
    if is_dir(place) and _is_tokenized(place):
        return Found(source, [place / DESCRIPTION])
    found = find_files(source, lambda file: file.suffix in (".bin", ".npy"))
    folders = {folder for folder in {f.parent for f in found.files} if _is_tokenized(folder)}
    if not exists(place):
        if folders:
            raise UserError(
                f"--data.sources {source} matches files of `research tokenize`, whose splits only "
                f"their folder knows: give {min(folders)}"
            )
        folders = set(found.folders)
    elif is_file(place):
        folders = set()
    files = {f.with_suffix(".bin") if f.suffix == ".idx" else f for f in found.files}
    files = {file for file in files if file.parent not in folders}
    others = {
        file: reason
        for file, reason in found.others.items()
        if file.parent not in folders and file.with_suffix(".bin") not in files
    }
    paths = [path / DESCRIPTION if path in folders else path for path in sorted(files | folders)]
    return Found(source, paths or [place / DESCRIPTION], others)


def digest_of_tokens(opened: Sequence[Tokens]) -> str:
    """Returns a text that changes with the content of the files, and with the type of tokens."""
    arrays = [array for tokens in opened for array in tokens.files if len(array)]
    forms = [(array.dtype.str, len(array)) for array in arrays]
    return repr(forms) + digest_of_files([array.path for array in arrays])


def _is_tokenized(folder: Path) -> bool:
    return exists(folder / DESCRIPTION) or exists(folder / PLAN)


def read_tokens(place: Path, vocabulary: int = 2**16, bits: TokenBits | None = None) -> Tokens:
    """Returns the tokens at `place`, a folder of `research tokenize` or a file of another program.

    The tokens of such a file are below `vocabulary`. With `bits`, it is read as bare tokens of this
    width. Raises UserError if there are none, if a file was cut short, or if its width is unclear.
    """
    if is_file(place):
        return _read_file(place, vocabulary, bits)
    try:
        description = json.loads((place / DESCRIPTION).read_text(encoding="utf-8"))
        description = formats.TOKENS.read(description, place)
        names, counts = description["files"], description["tokens"]
        dtype, digest = np.dtype(description["dtype"]), description["digest"]
    except FileNotFoundError:
        unfinished = any(place.glob("*.bin"))
        raise UserError(
            f"{place} has no complete tokens: "
            + ("repeat its `research tokenize` command" if unfinished else "")
            + ("" if unfinished else f"write them with `research tokenize SOURCE --to {place}`")
        ) from None
    except (ValueError, KeyError, TypeError) as error:
        raise UserError(f"{place / DESCRIPTION} is damaged ({error}): write it again") from error
    for name, count in zip(names, counts, strict=True):
        path = place / name
        size = path.stat().st_size if exists(path) else 0
        if size != count * dtype.itemsize:
            raise UserError(
                f"{path} has {size} bytes instead of {count * dtype.itemsize}: delete it and "
                f"{DESCRIPTION}, and repeat the `research tokenize` command"
            )
    files = [TokenFile(place.absolute() / n, dtype, c) for n, c in zip(names, counts, strict=True)]
    if "roles" in description:
        named = {role: (count, first) for role, (count, first) in description["named"].items()}
        return Tokens(place, files, digest, description["roles"], named)
    if not (paths := documents_of_files(place / PLAN, len(files))):
        return Tokens(place, files, digest)
    found = find_splits({"*": paths})
    return Tokens(place, files, digest, [found.roles[path] for path in paths], found.named())


def _map(path: Path, dtype: str, offset: int = 0) -> np.ndarray:
    """Returns the content of a file, without reading it."""
    if path.stat().st_size == offset:
        return np.zeros(0, dtype)
    return np.memmap(path, dtype, mode="r", offset=offset)


def _read_file(path: Path, vocabulary: int, bits: TokenBits | None) -> Tokens:
    content = path.stat()
    identity = f"{path.name} {content.st_size} {content.st_mtime_ns}"
    if bits is None:
        tokens, form = _recognized(path, vocabulary)
    else:
        tokens, form = _bare(path, bits), f"bare tokens of {bits} bits (--data.token-bits)"
        try:
            shown, other = _recognized(path, vocabulary)
            if shown.shape != tokens.shape:
                form += f", which is probably wrong: a new run without this option reads {other}"
        except UserError:
            if not _fits(tokens, vocabulary):
                form += ", which is probably wrong: some are no tokens of the tokenizer"
    if tokens.dtype != "<u2" or tokens.nbytes != content.st_size:  # 0.5 read all files like this
        identity += f" {tokens.dtype.str} {len(tokens)}"
    file = TokenFile(path.absolute(), tokens.dtype, len(tokens), getattr(tokens, "offset", 0) or 0)
    return Tokens(path, [file], identity, form=form)


def _recognized(path: Path, vocabulary: int) -> tuple[np.ndarray, str]:
    """Returns the tokens of a file, and its form in words."""
    with path.open("rb") as file:
        start = file.read(12).ljust(12, b"\0")
    mark, version, count = struct.unpack("<3i", start)
    if start.startswith(b"\x93NUMPY"):
        tokens, form = _numpy_tokens(path), "NumPy's format"
    elif any(mark == known for known, _ in LLM_C):
        if (dtype := LLM_C.get((mark, version))) is None:
            raise UserError(f"{path} has the unknown version {version} of llm.c: write it again")
        tokens, form = _counted(path, dtype, count, 1024), "llm.c's format"
    elif path.suffix == ".bin" and is_file(path.with_suffix(".idx")):
        tokens, form = _megatron_tokens(path), "Megatron's format"
    elif path.suffix in (*COMPRESSED, ".npz") and is_compressed(path):
        raise UserError(f"{path} is compressed, but tokens are read in place: unpack it")
    else:
        tokens = _bare(path, _width(path, vocabulary))
        return tokens, f"bare tokens of {8 * tokens.itemsize} bits, which fit the tokenizer"
    if not _fits(tokens, vocabulary):
        raise UserError(
            f"{path} has numbers outside of the tokenizer's 0 to {vocabulary - 1:,}: give the "
            "--data.tokenizer that wrote it, and remove any padding"
        )
    return tokens, f"tokens of {8 * tokens.itemsize} bits in {form}"


def _numpy_tokens(path: Path) -> np.ndarray:
    try:
        array = np.load(path, mmap_mode="r", allow_pickle=False)
    except (ValueError, EOFError) as error:
        raise UserError(f"{path} cannot be read ({error}): save one array of tokens") from error
    if array.dtype.kind not in "iu" or array.ndim not in (1, 2) or not array.flags.c_contiguous:
        raise UserError(
            f"{path} has {array.dtype} of shape {array.shape}, but must have whole numbers, in "
            "one row or row after row: save `tokens.astype('int32').ravel()`"
        )
    return array.reshape(-1)


def _megatron_tokens(path: Path) -> np.ndarray:
    index, header = path.with_suffix(".idx"), struct.Struct("<9sQBQQ")
    with index.open("rb") as file:
        mark, version, code, sequences, _ = header.unpack(file.read(34).ljust(34, b"\0"))
    is_whole = index.stat().st_size >= header.size + 12 * sequences  # lengths and positions
    if (mark, version) != (b"MMIDIDX\0\0", 1) or code not in MEGATRON or not is_whole:
        raise UserError(
            f"{index} is no complete index of Megatron for whole numbers: write it again, or "
            "state the width of the tokens with --data.token-bits"
        )
    lengths = _map(index, "u1", header.size)[: 4 * sequences].view("<i4")
    return _counted(path, MEGATRON[code], int(lengths.sum(dtype=np.int64)), 0)


def _counted(path: Path, dtype: str, count: int, offset: int) -> np.ndarray:
    """Returns the `count` tokens after `offset` bytes. Raises UserError for another size."""
    size, expected = path.stat().st_size, offset + count * np.dtype(dtype).itemsize
    if size != expected:
        raise UserError(
            f"{path} has {size:,} bytes, but its {count:,} tokens need {expected:,}: copy or "
            "write it again"
        )
    return _map(path, dtype, offset)


def _bare(path: Path, bits: int) -> np.ndarray:
    if (size := path.stat().st_size) % (bits // 8):
        count = "an odd number of" if size % 2 else f"{size:,}"
        raise UserError(f"{path} has {count} bytes, but tokens have {bits // 8} each")
    return _map(path, f"<u{bits // 8}")


def _width(path: Path, vocabulary: int) -> int:
    """Returns the bits of each bare token. Raises UserError unless their values confirm a width.

    Two or four tokens that are read as one give a number beyond the vocabulary. So the widest type
    that fits is the right one.
    """
    for bits in (64, 32):
        if path.stat().st_size % (bits // 8) == 0 and _fits(_bare(path, bits), vocabulary):
            return bits
    tokens = _bare(path, 16)
    low, high = (_sampled(tokens[start::2]).max(initial=0) for start in (0, 1))
    are_halves = high < 16 and low >= 256  # of the tokens of a larger vocabulary
    if vocabulary > 2**16 or are_halves or not _fits(tokens, vocabulary):
        raise UserError(
            f"{path} has no header, and its numbers confirm no width for a tokenizer of "
            f"{vocabulary:,} tokens: give the --data.tokenizer that wrote it, or state "
            "--data.token-bits 16 or 32"
        )
    return 16


def _sampled(tokens: np.ndarray) -> np.ndarray:
    count = SAMPLED_BYTES // tokens.itemsize
    return np.concatenate([tokens[:count], tokens[len(tokens) // 2 :][:count], tokens[-count:]])


def _fits(tokens: np.ndarray, vocabulary: int) -> bool:
    sample = _sampled(tokens)
    return int(sample.min(initial=0)) >= 0 and int(sample.max(initial=0)) < vocabulary


def find_mask(files: Sequence[TokenFile]) -> tuple[Path, Path] | None:
    """Returns a file that has a 0 or 1 for each token of another one, and that other one."""

    def has_flags(file: TokenFile) -> bool:
        return bool(_sampled(_map(file.path, "u1", file.offset)).max(initial=0) <= 1)

    by_size: dict[int, list[TokenFile]] = {}
    for file in files:
        by_size.setdefault(len(file), []).append(file)
    for file in files:
        others = by_size.get(len(file) * file.dtype.itemsize, []) if file.dtype.itemsize > 1 else []
        if len(file) and (others or len(by_size[len(file)]) > 1) and has_flags(file):
            others = others + by_size[len(file)] * (len(np.unique(_sampled(file[:]))) == 2)
            if tokens := next((other for other in others if not has_flags(other)), None):
                return file.path, tokens.path
    return None


class Chain:
    """The tokens from `start` to `end` of several joined files, which stay on the disk."""

    def __init__(self, files: Sequence[TokenFile], start: int, end: int):
        self._files, self._size = files, end - start
        self._starts = np.cumsum([0, *map(len, files)]) - start

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, places: np.ndarray) -> np.ndarray:
        """Returns the tokens at `places`, in the same shape."""
        if len(self._files) == 1:
            return self._files[0][places - self._starts[0]]
        numbers = np.searchsorted(self._starts, places, side="right") - 1
        tokens = np.empty(places.shape, np.int32)
        for number in np.unique(numbers):
            own = numbers == number
            tokens[own] = self._files[number][places[own] - self._starts[number]]
        return tokens


TokenUnit = Literal["document", "block"]

CHUNK = 2**24
"""Number of tokens that are searched at once."""


class Pieces(NamedTuple):
    """The parts of units that one file has. A document can continue in the next file."""

    tokens: Any  # a TokenFile
    starts: np.ndarray  # [pieces] int64
    ends: np.ndarray  # [pieces] int64
    units: np.ndarray  # [pieces] int64: number of each one's unit, among those of all corpora


def ends_of_documents(tokens: TokenFile, end: int | None) -> np.ndarray:
    """Returns the position after each token `end`, int64."""
    chunks = range(0, len(tokens) if end is not None else 0, CHUNK)
    found = [start + 1 + np.flatnonzero(tokens[start : start + CHUNK] == end) for start in chunks]
    return np.concatenate([np.zeros(0, np.int64), *found])


def find_units(
    corpora: Sequence[Tokens], unit: TokenUnit, end: int | None, context: int
) -> tuple[list[Pieces], np.ndarray]:
    """Returns the pieces of each file, and the hash of each unit. Reads all tokens once."""
    files, digests = [], list[bytes]()
    for corpus in corpora:
        is_open = False  # whether the last document has not ended yet
        for tokens in (tokens for tokens in corpus.files if len(tokens)):
            cuts = np.arange(0, len(tokens), context + 1)
            cuts = ends_of_documents(tokens, end) if unit == "document" else cuts
            cuts = np.unique(np.concatenate([[0], cuts, [len(tokens)]]))
            first, plain = len(digests) - is_open, tokens[:]
            for start, stop in zip(cuts[:-1].tolist(), cuts[1:].tolist(), strict=True):
                if not is_open:
                    digest = hashlib.blake2b(digest_size=8)
                    digests.append(b"")
                digest.update(plain[start:stop].data)
                digests[-1] = digest.digest()
                is_open = unit == "document" and int(plain[stop - 1]) != end
            files.append(Pieces(tokens, cuts[:-1], cuts[1:], first + np.arange(len(cuts) - 1)))
    return files, numbered(np.frombuffer(b"".join(digests), "<u8"))
