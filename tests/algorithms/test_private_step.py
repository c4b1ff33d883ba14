"""`research.jit(algorithm=DPSGD(...))` clips, adds noise, counts ε, and refuses every leak."""

import ast
import json
import re
import shutil
from functools import partial

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research.algorithms import DPFTRL, DPSGD
from research.errors import BudgetReached, UserError
from research.privacy import Account, Event, accounting, rdp_epsilon
from research.run_folder.storage.private_runs import content_for_bucket
from tests.algorithms.own_steps import (
    BATCHES,
    WEIGHTS,
    assert_close,
    create_with_target,
    loss,
    plain_step,
    step_with_target,
)
from tests.run_folder.storage.test_wandb_ids import wandb  # noqa: F401

DATA = BATCHES[0]


def started(algorithm, rows, mesh=None):
    function, create = plain_step(optax.sgd(1.0))
    step = research.jit(function, algorithm=algorithm, mesh=mesh)
    return step, step.init(create, DATA[:rows])


def as_vector(tree):
    return np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(tree)])


def test_the_gradient_is_the_mean_of_clipped_ones_with_the_stated_noise():
    """All examples are in the batch. Two noises of one seed differ only by their factor."""
    each = np.array([as_vector(jax.grad(loss)(WEIGHTS, x[None])) for x in DATA])
    norms = np.linalg.norm(each, axis=1, keepdims=True)
    bound = float(np.median(norms))
    expected = np.mean(each * np.minimum(1, bound / norms), axis=0)

    gradients = []
    for noise in (1.0, 2.0):
        algorithm = DPSGD(noise_multiplier=noise, clip_norm=bound, microbatch=4, seed=0)
        step, state = started(algorithm, len(DATA), {"data": 2, "fsdp": 2, "tensor": 2})
        [batch] = step.batches(state, DATA, steps=1, accept="simulated-privacy")
        assert noise > 1 or step.check(state, batch)
        state, value = step(state, batch)
        gradients.append(as_vector(WEIGHTS) - as_vector(step.unreplicate(state)[0]))
    assert_close(2 * gradients[0] - gradients[1], expected)
    assert_close(value, loss(WEIGHTS, DATA))
    # The deviation of 512 normal numbers has a standard error of 3 %.
    assert np.std(gradients[1] - gradients[0]) == pytest.approx(bound / len(DATA), rel=0.12)


@pytest.mark.exhaustive
def test_dp_ftrl_trains_as_a_run_does_and_keeps_its_cycle():
    algorithm = DPFTRL(noise_multiplier=4.0, bands=3, seed=0)
    step, state = started(algorithm, 8, {"data": 1})
    data = DATA.copy()
    for batch in step.batches(state, data, steps=5, accept="simulated-privacy"):
        state, _ = step(state, batch)
        np.random.default_rng(0).shuffle(data)  # this must not move an example to another group

    optimizer = research.SGD(learning_rate=1.0, momentum=0.0, schedule="constant", clip=None)
    experiment = research.Experiment.from_loss(
        loss,
        WEIGHTS,
        DATA,
        validation=BATCHES[1],
        batch=8,
        algorithm=algorithm,
        optimizer=optimizer,
    )
    run = research.RunConfig(accept=("simulated-privacy",))
    stepper = research.Stepper(experiment.replace(mesh=research.MeshConfig(data=1), run=run))
    for _ in range(5):
        stepper.step()
    assert_close(step.unreplicate(state)[0], stepper.trees().parameters)
    # Five steps over four groups begin two passes, each of which is one Gaussian release.
    two_passes = accounting.epsilon_of([(Event(4.0, 1.0), 2)], 1e-5, accounting.COARSE)
    assert step.metrics(state)["epsilon"] == pytest.approx(two_passes)

    step.batches(state, DATA.copy(), steps=6, accept="simulated-privacy")
    with pytest.raises(UserError, match="in the same order"):
        step.batches(state, DATA[::-1], steps=6, accept="simulated-privacy")


def test_a_run_logs_no_loss_for_an_empty_sample():
    experiment = research.Experiment.from_loss(
        loss, WEIGHTS, DATA, validation=BATCHES[1], batch=1, algorithm=DPSGD(seed=0)
    )
    run = research.RunConfig(steps=12, log_every=1, accept=("simulated-privacy",))
    experiment = experiment.replace(mesh=research.MeshConfig(data=1), run=run)
    metrics = research.load(research.train(experiment)).metrics
    is_empty = metrics["examples_drawn"] == 0
    assert is_empty.any()
    np.testing.assert_array_equal(np.isnan(metrics["loss"]), is_empty)


def test_a_cycle_cannot_return_to_an_earlier_noise():
    """Steps 1 and 5 have the same examples, but the ledger would count them as one pass."""
    little, much = Event(2.0, 0.25, groups=4), Event(9.0, 0.25, groups=4)
    ledger = accounting.empty()
    for event in (little, much, much, much):
        ledger = accounting.add_event(ledger, event)

    def last_step(event):
        account = Account(DPSGD().budget, event, lambda own: own, lambda _, new: new)
        return account.last_step(ledger, 4, 5)

    assert last_step(much) == 5
    with pytest.raises(UserError, match="could hide a pass"):
        last_step(little)


def test_a_run_spends_its_budget_across_a_resume(tmp_path):
    def train(folder, stop):
        step = research.jit(
            step_with_target, algorithm=DPSGD(epsilon=3.0, seed=1), mesh={"data": 2}
        )
        with research.open_run(folder, stop, log_every=1, tensorboard=False) as run:
            state = run.restore_or(lambda: step.init(create_with_target, DATA[:8]))
            batches = step.batches(state, DATA, steps=4, accept="simulated-privacy")
            for _ in run:
                state, result = step(state, next(batches))
                run.record(state, loss=result["loss"])
        return jax.tree.leaves(state)

    train(tmp_path / "resumed", 2)
    assert_close(train(tmp_path / "resumed", 4), train(tmp_path / "whole", 4), tolerance=0)
    notes = [path.read_text() for path in tmp_path.rglob("*.json")]
    assert notes and not any("privacy_key" in text or "sample'" in text for text in notes)
    spent = research.load(tmp_path / "resumed").metrics["epsilon"]
    assert np.all(np.diff(spent) > 0)
    assert 2.97 < spent[-1] <= 3  # the search for the noise ends within 0.1 %


@pytest.mark.usefixtures("wandb")
def test_the_folder_of_a_private_step_is_closed(tmp_path):
    def on_pairs(weights, x, y):
        return descend(weights, x + y)

    folder = tmp_path / "run"
    folder.mkdir(mode=0o755)
    with research.open_run(folder, 2, log_every=1, tensorboard=False, wandb_project="p") as run:
        step = research.jit(on_pairs, algorithm=DPSGD(epsilon=3.0), mesh={"data": 1})
        state = run.restore_or(lambda: step.init(random_weights, DATA[:8], DATA[:8]))
        batches = step.batches(state, (DATA, DATA), steps=2)
        for _ in run:
            state = step(state, *next(batches))
            run.record(state, loss_of_records=0.25)
    assert folder.stat().st_mode & 0o077 == 0
    sent = b"".join(file.read_bytes() for file in folder.glob("wandb/*/*.wandb"))
    for content in (sent, content_for_bucket(folder, "metrics.jsonl")):
        assert b"epsilon" in content
        assert b"loss_of_records" not in content


def test_complex_weights_are_refused():
    def descend(w, x):
        return w - research.grad(lambda w: jnp.abs(x * w).mean())(w).conj()

    step = research.jit(descend, algorithm=DPSGD(epsilon=3.0))
    with pytest.raises(UserError, match="argument 0 is complex"):
        step.init(lambda: jnp.ones(8, jnp.complex64), DATA[:8])


def random_weights():
    keys = jax.random.split(jax.random.key(0))
    return {"blocks": [{"up": jax.random.normal(keys[0], (8, 4)), "down": jnp.ones((4, 8))}]}


def descend(weights, x, *others):
    gradients = research.grad(lambda w: loss(w, x + sum(others)))(weights)
    return jax.tree.map(jnp.subtract, weights, gradients)


def test_a_resume_repeats_the_secret_noise_only_for_the_same_sum(tmp_path):
    def train(folder, stop, data=DATA):
        step = research.jit(
            descend, algorithm=DPSGD(noise_multiplier=9.0, clip_norm=2.0), mesh={"data": 2}
        )
        with research.open_run(tmp_path / folder, stop, tensorboard=False) as run:
            state = run.restore_or(lambda: step.init(random_weights, DATA[:8]))
            batches = step.batches(state, data, steps=3)
            for _ in run:
                batch = next(batches)
                assert run.step > 0 or step.check(state, batch)
                state = step(state, batch)
                run.record(state)
        return as_vector(step.unreplicate(state))

    def with_same_key(folder):
        (tmp_path / folder).mkdir()
        shutil.copy(tmp_path / "whole" / "privacy.key", tmp_path / folder)
        return folder

    whole = train("whole", 3)
    assert (tmp_path / "whole" / "privacy.key").stat().st_mode & 0o077 == 0
    train(with_same_key("resumed"), 1)
    np.testing.assert_array_equal(train("resumed", 3), whole)
    # Two independent noises of three steps differ by √6 · 9 / 8 = 2.8. Equal ones would cancel.
    assert np.std(train(with_same_key("other"), 3, 1.01 * DATA) - whole) > 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("options", [{"dtype": "bfloat16"}, {"remat": "full"}], ids=str)
def test_single_examples_get_the_dtype_and_remat(options):
    programs, results = [], []
    for stated in ({}, options):
        algorithm = DPSGD(noise_multiplier=2.0, seed=0)
        step = research.jit(descend, algorithm=algorithm, mesh={"data": 2}, **stated)
        state = step.init(lambda: WEIGHTS, DATA[:8])
        batch = next(step.batches(state, DATA, steps=1, accept="simulated-privacy"))
        programs.append(step.lower(state, batch).as_text())
        results.append(step.unreplicate(step(state, batch)))
    mark = "bf16" if "dtype" in options else "optimization_barrier"
    assert programs[1].count(mark) > programs[0].count(mark)
    assert_close(*results, tolerance=0.01 if "dtype" in options else 2e-5)  # bfloat16 has 8 bits


def language_model_step(weights, tokens):
    def of_batch(weights):
        x = weights["table"][tokens]  # [batch, tokens, width]
        scores = jnp.einsum("bqw,bkw->bqk", x @ weights["query"], x)
        is_visible = jnp.tril(jnp.ones(scores.shape[1:], bool))
        x += jax.nn.softmax(jnp.where(is_visible, scores, -jnp.inf)) @ x
        logits = x @ weights["head"]
        return optax.softmax_cross_entropy_with_integer_labels(logits, tokens).mean()

    _, gradients = research.value_and_grad(of_batch)(weights)
    return jax.tree.map(jnp.subtract, weights, gradients)


@pytest.mark.exhaustive
def test_single_examples_get_blockwise_attention_and_a_chunked_head():
    length, words = 1280, 24  # attention is blockwise above 1,024 tokens
    random = np.random.default_rng(0)
    shapes = {"table": (words, 4), "query": (4, 4), "head": (4, words)}
    weights = {name: random.normal(size=shape).astype("f4") for name, shape in shapes.items()}
    tokens = random.integers(words, size=(4, length), dtype=np.int32)
    algorithm = DPSGD(noise_multiplier=2.0, clip_norm=0.1, microbatch=2, seed=0)

    results = []
    for kernels in (False, True):
        options = {"mesh": {"data": 2}, "kernels": kernels, "max_logits": length * words // 4}
        step = research.jit(language_model_step, algorithm=algorithm, **options)
        state = step.init(lambda: weights, tokens)
        batch = next(step.batches(state, tokens, steps=1, accept="simulated-privacy"))
        program = step.lower(state, batch).as_text()
        assert (f"x{length}x{length}xf32" not in program) == kernels
        assert (f"x{length}x{words}xf32" not in program) == kernels
        results.append(step.unreplicate(step(state, batch)))
    assert_close(*results, tolerance=2e-5)  # sums of float32 in another order


MEAN = DATA.mean(0)


@pytest.mark.parametrize(
    ("function", "create", "others", "name"),
    [
        (descend, lambda: WEIGHTS, (), "WEIGHTS.* in `create`"),
        (lambda w, x: descend(w, x - MEAN), random_weights, (), "`MEAN` in the step"),
        (descend, random_weights, (MEAN,), "argument 2"),
    ],
)
def test_an_array_of_unknown_origin_needs_a_declaration(function, create, others, name):
    step = research.jit(function, algorithm=DPSGD(noise_multiplier=2.0), mesh={"data": 1})
    state = step.init(create, DATA[:8], *others)
    with pytest.raises(UserError, match=f"ε may not hold.*{name}.*public_weights=True"):
        step.batches(state, DATA, steps=1)
    step.batches(state, DATA, steps=1, accept="simulated-privacy")
    assert step.metrics(state)["epsilon_holds"] == 0
    step.batches(state, DATA, steps=1, public_weights=True)
    assert "epsilon_holds" not in step.metrics(state)


@pytest.mark.parametrize("place", ["create", "step"])
def test_a_waiver_covers_no_second_array_of_the_same_shape(place):
    def table(phase):
        return np.sin(np.arange(8, dtype=np.float32) + phase)

    def batches(phases, waiver):
        def create():
            return {"w": jnp.zeros(8)} | {f"t{n}": table(n) for n in phases if place == "create"}

        def function(state, x):
            scale = sum(jnp.asarray(state.get(f"t{n}", table(n))) for n in phases)
            gradient = research.grad(lambda w: ((x * scale * w - 1) ** 2).mean())(state["w"])
            return state | {"w": state["w"] - gradient}

        step = research.jit(function, algorithm=DPSGD(noise_multiplier=2.0), mesh={"data": 1})
        step.batches(step.init(create, DATA[:8]), DATA, steps=1, public_weights=waiver)

    waiver = ["t0" if place == "create" else "an array float32[8] in the step"]
    batches([0], waiver)
    with pytest.raises(UserError, match="t1" if place == "create" else r"\(2\)"):
        batches([0, 1], waiver)


def test_a_refused_shortcut_counts_its_examples_once(tmp_path):
    def function(model, x):
        gradients = research.grad(lambda model: (model(x) ** 2).mean())(model)
        model.kernel[...] -= gradients["kernel"][...]

    step = research.jit(function, algorithm=DPSGD(noise_multiplier=2.0), mesh={"data": 1})
    with research.open_run(tmp_path, steps=3, log_every=1, tensorboard=False) as run:
        create = partial(step.init, lambda: nnx.Linear(8, 1, rngs=nnx.Rngs(0)), DATA[:8])
        model = run.restore_or(create)
        for _, batch in zip(run, step.batches(model, DATA, steps=3), strict=False):
            step(model, batch)
            run.record(model)
    lines = (tmp_path / "metrics.jsonl").read_text().splitlines()
    assert [json.loads(line)["examples"] for line in lines] == [8, 16, 24]


def test_a_waiver_covers_only_the_arrays_that_it_names():
    private = DPSGD(noise_multiplier=2.0)
    step = research.jit(
        lambda w, x, y: descend(w, x - MEAN - y), algorithm=private, mesh={"data": 1}
    )
    state = step.init(lambda: WEIGHTS, DATA[:8], MEAN + 1)
    with pytest.raises(UserError, match="WEIGHTS") as refusal:
        step.batches(state, DATA, steps=1, public_weights=["MEAN"])
    assert "MEAN" not in str(refusal.value)
    advised = ast.literal_eval(re.search(r"add (\[.*\]) to", str(refusal.value))[1])
    step.batches(state, DATA, steps=1, public_weights=["MEAN", *advised])
    assert "epsilon_holds" not in step.metrics(state)


def test_only_drawn_batches_train_and_only_within_the_budget():
    step, state = started(DPSGD(epsilon=2.0, noise_multiplier=2.0), 8, {"data": 1})
    with pytest.raises(UserError, match="only for batches that the step has drawn"):
        step(state, DATA[:8])
    count = 0
    with pytest.raises(BudgetReached, match="would exceed the budget of ε = 2"):
        for batch in step.batches(state, DATA, steps=100, public_weights=True):
            state, _ = step(state, batch)
            count += 1
    # The accountant of Rényi divergences is looser, by less than a fifth here.
    looser = rdp_epsilon([(Event(2.0, 0.25), count)], 1e-5)
    assert 0.8 * looser < step.metrics(state)["epsilon"] <= min(2, looser)
    with pytest.raises(UserError, match="each used once"):
        step(state, batch)
    assert not [*step.batches(state, DATA, steps=count, public_weights=True)]
    stricter, _ = started(DPSGD(epsilon=1.0, noise_multiplier=2.0), 8, {"data": 1})
    with pytest.raises(UserError, match=r"already spent ε = 1\.\d+, more than"):
        stricter.batches(state, DATA, steps=count, public_weights=True)


def test_a_batch_of_another_step_is_refused():
    """A loop that makes its batches before it restores the state would repeat their samples."""
    step, first = started(DPSGD(noise_multiplier=2.0), 8, {"data": 1})
    batches = step.batches(first, DATA, steps=3, public_weights=True)
    trained, _ = step(first, next(batches))
    with pytest.raises(UserError, match="drawn for step 2, but the state is at step 1"):
        step(first, next(batches))
    restored = jax.tree.map(jnp.copy, trained)
    from_the_start = step.batches(first, DATA, steps=3, public_weights=True)
    with pytest.raises(UserError, match="drawn for step 1, but the state is at step 2.*restore_or"):
        step(restored, next(from_the_start))


class Pairs:
    """A source of inputs and labels, which remembers what is read."""

    def __init__(self):
        self.rows = [*np.tile(DATA, (8, 1))]
        self.reads = []

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        self.reads.append(index)
        return self.rows[index], {"label": self.rows[index][::-1]}


@pytest.fixture(scope="module")
def train_on_pairs():
    def function(weights, x, y):
        return descend(weights, x * y["label"]), x

    step = research.jit(function, algorithm=DPSGD(noise_multiplier=2.0, seed=0), mesh={"data": 2})
    first = step.init(random_weights, DATA[:8], {"label": DATA[:8]})

    def train(*data, **options):
        state = first
        for batch in step.batches(state, *data, steps=2, accept="simulated-privacy", **options):
            state, shown = step(state, *batch)
        return step.unreplicate(state), shown

    return train


class OneBuffer:
    """Returns all its rows in the same array, and is lazy like one of HDF5."""

    def __init__(self):
        self.buffer = np.zeros(8, np.float32)

    def __len__(self):
        return len(DATA)

    def __getitem__(self, index):
        self.buffer[:] = DATA[index]
        return self.buffer

    def __array__(self, *_, **__):
        raise MemoryError


def test_each_form_of_a_source_gives_the_samples_of_its_arrays():
    step = research.jit(descend, algorithm=DPSGD(noise_multiplier=2.0, seed=0), mesh={"data": 1})
    state = step.init(random_weights, DATA[:8])

    def sample(data):
        return next(step.batches(state, data, steps=1, accept="simulated-privacy"))._draw()

    for source in OneBuffer(), [*np.array(DATA)]:
        assert_close(sample(source), sample(DATA), tolerance=0)


@pytest.mark.exhaustive
def test_an_empty_source_is_refused(train_on_pairs):
    source = Pairs()
    source.rows.clear()
    with pytest.raises(UserError, match="no examples"):
        train_on_pairs(source)


def test_a_source_is_read_only_where_it_is_sampled(train_on_pairs):
    def noisy(example, generator):
        x, y = example
        return x + generator.normal(size=8).astype("f4"), y

    source = Pairs()
    rows = np.array(source.rows)
    arrays = rows, {"label": rows[:, ::-1]}
    weights, shown = train_on_pairs(source)
    assert len(source.reads) < 2 * 20  # twice about 8, and the row of the padding
    assert {row.tobytes() for row in np.array(shown)} <= {rows[n].tobytes() for n in source.reads}
    assert_close((weights, shown), train_on_pairs(*arrays), tolerance=0)

    augmented = train_on_pairs(source, transform=noisy)
    assert_close(augmented, train_on_pairs(*arrays, transform=noisy), tolerance=0)
    assert np.std(augmented[1] - shown) > 0.5


def test_a_source_that_fails_or_changes_its_length_ends_the_training(train_on_pairs):
    source = Pairs()
    with pytest.raises(UserError, match="reading an example fails.* with ZeroDivisionError"):
        train_on_pairs(source, transform=lambda *_: 1 / 0)
    with pytest.raises(UserError, match="differ from each other or from those of `init`"):
        train_on_pairs(source, transform=lambda pair, rng: (pair[0][: rng.integers(8)], pair[1]))

    def growing(example, generator):
        source.rows.append(DATA[0])
        return example

    with pytest.raises(research.errors.RunError, match="had 256 examples and now have"):
        train_on_pairs(source, transform=growing)


def test_a_check_that_can_only_raise_needs_no_declaration():
    def function(weights, x):
        checked = lambda w: loss(w, eqx.error_if(x, jnp.isnan(x).any(), "NaN"))  # noqa: E731
        return jax.tree.map(jnp.subtract, weights, research.grad(checked)(weights))

    step = research.jit(function, algorithm=DPSGD(noise_multiplier=2.0), mesh={"data": 1})
    state = step.init(random_weights, DATA[:8])
    state = step(state, next(step.batches(state, DATA, steps=1)))
    assert step.metrics(state)["epsilon"] > 0


def test_a_print_after_the_gradient_shows_no_single_example():
    printed = []

    @research.jit(algorithm=DPSGD(noise_multiplier=2.0), mesh={"data": 1})
    def step(weights, x):
        value, gradients = research.value_and_grad(loss)(weights, x)
        jax.debug.callback(printed.append, value)
        return jax.tree.map(jnp.subtract, weights, gradients)

    state = step.init(lambda: WEIGHTS, DATA[:8])
    step(state, next(step.batches(state, DATA, steps=1, public_weights=True)))
    jax.effects_barrier()
    assert len(printed) == 1


def test_a_seed_is_a_risk_that_must_be_accepted():
    step, state = started(DPSGD(seed=0), 8)
    with pytest.raises(UserError, match=r'ε does not hold.*accept="simulated-privacy"'):
        step.batches(state, DATA, steps=1, public_weights=True)


def through_a_ref(x):
    ref = jax.new_ref(0.0)
    ref[...] = x.sum()
    return ref[...]


LEAKS = {
    "stored loss": lambda x, value, aux: value,
    "statistic from the loss": lambda x, value, aux: aux,
    "mean of the batch": lambda x, value, aux: x.mean(),
    "skipped step": lambda x, value, aux: jnp.where(jnp.isfinite(value), 1.0, 0.0),
    "branch": lambda x, value, aux: jax.lax.cond(x[0, 0] > 0, lambda: 1.0, lambda: 2.0),
    "length of a loop": lambda x, value, aux: jax.lax.while_loop(
        lambda n: n < value, lambda n: n + 1, 0.0
    ),
    "late carry": lambda x, value, aux: jax.lax.scan(
        lambda carry, _: ((carry[1], carry[2], value), None), (0.0, 0.0, 0.0), length=3
    )[0][0],
    "index": lambda x, value, aux: jnp.arange(8.0)[x[0].argmax()],
    "seed": lambda x, value, aux: jax.random.uniform(jax.random.key(x.argmax())),
    "gradient of JAX": lambda x, value, aux: optax.tree.norm(jax.grad(loss)(WEIGHTS, x)),
    "inner jit": lambda x, value, aux: jax.jit(lambda: jax.lax.stop_gradient(x).max())(),
    "ref": lambda x, value, aux: through_a_ref(x),
    "callback": lambda x, value, aux: jax.pure_callback(lambda: np.float32(0), value),
}


@pytest.mark.parametrize("name", LEAKS)
def test_a_leak_around_the_gradient_is_refused(name):
    def function(weights, x):
        (value, aux), gradients = research.value_and_grad(
            lambda weights: (loss(weights, x), x.var()), has_aux=True
        )(weights)
        rate = LEAKS[name](x, value, aux)
        return jax.tree.map(lambda w, g: w - rate * g, weights, gradients)

    with pytest.raises(UserError, match=r"the batch reaches `blocks.* without noise"):
        research.jit(function, algorithm=DPSGD(), mesh={"data": 1}).init(lambda: WEIGHTS, DATA)


def test_a_second_gradient_is_refused():
    def function(weights, x):
        for _ in range(2):
            weights = jax.tree.map(jnp.subtract, weights, research.grad(loss)(weights, x))
        return weights

    with pytest.raises(UserError, match="pays for one gradient"):
        research.jit(function, algorithm=DPSGD(), mesh={"data": 1}).init(lambda: WEIGHTS, DATA)


@pytest.mark.slow_cases("train")
@pytest.mark.parametrize("is_run", [False, True], ids=["jit", "train"])
def test_one_example_may_be_dropped_but_many_end_the_training(is_run, tmp_path):
    def at_zero(outputs, batch):  # its gradient is NaN for a target of 0
        return jnp.sqrt(jnp.square((outputs + 1) * batch["targets"])).sum(), len(outputs), {}

    def train(num_dropped):
        is_kept = np.arange(len(DATA))[:, None] >= num_dropped
        algorithm = DPSGD(noise_multiplier=30.0)
        if is_run:
            x = np.asarray(DATA)
            data = research.ArraysConfig((x, is_kept * 1.0), (x + 1, x[:, :1]), batch=len(x))
            run = research.RunConfig(steps=30, directory=str(tmp_path / str(num_dropped)))
            experiment = research.Experiment(model=research.LinearConfig(), data=data, run=run)
            research.train(experiment, loss=at_zero, algorithm=algorithm)
            return
        step, state = started(algorithm, len(DATA))
        data = np.where(is_kept, DATA, np.nan)
        for batch in step.batches(state, data, steps=30, public_weights=True):
            state, _ = step(state, batch)

    train(num_dropped=1)
    with pytest.raises(research.errors.RunError, match="gradients of many examples are not finite"):
        train(num_dropped=len(DATA) // 2)
