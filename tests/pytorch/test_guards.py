"""Inputs that PyTorch refuses give an error, or NaN under plain `jit`. Others train as usual."""

import json
from contextlib import suppress
from dataclasses import dataclass

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research.algorithms import DeepEnsemble, DiLoCo, FedAvg
from research.errors import Diverged, UserError
from research.parallel.library.whole_steps.model_checks import ModelChecks
from research.run_folder.lifecycle import NOT_FINITE
from research.run_folder.storage.folder import complete_steps
from research.run_folder.storage.outcomes import Outcome
from research.runs.loop import loop

torch = pytest.importorskip("torch")
nn = torch.nn
F = nn.functional

X = torch.linspace(-1, 2, 32).reshape(8, 4).sin().numpy()
LABELS = np.arange(8, dtype=np.int32) % 4


class Loss(nn.Module):
    """Two layers, followed by `function(hidden, labels)`."""

    def __init__(self, function):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
        self.function = function

    def forward(self, x, labels):
        return self.function(self.layers(x), labels).square().mean()


def raises(h, labels):
    if (labels < 0).any() or labels.max() >= 4:
        raise ValueError("labels must be classes")
    return h


def asserts(h, labels):
    assert labels.min() >= 0, "labels must be classes"
    return h


def asserts_in_torch(h, labels):
    torch._assert(labels.min() >= 0, "labels must be classes")
    return h


def checks_all(h, labels):
    torch._check_tensor_all(labels >= 0)
    return h


def clamps(h, labels):
    h = h / (labels[:, None] + 1)
    return h.clamp(-10, 10) if h.isinf().any() | ~h.isfinite().all() else h


def smooths(h, labels):
    return h * torch.full_like(h, 0.1).scatter(1, labels[:, None], 0.7)


NEGATIVE = "gets an index that is not between 0 and 3"
CHECKS = {
    "label": (F.cross_entropy, -1, "gets a label that is neither -100 nor between 0 and 3"),
    "nll_loss": (F.nll_loss, -1, NEGATIVE),
    "embedding": (lambda h, labels: F.embedding(labels, h[:4]), -1, NEGATIVE),
    "index_select": (lambda h, labels: h.index_select(1, labels), -1, NEGATIVE),
    "subscript": (lambda h, labels: h[torch.arange(8), labels - 4], 8, "between -4 and 3"),
    "integers": (lambda h, labels: h * torch.arange(4)[labels, None], 4, "between -4 and 3"),
    "scatter": (smooths, -1, NEGATIVE),
    "one_hot": (lambda h, labels: h * F.one_hot(labels, 4), -1, "between 0 and 3"),
    "raise": (raises, 4, r"test_guards.py:\d+\) refuses .*ValueError: labels must be classes"),
    "assert": (asserts, -1, "AssertionError: labels must be classes"),
    "torch._assert": (asserts_in_torch, -1, "labels must be classes"),
    "torch._check": (checks_all, -1, "fails an assertion"),
    "finite": (clamps, -1, "numbers that are not finite"),
}


def with_label(label):
    return np.array([*LABELS[:-1], label], np.int32)


@pytest.mark.slow_cases("raise")
@pytest.mark.parametrize("name", CHECKS)
def test_a_bad_input_is_refused_or_gives_nan(name):
    function, bad_label, message = CHECKS[name]
    model = research.from_torch(Loss(function), X, LABELS)  # it compares good inputs with PyTorch
    with pytest.raises(UserError, match=message):
        model(X, with_label(bad_label))
    step = nnx.jit(nnx.value_and_grad(lambda model, labels: model(X, labels)))
    assert np.isnan(step(model, with_label(bad_label))[0])


def refuses_zeros(h, labels):
    """The dummy values of an idle stage fail this guard, and must not reach a gradient."""
    assert (labels + 1).all() and (h != 0).all() and labels.max() > 0
    return h


@pytest.mark.slow_cases("refuses_zeros")
@pytest.mark.parametrize("function", [refuses_zeros, smooths])
def test_a_guard_holds_for_microbatches_on_stages(function):
    module = Loss(function)
    model = research.from_torch(module, X, LABELS, check=False)

    @research.jit(mesh={"data": 2, "stage": 2}, microbatches=2)
    def step(model, x, labels):
        return research.value_and_grad(lambda model: model(x, labels))(model)

    module(torch.tensor(X), torch.tensor(LABELS).long()).backward()
    _, gradients = step(model, X, LABELS)
    expected = module.layers[0].weight.grad
    # Both sides sum a few dozen float32 numbers below 1.
    np.testing.assert_allclose(gradients.layers[0].weight[...], expected, atol=1e-6)
    with pytest.raises(UserError, match="refuses its inputs|gets an index"):
        step(model, X, with_label(-1))


def test_a_sharded_loss_raises_the_message():
    graph, weights = nnx.split(research.from_torch(Loss(raises), X, LABELS, check=False))

    def loss(weights, batch):
        return nnx.merge(graph, weights)(*batch)

    sharded = research.shard(loss, weights, (X, LABELS), mesh={"data": 2}, microbatches=2)
    assert np.isfinite(sharded.value_and_grad(weights, (X, LABELS))[0])
    with pytest.raises(UserError, match="labels must be classes"):
        sharded.value_and_grad(weights, (X, with_label(4)))


def refuses_large_activations(h, labels):
    if h.abs().max() > 100:
        raise ValueError("the activations {h} are too large")
    return h


@pytest.mark.parametrize(
    ("function", "x", "labels", "message", "donated"),
    [
        (raises, X, with_label(4), r"labels must be classes\): correct the inputs", ()),
        (raises, X, LABELS + np.int64(2**32), "beyond 32 bits", (0, 1)),
        (refuses_large_activations, 1e4 * X, LABELS, "activations {h} are too large", ()),
        (refuses_large_activations, 1e4 * X, LABELS, "activations {h} are too large", (0, 1)),
    ],
    ids=["label", "int64", "activation", "donated"],
)
def test_a_step_raises_the_message_and_keeps_its_state(function, x, labels, message, donated):
    model = research.from_torch(Loss(function), X, LABELS, check=False)
    optimizer = nnx.Optimizer(model, optax.sgd(0.1), wrt=nnx.Param)
    losses = []

    @research.jit(mesh={"fsdp": -1}, donate_argnums=donated)
    def step(model, optimizer, x, labels):
        loss, gradients = research.value_and_grad(nnx.jit(lambda model: model(x, labels)))(model)
        optimizer.update(model, gradients)
        jax.debug.callback(losses.append, loss)

    for _ in range(3):
        step(model, optimizer, X, LABELS)
    jax.effects_barrier()
    assert len(losses) == 3
    weight = np.array(model.layers[0].weight[...])
    with pytest.raises(UserError, match=message):
        step(model, optimizer, x, labels)
    np.testing.assert_array_equal(model.layers[0].weight[...], weight)


ALGORITHMS = {
    "diloco": (DiLoCo(replicas=2, period=2), {"replica": 2, "stage": 2}),
    "fedavg": (FedAvg(clients_per_round=2, schedule="vmap"), {"data": 1}),
}


@pytest.mark.slow_cases("fedavg")
@pytest.mark.parametrize("name", ALGORITHMS)
def test_a_step_with_an_algorithm_raises_the_message_and_keeps_its_state(name):
    algorithm, mesh = ALGORITHMS[name]
    converted = research.from_torch(Loss(raises), X, LABELS, check=False)

    @research.jit(algorithm=algorithm, mesh=mesh)
    def step(model, optimizer, x, labels):
        loss, gradients = research.value_and_grad(lambda model: model(x, labels))(model)
        optimizer.update(model, gradients)
        return loss

    def create():
        model = nnx.clone(converted)
        return model, nnx.Optimizer(model, optax.sgd(0.1), wrt=nnx.Param)

    def train(labels):
        if name != "fedavg":
            return step(*state, X, labels)
        return step(*state, {0: X, 1: np.r_[X, X]}, {0: LABELS, 1: np.r_[LABELS, labels]})

    state = step.init(create, X, LABELS)
    assert np.isfinite(train(LABELS))
    before = np.array(step.unreplicate(state[0]).layers[0].weight[...])
    with pytest.raises(UserError, match="labels must be classes"):
        train(with_label(4))
    np.testing.assert_array_equal(step.unreplicate(state[0]).layers[0].weight[...], before)


def test_a_check_of_labels_repeats_no_layer():
    module = Loss(lambda h, labels: F.cross_entropy(F.silu(h.relu()).log_softmax(-1), labels))
    model = research.from_torch(module, X, LABELS, check=False)
    state = nnx.state(model)

    def gradient(call):
        return nnx.grad(lambda model: model(*call[1:]))(nnx.merge(nnx.graphdef(model), call[0]))

    assert ModelChecks(gradient, (state, X, LABELS), donates=False)._comes_first


def test_an_own_loop_ends_with_the_message_of_a_guard(tmp_path):
    @research.jit
    def step(model, batches):
        def add(total, labels):
            return total + research.value_and_grad(lambda m: m(X, labels))(nnx.clone(model))[0], ()

        return jax.lax.scan(add, 0.0, batches)[0]

    converted = research.from_torch(Loss(raises), X, LABELS, check=False)
    opened = research.open_run(tmp_path, steps=4, checkpoint_every=1)
    with pytest.raises(UserError, match="labels must be classes"), opened as run:
        model = run.restore_or(lambda: converted)
        for number in run:
            run.record(model, loss=step(model, np.stack([LABELS, with_label(2 + number)])))
    assert max(complete_steps(tmp_path / "checkpoints")) == 2
    assert "labels must be classes" in Outcome.read(tmp_path).error


@pytest.mark.ci_cases("none")
@pytest.mark.parametrize("reduction", ["mean", "sum", "none"])
def test_the_ctc_loss_is_that_of_pytorch(reduction):
    def ctc(h, labels):
        log_probs = h[:, None].expand(-1, len(labels), -1).log_softmax(-1)
        mask = labels > 0
        frames = torch.tensor([8, 5, 3, 4])
        selected = labels if reduction == "none" else labels.masked_select(mask)
        return F.ctc_loss(log_probs, selected, frames, mask.sum(1), 0, reduction, True)

    # The third example has too few frames for its repeated label, and the last one has no label.
    gap = [1, 3, -100] if reduction == "none" else [1, -100, 3]
    labels = np.array([[1, 2, 2], gap, [3, 3, 1], [-100, -100, -100]])
    model = research.from_torch(Loss(ctc), X, labels)  # it compares the loss and its gradients
    assert np.isnan(nnx.jit(lambda model: model(X, np.where(labels == 2, 4, labels)))(model))


def test_no_refusal_advises_an_edit_in_a_library():
    import transformers

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2, "vocab_size": 8}
    config = transformers.MixtralConfig(**sizes, num_hidden_layers=1, num_key_value_heads=2)
    config._experts_implementation = "eager"  # it loops over the experts that have tokens
    with pytest.raises(UserError, match="this line is in a library") as raised:
        research.from_torch(transformers.MixtralModel(config), input_ids=LABELS[None])
    assert "torch.where" not in str(raised.value)


class Guarded(nn.Module):
    """A classifier whose guard protects a lookup."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.table = nn.Embedding(4, 4)

    def forward(self, codes):
        if codes.max() >= 4:
            raise ValueError("codes must be below 4")
        return self.table(codes[:, 0])


@dataclass(frozen=True)
class GuardedModel:
    def build(self, specification, rngs):
        return research.from_torch(Guarded(), LABELS[:, None], check=False)


def data_with_a_bad_code():
    codes = np.arange(32, dtype=np.int32) % 4
    labels = codes.copy()
    codes[5] = 4
    return research.ArraysConfig(
        train=(codes[:, None], labels), validation=(LABELS[:, None], LABELS), batch=8
    )


EXCLUDING = {
    "client": FedAvg(research.data.IID(num_clients=2), clients_per_round=2),
    "member": DeepEnsemble(members=2),
}


@pytest.mark.ci_cases("stepper-member")
@pytest.mark.parametrize("name", EXCLUDING)
@pytest.mark.parametrize("entry", ["train", "stepper"])
def test_a_failed_guard_ends_a_run_that_could_exclude_a_model(name, entry, tmp_path):
    experiment = research.Experiment(
        model=GuardedModel(),
        data=data_with_a_bad_code(),
        algorithm=EXCLUDING[name],
        mesh=research.MeshConfig(data=1),
        run=research.RunConfig(steps=4, directory=str(tmp_path)),
    )
    with pytest.raises(Diverged, match="ValueError: codes must be below 4.*correct the examples"):
        if entry == "train":
            research.train(experiment)
        else:
            stepper = research.Stepper(experiment)
            with suppress(Diverged):
                for _ in range(4):
                    stepper.step()
            stepper.step()  # it has not taken the failing step, and must refuse it again
    assert not complete_steps(tmp_path / "checkpoints")


@pytest.mark.slow_cases("120")
@pytest.mark.parametrize("repeat_seconds", [120, -1])
def test_a_run_ends_with_the_message_of_a_guard(tmp_path, monkeypatch, repeat_seconds):
    monkeypatch.setattr(loop, "REPEAT_SECONDS", repeat_seconds)  # -1: too slow to repeat the steps
    data = data_with_a_bad_code()
    run = research.RunConfig(steps=4, checkpoint_every=1, directory=str(tmp_path))
    with pytest.raises(Diverged, match="ValueError: codes must be below 4"):
        research.train(research.Experiment(model=GuardedModel(), data=data, run=run))
    failed = json.loads((tmp_path / NOT_FINITE).read_text())["step"]
    assert failed > 1 and max(complete_steps(tmp_path / "checkpoints")) == failed - 1


class Pooling(nn.Module):
    """Averages segments of rows, whose lengths are an input."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(4, 4)

    def forward(self, x, lengths, writes=False):
        ranks = torch.arange(lengths.sum())
        if writes:
            ranks[0] = x.argmax()
        rows = self.layer(x)[ranks % 3 != 1] * lengths.max()
        return torch.stack([part.mean(0) for part in rows.split((lengths - 1).tolist())])


def test_a_static_input_decides_shapes_for_each_of_its_values():
    module = Pooling()
    with pytest.raises(UserError, match="torch.export fails|takes a size|branches"):
        research.from_torch(module, X, np.array([2, 3, 3]))
    model = research.from_torch(module, X, research.StaticInput([2, 3, 3]))
    call = nnx.jit(lambda model, lengths: model(X, lengths))
    for lengths in [2, 3, 3], [4, 2, 2]:
        expected = module(torch.tensor(X), torch.tensor(lengths)).detach()
        # Both sides sum a few float32 numbers below 10.
        np.testing.assert_allclose(call(model, research.StaticInput(lengths)), expected, atol=1e-5)
    with pytest.raises(UserError, match="writes other inputs or weights into a range"):
        model(X, research.StaticInput([2, 3, 3]), writes=True)
    with pytest.raises(UserError, match="create it outside of the compiled step"):
        jax.jit(research.StaticInput)(LABELS)
