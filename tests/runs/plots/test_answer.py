"""A view begins with its answer, and names rows and columns in the user's own words."""

import inspect
import io
import re
from dataclasses import replace
from html.parser import HTMLParser
from importlib.util import find_spec
from pathlib import Path

import jax
import jax.numpy as jnp
import pytest

import research
from research.cost.advice import best_change
from research.cost.inspect_program import Memory, Pipeline
from research.errors import UserError
from research.hosts.system.hardware import GPUS
from research.parallel.compiling.step_time import Causes, StepTime
from research.parallel.rewrites.attention.replacement import WITHOUT_KERNEL
from research.runs.plots.answer import answer
from research.runs.plots.console import report_console
from research.runs.plots.inspection import print_inspection
from research.runs.plots.planning import report, time_over_memory
from tests.runs.test_exploration import EXPERIMENT, HOSTILE, loss, own_step

H100 = GPUS["h100"]
GB = 10**9


@pytest.fixture(scope="module")
def scanned():
    return research.inspect(EXPERIMENT, mesh={"data": 1, "fsdp": 4}, compute={"remat": "none"})


def on_h100(inspection, mesh, state=1, activations=1, causes=None, **choices):
    """Returns an inspection with a step of 1 s, whose sizes are given in GB."""
    quarter, temporary = state * GB // 4, activations * GB
    total = state * GB + temporary
    causes = causes or Causes()
    waiting = sum(causes.waiting.values())
    return replace(
        inspection,
        device=H100.name,
        mesh=dict.fromkeys(inspection.mesh, 1) | mesh,
        memory=Memory(quarter, quarter, 2 * quarter, 0, temporary, temporary + quarter, total),
        time=StepTime(0.9 - waiting, 0.1, waiting, (), causes=causes),
        choices=replace(inspection.choices, **{"rows": 64, "remat": None} | choices),
    )


RECOMPUTES = Causes(recomputation=0.2, recomputed_bytes=30 * GB)
IN_OWN_SCAN = {"causes": RECOMPUTES, "has_own_scan": True}
WAITS = Causes(waiting={"tensor": 0.6})


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("mesh", "figures", "settings"),
    [
        ({"data": 8}, {"state": 80}, {"mesh.data": 1, "mesh.fsdp": 8}),
        ({"fsdp": 8}, {"activations": 200}, {"optimizer.microbatches": 4}),  # 50 GB of 72
        ({"fsdp": 8}, {"causes": RECOMPUTES, "remat": "full"}, {"compute.remat": None}),
        ({"fsdp": 8}, {"causes": RECOMPUTES, "remat": "full", "activations": 50}, None),
        ({"fsdp": 8}, IN_OWN_SCAN | {"remat": "full"}, {"compute.remat": "dots"}),
        ({"fsdp": 8}, IN_OWN_SCAN | {"remat": "dots"}, None),
        ({"tensor": 8}, {"causes": WAITS}, {"mesh.tensor": 1, "mesh.data": 8}),
        ({"tensor": 8}, {"causes": WAITS, "rows": 4}, None),  # too few rows for 8 devices
        ({"tensor": 8}, {"causes": WAITS, "state": 20}, None),  # 160 GB if it is replicated
    ],
)
def test_a_suggested_change_fits_the_memory_and_the_batch(scanned, mesh, figures, settings):
    change = best_change(on_h100(scanned, mesh, **figures), H100)
    assert (change and change.settings) == settings


@pytest.mark.exhaustive
def test_the_answer_says_why_attention_has_no_fused_kernel(scanned):
    note = f"attention runs blockwise, {WITHOUT_KERNEL} it has a cap at model.py:12"
    passes = {"rewritten": f"{note}; the head runs in 3 chunks of tokens at model.py:30"}
    blockwise = replace(on_h100(scanned, {"data": 8}), passes=passes)
    advice = answer(blockwise, "python").sentences["try"]
    assert advice.endswith("attention, which has none because it has a cap at model.py:12")


def test_idle_stages_get_more_microbatches(scanned):
    pipeline = Pipeline("1f1b", 4, 4, 1, 14, 14, 3 / 7, 1, "")
    staged = replace(on_h100(scanned, {"stage": 4}, microbatches=4, rows=8), pipeline=pipeline)
    change = best_change(staged, H100)
    # (M + S - 1) / M falls from 7/4 to 11/8. The further reads of the weights take 2 ms.
    assert change.settings == {"optimizer.microbatches": 8}
    assert change.seconds == pytest.approx(1 - (11 / 8) / (7 / 4), abs=0.005)


@pytest.mark.parametrize(
    ("front_end", "words"),
    [
        ("command", "--mesh.data 1 --mesh.fsdp 4: an estimated 60.0 GB less"),
        ("python", 'mesh={"data": 1, "fsdp": 4}: an estimated'),
        ("shard", 'mesh={"fsdp": 4, "tensor": 2}: an estimated'),
    ],
)
def test_a_change_is_spelled_for_its_front_end(scanned, front_end, words):
    sentences = answer(on_h100(scanned, {"data": 4, "tensor": 2}, state=80), front_end).sentences
    assert [*sentences] == ["fits", "step", "limited by", "try"]
    assert sentences["fits"].startswith("no") and sentences["try"].startswith(words)


def test_a_comparison_says_first_that_no_step_fits(scanned):
    steps = [on_h100(scanned, {"data": size}, state=80) for size in (2, 4)]
    assert repr(research.inspect(steps)).startswith("fits: none")


def test_all_tables_are_folded_below_the_answer(scanned):
    first, _, folded = scanned._repr_html_().partition("<details>")
    assert "topology=&quot;h100:4&quot;" in first and "<table" not in first and "<table" in folded
    print_inspection(scanned, report_console(printed := io.StringIO()))
    assert printed.getvalue().startswith("fits") and "--topology h100:4" in printed.getvalue()


def test_the_all_gathers_of_a_scan_name_their_parameters(scanned):
    gathers = scanned.tables["messages"].query("collective == 'all-gather'")
    names = " ".join(gathers["parameter"])
    assert gathers["parameter"].all() and "up/kernel" in names and "down/kernel" in names


class Page(HTMLParser):
    """The tags and the text of a view."""

    def __init__(self, view):
        super().__init__()
        self.tags, self.text = [], ""
        self.feed(view._repr_html_())

    def handle_starttag(self, tag, attributes):
        self.tags.append((tag, dict(attributes)))

    def handle_data(self, text):
        self.text += text


def assert_names_stay_text(view):
    page = Page(view)
    assert HOSTILE in page.text
    assert not any("onerror" in attributes for _, attributes in page.tags)


def test_a_chosen_and_a_stated_plan_are_named_only_by_what_a_user_can_state():
    steps = own_step(), own_step(mesh={"data": 1})
    comparison = research.inspect([research.inspect(*step) for step in steps])
    named = {name for text in comparison.table["name"] for name in re.findall(r"(\w+)=", text)}
    assert named <= inspect.signature(research.shard).parameters.keys()


def test_a_split_by_rows_differs_from_one_by_columns_in_name_and_picture():
    rules = ("tensor", None), (None, "tensor")
    steps = (own_step(mesh={"tensor": 2}, rules={"*onerror*": rule}) for rule in rules)
    comparison = research.inspect([research.inspect(*step) for step in steps])
    assert [*comparison.table["name"]] == [f"rules['*onerror*']={rule}" for rule in rules]
    for axes, is_by_rows in zip(comparison.picture.axes, (True, False), strict=True):
        [first, second] = axes.patches[:2]  # of the largest array, which comes first
        assert (first.get_x() == second.get_x()) == is_by_rows
    named = [replace(comparison[n], settings={"model.name": HOSTILE * n}) for n in (0, 1)]
    assert_names_stay_text(research.inspect(named))


def test_a_step_of_shard_has_the_formulas_and_names_of_an_experiment():
    # With ZeRO-3, XLA would send this small batch in place of the weights.
    found = research.inspect(*own_step(mesh={"fsdp": 4}, zero=2))
    # Both matmuls run forward and twice backward, but the examples need no gradient.
    assert (found.unit, found.flops) == ("examples", 5 * 2 * 16 * 64)
    assert any(f"weights/{HOSTILE}" in row["parameter"] for row in found.messages)
    assert_names_stay_text(found)
    print_inspection(found, report_console(printed := io.StringIO()))
    assert HOSTILE in printed.getvalue()
    [gradients] = research.inspect(*own_step(mesh={"data": 4})).traffic
    assert gradients.expected == 2 * 3 / 4 * found.parameters * 4  # a ring's all-reduce


@pytest.mark.exhaustive
@pytest.mark.skipif(not find_spec("jax_plugins"), reason="needs the GPU compiler")
def test_a_step_of_shard_gains_on_absent_gpus_what_its_answer_estimates():
    shapes = {"up": (2048, 8192), HOSTILE: (8192, 2048)}
    weights = {name: jax.ShapeDtypeStruct(shape, jnp.float32) for name, shape in shapes.items()}
    x = jax.ShapeDtypeStruct((32768, 2048), jnp.float32)

    def inspected(**settings):
        sharded = research.shard(loss, weights, x, mesh={"fsdp": -1}, **settings)
        step = sharded.jit(lambda weights, x: sharded.value_and_grad(weights, x))
        found = research.inspect(step, weights, x, topology="h100:4")
        assert (found.mesh["fsdp"], found.device) == (4, H100.name)
        assert [*sharded.mesh.devices.flat] == jax.devices()  # it is back on its own devices
        return found

    before = inspected()
    slowest = before.time.kernels[0]
    assert slowest.operation.endswith("ward matmul") and "@ weights[" in slowest.code
    assert before.suggestion == {"dtype": "bfloat16"} and 'dtype="bfloat16": an' in str(before)
    gain = before.time.total - inspected(**before.suggestion).time.total
    # The rule leaves out that the collectives halve too.
    assert best_change(before, H100).seconds == pytest.approx(gain, rel=0.3)
    with pytest.raises(UserError, match="has 2 devices: name at least 4"):
        research.inspect(*own_step(mesh={"fsdp": 4}), topology="h100:2")


def test_a_plan_names_its_points_and_marks_a_mesh_that_does_not_fit():
    experiment = research.Experiment.load(Path(__file__).parents[3] / "configs/llama3_8b.py")
    ranking = research.plan(experiment.replace(batch=8), hardware="h100", devices=4)
    replicated = ranking.too_large[0]  # 16 bytes for each of 8 B parameters
    assert replicated.plan.data == 4 and replicated.memory.total > 128 * GB
    picture = time_over_memory(ranking, 3)
    labels = [text.get_text() for text in picture.legends[0].get_texts()]
    assert labels[0].startswith("0: ") and labels[3].startswith("a: data 4")
    assert ["does not fit" in label for label in labels[:4]] == [False, False, False, True]
    marks = ", ".join(text.get_text() for text in picture.axes[0].texts).split(", ")
    assert {"0", "1", "2", "a"} <= {*marks}
    assert picture.axes[0].get_xlim()[1] < 100 * GB  # or the plans that fit would touch
    assert "a: data 4" in Page(ranking).text  # the table has the marks of the picture
    report_console(printed := io.StringIO()).print(report(ranking, 3))
    assert "does not fit" in printed.getvalue()
    assert_names_stay_text(replace(ranking, warnings=(HOSTILE,), left_out={HOSTILE: HOSTILE}))
