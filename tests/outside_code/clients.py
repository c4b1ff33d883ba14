"""Trains a tiny network on the clients of a stored comparison, as a user would.

A file of numbers has:

    settings      our options; `their_settings` says how the outside code was run
    inputs, labels, owners      the examples, and the client of each
    start         the initial parameters of a network with 3 inputs, 4 tanh units and 3 classes
    rounds        for each round, the clients and the examples of their local batches
    attackers, groups, arrivals, noise      our run's other random choices, if it has any
    outputs       the outside code's parameters after each round

Our run draws its clients and batches itself, and the outside code was given the same ones.
Parameters are vectors: the hidden layer's bias and kernel [3, 4], then the output layer's.
"""

from dataclasses import dataclass

import jax
import numpy as np
from flax import nnx

import research
from research.aggregation import STAGES
from research.data import Natural
from tests.rounds import unpacked

HIDDEN = research.MLPConfig(widths=(4,), activation="tanh")


@dataclass(frozen=True)
class Network:
    start: tuple[float, ...]

    def build(self, specification, rngs):
        model = HIDDEN.build(specification, rngs)
        for name, variable in nnx.to_flat_state(nnx.state(model, nnx.Param)):
            variable[...] = part(np.float32(self.start), name).reshape(variable.shape)
        return model


def part(vector, name):
    """Returns the numbers [..., size] of the parameter with this path."""
    first, end = {
        ("hidden", "bias"): (0, 4),
        ("hidden", "kernel"): (4, 16),
        ("output", "bias"): (16, 19),
        ("output", "kernel"): (19, 31),
    }[name[0], name[-1]]
    return vector[..., first:end]


def as_vector(tree, leading=()):
    """Returns the parameters of a tree whose arrays have these `leading` axes, [..., size]."""
    return np.concatenate([np.reshape(leaf, (*leading, -1)) for leaf in jax.tree.leaves(tree)], -1)


def stepper_of(stored, changes=None):
    """Returns the run of a comparison before its first round. `changes` replace settings, and None
    removes one."""
    inputs, labels = np.float32(stored["inputs"]), np.array(stored["labels"])
    owners = np.array(stored["owners"])
    clients = {f"{k:02}": (inputs[owners == k], labels[owners == k]) for k in np.unique(owners)}
    held_out = {name: (x + 1, y) for name, (x, y) in clients.items()}
    experiment = research.Experiment(
        model=Network(tuple(stored["start"])),
        data=research.ArraysConfig(train=clients, validation=held_out, classes=3),
        optimizer=research.SGD(schedule="constant", clip=None),
        mesh=research.MeshConfig(data=1),
    )
    settings = {"algorithm.partition": Natural()} | stored["settings"] | (changes or {})
    settings = {name: value for name, value in settings.items() if value is not None}
    if stages := settings.get("algorithm.aggregate"):
        settings["algorithm.aggregate"] = [STAGES[name](**stages[name]) for name in stages]
    return research.Stepper(experiment.replace(settings))


def local_batches(stepper, stored):
    """Returns the numbers of the examples in the next round's batches, by client."""
    round = unpacked(jax.device_get(dict(stepper.next_batch())))
    numbers = np.abs(round["inputs"][..., None, :] - stored["inputs"]).sum(-1).argmin(-1)
    return {
        str(client): [numbers[row, i][round["weights"][row, i] > 0].tolist() for i in range(steps)]
        for row, (client, steps) in enumerate(zip(round["client"], round["steps"], strict=True))
    }


def states(stepper, stored):
    """Takes the rounds of a comparison, and returns the state after each."""
    after = []
    for batches in stored["rounds"]:
        assert local_batches(stepper, stored) == batches, "the outside code had other batches"
        stepper.step()
        after.append(jax.device_get(stepper.state))
    return after
