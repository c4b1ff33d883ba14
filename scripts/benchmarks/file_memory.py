"""Measures the peak memory of `research predict` for long files, and for one line of 11 MB.

    python scripts/benchmarks/file_memory.py [--cases csv npy] [--rows 1000000]

For each format, a new process predicts for a file, and then for one with five times its records.
Tables and arrays have 10 numbers in a row, and images 32 × 32 pixels. Workbooks have a twentieth of
the rows, and folders of images a fortieth. The long line has words, or Chinese without spaces.

With `--rows 2000000`, an AMD EPYC has these peaks:

    predict for 2,000,000 rows           650 MB or less, and at most 23 MB more than for 400,000
    predict for a workbook               170 bytes more for each cell
    research tokenize, a line of 11 MB   530 MB, or 720 MB if the line has no spaces
    --data.source with that line         520 MB, or 1.4 GB without spaces, where it cannot cut
"""

import contextlib
import io
import json
import os
import resource
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
from harness import results

TABLES = ("csv", "csv.gz", "jsonl", "json", "parquet", "feather", "xlsx")
LINES = tuple(f"{use}-{text}" for use in ("tokenize", "text") for text in ("words", "chinese"))
CASES = (*TABLES, "npy", "npz", "images", *LINES, "csv-words")
LINE_BYTES = 11 * 10**6


def peak() -> float:
    """Returns the peak memory of this process so far, in MB."""
    unit = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit / 1e6


def write_records(path: Path, case: str, rows: int) -> None:
    """Writes random records in the format `case`."""
    import pandas
    import pyarrow
    import pyarrow.csv
    from PIL import Image

    random = np.random.default_rng(0)
    numbers = random.normal(size=(rows, 10)).round(4)
    frame = pandas.DataFrame(numbers).add_prefix("x").assign(y=numbers[:, 0] > 0)
    if case == "images":
        for label in "ab":
            (path / label).mkdir(parents=True)
            first = path / label / "0.png"
            Image.fromarray(random.integers(256, size=(32, 32, 3), dtype=np.uint8)).save(first)
            for number in range(1, rows // 80):
                os.link(first, first.with_stem(str(number)))
    elif case.startswith("csv"):
        with pyarrow.output_stream(path) as file:
            pyarrow.csv.write_csv(pyarrow.table(frame), file)
    elif case.startswith("json"):
        frame.to_json(path, orient="records", lines=case == "jsonl")
    elif case.startswith("np"):
        np.save(path, numbers) if case == "npy" else np.savez(path, inputs=numbers)
    elif case == "xlsx":
        frame[: rows // 20].to_excel(path, index=False)
    else:
        getattr(frame, f"to_{case}")(path)


def write_line(path: Path, case: str) -> None:
    """Writes a file with one long line."""
    random = np.random.default_rng(0)
    if case.endswith("chinese"):
        line = "".join(map(chr, random.integers(0x4E00, 0x5600, LINE_BYTES // 3).tolist()))
    else:
        letters = np.frombuffer(b"etaoinshr  ", np.uint8)
        line = random.choice(letters, LINE_BYTES).tobytes().decode()
    path.write_text(f"x,y,text\n1,a,{line}\n2,b,c\n" if case == "csv-words" else line, "utf-8")


def prepare(folder: Path, cases: list[str], rows: int) -> None:
    """Writes all files, and trains a run for tables, one for arrays and one for images."""
    import research

    for case in cases:
        if "-" in case:
            write_line(folder / f"{case}.txt", case)
        else:
            write_records(folder / f"short.{case}", case, rows // 5)
            write_records(folder / f"long.{case}", case, rows)
    write_records(folder / "train.csv", "csv", 200)
    write_records(folder / "train", "images", 2000)
    data: dict[str, Any] = {
        "table": research.CSVConfig(path=str(folder / "train.csv"), target="y"),
        "arrays": research.ArraysConfig(train=(np.eye(100, 10), np.arange(100) % 2), batch=8),
        "images": research.ImageFolderConfig(path=str(folder / "train"), batch=8),
    }
    for kind in {run_of(case) for case in cases if "-" not in case}:
        run = research.RunConfig(steps=1, directory=str(folder / kind), tensorboard=False)
        research.train(research.Experiment(model=research.LinearConfig(), data=data[kind], run=run))


def run_of(case: str) -> str:
    """Returns the name of the run that reads a format."""
    return "table" if case in TABLES else "images" if case == "images" else "arrays"


def measure(folder: Path, case: str) -> list[float]:
    """Returns the peak memory after the short and the long file, or before and after the line."""
    if "-" not in case:
        from research.tools.cli.main import main as research

        peaks = []
        for length in ("short", "long"):
            run, file = str(folder / run_of(case)), str(folder / f"{length}.{case}")
            assert research(["predict", run, file, "--to", os.devnull]) == 0
            peaks.append(peak())
        return peaks
    from research.data.corpus.tokenize import tokenize_files
    from research.data.readers.read import read_table
    from research.data.tokenizers.tokenizer import SubwordTokenizer

    file = folder / f"{case}.txt"
    with file.open(encoding="utf-8") as opened:
        tokenizer = SubwordTokenizer.of_text(opened.read(20_000), 1000)
    read_table({"x": [1]})  # for its imports
    before = peak()
    if case.startswith("tokenize"):
        tokenize_files([str(file)], folder / case, tokenizer, workers=1)
    elif case.startswith("text"):  # as --data text does
        tokenizer.encode(file.read_text("utf-8"))
    else:
        read_table(file, choose=lambda names: names[:2])
    return [before, peak()]


def main() -> None:
    """Measures, prints a table and writes the result."""
    parser = results.parser(__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--rows", type=int, default=1_000_000, help="of a long file (1000000)")
    parser.add_argument("--step", nargs=2, metavar=("NAME", "FOLDER"), help="runs one process")
    options = parser.parse_args()
    if options.step:
        name, folder = options.step[0], Path(options.step[1])
        with contextlib.redirect_stdout(io.StringIO()):
            is_first = name == "prepare"
            found = (
                prepare(folder, options.cases, options.rows) if is_first else measure(folder, name)
            )
        print(json.dumps(found))
        return
    if options.quick:
        options.cases, options.rows = ["csv"], 1000
    provenance, peaks = results.provenance(), {}
    with tempfile.TemporaryDirectory() as temporary:
        command = [sys.executable, __file__, "--rows", str(options.rows), "--cases", *options.cases]
        for name in ("prepare", *options.cases):
            output = subprocess.check_output([*command, "--step", name, temporary])
            peaks[name] = json.loads(output)
            print(name, peaks[name] or "", file=sys.stderr, flush=True)
    del peaks["prepare"]
    lines = [[case, *(f"{size:.0f}" for size in sizes)] for case, sizes in peaks.items()]
    results.table(["", "peak MB: short file, or before", "long file, or after"], lines)
    result = {"benchmark": "file_memory", "provenance": provenance, "rows": options.rows}
    results.write("file_memory", result | {"megabytes": peaks}, options)


if __name__ == "__main__":
    main()
