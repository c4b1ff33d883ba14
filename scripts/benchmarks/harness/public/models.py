"""The models of the benchmark, and the random third of them that is held out from development."""

import hashlib

COLLECTIONS = {
    "transformers": """
        albert bart beit bert big_bird blenderbot bloom clip dinov2 distilbert electra gemma gpt2
        gpt_neo gptj llama longt5 marian mbart mistral opt pegasus roberta roformer t5 vit wav2vec2
        whisper xglm
    """,
    "keras_hub": """
        albert bart bert bloom deberta_v3 deit distil_bert esm falcon gemma gemma3 gpt2 gpt_neo_x
        gpt_oss llama mistral mixtral opt phi3 qwen qwen3 qwen3_moe qwen_moe smollm3 t5 vit
    """,
    "tunix": "gemma gemma2 gemma3 gemma4 gemma4_moe llama3 qwen2 qwen3 qwen3_moe qwen3p5",
    "penzai": "gemma2 gpt_neox llama mistral",
    "equimo": "ast text vit",
}
MODELS = [
    f"{collection}/{name}" for collection, text in COLLECTIONS.items() for name in text.split()
]
SEED = 0


def _lot(model: str) -> bytes:
    """Returns a random number that no version of a library changes."""
    return hashlib.sha256(f"{SEED} {model}".encode()).digest()


def held_out(models: list[str]) -> list[str]:
    """Returns a random third of the `models`."""
    return sorted(sorted(models, key=_lot)[: len(models) // 3])


HELD_OUT = held_out(MODELS)
DEVELOPMENT = [model for model in MODELS if model not in HELD_OUT]
