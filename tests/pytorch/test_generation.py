"""A converted language model gets a KV cache, and writes what `transformers` writes."""

import pytest

import research
from research.errors import UserError
from research.hosts.group.log import forget_printed

torch = pytest.importorskip("torch")
import transformers  # noqa: E402

PROMPTS = [[3, 1, 4], [5], [9, 2, 6, 5, 3, 5, 8]]
SIZES = {
    "vocab_size": 50,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 40,
    "initializer_range": 0.3,
    "use_cache": False,
}
FAMILIES = {
    "gpt2": {},
    "llama": {},
    "mistral": {"sliding_window": 4},
    "mixtral": {"num_local_experts": 4},
    "gpt_neox": {},
    "opt": {"ffn_dim": 32, "word_embed_proj_dim": 32, "init_std": 0.3},
    "phi": {},
    "falcon": {},
    "gpt_neo": {"attention_types": [[["global", "local"], 1]], "window_size": 4},
    "gpt_oss": {"num_local_experts": 4, "sliding_window": 4, "head_dim": 8},
}


def converted(family: str, **settings):
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(family, **SIZES, **settings)
    module = transformers.AutoModelForCausalLM.from_config(config).eval()
    return module, research.from_torch(module, torch.ones(1, 16, dtype=torch.long), check=False)


@pytest.mark.ci_cases("gpt_neox")
@pytest.mark.parametrize("family", FAMILIES)
def test_greedy_tokens_are_those_of_transformers(family, capsys):
    forget_printed()
    module, model = converted(family, **FAMILIES[family])
    result = research.generate(model, PROMPTS, 8, temperature=0)
    assert "KV cache" not in capsys.readouterr().err
    options = {"max_new_tokens": 8, "do_sample": False, "eos_token_id": None}
    for prompt, tokens in zip(PROMPTS, result.tokens.tolist(), strict=True):
        row = torch.tensor([prompt])
        mask = torch.ones_like(row)  # or `transformers` takes OPT's token 1 for padding
        assert module.generate(row, attention_mask=mask, **options)[0].tolist() == prompt + tokens


@pytest.mark.exhaustive
def test_an_encoder_is_refused_with_its_line_in_pytorch():
    with pytest.raises(UserError, match=r"not causal.*layer.0.attention.*modeling_bert.py:\d+"):
        research.generate(converted("bert")[1], PROMPTS, 1, temperature=0)


@pytest.mark.exhaustive
def test_a_prompt_past_the_learned_positions_is_refused():
    with pytest.raises(UserError, match=r"41 tokens.*shorten"):
        research.generate(converted("gpt2")[1], [[1] * 40], 1, temperature=0)
