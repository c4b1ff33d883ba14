"""One grammar of ordinary training steps, for the passes, the methods and the entry points.

    python -m tests.laws.random_steps FIRST COUNT --log verdicts.jsonl

models.py       the networks, with loops that return a penalty, a key and a counter
grammar.py      what a draw consists of, and the step and the batches that it stands for
by_hand.py      each method as a plain loop around that step, with JAX's own gradient
comparison.py   runs both sides on several unlike batches, and checks that the drawn pass has fired
"""
