"""The storage law: whichever file operation fails, a run never hangs, and loses nothing that it has
called saved. It ends with the right status, and its next command reaches the same bits."""

import functools
import sys

import pytest

from tests.laws.failing_disk import ON_SECOND_HOST, Fault
from tests.laws.storage import CONFIG, SCENARIOS, Trials, laboratory

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the failing disk needs Linux")

UNNAMED = "checkpoints/5.orbax-checkpoint-tmp"

ON_TWO_HOSTS = [name for name in SCENARIOS if SCENARIOS[name].has_two_hosts]
ON_ONE_HOST = [name for name in SCENARIOS if name not in ON_TWO_HOSTS]


@pytest.fixture(scope="module")
def trials_of(tmp_path_factory):
    with laboratory(tmp_path_factory.mktemp("storage")) as lab:

        @functools.cache
        def trials_of(scenario):
            if "bucket" in scenario:
                for name in ("s3fs", "moto"):
                    pytest.importorskip(name, reason=f"{name} is missing: make setup EXTRA=remote")
            return Trials(lab, scenario)

        yield trials_of


@pytest.mark.ci_cases("0-snapshots", "0-loop")
@pytest.mark.fuzz(seeds=[0])
@pytest.mark.parametrize("scenario", ON_ONE_HOST)
def test_a_sample_of_faults_costs_nothing(scenario, seed, trials_of):
    trials = trials_of(scenario)
    assert sum(map(trials.check, trials.sample(seed, count=3))) > 0


@pytest.mark.exhaustive
@pytest.mark.fuzz(seeds=[0])
@pytest.mark.parametrize("scenario", ON_TWO_HOSTS)
def test_a_fault_of_one_of_two_hosts_costs_nothing(scenario, seed, trials_of):
    """Each command starts two processes, so all faults would take many hours."""
    trials = trials_of(scenario)
    faults = trials.sample(seed, count=len(trials.faults()))
    of_second_host = [fault for fault in faults if fault.operation.endswith(ON_SECOND_HOST)]
    others = [fault for fault in faults if not fault.operation.endswith(ON_SECOND_HOST)]
    assert sum(map(trials.check, others[:6])) > 0
    assert sum(map(trials.check, of_second_host[:6])) > 0


@pytest.mark.exhaustive
def test_the_disk_meets_the_shards_of_the_second_host(trials_of):
    operations = [each for each in trials_of("hosts").operations if each.endswith(ON_SECOND_HOST)]
    assert {each.split()[0] for each in operations if "/ocdbt." in each} >= {"create", "write"}


@pytest.mark.parametrize(
    ("scenario", "kind", "operation", "number"),
    [
        ("branch", "kill", "create branch/.consumed.json.*.part", 1),  # has the parent's settings
        ("export", "full", "write export/weights.safetensors.part", 1),  # is no user's mistake
        ("resume", "full", "write run/metrics.jsonl", 2),  # the last evaluation
        ("branch", "full", f"write branch/{UNNAMED}/digests.json", 1),  # fails at `close`
        ("resume", "error", f"list run/{UNNAMED}/default", 1),  # no merge
        ("sweep", "error", "stat sweep/run,seed-1/.claim", 1),  # is no lock of another process
        ("branch", "error", "read branch/checkpoints/2/default/_sharding", 1),  # is no damage
        ("bucket", "kill", "rename cache/runs/run-*/.writer", 2),  # only the bucket has its name
    ],
)
def test_faults_that_once_broke_the_law_cost_nothing(scenario, kind, operation, number, trials_of):
    assert trials_of(scenario).check(Fault(kind, operation, number))


def test_the_disk_meets_the_threads_of_tensorstore(trials_of):
    verbs = {each.split()[0] for each in trials_of("train").operations if "/ocdbt." in each}
    assert verbs >= {"mkdir", "create", "write", "sync", "rename", "read"}


def test_the_disk_meets_snapshots(trials_of):
    operations = trials_of("snapshots").operations
    assert {each.split()[0] for each in operations if ".g1-r0" in each} >= {"create", "write"}


def states_of_two_runs(trials):
    states = set()
    for _ in range(2):
        trials.reset()
        trials.lab.run(trials.scenario.command, is_warned=True)
        states.add(trials.state())
    return states


@pytest.mark.exhaustive
def test_the_names_of_a_bucket_s_writers_make_no_other_state(trials_of):
    assert len(states_of_two_runs(trials_of("bucket"))) == 1


def test_only_times_and_random_names_make_no_other_state(trials_of):
    states = states_of_two_runs(trials := trials_of("train"))
    assert len(states) == 1
    for name, old, new in [
        ("metrics.jsonl", b'"loss": 0.6', b'"loss": 0.7'),
        ("metrics.jsonl", b"}\n", b"}"),
        ("outcome.json", b'"step": 3', b'"step": 2'),
        ("checkpoints/3/default/_METADATA", b"false", b"true"),
        ("checkpoints/3/default/manifest.ocdbt", b"\0", b"\1"),
        ("checkpoints/3/digests.json", b'"run": "', b'"run": "0'),
        ("checkpoints/3/digests.json", b'_sharding": "', b'_sharding": "0'),
    ]:
        file = trials.lab.disk / "run" / name
        file.write_bytes((content := file.read_bytes()).replace(old, new, 1))
        assert trials.state() not in states, (name, old)
        file.write_bytes(content)


def test_the_law_catches_a_file_that_is_written_in_place(trials_of):
    trials = trials_of("train")
    plant = "import pathlib, research.run_folder.storage.folder as folder\n"
    plant += "folder.write_atomically = pathlib.Path.write_text\n"
    trials.lab.config.write_text(CONFIG + plant)
    try:
        with pytest.raises(AssertionError, match="the next command has status 2"):
            trials.check(Fault("kill", "write run/config.json", 1))
    finally:
        trials.lab.config.write_text(CONFIG)
