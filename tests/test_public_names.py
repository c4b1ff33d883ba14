"""The public interface: it is complete and lazy, editors see it, and the manual uses no other."""

import doctest
import importlib
import inspect
import json
import re
import subprocess
import sys
from pathlib import Path

import jax
import pytest

import research
from scripts.documentation.docstrings import arguments, members, parameters
from scripts.documentation.interface import entries_by_page, find, interface_pages
from tests.releases import listing

ROOT = Path(__file__).parents[1]
MODULES = (
    *("algorithms", "data", "models", "layers", "losses", "optimizers", "communication"),
    *("aggregation", "privacy", "secure_aggregation", "plots", "checks", "comparison", "errors"),
)
MANUAL = "README.md", "CONTRIBUTING.md", "docs/**/*.md", "notebooks/*.ipynb", "configs/**/*.py"
RECIPES = "add_algorithm", "add_rewrite", "add_paper"
ABOUT_INTERNALS = "CONTRIBUTING", "structure", "upgrading", *RECIPES


def public_paths():
    paths = {"research", *(f"research.{name}" for name in MODULES)}
    return paths | {f"{p}.{name}" for p in paths for name in importlib.import_module(p).__all__}


def internal_paths(text, with_prose=True):
    """Returns what a text imports or spells, and is not public. `python -m` imports nothing."""
    paths = set(re.findall(r"\bimport (research\.[\w.]+)", text))
    for module, names in re.findall(r"\bfrom (research[\w.]*) import (\([^)]*\)|[\w, *]+)", text):
        names = re.sub(r"#.*| as \w+", "", names)
        paths |= {module, *(f"{module}.{name}" for name in re.findall(r"\w+", names))}
    if with_prose:
        paths |= set(re.findall(r"(?<![\w./-])(?<!-m )research(?:\.\w+)+", text))
    public = public_paths()
    members = tuple(f"{path}." for path in public if path.split(".")[-1][0].isupper())
    return {path for path in paths - public if not path.startswith(members)}


@pytest.mark.parametrize(
    "text",
    [
        "from research.experiment import Experiment",
        "from research.experiment import *",
        "from research.models import (\n    MLP,\n    transformer,\n)",
        "from research import runs",
        "import research.data.corpus as corpus",
        "Call `research.data.corpus.tokenize_files(...)`.",
    ],
)
def test_an_internal_path_is_noticed(text):
    assert internal_paths(text)


def test_the_manual_uses_only_public_names():
    found = {}
    for file in (file for pattern in MANUAL for file in ROOT.glob(pattern)):
        text = file.read_text()
        if file.suffix == ".ipynb":
            text = "\n".join("".join(cell["source"]) for cell in json.loads(text)["cells"])
        paths = internal_paths(text, with_prose=file.stem not in ABOUT_INTERNALS)
        if file.name == "add_rewrite.md":  # it shows a new file of the package itself
            tools = "research.parallel.rewrites", "research.parallel.jaxprs.rewriting"
            paths = {path for path in paths if not path.startswith(tools)}
        if file.name == "compiler.md":  # it calls single passes, and says that they are internal
            paths = {path for path in paths if not path.startswith("research.parallel.")}
        if paths:
            found[file.name] = paths
    assert not found


def test_every_choice_of_the_command_line_is_public():
    chosen = {line.split()[-1] for line in listing.settings()[1] if line.startswith("choice")}
    assert len(chosen) > 100
    assert not chosen - {path.split(".")[-1] for path in public_paths()}


AFTER_IMPORT = """
import sys
import research

assert {*sys.argv[1:], *research.__all__} <= set(dir(research))
assert issubclass(research.errors.UserError, Exception)
assert not {"jax", "numpy", "matplotlib"} & sys.modules.keys()
sys.modules["lm_eval"] = sys.modules["grpc"] = sys.modules["ray"] = None  # no extra is installed
for module in (*(getattr(research, name) for name in sys.argv[1:]), research):
    for name in module.__all__:
        assert not isinstance(getattr(module, name), type(sys)), name
"""


def test_a_plain_import_is_lazy_and_reaches_every_name():
    done = subprocess.run([sys.executable, "-c", AFTER_IMPORT, *MODULES], capture_output=True)
    assert done.returncode == 0, done.stderr.decode()


def test_the_manual_lists_the_public_modules():
    section = (ROOT / "docs" / "python.md").read_text().partition("## Public names")[2]
    assert set(research._PUBLIC_MODULES) == set(MODULES) <= set(re.findall(r"`(\w+)`", section))


@pytest.mark.exhaustive
def test_an_editor_completes_every_name():
    jedi = pytest.importorskip("jedi")
    project, environment = jedi.Project(ROOT), jedi.InterpreterEnvironment()
    public = public_paths()
    for module in ("research", *(f"research.{name}" for name in MODULES)):
        script = jedi.Script(
            f"import research\n{module}.", project=project, environment=environment
        )
        offered = {f"{module}.{each.name}" for each in script.complete()}
        assert {path for path in public if path.rpartition(".")[0] == module} <= offered


# Docstrings ---------------------------------------------------------------------------------------


def names_with_examples():
    for entry in (entry for entries in entries_by_page().values() for entry in entries):
        inner = members(entry.value) if inspect.isclass(entry.value) else ()
        for name in (entry.name, *(f"{entry.name}.{member}" for member in inner)):
            if not entry.is_constant and ">>> " in (find(name).__doc__ or ""):
                yield name


WITH_EXAMPLES = [*names_with_examples()]

SLOW_EXAMPLES = {
    *("sweep", "compare_runs", "harness_model", "layers.collect_extras", "export", "rewind"),
    *("branch", "scaling_laws"),
}
"""Each one compiles for seconds. Other tests of CI call the same functions."""


def functions_of_the_guides() -> dict[str, object]:
    """Returns the public functions that the README or a guide calls, imports or names in full."""
    pages = [ROOT / "README.md", *(ROOT / "docs").glob("*.md")]
    text = "\n".join(page.read_text() for page in pages if page.stem not in ("upgrading", *RECIPES))
    called = set(re.findall(r"(?<![\w.])(\w+)\(", text))
    named = set(re.findall(r"\bresearch\.[\w.]*\w", text))
    functions = {}
    for path in sorted(public_paths() - {"research"}):
        name = path.removeprefix("research.")
        is_used = path in named or path.rpartition(".")[2] in called
        if is_used and inspect.isfunction(find(name)):
            functions[name] = find(name)
    return functions


def test_the_functions_of_the_guides_list_their_arguments_and_have_an_example():
    functions, incomplete = functions_of_the_guides(), set()
    assert {"shard", "train", "plots.timeline"} <= functions.keys()
    for name, function in functions.items():
        explained = {argument for argument, meaning in arguments(function).items() if meaning}
        if explained != parameters(function).keys() or ">>> " not in function.__doc__:
            incomplete.add(name)
    assert not incomplete


class LastLines(doctest.OutputChecker):
    """Compares the result of a statement, and ignores the progress that was printed before it."""

    def check_output(self, want, got, optionflags):
        return f"\n{got}".endswith(f"\n{want}")


@pytest.mark.slow_cases(
    "train",
    "resume",
    "Stepper",
    "algorithms.DiLoCo",
    "algorithms.DPSGD",
    "algorithms.FedAvg",
    "layers.MixtureOfExperts",
    "TransformerConfig",
    "evaluate",
    "step_table",
    "layers.SelfAttention",
)
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.exhaustive] if name in SLOW_EXAMPLES else [])
        for name in WITH_EXAMPLES
    ],
)
def test_the_example_of_a_docstring_runs(name, tmp_path, monkeypatch):
    if name == "harness_model":
        pytest.importorskip("lm_eval", reason="lm_eval is not installed: make setup EXTRA=lm-eval")
    monkeypatch.chdir(tmp_path)
    if name not in ("layers.constrain", "plots.pieces"):  # one device compiles faster
        first = jax.devices()[:1]
        monkeypatch.setattr(jax, "devices", lambda *backend: first)
    example = doctest.DocTestParser().get_doctest(find(name).__doc__, {}, name, None, 0)
    assert any(statement.want for statement in example.examples)
    report = []
    assert not doctest.DocTestRunner(LastLines()).run(example, out=report.append).failed, report[0]


@pytest.mark.parametrize("name", WITH_EXAMPLES)
def test_a_docstring_explains_every_argument_and_the_result(name):
    value = find(name)
    explained = {argument for argument, meaning in arguments(value).items() if meaning}
    assert not parameters(value).keys() - explained
    has_result = not inspect.isclass(value) and value.__annotations__["return"] is not None
    assert not has_result or "Returns:" in value.__doc__


# The reference ------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def sections():
    """The text below each heading of the reference, by the name in that heading."""
    text = "\n".join(interface_pages().values())
    found = re.findall(r"^#{2,3} `(.+?)`\n(.*?)(?=^\(\S+\)=$|^# |\Z)", text, re.M | re.S)
    headings = [name for name, _ in found if name.startswith("research.")]
    assert len(headings) == len(set(headings))
    return dict(found)


def test_the_reference_explains_every_public_name(sections):
    aliases = re.findall(r"^Also (.*)", "\n".join(sections.values()), re.MULTILINE)
    explained = {name for name, text in sections.items() if re.sub(r"Also .*", "", text).strip()}
    explained |= set(re.findall(r"`(.+?)`", " ".join(aliases)))
    modules = {"research", *(f"research.{name}" for name in MODULES)}
    assert not public_paths() - modules - explained


def test_no_table_of_the_reference_has_an_empty_cell(sections):
    assert not [name for name, text in sections.items() if re.search(r"\| +\|$", text, re.M)]


def test_the_reference_has_the_arguments_and_an_example_of_what_users_call(sections):
    functions = [name for name in research.__all__ if inspect.isfunction(find(name))]
    assert {"shard", "branch", "export"} <= {*functions}
    for name in {*functions, *functions_of_the_guides(), "Experiment.from_loss"}:
        text = sections.get(f"research.{name}") or sections[name]
        rows = re.findall(r"^\| `\**(\w+).*?` \| \S.* \|$", text, re.MULTILINE)
        assert rows == [*inspect.signature(find(name)).parameters], name
        assert "```pycon\n>>> " in text, name
    assert "| `name='run'` | start of the folder's name" in sections["research.train"]
    assert "**Returns:** A `Sharded`." in sections["research.shard"]
    assert "value_and_grad(parameters, batch, *others" in sections["Sharded.value_and_grad"]
    for method in ("value_and_grad", "init", "place", "shardings", "jit", "check"):
        text = sections[f"Sharded.{method}"]
        assert "| argument | meaning |" in text and "**Returns:**" in text, method
