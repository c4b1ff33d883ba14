"""Chooses the kernels of a run on accelerators. Only this file reads and writes `kernels.json`.

A resumed run avoids the kernels that it has avoided before, so that its steps round as they did.
On another kind of device it decides anew.
"""

import math

import jax

from research.errors import UserError
from research.hosts.group.log import errors_as_warnings
from research.hosts.group.processes import on_process_0
from research.losses.objective import ROWS
from research.parallel.kernels.choices import KernelChoices
from research.parallel.spmd.mesh import platform
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import read_json
from research.runs.preparation.setup import RunSetup

FIX = "restore it from a copy, or remove it"


def choose_kernels(setup: RunSetup, resumed: RunFolder | None = None) -> None:
    """Tries the model's kernels, and lets all processes avoid the same ones. All must call it."""
    single = setup.training.engine.single
    rows = max((single.plan.batch_size or ROWS * single.mesh.size) // single.plan.microbatches, 1)

    def trace() -> None:
        with errors_as_warnings("the kernels are not tried before the first step"):
            single.trace_rewrites(rows)

    with jax.set_mesh(single.mesh):
        if platform() == "cpu":
            return
        if resumed is not None:
            faults, setup.kernels.max_workspace = on_process_0(lambda: _stored(resumed, setup))
            setup.kernels.adopt(faults)
        setup.kernels.agree(trace, setup.mesh)


def record_kernels(choices: KernelChoices, folder: RunFolder) -> None:
    """Writes the decisions of `choose_kernels`. A run on CPUs has none."""
    if (limit := choices.max_workspace) is not None:
        content = {"faults": choices.faults, "max_workspace": None if limit == math.inf else limit}
        folder.write("kernels", content)


def _stored(folder: RunFolder, setup: RunSetup) -> tuple[dict[str, str], float | None]:
    """Returns the faults and the `max_workspace` with which a run continues."""
    device = folder.read("environment", missing_ok=True).get("device")
    if device != setup.mesh.devices.flat[0].device_kind:
        return {}, None
    path = folder.path / "kernels.json"
    if not (stored := read_json(path, fix=FIX)):
        return {}, math.inf  # the workspace of an earlier version has had no limit
    faults, limit = stored["faults"], stored["max_workspace"]
    if not (isinstance(faults, dict) and isinstance(limit, int | float | None)):
        raise UserError(f"{path} is damaged: {FIX}")
    return dict(faults), math.inf if limit is None else limit
