"""A run keeps a user's Python files, and finds the compiled modules beside them."""

import importlib
import py_compile
import shutil
import sys
from pathlib import Path

import pytest

from research.base.user_code.copies import importable
from research.base.user_code.source import source_of

CONFIG = """
import fastmath._pocketfft_umath, fastmath_table
from typing import TYPE_CHECKING
if TYPE_CHECKING:
    from fastmath.never.inner import Name

def part():
    return fastmath._pocketfft_umath.fft.__name__, fastmath_table.SIZE
"""


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "fastmath/never").mkdir(parents=True)
    (tmp_path / "fastmath/__init__.py").write_text("")
    (tmp_path / "fastmath/never/__init__.py").write_text("assert False")
    (tmp_path / "fastmath/never/inner.py").write_text("")
    shutil.copy(
        importlib.import_module("numpy.fft._pocketfft_umath").__file__, tmp_path / "fastmath"
    )
    (tmp_path / "table.txt").write_text("SIZE = 3")
    py_compile.compile(tmp_path / "table.txt", tmp_path / "fastmath_table.pyc")
    (tmp_path / "fastmath_config.py").write_text(CONFIG)
    yield tmp_path
    for name in [name for name in sys.modules if name.startswith("fastmath")]:
        del sys.modules[name]


def test_the_copy_has_the_python_files_and_imports_the_compiled_ones(folder, monkeypatch):
    with monkeypatch.context() as patch:
        patch.syspath_prepend(folder)
        files = source_of(importlib.import_module("fastmath_config").part)
    assert [file.module for file in files] == [
        "fastmath",
        "fastmath.never",
        "fastmath.never.inner",
        "fastmath_config",
    ]
    del sys.modules["fastmath_table"]  # as in a new process
    with importable(files, Path("copy")):
        assert importlib.import_module("fastmath_config").part() == ("fft", 3)
