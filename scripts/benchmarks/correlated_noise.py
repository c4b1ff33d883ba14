"""Compares DP-FTRL and DP-SGD at equal ε: the noise in sums over steps, by number of bands.

    python scripts/benchmarks/correlated_noise.py [--epsilon 3]

60,000 examples in batches of 256, with the least noise that keeps ε at δ = 1e-5 for one example
added or removed. A model depends on the sum of all steps so far. The error is the standard
deviation of the noise in this sum, as the root mean square over steps, in units of the clipping
norm. It is computed by formulas: nothing is trained or timed.

At ε = 3, the errors are:

    passes over the data    dp-sgd    dp-ftrl, 16 bands    dp-ftrl, 234 bands
    1                       6.4       5.2                  3.7
    10                      23.7      47.4                 18.1
"""

import argparse
from typing import Any

from harness import results

from research.privacy import Budget, deviation_of_sums

EXAMPLES, BATCH, DELTA = 60_000, 256, 1e-5
PASS = round(EXAMPLES / BATCH)  # steps
BANDS = (1, 4, 16, 64, PASS)


def main() -> None:
    """Computes, prints a table and writes the result."""
    options = parse()
    budget = Budget(options.epsilon, DELTA, "example")
    passes = (1, 4) if options.quick else (1, 4, 10)
    columns: list[dict[str, Any]] = []
    for count in passes:
        steps = count * PASS

        def noise(in_turn: bool, steps: int = steps) -> float:
            plan = budget.plan(EXAMPLES, BATCH, steps, in_turn=in_turn)
            return plan.event.noise_multiplier

        sampled, in_turn = noise(in_turn=False), noise(in_turn=True)
        errors = {f"{bands} bands": in_turn * deviation_of_sums(steps, bands) for bands in BANDS}
        errors["DP-SGD"] = sampled * deviation_of_sums(steps, 1)
        columns.append({"passes": count, "noise": in_turn, "noise_drawn": sampled, "error": errors})
    rows = [
        [name, *(f"{column['error'][name]:.1f}" for column in columns)]
        for name in columns[0]["error"]
    ]
    results.table([f"ε = {options.epsilon:g}", *(f"{n} passes" for n in passes)], rows)
    result = {
        "benchmark": "correlated_noise",
        "provenance": results.provenance(),
        "epsilon": options.epsilon,
        "delta": DELTA,
        "examples": EXAMPLES,
        "batch": BATCH,
        "columns": columns,
    }
    results.write("correlated_noise", result, options)


def parse() -> argparse.Namespace:
    """Returns the options of the command line."""
    parser = results.parser(__doc__)
    parser.add_argument("--epsilon", type=float, default=3.0, help="privacy budget (3)")
    return parser.parse_args()


if __name__ == "__main__":
    main()
