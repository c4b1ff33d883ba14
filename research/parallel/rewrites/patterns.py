"""Finds and replaces patterns of several operations, also across JAX's own `jit` functions."""

from collections import ChainMap, defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import takewhile
from typing import Any

import jax
from jax.extend.core import Literal, Var

from research.hosts.system import jax_internals
from research.parallel.rewriting import JAX, PACKAGE, Nesting, Note, Rewrite, caller_of, place_of

ELEMENTWISE = {"add", "sub", "mul", "div", "neg", "abs", "sign", "max", "exp", "log", "tanh"}
ELEMENTWISE |= {"and", "or", "not", "eq", "ne", "lt", "le", "gt", "ge", "select_n", "is_finite"}
ELEMENTWISE |= {"convert_element_type", "stop_gradient"}


class NearMiss(Exception):
    """The reason why a pattern stays as it is."""


class Graph:
    """The operations of a program, with JAX's functions opened. Variables are keyed by `id`."""

    def __init__(self, program: Any, *outer: Any):
        self.program, self.parts = program, {id(each): _opened(each) for each in program.eqns}
        self.equations = [each for part in self.parts.values() for each in part]
        self.edits, self.readers = dict[int, list[Any]](), defaultdict[int, list[Any]](list)
        for each in (*self.equations, None):  # None is the program's caller
            for variable in program.outvars if each is None else each.invars:
                self.readers[id(variable)].append(each)
        self.origins = ChainMap({id(v): e for e in self.equations for v in e.outvars}, *outer)
        self.origins |= zip(
            map(id, program.constvars), getattr(program, "consts", ()), strict=False
        )

    def origin(self, variable: Any) -> Any:
        """Returns the equation or the constant behind a variable, or None for an input."""
        return variable.val if isinstance(variable, Literal) else self.origins.get(id(variable))

    def after(self, first: Any, follows: Callable[[Any], bool] = bool) -> Iterator[Any]:
        """Yields the equations that depend on `first` through equations that it `follows`."""
        reached = {*map(id, first.outvars)}
        for each in self.equations:
            if not reached.isdisjoint(map(id, each.invars)):
                reached.update(map(id, each.outvars if follows(each) else ()))
                yield each

    def large_readers(self, matmul: Any) -> list[Any]:
        """Returns the readers of a result and of equally large ones after it, up to a matmul."""
        size = matmul.outvars[0].aval.size
        return [*self.after(matmul, lambda e: not is_matmul(e) and has_size(e.outvars, size))]

    def replace(self, old: list[Any], new: Callable[..., Any], inputs: Any, outputs: Any) -> None:
        """Puts `outputs = new(*inputs)` at the last `old` equation, and their readers behind it."""
        earlier = takewhile(lambda each: each is not old[-1], self.after(old[0]) if old[1:] else ())
        moved = [each for each in earlier if not any(each is other for other in old)]
        if any(id(each) in self.edits or each.effects for each in (*old, *moved)):
            raise NearMiss("it is interleaved with another pattern or an effect")
        traced = jax.make_jaxpr(new)(*(each.aval for each in inputs)).jaxpr
        if traced.constvars:
            raise NearMiss("one of its functions has an array as a constant")
        self.edits |= {id(each): [] for each in (*old, *moved)}
        self.edits[id(old[-1])] = [*_inlined(traced, old[-1], inputs, outputs), *moved]


def replacing(name: str, find: Any, notes: list[Note]) -> Rewrite:
    """Returns a rewrite. `find(graph, equation)` returns None, or a function that replaces the
    pattern which begins there. That function says what it has done, or raises `NearMiss`."""
    return partial(_rewrite, name, find, notes, {})


def _rewrite(name: str, find: Any, notes: Any, graphs: Any, _: Any, nesting: Nesting) -> Any:
    key, outer = tuple[int, ...](), dict[int, Any]()
    for (program, _), (_, call) in zip(nesting, ((None, None), *nesting), strict=False):
        if (key := (*key, id(call), id(program))) not in graphs:
            origins = map(graphs[key[:-2]].origin, _fixed(call, program)) if call else ()
            passed = dict(zip(map(id, program.invars), origins, strict=False))
            graphs[key] = graph = Graph(program, passed, outer)
            for each in graph.equations:
                if (replace := find(graph, each)) and PACKAGE + "models" not in caller_of(each):
                    notes.append(_tried(name, replace, each, nesting[: len(key) // 2 - 1]))
        outer = graphs[key].origins
    parts, edits = graphs[key].parts[id(nesting[-1][1])], graphs[key].edits
    is_touched = any(id(each) in edits for each in parts)
    return [new for each in parts for new in edits.get(id(each), [each])] if is_touched else None


def _tried(name: str, replace: Callable[[], str], first: Any, outer: Nesting) -> Note:
    mesh, calls = jax.sharding.get_abstract_mesh(), {call.primitive.name for _, call in outer}
    try:
        calls -= {"jit", "closed_call", "remat2", "scan", "cond"}
        if calls or mesh.explicit_axes or jax_internals.mesh_of(first) != mesh:
            raise NearMiss(f"it is inside a {min(calls, default='mesh of its own')}")
        return Note(f"{name} {replace()}", place_of(first), True)
    except NearMiss as reason:
        return Note(f"{name} stays as it is written, because {reason}", place_of(first), False)


def is_matmul(equation: Any) -> bool:
    """Returns whether `equation` is a `dot_general`."""
    return equation.primitive.name == "dot_general"


def has_size(variables: Sequence[Any], size: int) -> bool:
    """Returns whether one of the `variables` has at least `size` values."""
    return any(getattr(each.aval, "size", 0) >= size for each in variables)


def is_call_of(equation: Any, *sources: str) -> bool:
    """Returns whether `equation` calls a function whose `NAME at FILE` has one of the `sources`."""
    program = equation.params.get("jaxpr" if equation.primitive.name == "jit" else "call_jaxpr")
    source = getattr(getattr(program, "jaxpr", program), "debug_info", None)
    return any(each in (getattr(source, "func_src_info", "") or "") for each in sources)


def _opened(call: Any) -> list[Any]:
    usual = f"_softmax at {JAX}", f"_logsumexp_impl at {JAX}"  # their derivatives only save memory
    if call.effects or not is_call_of(call, *([JAX] if call.primitive.name == "jit" else usual)):
        return [call]
    program = (call.params.get("jaxpr") or call.params["call_jaxpr"]).jaxpr
    results = {id(v) for each in program.eqns for v in each.outvars} & {*map(id, program.outvars)}
    if program.constvars or len(results) != len(program.outvars):
        return [call]
    return [x for each in _inlined(program, call, call.invars, call.outvars) for x in _opened(each)]


def _inlined(program: Any, call: Any, inputs: Any, outputs: Any) -> Iterator[Any]:
    """Yields the equations of `program`, with the scopes and the source line of `call`."""
    names = dict(
        zip(map(id, [*program.invars, *program.outvars]), [*inputs, *outputs], strict=True)
    )
    for each in program.eqns:
        operands = [names.get(id(v), v) for v in each.invars]
        results = [names.setdefault(id(v), Var(v.aval)) for v in each.outvars]
        yield call.replace(operands, results, each.primitive, each.params, each.effects)


def _fixed(call: Any, program: Any) -> Sequence[Any]:
    """Returns the first operands of `call`, which `program` gets unchanged."""
    if call.primitive.name != "scan":
        return call.invars if call.primitive.name in ("jit", "closed_call", "remat2") else ()
    pairs = zip([*call.invars, *call.outvars], [*program.invars, *program.outvars], strict=True)
    whole, count = [a.aval.ndim == b.aval.ndim for a, b in pairs], len(call.invars)
    return call.invars[: sum(whole[:count]) - sum(whole[count:])]
