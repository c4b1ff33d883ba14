"""Batch sizes and mixtures that change during a run, and lengths in tokens or examples."""

import numpy as np
import pytest

import research
from research.algorithms import DiLoCo
from research.base.piecewise import Piecewise
from research.data import Batches, ByteTokenizer
from research.data.tokenizers.tokenizer import write_tokenizer
from research.errors import UserError
from research.run_folder.recorder import MetricsLogger
from research.runs.storage.provenance import identity_of_run
from research.tools.cli.options import override

X, Y = np.arange(64, dtype=np.float32)[:, None] / 64, np.arange(64) % 2
BASE = research.Experiment(
    model=research.LinearConfig(),
    data=research.ArraysConfig(train=(X, Y), validation=(X + 1, Y), batch=4),
    optimizer=research.SGD(learning_rate=0.1, schedule="constant"),
    run=research.RunConfig(
        examples=64, batch_schedule={2: 16, 4: 8}, log_every=1, tensorboard=False
    ),
    mesh=research.MeshConfig(data=2),
)
SIZES = [4, 4, 16, 16, 8, 8, 8]


def stream():
    return zip(X, Y, strict=True)


@pytest.mark.slow_cases("train0")
@pytest.mark.parametrize("train", [(X, Y), stream])
def test_batches_follow_the_schedule_without_a_gap(train):
    stepper, seen = research.Stepper(BASE.replace(train=train)), []
    for _ in SIZES:
        seen.append(np.asarray(stepper.next_batch()["inputs"]))
        stepper.step()
    assert [*map(len, seen)] == SIZES and len(np.unique(np.concatenate(seen))) == 64


@pytest.mark.exhaustive
@pytest.mark.parametrize("change", [{"algorithm": DiLoCo(replicas=2, period=2)}, {"train": stream}])
def test_a_schedule_resumes_exactly(change, tmp_path):
    experiment = BASE.replace(change)
    whole = research.train(experiment, directory=tmp_path / "whole")
    part = research.train(experiment, directory=tmp_path / "part", steps=3, batch_schedule={2: 16})
    part = research.resume(part, data=experiment.data, examples=64, batch_schedule={2: 16, 4: 8})
    np.testing.assert_array_equal(part.metrics["loss"], whole.metrics["loss"])
    assert research.step_table(part)["examples"].tolist() == np.cumsum(SIZES).tolist()
    assert not identity_of_run(part).history


def test_the_speed_counts_the_examples_of_each_step(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("time.perf_counter", lambda: now)
        now = 0.0
        logger, now = MetricsLogger("examples", BASE.batch_sizes, 1, 0.0), 2.0
        assert logger.measure(5, {})["examples_per_second"] == (4 + 16 + 16 + 8) / 2


def test_the_last_length_that_was_given_counts():
    text = research.Experiment(data=research.TextConfig(context=10, batch=4)).replace(tokens=401)
    assert (text.run.steps, text.replace(batch=8).run.steps) == (11, 6)
    assert text.replace(batch_schedule={5: 20}).run.steps == 7
    assert text.replace(examples=8).run.steps == text.replace(run={"steps": 2}).run.steps == 2
    assert override(text, ["--run.steps", "3"], "").run.steps == 3
    assert override(text, ["--run.tokens", "4e9"], "").run.steps == 10**8
    assert research.Experiment.from_json(text.to_json()) == text


@pytest.mark.parametrize(
    ("options", "hint"),
    [
        ("--run.batch-schedule 5:7", "5:7 does not divide into the 2 parts.*use 6 or 8"),
        ("--run.batch-schedule 5:6 --optimizer.microbatches 2", "use 4 or 8"),
        ("--run.batch-schedule 5:8 3:8", "has '3:8', but needs ascending"),
        ("--run.batch-schedule 5:0", "1 or more"),
        ("--run.batch-schedule 5:128", "more than the 64"),
        ("--algorithm dp-sgd --algorithm.noise-multiplier 1", "one batch size"),
        ("--algorithm async-sgd", "one batch size"),
        ("--algorithm fedavg", "use --run.steps"),
        ("--run.tokens 9", "use --run.examples"),
        ("--run.steps 9 --run.examples 9", "give one"),
    ],
)
def test_a_bad_schedule_is_refused_before_the_first_step(options, hint):
    with pytest.raises(UserError, match=hint):
        research.Stepper(override(BASE, options.split(), ""))


def test_a_mixture_follows_its_weights_and_repeats_no_sequence(tmp_path):
    write_tokenizer(ByteTokenizer(), tmp_path)
    for token in (0, 1):
        np.save(tmp_path / f"{token}.npy", np.full(1000, token, np.uint16))
    sources = (f"{tmp_path}/0.npy", f"{tmp_path}/1.npy")
    schedule = {0: (1, 0), 2: (1, 3), 4: (0, 1), 5: (1, 1)}
    data = research.TokensConfig(
        sources, context=4, tokenizer=str(tmp_path), weight_schedule=schedule
    )
    train, sizes = data.load().train, Piecewise([(0, 4), (3, 8)])
    batches = Batches(train, sizes, 0)
    indexes = [batches.indexes(step) for step in range(7)]
    assert [train.rows(own)["inputs"][:, 0].sum() for own in indexes] == [0, 0, 3, 6, 8, 4, 4]
    assert len(np.unique(np.concatenate(indexes))) == 44
    experiment = research.Experiment(research.LSTMConfig(layers=1, width=4), data)
    for change in (
        *({"weight_schedule": [text]} for text in ("1:1", "1:0,0", "1:nan,1", "1:-1,2")),
        *({"algorithm": a} for a in (research.algorithms.DPSGD(noise_multiplier=1), "async-sgd")),
    ):
        with pytest.raises(UserError, match="--data.weight-schedule"):
            research.prepare(experiment.replace(change))
