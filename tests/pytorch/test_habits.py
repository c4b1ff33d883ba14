"""Habits of PyTorch with hidden state or shared memory. Each trains as in PyTorch, or is refused.

Expected values come from three steps of SGD in eager PyTorch, on a different batch each.
"""

import random
from collections import deque
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import NamedTuple

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research.errors import UserError

torch = pytest.importorskip("torch")
nn = torch.nn

BATCHES = torch.linspace(-3, 9, 72).sin().reshape(3, 6, 4)
# Both sides compute three steps of a few dozen float32 operations on numbers near 1.
assert_close = partial(np.testing.assert_allclose, rtol=1e-4, atol=1e-5)


class Habit(NamedTuple):
    prepare: Callable = lambda self: None
    between: Callable = lambda self, h: h
    refusal: str | None = None
    needs_values: bool = False
    """Whether only the comparison with PyTorch can find it."""


class TwoLayers(nn.Module):
    def __init__(self, habit):
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Linear(4, 4)
        self.second = nn.Linear(4, 4)
        self.between = habit.between
        self.kept = None
        habit.prepare(self)

    def forward(self, x):
        return self.second(self.between(self, self.first(x).tanh()))


# Shared memory ------------------------------------------------------------------------------------


def second_weight(view):
    return lambda self: setattr(self.second, "weight", nn.Parameter(view(self.first.weight.data)))


def same_data(self):
    self.second.weight.data = self.first.weight.data


def one_numpy_array(self):
    array = self.first.weight.detach().numpy()
    self.second.weight = nn.Parameter(torch.from_numpy(array.T))


def columns(start):
    def prepare(self):
        fused = torch.randn(4, 8) / 2
        self.first.weight = nn.Parameter(fused[:, :4])
        self.second.weight = nn.Parameter(fused[:, start : start + 4])

    return prepare


def flat_vector(self):
    vector = nn.utils.parameters_to_vector(self.parameters()).detach()
    nn.utils.vector_to_parameters(vector, self.parameters())


def frozen_view(self):
    self.second.weight = nn.Parameter(self.first.weight.data, requires_grad=False)


def two_buffers(self):
    self.register_buffer("totals", torch.ones(2, 4))
    self.register_buffer("kept_row", self.totals[0])


def add_to_totals(self, h):
    self.totals.add_(h.detach().mean(0))
    return h * self.kept_row.clone()


# State in Python ----------------------------------------------------------------------------------


def keep(create):
    return lambda self: setattr(self, "kept", create(self))


def hidden_state(self, h):
    h = h if self.kept is None else h + self.kept
    self.kept = h.detach()
    return h


def cached(compute):
    def between(self, h):
        if self.kept is None:
            self.kept = compute(self, h)
        return h * self.kept

    return between


def buffer_of_none(self):
    del self.kept
    self.register_buffer("kept", None)


def warm_up(self, h):
    self.kept["steps"] += 1
    return h if self.kept["steps"] < 1000 else 2 * h


def queue(self, h):
    self.kept.append(h.detach())
    return h + self.kept[0]


def first_call(self, h):
    scale = 2 if self.kept.is_first else 1
    self.kept.is_first = False
    return scale * h


def features(self, h):
    self.kept = h
    return h * self.kept


def rarely(self, h):
    return -h if self.kept.random() < 1e-6 else h


def counting_hook(self):
    calls = 0

    def hook(layer, inputs, output):
        nonlocal calls
        calls += 1
        return output * min(calls, 1)

    self.first.register_forward_hook(hook)
    self.calls = lambda: calls


def own_seed(self, h):
    torch.manual_seed(0)
    return h + torch.randn(4)


SCHEDULE = SimpleNamespace(steps=0)


def global_schedule(self, h):
    SCHEDULE.steps += 1
    return h * (1 + 1e-4 * SCHEDULE.steps)


OVERLAP = "shares memory with a trained parameter"
KEPT = "changes the attribute `kept`"
UPDATED = "differs from PyTorch's by .* once the weights have been updated"
HABITS = {
    "transposed weight": Habit(second_weight(torch.t)),
    "same data": Habit(same_data),
    "one NumPy array": Habit(one_numpy_array),
    "separate columns": Habit(columns(4)),
    "flat vector": Habit(flat_vector),
    "overlapping columns": Habit(columns(2), refusal=OVERLAP),
    "frozen view": Habit(frozen_view, refusal=OVERLAP),
    "buffer in a weight": Habit(
        lambda self: self.register_buffer("row", self.first.weight.data[0]), refusal=OVERLAP
    ),
    "view in an attribute": Habit(
        keep(lambda self: self.first.weight.t()),
        lambda self, h: h @ self.kept,
        "register it as one",
    ),
    "view in a list": Habit(
        keep(lambda self: [self.first.weight.data]), lambda self, h: h @ self.kept[0], UPDATED, True
    ),
    "view in NumPy": Habit(
        keep(lambda self: self.first.weight.detach().numpy()),
        lambda self, h: h @ torch.from_numpy(self.kept),
        OVERLAP,
    ),
    "unread view in a dict": Habit(keep(lambda self: {"tied": self.first.weight.t()})),
    "buffer in a buffer": Habit(two_buffers, add_to_totals, "differs from PyTorch's", True),
    "stored features": Habit(between=features),
    "cached constant": Habit(between=cached(lambda self, h: torch.arange(4.0).cos())),
    "cached batch": Habit(between=cached(lambda self, h: h.detach().std(0)), refusal=KEPT),
    "cached weight": Habit(between=cached(lambda self, h: +self.first.bias.data), refusal=KEPT),
    "cached noise": Habit(between=cached(lambda self, h: torch.randn(4)), refusal=KEPT),
    "hidden state": Habit(between=hidden_state, refusal=KEPT),
    "hidden state in a buffer of None": Habit(buffer_of_none, hidden_state, KEPT),
    "counter in a dict": Habit(keep(lambda self: {"steps": 0}), warm_up, KEPT),
    "list": Habit(keep(lambda self: []), queue, KEPT),
    "full deque": Habit(keep(lambda self: deque(torch.ones(3, 6, 4), maxlen=3)), queue, KEPT),
    "flag in an object": Habit(keep(lambda self: SimpleNamespace(is_first=True)), first_call, KEPT),
    "Python's generator": Habit(keep(lambda self: random.Random(0)), rarely, KEPT),
    "NumPy's generator": Habit(keep(lambda self: np.random.default_rng(0)), rarely, KEPT),
    "counter in a closure": Habit(counting_hook, refusal="changes the attribute `calls`"),
    "own seed": Habit(between=own_seed, refusal="or a new seed"),
    "global variable": Habit(between=global_schedule, refusal="earlier calls", needs_values=True),
}


@nnx.jit
def train_step(model, optimizer, x):
    loss, gradients = nnx.value_and_grad(lambda model: ((model(x) - x) ** 2).mean())(model)
    optimizer.update(model, gradients)
    return loss


def assert_untouched(module, habit):
    """Asserts that `module` has the weights and the state of a new one."""
    new = TwoLayers(habit)
    torch.testing.assert_close(module.state_dict(), new.state_dict(), rtol=0, atol=0)
    assert all(parameter.grad is None for parameter in module.parameters())
    if hasattr(new.kept, "random"):
        assert module.kept.random() == new.kept.random()
    else:
        assert repr(module.kept) == repr(new.kept)
    assert not hasattr(module, "calls") or module.calls() == 0


@pytest.mark.parametrize("name", HABITS)
def test_a_habit_trains_as_in_pytorch_or_is_refused(name):
    habit = HABITS[name]
    module = TwoLayers(habit)
    if habit.refusal:
        with pytest.raises(UserError, match=habit.refusal):
            research.from_torch(module, BATCHES[0], check=habit.needs_values)
        assert_untouched(module, habit)
        return
    model = research.from_torch(module, BATCHES[0])
    assert_untouched(module, habit)

    optimizer = nnx.Optimizer(model, optax.sgd(0.5), wrt=nnx.Param)
    torch_optimizer = torch.optim.SGD(module.parameters(), lr=0.5)
    for x in BATCHES:
        torch_optimizer.zero_grad()
        expected = ((module(x) - x) ** 2).mean()
        expected.backward()
        torch_optimizer.step()
        assert_close(train_step(model, optimizer, x.numpy()), expected.item())
    exported = model.to_torch(TwoLayers(habit)).state_dict()
    for key, tensor in module.state_dict().items():
        assert_close(exported[key], tensor, err_msg=key)


VIEWS = {}


@pytest.mark.parametrize("view", [lambda x: x.numpy(), lambda x: x.t()], ids=["NumPy", "tensor"])
def test_a_global_view_of_a_weight_is_refused(view):
    module = TwoLayers(Habit(between=lambda self, h: h @ torch.as_tensor(VIEWS["first"])))
    VIEWS["first"] = view(module.first.weight.detach().clone())
    research.from_torch(module, BATCHES[0], check=False)
    VIEWS["first"] = view(module.first.weight.detach())
    with pytest.raises(UserError, match=f"`VIEWS` {OVERLAP}, `first.weight`"):
        research.from_torch(module, BATCHES[0], check=False)


def test_separate_weights_are_not_written_into_one_memory():
    model = research.from_torch(TwoLayers(Habit()), BATCHES[0], check=False)
    tied = TwoLayers(HABITS["transposed weight"])
    with pytest.raises(UserError, match="`second.weight` shares its memory with `first.weight`"):
        model.to_torch(tied)
    assert_untouched(tied, HABITS["transposed weight"])


CHANGES = {
    "first.temperature": lambda model: setattr(model.first, "temperature", 4.0),
    "kept": lambda model: setattr(model, "kept", nnx.Variable(4.0)),
    "first.bias": lambda model: setattr(model.first, "bias", nnx.data(jax.numpy.zeros(4))),
    "second": lambda model: setattr(model, "second", nnx.Linear(4, 4, rngs=nnx.Rngs(0))),
    "first": lambda model: delattr(model, "first"),
}


@pytest.mark.parametrize("name", CHANGES)
def test_an_assignment_without_effect_is_refused(name):
    model = research.from_torch(TwoLayers(Habit()), BATCHES[0], check=False)
    call = nnx.jit(lambda model: model(BATCHES[0].numpy()))
    model.probe = nnx.Linear(4, 1, rngs=nnx.Rngs(0))  # a loss may use it
    model.second.weight = nnx.Param(jax.numpy.zeros((4, 4)))
    assert_close(call(model)[0], model.second.bias[...])
    CHANGES[name](model)
    with pytest.raises(UserError, match=f"`{name}` was set or removed"):
        call(model)


def test_a_variable_has_no_requires_grad_to_set():
    model = research.from_torch(nn.Linear(4, 4), BATCHES[0], check=False)
    with pytest.raises(AttributeError, match="requires_grad"):
        model.weight.requires_grad = False


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_trained_weights_with_16_bits_keep_small_updates(dtype):
    module = nn.Linear(4, 1).to(getattr(torch, dtype))
    nn.init.ones_(module.weight)
    module.bias.requires_grad_(False)
    x = np.ones((1, 4), dtype)
    model = research.from_torch(module, x)
    assert model(x).dtype == model.bias.dtype == dtype

    # One update is less than half a step of either dtype, and 64 of them are whole steps of both.
    optimizer = nnx.Optimizer(model, optax.sgd(2**-13), wrt=nnx.Param)
    gradients = nnx.grad(lambda model: model(x).sum())(model)
    for _ in range(64):
        optimizer.update(model, gradients)
    weight = model.to_torch(module).weight
    assert weight.dtype == getattr(torch, dtype)
    assert (weight == 1 - 2**-7).all()


def test_large_integers_in_an_input_are_refused():
    model = research.from_torch(nn.Identity(), np.zeros(1, np.int64))
    for call in model, partial(research.from_torch, nn.Identity()):
        with pytest.raises(UserError, match="beyond 32 bits"):
            call(np.array([2**40]))
