"""Fast or memory-saving forms of convolutions and activations."""
