"""Workers, transforms and bytes: batches are the same however they are read."""

import itertools
import multiprocessing
import threading
import time
from contextlib import closing
from dataclasses import replace

import jax
import numpy as np
import pytest
from PIL import Image

import research
from research.algorithms import DPSGD, DeepEnsemble, FedAvg
from research.data import IID, Batches, MemberBatches, PoissonBatches, load_data, own_dataset
from research.data.images.pixels import RandomCrop, read_pixels
from research.data.sampling.random_streams import keys_of_seed
from research.data.schema import ImageInputs
from research.data.source import Workers, reading
from research.errors import UserError
from research.runs.loop import hooks
from research.runs.preparation.prepare import prepare

X, Y = np.stack([np.arange(20.0), np.zeros(20)], axis=1), np.arange(20) % 2


class Numbers:
    def __init__(self, seconds=0.0):
        self.seconds = seconds

    def __len__(self):
        return 20

    def __getitem__(self, index):
        time.sleep(self.seconds)
        return X[index], Y[index]


def noisy(pair, generator):
    pair[0][1] += generator.random()  # must not reach X
    return pair


def read(batches, workers, steps=5, rows=range(8)):
    with reading(workers=workers):
        feed = batches.iterate(0, rows)
    with closing(feed):
        return np.array([batch["inputs"] for batch in itertools.islice(feed, steps)])


def has_workers():
    names = [thread.name for thread in threading.enumerate()]
    return any("data worker" in name for name in names) or multiprocessing.active_children()


@pytest.mark.parametrize("train", [Numbers(), (X, Y), list(zip(X, Y, strict=True))], ids=type)
def test_a_transform_gets_the_generator_of_seed_epoch_and_index(train):
    data = load_data(research.ArraysConfig(train, (X, Y), transform=noisy))
    batches = Batches(data.train, 8, seed=3)
    found = read(batches, Workers(4)).reshape(-1, 2)
    indexes = found[:, 0].astype(int)
    expected = [np.random.default_rng([3, n // 20, i]).random() for n, i in enumerate(indexes)]
    np.testing.assert_array_equal(found[:, 1], np.float32(expected))
    halves = [read(batches, Workers(1), rows=rows) for rows in (range(4), range(4, 8))]
    np.testing.assert_array_equal(np.concatenate(halves, axis=1).reshape(-1, 2), found)
    assert not X[:, 1].any() and not data.validation.rows(np.arange(20))["inputs"][:, 1].any()
    assert not has_workers()


def test_members_and_private_steps_have_their_own_augmentation():
    source = own_dataset(Numbers(), (X, Y), transform=noisy).train
    members = MemberBatches(source, 2, 20, seed=0).rows(0, [0, 1])["inputs"]
    private = [PoissonBatches(source, 1, 20, 1, keys_of_seed(key)) for key in (0, 1)]
    steps = [each.rows(step, range(20))["inputs"] for each in private for step in (0, 1)]
    assert len(np.unique(np.concatenate([*members, *steps])[:, 1])) == 6 * 20


def test_held_out_examples_need_the_arrays_of_the_transformed_ones():
    def shorter(pair, generator):
        return pair[0][:1], pair[1]

    with pytest.raises(UserError, match="evaluation_transform"):
        own_dataset(Numbers(), transform=shorter)
    for train in (Numbers(), (X, Y)):
        data = own_dataset(train, transform=shorter, evaluation_transform=shorter)
        assert data.validation[0]["inputs"].shape == data.specification.shape == (1,)


def test_threads_read_a_waiting_source_unless_they_would_change_it(tmp_path):
    class Shared(Numbers):
        def __getitem__(self, index):
            self.index = index
            time.sleep(0.01)
            return X[self.index], Y[index]

    expected = read(Batches(own_dataset((X, Y), (X, Y)).train, 8, 0), Workers())
    for source, has_threads in ((Numbers(0.01), True), (Shared(), False)):
        data, workers = own_dataset(source, (X, Y), classes=2), Workers()
        np.testing.assert_array_equal(read(Batches(data.train, 8, 0), workers), expected)
        assert bool(workers.threads) == has_threads != workers.are_harmful
    (tmp_path / "file").touch()
    with (tmp_path / "file").open("rb") as file:
        (source := Numbers()).file = file
        assert own_dataset(source, (X, Y)).train._source.threads == "harm"


@pytest.mark.exhaustive
@pytest.mark.parametrize("workers", [(4, 0), pytest.param((None, 2), marks=pytest.mark.long)])
def test_workers_give_the_same_bits_and_name_a_failing_example(workers):
    def transform(pair, generator):  # processes get it by value, and need no import of this file
        if generator.bit_generator.seed_seq.entropy[1:] == [3, 7]:
            raise KeyError("label")
        return pair[0] + generator.random(), pair[1]

    batches = Batches(own_dataset((X, Y), (X, Y), transform=transform).train, 8, 0)
    with reading(workers=Workers(*workers)):
        feed = batches.iterate(0, range(8))
    found = [batch["inputs"].copy() for batch in itertools.islice(feed, 5)]
    np.testing.assert_array_equal(found, read(batches, Workers(1)))
    line = transform.__code__.co_firstlineno + 2
    file = "<dynamic-code>" if workers[1] else "test_workers.py"  # cloudpickle drops the name
    with pytest.raises(UserError, match=rf"example 7 fails at .*{file}:{line} with KeyE"):
        [*itertools.islice(feed, 10)]
    assert not has_workers()


@pytest.fixture
def photos(tmp_path):
    for number, pixels in enumerate(np.random.default_rng(0).integers(256, size=(20, 30, 40, 3))):
        (folder := tmp_path / "photos" / "ab"[number % 2]).mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels.astype(np.uint8)).save(folder / f"{number}.jpg")
    return research.ImageFolderConfig(path=str(tmp_path / "photos"), size=8, batch=8)


def test_only_training_images_are_augmented(photos):
    plain, flipped, cropped = (
        replace(photos, augmentation=kind).load() for kind in ("none", "flip", "crop_and_flip")
    )
    assert plain.digest == cropped.digest and plain.schema == cropped.schema
    np.testing.assert_array_equal(plain.validation.inputs, cropped.validation.inputs)
    upright, some = (read(Batches(x.train, 8, 0), Workers()) for x in (plain, flipped))
    is_same, is_mirrored = ((some == x).all((2, 3, 4)) for x in (upright, upright[:, :, :, ::-1]))
    assert (is_same ^ is_mirrored).all() and 10 < is_same.sum() < 30
    crops = [read(Batches(cropped.train, 8, 0), Workers(threads)) for threads in (1, 3)]
    np.testing.assert_array_equal(*crops)
    assert len(np.unique(crops[0].reshape(40, -1), axis=0)) == 40  # of 16 images


@pytest.mark.parametrize("orientation", [1, 6])
def test_a_random_crop_has_the_stated_area_and_ratio(tmp_path, orientation):
    down, across = np.mgrid[:200, :256].astype(np.uint8)  # a pixel says where it is
    image, exif = Image.fromarray(np.stack([across, down, down], axis=-1)), Image.Exif()
    exif[0x0112] = orientation
    image.save(tmp_path / "a.jpg", quality=98, subsampling=0, exif=exif)
    sides = []
    for seed in range(200):
        crop = RandomCrop(np.random.default_rng(seed), 32, 0.25, False)
        pixels = read_pixels(tmp_path / "a.jpg", ImageInputs(32), crop)
        sides.append(np.ptp(pixels, axis=(0, 1))[:2] / 31 * 32)  # from the centers of pixels
    areas, ratios = np.prod(sides, axis=1) / (200 * 256), np.divide(*np.transpose(sides))
    # JPEG moves a side by a few pixels.
    assert 0.23 < areas.min() < 0.3 and 0.85 < areas.max() < 1.03
    assert 0.71 < ratios.min() < 0.8 and 1.25 < ratios.max() < 1.4


@pytest.mark.parametrize("kind", ["files", "arrays"])
def test_images_go_to_the_device_as_bytes_and_keep_their_bits(photos, kind, monkeypatch):
    pixels = np.random.default_rng(0).integers(256, size=(20, 128, 128, 3), dtype=np.uint8)
    data = replace(photos, augmentation="crop", class_weights="balanced")
    if kind == "arrays":
        data = research.ArraysConfig((pixels, Y), batch=8)
    setup = prepare(research.Experiment(model=research.LinearConfig(), data=data))
    sent, put = [], jax.device_put
    monkeypatch.setattr(jax, "device_put", lambda x, *rest: sent.append(x) or put(x, *rest))
    with jax.set_mesh(setup.mesh), closing(setup.training.feed(0)) as feed:
        batch = next(feed)
    assert sent[0]["inputs"].dtype == np.uint8
    jax.tree.map(np.testing.assert_array_equal, batch, setup.training.batches.rows(0, range(8)))


@pytest.mark.exhaustive
def test_a_run_that_waits_for_data_names_the_option(tmp_path, capfd, monkeypatch):
    monkeypatch.setattr(hooks, "NOTABLE_SECONDS", (0.1, 0.001))
    run = research.RunConfig(directory=str(tmp_path), steps=14, tensorboard=False, data_threads=1)
    data = research.ArraysConfig(Numbers(0.01), (X, Y), batch=8, classes=2)
    research.train(research.Experiment(model=research.LinearConfig(), data=data, run=run))
    [line] = [x for x in "".join(capfd.readouterr()).splitlines() if "waits for data" in x]
    assert "--run.data-threads 8" in line


@pytest.mark.slow_cases("DPSGD")
@pytest.mark.parametrize(
    "algorithm",
    [DPSGD(), FedAvg(partition=IID(num_clients=2), clients_per_round=2), DeepEnsemble(members=2)],
    ids=type,
)
def test_each_family_gets_the_bits_of_the_host(photos, algorithm):
    data, mesh = replace(photos, augmentation="crop"), research.MeshConfig(data=1)
    experiment = research.Experiment(
        model=research.LinearConfig(), data=data, algorithm=algorithm, mesh=mesh
    )
    setup = prepare(experiment, mesh.build(jax.devices()[:1]))
    training = setup.training
    with jax.set_mesh(setup.mesh), closing(training.feed(1)) as feed:
        expected = training.batches.rows(1, training.batch_layout.local_rows)
        np.testing.assert_array_equal(next(feed)["inputs"], expected["inputs"])
