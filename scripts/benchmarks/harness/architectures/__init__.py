"""The parts of `architectures.py`.

`models` lists the models. Each collection has an adapter, `of_<collection>`, with a function for
each model that returns its `problem.Problem`. `measures` runs Reigen on a problem, and `page`
writes the results.
"""
