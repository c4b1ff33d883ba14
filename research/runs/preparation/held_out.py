"""Keeps the examples on which a run has trained out of its validation and test splits."""

from research.data import DataConfig, Dataset, TokensConfig
from research.data.files.file_digests import PARTIAL
from research.errors import UserError
from research.hosts.group.log import warn
from research.runs.storage.folder import RunFolder

SHARES = ("validation", "validation_fraction", "test", "test_fraction")
"""Names of the settings with which data configs hold out a share of their examples."""


def check_held_out(saved: DataConfig, changed: DataConfig, data: Dataset, run: RunFolder) -> None:
    """Raises UserError if the `changed` config divides the data of a `run` at another place than
    the `saved` one. The digest of token files does not show that.

    It only warns if `data` are new, as those of a branch can be, and have some of the run's files.
    """
    for name in SHARES:
        before, after = getattr(saved, name, None), getattr(changed, name, None)
        if not (isinstance(before, int | float) and isinstance(after, int | float)):
            continue
        if before == after or (stored := run.read("data")).get("examples") == data.sizes():
            continue  # files with the names of splits leave a share without effect
        option = f"--data.{name.replace('_', '-')}"
        if stored["digest"] in (data.digest, data.earlier_digest):
            raise UserError(
                f"{option} is {after:g}, but the run has trained with {before:g}, so examples "
                f"would move between training and evaluation: keep {before:g}, or start a new run"
            )
        files = {*data.raw_digest.split()} - {PARTIAL}
        if files.intersection(stored.get("raw_digest", "").split()):
            warn(
                f"{option} is {after:g}, but was {before:g}: evaluations may now have examples on "
                "which the parent has trained"
            )
    if isinstance(saved, TokensConfig) and isinstance(changed, TokensConfig):
        is_same_data = run.read("data")["digest"] == data.digest
        if is_same_data and not changed.holds_out_like(saved):
            raise UserError(
                f"--data.context {changed.context} joins other files than {saved.context}, so "
                "examples would move between training and evaluation: add a file such as val.bin "
                "to the --data.sources of a branch"
            )
