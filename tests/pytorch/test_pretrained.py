"""Models of `transformers`: on a mesh, in a run, from files and back."""

import os
import subprocess
import sys
import warnings
from dataclasses import dataclass
from functools import cache, partial

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research.errors import UserError
from research.models.huggingface.tensors import WeightFiles
from research.parallel.weight_rules.derived_rules import split_dimensions
from tests.ports import free_port

torch = pytest.importorskip("torch")
import transformers  # noqa: E402
from safetensors.torch import save_file  # noqa: E402

SIZES = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 4}
TOKENS = np.random.default_rng(0).integers(64, size=(8, 8), dtype=np.int32)
BATCH = {"input_ids": TOKENS, "labels": TOKENS}
# Two layers in float32, whose sums have another order on each side.
assert_close = partial(np.testing.assert_allclose, rtol=1e-4, atol=1e-6)


def llama(layers=2):
    torch.manual_seed(0)
    config = transformers.LlamaConfig(**SIZES, num_hidden_layers=layers, tie_word_embeddings=True)
    return transformers.LlamaForCausalLM(config)


def on_meta(layers=2):
    with torch.device("meta"):
        return llama(layers)


def torch_loss(module):
    return module(**{name: torch.tensor(x).long() for name, x in BATCH.items()}).loss


def train_step(model, optimizer, batch):
    loss, gradients = research.value_and_grad(lambda model: model(**batch).loss)(model)
    optimizer.update(model, gradients)
    return loss


@pytest.fixture
def parts_read(monkeypatch):
    """The size of each part that is read from a file, and that of its whole tensor."""
    parts, read = [], WeightFiles.read

    def recording(files, name, part=()):
        value = read(files, name, part)
        parts.append((value.size, np.prod(files.tensors[name].shape)))
        return value

    monkeypatch.setattr(WeightFiles, "read", recording)
    return parts


@pytest.mark.parametrize("inside_init", [True, pytest.param(False, marks=pytest.mark.exhaustive)])
def test_a_model_goes_from_files_over_three_axes_and_back(tmp_path, parts_read, inside_init):
    module = llama()
    module.save_pretrained(tmp_path / "before", max_shard_size="30KB")

    def create():
        model = research.from_torch(
            on_meta(), **BATCH, safetensors=tmp_path / "before", check=False
        )
        return model, nnx.Optimizer(model, optax.sgd(1.0), wrt=nnx.Param)

    step = research.jit(train_step, mesh={"fsdp": 2, "tensor": 2, "stage": 2})
    model, optimizer = step.init(create, BATCH) if inside_init else create()
    loss = step(model, optimizer, BATCH)
    assert "blocks: 2 of `model.layers` on 2 stages" in str(step)
    assert parts_read and all(part * 8 == whole for part, whole in parts_read)

    expected = torch_loss(module)
    expected.backward()
    torch.optim.SGD(module.parameters(), lr=1.0).step()
    assert_close(loss, expected.item())
    model.to_torch(on_meta()).save_pretrained(tmp_path / "after")
    loaded = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "after")
    for name, tensor in module.state_dict().items():
        assert_close(loaded.state_dict()[name], tensor, err_msg=name)


def test_weights_that_do_not_fit_are_refused(tmp_path):
    llama(1).save_pretrained(tmp_path)
    with pytest.raises(
        UserError, match="lacks `model.layers.1.self_attn.q_proj.weight` and 8 more"
    ):
        research.from_torch(on_meta(2), **BATCH, safetensors=tmp_path)
    model = research.from_torch(on_meta(1), **BATCH, check=False)
    with pytest.raises(UserError, match="has no values.*safetensors=FOLDER"):
        model(**BATCH)
    model = research.from_torch(on_meta(0), **BATCH, safetensors=tmp_path, check=False)
    with pytest.raises(UserError, match="differs from the converted module in `model.layers.0"):
        model.to_torch(llama(1))


def test_files_may_have_a_further_head_but_no_further_layer(tmp_path):
    llama(2).save_pretrained(tmp_path)
    with pytest.raises(UserError, match="more layers than the module, such as `model.layers.1"):
        research.from_torch(on_meta(1), **BATCH, safetensors=tmp_path, check=False)
    research.from_torch(on_meta(2).model, BATCH["input_ids"], safetensors=tmp_path, check=False)


def test_files_must_have_all_layers_of_a_module_with_values(tmp_path):
    llama(1).save_pretrained(tmp_path)
    with pytest.raises(UserError, match="fewer layers than the module, and lacks `model.layers.1"):
        research.from_torch(llama(2), **BATCH, safetensors=tmp_path, check=False)
    with pytest.raises(UserError, match="has no weight of the module"):
        research.from_torch(torch.nn.Linear(3, 5), torch.ones(1, 3), safetensors=tmp_path)


def from_file(path, tensor):
    """Returns the value that a buffer on `meta` gets from a file with this tensor."""
    save_file({"table": tensor}, path)
    module = torch.nn.Identity()
    module.register_buffer("table", tensor.to("meta"))
    return research.from_torch(module, torch.ones(1), safetensors=path, check=False).table[...]


def test_buffers_in_files_keep_their_values_or_are_refused(tmp_path):
    path = tmp_path / "weights.safetensors"
    for tensor in torch.full((8, 8), -torch.inf).triu(1), torch.zeros(0, 2), torch.tensor(7):
        np.testing.assert_array_equal(from_file(path, tensor), tensor)
    with pytest.raises(UserError, match="beyond 32 bits: set JAX_ENABLE_X64=1"):
        from_file(path, torch.tensor([2**40 + 1]))


def test_files_are_read_without_make_mesh(tmp_path, monkeypatch):
    monkeypatch.delattr(jax, "make_mesh")  # it refuses the GPUs of several hosts
    table = from_file(tmp_path / "weights.safetensors", torch.arange(8.0))
    np.testing.assert_array_equal(table, np.arange(8))


ON_TWO_HOSTS = """
import sys
from research.hosts.group import processes
processes.initialize(2)
import numpy as np, optax, research, torch
from flax import nnx
from research.models.huggingface.tensors import WeightFiles

sizes, read = [], WeightFiles.read
WeightFiles.read = lambda *given: sizes.append((part := read(*given)).size) or part
batch = np.ones((8, 8), np.float32)

def create():
    module = torch.nn.Linear(8, 4, bias=False, device="meta")
    model = research.from_torch(module, batch, safetensors=sys.argv[1], check=False)
    return model, nnx.Optimizer(model, optax.sgd(1.0), wrt=nnx.Param)

@research.jit(mesh={"fsdp": 4})
def step(model, optimizer, batch):
    optimizer.update(model, research.value_and_grad(lambda model: model(batch).mean())(model)[1])

for model, optimizer in (create(), step.init(create, batch)):
    step(model, optimizer, batch)
    trained = model.to_torch(torch.nn.Linear(8, 4, bias=False)).weight.detach()
    np.testing.assert_array_equal(trained, np.arange(32).reshape(4, 8) - 0.25)
assert sizes == [8] * 4, sizes  # twice a quarter for each of this host's devices
"""


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_each_host_reads_only_its_part_of_a_file(tmp_path):
    save_file({"weight": torch.arange(32.0).reshape(4, 8)}, tmp_path / "model.safetensors")
    group = {"RESEARCH_COORDINATOR": f"127.0.0.1:{free_port()}", "RESEARCH_PROCESSES": "2"}
    hosts = [
        subprocess.Popen(
            [sys.executable, "-c", ON_TWO_HOSTS, str(tmp_path)],
            env=os.environ | group | {"RESEARCH_PROCESS": str(number), "JAX_PLATFORMS": "cpu"},
        )
        for number in range(2)
    ]
    try:
        assert [host.wait(timeout=120) for host in hosts] == [0, 0]
    finally:
        for host in hosts:
            host.kill()


def test_nobody_is_told_to_delete_a_checkpoint_of_another_format(tmp_path):
    module = torch.nn.Linear(2, 2)
    torch.save(module.state_dict(), tmp_path / "model.pt")
    with pytest.raises(UserError, match="no .safetensors file, and no pickle is read"):
        research.from_torch(module, torch.ones(2), safetensors=tmp_path / "model.pt")


def test_only_adapters_train_and_peft_reads_them(tmp_path):
    peft = pytest.importorskip("peft")
    module = peft.get_peft_model(llama(1), peft.LoraConfig(r=2, task_type="CAUSAL_LM"))
    model = research.from_torch(module, **BATCH, check=False)
    assert len(jax.tree.leaves(nnx.state(model, nnx.Param))) == 4  # A and B of queries and values
    optimizer = nnx.Optimizer(model, optax.adam(0.1), wrt=nnx.Param)
    step = nnx.jit(train_step)
    first = step(model, optimizer, BATCH)
    with warnings.catch_warnings(action="ignore"):  # the base model has no name
        model.to_torch(module).save_pretrained(tmp_path)
    second = step(model, optimizer, BATCH)
    assert abs(second - first) > 1e-3
    assert_close(torch_loss(peft.PeftModel.from_pretrained(llama(1), tmp_path)).item(), second)


def test_adapters_that_peft_ties_by_memory_train_as_one():
    peft = pytest.importorskip("peft")

    def tied():
        adapter = peft.LoraConfig(r=2, target_modules=["embed_tokens"], ensure_weight_tying=True)
        return peft.get_peft_model(llama(0), adapter)

    model = research.from_torch(tied(), **BATCH, check=False)
    assert len(jax.tree.leaves(nnx.state(model, nnx.Param))) == 2  # the head has their transposes
    optimizer = nnx.Optimizer(model, optax.adam(0.1), wrt=nnx.Param)
    for _ in range(2):  # one of the two matrices starts at zero
        nnx.jit(train_step)(model, optimizer, BATCH)
    assert_close(torch_loss(model.to_torch(tied())).item(), model(**BATCH).loss)


def test_tensor_parallelism_splits_the_layers_below_dora():
    peft = pytest.importorskip("peft")
    adapter = peft.LoraConfig(r=2, use_dora=True, target_modules=["up_proj", "down_proj"])
    model = research.from_torch(peft.get_peft_model(llama(1), adapter), **BATCH, check=False)
    graph, state = nnx.split(model)
    paths = [".".join(map(str, path)) for path, _ in nnx.to_flat_state(state)]
    program = jax.make_jaxpr(lambda state: nnx.merge(graph, state, copy=True)(**BATCH).loss)(state)
    split = dict(zip(paths, split_dimensions(program.jaxpr, len(paths), devices=2), strict=True))
    # Megatron-LM splits the hidden units, and PyTorch stores a matrix as [out, in].
    assert split["base_model.model.model.layers.0.mlp.up_proj.base_layer.weight"] == 0
    assert split["base_model.model.model.layers.0.mlp.down_proj.base_layer.weight"] == 1


@pytest.mark.exhaustive
def test_masks_and_experts_arrive_in_the_forms_of_the_rewrites():
    pytest.importorskip("jax_plugins.xla_cuda13", reason="make setup EXTRA=gpu-compiler")
    sizes = SIZES | {"hidden_size": 256, "vocab_size": 2**17, "num_key_value_heads": 2}
    with torch.device("meta"):
        module = transformers.MixtralForCausalLM(
            transformers.MixtralConfig(**sizes, num_hidden_layers=1, num_local_experts=4)
        )
    tokens = jax.ShapeDtypeStruct((8, 2048), np.int32)
    batch = {"input_ids": tokens, "labels": tokens}

    @research.jit(mesh={"expert": 2}, dtype="bfloat16", microbatches=1)
    def step(model, batch):
        return research.value_and_grad(lambda model: model(**batch).loss)(model)

    model = research.from_torch(module, **batch, check=False)
    notes = research.inspect(step, model, batch, topology="h100:2").passes["rewritten"]
    assert "attention runs in cuDNN, causal at" in notes  # and not "causal, with a mask"
    assert "experts with a sort on each device" in notes
    assert "chunks" in notes


@dataclass(frozen=True)
class FromFiles:
    folder: str

    def build(self, specification, rngs):
        example = {"input_ids": TOKENS}
        return research.from_torch(on_meta(), **example, safetensors=self.folder, check=False)


def with_adapter():
    peft = pytest.importorskip("peft")
    return peft.get_peft_model(llama(), peft.LoraConfig(r=2, task_type="CAUSAL_LM"))


@dataclass(frozen=True)
class WithAdapter:
    def build(self, specification, rngs):
        return nnx.clone(converted_adapter())


@cache
def converted_adapter():
    return research.from_torch(with_adapter(), input_ids=TOKENS, check=False)


def next_token(model, batch, context):
    losses = optax.softmax_cross_entropy_with_integer_labels(
        model(input_ids=batch["inputs"]).logits[:, :-1], batch["inputs"][:, 1:]
    )
    return losses.sum(), losses.size, {}


@pytest.mark.exhaustive
def test_a_run_reads_slices_and_trains_like_pytorch(tmp_path, parts_read):
    module = llama()
    module.save_pretrained(tmp_path / "model")
    experiment = research.Experiment(
        model=FromFiles(str(tmp_path / "model")),
        data=research.ArraysConfig((TOKENS, TOKENS), (TOKENS.T, TOKENS.T), batch=8),
        objective=next_token,
        optimizer=research.AdamW(microbatches=2),
        mesh=research.MeshConfig(fsdp=4, stage=2),
    )
    loss = research.Stepper(experiment).step({"inputs": TOKENS, "targets": TOKENS})["loss"]
    assert_close(loss, torch_loss(module).item())
    assert parts_read and all(part * 8 == whole for part, whole in parts_read)


@pytest.mark.exhaustive
def test_a_run_splits_frozen_weights_and_trains_the_adapter_like_pytorch(tmp_path):
    module = with_adapter()
    experiment = research.Experiment(
        model=WithAdapter(),
        data=research.ArraysConfig((TOKENS, TOKENS), (TOKENS.T, TOKENS.T), batch=8),
        objective=next_token,
        optimizer=research.SGD(
            learning_rate=1.0, schedule="constant", warmup_steps=0, clip=None, microbatches=2
        ),
        mesh=research.MeshConfig(fsdp=2, tensor=2, stage=2),
        run=research.RunConfig(steps=1, directory=str(tmp_path / "run")),
    )
    frozen = research.prepare(experiment).training.engine.single.built.frozen.abstract
    stack = frozen["base_model"]["model"]["model"]["layers"]["mlp"]["up_proj"]["weight"]
    assert np.prod(stack.sharding.shard_shape(stack.shape)) * 8 == stack.size

    research.train(experiment)
    trained = research.load(tmp_path / "run").module
    torch_loss(module).backward()
    torch.optim.SGD(module.parameters(), lr=1.0).step()
    written = trained.to_torch(with_adapter()).state_dict()
    for name, tensor in module.state_dict().items():
        assert_close(written[name], tensor, err_msg=name)


@pytest.mark.exhaustive
def test_from_loss_and_shard_take_a_converted_model():
    module = llama(1)
    expected = torch_loss(module).item()
    graph, parameters, others = nnx.split(research.from_torch(module, **BATCH), nnx.Param, ...)

    def loss(parameters, batch):
        return nnx.merge(graph, parameters, others, copy=True)(**batch).loss

    sharded = research.shard(loss, parameters, BATCH, mesh={"fsdp": 2})
    assert_close(sharded.jit(sharded.value_and_grad)(sharded.place(parameters), BATCH)[0], expected)
    experiment = research.Experiment.from_loss(loss, parameters, BATCH, optimizer=optax.sgd(0.1))
    diloco = research.algorithms.DiLoCo(replicas=2)
    stepper = research.Stepper(experiment, algorithm=diloco, mesh=research.MeshConfig(replica=2))
    assert_close(stepper.step(BATCH)["loss"], expected)


def test_a_weight_under_another_name_is_refused(tmp_path):
    from safetensors.torch import save_file

    save_file({"body.weight": torch.ones(2, 3)}, tmp_path / "model.safetensors")
    with pytest.raises(UserError, match="weight would keep its initial values, although body"):
        research.from_torch(torch.nn.Linear(3, 2), torch.ones(3), safetensors=tmp_path)
    save_file({"gamma": torch.ones(3), "beta": torch.ones(3)}, tmp_path / "model.safetensors")
    with pytest.raises(UserError, match="weight would keep its initial values, although beta"):
        research.from_torch(torch.nn.LayerNorm(3), torch.ones(3), safetensors=tmp_path)


@pytest.mark.parametrize("prefix", ["moving_", None])
def test_a_trained_layer_needs_its_statistics(prefix, tmp_path):
    from safetensors.torch import save_file

    module = torch.nn.BatchNorm1d(3).eval()
    stored = dict(module.named_parameters())
    if prefix:
        stored = {k.replace("running_", prefix): v for k, v in module.state_dict().items()}
    save_file(stored, tmp_path / "model.safetensors")
    with pytest.raises(UserError, match="running_mean would keep its initial values"):
        research.from_torch(module, torch.ones(2, 3), safetensors=tmp_path)


def test_a_renamed_norm_is_refused(tmp_path):
    from safetensors.torch import save_file

    stored = {"ln_f.weight": torch.ones(3), "ln_f.bias": torch.ones(3)}
    save_file(stored, tmp_path / "model.safetensors")
    module = torch.nn.Sequential(torch.nn.LayerNorm(3))
    with pytest.raises(UserError, match="would keep its initial values, although ln_f"):
        research.from_torch(module, torch.ones(3), safetensors=tmp_path)
