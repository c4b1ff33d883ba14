"""Four hospitals: the published patients, standardized separately for each hospital."""

import os

import numpy as np
import pytest

from research.data.tables.published import (
    FILE_COLUMNS,
    HOSPITAL_COLUMNS,
    TableConfig,
    hospital_features,
    read_patients,
    split_by_label,
)

needs_data = pytest.mark.skipif(
    "RESEARCH_DATA" not in os.environ, reason="RESEARCH_DATA is not set"
)
COLUMN = {name: place for place, name in enumerate(HOSPITAL_COLUMNS)}
FILE_COLUMN = {name: place for place, name in enumerate(FILE_COLUMNS)}


@needs_data
def test_the_published_patients():
    dataset = TableConfig("heart_disease").load()
    assert dataset.columns == HOSPITAL_COLUMNS and dataset.specification.shape == (22,)
    assert dataset.clients is not None
    assert dataset.clients.names == ("cleveland", "hungarian", "switzerland", "va")
    owners = [dataset.clients.train, dataset.clients.validation, dataset.clients.test]
    labels = [source.targets for source in (dataset.train, dataset.validation, dataset.test)]  # type: ignore[attr-defined]
    for split_owners, split_labels in zip(owners, labels, strict=True):
        assert len(split_owners) == len(split_labels)
    all_owners, all_labels = np.concatenate(owners), np.concatenate(labels)
    assert np.bincount(all_owners).tolist() == [303, 294, 123, 200]
    # Patients without a narrowed vessel: the class distribution of heart-disease.names.
    assert np.bincount(all_owners[all_labels == 0]).tolist() == [164, 188, 8, 51]
    for split_owners, share in zip(owners, (0.6, 0.15, 0.25), strict=True):
        # The sizes of two splits are rounded, separately for each label.
        np.testing.assert_allclose(
            np.bincount(split_owners), share * np.array([303, 294, 123, 200]), atol=2
        )
    for split_labels, split_owners in zip(labels, owners, strict=True):
        for hospital in range(4):
            assert set(split_labels[split_owners == hospital]) == {0, 1}


@needs_data
def test_each_hospital_is_standardized_separately():
    dataset = TableConfig("heart_disease").load()
    assert dataset.clients is not None
    rows = dataset.train.rows(np.arange(len(dataset.train)))["inputs"]  # type: ignore[attr-defined]
    for hospital in range(4):
        patients = rows[dataset.clients.train == hospital]
        # All ages are known. Other numbers can be missing, and their 0 lowers the deviation.
        np.testing.assert_allclose(patients[:, COLUMN["age"]].mean(), 0, atol=1e-5)  # float32
        np.testing.assert_allclose(patients[:, COLUMN["age"]].std(), 1, atol=1e-5)
        for name in ("blood_pressure", "cholesterol", "heart_rate", "depression", "vessels"):
            np.testing.assert_allclose(patients[:, COLUMN[name]].mean(), 0, atol=1e-5)
            assert patients[:, COLUMN[name]].std() < 1 + 1e-5
    # Switzerland measured no cholesterol (the file says 0), and Long Beach the vessels of only two
    # patients.
    assert not rows[dataset.clients.train == 2][:, COLUMN["cholesterol"]].any()
    assert not rows[dataset.clients.train == 3][:, COLUMN["vessels"]].any()


def random_patients(count: int = 60, seed: int = 0) -> np.ndarray:
    """Returns patients as in the files, [patients, 13], a fifth of whose values are missing."""
    random = np.random.RandomState(seed)
    columns = [
        random.choice(kinds, count) if kinds else random.normal(100, 15, count)
        for kinds in FILE_COLUMNS.values()
    ]
    table = np.stack(columns, axis=1)
    table[random.uniform(size=table.shape) < 0.2] = np.nan
    return table


def test_missing_values_become_the_mean_of_the_hospitals_training_patients():
    table, train = random_patients(), np.arange(40)
    features = hospital_features(table, train)
    assert features.shape == (60, len(HOSPITAL_COLUMNS)) and not np.isnan(features).any()
    age, male = table[:, FILE_COLUMN["age"]], table[:, FILE_COLUMN["male"]]
    assert np.isnan(age).any() and np.isnan(male).any()
    known = age[:40][~np.isnan(age[:40])]
    expected = np.where(np.isnan(age), 0, (age - known.mean()) / known.std())
    np.testing.assert_allclose(features[:, COLUMN["age"]], expected, rtol=1e-5, atol=1e-6)
    np.testing.assert_allclose(
        features[np.isnan(male), COLUMN["male"]], np.nanmean(male[:40]), rtol=1e-6
    )
    pain, kinds = table[:, FILE_COLUMN["chest_pain"]], COLUMN["chest_pain_1"]
    one_hot = features[:, kinds : kinds + 4]
    np.testing.assert_array_equal(one_hot.sum(axis=1), ~np.isnan(pain))
    np.testing.assert_array_equal((one_hot @ [1, 2, 3, 4])[~np.isnan(pain)], pain[~np.isnan(pain)])


def test_training_features_do_not_depend_on_held_out_patients():
    table, train = random_patients(), np.arange(40)
    before = hospital_features(table, train)[:40]
    table[40:] = 1e6
    np.testing.assert_array_equal(hospital_features(table, train)[:40], before)


def test_a_number_that_few_patients_have_counts_as_missing_for_all():
    table, train = random_patients(), np.arange(40)
    table[:, FILE_COLUMN["vessels"]] = np.nan
    table[:9, FILE_COLUMN["vessels"]] = np.arange(9)  # one below the minimum
    assert not hospital_features(table, train)[:, COLUMN["vessels"]].any()
    table[9, FILE_COLUMN["vessels"]] = 1
    assert hospital_features(table, train)[:, COLUMN["vessels"]].any()


def test_question_marks_and_zeros_are_missing_values():
    content = b"32,1,1,95,0,?,0,127,0,.7,1,?,?,1\n63.0,1.0,4.0,0,260,0,1,?,1,-3,2,?,3.0,0\n"
    table, labels = read_patients(content)
    assert labels.tolist() == [1, 0]
    nan = np.nan
    np.testing.assert_array_equal(
        table,
        [
            [32, 1, 1, 95, nan, nan, 0, 127, 0, 0.7, 1, nan, nan],
            [63, 1, 4, nan, 260, 0, 1, nan, 1, -3, 2, nan, 3],
        ],
    )


def test_both_labels_are_split_in_the_same_proportions():
    labels = np.array([0] * 40 + [1] * 20)
    parts = split_by_label(labels)
    assert [np.bincount(labels[part]).tolist() for part in parts] == [[24, 12], [6, 3], [10, 5]]
    assert sorted(np.concatenate(parts)) == list(range(60))
