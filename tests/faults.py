"""Plants faults of `faults.toml` in a copy of the checkout, and runs tests there.

    python -m tests.faults lock-error                           the test that is known to find it
    python -m tests.faults lock-error --pytest tests/hosts -x   other tests

The exit status is that of pytest, so 1 means that a test has found a fault.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[1]
FAULTS = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))


def copy_checkout(folder):
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(listing, cwd=ROOT, text=True).split("\0"):
        if (ROOT / name).is_file():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, folder / name)


def main():
    parser = argparse.ArgumentParser(description="Plant faults, and run tests.")
    parser.add_argument("names", nargs="+", choices=FAULTS, metavar="FAULT")
    parser.add_argument("--pytest", nargs=argparse.REMAINDER, help="the arguments of pytest")
    given = parser.parse_args()
    for name in given.names:
        if not given.pytest and "found_by" not in FAULTS[name]:
            parser.error(f"no test of CI is known to find {name}: name tests after --pytest")
    words = given.pytest or [f"tests/{FAULTS[name]['found_by']}" for name in given.names]
    with tempfile.TemporaryDirectory() as folder:
        copy_checkout(Path(folder))
        for name in given.names:
            fault = FAULTS[name]
            file = Path(folder, "research", fault["file"])
            source = file.read_text(encoding="utf-8") if file.exists() else ""
            if source.count(fault["right"]) != 1:
                parser.error(f"{fault['file']} has changed: update {name} in tests/faults.toml")
            file.write_text(source.replace(fault["right"], fault["wrong"]), encoding="utf-8")
        command = [sys.executable, "-m", "pytest", *words]
        return subprocess.call(command, cwd=folder, env=os.environ | {"PYTHONPATH": folder})


if __name__ == "__main__":
    sys.exit(main())
