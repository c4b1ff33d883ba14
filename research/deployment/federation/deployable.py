"""Which experiments can run across owners, what changes for that, and their initial weights.

With `--run.initialize-from`, a federation starts from given weights. `prepare` reads them, and
writes them into every folder. So they are a part of what all agree to, and neither the server nor a
site reads anything else. Only a pretrained language model is loaded by each member (`base_model`).
"""

import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import jax
import numpy as np
from flax.traverse_util import flatten_dict, unflatten_dict
from safetensors import SafetensorError
from safetensors.numpy import load_file

from research.algorithms.federated.engine.base import FederatedAlgorithm
from research.algorithms.federated.engine.round import FederatedState
from research.algorithms.federated.engine.run_round import RoundOfRun
from research.algorithms.federated.engine.training import FederatedTraining
from research.algorithms.training import Training
from research.base.configuration import option_name
from research.base.file_status import exists, is_dir, is_file
from research.base.plain_text import listed
from research.base.private_folders import write_private
from research.data import Natural
from research.data.dataset import OF_SITES
from research.data.federated.one_site import OwnFiles, Texts, site_specification
from research.data.federated.partition import Automatic
from research.data.readers.read import read_table
from research.data.schema.stated import stated_schema, takes_schema, with_split_by_record
from research.data.splits import draw_splits
from research.data.tables.config import TableFile
from research.deployment.federation.base_model import has_base
from research.deployment.federation.first_round import for_first_round, has_first_round
from research.deployment.federation.messages import (
    SiteMessage,
    encode,
    read_file,
    to_arrays,
    to_tree,
)
from research.deployment.federation.submissions import SUBMISSION
from research.errors import UserError
from research.experiment import ChatConfig, Experiment, MeshConfig, PipelineConfig
from research.pytorch.hub.configs import ConvertedConfig
from research.recipe.evaluation.one_model import evaluator_of
from research.run_folder.storage.folder import RunFolder
from research.runs.preparation.initial_weights import initial_weights, is_below, pretrained_weights
from research.runs.preparation.prepare import without_separator
from research.runs.preparation.pretrained import find_start
from research.runs.preparation.restore import LoadedRun
from research.runs.preparation.saved_experiment import own_source
from research.runs.storage.privacy_records import START


def deployable(experiment: Experiment, sites: int) -> Experiment:
    """Returns the experiment as the server and the sites run it: a site computes one client,
    and chooses its own mesh.

    Raises UserError, with the reason, if it cannot run across this number of `sites`.
    """
    if isinstance(federated(experiment).partition, Automatic):  # the sites are named clients
        experiment = experiment.replace({"algorithm.partition": Natural()})
    algorithm = federated(experiment).for_clients(sites)
    data = experiment.data
    if has_first_round(experiment):
        data = for_first_round(experiment, sites)
    else:
        site_specification(data)
    if not isinstance(algorithm.partition, Natural):
        raise UserError(
            f"--algorithm.partition {option_name(algorithm.partition)} divides examples that are "
            "in one place, and every site has its own: use --algorithm.partition natural"
        )
    if algorithm.simulates_arrivals:
        raise UserError(
            f"--algorithm {option_name(algorithm)} simulates when updates arrive, and real sites "
            "have their own times: use --algorithm fedavg"
        )
    if algorithm.clients_per_round > sites:
        raise UserError(
            f"--algorithm.clients-per-round {algorithm.clients_per_round} needs as many sites, and "
            f"--sites has {sites}: use --algorithm.clients-per-round {sites} or less"
        )
    for option, is_used in {
        "attack": algorithm.attack is not None,
        "failure-rate": algorithm.failure_rate > 0,
        "stragglers": getattr(algorithm, "stragglers", 0) > 0,
    }.items():
        if is_used:
            raise UserError(
                f"--algorithm.{option} is a simulation of wrong or missing answers, and real sites "
                "have their own: leave it out"
            )
    privacy = getattr(algorithm, "privacy", None)
    if privacy is not None and privacy.exact_noise:
        raise UserError(
            "--algorithm.privacy.exact-noise True is only simulated so far: leave it out"
        )
    if takes_schema(data) and stated_schema(data).protects_clients:
        raise UserError(
            "--data.schema has the private estimates of a simulation, which no receipt could "
            'check: state its values as public, with each origin "stated" and without `releases`, '
            "`person_column` and `protects_clients`"
        )
    for option, value in {
        "--optimizer.average-decay": getattr(experiment.optimizer, "average_decay", None),
        "--optimizer.skip-non-finite": getattr(experiment.optimizer, "skip_non_finite", False),
        "--distillation": experiment.distillation,
        "callbacks": experiment.callbacks,
        "--on-evaluation": experiment.on_evaluation,
        "--run.tasks": experiment.run.tasks,
        "--after-step": experiment.after_step,
        "--compute.memory-gb": experiment.compute.memory_gb,
        "--model hf:NAME of a family without a port": isinstance(experiment.model, ConvertedConfig),
    }.items():
        if value:
            raise UserError(f"{option} does not work across owners: leave it out")
    if experiment.adapter is not None and not has_base(experiment):
        raise UserError(
            "--adapter across owners needs a language model that each site loads itself: use "
            "--model hf:NAME with --data text or chat, or freeze layers by --optimizer.rate-factors"
        )
    if isinstance(data, Texts):
        data = _texts_of_sites(data, algorithm)
        # A sample could repeat the text of a site, on the server's page.
        experiment = without_separator(experiment).replace(sample_tokens=0)
    if isinstance(data, OwnFiles) and not has_first_round(experiment):
        data = data.of_client("")  # every site has its own file
    if isinstance(data, TableFile):
        _check_table(data)
    is_shared = isinstance(data, TableFile) and data.scaling == "all"
    if (privacy and is_shared) or algorithm.privacy_needs() == "units of clients":
        data = with_split_by_record(data)
    settings: dict[str, Any] = {"schedule": "scan", "width": None}
    if hasattr(algorithm, "client_storage"):
        settings["client_storage"] = "device"
    return replace(
        experiment,
        data=data,
        algorithm=replace(algorithm, **settings),
        mesh=MeshConfig(),
        pipeline=PipelineConfig(),
    )


def _texts_of_sites(data: Texts, algorithm: FederatedAlgorithm) -> Texts:
    """Returns the settings of texts without any file of the coordinator."""
    data = replace(data, source=OF_SITES, files_are_clients=False)
    needs_unit = algorithm.privacy_needs() == "units of clients"
    if isinstance(data, ChatConfig):
        if data.context is None:
            raise UserError(
                "all sites need the same length of sequences, and nobody sees all conversations: "
                "state --data.context, at which longer ones are cut"
            )
        if needs_unit:
            data = replace(data, **data.private_settings(has_clients=True))
        if data.template is not None:
            data = data.with_template_text()
        return replace(data.with_template_date(), client=None)
    if needs_unit and data.unit is None:
        raise UserError(
            f"--algorithm {option_name(algorithm)} needs the same unit of privacy at all sites: "
            "add --data.unit document, paragraph, line or block"
        )
    return data


def _check_table(data: TableFile) -> None:
    """Raises UserError for settings with which no site could read its table."""
    config, stated = data._completed(), stated_schema(data)
    names = [*config.inputs, *config.targets, *config.ignore, *config.categories]
    names += [*config.dates, *filter(None, [config.person, config.group, config.time])]
    config._choose_columns(list(dict.fromkeys(names)))
    draw_splits(10**5, None, config.validation, config.test)
    for option, values in (("inputs", config.inputs), ("classes", config.classes)):
        if len(set(values)) < len(values):
            raise UserError(f"--data.{option} has a name twice: give each one once")
    if len(config.classes) == 1:
        raise UserError(f"--data.classes has only {config.classes[0]}: name all classes")
    texts = set(config.categories) & set(config.inputs)
    if texts and config.scaling == "client" and stated.inputs is None:
        raise UserError(
            f"--data.categories has {min(texts)}, and with --data.scaling client nobody knows the "
            "texts of all sites: state them with --data.schema, or use --data.scaling all"
        )
    with tempfile.TemporaryDirectory() as folder:
        (file := Path(folder, "table.csv")).write_text("x\n1\n")
        try:
            read_table(file, config.read_options(stated))
        except UserError as error:  # all other errors are about this file
            if str(error).startswith(("--data.separator", "--data.encoding")):
                raise


def federated(experiment: Experiment) -> FederatedAlgorithm:
    """Returns the algorithm of `experiment`, or raises UserError if it has no clients."""
    if not isinstance(experiment.algorithm, FederatedAlgorithm):
        raise UserError(
            f"--algorithm {option_name(experiment.algorithm)} has no clients that keep their data: "
            "use fedavg, scaffold, ditto or another federated algorithm"
        )
    return experiment.algorithm


MODEL, PERSONAL = "model.safetensors", "personal.safetensors"
PARAMETERS, BUFFERS, STEP = "0/", "1/", "2"
"""Beginnings of the names of the arrays in the file of a model."""


def write_start(
    path: Path, place: str, training: FederatedTraining, new_layers: Sequence[str]
) -> None:
    """Writes the weights at `place` into the folder `path`.

    Raises UserError if there are none, or if they lack other parameters than `new_layers`.
    """
    engine = training.engine
    single = engine.single.abstract_state
    if engine.algorithm.num_server_models() is not None:
        raise UserError(
            "--run.initialize-from gives all models of the server the same weights, and this "
            "algorithm needs different ones: leave it out"
        )
    like = single.parameters, single.buffers
    try:
        if not (arrays := _read_weights(place, engine)):
            raise ValueError("it has no arrays")
        if missing := to_arrays(jax.tree.map(np.ndim, like)).keys() - arrays.keys():
            state = training.programs.init()
            initial = to_arrays((state.parameters, state.buffers))
            arrays |= {name: initial[name] for name in missing}
        to_tree(arrays, like)
    except (ValueError, TypeError, OSError, SafetensorError) as error:
        reason = str(error).replace(f"'{PARAMETERS}", "'").replace(f"'{BUFFERS}", "'")
        raise UserError(
            f"--run.initialize-from {place} has no weights of this model ({reason}): use the same "
            "--model and the same columns or image size"
        ) from None
    paths = (name.removeprefix(PARAMETERS) for name in missing if name.startswith(PARAMETERS))
    unnamed = [
        path
        for path in sorted(path.replace("/", ".") for path in paths)
        if not any(is_below(path, layer) for layer in new_layers)
    ]
    if unnamed:
        raise UserError(
            f"{place} lacks {listed(unnamed, 4)}: name the layers that start new in "
            "--run.new-layers"
        )
    write_private(path / START, encode(SiteMessage("model", {}, arrays)))


def _read_weights(place: str, engine: RoundOfRun) -> dict[str, np.ndarray]:
    """Returns the parameters and buffers of a federation, or of any other start of a run."""
    path = Path(place).expanduser()
    if exists(path / "server" / "federation.json"):
        path = path / "server"
    start = find_start(str(path))
    if start.step is not None or start.kind == "orbax":
        given = Experiment().replace(initialize_from=str(path))
        found = flatten_dict(initial_weights(given, engine.single) or {})
        state = engine.single.abstract_state
        parts = (flatten_dict(state.parameters), flatten_dict(state.buffers))
        return to_arrays([unflatten_dict({k: found[k] for k in p if k in found}) for p in parts])
    if exists(path / "federation.json") or exists(path / SUBMISSION):
        path = path / MODEL if exists(path / MODEL) or not exists(path / "run") else path / "run"
    if is_dir(path / "checkpoints"):
        with own_source(RunFolder.existing(path)):
            run = LoadedRun(RunFolder(path))
            with jax.set_mesh(run.mesh):
                parameters = evaluator_of(run.engine).parameters(run.state)
                return to_arrays((parameters, getattr(run.state, "buffers", ())))
    if path.suffix == ".safetensors" or is_file(path):
        arrays: Mapping[str, np.ndarray] = load_file(path)
        if STEP in arrays:  # the model of a federation
            return {name: array for name, array in arrays.items() if name != STEP}
        return {PARAMETERS + name: array for name, array in arrays.items()}
    return to_arrays((pretrained_weights(place, engine.single, engine.abstract_state.parameters),))


def started(training: Training, path: Path, experiment: Experiment | None = None) -> FederatedState:
    """Returns the initial state, with the weights in the folder `path` if it has any, and
    otherwise with those of the base of `experiment`."""
    single = training.engine.single
    if not exists(path / START):
        return training.programs.init(experiment and initial_weights(experiment, single))
    like = single.abstract_state.parameters, single.abstract_state.buffers
    parts = to_tree(read_file(path / START).arrays, like)
    return training.programs.init(unflatten_dict(flatten_dict(parts[0]) | flatten_dict(parts[1])))
