"""Sites tune an adapter of a pretrained language model, each with its own base, texts and mesh."""

import itertools
import json
import shutil
from dataclasses import replace
from types import SimpleNamespace

import jax
import numpy as np
import pytest
from flax import nnx
from safetensors.numpy import load_file, save_file

import research
from research.algorithms import FedAvg, FedAvgDPSGD
from research.algorithms.federated.engine.base import ClientPrivacy
from research.data import Natural, read_rows
from research.data.federated.one_site import read_site, site_specification
from research.data.tokenizers.tokenizer import ByteTokenizer, write_tokenizer
from research.errors import UserError
from research.experiment import ChatConfig, HuggingFace, LoRA, MeshConfig, TextConfig
from research.models import Specification, huggingface
from research.runs.preparation.initial_state import new_state
from research.tools.cli.main import main

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from research.deployment.federation.at_server.rounds import NEVER
from research.deployment.federation.at_server.training import sent_to_sites
from research.deployment.federation.at_site.join import Site
from research.deployment.federation.at_site.ledger import read_sent
from research.deployment.federation.at_site.policy import NeedsApproval, Policy, Refusal
from research.deployment.federation.base_model import Pin, write_bases
from research.deployment.federation.deployable import deployable
from research.deployment.federation.folders import FederationFolder, accept, submit
from research.deployment.federation.messages import SiteMessage, decode, to_arrays
from research.deployment.federation.receipt import guarantee_of_member
from research.deployment.federation.server_setup import rehearse
from research.privacy.origins import unknown_reason
from tests.deployment.federation.running import NAMES, SECURE, Federation, at, command, power_cut

SITES = NAMES[:3]
OWN = {"partition": Natural(), "clients_per_round": 3, "local_steps": 2}
SECRET = "zq7secret"


@pytest.fixture(scope="module")
def texts(tmp_path_factory):
    """Returns a published model, a file of conversations for each site, and their simulation."""
    path = tmp_path_factory.mktemp("texts")
    model = research.TransformerConfig(layers=1, width=32, heads=2, max_context=64)
    shapes = Specification((64,), 256)
    module = nnx.eval_shape(lambda: model.build(shapes, nnx.Rngs(0)))
    random = np.random.default_rng(0)
    weights = jax.tree.map(
        lambda like: random.normal(0, 0.3, like.shape).astype("float32"),
        nnx.to_pure_dict(nnx.state(module, nnx.Param)),
    )
    huggingface.export(model, shapes, weights, path / "base")
    write_tokenizer(ByteTokenizer(), path / "base")
    files = [path / f"{name}.jsonl" for name in NAMES]
    for file, size in zip(files, (9, 4, 14), strict=False):
        rows = [{"prompt": SECRET, "completion": f"{file.stem} {n}"} for n in range(size)]
        file.write_text("\n".join(map(json.dumps, rows)))
    experiment = research.Experiment(
        model=HuggingFace(str(path / "base")),
        adapter=LoRA(rank=16),
        data=ChatConfig(str(path / "*.jsonl"), context=48, batch=4, files_are_clients=True),
        algorithm=FedAvg(**OWN),
        optimizer=research.SGD(0.1, "constant"),
        run=research.RunConfig(steps=2, tensorboard=False),
        mesh=MeshConfig(data=1),
    )
    return SimpleNamespace(base=path / "base", files=files, experiment=experiment)


def federation_of(texts, path, experiment):
    federation = Federation(texts, path, experiment, SITES)
    for name in SITES:
        write_bases(federation.places[name], [str(texts.base)])
    return federation


def assert_as_simulated(federation, experiment, absent=()):
    """`absent` has pairs of a round and a site."""
    setup = research.prepare(experiment)
    training = setup.training
    with jax.set_mesh(setup.mesh):
        state, step = new_state(setup), training.compile()
        for number, batch in zip(range(2), training.feed(0), strict=False):
            stays = np.array([(number, name) not in absent for name in SITES])
            state, _ = step(state, batch | {"present": batch["present"] & stays})
    found = load_file(federation.places["server"] / "model.safetensors")
    for name, expected in to_arrays((state.parameters,)).items():
        assert abs(expected).max() > 1e-4
        np.testing.assert_allclose(found[name], expected, atol=2e-6)  # sums in another order


@pytest.fixture(scope="module")
def tuned(texts, tmp_path_factory):
    """One site has two devices, and one fails in the second round."""
    federation = federation_of(texts, tmp_path_factory.mktemp("tuned") / "f", texts.experiment)
    federation.start("east", mesh=MeshConfig(data=1, fsdp=2))
    federation.start("north", mesh=MeshConfig(data=1))
    federation.start("south", at("train", 1, power_cut), mesh=MeshConfig(data=1))
    federation.serve(round_seconds=300)
    federation.wait()
    assert federation.errors == {"south": "power cut"}
    return federation


@pytest.mark.exhaustive
def test_sites_send_only_the_adapter_and_get_that_of_the_simulation(tuned, texts, tmp_path):
    assert tuned.rounds == [[*SITES], ["east", "north"]]
    assert_as_simulated(tuned, texts.experiment, [(1, "south")])
    tuned.check_one_model("east", "north")
    adapter = 4 * 16 * (4 * (32 + 32) + 2 * (32 + 128))  # bytes of A and B in six layers
    sent = [line["bytes"] for line in read_sent(tuned.places["east"]) if "round" in line]
    assert len(sent) == 2 and all(adapter < size < 1.1 * adapter for size in sent)
    for file in tuned.places["server"].rglob("*"):
        assert file.is_dir() or SECRET.encode() not in file.read_bytes()
    assert str(texts.base.parent) not in (tuned.places["east"] / "config.json").read_text()

    torch, peft, transformers = map(pytest.importorskip, ("torch", "peft", "transformers"))
    assert main(["export", str(tuned.places["east"]), "--only-adapter", "--to", str(tmp_path)]) == 0
    base = transformers.AutoModelForCausalLM.from_pretrained(texts.base)
    tokens = np.array([[5, 30, 7, 100]], np.int32)
    with torch.no_grad():
        before = base(torch.tensor(tokens)).logits
        after = peft.PeftModel.from_pretrained(base, tmp_path)(torch.tensor(tokens)).logits
    assert (after - before).abs().max() > 1e-3
    np.testing.assert_allclose(research.load(tuned.places["east"]).model(tokens), after, atol=1e-5)


PRIVACY = ClientPrivacy(epsilon=1000.0, delta=0.01, noise_multiplier=0.5, clip=0.01, seed=1)
RISKS = ("simulated-privacy", "leaked-validation")
"""The seed is public, and a private split holds out none of a site's few conversations."""
VARIANTS = {
    "secure-sum": {"algorithm": FedAvg(**OWN, **SECURE)},
    "client-privacy": {
        "algorithm": FedAvg(**OWN, sampling="poisson", weighting="uniform", privacy=PRIVACY),
        "accept": RISKS,
    },
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", VARIANTS)
def test_protected_experiments_equal_their_simulation(name, texts, tmp_path):
    experiment = texts.experiment.replace(**VARIANTS[name])
    federation = federation_of(texts, tmp_path / "f", experiment)
    meshes = None, MeshConfig(data=1, tensor=2), MeshConfig(data=1)
    for site, mesh in zip(SITES, meshes, strict=True):
        federation.start(site, mesh=mesh)
    federation.serve(round_seconds=300)
    federation.wait()
    assert not federation.errors
    federation.check_one_model(*SITES)
    assert_as_simulated(federation, experiment)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["lora", "own-noise", "no-adapter"])
def test_a_site_on_two_devices_has_the_update_of_its_simulated_client(name, texts, tmp_path):
    alone = OWN | {"clients_per_round": 1, "sampling": "fixed"}
    experiment = replace(texts.experiment, algorithm=FedAvg(**alone))
    if name == "own-noise":
        noise = {"epsilon": 50.0, "noise_multiplier": 1.0, "sampling_probability": 0.5, "seed": 1}
        algorithm = FedAvgDPSGD(**alone, **noise)
        experiment = experiment.replace(algorithm=algorithm, accept=RISKS)
    if name == "no-adapter":
        data = TextConfig(experiment.data.source, str(texts.base), context=16, batch=4)
        data = replace(data, column="completion")
        experiment = replace(experiment, data=replace(data, files_are_clients=True), adapter=None)
    setup = research.prepare(experiment)
    training = setup.training
    with jax.set_mesh(setup.mesh):
        state = new_state(setup)
        before = jax.tree.map(np.array, to_arrays(sent_to_sites(training.engine, state)))
        after = to_arrays(training.compile()(state, next(training.feed(0)))[0].parameters)

    folder = federation_of(texts, tmp_path / "f", experiment).folder("east")
    site = Site(folder, texts.files[0], mesh=MeshConfig(data=1, fsdp=2))
    largest = int(setup.data.train_clients.sizes.max())
    metadata = {"round": 0, "largest": largest, "state": NEVER, "oldest": NEVER}
    answer = site.answer(SiteMessage("train", metadata, before))
    assert len(answer) < 1.1 * sum(array.nbytes for array in after.values())
    for path, trained in after.items():
        update = decode(answer).arrays[f"sums/updates/0/{path}"]
        assert update.any()
        # Two devices add in another order.
        np.testing.assert_allclose(update, before[f"parameters/{path}"] - trained, atol=2e-6)


@pytest.mark.exhaustive
def test_a_later_experiment_continues_the_adapter(prepared, site, texts):
    shapes = rehearse(prepared.folder("server").experiment(), SITES).engine.single.shards
    model = to_arrays(jax.tree.map(lambda like: np.ones(like.shape, like.dtype), (shapes,)))
    save_file(model | {"2": np.array(2)}, prepared.places["server"] / "model.safetensors")
    later = submit(texts.experiment, prepared.path, "more", parent="first")
    np.testing.assert_equal(load_file(later / "start.safetensors"), model)
    policy = Policy(accept_experiments=True)
    Site(accept(site, later), texts.files[0], policy=policy, mesh=MeshConfig(data=1))
    command("add", prepared.path, "--site", "west")


def test_a_site_vouches_for_no_tokenizer_of_the_coordinator(texts, tmp_path):
    data = TextConfig(str(texts.files[0]), str(texts.base), context=16, batch=4)
    privacy = replace(PRIVACY, seed=None)
    experiment = research.Experiment(
        model=research.TransformerConfig(layers=1, width=8, heads=1),
        data=replace(data, files_are_clients=True),
        algorithm=FedAvg(**OWN, sampling="poisson", weighting="uniform", privacy=privacy),
        run=research.RunConfig(steps=2, tensorboard=False, public_tokenizer=True),
        mesh=MeshConfig(data=1),
    )
    site = federation_of(texts, tmp_path / "f", experiment).folder("east")
    violations = guarantee_of_member(site, site.experiment(), 2)["violations"]
    assert unknown_reason(["the coordinator's tokenizer"]) in violations


@pytest.fixture(scope="module")
def prepared(texts, tmp_path_factory):
    return federation_of(texts, tmp_path_factory.mktemp("prepared") / "f", texts.experiment)


@pytest.fixture
def site(prepared, tmp_path):
    return shutil.copytree(prepared.places["east"], tmp_path / "east")


@pytest.mark.slow_cases("base")
@pytest.mark.parametrize("part", ["base", "tokenizer"])
def test_another_copy_is_refused_with_both_digests(part, site, texts, tmp_path, mistake):
    other = shutil.copytree(texts.base, tmp_path / "other")
    if part == "base":
        weights = load_file(other / "model.safetensors")
        save_file({name: 2 * array for name, array in weights.items()}, other / "model.safetensors")
    else:
        (other / "chat_template.jinja").write_text("{{ messages }}")
    words = "--data", texts.files[0], "--base", other, "--give-up-seconds", 1
    error = mistake("federate", "join", site, *words)
    digests = {Pin.of(part, str(place)).digest for place in (texts.base, other)}
    assert len(digests) == 2 and all(digest in error for digest in digests)
    assert not read_sent(site)


def test_a_policy_approves_both_by_digest(site, texts):
    folder = FederationFolder.read(site)
    base, tokenizer = (Pin.of(part, str(texts.base)).digest for part in ("base", "tokenizer"))
    Policy(approved_models=[base, tokenizer], approved_code=[]).check_accepted(folder)
    for approved, missing in ((base, tokenizer), (tokenizer, base)):
        with pytest.raises(Refusal, match=missing):
            Policy(approved_models=[approved]).check_accepted(folder)


@pytest.mark.parametrize(
    "setting",
    ["model.place", "model.settings", "run.initialize_from", "data.tokenizer", "data.template"],
)
def test_a_site_opens_no_place_that_the_experiment_names(setting, site, texts):
    config = json.loads((site / "config.json").read_text())
    part, name = setting.split(".")
    if part == "model":
        config[part] = {"type": "HuggingFace" if name == "place" else "ConvertedTextConfig"}
    config[part][name] = str(texts.base)
    (site / "config.json").write_text(json.dumps(config))
    with pytest.raises(Refusal, match="would open"):
        Site(FederationFolder.read(site), texts.files[0])


def test_a_template_of_the_coordinator_is_code(site):
    config = json.loads((site / "config.json").read_text())
    config["data"]["template_text"] = "{{ messages }}"
    (site / "config.json").write_text(json.dumps(config))
    with pytest.raises(Refusal, match="approved_code"):
        Policy(approved_code=[]).check_accepted(FederationFolder.read(site))


@pytest.mark.exhaustive
def test_another_reading_of_the_files_needs_approval(prepared, site, texts):
    as_text = replace(texts.experiment, data=TextConfig(tokenizer=str(texts.base), context=8))
    own = accept(site, submit(as_text, prepared.path, "raw"))
    with pytest.raises(NeedsApproval, match="another kind of text"):
        Site(own, texts.files[0], policy=Policy(accept_experiments=True))


@pytest.mark.exhaustive
def test_sites_score_each_held_out_token_once_and_call_it_validation(tmp_path):
    """The model reads one token, so the loss of a text does not depend on its windows."""
    held_out = {"east": "abcdefghijk\n", "north": "xy\n", "south": "\n"}  # 2, 1 and 1 windows
    files = [tmp_path / f"{name}.txt" for name in NAMES]
    for file, last_line in zip(files, held_out.values(), strict=False):
        file.write_text("a line for training\n" * 2 + last_line)
    experiment = research.Experiment(
        model=research.TransformerConfig(layers=1, width=8, heads=1, positions="rotary", window=1),
        data=TextConfig(context=8, batch=2),
        algorithm=FedAvg(**OWN),
        run=research.RunConfig(steps=1, tensorboard=False),
    )
    federation = Federation(SimpleNamespace(files=files), tmp_path / "f", experiment, SITES)
    for name in SITES:
        federation.start(name, mesh=MeshConfig(data=1))
    federation.serve(round_seconds=300)
    federation.wait()
    assert not federation.errors

    tokens = [list(text.encode()) for text in held_out.values()]
    pairs = np.array([pair for own in tokens for pair in itertools.pairwise(own)])
    logits = research.load(federation.places["east"]).model(pairs[:, :1])[:, 0]
    losses = -jax.nn.log_softmax(logits)[np.arange(len(pairs)), pairs[:, 1]]
    for folder, expected in ("sites/east", losses[:11]), ("server/run", losses):
        result = json.loads((federation.path / folder / "evaluation.json").read_text())
        assert result["split"] == "validation"
        assert result["loss"] == pytest.approx(float(expected.mean()), abs=1e-5)  # float32


@pytest.fixture(scope="module")
def of_documents(texts, tmp_path_factory):
    """Returns an experiment for the answers in the sites' files, and its federation."""
    model = research.TransformerConfig(layers=1, width=8, heads=1)
    data = TextConfig(context=4, batch=1, column="completion")
    experiment = research.Experiment(model=model, data=data, algorithm=FedAvg(**OWN))
    return experiment, federation_of(texts, tmp_path_factory.mktemp("documents") / "f", experiment)


def test_a_site_without_a_test_split_says_so_and_counts_no_overlap(of_documents, texts):
    _, federation = of_documents
    engine = rehearse(federation.folder("server").experiment(), SITES).engine
    shapes = sent_to_sites(engine, engine.abstract_state)
    arrays = to_arrays(jax.tree.map(lambda like: np.zeros(like.shape, like.dtype), shapes))
    site = Site(federation.folder("east"), texts.files[0], mesh=MeshConfig(data=1))
    metadata = {"split": "test", "limit": 0, "largest": 1, "state": NEVER}
    answer = decode(site.answer(SiteMessage("evaluate", metadata, arrays)))
    assert answer.arrays["server/targets"] == len("east 8\n") - 1  # in two windows of 4
    assert answer.metadata["split"] == "validation"
    assert federation.folder("east").run.read("evaluation")["split"] == "validation"


def test_other_fields_of_the_documents_need_approval(of_documents):
    experiment, federation = of_documents
    policy = Policy(accept_experiments=True)
    later = replace(experiment, data=replace(experiment.data, column="prompt"))
    own = accept(federation.places["east"], submit(later, federation.path, "column"))
    with pytest.raises(NeedsApproval, match="another kind of text"):
        policy.check_terms(own, later)


def test_an_error_tells_the_server_no_text(site, tmp_path):
    file = tmp_path / "wrong.jsonl"
    file.write_text(json.dumps({"messages": [{"role": SECRET, "content": SECRET}]}))
    with pytest.raises(Refusal) as refusal:
        Site(FederationFolder.read(site), file)
    assert SECRET not in refusal.value.told and not read_sent(site)


@pytest.mark.parametrize("tokenizer", ["bpe", "character"])
def test_no_vocabulary_is_learned(tokenizer):
    experiment = research.Experiment(data=TextConfig(tokenizer=tokenizer), algorithm=FedAvg(**OWN))
    with pytest.raises(UserError, match="learns its vocabulary"):
        deployable(experiment, 3)


def test_a_site_has_the_sequences_of_its_simulated_client(texts):
    chats = texts.experiment.data
    text = TextConfig(chats.source, context=8, files_are_clients=True, column="completion")
    for config in (text, chats, replace(chats, pack=False)):
        simulated, own = config.load(), read_site(config, texts.files[2])
        rows = read_rows(simulated.train, np.flatnonzero(simulated.clients.train == 2))
        np.testing.assert_equal(read_rows(own.train, np.arange(len(own.train))), rows)
        assert own.specification == site_specification(config)
    for config in (replace(text, unit="line"), replace(chats, unit="conversation")):
        assert read_site(config, texts.files[2]).specification == site_specification(config)
