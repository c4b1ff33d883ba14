"""Corpora of tokens: every kind of document, interrupted work, mixtures, and damaged files."""

import gzip
import json
import os
import struct
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from research.base.paths import with_absolute_paths
from research.data import load_data, read_rows
from research.data.corpus import (
    TokensConfig,
    documents,
    tokenize,
    tokenize_documents,
    tokenize_files,
)
from research.data.corpus import config as corpus_config
from research.data.corpus.config import Joined
from research.data.corpus.token_files import read_tokens
from research.data.sampling.batches import Batches
from research.data.tokenizers.tokenizer import ByteTokenizer, SubwordTokenizer
from research.errors import UserError

TEXTS = [f"document {number}: {'é word ' * number}\nwith two lines" for number in range(40)]


def tokenizer() -> SubwordTokenizer:
    """Returns a tokenizer with a token for the end of a document."""
    from tokenizers import AddedToken

    learned = SubwordTokenizer.of_text("\n".join(TEXTS), 300)
    learned._tokenizer.add_special_tokens([AddedToken("<end>", special=True)])
    return SubwordTokenizer(learned._tokenizer, {"eos_token": "<end>"})


def write(folder: Path, kind: str) -> Path:
    """Writes the texts as one kind of file, and returns its path."""
    rows = "".join(json.dumps({"text": text}) + "\n" for text in TEXTS)
    path = folder / f"texts{kind}"
    if kind == ".jsonl":
        path.write_text(rows)
    elif kind == ".jsonl.gz":
        path.write_bytes(gzip.compress(rows.encode()))
    else:
        import pyarrow
        import pyarrow.parquet

        table = pyarrow.table({"number": range(len(TEXTS)), "text": TEXTS})
        if kind == ".parquet":
            pyarrow.parquet.write_table(table, path, row_group_size=7)
        else:  # as `datasets` writes it
            with (
                pyarrow.OSFile(str(path), "wb") as file,
                pyarrow.ipc.new_stream(file, table.schema) as stream,
            ):
                stream.write_table(table, max_chunksize=7)
    return path


def tokens_in(folder: Path) -> np.ndarray:
    return np.concatenate([np.fromfile(file, "<u2") for file in sorted(folder.glob("*.bin"))])


@pytest.mark.parametrize("kind", [".jsonl", ".jsonl.gz", ".parquet", ".arrow"])
def test_every_kind_of_file_has_the_same_documents(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(documents, "PART_BYTES", 500)  # documents lie across its bounds
    count = tokenize_files([str(write(tmp_path, kind))], tmp_path / "to", tokenizer(), workers=1)
    found = tokens_in(tmp_path / "to")
    text = tokenizer().decode(found)
    assert len(found) == count and text == "".join(f"{text}<end>" for text in TEXTS)
    assert tokenize_documents(iter(TEXTS), tmp_path / "python", tokenizer()) == count
    np.testing.assert_array_equal(tokens_in(tmp_path / "python"), found)


def test_a_large_text_file_is_one_document(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(documents, "PART_BYTES", 500)
    (tmp_path / "a.txt").write_text("\n".join(TEXTS))
    tokenize_files([str(tmp_path / "*.txt")], tmp_path / "to", tokenizer(), workers=1)
    assert len(list((tmp_path / "to").glob("*.bin"))) > 5
    assert tokenizer().decode(tokens_in(tmp_path / "to")) == "\n".join(TEXTS) + "<end>"


def test_interrupted_work_continues(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(documents, "PART_BYTES", 500)
    sources, to = [str(write(tmp_path, ".jsonl"))], tmp_path / "to"

    def interrupt(done: int, parts: int, tokens: int) -> None:
        if done == 3:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        tokenize_files(sources, to, tokenizer(), workers=1, report=interrupt)
    with pytest.raises(UserError, match="repeat its `research tokenize` command"):
        TokensConfig((str(to),)).load()
    done = {file: file.stat().st_mtime_ns for file in to.glob("*.bin")}
    assert len(done) == 3
    tokenize_files(sources, to, tokenizer(), workers=2)
    assert all(file.stat().st_mtime_ns == time for file, time in done.items())
    assert tokenizer().decode(tokens_in(to)) == "".join(f"{text}<end>" for text in TEXTS)
    with pytest.raises(UserError, match="tokens of other sources, or of another tokenizer"):
        tokenize_files(sources, to, ByteTokenizer())


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.jsonl", b'{"text": "x"}\n{"body": "y"}\n', "line 2 .*no column `text`, but body"),
        ("a.jsonl", b'{"text": null}\n', "`text` in line 1 .* lacks a value"),
        ("a.jsonl", b'{"text": 3}\n', "`text` .* has a int, but must have texts"),
        ("a.jsonl", b"{\n", "line 1: this is no JSON"),
        ("a.txt", b"abc\nd\xff", "is not UTF-8 text: byte 5 is 0xff"),
        ("a.parquet", b"nothing", "is no Parquet file"),
        ("a.png", b"", "there are no documents at"),
    ],
)
def test_unreadable_documents_are_named(
    name: str, content: bytes, message: str, tmp_path: Path
) -> None:
    (tmp_path / name).write_bytes(content)
    with pytest.raises(UserError, match=message):
        tokenize_files([str(tmp_path / name)], tmp_path / "to", ByteTokenizer(), workers=1)


def test_a_missing_column_is_named(tmp_path: Path) -> None:
    for kind in (".parquet", ".arrow"):
        source = str(write(tmp_path, kind))
        with pytest.raises(UserError, match="no column `body`"):
            tokenize_files([source], tmp_path / kind, ByteTokenizer(), "body", workers=1)


@pytest.fixture
def corpora(tmp_path: Path) -> list[str]:
    """Returns two folders: 4000 letters a, and 1000 letters b."""
    for letter, count in (("a", 4000), ("b", 1000)):
        tokenize_documents([letter * count], tmp_path / letter, ByteTokenizer())
    return [str(tmp_path / "a"), str(tmp_path / "b")]


def test_sources_are_mixed_by_weight(corpora: list[str]) -> None:
    by_size = load_data(TokensConfig(tuple(corpora), context=8, windows="anywhere"))
    equal = load_data(TokensConfig(tuple(corpora), weights=(1, 1), context=8, windows="anywhere"))
    assert len(by_size.train) == 3960 - 8 + 990 - 8
    assert len(equal.train) == 2 * (3960 - 8)
    for data, share in ((by_size, 982 / 4934), (equal, 0.5)):
        inputs = data.train.rows(np.arange(len(data.train)))["inputs"]  # type: ignore[attr-defined]
        assert np.mean(inputs == ord("b")) == pytest.approx(share, abs=1e-9)
    # Rows keep their order.
    rows = equal.train.rows(np.array([5000, 3, 4000, 7]))["inputs"]  # type: ignore[attr-defined]
    assert bytes(rows[:, 0].astype(np.uint8)) == b"baba"


def test_validation_is_the_end_of_each_file(tmp_path: Path) -> None:
    text = "".join(f"{number:04}" for number in range(1000))
    tokenize_documents([text], tmp_path / "to", ByteTokenizer())
    data = load_data(
        TokensConfig(
            (str(tmp_path / "to"),), context=4, validation_fraction=0.1, windows="anywhere"
        )
    )
    assert data.tokenizer is not None
    assert data.tokenizer.decode(data.train[len(data.train) - 1]["targets"]) == "0899"
    assert data.tokenizer.decode(data.validation[0]["inputs"]) == "0900"
    assert data.tokenizer.decode(data.validation[1]["inputs"]) == "0901"


def test_files_of_nanogpt_are_read(tmp_path: Path, corpora: list[str]) -> None:
    file = tmp_path / "train.bin"
    np.arange(200, dtype="<u2").tofile(file)
    with pytest.raises(UserError, match=r"which tokenizer .*--data.tokenizer openai-community"):
        TokensConfig((str(file),), context=4).load()
    config = TokensConfig(
        (str(file),), context=4, tokenizer=corpora[0], validation_fraction=0.1, windows="anywhere"
    )
    np.testing.assert_array_equal(load_data(config).train[100]["targets"], np.arange(101, 105))


@pytest.mark.parametrize(("dtype", "has_header"), [("?", False), ("<i4", False), ("u1", True)])
def test_a_mask_beside_the_tokens_is_refused(dtype, has_header, tmp_path, corpora):
    (folder := tmp_path / "olmo").mkdir()
    (np.arange(400, dtype="<u2") % 200).tofile(folder / "input_ids.npy")
    mask = (np.arange(400) % 10 > 3).astype(dtype)
    mask[1::2] &= dtype != "?"  # pairs of bytes must fit this small tokenizer
    np.save(folder / "mask.npy", mask) if has_header else mask.tofile(folder / "mask.npy")
    config = TokensConfig((str(folder),), context=4, tokenizer=corpora[0], validation_fraction=0.1)
    with pytest.raises(UserError, match=r"mask\.npy has a 0 or 1 for each token of .*input_ids"):
        config.load()
    assert len(replace(config, sources=(f"{folder}/mask.npy",)).load().train)  # it may be text


def test_documents_without_an_end_token_get_a_warning(tmp_path, capsys):
    tokenize_documents(["one", "two"], tmp_path / "to", ByteTokenizer())
    assert "nothing separates the documents" in capsys.readouterr().err


@pytest.mark.parametrize(("shard_bytes", "files"), [(2**22, 1), (0, 40)])  # 0: as in version 0.5
def test_short_files_are_one_text(shard_bytes, files, tmp_path, monkeypatch):
    monkeypatch.setattr(tokenize, "SHARD_BYTES", shard_bytes)
    for number, text in enumerate(TEXTS):
        (tmp_path / f"{number:02}.txt").write_text(text)
    tokenize_files([str(tmp_path / "*.txt")], tmp_path / "to", ByteTokenizer(), workers=1)
    assert len(list((tmp_path / "to").glob("*.bin"))) == files
    config = TokensConfig(
        (str(tmp_path / "to"),), context=400, validation_fraction=0.1, windows="anywhere"
    )
    data, text = load_data(config), np.frombuffer("".join(TEXTS).encode(), np.uint8)
    cut = int(0.9 * len(text))
    windows = np.lib.stride_tricks.sliding_window_view(text[:cut], 401)
    rows = read_rows(data.train, np.arange(len(data.train)))
    np.testing.assert_array_equal(rows["targets"], windows[:, 1:])
    np.testing.assert_array_equal(data.validation[0]["inputs"], text[cut : cut + 400])


def test_long_files_are_not_joined(tmp_path, corpora, monkeypatch):
    monkeypatch.setattr(corpus_config, "JOINED_TOKENS", 100)
    for letter in "ab":
        np.full(100, ord(letter), "<u2").tofile(tmp_path / f"{letter}.bin")
    pattern = str(tmp_path / "*.bin")
    config = TokensConfig(
        (pattern,), context=4, validation_fraction=0.1, tokenizer=corpora[0], windows="anywhere"
    )
    assert len(config.load().train) == 2 * 86


def write_tokens(path, form, tokens):
    """Writes a file as the source code of its program does."""
    name, dtype = form.split()
    content = tokens.astype(dtype).tobytes()
    if name == "llm.c":
        header = np.zeros(256, "<i4")
        header[:3] = (20240520, 1, len(tokens)) if dtype == "<u2" else (20240801, 7, len(tokens))
        content = header.tobytes() + content
    if name == "megatron":  # two sequences, each a document
        index = b"MMIDIDX\0\0" + struct.pack("<QBQQ", 1, {"<u2": 8, "<i4": 4}[dtype], 2, 3)
        index += struct.pack("<2i5q", 10, len(tokens) - 10, 0, 10 * int(dtype[-1]), 0, 1, 2)
        path.with_suffix(".idx").write_bytes(index)
    path.write_bytes(content)
    if name == "numpy":
        with path.open("wb") as file:
            np.save(file, tokens.astype(dtype).reshape(2, -1))


WITH_HEADER = ["llm.c <u2", "llm.c <u4", "megatron <u2", "megatron <i4", "numpy <i8", "numpy >u2"]


@pytest.mark.parametrize("form", [*WITH_HEADER, "bare <u2", "bare <u4", "bare <i8"])
def test_files_of_other_programs_give_their_tokens(form, tmp_path):
    vocabulary = 50_257 if form.endswith("2") else 128_256
    tokens, path = np.random.default_rng(0).integers(0, vocabulary, 1000), tmp_path / "a.bin"
    write_tokens(path, form, tokens)
    read = read_tokens(path, vocabulary)
    assert read.files[0][:].tolist() == tokens.tolist()
    old = read_tokens(path, vocabulary, 16)  # a run of version 0.5
    assert old.files[0][:].tobytes() == path.read_bytes()
    is_same = form in ("bare <u2", "megatron <u2")
    assert (old.digest == read.digest) == is_same == ("probably wrong" not in old.form)
    with pytest.raises(UserError, match=r"give the --data\.tokenizer that wrote it"):
        read_tokens(path, 1000)
    if form in WITH_HEADER:
        path.write_bytes(path.read_bytes()[:-8])
        with pytest.raises(UserError, match=r"tokens need|cannot be read"):
            read_tokens(path, vocabulary)


@pytest.mark.parametrize(("dtype", "vocabulary"), [("<u2", 128_256), ("<u4", 65_536)])
def test_a_width_that_nothing_confirms_must_be_stated(dtype, vocabulary, tmp_path):
    tokens = np.arange(0, 2**16 if dtype == "<u2" else 2**17, 64)
    tokens.astype(dtype).tofile(tmp_path / "a.bin")
    with pytest.raises(UserError, match=r"--data\.token-bits 16 or 32"):
        read_tokens(tmp_path / "a.bin", vocabulary)
    read = read_tokens(tmp_path / "a.bin", vocabulary, 8 * int(dtype[-1]))
    assert read.files[0][:].tolist() == tokens.tolist()


def test_a_file_that_was_cut_short_is_refused(corpora: list[str]) -> None:
    file = Path(corpora[0], "00000.bin")
    file.write_bytes(file.read_bytes()[:-2])
    with pytest.raises(UserError, match="has 7998 bytes instead of 8000"):
        TokensConfig(tuple(corpora)).load()


def test_paths_of_sources_become_absolute(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    changed = with_absolute_paths(TokensConfig(("a", "/b")))
    assert changed.sources == (str(tmp_path / "a"), "/b")


def test_joined_sources_have_each_example_once() -> None:
    class Numbers:
        def __init__(self, numbers: Any):
            self.numbers = np.asarray(numbers)

        def __len__(self) -> int:
            return len(self.numbers)

        def rows(self, indexes: np.ndarray) -> dict[str, np.ndarray]:
            return {"inputs": self.numbers[indexes]}

    joined = Joined([Numbers(range(5)), Numbers([]), Numbers(range(5, 8))])  # type: ignore[list-item]
    np.testing.assert_array_equal(joined.rows(np.arange(8)[::-1])["inputs"], np.arange(8)[::-1])


def test_the_command_writes_a_corpus_that_a_run_can_use(tmp_path: Path) -> None:
    source = write(tmp_path, ".jsonl")
    words = [sys.executable, "-m", "research", "tokenize", source, "--to", tmp_path / "to"]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    size = sum(len(text.encode()) for text in TEXTS)
    assert f"{size:,} tokens in {tmp_path}/to" in done.stdout
    assert load_data(TokensConfig((str(tmp_path / "to"),), context=8)).specification.outputs == 256


@pytest.mark.parametrize(("weights", "share"), [((), 1 / 4), ((1, 3), 3 / 4)])
def test_an_epoch_of_each_source_has_each_token_once(weights, share, tmp_path, corpora):
    files = {"train-0": range(121), "train-1": range(200, 241), "val": range(250, 256)}
    for name, tokens in files.items():
        np.save(tmp_path / name, tokens)
    sources = tuple(f"{tmp_path}/{name}.npy" for name in files)
    config = TokensConfig(sources, weights, context=4, tokenizer=corpora[0])
    train = config.load().train
    single = Batches(train, 1, seed=3)
    seen = np.concatenate([single.rows(step, [0])["targets"][0] for step in range(240)])
    assert np.mean(seen > 200) == share
    for own, tokens in ((seen[seen < 200], range(1, 121)), (seen[seen > 200], range(201, 241))):
        epochs = own.reshape(-1, len(tokens))
        assert (np.sort(epochs) == tokens).all() and (epochs[0] != epochs[1]).any()
    larger = Batches(train, 48, seed=3).rows(1, range(48))["targets"]
    assert sorted(larger.flat) == sorted(seen[192:384])
    assert len(replace(config, windows="anywhere", weights=()).load().train) == 117 + 37


def test_row_groups_share_a_file_and_few_files_stay_open(tmp_path):
    tokenize_files([str(write(tmp_path, ".parquet"))], tmp_path / "to", ByteTokenizer(), workers=1)
    assert len(list((tmp_path / "to").glob("*.bin"))) == 1
    for number in range(300):
        np.save(tmp_path / f"{number:03}.npy", np.full(10, number // 2))
    before = len(os.listdir("/dev/fd"))
    data = TokensConfig((f"{tmp_path}/*.npy",), context=10, tokenizer=f"{tmp_path}/to").load()
    assert (np.arange(296) // 2 == read_rows(data.train, np.arange(296))["inputs"].T).all()
    assert len(os.listdir("/dev/fd")) <= before + 64
