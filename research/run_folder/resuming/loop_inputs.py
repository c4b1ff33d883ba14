"""Digests what a user's loop is about to read: its code, its variables and its first weights.

A finished run never enters its loop, so no batch and no call can show it another data file or rate.
The code after the loop would get the old weights in silence. A trial turn of the loop would run the
user's code, and a digest of all variables would refuse a new plot. So this file reads the script.
It looks just before the state is restored, when no variable can depend on the checkpoint yet:

    data = np.load("data.npy")                          an array: its checksums
    w = run.restore_or(create)                          the first values of some weights
    for epoch in run:
        for batch in run.batches(np.split(data, 4)):    the literal 4, and the name `data`
            w = step(w, batch, args.rate)               a number: its value
    plot(w)                                             nothing: it is after the loop
"""

import ast
import linecache
import math
import traceback
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from types import FrameType
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.base.positions import digest_of_example
from research.errors import user_place
from research.parallel.library.losses.objects import (
    LIBRARIES,
    NAMESPACES,
    attributes_of,
    package_of,
)
from research.run_folder.own_config import OF_A_PLACE, OF_THE_JOB, words_in
from research.run_folder.own_values import is_tensor
from research.run_folder.resuming.same_examples import MAX_BYTES, on_host, sample_of

DEPTH = 4
"""Number of references that are followed from a variable, as in `loader.dataset.tensors[0]`."""

MAX_PARTS = 200
"""Number of the entries of a container, and of the values of a variable, that are read."""

BUDGET = 4 * MAX_BYTES
"""Bytes that a start reads of the variables, and of the weights. Further arrays are sampled."""

MAX_WEIGHTS = 8
"""Number of the created arrays whose first values are kept."""

MIN_EXAMPLES = 8
"""An array with fewer rows, such as a key, is no data set."""

OF_A_START = {*OF_THE_JOB, *OF_A_PLACE, "pid", "id", "rank", "resumed", "restored", "attempt"}
"""Words in the names of integers and flags that differ between two starts of one training."""


class LoopInputs(NamedTuple):
    """The inputs of a loop at one start. The defaults are those of a script that cannot be read."""

    code: str = ""
    """A digest of the script, without its comments and the statements after the loop."""
    literals: Sequence[str] = ()
    """The numbers that are written in the loop."""
    numbers: Mapping[str, float] = {}
    """The numbers and flags that it reads, by names such as `args.rate`."""
    arrays: Mapping[str, Sequence[int]] = {}
    """The `_checksums` of the arrays that it reads."""
    of_batches: Sequence[str] = ()
    """The variables from which it makes the argument of `run.batches`."""
    weights: Mapping[str, list[float]] = {}
    """The `first_weights` of the created state."""

    @classmethod
    def of_caller(cls, created: dict[str, Tree]) -> "LoopInputs":
        """Returns the inputs of the loop after the running `restore_or`, which has `created` these
        leaves."""
        inputs = cls(weights=first_weights(created))
        frames = (frame for frame, _ in traceback.walk_stack(None))
        frame = next((x for x in frames if user_place([(x.f_code.co_filename, 0)])), None)
        if frame is None or (script := _parsed(frame)) is None:
            return inputs
        loop, later = _statements_after(script, frame.f_lineno)
        reads = _reachable(loop, script, loop)
        words = {*_names(reads), *(node.attr for node in reads if isinstance(node, ast.Attribute))}
        words |= {str(node.value) for node in reads if isinstance(node, ast.Constant)}
        # In a notebook, what the loop assigns still has its value from the last start.
        names = _names(reads) - _assigned(loop)
        variables = frame.f_globals | dict(frame.f_locals)
        seen = {*map(id, created.values())}
        values: dict[str, Tree] = {}
        loaders = [argument for call in _calls(loop, "batches") for argument in call.args]
        of_batches = _names(_reachable(loaders, script, loop))
        for name in sorted(names & variables.keys()):
            read = words | {"batch_size"} if name in of_batches else words  # a loader reads its own
            values.update(islice(_values_in(variables[name], name, read, seen), MAX_PARTS))

        constants = [node.value for node in _nodes(loop) if isinstance(node, ast.Constant)]
        return inputs._replace(
            code=digest_of_example(ast.dump(_Without(later).visit(script))).hex()[:16],
            literals=sorted({repr(x) for x in constants if type(x) in (int, float)}),
            numbers={name: x for name, x in values.items() if isinstance(x, int | float)},
            arrays=_checksums({n: x for n, x in values.items() if not isinstance(x, int | float)}),
            of_batches=sorted(of_batches),
        )

    def without_examples(self) -> "LoopInputs":
        """Returns what a private run may store: of its data, only the number of rows."""
        written = {name: x for name, x in self.numbers.items() if _is_round(x)}
        settings = {name: x for name, x in written.items() if not _is_count(name, x)}
        rows = {name: checksums[:1] for name, checksums in self.arrays.items()}
        return self._replace(numbers=settings, arrays=rows)

    def changed_number(self, old: "LoopInputs", has_other_devices: bool) -> str:
        """Returns how a number, a flag or a literal differs from the `old` one, or ""."""
        for name in sorted(self.numbers.keys() & old.numbers.keys()):
            if has_other_devices and _is_count(name, self.numbers[name]):
                continue
            if self.numbers[name] != old.numbers[name]:
                return f"`{name}` is {self.numbers[name]} in place of {old.numbers[name]}"
        lost = {*old.literals} - {*self.literals}
        return f"the loop no longer has the number {min(lost)}" if lost and self.code else ""

    def changed_array(self, old: "LoopInputs") -> str:
        """Returns the name of an array that has other values than the `old` one, or ""."""
        for name in sorted(self.arrays.keys() & old.arrays.keys()):
            if any(a != b for a, b in zip(self.arrays[name], old.arrays[name], strict=False)):
                return name
        return ""

    def other_data_set(self, old: "LoopInputs") -> str:
        """Returns the name of an array from which `run.batches` gets other examples, or "". They
        may have another order, and a longer run may have more of them."""
        for name in sorted(self.arrays.keys() & old.arrays.keys()):
            if name.partition(".")[0] in self.of_batches and len(old.arrays[name]) > 1:
                new, before = _Checksums(*self.arrays[name]), _Checksums(*old.arrays[name])
                is_extended = new.rows != before.rows and new.first_row == before.first_row
                if new.rows >= MIN_EXAMPLES and new.total != before.total and not is_extended:
                    return name
        return ""

    def changed_weight(self, *alternatives: Mapping[str, list[float]]) -> str:
        """Returns the name of a created array that begins like no `alternatives`, or ""."""
        for name in sorted(set(self.weights).intersection(*alternatives)):
            if not any(_begin_alike(self.weights[name], other[name]) for other in alternatives):
                return name
        return ""


# The code -----------------------------------------------------------------------------------------


def _parsed(frame: FrameType) -> ast.Module | None:
    file = frame.f_code.co_filename
    linecache.checkcache(file)
    with suppress(SyntaxError, ValueError):
        return ast.parse("".join(linecache.getlines(file)))
    return None


def _statements_after(script: ast.Module, line: int) -> tuple[list[ast.stmt], list[ast.stmt]]:
    """Returns the statements of a function from after its `line` to the end of the loop that
    records steps, and those after that loop. Without such a loop, the end is that of the `with`."""
    following: list[ast.stmt] = []
    end = math.inf
    for node in ast.walk(script):  # from the outside in
        if node is script or (isinstance(node, ast.stmt) and _has_line(node, line)):
            if isinstance(node, ast.FunctionDef):
                following = []
            if isinstance(node, ast.With):
                end = node.end_lineno or end
            children = (x for x in ast.iter_child_nodes(node) if isinstance(x, ast.stmt))
            following = [child for child in children if child.lineno > line] + following
    loops = [x for x in following if isinstance(x, ast.For | ast.While) and _calls([x], "record")]
    end = loops[0].lineno if loops else end
    return [x for x in following if x.lineno <= end], [x for x in following if x.lineno > end]


class _Without(ast.NodeTransformer):
    """Removes some statements from a script, and the options of its run."""

    def __init__(self, statements: list[ast.stmt]):
        self._statements = {*statements}

    def visit(self, node: ast.AST) -> Tree:
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("open_run"):
            return node.func
        return None if node in self._statements else self.generic_visit(node)


def _has_line(statement: ast.stmt, line: int) -> bool:
    return statement.lineno <= line <= (statement.end_lineno or 0)


def _nodes(trees: Iterable[ast.AST]) -> Iterator[ast.AST]:
    return (node for tree in trees for node in ast.walk(tree))


def _names(nodes: Iterable[ast.AST]) -> set[str]:
    return {node.id for node in nodes if isinstance(node, ast.Name)}


def _calls(trees: Iterable[ast.AST], method: str) -> list[ast.Call]:
    calls = (node for node in _nodes(trees) if isinstance(node, ast.Call))
    return [x for x in calls if isinstance(x.func, ast.Attribute) and x.func.attr == method]


def _assigned(trees: Iterable[ast.AST]) -> set[str]:
    """Returns the variables that some code assigns, also in part, as in `losses[step] = loss`."""
    names = set()
    for node in _nodes(trees):
        if isinstance(getattr(node, "ctx", None), ast.Store):
            while isinstance(node, ast.Attribute | ast.Subscript):
                node = node.value
            names |= _names([node])
    return names


def _reachable(trees: Sequence[ast.AST], script: ast.Module, loop: list[ast.stmt]) -> list[ast.AST]:
    """Returns the nodes of some code, and of the script's functions and the loop's assignments
    whose names it uses."""
    definitions: dict[ast.AST, set[str]] = {}
    definitions |= {x: {x.name} for x in ast.walk(script) if isinstance(x, ast.FunctionDef)}
    definitions |= {x: _assigned([x]) for x in _nodes(loop) if isinstance(x, ast.Assign)}
    nodes = [*_nodes(trees)]
    for node in nodes:  # the list grows
        if not isinstance(node, ast.Name):
            continue
        for used in [x for x, names in definitions.items() if node.id in names]:
            del definitions[used]
            # The parameters of a function are not the script's variables of the same names.
            own = {x.arg for x in ast.walk(used) if isinstance(x, ast.arg)} | _assigned([used])
            nodes += (x for x in ast.walk(used) if own.isdisjoint(_names([x])))
    return nodes


# The values ---------------------------------------------------------------------------------------


def _values_in(
    value: Tree, name: str, words: set[Tree], seen: set[int]
) -> Iterator[tuple[str, Tree]]:
    """Yields the arrays in a variable, and the numbers and flags whose names are in `words`."""
    kind = type(value)
    field = name.rpartition(".")[2]
    if kind is np.random.Generator:
        seed = getattr(value.bit_generator.seed_seq, "entropy", None)
        if isinstance(seed, int) and seed < 2**64:  # the system's entropy has 128 bits
            yield f"{name}.seed", seed
    elif issubclass(kind, float):
        is_time = abs(value) > 1 and not _is_round(value)
        if field in words and math.isfinite(value) and not is_time:
            yield name, float(value)
    elif kind in (int, bool):
        is_time = abs(value) > 1e9
        is_setting = not is_time and OF_A_START.isdisjoint(words_in(field))
        if field in words and (is_setting or not _is_count(name, value)):
            yield name, value
    elif id(value) not in seen:
        seen.add(id(value))
        if isinstance(value, np.ndarray | jax.Array) or is_tensor(value):
            yield name, value
        elif kind.__name__ in ("DataFrame", "Series") and hasattr(kind, "to_numpy"):
            yield name, value.to_numpy()
        elif name.count(".") < DEPTH:
            for key, part in islice(_parts_of(value), MAX_PARTS):
                yield from _values_in(part, f"{name}.{key}", words, seen)


def _is_count(name: str, number: float) -> bool:
    """Returns whether a variable is a flag or an integer that is no seed. It may follow the
    devices, or count something in the data."""
    return isinstance(number, int) and "seed" not in name.rpartition(".")[2].lower()


def _is_round(number: float) -> bool:
    """Returns whether somebody may have written a number. A time or a mean has more digits."""
    return float(f"{number:.6g}") == number


def _parts_of(value: Tree) -> Iterable[tuple[object, object]]:
    kind = type(value)
    if issubclass(kind, dict):
        return [(key, part) for key, part in dict.items(value) if isinstance(key, str | int)]
    if issubclass(kind, list | tuple):
        return enumerate(value)
    # An environment changes by its steps, and most are not seeded.
    if callable(value) or hasattr(kind, "step"):
        return ()
    is_opaque = package_of(value) in {*LIBRARIES, "research"}
    return () if is_opaque and kind not in NAMESPACES else attributes_of(value).items()


class _Checksums(NamedTuple):
    rows: int
    exact: int
    first_row: int
    total: int
    """The sum of all bytes, which no order of the examples changes."""


def _checksums(arrays: dict[str, Tree]) -> dict[str, Sequence[int]]:
    checksums: dict[str, Sequence[int]] = {}
    budget = BUDGET
    for name, array in arrays.items():
        with suppress(TypeError, RuntimeError):  # it cannot be read, as a sparse tensor
            is_large = array.nbytes > min(budget, MAX_BYTES)
            if is_large and isinstance(array, jax.Array):
                continue  # it would have to leave its devices
            rows = on_host(array)
            values = _bytes_of(sample_of(rows) if is_large else rows)
            budget -= len(values)
            first_row = zlib.crc32(_bytes_of(sample_of(rows[:1])))
            total = int(np.frombuffer(values, np.uint8).sum())
            checksums[name] = _Checksums(len(rows), zlib.crc32(values), first_row, total)
    return checksums


def _bytes_of(array: np.ndarray) -> bytes:
    if not array.dtype.hasobject:
        return array.tobytes()
    return ascii([x for x in array.flat if isinstance(x, str | int | float)]).encode()


def first_weights(leaves: dict[str, Tree]) -> dict[str, list[float]]:
    """Returns the first values of the smallest arrays of floats that are not constant there."""
    arrays = {
        name: leaf
        for name, leaf in leaves.items()
        if isinstance(leaf, jax.Array | np.ndarray) and jnp.issubdtype(leaf.dtype, jnp.floating)
    }
    weights: dict[str, list[float]] = {}
    budget = BUDGET
    for name, array in sorted(arrays.items(), key=lambda pair: pair[1].size):
        budget -= array.nbytes
        if budget < 0 or len(weights) == MAX_WEIGHTS:
            break
        shards: Sequence[jax.Shard] = ()
        if isinstance(array, jax.Array) and not array.is_fully_addressable:
            shards = array.addressable_shards
        if array.size and not (shards and any(part.start for part in shards[0].index)):
            with suppress(TypeError):  # it cannot be read
                rows = on_host(array)
                # The first row begins alike under every sharding.
                values = rows[(0,) * (rows.ndim - 1)][:4]
                if np.isfinite(values).all() and rows.min() != rows.max():
                    weights[name] = values.astype(float).tolist()
    return weights


def _begin_alike(first: list[float], second: list[float]) -> bool:
    tolerance = 2e-2 * max(map(abs, first))  # a TPU multiplies with 8 significant bits
    return all(abs(a - b) <= tolerance for a, b in zip(first, second, strict=False))
