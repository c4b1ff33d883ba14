"""Runs `research.shard` on 72 models that others wrote, and writes docs/public_models.md.

    python scripts/benchmarks/public_models.py [--measures kernels right] [--models tunix ...]

`kernels` traces a step for an absent H100, and `cost` compiles it. Both need the extra
`gpu-compiler`. `right` compares a tiny model on fsdp × tensor × stage with plain JAX. `cpu` times a
long sequence beside plain JAX, by default for three models. The held-out third also gets `fsdp`,
its cost on 64 H100s, and `right-with-kernels`, a comparison at sizes at which a CPU has kernels.

The collections are installed into build/public_models/. All weights are random. Each result is
stored at once, so `--resume` continues a benchmark that was interrupted.
"""

import argparse
import fcntl
import json
import multiprocessing
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from pathlib import Path

from harness import REPOSITORY, results
from harness.public import installation, page
from harness.public.measures import MEASURES
from harness.public.models import COLLECTIONS, DEVELOPMENT, HELD_OUT, MODELS

import research
from research import Tree
from research.cost.topology import devices_of
from research.errors import UserError

RESULT = results.RESULTS / "public_models.json"
PAGE = REPOSITORY / "docs" / "public_models.md"
ON_CPU = ["transformers/llama", "keras_hub/gemma", "tunix/llama3"]
QUICK = ["transformers/gpt2", "tunix/llama3"]

Measure = Callable[[str], dict[str, Tree]]


def select(words: list[str]) -> list[str]:
    """Returns the models that these `words` name, each of which is a model or a group."""
    groups = {"development": DEVELOPMENT, "held-out": HELD_OUT}
    groups |= {name: [m for m in MODELS if m.startswith(f"{name}/")] for name in COLLECTIONS}
    for word in words:
        if word not in groups and word not in MODELS:
            raise UserError(
                f"--models {word} is unknown: use one of {', '.join(groups)}, "
                f"or a model such as {QUICK[0]}"
            )
    return list(dict.fromkeys(model for word in words for model in groups.get(word, [word])))


def start_worker(collections: set[str]) -> None:
    """Prepares a process for the models of these `collections`."""
    for collection in collections:  # before one of them imports our version of another's package
        installation.activate(collection)
    research.create_virtual_devices(8)
    warnings.simplefilter("ignore")  # the collections warn of their own deprecations


def measure_one(measure: Measure, model: str) -> dict[str, Tree]:
    """Returns the result of a `measure`. An error is a result too, and counts as a miss."""
    try:
        return measure(model)
    except Exception as error:
        first_line = str(error).strip().partition("\n")[0]
        return {"error": f"{type(error).__name__}: {first_line[:300]}"}


def measure_all(
    tasks: list[tuple[str, str]], measures: dict[str, Measure] = MEASURES
) -> Iterator[tuple[str, str, dict[str, Tree]]]:
    """Yields each measure and model with its result. A worker runs them, since XLA may abort."""
    collections = {model.partition("/")[0] for _, model in tasks}
    for collection in collections:
        installation.install(collection)
    remaining = list(tasks)
    while remaining:
        context = multiprocessing.get_context("spawn")
        with ProcessPoolExecutor(1, context, start_worker, (collections,)) as worker:
            try:
                while remaining:
                    measure, model = remaining.pop(0)
                    yield (
                        measure,
                        model,
                        worker.submit(measure_one, measures[measure], model).result(),
                    )
            except BrokenProcessPool:
                yield measure, model, {"error": "the process ended"}


def load(path: Path) -> dict[str, Tree]:
    """Returns the results in a file: for each model and measure, a dictionary."""
    if not path.exists():
        return {"models": {}}
    try:
        stored = json.loads(path.read_text(encoding="utf-8"))
    except ValueError:
        stored = None
    if not (isinstance(stored, dict) and isinstance(stored.get("models"), dict)):
        raise UserError(f"{path} has no results of this benchmark: choose another --output")
    return stored


def store(path: Path, measure: str, model: str, result: Tree, provenance: Tree) -> None:
    """Adds a `result` to a file, which other commands may be filling at the same time."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with open(__file__) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        models = load(path)["models"]
        result = results.rounded(result) | {"commit": provenance["commit"]}
        models.setdefault(model, {})[measure] = result
        stored = {"provenance": provenance, "models": dict(sorted(models.items()))}
        partial = path.with_suffix(".partial")
        partial.write_text(json.dumps(stored, indent=1) + "\n", encoding="utf-8")
        partial.replace(path)
        if path == RESULT:
            PAGE.write_text(page.page_of(stored), encoding="utf-8")


def run(options: argparse.Namespace) -> None:
    """Measures what the `options` select, and prints each result and the totals."""
    path = options.output or (None if options.quick else RESULT)
    stored = load(path)["models"] if path else {}
    measures = options.measures
    if measures is None:
        measures = ["kernels"] if options.quick else list(MEASURES)
    tasks = []
    for measure in measures:
        usual = ON_CPU if measure == "cpu" else HELD_OUT if measure in page.OF_A_THIRD else MODELS
        models = select(options.models or (QUICK if options.quick else usual))
        if options.resume:
            models = [model for model in models if measure not in stored.get(model, {})]
        tasks += [(measure, model) for model in models]
    if any(measure in ("kernels", "cost", "fsdp") for measure, _ in tasks):
        devices_of("h100:1")  # without the compiler, every model would be stored as a failure

    provenance = results.provenance()
    start = time.monotonic()
    for measure, model, result in measure_all(tasks):
        print(
            f"{time.monotonic() - start:4.0f} s  {model:24} {page.cells_as_text(measure, result)}"
        )
        if options.notes:
            for note in result.get("notes", result.get("warnings", [])):
                print(f"{'':10}{note}")
        sys.stdout.flush()
        stored.setdefault(model, {})[measure] = result
        if path:
            store(path, measure, model, result, provenance)
    if path == RESULT and path.exists():
        PAGE.write_text(page.page_of(load(path)), encoding="utf-8")
    header, *rows = page.totals(stored)
    results.table(header, rows)


def main() -> None:
    """Runs the benchmark from the command line."""
    parser = results.parser(__doc__)
    parser.add_argument(
        "--measures", nargs="*", choices=MEASURES, help="default: all; none: only write the page"
    )
    parser.add_argument(
        "--models",
        nargs="+",
        help="models, collections, `development` or `held-out` (default: all)",
    )
    parser.add_argument("--resume", action="store_true", help="keep the results that are stored")
    parser.add_argument("--notes", action="store_true", help="print the notes and warnings too")
    try:
        run(parser.parse_args())
    except UserError as error:
        parser.exit(2, f"error: {error}\n")


if __name__ == "__main__":
    main()
