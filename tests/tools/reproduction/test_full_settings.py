"""The papers' own settings: their data, networks and accounts, against what the sources state."""

import math
import os
from dataclasses import replace
from pathlib import Path

import jax
import numpy as np
import pytest
from flax import nnx

from research.algorithms import DeepEnsemble, FedAvg, FedSGD, PFedMe
from research.base.user_code.modules import load_file
from research.data import LabeledArrays
from research.data.dataset import NaturalClients
from research.data.shapes import shapes_only
from research.experiment import ImagesConfig, LinearConfig, MeshConfig, TransformerConfig
from research.models import Specification
from research.models.wrapping.building import abstract_module
from research.runs.preparation.setup import RunSetup
from research.tools.reproduction.catalog import FULL
from research.tools.reproduction.confirmation import read_record
from research.tools.reproduction.cost import duration
from research.tools.reproduction.definition import Results, load_reproduction, provenance_of
from research.tools.reproduction.measurements import compare, read_rows
from research.tools.reproduction.network import Convolution, Dense, MaxPool, Network
from research.tools.reproduction.paper import load_paper, read_paper
from research.tools.reproduction.report import markdown

EXPERIMENTS = Path(__file__).parents[3] / "experiments"
FULL_SETTINGS = sorted(EXPERIMENTS.glob("*/full.py"))
needs_data = pytest.mark.skipif("RESEARCH_DATA" not in os.environ, reason="needs RESEARCH_DATA")


@pytest.mark.parametrize("file", FULL_SETTINGS, ids=lambda file: file.parent.name)
def test_a_full_setting_is_valid_and_its_readme_says_whether_it_was_run(file):
    reproduction = load_reproduction(file)
    variants = reproduction.variants(False)
    for experiment in variants.values():
        experiment.check()
        assert experiment.run.checkpoint_every, "a killed run could not continue"
    nothing = Results(dict.fromkeys(variants, ()))
    numbers = read_paper(file.with_name("paper.json"), full=True)
    compare(numbers, reproduction.measure(nothing), [0], provenance_of(nothing, ""))  # all names
    results, (begin, end) = file.with_name(FULL.results), FULL.markers
    paper = load_paper(file.with_name("paper.json"), full=True)
    table = "Not run in full."
    if results.exists():
        table = markdown(read_rows(results), paper, read_record(file.with_name(FULL.confirmation)))
    assert f"{begin}\n{table}\n{end}" in file.with_name("README.md").read_text()


def random_images(config):
    """Returns a small data set with the shapes of the published one, and 20 natural clients."""
    specification = config.specification()
    pixels = np.zeros((2000, *specification.shape), np.uint8)
    source = LabeledArrays(pixels, np.arange(2000) % specification.outputs)
    clients = NaturalClients(tuple(map(str, range(20))), *[np.arange(2000) // 100] * 3)
    shapes = shapes_only(specification, "examples", 2000)
    return replace(shapes, train=source, validation=source, test=source, clients=clients)


@pytest.mark.exhaustive
@needs_data
@pytest.mark.parametrize("file", FULL_SETTINGS, ids=lambda file: file.parent.name)
def test_a_step_of_a_full_setting_is_traced(file):
    """Traces one variant for each model and class of algorithm, at its full size."""
    variants = load_reproduction(file).variants(False).values()
    for experiment in {(repr(e.model), type(e.algorithm)): e for e in variants}.values():
        if not experiment.algorithm.needs_data:
            unit = "tokens" if isinstance(experiment.model, TransformerConfig) else "examples"
            data = shapes_only(experiment.data.specification(), unit, 60_000)
        elif isinstance(experiment.data, ImagesConfig):
            data = random_images(experiment.data)
        else:
            data = experiment.data.load()
        mesh = MeshConfig().build(jax.devices()[:1])
        setup = RunSetup(experiment, mesh, experiment.algorithm.prepare_data(data, 0))
        with jax.set_mesh(mesh):
            assert "dot_general" in setup.training.lower().as_text()


@pytest.mark.parametrize(
    ("file", "variant", "parameters"),
    [
        ("dpsgd_2016/full.py", "Abadi, ε = 2", 60 * 1000 + 1000 * 10),
        ("dpsgd_2016/full.py", "tutorial, ε = 1.19", 1_040 + 8_224 + 16_416 + 330),
        ("dpsgd_2016/full.py", "Tramèr, ε = 3", 1_040 + 8_224 + 16_416 + 330),
        ("bucketing_2022/full.py", "CM", 320 + 18_496 + 9216 * 128 + 128 + 1_290),
        # torchvision's ResNet-18 for 100 classes has the same weights in another order.
        ("fedopt_2021/full.py", "CIFAR-100, FedAvg", 11_689_512 - 900 * 513),
    ],
)
def test_networks_have_the_layers_of_their_authors_code(file, variant, parameters):
    experiment = load_reproduction(EXPERIMENTS / file).variants(False)[variant]
    module = abstract_module(experiment.model, experiment.data.specification())
    assert sum(leaf.size for leaf in jax.tree.leaves(nnx.state(module, nnx.Param))) == parameters


def variants_of(file):
    return load_reproduction(EXPERIMENTS / file).variants(False)


def moved(optimizer, gradients, steps, start=0.0):
    """Returns a matrix after a step with each of the `gradients`."""
    rule, w = optimizer.build(steps), np.full_like(gradients[0], start, np.float32)
    state, update = rule.init({"w": w}), jax.jit(rule.update)
    for g in np.float32(gradients):
        change, state = update({"w": g}, state, {"w": w})
        w = w + np.asarray(change["w"])
    return w


@pytest.mark.parametrize(
    ("file", "variant", "rate", "epsilon"),
    [
        ("experiment.py", "Fed", 0.01, 1e-3),
        ("full.py", "FEMNIST, Fed", 10**-2.5, 1e-4),
        ("full.py", "CIFAR-100, Fed", 1.0, 0.1),
    ],
)
@pytest.mark.parametrize("server", ["Adam", "Yogi"])
def test_fedopts_servers_take_the_steps_of_the_authors_code(file, variant, rate, epsilon, server):
    """The formulas are those of Keras' Adam, and of `yogi.py` in google-research/federated."""
    updates = np.random.default_rng(0).normal(0.3, 1, (20, 4, 4)) * [0, 1e-4, 1e-2, 1]
    w = m = v = 0
    for t, g in enumerate(updates, 1):
        m = 0.9 * m + 0.1 * g
        v = 0.999 * v + 0.001 * g**2 if server == "Adam" else v + 0.001 * np.sign(g**2 - v) * g**2
        w = w - rate * np.sqrt(1 - 0.999**t) / (1 - 0.9**t) * m / (np.sqrt(v) + epsilon)
    optimizer = variants_of(f"fedopt_2021/{file}")[variant + server].algorithm.server_optimizer
    # 1 - β₂ᵗ is rounded in float32.
    np.testing.assert_allclose(moved(optimizer, updates, 20), w, rtol=1e-3)


def test_fedopts_resnet_has_the_stem_the_crops_and_the_penalty_of_the_authors_code():
    full = load_file(EXPERIMENTS / "fedopt_2021/full.py")
    experiment = full.VARIANTS["CIFAR-100, FedAvg"]
    module = abstract_module(experiment.model, experiment.data.specification())
    assert module.stem.kernel.shape == (7, 7, 3, 64)
    crops = np.zeros((1, 24, 24, 3), np.float32)
    assert nnx.eval_shape(lambda model: model.features(crops), module).shape == (1, 6, 6, 512)
    images = np.float32(np.random.default_rng(0).normal(2, 3, (1, 32, 32, 3)))
    center = images[:, 4:28, 4:28]
    expected = (center - center.mean()) / center.std()
    np.testing.assert_allclose(full.standardized_crops(images, None), expected, atol=1e-4)
    # The gradient of 1e-4·w² is 2e-4·w, and the clients' rate is 0.1.
    w = moved(experiment.optimizer, np.zeros((1, 2, 2)), 1, start=1.0)
    np.testing.assert_allclose(1 - w, 0.1 * 2e-4, rtol=0.01)  # rounding of 1 - w in float32


@pytest.mark.exhaustive
def test_powersgd_has_the_steps_and_the_initialization_of_the_authors_code():
    experiment = variants_of("powersgd_2019/full.py")["rank 2"]
    gradients = np.random.default_rng(0).normal(size=(130, 2, 2))
    w, m = 1.0, 0
    for step, g in enumerate(gradients):  # an epoch has 24 steps
        g = g + 1e-4 * w
        m = 0.9 * m + g
        w = w - 0.1 * (1 + 15 * min(step / 24 / 5, 1)) * (g + m)
    ours = moved(experiment.optimizer, gradients, experiment.run.steps, start=1.0)
    np.testing.assert_allclose(ours, w, rtol=1e-4)  # rounding of float32
    small = replace(experiment.model, width=4)
    model = nnx.jit(lambda: small.build(experiment.data.specification(), nnx.Rngs(0)))()
    for kernel in (model.stem.kernel, model.stage_4.second.first.kernel, model.output.kernel):
        bound = math.prod(kernel.shape[:-1]) ** -0.5
        assert 0.9 * bound < abs(kernel[...]).max() <= bound  # of 108 or more uniform draws


@pytest.mark.parametrize("variant", ["synchronous", "DiLoCo"])
def test_diloco_pretrains_with_the_batch_of_one_replica_and_warms_up_again(variant):
    """Section 3 of the paper: 24,000 steps with one batch, and then 64,000 with eight."""
    paper = variants_of("diloco_2023/full.py")[variant]
    assert paper.data.batch == 8 * 512
    rates = paper.optimizer.known_learning_rate(88_000)(np.array([1000, 24_000, 25_000, 88_000]))
    assert np.asarray(rates) == pytest.approx([4e-4, 0, 4e-4, 0], abs=1e-6)
    small = replace(
        paper,
        model=LinearConfig(),
        data=ImagesConfig("digits", batch=8 * 4),
        optimizer=replace(paper.optimizer, microbatches=1),
    )
    training = RunSetup(small, small.mesh.build(jax.devices()[:1]), small.data.load()).training
    for step, repeats in ((23_999, 8), (24_000, 1)):
        _, counts = np.unique(next(training.feed(step))["inputs"], axis=0, return_counts=True)
        assert counts.tolist() == [repeats] * (32 // repeats)


@pytest.mark.exhaustive
def test_a_network_equals_pytorchs_with_the_same_weights():
    torch = pytest.importorskip("torch")
    layers = [Convolution(4, 8, 2, 2), jax.numpy.tanh, MaxPool(1), Convolution(1, 3), MaxPool()]
    ours = Network([*layers, Dense(3)], "pytorch", Specification((28, 28, 1), 3), nnx.Rngs(0))
    nn = torch.nn
    theirs = nn.Sequential(
        *(nn.Conv2d(1, 4, 8, 2, 2), nn.Tanh(), nn.MaxPool2d(2, 1), nn.Conv2d(4, 1, 3)),
        *(nn.MaxPool2d(2), nn.Flatten(), nn.Linear(25, 3)),
    )
    for own, other in zip((0, 3, 5), (theirs[0], theirs[3], theirs[6]), strict=True):
        layer = ours.weights[f"layer_{own}"]
        kernel = np.array(layer.kernel[...])
        # The largest of 36 or more uniform draws is near the bound.
        assert abs(kernel).max() == pytest.approx(other.weight.abs().max().item(), rel=0.2)
        other.weight.data = torch.tensor(kernel.transpose((3, 2, 0, 1) if own < 5 else (1, 0)))
        other.bias.data = torch.tensor(np.array(layer.bias[...]))
    images = np.random.default_rng(0).normal(size=(2, 28, 28, 1)).astype(np.float32)
    expected = theirs(torch.tensor(images.transpose(0, 3, 1, 2))).detach()
    np.testing.assert_allclose(ours(images), expected, atol=1e-5)  # rounding of float32


@pytest.mark.exhaustive
def test_the_same_start_is_that_of_pytorchs_seed():
    torch = pytest.importorskip("torch")
    torch.manual_seed(42)
    expected = torch.cat([each.flatten() for each in torch.nn.Linear(13, 1).parameters()]).detach()
    config = load_file(EXPERIMENTS / "flamby_2022/experiment.py").LogisticRegression(42)
    layer = config.build(Specification((13,), 1), nnx.Rngs(0)).weights["layer_0"]
    ours = np.append(layer.kernel[...], layer.bias[...])
    np.testing.assert_allclose(ours, expected, atol=1e-7)  # rounding of float32


def test_the_moments_accountant_gives_the_numbers_of_abadis_section_5_1():
    moments = load_file(EXPERIMENTS / "dpsgd_2016/full.py").log_moments(4, 0.01)
    for epochs, epsilon in ((100, 1.26), (400, 2.55)):
        ours = np.min((100 * epochs * moments - np.log(1e-5)) / np.arange(1, 33))
        assert ours == pytest.approx(epsilon, rel=0.015)  # the paper integrates numerically


@needs_data
def test_the_hospitals_have_flambys_numbers_of_patients():
    """FLamby's logged accuracies are fractions with these denominators, and its code has 486."""
    data = load_file(EXPERIMENTS / "flamby_2022/experiment.py").Patients().load()
    assert len(data.train) == 486 and data.specification.shape == (13,)
    assert np.bincount(data.clients.test).tolist() == [104, 89, 16, 45]


@needs_data
def test_pfedmes_clients_have_the_test_images_of_its_logs():
    """The logged accuracies of single runs are multiples of 1 / 17,499."""
    mnist = ImagesConfig("mnist", hold_out=False).load()
    labels = np.concatenate([mnist.train.targets, mnist.test.targets])
    clients = load_file(EXPERIMENTS / "pfedme_2020/experiment.py").images_of_clients(labels)
    assert sum(len(own) - int(0.75 * len(own)) for own in clients) == 17_499
    assert set(labels[clients[19]]) == {9, 0}


@pytest.mark.parametrize(
    ("algorithm", "examples"),
    [
        (FedSGD(), 10 * 600),
        (FedAvg(local_epochs=5), 10 * 5 * 600),
        (PFedMe(clients_per_round=5, local_steps=20, search_steps=3), 5 * 20 * 10 * 3),
        (DeepEnsemble(members=4), 4 * 10),
    ],
)
def test_the_cost_counts_every_gradient_of_a_step(algorithm, examples):
    assert algorithm.examples_per_step(10, client_examples=lambda: 600) == examples


def test_a_duration_has_two_digits():
    texts = [duration(seconds) for seconds in (0.123, 119, 4000, 1e6, 4e10)]
    assert texts == ["0.12 seconds", "120 seconds", "67 minutes", "12 days", "1,300 years"]
