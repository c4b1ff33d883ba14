"""ε holds only with a tokenizer that is known to be made without the private text."""

import shutil
from dataclasses import replace

import numpy as np
import pytest
from huggingface_hub import constants

import research
from research.algorithms import DPSGD
from research.data import ByteTokenizer, SubwordTokenizer
from research.data.privacy_units import VOCABULARY
from research.data.tokenizers.tokenizer import write_tokenizer
from research.privacy.origins import PUBLIC_TOKENIZER, PUBLIC_WEIGHTS, unknown_reason
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import read_json
from research.runs.origins.gathering import complete_origins, gather_origins
from research.runs.preparation.prepare import prepare
from research.runs.preparation.pretrained_inputs import with_fixed_start
from research.runs.storage.guarantee import judge
from research.runs.storage.origin_list import origins_of, write_origins
from research.tools.cli.main import main
from tests.laws import test_sensitivity_from_files as files
from tests.releases.stored import edit, unpack

PLAIN = research.Experiment(
    model=research.TransformerConfig(layers=1, width=8, heads=1),
    data=research.TextConfig("private.txt", context=8, batch=2),
    mesh=research.MeshConfig(data=1),
    run=research.RunConfig(steps=1, evaluate_batches=1, sample_tokens=0, tensorboard=False),
)
PRIVATE = PLAIN.replace(algorithm=DPSGD(noise_multiplier=2.0))
HUB = "some/model"
SEEN_BY_TOKENIZER = VOCABULARY.reason
UNKNOWN_TOKENIZER = unknown_reason(["the tokenizer"], PUBLIC_TOKENIZER)
UNKNOWN_TEMPLATE = unknown_reason(["the chat template"], PUBLIC_TOKENIZER)
OF_RUN = unknown_reason(["the tokenizer", "the training of `run`"], PUBLIC_WEIGHTS)
OF_BARE = unknown_reason(["the weights in `bare`", "the tokenizer"], PUBLIC_WEIGHTS)
TURNS = "{% for m in messages %}{{ m['content'] }}{% endfor %}"


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """Returns a folder with two texts, and copies of a model whose tokenizer `seen.txt` has taught:
    its `run`, its `export`, a `bare` folder without records, and the Hub's cache."""
    folder = tmp_path_factory.mktemp("tokenizers")
    for name in ("seen", "private"):
        (folder / f"{name}.txt").write_text("".join(f"{name} note {n}\n" for n in range(200)))
    data = research.TextConfig(str(folder / "seen.txt"), "bpe", 264, context=8, batch=2)
    research.export(research.Stepper(PLAIN, data=data).save(folder / "run"), folder / "export")
    records = shutil.ignore_patterns("origins.json")
    shutil.copytree(folder / "export", folder / "bare", ignore=records)
    cached = folder / "hub/models--some--model"
    shutil.copytree(folder / "bare", cached / "snapshots" / ("0" * 40))
    edit(
        cached / "snapshots" / ("0" * 40) / "tokenizer_config.json",
        lambda settings: settings.update(chat_template=TURNS),
    )
    (cached / "refs").mkdir()
    (cached / "refs/main").write_text("0" * 40)
    return folder


@pytest.fixture(autouse=True)
def in_shared_folder(shared, monkeypatch):
    monkeypatch.chdir(shared)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(shared / "hub"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)


@pytest.fixture
def verdict(tmp_path):
    """Returns a function that judges the records of a private run, and compiles nothing."""

    def of_settings(**settings):
        given = PRIVATE.replace(**settings)
        setup = prepare(with_fixed_start(given))
        shutil.rmtree(tmp_path / "run", ignore_errors=True)
        (folder := RunFolder(tmp_path / "run")).create()
        for name, content in (setup.data.files() | {"config": setup.experiment.to_json()}).items():
            folder.write(name, content)
        write_origins(folder.path, gather_origins(given, setup))
        return list(judge(folder, found=()))

    return of_settings


CASES = {
    "bytes": ({}, []),
    "hub": ({"tokenizer": HUB}, []),
    "bare": ({"tokenizer": "bare"}, [UNKNOWN_TOKENIZER]),
    "declared": ({"tokenizer": "bare", "public_tokenizer": True}, []),
    "only-weights-declared": ({"tokenizer": "bare", "public_weights": True}, [UNKNOWN_TOKENIZER]),
    "of-other-text": ({"tokenizer": "export"}, [UNKNOWN_TOKENIZER]),
    "of-same-text": ({"tokenizer": "run", "source": "seen.txt"}, [SEEN_BY_TOKENIZER]),
    "no-excuse": (
        {"tokenizer": "export", "source": "seen.txt", "public_tokenizer": True},
        [SEEN_BY_TOKENIZER],
    ),
    "with-its-run": ({"initialize_from": "run"}, [OF_RUN]),
    "with-its-public-run": ({"initialize_from": "run", "public_weights": True}, []),
    "with-its-export": ({"model": research.HuggingFace("export")}, [OF_RUN]),
    "with-weights-of-the-hub": ({"model": research.HuggingFace(HUB)}, []),
    "with-unknown-weights": ({"model": research.HuggingFace("bare")}, [OF_BARE]),
    "with-public-weights": ({"model": research.HuggingFace("bare"), "public_weights": True}, []),
}


@pytest.mark.parametrize("case", CASES)
def test_each_origin_has_its_verdict(case, verdict):
    settings, expected = CASES[case]
    assert verdict(**settings) == expected


@pytest.mark.exhaustive
def test_each_verdict_names_the_model_of_the_hub(tmp_path, capsys):
    run = tmp_path / "run"
    commands = (
        lambda: research.train(PRIVATE, model=research.HuggingFace(HUB), directory=str(run)),
        lambda: research.evaluate(run),
        lambda: research.export(run, tmp_path / "export"),
    )
    for command in commands:
        command()
        assert capsys.readouterr().out.count(f"ε does not cover the pretraining of {HUB}") == 1


def test_a_record_is_about_its_own_vocabulary(verdict, tmp_path):
    folder = shutil.copytree("export", tmp_path / "edited")
    settings = {"tokenizer": str(folder), "source": "seen.txt"}
    write_tokenizer(SubwordTokenizer.of_text("Mrs Quixbrandt " * 9, 264), folder)
    assert verdict(**settings) == [UNKNOWN_TOKENIZER]
    (folder / "parent.json").write_text('{"ancestors": [{"is_public": true}]}')
    assert verdict(**settings) == []
    (folder / "parent.json").unlink()
    write_tokenizer(ByteTokenizer(), folder)
    assert verdict(**settings) == []


@pytest.mark.parametrize(("tokenizer", "expected"), [(HUB, []), ("bare", [UNKNOWN_TOKENIZER])])
def test_tokens_keep_the_origin_of_their_tokenizer(tokenizer, expected, verdict, tmp_path):
    options = ["--to", str(tmp_path / "tokens"), "--tokenizer", tokenizer, "--workers", "1"]
    assert main(["tokenize", "private.txt", *options]) == 0
    data = research.TokensConfig((str(tmp_path / "tokens"),), (), 8, 2, 0.2, unit="block")
    assert verdict(data=data) == expected


@pytest.mark.parametrize(("text", "expected"), [("", []), (TURNS + "!", [UNKNOWN_TEMPLATE])])
def test_only_the_template_of_a_public_tokenizer_is_public(text, expected, verdict, tmp_path):
    chats, _ = files.chat(tmp_path, np.arange(40))
    data = replace(chats, tokenizer=HUB, template=None, template_text=text, batch=2)
    assert verdict(data=data) == expected

    # A run of an earlier version has to load the tokenizer for this.
    (tmp_path / "run/origins.json").unlink()
    (folder := RunFolder(tmp_path / "run")).write("guarantee", {"violations": []})
    assert "`research evaluate` examines" in judge(folder)[0]
    complete_origins(folder)
    assert list(judge(folder)) == expected


def test_a_template_that_is_added_to_a_public_export_is_unknown(verdict, tmp_path):
    run = research.Stepper(PLAIN, tokenizer=HUB).save(tmp_path / "plain")
    exported = research.export(run, tmp_path / "export")
    assert verdict(tokenizer=str(exported)) == []
    edit(exported / "tokenizer_config.json", lambda settings: settings.update(chat_template="!"))
    assert verdict(tokenizer=str(exported)) == [UNKNOWN_TEMPLATE]


@pytest.mark.parametrize("write", [files.chat, files.labeled_texts])
def test_other_kinds_of_text_need_an_origin_too(write, tmp_path):
    data, _ = write(tmp_path, np.arange(40))
    (folder := RunFolder(tmp_path / "run")).create()
    config = PRIVATE.replace(data=data).to_json()
    for name, content in (data.load().files() | {"config": config}).items():
        folder.write(name, content)
    assert "stayed out of the tokenizer" in judge(folder, found=())[0]


def test_the_log_and_the_export_name_the_declaration_that_settles_it(tmp_path, capsys):
    run = research.train(
        PRIVATE, tokenizer="export", directory=tmp_path / "run", accept="simulated-privacy"
    )
    assert f"ε may not hold, because {UNKNOWN_TOKENIZER}" in capsys.readouterr().err
    assert "--run.public-tokenizer True" in UNKNOWN_TOKENIZER
    exported = research.export(run, tmp_path / "export")
    assert read_json(exported / "guarantee.json")["violations"] == [UNKNOWN_TOKENIZER]
    # A digest of the tokenizer's text would confirm a guess about it.
    assert any(origin.data for origin in origins_of(RunFolder(run)))
    assert not any(origin.data for origin in origins_of(RunFolder(exported)))
    research.resume(run, public_tokenizer=True)
    assert RunFolder(run).read("guarantee")["holds"]


def test_an_export_does_not_pass_on_a_refuted_declaration(verdict, tmp_path):
    settings = {"source": "seen.txt", "tokenizer": "export", "public_tokenizer": True}
    run = research.Stepper(PRIVATE, **settings).save(tmp_path / "declared")
    exported = research.export(run, tmp_path / "export", accept="simulated-privacy")
    assert read_json(exported / "guarantee.json")["violations"] == [SEEN_BY_TOKENIZER]
    assert verdict(source="seen.txt", tokenizer=str(exported)) == [UNKNOWN_TOKENIZER]


@pytest.mark.exhaustive
def test_a_branch_keeps_the_origin_after_its_folder_is_gone(tmp_path):
    tokenizer = shutil.copytree("bare", tmp_path / "tokenizer")
    (tokenizer / "parent.json").write_text('{"ancestors": [{"is_public": true}]}')
    parent = research.Stepper(PLAIN, tokenizer=str(tokenizer)).save(tmp_path / "parent")
    child = research.train(
        PRIVATE, source="seen.txt", tokenizer=str(parent), directory=tmp_path / "child"
    )
    branch = research.branch(child, steps=2, directory=str(tmp_path / "branch"))
    for folder in (tokenizer, parent, child):
        shutil.rmtree(folder)
    assert judge(RunFolder(branch)) == ()


def test_a_stored_run_loses_its_verdict_without_a_proof(tmp_path):
    unpack("095557ba", tmp_path)
    folder = RunFolder(tmp_path / "runs/private-tokenizer")
    assert folder.read("guarantee")["holds"]
    assert judge(folder) == (UNKNOWN_TOKENIZER,)
    assert judge(RunFolder(tmp_path / "runs/private-text")) == ()
