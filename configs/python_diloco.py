"""A small language model of Python by four replicas that synchronize every 50 steps: no download.

    research train configs/python_diloco.py
    research train configs/python_diloco.py --cpu-devices 4

DiLoCo (Douillard et al. 2023, arXiv:2311.08105): inner AdamW with warm-up and cosine, outer
Nesterov with the paper's rate and momentum, 586 tokens a parameter. Its 10,000 steps take 4 to 8
minutes on one core. `research reproduce diloco_2023` validates on all of `python_stdlib`, whose
repeated passages lower the loss. There it reaches 1.384, and averaging gradients in every step, at
a rate of its own, reaches 1.378 with 50 times the bytes. Larger models or shorter runs are further
apart: replicas that rarely synchronize start more slowly.

One device computes the four replicas one after another, and four devices have one each.
`--mesh.fsdp 2 --cpu-devices 8` shards each over two.
"""

from research import (
    AdamW,
    Experiment,
    MeshConfig,
    RunConfig,
    TextConfig,
    TransformerConfig,
)
from research.algorithms import DiLoCo

experiment = Experiment(
    model=TransformerConfig(layers=2, width=32, heads=2, initial_deviation=0.08, unroll=2),
    data=TextConfig(source="python_stdlib_clean", tokenizer="byte", context=64, batch=32),
    optimizer=AdamW(
        learning_rate=5e-3, warmup_steps=100, final_learning_rate=5e-5, weight_decay=0.1, beta2=0.99
    ),
    algorithm=DiLoCo(replicas=4, period=50, outer_learning_rate=0.7, outer_momentum=0.9),
    mesh=MeshConfig(replica=-1, data=1),
    run=RunConfig(steps=10_000, log_every=100, evaluate_every=2500, checkpoint_every=2500),
)
