"""A disk that fails never makes a file seem absent."""

import errno
import os
import re

import pytest

from research.base.destinations import check_destination
from research.base.file_status import exists, is_dir, is_file
from research.base.paths import source_files
from research.run_folder.storage import ledger, private_runs
from research.run_folder.storage.folder import RunFolder


def test_files_folders_and_absent_paths_are_told_apart(tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "loop").symlink_to("loop")
    names = ["file", ".", "absent", "file/below", "loop", "null\0"]
    answers = [[ask(tmp_path / name) for ask in (exists, is_file, is_dir)] for name in names]
    assert answers == [[True, True, False], [True, False, True], *[[False] * 3] * 4]


def fail_at(name, number, monkeypatch):
    status = os.stat

    def failing(path, **options):
        if str(path).endswith(name):
            raise OSError(number, os.strerror(number))
        return status(path, **options)

    monkeypatch.setattr(os, "stat", failing)


READERS = {
    ledger.LEDGER: lambda path: ledger.read_entries(RunFolder(path)),
    private_runs.MARK: lambda path: private_runs.content_for_bucket(path, "metrics.jsonl"),
    "table.csv": lambda path: check_destination(path / "table.csv", "a prediction"),
}


@pytest.mark.parametrize("number", [errno.EIO, errno.ESTALE])
@pytest.mark.parametrize("name", READERS)
def test_a_failing_disk_hides_no_file_that_protects_data(name, number, tmp_path, monkeypatch):
    (tmp_path / "metrics.jsonl").touch()
    fail_at(name, number, monkeypatch)
    with pytest.raises(OSError, match=os.strerror(number)):
        READERS[name](tmp_path)


def test_a_folder_that_its_owner_has_closed_counts_as_private(tmp_path, monkeypatch):
    fail_at(private_runs.MARK, errno.EACCES, monkeypatch)
    assert private_runs.has_private_data(tmp_path)


def test_the_package_uses_no_method_of_path_that_hides_errors():
    code = r"^(?! *>>>).*"  # and no example for users
    of_path = r"(?<!os\.path)(?<!member)"  # a member of an archive is on no disk
    method = re.compile(code + of_path + r"\.(exists|is_file|is_dir)(\(\)|[,)])", re.MULTILINE)
    assert [file.name for file in source_files() if method.search(file.read_text())] == []
