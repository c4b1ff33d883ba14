"""`research doctor --laws` on virtual devices, in one process and in two."""

import json
import signal
import socket

import jax
import pytest

from research.hosts.system.hardware import GPUS
from research.parallel.gradients import step
from research.tools.cli.main import main
from research.tools.doctor import devices, laws
from research.tools.doctor.group import Member, join
from research.tools.doctor.probe import Probe
from research.tools.doctor.report import Report


def results(folder):
    """Returns the results of the chosen checks. The report must be the only file, and anonymous."""
    [file] = folder.iterdir()
    text = file.read_text()
    assert "/" not in text and f'"{socket.gethostname()}"' not in text
    rows = json.loads(text)["laws"]
    return {name: row["result"] for name, row in rows.items() if row["result"] != "not chosen"}


def test_words_choose_checks(mistake):
    chosen = {
        name for name, is_chosen in laws.select(["gpipe", "layout-fsdp"]).items() if is_chosen
    }
    assert chosen == {"layout-stage-gpipe", "resume-stage-gpipe", "layout-fsdp"}
    assert "--laws fsd names no check" in mistake("doctor", "--laws", "fsd")


@pytest.mark.distributed
@pytest.mark.exhaustive
def test_two_processes_hold_the_laws(research, tmp_path):
    words = ["doctor", tmp_path / "runs", "--cpu-devices", 1, "--json", tmp_path / "laws.json"]
    research("launch", "--processes", 2, "--", *words, "--laws", "diloco")
    expected = {f"{law}-diloco": "passed" for law in ("layout", "resume", "replica")}
    assert results(tmp_path) == expected


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_a_hang_is_named_and_the_other_checks_run(tmp_path, monkeypatch, capsys):
    run = Probe.run

    def stopped(probe, test, seconds, **arguments):
        if arguments.get("name") == "layout-data":
            probe.process.send_signal(signal.SIGSTOP)
            seconds = 0.1
        return run(probe, test, seconds, **arguments)

    monkeypatch.setattr(Probe, "run", stopped)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit, match="1"):
        raise SystemExit(
            main(["doctor", "--cpu-devices", "1", "--laws", "layout-data", "layout-fsdp"])
        )
    assert results(tmp_path) == {"layout-data": "hung", "layout-fsdp": "skipped"}
    assert "the check layout-data has hung" in capsys.readouterr().out


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_a_check_of_nothing_does_not_pass(research, tmp_path):
    words = ["doctor", tmp_path, "--cpu-devices", 1, "--json", tmp_path / "laws.json"]
    output = research(*words, "--laws", "layout", status=1).stdout
    assert "layout-tensor is skipped: it needs several devices" in output
    assert set(results(tmp_path).values()) == {"skipped"}


@pytest.mark.exhaustive
def test_gradients_that_depend_on_the_mesh_fail_on_any_process(monkeypatch):
    sound = step.accumulated_gradient

    def scaled(*arguments, **options):
        gradients, sums = sound(*arguments, **options)
        factor = 1.001 if jax.sharding.get_abstract_mesh().size > 1 else 1
        return jax.tree.map(lambda leaf: factor * leaf, gradients), sums

    monkeypatch.setattr(step, "accumulated_gradient", scaled)
    monkeypatch.setattr(laws, "_trained", laws._trained.__wrapped__)
    wrong, group = laws.check("layout-diloco", None), join(None, "a", None, 0, Report())
    group.members[1] = Member("b", "")
    row = devices.judge_law(group, "layout-diloco", {0: wrong | {"problem": None}, 1: wrong})
    assert row["result"] == "failed"
    assert group.report.problems[0].startswith("layout-diloco fails on replica 2 × data 4")


@pytest.mark.exhaustive
def test_a_step_is_timed_beside_its_estimate(monkeypatch):
    monkeypatch.setattr(laws, "hardware_of", lambda kind: GPUS["h100"])
    row = laws.check("time", None)
    assert 0 < row["estimated_seconds"] < row["seconds"]  # an H100 is faster than this CPU


@pytest.mark.slow_cases("resume-stage-zb-v")
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=() if name.endswith("zb-v") else pytest.mark.exhaustive)
        for name in laws.CHECKS
        if name != "time"
    ],
)
def test_every_law_holds_on_eight_devices(name, tmp_path):
    assert laws.check(name, str(tmp_path))["problem"] is None
