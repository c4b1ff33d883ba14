"""What earlier versions have stored: the archives of `scripts/release_fixtures.py`."""

import json
import tarfile
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from research.run_folder.storage.folder import RunFolder
from research.runs.preparation import prepare
from research.runs.storage.trust import approve_code


def unpack(release, folder):
    """Unpacks the files of a release, and returns what the release computed from them."""
    with tarfile.open(Path(__file__).with_name(f"{release}.tar.xz")) as archive:
        for member in archive:
            path = folder / member.name
            for parent in reversed(Path(member.name).parents):
                (folder / parent).mkdir(0o700, exist_ok=True)
            path.write_bytes(archive.extractfile(member).read().replace(b"@FOLDER@", bytes(folder)))
            path.chmod(member.mode)
    for source in folder.rglob("originals.json"):  # the upgrade step `--trust`
        approve_code(RunFolder(source.parents[1]))
    return json.loads((folder / "expected.json").read_text())


def with_run(**settings):
    """Returns a change of an experiment, for `resume`."""
    return lambda experiment: replace(experiment, run=replace(experiment.run, **settings))


def edit(path, change):
    """Calls `change` on the content of a JSON file, and writes it back."""
    content = json.loads(path.read_text())
    change(content)
    path.write_text(json.dumps(content))


@contextmanager
def without_preparation():
    """Lets private runs read their data as other runs do, as versions up to 0.4 did."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(prepare, "with_private_schema", lambda experiment, secret: experiment)
        yield


def contents(folder):
    """Returns the content of all files in a folder."""
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def use_one_device(monkeypatch):
    """Gives runs one of the devices of this process, as they had when they were stored."""
    import jax

    from research.parallel.spmd.mesh import MeshConfig
    from research.runs import opening

    build = MeshConfig.build
    monkeypatch.setattr(MeshConfig, "build", lambda self, _=None: build(self, jax.devices()[:1]))
    monkeypatch.setattr(opening, "as_new_run", lambda experiment: experiment)  # no plan for one
