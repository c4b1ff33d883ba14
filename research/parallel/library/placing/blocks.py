"""Finds the repeated blocks of a user's loss, among its trained and its frozen weights.

    for adapter, base in zip(adapters, bases):         layer j is (adapters[j], bases[j])
        x = x @ (base + adapter.a @ adapter.b)

A frozen list joins the layers if a stage can run its block j together with layer j. That holds for
the base of LoRA, and for a reference or a teacher that runs beside the model. It does not hold for
a frozen encoder whose result the first layer reads.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from jax.extend.core import Jaxpr

from research.parallel.layer_stacks.find import (
    BlocksName,
    Repeated,
    find_layers,
    outer_layers,
)
from research.parallel.layer_stacks.paths import Path
from research.parallel.layer_stacks.remat import (
    REMAT_POLICIES,
    check_two_policies,
    first_policy,
)
from research.parallel.library.placing.frozen_weights import Weights
from research.parallel.library.settings import Settings
from research.parallel.pipelines.pieces import ANYWHERE
from research.parallel.pipelines.stages import Stages
from research.parallel.pipelines.work import Estimate, Staging, Work


class FoundBlocks(NamedTuple):
    """The repeated blocks of a loss. Their leaves are numbers among `Weights.leaves`."""

    layers: Repeated | None = None
    """The layers that run in a scan or on stages, with their trained and their frozen weights
    (None: remat and stages cut the program into pieces)."""
    stacked: Sequence[Repeated] = ()
    """The lists that are sharded as stacks: the `layers`, and with stages all frozen lists."""
    candidates: Sequence[Repeated] = ()
    """The lists that the setting `blocks` could name."""
    work: Work | None = None
    staging: Staging | None = None
    fallback: Repeated | None = None
    """The layers that replace pieces where all stages must run the same program."""

    def estimates(self, stages: Stages | None, remat: str | None) -> dict[str, Estimate]:
        """Returns the estimates for stages and remat, by the names of their lines."""
        estimates: dict[str, Estimate] = {}
        if self.work is None:
            return estimates
        layers = self.layers or self.fallback
        if stages and stages.has_pieces and (stages.schedule.skips_idle or not layers):
            estimates |= self.work.in_pieces(stages.schedule)
        elif stages and self.staging and layers:
            # A traced step knows more: the loss may mix examples, or need lockstep.
            staging = self.staging._replace(schedule=stages.schedule, may_share=stages.shares_loss)
            estimates["work"] = self.work.on_stages(layers, self.candidates, staging)
        if first_policy(remat) in REMAT_POLICIES:
            estimates["memory"] = self.work.with_remat(self.layers)
        return estimates


class _Tree(NamedTuple):
    """The trained weights, or the frozen weights of one argument."""

    numbers: list[int]
    paths: list[Path]
    jaxpr: Jaxpr
    """The loss, with these weights as its first inputs."""

    def among_all(self, layers: Repeated) -> Repeated:
        return layers.renumbered(dict(enumerate(self.numbers)))


def find_blocks(
    weights: Weights, settings: Settings, has_flat_names: bool, rows: int
) -> FoundBlocks:
    """Returns the blocks, if the `settings` need them, for a batch of so many `rows`.

    Raises UserError as `find_layers` does, and if the blocks do not suit two policies of remat.
    """
    if settings.stages == 1 and settings.remat is None:
        return FoundBlocks()
    found = _layers_or_pieces(weights, settings, has_flat_names, rows)
    check_two_policies(settings.remat, found.layers.length if found.layers else 0, settings.stages)
    return found


def _layers_or_pieces(
    weights: Weights, settings: Settings, has_flat_names: bool, rows: int
) -> FoundBlocks:
    trees = _trees(weights)
    lists = [
        [*map(tree.among_all, outer_layers(tree.paths, tree.jaxpr, has_flat_names))]
        for tree in trees
    ]
    name = settings.pipeline.blocks
    work = Work(weights.jaxpr, [leaf.path for leaf in weights.leaves], len(weights.trained))
    in_pieces = FoundBlocks(work=work)
    if name == ANYWHERE or (name is None and not any(lists)):
        return in_pieces
    leading = _leading_tree(lists, name)
    tree = trees[leading]
    found = [*map(tree.among_all, find_layers(tree.paths, tree.jaxpr, name, has_flat_names))]
    staging = None
    if settings.stages > 1:
        staging = Staging.of(settings.pipeline, settings.mesh, settings.microbatches, rows)
    # Without stages, the other lists get remat too, so the largest one runs in the scan.
    layers = work.best_for_stages(found, staging) if staging else found[0]

    # Trained lists join only a frozen one. Among themselves, `blocks` has chosen.
    for candidates in lists[1:] if leading == 0 else lists:
        for candidate in candidates:
            for joined in _joined(layers, candidate):
                if work.may_join(joined, candidate):
                    layers = joined
                    break
    devices = settings.mesh.size
    # On other meshes, a device copies only its shards.
    is_costly = devices == settings.mesh.shape["data"] and work.is_costly_to_stack(layers, devices)
    if settings.offload and not layers.is_stacked and not staging:
        is_costly = True  # a device that has to offload has no room for a stacked copy
    if name is None and work.prefers_pieces(layers, staging, settings.remat, is_costly):
        if staging and work.fit_on_stages(layers, staging):
            return in_pieces._replace(staging=staging._replace(may_differ=False), fallback=layers)
        return in_pieces
    if settings.stages == 1:
        return FoundBlocks(layers, [layers], work=work)
    frozen_lists = [candidate for candidates in lists[1:] for candidate in candidates]
    return FoundBlocks(layers, [*frozen_lists, layers], lists[leading], work, staging)


def _trees(weights: Weights) -> list[_Tree]:
    """Returns the tree of the trained weights, and then those of the frozen ones."""
    leaves = weights.leaves
    by_argument: dict[int, list[int]] = {}
    for number in range(len(weights.trained), len(leaves)):
        by_argument.setdefault(leaves[number].argument, []).append(number)

    def tree(numbers: list[int]) -> _Tree:
        first = [weights.jaxpr.invars[number] for number in numbers]
        inputs = dict.fromkeys([*first, *weights.jaxpr.invars])
        paths = [leaves[number].path for number in numbers]
        return _Tree(numbers, paths, weights.jaxpr.replace(invars=[*inputs]))

    return [tree([*range(len(weights.trained))]), *map(tree, by_argument.values())]


def _leading_tree(lists: list[list[Repeated]], name: str | None) -> int:
    """Returns the number of the first tree that has a list with this `name` (None: any list)."""
    path = None if name is None else BlocksName.parse(name).path
    for number, candidates in enumerate(lists):
        if any(path in (None, layers.name) for layers in candidates):
            return number
    return 0


def _joined(layers: Repeated, other: Repeated) -> Iterator[Repeated]:
    """Yields the `layers` with the columns of an `other` list. Of a longer list they take the last
    blocks, as for LoRA on the upper layers, or else the first blocks."""
    if other.is_stacked != layers.is_stacked or not other.leaves.isdisjoint(layers.leaves):
        return
    surplus = other.length - layers.length
    if surplus == 0:
        yield layers._replace(columns=[*layers.columns, *other.columns])
    elif surplus > 0 and not other.is_stacked:
        for start in (surplus, 0):
            columns = [column[start : start + layers.length] for column in other.columns]
            yield layers._replace(columns=[*layers.columns, *columns])
