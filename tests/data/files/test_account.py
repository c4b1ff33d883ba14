"""Every file, record and field is used once, or is counted with the reason."""

import gzip
import hashlib
import json
import os
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from PIL import Image

from research.data import ChatConfig, CSVConfig, ImageFolderConfig, TextConfig, read_rows
from research.data.corpus import TokensConfig, tokenize_files
from research.data.files import finder
from research.data.files.finder import find_files
from research.data.schema_report import short_form
from research.data.tables.labeled_texts import LabeledTextConfig
from research.data.texts.conversation_files import read_records
from research.data.texts.conversations import to_conversation
from research.data.tokenizers.tokenizer import ByteTokenizer, write_tokenizer
from research.errors import UserError
from research.tools.cli.main import main

TALK = [{"role": "user", "content": "Add.\n\n1 and 2"}, {"role": "assistant", "content": "3"}]
TABLE = "x,y\n" + "".join(f"{n},{n % 2}\n" for n in range(40))


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory):
    write_tokenizer(ByteTokenizer(), folder := tmp_path_factory.mktemp("tokenizer"))
    settings = folder / "tokenizer_config.json"
    settings.write_text(json.dumps(json.loads(settings.read_text()) | {"pad_token": "~"}))
    return str(folder)


def write(folder, files):
    for name, content in files.items():
        (path := folder / name).parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, int):
            Image.new("L", (4, 4), content).save(path)
        else:
            path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return str(folder)


def counts(data, subject):
    return data.account[subject].used, dict(data.account[subject].left_out)


def test_every_kind_of_data_reads_a_file_once_and_counts_the_others(tokenizer, tmp_path):
    chats = (json.dumps({"messages": TALK}) + "\n") * 40
    kinds = {
        "csv": (TABLE, 40, lambda path: CSVConfig(path, "y")),
        "txt": ("word " * 100, 500, lambda path: TextConfig(path, context=8)),
        "jsonl": (chats, 40, lambda path: ChatConfig(path, tokenizer, batch=1)),
        "bin": (b"a\0" * 2001, 2001, lambda p: TokensConfig((p,), (), 8, tokenizer=tokenizer)),
    }
    for ending, (content, records, config) in kinds.items():
        files = {f"a.{ending}": content, f".old/a.{ending}": content, "logo.svg": ""}
        path = write(tmp_path / ending, files)
        os.symlink(f"a.{ending}", f"{path}/latest.{ending}")
        os.symlink(path, f"{path}/loop")
        data = config(path).load()
        reasons = ("are hidden", "are of another kind", "repeat another file", "lead to no file")
        assert counts(data, "files") == (1, dict.fromkeys(reasons, 1)), ending
        assert counts(data, "records") == (records, {}), ending
        assert dict(short_form(data))["files"].startswith("5 found, 1 used, 4 left out: 1 ")


@pytest.mark.parametrize("pattern", ["", "**/*.txt", "*/*.txt", "*/a.txt", "**"])
def test_a_folder_that_cannot_be_read_is_counted(pattern, monkeypatch, tmp_path):
    monkeypatch.chdir(write(tmp_path, {"books/a.txt": "a", "web/a.txt": "b"}))
    tmp_path.chmod(0o755)
    (tmp_path / "web").chmod(0)
    user = os.geteuid()
    os.seteuid(user or 65534)  # permissions do not hold for root
    try:
        count = find_files(f"./{pattern}", lambda file: True).count()
    finally:
        os.seteuid(user)
        (tmp_path / "web").chmod(0o755)
    assert str(count) == "2 found, 1 used, 1 left out: 1 are folders that cannot be read (web)"


def test_copies_and_outdated_files_are_not_read(tmp_path):
    state = json.dumps({"_data_files": [{"filename": "data-0-of-1.arrow"}]})
    log = '{"add": {"path": "1.pq"}}\n{"add": {"path": "2.pq"}}\n{"remove": {"path": "1.pq"}}'
    names = "a.jsonl a.jsonl.gz a.parquet b.txt b.md 1.pq 2.pq data-0-of-1.arrow data-0-of-2.arrow"
    files = dict.fromkeys(names.split(), "") | {"state.json": state, "_delta_log/0.json": log}
    found = finder.find_files(write(tmp_path, files), lambda file: file.suffix != ".json")
    assert " ".join(f.name for f in found.files) == "2.pq a.jsonl b.md b.txt data-0-of-1.arrow"
    assert found.count().found == len(files)


def test_a_file_of_two_sources_is_tokenized_once(tmp_path):
    path = write(tmp_path / "texts", {"a.txt": "abc"})
    assert tokenize_files([path, f"{path}/*.txt"], tmp_path / "to", ByteTokenizer(), workers=1) == 3


def test_csv_files_are_splits_unless_they_lack_the_target(tmp_path):
    files = {"train.csv": TABLE, "train.csv.gz": gzip.compress(TABLE.encode())}
    files |= {"val.csv": "y,x\n1,7\n\n0,8\n", "test.csv": "x,z\n1,2\n", "sample.csv": "id,y\n1,0\n"}
    data = CSVConfig(write(tmp_path, files), "y").load()
    assert (len(data.train), data.validation.targets.tolist()) == (36, [1, 0])
    reasons = ("repeat another file", "lack the target", "have other columns")
    assert counts(data, "files") == (2, dict.fromkeys(reasons, 1))
    assert counts(CSVConfig(f"{tmp_path}/[tv][ra]*.csv", "y").load(), "records")[0] == 42


def test_the_digest_follows_the_content_and_not_the_time(tokenizer, tmp_path):
    images = {f"{name}/{n}.bmp": n for name in "ab" for n in range(10)}
    for config, files, change in (
        (ImageFolderConfig(str(tmp_path / "0"), 4), images, {"a/0.bmp": 200}),
        (
            TokensConfig((str(tmp_path / "1"),), context=4, tokenizer=tokenizer),
            {"a.bin": b"a\0" * 999},
            {"a.bin": b"b\0" * 999},
        ),
    ):
        folder = tmp_path / ("0" if files is images else "1")
        write(folder, files)
        before = config.load().digest
        os.utime(folder / next(iter(change)), (1, 1))
        assert config.load().digest == before
        write(folder, change)
        os.utime(folder / next(iter(change)), (1, 1))
        assert config.load().digest != before


def test_metadata_give_classes_splits_and_persons(tmp_path):
    rows = [
        f"img\\{n}.png,{n % 2 * 8 + 2},{'test' if n > 19 else 'train'},p{n // 2},x"
        for n in range(24)
    ]
    rows += ["gone.png,2,train,p,x", rows[0], "img/24.png,,train,p,x"]
    files = {f"img/{n}.png": n % 2 * 255 for n in range(26)} | {"img/1.png": "damaged"}
    files["metadata.csv"] = "\n".join(["file_name,label,split,who,caption", *rows])
    config = ImageFolderConfig(write(tmp_path, files), 4, "gray", person="who")
    with pytest.raises(UserError, match=r"1\.png is no image.*--data.damaged skip"):
        config.load()
    data = replace(config, damaged="skip").load()
    assert (data.labels, len(data.test), data.units.name) == (("2", "10"), 4, "person")
    examples = read_rows(data.train, np.arange(len(data.train)))
    assert ((examples["inputs"][:, 0, 0, 0] > 0) == examples["targets"]).all()
    reasons = ("have no file of an image", "repeat an image", "have no `label`", "are damaged")
    assert counts(data, "records") == (23, dict.fromkeys(reasons, 1))
    assert counts(data, "files")[1] == {"are in no row of the metadata": 2}
    assert counts(data, "fields") == (4, {"are not the --data.target": 1})


def test_folders_stay_the_classes_beside_captions(tmp_path):
    files = {
        f"data/{split}/{c}/{n}.png": n
        for split in ("train", "holdout")
        for c in "ab"
        for n in range(5)
    }
    files["data/train/metadata.jsonl"] = '{"file_name": "a/0.png", "text": "a cat", "box": [1]}'
    data = ImageFolderConfig(write(tmp_path, files), 4).load()
    assert (data.labels, len(data.train), len(data.test)) == (("a", "b"), 9, 10)


SYSTEM = [{"role": "system", "content": "Be brief."}]
SHARED = [{"from": "human", "value": TALK[0]["content"]}, {"from": "gpt", "value": "3"}]
TASK = {"instruction": "Add.", "input": "1 and 2", "output": "3"}
CALL = {"name": "add", "arguments": {"a": 1}}
CALLED = [
    {"role": "assistant", "tool_calls": [{"type": "function", "function": CALL}]},
    {"role": "tool", "content": "3"},
]


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        (TASK, TALK),
        ({"instruction": "Add.", "context": "1 and 2", "response": "3"}, TALK),
        (TASK | {"system": "Be brief.", "history": [[TALK[0]["content"], "3"]]}, SYSTEM + TALK * 2),
        ({"conversations": SHARED, "system": "Be brief."}, SYSTEM + TALK),
        (
            {
                "conversations": [
                    {"from": "function_call", "value": json.dumps(CALL)},
                    {"from": "observation", "value": "3"},
                ]
            },
            CALLED,
        ),
        (
            {
                "messages": [
                    {"role": "assistant", "function_call": CALL},
                    {"role": "function", "content": "3"},
                ]
            },
            CALLED,
        ),
    ],
)
def test_the_usual_forms_of_conversations(row, expected):
    messages = to_conversation(row, "a line").messages
    keys = ("role", "content", "tool_calls")
    assert [{key: m[key] for key in keys if m.get(key)} for m in messages] == expected


def test_a_field_that_changes_the_meaning_is_used_or_refused(tokenizer, tmp_path):
    for fields in ({"images": ["a.png"]}, {"chosen": "3", "rejected": "4"}, {"weight": 0.5}):
        with pytest.raises(UserError, match=f"`{next(iter(fields))}`"):
            to_conversation({"messages": TALK[:1]} | fields, "a line")
    rows = [
        TASK | {"id": n, "label": n > 1, "split": "test" if n > 8 else "train"} for n in range(12)
    ]
    path = write(tmp_path, {"a.json": json.dumps(rows), "about.json": '{"version": 1}'})
    data = ChatConfig(path, tokenizer, batch=1, pack=False).load()
    assert counts(data, "records") == (10, {"have no answer to learn": 2}) and len(data.test) == 3
    assert counts(data, "fields") == (5, {"are no part of a conversation": 1})


def test_all_containers_of_conversations_have_the_same_records(tmp_path):
    rows = [TASK, TASK | {"output": "4"}]
    files = {"a.json": json.dumps(rows), "b.json": json.dumps(rows, indent=1).encode("utf-16")}
    files |= {
        "c.json": json.dumps({"data": rows}, indent=1),
        "d.json": "\n".join(map(json.dumps, rows)),
    }
    write(tmp_path, files)
    pd.DataFrame(rows).to_parquet(tmp_path / "e.parquet")
    for path in tmp_path.iterdir():
        assert [row for _, row, _ in read_records(path)] == rows, path


@pytest.mark.parametrize("first", [3, 300])  # among the first lines, and in a later block
def test_a_column_of_texts_takes_any_text(first, tokenizer, tmp_path):
    texts = [f"review {n}" for n in range(400)]
    odd = ["645", "NA", '"Never" she said', '"it begins', "b", 'a screen of 12"', '"', "the end"]
    texts[first : first + len(odd)] = odd
    lines = [f"{n}\t{text}\t{n % 2}\n" for n, text in enumerate(texts)]
    write(tmp_path, {"t.tsv": "".join(["id\ttext\ty\n", *lines])})
    quoted = [*texts, 'two\nlines\twith "quotes"']
    pd.DataFrame({"text": quoted, "y": 1}).to_csv(tmp_path / "pandas.tsv", sep="\t")
    for name, expected in (("t.tsv", texts), ("pandas.tsv", quoted)):
        table, _ = LabeledTextConfig(str(tmp_path / name), "y", tokenizer=tokenizer)._read()
        assert table.columns["text"].values.tolist() == expected


def test_a_private_run_prints_no_count_of_records(tmp_path, capsys):
    rows = "".join(f"{np.sin(n) if n >= 37 else ''},{int(n > 700)}\n" for n in range(1037))
    path = write(tmp_path, {"t.csv": f"x,y\n{rows}"}) + "/t.csv"
    options = f"digits --model mlp --data csv --data.path {path} --data.target y --data.classes 0 1"
    options += (
        f" --data.missing drop --algorithm dp-sgd --run.steps 0 --run.directory {tmp_path}/run"
    )
    assert main(["train", *options.split()]) == 0
    said = capsys.readouterr().out
    assert "2 of `y`: 0, 1\n" in said and "1,037" not in said and "lack a value" not in said
    assert main(["data", f"{tmp_path}/run"]) == 0
    assert "1,037 rows found, 1,000 used, 37 left out: 37 lack a value" in capsys.readouterr().out


def test_the_raw_digest_of_a_table_has_only_the_files_that_are_read(tokenizer, tmp_path):
    path = write(tmp_path, {"train.csv": TABLE, "test.csv": "x,z\n1,2\n"})
    for config in (CSVConfig(path, "y"), LabeledTextConfig(path, "y", tokenizer=tokenizer)):
        assert config.load().raw_digest == hashlib.sha256(TABLE.encode()).hexdigest()


def test_metadata_with_only_file_names_asks_for_classes(tmp_path):
    path = write(tmp_path, {"a.png": 1, "b.png": 2, "metadata.csv": "file_name\na.png\nb.png\n"})
    with pytest.raises(UserError, match="add one with the classes"):
        ImageFolderConfig(path).load()


def test_a_file_with_other_records_is_no_copy(tmp_path):
    table = pd.DataFrame({"x": np.arange(40) / 7, "y": np.arange(40) % 2})
    other = table.assign(x=table.x + 1)
    for number, name in enumerate(["a.csv.gz", "a.jsonl", "b.jsonl"]):

        def load(second, name=name, folder=tmp_path / str(number)):
            text = second.to_json(orient="records", lines=True)
            if name.endswith(".gz"):
                text = gzip.compress(second.to_csv(index=False).encode())
            write(folder, {"a.csv": table.to_csv(index=False), name: text})
            return CSVConfig(str(folder), "y").load()

        assert counts(load(table), "records") == (40, {})
        for second in (other, pd.concat([table, other])):
            with pytest.raises(UserError, match=f"{name} has other content than .*a.csv"):
                load(second)


@pytest.mark.parametrize(("name", "size"), [("LICENSE.txt", 9000), ("loader.py", 100)])
def test_a_text_beside_a_table_of_documents_does_not_replace_it(name, size, tmp_path):
    files = {name: "a" * size, "train.jsonl": '{"text": "a longer document"}\n' * 100}
    data = TextConfig(write(tmp_path, files), context=8).load()
    assert data.account["files"].names == {"are of another kind": [name]}


def test_the_splits_inside_a_json_file_are_kept(tmp_path):
    sizes = {"test": 5, "train": 30, "dev": 7}
    splits = {k: [{"x": n + i / 9, "y": i % 2} for i in range(n)] for k, n in sizes.items()}
    path = write(tmp_path, {"a.json": json.dumps(splits)}) + "/a.json"
    data = CSVConfig(path, "y").load()
    assert [*map(len, (data.train, data.validation, data.test))] == [30, 7, 5]
    assert len(CSVConfig(path, "y", file_splits=False).load().train) > 30
    write(tmp_path, {"b.json": json.dumps(splits)})
    for read in (CSVConfig(str(tmp_path), "y").load, lambda: [*read_records(tmp_path / "a.json")]):
        with pytest.raises(UserError, match="save each as a file of its own"):
            read()
