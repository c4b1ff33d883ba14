"""Without a `mesh`, `research.shard` chooses a plan. It never changes a result."""

import re
from collections import namedtuple
from dataclasses import replace
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import research
from research.errors import UserError
from research.hosts.group.log import forget_printed
from research.hosts.system.hardware import GPUS, HOP
from research.parallel.compiling.flops import matrix_flops
from research.parallel.compiling.hlo import parse
from research.parallel.compiling.memory_budget import planned_bytes
from research.parallel.layer_stacks.remat import ByLayer, check_two_policies
from research.parallel.library.choice import deciding, timing
from research.parallel.library.choice.choosing import Choice
from research.parallel.library.choice.machine import Machine
from research.parallel.library.choice.plans import Plan
from research.parallel.library.choice.ranking import Formulas

DEVICE = jax.devices()[0]
RANDOM = np.random.default_rng(0)
assert_close = partial(jax.tree.map, partial(np.testing.assert_allclose, rtol=1e-4, atol=1e-6))


def new(*shape):
    return RANDOM.normal(0, 0.3, shape).astype("float32")


def floats(*shape):
    return jax.ShapeDtypeStruct(shape, "float32")


def blocks(create, width, hidden, count=2):
    return [{"up": create(width, hidden), "down": create(hidden, width)} for _ in range(count)]


def loss(weights, x, normalize=lambda x: x):
    for block in weights:
        x = x + jnp.tanh(normalize(x @ block["up"])) @ block["down"]
    return (x**2).mean()


def sizes(sharded):
    return {axis: size for axis, size in sharded.mesh.shape.items() if size > 1}


@pytest.fixture
def use_devices(monkeypatch):
    """Gives a function that leaves this process only so many of its devices."""
    devices = jax.devices()
    forget_printed()
    return lambda count: monkeypatch.setattr(jax, "devices", lambda *_: devices[:count])


@pytest.mark.parametrize(("devices", "rows"), [(1, 24), (6, 24), (8, 2)])
def test_all_devices_compute_the_gradients_of_one(use_devices, capsys, devices, rows):
    weights, x = blocks(new, 8, 64), new(rows, 8)
    use_devices(devices)
    sharded = research.shard(loss, weights, x)
    assert sharded.mesh.size == devices
    assert_close(sharded.value_and_grad(weights, x), jax.value_and_grad(loss)(weights, x))

    [arguments] = re.findall(r"`shard` chose (.*) for", capsys.readouterr().out)
    pinned = research.shard(loss, weights, x, **eval(f"dict({arguments})"))
    assert str(pinned) == str(sharded)


def test_devices_that_nothing_divides_idle_with_a_warning(use_devices, capsys):
    use_devices(7)
    sharded = research.shard(loss, blocks(floats, 8, 9), floats(12, 8))
    assert sharded.mesh.size == 6
    assert re.search("only 6 devices work.* use 7 or 14 examples", capsys.readouterr().err)


def test_a_plan_leaves_room_for_the_optimizer():
    """The weights have 1.07 GB. With gradients and Adam's state, 8 devices need 0.537 GB each."""
    choose = partial(research.shard, loss, blocks(floats, 4096, 16_384), floats(64, 4096))
    with pytest.raises(UserError, match=r"at least 0.537 GB on each of 8 .* at least 11 devices"):
        choose(memory_gb=0.4)
    sharded = choose(memory_gb=0.4, optimizer=optax.sgd(0.1))
    assert "data" not in sizes(sharded)  # which would hold copies


def test_what_the_user_states_stays(capsys):
    arguments = loss, blocks(floats, 4096, 16_384), floats(64, 4096)
    research.shard(*arguments, zero=2, microbatches=2, remat="dots", memory_gb=None)
    chosen = capsys.readouterr().out
    assert 'microbatches=2, remat="dots"' in chosen
    assert ("fsdp" in chosen) == ("zero=2" in chosen)


@pytest.mark.parametrize("mixes", [False, True])
def test_only_layers_that_keep_the_examples_apart_get_microbatches(use_devices, capsys, mixes):
    use_devices(1)
    function = partial(loss, normalize=lambda x: x - x.mean(0)) if mixes else loss
    research.shard(function, blocks(floats, 64, 256, 8), floats(2**16, 64), memory_gb=0.05)
    assert ("microbatches=" in capsys.readouterr().out) != mixes


def test_no_plan_has_microbatches_if_only_a_late_layer_mixes_examples():
    """Without blocks, that layer could run after the microbatches. With remat or stages, not."""

    def mixes_late(weights, x):
        for block in weights:
            hidden = x @ block["up"]
            if block is weights[-1]:
                hidden -= hidden.mean(0)
            x = x + jnp.tanh(hidden) @ block["down"]
        return (x**2).mean()

    sharded = research.shard(mixes_late, blocks(floats, 64, 256, 4), floats(64, 64), mesh={})
    choice = Choice(sharded._problem_on(DEVICE), Machine.absent(GPUS["h100"], 2))
    assert {estimate.plan.microbatches for estimate in choice.candidates()} == {1}


def test_the_next_plan_takes_over_if_the_compiled_step_does_not_fit(
    use_devices, monkeypatch, capsys
):
    use_devices(1)
    needed = Formulas._temporary_bytes
    monkeypatch.setattr(Formulas, "_temporary_bytes", lambda *all: needed(*all) / 100)  # hopeful
    weights, x = blocks(new, 8, 64), new(1024, 8)

    def compiled(**options):
        sharded = research.shard(loss, weights, x, **options)
        return sharded.jit(sharded.value_and_grad).lower(weights, x).compile()

    budget = 0.7 * planned_bytes(compiled(mesh={}))
    step = compiled(memory_gb=budget / 1e9)
    assert planned_bytes(step) <= budget
    assert re.search(r"chose mesh={} for.*\n.*tries mesh={}, microb", capsys.readouterr().out)
    assert_close(step(weights, x), jax.value_and_grad(loss)(weights, x))


# The axes ---------------------------------------------------------------------------------------


def first_plan(function, weights, batch, hardware, devices, **options):
    """Returns the choice for absent devices, without a compilation."""
    problem = research.shard(function, weights, batch, mesh={}, **options)._problem_on(DEVICE)
    return next(Choice(problem, Machine.absent(hardware, devices)).candidates()).plan


def attention_loss(weights, x):
    for block in weights:
        q = (x @ block["up"]).reshape(*x.shape[:2], -1, 128)
        attended = jax.nn.dot_product_attention(q, q, q, is_causal=True)
        x = x + attended.reshape(x.shape) @ block["down"]
    return (x**2).mean()


@pytest.mark.parametrize("tokens", [65_536, 65_537])  # a class token makes the length odd
def test_few_long_sequences_get_context(tokens):
    arguments = attention_loss, blocks(floats, 2048, 2048), floats(2, tokens, 2048)
    plan = first_plan(*arguments, GPUS["h100"], 16, dtype="bfloat16")
    assert plan.context == 8 and plan.arguments["shard_over_context"]


def test_a_video_with_few_frames_gets_context_for_its_rows():
    video = floats(1, 2, 65_536, 63)  # `tensor` divides no weight
    assert first_plan(loss, blocks(floats, 63, 255), video, GPUS["h100"], 8).mesh == {"context": 8}


def test_padded_tokens_keep_the_gradients_unless_fewer_devices_are_faster(use_devices):
    use_devices(3)
    weights, x = blocks(new, 8, 64), new(1, 16_385, 8)
    sharded = research.shard(loss, weights, x)
    assert sizes(sharded) == {"context": 3}
    assert_close(sharded.value_and_grad(weights, x), jax.value_and_grad(loss)(weights, x))
    assert research.shard(loss, weights, floats(2, 5, 8)).mesh.size == 2


def test_large_weights_count_as_one_message_each():
    """XLA combines no gathers above 30 MB, and our options no sums of gradients."""

    def waiting(count, width):
        choice = choice_on_h100s(loss, blocks(floats, width, width, count), floats(8, width))
        without_bytes = replace(GPUS["h100"], link=1e30)
        formulas = Formulas(choice.counts, without_bytes, state_factor=2)
        return formulas.estimate(Plan(fsdp=8, zero=1)).parts.communication / (8 * HOP)

    assert waiting(4, width=4096) == pytest.approx(8 + 8)
    assert waiting(4, width=64) == pytest.approx(8 / 4 + 8)


def test_a_large_mixture_gets_expert():
    def mixture_loss(w, x):
        slots = jax.nn.one_hot((x @ w["router"]).argmax(-1), 64)[..., None] * jnp.ones(4)
        rows = jnp.einsum("btec,btd->ebcd", slots, x)
        rows = jnp.einsum("ebcd,edh->ebch", rows, w["up"])
        rows = jnp.einsum("ebch,ehd->ebcd", jax.nn.gelu(rows), w["down"])
        return (jnp.einsum("btec,ebcd->btd", slots, rows) ** 2).mean()

    weights = {"router": floats(1024, 64), **blocks(partial(floats, 64), 1024, 4096)[0]}
    assert first_plan(mixture_loss, weights, floats(64, 256, 1024), GPUS["h100"], 8).expert == 8


def test_a_slow_network_gets_stages_unless_a_layer_mixes_examples():
    def stacked_loss(normalize, weights, x):
        x, _ = jax.lax.scan(lambda x, w: (x + normalize(jnp.tanh(x @ w)), None), x, weights)
        return (x**2).mean()

    slow = replace(GPUS["h100"], devices_per_host=1, network=1e8)
    arguments = floats(8, 8192, 8192), floats(1024, 8192), slow, 4
    assert first_plan(partial(stacked_loss, lambda x: x), *arguments).stage == 4
    assert first_plan(partial(stacked_loss, lambda x: x - x.mean(0)), *arguments).stage == 1


def test_only_data_crosses_the_slices_of_a_tpu():
    chip = namedtuple("Chip", "platform device_kind slice_index process_index")
    chips = [chip("tpu", "TPU v5e", number // 16, number // 4) for number in range(32)]
    arguments = loss, blocks(floats, 4096, 16_384, 8), floats(2**19, 4096)
    plan = first_plan(*arguments, Machine.of(chips).hardware, 32)
    assert plan.stage * plan.data % 2 == 0 and plan.shards > 1


@pytest.mark.parametrize(
    ("kind", "capability", "gains"),
    [
        ("Tesla T4", "7.5", False),
        ("Tesla V100-SXM2-32GB", "7.0", False),
        ("NVIDIA A10", "8.6", True),
    ],
)
def test_bfloat16_is_advised_only_on_gpus_with_units_for_it(kind, capability, gains):
    gpu = namedtuple("Gpu", "platform device_kind compute_capability process_index")
    machine = Machine.of([gpu("gpu", kind, capability, 0)])

    def choice(**options):
        arguments = loss, blocks(floats, 1024, 4096), floats(16_384, 1024)
        return Choice(research.shard(*arguments, mesh={}, **options)._problem_on(DEVICE), machine)

    wide = choice()
    narrow = choice(dtype="bfloat16")
    assert ("bfloat16" in wide.reason_for(wide.ranking[0])) == gains
    assert (narrow.ranking[0].parts.matmuls < wide.ranking[0].parts.matmuls) == gains


def test_an_axis_that_the_loss_refuses_is_passed_over(capsys):
    """The rule needs a dimension that 8 devices do not divide."""
    weights, x = blocks(floats, 12, 64), floats(2, 12)
    sharded = research.shard(loss, weights, x, rules={"up": ("tensor", None)})
    assert sharded.mesh.size == 8 and sharded.mesh.shape["tensor"] < 8


# The stopwatch ------------------------------------------------------------------------------------


def test_the_fastest_plan_on_the_clock_wins_and_is_stored(
    use_devices, monkeypatch, tmp_path, capsys
):
    use_devices(2)
    monkeypatch.setenv("RESEARCH_CACHE", str(tmp_path))
    monkeypatch.setattr(deciding, "TIMED", 2)
    monkeypatch.setattr(timing, "MOST_STEPS", 1)
    monkeypatch.setattr(timing, "MAX_SECONDS", 1000)  # the favorite seems to take 100 in each round
    weights, x = blocks(new, 8, 16, 1), new(8, 8)
    by_formulas = sizes(research.shard(loss, weights, x))
    turn = timing._turn
    turns = []

    def turn_of_a_slow_favorite(start):
        turns.append(start)
        return [seconds + 100 * (start is turns[0]) for seconds in turn(start)]

    monkeypatch.setattr(timing, "_turn", turn_of_a_slow_favorite)
    timed = research.shard(loss, weights, x, timed=True)
    assert sizes(timed) != by_formulas and len(turns) == 2 * timing.ROUNDS
    assert_close(timed.value_and_grad(weights, x), jax.value_and_grad(loss)(weights, x))

    assert str(research.shard(loss, weights, x, timed=True)) == str(timed)
    assert len(turns) == 2 * timing.ROUNDS and "as stored" in capsys.readouterr().out
    with pytest.raises(UserError, match="timed=True chooses the mesh"):
        research.shard(loss, weights, x, timed=True, mesh={"data": 2})


# What the counts see ------------------------------------------------------------------------------


def choice_on_h100s(function, weights, batch, *others, devices=8, **options):
    sharded = research.shard(function, weights, batch, *others, mesh={}, **options)
    return Choice(sharded._problem_on(DEVICE), Machine.absent(GPUS["h100"], devices))


def test_the_choice_counts_a_kernel_for_attention_that_a_pass_rounds():
    arguments = attention_loss, blocks(floats, 256, 256), floats(8, 1024, 256)
    assert choice_on_h100s(*arguments).counts.lacks_fused_kernel
    assert not choice_on_h100s(*arguments, bfloat16_attention=True).counts.lacks_fused_kernel


@pytest.mark.parametrize("options", [{"max_logits": None}, {"kernels": False}])
def test_the_choice_counts_all_logits_if_no_pass_takes_them_in_chunks(options):
    def head_loss(head, x):
        return -jax.nn.log_softmax(x @ head)[..., 0].mean()

    def activation_bytes(**options):
        choice = choice_on_h100s(head_loss, floats(8, 2**17), floats(8, 2**16, 8), **options)
        return choice.formulas.estimate(Plan(data=8)).activation_bytes

    assert activation_bytes(**options) > activation_bytes()


def test_a_large_table_is_not_gathered():
    def recommend(weights, ids):
        return jnp.tanh(weights["table"][ids] @ weights["head"]).mean()

    weights = {"table": floats(80_000_000, 128), "head": floats(128, 1024)}
    choice = choice_on_h100s(recommend, weights, jax.ShapeDtypeStruct((65_536,), "int32"))
    best = next(choice.candidates())
    assert best.plan.mesh == {"fsdp": 8}
    # Each device gets its 8,192 rows from the 7 others, and returns their gradients.
    assert best.work.sent == pytest.approx(2 * 8192 * 128 * 4 * 7 / 8, rel=0.25)  # and the head


def in_a_scan(x, w):
    return jax.lax.scan(lambda x, _: (jnp.tanh(x @ w), None), x, length=3)[0]


@jax.custom_vjp
def in_a_derivative(x, w):
    return x @ w


in_a_derivative.defvjp(lambda x, w: (x @ w, (x, w)), lambda xw, g: (g @ xw[1].T, xw[0].T @ g))


def in_a_shard_map(x, w):
    rows = jax.P("fsdp")
    return jax.shard_map(jnp.matmul, in_specs=(rows, jax.P()), out_specs=rows)(x, w)


def in_a_branch(x, w):
    return jax.lax.cond(x.sum() > 0, jnp.matmul, lambda x, w: x, x, w)


BODIES = in_a_scan, in_a_derivative, in_a_shard_map, in_a_branch, jax.jit(jnp.matmul)


@pytest.mark.parametrize("seed", range(4))
def test_the_counted_flops_are_those_of_the_compiled_step(seed):
    layers = [BODIES[number] for number in np.random.default_rng(seed).permutation(5)[:3]]

    def network(weights, x):
        x = x @ weights[0]
        for layer, w in zip(layers, weights[1:], strict=True):
            x = jnp.tanh(layer(x, w))
        return x.mean()

    arguments = [floats(64, 64)] * 4, floats(256, 64)
    counts = choice_on_h100s(network, *arguments).counts
    with jax.set_mesh(research.MeshConfig(data=1).build([DEVICE])):
        text = jax.jit(jax.value_and_grad(network)).lower(*arguments).compile().as_text()
    assert sum(counts.forward) + sum(counts.backward) == matrix_flops(parse(text))


def test_a_plan_splits_the_batch_along_the_axis_that_a_shard_map_names():
    def network(weights, x):
        return in_a_shard_map(x, weights).mean()

    choice = choice_on_h100s(network, floats(4096, 4096), floats(2**18, 4096))
    assert next(choice.candidates()).plan.mesh == {"fsdp": 8}  # `data` would repeat the matmul


def test_the_choice_says_if_it_cannot_count_a_loop(capsys):
    def network(weights, x):
        settled = jax.lax.while_loop(lambda x: x.sum() > 1, lambda x: x @ x.T @ x / 9, x)
        return (jax.lax.stop_gradient(settled) @ weights).mean()

    research.shard(network, floats(8, 8), floats(64, 8))
    assert "may be far off, because a `while` repeats matmuls" in capsys.readouterr().out


def test_the_shortlist_has_plain_data_and_plain_fsdp_however_slow_they_are():
    choice = choice_on_h100s(loss, blocks(floats, 4096, 16_384), floats(8, 4096))
    first, *plain = choice.shortlist(3)
    assert first.plan.tensor > 1
    assert min(each.seconds for each in plain) > 1.25 * first.seconds
    assert sorted([*each.plan.mesh] for each in plain) == [["data"], ["fsdp"]]


def test_the_shortlist_varies_what_a_wrong_network_would_change():
    """Plans that only differ from the first in their sizes must not fill the list."""
    choice = choice_on_h100s(loss, blocks(floats, 4096, 16_384, 8), floats(8192, 4096), devices=512)
    plans = [estimate.plan for estimate in choice.shortlist(6)]
    on_axes = [plan for plan in plans if plan.model_axes.keys() == plans[0].model_axes.keys()]
    assert len({plan.tensor for plan in on_axes}) > 1
    assert len({(plan.zero, plan.microbatches > 1) for plan in on_axes}) > 1


def integers(*shape):
    return jax.ShapeDtypeStruct(shape, "int32")


@pytest.mark.parametrize(
    ("buffer", "error"),
    [
        ({"states": integers(2**25, 1024)}, "all 137 GB of `states`: more devices do not help"),
        # A matrix of floats is sharded like a frozen weight. 1,100 GB need 15.3 devices.
        ({"states": floats(2**28, 1024)}, "holds 137 GB of `states`: use at least 16 devices"),
        (floats(2**28, 1024), "137 GB of the loss's argument 3: use at least 16 devices"),
        ({"states": integers(64, 2**22, 1024)}, "holds 137 GB of `states`: use at least 16"),
        ([integers(2**23, 1024)] * 3, "103 GB of arrays without gradients, the largest being `0`"),
    ],
    ids=["replicated", "sharded", "unnamed", "by-example", "several"],
)
def test_an_array_that_fills_each_device_is_named(buffer, error):
    def replay(weights, rows, buffer):
        states = sum(array[rows].astype(float) for array in jax.tree.leaves(buffer))
        return (states.reshape(len(rows), -1, 1024)[:, 0] @ weights).mean()

    with pytest.raises(UserError, match=error):
        choice_on_h100s(replay, floats(1024, 8), integers(64), buffer)


def test_a_large_array_is_named_if_only_the_compiled_step_does_not_fit(use_devices):
    def replay(weights, rows, buffer):
        return (jnp.sort(buffer["states"], 0)[rows] @ weights).mean()  # it needs a copy

    use_devices(1)
    arguments = floats(256, 8), integers(1), {"states": floats(1000, 256)}
    sharded = research.shard(replay, *arguments, memory_gb=0.0015, remat=False)
    with pytest.raises(UserError, match="a device holds 0.00102 GB of `states`"):
        sharded.jit(sharded.value_and_grad).lower(*arguments).compile()


def test_an_unknown_device_is_named_as_assumed():
    sharded = research.shard(loss, blocks(floats, 8, 8), floats(8, 8), mesh={})
    machine = Machine.absent(GPUS["a100"], 2)._replace(kind="AMD Instinct MI300X")
    choice = Choice(sharded._problem_on(DEVICE), machine)
    assert "unknown, so it counts as NVIDIA A100" in choice.reason_for(choice.ranking[0])


# Remat by layer -----------------------------------------------------------------------------------


@pytest.mark.slow_cases("False")
@pytest.mark.parametrize("is_stacked", [False, True])
def test_two_policies_keep_the_gradients_and_lie_between_their_costs(is_stacked):
    def scanned(weights, x):
        def block(x, w):
            return x + jnp.tanh(x @ w["up"]) @ w["down"], None

        return (jax.lax.scan(block, x, weights)[0] ** 2).mean()

    weights, x = blocks(new, 8, 64, count=6), new(256, 8) / 9
    function = scanned if is_stacked else loss
    if is_stacked:
        weights = jax.tree.map(lambda *rows: np.stack(rows), *weights)

    def compiled(remat):
        sharded = research.shard(function, weights, x, mesh={"fsdp": 2}, remat=remat)
        return sharded.jit(sharded.value_and_grad).lower(weights, x).compile()

    steps = [*map(compiled, ["full", "full:4,dots", "dots"])]
    flops = [matrix_flops(parse(step.as_text())) for step in steps]
    assert flops[0] > flops[2]
    assert flops[1] == pytest.approx((4 * flops[0] + 2 * flops[2]) / 6)
    found = steps[1](weights, x)
    expected = jax.value_and_grad(function)(weights, x)
    jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-3, atol=1e-5), found, expected)


def test_the_choice_fills_the_memory_with_two_policies():
    weights = blocks(floats, 4096, 16_384, count=32)
    sharded = research.shard(loss, weights, floats(2**18, 4096), mesh={}, microbatches=1)
    choice = Choice(sharded._problem_on(DEVICE), Machine.absent(GPUS["h100"], 8))
    best = next(choice.candidates())
    by_layer = ByLayer.of(best.plan.remat)
    assert by_layer.rest == "dots" and 0.9 * 72e9 < best.bytes <= 72e9
    # If the compiled step needs more, one policy takes over.
    assert ByLayer.of(next(choice.fallbacks(best)).plan.remat) is None
    assert ByLayer.of([*choice.shortlist(2)][1].plan.remat) is None


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"remat": "full:1,dots", "mesh": {"stage": 2}}, "stages run one program: use only full"),
        ({"remat": "full:9,dots", "mesh": {}}, "only 4 repeated blocks: .* a number below 4"),
        ({"remat": "full:4,dots"}, "only 4 repeated blocks"),
        ({"remat": "full:1,dots", "blocks": "*"}, "no repeated blocks in a loop"),
    ],
)
def test_a_second_policy_without_effect_is_refused(options, error):
    with pytest.raises(UserError, match=error):
        research.shard(loss, blocks(floats, 8, 8, count=4), floats(8, 8), **options)


def test_the_choice_takes_one_policy_if_the_loss_refuses_two():
    weights = blocks(floats, 4096, 16_384, count=32)
    sharded = research.shard(loss, weights, floats(2**18, 4096), mesh={}, microbatches=1)
    choice = Choice(sharded._problem_on(DEVICE), Machine.absent(GPUS["h100"], 8))
    estimate, _ = next(choice.built(lambda plan: check_two_policies(plan.remat, blocks=0)))
    assert choice.refused and estimate.plan.mesh == {"fsdp": 8}
