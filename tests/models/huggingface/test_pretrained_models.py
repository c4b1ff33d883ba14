"""A published model is trained further with its own tokenizer, and exported for `transformers`."""

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import research
from research.data.texts.text import without_copies
from research.data.tokenizers.tokenizer import (
    ByteTokenizer,
    CharacterTokenizer,
    SubwordTokenizer,
    write_tokenizer,
)
from research.errors import UserError
from research.experiment import (
    AdamW,
    ChatConfig,
    Experiment,
    HuggingFace,
    ImagesConfig,
    LoRA,
    RunConfig,
    TextConfig,
    TransformerConfig,
)
from research.runs.results.evaluate import evaluate
from research.runs.results.export import export
from research.runs.results.sample import sample
from research.runs.train import resume, train
from research.tools.cli.options import override

TEXT = "the cat sat on the mat. the dog ran after the cat.\n" * 60

LLAMA = {"normalization": "rms", "activation": "swiglu", "positions": "rotary", "tied_head": False}


@pytest.fixture(scope="module")
def exported(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, float]:
    """Returns a small trained model as a Hugging Face folder, and its validation loss."""
    folder = tmp_path_factory.mktemp("published")
    (folder / "text.txt").write_text(TEXT)
    run = RunConfig(steps=60, directory=str(folder / "run"), sample_tokens=0, tensorboard=False)
    data = TextConfig(
        str(folder / "text.txt"), tokenizer="bpe", vocabulary_size=270, context=8, batch=16
    )
    model = TransformerConfig(layers=1, width=32, heads=2, max_context=16, initial_deviation=0.1)
    train(Experiment(model=model, data=data, run=run, optimizer=AdamW(learning_rate=1e-2)))
    loss = evaluate(folder / "run")["loss"]
    assert loss < 1.5
    return export(folder / "run", folder / "model"), loss


def further(exported: Path, folder: Path, **run: Any) -> Experiment:
    """Returns an experiment that trains the exported model on other text."""
    (folder / "text.txt").write_text(TEXT)
    data = TextConfig(str(folder / "text.txt"), context=8, batch=16)
    settings = RunConfig(directory=str(folder / "run"), sample_tokens=0, tensorboard=False, **run)
    return Experiment(model=HuggingFace(str(exported)), data=data, run=settings)


@pytest.mark.exhaustive
def test_training_goes_on_with_the_same_loss(exported: tuple[Path, float], tmp_path: Path) -> None:
    model, loss = exported
    experiment = further(model, tmp_path, steps=0)
    assert isinstance(experiment.model, TransformerConfig)
    assert (experiment.model.width, experiment.model.max_context) == (32, 16)
    train(experiment)
    assert evaluate(tmp_path / "run")["loss"] == pytest.approx(loss, rel=1e-5)


@pytest.mark.exhaustive
def test_an_adapter_learns_other_text(exported: tuple[Path, float], tmp_path: Path) -> None:
    """A run with an adapter is resumed, sampled from, loaded and exported like any other run."""
    experiment = further(exported[0], tmp_path, steps=20, checkpoint_every=10)
    (tmp_path / "text.txt").write_text(TEXT.replace("cat", "dog").replace("mat", "hat"))
    experiment = replace(experiment, adapter=LoRA(rank=4), optimizer=AdamW(learning_rate=2e-2))
    before = replace(experiment.run, steps=0, directory=str(tmp_path / "before"))
    train(replace(experiment, run=before))
    train(experiment)
    loss = evaluate(tmp_path / "run")["loss"]
    assert loss < evaluate(tmp_path / "before")["loss"] - 0.1

    shutil.copytree(tmp_path / "run", tmp_path / "resumed")
    shutil.rmtree(tmp_path / "resumed" / "checkpoints" / "20")
    resume(tmp_path / "resumed")
    assert evaluate(tmp_path / "resumed")["loss"] == loss
    assert research.load(tmp_path / "run").model(np.zeros((1, 8), np.int32)).shape[:2] == (1, 8)
    [text] = sample(tmp_path / "run", ["the dog"], 5)
    assert text.startswith("the dog")

    export(tmp_path / "run", tmp_path / "model")
    merged = further(tmp_path / "model", tmp_path, steps=0)
    (tmp_path / "text.txt").write_text(TEXT.replace("cat", "dog").replace("mat", "hat"))
    run = replace(merged.run, directory=str(tmp_path / "merged"))
    train(replace(merged, run=run))
    assert evaluate(tmp_path / "merged")["loss"] == pytest.approx(loss, rel=1e-5)


@pytest.mark.exhaustive
@pytest.mark.parametrize("family", ["gpt2", "llama"])
def test_peft_reads_an_adapter(family: str, tmp_path: Path) -> None:
    """GPT-2 has queries, keys and values in one matrix."""
    torch = pytest.importorskip("torch", reason="PyTorch is not installed")
    peft = pytest.importorskip("peft", reason="peft is not installed")
    transformers = pytest.importorskip("transformers", reason="transformers is not installed")
    forms = {"gpt2": {}, "llama": LLAMA | {"key_value_heads": 1}}
    (tmp_path / "text.txt").write_text(TEXT)
    data = TextConfig(str(tmp_path / "text.txt"), tokenizer="byte", context=8, batch=16)
    run = RunConfig(steps=0, directory=str(tmp_path / "first"), sample_tokens=0, tensorboard=False)
    model = TransformerConfig(layers=2, width=32, heads=2, max_context=16, **forms[family])
    train(Experiment(model=model, data=data, run=run))
    published = export(tmp_path / "first", tmp_path / "model")

    experiment = further(published, tmp_path, steps=5)
    lora = LoRA(rank=3, matrices=("query", "value", "mlp"))
    train(replace(experiment, adapter=lora, optimizer=AdamW(learning_rate=2e-2)))
    merged = export(tmp_path / "run", tmp_path / "merged")
    adapter = export(tmp_path / "run", tmp_path / "adapter", only_adapter=True)
    read = transformers.AutoModelForCausalLM.from_pretrained
    tokens = torch.tensor([[5, 30, 7, 100]])
    with torch.no_grad():
        before, wanted = read(published)(tokens).logits, read(merged)(tokens).logits
        result = peft.PeftModel.from_pretrained(read(published), adapter)(tokens).logits
    assert (wanted - before).abs().max() > 0.01
    np.testing.assert_allclose(result, wanted, atol=1e-5)
    with pytest.raises(UserError, match="adapter_config.json exists, and was not written by"):
        export(tmp_path / "first", adapter)
    with pytest.raises(UserError, match="trained a whole model.*leave --only-adapter out"):
        export(tmp_path / "first", tmp_path / "whole", only_adapter=True)


@pytest.mark.exhaustive
def test_an_adapter_refuses_other_base_weights(exported, tmp_path: Path) -> None:
    from safetensors.numpy import load_file, save_file

    base = shutil.copytree(exported[0], tmp_path / "base")
    run = train(replace(further(base, tmp_path, steps=0), adapter=LoRA()))
    tensors = load_file(base / "model.safetensors")
    tensors["transformer.wte.weight"][0, 0] += 1
    save_file(tensors, base / "model.safetensors")
    for command in (evaluate, resume, sample, lambda run: export(run, tmp_path / "model")):
        with pytest.raises(UserError, match="are not those that this adapter belongs to"):
            command(run)


@pytest.mark.exhaustive
def test_an_export_generates_with_the_settings_of_its_source(exported, tmp_path: Path) -> None:
    from transformers import AutoConfig, AutoTokenizer, GenerationConfig

    base = shutil.copytree(exported[0], tmp_path / "base")
    generation = GenerationConfig(eos_token_id=[5, 7], do_sample=True, repetition_penalty=1.1)
    generation.save_pretrained(base)
    AutoConfig.from_pretrained(base, eos_token_id=[5, 7], pad_token_id=3).save_pretrained(base)
    tokenizer = AutoTokenizer.from_pretrained(base)
    tokenizer.chat_template = {"default": "{{ messages }}", "tool_use": "{{ tools }}"}
    tokenizer.save_pretrained(base)
    assert SubwordTokenizer.of_folder(base).ends() == [5, 7]

    result = export(train(further(base, tmp_path, steps=0)), tmp_path / "model")
    assert GenerationConfig.from_pretrained(result) == generation
    config = AutoConfig.from_pretrained(result)
    assert (config.eos_token_id, config.pad_token_id) == ([5, 7], 3)
    assert AutoTokenizer.from_pretrained(result).chat_template == tokenizer.chat_template


def test_an_adapter_needs_a_published_model() -> None:
    with pytest.raises(UserError, match="--adapter lora .* use --model hf:NAME"):
        Experiment(adapter=LoRA()).check()


@pytest.mark.exhaustive
def test_another_tokenizer_is_refused(exported: tuple[Path, float], tmp_path: Path) -> None:
    experiment = further(exported[0], tmp_path, steps=1)
    other = replace(experiment.data, tokenizer="byte")
    with pytest.raises(UserError, match="belong to its own tokenizer.*--data.tokenizer"):
        train(replace(experiment, data=other))
    assert not (tmp_path / "run").exists()


@pytest.mark.exhaustive
def test_arrays_of_tokens_are_accepted(exported: tuple[Path, float], tmp_path: Path) -> None:
    """Arrays of tokens have the loss of the same tokens as text."""
    experiment = further(exported[0], tmp_path, steps=0)
    held_out = without_copies(experiment.data.load()).validation
    rows = held_out.rows(np.arange(len(held_out)))
    pair = rows["inputs"], rows["targets"]
    arrays = research.ArraysConfig(train=pair[::-1], validation=pair, batch=4)
    run = train(experiment, data=arrays, directory=str(tmp_path / "arrays"))
    assert evaluate(run)["loss"] == pytest.approx(exported[1], rel=1e-5)  # sums in another order
    for inputs in (pair[0] + 270, pair[0] / 2):  # the vocabulary has 270 tokens
        wrong = research.ArraysConfig(
            train=(inputs, pair[1]), validation=(inputs, pair[1]), batch=4
        )
        with pytest.raises(UserError, match="which are no tokens of"):
            train(experiment, data=wrong)


def test_data_get_the_tokenizer_in_any_order_of_options(exported: tuple[Path, float]) -> None:
    words = [["--model", f"hf:{exported[0]}"], ["--data", "chat"]]
    for first, second in (words, words[::-1]):
        data = override(Experiment(), [*first, *second], "research train").data
        assert isinstance(data, ChatConfig)
        assert data.tokenizer == str(exported[0])


@pytest.mark.exhaustive
def test_a_learning_rate_for_new_weights_is_a_warning(
    exported: tuple[Path, float], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    experiment = further(exported[0], tmp_path, steps=1)
    train(replace(experiment, optimizer=AdamW(learning_rate=2e-3)))
    warning = "note: --optimizer.learning-rate 0.002 makes a trained model forget"
    assert warning in capsys.readouterr().err


def test_a_language_model_needs_text(exported: tuple[Path, float]) -> None:
    experiment = Experiment(model=HuggingFace(str(exported[0])), data=ImagesConfig("digits"))
    with pytest.raises(UserError, match="needs sequences of tokens"):
        train(experiment)


def test_a_folder_without_a_tokenizer_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"has no tokenizer.json.*save_pretrained"):
        SubwordTokenizer.of_folder(tmp_path)


def test_transformers_continues_the_exported_model(exported: tuple[Path, float]) -> None:
    transformers = pytest.importorskip("transformers", reason="transformers is not installed")
    torch = pytest.importorskip("torch", reason="PyTorch is not installed")
    tokenizer = transformers.AutoTokenizer.from_pretrained(exported[0])
    model = transformers.AutoModelForCausalLM.from_pretrained(exported[0])
    tokens = tokenizer("the cat sat", return_tensors="pt").input_ids
    with torch.no_grad():
        output = model.generate(tokens, max_new_tokens=6, do_sample=False, pad_token_id=0)
    assert tokenizer.decode(output[0]).startswith("the cat sat on the")


@pytest.mark.parametrize(
    "tokenizer", [ByteTokenizer(), CharacterTokenizer.of_text(TEXT + "éß\n ")], ids=["byte", "char"]
)
def test_transformers_reads_every_tokenizer(tokenizer: Any, tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers", reason="transformers is not installed")
    write_tokenizer(tokenizer, tmp_path)
    theirs = transformers.AutoTokenizer.from_pretrained(tmp_path)
    text = "the cat  sat\n\non é ß."
    assert theirs(text).input_ids == tokenizer.encode(text).tolist()
    assert theirs.decode(tokenizer.encode(text).tolist()) == text


def like_llama_2() -> Any:
    """Returns a tokenizer that adds a space and a token for the beginning, as Llama 2 does."""
    from tokenizers import AddedToken, Tokenizer, decoders, models, normalizers, processors

    letters = sorted({*TEXT, "▁"} - {" ", "\n"})
    tokens = ["<unk>", "<s>", *(f"<0x{byte:02X}>" for byte in range(256)), *letters, "th", "the"]
    vocabulary = {token: number for number, token in enumerate(tokens)}
    merges = [("t", "h"), ("th", "e")]
    content = Tokenizer(models.BPE(vocabulary, merges, byte_fallback=True, unk_token="<unk>"))
    content.normalizer = normalizers.Sequence(
        [normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")]
    )
    content.decoder = decoders.Sequence(
        [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()]
    )
    content.add_special_tokens([AddedToken("<s>", special=True)])
    content.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", 1)])
    return content


def test_pieces_of_a_long_text_have_the_tokens_of_the_whole() -> None:
    content = like_llama_2()
    tokenizer = SubwordTokenizer(content, {"bos_token": "<s>"})
    text = (TEXT + "\n  the end \n") * 50
    assert len(text) > 2 * 2**16
    np.testing.assert_array_equal(
        tokenizer.encode(text), content.encode(text, add_special_tokens=False).ids
    )


def test_a_text_to_continue_begins_with_the_token_for_it() -> None:
    tokenizer = SubwordTokenizer(like_llama_2(), {"bos_token": "<s>"})
    assert tokenizer.begin("").tolist() == [1]
    assert tokenizer.begin("the").tolist() == [1, *tokenizer.encode("the")]
    without = SubwordTokenizer(SubwordTokenizer.of_text(TEXT, 260)._tokenizer)
    assert without.begin("the").tolist() == without.encode("the").tolist()
    assert without.decode(without.begin("")) == "\n"
