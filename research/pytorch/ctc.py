"""The CTC loss of speech models (Graves et al. 2006), with fixed shapes.

PyTorch's own operation reads the lengths in Python, so it cannot be exported. `transformers` also
removes the padding of the labels first, which makes their shape depend on the data:

    ctc_loss(log_probs, labels.masked_select(mask), ...)   ->   reigen.ctc_loss(log_probs, labels)
"""

from collections.abc import Sequence

import torch

type Lengths = torch.Tensor | Sequence[int]


@torch.library.custom_op("reigen::ctc_loss", mutates_args=())
def _losses(
    log_probs: torch.Tensor,
    targets: torch.Tensor,
    input_lengths: torch.Tensor,
    target_lengths: torch.Tensor,
    blank: int,
    zero_infinity: bool,
) -> torch.Tensor:
    return torch.nn.functional.ctc_loss(
        log_probs, targets, input_lengths, target_lengths, blank, "none", zero_infinity
    )


_losses.register_fake(lambda log_probs, *others: log_probs.new_empty(log_probs.shape[1]))


def packed_rows(labels: torch.Tensor, mask: torch.Tensor) -> torch.Tensor:
    """Returns `labels` [batch, positions] with the selected ones at the start of each row."""
    return labels.gather(1, (~mask).int().argsort(dim=1, stable=True))


def ctc_loss(
    log_probs: torch.Tensor,
    targets: torch.Tensor,
    input_lengths: Lengths,
    target_lengths: Lengths,
    blank: int = 0,
    reduction: str = "mean",
    zero_infinity: bool = False,
) -> torch.Tensor:
    """Returns PyTorch's `ctc_loss` for padded `targets` [batch, positions]."""
    num_frames = torch.as_tensor(input_lengths)
    num_labels = torch.as_tensor(target_lengths)
    losses = _losses(log_probs, targets, num_frames, num_labels, blank, zero_infinity)
    if reduction == "mean":
        return (losses / num_labels.clamp(min=1)).mean()
    return losses.sum() if reduction == "sum" else losses
