"""The copy of a run has the modules that ran, and a process imports an unchanged one only once."""

import importlib
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import research
from research.base.user_code.copies import importable
from research.base.user_code.source import read_source, source_of, with_loaded, write_source
from tests.runs.test_history import experiment_in

FILES = {
    "zoo/__init__.py": "",
    "zoo/factory.py": "import importlib\n"
    "def create(name):\n    return importlib.import_module(name).WIDTH\n",
    "zoo/small.py": "from zoo_sizes import units\nWIDTH = 2 * units.UNIT\n",
    "zoo/large.py": "WIDTH = 100\n",
    "zoo/types.py": "class Outputs: ...\n",
    "zoo_sizes/units.py": "UNIT = 3\n",
    "zoo_plugin.py": "WIDTH = 7\n",
}


def forget():
    for name in [name for name in sys.modules if name.startswith("zoo")]:
        del sys.modules[name]
    importlib.invalidate_caches()


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    for name, text in FILES.items():
        (tmp_path / "project" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "project" / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path / "project")
    yield tmp_path / "project"
    forget()


def create(name):
    return importlib.import_module("zoo.factory").create(name)


@pytest.fixture
def copy(project, tmp_path):
    assert (create("zoo.small"), create("zoo_plugin")) == (6, 7)
    importlib.import_module("zoo.types")
    write_source(with_loaded(source_of(sys.modules["zoo.factory"].create)), tmp_path / "copy")
    return read_source(tmp_path / "copy"), tmp_path / "copy"


def test_modules_that_were_imported_by_name_are_kept(project, copy):
    assert {file.path for file in copy[0]} == {*FILES} - {"zoo/large.py"}
    shutil.rmtree(project)
    forget()
    with importable(*copy):
        assert (create("zoo.small"), create("zoo_plugin")) == (6, 7)
        outputs = importlib.import_module("zoo.types").Outputs
    assert "zoo" not in sys.modules
    with importable(*copy):  # as in a resume after `research.load`
        assert importlib.import_module("zoo.types").Outputs is outputs


def test_a_module_that_the_copy_lacks_comes_from_its_original_folder(project, copy):
    sys.path.remove(str(project))
    forget()
    with importable(*copy, (warnings := []).append):
        assert create("zoo.large") == 100
    assert warnings == [f"{copy[1]} lacks `zoo.large`, so it comes from {project}/zoo/large.py"]


def test_only_changed_modules_and_those_that_import_them_are_imported_again(project, copy):
    (project / "zoo_sizes/units.py").write_text("UNIT = 50\n")
    forget()
    assert create("zoo.small") == 100
    types, small = map(importlib.import_module, ("zoo.types", "zoo.small"))
    with importable(*copy):
        from zoo import small as saved

        assert create("zoo.small") == saved.WIDTH == 6
        assert importlib.import_module("zoo.types") is types
    assert sys.modules["zoo"].small is sys.modules["zoo.small"] is small


EVALUATION = """
import importlib
def evaluate(module, context):
    return {"width": importlib.import_module("zoo.large").WIDTH}
"""


@pytest.mark.exhaustive
def test_a_run_keeps_a_module_that_its_first_evaluation_loads(project, tmp_path):
    (project / "zoo/evaluation.py").write_text(EVALUATION)
    function = importlib.import_module("zoo.evaluation").evaluate
    run = research.train(experiment_in(tmp_path / "run", steps=1), on_evaluation=function)
    shutil.rmtree(project)
    forget()
    assert research.resume(run, steps=2).metrics["validation_width"].tolist() == [100, 100]


SCRIPT = """
from pathlib import Path
from research.base.user_code.copies import importable
from research.base.user_code.modules import find
from research.base.user_code.source import source_of

width = 4
def part():
    return width

files = source_of(part)
with importable(files, Path("copy")):
    assert find("study:part") is part
globals().update(width=5)
with importable(files, Path("copy")):
    assert find("study:part")() == 4
"""


def test_a_script_is_its_own_copy_until_it_changes_a_variable(tmp_path: Path):
    (tmp_path / "study.py").write_text(SCRIPT)
    subprocess.run([sys.executable, tmp_path / "study.py"], check=True)


def test_a_library_from_pip_with_a_target_is_not_kept(project):
    (project / "zoo_sizes-1.0.dist-info").mkdir()
    (project / "zoo_sizes-1.0.dist-info" / "RECORD").write_text("zoo_sizes/units.py,,\n")
    assert create("zoo.small") == 6
    files = with_loaded(source_of(sys.modules["zoo.factory"].create))
    assert {file.path for file in files} == {"zoo/__init__.py", "zoo/factory.py", "zoo/small.py"}
