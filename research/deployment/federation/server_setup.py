"""The server's side of an experiment, which knows only the numbers of the sites' examples."""

from dataclasses import replace
from typing import Any

import jax
import numpy as np

from research.algorithms.federated.engine.example_privacy import ExamplePrivacy, without_count
from research.algorithms.federated.engine.round import ClientResults
from research.algorithms.federated.engine.run_round import split_client_info
from research.algorithms.federated.engine.training import FederatedTraining
from research.base.configuration import nearest, option_name
from research.data.dataset import SPLITS
from research.data.federated.one_site import (
    Texts,
    data_of_server,
    site_schema,
    site_specification,
    site_tokenizer,
)
from research.deployment.federation.base_model import has_base
from research.deployment.federation.deployable import federated
from research.deployment.federation.first_round import with_any_schema
from research.errors import UserError
from research.experiment import Experiment
from research.privacy.keys import KEY_BYTES
from research.recipe import RunStep
from research.run_folder.storage.logs.kept_steps import AUTO, PREFIX, Criterion
from research.runs.opening import check_model_and_loss
from research.runs.preparation.initial_weights import fitting_weights, without_adapters
from research.runs.preparation.pretrained_inputs import check_tokenizer
from research.runs.preparation.setup import RunSetup, mixes_conversations, tune_process


def setup_of_server(
    experiment: Experiment, names: tuple[str, ...], examples: list[dict[str, int]] | None = None
) -> RunSetup:
    """Returns the setup of a simulation with the sites' numbers of `examples` (None: one each)."""
    experiment.check()
    tune_process(experiment)
    examples = examples or [dict.fromkeys(SPLITS, 1)] * len(names)
    sizes = {split: [of_site[split] for of_site in examples] for split in SPLITS}
    config = experiment.data
    tokenizer = site_tokenizer(config) if isinstance(config, Texts) else None
    data = data_of_server(site_specification(config), names, sizes, site_schema(config), tokenizer)
    return RunSetup(experiment, experiment.mesh.build(jax.devices()[:1]), data)


def results_of_site(training: FederatedTraining, site: int = 0) -> ClientResults:
    """Returns the shapes of what a single site sends after its local steps."""
    engine = training.engine
    info, data = split_client_info(training.batches.of_clients(0, np.array([site])))
    state = engine.abstract_state
    client_states = jax.tree.map(
        lambda table: jax.ShapeDtypeStruct((1, *table.shape[1:]), table.dtype), state.clients
    )
    if isinstance(training.algorithm, ExamplePrivacy):  # its state is a secret
        size = sum(leaf.size for leaf in jax.tree.leaves(state.parameters))
        client_states = training.algorithm.secret_of(bytes(KEY_BYTES), site, size)[None]
    results, _ = engine.single.jit(engine.run_clients).eval_shape(state, info, client_states, data)
    return without_count(results)


def rehearse(experiment: Experiment, names: tuple[str, ...]) -> FederatedTraining:
    """Traces a site's round without data, and returns the server's training.

    Raises the UserError with which the server or a site would refuse the experiment.
    """
    if experiment.run.steps < 1:
        raise UserError("--run.steps must be at least 1 across owners, but is 0: use more rounds")
    setup = setup_of_server(with_any_schema(experiment), names)
    training = setup.training
    assert isinstance(training, FederatedTraining)
    if (base := experiment.run.initialize_from) is not None:
        check_tokenizer(base, setup.data)
        _check_base(base, training.engine.single)
    with jax.set_mesh(setup.mesh):
        check_model_and_loss(setup)
        if mixes_conversations(training.engine.single):
            raise UserError(
                "the model reads no `documents`, so packed conversations would see each other: "
                "use --data.pack False"
            )
        results_of_site(training)
        if experiment.run.keep_best not in (None, AUTO):
            _check_criterion(training, str(experiment.run.keep_best))
        if training.account is not None:
            steps = experiment.run.steps if isinstance(training.algorithm, ExamplePrivacy) else 1
            if (last := training.account.last_step(training.programs.init(), 0, steps)) < steps:
                raise UserError(
                    f"the budget of the sites ends after round {last} of {steps}: use --run.steps "
                    f"{last}, or --algorithm.noise-multiplier None"
                )
    return training


def _check_base(place: str, single: RunStep) -> None:
    """Raises UserError if the weights at `place` are of another model."""
    for part in (single.built.frozen.abstract, without_adapters(single.shards)):
        weights = fitting_weights(place, single, part, is_part=True)
    weights.check_tied_head()


def _check_criterion(training: FederatedTraining, setting: str) -> None:
    """Raises UserError if the evaluations of the server will not have the metric of a setting."""
    name = Criterion.of(setting).name.removeprefix(PREFIX)
    if name not in (names := list(training.evaluate(training.programs.init(), "validation"))):
        raise UserError(f"--run.keep-best {name} is no metric of this run: {nearest(name, names)}")


def check_can_grow(experiment: Experiment, names: tuple[str, ...], new: str) -> None:
    """Raises UserError if a run with the sites `names` cannot continue with a `new` one."""
    algorithm = federated(experiment)
    fix = "prepare a new federation, with --run.initialize-from the server's folder"
    if getattr(algorithm, "privacy", None) is not None:
        raise UserError(f"the agreed noise is for {len(names)} sites, so none can be added: {fix}")
    before, after = (
        jax.tree.map(np.shape, rehearse(experiment, sites).engine.abstract_state.server)
        for sites in (names, (*names, new))
    )
    if algorithm.weighs_participation or before != after:
        raise UserError(
            f"the server of --algorithm {option_name(algorithm)} keeps a state about exactly these "
            f"sites, so none can be added: {fix}"
        )


def with_noise(experiment: Experiment, resolved: Any) -> Experiment:
    """Returns the experiment with the noise of its `resolved` algorithm, so that all agree to one
    number. Other resolved settings may depend on the sites' data."""
    name = "noise_multiplier" if isinstance(resolved, ExamplePrivacy) else "privacy"
    algorithm = replace(experiment.algorithm, **{name: getattr(resolved, name)})
    return replace(experiment, algorithm=algorithm)


def without_start(experiment: Experiment) -> Experiment:
    """Returns the experiment without the place of its initial weights, which only the coordinator
    can read. That of a base stays."""
    if has_base(experiment):
        return experiment
    return replace(experiment, run=replace(experiment.run, initialize_from=None))
