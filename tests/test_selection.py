"""`make test` and CI run what they promise, and a skip cannot pass for a success."""

import json
import os
import re
import subprocess
import sys
from collections import defaultdict
from ctypes.util import find_library
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace

import pytest

from research.algorithms import ALGORITHMS
from research.parallel.spmd.mesh import AXES
from tests import durations
from tests.durations import function_of, parts_of
from tests.faults import FAULTS
from tests.laws.algorithms import EXAMPLES, PRIVATE, REPLICATED, SYNCHRONOUS
from tests.laws.models import MODELS
from tests.selection import COLLECTED, MARKS_OF_CASES, as_regex, has_collected_all, is_named

ROOT = Path(__file__).parents[1]
LAYOUT = "laws/test_layout.py::test_an_algorithm_computes_*[{name}-{place}]"
RESUME = "laws/test_resume.py::test_an_algorithm_continues_*[{name}]"
COMMUNICATION = "laws/test_communication.py::*[{name}-{place}]"
SCHEDULES = "gpipe", "interleaved", "1f1b", "zb-h1", "zb-v"


def run_pytest(folder, *words):
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *words]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_ADDOPTS": ""}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)


def collected(*words):
    done = run_pytest(ROOT, "--collect-only", *words)
    assert done.returncode == 0, done.stdout[-3000:]
    return [line for line in done.stdout.splitlines() if line.startswith("tests/")]


@pytest.fixture(scope="module")
def suite(pytestconfig):
    """The names of all tests, and of those that CI runs."""
    for extra in ("grpc", "lm_eval", "moto", "ray"):
        if not find_spec(extra):
            pytest.skip(f"some tests are not collected without {extra}")
    if not has_collected_all(pytestconfig):
        return SimpleNamespace(all=collected("-m", ""), in_ci=collected())
    items = pytestconfig.stash[COLLECTED]
    in_ci = [item.nodeid for item in items if not item.get_closest_marker("exhaustive")]
    return SimpleNamespace(all=[item.nodeid for item in items], in_ci=in_ci)


def assert_has(tests, pattern):
    """The `pattern` names a folder, a file, a function or a case."""
    regex = re.compile(rf"tests/{as_regex(pattern)}($|/|::|\[)")
    assert any(map(regex.match, tests)), pattern


def test_make_test_runs_the_main_laws_for_every_family():
    tests = collected("-m", "quick", "tests/laws")
    for name, row in EXAMPLES.items():
        has_replicas = name not in SYNCHRONOUS | PRIVATE
        for law in (LAYOUT, RESUME, *[COMMUNICATION] * has_replicas):
            assert_has(tests, law.format(name=name, place=row.places[0]))
    for law in ("replica", "sensitivity", "errors", "planted_faults"):
        assert_has(tests, f"laws/test_{law}.py")


def test_ci_runs_every_algorithm_model_axis_schedule_and_release(suite):
    for name, row in REPLICATED.items():
        assert_has(suite.in_ci, COMMUNICATION.format(name=name, place=row.places[0]))
    patterns = [f"laws/test_settings.py::*_is_read[{name}]" for name in ALGORITHMS]
    patterns += [f"laws/test_layout_of_models.py::test_*_of_*[{name}-*]" for name in MODELS]
    patterns += [f"laws/test_layout*.py::*_one_device*[*{axis}*]" for axis in AXES]
    patterns.append("laws/test_optimized.py::*_resumes_exactly")
    patterns += [f"parallel/pipelines/test_pipeline.py::*chain_rule[{name}]" for name in SCHEDULES]
    patterns += [f"laws/test_{law}.py" for law in ("precision", "structure", "memory", "entry")]
    for archive in ROOT.glob("tests/releases/*.tar.xz"):
        release = archive.name.removesuffix(".tar.xz")
        patterns.append(f"releases/test_stored_runs.py::test_a_run_evaluates_*[{release}-*]")
    for pattern in patterns:
        assert_has(suite.in_ci, pattern)


def test_ci_keeps_the_tests_that_find_real_faults(suite):
    for fault in FAULTS.values():
        if "found_by" in fault:
            assert_has(suite.in_ci, fault["found_by"])


def test_every_name_in_a_mark_is_that_of_a_case(pytestconfig):
    """It checks the functions that this call has collected, which in CI are all."""
    functions = defaultdict(list)
    for item in pytestconfig.stash[COLLECTED]:
        functions[function_of(item.nodeid)].append(item)
    for function, items in functions.items():
        for mark in filter(None, map(items[0].get_closest_marker, MARKS_OF_CASES)):
            stale = [name for name in mark.args if not any(is_named(x, [name]) for x in items)]
            assert not stale, function


def test_marks_select_single_cases(tmp_path):
    cases = '@pytest.mark.parametrize("x", ["a", "ab", "[c]"])'
    (tmp_path / "test_marks.py").write_text(
        f'import pytest\n@pytest.mark.slow_cases("a")\n{cases}\ndef test_slow(x): pass\n'
        f'@pytest.mark.ci_cases("a*")\n@pytest.mark.quick_cases("ab", "[c]")\n{cases}\n'
        "def test_kept(x): pass\n"
    )

    def selected(marks):
        words = "--disable-plugin-autoload", "-p", "tests.selection", "--collect-only", "-m", marks
        return re.findall(r"(?m)^test_marks.py::test_(.*)", run_pytest(tmp_path, *words).stdout)

    assert selected("exhaustive") == ["slow[a]", "kept[[c]]"]
    assert selected("quick") == ["kept[ab]"]


@pytest.mark.parametrize(
    ("source", "passes"),
    [
        ("def test(): pytest.skip('no compiler')", False),
        ("@pytest.mark.skipif(True, reason='no data')\ndef test(): pass", False),
        ("pytest.importorskip('not_installed')", False),
        ("def test(): pytest.skip('XLA has other kernels elsewhere')", True),
    ],
    ids=["call", "mark", "module", "expected"],
)
def test_an_unexpected_skip_fails(source, passes, tmp_path):
    (tmp_path / "test_skip.py").write_text(f"import pytest\n{source}\n")
    done = run_pytest(tmp_path, "--disable-plugin-autoload", "-p", "tests.selection", "--no-skips")
    assert (done.returncode == 0) == passes
    assert ("unexpected skip" not in done.stdout) == passes


@pytest.mark.parametrize(("words", "outcome"), [([], "1 skipped"), (["--no-skips"], "1 failed")])
def test_a_download_skips_offline_but_not_in_ci(words, outcome, tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    source = "import pytest\n@pytest.mark.downloads\ndef test(): raise ConnectionError\n"
    (tmp_path / "test_download.py").write_text(source)
    done = run_pytest(tmp_path, "--disable-plugin-autoload", "-p", "tests.selection", *words)
    assert outcome in done.stdout


def test_a_measured_case_has_its_own_seconds_and_others_keep_the_mean(tmp_path, monkeypatch):
    monkeypatch.setattr(durations, "FILE", tmp_path / "seconds")
    monkeypatch.setattr(durations, "STORED", {"f": 600, "f[old]": 7})
    measured = {"tests/f[slow]": 30, "tests/f[fast]": 0.1, "tests/g": 0.1, "tests/h": 0.1}
    durations.store(measured, exhaustive={"tests/h"})
    stored = json.loads(durations.FILE.read_text())
    assert stored == {"f": 600, "f[old]": 7, "f[slow]": 30, "f[fast]": 0.1, "h": 0.1}
    assert [durations.seconds(f"tests/f[{case}]") for case in ("old", "new")] == [7, 600]


ALLOCATORS = """
import pathlib, subprocess
def test():
    assert "libtcmalloc" in pathlib.Path("/proc/self/maps").read_text()
    assert b"libtcmalloc" not in subprocess.check_output(["cat", "/proc/self/maps"])
"""


@pytest.mark.exhaustive
def test_a_worker_has_the_fast_allocator_and_its_commands_have_the_usual_one(tmp_path):
    if sys.platform != "linux" or not find_library("tcmalloc_minimal"):
        pytest.skip("needs bash .ci/system_packages")
    (tmp_path / "test_maps.py").write_text(ALLOCATORS)
    plugins = "--disable-plugin-autoload", "-p", "xdist.plugin", "-p", "tests.allocator"
    done = run_pytest(tmp_path, *plugins, "-n", "1")
    assert done.returncode == 0, done.stdout + done.stderr


def test_fuzzing_gives_new_seeds_until_its_time_is_up(tmp_path):
    (tmp_path / "test_random.py").write_text(
        "import pytest, time\ndef test_plain(): pass\n"
        "@pytest.mark.fuzz(seeds=[7])\ndef test_drawn(seed): time.sleep(0.1)\n"
    )

    def passed(*words):
        done = run_pytest(tmp_path, "--disable-plugin-autoload", "-p", "tests.fuzz", "-rp", *words)
        assert done.returncode == 0, done.stdout
        return re.findall(r"PASSED \S+::test_(.*)", done.stdout)

    assert passed() == ["plain", "drawn[7]"]
    cases = passed("--fuzz", "0.03", "--first-seed", "5000")
    assert 1 <= len(cases) <= 19  # 1.8 seconds
    assert all(re.fullmatch(r"drawn\[5\d\d\d\]", case) for case in cases)


def test_parts_have_equal_times():
    assert list(parts_of([6, 1, 2, 3, 4, 2], 3)) == [1, 2, 2, 2, 3, 3]


def test_the_parts_together_run_every_test_once(tmp_path):
    (tmp_path / "test_five.py").write_text("".join(f"def test_{n}(): pass\n" for n in range(5)))
    options = "--disable-plugin-autoload", "-p", "tests.durations", "--collect-only", "--part"
    first, second, third = (run_pytest(tmp_path, *options, f"{n}/2") for n in (1, 2, 3))
    assert "::" in first.stdout and "::" in second.stdout
    assert re.findall(r"::test_(\d)", first.stdout + second.stdout) == list("01234")
    assert third.returncode and "but is 3/2" in third.stderr
