"""`--model hf:NAME` for the families of `transformers` that have no port.

`configs.py` has the model configs, which import no PyTorch. `modules.py` has the modules that they
build, and `architecture.py` all that calls `transformers`.
"""
