"""A row of the table of passes reaches every entry point, and the manual."""

from pathlib import Path

import jax
import jax.numpy as jnp
import pytest
from flax import nnx

import research
from research.base.spelling import setting, spelled_as_arguments
from research.parallel.jaxprs.rewriting import with_rewrites
from research.parallel.rewrites import order
from research.parallel.rewrites.attention.masks import constant
from tests.own_models.axes import VOCABULARY, Built, run_step_of, token_batch

PAGE = Path(__file__).parents[3] / "docs" / "combinations.md"
MARK = "<!-- passes -->\n"


def find_sine(graph, equation):
    def replace():
        graph.replace([equation], jnp.cos, equation.invars, equation.outvars)
        return "runs as a cosine"

    return replace if equation.primitive.name == "sin" else None


SETTINGS = order.RewriteSettings(False, False, attention=True, experts=False, max_logits=None)


@pytest.mark.slow_cases("False-0.0")
@pytest.mark.parametrize(("has_kernels", "expected"), [(False, 0.0), (True, 1.0)])
def test_a_rewrite_applies_unless_kernels_are_off(has_kernels, expected, monkeypatch):
    monkeypatch.setattr(order, "PASSES", (*order.PASSES, order.pattern("a sine", find_sine)))
    settings = SETTINGS._replace(attention=has_kernels)
    x = jnp.zeros(())
    rewrites = order.rewrites_for(settings, [])
    assert with_rewrites(lambda: jnp.sin(x), x, rewrites, [])() == expected


@pytest.mark.parametrize(("factor", "expected"), [(2.0, 2.0), (2 + 1j, None)])
def test_a_pattern_gets_only_real_constants(factor, expected):
    numbers = []

    def find(graph, equation):
        if equation.primitive.name == "mul":
            numbers.append(constant(graph, equation.invars[1]))

    x = jnp.ones(3, jnp.result_type(factor))
    rewrite = order.pattern("a product", find).rewrite(SETTINGS, [])
    with_rewrites(lambda: jax.lax.mul(x, factor), x, [rewrite], [])
    assert numbers == [expected]


def test_a_row_reaches_a_run_and_every_kind_of_step(monkeypatch):
    programs = []

    def finish(settings, program):
        programs.append(program)
        return program

    row = order.Pass("a spy", order.Stage.STEP, [order.FINISHED], finish=finish)
    monkeypatch.setattr(order, "PASSES", (*order.PASSES, row))
    weights, x = jnp.ones((4, 4)), jnp.ones((8, 4))

    def loss(weights, x):
        return (x @ weights).mean()

    def step(weights, x):
        return weights - research.grad(loss)(weights, x)

    def with_algorithm():
        jitted = research.jit(step, algorithm=research.algorithms.DiLoCo(replicas=2), mesh={})
        state = jitted.init(lambda: weights, x)
        programs.clear()
        jitted(state, x)

    def run():
        single = run_step_of(Built(lambda rngs: nnx.Embed(VOCABULARY, VOCABULARY, rngs=rngs)))
        with jax.set_mesh(single.mesh):
            single.jit(single.update).trace(single.abstract_state, token_batch())

    sharded = research.shard(loss, weights, x, mesh={})
    entry_points = [
        lambda: research.jit(step, mesh={}).trace(weights, x),
        lambda: sharded.jit(sharded.value_and_grad).trace(weights, x),
        with_algorithm,
        run,
    ]
    for trace in entry_points:
        programs.clear()
        trace()
        assert programs

    # Under a user's own `jit`, a derivative may follow, so the row's precondition excludes it.
    programs.clear()
    jax.jit(sharded.value_and_grad).trace(weights, x)
    assert not programs


def line_of(row):
    of_step = [need.of_step for need in row.needs]
    of_run = [need.of_run for need in row.needs]
    if row.option:
        of_run.append(setting(row.option))
        with spelled_as_arguments():
            of_step.append(setting(row.option))
    options = [", ".join(f"`{name}`" for name in names if name) for names in (of_step, of_run)]
    cells = row.name, "; ".join(need.text for need in row.needs), *options
    return f"| {' | '.join(cells)} |\n"


def test_the_manual_shows_the_table():
    """Rewrites the page if it is out of date, and then fails once."""
    table = "| pass | needs | options of a step | options of a run |\n|---|---|---|---|\n"
    table += "".join(map(line_of, order.PASSES)) + "\n"
    before, old, after = PAGE.read_text().split(MARK)
    if old != table:
        PAGE.write_text(MARK.join([before, table, after]))
    assert old == table
