"""The migrations that need the logs or checkpoints of a run. `research.migrations` has the rest."""
