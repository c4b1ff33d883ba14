"""The package works without the checkout: its wheel has all modules and configs."""

import os
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
import zipfile
from graphlib import TopologicalSorter
from pathlib import Path

import grimp
import pytest

from research.base.optional_packages import install_command
from research.base.paths import shipped_configs, source_files
from research.experiment import Experiment

ROOT = Path(__file__).parents[1]

BUILD = "import sys; from setuptools import build_meta; build_meta.build_wheel(sys.argv[1])"


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the files of the wheel. It is built from a copy, because setuptools leaves
    files behind."""
    source, installed = tmp_path_factory.mktemp("source"), tmp_path_factory.mktemp("installed")
    for name in ("research", "configs", "experiments", "scripts/launch"):
        shutil.copytree(
            ROOT / name, source / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__")
        )
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    command = [sys.executable, "-c", BUILD, str(installed)]
    subprocess.run(command, cwd=source, check=True, capture_output=True)
    (wheel,) = installed.glob("reigen-*.whl")
    zipfile.ZipFile(wheel).extractall(installed)
    return installed


def test_the_wheel_has_all_modules_and_configs(installed: Path) -> None:
    def files(root: Path) -> set[str]:
        parts = [*root.rglob("*.py"), *root.rglob("static/*"), *root.rglob("*.txt")]
        return {str(path.relative_to(root)) for path in parts}

    configs = {str(path.relative_to(ROOT)) for path in (ROOT / "configs").rglob("*.py")}
    assert len(configs) > 10
    papers = {str(path.relative_to(ROOT)) for path in (ROOT / "experiments").rglob("*.py")}
    assert files(installed / "research") == files(ROOT / "research") | configs | papers
    assert (installed / "research" / "py.typed").is_file()


def python(installed, folder, *words):
    """Returns what Python prints in `folder`, with the package of the wheel."""
    done = subprocess.run(
        [sys.executable, *words],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(installed), "COLUMNS": "80"},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_the_installed_command_writes_the_templates_for_clusters(installed, tmp_path):
    for name in ("slurm.sh", "tpu.yaml"):
        python(installed, tmp_path, "-m", "research", "new", name, "--template", name)
        template = (ROOT / "scripts" / "launch" / name).read_text()
        assert (tmp_path / name).read_text() == template.replace(f"scripts/launch/{name}", name)


def test_the_installed_command_finds_configs_by_name(installed: Path, tmp_path: Path) -> None:
    assert "\n  python_stdlib " in python(installed, tmp_path, "-m", "research", "train", "--help")


@pytest.mark.exhaustive
def test_the_installed_command_compares_methods(installed, tmp_path):
    words = "-m research compare configs/bench/low_communication.py --quick --methods synchronous"
    assert re.search(r"synchronous +\d\.\d+", python(installed, tmp_path, *words.split()))


@pytest.mark.exhaustive
def test_an_installed_reproduction_writes_beside_its_runs(installed, tmp_path):
    name = "secure_aggregation_2017"
    (tmp_path / "experiments").mkdir()  # the user's own, for something else
    python(installed, tmp_path, "-m", "research", "reproduce", name)
    output = tmp_path / "runs" / "reproduce" / name
    assert {"README.md", "figure.svg", "results.json"} <= {path.name for path in output.iterdir()}
    assert "1.73" in (output / "results.json").read_text()  # the paper's expansion of the traffic
    assert not (installed / "research" / "experiments" / name / "results.json").exists()


def test_a_wheel_and_a_checkout_have_the_same_code(installed, tmp_path):
    """Receipts and the hosts of a launch compare digests of these files."""
    program = "from research.base.paths import source_files; print(*source_files(), sep='\\n')"
    files = python(installed, tmp_path, "-c", program).splitlines()
    expected = [path.relative_to(ROOT) for path in source_files()]
    assert [Path(file).relative_to(installed) for file in files] == expected
    assert Path("research/base/paths.py") in expected


LOAD_ALL = """
from pathlib import Path
from research.experiment import Experiment
from research.base.paths import shipped_configs
from research.tools.reproduction.paper import read_paper
from research.tools.reproduction.catalog import experiments_folder
from research.base.user_code.modules import load_file

for name in shipped_configs():
    Experiment.load(Path(f"configs/{name}.py")).check()
for path in experiments_folder().glob("*/experiment.py"):
    load_file(path).reproduction.variants(True)
    read_paper(path.with_name("paper.json"))
    print(path.parent)
"""


@pytest.mark.exhaustive
def test_all_installed_configs_and_papers_load(installed, tmp_path):
    papers = [path.parent.relative_to(ROOT) for path in ROOT.glob("experiments/*/experiment.py")]
    loaded = python(installed, tmp_path, "-c", LOAD_ALL).splitlines()
    assert sorted(map(Path, loaded)) == sorted(installed / "research" / path for path in papers)


def test_an_install_command_names_the_packages_and_this_interpreter():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    words = shlex.split(install_command("remote"))
    assert words[-3:] == project["optional-dependencies"]["remote"]
    assert sys.executable in words and "install" in words


def test_no_message_or_page_names_an_install_that_fails():
    for path in (ROOT / "research").rglob("*.py"):
        assert not re.search(r"make setup|install '?reigen", path.read_text()), path
    for path in [ROOT / "README.md", *(ROOT / "docs").glob("*.md")]:
        assert not re.search(r"install '?reigen(?!\S* @ )", path.read_text()), path


def test_a_config_is_found_by_name_from_any_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    digits = Experiment.load(ROOT / "configs" / "digits.py")
    for name in ("digits", "digits.py", "configs/digits.py"):
        assert Experiment.load(Path(name)) == digits
    assert shipped_configs().keys() == {path.stem for path in (ROOT / "configs").glob("*.py")}


def test_a_file_comes_before_a_config_of_the_package(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(config.parent)
    config.rename("digits.py")
    assert Experiment.load(Path("digits.py")).run.steps == 12


def test_the_version_is_the_same_everywhere() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert f"\nversion: {version}\n" in (ROOT / "CITATION.cff").read_text()
    newest = re.search(r"^## (\d\S+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert newest is not None and newest[1] == version


def test_no_files_import_each_other_in_a_circle() -> None:
    """Imports inside functions and for types count too."""
    graph = grimp.build_graph("research", cache_dir=None)
    modules = graph.modules
    assert len(modules) > 400
    imports = {name: graph.find_modules_directly_imported_by(name) & modules for name in modules}
    TopologicalSorter(imports).prepare()  # raises CycleError, which names the files


def test_a_federation_warns_only_through_the_functions_that_name_the_kind() -> None:
    files = sorted((ROOT / "research/deployment/federation").rglob("*.py"))
    labeled = [file.name for file in files if re.search("[\"'](warning|note): ", file.read_text())]
    assert files and not labeled
