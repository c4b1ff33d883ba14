"""Runs are grouped by seed, sorted by loss, and drawn with their differences as names."""

import io
import itertools
import json
import math
from pathlib import Path
from typing import Any

import numpy as np
import pandas
import pytest
import scipy.stats
from rich.console import Console

from research import TokensConfig, open_run, scaling_laws
from research.errors import UserError
from research.experiment import SGD, Experiment, ImagesConfig, RunConfig
from research.runs.results.compare_runs import compare_runs
from research.runs.results.figures import plot_runs
from research.runs.results.run_groups import describe, differences
from research.runs.results.run_tables import print_runs
from research.tools.cli.main import main


@pytest.fixture
def runs(make_run: Any) -> Path:
    """Two seeds at each of two learning rates, and a run on other data."""
    for rate, loss in ((0.1, 1.0), (0.2, 0.5)):
        for seed in (0, 1):
            run = RunConfig(steps=20, seed=seed, log_every=1 + seed)
            experiment = Experiment(optimizer=SGD(learning_rate=rate), run=run)
            make_run(f"rate-{rate}-{seed}", experiment, loss=loss + seed)
    run = make_run("images", Experiment(data=ImagesConfig(), run=RunConfig(steps=40)))
    return run.parent


def test_the_best_settings_come_first(runs: Path) -> None:
    images, best, worst = compare_runs(runs)
    assert (images.data, best.data) == ("digits", "python_stdlib")
    assert best.seeds == [0, 1] and best.best("validation_loss") == [3.0, 4.0]
    assert (best.loss, worst.loss) == (3.5, 4.0)
    assert describe(best, differences([best, worst])) == "learning-rate 0.2"


def test_the_table_has_means_and_states(runs: Path) -> None:
    output = io.StringIO()
    print_runs(compare_runs(runs), Console(file=output, width=120))
    lines = output.getvalue().splitlines()
    (images,) = [line for line in lines if "images" in line]
    assert "stopped 50 %" in images
    rows = [line for line in lines if "rate-" in line and "seeds 0, 1" in line]
    # Two seeds that differ by 1 have a standard error of 0.5, and Student's t is 12.706.
    assert "3.500 ± 6.353" in rows[0] and "4.000 ± 6.353" in rows[1]


def test_seeds_have_thin_lines_and_a_mean(runs: Path, tmp_path: Path) -> None:
    paths = sorted(runs.glob("rate-*"))
    (axes,) = plot_runs(paths, path=tmp_path / "runs.svg").axes
    drawn = [line.get_ydata().tolist() for line in axes.lines]  # type: ignore[union-attr]
    assert drawn[:3] == [[4.5, 3.5], [5.5, 4.5], [5.0, 4.0]]
    names = [text.get_text() for text in axes.get_legend().get_texts()]  # type: ignore[union-attr]
    assert names == ["learning-rate 0.1 (2 seeds)", "learning-rate 0.2 (2 seeds)"]
    assert (tmp_path / "runs.svg").stat().st_size


def test_mistakes_say_what_exists(runs: Path, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="there are no runs in"):
        (tmp_path / "empty").mkdir()
        compare_runs(tmp_path / "empty")
    with pytest.raises(UserError, match="did you mean `validation_accuracy`"):
        compare_runs(runs, ["acuracy"])
    with pytest.raises(UserError, match="5 of 5 runs have no test scores.*research evaluate"):
        compare_runs(runs, split="test")
    with pytest.raises(UserError, match="--labels has 2 names for 1 paths"):
        compare_runs(runs, labels=["a", "b"])
    with pytest.raises(UserError, match="it has loss, validation_loss"):
        plot_runs([runs / "images"], metric="accuracy")
    with pytest.raises(UserError, match="did you mean `steps`"):
        plot_runs([runs / "images"], over="step")


def with_records(run, **columns):
    rows = (dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True))
    (run / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return run


def seeded(make_run, seed, name="seed", **files):
    return make_run(f"{name}-{seed}", Experiment(run=RunConfig(steps=20, seed=seed)), **files)


def test_the_csv_has_scipys_interval_of_the_chosen_split(make_run, capsys):
    scores = [0.5, 0.75, 0.8]
    for seed, score in enumerate(scores):
        test = {"step": 20, "split": "test", "loss": 1.0, "accuracy": score}
        root = seeded(make_run, seed, evaluation_json=json.dumps(test)).parent
    seeded(make_run, 3)
    before = {path: path.stat().st_mtime_ns for path in root.rglob("*")}
    assert main(["runs", str(root), "--split=test", "--metrics=accuracy", "--format=csv"]) == 0
    printed = capsys.readouterr()
    [row] = pandas.read_csv(io.StringIO(printed.out)).itertuples()
    low, high = scipy.stats.ttest_1samp(scores, 0).confidence_interval()
    assert row.test_accuracy - row.test_accuracy_interval == pytest.approx(low)
    assert row.test_accuracy + row.test_accuracy_interval == pytest.approx(high)
    assert (row.seeds, row.test_accuracy_seeds) == (4, 3) and "1 of 4 runs have no" in printed.err
    assert before == {path: path.stat().st_mtime_ns for path in root.rglob("*")}


def test_the_cost_of_a_target_is_that_of_the_first_record_that_reaches_it(make_run):
    sent = {"unit": "tokens", "units_per_step": 1, "bytes_per_step": [{"from": 0, "bytes": 100}]}
    first = seeded(make_run, 0, step_json=json.dumps(sent))
    seeded(make_run, 1, step_json=json.dumps(sent), loss=2)

    def costs(target, **options):
        [row] = compare_runs(first.parent, target=target, **options).to_pandas().itertuples()
        return row.steps_to_target, row.bytes_to_target, row.seconds_to_target

    assert costs(3.5) == (10, 1000, 2) and costs(4.5) == (15, 1500, 2.5)
    assert costs({"accuracy": 0.5}) == (20, 2000, 3) and costs(5, split="train") == (1, 100, 1)
    assert "| 10 (1 of 2) |" in compare_runs(first.parent, target=3.5).to_markdown()
    assert "| not reached |" in compare_runs(first.parent, target=0).to_markdown()


def test_labels_stay_text_in_every_format(runs, tmp_path):
    paths = sorted(runs.glob("rate-*"))
    table = compare_runs(paths, ["loss"], labels=["=a_b & 5%", "<b>|"])
    assert table.to_latex().splitlines()[1:] == [
        r"\begin{tabular}{lr}",
        r"\toprule",
        r"Method & Validation loss \\",
        r"\midrule",
        r"=a\_b \& 5\% & 4.000 $\pm$ 6.353 \\",
        r"\textless{}b\textgreater{}\textbar{} & 3.500 $\pm$ 6.353 \\",
        r"\bottomrule",
        r"\end{tabular}",
    ]
    twice = table.to_latex(columns={"seeds": "n", "validation_loss": "n"})
    assert r"Method & n & n \\" in twice and r"& 2 & 3.500 $\pm$ 6.353 \\" in twice
    assert "\n| --- | --- | ---: |\n" in table.to_markdown()
    assert "<td>&lt;b&gt;|</td>" in table._repr_html_()
    assert r"| \<b\>\| | 2 |" in table.to_markdown() and "\n'=a_b" in table.to_csv()
    assert "<b>" not in table._repr_html_() and "<b>|" in repr(table)
    assert main(["runs", *map(str, paths), "--to", str(file := tmp_path / "new/t.tex")]) == 0
    assert "rate-0.1 & 4.000" in file.read_text()


def test_seeds_are_averaged_at_equal_seconds(make_run):
    """The loss is 10 - t for one seed, and 12 - 2t for the other."""
    fast = with_records(seeded(make_run, 0), step=[1, 2, 3], seconds=[1, 2, 4], loss=[9, 8, 6])
    slow = with_records(seeded(make_run, 1), step=[1, 2, 3], seconds=[2, 3, 5], loss=[8, 6, 2])
    [axes] = plot_runs({"ours": [fast, slow]}, "loss", "seconds", log="y", xlabel="time").axes
    x, mean = axes.lines[-1].get_data()
    assert (x[0], x[-1]) == (2, 4) and mean == pytest.approx(11 - 1.5 * x)
    corners = {*map(tuple, axes.collections[0].get_paths()[0].vertices)}
    assert corners == {(2, 8), (4, 4), (4, 6)}
    assert (axes.get_xscale(), axes.get_yscale(), axes.get_xlabel()) == ("linear", "log", "time")
    assert axes.lines[-1].get_label() == "ours (2 seeds)"


def test_a_branch_is_drawn_with_its_parent_while_that_exists(make_run, capsys):
    parent = make_run("main")
    branch = make_run("cool", loss=-1, parent_json=json.dumps({"run": str(parent), "step": 10}))
    lines = plot_runs(branch, parents=True).axes[0].lines
    drawn = {line.get_label(): list(line.get_ydata()) for line in lines}
    assert drawn == {"cool": [2.5, 1.5], "main (parent)": [3.5, 2.5]}
    assert len(plot_runs([branch, parent], parents=True).axes[0].lines) == 2
    parent.rename(parent.with_name("moved"))
    assert len(plot_runs(branch, parents=True).axes[0].lines) == 1
    assert "the parent of cool" in capsys.readouterr().err


def test_methods_with_other_code_have_their_names_in_the_legend(make_run):
    for (name, code), rate in itertools.product(
        {"Ours": "a" * 64, "Base": "b" * 64}.items(), (1, 2)
    ):
        experiment = Experiment().replace(learning_rate=rate, steps=20)
        identity = json.dumps({"code": code, "given": experiment.to_json()})
        root = make_run(f"{name},{rate}", experiment, rate, identity_json=identity).parent
    [axes] = plot_runs(root, over="learning_rate").axes
    assert {line.get_label() for line in axes.lines} == {"Ours", "Base"}


def test_a_table_has_the_step_of_test_scores_that_are_out_of_date(make_run):
    experiment = Experiment().replace(steps=20)
    for step, shows_step in (3, True), (20, False):
        test = json.dumps({"step": step, "loss": 1.0})
        folder = make_run(f"tested at {step}", experiment, 2.0, evaluation_json=test)
        assert ("test_step" in compare_runs([folder], split="test").to_pandas()) == shows_step


def test_a_study_has_each_method_over_a_setting_and_at_its_best_rate(make_run, capsys):
    """The loss is 2.5 + seed + 32 / width, plus the distance from the method's best rate."""
    for name, width, rate, seed in itertools.product(("plain", "local"), (16, 32), (1, 2), (0, 1)):
        sizes = {"width": width, "layers": width // 16, "steps": 20, "seed": seed}
        experiment = Experiment().replace(
            learning_rate=rate, final_learning_rate=rate / 10, **sizes
        )
        experiment = experiment.replace(algorithm="diloco") if name == "local" else experiment
        loss = seed + 32 / width + abs(rate - (32 / width if name == "local" else 0.5))
        test = json.dumps({"step": 20, "loss": 10 - loss})
        folder = f"{name},width-{width},learning-rate-{rate},seed-{seed}"
        root = make_run(folder, experiment, loss, evaluation_json=test).parent

    def drawn(**options):
        [axes] = plot_runs(root, **options).axes
        return {line.get_label(): line.get_xydata().tolist() for line in axes.lines}

    assert drawn(over="width", best="learning-rate") == {
        "local (2 seeds)": [[16, 5], [32, 4]],
        "plain (2 seeds)": [[16, 5.5], [32, 4.5]],
    }
    assert drawn(over="learning_rate")["local: layers 1, width 16 (2 seeds)"] == [[1, 6], [2, 5]]
    assert "plain: layers 2, width 32 (2 seeds)" in drawn(best="learning_rate")
    table = compare_runs(root, split="test", best="learning_rate")
    assert table.to_pandas()["test_loss"].tolist() == [7, 7.5, 8, 8.5]
    assert main(["runs", str(root), "--at=last", "--best=learning-rate"]) == 0
    assert "the last evaluation" in capsys.readouterr().out
    assert "the best evaluation" in compare_runs(root).to_markdown()


def test_no_value_is_the_best_without_a_score(tmp_path):
    for rate in (1, 2):
        with open_run(tmp_path / f"r{rate}", 1, config={"rate": rate}) as run:
            weights = run.restore_or(lambda: np.zeros(1, np.float32))
            for _ in run:
                run.record(weights, reward=rate)
    with pytest.raises(UserError, match="no run has a .*loss.* --best"):
        compare_runs(tmp_path, ["reward"], split="train", best="rate")


@pytest.mark.parametrize(("best", "edge"), [(1, "lowest"), (2, ""), (3, "highest")])
def test_a_table_names_the_best_rate_and_warns_at_an_end_of_the_range(make_run, capsys, best, edge):
    for rate in (1, 2, 3):
        root = make_run(
            f"r{rate}", Experiment().replace(learning_rate=rate), abs(rate - best)
        ).parent
    table = compare_runs(root, best="learning_rate")
    assert table.to_pandas()["optimizer.learning_rate"].tolist() == [best]
    assert f"learning-rate {best}" in repr(table) and f" & {best} & " in table.to_latex()
    warning = capsys.readouterr().err
    assert edge in warning if edge else not warning


def test_runs_on_other_token_files_have_other_tables(make_run):
    for name in ("web", "code"):
        root = make_run(name, Experiment(data=TokensConfig(sources=(f"/{name}",))), 1).parent
    assert [group.data for group in compare_runs(root)] == ["/code", "/web"]


@pytest.fixture
def two_rates(make_run):
    """DiLoCo's best rates are 2e-5 and 0.8, and the baseline's is 2e-5. Seeds differ by 1."""
    methods = {"Baseline": ({}, 1.0)}
    for outer in (0.4, 0.8):
        methods[f"DiLoCo-{outer}"] = {"algorithm": "diloco", "outer_learning_rate": outer}, -outer
    for name, rate, width, seed in itertools.product(methods, (1, 2, 4), (8, 16), (0, 1)):
        settings, loss = methods[name]
        experiment = Experiment().replace(settings, learning_rate=rate / 1e5, steps=20, seed=seed)
        folder = f"{name},{rate / 1e5},width-{width},seed-{seed}"
        loss += abs(rate - 2) + seed - width / 4
        root = make_run(folder, experiment.replace({"model.width": width}), loss).parent
    return root


def test_a_table_for_a_paper_has_each_method_at_its_best_pair(two_rates, capsys):
    best = ["learning-rate", "outer-learning-rate"]
    assert main(["runs", "--best", *best, str(two_rates), "--format=latex", "--metrics=loss"]) == 0
    printed = capsys.readouterr()
    assert printed.out.splitlines()[3:7] == [
        r"Method & Width & Learning rate & Outer learning rate & Validation loss \\",
        r"\midrule",
        r"DiLoCo & 16 & $2 \times 10^{-5}$ & 0.8 & $-1.800$ $\pm$ 6.353 \\",
        r"Baseline & 16 & $2 \times 10^{-5}$ & -- & 0.000 $\pm$ 6.353 \\",
    ]
    assert printed.err.count("outer_learning_rate is the highest") == printed.err.count("\n") == 2
    table = compare_runs(two_rates, best=best)
    assert r"Method & n & 50\% \\" in table.to_latex(columns={"seeds": "n", "period": "50%"})
    with pytest.raises(UserError, match="did you mean `validation_loss`"):
        table.to_latex(columns=["validation_los"])


def test_a_method_keeps_its_color_over_sizes_and_the_legend_covers_no_curve(two_rates):
    figure = plot_runs(two_rates, best=["learning_rate", "outer_learning_rate"])
    [axes] = figure.axes
    lines, labels = axes.get_legend_handles_labels()
    assert labels[:2] == ["Baseline: width 16 (2 seeds)", "Baseline: width 8 (2 seeds)"]
    colors = [line.get_color() for line in lines]
    assert colors[0] == colors[1] != colors[2] == colors[3]
    assert [line.get_linestyle() for line in lines] == ["--", "-", "--", "-"]
    figure.draw_without_rendering()
    legend = axes.get_legend().get_window_extent()
    assert 0 <= legend.y0 < legend.y1 < axes.xaxis.label.get_window_extent().y0


def test_the_best_rate_and_batch_are_fitted_between_the_points_of_a_grid(make_run, capsys):
    """The loss is a tilted bowl in the logarithms, whose minimum has a known place at each size."""
    widths, rates, batches = [16, 32, 64, 128], [0.31, 0.24, 0.21, 0.16], [13, 16, 19, 24]
    for width, best_rate, best_batch in zip(widths, rates, batches, strict=True):
        for rate, batch in itertools.product((0.05, 0.2, 0.8), (4, 16, 64)):
            x, y = math.log(rate / best_rate), math.log(batch / best_batch)
            settings = {"width": width, "learning_rate": rate, "batch": batch, "steps": 20}
            name = f"ours,width-{width},learning-rate-{rate},batch-{batch}"
            root = make_run(name, Experiment().replace(settings), x * x + y * y - x * y).parent
    _, rate, batch = scaling_laws(root, ["learning_rate", "batch"], over="width")
    for law, values in ((rate, rates), (batch, batches)):
        assert (law.method, law.is_at_edge) == ("ours", False)
        assert [*law.points.values()] == pytest.approx(values, rel=1e-5)
        line = scipy.stats.linregress(np.log(widths), np.log(values))
        half = line.stderr * scipy.stats.t.ppf(0.975, 2)
        assert law.exponent == pytest.approx(line.slope + half * np.array([0, -1, 1]), rel=1e-3)
        # At a size of 1, a new point adds the variance of the residuals to that of the intercept.
        residuals = np.log(values) - line.intercept - line.slope * np.log(widths)
        error = math.sqrt(line.intercept_stderr**2 + residuals @ residuals / 2)
        high = line.intercept + error * scipy.stats.t.ppf(0.975, 2)
        assert law.predict(1).high == pytest.approx(math.exp(high), rel=1e-3)
    assert main(["runs", str(root), "--best", "learning-rate", "batch", "--fit", "width"]) == 0
    assert "ours: data.batch = " in capsys.readouterr().out
    with pytest.raises(UserError, match="needs a method with finished runs at 3 values"):
        scaling_laws(sorted(root.glob("*width-[36]*")), "learning_rate", over="width")
