"""The run folder and its metrics file after crashes."""

from pathlib import Path

import pytest

from research.errors import UserError
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.logs.metrics import JsonLines, read, remove_records_after


def test_an_incomplete_last_line_is_ignored_and_replaced(tmp_path: Path) -> None:
    path = tmp_path / "metrics.jsonl"
    path.write_text('{"step": 1, "loss": 3.5}\n{"step": 2, "loss": 3.25}\n{"step": 3, "lo')
    assert [record["step"] for record in read(path)] == [1, 2]
    assert remove_records_after(path, 2) == [{"step": 1, "loss": 3.5}, {"step": 2, "loss": 3.25}]
    lines = JsonLines(path)
    lines.log({"step": 3, "loss": 3.0})
    lines.close()
    assert path.read_text().splitlines()[-1] == '{"step": 3, "loss": 3.0}'
    assert len(path.read_text().splitlines()) == 3


LINES = b'{"step": 1, "loss": 3.5}\n{"step": 2, "loss": 3.25}\n'


@pytest.mark.parametrize(
    "content",
    [
        LINES.replace(b"\n", b"\r\n"),
        LINES.replace(b"\n", b"\r"),
        LINES.replace(b"\n", b"\n\n"),
        LINES.replace(b"3.5", b'3.5, "validation_loss": null'),
        LINES.decode().encode("utf-8-sig"),
        LINES.decode().encode("utf-16"),
        LINES[:-1],
        LINES + b'{"step": 3, "loss": 3\0\0\0',
    ],
)
def test_metrics_that_an_editor_has_saved_or_a_power_cut_has_ended(content, tmp_path):
    (path := tmp_path / "metrics.jsonl").write_bytes(content)
    assert read(path) == [{"step": 1, "loss": 3.5}, {"step": 2, "loss": 3.25}]


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (b'{"step": 0, "lo\n' + LINES, "line 1"),
        (LINES + b'{"step": 3, "lo\n', "line 3"),
        (LINES + b"[3]\n", "line 3"),
        (LINES + b'{"loss": 3}\n', "no whole number as `step`"),
        (LINES.replace(b"3.25", b'"3,25"'), "'loss' is no number"),
        (LINES.replace(b"\n", b""), "line 1"),
        (b"step,loss", "line 1"),
        (b"\0" * 64, "line 1"),
        (LINES + b"\xff\n", "is no text"),
    ],
)
def test_damaged_metrics_are_an_error_and_stay_as_they_are(content, problem, tmp_path):
    (path := tmp_path / "metrics.jsonl").write_bytes(content)
    for reader in (read, lambda path: remove_records_after(path, 1)):
        with pytest.raises(UserError, match=rf"metrics\.jsonl .*{problem}.*restore it from a copy"):
            reader(path)
    assert path.read_bytes() == content


def test_records_after_the_checkpoint_are_removed(tmp_path: Path) -> None:
    path = tmp_path / "metrics.jsonl"
    path.write_text("".join(f'{{"step": {step}}}\n' for step in range(1, 8)))
    assert [record["step"] for record in remove_records_after(path, 4)] == [1, 2, 3, 4]
    assert [record["step"] for record in read(path)] == [1, 2, 3, 4]
    assert remove_records_after(path, 0) == [] == read(path)


def test_a_missing_file_has_no_records(tmp_path: Path) -> None:
    assert read(tmp_path / "metrics.jsonl") == []
    assert remove_records_after(tmp_path / "metrics.jsonl", 3) == []


def test_json_is_written_completely_or_not_at_all(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path)
    folder.write("data", {"name": "ü"})
    with pytest.raises(TypeError):
        folder.write("data", {"name": object()})
    assert folder.read("data") == {"name": "ü"}
    with pytest.raises(UserError, match=r"environment.json is missing"):
        folder.read("environment")


def test_only_one_process_holds_the_lock(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path)
    with folder.locked(), pytest.raises(UserError, match="is in use by process"):
        folder.locked().__enter__()
    with folder.locked():
        pass
