"""The storage of a run: its folder, metrics, checkpoints, and snapshots in host memory.

`checkpoints` saves, restores and deletes checkpoints on the disk. For a run at an address such as
s3://bucket/runs/first, each host has only its own `shards`. `remote_checkpoints` uploads them, and
`remote_runs` fetches them.
"""
