"""Where the time of a run goes: its goodput, its utilization, and the pace of its processes."""
