"""Every comparison with outside code names its source, and has its numbers."""

import re

from research import MuP
from research.aggregation import ATTACKS, EXCHANGES, STAGES
from research.algorithms import ALGORITHMS
from research.optimizers import OPTIMIZERS
from research.runs.storage.metric_names import metric
from tests.outside_code.stored import NUMBERS, RECORDS, records

METHODS = ALGORITHMS | EXCHANGES | STAGES | ATTACKS | OPTIMIZERS | {"mup": MuP}
FIELDS = {
    *("method", "experiments", "repository", "commit"),
    *("by_authors", "compared", "difference", "tolerance"),
}


def test_a_record_names_its_method_and_its_source():
    for name, record in records().items():
        assert set(record) == FIELDS, name
        assert record["method"] == name.split(".")[0], name
        assert record["method"] in METHODS or metric(record["method"]), name
        assert re.fullmatch(r"[\w.-]+/[\w.-]+", record["repository"]), name
        assert re.fullmatch(r"[0-9a-f]{40}", record["commit"]), name
        assert 0 <= record["difference"] <= record["tolerance"], name
        for experiment in record["experiments"]:
            assert (RECORDS.parent / experiment / "experiment.py").exists(), name


def test_every_record_has_its_numbers():
    assert {path.stem for path in NUMBERS.glob("*.json")} == set(records())
