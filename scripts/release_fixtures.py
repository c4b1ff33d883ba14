"""Lets a release store tiny runs and other files, for the tests in `tests/releases/`.

    git worktree add ../release COMMIT
    PYTHONPATH=../release python scripts/release_fixtures.py tests/releases/COMMIT.tar.xz

The script is written for the last release. Git has the forms that stored the earlier ones.
Each run stops at step 2. `expected.json` has what the release computes from there: its evaluation,
its sample, and the losses of the next steps. The archive names no machine, and has `@FOLDER@` in
place of its own path. Its keys protect nothing, and its certificates have expired.
"""

import contextlib
import datetime
import hashlib
import json
import multiprocessing
import os
import runpy
import shutil
import socket
import sys
import tarfile
import tempfile
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pyarrow.csv
import pyarrow.parquet

import research
from research import algorithms
from research import experiment as settings
from research.aggregation import Clip, GaussianNoise, SecureSum
from research.communication import Int8, PowerSGD
from research.data import Natural, Quantity
from research.data.corpus.tokenize import tokenize_files
from research.data.texts.text import pretrained_tokenizer
from research.deployment.federation.at_server.server import serve
from research.deployment.federation.at_site.join import join
from research.deployment.federation.final_model import load_model
from research.deployment.federation.folders import FILES, FederationFolder, prepare
from research.deployment.federation.members import issue
from research.deployment.federation.receipt import verify
from research.experiment import Experiment
from research.run_folder.storage.logs.metrics import read
from research.run_folder.storage.memory.snapshots import Snapshots
from research.runs.results.evaluate import evaluate
from research.runs.results.export import export
from research.runs.results.sample import sample
from research.runs.sweep import record_settings
from research.runs.train import resume, train

RELEASE = Path(research.__file__).parents[1]
DIGESTS = Path(__file__).parents[1] / "research/deployment/federation/releases"

SITES = ("east", "north", "west")
RUN = settings.RunConfig(
    steps=2, log_every=1, evaluate_batches=2, sample_tokens=0, tensorboard=False
)
DIGITS = settings.ImagesConfig(name="digits", batch=8)
ADAM = settings.AdamW(learning_rate=0.01, schedule="constant")
SGD = settings.SGD(learning_rate=0.1, schedule="constant", clip=None)
CLIENTS: dict[str, Any] = {
    "partition": Quantity(num_clients=4),
    "clients_per_round": 2,
    "schedule": "scan",
}

OWN_MODEL = """
from dataclasses import dataclass

from flax import nnx

from research import Experiment


@dataclass(frozen=True)
class Normalized:
    width: int = 4

    def build(self, specification, rngs):
        return nnx.Sequential(
            nnx.Linear(*specification.shape, self.width, use_bias=False, rngs=rngs),
            nnx.BatchNorm(self.width, rngs=rngs),
            nnx.tanh,
            nnx.Linear(self.width, specification.outputs, rngs=rngs),
        )


experiment = Experiment(model=Normalized())
"""

LISTED_MODEL = """
from dataclasses import dataclass

import jax
import optax
from flax import nnx

from research import Experiment


class Network(nnx.Module):
    def __init__(self, inputs, outputs, depth, rngs):
        self.first, self.last = nnx.Linear(inputs, 8, rngs=rngs), nnx.Linear(8, outputs, rngs=rngs)
        self.blocks = nnx.List([nnx.Linear(8, 8, rngs=rngs) for _ in range(depth)])

    def __call__(self, x):
        x = self.first(x)
        for block in self.blocks:
            x = x + nnx.tanh(block(x))
        return self.last(x)


@dataclass(frozen=True)
class Listed:
    depth: int = 2

    def build(self, specification, rngs):
        return Network(*specification.shape, specification.outputs, self.depth, rngs)


def lamb(steps):
    return optax.lamb(0.01)


def by_depth(steps):
    def label(path, _):
        return {0: "frozen", 1: "slow"}.get(path[1].key, "fast")

    groups = {"fast": optax.adam(0.01), "frozen": optax.set_to_zero(), "slow": optax.adam(0.001)}
    return optax.multi_transform(groups, lambda tree: jax.tree.map_with_path(label, tree))


experiment = Experiment(model=Listed(), optimizer=lamb)
"""

OWN_LOSS = """
import jax
import jax.numpy as jnp
import numpy as np

from research import Experiment


def init(key):
    return {"kernel": jax.random.normal(key, (3,)), "bias": jnp.zeros(())}


def loss(parameters, batch):
    x, y = batch
    return jnp.mean((x @ parameters["kernel"] + parameters["bias"] - y) ** 2)


x = np.sin(np.arange(192, dtype=np.float32)).reshape(64, 3)
experiment = Experiment.from_loss(loss, init, (x, x.sum(axis=1)), batch=8)
"""

HARDEST_EXAMPLES = """
import jax.numpy as jnp
import optax

from research import Experiment


def hardest(outputs, batch):
    losses = optax.softmax_cross_entropy_with_integer_labels(outputs, batch["targets"])
    kept = jnp.sort(losses)[-6:]
    return kept.sum(), len(kept), {}


experiment = Experiment(loss=hardest)
"""

WIDER_ARRAYS = """
import jax.numpy as jnp
import numpy as np

from research import Experiment


def weights(width):
    random = np.random.RandomState(width)
    shapes = {"input": (3, width), "hidden": (width, width), "output": (width, 1)}
    return {name: random.normal(0, 0.3, shape).astype(np.float32) for name, shape in shapes.items()}


def loss(parameters, batch):
    x, y = batch
    hidden = jnp.tanh(jnp.tanh(x @ parameters["input"]) @ parameters["hidden"])
    return jnp.mean(((hidden @ parameters["output"])[:, 0] - y) ** 2)


x = np.sin(np.arange(192, dtype=np.float32)).reshape(64, 3)
narrow = Experiment.from_loss(loss, weights(4), (x, x.sum(axis=1)), batch=8)
experiment = Experiment.from_loss(loss, weights(16), (x, x.sum(axis=1)), batch=8, mup=narrow)
"""

LOOP_OVER_EPOCHS = """
import collections

import jax.numpy as jnp
import numpy as np

import research


class Decay:
    def __init__(self):
        self.rate = 1.0


def train(directory, fails_at=None):
    random, decay = np.random.default_rng(0), Decay()
    history, recent = [], collections.deque(maxlen=2)
    options = {"config": {"decay": 0.9}, "keep_best": "max:score", "tensorboard": False}
    with research.open_run(directory, epochs=3, log_every=1, **options) as run:
        run.register(random=random, decay=decay, history=history, recent=recent)
        weight = run.restore_or(lambda: jnp.ones(3))
        first_step = run.step
        for epoch in run:
            for example in run.batches(random.permutation(3).tolist()):
                if run.step == fails_at:
                    raise InterruptedError
                decay.rate *= 0.9
                recent.append(random.normal())
                weight = weight / 2 + decay.rate * (example + sum(recent))
                history.append(float(weight.sum()))
                run.record(weight, loss=sum(history))
                if run.step == fails_at:
                    run.save()
            run.record(weight, score=-epoch)
    best = research.load(directory, step="best").restore(weight)
    return {"first_step": first_step, "history": history, "best": best.tolist()}
"""

CONVERTED_MODEL = """
from dataclasses import dataclass

import torch

import research


@dataclass(frozen=True)
class Converted:
    def build(self, specification, rngs):
        torch.manual_seed(0)
        module = torch.nn.Sequential(
            torch.nn.Linear(*specification.shape, 4, bias=False),
            torch.nn.BatchNorm1d(4),
            torch.nn.Tanh(),
            torch.nn.Linear(4, specification.outputs),
        )
        return research.from_torch(module, torch.randn(8, *specification.shape))


experiment = research.Experiment(model=Converted())
"""

OWN_STEPS = """
from functools import partial

import jax.numpy as jnp
import numpy as np
import optax

import research

adam = optax.adam(0.05)
inputs = np.sin(np.arange(480, dtype=np.float32)).reshape(5, 4, 8, 3)  # [step, client, row, 3]


def weights():
    return {"kernel": jnp.ones((3, 2)), "bias": jnp.zeros(2)}


def init(parameters, optimizer=adam):
    return parameters, optimizer.init(parameters)


def step(state, x, *, optimizer=adam):
    def loss(parameters):
        return jnp.mean((x @ parameters["kernel"] + parameters["bias"] - x[:, :2]) ** 2)

    parameters, moments = state
    value, gradients = research.value_and_grad(loss)(parameters)
    updates, moments = optimizer.update(gradients, moments)
    return (optax.apply_updates(parameters, updates), moments), value


def opened(directory, steps):
    return research.open_run(directory, steps, log_every=1, tensorboard=False)


def train_step(directory, steps):
    compiled = research.jit(step)
    with opened(directory, steps) as run:
        state = run.restore_or(lambda: init(weights()))
        for _ in run:
            state, loss = compiled(state, inputs[run.step].reshape(-1, 3))
            run.record(state, loss=loss)
    return state[0]


def train_replicas(directory, steps):
    compiled = research.jit(step, algorithm=research.algorithms.DiLoCo(replicas=4, period=2))
    batches = inputs.reshape(5, -1, 3)
    with opened(directory, steps) as run:
        state = run.restore_or(lambda: compiled.init(lambda: init(weights()), batches[0]))
        for _ in run:
            state, loss = compiled(state, batches[run.step])
            run.record(state, loss=loss)
    return compiled.unreplicate(state)[0]


def train_federated(directory, steps, algorithm, optimizer):
    compiled = research.jit(partial(step, optimizer=optimizer), algorithm=algorithm)
    with opened(directory, steps) as run:
        create = partial(init, weights(), optimizer)
        state = run.restore_or(lambda: compiled.init(create, inputs[0, 0]))
        for _ in run:
            state, loss = compiled(state, dict(enumerate(inputs[run.step])))
            run.record(state, loss=loss)
    return compiled.unreplicate(state)[0]


def train_clients(directory, steps):
    server = optax.sgd(1.0, 0.5)
    algorithm = research.algorithms.FedAvg(clients_per_round=4, server_optimizer=server)
    return train_federated(directory, steps, algorithm, adam)


def train_client_states(directory, steps):
    clients = research.data.IID(num_clients=4)
    algorithm = research.algorithms.Scaffold(clients_per_round=4, partition=clients)
    return train_federated(directory, steps, algorithm, optax.sgd(0.1))


def train_private(directory, steps):
    compiled = research.jit(step, algorithm=research.algorithms.DPSGD(epsilon=3.0, delta=1e-4))
    examples = inputs.reshape(-1, 3)
    with opened(directory, steps) as run:
        state = run.restore_or(lambda: compiled.init(lambda: init(weights()), examples[:8]))
        batches = compiled.batches(state, examples, steps=5)
        for _ in run:
            state, loss = compiled(state, next(batches))
            run.record(state, loss=loss)
    return compiled.unreplicate(state)[0]
"""


def write_data() -> None:
    """Writes random tables, and a text of random words."""
    random = np.random.RandomState(0)
    for name in ("table", *SITES):
        rows = [
            f"{a:.2f},{b:.2f},{random.choice(['red', 'blue'])},{'yes' if a > b else 'no'}"
            for a, b in random.normal(size=(160 if name == "table" else 40, 2))
        ]
        Path(f"{name}.csv").write_text("\n".join(["a,b,color,ill", *rows]) + "\n")
    words = ["the", "ring", "dance", "goes", "round", "and", "on.\n"]
    Path("text.txt").write_text(" ".join(random.choice(words, 1500)))


def basic_runs() -> dict[str, Experiment]:
    """Returns a run of each family of algorithms, and a language model."""
    table = Experiment(
        model=settings.MLPConfig(widths=(8,)),
        data=settings.CSVConfig(path="table.csv", target="ill", batch=8),
        optimizer=ADAM,
    )
    text = settings.TextConfig("text.txt", context=8, batch=4, tokenizer="bpe", vocabulary_size=264)
    return {
        "csv": table,
        "text": Experiment(
            model=settings.TransformerConfig(layers=1, width=8, heads=2),
            data=text,
            optimizer=ADAM,
        ),
        "diloco": replace(table, algorithm=algorithms.DiLoCo(replicas=2, period=2)),
        "async-sgd": replace(table, algorithm=algorithms.AsyncSGD()),
        "deep-ensemble": replace(table, algorithm=algorithms.DeepEnsemble(members=2)),
        "fedavg": replace(table, algorithm=algorithms.FedAvg(**CLIENTS), optimizer=SGD),
        "dp-sgd": replace(table, algorithm=algorithms.DPSGD(noise_multiplier=2.0)),
    }


def further_runs(table: Experiment, text: Experiment) -> dict[str, Experiment]:
    """Returns runs with other states and other files. The run `text` must be trained."""
    export("runs/text", "published")
    tokenize_files(["text.txt"], Path("tokens"), pretrained_tokenizer("published"), workers=1)
    tokens = settings.TokensConfig(("tokens",), context=8, batch=4, validation_fraction=0.1)
    Path("normalized.py").write_text(OWN_MODEL)
    powersgd = algorithms.GradientAveraging(replicas=2, exchange=PowerSGD(rank=1))
    images = replace(table, data=DIGITS)
    return {
        "tokens": replace(text, data=tokens),
        "lora": replace(text, model=settings.HuggingFace("published"), adapter=settings.LoRA(2)),
        "own-model": replace(table, model=Experiment.load(Path("normalized.py")).model),
        "scaffold": replace(table, algorithm=algorithms.Scaffold(**CLIENTS), optimizer=SGD),
        "powersgd": replace(images, algorithm=powersgd, optimizer=SGD),
        "demo": replace(table, algorithm=algorithms.DeMo(replicas=2, share=0.2), optimizer=SGD),
        "soap": replace(table, optimizer=settings.SOAP(learning_rate=0.01, schedule="constant")),
    }


def runs_since_0_4(table: Experiment, text: Experiment) -> dict[str, Experiment]:
    """Returns runs with the states and data that version 0.4 added."""
    turns = [{"role": "user", "content": "the ring"}, {"role": "assistant", "content": "goes on"}]
    Path("chat.jsonl").write_text(40 * (json.dumps({"messages": turns}) + "\n"))
    chat = settings.ChatConfig("chat.jsonl", "published", context=64, batch=4)
    return {
        "average": replace(table, optimizer=replace(ADAM, average_decay=0.5, skip_non_finite=True)),
        "chat": replace(text, data=chat),
        "private-text": replace(text, algorithm=algorithms.DPSGD(noise_multiplier=2.0)),
    }


def runs_since_0_5(table: Experiment, text: Experiment) -> dict[str, Experiment]:
    """Returns runs that must keep a default, an order of examples or a split of version 0.5."""
    words, rows = Path("text.txt").read_text(), pyarrow.csv.read_csv("table.csv")
    Path("documents").mkdir()
    Path("documents/long.txt").write_text(words)
    for start in range(0, 120, 12):
        Path(f"documents/{start:03}.txt").write_text(words[start : start + 12])
    Path("splits").mkdir()
    pyarrow.parquet.write_table(rows[:120], "splits/train-00000-of-00001.parquet")
    pyarrow.parquet.write_table(rows[120:], "splits/test-00000-of-00001.parquet")
    tokenize_files(["documents"], Path("short"), pretrained_tokenizer("published"), workers=1)
    tokens = settings.TokensConfig(("short",), context=16, batch=4, validation_fraction=0.1)
    return {
        "hogwild": replace(table, algorithm=algorithms.Hogwild(), optimizer=SGD),
        "short-files": replace(text, data=tokens),
        "split-files": replace(table, data=settings.CSVConfig("splits", "ill", batch=8)),
    }


def runs_since_0_6(table: Experiment) -> dict[str, Experiment]:
    """Returns runs whose state depends on how a user's layers are named or stacked, and one with
    the weights of the run `csv`."""
    Path("listed.py").write_text(LISTED_MODEL)
    listed = replace(table, model=Experiment.load(Path("listed.py")).model)
    stacked = replace(listed, pipeline=settings.PipelineConfig(blocks="blocks"))
    powersgd = algorithms.GradientAveraging(replicas=2, exchange=PowerSGD(rank=1))
    streaming = algorithms.StreamingDiLoCo(replicas=2, period=2, exchange=Int8())
    return {
        "listed-powersgd": replace(listed, algorithm=powersgd),
        "listed-streaming": replace(listed, algorithm=streaming),
        "stacked-int8": replace(stacked, algorithm=replace(powersgd, exchange=Int8())),
        "initialized": replace(table, run=replace(RUN, initialize_from="runs/csv")),
    }


def runs_since_0_7(table: Experiment) -> dict[str, Experiment]:
    """Returns runs whose blocks are in a scan, with states and noise that the stack may change."""
    own = Experiment.load(Path("listed.py"))
    scanned = replace(table, model=own.model, compute=research.ComputeConfig(remat="full"))
    by_depth = own.optimizer.function.__globals__["by_depth"]
    attacked = algorithms.FedAvg(**CLIENTS, attack=GaussianNoise(count=2, strength=0.1))
    return {
        "scanned-lamb": replace(scanned, optimizer=own.optimizer),
        "scanned-factors": replace(scanned, optimizer=replace(ADAM, rate_factors={"blocks": 0.5})),
        "scanned-groups": replace(scanned, optimizer=replace(own.optimizer, function=by_depth)),
        "scanned-attack": replace(scanned, algorithm=attacked, optimizer=SGD),
    }


def runs_since_0_9(table: Experiment) -> dict[str, Experiment]:
    """Returns a run whose loss compares examples, and was computed by each microbatch alone."""
    Path("hardest.py").write_text(HARDEST_EXAMPLES)
    hardest = replace(
        table,
        data=replace(DIGITS, batch=16),
        loss=Experiment.load(Path("hardest.py")).loss,
        optimizer=replace(ADAM, microbatches=2),
    )
    return {"hardest": hardest}


def runs_since_0_10() -> dict[str, Experiment]:
    """Returns a run of a user's loss and pytree."""
    Path("own_loss.py").write_text(OWN_LOSS)
    return {"own-loss": replace(Experiment.load(Path("own_loss.py")), optimizer=ADAM)}


def runs_since_0_11(table: Experiment, text: Experiment) -> dict[str, Experiment]:
    """Returns runs with μP, an outer optimizer, documents, and the tokenizer of an export."""
    Path("wider.py").write_text(WIDER_ARRAYS)
    rows = [json.dumps({"text": line}) for line in Path("text.txt").read_text().splitlines()]
    Path("documents.jsonl").write_text("\n".join(rows) + "\n")
    wide = replace(text.model, width=16, heads=4)
    diloco = algorithms.DiLoCo(replicas=2, period=2, outer_optimizer=ADAM)
    private = replace(text, algorithm=algorithms.DPSGD(noise_multiplier=2.0))
    return {
        "mup": replace(text, model=wide, mup=research.MuP(base={"width": 8, "heads": 2})),
        "mup-arrays": replace(Experiment.load(Path("wider.py")), optimizer=ADAM),
        "outer-adam": replace(table, algorithm=diloco),
        "documents": replace(text, data=replace(text.data, source="documents.jsonl")),
        "private-tokenizer": private.replace({"data.tokenizer": "published"}),
    }


def runs_since_0_12(table: Experiment, text: Experiment) -> dict[str, Experiment]:
    """Returns a run of a PyTorch module, and one with two policies of remat."""
    Path("converted.py").write_text(CONVERTED_MODEL)
    two_policies = research.ComputeConfig(remat="full:1,dots")
    return {
        "torch": replace(table, model=Experiment.load(Path("converted.py")).model),
        "two-policies": replace(text, model=replace(text.model, layers=2), compute=two_policies),
    }


def store_steps() -> dict[str, Any]:
    """Stores step 3 of a user's step under `research.jit`: alone, and with each family of
    algorithms. Returns the weights after 3 steps, and a copy's weights and last record after 5."""
    Path("steps.py").write_text(OWN_STEPS)
    program = runpy.run_path("steps.py")
    expected = {}
    for name in ("step", "replicas", "clients", "client_states", "private"):
        run_loop = program[f"train_{name}"]
        stored = run_loop(f"runs/{name}", 3)
        continued = run_loop(shutil.copytree(f"runs/{name}", "copy"), 5)
        weights = {"stored": stored, "continued": continued}
        expected[name] = jax.tree.map(lambda array: array.tolist(), weights)
        expected[name]["record"] = read(Path("copy/metrics.jsonl"))[-1]
        shutil.rmtree("copy")
    return expected


def store_epochs() -> dict[str, Any]:
    """Stores a user's loop that fails in its second epoch, with its registered objects and its best
    step. Returns the result of a copy that continues."""
    Path("epochs.py").write_text(LOOP_OVER_EPOCHS)
    run_loop = runpy.run_path("epochs.py")["train"]
    with contextlib.suppress(InterruptedError):
        run_loop("runs/epochs", fails_at=4)
    result: dict[str, Any] = run_loop(shutil.copytree("runs/epochs", "copy"))
    shutil.rmtree("copy")
    return result


def store_loop() -> list[float]:
    """Stores step 2 of a user's own loop, and returns the losses of 5 steps in a copy of it."""

    def run_loop(directory: str, steps: int) -> None:
        random = np.random.default_rng(0)
        with research.open_run(directory, steps, random, log_every=1, tensorboard=False) as run:
            state = run.restore_or(lambda: {"weight": jnp.ones(3), "count": 0, "name": "halves"})
            for _ in run:
                weight = state["weight"] / 2 + random.normal()
                state = {**state, "weight": weight, "count": state["count"] + 1}
                run.record(state, loss=weight.sum() + state["count"])

    run_loop("runs/loop", 2)
    copy = Path(shutil.copytree("runs/loop", "copy"))
    run_loop(str(copy), 5)
    losses = [record["loss"] for record in read(copy / "metrics.jsonl")]
    shutil.rmtree(copy)
    return losses


def store_staged_runs() -> dict[str, dict[str, Any]]:
    """Stores runs of version 0.8 whose checkpoints have the layers in the order of two stages.

    It must be the first use of JAX in its process, because it creates the devices.
    """
    research.create_virtual_devices(2)
    basic = basic_runs()
    stages: dict[str, Any] = {
        "mesh": research.MeshConfig(stage=2, data=1),
        "optimizer": replace(ADAM, microbatches=2),
    }
    transformer = replace(basic["text"].model, layers=4)
    uneven = replace(Experiment.load(Path("listed.py")).model, depth=5)  # its stack gets padding
    zb_v = settings.PipelineConfig(schedule="zb-v")
    interleaved = settings.PipelineConfig(schedule="interleaved")
    runs = {
        "staged-zb-v": replace(basic["text"], model=transformer, pipeline=zb_v, **stages),
        "staged-interleaved": replace(basic["csv"], model=uneven, pipeline=interleaved, **stages),
    }
    return {name: store_run(name, experiment) for name, experiment in runs.items()}


def store_run(name: str, experiment: Experiment) -> dict[str, Any]:
    """Trains a run, and returns what the release computes from a copy of it."""
    run = replace(RUN, directory=f"runs/{name}", initialize_from=experiment.run.initialize_from)
    if name == "chat":  # all its conversations are equal
        run = replace(run, accept=("leaked-validation",))
    if name == "private-tokenizer":  # its ε is meant not to hold
        run = replace(run, accept=("simulated-privacy",))
    copy = Path(shutil.copytree(train(replace(experiment, run=run)), "copy"))
    metrics = evaluate(copy)
    expected: dict[str, Any] = {
        "evaluation": {key: value for key, value in metrics.items() if type(value) in (int, float)}
    }
    if name == "text":
        expected["sample"] = sample(copy, ["the"], 4)
    resume(copy, lambda saved: replace(saved, run=replace(saved.run, steps=5)))
    expected["losses"] = [record["loss"] for record in read(copy / "metrics.jsonl")]
    shutil.rmtree(copy)
    return expected


def store_federation(table: Experiment) -> dict[str, Any]:
    """Runs a federation with secure sums to its end. Returns its verdict, and a prediction."""
    algorithm = algorithms.FedAvg(
        partition=Natural(),
        clients_per_round=3,
        weighting="uniform",
        aggregate=(Clip(1.0), SecureSum()),
    )
    columns: Any = {"classes": ("no", "yes"), "inputs": ("a", "b"), "client": "color"}
    data = settings.CSVConfig("table.csv", "ill", scaling="client", batch=8, **columns)
    experiment = replace(table, data=data, algorithm=algorithm, optimizer=SGD, run=RUN)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    paths = prepare(experiment, SITES, Path("federation"), address, 1)
    server, *sites = map(FederationFolder.read, paths)
    with ThreadPoolExecutor(len(sites)) as pool:
        joined = [pool.submit(join, site, Path(f"{site.owner}.csv"), 60) for site in sites]
        serve(server, None, 60)
        for site in joined:
            site.result()
    expected = {
        "verdict": verify(sites[0], experiment),
        "logits": load_model(sites[0].path)(np.eye(2, dtype=np.float32)).tolist(),
    }
    of_server, of_sites = issue(SITES, 1, datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC))
    for path, expired in zip(paths, [of_server, *of_sites.values()], strict=True):
        for part, file in FILES.items():
            (path / file).write_bytes(getattr(expired, part))
    return expected


def store_records(table: Experiment) -> None:
    """Stores a snapshot, a sweep, and results of a comparison and of a reproduction."""
    Snapshots(Path("snapshots"), "identity", 1).save(2, {"weights": jnp.arange(6.0)})
    record_settings(Path("runs"), {"csv": table.to_json()})
    for name, source in {
        "comparison": "docs/results/low_communication",
        "reproduction": "experiments/diloco_2023",
    }.items():
        entries = json.loads((RELEASE / source / "results.json").read_text())[:2]
        Path(name).mkdir()
        Path(name, "results.json").write_text(json.dumps(entries))


def store_digests(name: str) -> None:
    """Lists the digests of the release's files, with which later versions verify its receipts."""
    files = (RELEASE / "research").rglob("*.py")
    digests = sorted(hashlib.sha256(file.read_bytes()).hexdigest() for file in files)
    (DIGESTS / f"{name}.txt").write_text("\n".join(digests) + "\n")


def pack(folder: Path, archive: Path) -> None:
    """Writes the archive, without pictures and without anything about this machine."""
    for checkpoint in folder.rglob("checkpoints/*"):
        for note in checkpoint.rglob("commit_success.txt"):  # Orbax writes the path into it
            old = note.read_bytes()
            note.write_bytes(new := old.replace(bytes(folder), b"."))
            before, after = (hashlib.sha256(text).hexdigest() for text in (old, new))
            digests = checkpoint / "digests.json"
            digests.write_text(digests.read_text().replace(before, after))
    with tarfile.open(archive, "w:xz") as tar:
        for path in sorted(folder.rglob("*")):
            if not path.is_file() or path.suffix in (".html", ".svg", ".png", ".pyc", ".patch"):
                continue
            if path.name == "environment.json":
                hidden = {"command": ["research"], "host": "host", "platform": "Linux"}
                content = json.loads(path.read_text()) | hidden | {"hardware": "1 cpu device"}
                content["repository"] = None  # a user's own loop records that of this script
                path.write_text(json.dumps(content, indent=2))
            if path.suffix == ".json":
                path.write_bytes(path.read_bytes().replace(bytes(folder), b"@FOLDER@"))
            for place in (folder, RELEASE, Path(__file__).parents[1], Path(sys.prefix)):
                assert bytes(place) not in path.read_bytes(), f"{path} names {place}"
            member = tarfile.TarInfo(str(path.relative_to(folder)))
            member.size, member.mode = path.stat().st_size, path.stat().st_mode & 0o644
            with path.open("rb") as file:
                tar.addfile(member, file)


def main(archive: Path) -> None:
    """Stores everything in a temporary folder, and packs it."""
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        write_data()
        basic = basic_runs()
        expected = {name: store_run(name, experiment) for name, experiment in basic.items()}
        table, text = basic["csv"], basic["text"]
        further = {
            **further_runs(table, text),
            **runs_since_0_4(table, text),
            **runs_since_0_5(table, text),
            **runs_since_0_6(table),
            **runs_since_0_7(table),
            **runs_since_0_9(table),
            **runs_since_0_10(),
            **runs_since_0_11(table, text),
            **runs_since_0_12(table, text),
        }
        expected["loop"] = {"losses": store_loop()}
        expected["epochs"] = store_epochs()
        expected |= store_steps()
        store_digests(archive.name.removesuffix(".tar.xz"))
        store_records(table)
        expected["federation"] = store_federation(table)
        expected |= {name: store_run(name, experiment) for name, experiment in further.items()}
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            expected |= process.submit(store_staged_runs).result()
        Path("expected.json").write_text(json.dumps(expected, indent=1))
        pack(Path.cwd(), archive)


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())
