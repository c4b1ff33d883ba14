"""Faster or safer forms of single convolutions and matmuls, with the same results."""
