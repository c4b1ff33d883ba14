"""`research reproduce --confirm`: it passes today's results, and fails for planted faults."""

import json
import os
import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import jax
import numpy as np
import pytest

from research import Experiment, ImagesConfig, LinearConfig, MeshConfig, RunConfig
from research.algorithms import DPSGD, DiLoCo
from research.algorithms.replicated import diloco
from research.data import load_data
from research.errors import RunError, UserError
from research.run_folder.storage.environment import versions
from research.run_folder.storage.logs.metrics import read
from research.tools.cli.main import main
from research.tools.reproduction.catalog import DEFAULT, FULL, names, summary
from research.tools.reproduction.confirm import compare_with_curve, compare_with_seeds
from research.tools.reproduction.confirmation import checked_results, read_record
from research.tools.reproduction.curves import deciding_settings, first_steps, read_trainings
from research.tools.reproduction.definition import load_reproduction
from research.tools.reproduction.measurements import read_rows
from research.tools.reproduction.report import BEGIN, END

EXPERIMENTS = Path(__file__).parents[3] / "experiments"
VERSION = versions()["reigen"]

TINY = '''"""A tiny experiment: digits by a linear model."""

from research.algorithms import DiLoCo
from research.experiment import *
from research.tools.reproduction.reproduce import Measurement, Reproduction


def variants(quick):
    experiment = Experiment(
        model=LinearConfig(),
        data=ImagesConfig("digits", batch=64),
        algorithm=DiLoCo(replicas=2, period=2),
        optimizer=SGD(learning_rate=0.1, schedule="constant", clip=None),
        mesh=MeshConfig(data=1),
        run=RunConfig(steps=6, log_every=1, checkpoint_every=0, tensorboard=False),
    )
    return {"DiLoCo": experiment}


def counted(results):
    return [Measurement("pixels", 64, "")]


def measure(results):
    return [Measurement("loss", results.last("DiLoCo", "loss"), "nats"), *counted(results)]


reproduction = Reproduction(
    variants, (0, 1), measure, lambda axes, results: None, first_steps=5, without_training=counted
)
'''
PAPER = {"title": "A paper", "authors": "Nobody", "year": 2020, "url": "", "numbers": []}


def command(folder, *more):
    options = ["--experiments", folder.parent, "--run.directory", folder.parents[1] / "runs", *more]
    return ["reproduce", folder.name, *map(str, options)]


def must_fail(words):
    with pytest.raises(SystemExit) as end:
        main(words)
    assert end.value.code == 1


def edit(path, old, new):
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


def new_experiment(parent, code):
    folder = parent / "experiments" / "tiny_2020"
    folder.mkdir(parents=True)
    (folder / "experiment.py").write_text(code)
    (folder / "paper.json").write_text(json.dumps(PAPER))
    (folder / "README.md").write_text(f"{BEGIN}\n{END}\n")
    return folder


@pytest.fixture(scope="module")
def reproduced(tmp_path_factory):
    """Returns the folder of the tiny experiment with its results. No test may change it."""
    folder = new_experiment(tmp_path_factory.mktemp("reproduced"), TINY)
    assert main(command(folder)) == 0
    return folder


@pytest.fixture
def tiny(reproduced, tmp_path):
    """Returns a copy at another place, without the runs."""
    return Path(shutil.copytree(reproduced, tmp_path / "experiments" / reproduced.name))


def test_a_stored_curve_is_what_its_run_has_logged(reproduced):
    [training] = read_trainings(reproduced / "curves.json")
    variant = training.variants["DiLoCo"]
    assert variant.seeds == [0, 1] and variant.settings["run.steps"] == 6
    for seed, curve in zip(variant.seeds, variant.curves, strict=True):
        records = read(reproduced.parents[1] / f"runs/DiLoCo-seed{seed}/metrics.jsonl")[:5]
        for metric in ("step", "loss", "parameter_norm", "bytes_sent_total"):
            # The file has seven digits.
            assert curve[metric] == pytest.approx([each[metric] for each in records], rel=1e-6)


def test_only_a_record_changes_the_page_and_the_table(tiny, capsys):
    before = {path: path.read_bytes() for path in tiny.glob("*.*")}
    assert main(command(tiny, "--confirm")) == 0
    assert "2 stored results: confirmed: 2\n" in capsys.readouterr().out
    assert {path: path.read_bytes() for path in tiny.glob("*.*")} == before
    assert f"| {VERSION} | **none** |" in summary(tiny.parent)

    edit(tiny / "results.json", f'"reigen": "{VERSION}"', '"reigen": "0.1.0"')
    assert main(["reproduce", "--experiments", str(tiny.parent), "--confirm", "--record"]) == 0
    page = (tiny / "README.md").read_text()
    assert f"Reigen 0.1.0 made these results. Reigen {VERSION} last confirmed them." in page
    assert "the first 5 steps of one seed of each variant equal the stored curves" in page
    assert f"| 0.1.0 | {VERSION} |" in summary(tiny.parent)


def test_a_broken_update_rule_is_found_and_the_last_confirmation_stays(tiny, capsys, monkeypatch):
    assert main(command(tiny, "--confirm", "--record")) == 0
    edit(tiny / "confirmation.json", VERSION, "0.2.0")
    outer_step = diloco.outer_step

    def without_old_velocity(parameters, velocity, delta, *arguments, **keywords):
        zeros = jax.tree.map(lambda x: 0 * x, velocity)
        return outer_step(parameters, zeros, delta, *arguments, **keywords)

    monkeypatch.setattr(diloco, "outer_step", without_old_velocity)
    must_fail(command(tiny, "--confirm", "--record"))
    assert "2 stored results: confirmed: 1, differs: 1\n" in capsys.readouterr().out
    page = (tiny / "README.md").read_text()
    assert "Not confirmed (differs), 1 of 2 results (loss): in `DiLoCo`, loss at step 5" in page
    assert "An earlier check with Reigen 0.2.0 had confirmed them." in page
    assert f"| {VERSION}: **1 of 2** |" in summary(tiny.parent)


def test_a_rate_that_is_one_percent_off_is_found_by_the_curve_alone(tiny, capsys):
    """The stored setting and the logged rate get the fault too, so only the weights show it."""
    edit(tiny / "experiment.py", "learning_rate=0.1,", "learning_rate=0.101,")
    content = json.loads((tiny / "curves.json").read_text())
    [training] = content["trainings"]
    training["shared_settings"]["optimizer.learning_rate"] = 0.101
    training["variants"]["DiLoCo"]["curves"][0].pop("learning_rate")
    (tiny / "curves.json").write_text(json.dumps(content))
    must_fail(command(tiny, "--confirm"))
    assert "DiLoCo: differs (loss at step" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ("steps=6", "steps=60", "run.steps is now 60, and was 6"),
        ('{"DiLoCo": e', '{"other": e', "the experiment no longer has this variant"),
        ('"pixels", 64', '"pixels", 65', "(pixels): it is now 65, and was 64"),
    ],
)
def test_a_change_that_the_first_steps_cannot_show_is_found(tiny, capsys, old, new, reason):
    edit(tiny / "experiment.py", old, new)
    must_fail(command(tiny, "--confirm"))
    assert reason in capsys.readouterr().out


@pytest.mark.parametrize(
    "algorithm", [DiLoCo(schedule="scan"), DPSGD(microbatch=32)], ids=["schedule", "microbatch"]
)
def test_a_setting_that_an_estimate_now_chooses_is_left_to_the_curve(algorithm):
    def settings(algorithm):
        return deciding_settings(Experiment(algorithm=algorithm))

    assert settings(algorithm) == settings(type(algorithm)())


def test_a_result_without_its_curve_is_named_and_not_confirmed(tiny, capsys):
    """Releases up to 0.11 stored no curves."""
    (tiny / "curves.json").unlink()
    assert main(command(tiny, "--confirm", "--record")) == 0
    assert "2 stored results: confirmed: 1, not run: 1\n" in capsys.readouterr().out
    page = (tiny / "README.md").read_text()
    assert "Not confirmed (not run), 1 of 2 results (loss): no curve is stored for them" in page


def test_another_value_inherits_neither_curve_nor_confirmation(tiny, capsys):
    assert main(command(tiny, "--confirm", "--record")) == 0
    edit(tiny / "results.json", repr(read_rows(tiny / "results.json")[0].ours), "0.5")
    assert f"| {VERSION}: **1 of 2** |" in summary(tiny.parent)
    must_fail(command(tiny, "--confirm"))
    assert "no longer confirmed: tiny_2020" in capsys.readouterr().out


def test_missing_data_fail_the_command_until_they_are_back(tiny, capsys, monkeypatch):
    def refuse(config):
        raise UserError("the digits are missing")

    assert main(command(tiny, "--confirm", "--record")) == 0
    monkeypatch.setattr(ImagesConfig, "load", refuse)
    for _ in range(2):
        must_fail(command(tiny, "--confirm", "--record"))
        assert "(not run), 1 of 2 results (loss): in `DiLoCo`, the dig" in capsys.readouterr().out
    monkeypatch.undo()
    assert main(command(tiny, "--confirm")) == 0


def test_data_that_differ_only_outside_of_the_first_batches_are_found(tiny, capsys, monkeypatch):
    load = ImagesConfig.load
    monkeypatch.setattr(ImagesConfig, "load", lambda self: replace(load(self), digest="0" * 64))
    must_fail(command(tiny, "--confirm"))
    assert "in `DiLoCo`, its data have changed" in capsys.readouterr().out


def test_a_variant_without_a_stored_curve_is_named(tiny, capsys):
    edit(tiny / "experiment.py", '{"DiLoCo": e', '{"new": experiment, "DiLoCo": e')
    assert main(command(tiny, "--confirm")) == 0
    assert "not checked, because they have no stored curve: new\n" in capsys.readouterr().out


def test_a_loop_cannot_hide_a_variant_of_its_name(tiny, mistake):
    loops = "own_loops={'DiLoCo': OwnLoop({}, lambda seed, steps: [1.0] * steps)}"
    edit(tiny / "experiment.py", "first_steps=5", f"first_steps=5, {loops}")
    edit(tiny / "experiment.py", "import Measurement,", "import Measurement, OwnLoop,")
    assert "'DiLoCo' names both a variant and" in mistake(*command(tiny, "--confirm"))
    assert "'DiLoCo' names both a variant and" in mistake(*command(tiny))


def test_the_source_of_another_python_is_missing_data_and_no_difference(tiny, capsys):
    edit(tiny / "curves.json", '"data.name"', '"data.source": "python_stdlib", "data.name"')
    assert main(command(tiny, "--confirm")) == 0
    assert "2 stored results: confirmed: 2\n" in capsys.readouterr().out
    edit(tiny / "results.json", f'"python": "{versions()["python"]}"', '"python": "3.9.0"')
    assert main(command(tiny, "--confirm")) == 0
    printed = capsys.readouterr().out
    assert "(not run), 1 of 2 results (loss): their text is the source of Python 3.9.0" in printed


def test_a_new_result_starts_unchecked_even_with_the_old_value(reproduced, tiny):
    shutil.copytree(reproduced.parents[1] / "runs", tiny.parents[1] / "runs")
    assert main(command(tiny, "--confirm", "--record")) == 0
    assert main(command(tiny)) == 0
    assert f"| {VERSION} | **none** |" in summary(tiny.parent)


def test_runs_of_other_code_get_no_curve_from_todays(reproduced, tiny, monkeypatch, capfd):
    runs = shutil.copytree(reproduced.parents[1] / "runs", tiny.parents[1] / "runs")
    for path in runs.glob("*/first_*_steps.json"):
        path.unlink()
    monkeypatch.setattr("research.tools.reproduction.reproduce.source_files", list)
    assert main(command(tiny)) == 0
    assert "gets no curves, because other code" in "".join(capfd.readouterr())
    assert not (tiny / "curves.json").exists()


def test_other_random_numbers_are_compared_with_the_seeds(tiny, capsys):
    edit(tiny / "experiment.py", "first_steps=5", "first_steps=5, random_stream=1")
    assert main(command(tiny, "--confirm")) == 0
    printed = capsys.readouterr().out
    assert "2 stored seeds predict" in printed and "confirmed: 1, undecided: 1\n" in printed


IN_A_LOOP = '''"""Gradient descent on x², without a run."""

from research.tools.reproduction.reproduce import Measurement, OwnLoop, Reproduction

STEPS, RATE = 20, 0.25


def losses(seed, steps):
    return [((seed + 1) * (1 - 2 * RATE) ** step) ** 2 for step in range(steps)]


def measure(results):
    return [Measurement("loss", [losses(seed, STEPS)[-1] for seed in results.seeds], "")]


reproduction = Reproduction(
    lambda quick: {},
    (0, 1),
    measure,
    lambda axes, results: None,
    first_steps=3,
    own_loops={"descent": OwnLoop({"steps": STEPS, "shape": (1,)}, losses)},
)
'''


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ("20, 0.26", "in `descent`, loss at step 2 is now 0.2304, and was 0.25"),
        ("30, 0.25", "in `descent`, steps is now 30, and was 20"),
        ("20, float('inf')", "in `descent`, its finite losses now end at step 1, and ended at 3"),
    ],
)
def test_a_loop_of_the_experiment_is_confirmed_like_a_run(tmp_path, capsys, change, reason):
    folder = new_experiment(tmp_path, IN_A_LOOP)
    assert main(command(folder)) == 0
    [training] = read_trainings(folder / "curves.json")
    assert training.variants["descent"].curves[1] == {"step": [1, 2, 3], "loss": [4, 1, 0.25]}
    assert main(command(folder, "--confirm")) == 0
    assert "1 stored results: confirmed: 1\n" in capsys.readouterr().out
    edit(folder / "experiment.py", "20, 0.25", change)
    must_fail(command(folder, "--confirm"))
    assert reason in capsys.readouterr().out


@pytest.mark.parametrize(
    ("old", "new", "sentence"),
    [
        (", losses)}", ", lambda seed, steps: [1.0])}", "returned 1 losses for 3 steps"),
        (", losses)}", ", lambda seed, steps: [])}", "returned 0 losses for 3 steps"),
        (", losses)}", ", lambda seed, steps: 1.0)}", "must return a list with one number"),
        (", losses)}", ", lambda seed, steps: None)}", "must return a list with one number"),
        (", losses)}", ", lambda seed, steps: ({}, [1.0]))}", "must return a list with one number"),
        (", losses)}", ", lambda steps: [1.0] * steps)}", "must take two arguments"),
        ('"shape": (1,)', '"optimizer": losses', "must be a dict of numbers, texts and lists"),
        ('OwnLoop({"steps": STEPS, "shape": (1,)}, losses)', "losses", "own_loops must be a dict"),
        ('{"descent": OwnLoop', '{"descent", print', "own_loops must be a dict"),
        ("first_steps=3", "without_training=lambda: []", "must take one argument"),
    ],
)
def test_a_mistake_in_a_loop_gets_one_sentence(tmp_path, mistake, old, new, sentence):
    folder = new_experiment(tmp_path, IN_A_LOOP)
    edit(folder / "experiment.py", old, new)
    assert sentence in mistake(*command(folder))


def test_a_confirmation_counts_only_the_steps_before_a_loop_diverges(tmp_path, capsys):
    folder = new_experiment(tmp_path, IN_A_LOOP)
    edit(folder / "experiment.py", ", losses)}", ", lambda seed, steps: [2, 1, float('nan')])}")
    assert main(command(folder, "--seeds", 4)) == 0
    assert main(command(folder, "--confirm")) == 0
    assert "the first 2 steps of one seed" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("tolerances", "text"),
    [
        # The largest difference is 0.25 - 0.2304, and the largest loss is 1.
        ({"desc*": 0.02}, "equal the stored curves within 2 % for `descent`."),
        ({"desc*": 0.019}, "descent: differs"),
        ({"other": 0.02}, "descent: differs"),
    ],
)
def test_a_wider_tolerance_holds_for_its_variants_and_is_stated(tmp_path, capsys, tolerances, text):
    folder = new_experiment(tmp_path, IN_A_LOOP)
    assert main(command(folder)) == 0
    edit(folder / "experiment.py", "20, 0.25", "20, 0.26")
    edit(folder / "experiment.py", "first_steps=3", f"first_steps=3, curve_tolerances={tolerances}")
    with suppress(SystemExit):
        main(command(folder, "--confirm"))
    assert text in capsys.readouterr().out


CHAOS = TINY.replace("LinearConfig()", "Logistic()").replace(
    "DiLoCo(replicas=2, period=2)", "Synchronous()"
)
CHAOS = CHAOS.replace("first_steps=5", "first_steps=30").replace("steps=6", "steps=30")
CHAOS = CHAOS.replace(
    "def variants",
    """import dataclasses
import jax
import jax.numpy as jnp
from flax import nnx
from research.algorithms import Synchronous

START = 0.3


@jax.custom_vjp
def logistic(x):
    return x


# With 64 examples and the rate 0.1, x becomes 3.9 x (1 - x), which amplifies any error.
logistic.defvjp(lambda x: (x, x), lambda x, _: (640 * (x - 3.9 * x * (1 - x)),))


class Map(nnx.Module):
    def __init__(self):
        self.x = nnx.Param(jnp.float32(START))

    def __call__(self, images):
        return jnp.tile(logistic(self.x[...]) * jnp.arange(10), (len(images), 1))


@dataclasses.dataclass(frozen=True)
class Logistic:
    def build(self, specification, rngs):
        return Map()


def variants""",
)


# The first step leads from 0.3 to 0.82, where any error decides the second one.
SUDDEN_CHAOS = CHAOS.replace(
    "3.9 * x * (1 - x)", "jnp.where(x < 0.5, 3.9 * x * (1 - x), jnp.sin(1e6 * x) ** 2)"
).replace("first_steps=30", "first_steps=5")


@pytest.mark.ci_cases("0.31-False-slow")
@pytest.mark.parametrize("code", [CHAOS, SUDDEN_CHAOS], ids=["slow", "sudden"])
@pytest.mark.parametrize(("start", "is_confirmed"), [(0.3000001, True), (0.31, False)])
def test_a_chaotic_curve_counts_as_far_as_a_perturbed_run_follows(
    tmp_path, capsys, code, start, is_confirmed
):
    folder = new_experiment(tmp_path, code)
    assert main(command(folder, "--seeds", 0)) == 0
    edit(folder / "experiment.py", "START = 0.3", f"START = {start}")
    with suppress(SystemExit):
        main(command(folder, "--confirm"))
    printed = capsys.readouterr().out
    assert ("is compared only in part" in printed) is is_confirmed
    assert ("DiLoCo: differs" in printed) is not is_confirmed


@pytest.mark.exhaustive
def test_all_papers_are_checked_also_if_one_differs_or_is_killed(tmp_path, capsys):
    right = new_experiment(tmp_path, IN_A_LOOP)
    assert main(command(right)) == 0
    wrong = Path(shutil.copytree(right, right.with_name("wrong_2020")))
    edit(wrong / "experiment.py", "20, 0.25", "20, 0.26")
    killed = Path(shutil.copytree(right, right.with_name("killed_2020")))
    edit(
        killed / "experiment.py",
        "STEPS, RATE =",
        "import os\nos.kill(os.getpid(), 9)\nSTEPS, RATE =",
    )
    capsys.readouterr()
    must_fail(["reproduce", "--experiments", str(right.parent), "--confirm", "--record"])
    printed = capsys.readouterr().out
    assert "killed_2020: its process was killed" in printed
    assert "loss at step 2 is now 0.2304" in printed
    assert printed.endswith(
        "2 stored results: confirmed: 1, differs: 1\n"
        "results differ, or are no longer confirmed: killed_2020, wrong_2020\n"
        "If a change is intended, make new results with `research reproduce NAME`.\n"
    )
    assert read_record(right / "confirmation.json")[0].verdict == "confirmed"


def curve(loss, rate=0.1):
    return {"step": [1, 2], "loss": [loss + 0.5, loss - 0.5], "learning_rate": [rate, rate]}


@pytest.mark.parametrize(
    ("today", "losses", "verdict"),
    [
        # From a table, t(0.995) is 9.925 for 3 seeds. So the interval is 2 ± 9.925·0.01·√(4/3),
        # which is 2 ± 0.1146.
        (curve(2.114), (1.99, 2.0, 2.01), "confirmed"),
        (curve(2.115), (1.99, 2.0, 2.01), "differs"),
        (curve(1.885), (1.99, 2.0, 2.01), "differs"),
        (curve(2.0, rate=0.11), (1.99, 2.0, 2.01), "differs"),
        ({"step": []}, (1.99, 2.0, 2.01), "differs"),
        (curve(2.0), (1.9, 2.0, 2.1), "undecided"),
        (curve(2.0), (2.0,), "undecided"),
    ],
)
def test_the_spread_of_the_seeds_confirms_only_if_it_could_have_failed(today, losses, verdict):
    assert compare_with_seeds(today, [*map(curve, losses)]).verdict == verdict


@pytest.mark.parametrize(
    ("today", "stored", "verdict"),
    [
        (curve(2.002), curve(2.0), "confirmed"),  # 0.1 % of the largest loss is 0.0025
        (curve(2.003), curve(2.0), "differs"),
        ({"step": [1], "loss": [2.5], "learning_rate": [0.1]}, curve(2.0), "differs"),
        (curve(2.0), {"step": []}, "differs"),
        ({"step": []}, {"step": []}, "undecided"),
        ({"step": [1], "loss": [2.5]}, {"step": [1], "loss": [2.5]}, "undecided"),  # no update
        ({"step": [1], "loss": [2.6]}, {"step": [1], "loss": [2.5]}, "differs"),
    ],
)
def test_a_curve_must_have_the_stored_values_and_diverge_where_it_did(today, stored, verdict):
    assert compare_with_curve(today, stored).verdict == verdict


@pytest.mark.parametrize(("distance", "verdict"), [(3e-6, "confirmed"), (1e-3, "differs")])
def test_the_distance_of_equal_replicas_may_be_any_rounding_error(distance, verdict):
    stored = curve(2.0) | {"parameter_norm": [20, 20], "consensus_distance": [1e-6, 1e-6]}
    today = stored | {"consensus_distance": [1e-6, distance]}
    assert compare_with_curve(today, stored).verdict == verdict


@pytest.mark.exhaustive
def test_the_noise_of_a_private_curve_follows_from_its_seed():
    experiment = Experiment(
        model=LinearConfig(),
        data=ImagesConfig("digits", batch=64),
        algorithm=DPSGD(delta=1e-4, noise_multiplier=1.3),
        mesh=MeshConfig(data=1),
        run=RunConfig(steps=2),
    )
    first, second = (first_steps(experiment, 2) for _ in range(2))
    assert first == second and np.all(np.diff(first["epsilon"]) > 0)


def test_errors_are_one_sentence(tiny, mistake):
    assert "leave out --quick" in mistake(*command(tiny, "--confirm", "--quick"))
    assert "add it, or leave --record out" in mistake(*command(tiny, "--record"))
    edit(tiny / "curves.json", '"loss": [', '"lost": [')
    assert "curves.json is damaged" in mistake(*command(tiny, "--confirm"))
    (tiny / "confirmation.json").write_text('[{"name": 3}]')
    assert "confirmation.json is damaged" in mistake(*command(tiny, "--confirm"))
    (tiny / "results.json").unlink()
    assert "tiny_2020 has none: make them with" in mistake(*command(tiny, "--confirm"))


# The experiments of this project ------------------------------------------------------------------

every_experiment = pytest.mark.parametrize("name", list(names(EXPERIMENTS)))


@every_experiment
def test_this_version_has_checked_every_published_result(name):
    """A release raises the version, so this test fails until `make confirm` has run."""
    for form in (DEFAULT, FULL):
        rows = read_rows(EXPERIMENTS / name / form.results)
        results = checked_results(rows, read_record(EXPERIMENTS / name / form.confirmation))
        assert {result.version for result in results} <= {VERSION}, "run `make confirm`"


@pytest.mark.exhaustive
@every_experiment
def test_todays_code_confirms_the_published_results(name, research):
    """The command fails if a result differs, or has lost its published confirmation."""
    if (EXPERIMENTS / name / "curves.json").exists() and "RESEARCH_DATA" not in os.environ:
        reproduction = load_reproduction(EXPERIMENTS / name / "experiment.py")
        data = [each.data for each in reproduction.variants(False).values()]
        try:
            load_data([*data, *reproduction.other_data][0])
        except (UserError, RunError) as error:
            pytest.skip(f"RESEARCH_DATA is not set, and the download failed: {error}")
    # The programs that XLA has optimized for GPUs are what some papers measure.
    optimized = {"JAX_DISABLE_MOST_OPTIMIZATIONS": "0", "XLA_FLAGS": ""}
    process = research.start("reproduce", name, "--confirm", **optimized)
    output, errors = process.communicate()
    assert process.returncode == 0 and " stored results: " in output, output + errors
