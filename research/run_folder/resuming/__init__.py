"""Checks that the resume of a user's own loop is the same training, at the same example."""
