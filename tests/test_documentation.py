"""The documentation is correct: its commands are valid, its Python code runs, its links exist."""

import contextlib
import importlib
import json
import os
import pkgutil
import re
import runpy
import shlex
import shutil
import typing
from collections.abc import Callable, Iterator
from dataclasses import dataclass, fields
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import jax
import pytest

import research.checks  # imported later, it would keep a stub
from research.aggregation import ATTACKS, EXCHANGES, STAGES
from research.algorithms import ALGORITHMS
from research.algorithms.asynchronous.engine.virtual_time import DURATIONS
from research.base.configuration import choices_of
from research.data import PARTITIONS
from research.data.distillation import DISTILLATIONS
from research.data.tokenizers.tokenizer import ByteTokenizer, write_tokenizer
from research.experiment import DATASETS, MODELS, Experiment
from research.hosts.group import processes
from research.losses import LOSSES
from research.models import TransformerConfig
from research.models.huggingface.families import write_config
from research.optimizers import OPTIMIZERS
from research.parallel.library.options import Options
from research.runs.results.run_tables import RunGroups
from research.tools.cli.main import main
from research.tools.cli.options import change
from research.tools.doctor.report import Report
from tests.releases.listing import code_blocks, commands, programs, released_examples

ROOT = Path(__file__).parents[1]
README = ROOT / "README.md"
PAGES = [
    README,
    ROOT / "CONTRIBUTING.md",
    ROOT / "CHANGELOG.md",
    *sorted((ROOT / "docs").glob("*.md")),
]
DIGITS = ROOT / "configs" / "digits.py"


COMMANDS_OF_PAGES = sorted({(page.name, line) for page in PAGES for line in commands(page)})
PROGRAMS = programs(PAGES)

# The examples of the last release must keep working, also after the manual has changed them.
RELEASED = released_examples()
RELEASED_COMMANDS = {*RELEASED["commands"]} - {line for _, line in COMMANDS_OF_PAGES}
COMMANDS_OF_PAGES += [("released", line) for line in sorted(RELEASED_COMMANDS)]
PROGRAMS |= {
    f"released_{name}": blocks
    for name, blocks in RELEASED["programs"].items()
    if blocks != PROGRAMS.get(name)
}


# Commands -----------------------------------------------------------------------------------------


class Stubs:
    """Functions that replace training, evaluation and launches. They check the experiment, and
    count the calls."""

    def __init__(self) -> None:
        self.devices: int | None = None
        self.checked = 0

    def initialize(self, cpu_devices: int | None = None) -> None:
        self.devices = cpu_devices

    def train(self, experiment: Experiment, *others: Any, **named: Any) -> Path:
        experiment.check()
        if self.devices is not None:
            experiment.mesh.sizes(self.devices)
        self.checked += 1
        return Path("run")

    def change(self, *arguments: Any, **named: Any) -> Path:
        """Replaces functions that resume or evaluate a run with changed settings."""
        experiment = Experiment.load(DIGITS)
        for argument in [*arguments, *named.values()]:
            if callable(argument):
                experiment = argument(experiment)
        return self.train(experiment)

    def reproduce(self, name: str, *others: Any) -> None:
        assert name == "NAME" or (ROOT / "experiments" / name / "experiment.py").is_file()
        self.checked += 1

    def clean(self, remove: bool, include_useful: bool) -> None:
        self.checked += 1

    def look(self, *arguments: Any, **options: Any) -> None:
        """Replaces functions that only read runs."""
        self.checked += 1

    def examine(self, options: Any) -> Any:
        self.checked += 1
        return SimpleNamespace(report=Report(None))

    def tokenize(self, *arguments: Any) -> int:
        self.checked += 1
        return 1

    def prepare(self, experiment: Experiment, sites: list[str], *others: Any) -> list[Path]:
        """Replaces the function that writes the folders of a federation."""
        from research.deployment.federation.deployable import deployable

        self.train(deployable(experiment, len(sites)))
        return [Path("server"), *map(Path, sites)]

    def launch(self, count: int, words: list[str], **named: Any) -> int:
        """Runs the command as one of the processes, which has a part of the devices."""
        initialize = self.initialize
        self.initialize = lambda devices=None: initialize(devices and devices * count)  # type: ignore[method-assign]
        return main(words)

    def launch_elastic(self, options: Any, *others: Any) -> int:
        return main(options.command)


@dataclass
class StubFolder:
    """Replaces the folder of a federation's member."""

    accept: tuple[str, ...] = ()
    path = ""
    version = 1
    active = ()
    submission = None

    def at(self, address: str) -> "StubFolder":
        return self

    def named(self, name: str) -> SimpleNamespace:
        return SimpleNamespace(name=name)


@pytest.fixture
def stubs(monkeypatch: pytest.MonkeyPatch) -> Stubs:
    monkeypatch.chdir(ROOT)
    stubs = Stubs()
    monkeypatch.setattr(processes, "initialize", lambda devices=None: stubs.initialize(devices))
    return stubs


def replace_functions(words: list[str], stubs: Stubs, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replaces the functions that the command would call by `stubs`."""
    functions: dict[str, Any] = {
        "research.runs.train.train": stubs.train,
        "research.runs.train.resume": stubs.change,
        "research.runs.train.branch": stubs.change,
        "research.runs.rewind.rewind": stubs.change,
        "research.runs.results.evaluate.evaluate": stubs.change,
        "research.runs.results.sample.sample": stubs.change,
        "research.runs.results.export.export": stubs.change,
        "research.tools.cli.commands._predict": stubs.look,
        "research.tools.cli.prepare._show": lambda _, fields: stubs.change(change(fields, "data")),
        "research.tools.cli.prepare._agreed": stubs.look,
        "research.tools.cli.prepare._write": lambda schema, file: None,
        "research.tools.cli.train._holds_run": lambda folder: False,
        "research.runs.clean.clean": stubs.clean,
        "research.runs.planning.inspect.inspect_experiment": stubs.train,
        "research.runs.planning.plan.plan_experiment": stubs.train,
        "research.tools.checks.check_experiment": stubs.look,
        "research.tools.checks.check_topology": stubs.look,
        "research.tools.cli.doctor._examine": stubs.examine,
        "research.runs.sweep.train_sweep": lambda *_: 0,
        "research.runs.results.compare_runs.compare_runs": lambda *_: stubs.look() or RunGroups(),
        "research.runs.results.scaling_laws.scaling_laws": lambda *_: stubs.look() or [],
        "research.runs.results.run_tables._written": lambda text, path: text,
        "research.runs.results.run_tables.print_runs": stubs.look,
        "research.runs.pages.server.write_pages": stubs.look,
        "research.runs.pages.server.serve": stubs.look,
        "research.runs.results.figures.plot_runs": stubs.look,
        "research.runs.plots.inspection.print_inspection": lambda inspection: None,
        "research.runs.plots.planning.print_planning": lambda planning, top: None,
        "research.hosts.launcher.launch.launch": stubs.launch,
        "research.tools.cli.main.run_script": lambda *_: stubs.look() or 0,
        "research.deployment.elastic.launch_elastic": stubs.launch_elastic,
        "research.data.corpus.tokenize_files": stubs.tokenize,
        "research.runs.storage.origin_list.write_origins": lambda *_: None,
        "research.tools.cli.prepare.write_config": stubs.look,
        "research.tools.cli.prepare.write_template": stubs.look,
        "research.tools.comparison.compare.check_laws": stubs.look,
        "research.tools.comparison.compare.compare": stubs.look,
        "research.tools.comparison.compare.compare_quickly": stubs.look,
    }
    if "--engine" in words:
        functions["research.deployment.actors.run.train"] = stubs.train
        functions["research.deployment.actors.run.resume"] = stubs.change
    if "federate" in words:
        pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")
        place = "research.deployment.federation"
        for module in pkgutil.walk_packages(importlib.import_module(place).__path__, f"{place}."):
            importlib.import_module(module.name)  # or it would keep a stub
        folder = StubFolder()
        request = SimpleNamespace(name="a", signing_key=b"")
        changes = {"add": lambda *_: Path(), "revoke": stubs.look, "renew": stubs.look}
        authority = contextlib.nullcontext(SimpleNamespace(path=Path(), **changes))
        functions |= {
            f"{place}.folders.accept": lambda *_: stubs.look() or folder,
            f"{place}.at_server.status.print_agreement": stubs.look,
            f"{place}.keys.read_request": lambda *_: request,
            f"{place}.keys.write_request": lambda *_: stubs.look() or request,
            f"{place}.authority.coordinator": lambda *_: stubs.look() or authority,
            f"{place}.folders.FederationFolder": SimpleNamespace(read=lambda *_, **__: folder),
            f"{place}.folders.prepare": stubs.prepare,
            f"{place}.folders.submit": lambda experiment, *_: stubs.train(experiment),
            f"{place}.at_site.policy.decide": stubs.look,
            f"{place}.at_site.join.stay": stubs.look,
            f"{place}.at_server.server.cancel": stubs.look,
            f"{place}.at_server.server.serve": stubs.look,
            f"{place}.at_server.status.print_status": stubs.look,
            f"{place}.at_site.join.join": stubs.look,
            f"{place}.receipt.print_receipt": stubs.look,
        }
    if "reproduce" in words:
        functions["research.tools.reproduction.reproduce.reproduce"] = stubs.reproduce
        functions["research.tools.reproduction.confirm.confirm"] = lambda *_: stubs.look() or True
    if "--tasks" in words:
        pytest.importorskip("lm_eval", reason="lm_eval is not installed: make setup EXTRA=lm-eval")
        functions["research.runs.results.harness.evaluate_tasks"] = stubs.change
    for place in functions:  # a module that is imported later would keep a stub
        importlib.import_module(place.rpartition(".")[0])
    for place, stub in functions.items():
        monkeypatch.setattr(place, stub)


@pytest.fixture(scope="session")
def published(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a small model of Hugging Face, in place of those on the Hub. Its folder `timm` has
    the settings of a ResNet."""
    folder = tmp_path_factory.mktemp("published")
    _, description = write_config(TransformerConfig(max_context=64, vocabulary_size=256))
    (folder / "config.json").write_text(json.dumps(description))
    write_tokenizer(ByteTokenizer(), folder)
    (folder / "timm").mkdir()
    (folder / "timm" / "config.json").write_text(json.dumps({"architecture": "resnet18"}))
    return folder


@pytest.mark.parametrize(("page", "line"), COMMANDS_OF_PAGES, ids=lambda part: part)
def test_a_command_is_valid(
    page: str,
    line: str,
    published: Path,
    stubs: Stubs,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
) -> None:
    """All options are known, the chosen names exist, and `Experiment.check` raises no error."""
    words = shlex.split(re.sub(r"CONFIG|RUN/config\.json", "configs/digits.py", line))[1:]
    replace_functions(words, stubs, monkeypatch)
    if words[0] == "sweep" and "train.py" in words:  # a sweep reads the user's script
        monkeypatch.chdir(tmp_path)
        Path("train.py").write_text("research.open_run('runs/mine', steps=1)")
    store = "research.base.object_store.Store.__init__"
    monkeypatch.setattr(store, lambda _, place: pytest.fail(f"the test would connect to {place}"))
    folder = published / "timm" if "hf:timm/" in line else published
    for module in ("research.models.huggingface.hub", "research.experiment"):
        monkeypatch.setattr(f"{module}.find_model", lambda *_, **__: folder)
    try:
        assert main(words) == 0
    except SystemExit as end:
        assert not end.code, capsys.readouterr().err
    assert stubs.checked or "--help" in words


def options_of(record: type, prefix: str) -> Iterator[str]:
    """Yields the options of a record, with those of all records that its fields may hold."""
    hints = typing.get_type_hints(record, include_extras=True)
    for field in fields(record):
        option = f"{prefix}.{field.name.replace('_', '-')}"
        yield option
        for other in choices_of(hints[field.name]).values():
            yield from options_of(other, option)


def test_every_setting_of_an_algorithm_exists() -> None:
    """This includes settings in sentences and tables."""
    known = {option for kind in ALGORITHMS.values() for option in options_of(kind, "--algorithm")}
    for page in PAGES:
        for option in re.findall(r"--algorithm\.[a-z][a-z.-]*[a-z]", page.read_text()):
            assert option in known, f"{page.name}: {option}"


# Examples that are run ----------------------------------------------------------------------------


@pytest.fixture
def on_devices(monkeypatch: pytest.MonkeyPatch) -> Callable[[int | None], None]:
    """Lets the command use the first devices of this process, instead of creating new ones."""
    every_device = jax.devices()

    def use(count: int | None) -> None:
        monkeypatch.setattr(jax, "devices", lambda *backend: every_device[: count or 1])

    monkeypatch.setattr(processes, "initialize", use)
    return use


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "line", [line for line in commands(README) if line.startswith("research train")]
)
def test_a_training_command_of_the_readme_trains(
    line: str, on_devices: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    words = shlex.split(line)[1:]
    if "configs/hospitals.py" in words and "RESEARCH_DATA" not in os.environ:
        pytest.skip("RESEARCH_DATA is not set")
    monkeypatch.chdir(ROOT)
    short = "--run.steps 2 --run.evaluate-batches 1 --run.sample-tokens 0 --run.tensorboard False"
    assert main([*words, *short.split(), "--run.directory", str(tmp_path / "run")]) == 0
    assert '"step": 2' in (tmp_path / "run" / "metrics.jsonl").read_text()


@pytest.mark.slow_cases(
    "add_algorithm",
    "compare_runs",
    "inside",
    "kernels",
    "microbatches",
    "objectives",
    "optimizers",
    "python",
    "weights",
    "mup",
    "from_torch",
)
@pytest.mark.quick_cases("README")
@pytest.mark.parametrize("page", PROGRAMS)
def test_python_runs(
    page: str, on_devices: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The blocks of a page run one after another, in a folder with the README."""
    on_devices(8 if "create_virtual_devices(8)" in "".join(PROGRAMS[page]) else 1)
    shutil.copy(README, tmp_path)
    monkeypatch.chdir(tmp_path)
    names: dict[str, Any] = {"__name__": page}
    for block in PROGRAMS[page]:
        if "import torch" in block:
            pytest.importorskip("torch", reason="PyTorch is not installed")
        exec(compile(block, f"{page}.md", "exec"), names)


@pytest.mark.parametrize("name", RELEASED["configs"])
def test_a_config_of_the_last_release_loads(name: str, tmp_path: Path) -> None:
    for file, text in RELEASED["configs"].items():  # some import their neighbors
        (tmp_path / file).write_text(text)
    Experiment.load(tmp_path / name).check()


def test_the_readme_shows_the_plan_that_its_example_prints(on_devices, capsys):
    on_devices(8)
    exec(code_blocks(README, "python")[0], {})
    [shown] = code_blocks(README, "text")
    assert shown in capsys.readouterr().out


@pytest.mark.exhaustive
def test_the_class_of_the_guide_loads_its_export(
    on_devices: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The guide shows the config that it trains. Its loader restores the weights of a scan."""
    guide, config = ROOT / "docs" / "scale_up.md", ROOT / "configs" / "plain_flax.py"
    model, loader = code_blocks(guide, "python", "py")
    assert config.read_text().endswith(model)
    monkeypatch.chdir(tmp_path)
    options = "--compute.scan True --run.steps 2 --run.directory run"
    assert main(["train", str(config), *options.split()]) == 0
    assert main(["export", "run", "--to", "exported"]) == 0
    names = runpy.run_path(str(config))
    exec(loader, names)
    images = jax.random.normal(jax.random.key(0), (4, 8, 8, 1))
    difference = names["network"](images) - research.load("run").model(images)
    assert abs(difference).max() < 1e-4  # a scan and a loop round differently in float32


# Links and lists ----------------------------------------------------------------------------------


def headings(page: Path) -> Iterator[str]:
    """Yields the anchors of a page, as GitHub derives them from its headings."""
    text = re.sub(r"^```.*?^```$", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)
    for heading in re.findall(r"^#+ (.*)$", text, re.MULTILINE):
        yield re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


@pytest.mark.quick_cases
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_links_exist(page: Path) -> None:
    for link in re.findall(r"\]\(([^)\s]+)\)", page.read_text()):
        if link.startswith(("http://", "https://")):
            continue
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        assert target.exists(), link
        assert not anchor or anchor in headings(target), link


@pytest.mark.exhaustive
def test_one_script_draws_the_diagrams_that_the_pages_show(tmp_path: Path) -> None:
    runpy.run_path(str(ROOT / "scripts" / "draw_pictures.py"))["draw_diagrams"](tmp_path)
    text = "".join(page.read_text() for page in PAGES)
    shown = set(re.findall(r"pictures/(\w+\.svg)\)", text))
    assert {path.name for path in tmp_path.iterdir()} == shown


def test_the_tests_of_promises_exist() -> None:
    text = (ROOT / "docs" / "threat_model.md").read_text()
    named = set(re.findall(r"`(\w+/test_\w+\.py)`", text))
    assert len(named) > 10
    assert not {name for name in named if not (ROOT / "tests" / name).is_file()}


def test_every_page_is_in_the_index() -> None:
    index = (ROOT / "docs" / "index.md").read_text()
    for page in (ROOT / "docs").glob("*.md"):
        assert page.name == "index.md" or f"]({page.name})" in index


def test_the_table_of_options_has_all_of_a_step_and_of_a_run() -> None:
    text = (ROOT / "docs" / "options.md").read_text()
    assert not [field.name for field in fields(Options) if f"`{field.name}=" not in text]
    for part in ("compute", "sharding", "pipeline"):
        names = {field.name for field in fields(getattr(Experiment(), part))} - {"chosen"}
        listed = re.findall(rf"--{part}\.([\w-]+)", text)
        assert {name.replace("-", "_") for name in listed} == names


def test_every_name_of_an_option_is_in_a_table() -> None:
    """All algorithms, exchanges, partitions, models, ... and all configs: `| name | ...`."""
    text = "\n".join(page.read_text() for page in PAGES)
    tables = "\n".join(line for line in text.splitlines() if line.startswith("|"))
    chosen = [ALGORITHMS, EXCHANGES, STAGES, ATTACKS, PARTITIONS, DURATIONS]
    chosen += [DISTILLATIONS, MODELS, DATASETS, OPTIMIZERS, LOSSES]
    configs = [path.stem for path in (ROOT / "configs").glob("*.py")]
    for name in [name for table in chosen for name in table] + configs:
        assert f"`{name}`" in tables, name
