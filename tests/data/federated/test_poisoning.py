"""Data poisoning: the training data of Byzantine clients, and the success rate of a backdoor."""

from dataclasses import replace

import jax
import numpy as np
import pytest

from research.aggregation.attacks import Backdoor
from research.algorithms import FedAvg
from research.data import (
    IID,
    FederatedDataset,
    ImagesConfig,
    LabeledArrays,
    federate,
    flip_labels,
    insert_backdoor,
)
from research.data.federated.poisoning import add_trigger, draw_trigger
from research.errors import UserError
from research.experiment import SGD, Experiment, LinearConfig, RunConfig
from research.runs.preparation.prepare import prepare

DATA = ImagesConfig(name="digits")
FEDERATION = federate(DATA.load(), IID(num_clients=10))
IS_BYZANTINE = np.isin(np.arange(10), [2, 7])


def train(data: FederatedDataset) -> LabeledArrays:
    assert isinstance(data.train, LabeledArrays)
    return data.train


def examples_of(client: int) -> np.ndarray:
    return FEDERATION.train_clients[client]


def test_only_the_labels_of_byzantine_clients_are_flipped() -> None:
    before, after = train(FEDERATION), train(flip_labels(FEDERATION, IS_BYZANTINE))
    for client in range(10):
        labels = before.targets[examples_of(client)]
        expected = 9 - labels if IS_BYZANTINE[client] else labels
        np.testing.assert_array_equal(after.targets[examples_of(client)], expected)
    np.testing.assert_array_equal(after.inputs, before.inputs)
    changed = flip_labels(FEDERATION, IS_BYZANTINE)
    assert changed.digest != FEDERATION.digest
    assert changed.validation is FEDERATION.validation


def test_half_of_the_examples_have_the_trigger_and_the_target_label() -> None:
    before, after = train(FEDERATION), train(insert_backdoor(FEDERATION, IS_BYZANTINE, 3))
    for client in range(10):
        examples = examples_of(client)
        images, labels = before.inputs[examples].copy(), before.targets[examples].copy()
        if IS_BYZANTINE[client]:
            images[::2, -2:, -2:] = before.inputs.max()
            labels[::2] = 3
        np.testing.assert_array_equal(after.inputs[examples], images)
        np.testing.assert_array_equal(after.targets[examples], labels)


def test_a_backdoor_is_measured_on_images_with_other_labels() -> None:
    source = train(FEDERATION)
    triggered = add_trigger(source, 16, 3)
    assert len(triggered) == (source.targets != 3).sum() and (triggered.targets == 3).all()
    assert (triggered.inputs[:, -2:, -2:] == 16).all()
    assert draw_trigger(np.zeros((1, 28, 28, 1)), 1)[0, 25:, 25:].sum() == 9


def test_data_that_does_not_fit_the_attack_is_an_error() -> None:
    with pytest.raises(UserError, match="attack.target 10 is not a label of digits: use 0 to 9"):
        insert_backdoor(FEDERATION, IS_BYZANTINE, 10)
    text = replace(FEDERATION, train=object())  # type: ignore[arg-type]
    with pytest.raises(UserError, match="label-flip needs labels, but digits is text"):
        flip_labels(text, IS_BYZANTINE)


@pytest.mark.exhaustive
def test_a_backdoor_succeeds_without_a_loss_of_accuracy() -> None:
    attack = Backdoor(count=3, target=3, strength=3.0)
    run = prepare(
        Experiment(
            model=LinearConfig(),
            data=replace(DATA, batch=16),
            algorithm=FedAvg(partition=IID(num_clients=10), clients_per_round=10, attack=attack),
            optimizer=SGD(learning_rate=0.05, schedule="constant", clip=None),
            run=RunConfig(steps=8, compilation_cache=False),
        )
    )
    training = run.training
    with jax.set_mesh(run.mesh):
        state, step = training.programs.init(), training.compile()
        feed = training.feed(0)
        for _ in range(8):
            state, metrics = step(state, next(feed))
        feed.close()  # type: ignore[attr-defined]
        assert metrics["byzantine"] == 3
        metrics = training.evaluate(state, "validation")
    assert metrics["backdoor_success"] > 0.8 and metrics["accuracy"] > 0.8
    assert "3 of 10 clients are Byzantine: backdoor" in training.summary()
