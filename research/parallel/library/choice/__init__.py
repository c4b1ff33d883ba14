"""Chooses the mesh, the microbatches, the stage of ZeRO and remat for a loss without a `mesh`.

counts.py     one trace gives the FLOPs, the activations, and what `tensor` would split and send
ranking.py    formulas give the time and the memory of every plan
choosing.py   the best plan that keeps the results, and those that take over if it does not fit
"""
