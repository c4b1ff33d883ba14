"""Ring attention (Liu et al. 2023): memory against the length of the sequence.

    research reproduce ring_attention_2023

Compiles the attention of LLaMA 7B alone for the paper's table 1, and whole steps for its table 3.
"""

from functools import cache, partial

import jax
import jax.numpy as jnp
from matplotlib.axes import Axes

from research import MeshConfig, TransformerConfig
from research.cost.topology import compiling_for
from research.parallel.kernels.sharded_attention import ring_attention
from research.parallel.weight_rules.sharding_rules import ShardingConfig
from research.runs.plots.picture import TEXT_COLOR
from research.tools.reproduction.compiled import (
    GB,
    GPU,
    MB,
    CompiledProgram,
    compile_step,
    two_panels,
)
from research.tools.reproduction.reproduce import Measurement, Results, computed

LLAMA = TransformerConfig(
    layers=32,
    width=4096,
    heads=32,
    hidden=11_008,
    vocabulary_size=32_000,
    positions="rotary",
    normalization="rms",
    activation="swiglu",
    tied_head=False,
    remat="full",
    context_parallelism="ring",
)
K = 1024
TOKENS = 32 * K  # c: of one GPU
BLOCK = 2 * TOKENS * LLAMA.width  # bytes in bfloat16
RINGS = (4, 8, 32)  # GPUs
STEPS = ((256, 8), (1024, 32), (4096, 32))  # K tokens, GPUs


def steps(results: Results) -> dict[str, CompiledProgram]:
    """Returns training steps on one sequence. The GPUs of the ring also shard the parameters."""
    sharding = ShardingConfig(axes=("embed=context",))
    return {
        f"{length:,} K on {gpus} GPUs": compile_step(
            LLAMA, MeshConfig(data=1, context=gpus), length * K, batch=1, sharding=sharding
        )
        for length, gpus in (STEPS[:1] if results.quick else STEPS)
    }


@cache
def attention(gpus: int) -> CompiledProgram:
    """Returns the forward pass of one layer's attention, with `TOKENS` on each GPU."""
    shape = (1, gpus * TOKENS, LLAMA.heads, LLAMA.size_of_head)
    with compiling_for(f"{GPU}:{gpus}") as devices:
        mesh = MeshConfig(data=1, context=gpus).build(devices)
        split = jax.NamedSharding(mesh, jax.P(None, "context"))
        array = jax.ShapeDtypeStruct(shape, jnp.bfloat16, sharding=split)
        attend = jax.jit(partial(ring_attention, parts=gpus), out_shardings=split)
        with jax.set_mesh(mesh):
            return CompiledProgram.of(attend.lower(array, array, array))


def measure(results: Results) -> list[Measurement]:
    """Returns the bytes and the memory of attention, and the memory of whole steps."""
    rows = [Measurement("sent per step of the ring", attention(8).sent / (8 - 1) / MB, "MB")]
    for gpus in RINGS:
        name = f"attention, {gpus * TOKENS // K:,} K on {gpus} GPUs"
        rows.append(Measurement(name, attention(gpus).memory / BLOCK, "blocks"))
    for name, step in steps(results).items():
        rows.append(Measurement(f"training, {name}", step.memory / GB, "GB", holds="at most"))
    return rows


def draw(axes: Axes, results: Results) -> None:
    """Draws the memory of attention and of whole steps over the length of the sequence."""
    left, right = two_panels(axes)
    lengths = [f"{gpus * TOKENS // K:,} K\n{gpus} GPUs" for gpus in RINGS]
    left.bar_label(left.bar(lengths, [attention(n).memory / BLOCK for n in RINGS]), fmt="%.1f")
    left.axhline(6, color=TEXT_COLOR, linestyle="--", label="the paper's 6 blocks")
    left.set(title="attention, forward", ylabel="blocks on a GPU")
    sizes = {name.replace(" on ", "\n"): step.memory / GB for name, step in steps(results).items()}
    right.bar_label(right.bar([*sizes], [*sizes.values()]), fmt="%.0f")
    right.axhline(80, color=TEXT_COLOR, linestyle="--", label="the paper's A100")
    right.set(title="training of LLaMA 7B", ylabel="GB on a GPU")
    for panel in (left, right):
        panel.set(xlabel="tokens of the sequence", ymargin=0.25)
        panel.legend(loc="upper left")


reproduction = computed(measure, draw, needs_gpu_compiler=True)
