"""Counts what the time and the memory of a plan depend on, in one trace of a loss."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import jax
from jax.extend.core import Jaxpr, JaxprEqn, jaxprs_in_params

from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.primitives import MATMULS
from research.parallel.jaxprs.rewriting import shape_of
from research.parallel.jaxprs.widening import is_narrow
from research.parallel.weight_rules.derived_rules import TensorSplit, tensor_split


class Matmul(NamedTuple):
    """A matmul or a convolution of the forward pass, for the whole batch."""

    times: int
    flops: int
    is_narrow: bool
    activation_bytes: int
    """The median size of its operands and its result. That is never the size of attention's scores
    or of the logits, which our kernels do not store."""


@dataclass(frozen=True)
class Counts:
    """The sizes of a loss."""

    rows: int
    """Number of examples in the batch."""
    trained: Sequence[jax.ShapeDtypeStruct]
    frozen: Sequence[jax.ShapeDtypeStruct]
    state_factor: float
    """Bytes of the optimizer's state for each byte of the trained weights."""
    matmuls: Sequence[Matmul]
    splits: dict[int, TensorSplit]
    """The effect of `tensor`, for each of its sizes that splits anything."""

    @property
    def flops(self) -> int:
        return sum(matmul.times * matmul.flops for matmul in self.matmuls)

    @property
    def activation_bytes(self) -> int:
        return sum(matmul.times * matmul.activation_bytes for matmul in self.matmuls)

    @property
    def scanned_share(self) -> float:
        """The share of the activations that lie in loops."""
        in_loops = (each for each in self.matmuls if each.times > 1)
        scanned = sum(each.times * each.activation_bytes for each in in_loops)
        return scanned / max(self.activation_bytes, 1)

    @property
    def num_matmuls(self) -> int:
        return sum(matmul.times for matmul in self.matmuls)

    @property
    def is_narrow(self) -> bool:
        """Whether most FLOPs have 16 bits. The weights then travel with 16 bits too."""
        narrow = sum(each.times * each.flops for each in self.matmuls if each.is_narrow)
        return 2 * narrow > self.flops


def matmuls_of(program: Jaxpr, rounds: bool, times: int = 1) -> Iterator[Matmul]:
    """Yields the matmuls of a `program`. With `rounds`, a rewrite will give them 16 bits."""
    for equation in program.eqns:
        if equation.primitive.name in MATMULS:
            yield _matmul(equation, rounds, times)
        for body in jaxprs_in_params(equation.params):
            yield from matmuls_of(body, rounds, times * equation.params.get("length", 1))


def _matmul(equation: JaxprEqn, rounds: bool, times: int) -> Matmul:
    arrays = [*map(shape_of, [*equation.invars[:2], *equation.outvars])]
    _, median, _ = sorted(arrays, key=lambda array: array.size)
    itemsize = 2 if rounds else median.dtype.itemsize
    return Matmul(
        times=times,
        flops=2 * work_of(equation),
        is_narrow=rounds or is_narrow(arrays[0].dtype),
        activation_bytes=median.size * itemsize,
    )


def splits_of(program: Jaxpr, num_weights: int, sizes: Sequence[int]) -> dict[int, TensorSplit]:
    """Returns the splits over `tensor` with these `sizes`. The weights are the first inputs."""
    splits = {size: tensor_split(program, num_weights, size) for size in sizes}
    return {size: split for size, split in splits.items() if split.multiplications}
