"""Fast or memory-saving forms of operations, for our models and for the rewrites of others."""
