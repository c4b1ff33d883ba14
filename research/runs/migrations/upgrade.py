"""Rewrites a run folder of format 1 in format 2, before the run continues.

The original is copied first, and the copy is verified. Every later step can be repeated after a
crash, and config.json comes last. Checkpoints stay as they are.
"""

import filecmp
import itertools
import json
import os
import shutil
from pathlib import Path

from research.base.configuration import Json
from research.base.durable_files import sync
from research.base.file_status import exists, is_dir
from research.base.private_folders import write_private
from research.errors import UserError
from research.hosts.group.log import inform_once, log
from research.hosts.group.processes import barrier, on_process_0
from research.migrations.config_of_format_1 import convert_config
from research.run_folder.storage.disk_errors import matching
from research.run_folder.storage.folder import RunFolder, write_atomically
from research.run_folder.storage.private_runs import MARK
from research.runs.migrations import privacy
from research.runs.migrations.data_digest import read_with_digest
from research.runs.preparation.setup import RunSetup

ORIGINAL = ".format-1"
"""Folder of the copy. It may have secret seeds, and hidden files never leave their machine."""

METRICS = {"bound": "clip_norm", "share_cut": "share_clipped"}
SERVER = {"deck": "queue", "taken": "applied"}
"""Renamed keys in metrics.jsonl, and in the state of a parameter server."""


def prepare_to_continue(run_setup: RunSetup, folder: RunFolder) -> None:
    """Upgrades a run of format 1 whose state was restored. All processes call it."""
    if folder.format == 1:
        draws = privacy.draws_of(folder, run_setup)
        barrier("format 1")
        on_process_0(lambda: upgrade(folder, draws))
    privacy.use_draws(folder, run_setup)


def upgrade(folder: RunFolder, draws: bytes = b"") -> None:
    """Upgrades a locked folder of format 1. Raises UserError if it cannot be copied."""
    path = folder.path
    config = convert_config(folder.read_as_stored("config"), inform_once)
    files = {name: read_with_digest(folder, name) for name in ("data", "environment")}
    if folder.has("tokenizer"):
        files["tokenizer"] = folder.read("tokenizer")
    if releases := privacy.releases_of(folder):
        files["releases"] = releases
    original = _keep_original(path)
    for name, content in files.items():
        folder.write(name, content)
    if draws:
        write_private(path / privacy.DRAWS, draws)
    _rename_keys(folder.metrics, METRICS)
    for file in matching(path / "server", "*.json"):
        _rename_keys(file, SERVER)
    _write_config(path, config)
    log(f"upgraded this run of version 0.1; its original is in {original}, which you can delete")


def _keep_original(run: Path) -> Path:
    """Returns a verified copy of a run. Checkpoints never change, so they are hard links."""
    part = run / f"{ORIGINAL}.part"
    shutil.rmtree(part, ignore_errors=True)

    def copy(source: str, target: str) -> None:
        try:
            if Path(source).is_relative_to(run / "checkpoints"):
                os.link(source, target)
                return
        except OSError:  # the file system has no hard links
            pass
        shutil.copy2(source, target)
        sync(Path(target))
        sync(Path(target).parent)
        if not filecmp.cmp(source, target, shallow=False):
            raise OSError(f"the copy of {source} differs")

    try:
        part.mkdir(mode=0o700)
        for entry in run.iterdir():
            if entry.name.startswith((ORIGINAL, ".lock")) or entry.name in ("wandb", MARK):
                continue
            if is_dir(entry):
                shutil.copytree(entry, part / entry.name, symlinks=True, copy_function=copy)
            else:
                copy(str(entry), str(part / entry.name))
    except OSError as error:
        shutil.rmtree(part, ignore_errors=True)
        raise UserError(
            f"cannot copy {run} before it is upgraded from version 0.1 ({error!s:.200}), so it is "
            "unchanged: free some space, or move it to a disk where you can write"
        ) from None
    names = itertools.chain([ORIGINAL], (f"{ORIGINAL}.{n}" for n in itertools.count(2)))
    return part.rename(next(run / name for name in names if not exists(run / name)))


def _rename_keys(path: Path, names: dict[str, str]) -> None:
    """Renames keys in JSON that has only numbers. Its last line may be incomplete."""
    if exists(path):
        text = path.read_text(encoding="utf-8")
        for old, new in names.items():
            text = text.replace(f'"{old}":', f'"{new}":')
        write_atomically(path, text)


def _write_config(run: Path, config: Json) -> None:
    """Writes config.json without a number, so that the migrations from format 2 still apply."""
    write_atomically(run / "config.json", json.dumps(config, indent=2, ensure_ascii=False) + "\n")
