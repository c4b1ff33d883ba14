"""Arrays in a config can be compared, stored in a run folder, and found again."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from research.data import arrays as in_memory
from research.data.arrays import ArraysConfig, InMemory, flatten, save_arrays, unflatten
from research.errors import UserError

X, Y = np.arange(60.0).reshape(20, 3), np.arange(20) % 2


class Examples:
    """Examples that are read when needed."""

    def __len__(self) -> int:
        return len(X)

    def __getitem__(self, index: int) -> tuple[np.ndarray, int]:
        return X[index], Y[index]


def test_configs_can_be_compared() -> None:
    config = ArraysConfig(train=(X, Y))
    assert config == ArraysConfig(train=(X.copy(), Y)) != ArraysConfig(train=(X, 1 - Y))
    assert hash(config) == hash(ArraysConfig(train=(X, Y)))
    assert "480" not in repr(config) and len(repr(config)) < 300
    assert ArraysConfig(train=Examples()) != ArraysConfig(train=Examples())
    assert ArraysConfig(train=[(X[0], 1)]) == ArraysConfig(train=iter([(X[0], 1)]))


@pytest.mark.parametrize(
    "value",
    [(X, Y), {"image": X, "targets": Y}, {"a": (X, Y), "b": (X[:1], Y[:1])}, ({"x": X, "z": Y}, Y)],
)
def test_form_of_arrays(value: Any) -> None:
    arrays = dict(flatten(value))
    back = unflatten(arrays)
    assert type(back) is type(value) and dict(flatten(back)).keys() == arrays.keys()
    assert InMemory.of(back) == InMemory.of(value)


def stored(config: ArraysConfig) -> Any:
    """Returns the JSON of the training examples, after the config is gone."""
    return json.loads(json.dumps(config.train.to_json()))


def test_a_run_folder_keeps_the_arrays(tmp_path: Path) -> None:
    names = np.array(["a", "b"])[Y]
    config = ArraysConfig(train=(X, Y), clients=names)
    save_arrays(config, tmp_path)
    content = [stored(config), config.clients.to_json()]
    assert InMemory.from_json(content[0]) is config.train
    del config
    train, clients = (InMemory.from_json(each, tmp_path) for each in content)
    np.testing.assert_array_equal(train.value[0], X)
    np.testing.assert_array_equal(clients.value, names)


def test_large_arrays_and_other_objects_are_asked_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(in_memory, "MAX_BYTES", 500)
    config = ArraysConfig(train=(X, Y), validation=(X[:2], Y[:2]))
    save_arrays(config, tmp_path)
    assert [file.stem for file in tmp_path.rglob("*.npz")] == [config.validation.digest]
    config = ArraysConfig(train=Examples())
    save_arrays(config, tmp_path)
    content = stored(config)
    del config
    train = InMemory.from_json(content, tmp_path)
    with pytest.raises(UserError, match="data="):
        _ = train.value


def test_damaged_arrays(tmp_path: Path) -> None:
    config = ArraysConfig(train=(X, Y))
    save_arrays(config, tmp_path)
    content = stored(config)
    del config
    [file] = (tmp_path / "arrays").iterdir()
    file.write_bytes(file.read_bytes()[:100])
    train = InMemory.from_json(content, tmp_path)
    with pytest.raises(UserError, match=f"{file} is damaged"):
        _ = train.value
