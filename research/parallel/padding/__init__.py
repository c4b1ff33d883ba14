"""Proves which tokens of an example reach no result, and runs the example without them.

    axes.py        finds the axes of tokens in the program of one example
    windows.py     runs that program on a window of neighboring tokens
    bounds.py      computes from the masks where a value is zero, or is hidden from a softmax
    liveness.py    computes from these bounds which window the example needs
    examples.py    applies them to the program of a microbatch, and chooses the lengths

The proof is a small program that runs in each step, on the real masks. So it assumes nothing about
their form. `gradients/shortened.py` sorts the examples by its result.
"""
