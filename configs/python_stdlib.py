"""A small language model of Python, from the source of the standard library: no download.

    research train configs/python_stdlib.py --cpu-devices 8

`make train` runs 160 steps of it on the mesh data 2 × tensor 2 × stage 2.

0.84 M parameters on bytes, on all devices. Expect the loss to fall from 5.7 to about 2 nats a byte
in 300 steps, some minutes on 2 cores, and text at the end that has Python's shape.
"""

from research import (
    AdamW,
    Experiment,
    RunConfig,
    TextConfig,
    TransformerConfig,
)

experiment = Experiment(
    model=TransformerConfig(layers=4, width=128, heads=4, initial_deviation=0.05),
    data=TextConfig(source="python_stdlib_clean", tokenizer="byte", context=128, batch=16),
    optimizer=AdamW(
        learning_rate=2e-3, warmup_steps=20, final_learning_rate=2e-4, weight_decay=0.1, beta2=0.99
    ),
    run=RunConfig(
        steps=300, log_every=10, evaluate_every=100, evaluate_batches=20, checkpoint_every=100
    ),
)
