"""Attacks on the cache: whoever replaces a compiled program runs code as the user who loads it."""

import os
from collections.abc import Iterator
from pathlib import Path

import jax
import pytest

from research.base.cache import cache_folder, read_cached, save_atomically
from research.base.private_folders import check_private, make_private
from research.errors import UserError
from research.parallel.spmd.compilation import enable_compilation_cache

STRANGER = 4321
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to other users")


@pytest.fixture(autouse=True)
def jax_cache() -> Iterator[None]:
    """Restores JAX's cache, which the other tests of this process use."""
    names = [
        "jax_compilation_cache_dir",
        "jax_persistent_cache_min_compile_time_secs",
        "jax_persistent_cache_min_entry_size_bytes",
        "jax_persistent_cache_enable_xla_caches",
    ]
    values = {name: jax.config.values[name] for name in names}
    jax.config.update(names[0], None)
    yield
    for name, value in values.items():
        jax.config.update(name, value)


def caches_in(folder: Path) -> bool:
    """Returns whether compiled programs are stored in `folder`."""
    enable_compilation_cache(folder)
    return jax.config.values["jax_compilation_cache_dir"] == str(folder)


def mode(path: Path) -> int:
    return path.stat().st_mode & 0o7777


def test_the_cache_of_programs_belongs_to_its_user(tmp_path: Path) -> None:
    """Also if an earlier version created it, and whatever the process's umask is."""
    existing = tmp_path / "existing"
    existing.mkdir(mode=0o755)
    previous = os.umask(0)
    try:
        assert caches_in(existing) and caches_in(tmp_path / "new" / "xla")
    finally:
        os.umask(previous)
    folders = (existing, tmp_path / "new", tmp_path / "new" / "xla")
    assert [mode(folder) for folder in folders] == [0o700] * 3


@pytest.mark.parametrize("place", ["xla", "."])
def test_programs_that_others_could_replace_are_not_loaded(
    tmp_path: Path, place: str, capfd: pytest.CaptureFixture[str]
) -> None:
    folder = tmp_path / "cache" / "xla"
    folder.mkdir(parents=True)
    (folder.parent / place).chmod(0o777)
    assert not caches_in(folder) and not caches_in(folder)
    [line] = capfd.readouterr().err.splitlines()  # one warning in a process
    assert "can be changed by other users: set RESEARCH_CACHE" in line
    assert mode(folder.parent / place) == 0o777  # it may have a purpose
    (folder.parent / place).chmod(0o755)
    assert caches_in(folder)


def test_a_sticky_folder_above_is_safe(tmp_path: Path) -> None:
    (tmp_path / "tmp").mkdir()
    (tmp_path / "tmp").chmod(0o1777)
    assert caches_in(tmp_path / "tmp" / "xla")


@as_root
def test_programs_of_another_user_are_not_loaded(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    folder, link = tmp_path / "xla", tmp_path / "link"
    folder.mkdir()
    link.symlink_to(folder)
    os.chown(link, STRANGER, STRANGER, follow_symlinks=False)
    assert not caches_in(link)
    assert caches_in(folder)
    os.chown(folder, STRANGER, STRANGER)
    assert not caches_in(folder)
    assert capfd.readouterr().err.count("belongs to another user") == 2


def test_a_cache_that_cannot_be_created_does_not_stop_a_run(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "file").touch()
    assert not caches_in(tmp_path / "file" / "xla")
    assert "compiled programs are not cached" in capfd.readouterr().err


@as_root
def test_a_group_of_several_users_is_not_trusted(tmp_path: Path) -> None:
    """But the group of root alone is: many systems let such groups write to all new files."""
    make_private(tmp_path / "own")
    (tmp_path / "own").chmod(0o775)
    check_private(tmp_path / "own")
    os.chown(tmp_path / "own", 0, STRANGER)
    with pytest.raises(PermissionError, match="can be changed by other users"):
        check_private(tmp_path / "own")


def test_cached_data_that_others_could_change_is_not_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "tokens" / "a.npy"
    save_atomically(path, b"tokens")
    assert read_cached(path) == b"tokens"
    path.chmod(0o666)
    assert read_cached(path) is None
    assert read_cached(tmp_path / "missing") is None


@as_root
def test_a_user_without_a_home_has_a_private_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_home() -> Path:
        raise RuntimeError("Could not determine home directory.")

    monkeypatch.delenv("RESEARCH_CACHE", raising=False)
    monkeypatch.setattr(Path, "home", no_home)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    folder = cache_folder()
    assert folder.parent == tmp_path and mode(folder) == 0o700
    os.chown(folder, STRANGER, STRANGER)  # a stranger was faster
    with pytest.raises(UserError, match="belongs to another user: set RESEARCH_CACHE"):
        cache_folder()
