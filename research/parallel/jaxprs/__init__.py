"""Reads and rewrites traced programs, whatever they compute."""
