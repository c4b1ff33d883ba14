"""Chooses the mesh, the microbatches, the stage of ZeRO and remat for a loss without a `mesh`.

matmuls.py    the matmuls of a traced loss, with their FLOPs and their activations
counts.py     their sums, and what each mesh axis would split
plans.py      the plans that are possible
ranking.py    formulas give the time and the memory of every plan
links.py      the time of messages on the links of a cluster
machine.py    the rates and the memory of the devices
choosing.py   the best plan that keeps the results, and those that take over if it does not fit
timing.py     a stopwatch picks among the best few
widths.py     how many clients, replicas or private examples run side by side
"""
