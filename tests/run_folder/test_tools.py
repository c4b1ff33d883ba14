"""The tools of a run in a user's own loop: spikes, totals, media, layers, traces and branches."""

import contextlib
from dataclasses import replace
from functools import partial

import grain
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from PIL import Image

import research
from research.algorithms import DiLoCo
from research.errors import UserError
from research.hosts.system import hardware
from research.run_folder.pages.html_page import content_of
from research.tools.cli.main import main
from tests.run_folder.test_own_run import open_run, train


@pytest.mark.parametrize("failing_step", [None, 17])
def test_a_spike_between_logged_steps_is_in_the_table_the_plot_and_the_page(failing_step, tmp_path):
    losses = np.arange(1.0, 31.0)
    losses[12] = 1e4  # in step 13, before the checkpoint of step 15
    for failure in (failing_step, None):
        with contextlib.suppress(OSError), open_run(tmp_path, 30, checkpoint_every=15) as run:
            run.restore_or(lambda: 0)
            for number in run:
                run.record(number, loss=losses[number], reward=-losses[number])
                if run.step == failure:
                    raise OSError("a host has failed")
    step = 16 if failing_step else 20  # a loop logs the first step of each start
    row = research.step_table(tmp_path).set_index("step").loc[step]
    assert (row["loss"], row["loss_min"], row["loss_max"]) == (step, 11, 1e4)
    assert (row["loss_mean"], row["reward_min"]) == (losses[10:step].mean(), -1e4)
    assert research.plot_runs(tmp_path, "loss").axes[0].get_ylim()[1] >= 1e4
    assert 1e4 in content_of(tmp_path / "index.html")["columns"]["loss_max"]


def create():
    up, down = jax.random.normal(jax.random.key(0), (2, 24, 24)) / 5
    return {"up": {"kernel": up, "bias": jnp.ones(24)}, "down": {"kernel": down}}


def loss(weights, x):
    with jax.named_scope("mlp"):
        hidden = jnp.tanh(x @ weights["up"]["kernel"] + weights["up"]["bias"])
    return ((hidden @ weights["down"]["kernel"]) ** 2).mean()


def descend(weights, x):
    value, gradients = research.value_and_grad(loss)(weights, x)
    return jax.tree.map(lambda weight, gradient: weight - gradient, weights, gradients), value


def batch(number, rows=16):
    return np.random.default_rng(number).normal(size=(rows, 24)).astype(np.float32)


FLOPS = 5 * 2 * 24 * 24
"""For an example: two matmuls forward, two for the weights, and one for the hidden layer."""


def test_totals_count_each_batch_across_a_resume_but_neither_remat_nor_evaluations(tmp_path):
    step = research.jit(descend, mesh={"data": 2}, remat="full")
    evaluate = research.jit(loss)
    rows = [16, 16, 8, 16, 16, 16, 16, 16]
    for failure in (4, None):
        opened = open_run(tmp_path, 8, log_every=4, checkpoint_every=3, tokens_per_step=7)
        with contextlib.suppress(OSError), opened as run:
            weights = run.restore_or(create)
            step(weights, batch(0))  # a warm-up
            for number in run:
                weights, value = step(weights, batch(number, rows[number]))
                run.record(weights, loss=value, other=evaluate(weights, batch(0)))
                if run.step == failure:
                    raise OSError("a host has failed")
    examples = np.cumsum(rows)[[0, 3, 7]]
    axes = {"examples": examples, "flops": FLOPS * examples, "tokens": [7, 28, 56]}
    for over, expected in axes.items():
        [line] = research.plot_runs(tmp_path, "loss", over).axes[0].lines
        np.testing.assert_array_equal(line.get_xdata(), expected)


def test_images_and_texts_reach_the_page_and_tensorboard(tmp_path):
    images = jnp.zeros((2, 8, 8, 1)).at[1].set(1)
    with research.open_run(tmp_path, 9) as run:
        run.restore_or(lambda: 0)
        for number in run:
            samples = {"images": images, "text": "a sample"} if number == 4 else None
            run.record(0, loss=jnp.ones((8, 9, 1)), samples=samples)
    grid = np.asarray(Image.open(tmp_path / "media/samples_images/5.png"))
    assert (grid[:8, :8] == 0).all() and (grid[:8, 9:17] == 255).all()
    image, text = content_of(tmp_path / "index.html")["media"]
    assert image["image"] and (text["step"], text["text"]) == (5, "a sample")
    [events] = (file.read_bytes() for file in (tmp_path / "tensorboard").iterdir())
    assert b"a sample" in events and b"PNG" in events
    metrics = research.load(tmp_path).metrics
    assert "samples/images" not in metrics and metrics["loss"][-1] == 1


@pytest.mark.slow_cases("jit")
@pytest.mark.parametrize("jit", [jax.jit, partial(research.jit, mesh={"fsdp": 2, "tensor": 2})])
def test_the_norms_of_layers_are_those_of_the_logged_step(jit, tmp_path):
    step = jit(descend)
    with open_run(tmp_path, 4, log_every=3, log_layers=True) as run:
        weights = run.restore_or(create)
        for number in run:
            weights, value = step(weights, batch(number))
            run.record(weights, loss=value)
    before, _ = descend(descend(create(), batch(0))[0], batch(1))
    norms = research.load(tmp_path).norms(step=3)
    for kind, tree in {"parameter": before, "gradient": jax.grad(loss)(before, batch(2))}.items():
        expected = {layer: float(optax.tree.norm(tree[layer])) for layer in tree}
        assert norms[kind].to_dict() == pytest.approx(expected, rel=1e-4)  # sums in float32


def test_replicas_on_one_device_log_the_mean_of_their_norms(tmp_path):
    step = research.jit(descend, algorithm=DiLoCo(replicas=2, period=2), mesh={"data": 1})
    with open_run(tmp_path, 1, log_layers=True) as run:
        state = run.restore_or(lambda: step.init(create, batch(0)))
        for _ in run:
            run.record(step(state, batch(0))[0])
    norms = [optax.tree.norm(jax.grad(loss)(create(), x)["up"]) for x in np.split(batch(0), 2)]
    found = research.load(tmp_path).norms()["gradient"]["up"]
    assert found == pytest.approx(np.mean(norms), rel=1e-4)  # sums in float32


def test_two_losses_in_a_scan_have_their_own_layers(tmp_path):
    def critic(weights):
        return 3 * weights["a"].sum()

    def actor(weights):  # its inner gradient belongs to no layer
        return research.grad(lambda x: (x * weights["a"]).sum())(1.0)

    def turn(weights, _):
        return weights, (research.grad(critic)(weights), research.grad(actor)(weights))

    with open_run(tmp_path, 1, log_layers=True) as run:
        weights = run.restore_or(lambda: {"a": jnp.ones(4)})
        for _ in run:
            run.record(jax.lax.scan(turn, weights, length=2)[0])
    assert research.load(tmp_path).norms()["gradient"].to_dict() == {"critic/a": 6, "actor/a": 2}


@pytest.mark.parametrize("jit", [jax.jit, partial(research.jit, mesh={"data": 2})])
def test_a_loop_traces_its_steps_for_inspect(jit, tmp_path, capsys):
    step = jit(descend)
    with open_run(tmp_path, epochs=2, profile=(3, 9)) as run:
        weights = run.restore_or(create)
        for _ in run:
            for x in run.batches(map(batch, range(2))):
                weights, value = step(weights, x)
                run.record(weights, loss=value)
    assert main(["inspect", str(tmp_path)]) == 0
    report = capsys.readouterr().out
    assert "measured in steps 3 to 4" in report
    assert ("own_module/mlp" in report) == (jit is not jax.jit)
    with pytest.raises(UserError, match="must be a first and a last step"):
        train(tmp_path / "late", 2, profile=(3, 4))


def test_inspect_gives_the_utilization_of_a_step(monkeypatch):
    monkeypatch.setitem(hardware.GPUS, "cpu", replace(hardware.GPUS["h100"], name="cpu"))
    found = research.inspect(research.jit(descend, mesh={"data": 2}), create(), batch(0))
    assert found.utilization == pytest.approx(16 * FLOPS / found.time.total / (2 * 989e12))


SCRIPT = """
import argparse, research

parser = argparse.ArgumentParser()
parser.add_argument("name")
parser.add_argument("--twice", action="store_true")
parser.add_argument("--learning_rate", type=float)
options = parser.parse_args()
assert options.name == "a b"
with research.open_run("mine", 1, tensorboard=False) as run:
    run.restore_or(lambda: 0)
    for _ in run:
        run.record(0, loss=options.learning_rate * (1 + options.twice))
"""


@pytest.mark.exhaustive
def test_a_sweep_gives_each_run_of_a_script_its_options_and_its_folder(
    tmp_path, monkeypatch, mistake
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(SCRIPT)
    command = ["sweep", "train.py", "a b", "--twice", "--learning_rate", "-1", "0.5", "wrong"]
    with pytest.raises(SystemExit, match="1"):
        main(command)
    table = research.run_table("runs/train-sweep").set_index("config.learning_rate")
    assert table["loss"].dropna().to_dict() == {-1: -2, 0.5: 1}
    assert "invalid float value" in table["error"]["wrong"] and not (tmp_path / "mine").exists()
    assert main(["sweep", "--", "python", *command[1:-1]]) == 0
    assert "another config.twice" in mistake(*command[:3], *command[4:])
    (tmp_path / "train.py").write_text(SCRIPT.replace("1 +", "2 +"))
    assert "another script" in mistake(*command)


def batches_trained(folder, source, steps):
    """Trains on the numbers 0, 1, 2, ... as batches. Returns all that the state has had."""
    draws = np.random.default_rng(0).random(20).tolist()
    data = {
        "iterator": iter(grain.MapDataset.range(20).to_iter_dataset()),
        "generator": np.random.default_rng(0),
    }.get(source)
    length = {"epochs": 1} if source == "epochs" else {"steps": steps}
    with contextlib.suppress(OSError), open_run(folder, **length, data=data, keep_every=2) as run:
        seen = run.restore_or(lambda: np.full(20, -1))
        if source == "generator":
            data.random(run.batches_to_skip)
        first = run.step + run.batches_to_skip
        numbers = {
            "iterator": data,
            "generator": (draws.index(data.random()) for _ in draws),
            "steps": iter(range(first, 20)),
        }.get(source)
        for _ in run:
            for number in run.batches(range(20)) if numbers is None else [next(numbers)]:
                if run.step == steps:
                    raise OSError("a host has failed")
                seen[run.step] = number
                run.record(seen)
    return seen[:steps].tolist()


@pytest.mark.ci_cases("steps")
@pytest.mark.parametrize("source", ["iterator", "generator", "steps", "epochs"])
def test_a_rewind_and_a_branch_leave_out_their_batches_once(source, tmp_path):
    assert batches_trained(tmp_path / "run", source, 4) == [0, 1, 2, 3]
    research.rewind(tmp_path / "run", step=2, skip_batches=3)
    assert batches_trained(tmp_path / "run", source, 4) == [0, 1, 5, 6]
    assert batches_trained(tmp_path / "run", source, 6) == [0, 1, 5, 6, 7, 8]
    branch = research.branch(tmp_path / "run", step=4, skip_batches=1, directory=tmp_path / "new")
    assert batches_trained(branch, source, 6) == [0, 1, 5, 6, 8, 9]


def test_a_script_that_ignores_a_skip_is_refused(tmp_path):
    train(tmp_path, 2)
    research.rewind(tmp_path, skip_batches=1)
    with pytest.raises(UserError, match=r"skip `run\.batches_to_skip`"):
        train(tmp_path, 3)


def test_a_branch_may_change_its_training_once_and_any_start_may_log_layers(tmp_path):
    def trained(folder, rate, steps, **options):
        @research.jit(mesh={"data": 2})
        def step(weights, x):
            gradients = research.grad(loss)(weights, x)
            return jax.tree.map(lambda weight, slope: weight - rate * slope, weights, gradients)

        with open_run(folder, steps, config={"rate": rate}, keep_every=2, **options) as run:
            weights = run.restore_or(create)
            for number in run:
                weights = step(weights, batch(number))
                run.record(weights)
        return weights["down"]["kernel"]

    parent, branch = tmp_path / "parent", tmp_path / "branch"
    trained(parent, 0.5, steps=3)
    trained(parent, 0.5, steps=4, log_layers=True)
    assert main(["branch", str(parent), "--step", "2", "--run.directory", str(branch)]) == 0
    at_branch = research.load(parent, step=2).restore()
    expected = (
        at_branch["down"]["kernel"] - 0.1 * jax.grad(loss)(at_branch, batch(2))["down"]["kernel"]
    )
    np.testing.assert_allclose(trained(branch, 0.1, steps=3), expected, atol=1e-6)  # rounding
    assert research.run_table(branch)["parent_step"].tolist() == [2]
    with pytest.raises(UserError, match="rate"):
        trained(branch, 0.2, steps=4)
