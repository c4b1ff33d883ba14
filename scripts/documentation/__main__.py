"""Builds the documentation site: `python -m scripts.documentation [--output build/docs]`.

The pages come from `docs/`, from the executed notebooks in `build/notebooks/`, and from the code:
the Python interface, algorithms, options, metrics and commands. Warnings are errors, and so are
links that lead nowhere, and options that begin with a dash instead of two hyphens.
"""

import argparse
import os
import shutil
import sys
from pathlib import Path

os.environ.setdefault("JAX_PLATFORMS", "cpu")

from sphinx.cmd.build import build_main

from research.errors import UserError
from scripts.documentation.algorithms import algorithm_pages
from scripts.documentation.interface import interface_pages
from scripts.documentation.options import Choices, option_pages
from scripts.documentation.page_checks import faults_of_site
from scripts.documentation.reference import command_page, metric_page
from scripts.documentation.repository import ROOT, Repository


def write_sources(folder: Path, notebooks: Path) -> None:
    """Writes the Markdown and the notebooks of all pages into a new `folder`."""
    repository = Repository(notebooks)
    repository.write(folder)
    choices = Choices()
    pages = algorithm_pages(choices.page_of) | option_pages(choices)
    pages |= {"commands": command_page(), "metrics": metric_page()} | interface_pages()
    for page, text in pages.items():
        path = folder / f"{page}.md"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text + "\n")


def main() -> int:
    """Builds the site, and returns the exit status."""
    parser = argparse.ArgumentParser(description="Build the documentation site.")
    parser.add_argument("--output", type=Path, default=ROOT / "build" / "docs")
    parser.add_argument("--notebooks", type=Path, default=ROOT / "build" / "notebooks")
    options = parser.parse_args()
    sources = options.output.with_name(f"{options.output.name}-sources")
    for folder in (sources, options.output):
        shutil.rmtree(folder, ignore_errors=True)
    try:
        write_sources(sources, options.notebooks)
    except UserError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    settings = ["-c", str(Path(__file__).parent), "-W", "--keep-going", "-q", "-j", "2"]
    if status := build_main([*settings, str(sources), str(options.output)]):
        return status
    faults = list(faults_of_site(options.output))
    for line in faults:
        print(line, file=sys.stderr)
    print(f"open {options.output / 'index.html'}")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
