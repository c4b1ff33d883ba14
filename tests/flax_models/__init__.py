"""Models in the styles of Flax's guides. Nothing in this folder imports `research`."""
