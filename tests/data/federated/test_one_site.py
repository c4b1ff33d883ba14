"""Each owner prepares its own examples, and gets those of the simulation that has all of them."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from research.data import (
    CSVConfig,
    ImageFolderConfig,
    ImagesConfig,
    Natural,
    TableConfig,
    federate,
    read_rows,
)
from research.data.federated.one_site import (
    data_of_server,
    data_of_site,
    read_site,
    site_specification,
)
from research.errors import UserError

NAMES, SIZES = ("east", "north", "south"), (30, 20, 45)
OWN: Any = {"inputs": ("age", "weight"), "classes": ("no", "yes"), "scaling": "client"}
PATIENT = "63,1,1,145,233,1,2,150,0,2.3,3,0,6,0"


def write(path: Path, rows: list[str], columns: str = "weight,age,ill") -> Path:
    path.write_text("\n".join([columns, *rows]))
    return path


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    folder, random, together = tmp_path_factory.mktemp("sites"), np.random.default_rng(1), []
    files = {}
    for site, (name, size) in enumerate(zip(NAMES, SIZES, strict=True)):
        rows = [
            f"{weight:.3f},{age:.3f},{('no', 'yes')[int(age > site)]}"
            for weight, age in random.normal(site, 1 + site, (size, 2))
        ]
        files[name] = write(folder / f"{name}.csv", rows)
        together += [f"{row},{name}" for row in rows]
    files["all"] = write(folder / "all.csv", together, "weight,age,ill,hospital")
    return files


@pytest.fixture
def config(files: dict[str, Path]) -> CSVConfig:
    return CSVConfig(path=str(files["all"]), target="ill", client="hospital", **OWN)


def test_a_site_has_the_rows_of_its_simulated_client(
    config: CSVConfig, files: dict[str, Path]
) -> None:
    simulated = federate(config.load(), Natural())
    assert simulated.train_clients.names == NAMES
    assert simulated.specification == site_specification(config)
    for number, name in enumerate(NAMES):
        own = read_site(config, files[name])
        for split in ("train", "validation", "test"):
            source = getattr(own, split)
            rows = read_rows(source, np.arange(len(source)))
            clients = simulated.clients_of(split)
            wanted = read_rows(getattr(simulated, split), clients[number])
            assert rows.keys() == wanted.keys()
            for part, array in wanted.items():
                np.testing.assert_array_equal(rows[part], array)
        mean = read_rows(own.train, np.arange(len(own.train)))["inputs"].mean(axis=0)
        np.testing.assert_allclose(mean, 0, atol=1e-5)  # of its own rows


def test_sites_and_server_know_only_sizes(config: CSVConfig, files: dict[str, Path]) -> None:
    own = read_site(config, files["north"])
    site = data_of_site(own, NAMES, 1, largest=36)
    assert site.num_clients == 3 and site.train_clients.sizes.max() == 36
    assert site.train_clients[1].tolist() == list(range(len(own.train)))
    sizes = {"train": (24, 16, 36), "validation": (3, 2, 4), "test": (3, 2, 5)}
    server = data_of_server(site_specification(config), NAMES, sizes)
    assert server.train_clients.sizes.tolist() == [24, 16, 36]
    assert not read_rows(server.train, np.arange(9))["inputs"].any()


@pytest.mark.parametrize(
    ("rows", "columns", "error"),
    [
        (["1,2,no"] * 20, "weight,years,ill", "has no column `age`"),
        ([*["1,2,no"] * 20, "1,2,maybe"], "weight,age,ill", "line 22: column `ill` has 'maybe'"),
        (["1,2,no"] * 3, "weight,age,ill", "use more examples"),
        (["1,old,no"] * 20, "weight,age,ill", "column `age` has texts"),
    ],
    ids=["column", "label", "few", "text"],
)
def test_a_table_that_does_not_fit_is_named(
    rows: list[str], columns: str, error: str, config: CSVConfig, tmp_path: Path
) -> None:
    with pytest.raises(UserError, match=error):
        read_site(config, write(tmp_path / "site.csv", rows, columns))


@pytest.mark.parametrize(
    ("lines", "error"),
    [
        (["age,sex", "63,1"], "line 1: there are 2 columns, and the experiment needs 14"),
        ([PATIENT, PATIENT.replace("145", "high")], "line 2: column 4 is no number"),
        ([PATIENT, PATIENT[:-1] + "7"], "line 2: the label in the last column must be"),
        ([PATIENT] * 3, "has too few records"),
    ],
    ids=["columns", "number", "label", "few"],
)
def test_a_hospital_file_that_does_not_fit_is_named(
    lines: list[str], error: str, tmp_path: Path
) -> None:
    path = tmp_path / "patients.data"
    path.write_text("\n".join(lines))
    with pytest.raises(UserError, match=error):
        read_site(TableConfig(name="heart_disease"), path, 5)


def test_a_folder_is_no_table(config: CSVConfig, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="is no file.*give the file of your table"):
        read_site(config, tmp_path)


def test_settings_that_need_all_rows_are_refused(config: CSVConfig) -> None:
    for data, error in (
        (replace(config, scaling="all", path=""), "could read the means .* --data.schema"),
        (replace(config, inputs=()), "add --data.inputs"),
        (replace(config, classes=()), "add --data.classes"),
        (ImagesConfig(name="digits"), "is prepared in one place"),
    ):
        with pytest.raises(UserError, match=error):
            site_specification(data)


# Images -------------------------------------------------------------------------------------------


@pytest.fixture
def photos(tmp_path: Path) -> ImageFolderConfig:
    """Anna has bright photos of both classes, and Ben has dark ones of dogs only."""
    random = np.random.default_rng(0)
    for place, brightest in (("anna/cat", 255), ("anna/dog", 255), ("ben/dog", 50)):
        (tmp_path / place).mkdir(parents=True)
        for number in range(10):
            pixels = random.integers(brightest, size=(4, 4, 3), dtype=np.uint8)
            Image.fromarray(pixels).save(tmp_path / place / f"{number}.png")
    return ImageFolderConfig(str(tmp_path), 4, classes=("cat", "dog"), folders_are_clients=True)


def test_a_site_has_the_images_of_its_simulated_client(photos: ImageFolderConfig) -> None:
    simulated, ben = photos.load(), read_site(photos, Path(photos.path, "ben"))
    assert simulated.clients is not None and simulated.clients.names == ("anna", "ben")
    assert simulated.clients.train.tolist() == [0] * 16 + [1] * 8
    assert ben.specification == simulated.specification == site_specification(photos)
    own = read_rows(ben.train, np.arange(8))
    assert own["targets"].tolist() == [1] * 8
    assert own["inputs"].std() == pytest.approx(1, rel=1e-5)  # float32
    mixed = read_rows(simulated.train, np.array([23, 0, 16, 3, 18]))
    np.testing.assert_array_equal(mixed["inputs"][::2], own["inputs"][[7, 0, 2]])


def test_images_that_do_not_fit_are_named(photos: ImageFolderConfig) -> None:
    anna = Path(photos.path, "anna")
    with pytest.raises(UserError, match="anna/cat is none of the classes cow, dog"):
        read_site(replace(photos, classes=("cow", "dog")), anna)
    with pytest.raises(UserError, match="add --data.classes"):
        site_specification(replace(photos, classes=()))
    with pytest.raises(UserError, match="needs a folder for each client"):
        replace(photos, path=str(anna)).load()
