"""Decides which kernels a model can use on its devices.

Reigen chooses kernels that the user has not asked for, so each one has to pass a trial first. When
a model is traced, `has_fault` runs the kernel once on a small input, with gradients, and compares
it with its plain form. For absent devices, the trial is only traced.

A trace must not wait for other processes, since some traces happen on process 0 alone. So all
processes call `KernelChoices.agree` before they compile: each traces the model, and then avoids
every kernel that has failed anywhere.
"""

import json
import math
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import cache
from typing import NamedTuple, Protocol

import jax
import numpy as np
from jax.sharding import Mesh

from research.base import Tree
from research.base.scoped import Scoped
from research.errors import RunError
from research.hosts.group.log import warn_of_cost
from research.hosts.group.processes import count, gather_from_processes, index
from research.hosts.system.device_memory import fullest_device, smallest_limit
from research.parallel.kernels.custom_kernels import TOLERANCE
from research.parallel.spmd.compilation import compiler_options
from research.parallel.spmd.mesh import platform

WORKSPACE_SHARE = 0.25
"""Share of a GPU's usable memory that the workspace of one kernel may take. The rest is left to the
weights and activations, whose size a trace can only estimate."""

SWITCHES = (
    "--model.attention xla or --model.expert-kernel xla for our transformer, "
    "--compute.fused-attention False or --compute.local-experts False for your own model, or "
    "kernels=False in research.shard"
)
FAILED = "has failed its trial on these devices"
"""The reason against a kernel that `has_fault`. It continues the kernel's name."""


class Trial(Protocol):
    """A kernel in one of its forms, with a small input. Equal trials run once in a process."""

    def __hash__(self) -> int: ...

    @property
    def name(self) -> str:
        """The kernel and its form, in words. A run stores its faults by this name."""

    def trace(self) -> None:
        """Traces the kernel and its gradient. Raises the error with which JAX refuses them."""

    def difference(self) -> float:
        """Returns the `difference` from the plain form, on devices of this process."""


@dataclass
class KernelChoices:
    """The decisions about the kernels of one model."""

    faults: dict[str, str] = field(default_factory=dict)
    """The fault of each failed trial, by the trial's name."""
    passed: set[str] = field(default_factory=set)
    """The names of the other trials."""
    max_workspace: float | None = None
    """Bytes that a kernel's workspace may take (None: `WORKSPACE_SHARE` of the current GPUs)."""
    is_agreed: bool = False
    """Whether other processes rely on these decisions."""

    def limit_workspace(self, mesh: Mesh, arguments: Tree = ()) -> None:
        """Sets `max_workspace` by the memory that is free beside the step's `arguments`, unless it
        is set. All later traces use this figure, whatever the devices hold by then."""
        if self.max_workspace is not None:
            return
        self.max_workspace = max_workspace()
        memory = fullest_device(mesh.devices.flat, arguments)
        if memory is not None and WORKSPACE_SHARE * memory.usable < self.max_workspace:
            self.max_workspace = WORKSPACE_SHARE * memory.usable
            jax.clear_caches()  # earlier traces have used the other limit

    def agree(self, trace: Callable[[], object], mesh: Mesh) -> None:
        """Runs the trials of the model that `trace` traces, and adopts the faults of all processes.

        All processes of `mesh` must call it. A process with other devices of its own stays alone.
        """
        self.limit_workspace(mesh)
        trace()
        if count() == 1 or len({device.process_index for device in mesh.devices.flat}) < count():
            return
        texts = gather_from_processes("kernels", json.dumps([self.faults, self.max_workspace]))
        faults, limits = zip(*map(json.loads, texts), strict=True)
        self.adopt({name: fault for of_one in faults for name, fault in of_one.items()})
        if min(limits) != self.max_workspace:
            self.max_workspace = min(limits)
            jax.clear_caches()  # earlier traces have used the other limit
        self.is_agreed = True

    def adopt(self, faults: dict[str, str]) -> None:
        """Avoids the kernels with these `faults` from now on, and warns of each."""
        if faults.keys() - self.faults.keys():
            jax.clear_caches()  # earlier traces may have these kernels
        self.faults |= faults
        for name, fault in faults.items():
            _warn(name, fault)


class Target(NamedTuple):
    """The facts that a kernel needs about the program that is being traced, besides the mesh."""

    choices: KernelChoices | None = None
    """The decisions of the program's model (None: each kernel decides anew)."""
    is_deterministic: bool = False
    """Whether the program will be compiled to give the same bits in every run."""
    absent_memory: float | None = None
    """Usable bytes of each GPU, if the GPUs are absent."""


TARGET = Scoped(Target())


def has_fault(trial: Trial) -> bool:
    """Returns whether the model has to avoid a kernel. Warns once if so.

    Raises RunError if a trial fails after the processes have agreed on their kernels.
    """
    choices = TARGET.now.choices or KernelChoices()
    if trial.name in choices.faults:
        return True
    if trial.name in choices.passed:
        return False
    fault = _fault_on_device(trial) if has_devices() else _error_of(trial.trace)
    if fault is None:
        choices.passed.add(trial.name)
        return False
    if choices.is_agreed:
        raise RunError(
            f"{trial.name} {fault}, but the other processes may use it already: use {SWITCHES}"
        )
    choices.faults[trial.name] = fault
    _warn(trial.name, fault)
    return True


def max_workspace() -> float:
    """Returns the bytes that a kernel's workspace may take. Unknown memory sets no limit."""
    choices = TARGET.now.choices
    if choices is not None and choices.max_workspace is not None:
        return choices.max_workspace
    memory = TARGET.now.absent_memory
    if memory is None and has_devices():
        memory = smallest_limit(jax.local_devices())
    return math.inf if memory is None else WORKSPACE_SHARE * memory


def has_devices() -> bool:
    """Returns whether this process has devices of the kind for which it traces."""
    traced = jax.sharding.get_abstract_mesh().abstract_device
    local = jax.local_devices()[0]
    is_same_kind = traced is None or traced.device_kind == local.device_kind
    return platform() == local.platform and is_same_kind


def run_alone(
    function: Callable[..., tuple[jax.Array, ...]], *arrays: np.ndarray, deterministic: bool = False
) -> tuple[jax.Array, ...]:
    """Returns `function(*arrays)` from a program that other processes need not compile."""
    options = compiler_options()  # a fault may need a step's scheduler
    if options is not None:  # XLA must not wait for the autotuning of the others
        options |= {"xla_gpu_shard_autotuning": False, "xla_gpu_deterministic_ops": deterministic}
    return jax.jit(function, compiler_options=options)(*arrays)


@cache
def _fault_on_device(trial: Trial) -> str | None:
    def compare() -> str | None:
        error = trial.difference()
        return None if error <= TOLERANCE else f"differs from its plain form by {error:.2g}"

    fault = _error_of(compare)
    if fault and count() > 1:
        return f"{fault} in process {index()}"
    return fault


def _error_of(action: Callable[[], str | None]) -> str | None:
    """Returns the text that `action` returns, or one about its error."""
    with ThreadPoolExecutor(1) as pool:  # a new thread is outside of the caller's trace and mesh
        try:
            return pool.submit(action).result()
        except Exception as failure:  # of the driver, a library, the assembler or JAX
            return f"is refused ({' '.join(str(failure).split())[:200]})"


def _warn(name: str, fault: str) -> None:
    warn_of_cost(
        f"{name} {fault}, so a slower form replaces it: `research doctor` tests the devices"
    )
