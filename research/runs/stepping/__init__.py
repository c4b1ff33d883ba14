"""Training by hand: a `Stepper` takes the steps of an `UnsavedRun`, which `saving.py` writes."""
