"""Tests the result of `train`, and the ways to give settings in Python."""

import copy
import os
import pickle  # noqa: TID251 (process pools send paths with it)
import shutil
import signal
from dataclasses import replace
from functools import partial
from pathlib import Path, PosixPath

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import research
from research import AdamW, Experiment, MeshConfig, MLPConfig, RunConfig
from research.aggregation import Clip
from research.algorithms import DPSGD, DiLoCo, FedAvg
from research.errors import Preempted, UserError
from research.run_folder.pages.live_report import Losses
from research.runs.results.predictions import ShortDict

INPUTS = np.random.default_rng(0).normal(size=(200, 4))
TINY = Experiment(
    model=research.LinearConfig(),
    data=research.ArraysConfig(train=(INPUTS, (INPUTS[:, 0] > 0).astype(int)), batch=8),
    mesh=MeshConfig(data=1),
    run=RunConfig(steps=4, log_every=1, tensorboard=False),
)


@pytest.fixture(scope="module", autouse=True)
def one_device():
    first = jax.devices()[:1]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(jax, "devices", lambda *backend: first)
        yield


@pytest.fixture(scope="module")
def run(tmp_path_factory, one_device):
    return research.train(TINY, directory=tmp_path_factory.mktemp("runs") / "first.run")


AS_PATH = (
    *(str, os.fspath, hash, Path, copy.copy, copy.deepcopy, "{}".format, bytes),
    lambda p: pickle.loads(pickle.dumps(p)),
    lambda p: (p.name, p.stem, p.suffix, p.parts, p.is_dir(), p.as_uri()),
    lambda p: (isinstance(p, PosixPath), {Path(p): 1}[p], p < Path(p, "a"), Path(p) == p),
    lambda p: [(type(x), x) for x in (p / "a", "a" / p, p.parent, *p.parents, p.joinpath("a"))],
    lambda p: [(type(x), x) for x in (p.with_name("b"), p.with_suffix(""), p.with_stem("c"))],
    lambda p: [(type(x), x) for x in (p.resolve(), p.relative_to(p.parent), p.cwd(), p.home())],
    lambda p: [(type(x), x) for x in sorted([*p.iterdir(), *p.glob("*.json"), *p.rglob("*.npy")])],
    lambda p: (p.absolute(), p.expanduser(), p.is_relative_to(p.parent), p.match("*.run")),
)


def test_a_run_works_as_the_path_of_its_folder(run, tmp_path):
    for use in AS_PATH:
        assert use(run) == use(Path(str(run)))
    moved = research.load(shutil.copytree(run, tmp_path / "a")).rename(tmp_path / "b")
    assert moved == tmp_path / "b" and (moved / "config.json").exists()


def test_a_run_leads_to_its_results_and_follows_a_resume(run, tmp_path):
    assert type(run) is type(research.load(str(run)))
    assert len(run.predict(INPUTS[:3])["prediction"]) == 3
    run = research.load(shutil.copytree(run, tmp_path / "copy"))
    assert run.model.step == 4
    longer = research.resume(run, {"optimizer.learning_rate": 0.5}, steps=6)
    assert run.model.step == longer.model.step == max(longer.metrics["step"]) == 6
    assert run.experiment.optimizer.learning_rate == 0.5
    early = pickle.loads(pickle.dumps(research.load(run, step=4)))
    assert early.model.step == 4 and early != run
    with pytest.raises(UserError, match="loaded with step=4"):
        research.resume(early, steps=8)


def test_one_call_equals_nested_replace():
    base = Experiment(data=research.SyntheticConfig(), algorithm=FedAvg())
    outer = replace(base.algorithm.server_optimizer, learning_rate=0.4)
    expected = replace(
        base,
        run=replace(base.run, steps=7, seed=3),
        optimizer=replace(base.optimizer, learning_rate=0.1),
        algorithm=replace(base.algorithm, local_epochs=5, server_optimizer=outer),
        mesh=replace(base.mesh, data=2),
    )
    paths = {"algorithm.server_optimizer.learning_rate": 0.4}
    settings = {"steps": 7, "seed": 3, "learning_rate": 0.1, "local_epochs": 5, "mesh": {"data": 2}}
    assert base.replace(paths, **settings) == expected
    assert Experiment().replace(period=5, algorithm="diloco").algorithm == DiLoCo(period=5)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"step": 1}, "did you mean `steps`"),
        ({"optimizer.learningrate": 1}, "did you mean `learning_rate`"),
        ({"context": 8}, '"data.context": ...} or {"mesh.context"'),
        ({"steps": 1, "run.steps": 2}, "run.steps is given twice"),
        ({"adapter.rank": 2}, "adapter is None"),
        ({"algorithm": "dilocco"}, "did you mean `diloco`"),
    ],
)
def test_a_name_without_one_meaning_is_refused(settings, message):
    with pytest.raises(UserError, match=message):
        Experiment().replace(settings)


def test_lists_numpy_numbers_and_paths_are_stored_as_plain_values():
    def experiment(sequence, whole, real, truth, path):
        return Experiment(
            model=MLPConfig(widths=sequence([8, 4])),
            data=research.CSVConfig(path("a.csv"), target="y", batch=whole(16)),
            optimizer=AdamW(learning_rate=real(0.01)),
            algorithm=FedAvg(aggregate=[Clip(real(0.1))]),
            run=RunConfig(directory=path("runs/a"), tensorboard=truth(False)),
        )

    plain = experiment(tuple, int, float, bool, str)
    plain.check()
    for forms in (list, np.int64, np.float32, np.bool_), (np.array, np.float64, *[jnp.array] * 2):
        assert repr(experiment(*forms, Path).to_json()) == repr(plain.to_json())
    with pytest.raises(UserError, match="must be a whole number"):
        plain.replace(steps=np.float32(1.5)).check()


def test_a_named_run_continues_only_with_its_own_settings(run, tmp_path):
    place = shutil.copytree(run, tmp_path / "a")
    named = TINY.replace(directory=place)
    longer = research.train(named, if_exists="resume", steps=6)
    assert [*longer.metrics["loss"][:4]] == [*run.metrics["loss"]] and longer.model.step == 6
    research.resume(place, steps=7, learning_rate=0.5)  # a later cell
    assert research.train(named, if_exists="resume").model.step == 7
    others = {
        "learning_rate": 0.2,
        "seed": 1,
        "optimizer": "sgd",
        "data.train": (INPUTS, [0, 1] * 100),
    }
    for name, value in others.items():
        with pytest.raises(UserError, match=f"other settings, [a-z.]*{name}"):
            research.train(named.replace({name: value}), if_exists="resume")


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["examples", "clients"])
def test_a_script_may_state_the_budget_that_a_resume_has_raised(kind, tmp_path, fixed_secrets):
    first, budget = TINY.replace(algorithm=DPSGD(epsilon=2.0)), "algorithm.epsilon"
    if kind == "clients":
        privacy = research.algorithms.ClientPrivacy(epsilon=2.0)
        algorithm = FedAvg(privacy=privacy, sampling="poisson", weighting="uniform")
        first, budget = TINY.replace(algorithm=algorithm), "algorithm.privacy.epsilon"
    first = first.replace(directory=tmp_path / "run")
    changes = {budget: 3.0, "run.steps": 6, "optimizer.learning_rate": 0.5}
    spent = research.resume(research.train(first), changes).metrics["epsilon"][-1]

    for script in (first.replace(changes), first):
        run = research.train(script, if_exists="resume")
        assert run.model.step == 6 and run.metrics["epsilon"][-1] == spent
    with pytest.raises(UserError, match=r"other settings, [a-z.]*epsilon=3.0 instead of 4.0: "):
        research.train(first.replace(changes | {budget: 4.0}), if_exists="resume")
    noise = budget.replace("epsilon", "noise_multiplier")
    with pytest.raises(UserError, match=r"other settings, [a-z.]*noise_multiplier="):
        research.train(first.replace(changes | {noise: 9.0}), if_exists="resume")


def test_a_restart_deletes_nothing(run, tmp_path):
    place = shutil.copytree(run, tmp_path / "a")
    before, held = (place / "metrics.jsonl").read_text(), research.load(place)
    for mistake in ({}, {"if_exists": "yes"}, {"if_exists": "restart", "mesh": {"data": 64}}):
        with pytest.raises(UserError):
            research.train(TINY, directory=place, **mistake)
        assert (place / "metrics.jsonl").read_text() == before and held == place
    assert research.train(TINY, directory=place, if_exists="restart", steps=2).model.step == 2
    [earlier] = (tmp_path / ".replaced").iterdir()
    assert (earlier / "metrics.jsonl").read_text() == before
    assert held == earlier and str(held) == str(earlier) and held.model.step == 4


@pytest.mark.slow_cases("1")
@pytest.mark.parametrize("step", [1, 20])
def test_ctrl_c_is_no_exception_even_at_the_last_step(step, tmp_path):
    def press(record):
        if record["step"] == step and "loss" in record:
            signal.raise_signal(signal.SIGINT)

    with pytest.raises(Preempted) as stop:
        research.train(TINY, directory=tmp_path, steps=20, callbacks=[press])
    assert isinstance(stop.value, KeyboardInterrupt) and not isinstance(stop.value, Exception)
    assert step <= stop.value.run.model.step <= step + 3  # two steps are in flight


def test_the_step_of_a_loaded_run_is_the_one_that_is_evaluated(run, tmp_path):
    longer = research.resume(run, steps=6, directory=tmp_path)
    assert research.evaluate(research.load(longer, step=4))["step"] == 4


def test_a_long_curve_keeps_its_spike_in_a_small_picture():
    records = [{"step": i, "loss": 9.0 if i == 31_415 else 1 + 1 / i} for i in range(1, 100_001)]
    chart = "".join(Losses(records).chart(100_000, top=0))
    assert len(chart) < 6_000 and ">8</text>" in chart


def test_large_results_have_short_displays():
    pretty = pytest.importorskip("IPython.lib.pretty").pretty
    result = {"loss": 0.5, "confusion": np.eye(1000).tolist(), **{f"c{i}": i for i in range(999)}}
    assert len(text := pretty(ShortDict(result))) < 1000 and "'loss': 0.5" in text
    assert (
        eval(repr(changed := Experiment(model="mlp").replace(steps=3)), dict(globals())) == changed
    )


def test_a_setting_that_no_run_can_store_is_named(tmp_path):
    experiment = research.Experiment(model=research.LinearConfig(), data=research.ImagesConfig())
    with pytest.raises(UserError, match=r"callbacks\.0 has the type partial.*__call__"):
        research.train(experiment, callbacks=(partial(print),), directory=str(tmp_path / "run"))
    assert not (tmp_path / "run").exists()
