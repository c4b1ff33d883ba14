"""A restart of an own loop compiles nothing again, and searches for no plan."""

import json
import os
import subprocess
import sys
import warnings
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.experimental.compilation_cache import compilation_cache

import research
from research.parallel.compiling import memory_budget
from research.parallel.library import chosen
from research.parallel.spmd import cache_upkeep, compilation

X = np.ones((8, 4), np.float32)
CACHE = "jax_compilation_cache_dir"


def loss(weights, x):
    return (jnp.tanh(x @ weights) ** 2).mean()


def new_step(**options):
    def descend(weights, x):
        return weights - research.grad(loss)(weights, x)

    return research.jit(descend, **options)


@pytest.fixture
def cache(tmp_path, monkeypatch):
    """The folder of compiled programs, in a process that has no cache yet."""
    monkeypatch.setenv("RESEARCH_CACHE", str(tmp_path / "cache"))
    before = jax.config.values[CACHE]
    jax.config.update(CACHE, None)
    with warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        yield tmp_path / "cache" / "xla"
    jax.config.update(CACHE, before)
    compilation_cache.reset_cache()


SCRIPT = """
import sys, jax, numpy as np, research
events = []
jax.monitoring.register_event_listener(lambda name, **_: events.append(name))
x = jax.numpy.ones((8, 4))  # JAX has compiled before it gets a cache
sharded = research.shard(lambda w, x: (x @ w).mean(), x.T, x, mesh={})
for _ in range(2):
    sharded.jit(sharded.value_and_grad)(np.ones((4, 8), "float32"), x)
    jax.clear_caches()
print(events.count("/jax/compilation_cache/cache_hits"))
"""


def test_a_script_caches_a_small_program_in_a_private_folder(tmp_path):
    environment = {name: value for name, value in os.environ.items() if "_CACHE_" not in name}
    environment |= {"RESEARCH_CACHE": str(tmp_path), "PYTHONPATH": str(Path(__file__).parents[2])}
    command = sys.executable, "-c", SCRIPT
    assert subprocess.check_output(command, env=environment, text=True).split() == ["1"]
    assert (tmp_path / "xla").stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize("entry", ["jit", "open_run"])
def test_the_other_entry_points_get_the_cache_too(entry, cache, tmp_path):
    if entry == "jit":
        new_step(mesh={}).lower(X.T, X)
    else:
        with research.open_run(tmp_path / "run", steps=0) as run:
            run.restore_or(lambda: 1.0)
    assert jax.config.values[CACHE] == str(cache)


def test_several_processes_get_no_cache_in_an_own_loop(cache, monkeypatch):
    monkeypatch.setattr(compilation, "count", lambda: 2)
    monkeypatch.setattr(compilation, "_needs_equal_fingerprints", lambda: False)  # as on GPUs
    compilation.prepare_own_loop()
    assert jax.config.values[CACHE] is None


@pytest.mark.parametrize("fault", ["damaged", "unwritable"])
def test_a_fault_of_the_cache_costs_one_warning(fault, cache, capsys):
    def start():
        return [new_step(mesh={})(X.T, X[:rows]) for rows in (8, 4)]

    expected = start()
    programs = [*cache.glob("jit_descend-*")]
    assert len(programs) == 2
    for path in programs:
        path.unlink()
        if fault == "damaged":
            path.write_bytes(b"half a program")
        else:  # a link into a missing folder can be neither read nor written, even by root
            path.symlink_to(cache / "missing" / path.name)
    capsys.readouterr()
    np.testing.assert_array_equal(start(), expected)
    assert capsys.readouterr().err.count("a compiled program in") == 1
    if fault == "damaged":
        assert programs[0].stat().st_size > 100 and programs[1].stat().st_size > 100


def test_a_step_for_absent_gpus_leaves_the_cached_programs(cache, capsys):
    pytest.importorskip("jax_plugins")
    new_step(mesh={})(X.T, X)
    [program] = cache.glob("jit_descend-*")
    for _ in range(2):  # JAX stores a program for absent GPUs, and then fails to load it
        research.inspect(new_step(mesh={}), X.T, X, topology="h100:1")
    assert program.exists()
    assert "a compiled program in" not in capsys.readouterr().err


def test_a_start_deletes_the_programs_that_were_used_longest_ago(cache, monkeypatch):
    monkeypatch.setattr(cache_upkeep, "MAX_BYTES", 2 * cache_upkeep.LEAST_BYTES)
    cache.mkdir(parents=True)
    for name, (read, written) in {"old": (2, 2), "read": (9, 1), "new": (5, 5)}.items():
        (cache / f"{name}-cache").touch()
        os.utime(cache / f"{name}-cache", (read, written))
    compilation.prepare_own_loop()
    assert sorted(path.name for path in cache.iterdir()) == ["new-cache", "read-cache"]


@pytest.fixture
def searches(monkeypatch):
    calls = []
    choice = chosen.Choice
    monkeypatch.setattr(chosen, "Choice", lambda *given: calls.append(1) or choice(*given))
    return calls


def train(folder, steps, **options):
    step = new_step(**options)
    with research.open_run(folder, steps, tensorboard=False) as run:
        weights = run.restore_or(lambda: step.init(lambda: jnp.eye(4, 8), X))
        for _ in run:
            weights = step(weights, X)
            run.record(weights)
    return {axis: size for axis, size in weights.sharding.mesh.shape.items() if size > 1}


def test_a_resume_takes_the_stored_plan_until_an_option_changes(tmp_path, searches, capsys):
    chosen_mesh = train(tmp_path, steps=1)
    path = tmp_path / "plans.json"
    [(question, plan)] = json.loads(path.read_text()).items()
    assert chosen.Plan(**plan).mesh == chosen_mesh
    path.write_text(json.dumps({question: chosen.Plan(data=2)._asdict()}))  # no search finds it
    assert train(tmp_path, steps=2) == {"data": 2}
    assert len(searches) == 1
    train(tmp_path, steps=3, microbatches=1)
    assert len(searches) == 2
    damaged = "{", "[]", *(json.dumps({question: plan | {"data": size}}) for size in ("2", 64))
    for steps, text in enumerate(damaged, 4):
        path.write_text(text)
        assert train(tmp_path, steps) == chosen_mesh
    warned = capsys.readouterr().err
    assert warned.count("the plan is chosen again") == 2 and "must choose again" in warned


def test_a_resume_before_a_short_batch_keeps_the_plan(tmp_path, searches):
    batches = [X, X[:3], X]
    for steps in (1, 3):
        step = new_step()
        with research.open_run(tmp_path, steps, tensorboard=False) as run:
            weights = run.restore_or(lambda: jnp.eye(4, 8))
            for number in run:
                weights = step(weights, batches[number])
                run.record(weights)
    assert len(searches) == 1


def test_a_stored_plan_has_the_same_fallback_if_its_step_does_not_fit(tmp_path, monkeypatch):
    """A resume must then run what the first start has run. Here, no first attempt fits."""
    attempts = []

    def second_within(limit, *_):
        attempts.append([*limit.attempts()][1])
        return attempts[-1]

    monkeypatch.setattr(memory_budget, "first_within", second_within)
    for steps in (1, 2):
        train(tmp_path, steps, memory_gb=1.0)
    assert len(attempts) == 2 and attempts[0] == attempts[1]
