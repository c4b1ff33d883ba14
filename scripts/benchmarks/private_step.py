"""Compares a step of DP-SGD with the same step without privacy, and with Opacus, for six models.

    python scripts/benchmarks/private_step.py [--models transformer vit] [--estimate] [--quick]

Reigen gets each model with no option, as a step of `research.jit` and as a run. Its private steps
draw Poisson samples, and their times include that. Opacus gets a model with the same layers and one
fixed batch of the average size, and the faster of its two modes counts. All sides use Adam, and
take turns on one core. A time is the mean of a block of steps, since samples differ in size.

`--estimate` times nothing. It compiles both steps of larger models in bfloat16 for an absent H200,
and compares what `research.inspect` estimates. That needs the extra `gpu-compiler`.
"""

import argparse
import importlib.util
import statistics
import warnings
from collections.abc import Callable, Iterator
from functools import partial
from itertools import repeat

import jax
import optax
from harness import contestants, results, workers
from harness.private.in_jax import Model, model_of
from harness.private.sizes import ON_CPUS, ON_GPUS, TINY, Examples, Sizes, examples

import research
from research.algorithms import DPSGD
from research.base import Tree

RATE = 1e-4
BATCHES = 50
"""The size of the data, in batches."""
STEPS = 1000
"""The length of the training for which the noise is chosen."""
PRIVATE = DPSGD(epsilon=8.0, delta=1e-6)
Step = Callable[[], object]


def main() -> None:
    """Measures, prints a table and writes the result."""
    parser = results.parser(__doc__)
    parser.add_argument("--models", nargs="+", choices=ON_CPUS, help="all, or one if --quick")
    parser.add_argument("--rounds", type=int, default=5, help="blocks of each side (5)")
    parser.add_argument("--steps", type=int, default=3, help="steps in a block (3)")
    parser.add_argument("--estimate", action="store_true", help="estimate steps on an H200")
    options = parser.parse_args()
    if options.quick:
        options.rounds, options.steps = 2, 1
    options.models = options.models or (["vit"] if options.quick else [*ON_CPUS])
    contestants.require_torch("install it with pip")
    workers.confine(workers.available_cpus()[-1:])
    warnings.filterwarnings("ignore")  # Opacus warns of its hooks and of its generator

    before = results.provenance(threads=1)
    compare = estimate if options.estimate else measure
    measured = {name: compare(name, options) for name in options.models}
    results.table_of_ratios(measured)
    result = {"benchmark": "private_step", "provenance": results.with_final_load(before)}
    file = "private_step_on_h200" if options.estimate else "private_step_1_thread"
    results.write(file, result | {"models": measured}, options)


def measure(name: str, options: argparse.Namespace) -> dict[str, Tree]:
    """Returns the times of all sides for one model, and their ratios."""
    sizes = TINY[name] if options.quick else ON_CPUS[name]
    data = examples(name, sizes, BATCHES * sizes.batch)
    batch = Examples(*(array[: sizes.batch] for array in data))
    model = model_of(name, sizes, batch.inputs)
    peers = dict(opacus_steps(name, sizes, batch, model))
    steps = {
        "step": OwnStep(model, batch),
        "private step": OwnStep(model, batch, data),
        "run": step_of_run(model, data, batch=sizes.batch),
        "private run": step_of_run(model, data, batch=sizes.batch, algorithm=PRIVATE),
        **peers,
    }
    for step in steps.values():
        workers.timed(step, 2)
    blocks = {side: partial(mean_times, step, options.steps) for side, step in steps.items()}
    timings = workers.interleave(blocks, options.rounds)
    sides = {side: results.summary(timing) for side, timing in timings.items()}

    pairs = {"step": ("private step", "step"), "run": ("private run", "run")}
    if peers:
        fastest = min(peers, key=lambda side: sides[side]["cpu_seconds"]["median"])
        pairs["speed beside Opacus"] = fastest, "private step"
    ratios = {
        ratio: results.paired_ratio(timings[above].cpu, timings[below].cpu)
        for ratio, (above, below) in pairs.items()
    }
    times = (f"{side} {1e3 * each['cpu_seconds']['median']:.0f} ms" for side, each in sides.items())
    print(f"{name}: {', '.join(times)}", flush=True)
    return {"sizes": sizes._asdict(), "sides": sides, "ratios": ratios}


def estimate(name: str, options: argparse.Namespace) -> dict[str, Tree]:
    """Returns the estimated time and memory of both steps on an H200, and their ratios."""
    sizes = TINY[name] if options.quick else ON_GPUS[name]
    data = examples(name, sizes, BATCHES * sizes.batch)
    batch = Examples(*(array[: sizes.batch] for array in data))
    model = model_of(name, sizes, batch.inputs)
    sides = {}
    for side, source in ("step", None), ("private step", data):
        step = OwnStep(model, batch, source, dtype="bfloat16")
        found = research.inspect(step.jitted, *step.arguments(), topology="h200:1")
        sides[side] = {"time": found.time.total, "memory": found.memory.total}
        print(f"{name}, {side}: {1e3 * found.time.total:.1f} ms, {found.memory.total / 1e9:.1f} GB")
    plain, private = sides.values()
    ratios = {cost: {"median": private[cost] / plain[cost]} for cost in plain}
    return {"sizes": sizes._asdict(), "sides": sides, "ratios": ratios}


def mean_times(step: Step, count: int) -> tuple[list[float], list[float]]:
    """Returns the mean wall time and the mean CPU time of so many steps."""
    wall, cpu = workers.timed(step, count)
    return [statistics.mean(wall)], [statistics.mean(cpu)]


def loss_of(model: Model) -> Callable[..., jax.Array]:
    """Returns the mean cross entropy of a `model`."""

    def loss(weights: Tree, batch: tuple[jax.Array, jax.Array], frozen: Tree = None) -> jax.Array:
        inputs, labels = batch
        logits = model.logits(weights, inputs, frozen)
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()

    return loss


class OwnStep:
    """A step of `research.jit` with its state. It is private if it has `data` to draw from."""

    def __init__(self, model: Model, batch: Examples, data: Examples | None = None, **options: str):
        optimizer = optax.adam(RATE)

        def create() -> Tree:
            weights = model.create()
            return [weights, optimizer.init(weights)]

        def update(state: Tree, batch: Examples, frozen: Tree) -> tuple[Tree, jax.Array]:
            weights, moments = state
            loss, gradients = research.value_and_grad(loss_of(model))(weights, batch, frozen)
            updates, moments = optimizer.update(gradients, moments)
            return [optax.apply_updates(weights, updates), moments], loss

        self._frozen = model.frozen
        if data is None:
            self.jitted = research.jit(update, donate_argnums=0, **options)
            self._state = create()
            self._batches = repeat(batch)
        else:
            self.jitted = research.jit(update, donate_argnums=0, algorithm=PRIVATE, **options)
            self._state = self.jitted.init(create, batch, model.frozen)
            self._batches = self.jitted.batches(self._state, data, steps=STEPS, public_weights=True)

    def arguments(self) -> tuple[Tree, ...]:
        """Returns those of the next call."""
        return self._state, next(self._batches), self._frozen

    def __call__(self) -> None:
        self._state, _ = jax.block_until_ready(self.jitted(*self.arguments()))


def step_of_run(model: Model, data: Examples, **settings: object) -> Step:
    """Returns a step of a run with these `settings`."""
    experiment = research.Experiment.from_loss(
        loss_of(model), model.create(), tuple(data), frozen=model.frozen, steps=STEPS, **settings
    )
    experiment = experiment.replace({"run.public_weights": "algorithm" in settings})
    return research.Stepper(experiment, optimizer=optax.adam(RATE)).step


def opacus_steps(
    name: str, sizes: Sizes, batch: Examples, model: Model
) -> Iterator[tuple[str, Step]]:
    """Yields the step of each mode of Opacus, if it is installed."""
    from harness.private import in_torch

    if importlib.util.find_spec("opacus") is None:
        print("Opacus is not installed, so it is left out")
        return
    size = optax.tree.size(jax.eval_shape(model.create))
    for mode in "hooks", "ghost":
        module = in_torch.MODULES[name](sizes)
        if in_torch.num_trained(module) != size:
            raise SystemExit(f"{name} has {size} weights, but {in_torch.num_trained(module)} there")
        # The gradients of all examples for all tables would need 40 GB.
        if mode == "ghost" or name != "recommender":
            yield f"Opacus, {mode}", in_torch.opacus_step(module, batch, mode, RATE)


if __name__ == "__main__":
    main()
