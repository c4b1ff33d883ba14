"""Export of transformers to Hugging Face folders, and import from them."""

import json
from dataclasses import replace
from pathlib import Path
from types import ModuleType
from typing import Any

import jax
import jax.numpy as jnp
import ml_dtypes
import numpy as np
import pytest
from flax import nnx
from safetensors.numpy import load_file, save_file

from research.errors import UserError
from research.models.decoder.transformer import TransformerConfig
from research.models.huggingface import export
from research.models.huggingface.transformer_weights import TransformerWeights
from research.models.specification import Specification

TEXT = Specification(shape=(16,), outputs=61)
GPT2 = TransformerConfig(layers=3, width=24, heads=4, bias=True)
LLAMA = TransformerConfig(
    layers=3,
    width=24,
    heads=4,
    key_value_heads=2,
    hidden=40,
    positions="rotary",
    normalization="rms",
    activation="swiglu",
    tied_head=False,
)

GEMMA = replace(
    LLAMA,
    activation="geglu",
    head_dim=8,
    tied_head=True,
    query_key_norm=True,
    output_norms=True,
    scale_embedding=True,
    window=5,
    full_attention_every=2,
    rope_theta=1000.0,
    local_rope_theta=50.0,
)

CONFIGS = {
    "gpt2": GPT2,
    "gpt2-untied": replace(GPT2, tied_head=False, hidden=50),
    "gpt2-exact-gelu": replace(GPT2, activation="gelu_exact", epsilon=1e-3),
    "gpt2-without-biases": replace(GPT2, bias=False),
    "llama": LLAMA,
    "llama-tied": replace(LLAMA, tied_head=True, key_value_heads=None),
    "llama-theta": replace(LLAMA, rope_theta=500.0, epsilon=1e-3, key_value_heads=1),
    "llama-head-dim": replace(LLAMA, head_dim=10),
    "llama-biases": replace(LLAMA, bias=True),
    "llama-3-rope": replace(LLAMA, rope_factor=4.0, rope_trained_context=12, rope_theta=20.0),
    "llama-linear-rope": replace(LLAMA, rope_factor=4.0),
    "mistral": replace(LLAMA, window=5),
    "qwen2": replace(LLAMA, query_key_value_bias=True),
    "qwen3": replace(LLAMA, query_key_norm=True, head_dim=8),
    "gemma3": GEMMA,
    "gemma3-scaled": replace(GEMMA, rope_factor=8.0, full_attention_every=3),
    "mixtral": replace(LLAMA, experts=4, experts_per_token=2),
}


def load(folder: Path) -> tuple[TransformerConfig, dict[str, Any]]:
    """Returns the config and all parameters in `folder`, as a run's shards get them."""
    weights = TransformerWeights(folder)
    module = nnx.eval_shape(lambda: weights.config.build(weights.specification, nnx.Rngs(0)))

    def read(path: Any, like: Any) -> np.ndarray:
        parameter, name = np.zeros(like.shape, np.float32), tuple(key.key for key in path)
        if name in weights.shapes:
            weights.read_into(parameter, name, tuple(map(range, like.shape)))
        return parameter

    shapes = nnx.to_pure_dict(nnx.state(module, nnx.Param))
    return weights.config, jax.tree.map_with_path(read, shapes)


def parameters_of(config: TransformerConfig) -> dict[str, Any]:
    """Returns random parameters. Norms and biases are far from zero, so that they matter."""
    state = nnx.state(config.build(TEXT, nnx.Rngs(0)), nnx.Param)
    leaves, structure = jax.tree.flatten(nnx.to_pure_dict(state))
    random = np.random.default_rng(0)
    return jax.tree.unflatten(
        structure, [x + 0.2 * random.normal(size=x.shape).astype(np.float32) for x in leaves]
    )


def logits(config: TransformerConfig, parameters, tokens):
    graph, _ = nnx.split(config.build(TEXT, nnx.Rngs(1)))
    return nnx.merge(graph, jax.tree.map(jnp.asarray, parameters))(jnp.asarray(tokens))


def tokens() -> np.ndarray:
    return np.random.default_rng(1).integers(0, 61, (2, 16)).astype(np.int32)


@pytest.fixture
def torch() -> ModuleType:
    pytest.importorskip("transformers", reason="reads with transformers, which is not installed")
    return pytest.importorskip("torch", reason="reads with PyTorch, which is not installed")


def their_logits(torch: ModuleType, model) -> np.ndarray:
    with torch.no_grad():
        return model.eval()(torch.from_numpy(tokens()).long()).logits.float().numpy()


def assert_logits_equal(ours, theirs: np.ndarray) -> None:
    # Logits of size 1 to 10, from 3 layers of float32 sums of up to 60 products in another order.
    assert np.abs(theirs).max() > 0.05, "the test compares nothing"
    np.testing.assert_allclose(ours, theirs, atol=1e-4, rtol=1e-4)


@pytest.mark.ci_cases("gpt2-without-biases", "llama-tied")
@pytest.mark.parametrize("name", CONFIGS)
def test_export_gives_transformers_the_same_logits(torch, tmp_path, name):
    from transformers import AutoModelForCausalLM

    config = CONFIGS[name]
    parameters = parameters_of(config)
    export(config, TEXT, parameters, tmp_path / "model")
    model, report = AutoModelForCausalLM.from_pretrained(
        tmp_path / "model", output_loading_info=True
    )
    assert not report["missing_keys"] and not report["unexpected_keys"]
    assert_logits_equal(logits(config, parameters, tokens()), their_logits(torch, model))


SIZES = {
    "vocab_size": 61,
    "max_position_embeddings": 16,
    "hidden_size": 24,
    "num_hidden_layers": 3,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "intermediate_size": 40,
    "pad_token_id": None,
}

GPT2_SIZES = {"vocab_size": 61, "n_positions": 16, "n_embd": 24, "n_layer": 3, "n_head": 4}

LLAMA_3 = {
    "rope_type": "llama3",
    "rope_theta": 20.0,
    "factor": 4.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 12,
}

THEIRS: dict[str, tuple[str, dict[str, Any]]] = {
    "gpt2": ("GPT2", GPT2_SIZES),
    "gpt2-untied": ("GPT2", GPT2_SIZES | {"tie_word_embeddings": False}),
    "llama": ("Llama", SIZES | {"num_key_value_heads": 4}),
    "llama-grouped": ("Llama", SIZES),
    "llama-grouped-tied": ("Llama", SIZES | {"tie_word_embeddings": True}),
    "llama-bias": ("Llama", SIZES | {"attention_bias": True}),
    "llama-3": ("Llama", SIZES | {"rope_parameters": LLAMA_3}),
    "mistral": ("Mistral", SIZES | {"sliding_window": 5}),
    "mistral-whole": ("Mistral", SIZES | {"sliding_window": None}),
    "qwen2": ("Qwen2", SIZES),
    "qwen3": ("Qwen3", SIZES | {"head_dim": 8}),
    "gemma3": (
        "Gemma3",
        SIZES | {"head_dim": 8, "query_pre_attn_scalar": 8, "sliding_window": 5}
        | {"layer_types": ["sliding_attention", "full_attention", "sliding_attention"]},
    ),
    "mixtral": ("Mixtral", SIZES | {"num_local_experts": 4, "num_experts_per_tok": 2}),
}  # fmt: skip
"""Class names in transformers, and their settings."""


def build_theirs(torch: ModuleType, name: str):
    import transformers

    torch.manual_seed(0)
    kind, settings = THEIRS[name]
    suffix = "TextConfig" if kind == "Gemma3" else "Config"
    config = getattr(transformers, kind + suffix)(**settings, bos_token_id=0, eos_token_id=0)
    head = "LMHeadModel" if kind == "GPT2" else "ForCausalLM"
    model = getattr(transformers, kind + head)(config)
    for parameter in model.parameters():  # biases and scales must matter, too
        parameter.data += 0.2 * torch.randn_like(parameter)
    return model


@pytest.mark.slow_cases("llama-bias", "qwen3", "gemma3", "mixtral")
@pytest.mark.parametrize("name", THEIRS)
def test_load_gives_the_logits_of_transformers(torch, tmp_path, name):
    model = build_theirs(torch, name)
    model.save_pretrained(tmp_path)
    config, parameters = load(tmp_path)
    assert (config.max_context, config.vocabulary_size) == (16, 61)
    assert_logits_equal(logits(config, parameters, tokens()), their_logits(torch, model))


def test_load_reads_sharded_files_of_transformers(torch, tmp_path):
    model = build_theirs(torch, "llama-grouped")
    model.save_pretrained(tmp_path, max_shard_size="10KB")
    assert len(list(tmp_path.glob("*.safetensors"))) > 1
    config, parameters = load(tmp_path)
    assert_logits_equal(logits(config, parameters, tokens()), their_logits(torch, model))


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", CONFIGS)
def test_round_trip_is_exact(tmp_path, name):
    parameters = parameters_of(CONFIGS[name])
    export(CONFIGS[name], TEXT, parameters, tmp_path)
    config, back = load(tmp_path)
    assert config == CONFIGS[name].complete(TEXT)
    assert jax.tree.structure(back) == jax.tree.structure(parameters)
    jax.tree.map(np.testing.assert_array_equal, back, parameters)


def test_round_trip_through_shards_is_exact(tmp_path):
    parameters = parameters_of(LLAMA)
    export(LLAMA, TEXT, parameters, tmp_path, shard_bytes=20_000)
    files = sorted(tmp_path.glob("*.safetensors"))
    assert len(files) > 2 and files[0].name == f"model-00001-of-{len(files):05}.safetensors"
    contents = [load_file(file) for file in files]
    assert all(sum(x.nbytes for x in tensors.values()) <= 20_000 for tensors in contents)
    index = json.loads((tmp_path / "model.safetensors.index.json").read_text())
    total = sum(leaf.nbytes for leaf in jax.tree.leaves(parameters))
    assert index["metadata"]["total_size"] == total
    jax.tree.map(np.testing.assert_array_equal, load(tmp_path)[1], parameters)


def test_a_larger_table_than_the_vocabulary_is_kept(tmp_path):
    config = replace(GPT2, vocabulary_size=64)
    export(config, TEXT, parameters_of(config), tmp_path)
    back, parameters = load(tmp_path)
    assert back.vocabulary_size == 64
    assert parameters["embedding"].shape == (64, 24)


def rewrite(folder: Path, change) -> None:
    """Applies `change` to the dict of tensors of an exported model."""
    tensors = load_file(folder / "model.safetensors")
    change(tensors)
    save_file(tensors, folder / "model.safetensors")


def reconfigure(folder: Path, **values: Any) -> None:
    path = folder / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | values))


@pytest.mark.parametrize("dtype", [ml_dtypes.bfloat16, np.float16])
def test_half_precision_is_widened(tmp_path, dtype):
    parameters = parameters_of(LLAMA)
    export(LLAMA, TEXT, parameters, tmp_path)
    rewrite(
        tmp_path, lambda tensors: tensors.update({k: v.astype(dtype) for k, v in tensors.items()})
    )
    _, back = load(tmp_path)
    jax.tree.map(
        lambda a, b: np.testing.assert_array_equal(a, b.astype(dtype).astype(np.float32)),
        back,
        jax.tree.map(np.asarray, parameters),
    )


def test_files_of_the_bare_model_and_its_masks_are_read(tmp_path):
    # The tensors of the first GPT-2 on the Hub have no prefix, and include causal masks.
    parameters = parameters_of(GPT2)
    export(GPT2, TEXT, parameters, tmp_path)

    def change(tensors):
        bare = {name.removeprefix("transformer."): value for name, value in tensors.items()}
        tensors.clear()
        tensors.update(bare, **{"h.0.attn.bias": np.ones((1, 1, 16, 16), np.float32)})

    rewrite(tmp_path, change)
    jax.tree.map(np.testing.assert_array_equal, load(tmp_path)[1], parameters)


def test_biases_that_were_trained_after_the_export_are_kept(tmp_path):
    config = replace(GPT2, bias=False)
    export(config, TEXT, parameters_of(config), tmp_path)
    name = "transformer.h.1.mlp.c_fc.bias"
    rewrite(tmp_path, lambda tensors: tensors.update({name: tensors[name] + 2}))
    back, parameters = load(tmp_path)
    assert back == GPT2.complete(TEXT)
    expected = np.zeros((3, 96)) + 2 * np.eye(3)[:, 1:2]
    np.testing.assert_array_equal(parameters["blocks"]["mlp"]["up"]["bias"], expected)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("config", "change"),
    [
        (replace(GPT2, normalization="rms"), "normalization layer instead of rms"),
        (replace(GPT2, activation="swiglu"), "activation gelu instead of swiglu"),
        (replace(GPT2, key_value_heads=2), "key_value_heads 4 instead of 2"),
        (replace(GPT2, head_dim=10), "head_dim 6 instead of 10"),
        (replace(LLAMA, normalization="layer"), "normalization rms instead of layer"),
        (replace(GEMMA, scale_embedding=False), "gemma3_text, needs scale_embedding True"),
        (replace(LLAMA, experts=8, experts_per_token=1), "experts 0 instead of 8"),
    ],
)
def test_export_names_what_no_family_supports(tmp_path, config, change):
    with pytest.raises(UserError, match=change):
        export(config, TEXT, parameters_of(config), tmp_path / "model")
    assert not (tmp_path / "model").exists()


def test_export_rejects_parameters_of_another_config(tmp_path):
    with pytest.raises(UserError, match=r"blocks.attention.key.bias has shape none.*\(3, 4, 6\)"):
        export(GPT2, TEXT, parameters_of(replace(GPT2, bias=False)), tmp_path)
    with pytest.raises(UserError, match=r"embedding has shape \(61, 24\).*\(70, 24\)"):
        export(GPT2, replace(TEXT, outputs=70), parameters_of(GPT2), tmp_path)


@pytest.mark.parametrize(
    ("config", "values", "message"),
    [
        (GPT2, {"model_type": "bloom"}, "model_type bloom, but only gpt2, llama"),
        (GPT2, {"activation_function": "relu"}, "activation_function relu, .* only gelu_new"),
        (GPT2, {"scale_attn_by_inverse_layer_idx": True}, "scale_attn_by_inverse_layer_idx True"),
        (GPT2, {"n_layer": None}, "n_layer.*correct its config.json"),
        (GPT2, {"n_layer": 0}, "n_layer .* must be a whole number above 0"),
        (LLAMA, {"is_causal": False}, "is_causal False"),
        (GPT2, {"n_embd": 30}, "width 30 does not divide into 4 heads"),
        (LLAMA, {"hidden_act": "gelu"}, "hidden_act gelu, .* supports only silu"),
        (
            LLAMA,
            {"rope_parameters": {"rope_type": "yarn", "factor": 2.0}},
            "yarn.*only default, linear and",
        ),
    ],
)
def test_unsupported_settings_are_rejected(tmp_path, config, values, message):
    export(config, TEXT, parameters_of(config), tmp_path)
    reconfigure(tmp_path, **values)
    with pytest.raises(UserError, match=message):
        load(tmp_path)


@pytest.mark.parametrize("removed", ["rope_theta", "rope_parameters"])
def test_rope_theta_of_transformers_4_and_5_is_read(tmp_path, removed):
    config = replace(LLAMA, rope_theta=500.0)
    export(config, TEXT, parameters_of(config), tmp_path)
    path = tmp_path / "config.json"
    values = json.loads(path.read_text())
    del values[removed]
    path.write_text(json.dumps(values))
    assert load(tmp_path)[0].rope_theta == 500.0


@pytest.mark.slow_cases("gemma3-removed1-added1", "mixtral-removed2-added2")
@pytest.mark.parametrize(
    ("name", "removed", "added"),
    [
        ("llama", (), {"rope_scaling": {"rope_type": "linear", "factor": 4.0}}),
        ("gemma3", (), {"rope_scaling": {"rope_type": "linear", "factor": 4.0}}),
        ("mixtral", ("rope_theta", "rope_parameters", "rms_norm_eps"), {}),
        ("gpt2", (), {"num_attention_heads": 2}),
    ],
)
def test_defaults_and_other_names_are_those_of_transformers(torch, tmp_path, name, removed, added):
    from transformers import AutoModelForCausalLM

    export(CONFIGS[name], TEXT, parameters_of(CONFIGS[name]), tmp_path)
    path = tmp_path / "config.json"
    values = {key: x for key, x in json.loads(path.read_text()).items() if key not in removed}
    path.write_text(json.dumps(values | added))
    theirs = their_logits(torch, AutoModelForCausalLM.from_pretrained(tmp_path))
    assert_logits_equal(logits(*load(tmp_path), tokens()), theirs)


def test_the_row_of_the_pad_token_gets_the_gradient_of_transformers(torch, tmp_path):
    from transformers import AutoModelForCausalLM

    padding = int(tokens()[0, 0])
    export(LLAMA, TEXT, parameters_of(LLAMA), tmp_path, {"pad_token_id": padding})
    model = AutoModelForCausalLM.from_pretrained(tmp_path)
    model(torch.from_numpy(tokens()).long()).logits.mean().backward()
    expected = model.get_input_embeddings().weight.grad.numpy()
    assert expected.any() and not expected[padding].any()
    config, parameters = load(tmp_path)
    gradients = jax.grad(lambda tree: logits(config, tree, tokens()).mean())(parameters)
    np.testing.assert_allclose(gradients["embedding"], expected, atol=1e-5)  # float32


def broken_folders() -> dict[str, tuple[Any, str]]:
    """Returns functions that damage an exported LLAMA, each with the expected error."""
    norm, query = "model.norm.weight", "model.layers.1.self_attn.q_proj.weight"

    def tensors(change):
        return lambda folder: rewrite(folder, change)

    def pickled(folder: Path) -> None:
        (folder / "model.safetensors").rename(folder / "pytorch_model.bin")

    def cut(folder: Path) -> None:
        path = folder / "model.safetensors"
        path.write_bytes(path.read_bytes()[:-100])

    def index(file: str):
        contents = json.dumps({"weight_map": {norm: file}})
        return lambda folder: (folder / "model.safetensors.index.json").write_text(contents)

    integers = np.zeros(24, np.int8)
    return {
        "missing": (
            tensors(lambda t: t.pop(norm)),
            r"has no tensor model.norm.weight .*\(24,\)",
        ),
        "shape": (
            tensors(lambda t: t.update({query: np.zeros((24, 20), np.float32)})),
            r"q_proj.weight .*shape \(24, 20\).*requires \(24, 24\)",
        ),
        "unknown": (
            tensors(lambda t: t.update({"model.extra": t[norm] + 0})),
            "contains a tensor model.extra, which the model",
        ),
        "quantized": (tensors(lambda t: t.update({norm: integers})), "weights of type int8"),
        "pickle": (pickled, "pytorch_model.bin, a pickle.*convert it to safetensors"),
        "cut": (cut, "not a complete safetensors file"),
        "no weights": (lambda folder: (folder / "model.safetensors").unlink(), "no model.safetens"),
        "no config": (
            lambda folder: (folder / "config.json").unlink(),
            "config.json does not exist",
        ),
        "no JSON": (
            lambda folder: (folder / "config.json").write_text("{"),
            "cannot be read as JSON",
        ),
        "no shard": (index("model-00001-of-00002.safetensors"), "no file model-00001-of-00002"),
        "shard outside": (index("../model.safetensors"), "no file ../model.safetensors"),
    }


@pytest.mark.parametrize("name", broken_folders())
def test_a_broken_folder_raises_one_sentence(tmp_path, name):
    damage, message = broken_folders()[name]
    export(LLAMA, TEXT, parameters_of(LLAMA), tmp_path)
    damage(tmp_path)
    with pytest.raises(UserError, match=message):
        load(tmp_path)
