"""SparseLoCo: DiLoCo that sends few numbers with 2 bits each, and remembers the rest.

Sarfi, Thérien, Lidin and Belilovsky 2025, *Communication Efficient LLM Pre-training with
SparseLoCo*, arXiv:2508.15706. Every H-th step, with the memory e_r of replica r:

    Δ_r = w̃ - w_r                       change in H local steps, with opposite sign
    e_r ← β·e_r + Δ_r
    s_r = largest numbers of e_r, in 2 bits;  e_r ← e_r - s_r
    w_r ← w̃ ← w̃ - η·mean(s_r)

The memory takes the place of DiLoCo's outer momentum. The numbers are chosen in blocks of 4,096,
see `research.communication.blocks`, which also defines the 2 bits. With B bytes of parameters, a
replica sends 0.56·ρ·(n-1)·B every H-th step.

Summaries of the paper divide by all replicas. The authors' code divides each position by the number
of its senders: --algorithm.mean-over senders. So do their training system tplr-ai/templar and a
public copy of the optimizer `SparseLoCo`, which also select in tiles: --algorithm.tiles True. The
paper's results probably come from that form, but its own repository could not be read.

Checked against these equations in NumPy, in both forms. The authors' code: the predecessor
tplr-ai/CCLoco, `ccloco.py` (run, without rounding). Departures: CCLoco and the copy apply η twice,
so use the square of their rate. CCLoco selects in whole rows. All three round to bins around the
mean instead of two magnitudes. templar packs a position into 12 bits instead of 16.
"""

from dataclasses import dataclass, field
from typing import Literal

from research.algorithms.replicated.diloco import outer_rule
from research.algorithms.replicated.engine.base import ReplicatedAlgorithm
from research.algorithms.replicated.engine.rule import Rule
from research.algorithms.setup import Setup
from research.base.configuration import Decay, PositiveFloat, PositiveInt, PositiveShare
from research.communication import Replicas
from research.communication.blocks import largest_of_blocks


@dataclass(frozen=True)
class SparseLoCo(ReplicatedAlgorithm):
    """Takes local steps, and exchanges only the largest changes, with 2 bits each."""

    period: PositiveInt = 50
    """H: number of local steps between exchanges."""

    share: PositiveShare = 0.02
    """ρ: share of the changes that are sent."""

    memory_decay: Decay = 0.95
    """β: decay of the changes that were not sent yet."""

    outer_learning_rate: PositiveFloat = 1.0
    """η: learning rate of the outer optimizer."""

    mean_over: Literal["replicas", "senders"] = field(default="replicas", kw_only=True)
    """Whether a position is averaged over all replicas, or over those that sent it."""

    tiles: bool = field(default=False, kw_only=True)
    """Whether blocks are tiles of up to 64 × 64 of a matrix, instead of consecutive numbers."""

    def rule(self, setup: Setup, replicas: Replicas) -> Rule:
        exchange = largest_of_blocks(
            self.share,
            self.memory_decay,
            cosine=False,
            two_bits=True,
            tiles=self.tiles,
            over_senders=self.mean_over == "senders",
        )
        return outer_rule(exchange, self.period, self.outer_learning_rate, momentum=0.0)
