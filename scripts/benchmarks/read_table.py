"""Measures the time and memory to read a CSV file of 21 columns, compared with pandas.

    python scripts/benchmarks/read_table.py [--rows 100000 1000000] [--rounds 3]

The file has 20 columns of numbers with six decimals, and a class. `pandas.read_csv` and
`read_table` parse it, `read_chunks` parses it in parts, and `CSVConfig.load` also splits and
encodes it. Each runs in a new process on one CPU. The time leaves out imports, and the memory
includes them.
"""

import json
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
from harness import results, workers

SIDES = ("pandas", "read_table", "read_chunks", "load")


def write_table(path: Path, rows: int) -> None:
    """Writes the file, in parts so that this process stays small."""
    import pyarrow
    import pyarrow.csv

    random = np.random.default_rng(0)
    with path.open("wb") as file:
        for start in range(0, rows, 20_000):
            numbers = random.normal(size=(20, min(20_000, rows - start))).round(6)
            columns = {f"x{i}": values for i, values in enumerate(numbers)}
            table = pyarrow.table(columns | {"y": np.where(numbers[0] > 0, "yes", "no")})
            options = pyarrow.csv.WriteOptions(include_header=not start, quoting_style="none")
            pyarrow.csv.write_csv(table, file, options)


def measure(side: str, path: str) -> dict[str, Any]:
    """Reads the file once. Returns the CPU time, the peak memory, and the sum of a column."""
    workers.confine(workers.choose_cpus(1))
    import pandas  # pyarrow imports it too, if it is installed

    if side != "pandas":
        from research.data.tables import columns, csv_file, parquet_file, workbook  # noqa: F401
        from research.data.tables.read import read_chunks, read_table
    if side == "load":
        import research.models.specification  # noqa: F401
        from research.data import CSVConfig
    start, total = time.process_time(), None
    if side == "pandas":
        total = pandas.read_csv(path)["x19"].sum()
    elif side == "read_table":
        total = read_table(path).columns["x19"].values.sum()
    elif side == "read_chunks":
        total = sum(chunk.columns["x19"].values.sum() for chunk in read_chunks(path))
    else:
        CSVConfig(path=path, target="y").load()
    seconds = time.process_time() - start
    unit = 1 if sys.platform == "darwin" else 1024
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit
    return {"seconds": seconds, "megabytes": peak / 1e6, "sum": total}


def main() -> None:
    """Measures, prints a table and writes the result."""
    parser = results.parser(__doc__)
    parser.add_argument("--rows", type=int, nargs="+", default=[100_000, 1_000_000])
    parser.add_argument("--rounds", type=int, default=3, help="processes of each side (3)")
    parser.add_argument("--measure", nargs=2, metavar=("SIDE", "FILE"), help="runs one side")
    options = parser.parse_args()
    if options.measure:
        print(json.dumps(measure(*options.measure)))
        return
    if options.quick:
        options.rows, options.rounds = [20_000], 1
    provenance, sizes, lines = results.provenance(threads=1), [], []
    for rows in options.rows:
        runs: dict[str, list[dict[str, Any]]] = {side: [] for side in SIDES}
        with tempfile.TemporaryDirectory() as folder:
            write_table(path := Path(folder, "table.csv"), rows)
            for side in SIDES * options.rounds:
                command = [sys.executable, __file__, "--measure", side, str(path)]
                runs[side].append(json.loads(subprocess.check_output(command)))
        sums = [runs[side][0]["sum"] for side in SIDES[:3]]
        np.testing.assert_allclose(sums, sums[0], atol=1e-6)  # the order of the sum differs
        sides = {}
        for side, measured in runs.items():
            pairs = zip(measured, runs["pandas"], strict=True)
            seconds = statistics.median(run["seconds"] for run in measured)
            ratio = statistics.median(run["seconds"] / peer["seconds"] for run, peer in pairs)
            megabytes = max(run["megabytes"] for run in measured)
            sides[side] = {"cpu_seconds": seconds, "ratio": ratio, "megabytes": megabytes}
            lines.append([side, f"{rows:,}", f"{seconds:.2f}", f"{ratio:.2f}", f"{megabytes:.0f}"])
        sizes.append({"rows": rows, "sides": sides})
    results.table(["", "rows", "CPU seconds", "ratio to pandas", "peak MB"], lines)
    result = {"benchmark": "read_table", "provenance": provenance, "sizes": sizes}
    results.write("read_table", result, options)


if __name__ == "__main__":
    main()
