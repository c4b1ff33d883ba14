"""Published labeled tables: breast cancer, heart disease in four hospitals, credit defaults.

The heart disease data have 920 patients, whose hospitals are natural clients.
Janosi, Steinbrunn, Pfisterer and Detrano 1989 (UCI 45; CC BY 4.0; Detrano et al. 1989, Am. J.
Cardiol. 64): 303 patients in Cleveland, 294 in Budapest, 123 in Zurich and Basel, 200 in Long
Beach. The label is 1 if a vessel is narrowed by half or more (1 to 4 in the files), else 0.

Two thirds of the patients have missing values: `?`, or a cholesterol or blood pressure of 0. The
features use only statistics of training patients from the same hospital:

- Numbers are standardized: (value - mean) / standard deviation. A missing number becomes 0, the
  hospital's mean.
- A missing yes or no becomes the hospital's share of yes.
- A category, such as the kind of chest pain, is one-hot encoded. A missing category is all zeros.

If fewer than MIN_MEASURED training patients of a hospital have a number, it counts as missing for
all patients of that hospital.
"""

import hashlib
import io
import os
import re
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from research.base.cache import cache_folder
from research.base.configuration import PositiveInt
from research.base.file_status import is_file
from research.base.meanings import TRAINING, declare
from research.data.dataset import (
    SPLITS,
    Dataset,
    LabeledArrays,
    NaturalClients,
    dataset_of_splits,
    split_by_permutation,
)
from research.data.files.download import PublishedFile, find, packaged
from research.data.privacy_units import SCALING, SPLIT
from research.data.readers.table import Column, Table
from research.data.schema import Category, Classes, Number, Schema, TableInputs
from research.data.schema.encoding import encode_rows
from research.errors import UserError

if TYPE_CHECKING:
    from research.models.specification import Specification


_UCI = "https://archive.ics.uci.edu/ml/machine-learning-databases/heart-disease/"
HOSPITALS = {
    "cleveland": "a74b7efa387bc9d108d7d0115d831fe9b414b29ae7124f331b622b4efa0427c8",
    "hungarian": "d1ad108f785768cd3d7e82dc522e6f5a61eea93cccfb3a46ee8076f73fc3d796",
    "switzerland": "834a405ccf5b66ab4056bb77794adc8df0b7125186454c0a1d002d33c6c3b314",
    "va": "e7c93d8d0d2acdadfa4c5e8de768e2191e7f618b952e29623f1f0d5949ff6b8f",
}
"""SHA-256 of each hospital's file `processed.<name>.data`."""

MIN_MEASURED = 10
VALIDATION, TEST = 0.15, 0.25  # fractions of the patients

# The 13 columns before the label, in file order.
NUMBER, YES_OR_NO = (), (0.0, 1.0)
FILE_COLUMNS: dict[str, tuple[float, ...]] = {
    "age": NUMBER,  # years
    "male": YES_OR_NO,
    "chest_pain": (1.0, 2.0, 3.0, 4.0),  # typical angina, atypical, other pain, none
    "blood_pressure": NUMBER,  # mm Hg, at rest
    "cholesterol": NUMBER,  # mg / dl
    "fasting_sugar": YES_OR_NO,  # above 120 mg / dl
    "electrocardiogram": (0.0, 1.0, 2.0),  # normal, ST-T abnormal, hypertrophy
    "heart_rate": NUMBER,  # maximum, beats per minute
    "angina": YES_OR_NO,  # caused by exercise
    "depression": NUMBER,  # of ST during exercise, mm
    "slope": (1.0, 2.0, 3.0),  # of ST at peak exercise: up, flat, down
    "vessels": NUMBER,  # 0 to 3, colored by fluoroscopy
    "thallium": (3.0, 6.0, 7.0),  # normal, fixed defect, reversible defect
}
DIAGNOSES = Classes("diagnosis", ("healthy", "ill"))
NEVER_ZERO = ("blood_pressure", "cholesterol")
HOSPITAL_COLUMNS = tuple(
    name if kinds in (NUMBER, YES_OR_NO) else f"{name}_{kind:.0f}"
    for name, kinds in FILE_COLUMNS.items()
    for kind in (kinds if kinds not in (NUMBER, YES_OR_NO) else (0.0,))
)


def hospital_files() -> list[bytes]:
    """Returns the published file of each of the HOSPITALS."""
    files = [
        PublishedFile(f"processed.{name}.data", sha256, f"{_UCI}processed.{name}.data")
        for name, sha256 in HOSPITALS.items()
    ]
    return find("heart-4-hospitals", files)


def load_hospitals(specification: "Specification") -> Dataset:
    """Returns the patients, ordered by hospital. Raises UserError if a file is not available."""
    contents = hospital_files()
    hospitals = [read_hospital("", content, specification) for content in contents]
    splits = [[getattr(data, split) for data in hospitals] for split in SPLITS]
    owners = [np.repeat(np.arange(len(own)), [*map(len, own)]) for own in splits]
    schemas: list[Any] = [data.schema for data in hospitals]
    by_client = {name: own.inputs for name, own in zip(HOSPITALS, schemas, strict=True)}
    return dataset_of_splits(
        "heart_disease",
        [LabeledArrays.joined(own) for own in splits],
        specification,
        hashlib.sha256(b"".join(contents)).hexdigest(),
        columns=HOSPITAL_COLUMNS,
        labels=DIAGNOSES.names,
        clients=NaturalClients(tuple(HOSPITALS), *owners),
        couplings=(SCALING.within_clients(), SPLIT.within_clients()),
        schema=Schema(targets=DIAGNOSES, client_column="hospital", by_client=by_client),
    )


def read_hospital(name: str, content: bytes, specification: "Specification") -> Dataset:
    """Returns the patients in one hospital's file, which a hospital can prepare alone.

    60 % of the patients are for training, 15 % for validation and 25 % for the test. A fixed
    shuffle splits each label separately.
    """
    patients, labels = read_patients(content)
    splits = split_by_label(labels)
    features = hospital_features(patients, splits[0])
    return dataset_of_splits(
        name,
        [LabeledArrays(features[chosen], labels[chosen]) for chosen in splits],
        specification,
        hashlib.sha256(content).hexdigest(),
        columns=HOSPITAL_COLUMNS,
        labels=DIAGNOSES.names,
        schema=Schema(_inputs_of(patients[splits[0]]), DIAGNOSES),
    )


def check_patients(content: bytes, file: str) -> None:
    """Raises UserError if `content` is not a hospital's file: 14 numbers in a line, or `?`.

    The error names the line, and no value, because it may be printed in a log.
    """
    count = len(FILE_COLUMNS) + 1
    names = ", ".join([*FILE_COLUMNS, "and the diagnosis from 0 to 4"])
    lines = content.decode("latin-1").splitlines()
    for number, line in enumerate(lines, 1):
        values = [value.strip() for value in line.split(",")]
        if not line.strip():
            continue
        if len(values) != count:
            raise UserError(
                f"{file}, line {number}: there are {len(values)} columns, and the experiment needs "
                f"{count}, without a line of names: {names}"
            )
        unreadable = [i for i, value in enumerate(values) if value != "?" and not _is_number(value)]
        if unreadable:
            raise UserError(
                f"{file}, line {number}: column {unreadable[0] + 1} is no number: write a number, "
                "or ? if it is missing"
            )
        if values[-1] == "?" or float(values[-1]) not in range(5):
            raise UserError(
                f"{file}, line {number}: the label in the last column must be a whole number from "
                "0 to 4: correct it, or leave the line out"
            )


def _is_number(text: str) -> bool:
    try:
        return bool(np.isfinite(float(text)))
    except ValueError:
        return False


def read_patients(content: bytes) -> tuple[np.ndarray, np.ndarray]:
    """Returns the patients in a hospital's file, and their labels.

    The patients are float64 `[patients, 13]`, with NaN for missing values. The labels are 0 or 1,
    int32 `[patients]`.
    """
    table = np.genfromtxt(io.BytesIO(content), delimiter=",", missing_values="?")
    patients, labels = table[:, :-1], (table[:, -1] > 0).astype(np.int32)
    for name in NEVER_ZERO:
        column = list(FILE_COLUMNS).index(name)
        patients[patients[:, column] == 0, column] = np.nan
    return patients, labels


def split_by_label(labels: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Returns the indexes for training, validation and test, ascending.

    All splits have the same share of each label.
    """
    parts: list[list[np.ndarray]] = [[], [], []]
    for label in (0, 1):
        patients = np.flatnonzero(labels == label)
        split = split_by_permutation(len(patients), VALIDATION, TEST)
        for part, chosen in zip(parts, split, strict=True):
            part.append(patients[chosen])
    train, validation, test = (np.sort(np.concatenate(part)) for part in parts)
    return train, validation, test


def hospital_features(patients: np.ndarray, train: np.ndarray) -> np.ndarray:
    """Returns the features of one hospital's patients, float32 `[patients, features]`.

    `patients` is `[patients, 13]`, with NaN for missing values. `train` are the indexes of the
    training patients. The beginning of this file describes the features.
    """
    columns = {name: Column(values) for name, values in zip(FILE_COLUMNS, patients.T, strict=True)}
    return encode_rows(Table("", columns, np.arange(len(patients))), _inputs_of(patients[train]))


def _inputs_of(train: np.ndarray) -> TableInputs:
    columns: list[Number | Category] = []
    for values, (name, kinds) in zip(train.T, FILE_COLUMNS.items(), strict=True):
        measured = values[~np.isnan(values)]
        if kinds == YES_OR_NO:
            share = float(measured.mean()) if len(measured) else 0.5
            columns.append(Number(name, 0.0, 1.0, "inferred", fill=share))
        elif kinds != NUMBER:
            columns.append(Category(name, tuple(f"{kind:.0f}" for kind in kinds)))
        elif len(measured) < MIN_MEASURED:
            columns.append(Number(name, 0.0, 1.0, "inferred", low=0.0, high=0.0))
        else:
            scale = float(measured.mean()), float(measured.std()) or 1.0
            zeros = (0.0,) if name in NEVER_ZERO else ()
            columns.append(Number(name, *scale, "inferred", missing_numbers=zeros))
    return TableInputs(tuple(columns), "fill")


_BREAST_CANCER = ("sklearn", "datasets/data/breast_cancer.csv")
_BREAST_CANCER_SHA256 = "fed3eb72d0575ef6192293f5093c6e801b1476b577d0386bf4455504522172ed"

# Yeh and Lien 2009 (UCI 350; CC BY 4.0). UCI publishes a spreadsheet. This is the same table as
# CSV.
CREDIT_DEFAULT = PublishedFile(  # its digest names the data in run folders
    "UCI_Credit_Card.csv",
    "023eb2c3ad9efd15e7869616fa50a0143f25223105c7069ba632431530afdb61",
)
_CREDIT_NUMBERS_SHA256 = "ecc4d131322ae367283d5cdce8f77ede7d79e255a2f776d78a12e8f9fece04a5"
_MONTHS = ("september", "august", "july", "june", "may", "april")
CREDIT_COLUMNS = (
    *("limit", "sex", "education", "marriage", "age"),
    *(f"{what}_{month}" for what in ("delay", "bill", "paid") for month in _MONTHS),
)


def credit_table() -> np.ndarray:
    """Returns UCI's credit card holders, with row number and label. Raises UserError without them.

    Each program exports UCI's spreadsheet to other bytes, so the digest is that of the numbers.
    """
    name, problem = Path("credit-default", CREDIT_DEFAULT.name), "credit_default is missing"
    roots = Path(os.environ.get("RESEARCH_DATA", "")).expanduser(), cache_folder() / "data"
    if path := next((root / name for root in roots if is_file(root / name)), None):
        lines = path.read_text("utf-8-sig", "replace").replace('"', "").splitlines()
        with suppress(ValueError):
            rows = [re.split("[,;\t]", line) for line in lines if line[:1].isdecimal()]
            table = np.array(rows, "<f8")
            if hashlib.sha256(table.tobytes()).hexdigest() == _CREDIT_NUMBERS_SHA256:
                return table
        problem = f"{path} does not have the published 30,000 rows of 25 numbers"
    raise UserError(
        f"{problem}: save the spreadsheet of https://archive.ics.uci.edu/dataset/350 with commas "
        f"as $RESEARCH_DATA/{name}"
    )


@dataclass(frozen=True)
class TableConfig:
    """A labeled table."""

    name: Literal["breast_cancer", "heart_disease", "credit_default"] = "breast_cancer"
    """Name of the table. breast_cancer: 569 patients with 30 measurements, no download.
    heart_disease: 920 patients of four hospitals, which are natural clients. credit_default: 30,000
    credit card holders. This table must be in $RESEARCH_DATA."""
    batch: PositiveInt = field(default=32, metadata=declare(TRAINING))
    """Global batch size: the number of rows in one step, on all devices together."""

    def specification(self) -> "Specification":
        """Returns the shape and the number of classes, without reading the table."""
        from research.models.specification import Specification  # imports JAX

        features = {
            "heart_disease": len(HOSPITAL_COLUMNS),
            "credit_default": len(CREDIT_COLUMNS),
        }.get(self.name, 30)
        return Specification(shape=(features,), outputs=2)

    def load(self) -> Dataset:
        """Returns the table. Raises UserError if it is not available.

        name             training   validation    test   label 1
        breast_cancer         399           85      85   benign (0: malignant)
        credit_default     21,000        4,500   4,500   no payment in October 2005

        A fixed shuffle splits these two tables. Their columns are standardized with the mean and
        standard deviation of the training rows. For heart_disease see
        `research.data.tables.published`.

        breast_cancer: Street, Wolberg and Mangasarian 1993, UCI, in scikit-learn's version.
        """
        if self.name == "heart_disease":
            return load_hospitals(self.specification())
        if self.name == "credit_default":
            table, digest = credit_table(), CREDIT_DEFAULT.sha256
            features, columns = table[:, 1:-1], CREDIT_COLUMNS  # without the row number
            names = ("paid", "not paid")
        else:
            content = packaged(*_BREAST_CANCER, digest := _BREAST_CANCER_SHA256)
            # The first line has the numbers of rows and columns, and the names of the labels.
            table = np.loadtxt(io.BytesIO(content), delimiter=",", skiprows=1)
            features, columns = table[:, :-1], ()
            names = ("malignant", "benign")
        labels = table[:, -1].astype(np.int32)
        parts = split_by_permutation(len(table), validation=0.15, test=0.15)
        mean, standard_deviation = features[parts[0]].mean(axis=0), features[parts[0]].std(axis=0)
        numbers = tuple(
            Number(columns[i] if columns else f"column_{i + 1}", float(m), float(d), "inferred")
            for i, (m, d) in enumerate(zip(mean, standard_deviation, strict=True))
        )
        # Computed in float64, because the mean of some columns is a thousand times their deviation.
        features = ((features - mean) / standard_deviation).astype(np.float32)
        return dataset_of_splits(
            self.name,
            [LabeledArrays(features[part], labels[part]) for part in parts],
            self.specification(),
            digest,
            columns=columns,
            labels=names,
            couplings=(SCALING, SPLIT),
            schema=Schema(TableInputs(numbers), Classes("label", names)),
        )
