"""The parts of an ordinary step, which are drawn independently, and the step that they make."""

import random
import re
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen, nnx

from tests.laws.random_steps import blocks, expressions, kernels, lookups, padded
from tests.laws.random_steps.models import LENGTH, MODELS, WITH_TOKENS, WORDS

ROWS = 16
NETWORKS = {
    "blocks": blocks.network,
    "expressions": expressions.network,
    "kernels": kernels.network,
    "lookups": lookups.network,
    "padded": padded.network,
}

# Libraries: each returns `function(weights, *others)` from a module that holds the weights.


class InLinen(linen.Module):
    function: object

    def __call__(self, *others):
        return self.function(self.variables["params"]["tree"], *others)


class InNnx(nnx.Module):
    def __init__(self, weights):
        self.tree = nnx.data(jax.tree.map(nnx.Param, weights))

    def __call__(self, function, *others):
        return function(nnx.as_pure(self.tree), *others)


class InEquinox(eqx.Module):
    tree: object
    function: object = eqx.field(static=True)

    def __call__(self, *others):
        return self.function(self.tree, *others)


LIBRARIES = {
    "jax": lambda function, weights, *others: function(weights, *others),
    "linen": lambda function, weights, *others: InLinen(function).apply(
        {"params": {"tree": weights}}, *others
    ),
    "nnx": lambda function, weights, *others: InNnx(weights)(function, *others),
    "equinox": lambda function, weights, *others: InEquinox(weights, function)(*others),
}


class View(NamedTuple):
    """The form in which a step differentiates each stored weight."""

    of_weight: object = lambda weight, mask: weight
    stored: object = lambda array: array
    """Returns a weight or its gradient as the state has it."""


VIEWS = {
    "plain": View(),
    "masked": View(lambda weight, mask: mask * weight),
    "transposed": View(lambda weight, mask: weight.T, jnp.transpose),
}

RESULTS = {
    "rows": lambda loss, size, mask: size,
    "sum": lambda loss, size, mask: size.sum(),
    "count": lambda loss, size, mask: (mask & (size > 0.01)).sum(),
    "examples": lambda loss, size, mask: len(mask),
    "mean": lambda loss, size, mask: 100 * size.mean(),
    "masked mean": lambda loss, size, mask: (size * mask).sum() / jnp.maximum(mask.sum(), 1),
    "largest": lambda loss, size, mask: size.max(),
    "root": lambda loss, size, mask: jnp.sqrt(loss),
}

# What lies around the loss: each takes and returns a function like `value_and_grad`.


def mean_of_first_axis(tree):
    """Keys and counters are the same in each row."""
    return jax.tree.map(lambda x: x.mean(0) if x.dtype.kind == "f" else x[0], tree)


def clipped_examples(gradient):
    def clipped(weights, batch, key):
        rows = jax.tree.map(lambda array: array[:, None], batch)
        values, each = jax.vmap(gradient, (None, 0, None))(weights, rows, key)
        factors = 1 / jnp.maximum(jax.vmap(optax.tree.norm)(each), 1)
        return mean_of_first_axis((values, jax.vmap(optax.tree.scale)(factors, each)))

    return clipped


def several_models(gradient):
    def of_models(weights, batch, key):
        models = jax.tree.map(lambda w: jnp.stack([w, w * 0.5]), weights)
        return mean_of_first_axis(jax.vmap(gradient, (0, None, None))(models, batch, key))

    return of_models


def in_condition(gradient):
    def conditional(weights, batch, key):
        def halved(*arguments):
            values, gradients = gradient(*arguments)
            return values, optax.tree.scale(0.5, gradients)

        return jax.lax.cond(batch["x"].sum() > 0, gradient, halved, weights, batch, key)

    return conditional


AROUND = {
    "examples": clipped_examples,
    "models": several_models,
    "cond": in_condition,
    "jit": jax.jit,
}

# Arguments: the batch in a Python form, whose method `batch` depends on the rules of the `jit`.


class Flagged(NamedTuple):
    arrays: dict
    skips: bool = True
    level: int = 1

    def batch(self):
        factor = jnp.where(~self.skips, 2, 1) + 2**-self.level  # 1 if traced, and else 2.5
        return self.arrays | {"x": factor * self.arrays["x"]}


class Filtered(eqx.Module):
    arrays: dict
    activation: object
    level: int

    def __init__(self, arrays):
        self.arrays = arrays
        self.activation = jnp.tanh
        self.level = 1

    def batch(self):
        return self.arrays | {"x": self.activation(self.arrays["x"]) + 2**-self.level}


@partial(jax.tree_util.register_dataclass, data_fields=["arrays"], meta_fields=[])
@dataclass
class Measured:
    arrays: dict

    def __post_init__(self):
        self.width = self.arrays["x"].shape[-1]

    def batch(self):
        return self.arrays | {"x": self.arrays["x"] / self.width}


ARGUMENTS = {"flags": Flagged, "equinox": Filtered, "shapes": Measured}

OPTIMIZERS = {
    "sgd": optax.sgd(0.1, momentum=0.9),
    "plain sgd": optax.sgd(0.1),
    "adagrad": optax.adagrad(0.03),
    "adam": optax.adam(0.01, eps=1e-3),  # with a smaller ε, rounding decides the signs of steps
    "muon": optax.contrib.muon(0.02, eps=1e-3),
    "schedule-free": optax.contrib.schedule_free_sgd(0.1),
}
OF_ROWS = {f"rows: {name}": each for name, each in lookups.OPTIMIZERS.items()}
OF_WHOLE_TABLES = {f"tables: {name}": each for name, each in lookups.DENSE_OPTIMIZERS.items()}
ALL_OPTIMIZERS = OPTIMIZERS | blocks.OPTIMIZERS | OF_ROWS | OF_WHOLE_TABLES
CLIPPING = {f"clipping: {name}": each for name, each in lookups.CLIPPING.items()}

LAYOUTS = [
    {"mesh": {}},
    {"mesh": {"data": 8}},
    {"mesh": {"data": 2}, "microbatches": 2},
    {"mesh": {"fsdp": 4}},
    {"mesh": {"fsdp": 4}, "zero": 1, "microbatches": 2},
    {"mesh": {"fsdp": 2}, "remat": True},
    {"mesh": {"fsdp": 2}, "memory_gb": 10},
    {"mesh": {"data": 2, "fsdp": 2, "tensor": 2}},
    {"mesh": {"data": 2, "fsdp": 2, "tensor": 2}, "microbatches": 2},
    {"mesh": {"stage": 2, "data": 2}},
    {"mesh": {"stage": 2, "data": 2}, "blocks": "*"},
    {"mesh": {"stage": 2, "fsdp": 2}, "schedule": "zb-h1"},
    {"mesh": {"stage": 2, "context": 2}},
]

SCHEDULES = ("1f1b", "gpipe", "interleaved", "zb-h1", "zb-v")
LAYOUT_WORDS = {
    "plain": {},
    "scan": {"remat": "none"},
    "remat": {"remat": "full"},
    "dots": {"remat": "dots"},
    **{name: {"stage": 2, "microbatches": 4, "schedule": name} for name in SCHEDULES},
    "three": {"stage": 3, "microbatches": 3},
    "lockstep": {"skip_idle": False},
    "recompute": {"recompute": True},
    "micro": {"microbatches": 4},
    **{axis: {axis: 2} for axis in ("data", "tensor", "context")},
    **{f"zero{n}": {"fsdp": 2, "zero": n} for n in (1, 2, 3)},
}


def layout_of(words):
    options = {name: value for word in words for name, value in LAYOUT_WORDS[word].items()}
    axes = [axis for axis in ("stage", "data", "fsdp", "tensor", "context") if axis in options]
    mesh = {axis: options.pop(axis) for axis in axes}
    return options | {"mesh": mesh}


OF_MANY_MODELS = [
    {"mesh": {}},
    {"mesh": {}, "microbatches": 2},
    {"mesh": {"replica": 2}},
    {"mesh": {"replica": 2, "fsdp": 2}},
]
OF_SINGLE_EXAMPLES = [{"mesh": {}}, {"mesh": {"data": 2}}, {"mesh": {"fsdp": 2, "tensor": 2}}]
METHODS = {
    "diloco": OF_MANY_MODELS,
    "gradient averaging": OF_MANY_MODELS,
    "fedavg": OF_MANY_MODELS,
    "fedprox": OF_MANY_MODELS,
    "dp-sgd": OF_SINGLE_EXAMPLES,
    "stale gradients": OF_MANY_MODELS,
    "elastic workers": OF_MANY_MODELS,
}
HABITS = (
    *("scan", "two losses", "MultiSteps", "clipping", "average", "masters", "dropout"),
    *("empty mask", "zero weights", "short batch"),
)


class Draw(NamedTuple):
    model: str
    """One of the `MODELS` or of the `NETWORKS`."""
    layout: dict
    around: tuple[str, ...] = ()
    """The names of the wrappers of the loss, from the inside out."""
    optimizer: str = "sgd"
    habits: tuple[str, ...] = ()
    jit: str = "sharded"
    """The entry point: `research.jit`, `research.shard` in one of three `jit`s, or a run."""
    arguments: str | None = None
    """The form of the batch, if the step has `research.jit`."""
    library: str = "jax"
    view: str = "plain"
    results: tuple[str, ...] = ("mean",)
    method: str | None = None
    fires: str | None = None
    """The pass that must rewrite the step."""
    idioms: tuple[str, ...] = ()
    """The words that choose the parts of a network."""
    texts: tuple[str, ...] = ()
    """The expressions of a network."""
    layers: int = 4


def of_blocks(text, jit="run"):
    """Returns the draw with these idioms, layout, optimizer and number of blocks, as in
    `x0+unet zb-v+data sgd 4`."""
    idioms, words, optimizer, layers = text.split()
    case = Draw("blocks", layout_of(words.split("+")), optimizer=optimizer, jit=jit)
    return case._replace(idioms=tuple(idioms.split("+")), layers=int(layers))


def draw(seed, subject=None):
    """Returns a step for one of the `SUBJECTS` (None: a drawn one)."""
    choose = random.Random(seed)
    case = Draw(
        model=choose.choice([*MODELS]),
        layout=choose.choice(LAYOUTS),
        optimizer=choose.choice([*OPTIMIZERS]),
        habits=tuple(habit for habit in HABITS if choose.random() < 0.3),
        jit="research",
        library=choose.choice([*LIBRARIES]),
        view=choose.choice([*VIEWS]),
        results=tuple(name for name in RESULTS if choose.random() < 0.5),
    )
    subject = subject or choose.choice([*SUBJECTS, "wrappers", "wrappers", "blocks"])
    if subject in WITH_NETWORKS:  # the other habits are those of a mean over examples
        habits = [habit for habit in case.habits if habit in ("MultiSteps", "clipping", "average")]
        return WITH_NETWORKS[subject](choose, case._replace(habits=tuple(habits), results=()))
    if case.optimizer == "muon":  # it would amplify the rounding of float16 beyond any tolerance
        case = without(case, "masters")
    if subject == "dp-sgd":  # it pays for one gradient, and its dropout is secret
        case = without(case, "scan", "two losses", "dropout")._replace(fires="ghost clipping")
    if subject == "stale gradients":  # a worker sends one gradient, whose whole step is scaled
        optimizer = "sgd" if case.optimizer == "schedule-free" else case.optimizer
        case = without(case, "scan", "two losses")._replace(optimizer=optimizer)
    if subject in ("fedavg", "fedprox"):  # a round would lose the batches that it holds
        case = without(case, "MultiSteps")
    hides_weights = case.view == "masked" or "masters" in case.habits
    if subject == "fedprox" and hides_weights:  # it refuses these in a loop
        case = without(case, "scan")
    if subject in METHODS:
        return case._replace(method=subject, layout=choose.choice(METHODS[subject]))
    if subject == "padding":  # the probe for padding does not look into a loop
        case = without(case, "scan")
        return case._replace(
            fires=subject,
            model=choose.choice([*WITH_TOKENS]),
            layout=choose.choice(LAYOUTS[:4:3]),
            around=choose.choice([(), (), ("models",)]),
        )
    if subject == "sparse rows":  # all other parts would move the rows that no token reads
        case = without(case, "scan", "MultiSteps", "masters", "two losses")
        return case._replace(
            fires=subject,
            model=choose.choice([name for name in WITH_TOKENS if name != "tied"]),
            layout={"mesh": {}},
            optimizer=choose.choice(["plain sgd", "adagrad"]),
            view="plain",
        )
    return case._replace(
        around=tuple(choose.sample([*AROUND], choose.choice([0, 1, 1, 2, 2]))),
        jit=choose.choice(["research", "research", "sharded", "jax", "nnx"]),
        arguments=None if case.model in WITH_TOKENS else choose.choice([None, *ARGUMENTS]),
    )


def in_a_run(case):
    """A run has its own step."""
    return case._replace(jit="run", habits=(), library="jax", view="plain")


def with_blocks(choose, case):
    idioms = choose.sample(blocks.IN_BLOCKS, choose.randint(1, 4))
    idioms += choose.sample(blocks.BETWEEN_BLOCKS, choose.randint(1, 3))
    if choose.random() < 0.3:
        idioms.append("linen")
    words = [choose.choice([*SCHEDULES, "zb-h1", "zb-v", "scan", "remat", "dots", "micro"])]
    if words[0] in SCHEDULES:
        lockstep = "plain" if "zb" in words[0] else "lockstep"
        words.append(choose.choice(["plain", "plain", "recompute", "remat", "three", lockstep]))
    words.append(choose.choice([*["plain"] * 3, "data", "tensor", "zero1", "zero2", "zero3"]))
    layers = choose.choice([6, 7] if "three" in words else [4, 4, 5])
    pattern = choose.choice([None, None, None, *blocks.PATTERNS])
    if pattern is not None:
        idioms.append(pattern)
    if pattern == "attention" and choose.random() < 0.5:
        idioms.append("long")
    elif pattern == "attention":  # else only a split sequence gets a kernel at this length
        words = [word for word in words if word != "three"] + ["context"]
    case = case._replace(
        model="blocks",
        idioms=tuple(idioms),
        layers=layers,
        layout=layout_of(words),
        optimizer=choose.choice(["sgd", "muon", *blocks.OPTIMIZERS]),
        jit=choose.choice(["research", "sharded", "run", "run"]),
        library="jax",  # an idiom chooses between NNX and Linen
    )
    return in_a_run(case) if case.jit == "run" else case


def expanded(choose, grammar, kind, depth=0):
    """Returns an expression of a `kind`, in which each name in braces has become another one.

    A kind has its expressions, or two lists of them, of which the first ends a draw at `depth` 0.
    """
    choices = grammar[kind]
    if isinstance(choices, tuple):
        last, inner = choices
        choices = inner if depth > 0 and choose.random() < 0.75 else last

    def part(name):
        return f"({expanded(choose, grammar, name[1], depth - 1)})"

    return re.sub(r"\{(\w+)\}", part, choose.choice(choices))


def with_expressions(choose, case):
    expression = partial(expanded, choose, expressions.GRAMMAR)
    layout = choose.choice(expressions.LAYOUTS)
    value = expression("S", 3)
    while "net(" in value and ("stage" in layout["mesh"] or "remat" in layout):
        value = expression("S", 3)  # these layouts call each block once
    metric = expression(choose.choice("SR"), 1)
    texts = expression("X", 1), value, "z" if "net(" in metric else metric

    idioms = {*choose.sample(expressions.USUAL, choose.randint(0, 2))}
    idioms.update(choose.sample(expressions.RARE, choose.choice([0, 0, 1, 2])))
    idioms.update(choose.choice(expressions.STRUCTURES))
    if idioms & {"unequal", "skip"}:
        idioms.discard("scan")
    if choose.random() < 0.05:
        idioms.add("batch_norm")
    if "poisson" not in str(texts) and choose.random() < 0.3:  # JAX has that only for threefry
        idioms.add(choose.choice(expressions.GENERATORS))
    if "net(" in value or "weights" in value or choose.random() < 0.5:
        idioms.add("objective")

    narrow = choose.choice([(), (), ("masters",), ("masters", "bfloat16")])
    case = case._replace(
        model="expressions",
        idioms=tuple(sorted(idioms)),
        texts=texts,
        layout=layout,
        optimizer="sgd" if narrow else choose.choice(["sgd", case.optimizer]),
        habits=narrow or case.habits,
        jit=choose.choice(["research", "sharded", "run"]),
        fires="microbatches",
    )
    return in_a_run(case)._replace(optimizer="sgd") if case.jit == "run" else case


def with_kernels(kind, choose, case):
    return case._replace(
        model="kernels",
        texts=tuple(expanded(choose, kernels.GRAMMAR, kind) for _ in range(10)),
        layout=choose.choice([{"mesh": {}}, {"mesh": {}}, {"mesh": {"data": 2}}]),
        optimizer=choose.choice(["sgd", "plain sgd"]),  # others would hide a gradient's scale
        fires=kind,
    )


def with_lookups(choose, case):
    is_sparse = choose.random() < 0.75
    case = case._replace(
        model="lookups",
        idioms=tuple(choose.choices([*lookups.LOOKUPS], k=choose.randint(1, 3))),
        layout=choose.choice([{"mesh": {}}, {"mesh": {"data": 4}}]),
        optimizer=choose.choice([*(OF_ROWS if is_sparse else OF_WHOLE_TABLES)]),
        habits=(choose.choice([*CLIPPING]),),
        view="plain",
        fires="sparse rows" if is_sparse else None,
    )
    # With 1/g as its update, plain JAX itself gives other weights for another order of the sums.
    return case._replace(layout={"mesh": {}}) if case.optimizer == "tables: inverse" else case


def with_masks(choose, case):
    """At most one part reads the padding, so that no other part hides it."""
    hiding = padded.HIDING_ATTENTIONS, padded.HIDING_MIXERS, padded.HIDING_HEADS
    reading = padded.READING_ATTENTIONS, padded.READING_MIXERS, padded.READING_HEADS
    reader = choose.choice([0, 1, 2, None, None])
    idioms = [choose.choice([*(reading if n == reader else hiding)[n]]) for n in range(3)]
    idioms += choose.choice(padded.LOOPS), choose.choice(["mask", "tokens", "ends"])
    idioms += [word for word in ("prefixes", "windows") if choose.random() < 0.6]
    layouts = ["plain", "plain", "data"]
    if "scan" not in idioms:  # that loss stacks its layers itself, which no stage can do
        layouts += "remat", "1f1b", "zb-h1"
    return case._replace(
        model="padded",
        idioms=tuple(idioms),
        layout=layout_of([choose.choice(layouts)]),
        optimizer=choose.choice(["sgd", "plain sgd"]),  # others would hide a gradient's scale
        fires="padding" if reader is None else None,
    )


WITH_NETWORKS = {
    "blocks": with_blocks,
    "microbatches": with_expressions,
    "attention": partial(with_kernels, "attention"),
    "head": partial(with_kernels, "head"),
    "lookups": with_lookups,
    "masks": with_masks,
}
SUBJECTS = (*METHODS, "padding", "sparse rows", "wrappers", *WITH_NETWORKS)


def without(case, *habits):
    return case._replace(habits=tuple(habit for habit in case.habits if habit not in habits))


class Problem:
    """The losses, the first state, the batches and the step of a draw."""

    share = 2e-3
    """Share of its change by which an array may differ. Five iterations of Newton and Schulz
    multiply the rounding of a small singular value by up to 500."""
    floor = 0.0
    may_be_nan = False

    def __init__(self, case):
        self.case = case
        self.options = case.layout
        self.view = VIEWS[case.view]
        self.narrow = "bfloat16" if "bfloat16" in case.habits else "float16"
        self.losses = [self.loss]
        if "two losses" in case.habits:
            self.losses.append(lambda w, batch, key: self.loss(w, _flipped(batch), key))

        self.optimizer = ALL_OPTIMIZERS[case.optimizer]
        for habit in case.habits:
            if habit in CLIPPING:
                self.optimizer = optax.chain(CLIPPING[habit], self.optimizer)
        if "clipping" in case.habits:
            self.optimizer = optax.chain(optax.clip_by_global_norm(0.1), self.optimizer)
        if "MultiSteps" in case.habits:
            self.optimizer = optax.MultiSteps(self.optimizer, 2)
        self._build()

    def _build(self):
        self._numbers = np.random.default_rng(0)

        def last(*shape):
            return self._new(*shape) * ("zero weights" not in self.case.habits)

        self.weights, self._example, self._errors = MODELS[self.case.model](self._new, last)
        if "masters" in self.case.habits:
            self.share = 2e-2  # gradients in float16 are rounded by 1e-3 of each entry

    def _new(self, *shape):
        return self._numbers.normal(0, 0.3, shape).astype("float32")

    def create(self):
        weights = jax.tree.map(self.view.stored, self.weights)
        state = {
            "weights": weights,
            "moments": self.optimizer.init(weights),
            "key": jax.random.PRNGKey(0),
            "calls": jnp.int32(0),
        }
        if self.case.view == "masked":
            state["mask"] = jax.tree.map(lambda w: np.float32(abs(w) < 0.5), self.weights)
        if "average" in self.case.habits:
            state["average"] = weights
        if "masters" in self.case.habits:
            state |= {"masters": weights, "weights": optax.tree.cast(weights, self.narrow)}
        return state

    def batch(self, number, rows=ROWS):
        """Returns batches with ever less padding. A `scan` over steps gets two in one."""
        steps = (2,) * ("scan" in self.case.habits)
        x = 3 * self._new(*steps, rows, *self._example)
        if self.case.model in WITH_TOKENS:
            lengths = self._numbers.integers(1, 6 + 8 * number, (*steps, rows, 1))
            lengths[..., :2, :] = [[LENGTH - 2], [LENGTH]]  # example 0 is not the longest
            x = self._numbers.integers(1, WORDS, x.shape) * (np.arange(LENGTH) < lengths)
        mask = self._new(*steps, rows) < 0.2
        if number == 1 and "empty mask" in self.case.habits:
            mask[..., : rows if self.case.method is None else rows // 2] = False
        return {"x": x, "mask": mask}

    def batches(self):
        is_short = "short batch" in self.case.habits
        return [self.batch(0), self.batch(1), self.batch(2, ROWS // 2 if is_short else ROWS)]

    def others(self, state):
        """Returns the arguments of the loss after the weights and the batch."""
        return (state["key"],)

    def loss(self, weights, batch, key):
        weights = optax.tree.cast(weights, "float32")
        own_key = key if "dropout" in self.case.habits else None
        errors = LIBRARIES[self.case.library](self._errors, weights, batch["x"], own_key)
        counts = batch["mask"].reshape(-1, *[1] * (errors.each.ndim - 1)) & errors.is_real
        counts = jnp.broadcast_to(counts, errors.each.shape)
        loss = jnp.where(counts, errors.each, 0).sum() / jnp.maximum(counts.sum(), 1)
        aux = {"size": errors.size, "targets": counts.sum(), "calls": jnp.int32(errors.calls)}
        aux["key"] = jax.random.fold_in(key if own_key is None else errors.key, 0)
        return loss + errors.penalty, aux

    def results(self, loss, aux, batch):
        """Returns the metrics of a step's last update."""
        mask = batch["mask"][-1] if "scan" in self.case.habits else batch["mask"]
        metrics = {name: RESULTS[name](loss, aux["size"], mask) for name in self.case.results}
        return metrics | {"loss": loss}

    def step(self, gradients, on_gradients=None):
        """Returns `step(state, batch)`, which returns the state and the metrics."""
        advance = self.advance(gradients, on_gradients)

        def step(state, batch):
            batch = batch.batch() if hasattr(batch, "batch") else batch
            state, (loss, aux) = advance(state, batch)
            return state, self.results(loss, aux, batch)

        return step

    def advance(self, gradients, on_gradients=None):
        """Returns the step without its metrics, given the `value_and_grad` of each loss."""
        for name in self.case.around:
            gradients = [*map(AROUND[name], gradients)]
        model = "masters" if "masters" in self.case.habits else "weights"

        def update(state, batch):
            masks = state.get("mask", state["weights"])
            weights = jax.tree.map(self.view.of_weight, state["weights"], masks)
            total = optax.tree.zeros_like(state[model])
            for gradient in gradients:
                (loss, aux), each = gradient(weights, batch, *self.others(state))
                each = optax.tree.cast(jax.tree.map(self.view.stored, each), "float32")
                each = on_gradients(each, state[model]) if on_gradients else each
                total = optax.tree.add(total, each) if len(gradients) > 1 else each
            updates, moments = self.optimizer.update(total, state["moments"], state[model])
            new = {"moments": moments, "key": aux["key"], "calls": state["calls"] + aux["calls"]}
            if "statistics" in state:
                new["statistics"] = aux["statistics"]
            new[model] = optax.apply_updates(state[model], updates)
            if model == "masters":
                new["weights"] = optax.tree.cast(new[model], self.narrow)
            if "average" in state:
                new["average"] = optax.incremental_update(new[model], state["average"], 0.1)
            return state | new, (loss, aux)

        def two_updates(state, batches):
            state, results = jax.lax.scan(update, state, batches)
            return state, jax.tree.map(lambda rows: rows[-1], results)

        return two_updates if "scan" in self.case.habits else update


class ProblemOfNetwork(Problem):
    """The same for a `Network`. With several `parts`, its layers see each microbatch alone."""

    def __init__(self, case, parts=1):
        self.network = NETWORKS[case.model](case, parts)
        super().__init__(case)

    def _build(self):
        network = self.network
        self.weights, self.floor = network.weights, network.floor
        self.may_be_nan = network.may_be_nan
        self.options = self.options | network.options
        if self.case.optimizer not in ("adam", "muon", "adagrad"):  # these amplify any rounding
            self.share = network.share
        if "masters" in self.case.habits:  # each microbatch rounds its gradient, and terms cancel
            self.share = 4 * float(jnp.finfo(self.narrow).eps)

    def create(self):
        return super().create() | {"statistics": self.network.statistics}

    def batches(self):
        # A weight that is rounded the other way could change a sort or a maximum in the next step.
        return self.network.batches[: 1 if "masters" in self.case.habits else None]

    def others(self, state):
        return state["key"], state["statistics"]

    def loss(self, weights, batch, key, statistics):
        weights = optax.tree.cast(weights, "float32")
        in_library = partial(LIBRARIES[self.case.library], self.network.loss)
        value, outputs, statistics = in_library(weights, batch, key, statistics)
        aux = {"outputs": outputs, "statistics": statistics, "calls": jnp.int32(1)}
        return value, aux | {"key": jax.random.fold_in(key, 0)}

    def results(self, loss, aux, batch):
        return {"loss": loss, "outputs": aux["outputs"]}


def problem_of(case, parts=1):
    return ProblemOfNetwork(case, parts) if case.model in NETWORKS else Problem(case)


def _flipped(batch):
    return batch | {"x": jnp.flip(batch["x"], 1) if batch["x"].ndim > 2 else batch["x"] // 2}
