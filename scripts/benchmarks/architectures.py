"""Gives stages and remat to 18 public models of many architectures, and writes their page.

    python scripts/benchmarks/architectures.py [--measures stages right] [--models held-out ...]

`plain`, `stages` and `remat` trace a model at a realistic size. `right` compares a very small one
with plain JAX. `compiled` and `by_hand` compile remat for an absent H100, for four models.
The benchmark needs the extra `gpu-compiler`, and `git` for GraphCast.

The collections are installed into build/public_models/. All weights are random. Each result is
stored at once, so `--resume` continues a benchmark that was interrupted.
"""

import argparse
import time

from harness import REPOSITORY, results
from harness.architectures import page
from harness.architectures.measures import MEASURES
from harness.architectures.models import BY_HAND, DEVELOPMENT, HELD_OUT, MODELS
from public_models import load, measure_all, store

from research.cost.topology import devices_of
from research.errors import UserError

RESULT = results.RESULTS / "architectures.json"
PAGE = REPOSITORY / "docs" / "public_architectures.md"
GROUPS = {"development": DEVELOPMENT, "held-out": HELD_OUT}
QUICK = ["pdequinox/fno"]


def run(options: argparse.Namespace) -> None:
    """Measures what the `options` select, and prints each result and the totals."""
    path = options.output or (None if options.quick else RESULT)
    stored = load(path)["models"] if path else {}
    words = options.models or (QUICK if options.quick else MODELS)
    tasks = []
    for model in dict.fromkeys(model for word in words for model in GROUPS.get(word, [word])):
        for measure in options.measures:
            applies = model in BY_HAND or measure not in ("compiled", "by_hand")
            if applies and not (options.resume and measure in stored.get(model, {})):
                tasks.append((measure, model))
    if any(measure not in ("plain", "right") for measure, _ in tasks):
        devices_of("h100:1")  # without the compiler, every model would be stored as a failure

    provenance = results.provenance()
    start = time.monotonic()
    for measure, model, result in measure_all(tasks, MEASURES):
        seconds = time.monotonic() - start
        print(f"{seconds:4.0f} s  {model:24} {measure:8} {results.rounded(result)}", flush=True)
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
        "--measures",
        nargs="*",
        choices=MEASURES,
        default=list(MEASURES),
        help="default: all; none: only write the page",
    )
    parser.add_argument(
        "--models",
        nargs="+",
        choices=[*GROUPS, *MODELS],
        metavar="MODEL",
        help="models, `development` or `held-out` (default: all)",
    )
    parser.add_argument("--resume", action="store_true", help="keep the results that are stored")
    try:
        run(parser.parse_args())
    except UserError as error:
        parser.exit(2, f"error: {error}\n")


if __name__ == "__main__":
    main()
