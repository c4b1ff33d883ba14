"""Law 5 from the user's files: one unit of privacy moves the clipped sum by no more than the bound.

Each kind of data is written as a list of units. The run prepares it as `research train` does, and
takes all units into a step. Neighbors keep what the first run has released with noise. A unit that
is added or removed moves the sum by at most C, one that is changed by 2·C, and no shape changes.
"""

import json
from dataclasses import dataclass, replace

import jax
import numpy as np
import pandas as pd
import pytest
from flax import nnx
from PIL import Image

from research.algorithms import DPFTRL, DPSGD
from research.data import (
    ArraysConfig,
    CSVConfig,
    ImageFolderConfig,
    ParquetConfig,
    SubwordTokenizer,
    TextConfig,
    dataset,
    privacy_units,
    read_rows,
)
from research.data.corpus.config import TokensConfig
from research.data.corpus.tokenize import tokenize_files
from research.data.tables.labeled_texts import LabeledTextConfig
from research.data.texts.chat import ChatConfig
from research.data.tokenizers.tokenizer import write_tokenizer
from research.experiment import Experiment, LinearConfig, RunConfig
from research.runs.preparation.prepare import prepare
from tests.engines import programs_of
from tests.releases.stored import without_preparation

C = 1e-3  # below the norm of every gradient
ROUNDING = 1 + 1e-3  # of float32 sums of 100 clipped gradients, relative to one of them
COUNT, CONTEXT = 100, 8
ODD = [1000, 1001, 1002]
"""Units that differ from all others: in size, values, categories, classes and characters."""


class Bigrams(nnx.Module):
    """Predicts the next token, or with `pools` a class of the whole text."""

    def __init__(self, outputs, rngs, pools=False):
        self.table, self.pools = nnx.Embed(300, outputs, rngs=rngs), pools

    def __call__(self, tokens):
        return self.table(tokens).mean(axis=1) if self.pools else self.table(tokens)


@dataclass(frozen=True)
class BigramsConfig:
    pools: bool = False

    def build(self, specification, rngs):
        return Bigrams(specification.outputs, rngs, self.pools)


bigrams, bag_of_words = BigramsConfig(), BigramsConfig(pools=True)


def records(unit, several=False):
    """Returns (value, class, text) of the records of a unit."""
    random = np.random.default_rng(unit)
    count = 1 if not several else 40 if unit in ODD else 1 + unit % 5
    for value in random.normal(5, 1, count).round(3):
        if unit in ODD:
            yield value * 1e6, 2 if unit == ODD[2] else unit % 2, f"Ωμέγα {value} " * 9
        else:
            yield value, unit % 2, f"public {value} words " * (1 + unit % 2)


def frame(numbers, several):
    """The rows of a person do not follow each other."""
    rows = [
        (i, f"p{unit}", value, "Atlantis" if unit in ODD else "Oslo", text, f"class {label}")
        for unit in numbers
        for i, (value, label, text) in enumerate(records(unit, several))
    ]
    table = pd.DataFrame(rows, columns=["i", "patient", "cost", "city", "text", "ill"])
    return table.sort_values("i", kind="stable").drop(columns=["i", *["patient"] * (not several)])


def table(folder, numbers, person="", kind=CSVConfig, **settings):
    write = pd.DataFrame.to_csv if kind is CSVConfig else pd.DataFrame.to_parquet
    write(frame(numbers, bool(person)).drop(columns="text"), folder / "t", index=False)
    return kind(str(folder / "t"), "ill", person=person, **settings), LinearConfig()


def tokenizer(folder):
    known = SubwordTokenizer.of_text("public words " * 9, 260)
    known._tokenizer.add_special_tokens(["<end>"])
    settings = {"eos_token": "<end>", "pad_token": "<end>"}
    (folder / "tokenizer").mkdir(exist_ok=True)
    write_tokenizer(SubwordTokenizer(known._tokenizer, settings), folder / "tokenizer")
    return str(folder / "tokenizer")


def labeled_texts(folder, numbers, person=""):
    frame(numbers, bool(person)).to_csv(folder / "t.csv", index=False)
    settings = {"tokenizer": tokenizer(folder), "context": 16, "person": person}
    return LabeledTextConfig(str(folder / "t.csv"), "ill", ("text",), **settings), bag_of_words


def arrays(folder, numbers, several=False, dtype=np.float32):
    rows = [(unit, *record[:2]) for unit in numbers for record in records(unit, several)]
    persons, values, labels = map(np.array, zip(*rows, strict=True))
    np.savez(folder / "a.npz", x=np.minimum(20 * values, 255)[:, None].astype(dtype), y=labels)
    with np.load(folder / "a.npz") as file:
        train = file["x"], file["y"]
    return ArraysConfig(train, persons=persons if several else None), LinearConfig()


def images(folder, numbers, border=0):
    """With a `border`, the first 64 KiB of all files are equal."""
    for place, unit in enumerate(numbers):
        [(value, label, _)] = records(unit)
        pixels = np.zeros((2 + border, 2 + border), np.uint8)
        pixels[:2] = min(20 * value, 255)  # a bitmap stores these rows last
        pixels[0, 0] = unit % 256
        (folder / str(label)).mkdir(exist_ok=True)
        Image.fromarray(pixels).save(folder / str(label) / f"{place:03}.bmp")
    return ImageFolderConfig(str(folder), size=2, color="gray"), LinearConfig()


def images_of_persons(folder, numbers, person, file):
    for unit in numbers:
        for place, (value, label, _) in enumerate(records(unit, True)):
            path = folder / str(label) / file.format(unit=unit, place=place)
            path.parent.mkdir(parents=True, exist_ok=True)
            Image.new("L", (2, 2), int(min(20 * value, 255))).save(path)
    return ImageFolderConfig(str(folder), size=2, color="gray", person=person), LinearConfig()


def texts_of(numbers, separator):
    return [separator.join(text for *_, text in records(unit, True)) for unit in numbers]


def documents(folder, numbers, **settings):
    for place, text in enumerate(texts_of(numbers, "\n\n")):
        (folder / f"{place:03}.txt").write_text(text)
    return TextConfig(str(folder), context=CONTEXT, **settings), bigrams


def one_file(folder, numbers, inside, between):
    (folder / "t.txt").write_text(between.join(texts_of(numbers, inside)), newline="")
    return TextConfig(str(folder / "t.txt"), context=CONTEXT), bigrams


def blocks(folder, numbers):
    (folder / "t.txt").write_text("".join(text[3 : 4 + CONTEXT] for text in texts_of(numbers, "")))
    return TextConfig(str(folder / "t.txt"), context=CONTEXT), bigrams


def tokens(folder, numbers):
    lines = (json.dumps({"text": text}) for text in texts_of(numbers, "\n"))
    (folder / "t.jsonl").write_text("\n".join(lines))
    known = SubwordTokenizer.of_folder(folder / tokenizer(folder))
    tokenize_files([str(folder / "t.jsonl")], folder / "tokens", known, workers=1)
    return TokensConfig((str(folder / "tokens"),), context=CONTEXT), bigrams


def chat(folder, numbers, person=None):
    def line(row):
        turns = [{"role": "user", "content": "?"}, {"role": "assistant", "content": row["text"]}]
        return json.dumps({"messages": turns, "patient": row.get("patient")})

    rows = frame(numbers, bool(person)).to_dict("records")
    (folder / "c.jsonl").write_text("\n".join(map(line, rows)))
    return ChatConfig(str(folder / "c.jsonl"), tokenizer(folder), None, 96, person=person), bigrams


BY_FOLDER = {"person": "folder", "file": "p{unit}/visit {place}/0.bmp"}
BY_NAME = {"person": r"_p(\d+)", "file": "{place}_p{unit}.bmp"}
KINDS = {
    "rows": ("example", table, {"class_weights": "balanced"}),
    "rows-of-parquet": ("example", table, {"kind": ParquetConfig}),
    "persons-of-a-table": ("person", table, {"person": "patient", "class_weights": "balanced"}),
    "labeled-texts": ("example", labeled_texts, {}),
    "persons-of-labeled-texts": ("person", labeled_texts, {"person": "patient"}),
    "arrays": ("example", arrays, {"dtype": np.uint8}),
    "persons-of-arrays": ("person", arrays, {"several": True}),
    "images": ("example", images, {}),
    "images-with-equal-beginnings": ("example", images, {"border": 270}),
    "persons-of-images": ("person", images_of_persons, BY_FOLDER),
    "persons-in-names-of-images": ("person", images_of_persons, BY_NAME),
    "documents": ("document", documents, {"tokenizer": "character"}),
    "paragraphs": ("paragraph", one_file, {"inside": "\r\n", "between": "\r\n \r\n"}),
    "lines": ("line", one_file, {"inside": " ", "between": "\n"}),
    "blocks": ("block", blocks, {}),
    "documents-of-tokens": ("document", tokens, {}),
    "conversations": ("conversation", chat, {}),
    "persons-of-conversations": ("person", chat, {"person": "patient"}),
}
PRIVATE = DPSGD(epsilon=30.0, noise_multiplier=1.0, clip_norm=C, microbatch=512, seed=1)


def prepared(kind, folder, numbers, algorithm, first=None):
    """Returns the run on these units, with the settings that the `first` run has stored."""
    folder.mkdir()
    _, write, settings = KINDS[kind]
    data, model = write(folder, numbers, **settings)
    for name in ("schema_text", "class_weights"):
        if first is not None and hasattr(data, name):
            data = replace(data, **{name: getattr(first.experiment.data, name)})
    run = RunConfig(steps=3, compilation_cache=False)
    experiment = Experiment(model=model, data=replace(data, batch=8), algorithm=algorithm, run=run)
    return prepare(experiment, experiment.mesh.build(jax.devices()[:1]))


def movements(kind, folder, algorithm=PRIVATE, rows=COUNT + 28):
    """Returns the first run, and how far added, removed and changed units move its sum, in C."""
    usual = list(range(COUNT))
    first = prepared(kind, folder / "usual", usual, algorithm)
    engine = first.training.engine
    with jax.set_mesh(first.mesh):
        state, compiled = programs_of(engine).init(), jax.jit(engine.clipped_sum)

    def clipped_sum(run):
        assert run.data.specification == first.data.specification, "a shape has changed"
        source = run.data.train
        size = -(-rows // engine.microbatches) * engine.microbatches
        batches = PRIVATE.batches(source, run.training.account.event, size, 1, run.keys)
        batches.indexes = lambda step: np.arange(len(source))
        with jax.set_mesh(first.mesh):
            batch = batches.rows(2, range(size))
            summed = compiled(state.parameters, state.bounds, batch, jax.random.key(0))
        return np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(summed.gradients)])

    whole = clipped_sum(first)
    neighbors = {
        "added": [[ODD[0], *usual], [*usual[:9], ODD[1], *usual[9:]], [ODD[2], *usual]],
        "removed": [usual[1:], usual[:4] + usual[5:]],
        "changed": [[*usual[:3], ODD[0], *usual[4:]]],
    }
    moved = {}
    for name, lists in neighbors.items():
        places = (folder / f"{name}{i}" for i in range(len(lists)))
        runs = (prepared(kind, *each, algorithm, first) for each in zip(places, lists, strict=True))
        moved[name] = max(np.linalg.norm(clipped_sum(run) - whole) / C for run in runs)
    return first, moved


@pytest.mark.ci_cases("persons-of-a-table", "arrays", "conversations")
@pytest.mark.parametrize("kind", KINDS)
def test_one_unit_of_a_file_moves_the_sum_by_no_more_than_the_bound(kind, tmp_path):
    first, moved = movements(kind, tmp_path)
    account = first.training.account
    assert (account.budget.unit, account.violations) == (KINDS[kind][0], ())
    assert 0.99 < moved["added"] <= ROUNDING and 0.99 < moved["removed"] <= ROUNDING
    assert 0 < moved["changed"] <= 2 * ROUNDING


def test_the_law_catches_records_of_a_person_that_are_clipped_alone(tmp_path, monkeypatch):
    def each_alone(source, hashes, size, owners):
        return privacy_units.UnitExamples(source, np.arange(len(hashes), dtype=np.uint64), 1)

    monkeypatch.setattr(dataset, "UnitExamples", each_alone)
    assert movements("persons-of-a-table", tmp_path, rows=400)[1]["added"] > 10


def test_the_law_catches_scales_of_the_private_arrays(tmp_path):
    with without_preparation(), pytest.raises(AssertionError, match="a shape has changed"):
        movements("arrays", tmp_path)


def test_one_row_moves_no_other_into_another_group_of_dp_ftrl(tmp_path):
    first = prepared("rows", tmp_path / "first", range(COUNT), PRIVATE)
    algorithm = DPFTRL(noise_multiplier=9.0, bands=2)
    groups = []
    for name, numbers in {"usual": range(COUNT), "more": [ODD[1], *range(COUNT)]}.items():
        run = prepared("rows", tmp_path / name, numbers, algorithm, first)
        # The number of groups follows from that of the rows, which counts as public.
        event = run.training.account.event._replace(groups=4)
        batches = algorithm.batches_of(run.data, event, COUNT, 1, run.keys)
        rows = [read_rows(run.data.train, batches.indexes(step))["inputs"] for step in range(4)]
        groups.append({(step, row.tobytes()) for step in range(4) for row in rows[step]})
    assert len(groups[0] ^ groups[1]) == 1
    assert not run.training.account.violations
