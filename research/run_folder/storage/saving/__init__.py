"""The checkpoints of a run: it saves, restores, uploads and deletes them."""
