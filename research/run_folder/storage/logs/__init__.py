"""The metrics that runs have logged, and the best steps and groups of seeds that they show."""
