"""The Poisson samples of a private step, from arrays or from any source with an index."""

from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor

import jax
import numpy as np

from research.base import Tree
from research.data import PoissonBatches
from research.data.source import RowSource, current, failure
from research.data.user_examples import copied
from research.errors import RunError
from research.methods.state import Batch

Transform = Callable[[Tree, np.random.Generator], Tree]
"""`transform(example, generator)` returns the changed example."""


def is_source(data: Tree, num_arrays: int) -> bool:
    """Returns whether `data` must be read example by example, as a PyTorch `Dataset` is. A batch
    has so many arrays."""
    if isinstance(data, list):
        return len(jax.tree.leaves(data)) > num_arrays
    # An array of HDF5 or Zarr lacks these methods, and may not fit the memory.
    is_in_memory = hasattr(data, "__dlpack__") or hasattr(data, "to_numpy")
    is_leaf = jax.tree_util.treedef_is_leaf(jax.tree.structure(data))
    return is_leaf and hasattr(data, "__getitem__") and not is_in_memory


class IndexedExamples(RowSource):
    """Reads only the wanted examples of a `source`. `stacked` turns a list of them into arrays."""

    def __init__(
        self,
        source: Sequence[Tree],
        transform: Transform | None,
        stacked: Callable[[list[Tree]], Batch],
    ):
        self._source = source
        self._size = len(source)
        self._transform = transform
        self._stacked = stacked

    def __len__(self) -> int:
        return self._size

    def rows(self, indexes: np.ndarray) -> Batch:
        """Returns several examples. Raises RunError if the source has changed its length."""
        if len(self._source) != self._size:
            raise RunError(
                f"the data had {self._size:,} examples and now have {len(self._source):,}, but ε "
                "holds for one data set: call `batches` again, with data that stay as they are"
            )
        distinct, places = np.unique(indexes, return_inverse=True)  # padding repeats an example
        arrays = self._stacked([*map(self._example, distinct.tolist())])
        return {name: array[places] for name, array in arrays.items()}

    def _example(self, index: int) -> Tree:
        try:
            example = self._source[index]
            if self._transform is not None:
                example = self._transform(copied(example), current().generator(index))
            # A source that fills one buffer for all would repeat an example, and so exceed ε.
            return jax.tree.map(np.array, example)
        except Exception as error:  # of the user's code; the index would reveal the sample
            raise failure(error, "reading an example") from error


class RowsOf(Sequence[Tree]):
    """The single examples of some `arrays` [examples, ...], as pytrees of this `structure`."""

    def __init__(self, structure: Tree, arrays: list[np.ndarray]):
        self._structure = structure
        self._arrays = arrays

    def __len__(self) -> int:
        return len(self._arrays[0])

    def __getitem__(self, index: Tree) -> Tree:
        # A transform may change its example in place, whatever its containers are.
        return jax.tree.unflatten(self._structure, [np.array(x[index]) for x in self._arrays])


class Samples:
    """Reads the samples of the steps before the `last` one, each ahead of its step if it is slow.

    The step's other results come from so many `shown` examples, as in the batch of `init`.
    """

    def __init__(self, sampler: PoissonBatches, shown: int, last: int):
        self._sampler = sampler
        self._shown = shown
        self._last = last
        self._reader = ThreadPoolExecutor(1, thread_name_prefix="private samples")
        self._ahead: dict[int, Future[Batch]] = {}

    def of_step(self, step: int) -> Batch:
        """Returns the padded `sample` of a step, and its `shown` examples."""
        if not isinstance(self._sampler.source, IndexedExamples):
            return self._read(step)
        wanted = range(step, min(step + 2, self._last))
        self._ahead = {n: self._ahead.get(n) or self._reader.submit(self._read, n) for n in wanted}
        return self._ahead[step].result()

    def _read(self, step: int) -> Batch:
        sampler = self._sampler
        sample = sampler.rows(step, np.arange(sampler.count))
        # Example i of the sample is in row i of this order.
        order = np.arange(sampler.count).reshape(-1, sampler.microbatches).T.ravel()
        size = max(np.count_nonzero(sample["weights"]), 1)  # the padding stands in for no example
        rows = np.resize(order[:size], self._shown)
        shown = {name: array[rows] for name, array in sample.items() if name.isdecimal()}
        return {"sample": sample, "shown": shown}
