"""Every stored format opens as a release wrote it, and what a newer version writes is refused."""

import hashlib
import json
import shutil
from contextlib import closing

import jax.numpy as jnp
import numpy as np
import pytest

from research.base import formats
from research.data.corpus.token_files import read_tokens
from research.data.corpus.tokenize import tokenize_documents
from research.data.tokenizers.tokenizer import ByteTokenizer
from research.deployment.federation.folders import FederationFolder, prepare
from research.deployment.federation.receipt import make_receipt, verify, write_receipt
from research.errors import UserError
from research.run_folder.storage import digests
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.memory import snapshots
from research.run_folder.storage.saving.checkpoints import Checkpoints
from research.runs.preparation.saved_experiment import saved_experiment, stored_schema
from research.runs.storage.guarantee import NEVER_CHECKED, judge
from research.runs.sweep import record_settings
from research.secure_aggregation import FileRecord
from research.tools.comparison.page import read_results
from research.tools.reproduction.measurements import read_rows, write_rows
from research.tools.reproduction.reproduce import finish
from tests.releases.stored import contents, edit, unpack, use_one_device, with_run

# Each function gets the files of the release. It returns a reader, and a writer of what that read.


def file_of_run(run, name):
    def functions(root):
        path = root / "runs" / run
        return (
            lambda: RunFolder.existing(path).read(name),
            lambda content: RunFolder(path).write(name, content),
        )

    return functions


def checkpoint(root):
    path = root / "runs/csv/checkpoints/2"
    return lambda: digests.origin(path).run, lambda run: digests.write(path, run, 2)


def snapshot(root):
    path, like = root / "snapshots", {"weights": jnp.zeros(6)}

    def read():
        weights = snapshots.restore(path, "identity", 2, like)["weights"].tolist()
        assert weights == [0, 1, 2, 3, 4, 5]
        return weights

    writer = snapshots.Snapshots(path, "identity", 1)
    return read, lambda weights: writer.save(2, {"weights": jnp.array(weights)})


def tokens(root):
    from research.data.texts.text import pretrained_tokenizer as published_tokenizer

    def write(_):
        shutil.rmtree(root / "tokens")
        tokenizer = published_tokenizer(str(root / "published"))
        tokenize_documents([(root / "text.txt").read_text()], root / "tokens", tokenizer)

    return lambda: np.concatenate(read_tokens(root / "tokens").files).tolist(), write


def plan_of_tokens(root):
    def read():
        return tokenize_documents(["text"], root / "new", ByteTokenizer())

    def write(_):
        shutil.rmtree(root / "new")
        read()

    read()
    edit(root / "new/parts.json", lambda plan: plan.pop("format"))
    return read, write


def sweep(root):
    from research.experiment import Experiment

    stored = json.loads((root / "runs/sweep.json").read_text())["csv"]
    settings = {"csv": Experiment.from_json(stored).to_json()}

    def record(_=None):
        record_settings(root / "runs", settings)
        return settings

    return record, record


def comparison(root):
    def write(results):
        lines = ",".join(result.to_text() for result in results.values())
        (root / "comparison/results.json").write_text(f"[{lines}]")

    return lambda: read_results(root / "comparison"), write


def reproduction(root):
    path = root / "reproduction/results.json"
    return lambda: read_rows(path), lambda rows: write_rows(path, rows)


def federation(root):
    path = root / "federation"
    experiment = saved_experiment(RunFolder(path / "server"))

    def write(sites):
        shutil.rmtree(path)
        prepare(experiment, sites, path, "localhost:7443", 1)

    return lambda: FederationFolder.read(path, connects=False).sites, write


def receipt(root):
    folder = FederationFolder.read(root / "federation", connects=False)
    experiment = saved_experiment(folder.run)
    return (
        lambda: verify(folder, experiment)[1:4],
        lambda _: write_receipt(folder.path, make_receipt(folder, experiment, {}, True)),
    )


def answered_rounds(root):
    record = FileRecord(root / "federation/sites/east/answered_sums")
    assert record.path.stat().st_size > 3 * hashlib.sha256().digest_size  # it has rounds
    return record._read, record._write


def schema(folder):
    """Releases stored none: it is rebuilt from their data."""
    run = RunFolder(folder / "runs/csv")
    return lambda: stored_schema(run), lambda content: content.write(run.path / "schema.json")


STORED = {
    "SCHEMA": schema,
    "RUN": file_of_run("csv", "config"),
    "DATA": file_of_run("csv", "data"),
    "TOKENIZER": file_of_run("text", "tokenizer"),
    "LEDGER": file_of_run("dp-sgd", "releases"),
    "CHECKPOINT": checkpoint,
    "SNAPSHOT": snapshot,
    "TOKENS": tokens,
    "TOKENS_PLAN": plan_of_tokens,
    "SWEEP": sweep,
    "COMPARISON": comparison,
    "REPRODUCTION": reproduction,
    "FEDERATION": federation,
    "RECEIPT": receipt,
    "ANSWERED_ROUNDS": answered_rounds,
}
FORMATS = {name: kind for name, kind in vars(formats).items() if isinstance(kind, formats.Format)}


@pytest.mark.parametrize("name", FORMATS)
def test_earlier_formats_open_and_a_newer_one_is_refused(name, tmp_path, monkeypatch):
    unpack("3891d6e", tmp_path)
    kind, (read, write) = FORMATS[name], STORED[name](tmp_path)
    content = read()
    assert content
    write(content)
    assert read() == content
    with monkeypatch.context() as newer_version:
        newer_version.setitem(vars(kind), "number", kind.number + 1)
        write(content)
    before = contents(tmp_path)
    with pytest.raises(UserError, match=f"format {kind.number + 1} of {kind.name}.*: upgrade"):
        read()
    assert contents(tmp_path) == before


def test_an_earlier_adasum_run_still_combines_gradients(tmp_path):
    (tmp_path / "config.json").write_text(
        json.dumps({"type": "Experiment", "algorithm": {"type": "Adasum"}})
    )
    assert saved_experiment(RunFolder(tmp_path)).algorithm.combines == "gradients"


@pytest.mark.parametrize(
    ("kind", "name", "value"),
    [("TokensConfig", "windows", "anywhere"), ("ChatConfig", "max_bytes", None)],
)
def test_data_of_format_6_keep_their_examples(kind, name, value):
    assert formats.RUN.migrate({"data": {"type": kind}}, 6)["data"][name] == value


@pytest.mark.parametrize(("release", "is_checked"), [("2c258d5", False), ("df62713a", True)])
def test_a_verdict_on_dp_ftrl_counts_since_its_groups_are_checked(release, is_checked, tmp_path):
    unpack(release, tmp_path)
    run = tmp_path / "runs/dp-sgd"
    edit(run / "config.json", lambda config: config["algorithm"].update(type="DPFTRL"))
    (run / "guarantee.json").write_text('{"unit": "example", "holds": true, "violations": []}')
    assert (NEVER_CHECKED not in judge(RunFolder(run))) == is_checked


def test_migrations_run_in_order_from_the_stored_number():
    migrations = {2: lambda c: {"x": c["x"] + 1}, 4: lambda c: {"x": c["x"] * 10}}
    kind = formats.Format("numbers", 5, migrations)
    stored = [{"x": 1}, {"format": 3, "x": 1}, kind.numbered({"x": 1})]
    assert [kind.read(content, "file") for content in stored] == [{"x": 20}, {"x": 10}, {"x": 1}]
    for number in ("3", 0, True, None, 3.5):
        with pytest.raises(UserError, match="no format number"):
            kind.read({"format": number}, "file")


def test_a_newer_checkpoint_is_not_skipped_as_damaged(tmp_path):
    state = {"weights": jnp.zeros(2)}
    with closing(Checkpoints(tmp_path)) as checkpoints:
        for step in (1, 2):
            checkpoints.save(step, state)
        checkpoints.wait()
        edit(tmp_path / "2/digests.json", lambda content: content.update(format=99))
        with pytest.raises(UserError, match="upgrade"):
            checkpoints.restore(state)


def test_a_setting_that_was_added_later_does_not_make_another_run(tmp_path, monkeypatch):
    use_one_device(monkeypatch)
    unpack("3891d6e", tmp_path)
    run = tmp_path / "runs/csv"
    experiment = saved_experiment(RunFolder(run))
    assert finish(experiment, run, may_diverge=False) is False
    with pytest.raises(UserError, match="deterministic was False, and is now True"):
        finish(with_run(deterministic=True)(experiment), run, may_diverge=False)
