"""The origins of a trained model: those of its run, and the training of that run itself."""

from research.base.file_status import exists
from research.privacy.origins import PUBLIC_WEIGHTS, Origin, passed_on
from research.run_folder.storage.folder import RunFolder
from research.runs.storage.data_names import data_of, learned_from
from research.runs.storage.privacy_records import chosen_steps, has_noise, is_of_server

FEDERATED_WEIGHTS = Origin("weights", "the model of a federation", "unknown")
CHOSEN_STEP = Origin("checkpoint", "the choice of the checkpoint", "uncounted")


def training_of(folder: RunFolder, step: int | None = None, is_best: bool = False) -> list[Origin]:
    """Returns what the steps of a run up to `step` have put into its model.

    Without noise, that is its data. Different digests do not prove that they share no record with
    the data of a later run, so that run needs a declaration.
    """
    is_run = exists(folder.path / "data.json")
    name = f"the training of `{folder.path.resolve().name}`"
    if has_noise(folder):
        is_chosen = is_best or (is_run and str(step) in chosen_steps(folder))
        release = Origin("weights", name, "counted")
        return [release, CHOSEN_STEP] if is_chosen else [release]
    if is_of_server(folder):
        return [FEDERATED_WEIGHTS]
    if not is_run:  # an export, whose list includes the training
        return []
    return [learned_from(Origin("weights", name, "unknown", PUBLIC_WEIGHTS), *data_of(folder))]


def origins_of_model(
    folder: RunFolder, origins: list[Origin], step: int | None = None, is_best: bool = False
) -> list[Origin]:
    """Returns the origins of the model of `step`, for a run or an export with these `origins`."""
    training = training_of(folder, step, is_best)
    if any(origin.source == "unknown" for origin in training):
        # Its declaration also covers the run's code, so nobody has to examine that.
        origins = [origin for origin in origins if origin.kind != "unexamined"]
    return [*origins, *training] or [unrecorded_weights(folder.path.name)]


def origins_of_unit(unit: str) -> list[Origin]:
    """Returns what a result of `compare_units` means for the steps that a branch has inherited."""
    if unit == "same":
        return []
    return [Origin("steps", "the parent's steps", "uncounted" if unit == "other" else "unknown")]


def unrecorded_weights(name: str) -> Origin:
    """Returns the origin of the weights in a file or a folder without any record."""
    return Origin("weights", f"the weights in `{name}`", "unknown", PUBLIC_WEIGHTS)


def origins_of_teacher(teacher: RunFolder, origins: list[Origin], has_votes: bool) -> list[Origin]:
    """Returns what the labels of a `teacher` with these `origins` bring into its student."""
    if has_votes:  # the student's ε counts the teacher's training, but not where that began
        votes = Origin("teacher", "the teacher's noisy votes", "counted")
        return [*passed_on(origins, PUBLIC_WEIGHTS), votes]
    return passed_on(origins_of_model(teacher, origins), PUBLIC_WEIGHTS, kind="teacher")
