"""Tests the settings of ensembles, and errors that do not need data."""

from dataclasses import fields

import pytest

from research.algorithms import Algorithm, BatchEnsemble, DeepEnsemble, SnapshotEnsemble
from research.errors import UserError
from research.experiment import Experiment


def test_each_ensemble_only_has_settings_that_it_uses() -> None:
    def names(algorithm: type[Algorithm]) -> set[str]:
        return {field.name for field in fields(algorithm)}

    common = {"members", "combination", "ood_data"}
    assert names(SnapshotEnsemble) == common
    assert names(BatchEnsemble) == common | {"schedule", "member_data"}
    assert names(DeepEnsemble) - names(BatchEnsemble) == {
        "learning_rates",
        "weight_decays",
        "dropouts",
        "widths",
    }


@pytest.mark.parametrize(
    ("algorithm", "message"),
    [
        (DeepEnsemble(dropouts=(0.1, 1.0)), "--algorithm.dropouts must be 0 or more, and below 1"),
        (DeepEnsemble(learning_rates=(0.1, -1.0)), "--algorithm.learning-rates must be 0 or more"),
        (DeepEnsemble(widths=(8, 0)), "--algorithm.widths must be 1 or more"),
        (DeepEnsemble(members=0), "--algorithm.members must be 1 or more"),
        (DeepEnsemble(members=3, widths=(8, 4)), "has 2 values, but there are 3 members"),
    ],
)
def test_invalid_values_are_refused(algorithm: Algorithm, message: str) -> None:
    with pytest.raises(UserError, match=message):
        Experiment(algorithm=algorithm).check()


def test_auto_compares_all_schedules_of_several_members_on_a_device() -> None:
    ensemble = BatchEnsemble(members=4, schedule="auto")
    assert list(ensemble.schedules(2)) == ["scan", "unroll", "vmap"]
    assert not ensemble.schedules(1) and not BatchEnsemble(members=4).schedules(2)
    assert not SnapshotEnsemble(members=4).schedules(2)  # one member trains at a time


def test_number_of_disjoint_members() -> None:
    assert DeepEnsemble(members=5, member_data="disjoint").disjoint_members() == 5
    assert DeepEnsemble(members=5, member_data="bagging").disjoint_members() == 0
    assert SnapshotEnsemble(members=5).disjoint_members() == 0
