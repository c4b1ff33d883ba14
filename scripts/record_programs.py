"""Records compiled programs in tests/cost/programs/, for the tests of their parser.

    python scripts/record_programs.py            compiles for the CPU
    python scripts/record_programs.py --tpu      also for a TPU v5e:2x4 (needs `jax[tpu]`)

Run it once with every supported version of JAX. The programs are small functions with known
communication. The reader of collectives must find the same communication in all versions.
"""

import argparse
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from research.hosts.system.cpu import create_virtual_devices

FOLDER = Path(__file__).parents[1] / "tests/cost/programs"
AXES = {"data": 2, "fsdp": 2, "tensor": 2}


def fsdp(mesh: Mesh) -> tuple[Callable[..., Any], list[Any]]:
    """Three layers in a loop, with weights and rows sharded over `fsdp`.

    Each pass has an all-gather of the weights, and the gradients a reduce-scatter.
    """
    weights = jax.ShapeDtypeStruct(
        (3, 128, 128), jnp.float32, sharding=NamedSharding(mesh, P(None, "fsdp"))
    )
    x = jax.ShapeDtypeStruct((32, 128), jnp.float32, sharding=NamedSharding(mesh, P("fsdp")))

    def loss(weights: jax.Array, x: jax.Array) -> jax.Array:
        def layer(x: jax.Array, w: jax.Array) -> tuple[jax.Array, None]:
            w = jax.lax.with_sharding_constraint(w, P())
            return jax.lax.with_sharding_constraint(jnp.tanh(x @ w), P("fsdp")), None

        return jnp.sum(jax.lax.scan(layer, x, weights)[0] ** 2)

    step = jax.jit(jax.grad(loss), out_shardings=weights.sharding)
    return step, [weights, x]


def exchanges(mesh: Mesh) -> tuple[Callable[..., Any], list[Any]]:
    """A loop with all-to-alls over `tensor`, a permute along `data`, and a sum over two axes."""
    x = jax.ShapeDtypeStruct((8, 32), jnp.float32, sharding=NamedSharding(mesh, P("tensor")))

    def local(x: jax.Array) -> jax.Array:
        def turn(x: jax.Array, _: None) -> tuple[jax.Array, None]:
            x = jax.lax.all_to_all(x, "tensor", 1, 0, tiled=True)
            x = jax.lax.all_to_all(jnp.sin(x), "tensor", 0, 1, tiled=True)
            x = jax.lax.ppermute(x, "data", [(0, 1)])
            return jnp.cos(jax.lax.psum(x, ("data", "fsdp"))), None

        return jax.lax.scan(turn, x, None, length=5)[0]

    mapped = jax.shard_map(local, in_specs=P("tensor"), out_specs=P("tensor"), check_vma=False)
    return jax.jit(mapped), [x]


def sometimes(mesh: Mesh) -> tuple[Callable[..., Any], list[Any]]:
    """A sum over `data` in one branch of a conditional."""
    x = jax.ShapeDtypeStruct((4, 32), jnp.float32, sharding=NamedSharding(mesh, P("data")))
    condition = jax.ShapeDtypeStruct((), jnp.int32, sharding=NamedSharding(mesh, P()))

    def local(x: jax.Array, condition: jax.Array) -> jax.Array:
        return jax.lax.cond(condition > 0, lambda x: jax.lax.psum(x, "data"), lambda x: 2 * x, x)

    mapped = jax.shard_map(local, in_specs=(P("data"), P()), out_specs=P("data"), check_vma=False)
    return jax.jit(mapped), [x, condition]


PROGRAMS = {"fsdp": fsdp, "exchanges": exchanges, "sometimes": sometimes}


def record(devices: list[Any], label: str) -> None:
    """Compiles every program for `devices`, and writes its text."""
    mesh = jax.make_mesh(
        tuple(AXES.values()),
        tuple(AXES),
        axis_types=(jax.sharding.AxisType.Auto,) * len(AXES),
        devices=devices,
    )
    for name, build in PROGRAMS.items():
        with jax.set_mesh(mesh):
            function, arguments = build(mesh)
            text = function.lower(*arguments).compile().as_text()
        path = FOLDER / f"{name}_{label}.txt"
        # The heading lists source files of this machine. Only its first line is kept.
        lines = text.splitlines()
        first = next(i for i, line in enumerate(lines) if line.endswith("{") and "(" in line)
        path.write_text("\n".join([lines[0], "", *lines[first:]]) + "\n")
        print(path.relative_to(FOLDER.parents[2]))


def main() -> None:
    """Records the programs for the CPU, and with --tpu for a TPU."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--tpu", action="store_true", help="also compile for a TPU v5e:2x4")
    options = parser.parse_args()
    create_virtual_devices(8)
    FOLDER.mkdir(parents=True, exist_ok=True)
    record(jax.devices("cpu"), f"jax_{jax.__version__}_cpu")
    if options.tpu:
        from jax.experimental import topologies

        devices = topologies.get_topology_desc("v5e:2x4", platform="tpu").devices
        record(list(devices), f"jax_{jax.__version__}_tpu")


if __name__ == "__main__":
    main()
