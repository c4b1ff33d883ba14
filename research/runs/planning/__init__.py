"""`inspect` and `plan`: the cost of a step and the fastest mesh, found without training."""
