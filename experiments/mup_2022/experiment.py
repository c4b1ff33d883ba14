"""μP: the best learning rate of an unedited Flax transformer, over 8 times the width.

    research reproduce mup_2022

Yang et al. 2022, arXiv:2203.03466. The 360 trainings are short, so they are a loop of this file
around `derive_mup`, whose program takes the rate and the seed as inputs. The best rate is that with
the lowest mean validation loss over the seeds.
"""

import hashlib
import json
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen as nn

from research import TextConfig, Tree
from research.algorithms.replicated.diloco import outer_step
from research.base.cache import cache_folder
from research.base.paths import source_files
from research.optimizers import derive_mup
from research.optimizers.matrix_parameters import hidden_matrices, with_forms
from research.optimizers.muon import Muon
from research.runs.plots.picture import SERIES
from research.tools.reproduction.reproduce import Measurement, OwnLoop, Reproduction, Results

if TYPE_CHECKING:
    from matplotlib.axes import Axes

DATA = TextConfig(source="tiny_shakespeare", tokenizer="character", context=32)
METHODS = "AdamW", "Muon", "DiLoCo"
SEEDS = 1, 2, 3
BASE, HEAD_DIM, VOCABULARY = 16, 8, 65
BATCH, REPLICAS, PERIOD = 8, 2, 10  # DiLoCo's replicas share the batch
WEIGHT_DECAY, CLIP = 0.1, 1.0


class Grid(NamedTuple):
    """The trainings of one method."""

    widths: tuple[int, ...]
    exponents: tuple[int, ...]  # the rates are their powers of 2
    seeds: tuple[int, ...]
    steps: int


GRID = Grid((BASE, 32, 64, 128), tuple(range(-9, -1)), SEEDS, steps=200)
QUICK = Grid((BASE, 32), (-7, -6), SEEDS[:1], steps=PERIOD)


class Transformer(nn.Module):
    """Flax's own layers with their default initializers. It knows nothing of μP."""

    width: int

    @nn.compact
    def __call__(self, tokens: jax.Array) -> jax.Array:
        x = nn.Embed(VOCABULARY, self.width)(tokens)
        x += nn.Embed(DATA.context, self.width)(jnp.arange(DATA.context))
        for _ in range(2):
            attention = nn.MultiHeadDotProductAttention(self.width // HEAD_DIM)
            x += attention(nn.LayerNorm()(x), mask=nn.make_causal_mask(tokens))
            x += nn.Dense(self.width)(nn.gelu(nn.Dense(2 * self.width)(nn.LayerNorm()(x))))
        return nn.Dense(VOCABULARY)(nn.LayerNorm()(x))


def loss(width: int, weights: Tree, batch: Tree) -> jax.Array:
    """Returns the mean cross-entropy of the next characters."""
    logits = Transformer(width).apply(weights, batch["inputs"])
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch["targets"]).mean()


def init(width: int, key: jax.Array) -> Tree:
    """Returns the weights as Flax initializes them."""
    return Transformer(width).init(key, jnp.zeros((1, DATA.context), jnp.int32))


@cache
def examples(split: str, count: int, seed: int) -> Tree:
    """Returns random sequences of a split, [count, context] each."""
    source = getattr(DATA.load(), split)
    rows = source.rows(np.random.default_rng(seed).integers(len(source), size=count))
    return {name: rows[name] for name in ("inputs", "targets")}


class Trained(NamedTuple):
    """The end of a training."""

    weights: Tree
    losses: jax.Array  # [steps]


def training_data(steps: int, seed: int) -> Tree:
    """Returns the training data of a seed, [steps, batch, context] each."""
    data = examples("train", steps * BATCH, seed)
    return jax.tree.map(lambda x: x.reshape(steps, BATCH, -1), data)


def train(
    method: str, width: int, base: int, steps: int, rate: jax.Array, key: jax.Array, data: Tree
) -> Trained:
    """Trains on the batches `data`, with the schedule of a training that has `steps` of them.

    With `base` equal to `width`, the model trains as it is written.
    """
    weights, own_loss = init(width, key), partial(loss, width)
    batch = jax.tree.map(lambda x: x[0], data)
    with jax.core.eval_context():  # the base model's weights are measured now
        shapes = jax.eval_shape(lambda *trees: trees, weights, batch)
        mup = derive_mup(
            own_loss, *shapes, base_weights=partial(init, base), base_loss=partial(loss, base)
        )

    def schedule(step: jax.Array) -> jax.Array:  # a tenth of warm-up, and a linear decay to 0
        return rate * jnp.minimum(10 * (step + 1) / steps, (steps - step) / (0.9 * steps))

    if method == "Muon":
        forms = hidden_matrices(jax.make_jaxpr(own_loss)(weights, batch).jaxpr, weights)
        muon = Muon(weight_decay=WEIGHT_DECAY).transformation(schedule)
        optimizer = mup.optimizer(with_forms(muon, forms | {"*": "adam"}), CLIP, muon="rms")
    else:
        decays = jax.tree.map_with_path(lambda path, _: path[-1].key == "kernel", weights)
        adamw = optax.adamw(schedule, weight_decay=WEIGHT_DECAY, mask=decays)
        optimizer = mup.optimizer(adamw, CLIP)

    def step(carry: Tree, batch: Tree) -> Tree:
        weights, state = carry
        value, gradients = jax.value_and_grad(own_loss)(weights, batch)
        updates, state = optimizer.update(gradients, state, weights)
        return (optax.apply_updates(weights, updates), state), value

    weights = mup.initialize(weights)
    state = optimizer.init(weights)
    if method != "DiLoCo":
        (weights, _), values = jax.lax.scan(step, (weights, state), data)
        return Trained(weights, values)

    def one_round(carry: Tree, batches: Tree) -> Tree:
        start, velocity, states = carry

        def local_steps(own: Tree) -> Tree:
            return jax.lax.scan(step, (start, own[0]), own[1])

        (ends, states), values = jax.lax.map(local_steps, (states, batches))
        delta = jax.tree.map(lambda w, end: w - end.mean(axis=0), start, ends)
        start, velocity = outer_step(start, velocity, delta, learning_rate=0.7, momentum=0.9)
        return (start, velocity, states), values.mean(axis=0)

    # [round, replica, step, batch, context]
    shape = -1, REPLICAS, PERIOD, BATCH // REPLICAS, DATA.context
    rounds = jax.tree.map(lambda x: x.reshape(shape), data)
    states = jax.tree.map(lambda x: jnp.stack([x] * REPLICAS), state)
    velocity = optax.tree.zeros_like(weights)
    (weights, _, _), values = jax.lax.scan(one_round, (weights, velocity, states), rounds)
    return Trained(weights, values.ravel())


@cache
def losses(grid: Grid, method: str, width: int, base: int) -> np.ndarray:
    """Returns the validation losses [seeds, rates]. Finished seeds of the same code are cached, so
    an interrupted command continues."""
    code = b"".join(file.read_bytes() for file in (*source_files(), Path(__file__)))

    @jax.jit
    def final_loss(rate: jax.Array, key: jax.Array, data: Tree, held_out: Tree) -> jax.Array:
        trained = train(method, width, base, grid.steps, rate, key, data)
        return loss(width, trained.weights, held_out)

    def of_seed(seed: int) -> list[float]:
        settings = repr((grid, method, width, base, seed, jax.__version__)).encode()
        file = cache_folder() / "mup_2022" / f"{hashlib.sha256(code + settings).hexdigest()}.json"
        if not file.exists():
            data = training_data(grid.steps, seed)
            arguments = jax.random.key(seed), data, examples("validation", 512, 0)
            values = [float(final_loss(2.0**n, *arguments)) for n in grid.exponents]
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(json.dumps(values))
        values = json.loads(file.read_text())
        print(
            f"{method}, width {width}, base {base}, seed {seed}:", np.round(values, 3), flush=True
        )
        return values

    return np.nan_to_num([of_seed(seed) for seed in grid.seeds], nan=np.inf, posinf=np.inf)


def curves(grid: Grid, method: str, has_mup: bool) -> dict[int, np.ndarray]:
    """Returns the `losses` by width. Without μP, only the narrowest and the widest model train."""
    widths = grid.widths if has_mup else (BASE, grid.widths[-1])
    return {width: losses(grid, method, width, BASE if has_mup else width) for width in widths}


def measure(results: Results) -> list[Measurement]:
    """The best rate of each width, how far it moves, and what the base model's rate costs."""
    grid = QUICK if results.quick else GRID
    measurements, at_edge = [], 0
    for method in METHODS:
        for form in ("μP", "as written"):
            by_width = curves(grid, method, form == "μP")
            best = {width: int(each.mean(axis=0).argmin()) for width, each in by_width.items()}
            at_edge += sum(index in (0, len(grid.exponents) - 1) for index in best.values())
            name, widest = f"{method}, {form}", by_width[grid.widths[-1]]
            move = max(abs(index - best[BASE]) for index in best.values())
            measurements += [
                Measurement(f"largest move of the best rate, {name}", float(move), "steps"),
                *(
                    Measurement(f"log₂ of the best rate, {name}, width {width}", exponent, "")
                    for width, exponent in ((w, float(grid.exponents[i])) for w, i in best.items())
                ),
                Measurement(
                    f"widest model's loss at the base model's rate, {name}",
                    widest[:, best[BASE]].tolist(),
                    "nats",
                ),
                Measurement(
                    f"widest model's loss at its best rate, {name}",
                    widest[:, best[grid.widths[-1]]].tolist(),
                    "nats",
                ),
            ]
    return [*measurements, Measurement("best rates at an edge of the grid", float(at_edge), "")]


def draw(axes: "Axes", results: Results) -> None:
    """Draws the mean validation loss over the rate, in a panel for each method."""
    grid, figure = QUICK if results.quick else GRID, axes.figure
    axes.remove()
    panels = figure.subplots(1, len(METHODS), sharey=True)
    for panel, method in zip(panels, METHODS, strict=True):
        lines = [(width, BASE, "-", f"width {width}") for width in grid.widths]
        lines.append((grid.widths[-1], grid.widths[-1], "--", f"{grid.widths[-1]} without μP"))
        for width, base, style, label in lines:
            means, color = (
                losses(grid, method, width, base).mean(0),
                SERIES[grid.widths.index(width)],
            )
            panel.plot(grid.exponents, means, style, color=color, label=label, linewidth=1.1)
            panel.plot(grid.exponents[means.argmin()], means.min(), "o", color=color, markersize=4)
        panel.set_title(method)
        panel.set_xlabel("log₂ of the rate")
    panels[0].set_ylabel("validation loss (nats per character)")
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=3)


def own_loop(method: str, width: int, base: int) -> OwnLoop:
    """Returns the first steps of one model at a middle rate, by which its results are confirmed."""
    first_steps = jax.jit(partial(train, method, width, base, GRID.steps))

    def first_losses(seed: int, steps: int) -> list[float]:
        data = jax.tree.map(lambda x: x[:steps], training_data(GRID.steps, seed))
        return first_steps(2.0**-7, jax.random.key(seed), data).losses.tolist()

    return OwnLoop(GRID._asdict(), first_losses)


WIDTHS_AND_BASES = [*((width, BASE) for width in GRID.widths), (GRID.widths[-1], GRID.widths[-1])]

reproduction = Reproduction(
    lambda quick: {},
    SEEDS,
    measure,
    draw,
    other_data=(DATA,),
    first_steps=3 * PERIOD,  # the second outer step is the first with momentum
    own_loops={
        f"{method}, width {width}, base {base}": own_loop(method, width, base)
        for method in METHODS
        for width, base in WIDTHS_AND_BASES
    },
)
