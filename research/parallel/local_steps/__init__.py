"""A user's step as a pure function with the roles of its arrays, around which an algorithm runs.

local_step.py     the function that an algorithm calls for a replica, a client or an example
roles.py          which arrays are the state, the keys and the batch
weights.py        which arrays are trained, and which others are copies of them
doubtful_roles.py the arrays that an algorithm would give a wrong role
results.py        how the results of the replicas combine into those of the whole batch
round_results.py  how the results of the local steps of a round combine
direction.py      whether an update descends its gradient as it is
masks.py          the program of a whole batch, masked to fewer examples or tokens
sizes.py          the numbers of that program that follow the shape of its batch
dataflow.py       the inputs from which each value of a step is computed
terms.py          the inputs that reach a value entry by entry, as a weight reaches its update
statistics.py     which values are sums, means or extremes over the examples
"""
