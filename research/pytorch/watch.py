"""Watches a module while it is exported, for what the exported graph would forget.

The graph keeps `detach`, so `.data` and `no_grad` are written with it:

    with torch.no_grad():               y = x.detach().exp()
        y = x.exp()

`branches.py` decides each branch on a tensor. All else is refused: backward hooks, the backward
pass of an `autograd.Function`, writes that autograd does not see, and other random generators.
"""

import inspect
import os
import random
import traceback
from collections.abc import Callable, Iterable, Sequence
from types import CodeType, FrameType

import numpy as np
import torch
from torch.autograd.function import BackwardCFunction
from torch.nn.modules import module as all_modules
from torch.utils._pytree import tree_leaves, tree_map

from research.base import Tree
from research.errors import UserError
from research.pytorch import ctc
from research.pytorch.branches import ASSERTIONS, Branches, Decisions, Site
from research.pytorch.graph import Origin
from research.pytorch.known_tensors import KnownTensors

_PACKAGES = (os.path.dirname(torch.__file__) + os.sep, os.path.dirname(__file__) + os.sep)
_NOT_THE_MODEL = (*_PACKAGES, "<")
_INSTEAD_OF_HOOKS = "remove it, and change the gradients in your JAX step instead"
_STRAIGHT_THROUGH = "`x + (new - x).detach()`, which passes the gradient through"
_WRITES = ("__setitem__", "__iand__", "__ior__", "__ixor__", "__ipow__", "__imod__", "__idiv__")


def line_of(frames: Iterable[tuple[str, int | str | None]]) -> str | None:
    """Returns the first of some files and lines that belongs to the model, and not to PyTorch."""
    own = (f"{file}:{line}" for file, line in frames if not file.startswith(_NOT_THE_MODEL))
    return next(own, None)


def origin_of(frames: Sequence[tuple[FrameType, int]], root: torch.nn.Module) -> Origin:
    """Returns the submodule of `root` and the line that run in some frames, the innermost first."""
    names = {id(submodule): name for name, submodule in root.named_modules()}
    callers = (id(frame.f_locals.get("self")) for frame, _ in frames)
    submodule = next((names[caller] for caller in callers if caller in names), "")
    return Origin(submodule, line_of((frame.f_code.co_filename, line) for frame, line in frames))


def _running_site() -> Site:
    """Returns the innermost instruction that is running in the model, and not in PyTorch."""
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    frame = next(frame for frame in frames if not frame.f_code.co_filename.startswith(_PACKAGES))
    return Site(frame.f_code, frame.f_lasti)


def refuse_backward_hooks(module: torch.nn.Module) -> None:
    """Raises UserError if a hook could change a gradient. Forward hooks are part of the graph."""
    hooked = []
    if all_modules._global_backward_hooks or all_modules._global_backward_pre_hooks:
        hooked.append("every module")
    for name, submodule in module.named_modules():
        if submodule._backward_hooks or submodule._backward_pre_hooks:
            hooked.append(f"`{name or type(module).__name__}`")
    for name, parameter in module.named_parameters():
        if parameter._backward_hooks or parameter._post_accumulate_grad_hooks:
            hooked.append(f"`{name}`")
    if hooked:
        others = f" and {len(hooked) - 1} more" if hooked[1:] else ""
        raise UserError(
            f"a backward hook on {hooked[0]}{others} would be lost: {_INSTEAD_OF_HOOKS}"
        )


def _by_forward(base: type[torch.autograd.Function]) -> dict[CodeType, type]:
    """Returns all classes below `base` by the code of their `forward`, which a frame shows."""
    classes: dict[CodeType, type] = {}
    for subclass in base.__subclasses__():
        classes |= _by_forward(subclass)
        if code := getattr(inspect.unwrap(subclass.forward), "__code__", None):
            classes[code] = subclass
    return classes


def _tensors(tree: Tree) -> list[torch.Tensor]:
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, torch.Tensor)]


def _memory(tensor: torch.Tensor) -> int:
    """Returns a number that a tensor shares with its views, also with detached ones."""
    try:
        return tensor.untyped_storage()._cdata
    except NotImplementedError:  # a tensor inside of `torch.vmap`
        return id(tensor)


def _is_in_place(name: str, keywords: dict[str, Tree]) -> bool:
    is_method = name.endswith("_") and not name.endswith("__") and name != "requires_grad_"
    return is_method or name in _WRITES or keywords.get("inplace") is True


class Watcher(torch.overrides.TorchFunctionMode):
    """A mode that sees each call of a function of PyTorch while `module` runs."""

    def __init__(self, module: torch.nn.Module, decisions: Decisions, known: KnownTensors):
        super().__init__()
        self.known = known
        self._module = module
        # These keep their tensors alive, so that no other tensor gets the same number.
        self._detached: dict[int, torch.Tensor] = {}
        """The results of `detach` and `.data` and their views, by `id`."""
        self._overwritten: dict[int, tuple[torch.Tensor, Origin]] = {}
        """The writes that autograd has not seen, by their `_memory`."""
        self._selections: dict[int, tuple[torch.Tensor, ...]] = {}
        """The results of `masked_select` and their arguments, by `id`."""
        self._functions = _by_forward(torch.autograd.Function)
        self.branches = Branches(decisions, self.origin)
        self._generators = _states_of_generators()
        self.read: dict[int, torch.Tensor] = {}
        """The tensors that the module has computed with or returned, by `id`."""

    def __torch_function__(
        self,
        function: Callable[..., Tree],
        types: Tree,
        arguments: Tree = (),
        keywords: Tree = None,
    ) -> Tree:
        keywords = keywords or {}
        if function == torch.Tensor.data.__get__:  # type: ignore[attr-defined]
            function = torch.Tensor.detach
        name = getattr(function, "__name__", "")
        if self.known.decide(name, (arguments, keywords)):
            return self.known.compute(function, arguments, keywords)
        if arguments and arguments[0] in self.known and _is_in_place(name, keywords):
            raise self._refusal(
                "writes other inputs or weights into a range, or into a result of static inputs",
                edit="write into a tensor from `torch.zeros`",
            )
        arguments, keywords = self.known.as_constants(name, (arguments, keywords))
        if name == "__get__":  # a shape, a dtype, or a view such as `x.T`
            is_view = isinstance(result := function(*arguments), torch.Tensor)
            if is_view:
                self.read[id(arguments[0])] = arguments[0]
            return result.detach() if is_view and not torch.is_grad_enabled() else result
        self._refuse_forgotten_call(function, name, keywords)
        self.refuse_forgotten_history((arguments, keywords))
        if name == "__bool__":
            return self.branches.decide(arguments[0], _running_site())
        if name in ASSERTIONS and isinstance(arguments[0], torch.Tensor):
            return self.branches.assume(name, *arguments, **keywords)
        if function is torch.nn.functional.ctc_loss:
            function, arguments = self._with_padded_labels(*arguments)

        target = arguments[0] if arguments and isinstance(arguments[0], torch.Tensor) else None
        writes = target is not None and _is_in_place(name, keywords)
        is_unseen = not torch.is_grad_enabled() or (writes and id(target) in self._detached)
        if is_unseen:
            self._refuse_running_function()
            result = _call_detached(function, arguments, keywords)
        else:
            result = function(*arguments, **keywords)

        if target is not None and writes and is_unseen:
            self._overwritten[_memory(target)] = (target, self.origin())
        if target is not None and (name == "detach" or id(target) in self._detached):
            views = (x for x in _tensors(result) if _memory(x) == _memory(target))
            self._detached |= {id(view): view for view in views}
        if name == "masked_select" and len(arguments) == 2:
            self._selections[id(result)] = (result, *arguments)
        self.branches.follow(name, arguments, result)
        return result

    def origin(self) -> Origin:
        """Returns the place in the module that is running."""
        return origin_of(list(traceback.walk_stack(inspect.currentframe())), self._module)

    def _with_padded_labels(
        self, log_probs: torch.Tensor, targets: torch.Tensor, *lengths: ctc.Lengths
    ) -> tuple[Callable[..., Tree], Tree]:
        """Returns a CTC loss that can be exported, and its arguments."""
        _, labels, mask = self._selections.get(id(targets), (None, targets, None))
        if labels.ndim != 2 or log_probs.ndim != 3:
            raise self._refusal(
                "gives `ctc_loss` labels without a row for each example",
                edit="pad them to the shape [batch, positions]",
            )
        if mask is not None:
            is_by_row = mask.expand_as(labels).sum(1) == torch.as_tensor(lengths[1])
            self.branches.assume("ctc_loss", is_by_row, "each row has the labels of its example")
            labels = ctc.packed_rows(labels, mask.expand_as(labels))
        return ctc.ctc_loss, (log_probs, labels, *lengths)

    # Gradients ------------------------------------------------------------------------------------

    def _refusal(self, problem: str, edit: str) -> UserError:
        return UserError(self.origin().sentence(problem, edit))

    def _refuse_forgotten_call(self, function: Tree, name: str, keywords: Tree) -> None:
        if keywords.get("generator") is not None:
            raise self._refusal(
                "draws from its own torch.Generator, whose numbers JAX cannot repeat",
                edit="leave out `generator`, or keep fixed numbers in a buffer",
            )
        if name == "register_hook":
            raise self._refusal("adds a backward hook, which would be lost", _INSTEAD_OF_HOOKS)
        if function == torch.Tensor.data.__set__:  # type: ignore[attr-defined]
            raise self._refusal(
                "assigns to `.data`, which the graph would forget",
                edit=f"use `buffer.copy_(new)`, or {_STRAIGHT_THROUGH}",
            )

    def refuse_forgotten_history(self, values: Tree) -> None:
        """Raises UserError if autograd and the graph would disagree about how `values` arose."""
        if _states_of_generators() != self._generators:
            raise UserError(
                f"{self.origin()} follows a random draw of Python or NumPy, or a new seed, which "
                "the graph would fix for all steps: switch it off, as with "
                "`apply_spec_augment=False`, or pass the random numbers as an input"
            )
        for tensor in _tensors(values):
            self.read[id(tensor)] = tensor
            if isinstance(tensor.grad_fn, BackwardCFunction):
                self._refuse_function(tensor.grad_fn._forward_cls)  # type: ignore[attr-defined]
            if self._overwritten and tensor.requires_grad and _memory(tensor) in self._overwritten:
                _, origin = self._overwritten[_memory(tensor)]
                problem = "overwrites a tensor that has a gradient, unseen by autograd"
                edit = f"change weights in your training step, and else write {_STRAIGHT_THROUGH}"
                raise UserError(origin.sentence(problem, edit))

    def _refuse_running_function(self) -> None:
        """Raises UserError inside the `forward` of an `autograd.Function`."""
        for frame, _ in traceback.walk_stack(inspect.currentframe()):
            if frame.f_code in self._functions:
                self._refuse_function(self._functions[frame.f_code])

    def _refuse_function(self, function: type) -> None:
        # The graph keeps a `torch.library.custom_op` as one operation, whose rule has its gradient.
        if function.__name__.startswith("GeneratedBackwardFor"):
            return
        problem = (
            f"uses the autograd.Function {function.__name__}, whose backward pass the graph would "
            "forget"
        )
        if function.__name__ == "CheckpointFunction":
            raise UserError(
                f"{self.origin()} {problem}: switch off gradient checkpointing, and use the option "
                "`remat` instead"
            )
        raise self._refusal(
            problem, "write it with plain operations and `detach`, or as a `custom_op` with a rule"
        )


def _states_of_generators() -> tuple[object, ...]:
    _, keys, *position = np.random.get_state()  # noqa: NPY002 (models draw from this generator)
    return random.getstate(), np.asarray(keys).tobytes(), position, torch.initial_seed()


def _call_detached(function: Callable[..., Tree], arguments: Tree, keywords: Tree) -> Tree:
    """Calls `function` with detached tensors. A write in place returns its original target."""
    originals = {}

    def detach(leaf: Tree) -> Tree:
        if not (isinstance(leaf, torch.Tensor) and (leaf.is_floating_point() or leaf.is_complex())):
            return leaf
        detached = leaf.detach()
        originals[id(detached)] = leaf
        return detached

    arguments, keywords = tree_map(detach, (arguments, keywords))
    result = function(*arguments, **keywords)
    return originals.get(id(result), result)
