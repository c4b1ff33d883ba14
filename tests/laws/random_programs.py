"""Draws programs, and compares their training with that in plain JAX and optax on one device.

    python -m tests.laws.random_programs SEED COUNT [--first N] [--shrink] [--library]
    python -m tests.laws.random_programs --cases 'x0+unet zb-v' 'integers+linen 1f1b+data clip 5'

A draw is a set of idioms, a layout, an optimizer and a number of blocks. The reference shares only
the first weights and the batches with the run. After two steps, the change of every parameter and
the value of every other variable must agree.
"""

import argparse
import collections
import contextlib
import gc
import io
import random
import sys
import time
import traceback
from dataclasses import dataclass
from functools import partial, wraps
from operator import itemgetter
from typing import NamedTuple
from unittest import mock

import jax
import numpy as np
import optax
from flax import nnx

import research
from research.errors import UserError
from research.hosts.group.log import forget_printed
from research.parallel.rewrites.attention import replacement as attention
from tests.laws import random_models as models
from tests.laws.random_models import depth_of

BATCH, STEPS = 24, 2
TOLERANCE = 2e-3
"""Accepted share of an array's change. Sums in another order differ by 1e-6, which Muon and
Adafactor amplify."""
MAX_LOGITS = models.WORDS
"""Limit with which the head of the idiom `head` runs in chunks on every layout."""


# Optimizers: each sees the module's own tree ------------------------------------------------------


def by_path(function):
    return partial(jax.tree.map_with_path, lambda path, w: function([key.key for key in path], w))


SGD = optax.sgd(0.1, momentum=0.9)
OPTIMIZERS = {
    "sgd": SGD,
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
    "lars": optax.lars(10.0, weight_decay=0.01),
    "unitwise": optax.chain(optax.adaptive_grad_clip(0.01), SGD),
    "adafactor": optax.adafactor(0.03, min_dim_size_to_factor=4, eps=1e-8),
    "muon": optax.contrib.muon(0.02, eps=1e-3),
    "noise": optax.chain(optax.add_noise(1e-4, 0.5, 0), SGD),
    "accumulate": optax.MultiSteps(optax.apply_if_finite(SGD, 3), 2).gradient_transformation(),
}


@dataclass(frozen=True)
class Chosen:
    name: str

    def __call__(self, steps):
        return OPTIMIZERS[self.name]


# Layouts ------------------------------------------------------------------------------------------

SCHEDULES = ("1f1b", "gpipe", "interleaved", "zb-h1", "zb-v")
LAYOUTS = {
    "plain": {},
    "stacked": {"pipeline.blocks": "blocks"},
    "scan": {"compute.scan": True},
    "remat": {"compute.remat": "full"},
    "dots": {"compute.remat": "dots"},
    **{
        name: {"mesh.stage": 2, "optimizer.microbatches": 4, "pipeline.schedule": name}
        for name in SCHEDULES
    },
    "three": {"mesh.stage": 3, "optimizer.microbatches": 3},
    "lockstep": {"pipeline.skip_idle": False},
    "recompute": {"pipeline.recompute": True},
    "micro": {"optimizer.microbatches": 4},
    "data": {"mesh.data": 2},
    "tensor": {"mesh.tensor": 2},
    "context": {"mesh.context": 2},
    **{f"zero{n}": {"mesh.fsdp": 2, "sharding.zero": n} for n in (1, 2, 3)},
}


class Program(NamedTuple):
    idioms: tuple[str, ...]
    layout: tuple[str, ...]
    optimizer: str = "sgd"
    layers: int = 4

    @classmethod
    def parse(cls, text):
        idioms, layout, optimizer, layers = *text.split(), *["sgd", "4"][len(text.split()) - 2 :]
        return cls(tuple(idioms.split("+")), tuple(layout.split("+")), optimizer, int(layers))

    def __str__(self):
        idioms = "+".join(self.idioms) or "none"
        return f"{idioms} {'+'.join(self.layout)} {self.optimizer} {self.layers}"


def draw(seed, index):
    rng = random.Random(f"{seed}/{index}")
    idioms = rng.sample(models.IN_BLOCKS, rng.randint(1, 4))
    idioms += rng.sample(models.BETWEEN_BLOCKS, rng.randint(1, 3)) + ["linen"] * (
        rng.random() < 0.3
    )
    layout = [rng.choice([*SCHEDULES, "zb-h1", "zb-v", "scan", "remat", "micro"])]
    if layout[0] in SCHEDULES:
        lockstep = "lockstep" * ("zb" not in layout[0])
        layout += [rng.choice(["", "", "recompute", "remat", "three", lockstep])]
    layout += [rng.choice(["", "", "", "data", "tensor", "zero1", "zero2", "zero3"])]
    layers = rng.choice([6, 7] if "three" in layout else [4, 4, 5])
    optimizer, pattern = rng.choice([*OPTIMIZERS]), rng.choice(["", "", "", *models.PATTERNS])
    idioms += [pattern]
    if pattern == "attention" and rng.random() < 0.5:
        idioms += ["long"]
    elif pattern == "attention":  # else only a split sequence gets a kernel at this length
        layout = [word for word in layout if word != "three"] + ["context"]
    return Program(tuple(filter(None, idioms)), tuple(filter(None, layout)), optimizer, layers)


# The reference ------------------------------------------------------------------------------------


def variables(module):
    """Returns the parameters and the statistics of a module, or of a wrapped Linen module."""
    kinds = nnx.Param, lambda _, v: type(v).__name__ in ("Statistic", "statistics")
    return jax.device_get(tuple(nnx.to_pure_dict(nnx.state(module, kind)) for kind in kinds))


def plain_steps(model, function, optimizer, first, batches, parts):
    """Returns the losses, parameters and statistics. Microbatch m has the rows m, m + parts, ..."""
    built = model.build(None, nnx.Rngs(0))

    def call(parameters, statistics, inputs):
        if "linen" in model.has:
            given = {"params": parameters, "statistics": statistics}
            outputs, changed = built.apply(given, **inputs, mutable=["statistics"])
            return outputs, changed["statistics"]
        graph, _, _, constants = nnx.split(built, nnx.Param, models.Statistic, ...)
        module = nnx.merge(graph, parameters, statistics, constants, copy=True)
        return module(**inputs), nnx.to_pure_dict(nnx.state(module, models.Statistic))

    def total(parameters, statistics, batch):
        mapped = partial(call, parameters, statistics, batch["inputs"])
        if "psum" in model.has:
            mesh = jax.sharding.Mesh([jax.devices()[:1]], ("tp", "data"))
            mapped = jax.shard_map(
                mapped, mesh=mesh, in_specs=(), out_specs=jax.P(), check_vma=False
            )
        outputs, statistics = mapped()
        further = [parameters] * (function is models.penalized_loss)
        value, count, _ = function(outputs, batch, *further)
        return value, (count, statistics)

    gradient, update = jax.jit(jax.value_and_grad(total, has_aux=True)), jax.jit(optimizer.update)
    (parameters, statistics), losses = first, []
    state = optimizer.init(parameters)
    for batch in batches:
        results = []
        for part in range(parts):
            rows = jax.tree.map(itemgetter(slice(part, None, parts)), batch)
            (value, (count, statistics)), own = gradient(parameters, statistics, rows)
            results.append(jax.device_get((value, count, own)))
        value, count, summed = jax.tree.map(lambda *terms: sum(terms), *results)
        updates, state = update(
            jax.tree.map(np.float32(1 / count).__mul__, summed), state, parameters
        )
        parameters = jax.tree.map(np.add, parameters, jax.device_get(updates))
        parameters = by_path(models.shrunk)(parameters) if "after_step" in model.has else parameters
        losses.append(value / count)
    return losses, parameters, statistics


def largest_error(first, found, expected):
    """Returns the largest error of an array relative to its change, and the array's name."""

    def error(path, before, got, right):
        before, got, right = (np.asarray(x, np.float64) for x in (before, got, right))
        change = np.abs(right - np.where(np.isfinite(before), before, 0)).max()
        relative = np.nan_to_num(np.abs(got - right).max() / (change + 3e-4), nan=np.inf)
        return float(relative), jax.tree_util.keystr(path, simple=True, separator=".")

    pairs = zip(
        jax.tree.leaves_with_path(first), *map(jax.tree.leaves, (found, expected)), strict=True
    )
    return max(error(*each, got, right) for each, got, right in pairs)


def with_its_lengths(judge):
    """Returns `judge`, in which a program with the idiom `long` gets blocks of three queries."""

    @wraps(judge)
    def patched(program, **options):
        is_long = "long" in program.idioms
        lengths = mock.patch.multiple(attention, LONGEST_WHOLE=models.LENGTH - 1, BLOCK=3)
        with lengths if is_long else contextlib.nullcontext():
            return judge(program, **options)

    return patched


@with_its_lengths
def judge(program):
    """Returns `right`, `refused`, `crash` or `wrong`, and the details."""
    has, optimizer = program.idioms, program.optimizer
    model = models.Model(has, program.layers)
    function = models.penalized_loss if "penalty" in has else models.loss
    settings = {"mesh.data": 1} | {
        k: v for name in program.layout for k, v in LAYOUTS[name].items()
    }
    if "encoder" in has and {"mesh.stage", "compute.scan", "compute.remat"} & {*settings}:
        settings["pipeline.blocks"] = "blocks"
    if "head" in has:
        settings["compute.max_logits"] = MAX_LOGITS
    train, validation = models.examples(2 * BATCH, 0), models.examples(BATCH, 1)
    experiment = research.Experiment(
        model=model,
        data=research.ArraysConfig(train=train, validation=validation, batch=BATCH),
        loss=function,
        optimizer=research.optimizers.OwnOptimizer(function=Chosen(optimizer)),
        after_step=models.after_step if "after_step" in has else None,
        run=research.RunConfig(steps=STEPS, tensorboard=False),
    )
    try:
        stepper = research.Stepper(experiment.replace(settings))
        first, batches, losses = variables(stepper.module), [], []
        for _ in range(STEPS):
            batches.append(jax.device_get(dict(stepper.next_batch())))
            losses.append(stepper.step()["loss"])
        found = variables(stepper.module)
        replaced = sorted(
            {note.text for note in stepper._training.engine.single.notes if note.is_replaced}
        )
    except UserError as error:
        is_crash = "fails" in str(error) or "Error" in str(error)
        return "crash" if is_crash else "refused", str(error)
    except Exception:
        return "crash", traceback.format_exc(-12)
    parts = settings.get("optimizer.microbatches", 1)
    reference = partial(plain_steps, model, function, OPTIMIZERS[optimizer], first, batches)
    mixes_examples = "balance" in has or "capacity" in has  # these see the whole batch
    right, *expected = reference(parts=1 if mixes_examples else parts)
    error, name = largest_error(first, found, tuple(expected))
    is_right = error < TOLERANCE and np.allclose(losses, right, rtol=1e-4)
    detail = f"{error:.1e} in {name}; loss {losses[0]:.6f}, plain {right[0]:.6f}"
    detail += "".join(f"; {text}" for text in replaced)
    return "right" if is_right else "wrong", detail


@with_its_lengths
def judge_library(program, uses_jit=False):
    """Returns the same for one gradient of `research.shard`, beside that of the whole batch."""
    has = tuple(each for each in program.idioms if each != "psum")
    built, batch = (
        models.Model(has, program.layers).build(None, nnx.Rngs(0)),
        models.examples(24, 0),
    )
    inputs = {name: batch[name] for name in ("tokens", "noise")}
    if "linen" in has:
        statistics = built.init(jax.random.key(0), **inputs)
        parameters = statistics.pop("params")
    else:
        graph, parameters, statistics, rest = nnx.split(built, nnx.Param, models.Statistic, ...)

    def loss(parameters, batch, statistics):
        inputs = batch["tokens"], batch["noise"]
        if "linen" in has:
            given = {"params": parameters, **statistics}
            outputs, statistics = built.apply(given, *inputs, mutable=["statistics"])
        else:
            module = nnx.merge(graph, parameters, statistics, rest, copy=True)
            outputs, statistics = module(*inputs), nnx.state(module, models.Statistic)
        function = models.penalized_loss if "penalty" in has else models.loss
        total, count, metrics = function(outputs, batch, *[parameters] * ("penalty" in has))
        return total / count, (metrics, statistics)

    settings = {k: v for name in program.layout for k, v in LAYOUTS[name].items()}
    mesh = {name[5:]: settings.pop(name) for name in [*settings] if name.startswith("mesh.")}
    mesh.pop("context", None)  # the library lacks this axis
    options = {name.split(".")[1]: value for name, value in settings.items()} | {"blocks": "blocks"}
    options = ({"remat": "none"} if options.pop("scan", False) else {}) | options
    forget_printed()
    try:
        with contextlib.redirect_stderr(io.StringIO()) as warnings:
            arguments = parameters, batch, statistics
            if uses_jit:
                gradient = research.value_and_grad(loss, has_aux=True)
                step = research.jit(gradient, mesh=mesh, **options)
            else:
                sharded = research.shard(loss, *arguments, mesh=mesh, has_aux=True, **options)
                step = sharded.value_and_grad
            found = jax.device_get(step(*arguments))
    except UserError as error:
        return "refused", str(error)
    except Exception:
        return "crash", traceback.format_exc(-12)
    expected = jax.device_get(jax.jit(jax.value_and_grad(loss, has_aux=True))(*arguments))
    error, name = largest_error(jax.tree.map(np.zeros_like, expected), found, expected)
    verdict = "right" if error < TOLERANCE else "wrong"
    return verdict, f"{error:.1e} in {name}; {warnings.getvalue().strip()}"


def smallest(program, verdict, judge=judge):
    """Returns `program` without the idioms and settings that its `verdict` does not need."""
    for field in ("idioms", "layout"):
        for word in getattr(program, field):
            rest = tuple(each for each in getattr(program, field) if each != word)
            fewer = program._replace(**{field: rest})
            program = fewer if judge(fewer)[0] == verdict else program
    return program


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seed", type=int, nargs="?", default=0)
    parser.add_argument("count", type=int, nargs="?", default=0)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--cases", nargs="*", type=Program.parse, default=[])
    parser.add_argument("--shrink", action="store_true")
    parser.add_argument("--library", action="store_true", help="use research.shard, and no run")
    parser.add_argument("--jit", action="store_true", help="use research.jit, and no run")
    given, counts = parser.parse_args(), collections.Counter()
    research.create_virtual_devices(8)
    gc.set_threshold(200_000, 50, 100)  # tracing is faster with fewer collections
    draws = [draw(given.seed, given.first + number) for number in range(given.count)]
    for program in [*given.cases, *draws]:
        began = time.process_time()
        with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
            own = (
                partial(judge_library, uses_jit=given.jit) if given.library or given.jit else judge
            )
            verdict, detail = own(program)
            if given.shrink and verdict in ("wrong", "crash"):
                detail += f"; smallest: {smallest(program, verdict, own)}"
            jax.effects_barrier()
        counts[verdict] += 1
        print(
            verdict, program, detail, f"{time.process_time() - began:.0f} s", sep="\t", flush=True
        )
        jax.clear_caches() if counts.total() % 10 == 0 else None
    print(f"of {counts.total()}: {dict(counts)}")
    return int(counts["crash"] + counts["wrong"] > 0)


if __name__ == "__main__":
    sys.exit(main())
