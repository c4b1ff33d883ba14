"""Muon, SOAP and Shampoo find the matrices of plain Flax models, whatever their names are."""

from dataclasses import dataclass, replace

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from optax.contrib import MuonDimensionNumbers

from research import (
    SOAP,
    ArraysConfig,
    Experiment,
    MeshConfig,
    Muon,
    Optax,
    PipelineConfig,
    RunConfig,
    Shampoo,
    load,
    train,
)
from research.algorithms import FedAvg
from research.data import IID
from research.errors import UserError
from research.optimizers import AdamW, OwnOptimizer, describe_groups, matrix_dimensions
from research.optimizers.matrix_parameters import hidden_matrices
from research.parallel.jaxprs.tracing import make_jaxpr
from research.runs.preparation.prepare import prepare
from tests.laws import flax_table


class Block(nnx.Module):
    def __init__(self, rngs):
        self.norm = nnx.LayerNorm(8, rngs=rngs)
        self.attn = nnx.MultiHeadAttention(2, 8, decode=False, rngs=rngs)
        self.output = nnx.Linear(8, 8, rngs=rngs)

    def __call__(self, x):
        return x + self.output(self.attn(self.norm(x)))


class GPT(nnx.Module):
    def __init__(self, rngs, scanned=False, tied=False):
        self.wte = nnx.Embed(11, 8, rngs=rngs)
        self.wpe = nnx.Param(jnp.zeros((6, 8)))
        self.scanned, self.tied = scanned, tied
        if scanned:
            self.blocks = nnx.split_rngs(splits=3)(nnx.vmap(Block))(rngs)
        else:
            self.blocks = nnx.List([Block(rngs)])
        self.lm_head = None if tied else nnx.Linear(8, 11, rngs=rngs)

    def __call__(self, tokens):
        x = self.wte(tokens) + self.wpe[: tokens.shape[1]]
        if self.scanned:
            layer = nnx.remat(lambda x, block: block(x))
            x = nnx.scan(layer, in_axes=(nnx.Carry, 0), out_axes=nnx.Carry)(x, self.blocks)
        else:
            x = self.blocks[0](x)
        return self.wte.attend(x) if self.tied else self.lm_head(x)


def of_block(prefix):
    projections = {f"{prefix}/attn/{name}/kernel": "ioo" for name in ("query", "key", "value")}
    return projections | {f"{prefix}/attn/out/kernel": "iio", f"{prefix}/output/kernel": "io"}


def found_by(call, parameters, inputs):
    return hidden_matrices(make_jaxpr(call)(parameters, inputs).jaxpr, parameters)


def found_in(module, inputs):
    graph, parameters, rest = nnx.split(module, nnx.Param, ...)

    def call(parameters, inputs):
        return nnx.merge(graph, parameters, rest, copy=True)(inputs)

    return found_by(call, nnx.to_pure_dict(parameters), inputs)


TOKENS = np.zeros((2, 5), np.int32)


@pytest.mark.slow_cases("False-False", "True-False")
@pytest.mark.parametrize("tied", [False, True])
@pytest.mark.parametrize("scanned", [False, True])
def test_a_gpt_has_matrices_only_in_its_blocks(scanned, tied):
    found = found_in(GPT(nnx.Rngs(0), scanned, tied), TOKENS)
    assert found == of_block("blocks" if scanned else "blocks/0")


class Layer(nn.Module):
    @nn.compact
    def __call__(self, x, _):
        return nn.Dense(4)(nn.LayerNorm()(x)), None


class Linen(nn.Module):
    @nn.compact
    def __call__(self, x):
        x = nn.Conv(4, (3, 3), dtype=jnp.bfloat16)(x)
        x = nn.ConvTranspose(4, (2, 2))(x).mean(1)
        x = nn.Conv(4, (3,))(x)
        x = nn.RNN(nn.OptimizedLSTMCell(4, name="cell"))(x)
        axes = {"variable_axes": {"params": 0}, "split_rngs": {"params": True}}
        x, _ = nn.scan(Layer, length=4, **axes)(name="stack")(x, None)
        return nn.Dense(3, name="classes")(x), nn.Dense(2, name="boxes")(x)


def test_a_linen_model_with_convolutions_a_recurrence_a_stack_and_two_heads():
    images = np.zeros((2, 6, 6, 3), np.float32)
    parameters = jax.eval_shape(Linen().init, jax.random.key(0), images)["params"]
    found = found_by(lambda p, x: Linen().apply({"params": p}, x), parameters, images)
    assert found == {
        "Conv_0/kernel": "iiio",
        "ConvTranspose_0/kernel": "iiio",
        "Conv_1/kernel": "iio",
        "stack/Dense_0/kernel": "io",
        **{f"cell/{side}{gate}/kernel": "io" for side in "ih" for gate in "ifgo"},
    }


def test_plain_arrays_count_by_their_use():
    shapes = {"torch": (5, 4), "experts": (3, 5, 6), "routed": (3, 6, 6), "fused": (6, 2, 3)}
    shapes |= {"stack": (2, 6, 6), "gains": (2, 6), "last": (6, 2), "unused": (4, 4)}

    def call(p, x):
        x = x @ p["torch"].T
        x = jnp.einsum("ebi,eio->ebo", jnp.stack(3 * [x]), p["experts"]).sum(0)
        x = jnp.einsum("bi,bio->bo", x, p["routed"][x.argmax(1)])
        x = x @ p["fused"].reshape(6, 6)
        for layer in range(2):
            x = p["gains"][layer] * (x @ p["stack"][layer])
        return x @ p["last"]

    found = found_by(call, {k: np.ones(v) for k, v in shapes.items()}, np.ones((7, 4)))
    assert found == {"torch": "oi", "experts": "io", "routed": "io", "fused": "ioo", "stack": "io"}


@dataclass(frozen=True)
class Own:
    def build(self, specification, rngs):
        return GPT(rngs)


X = np.random.default_rng(0).integers(11, size=(32, 5))
EXPERIMENT = Experiment(
    model=Own(),
    data=ArraysConfig(train=(X, X), validation=(10 - X, 10 - X), batch=8),
    optimizer=Muon(learning_rate=0.1, schedule="constant", clip=None),
    run=RunConfig(steps=2, tensorboard=False),
)


def forms_of(optimizer):
    forms = prepare(replace(EXPERIMENT, optimizer=optimizer)).training.setup.optimizer.matrices
    return {name: form for name, form in forms.items() if form != "adam"}


def own_muon(steps):
    return optax.contrib.muon(0.1, muon_weight_dimension_numbers=matrix_dimensions)


@pytest.mark.slow_cases("optimizer1")
@pytest.mark.parametrize(
    "optimizer", [SOAP(), Shampoo(), Optax(name="muon"), OwnOptimizer(function=own_muon)]
)
def test_all_optimizers_of_matrices_take_the_same_ones(optimizer):
    assert forms_of(optimizer) == of_block("blocks/0")


def test_updates_are_those_of_optax_with_dimensions_written_by_hand():
    training = prepare(EXPERIMENT).training
    parameters = nnx.to_pure_dict(nnx.state(GPT(nnx.Rngs(0)), nnx.Param))
    numbers = jax.tree.map(lambda _: None, parameters)
    block = numbers["blocks"][0]
    for name in ("query", "key", "value"):
        block["attn"][name]["kernel"] = MuonDimensionNumbers(0, (1, 2))
    block["attn"]["out"]["kernel"] = MuonDimensionNumbers((0, 1), 2)
    block["output"]["kernel"] = MuonDimensionNumbers(0, 1)
    theirs = optax.contrib.muon(0.1, muon_weight_dimension_numbers=numbers, consistent_rms=0.2)

    def update(optimizer):
        return jax.jit(lambda p: optimizer.update(p, optimizer.init(p), p)[0])(parameters)

    found, expected = update(training.setup.optimizer.build(2)), update(theirs)
    for ours, leaf in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        # Five Newton-Schulz steps enlarge the rounding of small singular values 500 times.
        np.testing.assert_allclose(ours, leaf, atol=1e-4)
    assert describe_groups(training.setup.optimizer).endswith(
        "output/kernel (io); Adam for lm_head/kernel, wpe, wte/embedding, biases and scales"
    )
    assert describe_groups(AdamW()) == ""


BLOCK = {f"attention/{name}": "ioo" for name in ("query", "key", "value")}
BLOCK |= {"attention/out": "iio", "up": "io", "down": "io"}


def below(*prefixes):
    return {f"{prefix}/{name}": form for prefix in prefixes for name, form in BLOCK.items()}


KERNELS = {
    "list-gpt": below("blocks/0", "blocks/1"),
    "scan-gpt": below("layers"),
    "tagger": {"rnn/cell/dense_i": "io", "rnn/cell/dense_h": "io"},
    "vit": below("encoder/layers/0") | {"patches": "iiio"},
    "resnet": {"stem": "iiio", "conv": "iiio"},
    "bfloat16": {"hidden": "io"},
    "linen": {"Conv_0": "iiio"},
    "vae": {"encoder": "io"},
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", KERNELS)
def test_the_matrices_of_models_in_the_style_of_tutorials(name):
    forms = prepare(flax_table.experiment(name, optimizer=Muon())).training.setup.optimizer.matrices
    found = {name.removesuffix("/kernel"): form for name, form in forms.items() if form != "adam"}
    assert found == KERNELS[name]


@pytest.mark.exhaustive
def test_muon_and_an_average_give_the_losses_of_a_data_mesh_in_a_pipeline(tmp_path):
    def metrics(name, **mesh):
        experiment = flax_table.experiment(
            "list-gpt",
            optimizer=Muon(0.02, microbatches=2, average_decay=0.5, skip_non_finite=True),
            pipeline=PipelineConfig(blocks="blocks"),
            mesh=MeshConfig(**mesh),
            run=RunConfig(str(tmp_path / name), steps=3, log_every=1, sample_tokens=0),
        )
        experiment = replace(experiment, data=replace(experiment.data, batch=16))
        return load(train(experiment)).metrics

    one, split = metrics("one", data=8), metrics("split", data=2, fsdp=2, stage=2)
    for name in ("loss", "validation_loss"):
        np.testing.assert_allclose(split[name], one[name], rtol=1e-3)  # Newton-Schulz, as above


def test_the_user_can_choose():
    chosen = Muon(matrices={"lm_head": "io", "*/attn": "adam"})
    assert forms_of(chosen) == {"blocks/0/output/kernel": "io", "lm_head/kernel": "io"}


@pytest.mark.parametrize(
    ("optimizer", "message"),
    [
        (Muon(matrices={"lm_haed": "io"}), "no parameter has the name `lm_haed`"),
        (Muon(matrices={"lm_head": "yes"}), "lm_head yes is not valid"),
        (Muon(matrices={"lm_head": "iio"}), "needs 3 dimensions, but lm_head/kernel has 2"),
        (Optax(matrices={"lm_head": "io"}), "has no effect on --optimizer optax"),
    ],
)
def test_a_choice_that_does_not_fit_is_refused(optimizer, message):
    with pytest.raises(UserError, match=message):
        forms_of(optimizer)


@dataclass(frozen=True)
class OneLayer:
    def build(self, specification, rngs):
        return nnx.Linear(5, 2, rngs=rngs)


def test_a_server_knows_the_matrices_and_a_model_may_have_none():
    data = ArraysConfig(train=(X.astype("float32"), X[:, 0] % 2), batch=4)
    algorithm = FedAvg(partition=IID(num_clients=2), clients_per_round=2, server_optimizer=SOAP())
    setup = prepare(replace(EXPERIMENT, model=OneLayer(), data=data, algorithm=algorithm))
    assert set(setup.training.algorithm.server_optimizer.matrices.values()) == {"adam"}
    assert setup.experiment.algorithm.server_optimizer == SOAP()
    with jax.set_mesh(setup.mesh):
        setup.training.lower()
