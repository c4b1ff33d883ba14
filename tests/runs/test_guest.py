"""A run leaves its caller's settings alone, and tells the user's code from libraries."""

import gc
import importlib
import logging
import subprocess
import sys

import jax
import orbax.checkpoint as ocp
import pytest

import research
from research.base.garbage import collecting_rarely
from research.base.user_code.modules import is_installed
from research.parallel.spmd.compilation import enable_compilation_cache
from research.run_folder.storage.saving.checkpoints import Checkpoints

PACKAGE = """
import importlib.resources, pkgutil
from dataclasses import dataclass
from flax import nnx

@dataclass(frozen=True)
class Model:
    def build(self, specification, rngs):
        inputs = pkgutil.get_data(__name__, "inputs.txt")
        outputs = (importlib.resources.files(__name__) / "outputs.txt").read_text()
        return nnx.Linear(int(inputs), int(outputs), rngs=rngs)
"""


def test_checkpoints_leave_the_callers_handler_and_log(tmp_path, caplog):
    handler = ocp.type_handlers.get_type_handler(jax.Array)
    Checkpoints(tmp_path).close()
    assert ocp.type_handlers.get_type_handler(jax.Array) is handler
    logging.getLogger("absl").error("of the caller")
    assert caplog.messages == ["of the caller"]


@pytest.mark.parametrize(("given", "inside"), [(700, 50_000), (0, 0), (10**6, 10**6)])
def test_the_callers_garbage_collection_returns(given, inside, request):
    request.addfinalizer(lambda before=gc.get_threshold(): gc.set_threshold(*before))  # noqa: B008
    gc.set_threshold(given)
    with collecting_rarely():
        assert gc.get_threshold()[0] == inside
    assert gc.get_threshold()[0] == given


EVENTS = """
import sys
from research.run_folder.storage.logs.metrics import TensorBoard
board = TensorBoard(sys.argv[1], 0)
board.log({"step": 1, "loss": 2.0})
board.close()
assert not {"boto3", "torch", "google.cloud.storage"} & sys.modules.keys()
from tensorboardX import record_writer
assert record_writer.S3_ENABLED and record_writer.boto3.client is sys.modules["boto3"].client
"""


def test_only_the_callers_tensorboard_imports_the_clients_of_buckets(tmp_path):
    pytest.importorskip("boto3")
    subprocess.run([sys.executable, "-c", EVENTS, tmp_path], check=True)
    [events] = tmp_path.iterdir()
    assert b"loss" in events.read_bytes()


def test_the_callers_compilation_cache_stays(tmp_path, request):
    name = "jax_compilation_cache_dir"
    request.addfinalizer(lambda before=jax.config.values[name]: jax.config.update(name, before))
    jax.config.update(name, str(tmp_path / "theirs"))
    enable_compilation_cache(tmp_path / "ours")
    assert jax.config.values[name] == str(tmp_path / "theirs")


@pytest.mark.exhaustive
def test_a_package_that_reads_its_own_data_resumes(tmp_path, monkeypatch):
    (package := tmp_path / "with_data").mkdir()
    for name, text in {"__init__.py": PACKAGE, "inputs.txt": "30", "outputs.txt": "2"}.items():
        (package / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    model = importlib.import_module("with_data").Model()
    experiment = research.Experiment(model, research.TableConfig("breast_cancer"))
    run = research.train(experiment, steps=1, mesh={"data": 1}, directory=tmp_path / "run")
    del sys.modules["with_data"]
    assert research.resume(run, steps=2).model.step == 2


@pytest.mark.parametrize(("file", "expected"), [("library/part.py", True), ("own.py", False)])
def test_a_library_is_installed_wherever_its_record_lies(file, expected, tmp_path):
    (record := tmp_path / "library-1.0.dist-info" / "RECORD").parent.mkdir()
    record.write_text("library/part.py,sha256=abc,12\r\n")
    assert is_installed(str(tmp_path / file)) == expected
