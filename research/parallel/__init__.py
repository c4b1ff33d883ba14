"""The device mesh, the sharding of arrays over it, and the kinds of parallelism within one model.

Models do not depend on the devices. `MeshConfig` arranges the devices in a mesh. `LAYOUT` maps the
logical axes of arrays to mesh axes, and XLA's partitioner inserts the communication.

Start with `layout.py`. `library/sharded_loss.py` applies the transformations of `research.shard` in
their order. A run does not go through that file: `research/learner/` composes its step.
"""
