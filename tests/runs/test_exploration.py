"""`research.inspect` and `research.plan` answer in Python what the commands print."""

import ast
import base64
import io
import json
import shlex
from importlib.util import find_spec
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from PIL import Image

import research
from research.cost.inspect_program import Inspection, ParameterSharding
from research.errors import UserError
from research.run_folder.pages.html_page import content_of
from research.runs.plots.placement import copies, model_placement
from research.tools.cli.options import override
from tests.runs.test_inspect import Block, Network

EXPERIMENT = research.Experiment(Network((0, 0)), research.TableConfig(batch=16))
HOSTILE = "<img src=x onerror=alert(1)> $\\frac$ [bold]"


def loss(weights, x):
    hidden = jnp.tanh(x @ weights["up"])
    outputs = hidden @ weights[HOSTILE]
    return jnp.mean(outputs**2)


def own_step(**settings):
    weights = {"up": jnp.ones((16, 64)), HOSTILE: jnp.ones((64, 16))}
    x, optimizer = jnp.ones((32, 16)), optax.adam(0.1)
    sharded = research.shard(loss, weights, x, **settings)

    @sharded.jit
    def step(weights, state, x):
        value, gradients = sharded.value_and_grad(weights, x)
        updates, state = optimizer.update(gradients, state)
        return optax.apply_updates(weights, updates), state, value

    return step, *jax.eval_shape(lambda: (weights, optimizer.init(weights), x))


def test_the_derived_rules_of_an_own_step_give_the_same_shardings():
    step, weights, *rest = own_step(mesh={"tensor": 4})
    rules = ast.literal_eval(research.inspect(step, weights, *rest).derived.removeprefix("rules="))
    assert [*rules.values()] == [("tensor", None), (None, "tensor")]
    stated, *_ = own_step(mesh={"tensor": 4}, rules=rules)
    assert stated.sharded.shardings(weights) == step.sharded.shardings(weights)


def test_a_step_that_is_sharded_by_hand_has_the_costs_of_its_formulas():
    def arguments(devices):
        mesh = jax.sharding.AbstractMesh((devices,), ("x",), jax.sharding.AxisType.Auto)
        by_rows = jax.NamedSharding(mesh, jax.P("x"))
        return np.ones((16, 8)), jax.ShapeDtypeStruct((32, 16), "float32", sharding=by_rows)

    step = jax.jit(jax.grad(lambda w, x: jnp.tanh(x @ w).sum()))
    found = research.inspect(step, *arguments(4))
    [message] = found.messages
    assert (message["collective"], message["axes"]) == ("all-reduce", "x")
    assert message["sent"] == 2 * (16 * 8 * 4) * 3 / 4
    assert found.flops == 2 * (2 * 32 * 16 * 8)
    stated = jax.jit(step, in_shardings=(jax.P("x"), jax.P("x")))
    assert research.inspect(stated, *arguments(4)).flops == found.flops
    assert "all-reduce" in found._repr_html_()
    with pytest.raises(UserError, match="there are 8 devices: name a topology with at least 16"):
        research.inspect(step, *arguments(16))


def test_an_own_step_names_the_line_of_its_largest_message_and_keeps_names_as_text():
    found = research.inspect(*own_step(mesh={"tensor": 4}))
    largest = found.tables["messages"].iloc[0]
    assert largest["line"] == f"{__file__}:{loss.__code__.co_firstlineno + 2}"
    # A ring sums the outputs [32, 16] with 2 (n - 1) / n of their bytes.
    assert (largest["collective"], largest["sent"]) == ("all-reduce", 2 * 3 / 4 * 32 * 16 * 4)
    assert found.memory.parameters == 2 * 16 * 64 * 4 / 4
    assert found.memory.optimizer == 2 * found.memory.parameters  # Adam's moments
    assert "outputs = hidden @ weights[HOSTILE]" in found._repr_html_()
    html = research.inspect(
        *own_step(mesh={"tensor": 2}, rules={"up": (None, "tensor")})
    )._repr_html_()
    assert "<img src=x" not in html and "the largest replicated one is &lt;img src=x" in html
    assert isinstance(found, Inspection) and len(repr(found)) < 100


@pytest.mark.exhaustive
def test_a_pipelined_model_shows_its_lines_its_passes_and_two_pictures():
    mesh = {"data": 1, "stage": 2, "tensor": 2}  # 4 of the 8 devices
    found = research.inspect(EXPERIMENT, mesh=mesh, microbatches=2, model=Network((0,) * 3))
    code = Block.__call__.__code__
    lines = found.tables["messages"].query("axes == 'tensor'")["line"]
    assert f"{code.co_filename}:{code.co_firstlineno + 1}" in [*lines]
    assert not lines.str.contains(__file__).any()
    html = found._repr_html_()
    assert html.count("<img") == 2 and "3 blocks of" in html and "--sharding.rules" in html
    assert json.loads(json.dumps(found.to_json()))["passes"] == found.passes


@pytest.mark.exhaustive
def test_a_mesh_that_does_not_fit_is_a_row_of_a_comparison():
    meshes = [{"data": 2}, {"data": 3}, {"data": 1, "fsdp": 2}, {"data": 16}, {HOSTILE: 2}]
    comparison = research.inspect(EXPERIMENT, mesh=meshes)
    table = comparison.table
    assert [*table["mesh"][:4]] == ["data 2", "data 3", "fsdp 2", "data 16"]
    assert [bool(reason) for reason in table["reason"]] == [False, True, False, True, True]
    assert table["parameters"][0] == 4 * comparison[0].parameters
    assert table["parameters"][2] == pytest.approx(table["parameters"][0] / 2, rel=0.01)  # biases
    html = comparison._repr_html_()
    assert html.count("<img") == 2 and "&lt;img src=x" in html  # one for each mesh that fits
    with pytest.raises(UserError, match="16 devices, but 8 are available"):
        comparison[3]


def test_inspections_before_and_after_a_rule_share_a_picture(tmp_path):
    rules = {"up": (None, "tensor")}, None
    found = [research.inspect(*own_step(mesh={"tensor": 2}, rules=each)) for each in rules]
    comparison = research.inspect([*found, EXPERIMENT.replace(mesh={"data": 3})])
    assert [*comparison.table["parameters"][:2]] == [16 * 64 * 4 * 1.5, 16 * 64 * 4]
    assert [*comparison.table["mesh"]] == ["tensor 2", "tensor 2", "data 3"]
    comparison.picture.save(tmp_path / "both.png")
    found[0].picture.save(tmp_path / "one.png")
    with Image.open(tmp_path / "both.png") as both, Image.open(tmp_path / "one.png") as one:
        assert both.width == 2 * one.width


@pytest.mark.exhaustive
def test_a_compared_mesh_keeps_no_axis_of_the_experiment():
    split = EXPERIMENT.replace(mesh={"data": 1, "stage": 2})
    [row] = research.inspect(split, mesh=[{"fsdp": 8}]).table.to_dict("records")
    assert (row["mesh"], row["reason"]) == ("fsdp 8", "")


@pytest.mark.exhaustive
def test_a_run_is_inspected_on_its_mesh_and_its_page_has_the_pictures(tmp_path):
    settings = {"mesh": {"data": 1, "stage": 2}, "microbatches": 2, "steps": 1}
    run = research.train(EXPERIMENT, directory=str(tmp_path / "run"), **settings)
    pictures = content_of(run / "index.html")["pictures"]
    assert [*pictures] == ["placement", "timeline"]
    assert all(Image.open(io.BytesIO(base64.b64decode(p))).width > 500 for p in pictures.values())
    assert research.inspect(run).pipeline.stages == 2
    research.resume(run, steps=2, mesh={"stage": 1})
    assert content_of(run / "index.html")["pictures"] == {}


def test_80_layers_on_256_devices_take_a_line_for_each_kind_of_parameter():
    mesh = {"data": 8, "fsdp": 4, "tensor": 8}
    placed = [
        ParameterSharding(f"blocks/{layer}/{name}", (512, 512), split, 0, False, False)
        for layer in range(80)
        for name, split in (("up", ("fsdp", "tensor")), ("norm", ("", "")))
    ]
    [axes] = model_placement([(mesh, placed)]).axes
    texts = [text.get_text() for text in axes.texts]
    assert "blocks/0/up and 79 alike" in texts and "32 parts\n× 8 copies" in texts
    assert len(texts) < 10 and min(patch.get_width() for patch in axes.patches) > 0.01


def test_the_parts_of_a_picture_lie_where_jax_puts_them():
    mesh = jax.make_mesh((2, 2, 2), ("data", "fsdp", "tensor"))
    indexes = jax.NamedSharding(mesh, jax.P(("tensor", "data"), "fsdp")).devices_indices_map((4, 2))
    [drawn] = copies(mesh.shape, ["tensor×data", "fsdp"])
    for place, number in np.ndenumerate(drawn):
        assert place == tuple(part.start for part in indexes[mesh.devices.flat[number]])


@pytest.mark.exhaustive
def test_a_candidate_has_the_experiment_of_the_commands_options(capsys):
    experiment = research.Experiment.load(Path(__file__).parents[2] / "configs/gpt2_124m.py")
    ranking = research.plan(experiment, hardware="h100", devices=4)
    assert len(ranking) == len(ranking.table) > 3 and "[#]" in capsys.readouterr().err
    for each in ranking:
        assert each.experiment == override(experiment, shlex.split(each.options), "research train")
    assert ranking._repr_html_().count("<img") == 1 and len(repr(ranking)) < 200


@pytest.mark.exhaustive
@pytest.mark.skipif(not find_spec("jax_plugins"), reason="needs the GPU compiler")
def test_a_candidate_goes_into_the_library():
    [best] = research.plan(EXPERIMENT, hardware="h100", devices=2, compile=1)
    assert (best.experiment.mesh.data, best.experiment.compute.dtype) == (2, "bfloat16")
    weights, x = {"layers": [{"layers": [jnp.eye(8)] * 2}]}, jnp.ones((4, 8))
    arguments = best.shard_arguments | {"blocks": None}

    def chain(weights, x):
        for w in weights["layers"][0]["layers"]:
            x = x @ w
        return x.mean()

    sharded = research.shard(chain, weights, x, **arguments)
    assert sharded.mesh.shape["data"] == 2 and arguments["dtype"] == "bfloat16"
    assert sharded(weights, x) == 1


@pytest.mark.parametrize(
    ("call", "sentence"),
    [
        (lambda: research.inspect(jax.jit(loss), 1, 2), "pass the arguments of a call"),
        (lambda: research.inspect(loss, 1, 2), "a function from `jax.jit` or `sharded.jit`"),
        (lambda: research.inspect(EXPERIMENT, "h100:8"), "with settings by name"),
        (lambda: research.inspect(EXPERIMENT, mesh=[{}], topology="x:1"), "x:1 is unknown"),
        (lambda: research.plan(EXPERIMENT, devices=0), "devices=0 must be 1 or more"),
        (lambda: research.plan(EXPERIMENT, hardware="h1"), "h1 is unknown"),
    ],
)
def test_mistakes(call, sentence):
    with pytest.raises(UserError, match=sentence):
        call()


def test_an_own_step_with_stages_has_a_timeline():
    def chain(weights, x):
        for w in weights:
            x = jnp.tanh(x @ w)
        return x.mean()

    weights, x = [jnp.eye(8)] * 4, jnp.ones((8, 8))
    sharded = research.shard(chain, weights, x, mesh={"stage": 2}, schedule="gpipe")
    found = research.inspect(sharded.jit(sharded.value_and_grad), weights, x)
    assert found.pipeline.bubble == pytest.approx((2 - 1) / (4 + 2 - 1))  # (S - 1) / (M + S - 1)
    assert found.memory.parameters == 4 * 8 * 8 * 4 / 2
    assert found._repr_html_().count("<img") == 2
