"""Runs and receipts of earlier versions open, and give the numbers that these versions computed."""

import hashlib
import json
import math
import runpy
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import research
from research.deployment.federation import receipt as released_code
from research.deployment.federation.folders import FederationFolder
from research.deployment.federation.receipt import verify
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import forget_printed
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.logs.metrics import read
from research.runs.preparation.saved_experiment import saved_experiment
from research.runs.results.evaluate import evaluate
from research.runs.results.sample import read_tokenizer, sample
from research.runs.storage.trust import approve_code
from research.runs.train import branch, resume
from research.tools.cli.main import main
from tests.releases.stored import contents, unpack, use_one_device, with_run, without_preparation

FAMILIES = ("diloco", "async-sgd", "deep-ensemble", "fedavg", "dp-sgd")
SYNCHRONOUS = ("csv", "text", "tokens", "lora", "own-model")
CORRECTED = ("scaffold", "powersgd", "demo", "soap")
"""Release 3891d6e computed wrong steps for these, so later losses may differ."""

SINCE_0_4 = ("average", "chat", "private-text")
SINCE_0_5 = ("hogwild", "short-files", "split-files")
SINCE_0_6 = ("listed-powersgd", "listed-streaming", "stacked-int8", "initialized")
SINCE_0_7 = ("scanned-lamb", "scanned-factors", "scanned-groups", "scanned-attack")
SINCE_0_11 = ("mup", "mup-arrays", "outer-adam", "documents", "private-tokenizer")
SINCE_0_12 = ("torch", "two-policies")
STAGED = ("staged-zb-v", "staged-interleaved")
"""Runs on two stages, whose checkpoints have the layers in another order, or with padding."""

EVERY = (*FAMILIES, *SYNCHRONOUS, *CORRECTED)
OF_0_7 = (*EVERY, *SINCE_0_4, *SINCE_0_5, *SINCE_0_6, *SINCE_0_7)
OF_0_11 = (*OF_0_7, *STAGED, "hardest", "own-loss", *SINCE_0_11)

LAST = "4e17a06e"
IN_CI = (*FAMILIES, "csv", "text", "staged-interleaved", "torch")

# The runs of 3891d6e pass through every migration that those of later releases need.
RUNS = [
    *(
        pytest.param(LAST, name, marks=() if name in IN_CI else pytest.mark.exhaustive)
        for name in (*OF_0_11, *SINCE_0_12)
    ),
    *(("9f5cc391", name) for name in (*OF_0_11, *SINCE_0_12)),
    *(("095557ba", name) for name in OF_0_11),
    *(("363e460d", name) for name in (*OF_0_7, *STAGED, "hardest", "own-loss")),
    *(("3a5eaf52", name) for name in (*OF_0_7, *STAGED, "hardest")),
    *(("4a31950c", name) for name in (*OF_0_7, *STAGED)),
    *(("e7c29854", name) for name in OF_0_7),
    *(("ad0cfcf8", name) for name in (*EVERY, *SINCE_0_4, *SINCE_0_5, *SINCE_0_6)),
    # test_retired_settings.py has the short files of this release, which are now joined.
    *(("df62713a", name) for name in (*SINCE_0_4, "hogwild", "split-files")),
    *(("2c258d5", name) for name in SINCE_0_4),
    *((release, name) for release in ("df62713a", "2c258d5", "30fb2d6") for name in EVERY),
    *(("3891d6e", name) for name in EVERY),
    ("3275e07", "text"),
    *(
        pytest.param("3275e07", name, marks=pytest.mark.exhaustive)
        for name in ("digits", *FAMILIES)
    ),
]

LISTED = ("listed-powersgd", "listed-streaming", "stacked-int8")
NEW_STEPS = {
    *(("ad0cfcf8", name) for name in LISTED),
    ("e7c29854", "scanned-groups"),
    ("e7c29854", "scanned-attack"),
    ("3a5eaf52", "hardest"),
}
"""Runs whose next steps have today's behavior. test_retired_settings.py checks these steps."""

CLOSE = {"rel": 1e-4, "abs": 1e-5}  # other processors and versions of XLA round differently


@pytest.fixture
def unprepared():
    with without_preparation():
        yield


@pytest.mark.ci_cases(
    "4e17a06e-diloco",
    "4e17a06e-async-sgd",
    "4e17a06e-deep-ensemble",
    "4e17a06e-fedavg",
    "4e17a06e-dp-sgd",
    "4e17a06e-csv",
    "4e17a06e-text",
    "4e17a06e-staged-interleaved",
    "4e17a06e-torch",
    "9f5cc391-dp-sgd",
    "9f5cc391-own-loss",
    "095557ba-dp-sgd",
    "095557ba-outer-adam",
    "363e460d-csv",
    "3a5eaf52-csv",
    "4a31950c-staged-zb-v",
    "e7c29854-scanned-lamb",
    "ad0cfcf8-listed-powersgd",
    "df62713a-split-files",
    "2c258d5-average",
    "30fb2d6-fedavg",
    "3891d6e-dp-sgd",
    "3275e07-text",
)
@pytest.mark.parametrize(("release", "name"), RUNS)
def test_a_run_evaluates_and_resumes(release, name, tmp_path, monkeypatch, capsys, request):
    if name == "torch":
        pytest.importorskip("torch", reason="PyTorch is not installed")
    if name not in STAGED:
        use_one_device(monkeypatch)
    is_unprepared = FORMATS[release] < {"dp-sgd": 4, "private-text": 5}.get(name, 0)
    if is_unprepared:
        # Only their own examples give their numbers. test_retired_settings.py has today's.
        request.getfixturevalue("unprepared")
    expected, run = unpack(release, tmp_path)[name], tmp_path / "runs" / name
    stored = contents(run)
    # Version 0.9 also evaluated a loss that compares examples on each microbatch alone.
    by_microbatch = (release, name) == ("3a5eaf52", "hardest")
    results = evaluate(run, {"loss_by_microbatch": True}) if by_microbatch else evaluate(run)
    evaluation = expected["evaluation"]
    assert {key: results[key] for key in evaluation} == pytest.approx(evaluation, **CLOSE)
    if "sample" in expected:
        assert sample(run, ["the"], 4) == expected["sample"]
    if (release, name) == ("095557ba", "private-tokenizer"):  # the evaluation corrects its verdict
        assert json.loads(stored.pop(run / "guarantee.json"))["holds"]
        assert not RunFolder(run).read("guarantee")["holds"]
    assert stored.items() <= contents(run).items()

    forget_printed()
    capsys.readouterr()
    corrected = name if release == "3891d6e" and name in CORRECTED else None
    if corrected == "scaffold":
        with pytest.raises(UserError, match="resuming does not repair it"):
            resume(run, with_run(steps=5))
        resume(run, with_run(steps=5, accept=("changed-training",)))
    elif is_unprepared or name == "private-tokenizer":
        resume(run, with_run(steps=5, accept=("simulated-privacy",)))
    else:
        resume(run, with_run(steps=5))
    said = "".join(capsys.readouterr())
    assert "restored step 2" in said
    records = read(run / "metrics.jsonl")
    losses = [record["loss"] for record in records]
    assert len(losses) == 5 and all(map(math.isfinite, losses))
    # The loss of step 3 comes before its update. Other code draws other noise and other samples.
    is_private = name in ("dp-sgd", "private-text", "private-tokenizer")
    same = 2 if is_private or corrected == "scaffold" else 3 if corrected else 5
    if (release, name) in NEW_STEPS:
        same = 2 if name == "hardest" else 3
        assert said.count("now has today's behavior") == 1
    if release in ("9f5cc391", LAST):
        assert "now has today's behavior" not in said
    assert losses[:same] == pytest.approx(expected["losses"][:same], **CLOSE)
    if name == "private-text":
        assert ("ε does not hold, because text examples overlap" in said) == (release == "2c258d5")
    if is_private:
        assert records[2]["epsilon"] > evaluation["epsilon"]
    assert saved_experiment(RunFolder.existing(run)).run.steps == 5


FORMATS = {
    "3275e07": 2,
    "3891d6e": 2,
    "30fb2d6": 3,
    "2c258d5": 4,
    "df62713a": 5,
    "ad0cfcf8": 6,
    "e7c29854": 7,
    "4a31950c": 8,
    "3a5eaf52": 9,
    "363e460d": 10,
    "095557ba": 11,
    "9f5cc391": 12,
    LAST: 13,
}
"""The format of each release's runs. Format 1 has its own tests."""


@pytest.mark.parametrize(
    "release",
    [
        pytest.param(release, marks=() if release == "3891d6e" else pytest.mark.exhaustive)
        for release in FORMATS
    ],
)
def test_a_branch_continues_a_run_of_each_format(release, tmp_path, monkeypatch):
    use_one_device(monkeypatch)
    expected = unpack(release, tmp_path)["text"]
    run = tmp_path / "runs" / "text"
    assert RunFolder(run).format == FORMATS[release]
    stored = contents(run)
    new = branch(run, step=2, steps=5, directory=str(tmp_path / "branch"))
    assert new.metrics["loss"].tolist() == pytest.approx(expected["losses"], **CLOSE)
    assert evaluate(new, step=5)["step"] == 5
    assert stored.items() <= contents(run).items()


@pytest.mark.parametrize(
    "release",
    [LAST, "9f5cc391", "363e460d", pytest.param("095557ba", marks=pytest.mark.exhaustive)],
)
def test_a_loop_continues_with_its_state_and_its_position(release, tmp_path):
    expected, run_folder = unpack(release, tmp_path)["loop"], tmp_path / "runs/loop"
    random = np.random.default_rng(0)
    options = {"log_every": 1, "tensorboard": False}
    if release == LAST:  # it records that another script has begun this loop
        options["accept"] = "changed-training"
    with research.open_run(run_folder, 5, random, **options) as run:
        state = run.restore_or(lambda: {"weight": jnp.ones(3), "count": 0, "name": "halves"})
        assert run.step == 2
        for _ in run:
            weight = state["weight"] / 2 + random.normal()
            state = {**state, "weight": weight, "count": state["count"] + 1}
            run.record(state, loss=weight.sum() + state["count"])
    losses = [record["loss"] for record in read(run_folder / "metrics.jsonl")]
    assert losses == pytest.approx(expected["losses"], **CLOSE)


@pytest.mark.parametrize("release", [LAST, "9f5cc391", "095557ba"])
def test_a_loop_continues_within_an_epoch_with_its_objects_and_its_best_step(release, tmp_path):
    expected = unpack(release, tmp_path)["epochs"]
    result = runpy.run_path(str(tmp_path / "epochs.py"))["train"](tmp_path / "runs/epochs")
    assert result["first_step"] == expected["first_step"] == 4
    assert result["history"] == pytest.approx(expected["history"], **CLOSE)
    assert result["best"] == pytest.approx(expected["best"], **CLOSE)


def assert_has_weights(weights, expected):
    for key, values in expected.items():
        assert weights[key] == pytest.approx(np.array(values), **CLOSE)


@pytest.mark.parametrize(
    ("release", "name"),
    [
        ("9f5cc391", "step"),
        *((LAST, name) for name in ("step", "replicas", "clients", "client_states", "private")),
    ],
)
def test_a_step_continues_with_the_state_of_its_loop(release, name, tmp_path):
    expected, run = unpack(release, tmp_path)[name], tmp_path / "runs" / name
    run_loop = runpy.run_path(str(tmp_path / "steps.py"))[f"train_{name}"]
    assert_has_weights(run_loop(run, 3), expected["stored"])
    weights = run_loop(run, 5)
    if name != "private":  # its noise depends on the last bits of the gradient
        assert_has_weights(weights, expected["continued"])
    record = read(run / "metrics.jsonl")[-1]
    totals = {"step", "epsilon", "bytes_sent_total"} & expected.get("record", {}).keys()
    for total in totals:
        assert record[total] == pytest.approx(expected["record"][total], **CLOSE)


def port_replicas(state, folder):
    own = state.algorithm
    old = research.load(folder).restore({"step": own.step, "replicas": (state.arrays, own.rule)})
    state.arrays, rule = old["replicas"]
    state.algorithm = own._replace(step=old["step"], rule=rule)
    return state


def port_clients(state, folder):
    own = state.algorithm
    like = {"round": own.step, "parameters": state.arrays["0"], "optimizer": own.optimizer}
    old = research.load(folder).restore(like)
    state.arrays["0"] = old["parameters"]
    state.algorithm = own._replace(step=old["round"], optimizer=old["optimizer"])
    return state


@pytest.mark.parametrize("name", ["replicas", "clients"])
def test_the_state_of_a_deleted_loop_continues_after_its_upgrade_step(name, tmp_path):
    """Version 0.12 stored these states with its `ReplicatedLoop` and `FederatedLoop`."""
    expected = unpack("9f5cc391", tmp_path)[name]
    program = runpy.run_path(str(tmp_path / "steps.py"))
    inputs = program["inputs"]  # [step, client, row, 3]
    if name == "replicas":
        algorithm = research.algorithms.DiLoCo(replicas=4, period=2)
        port, batches, first = port_replicas, inputs.reshape(5, -1, 3), inputs[0].reshape(-1, 3)
    else:
        server = optax.sgd(1.0, 0.5)
        algorithm = research.algorithms.FedAvg(clients_per_round=4, server_optimizer=server)
        port, batches, first = port_clients, [dict(enumerate(x)) for x in inputs], inputs[0, 0]
    step = research.jit(program["step"], algorithm=algorithm)

    def ported():
        state = step.init(lambda: program["init"](program["weights"]()), first)
        return port(state, tmp_path / "runs" / name)

    with program["opened"](tmp_path / "new", 5) as run:
        state = run.restore_or(ported, step=lambda state: int(state.algorithm.step))
        assert_has_weights(step.unreplicate(state)[0], expected["stored"])
        for number in run:
            state, loss = step(state, batches[number])
            run.record(state, loss=loss)
    assert_has_weights(step.unreplicate(state)[0], expected["continued"])


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", STAGED)
def test_a_run_of_two_stages_evaluates_on_one_device(name, tmp_path):
    expected, run = unpack("4a31950c", tmp_path)[name], tmp_path / "runs" / name
    orders = json.loads((run / "checkpoints/2/layer_orders.json").read_text())
    assert any(order != list(range(len(order))) for order in orders.values())
    loss = evaluate(run, {"mesh.stage": 1})["loss"]
    assert loss == pytest.approx(expected["evaluation"]["loss"], **CLOSE)


def test_a_run_whose_code_imports_a_deleted_path_opens_without_it(tmp_path, monkeypatch):
    use_one_device(monkeypatch)
    expected, run = unpack("df62713a", tmp_path)["own-model"], tmp_path / "runs/own-model"
    [source] = run.glob("source/**/normalized.py")
    code = source.read_text()
    source.write_text("from research.models.mlp import MLPConfig\n" + code)
    approve_code(RunFolder(run))
    with pytest.raises(UserError, match=f"{source}:1: ModuleNotFoundError"):
        evaluate(run)

    assert research.load(run).metrics["loss"] == pytest.approx(expected["losses"][:2])
    state = research.load(run).restore()
    assert state["step"] == 2 and jax.tree.leaves(state["optimizer"])
    source.write_text(code)
    approve_code(RunFolder(run))
    kernel = research.load(run).module.layers[0].kernel[...]
    np.testing.assert_array_equal(state["parameters"]["layers"]["0"]["kernel"], kernel)


def test_the_vocabulary_of_an_early_run_is_its_tokenizer(tmp_path):
    from tokenizers import Tokenizer

    unpack("3275e07", tmp_path)
    stored = json.loads((tmp_path / "runs/text/vocabulary.json").read_text())["tokenizer"]
    expected = Tokenizer.from_str(json.dumps(stored)).encode("round and round").ids
    tokenizer = read_tokenizer(RunFolder(tmp_path / "runs/text"))
    assert tokenizer.encode("round and round").tolist() == expected


@pytest.mark.slow_cases("3a5eaf52", "2c258d5", "df62713a", "ad0cfcf8", "e7c29854", "4a31950c")
@pytest.mark.parametrize("release", [release for release in FORMATS if release != "3275e07"])
def test_a_receipt_and_a_model_outlive_their_certificates_and_their_release(
    release, tmp_path, capsys
):
    pytest.importorskip("grpc")
    from research.deployment.federation.final_model import load_model

    expected, site = unpack(release, tmp_path)["federation"], tmp_path / "federation/sites/east"
    with pytest.raises(UserError, match="is valid from 01 January 2020"):
        FederationFolder.read(site)
    assert main(["federate", "verify", str(site)]) == 0
    first, *others = capsys.readouterr().out.splitlines()
    assert first.endswith(f"this experiment and the code of release {release}.")
    if FORMATS[release] < 4:  # these did not say what no owner can check
        others.remove(
            "These rest on the server's word: that the model follows from the updates; which code "
            "the server ran; what other sites have sent."
        )
    assert others == expected["verdict"][1:]
    logits = load_model(site)(np.eye(2, dtype=np.float32))
    assert logits == pytest.approx(np.array(expected["logits"]), **CLOSE)
    if release not in ("30fb2d6", "3891d6e"):
        *others, last = (site / "model.safetensors").read_bytes()
        (site / "model.safetensors").write_bytes(bytes([*others, last ^ 1]))
        with pytest.raises(UserError, match="is not the model of the receipt"):
            load_model(site)


def test_a_receipt_of_a_release_does_not_fit_other_code_of_the_user(tmp_path):
    unpack("3891d6e", tmp_path)
    folder = FederationFolder.read(tmp_path / "federation", connects=False)
    with pytest.raises(UserError, match="is about other code"):
        verify(folder, saved_experiment(RunFolder(tmp_path / "runs/own-model")))


@pytest.mark.parametrize("lists", [["3891d6e"], ["3891d6e", "3891d6e+configs"]])
def test_the_code_of_a_checkout_and_of_a_wheel_is_recognized(lists):
    folder = Path(released_code.__file__).with_name("releases")
    digests = [line for name in lists for line in (folder / f"{name}.txt").read_text().split()]
    digest = hashlib.sha256("".join(sorted(digests)).encode()).hexdigest()
    assert released_code.release_with(digest, Experiment()) == "3891d6e"
