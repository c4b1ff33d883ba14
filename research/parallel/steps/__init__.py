"""`research.jit`: finds the losses in a user's whole step, and gives each one to `library/`.

jit.py             the step that the user calls
replaced_jits.py   the options of `jax.jit`, `nnx.jit` and `filter_jit`; `check`'s reference
scalars.py         which Python flags and numbers among the arguments are traced
initial_state.py   the trace of the function that creates the state
lowered.py         the lowered and the compiled step
gradient.py        `research.value_and_grad`, which asks the step around it how to differentiate
modules.py         NNX modules that change in place, and the settings in Equinox modules
unbuilt.py         pytrees whose constructor needs real arrays
survey.py          a first trace with shapes: the losses, and where their inputs come from
lifting.py         a closure as `loss(weights, batch, *others)`
examples.py        the inputs of a program that hold its examples
as_written.py      mixed precision and sharded weights for a loss that cannot be rewritten
planner.py         one plan for all losses of a step, on the mesh of its arrays
"""
