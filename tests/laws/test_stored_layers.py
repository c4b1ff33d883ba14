"""A stage stores the layers that it computes, and no reader of the state can tell.

The reference is the same run on one device, where all layers lie in order.
"""

import shutil
from dataclasses import dataclass
from functools import cache

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import research
from research.errors import UserError
from research.optimizers import LAMB, SOAP, Adagrad, Lion, Muon, Shampoo, Yogi
from research.run_folder.storage.arrays.translation import by_path
from research.run_folder.storage.memory import snapshots
from tests.laws.run import RELATIVE

WIDTH = 16


class Layer(nnx.Module):
    """Divides by the norm of its kernel, so a row of zeros gives NaN."""

    def __init__(self, rngs):
        self.linear = nnx.Linear(WIDTH, WIDTH, rngs=rngs)

    def __call__(self, x):
        return x + jnp.tanh(self.linear(x)) / jnp.linalg.norm(self.linear.kernel[...])


class Network(nnx.Module):
    def __init__(self, form, count, rngs):
        self.form, layers = form, [Layer(rngs) for _ in range(count)]
        if form == "scan":
            self.layers = jax.tree.map(lambda *each: jnp.stack(each), *layers)
        else:
            self.layers = (nnx.List if form == "list" else research.layers.Blocks)(layers)
        self.head = nnx.Linear(WIDTH, 8, rngs=rngs)

    def __call__(self, x):
        if self.form == "scan":
            x, _ = jax.lax.scan(lambda x, layer: (layer(x), None), x, self.layers)
        for layer in {"list": self.layers, "Blocks": [self.layers]}.get(self.form, ()):
            x = layer(x)
        return self.head(x)


@dataclass(frozen=True)
class Model:
    form: str = "list"
    count: int = 5

    def build(self, specification, rngs):
        return Network(self.form, self.count, rngs)


def backwards(stage, stages, microbatches):
    """The last stage has the first chunk. The state has the shapes of a stack in order."""
    return [(kind, m, stages - 1 - stage) for kind in "FB" for m in range(microbatches)]


X = np.random.default_rng(0).normal(size=(100, WIDTH)).astype(np.float32)
Y = X[:, :8].argmax(axis=1)
SHARED = {"learning_rate": 0.01, "schedule": "constant", "microbatches": 4}
BASE = research.Experiment(
    model=Model(),
    data=research.ArraysConfig(train=(X, Y), validation=(X[:16] + 1, Y[:16]), batch=16),
    optimizer=research.AdamW(**SHARED),
    mesh=research.MeshConfig(data=1),
    run=research.RunConfig(steps=4, log_every=1, keep_every=2, tensorboard=False),
)


def on_stages(stages, schedule, **more):
    pipeline = {"blocks": "layers", "schedule": schedule, **more}
    return {"mesh": {"stage": stages, "data": 1}, "pipeline": pipeline}


LAYOUTS = {  # the number of layers, the settings, and the layers of each stage
    "interleaved": (4, on_stages(2, "interleaved"), [[0, 2], [1, 3]]),
    "zb-v": (4, on_stages(2, "zb-v"), [[0, 3], [1, 2]]),
    "uneven": (5, on_stages(3, "1f1b"), [[0, 1], [2, 3], [4]]),
    "both": (7, on_stages(2, "zb-v"), [[0, 1, 6], [2, 3, 4, 5]]),
    "own": (4, on_stages(2, backwards), [[2, 3], [0, 1]]),
}


def arrays(module):
    return jax.tree.map(np.asarray, by_path(nnx.to_pure_dict(nnx.state(module, nnx.Param))))


def assert_close(found, expected):
    assert found.keys() == expected.keys()
    for name in expected:
        np.testing.assert_allclose(found[name], expected[name], atol=2e-5, err_msg=name)


@cache
def kernels(count):
    module = research.Stepper(BASE, model=Model("list", count)).module
    return [np.asarray(layer.linear.kernel[...]) for layer in module.layers]


@pytest.mark.exhaustive
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_stage_holds_its_layers_and_sends_no_weights(layout):
    count, settings, owned = LAYOUTS[layout]
    stepper = research.Stepper(BASE, model=Model("list", count), **settings)
    shards = stepper.state.parameters["layers"]["linear"]["kernel"].addressable_shards
    for shard, numbers in zip(shards, owned, strict=True):
        rows = [row for row in np.reshape(shard.data, (-1, WIDTH, WIDTH)) if row.any()]
        np.testing.assert_array_equal(rows, [kernels(count)[n] for n in numbers])
    setup = research.prepare(stepper.experiment)
    with jax.set_mesh(setup.mesh):
        text = setup.training.lower().compile().as_text()
    messages = [line for line in text.splitlines() if "channel_id" in line or "all-gather(" in line]
    assert messages and not [line for line in messages if f"{WIDTH},{WIDTH}]" in line]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("form", "layout", "other"),
    [
        ("list", "both", on_stages(3, "gpipe")),
        ("Blocks", "zb-v", on_stages(2, "interleaved")),
        ("scan", "own", on_stages(2, "1f1b")),
        pytest.param("scan", "uneven", on_stages(2, "zb-v"), marks=pytest.mark.exhaustive),
        pytest.param("Blocks", "both", on_stages(2, backwards), marks=pytest.mark.exhaustive),
        pytest.param("list", "own", on_stages(2, "1f1b"), marks=pytest.mark.exhaustive),
    ],
)
def test_all_readers_get_the_layers_of_one_device(form, layout, other, tmp_path, capsys):
    count, settings, _ = LAYOUTS[layout]
    experiment = BASE.replace(model=Model(form, count))
    plain = research.train(experiment, directory=str(tmp_path / "plain"))
    [size] = (line for line in capsys.readouterr().out.splitlines() if line.startswith("model"))
    run = research.train(experiment, directory=str(tmp_path / "run"), **settings)
    assert size in capsys.readouterr().out
    for name in ("loss", "gradient_norm", "parameter_norm", "validation_loss"):
        assert list(run.metrics[name])[-1] == pytest.approx(list(plain.metrics[name])[-1], RELATIVE)
    expected = arrays(plain.module)
    assert_close(arrays(run.module), expected)

    def continued(parent, name, **changes):
        return research.branch(parent, step=2, directory=str(tmp_path / name), **changes)

    moved = continued(run, "moved", **other)
    assert_close(arrays(moved.module), expected)
    assert_close(arrays(continued(moved, "back", **settings).module), expected)
    copy = shutil.copytree(run / "checkpoints" / "4", tmp_path / "copy")
    export = research.export(run, tmp_path / "export")
    for source, changes in ((run, {}), (copy, {}), (export, settings)):
        started = research.Stepper(experiment, initialize_from=source, seed=1, **changes)
        assert_close(arrays(started.module), expected)
    norms = research.Stepper(experiment, initialize_from=plain, seed=1).norms()
    np.testing.assert_allclose(started.norms(), norms, 10 * RELATIVE)
    assert_close(arrays(started.save(tmp_path / "saved").module), expected)


@pytest.mark.exhaustive
def test_a_copied_checkpoint_gives_some_layers_of_a_stack_or_is_refused(tmp_path):
    experiment = BASE.replace(model=Model("list", 4), **LAYOUTS["zb-v"][1])
    run = research.Stepper(experiment).save(tmp_path / "run")
    copy = shutil.copytree(run / "checkpoints" / "0", tmp_path / "copy")
    started = research.Stepper(experiment, initialize_from=copy, new_layers=("2",), seed=1)
    found = [layer.linear.kernel[...] for layer in started.module.layers]
    assert [*map(np.array_equal, found, kernels(4))] == [True, True, False, True]
    with pytest.raises(UserError, match=r"layers.0.linear.bias is \(2, 2, 16\) there"):
        research.Stepper(BASE, initialize_from=copy)  # has 5 layers


@pytest.mark.exhaustive
def test_a_stepper_takes_the_state_of_one_with_another_schedule(capsys):
    first, second = (
        research.Stepper(BASE, model=Model("list", 4), seed=seed, **LAYOUTS[layout][1])
        for seed, layout in enumerate(["zb-v", "interleaved"])
    )
    capsys.readouterr()  # the first run of a process warns of these data
    second.state = first.state
    found = [layer.linear.kernel[...] for layer in second.module.layers]
    np.testing.assert_array_equal(found, kernels(4))
    assert "warning" not in capsys.readouterr().err
    with pytest.raises(UserError, match="store these in different orders"):
        second.state = jax.device_get(first.state)


@pytest.mark.exhaustive
def test_a_branch_with_another_algorithm_gets_the_weights_and_the_moments(tmp_path):
    diloco, found = research.algorithms.DiLoCo(replicas=2, period=2), []
    for name, settings in {"plain": {}, "staged": LAYOUTS["both"][1]}.items():
        folder = str(tmp_path / name)
        run = research.train(BASE, model=Model("Blocks", 7), steps=2, directory=folder, **settings)
        branch = research.branch(run, steps=4, algorithm=diloco, directory=f"{folder}-branch")
        found.append(arrays(branch.module))
    assert_close(*found)


OPTIMIZERS = {
    "muon": Muon(**SHARED, rate_factors={"layers/1": 0, "layers/6": 0.5}),
    "lamb": LAMB(**SHARED, average_decay=0.5),
    "soap": SOAP(**SHARED, skip_non_finite=True),
    "shampoo": Shampoo(**SHARED),
    "sgd": research.SGD(**SHARED, momentum=0.9),
    "lion": Lion(**SHARED),
    "adagrad": Adagrad(**SHARED),
    "yogi": Yogi(**SHARED),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "name",
    [pytest.param(n, marks=[pytest.mark.exhaustive] * (n != "muon")) for n in OPTIMIZERS],
)
def test_an_optimizer_ignores_the_order_and_the_padding(name):
    experiment, found = BASE.replace(model=Model("list", 7), optimizer=OPTIMIZERS[name]), []
    for settings in (LAYOUTS["both"][1], {}):
        stepper = research.Stepper(experiment, **settings)
        found.append([*map([stepper.step() for _ in range(3)][-1].get, ("loss", "parameter_norm"))])
        assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(stepper.state))
    assert research.prepare(
        experiment.replace(**LAYOUTS["both"][1])
    ).training.engine.single.layout.layers.order
    assert found[0] == pytest.approx(found[1], rel=RELATIVE)


@pytest.mark.parametrize(
    "change",
    [
        {"optimizer": research.optimizers.Optax(name="adafactor", **SHARED)},
        {"algorithm": research.algorithms.DiLoCo(replicas=2, period=2)},
    ],
    ids=["optimizer", "algorithm"],
)
def test_code_that_may_read_the_rows_gets_them_in_order(change):
    setup = research.prepare(BASE.replace(**LAYOUTS["uneven"][1]).replace(**change))
    kernel = setup.training.engine.single.abstract_state.parameters["layers"]["linear"]["kernel"]
    assert kernel.shape == (5, WIDTH, WIDTH)


def test_a_snapshot_with_other_layers_on_its_stages_is_not_restored(tmp_path):
    state, taken = {"w": jnp.arange(4.0)}, snapshots.Snapshots(tmp_path, "run", 1)
    taken.order = (0, 1, 3, 2)
    taken.save(1, state)
    assert snapshots.restore(tmp_path, "run", 1, state, (0, 1, 3, 2))["w"][3] == 3
    with pytest.raises(ValueError, match="other layers"):
        snapshots.restore(tmp_path, "run", 1, state)
