"""`research.from_torch`: a PyTorch module as an ordinary NNX module.

    module ──► twin ──► torch.export ──► Graph ──► operations/ ──► JAX
               twin.py  capture.py       graph.py  a rule for each ATen operation
                        watch.py         simplify.py
                        branches.py      guards.py

`module.py` has the NNX module, which runs a graph for each mode and input shape. `weights.py` moves
the weights in and out, and `check.py` compares the result with training in PyTorch.
`sharing.py` finds weights that share their memory, and `python_state.py` state that a graph lacks.
`known_tensors.py` computes with static inputs during an export.
`adapters.py` adds LoRA to a graph, and `hub/` converts the models of `--model hf:NAME`.
"""
