"""Documents are the same however their file was saved, and a damaged file is named."""

import bz2
import gzip
import json

import pandas
import pytest

from research.data.corpus.documents import find_documents, parts_of, read_documents
from research.data.readers.read import read_table
from research.data.texts.conversation_files import read_records
from research.errors import UserError

TEXTS = ["Grüße 😀", "two\nlines " + "[" * 200]
ROWS = [{"text": text} for text in TEXTS]
LINES = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS)


def read(path):
    [found] = find_documents([str(path)])
    parts = [part for file in found.files for part in parts_of(file)]
    return [piece for part in parts for piece in read_documents(part, "text")]


def zstd_frame(content, window_bits):
    """Returns a frame of RFC 8878 with a single raw block."""
    header = b"\x28\xb5\x2f\xfd\0" + bytes([(window_bits - 10) << 3])
    return header + (len(content) << 3 | 1).to_bytes(3, "little") + content


FILES = {
    "a.json.gz": gzip.compress(LINES.encode()),
    "A.JSONL.GZ": gzip.compress(LINES.encode("utf-8-sig")),
    "a.jsonl.bz2": bz2.compress(LINES.encode()),
    "unpacked_by_a_browser.jsonl.gz": LINES.encode(),
    "packed_without_ending.jsonl": gzip.compress(LINES.encode()),
    "long_window.jsonl.zst": zstd_frame(LINES.encode(), window_bits=31),  # as `zstd --long=31`
    "widest.jsonl": LINES.encode("utf-32"),
    "marked.jsonl": LINES.encode("utf-8-sig"),
    "wide.jsonl": LINES.encode("utf-16"),
    "list.json": json.dumps(ROWS, indent=1).encode(),
}


@pytest.mark.parametrize("name", FILES)
def test_formats(tmp_path, name):
    (tmp_path / name).write_bytes(FILES[name])
    (tmp_path / ".git").mkdir()
    (tmp_path / ".git" / "hidden.txt").write_text("no document")
    assert read(tmp_path / name) == read(tmp_path) == [(text, True) for text in TEXTS]


def test_mistakes(tmp_path):
    for name, content, words in [
        ("cut.txt.gz", gzip.compress(LINES.encode())[:-12], "cut off"),
        ("damaged.txt.gz", gzip.compress(b"")[:10] + b"\xff" * 50, "damaged"),
        ("damaged.txt.zst", zstd_frame(b"text", 20) + b"no frame", "damaged"),
        ("cut.txt.zip", b"PK\x03\x04" + bytes(50), "cut off"),
        ("deep.jsonl", b"[" * 100_000, "more than 100 lists"),
        ("long.jsonl", b'{"id": ' + b"1" * 5000 + b"}", "digits"),
    ]:
        (tmp_path / name).write_bytes(content)
        with pytest.raises(UserError, match=f"{name}.*{words}"):
            read(tmp_path / name)


def test_half_an_emoji_is_replaced_and_counted(tmp_path, capsys):
    (tmp_path / "a.jsonl").write_text('{"text": "a\\ud83d"}\n' * 2)
    assert read(tmp_path) == [("a\ufffd", True)] * 2
    assert "2 halves" in capsys.readouterr().err


def test_long_lines_are_cut_only_where_a_tokenizer_finds_no_words(tmp_path, monkeypatch):
    words, numbers = "some words " * 300_000, "1234 56789 " * 300_000
    (tmp_path / "a.jsonl").write_text("\n".join(json.dumps({"text": t}) for t in (words, numbers)))
    (whole, *pieces), ends = zip(*read(tmp_path), strict=True)
    assert whole == words and "".join(pieces) == numbers and ends == (True, False, False, True)
    assert max(map(len, pieces)) <= 2**21 and all(piece[0] == " " for piece in pieces[1:])
    monkeypatch.setattr("research.data.readers.read.MAX_RECORD", 1000)
    with pytest.raises(UserError, match="1,000 bytes or more"):
        read(tmp_path)


FRAME = pandas.DataFrame(ROWS)
LAYOUTS = FILES | {
    "list.jsonl": FILES["list.json"],
    "wrapped.json": json.dumps({"version": 1, "examples": ROWS}, indent=1).encode(),
    "columns.json": FRAME.to_json().encode(),
    "split.json": FRAME.to_json(orient="split").encode(),
    "mac.jsonl": LINES.replace("\n", "\r").encode(),
    "a.pq": FRAME.to_parquet(),
    "file.arrow": None,
}


@pytest.mark.parametrize("name", LAYOUTS)
def test_tables_corpora_and_chats_read_the_same_records(tmp_path, name):
    path = tmp_path / name
    path.write_bytes(LAYOUTS[name]) if LAYOUTS[name] else FRAME.to_feather(path)
    assert read_table(path).columns["text"].values.tolist() == TEXTS
    assert [text for text, _ in read(path)] == TEXTS
    assert [row for _, row, _ in read_records(path)] == ROWS
