"""Logs metrics, always to JSONL and optionally to TensorBoard and Weights & Biases, and reads them.

The id of a run at Weights & Biases is valid, unique, and the same after every resume.

The loop saves before it evaluates, and logs the step with the results of the evaluation. In
between, the record is in `unlogged.json`. A resumed run repeats the evaluation and logs the step.

`Curves` has all metrics of a run as columns of numbers. Only a page gets fewer points.
"""

import contextlib
import html
import importlib
import io
import json
import math
import platform
import re
import sys
import time
from array import array
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Protocol

import numpy as np

from research.base.file_status import exists
from research.base.formats import Json
from research.base.optional_packages import install_command
from research.errors import RunError, UserError
from research.hosts.group.log import errors_as_warnings, warn_of_failure
from research.hosts.group.processes import is_first, on_process_0
from research.run_folder.storage.disk_errors import matching
from research.run_folder.storage.folder import RunFolder, write_atomically
from research.run_folder.storage.json_files import read_json, read_lines
from research.run_folder.storage.private_runs import has_private_data, public_part, public_settings

Record = dict[str, float | int]


class Tracker(Protocol):
    """Receives the record of every logged step."""

    def log(self, record: Record) -> None: ...
    def close(self) -> None: ...


class LogFile:
    """A file that grows by one entry at a time. What the disk refuses waits in memory for the next
    attempt, so that a log never costs a checkpoint."""

    def __init__(self, path: Path):
        self._path = path
        self._waiting = deque[bytes]()
        self._file: io.FileIO | None = None
        self.append(b"")

    def append(self, entry: bytes) -> None:
        """Writes `entry` at once, so that a crash does not lose it. Warns if that fails."""
        if entry:
            self._waiting.append(entry)
        with errors_as_warnings(f"{self._path} is behind, and the run continues"):
            self.flush()

    def flush(self) -> None:
        """Writes the entries that wait. Raises OSError if the disk still refuses them."""
        if self._file is None:
            self._path.parent.mkdir(exist_ok=True)
            self._file = io.FileIO(self._path, "a")
        while self._waiting:
            self._waiting[0] = self._waiting[0][self._file.write(self._waiting[0]) :]
            if not self._waiting[0]:
                self._waiting.popleft()

    def complete(self) -> None:
        """Writes the entries that wait. Raises RunError if they are lost."""
        self.append(b"")
        if self._waiting:
            raise RunError(f"the run is saved, but {self._path} is incomplete: check its disk")

    def close(self) -> None:
        if self._file is not None:
            self.append(b"")
            with errors_as_warnings(f"{self._path} may be incomplete"):
                self._file.close()
        if self._waiting:
            warn_of_failure(
                f"{self._path} lacks its last {len(self._waiting):,} entries: check its disk"
            )


class JsonLines(LogFile):
    """Writes `metrics.jsonl`, one object per logged step."""

    def log(self, record: Record) -> None:
        self.append(f"{json.dumps(record)}\n".encode())


Medium = np.ndarray | str
"""An image, uint8 [height, width, 3], or a text."""

MEDIA = "media"
"""Folder of a run with `NAME/STEP.png` for each image, and `NAME/STEP.txt` for each text."""


def as_result(value: object, origin: str) -> float | Medium:
    """Returns a user's number, text or images. Several images become one grid.

    Pixels are floats from 0 to 1, or whole numbers to 255. Raises UserError, which names the
    `origin`, for other values.
    """
    if isinstance(value, str):
        return value
    try:
        array = np.asarray(value)
        is_float = array.dtype.kind in "fVb"  # bfloat16 has the kind V
        array = array.astype(np.float64) if is_float or array.dtype.kind in "iu" else np.empty(0)
    except TypeError, ValueError:
        array = np.empty(0)
        is_float = False
    if array.ndim == 0:
        return float(array)
    images = array[..., None] if array.ndim == 2 else array
    images = images[None] if images.ndim == 3 else images
    if images.ndim != 4 or images.shape[-1] not in (1, 3) or not images.size:
        found = (
            f"an array {value.shape}" if hasattr(value, "shape") else f"a {type(value).__name__}"
        )
        raise UserError(
            f"{origin} is {found}: return a number, a text, or images "
            "[count, height, width, 1 or 3]"
        )
    images = np.nan_to_num(images * (255 if is_float else 1)).clip(0, 255).round().astype(np.uint8)
    if len(images) > 1:  # a gray line below and beside each image
        images = np.pad(images, [(0, 0), (0, 1), (0, 1), (0, 0)], constant_values=64)
    count, height, width, _ = images.shape
    columns = min(count, max(8, math.isqrt(count)))
    grid = np.zeros((math.ceil(count / columns) * columns, height, width, 3), np.uint8)
    grid[:count] = images
    return (
        grid.reshape(-1, columns, height, width, 3).swapaxes(1, 2).reshape(-1, columns * width, 3)
    )


class MediaFiles:
    """Writes the images and texts of a run into its folder."""

    def __init__(self, folder: Path, step: int):
        """Removes what an earlier process wrote after `step`: those steps run again."""
        self._folder = folder / MEDIA
        for file in _media_files(folder):
            if int(file.stem) > step:
                file.unlink()

    def show(self, step: int, name: str, medium: Medium) -> None:
        with errors_as_warnings(f"`{name}` of step {step} was not written"):
            folder = self._folder / re.sub(r"^\.|/", "_", name)
            folder.mkdir(parents=True, exist_ok=True)
            part = folder / f"{step}.part"
            if isinstance(medium, str):
                part.write_text(medium, encoding="utf-8", errors="replace")
            else:
                from PIL import Image

                Image.fromarray(medium).save(part, "PNG")
            part.replace(part.with_suffix(".txt" if isinstance(medium, str) else ".png"))


def _media_files(folder: Path) -> list[Path]:
    files = (file for name in matching(folder / MEDIA, "*") for file in matching(name, "*"))
    return [file for file in files if re.fullmatch(r"[0-9]+\.(png|txt)", file.name)]


def newest_media(folder: Path) -> list[Path]:
    """Returns the file of the last step for each name of an image or a text of a run."""
    files = [
        file for file in _media_files(folder) if not (file.is_symlink() or file.parent.is_symlink())
    ]
    files.sort(key=lambda file: int(file.stem))
    return sorted({file.parent: file for file in files}.values())


class TensorBoard(LogFile):
    """Writes every number of a record as TensorBoard events.

    The writer of tensorboardX does not serve: its thread dies on a full disk, and its queue blocks.
    """

    def __init__(self, folder: Path, step: int):
        # tensorboardX would import PyTorch for a type annotation, which takes 2 s, and the
        # clients of buckets, which take 1 s. Only the program's own writers may need those.
        clients = {name: _ImportedAtUse(name) for name in ("boto3", "google.cloud.storage")}
        with _imported_as({"torch": None, **clients}):
            from tensorboardX import record_writer, summary
            from tensorboardX.proto import event_pb2

        self._summary = summary
        self._events = event_pb2
        self._crc = record_writer.masked_crc32c
        # A new file each time, because the last one may end with a part of an event.
        super().__init__(Path(folder, f"events.out.tfevents.{time.time():.6f}.{platform.node()}"))
        self._add(file_version="brain.Event:2")
        if step:  # removes what an earlier process logged after `step`: those steps run again
            self._add(step=step + 1, session_log={"status": "START"})

    def log(self, record: Record) -> None:
        scalars = [self._summary.scalar(n, value) for n, value in record.items() if n != "step"]
        self._add(step=int(record["step"]), summary={"value": [s.value[0] for s in scalars]})

    def show(self, step: int, name: str, medium: Medium) -> None:
        if isinstance(medium, str):
            self._add(step=step, summary=self._summary.text(name, medium))
            return
        with errors_as_warnings(f"TensorBoard lacks `{name}`"):  # it needs Pillow
            self._add(step=step, summary=self._summary.image(name, medium, dataformats="HWC"))

    def _add(self, **fields: object) -> None:
        """Appends an event as a TFRecord: its length and its bytes, each with a checksum."""
        event = self._events.Event(wall_time=time.time(), **fields).SerializeToString()
        parts = len(event).to_bytes(8, "little"), event
        self.append(b"".join(part + self._crc(part).to_bytes(4, "little") for part in parts))


class _ImportedAtUse(ModuleType):
    def __getattr__(self, name: str) -> object:
        if (module := importlib.import_module(self.__name__)) is self:
            raise AttributeError(name)
        return getattr(module, name)


@contextmanager
def _imported_as(modules: dict[str, ModuleType | None]) -> Iterator[None]:
    """Replaces those `modules` that are not imported yet. None lets an import fail."""
    absent = modules.keys() - sys.modules.keys()
    sys.modules.update({name: modules[name] for name in absent})  # type: ignore[misc]
    try:
        yield
    finally:
        for name in absent:
            del sys.modules[name]


class WeightsAndBiases:
    """Logs to a Weights & Biases run that has the name of the run folder. Of a run with private
    data, it sends only the budget."""

    def __init__(self, project: str, folder: Path, config: Json):
        self._connect = partial(self._start, project, folder, config)
        self._connect()

    def _start(self, project: str, folder: Path, config: Json) -> None:
        try:
            import wandb
        except ImportError:
            raise UserError(
                f"--run.wandb-project {project} needs the wandb package: "
                f"run `{install_command('wandb')}`, or leave the option out"
            ) from None
        self._is_private = has_private_data(folder)
        # The client would also send the printed losses, the command and the changes of the code.
        silent = {"console": "off", "x_disable_meta": True, "disable_git": True, "save_code": False}
        self._run = wandb.init(
            project=project,
            name=folder.name,
            id=wandb_id(folder),
            dir=str(folder),
            config=public_settings(config) if self._is_private else config,
            settings=silent if self._is_private else None,
            resume="allow",
        )
        # Its own steps must rise, so it would drop those that a resume repeats.
        self._run.define_metric("*", step_metric="step")

    def keep_private(self) -> None:
        """Connects again after the folder was closed, because a client's settings are fixed."""
        if not self._is_private:
            self.close()
            self._connect()

    def log(self, record: Record) -> None:
        self._run.log(public_part(record) if self._is_private else dict(record))

    def show(self, step: int, name: str, medium: Medium) -> None:
        import wandb

        if self._is_private:
            return
        if isinstance(medium, str):
            self._run.log({name: wandb.Html(f"<pre>{html.escape(medium)}</pre>"), "step": step})
        else:
            self._run.log({name: wandb.Image(medium), "step": step})

    def close(self) -> None:
        self._run.finish()


def read(path: Path) -> list[Record]:
    """Returns the records of a `metrics.jsonl`. Raises UserError as `read_lines` does."""
    return read_lines(path, _record)


LARGE_BYTES = 2**15
"""Size from which Arrow parses a `metrics.jsonl`, which is several times faster than Python."""

PIECE_BYTES = 2**23
"""Size of the pieces in which a large file is read, so that its text is never all in memory."""


def read_columns(path: Path) -> dict[str, np.ndarray]:
    """Returns an array for each metric in a `metrics.jsonl`, with NaN where a record lacks it.

    The result and the errors are those of `read`, which reads every file that is at all unusual.
    It also serves an installation without Arrow.
    """
    with contextlib.suppress(OSError, ValueError, NotImplementedError, ImportError):
        if path.stat().st_size >= LARGE_BYTES:
            pieces: list[dict[str, np.ndarray]] = []
            with open(path, "rb") as file:
                while content := file.read(PIECE_BYTES) + file.readline():
                    pieces += _regular_columns(content)
            names = dict.fromkeys(name for piece in pieces for name in piece)
            gaps = [(piece, np.broadcast_to(np.nan, len(piece["step"]))) for piece in pieces]
            if pieces:
                return {n: np.concatenate([p.pop(n, gap) for p, gap in gaps]) for n in names}
    return Curves(read(path)).arrays()


def _regular_columns(content: bytes) -> list[dict[str, np.ndarray]]:
    """Returns the columns of each batch of lines. Raises ValueError unless each line is one object
    of numbers, and has a whole `step`."""
    import pyarrow.json

    end = content.rfind(b"\n") + 1
    if (rest := content[end:]) and (not rest.startswith(b"{") or b"}" in rest):
        raise ValueError("the last line is not one that is still being written")
    if not end:
        return []
    text = np.frombuffer(content, np.uint8, end)
    options = pyarrow.json.ReadOptions(end > 2**20)
    table = pyarrow.json.read_json(pyarrow.BufferReader(text.data), options)
    kinds = {field.name: str(field.type) for field in table.schema}
    closings = text[np.flatnonzero(text == ord("\n")) - 1]
    if (
        table.num_rows != len(closings)
        or (closings != ord("}")).any()
        or not {*kinds.values()} <= {"int64", "double"}
        or kinds.get("step") != "int64"
        or table["step"].null_count
    ):
        raise ValueError("the lines are not regular")

    def numbers(name: str, column: "pyarrow.Array") -> np.ndarray:  # `to_numpy` would import pandas
        mask, values = column.buffers()
        start = column.offset
        found = np.frombuffer(values, kinds[name], len(column), 8 * start)
        found = found.astype(int if name == "step" else float)
        if column.null_count:
            is_valid = np.unpackbits(np.frombuffer(mask, np.uint8), bitorder="little")
            found[is_valid[start : start + len(column)] == 0] = np.nan
        return found

    return [{name: numbers(name, batch[name]) for name in kinds} for batch in table.to_batches()]


def _record(line: Json) -> Record:
    if not {*map(type, _with_step(line).values())} <= {int, float}:
        line = {name: value for name, value in line.items() if value is not None}  # from pandas
        for name in (name for name in line if not isinstance(line[name], int | float)):
            raise ValueError(f"{name!r:.40} is no number")
    return line


def _with_step(line: Json) -> Json:
    if not isinstance(step := line.get("step"), int | float) or step % 1:
        raise ValueError("it has no whole number as `step`")
    line["step"] = int(step)
    return line


def remove_records_after(path: Path, step: int) -> list[Record]:
    """Removes the lines after `step`, because those steps run again. Returns the others."""
    lines = read_lines(path, _record if path == RunFolder(path.parent).metrics else _with_step)
    kept = [line for line in lines if line["step"] <= step]
    write_atomically(path, "".join(json.dumps(line) + "\n" for line in kept))
    return kept


NAME_LENGTH = 47
"""Characters of the folder's name in an id. With the run's identifier, it has at most 64."""


def wandb_id(path: Path) -> str:
    """Returns the id of the run in `path`: the folder's name, and the run's random identifier.

    A copy of the folder with another name has another id.
    """
    folder = RunFolder(path)
    if exists(path / "wandb.json") and folder.read("wandb")["id"] == path.name:
        return path.name
    name = re.sub(r"[^A-Za-z0-9_.-]+", "-", path.resolve().name)
    return f"{name[-NAME_LENGTH:]}-{folder.identity().partition('+')[0]}"


UNLOGGED = "unlogged.json"


@contextlib.contextmanager
def kept(record: Record, folder: RunFolder) -> Iterator[None]:
    """Keeps `record` in the run folder, until the context ends and the metrics have its step."""
    if is_first() and not folder.loss():
        with contextlib.suppress(OSError):  # the checkpoint explains errors of the disk
            write_atomically(folder.path / UNLOGGED, json.dumps(record))
    yield
    if is_first() and not folder.loss():
        # A resume sees whether the step is logged.
        with contextlib.suppress(OSError), open(folder.metrics, "rb") as file:
            file.seek(max(folder.metrics.stat().st_size - 2**20, 0))
            if re.search(rb'"step": %d\b.*\n' % record["step"], file.read()):
                (folder.path / UNLOGGED).unlink()


def unlogged_record(folder: Path, step: int) -> Record | None:
    """Returns the record of `step` if its evaluation was interrupted. All processes must call."""

    def find() -> Record | None:
        found = read_json(folder / UNLOGGED, fix="delete it, and this step is not logged")
        if found.get("step") != step:
            return None
        return None if any(r["step"] == step for r in read(RunFolder(folder).metrics)) else found

    return on_process_0(find)


MAX_POINTS = 600
"""Number of points to which a page thins a long curve, about."""


class Curves:
    """Collects all records of a run, as a column of numbers for each metric."""

    def __init__(self, records: Iterable[Record] = ()):
        self._count = 0
        self._columns: dict[str, array[float]] = {}
        self.last: Record = {}
        """The newest record."""
        for record in records:
            self.add(record)

    def add(self, record: Record) -> None:
        """Adds the record of a later step."""
        self.last = record
        for name in record:
            if name not in self._columns:
                self._columns[name] = array("d", [math.nan]) * self._count
        for name, column in self._columns.items():
            column.append(record.get(name, math.nan))
        self._count += 1

    def arrays(self) -> dict[str, np.ndarray]:
        """Returns what `read_columns` returns for these records."""
        columns = {name: np.array(column) for name, column in self._columns.items()}
        return columns | {"step": columns.get("step", np.zeros(0)).astype(np.int64)}


def page_columns(
    columns: dict[str, np.ndarray], limit: int | None = MAX_POINTS
) -> dict[str, list[float | None]]:
    """Returns metrics as lists, with None for a value that is missing or not finite.

    With a `limit`, values have 5 digits, and more than twice as many records are thinned.
    """
    if limit is None:
        none = np.array(None)
        return {name: np.where(np.isfinite(c), c, none).tolist() for name, c in columns.items()}
    if (count := max(map(len, columns.values()), default=0)) > 2 * limit:
        # Each stretch has two extremes. People look for spikes in the losses first.
        losses = "loss", "loss_max"
        parts = [
            outline(column, limit // 2, limit // (4 if name.endswith(losses) else 20))
            for name, column in columns.items()
        ]
        rows = sorted({0, count - 1}.union(*parts))
        columns = {name: column[rows] for name, column in columns.items()}
    return {name: [*map(_rounded, c.astype(float).tolist())] for name, c in columns.items()}


def outline(values: np.ndarray, points: int, stretches: int) -> list[int]:
    """Returns the rows of evenly spaced `points`, and of the extremes in each of `stretches`."""
    rows = np.flatnonzero(np.isfinite(values))
    if len(rows) <= max(points, stretches):
        return rows.tolist()
    chosen = rows[np.linspace(0, len(rows) - 1, points, dtype=int)].tolist()
    for part in np.array_split(rows, max(stretches, 1)):
        chosen += [part[values[part].argmin()], part[values[part].argmax()]]
    return chosen


def _rounded(value: float) -> float | int | None:
    if not math.isfinite(value):
        return None
    return int(value) if value.is_integer() and abs(value) < 2**53 else float(f"{value:.5g}")
