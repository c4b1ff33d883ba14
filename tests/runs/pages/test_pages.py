"""The pages of runs are complete, safe and small."""

import http.client
import itertools
import json
import math
import re
import shutil
import subprocess
import threading
from pathlib import Path
from typing import Any

import pytest

import research
from research.errors import UserError
from research.experiment import Experiment, RunConfig
from research.run_folder.pages.html_page import content_of
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.logs.metrics import Curves, page_columns
from research.runs.pages.index_page import write_index
from research.runs.pages.run_page import RunPage, write_run_page
from research.runs.pages.server import open_server, write_pages
from research.runs.results.compare_runs import compare_runs
from research.runs.results.figures import plot_runs

ATTACK = "</script><script>document.title = 'attacked'</script><img src=x onerror=alert(1)>"
SECRET = "3f9a" * 16


def page_of(run: Path) -> dict[str, Any]:
    return content_of(run / "index.html")


# Content ----------------------------------------------------------------------------------------


def test_a_page_shows_the_run(make_run: Any) -> None:
    run = make_run("first", sample_txt="def f():")
    write_run_page(RunFolder(run))
    content = page_of(run)
    assert (content["name"], content["state"], content["step"]) == ("first", "finished", 20)
    assert content["best"]["validation_loss"] == 2.5
    assert content["columns"]["loss"] == [5.0, 3.0, 2.0]
    assert content["columns"]["validation_loss"] == [None, 3.5, 2.5]
    assert content["options"] == [{"option": "--run.steps", "value": "20", "default": "1000"}]
    assert content["sample"] == "def f():"


def test_a_running_run_keeps_its_pages_up_to_date(make_run: Any) -> None:
    experiment = Experiment(run=RunConfig(steps=40))
    run = make_run("live", experiment)
    folder, index = RunFolder(run), run.parent / "index.html"
    with folder.locked():
        tracker = RunPage(folder, [], experiment)
        assert page_of(run)["state"] == "running"
        tracker.log({"step": 40, "loss": 1.0, "seconds": 4.0})
        assert page_of(run)["step"] == 0  # a page is written every 10 seconds at most
        write_index(run.parent)
        assert content_of(index)["runs"][0]["state"] == "running"
        tracker.close()
    assert page_of(run)["state"] == "finished"
    assert content_of(index)["runs"][0]["state"] == "finished"


def test_the_state_after_the_end(make_run: Any) -> None:
    longer = Experiment(run=RunConfig(steps=99))
    make_run("stopped", longer)
    (diverged := make_run("nan", longer)).joinpath("not_finite.json").write_text('{"step": 21}')
    write_pages(diverged.parent)
    runs = content_of(diverged.parent / "index.html")["runs"]
    states = {run["name"]: run["state"] for run in runs}
    assert states["stopped"] == "stopped" and states["nan"] == "diverged"


def test_an_update_reads_only_runs_that_have_changed(make_run: Any) -> None:
    first, second = make_run("first"), make_run("second")
    index = write_index(first.parent)
    text = index.read_text().replace('"loss":[5,3,2]', '"loss":[7.0,7.0,7.0]')
    index.write_text(text)
    (second / "metrics.jsonl").write_text('{"step": 1, "loss": 4.0}\n')
    write_index(first.parent)
    runs = content_of(index)["runs"]
    losses = {run["name"]: run["columns"]["loss"] for run in runs}
    assert losses == {"first": [7.0, 7.0, 7.0], "second": [4.0]}


def test_runs_in_folders_of_runs_are_found(make_run: Any) -> None:
    run = make_run("sweep/rate-1")
    write_pages(run.parents[1])
    assert page_of(run)["index"] == "../../index.html"
    (found,) = content_of(run.parents[1] / "index.html")["runs"]
    assert found["name"] == "sweep/rate-1"


def test_long_curves_keep_their_evaluations_and_their_end() -> None:
    records = [{"step": step, "loss": 1 / step} for step in range(1, 100_001)]
    for record in records[999::1000]:
        record["validation_loss"] = record["loss"]
    columns = page_columns(Curves(records).arrays(), 400)
    assert len(columns["step"]) <= 801
    assert columns["step"][-1] == 100_000 and columns["step"] == sorted(columns["step"])
    assert sum(value is not None for value in columns["validation_loss"]) == 100


@pytest.mark.parametrize("max_points", [50, 600])
def test_long_curves_are_thinned_evenly_and_keep_their_spikes(max_points):
    records = [{"step": s, "loss": 2 + math.sin(s), "gradient_norm": 1} for s in range(1, 20_001)]
    for row in (6, 7776, 15_000):
        records[row]["loss"] = 9
    records[1233]["gradient_norm"], records[4320]["loss"] = 50, -1
    columns = page_columns(Curves(records).arrays(), max_points)
    steps, losses = columns["step"], dict(zip(columns["step"], columns["loss"], strict=True))
    assert (steps[0], steps[-1]) == (1, 20_000) and len(steps) <= 2 * max_points
    assert max(b - a for a, b in itertools.pairwise(steps)) < 2.1 * 20_000 / max_points
    assert [losses[step] for step in (7, 7777, 15_001, 4321)] == [9, 9, 9, -1]
    assert columns["gradient_norm"][steps.index(1234)] == 50


def test_figures_have_every_record_and_average_seeds_at_the_same_steps(make_run):
    runs = [make_run(f"seed-{seed}", Experiment(run=RunConfig(seed=seed))) for seed in (0, 1)]
    for run, every in zip(runs, (1, 2), strict=True):
        records = [{"step": step, "loss": every / step} for step in range(every, 3001, every)]
        (run / "metrics.jsonl").write_text("".join(json.dumps(r) + "\n" for r in records))
    first, _, mean = plot_runs(runs, "loss").axes[0].lines
    assert first.get_xydata().tolist() == [[step, 1 / step] for step in range(1, 3001)]
    assert list(mean.get_xdata()) == list(range(2, 3001, 2))
    assert mean.get_ydata() == pytest.approx(1.5 / mean.get_xdata())


@pytest.mark.parametrize(
    "file", ["config.json", "environment.json", "data.json", "step.json", "metrics.jsonl"]
)
def test_a_listing_names_a_damaged_run_and_goes_on(file, make_run, capsys):
    make_run("intact")
    index = write_index((run := make_run("damaged")).parent)
    (run / file).write_text('{"step": \n')
    assert [group.name for group in compare_runs(run.parent)] == ["intact"]
    assert f"the run damaged is left out: {run / file} " in capsys.readouterr().err
    [sentence] = content_of(write_pages(index.parent))["damaged"]
    assert file in sentence
    with pytest.raises(UserError, match=file):
        plot_runs([run])


def test_no_problem_with_a_page_ends_a_run(make_run: Any, capsys: Any) -> None:
    experiment = Experiment(run=RunConfig(steps=40))
    run = make_run("odd", experiment, evaluation_json='{"loss": NaN}', clients_json='{"train": 3}')
    (run.parent / "index.html").write_text("a page of somebody else")
    tracker = RunPage(RunFolder(run), [], experiment)
    assert "the page of this run was not written (AttributeError" in capsys.readouterr().err
    (run / "clients.json").unlink()
    tracker.log({"step": 1, "loss": math.nan, "seconds": math.inf})
    tracker.close()
    assert page_of(run)["last"] == {"step": 1, "loss": None, "seconds": None}
    assert (run.parent / "index.html").read_text() == "a page of somebody else"
    shutil.rmtree(run)
    RunPage(RunFolder(run), [], experiment).close()
    assert "config.json is missing" in capsys.readouterr().err


def own_loop(folder: Path) -> Path:
    """Returns the run of a user's loop that has logged the ε of an ε-greedy policy."""
    with research.open_run(folder, 1, tensorboard=False) as run:
        state = run.restore_or(lambda: 0.0)
        for _ in run:
            run.record(state, loss=1.0, epsilon=0.1)
    return folder


def test_a_users_loop_keeps_the_entries_of_train_on_the_page_of_all_runs(make_run: Any) -> None:
    kept, changed = make_run("kept"), make_run("changed", loss=1.0)
    before = {run["name"]: run for run in content_of(write_index(kept.parent))["runs"]}
    (changed / "evaluation.json").write_text('{"loss": 7.0}')
    make_run("unknown")
    own_loop(kept.with_name("own"))
    content = page_of(kept.parent)
    entries = {run["name"]: run for run in content["runs"]}
    assert entries.pop("own")["scores"]["loss"] == 1.0
    assert entries == before
    assert content["damaged"] == ["the run unknown is left out: use `research runs` to add it"]

    entries = {run["name"]: run for run in content_of(write_index(kept.parent))["runs"]}
    assert entries["changed"]["scores"]["test_loss"] == 7.0
    assert entries["own"]["settings"]["history"] == "" and "unknown" in entries


# Safety -----------------------------------------------------------------------------------------


def hostile_run(make_run: Any) -> Path:
    """Returns a run whose texts are scripts, with a secret key."""
    run: Path = make_run("<img src=x onerror=alert(1)>", sample_txt=ATTACK)
    (run / "privacy.key").write_text(SECRET)
    environment = {"command": ["research", "train", ATTACK], "hardware": ATTACK, "started": ATTACK}
    (run / "environment.json").write_text(json.dumps(environment))
    write_pages(run.parent)
    return run


def test_texts_of_a_run_are_no_html(make_run: Any) -> None:
    run = hostile_run(make_run)
    for page in (run / "index.html", run.parent / "index.html"):
        text = page.read_text()
        assert len(re.findall(r"</script", text)) == 2 and "<img" not in text
        assert SECRET not in text
    assert page_of(run)["sample"] == ATTACK


def test_the_server_sends_pages_and_no_secrets(make_run: Any) -> None:
    run = hostile_run(make_run)
    (run / "other").mkdir()
    (run / "other" / "config.json").symlink_to("/etc/passwd")
    server, address = open_server(run.parent)
    thread = threading.Thread(target=server.serve_forever, daemon=True)
    thread.start()
    try:
        word = address.split("/")[3]
        name = "%3Cimg%20src=x%20onerror=alert(1)%3E"

        def status(path: str, method: str = "GET", host: str = "localhost:1") -> int:
            connection = http.client.HTTPConnection("127.0.0.1", server.server_port, timeout=60)
            connection.request(method, path, headers={"Host": host})
            response = connection.getresponse()
            response.read()
            connection.close()
            return response.status

        assert status(f"/{word}/index.html") == status(f"/{word}/{name}/index.html") == 200
        assert status(f"/{word}/{name}/config.json") == 200
        assert status(f"/{word}/index.html", host="example.org") == 404
        assert status(f"/{word}/index.html", method="POST") == 501
        for path in (
            "/index.html",
            "/",
            f"/{word}/{name}/privacy.key",
            f"/{word}/{name}/.identity",
            f"/{word}/{name}/other/config.json",
            f"/{word}/../../etc/passwd",
            f"/{word}/%00/index.html",
        ):
            assert status(path) == 404, path
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


# In a browser -----------------------------------------------------------------------------------

CHROMIUM = shutil.which("chromium") or shutil.which("google-chrome")


def open_page(page: Path, folder: Path) -> tuple[str, str]:
    """Returns the elements of a page after its scripts have run, and the messages of the
    browser."""
    assert CHROMIUM is not None
    done = subprocess.run(
        [
            *(CHROMIUM, "--headless=new", "--no-sandbox", "--disable-gpu", "--dump-dom"),
            *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
            *("--no-first-run", "--disable-quic", "--host-resolver-rules=MAP * ~NOTFOUND"),
            *("--enable-logging=stderr", "--virtual-time-budget=2000"),
            *(f"--user-data-dir={folder}", page.as_uri()),
        ],
        capture_output=True,
        text=True,
        timeout=120,
        check=True,
    )
    messages = [line for line in done.stderr.splitlines() if "CONSOLE" in line]
    return done.stdout, "\n".join(messages)


@pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium")
def test_a_browser_draws_the_pages_and_runs_no_foreign_script(
    make_run: Any, tmp_path: Path
) -> None:
    run = hostile_run(make_run)
    for page, title in ((run / "index.html", "finished"), (run.parent / "index.html", "Runs")):
        text, messages = open_page(page, tmp_path / "browser")
        assert not messages
        assert f"{title}</title>" in text and "<canvas" in text
        assert "&lt;img src=x onerror" in text and "<img" not in text


@pytest.mark.exhaustive
@pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium")
def test_pages_show_the_interval_of_tables_and_the_parent(make_run, tmp_path):
    for seed in (0, 1):
        parent = make_run(f"a{seed}", Experiment(run=RunConfig(steps=20, seed=seed)), loss=seed)
    write_pages(parent.parent)
    branch = make_run("b", parent_json=json.dumps({"run": str(parent), "step": 10}))
    # Two seeds that differ by 1 have a standard error of 0.5, and Student's t is 12.706.
    assert "± 6.35" in open_page(write_pages(parent.parent), tmp_path / "browser")[0]
    text, _ = open_page(branch / "index.html", tmp_path / "browser")
    assert f'Branch of <a href="./../a1/index.html">{parent}</a> at step 10' in text


@pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium")
def test_a_browser_draws_a_users_loop_and_claims_no_privacy(tmp_path: Path) -> None:
    text, messages = open_page(own_loop(tmp_path / "own") / "index.html", tmp_path / "browser")
    shown = text.rpartition("</script>")[2]
    assert not messages
    assert "<canvas" in shown and "epsilon" in shown and "priva" not in shown
