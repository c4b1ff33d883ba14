"""Loads classes and functions from a user's Python file, without repeating a script's training.

An import path is `module:name`, such as `my_models:TwoTower` or `my_package.models:TwoTower`. On
the command line, a file can take the place of the module: `my_models.py:TwoTower`.

A script often has no `if __name__ == "__main__":`. Of its statements before the call that began the
run, only those run again that the run's classes and functions need: imports, definitions, and the
statements that set or change a variable which these read. Plain values, such as the variable of a
loop over widths, are stored with the run instead.
"""

import argparse
import ast
import contextlib
import copy
import importlib
import importlib.abc
import importlib.util
import os
import re
import sys
import sysconfig
import traceback
from collections.abc import Collection, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field, fields, is_dataclass, replace
from functools import cache
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, FrameType, ModuleType
from typing import Any

from research.base.configuration import module_name, nearest, record_named
from research.base.file_status import is_file
from research.base.paths import PACKAGE, expand_home
from research.errors import UserError, place_of_error

DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
BLOCKS = ("body", "handlers", "cases", "orelse", "finalbody")

RANDOM = "<random>"
"""Stands for the global random generators of Python and NumPy, which every use changes."""

SETTINGS = re.compile(r"sys\.path\.|.*\benviron\.|.*\bconfig\.update$|.*\.register\w*$")
"""Calls of libraries that change what later statements do."""

MAX_CHARACTERS = 2000
"""Length of the longest value that is stored."""


@dataclass(frozen=True)
class Script:
    """Where a script was when it began a run."""

    line: int = sys.maxsize
    names: tuple[str, ...] = ()
    """The classes and functions of the run (empty: all)."""
    values: dict[str, str] = field(default_factory=dict, hash=False)
    """Plain values of the variables that they need, as Python literals."""

    def variables(self) -> dict[str, Any]:
        """Returns the stored values."""
        return {
            name: argparse.Namespace(**ast.literal_eval(text[2:]))
            if text.startswith("**")
            else ast.literal_eval(text)
            for name, text in self.values.items()
        }


def running_script(namespace: dict[str, Any], text: str, names: Collection[str]) -> Script | None:
    """Returns the state of the module with this `namespace`, if its top level is running now."""
    frame: FrameType | None = sys._getframe()
    while frame and not (frame.f_globals is namespace and frame.f_code.co_name == "<module>"):
        frame = frame.f_back
    if frame is None:
        return None
    tree = ast.parse(text)
    # Other texts may be secrets from the environment.
    public = {node.value for node in ast.walk(tree) if isinstance(node, ast.Constant)}
    public |= {part for word in sys.argv for part in (word, word.partition("=")[2])}
    literals = {name: _literal(value, public) for name, value in namespace.items()}
    plain = {name: literal for name, literal in literals.items() if literal and name[:2] != "__"}
    script = Script(frame.f_lineno, tuple(sorted(names)), plain)
    needed = _Slice(tree, script).needed
    return Script(
        script.line, script.names, {name: plain[name] for name in sorted(needed & {*plain})}
    )


def is_as_it_was(namespace: dict[str, Any], content: bytes, script: Script | None) -> bool:
    """Returns whether a module with this `content` still has all that its run needed then."""
    if script is None:
        return True
    tree, at_end = ast.parse(content), replace(script, line=sys.maxsize)
    then, now = (_Slice(tree, each) for each in (script, at_end))
    values = script.variables()
    return (
        all(repr(namespace.get(name)) == repr(value) for name, value in values.items())
        and not then.needed & then.of_loop - {*values}
        and all(node.lineno < script.line for node in now.changes_of(then.needed - {*values}))
    )


def is_guarded(tree: ast.Module, script: Script) -> bool:
    """Returns whether the run began below `if __name__ == "__main__":`, and was defined above."""
    defined = {node.name for node in tree.body if isinstance(node, DEFINITIONS)}
    return defined.issuperset(script.names) and any(
        isinstance(node, ast.If) and _has_line(node, script.line) and "__name__" in _read(node.test)
        for node in tree.body
    )


def definitions(tree: ast.Module, script: Script, file: str) -> ast.Module:
    """Returns the statements of a script that its run needs.

    Raises UserError if they depend on a pass of a loop, in a value that was not stored.
    """
    part = _Slice(tree, script)
    if lost := sorted(part.needed & part.of_loop - {*script.values, RANDOM}):
        raise UserError(
            f"{file} sets `{lost[0]}` in the loop that trained this run, and its value then is "
            "unknown: make it a field of your config class, and train again"
        )
    return ast.fix_missing_locations(ast.Module(part.pruned(tree.body), []))


class _Slice:
    """The statements before a line that some definitions need."""

    def __init__(self, tree: ast.Module, script: Script):
        self._line = script.line
        statements = list(self._before(tree.body))
        self._imported = {
            (alias.asname or alias.name).partition(".")[0]
            for node in ast.walk(tree)
            if isinstance(node, ast.Import | ast.ImportFrom)
            for alias in node.names
        }
        self._generators = {
            name
            for node in statements
            if isinstance(node, ast.Assign | ast.AnnAssign) and isinstance(node.value, ast.Call)
            if re.search(r"(default_rng|Random|RandomState|Generator|Rngs)$", _callee(node.value))
            for name in _bound(node)
        }
        self._functions: dict[str, set[str]] = {}  # the global variables that each one changes
        for node in 2 * statements:  # a function may call a later one
            if isinstance(node, ast.FunctionDef):
                self._functions[node.name] = self._effects(node)
        changes = self._changes = {node: _bound(node) | self._changed(node) for node in statements}
        loops = [n for n in statements if isinstance(n, ast.For | ast.While) and self._encloses(n)]
        self.of_loop: set[str] = {
            name
            for loop in loops
            for node in self._before([loop])
            if not isinstance(node, DEFINITIONS)
            for name in changes[node]
        }
        """The variables that the loop around the line changes."""
        stored = {  # others have had several values, which the statements in between need
            name
            for name in script.values
            if name in self.of_loop or sum(name in names for names in changes.values()) < 2
        }
        self.needed = {*script.names} or {n.name for n in statements if isinstance(n, DEFINITIONS)}
        self._kept = {node for node in statements if self._is_setting(node)}
        size = -1
        while size < (size := len(self._kept) + len(self.needed)):
            self._kept |= {node for node in statements if changes[node] & self.needed - stored}
            for node in statements:
                if not self._encloses(node) and self._kept.intersection(self._before([node])):
                    self._kept.add(node)  # with its conditions to leave a loop
                    self._kept |= {n for n in self._before([node]) if _is_jump(n)}
            for node in self._kept:
                self.needed |= _read(_head(node)) | self._changed(node) & {RANDOM}

    def changes_of(self, names: set[str]) -> list[ast.stmt]:
        """Returns the statements that may set or change one of these variables."""
        return [node for node, changed in self._changes.items() if changed & names]

    def pruned(self, block: list[Any]) -> list[Any]:
        """Returns the kept statements of a block. Those around the line give way to their body."""
        kept = []
        for node in block:
            if self._encloses(node) and not (isinstance(node, ast.With) and node in self._kept):
                kept += self.pruned(self._children(node))
            elif node in self._kept or not isinstance(node, ast.stmt):
                kept.append(node := copy.copy(node))
                for name in () if isinstance(node, DEFINITIONS) else BLOCKS:
                    if inner := getattr(node, name, None):
                        setattr(node, name, self.pruned(inner) or [ast.Pass()])
        return kept

    def _before(self, block: list[Any]) -> Iterator[Any]:
        """Yields the statements that have begun before the line, also those inside of others."""
        for node in block:
            if not isinstance(node, ast.stmt):  # a clause, such as `except`
                yield from self._before(node.body)
            elif (node.end_lineno or 0) < self._line or self._encloses(node):
                yield node
                yield from self._before(self._children(node))

    def _encloses(self, node: Any) -> bool:
        return any(_has_line(child, self._line) for block in _blocks(node) for child in block)

    def _children(self, node: Any) -> list[Any]:
        """Returns the statements in `node`. Around the line, those of the branch that has it."""
        blocks = _blocks(node)
        around = [block for block in blocks if any(_has_line(each, self._line) for each in block)]
        return [child for block in around or blocks for child in block]

    def _is_setting(self, node: ast.stmt) -> bool:
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
            return SETTINGS.match(_callee(node.value)) is not None
        return isinstance(node, ast.Import | ast.ImportFrom) or bool(_stored(node) & self._imported)

    def _changed(self, statement: ast.stmt) -> set[str]:
        """Returns the variables whose objects a statement may change."""
        if isinstance(statement, DEFINITIONS):
            return set()
        node = _head(statement)
        names = _stored(node) | _read(node) & self._generators
        for call in (each for each in ast.walk(node) if isinstance(each, ast.Call)):
            callee = _callee(call)
            names |= self._functions.get(callee, set())
            if re.match(r"((np|numpy)\.)?random\.[a-z]", callee) and "default_rng" not in callee:
                names.add(RANDOM)
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
            call = node.value
            callee = _callee(call)  # a call without a result is there for its effect
            names |= {callee.partition(".")[0]} if "." in callee else set()
            if callee.endswith(("shuffle", "update", "fill_diagonal")) or callee in self._functions:
                is_changing = callee not in self._functions or "" in self._functions[callee]
                names |= {_root(each) for each in call.args if is_changing}
        return names - self._imported - {""}

    def _effects(self, function: ast.FunctionDef) -> set[str]:
        """Returns the global variables that a function changes, and "" if it changes arguments."""
        inner = [node for node in ast.walk(function) if isinstance(node, ast.stmt)]
        shared = {name for node in inner if isinstance(node, ast.Global) for name in node.names}
        arguments = {node.arg for node in ast.walk(function.args) if isinstance(node, ast.arg)}
        local = {name for node in inner for name in _bound(node)} | arguments
        changed = {name for node in inner for name in self._changed(node)}
        return shared | changed - local | ({""} if changed & arguments else set())


def _blocks(node: Any) -> list[list[Any]]:
    if isinstance(node, DEFINITIONS):
        return []
    blocks = [getattr(node, name, []) for name in ("body", "orelse", "finalbody")]
    clauses = [*getattr(node, "handlers", []), *getattr(node, "cases", [])]
    return blocks + [clause.body for clause in clauses]


def _head(node: Any) -> Any:
    """Returns a statement without the statements in it. A definition stays whole."""
    if isinstance(node, DEFINITIONS):
        return node
    head = copy.copy(node)
    for name in BLOCKS:
        if hasattr(head, name):
            setattr(head, name, [])
    return head


def _bound(node: ast.stmt) -> set[str]:
    if isinstance(node, DEFINITIONS):
        return {node.name}
    parts = list(ast.walk(_head(node)))
    own = {
        n for part in parts if isinstance(part, ast.comprehension) for n in ast.walk(part.target)
    }
    names = [part for part in parts if isinstance(part, ast.Name) and part not in own]
    return {name.id for name in names if isinstance(name.ctx, ast.Store)}


def _stored(node: Any) -> set[str]:
    """Returns the variables of which a statement sets an attribute or an item."""
    parts = () if isinstance(node, DEFINITIONS) else ast.walk(_head(node))
    targets = [part for part in parts if isinstance(part, ast.Attribute | ast.Subscript)]
    return {_root(target) for target in targets if not isinstance(target.ctx, ast.Load)}


def _read(node: ast.AST) -> set[str]:
    """Returns the global variables that a statement reads, also in its functions."""
    if isinstance(node, ast.Name):
        return {node.id} if isinstance(node.ctx, ast.Load) else set()
    names = {name for child in ast.iter_child_nodes(node) for name in _read(child)}
    if isinstance(node, ast.FunctionDef | ast.Lambda):
        body = node.body if isinstance(node.body, list) else []
        inner = [n for each in body for n in ast.walk(each) if isinstance(n, ast.stmt)]
        names -= {each.arg for each in ast.walk(node.args) if isinstance(each, ast.arg)}
        names -= {name for each in inner for name in _bound(each)}
        names |= {name for each in inner if isinstance(each, ast.Global) for name in each.names}
        names |= _read(node.args)  # default values
    if isinstance(node, ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp):
        targets = [each for loop in node.generators for each in ast.walk(loop.target)]
        names -= {each.id for each in targets if isinstance(each, ast.Name)}
        names |= _read(node.generators[0].iter)
    return names


def _root(node: Any) -> str:
    while isinstance(node, ast.Attribute | ast.Subscript):
        node = node.value
    return node.id if isinstance(node, ast.Name) else ""


def _callee(call: ast.Call) -> str:
    return re.sub(r"\[.*\]", "", ast.unparse(call.func))


def _has_line(node: Any, line: int) -> bool:
    return node.lineno <= line <= node.end_lineno


def _is_jump(node: ast.stmt) -> bool:
    return isinstance(node, ast.Break | ast.Continue)


def _literal(value: Any, public: set[Any]) -> str:
    """Returns a plain `value` as a Python literal, or an empty text."""

    def is_plain(part: Any) -> bool:
        if type(part) in (tuple, list, dict):
            items = [*part, *part.values()] if isinstance(part, dict) and len(part) < 200 else part
            return len(part) < 200 and all(map(is_plain, items))
        return type(part) in (int, float, bool, type(None)) or (
            type(part) is str and part in public
        )

    is_options = type(value) is argparse.Namespace
    with contextlib.suppress(ValueError, RecursionError):  # NaN has no literal
        if is_plain([*vars(value).values()] if is_options else value):
            text = repr(vars(value) if is_options else value)
            ast.literal_eval(text)
            return ("**" if is_options else "") + text if len(text) <= MAX_CHARACTERS else ""
    return ""


_folders: list[str] = []
"""Folders of users' files, which this process has added to the module search path."""

_roots: set[Path] = set()
"""All folders of users' files, also those that were on the search path before."""

_is_loading: ContextVar[bool] = ContextVar("is_loading", default=False)


class FileLoader(importlib.abc.InspectLoader):
    """Loads a module from the content of a file, without a cache of its bytecode.

    Such a cache can be out of date if the file changes twice in a second.
    """

    def __init__(self, content: bytes, file: str, is_package: bool = False):
        self.content, self.file, self._is_package = content, file, is_package

    def get_source(self, fullname: str) -> str:
        return importlib.util.decode_source(self.content)

    def is_package(self, fullname: str) -> bool:
        return self._is_package

    def get_code(self, fullname: str) -> CodeType:
        return compile(self.content, self.file, "exec", dont_inherit=True)

    def exec_module(self, module: ModuleType) -> None:
        module.__file__ = self.file
        super().exec_module(module)

    def get_data(self, path: str) -> bytes:
        """Reads a file of a package, for `pkgutil`."""
        return Path(path).read_bytes()


class SavedLoader(FileLoader):
    """Loads a module from the copy in a run folder.

    Its `__file__` is still the `original`, so that it finds the data beside that file.
    """

    def __init__(
        self,
        content: bytes,
        file: str,
        is_package: bool,
        original: str,
        script: Script | None = None,
    ):
        """`script` says where the file was when it began the run, if it did."""
        super().__init__(content, file, is_package)
        self.original, self.script = original, script

    def get_resource_reader(self, fullname: str) -> Any:
        """Gives `importlib.resources` the files beside the original."""
        return SourceFileLoader(fullname, self.original).get_resource_reader(fullname)

    def exec_module(self, module: ModuleType) -> None:
        module.__file__ = self.original
        tree, script = ast.parse(self.content, self.file), self.script
        if script is None or is_guarded(tree, script):
            with contextlib.suppress(_TrainsAgain):  # a script in a run that has no record of it
                return self._execute(tree, module)
        try:
            self._execute(definitions(tree, script or Script(), self.original), module)
        except _TrainsAgain:
            raise UserError(
                f"the classes of this run need a result of train() or resume() in {self.original}, "
                f"which would train again: put the folder of that run in its place in {self.file}"
            ) from None

    def _execute(self, tree: ast.Module, module: ModuleType) -> None:
        script = self.script or Script()
        with _is_loading.set(True):
            vars(module).update(script.variables())
            exec(compile(tree, self.file, "exec", dont_inherit=True), vars(module))
            vars(module).update(script.variables())  # statements may have set earlier values


class _TrainsAgain(BaseException):
    """The copy of a script has tried to train. Its own `except Exception` must not catch this."""


def stop_saved_script() -> None:
    """Ends the copy of a user's file, if it is calling this while a run is loaded."""
    if _is_loading.get():
        raise _TrainsAgain


# Files as they were imported ----------------------------------------------------------------------


def watch_imports() -> None:
    """Keeps the content of the user's imported files, which may be edited before a run begins."""
    for module in [*sys.modules.values()]:
        if type(module) is ModuleType:  # a lazy module would be loaded
            _keep_content(vars(module).get("__loader__"))
    if PathFinder in sys.meta_path:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _Watcher())


class _Watcher(importlib.abc.MetaPathFinder):
    def find_spec(self, fullname: str, path: Any, target: Any = None) -> ModuleSpec | None:
        if path and all(map(is_installed, path)):
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        return spec if spec is not None and _keep_content(spec.loader) else None


def _keep_content(loader: Any) -> bool:
    if type(loader) is not SourceFileLoader:
        return False
    # The folder is the cheaper question, but the record of `pip install --target` lists files.
    if is_installed(os.path.dirname(loader.path)) or is_installed(loader.path):
        return False
    with contextlib.suppress(OSError):
        vars(loader)["content"] = Path(loader.path).read_bytes()
    return True


@cache
def is_installed(file: str) -> bool:
    """Returns whether a path belongs to this package, to Python or to an installed package."""
    if not _PACKAGE_FOLDERS.isdisjoint(Path(file).parts):
        return True
    path = Path(file).resolve()
    folders = [str(PACKAGE), *(sysconfig.get_path(name) for name in ("stdlib", "platstdlib"))]
    is_in_folder = any(path.is_relative_to(Path(folder).resolve()) for folder in folders)
    if is_in_folder or not _PACKAGE_FOLDERS.isdisjoint(path.parts):
        return True
    return any(str(path.relative_to(above)) in _installed_in(above) for above in path.parents)


@cache
def _installed_in(folder: Path) -> frozenset[str]:
    """Returns the files that an installer like `pip install --target` has put in `folder`."""
    files: set[str] = set()
    for record in folder.glob("*.dist-info/RECORD"):
        with contextlib.suppress(OSError, UnicodeError):
            files |= {line.rsplit(",", 2)[0] for line in record.read_text("utf-8").splitlines()}
    return frozenset(files)


_PACKAGE_FOLDERS = {"site-packages", "dist-packages"}


# Files --------------------------------------------------------------------------------------------


def load_file(path: Path) -> ModuleType:
    """Runs a user's Python file, and returns it as a module. It can import modules of its folder.

    Raises UserError, with the line, if it fails.
    """
    add_folder(path.parent)
    name, loader = _module_name(path), FileLoader(path.read_bytes(), str(path))
    spec = importlib.util.spec_from_loader(name, loader)
    assert spec is not None
    module, previous = importlib.util.module_from_spec(spec), sys.modules.get(name)
    sys.modules[name] = module
    try:
        loader.exec_module(module)
    except BaseException as error:
        del sys.modules[name]
        if previous is not None:
            sys.modules[name] = previous
        if isinstance(error, SystemExit):
            raise UserError(f"{path} ends the program: remove exit() from it") from error
        if isinstance(error, UserError) or not isinstance(error, Exception):
            raise
        raise UserError(_describe_failure(module, path, error)) from error
    return module


def add_folder(folder: Path) -> None:
    """Adds a user's folder to the end of the module search path.

    So no file in it replaces an installed module.
    """
    place = str(folder.resolve())
    _roots.add(Path(place))
    if place not in sys.path:
        sys.path.append(place)
        _folders.append(place)


def forget_modules() -> None:
    """Makes Python import the modules of users' folders again, with fresh global variables."""
    for name, module in [*sys.modules.items()]:
        namespace = vars(module) if type(module) is ModuleType else {}  # or it may load lazily
        is_own = "content" in getattr(namespace.get("__loader__"), "__dict__", {})
        if is_own and name != "__main__" and (file := namespace.get("__file__")):
            packages = name.count(".") + (Path(file).name == "__init__.py")
            if _roots.intersection(Path(file).resolve().parents[packages : packages + 1]):
                del sys.modules[name]


def _module_name(path: Path) -> str:
    """Returns the name of the module for a file: that of the file, unless another module has it."""
    name = re.sub(r"\W", "_", path.stem)
    while _is_taken(name, path):
        name += "_"
    return name


def _is_taken(name: str, path: Path) -> bool:
    if name in sys.stdlib_module_names:
        return True
    if (module := sys.modules.get(name)) is not None:
        loader = getattr(module.__spec__, "loader", None)
        if isinstance(loader, FileLoader):
            return isinstance(loader, SavedLoader)
        return not _is_file_of(module, path)
    spec = PathFinder.find_spec(name, [folder for folder in sys.path if folder not in _folders])
    return spec is not None and spec.origin is not None and not os.path.samefile(spec.origin, path)


def _is_file_of(module: ModuleType, path: Path) -> bool:
    file = getattr(module, "__file__", None) or ""
    return Path(file).name == path.name and os.path.exists(file) and os.path.samefile(file, path)


def _describe_failure(module: ModuleType, path: Path, error: Exception) -> str:
    """Returns one sentence with the file, the line and the error of a user's file that failed.

    For an unknown field of a record, it suggests the most similar one.
    """
    trace = traceback.extract_tb(error.__traceback__)
    lines = [frame.lineno for frame in trace if frame.filename == str(path)]
    line = getattr(error, "lineno", None) if isinstance(error, SyntaxError) else None
    line = line or (lines[-1] if lines else None)
    place = f"{path}, line {line}" if line else str(path)
    message = str(error)
    marker = "got an unexpected keyword argument "
    if isinstance(error, TypeError) and marker in message:
        function, _, argument = message.partition(marker)
        class_name, argument = function.split(".")[0].strip(), argument.split("'")[1]
        record: Any = record_named(class_name) or vars(module).get(class_name)
        if is_dataclass(record):
            return f"{place}: {class_name} has no field `{argument}`: " + nearest(
                argument, [field.name for field in fields(record)]
            )
    return f"{place}: {type(error).__name__}: {message.splitlines()[0] if message else ''}"


# Import paths -------------------------------------------------------------------------------------


def find(place: str) -> Any:
    """Returns the class, function or other object at `place`, such as `my_models.py:TwoTower`.

    Raises UserError if there is no such file, module or name.
    """
    owner, _, name = place.rpartition(":")
    if not owner or not name:
        raise UserError(
            f"`{place}` names no part of a file: write its path and the name, as in "
            "my_models.py:TwoTower"
        )
    if "<" in name:
        raise UserError(
            f"`{place}` was defined inside of another function or as a lambda, where it cannot be "
            "found again: start a new run, and define it at the top level of a file"
        )
    value: Any = _load_owner(owner, place)
    known = [key for key in vars(value) if not key.startswith("_")]
    for part in name.split("."):
        if not hasattr(value, part):
            own = [key for key in known if _is_defined_in(value, key)]
            raise UserError(f"{owner} has no `{name}`: {nearest(name, own or known)}")
        value = getattr(value, part)
    return value


def _load_owner(owner: str, place: str) -> ModuleType:
    main = sys.modules["__main__"]
    if owner == module_name("__main__") and not hasattr(main, "__file__"):  # a notebook
        return main
    if owner.endswith(".py") or "/" in owner:
        path = Path(expand_home(owner))
        if not is_file(path):
            names = sorted(other.name for other in path.parent.glob("*.py"))
            hint = nearest(path.name, names) if names else "check how it is written"
            raise UserError(f"there is no file {owner} for `{place}`: {hint}")
        loaded = [module for module in [*sys.modules.values()] if _is_loaded_from(module, path)]
        return loaded[0] if loaded else load_file(path)
    add_folder(Path.cwd())
    try:
        return importlib.import_module(owner)
    except UserError:
        raise
    except Exception as error:
        if isinstance(error, ModuleNotFoundError) and f"{owner}.".startswith(f"{error.name}."):
            raise UserError(
                f"there is no module {owner} for `{place}`: write the path of a file, as in "
                "my_models.py:TwoTower, or install the package"
            ) from None
        line = place_of_error(error) or owner
        reason = f"{type(error).__name__}: {error}"
        raise UserError(f"{owner} cannot be imported for `{place}`: {line}: {reason}") from error


def _is_loaded_from(module: ModuleType, path: Path) -> bool:
    loader = getattr(getattr(module, "__spec__", None), "loader", None)
    if isinstance(loader, SavedLoader) or module.__name__ == "__main__":
        return False
    return _is_file_of(module, path)


def _is_defined_in(owner: Any, name: str) -> bool:
    """Returns whether a module or class defines a public class or function, and does not only
    import it."""
    value = getattr(owner, name, None)
    return getattr(value, "__module__", None) == getattr(owner, "__name__", "")
