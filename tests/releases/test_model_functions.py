"""`ModelFunctions` is both a learner and its synchronous step, as in earlier releases."""

import jax
import numpy as np
import optax

from research import SGD, ImagesConfig, MeshConfig, MLPConfig
from research.algorithms import Setup
from research.algorithms.algorithm import Functions
from research.data import read_rows
from research.learner.learner import Learner


def test_an_evaluation_has_the_loss_of_optax():
    data = ImagesConfig(name="digits").load()
    mesh = MeshConfig(data=1).build(jax.devices()[:1])
    functions = Setup(MLPConfig(widths=(4,)), data, SGD(0.1), mesh, 1, 8).model_functions()
    batch = read_rows(data.train, np.arange(8))
    with jax.set_mesh(mesh):
        state = functions.init()
        logits = functions.model(state)(batch["inputs"])
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["targets"])
        # Both sides round in float32.
        np.testing.assert_allclose(functions.evaluate(state, batch).loss, losses.sum(), rtol=1e-5)
        np.testing.assert_allclose(functions.evaluate_each(state, batch).loss, losses, rtol=1e-5)


def test_no_private_method_of_the_learner_hides_one_of_the_step():
    shared = set(dir(Learner)) & set(dir(Functions))
    assert [name for name in shared if name.startswith("_") and not name.endswith("__")] == []
