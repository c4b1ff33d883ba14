"""Passes that give a plain model our precision and kernels. Each rewrites the forward pass."""
