"""The coordinate check of μP: whether the activations of all layers are independent of the width.

Yang et al. 2022, arXiv:2203.03466, appendix D.1. Copies of a model with several widths take a few
steps. Under μP, the entries of each layer's output change by the same amount at every width.
A wrong parametrization makes that change grow or shrink with a power of the width.
"""

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import jax
import numpy as np
from flax import nnx

from research.base import Tree
from research.base.plain_text import listed
from research.data.source import read_rows
from research.errors import UserError
from research.experiment import Change, Experiment
from research.hosts.group.processes import to_host
from research.learner import Batch
from research.learner.objectives import totals_of
from research.models.model import num_rows
from research.models.wrapping.any_module import Structure
from research.models.wrapping.tracing import trace_of
from research.optimizers.groups import name_of
from research.optimizers.mup.activations import Layers, Operand
from research.runs.stepper import Stepper

if TYPE_CHECKING:
    import pandas

    from research.runs.plots.picture import Picture

TOLERANCE = 0.25
"""Largest exponent of the width that passes. A missing rule gives one of at least 1/2."""

EXAMPLES = 32
"""Number of training examples on which the activations are measured."""

OUTPUTS = "(outputs)"
"""Name of the model's own result among its layers."""


@dataclass(frozen=True, repr=False, eq=False)
class CoordinateCheck:
    """The result of `coordinate_check`. `print` shows its verdict."""

    table: "pandas.DataFrame"
    """A row for each `layer`, `width` and `step`. `size` is the root mean square of the layer's
    output, and `change` that of its difference from step 0. The first copy has the width 1."""

    @property
    def exponents(self) -> "pandas.DataFrame":
        """The powers of the width by which `size` and `change` grow, with a row for each layer.
        They are fitted to all steps after the first update."""
        trained = self.table[self.table["step"] > 0]

        def exponent(rows: "pandas.DataFrame", column: str) -> float:
            means = (rows[column] ** 2).groupby(rows["width"]).mean(skipna=False) ** 0.5
            if not means.any(skipna=False):
                return 0.0  # no trained weight comes before this layer
            with np.errstate(all="ignore"):
                x, y = np.log(means.index.to_numpy(float)), np.log(means.to_numpy())
                return float(np.cov(x, y)[0, 1] / np.var(x, ddof=1))

        layers = trained.groupby("layer", sort=False)
        columns = {
            column: {layer: exponent(rows, column) for layer, rows in layers}
            for column in ("size", "change")
        }
        return type(self.table)(columns)

    @property
    def failures(self) -> list[str]:
        """The layers whose output grows with the width, or whose change grows or shrinks. An output
        may shrink, as that of the output layer does at its initialization."""
        exponents = self.exponents
        passes = (exponents["size"] <= TOLERANCE) & (exponents["change"].abs() <= TOLERANCE)
        return list(exponents.index[~passes])

    @property
    def passes(self) -> bool:
        """Whether no layer fails."""
        return not self.failures

    def figure(self) -> "Picture":
        """Returns a panel for each step, with a line for each layer over the widths."""
        from research.runs.plots.coordinates import draw_coordinates

        return draw_coordinates(self.table, self.failures, str(self).partition(":")[0])

    def __repr__(self) -> str:
        exponents, failures = self.exponents, self.failures
        if not failures:
            return (
                f"The coordinate check passes: the changes of {len(exponents)} layers scale as "
                f"width^{exponents['change'].min():.2f} to width^{exponents['change'].max():.2f}."
            )
        texts = [
            f"{layer} (size ~ width^{size:.2f}, change ~ width^{change:.2f})"
            for layer, size, change in exponents.loc[failures].itertuples()
        ]
        counts = f"{len(failures)} of {len(exponents)} layers"
        return f"The coordinate check fails for {counts}: {listed(texts, 4)}."

    def _repr_png_(self) -> bytes:
        return self.figure()._repr_png_()


def coordinate_check(
    experiment: Experiment, sizes: Sequence[Change | Experiment], steps: int = 3
) -> CoordinateCheck:
    """Trains copies of a model for a few steps, and tests whether its layers keep their scale.

    It uses the peak learning rate in every step, and writes no files. Layers are Flax modules. In a
    model without them, each matmul, convolution or lookup with a trained weight is a layer.

    Args:
        experiment: all settings, with or without `mup`.
        sizes: the settings of each copy, such as `{"width": 64, "heads": 4}`, or its experiment.
            They should span at least 4 times the width, and have the same depth.
        steps: number of updates.

    Returns:
        A `CoordinateCheck` with the verdict `passes`, the `table` and a `figure()`.

    Raises:
        UserError: if the copies have other layers, or all have one width.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.MLPConfig(),
        ...     data=research.ImagesConfig(name="digits"),
        ...     mup=research.MuP(base={"widths": 64}),
        ... )
        >>> sizes = [{"widths": (width, width)} for width in (64, 512)]
        >>> research.coordinate_check(experiment, sizes, steps=1).passes
        True
    """
    import pandas

    if steps < 1 or len(sizes) < 2:
        raise UserError(
            f"a coordinate check has steps={steps} and {len(sizes)} sizes: give it at least one "
            "step, and at least two sizes"
        )
    for size in sizes:
        if not (isinstance(size, Mapping | Experiment) or callable(size)):
            raise UserError(
                f"`sizes` has {size!r:.60}, but needs settings such as {{'width': 64}}, or "
                "experiments"
            )
    copies = [size if isinstance(size, Experiment) else experiment.replace(size) for size in sizes]
    measured = [_measure(copy, steps) for copy in copies]
    first = measured[0].entries
    rows = []
    for copy in measured:
        if others := copy.entries.keys() ^ first.keys():
            raise UserError(
                f"only some of the `sizes` have the layer {min(others)}: change only their widths"
            )
        ratios = [copy.entries[layer] / first[layer] for layer in first]
        width = max(ratios, key=lambda ratio: abs(math.log(ratio)))
        rows += [row | {"width": width} for row in copy.rows]
    table = pandas.DataFrame(rows, columns=["layer", "width", "step", "size", "change"])
    if table["width"].nunique() < 2:
        raise UserError("all `sizes` of the coordinate check have one width: give them several")
    return CoordinateCheck(table)


class _Measured(NamedTuple):
    """The activations of one copy."""

    rows: list[dict[str, object]]
    entries: dict[str, int]
    """Number of entries in the output of each layer."""


def _measure(experiment: Experiment, steps: int) -> _Measured:
    stepper = Stepper(experiment.replace(optimizer=experiment.optimizer.constant()))
    examples = stepper._setup.data.train
    batch = read_rows(examples, np.arange(min(EXAMPLES, len(examples))))
    initial = _activations(stepper, batch)
    rows: list[dict[str, object]] = []
    for step in range(steps + 1):
        if step:
            stepper.step()
        for layer, values in (_activations(stepper, batch) if step else initial).items():
            size = _root_mean_square(values)
            change = _root_mean_square(values - initial[layer])
            rows.append({"layer": layer, "step": step, "size": size, "change": change})
    return _Measured(rows, {layer: values.size for layer, values in initial.items()})


def _activations(stepper: Stepper, batch: Batch) -> dict[str, np.ndarray]:
    """Returns the floats in the output of each layer, as one vector. A multiplier that the layer
    has absorbed belongs to the product after it, so it is taken out."""
    outputs, multipliers = dict(stepper.activations(batch)), _multipliers(stepper)
    if not outputs:
        layers = _products(stepper, batch)
        outputs = dict(layers.outputs)
        if mup := stepper.mup:
            multipliers = {
                layer: mup.weights[weight].multiplier for layer, weight in layers.weights.items()
            }
    with suppress(UserError):  # a model of `from_loss` has no outputs
        outputs[OUTPUTS] = stepper.model(batch["inputs"])
    vectors = {}
    for layer, tree in outputs.items():
        floats = [x for x in jax.tree.leaves(tree) if jax.dtypes.issubdtype(x.dtype, np.floating)]
        if floats:
            vector = np.concatenate([np.asarray(x, np.float32).ravel() for x in floats])
            vectors[layer] = vector / multipliers.get(layer, 1.0)
    if not vectors:
        raise UserError(
            "a coordinate check needs layers, but this loss has no Flax module, and no matmul, "
            "convolution or lookup with a trained weight"
        )
    return vectors


def _products(stepper: Stepper, batch: Batch) -> Layers:
    """Returns the layers of a loss that calls no Flax module."""

    def call(module: nnx.Module, batch: Batch) -> Tree:
        return totals_of(stepper._probe.learner.loss, module, batch)[0].loss

    structure = Structure(stepper.module)
    states = structure.parameters, structure.frozen, structure.buffers
    parameters, frozen, buffers = to_host([nnx.to_pure_dict(state) for state in states])
    keys = jax.random.split(jax.random.key(0), num_rows(batch))
    inputs = [
        *(Operand(x, weight=name_of(path)) for path, x in jax.tree.leaves_with_path(parameters)),
        *map(Operand, jax.tree.leaves((frozen, buffers))),
        *(Operand(x, has_data=True) for x in jax.tree.leaves(batch | {"keys": keys})),
        Operand(jax.numpy.int32(0)),  # the step
    ]
    return Layers(trace_of(structure, call, batch).program, inputs)


def _multipliers(stepper: Stepper) -> dict[str, float]:
    """Returns the multiplier that each Flax module has absorbed."""
    if stepper.mup is None:
        return {}
    return {
        layer.removeprefix("params/"): stepper.mup.weights[name_of(path)].multiplier
        for path, layers in stepper._probe._layers_of_parameters.items()
        for layer in layers
        if len(path) > 1  # the layer `embedding` of our transformer includes its constant
    }


def _root_mean_square(values: np.ndarray) -> float:
    return float(np.sqrt(np.mean(np.square(values, dtype=np.float64))))
