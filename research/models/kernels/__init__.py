"""Fast or memory-saving forms of attention, convolutions and activations."""
