"""Runs the operations that treat each token alone on a list of the tokens that count.

    tokens [rows, length] -> list [capacity] -> layers -> a shorter list of targets -> LM head
                                  attention: list -> rows -> list

    axes.py        finds the axes of examples and tokens, by the table of dimensions
    mixtures.py    hides the sort of a mixture of experts from that search
    lists.py       chooses the values that are lists
    bounds.py      computes from the masks where a value is zero, or is hidden from a softmax
    liveness.py    computes from these bounds which tokens reach a result
    prefixes.py    computes which tokens are equal to those of another row
    execution.py   runs the program on the lists
    windows.py     runs attention on CPUs without most of its padding
    program.py     applies all that to one program
    steps.py       finds these programs in a step, and repeats a batch that has not fitted

The proofs are small programs that run in each step, on the real masks. So they assume nothing about
their form. `gradients/padding_probe.py` chooses the capacity.
"""
