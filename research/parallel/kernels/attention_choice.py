"""Chooses the kernel of an attention.

    cudnn, splash     the *fused* kernel of a GPU or a TPU, if nothing rules it out
    blocks            otherwise, if a device has no room for the scores
    whole             otherwise: storing scores is faster than computing them again

Two things rule out a fused kernel. A *misfit* follows from the form of the attention, such as its
dtype. A *refusal* is the library's answer to a form that fits, as after a failed trial.
"""

import math
from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp

from research.base.spelling import setting
from research.errors import UserError
from research.hosts.system.hardware import Hardware
from research.parallel.kernels.attention_trials import Call
from research.parallel.kernels.blockwise_attention import (
    LONGEST_WHOLE,
    WIDEST_SPLASH_HEAD,
    obstacle_to_splash,
)
from research.parallel.kernels.choices import FAILED, max_workspace
from research.parallel.kernels.cudnn_attention import (
    missing_kernel,
    obstacle_to_cudnn,
    pads_with_mask,
    scores_on_device,
    takes_narrow_values,
    widest_head,
)
from research.parallel.spmd.compilation import HOPPER, compute_capability
from research.parallel.spmd.side_by_side import is_side_by_side

KernelName = Literal["cudnn", "splash", "blocks", "whole"]
Wanted = Literal["auto", "xla", "cudnn", "splash"]

FUSED: dict[str, KernelName] = {"gpu": "cudnn", "tpu": "splash"}
"""The flash attention of each platform."""
NAMES = {"cudnn": "cuDNN", "splash": "splash attention"}
BYTES_PER_SCORE = 12
"""Memory of a stored score: about three copies in float32, such as those of a cap and a softmax."""

ONLY_BAND = "keep only a causal mask or a window, if the data allow it"
ONE_PRODUCT = "join two products of queries and keys by concatenating their features"
NO_BIAS = "leave out the bias, for example with rotary positions"


class Obstacle(NamedTuple):
    """A reason against a fused kernel."""

    reason: str
    """The words that follow the kernel's name in a message."""
    remedy: str = ""
    """The words that follow "use" in the advice for our transformer."""
    edit: str = ""
    """The advice for a user's own model, as a command ("": it is the `remedy` too)."""


class Scores(NamedTuple):
    """The scores that a device would store, and its room for them."""

    size: int
    """Their number in one layer, for the device's own examples, heads and queries."""
    layers: int | None
    """Number of layers whose scores are in memory together (None: only the length decides)."""
    is_long: bool
    """Whether there are over `LONGEST_WHOLE` queries and keys."""
    spare_bytes: float = 0.0
    """Memory that the step is known to have left. See `rewrites/footprint.py`."""

    def fit(self) -> bool:
        """Returns whether they may be stored.

        A long sequence needs memory that is known to be spare. A short one may take as much as a
        kernel's workspace. So an uncertain estimate neither fills a device nor slows a step.
        """
        is_unknown = max_workspace() == math.inf or jax.export.is_symbolic_dim(self.size)
        if is_unknown or self.layers is None:
            return not self.is_long
        limit = self.spare_bytes if self.is_long else max_workspace()
        return BYTES_PER_SCORE * self.size * self.layers <= limit


class Facts(NamedTuple):
    """All that decides about the kernel of an attention on the current mesh."""

    call: Call
    dtype: jnp.dtype
    platform: str
    scores: Scores
    wanted: Wanted = "auto"
    """A fused kernel that is named gets no trial."""
    misfit: Obstacle | None = None
    """A reason that only the caller knows."""

    @property
    def fused(self) -> KernelName:
        """The fused kernel in question."""
        if self.wanted == "cudnn" or self.wanted == "splash":
            return self.wanted
        return FUSED.get(self.platform, "cudnn")


class Choice(NamedTuple):
    """A kernel, and the reason if it is not the fused one that was wanted."""

    kernel: KernelName
    obstacle: Obstacle | None = None


def choose_attention(facts: Facts) -> Choice:
    """Returns the fastest kernel that computes an attention within a device's memory."""
    call = facts.call
    hides_keys = call.has_bias or call.is_packed
    if facts.fused == "cudnn" and not hides_keys and pads_with_mask(call.keys, call.is_causal):
        facts = facts._replace(call=call._replace(has_mask=True))
    scores = facts.scores
    obstacle = None if facts.wanted == "xla" else _misfit(facts)
    if facts.wanted != "xla" and obstacle is None:
        obstacle = _refusal(facts)
        if obstacle is None:
            return Choice(facts.fused)
        # The user has planned the step's memory for a kernel that stores no scores.
        scores = scores._replace(is_long=True)
    return Choice("whole" if scores.fit() else "blocks", obstacle)


def refusal(kernel: str, obstacle: Obstacle) -> UserError:
    """Returns the error for a user who has demanded the `kernel`."""
    alternative = f", or {obstacle.remedy}" if obstacle.remedy else ""
    return UserError(
        f"--model.attention {kernel} {obstacle.reason}: use --model.attention auto{alternative}"
    )


def has_fused_kernel(platform: str) -> bool:
    """Returns whether the current devices have a fused kernel for any attention. A T4 has none."""
    return platform == "tpu" or (platform == "gpu" and widest_head(compute_capability()) > 0)


def suits_fused_kernel(hardware: Hardware, width: int, has_cap: bool) -> bool:
    """Returns whether attention in bfloat16, with heads of this `width`, may get a fused kernel on
    some `hardware`. The choice of a plan asks that before there is a mesh."""
    if hardware.is_cpu:
        return False
    if hardware.platform == "tpu":
        return width <= WIDEST_SPLASH_HEAD
    capability = hardware.cuda.capability if hardware.cuda else HOPPER
    return width % 8 == 0 and width <= widest_head(capability) and not has_cap


def _misfit(facts: Facts) -> Obstacle | None:
    if FUSED.get(facts.platform) != facts.fused:
        devices = "NVIDIA GPUs" if facts.fused == "cudnn" else "TPUs"
        return Obstacle(f"does not run on a {facts.platform.upper()}", devices)
    if facts.fused == "cudnn" and not has_fused_kernel("gpu"):
        return Obstacle("has no flash attention for these GPUs", "NVIDIA GPUs from the A100 on")
    if facts.dtype != jnp.bfloat16:
        return Obstacle(
            f"does not compute in {facts.dtype}",
            "--model.dtype bfloat16",
            f"round it to bfloat16 with {setting('compute.bfloat16_attention', True)}",
        )
    of_kernel = _misfit_of_cudnn if facts.fused == "cudnn" else _misfit_of_splash
    return of_kernel(facts.call) or facts.misfit


def _misfit_of_splash(call: Call) -> Obstacle | None:
    if call.has_bias or call.has_mask:
        return Obstacle(
            "takes no array as its mask or bias",
            "causal=True or a window instead",
            "keep only a causal mask, a window or packed documents, if the data allow it",
        )
    if max(call.width, call.width_of_values) > WIDEST_SPLASH_HEAD:
        return Obstacle(
            "needs heads of width 256 or less",
            "--model.head-dim 256",
            "use more heads of width 256",
        )
    return None


def _misfit_of_cudnn(call: Call) -> Obstacle | None:
    largest = widest_head(compute_capability())
    given = max(call.width, call.width_of_values)
    is_latent = takes_narrow_values(call.width, call.width_of_values) and not call.is_packed
    if not is_latent and (given % 8 or given > largest):
        width = min(largest, given + -given % 8)
        edit = f"use more heads of width {width}"
        if width > given:
            edit = f"pad queries, keys and values with zeros to width {width}, and keep the scale"
        return Obstacle(
            f"needs heads whose width is a multiple of 8, at most {largest} on these GPUs, but it "
            f"is {given}",
            f"--model.head-dim {width}",
            edit,
        )
    if call.has_cap:
        # With JAX's `score_mod`, XLA must find the forward call behind the backward call's operands
        # ("Can't find fmha fwd custom call"). A small trial cannot show that it will in a step.
        return Obstacle("takes no soft cap", edit="leave out the cap if the model allows it")
    if (call.has_mask or call.has_bias) and is_side_by_side():
        return Obstacle(
            "cannot apply a mask or a bias with per-example gradients or --algorithm.schedule vmap",
            "a model without the mask of --model.separator or --model.full-attention-every",
            ONLY_BAND,
        )
    return None


def _refusal(facts: Facts) -> Obstacle | None:
    call = facts.call
    is_cudnn = facts.fused == "cudnn"
    if is_cudnn and (reason := missing_kernel(call.has_mask or call.has_bias)):
        return Obstacle(reason, "a model without a mask", ONLY_BAND)
    if facts.wanted != "auto":
        return None
    if call.has_bias and not _has_room_for_bias(call, facts.scores):
        return Obstacle("would store the gradients of all scores for a bias", edit=NO_BIAS)
    reason = obstacle_to_cudnn(call) if is_cudnn else obstacle_to_splash(call)
    if reason is None:
        return None
    if reason == FAILED:
        return Obstacle(reason, "other versions of JAX and its libraries")
    return Obstacle(reason, f"smaller microbatches or a larger {setting('mesh.tensor')}")


def _has_room_for_bias(call: Call, scores: Scores) -> bool:
    workspace = 2 * scores.size  # on all GPUs, for one layer at a time
    if min(call.queries, call.keys) <= LONGEST_WHOLE:
        return workspace <= max_workspace()
    # Blocks would compute their own rows of the bias, but cuDNN reads and saves all of it.
    biases = BYTES_PER_SCORE * scores_on_device(call._replace(batch=1)) * (scores.layers or 1)
    return workspace + biases <= scores.spare_bytes
