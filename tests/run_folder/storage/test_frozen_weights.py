"""The checkpoints of an own loop store frozen weights once, and each stays complete by itself."""

import errno
import os
import sys
from pathlib import Path

import jax
import numpy as np
import pytest

import research
from research.hosts.launcher.launch import launch
from research.run_folder.storage.saving import frozen_weights

BASE = np.random.default_rng(0).normal(size=(256, 128)).astype("float32")


def count(state, number):
    return state | {"adapter": state["adapter"] + 1}


def train(folder, steps, step=count, devices=2, **options):
    """Saves each step. As a real step does, this one donates the base and returns a new array."""
    rows = jax.NamedSharding(jax.sharding.Mesh(jax.devices()[:devices], "x"), jax.P("x"))
    step = jax.jit(step, donate_argnums=0)
    options = {"checkpoint_every": 1, "keep_checkpoints": 9, "tensorboard": False} | options
    with research.open_run(folder, steps, **options) as run:
        state = run.restore_or(lambda: {"base": jax.device_put(BASE.copy(), rows), "adapter": 0.0})
        for number in run:
            state = step(state, number)
            run.record(state, validation_loss=number)
    return state


def stored_bases(folder):
    """Returns the space that the checkpoints take, in copies of the base."""
    files = [path.stat() for path in (folder / "checkpoints").rglob("*") if path.is_file()]
    return sum({file.st_ino: file.st_size for file in files}.values()) // BASE.nbytes


def check_step(folder, step, base=BASE):
    state = research.load(folder, step=step).restore()
    assert state["adapter"] == step
    np.testing.assert_array_equal(state["base"], base)


@pytest.mark.parametrize("is_cpu", [True, False])
def test_the_base_is_stored_once_across_resumes_and_deletions(tmp_path, monkeypatch, is_cpu):
    monkeypatch.setattr(frozen_weights, "is_in_host_memory", lambda array: is_cpu)
    train(tmp_path, 3, keep_checkpoints=1)
    train(tmp_path, 5, keep_checkpoints=1)
    assert stored_bases(tmp_path) == 1
    for step in (1, 3, 5):  # the best step, and the last one of each start
        check_step(tmp_path, step)
    np.testing.assert_array_equal(train(tmp_path, 6, devices=4)["base"], BASE)
    check_step(tmp_path, 6)


def test_a_change_of_one_value_is_stored(tmp_path):
    def step(state, number):
        return count(state, number) | {"base": state["base"].at[-1, -1].set(number)}

    train(tmp_path, 2, step)
    for number in range(2):
        base = BASE.copy()
        base[-1, -1] = number
        check_step(tmp_path, number + 1, base)


def test_damage_does_not_spread_to_the_next_checkpoint(tmp_path):
    with research.open_run(tmp_path, 2, checkpoint_every=1, tensorboard=False) as run:
        state = run.restore_or(lambda: {"base": BASE, "adapter": 0.0})
        for number in run:
            if number == 1:
                run._loop.checkpoints.wait()
                (tmp_path / "checkpoints/1/default/state.base/0.0").write_bytes(bytes(BASE.nbytes))
            state = count(state, number)
            run.record(state)
    check_step(tmp_path, 2)


def test_a_disk_without_hard_links_gets_copies(tmp_path, monkeypatch):
    def refuse(source, target):
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "link", refuse)
    train(tmp_path, 2)
    assert stored_bases(tmp_path) == 2
    check_step(tmp_path, 2)


def test_a_state_that_is_all_trained_keeps_its_few_files(tmp_path):
    train(tmp_path, 1, lambda state, number: jax.tree.map(lambda array: array + 1, state))
    assert (tmp_path / "checkpoints/1/default/manifest.ocdbt").exists()


@pytest.mark.parametrize(
    ("name", "is_file_name"),
    [("mlp/~/linear.w", True), ("W", False), ("w/0", False), ("a/../b", False), ("a" * 256, False)],
    ids=["haiku", "case", "nested", "parent", "long"],
)
def test_no_array_gets_a_folder_that_its_name_does_not_allow(name, is_file_name):
    state = {"w": BASE, name: BASE}
    frozen = frozen_weights.FrozenWeights()
    frozen.follow(state)
    assert frozen.follow(state) == is_file_name


LOOP = """
import sys
import jax
import numpy as np
import research
from research.hosts.group import processes

processes.initialize(cpu_devices=1)
base = np.random.default_rng(0).normal(size=(256, 128)).astype("float32")
rows = jax.NamedSharding(research.MeshConfig().build(), jax.P("data"))

def create():
    sharded = jax.make_array_from_callback(base.shape, rows, base.__getitem__)
    return {"base": sharded, "adapter": 0.0}

for steps in (2, 3):
    with research.open_run(sys.argv[1], steps, checkpoint_every=1, tensorboard=False) as run:
        state = run.restore_or(create)
        for _ in run:
            state = state | {"adapter": state["adapter"] + 1}
            run.record(state)
"""


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_two_processes_store_the_base_once(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[3]))
    monkeypatch.delenv("XLA_FLAGS", raising=False)
    (tmp_path / "loop.py").write_text(LOOP)
    program = [sys.executable, str(tmp_path / "loop.py")]
    assert launch(2, [str(tmp_path / "run")], program=program) == 0
    assert stored_bases(tmp_path / "run") == 1
    check_step(tmp_path / "run", 3)
