"""The templates in scripts/launch: their commands exist, and they requeue a run that was saved."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from research.experiment import Experiment

ROOT = Path(__file__).parents[2]
LAUNCH = ROOT / "scripts" / "launch"

FAKE_COMMANDS = {
    # Like `srun` on one node: runs the command after its own options, in a task's environment.
    "srun": 'while [[ $1 == --* ]]; do shift; done; "$@"; exit "${SRUN_STATUS:-$?}"',
    "scontrol": 'echo "$@" >>"$LOG"',
    "research": 'echo "$@" >>"$LOG"; [[ $6 == --status-file && $STATUS != 137 ]] '
    '&& echo "$STATUS" >"$7"; exit "$STATUS"',
}


@pytest.fixture
def slurm(tmp_path: Path) -> dict[str, str]:
    """An environment with replacements for the commands of a cluster. `research` only logs its
    arguments."""
    for name, text in FAKE_COMMANDS.items():
        path = tmp_path / name
        path.write_text(f"#!/usr/bin/env bash\n{text}\n")
        path.chmod(0o755)
    return os.environ | {
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
        "LOG": str(tmp_path / "log"),
        "SLURM_JOB_ID": "12",
        "SLURM_NNODES": "4",
        "RUN": str(tmp_path / "run"),
    }


@pytest.mark.parametrize(
    ("status", "restarts", "is_requeued"),
    [(0, 0, False), (2, 0, False), (75, 0, True), (137, 0, True), (75, 100, False)],
)
def test_the_status_of_the_run_decides_about_a_requeue(slurm, status, restarts, is_requeued):
    """srun reports 137 in every case, as it does after it has lost a node."""
    words = ["bash", str(LAUNCH / "slurm.sh"), "configs/x.py", "--run.steps", "9"]
    slurm |= {"STATUS": str(status), "SRUN_STATUS": "137", "SLURM_RESTART_COUNT": str(restarts)}
    assert subprocess.run(words, env=slurm, check=False).returncode == status
    launch, *rest = Path(slurm["LOG"]).read_text().splitlines()
    assert launch.startswith("launch --processes 1 --elastic 2:4 ")
    assert launch.endswith(
        f"train configs/x.py --run.steps 9 --run.directory {slurm['RUN']} --resume"
    )
    assert rest == ["requeue 12"] * is_requeued


@pytest.mark.parametrize(("nodes", "is_requeued"), [("n1", False), ("n10", True), ("", False)])
def test_another_node_requeues_a_job_without_its_first_node(slurm, tmp_path, nodes, is_requeued):
    commands = {
        "sleep": "exec /bin/sleep 0.02",
        "squeue": f'echo >>"$LOG.asked"; echo {nodes}',
        "scontrol": 'if [[ $1 == show ]]; then echo "$3"; else echo "$@" >>"$LOG"; fi',
        # Ends after the second question, when the first answer has been acted on.
        "research": 'for _ in {1..500}; do (($(wc -l <"$LOG.asked") > 1)) && exit; sleep; done; '
        "exit 1",
    }
    for name, text in commands.items():
        (tmp_path / name).write_text(f"#!/usr/bin/env bash\n{text}\n")
        (tmp_path / name).chmod(0o755)
    log = Path(slurm["LOG"])
    log.touch()
    log.with_suffix(".asked").touch()
    slurm |= {"SLURMD_NODENAME": "n1", "SLURM_NODEID": "1"}
    subprocess.run(["bash", LAUNCH / "slurm.sh", "configs/x.py"], env=slurm, check=True)
    assert ("requeue 12" in log.read_text()) == is_requeued


@pytest.mark.parametrize("template", ["slurm.sh", "ray_job.sh"])
@pytest.mark.parametrize("option", [["--run.directory", "my run"], ["--run.directory=my run"]])
def test_a_template_keeps_the_given_directory(template, option, slurm, tmp_path):
    (tmp_path / "ray").symlink_to(tmp_path / "research")
    words = ["bash", LAUNCH / template, "configs/x.py", *option]
    slurm |= {"STATUS": "0", "RAY_ADDRESS": "unused"}
    both = subprocess.run(words, env=slurm, check=False, capture_output=True, text=True)
    assert both.returncode == 2 and "--run.directory is my run, but RUN is" in both.stderr
    del slurm["RUN"]
    subprocess.run(words, env=slurm, check=True)
    assert Path(slurm["LOG"]).read_text().endswith("--run.directory my run --resume\n")


@pytest.mark.parametrize("name", ["slurm.sh", "jobset.yaml", "tpu.yaml"])
def test_a_template_starts_a_script_with_its_own_arguments_only(name, slurm):
    words = ["bash", LAUNCH / name, "python", "mine.py", "--rate", "3"]
    if name.endswith(".yaml"):
        manifest = pytest.importorskip("yaml").safe_load((LAUNCH / name).read_text())
        pod = manifest["spec"]["replicatedJobs"][0]["template"]["spec"]["template"]["spec"]
        words = pod["containers"][0]["command"]
    subprocess.run(words, env=slurm | {"STATUS": "0", "SCRIPT": "mine.py --rate 3"}, check=True)
    assert Path(slurm["LOG"]).read_text().rpartition(" -- ")[2] == "python mine.py --rate 3\n"


def test_a_ray_job_starts_or_continues_its_run(slurm: dict[str, str]) -> None:
    """`ray job submit` runs the command after `--` in a shell on the head node. Here it runs in a
    local shell."""
    run, log = Path(slurm["RUN"]), Path(slurm["LOG"])
    ray = run.parent / "ray"
    ray.write_text(
        "#!/usr/bin/env bash\n"
        'echo "${@:1:2}" >>"$LOG"; while [[ $1 != -- ]]; do shift; done; shift\n'
        'exec sh -c "$("$PYTHON" -c "import shlex, sys; print(shlex.join(sys.argv[1:]))" "$@")"\n'
    )
    ray.chmod(0o755)
    words = ["bash", str(LAUNCH / "ray_job.sh"), "configs/x y.py", "--run.steps", "9"]
    assert subprocess.run(words, env=slurm, check=False, capture_output=True).returncode == 1
    environment = slurm | {"STATUS": "3", "GPUS": "2", "RAY_ADDRESS": "http://head:8265"}
    environment["PYTHON"] = sys.executable
    assert subprocess.run(words, env=environment, check=False).returncode == 3
    launch = "launch --engine ray --worker-cpus 1 --worker-gpus 2 --"
    assert log.read_text().splitlines() == [
        "job submit",
        f"{launch} train configs/x y.py --run.steps 9 --run.directory {run} --resume",
    ]


def test_the_options_in_the_manifest_exist() -> None:
    """Compares them with the help of `research launch`."""
    result = subprocess.run(
        [sys.executable, "-m", "research", "launch", "--help"], capture_output=True, text=True
    )
    assert result.returncode == 0
    text = (LAUNCH / "jobset.yaml").read_text()
    words = text[text.index("exec research launch") : text.index(" -- ")].split()
    flags = [word for word in words if word.startswith("--")]
    assert flags and all(f"{flag} " in result.stdout for flag in flags), flags


@pytest.mark.parametrize("name", ["jobset.yaml", "tpu.yaml"])
def test_manifests_describe_a_jobset_that_runs_the_command(name: str) -> None:
    yaml = pytest.importorskip("yaml")
    manifest = yaml.safe_load((LAUNCH / name).read_text())
    assert (manifest["kind"], manifest["apiVersion"]) == ("JobSet", "jobset.x-k8s.io/v1alpha2")
    [job] = manifest["spec"]["replicatedJobs"]
    pods = job["template"]["spec"]
    assert pods["parallelism"] == pods["completions"]
    [container] = pods["template"]["spec"]["containers"]
    script = container["command"][-1]
    variables = {variable["name"] for variable in container["env"]}
    for variable in ("CONFIG", "RUN"):
        assert f"${variable}" in script and variable in variables
    assert subprocess.run(["bash", "-n", "-c", script], check=False).returncode == 0
    if name == "jobset.yaml":
        host = f"{manifest['metadata']['name']}-{job['name']}-0-0.{manifest['metadata']['name']}"
        assert {"name": "RENDEZVOUS", "value": f"{host}:7777"} in container["env"]
        user = pods["template"]["spec"]["securityContext"]["fsGroup"]
        assert f"USER {user}" in (ROOT / "Dockerfile").read_text()
    assert f"docker build -t {container['image']} ." in (ROOT / "Dockerfile").read_text()
    [config] = [entry["value"] for entry in container["env"] if entry["name"] == "CONFIG"]
    experiment = Experiment.load(ROOT / config)
    limits = container["resources"]["limits"]
    [devices] = [count for resource, count in limits.items() if not resource.startswith("rdma/")]
    for hosts in (2, 3, 4) if "--elastic 2:4" in script else (pods["parallelism"],):
        shards = experiment.mesh.sizes(hosts * devices)["data"]
        assert experiment.data.batch % (shards * experiment.optimizer.microbatches) == 0
    assert "--resume" in script.split()
    for rule in pods["podFailurePolicy"]["rules"]:  # JobSet's schema has no default for the status
        assert all(each["status"] == "True" for each in rule.get("onPodConditions", []))


def test_the_manifest_without_its_lines_for_rdma_asks_for_gpus_only() -> None:
    yaml = pytest.importorskip("yaml")

    def demands(lines: list[str]) -> tuple[int, bool]:
        [job] = yaml.safe_load("\n".join(lines))["spec"]["replicatedJobs"]
        [container] = job["template"]["spec"]["template"]["spec"]["containers"]
        forbids_tcp = {"name": "NCCL_NET", "value": "IB"} in container["env"]
        return len(container["resources"]["limits"]), forbids_tcp

    lines = (LAUNCH / "jobset.yaml").read_text().splitlines()
    assert demands(lines) == (2, True)
    assert demands([line for line in lines if "# RDMA" not in line]) == (1, False)


def test_the_image_copies_files_that_exist_and_are_not_ignored() -> None:
    lines = (ROOT / "Dockerfile").read_text().splitlines()
    copied = {word for line in lines if line.startswith("COPY ") for word in line.split()[1:-1]}
    allowed = {
        line[1:] for line in (ROOT / ".dockerignore").read_text().splitlines() if line[0] == "!"
    }
    assert {path.split("/")[0] for path in copied} == {path.split("/")[0] for path in allowed}
    assert all(any(Path(path).is_relative_to(each) for each in allowed) for path in copied)
    assert all((ROOT / path).exists() for path in copied)


@pytest.mark.parametrize(("name", "platform"), [("jobset.yaml", "cuda"), ("tpu.yaml", "tpu")])
def test_manifests_keep_the_cpu_backend_for_callbacks(name: str, platform: str) -> None:
    assert f'JAX_PLATFORMS, value: "{platform},cpu"' in (LAUNCH / name).read_text()
