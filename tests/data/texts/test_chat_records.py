"""Every part of a record is learned, masked or counted as left out, and a tuned model stops."""

import hashlib
import json
import math
from dataclasses import replace
from datetime import date, timedelta

import numpy as np
import pyarrow as pa
import pyarrow.parquet
import pytest
from flax import nnx
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors

import research
from research import ChatConfig, Experiment, RunConfig, TextConfig, TransformerConfig
from research.algorithms import DPSGD, FedAvg
from research.data import Natural, SubwordTokenizer
from research.data.corpus import documents
from research.data.corpus.tokenize import tokenize_files
from research.data.readers.parquet_file import stored_rows
from research.data.texts import chat, chat_template
from research.data.texts.chat_template import ChatTemplate, with_template
from research.data.texts.conversations import to_conversation
from research.data.tokenizers.tokenizer import write_tokenizer
from research.deployment.federation.deployable import deployable
from research.errors import UserError
from research.experiment import HuggingFace, LoRA
from research.models import huggingface
from research.models.sampling.generation import Sampling
from research.models.specification import Specification
from research.recipe.evaluation.totals import text_metrics
from research.runs.preparation.prepare import without_small_files
from research.runs.preparation.pretrained import with_known_base
from research.runs.results.sample import sample
from tests.releases.stored import edit, use_one_device

SPECIAL = ["<s>", "</s>", "<turn>", "<call>", "<user>", "<tool>", "<assistant>"]
BEGIN, END, TURN = 256, 257, 258
TINY = TransformerConfig(layers=1, width=16, heads=2, max_context=64)

QUESTION, ANSWER = {"role": "user", "content": "Up?"}, {"role": "assistant", "content": "Yes."}
CALLS = (
    "{% for c in m.tool_calls %}{{ c.function.name }}{{ c.function.arguments | tojson }}"
    "{% endfor %}"
)


def template(turn="{{ m.content | trim }}" + CALLS + "<turn>", start="{{ tools | tojson }}"):
    prompt = "{{ '<assistant>' if add_generation_prompt else '' }}"
    return start + "{% for m in messages %}<{{ m.role }}>" + turn + "{% endfor %}" + prompt


def tokenizer_with(text=None, begins=True):
    """Returns a tokenizer with a token for each byte, whose texts end with `</s>`."""
    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    core = Tokenizer(models.BPE({letter: number for number, letter in enumerate(letters)}, []))
    core.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    core.decoder = decoders.ByteLevel()
    core.add_special_tokens(SPECIAL)
    if begins:
        core.post_processor = processors.TemplateProcessing("<s> $A", None, [("<s>", BEGIN)])
    settings = {"bos_token": "<s>", "eos_token": "</s>", "chat_template": text or template()}
    return SubwordTokenizer(core, settings)


def learned(messages, text=None):
    """Returns the text of all targets, and the names of what the template has left out."""
    tokenizer = tokenizer_with(text)
    renderer = ChatTemplate(tokenizer)
    tokens, is_target = renderer.tokens(to_conversation({"messages": messages}, "line 1"))
    return tokenizer.decode(tokens[is_target]), [*map(str, renderer.omitted)]


def call(arguments, name="lift"):
    calls = [{"type": "function", "function": {"name": name, "arguments": arguments}}]
    return {"role": "assistant", "content": "", "tool_calls": calls}


def calls(*lists, **keys):
    """Returns an answer with a call for each of the `lists` of arguments, with further `keys`."""
    return call({}) | {"tool_calls": [call(each)["tool_calls"][0] | keys for each in lists]}


def span(first, last, train):
    return {"begin_offset": first, "end_offset": last, "train": train}


@pytest.fixture
def home(tmp_path, monkeypatch):
    """Makes a folder the current one. It has the tokenizer in `model`."""
    use_one_device(monkeypatch)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "model").mkdir()
    write_tokenizer(tokenizer_with(), tmp_path / "model")
    return tmp_path


def write(home, rows, name="rows.jsonl"):
    (home / name).write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(home / name)


def chats(home, rows, **settings):
    return ChatConfig(write(home, rows), str(home / "model"), batch=2, **settings)


def numbered(answer=ANSWER):
    return [{"messages": [QUESTION | {"content": f"{number}?"}, answer]} for number in range(40)]


# Calls and stored forms ---------------------------------------------------------------------------


@pytest.mark.parametrize("arguments", [{"to": "ü"}, '{"to": "ü"}'])
@pytest.mark.parametrize("spelling", ["{{ a | tojson }}", "{{ '' + a }}"])
def test_arguments_are_learned_as_json_in_any_form(arguments, spelling):
    turn = "{{ m.content }}{% for c in m.tool_calls %}{% set a = c.function.arguments %}"
    text = template(turn + spelling + "{% endfor %}<turn>")
    assert learned([QUESTION, call(arguments)], text) == ('{"to": "ü"}<turn>', [])


def test_arguments_that_were_encoded_twice_are_learned_without_escapes():
    assert learned([QUESTION, call(json.dumps('{"to": 1}'))])[0] == 'lift{"to": 1}<turn>'


@pytest.mark.parametrize("arguments", [[1, 2], None, "[n for n in range(2)]"])
def test_json_text_that_is_no_object_is_the_plain_record(arguments):
    text = arguments if isinstance(arguments, str) else json.dumps(arguments).replace(" ", "")
    assert learned([QUESTION, call(text)])[0] == f"lift{json.dumps(arguments)}<turn>"


def test_half_of_a_character_in_json_text_is_read_as_in_a_record():
    assert learned([QUESTION, call('{"to": "\\ud83d"}')])[0] == 'lift{"to": "\ufffd"}<turn>'


def test_a_result_may_repeat_the_arguments_as_python_spells_them():
    result = {"role": "tool", "content": "no way for {'to': 1}"}
    assert learned([QUESTION, call('{"to": 1}'), result])[0] == 'lift{"to": 1}<turn>'


def test_a_completion_has_the_forms_of_any_message():
    answer = {"role": "assistant", "function_call": {"name": "lift", "arguments": {}}}
    pair = to_conversation({"prompt": [QUESTION], "completion": [answer]}, "line 1")
    assert pair.messages[1]["tool_calls"] == call({})["tool_calls"]


def test_each_tool_may_be_json_text():
    row = {"messages": [QUESTION, ANSWER], "tools": ['{"name": "lift"}']}
    assert to_conversation(row, "line 1").variables == {"tools": [{"name": "lift"}]}


def test_json_text_does_not_become_the_spelling_of_python():
    text = template().replace("arguments | tojson", "arguments")
    assert learned([QUESTION, call('{"up": true}')], text)[0] == 'lift{"up": true}<turn>'


@pytest.mark.parametrize(
    ("answer", "message"),
    [
        (call('{"to": '), "line 1 has `arguments` that are no JSON"),
        (calls({}, train=False), "line 1 excludes a call from the loss"),
        (calls({}, function={"name": "f", "train": False}), "line 1 excludes a call"),
        (call({}) | {"content": None, "train_detail": [span(0, 1, False)]}, "inside the text"),
        (ANSWER | {"train": "no"}, "line 1 has the `train` 'no': use 0 or 1"),
        (ANSWER | {"train_detail": [{"train": False}]}, "line 1 has a wrong `train_detail`"),
        (ANSWER | {"train_detail": [{"begin_offset": -2, "end_offset": 3}]}, "inside the text"),
    ],
)
def test_wrong_arguments_and_flags_are_refused(answer, message):
    with pytest.raises(UserError, match=message):
        learned([QUESTION, answer])


def test_arrow_gives_the_tokens_of_the_plain_records(home):
    rows = [
        {"messages": [QUESTION, call({key: 1})], "tools": [{"name": "lift", "of": {key: "int"}}]}
        for key in "aba"
    ]
    config = chats(home, rows, pack=False)
    table = pa.Table.from_pylist(rows)  # gives every object the keys of all
    pyarrow.parquet.write_table(table, home / "nulls.parquet")
    texts = pa.array([[*map(json.dumps, row["messages"])] for row in rows])
    table = table.set_column(0, "messages", texts.cast(pa.list_(pa.json_())))  # as `datasets` does
    pyarrow.parquet.write_table(table, home / "json.parquet")
    for name in ("nulls.parquet", "json.parquet"):
        inputs = replace(config, source=name).load().train.inputs
        np.testing.assert_array_equal(inputs, config.load().train.inputs)


def test_arrow_leaves_no_nulls_in_a_map(tmp_path):
    rows = [{"properties": {"a": {"type": "int"}, "b": {"enum": "x"}}}]
    kind = pa.map_(pa.string(), pa.struct({"type": pa.string(), "enum": pa.string()}))
    table = pa.Table.from_pylist(rows, pa.schema({"properties": kind}))
    pyarrow.parquet.write_table(table, tmp_path / "rows.parquet")
    assert [*stored_rows(tmp_path / "rows.parquet")] == rows


def test_the_files_of_datasets_give_the_tokens_of_json_lines(home):
    datasets = pytest.importorskip("datasets")
    rows = [
        {"messages": [QUESTION, call({"a": 1, "b": None})], "tools": [{"name": "lift"}]},
        {"messages": [QUESTION, call({"b": [1.5], "a": "1"})], "tools": [{"of": {"a": "int"}}]},
        {"messages": [QUESTION, ANSWER | {"content": [NO, YES]}]},
        {"prompt": "When?", "completion": "2024-01-05"},  # Arrow takes it for a time
    ]
    config = chats(home, 2 * rows, pack=False)
    expected = config.load().train
    stored = datasets.Dataset.from_json(config.source, cache_dir=str(home / "cache"))
    stored.save_to_disk(home / "saved")
    stored.to_parquet(home / "rows.parquet")
    for name in ("saved", "rows.parquet"):
        found = replace(config, source=name).load().train
        np.testing.assert_array_equal(found.inputs, expected.inputs)
        np.testing.assert_array_equal(found.targets, expected.targets)


# Flags --------------------------------------------------------------------------------------------


NO, YES = {"type": "text", "text": " no", "train": False}, {"type": "text", "text": " yes"}


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({"masked": True}, ""),
        ({"masked": False, "train": False}, ""),
        ({"content": [NO, YES, NO]}, " yes<turn>"),
        ({"content": [{"type": "text", "value": "no", "loss_weight": 0}, YES]}, " yes<turn>"),
        ({"content": "no yes", "train_detail": [span(0, 1, False)]}, " yes<turn>"),
        ({"content": "no yes no", "train_detail": [span(3, 5, True)]}, "yes<turn>"),
        ({"thinking": [NO, YES]}, " yesYes.<turn>"),
    ],
)
def test_flags_choose_what_is_learned(flags, expected):
    text = template("{{ m.thinking }}{{ m.content | trim }}<turn>")
    messages = [QUESTION | {"content": "no yes"}, ANSWER | flags, QUESTION, ANSWER]
    assert learned(messages, text) == (expected + "Yes.<turn>", [])


def test_train_adds_a_question_and_weight_does_not():
    assert learned([QUESTION | {"train": True}, ANSWER])[0] == "Up?Yes.<turn>"
    assert learned([QUESTION | {"weight": 1}, ANSWER])[0] == "Yes.<turn>"


# Omissions ----------------------------------------------------------------------------------------

ONLY_TALK = (
    "{% for m in messages if m.role in ('user', 'assistant') %}<{{ m.role }}>{{ m.content }}"
    "{{ m.tool_calls[0].function.name if m.tool_calls else '' }}<turn>{% endfor %}"
    "{{ '<assistant>' if add_generation_prompt else '' }}"
)


@pytest.mark.parametrize(
    ("messages", "omitted"),
    [
        # The words of these two also stand in the question.
        ([QUESTION | {"role": "system"}, QUESTION, ANSWER], "`content` of system messages"),
        ([QUESTION, ANSWER | {"thinking": "Up?"}], "`thinking` of assistant messages"),
        ([QUESTION | {"role": "developer"}, QUESTION, ANSWER], "`content` of developer messages"),
        ([QUESTION, ANSWER | {"in_loss": False, "notes": []}], "`in_loss` of assistant messages"),
        ([QUESTION, ANSWER | {"content": [YES | {"skip": True}]}], "`skip` of parts"),
        ([QUESTION, call({"to": 1})], "`arguments` of calls"),
        ([QUESTION, calls({}, {})], "`tool_calls` of assistant messages"),
        ([QUESTION, calls({}, note="x")], "`note` of calls"),
        ([QUESTION, calls({}, function={"name": "f", "input": {"to": 1}})], "`input` of calls"),
        (
            [QUESTION, calls({}) | {"function_call": {"name": "f"}}],
            "`function_call` of assistant messages",
        ),
        ([QUESTION, ANSWER | {"content": [YES | {"in_loss": False}]}], "`in_loss` of parts"),
        ([QUESTION, ANSWER | {"content": [YES | {"type": "thinking"}]}], "`type` of parts"),
        (
            [QUESTION, ANSWER | {"train_detail": [span(0, 1, True) | {"learn": False}]}],
            "`learn` of ranges",
        ),
        ([{"from": "human", "value": "a", "content": "b"}, ANSWER], "`value` of user messages"),
    ],
)
def test_what_a_template_leaves_out_is_found(messages, omitted):
    assert learned(messages, ONLY_TALK)[1] == [f"the {omitted}"]


@pytest.mark.parametrize(
    ("turn", "omitted"),
    [
        ("{{ m.content.split('|')[-1] }}" + CALLS, ["the `content` of user messages"]),
        (
            "{{ m.content }}{{ m.tool_calls[-1] | tojson if m.tool_calls else '' }}",
            ["the `tool_calls` of assistant messages"],
        ),
        ("{{ m.content | tojson }}" + CALLS, []),  # escapes lose nothing
    ],
)
def test_a_template_that_keeps_only_the_last_part_is_found(turn, omitted):
    answer = calls({"to": 1}, {"to": 2}) | {"content": 'Say "yes".'}
    messages = [QUESTION | {"content": "lost|kept"}, answer]
    assert learned(messages, template(turn + "<turn>"))[1] == omitted


@pytest.mark.parametrize("answers", [[{"to": 1, "by": 2}], [{"to": 1}, {"by": 2}]])
def test_a_template_that_drops_some_arguments_is_found(answers):
    text = template().replace("arguments | tojson", "arguments.to")
    assert learned([QUESTION, calls(*answers)], text)[1] == ["the `arguments` of calls"]


@pytest.mark.parametrize(
    ("answer", "omitted"),
    [
        (calls({}, arguments={"to": 1}), ["the `arguments` of calls outside their `function`"]),
        (calls({"to": 1}, arguments={"to": 1}), []),
        (ANSWER | {"from": "human"}, ["the `from` of messages with another `role`"]),
        (ANSWER | {"from": "GPT"}, []),
        ({"from": "function_call", "value": '{"name": "lift", "arguments": {}}'}, []),
    ],
)
def test_a_second_spelling_is_left_out_unless_it_agrees(answer, omitted):
    assert learned([QUESTION, answer])[1] == omitted


ONLY_CONTENT = template("{{ m.content }}<turn>", start="")


def test_a_refusal_counts_once_what_the_same_conversations_lose(home):
    row = {"messages": [QUESTION, call({"to": 1}), QUESTION, ANSWER], "tools": [{"name": "lift"}]}
    rows = [*numbered(), row, *numbered(ANSWER | {"thinking": "Hm."})[:2]]
    [note] = chats(home, rows, context=32, template_text=ONLY_CONTENT).load().notes
    assert note.replace(f"{home}/", "") == (
        "the chat template leaves out the `thinking` of assistant messages in 2 of 43 "
        "conversations, as in line 42 of rows.jsonl; it leaves out the `tool_calls` of assistant "
        "messages and the `tools` in 1 of 43 conversations, as in line 41 of rows.jsonl: remove "
        "them, or give another --data.template"
    )


def test_a_run_refuses_omitted_text_until_it_is_accepted(home):
    def start(answer, accept=(), **options):
        run = RunConfig(steps=0, accept=accept, tensorboard=False, public_tokenizer=True)
        data = chats(home, numbered(answer), context=32, validation_fraction=0.3)
        return research.Stepper(Experiment(TINY, data, run=run, **options))

    with pytest.raises(UserError, match="`thinking` .* 40 of 40 .* line 1 .*accept omitted-text"):
        start(ANSWER | {"thinking": "Hm."})
    start(ANSWER | {"thinking": "Hm."}, "omitted-text")
    # In a private run, an export must not show whether a record had such a text.
    private = start(ANSWER, "omitted-text", algorithm=DPSGD())
    assert "omitted-text" in [risk.name for risk in private._run.risks]
    [note] = start(ANSWER | {"name": "Ada"})._run.setup.data.notes
    assert "leaves out the `name` of assistant messages in 40 of 40" in note


# The end of a turn --------------------------------------------------------------------------------

MARKED = "{% if m.role == 'assistant' %}{% generation %}{{ m.content }}{% endgeneration %}"
THOUGHT = "{{ m.reasoning_content ~ '<turn>' if m.reasoning_content else '' }}"


@pytest.mark.parametrize(
    ("turn", "ends", "expected"),
    [
        ("{{ m.content }}<turn>\n", "<turn>", "Yes.<turn>\nYes.<turn>\n"),
        (MARKED + "{% else %}{{ m.content }}{% endif %} <turn>", "<turn>", 2 * "Yes. <turn>"),
        # As GLM: the next turn's first token is the end.
        ("{{ m.content }}" + CALLS, "<user><tool>", 2 * "Yes.<user>"),
        # As OLMo 3: the last answer has another end.
        ("{{ m.content }}{{ '</s>' if loop.last else '<turn>' }}", "<turn>", "Yes.<turn>Yes.</s>"),
        # As gpt-oss: `<turn>` also follows the thoughts, so generation must go on after it.
        (
            THOUGHT
            + "{{ m.content }}"
            + CALLS
            + "{{ '<call>' if m.tool_calls else '<turn></s>' }}",
            "<call>",
            2 * "Yes.<turn></s>",
        ),
    ],
)
def test_the_end_of_a_turn_is_a_target_and_a_stop(turn, ends, expected):
    text = template(turn)
    assert learned(2 * [QUESTION, ANSWER], text)[0] == expected
    tokenizer = with_template(tokenizer_with(), None, text)
    assert tokenizer.decode(sorted({*tokenizer.ends()})) == "</s>" + ends


def test_an_empty_answer_between_marks_is_its_end():
    text = template(MARKED + "{% else %}{{ m.content }}{% endif %}<turn>")
    assert learned([QUESTION, ANSWER | {"content": ""}], text)[0] == "<turn>"


ENDS_AFTER_MARKS = template(MARKED + "{% else %}{{ m.content }}{% endif %}<turn>")


@pytest.mark.parametrize("text", [ONLY_CONTENT, ENDS_AFTER_MARKS], ids=["plain", "marks"])
@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (call({"to": 1}) | {"content": None}, ""),
        (ANSWER | {"content": "", "thinking": "Hm."}, ""),
        (call({"to": 1}) | {"content": "Wait."}, "Wait.<turn>"),
        (ANSWER | {"content": "", "name": "Ada"}, "<turn>"),
    ],
)
def test_a_turn_that_the_template_has_emptied_has_no_target(text, answer, expected):
    messages = [QUESTION, answer, QUESTION, ANSWER, QUESTION, answer]
    assert learned(messages, text)[0] == f"{expected}Yes.<turn>{expected}"


def test_a_template_that_reads_only_parts_has_emptied_a_plain_text():
    text = template("{{ m.content[0].text }}<turn>")  # as Idefics, it raises for an empty text
    assert learned([QUESTION, ANSWER], text)[0] == ""


@pytest.mark.parametrize("content", ["Write </s> there.", "Write <turn>", "<user>"])
@pytest.mark.parametrize(
    ("text", "end"),
    [
        (ONLY_CONTENT, "<turn>"),
        (ENDS_AFTER_MARKS, "<turn>"),
        (template("{{ m.content }}"), "<user>"),
    ],
    ids=["plain", "marks", "as GLM"],
)
def test_an_end_token_inside_an_answer_does_not_end_its_turn(text, end, content):
    assert learned(2 * [QUESTION, ANSWER | {"content": content}], text)[0] == 2 * (content + end)


def test_an_export_stops_if_its_base_lists_no_end(tmp_path):
    tokenizer = tokenizer_with(template("{{ m.content }}</s>"))
    tokenizer.settings["generation_config"] = {"do_sample": True}
    write_tokenizer(with_template(tokenizer, None, ""), tmp_path)
    assert json.loads((tmp_path / "generation_config.json").read_text())["eos_token_id"] == [END]


def test_a_template_that_shows_the_time_keeps_its_answers():
    text = template(start="{{ strftime_now('%f') }}")  # microseconds
    assert learned(2 * [QUESTION, ANSWER], text) == (2 * "Yes.<turn>", [])


class Tomorrow(date):
    @classmethod
    def today(cls):
        return date.today() + timedelta(days=1)


def wait_a_day(monkeypatch):
    for module in (chat, chat_template):
        monkeypatch.setattr(module, "date", Tomorrow)


def first_text(config):
    data = config.load()
    return data.tokenizer.decode(data.train.inputs[0])


DATED = template(start="{{ strftime_now('%Y-%m-%d') }}")


def test_prepared_chats_keep_the_date_of_their_template(home, monkeypatch):
    given = chats(home, numbered(), context=32, template_text=DATED)
    prepared = without_small_files(given)
    wait_a_day(monkeypatch)
    assert first_text(prepared).startswith(prepared.template_date)
    assert first_text(prepared) != first_text(given)
    assert without_small_files(chats(home, numbered())).template_date is None
    fedavg = FedAvg(partition=Natural(), clients_per_round=2)
    across_owners = Experiment(TINY, given, algorithm=fedavg)
    assert deployable(across_owners, sites=2).data.template_date == str(Tomorrow.today())
    with pytest.raises(UserError, match="--data.template-date soon is no date"):
        replace(given, template_date="soon").load()


@pytest.mark.exhaustive
def test_a_run_continues_with_the_date_of_its_first_day(home, monkeypatch):
    data = chats(home, numbered(), context=32, template_text=DATED)
    run = RunConfig(steps=1, directory="run", tensorboard=False, sample_tokens=0)
    text = first_text(research.train(Experiment(TINY, data, run=run)).experiment.data)
    wait_a_day(monkeypatch)
    resumed = research.resume("run", {"data.batch": 1, "run.steps": 2})
    assert first_text(resumed.experiment.data) == text
    changed = Experiment(TINY, replace(data, batch=1), run=replace(run, steps=2))
    repeated = research.train(changed, if_exists="resume")
    assert first_text(repeated.experiment.data) == text
    # A run of an earlier release has no date, and keeps that of its next start.
    edit(home / "run" / "config.json", lambda config: config["data"].pop("template_date"))
    assert research.resume("run", steps=3).experiment.data.template_date == str(Tomorrow.today())


def test_a_template_without_special_tokens_gets_the_end_of_texts():
    text = "{% for m in messages %}{{ m.content }};{% endfor %}"
    assert learned([QUESTION, ANSWER], text)[0] == "Yes.;</s>"


def publish(home, tied, reserved_rows):
    """Writes a base model. The rows of the tokens from `TURN` on are nearly equal, or random."""
    model, shapes = replace(TINY, tied_head=tied), Specification((64,), 256 + len(SPECIAL))
    weights = nnx.to_pure_dict(nnx.state(model.build(shapes, nnx.Rngs(0)), nnx.Param))
    rows = np.random.default_rng(0).normal(0, 0.3, (shapes.outputs, 16)).astype(np.float32)
    if reserved_rows == "equal":
        rows[TURN:] = rows[TURN] + rows[TURN:] / 100
    weights |= {"embedding": rows} if tied else {"head": rows.T}
    huggingface.export(model, shapes, weights, home / "model", {"eos_token_id": END})
    data = chats(home, numbered(), context=32)
    return Experiment(HuggingFace(str(home / "model")), data, adapter=LoRA())


@pytest.mark.parametrize(
    ("tied", "rows", "trained"),
    [(True, "equal", ("embedding",)), (False, "equal", ("head",)), (True, "random", ())],
)
def test_lora_trains_the_output_layer_only_for_an_unlearned_end(home, tied, rows, trained):
    assert with_known_base(publish(home, tied, rows)).adapter.trained == trained


def test_lora_finds_the_output_layer_of_a_converted_model(home):
    pytest.importorskip("torch")
    from transformers import GPTNeoXConfig, GPTNeoXForCausalLM

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
    base = GPTNeoXForCausalLM(GPTNeoXConfig(vocab_size=263, num_attention_heads=1, **sizes))
    base.get_output_embeddings().weight.data[TURN:] = 0
    base.save_pretrained(home / "model")
    data = chats(home, numbered(), context=32)
    setup = research.prepare(Experiment(HuggingFace(str(home / "model")), data, adapter=LoRA()))
    trained = setup.training.engine.single.abstract_state.parameters["network"]
    assert [name for name in trained if name != "gpt_neox"] in (["embed_out"], ["lm_head"])


def test_a_base_model_learns_to_stop_with_lora(home):
    experiment = publish(home, False, "equal").replace(steps=60, tensorboard=False, sample_tokens=0)
    optimizer = research.AdamW(learning_rate=0.03, warmup_steps=0)
    folder = research.train(replace(experiment, optimizer=optimizer))
    assert research.evaluate(folder)["loss"] < math.log(2) / 5  # one of 5 targets is the end
    assert sample(folder, ["7?"], 20, Sampling(temperature=0)) == ["Yes."]
    exported = research.export(folder, "tuned")
    for name in ("config.json", "generation_config.json"):
        assert json.loads((exported / name).read_text())["eos_token_id"] == [END, TURN]


# The batch and the context ------------------------------------------------------------------------


def test_a_default_batch_shrinks_to_the_sequences_of_a_few_chats(home):
    data = ChatConfig(write(home, numbered()[:6]), str(home / "model"), context=32, pack=False)
    assert research.prepare(Experiment(TINY, data)).experiment.data.batch == 4  # of 5 sequences


def test_a_run_that_cannot_choose_its_context_asks_for_it(home):
    rows = [*numbered(), {"prompt": 600 * "x", "completion": "Yes."}]
    private = Experiment(replace(TINY, max_context=None), chats(home, rows), algorithm=DPSGD())
    with pytest.raises(UserError, match="after token 512.*state --data.context"):
        research.prepare(private)
    stated = research.prepare(private.replace({"data.context": 16}))
    assert stated.data.specification.shape == (16,)
    across_owners = replace(private, algorithm=FedAvg(partition=Natural(), clients_per_round=2))
    with pytest.raises(UserError, match="state --data.context"):
        deployable(across_owners, sites=2)


@pytest.mark.exhaustive
def test_the_epsilon_of_a_run_does_not_cover_the_steps_of_an_own_loop(home):
    settings = RunConfig(steps=1, tensorboard=False, sample_tokens=0, public_tokenizer=True)
    data = chats(home, numbered(), context=32, validation_fraction=0.3)
    run = research.train(Experiment(TINY, data, algorithm=DPSGD(), run=settings))
    research.export(run, "private")
    with pytest.raises(UserError, match="nothing shows .* without the private data"):
        research.export(run, "continued", module=run.module)


# Documents ----------------------------------------------------------------------------------------

DOCUMENTS = [f"Report {number} of many." for number in range(100, 140)]


@pytest.mark.parametrize("options", [{}, {"unit": "document"}, {"files_are_clients": True}])
@pytest.mark.parametrize("begins", [True, False])
def test_documents_begin_as_in_transformers(home, options, begins):
    write_tokenizer(tokenizer := tokenizer_with(begins=begins), home / "model")
    source = write(home, [{"text": text} for text in DOCUMENTS])
    data = TextConfig(source, "model", context=24, **options).load()
    text = tokenizer.decode(data.train[0]["inputs"])
    assert text.startswith("<s>Report 1" if begins else "Report 1")
    assert text.count("<s>") == begins * text.count("Re")


def test_a_token_that_only_ends_texts_begins_no_document():
    tokenizer = tokenizer_with(begins=False)
    tokenizer._tokenizer.post_processor = processors.TemplateProcessing(
        "$A <s>", None, [("<s>", BEGIN)]
    )
    assert tokenizer.first_token is None


@pytest.mark.parametrize("name", ["</s>", None], ids=["another one, as in XGLM", "none"])
def test_the_first_token_need_not_be_named_bos(name):
    tokenizer = tokenizer_with()
    tokenizer.settings["bos_token"] = name
    assert tokenizer.first_token == BEGIN


def test_a_corpus_has_the_first_token_once_for_each_document(home, monkeypatch):
    monkeypatch.setattr(documents, "PART_BYTES", 4)
    (home / "a.txt").write_text("one\ntwo\nsix\n")
    write(home, [{"text": "b"}, {"text": "<s>c"}], "b.jsonl")
    tokenize_files(["a.txt", "b.jsonl"], home / "tokens", tokenizer_with(), workers=1)
    files = sorted((home / "tokens").glob("*.bin"))
    tokens = np.concatenate([np.fromfile(file, "<u2") for file in files])
    assert tokenizer_with().decode(tokens) == "<s>one\ntwo\nsix\n</s><s>b</s><s>c</s>"


def test_bits_per_byte_count_no_name_of_a_token(home):
    data = chats(home, numbered()).load()
    bits = text_metrics(math.log(2), data, batch=2, limit=0)["bits_per_byte"]
    assert bits == pytest.approx(5 / 4)  # one bit for each of the 4 bytes of "Yes.", and the end


@pytest.mark.parametrize(
    ("answer", "is_read_anew"),
    [
        (ANSWER | {"weight": 1, "train": True}, False),
        (ANSWER | {"weight": 1, "train": False}, True),  # the weight decided
        ({"from": "gpt", "value": "Yes.", "content": "Yes."}, False),
        ({"from": "gpt", "value": "No.", "content": "Yes."}, True),  # the value was learned
        (call({"a": 1}) | {"function_call": {"name": "drop", "arguments": {}}}, True),
        (ANSWER | {"reasoning_content": [{"type": "text", "text": "Hm."}]}, True),
    ],
)
def test_the_digest_of_a_file_changes_with_the_meaning_of_its_messages(home, answer, is_read_anew):
    data = chats(home, [{"messages": [QUESTION, answer]}, *numbered()], context=32).load()
    assert data.has_digest(hashlib.sha256((home / "rows.jsonl").read_bytes()).hexdigest()) != (
        is_read_anew
    )


@pytest.mark.parametrize(
    ("answer", "is_read_anew"), [(ANSWER, False), (call('{"a": 1}'), False), (call({"a": 1}), True)]
)
def test_the_digest_changes_only_with_the_arguments_of_the_data(home, answer, is_read_anew):
    needs_text = template().replace("c.function.arguments | tojson", "'' + c.function.arguments")
    data = chats(home, numbered(answer), context=32, template_text=needs_text).load()
    of_file = hashlib.sha256((home / "rows.jsonl").read_bytes()).hexdigest()
    assert data.has_digest(of_file) != is_read_anew


@pytest.mark.parametrize(("column", "is_read_anew"), [("created", False), ("completion", True)])
def test_the_digest_of_a_table_changes_if_a_date_is_learned(home, column, is_read_anew):
    """Earlier releases learned `datetime.date(2024, 1, 5)`, and had the digest of that spelling."""
    rows = [{"prompt": "Day?", "completion": "5", column: date(2024, 1, n)} for n in range(1, 29)]
    pyarrow.parquet.write_table(pa.Table.from_pylist(rows), home / "rows.parquet")
    data = ChatConfig(str(home / "rows.parquet"), str(home / "model"), batch=1).load()
    earlier = "".join(json.dumps(row, default=repr) for row in rows)
    assert data.has_digest(hashlib.sha256(earlier.encode()).hexdigest()) != is_read_anew


@pytest.mark.parametrize(
    ("answer", "text", "has_changed"),
    [
        (call({"to": 1}), ONLY_CONTENT, True),
        (ANSWER | {"content": "a</s>b"}, ENDS_AFTER_MARKS, True),
        (ANSWER | {"content": "a</s>b"}, ONLY_CONTENT, False),
    ],
    ids=["emptied", "end was lost", "end was learned"],
)
def test_the_digest_changes_with_the_ends_that_are_targets(home, answer, text, has_changed):
    rows = [{"messages": [QUESTION, answer]}, *numbered()]
    data = chats(home, rows, context=32, template_text=text).load()
    content = (home / "rows.jsonl").read_bytes()
    earlier = [hashlib.sha256(content + mark).hexdigest() for mark in (b"", b"adjusted")]
    assert any(map(data.has_digest, earlier)) != has_changed


def test_a_stored_run_says_why_its_examples_have_changed(home):
    """Earlier releases learned a masked answer, and had the digest of the file alone."""
    first = {"messages": [QUESTION, ANSWER | {"masked": True}, QUESTION, ANSWER]}
    data = chats(home, [first, *numbered()], context=32)
    run = RunConfig(steps=0, directory="run", tensorboard=False, sample_tokens=0)
    research.train(Experiment(TINY, data, run=run))
    digest = hashlib.sha256((home / "rows.jsonl").read_bytes()).hexdigest()
    edit(home / "run" / "data.json", lambda stored: stored.update(digest=digest))
    with pytest.raises(UserError, match="flags, nulls and .*accept changed-examples"):
        research.resume("run", steps=1)
