"""A run with arrays on the host has the results of one without, and keeps them there."""

import jax
import numpy as np
import pytest
from flax import nnx

import research
from research.errors import UserError
from research.parallel.layer_stacks.rows import layer_at, with_layer
from research.parallel.library.choice import machine
from research.parallel.library.whole_steps import creation
from research.parallel.rewrites import offload
from research.runs.preparation.summary import inferred
from tests.small_devices import report_memory

EXPERIMENT = research.Experiment(
    model=research.MLPConfig(widths=(16,)),
    data=research.ImagesConfig(name="digits", batch=8),
    optimizer=research.AdamW(learning_rate=0.01, warmup_steps=0, clip=0.1),
    mesh=research.MeshConfig(data=1, fsdp=2),
    run=research.RunConfig(steps=3, log_every=1, checkpoint_every=2, evaluate_batches=1),
)
METRICS = "loss", "gradient_norm", "parameter_norm"


@pytest.fixture(autouse=True)
def two_devices_and_small_pieces(monkeypatch):
    devices = jax.devices()[:2]
    monkeypatch.setattr(jax, "devices", lambda *_: devices)
    monkeypatch.setattr(offload, "SMALLEST_PIECE", 16)


def memories_of(tree):
    """Returns the memories of the matrices."""
    return {leaf.sharding.memory_kind for leaf in jax.tree.leaves(tree) if leaf.ndim > 1}


def assert_close(found, expected):
    """Sums over pieces have another order, and Adam divides by small gradients."""
    jax.tree.map(lambda *pair: np.testing.assert_allclose(*pair, 1e-4, 2e-5), found, expected)


DILOCO = {"algorithm": research.algorithms.DiLoCo(period=2), "mesh.replica": 2, "mesh.fsdp": 1}


@pytest.mark.ci_cases("all")
@pytest.mark.parametrize(
    ("kept", "settings"),
    [("optimizer", {}), ("all", {}), ("optimizer", DILOCO)],
    ids=["optimizer", "all", "diloco"],
)
def test_init_steps_and_a_resume_keep_the_state_on_the_host(kept, settings, tmp_path):
    experiment = EXPERIMENT.replace(settings)
    plain = research.Stepper(experiment)
    expected = [plain.step() for _ in range(3)]

    stepper = research.Stepper(experiment.replace({"sharding.offload": kept}))
    found = []
    for number in range(3):
        assert memories_of(stepper.state.optimizer) == {"pinned_host"}
        assert memories_of(stepper.state.parameters) == {
            "pinned_host" if kept == "all" else "device"
        }
        found.append(stepper.step())
        if number == 1:
            stepper.save(tmp_path / "run")
            stepper = research.Stepper(tmp_path / "run")

    for name in METRICS:
        assert_close([record[name] for record in found], [record[name] for record in expected])
    assert_close(stepper.state, plain.state)
    assert_close(stepper.evaluate()["loss"], plain.evaluate()["loss"])
    assert_close(*(nnx.state(each.module, nnx.Param) for each in (stepper, plain)))


def test_each_offloaded_matrix_is_created_by_itself(monkeypatch):
    """XLA would fuse a weight with its two moments, and hold all three on the device."""
    counts = []

    def counting_jit(function, shardings):
        counts.append(sum(getattr(x, "memory_kind", None) == "pinned_host" for x in shardings))
        return jit(function, shardings)

    jit = creation._jit
    monkeypatch.setattr(creation, "_jit", counting_jit)
    research.Stepper(EXPERIMENT.replace({"sharding.offload": "all"}))
    assert max(counts) == 1


def test_layers_of_a_stack_on_the_host_can_be_read_and_written():
    mesh = research.MeshConfig(data=1, fsdp=2).build()
    sharding = jax.NamedSharding(mesh, jax.P(None, "fsdp"), memory_kind="pinned_host")
    stack = jax.device_put(np.arange(6.0).reshape(3, 2), sharding)
    np.testing.assert_array_equal(layer_at(stack, (1,)), [2, 3])
    changed = jax.jit(with_layer, static_argnums=3)(stack, np.zeros(2), (1,), 0)
    np.testing.assert_array_equal(changed, [[0, 1], [0, 0], [4, 5]])


def test_the_norm_of_the_new_weights_does_not_fetch_the_moments_again():
    def count_roots(kept):
        """Adam takes a root for each weight, and so does each norm."""
        setup = research.prepare(EXPERIMENT.replace({"sharding.offload": kept}))
        with jax.set_mesh(setup.mesh):
            return setup.training.lower().as_text().count("stablehlo.sqrt")

    assert count_roots("all") == count_roots("none")


def test_a_run_offloads_only_if_it_must_and_keeps_its_choice(monkeypatch, capsys):
    wide = {"model.widths": (1024, 1024), "mesh": research.MeshConfig()}
    experiment = EXPERIMENT.replace(wide | {"sharding.plan": "estimated"})
    # 1.1 million weights with their gradients take 4.5 MB of each device, and Adam's state as much.
    report_memory(monkeypatch, 10**8)
    assert research.prepare(experiment).experiment.sharding.offload is None

    # XLA's CPU backend counts the host's memory as the device's, so only the formulas can decide.
    monkeypatch.setattr("research.runs.preparation.chosen_plan._Search.fits", lambda *_: True)
    report_memory(monkeypatch, 8 * 10**6)
    chosen = research.prepare(experiment).experiment
    assert chosen.sharding.offload == "optimizer"
    assert "none fits the devices alone" in capsys.readouterr().out
    with pytest.raises(UserError, match=r"which have 0.008 GB: use at least"):
        research.prepare(experiment.replace({"sharding.offload": "none"}))

    with monkeypatch.context() as full_host:
        full_host.setattr(machine, "pinned_limit", lambda *_: 10**6)
        with pytest.raises(UserError, match=r"--sharding.offload all .* gives each 0.001 GB"):
            research.prepare(experiment)

    report_memory(monkeypatch, 10**8)
    assert research.prepare(chosen).experiment == chosen


def test_replicas_keep_their_weights_on_the_devices():
    settings = {"sharding.offload": "all", "algorithm": research.algorithms.DiLoCo(replicas=2)}
    with pytest.raises(UserError, match="`--sharding.offload` needs synchronous .* `--algorithm`"):
        EXPERIMENT.replace(settings).check()


def test_the_summary_says_what_lies_on_the_host():
    setup = research.prepare(EXPERIMENT.replace({"sharding.offload": "optimizer"}))
    assert inferred(setup)["on the host"] == "the optimizer's state"
