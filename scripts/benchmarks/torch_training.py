"""Trains 15 converted architectures for three steps, and compares each update with PyTorch's.

    python scripts/benchmarks/torch_training.py [--only LLaVA WavLM] [--quick]

Each model trains with SGD on one device, and goes back to PyTorch through `to_torch`. Its verdict
is `right`, `refused` with a sentence, `crashed`, or `wrong`. It needs the extra `torch`.
"""

import copy
import json
from importlib.metadata import version

import numpy as np
import optax
import torch
from flax import nnx
from harness import results
from torch_architectures import TOLERANCE, Batch, attempt

import research

RATE = 0.02
STEPS = 3


def loss_of(outputs: research.Tree) -> research.Tree:
    """Returns the model's own loss, or for a detector the mean square of its outputs."""
    if outputs.loss is not None:
        return outputs.loss
    return (outputs.logits**2).mean() + (outputs.pred_boxes**2).mean()


def train(module: torch.nn.Module, batch: Batch) -> dict[str, object]:
    """Returns the largest relative error of the losses, and of the change of any tensor."""
    from harness.torch_training import STATIC

    inputs = {k: research.StaticInput(x) if k in STATIC else x.numpy() for k, x in batch.items()}
    model = research.from_torch(module.train(), **inputs)
    optimizer = nnx.Optimizer(model, optax.sgd(RATE), wrt=nnx.Param)

    @research.jit
    def step(model: nnx.Module, optimizer: nnx.Optimizer, inputs: research.Tree) -> research.Tree:
        loss, gradients = research.value_and_grad(lambda model: loss_of(model(**inputs)))(model)
        optimizer.update(model, gradients)
        return loss

    before, reference = copy.deepcopy(module.state_dict()), copy.deepcopy(module)
    sgd = torch.optim.SGD(reference.parameters(), RATE)
    errors = []
    for _ in range(STEPS):
        sgd.zero_grad()
        expected = loss_of(reference(**batch))
        expected.backward()
        sgd.step()
        errors.append(abs(float(step(model, optimizer, inputs)) / expected.item() - 1))
    wanted, trained = reference.state_dict(), model.to_torch(module).state_dict()
    changes = {name: (wanted[name].double() - before[name].double()).norm() for name in wanted}
    # Some gradients are zero but for rounding, such as that of the keys' bias.
    floor = 1e-2 * max(changes[name] for name, _ in module.named_parameters())
    for name, change in changes.items():
        distance = (trained[name].double() - wanted[name].double()).norm()
        errors.append(float(distance / max(change, floor)))
    error = float(np.max(errors))
    return {"verdict": "right" if error <= TOLERANCE else "wrong", "error": error}


def main() -> None:
    """Tries the architectures, prints their verdicts and writes the result."""
    parser = results.parser(__doc__)
    parser.add_argument("--only", nargs="+", help="these architectures; the file keeps the others")
    options = parser.parse_args()
    from harness.torch_training import DEVELOPMENT, HELD_OUT

    models = DEVELOPMENT | HELD_OUT
    path = options.output or results.RESULTS / "torch_training.json"
    tried = json.loads(path.read_text())["architectures"] if options.only and path.exists() else {}
    for name in options.only or (["OLMo2"] if options.quick else models):
        torch.manual_seed(0)
        tried[name] = attempt(train, *models[name]())
        print(f"{name}: {tried[name]}", flush=True)
    provenance = results.provenance(packages={"transformers": version("transformers")})
    result = {"benchmark": "torch_training", "provenance": provenance, "architectures": tried}
    results.write("torch_training", result, options)


if __name__ == "__main__":
    main()
