"""The state with which a new run starts: new parameters, or the weights of another model."""

import gc
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax

from research.algorithms.own_loss import TreeModel
from research.algorithms.programs import INIT
from research.experiment import Experiment
from research.hosts.group.log import inform, log
from research.hosts.group.processes import count
from research.optimizers import Adam, AdamW
from research.parallel.spmd.compilation import compile_on_all_processes
from research.runs.preparation.initial_weights import initial_weights
from research.runs.preparation.mup import report_kept_weights
from research.runs.preparation.pretrained import is_hugging_face
from research.runs.preparation.setup import RunSetup

HIGH_RATE = 3e-4
"""Learning rate of Adam above which a pretrained model usually gets worse."""


def new_state(run_setup: RunSetup, with_step: bool = False) -> Any:
    """Returns the state before the first step, with the weights of `--run.initialize-from`.

    The initialization takes half as long to compile as the step. `with_step` lets a single process
    on a CPU compile both at once.
    """
    experiment, training = run_setup.experiment, run_setup.training
    engine = training.engine
    if (place := experiment.run.initialize_from) is not None:
        log(f"starting from the weights of {place}")
    if is_hugging_face(place):
        _check_learning_rate(experiment)
    weights = initial_weights(experiment, engine.single, run_setup.given_weights())
    if place is None:
        report_kept_weights(engine.single.mup)
    if place is None and isinstance(experiment.model, TreeModel):
        weights = experiment.model.initial_weights(engine)
    run_setup.read_base()
    if place is not None:
        gc.collect()  # Flax leaves cycles that hold the weights of a parent
    if engine.single.plan.offload:
        return training.programs.init_in_pieces(weights)
    lowered = training.programs.shared(INIT, weights)
    is_known = training.has_examples and training.account is None  # else the step is prepared later
    if not (with_step and is_known and count() == 1 and jax.default_backend() == "cpu"):
        return compile_on_all_processes(lowered)(weights)
    with ThreadPoolExecutor(1) as thread:
        program = thread.submit(lowered.compile)
        training.compile()
    return program.result()(weights)


def _check_learning_rate(experiment: Experiment) -> None:
    """Names a learning rate for new weights, if the weights are trained already."""
    rate = getattr(experiment.optimizer, "learning_rate", 0.0)
    is_adam = isinstance(experiment.optimizer, AdamW | Adam)
    if is_adam and experiment.adapter is None and experiment.run.steps and rate > HIGH_RATE:
        inform(f"--optimizer.learning-rate {rate:g} makes a trained model forget: use 1e-5 to 5e-5")
