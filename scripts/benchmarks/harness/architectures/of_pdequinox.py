"""Emulators of PDEs in Equinox. Each predicts the next state of three fields on a square."""

from collections.abc import Callable
from functools import partial

import equinox
import jax
from pdequinox import arch, blocks

from harness.architectures.problem import Input, Problem, squared_error
from research import Tree

FIELDS = 3


def unet(is_small: bool) -> Problem:
    """Has the levels of Ronneberger's U-Net, with group norms."""
    kind = partial(arch.ClassicUNet, num_levels=2 if is_small else 4)
    return _emulator(kind, blocks.ClassicDoubleConvBlock, is_small)


def fno(is_small: bool) -> Problem:
    """Multiplies the lowest Fourier modes by complex weights."""
    kind = partial(arch.ClassicFNO, num_modes=3 if is_small else 32)
    return _emulator(kind, blocks.ClassicSpectralBlock, is_small)


def dilated_resnet(is_small: bool) -> Problem:
    """Has convolutions of equal shapes and different dilations in each block."""
    sizes = {"num_blocks": 2, "dilation_rates": (1, 2)} if is_small else {"num_blocks": 4}
    return _emulator(partial(arch.DilatedResNet, **sizes), blocks.DilatedResBlock, is_small)


def _emulator(kind: Callable[..., equinox.Module], block: type, is_small: bool) -> Problem:
    side, width = (8, 4) if is_small else (256, 64)
    model = equinox.filter_eval_shape(
        kind, 2, FIELDS, FIELDS, hidden_channels=width, key=jax.random.key(0)
    )
    shapes, structure = equinox.partition(model, lambda x: isinstance(x, jax.ShapeDtypeStruct))

    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        model = equinox.combine(parameters, structure)
        return squared_error(jax.vmap(model)(batch["state"]), batch["next"])

    state = Input((FIELDS, side, side))
    inputs = {"state": state, "next": state}
    return Problem(loss, shapes, inputs, rows=8, blocks=(block,))
