"""The benchmark of public models: it reads kernels correctly, and its page has its results."""

import importlib
import json
import os
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import jax
import jax.numpy as jnp
import pytest

import research
from research.errors import UserError
from tests.absent_gpus import on_absent_gpu

ROOT = Path(__file__).parents[1]
BENCHMARKS = ROOT / "scripts" / "benchmarks"
PUBLISHED = json.loads((BENCHMARKS / "results" / "public_models.json").read_text(encoding="utf-8"))


@pytest.fixture
def imported(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS)
    return importlib.import_module


def measured(tmp_path, *options):
    """Returns the results of the quick form. Its process installs the collections if needed."""
    output = tmp_path / "result.json"
    done = subprocess.run(
        [sys.executable, BENCHMARKS / "public_models.py", "--quick", "--output", output, *options],
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return json.loads(output.read_text())["models"]


@pytest.mark.exhaustive
def test_two_public_models_get_the_kernels_that_the_page_states(tmp_path):
    results = measured(tmp_path)
    assert len(results) == 2
    for model, result in results.items():
        assert "error" not in result["kernels"], result
        for name in "stores_scores", "in_cudnn", "stores_logits":
            assert result["kernels"][name] == PUBLISHED["models"][model]["kernels"][name], model


@pytest.mark.exhaustive
def test_a_public_model_is_right_on_three_axes(tmp_path):
    results = measured(tmp_path, "--measures", "right", "--models", "tunix/llama3")
    assert results["tunix/llama3"]["right"]["verdict"] == "right"


def test_the_page_is_that_of_the_result_file(imported):
    page = imported("harness.public.page").page_of(PUBLISHED)
    assert page == (ROOT / "docs" / "public_models.md").read_text(encoding="utf-8")


def test_an_error_is_a_miss_and_a_missing_result_is_none(imported):
    first, second, third = imported("harness.public.models").DEVELOPMENT[:3]
    fused = {"stores_scores": False, "attentions": 2, "in_cudnn": 2, "stores_logits": False}
    results = {
        first: {"kernels": fused},
        second: {"kernels": fused | {"in_cudnn": 1, "stores_logits": None}},
        third: {"kernels": {"error": "TypeError"}},
    }
    _, *rows = imported("harness.public.page").totals(results)
    counts = [f"{count} (45 not measured)" for count in ("2 of 3", "1 of 3", "1 of 2")]
    assert [row[1] for row in rows] == ["not measured", *counts]
    assert {row[2] for row in rows} == {"not measured"}


@pytest.mark.parametrize("content", [b"", b"[]", b'{"models": 1}', b"\xff"])
def test_another_file_is_not_overwritten(imported, tmp_path, content):
    (tmp_path / "other.json").write_bytes(content)
    with pytest.raises(UserError, match="choose another --output"):
        imported("public_models").load(tmp_path / "other.json")


def in_a_loop(function, x, remat):
    """Returns `function` of 8 parts of the tokens of `x`. Without `remat`, the loop saves all."""
    parts = jnp.stack(jnp.split(x, 8, axis=1))
    return jax.lax.map(jax.checkpoint(function) if remat else function, parts)


FORMS = {
    "whole": lambda function, x: function(x),
    "in a loop that saves everything": partial(in_a_loop, remat=False),
    "in a loop": partial(in_a_loop, remat=True),
}


@pytest.mark.parametrize(
    ("attention", "head"),
    [("cudnn", "whole"), *zip(FORMS, reversed(FORMS), strict=True)],
)
def test_kernels_are_read_from_the_program(imported, attention, head):
    problems = imported("harness.public.problem")
    sizes = replace(problems.REALISTIC, layers=1)
    length = sizes.decoder_tokens

    def loss(x, table):
        implementation = "cudnn" if attention == "cudnn" else "xla"
        attend = partial(
            jax.nn.dot_product_attention, key=x, value=x, implementation=implementation
        )
        y = FORMS.get(attention, FORMS["whole"])(attend, x).reshape(sizes.rows, length, -1)
        return FORMS[head](lambda part: jax.nn.logsumexp(part @ table, axis=-1), y).sum()

    x = jax.ShapeDtypeStruct((sizes.rows, length, sizes.heads, sizes.head_width), jnp.bfloat16)
    table = jax.ShapeDtypeStruct((sizes.width, sizes.vocabulary), jnp.bfloat16)
    with on_absent_gpu("h100"):
        step = jax.make_jaxpr(jax.grad(loss, argnums=(0, 1)))(x, table)
    problem = problems.Problem(loss, None, {}, tokens=length, attentions=1, predictions=length)
    kernels = imported("harness.public.programs").kernels_of(step.jaxpr, problem, sizes)
    assert kernels.stores_scores == (attention not in ("cudnn", "in a loop"))
    assert kernels.in_cudnn == (attention == "cudnn")
    assert kernels.stores_logits == (head != "in a loop")


def test_a_right_model_counts_only_if_the_axes_divide_its_work(imported):
    facts = [
        {"busiest": 0.63},
        {"busiest": 0.95},
        {"busiest": 0.63, "warnings": ["warning: `tensor` splits only 3% of the weights"]},
    ]
    pairs = zip(imported("harness.public.models").DEVELOPMENT, facts, strict=False)
    results = {model: {"right": {"verdict": "right"} | fact} for model, fact in pairs}
    assert imported("harness.public.page").totals(results)[1][1].startswith("1 of 3")


def test_the_page_of_the_architectures_is_that_of_their_results(imported):
    stored = json.loads((BENCHMARKS / "results" / "architectures.json").read_text(encoding="utf-8"))
    page = imported("harness.architectures.page").page_of(stored)
    assert page == (ROOT / "docs" / "public_architectures.md").read_text(encoding="utf-8")


def chain(weights, x):
    for w in weights:
        x = jnp.sin(x @ w)
    return x.sum()


@pytest.mark.parametrize(
    ("options", "matmuls"),
    [
        ({"skip_idle": False}, [5 * 3, 5 * 3]),  # an idle tick beside 4 microbatches
        ({"blocks": "*"}, [4 * 2, 4 * 3]),  # the batch gets no gradient
    ],
    ids=["lockstep", "pieces"],
)
def test_the_counter_follows_each_stage(imported, options, matmuls):
    arguments = [jnp.eye(8)] * 2, jnp.ones((4, 8))
    mesh = jax.sharding.Mesh(jax.devices()[:2], ("stage",))
    sharded = research.shard(chain, *arguments, mesh=mesh, microbatches=4, **options)
    step = jax.make_jaxpr(sharded.value_and_grad)(*arguments)
    flops = imported("harness.public.counting").flops_by_stage(step, 2)
    assert flops == [2 * 8 * 8 * count for count in matmuls]


def test_the_counter_finds_the_saved_activations(imported):
    weights = [jnp.eye(8)] * 3
    x = jnp.ones((4, 8))
    mesh = jax.sharding.Mesh(jax.devices()[:1], ("data",))
    step = jax.make_jaxpr(research.shard(chain, weights, x, mesh=mesh).value_and_grad)(weights, x)
    # Two layers have saved a sine and a cosine, and the last product is live.
    assert imported("harness.public.counting").saved_bytes(step, 1) == 5 * x.nbytes
