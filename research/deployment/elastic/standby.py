"""A standby worker: imports everything in advance, and waits until a supervisor assigns it to a
generation."""

import contextlib
import hashlib
import json
import math
import os
import re
import subprocess
import sys
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path

import jax

from research.base import outages
from research.base.formats import Json
from research.errors import RunError
from research.experiment import Experiment
from research.hosts.launcher import supervision
from research.hosts.launcher.launch import last_error
from research.hosts.system.jax_internals import has_backend
from research.runs.preparation.chosen_plan import before_choice, chooses_plan

KNOWN = "RESEARCH_REQUIREMENTS"
"""Variable with the requirements that an earlier worker of the same slot has found."""

LIST_DEVICES = "import jax, json; print(json.dumps([d.device_kind for d in jax.local_devices()]))"

PROBE_SECONDS = 600.0
"""Time for `LIST_DEVICES`. The first generation waits for every host, so a hang must end."""


def wait_for_assignment(requirements: Callable[[], Json], sees_run: bool = False) -> list[str]:
    """Reports the requirements of the run to the supervisor, and waits. Returns the command to run.

    `sees_run` says whether this host finds the run that the command continues.
    """
    original_environment = dict(os.environ)
    orders = supervision.take_pipes()
    if orders is None:
        raise RuntimeError("stand-by needs a supervisor: use `research launch --elastic`")
    os.environ.setdefault(outages.VARIABLE, str(outages.JOB_SECONDS))
    import research.runs.train  # noqa: F401 - imported now, because it takes seconds

    known = os.environ.pop(KNOWN, None) or json.dumps(requirements())
    if has_backend() and KNOWN not in original_environment:
        # The config has made an array, and a backend that runs cannot connect to other processes.
        os.execve(sys.executable, sys.orig_argv, original_environment | {KNOWN: known})
    supervision.send_report(declared=json.loads(known) | {"sees_run": sees_run})
    lines = os.fdopen(orders, encoding="utf-8")
    line = lines.readline()
    if not line:  # the supervisor has died
        os._exit(1)
    assignment = json.loads(line)
    os.environ.update(assignment["environment"])
    supervision.handle_orders(lines)
    return assignment["arguments"]


def script_requirements(script: Path) -> Json:
    """Returns the requirements of a user's script. It builds its mesh itself, so it has no axes."""
    digest = hashlib.sha256(script.read_bytes()).hexdigest()[:16]
    return requirements_of(Experiment(), None) | {"mesh": {}, "digest": digest}


def requirements_of(experiment: Experiment, devices: int | None) -> Json:
    """Returns what the controller needs to know about the run, such as the settings that limit its
    mesh (see `layout`) and a digest of all settings. The command may set the `devices`."""
    has_open_mesh = chooses_plan(experiment)
    experiment = before_choice(experiment)  # each generation chooses for its own devices
    content = json.dumps(experiment.to_json(), sort_keys=True)
    content = re.sub(r"object-[0-9a-f]{32}", "object", content)  # a random name of data in memory
    kinds = ["cpu"] * devices if devices else _device_kinds()
    return {
        "mesh": {} if has_open_mesh else asdict(experiment.mesh),
        "replicas": experiment.algorithm.num_models(),
        "batch": math.gcd(*experiment.batch_sizes.parts.values())
        if experiment.algorithm.splits_batch
        else None,
        "microbatches": experiment.optimizer.microbatches,
        "devices": len(kinds),
        "device_kind": " and ".join(sorted(set(kinds))),
        "snapshot_every": experiment.run.snapshot_every,
        "digest": hashlib.sha256(content.encode()).hexdigest()[:16],
    }


def _device_kinds() -> list[str]:
    """Returns the kind of each device that this process will have.

    Another process looks for them, because this one has to connect to its generation first.
    """
    if has_backend():
        return [device.device_kind for device in jax.local_devices()]
    variables = {"XLA_PYTHON_CLIENT_PREALLOCATE": "false"}
    for option in ("jax_platforms", "jax_num_cpu_devices"):  # a config or a run may have set them
        if jax.config.values[option]:
            variables[option.upper()] = str(jax.config.values[option])
    command, pipe = [sys.executable, "-P", "-c", LIST_DEVICES], subprocess.PIPE
    probe = subprocess.Popen(
        command, env=os.environ | variables, stdout=pipe, stderr=pipe, text=True
    )
    try:
        output, errors = probe.communicate(timeout=PROBE_SECONDS)
    except subprocess.TimeoutExpired:
        probe.kill()
        # A process that hangs in a driver may not end at all.
        with contextlib.suppress(subprocess.TimeoutExpired):
            probe.communicate(timeout=1)
        raise RunError(
            f"JAX has not listed its devices after {PROBE_SECONDS:g} s: check the driver with "
            "`research doctor`, or leave this host out"
        ) from None
    if probe.returncode < 0:  # it was killed, and the next worker may have more luck
        raise subprocess.CalledProcessError(probe.returncode, command)
    if probe.returncode:
        raise RunError(
            f"JAX finds no devices with JAX_PLATFORMS={variables.get('JAX_PLATFORMS', '')} "
            f"({last_error(errors.splitlines())}): check the driver and JAX's plugin for it"
        )
    return json.loads(output.splitlines()[-1])
