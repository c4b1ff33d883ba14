"""Takes the steps of a stored comparison with `Stepper`, from its parameters and on its batches."""

import jax
import numpy as np

from research import ArraysConfig, Experiment, MeshConfig, MLPConfig, RunConfig, Stepper
from research.runs.loop.probe import by_name

MLP = MLPConfig(widths=(6,), activation="tanh")
FEATURES = CLASSES = 4


def stepper_for(case, algorithm, optimizer, batch, model=MLP, devices=1, test=0.0):
    """Returns a stepper whose own training examples only give the shapes."""
    examples = np.zeros((20, FEATURES), np.float32), np.arange(20) % CLASSES
    return Stepper(
        Experiment(
            model=model,
            data=ArraysConfig(train=examples, validation=examples, test=test, batch=batch),
            algorithm=algorithm,
            optimizer=optimizer,
            mesh=MeshConfig(replica=devices, data=1),
            run=RunConfig(steps=len(case["inputs"])),
        )
    )


def filled(tree, arrays):
    """Returns `tree` with the `arrays` of the same names, copied along missing first axes."""
    leaves = [np.broadcast_to(arrays[name], leaf.shape) for name, leaf in by_name(tree).items()]
    return jax.tree.unflatten(jax.tree.structure(tree), leaves)


def take_steps(stepper, case):
    """Takes a step for each stored batch."""
    batch = dict(stepper.next_batch())
    for inputs, targets in zip(case["inputs"], case["targets"], strict=True):
        given = {"inputs": inputs, "targets": targets}
        given = {name: np.reshape(array, batch[name].shape) for name, array in given.items()}
        stepper.step(batch | given)
