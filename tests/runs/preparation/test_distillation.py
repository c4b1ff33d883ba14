"""A student learns its teacher's predictions for the training examples, or the members' votes."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import jax
import numpy as np
import pytest

from research.algorithms import DeepEnsemble
from research.data import read_rows
from research.data.distillation import PATE, SoftLabels
from research.errors import UserError
from research.experiment import (
    SGD,
    Experiment,
    ImagesConfig,
    LinearConfig,
    RunConfig,
    TableConfig,
    TextConfig,
)
from research.run_folder.storage.folder import RunFolder
from research.runs.preparation.prepare import prepare
from research.runs.preparation.restore import LoadedRun
from research.runs.train import train

DIGITS = ImagesConfig(name="digits", batch=32)


def experiment(folder: Path, **settings: object) -> Experiment:
    return Experiment(
        model=LinearConfig(),
        data=DIGITS,
        optimizer=SGD(learning_rate=0.1, schedule="constant", clip=None),
        run=RunConfig(steps=6, log_every=1, directory=str(folder), tensorboard=False),
        **settings,  # type: ignore[arg-type]
    )


def softmax(logits: np.ndarray) -> np.ndarray:
    p = np.exp(logits - logits.max(-1, keepdims=True))
    return p / p.sum(-1, keepdims=True)


def logits_of_members(teacher: Path, inputs: np.ndarray) -> np.ndarray:
    """Returns the logits of linear members, computed in NumPy, [members, examples, classes]."""
    parameters = LoadedRun(RunFolder(teacher)).state.members.parameters
    bias, kernel = (np.asarray(leaf) for leaf in jax.tree.leaves(parameters))
    x = inputs.reshape(len(inputs), -1).astype(np.float64)
    return np.einsum("nf,mfk->mnk", x, kernel) + bias[:, None]


@pytest.mark.exhaustive
def test_a_student_learns_the_mean_prediction_of_an_ensemble(tmp_path: Path) -> None:
    """The labels and the student's first step agree with NumPy, for three linear members."""
    ensemble = DeepEnsemble(members=3)
    teacher = train(experiment(tmp_path / "teacher", algorithm=ensemble))
    distillation = SoftLabels(str(teacher))
    student = prepare(experiment(tmp_path / "student", distillation=distillation))
    rows = read_rows(student.data.train, np.array([0, 7, 1436]))
    expected = softmax(logits_of_members(teacher, rows["inputs"])).mean(0)
    np.testing.assert_allclose(rows["soft"], expected, rtol=1e-4, atol=1e-7)

    training = student.training
    with jax.set_mesh(student.mesh):
        state = training.programs.init()
        bias, kernel = (np.asarray(leaf) for leaf in jax.tree.leaves(state.parameters))
        batch = training.batches.rows(0, np.arange(32))
        _, metrics = training.compile()(state, training.batch_layout.place(batch))
    inputs = batch["inputs"].reshape(32, -1)
    p = softmax(inputs @ kernel + bias)
    loss = -(batch["soft"] * np.log(p)).sum(-1).mean()
    slope = (p - batch["soft"]) / 32
    norm = np.sqrt((slope.sum(0) ** 2).sum() + ((inputs.T @ slope) ** 2).sum())
    assert float(metrics["loss"]) == pytest.approx(loss, rel=1e-4)
    assert float(metrics["gradient_norm"]) == pytest.approx(norm, rel=1e-4)
    # The student is evaluated on true labels.
    with jax.set_mesh(student.mesh):
        assert training.evaluate(training.programs.init(), "validation")["loss"] > 0
    # An ensemble can be a student, too.
    several = prepare(
        experiment(tmp_path / "several", algorithm=ensemble, distillation=distillation)
    )
    assert several.training.batches.rows(0, [1])["soft"].shape == (1, 32, 10)

    other = replace(
        experiment(tmp_path / "other", distillation=distillation), data=TableConfig(batch=8)
    )
    with pytest.raises(UserError, match=r"was trained on digits with .*\(8, 8, 1\)"):
        prepare(other).training.batches.rows(0, [0])


@pytest.mark.exhaustive
@pytest.mark.usefixtures("fixed_secrets")
def test_a_student_learns_votes_on_public_examples(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """These are the validation examples, whose true labels are not used. ε is printed."""
    ensemble = DeepEnsemble(members=3, member_data="disjoint")
    teacher = train(experiment(tmp_path / "teacher", algorithm=ensemble))
    distillation = PATE(str(teacher), noise=0.5)
    student = prepare(experiment(tmp_path / "student", distillation=distillation))
    public = read_rows(DIGITS.load().validation, np.arange(180))
    assert len(student.data.train) == len(DIGITS.load().validation) == 180
    rows = read_rows(student.data.train, np.arange(180))
    np.testing.assert_array_equal(rows["inputs"], public["inputs"])
    votes = logits_of_members(teacher, rows["inputs"]).argmax(-1)
    counts = np.eye(10)[votes].sum(0)  # [examples, classes]
    # The lead of three votes to none is 6 standard deviations, so noise hardly changes the label.
    agreed = counts.max(-1) == 3
    assert (rows["targets"][agreed] == counts[agreed].argmax(-1)).mean() > 0.97
    printed = capsys.readouterr().out
    assert "180 labels by noisy votes of 3 members (standard deviation 0.5): ε" in printed
    assert "add or remove one, PLD accountant" in printed

    config = json.loads((teacher / "config.json").read_text())
    config["algorithm"]["member_data"] = "all"
    (teacher / "config.json").write_text(json.dumps(config))
    again = prepare(experiment(tmp_path / "again", distillation=distillation))
    with pytest.raises(UserError, match="one example could change many votes"):
        again.training.batches.rows(0, [0])


def test_a_distillation_needs_a_teacher(mistake: Any) -> None:
    for name in ("soft-labels", "pate"):
        sentence = mistake("train", "configs/digits.py", "--distillation", name)
        assert sentence == (
            f"--distillation {name} needs a teacher: add --distillation.teacher RUN, the run "
            "folder of a trained model or ensemble"
        )


def test_distillation_does_not_work_for_text(tmp_path: Path) -> None:
    path = tmp_path / "text.txt"
    path.write_text("to be or not to be " * 200)
    text = TextConfig(source=str(path), tokenizer="character", context=8, batch=8)
    with pytest.raises(UserError, match="does not work for text"):
        prepare(Experiment(data=text, distillation=SoftLabels("nowhere")))
