"""Snapshots of the state in the memory of the hosts, from which restarted processes continue."""
