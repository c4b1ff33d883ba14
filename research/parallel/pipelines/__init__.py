"""Cuts a program into parts, and runs these with remat or on pipeline stages.

equal layers      graph.py, kinds.py, cutting.py, scan_cut.py → parts.py → layer_scan.py
unequal pieces    flat.py → recomputation.py for remat
                          → pieces.py, packing.py, piece_stages.py for stages
which of both     work.py estimates the busiest stage
schedules         orders.py → schedules.py → ticks.py
running them      stages.py → pipeline.py → executor.py, passes.py
"""
