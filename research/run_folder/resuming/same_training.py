"""Refuses a resume with another script, model, loss or rate.

A checkpoint has digests of the user's files, and a fingerprint of each step of `research.jit`. A
resume compares the first call of each step. A finished run has no call, so it traces the steps of
the script again, with arguments like those of the stored call. It also compares the variables from
which that call took its floats.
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

import jax

from research.base import Tree
from research.base.formats import Json
from research.base.masking import masked_command
from research.base.positions import digest_of_example
from research.base.risks import refuse_unless_accepted
from research.base.step_calls import TracedStep, live_steps
from research.base.user_code.modules import is_installed
from research.hosts.system.jax_internals import is_tracing
from research.run_folder.resuming.fingerprint import Circumstances, Fingerprint
from research.run_folder.resuming.loop_floats import LoopFloats

MAX_PROGRAMS = 16
"""Number of fingerprints that a run keeps. Each shape of the batch and each phase has one."""

STATE_DEPTH = 3
"""Depth down to which an argument is looked for in the state, as in `state.teacher.params`."""


def refuse_other_training(cause: str) -> None:
    """Raises UserError, unless the user accepts that a resume trains something else."""
    refuse_unless_accepted(
        "changed-training",
        f"{cause}, but the run's state was trained without this change",
        "undo it, choose another directory for a new run",
    )


class _Program(NamedTuple):
    """A step that changes the weights, for one kind of call."""

    name: str
    static: list[bool | int | float | str]
    fingerprint: Fingerprint
    call: Json | None
    """The `_outline` of its arguments, if they have one."""


class SameTraining:
    """Compares the training of this start with the training that made its checkpoint."""

    def __init__(self, script: str, length: int, saved: Json):
        """`script` is the file that has opened the run. `saved` is a result of `to_json`."""
        self._saved = saved
        self._start: Json = {
            "script": os.path.basename(script) if os.path.isfile(script) else "",
            "files": _digests_of_files(script),
            "command": digest_of_example(masked_command(sys.argv[1:])).hex()[:16],
            "length": length,
            "devices": jax.device_count(),
            "versions": _versions(),
        }
        before = saved or self._start
        self.circumstances = Circumstances(
            has_other_length=before["length"] != length,
            has_other_devices=before["devices"] != jax.device_count(),
            upgraded=_changed(before["versions"], self._start["versions"]),
        )
        self._is_edited = bool(_changed(before["files"], self._start["files"]))
        self._old = [
            _Program(name, static, Fingerprint(*fingerprint), call)
            for name, static, fingerprint, call in saved.get("programs", ())
        ]
        # Later starts compare with the circumstances of this one.
        self._programs = [] if any(self.circumstances) else [*self._old]
        self._unchecked: list[_Program] = []
        self._checked_names: set[str] = set()
        self._plans: dict[int, object] = {}  # of the traced calls; a plan keeps its id in use
        self._floats: dict[str, list[float] | None] = dict(saved.get("floats", {}))
        """The floats among each step's arguments, such as a rate (None: they have changed)."""
        self._first_floats: dict[str, list[float]] = {}
        self._loop: LoopFloats | None = None
        self._sources: dict[str, dict[str, float]] = {}
        """The loop's variables from which each step gets these floats."""

    def to_json(self) -> Json:
        """Returns what a checkpoint has."""
        programs = self._programs[-MAX_PROGRAMS:]
        constant = [each for name, each in self._sources.items() if self._floats[name]]
        sources = {name: value for each in constant for name, value in each.items()}
        return self._start | {"programs": programs, "floats": self._floats, "sources": sources}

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
            if program := _program_of(step, call, state):
                self._unchecked.append(program)
                if self._loop and (floats := self._floats[step._name]):
                    self._sources[step._name] = self._loop.of_call(floats)

    def follow_floats(self, step: TracedStep, arguments: tuple[Tree, ...], named: Json) -> None:
        """Takes the floats among the arguments of a call."""
        floats = [x for x in (*arguments, *named.values()) if isinstance(x, float)]
        self._first_floats.setdefault(step._name, floats)
        if self._floats.setdefault(step._name, floats) != floats:
            self._floats[step._name] = None

    def check_script(self) -> None:
        """Raises UserError for another script. One that is only renamed or only edited passes."""
        self._loop = LoopFloats()
        name, old_name = self._start["script"], self._saved.get("script")
        is_renamed = name and old_name and name != old_name
        if is_renamed and self._start["files"][""] != self._saved["files"][""]:
            refuse_other_training(f"{name} is another script than {old_name}")

    def check_calls(self, is_first_step: bool) -> None:
        """Raises UserError if the first call of a step has had another program than before."""
        while self._unchecked:
            program = self._unchecked.pop(0)
            rivals = [old for old in self._old if old.static == program.static]
            namesakes = [old for old in rivals if old.name == program.name]
            # Without an edit, a step with a new name begins a new phase of the training.
            if namesakes or not (is_first_step and self._is_edited):
                rivals = namesakes
            if program.name not in self._checked_names and self._refuse_unlike([program], rivals):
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

    def check_uncalled(self, state: Tree) -> None:
        """Raises UserError if the script of a finished run defines other steps than it had."""
        if self._loop and (change := self._loop.first_change(self._saved.get("sources", {}))):
            refuse_other_training(change)
        if self._old:
            gc.collect()  # a notebook's cell leaves its earlier steps in cycles
        for name, newest in {old.name: old for old in self._old if old.call}.items():
            programs = []
            for step in [each for each in live_steps if each._name == name]:
                with suppress(LookupError, TypeError):  # a key of the user's own kind
                    programs.append(_program_of(step, _rebuilt(newest.call, state), state))
            namesakes = [old for old in self._old if old.name == name]
            self._refuse_unlike([each for each in programs if each], namesakes)

    def _refuse_unlike(self, programs: list[_Program], rivals: list[_Program]) -> bool:
        """Raises UserError if no program is like any rival. Returns whether that is accepted."""
        changes = [
            new.fingerprint.change_from(old.fingerprint, self.circumstances)
            for new in programs
            for old in rivals
        ]
        if not changes or not all(changes):
            return False
        refuse_other_training(f"`{programs[0].name}` {min(sorted(changes), key=len)}")
        return True


def _program_of(
    step: TracedStep, call: tuple[tuple[Tree, ...], Json], state: Tree
) -> _Program | None:
    """Returns the program of a call, unless it leaves the weights alone, as an evaluation does."""
    try:
        written = step._as_written(*call)
    except Exception:  # the user's code may need the real mesh, or other shapes than stored ones
        return None
    fingerprint = Fingerprint.of(written.program, jax.tree.leaves(state))
    outline = None
    with suppress(TypeError):
        outline = _outline(call, [*map(_form, _parts(state))])
    return _Program(step._name, written.static, fingerprint, outline) if fingerprint[0] else None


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
