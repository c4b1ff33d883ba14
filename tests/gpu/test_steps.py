"""Whole steps use their passes, and change the weights as plain JAX does in float32."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research.parallel.gradients import padding_probe
from research.parallel.spmd.compilation import AMPERE
from tests.gpu.device import CAPABILITY, ON_GPU, largest_error, needs, operations, precisely, size

RANDOM = np.random.default_rng(0)
WIDTH = size(1024, 16)
TOLERANCE = 0.01
"""By default, a GPU rounds the factors of a matmul in float32 by up to 0.05 %. A change of weights
follows from several such matmuls."""


def normal(*shape, scale=1.0):
    return np.float32(scale * RANDOM.normal(size=shape))


def train(library, loss, optimizer, state, *batch):
    weights, moments = state
    gradients = library.grad(lambda weights: loss(weights, *batch))(weights)
    updates, moments = optimizer.update(gradients, moments, weights)
    return optax.apply_updates(weights, updates), moments


def assert_same_change(first, found, expected):
    changes = [jax.tree.map(np.subtract, jax.device_get(last), first) for last in (found, expected)]
    assert largest_error(*changes) <= TOLERANCE


@pytest.mark.parametrize("offload", ["optimizer", "all"])
def test_an_offloaded_step_donates_saves_and_resumes(offload, tmp_path):
    def loss(weights, x):
        hidden, _ = jax.lax.scan(lambda x, layer: (jnp.tanh(x @ layer), None), x, weights)
        return ((hidden - x) ** 2).mean()

    optimizer = optax.sgd(1.0, momentum=0.9)
    weights, x = normal(8, WIDTH, WIDTH, scale=WIDTH**-0.5), normal(64, WIDTH)

    def create():
        return weights, optimizer.init(weights)

    step = research.jit(
        partial(train, research, loss, optimizer), offload=offload, donate_argnums=0
    )
    for steps in (3, 5):
        with research.open_run(tmp_path, steps, checkpoint_every=2, tensorboard=False) as run:
            state = run.restore_or(lambda: step.init(create, x))
            for _ in run:
                state = step(state, x)
                run.record(state)
    assert {x.sharding.memory_kind for x in jax.tree.leaves(state[1])} == {"pinned_host"}
    assert state[0].sharding.memory_kind == ("pinned_host" if offload == "all" else "device")

    plain = partial(train, jax, loss, optimizer)
    expected = create()
    for _ in range(5):
        expected = precisely(plain, expected, x)
    assert_same_change(weights, state[0], expected[0])


def test_a_step_skips_its_padding(monkeypatch, capsys):
    batch, tokens, width = size((256, 512, 256), (64, 128, 16))
    if not ON_GPU:
        monkeypatch.setattr(padding_probe, "LEAST_WORK", 0)

    def loss(weights, x, lengths):
        errors = ((jnp.tanh(x @ weights["up"]) @ weights["down"] - x) ** 2).mean(-1)
        is_real = jnp.arange(tokens) < lengths[:, None]
        return (errors * is_real).sum() / is_real.sum()

    optimizer = optax.sgd(1.0)
    weights = {name: normal(width, width, scale=width**-0.5) for name in ("up", "down")}
    lengths = RANDOM.integers(tokens // 4, size=batch)
    lengths[1] = tokens
    arguments = (weights, optimizer.init(weights)), normal(batch, tokens, width), lengths
    found, _ = research.jit(partial(train, research, loss, optimizer))(*arguments)
    assert "the step skips padding" in "".join(capsys.readouterr())
    expected, _ = precisely(partial(train, jax, loss, optimizer), *arguments)
    assert_same_change(weights, found, expected)


def test_a_step_updates_only_the_rows_that_it_reads():
    def loss(weights, ids):
        return ((weights["table"][ids].sum(1) @ weights["layer"] - 1) ** 2).mean()

    optimizer = optax.adagrad(0.1)
    rows = size(2**20, 2**16)
    weights = {"table": normal(rows, 16), "layer": normal(16, 16, scale=0.25)}
    ids = RANDOM.integers(rows, size=(size(1024, 8), 4))
    ids[:, 0] = 7  # the gradients of a repeated row must be added before the update
    arguments = (weights, optimizer.init(weights)), ids
    step = research.jit(partial(train, research, loss, optimizer))
    roots = {shape for name, shape in operations(step, *arguments) if name == "rsqrt"}
    assert roots and (rows, 16) not in roots
    expected, _ = precisely(partial(train, jax, loss, optimizer), *arguments)
    assert_same_change(weights, step(*arguments)[0], expected)


def test_a_converted_model_has_the_gradients_of_pytorch_and_runs_in_cudnn(runs_in_cudnn):
    torch = pytest.importorskip("torch", reason="PyTorch is not installed")
    needs(CAPABILITY >= AMPERE, "an A100 or a later GPU")
    tokens, heads = size((1024, 4), (160, 1))

    class Block(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.norm = torch.nn.LayerNorm(64 * heads)
            self.projection = torch.nn.Linear(64 * heads, 3 * 64 * heads, bias=False)

        def forward(self, x):
            projected = self.projection(self.norm(x)).unflatten(-1, (3, heads, 64))
            operands = projected.permute(2, 0, 3, 1, 4)  # [3, batch, heads, tokens, head_dim]
            attended = torch.nn.functional.scaled_dot_product_attention(*operands, is_causal=True)
            return (attended.transpose(1, 2).flatten(2) - x).square().mean()

    torch.manual_seed(0)
    module = Block()
    x = normal(2, tokens, 64 * heads)
    model = research.from_torch(module, x)

    @research.jit(dtype="bfloat16", bfloat16_attention=True)
    def gradients(model, x):
        return research.grad(lambda model: model(x))(model)

    found = gradients(model, x)
    assert runs_in_cudnn(gradients.lower(model, x))
    module(torch.from_numpy(x)).backward()
    expected = {name: weight.grad.numpy() for name, weight in module.named_parameters()}
    nnx.update(model, found)  # `to_torch` gives the gradients their names in PyTorch
    named = {name: weight.numpy() for name, weight in model.to_torch(module).state_dict().items()}
    assert largest_error(named, expected) <= 0.02  # each rounding to bfloat16 errs by up to 0.4 %
