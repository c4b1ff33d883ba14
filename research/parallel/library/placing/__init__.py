"""Where the weights, the optimizer's state and the other arguments of a step lie."""
