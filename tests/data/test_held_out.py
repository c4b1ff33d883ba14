"""A held-out score is one of new examples, and an ordinary table reads as its clean form does."""

import json
import re
import shlex
import sys
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import research
from research import ArraysConfig, CSVConfig, Experiment, LinearConfig, ParquetConfig
from research.algorithms import DPSGD, FedAvg
from research.base.risks import accepting
from research.data import own_dataset
from research.data.dataset import split_by_permutation
from research.data.files.finder import refuse_leaks
from research.data.readers.read import read_table
from research.data.readers.table import Column
from research.data.schema.encoding import UNKNOWN, numbers_of
from research.data.schema_report import short_form
from research.errors import UserError
from research.runs.opening import new_setup
from research.runs.preparation.prepare import prepare
from research.tools.cli.options import override
from tests.laws.test_sensitivity_from_files import tokenizer

RANDOM = np.random.default_rng(0)
X, Y = RANDOM.normal(size=(60, 4)).astype("f4"), RANDOM.integers(0, 2, 60)
TABLE = pd.DataFrame(X.round(3), columns=[*"abcd"]).assign(ward=RANDOM.choice([*"NS"], 60), ill=Y)


def loaded(table, path, **settings):
    table.to_csv(path / "table.csv", index=False)
    return CSVConfig(str(path / "table.csv"), **{"target": "ill"} | settings).load()


def assert_same_examples(found, expected):
    for split in ("train", "validation", "test"):
        np.testing.assert_array_equal(getattr(found, split).inputs, getattr(expected, split).inputs)


@pytest.mark.parametrize("is_table", [False, True])
def test_the_copies_of_an_example_are_in_one_split(is_table, tmp_path):
    if is_table:
        data = loaded(pd.concat([TABLE] * 4), tmp_path)
    else:
        data = own_dataset((np.tile(X, (4, 1)), np.tile(Y, 4)), 0.1, 0.1)
    splits = [{*map(bytes, x.inputs)} for x in (data.train, data.validation, data.test)]
    assert [*map(len, splits)] == [48, 6, 6] and len(set.union(*splits)) == 60
    assert len(data.validation) == 24


@pytest.mark.parametrize("has_one_source", [False, True])
def test_rows_that_are_equal_by_chance_keep_their_shuffle(has_one_source):
    x, y = RANDOM.integers(0, 2, (200, 4)).astype("f4"), RANDOM.integers(0, 2, 200)
    if has_one_source:
        x = RANDOM.integers(20, 80, (200, 1)) * np.float32([1, 2, 3, 4])
    held_out = np.sort(split_by_permutation(200, 0.1, 0.0)[1])
    np.testing.assert_array_equal(own_dataset((x, y), 0.1).validation.inputs, x[held_out])


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("n", np.arange(60) + 1),
        ("PatientId", RANDOM.permutation(900)[:60]),
        ("sample", [f"TCGA-{n % 7}-{n}" for n in range(60)]),
    ],
)
def test_row_numbers_are_an_input_only_if_they_are_named(name, values, tmp_path):
    numbered = TABLE.assign(**{name: values})
    assert_same_examples(loaded(numbered, tmp_path), loaded(TABLE, tmp_path))
    named = loaded(numbered, tmp_path, inputs=("a", name))
    assert [column.name for column in named.schema.inputs.columns] == ["a", name]


def test_a_quantity_that_differs_in_each_row_stays(tmp_path):
    assert "year" in loaded(TABLE.assign(year=np.arange(1960, 2020)), tmp_path).columns


def test_a_last_row_is_left_out_if_it_has_the_totals(tmp_path):
    table = TABLE.assign(a=TABLE["a"].abs())[["ward", "a", "ill"]]
    settings = {"target": "a", "inputs": ("ward",)}

    def with_last(value):
        last = pd.DataFrame({"ward": ["Total"], "a": [value]})
        return loaded(pd.concat([table, last]), tmp_path, **settings)

    assert_same_examples(with_last(table["a"].sum()), loaded(table, tmp_path, **settings))
    assert with_last(0.5).account["records"].used == 61


def test_a_stored_run_notices_that_its_rows_are_read_otherwise(tmp_path, monkeypatch):
    numbered = TABLE.assign(id=np.arange(60))
    digest = loaded(numbered, tmp_path).digest
    monkeypatch.setattr("research.data.tables.config.without_row_numbers", lambda rows, _: rows)
    assert loaded(numbered, tmp_path).digest != digest


def test_texts_of_parquet_need_no_type(tmp_path):
    def read(table):
        table.to_parquet(tmp_path / "table.parquet")
        return ParquetConfig(str(tmp_path / "table.parquet"), target="ill").load()

    assert_same_examples(read(TABLE.assign(ward=TABLE["ward"].map(str.encode))), read(TABLE))


def test_a_category_is_found_in_another_case_if_that_is_clear():
    column = Column(np.array(["Yes", "NO ", "a"], object))
    assert numbers_of(column, ["no", "yes"]).tolist() == [1, 0, UNKNOWN]
    assert numbers_of(column, ["YES", "yes"]).tolist() == [UNKNOWN] * 3


def test_a_sorted_stream_gives_no_validation_share():
    def stream(labels):
        return lambda: ((np.float32([n]), label) for n, label in enumerate(labels))

    def setup_of(labels):
        return new_setup(
            Experiment(model=LinearConfig(), data=ArraysConfig(stream(labels))), prepare
        )

    setup_of(np.arange(4000) % 2)
    with pytest.raises(UserError, match="sorted by its classes.*accept leaked-validation"):
        setup_of(np.arange(4000) // 2500)
    with accepting(["leaked-validation"]) as met:
        setup_of(np.arange(4000) // 2500)
    assert [risk.name for risk in met] == ["leaked-validation"]


def started(data, **changes):
    experiment = research.Experiment(model=research.LinearConfig(), data=data)
    return new_setup(experiment.replace(changes), research.prepare)


def test_own_splits_that_share_examples_are_refused():
    x, y = np.random.default_rng(0).normal(size=(100, 3)), np.arange(100) % 2
    data = research.ArraysConfig(train=(x[:80], y[:80]), validation=(x[70:], y[70:]), batch=8)
    with pytest.raises(UserError, match="10 of 30 validation examples.*accept leaked-validation"):
        started(data)
    with accepting(["leaked-validation"]) as met:
        started(data)
    assert [risk.name for risk in met] == ["leaked-validation"]


def test_a_text_is_validated_on_its_new_passages_alone(tmp_path):
    letters = np.random.default_rng(0).integers(97, 123, 10_000, np.uint8)
    letters[9_000:9_500] = letters[1_000:1_500]
    letters.tofile(tmp_path / "a.txt")
    text = research.TextConfig(str(tmp_path / "a.txt"), context=50, batch=2)
    model = research.TransformerConfig(layers=1, width=8, heads=1)
    setup = new_setup(research.Experiment(model=model, data=text), research.prepare)
    np.testing.assert_array_equal(setup.data.validation.tokens, letters[9_500:])
    np.testing.assert_array_equal(setup.data.train.tokens, letters[:9_000])


def test_scales_that_noise_hides_must_be_stated(tmp_path, fixed_secrets):
    TABLE[["a", "ill"]].to_csv(tmp_path / "t.csv", index=False)
    classes = tuple(map(str, sorted({*TABLE["ill"]})))
    data = CSVConfig(str(tmp_path / "t.csv"), target="ill", classes=classes, batch=8)
    with pytest.raises(UserError, match="too few records to estimate a under noise.*--data.schema"):
        started(data, algorithm=DPSGD(epsilon=0.5), steps=2)
    with accepting(["weak-estimates"]):
        accepted = started(data, algorithm=DPSGD(epsilon=0.5), steps=2).data
    assert np.abs(accepted.train.inputs).max() <= 4  # a wrong scale drowns no other column
    (tmp_path / "s.json").write_text(data.load().schema.to_text().replace("inferred", "stated"))
    stated = replace(data, schema=str(tmp_path / "s.json"))
    assert not started(stated, algorithm=DPSGD(epsilon=0.5), steps=2).training.account.violations


def test_a_short_table_loses_its_total(tmp_path):
    (tmp_path / "t.csv").write_text("name,a\nx,1.5\ny,2\nTotal,3.5\n")
    assert read_table(tmp_path / "t.csv").columns["a"].values.tolist() == [1.5, 2]


def test_a_rising_column_must_not_give_sorted_classes_away(tmp_path):
    random = np.random.default_rng(0)
    table = pd.DataFrame({"case": 500 + 3 * np.arange(100), "a": random.normal(size=100)})
    data = CSVConfig(str(tmp_path / "t.csv"), target="ill", batch=8)
    table.assign(ill=np.arange(100) // 50).to_csv(data.path, index=False)
    with pytest.raises(UserError, match="`case` seems only to number.*--data.ignore case"):
        started(data)
    table.assign(ill=np.sort(random.normal(size=100))[::-1]).to_csv(data.path, index=False)
    with pytest.raises(UserError, match="data.ignore case"):
        started(data)
    table.assign(ill=np.arange(1, 101) % 100 // 50).to_csv(data.path, index=False)  # but one row
    with pytest.raises(UserError, match="data.ignore case"):
        started(data)
    table.assign(ill=np.arange(100) % 2).to_csv(data.path, index=False)
    assert "case" in started(data).data.columns


def test_a_shuffle_is_refused_for_named_splits_and_for_a_random_walk(tmp_path):
    def config(**columns):
        pd.DataFrame({"x": noise[::-1], **columns}).to_csv(tmp_path / "t.csv", index=False)
        return CSVConfig(str(tmp_path / "t.csv"), "y", batch=8)

    noise = np.random.default_rng(0).normal(size=400).round(4)
    days = pd.date_range("2020-01-01", periods=400)
    with pytest.raises(UserError, match="--data.group part, or accept"):
        started(config(y=noise, part=["train", "test"] * 200))
    with pytest.raises(UserError, match="--data.time day, or accept"):
        started(config(y=noise.cumsum(), day=days))
    started(config(y=noise, day=days))
    started(config(y=["a"] * 200 + ["b"] * 200, day=days))


def test_a_private_run_that_holds_out_no_unit_is_refused(fixed_secrets):
    data = ArraysConfig((X, Y), validation=0.05, persons=np.arange(60) % 4, batch=2)
    with pytest.raises(UserError, match="too few to hold any out.*accept leaked-validation"):
        started(data, algorithm=DPSGD(epsilon=8), steps=2)


def test_a_private_run_is_refused_for_copies_and_records_nothing_about_them(fixed_secrets):
    def accepted(data):
        with accepting(["leaked-validation"]) as met:
            started(data, algorithm=DPSGD(epsilon=8), steps=2, accept="leaked-validation")
        return met

    copied = ArraysConfig((np.tile(X, (4, 1)), np.tile(Y, 4)), validation=0.2, batch=8)
    with pytest.raises(UserError, match="also occur in training.*accept leaked-validation"):
        started(copied, algorithm=DPSGD(epsilon=8), steps=2)
    assert accepted(copied) == accepted(ArraysConfig((X, Y), validation=0.2, batch=8)) != []


def test_a_private_run_is_refused_for_row_numbers(tmp_path, fixed_secrets):
    TABLE[["a", "ill"]].assign(id=np.arange(60)).to_csv(tmp_path / "t.csv", index=False)
    data = CSVConfig(str(tmp_path / "t.csv"), target="ill", classes=("0", "1"), batch=8)
    with pytest.raises(UserError, match="`id` only numbers the rows.*--data.ignore id"):
        started(data, algorithm=DPSGD(epsilon=8), steps=2)


def test_only_a_default_batch_shrinks_to_a_tiny_data_set():
    tiny = ArraysConfig((X[:25], Y[:25]), validation=0.2)
    assert started(tiny).experiment.data.batch == 16  # of 20 training examples
    with pytest.raises(UserError, match="--data.batch 24 is more than the 20 training examples"):
        started(replace(tiny, batch=24))


def test_a_transform_that_is_no_augmentation_must_say_what_held_out_examples_get():
    def scaled(pair, generator):
        return pair[0] / 10, pair[1]

    def noisy(pair, generator):
        return pair[0] + generator.normal(), pair[1]

    def noisy_and_scaled(pair, generator):
        return scaled(noisy(pair, generator), generator)

    x, y = np.random.default_rng(0).normal(size=(100, 3)), np.arange(100) % 2
    for train in ((x, y), list(zip(x, y, strict=True))):
        data = research.ArraysConfig(train, transform=scaled, batch=8)
        with pytest.raises(UserError, match="also give it as `evaluation_transform`"):
            started(data)
        data.load()  # as a stored run does
    started(research.ArraysConfig((x, y), transform=scaled, evaluation_transform=scaled, batch=8))
    started(research.ArraysConfig((x, y), transform=noisy, batch=8))
    with pytest.raises(UserError, match="also give it as `evaluation_transform`"):
        started(research.ArraysConfig((x, y), transform=noisy_and_scaled, batch=8))


@pytest.mark.parametrize("scaled", ["a column", "the target", "nothing"])
def test_a_transform_with_noise_may_scale_no_array(scaled):
    def transform(pair, generator):
        inputs = {"a": pair[0]["a"] + generator.normal(0, 0.01, 3), "b": pair[0]["b"]}
        if scaled == "a column":
            return inputs | {"a": inputs["a"] / 255}, pair[1]
        return inputs, pair[1] / 255 if scaled == "the target" else pair[1] + generator.normal()

    x = np.random.default_rng(0).normal(size=(100, 3))
    data = research.ArraysConfig(({"a": x, "b": -x}, x[:, 0] / 1000), transform=transform, batch=8)
    is_refused = any("also give it as `evaluation_transform`" in note for note in data.load().notes)
    assert is_refused == (scaled != "nothing")


def test_a_held_out_stream_is_not_cut_without_consent(monkeypatch):
    def data(size):
        def validation():
            yield from zip(x[:size] + 1, y[:size], strict=True)

        return research.ArraysConfig((x, y), validation, batch=8)

    monkeypatch.setattr(sys.modules["research.data.own_dataset"], "MAX_EXAMPLES", 50)
    x, y = np.random.default_rng(0).normal(size=(100, 3)), np.arange(100) % 2
    assert len(started(data(50)).data.validation) == 50
    with pytest.raises(UserError, match="first 50 examples .*accept uneven-examples"):
        started(data(51))
    with accepting(["uneven-examples"]):
        assert dict(short_form(started(data(51)).data))["records"] == "150 used"


def test_images_in_folders_refuse_a_transform_that_is_no_augmentation(tmp_path):
    for number in range(20):
        (tmp_path / str(number % 2)).mkdir(exist_ok=True)
        Image.new("L", (4, 4), 9 * number).save(tmp_path / f"{number % 2}/{number}.png")
    data = research.data.ImageFolderConfig(
        str(tmp_path), 4, batch=8, transform=lambda pair, generator: (255 - pair[0], pair[1])
    )
    with pytest.raises(UserError, match="held-out images do not get it"):
        started(data)

    def flipped(pair, generator):
        return np.flip(pair[0], generator.integers(2)), pair[1]

    def darker(pair, generator):
        return flipped((pair[0] // 4, pair[1]), generator)

    started(replace(data, transform=flipped))
    with pytest.raises(UserError, match="held-out images do not get it"):
        started(replace(data, transform=darker))


def test_a_label_that_may_be_missing_must_be_stated(tmp_path):
    TABLE.assign(ill=np.resize(["yes", "no", "NA"], 60)).to_csv(tmp_path / "t.csv", index=False)
    data = CSVConfig(str(tmp_path / "t.csv"), target="ill", batch=8)
    with pytest.raises(UserError, match="label NA may mean a missing value"):
        started(data)
    started(replace(data, classes=("NA", "no", "yes")))


def test_two_spellings_of_a_label_must_be_stated(tmp_path):
    TABLE.assign(ill=np.resize(["yes", "no", "Yes"], 60)).to_csv(tmp_path / "t.csv", index=False)
    data = CSVConfig(str(tmp_path / "t.csv"), target="ill", batch=8)
    with pytest.raises(UserError, match="labels have similar names.*--data.classes"):
        started(data)
    started(replace(data, classes=("Yes", "no", "yes")))


def with_printed_fix(data, pattern, **changes):
    """Returns the setup with those options of a refusal that the group in `pattern` finds."""
    with pytest.raises(UserError, match=pattern) as refusal:
        started(data, **changes)
    words = shlex.split(re.search(pattern, str(refusal.value))[1])
    experiment = Experiment(model=LinearConfig(), data=data).replace(changes)
    return new_setup(override(experiment, words, "research train"), prepare)


@pytest.mark.parametrize(
    ("column", "code", "kind"),
    [
        ("x", -999, CSVConfig),
        ("y", 999, CSVConfig),
        ("x", 999, CSVConfig),
        ("x", 99, ParquetConfig),
    ],
)
def test_a_code_for_missing_values_must_be_stated(tmp_path, column, code, kind):
    table = pd.DataFrame(np.random.default_rng(0).uniform(0, 10, (200, 2)), columns=["x", "y"])
    table.loc[::20, column] = code
    table.loc[1, "x"] = np.nan
    path = str(tmp_path / ("t.csv" if kind is CSVConfig else "t.parquet"))
    (table.to_csv if kind is CSVConfig else table.to_parquet)(path, index=False)

    def deviation(pattern):
        setup = with_printed_fix(kind(path, target="y", missing="fill", batch=8), pattern)
        return next(part for part in setup.data.schema.parts() if part.name == column).deviation

    assert deviation(f"has {code} in .* add (--data.*), and otherwise") < 4
    assert deviation("otherwise (--data.*)") > 10


@pytest.mark.parametrize(
    ("codes", "settings"),
    [((998, 999), {}), ((-999, 999), {}), ((999,), {"missing_values": ("?", "unknown")})],
)
def test_no_other_code_or_missing_value_hides_a_code(tmp_path, codes, settings):
    table = pd.DataFrame(np.random.default_rng(0).uniform(0, 10, (200, 2)), columns=["x", "y"])
    table.loc[::20, "x"] = np.resize(codes, 10)
    table.loc[1, "x"] = np.nan
    table.to_csv(tmp_path / "t.csv", index=False, na_rep="?")
    data = CSVConfig(str(tmp_path / "t.csv"), target="y", missing="fill", batch=8, **settings)

    def deviation(pattern):
        return with_printed_fix(data, pattern).data.schema.inputs.columns[0].deviation

    assert deviation("add (--data.*), and otherwise") < 4  # that of the others is 2.9
    assert deviation("otherwise (--data.*)") > 10


def test_labeled_texts_take_both_fixes_of_a_code(tmp_path):
    rows = [f"text {n},{999 if n % 20 == 0 else n / 10}" for n in range(60)]
    (tmp_path / "t.csv").write_text("\n".join(["text,y", *rows]))
    data = research.LabeledTextConfig(str(tmp_path / "t.csv"), "y", tokenizer=tokenizer(tmp_path))
    [note] = [note for note in data.load().notes if "999" in note]
    for pattern, count in (("add (--data.*), and otherwise", 57), ("otherwise (--data.*)", 60)):
        words = shlex.split(re.search(pattern, note)[1])
        fixed = override(Experiment(LinearConfig(), data), words, "research train").data.load()
        assert sum(fixed.sizes().values()) == count and "999" not in "".join(fixed.notes)


def reports(path, **columns):
    """Writes 3 reports of each of 20 patients, who decide the finding."""
    table = {"report": [f"a pain for {n} days" for n in range(60)], "y": np.arange(60) // 3 % 2}
    pd.DataFrame(columns | table).to_csv(path / "t.csv", index=False)
    return research.LabeledTextConfig(str(path / "t.csv"), "y", tokenizer=tokenizer(path))


def test_the_names_of_rows_are_not_the_labeled_texts(tmp_path):
    data = reports(tmp_path, report_id=[f"R{n:04}" for n in range(60)]).load()
    assert data.schema.inputs.columns == ("report",)


@pytest.mark.parametrize("inputs", [(), ("report",)])
def test_the_texts_of_a_person_must_stay_together(inputs, tmp_path):
    data = replace(reports(tmp_path, patient_id=[f"P{n // 3}" for n in range(60)]), inputs=inputs)
    with pytest.raises(UserError, match="use --data.person patient_id"):
        refuse_leaks(data.load().notes)
    fixed = replace(data, person="patient_id").load()
    refuse_leaks(fixed.notes)
    assert [size % 3 for size in fixed.sizes().values()] == [0, 0, 0]


def test_a_private_refusal_does_not_count_incomplete_rows(tmp_path):
    table = TABLE[["ward", "ill"]].where(TABLE["a"] > 0)
    table.assign(b=TABLE["b"]).to_csv(path := str(tmp_path / "t.csv"), index=False)
    texts = research.LabeledTextConfig(path, "ill", ("ward",), tokenizer=tokenizer(tmp_path))
    for data in (CSVConfig(path, target="ill"), texts):
        with pytest.raises(UserError, match="has no value: complete the table"):
            started(data, algorithm=DPSGD(epsilon=8), steps=2)


def test_percentages_up_to_99_are_no_codes(tmp_path):
    assert not loaded(TABLE.assign(oxygen=94 + np.arange(60) % 6), tmp_path).notes


def visits(path, column, names, share=1.0):
    """Writes 5 visits of each of the `names`, whose person explains a `share` of the target."""
    random = np.random.default_rng(0)
    of_persons = np.repeat(random.normal(size=len(names)), 5)
    level = share**0.5 * of_persons + (1 - share) ** 0.5 * random.normal(size=len(of_persons))
    table = pd.DataFrame({column: np.repeat(names, 5), "a": random.normal(size=len(level))})
    table.assign(level=level, ill=level > 0).sample(frac=1, random_state=0).to_csv(
        path / "t.csv", index=False
    )
    return CSVConfig(str(path / "t.csv"), target="ill", ignore=("level",), batch=8)


@pytest.mark.parametrize(
    ("column", "names", "share", "settings"),
    [
        ("patient_id", [f"x{n}y" for n in range(80)], 1.0, {}),
        ("Fall", [f"F-{n}" for n in range(80)], 1.0, {}),
        ("Subject", np.arange(80), 0.5, {"target": "level", "ignore": ("ill", "Subject")}),
    ],
)
def test_the_rows_of_a_person_must_stay_together(tmp_path, column, names, share, settings):
    data = replace(visits(tmp_path, column, names, share), **settings)
    setup = with_printed_fix(data, f"use (--data.group {column}), or accept")
    assert [size % 5 for size in setup.data.sizes().values()] == [0, 0, 0]


@pytest.mark.parametrize(("column", "share"), [("user_id", 0.0), ("store_id", 0.5), ("age", 1.0)])
def test_a_repeated_value_that_is_no_leak_is_shuffled(tmp_path, column, share):
    assert column in started(visits(tmp_path, column, np.arange(80), share)).data.columns


WORDS = [first + last for first in "abcdefgh" for last in "klmnopqrst"]


def with_age(data, column):
    """Adds a number to the table of `visits` that is the same in all rows of a person."""
    table = pd.read_csv(data.path)
    ages = np.random.default_rng(1).integers(20, 90, 80)
    table.assign(age=ages[pd.factorize(table[column])[0]]).to_csv(data.path, index=False)
    return data


@pytest.mark.parametrize(
    ("names", "settings"),
    [
        (WORDS, {}),
        (WORDS, {"categories": ("who",)}),
        (WORDS, {"ignore": ("level", "who")}),
        (np.arange(80), {}),
    ],
)
def test_persons_are_found_by_their_values(tmp_path, names, settings):
    data = replace(with_age(visits(tmp_path, "who", names), "who"), **settings)
    setup = with_printed_fix(data, "use (--data.group who), or accept")
    assert [size % 5 for size in setup.data.sizes().values()] == [0, 0, 0]


def test_categories_that_tell_much_about_the_target_are_shuffled(tmp_path):
    started(visits(tmp_path, "diagnosis", WORDS))  # no other column belongs to a diagnosis
    started(with_age(visits(tmp_path, "city", WORDS, share=0.7), "city"))
    years = np.random.default_rng(0).integers(1950, 2020, 400)  # others follow it smoothly
    table = pd.DataFrame({"built": years, "tax": years / 7, "a": np.arange(400) % 11 / 3})
    table.assign(ill=years > 1990).to_csv(tmp_path / "t.csv", index=False)
    for ignore in ((), ("built",)):
        started(CSVConfig(str(tmp_path / "t.csv"), target="ill", ignore=ignore, batch=8))


def test_a_category_that_the_schema_lacks_is_refused(tmp_path):
    schema = loaded(TABLE, tmp_path).schema.to_text()
    TABLE.replace({"ward": {"S": "South"}}).to_csv(tmp_path / "t.csv", index=False)
    data = CSVConfig(str(tmp_path / "t.csv"), schema_text=schema, batch=8)
    with_printed_fix(data, "South.* no category of the schema.* with (--data.*)")


def photos(folder, count, copies):
    """Writes random images, of which the first have a copy each, in the folder `copies`."""
    random = np.random.default_rng(0)
    for number in range(count):
        image = Image.fromarray(random.integers(256, size=(4, 4, 3), dtype="uint8"))
        for parent, name in [(folder, number), (copies, f"{number} (1)")][: 1 + (number < 30)]:
            (parent / "ab"[number % 2]).mkdir(parents=True, exist_ok=True)
            image.save(parent / "ab"[number % 2] / f"{name}.png")


def test_the_copies_of_a_photo_are_in_one_split(tmp_path):
    photos(tmp_path, 100, copies=tmp_path)
    data = started(research.ImageFolderConfig(str(tmp_path), 4, batch=8)).data
    sources = data.train, data.validation, data.test
    splits = [{*map(bytes, x.rows(np.arange(len(x)))["inputs"])} for x in sources]
    assert [*map(len, splits)] == [80, 10, 10] and len(set.union(*splits)) == 100


def test_a_photo_that_was_saved_again_is_not_evaluated(tmp_path):
    photos(tmp_path, 100, copies=tmp_path)
    for copy in tmp_path.glob("*/* (1).png"):
        Image.open(copy).copy().save(copy, compress_level=0, dpi=(300, 300))
    data = started(research.ImageFolderConfig(str(tmp_path), 4, batch=8)).data
    train, *held_out = ({*map(bytes, x.inputs)} for x in (data.train, data.validation, data.test))
    assert not train & set.union(*held_out)
    assert len(data.train) == 104  # 80 % of all files, as in stored runs
    left_out = 26 - len(data.validation) - len(data.test)
    assert f"{left_out} held-out images are left out" in "".join(data.notes)


def test_all_copied_photos_of_given_splits_are_counted_and_one_is_named(tmp_path):
    photos(tmp_path / "train", 100, copies=tmp_path / "validation")
    with pytest.raises(UserError, match=r"30 of 30 validation images .* a/0 \(1\).png .* 0.png"):
        started(research.ImageFolderConfig(str(tmp_path), 4, batch=8))


@pytest.mark.parametrize("is_column", [False, True])
def test_clients_may_share_a_validation_set(is_column):
    data = ArraysConfig({"a": (X[:20], Y[:20]), "b": (X[20:50], Y[20:50])}, (X[50:], Y[50:]))
    if is_column:
        data = replace(data, train=(X[:50], Y[:50]), clients=np.repeat(["a", "b"], [20, 30]))
    data = started(data, algorithm=FedAvg()).data
    assert data.train_clients.sizes.tolist() == [20, 30]
    assert data.validation_clients.sizes.tolist() == [0, 0]
    np.testing.assert_array_equal(data.validation.inputs, X[50:])


def test_no_list_of_a_split_is_left_out(tmp_path):
    rows = TABLE[["a", "ill"]].to_dict("records")
    (tmp_path / "t.json").write_text(json.dumps({"data": rows[:40], "test": rows[40:]}))
    with pytest.raises(UserError, match="only `data` is read.*call that one `train`"):
        started(CSVConfig(str(tmp_path / "t.json"), target="ill", batch=8))


def test_a_late_field_is_not_left_out_without_consent(tmp_path, monkeypatch):
    monkeypatch.setattr("research.data.readers.json_file.BATCH_ROWS", 30)
    lines = [TABLE[:30].drop(columns="d"), TABLE[30:]]
    text = "".join(part.to_json(orient="records", lines=True) for part in lines)
    (tmp_path / "t.jsonl").write_text(text)
    data = CSVConfig(str(tmp_path / "t.jsonl"), target="ill", batch=8)
    with pytest.raises(UserError, match="field `d` is only in late rows"):
        started(data)
    started(replace(data, inputs=("a", "b")))


def test_a_stream_of_few_kinds_needs_its_own_validation_examples():
    def categories():
        for kind in np.random.default_rng(0).integers(40, size=3000):
            yield np.eye(40, dtype=np.float32)[kind], kind % 2

    with pytest.raises(UserError, match="equal others by chance"):
        started(ArraysConfig(categories, batch=8))


def test_named_clients_are_the_clients(tmp_path):
    def trained(data, **settings):
        setup = started(data, algorithm=FedAvg(), **settings)
        return setup.data.train_clients.names, setup.experiment.algorithm.clients_per_round

    TABLE.to_csv(tmp_path / "t.csv", index=False)
    data = CSVConfig(str(tmp_path / "t.csv"), target="ill", client="ward", batch=8)
    assert trained(data) == (("N", "S"), 2)
    twelve = {"algorithm.partition.num_clients": 12}
    with pytest.raises(UserError, match="names 2 clients.*--algorithm.partition iid"):
        trained(data, **twelve)
    shuffled = tuple(map(str, range(12))), 10
    assert trained(data, **twelve, **{"algorithm.partition": "iid"}) == shuffled
    assert trained(replace(data, client=""), **twelve) == shuffled
