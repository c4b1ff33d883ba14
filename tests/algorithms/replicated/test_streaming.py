"""Compares Streaming DiLoCo with its equations in NumPy and with DiLoCo, for 4 replicas."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from research.algorithms import DiLoCo, StreamingDiLoCo
from research.algorithms.replicated.engine.base import ReplicatedAlgorithm
from research.algorithms.replicated.engine.rule import bytes_at, bytes_before
from research.algorithms.replicated.streaming_diloco import Fragments
from research.communication import Exchange, Int8, Mean, Replicas
from research.errors import UserError
from tests.algorithms.replicated.one_device import CLOSE, copy_to_replicas, rule_of, train

COUNT = 4
LAYERS = 5
generator = np.random.default_rng(0)
START: Any = {
    "blocks": {"w": generator.normal(size=(LAYERS, 8)).astype(np.float32)},
    "table": {"w": generator.normal(size=(4, 2)).astype(np.float32)},
}
CHANGES = [
    jax.tree.map(lambda leaf: generator.normal(size=(COUNT, *leaf.shape)).astype(np.float32), START)
    for _ in range(20)
]
"""For each step, the changes of the parameters, [replicas, ...]."""


def run(algorithm: ReplicatedAlgorithm) -> list[Any]:
    """Returns the parameters [replicas, ...] after every step."""
    return [w for w, _ in train(algorithm, copy_to_replicas(START, COUNT), CHANGES)]


@pytest.mark.slow_cases("exchange1")
@pytest.mark.parametrize("exchange", [Mean(), Int8()])
def test_one_fragment_without_overlap_or_mixing_is_diloco(exchange: Exchange) -> None:
    one = StreamingDiLoCo(period=4, fragments=1, overlap=0, mixing=0.0, exchange=exchange)
    for here, there in zip(run(one), run(DiLoCo(period=4, exchange=exchange)), strict=True):
        jax.tree.map(np.testing.assert_array_equal, here, there)


@pytest.mark.parametrize("overlap", [2, 5])
def test_every_fragment_follows_the_paper_at_its_own_steps(overlap: int) -> None:
    """Alg. 2 with H = 6, P = 2, α = 0.25. Layers 0, 2 and 4 are sent after 3, 9, ... steps, and the
    other layers and the table after 6, 12, ... steps. Each fragment is merged τ steps later, even
    if the next one was sent in the meantime."""
    period, mixing, rate, momentum = 6, 0.25, 0.7, 0.9
    parts = [[("blocks", i) for i in (0, 2, 4)], [("blocks", 1), ("blocks", 3), ("table", ...)]]
    w = copy_to_replicas(START, COUNT)
    outer = jax.tree.map(np.array, START)
    velocity = jax.tree.map(np.zeros_like, START)
    sent: dict[int, list[Any]] = {}
    trained = run(StreamingDiLoCo(period=period, overlap=overlap, mixing=mixing))
    for t, (change, result) in enumerate(zip(CHANGES, trained, strict=True), start=1):
        w = jax.tree.map(np.add, w, change)
        for part, offset in zip(parts, (3, 6), strict=True):
            if (t - offset) % period == 0:
                sent[t + overlap] = []
                for name, at in part:
                    start, m = outer[name]["w"], velocity[name]["w"]
                    mean = (start[at] - w[name]["w"][:, at]).mean(0)
                    m[at] = momentum * m[at] + mean
                    start[at] = start[at] - rate * (mean + momentum * m[at])
                    sent[t + overlap].append((name, at, np.array(start[at])))
        for name, at, new in sent.pop(t, []):
            local = w[name]["w"]
            local[:, at] = mixing * local[:, at] + (1 - mixing) * new
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, **CLOSE), result, w)


def test_replicas_with_mixing_1_train_independently() -> None:
    (*_, last) = run(StreamingDiLoCo(period=4, mixing=1.0))
    alone = jax.tree.map(lambda start, *changes: start + sum(changes), START, *CHANGES)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, **CLOSE), last, alone)


# Communication ----------------------------------------------------------------------------------


def sent_by(algorithm: ReplicatedAlgorithm, layers: int) -> Any:
    shapes = {"blocks": {"w": jax.ShapeDtypeStruct((layers, 30), jnp.float32)}}
    return rule_of(algorithm, COUNT).scheduled_messages(shapes, Replicas(COUNT))


def test_fragments_send_the_bytes_of_diloco_in_parts() -> None:
    """DiLoCo sends 8 layers of 30 float32 on 4 devices at once: 2 · 3/4 · 960 = 1,440 bytes. Four
    fragments send a quarter of that each."""
    whole = sent_by(DiLoCo(period=20), 8)
    parts = sent_by(StreamingDiLoCo(period=20, fragments=4, overlap=3), 8)
    sent = [bytes_at(parts, step) for step in range(40)]
    assert {t: size for t, size in enumerate(sent, start=1) if size} == dict.fromkeys(
        range(5, 41, 5), 360
    )
    assert max(bytes_at(whole, step) for step in range(40)) == 4 * max(sent) == 1440
    assert bytes_before(parts, 40) == bytes_before(whole, 40) == 2880


def test_fragments_take_turns_if_they_do_not_divide_the_period() -> None:
    parts = sent_by(StreamingDiLoCo(period=7, fragments=3), 3)
    sent = [bytes_at(parts, step) for step in range(14)]
    assert [t for t, size in enumerate(sent, start=1) if size] == [2, 4, 7, 9, 11, 14]
    assert set(sent) == {0, 180}


# Fragments --------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [1, 2, 3, 5])
def test_every_parameter_is_in_one_fragment(count: int) -> None:
    parts = [Fragments(count).take(START, number) for number in range(count)]
    sizes = [sum(leaf.size for leaf in jax.tree.leaves(part)) for part in parts]
    assert sum(sizes) == sum(leaf.size for leaf in jax.tree.leaves(START))
    tree = jax.tree.map(jnp.zeros_like, START)
    for number, part in enumerate(parts):
        tree = Fragments(count).put(tree, part, number)
    jax.tree.map(np.testing.assert_array_equal, tree, START)


def test_layers_alternate_and_other_parameters_are_in_the_last_fragment() -> None:
    first, last = (Fragments(2).take(START, number) for number in range(2))
    np.testing.assert_array_equal(first["blocks"]["w"], START["blocks"]["w"][[0, 2, 4]])
    np.testing.assert_array_equal(last["blocks"]["w"], START["blocks"]["w"][[1, 3]])
    assert first["table"]["w"] is None
    np.testing.assert_array_equal(last["table"]["w"], START["table"]["w"])


def test_modules_count_as_layers_if_a_model_does_not_stack_them() -> None:
    tree = {
        "hidden": {f"layer_{i}": {"bias": jnp.ones(2), "kernel": jnp.ones((2, 2))} for i in (0, 1)},
        "output": {"bias": jnp.ones(3), "kernel": jnp.ones((2, 3))},
    }
    first, last = (Fragments(2).take(tree, number) for number in range(2))
    assert [leaf.size for leaf in jax.tree.leaves(first)] == [2, 4, 3, 6]  # layer_0 and output
    assert [leaf.size for leaf in jax.tree.leaves(last)] == [2, 4]
    with pytest.raises(UserError, match="must be at most 3, the number of layers .*, but is 4"):
        rule_of(StreamingDiLoCo(period=9, fragments=4), COUNT).init(tree)


def test_arrays_count_as_layers_in_a_tree_without_modules() -> None:
    tree = {"a": jnp.ones(2), "b": jnp.ones(3), "c": jnp.ones(4)}
    assert [leaf.size for leaf in jax.tree.leaves(Fragments(2).take(tree, 0))] == [2, 4]


def test_more_fragments_than_layers_are_refused() -> None:
    with pytest.raises(UserError, match="--algorithm.fragments must be at most 5, .* but is 6"):
        rule_of(StreamingDiLoCo(period=6, fragments=6), COUNT).init(START)
