"""A federation of real processes on this machine, with commands as in the documentation."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from research.tools.cli.main import main
from tests.laws.run_folders import arrays, complete
from tests.ports import free_port

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from research.deployment.federation.final_model import load_model
from research.run_folder.pages.html_page import content_of
from research.runs.results.load import load
from tests.releases.stored import use_one_device

NAMES = ("east", "north", "south", "west")
STEPS = 60


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.distributed
def test_killed_sites_and_servers_leave_the_bits_of_the_simulation(
    tables: Any, tmp_path: Path, research: Any, until: Any, metrics: Any, capsys: Any, monkeypatch
) -> None:
    """A site and the server are killed in the middle of a run, and started again.

    The clients keep control variates between rounds, so that a round that counts twice, or a lost
    state, would change the parameters.
    """
    # Compiled as for users, because two different programs must have the same bits.
    research.environment["JAX_DISABLE_MOST_OPTIMIZATIONS"] = "0"
    config, scaffold = tables.config, ["--algorithm", "scaffold"]
    simulated, federation = tmp_path / "run", tmp_path / "federation"
    research("train", config, *scaffold, "--run.directory", simulated, "--cpu-devices", 1)
    words = ["--sites", *NAMES, "--address", f"localhost:{free_port()}"]
    prepare = ["federate", "prepare", config, "--to", federation, *words, *scaffold]
    prepare.append("--plain-updates")  # a secure sum rounds in another way
    assert main([str(word) for word in prepare]) == 0

    def join(name: str) -> Any:
        site = federation / "sites" / name
        return research.start("federate", "join", site, "--data", tables.files[NAMES.index(name)])

    def status() -> str:
        capsys.readouterr()
        assert main(["federate", "status", str(federation)]) == 0
        return capsys.readouterr().out

    run = federation / "server" / "run"
    # A site that is killed needs some time to start, and has to take part in the same round.
    serve = ["federate", "server", federation, "--absent-seconds", 600]
    server = research.start(*serve)
    sites = {name: join(name) for name in NAMES}
    until(lambda: complete(run), server)
    sites["south"].kill()
    without_south = dict.fromkeys(NAMES, True) | {"south": False}
    until(lambda: content_of(run / "index.html")["sites"] == without_south, server)
    assert "runs;" in status() and status().count("not connected") == 1
    sites["south"] = join("south")
    reached = complete(run)
    until(lambda: complete(run) > reached, server)
    server.kill()
    server.wait()
    assert len(metrics(run)) < STEPS
    assert "does not run" in status() and status().count("not connected") == 4
    server = research.start(*serve)
    output = research.end(server).stdout
    assert "restored step" in output and "listens at localhost:" in output
    assert "has finished" in status()
    for name in NAMES:
        assert "the run is over" in research.end(sites[name]).stdout

    found, wanted = arrays(run, STEPS), arrays(simulated, STEPS)
    for name, array in wanted.items():
        if "clients" not in name:  # their states stay at the sites
            np.testing.assert_array_equal(found[name], array, err_msg=name)
    files = (federation / "sites" / name / "sent.jsonl" for name in NAMES)
    sent = [json.loads(line) for file in files for line in file.read_text().splitlines()]
    assert {line["kind"] for line in sent} == {"join", "update", "sums", "thanks"}
    of_scores = [line for line in sent if line["content"].endswith("for the scores")]
    assert max(line["bytes"] for line in sent if line not in of_scores) < 5000
    assert len({line["bytes"] for line in of_scores}) == 1  # bins, however many rows a site has

    use_one_device(monkeypatch)  # as a site does: another mesh rounds differently
    examples = np.zeros((2, 3), np.float32)
    outputs = load_model(federation / "sites" / "north")(examples)
    np.testing.assert_array_equal(outputs, load(run).model(examples))

    capsys.readouterr()
    for place in ("server", "sites/east/receipt.json"):
        assert main(["federate", "verify", str(federation / place)]) == 0
        lines = capsys.readouterr().out
        assert "The server has signed this receipt" in lines and "60 rounds: east took" in lines
