"""The tables of runs and of steps say what the files say."""

import json
from dataclasses import replace

import numpy as np
import pandas
import pytest

import research
from research import Experiment, ImagesConfig, LinearConfig, RunConfig, run_table, step_table
from research.base import formats
from research.errors import UserError
from research.run_folder.pages.html_page import content_of
from research.run_folder.storage.logs import metrics
from research.runs.pages.index_page import write_index
from research.runs.sweep import check_same


def test_a_row_has_state_scores_and_settings(make_run):
    run = make_run("a", evaluation_json='{"step": 20, "split": "test", "loss": 2.75}')
    with open(run / "metrics.jsonl", "a") as file:
        file.write('{"step": 30, "loss": 1.5, "validation_loss": 3, "state": 7}\n')
    [row] = run_table(run.parent).to_dict("records")
    expected = {"run": "a", "state": "finished", "step": 30, "loss": 1.5, "metric.state": 7}
    expected |= {"validation_loss": 2.5, "validation_step": 20, "test_loss": 2.75, "run.steps": 20}
    assert {name: row[name] for name in expected} == expected
    assert run_table(run, at="last")["validation_loss"].tolist() == [3]


def test_only_other_seeds_of_the_same_settings_share_a_group(make_run):
    for name, steps, seed in (("a", 20, 0), ("b", 20, 1), ("again", 20, 0), ("x/a", 30, 2)):
        root = make_run(name, Experiment(run=RunConfig(steps=steps, seed=seed))).parents[1]
    groups = run_table(root).set_index("run")["group"].to_dict()
    assert groups == {"a": "a", "b": "a", "again": "again", "x/a": "x/a"}
    steps = step_table([root / "a", root / "x/a"])
    assert steps[["run", "seed", "step"]].values.tolist()[2:4] == [["a", 0, 20], ["x/a", 2, 1]]
    labeled = run_table({"ours": [root / "a", root / "b", root / "x/a"]})
    assert labeled["group"].tolist() == ["ours: a", "ours: a", "ours: x/a"]


LONG = "".join(
    json.dumps({"step": step, "loss": 1 / step} | ({"validation_loss": 2} if step % 7 else {}))
    + "\n"
    for step in range(1, 1001)
)


@pytest.mark.parametrize(
    "end",
    ["", '{"step": 1001, "lo', '{"step": 1001}', '{"step": 1001, "loss": NaN, "x": Infinity}\n'],
)
@pytest.mark.parametrize("piece", [100, 2**23])
def test_a_long_file_is_read_as_json_reads_it(end, piece, make_run, monkeypatch):
    monkeypatch.setattr(metrics, "PIECE_BYTES", piece)
    if "}" not in end:  # Python reads an unusual last line, and NaN, which Arrow 27 refuses
        monkeypatch.setattr(metrics, "read", None)
    assert len(LONG) > metrics.LARGE_BYTES
    table = step_table(make_run("long", metrics_jsonl=LONG + end)).iloc[:, 3:]
    lines = [json.loads(line) for line in (LONG + end).splitlines() if line.endswith("}")]
    pandas.testing.assert_frame_equal(table, pandas.DataFrame(lines), check_exact=True)


@pytest.mark.parametrize(
    "end",
    [
        *('{"loss": 1}\n', '{"step": 1.5}\n', '{"step": 1, "x": "1"}\n', '{"step": 1, "lo\n'),
        *('{"step": 1}{"step":\n2}\n', "[1]\n", "text"),
    ],
)
def test_a_long_file_is_refused_like_a_short_one(end, make_run):
    with pytest.raises(UserError, match="damaged in line 1001"):
        step_table(make_run("long", metrics_jsonl=LONG + end))


def test_totals_of_an_old_run_that_changed_its_batch_and_mesh(make_run):
    sent = [{"from": 0, "bytes": 10}, {"from": 5, "bytes": 100}]
    step = {"unit": "tokens", "units_per_step": 8 * 64, "bytes_per_step": sent}
    run = make_run("old", step_json=json.dumps(step))
    (run / "batch_sizes.json").write_text('{"from_steps": [[0, 2], [5, 8]]}')
    table = step_table(run)  # of the steps 1, 10 and 20
    assert (table["tokens"] / 64).tolist() == [2, 10 + 40, 10 + 120]
    assert table["bytes_sent_total"].tolist() == [10, 50 + 500, 50 + 1500]


@pytest.mark.exhaustive
def test_examples_are_counted_with_the_batch_of_each_step(tmp_path):
    run = RunConfig(str(tmp_path / "run"), steps=2, log_every=1, tensorboard=False)
    data = ImagesConfig(name="digits", batch=8)
    folder = research.train(Experiment(model=LinearConfig(), data=data, run=run))
    larger = {"data": replace(data, batch=32), "run": replace(run, steps=4)}
    research.resume(folder, lambda experiment: replace(experiment, **larger))
    expected = np.cumsum([8, 8, 32, 32]).tolist()
    assert step_table(folder)["examples"].tolist() == expected
    assert content_of(folder / "index.html")["columns"]["examples"] == expected


@pytest.mark.exhaustive
def test_tables_plots_pages_and_sweeps_know_the_history_of_a_run(tmp_path):
    sgd, data = research.SGD(schedule="constant"), ImagesConfig(name="digits", batch=8)
    base = Experiment(
        LinearConfig(), data, optimizer=sgd, run=RunConfig(steps=4, tensorboard=False)
    )
    research.train(base, directory=tmp_path / "a")
    research.resume(research.train(base, seed=1, steps=2, directory=tmp_path / "b"), steps=4)
    warm = research.train(base, seed=2, steps=2, batch=16, keep_every=1, directory=tmp_path / "c")
    research.resume(warm, steps=4, batch=8)
    history = "data.batch 16 until step 2"
    assert run_table(tmp_path)["history"].tolist() == ["", "", history]
    assert sorted(group.seeds for group in research.compare_runs(tmp_path)) == [[0, 1], [2]]
    assert {run["group"] for run in content_of(write_index(tmp_path))["runs"]} == {"a", "c"}
    legend = research.plot_runs(tmp_path).axes[0].get_legend().texts
    assert [text.get_text() for text in legend] == ["a (2 seeds)", "c"]
    check_same(base.replace(seed=1), tmp_path / "b")
    with pytest.raises(UserError, match=history):
        check_same(base.replace(seed=2), tmp_path / "c")
    branch = research.branch(warm, step=1, batch=8, steps=4, keep_every=4, directory=tmp_path / "d")
    assert run_table(branch)["history"][0].startswith("branch of c ")
    assert run_table(branch)["history"][0].endswith("at step 1; data.batch 16 until step 1")


@pytest.mark.parametrize(
    ("last", "earlier", "expected"),
    [
        ({}, {5: {"log_every": 3, "mesh.data": 2}}, ""),
        ({}, {0: {"batch": 2}}, ""),
        (
            {},
            {3: {"batch": 2, "log_every": 3}, 5: {"batch": 2}, 9: {}},
            "data.batch 2 until step 5",
        ),
        ({}, {3: {}, 5: {"batch": 2}}, "as now until step 3; data.batch 2 until step 5"),
        ({}, {5: {"sharding.zero": 1, "pipeline.blocks": "tower"}}, ""),
        ({}, {5: {"seed": 7}}, "another seed until step 5"),
        ({}, {5: {"steps": 10}}, "run.steps 10 until step 5"),
        ({"optimizer.decay_steps": 20}, {5: {"steps": 10}}, ""),
        ({"optimizer.schedule": "wsd"}, {8: {"steps": 10}}, ""),
        ({"optimizer.schedule": "wsd"}, {10: {"steps": 10}}, "run.steps 10 until step 10"),
        (
            {"optimizer": research.AdamW(rate_factors={"head": 2.0})},
            {5: {"optimizer": research.AdamW()}},
            "optimizer.rate_factors.head None until step 5",
        ),
    ],
)
def test_a_history_has_only_what_has_changed_the_steps(make_run, last, earlier, expected):
    experiment = Experiment(run=RunConfig(steps=20)).replace(last)
    entries = [
        {"before": n + 1, "config": experiment.replace(earlier[n]).to_json()} for n in earlier
    ]
    files = {"history_json": {"earlier": entries}, "config_json": experiment.to_json()}
    run = make_run("run", **{n: json.dumps(formats.RUN.numbered(files[n])) for n in files})
    assert run_table(run)["history"][0] == expected


def test_stored_runs_with_other_parents_or_batch_sizes_are_no_seeds(make_run):
    runs = [make_run(name, Experiment().replace(seed=seed)) for seed, name in enumerate("abcd")]
    for run in runs[:2]:
        (run / "parent.json").write_text(json.dumps({"run": f"/parents/{run.name}", "step": 5}))
    sizes = [[0, 2], [5, Experiment().data.batch]]
    (runs[2] / "batch_sizes.json").write_text(json.dumps({"from_steps": sizes}))
    assert run_table(runs)["group"].tolist() == [*"abcd"]
