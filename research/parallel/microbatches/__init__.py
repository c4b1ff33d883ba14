"""Divides any function of a batch into microbatches, with the results of the whole batch.

These files follow each other:

    tracing.py     traces the function once, for the whole batch
    phases.py      sorts its equations: before the microbatches, in them, or after them
    alone.py       lets each microbatch compute by itself what mixes examples inside of the network
    own_draws.py   gives those equations the random numbers of their examples
    planning.py    chooses among these ways

`row_sums.py` serves the objectives of runs, which return sums already. `rows.py` tells whether a
model keeps its examples apart.
"""
