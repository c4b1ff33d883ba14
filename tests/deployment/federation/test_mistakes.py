"""Mistakes in the commands of a federation end in one sentence, before anything is sent."""

import json
from pathlib import Path
from typing import Any

import pandas as pd
import pytest

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")


NAMES = ("east", "north", "south", "west")
OPEN = "--data.scaling all --data.path="
PRIVATE = "--algorithm.privacy client --algorithm.sampling poisson --algorithm.weighting uniform"


@pytest.fixture(scope="module")
def federation(tables: Any, tmp_path_factory: pytest.TempPathFactory) -> Path:
    from research.tools.cli.main import main

    folder = tmp_path_factory.mktemp("federation") / "new"
    words = ["federate", "prepare", tables.config, "--sites", *NAMES, "--to", folder]
    assert main(list(map(str, words))) == 0
    return folder


@pytest.mark.slow_cases(
    "--sites a b c --algorithm.privacy client-1", "--sites a b c --run.keep-best max:luck-"
)
@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("--sites a", "--sites needs at least 2 names"),
        ("--sites a a b", "--sites names a twice"),
        ("--sites a b ../c", "is no name for a site"),
        ("--sites a b", "--algorithm.clients-per-round 3 needs as many sites"),
        ("--sites a b c --address nowhere", "--address must be HOST:PORT"),
        ("--sites a b c --algorithm diloco", "has no clients that keep their data"),
        ("--sites a b c --algorithm fedbuff", "simulates when updates arrive"),
        ("--sites a b c --algorithm.partition iid", "use --algorithm.partition natural"),
        ("--sites a b c --algorithm.failure-rate 0.1", "real sites have their own"),
        ("--sites a b c --algorithm.weighting uniform --algorithm.aggregate secure-sum", "clip"),
        ("--sites a b A", "--sites names a twice"),
        ("--sites a b c --days 999999999", "--days must be at most"),
        ("--sites a b c --run.steps 0", "--run.steps must be at least 1"),
        (f"--sites a b c {PRIVATE} --algorithm.privacy.delta 0.5", "must be below 1 / 3"),
        (f"--sites a b c {PRIVATE} --algorithm.privacy.noise-multiplier 0.3", "exceed the budget"),
        ("--sites a b c --run.keep-best luck", "low or high values"),
        (f"--sites a b {OPEN} --algorithm.clients-per-round 2", "needs 3 sites for its secure"),
        (f"--sites a b c {OPEN} {PRIVATE}", "is not covered by --algorithm.privacy"),
        (f"--sites a b c {OPEN} --run.initialize-from none", "does not know the scales"),
        ("--sites a b c --data.scaling all", "every site could read the means and categories"),
        (f"--sites a b c {OPEN} --data.inputs", "add --data.inputs"),
        (f"--sites a b c {OPEN} --data.inputs age ill", "which is the target"),
        ("--sites a b c --data.ignore age", "the person, the group or ignored"),
        ("--sites a b c --data.inputs age age", "has a name twice"),
        ("--sites a b c --data.classes no", "name all classes"),
        ("--sites a b c --data.categories age", "nobody knows the texts"),
        ("--sites a b c --data.validation 0.6 --data.test 0.6", "use smaller shares"),
        ("--sites a b c --data.separator ;;", "must be one character"),
        ("--sites a b c --data.encoding nonsense", "is no encoding"),
        ("--sites a b c --run.keep-best max:luck", "is no metric of this run"),
        ("--sites a b c --run.initialize-from none.safetensors", "has no weights of this model"),
    ],
    ids=lambda part: part[:40] if part.startswith("--sites") else "",
)
def test_prepare(words: str, error: str, tables: Any, tmp_path: Path, mistake: Any) -> None:
    new = tmp_path / "new"
    assert error in mistake("federate", "prepare", tables.config, "--to", new, *words.split())
    assert not new.exists()


def test_folders(federation: Path, tables: Any, mistake: Any, tmp_path: Path) -> None:
    site, data = federation / "sites" / "east", ["--data", tables.files[0]]
    assert "belongs to east" in mistake("federate", "server", site)
    assert "is no folder of a federation" in mistake("federate", "join", tmp_path, *data)
    words = ["federate", "prepare", tables.config, "--sites", *NAMES, "--to", federation]
    assert "is not empty" in mistake(*words)
    assert "there is no `research federate serve`" in mistake("federate", "serve", federation)

    trainer = tmp_path / "client.py"
    trainer.write_text("train = 1")
    for name, error in (("fit", "has no `fit`"), ("train", "is no function")):
        words = ["--trainer", f"{trainer}:{name}"]
        assert error in mistake("federate", "join", site, *data, *words)

    key = site / "key.pem"
    key.chmod(0o644)
    assert "other users can read" in mistake("federate", "join", site, *data)
    key.chmod(0o600)
    certificate = (site / "certificate.pem").read_bytes()
    (site / "certificate.pem").write_bytes((site.parent / "west/certificate.pem").read_bytes())
    assert "has the certificate of west, and belongs to east" in mistake(
        "federate", "join", site, *data
    )
    (site / "certificate.pem").write_bytes(certificate)


def test_a_site_leaves_out_no_sheet(federation, tables, mistake, tmp_path):
    rows = pd.read_csv(tables.files[2])
    with pd.ExcelWriter(tmp_path / "months.xlsx") as writer:
        rows[:30].to_excel(writer, sheet_name="January", index=False)
        rows[30:].to_excel(writer, sheet_name="February", index=False)
    words = ["--data", tmp_path / "months.xlsx", "--give-up-seconds", "1"]
    said = mistake("federate", "join", federation / "sites" / "south", *words)
    assert "only January is read" in said


def test_a_folder_has_no_path_and_no_key_of_others(federation: Path, tables: Any) -> None:
    site = federation / "sites" / "north"
    config = json.loads((site / "config.json").read_text())
    assert config["data"]["path"] == "" and config["data"]["scaling"] == "client"
    others = [federation / "server", *(federation / "sites" / n for n in NAMES if n != "north")]
    secrets = [(folder / file) for folder in others for file in ("key.pem", "signing.key")]
    contents = b"".join(path.read_bytes() for path in site.rglob("*") if path.is_file())
    assert not any(secret.read_bytes() in contents for secret in secrets)
