"""The resources of a host: accelerators, CPU, network, and JAX's internals."""
