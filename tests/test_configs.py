"""All configs of the repository can be loaded, and large ones compile for 256 devices."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from research.base.user_code.modules import find
from research.experiment import Experiment

CONFIGS = sorted((Path(__file__).parents[1] / "configs").glob("*.py"))

COMPILE = """
import json, sys
from pathlib import Path
import jax
from research.hosts.system.cpu import create_virtual_devices
create_virtual_devices(int(sys.argv[2]))
from research.experiment import Experiment
from research.runs.planning.inspect import data_for_shapes
from research.runs.preparation.setup import RunSetup
experiment = Experiment.load(Path(sys.argv[1]))
data = data_for_shapes(experiment)
run = RunSetup(experiment, experiment.mesh.build(), data)
with jax.set_mesh(run.mesh):
    compiled = run.training.lower().compile()
state = run.training.engine.abstract_state
parameters = sum(leaf.size for leaf in jax.tree.leaves(state.parameters))
memory = compiled.memory_analysis()
print(json.dumps({"parameters": parameters, "state_bytes": memory.argument_size_in_bytes}))
"""


@pytest.mark.parametrize("path", CONFIGS, ids=lambda path: path.stem)
def test_every_config_loads_and_is_restored_from_json(path):
    experiment = Experiment.load(path)
    assert Experiment.from_json(json.loads(json.dumps(experiment.to_json())), find) == experiment


@pytest.mark.parametrize("path", CONFIGS, ids=lambda path: path.stem)
def test_the_docstring_of_every_config_has_its_command(path):
    docstring = path.read_text().split('"""')[1]
    assert f"research train configs/{path.name}" in docstring


def compile_config(name, devices):
    """Compiles a config for a number of devices. Returns the numbers that COMPILE prints."""
    config = CONFIGS[0].parent / f"{name}.py"
    done = subprocess.run(
        [sys.executable, "-c", COMPILE, str(config), str(devices)],
        capture_output=True,
        text=True,
        check=True,
        cwd=config.parents[1],
    )
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.exhaustive
def test_llama3_8b_compiles_for_256_devices():
    """The model has 8,030,261,248 parameters, as Llama 3 8B. With the optimizer's state, they are
    sharded over 64 × 4 devices."""
    result = compile_config("llama3_8b", 256)
    assert result["parameters"] == 8_030_261_248
    # A parameter and its two moments have 12 bytes. 5 % are for replicated arrays.
    assert result["state_bytes"] < 1.05 * 12 * 8_030_261_248 / 256


@pytest.mark.exhaustive
def test_mixtral_8x7b_compiles_for_256_devices():
    """The model has 46,702,792,704 parameters, as Mixtral 8x7B. With the optimizer's state, experts
    are sharded over 32 × 8 devices, and other parameters over 32."""
    result = compile_config("mixtral_8x7b", 256)
    assert result["parameters"] == 46_702_792_704
    experts = 32 * 8 * 3 * 4096 * 14_336
    others = result["parameters"] - experts
    assert others + experts / 4 == pytest.approx(12.9e9, rel=0.01)  # active parameters of a token
    assert result["state_bytes"] < 1.01 * 12 * (experts / 256 + others / 32)
