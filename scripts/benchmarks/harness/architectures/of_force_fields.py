"""Force fields. Their loss has a gradient inside: the forces are that of the energy."""

from collections.abc import Callable

import equinox
import jax
import numpy as np
from flax import nnx

from harness.architectures.problem import Input, Problem, squared_error
from research import Tree

Energy = Callable[[jax.Array, Tree, Tree], jax.Array]
"""`energy(positions, parameters, structure)` of one structure."""


def nequix(is_small: bool) -> Problem:
    """Passes equivariant messages from a fixed number of neighbors."""
    precision = jax.config.jax_default_matmul_precision
    from nequix.model import Nequix

    jax.config.update("jax_default_matmul_precision", precision)  # the import sets it for all
    atoms, neighbors, species = (5, 3, 4) if is_small else (64, 48, 89)
    model = equinox.filter_eval_shape(
        Nequix,
        jax.random.key(0),
        species,
        lmax=1 if is_small else 3,
        hidden_irreps="8x0e + 4x1o" if is_small else "128x0e + 64x1o + 32x2e + 32x3o",
        n_layers=2 if is_small else 4,
        radial_mlp_layers=1 if is_small else 2,
        avg_n_neighbors=float(neighbors),
        index_weights=False,
    )
    shapes, static = equinox.partition(model, lambda x: isinstance(x, jax.ShapeDtypeStruct))
    receivers = np.arange(atoms).repeat(neighbors)

    def energy(positions: jax.Array, parameters: Tree, structure: Tree) -> jax.Array:
        senders = (receivers + 1 + structure["neighbors"]) % atoms  # never the atom itself
        displacements = positions[senders] - positions[receivers]
        model = equinox.combine(parameters, static)
        of_atoms = model.node_energies(
            displacements, structure["species"], senders, jax.numpy.asarray(receivers)
        )
        return of_atoms.sum()

    inputs = {"species": Input((atoms,), species), "neighbors": Input(receivers.shape, atoms - 1)}
    return _with_forces(energy, shapes, inputs, atoms)


def jax_md(is_small: bool) -> Problem:
    """Passes messages between all pairs of atoms within a radius."""
    from jax_md import space
    from jax_md.energy import EnergyGraphNet

    displacement, _ = space.free()
    sizes = {"mlp_sizes": (8,), "n_recurrences": 1} if is_small else {}
    model = nnx.eval_shape(
        lambda: EnergyGraphNet(displacement, 3.0, key=jax.random.key(0), **sizes)
    )
    definition, shapes = nnx.split(model)

    def energy(positions: jax.Array, parameters: Tree, _: Tree) -> jax.Array:
        return nnx.merge(definition, parameters)(positions)

    return _with_forces(energy, shapes, {}, atoms=5 if is_small else 64)


def _with_forces(energy: Energy, shapes: Tree, inputs: dict[str, Input], atoms: int) -> Problem:
    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        predict = jax.vmap(jax.value_and_grad(energy), (0, None, 0))
        energies, slopes = predict(batch["positions"], parameters, batch)
        return squared_error(energies, batch["energy"]) + squared_error(-slopes, batch["forces"])

    vectors = Input((atoms, 3))
    inputs = inputs | {"positions": vectors, "forces": vectors, "energy": Input(())}
    return Problem(loss, shapes, inputs, rows=16)
