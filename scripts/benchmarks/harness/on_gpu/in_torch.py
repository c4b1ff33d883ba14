"""A worker that trains a workload with PyTorch, as `in_jax` does with JAX.

python -m harness.on_gpu.in_torch WORKLOAD {tiny,real}
"""

import sys

import torch
from torch.nn import functional

from harness.on_gpu import workloads
from harness.workers import serve

Weights = dict[str, torch.Tensor]


def gpt_loss(weights: Weights, tokens: torch.Tensor) -> torch.Tensor:
    """Returns the cross entropy of the next tokens."""

    def normalized(x: torch.Tensor, name: str) -> torch.Tensor:
        return functional.layer_norm(x, x.shape[-1:], weights[name])

    x = functional.embedding(tokens[:, :-1], weights["table"]) + weights["positions"]
    for layer in range(workloads.num_layers(weights)):
        projected = normalized(x, f"{layer}.attention_norm") @ weights[f"{layer}.qkv"]
        heads = projected.unflatten(-1, (-1, workloads.HEAD_DIM)).transpose(1, 2)
        attended = functional.scaled_dot_product_attention(*heads.chunk(3, 1), is_causal=True)
        x = x + attended.transpose(1, 2).flatten(2) @ weights[f"{layer}.out"]
        hidden = normalized(x, f"{layer}.mlp_norm") @ weights[f"{layer}.up"]
        x = x + functional.gelu(hidden, approximate="tanh") @ weights[f"{layer}.down"]
    logits = normalized(x, "norm") @ weights["table"].T
    return functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())


def experts_loss(weights: Weights, x: torch.Tensor) -> torch.Tensor:
    """Returns the mean square of the experts' output."""
    count = workloads.EXPERTS_PER_TOKEN
    x = x.flatten(0, 1)
    tokens = x @ weights["input"]
    gates, chosen = (tokens @ weights["router"]).float().softmax(-1).topk(count)
    ranked, order = chosen.flatten().sort()
    numbers = torch.arange(len(weights["up"]), device=x.device)
    ends = torch.searchsorted(ranked, numbers, right=True).int()
    hidden = functional.grouped_mm(tokens[order // count], weights["up"].bfloat16(), offs=ends)
    hidden = functional.gelu(hidden, approximate="tanh")
    outputs = functional.grouped_mm(hidden, weights["down"].bfloat16(), offs=ends)[order.argsort()]
    mixed = (outputs.unflatten(0, (-1, count)) * gates[..., None]).sum(1)
    return mixed.square().mean()


def table_loss(weights: Weights, ids: torch.Tensor) -> torch.Tensor:
    """Returns the mean square of a layer's output for the rows `ids`."""
    features = functional.embedding(ids, weights["table"], sparse=True).flatten(1)
    return (features @ weights["layer"]).float().square().mean()


class Training:
    """A workload with autocast to bfloat16, and with a fused or a sparse optimizer."""

    def __init__(self, name: str, is_tiny: bool):
        workload = workloads.WORKLOADS[name](is_tiny)
        self.device = "cpu" if is_tiny else "cuda"
        self.batch = torch.as_tensor(workload.batch, device=self.device)
        self.weights = {
            path: torch.tensor(array, device=self.device, requires_grad=True)
            for path, array in workload.weights.items()
        }
        self.loss = {"gpt": gpt_loss, "experts": experts_loss, "table": table_loss}[name]
        self.is_dense = workload.optimizer == "adamw"
        if self.is_dense and not is_tiny:  # the compiler takes no sparse gradients
            self.loss = torch.compile(self.loss)
        weights = self.weights.values()
        if self.is_dense:
            self.optimizer = torch.optim.AdamW(
                weights, workloads.ADAMW_RATE, weight_decay=workloads.WEIGHT_DECAY, fused=True
            )
        else:
            self.optimizer = torch.optim.Adagrad(
                weights, workloads.ADAGRAD_RATE, initial_accumulator_value=workloads.FIRST_SQUARE
            )

    def steps(self, count: int) -> float:
        """Takes `count` steps, and waits only for the last. Returns its loss."""
        for _ in range(count):
            with torch.autocast(self.device, torch.bfloat16):
                loss = self.loss(self.weights, self.batch)
            loss.backward()
            if self.is_dense:
                torch.nn.utils.clip_grad_norm_(self.weights.values(), workloads.CLIP_NORM)
            self.optimizer.step()
            self.optimizer.zero_grad()
        return loss.item()  # this copy waits for all earlier kernels

    def peak_bytes(self) -> int | None:
        """Returns the most memory that the GPU has held (None on a CPU)."""
        return torch.cuda.max_memory_allocated() if self.device == "cuda" else None


if __name__ == "__main__":
    name, size = sys.argv[1:]
    training = Training(name, is_tiny=size == "tiny")
    serve(
        {
            "device": lambda: training.device,
            "steps": training.steps,
            "peak_bytes": training.peak_bytes,
        }
    )
