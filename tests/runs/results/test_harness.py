"""A run has the scores that lm-evaluation-harness computes itself for the exported model, also
during its training."""

import json
import math
import random
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import jax
import pytest
from flax import nnx

from research import ImagesConfig, MLPConfig, harness_model
from research.data.tokenizers.tokenizer import SubwordTokenizer, write_tokenizer
from research.errors import UserError
from research.experiment import (
    AdamW,
    Experiment,
    MeshConfig,
    RunConfig,
    TextConfig,
    TransformerConfig,
)
from research.models import Specification
from research.run_folder.storage.logs.metrics import Record
from research.runs.loop.tasks import load_tasks
from research.runs.results.export import export
from research.runs.train import resume, train
from research.tools.cli.options import override

lm_eval = pytest.importorskip(
    "lm_eval", reason="lm_eval is not installed: make setup EXTRA=lm-eval"
)

TEXT = "the cat sat on the mat. the dog ran after the cat.\n" * 60
LONG = " ".join(["the cat sat on the mat."] * 5)
"""More tokens than the model can read."""

QUESTIONS = [
    ("the cat", ["sat on the mat.", "ran after the cat.", "the the"], 0),
    ("the dog", ["sat on the mat.", "ran after the cat.", "ran"], 1),
    (LONG, ["the dog ran", "the cat sat"], 0),
    ("sat", ["on", "after", "mat"], 0),
    ("on the", ["cat", "mat"], 1),
    ("", ["the", "mat"], 0),
]
BEGINNINGS = ["the cat", "the dog", LONG, f"{LONG} the dog", "on", "after", "the", "sat on", "ran"]

TASKS = {
    "questions": """
        output_type: multiple_choice
        doc_to_text: "{{text}}"
        doc_to_choice: "{{choices}}"
        doc_to_target: "{{answer}}"
        """,
    "writing": """
        output_type: generate_until
        doc_to_text: "{{text}}"
        doc_to_target: " sat on the mat"
        generation_kwargs: {until: ["."], max_gen_toks: 12}
        metric_list: [{metric: exact_match, aggregation: mean, higher_is_better: true}]
        """,
    "whole_texts": """
        output_type: loglikelihood_rolling
        doc_to_text: ""
        doc_to_target: "{{text}} the cat sat."
        metric_list: [{metric: word_perplexity}]
        """,
}


@pytest.fixture(scope="module")
def tasks(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a folder with the tasks."""
    folder = tmp_path_factory.mktemp("tasks")
    questions = [
        {"text": text, "choices": choices, "answer": answer} for text, choices, answer in QUESTIONS
    ]
    beginnings = [{"text": text} for text in BEGINNINGS]
    for name, description in TASKS.items():
        rows = questions if name == "questions" else beginnings
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        data = {"data_files": {"test": f"{folder}/{name}.jsonl"}, "cache_dir": f"{folder}/cache"}
        common = f"task: {name}\ntest_split: test\ndataset_path: json\ndataset_kwargs: "
        lines = [line.strip() for line in description.strip().splitlines()]
        (folder / f"{name}.yaml").write_text("\n".join([common + json.dumps(data), *lines]))
    return folder


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns the run of a small language model with tokens for the beginning and the end."""
    from tokenizers import AddedToken, processors

    folder = tmp_path_factory.mktemp("run")
    (folder / "text.txt").write_text(TEXT)
    (folder / "tokenizer").mkdir()
    learned = SubwordTokenizer.of_text(TEXT, 270)._tokenizer
    learned.add_special_tokens([AddedToken(text, special=True) for text in ("<s>", "<end>")])
    start = [("<s>", learned.token_to_id("<s>"))]
    learned.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=start)
    tokenizer = SubwordTokenizer(learned, {"bos_token": "<s>", "eos_token": "<end>"})
    write_tokenizer(tokenizer, folder / "tokenizer")
    train(
        Experiment(
            model=TransformerConfig(layers=2, width=32, heads=2, initial_deviation=0.1),
            data=TextConfig(
                str(folder / "text.txt"), tokenizer=str(folder / "tokenizer"), context=32, batch=8
            ),
            optimizer=AdamW(learning_rate=1e-2),
            run=RunConfig(
                steps=40, directory=str(folder / "run"), sample_tokens=0, tensorboard=False
            ),
        )
    )
    return folder / "run"


def evaluate(model: Any, tasks: Path, **options: Any) -> dict[str, Any]:
    from lm_eval.tasks import TaskManager

    manager = TaskManager(include_path=str(tasks), include_defaults=False)
    return lm_eval.simple_evaluate(
        model, tasks=list(TASKS), task_manager=manager, log_samples=True, **options
    )


@pytest.mark.exhaustive
def test_scores_are_those_of_the_exported_model(run: Path, tasks: Path, tmp_path: Path) -> None:
    pytest.importorskip("accelerate", reason="PyTorch is not installed: make setup EXTRA=torch")
    from research.runs.results.harness import HarnessModel

    ours = evaluate(HarnessModel(run), tasks)
    exported = {"pretrained": str(export(run, tmp_path / "model"))}
    theirs = evaluate("hf", tasks, model_args=exported, device="cpu", batch_size=4)
    assert 0 < ours["results"]["questions"]["acc,none"] < 1
    assert 0 < ours["results"]["writing"]["exact_match,none"] < 1
    for name in TASKS:
        answers, expected = (
            {sample["doc_id"]: sample["resps"] for sample in results["samples"][name]}
            for results in (ours, theirs)
        )
        assert len(answers) == len(QUESTIONS if name == "questions" else BEGINNINGS)
        for number, answer in answers.items():
            for [one], [other] in zip(answer, expected[number], strict=True):
                # Sums of up to 60 log-probabilities in float32.
                assert one == (other if name == "writing" else pytest.approx(other, abs=1e-4))
        for metric in ("acc,none", "exact_match,none"):
            assert ours["results"][name].get(metric) == theirs["results"][name].get(metric)


@pytest.mark.exhaustive
def test_the_command_prints_and_stores_the_scores(
    run: Path, tasks: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    from research.runs.results.harness import evaluate_tasks

    monkeypatch.setenv("LOCAL_RANK", "1")  # as torchrun and some containers set it
    results = evaluate_tasks(run, ["questions"], tasks)
    accuracy = results["questions"]["acc,none"]
    assert f"|acc     |↑  |{accuracy:.4f}|" in capsys.readouterr().out
    stored = json.loads((run / "tasks.json").read_text())
    assert (stored["step"], stored["questions"]["acc,none"]) == (40, accuracy)


@pytest.mark.parametrize(
    ("correct", "wrong", "sentence"),
    [
        ("multiple_choice", "choice", "correct its file in .*invalid output_type 'choice'"),
        ("questions.jsonl", "none.jsonl", "correct its file in .*none.jsonl"),
        ("{{text}}", "{{text", "correct its file in .*TemplateSyntaxError"),
    ],
)
def test_a_mistake_in_a_task_is_named(
    correct: str, wrong: str, sentence: str, run: Path, tasks: Path, tmp_path: Path
) -> None:
    from research.runs.results.harness import evaluate_tasks

    changed_task(tasks, tmp_path, correct, wrong)
    with pytest.raises(UserError, match=f"--tasks questions cannot be used: {sentence}"):
        evaluate_tasks(run, ["questions"], tmp_path)


@pytest.mark.exhaustive
def test_each_sampled_answer_has_its_own_key(run: Path) -> None:
    from lm_eval.api.instance import Instance

    options = {"until": [], "max_gen_toks": 12, "do_sample": True, "temperature": 100.0}
    requests = 24 * [Instance("generate_until", {}, ("the", options), 0)]  # three batches
    assert len(set(harness_model(run).generate_until(requests))) == 24  # of about 270¹² texts


# During training ----------------------------------------------------------------------------------

Metrics = Callable[[Path], list[Record]]

FAILS_ONCE = """
calls = 0

def accuracy(document, answers):
    global calls
    calls += 1
    return {"acc": 1 / (calls - 1)}
"""


def scored(folder: Path, tasks: Path, options: str) -> Experiment:
    """Returns a run of 4 steps with 2 evaluations, which score the tasks in `options`."""
    (folder / "text.txt").write_text(TEXT)
    experiment = Experiment(
        model=TransformerConfig(layers=2, width=16, heads=2, initial_deviation=0.1),
        data=TextConfig(str(folder / "text.txt"), tokenizer="character", context=32, batch=8),
        optimizer=AdamW(learning_rate=1e-2, schedule="constant"),
        run=RunConfig(
            directory=str(folder / "run"),
            steps=4,
            evaluate_every=2,
            checkpoint_every=2,
            sample_tokens=0,
            tensorboard=False,
            task_folder=str(tasks),
        ),
    )
    one_device = "" if "--mesh" in options else " --mesh.data 1"
    return override(experiment, (options + one_device).split(), "test")


def changed_task(tasks: Path, folder: Path, correct: str, wrong: str) -> None:
    description = (tasks / "questions.yaml").read_text()
    (folder / "questions.yaml").write_text(description.replace(correct, wrong))


def assert_scores_of_checkpoints(run: Path, tasks: Path, records: list[Record]) -> None:
    """Checks each evaluation against `simple_evaluate`, for its checkpoint on one device."""
    from research.runs.results.harness import HarnessModel

    def on_one_device(saved: Experiment) -> Experiment:
        return saved.replace(mesh=MeshConfig(data=1))

    evaluated = [record for record in records if "validation_loss" in record]
    assert [record["step"] for record in evaluated] == [2, 4]
    for record in evaluated:
        results = evaluate(HarnessModel(run, on_one_device, int(record["step"])), tasks)["results"]
        expected = {
            f"validation_{task}/{metric}": results[task][f"{metric},none"]
            for task, metric in [
                ("questions", "acc"),
                ("questions", "acc_norm"),
                ("writing", "exact_match"),
                ("whole_texts", "word_perplexity"),
            ]
        }
        scores = {name: value for name, value in record.items() if "/" in name}
        assert scores == pytest.approx(expected, rel=1e-4)  # meshes add in other orders


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "options",
    [
        "",
        "--mesh.data 2 --mesh.fsdp 2 --mesh.tensor 2",
        "--mesh.data 2 --mesh.stage 2 --optimizer.microbatches 2",
        "--mesh.data 1 --mesh.context 2 --mesh.expert 2 --model.experts 2",
        "--mesh.data 1 --mesh.replica 2 --algorithm diloco --algorithm.replicas 2",
    ],
    ids=["alone", "fsdp-tensor", "stage", "context-expert", "replica"],
)
def test_an_evaluation_has_the_scores_of_its_checkpoint(
    options: str, tasks: Path, tmp_path: Path, metrics: Metrics
) -> None:
    run = train(scored(tmp_path, tasks, f"--run.tasks {' '.join(TASKS)} {options}"))
    assert_scores_of_checkpoints(run, tasks, metrics(run))


class Bigrams(nnx.Module):
    """A user's language model, which knows nothing of this package."""

    def __init__(self, vocabulary: int, rngs: nnx.Rngs):
        self.embed = nnx.Embed(vocabulary, 16, rngs=rngs)
        self.head = nnx.Linear(16, vocabulary, rngs=rngs)

    def __call__(self, tokens: jax.Array) -> jax.Array:
        return self.head(self.embed(tokens))


@dataclass(frozen=True)
class BigramsConfig:
    def build(self, specification: Specification, rngs: nnx.Rngs) -> Bigrams:
        return Bigrams(specification.outputs, rngs)


@pytest.mark.exhaustive
def test_a_resume_can_add_tasks_to_a_model_of_the_user(
    tasks: Path, tmp_path: Path, metrics: Metrics
) -> None:
    from research.runs.results.harness import HarnessModel

    experiment = scored(tmp_path, tasks, "--run.steps 2 --run.task-folder None")
    run = train(experiment.replace(model=BigramsConfig()))
    resume(run, steps=4, tasks=("whole_texts",), task_folder=str(tasks))
    first, last = (record for record in metrics(run) if "validation_loss" in record)
    expected = evaluate(HarnessModel(run), tasks)["results"]["whole_texts"]["word_perplexity,none"]
    name = "validation_whole_texts/word_perplexity"
    assert name not in first and last[name] == pytest.approx(expected)


@pytest.mark.exhaustive
def test_two_processes_score_together(
    tasks: Path, tmp_path: Path, research: Callable[..., object], metrics: Metrics
) -> None:
    experiment = scored(tmp_path, tasks, f"--run.tasks {' '.join(TASKS)} --mesh.fsdp 2")
    (tmp_path / "config.json").write_text(json.dumps(experiment.to_json()))
    words = "train", tmp_path / "config.json", "--run.directory", tmp_path / "run"
    research("launch", "--processes", 2, "--", *words, XLA_FLAGS="")
    assert_scores_of_checkpoints(tmp_path / "run", tasks, metrics(tmp_path / "run"))


@pytest.mark.exhaustive
def test_a_failed_scoring_costs_only_its_scores(
    tasks: Path, tmp_path: Path, metrics: Metrics, capsys: pytest.CaptureFixture[str]
) -> None:
    """The run continues, although the task decides which checkpoint is the best one."""
    from research.runs.results.harness import evaluate_tasks

    (tmp_path / "fails_once.py").write_text(FAILS_ONCE)
    failing = "task: failing\nprocess_results: !function fails_once.accuracy"
    changed_task(tasks, tmp_path, "task: questions", failing)
    (tmp_path / "questions.yaml").rename(tmp_path / "failing.yaml")
    (tmp_path / "whole_texts.yaml").write_text((tasks / "whole_texts.yaml").read_text())
    options = "--run.tasks failing whole_texts --run.keep-best max:failing/acc"
    run = train(scored(tmp_path, tmp_path, options))
    assert "warning: step 2: failing was not scored (ZeroDivisionError" in capsys.readouterr().err
    first, last = (record for record in metrics(run) if "validation_loss" in record)
    assert math.isnan(first["validation_failing/acc"])
    assert last["validation_failing/acc"] == pytest.approx(sum(1 / n for n in range(1, 7)) / 6)
    expected = evaluate_tasks(run, ["whole_texts"], tasks)["whole_texts"]["word_perplexity,none"]
    name = "validation_whole_texts/word_perplexity"
    assert first[name] != last[name] == pytest.approx(expected)


def test_only_the_first_examples_are_scored(tasks: Path) -> None:
    random_state = random.getstate()
    [task] = load_tasks(RunConfig(tasks=("questions",), task_folder=str(tasks), task_examples=2))
    assert [request.args[0] for request in task.requests] == 3 * ["the cat"] + 3 * ["the dog"]
    assert random.getstate() == random_state  # loading seeds it for a moment


@pytest.mark.parametrize(
    ("correct", "wrong", "options", "sentence"),
    [
        ("questions.jsonl", "none.jsonl", "", "questions cannot be used: correct its file in"),
        ("{{text}}", "{{text[2] + ''}}", "", "questions cannot be used: .*UndefinedError"),
        ("test_split", "unsafe_code: true\ntest_split", "", "executes code that the model writes"),
        ("", "", "--data.context 16", "an answer of 19 tokens, but this model reads at most 16"),
        ("", "", "--run.task-folder nowhere", "--run.task-folder .*nowhere is no folder"),
        ("", "", "--run.tasks", "need --run.tasks"),
        ("{{text}}", "Q{{text}}", "", "questions cannot be scored, because character 'Q'"),
    ],
    ids=["file", "later-example", "unsafe", "long-answer", "folder", "no-tasks", "prompt"],
)
def test_a_task_that_cannot_be_used_is_refused_before_the_run_begins(
    correct: str, wrong: str, options: str, sentence: str, tasks: Path, tmp_path: Path
) -> None:
    changed_task(tasks, tmp_path, correct, wrong)
    names = "" if options == "--run.tasks" else "--run.tasks questions"
    with pytest.raises(UserError, match=sentence):
        train(scored(tmp_path, tmp_path, f"{names} {options}"))
    assert not (tmp_path / "run").exists()


def test_a_classifier_has_no_tasks(tmp_path: Path) -> None:
    run = RunConfig(directory=str(tmp_path / "run"), tasks=("hellaswag",))
    with pytest.raises(UserError, match=r"--run\.tasks scores language models"):
        train(Experiment(model=MLPConfig(), data=ImagesConfig(name="digits"), run=run))


UNAVAILABLE_ONCE = """
from pathlib import Path
from urllib.error import HTTPError

def documents(rows):
    if not (failed := Path(__file__).with_name("failed")).exists():
        failed.touch()
        raise HTTPError("", 503, "Service Unavailable", None, None)
    return rows
"""


def test_a_job_waits_for_the_server_of_a_task(
    tasks: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RESEARCH_WAIT_SECONDS", "60")
    (tmp_path / "unavailable.py").write_text(UNAVAILABLE_ONCE)
    changed_task(
        tasks, tmp_path, "test_split", "process_docs: !function unavailable.documents\ntest_split"
    )
    [task] = load_tasks(RunConfig(tasks=("questions",), task_folder=str(tmp_path)))
    assert task.requests and (tmp_path / "failed").exists()


@pytest.mark.exhaustive
def test_a_resume_from_another_folder_finds_the_files_of_a_task(
    tasks: Path, tmp_path: Path, metrics: Metrics, monkeypatch: pytest.MonkeyPatch
) -> None:
    changed_task(tasks, tmp_path, f"{tasks}/questions.jsonl", "questions.jsonl")
    monkeypatch.chdir(tasks)
    experiment = scored(tmp_path, tmp_path, "--run.tasks questions --run.steps 1")
    run = train(experiment.replace(model=BigramsConfig()))
    monkeypatch.chdir(tmp_path)
    assert "validation_questions/acc" in metrics(resume(run, steps=2))[-1]
