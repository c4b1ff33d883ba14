"""Turns documents into files of tokens: in parallel, and again from where it was interrupted.

Small files share a file of tokens, because each of these costs a task and a wait for the disk.
"""

import functools
import hashlib
import itertools
import json
import multiprocessing
import os
import signal
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor, as_completed
from pathlib import Path
from typing import Any

import numpy as np

from research.base import formats
from research.base.file_status import exists
from research.base.plain_text import printable
from research.data.corpus.documents import Part, find_documents, parts_of, read_documents
from research.data.corpus.token_files import DESCRIPTION, PLAN
from research.data.files.file_contents import ending
from research.data.files.finder import TEXT, Count, FileSplits, find_splits, hash_of_bytes
from research.data.tokenizers.tokenizer import (
    Tokenizer,
    encode_document,
    first_token,
    smallest_unsigned,
    tokenizer_from_json,
    write_tokenizer,
)
from research.errors import UserError
from research.hosts.group.log import inform, log
from research.migrations.token_shards import read_plan

SHARD_BYTES = 2**22
"""Maximum size of the files that share a file of tokens."""

Report = Callable[[int, int, int], None]
"""Gets the number of finished parts, of all parts, and of tokens so far."""


def tokenize_documents(documents: Iterable[str], folder: Path, tokenizer: Tokenizer) -> int:
    """Writes the tokens of documents to a folder, which `TokensConfig` reads.

    Each document gets the tokens for its beginning and its end, if the tokenizer uses them.

    Args:
        documents: the texts. They are read once, so a generator can exceed the memory.
        folder: a new or empty folder.
        tokenizer: turns a text into tokens. The folder gets a copy of it.

    Returns:
        The number of tokens.

    Raises:
        UserError: if the folder has other files.

    Example:
        >>> from pathlib import Path
        >>> from research.data import ByteTokenizer, tokenize_documents
        >>> tokenize_documents(["one", "three"], Path("tokens/words"), ByteTokenizer())
        8
    """
    _check_plan(folder, {"documents": "from Python"})
    texts = ((document, True) for document in documents)
    return _finish(folder, tokenizer, [_write(folder / _name(0), _encoded(texts, tokenizer))])


def tokenize_files(
    sources: list[str],
    folder: Path,
    tokenizer: Tokenizer,
    column: str = "text",
    workers: int | None = None,
    report: Report = lambda done, parts, tokens: None,
) -> int:
    """Writes the tokens of all documents in files to `folder`, and returns their number.

    `sources` are paths and patterns. Files with names such as `test-0.parquet` stay apart, as that
    split. A second call continues an interrupted one. Raises UserError for unreadable documents,
    and if `folder` has the tokens of other sources.
    """
    documents = find_documents(sources)
    by_source = {each.source: each.files for each in documents if each.files}
    found, count = find_splits(by_source), sum((each.count() for each in documents), Count())
    for note in (f"files: {count}", *found.notes):
        log(printable(note))
    files = sorted(
        itertools.chain(*by_source.values()), key=lambda file: found.roles[file] != "train"
    )
    parts, roles, lengths = _plan_shards(files, found)
    plan: dict[str, object] = {
        "tokenizer": hashlib.sha256(tokenizer.to_json().encode()).hexdigest(),
        "column": column,
        "parts": [{**vars(part), "changed": os.stat(part.path).st_mtime_ns} for part in parts],
        "shards": lengths,
        "first_token": first_token(tokenizer),
    }
    lengths = _check_plan(folder, plan)["shards"]
    starts = [0, *itertools.accumulate(lengths)]
    shards = [parts[start:end] for start, end in itertools.pairwise(starts)]
    results: dict[int, tuple[int, str]] = {}
    waiting: list[int] = []
    for number in range(len(shards)):
        path = folder / _name(number)
        if exists(path):
            digest = hash_of_bytes([path]).hexdigest()
            results[number] = path.stat().st_size // _dtype(tokenizer).itemsize, digest
        else:
            waiting.append(number)

    def add(number: int, result: tuple[int, str]) -> None:
        results[number] = result
        report(len(results), len(shards), sum(count for count, _ in results.values()))

    workers = min(workers or os.cpu_count() or 1, len(waiting))
    text = tokenizer.to_json()
    if workers <= 1:
        for number in waiting:
            add(number, _tokenize_shard(shards[number], folder / _name(number), text, column))
    else:
        context = multiprocessing.get_context("spawn")
        with ProcessPoolExecutor(workers, context, initializer=_prepare_worker) as pool:
            tasks = {
                pool.submit(
                    _tokenize_shard, shards[number], folder / _name(number), text, column
                ): number
                for number in waiting
            }
            try:
                for task in as_completed(tasks):
                    add(tasks[task], task.result())
            except BaseException:
                pool.shutdown(cancel_futures=True)
                raise
    splits = {"roles": [roles[start] for start in starts[:-1]], "named": found.named()}
    return _finish(folder, tokenizer, [results[number] for number in range(len(shards))], splits)


def _plan_shards(files: list[Path], found: FileSplits) -> tuple[list[Part], list[str], list[int]]:
    """Returns the parts of `files`, the role of each part, and the number of parts in each file of
    tokens."""
    parts, roles, lengths, room = list[Part](), list[str](), list[int](), -1
    for file in files:
        own, size, role = parts_of(file), file.stat().st_size, found.roles[file]
        # Row groups can be tiny, so those in 64 MB of their file share a file of tokens.
        step = max(2**26 * len(own) // size, 1) if file.suffix.lower() == ".parquet" else 1
        if len(own) <= step and size <= room and role == roles[-1]:
            lengths[-1] += len(own)
            room -= size
        else:
            lengths += [min(step, len(own) - start) for start in range(0, len(own), step)]
            room = SHARD_BYTES - size if len(own) <= step else -1
        parts += own
        roles += [role] * len(own)
    return parts, roles, lengths


def _check_plan(folder: Path, plan: dict[str, Any]) -> dict[str, Any]:
    """Writes the plan, or compares it with that of an earlier call. Returns the stored one."""
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / PLAN
    if not exists(path):
        if any(folder.iterdir()):
            raise UserError(f"{folder} already has other files: write the tokens to a new folder")
        path.write_text(json.dumps(formats.TOKENS_PLAN.numbered(plan), indent=1), encoding="utf-8")
        return plan
    stored = read_plan(path)
    if stored | {"shards": None} != plan | {"shards": None}:
        raise UserError(
            f"{folder} has tokens of other sources, or of another tokenizer, or the sources have "
            "changed: write the tokens to a new folder"
        )
    return stored


def _finish(
    folder: Path,
    tokenizer: Tokenizer,
    results: list[tuple[int, str]],
    splits: dict[str, Any] | None = None,
) -> int:
    """Writes the tokenizer and, last of all, the description. Returns the number of tokens."""
    if tokenizer.special("eos_token") is None:
        inform(
            "the tokenizer has no end token, so nothing separates the documents: end each one with "
            "a mark of your own, or use the tokenizer of a pretrained model"
        )
    write_tokenizer(tokenizer, folder)
    digests = "".join(digest for _, digest in results)
    description = {
        "dtype": _dtype(tokenizer).str,
        "digest": hashlib.sha256(digests.encode()).hexdigest(),
        "files": [_name(number) for number in range(len(results))],
        "tokens": [count for count, _ in results],
        **(splits or {}),
    }
    new = folder / f"{DESCRIPTION}.new"
    new.write_text(json.dumps(formats.TOKENS.numbered(description), indent=1), encoding="utf-8")
    new.replace(folder / DESCRIPTION)
    return sum(count for count, _ in results)


def _prepare_worker() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the first process ends the others
    os.environ["TOKENIZERS_PARALLELISM"] = "false"


def _tokenize_shard(parts: list[Part], path: Path, tokenizer: str, column: str) -> tuple[int, str]:
    """Writes the tokens of some parts. Returns their number and their digest."""
    texts = (text for part in parts for text in read_documents(part, column))
    is_inside = parts[0].start > 0 and ending(Path(parts[0].path)) in TEXT  # of one document
    return _write(path, _encoded(texts, _tokenizer_of(tokenizer), is_inside))


_tokenizer_of = functools.lru_cache(1)(tokenizer_from_json)
"""Builds a tokenizer once in each process. For a large vocabulary, this takes long."""


def _encoded(
    texts: Iterable[tuple[str, bool]], tokenizer: Tokenizer, is_inside: bool = False
) -> Iterator[np.ndarray]:
    """Yields the tokens of `texts`, with those for the beginning and the end of each document.
    The first text continues a document if it `is_inside` one."""
    end = tokenizer.special("eos_token")
    dtype = _dtype(tokenizer)
    after = np.array([] if end is None else [end], dtype)
    for text, is_whole in texts:
        tokens = tokenizer.encode(text) if is_inside else encode_document(tokenizer, text)
        yield tokens.astype(dtype, copy=False)
        is_inside = not is_whole
        if is_whole:
            yield after


def _write(path: Path, tokens: Iterable[np.ndarray]) -> tuple[int, str]:
    """Writes a file, which gets its name when it is complete. Returns its tokens and its digest."""
    count, digest, new = 0, hashlib.sha256(), path.with_suffix(".new")
    with new.open("wb") as file:
        for array in tokens:
            content = array.tobytes()
            file.write(content)
            digest.update(content)
            count += len(array)
        file.flush()
        os.fsync(file.fileno())
    new.replace(path)
    return count, digest.hexdigest()


def _dtype(tokenizer: Tokenizer) -> np.dtype:
    """Returns the type of tokens in a file: 16 bits if they are enough."""
    size = np.dtype(smallest_unsigned(max(tokenizer.size, 2**8 + 1)))
    return size.newbyteorder("<")


def _name(number: int) -> str:
    return f"{number:05}.bin"
