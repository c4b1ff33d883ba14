"""Processes on CPUs get their own cores, and their messages do not wait for acknowledgements."""

import json
import os
import platform
import socket
import subprocess
import sys

import pytest

from research.hosts.launcher.launch import launch
from research.hosts.system import cpu
from research.hosts.system.network import widen_send_buffers

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")

REPORT = """
import json, os, pathlib, sys
from research.hosts.system import cpu
from research.hosts.group import processes
os.sched_setaffinity(0, json.loads(sys.argv[2]))
os.environ.pop("NPROC", None)
processes.initialize(cpu_devices=1)
found = [sorted(os.sched_getaffinity(0)), os.sched_getscheduler(0), cpu.num_threads()]
pathlib.Path(sys.argv[1], str(processes.index())).write_text(json.dumps(found))
processes.barrier("written")
"""


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_two_processes_divide_two_cores_and_have_one_thread_each(tmp_path):
    cores = sorted(os.sched_getaffinity(0))[:2]
    program = [sys.executable, "-c", REPORT, str(tmp_path), json.dumps(cores)]
    assert launch(2, [], program=program) == 0
    found = [json.loads((tmp_path / name).read_text()) for name in "01"]
    assert [each[:2] for each in found] == [[[cores[i]], os.SCHED_BATCH] for i in (0, -1)]
    assert [each[2] for each in found] == [1, 1]


THREADS = """
import os, pathlib, sys
import research
from research.hosts.group import processes
os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:2])
os.environ.pop("NPROC", None)
processes.initialize(cpu_devices=1)
folder, steps = pathlib.Path(sys.argv[1]), int(sys.argv[2])
if steps == 1:
    parts = {"model": research.LinearConfig(), "data": research.ImagesConfig(name="digits")}
    research.train(research.Experiment(**parts), steps=steps, directory=str(folder / "run"))
else:
    research.resume(folder / "run", steps=steps)
names = [file.read_text() for file in pathlib.Path("/proc/self/task").glob("*/comm")]
(folder / str(processes.index())).write_text(str(sum("XLAEigen" in name for name in names)))
"""


@pytest.mark.exhaustive
@pytest.mark.distributed
@pytest.mark.skipif(len(cpu._cores()) < 2, reason="needs two cores")
def test_a_resume_has_the_threads_of_its_run(tmp_path):
    path = tmp_path / "run" / "environment.json"

    def threads(steps):
        program = [sys.executable, "-c", THREADS, str(tmp_path), str(steps)]
        assert launch(2, [], program=program) == 0
        counted = {int((tmp_path / name).read_text()) for name in "01"}
        return counted | {json.loads(path.read_text())["threads"]}

    assert threads(steps=1) == {1}
    environment = json.loads(path.read_text())
    del environment["threads"]  # as in version 0.7, whose processes had a thread for every core
    path.write_text(json.dumps(environment))
    assert threads(steps=2) == {2}
    assert threads(steps=3) == {2}


HEAPS = """
import ctypes, threading
all_running = threading.Barrier(4)
allocate = lambda: (bytearray(100_000), all_running.wait())
threads = [threading.Thread(target=allocate) for _ in range(4)]
[thread.start() for thread in threads], [thread.join() for thread in threads]
ctypes.CDLL(None).malloc_stats()
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="it tests a setting of glibc")
@pytest.mark.parametrize(("cores", "has_one_heap"), [([0], True), ([0, 1], False)])
def test_the_threads_of_a_process_share_a_heap_if_it_has_one_core(
    cores, has_one_heap, monkeypatch, capfd
):
    monkeypatch.delenv("MALLOC_ARENA_MAX", raising=False)
    monkeypatch.setattr(cpu, "_cores", lambda: cores)
    assert launch(1, [], program=[sys.executable, "-c", HEAPS]) == 0
    heaps = capfd.readouterr().err.count("Arena ")
    assert heaps == 1 if has_one_heap else heaps > 1


def test_cores_that_cannot_be_divided_equally_are_shared():
    cores = os.sched_getaffinity(0)
    cpu.take_cores(0, len(cores) + 1)
    assert os.sched_getaffinity(0) == cores


def test_only_a_send_buffer_that_is_too_small_is_widened():
    def size(connection):
        return connection.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF)

    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as narrow,
        server.accept()[0] as other,
    ):
        narrow.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 16_688)  # as Gloo does
        before = size(other)
        widen_send_buffers()
        assert size(narrow) >= 4 * 2**16 and size(other) == before


RELEASING = """
from research.hosts.system import cpu

def resident_megabytes():
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * 4096 / 1e6

cpu.keep_freed_memory()
block = b"x" * 10**8
del block
kept = resident_megabytes()
cpu.release_freed_memory()
print(kept - resident_megabytes())
"""


def test_memory_that_malloc_has_kept_returns_to_the_system():
    released = subprocess.check_output([sys.executable, "-c", RELEASING], text=True)
    assert float(released) > 90  # of the block's 100 MB
