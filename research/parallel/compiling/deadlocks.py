"""Searches a compiled program for collectives that only some of their devices would reach."""

import re

from jax.extend.core import Jaxpr

from research.hosts.system.jax_internals import scopes_of
from research.parallel.compiling.collectives import KINDS
from research.parallel.jaxprs.rewriting import equations_of
from research.parallel.spmd.mesh import has_global_barriers

REPETITION = "repetition"
"""The scope of the branch in which a batch is computed again, without its lists of tokens."""

SKIPPED_PASSES = r'body=(%[\w.-]+).*/alone/runs_\w+/while"'
"""Finds the passes of a pipeline that idle stages skip."""
REPEATED_BATCHES = rf'conditional\((.*)/{REPETITION}/runs_\w+/cond"'
"""Finds the branches between which each replica chooses by its own batch."""


def has_lists(program: Jaxpr) -> bool:
    """Returns whether a traced `program` has lists of tokens, and so may repeat a batch."""
    return any(REPETITION in scopes_of(each).split("/") for each in equations_of(program))


def may_hang(program: str, pattern: str) -> bool:
    """Returns whether a collective waits for all devices in the parts of a compiled `program` that
    one of the regular expressions above finds.

    A collective-permute always does. Ring attention uses it, and XLA may insert it to reshard an
    array. The other collectives wait only for their own group, unless it `has_global_barriers`.
    """
    kinds = KINDS if has_global_barriers() else ("collective-permute",)
    waits_for_all = re.compile(rf" ({'|'.join(kinds)})(-start)?\(")
    computations = dict(re.findall(r"^%([\w.-]+) \((.*?)^\}$", program, re.M | re.S))

    def called_by(text: str) -> set[str]:
        return computations.keys() & re.findall(r"%([\w.-]+)", text)

    reached = [*called_by(" ".join(re.findall(pattern, program)))]
    if not reached:  # the parts cannot be found, so nothing shows that they are safe
        return True
    for name in reached:  # the list grows by the computations that these call
        text = computations.pop(name, "")
        if waits_for_all.search(text):
            return True
        reached += called_by(text)
    return False
