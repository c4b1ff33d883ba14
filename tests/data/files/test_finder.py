"""Files of a test or validation split become that split, for every kind of data."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet
import pytest

from research.data import CSVConfig, Natural, TextConfig, federate, load_data, read_rows
from research.data.corpus import TokensConfig, tokenize_files
from research.data.files.finder import find_splits
from research.data.schema import Schema
from research.data.tables.labeled_texts import LabeledTextConfig
from research.data.texts.chat import ChatConfig
from research.data.texts.text import pretrained_tokenizer
from research.data.tokenizers.tokenizer import ByteTokenizer, write_tokenizer
from research.errors import UserError
from research.run_folder.storage.folder import RunFolder
from research.runs.preparation.saved_experiment import saved_experiment
from tests.releases.stored import unpack

MARKS = {"train": "1", "validation": "2", "test": "3"}
BY_CONTENT = Schema(split="record").to_text()


def found_in(folder, names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()
    return find_splits({str(folder): [folder / name for name in names]})


def names_by_split(found):
    return {split: sorted(found.names[p] for p in own) for split, own in found.by_split().items()}


@pytest.mark.parametrize(
    "names",
    [
        "data/train-00000-of-00001.parquet data/test-00000-of-00001.parquet",
        "wiki.train.txt wiki.valid.txt wiki.test.txt contest.train.txt",
        "my_training1.jsonl my_dev.jsonl eval-2.jsonl",
        "en/train/0.parquet en/val/0.parquet de/testing_set/0.parquet",
        "train/test_a.py test/b.py",
    ],
)
def test_the_splits_are_those_of_the_library(names, tmp_path):
    library = pytest.importorskip("datasets.data_files")
    found = found_in(tmp_path, names.split())
    files = library.DataFilesDict.from_patterns(
        library.get_data_patterns(str(tmp_path)), str(tmp_path)
    )
    assert names_by_split(found) == {
        str(split): sorted({Path(file).relative_to(tmp_path).as_posix() for file in own})
        for split, own in files.items()
    }


@pytest.mark.parametrize(
    ("names", "roles"),
    [
        ("all.jsonl TEST.jsonl.gz latest.jsonl", "train test train"),
        ("blood_test_train.parquet blood_test_val.parquet", "train validation"),
        ("split=train/0.pq split=test/0.pq group=test/0.pq", "train test train"),
        ("training_data/train.jsonl training_data/test.jsonl", "train test"),
        ("train.py test_model.py a/dev_notes.md", "train doubtful doubtful"),
        ("story.txt the_test_of_time.txt valid.txt", "train doubtful validation"),
        (
            "train-00000-of-00001.pq test-00000-of-00001.pq extra-00000-of-00001.pq README.md",
            "train test other other",
        ),
    ],
)
def test_names_that_the_library_leaves_open(names, roles, tmp_path):
    found = found_in(tmp_path / "test", names.split())  # a folder above says nothing
    assert list(found.roles.values()) == roles.split()
    assert len(found.notes) == len(set(roles.split()) - {"train"})


def test_the_card_of_a_data_set_names_its_splits(tmp_path):
    entries = "  - split: train\n    path: a/*\n  - split: test\n    path: [b.jsonl]\n"
    card = f"---\nconfigs:\n- config_name: default\n  data_files:\n{entries}---\n"
    (tmp_path / "README.md").write_text(card)
    found = found_in(tmp_path, ["a/x.jsonl", "b.jsonl"])
    assert names_by_split(found) == {"train": ["a/x.jsonl"], "test": ["b.jsonl"]}


def test_test_files_alone_are_trained_on_with_a_note(tmp_path):
    found = found_in(tmp_path, ["test-0.jsonl", "test-1.jsonl"])
    assert list(found.by_split()) == ["train"] and "but trained on" in found.notes[0]


def write_splits(folder, splits):
    """Writes each kind of data. All records of a split have its digit, and their own persons."""
    for kind in ("tables", "saved", "texts", "chats", "tokenizer"):
        (folder / kind).mkdir()
    write_tokenizer(ByteTokenizer(), folder / "tokenizer")
    settings = folder / "tokenizer/tokenizer_config.json"
    settings.write_text(json.dumps(json.loads(settings.read_text()) | {"pad_token": "~"}))
    for split in splits:
        mark = MARKS[split]
        texts = [mark * 20 + "ab"[n % 2] * (n + 1) for n in range(60)]
        persons = [f"{split} {n // 2}" for n in range(60)]
        table = pa.table({"text": texts, "x": range(60), "y": [float(mark)] * 60, "who": persons})
        pyarrow.parquet.write_table(table, folder / f"tables/{split}-00000-of-00001.parquet")
        (folder / "saved" / split).mkdir()
        with pa.ipc.new_stream(folder / f"saved/{split}/data-0.arrow", table.schema) as stream:
            stream.write_table(table)
        (folder / f"texts/ann_{split}.txt").write_text("\n".join(texts))
        rows = (
            {"prompt": "", "completion": t, "who": p} for t, p in zip(texts, persons, strict=True)
        )
        (folder / f"chats/ann_{split}.jsonl").write_text("\n".join(map(json.dumps, rows)))
    tokenize_files([str(folder / "saved")], folder / "tokens", ByteTokenizer(), workers=1)


def configs(folder):
    tokenizer = str(folder / "tokenizer")
    table = CSVConfig(str(folder / "tables"), "y", "regression", inputs=("x",))
    labeled = LabeledTextConfig(table.path, "y", ("text",), "regression", tokenizer=tokenizer)
    text = TextConfig(str(folder / "texts"), context=8)
    chat = ChatConfig(str(folder / "chats/*"), tokenizer, batch=1, validation_fraction=0.2)
    tokens = TokensConfig((str(folder / "tokens"),), context=8, validation_fraction=0.2)
    return [
        *(table, replace(table, path=str(folder / "saved")), replace(table, person="who")),
        *(
            replace(table, schema_text=BY_CONTENT),
            labeled,
            replace(labeled, schema_text=BY_CONTENT),
        ),
        *(text, replace(text, unit="line"), replace(text, files_are_clients=True)),
        replace(text, unit="line", files_are_clients=True),
        *(chat, replace(chat, person="who"), replace(chat, files_are_clients=True)),
        *(tokens, replace(tokens, unit="block")),
    ]


def marks_in(data, split):
    source = getattr(data, split)
    rows = read_rows(source, np.arange(len(source)))
    if data.tokenizer is not None:
        return set(data.tokenizer.decode(rows["inputs"].ravel())) & set("123")
    [scale] = data.schema.targets.columns
    return {f"{y * scale.deviation + scale.mean:.0f}" for y in rows["targets"].ravel()}


@pytest.mark.exhaustive
@pytest.mark.parametrize("held_out", [("test",), ("validation",), ("validation", "test")])
def test_every_kind_of_data_keeps_the_files_apart(held_out, tmp_path):
    write_splits(tmp_path, ["train", *held_out])
    for config in configs(tmp_path):
        data = load_data(config)
        assert marks_in(data, "train") == {"1"}, config
        assert marks_in(data, "validation") == {"2" if "validation" in held_out else "1"}, config
        for split in held_out:
            assert marks_in(data, split) == {MARKS[split]}, config
            assert any(f"{split} split by name (" in note for note in data.notes), config
        assert data.test_is_validation == (data.test is data.validation)
        if data.clients is not None:
            assert federate(data, Natural()).num_clients == len(data.clients.names) == 1
        if len(held_out) == 2:
            mixed = load_data(replace(config, file_splits=False))
            assert marks_in(mixed, "train") == set("123") and mixed.digest != data.digest, config
            assert any("but trained on" in note for note in mixed.notes), config


def test_a_person_of_the_test_files_is_not_trained_on(tmp_path):
    write_splits(tmp_path, ["train", "validation"])
    rows = {"text": ["3"], "x": [0], "y": [3.0], "who": ["train 0"]}
    pyarrow.parquet.write_table(pa.table(rows), tmp_path / "tables/test.parquet")
    row = {"prompt": "", "completion": "3", "who": "train 0"}
    (tmp_path / "chats/test.jsonl").write_text(json.dumps(row))
    for config in (each for each in configs(tmp_path) if getattr(each, "person", "")):
        data = config.load()
        assert len(set(data.units.hashes)) == 29
        assert data.dropped[0].startswith("2 training records belong to persons")


def test_sources_of_tokens_are_splits_by_their_names(tmp_path):
    write_tokenizer(ByteTokenizer(), tmp_path)
    (tmp_path / "set").mkdir()
    for name, mark in (("web_train_01.bin", "1"), ("web_train_02.bin", "1"), ("web_val.bin", "2")):
        np.full(100, ord(mark), "<u2").tofile(tmp_path / "set" / name)
    for sources in ([tmp_path / "set"], [tmp_path / "set/*"], sorted((tmp_path / "set").iterdir())):
        data = TokensConfig(tuple(map(str, sources)), context=8, tokenizer=str(tmp_path)).load()
        assert (marks_in(data, "train"), marks_in(data, "validation")) == ({"1"}, {"2"})


def test_a_folder_of_tokens_of_version_0_5_knows_its_splits(tmp_path):
    write_splits(tmp_path, ["train", "test"])
    description = json.loads((path := tmp_path / "tokens/tokens.json").read_text())
    del description["roles"], description["named"]
    path.write_text(json.dumps(description | {"format": 3}))
    data = TokensConfig((str(path.parent),), context=8).load()
    assert (marks_in(data, "train"), marks_in(data, "test")) == ({"1"}, {"3"})


def test_stored_runs_keep_their_data_and_say_so(tmp_path):
    unpack("df62713a", tmp_path)
    folder = RunFolder(tmp_path / "runs/split-files")
    config = saved_experiment(folder).data
    data = load_data(config)
    data.check_unchanged(folder.read, "run")
    assert len(data.train) == folder.read("data")["examples"]["train"]
    assert "but trained on" in " ".join(data.notes)
    with pytest.raises(UserError, match="changed since"):
        load_data(replace(config, file_splits=True)).check_unchanged(folder.read, "run")


def test_another_tokenizer_at_the_same_path_is_noticed(tmp_path):
    write_splits(tmp_path, ["train"])
    config = TextConfig(str(tmp_path / "texts"), str(tmp_path / "tokenizer"), context=8)
    files = config.load().files()
    content = json.loads((path := tmp_path / "tokenizer/tokenizer.json").read_text())
    tokens = content["model"]["vocab"]
    tokens["a"], tokens["b"] = tokens["b"], tokens["a"]
    path.write_text(json.dumps(content))
    assert pretrained_tokenizer(str(path.parent)).encode("a").tolist() == [ord("b")]
    with pytest.raises(UserError, match="the tokenizer has other tokens"):
        config.load().check_unchanged(files.__getitem__, "run")
