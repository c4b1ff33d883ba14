"""A state of `open_run` comes back whole, or is refused in the step that changes it."""

import dataclasses
import gc
import json
import os
import subprocess
import sys
import weakref
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.training.train_state import TrainState

import research
from research.base.paths import PACKAGE
from research.errors import UserError
from research.run_folder.own_tree import Notes, OwnTree
from tests.run_folder.test_own_run import open_run, saved, train


def resumed(create, change):
    """Returns the state after `change` and a resume, without the disk."""
    tree = OwnTree(first := create())
    recorded = tree.recorded(change(tree.started(first)), step=0)
    tree.check_first(recorded)
    notes = Notes.from_json(json.loads(json.dumps(tree.notes(recorded).to_json())))
    return OwnTree(create()).restored(tree.arrays(recorded), notes)


class Head(nnx.Module):
    def __init__(self, trunk):
        self.trunk = trunk
        self.dropout = nnx.Dropout(0.5)
        self.calls = 0


def new_trunk():
    return nnx.Dict(bias=nnx.Param(jnp.zeros(1)))


def test_shared_layers_and_views_outside_of_the_state_learn_across_resumes(tmp_path):
    for steps in (2, 3):
        actor, critic = Head(trunk := new_trunk()), Head(trunk)
        view = nnx.merge(*nnx.split(actor))  # has the same variables
        with open_run(tmp_path, steps) as run:
            state = run.restore_or(lambda both=(actor, critic): both)
            for _ in run:
                state[1].trunk.bias[...] += 1
                run.record(state)
        assert [model.trunk.bias[0] for model in (*state, actor, view)] == [steps] * 4
    like = Head(new_trunk()), Head(new_trunk())
    actor, critic = research.load(tmp_path).restore(like)
    assert actor.trunk is critic.trunk and actor.trunk.bias[0] == 3 and like[0].trunk.bias[0] == 0


def test_a_resume_fills_a_model_of_which_the_state_is_only_a_view(tmp_path):
    for steps in (2, 3):
        view = partial(nnx.state, model := Head(new_trunk()), nnx.Param)
        with open_run(tmp_path, steps) as run:
            run.restore_or(view)
            for _ in run:
                model.trunk.bias[...] += 1
                run.record(view())
        assert model.trunk.bias[0] == steps


def test_variables_that_only_the_created_state_has_are_freed():
    state = nnx.state(new_trunk())
    array = weakref.ref(state["bias"].get_raw_value())
    tree = OwnTree(state)
    del state
    gc.collect()
    tree.forget_unused()
    assert array() is None


@pytest.mark.parametrize("new", [new_trunk, lambda: {"w": 1.0}, lambda: [1.0], partial(np.ones, 1)])
def test_objects_are_shared_as_they_were_recorded(new):
    tied = resumed(lambda: (new(), new()), lambda state: (state[0], state[0]))
    assert tied[0] is tied[1]
    first = new()
    learn = partial(jax.tree.map, lambda x: x + 1)
    before = jax.tree.leaves(new())
    online, target = resumed(lambda: (first, first), lambda state: (learn(state[0]), state[1]))
    assert jax.tree.leaves((online, target, first)) == [*learn(before), *before, *before]


def test_numbers_texts_and_static_fields_come_back_as_they_were_recorded():
    def create():
        return [0, 0.0, jnp.int32(0), False, "warmup", jnp.ones(2), Head(new_trunk())]

    changed = [0.5, 3, jnp.asarray(np.inf), np.int8(2), "decay", jnp.ones(2, jnp.bfloat16)]

    def change(state):
        state[-1].eval()
        state[-1].calls += 1
        return (*changed, state[-1])

    *found, head = resumed(create, change)
    assert repr(found) == repr(changed)
    assert head.calls == 1 and head.dropout.deterministic


def test_a_best_accuracy_may_begin_as_the_integer_0(tmp_path):
    train(tmp_path, 1, lambda: 0, lambda best: max(best, 0.5))
    assert train(tmp_path, 1, lambda: 0) == research.load(tmp_path).restore(0) == 0.5


def in_bfloat16(x):
    return x + jnp.bfloat16(0.3)


CARRIES = {
    "a weak array stays weak": (lambda: jnp.full(3, 1.0), lambda x: x / 3),
    "a weak array narrows": (lambda: jnp.full(3, 1.0), in_bfloat16),
    "a weak array becomes strong": (lambda: jnp.full(3, 1.0), lambda x: x / np.float32(3)),
    "weak integers become floats": (lambda: jnp.full(3, 1), lambda x: x / np.float32(3)),
    "weak integers become weak floats": (lambda: jnp.full(3, 1), lambda x: x * 0.3),
    "a strong array becomes weak": (lambda: jnp.ones(3), lambda _: jnp.full(3, 0.3)),
    "a weak scalar becomes strong": (lambda: jnp.asarray(1.0), lambda x: x / np.float32(3)),
    "a strong scalar becomes weak": (lambda: jnp.float32(1), lambda _: jnp.asarray(0.3)),
    "a float stays weak": (lambda: 1.0, lambda x: x / 3),
    "a float becomes strong": (lambda: 1.0, lambda x: x / np.float32(3)),
    "a float narrows": (lambda: 1.0, in_bfloat16),
    "an integer narrows": (lambda: 0, lambda x: x + np.uint8(200)),
    "a flag": (lambda: False, jnp.logical_not),
    "a complex number": (lambda: 1.0, lambda x: x * 1j),
    "doubles of NumPy": (lambda: np.ones(2), lambda x: x / 3),
    "4 bits": (lambda: jnp.ones(2, jnp.int4), lambda x: x + x),
    "8 bits": (lambda: jnp.ones(2, jnp.float8_e4m3fn), lambda x: x + x),
    "no numbers": (lambda: jnp.ones((0, 2)), lambda x: x + 1),
}


def test_each_carry_of_a_scan_resumes_with_its_values_and_its_type(tmp_path):
    def create():
        return {name: first() for name, (first, _) in CARRIES.items()}

    @jax.jit
    def step(state):
        return {name: change(state[name]) for name, (_, change) in CARRIES.items()}

    jax.eval_shape(lambda: jax.lax.scan(lambda x, _: (step(x), None), create(), length=2))
    for steps, expected in [(1, step(create())), (2, step(step(create())))]:
        train(tmp_path, steps, create, step)
        restored = train(tmp_path, steps, create)
        for name, value in expected.items():
            assert jax.typeof(restored[name]) == jax.typeof(value), name
            assert np.array_equal(restored[name], value), name


PMAP = """
import jax, jax.numpy as jnp, numpy as np, research

def add_noise(weight, raw, typed):
    noise = jax.random.normal(raw) + jax.random.normal(typed)
    return weight + jax.lax.pmean(noise, "x"), *(jax.random.split(key)[0] for key in (raw, typed))

def create(weight=0):
    seed, count = jax.process_index(), jax.local_device_count()
    keys = jax.random.PRNGKey(seed), jax.random.key(seed + 9)
    return jnp.full(count, weight, "float32"), *(jax.random.split(key, count) for key in keys)

def train(steps, create=create, folder="run"):
    with research.open_run(folder, steps, tensorboard=False) as run:
        state = run.restore_or(create)
        for _ in run:
            state = step(*state)
            run.record(state, loss=state[0])
    return state

step = jax.pmap(add_noise, "x")
train(1)
resumed, whole = train(2), step(*step(*create()))
assert np.array_equal(resumed[0], whole[0]) and np.array_equal(resumed[1], whole[1])
try:
    train(1, lambda: create(weight=jax.process_index()), "seeded by rank")
except research.errors.UserError as error:
    print(error)
"""


@pytest.mark.distributed
def test_each_process_resumes_with_its_own_keys_but_not_with_its_own_weights(tmp_path, capsys):
    (tmp_path / "train.py").write_text(PMAP)
    launch = "-m", "research", "launch", "--processes", "2", "--", "python", "train.py"
    environment = os.environ | {"PYTHONPATH": str(PACKAGE.parent), "JAX_NUM_CPU_DEVICES": "2"}
    output = subprocess.check_output(
        [sys.executable, *launch], cwd=tmp_path, env=environment, text=True, timeout=120
    )
    assert "state.0 has other values in process 1 than in process 0" in output
    _, keys, _ = research.load(tmp_path / "run").restore((None, np.zeros((2, 2), "uint32"), None))
    first = jax.random.split(jax.random.PRNGKey(0))[1]
    assert np.array_equal(keys[1], jax.random.split(jax.random.split(first)[0])[0])
    assert "this is that of process 0" in capsys.readouterr().err


class Scheduler:
    rate = 1.0

    def __init__(self):
        self.steps = 0

    def __call__(self):
        self.steps += 1


@jax.tree_util.register_dataclass
@dataclasses.dataclass
class Logged:
    weight: float
    losses: list = dataclasses.field(metadata={"static": True})


def train_state(rate):
    return TrainState.create(apply_fn=None, params=[1.0], tx=optax.sgd(rate))


@pytest.mark.parametrize(
    ("create", "change", "message"),
    [
        (lambda: (0, Scheduler()), lambda state: state[1]() or state, "state.1 has changed in pl"),
        (lambda: (0, jnp.sin), lambda _: (0, jnp.cos), "state.1 has changed from"),
        (lambda: Logged(0.0, []), lambda s: s.losses.append(1) or s, "state.losses has changed"),
        (partial(train_state, 0.1), lambda _: train_state(0.2), "state.tx has changed, but"),
        (lambda: (0, np.zeros(0)), lambda _: (0, np.zeros(1)), "state.1 has changed from"),
        (lambda: (flat := np.zeros(2), flat[:1]), lambda state: state, "views of the same memory"),
        (lambda: (cycle := [1], cycle.append(cycle)), None, "state.0.1 refers to an object that"),
    ],
)
def test_a_change_that_a_resume_would_undo_is_refused(create, change, message):
    with pytest.raises(UserError, match=message):
        resumed(create, change)


def test_a_function_that_is_created_again_is_the_same_constant():
    assert resumed(partial(train_state, 0.1), lambda _: train_state(0.1).replace(step=1)).step == 1


def test_a_refusal_comes_in_its_step_and_saves_the_step_before(tmp_path):
    def step(state):
        count, history = state
        return count + 1, [0.5] if count == 3 else history

    with pytest.raises(UserError, match=r"state\.1\.0 is new.*step 3 is saved"):
        train(tmp_path, 600, lambda: (0, []), step)
    assert saved(tmp_path) == [3]


def test_evaluations_in_a_row_are_all_logged(tmp_path):
    with open_run(tmp_path, 9, log_every=100) as run:
        run.restore_or(lambda: 0)
        for number in run:
            metrics = {"val_loss": 1} if number < 3 else {"reward": 1} if 4 < number < 8 else {}
            run.record(0, loss=1, **metrics)
    assert research.load(tmp_path).metrics["step"].tolist() == [1, 2, 3, 6, 7, 8, 9]
