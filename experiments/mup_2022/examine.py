"""Tries lower rates for the widest DiLoCo without μP, whose best rate is the lowest of the grid.

python experiments/mup_2022/examine.py
"""

from experiment import GRID, losses

if __name__ == "__main__":
    grid, width = GRID._replace(exponents=(-11, -10, -9)), GRID.widths[-1]
    means = losses(grid, "DiLoCo", width, base=width).mean(axis=0)
    for exponent, mean in zip(grid.exponents, means, strict=True):
        print(f"result: rate 2^{exponent}: validation loss {mean:.4f}")
