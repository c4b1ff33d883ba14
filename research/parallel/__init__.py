"""The device mesh, the sharding of arrays over it, and the kinds of parallelism within one model.

Models do not depend on the devices. `MeshConfig` arranges the devices in a mesh. `LAYOUT` maps the
logical axes of arrays to mesh axes, and XLA's partitioner inserts the communication.

Start with `spmd/layout.py`. `rewrites/order.py` lists all passes, and `gradients/step.py` builds a
gradient, for a run (`research/recipe/`) and for `research.shard` (`library/`). Each folder imports
only those below it in the list of `docs/structure.md`.
"""
