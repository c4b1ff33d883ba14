"""Which rounding moves the second loss in bfloat16? PyTorch's GPT-2 takes the first step.

python experiments/llmc_2024/examine.py        needs the extra `torch`
"""

import torch
from gpt2_losses import CUDA_LOSSES, GPT2, FirstBatch
from transformers import GPT2LMHeadModel


def first_losses(rounding: str) -> list[float]:
    """Returns the losses before and after one step, with this `rounding` to bfloat16."""
    model = GPT2LMHeadModel.from_pretrained(GPT2).eval()  # no dropout
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-4, betas=(0.9, 0.95))
    tokens = torch.tensor(FirstBatch().tokens()).long()

    def loss() -> torch.Tensor:
        weights = dict(model.named_parameters())
        if rounding == "only weights":
            weights = {name: each.bfloat16().float() for name, each in weights.items()}
        logits = torch.func.functional_call(model, weights, tokens[:-1].view(4, 64)).logits
        if rounding == "only logits":
            logits = logits.bfloat16()
        return torch.nn.functional.cross_entropy(logits.float().flatten(0, 1), tokens[1:])

    (first := loss()).backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    with torch.no_grad():
        return [first.item(), loss().item()]


if __name__ == "__main__":
    for rounding in ("none", "only weights", "only logits"):
        pairs = zip(first_losses(rounding), CUDA_LOSSES, strict=False)
        print(f"{rounding:<13}", *(f"{ours - theirs:+.4f}" for ours, theirs in pairs), "nats")
