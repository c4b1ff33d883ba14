"""Keeps the id that a run of format 1 or 2 has at Weights & Biases."""

from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.logs.metrics import RESERVED


def keep_name_as_id(folder: RunFolder) -> None:
    """Lets a run of format 1 or 2 keep its id, the folder's name, if that was valid."""
    name = folder.path.name
    if name and name == name.strip() and not {*name} & {*RESERVED}:
        folder.write("wandb", {"id": name})
