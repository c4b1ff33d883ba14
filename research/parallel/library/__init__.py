"""`research.shard`, from the outside in.

shard.py           the function, which checks its arguments           options.py, settings.py
choice/            the plan for a loss without a mesh
sharded.py         the object that it returns
mesh_step.py       the `jit` of a whole step, also for `research.jit`  step_shardings.py, objects.py
creation.py        an initialization, in which each kind of weight compiles once
shortcuts.py       its known calls, which go straight to JAX
user_loss.py       the user's function, with its weights in a list    trees.py, explicit_axes.py
placement.py       the sharding of each weight                        frozen_weights.py
tree_shardings.py  the shardings of other trees, such as an optimizer's state
sharded_loss.py    the loss as a sum, which `gradients/` computes
single_examples.py the loss of one example under a `vmap`
meshes.py          the user's mesh, and the mesh of a caller
around_loss.py     what a step does around the loss: its calls, and the state that it copies
comparison.py      `check`, against plain JAX on one device           differences.py
zero_gradients.py  what keeps `check` from comparing two zeros
"""
