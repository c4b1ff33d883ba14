"""Dates are inputs, time and groups split the rows, and the first error has all options."""

import shlex
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

from research.data import CSVConfig
from research.data.new_records import NewRecords
from research.data.schema import Schema
from research.data.schema.private import Noise
from research.errors import UserError
from research.tools.cli.main import main

TIMES = pd.date_range("1999-11-20", periods=400, freq="19h")


def table(tmp_path, name="t.csv", **columns):
    frame = pd.DataFrame({"y": np.arange(400.0), "x": np.arange(400) % 7} | columns)
    frame.to_csv(tmp_path / name, index=False)
    return CSVConfig(str(tmp_path / name), "y")


def rows_of(data, split):
    [scale] = data.schema.targets.columns
    return np.rint(getattr(data, split).targets * scale.deviation + scale.mean).astype(int)


@pytest.mark.parametrize(
    "form",
    [
        "%Y-%m-%d %H:%M:%S",
        "%Y-%m-%dT%H:%M:%S.%f+02:00",
        "%Y/%m/%d",
        "%Y%m%d",
        "%Y-%m",
        "%d.%m.%Y %H:%M",
        "%d/%m/%Y",
        "%m/%d/%y %I:%M %p",
        "%d-%b-%y",
        "%A, %B %d, %Y",
        "%b %Y",
    ],
)
def test_dates_are_the_days_that_pandas_reads(form, tmp_path):
    config = table(tmp_path, when=TIMES.strftime(form))
    rows = replace(config, dates=("when",) if form == "%Y%m%d" else ()).rows()
    expected = pd.to_datetime(TIMES.strftime(form), format=form) - pd.Timestamp("1970-01-01")
    # A microsecond is about 1e-11 days.
    np.testing.assert_allclose(
        rows.table.columns["when"].values, expected / pd.Timedelta(days=1), rtol=1e-12
    )
    assert len(rows.inputs.columns[1].cycles) == 1 + ("%d" in form) + ("%M" in form)


def test_a_linear_model_finds_the_trend_and_all_cycles(tmp_path):
    season = np.sin(2 * np.pi * TIMES.day_of_year / 365.25)
    y = (
        np.arange(400) / 100
        + (TIMES.day_of_week > 4)
        + np.cos(2 * np.pi * TIMES.hour / 24)
        + season
    )
    data = table(tmp_path, when=TIMES, y=y).load()
    x, new = (np.c_[part.inputs, np.ones(len(part))] for part in (data.train, data.test))
    errors = new @ np.linalg.lstsq(x, data.train.targets)[0] - data.test.targets
    assert abs(errors).max() < 0.05  # the day of the year is a whole number


def test_a_prediction_reads_dates_in_the_order_of_the_training(tmp_path):
    data = table(tmp_path, when=TIMES.strftime("%d/%m/%Y")).load()
    schema, row = Schema.from_text(data.schema.to_text(), ""), rows_of(data, "train")[20]
    texts = [TIMES[row].strftime(form) for form in ("%d/%m/%Y", "%Y-%m-%d")]
    records = NewRecords(schema, data.specification, keep=("when",))
    [chunk] = records.chunks({"x": [row % 7] * 2, "when": texts})
    np.testing.assert_array_equal(chunk.inputs, data.train.inputs[[20, 20]])
    assert chunk.names["when"].tolist() == texts


def test_an_order_that_no_date_shows_is_asked_for(tmp_path):
    config = table(tmp_path, when=[f"{n % 12 + 1}/1/{1980 + n // 12}" for n in range(400)])
    with pytest.raises(UserError, match="with dmy or mdy.*: --data.date-order mdy$"):
        config.load()
    assert np.diff(replace(config, date_order="dmy").rows().table.columns["when"].values)[0] == 1


def test_a_private_estimate_keeps_the_date(tmp_path):
    config = replace(table(tmp_path, when=TIMES), problem="regression")
    data = replace(config, schema_text=config.private_schema(Noise(b"", 0.1)).to_text()).load()
    assert abs(data.train.inputs[:, 1].mean()) < 0.5 and not data.couplings


@pytest.mark.parametrize("ignore", [(), ("when",)])
def test_time_holds_out_the_latest_rows(ignore, tmp_path):
    config = replace(table(tmp_path, when=TIMES[::-1][::4].repeat(4)), ignore=ignore)
    assert "--data.time when" in config.load().notes[-1]
    data = replace(config, time="when").load()
    assert rows_of(data, "test").tolist() == [*range(40)]
    assert rows_of(data, "validation").tolist() == [*range(40, 80)]
    assert ("when" in data.columns) == (not ignore) and "shuffle" not in " ".join(data.notes)
    private = replace(config, time="when", schema_text=Schema(split="record").to_text()).load()
    assert any("changes the split" in reason for reason in private.privacy_violations("example"))


def test_shuffled_dates_get_no_warning(tmp_path):
    assert not table(tmp_path, when=np.random.default_rng(0).permutation(TIMES), y=1.5).load().notes


def test_groups_stay_together_and_can_name_the_splits(tmp_path):
    data = replace(table(tmp_path, store=np.arange(400) % 4), group="store").load()
    stores = [set(rows_of(data, split) % 4) for split in ("train", "validation", "test")]
    assert [*map(len, stores)] == [2, 1, 1] and len(set.union(*stores)) == 4
    assert data.columns == ("x",)
    config = table(tmp_path, part=["train"] * 397 + ["val", "test", "test"])
    assert "--data.group part" in config.load().notes[-1]
    assert rows_of(replace(config, group="part").load(), "test").tolist() == [398, 399]


def test_the_first_error_gives_a_command_that_works(tmp_path, capsys):
    config = table(
        tmp_path,
        y=[None, *range(399)],
        ticket=[f"A{n}" if n % 5 else str(n) for n in range(400)],
        rooms=["1", "2", "3+", "2"] * 100,
        age=["unknown", None, *range(398)],
        note="é",
        **{"full name": [f"n{n}x" for n in range(400)]},
    )
    (path := tmp_path / "t.csv").write_bytes(path.read_text().encode("cp1252"))
    options = f"--data csv --data.path {config.path} --data.ignore note --data.target y"
    with pytest.raises(SystemExit, match="2"):
        main(["data", "digits", *options.split()])
    command = shlex.split(capsys.readouterr().err.splitlines()[-1])
    assert main(command[1:]) == 0
    said = capsys.readouterr().out
    assert "x, rooms (3 categories), age" in said and "400 rows found, 399 used" in said
    assert "3 are in --data.ignore (ticket, note, full name)" in said


def test_times_of_several_zones_are_split_by_their_instants(tmp_path):
    instants = pd.date_range("2024-01-01", periods=400, freq="10min", tz="UTC")
    zones = ["Asia/Kolkata", "America/St_Johns", "UTC", "Asia/Tokyo"] * 100
    when = [time.tz_convert(zone).isoformat() for time, zone in zip(instants, zones, strict=True)]
    config = replace(table(tmp_path, when=when), time="when")
    for data in (config.load(), replace(config, ignore=("when",)).load()):
        assert rows_of(data, "test").tolist() == [*range(360, 400)]
        assert rows_of(data, "validation").tolist() == [*range(320, 360)]
