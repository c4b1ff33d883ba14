"""A federation of four hospitals with a small table each, and its simulation."""

from pathlib import Path

import numpy as np
import pytest

NAMES = ("east", "north", "south", "west")
SIZES = (40, 23, 61, 30)
COLUMNS = ("age", "pressure", "weight")

CONFIG = """
from research.algorithms import FedAvg
from research.data import Natural
from research.experiment import *

experiment = Experiment(
    model=MLPConfig(widths=(8,)),
    data=CSVConfig(
        path={path!r}, target="ill", classes=("no", "yes"), inputs={columns!r},
        client="hospital", scaling="client", batch=8,
    ),
    algorithm=FedAvg(partition=Natural(), clients_per_round=3),
    optimizer=SGD(learning_rate=0.1, schedule="constant", clip=None),
    run=RunConfig(
        steps=60, log_every=1, checkpoint_every=10, evaluate_every=20, tensorboard=False
    ),
)
"""


class Tables:
    """The table of each hospital, and one with all rows."""

    def __init__(self, folder: Path):
        random = np.random.default_rng(0)
        self.files = [folder / f"{name}.csv" for name in NAMES]
        self.together = folder / "all.csv"
        rows = []
        for site, (name, size) in enumerate(zip(NAMES, SIZES, strict=True)):
            values = random.normal(site, 1 + site, (size, len(COLUMNS)))
            ill = values.sum(axis=1) + random.normal(size=size) > 3 * site
            own = [
                ",".join([*(f"{v:.6f}" for v in row), "yes" if label else "no"])
                for row, label in zip(values, ill, strict=True)
            ]
            self.files[site].write_text("\n".join([",".join([*COLUMNS, "ill"]), *own]))
            rows += [f"{row},{name}" for row in own]
        self.together.write_text("\n".join([",".join([*COLUMNS, "ill", "hospital"]), *rows]))

        self.config = folder / "hospitals.py"
        """The experiment that simulates the four hospitals."""
        self.config.write_text(CONFIG.format(path=str(self.together), columns=COLUMNS))


@pytest.fixture(scope="session")
def tables(tmp_path_factory: pytest.TempPathFactory) -> Tables:
    return Tables(tmp_path_factory.mktemp("hospitals"))
