"""The U-Net of `axes.py` in PyTorch, cut by hand. Its skip connections pass through the stages."""

from collections.abc import Callable

import torch
from torch import nn
from torch.distributed import pipelining
from torch.nn import functional

from harness.axes_arrays import MICROBATCHES
from harness.unet_arrays import CUTS, LAYERS, batch, kernel


class Chunk(nn.Module):
    """The layers from `start` to `stop`."""

    def __init__(self, start: int, stop: int):
        super().__init__()
        self.layers = LAYERS[start:stop]
        self.convolutions = nn.ModuleList()
        for number, layer in enumerate(self.layers, start):
            convolution = nn.Conv2d(layer.inputs, layer.outputs, 3, padding=1)
            convolution.weight.data.copy_(torch.from_numpy(kernel(number)).permute(3, 2, 0, 1))
            convolution.bias.data.zero_()
            self.convolutions.append(convolution)

    def forward(
        self, x: torch.Tensor, *saved: torch.Tensor
    ) -> torch.Tensor | tuple[torch.Tensor, ...]:
        """Returns the new activations, and the skip connections that are still open."""
        skips = [skip.view_as(skip) for skip in saved]  # an output must not be a leaf
        for layer, convolve in zip(self.layers, self.convolutions, strict=True):
            if layer.kind == "down":
                skips.append(x)
                x = functional.avg_pool2d(x, 2)
            y = convolve(x) if layer.kind == "head" else functional.relu(convolve(x))
            if layer.kind == "up":
                y = functional.interpolate(y, scale_factor=2) + skips.pop()
            x = x + y if layer.kind == "residual" else y
        return (x, *skips) if skips else x


def training(method: str, rank: int) -> Callable[[], float]:
    """Returns a step, which returns this process's part of the loss."""
    x, y = (torch.tensor(array).permute(0, 3, 1, 2).contiguous().float() for array in batch())
    numbers = {"1F1B": [rank], "ZBVZeroBubble": [rank, 3 - rank]}.get(method, [rank, 2 + rank])
    count = 2 * len(numbers)
    chunks = nn.ModuleList(Chunk(*CUTS[count][number : number + 2]) for number in numbers)
    stages = [
        pipelining.PipelineStage(chunk, number, count, torch.device("cpu"))
        for chunk, number in zip(chunks, numbers, strict=True)
    ]
    create = getattr(pipelining, f"Schedule{method}")
    loss_of = functional.binary_cross_entropy_with_logits
    schedule = create(stages if count > 2 else stages[0], MICROBATCHES, loss_of)
    optimizer = torch.optim.AdamW(chunks.parameters(), 1e-4, weight_decay=0)

    def step() -> float:
        optimizer.zero_grad()
        losses: list[torch.Tensor] = []
        inputs = [x] if 0 in numbers else []
        targets = {"target": y, "losses": losses} if count - 1 in numbers else {}
        schedule.step(*inputs, **targets)
        optimizer.step()
        return sum(loss.item() for loss in losses) / MICROBATCHES

    return step
