"""Methods of low-communication training, with equal models, batches and budgets for tuning.

    research compare configs/bench/low_communication.py
    research compare configs/bench/low_communication.py --quick
    research compare configs/bench/low_communication.py --sizes 360k 1.3M 4.8M     on an accelerator

Every method trains 4 replicas on the source of Python's standard library, which needs no download.
It tries 3 learning rates, and more while the best one is at the edge. Then it trains with 3 seeds.
To add a method, add a line to `METHODS`.

docs/results/low_communication has the measured table, and the time that it took.
"""

from typing import Any

from research import (
    SGD,
    AdamW,
    Experiment,
    LSTMConfig,
    MeshConfig,
    Muon,
    RunConfig,
    TextConfig,
    TransformerConfig,
)
from research.algorithms import (
    EASGD,
    SPARTA,
    Adasum,
    DecentralizedSGD,
    DecoupledDiLoCo,
    DeMo,
    DiLoCo,
    GradientAveraging,
    GradientPush,
    LocalSGD,
    LogNormalDurations,
    NoLoCo,
    PostLocalSGD,
    SparseLoCo,
    StreamingDiLoCo,
)
from research.communication import QSGD, BFloat16, Int8, PowerSGD, Sign, TopK
from research.comparison import Claim, Comparison, Method, Scaling, Size

N, PERIOD, WARMUP = 4, 15, 60  # replicas, steps between exchanges, steps of warm-up
MUON = Muon(warmup_steps=WARMUP, weight_decay=0.1)
PLAIN = SGD(warmup_steps=WARMUP)
SIGNS = SGD(warmup_steps=WARMUP, clip=None)
ARXIV = "https://arxiv.org/abs/"
OUTER: dict[str, Any] = {"period": PERIOD, "outer_momentum": 0.6}  # see INTRODUCTION
# The server waits for 3 of the 4 workers, and then for the time of one more gradient.
QUORUM = DecoupledDiLoCo(N, durations=LogNormalDurations(spread=0.2), grace=1.0, **OUTER)

METHODS = (
    Method("synchronous", GradientAveraging(N)),
    Method("synchronous Muon", GradientAveraging(N), MUON),
    Method("synchronous SGD", GradientAveraging(N), PLAIN, (0.2, 0.5, 1.25)),
    Method("bfloat16", GradientAveraging(N, exchange=BFloat16())),
    Method("int8", GradientAveraging(N, exchange=Int8())),
    Method("QSGD", GradientAveraging(N, exchange=QSGD()), paper=ARXIV + "1610.02132"),
    Method("sign", GradientAveraging(N, exchange=Sign()), paper=ARXIV + "1901.09847"),
    Method("top-k", GradientAveraging(N, exchange=TopK(0.01)), paper=ARXIV + "1712.01887"),
    *(Method(f"top-k, {r:.1%}", GradientAveraging(N, exchange=TopK(r))) for r in (0.001, 0.1)),
    Method("sign of steps", GradientAveraging(N, exchange=Sign(), combines="steps")),
    Method("top-k of steps", GradientAveraging(N, exchange=TopK(0.01), combines="steps")),
    # Their papers use SGD. Top-k has the momentum inside of its exchange.
    Method("sign with SGD", GradientAveraging(N, exchange=Sign()), PLAIN, (0.2, 0.5, 1.25)),
    Method(
        "top-k with SGD", GradientAveraging(N, exchange=TopK(0.01, 0.9)), PLAIN, (0.02, 0.05, 0.125)
    ),
    Method("PowerSGD", GradientAveraging(N, exchange=PowerSGD(2)), paper=ARXIV + "1905.13727"),
    *(Method(f"PowerSGD, rank {r}", GradientAveraging(N, exchange=PowerSGD(r))) for r in (4, 8)),
    Method("Adasum", Adasum(N), paper=ARXIV + "2006.02924"),
    Method("DeMo", DeMo(N), SIGNS, paper=ARXIV + "2411.19870"),
    *(Method(f"DeMo, {share:.0%}", DeMo(N, share=share), SIGNS) for share in (0.03, 0.1)),
    Method("local SGD", LocalSGD(N, period=PERIOD), paper=ARXIV + "1805.09767"),
    Method("post-local SGD", PostLocalSGD(N, period=PERIOD), paper=ARXIV + "1808.07217"),
    Method("DiLoCo", DiLoCo(N, **OUTER), paper=ARXIV + "2311.08105"),
    Method("DiLoCo, momentum 0.9", DiLoCo(N, period=PERIOD)),
    Method("MuLoCo", DiLoCo(N, **OUTER), MUON, paper=ARXIV + "2505.23725"),
    Method("Streaming DiLoCo", StreamingDiLoCo(N, **OUTER), paper=ARXIV + "2501.18512"),
    Method("SparseLoCo", SparseLoCo(N, period=PERIOD, share=1 / 32), paper=ARXIV + "2508.15706"),
    *(Method(f"SparseLoCo, 1/{n}", SparseLoCo(N, period=PERIOD, share=1 / n)) for n in (8, 128)),
    Method("NoLoCo", NoLoCo(N, period=PERIOD), paper=ARXIV + "2506.10911"),
    Method("Decoupled DiLoCo", QUORUM, paper=ARXIV + "2604.21428"),
    Method("SPARTA", SPARTA(N, period=16), paper="https://openreview.net/forum?id=stFPf3gzq1"),
    Method("EASGD", EASGD(N, period=PERIOD), paper=ARXIV + "1412.6651"),
    Method("gossip", DecentralizedSGD(N), paper=ARXIV + "1705.09056"),
    Method("gradient push", GradientPush(N), paper=ARXIV + "1811.10792"),
    *(Method(f"DiLoCo, {n} replicas", DiLoCo(n, **OUTER)) for n in (2, 8)),
    *(Method(f"MuLoCo, {n} replicas", DiLoCo(n, **OUTER), MUON) for n in (2, 8)),
)

INTRODUCTION = """
Small transformers learn the bytes of Python's standard library, with about 22 tokens per parameter.
There are 4 replicas, unless a name says otherwise. Methods with a period communicate every 15
steps, and SPARTA sends about as many bytes. The tuned setting is the learning rate: its value is
multiplied by 32 / width.

These runs have 30 to 430 exchanges, and an outer momentum of 0.9 is too slow for the short ones. So
all forms of DiLoCo use 0.6, and one row has the paper's 0.9. This momentum, the common learning
rates and SparseLoCo's share of 1/32 are chosen outside the budget. Periods are not tuned. Top-k and
DeMo send 1 % and PowerSGD has rank 2, unless a name says otherwise.

Replicas use AdamW, except with Muon and DeMo. But sign, top-k, PowerSGD, gossip and others were
published with SGD. Sign and top-k learn badly with AdamW, so they also have a row with SGD.
"""


BASELINE = "synchronous"


def claim(text: str, paper: str, lower: str, higher: str, margin: float = 0.0) -> Claim:
    """Returns what the abstract of a paper says about the losses of two methods."""
    return Claim(text, f"[abstract]({ARXIV}{paper})", (lower,), (higher,), margin)


# "As good as" means here that the loss is at most 1 % higher.
CLAIMS = (
    claim("Muon inside is better than AdamW inside", "2505.23725", "MuLoCo", "DiLoCo"),
    Claim(
        "infrequent communication raises the loss less with Muon",
        f"[abstract]({ARXIV}2505.23725)",
        lower=("MuLoCo", BASELINE),
        higher=("DiLoCo", "synchronous Muon"),
    ),
    Claim(
        "8 replicas instead of 2 raise the loss less with Muon",
        f"[paper]({ARXIV}2505.23725)",
        lower=("MuLoCo, 8 replicas", "DiLoCo, 2 replicas"),
        higher=("DiLoCo, 8 replicas", "MuLoCo, 2 replicas"),
    ),
    claim("sparse 2-bit exchange keeps DiLoCo's loss", "2508.15706", "SparseLoCo", "DiLoCo", 1),
    claim("DiLoCo is as good as synchronous", "2311.08105", "DiLoCo", BASELINE, 1),
    claim("streaming is as good as DiLoCo", "2501.18512", "Streaming DiLoCo", "DiLoCo", 1),
    claim("a quorum is as good as all workers", "2604.21428", "Decoupled DiLoCo", "DiLoCo", 1),
    claim("pairs converge faster than DiLoCo", "2506.10911", "NoLoCo", "DiLoCo"),
    claim("DeMo is as good as AdamW", "2411.19870", "DeMo", BASELINE, 1),
    claim(
        "PowerSGD is as good as exact gradients, here with AdamW",
        "1905.13727",
        "PowerSGD",
        BASELINE,
        1,
    ),
    claim(
        "top-k is as good as exact gradients, here with AdamW", "1712.01887", "top-k", BASELINE, 1
    ),
    claim("Adasum is better than the mean", "2006.02924", "Adasum", BASELINE),
    claim("local SGD is as good as synchronous", "1805.09767", "local SGD", BASELINE, 1),
    claim("post-local SGD is better than synchronous", "1808.07217", "post-local SGD", BASELINE),
    claim("gradient push is as good as synchronous", "1811.10792", "gradient push", BASELINE, 1),
)


def size(name: str, layers: int, width: int, steps: int, batch: int) -> Size:
    """Returns a size with about 22 tokens per parameter. Learning rates fall with the width."""
    model = TransformerConfig(
        layers=layers,
        width=width,
        heads=width // 16,
        positions="rotary",
        normalization="rms",
        initial_deviation=0.45 * width**-0.5,
    )
    return Size(name, model, steps, batch, rate=32 / width)


comparison = Comparison(
    title="Low-communication training, compared",
    introduction=INTRODUCTION,
    base=Experiment(
        data=TextConfig(source="python_stdlib", tokenizer="byte", context=64),
        optimizer=AdamW(warmup_steps=WARMUP, weight_decay=0.1, beta2=0.99),
        mesh=MeshConfig(replica=-1, data=1),
        run=RunConfig(evaluate_batches=16, sample_tokens=0, tensorboard=False),
    ),
    methods=METHODS,
    sizes=(
        size("33k", layers=2, width=32, steps=720, batch=16),  # the default
        size("10k", layers=2, width=16, steps=450, batch=8),
        size("115k", layers=2, width=64, steps=1260, batch=32),
        size("360k", layers=3, width=96, steps=1980, batch=64),
        # These two read the 10 MB of text 3 and 11 times. Consider a larger one.
        size("1.3M", layers=4, width=160, steps=3420, batch=128),
        size("4.8M", layers=6, width=256, steps=6480, batch=256),
    ),
    # An LSTM compiles faster than a transformer.
    quick=Size("quick", LSTMConfig(layers=1, width=16), steps=30, batch=8),
    values=(0.008, 0.016, 0.032),
    widenings=4,
    seeds=(1, 2, 3),
    claims=CLAIMS,
    scaling=(
        *(Scaling(name, (name,)) for name in (BASELINE, "synchronous Muon")),
        *(
            Scaling(name, (f"{name}, 2 replicas", name, f"{name}, 8 replicas"))
            for name in ("DiLoCo", "MuLoCo")
        ),
    ),
)
