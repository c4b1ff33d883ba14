"""Roles of plays: their number, their splits, and windows that contain a single role."""

import os

import numpy as np
import pytest

import research
from research.data.texts.client_texts import ClientWindows, ScoredOnce, read_speeches, split_texts
from research.data.texts.text import TextConfig
from research.errors import UserError

needs_data = pytest.mark.skipif(
    "RESEARCH_DATA" not in os.environ, reason="RESEARCH_DATA is not set"
)


@needs_data
def test_shakespeare_by_role():
    """McMahan et al. 2017 report 1,146 roles, with 3,564,579 and 870,014 characters. They used
    another edition, so the numbers differ a little."""
    speeches = read_speeches()
    assert len(speeches) == 1347 and sum(map(len, speeches.values())) == 30_913
    roles = split_texts(speeches, 0.2, 0.0)
    assert len(roles) == sum(len(spoken) >= 2 for spoken in speeches.values()) == 1117
    characters = [
        sum(len(getattr(role, split)) for role in roles) for split in ("train", "validation")
    ]
    np.testing.assert_allclose(characters, (3_564_579, 870_014), rtol=0.04)

    config = TextConfig(
        "shakespeare_by_role", tokenizer="character", context=80, validation_fraction=0.2
    )
    dataset = config.load()
    assert dataset.tokenizer is not None and dataset.clients is not None
    assert dataset.specification == config.specification()
    assert dataset.specification.classes == 77 and dataset.specification.shape == (80,)
    assert dataset.test is dataset.validation and dataset.test_is_validation
    assert len(dataset.clients.names) == 1117
    for source, owners in (
        (dataset.train, dataset.clients.train),
        (dataset.validation, dataset.clients.validation),
    ):
        assert len(source) == len(owners)
        assert set(owners) == set(range(1117))  # every role has windows in both splits
    hamlet = dataset.clients.names.index("Hamlet/HAMLET")
    first = int(np.flatnonzero(dataset.clients.train == hamlet)[0])
    text = dataset.tokenizer.decode(dataset.train[first]["inputs"])
    assert text.startswith("[Aside]  A little more than kin, and less than kind.\nNot so, my lord;")


def test_the_last_speeches_of_a_role_are_held_out():
    speeches = {name: [f"{name}{n}" for n in range(count)] for name, count in
                {"a": 1, "b": 2, "c": 3, "d": 14, "e": 15}.items()}  # fmt: skip
    roles = {role.name: role for role in split_texts(speeches, 0.2, 0.0)}
    assert set(roles) == {"b", "c", "d", "e"}
    assert roles["b"] == ("b", "b0\n", "b1\n", "")
    assert roles["c"].train == "c0\nc1\n"
    held_out = [role.validation.count("\n") for role in roles.values()]
    assert held_out == [1, 1, 2, 3]  # a fifth, rounded down, but at least one
    both = split_texts(speeches, 0.2, 0.1)
    assert [role.name for role in both] == ["c", "d", "e"]
    assert both[0] == ("c", "c0\n", "c1\n", "c2\n")
    assert both[2].validation == "e11\ne12\ne13\n" and both[2].test == "e14\n"


def test_the_validation_fraction_must_be_above_0():
    with pytest.raises(
        UserError, match=r"--data.validation-fraction must be more than 0 .* set it to 0\.2"
    ):
        split_texts({"a": ["x", "y"]}, 0.0, 0.0)


@pytest.mark.parametrize(
    ("length", "windows"), [(1, 1), (4, 1), (5, 1), (6, 2), (9, 2), (10, 3), (13, 3)]
)
def test_windows_predict_every_token_except_the_first(length, windows):
    source = ClientWindows([np.arange(length)], context=4)
    assert len(source) == windows
    rows = source.rows(np.arange(windows))
    assert set(rows["targets"].ravel()) | {0} == set(range(length))
    if length >= 5:
        np.testing.assert_array_equal(rows["targets"], rows["inputs"] + 1)
    assert source[0]["inputs"].dtype == np.int32
    np.testing.assert_array_equal(source.targets, rows["targets"])
    with pytest.raises(IndexError):
        source[windows]


def test_an_evaluation_counts_every_token_except_the_first_once():
    texts = [100 * length + np.arange(length) for length in range(14)]
    windows = ClientWindows(texts, context=4)
    rows = ScoredOnce(windows).rows(np.arange(len(windows)))
    expected = np.concatenate([text[1:] for text in texts])
    np.testing.assert_array_equal(rows["targets"][rows["weights"] == 1], expected)
    assert windows.repeated_targets == np.sum(rows["weights"] == 0) > 0


@pytest.mark.parametrize("is_objective", [False, True])
def test_a_loss_function_weighs_each_client_by_its_number_of_targets(is_objective, tmp_path):
    def token(outputs, batch):
        targets = batch["targets"]
        return 0 * outputs.sum() + (targets == letter).sum(), targets.size, {}

    def objective(model, batch, context):
        return token(model(batch["inputs"]), batch)

    (tmp_path / "long.txt").write_text(("a" * 31 + "\n") * 10)
    (tmp_path / "short.txt").write_text("b\n" * 10)
    data = TextConfig(str(tmp_path), context=31, files_are_clients=True, batch=8)
    [letter] = data.load().tokenizer.encode("a")
    model = research.TransformerConfig(width=8, layers=1, heads=1)
    run = research.RunConfig(accept="leaked-validation")  # equal lines give a known loss
    experiment = research.Experiment(model=model, data=data, loss=token, run=run)
    if is_objective:
        experiment = research.Experiment(model=model, data=data, objective=objective, run=run)
        with pytest.raises(UserError, match="targets twice.*accept uneven-examples"):
            research.Stepper(experiment)
        experiment = experiment.replace(independent_examples=True)
    stepper = research.Stepper(experiment)
    # The held-out lines have 30 targets `a`, and a line feed each.
    assert stepper.evaluate()["loss"] == pytest.approx(30 / 32)


def test_a_window_contains_a_single_role_and_short_texts_are_repeated():
    texts = [np.full(9, 1), np.array([2, 3], np.uint8), np.full(30, 4)]
    source = ClientWindows(texts, context=4)
    assert source.owners.tolist() == [0, 0, 1] + [2] * 8
    rows = source.rows(np.arange(len(source)))
    assert rows["inputs"][2].tolist() == [2, 3, 2, 3] and rows["targets"][2].tolist() == [
        3,
        2,
        3,
        2,
    ]
    for role, value in ((0, 1), (2, 4)):
        assert set(rows["inputs"][source.owners == role].ravel()) == {value}
        assert set(rows["targets"][source.owners == role].ravel()) == {value}


def test_each_file_is_a_client(tmp_path):
    for name in ("one", "two"):
        (tmp_path / f"{name}.txt").write_text(f"{name}\n" * 10)
    (tmp_path / "short.txt").write_text("a single line")
    data = TextConfig(str(tmp_path), context=4, files_are_clients=True).load()
    assert data.clients is not None and data.tokenizer is not None
    assert data.clients.names == ("one.txt", "two.txt")
    assert data.clients.train.tolist() == [0] * 9 + [1] * 9
    rows = data.validation.rows(np.arange(len(data.validation)))["inputs"]
    assert [data.tokenizer.decode(row) for row in rows] == ["one\n", "two\n"]
    with pytest.raises(UserError, match="none of the 1 clients has 2 lines of text"):
        TextConfig(str(tmp_path / "short.txt"), files_are_clients=True).load()


def test_a_folder_with_other_files_names_the_pattern_for_them(tmp_path):
    (tmp_path / "GPL-3").write_text("text")
    with pytest.raises(UserError, match=r"has no .txt, .py, .md files: .* '.*/\*'"):
        TextConfig(str(tmp_path)).load()
