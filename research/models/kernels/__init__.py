"""Fast or memory-saving forms of attention and activations."""
