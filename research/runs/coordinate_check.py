"""The coordinate check of μP: whether the activations of all layers are independent of the width.

Yang et al. 2022, arXiv:2203.03466, appendix D.1. Copies of a model with several widths take a few
steps. Under μP, the entries of each layer's output change by the same amount at every width.
A wrong parametrization makes that change grow or shrink with a power of the width.

The layers come from the traced program alone (`optimizers/mup/activations.py`), so the check knows
neither the model's library nor the factors that it tests.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from research.base.plain_text import listed
from research.data.source import read_rows
from research.errors import UserError
from research.experiment import Change, Experiment
from research.hosts.group.log import inform
from research.hosts.group.processes import to_host
from research.losses import Loss
from research.models.model import num_rows
from research.models.wrapping.any_module import Structure
from research.models.wrapping.tracing import trace_of
from research.optimizers.groups import name_of
from research.optimizers.mup.activations import Layer, Layers, Output, shapes_in, width_ratio
from research.optimizers.mup.graph import Node, Operand, Recording, as_vector, size_of
from research.optimizers.optimizer import ScheduledOptimizer
from research.runs.preparation.mup import result_of, without_kernels
from research.runs.stepping.stepper import Stepper

if TYPE_CHECKING:
    import pandas

    from research.runs.plots.picture import Picture

TOLERANCE = 0.25
"""Largest exponent of the width that passes. A missing rule gives one of at least 1/2."""

LEAST_SPAN = 2
"""Ratio of widths below which the check cannot decide. The tolerance is then less than 19 %."""

EXAMPLES = 32
"""Number of training examples on which the activations are measured."""

OUTPUTS = "(outputs)"
"""Name of the model's own result among its layers."""

ROUTED = "routed"
"""The kind of a layer whose number of rows depends on the weights, as that of an expert does. It
has a size, but no change."""


@dataclass(frozen=True, repr=False, eq=False)
class CoordinateCheck:
    """The result of `coordinate_check`. `print` shows its verdict."""

    table: "pandas.DataFrame"
    """A row for each `layer`, `width` and `step`. `size` is the root mean square of the layer's
    output, `change` that of its difference from step 0, and `update` that of the part ΔW·x which
    its own weight has caused. The first copy has the width 1. A layer of the `kind` score has the
    size `aligned` if all `terms` of its sums have the same sign."""
    scores: tuple[str, ...] = ()
    """The layers that are the model's final scores, such as its logits."""
    doubts: tuple[str, ...] = ()
    """The reasons why the check cannot decide, each with its fix."""

    @property
    def exponents(self) -> "pandas.DataFrame":
        """The powers of the width by which `size`, `change`, `update` and `aligned` grow, with a
        row for each layer. They are fitted to all steps after the first update."""

        def exponent(rows: "pandas.DataFrame", column: str, width: str) -> float:
            means = (rows[column] ** 2).groupby(rows[width]).mean(skipna=False) ** 0.5
            if len(means) < 2:
                return math.nan
            if not means.any(skipna=False):
                return 0.0  # no trained weight comes before this layer
            with np.errstate(all="ignore"):
                x, y = np.log(means.index.to_numpy(float)), np.log(means.to_numpy())
                return float(np.cov(x, y)[0, 1] / np.var(x, ddof=1))

        layers = self.table[self.table["step"] > 0].groupby("layer", sort=False)
        # Heads may grow more slowly than the model, so a score has its own width.
        widths = {"size": "width", "change": "width", "update": "width", "aligned": "terms"}
        columns = {
            column: {layer: exponent(rows, column, width) for layer, rows in layers}
            for column, width in widths.items()
        }
        return type(self.table)(columns)

    @property
    def failures(self) -> list[str]:
        """The layers that do not keep their scale."""
        kinds = dict(zip(self.table["layer"], self.table["kind"], strict=True))
        kinds |= dict.fromkeys(self.table.loc[self.table["kind"] == ROUTED, "layer"], ROUTED)
        return [
            layer
            for layer, *powers in self.exponents.itertuples()
            if not _keeps_scale(kinds[layer], *powers)
        ]

    @property
    def passes(self) -> bool:
        """Whether the check has seen the model's output, can decide, and no layer fails."""
        return not self.failures and not self.doubts

    def figure(self) -> "Picture":
        """Returns a panel for each step, with a line for each layer over the widths."""
        from research.runs.plots.coordinates import draw_coordinates

        return draw_coordinates(self.table, self.failures, str(self).partition(":")[0])

    def __repr__(self) -> str:
        exponents, failures = self.exponents, self.failures
        if self.passes:
            return (
                f"The coordinate check passes: {len(exponents)} layers keep their scale, with the "
                f"final scores {listed(self.scores, 3)}."
            )
        if not failures:
            return f"The coordinate check cannot decide: {'; '.join(self.doubts)}."
        texts = []
        for layer, powers in exponents.loc[failures].iterrows():
            shown = powers.dropna()
            described = ", ".join(f"{name} ~ width^{power:.2f}" for name, power in shown.items())
            texts.append(f"{layer} ({described or 'not finite'})")
        counts = f"{len(failures)} of {len(exponents)} layers"
        doubts = "".join(f" Also, {doubt}." for doubt in self.doubts)
        return f"The coordinate check fails for {counts}: {listed(texts, 4)}.{doubts}"

    def _repr_png_(self) -> bytes:
        return self.figure()._repr_png_()


def _keeps_scale(kind: str, size: float, change: float, update: float, aligned: float) -> bool:
    """Returns whether a layer may have these exponents. Any output may shrink, as that of the
    output layer does at its initialization."""
    # The change of its inputs can hide a layer's own update, as in one gate of an LSTM.
    growth = size if math.isnan(update) else max(size, update)
    if kind == ROUTED:
        return growth <= TOLERANCE
    if kind == "score":
        # Terms that training has not aligned yet add up to 1/√width of the aligned size. So the
        # first changes may shrink that fast, and a missing factor may show only in `aligned`.
        is_mean = math.isnan(aligned) or abs(aligned) <= TOLERANCE
        return is_mean and growth <= TOLERANCE and -0.5 - TOLERANCE <= change <= TOLERANCE
    if kind == "operand" and abs(change - size) <= TOLERANCE and growth - size <= TOLERANCE:
        return True  # a wrong scale would show in the layers that read it
    return growth <= TOLERANCE and abs(change) <= TOLERANCE


def coordinate_check(
    experiment: Experiment, sizes: Sequence[Change | Experiment], steps: int = 3
) -> CoordinateCheck:
    """Trains copies of a model for a few steps, and tests whether its layers keep their scale.

    It uses the peak learning rate in every step, and writes no files. The layers are the lookups,
    matmuls, convolutions and sums over the width in the traced program, for any library.

    Args:
        experiment: all settings, with or without `mup`.
        sizes: the settings of each copy, such as `{"width": 64, "heads": 4}`, or its experiment.
            They should span at least 4 times the width, and have the same depth. An experiment
            is trained as it is, with its own `mup` and its own optimizer.
        steps: number of updates.

    Returns:
        A `CoordinateCheck` with the verdict `passes`, the `table` and a `figure()`. A check that
        cannot decide does not pass, and has the reasons in `doubts`.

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
    given = [size if isinstance(size, Experiment) else experiment.replace(size) for size in sizes]
    has_mup = any(each.mup.is_on for each in given)
    if has_mup != experiment.mup.is_on:
        inform(
            f"the check runs {'with' if has_mup else 'without'} μP, because the experiments in "
            "`sizes` keep their own `mup`: change it there too"
        )
    copies = [_Copy(each) for each in given]
    shapes = [shapes_in(copy.initial) for copy in copies]
    if not all(shapes):
        raise UserError(
            "a coordinate check needs layers, but this loss has no matmul, convolution, lookup or "
            "sum that depends on both the batch and a trained weight"
        )
    widths = [width_ratio(each, shapes[0]) for each in shapes]
    if len({*widths}) < 2:
        raise UserError("all `sizes` of the coordinate check have one width: give them several")
    layers = Layers(copies[widths.index(max(widths))].initial, shapes)

    rows = []
    doubts = [*layers.doubts]
    if has_mup:  # without it, the user may scale the rate by hand
        doubts += _doubts_about_rates(given)
    for width in widths:
        copy = copies.pop(0)  # frees the devices for the next one
        rows += [row | {"width": width} for row in copy.measure(layers, steps)]
        doubts += copy.doubts
    columns = ["layer", "width", "step", "size", "change", "update", "kind", "aligned", "terms"]
    table = pandas.DataFrame(rows, columns=columns)
    doubts += _doubts_about(table, layers.scores)
    return CoordinateCheck(table, tuple(layers.scores), tuple(dict.fromkeys(doubts)))


class _Copy:
    """The model at one size, and its program for the first examples."""

    def __init__(self, experiment: Experiment):
        constant = experiment.replace(optimizer=experiment.optimizer.constant())
        self._stepper = Stepper(without_kernels(constant))
        examples = self._stepper._setup.data.train
        batch = read_rows(examples, np.arange(min(EXAMPLES, len(examples))))
        loss = self._stepper._probe.single.built.loss
        self._has_outputs = isinstance(loss, Loss)
        structure = self._structure()
        self._initial_weights = to_host(jax.tree.leaves(nnx.to_pure_dict(structure.parameters)))
        self._program = trace_of(structure, partial(result_of, loss), batch).program
        self._batch = batch | {"keys": jax.random.split(jax.random.key(0), num_rows(batch))}
        self.initial = self._graph()
        self.doubts: list[str] = []

    def measure(self, layers: Layers, steps: int) -> list[dict[str, object]]:
        """Trains the copy, and returns its rows of the table."""
        initial = self._outputs(layers, self.initial)
        rows: list[dict[str, object]] = []
        outputs = initial
        for step in range(steps + 1):
            if step:
                self._stepper.step()
                outputs = self._outputs(layers, self._graph())
            for layer, first in initial.items():
                output = outputs.get(layer)
                is_comparable = output is not None and output.values.shape == first.values.shape
                if output is None or (layer.kind == "score" and not is_comparable):
                    self.doubts.append(
                        f"{layer.name} runs more or less often after an update: compute it outside "
                        "of loops and branches that depend on the weights"
                    )
                    continue
                row = {
                    "layer": layer.name,
                    "step": step,
                    "size": size_of(output.values),
                    "change": size_of(output.values - first.values) if is_comparable else math.nan,
                    "update": output.update,
                    "kind": layer.kind if is_comparable else ROUTED,
                    "aligned": output.aligned if layer.kind == "score" else math.nan,
                    "terms": output.terms,
                }
                rows.append(row)
        return rows

    def _structure(self) -> Structure:
        """Returns the model that is being trained, or the first member of an ensemble."""
        probe = self._stepper._probe
        with jax.set_mesh(self._stepper._setup.mesh):
            state = probe.model(self._stepper.state)
            return Structure(probe.single.module(state.parameters, state.buffers))

    def _graph(self) -> Recording:
        """Runs the program with the present weights. Dropout has the same masks in every run."""
        structure = self._structure()
        states = structure.parameters, structure.frozen, structure.buffers
        parameters, frozen, buffers = to_host([nnx.to_pure_dict(state) for state in states])
        weights = zip(jax.tree.leaves_with_path(parameters), self._initial_weights, strict=True)
        inputs = [
            *(Operand(x, Node(weights=(name_of(path),)), first) for (path, x), first in weights),
            *(Operand(x, Node()) for x in jax.tree.leaves((frozen, buffers))),
            *(Operand(x, Node(has_data=True)) for x in jax.tree.leaves(self._batch)),
            Operand(jnp.int32(0), Node()),  # the step
        ]
        return Recording(self._program, [x._replace(value=jnp.asarray(x.value)) for x in inputs])

    def _outputs(self, layers: Layers, graph: Recording) -> dict[Layer, Output]:
        outputs = layers.outputs(graph)
        results = [as_vector(x.value) for x in graph.outputs if x.node.is_activation]
        if self._has_outputs and results:  # otherwise the program's result is the loss
            outputs[Layer(OUTPUTS, "score")] = Output(
                np.concatenate(results), aligned=math.nan, update=math.nan, terms=1
            )
        return outputs


def _doubts_about_rates(experiments: Sequence[Experiment]) -> list[str]:
    """Returns a doubt if the copies differ in their learning rate, which looks like a wrong factor,
    or hides one."""
    optimizers = [experiment.optimizer for experiment in experiments]
    rates = {each.learning_rate for each in optimizers if isinstance(each, ScheduledOptimizer)}
    if len(rates) < 2:
        return []
    shown = " and ".join(f"{rate:g}" for rate in sorted(rates))
    return [f"the sizes have the learning rates {shown}: give them the same one"]


def _doubts_about(table: "pandas.DataFrame", scores: Sequence[str]) -> list[str]:
    """Returns the reasons why these measurements could not show a wrong factor."""
    doubts = []
    span = table["width"].max() / table["width"].min()
    if span < LEAST_SPAN:
        doubts.append(f"the widths differ only {span:.3g} times: let them span at least 4 times")
    if scores and not table.loc[table["layer"].isin(scores), "change"].any(skipna=False):
        doubts.append("the steps have not changed the model's output: raise the learning rate")
    # A layer that starts at zero, as in DiT or LoRA, passes no gradient to those before it.
    sizes = table.groupby(["step", "layer"])["size"].max().unstack()
    if late := [*sizes.columns[(sizes.iloc[-2] == 0) & (sizes.iloc[-1] > 0)]]:
        doubts.append(f"{late[0]} is zero until the last step: give the check more `steps`")
    return doubts
