"""The gradient of a training step. `step.py` applies all passes in their order."""
