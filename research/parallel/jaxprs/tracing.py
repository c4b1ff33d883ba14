"""Traces a function to the primitives that the passes know, whichever flags of JAX are set.

JAX has new implementations of remat, of custom derivatives and of `scan` behind flags. They compute
the same values, but with other primitives:

    y = jax.checkpoint(f)(x)    by default         y = remat2[jaxpr=f] x
                                with jax_remat3    y = call_hi_primitive[_prim=<an object>] x

Such an object hides its body. The new remat also asks a policy about few operations, so it could
not save the result of a fused kernel. So the flags are off while we trace a program or a step.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import jax

from research.base import Tree
from research.hosts.system import jax_internals

NEW_PRIMITIVES = "jax_remat3", "jax_custom_vjp3", "jax_custom_jvp3", "jax_scan3"
"""The flags of JAX that change the primitives of a program. Some versions lack some of them."""


@contextmanager
def known_primitives() -> Iterator[None]:
    """Returns a context in which JAX traces to the primitives of `primitives.py`."""
    with jax_internals.without_flags(NEW_PRIMITIVES):
        yield


def make_jaxpr(function: Callable[..., Tree], **options: Tree) -> Callable[..., Tree]:
    """Returns `jax.make_jaxpr(function, **options)`, which traces to `known_primitives`."""
    return known_primitives()(jax.make_jaxpr(function, **options))


def abstract_value(array: Tree) -> jax.ShapeDtypeStruct:
    """Returns the shape and the dtype of a traced `array`, which may be weak, without its mesh."""
    aval = jax.typeof(array)
    return jax.ShapeDtypeStruct(aval.shape, aval.dtype, weak_type=aval.weak_type)
