"""The six models of `private_step.py`."""
