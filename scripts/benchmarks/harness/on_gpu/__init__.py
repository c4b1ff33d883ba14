"""The workloads of `gpu.py`, and the workers that train them in JAX and in PyTorch."""
