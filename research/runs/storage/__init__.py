"""What the folder of an experiment means: its origin, identity, privacy guarantee and tables.

`research.run_folder.storage` has the files that every run needs, such as checkpoints and metrics.
"""
