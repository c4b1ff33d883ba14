"""The reports of a run about its speed, its checkpoints and its budget, also after a resume."""

import json
import time
from dataclasses import replace

import pytest

import research
from research.algorithms import DPSGD

BATCH, PAUSE = 8, 0.2


def experiment(folder, **parts):
    run = research.RunConfig(str(folder), 2, log_every=1, evaluate_every=1, tensorboard=False)
    data, mesh = research.ImagesConfig("digits", batch=BATCH), research.MeshConfig(data=1)
    return research.Experiment(research.LinearConfig(), data, mesh=mesh, run=run, **parts)


def slow_evaluation(module, context):
    time.sleep(PAUSE)
    return {}


@pytest.mark.exhaustive
def test_throughput_leaves_out_the_time_of_evaluations(tmp_path):
    metrics = research.train(experiment(tmp_path / "run", on_evaluation=slow_evaluation)).metrics
    first, second = metrics["seconds"]
    assert BATCH / metrics["examples_per_second"][1] < second - first - PAUSE / 2


@pytest.fixture(scope="module")
def resumed(tmp_path_factory):
    """Returns the records of steps 3 and 4 and an empty one, each with the stored guarantee."""
    folder, records = tmp_path_factory.mktemp("reports") / "run", []
    research.train(experiment(folder, algorithm=DPSGD(noise_multiplier=5.0)))

    def collect(record):
        records.append(record | {"stored": json.loads((folder / "guarantee.json").read_text())})

    research.resume(folder, lambda old: replace(old, callbacks=(collect,)), steps=4)
    collect({})
    return records


@pytest.mark.exhaustive
def test_callbacks_get_no_checkpoint_from_before_the_resume(resumed):
    assert [record["step"] for record in resumed if "checkpoint" in record] == [4]


def test_a_resumed_run_announces_the_epsilon_that_it_ends_with(resumed):
    first, last = (record["stored"]["epsilon"] for record in (resumed[0], resumed[-1]))
    assert first == pytest.approx(last, rel=0.01)  # the accountant's grid; two more steps add 20 %
