"""DPO by command has the losses of its equations in PyTorch, with `peft`'s own reference."""

import json

import numpy as np
import pytest
from flax import nnx

import research
from research.errors import UserError

torch = pytest.importorskip("torch")
peft = pytest.importorskip("peft")
import transformers  # noqa: E402

from tests.pytorch.test_hub import (  # noqa: E402
    NEOX,
    SIZES,
    TOKENS,
    assert_close,
    command,
    logits_of,
    publish,
    sentences,
)

LLAMA = transformers.LlamaConfig(**SIZES, intermediate_size=16, initializer_range=0.2)
TEXTS = sentences(24)
PAIRS = [
    {"prompt": prompt, "chosen": f"a {answer}", "rejected": f"b c {answer}"}
    for prompt, answer in zip(TEXTS[:8], TEXTS[8:16], strict=True)
]
SGD = research.SGD(learning_rate=0.5, momentum=0.0, schedule="constant", clip=None)


def experiment_in(folder, config, **changes):
    publish(folder / "base", config)
    (folder / "pairs").mkdir()
    for split in ("train", "validation"):
        pairs = [pair | {"prompt": f"t {pair['prompt']}"} for pair in PAIRS]
        lines = map(json.dumps, PAIRS if split == "train" else pairs)
        (folder / "pairs" / f"{split}.jsonl").write_text("\n".join(lines))
    return research.Experiment(
        model=research.HuggingFace(str(folder / "base")),
        adapter=research.LoRA(rank=2),
        data=research.PreferenceConfig(str(folder / "pairs"), context=16, batch=8),
        optimizer=SGD,
        mesh=research.MeshConfig(data=1),
        run=research.RunConfig(
            steps=0, log_every=1, sample_tokens=0, directory=str(folder / "run")
        ),
    ).replace(**changes)


def log_likelihood(model, tokenizer, prompt, answer):
    messages = [{"role": "user", "content": prompt}, {"role": "assistant", "content": answer}]
    whole = tokenizer.apply_chat_template(messages, return_tensors="pt")["input_ids"]
    asked = tokenizer.apply_chat_template(messages[:1], add_generation_prompt=True)["input_ids"]
    log_p = model(whole).logits[0, :-1].log_softmax(-1).gather(-1, whole[0, 1:, None])
    return log_p[len(asked) - 1 :].sum()


def losses_in_pytorch(folder, steps, beta):
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder / "base")
    base = transformers.AutoModelForCausalLM.from_pretrained(folder / "base")
    model = peft.PeftModel.from_pretrained(base, folder / "adapter", is_trainable=True).eval()
    optimizer = torch.optim.SGD(model.parameters(), lr=SGD.learning_rate)

    def margins():
        return torch.stack(
            [
                log_likelihood(model, tokenizer, pair["prompt"], pair["chosen"])
                - log_likelihood(model, tokenizer, pair["prompt"], pair["rejected"])
                for pair in PAIRS
            ]
        )

    with torch.no_grad(), model.disable_adapter():
        reference = margins()
    losses = []
    for _ in range(steps):
        loss = -torch.nn.functional.logsigmoid(beta * (margins() - reference)).mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    return losses


@pytest.mark.slow_cases("converted")
@pytest.mark.parametrize(
    ("config", "mesh"),
    [
        pytest.param(LLAMA, {"data": 2, "fsdp": 2}, id="ported"),
        pytest.param(NEOX, {"data": 1}, id="converted"),
    ],
)
def test_dpo_has_the_losses_of_pytorch(config, mesh, tmp_path):
    settings = {"mesh": research.MeshConfig(**mesh), "loss": research.losses.DPO(beta=0.3)}
    run = research.train(experiment_in(tmp_path, config, **settings))
    command("export", run.path, "--to", tmp_path / "adapter", "--only-adapter")
    command("resume", run.path, "--run.steps", 5)
    expected = losses_in_pytorch(tmp_path, steps=5, beta=0.3)
    assert expected[-1] < 0.9 * expected[0]
    metrics = research.load(run.path).metrics
    np.testing.assert_allclose(metrics["loss"][-5:], expected, rtol=1e-4)  # float32, 5 updates
    assert research.evaluate(run.path)["reward_margin"] > 0
    module = research.load(run.path).module
    trained = {path[-1] for path, _ in nnx.to_flat_state(nnx.state(module, nnx.Param))}
    assert trained == {"lora_down", "lora_up"}
    base = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "base")
    assert_close(research.without_adapter(module)(TOKENS), logits_of(base, input_ids=TOKENS))
    command("sample", run.path, "--prompt", "a b", "--tokens", 2)
    command("export", run.path, "--to", tmp_path / "merged")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "algorithm",
    [
        research.algorithms.DPSGD(noise_multiplier=0.01, epsilon=1e9, delta=1e-3),
        pytest.param(
            research.algorithms.DiLoCo(replicas=2, period=1), marks=pytest.mark.exhaustive
        ),
        pytest.param(
            research.algorithms.FedAvg(partition=research.data.IID(2), clients_per_round=2),
            marks=pytest.mark.exhaustive,
        ),
    ],
    ids=lambda algorithm: type(algorithm).__name__,
)
def test_other_algorithms_learn_the_preference(algorithm, tmp_path):
    experiment = experiment_in(tmp_path, LLAMA, algorithm=algorithm)
    accepted = {"run.steps": 4, "run.public_weights": True}
    run = research.train(experiment.replace(accepted))
    assert run.metrics["loss"][0] == pytest.approx(np.log(2), rel=0.05)
    assert research.evaluate(run.path)["reward_margin"] > 0


@pytest.mark.parametrize("adapter", [None, research.LoRA(trained=("head",))], ids=["all", "head"])
def test_a_model_that_is_not_its_own_reference_is_refused(adapter, tmp_path):
    with pytest.raises(UserError, match="the reference of DPO is the model without its adapter"):
        research.prepare(experiment_in(tmp_path, LLAMA, adapter=adapter))
