"""Any value in any place of a run's config.json ends in one sentence."""

import copy
import json
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from research.algorithms import ALGORITHMS
from research.errors import UserError
from research.experiment import Experiment
from research.run_folder.storage.folder import RunFolder

VALUES: list[Any] = [
    *(None, True, 0, -1, 2**31, 2**70, 10**400, -(10**400), 0.5, 1e308, float("nan"), float("inf")),
    *("", "x", "~", "~nobody-here/x", "\0", "\udcff", [], [None], [[]], {}, {"a": "b"}),
    *({"type": None}, {"type": []}, {"type": "SGD"}, {"type": "Experiment"}, [{"type": "Clip"}]),
]


def places(tree: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[Any, ...]]:
    """Yields the path of every value in a JSON tree, except for the whole tree."""
    items = tree.items() if isinstance(tree, dict) else enumerate(tree)
    for key, value in items:
        yield (*path, key)
        if isinstance(value, dict | list):
            yield from places(value, (*path, key))


@pytest.mark.parametrize("seed", range(4))
def test_a_config_with_one_wrong_value(seed: int) -> None:
    """Every setting that this accepts is also accepted by `check`, in types and ranges."""
    rng = random.Random(seed)
    saved = [Experiment(algorithm=kind()).to_json() for kind in ALGORITHMS.values()]
    refused = 0
    for _ in range(500):
        tree = copy.deepcopy(rng.choice(saved))
        *parents, last = rng.choice(list(places(tree)))
        node = tree
        for key in parents:
            node = node[key]
        node[last] = rng.choice(VALUES)
        try:
            Experiment.from_json(tree).check()
        except UserError as error:
            refused += 1
            assert "\n" not in str(error)
            assert len(str(error)) < 2000
    assert refused > 250


@pytest.mark.parametrize(
    "content", [b"", b"[]", b"3", b"\xff\xfe", b"[" * 100_000, b'{"a": ' * 100_000, b"{}x"]
)
def test_a_file_that_is_no_record(content: bytes, tmp_path: Path) -> None:
    (tmp_path / "config.json").write_bytes(content)
    with pytest.raises(UserError, match=r"config\.json is not valid JSON"):
        RunFolder.existing(tmp_path).read("config")


def test_a_number_that_python_can_read_and_json_cannot_write(tmp_path: Path) -> None:
    """JSON has numbers of any length, and Python refuses to convert more than 4300 digits."""
    (tmp_path / "config.json").write_text(json.dumps({"steps": 1})[:-1] + "0" * 5000 + "}")
    with pytest.raises(UserError, match="is not valid JSON"):
        RunFolder.existing(tmp_path).read("config")
