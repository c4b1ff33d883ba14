"""The parts of `public_models.py`.

`models` lists the models, and `installation` installs their collections. Each collection has an
adapter, `of_<collection>`, which turns a name into a `problem.Problem`. `measures` runs Reigen on a
problem, `programs` reads the kernels from its traced program, and `page` writes the results.
"""
