"""Real tokenizers and the habits of real chat templates give the tokens of `transformers`."""

import json

import huggingface_hub
import numpy as np
import pytest

from research.data.corpus import TokensConfig, tokenize_documents
from research.data.files.finder import Undecided
from research.data.texts.chat_template import ChatTemplate
from research.data.texts.conversations import to_conversation
from research.data.texts.text import pretrained_tokenizer
from research.data.tokenizers.tokenizer import SubwordTokenizer, write_tokenizer
from research.models.huggingface import hub

pytestmark = pytest.mark.downloads

SMOL, GPT2 = "HuggingFaceTB/SmolLM2-135M-Instruct", "openai-community/gpt2"

TURN = "<|im_start|>{{ m.role }}\n"
PROMPT = "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
TEMPLATES = {
    # As Qwen 3: only the last answer has thoughts, and they may be empty.
    "last thoughts": "{% for m in messages %}" + TURN
    + "{% if loop.last and m.role == 'assistant' %}<think></think>{% endif %}"
    "{{ m.content }}<|im_end|>{% endfor %}" + PROMPT,
    # As DeepSeek-R1: the prompt opens thoughts, which no answer shows.
    "opened thoughts": "{% for m in messages %}" + TURN + "{{ m.content }}<|im_end|>{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n<think>{% endif %}",
    # As Mistral: the system prompt moves to the last question.
    "moving system": "{% for m in messages[1:] %}{% if m.role == 'user' %}[INST]"
    "{{ messages[0].content if loop.last else '' }}{{ m.content }}[/INST]\n"
    "{% else %}{{ m.content }}<|im_end|>{% endif %}{% endfor %}",
    # As Phi-3: a further token ends the whole conversation.
    "last token": "{% for m in messages %}" + TURN + "{{ m.content }}<|im_end|>{% endfor %}"
    "{{ '<|im_start|>assistant\n' if add_generation_prompt else '<|endoftext|>' }}",
    "marks": "{% for m in messages %}" + TURN + "{% if m.role == 'assistant' %}{% generation %}"
    "{{ m.content }}<|im_end|>{% endgeneration %}{% else %}{{ m.content }}{% endif %}{% endfor %}",
    "tools": "{{ tools | tojson(indent=1) }}{% for m in messages %}" + TURN + "{{ m.content }}"
    "{% for call in m.tool_calls %}{{ call.function | tojson }}{% endfor %}<|im_end|>{% endfor %}"
    + PROMPT,
    # As Mistral Nemo: the tools move to the last question, and a result must follow a call.
    "moving tools": "{% set last = messages | selectattr('role', '==', 'user') | list | last %}"
    "{% for m in messages %}{% if m.role == 'tool' and not loop.previtem.tool_calls %}"
    "{{ raise_exception('no call') }}{% endif %}{{ tools | tojson if m == last else '' }}"
    + TURN + "{{ '<silent>' if m.content is none else m.content }}{% for call in m.tool_calls %}"
    "[CALL]{{ call.function | tojson }}{% endfor %}<|im_end|>{% endfor %}" + PROMPT,
}  # fmt: skip

MESSAGES = [
    {"role": "system", "content": "Be short."},
    {"role": "user", "content": "Wie  viel ist\n\n12 × 2? 🙂"},
    {"role": "assistant", "content": "24 🙂"},
    {"role": "user", "content": "24 🙂"},
    {"role": "assistant", "content": "Yes."},
]


@pytest.fixture(scope="module")
def tokenizers():
    from transformers import AutoTokenizer

    return pretrained_tokenizer(SMOL), AutoTokenizer.from_pretrained(SMOL)


def tokenized(tokenizer, row, template=None):
    """Returns the tokens of a line, and the text of those that count."""
    if template is not None:
        settings = tokenizer.settings | {"chat_template": TEMPLATES[template]}
        tokenizer = SubwordTokenizer(tokenizer._tokenizer, settings)
    tokens, is_answer = ChatTemplate(tokenizer).tokens(to_conversation(row, "a line"))
    return tokens.tolist(), tokenizer.decode(tokens[is_answer])


@pytest.mark.parametrize(
    ("template", "first", "second"),
    [
        (None, "24 🙂<|im_end|>\n", "Yes.<|im_end|>\n"),
        ("last thoughts", "24 🙂<|im_end|>", "<think></think>Yes.<|im_end|>"),
        ("opened thoughts", "24 🙂<|im_end|>", "Yes.<|im_end|>"),
        ("moving system", "24 🙂<|im_end|>", "Yes.<|im_end|>"),
        ("last token", "24 🙂<|im_end|>", "Yes.<|im_end|><|endoftext|>"),
        ("marks", "24 🙂<|im_end|>", "Yes.<|im_end|>"),
    ],
)
def test_tokens_are_those_of_transformers_and_answers_count(template, first, second, tokenizers):
    ours, theirs = tokenizers
    expected = theirs.apply_chat_template(MESSAGES, chat_template=TEMPLATES.get(template))
    assert tokenized(ours, {"messages": MESSAGES}, template) == (expected.input_ids, first + second)
    weighted = [*MESSAGES[:2], MESSAGES[2] | {"weight": 0}, *MESSAGES[3:]]
    assert tokenized(ours, {"messages": weighted}, template) == (expected.input_ids, second)


@pytest.mark.parametrize("content", [{}, {"content": None}, {"content": ""}])
@pytest.mark.parametrize(("template", "opening"), [("tools", ""), ("moving tools", "[CALL]")])
def test_tools_and_their_calls_reach_the_template(template, opening, content, tokenizers):
    ours, theirs = tokenizers
    tools = [{"type": "function", "function": {"name": "wärme", "parameters": {}}}]
    call = {"role": "assistant", "tool_calls": [{"function": {"name": "wärme", "arguments": {}}}]}
    messages = [MESSAGES[1], call | content, {"role": "tool", "content": "21"}, *MESSAGES[2:]]
    expected = theirs.apply_chat_template(messages, tools=tools, chat_template=TEMPLATES[template])
    answers = opening + '{"name": "wärme", "arguments": {}}<|im_end|>24 🙂<|im_end|>Yes.<|im_end|>'
    row = {"messages": messages, "tools": tools}
    assert tokenized(ours, row, template) == (expected.input_ids, answers)


@pytest.mark.parametrize("template", [None, "marks"])
def test_other_forms_of_a_line_have_the_same_tokens(template, tokenizers):
    question, answer = {"role": "user", "content": "Hi you"}, MESSAGES[4]
    parts = [{"type": "text", "text": "Hi"}, {"type": "text", "text": " you"}]
    expected = tokenized(tokenizers[0], {"messages": [question, answer]}, template)
    for row in (
        {"prompt": "Hi you", "completion": "Yes."},
        {"prompt": [question], "completion": [answer]},
        {"messages": [question | {"content": parts}, answer | {"tool_calls": None}]},
        {"conversations": [{"from": "human", "value": "Hi you"}, {"from": "gpt", "value": "Yes."}]},
    ):
        assert tokenized(tokenizers[0], row, template) == expected


def test_a_downloaded_model_is_found_without_asking_the_hub(tokenizers, monkeypatch):
    client = type(huggingface_hub.get_session())
    monkeypatch.setattr(client, "send", lambda *_, **__: pytest.fail("the Hub was asked"))
    assert (hub.find_model(SMOL, weights=False) / "config.json").exists()


def test_plain_text_has_the_tokens_of_transformers(tokenizers):
    ours, theirs = tokenizers
    text = "x =  12\n\n345 <|im_end|> naïve\r\n\t日本語\nend\n" * 5000
    assert ours.encode(text).tolist() == theirs(text).input_ids


@pytest.mark.exhaustive
def test_a_very_long_line_has_the_tokens_of_the_whole(tokenizers):
    ours, theirs = tokenizers
    text = "it's naïve,  12 of them " * 50_000
    assert ours.encode(text).tolist() == theirs(text).input_ids


@pytest.mark.exhaustive
def test_documents_of_gpt2_end_with_its_token(tmp_path):
    def refusals(config):
        return [note for note in config.load().notes if isinstance(note, Undecided)]

    documents, tokenizer = ["one two three"] * 200, pretrained_tokenizer(GPT2)
    tokenize_documents(documents, tmp_path / "new", tokenizer)
    assert (np.fromfile(tmp_path / "new" / "00000.bin", "<u2")[3::4] == 50256).all()
    data = TokensConfig((str(tmp_path / "new"),), context=2).load()
    assert tokenizer.has_tokens_of(data.tokenizer)
    assert not refusals(TokensConfig((str(tmp_path / "new"),), context=2))

    # Version 0.3 knew only the settings in GPT-2's tokenizer_config.json.
    earlier = SubwordTokenizer(tokenizer._tokenizer, json.loads('{"model_max_length": 1024}'))
    tokenize_documents(documents, tmp_path / "old", earlier)
    [refusal] = refusals(TokensConfig((str(tmp_path / "old"),), context=2))
    assert "have no end token between them" in refusal

    # A chat model has the tokens of its base model, but another end token.
    chat = SubwordTokenizer(tokenizer._tokenizer, {"eos_token": "!"})
    (tmp_path / "chat").mkdir()
    write_tokenizer(chat, tmp_path / "chat")
    stated = str(tmp_path / "chat")
    assert not refusals(TokensConfig((str(tmp_path / "new"),), context=2, tokenizer=stated))
