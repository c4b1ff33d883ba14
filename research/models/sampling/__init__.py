"""Text generation with a language model, and the transformer with a KV cache that it uses."""
