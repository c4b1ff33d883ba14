"""Conversations: only answers count, nothing is lost in packing, and mistakes are named."""

import json
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flax import nnx

from research import SGD, LabeledTextConfig, MeshConfig, TransformerConfig, load, prepare
from research.algorithms import FedAvg
from research.data import load_data
from research.data.federated.partition import Natural
from research.data.texts.chat import ChatConfig
from research.data.texts.text import IGNORED
from research.data.tokenizers.tokenizer import SubwordTokenizer, write_tokenizer
from research.errors import UserError
from research.experiment import AdamW, Experiment, RunConfig
from research.models.sampling.generation import Sampling
from research.runs.results.evaluate import evaluate
from research.runs.results.export import export
from research.runs.results.sample import sample
from research.runs.train import resume, train

CHATML = (
    "{% for message in messages %}<start>{{ message.role }}\n{{ message.content }}<end>\n"
    "{% endfor %}{% if add_generation_prompt %}<start>assistant\n{% endif %}"
)


def conversation(number: int, turns: int = 2) -> list[dict[str, str]]:
    messages = [{"role": "system", "content": "You count."}]
    for turn in range(turns):
        messages.append({"role": "user", "content": f"What follows {number + turn}?"})
        messages.append({"role": "assistant", "content": f"It is {number + turn + 1}."})
    return messages


@pytest.fixture
def tokenizer(tmp_path: Path) -> Path:
    from tokenizers import AddedToken

    text = "What follows? It is. You count.\nsystem user assistant 0123456789 " * 20
    learned = SubwordTokenizer.of_text(text, 300)._tokenizer
    learned.add_special_tokens(
        [AddedToken(token, special=True) for token in ("<s>", "<start>", "<end>")]
    )
    settings = {"bos_token": "<s>", "eos_token": "<end>", "chat_template": CHATML}
    folder = tmp_path / "tokenizer"
    folder.mkdir()
    write_tokenizer(SubwordTokenizer(learned, settings), folder)
    return folder


def write(path: Path, rows: list[Any]) -> str:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


@pytest.fixture
def config(tmp_path: Path, tokenizer: Path) -> ChatConfig:
    rows = [{"messages": conversation(number)} for number in range(60)]
    source = write(tmp_path / "chat.jsonl", rows)
    return ChatConfig(source, str(tokenizer), context=200, batch=2, validation_fraction=0.1)


def test_only_answers_count_and_none_is_lost(config: ChatConfig) -> None:
    data = load_data(config)
    assert data.tokenizer is not None
    rows = data.train.rows(np.arange(len(data.train)))  # type: ignore[attr-defined]
    inputs, targets = rows["inputs"], rows["targets"]
    answers = "".join(data.tokenizer.decode(row[row != IGNORED]) for row in targets)
    expected = [f"It is {number + turn}.<end>\n" for number in range(54) for turn in (1, 2)]
    assert sorted(answers.splitlines()) == sorted("".join(expected).splitlines())
    # Every target follows its input.
    follows = (targets[:, :-1] == inputs[:, 1:]) | (targets[:, :-1] == IGNORED)
    assert (follows | (np.diff(rows["documents"]) == 1)).all()
    text = data.tokenizer.decode(inputs[0])
    assert text.startswith("<start>system\nYou count.<end>\n<start>user\nWhat follows 0?<end>\n")
    assert text.count("You count.") == rows["documents"][0].max() > 1, "nothing is packed"
    assert len(data.train) < 40


@pytest.mark.parametrize("unit", [None, "conversation"])
def test_our_split_evaluates_no_copy_of_a_training_conversation(
    unit: Any, config: ChatConfig
) -> None:
    numbers = [*range(54), 54, 55, 56, 0, 1, 2] if unit is None else [*range(60), *range(30)]
    write(Path(config.source), [{"messages": conversation(number)} for number in numbers])
    data = load_data(replace(config, pack=False, unit=unit))
    trained, held_out = (
        {source[index]["inputs"].tobytes() for index in range(len(source))}
        for source in (data.train, data.validation)
    )
    assert held_out and not trained & held_out
    assert len(trained | held_out) == len({*numbers})
    assert "validation conversations are left out, because they repeat" in " ".join(data.notes)


@pytest.mark.exhaustive
def test_a_model_learns_the_answers(config: ChatConfig, tmp_path: Path) -> None:
    run = RunConfig(steps=30, directory=str(tmp_path / "run"), sample_tokens=0, tensorboard=False)
    model = TransformerConfig(layers=1, width=32, heads=2, positions="rotary")
    config = replace(config, batch=8)
    train(Experiment(model=model, data=config, optimizer=AdamW(learning_rate=1e-2), run=run))
    assert evaluate(tmp_path / "run")["loss"] < 2  # log 300 = 5.7 at the beginning
    [answer] = sample(tmp_path / "run", ["What follows 7?"], 30, Sampling(temperature=0))
    assert answer.startswith("It is ")


def test_models_without_a_template_have_a_plain_one(config: ChatConfig, tokenizer: Path) -> None:
    (tokenizer / "tokenizer_config.json").write_text('{"eos_token": "<end>"}')
    data = load_data(config)
    assert data.tokenizer is not None
    assert data.tokenizer.decode(data.train[0]["inputs"]).startswith(
        "System: You count.\n\nUser: What follows 0?\n\nAssistant: It is 1.<end>User: "
    )


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"text": "x"}, "line 1 of .* has no `messages`"),
        ({"messages": [{"role": "cat", "content": "x"}]}, "the role 'cat': use system, user"),
        ({"messages": [{"role": "user"}]}, "a message of the user without a text"),
        ({"messages": [{"role": "user", "content": [{"type": "image"}]}]}, "leave out images"),
        ({"messages": [{"role": "user", "content": "x", "weight": 0.5}]}, "0.5: use 0 or 1"),
        ({"messages": conversation(0), "tools": "thermometer"}, "`tools` that are no list"),
        ({"prompt": "a " * 2**20, "completion": "x"}, "line 1 .* limit for a conversation"),
        ({"messages": conversation(0, turns=0)}, "no conversation has an answer"),
    ],
)
def test_mistakes_are_named(row: Any, message: str, tokenizer: Path, tmp_path: Path) -> None:
    source = write(tmp_path / "bad.jsonl", [row] * 3)
    with pytest.raises(UserError, match=message):
        ChatConfig(source, str(tokenizer)).load()


def test_too_few_conversations_for_a_batch_are_named(config: ChatConfig) -> None:
    with pytest.raises(UserError, match="--data.batch 999 is more than .* smaller --data.context"):
        replace(config, batch=999).load()


def test_a_template_that_refuses_or_changes_messages_is_named(
    config: ChatConfig, tmp_path: Path
) -> None:
    template = tmp_path / "template.jinja"
    for text, message in (
        ("{{ raise_exception('no system') }}", "refuses line 1 of .*: no system"),
        ("{{ messages[-1].content }}", "marks no answer in line 1"),
        ("{% for m in messages if m.role == 'user' %}{{ m.content }}{% endfor %}", "no answer"),
        ("{% if false %}{% generation %}{% endgeneration %}{% endif %}x", "marks no answer"),
        ("{% for %}", "the chat template is wrong"),
    ):
        template.write_text(text)
        with pytest.raises(UserError, match=message):
            replace(config, template=str(template)).load()


def test_what_is_left_out_or_cut_is_counted(config: ChatConfig, tmp_path: Path) -> None:
    long = "count " * 300
    rows = [{"prompt": "What?", "completion": "It is."}] * 4
    rows += [{"prompt": long, "completion": "It is."}] * 3
    rows += [{"prompt": "What?", "completion": long, "tools": [{"name": "add"}]}] * 2
    rows += [{"messages": conversation(0, turns=0)}]
    data = replace(config, source=write(tmp_path / "long.jsonl", rows), batch=1).load()
    said = " ".join(data.dropped)
    assert (data.account["records"].found, data.account["records"].used) == (10, 6)
    assert "of 10 conversations, 3 are left out and 2 are cut" in said
    assert "1 of 10 conversations are left out: they have no answer" in said
    assert "leaves out the `tools` in 2 of 10 conversations" in " ".join(data.notes)


@pytest.mark.parametrize("option", [{"files_are_clients": True}, {"client": "site"}])
def test_a_sequence_belongs_to_one_client(option, config: ChatConfig, tmp_path: Path) -> None:
    for site in (1, 2, 3):
        rows = [{"prompt": "What?", "completion": str(site), "site": site}] * (10 * site)
        write(tmp_path / f"site{site}.jsonl", rows)
    data = load_data(replace(config, source=str(tmp_path / "site*.jsonl"), **option))
    for split, share in (("train", 9), ("validation", 1)):
        targets, owners = getattr(data, split).targets, getattr(data.clients, split)
        for client, site in enumerate((1, 2, 3)):
            own = targets[owners == client]
            assert data.tokenizer.decode(own[own != IGNORED]) == f"{site}<end>\n" * share * site
    assert not any(coupling.crosses_clients for coupling in data.couplings)


@pytest.mark.exhaustive
def test_packing_does_not_change_the_loss(config: ChatConfig, tmp_path: Path) -> None:
    """Each turn begins with the same token, so this separator would hide every question."""
    model = TransformerConfig(layers=1, width=16, heads=2, initial_deviation=0.5)
    start = load_data(config).tokenizer.encode("<start>")[0]
    losses = []
    for pack, separator in ((True, int(start)), (False, None)):
        run = RunConfig(steps=0, directory=str(tmp_path / f"{pack}"), sample_tokens=0)
        data = replace(config, pack=pack)
        folder = train(
            Experiment(
                model=replace(model, separator=separator), data=replace(data, batch=8), run=run
            )
        )
        losses.append(evaluate(folder)["loss"])
        if pack:  # the second conversation of a sequence does not depend on the first one
            rows = load_data(data).train.rows(np.array([0, 0]))
            rows["inputs"][0, :5] = 7
            logits = load(folder).model(rows)[:, rows["documents"][0] == 1]
            np.testing.assert_allclose(logits[0], logits[1], atol=1e-5)
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)  # float32 sums in another order


@pytest.mark.exhaustive
def test_fedavg_learns_from_conversations(config: ChatConfig, tmp_path: Path) -> None:
    rows = [{"messages": conversation(number, 1), "user": number % 8} for number in range(64)]
    data = replace(config, source=write(tmp_path / "users.jsonl", rows), client="user")
    data = replace(data, context=40, batch=4)
    experiment = Experiment(
        model=TransformerConfig(layers=1, width=16, heads=2),
        data=data,
        algorithm=FedAvg(partition=Natural(), clients_per_round=8, schedule="scan"),
        optimizer=SGD(learning_rate=0.3),
        run=RunConfig(steps=4, directory=str(tmp_path / "run"), sample_tokens=0),
    )
    assert evaluate(train(experiment))["loss"] < 4.5  # log 300 = 5.7 at the beginning


@pytest.mark.exhaustive
def test_a_run_keeps_its_template(config, tmp_path):
    from transformers import AutoTokenizer

    template = CHATML.replace("<start>", "<start>new ")
    (path := tmp_path / "new.jinja").write_text(template)
    run = RunConfig(directory=str(tmp_path / "run"), steps=0, tensorboard=False, sample_tokens=0)
    model, data = (
        TransformerConfig(layers=1, width=16, heads=2),
        replace(config, template=str(path), batch=8),
    )
    folder, expected = train(Experiment(model=model, data=data, run=run)), data.load().train.inputs
    path.unlink()
    resume(folder)
    np.testing.assert_array_equal(load(folder).experiment.data.load().train.inputs, expected)
    export(folder, tmp_path / "model")
    assert AutoTokenizer.from_pretrained(tmp_path / "model").chat_template == template


def test_named_templates_are_kept_as_text(config, tokenizer):
    settings = json.loads((path := tokenizer / "tokenizer_config.json").read_text())
    named = [{"name": "default", "template": CHATML}, {"name": "tool_use", "template": "x"}]
    path.write_text(json.dumps(settings | {"chat_template": named}))
    kept = config.with_template_text()
    path.write_text(json.dumps(settings | {"chat_template": "changed"}))
    assert kept.load().tokenizer.settings["chat_template"] == named


def test_a_long_conversation_needs_a_higher_limit(config):
    limited = replace(config, max_bytes=10)
    with pytest.raises(UserError, match="max-bytes"):
        limited.load()
    assert replace(config, max_bytes=None).load().digest == config.load().digest


class Cumulative(nnx.Module):
    """A model whose tokens see all earlier ones of their sequence."""

    def __init__(self, vocabulary, rngs):
        self.embed = nnx.Embed(vocabulary, vocabulary, rngs=rngs)

    def __call__(self, tokens):
        return self.embed(tokens).cumsum(axis=1)


class IgnoresDocuments(Cumulative):
    def __call__(self, tokens, documents=None):
        return super().__call__(tokens)


class ReadsDocuments(Cumulative):
    def __call__(self, tokens, documents):
        is_seen = np.tri(tokens.shape[1]) * (documents[:, :, None] == documents[:, None])
        return is_seen @ self.embed(tokens)


@dataclass(frozen=True)
class Own:
    name: str

    def build(self, specification, rngs):
        return globals()[self.name](specification.outputs, rngs)


@pytest.mark.parametrize("name", ["Cumulative", "IgnoresDocuments", "ReadsDocuments"])
def test_only_a_model_that_reads_documents_gets_packed_conversations(config, name):
    setup = prepare(Experiment(model=Own(name), data=replace(config, batch=8)))
    is_packed = bool(setup.data.train.documents.max() > 1)  # padding is a further document
    assert is_packed == setup.experiment.data.pack == (name == "ReadsDocuments")


def test_only_a_stated_context_cuts_conversations(config, tmp_path):
    rows = [{"messages": conversation(number, 1 + 60 * (number == 3))} for number in range(20)]
    data = replace(config, source=write(tmp_path / "long.jsonl", rows), context=None, batch=1)
    setup = prepare(Experiment(model=Own("ReadsDocuments"), data=data, mesh=MeshConfig(data=1)))
    assert setup.experiment.data.context == setup.data.specification.shape[0] > 512
    assert not setup.data.dropped
    assert "1 are cut" in replace(data, context=512).load().dropped[0]


def test_only_a_stated_context_cuts_labeled_texts(tokenizer, tmp_path):
    settings = json.loads((path := tokenizer / "tokenizer_config.json").read_text())
    path.write_text(json.dumps(settings | {"pad_token": "<end>"}))
    rows = [{"text": "It is " * (1 + 5 * number), "y": number % 2} for number in range(40)]
    data = LabeledTextConfig(write(tmp_path / "texts.jsonl", rows), "y", tokenizer=str(tokenizer))
    assert not data.load().dropped
    assert "texts are cut" in replace(data, context=128).load().dropped[0]
