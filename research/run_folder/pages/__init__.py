"""Pages of runs for a browser: `index.html` in each run folder, and one for all runs.

They need no server and no network. The scripts are in `static/`, with uPlot, which draws the curves
(Leon Sorokin, MIT license).
"""
