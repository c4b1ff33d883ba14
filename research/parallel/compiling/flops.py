"""FLOPs of the matmuls in a compiled program, on one device.

A matmul of [b, m, k] and [b, k, n] has 2·b·m·k·n FLOPs, times the trip counts of the loops around
it. Elementwise operations are not counted. XLA's own cost analysis counts the body of a loop only
once.
"""

import math
import re

import numpy as np

from research.parallel.compiling.hlo import (
    Array,
    Computation,
    HloProgram,
    Instruction,
    Visit,
    pass_of,
)
from research.parallel.kernels.custom_kernels import stated_work


def matrix_flops(program: HloProgram, trips: float = 1) -> float:
    """Returns the FLOPs of one run of `program` on one device.

    An outermost loop of unknown length counts `trips` times. A conditional counts with its
    costliest branch.
    """

    def work(visit: Visit) -> float:
        return (trips if visit.unknown else 1) * _work(visit)

    return float(sum(map(work, program.visits(work))))


def flops_without_remat(program: HloProgram) -> float:
    """Returns a device's FLOPs without those that remat repeats. They are NaN if they depend on a
    loop of unknown length."""
    total = 0.0
    for visit in program.visits(_work):
        if "rematted_computation" not in visit.instruction.source and (work := _work(visit)):
            total += math.nan if visit.unknown else work
    return total


def _work(visit: Visit) -> int:
    return visit.times * flops_of(visit.instruction, visit.computation)


def flops_by_pass(program: HloProgram) -> dict[str, float]:
    """Returns the FLOPs of an average stage in each pass of a pipeline, such as `forward`."""
    totals: dict[str, float] = {}
    for visit in program.visits(_work):
        if (work := _work(visit)) and (name := pass_of(visit.instruction)):
            totals[name] = totals.get(name, 0) + work
    return totals


def flops_of(instruction: Instruction, computation: Computation) -> int:
    """Returns the FLOPs of an instruction, or 0 if it contains no matmul."""
    if instruction.opcode == "dot":
        listed = re.search(r"lhs_contracting_dims=\{([\d,]*)\}", instruction.attributes)
        return _matmul(instruction, computation, listed[1] if listed else "")
    if instruction.opcode == "convolution" or '_target="__cudnn$conv' in instruction.attributes:
        (first, second, *_), result = computation.operands(instruction), instruction.arrays[0]
        # cuDNN's backward calls have the window and the labels of their forward convolution.
        if "$convBackwardInput" in instruction.attributes:
            first, result = result, first
        elif "$convBackwardFilter" in instruction.attributes:
            second, result = result, second
        return _convolution(instruction, first, second, result)
    if instruction.opcode == "custom-call":
        if work := stated_work(instruction.source):
            return work * _matmuls_of_kernel(instruction)
        of_library = _attention if is_attention(instruction) else _cublas
        return of_library(instruction, computation)
    return 0


def is_attention(instruction: Instruction) -> bool:
    """Returns whether an instruction calls cuDNN's attention."""
    return 'custom_call_target="__cudnn$fmha' in instruction.attributes


def _matmuls_of_kernel(instruction: Instruction) -> int:
    """Returns the number of matmuls in a call, if it is a kernel from Pallas."""
    if not re.search(r'custom_call_target="(tpu_custom_call|mosaic_gpu)', instruction.attributes):
        return 0
    phase = re.search(r"splash_m[hq]a_(fwd|dq|dkv)", instruction.name + instruction.source)
    return {"fwd": 2, "dq": 3, "dkv": 4}[phase[1]] if phase else 1


def _cublas(instruction: Instruction, computation: Computation) -> int:
    """Returns the FLOPs of a call of cuBLAS, or 0 for other calls."""
    listed = re.search(r'"lhs_contracting_dimensions": ?\[([^]]*)\]', instruction.attributes)
    return _matmul(instruction, computation, listed[1]) if listed else 0


def _matmul(instruction: Instruction, computation: Computation, axes: str) -> int:
    """Returns the FLOPs of a matmul. The text `axes` lists the contracted axes on its left."""
    left = computation.operands(instruction)[0]
    contracted = [left.shape[int(axis)] for axis in re.findall(r"\d+", axes)]
    return 2 * instruction.arrays[0].size * math.prod(contracted)


def _attention(instruction: Instruction, computation: Computation) -> int:
    """Returns the FLOPs of a call of cuDNN's attention, also for tokens that a causal mask hides.
    The forward pass has two matmuls, and the backward pass five."""
    target = re.search(r'custom_call_target="__cudnn\$fmha(\w+)"', instruction.attributes)
    sizes = scores_of(instruction)
    if target is None or not sizes:
        return 0
    query, _, value, *_ = computation.operands(instruction)
    of_keys, of_values = (3, 2) if target[1].endswith("Backward") else (1, 1)
    return 2 * math.prod(sizes) * (of_keys * query.shape[-1] + of_values * value.shape[-1])


def scores_of(attention: Instruction) -> list[int]:
    """Returns the shape of the scores in cuDNN's attention, [batch, heads, queries, keys]."""
    scores = re.search(
        r'"intermediate_tensor_shape":.*?"dimensions": ?\[([^]]*)\]', attention.attributes
    )
    return [int(size.strip(' "')) for size in scores[1].split(",")] if scores else []


def _convolution(instruction: Instruction, image: Array, kernel: Array, result: Array) -> int:
    """Returns the FLOPs of a convolution without its padding.

    On TPUs every matmul is a convolution, and a spatial dimension may be a batch or contracted
    one. Then most elements under the kernel are padding, or gaps between the elements of the image.
    """
    labels = re.search(r"dim_labels=(\w+)_(\w+)->(\w+)", instruction.attributes)
    if labels is None:
        return 0
    of_image, of_kernel, of_result = labels[1], labels[2], labels[3]
    features = kernel.shape[of_kernel.index("o")] * kernel.shape[of_kernel.index("i")]
    groups = int(instruction.attribute("batch_group_count") or 1)
    flops = 2 * image.shape[of_image.index("b")] // groups * features
    windows = _windows(instruction.attributes)

    def number(key: str, dimension: int, default: int) -> int:
        return int(windows[key][dimension].split("_")[0]) if key in windows else default

    for dimension in range(len(of_image) - 2):
        flops *= _pairs(
            image.shape[of_image.index(str(dimension))],
            kernel.shape[of_kernel.index(str(dimension))],
            result.shape[of_result.index(str(dimension))],
            stride=number("stride", dimension, 1),
            dilation=number("lhs_dilate", dimension, 1),
            kernel_dilation=number("rhs_dilate", dimension, 1),
            padding=number("pad", dimension, 0),
        )
    return flops


def _windows(attributes: str) -> dict[str, list[str]]:
    """Returns `window={size=3x3 pad=1_1x1_1}` as lists with one value per spatial dimension."""
    found = re.search(r"window=\{([^}]*)\}", attributes)
    entries = (entry.split("=") for entry in found[1].split()) if found else ()
    return {key: values.split("x") for key, values in entries}


def _pairs(
    image: int,
    kernel: int,
    result: int,
    stride: int,
    dilation: int,
    kernel_dilation: int,
    padding: int,
) -> int:
    """Returns the number of products of an image element and a kernel element along one dimension.
    `image`, `kernel` and `result` are the sizes of that dimension."""
    offsets = np.arange(kernel) * kernel_dilation - padding  # of the kernel's elements
    if stride == dilation == 1:
        first, last = np.maximum(offsets, 0), np.minimum(offsets + result, image)
        return int(np.maximum(last - first, 0).sum())
    positions = np.arange(image)[:, None] * dilation - offsets  # in the result, times the stride
    is_in_result = (positions >= 0) & (positions < result * stride)
    return int((is_in_result & (positions % stride == 0)).sum())
