"""The input and the output of the reader of each format.

A reader gets a `Reading`, and yields batches of cells. Readers of text formats take their lines
from a `TextFile`, which decodes them, counts them, and limits their length.
"""

import codecs
import contextlib
import io
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from decimal import Decimal
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from research.base.plain_text import printable
from research.data.files.file_contents import MAX_LINE, encoding_of
from research.data.readers.table import Choose, Fix, NeedsOptions, ReadOptions, parse_number
from research.errors import UserError

MAX_COLUMNS = 100_000
SHOWN_PROBLEMS = 12
MAX_NOTES = 1000
BATCH_ROWS = 65_536
BATCH_CELLS = 2**21


class Cells(NamedTuple):
    """Some cells of a column, as the file has them."""

    values: Any
    """An Arrow array."""
    is_typed: bool = False
    """Whether the file stores types, so that texts are no numbers and no missing values."""
    numbers: np.ndarray | None = None
    """The cells among texts that were stored as numbers, float64 `[rows]` with NaN elsewhere."""


class Batch(NamedTuple):
    """Some rows of the chosen columns."""

    columns: dict[str, Cells]
    lines: np.ndarray


class Reading:
    """The options for one table, and the notes and problems that its reader collects."""

    def __init__(self, name: str, options: ReadOptions, choose: Choose, whole: bool):
        self.name = name
        self.whole = whole
        """Whether all rows are kept in memory."""
        self.options = options
        self.stated = {*options.texts, *options.names, *options.labels, *options.numbers}
        """Columns that the options name."""
        self.text_columns = {*options.texts, *options.names}
        markers = filter(None, map(parse_number, options.missing_values))
        self.missing_numbers = [n.value for n in markers if np.isfinite(n.value) and not n.doubt]
        """Numbers that stand for a missing value, however a cell writes or stores them."""
        self.place = "row"
        """Unit that `Batch.lines` counts."""
        self.separator: str | None = None
        self.plain: dict[str, str] = {}
        """Columns whose cells have shown all that they can, so that the parser may convert them.
        They have bare numbers with this decimal separator, or "" for whole numbers."""
        self.notes: dict[str, None] = {}
        self.unread: dict[str, str] = {}
        """Reason for each column that is not read."""
        self.left_out: Counter[str] = Counter()
        """Number of lines that are no rows, by the reason."""
        self.first_empty: int | None = None
        """Line of the first row that is left out because all its cells are empty."""
        self.file_rows: list[int] = []
        """Number of rows of each file."""
        self.splits: list[int] = []
        """Number of each row's split, if the file itself has splits."""
        self.last_words: list[str] = []
        """The `summary_word` of each file's last row."""
        self.fixes: list[Fix] = []
        """Settings that settle the problems."""
        self._any_type: set[str] = set()
        self._choose = choose
        self._problems: dict[Any, tuple[int | None, str]] = {}
        self._counts: Counter[Any] = Counter()

    def choose(self, names: Sequence[str], hidden: dict[str, str] | None = None) -> list[str]:
        """Returns the columns to read.

        `hidden` gives the reason for each column that is read only if a setting names it.
        """
        if len(names) > MAX_COLUMNS:
            raise UserError(
                f"{self.name} has {len(names):,} columns, and the limit is {MAX_COLUMNS:,}: leave "
                "some out, or save the table as arrays"
            )
        if repeated := [f"`{name}`" for name, count in Counter(names).items() if count > 1]:
            raise UserError(
                f"{self.name} has two columns {printable(' and two '.join(repeated[:10]))}: rename "
                "one of them"
            )
        hidden = {name: why for name, why in (hidden or {}).items() if name not in self.stated}
        errors = []
        for shown in [set(), *({name} for name in list(hidden)[:8]), set(hidden)]:
            try:
                chosen = list(self._choose([n for n in names if n in shown or n not in hidden]))
            except UserError as error:
                errors.append(error)
                continue
            for name in (name for name in hidden if name not in shown):
                self.note(f"column `{name}` is left out, because {hidden[name]}")
            others = set(names).difference(chosen)
            for name in (name for name in names if name in others):
                self.unread[name] = "are an index" if name in hidden else "are not chosen"
            if self.options.only_texts:
                further = [name for name in chosen if name not in self.stated]
                self.options = replace(self.options, names=(*self.options.names, *further))
                for known in (self.stated, self.text_columns, self._any_type):
                    known.update(further)
            return chosen
        raise errors[0]

    def note(self, sentence: str) -> None:
        """Adds a sentence for the user, once. It keeps its class, which may refuse a run."""
        is_full = len(self.notes) >= MAX_NOTES
        shown = type(sentence)(printable(sentence))
        self.notes["there are more notes than these" if is_full else shown] = None

    def problem(self, kind: Any, line: int | None, sentence: str, count: int = 1) -> None:
        """Records a mistake in the file. Of each `kind`, the first is shown and all are counted."""
        self._problems.setdefault(kind, (line, printable(sentence)))
        self._counts[kind] += count

    def error(self) -> UserError:
        """Returns the error that lists all problems."""
        sentences = []
        for kind, (line, sentence) in sorted(self._problems.items(), key=lambda p: p[1][0] or 0):
            others = f" (and {self._counts[kind] - 1:,} more)" if self._counts[kind] > 1 else ""
            sentences.append(f"{self.place} {line}{others}: {sentence}" if line else sentence)
        if len(sentences) == 1:
            return NeedsOptions(f"{self.name}, {sentences[0]}", self.fixes)
        listed = " ".join(f"({i}) {s}." for i, s in enumerate(sentences[:SHOWN_PROBLEMS], 1))
        first = f", the first {SHOWN_PROBLEMS}" if len(sentences) > SHOWN_PROBLEMS else ""
        message = f"{self.name} has {len(sentences)} problems{first}: {listed}"
        return NeedsOptions(message, self.fixes)

    def check(self) -> None:
        """Raises UserError if there are problems."""
        if self._problems:
            raise self.error()

    def cells(self, name: str, values: Iterable[Any], lines: np.ndarray) -> Cells:
        """Returns the cells of a column of Python objects, which may have several types."""
        is_numeric = isinstance(values, np.ndarray) and values.dtype.kind in "biuf"
        values = values.tolist() if is_numeric else list(values)  # type: ignore[attr-defined]
        kinds = set(map(type, values)) - {type(None)}
        with contextlib.suppress(OverflowError, UnicodeError):
            if kinds == {str}:
                return Cells(pa.array(values, pa.string()))
            is_number = name not in self.stated or name in self.options.numbers
            if kinds <= {int, float} and is_number:
                return Cells(pa.array(np.array(values, float), from_pandas=True), is_typed=True)
        texts: list[str | None] = []
        numbers = np.full(len(lines), np.nan)
        kinds = set()
        for row, value in enumerate(values):
            value = value.item() if isinstance(value, np.number | np.bool_) else value
            if isinstance(value, Decimal):
                value = int(value) if value.as_tuple().exponent == 0 else float(value)
            is_absent = type(value).__name__ in ("NoneType", "NAType", "NaTType")  # as in pandas
            if is_absent or (isinstance(value, float) and value != value):
                texts.append(None)
                continue
            kinds.add(type(value))
            if isinstance(value, int | float) and not isinstance(value, bool):
                numbers[row] = value if abs(value) < 1e308 else np.inf
                value = number_as_text(value)
            elif isinstance(value, list | tuple | dict | bytes | np.ndarray):
                self.refuse_type(name, type(value).__name__, int(lines[row]))
                value = None
            texts.append(None if value is None else str(value))
        if kinds == {bool}:
            return Cells(pa.array([text and text == "True" for text in texts], pa.bool_()), True)
        try:
            return Cells(pa.array(texts, pa.string()), numbers=numbers)
        except UnicodeEncodeError:
            self.note(f"column `{name}` has halves of characters, which are read as U+FFFD")
            whole = [
                text and text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
                for text in texts
            ]
            return Cells(pa.array(whole, pa.string()), numbers=numbers)

    def refuse_splits(self) -> None:
        """Raises UserError if the file has splits. Only a table in one file can keep them."""
        if self.splits:
            raise UserError(
                f"{self.name} has several splits: save each as a file of its own, such as "
                "train.json and test.json"
            )

    def refuse_type(self, name: str, kind: str, line: int | None = None) -> None:
        """Records that a column has values such as lists."""
        if name in self._any_type:
            return
        if (name, "type") not in self._problems:
            self.fixes.append(Fix("ignore", (name,)))
        self.problem(
            (name, "type"),
            line,
            f"column `{name}` has the type {kind}, which is neither a number nor a text: leave it "
            "out with --data.ignore"
            + ", or read images with --data image-folder"
            * ("bytes: binary" in kind),
            count=int(line is not None),
        )


def batch_rows(columns: int) -> int:
    """Returns the number of rows of a batch with so many columns."""
    return min(BATCH_ROWS, max(BATCH_CELLS // max(columns, 1), 1024))


def number_as_text(number: float) -> str:
    """Returns a stored number as a name: 3.0 becomes `3`, and an integer keeps all its digits."""
    return str(number) if isinstance(number, int) else f"{number:.15g}"


class TextFile:
    """A text whose lines all end with a line feed."""

    def __init__(self, file: io.BufferedReader, reading: Reading, limit: int | None = None):
        """`limit` is the most characters that a record of texts may have (None: a table)."""
        self.limit, self._is_table = limit or MAX_LINE, limit is None
        start = file.peek(1000)[:1000]
        self._encoding = reading.options.encoding or encoding_of(start)
        if self._encoding == "utf-8" and b"\0" in start:
            raise UserError(
                f"{reading.name} has NUL bytes, so it is no text in UTF-8: unpack it if it is an "
                "archive, or save it as UTF-8"
                + ", or add --data.encoding, such as utf-16-le"
                * self._is_table
            )
        try:
            self._encoding = codecs.lookup(self._encoding).name
            # A wrong byte becomes a surrogate, so that `_checked` can tell its line.
            self._file = io.TextIOWrapper(file, self._encoding, "surrogateescape")
        except LookupError as error:
            raise UserError(
                f"--data.encoding {self._encoding} is no encoding that Python knows"
            ) from error
        self._reading = reading
        self.line = 1
        """Number of the next line."""
        reading.place = "line"

    def content(self, size: int) -> bytes:
        """Returns `size` characters and the rest of their last line in UTF-8; b"" at the end."""
        try:
            text = self._file.read(size)
            text += self._file.readline(self.limit + 1)
        except UnicodeError as error:
            raise self._refuse(None, f"the text is not {self._encoding} ({error})") from error
        if len(text) - text.rfind("\n", 0, -1) - 2 >= self.limit:
            self._reading.problem(
                "long",
                self.line + text.count("\n", 0, -1),
                f"the line has {self.limit:,} bytes or more: shorten it",
            )
            raise self._reading.error()
        if text and not text.endswith("\n"):
            text = text.removesuffix("\x1a") + "\n"  # MS-DOS marks the end of a file
        return self._checked(text)

    def block(self, size: int) -> str:
        """Returns `content` as a text."""
        return self.content(size).decode()

    def lines(self) -> Iterator[str]:
        """Yields the next lines."""
        return iter(lambda: self.block(0), "")

    def rest(self, limit: int) -> str:
        """Returns at most `limit` further characters, however long their lines are."""
        try:
            text = self._file.read(limit)
        except UnicodeError as error:
            raise self._refuse(None, f"the text is not {self._encoding} ({error})") from error
        return self._checked(text).decode()

    def _checked(self, text: str) -> bytes:
        """Returns what was read as UTF-8, and counts its lines. Refuses a wrong encoding."""
        if "\ufeff" in text:  # files that were joined have a byte-order mark each
            text = re.sub("(?m)^\ufeff+", "", text)
        try:
            content = text.encode()
        except UnicodeEncodeError as error:
            cause = f"the byte 0x{ord(text[error.start]) % 256:02x} is not {self._encoding}"
            raise self._refuse(self.line + text.count("\n", 0, error.start), cause) from None
        # NumPy is faster than bytes.count.
        self.line += int(np.count_nonzero(np.frombuffer(content, np.uint8) == ord("\n")))
        return content

    def _refuse(self, line: Any, cause: str) -> UserError:
        if other := {"utf-8": "cp1252", "cp1252": "latin-1"}.get(self._encoding):
            self._reading.fixes.append(Fix("encoding", other))
        fix = "add --data.encoding with the right one, such as cp1252 for files of Windows, or "
        sentence = f"{cause}: {fix * self._is_table}save the file as UTF-8"
        self._reading.problem("encoding", line, sentence)
        return self._reading.error()
