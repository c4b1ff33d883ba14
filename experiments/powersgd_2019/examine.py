"""Trains rank 1 and SGD three times as long, to see whether their gap comes from the short run.

python experiments/powersgd_2019/examine.py
"""

from pathlib import Path

from research import create_virtual_devices, train
from research.tools.reproduction.definition import Run, load_reproduction

if __name__ == "__main__":
    create_virtual_devices(4)
    variants = load_reproduction(Path(__file__).with_name("experiment.py")).variants(False)
    for seed in (0, 1):
        for name in ("SGD", "rank 1"):
            place = f"examine/{name}-seed{seed}"
            folder = train(variants[name], place, if_exists="resume", steps=1260, seed=seed)
            print(f"result: {name}, seed {seed}: accuracy {Run(folder, seed).test('accuracy'):.1%}")
