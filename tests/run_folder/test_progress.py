"""Progress on a terminal and in a log."""

import io
import re
from contextlib import redirect_stdout
from typing import Any

import pytest

from research.hosts.group.log import hidden_spinner, spinner
from research.run_folder.progress import ProgressReport

CONTROL = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


class Terminal(io.StringIO):
    """A terminal that remembers everything that was written."""

    def __init__(self, columns: int):
        super().__init__()
        self.columns = columns

    def isatty(self) -> bool:
        return True

    def lines(self) -> list[str]:
        """Returns everything that was drawn, also what was overwritten later."""
        return [line for line in re.split(r"[\r\n]+", CONTROL.sub("", self.getvalue())) if line]


@pytest.fixture(params=[80, 120])
def terminal(request: Any, monkeypatch: pytest.MonkeyPatch) -> Terminal:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", str(request.param))
    return Terminal(request.param)


def report(steps: int = 20_000) -> None:
    """Logs losses and speeds of very different lengths."""
    with ProgressReport(0, steps, "examples") as progress:
        for step in range(100, steps + 1, 100):
            record = {"step": step, "loss": 1e5 / step**2, "examples_per_second": 2.0 * step**2}
            if step % 5000 == 0:
                record |= {"validation_loss": 2e4 / step, "validation_accuracy": step / steps}
            progress.log(record)
            progress.enter("evaluating")
            progress.advance(step)


def test_the_columns_of_the_live_bar_never_move(terminal: Terminal) -> None:
    with redirect_stdout(terminal):
        report()
    bars = [line for line in terminal.lines() if "━" in line]
    assert len(bars) > 100
    assert {len(line) for line in bars} == {terminal.columns}
    logged = [line for line in bars if "loss" in line]
    assert len({line.index("/20000") for line in bars}) == 1
    assert len({line.index("loss") for line in logged}) == 1
    assert len({line.index("examples/s") for line in logged}) == 1


def test_ten_lines_stay_on_a_terminal_and_each_evaluation(terminal: Terminal) -> None:
    with redirect_stdout(terminal):
        report()
    kept = [line for line in terminal.lines() if line.startswith("step")]
    assert max(map(len, kept)) <= 80
    steps = [int(re.findall(r"\d+", line)[0]) for line in kept]
    assert {5000, 10_000, 15_000, 20_000} <= set(steps)
    assert max(b - a for a, b in zip([0, *steps], steps, strict=False)) == 2000


def test_a_log_has_whole_lines_without_control_characters(capsys: Any) -> None:
    with spinner("reading data"):
        report(400)
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[1] for line in lines] == [f"{step}/400" for step in (100, 200, 300, 400)]
    assert all(line.isprintable() for line in lines)
    assert "left" not in lines[0] and lines[-1].endswith("0:00 left")


def test_the_spinner_names_the_phase_and_leaves_room_for_others(terminal: Terminal) -> None:
    with redirect_stdout(terminal), spinner("reading data"), hidden_spinner():
        hidden = terminal.getvalue()
        with spinner("compiling"):  # the outer one stays
            assert terminal.getvalue() == hidden
    assert "reading data" in hidden and "compiling" not in terminal.getvalue()
    assert terminal.getvalue().endswith("\x1b[2K")  # nothing of it stays
