"""Writes the data of four owners, for the examples in docs/federate.md.

    python -m research.tools.example_sites banks --to examples/banks

The hospitals are real. Banks and vehicles are made by dividing a public data set.
"""

import argparse
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image, ImageFilter

from research.data import ImagesConfig
from research.data.tables.published import CREDIT_COLUMNS, HOSPITALS, credit_table, hospital_files
from research.errors import UserError

BANKS = {"basic": 50_000, "classic": 140_000, "gold": 300_000, "platinum": np.inf}
"""Highest credit limit of each bank (Taiwan dollars)."""

CLASSES = {1: "car", 4: "deer", 7: "horse", 9: "truck"}
"""Things on a road, by their number in CIFAR-10."""
CAMERAS: dict[str, Callable[[Image.Image], Image.Image]] = {
    "day": lambda image: image,
    "fog": lambda image: image.filter(ImageFilter.GaussianBlur(1)).point(lambda x: 120 + x // 2),
    "night": lambda image: image.convert("L").point(lambda x: x * x // 512),
    "tilted": lambda image: image.rotate(20, Image.Resampling.BILINEAR),
}


def hospitals(folder: Path, limit: int | None) -> None:
    """Writes the published file of each hospital."""
    for name, content in zip(HOSPITALS, hospital_files(), strict=True):
        (folder / f"{name}.csv").write_bytes(b"".join(content.splitlines(keepends=True)[:limit]))


def banks(folder: Path, limit: int | None) -> None:
    """Divides card holders among banks by their credit limit. `all.csv` is for the simulation."""
    rows: dict[str, list[str]] = {name: [] for name in BANKS}
    for _, *values, default in credit_table().astype(int).astype(str).tolist():
        bank = next(name for name, highest in BANKS.items() if float(values[0]) <= highest)
        rows[bank].append(",".join([*values, "yes" if int(default) else "no"]))
    header = ",".join([*CREDIT_COLUMNS, "default"])
    for name in BANKS:
        (folder / f"{name}.csv").write_text("\n".join([header, *rows[name][:limit], ""]))
    together = [f"{row},{name}" for name in BANKS for row in rows[name][:limit]]
    (folder / "all.csv").write_text("\n".join([f"{header},bank", *together, ""]))


def vehicles(folder: Path, limit: int | None) -> None:
    """Divides images of CIFAR-10 among fleets, each of which sees them through its own camera."""
    images: Any = ImagesConfig("cifar10_5k").load().train
    chosen = np.flatnonzero(np.isin(images.targets[:4500], list(CLASSES)))
    for number, (name, camera) in enumerate(CAMERAS.items()):
        for index in chosen[number :: len(CAMERAS)][:limit]:
            path = folder / name / CLASSES[images.targets[index]] / f"{index}.png"
            path.parent.mkdir(parents=True, exist_ok=True)
            camera(Image.fromarray(images.inputs[index])).save(path)


EXAMPLES = {"hospitals": hospitals, "banks": banks, "vehicles": vehicles}


def main() -> None:
    """Writes the example that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("example", choices=EXAMPLES)
    parser.add_argument("--to", type=Path, required=True, metavar="FOLDER", help="a new folder")
    parser.add_argument("--limit", type=int, help="largest number of examples per owner (all)")
    options = parser.parse_args()
    try:
        options.to.mkdir(parents=True, exist_ok=True)
        if any(options.to.iterdir()):
            raise UserError(f"--to {options.to} is not empty: choose a new folder")
        EXAMPLES[options.example](options.to, options.limit)
    except (UserError, OSError) as error:
        parser.exit(2, f"error: {error}\n")
    print(*sorted(options.to.iterdir()), sep="\n")


if __name__ == "__main__":
    main()
