"""One of the two PyTorch processes of `axes.py`.

python -m harness.axes_torch MODEL RANK STORE
"""

import sys
from collections.abc import Callable

import torch
from torch import distributed, nn
from torch.distributed import pipelining
from torch.distributed.tensor import parallel
from torch.nn import functional

from harness import unet_torch
from harness.axes_arrays import CLASSES, HEADS, LAYERS, MICROBATCHES, WIDTH, batch, matrix
from harness.workers import serve, timed


def linear(rows: int, columns: int, layer: int) -> nn.Linear:
    """Returns a layer with the weights that Flax gets too."""
    result = nn.Linear(rows, columns)
    result.weight.data.copy_(torch.from_numpy(matrix(rows, columns, layer)).T)
    result.bias.data.zero_()
    return result


class Block(nn.Module):
    """A residual MLP, in a GPT after causal attention. Its GELU is PyTorch's default one."""

    def __init__(self, layer: int, attends: bool):
        super().__init__()
        if attends:
            self.before = nn.LayerNorm(WIDTH)
            self.heads, self.mix = linear(WIDTH, 3 * WIDTH, layer), linear(WIDTH, WIDTH, layer)
        self.norm = nn.LayerNorm(WIDTH)
        self.up, self.down = linear(WIDTH, 4 * WIDTH, layer), linear(4 * WIDTH, WIDTH, layer)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Returns the new residual stream."""
        if x.ndim == 3:
            parts = self.heads(self.before(x)).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
            attended = functional.scaled_dot_product_attention(*parts, is_causal=True)
            x = x + self.mix(attended.transpose(1, 2).flatten(2))
        return x + self.down(functional.gelu(self.up(self.norm(x))))


def loss_of(logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Returns the mean cross-entropy."""
    return functional.cross_entropy(logits.flatten(0, -2), targets.flatten().long())


def training(kind: str, method: str, rank: int) -> Callable[[], float]:
    """Returns a step, which returns this process's part of the loss."""
    if kind == "unet":
        return unet_torch.training(method, rank)
    x, y = map(torch.tensor, batch(kind))
    blocks = [Block(layer, kind == "gpt") for layer in range(LAYERS)]
    model = nn.Sequential(*blocks)
    model[-1] = nn.Sequential(blocks[-1], linear(WIDTH, int(y.max()) + 1, LAYERS))
    if kind == "gpt":
        table = torch.tensor(matrix(CLASSES, WIDTH, LAYERS + 1))
        model[0] = nn.Sequential(nn.Embedding.from_pretrained(table, freeze=False), blocks[0])
    schedule = None
    if method == "DDP":
        model, x, y = nn.parallel.DistributedDataParallel(model), x.chunk(2)[rank], y.chunk(2)[rank]
    elif method == "DTensor":
        mesh = distributed.device_mesh.init_device_mesh("cpu", (2,))
        for block in blocks:
            plan = {"up": parallel.ColwiseParallel(), "down": parallel.RowwiseParallel()}
            parallel.parallelize_module(block, mesh, plan)
    else:
        own = {"1F1B": [rank], "ZBVZeroBubble": [rank, 3 - rank]}.get(method, [rank, 2 + rank])
        count, cpu = 2 * len(own), torch.device("cpu")
        model = nn.ModuleList(model[i * LAYERS // count : (i + 1) * LAYERS // count] for i in own)
        stages = [
            pipelining.PipelineStage(*each, count, cpu) for each in zip(model, own, strict=True)
        ]
        create = getattr(pipelining, f"Schedule{method}")
        schedule = create(stages if count > 2 else stages[0], MICROBATCHES, loss_of)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, weight_decay=0)

    def step() -> float:
        optimizer.zero_grad()
        losses: list[torch.Tensor] = []
        if schedule is None:
            losses.append(loss_of(model(x), y))
            losses[0].backward()
        else:
            last = {"target": y, "losses": losses} if count - 1 in own else {}
            schedule.step(*[x] * (0 in own), **last)
        optimizer.step()
        return sum(loss.item() for loss in losses) / (2 if schedule is None else MICROBATCHES)

    return step


if __name__ == "__main__":
    kind, rank, store = sys.argv[1:]
    step_of: dict[str, Callable[[], float]] = {}

    def start(methods: list[str]) -> None:
        """Connects the processes. Gloo prints, so this waits until `serve` has the output."""
        distributed.init_process_group("gloo", f"file://{store}", rank=int(rank), world_size=2)
        step_of.update({method: training(kind, method, int(rank)) for method in methods})

    serve(
        {
            "start": start,
            "losses": lambda method, steps: [step_of[method]() for _ in range(steps)],
            "run": lambda method, steps: timed(step_of[method], steps),
        }
    )
