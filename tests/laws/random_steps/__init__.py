"""One grammar of ordinary training steps, for the passes, the methods and the entry points.

    python -m tests.laws.random_steps FIRST COUNT --log verdicts.jsonl

models.py       networks with a loss for each example, and loops that return a penalty and a key
blocks.py       Flax models with the idioms of real ones, and optimizers that read their paths
expressions.py  losses that mix examples, draw numbers, loop and branch
kernels.py      attention and LM heads
padded.py       transformers that hide or read their padding
lookups.py      large tables, and optimizers that move only the read rows or all
grammar.py      what a draw consists of, and the step and the batches that it stands for
by_hand.py      each method as a plain loop around that step, with JAX's own gradient
comparison.py   runs both sides on several unlike batches, and checks that the drawn pass has fired
"""
