"""`--model hf:NAME` of a family without a port computes what `transformers` does, in and out."""

import json
import sys

import numpy as np
import pytest
import tokenizers
from flax import nnx

import research
from research.errors import UserError
from research.models import Specification
from research.tools.cli.main import main

torch = pytest.importorskip("torch")
peft = pytest.importorskip("peft")
import transformers  # noqa: E402

WORDS = ["<pad>", "<s>", "</s>", "<unk>", *"abcdefghijklmnopqrst"]
SIZES = {"vocab_size": 32, "hidden_size": 16, "num_attention_heads": 2, "num_hidden_layers": 1}
NEOX = transformers.GPTNeoXConfig(**SIZES, intermediate_size=16, initializer_range=0.2)
LLAMA = transformers.LlamaConfig(**SIZES, intermediate_size=16, initializer_range=0.2)
ELECTRA = transformers.ElectraConfig(
    **SIZES, intermediate_size=16, embedding_size=8, initializer_range=0.2
)
TOKENS = np.random.default_rng(0).integers(4, 24, size=(2, 8), dtype=np.int32)
LORA = ["--adapter", "lora", "--adapter.rank", 2, "--optimizer.learning-rate", 0.05]
LanguageModel = transformers.AutoModelForCausalLM


def assert_close(actual, expected):
    # A few layers in float32 with logits near 1, whose sums have another order on each side.
    np.testing.assert_allclose(actual, expected, atol=2e-5)


def publish(folder, config, auto_class=LanguageModel):
    """Writes a random model with a tokenizer of single letters, and returns it."""
    torch.manual_seed(0)
    module = auto_class.from_config(config).eval()
    module.save_pretrained(folder)
    vocabulary = {word: number for number, word in enumerate(WORDS)}
    letters = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "<unk>"))
    letters.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    letters.post_processor = tokenizers.processors.TemplateProcessing(
        single="<s> $A </s>",
        pair="<s> $A </s> $B:1 </s>:1",
        special_tokens=[("<s>", 1), ("</s>", 2)],
    )
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=letters,
        pad_token="<pad>",
        bos_token="<s>",
        eos_token="</s>",
        sep_token="</s>",
        model_input_names=["input_ids", "token_type_ids", "attention_mask"],
    )
    tokenizer.chat_template = (
        "{% for m in messages %}<s> {{ m.content }} </s> {% endfor %}"
        "{% if add_generation_prompt %}<s> {% endif %}"
    )
    tokenizer.save_pretrained(folder)
    return module


def sentences(count):
    random = np.random.default_rng(0)
    return [" ".join(random.choice(WORDS[4:], random.integers(1, 4))) for _ in range(count)]


def conversations(path):
    with open(path, "w") as file:
        for text in sentences(60):
            messages = [{"role": role, "content": text} for role in ("user", "assistant")]
            print(json.dumps({"messages": messages}), file=file)
    return ["--data", "chat", "--data.source", path, "--data.context", 24, "--data.batch", 8]


def table(folder, target=lambda row: row % 3):
    rows = [f"{text},{target(row)}" for row, text in enumerate(sentences(40))]
    (folder / "texts.csv").write_text("\n".join(["text,label", *rows]))
    return (
        *("--data", "labeled-text", "--data.path", folder / "texts.csv", "--data.batch", 8),
        *("--data.inputs", "text", "--data.target", "label", "--data.context", 8),
    )


def command(*words):
    assert not main([str(word) for word in words])


def train(tmp_path, *words):
    command(
        *("train", "digits", "--model", f"hf:{tmp_path / 'base'}", "--run.steps", 2, *words),
        *("--run.directory", tmp_path / "run", "--optimizer.warmup-steps", 0),
    )
    return tmp_path / "run"


def logits_of(module, **inputs):
    return module(**{name: torch.as_tensor(x) for name, x in inputs.items()}).logits.detach()


def assert_exports(run, auto_class, inputs, expected, **options):
    """Checks the merged model and the adapter of a `run`."""
    command("export", run, "--to", run.parent / "merged")
    assert_close(logits_of(auto_class.from_pretrained(run.parent / "merged"), **inputs), expected)
    command("export", run, "--to", run.parent / "adapter", "--only-adapter")
    base = auto_class.from_pretrained(run.parent / "base", **options)
    adapted = peft.PeftModel.from_pretrained(base, run.parent / "adapter")
    assert_close(logits_of(adapted, **inputs), expected)


def test_a_language_model_goes_through_lora_to_transformers_and_peft(tmp_path):
    base = publish(tmp_path / "base", NEOX).bfloat16()  # so the run stores it with 16 bits
    base.save_pretrained(tmp_path / "base")
    run = train(tmp_path, *conversations(tmp_path / "chat.jsonl"), *LORA)
    assert json.loads((run / "config.json").read_text())["data"]["pack"]
    command("resume", run, "--run.steps", 3)
    command("evaluate", run)
    command("sample", run, "--prompt", "a b", "--tokens", 2)

    model = research.load(run).model
    expected = model(TOKENS)
    assert np.abs(expected - logits_of(base.float(), input_ids=TOKENS).numpy()).max() > 0.1
    assert_exports(run, LanguageModel, {"input_ids": TOKENS}, expected, dtype=torch.float32)
    assert transformers.AutoTokenizer.from_pretrained(tmp_path / "merged").chat_template
    documents = np.array([[0, 0, 0, 1, 1, 1, 1, 1]] * 2, np.int32)
    packed = model({"inputs": TOKENS, "documents": documents})
    assert_close(packed[:, 3:], model(TOKENS[:, 3:]))


@pytest.mark.slow_cases("converted")
@pytest.mark.parametrize("config", [LLAMA, NEOX], ids=["ported", "converted"])
def test_an_export_takes_the_weights_of_an_own_loop(config, tmp_path):
    base = publish(tmp_path / "base", config)
    run = train(tmp_path, *conversations(tmp_path / "chat.jsonl"), *LORA, "--run.steps", 0)
    module = research.load(run).module
    for _, variable in nnx.to_flat_state(nnx.state(module, nnx.Param)):
        variable.set_value(variable.get_value() + 0.02)  # as training would
    expected = nnx.jit(type(module).__call__)(module, TOKENS)
    assert np.abs(expected - logits_of(base, input_ids=TOKENS).numpy()).max() > 0.01

    merged = research.export(run, tmp_path / "merged", module=module)
    assert_close(logits_of(LanguageModel.from_pretrained(merged), input_ids=TOKENS), expected)
    assert "your own loop" in (merged / "origins.json").read_text()
    adapter = research.export(run, tmp_path / "adapter", only_adapter=True, module=module)
    adapted = peft.PeftModel.from_pretrained(base, adapter)
    assert_close(logits_of(adapted, input_ids=TOKENS), expected)

    with pytest.raises(UserError, match="`module` is for one model of `transformers`"):
        research.export(run, tmp_path / "other", format="jax", module=module)
    variable.set_value(variable.get_value()[..., :1])
    with pytest.raises(UserError, match="has the shape .* in `module`"):
        research.export(run, tmp_path / "other", module=module)


@pytest.mark.exhaustive
def test_adapters_train_on_three_axes_as_on_one_device(tmp_path, losses):
    config = transformers.FalconConfig(**SIZES | {"num_hidden_layers": 2}, multi_query=False)
    curves = []
    microbatches = "--optimizer.microbatches", 2
    for mesh in [], ["--mesh.fsdp", 2, "--mesh.tensor", 2, "--mesh.stage", 2, *microbatches]:
        folder = tmp_path / str(len(mesh))
        publish(folder / "base", config)
        run = train(folder, *conversations(tmp_path / "chat.jsonl"), *LORA, *mesh)
        curves.append([*losses(run).values()])
    assert_close(*curves)
    assert_exports(run, LanguageModel, {"input_ids": TOKENS}, research.load(run).model(TOKENS))


@pytest.mark.exhaustive
def test_a_classifier_of_pairs_exports_its_head(tmp_path):
    publish(tmp_path / "base", ELECTRA, transformers.AutoModel)
    texts = sentences(41)
    rows = [f"{texts[row]},{texts[row + 1]},{row % 3}" for row in range(40)]
    (tmp_path / "pairs.csv").write_text("\n".join(["first,second,label", *rows]))
    run = train(
        tmp_path,
        *("--data", "labeled-text", "--data.path", tmp_path / "pairs.csv", "--data.batch", 8),
        *("--data.inputs", "first", "second", "--data.target", "label", "--data.context", 12),
        *LORA,
    )
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "base")
    inputs = tokenizer(texts[:4], texts[1:5], padding=True, return_tensors="np")
    expected = research.load(run).model(inputs["input_ids"])
    auto_class = transformers.AutoModelForSequenceClassification
    assert_exports(run, auto_class, inputs, expected, num_labels=3)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "config",
    [
        transformers.LlamaConfig(**SIZES, intermediate_size=16, initializer_range=0.2),
        transformers.BertConfig(**SIZES, intermediate_size=16, hidden_act="relu"),
    ],
    ids=["a task", "a setting"],
)
def test_a_ported_family_is_converted_for_what_its_port_lacks(config, tmp_path):
    publish(tmp_path / "base", config, transformers.AutoModel)
    texts = sentences(40)
    rows = [f"{text},{row % 3}" for row, text in enumerate(texts)]
    (tmp_path / "texts.csv").write_text("\n".join(["text,label", *rows]))
    run = train(
        tmp_path,
        *("--data", "labeled-text", "--data.path", tmp_path / "texts.csv", "--data.batch", 8),
        *("--data.inputs", "text", "--data.target", "label", "--data.context", 12),
    )
    command("export", run, "--to", tmp_path / "tuned")
    tuned = transformers.AutoModelForSequenceClassification.from_pretrained(tmp_path / "tuned")
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "tuned")
    inputs = tokenizer(texts[:4], padding=True, return_tensors="np")
    assert_close(logits_of(tuned, **inputs), research.load(run).model(inputs["input_ids"]))


@pytest.mark.exhaustive
def test_a_classifier_of_images_keeps_its_preprocessing_and_its_statistics(tmp_path):
    config = transformers.RegNetConfig(
        embedding_size=8, hidden_sizes=[8], depths=[1], groups_width=8, num_labels=5
    )
    auto_class = transformers.AutoModelForImageClassification
    publish(tmp_path / "base", config, auto_class)
    pixels = {"size": {"shortest_edge": 20}, "do_center_crop": True, "crop_size": 16}
    (tmp_path / "base/preprocessor_config.json").write_text(json.dumps(pixels))
    run = train(tmp_path, "--model.size", 8, "--data.batch", 8)
    command("export", run, "--to", tmp_path / "tuned")

    written = json.loads((tmp_path / "tuned/preprocessor_config.json").read_text())
    square = {"height": 8, "width": 8}  # the run has seen the whole of each digit
    assert (written["size"], written["crop_size"]) == ({"shortest_edge": 8}, square)
    tuned, model = auto_class.from_pretrained(tmp_path / "tuned"), research.load(run).model
    assert not tuned.regnet.embedder.embedder.normalization.running_mean.any()
    images = np.random.default_rng(0).standard_normal((2, 8, 8, 1), np.float32)
    inputs = np.array(model.module.config.pixels(images)).transpose(0, 3, 1, 2)
    assert_close(logits_of(tuned, pixel_values=inputs), model(images))


def test_a_layer_that_the_files_lack_is_refused(tmp_path, mistake):
    publish(tmp_path, NEOX)
    description = json.loads((tmp_path / "config.json").read_text())
    (tmp_path / "config.json").write_text(json.dumps(description | {"num_hidden_layers": 2}))
    data = conversations(tmp_path / "chat.jsonl")
    options = "--run.directory", tmp_path / "run"
    error = mistake("train", "digits", "--model", f"hf:{tmp_path}", *data, *options)
    assert "lacks network.gpt_neox.layers.1." in error


def built(folder, config, **changes):
    config.save_pretrained(folder)
    description = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(description | changes))
    return research.HuggingFace(folder).build(Specification((8,), 24), nnx.Rngs(0))


def test_a_model_that_would_mix_documents_reads_none(tmp_path):
    config = transformers.MptConfig(vocab_size=32, d_model=16, n_layers=1, n_heads=2)
    assert not built(tmp_path, config).separates_documents


def test_bloom_has_the_logits_and_the_gradients_of_its_own_activation(tmp_path):
    config = transformers.BloomConfig(vocab_size=32, hidden_size=16, n_layer=1, n_head=2)
    model = built(tmp_path, config)
    module = model.network.to_torch(LanguageModel.from_config(config))
    logits = module(torch.tensor(TOKENS).long()).logits
    logits.square().mean().backward()
    assert_close(model(TOKENS), logits.detach())
    gradients = nnx.jit(nnx.grad(lambda model: (model(TOKENS) ** 2).mean()))(model)
    actual = gradients.network.transformer.h[0].mlp.dense_h_to_4h.weight[...]
    expected = module.transformer.h[0].mlp.dense_h_to_4h.weight.grad
    # Both sides sum a few hundred float32 numbers, relative to the largest gradient.
    np.testing.assert_allclose(actual, expected, atol=1e-4 * float(expected.abs().max()))


def test_no_kernel_is_fetched_for_a_setting(tmp_path):
    model = built(tmp_path, NEOX, attn_implementation=str(tmp_path / "kernel"))
    assert model.architecture.on_meta().config._attn_implementation == "sdpa"


@pytest.mark.parametrize(
    ("config", "changes", "message"),
    [
        (ELECTRA, {}, "reads later tokens"),
        (NEOX, {"model_type": "big_bird", "is_decoder": True}, "in Python: choose another --model"),
        (NEOX, {"model_type": "own", "auto_map": {"AutoConfig": "a.B"}}, "code is never run"),
        (NEOX, {"model_type": "deberta"}, "no causal language model of the family deberta"),
        (NEOX, {"quantization_config": {"bits": 4}}, "has quantization_config"),
        (NEOX, {"max_position_embeddings": 4}, "use at most --data.context 4"),
        (NEOX, {"hidden_size": "wide"}, "cannot create this model"),
        (NEOX, {"model_type": "dinov2"}, "preprocessor_config.json"),
    ],
)
def test_a_model_that_cannot_train_is_refused(tmp_path, config, changes, message):
    with pytest.raises(UserError, match=message):
        built(tmp_path, config, **changes)


def test_without_pytorch_the_error_has_the_command(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", None)
    (tmp_path / "config.json").write_text('{"model_type": "gpt_neox"}')
    with pytest.raises(UserError, match="gpt_neox has no port, so it needs PyTorch: run .*install"):
        research.HuggingFace(tmp_path).config()
