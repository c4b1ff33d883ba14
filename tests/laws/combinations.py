"""Tiny experiments with features that are drawn at random, and two oracles for them.

A draw is a model, an objective, data, an optimizer, an algorithm, a mesh, and something that
happens to the run afterwards. The choices are independent, except where no user would combine them:
`expert` needs experts, `context` attention, `stage` microbatches, and `replica` several models.
A draw is right if its metrics are those of one device, and the follow-up equals the whole run.
"""

import json
import random
from dataclasses import dataclass
from pathlib import Path

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from safetensors.numpy import load_file

import research
from research.errors import UserError

STEPS, MIDDLE, BATCH, LENGTH, WIDTH, CLASSES = 6, 3, 16, 8, 16, 32
COLUMNS, ROWS = {"out_sharding": (None, "tensor")}, {"out_sharding": ("tensor", None)}
BUILT_IN = ("transformer", "moe", "lora")
MODELS = (*BUILT_IN, "blocks", "dropout", "batchnorm", "linen", "lora-blocks")
ALGORITHMS = (
    "diloco",
    "streaming",
    "powersgd",
    "async",
    "fedavg",
    "scaffold",
    "dp-sgd",
    "ensemble",
)
FOLLOW_UPS = ("resume", "remesh", "branch", "initialize", "evaluate", "export", "stepper")

# The draws ----------------------------------------------------------------------------------------


def draw_mesh(rng, model, algorithm):
    axes = ["data", "fsdp", "tensor", "stage"]
    axes += ["context"] * (model in (*BUILT_IN, "blocks", "lora-blocks"))
    axes += ["expert"] * (model == "moe")
    axes += ["replica"] * (algorithm not in ("sync", "async", "dp-sgd"))
    chosen = sorted(rng.sample(axes, rng.choice([1, 2, 2, 3])))
    zero, schedule = (
        rng.choice([1, 2, 3, 3]),
        rng.choice(["1f1b", "gpipe", "interleaved", "zb-h1", "zb-v"]),
    )
    return chosen, zero if "fsdp" in chosen else None, schedule if "stage" in chosen else None


def draw(seed, index):
    rng = random.Random(f"{seed}/{index}")
    d = {
        "model": rng.choice(MODELS),
        "goal": rng.choices(
            ["default", "loss", "objective", "after_step", "turns"], [3, 2, 2, 2, 1]
        )[0],
        "data": rng.choice(["arrays", "transform", "stream", "text"]),
        "optimizer": rng.choice(["adamw", "adamw", "muon", "chain"]),
        **{name: rng.random() < 0.25 for name in ("frozen", "average", "microbatches", "bf16")},
        "algorithm": "sync" if rng.random() < 0.5 else rng.choice(ALGORITHMS),
        "then": rng.choice(FOLLOW_UPS),
    }
    if d["algorithm"] == "scaffold":
        d["optimizer"] = "sgd"
    d["mesh"], d["zero"], d["schedule"] = draw_mesh(rng, d["model"], d["algorithm"])
    while d["then"] == "remesh" and d.get("mesh2", d["mesh"]) == d["mesh"]:
        d["mesh2"], d["zero2"], d["schedule2"] = draw_mesh(rng, d["model"], d["algorithm"])
    return d


def describe(d):
    words = {k: "+".join(v) if isinstance(v, list) else v for k, v in d.items() if v}
    return " ".join(k if v is True else f"{k}={v}" for k, v in words.items())


# Models -------------------------------------------------------------------------------------------


class Block(nnx.Module):
    def __init__(self, kind, dtype, rngs):
        self.kind, common = kind, {"dtype": dtype, "rngs": rngs}
        if kind == "blocks":
            self.attention = research.layers.SelfAttention(WIDTH, 4, rotary=True, **common)
        if kind == "dropout":
            self.dropout = nnx.Dropout(0.2, rngs=rngs)
        self.norm = (nnx.BatchNorm if kind == "batchnorm" else nnx.LayerNorm)(WIDTH, **common)
        self.up = nnx.Linear(WIDTH, 2 * WIDTH, kernel_metadata=COLUMNS, **common)
        self.down = nnx.Linear(2 * WIDTH, WIDTH, kernel_metadata=ROWS, **common)

    def __call__(self, x):
        x = x + self.attention(x) if self.kind == "blocks" else x
        hidden = nnx.gelu(self.up(self.norm(x)))
        return x + self.down(self.dropout(hidden) if self.kind == "dropout" else hidden)


class Network(nnx.Module):
    def __init__(self, kind, layers, outputs, has_tokens, dtype, rngs):
        self.has_tokens, common = has_tokens, {"dtype": dtype, "rngs": rngs}
        self.embed = (
            nnx.Embed(outputs, WIDTH, **common) if has_tokens else nnx.Linear(4, WIDTH, **common)
        )
        blocks = [Block(kind, dtype, rngs) for _ in range(layers)]
        self.blocks = research.layers.Blocks(blocks) if kind == "blocks" else nnx.List(blocks)
        self.head = nnx.Linear(WIDTH, outputs, **common)

    def __call__(self, inputs):
        x = self.embed(inputs)
        if isinstance(self.blocks, research.layers.Blocks):
            x = self.blocks(x)
        else:
            for block in self.blocks:
                x = block(x)
        return self.head(x if self.has_tokens else x.mean(axis=1)).astype(jnp.float32)


class LinenBlock(nn.Module):
    dtype: jnp.dtype

    @nn.compact
    def __call__(self, x):
        def dense(size, axes, name):
            start = nn.with_partitioning(nn.initializers.lecun_normal(), axes)
            return nn.Dense(size, kernel_init=start, dtype=self.dtype, name=name)

        hidden = dense(2 * WIDTH, (None, "tensor"), "up")(nn.LayerNorm(dtype=self.dtype)(x))
        return x + dense(WIDTH, ("tensor", None), "down")(nn.gelu(hidden))


class LinenNetwork(nn.Module):
    layers: int
    outputs: int
    has_tokens: bool
    dtype: jnp.dtype

    @nn.compact
    def __call__(self, inputs):
        common = {"dtype": self.dtype, "name": "embed"}
        x = (
            nn.Embed(self.outputs, WIDTH, **common)
            if self.has_tokens
            else nn.Dense(WIDTH, **common)
        )(inputs)
        for index in range(self.layers):
            x = LinenBlock(self.dtype, name=f"blocks_{index}")(x)
        x = x if self.has_tokens else x.mean(axis=1)
        return nn.Dense(self.outputs, dtype=self.dtype, name="head")(x).astype(jnp.float32)


@dataclass(frozen=True)
class OwnModel:
    kind: str
    dtype: str
    layers: int

    def build(self, specification, rngs):
        facts = (
            self.layers,
            specification.outputs,
            len(specification.shape) == 1,
            getattr(jnp, self.dtype),
        )
        return LinenNetwork(*facts) if self.kind == "linen" else Network(self.kind, *facts, rngs)


# Objectives and optimizers ------------------------------------------------------------------------


def z_loss(outputs, batch):
    logits = outputs.astype(jnp.float32)
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["targets"])
    penalties = jax.nn.logsumexp(logits, axis=-1) ** 2
    return (losses + 0.01 * penalties).sum(), losses.size, {"z": penalties.sum()}


def objective(model, batch, context):
    logits = model(batch["inputs"]).astype(jnp.float32)
    if context.training:
        logits += 0.3 * jax.random.normal(context.rngs.noise(), logits.shape) / (1 + context.step)
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["targets"])
    return losses.sum(), losses.size, {}


def second_objective(model, batch, context):
    return z_loss(model(batch["inputs"]), batch)


def shrink_weights(model, context):
    found = [(str(path), v) for path, v in nnx.iter_graph(model) if isinstance(v, nnx.Param)]
    for variable in [v for path, v in found if "lora" in path] or [v for _, v in found]:
        variable[...] = 0.97 * variable[...]


def chain(steps):
    return optax.chain(
        optax.clip_by_global_norm(1.0),
        optax.add_decayed_weights(0.01),
        optax.sgd(0.2, momentum=0.9),
    )


def frozen_chain(steps):
    groups = research.optimizers.groups_by_name({"*/up/*": "frozen", "*": "trained"})
    return optax.partition({"frozen": optax.set_to_zero(), "trained": chain(steps)}, groups)


# Data ---------------------------------------------------------------------------------------------


def example(index, has_tokens):
    rng = np.random.default_rng(index)
    if has_tokens:
        tokens = (np.cumsum(rng.integers(1, 9, LENGTH + 1)) + index).astype(np.int32) % CLASSES
        return tokens[:-1], tokens[1:]
    x = rng.normal(size=(LENGTH, 4)).astype(np.float32)
    return x, np.int32(x.mean(axis=0).argmax())


def arrays(indexes, has_tokens):
    return tuple(
        map(np.stack, zip(*(example(index, has_tokens) for index in indexes), strict=True))
    )


class Source:
    def __init__(self, has_tokens):
        self.has_tokens = has_tokens

    def __len__(self):
        return 88

    def __getitem__(self, index):
        return example(int(index), self.has_tokens)


def mask_inputs(pair, generator):
    return pair[0] * (generator.random(pair[0].shape) > 0.1), pair[1]


@dataclass(frozen=True)
class OwnData:
    kind: str
    has_tokens: bool
    batch: int = BATCH

    def load(self):
        def stream(part, parts):
            for index in range(part, 10**9, parts):
                yield example(index, self.has_tokens)

        if self.kind == "stream":
            return research.data.own_dataset(stream, **held_out(self.has_tokens))
        return research.data.own_dataset(
            Source(self.has_tokens), transform=mask_inputs, **held_out(self.has_tokens)
        )


def held_out(has_tokens):
    validation, test = arrays(range(9000, 9021), has_tokens), arrays(range(9100, 9121), has_tokens)
    return {"validation": validation, "test": test, "classes": CLASSES if has_tokens else 4}


def data_of(d):
    has_tokens = d["model"] in BUILT_IN
    if d["data"] == "arrays":
        return research.ArraysConfig(
            train=arrays(range(88), has_tokens), batch=BATCH, **held_out(has_tokens)
        )
    if d["data"] != "text":
        return OwnData(d["data"], has_tokens)
    rng, words = (
        random.Random(0),
        ["one", "model", "learns", "on", "many", "devices", "and", "from", "others"],
    )
    size = 20000 if d["algorithm"] == "dp-sgd" else 300  # private runs split whole blocks
    has_clients = d["algorithm"] in ("fedavg", "scaffold")
    for number in range(4 if has_clients else 1):
        Path(f"text{number}.txt").write_text(
            ("\n" if has_clients else " ").join(rng.choices(words, k=size))
        )
    source = str(Path("text*.txt" if has_clients else "text0.txt").absolute())
    return research.TextConfig(
        source, context=LENGTH, batch=BATCH, test_fraction=0.1, files_are_clients=has_clients
    )


# From a draw to an experiment ---------------------------------------------------------------------


def algorithm_of(d):
    a = research.algorithms
    partition = research.data.Natural() if d["data"] == "text" else research.data.IID(num_clients=4)
    clients = {"partition": partition, "clients_per_round": 2, "local_steps": 2}
    return {
        "sync": a.Synchronous(),
        "diloco": a.DiLoCo(replicas=2, period=2),
        "streaming": a.StreamingDiLoCo(replicas=2, period=2, fragments=2, overlap=1),
        "powersgd": a.GradientAveraging(
            replicas=2, exchange=research.communication.PowerSGD(rank=2)
        ),
        "async": a.AsyncSGD(workers=2),
        "fedavg": a.FedAvg(**clients),
        "scaffold": a.Scaffold(**clients),
        "dp-sgd": a.DPSGD(
            epsilon=100.0, noise_multiplier=1.0, seed=1, microbatch=2 if d["microbatches"] else 32
        ),
        "ensemble": a.DeepEnsemble(members=2),
    }[d["algorithm"]]


def placement(d, suffix=""):
    axes = d.get("mesh" + suffix, [])
    is_list = "stage" in axes and d["model"] in ("dropout", "batchnorm", "linen")
    schedule = d.get("schedule" + suffix) or "1f1b"
    return {
        "mesh": research.MeshConfig(**{"data": 1} | dict.fromkeys(axes, 2)),
        "sharding": research.ShardingConfig(zero=d.get("zero" + suffix)),
        "pipeline": research.PipelineConfig(
            schedule=schedule, blocks="blocks" if is_list else None
        ),
    }


def experiment_of(d):
    dtype = "bfloat16" if d["bf16"] else "float32"
    schedules = {d["schedule"], d.get("schedule2")} - {None}
    layers = (
        4
        if schedules & {"interleaved", "zb-v"} or (schedules and d["algorithm"] == "streaming")
        else 2
    )
    model = OwnModel(d["model"].removeprefix("lora-"), dtype, layers)
    if d["model"] in BUILT_IN:
        model = research.TransformerConfig(
            layers=layers,
            width=WIDTH,
            heads=4,
            hidden=32,
            experts=4 * (d["model"] == "moe"),
            dtype=dtype,
            positions="rotary",
            normalization="rms",
            activation="swiglu",
            initial_deviation=0.2,
        )
    is_divided = d["microbatches"] or "stage" in d["mesh"] + d.get("mesh2", [])
    common = {
        "microbatches": 2 if is_divided and d["algorithm"] != "dp-sgd" else 1,
        "average_decay": 0.7 if d["average"] else None,
    }
    up = "blocks/attention" if d["model"] == "moe" else "*/up/*"
    if d["optimizer"] == "chain":
        function = (
            (frozen_moe_chain if d["model"] == "moe" else frozen_chain) if d["frozen"] else chain
        )
        optimizer = research.optimizers.OwnOptimizer(function=function, **common)
    else:
        kind = {"adamw": research.AdamW, "muon": research.Muon, "sgd": research.SGD}[d["optimizer"]]
        rate = 0.2 if d["optimizer"] == "sgd" else 0.01
        optimizer = kind(learning_rate=rate, rate_factors={up: 0} if d["frozen"] else {}, **common)
    independent = {"independent_examples": True}
    if d["model"] == "batchnorm":  # its running statistics then change alike on every mesh
        independent = {"independent_examples": False, "loss_by_microbatch": True}
    turns = research.Turn(objective, "blocks*"), research.Turn(second_objective, "*embed*")
    if d["model"] == "lora":
        turns = (
            research.Turn(objective, "blocks/mlp"),
            research.Turn(second_objective, "blocks/attention"),
        )
    if d["model"] == "lora-blocks":  # no adapter is in its embedding
        turns = turns[0], research.Turn(second_objective, "head")
    goal = {
        "default": {},
        "loss": {"loss": z_loss},
        "objective": {"objective": objective, **independent},
        "after_step": {"after_step": shrink_weights},
        "turns": {"objective": turns, **independent},
    }[d["goal"]]
    # Clients repeat the same examples on every mesh, and private runs need the same noise.
    simulated = ["simulated-privacy"] if d["algorithm"] == "dp-sgd" else []
    run = research.RunConfig(
        steps=STEPS,
        log_every=1,
        keep_every=MIDDLE,
        sample_tokens=0,
        tensorboard=False,
        evaluate_batches=2,
        accept=("uneven-examples", *simulated),
    )
    plain = research.Experiment(model=model, data=data_of(d), run=run, **placement(d, "none"))
    experiment = plain.replace(optimizer=optimizer, algorithm=algorithm_of(d), **goal)
    if "lora" in d["model"]:
        base = research.Stepper(plain, seed=7).save("base")
        experiment = experiment.replace(
            adapter=research.LoRA(rank=4, alpha=4), initialize_from=str(base.absolute())
        )
    return experiment


def frozen_moe_chain(steps):
    groups = research.optimizers.groups_by_name({"blocks/attention": "frozen", "*": "trained"})
    return optax.partition({"frozen": optax.set_to_zero(), "trained": chain(steps)}, groups)


# Oracles ------------------------------------------------------------------------------------------


class Wrong(Exception):
    pass


def numbers(run):
    """Returns the metrics that must agree, by name and step."""
    records = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    names = "loss", "parameter_norm", "gradient_norm", "validation_loss"
    found = {(n, r["step"]): r[n] for r in records for n in names if r.get(n) is not None}
    return {
        key: value for key, value in found.items() if key[0] != "validation_loss" or key[1] == STEPS
    }


def compare(got, expected, tolerance):
    """Returns the largest relative difference. Norms of gradients are ten times as sensitive."""
    if missing := expected.keys() - got.keys():
        raise Wrong(f"{min(missing)} is missing")
    errors = {
        key: np.linalg.norm(np.float64(got[key]) - np.float64(value))
        / (np.linalg.norm(np.float64(value)) + 1e-6)
        / (10 if "gradient_norm" in key else 1)
        for key, value in expected.items()
    }
    key = max(errors, key=lambda key: np.nan_to_num(errors[key], nan=np.inf))
    if not errors[key] <= tolerance:
        pair = [np.ravel(each[key])[0] for each in (got, expected)]
        raise Wrong(f"{key} is {pair[0]:.7g}, not {pair[1]:.7g} (relative {errors[key]:.1e})")
    return errors[key]


def stop_in_the_middle(record):
    return record.get("step") == MIDDLE - 1


def exported(run, d, folder):
    is_llama = d["model"] in BUILT_IN and d["data"] == "text" and d["algorithm"] != "ensemble"
    folder = research.export(run, folder, format="auto" if is_llama else "jax")
    weights = load_file(next(folder.glob("*.safetensors")))
    if is_llama:
        return weights
    inputs = arrays(range(5), d["model"] in BUILT_IN or d["data"] == "text")[0]
    results = jax.export.deserialize(bytearray((folder / "function.jax").read_bytes())).call(
        weights, inputs
    )
    return {name: results[name] for name in ("probabilities", "outputs") if name in results}


def follow_up(d, experiment, run, single, tolerance):
    whole = numbers(run)
    if d["then"] in ("resume", "remesh"):
        stopped = research.train(experiment, directory="stopped", callbacks=[stop_in_the_middle])
        assert ("loss", STEPS) not in numbers(stopped)
        other = placement(d, "2") if d["then"] == "remesh" else {}
        return compare(
            numbers(research.resume(stopped, callbacks=(), **other)),
            whole,
            tolerance if other else 0,
        )
    if d["then"] == "branch":
        if d["algorithm"] == "dp-sgd":  # a private branch gets new noise
            whole = {key: value for key, value in whole.items() if key[1] <= MIDDLE}
        return compare(numbers(research.branch(run, step=MIDDLE, directory="branch")), whole, 0)
    if d["then"] == "initialize":
        stepper = research.Stepper(experiment, initialize_from=str(run.absolute()))
        if d["algorithm"] == "ensemble":  # all members start from the first
            inputs = arrays(range(5), d["model"] in BUILT_IN or d["data"] == "text")[0]
            new, old = (research.load(r).model.members(inputs) for r in (stepper.save("new"), run))
            first = np.broadcast_to(old[:, :1], new.shape)
            return compare({"members": new}, {"members": first}, tolerance)
        loss = stepper.evaluate()["loss"]
        return compare({"loss": loss}, {"loss": whole["validation_loss", STEPS]}, tolerance)
    if d["then"] == "evaluate":
        return compare(
            research.evaluate(run), {"loss": research.evaluate(single)["loss"]}, tolerance
        )
    if d["then"] == "export":
        return compare(
            exported(run, d, "export"), exported(single, d, "export-single"), 10 * tolerance
        )
    if d["then"] == "stepper":
        stepper = research.Stepper(research.load(run, step=MIDDLE))
        stepper.step()
        return compare(numbers(research.resume(stepper.save("by-hand"))), whole, 0)
    return 0


def check(d):
    """Raises Wrong, or the UserError of a refusal. Writes into the working folder."""
    plain, tolerance = experiment_of(d), 3e-2 if d["bf16"] else 3e-4
    experiment = plain.replace(**placement(d))
    run = research.train(experiment, directory="mesh")
    single = research.train(plain, directory="single")
    compare(numbers(run), numbers(single), tolerance)
    follow_up(d, experiment, run, single, tolerance)


def refusal(d):
    """Returns why a draw is refused on one of its meshes, or "". It traces, and does not train."""
    plain = experiment_of(d)
    try:
        for suffix in ("", "2")[: 1 + ("mesh2" in d)]:
            setup = research.prepare(plain.replace(**placement(d, suffix)))
            training = setup.training
            with jax.set_mesh(setup.mesh):
                state = training.engine.abstract_state
                training.programs.step.eval_shape(state, training.abstract_batch())
    except UserError as error:
        return str(error)
    return ""
