"""The maximal update parametrization (μP), which carries tuned settings over to a larger model.

parametrization.py   the rules: a role and factors for each weight, and what applies them
derivation.py        finds the roles from a base model and a larger one
products.py          finds the constants in a model, and the weights that can absorb another one
dependencies.py      finds out whether the rules cover an optimizer
graph.py             evaluates a traced program, and keeps the results of its contractions
activations.py       finds the layers among these, for the coordinate check
running.py           applies the factors inside of the optimizers of a run
"""
