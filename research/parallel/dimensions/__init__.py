"""Proves which operations of a traced program can run on a part of its rows, and runs them there.

*Rows* are the positions along one factor of a dimension, such as the examples or the tokens.

    rules.py         the table: how each primitive maps the dimensions of operands to results
    splits.py        where an array has its rows, and what the table says about one equation
    proof.py         the same for a whole program, with its calls, loops and custom derivatives
    steps.py         the result of a proof, and the steps that some of its values need
    execution.py     runs these steps on a part of the rows
    propagation.py   only where the rows lie, also after they have mixed
    tokens.py        which axis of a batch has the tokens, and where they lie in all other values
    along_tokens.py  the dimension that devices split instead, where an operation needs all tokens
    known_splits.py  the operations that XLA computes rightly along a split axis
    safe_splits.py   right forms of all other operations
    work.py          the multiplications of an equation

Two idioms move rows and put them back, which no rule of a single primitive can show:

    sorted_rows.py   a sort by expert, and its inverse
    row_lookups.py   `x[arange(n), index]`

`proof.follow(jaxpr, splits, count).fact(variable)` says where any variable has its rows.
"""
