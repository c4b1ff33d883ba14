"""Finds the names that the code of a user's module mentions.

A model may ask for its mesh, as in `get_abstract_mesh().shape.get("model", 1)`, and silently go on
without that axis. No error and no trace shows the question. The compiler of a model also needs to
know of a `shard_map` before the model's objective is known, and so before it can be traced.
"""

import inspect
import sys
from functools import lru_cache
from types import CodeType, FunctionType, ModuleType
from typing import Any

import jax
from flax import nnx

from research.models.wrapping.effects import layers_of

LIBRARIES = ("jax", "flax", "optax", "numpy", "research", "einops", "transformers")


def words_in(module: nnx.Module) -> frozenset[str]:
    """Returns the names and the quoted words in the user's code that `module` can reach."""
    layers = [vars(layer).get("to_nnx__module", layer) for layer in layers_of(module)]
    functions = (x for each in layers for x in vars(each).values() if type(x) is FunctionType)
    return _words_of(frozenset([*map(type, layers), *functions]))


@lru_cache(16)
def _words_of(roots: frozenset[Any]) -> frozenset[str]:
    def is_own(value: Any) -> bool:
        package = str(getattr(value, "__module__", None) or getattr(value, "__name__", ""))
        return package.partition(".")[0] not in {*sys.stdlib_module_names, *LIBRARIES}

    words, pending, seen = set[str](), list(roots), set(map(id, roots))
    for value in filter(is_own, pending):
        reached = []
        if isinstance(value, type):
            reached = [*value.__bases__, *vars(value).values()]
        elif isinstance(value, FunctionType):
            value = inspect.unwrap(value)
            codes = [value.__code__] if isinstance(value, FunctionType) else []
            for code in codes:
                constants = jax.tree.leaves(code.co_consts)
                codes += [each for each in constants if isinstance(each, CodeType)]
                used = [value.__globals__.get(name) for name in code.co_names]
                files = [vars(each) for each in used if type(each) is ModuleType]
                reached += [*used, *(file.get(name) for file in files for name in code.co_names)]
                words.update(
                    code.co_names, (repr(x) for x in (*constants, *used) if type(x) is str)
                )
        pending += [x for x in reached if isinstance(x, type | FunctionType) and id(x) not in seen]
        seen.update(map(id, reached))
    return frozenset(words)
