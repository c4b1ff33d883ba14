"""Attacks on private runs by somebody who sees all that a run publishes, but not its secret key.

Each attack also runs against a simulation or against usual noise, where it succeeds.
"""

import shutil
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import jax
import numpy as np
import pytest
from scipy.special import erf

from research.algorithms import DPFTRL, DPSGD, AdaptiveClip, Algorithm, ClientPrivacy, FedAvg
from research.data import IID
from research.errors import UserError
from research.experiment import SGD, Experiment, ImagesConfig, LinearConfig, MeshConfig, RunConfig
from research.privacy import Ledger
from research.privacy import accounting as ledger
from research.privacy.keys import NOISE, RunSecret, StepKeys
from research.privacy.secret_file import SECRET, load_secret, write_secret
from research.run_folder.storage.folder import RunFolder
from research.runs.preparation.prepare import prepare
from research.runs.preparation.privacy_releases import begin
from research.runs.train import resume, train
from tests.engines import programs_of
from tests.laws.run_folders import arrays

NOISE_MULTIPLIER, BATCH = 50.0, 64
BUDGET: dict[str, Any] = {"epsilon": 8.0, "delta": 1e-4, "noise_multiplier": NOISE_MULTIPLIER}
CLIENTS = FedAvg(
    partition=IID(num_clients=30),
    clients_per_round=6,
    sampling="poisson",
    weighting="uniform",
    privacy=ClientPrivacy(epsilon=8.0, delta=1e-3, noise_multiplier=5.0),
)
PRIVATE: dict[str, Algorithm] = {
    "dp-sgd": DPSGD(**BUDGET),
    "dp-sgd-adaptive": DPSGD(**BUDGET, adaptive_clip=AdaptiveClip(noise=2.0)),
    "dp-ftrl": DPFTRL(**BUDGET, bands=3),
    "clients": CLIENTS,
}


def experiment(algorithm: Algorithm, directory: Path | None = None, **run: Any) -> Experiment:
    return Experiment(
        model=LinearConfig(),
        data=ImagesConfig(name="digits", batch=BATCH),
        algorithm=algorithm,
        optimizer=SGD(learning_rate=1.0, schedule="constant", clip=None),
        run=RunConfig(
            directory=None if directory is None else str(directory),
            steps=3,
            log_every=1,
            checkpoint_every=2,
            evaluate_batches=1,
            tensorboard=False,
            **run,
        ),
    )


# Subtracting two continuations of a run -------------------------------------------------------


def parameters(folder: Path, step: int) -> np.ndarray:
    leaves = arrays(folder, step).items()
    return np.concatenate([np.ravel(leaf) for name, leaf in leaves if "parameters" in name])


def with_batch(size: int) -> Callable[[Experiment], Experiment]:
    return lambda e: replace(e, data=replace(e.data, batch=size))


def noisy_sum(folder: Path, batch: int) -> np.ndarray:
    """Returns the noisy sum of gradients of the third step, from two checkpoints."""
    return (parameters(folder, 2) - parameters(folder, 3)) * batch


def crashed_copy(folder: Path, name: str) -> Path:
    """Returns a copy of a run that was killed after step 3, and before the checkpoint of step 3."""
    copy = folder.with_name(name)
    shutil.copytree(folder, copy)
    shutil.rmtree(copy / "checkpoints" / "3")
    return copy


@pytest.mark.parametrize("seed", [None, 5], ids=["secret", "simulation"])
def test_two_continuations_of_a_run_share_no_noise(
    tmp_path: Path, seed: int | None, capsys: pytest.CaptureFixture[str]
) -> None:
    """The noise has a norm of z·C·√650 = 1,275 C. The sums have norms of at most about 64 C, and
    are all that is left if the noise cancels."""
    algorithm = DPSGD(**BUDGET, seed=seed)
    accept = () if seed is None else "simulated-privacy"
    folder = train(experiment(algorithm, tmp_path / "run", accept=accept))
    other = crashed_copy(folder, "other")
    resume(other, with_batch(BATCH // 2))
    difference = np.linalg.norm(noisy_sum(folder, BATCH) - noisy_sum(other, BATCH // 2))
    if seed is not None:
        assert difference < 200
        assert "this run is a simulation and protects nobody" in capsys.readouterr().err
        return
    assert difference == pytest.approx(np.sqrt(2 * 650) * NOISE_MULTIPLIER, rel=0.2)
    # The step that was lost was published, so it counts: 3 steps lead to the new parameters.
    releases = RunFolder(other).read("releases")
    assert [count for _, count in releases["lost"]] == [1]
    # With the same settings, the step is repeated bit for bit, and reveals nothing new.
    same = crashed_copy(folder, "same")
    resume(same)
    jax.tree.map(np.testing.assert_array_equal, arrays(same, 3), arrays(folder, 3))
    assert RunFolder(same).read("releases")["lost"] == []


class State(NamedTuple):
    """The parts of a state that `begin` uses."""

    ledger: Ledger
    stages: dict[str, Ledger]


CHANGES: dict[str, Callable[[Experiment], Experiment]] = {
    "learning rate": lambda e: replace(e, optimizer=SGD(learning_rate=0.5, clip=None)),
    "steps": lambda e: replace(e, run=replace(e.run, steps=4)),
    "seed": lambda e: replace(e, run=replace(e.run, seed=1)),
    "model": lambda e: replace(e, model=LinearConfig(dtype="bfloat16")),
    "mesh": lambda e: replace(e, mesh=MeshConfig(data=1, fsdp=2)),
    "batch": with_batch(BATCH + 2),
}


@pytest.mark.slow_cases("dp-sgd-adaptive", "dp-ftrl")
@pytest.mark.parametrize("name", PRIVATE)
def test_every_change_of_a_run_changes_noise_and_samples(name: str, tmp_path: Path) -> None:
    """Otherwise, the difference of two continuations would reveal sums without noise."""
    key, labels = bytes(range(32)), bytes(32)

    def next_step(changed: Experiment, step: int = 3) -> tuple[bytes, bytes]:
        """Returns the key of the next step's noise, and the examples or clients of two steps.

        The clients of a single step are equal by chance for one of 10^5 pairs of keys.
        """
        mesh = changed.mesh.build(jax.devices("cpu")[: changed.mesh.named_devices])
        run = prepare(changed, mesh, RunSecret(key, 0, labels))
        book = ledger.empty()
        begin(run, RunFolder(tmp_path), State(book, {"noise": book}), step)
        training = run.training
        noise = training.engine.extra_inputs(step)["privacy_key"]
        samples = (training.batches.indexes(each).tobytes() for each in (step, step + 1))
        return noise.tobytes(), b"".join(samples)

    start = experiment(PRIVATE[name])
    first = next_step(start)
    assert next_step(start) == first
    logs_more = replace(start, run=replace(start.run, log_every=2, directory="elsewhere"))
    assert next_step(logs_more) == first
    others = [next_step(change(start)) for change in CHANGES.values()]
    others.append(next_step(start, step=4))
    noise, samples = zip(first, *others, strict=True)
    assert len(set(noise)) == len(noise)
    assert len(set(samples)) == len(samples)


def test_the_history_of_settings_decides_and_not_the_last_ones() -> None:
    """A run that had other settings in between has other parameters, and so needs other noise."""
    from research.privacy.keys import continued

    a, b, start = bytes([1] * 32), bytes([2] * 32), np.zeros((2, 8), np.uint32)
    with_a = continued(start, a, 0)
    assert continued(with_a, a, 9) is with_a
    later = [continued(continued(with_a, b, step), a, step + 2) for step in (4, 5)]
    keys = [
        StepKeys(RunSecret(bytes(32)), history.tobytes()).at(9, NOISE)
        for history in (with_a, *later)
    ]
    assert len(set(keys)) == 3


# Looking for the key --------------------------------------------------------------------------


def test_nothing_that_a_run_writes_or_sends_has_its_key(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[Any] = []
    run = SimpleNamespace(log=lambda *a, **k: sent.append((a, k)), finish=lambda: None)
    run.define_metric = run.log
    wandb = SimpleNamespace(init=lambda **settings: sent.append(settings) or run)
    monkeypatch.setitem(sys.modules, "wandb", wandb)
    folder = train(experiment(DPSGD(**BUDGET), tmp_path / "run", wandb_project="p"))

    path = folder / SECRET
    assert path.stat().st_mode & 0o777 == 0o600
    secret = load_secret(RunFolder(folder))
    assert secret.step == 2  # the keys before the oldest checkpoint are forgotten
    keys = [secret.labels, *(secret.at(step) for step in range(2, 5))]
    saved = arrays(folder, 3)
    history = next(leaf for name, leaf in saved.items() if "history" in name).tobytes()
    keys += [StepKeys(secret, history).at(step, NOISE) for step in range(2, 5)]
    others = [file for file in folder.rglob("*") if file.is_file() and file != path]
    written = b"".join(file.read_bytes() for file in others)
    written += b"".join(leaf.tobytes() for leaf in saved.values())
    written += repr((sent, *capfd.readouterr())).encode()
    assert len(sent) >= 4 and b"noise_multiplier" in written and history in written
    for key in keys:
        numbers = np.frombuffer(key, "<u8")
        assert key[:8] not in written and key.hex()[:16].encode() not in written
        assert not any(str(int(number)).encode() in written for number in numbers)

    path.chmod(0o644)
    with pytest.raises(UserError, match="can be read by other users: run `chmod 600 "):
        resume(folder)
    path.chmod(0o600)
    path.write_text("2 abc def")
    with pytest.raises(UserError, match="is damaged: delete the file, and the run continues with"):
        resume(folder)


def test_an_earlier_key_does_not_follow_from_a_later_one(tmp_path: Path) -> None:
    secret = RunSecret(bytes(range(32)), 0, bytes(32))
    keys = [secret.at(step) for step in range(6)]
    secret.forget_before(4)
    write_secret(RunFolder(tmp_path), secret)
    loaded = load_secret(RunFolder(tmp_path))
    assert [loaded.at(step) for step in (5, 4)] == [keys[5], keys[4]]
    assert loaded.at(3) != keys[3] and loaded.at(3) != loaded.at(3)


# Low bits -------------------------------------------------------------------------------------


def distance_from_generator(noise: np.ndarray) -> float:
    """Returns how far numbers are from those that `jax.random.normal` can make. For other numbers,
    it is ¼ on average. `normal` inverts the normal distribution at 2^23 points. Near zero, rounding
    changes them little."""
    noise = noise[np.abs(noise) < 0.2]
    position = (erf(noise / np.sqrt(2)) + 1) * 2**22 - 0.25
    return float(np.mean(np.abs(position - np.round(position))))


EXACT: dict[str, Any] = {**BUDGET, "exact_noise": True}


@pytest.mark.ci_cases("dp-sgd")
@pytest.mark.parametrize(
    "algorithm",
    [
        DPSGD(**EXACT),
        DPSGD(**EXACT, adaptive_clip=AdaptiveClip(noise=2.0)),
        DPFTRL(**EXACT, bands=1),
    ],
    ids=["dp-sgd", "dp-sgd-adaptive", "dp-ftrl"],
)
@pytest.mark.usefixtures("fixed_secrets")
def test_low_bits_of_a_step_do_not_tell_whether_an_example_took_part(algorithm: Any) -> None:
    """The attacker knows all examples. Against usual noise of floats, every guess is right. With a
    noise multiplier of 50, privacy allows right guesses in 50.4 % of all cases."""
    run = prepare(experiment(algorithm), MeshConfig(data=1).build(jax.devices("cpu")[:1]))
    engine: Any = run.training.engine
    with jax.set_mesh(run.mesh):
        rows = run.training.batches.rows(0, range(run.training.batch_layout.count))
        state, step = programs_of(engine).init(), run.training.compile()
        without = rows | {"weights": rows["weights"] * (np.cumsum(rows["weights"]) != 1)}
        batches = [run.training.batch_layout.place(batch) for batch in (without, rows)]
        clipped_sum = jax.jit(engine.clipped_sum)
        sums = [
            clipped_sum(state.parameters, state.bounds, batch, jax.random.key(0)).gradients
            for batch in batches
        ]
        unit = 1 / engine.grid.steps
        known = [
            np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(s)]) * unit for s in sums
        ]
        deviation = engine.grid.deviation * unit
        before = jax.device_get(state.parameters)
        expected = engine.mechanism.expected

        def exact(present: int, trial: int) -> np.ndarray:
            inputs = batches[present] | engine.extra_inputs(trial)
            after, _ = step(jax.tree.map(jax.numpy.copy, state), inputs)
            moved = jax.tree.map(
                lambda a, b: np.ravel(a - b), before, jax.device_get(after.parameters)
            )
            return np.concatenate(jax.tree.leaves(moved)).astype(np.float64) * expected

    def usual(present: int, trial: int) -> np.ndarray:
        noise = np.asarray(jax.random.normal(jax.random.key(trial), known[0].shape))
        return known[present].astype(np.float32) + np.float32(deviation) * noise

    def share_of_right_guesses(published: Callable[[int, int], np.ndarray], trials: int) -> float:
        generator, right = np.random.default_rng(0), 0
        for trial in range(trials):
            present = int(generator.integers(2))
            step = published(present, trial)
            distances = [distance_from_generator((step - s) / deviation) for s in known]
            right += int(np.argmin(distances) == present)
        return right / trials

    assert share_of_right_guesses(usual, 40) > 0.9
    # Four standard deviations of 200 guesses at random.
    assert abs(share_of_right_guesses(exact, 200) - 0.5) < 4 * 0.5 / np.sqrt(200)
