"""`plan` loses to no setting of one option, for models that others wrote.

Each model is planned in a process of its own, since its collection replaces some of our packages.
`python -m tests.runs.test_plan_of_public_models tunix/llama3` prints the times of one model.
"""

import json
import os
import subprocess
import sys
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path

import jax
import jax.numpy as jnp
import pytest
from flax import nnx

import research

ROOT = Path(__file__).parents[2]
MODELS = [
    *("transformers/gpt2", "transformers/llama", "transformers/bloom", "transformers/opt"),
    *("transformers/bert", "transformers/distilbert", "transformers/vit"),
    *("tunix/llama3", "tunix/gemma2", "equimo/vit"),
]
SIZES = {"rows": 32, "width": 512, "heads": 8, "vocabulary": 8192, "patches": 16}
SIZES |= {"decoder_tokens": 256, "encoder_tokens": 256}
TIE = 1.05  # formulas pick the few plans that are compiled
IN_BFLOAT16 = {"compute.dtype": "bfloat16"}
ONE_OPTION = [
    {"mesh.fsdp": 8},
    {"mesh.tensor": 2},
    {"optimizer.microbatches": 2},
    {"compute.scan": True},
    {"compute.remat": "dots_without_batch"},
    {"compute.remat": "full"},
]


class Weights(nnx.Module):
    """Arrays as the parameters of nested modules, in which `plan` finds the repeated blocks."""

    def __init__(self, arrays_by_path):
        # The model's own layers all state float32, which `--compute.dtype` then replaces.
        self.dtype = jnp.float32
        for name in dict.fromkeys(path[0] for path in arrays_by_path):
            below = {path[1:]: x for path, x in arrays_by_path.items() if path[0] == name}
            setattr(self, name, nnx.Param(below[()]) if () in below else Weights(below))

    def at(self, path):
        child = getattr(self, path[0])
        return child.at(path[1:]) if path[1:] else child[...]


def experiment_of(problem):
    """Returns an experiment with the parameters, the loss and the batch of a `problem`."""
    leaves, structure = jax.tree.flatten_with_path(jax.eval_shape(problem.init))
    shapes = {
        tuple(jax.tree_util.keystr((key,), simple=True) for key in path): shape
        for path, shape in leaves
    }

    @dataclass(frozen=True)
    class Config:
        def build(self, specification, rngs):
            return Weights({path: jnp.zeros_like(x) for path, x in shapes.items()})

    def objective(model, batch, context):
        parameters = structure.unflatten(model.at(path) for path in shapes)
        inputs = {name.removeprefix("the_"): x for name, x in batch["inputs"].items()}
        rows = len(jax.tree.leaves(inputs)[0])
        return rows * problem.loss(parameters, inputs), rows, {}

    arrays = {f"the_{name}": x for name, x in problem.batch.items()}  # `labels` would be targets
    data = research.ArraysConfig(train=arrays, validation=arrays, batch=SIZES["rows"])
    return research.Experiment(Config(), data, objective=objective, independent_examples=True)


def on_8_gpus(experiment):
    return experiment.replace(mesh=experiment.mesh.sizes(8))


def estimates(model):
    """Returns the seconds of the plans, the first choice first, and those of their rivals."""
    sys.path.append(str(ROOT / "scripts" / "benchmarks"))
    from harness.public.models import DEVELOPMENT
    from harness.public.problem import REALISTIC, problem_of

    assert model in DEVELOPMENT, "the other models are held out"
    experiment = experiment_of(problem_of(model, replace(REALISTIC, **SIZES)))
    ranking = research.plan(experiment, "h100", 8)
    known = [(on_8_gpus(plan.experiment), plan.time.total) for plan in ranking]
    rivals = {}
    for settings in {}, IN_BFLOAT16, *(IN_BFLOAT16 | option for option in ONE_OPTION):
        rival = on_8_gpus(experiment.replace(settings))
        seconds = next((seconds for planned, seconds in known if planned == rival), None)
        rivals[str(settings)] = seconds or research.inspect(rival, topology="h100:8").time.total
    return {"plans": {plan.options: plan.time.total for plan in ranking}, "rivals": rivals}


@pytest.mark.skipif(not find_spec("jax_plugins"), reason="needs the GPU compiler")
@pytest.mark.exhaustive  # CI checks the choice for one loss, in test_plan_by_compiling.py
@pytest.mark.timeout(1800)  # a model takes 3 to 8 minutes on one core
@pytest.mark.parametrize("model", MODELS)
def test_the_first_choice_for_a_public_model_loses_to_no_setting_of_one_option(model):
    command = [sys.executable, "-m", "tests.runs.test_plan_of_public_models", model]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-3000:]
    print(done.stdout)
    result = json.loads(done.stdout)
    first = next(iter(result["plans"].values()))
    assert first <= TIE * min(result["rivals"].values())


if __name__ == "__main__":
    print(json.dumps(estimates(sys.argv[1]), indent=1))
