"""Each form of a preference pair gives the tokens that `--data chat` gives its two answers."""

import numpy as np
import pytest

from research import ChatConfig, PreferenceConfig
from research.data.tokenizers.tokenizer import SubwordTokenizer
from research.errors import UserError
from tests.data.texts.test_chat import tokenizer, write  # noqa: F401

EARLIER = [{"role": "user", "content": "What follows 1?"}, {"role": "assistant", "content": "2"}]
QUESTION = [*EARLIER, {"role": "user", "content": "What follows 2?"}]
GOOD = [{"role": "assistant", "content": "It is 3."}]
BAD = [{"role": "assistant", "content": "4"}]
FORMS = {
    "explicit": {"prompt": QUESTION, "chosen": GOOD, "rejected": BAD},
    "implicit": {"chosen": QUESTION + GOOD, "rejected": QUESTION + BAD},
    "texts": {
        "prompt": "What follows 2?",
        "history": EARLIER,
        "chosen": "It is 3.",
        "rejected": "4",
    },
    "repeated": {
        "prompt": "What follows 1?",
        "messages": QUESTION + GOOD,
        "chosen": QUESTION + GOOD,
        "rejected": QUESTION + BAD,
    },
    "beside the whole chat": {"messages": QUESTION + GOOD, "chosen": "It is 3.", "rejected": "4"},
    "sharegpt": {
        "conversations": [{"from": x["role"], "value": x["content"]} for x in QUESTION],
        "chosen": {"from": "gpt", "value": "It is 3."},
        "rejected": {"from": "gpt", "value": "4"},
    },
}


@pytest.fixture
def first_row(tmp_path, tokenizer):  # noqa: F811
    def first_row(kind, record, context=96):
        source = write(tmp_path / "records.jsonl", [record] * 2)
        return kind(source, str(tokenizer), context=context, batch=1, pack=False).load().train[0]

    return first_row


@pytest.mark.parametrize("form", FORMS)
def test_only_the_last_answers_count(form, first_row):
    pair = first_row(PreferenceConfig, FORMS[form])
    for prefix, answer in (("", GOOD), ("rejected_", BAD)):
        chat = first_row(ChatConfig, {"prompt": QUESTION, "completion": answer})
        for name in ("inputs", "targets"):
            np.testing.assert_array_equal(pair[prefix + name], chat[name])


def test_two_texts_count_from_their_first_difference(first_row, tokenizer):  # noqa: F811
    pair = first_row(
        PreferenceConfig, {"chosen": "What follows? It is", "rejected": "What follows? You"}
    )
    decode = SubwordTokenizer.of_folder(tokenizer).decode
    answers = [decode(pair[name][pair[name] >= 0]) for name in ("targets", "rejected_targets")]
    assert answers == [" It is<end>", " You<end>"]


def test_the_context_has_room_for_a_long_rejected_answer(first_row):
    pair = first_row(PreferenceConfig, FORMS["texts"] | {"rejected": "It is 4. " * 200}, None)
    assert (pair["rejected_targets"] >= 0).sum() > 512


def test_a_record_without_both_answers_is_refused(first_row):
    with pytest.raises(UserError, match="line 1 .*has no `rejected` answer"):
        first_row(PreferenceConfig, {"prompt": "What follows 2?", "chosen": "3"})


def test_two_answers_without_their_question_are_refused(first_row):
    with pytest.raises(UserError, match="has no `prompt`.*among problem"):
        first_row(PreferenceConfig, {"problem": "What follows 2?", "chosen": "3", "rejected": "4"})
