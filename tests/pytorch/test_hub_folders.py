"""A folder loads as in `transformers` or is refused, and an export predicts what its run does."""

import json

import numpy as np
import pytest
from PIL import Image
from safetensors.numpy import load_file, save_file

import research
from research.data.images.pixels import read_pixels
from research.data.schema import ImageInputs
from research.data.tokenizers.tokenizer import SubwordTokenizer, write_tokenizer
from research.errors import UserError
from research.models import Specification
from research.models.huggingface import transformer_weights
from research.models.huggingface.classifier_weights import Outputs
from research.models.huggingface.classifiers import read_preprocessing
from research.models.huggingface.transformer_weights import TransformerWeights
from tests.pytorch.all_families import families, shrunk, verdict_of
from tests.pytorch.test_hub import (
    ELECTRA,
    LLAMA,
    LORA,
    NEOX,
    SIZES,
    LanguageModel,
    assert_close,
    conversations,
    logits_of,
    peft,
    publish,
    table,
    torch,
    train,
    transformers,
)

# isort: split
from research.pytorch.hub.architecture import Architecture, separates_documents  # it needs PyTorch

BERT = transformers.BertConfig(**SIZES, intermediate_size=16, initializer_range=0.2)
GPT2 = transformers.GPT2Config(**SIZES, initializer_range=0.2, bos_token_id=1, eos_token_id=2)
PORTED_AND_CONVERTED = {"ids": ["ported", "converted"]}
TEXTS = ["a b c", "d"]


def edit(file, **changes):
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))


def changed(config, **changes):
    return type(config)(**config.to_diff_dict() | changes)


def refusal(mistake, folder, data):
    options = "--model", f"hf:{folder / 'base'}", "--run.directory", folder / "run"
    return mistake("train", "digits", *options, *data, "--run.steps", 0)


def scores(export, **options):
    """Returns the scores [texts, labels] of an export's pipeline."""
    results = transformers.pipeline("text-classification", export)(TEXTS, top_k=None, **options)
    return [[x["score"] for x in sorted(each, key=lambda x: x["label"])] for each in results]


# Folders ------------------------------------------------------------------------------------------


def test_weights_that_only_transformers_would_read_are_refused(tmp_path):
    publish(tmp_path, LLAMA).save_pretrained(tmp_path, max_shard_size="4KB")
    save_file({"other": np.zeros(1)}, tmp_path / "model.safetensors")
    with pytest.raises(UserError, match="two sets of weights"):
        research.HuggingFace(tmp_path).config()
    (tmp_path / "model.safetensors").unlink()
    assert research.HuggingFace(tmp_path).config().width == 16
    peft.LoraConfig().save_pretrained(tmp_path)
    with pytest.raises(UserError, match="has an adapter.*merge_and_unload"):
        research.HuggingFace(tmp_path).config()


@pytest.mark.slow_cases("converted")
@pytest.mark.parametrize("config", [LLAMA, NEOX], **PORTED_AND_CONVERTED)
def test_a_head_that_contradicts_its_tie_is_refused(config, tmp_path, mistake):
    publish(tmp_path / "base", config)
    edit(tmp_path / "base/config.json", tie_word_embeddings=True)
    error = refusal(mistake, tmp_path, conversations(tmp_path / "chat.jsonl"))
    assert '"tie_word_embeddings": false' in error


def test_a_copy_of_the_embedding_is_a_tied_head(tmp_path):
    publish(tmp_path, changed(LLAMA, tie_word_embeddings=True))
    tensors = load_file(file := tmp_path / "model.safetensors")
    tensors["lm_head.weight"] = tensors["model.embed_tokens.weight"].copy()
    save_file(tensors, file)
    TransformerWeights(tmp_path).check_tied_head()
    tensors["lm_head.weight"][-1, -1] += 1
    save_file(tensors, file)
    with pytest.raises(UserError, match="a head of its own"):
        TransformerWeights(tmp_path).check_tied_head()


def test_a_tensor_under_two_names_is_refused(tmp_path):
    publish(tmp_path, LLAMA)
    file = tmp_path / "model.safetensors"
    save_file(load_file(file) | {"norm.weight": np.zeros(16, np.float32)}, file)
    with pytest.raises(UserError, match="has both model.norm.weight and norm.weight"):
        TransformerWeights(tmp_path)


@pytest.mark.parametrize("config", [LLAMA, BERT], ids=["language model", "classifier"])
def test_a_port_refuses_a_config_that_quantizes_its_weights(config, tmp_path):
    config.save_pretrained(tmp_path)
    edit(tmp_path / "config.json", quantization_config={"quant_method": "bitnet"})
    with pytest.raises(UserError, match="has quantization_config"):
        research.HuggingFace(tmp_path).config()


@pytest.mark.exhaustive
def test_a_bias_that_the_config_denies_is_refused(tmp_path, mistake):
    publish(tmp_path / "base", NEOX)
    edit(tmp_path / "base/config.json", attention_bias=False)
    error = refusal(mistake, tmp_path, conversations(tmp_path / "chat.jsonl"))
    assert "contains a tensor gpt_neox.layers.0.attention.dense.bias" in error


@pytest.mark.slow_cases("converted")
@pytest.mark.parametrize("config", [BERT, ELECTRA], **PORTED_AND_CONVERTED)
def test_a_matrix_that_a_block_would_lose_is_refused(config, tmp_path, mistake):
    publish(tmp_path / "base", config, transformers.AutoModelForSequenceClassification)
    name = f"{config.model_type}.encoder.layer.0.adapter.weight"
    file = tmp_path / "base/model.safetensors"
    save_file(load_file(file) | {name: np.ones((16, 2), np.float32)}, file, {"format": "pt"})
    assert f"contains a tensor {name}" in refusal(mistake, tmp_path, table(tmp_path))


def test_a_config_that_differs_between_layers_is_probed():
    config = shrunk(transformers.AutoConfig.for_model("gemma4_unified_text"), "tokens")
    module = Architecture(config.to_json_string(), "tokens").on_meta()
    assert separates_documents(module)


def test_the_decoder_of_a_multimodal_model_trains_without_a_cache():
    config = shrunk(transformers.AutoConfig.for_model("qwen3_5"), "texts")
    module = Architecture(config.to_json_string(), "texts", classes=3, padding=0).on_meta()
    assert not module.config.text_config.use_cache


@pytest.mark.exhaustive
def test_a_family_with_an_unknown_operation_is_told_one_fix(tmp_path):
    verdict = verdict_of("texts", "fnet", tmp_path, with_run=False)
    assert verdict.cause.endswith(": choose another --model")
    assert "no rule for aten._fft_c2c" in verdict.cause and "from_torch" not in verdict.cause


def test_a_causal_mask_among_the_stored_buffers_is_probed():
    config = shrunk(transformers.MiniMaxConfig(), "tokens")
    assert not separates_documents(Architecture(config.to_json_string(), "tokens").on_meta())


def test_a_written_tokenizer_pads_on_the_side_of_its_class(tmp_path):
    transformers.LlamaTokenizer().save_pretrained(tmp_path / "base")
    settings = json.loads((tmp_path / "base/tokenizer_config.json").read_text())
    settings.pop("padding_side", None)
    (tmp_path / "base/tokenizer_config.json").write_text(json.dumps(settings))
    write_tokenizer(SubwordTokenizer.of_folder(tmp_path / "base"), tmp_path)
    for folder in (tmp_path / "base", tmp_path):
        assert transformers.AutoTokenizer.from_pretrained(folder).padding_side == "left"


@pytest.mark.parametrize(
    ("family", "settings", "name"),
    [
        ("mamba2", {}, "time_step_limit"),  # it is infinite
        ("mistral", {"layer_types": ["full_attention"] * 32}, "model_type"),  # it is a Ministral
    ],
)
def test_a_config_is_that_of_transformers(family, settings, name, tmp_path):
    transformers.AutoConfig.for_model(family, **settings).save_pretrained(tmp_path)
    architecture = research.HuggingFace(tmp_path).config().architecture(Specification((8,), 24))
    expected = transformers.AutoConfig.from_pretrained(tmp_path)
    assert getattr(architecture.config(), name) == getattr(expected, name)


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        *((name, {}) for name in ("Bit", "ConvNext", "Levit", "PoolFormer", "ViT", "CLIP")),
        ("ConvNext", {"size": {"shortest_edge": 384}}),  # from this size on, it stretches
        ("Bit", {"size": 118, "crop_size": 96}),  # 96 / (96 / 118) is below 118 in floats
    ],
)
def test_an_image_gets_the_pixels_of_its_processor(name, settings, tmp_path):
    processor = getattr(transformers, f"{name}ImageProcessorPil")(**settings)
    processor.save_pretrained(tmp_path)
    image = Image.fromarray(np.random.default_rng(1).integers(256, size=(333, 250, 3), dtype="u1"))
    found = read_preprocessing(tmp_path)
    framing = "stretch" if found["crop"] is None else "crop"
    side = int(found["size"] / (found["crop"] or 1))
    inputs = ImageInputs(
        found["size"], resize=side, interpolation=found["interpolation"], framing=framing
    )
    pixels = read_pixels(image, inputs)
    expected = np.asarray(processor(image).pixel_values[0]).transpose(1, 2, 0)
    assert_close((pixels / 255 - found["mean"]) / found["deviation"], expected)


@pytest.mark.slow_cases("MobileViT")
@pytest.mark.parametrize("name", ["DeiT", "PPLCNet", "MobileViT"])
def test_a_processor_that_does_more_is_refused(name, tmp_path):
    settings = {"image_processor_type": f"{name}ImageProcessor"}
    (tmp_path / "preprocessor_config.json").write_text(json.dumps(settings))
    with pytest.raises(UserError, match="save a `transformers.BitImageProcessor`"):
        read_preprocessing(tmp_path)


@pytest.mark.slow_cases("converted")
@pytest.mark.parametrize("config", [LLAMA, NEOX], **PORTED_AND_CONVERTED)
def test_added_tokens_get_the_rows_of_transformers(config, tmp_path):
    module = publish(tmp_path / "base", changed(config, vocab_size=22)).bfloat16()
    module.save_pretrained(tmp_path / "base")
    run = train(tmp_path, *conversations(tmp_path / "chat.jsonl"), *LORA, "--run.steps", 0)
    module = LanguageModel.from_pretrained(tmp_path / "base", dtype=torch.float32)
    module.resize_token_embeddings(24)
    tokens = np.arange(16, 24, dtype=np.int32)[None]
    logits = research.load(run).model(tokens)
    # The run rounds the new rows to bfloat16, as it does all others.
    np.testing.assert_allclose(logits, logits_of(module, input_ids=tokens), atol=0.02)
    export = research.export(run, tmp_path / "export")
    assert_close(logits_of(LanguageModel.from_pretrained(export), input_ids=tokens), logits)

    with pytest.raises(UserError, match="not written by an export of step 0 as an adapter"):
        research.export(run, export, only_adapter=True)
    research.export(run, tmp_path / "adapter", only_adapter=True)  # it checks itself


def test_an_export_refuses_a_stale_template_and_a_wrong_adapter(tmp_path, monkeypatch):
    publish(tmp_path / "base", LLAMA)
    run = train(tmp_path, *conversations(tmp_path / "chat.jsonl"), *LORA, "--run.steps", 0)
    export = tmp_path / "export"
    export.mkdir()
    (export / "chat_template.jinja").write_text("`transformers` prefers this file")
    with pytest.raises(UserError, match="chat_template.jinja exists"):
        research.export(run, export)
    (export / "chat_template.jinja").unlink()

    matrices = np.ones((2, 16), np.float32), np.eye(16, 2, dtype=np.float32)
    monkeypatch.setattr(transformer_weights, "_matrices", lambda *_: matrices)
    with pytest.raises(UserError, match="differ by .*: leave --only-adapter out"):
        research.export(run, export, only_adapter=True)
    assert not [*export.iterdir()]


# Classifiers --------------------------------------------------------------------------------------


def test_a_model_without_a_pad_token_classifies_texts(tmp_path):
    publish(tmp_path / "base", GPT2)
    edit(tmp_path / "base/tokenizer_config.json", pad_token=None, padding_side="left")
    # As that of GPT-2, this tokenizer adds no end token to a text.
    edit(tmp_path / "base/tokenizer.json", post_processor=None)
    run = train(tmp_path, *table(tmp_path))
    export = research.export(run, tmp_path / "export")
    expected = research.load(run).predict({"text": TEXTS}).probabilities
    assert_close(scores(export, batch_size=2), expected)


def test_a_port_that_pads_with_another_token_is_told_a_fix(tmp_path, mistake):
    publish(tmp_path / "base", changed(BERT, pad_token_id=3), transformers.AutoModel)
    assert "`pad_token_id` 0" in refusal(mistake, tmp_path, table(tmp_path))


def test_an_exported_classifier_cuts_as_its_run_and_names_no_kernel(tmp_path):
    publish(tmp_path / "base", BERT, transformers.AutoModel)
    edit(tmp_path / "base/config.json", attn_implementation="flash_attention_2")
    edit(tmp_path / "base/tokenizer_config.json", truncation_side="left")
    export = research.export(train(tmp_path, *table(tmp_path), "--run.steps", 0), tmp_path / "out")
    assert "flash" not in (export / "config.json").read_text()
    tokenizer = transformers.AutoTokenizer.from_pretrained(export)
    assert tokenizer.truncation_side == "right"
    # A new text can be longer than all texts of the training.
    tokens = tokenizer(" ".join(200 * TEXTS), truncation=True).input_ids
    assert len(tokens) == json.loads((export / "schema.json").read_text())["inputs"]["context"]


def test_an_added_token_can_pad(tmp_path):
    publish(tmp_path, changed(LLAMA, vocab_size=24))
    config = research.HuggingFace(tmp_path).config(classifies=True)
    architecture = Architecture(config.settings, "texts", 3, padding=24, vocabulary_size=25)
    module = architecture.on_meta()
    assert (module.config.pad_token_id, len(module.get_input_embeddings().weight)) == (24, 25)


@pytest.mark.exhaustive
def test_an_export_has_the_added_tokens_of_an_older_tokenizer(tmp_path):
    transformers.BertModel(BERT).save_pretrained(tmp_path / "base")
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *"abcdefghijklmnopqrst"]
    (tmp_path / "base/vocab.txt").write_text("\n".join(words))
    (tmp_path / "base/added_tokens.json").write_text('{"covid": 25}')
    export = research.export(train(tmp_path, *table(tmp_path), "--run.steps", 0), tmp_path / "out")
    encoding = transformers.AutoTokenizer.from_pretrained(export)("covid", "a")
    assert encoding.input_ids == [2, 25, 3, 5, 3]
    assert encoding.token_type_ids == [0, 0, 0, 1, 1]


@pytest.mark.exhaustive
def test_a_model_that_reads_its_last_position_is_padded_on_the_left(tmp_path):
    config = transformers.XLNetConfig(vocab_size=32, d_model=16, n_layer=1, n_head=2, d_inner=16)
    publish(tmp_path / "base", changed(config, initializer_range=0.2), transformers.AutoModel)
    run = train(tmp_path, *table(tmp_path))
    expected = research.load(run).predict({"text": TEXTS}).probabilities
    assert_close(scores(research.export(run, tmp_path / "export")), expected)


@pytest.mark.exhaustive
@pytest.mark.parametrize("config", [BERT, ELECTRA], **PORTED_AND_CONVERTED)
def test_a_regressor_predicts_in_the_units_of_its_target(config, tmp_path, monkeypatch):
    publish(tmp_path / "base", changed(config, vocab_size=22), transformers.AutoModel)
    run = train(tmp_path, *table(tmp_path, lambda row: 100 + 7.5 * row), *LORA)
    expected = research.load(run).predict({"text": TEXTS})["prediction"][:, None]
    assert 100 < expected.min() < expected.max() < 400
    export = research.export(run, tmp_path / "export")
    np.testing.assert_allclose(scores(export), expected, rtol=1e-5)  # float32
    [column] = json.loads((export / "schema.json").read_text())["targets"]["columns"]
    assert (column["mean"], column["deviation"]) == (0, 1)
    assert research.HuggingFace(export).config(classifies=True).new_head
    if config is ELECTRA:
        auto_class = transformers.AutoModelForSequenceClassification
        base = auto_class.from_pretrained(tmp_path / "base", num_labels=1)
        base.resize_token_embeddings(24)
        adapter = research.export(run, tmp_path / "adapter", only_adapter=True)
        inputs = transformers.AutoTokenizer.from_pretrained(export)(TEXTS, padding=True)
        actual = logits_of(peft.PeftModel.from_pretrained(base, adapter), **inputs)
        np.testing.assert_allclose(actual, expected, rtol=1e-5)

    # The export must notice both faults.
    wrong = {} if config is ELECTRA else {"classifier.bias": np.full(1, np.nan, np.float32)}
    monkeypatch.setattr(Outputs, "in_units", lambda *_: wrong)
    with pytest.raises(UserError, match="fails in `transformers` .its values differ"):
        research.export(run, tmp_path / "wrong")
    assert not [*(tmp_path / "wrong").iterdir()]


def test_a_head_without_a_bias_cannot_hold_the_mean():
    outputs = Outputs(["price"], "regression", (np.ones(1), np.ones(1)))
    with pytest.raises(UserError, match="no bias.*--format jax"):
        outputs.in_units({"score.weight": np.ones((1, 4))}, "score")


def test_a_vit_of_another_size_runs_in_a_pipeline(tmp_path):
    config = transformers.ViTConfig(**SIZES, intermediate_size=16, image_size=16, patch_size=4)
    config.update({"num_labels": 10, "initializer_range": 0.2})
    publish(tmp_path / "base", config, transformers.AutoModelForImageClassification)
    run = train(tmp_path, "--model.size", 8, "--data.batch", 8, "--run.steps", 0)
    pipeline = transformers.pipeline("image-classification", research.export(run, tmp_path / "out"))
    image = Image.fromarray(np.random.default_rng(0).integers(256, size=(8, 8), dtype="u1"))
    model = research.load(run).experiment.model
    inputs = (np.float32(image)[None, ..., None] / 255 - model.data_mean) / model.data_deviation
    expected = torch.tensor(research.load(run).model(np.float32(inputs))[0]).softmax(0)
    results = sorted(pipeline(image, top_k=10), key=lambda result: result["label"])
    assert_close([result["score"] for result in results], expected)


# Any family ---------------------------------------------------------------------------------------


@pytest.mark.exhaustive
@pytest.mark.parametrize("task", ["tokens", "texts"])
def test_a_drawn_family_is_exported_or_refused_at_the_start(task, tmp_path):
    drawn = (family for each, family in families() if each == task)
    verdicts = (verdict_of(task, family, tmp_path / family) for family in drawn)
    assert any(verdict.kind != "no tiny model" for verdict in verdicts)


@pytest.mark.fuzz(seeds=[115, 120, 133])
def test_a_drawn_module_has_the_results_of_its_pipeline(seed, tmp_path):
    first = seed % len(families())
    drawn = families()[first:] + families()[:first]
    verdicts = (verdict_of(*pair, tmp_path / "-".join(pair), with_run=False) for pair in drawn)
    assert any(verdict.kind == "exported" for verdict in verdicts)
