"""A converted module behaves like the PyTorch module. Expected values come from eager PyTorch."""

import copy
import os
import random
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import research
from research.errors import UserError

torch = pytest.importorskip("torch")
nn = torch.nn
F = torch.nn.functional

X = torch.linspace(-1, 2, 24).reshape(6, 4).sin()
# Both sides compute a few dozen float32 operations on numbers near 1.
assert_close = partial(np.testing.assert_allclose, rtol=1e-4, atol=1e-5)


class Around(nn.Module):
    """A linear layer, followed by `function(self, hidden)`."""

    def __init__(self, function):
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(4, 4)
        self.register_buffer("average", torch.zeros(4))
        self.plain = torch.ones(4)
        self.calls = 0
        self.function = function

    def forward(self, x):
        return self.function(self, self.layer(x))


def by_name(state):
    return {".".join(map(str, path)): x[...] for path, x in nnx.to_flat_state(state)}


def assert_same_gradients(module, x):
    model = research.from_torch(module, x, check=False)
    step = nnx.jit(nnx.value_and_grad(lambda model: (model(x.numpy()) ** 2).sum()))
    loss, gradients = step(model)
    expected = (module(x) ** 2).sum()
    expected.backward()
    assert_close(loss, expected.item())
    trained = {name: x.grad for name, x in module.named_parameters() if x.requires_grad}
    assert by_name(gradients).keys() == trained.keys()
    for name, gradient in by_name(gradients).items():
        assert_close(gradient, trained[name], err_msg=name)
    return model


# Gradients ----------------------------------------------------------------------------------------


def without_gradient(self, h):
    with torch.no_grad():
        scale = h.exp() + h.T.sum()
    scale[0] = h[0]  # this row has a gradient again
    return h * scale


def write_into_views(self, h):
    h[:, 0] = 1
    h.T[1].mul_(h[:, 2].detach().clone())
    h[1:3, 2:] += 2 * h[3:5, 2:].clone()
    h[h > 0.5] = 0.25
    return h


def query_without_keys(self, h, additive=False):
    mask = torch.ones(6, 6, dtype=torch.bool).tril(-1)
    if additive:
        mask = torch.zeros(6, 6).masked_fill(~mask, -torch.inf)
    return h + F.scaled_dot_product_attention(h[None], h[None], h[None], mask)[0]


def padded_embedding(self, h):
    return F.embedding(torch.tensor([0, 2, 2, 5]), h, padding_idx=2)


def ignored_label(self, h):
    return F.cross_entropy(h, torch.tensor([0, 3, 1, 3, 2, 0]), ignore_index=3)


def moving_average(self, h):
    self.average.data.mul_(0.9).add_(h.mean(0), alpha=0.1)
    return h * self.average


GRADIENTS = {
    "detach and data": lambda self, h: h * h.detach() + h.data.exp(),
    "no_grad": without_gradient,
    "views": write_into_views,
    "no visible key": query_without_keys,
    "no finite score": partial(query_without_keys, additive=True),
    "padding_idx": padded_embedding,
    "ignore_index": ignored_label,
    "write through data": moving_average,
    "identity matrix": lambda self, h: F.linear(torch.eye(4), h) @ h.sin(),
    "kinks": lambda self, h: h + (z := h - h.detach()).abs() + z.norm() + F.leaky_relu(z),
    "LayerDrop of 0": lambda self, h: -h if torch.rand([]) < 0.0 else h.exp(),
}


@pytest.mark.parametrize("name", GRADIENTS)
def test_gradients_are_those_of_pytorch(name):
    assert_same_gradients(Around(GRADIENTS[name]), X)


def test_a_forward_hook_is_converted():
    module = Around(lambda self, h: h)
    module.layer.register_forward_hook(lambda layer, inputs, output: 3 * output)
    assert_same_gradients(module, X)


class WithClosures(nn.Module):
    """A module whose hook and activation refer to it from outside of its methods."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(4, 4)
        self.outputs = outputs = {}

        def keep(output):
            self.kept = output

        self.layer.register_forward_hook(lambda layer, inputs, output: keep(output))
        self.layer.register_forward_pre_hook(lambda layer, x, to=outputs: to.update(x=x[0]))
        self.activation = lambda h: h.sin() if self.training else h.cos()
        unpatched = self.layer.forward
        self.layer.forward = lambda x: 2 * unpatched(x)

    def forward(self, x):
        return self.activation(self.layer(x)) * self.kept + self.outputs["x"]


def test_closures_refer_to_the_converted_module_and_leave_the_original_alone():
    module = WithClosures()
    module(-X)  # the module now holds activations of another batch
    kept = module.kept
    model = research.from_torch(module, X, check=False)
    model.eval()
    actual = model(X.numpy())
    assert module.kept is kept
    assert_close(actual, module.eval()(X).detach())
    assert_same_gradients(WithClosures(), X)


# Variables and modes ------------------------------------------------------------------------------


def test_variables_keep_their_names_kinds_and_ties():
    module = nn.Sequential(nn.Linear(4, 4), nn.Sequential(nn.Tanh(), nn.Linear(4, 4)))
    module[1][1].weight = module[0].weight
    module[0].bias.requires_grad_(False)
    model = assert_same_gradients(nn.Sequential(module, nn.BatchNorm1d(4).eval()), X)
    layers = getattr(model, "0")
    assert isinstance(layers, nnx.List) and isinstance(layers[1], nnx.List)
    assert by_name(nnx.state(model, nnx.Param)).keys() == {
        "0.0.weight",
        "0.1.1.bias",
        "1.weight",
        "1.bias",
    }
    assert len(by_name(nnx.state(model, nnx.BatchStat))) == 3


def test_batch_norm_follows_the_mode_and_updates_its_statistics():
    module = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    model = research.from_torch(module, X)
    assert module[1].num_batches_tracked == 0  # the conversion has not touched the module
    call = nnx.jit(lambda model, x: model(x))
    for trains, x in [(True, X), (True, X[:3]), (False, X[:3])]:
        module.train(trains)
        model.train() if trains else model.eval()
        assert_close(call(model, x.numpy()), module(x).detach())
    written = model.to_torch(nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)))
    for name, tensor in module.state_dict().items():
        assert_close(written.state_dict()[name], tensor, err_msg=name)


def test_dropout_draws_new_masks_from_its_stream():
    model = research.from_torch(nn.Dropout(0.25), X)
    ones = np.ones((100, 100), np.float32)
    nnx.reseed(model, dropout=0)
    first, second = model(ones), model(ones)
    assert (first != second).any()
    assert_close(np.unique(first), [0, 4 / 3])
    assert abs((first == 0).mean() - 0.25) < 0.02  # 4.6 standard deviations
    nnx.reseed(model, dropout=0)
    assert (model(ones) == first).all()
    model.eval()
    assert (model(ones) == 1).all()


def test_random_numbers_have_their_distributions():
    def draw(self, h):
        like = torch.zeros(20_000)
        uniform = [
            torch.rand_like(like),
            like.clone().uniform_(2, 4),
            torch.randint(3, 7, (20_000,)),
        ]
        others = [
            like.clone().normal_(1, 2),
            like.clone().exponential_(2),
            (like + 0.3).bernoulli(),
        ]
        return torch.stack([*uniform, torch.randn(20_000), *others]).float()

    module = Around(draw)
    actual = nnx.jit(lambda model: model(X.numpy()))(research.from_torch(module, X))
    expected = module(X).numpy()
    # Two means of 20,000 numbers with a deviation of at most 2 differ by about 0.02.
    np.testing.assert_allclose(actual.mean(1), expected.mean(1), atol=0.08)
    np.testing.assert_allclose(actual.std(1), expected.std(1), rtol=0.06)


# Frozen weights in a run --------------------------------------------------------------------------


def random_features():
    """Returns a trained layer after a frozen one, whose weights the variable `SEED` decides."""
    torch.manual_seed(int(os.environ["SEED"]))
    return nn.Sequential(nn.Linear(4, 8).requires_grad_(False), nn.Linear(8, 2))


@cache
def converted_features(seed):
    return research.from_torch(random_features(), X, check=False)


@dataclass(frozen=True)
class RandomFeatures:
    def build(self, specification, rngs):
        return nnx.clone(converted_features(os.environ["SEED"]))


def train_on_features(folder):
    inputs, labels = X.numpy(), np.arange(6) % 2
    experiment = research.Experiment(
        model=RandomFeatures(),
        data=research.ArraysConfig(train=(inputs, labels), validation=(-inputs, labels), batch=6),
        optimizer=research.SGD(learning_rate=1.0, schedule="constant", warmup_steps=0, clip=None),
        mesh=research.MeshConfig(data=1, fsdp=2),
        run=research.RunConfig(steps=1, directory=str(folder)),
    )
    research.train(experiment)


def test_a_run_trains_only_what_requires_a_gradient(tmp_path, monkeypatch):
    monkeypatch.setenv("SEED", "0")
    train_on_features(tmp_path)
    module = random_features()
    F.cross_entropy(module(X), torch.arange(6) % 2).backward()
    torch.optim.SGD(module.parameters(), lr=1.0).step()
    written = research.load(tmp_path).module.to_torch(random_features())
    for name, tensor in module.state_dict().items():
        assert_close(written.state_dict()[name], tensor, err_msg=name)


def test_a_run_refuses_other_frozen_weights(tmp_path, monkeypatch):
    monkeypatch.setenv("SEED", "0")
    train_on_features(tmp_path)
    monkeypatch.setenv("SEED", "1")  # as in a new process, if `build` sets no seed
    with pytest.raises(UserError, match="other frozen weights"):
        research.evaluate(tmp_path)
    with pytest.raises(UserError, match="other frozen weights"):
        research.resume(tmp_path, steps=2)
    monkeypatch.setenv("SEED", "0")
    research.resume(tmp_path, lambda e: e.replace({"run.steps": 2, "mesh.fsdp": 1}))


# The conversion proves itself ---------------------------------------------------------------------


@torch.library.custom_op("reigen_tests::twice", mutates_args=())
def twice(x: torch.Tensor) -> torch.Tensor:
    return 2 * x


twice.register_fake(torch.empty_like)
twice.register_autograd(lambda context, gradient: 2 * gradient)


def test_a_user_adds_an_operation_and_the_check_finds_its_faults():
    module = Around(lambda self, h: twice(h) * self.gate)
    module.gate = nn.Parameter(torch.zeros(4))  # it must not hide the other gradients

    def convert(rule):
        return research.from_torch(module, X, operations={"reigen_tests.twice.default": rule})

    convert(lambda x: 2 * x)
    with pytest.raises(UserError, match="the output of the converted Around differs"):
        convert(lambda x: 2.01 * x)
    with pytest.raises(UserError, match="the gradient of `layer.weight` .* differs"):
        convert(lambda x: x + jax.lax.stop_gradient(x))
    with pytest.raises(UserError, match=r"returns bfloat16\[6, 4\], but PyTorch has float32"):
        convert(lambda x: (2 * x).astype(jnp.bfloat16))
    with pytest.raises(UserError, match=r"define it as `def rule\(x\)`"):
        convert(lambda y: 2 * y)


@pytest.mark.parametrize("name", ["aten.gelu", "gelu.Tensor", torch.ops.aten.gelu])
def test_a_rule_for_no_operation_is_refused(name):
    with pytest.raises(UserError, match="which is no operation of PyTorch"):
        research.from_torch(nn.GELU(), X, operations={name: lambda x, approximate: x})


def test_the_check_allows_for_the_rounding_of_autocast():
    def in_16_bits(self, h):
        with torch.autocast("cpu", torch.bfloat16):
            return twice(self.layer(h))

    def convert(rule):
        operations = {"reigen_tests.twice.default": rule}
        return research.from_torch(Around(in_16_bits), X, operations=operations)

    assert convert(lambda x: 2 * x)(X.numpy()).dtype == jnp.bfloat16
    with pytest.raises(UserError, match="differs from PyTorch's"):
        convert(lambda x: 2.5 * x)


def test_a_skipped_check_must_be_stated():
    with pytest.raises(UserError, match="compared with PyTorch, because the example has no"):
        research.from_torch(nn.Tanh(), jax.ShapeDtypeStruct((2,), jnp.float32))


def test_a_version_beyond_those_of_the_extra_is_named(monkeypatch):
    from research.pytorch.convert import TESTED_VERSIONS

    (_, oldest), (_, newest) = TESTED_VERSIONS
    project = (Path(__file__).parents[2] / "pyproject.toml").read_text()
    assert f'"torch>=2.{oldest},<2.{newest + 1}"' in project
    monkeypatch.setattr(torch, "__version__", f"2.{newest + 1}.0+cpu")
    research.from_torch(nn.Tanh(), X)
    with monkeypatch.context() as patch, pytest.raises(UserError, match="because it is large"):
        patch.setattr("research.pytorch.convert._reason_not_to_compare", lambda *_: "it is large")
        research.from_torch(nn.Tanh(), X)
    monkeypatch.setattr(torch, "__version__", f"2.{oldest - 1}.1")
    with pytest.raises(UserError, match="too old: run"):
        research.from_torch(nn.Tanh(), X, check=False)


class Reversal(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        return x

    @staticmethod
    def backward(context, gradient):
        return -gradient


class Rounding(Reversal):
    @staticmethod
    def forward(context, x):
        return x.round()


def tensor_hook(self, h):
    h.register_hook(lambda gradient: -gradient)
    return h


def count_calls(self, h):
    self.calls += 1
    return h * self.calls


def carry_tensor(self, h):
    self.plain = self.plain + h.detach().mean(0)
    return h * self.plain


def straight_through(self, h):
    h.data.sign_()
    return 2 * h


def clip_weights(self, h):
    self.layer.weight.data.clamp_(-0.1, 0.1)
    return h


HERE = r"test_module.py:\d+\)"
REFUSALS = {
    "data": (lambda self, h: h if h.sum() > 0 else -h, rf"{HERE} branches on the value"),
    "cond": (
        lambda self, h: torch.cond(h.sum() > 0, torch.sin, torch.cos, (h,)),
        rf"{HERE} calls `torch.cond`.*select with `torch.where`",
    ),
    "shape": (lambda self, h: h[h > 0].sum(), rf"{HERE} takes a size"),
    "LayerDrop": (lambda self, h: h if torch.rand([]) < 0.1 else -h, "on a random number"),
    "Python's random": (lambda self, h: h if random.random() < 0.5 else -h, "draw of Python"),
    "Function": (lambda self, h: Reversal.apply(h), "autograd.Function Reversal"),
    # An input has no gradient while it is traced, so the result does not show the function.
    "running Function": (lambda self, h: Rounding.apply(h.detach()), "autograd.Function Rounding"),
    "hook": (tensor_hook, rf"{HERE} adds a backward hook"),
    "counter": (count_calls, "changes the attribute `calls`"),
    "carried tensor": (carry_tensor, "changes the attribute `plain`"),
    "unseen write": (straight_through, "unseen by autograd"),
    "written weight": (clip_weights, "changes `layer.weight` in place"),
    "export": (lambda self, h: h @ h, rf"torch.export fails in .*{HERE} \(RuntimeError"),
    "argument": (lambda self, h: h.norm(-1), "not converted with ord=-1"),
    "unknown": (
        lambda self, h: twice(h).digamma(),
        rf"no rule for reigen_tests.twice.default in .*{HERE}, aten.digamma.default in",
    ),
}


@pytest.mark.parametrize("name", REFUSALS)
def test_what_the_graph_would_lose_is_refused_in_one_sentence(name, capfd):
    function, message = REFUSALS[name]
    with pytest.raises(UserError, match=message) as raised:
        research.from_torch(Around(function), X, check=False)
    assert "\n" not in str(raised.value)
    assert capfd.readouterr().err == ""


def test_an_error_names_the_submodule():
    for name in "data", "unknown":
        module = nn.Sequential(nn.Identity(), Around(REFUSALS[name][0]))
        with pytest.raises(UserError, match=rf"`1` \(.*{HERE}"):
            research.from_torch(module, X)


def test_a_closure_over_a_buffer_is_refused():
    module = Around(None)
    average = module.average
    module.function = lambda self, h: h + average
    with pytest.raises(UserError, match="holds one of its weights or buffers in a variable"):
        research.from_torch(module, X, check=False)


def test_a_submodule_cannot_be_called():
    model = research.from_torch(Around(lambda self, h: h), X, check=False)
    with pytest.raises(UserError, match="only the whole converted module can be called"):
        model.layer(X.numpy())


def test_backward_hooks_and_other_objects_are_refused():
    module = Around(lambda self, h: h)
    hooked = copy.deepcopy(module)
    hooked.layer.register_full_backward_hook(lambda *_: None)
    with pytest.raises(UserError, match="backward hook on `layer` would be lost"):
        research.from_torch(hooked, X)
    module.layer.bias.register_hook(lambda gradient: 0 * gradient)
    with pytest.raises(UserError, match="backward hook on `layer.bias`"):
        research.from_torch(module, X)
    with pytest.raises(UserError, match="needs a torch.nn.Module, but got a str"):
        research.from_torch("model.pt", X)
