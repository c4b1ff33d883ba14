"""A run stores its size and its FLOPs, which are axes of tables and figures."""

import json

import jax.numpy as jnp
import pytest

import research
from research import Experiment, MLPConfig, RunConfig, TextConfig


def tables(key):
    return {"embedding": jnp.ones((256, 2)), "head": jnp.ones((2, 32))}


def loss(weights, batch):
    return (weights["embedding"][batch["inputs"]] @ weights["head"]).mean()


@pytest.mark.exhaustive
def test_a_run_has_tokens_for_its_parameters_and_counts_its_flops(tmp_path):
    data = TextConfig(source=__file__, context=8, batch=9)
    experiment = Experiment.from_loss(loss, tables, data, mesh={"data": 1}, tensorboard=False)
    run = research.train(experiment, tokens_per_parameter=0.25, directory=tmp_path / "run")
    assert run.experiment.run.steps == 2  # 576 parameters, and 72 tokens in a step
    assert run.experiment.replace(steps=5).run.tokens_per_parameter is None
    [row] = research.run_table(research.resume(run, tokens_per_parameter=0.5)).to_dict("records")
    assert [row[name] for name in ("parameters", "tokens", "flops")] == [576, 288, 288 * 6 * 64]


def test_a_figure_over_sizes_has_shared_names_and_plain_ticks(make_run):
    other = research.AdamW(learning_rate=0.1, warmup_steps=1, weight_decay=0.3, beta2=0.5)
    for method, optimizer in {"usual": research.AdamW(), "tuned": other}.items():
        for size, width in {"small": 4, "large": 8}.items():
            model = MLPConfig(widths=(width,))
            experiment = Experiment(model=model, optimizer=optimizer, run=RunConfig(steps=20))
            step = {"unit": "examples", "units_from": [[0, 1]], "bytes_per_step": []}
            step |= {"parameters": 10 * width, "flops_from": [[0, 10**20]]}
            run = make_run(f"{size}-{method}", experiment, 4 / width, step_json=json.dumps(step))
    figure = research.plot_runs(run.parent, over="parameters", log="y")
    [axes] = figure.axes
    lines = {line.get_label(): [*line.get_xdata()] for line in axes.lines}
    assert lines == {"usual": [40, 80], "tuned": [40, 80]}
    assert "3.2" in [label.get_text() for label in axes.get_yticklabels(minor=True)]
    [line] = research.plot_runs(run, over="flops").axes[0].lines
    assert line.get_xdata()[-1] == pytest.approx(2e21)
