"""Refuses a resume with another script, model, loss or rate.

A checkpoint has digests of the user's files, and a fingerprint of each step of `research.jit`. A
resume compares the first call of each step. A finished run has no call, so it traces the steps of
the script again, with arguments like those of the stored call. It also compares the `LoopInputs`,
since it gets no batch.
"""

import ast
import gc
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from inspect import getattr_static
from pathlib import Path
from typing import NamedTuple
from weakref import WeakSet

import jax

from research.base import Tree
from research.base.formats import Json
from research.base.masking import masked_command
from research.base.positions import digest_of_example, refuse_other_examples
from research.base.risks import refuse_unless_accepted
from research.base.step_calls import TracedStep, live_steps
from research.base.user_code.modules import is_installed
from research.hosts.system.jax_internals import is_tracing
from research.run_folder.own_tree import Recorded
from research.run_folder.resuming.fingerprint import Circumstances, Fingerprint
from research.run_folder.resuming.loop_inputs import LoopInputs, first_weights

MAX_PROGRAMS = 16
"""Number of fingerprints that a run keeps. Each shape of the batch and each phase has one."""

STATE_DEPTH = 3
"""Depth down to which an argument is looked for in the state, as in `state.teacher.params`."""

_used_steps: WeakSet[TracedStep] = WeakSet()
"""The steps that a run has called. JAX's caches keep them alive after the script drops them."""


def refuse_other_training(cause: str) -> None:
    """Raises UserError, unless the user accepts that a resume trains something else."""
    refuse_unless_accepted(
        "changed-training",
        f"{cause}, but the run's state was trained without this change",
        "undo it, choose another directory for a new run",
    )


class Script(NamedTuple):
    """The program that has opened a run."""

    file: str
    directory: str
    length: int
    """The number of steps or epochs of the training."""
    inputs: LoopInputs


class _Program(NamedTuple):
    """A step that changes the weights, for one kind of call."""

    name: str
    static: list[bool | int | float | str]
    fingerprint: Fingerprint
    call: Json | None
    """The `_outline` of its arguments, if they have one."""


class _Call(NamedTuple):
    """The first call of a step with some shapes."""

    step: TracedStep
    state: Tree
    programs: list[_Program]
    """The readings of its program, as `Fingerprint.readings` has them."""


class SameTraining:
    """Compares the training of this start with the training that made its checkpoint."""

    def __init__(self, script: Script, saved: Json):
        """`saved` is a result of `to_json`."""
        self._saved = saved
        self._inputs = script.inputs
        self._old_inputs = LoopInputs(**saved.get("inputs", {}))
        self._start: Json = {
            "script": os.path.basename(script.file) if os.path.isfile(script.file) else "",
            "files": _digests_of_files(script.file),
            "command": digest_of_example(masked_command(sys.argv[1:])).hex()[:16],
            "arguments": _digest_of_arguments(script.directory),
            "length": script.length,
            "devices": jax.device_count(),
            "versions": _versions(),
        }
        before = saved or self._start
        self.circumstances = Circumstances(
            has_other_length=before["length"] != script.length,
            has_other_devices=before["devices"] != jax.device_count(),
            upgraded=_changed(before["versions"], self._start["versions"]),
        )
        self._is_edited = bool(_changed(before["files"], self._start["files"]))
        self._has_other_arguments = saved.get("arguments") != self._start["arguments"]
        self._old = [
            _Program(name, static, Fingerprint(*fingerprint), call)
            for name, static, fingerprint, call in saved.get("programs", ())
        ]
        # Later starts compare with the circumstances of this one.
        self._programs = [] if any(self.circumstances) else [*self._old]
        self._unchecked: list[_Call] = []
        self._checked_names: set[str] = set()
        self._plans: dict[int, object] = {}  # of the traced calls; a plan keeps its id in use
        self._floats: dict[str, list[float] | None] = dict(saved.get("floats", {}))
        """The floats among each step's arguments, such as a rate (None: they have changed)."""
        self._first_floats: dict[str, list[float]] = {}

    def to_json(self) -> Json:
        """Returns what a checkpoint has."""
        steps = {"programs": self._programs[-MAX_PROGRAMS:], "floats": self._floats}
        return self._start | steps | {"inputs": self._inputs._asdict()}

    def forget_examples(self) -> None:
        """Tells that the data are private, so that not even their checksums may be stored."""
        self._inputs = self._inputs.without_examples()

    @property
    def has_step(self) -> bool:
        """Whether the run has a fingerprint."""
        return bool(self._programs)

    @property
    def has_constant_floats(self) -> bool:
        """Whether a step has had the same floats among its arguments in all calls."""
        return any(self._floats.values())

    @property
    def is_requeued(self) -> bool:
        """Whether this start has the code, the command and the length of the one before."""
        has_same_command = self._saved.get("command") == self._start["command"]
        return has_same_command and not (self._is_edited or self.circumstances.has_other_length)

    @property
    def may_differ(self) -> bool:
        """Whether something has changed whose effect on the training no trace can rule out."""
        if self._old:
            return bool(self.circumstances.upgraded)
        return self._is_edited

    def follow(
        self, step: TracedStep, plan: object, call: tuple[tuple[Tree, ...], Json], state: Tree
    ) -> None:
        """Takes a call of a step. It traces only the first one with each `plan`."""
        self.follow_floats(step, *call)
        if id(plan) not in self._plans and not is_tracing():
            self._plans[id(plan)] = plan
            _used_steps.add(step)
            if programs := _programs_of(step, call, state):
                self._unchecked.append(_Call(step, state, programs))

    def follow_floats(self, step: TracedStep, arguments: tuple[Tree, ...], named: Json) -> None:
        """Takes the floats among the arguments of a call."""
        floats = [x for x in (*arguments, *named.values()) if isinstance(x, float)]
        self._first_floats.setdefault(step._name, floats)
        if self._floats.setdefault(step._name, floats) != floats:
            self._floats[step._name] = None

    def check_script(self) -> None:
        """Raises UserError for another script. One that is only renamed or only edited passes."""
        name, old_name = self._start["script"], self._saved.get("script")
        is_renamed = name and old_name and name != old_name
        if is_renamed and self._start["files"][""] != self._saved["files"][""]:
            refuse_other_training(f"{name} is another script than {old_name}")

    def check_calls(self, is_first_step: bool) -> None:
        """Raises UserError if the first call of a step has had another program than before."""
        while self._unchecked:
            call = self._unchecked.pop(0)
            program = call.programs[0]
            rivals = [old for old in self._old if old.static == program.static]
            namesakes = [old for old in rivals if old.name == program.name]
            # Without an edit, a step with a new name begins a new phase of the training.
            if namesakes or not (is_first_step and self._is_edited):
                rivals = namesakes
            if program.name not in self._checked_names and self._refuse_call(call, rivals):
                self._programs = [each for each in self._programs if each not in rivals]
            self._checked_names.add(program.name)
            self._programs = [each for each in self._programs if each != program] + [program]

    def check_floats(self) -> None:
        """Raises UserError if the first step has other floats than all steps before it."""
        for name in {old.name for old in self._old} & self._first_floats.keys():
            floats, old = self._first_floats[name], self._saved["floats"].get(name)
            if old and len(old) == len(floats) and old != floats:
                refuse_other_training(f"`{name}` gets the arguments {floats} in place of {old}")
                self._floats[name] = floats

    def check_continued(self, restored: Recorded) -> None:
        """Raises UserError if a run with steps left gets another data set or seed."""
        if self._rounds_alike and (name := self._inputs.other_data_set(self._old_inputs)):
            fix = "give `run.batches` the data with which the run began, choose another directory"
            refuse_other_examples(f"`{name}` has other examples than before", fix)
        # A script without a seed creates other weights at each start, and its job must go on.
        if self._has_other_arguments or self._inputs.code != self._old_inputs.code:
            self._check_weights(restored)

    def check_finished(self, restored: Recorded, has_config: bool) -> None:
        """Raises UserError if the script of a finished run would train something else."""
        self._check_uncalled(restored.state)
        if change := self._inputs.changed_number(self._old_inputs):
            refuse_other_training(change)
        self._check_weights(restored)
        if self._rounds_alike and (name := self._inputs.changed_array(self._old_inputs)):
            refuse_other_training(f"`{name}` has other values")
        if self._old or not (self._old_inputs.code and self._inputs.code):
            return
        # No trace can show an edit to be harmless.
        modules = _changed(self._saved["files"], self._start["files"]) - {""}
        if modules or self._inputs.code != self._old_inputs.code:
            refuse_other_training(f"{min(modules, default='the code up to the loop')} is edited")
        if self._has_other_arguments and not has_config:
            refuse_other_training("the script has other arguments")

    @property
    def _rounds_alike(self) -> bool:
        """Whether the script computes the same bits as before."""
        now = self.circumstances
        return not now.has_other_devices and now.upgraded.isdisjoint({"jaxlib", "numpy", "torch"})

    def _check_weights(self, restored: Recorded) -> None:
        old = self._old_inputs.weights
        if self.circumstances.upgraded or not self._inputs.changed_weight(old):
            return  # another library may draw other numbers from the same seed
        # A notebook may give `restore_or` the model that it has trained in place.
        leaves = restored.by_name()
        trained = first_weights({name: leaves[name] for name in self._inputs.weights})
        if name := self._inputs.changed_weight(old, {**old, **trained}):
            refuse_other_training(f"{name} is created with other values, as by another seed")

    def _check_uncalled(self, state: Tree) -> None:
        if self._old:
            gc.collect()  # a notebook's cell leaves its earlier steps in cycles
        for name, newest in {old.name: old for old in self._old if old.call}.items():
            traced = {x: _traced_like(newest, x, state) for x in [*live_steps] if x._name == name}
            # A step that has trained in this process may have been replaced by a new one.
            new = [program for x in traced if x not in _used_steps for program in traced[x]]
            programs = new or [program for each in traced.values() for program in each]
            self._refuse_unlike(programs, [old for old in self._old if old.name == name])

    def _refuse_call(self, call: _Call, rivals: list[_Program]) -> bool:
        """Is `_refuse_unlike` for a call whose batch may have other sizes than the rivals'."""
        sizes = call.programs[0].fingerprint.sizes
        programs = call.programs
        # A program for the same sizes leaves no doubt about which numbers follow them.
        if same_sizes := [old for old in rivals if old.fingerprint.sizes == sizes]:
            return self._refuse_unlike(programs, same_sizes)
        if rivals and self._change(programs, rivals):
            retraced = _traced_like(rivals[-1], call.step, call.state)
            if retraced and not self._change(retraced, rivals[-1:]):
                return False
        return self._refuse_unlike(programs, rivals)

    def _change(self, programs: list[_Program], rivals: list[_Program]) -> str:
        """Returns the smallest change, or "" if any program is like any rival."""
        changes = [
            new.fingerprint.change_from(old.fingerprint, self.circumstances)
            for new in programs
            for old in rivals
        ]
        # The operations may only be those of a metric.
        return min(sorted(changes), key=lambda text: ("operations" in text, len(text)), default="")

    def _refuse_unlike(self, programs: list[_Program], rivals: list[_Program]) -> bool:
        """Raises UserError if no program is like any rival. Returns whether that is accepted."""
        if change := self._change(programs, rivals):
            refuse_other_training(f"`{programs[0].name}` {change}")
        return bool(change)


def _programs_of(
    step: TracedStep, call: tuple[tuple[Tree, ...], Json], state: Tree
) -> list[_Program]:
    """Returns the readings of a call's program. It has none if it leaves the weights alone, as an
    evaluation does."""
    try:
        written = step._as_written(*call)
    except Exception:  # the user's code may need the real mesh, or other shapes than stored ones
        return []
    readings = Fingerprint.readings(written.program, jax.tree.leaves(state))
    outline = None
    with suppress(TypeError):
        outline = _outline(call, [*map(_form, _parts(state))])
    return [_Program(step._name, written.static, x, outline) for x in readings if x.operations]


def _traced_like(old: _Program, step: TracedStep, state: Tree) -> list[_Program]:
    """Returns the programs of a `step` for arguments like those of an `old` call."""
    with suppress(LookupError, TypeError):  # a key of the user's own kind, or no outline
        return _programs_of(step, _rebuilt(old.call, state), state)
    return []


def _outline(value: Tree, forms: list[object]) -> Json:
    """Returns the JSON from which `_rebuilt` makes a similar argument, given the `forms` of the
    state's parts. Raises TypeError for an object that is no such part."""
    if isinstance(value, bool | int | float | str | None):
        return {"value": value}
    if (form := _form(value)) in forms:
        return {"part": forms.index(form)}
    if type(value) in (tuple, list):
        return {type(value).__name__: [_outline(item, forms) for item in value]}
    if type(value) is dict and all(isinstance(key, str) for key in value):
        return {"dict": {key: _outline(item, forms) for key, item in value.items()}}
    array = jax.typeof(value)
    return {"shape": [*array.shape], "dtype": str(array.dtype), "weak": array.weak_type}


def _rebuilt(outline: Tree, state: Tree) -> Tree:
    match outline:
        case {"part": number}:
            return [*_parts(state)][number]
        case {"tuple": items}:
            return tuple(_rebuilt(item, state) for item in items)
        case {"list": items}:
            return [_rebuilt(item, state) for item in items]
        case {"dict": items}:
            return {key: _rebuilt(item, state) for key, item in items.items()}
        case {"shape": shape, "dtype": name, "weak": is_weak}:
            dtype = jax.eval_shape(jax.random.key, 0).dtype if name.startswith("key") else name
            return jax.ShapeDtypeStruct(shape, dtype, weak_type=is_weak)
    return outline["value"]


def _parts(tree: Tree, depth: int = STATE_DEPTH) -> Iterator[Tree]:
    yield tree
    for child in jax.tree.leaves(tree, is_leaf=lambda node: node is not tree) if depth else ():
        if child is not tree:
            yield from _parts(child, depth - 1)


def _form(tree: Tree) -> object:
    leaves = jax.tree.leaves_with_path(tree)
    arrays = [(path, getattr(x, "shape", ()), str(getattr(x, "dtype", ""))) for path, x in leaves]
    return type(tree), arrays


def _changed(old: dict[str, str], new: dict[str, str]) -> frozenset[str]:
    """Returns the entries that differ. Which modules are imported by now may differ anyway."""
    return frozenset(name for name in old.keys() & new.keys() if old[name] != new[name])


def _of_modules(attribute: str, is_wanted: Callable[[str, str], bool]) -> dict[str, str]:
    """Returns a text attribute of the imported modules. `getattr` would load a lazy module."""
    values = {name: getattr_static(x, attribute, None) for name, x in [*sys.modules.items()]}
    return {name: x for name, x in values.items() if isinstance(x, str) and is_wanted(name, x)}


def _versions() -> dict[str, str]:
    packages = _of_modules("__version__", lambda name, _: "." not in name and name != "__main__")
    return packages | {"jaxlib": f"{packages.get('jaxlib')} {jax.devices()[0].device_kind}"}


def _digest_of_arguments(directory: str) -> str:
    """Returns a digest of the command line without the run's `directory`, which may move."""
    words = [word for word in sys.argv[1:] if Path(word.rpartition("=")[2]) != Path(directory)]
    return digest_of_example(masked_command(words)).hex()[:16]


def _digests_of_files(script: str) -> dict[str, str]:
    """Returns a digest of each of the user's modules, and under "" that of the script's code."""
    files = _of_modules("__file__", lambda _, file: file != script and not is_installed(file))
    digests = {"": ""}
    for name, file in (files | {"": script}).items():
        with suppress(OSError, SyntaxError, ValueError):  # a notebook's cell has no file
            content = Path(file).read_bytes()
            code = content if name else ast.unparse(ast.parse(content))
            digests[name] = digest_of_example(code).hex()[:16]
    return digests
