"""The AUROC that private estimates of the scales cost, against scales that are public.

    python scripts/benchmarks/private_schema.py UCI_Credit_Card.csv

Both sides train by DP-SGD at ε = 3 on the same split. One estimates scales and classes from its
budget. The other gets the exact ones for free.

On an AMD EPYC, with 3 seeds, an MLP reaches an AUROC of 0.733 with the private estimates, and 0.731
with the exact scales.
"""

import contextlib
import io
import os
import tempfile
from dataclasses import replace
from pathlib import Path

import numpy as np
from harness import results

import research
from research import Adam, CSVConfig, Experiment, MLPConfig, RunConfig
from research.algorithms import DPSGD
from research.data.schema import Schema
from research.privacy.accounting import PUBLIC_SEED


def auroc(data: CSVConfig, seed: int) -> float:
    """Returns the AUROC of one private run on its test split."""
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
        experiment = Experiment(
            model=MLPConfig(widths=(32,)),
            data=data,
            algorithm=DPSGD(epsilon=3.0, seed=seed, microbatch=1024),
            optimizer=Adam(learning_rate=0.02),
            run=RunConfig(steps=200, seed=seed, directory=f"{folder}/run", tensorboard=False),
        )
        result = research.evaluate(research.train(experiment, accept="simulated-privacy"))
    violations = result["guarantee"]["violations"]  # the seed makes the result repeatable
    assert violations == [PUBLIC_SEED], f"the run says that its ε does not hold: {violations}"
    return result["auroc"]


def main() -> None:
    """Prints the AUROC of both sides, and writes the result."""
    parser = results.parser(__doc__)
    usual = Path(os.environ.get("RESEARCH_DATA", "."), "credit-default", "UCI_Credit_Card.csv")
    parser.add_argument("table", nargs="?", default=str(usual), help="the table of credit defaults")
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    if not Path(options.table).exists():
        print(f"skipped: {options.table} is not there")
        return
    seeds, provenance, found = (
        range(1 if options.quick else options.seeds),
        results.provenance(),
        {},
    )
    data = CSVConfig(options.table, "Y", ignore=("ID",), batch=1024)
    exact = data.load().schema
    assert exact is not None
    public = Schema.from_text(exact.to_text().replace('"inferred"', '"stated"'), "public")
    for name, config in (
        ("public", replace(data, schema_text=public.to_text())),
        ("private", data),
    ):
        scores = [auroc(config, seed) for seed in seeds]
        print(
            f"{name} scales: AUROC {np.mean(scores):.4f} ({min(scores):.4f} to {max(scores):.4f})"
        )
        found[name] = {"mean": float(np.mean(scores)), "seeds": list(map(float, scores))}
    result = {"benchmark": "private_schema", "provenance": provenance, "auroc": found}
    results.write("private_schema", result, options)


if __name__ == "__main__":
    main()
