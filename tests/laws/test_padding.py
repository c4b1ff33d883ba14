"""The rewrite law for padding: a step that skips it has the results of plain JAX, on any batch."""

import math
from dataclasses import replace
from functools import partial
from itertools import cycle, starmap
from unittest.mock import patch

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.experimental import io_callback

import research
from research.algorithms import DPSGD, DiLoCo, FedAvg, padded_data
from research.data import IID
from research.hosts.group.log import forget_printed
from research.hosts.system.jax_internals import scopes_of
from research.losses import CrossEntropy
from research.models.classifiers import BertConfig
from research.models.kernels import elementwise
from research.parallel.compiling.deadlocks import REPETITION
from research.parallel.dimensions.work import work_of
from research.parallel.gradients import engine, padding_probe
from research.parallel.gradients.padding_probe import Probe, Saving
from research.parallel.jaxprs.graph import depending_on
from research.parallel.jaxprs.rewriting import equations_of
from research.parallel.jaxprs.surroundings import Capacities, Capacity, Padding
from research.parallel.padding import program, steps
from research.parallel.rewrites.experts import sorted_tokens
from tests.laws.random_steps.padded import (
    EXPERTS,
    FORMS,
    HIDING_ATTENTIONS,
    HIDING_HEADS,
    HIDING_MIXERS,
    LOOPS,
    WORDS,
    PaddedLoss,
    batch_of,
    sorted_experts,
    weights_of,
)
from tests.run_folder.test_own_run import open_run


@pytest.fixture(autouse=True)
def _small_steps_skip_padding(monkeypatch):
    monkeypatch.setattr(padding_probe, "LEAST_WORK", 0)


@pytest.fixture
def void(monkeypatch):
    """Says whether each use of lists was repeated as written. That would hide a fault."""
    flags = []
    unless_void = steps.unless_void

    def reporting(results, is_void, as_written):
        jax.debug.callback(
            lambda flag: flags.append(bool(flag)), is_void | program.has_nan(results)
        )
        return unless_void(results, is_void, as_written)

    for module in steps, engine:
        monkeypatch.setattr(module, "unless_void", reporting)
    return flags


def with_capacity(monkeypatch, share, shares_prefixes=False, has_windows=False):
    """Gives all batches the same lists, as in a run."""
    capacity = Capacity(share, share, shares_prefixes, has_windows)
    monkeypatch.setattr(program, "SHORTEST_FOR_WINDOWS", 0)
    monkeypatch.setattr(Probe, "saving", lambda *_: Saving(Capacities(capacity), 1))


def step_of(loss, **options):
    gradient = research.value_and_grad(loss, has_aux=True)
    return research.jit(lambda *arguments: gradient(*arguments), **{"mesh": {}} | options)


def exhaustive_after(count, cases):
    return [*cases[:count], *(pytest.param(c, marks=pytest.mark.exhaustive) for c in cases[count:])]


def assert_same_results(loss, forms=FORMS, **options):
    plain = jax.jit(jax.value_and_grad(loss, has_aux=True))
    step = step_of(loss, **options)
    for seed, form in enumerate(forms):
        arguments = weights_of(seed), batch_of(form, seed), jax.random.key(seed)
        pairs = zip(*map(jax.tree.leaves, (step(*arguments), plain(*arguments))), strict=True)
        for actual, expected in pairs:
            # Microbatches add in another order, and float32 has seven digits.
            tolerance = 2e-5 * np.abs(np.nan_to_num(expected)).max() + 1e-7
            compare = partial(np.testing.assert_allclose, rtol=0, atol=tolerance)
            compare(actual, expected, err_msg=f"{loss} with padding: {form}")


HIDING = zip(cycle(HIDING_ATTENTIONS), cycle(HIDING_MIXERS), HIDING_HEADS, cycle(LOOPS))
SKIPS = "skips padding"


@pytest.mark.parametrize("loss", exhaustive_after(1, [*starmap(PaddedLoss, HIDING)]), ids=str)
def test_every_part_that_hides_its_padding_lets_the_step_skip_it(loss, void):
    assert_same_results(loss, ["right", "right"])
    assert void == [False, False]


def test_a_capacity_is_compiled_when_a_batch_first_needs_it(capsys):
    def loss(w, x, mask):
        return ((x @ w).sum(-1) * mask).sum(), ()

    def gradient(length):
        mask = np.float32(np.arange(64) < np.full((8, 1), length))
        assert (step(w, np.ones((8, 64, 4), np.float32), mask)[1] == 8 * length).all()

    step, w = step_of(loss), np.eye(4, dtype=np.float32)
    gradient(16)
    assert "75%" in capsys.readouterr().err
    gradient(17)
    gradient(64)
    with jax.no_tracing(True):
        for length in 13, 20, 60:
            gradient(length)


def test_a_batch_that_exceeds_its_capacity_runs_as_written(monkeypatch, void):
    with_capacity(monkeypatch, 0.25, has_windows=True)
    assert_same_results(PaddedLoss("keys", "dropout"), ["holes", "full", "an empty row", "left"])
    assert void == [False, True, False, False]


SHARING = [
    PaddedLoss("sliding", "relu", "answers"),
    PaddedLoss("added causal", "rotated", "shifted", "scan"),
    PaddedLoss("causal", "relu", "preference", "checkpoint"),
]
APART = [PaddedLoss("causal", "dropout"), PaddedLoss("keys"), PaddedLoss("unmasked")]


@pytest.mark.parametrize("has_windows", exhaustive_after(1, [True, False]))
@pytest.mark.parametrize("loss", exhaustive_after(1, SHARING + APART), ids=str)
def test_a_list_has_a_shared_prefix_once(monkeypatch, void, loss, has_windows):
    """The prompts' batch has 58 % real tokens, and 27 % distinct ones."""
    capacity = Capacity(5 / 16, targets=1, shares_prefixes=True, has_windows=has_windows)
    monkeypatch.setattr(program, "SHORTEST_FOR_WINDOWS", 0)
    monkeypatch.setattr(Probe, "saving", lambda *_: Saving(Capacities(capacity), 1))
    assert_same_results(loss, ["two prompts", "equal rows"])
    assert void == [loss in APART] * 2


def test_a_proof_is_kept_apart_from_the_normalization_of_its_data():
    """XLA did not finish such a GRPO step for an H200 in ten minutes, if it could fuse the two."""

    def loss(w, x, rewards):
        return ((x @ w).sum(-1) * jax.nn.relu(rewards - rewards.mean(1, keepdims=True))).sum()

    x, mask = padded_inputs()
    traced = jax.make_jaxpr(loss)(EXPERTS[0], x, mask)
    listed = program.ListedProgram.of(traced, traced.invars[:1], traced.invars[1:], None)
    proof = jax.make_jaxpr(lambda *inputs: listed._live(inputs))(EXPERTS[0], x, mask)
    unstored = [each for each in proof.eqns if each.primitive.name != "optimization_barrier"]
    readers = {each.primitive.name for each in depending_on(unstored, proof.invars)}
    assert "reduce_sum" in readers and "eq" not in readers  # by which the proof finds zeros


def test_a_reference_pass_and_a_head_get_only_their_tokens(monkeypatch, void):
    savings = []
    saving = Probe.saving
    monkeypatch.setattr(Probe, "saving", lambda *x: savings.append(saving(*x)) or savings[-1])

    def scores(weights, batch):
        loss = PaddedLoss(head="answers")
        return loss(weights, batch, jax.random.key(0))[1]

    def step(grad, weights, reference, batch):
        before = scores(reference, batch)
        return grad(lambda w: jnp.sin(scores(w, batch) - before).sum())(weights)

    arguments = weights_of(0), weights_of(1), batch_of("two prompts")
    actual = research.jit(partial(step, research.grad), mesh={})(*arguments)
    expected = jax.jit(partial(step, jax.grad))(*arguments)
    # The lists add in another order, and the largest gradients are near 10.
    jax.tree.map(partial(np.testing.assert_allclose, rtol=0, atol=1e-4), actual, expected)
    capacity = Capacity(5 / 16, targets=1 / 4, shares_prefixes=True, has_windows=True)
    assert savings[0].padding == Capacities(capacity, capacity) and void == [False, False]


@pytest.mark.parametrize(("head", "form"), [("tokens", "full"), ("logits", "right")])
def test_a_step_that_would_save_nothing_keeps_its_program(head, form):
    step = step_of(PaddedLoss(head=head))
    arguments = weights_of(0), batch_of(form), jax.random.key(0)
    before = step.lower(*arguments).as_text()
    step(*arguments)
    assert step.lower(*arguments).as_text() == before


def test_the_patches_of_an_image_are_no_padding(capsys):
    def loss(w, images):
        patches = images.reshape(8, 8, 4, 8, 4).swapaxes(2, 3).reshape(8, 64, 16)
        return jnp.tanh(patches @ w).mean(), ()

    step_of(loss)(jnp.eye(16), np.ones((8, 32, 32), np.float32))
    assert SKIPS not in capsys.readouterr().err


PLANS = [
    {"mesh": {"data": 2, "fsdp": 2}, "remat": "full"},
    {"mesh": {"data": 4}},
    {"mesh": {"fsdp": 2, "tensor": 2}, "microbatches": 2},
    {"mesh": {"data": 2, "fsdp": 2}, "zero": 1},
    {"mesh": {"data": 8}},
    {"mesh": {"stage": 2}, "microbatches": 2},
    {"mesh": {"stage": 2, "data": 2}, "microbatches": 2, "schedule": "zb-h1"},
]


@pytest.mark.parametrize("options", exhaustive_after(1, PLANS), ids=str)
def test_devices_skip_padding_together(monkeypatch, options, capsys):
    monkeypatch.setattr(program, "SHORTEST_FOR_WINDOWS", 0)
    assert_same_results(PaddedLoss("causal keys", "dropout", "preference"), ["left"], **options)
    assert SKIPS in capsys.readouterr().err


def masked_mean(values, mask):
    return (values.sum(-1) * mask).sum() / mask.sum()


def padded_inputs():
    """Returns inputs [8, 64, 8], of which a fifth are real, and their mask."""
    return np.float32(np.random.default_rng(0).normal(size=(8, 64, 8))), batch_of("right")["mask"]


def assert_runs_on_lists(loss, weights, rtol=1e-5, around=lambda gradient: gradient, **options):
    """Asserts the results of plain JAX, from much less work than a repeated batch would take.
    Returns all equations."""
    arguments = weights, *padded_inputs()
    gradient = around(research.value_and_grad(loss))
    step = research.jit(lambda *arguments: gradient(*arguments), **{"mesh": {}} | options)
    expected = jax.jit(around(jax.value_and_grad(loss)))(*arguments)
    for actual, right in zip(*map(jax.tree.leaves, (step(*arguments), expected)), strict=True):
        # Lists add in another order, and float32 has seven digits.
        np.testing.assert_allclose(actual, right, rtol=0, atol=rtol * abs(right).max())
    program = step.trace(*arguments).jaxpr
    [repetition] = [
        equation
        for equation in equations_of(program)
        if equation.primitive.name == "cond" and REPETITION in scopes_of(equation)
    ]
    as_written = sum(map(work_of, repetition.params["branches"][1].eqns))
    assert sum(map(work_of, program.eqns)) - as_written < 0.6 * as_written
    return [*equations_of(program)]


def two_layers(weights, x, mask):
    for matrix in weights:
        x = x + jnp.tanh(x @ matrix)
    return masked_mean(x, mask)


@pytest.mark.parametrize("adds", exhaustive_after(1, [False, True]))
@pytest.mark.parametrize("mesh", exhaustive_after(1, [{}, {"expert": 2}, {"data": 2}]), ids=str)
def test_experts_get_only_the_tokens_that_count(adds, mesh):
    def loss(weights, x, mask):
        mixed, _ = sorted_experts(x @ weights["in"], weights["experts"], adds)
        return masked_mean(mixed, mask)

    with patch.object(sorted_tokens, "_mix", wraps=sorted_tokens._mix) as kernel:
        assert_runs_on_lists(loss, {"in": EXPERTS[0], "experts": EXPERTS}, mesh=mesh)
    assert min(len(call.args[1]) for call in kernel.call_args_list) < 8 * 64  # half of all choices


def test_the_models_of_a_vmap_skip_padding_together():
    around = partial(jax.vmap, in_axes=(0, None, None))
    assert_runs_on_lists(two_layers, [EXPERTS[:3], EXPERTS[1:]], around=around)


@pytest.mark.exhaustive
def test_the_models_of_a_vmap_share_the_windows_of_attention(monkeypatch, void):
    def of_batches(grad, weights, batches):
        gradient = grad(lambda w, batch: PaddedLoss("keys")(w, batch, jax.random.key(0))[0])
        return jax.vmap(gradient, (None, 0))(weights, batches)

    with_capacity(monkeypatch, 0.5, has_windows=True)
    batches = jax.tree.map(lambda *x: np.stack(x), batch_of("right"), batch_of("left", seed=1))
    actual = research.jit(partial(of_batches, research.grad), mesh={})(weights_of(0), batches)
    expected = jax.jit(partial(of_batches, jax.grad))(weights_of(0), batches)
    # The lists add in another order, and the largest gradients are near 1.
    jax.tree.map(partial(np.testing.assert_allclose, rtol=0, atol=2e-5), actual, expected)
    assert void == [False, False]


@pytest.mark.parametrize("schedule", exhaustive_after(1, ["1f1b", "zb-h1", "gpipe"]))
def test_stages_send_only_the_tokens_that_count(schedule):
    options = {"mesh": {"stage": 2}, "microbatches": 2, "schedule": schedule}
    assert_runs_on_lists(two_layers, [*EXPERTS[:2]], **options)


def test_float8_matmuls_get_only_the_tokens_that_count():
    def loss(weights, x, mask):
        layer, head = weights
        return masked_mean((jnp.tanh(jnp.tile(x, 32) @ layer) @ head) ** 2, mask)

    weights = np.float32(np.random.default_rng(0).normal(0, 1 / 16, (2, 256, 256)))
    # Float8 has three bits after the point, whose errors partly cancel in the sums.
    equations = assert_runs_on_lists(loss, [*weights], rtol=2**-3, dtype="float8")
    results = {(x.aval.size, x.aval.dtype.name) for each in equations for x in each.outvars}
    assert (8 * 64 // 4 * 256, "float8_e4m3fn") in results


@pytest.mark.exhaustive
def test_a_sharded_loss_skips_padding_and_passes_its_check(capsys):
    arguments = weights_of(0), batch_of("left"), jax.random.key(0)
    loss = PaddedLoss("added", "dropout", "pooled")
    assert research.shard(loss, *arguments, has_aux=True, mesh={"fsdp": 2}).check(*arguments)
    assert SKIPS in capsys.readouterr().err


def test_a_nan_in_the_padding_of_the_data_spreads_as_in_plain_jax(capsys):
    def loss(w, x, mask):
        return jnp.where(mask, jnp.tanh(x @ w).sum(-1), 0).sum(), ()

    step = step_of(loss)
    x, mask = np.ones((8, 64, 4), np.float32), batch_of("right")["mask"] > 0
    assert np.isfinite(step(jnp.eye(4), x, mask)[1]).all() and SKIPS in capsys.readouterr().err
    x[mask.sum(1).argmin(), -1] = np.nan
    assert np.isnan(step(jnp.eye(4), x, mask)[1]).all()


def test_a_mask_may_follow_from_a_longer_chain_than_python_can_recurse(capsys):
    def loss(w, x, mask):
        for _ in range(400):
            mask = jax.lax.abs(mask)
        return ((x @ w).sum(-1) * mask).sum(), ()

    x, mask = np.ones((8, 64, 4), np.float32), np.float32(batch_of("right")["mask"])
    assert (step_of(loss)(jnp.eye(4), x, mask)[1] == mask.sum()).all()
    assert SKIPS in capsys.readouterr().err


def test_a_loss_with_an_effect_runs_once_and_as_written():
    calls = []

    def loss(weights, batch, key):
        io_callback(calls.append, None, batch["end"])
        return PaddedLoss()(weights, batch, key)

    jax.block_until_ready(step_of(loss)(weights_of(0), batch_of("right"), jax.random.key(0)))
    jax.effects_barrier()
    assert len(calls) == 1


def test_a_value_that_all_examples_share_counts_once(capsys):
    def loss(w, x, mask):
        def layer(x, matrix):
            return jnp.tanh(x @ matrix), (matrix**2).sum()

        x, penalties = jax.lax.scan(layer, x, w)
        return (x.sum(-1) * mask).sum() / mask.sum() + penalties.sum(), penalties

    mask = np.float32(np.arange(64) < np.array([50, 64, 9, 8, 7, 6, 5, 4])[:, None])
    arguments = jnp.stack([jnp.eye(4)] * 2), np.ones((8, 64, 4), np.float32), mask
    expected = jax.value_and_grad(loss, has_aux=True)(*arguments)
    compare = partial(np.testing.assert_allclose, rtol=1e-5)  # microbatches add in another order
    jax.tree.map(compare, step_of(loss, microbatches=2)(*arguments), expected)
    assert SKIPS in capsys.readouterr().err


def test_a_nan_that_only_the_window_has_reaches_no_result(monkeypatch, void):
    with_capacity(monkeypatch, 1, has_windows=True)
    assert_same_results(PaddedLoss("last key"), ["right"])
    assert void == [True]


@pytest.mark.exhaustive
@pytest.mark.parametrize("forms", exhaustive_after(1, [("right", "full"), ("full", "right")]))
def test_a_resume_skips_what_its_run_has_skipped(tmp_path, forms):
    def train(folder, steps):
        gradient = research.grad(PaddedLoss(), has_aux=True)

        @research.jit(mesh={})
        def step(weights, batch, key):
            return jax.tree.map(jnp.subtract, weights, gradient(weights, batch, key)[0])

        with open_run(folder, steps) as run:
            weights = run.restore_or(lambda: weights_of(0))
            for number in run:
                batch = batch_of(forms[number % 2], number)
                weights = step(weights, batch, jax.random.key(number))
                run.record(weights)
        return weights

    train(tmp_path / "stopped", 1)
    resumed = train(tmp_path / "stopped", 3)
    jax.tree.map(np.testing.assert_array_equal, resumed, train(tmp_path / "whole", 3))


# Runs and algorithms ------------------------------------------------------------------------------

METHODS = {
    "diloco": lambda: DiLoCo(replicas=4, period=1),
    "fedavg": lambda: FedAvg(clients_per_round=2, schedule="scan"),
    "side by side": lambda: DiLoCo(replicas=4, period=1, schedule="vmap"),
}


def with_and_without_skipping(monkeypatch, capsys, train):
    """Returns what a training printed, after a comparison with one that computes its padding."""
    skipping = train("skipping")
    printed = "".join(capsys.readouterr())
    monkeypatch.setattr(padding_probe, "LEAST_WORK", math.inf)
    # Microbatches add in another order, and SGD does not amplify that.
    compare = partial(np.testing.assert_allclose, rtol=1e-4, atol=1e-6)
    jax.tree.map(compare, skipping, train("computing"))
    return printed


@pytest.mark.exhaustive
@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.parametrize("method", METHODS)
def test_an_algorithm_around_a_step_skips_padding(monkeypatch, capsys, method, shards):
    def step(weights, batch):
        gradients, _ = research.grad(PaddedLoss(), has_aux=True)(weights, batch, jax.random.key(0))
        return jax.tree.map(lambda w, g: w - 0.1 * g, weights, gradients)

    if shards > 1:  # the margin for four rows on a device would leave no saving
        with_capacity(monkeypatch, 0.5)
    # The second replica or client takes other branches, and the third has a short last batch.
    batches = [batch_of(form) for form in ("right", "full", "right", "right")]
    whole = jax.tree.map(lambda *parts: np.concatenate(parts), *batches)
    clients = {0: batches[0], 1: jax.tree.map(lambda rows: rows[::-1][:20], whole)}
    example, data = (batches[0], clients) if method == "fedavg" else (whole, whole)

    def train(_):
        mesh = {"replica": 2, "fsdp": shards}
        jitted = research.jit(step, algorithm=METHODS[method](), mesh=mesh)
        state = jitted.init(lambda: weights_of(0), example)
        return jitted.unreplicate(jitted(state, data))

    printed = with_and_without_skipping(monkeypatch, capsys, train)
    assert SKIPS in printed and "computes its padding" not in printed


@pytest.mark.parametrize("shift", exhaustive_after(1, [1, 0]))
def test_sharded_replicas_get_lists_only_if_one_can_repeat_a_batch(monkeypatch, capsys, shift):
    """A shift of the examples is a collective-permute, for which the other replica would wait."""

    def step(weights, x, mask):
        def loss(weights):
            rows = (jnp.tanh(x @ weights).sum(-1) * mask).sum(1)
            return (rows * jnp.roll(rows, shift)).mean() / 100

        return weights - research.grad(loss)(weights)

    x, mask = padded_inputs()
    batch = np.concatenate([x, x]), np.concatenate([mask, np.ones_like(mask)])

    def train(_):
        mesh = {"replica": 2, "data": 2}
        jitted = research.jit(step, algorithm=DiLoCo(replicas=2, period=1), mesh=mesh)
        return jitted.unreplicate(jitted(jitted.init(lambda: EXPERTS[0], *batch), *batch))

    forget_printed()
    with_capacity(monkeypatch, 0.5)
    printed = with_and_without_skipping(monkeypatch, capsys, train)
    assert ("computes its padding" in printed) == bool(shift)
    assert (SKIPS in printed) != bool(shift)


def padded_run(kind, form="right", **settings):
    batches = [batch_of(form, seed) for seed in range(8)]
    whole = jax.tree.map(lambda *parts: np.concatenate(parts), *batches)
    tokens = np.int32(whole["tokens"])
    sizes = {"layers": 2, "width": 8, "heads": 2}
    settings = {"steps": 2, "batch": 8, "optimizer": research.SGD(), "mesh": {"data": 1}} | settings
    if kind == "pairs":
        loss = PaddedLoss("causal keys", "dropout", "preference")
        return research.Experiment.from_loss(
            lambda weights, batch, key: loss(weights, batch, key)[0],
            weights_of(0),
            whole,
            **settings,
        )
    if kind == "classifier":
        model = BertConfig(**sizes, hidden=8, vocabulary_size=WORDS, dropout=0.1)
        data = research.ArraysConfig((tokens, tokens[:, 0] % 2))
        return research.Experiment(model, data).replace(settings)
    data = research.ArraysConfig((tokens, np.where(tokens, WORDS - tokens, -1)), classes=WORDS)
    model = research.TransformerConfig(**sizes, dropout=0.1)
    return research.Experiment(model, data, loss=CrossEntropy(ignore=-1)).replace(settings)


TWO_REPLICAS = {"replica": 2, "data": 1}
INTERLEAVED = {"pipeline.schedule": "interleaved", "model.layers": 4}
RUNS = {
    "pairs": ("pairs", {}),
    "decoder": ("decoder", {"mesh": {"data": 2, "fsdp": 2}}),
    "classifier": ("classifier", {}),
    "diloco": ("decoder", {"mesh": TWO_REPLICAS, "algorithm": METHODS["diloco"](), "batch": 32}),
    "sharded replicas": (
        "decoder",
        {"mesh": TWO_REPLICAS | {"fsdp": 2}, "algorithm": DiLoCo(replicas=2), "batch": 32},
    ),
    "stages": ("decoder", {"mesh": {"stage": 2, "data": 1}, "optimizer.microbatches": 2}),
    "interleaved": (
        "decoder",
        {"mesh": {"stage": 2, "data": 1}, "optimizer.microbatches": 2, **INTERLEAVED},
    ),
    "fedavg": ("classifier", {"algorithm": replace(METHODS["fedavg"](), partition=IID(4))}),
}


@pytest.mark.parametrize("name", exhaustive_after(1, [*RUNS]))
def test_a_run_skips_padding(monkeypatch, capsys, tmp_path, name):
    kind, settings = RUNS[name]

    def train(folder):
        run = research.train(padded_run(kind, **settings, directory=str(tmp_path / folder)))
        return run.metrics["loss"], run.metrics["gradient_norm"]

    printed = with_and_without_skipping(monkeypatch, capsys, train)
    assert "a step skips about" in printed and "computes its padding" not in printed


@pytest.mark.exhaustive
def test_a_run_skips_padding_through_named_operations(monkeypatch, capsys, tmp_path):
    """Long sequences recompute their norms and activations, as all do on an accelerator."""
    monkeypatch.setattr(elementwise, "LONGEST_WHOLE", 0)
    test_a_run_skips_padding(monkeypatch, capsys, tmp_path, "decoder")


@pytest.mark.parametrize(
    "settings",
    [
        {"mesh": {"data": 2, "fsdp": 2}, "model.dtype": "bfloat16", "model.remat": "full"},
        RUNS["interleaved"][1],
    ],
    ids=["fsdp", "interleaved"],
)
def test_the_proof_follows_our_decoder_on_a_mesh(monkeypatch, settings):
    monkeypatch.setattr(elementwise, "LONGEST_WHOLE", 0)  # which gives it named operations
    run = research.prepare(padded_run("decoder", **settings))
    assert run.training.saving.share > 0


@pytest.mark.exhaustive
def test_a_run_that_skips_padding_resumes_exactly(tmp_path, capsys):
    def train(folder, steps):
        optimizer = research.SGD(schedule="constant", warmup_steps=0)
        experiment = padded_run("decoder", steps=steps, optimizer=optimizer)
        return research.train(experiment, directory=str(tmp_path / folder))

    whole = train("whole", 3)
    train("stopped", 1)
    capsys.readouterr()
    resumed = research.resume(tmp_path / "stopped", steps=3)
    assert "a step skips about" in "".join(capsys.readouterr())
    jax.tree.map(np.testing.assert_array_equal, resumed.restore(), whole.restore())


@pytest.mark.parametrize(
    ("form", "settings"),
    [
        ("full", {}),
        ("right", {"mesh": {"context": 2, "data": 1}}),
        ("right", {"algorithm": DPSGD(noise_multiplier=1.0)}),
    ],
    ids=["dense", "context", "private"],
)
def test_a_run_that_must_not_skip_padding_is_not_probed(monkeypatch, form, settings):
    monkeypatch.setattr(padded_data, "Probe", lambda *_, **__: pytest.fail("a probe"))
    training = research.prepare(padded_run("decoder", form, **settings)).training
    assert training.saving.padding is Padding.COMPUTED
