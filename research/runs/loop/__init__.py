"""The training loop, with its hooks.

`Loop` runs the step function of any algorithm. `research.run_folder` has the checkpoints,
snapshots and logs from which a run can be resumed.
"""
