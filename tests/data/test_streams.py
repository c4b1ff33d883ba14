"""Streams: their order, parts, position and end. Expected values come from plain loops."""

import itertools
import json
import multiprocessing
from dataclasses import replace
from fractions import Fraction

import grain
import numpy as np
import pytest

import research
from research.algorithms import DPSGD, DeepEnsemble, FedAvg
from research.base.risks import accepting
from research.data import load_data, own_dataset, stream_batches, streams
from research.data.stream_batches import StreamBatches
from research.errors import RunError, UserError
from research.run_folder.storage.memory import snapshot_files
from research.run_folder.storage.memory.snapshots import stream_position

HELD_OUT = np.full((8, 2), -1.0), np.arange(8) % 2


def example(index):
    return np.array([index, 0], np.float32), index % 2


def hundred():
    return map(example, range(100))


def of_part(part, parts):
    return map(example, range(part, 100, parts))


def noisy(pair, generator):
    pair = (np.array(pair["inputs"]), pair["targets"]) if isinstance(pair, dict) else pair
    return pair[0] + [0, generator.random()], pair[1]


def of_grain():
    return grain.MapDataset.range(100).shuffle(3).map(example).to_iter_dataset()


def of_hub():
    datasets = pytest.importorskip("datasets")
    columns = {"inputs": [[float(i), 0.0] for i in range(100)], "targets": [0, 1] * 50}
    return datasets.Dataset.from_dict(columns).to_iterable_dataset(num_shards=4)


def loader(**options):
    torch = pytest.importorskip("torch")
    return torch.utils.data.DataLoader([*hundred()], batch_size=7, shuffle=True, **options)


def long(name, make):
    return pytest.param(make, id=name, marks=pytest.mark.long)


KINDS = [
    pytest.param(lambda: hundred, id="function"),
    pytest.param(of_grain, id="grain"),
    pytest.param(lambda: of_grain().batch(7), id="batches of grain"),
    long("hub", of_hub),
    long("shuffled hub", lambda: of_hub().shuffle(seed=1, buffer_size=20)),
    long("loader", loader),
]


def batches_of(stream, batch=8, **options):
    data = own_dataset(stream, **{"validation": HELD_OUT, **options})
    return StreamBatches(data.train, batch, seed=5, steps=1000)


def inputs_of(batches, start=0, steps=None):
    feed = batches.iterate(start, range(batches.batch))
    found = []
    while len(found) != steps and not batches.end:
        found.append(next(feed)["inputs"])
    feed.close()
    return np.concatenate(found)


@pytest.mark.slow_cases("batches of grain", "grain")
@pytest.mark.parametrize("make", KINDS)
def test_each_epoch_has_each_example_once_and_a_resume_is_exact(make, capsys):
    options = {"epochs": 2, "transform": noisy}
    whole = inputs_of(batches_of(make(), **options))
    assert sorted(whole[:100, 0]) == sorted(whole[100:, 0]) == list(range(100))
    expected = [np.random.default_rng([5, e, i]).random() for e in (0, 1) for i in range(100)]
    np.testing.assert_array_equal(whole[:, 1], np.float32(expected))
    for step in (3, 14):
        first, second = batches_of(make(), **options), batches_of(make(), **options)
        before = inputs_of(first, steps=step)
        second.restore(first.position(), step)
        np.testing.assert_array_equal(np.concatenate([before, inputs_of(second, step)]), whole)
    assert "warning" not in capsys.readouterr().err


@pytest.mark.parametrize("make", [of_grain, long("hub", of_hub)])
def test_a_state_that_leads_to_another_example_is_not_used(make, capsys):
    """The state is stale, as with datasets 5.0.0 after a resume."""
    early, late, resumed = (batches_of(make()) for _ in range(3))
    inputs_of(early, steps=1)
    inputs_of(late, steps=3)
    position = json.loads(late.position())
    position["parts"][0]["state"] = json.loads(early.position())["parts"][0]["state"]
    resumed.restore(json.dumps(position), 3)
    np.testing.assert_array_equal(inputs_of(resumed, 3), inputs_of(batches_of(make()))[24:])
    assert "state does not restore its position, after 24" in capsys.readouterr().err


def test_another_example_at_the_position_is_refused():
    size = streams.SAMPLED + 8  # beyond the examples that identify a stream
    numbers = list(range(3 * size))
    first, second = (batches_of(lambda: map(example, numbers), size) for _ in range(2))
    inputs_of(first, steps=1)
    del numbers[size - 2]
    second.restore(first.position(), 1)
    with pytest.raises(UserError, match="now has another example at its position"):
        inputs_of(second, 1, 1)
    with accepting(["changed-examples"]) as met:
        inputs_of(second, 1, 1)
    assert len(met) == 1


def test_a_shift_skips_examples_after_the_position():
    first, second = batches_of(hundred), batches_of(hundred)
    inputs_of(first, steps=2)
    second.shift(8)
    second.restore(first.position(), 2)
    assert [*inputs_of(second, 2, 2)[:, 0]] == [*range(24, 40)]


@pytest.mark.parametrize("make", [of_grain, long("hub", of_hub)])
def test_a_state_spares_reading_up_to_the_position(make):
    batches = batches_of(make())
    inputs_of(batches, steps=2)
    assert json.loads(batches.position())["parts"][0]["state"] is not None


@pytest.mark.parametrize("make", [lambda: of_part, of_grain, long("hub", of_hub)])
def test_the_parts_of_hosts_have_each_example_once(make):
    stream = batches_of(make()).source
    parts = [
        stream_batches._Reader(stream, 0, part, 2, {"epoch": 0, "count": 0}) for part in (0, 1)
    ]
    found = [part.read(50, range(50)).rows["inputs"][:, 0] for part in parts]
    assert stream.has_parts and sorted(np.concatenate(found)) == list(range(100))


@pytest.mark.parametrize("make", [lambda: hundred, long("loader", loader)])
def test_a_share_is_held_out_of_all_epochs(make):
    data = own_dataset(make(), validation=0.1, test=0.1, epochs=2)
    trained = inputs_of(StreamBatches(data.train, 8, 5, 1000))[:, 0]
    held_out = [x.rows(np.arange(10))["inputs"][:, 0] for x in (data.validation, data.test)]
    assert len(trained) == 160
    assert sorted(np.concatenate([np.unique(trained), *held_out])) == list(range(100))


def repeated(size=50):
    return grain.MapDataset.range(size).shuffle(3).repeat().map(example)


def in_order(examples):
    return examples.to_iter_dataset(grain.ReadOptions(num_threads=0, prefetch_buffer_size=0))


def cycle(size=50, form=example):
    return lambda: map(form, itertools.cycle(range(size)))


def numbered_rows():
    return ({"id": i, "x": [i % 50, 0.0], "y": i % 2} for i in itertools.count())


def decoded(record, generator):
    return noisy(example(int(record)), generator)


class Augmented(list):
    def __getitem__(self, index):
        return noisy(example(index), np.random)


def with_replacement(kind=list, **options):
    data = pytest.importorskip("torch").utils.data
    sampler = data.WeightedRandomSampler([1] * 50, 2000)
    return data.DataLoader(kind(map(example, range(50))), 100, sampler=sampler, **options)


def in_random_order():
    data = pytest.importorskip("torch").utils.data

    class Shuffled(data.IterableDataset):
        def __iter__(self):
            return map(example, np.random.default_rng().permutation(100))

    return data.DataLoader(Shuffled(), 10)


def numbers_in(source):
    return [*source.rows(np.arange(len(source)))["inputs"][:, 0]]


DECODED = {"transform": decoded, "evaluation_transform": decoded}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("make", "options"),
    [
        (lambda: in_order(repeated()).batch(7), {"transform": noisy}),
        (lambda: numbered_rows, {"inputs": "x", "target": "y"}),
        (lambda: cycle(form=str), DECODED),
        (lambda: cycle(form=Fraction), DECODED),
        pytest.param(lambda: with_replacement(num_workers=1), {}, marks=pytest.mark.long),
    ],
    ids=["grain", "columns", "texts", "objects", "loader"],
)
def test_a_stream_that_repeats_never_trains_on_held_out_examples(make, options):
    data = own_dataset(make(), validation=0.1, test=0.2, **options)
    whole, first, second = (StreamBatches(data.train, 40, 5, 1000) for _ in range(3))
    trained, held_out = inputs_of(whole, steps=20), [*map(numbers_in, (data.validation, data.test))]
    assert [*map(len, held_out)] == [5, 10]
    assert sorted([*{*trained[:, 0]}, *held_out[0], *held_out[1]]) == [*range(50)]
    inputs_of(first, steps=3)
    second.restore(first.position(), 3)
    np.testing.assert_array_equal(inputs_of(second, 3, 17), trained[120:])
    assert second.metrics() == whole.metrics()
    of_host = next(StreamBatches(data.train, 40, 5, 1000).iterate(3, range(20, 40)))
    np.testing.assert_array_equal(of_host["inputs"], trained[140:160])


@pytest.mark.exhaustive
def test_a_run_counts_the_held_out_examples_that_it_skips(tmp_path):
    given = experiment(tmp_path, cycle(4), steps=2)
    given = given.replace({"data.validation": 0.1, "run.accept": ("leaked-validation",)})
    [held_out] = numbers_in(given.data.load().validation)
    places = [i for i in range(100) if i % 4 != held_out]
    run = research.resume(research.train(given), steps=4)
    assert [*run.metrics["held_out_skipped"]] == [places[n] - n for n in (7, 15, 23, 31)]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "make",
    [
        pytest.param(lambda: cycle(1), id="one example"),
        pytest.param(lambda: in_order(repeated().random_map(noisy, seed=0)), id="grain"),
        long("loader", lambda: with_replacement(Augmented)),
        long("unseeded order", in_random_order),
    ],
)
def test_a_share_that_cannot_be_held_out_is_noticed(make):
    assert "give separate validation examples" in batches_of(make(), validation=0.1).source.leak


def test_a_stream_of_only_held_out_examples_does_not_hang(monkeypatch):
    monkeypatch.setattr(stream_batches, "MAX_EXAMPLES", 80)
    held_out = example(int(np.random.RandomState(0).permutation(2000)[0]))

    def stream():
        return itertools.chain(map(example, range(2000)), itertools.repeat(held_out))

    with pytest.raises(UserError, match="80 examples in a row"):
        inputs_of(batches_of(stream, validation=0.1), 225, 1)


def test_a_run_that_held_out_places_resumes_without_new_validation_examples():
    data = own_dataset(cycle(1500), validation=0.1)
    assert data.digest.startswith("105e4c62520ab5bd")  # as commit ad0cfcf8 stored it
    held_out = {*numbers_in(data.validation)}
    assert held_out < {*np.random.RandomState(0).permutation(2000)[:200] % 1500}
    batches, parts = StreamBatches(data.train, 100, 5, 1000), [{"epoch": 0, "count": 3000}]
    saved = {"digest": data.train.fingerprint.digest, "examples": 2800, "parts": parts}
    batches.restore(json.dumps(saved), 28)
    with pytest.raises(UserError, match="an earlier version began.*accept leaked-validation"):
        inputs_of(batches, 28, 1)
    with accepting(["leaked-validation"]):
        assert [*inputs_of(batches, 28, 1)[:, 0]] == sorted({*range(1500)} - held_out)[:100]


def test_only_a_long_iterator_is_a_stream(monkeypatch):
    assert len(own_dataset(hundred()).train) == 90
    monkeypatch.setattr(streams, "MAX_EXAMPLES", 80)
    numbers = itertools.count()
    batches = batches_of(map(example, numbers))
    assert next(numbers) == 80
    assert [*inputs_of(batches, steps=11)[78:83, 0]] == [78, 79, 81, 82, 83]


def test_a_share_of_a_long_iterator_is_held_out(monkeypatch):
    monkeypatch.setattr(streams, "MAX_EXAMPLES", 80)
    data = own_dataset(hundred(), validation=0.1)
    assert len(inputs_of(StreamBatches(data.train, 8, 5, 1000))) == 88


@pytest.mark.long
def test_the_workers_of_a_loader_end_with_the_batches():
    stream = loader(num_workers=1, persistent_workers=True)
    assert len(inputs_of(batches_of(stream), steps=2)) == 16
    assert not multiprocessing.active_children()


@pytest.mark.long
def test_columns_of_the_hub_are_chosen_by_name():
    datasets, image = pytest.importorskip("datasets"), pytest.importorskip("PIL.Image")
    pixels = np.random.default_rng(0).integers(256, size=(20, 4, 4), dtype=np.uint8)
    columns = {"photo": [*map(image.fromarray, pixels)], "id": ["a"] * 20, "kind": ["x", "y"] * 10}
    table = datasets.Dataset.from_dict(columns).class_encode_column("kind")
    for given in (table, table.to_iterable_dataset()):
        data = load_data(research.ArraysConfig(given, table, inputs="photo", target="kind"))
        assert data.labels == ("x", "y") and data.specification.shape == (4, 4, 1)
        found = data.validation.rows(np.arange(20))["inputs"][..., 0]
        np.testing.assert_allclose(found, (pixels - pixels.mean()) / pixels.std(), atol=1e-5)
    with pytest.raises(UserError, match=r"no column 'foto'.*photo"):
        own_dataset(table, inputs="foto", target="kind")


def fails_late():
    yield from map(example, range(70))
    raise OSError("the server has gone")


def experiment(folder, stream=hundred, steps=30, **parts):
    run = research.RunConfig(
        directory=str(folder), steps=steps, log_every=1, tensorboard=False, checkpoint_every=5
    )
    data = research.ArraysConfig(stream, HELD_OUT, batch=8, classes=2, transform=noisy)
    return research.Experiment(model=research.LinearConfig(), data=data, run=run, **parts)


def test_a_run_resumes_exactly_and_ends_with_its_stream(tmp_path, losses, capfd):
    constant = {"optimizer": research.SGD(learning_rate=1e-4, schedule="constant")}
    whole = research.train(experiment(tmp_path / "whole", **constant))
    assert "4 examples are left over" in "".join(capfd.readouterr())
    assert research.evaluate(whole)["step"] == 12 and len(losses(tmp_path / "whole")) == 12
    research.train(experiment(tmp_path / "halves", steps=5, **constant))
    research.resume(tmp_path / "halves", lambda e: replace(e, run=replace(e.run, steps=30)))
    assert losses(tmp_path / "halves") == losses(tmp_path / "whole")
    with pytest.raises(UserError, match="no further batch"):
        research.resume(tmp_path / "halves")
    again = research.train(experiment(tmp_path / "halves", **constant), if_exists="resume")
    assert research.run_table(again)["state"].item() == "finished"


def test_an_exception_names_the_example_and_the_line_and_keeps_the_checkpoint(tmp_path):
    line = fails_late.__code__.co_firstlineno + 2
    with pytest.raises(UserError, match=rf"example 70 fails at .*test_streams.py:{line} with OSE"):
        research.train(experiment(tmp_path, fails_late))
    assert (tmp_path / "checkpoints" / "8" / "stream.json").exists()  # 70 // 8 batches
    assert research.run_table(tmp_path)["state"].item() == "failed"


@pytest.mark.parametrize("has_state", [False, True])
def test_a_broken_connection_changes_no_batch_and_is_no_mistake(has_state):
    def read(index):
        if index == 75 and next(failures, False):
            raise ConnectionResetError
        return example(index)

    stream = in_order(grain.MapDataset.range(100).map(read))
    stream = stream if has_state else lambda: map(read, range(100))
    failures = iter([True])
    assert [*inputs_of(batches_of(stream))[:, 0]] == [*range(96)]
    failures = itertools.repeat(True)
    with pytest.raises(RunError, match="example 75 fails .* check the network"):
        inputs_of(batches_of(stream))


def test_a_snapshot_has_the_position(tmp_path, monkeypatch):
    launch = {"HOST": "a", "HOSTS": '["a"]', "GENERATION": "1"}
    for name, value in launch.items():
        monkeypatch.setenv(f"RESEARCH_{name}", value)
    monkeypatch.setattr(snapshot_files, "memory_folder", lambda: tmp_path)
    run = research.train(experiment(tmp_path / "run", steps=3), snapshot_every=2)
    position = stream_position((run / ".identity").read_text(), run.path, 2)
    assert json.loads(position)["parts"][0]["count"] == 16


def test_padding_has_no_weight(tmp_path):
    stepper = research.Stepper(
        experiment(tmp_path, lambda: map(example, range(3))), pad_streams=True
    )
    batch = {name: np.asarray(leaf) for name, leaf in stepper.next_batch().items()}
    assert [*batch["weights"]] == [1] * 3 + [0] * 5
    logits = np.asarray(stepper.module(batch["inputs"]))[:3]
    expected = np.mean(np.log(np.exp(logits).sum(1)) - logits[range(3), [0, 1, 0]])
    assert stepper.step()["loss"] == pytest.approx(expected, rel=1e-5)  # float32


@pytest.mark.parametrize("algorithm", [DPSGD(), FedAvg(), DeepEnsemble()], ids=type)
def test_methods_that_need_the_size_refuse_a_stream(tmp_path, algorithm):
    with pytest.raises(UserError, match="are a stream, but this needs their number"):
        research.train(experiment(tmp_path / "run", algorithm=algorithm))


CONFIG = """
import numpy as np
import research

def of_part(part, parts):  # the second of two parts is shorter
    for i in range(part, 120 - 40 * part, parts):
        yield np.float32([i / 100, 1]), i % 3

experiment = research.Experiment(
    model=research.LinearConfig(),
    data=research.ArraysConfig(of_part, (np.ones((8, 2)), np.arange(8) % 3), batch=8),
    optimizer=research.SGD(learning_rate=0.1, schedule="constant"),
    run=research.RunConfig(steps=30, log_every=1, tensorboard=False),
)
"""


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_two_hosts_resume_exactly_and_end_together(tmp_path, research, losses):
    (config := tmp_path / "parts.py").write_text(CONFIG)
    two, whole, halves = ("launch", "--processes", 2, "--"), tmp_path / "whole", tmp_path / "halves"
    refused = research(*two, "train", config, "--run.directory", whole, status=2)
    assert "--run.pad-streams True" in refused.stdout + refused.stderr
    assert (whole / "checkpoints/10").exists()
    research(*two, "train", config, "--run.directory", halves, "--run.steps", 3)
    on_one_host = "--run.directory", tmp_path / "one", "--run.steps", 5
    research("resume", halves, *on_one_host, "--run.accept", "changed-examples")
    assert "had 2 parts, and now has 1" in (tmp_path / "one/risks.json").read_text()
    research(*two, "resume", halves, "--run.steps", 30, "--run.accept", "uneven-examples")
    assert "uneven-examples" in (halves / "risks.json").read_text()
    assert losses(halves) == losses(whole) and len(losses(whole)) == 10
    research(*two, "resume", whole, "--run.pad-streams", True)
    assert len(losses(whole)) == 15  # the first host has 60 examples


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_two_hosts_save_at_the_error_of_one_and_pad_the_shorter_part(tmp_path, research, losses):
    breaks = (
        "if part and i == 25 and 'train' in sys.argv: raise ConnectionResetError\n        yield"
    )
    (config := tmp_path / "parts.py").write_text("import sys" + CONFIG.replace("yield", breaks))
    two, run = ("launch", "--processes", 2, "--"), tmp_path / "run"
    research(*two, "train", config, "--run.directory", run, "--run.pad-streams", True, status=1)
    assert (run / "checkpoints/3").exists()  # the second host has read 12 examples
    research(*two, "resume", run)
    assert len(losses(run)) == 15  # the first host has 60


SLOW_REPLAY = """if parts == 2 and "SLOW_REPLAY" in os.environ:
            if i == 1:
                os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(1)
            if i >= 24:
                print("the replay goes on", file=sys.stderr, flush=True)
        yield"""


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_a_signal_to_one_host_ends_the_replay_of_both(tmp_path, research, losses):
    config = tmp_path / "parts.py"
    config.write_text("import os, signal, sys, time" + CONFIG.replace("yield", SLOW_REPLAY))
    two = "launch", "--processes", 2, "--"
    run = tmp_path / "run"
    research(*two, "train", config, "--run.directory", run, "--run.steps", 6)
    stopped = research(*two, "resume", run, "--run.steps", 8, status=75, SLOW_REPLAY="1")
    assert "SIGTERM: saved at step 6 of 8" in stopped.stdout
    assert "the replay goes on" not in stopped.stdout + stopped.stderr
    research(*two, "resume", run)
    assert len(losses(run)) == 8
