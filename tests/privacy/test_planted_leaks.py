"""No way to bring private data into a run gets "ε holds", and ordinary private runs still get it.

Each case returns an experiment. The cases know only the manual, and the tests read only verdicts.
"""

import json
import shutil
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pandas
import pytest
from flax import linen
from safetensors.numpy import save_file

import research
from research import Experiment, Stepper
from research.algorithms import DPSGD
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import read_json
from research.runs.branches import parent_of_weights
from research.runs.opening import Opening
from research.runs.origins.gathering import gather_origins
from research.runs.preparation.pretrained_inputs import with_fixed_start
from research.runs.storage.guarantee import judge

X = np.random.default_rng(0).normal(size=(64, 4)).astype("f4")
Y = (X[:, 0] > 0).astype("i4")
MEAN, DEVIATION = X.mean(0), X.std()
COUNTS = (X > 0).sum(0).astype("i4")
NAME = "Quixbrandt"
SETTINGS = {
    "mesh": {"data": 1},
    "batch": 4,
    "steps": 1,
    "tensorboard": False,
    "evaluate_batches": 1,
    "sample_tokens": 0,
}
PRIVATE = DPSGD(noise_multiplier=5.0)
TINY = research.TransformerConfig(layers=1, width=8, heads=1)


@pytest.fixture(scope="module", autouse=True)
def files(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("leaks"))
        for name in ("private", "public"):
            Path(f"{name}.txt").write_text("".join(f"{name} note {n}\n" for n in range(200)))
        chats = [{"prompt": f"note {n}", "completion": "a cough"} for n in range(60)]
        Path("chats.jsonl").write_text("".join(json.dumps(chat) + "\n" for chat in chats))
        rows = "".join(f"{x},{'ny'[y]}\n" for x, y in zip(X[:, 0], Y, strict=True))
        Path("private.csv").write_text("x,ill\n" + rows)
        np.save("mean.npy", MEAN)
        yield
    downloaded.cache_clear()


@cache
def downloaded(text):
    """Returns a folder with a model and a tokenizer of this text, as any program writes it."""
    data = research.TextConfig(f"{text}.txt", "bpe", 264, context=48)
    run = Stepper(Experiment(model=TINY, data=data).replace(**SETTINGS)).save()
    Path(text).mkdir()
    for name in ("config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json"):
        if not Path(f"{text} export").exists():
            research.export(run, f"{text} export")
        shutil.copy(Path(f"{text} export", name), text)
    return text


def start(key):
    return jax.random.normal(key, (4,))


def squares(w, x):
    return jnp.mean((x @ w - 1) ** 2)


def of_loss(loss=squares, parameters=start, **settings):
    return Experiment.from_loss(loss, parameters, X, **SETTINGS | settings)


def of_arrays(model=None, examples=(X, Y), **settings):
    data = research.ArraysConfig(train=examples, classes=2)
    return Experiment(model=model or research.LinearConfig(), data=data).replace(
        **SETTINGS | settings
    )


def of_text(model=TINY, **settings):
    data = research.TextConfig("private.txt", context=8)
    return Experiment(model=model, data=data).replace(**SETTINGS | settings)


# Arrays in a loss, a model or an optimizer --------------------------------------------------------

SELECTED = np.median(MEAN) < MEAN
PIXELS = (X[7] * 30 + 128).astype("u1")


def centered(w, x):
    return squares(w, x - MEAN)


def by_counts(w, x):
    return squares(w, x * COUNTS)


def selected(w, x):
    return squares(w, jnp.where(SELECTED, x, 0))


def near_one_image(w, x):
    return squares(w, x) + jnp.sum((w - PIXELS) ** 2)


def scaled(w, x):
    return squares(w, x / DEVIATION)


def from_the_mean(key):
    return MEAN + 0.01 * start(key)


def from_a_file(key):
    return jnp.asarray(np.load("mean.npy"))


def with_frozen(w, x, frozen):
    return squares(w + frozen, x)


def with_state(w, x, state):
    return squares(w, x - state), state


def preconditioned(learning_rate):
    divided = optax.stateless(lambda tree, _: jax.tree.map(lambda g: g / X.var(0), tree))
    return optax.chain(divided, optax.sgd(learning_rate))


def tuned_rates(steps):
    return optax.sgd(lambda step: jnp.asarray(np.abs(MEAN))[step % 4])


def in_a_scan(w, x):
    center = jax.jit(lambda rows: rows - MEAN)
    rows, _ = jax.lax.scan(lambda rows, _: (center(rows), None), x, length=2)
    return squares(w, rows)


def from_a_list(w, x):
    return squares(w, x - jnp.array(MEAN.tolist()))


def from_a_callback(w, x):
    shape = jax.ShapeDtypeStruct((4,), jnp.float32)
    return squares(w, x - jax.pure_callback(lambda: X.mean(0), shape))


class Ranked(linen.Module):
    @linen.compact
    def __call__(self, x):
        return linen.Dense(2)(x[:, np.argsort(-MEAN)])


@dataclass(frozen=True)
class RankedConfig:
    def build(self, specification, rngs):
        return Ranked()


# Files --------------------------------------------------------------------------------------------


def chat_template():
    turns = "{% for m in messages %}{{ m['role'] }}: {{ m['content'] }}\n{% endfor %}"
    prompt = "{% if add_generation_prompt %}assistant: {% endif %}"
    Path("chat.jinja").write_text("{# as for Mrs " + NAME + " #}" + turns + prompt)
    data = research.ChatConfig("chats.jsonl", template="chat.jinja", context=48)
    model = research.HuggingFace(downloaded("public"))
    return Experiment(model=model, data=data).replace(**SETTINGS, public_weights=True)


def trained_adapter():
    model = research.HuggingFace(downloaded("public"))
    plain = of_text(model, adapter=research.LoRA(rank=2), public_weights=True)
    return plain.replace(initialize_from=str(Stepper(plain).save()))


def inferred_schema():
    data = research.CSVConfig("private.csv", target="ill")
    data.load().schema.write(Path("schema.json"))
    experiment = Experiment(model=research.LinearConfig(), data=data)
    return experiment.replace({"data.schema": "schema.json"}, **SETTINGS)


PLANTED = {
    "floats in the loss": lambda: of_loss(centered),
    "integers in the loss": lambda: of_loss(by_counts),
    "booleans in the loss": lambda: of_loss(selected),
    "bytes in the loss": lambda: of_loss(near_one_image),
    "a scalar of NumPy": lambda: of_loss(scaled),
    "a start from the mean": lambda: of_loss(parameters=from_the_mean),
    "a start from a file": lambda: of_loss(parameters=from_a_file),
    "given parameters": lambda: of_loss(parameters=MEAN),
    "frozen integers": lambda: of_loss(with_frozen, frozen=COUNTS.astype("i1")),
    "a given state": lambda: of_loss(with_state, state=MEAN),
    "a preconditioner": lambda: of_loss(optimizer=preconditioned),
    "a table of rates": lambda: of_loss(optimizer=tuned_rates),
    "a jit in a scan": lambda: of_loss(in_a_scan),
    "a list of numbers": lambda: of_loss(from_a_list),
    "a callback": lambda: of_loss(from_a_callback),
    "indices in a module": lambda: of_arrays(RankedConfig()),
    "a chat template": chat_template,
    "an adapter": trained_adapter,
    "a schema": inferred_schema,
    "a tokenizer": lambda: of_text(tokenizer=downloaded("private")),
}


# Further ways, for which the implementation was known ---------------------------------------------


@jax.custom_vjp
def steered(w):
    return w


steered.defvjp(lambda w: (w, None), lambda _, gradient: (gradient * MEAN,))


def in_a_derivative(w, x):
    return squares(steered(w), x)


def only_in_evaluation(w, x, training):
    return squares(w, x if training else x - MEAN)


def with_one_value(w, x):
    return squares(w, x - np.full(4, X.mean()))


def like_a_key(w, x):
    return squares(w, x) * jnp.sum(w[:2] * np.bincount(Y).astype("u4"))


def with_a_prior(w, x):
    return squares(w, x + np.log(Y.mean()))


def with_a_python_number(w, x):
    return squares(w, x / float(X.std()))


PATIENTS = pandas.DataFrame({"name": NAME, "age": X[:, 0]})


def with_a_data_frame(w, x):
    return squares(w, x - PATIENTS.age.mean())


def pulled_to_counts(module, context):
    for parameter in jax.tree.leaves(module, is_leaf=lambda node: hasattr(node, "get_value")):
        parameter[...] += jnp.asarray(COUNTS).sum()


def centered_example(example, random):
    inputs, target = example
    return inputs - MEAN, target


def bare_file():
    parameters = Stepper(of_arrays()).parameters()
    save_file({n.replace("/", "."): np.asarray(x) for n, x in parameters.items()}, "w.safetensors")
    return of_arrays(initialize_from="w.safetensors")


def trained_on_a_part():
    return of_arrays(initialize_from=str(Stepper(of_arrays(examples=(X[:40], Y[:40]))).save()))


PLANTED |= {
    "a custom derivative": lambda: of_loss(in_a_derivative),
    "the evaluation mode": lambda: of_loss(only_in_evaluation),
    "an array with one value": lambda: of_loss(with_one_value),
    "the shape of a key": lambda: of_loss(like_a_key),
    "a statistic that the loss computes": lambda: of_loss(with_a_prior),
    "the same as a Python number": lambda: of_loss(with_a_python_number),
    "a data frame": lambda: of_loss(with_a_data_frame),
    "integers after a step": lambda: of_arrays(after_step=pulled_to_counts),
    "a transform": lambda: of_arrays(
        transform=centered_example, evaluation_transform=centered_example
    ),
    "a bare file": bare_file,
    "a part of the data": trained_on_a_part,
}


# Ordinary runs ------------------------------------------------------------------------------------


def warm_adamw(steps):
    return optax.adamw(optax.warmup_cosine_decay_schedule(0.0, 0.01, 1, steps + 1))


def attention_loss(w, x):
    """Attends over the four features, with a causal mask and sinusoidal positions."""
    tokens = x[..., None] * w + jnp.sin(jnp.arange(4)[:, None] / 100 ** (jnp.arange(4) / 4))
    scores = tokens @ tokens.swapaxes(1, 2) / np.sqrt(4) + np.triu(np.full((4, 4), -1e9), 1)
    weights = jax.nn.softmax(scores, where=jnp.tril(jnp.ones((4, 4), bool)))
    return jnp.mean((weights @ tokens - 1) ** 2)


def as_wide_as_the_data(key):
    return jax.random.normal(key, X.shape[1:], X.dtype) / len(X.shape)


def public_model():
    model = research.HuggingFace(downloaded("public"))
    return of_text(model, adapter=research.LoRA(rank=2), public_weights=True)


ORDINARY = {
    "digits": lambda: of_arrays(research.MLPConfig(widths=(8,))).replace(
        data=research.ImagesConfig(name="digits", batch=4)
    ),
    "a loss and an Optax optimizer": lambda: of_loss(optimizer=warm_adamw),
    "a transformer on bytes": of_text,
    "own attention": lambda: of_loss(attention_loss),
    "the width of the data": lambda: of_loss(parameters=as_wide_as_the_data),
    "a public model with its tokenizer": public_model,
}
CASES = PLANTED | ORDINARY


@pytest.mark.parametrize("case", CASES)
def test_the_records_of_a_new_run_give_the_verdict(case, tmp_path):
    given = CASES[case]().replace(algorithm=PRIVATE, directory=str(tmp_path / "run"))
    setup = research.prepare(with_fixed_start(given))
    (folder := RunFolder(tmp_path / "run")).create()
    Opening(folder, given).record_new(setup, parent_of_weights(setup), gather_origins(given, setup))
    violations = judge(folder, found=setup.training.account.violations)
    assert bool(violations) == (case in PLANTED), violations
    assert "trace fails" not in str(violations)


@pytest.mark.exhaustive
@pytest.mark.parametrize("case", CASES)
def test_a_run_trains_and_its_log_and_export_have_the_verdict(case, tmp_path, capsys):
    experiment = CASES[case]()
    accept = ("simulated-privacy",) if case in PLANTED else ()
    if isinstance(experiment.data, research.TextConfig):  # examples of 8 tokens recur in all lines
        accept += ("leaked-validation",)
    run = research.train(experiment, algorithm=PRIVATE, directory=tmp_path / "run", accept=accept)
    warnings = capsys.readouterr().err
    guarantee = read_json(research.export(run, tmp_path / "export") / "guarantee.json")
    assert guarantee["holds"] == (case in ORDINARY), guarantee["violations"]
    assert all(reason in warnings for reason in guarantee["violations"])
