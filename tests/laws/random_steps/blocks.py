"""Small Flax models with any set of the idioms of real ones.

An idiom is a word in `has`. A new rewrite adds the idioms that it recognizes, and near misses.
"""

from dataclasses import dataclass
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen, nnx

import research
from tests.laws.random_steps import models

LENGTH, WIDTH, WORDS, EXPERTS = 6, 8, 12, 3
ROWS = 24

IN_BLOCKS = (
    *("constant", "array", "attribute", "activation", "window", "stop", "custom_vjp", "custom_jvp"),
    *("straight", "while", "fori", "cond", "recurrence", "associative", "convolution", "experts"),
    *("checkpoint", "jit", "unused", "ref", "counter", "maximum", "flag", "inject", "own", "print"),
    *("psum", "capacity", "sorted"),
)
BETWEEN_BLOCKS = (
    *("x0", "unet", "values", "dense", "auxiliary", "sown", "integers", "booleans", "key", "tied"),
    *("exits", "shared", "depth", "penalty", "last_norm", "spread", "encoder", "after_step"),
    *("hash", "clipped", "inject_first", "detached", "fixed_point", "logged", "balance"),
)
PATTERNS = {
    "attention": "attention runs in blocks",
    "ragged": "experts with a sort on each device",
    "head": "the LM head runs in",
}
"""The idioms that get one of our kernels, and the words in which a run says so."""


class Statistic(nnx.Variable):
    pass


@partial(jax.custom_vjp, nondiff_argnums=(1,))
def scale_gradient(x, factor):
    return x


scale_gradient.defvjp(lambda x, factor: (x, None), lambda factor, _, g: (factor * g,))


@jax.custom_vjp
def with_auxiliary_loss(x, loss):  # as in DeepSeek and Megatron
    return x


with_auxiliary_loss.defvjp(lambda x, loss: (x, None), lambda _, g: (g, jnp.float32(1)))


def with_slope(slope):
    function = jax.custom_jvp(jnp.tanh)
    function.defjvps(lambda t, y, x: slope * t)
    return function


@jax.custom_vjp
def clip_gradient(x):  # not linear in the cotangent
    return x


clip_gradient.defvjp(lambda x: (x, None), lambda _, g: (jnp.clip(g, -0.05, 0.05),))


def fixed_point(w, u, turns):
    def turn(state):
        return state[0] + 1, jnp.tanh(state[1] @ w / 2 + u)

    return jax.lax.while_loop(lambda state: state[0] < turns, turn, (0, u))[1]


def normal(*shape):
    return lambda key: 0.3 * jax.random.normal(key, shape)


class Heads(nnx.Module):
    """A layer of the user's own, with a weight of three dimensions and a scalar."""

    def __init__(self, rngs):
        self.w = nnx.Param(normal(WIDTH, 2, WIDTH // 2)(rngs.params()))
        self.gain = nnx.Param(jnp.ones(()))

    def __call__(self, x):
        return self.gain * jnp.einsum("btd,dhk->bthk", x, self.w[...]).reshape(x.shape)


class LinenHeads(linen.Module):
    @linen.compact
    def __call__(self, x):
        w = self.param("w", normal(WIDTH, 2, WIDTH // 2))
        gain = self.param("gain", lambda _: jnp.ones(()))
        return gain * jnp.einsum("btd,dhk->bthk", x, w).reshape(x.shape)


class Nnx:
    """Makes the parts of a module in NNX."""

    def __init__(self, rngs):
        self.linear, self.heads = partial(nnx.Linear, rngs=rngs), partial(Heads, rngs)
        self.norm = partial(nnx.LayerNorm, WIDTH, rngs=rngs)
        self.embed = partial(nnx.Embed, WORDS, WIDTH, rngs=rngs)
        self.convolution = partial(nnx.Conv, WIDTH, WIDTH, 3, rngs=rngs)
        self.block, self.list = partial(Block, rngs=rngs), nnx.List
        self.parameter = lambda name, make: nnx.Param(make(rngs.params()))
        self.statistic = lambda name, value: Statistic(value)


class Linen:
    """Makes the parts of a `module` in Linen."""

    def __init__(self, module):
        self.linear = lambda inputs, outputs, **options: linen.Dense(outputs, **options)
        self.norm, self.embed = linen.LayerNorm, partial(linen.Embed, WORDS, WIDTH)
        self.convolution, self.heads = partial(linen.Conv, WIDTH, (3,)), LinenHeads
        self.block, self.list, self.parameter = LinenBlock, list, module.param
        self.statistic = lambda name, value: module.variable("statistics", name, lambda: value)


def make_block(self, make):
    has = self.has
    self.norm = make.norm()
    self.up, self.down = make.linear(WIDTH, 2 * WIDTH), make.linear(2 * WIDTH, WIDTH)
    if {"window", "values"} & {*has}:
        self.qkv = make.linear(WIDTH, 3 * WIDTH, use_bias=False)
    if {"recurrence", "while", "fori", "cond"} & {*has}:
        self.loop = make.parameter("loop", normal(WIDTH, WIDTH))
    if "convolution" in has:
        self.convolution = make.convolution(padding="CAUSAL", feature_group_count=2)
    if {"experts", "capacity", "sorted", "ragged"} & {*has}:
        self.router = make.linear(WIDTH, EXPERTS)
        self.experts = make.parameter("experts", normal(EXPERTS, WIDTH, WIDTH))
    if "x0" in has:
        self.mix = make.parameter("mix", lambda _: jnp.array([0.9, 0.2]))
    if "own" in has:
        self.heads = make.heads()
    if "unused" in has:
        self.unused = make.parameter("unused", normal(WIDTH, 2))
    if "attribute" in has:
        self.table = jnp.linspace(0.5, 1.0 + self.number, WIDTH)
    if "counter" in has:
        self.calls = make.statistic("calls", jnp.zeros((), jnp.int32))
    if "maximum" in has:
        self.largest = make.statistic("largest", jnp.array(-jnp.inf))
    if "flag" in has:
        self.has_fired = make.statistic("has_fired", jnp.zeros(2 * WIDTH, bool))


def change(variable, function):
    if isinstance(variable, nnx.Variable):
        variable[...] = function(variable[...])
    elif variable.is_mutable() and not variable.scope.is_mutable_collection("params"):
        variable.value = function(variable.value)


def spread(x):
    """Mixes examples, as StyleGAN's critic does."""
    return x / (0.1 + x.std(0))


def experts(self, h):
    has, weights = self.has, self.experts[...]
    gates = jax.nn.softmax(self.router(h))
    if "experts" in has:
        shares, chosen = jax.lax.top_k(gates, 2)
        h = h + jnp.einsum("btk,btkio,bti->bto", shares, weights[chosen], h)
    tokens, gates = h.reshape(-1, WIDTH), gates.reshape(-1, EXPERTS)
    if "capacity" in has:
        chosen = jax.nn.one_hot(gates.argmax(-1), EXPERTS)
        chosen *= chosen.cumsum(0) <= len(tokens) // EXPERTS
        tokens = tokens + jnp.einsum("ne,ni,eio->no", chosen * gates, tokens, weights)
    if "sorted" in has:
        order = jnp.argsort(gates.argmax(-1))
        y = jnp.einsum("ni,nio->no", tokens[order], weights[gates.argmax(-1)[order]])
        tokens = tokens + gates.max(-1, keepdims=True) * y[jnp.argsort(order)]
    if "ragged" in has:  # the third block is a near miss
        shares, chosen = map(jnp.ravel, jax.lax.top_k(gates, 2))
        order, precision = jnp.argsort(chosen), "highest" if self.number == 2 else None
        sizes = jnp.bincount(chosen, length=EXPERTS)
        y = jnp.tanh(jax.lax.ragged_dot(tokens[order // 2], weights, sizes, precision))
        if self.number % 2:
            tokens = tokens.at[order // 2].add(shares[order, None] * y)
        else:
            tokens = tokens + (shares[:, None] * y[jnp.argsort(order)]).reshape(-1, 2, WIDTH).sum(1)
    return tokens.reshape(h.shape)


def run_block(self, x, carry):
    has, n, carry = self.has, self.number, dict(carry)
    if "x0" in has:
        x = self.mix[0] * x + self.mix[1] * carry["x0"]
    h = self.norm(x)
    if hasattr(self, "qkv"):
        q, k, v = jnp.split(self.qkv(h), 3, -1)
        if "values" in has:
            v = 0.5 * v + 0.5 * carry.setdefault("values", v)
        scores, distance = q @ k.mT / 3, np.arange(LENGTH)[:, None] - np.arange(LENGTH)
        reach = LENGTH
        if "window" in has:
            scores, reach = scores - 0.1 * (n + 1) * distance, (2, LENGTH, 3)[n % 3]
            scores = 2 * jnp.tanh(scores / 2) if n % 2 else scores
        h = (
            h
            + jax.nn.softmax(jnp.where((distance >= 0) & (distance < reach), scores, -jnp.inf)) @ v
        )
    if "attention" in has:  # a split sequence gives it a kernel; the third block is a near miss
        heads, bias = h.reshape(len(h), LENGTH, 4, -1), jnp.eye(LENGTH) if n == 2 else None
        window, shared = (None, (2, 0))[n % 2], heads[:, :, :2]
        attend = partial(jax.nn.dot_product_attention, is_causal=True, local_window_size=window)
        h = h + attend(heads, shared, jnp.tanh(shared), bias).reshape(h.shape)
    if "long" in has:  # it counts as long here, so it runs in blocks, as it is written
        heads = h.reshape(len(h), LENGTH, 2, -1)
        positions = jnp.arange(LENGTH)
        apart = positions[:, None] - positions
        scores = jnp.einsum("bqhd,bkhd->bhqk", heads, jnp.tanh(heads))
        scores = 2 * jnp.tanh(scores / 2) if n % 2 else scores - 0.1 * apart
        is_visible = (apart >= 0) & (h[:, None, None, :, 0] > -0.5)  # some rows see no key
        weights = jax.nn.softmax(scores + jnp.where(is_visible, 0, -1e30))
        h = h + jnp.einsum("bhqk,bkhd->bqhd", weights, heads).reshape(h.shape)
    if "convolution" in has:
        h = self.convolution(h)
    if "recurrence" in has:

        def step(s, u):
            return (jnp.tanh(s @ self.loop[...] + u),) * 2

        h = jax.lax.scan(step, jnp.zeros_like(h[:, 0]), h.swapaxes(0, 1), reverse=n == 1)[
            1
        ].swapaxes(0, 1)
    if "associative" in has:

        def join(a, b):
            return a[0] * b[0], a[1] * b[0] + b[1]

        h = jax.lax.associative_scan(join, (jax.nn.sigmoid(h), h), axis=1)[1]
    if "while" in has:  # a fixed point, with the gradient of one more iteration
        z = fixed_point(*jax.lax.stop_gradient((self.loop[...], h)), 2 + n)
        h = jnp.tanh(z @ self.loop[...] / 2 + h)
    if "fori" in has:
        h = jax.lax.fori_loop(0, 1 + n % 2, lambda _, s: jnp.tanh(s @ self.loop[...]) + h, h)
    if "cond" in has:
        w = self.loop[...]
        h = jax.lax.cond(w[0, 0] > 0, lambda s: s @ w, lambda s: jnp.sin(s @ w.T), h)
    h = experts(self, h) if hasattr(self, "experts") else h
    h = h + self.heads(h) if "own" in has else h
    if "psum" in has:  # written for the inside of a `shard_map`
        h = h * jax.lax.rsqrt(jax.lax.pmean((h**2).mean(-1, keepdims=True), "tp") + 1)
        h = h / jax.lax.psum(1, "data")
    if "print" in has:
        jax.debug.print("largest value: {}", h.max())
    if "ref" in has:
        cache = jax.new_ref(jnp.zeros_like(h))
        cache[:, 1:] = h[:, :-1]
        h = h + cache[...]
    u = self.up(h)
    if "counter" in has:
        change(self.calls, lambda calls: calls + len(x))
    if "maximum" in has:
        change(self.largest, partial(jnp.maximum, jax.lax.stop_gradient(u.max())))
    if "flag" in has:
        change(self.has_fired, partial(jnp.logical_or, (u > 2).any((0, 1))))
    activation = (nnx.gelu, nnx.silu, jnp.tanh)[n % 3] if "activation" in has else nnx.gelu
    activation = with_slope(0.3 + 0.2 * n) if "custom_jvp" in has else activation
    activation = jax.checkpoint(activation) if "checkpoint" in has else activation
    y = self.down(activation(u))
    y = y / (1 + n) if "constant" in has else y
    y = y * np.linspace(1, 0.2 * n, WIDTH, dtype=np.float32) if "array" in has else y
    y = y * self.table if "attribute" in has else y
    y = scale_gradient(y, 1.5 - n) if "custom_vjp" in has else y
    y = y + jax.lax.stop_gradient(jnp.tanh(y) - y) if "straight" in has else y
    y = with_auxiliary_loss(y, 0.01 * (u**2).sum()) if "inject" in has else y
    x = jax.lax.stop_gradient(x) if "stop" in has and n == 1 else x
    if "depth" in has:  # stochastic depth, with the noise of the data
        y = y * (carry["noise"][:, n, None, None] >= 0.1 * n) / (1 - 0.1 * n) if n else y
    if "key" in has:
        carry["key"], key = jax.random.split(carry["key"])
        y = y * jax.random.uniform(key, (WIDTH,))
    if "auxiliary" in has:
        carry["penalty"] = carry["penalty"] + 0.1 * (u**2).mean((1, 2))
    if "sown" in has and isinstance(self, nnx.Module):
        self.sow(nnx.Intermediate, "penalty", 0.1 * (y**2).mean((1, 2)))
    if "integers" in has:  # adaptive depth: counts the blocks that have changed a token
        carry["count"] = carry["count"] + (y[..., 0] > 0)
    if "booleans" in has:  # early exit: a token that has halted stays as it is
        y = jnp.where(carry["halted"][..., None], 0, y)
        carry["halted"] = carry["halted"] | (y[..., 1] > 0.5)
    if "hash" in has:  # all bit patterns, also those of NaN
        carry["hash"] = carry["hash"] * jnp.uint32(2654435761) + (y[..., 2] > 0)
    if "logged" in has:  # only a metric reads it, and its derivative is infinite
        carry["logged"] = carry["logged"] + jnp.sqrt(0 * (y**2).sum((1, 2)))
    return x + y, carry


class Block(nnx.Module):
    def __init__(self, has, number, rngs):
        self.has, self.number = has, number
        make_block(self, Nnx(rngs))

    def __call__(self, x, carry):
        return (nnx.jit(run_block) if "jit" in self.has else run_block)(self, x, carry)


class LinenBlock(linen.Module):
    has: tuple[str, ...]
    number: int

    def setup(self):
        make_block(self, Linen(self))

    def __call__(self, x, carry):
        return run_block(self, x, carry)


def make_network(self, make):
    has = self.has
    self.embed = make.embed()
    self.blocks = make.list([make.block(has, number) for number in range(self.layers)])
    if "tied" not in has:
        self.head = make.linear(WIDTH, WORDS)
    if "unet" in has:
        self.skips = make.parameter("skips", lambda _: jnp.linspace(0.3, 0.6, self.layers // 2))
    if "shared" in has:
        self.shared = make.linear(WIDTH, WIDTH)
    if "encoder" in has:  # a second stack
        self.encoder = make.list([make.block((), number) for number in range(2)])


def run_network(self, tokens, noise):
    has, x = self.has, self.embed(tokens)
    read = self.embed.attend if "tied" in has else self.head
    x = clip_gradient(x) if "clipped" in has else x
    x = with_auxiliary_loss(x, 0.03 * (x**2).sum()) if "inject_first" in has else x
    memory, zeros = x, partial(jnp.zeros, tokens.shape)
    for block in self.encoder if "encoder" in has else ():
        memory = block(memory, {})[0]
    carry = {"x0": x, "noise": noise, "penalty": jnp.zeros(len(x)), "key": jax.random.key(3)}
    carry |= {"count": zeros(int), "halted": zeros(bool), "hash": zeros(jnp.uint32) - 1}
    carry |= {"logged": jnp.zeros(len(x))}
    earlier, exits, last = [], 0, self.layers - 1
    for n, block in enumerate(self.blocks):
        if "unet" in has and last - n < self.layers // 2:
            x = x + self.skips[last - n] * earlier[last - n]
        x = x + 0.1 * memory if "encoder" in has else x
        x = jax.lax.stop_gradient(x) if "detached" in has and n == 2 else x
        before, (x, carry) = jax.lax.stop_gradient(x), block(x, carry)
        x = x + 0.1 * fixed_point(jnp.eye(WIDTH), before, 2) if "fixed_point" in has else x
        earlier.append(x)
        x = sum(earlier) / len(earlier) if "dense" in has else x
        x = x + jnp.tanh(self.shared(x)) if "shared" in has and n % 2 == 0 else x
        exits = exits + 0.3 * read(x) if "exits" in has else 0
    x = self.blocks[-1].norm(x) if "last_norm" in has else x
    x = x / (1 + carry["count"][..., None]) if "integers" in has else x
    x = x / (1 + carry["hash"][..., None] % 3) if "hash" in has else x
    x = jnp.where(carry["halted"][..., None], x, x / 2) if "booleans" in has else x
    x = spread(x) if "spread" in has else x
    is_sown = "sown" in has and isinstance(self, nnx.Module)
    sown = jax.tree.leaves(nnx.pop(self, nnx.Intermediate)) if is_sown else ()
    balance = [(jax.nn.softmax(x).mean((0, 1)) ** 2).sum()] if "balance" in has else []
    return read(x) + exits, carry["penalty"] + sum(sown), carry["logged"], *balance


class Network(nnx.Module):
    def __init__(self, has, layers, rngs):
        self.has, self.layers = has, layers
        make_network(self, Nnx(rngs))

    def __call__(self, tokens, noise):
        return run_network(self, tokens, noise)


class LinenNetwork(linen.Module):
    has: tuple[str, ...]
    layers: int

    def setup(self):
        make_network(self, Linen(self))

    def __call__(self, tokens, noise):
        return run_network(self, tokens, noise)


@dataclass(frozen=True)
class Model:
    has: tuple[str, ...]
    layers: int

    def build(self, specification, rngs):
        if "linen" in self.has:
            return LinenNetwork(self.has, self.layers)
        return Network(self.has, self.layers, rngs)


def loss(outputs, batch):
    (logits, penalty, logged, *balance), targets = outputs, batch["targets"]
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, jnp.maximum(targets, 0))
    losses = (losses + penalty[:, None] + sum(balance)) * (targets >= 0)
    return losses.sum(), (targets >= 0).sum(), {"logged": logged.sum()}


def penalized_loss(outputs, batch, parameters):
    total, count, _ = loss(outputs, batch)
    return total + 0.01 * count * sum((w**2).sum() for w in jax.tree.leaves(parameters)), count, {}


def depth_of(path):
    """Returns the number of a parameter's block from 1, or 0. Linen's names are `blocks_1`."""
    name = "_".join(map(str, path)).split("_")
    return int(name[1]) + 1 if name[0] == "blocks" else 0


def shrunk(path, w):
    return 0.9 * w if depth_of(path) == 2 else w


def after_step(module, context):
    for path, parameter in nnx.to_flat_state(nnx.state(module, nnx.Param)):
        if depth_of(path) == 2:
            parameter[...] = shrunk(path, parameter[...])


def examples(count, seed):
    rng = np.random.default_rng(seed)
    tokens = rng.integers(WORDS, size=(count, LENGTH), dtype=np.int32)
    targets = np.where(
        np.arange(LENGTH) < rng.integers(LENGTH + 1, size=(count, 1)), (tokens + 1) % WORDS, -1
    )
    return {
        "tokens": tokens,
        "noise": rng.random((count, 12), np.float32),
        "targets": targets.astype(np.int32),
    }


# Optimizers: each sees the module's own tree ------------------------------------------------------


def by_path(function):
    return partial(jax.tree.map_with_path, lambda path, w: function([key.key for key in path], w))


SGD = optax.sgd(0.1, momentum=0.9)
OPTIMIZERS = {
    "clip": optax.chain(optax.clip_by_global_norm(0.1), SGD),
    "decay": optax.chain(
        optax.add_decayed_weights(0.3, by_path(lambda p, w: w.ndim > 1 and "down" not in p)), SGD
    ),
    "by_depth": optax.chain(
        SGD, optax.stateless(lambda u, _: by_path(lambda p, w: w * 0.7 ** depth_of(p))(u))
    ),
    "partition": optax.multi_transform(
        {n: optax.sgd(0.1 / (1 + n), momentum=0.9 - 0.2 * n) for n in range(3)},
        by_path(lambda p, w: depth_of(p) % 3),
    ),
    "first_frozen": optax.multi_transform(
        {0: SGD, 1: optax.set_to_zero()}, by_path(lambda p, w: int(depth_of(p) == 1))
    ),
    "first_masked": optax.chain(
        SGD, optax.masked(optax.set_to_zero(), by_path(lambda p, w: depth_of(p) == 1))
    ),
    # A bias of zeros has no trust ratio, so a large rate would saturate the next step.
    "lars": optax.lars(0.1, weight_decay=0.01, trust_coefficient=0.1),
    "unitwise": optax.chain(optax.adaptive_grad_clip(0.01), SGD),
    "adafactor": optax.adafactor(0.03, min_dim_size_to_factor=4, eps=1e-8),
    "noise": optax.chain(optax.add_noise(1e-4, 0.5, 0), SGD),
    "accumulate": optax.MultiSteps(optax.apply_if_finite(SGD, 3), 2).gradient_transformation(),
}


# The network of a draw ----------------------------------------------------------------------------


def variables(module):
    """Returns the parameters and the statistics of a module, or of a wrapped Linen module."""
    kinds = nnx.Param, lambda _, v: type(v).__name__ in ("Statistic", "statistics")
    return jax.device_get(tuple(nnx.to_pure_dict(nnx.state(module, kind)) for kind in kinds))


def as_batch(arrays):
    inputs = {name: arrays[name] for name in ("tokens", "noise")}
    return {"inputs": inputs, "targets": arrays["targets"]}


def options_of(case):
    options = {"max_logits": WORDS} if "head" in case.idioms else {}  # chunks on every layout
    is_stacked = "stage" in case.layout["mesh"] or "remat" in case.layout
    if case.jit != "run" or (is_stacked and "encoder" in case.idioms):
        options["blocks"] = "blocks"
    return options


def network(case, parts=1):
    # Only a run can call a model that is written for the inside of a `shard_map`.
    has = tuple(idiom for idiom in case.idioms if idiom != "psum" or case.jit == "run")
    model = Model(has, case.layers)
    built = model.build(None, nnx.Rngs(0))
    function = penalized_loss if "penalty" in has else loss
    batches = [as_batch(examples(ROWS, seed)) for seed in range(2)]

    def call(parameters, statistics, inputs):
        if "linen" in has:
            given = {"params": parameters, "statistics": statistics}
            outputs, changed = built.apply(given, **inputs, mutable=["statistics"])
            return outputs, changed["statistics"]
        graph, _, _, constants = nnx.split(built, nnx.Param, Statistic, ...)
        module = nnx.merge(graph, parameters, statistics, constants, copy=True)
        return module(**inputs), nnx.to_pure_dict(nnx.state(module, Statistic))

    def sums(parameters, statistics, batch):
        mapped = partial(call, parameters, statistics, batch["inputs"])
        if "psum" in has:
            mesh = jax.sharding.Mesh([jax.devices()[:1]], ("tp", "data"))
            mapped = jax.shard_map(
                mapped, mesh=mesh, in_specs=(), out_specs=jax.P(), check_vma=False
            )
        outputs, statistics = mapped()
        further = [parameters] if "penalty" in has else []
        return *function(outputs, batch, *further), statistics

    def mean(parameters, batch, key, statistics):
        value, count, metrics, statistics = sums(parameters, statistics, batch)
        return value / count, metrics, statistics

    def total(parameters, statistics, batch):
        value, count, _, statistics = sums(parameters, statistics, batch)
        return value, (count, statistics)

    def in_run():
        data = research.ArraysConfig(examples(2 * ROWS, 0), examples(ROWS, 1), batch=ROWS)
        experiment = {"model": model, "loss": function, "data": data}
        run = models.InRun(experiment, variables, total)
        if "after_step" not in has:
            return run
        experiment["after_step"] = after_step
        return run._replace(after_step=by_path(shrunk))

    if case.jit == "run":  # it draws the weights itself
        weights, statistics = None, ()
    elif "linen" in has:
        collections = built.init(jax.random.key(0), **batches[0]["inputs"])
        weights, statistics = collections["params"], collections.get("statistics", {})
    else:
        weights, statistics = variables(built)
    # Sums in another order differ by 1e-6, which Muon and Adafactor amplify.
    return models.Network(
        weights, mean, batches, 2e-3, 6e-7, statistics, options_of(case), in_run=in_run
    )
