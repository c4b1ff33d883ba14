"""The table of one client, prepared without the rows of others.

The client splits its own rows, and standardizes its numbers with the mean and standard deviation of
its own training rows. So owners who may not share their rows get the same examples as a simulation
that has them all.
"""

from typing import TYPE_CHECKING

import numpy as np

from research.data.dataset import LabeledArrays
from research.data.splits import draw_splits
from research.data.tables.encoding import Feature, encode_known_classes, encode_table
from research.data.tables.table import Table
from research.errors import UserError

if TYPE_CHECKING:
    from research.data.tables.config import TableFile


def check_own_preparation(config: "TableFile") -> None:
    """Raises UserError if a client needs more than its own rows and the settings."""
    if not config.inputs:
        raise UserError(
            "--data.scaling client needs the names of the columns, so that all clients use the "
            "same ones in the same order: add --data.inputs"
        )
    if not isinstance(config.target, str):
        raise UserError(
            f"--data.target names {len(config.target)} columns, and --data.scaling client works "
            "with one: name one column"
        )
    if not config.classes and config.problem != "regression":
        raise UserError(
            "--data.scaling client needs the classes of the target, because a client may not have "
            "all of them: add --data.classes, or --data.problem regression"
        )


def encode_client(table: Table, config: "TableFile") -> list[LabeledArrays]:
    """Returns the training, validation and test rows of one client.

    Numbers to predict stay in their own unit. Raises UserError for columns of texts, because other
    clients may have other texts.
    """
    check_own_preparation(config)
    assert isinstance(config.target, str)
    for name in config.inputs:
        if table.columns[name].is_text:
            raise UserError(
                f"{table.file}: column `{name}` has texts, and with --data.scaling client nobody "
                f"knows those of all clients: leave it out of --data.inputs, or write numbers"
            )
    splits = draw_splits(len(table), None, config.validation, config.test)
    train = table.select(splits[0])
    inputs = encode_table(table, [Feature.of(name, train.columns[name]) for name in config.inputs])
    if config.classes:
        targets = encode_known_classes(table, config.target, config.classes)
    elif table.columns[config.target].is_text:
        raise UserError(
            f"--data.problem regression needs numbers, but column `{config.target}` of "
            f"{table.file} has texts: use --data.classes"
        )
    else:
        targets = table.columns[config.target].values.astype(np.float32)
    return [LabeledArrays(inputs[rows], targets[rows]) for rows in splits]
