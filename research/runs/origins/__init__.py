"""Finds the origin of everything that a run reads or exports. See `research.privacy.origins`."""
