"""Models of Hugging Face: folders with `config.json` and safetensors, in and out.

A family of models is one row in `families.py`, with functions such as those in `llama.py`.
"""

from research.models.huggingface.hub import find_model
from research.models.huggingface.transformer_weights import export, export_adapter

__all__ = ["export", "export_adapter", "find_model"]
