"""Stores the states of the clients in the memory of the host, if there are too many for the
devices.

A round copies the states of its clients to the devices, and the new states back to the host. So the
devices need memory for the clients of one round only. The next round waits until the new states are
back on the host. Its examples are read ahead as usual.

On the host, the states are NumPy arrays [clients, ...]. Checkpoints contain them like other arrays.
`step` changes them in place, just as it reuses the memory of donated arrays on devices. If all
states start at zero, a client's state takes no memory before its first round. A single process
stores all of them.
"""

import math
import mmap
from collections.abc import Callable
from functools import cached_property
from typing import Any

import jax
import numpy as np
from jax.stages import Wrapped

from research.algorithms.federated.engine.round import FederatedState
from research.algorithms.federated.engine.run_round import RoundOfRun
from research.algorithms.programs import INIT, STEP
from research.base import Tree
from research.hosts.group import processes
from research.hosts.system.device_memory import fullest_device
from research.methods.state import Batch, StepMetrics

MAX_SHARE_OF_MEMORY = 1 / 4
"""Share of a device's free memory that `auto` uses at most for the states of the clients."""


class HostStorageRound(RoundOfRun):
    """Keeps the client states of the current round on the devices, and all others on the host."""

    keeps_state_on_host = True

    @cached_property
    def abstract_state(self) -> FederatedState:
        return self._with_all_clients(self.state_on_devices, _without_memory)

    def called_by_host(self, name: str, program: Wrapped) -> Any:
        of_round = self.state_on_devices.clients
        if name == INIT:
            return HostWrapped(program, self._initialize)
        if name == STEP:
            return HostWrapped(program, self._step_and_store, of_round)
        if name == self.personal_totals.__name__:
            return HostWrapped(program, self._call_with_clients, of_round)
        return HostWrapped(program, self._call_without_clients)

    # On the devices -------------------------------------------------------------------------------

    @property
    def num_client_states(self) -> int:
        return self.population.cohort

    def load(self, state: FederatedState, info: Batch) -> Tree:
        return state.clients

    def store(
        self, state: FederatedState, info: Batch, client_states: Tree, parameters: Tree
    ) -> Tree:
        return client_states

    # On the host ----------------------------------------------------------------------------------

    def _with_all_clients(
        self, state: FederatedState, allocate: Callable[..., np.ndarray]
    ) -> FederatedState:
        """Returns `state` with the states of all clients in arrays `allocate(shape, dtype)`."""
        count = self.population.clients
        clients = jax.tree.map(
            lambda rows: allocate((count, *rows.shape[1:]), rows.dtype), state.clients
        )
        return state._replace(clients=clients)

    def _initialize(self, init: Callable[..., FederatedState], *weights: Tree) -> FederatedState:
        """Returns the initial state, in which the states of all clients are equal."""
        on_devices = init(*weights)
        state = self._with_all_clients(on_devices, zeros)
        for table, rows in zip(
            jax.tree.leaves(state.clients), jax.tree.leaves(on_devices.clients), strict=True
        ):
            if (first := np.asarray(rows[0])).any():
                table[:] = first
        return state

    def _step_and_store(
        self, step: Callable[..., Any], state: FederatedState, batch: Batch
    ) -> tuple[FederatedState, StepMetrics]:
        """Calls `step`, and stores the new states of the round's clients on the host."""
        after, metrics = self._call_with_clients(step, state, batch)
        members = np.asarray(batch["client"])
        for table, rows in zip(
            jax.tree.leaves(state.clients), jax.tree.leaves(after.clients), strict=True
        ):
            table[members] = rows
        return after._replace(clients=state.clients), metrics

    def _call_with_clients(
        self, function: Callable[..., Any], state: FederatedState, batch: Batch
    ) -> Any:
        """Calls `function` with the states of the round's clients on the devices."""
        return function(self.on_devices(state, batch), batch)

    def on_devices(self, state: FederatedState, batch: Batch) -> FederatedState:
        members = np.asarray(batch["client"])
        rows = jax.tree.map(lambda table: table[members], state.clients)
        return state._replace(clients=jax.device_put(rows, self.shardings.clients))

    def _call_without_clients(
        self, function: Callable[..., Any], state: FederatedState, batch: Batch
    ) -> Any:
        return function(state._replace(clients=()), batch)


def zeros(shape: tuple[int, ...], dtype: Any) -> np.ndarray:
    """Returns zeros in small pages of memory, which the system allocates at their first use.
    NumPy's own arrays may have pages of 2 MB, and a single client's state would allocate a whole
    page."""
    size = math.prod(shape) * np.dtype(dtype).itemsize
    memory = mmap.mmap(-1, size, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if hasattr(mmap, "MADV_NOHUGEPAGE"):  # Linux
        memory.madvise(mmap.MADV_NOHUGEPAGE)
    return np.frombuffer(memory, dtype).reshape(shape)


def fits_on_device(state: FederatedState) -> bool:
    """Returns whether a device's part of the clients in an abstract `state` takes at most
    `MAX_SHARE_OF_MEMORY` of its free memory. If that memory is not known, the result is True."""
    leaves = jax.tree.leaves(state.clients)
    if not leaves:
        return True
    size = sum(
        math.prod(leaf.sharding.shard_shape(leaf.shape)) * leaf.dtype.itemsize for leaf in leaves
    )
    memory = fullest_device(leaves[0].sharding.mesh.devices.flat, state)
    if memory is None:
        return True
    # Several processes cannot use the host, and the arrays of one must not make it alone refuse.
    room = memory.usable if processes.count() == 1 else memory.limit
    return size <= MAX_SHARE_OF_MEMORY * room


def _without_memory(shape: tuple[int, ...], dtype: Any) -> np.ndarray:
    """Returns zeros that share the memory of a single number."""
    return np.broadcast_to(np.zeros((), dtype), shape)


class HostWrapped:
    """A function on devices (jitted, lowered or compiled), and the function on the host that calls
    it."""

    def __init__(self, function: Any, caller: Callable[..., Any], client_states: Tree = ()):
        """A call returns `caller(function, *arguments)`. `client_states` are the abstract client
        states on the devices."""
        self._function, self._caller, self._client_states = function, caller, client_states

    def __call__(self, *arguments: Any) -> Any:
        return self._caller(self._function, *arguments)

    def lower(self, *arguments: Any) -> "HostWrapped":
        """Returns the function lowered for the shapes of `arguments`."""
        if arguments and isinstance(arguments[0], FederatedState):
            arguments = (arguments[0]._replace(clients=self._client_states), *arguments[1:])
        return HostWrapped(self._function.lower(*arguments), self._caller, self._client_states)

    def compile(self, options: Any = None) -> "HostWrapped":
        """Returns the lowered function, compiled."""
        return HostWrapped(self._function.compile(options), self._caller, self._client_states)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._function, name)
