"""Compares random steps with plain JAX, and counts the verdicts."""

import argparse
import json
from collections import Counter
from pathlib import Path

import jax

import research
from tests.laws.random_steps.comparison import smallest, verdict
from tests.laws.random_steps.grammar import SUBJECTS, draw


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int)
    parser.add_argument("count", type=int)
    parser.add_argument("--log", type=Path, required=True, help="a repeated command continues it")
    parser.add_argument("--check", action="store_true", help="also ask each step to check itself")
    parser.add_argument("--subject", choices=SUBJECTS, help="draw only such steps")
    parser.add_argument("--shrink", action="store_true", help="log the words that a fault needs")
    options = parser.parse_args()
    research.create_virtual_devices(8)
    options.log.touch()
    records = [*map(json.loads, options.log.read_text().splitlines())]
    verdicts = {record["seed"]: record["verdict"] for record in records}
    for seed in range(options.first, options.first + options.count):
        if seed in verdicts:
            continue
        case = draw(seed, options.subject)
        if options.check and case.jit in ("sharded", "research"):
            case = case._replace(habits=(*case.habits, "check"))
        with options.log.open("a") as log:
            # This line stays the last one of its seed if the draw hangs or ends the process.
            print(json.dumps({"seed": seed, "verdict": "ended"}), file=log, flush=True)
            verdicts[seed], detail = verdict(case)
            if options.shrink and verdicts[seed] in ("wrong", "crashed"):
                case = smallest(case, verdicts[seed])
            record = {"seed": seed, "verdict": verdicts[seed], "draw": case, "detail": detail}
            print(json.dumps(record), file=log)
        jax.clear_caches()
    print(dict(Counter(verdicts.values())))


if __name__ == "__main__":
    main()
