"""Dates and times in tables: reads them as numbers of days, and gives their cycles.

A date is the number of days since 1970, by the clock that the cell shows: time zones change
only a split by time. Scaled like any number, it is the trend. A cycle of length T adds the features

    sin(2π·k·t/T), cos(2π·k·t/T)        k = 1, 2, ..., its number of harmonics
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, Literal

import numpy as np

from research.base.plain_text import quoted
from research.data.readers.table import Column, Fix, NeedsOptions, Table

Order = Literal["ymd", "dmy", "mdy"]
"""Order of year, month and day. A year of four digits at the start, or a month's name, decides."""
Cycle = Literal["year", "week", "day"]

CYCLES: dict[Cycle, tuple[float, int]] = {"year": (365.2425, 2), "week": (7.0, 3), "day": (1.0, 6)}
"""Length in days and number of harmonics. Those of the week can tell all its days apart."""
EXAMINED = 200
"""Number of texts that show whether a column has dates."""

_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_MONTH = (
    "jan(?:uary)?|feb(?:ruary)?|mar(?:ch)?|apr(?:il)?|may|june?|july?|aug(?:ust)?"
    "|sep(?:t|tember)?|oct(?:ober)?|nov(?:ember)?|dec(?:ember)?"
)
_PART, _MARK = rf"\d{{4}}|\d\d?|{_MONTH}", r"(?:st|nd|rd|th)?(?:[-/.] ?|\.?,? )"
_PATTERN = (
    r"(?i)^(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,? )?"
    rf"(?P<a>{_PART})(?P<mark>{_MARK})(?P<b>{_PART})(?:{_MARK}(?P<c>\d{{4}}|\d\d?))?"
    r"(?:(?:T|,? +)(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d(?:\.\d+)?))?"
    r" ?(?P<half>[ap]m)? ?(?:Z|UTC|GMT)?"
    r"(?:(?P<zone>[+-]\d\d)(?::?(?P<zone_minutes>\d\d))?)?)?$"
)


class _Parts:
    """The parts of some texts, which may be dates."""

    def __init__(self, texts: Sequence[str | None]):
        import pyarrow as pa
        import pyarrow.compute as pc

        cells = pa.array(texts, pa.string())
        cells = pc.replace_substring_regex(cells, r"^(\d{4})(\d\d)(\d\d)$", r"\1-\2-\3")
        found = pc.extract_regex(cells, _PATTERN)
        parts = dict(zip([field.name for field in found.type], found.flatten(), strict=True))

        def numbers(name: str) -> tuple[np.ndarray, np.ndarray]:
            """Returns the value of a part or NaN, and its digits: -1 for the name of a month."""
            encoded = parts[name].fill_null("").dictionary_encode()
            own = encoded.dictionary.to_pylist()
            values = [
                _MONTHS.index(t[:3].lower()) + 1 if t.isalpha() else float(t or "nan") for t in own
            ]
            digits = [-1 if text.isalpha() else len(text) for text in own]
            return np.take(values, encoded.indices), np.take(digits, encoded.indices)

        def equals(name: str, text: str) -> np.ndarray:
            return pc.starts_with(parts[name].fill_null(""), text, ignore_case=True).to_numpy(False)

        self.values, self.digits = map(np.array, zip(*map(numbers, "abc"), strict=True))  # [3, n]
        self.has_dots, self.has_slashes = equals("mark", "."), equals("mark", "/")
        hour, minute, second = (np.nan_to_num(numbers(n)[0]) for n in ("hour", "minute", "second"))
        is_late = equals("half", "p")
        hour = np.where(is_late | equals("half", "a"), hour % 12 + 12 * is_late, hour)
        time = (hour * 3600 + minute * 60 + second) / 86_400
        self.time = np.where((time <= 1) & (minute < 60) & (second < 61), time, np.nan)
        hours, minutes = (np.nan_to_num(numbers(name)[0]) for name in ("zone", "zone_minutes"))
        self.zone = (hours + np.copysign(minutes, hours) / 60) / 24  # days ahead of UTC

    def days(self, order: Order) -> np.ndarray:
        """Returns the days since 1970, float64 `[texts]`, with NaN for a text that is no date."""
        (a, b, c), (first, second, third) = self.values, self.digits
        is_year_first = (first == 4) | ((order == "ymd") & (first > 0) & (third != 4))
        is_month_first = (first < 0) | ((order == "mdy") & (second > 0))
        year, digits = np.where(is_year_first, a, c), np.where(is_year_first, first, third)
        month = np.where(is_month_first & ~is_year_first, a, b)
        day = np.where(is_year_first, c, np.where(is_month_first, b, a))
        is_month = (third == 0) & ((first == 4) != (second == 4)) & ~(self.has_dots & (first > 0))
        year = np.where(is_month, np.where(first == 4, a, b), year)  # `2024-01` or `Jan 2024`
        month, day = np.where(is_month & (second == 4), a, month), np.where(is_month, 1, day)
        year = np.where(digits == 2, year + np.where(year < 69, 2000, 1900), year)  # as in POSIX
        is_date = (is_month | ((third > 0) & (digits > 1))) & (month >= 1) & (month <= 12)
        months = np.where(is_date, 12 * (year - 1970) + month - 1, 0).astype("int64")
        start, end = ((months + i).astype("M8[M]").astype("M8[D]").astype(float) for i in (0, 1))
        is_date &= (day >= 1) & (day <= end - start)
        return np.where(is_date, start + day - 1 + self.time, np.nan)

    def orders(self) -> dict[Order, np.ndarray]:
        """Returns the `days` of the orders that fit most texts. Several differ in their meaning."""
        orders: list[Order] = ["dmy", "mdy", "ymd"]
        days = {order: self.days(order) for order in orders}
        fitting = {order: int(np.isfinite(own).sum()) for order, own in days.items()}
        orders = [order for order in orders if fitting[order] == max(fitting.values())]
        has_year_first = (self.digits[0] == 4).any() and not (self.digits[2] == 4).any()
        if has_year_first and "ymd" in orders:
            orders = ["ymd"]
        elif (self.has_dots.any() or (self.digits < 0).any()) and "dmy" in orders:
            orders = ["dmy"]
        elif len(orders) > 1 and (self.has_slashes.any() or (self.digits[2] == 4).any()):
            orders = [order for order in orders if order != "ymd"]
        return {order: days[order] for order in orders}


def has_dates(column: Column) -> bool:
    """Returns whether most texts of a column are dates."""
    if not column.is_text:
        return False
    known = [
        text
        for text in column.texts.known[column.texts.codes[:: len(column.texts) // EXAMINED + 1]]
        if text
    ]
    if not any(not text.isdigit() and any(map(str.isdigit, text)) for text in known):
        return False
    return bool(np.isfinite(next(iter(_Parts(known).orders().values()))).mean() > 0.9)


def readings(column: Column) -> dict[Order, np.ndarray]:
    """Returns the days of each row in each order that the texts of a column leave possible."""
    texts = column.texts
    return {
        order: days[texts.codes] for order, days in _Parts(texts.known.tolist()).orders().items()
    }


def order_of(table: Table, name: str, stated: Order | None) -> Order:
    """Returns the order of the dates in a column. Raises UserError if it has several meanings."""
    days = readings(table.columns[name])
    if len(days) == 1 or stated in days:
        return stated if stated in days else next(iter(days))  # type: ignore[return-value]
    if not np.isfinite(next(iter(days.values()))).any():
        return stated or "ymd"
    likeliest = min(days, key=lambda order: np.nansum(np.diff(days[order]) ** 2))  # even steps
    raise NeedsOptions(
        f"{table.file}: column `{name}` has dates such as "
        f"{quoted(min(table.columns[name].texts.different()))}, which do not show their order: "
        f"add --data.date-order with {' or '.join(days)}",
        [Fix("date_order", likeliest, name)],
    )


def with_days(table: Table, parts: Iterable[Any]) -> Table:
    """Returns `table` with numbers of days in the columns of those `parts` of a schema that are
    dates. Raises UserError for a text that is no date."""
    columns = dict(table.columns)
    for part in (part for part in parts if getattr(part, "date", None)):
        column = columns[part.name].as_text()
        texts = column.texts
        days = _Parts(texts.known.tolist()).days(part.date)[texts.codes]
        if (is_wrong := np.isnan(days) & ~column.missing).any():
            wrong = list(dict.fromkeys(texts[is_wrong].values()))
            raise NeedsOptions(
                f"{table.file}, line {table.lines[is_wrong][0]}: column `{part.name}` has "
                f"{quoted(wrong[0])}, which is no date in the order {part.date}: write it like "
                "2024-01-31 14:30, or add it to --data.missing-values",
                [Fix("missing_values", tuple(wrong[:3]), part.name)],
            )
        columns[part.name] = Column(days, written=texts)
    return replace(table, columns=columns)


def instants_of(column: Column) -> np.ndarray:
    """Returns the milliseconds since 1970 in UTC of a column that `with_days` has converted."""
    texts = column.texts
    days = column.values - _Parts(texts.known.tolist()).zone[texts.codes]
    return np.rint(days * 86_400e3)


def cycles_of(days: np.ndarray) -> tuple[Cycle, ...]:
    """Returns the cycles of a column of months, of days, or of times."""
    days = days[~np.isnan(days)]
    if (days % 1).any():
        return "year", "week", "day"
    dates = days.astype("int64").astype("M8[D]")
    return ("year",) if (dates == dates.astype("M8[M]")).all() else ("year", "week")


def cycle_names(name: str, cycles: Sequence[Cycle]) -> list[str]:
    """Returns the names of the features of `cycle_features`, such as `time:sin(2·day)`."""
    return [
        f"{name}:{function}({k}·{cycle})"
        for cycle in cycles
        for k in range(1, CYCLES[cycle][1] + 1)
        for function in ("sin", "cos")
    ]


def cycle_features(days: np.ndarray, cycles: Sequence[Cycle]) -> np.ndarray:
    """Returns the features of the `cycles`, `[rows, features]`. A missing date has zeros."""
    turns = [
        k * (np.floor(days) if cycle == "week" else days) / CYCLES[cycle][0] % 1
        for cycle in cycles
        for k in range(1, CYCLES[cycle][1] + 1)
    ]
    angles = 2 * np.pi * np.stack(turns, axis=1)
    return np.nan_to_num(np.stack([np.sin(angles), np.cos(angles)], axis=2).reshape(len(days), -1))
