"""Every import path of version 0.5 is a second name of today's module."""

import importlib
import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import pytest

from research.base.paths import PACKAGE, source_files
from research.compatibility.imports import OLD_PATHS, RENAMED, today
from research.compatibility.moved import MODULES, PACKAGES
from tests.releases import listing

RELEASED = (Path(__file__).parent / "df62713a" / "modules.txt").read_text().split()
SINCE_0_6 = {
    module
    for release in ("ad0cfcf8", "e7c29854", "4a31950c", "3a5eaf52", "363e460d", "095557ba")
    for module in (Path(__file__).parent / release / "modules.txt").read_text().split()
}
PUBLIC = {"checks", "comparison", "plots", "secure_aggregation"}
"""Packages that have moved, and have a file for editors at their public name."""


def python(*words):
    done = subprocess.run(
        [sys.executable, "-W", "error::FutureWarning", *map(str, words)],
        env=os.environ | {"PYTHONPATH": str(PACKAGE.parent)},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.long
@pytest.mark.filterwarnings("error::research.compatibility.deprecation.DeprecatedName")
def test_an_old_path_imports_the_module_of_today():
    for extra in ("grpc", "lm_eval", "ray"):
        pytest.importorskip(extra)
    for old in RELEASED[1:]:
        new = f"research.{today(old.removeprefix('research.'))}"
        module = importlib.import_module(old)
        assert module is importlib.import_module(new)
        assert module.__name__ == module.__spec__.name == new


@pytest.mark.long
def test_an_old_name_gives_the_object_of_today():
    pytest.importorskip("grpc")
    for (module, name), new in RENAMED.items():
        assert listing.find(f"research.{module}:{name}") is listing.find(f"research.{new}")
    from research.deployment.federation.messages import Message

    with pytest.warns(FutureWarning, match="use .*metadata"):
        assert Message("join", facts={"round": 1}, arrays={}).facts == {"round": 1}


def test_the_table_leads_from_released_paths_to_files():
    assert {f"research.{old}" for old in OLD_PATHS} <= {*RELEASED, *SINCE_0_6}
    for old in (*RELEASED, *SINCE_0_6):
        assert Path(importlib.util.find_spec(old).origin).is_file(), old


def test_no_file_has_a_path_that_means_another_module():
    paths = [file.relative_to(PACKAGE).with_suffix("") for file in source_files()]
    modules = {".".join(path.parts).removesuffix(".__init__") for path in paths}
    assert {module for module in modules if today(module) != module} == PUBLIC
    assert not modules & {*MODULES, *PACKAGES}


IN_A_NEW_PROCESS = """
import importlib, inspect, sys
import research

# An attribute needs no import of its own, as when another module had imported it.
assert research.training.folder.RunFolder.__name__ == "RunFolder"
import research.data
assert research.data.tokenizer.Tokenizer is research.data.Tokenizer
from research.parallel import failures
assert failures is sys.modules["research.hosts.group.failures"]

# Importing a module leaves the function of the same name in its package.
for old in sys.argv[1:]:
    package, _, name = old.rpartition(".")
    parent = importlib.import_module(package)
    if name in getattr(parent, "__all__", ()) and inspect.isfunction(getattr(parent, name)):
        function = getattr(parent, name)
        assert getattr(importlib.import_module(old), name) is function, old
        assert getattr(parent, name) is function, old
        print(old)
"""


def test_attributes_of_packages_are_those_of_the_release():
    kept = python("-c", IN_A_NEW_PROCESS, *RELEASED[1:]).split()
    assert {"research.plots.timeline", "research.communication.two_shot"} <= set(kept)


def test_an_old_path_runs_as_a_program():
    assert "--to" in python("-m", "research.data.example_sites", "--help")


def test_a_patch_under_an_old_path_reaches_the_code(monkeypatch):
    from research.base import formats

    monkeypatch.setattr("research.formats._unchanged", len)
    assert formats._unchanged is len
