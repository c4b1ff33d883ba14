"""`research.shard`, from the outside in.

shard.py       the function, which checks its arguments      options.py, settings.py, meshes.py
choice/        the plan for a loss without a mesh            chosen.py, trial_step.py
sharded.py     the object that `shard` returns
whole_steps/   the `jit` of a whole step, also for `research.jit`
losses/        the user's function as a sum, which `gradients/` computes
placing/       the sharding of each weight, and of trees such as an optimizer's state
checking/      `check`, against plain JAX on one device
"""
