"""The FineWeb benchmarks: the losses of the authors' programs, the download, and the rules."""

import json
import os
import shutil
import socket
import sys
import threading
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import jax
import numpy as np
import pytest
from huggingface_hub import constants  # reads HF_ENDPOINT once, which must be before `hub` sets it
from tokenizers import Tokenizer, models

from research import MeshConfig, Stepper
from research.base.user_code.modules import load_file
from research.errors import UserError
from research.runs.results.sample import sample
from research.tools.cli.main import main
from tests.tools.reproduction import small_fineweb as small

FOLDER = Path(__file__).resolve().parents[3] / "experiments/fineweb"
THEIRS = json.loads(Path(__file__).with_name("fineweb_losses.json").read_text())
SHARDS = small.shards()
VALIDATION, FIRST, SECOND, *_ = SHARDS


@pytest.fixture(scope="module")
def benchmark():
    return load_file(FOLDER / "benchmark.py")


@pytest.fixture(autouse=True)
def hub(monkeypatch, tmp_path):
    """The stand-in for the Hub. No test here can reach another server."""
    with small.Hub(dict(SHARDS)) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "DOWNLOAD_CHUNK_SIZE", 100)
        monkeypatch.chdir(tmp_path)
        yield server
        server.shutdown()


def small_recipe(benchmark, name, dtype="float32"):
    data = {"batch": small.BATCH, "context": small.CONTEXT, "vocabulary": small.VOCABULARY}
    data |= {"shard_tokens": small.SHARD_TOKENS, "validation_tokens": small.VALIDATION_TOKENS}
    model = {"layers": small.LAYERS, "width": small.WIDTH, "dtype": dtype}
    if name == "muon":
        model |= {"head_dim": small.HEAD_DIM}
        optimizer = {"dtype": dtype, "summed_tokens": float(small.BATCH * small.CONTEXT)}
    else:
        model |= {"heads": small.WIDTH // small.HEAD_DIM, "max_context": small.CONTEXT}
        model |= {"vocabulary_size": small.VOCABULARY}
        optimizer = {"learning_rate": small.LLMC_RATE, "warmup_steps": small.LLMC_WARMUP}
    recipe = benchmark.RECIPES[name]
    return replace(
        recipe,
        model=replace(recipe.model, **model),
        data=replace(recipe.data, **data, folder=str(Path("shards").absolute())),
        optimizer=replace(recipe.optimizer, **optimizer),
        run=replace(recipe.run, steps=small.STEPS, tensorboard=False),
    )


# The authors' programs ----------------------------------------------------------------------------


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "dtype", "tolerance"),
    [
        # The last bit of a loss is 5e-7, and 20 steps add up their rounding.
        ("llmc", "float32", 2e-5),
        ("muon", "float32", 2e-5),
        # The authors' own losses in the two types differ by up to 0.003.
        ("muon", "bfloat16", 0.01),
    ],
)
def test_a_recipe_has_the_losses_of_its_authors_program(benchmark, name, dtype, tolerance):
    settings = {"data.shards": 3, "mesh.data": 2, "microbatches": 2}
    experiment = small_recipe(benchmark, name, dtype).replace(settings)
    benchmark.download(experiment.data)
    stepper = Stepper(experiment)

    def same_weights(path, ours):
        key, ours = "/".join(str(part.key) for part in path), np.asarray(ours)
        if not ours.std():
            return ours
        if name == "muon":
            deviation = theirs = 1.0 if key.startswith("embed") else (0.33 / len(ours)) ** 0.5
        else:  # GPT-2 scales the last layer of each branch by 1/√(2·layers)
            deviation, theirs = 0.02, 0.01 if "output" in key or "down" in key else 0.02
        assert ours.std() == pytest.approx(theirs, rel=0.15), key  # of 512 or more draws
        return small.weights(key, ours.shape, deviation)

    parameters = jax.tree.map_with_path(same_weights, stepper.state.parameters)
    stepper.state = stepper.state._replace(parameters=parameters)
    losses = [stepper.step()["loss"] for _ in range(small.STEPS)] + [stepper.evaluate()["loss"]]
    difference = np.abs(np.subtract(losses, THEIRS[f"{name}, {dtype}"])).max()
    print(f"{name}, {dtype}: largest difference {difference:.1e}")
    assert difference < tolerance


@pytest.mark.exhaustive
def test_the_devices_divide_muons_matrices(benchmark):
    shapes = [(32, 32)] * 4 + [(32, 64), (64, 32)] * 2
    random = np.random.default_rng(0)
    gradients = [random.standard_normal(shape, np.float32) for shape in shapes]
    direction = replace(benchmark.RECIPES["muon"].optimizer, dtype="float32").direction()

    def compiled_on(devices):
        with jax.set_mesh(MeshConfig(data=devices).build(jax.devices()[:devices])):
            step = jax.jit(lambda tree: direction.update(tree, direction.init(tree))[0])
            compiled = step.lower(gradients).compile()
            return compiled.cost_analysis()["flops"], compiled(gradients)

    all_flops, expected = compiled_on(1)
    flops, directions = compiled_on(4)
    assert flops < 0.3 * all_flops
    for result, reference in zip(directions, expected, strict=True):
        np.testing.assert_allclose(result, reference, atol=1e-4)  # 12 steps in float32


@pytest.mark.exhaustive
def test_the_recipes_have_the_sizes_of_their_sources(benchmark):
    """A shard of 10⁸ tokens lasts 190 steps of 2¹⁹."""
    for name, steps, shards, parameters in (
        ("llmc", 18_865, 100, 124_439_808),
        ("muon", 3250, 18, 2 * 50_304 * 768 + 50_304 + 2 * 768 + 12 * (12 * 768**2 + 11 * 768)),
    ):
        recipe = benchmark.RECIPES[name]
        data, mesh = recipe.data, recipe.mesh.build(jax.devices()[:1])
        assert (recipe.run.steps, data.batch * data.context) == (steps, 524_288)
        assert (data.shards_for(steps), data.validation_tokens) == (shards, 20 * 524_288)
        state = benchmark.RunSetup(recipe, mesh, data.shapes()).training.engine.abstract_state
        assert sum(leaf.size for leaf in jax.tree.leaves(state.parameters)) == parameters


@pytest.mark.exhaustive  # CI compiles a small size
@pytest.mark.parametrize(
    ("name", "gpus"), [("muon", 8), ("muon", 1), ("llmc", 8), ("llmc", 1)], ids=str
)
def test_a_recipe_fits_into_h100s_at_full_size(name, gpus, hub, capfd):
    pytest.importorskip("jax_plugins")
    words = ["--recipe", name, "--cost", "--topology", f"h100:{gpus}", "--data.folder", "shards"]
    assert main(["reproduce", "fineweb", *words]) == 0
    lines = {line.split()[0]: line.split() for line in capfd.readouterr().out.splitlines()[::-1]}
    assert 10 < float(lines["memory"][1]) < float(lines["memory"][7]) <= 80
    assert float(lines["disk"][1]) == {"muon": 3.8, "llmc": 20.2}[name]
    assert "ms" in lines["time"] and not hub.requests and not os.listdir()


# The download -------------------------------------------------------------------------------------


@pytest.fixture
def data(benchmark):
    return replace(small_recipe(benchmark, "muon").data, shards=2)


def on_disk(data):
    return {path.name: path.read_bytes() for path in Path(data.folder).glob("*.bin")}


def test_a_cut_download_continues_and_a_damaged_one_is_repeated(benchmark, data, hub):
    hub.faults = {FIRST: ["cut"], SECOND: ["damaged"]}
    benchmark.download(data)
    assert on_disk(data) == {name: SHARDS[name] for name in (VALIDATION, FIRST, SECOND)}
    assert hub.downloads == [(VALIDATION, 0), (FIRST, 0), (FIRST, 1500), (SECOND, 0), (SECOND, 0)]


def test_a_failed_download_keeps_its_shards_and_complete_ones_need_no_server(benchmark, data, hub):
    hub.faults = {SECOND: ["absent", "damaged", "damaged"]}
    with pytest.raises(UserError, match=f"{SECOND} .* repeat the command, which keeps"):
        benchmark.download(data)
    with pytest.raises(UserError, match=f"{SECOND} has arrived twice with another SHA-256"):
        benchmark.download(data)
    with pytest.raises(UserError, match=f"{SECOND} is no shard of 1,000 tokens"):
        data.load()
    benchmark.download(data)
    assert [name for name, _ in hub.downloads] == [VALIDATION, FIRST, *4 * [SECOND]]
    hub.requests = 0
    benchmark.download(data)
    assert not hub.requests


def test_shards_on_the_disk_are_checked_and_only_damaged_ones_replaced(benchmark, data, hub):
    Path(data.folder).mkdir()
    for path in data.paths():  # as the source's own script leaves them
        path.write_bytes(SHARDS[path.name])
    benchmark.download(data)
    assert not hub.downloads
    data.paths()[1].write_bytes(SHARDS[FIRST][:-1] + b"\x01")
    benchmark.download(data)
    assert hub.downloads == [(FIRST, 0)] and on_disk(data)[FIRST] == SHARDS[FIRST]
    [before] = Path(data.folder).glob(f"{FIRST}.before-*")
    assert before.read_bytes() == SHARDS[FIRST][:-1] + b"\x01"


def test_shards_of_other_text_are_refused_and_those_cut_short_are_kept(benchmark, data, hub):
    Path(data.folder).mkdir()
    data.paths()[2].write_bytes(SHARDS[FIRST])
    with pytest.raises(UserError, match=f"{SECOND} is not the shard .* another --data.folder"):
        benchmark.download(data)
    assert on_disk(data) == {SECOND: SHARDS[FIRST]}
    data.paths()[2].write_bytes(SHARDS[FIRST][:-9])
    benchmark.download(data)
    [before] = Path(data.folder).glob(f"{SECOND}.before-*")
    assert (on_disk(data)[SECOND], before.read_bytes()) == (SHARDS[SECOND], SHARDS[FIRST][:-9])


# The rules ----------------------------------------------------------------------------------------


def test_the_rule_of_significance_gives_the_benchmarks_own_verdicts(benchmark):
    """The benchmark's entries 7, 6 and 35 have a check mark, and 1, 2 and 3 have none."""
    passes = benchmark.results.is_significant
    assert all(passes([loss] * runs) for loss, runs in ((3.2752, 1), (3.2788, 20), (3.2767, 2)))
    assert not any(passes([loss]) for loss in (3.2777, 3.2790, 3.2767))


def test_all_runs_stop_at_one_step(benchmark):
    first = benchmark.results.first_significant
    curves = [{10: 3.27, 20: 3.275, 25: 3.0, 30: 3.26}, {10: 3.287, 20: 3.279, 30: 3.26}]
    assert first(curves) == (20, pytest.approx(3.277))  # 0.003·√2 is enough, and 0.0015·√2 is not
    assert first([{10: 3.3, 20: 3.277}]) == (20, 3.277)


@pytest.mark.parametrize(
    ("settings", "forbidden"),
    [
        ({"optimizer": "soap", "steps": 3250, "model.dtype": "float32", "mesh.fsdp": 2}, []),
        ({"algorithm": "diloco", "evaluate_every": 25, "data.folder": "/data"}, []),
        ({"data.batch": 256, "data.shards": 9}, ["the batch size"]),
        ({"run.batch_schedule": ("100:1024",)}, ["the batch size"]),
        ({"model.layers": 6, "data.context": 512}, ["the architecture", "the data"]),
        ({"data.shards": 1}, ["the data"]),
        ({"data.download": False}, ["the data"]),
        ({"data.tokenizer": "openai-community/gpt2"}, []),
        ({"run.initialize_from": "/runs/other"}, ["the data"]),
        ({"evaluate_batches": 2}, ["the validation tokens"]),
        ({"algorithm": "deep-ensemble"}, ["the one pass over one batch"]),
    ],
)
def test_the_benchmark_frees_the_optimizer_and_fixes_the_task(benchmark, settings, forbidden):
    config = benchmark.RECIPES["muon"].replace({"data.shards": 18} | settings).to_json()
    changed = benchmark.results.changes("muon", config)
    assert benchmark.results.violations(changed) == forbidden
    assert "/" not in "".join(changed.values())


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--data.batch 500", "500 does not divide into 8 equal parts: use 5 of the 8 devices"),
        ("--algorithm diloco --algorithm.replicas 3", "use other --algorithm.replicas"),
        ("--optimizer.microbatches 3", "does not divide into 3 microbatches"),
        ("--data.context 1000", "must be a multiple of --data.context 1000"),
        ("--data text", "--data replaces FineWeb"),
        ("--run.seed 1", "use --seeds"),
        ("--seeds 1 1", "must all be different"),
        ("--topology h100:8", "add --cost"),
        ("--quick --data.download True", "--quick uses no network"),
        ("--quick --run.steps 50000", "use fewer --run.steps"),
        ("--data.tokenizer byte --data.vocabulary 200", "use 256 or more"),
        ("--data.download False --data.folder shards", "correct --data.folder"),
        ("--record nothing", "nothing has no runs"),
    ],
)
def test_a_mistake_is_told_before_any_download(words, message, mistake, hub):
    assert message in mistake("reproduce", "fineweb", "--cpu-devices", 8, *words.split())
    assert not hub.requests and not os.listdir()


def test_a_full_disk_and_a_forbidden_change_are_told_before_any_download(hub, monkeypatch, capfd):
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=4.5e9))
    words = ["--cpu-devices", "8", "--data.folder", "shards", "--model.layers", "1"]
    with pytest.raises(SystemExit):
        main(["reproduce", "fineweb", *words])
    warning, error = capfd.readouterr().err.splitlines()
    assert "forbids changing the architecture: the result will be marked as not comp" in warning
    # 19 shards have 3.8 GB. Three checkpoints have 12 bytes for each of 77.3 M parameters of Adam,
    # and 8 for each of 7.1 M of Muon.
    assert "has 4.5 GB free, but needs 6.8 GB" in error
    assert not hub.requests


def test_a_machine_without_a_gpu_downloads_nothing(mistake, hub):
    assert "JAX finds no GPU" in mistake("reproduce", "fineweb") and not hub.requests


# The command --------------------------------------------------------------------------------------


@pytest.fixture
def command(benchmark, monkeypatch):
    """The words of the command, whose recipes are small, and whose page is a copy."""
    for name in ("muon", "llmc"):
        recipe = small_recipe(benchmark, name).replace(steps=8, checkpoint_every=4)
        monkeypatch.setitem(benchmark.RECIPES, name, recipe.replace(evaluate_every=4))
    Path("experiments/fineweb").mkdir(parents=True)
    for name in ("benchmark.py", "README.md"):
        shutil.copy(FOLDER / name, "experiments/fineweb")
    return ["reproduce", "fineweb", "--cpu-devices", "8"]


@pytest.mark.exhaustive
def test_the_readmes_optimizer_trains_and_becomes_a_row_without_paths(
    command, hub, mistake, capfd, tmp_path
):
    page = Path("experiments/fineweb/README.md")
    Path("my_optimizer.py").write_text(page.read_text().split("```python\n")[1].split("```")[0])
    words = [*command, "--optimizer", f"{tmp_path}/my_optimizer.py:Signum", "--model.layers", "1"]
    words += ["--run.directory", "signum"]
    assert main([*words, "--seeds", "0", "1"]) == 0
    assert [name for name, _ in hub.downloads] == [VALIDATION, FIRST, SECOND]
    assert "| 3,250 | 3.2787 | 10 |" in capfd.readouterr().out

    assert main([*command, "--record", "signum"]) == 0
    logs = [Path(f"signum/muon-seed{n}/metrics.jsonl").read_text().splitlines() for n in (0, 1)]
    mean = np.mean([json.loads(log[-1])["validation_loss"] for log in logs])
    [row] = [line for line in page.read_text().splitlines() if "Reigen 0" in line]
    assert "my_optimizer:Signum" in row and "| 8 × cpu |" in row
    assert f"in 8, **not comparable**: changes the architecture | {mean:.4f} | 2 |" in row
    stored = page.with_name("owners.json").read_text()
    assert "/" not in row + stored and socket.gethostname() not in row + stored

    other = [*command, "--run.directory", "signum", "--seeds", "2"]
    assert "contains a run with other" in mistake(*other)
    assert not Path("signum/muon-seed2").exists()

    source = Path("my_optimizer.py").read_text()
    Path("my_optimizer.py").write_text(source.replace("scale_by_sign", "identity"))
    del sys.modules["my_optimizer"]  # as in the process of a new command
    assert main([*words[:-1], "edited"]) == 0
    shutil.copytree("signum/muon-seed0", "half/muon-seed0")
    for folder in ("edited", "half", "signum"):
        assert main([*command, "--record", folder]) == 0
    edited, signum = json.loads(page.with_name("owners.json").read_text())
    assert [signum] == json.loads(stored) and edited["runs"] == 1
    assert edited["setting"] == signum["setting"] and edited["origin"] != signum["origin"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("recipe", ["muon", pytest.param("llmc", marks=pytest.mark.exhaustive)])
def test_a_quick_run_needs_no_hub_and_its_model_writes_text(recipe, command, hub, capfd):
    words = ["reproduce", "fineweb", "--quick", "--recipe", recipe, "--model.layers", "1"]
    assert main([*words, "--run.steps", "20", "--run.evaluate-every", "10"]) == 0
    [run] = Path("runs/reproduce/fineweb").glob(f"{recipe}-quick-*/{recipe}-quick-seed0")
    loss = json.loads((run / "metrics.jsonl").read_text().splitlines()[-1])["validation_loss"]
    assert loss < np.log(128)  # that of guessing among ASCII
    [row] = [line for line in capfd.readouterr().out.splitlines() if "Reigen 0" in line]
    assert "no target in 20, **not comparable**" in row and f"| {loss:.4f} |" in row
    [text] = sample(run, ["def "], 8)
    assert text.startswith("def ") and len(text) > 4 and not hub.requests


def test_shards_of_ones_own_are_checked_without_the_hub(command, data, hub, mistake):
    Path(data.folder).mkdir()
    for path in data.paths():
        path.write_bytes(SHARDS[path.name])
    words = ["--data.download", "False", "--data.vocabulary", "60"]
    assert "has the token 60, but --data.vocabulary is 60" in mistake(*command, *words)
    assert not hub.requests
    hub.files = {}
    assert "--data.download False trains on unchecked shards" in mistake(*command)


@pytest.mark.exhaustive
def test_a_run_gets_gpt2s_tokenizer_if_there_is_one(benchmark, data, monkeypatch, capfd):
    assert benchmark.with_gpt2_tokenizer(data).tokenizer is None  # of 61 tokens
    data = replace(data, vocabulary=50_304)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", "empty")
    assert benchmark.with_gpt2_tokenizer(data).tokenizer is None
    assert "cannot be sampled or scored" in capfd.readouterr().err
    Path("openai-community/gpt2").mkdir(parents=True)  # a folder comes before the Hub's name
    words = Tokenizer(models.WordLevel({"ring": 0, "dance": 1}, "ring"))
    words.save("openai-community/gpt2/tokenizer.json")
    assert benchmark.with_gpt2_tokenizer(data).load_tokenizer().encode("dance").tolist() == [1]


def test_the_help_lists_the_options_and_the_settings_of_the_recipe(capfd):
    for topic, options in ([], ["--quick", "--run.steps"]), (["optimizer"], ["--optimizer.head"]):
        with pytest.raises(SystemExit, match="0"):
            main(["reproduce", "fineweb", "--help", *topic])
        printed = capfd.readouterr().out
        assert all(option in printed for option in options)


@pytest.mark.exhaustive
def test_an_interrupted_run_continues_on_another_mesh_with_the_same_losses(command, mistake):
    command += ["--recipe", "llmc", "--run.log-every", "1"]
    assert main([*command, "--run.directory", "runs"]) == 0
    run = Path("runs/llmc-seed0")
    whole = (run / "metrics.jsonl").read_text().splitlines()
    shutil.rmtree(run / "checkpoints/8")  # as after a kill in step 7
    (run / "outcome.json").unlink()
    (run / "metrics.jsonl").write_text("\n".join(whole[:6]) + "\n")
    assert "has not ended" in mistake("reproduce", "fineweb", "--record", "runs")
    other = ["--mesh.tensor", "2", "--optimizer.microbatches", "2"]
    assert main([*command, "--run.directory", "runs", *other]) == 0
    again = (run / "metrics.jsonl").read_text().splitlines()
    assert again[:4] == whole[:4]
    losses = [[json.loads(line)["loss"] for line in lines] for lines in (again, whole)]
    np.testing.assert_allclose(*losses, atol=1e-5)  # another order of sums in float32
    assert main(["reproduce", "fineweb", "--record", "runs"]) == 0
    [row] = json.loads(Path("experiments/fineweb/owners.json").read_text())
    assert (row["setting"], row["violations"]) == ("the recipe", [])


@pytest.mark.exhaustive  # CI checks the settings of DiLoCo, and trains without it
def test_one_option_switches_to_diloco_with_eight_replicas(command, capfd):
    assert main([*command, "--algorithm", "diloco", "--algorithm.period", "4"]) == 0
    [config] = Path("runs/reproduce/fineweb").glob("muon-*/muon-seed0/config.json")
    settings = json.loads(config.read_text())
    assert (settings["algorithm"]["replicas"], settings["mesh"]["replica"]) == (8, 8)
    printed = capfd.readouterr()
    assert "`algorithm DiLoCo`" in printed.out and "comparable" not in printed.out + printed.err


@pytest.mark.exhaustive
def test_the_cost_is_compiled_for_h100s_without_a_download(command, hub, capfd):
    pytest.importorskip("jax_plugins")
    words = ["--model.dtype", "bfloat16", "--model.layers", "1", "--seeds", "0", "1"]
    assert main([*command, "--cost", *words]) == 0
    printed = capfd.readouterr().out
    assert "8 × NVIDIA H100" in printed and "for 2 × 8 steps" in printed
    assert "GB more for shards" in printed and not hub.requests and not Path("runs").exists()


def test_the_page_has_the_recorded_rows_and_the_command_is_listed(benchmark, capfd):
    page, results = (FOLDER / "README.md").read_text(), benchmark.results
    assert page == results.with_table(page, results.recorded(FOLDER))
    assert main(["reproduce"]) == 0
    assert "FineWeb to a loss of 3.28" in capfd.readouterr().out
