"""The SLURM templates, as they are shipped, on a real SLURM with three nodes."""

import sys

import pytest

from research import run_table, step_table
from tests.deployment.cluster import SLURM_PROGRAMS, Slurm
from tests.deployment.machines import HEAD, ROOT, Machines, why_not
from tests.deployment.paced_runs import OWN_MODEL, SHAKESPEARE, PacedRun
from tests.laws import sharded_script

pytestmark = [pytest.mark.distributed, pytest.mark.long]

GPUS_OF_A_TASK = """
import os, jax
from research.hosts.group import processes
processes.initialize()
gpus = os.environ["CUDA_VISIBLE_DEVICES"].split(",")
own = jax.config.values["jax_cuda_visible_devices"]
print(processes.index(), *(gpus if own == "all" else [gpus[int(i)] for i in own.split(",")]))
"""


@pytest.fixture
def slurm(tmp_path_factory):
    if reason := why_not(*SLURM_PROGRAMS):
        pytest.skip(reason)
    with Machines(tmp_path_factory.mktemp("slurm"), ["n1", "n2", "n3"]) as machines:
        del machines.environment["JAX_PLATFORMS"]  # as for users: JAX takes what it finds
        # An installed libtpu must not load: it asks a metadata server, and locks out other tests.
        machines.environment |= {"TPU_SKIP_MDS_QUERY": "1", "TPU_LIBRARY_PATH": __file__}
        yield Slurm(machines)


def submit(slurm, run, *changes):
    options = ["--parsable", "--nodes=3", "--output=job.log", *changes]
    template = ROOT / "scripts" / "launch" / "slurm.sh"
    return slurm.run("sbatch", *options, template, run.config, *run.options).strip()


def finish(slurm, run, job):
    run.hurry()
    ends = ("COMPLETED", "FAILED", "TIMEOUT")
    slurm.machines.wait(lambda: slurm.job(job)["JobState"] in ends, seconds=600)
    fields = slurm.job(job)
    assert fields["JobState"] == "COMPLETED" and int(fields["Restarts"]) >= 1, slurm.machines.logs()
    run.check_losses()


@pytest.mark.exhaustive
@pytest.mark.flaky(reruns=1)
def test_a_job_loses_a_node_is_stopped_and_continues(slurm):
    """The short form: it does not wait for SLURM to notice the node and the time limit."""
    run = PacedRun(slurm.machines, steps=50)  # the faults come within about 15 steps
    job = submit(slurm, run)
    assert run.trains_on("n1", "n2", "n3")["mesh"] == "data 3 × fsdp 2"
    assert "cpu=48,mem=12000M" in " ".join(slurm.job(job).values())
    slurm.machines.power_off("n3")
    slurm.run("scontrol", "update", "NodeName=n3", "State=DOWN", "Reason=test")
    assert run.trains_on("n1", "n2")["mesh"] == "data 2 × fsdp 2"
    slurm.repair("n3")  # or scancel would wait for it
    slurm.run("scancel", "--signal=TERM", job)
    slurm.machines.wait(lambda: slurm.job(job)["Restarts"] == "1")
    finish(slurm, run, job)
    output = slurm.machines.output("job")
    assert "stopped by SIGTERM and saved" in output
    assert "THIS RUN USES ONLY CPUS, although it has 8 GPUs" in output
    assert "unset JAX_PLATFORMS" not in output  # no launcher has chosen the CPU


@pytest.mark.flaky(reruns=1)
@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("config", "options"),
    [(OWN_MODEL, ()), (SHAKESPEARE, ("--model.products", "float32"))],
    ids=["own_model", "shakespeare_cpu"],
)
def test_a_job_loses_a_node_reaches_its_time_limit_and_continues(slurm, config, options):
    # Without XLA's optimizations, a step of the transformer takes seconds.
    for name in ("JAX_DISABLE_MOST_OPTIMIZATIONS", "XLA_FLAGS"):
        slurm.machines.environment.pop(name, None)
    run = PacedRun(slurm.machines, config, options=options)
    job = submit(slurm, run, "--time=5")  # SIGTERM comes after 90 to 120 s
    run.trains_on("n1", "n2", "n3")
    slurm.machines.power_off("n3")
    assert run.trains_on("n1", "n2")["source"] == "snapshot"
    slurm.machines.wait(lambda: slurm.job(job)["Restarts"] == "1")
    assert "stopped by SIGTERM and saved" in slurm.machines.output("job")
    slurm.repair("n3")
    finish(slurm, run, job)


@pytest.mark.flaky(reruns=1)
@pytest.mark.exhaustive
def test_a_job_that_loses_its_first_node_is_requeued(slurm):
    run = PacedRun(slurm.machines, options=("--run.checkpoint-every", "2"))
    job = submit(slurm, run, "--nodes=2")
    run.trains_on("n1", "n2")
    slurm.machines.power_off("n1")
    assert run.trains_on("n2", "n3")["restored"] > 0
    finish(slurm, run, job)


@pytest.mark.exhaustive
def test_a_script_loses_a_node_is_requeued_and_continues(slurm):
    run = PacedRun(slurm.machines)
    template = ROOT / "scripts" / "launch" / "slurm.sh"
    options = ["--parsable", "--nodes=2", "--output=job.log"]
    script = ["python", sharded_script.__file__, run.folder, run.steps]
    job = slurm.run("sbatch", *options, template, *script).strip()
    run.trains_on("n1", "n2")
    slurm.machines.power_off("n2")
    slurm.run("scontrol", "update", "NodeName=n2", "State=DOWN", "Reason=test")
    assert run.trains_on("n1")["source"] == "snapshot"
    slurm.repair("n2")
    slurm.run("scancel", "--signal=TERM", job)
    slurm.machines.wait(lambda: slurm.job(job)["Restarts"] == "1")
    run.hurry()
    slurm.machines.wait(lambda: slurm.job(job)["JobState"] in ("COMPLETED", "FAILED"))
    assert slurm.job(job)["JobState"] == "COMPLETED", slurm.machines.logs()
    sharded_script.check_losses(run.folder, run.steps)


@pytest.mark.exhaustive
@pytest.mark.parametrize("request_", ["--gpus-per-node=4", "--gpus-per-task=2"])
def test_the_tasks_of_a_node_get_different_gpus(slurm, request_):
    output = slurm.run("srun", "-N1", "-n2", request_, sys.executable, "-c", GPUS_OF_A_TASK)
    assert sorted(output.splitlines()) == ["0 0 1", "1 2 3"]


@pytest.mark.exhaustive
def test_more_tasks_than_gpus_are_refused(slurm):
    words = ["-N1", "-n2", "--gpus-per-node=1", "research", "train", "digits"]
    assert slurm.machines.start(HEAD, "srun", *words).wait() == 2
    assert "error: host n1 has 1 GPU for 2 processes" in slurm.machines.output(HEAD)


# Job arrays ---------------------------------------------------------------------------------------

TOGETHER = """
import time
from pathlib import Path

from research import *


def meet(record):  # one task alone cannot train both runs in turn
    while len([*Path("runs").glob("*/config.json")]) < 2:
        time.sleep(0.1)
    time.sleep(Path("slow").exists())


experiment = Experiment(
    model=LinearConfig(),
    data=ImagesConfig("digits"),
    run=RunConfig(steps=200, log_every=1, tensorboard=False),
    callbacks=(meet,),
)
"""

SUBMITIT = """
import research, submitit
from together import experiment

executor = submitit.AutoExecutor("logs", cluster="slurm")
executor.update_parameters(timeout_min=10, slurm_signal_delay_s=30)
with executor.batch():
    jobs = [executor.submit(research.sweep, {"a": experiment}, "runs", (0, 1)) for _ in range(2)]
assert max(len(group.runs) for job in jobs for group in job.result()) == 2
"""


def submit_array(slurm):
    (slurm.machines.folder / "together.py").write_text(TOGETHER)
    options = ["--parsable", "--array=0-1", "--output=task%a.log"]
    sweep = ["together.py", "--run.seed", "0", "1", "--run.directory", "runs"]
    return slurm.run("sbatch", *options, ROOT / "scripts/launch/sweep.sh", *sweep).strip()


def check_sweep(slurm):
    slurm.machines.wait(lambda: not slurm.run("squeue", "--noheader"))
    runs = slurm.machines.folder / "runs"
    assert run_table(runs)["state"].tolist() == ["finished"] * 2, slurm.machines.logs()
    assert step_table(runs)["step"].tolist() == [*range(1, 201)] * 2


@pytest.mark.exhaustive
def test_the_tasks_of_an_array_share_a_sweep(slurm):
    job = submit_array(slurm)
    check_sweep(slurm)
    for task in (0, 1):
        assert slurm.job(f"{job}_{task}")["JobState"] == "COMPLETED"
        assert slurm.machines.output(f"task{task}").count("finished, validation loss") == 1


@pytest.mark.exhaustive
def test_a_task_of_an_array_continues_after_its_time_limit(slurm):
    (slow := slurm.machines.folder / "slow").touch()
    job = submit_array(slurm)
    files = [slurm.machines.folder / f"runs/seed-{seed}/metrics.jsonl" for seed in (0, 1)]
    slurm.machines.wait(lambda: all(file.exists() and file.read_text() for file in files))
    slurm.run("scancel", "--batch", "--signal=USR1", job)
    slurm.machines.wait(lambda: all(slurm.job(f"{job}_{n}")["Restarts"] == "1" for n in (0, 1)))
    assert run_table(slurm.machines.folder / "runs")["state"].tolist() == ["stopped"] * 2
    slow.unlink()
    check_sweep(slurm)


@pytest.mark.exhaustive
def test_the_jobs_of_submitit_share_a_sweep(slurm):
    pytest.importorskip("submitit", reason="no submitit: make setup EXTRA=sweeps")
    (slurm.machines.folder / "together.py").write_text(TOGETHER)
    slurm.run(sys.executable, "-c", SUBMITIT)
    check_sweep(slurm)
