"""The doctor's sentences. Threads with real connections stand for the processes."""

import errno
import fcntl
import io
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import jax
import jax.numpy as jnp
import pytest

from research.hosts.group import consistency
from research.hosts.group.ranks import Placement
from research.parallel.kernels import embedding_lookup
from research.parallel.kernels.custom_kernels import TOLERANCE
from research.tools.doctor import devices, examine, measurements, numerics
from research.tools.doctor.group import Member, join, planned_hosts
from research.tools.doctor.probe import Probe
from research.tools.doctor.report import Report
from tests.ports import free_port


def problems_of(work, numbers=(0, 1), expected=None, seconds=60, secrets=(None,) * 3):
    """Runs `work(group)` on hosts a, b, ..., and returns the problems that each one knows."""
    address = f"127.0.0.1:{free_port()}"

    def run(host, number, secret):
        place = Placement(address, expected or len(numbers), number)
        with closing(join(place, host, secret, seconds, Report())) as group:
            work(group)
            return group.report.problems

    with ThreadPoolExecutor(3) as pool:
        return list(pool.map(run, "abc", numbers, secrets))


def nothing(group):
    pass


@pytest.fixture
def pair():
    """A group of hosts a and b, for functions that only judge results."""
    group = join(None, "a", None, 0, Report())
    group.members[1] = Member("b", "")
    return group


def test_a_host_that_never_joins_is_named(monkeypatch):
    monkeypatch.setenv("SLURM_STEP_NODELIST", "a,gpu[09-10]")
    [[problem]] = problems_of(nothing, [0], expected=3, seconds=0.01)
    assert problem.startswith("processes 1, 2 of 3 on hosts gpu09, gpu10 did not reach host a at")


def test_lists_of_hosts_are_expanded_as_by_scontrol():
    found = planned_hosts({"SLURM_STEP_NODELIST": "r[1-2]n[08,10],login"})
    assert found == ["r1n08", "r1n10", "r2n08", "r2n10", "login"]


def test_a_process_without_process_0_says_so():
    [[problem]] = problems_of(nothing, [1], expected=2, seconds=0.01)
    assert "process 1 on host a cannot reach process 0" in problem and "refused" in problem


def test_a_used_port_is_reported():
    with socket.create_server(("127.0.0.1", 0)) as used:
        place = Placement(f"127.0.0.1:{used.getsockname()[1]}", 2, 0)
        [problem] = join(place, "a", None, 60, Report()).report.problems
    assert "on host a cannot listen" in problem and "free port" in problem


@pytest.mark.flaky(reruns=1)
def test_a_host_with_another_secret_is_not_admitted():
    [first], [second] = problems_of(nothing, seconds=2, secrets=[b"1" * 32, b"2" * 32])
    assert "process 1 of 2 did not reach" in first and "the same RESEARCH_SECRET" in second


def test_the_others_continue_without_a_process_that_dies():
    def work(group):
        if group.process != 1:
            assert group.gather(10 * group.process) == {0: 0, 2: 20}

    [first], _, [third] = problems_of(work, [0, 1, 2])
    assert first == third and first.startswith("process 1 on host b stopped answering")


def test_a_folder_that_is_not_shared_is_found_and_nothing_stays(tmp_path, monkeypatch):
    monkeypatch.setattr(consistency, "VISIBLE_SECONDS", 0)
    [problem], _ = problems_of(lambda g: examine.check_folder(g, tmp_path / f"{g.process}/runs"))
    assert problem.startswith(f"on host b, {tmp_path}/1/runs does not show what host a writes")
    assert not list(tmp_path.iterdir())


def test_a_lock_without_effect_is_found_and_the_fix_works(tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", lambda *_: None)
    [problem], _ = problems_of(lambda group: examine.check_folder(group, tmp_path))
    assert "has no effect" in problem and "RESEARCH_LOCKS=lease" in problem
    monkeypatch.setenv("RESEARCH_LOCKS", "lease")
    assert problems_of(lambda group: examine.check_folder(group, tmp_path)) == [[], []]


def test_a_disk_without_flock_is_no_problem(tmp_path, monkeypatch, pair):
    def refuse(*_):
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(fcntl, "flock", refuse)
    examine.check_folder(pair, tmp_path)
    assert not pair.report.problems and pair.report.results["folder"]["lock"] == "lease"


def test_a_disk_that_hangs_does_not_hold_the_doctor(tmp_path, monkeypatch, pair):
    end = threading.Event()
    monkeypatch.setattr(consistency, "appears", lambda _: not end.wait())
    monkeypatch.setattr(consistency, "VISIBLE_SECONDS", 0)
    monkeypatch.setattr(examine, "DISK_SECONDS", 0.1)
    examine.check_folder(pair, tmp_path)
    end.set()
    assert "cannot be used (no answer within 0.1 s)" in pair.report.problems[0]


def test_a_hang_and_a_crash_of_the_child_are_results():
    with closing(Probe()) as probe:
        probe.process.send_signal(signal.SIGSTOP)
        assert probe.run("matmul", 0.01)["kind"] == "late"
    assert probe.process.returncode == -signal.SIGKILL
    with closing(Probe()) as probe:
        probe.process.kill()
        assert probe.run("matmul", 60)["kind"] == "killed"


def test_slow_and_wrong_gpus_are_named(pair):
    gpu, product = {"platform": "gpu", "device_kind": "H100"}, {"dtype": "bfloat16", "size": 8192}
    results = {
        0: product | {"flops_per_second": [6e14, 7e14], "wrong_devices": [0]},
        1: product | {"flops_per_second": [7e14, 2e14], "wrong_devices": []},
    }
    devices.judge_matmul(pair, results, {0: gpu, 1: gpu})
    slow, wrong = pair.report.problems
    assert slow.startswith("device 1 of process 1 on host b reaches 200.0 TFLOP/s")
    assert wrong.startswith("device 0 of process 0 on host a computes a wrong matmul")


@pytest.fixture
def adapters(tmp_path, monkeypatch):
    """The files of a host with an active port of 200 Gbit/s, and a faster one without a cable."""
    for name, state, rate in (("0", "4: ACTIVE", "200 Gb/sec (4X HDR)"), ("1", "1: DOWN", "400 G")):
        (port := tmp_path / f"mlx5_{name}" / "ports" / "1").mkdir(parents=True)
        (port / "state").write_text(f"{state}\n")
        (port / "rate").write_text(f"{rate}\n")
    (tmp_path / "uverbs0").touch()
    monkeypatch.setattr(measurements, "ADAPTERS", tmp_path)
    monkeypatch.setattr(measurements, "VERBS", tmp_path)
    monkeypatch.setattr(measurements, "LIBRARY", None)  # the program itself, which always loads
    for name in ("NCCL_NET", "NCCL_IB_DISABLE"):
        monkeypatch.delenv(name, raising=False)
    return tmp_path


def judged(group, rate, *of_hosts):
    group.report.problems.clear()
    rows = [{"bus_bytes_per_second": rate, "rdma": each} for each in of_hosts]
    devices.judge_bandwidth(group, dict(enumerate(rows)))
    return group.report.problems


def test_an_all_reduce_far_below_the_adapters_names_the_host_and_cause(pair, adapters, monkeypatch):
    healthy = measurements.rdma()
    assert not judged(pair, 20e9, healthy, healthy)
    [problem] = judged(pair, 2e9, healthy, healthy)
    assert problem.startswith("on hosts a, b, the all-reduce reaches only 2 GB/s")
    assert "ports of 25 GB/s" in problem and "NCCL_DEBUG" in problem
    (adapters / "uverbs0").unlink()
    [problem] = judged(pair, 2e9, healthy, measurements.rdma())
    assert problem.startswith("on host b,") and "/dev/infiniband" in problem
    monkeypatch.setattr(measurements, "LIBRARY", "libabsent.so.1")
    [problem] = judged(pair, 2e9, measurements.rdma(), healthy)
    assert problem.startswith("on host a,") and "install libibverbs1" in problem


def test_a_slow_network_is_no_problem_if_it_is_the_only_or_chosen_one(pair, adapters, monkeypatch):
    healthy, pair.report.output = measurements.rdma(), io.StringIO()
    assert not judged(pair, 1e9, healthy) and not judged(pair, 1e9, None, None)  # one host; CPUs
    monkeypatch.setenv("NCCL_NET", "Socket")
    assert not judged(pair, 1e9, healthy, measurements.rdma())
    monkeypatch.delenv("NCCL_NET")
    monkeypatch.setattr(measurements, "ADAPTERS", adapters / "absent")
    assert not judged(pair, 1e9, healthy, measurements.rdma())
    assert pair.report.output.getvalue().count("on host b, so it uses TCP") == 2


def test_a_kernel_that_is_wrong_on_one_host_is_named_with_a_way_around_it(pair, monkeypatch):
    def broken():
        raise RuntimeError("no assembler")

    found = {"cudnn attention": lambda: 0.5, "grouped matmul": broken, "exchange": lambda: 0.001}
    monkeypatch.setattr(numerics, "comparisons", lambda platform: found)
    healthy = {"differences": dict.fromkeys(found, 0.002), "faults": {}}
    devices.judge_kernels(pair, {0: healthy, 1: measurements.kernels()})
    wrong, failed = pair.report.problems
    assert wrong.startswith("on host b, the cudnn attention differs from the plain form by 0.5")
    assert "use --model.attention xla" in wrong and "fails (no assembler)" in failed


@pytest.mark.exhaustive
def test_the_comparisons_of_kernels_find_only_rounding_on_a_cpu():
    assert 0 < numerics.attention("xla", window=100, packed=True) < TOLERANCE / 2
    assert numerics.exchange() < 1e-5  # float32


def test_steps_that_differ_from_one_device_are_found(pair):
    sharded = {
        process: {"mesh": "fsdp 2", "metrics": {"loss": [4.0, loss]}}
        for process, loss in enumerate([3.000003, 3.003])
    }
    devices.judge_steps(pair, sharded, {"loss": [4.0, 3.0]})
    [problem] = pair.report.problems
    assert problem.startswith("on host b, 2 steps on mesh fsdp 2 differ") and "1.0e-03" in problem


@pytest.mark.exhaustive
def test_a_lookup_whose_gradient_is_summed_in_bfloat16_is_found(pair, monkeypatch):
    """XLA for CPUs widens a scatter, so a loop rounds after each token, as a GPU would."""

    def backward(saved, gradient):
        table, tokens = saved
        terms = tokens.ravel(), gradient.reshape(tokens.size, -1)

        def add(sums, term):
            return sums.at[term[0]].add(term[1]), None

        return jax.lax.scan(add, jnp.zeros_like(table), terms)[0], None

    take = jax.custom_vjp(lambda table, tokens: table[tokens])
    take.defvjp(lambda table, tokens: (table[tokens], (table, tokens)), backward)
    monkeypatch.setattr(embedding_lookup, "_take_locally", take)
    devices.judge_bfloat16(pair, {0: measurements.bfloat16()})
    [problem] = pair.report.problems
    assert problem.startswith("in bfloat16, a step's update of `embedding` differs")


@pytest.mark.parametrize(
    ("words", "message"),
    [("--json .", "is a folder"), ("s4://a/b", "unknown kind"), ("--join-seconds 0", "must be")],
)
def test_mistakes_get_one_sentence(words, message, mistake):
    assert message in mistake("doctor", *words.split())
