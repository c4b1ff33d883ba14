"""Evaluation: loss and accuracy, also by client, and the scores and calibration of ensembles."""
