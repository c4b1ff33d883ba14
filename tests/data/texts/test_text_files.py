"""`--data text` reads the documents of a table, and `--data chat` the rows of a spreadsheet."""

import csv
import gzip
import hashlib
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

from research.data import Dataset, TextConfig, read_rows
from research.data.federated.one_site import read_site
from research.data.readers import csv_file
from research.data.texts.conversation_files import find_conversations, read_records
from research.data.texts.conversations import to_conversation
from research.data.texts.text_files import read_file
from research.errors import UserError

DOCUMENTS = [f'Note {number}:\nthe "café", open.' for number in range(20)]
TEXT = "".join(f"{document}\n" for document in DOCUMENTS)
ROWS = [{"patient": 7000 + number, "text": text} for number, text in enumerate(DOCUMENTS)]
LINES = "".join(json.dumps(row) + "\n" for row in ROWS)
SMALL = TextConfig(context=8, batch=2)

WRITERS = {
    "notes.jsonl": lambda path: path.write_text(LINES),
    "notes.jsonl.gz": lambda path: path.write_bytes(gzip.compress(LINES.encode())),
    "notes.dump": lambda path: path.write_text(LINES),
    "notes.json": lambda path: path.write_text(json.dumps(ROWS, indent=1)),
    "notes.parquet": lambda path: pd.DataFrame(ROWS).to_parquet(path),
    "notes.csv": lambda path: pd.DataFrame(ROWS).to_csv(path, index=False),
    "column.csv": lambda path: pd.DataFrame({"text": DOCUMENTS}).to_csv(path, index=False),
}


@pytest.fixture
def notes(tmp_path: Path) -> Path:
    (tmp_path / "notes.jsonl").write_text(LINES)
    return tmp_path / "notes.jsonl"


def loaded(source: Path, **settings: Any) -> Dataset:
    return replace(SMALL, source=str(source), **settings).load()


def digest_of(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def text_of(source: Any) -> str:
    return source.tokens.astype(np.uint8).tobytes().decode()


@pytest.mark.parametrize("name", WRITERS)
def test_a_table_gives_the_text_of_its_documents(name: str, tmp_path: Path) -> None:
    WRITERS[name](tmp_path / name)
    data = loaded(tmp_path / name)
    assert text_of(data.train) + text_of(data.validation) == TEXT
    assert data.notes == (f"{name}: only `text` of each row is read",)


def test_a_folder_gives_its_tables_unless_it_has_plain_texts(notes: Path) -> None:
    (notes.parent / "README.md").write_text("A card. " * 50)
    assert loaded(notes.parent).digest == digest_of(TEXT)
    (notes.parent / "README.md").rename(notes.parent / "book.md")
    data = loaded(notes.parent)
    assert data.digest == digest_of("A card. " * 50)
    assert "1 are of another kind (notes.jsonl)" in str(data.account["files"])


def test_a_site_holds_out_its_last_documents_whole(notes: Path) -> None:
    data = read_site(SMALL, notes)
    assert text_of(data.train) == "".join(f"{text}\n" for text in DOCUMENTS[:18])
    assert text_of(data.validation) == "".join(f"{text}\n" for text in DOCUMENTS[18:])


@pytest.mark.parametrize("has_clients", [False, True])
def test_each_row_is_a_unit_of_privacy(notes: Path, has_clients: bool) -> None:
    config = replace(SMALL, source=str(notes), files_are_clients=has_clients, context=40)
    assert config.private_settings(has_clients) == {"unit": "document"}
    data = replace(config, unit="document", validation_fraction=0.3).load()
    found = []
    for source in (data.train, data.validation):
        for targets in read_rows(source, np.arange(len(source)))["targets"]:
            found.append(bytes(targets[targets >= 0].tolist()).decode())
    assert sorted(found) == sorted(document[1:] for document in DOCUMENTS)


def test_another_column_is_named_by_the_error_and_can_be_chosen(notes: Path) -> None:
    notes.write_text(LINES.replace('"text"', '"body"'))
    with pytest.raises(UserError, match=r"line 1 of .* but patient, body: .* --data\.column"):
        loaded(notes)
    assert loaded(notes, column="body").digest == digest_of(TEXT)


def test_json_lines_with_the_name_of_a_text_get_a_note(notes: Path) -> None:
    [note] = loaded(notes.rename(notes.with_suffix(".txt"))).notes
    assert "let the name end in .jsonl" in note


# pandas quotes only the first of these.
CODE = ["    y = x\n    return y\n", "  x = 1 ", "\tpass", "a\u00a0b\u00a0", " 7 ", " NA"] * 40
FORMATS = {
    "code.csv": lambda table, path: table.to_csv(path, index=False),
    "code.tsv": lambda table, path: table.to_csv(path, index=False, sep="\t"),
    "quoted.csv": lambda table, path: table.to_csv(path, index=False, quoting=csv.QUOTE_ALL),
    "code.xlsx": lambda table, path: table.to_excel(path, index=False),
    "code.jsonl": lambda table, path: table.to_json(path, orient="records", lines=True),
    "code.parquet": lambda table, path: table.to_parquet(path),
}


@pytest.mark.parametrize("name", FORMATS)
def test_every_format_keeps_the_white_space(name: str, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(csv_file, "EXAMINED_ROWS", 20)  # so that Arrow parses the other lines
    table = pd.DataFrame({"prompt": CODE[::-1], "completion": CODE})
    FORMATS[name](table, path := tmp_path / name)
    assert read_file(path, "completion").documents == CODE
    conversations = [to_conversation(row, place) for place, row, _ in read_records(path)]
    texts = [[message["content"] for message in each.messages] for each in conversations]
    assert texts == table.to_numpy().tolist()


@pytest.mark.parametrize(
    ("header", "expected"), [("id,text", ["a, b", " c ", " d"]), ("id, text", ["a, b", " c ", "d"])]
)
def test_a_space_after_a_comma_can_belong_to_it(
    header: str, expected: list[str], tmp_path: Path
) -> None:
    (path := tmp_path / "typed.csv").write_text(f'{header}\n1, "a, b"\n2, " c "\n3, d\n')
    assert read_file(path).documents == expected


def test_names_in_a_spreadsheet_of_chats_are_no_texts(tmp_path: Path) -> None:
    rows = [["prompt", "completion", "label", "ward"], [" a", "b ", " TRUE ", "east "]]
    write_csv(path := tmp_path / "chats.csv", rows)
    [(_, row, _)] = read_records(path, names=("ward",))
    assert row == {"prompt": " a", "completion": "b ", "label": True, "ward": "east"}


def write_csv(path: Path, rows: list[list[str]]) -> None:
    with path.open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows(rows)


def test_a_spreadsheet_of_chats_gives_its_cells_as_written(tmp_path: Path) -> None:
    rows = [["Prompt", "completion", "label"], ["1,\n2?", "007", "TRUE"], ["Sure?", "NA", "false"]]
    write_csv(tmp_path / "chats.csv", rows)
    [path] = find_conversations(str(tmp_path)).files
    first, second = (to_conversation(row, place) for place, row, _ in read_records(path))
    assert [message["content"] for message in first.messages] == ["1,\n2?", "007"]
    assert [message["content"] for message in second.messages] == ["Sure?", "NA"]
    assert first.counts(1) and not second.counts(1)


def test_a_spreadsheet_without_chats_is_told_which_columns_it_needs(tmp_path: Path) -> None:
    write_csv(tmp_path / "chats.csv", [["ask", "reply"], ["Who?", "Me."], ["Why?", "So."]])
    place, row, _ = next(read_records(tmp_path / "chats.csv"))
    with pytest.raises(UserError, match=r"line 2 of .*\"prompt\".* of its fields ask, reply"):
        to_conversation(row, place)
