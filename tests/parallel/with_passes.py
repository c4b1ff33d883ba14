"""Gives a function some of the passes that a step gets."""

from functools import partial

from research.parallel.rewrites.order import RewriteSettings, call_with_passes


def _with(settings, function):
    return lambda *arguments: call_with_passes(settings, function, *arguments)


with_guards = partial(_with, RewriteSettings(needs_guards=True, is_finished=True))
with_fast_matmuls = partial(_with, RewriteSettings(has_large_matmuls=True))
with_fast_convolutions = partial(_with, RewriteSettings(has_convolutions=True))
