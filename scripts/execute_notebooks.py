"""Executes notebooks from top to bottom, and reports the cells that fail.

    python scripts/execute_notebooks.py [--output FOLDER] [--timeout SECONDS] [--jobs N] NOTEBOOK...

Each notebook runs in an empty folder beside `configs`, with this Python interpreter. A copy with
the outputs is written to FOLDER, also after a failure; `--output notebooks` renews the committed
ones. N notebooks run at the same time. The exit status is 1 if a notebook failed.
"""

import argparse
import base64
import io
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import nbformat
from nbclient import NotebookClient
from nbclient.exceptions import CellExecutionError, CellTimeoutError, DeadKernelError
from PIL import Image


def execute(path: Path, output: Path, timeout: int) -> str | None:
    """Executes one notebook, with `timeout` seconds for each cell. Returns the error, or None."""
    notebook = nbformat.read(path, as_version=4)
    scratch = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
    Path(scratch.name, "configs").symlink_to(Path(__file__).resolve().parent.parent / "configs")
    (folder := Path(scratch.name, "notebooks")).mkdir()
    client = NotebookClient(
        notebook,
        timeout=timeout,
        kernel_name="python3",
        resources={"metadata": {"path": str(folder)}},
        record_timing=False,
        coalesce_streams=True,
    )
    try:
        client.execute()
    except (CellExecutionError, CellTimeoutError, DeadKernelError) as error:
        return str(error)
    finally:
        scratch.cleanup()
        notebook.metadata.get("language_info", {}).pop("version", None)
        tidy_outputs(notebook, folder)
        output.mkdir(parents=True, exist_ok=True)
        nbformat.write(notebook, output / path.name)
    return None


def tidy_outputs(notebook: nbformat.NotebookNode, folder: Path) -> None:
    """Makes pictures small, and printed paths relative to the `folder` in which the cells ran."""
    for output in (output for cell in notebook.cells for output in cell.get("outputs", ())):
        if "text" in output:
            output["text"] = output["text"].replace(f"{folder}/", "")
        data = output.get("data", {})
        for kind in data.keys() & {"image/png", "image/jpeg"}:
            picture = Image.open(io.BytesIO(base64.b64decode(data[kind]))).convert("RGB")
            if kind == "image/png":  # 256 colors are enough for a figure
                picture = picture.quantize(dither=Image.Dither.NONE)
            file = io.BytesIO()
            picture.save(file, kind.removeprefix("image/"), optimize=True, quality=55)
            data[kind] = base64.b64encode(file.getvalue()).decode()


def main() -> int:
    """Executes the notebooks on the command line, and returns the exit status."""
    parser = argparse.ArgumentParser(description="Execute notebooks, and report failing cells.")
    parser.add_argument("notebooks", nargs="*", type=Path)
    parser.add_argument("--output", type=Path, default=Path("build/notebooks"))
    parser.add_argument("--timeout", type=int, default=900, help="seconds for each cell")
    parser.add_argument("--jobs", type=int, default=1, help="notebooks at the same time")
    arguments = parser.parse_args()
    if not arguments.notebooks:
        print("no notebooks")

    def succeeds(path: Path) -> bool:
        start = time.perf_counter()
        error = execute(path, arguments.output, arguments.timeout)
        seconds = time.perf_counter() - start
        print(f"{path}: {'failed' if error else 'executed'} in {seconds:.1f} s", flush=True)
        if error:
            print(error, file=sys.stderr)
        return error is None

    with ThreadPoolExecutor(arguments.jobs) as pool:
        return 0 if all([*pool.map(succeeds, arguments.notebooks)]) else 1


if __name__ == "__main__":
    sys.exit(main())
