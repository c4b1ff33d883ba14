"""Refuses a resume with another script, model, loss, rate or algorithm.

A checkpoint has digests of the user's files, and a fingerprint of each step of `research.jit`. A
resume compares the first call of each step. A finished run has no call, so it traces the steps of
the script again, with arguments like those of the stored call. It also compares the `LoopInputs`,
since it gets no batch.
"""

import ast
import gc
import math
import os
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from inspect import getattr_static
from pathlib import Path
from typing import NamedTuple
from weakref import WeakSet

import jax
import jax.numpy as jnp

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
from research.run_folder.resuming.same_algorithm import changes_of_algorithm, settings_of
from research.run_folder.resuming.same_examples import on_host

MAX_PROGRAMS = 16
"""Number of fingerprints that a run keeps. Each shape of the batch and each phase has one."""

STATE_DEPTH = 3
"""Depth down to which an argument is looked for in the state, as in `state.teacher.params`."""

_used_steps: WeakSet[TracedStep] = WeakSet()
"""The steps that a run has called or approved. JAX's caches keep them alive after their script."""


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
    algorithm: Mapping[str, object] = {}
    """The `settings_of` its algorithm. A checkpoint of release 0.13 has none."""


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
            _Program(name, static, Fingerprint(*fingerprint), *others)
            for name, static, fingerprint, *others in saved.get("programs", ())
        ]
        # Later starts compare with the circumstances of this one.
        self._programs = [] if any(self.circumstances) else [*self._old]
        self._unchecked: list[_Call] = []
        self._checked_names: set[str] = set()
        self._plans: dict[int, object] = {}  # of the traced calls; a plan keeps its id in use
        self._floats: dict[str, list[float] | None] = dict(saved.get("floats", {}))
        """The floats among each step's arguments, such as a rate (None: they have changed)."""
        self._first_floats: dict[str, list[float]] = {}
        self._places_of_floats: dict[str, list[int | str]] = {}
        """For each step, the arguments that hold floats in another form, such as a dict."""
        self._is_finished = False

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
        if step._name not in self._places_of_floats:
            self._places_of_floats[step._name] = _places_of_floats(*call, state)
        self.follow_floats(step, *call)
        if id(plan) not in self._plans and not is_tracing():
            self._plans[id(plan)] = plan
            _used_steps.add(step)
            if programs := _programs_of(step, call, state, self._old):
                self._unchecked.append(_Call(step, state, programs))

    def follow_floats(self, step: TracedStep, arguments: tuple[Tree, ...], named: Json) -> None:
        """Takes the floats among the arguments of a call."""
        given = _by_place(arguments, named)
        groups = {step._name: [x for x in given.values() if isinstance(x, float)]}
        for place in self._places_of_floats.get(step._name, ()):
            key = f"{step._name}/{place}"
            # A schedule's value is not read again, since that would wait for its device.
            if self._floats.get(key, ()) is not None:
                groups[key] = _floats_in(given.get(place))
        for key, floats in groups.items():
            self._first_floats.setdefault(key, floats)
            if self._floats.setdefault(key, floats) != floats:
                self._floats[key] = None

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
            is_unchecked = program.name not in self._checked_names
            is_accepted = is_unchecked and self._refuse_call(call, rivals)
            # After a larger budget, the earlier one must not vouch for the trained weights.
            if is_accepted or all(old.algorithm != program.algorithm for old in rivals):
                self._programs = [each for each in self._programs if each not in rivals]
            self._checked_names.add(program.name)
            self._programs = [each for each in self._programs if each != program] + [program]

    def check_floats(self) -> None:
        """Raises UserError if the first step has other floats than all steps before it."""
        for key, floats in self._first_floats.items():
            name = key.partition("/")[0]
            old = self._saved.get("floats", {}).get(key)
            trains = any(program.name == name for program in self._old)
            if trains and old and len(old) == len(floats) and old != floats:
                if not all(map(self._is_same_float, old, floats)):
                    refuse_other_training(f"`{name}` gets the arguments {floats} in place of {old}")
                self._floats[key] = floats

    def _is_same_float(self, old: float, new: float) -> bool:
        """Returns whether an argument is as before, or is a size that follows the circumstances."""
        stretch = self._start["length"] / (self._saved["length"] or 1)
        is_stretched = stretch != 1 and math.isclose(new, old * stretch, rel_tol=0.05)
        if min(old, new) > 1 and (is_stretched or self.circumstances.has_other_devices):
            return True
        return math.isclose(old, new, rel_tol=1e-4)  # other devices may round it differently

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
        self._is_finished = True
        self._check_uncalled(restored.state)
        has_other_devices = self.circumstances.has_other_devices
        if change := self._inputs.changed_number(self._old_inputs, has_other_devices):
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
            rivals = [old for old in self._old if old.name == name]
            self._refuse_unlike(programs, rivals)
            for step, own_programs in traced.items():
                if own_programs and not self._change(own_programs, rivals):
                    _used_steps.add(step)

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
        changes = [self._change_from(old, new) for new in programs for old in rivals]
        # The operations may only be those of a metric.
        return min(sorted(changes), key=lambda text: ("operations" in text, len(text)), default="")

    def _change_from(self, old: _Program, new: _Program) -> str:
        now = self.circumstances
        if changes := changes_of_algorithm(old.algorithm, new.algorithm, now, self._is_finished):
            return f"has {', '.join(changes)}"
        return new.fingerprint.change_from(old.fingerprint, now)

    def _refuse_unlike(self, programs: list[_Program], rivals: list[_Program]) -> bool:
        """Raises UserError if no program is like any rival. Returns whether that is accepted."""
        if change := self._change(programs, rivals):
            refuse_other_training(f"`{programs[0].name}` {change}")
        return bool(change)


def _programs_of(
    step: TracedStep, call: tuple[tuple[Tree, ...], Json], state: Tree, old: Collection[_Program]
) -> list[_Program]:
    """Returns the readings of a call's program. It has none if it leaves the weights alone, as an
    evaluation does."""
    try:
        written = step._as_written(*call)
    except Exception:  # the user's code may need the real mesh, or other shapes than stored ones
        return []
    old_results = {result for program in old for result in program.fingerprint.results}
    readings = Fingerprint.readings(written.program, jax.tree.leaves(state), old_results)
    algorithm = settings_of(written.algorithm)
    outline = None
    if algorithm:  # the clients of a round and a private sample have no outline, and need none
        outline = _outline(((), {}), forms=[])
    else:
        with suppress(TypeError):
            outline = _outline(call, [*map(_form, _parts(state))])
    trained = [reading for reading in readings if reading.operations]
    return [_Program(step._name, written.static, x, outline, algorithm) for x in trained]


def _traced_like(old: _Program, step: TracedStep, state: Tree) -> list[_Program]:
    """Returns the programs of a `step` for arguments like those of an `old` call."""
    with suppress(LookupError, TypeError):  # a key of the user's own kind, or no outline
        return _programs_of(step, _rebuilt(old.call, state), state, [old])
    return []


def _by_place(arguments: tuple[Tree, ...], named: Json) -> dict[int | str, Tree]:
    return dict[int | str, Tree](enumerate(arguments)) | named


def _places_of_floats(arguments: tuple[Tree, ...], named: Json, state: Tree) -> list[int | str]:
    """Returns the arguments such as `{"rate": 0.1}` and `jnp.float32(0.1)`. They have only scalars,
    and no part of the `state`. Later calls read only these, since a whole model would take long."""
    of_state = {*map(id, jax.tree.leaves(state))}
    places = []
    for place, argument in _by_place(arguments, named).items():
        leaves = jax.tree.leaves(argument)
        has_only_scalars = all(getattr(leaf, "shape", ()) == () for leaf in leaves)
        is_setting = has_only_scalars and of_state.isdisjoint(map(id, leaves))
        if is_setting and not isinstance(argument, float) and _floats_in(argument):
            places.append(place)
    return places


def _floats_in(argument: Tree) -> list[float]:
    floats = []
    for leaf in jax.tree.leaves(argument):
        is_scalar = isinstance(leaf, float) or getattr(leaf, "shape", None) == ()
        if is_scalar and jnp.issubdtype(getattr(leaf, "dtype", float), jnp.floating):
            with suppress(TypeError), jax.transfer_guard("allow"):  # it is donated or traced
                floats.append(float(f"{float(on_host(leaf)[0]):.6g}"))
    return floats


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
