"""Law 6: what goes wrong ends in one sentence that says what to change, and nothing is lost.

Here in options and configs, through the real command; `test_errors_of_runs.py` is about data, run
folders and running programs. A sentence is checked for the numbers and names that a reader needs to
act on it, not word for word.
"""

from collections.abc import Callable
from dataclasses import fields
from pathlib import Path

import pytest

from research.algorithms import ALGORITHMS
from research.errors import UserError
from research.experiment import Experiment
from research.tools.cli.options import override

pytestmark = pytest.mark.quick_cases

Mistake = Callable[..., str]


@pytest.fixture(autouse=True)
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run folders that nobody named are made in a folder of the test."""
    monkeypatch.chdir(tmp_path)


# Options --------------------------------------------------------------------------------------

GENERAL = [
    ("--run.stepz 3", "unknown option --run.stepz: did you mean `--run.steps`?"),
    ("--run.learning-rate 1", "did you mean `--optimizer.learning-rate`?"),
    ("--data.batsh=4", "unknown option --data.batsh: did you mean `--data.batch`?"),
    ("--run.steps ten", "ten"),
    ("--data.tokenizer bites", "byte"),
    ("--run.steps -1", "--run.steps must be 0 or more, but is -1"),
    ("--run.log-every 0", "--run.log-every must be 1 or more, but is 0"),
    ("--optimizer.microbatches 3", "batch 8 does not divide into 3 microbatches: use"),
    ("--optimizer.microbatches 3 --mesh.data 2 --mesh.fsdp 4", "use --data.batch 24 or"),
    ("--optimizer adamww", "there is no --optimizer `adamww`: did you mean `adamw`?"),
    ("--optimizer optax --optimizer.name adamww", "optax has no optimizer `adamww`: did you mean "),
    ("--optimizer sgd --optimizer.beta1 0.9", "`beta1` is a setting of --optimizer adamw, soap"),
    ("--optimizer.beta1 1", "--optimizer.beta1 must be 0 or more, and below 1, but is 1.0"),
    ("--model.heads 5", "width 32 does not divide into 5 heads: use a width such as 35"),
    ("--model.dropout 1.5", "--model.dropout must be 0 or more, and below 1, but is 1.5"),
    ("--mesh.data 3 --mesh.tensor 5", "data 3 × tensor 5 = 15 devices, but 8 are"),
    ("--mesh.replica 4", "needs several models, and this algorithm trains one: use --algorithm"),
    ("--mesh.tensor 3", "tensor 3 = 3 does not divide the 8 devices"),
    ("--mesh.data -1 --mesh.fsdp -1", "data and fsdp are both -1"),
    (
        "--mesh.data 0",
        "--mesh.data must be 1 or more devices, or -1 for all remaining ones, but is 0",
    ),
    ("--mesh.tensor 8", "heads 4 does not divide over tensor = 8: use heads 8, or a mesh"),
    ("--mesh.context 8 --data.context 20", "context 8 × 2 chunks = 16 does not divide"),
    ("--mesh.context 8 --model.attention cudnn", "cudnn needs whole sequences"),
    ("--data.batch 12 --mesh.data 8", "12 does not divide over data = 8: use --data.batch 16"),
    ("--data.source nowhere.txt", "there is no text at 'nowhere.txt'"),
    ("--data.batch 16000", "batch 16000 is more than the 10206 training examples"),
    ("--data.context 20000", "10222 tokens (10222 of 11358 characters)"),
    ("--data.context 20000", "--data.context 20000 needs 20001"),
    ("--model.vocabulary-size 9", "--model.vocabulary-size 9 is smaller than the data's"),
]
OF_ALGORITHMS = [
    ("dilocoo", "there is no --algorithm `dilocoo`: did you mean `diloco`?"),
    ("diloco --algorithm.period 0", "--algorithm.period must be 1 or more, but is 0"),
    (
        "diloco --algorithm.rank 3",
        "unknown option --algorithm.rank: `rank` is a setting of --algorithm.exchange power-sgd",
    ),
    (
        "diloco --algorithm.replicas 6 --mesh.replica 4",
        "6 replicas do not divide over --mesh.replica 4: use --algorithm.replicas 4 or 8",
    ),
    (
        "easgd --algorithm.replicas 16 --mesh.replica 8",
        "batch 8 does not divide over replicas per device × replica = 16: use --data.batch 16",
    ),
    (
        "easgd --algorithm.alpha 1.5",
        "--algorithm.alpha must be more than 0, and below 1 (or None), but is 1.5",
    ),
    (
        "adasum --algorithm.replicas 6 --mesh.replica 2 --data.batch 24",
        "6 is not a power of two: use --algorithm.replicas 4 or 8",
    ),
    (
        "gradient-averaging --algorithm.worker-momentum 0.9",
        "--algorithm.exchange is mean: use 0, or a rule such as median",
    ),
    (
        "diloco --algorithm.attack alie --algorithm.exchange int8",
        "int8 only returns their average: use --algorithm.exchange mean, or a robust rule",
    ),
    (
        "gradient-averaging --mesh.replica 8 --algorithm.exchange krum "
        "--algorithm.exchange.byzantine 3",
        "krum with byzantine=3 needs at least 9 updates, but there are 8 replicas: use byzantine=2",
    ),
    (
        "streaming-diloco --algorithm.period 3 --algorithm.fragments 4",
        "--algorithm.fragments must be at most --algorithm.period 3, since a step sends one "
        "fragment, but is 4: use fewer fragments",
    ),
    (
        "streaming-diloco --algorithm.overlap 50",
        "--algorithm.overlap must be below --algorithm.period 50, after which a fragment is sent",
    ),
    # Asynchronous
    ("async-sgd --algorithm.workers 0", "--algorithm.workers must be 1 or more, but is 0"),
    (
        "async-sgd --algorithm.workers 6 --mesh.replica 4",
        "6 workers do not divide over --mesh.replica 4: use --algorithm.workers 4 or 8",
    ),
    ("async-sgd --algorithm.durations.seconds inf", "seconds must be more than 0, and finite, but"),
    (
        "async-sgd --algorithm.durations uniform --algorithm.durations.spread 2",
        "--algorithm.durations.spread must be 0 or more, at most 1, but is 2.0",
    ),
    ("hogwild --algorithm.durations.slow-factor 0.5", "slow-factor must be 1 or more, and finite"),
    ("decoupled-diloco --algorithm.quorum 5", "at most the number of workers, 4, but is 5"),
    ("backup-workers --algorithm.backup 4", "must be less than the 4 workers, but is 4: use --al"),
    ("backup-workers --algorithm.workers 3", "not divide over 3 workers: use --data.batch 6 or 9"),
    # Ensembles
    (
        "deep-ensemble --algorithm.members 6 --mesh.replica 4",
        "6 members do not divide over --mesh.replica 4: use --algorithm.members 4 or 8",
    ),
    (
        "deep-ensemble --algorithm.members 3 --data.batch 12",
        "a member's batch 12 does not divide over data = 8: use --data.batch 8 or 16",
    ),
    (
        "deep-ensemble --algorithm.members 2 --algorithm.learning-rates 0.1 0.2 0.3",
        "--algorithm.learning-rates has 3 values, but there are 2 members: give one value for each",
    ),
    # Federated
    ("fedavg --algorithm.min-clients 11", "the 10 clients of a round that can answer: use --algo"),
    (
        "fedavg --algorithm.weighting uniform --algorithm.aggregate clip(1.0) secure-sum krum",
        "krum needs single updates, but secure sum reveals only the sum of all: use 5 or more",
    ),
    (
        "fedavg --algorithm.weighting uniform --algorithm.aggregate secure-sum",
        "no stage clips the updates: put clip(1.0) before secure-sum",
    ),
    (
        "fedavg --algorithm.weighting uniform --algorithm.aggregate krum(byzantin=2)",
        "`krum(byzantin=2)` cannot be read: write krum, or krum(...) with byzantine",
    ),
    ("fedavg --algorithm.aggregate krum", "from the clients: use --algorithm.weighting uniform"),
    (
        "fedavg --algorithm.client-momentum 0.9",
        "is for a robust rule, and --algorithm.aggregate ha",
    ),
    (
        "scaffold --algorithm.sampling poisson",
        "--algorithm.sampling must be uniform or ",
    ),
    ("scaffold", "and --optimizer is adamw: use --optimizer sgd, or --algorithm fedavg"),
    # Private
    ("synchronous --algorithm.canaries 9", "a batch could consist of canaries that are left out"),
    ("dp-sgd --algorithm.epsilon 0", "--algorithm.epsilon must be more than 0, and finite, but is"),
    (
        "dp-sgd --algorithm.noise-multiplier 0",
        "must be more than 0, and finite (or None), but is 0",
    ),
    ("dp-sgd --algorithm.clip-norm inf", "clip-norm must be more than 0, and finite, but is inf"),
    (
        "dp-sgd --data.unit block --algorithm.delta 0.01",
        "--algorithm.delta 0.01 must be below 1 / 599 blocks",
    ),
    (
        "dp-sgd --data.unit block --data.batch 16000",
        "cannot have 16,000 of 599 blocks",
    ),
    (
        "dp-sgd --optimizer.microbatches 2",
        "batches of a fixed size, and the size of private batches varies",
    ),
    ("dp-sgd --mesh.data 4 --mesh.context 2", "not implemented for --mesh.context 2: use --mesh"),
    (
        "fedavg --algorithm.privacy client",
        "use --algorithm.sampling poisson --algorithm.weighting uniform",
    ),
    (
        "fedavg --algorithm.privacy client --algorithm.sampling poisson "
        "--algorithm.weighting uniform --algorithm.aggregate krum",
        "and there is no privacy analysis for krum: leave it out of --algorithm.aggregate",
    ),
    (
        "fedavg --algorithm.privacy client --algorithm.sampling poisson "
        "--algorithm.weighting uniform --algorithm.min-clients 2",
        "--algorithm.min-clients 2 would end the run if few clients take part",
    ),
]
"""With the algorithm's name first."""


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        *GENERAL,
        *((f"--algorithm {words}", sentence) for words, sentence in OF_ALGORITHMS),
    ],
)
def test_a_mistake_on_the_command_line(
    words: str, sentence: str, config: Path, tmp_path: Path, mistake: Mistake
) -> None:
    folder = tmp_path / "run"
    assert sentence in mistake("train", config, "--run.directory", folder, *words.split())
    assert not folder.exists()  # no folder is left that nothing ran in


@pytest.mark.ci_cases("synchronous", "diloco", "async-sgd", "fedavg", "dp-sgd", "deep-ensemble")
@pytest.mark.parametrize("name", ALGORITHMS)
def test_a_setting_that_an_algorithm_does_not_read_is_an_unknown_option(name: str) -> None:
    """Instead of a check for every senseless combination: every setting that only others have."""
    own, others = (
        {field.name.replace("_", "-") for kind in kinds for field in fields(kind)}
        for kinds in ([ALGORITHMS[name]], ALGORITHMS.values())
    )
    assert others - own
    for setting in sorted(others - own):
        option = f"--algorithm.{setting}"
        with pytest.raises(UserError) as error:  # exit status 2
            override(Experiment(), ["--algorithm", name, option, "1"], "research train CONFIG")
        sentence = str(error.value)
        assert sentence.startswith(f"unknown option {option}: `{setting}` is a setting of --algor")
        assert "\n" not in sentence


# Configs --------------------------------------------------------------------------------------


def rewritten(config: Path, old: str, new: str) -> Path:
    text = config.read_text()
    assert old in text
    path = config.with_name("changed.py")
    path.write_text(text.replace(old, new))
    return path


@pytest.mark.parametrize(
    ("old", "new", "sentence"),
    [
        ("steps=12", "stepz=12", "line 8: RunConfig has no field `stepz`: did you mean `steps`?"),
        ("steps=12", "steps='12'", "run.steps is '12', but must be a whole number"),
        ("steps=12", "steps=12.0", "run.steps is 12.0, but must be a whole number"),
        ("context=16", "context=None", "data.context is None, but must be a whole number"),
        ('"character"', '"charactr"', "did you mean 'character'?"),
        ("heads=4", "heads=4, activation='relu'", "model.activation is 'relu', but must be 'gelu'"),
        ("1e-3", "1e-3, nesterow=1.0", "AdamW has no field `nesterow`"),
        ("experiment =", "experimnt =", "does not define `experiment = Experiment(...)`"),
        ("heads=4", "heads=4 / 0", "line 5: ZeroDivisionError"),
        ("layers=2", "layers=", "line 5: SyntaxError"),
        ("import *", "import Nothing", "line 2: ImportError"),
    ],
)
def test_a_mistake_in_a_config_file(
    old: str, new: str, sentence: str, config: Path, mistake: Mistake
) -> None:
    complaint = mistake("train", rewritten(config, old, new))
    assert sentence in complaint


def test_a_config_that_is_not_there_names_the_nearest(config: Path, mistake: Mistake) -> None:
    complaint = mistake("train", config.with_name("tony.py"))
    assert "there is no config file" in complaint and "did you mean `tiny`?" in complaint


def test_microbatches_that_the_mesh_cannot_split_are_named(
    config: Path, mistake: Mistake, tmp_path: Path
) -> None:
    complaint = mistake("train", config, "--optimizer.microbatches", 2, "--mesh.data", 8)
    assert "batch 8 / 2 microbatches = 4" in complaint
    assert "data = 8" in complaint and "--data.batch 16" in complaint


def test_an_unknown_command_names_the_nearest(mistake: Mistake) -> None:
    assert "there is no command `trane`: did you mean `train`?" in mistake("trane", "x.py")
