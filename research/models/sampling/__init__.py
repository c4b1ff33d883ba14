"""Text generation with any causal language model: `research.generate`, and the loop below it."""
