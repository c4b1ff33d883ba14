"""Converts 20 PyTorch architectures, and compares loss and gradients on three axes with PyTorch's.

    python scripts/benchmarks/torch_architectures.py [--only Mamba Swin] [--quick]

Each model runs in evaluation mode on `fsdp` × `tensor` × `stage`, with 8 virtual CPU devices. Its
verdict is `right`, `refused` with a sentence, `crashed`, or `wrong`. A second conversion in
training mode is compared by `from_torch` itself, on one device.
It needs the extra `torch`, and `pip install timm torchvision diffusers`.
"""

import json
import re
from collections import Counter
from importlib.metadata import version

import numpy as np
import torch
from flax import nnx
from harness import results

import research
from research.errors import UserError, in_one_line

MESH = {"fsdp": 2, "tensor": 2, "stage": 2}
TOLERANCE = 1e-3
"""The largest relative error of the loss and of each gradient, by its norm."""
PACKAGES = ("transformers", "peft", "timm", "torchvision", "diffusers")

Batch = dict[str, torch.Tensor]


def loss_of(outputs: research.Tree) -> research.Tree:
    """Returns the model's own loss, or else the mean square of its output."""
    if hasattr(outputs, "loss"):
        return outputs.loss
    return (getattr(outputs, "sample", outputs) ** 2).mean()


def prepare(module: torch.nn.Module, batch: Batch) -> None:
    """Gives a new module weights and statistics with which no gradient vanishes."""
    with torch.no_grad():
        for parameter in module.parameters():
            parameter.add_(0.02 * torch.randn_like(parameter))
        module.eval()
        for layer in module.modules():
            if isinstance(layer, torch.nn.BatchNorm2d):
                layer.train().momentum = 1
        module(**batch)
    module.eval()


def on_mesh(module: torch.nn.Module, batch: Batch) -> dict[str, object]:
    """Returns the largest error on the mesh, and the share of the busiest stage."""
    expected = loss_of(module(**batch))
    expected.backward()
    trained = {name: x for name, x in module.named_parameters() if x.requires_grad}
    wanted = {
        name: torch.zeros_like(x) if x.grad is None else x.grad for name, x in trained.items()
    }

    @research.jit(mesh=MESH)
    def step(model: nnx.Module, arrays: dict[str, np.ndarray]) -> research.Tree:
        return research.value_and_grad(lambda model: loss_of(model(**arrays)))(model)

    arrays = {name: tensor.numpy() for name, tensor in batch.items()}
    loss, state = step(research.from_torch(module, **batch), arrays)
    gradients = {".".join(map(str, path)): x[...] for path, x in nnx.to_flat_state(state)}
    # Some gradients are zero but for rounding, such as that of the keys' bias.
    floor = 1e-3 * max(float(gradient.norm()) for gradient in wanted.values())
    errors = [abs(float(loss) / expected.item() - 1)]
    for name, gradient in wanted.items():
        distance = np.linalg.norm(np.asarray(gradients[name]) - gradient.numpy())
        errors.append(distance / max(float(gradient.norm()), floor))
    error = float(np.max(errors))
    share = re.search(r"computes an estimated (\d+)%", str(step))
    return {
        "verdict": "right" if error <= TOLERANCE else "wrong",
        "error": error,
        "busiest stage, % of FLOPs": share and int(share[1]),
    }


def in_training(module: torch.nn.Module, batch: Batch) -> dict[str, object]:
    """Converts the module in training mode, where `from_torch` compares it with PyTorch."""
    research.from_torch(module.train(), **batch)
    return {"verdict": "right"}


def attempt(trial: research.Tree, module: torch.nn.Module, batch: Batch) -> dict[str, object]:
    """Returns the result of a trial, or why it has none."""
    try:
        return trial(module, batch)
    except UserError as error:
        return {"verdict": "refused", "reason": re.sub(r"/\S*/", "", str(error))}
    except Exception as error:
        return {"verdict": "crashed", "reason": re.sub(r"/\S*/", "", in_one_line(error))}


def main() -> None:
    """Tries the architectures, prints their verdicts and writes the result."""
    parser = results.parser(__doc__)
    parser.add_argument("--only", nargs="+", help="these architectures; the file keeps the others")
    options = parser.parse_args()
    research.create_virtual_devices(8)
    from harness.torch_architectures import ARCHITECTURES  # --help needs none of its packages

    path = options.output or results.RESULTS / "torch_architectures.json"
    tried = json.loads(path.read_text())["architectures"] if options.only and path.exists() else {}
    for name in options.only or (["GPT-NeoX"] if options.quick else ARCHITECTURES):
        torch.manual_seed(0)
        module = ARCHITECTURES[name].model()
        batch = ARCHITECTURES[name].batch()
        prepare(module, batch)
        tried[name] = {
            "on the mesh": attempt(on_mesh, module, batch),
            "in training": attempt(in_training, module, batch),
        }
        print(f"{name}: {tried[name]}", flush=True)
    counts = Counter(trials["on the mesh"]["verdict"] for trials in tried.values())
    print(dict(counts))
    provenance = results.provenance(packages={name: version(name) for name in PACKAGES})
    result = {"benchmark": "torch_architectures", "provenance": provenance, "counts": counts}
    results.write("torch_architectures", result | {"architectures": tried}, options)


if __name__ == "__main__":
    main()
