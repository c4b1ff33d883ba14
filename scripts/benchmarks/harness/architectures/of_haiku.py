"""Models in Haiku. Those that take one graph or one protein run under `vmap`."""

from collections.abc import Callable

import haiku
import jax
import jax.numpy as jnp
import jraph
import numpy as np

from harness.architectures.problem import (
    Input,
    Problem,
    batch_shapes,
    cross_entropy,
    squared_error,
)
from research import Tree


def transformed(
    function: Callable[[Tree], jax.Array], inputs: dict[str, Input], rows: int
) -> Problem:
    """Returns the problem of a `function` that calls modules on a batch, and returns the loss."""
    model = haiku.transform_with_state(function)
    shapes, state = jax.eval_shape(model.init, jax.random.key(0), batch_shapes(inputs, rows))
    state = jax.tree.map(lambda array: np.zeros(array.shape, array.dtype), state)

    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        value, _ = model.apply(parameters, state, None, batch)
        return value

    return Problem(loss, shapes, inputs, rows)


def _mean_of(loss: Callable[[Tree], jax.Array]) -> Callable[[Tree], jax.Array]:
    return lambda batch: haiku.vmap(loss, split_rng=False)(batch).mean()


def mobilenet(is_small: bool) -> Problem:
    """Classifies images. The small model has no BatchNorm."""
    small = {"strides": (1, 2, 1), "channels": (16, 24, 32), "use_bn": False}

    def loss(batch: Tree) -> jax.Array:
        model = haiku.nets.MobileNetV1(**(small if is_small else {}))
        return cross_entropy(model(batch["images"], is_training=True), batch["labels"])

    side = 16 if is_small else 224
    return transformed(loss, {"images": Input((side, side, 3)), "labels": Input((), 1000)}, rows=64)


def egnn(is_small: bool) -> Problem:
    """Predicts features and positions of the atoms in a fully connected molecule."""
    from egnn_jax.egnn import EGNN

    atoms, width, layers = (5, 16, 3) if is_small else (29, 128, 7)
    senders, receivers = np.nonzero(1 - np.eye(atoms))

    def loss(molecule: Tree) -> jax.Array:
        graph = jraph.GraphsTuple(
            nodes=molecule["features"],
            edges=None,
            senders=senders,
            receivers=receivers,
            globals=None,
            n_node=np.array([atoms]),
            n_edge=np.array([len(senders)]),
        )
        model = EGNN(width, output_size=1, num_layers=layers, normalize=True, tanh=True)
        outputs = model(graph, molecule["positions"])
        return squared_error(jnp.concatenate(outputs, axis=1), molecule["targets"])

    inputs = {
        "features": Input((atoms, 15)),
        "positions": Input((atoms, 3)),
        "targets": Input((atoms, 4)),
    }
    return transformed(_mean_of(loss), inputs, rows=96)


def evoformer(is_small: bool) -> Problem:
    """Regresses both representations of the trunk, whose blocks AlphaFold runs in a scan."""
    from alphafold.model import config, layer_stack, modules, prng

    settings = config.model_config("model_1").model
    settings.global_config.deterministic = True
    of_block = settings.embeddings_and_evoformer.evoformer
    sequences, residues, width, layers = (3, 6, 16, 4) if is_small else (128, 256, 128, 48)
    masks = {
        "msa": np.ones((sequences, residues), np.float32),
        "pair": np.ones((residues, residues), np.float32),
    }

    def loss(protein: Tree) -> jax.Array:
        block = modules.EvoformerIteration(of_block, settings.global_config, is_extra_msa=False)

        def layer(activations: Tree) -> Tree:
            return block(activations, masks, safe_key=prng.SafeKey(jax.random.key(0)))

        outputs = layer_stack.layer_stack(layers)(layer)({name: protein[name] for name in masks})
        return sum(squared_error(outputs[name], protein[f"{name}_target"]) for name in masks)

    msa = Input((sequences, residues, 2 * width))
    pair = Input((residues, residues, width))
    inputs = {"msa": msa, "msa_target": msa, "pair": pair, "pair_target": pair}
    return transformed(_mean_of(loss), inputs, rows=1)
