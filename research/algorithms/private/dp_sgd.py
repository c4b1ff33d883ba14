"""DP-SGD: Poisson-sampled batches, clipped gradients, and independent noise in every step.

Abadi, Chu, Goodfellow, McMahan, Mironov, Talwar and Zhang 2016, *Deep Learning with Differential
Privacy*, arXiv:1607.00133, Alg. 1. In each step, the batch B has each of N examples with
probability q:

    g_i = ∇ℓ(w_t; x_i)                      i ∈ B
    ḡ_i = g_i · min(1, C / ‖g_i‖₂)
    g̃ = 1/(q·N) · (Σ_{i ∈ B} ḡ_i + N(0, (z·C)²·I))
    w_{t+1} = w_t + optimizer(g̃)            SGD: w_t - η·g̃

Checked against Alg. 1 and the adaptive clip in NumPy, and against the standard deviation of the
noise. Other code: Opacus 1.6, `DPOptimizer` (run, without noise). Departures: ε comes from the
accountants of `dp-accounting`, which are tighter than the paper's. There is no private PCA.

Options:

    q·N   --data.batch
    C     --algorithm.clip-norm
    z     --algorithm.noise-multiplier (default: from --algorithm.epsilon and --algorithm.delta)
    η     --optimizer.learning-rate

With --algorithm.adaptive-clip quantile, C follows a quantile of the norms ‖g_i‖₂: Andrew et al.
2021, *Differentially Private Learning with Adaptive Clipping*, arXiv:1905.03871, Alg. 1. The
equations are in `research.privacy.clipping`.

Communication: each of n devices sends 2·(n-1)/n times the size of the parameters in every step.
"""

from dataclasses import dataclass

from research.algorithms.private.engine.base import PrivateAlgorithm
from research.algorithms.private.engine.mechanism import Mechanism
from research.base.configuration import InnerShare, PositiveFloat, choices
from research.data import PoissonBatches, Source
from research.privacy import Event, Plan, Quantile, StepKeys


@dataclass(frozen=True)
class AdaptiveClip:
    """Adapts the clipping norm to a quantile of the gradients' norms, starting from `clip_norm`."""

    quantile: InnerShare = 0.5
    """γ: fraction of the examples that should not be clipped."""

    rate: PositiveFloat = 0.2
    """η_C: learning rate of the clipping norm."""

    noise: PositiveFloat = 0.05
    """σ_b: standard deviation of the noise on the number of clipped examples, as a fraction of
    --data.batch."""


choices(AdaptiveClip, {"quantile": AdaptiveClip})


@dataclass(frozen=True)
class DPSGD(PrivateAlgorithm):
    """Samples random batches, clips the gradient of each example, and adds independent noise.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.LinearConfig(),
        ...     data=research.ImagesConfig(name="digits"),
        ...     algorithm=research.algorithms.DPSGD(epsilon=8.0, delta=1e-5, noise_multiplier=2.0),
        ...     run=research.RunConfig(steps=10),
        ... )
        >>> metrics = research.load(research.train(experiment)).metrics
        >>> 0 < float(metrics["epsilon"][-1]) < 8  # the privacy that 10 steps have spent
        True
    """

    adaptive_clip: AdaptiveClip | None = None
    """Adaptive clipping norm (None: the clipping norm is constant)."""

    def batches(
        self, source: Source, event: Event, rows: int, microbatches: int, keys: StepKeys
    ) -> PoissonBatches:
        return PoissonBatches(source, event.sampling_probability, rows, microbatches, keys.sampling)

    def mechanism(self, plan: Plan, keys: StepKeys) -> Mechanism:
        mechanism, adaptive = super().mechanism(plan, keys), self.adaptive_clip
        if adaptive is None:
            return mechanism
        deviation = adaptive.noise * plan.expected
        return mechanism._replace(quantile=Quantile(adaptive.quantile, adaptive.rate, deviation))
