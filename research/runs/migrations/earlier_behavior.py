"""Lets a run of an earlier release continue with today's behavior, or says why it cannot."""

from research.algorithms import FedDyn, Scaffold
from research.base import formats
from research.base.risks import refuse_unless_accepted
from research.experiment import Experiment
from research.hosts.group.log import log
from research.run_folder.storage.folder import RunFolder


def report_retired(folder: RunFolder, step: int) -> None:
    """Says in one line how today's steps differ from those of the checkpoint of `step`."""
    # Other examples are reported only if there really are some: see `changed_examples.py`.
    changes = [each.today for each in folder.retired_at(step) if each.changes != "examples"]
    if changes:
        log(f"this run of an earlier release now has today's behavior: {'; '.join(changes)}")


def take_over(folder: RunFolder, saved: Experiment, step: int) -> None:
    """Prepares a run of an earlier version for the steps after `step`. Call it before its config
    changes."""
    folder.end_retired(step)
    if folder.format <= formats.UNNUMBERED and saved.run.wandb_project is not None:
        keep_name_as_id(folder)


def keep_name_as_id(folder: RunFolder) -> None:
    """Lets a run keep the folder's name as its id at Weights & Biases, if the client accepts it."""
    name = folder.path.name
    if name and name == name.strip() and {*name}.isdisjoint(":;,#?/'"):
        folder.write("wandb", {"id": name})


def check_server_state(folder: RunFolder, saved: Experiment) -> None:
    """Raises UserError before a run continues from a server state that an early version spoiled."""
    algorithm = saved.algorithm
    if (
        folder.format <= formats.UNNUMBERED
        and isinstance(algorithm, Scaffold | FedDyn)
        and algorithm.weighting == "examples"
        and algorithm.clients_per_round < folder.read("data")["clients"]
    ):
        cause = (
            "an earlier version computed this run's server state wrongly if its clients have "
            "different sizes, and resuming does not repair it"
        )
        fix = "start a new run with --run.initialize-from"
        refuse_unless_accepted("changed-training", cause, fix)
