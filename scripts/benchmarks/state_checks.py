"""Measures the time that the checks of a state add to its save.

    python scripts/benchmarks/state_checks.py [--rounds 20] [--quick]

The state has 60 arrays with 300 MB in all, on 4 virtual devices. Saves with and without the checks
alternate, and each lasts until the checkpoint is complete and durable. Goal: at most 5 % more time.

The checks run while the files are written, but the loop waits for them. So each line also has the
time of the checks alone, and its bound: the time in which all cores merely read every replica.
An accelerator reads its own replica, which is not measured. All takes three minutes.
"""

import argparse
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import median, quantiles

import jax
import jax.numpy as jnp
import numpy as np

import research
from research.hosts.system.cpu import cores
from research.run_folder.storage.arrays.state_checks import examine
from research.run_folder.storage.saving.checkpoints import Checkpoints

ARRAYS = 60
DEVICES = 4
State = dict[str, jax.Array]


def new_state(megabytes: float, replicas: int, dtype: jax.typing.DTypeLike) -> State:
    """Returns random arrays, each in shards that have this number of `replicas`."""
    devices = np.reshape(jax.devices("cpu")[:DEVICES], (replicas, -1))
    sharding = jax.NamedSharding(jax.sharding.Mesh(devices, ("data", "fsdp")), jax.P("fsdp"))
    columns = round(megabytes * 1e6 / ARRAYS / jnp.dtype(dtype).itemsize / 1024)
    draw = jax.jit(
        lambda key: jax.random.normal(key, (1024, columns), dtype), out_shardings=sharding
    )
    return jax.block_until_ready({f"array_{n}": draw(jax.random.key(n)) for n in range(ARRAYS)})


def read_all_copies(state: State) -> None:
    """Reads each byte of each replica once."""
    shards = [shard.data for array in state.values() for shard in array.addressable_shards]
    with ThreadPoolExecutor(cores()) as pool:
        list(pool.map(lambda shard: np.ravel(shard).view(np.uint32).max(), shards))


def seconds_of(action: Callable[[], object]) -> float:
    """Returns the time of `action`."""
    began = time.perf_counter()
    action()
    return time.perf_counter() - began


def compare(name: str, state: State, checkpoints: Checkpoints, rounds: int) -> None:
    """Prints the share that the checks add to a save."""

    def save(is_checked: bool) -> None:
        check = partial(examine, state if is_checked else {})
        checkpoints.save((checkpoints.latest() or 0) + 1, state, check=check)
        checkpoints.wait()

    sides = {
        "checked": partial(save, is_checked=True),
        "unchecked": partial(save, is_checked=False),
        "checks": partial(examine, state),
        "reading": partial(read_all_copies, state),
    }
    for _ in range(3):  # from now on, each save also deletes a checkpoint
        save(is_checked=True)
    seconds: dict[str, list[float]] = {side: [] for side in sides}
    for number in range(rounds):
        for side in sides if number % 2 else reversed(sides):
            seconds[side].append(seconds_of(sides[side]))
    percent = {side: 100 * np.divide(seconds[side], seconds["unchecked"]) for side in sides}
    low, middle, high = quantiles(percent["checked"] - 100, n=4)
    print(
        f"{name}: the checks add {middle:.1f} % (quartiles {low:.1f} to {high:.1f}) to a save of "
        f"{median(seconds['unchecked']):.2f} s; alone they take {median(percent['checks']):.1f} %, "
        f"and reading all replicas {median(percent['reading']):.1f} %"
    )


def main() -> None:
    """Measures, and prints a line for each state."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="run a short test")
    parser.add_argument("--rounds", type=int, default=20, help="number of rounds (20)")
    options = parser.parse_args()
    rounds, megabytes = (2, 1) if options.quick else (options.rounds, 300)
    research.create_virtual_devices(DEVICES)
    for replicas, dtype in [(1, "float32"), (2, "float32"), (4, "float32"), (4, "bfloat16")]:
        state = new_state(megabytes, replicas, dtype)
        with (
            tempfile.TemporaryDirectory() as folder,
            closing(Checkpoints(Path(folder, "checkpoints"))) as checkpoints,
        ):
            compare(f"{dtype}, replicas: {replicas}", state, checkpoints, rounds)


if __name__ == "__main__":
    main()
