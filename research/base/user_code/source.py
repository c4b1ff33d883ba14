"""Keeps the source of the user's own classes and functions in the run folder.

The copy also has the modules that the user's files import from the user's own folders, by a
statement or by name. Installed packages are not copied: environment.json names their versions. The
copy has the text that Python has imported, also if the file was edited since. Compiled modules fit
only one kind of machine, so they stay at their own place. `copies` imports from the copy.

A notebook has no file that the run could copy. So the run keeps a digest of each definition and
variable that its parts use, and notices if one has changed. A cell that runs again, or in a new
session, gives the same digests.
"""

import ast
import contextlib
import dis
import hashlib
import importlib.abc
import importlib.machinery
import importlib.util
import inspect
import json
import re
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, fields, is_dataclass, replace
from functools import cached_property, lru_cache, partial
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any

import numpy as np

from research.base.configuration import import_path, is_in_package, module_name
from research.base.durable_files import write_atomically
from research.base.file_status import exists, is_file
from research.base.user_code.modules import (
    DEFINITIONS,
    FileLoader,
    Script,
    definitions,
    is_installed,
    running_script,
)
from research.errors import UserError

ORIGINALS = "originals.json"
SCRIPTS = "scripts.json"
COMPILED = (*importlib.machinery.EXTENSION_SUFFIXES, *importlib.machinery.BYTECODE_SUFFIXES)


@dataclass(frozen=True)
class SourceFile:
    """A user's Python file, as it was when a run began."""

    path: str
    """Path in the folder of the copy, such as `my_package/models.py`."""

    content: bytes

    original: str
    """Absolute path of the file that was copied."""

    script: Script | None = None
    """Where the file was when it began the run, if it did."""

    @property
    def module(self) -> str:
        """Name of the module, such as `my_package.models`."""
        parts = Path(self.path).with_suffix("").parts
        return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)

    @property
    def imports(self) -> tuple[str, ...]:
        """Names of all modules that its statements may import, and of their packages."""
        return _imported_names(self.content, self.path.rpartition("/")[0].replace("/", "."))

    @cached_property
    def roots(self) -> tuple[Path, ...]:
        """The folder from which the original was imported, if its path is long enough for one."""
        return tuple(Path(self.original).parents[self.path.count("/") :][:1])

    def has_changed(self) -> bool:
        """Returns whether the original exists and has other content now."""
        try:
            return Path(self.original).read_bytes() != self.content
        except OSError:
            return False


# Files of an experiment ---------------------------------------------------------------------------


def source_of(config: Any) -> tuple[SourceFile, ...]:
    """Returns the files that define the user's own classes and functions in `config`, a record."""
    files: dict[str, SourceFile] = {}
    parts = list(own_parts(config))
    # A running script comes before its copy, which lacks what it has defined since.
    for part in sorted(parts, key=lambda part: part.__module__ != "__main__"):
        _collect(_namespace(part), files, parts)
    return tuple(files[name] for name in sorted(files))


BY_NAME = re.compile(rb"\b(import_module|__import__|resolve_name|locate|instantiate)\(")
"""Ways to import a module without an `import` statement."""


def with_loaded(files: Sequence[SourceFile]) -> tuple[SourceFile, ...]:
    """Returns `files` with all loaded modules of their packages, and of the packages that these
    import. A file that imports by name also needs the loaded modules of its folder.

    The result depends on what else the process has done, so it belongs into no digest.
    """
    others = {}
    for name, module in [*sys.modules.items()] if files else ():
        namespace = vars(module) if type(module) is ModuleType else {}  # or it may load lazily
        loader = getattr(namespace.get("__loader__"), "__dict__", {})
        original, is_own = namespace.get("__file__"), namespace.get("__name__") == name
        if "content" in loader and original and is_own and not name.startswith("__"):
            others[name] = _source_file(name, loader["content"], original, loader.get("script"))
    found, waiting = {file.module: file for file in files}, [*files]
    while waiting:
        file = waiting.pop()
        packages = {name.partition(".")[0] for name in (file.module, *file.imports)}
        roots = file.roots if BY_NAME.search(file.content) else ()
        for name, other in others.items():
            if name not in found and (name.partition(".")[0] in packages or other.roots == roots):
                waiting.append(found.setdefault(name, other))
    return tuple(found[name] for name in sorted(found))


def _source_file(name: str, content: bytes, original: str, script: Script | None) -> SourceFile:
    ending = "/__init__.py" if Path(original).name == "__init__.py" else ".py"
    return SourceFile(
        name.replace(".", "/") + ending, content, str(Path(original).absolute()), script
    )


def own_parts(value: Any) -> Iterator[Any]:
    """Yields the classes and functions in a record that do not belong to this package."""
    if isinstance(value, list | tuple):
        for item in value:
            yield from own_parts(item)
    elif isinstance(value, dict):
        yield from own_parts(list(value.values()))
    elif isinstance(value, partial):
        yield from own_parts([value.func, value.args, value.keywords])
    elif is_dataclass(value) and not isinstance(value, type):
        yield from own_parts(type(value))
        yield from own_parts([getattr(value, field.name) for field in fields(value)])
    elif callable(value) and hasattr(value, "__module__") and not is_in_package(value):
        yield value


def _namespace(part: Any) -> dict[str, Any]:
    """Returns the global variables of the module that defines a class or function.

    `sys.modules` may have another module of the same name by now.
    """
    for function in (part, *getattr(part, "__dict__", {}).values()):
        namespace = getattr(function, "__globals__", None)
        if namespace is not None and namespace.get("__name__") == part.__module__:
            return namespace
    return vars(sys.modules.get(part.__module__, ModuleType(part.__module__)))


def _collect(namespace: dict[str, Any], files: dict[str, SourceFile], parts: list[Any]) -> None:
    """Adds the file of a module, and those that it imports, to `files`, unless it is installed."""
    name = module_name(namespace.get("__name__", ""))
    original = namespace.get("__file__")
    if original is None or name in files or original.endswith(COMPILED):
        return
    loader = getattr(namespace.get("__spec__"), "loader", None)
    if isinstance(loader, FileLoader):  # also a config that comes with this package
        content = loader.content
    elif is_installed(original):
        return
    else:
        content = imported_content(namespace, parts)
    text = importlib.util.decode_source(content)
    names = {
        getattr(part, "__qualname__", type(part).__qualname__).partition(".")[0]
        for part in parts
        if module_name(part.__module__) == name
    }
    script = getattr(loader, "script", None) or running_script(namespace, text, names)
    files[name] = _source_file(name, content, original, script)
    for imported in files[name].imports:
        if (module := _module(imported)) is not None:
            _collect(vars(module), files, parts)


@lru_cache(1024)
def _imported_names(text: bytes, package: str) -> tuple[str, ...]:
    names = [package]
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                parents = package.split(".")
                parents = parents[: len(parents) - node.level + 1]
                base = ".".join([*parents, *([base] if base else [])])
            names += [base, *(f"{base}.{alias.name}" for alias in node.names)]
    paths = [name.split(".") for name in names if name]
    return tuple(dict.fromkeys(".".join(p[: end + 1]) for p in paths for end in range(len(p))))


def _module(name: str) -> ModuleType | None:
    """Returns an imported module, or one that a function of the user will import later."""
    if name in sys.modules:
        return sys.modules[name]
    with contextlib.suppress(ImportError, ValueError, AttributeError, KeyError):
        found = _specification(name)
        if found is not None and found.has_location and not str(found.origin).endswith(COMPILED):
            return importlib.util.module_from_spec(found)
    return None


def _specification(name: str) -> importlib.machinery.ModuleSpec | None:
    """Finds a module without running the packages above it, which the user may never import."""
    package = name.rpartition(".")[0]
    if not package or package in sys.modules:
        return importlib.util.find_spec(name)
    folders = getattr(_specification(package), "submodule_search_locations", None)
    return folders and importlib.machinery.PathFinder.find_spec(name, list(folders))


def imported_content(namespace: dict[str, Any], parts: list[Any]) -> bytes:
    """Returns the text from which a module's functions and its `parts` were compiled.

    IPython's autoreload replaces functions without an import. Then the file has their text.
    """
    file, name, loader = (
        Path(namespace["__file__"]),
        namespace["__name__"],
        namespace.get("__loader__"),
    )
    contents = [loader.content] if loader is not None and hasattr(loader, "content") else []
    if not contents or is_file(file):
        contents.append(file.read_bytes())
    if loader is not None and type(loader) is not importlib.machinery.SourceFileLoader:
        return contents[0]  # it may rewrite the code, as pytest does
    own = [part for part in parts if part.__module__ == name]
    functions = [*_functions_in([*namespace.values(), *own], namespace, set())]
    for content in contents:
        with contextlib.suppress(SyntaxError):
            written = _instructions_by_name(content)
            if all(
                _instructions(function.__code__) in written[function.__qualname__]
                for function in functions
                if function.__qualname__ in written
            ):
                return content
    raise UserError(
        f"{file} has changed since this program imported it, so the run cannot keep the code that "
        "it would train: restart the program, or reload the module and create the experiment again"
    )


def _functions_in(values: list[Any], namespace: dict[str, Any], seen: set[int]) -> Iterator[Any]:
    """Yields the functions and methods among `values` that a module's text defines."""
    for value in values:
        kind = type(value)  # a proxy or a mock may invent other attributes
        if id(value) in seen or not (callable(value) or kind in (property, classmethod)):
            continue
        seen.add(id(value))
        if issubclass(kind, type):
            is_own = value.__module__ == namespace["__name__"]
            inner = [*vars(value).values(), *value.__bases__] if is_own else []
        elif kind in (property, staticmethod, classmethod):
            inner = [value.fget if kind is property else value.__func__]
        else:
            inner = [inspect.getattr_static(value, "__wrapped__", None)]
        if kind is FunctionType and value.__globals__ is namespace and inner[0] is None:
            code = value.__code__  # dataclasses and `eval` create functions that have no text
            if "__create_fn__" not in code.co_qualname and code.co_filename != "<string>":
                yield value
        yield from _functions_in(inner, namespace, seen)


@lru_cache(64)
def _instructions_by_name(content: bytes) -> dict[str, list[Any]]:
    found: dict[str, list[Any]] = {}
    waiting = [compile(content, "<source>", "exec", dont_inherit=True)]
    while waiting:
        code = waiting.pop()
        found.setdefault(code.co_qualname, []).append(_instructions(code))
        waiting += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    return found


def _instructions(code: Any) -> Any:
    """Returns what compiled code does, wherever it stands and whatever its file imports."""
    if not isinstance(code, CodeType):
        return code if isinstance(code, frozenset) else repr(code)
    return [
        (
            step.opname.replace("METHOD", "ATTR"),
            step.opcode in dis.hasjrel or _instructions(step.argval),
        )
        for step in dis.get_instructions(code)
        if step.opname not in ("PUSH_NULL", "NOP", "EXTENDED_ARG")
    ]


# The digest of a run's code -----------------------------------------------------------------------


def digest_of_source(
    files: Sequence[SourceFile], paths: Iterable[str], others: Mapping[str, str]
) -> str:
    """Returns a digest of the user's code that the parts with these import `paths` need. It is
    empty without such code. `others` has the digests of what no file says, by name.

    Comments, docstrings and the experiment in a config do not count. Imported files count whole.
    """
    texts, places = dict(others), [path.partition(":") for path in paths]
    imported = {name for file in files for name in file.imports}
    for file in files:
        names = {name.partition(".")[0] for module, _, name in places if module == file.module}
        tree, script = ast.parse(file.content), file.script or Script()
        is_whole = file.script is None and (file.module in imported or not names)
        if not is_whole and "<lambda>" not in names and not LOOKS_UP.search(file.content):
            with contextlib.suppress(UserError):  # `others` has the variables of the loop
                tree = definitions(tree, replace(script, names=tuple(names)), file.original)
        for node in ast.walk(tree):
            if isinstance(node, (ast.Module, *DEFINITIONS)) and ast.get_docstring(node):
                node.body = node.body[1:]
        read = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}
        values = sorted(item for item in script.values.items() if item[0] in read)
        texts[file.path] = f"{ast.unparse(tree)}\n{values}"
    return hashlib.sha256(json.dumps(texts, sort_keys=True).encode()).hexdigest() if texts else ""


LOOKS_UP = re.compile(rb"@.*register|\b(globals|eval|exec|__subclasses__)\(")
"""Ways to use a definition without its name."""


def code_digest(config: Any) -> str:
    """Returns the `digest_of_source` of the user's classes and functions in `config`, a record.

    It covers the cells of a notebook, and the variables of the function that has created a part.
    """
    parts, files = list(own_parts(config)), source_of(config)
    others = _notebook_digests(parts)
    lost = {file.module for file in files if _has_lost_variables(file)}
    for number, part in enumerate(parts):
        path = import_path(part if hasattr(part, "__qualname__") else type(part))
        if "<" in path or path.partition(":")[0] in lost:
            found = _Digests({"": part}, _namespace(part)).by_name
            others |= {f"{number} {name}": digest for name, digest in found.items()}
    paths = [import_path(part) for part in parts if hasattr(part, "__qualname__")]
    return digest_of_source(files, paths, others)


def _has_lost_variables(file: SourceFile) -> bool:
    try:
        return file.script is not None and not definitions(ast.parse(file.content), file.script, "")
    except UserError:
        return True


# The copy -----------------------------------------------------------------------------------------


def write_source(files: Sequence[SourceFile], folder: Path) -> None:
    """Writes the copy of the user's files to `folder`."""
    contents = {file.path: file.content for file in files}
    if scripts := {file.path: asdict(file.script) for file in files if file.script}:
        contents[SCRIPTS] = json.dumps(scripts, indent=2).encode() + b"\n"
    if originals := {file.path: file.original for file in files}:  # last: it lists the others
        contents[ORIGINALS] = json.dumps(originals, indent=2).encode() + b"\n"
    for name, content in contents.items():
        if not is_file(path := folder / name) or path.read_bytes() != content:
            path.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(path, content)


def read_source(folder: Path) -> tuple[SourceFile, ...]:
    """Returns the copy in `folder`, or nothing if a run has no code of the user's own.

    Raises UserError for a damaged copy.
    """
    if not exists(folder / ORIGINALS):
        return ()
    try:
        originals = json.loads((folder / ORIGINALS).read_text(encoding="utf-8"))
        stored = json.loads((folder / SCRIPTS).read_bytes()) if exists(folder / SCRIPTS) else {}
        scripts = {
            path: Script(each["line"], tuple(each["names"]), each["values"])
            for path, each in stored.items()
        }
        return tuple(
            SourceFile(path, (folder / path).read_bytes(), original, scripts.get(path))
            for path, original in originals.items()
        )
    except (OSError, ValueError, AttributeError, KeyError, TypeError) as error:
        raise UserError(
            f"{folder} is damaged ({error}): bring its files back from a copy of the run"
        ) from None


DIGESTS = "notebook.json"
PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"


def write_digests(parts: Iterable[Any], folder: Path) -> None:
    """Writes the digests of those `parts` that a notebook defines, if any, into `folder`."""
    if digests := _notebook_digests(parts):
        folder.mkdir(exist_ok=True)
        content = {"python": PYTHON, "sha256": digests}
        write_atomically(folder / DIGESTS, json.dumps(content, indent=2) + "\n")


def check_digests(parts: Iterable[Any], folder: Path) -> None:
    """Raises UserError if the notebook has changed something that the `parts` of a run use."""
    path = folder / DIGESTS
    if not exists(path) or not (found := _notebook_digests(parts)):
        return
    try:
        content = json.loads(path.read_text(encoding="utf-8"))
        python, saved = content["python"], dict(content["sha256"])
    except (ValueError, KeyError, TypeError) as error:
        raise UserError(f"{path} is damaged ({error}): bring it back from a copy") from None
    changed = [f"`{name}`" for name in saved if found.get(name, saved[name]) != saved[name]]
    if changed:
        cause = "changed" if python == PYTHON else f"may have changed (the run had Python {python})"
        raise UserError(
            f"{', '.join(changed)} {cause} in this notebook since {folder.parent} was trained: run "
            f"the cells as they were then, or delete {path} to use today's definitions"
        )


def _notebook_digests(parts: Iterable[Any]) -> dict[str, str]:
    """Returns the digests of a notebook's `parts`, and of the variables and files that they use."""
    if hasattr(sys.modules["__main__"], "__file__"):
        return {}
    own = [part for part in parts if part.__module__ == "__main__"]
    named = {getattr(part, "__qualname__", type(part).__qualname__): part for part in own}
    digests = _Digests(named, vars(sys.modules["__main__"]))
    files: dict[str, SourceFile] = {}
    for namespace in digests.modules:
        _collect(namespace, files, [])
    return digests.by_name | {f.path: digest_of_source([f], (), {}) for f in files.values()}


class _Digests:
    """The digests of some parts, and of all global variables of their module that they use."""

    def __init__(self, parts: dict[str, Any], namespace: dict[str, Any]):
        variables, self._module = namespace | parts, namespace.get("__name__")
        self.modules: list[dict[str, Any]] = []
        """The variables of the other modules that they use."""
        self.by_name: dict[str, str] = {}
        self._waiting = list(parts)
        while self._waiting:
            name = self._waiting.pop()
            if name in variables and name not in self.by_name:
                text = repr(self._described(variables[name], ()))
                self.by_name[name] = hashlib.sha256(text.encode()).hexdigest()

    def _described(self, value: Any, outer: tuple[int, ...]) -> Any:
        """Returns nested lists of texts that say what `value` does, but not where it is."""
        if id(value) in outer:
            return "itself"
        inner = partial(self._described, outer=(*outer, id(value)))
        if isinstance(value, int | float | complex | str | bytes | Path | np.generic | None):
            return repr(value)
        if isinstance(value, list | tuple):
            return [inner(item) for item in value]
        if isinstance(value, set | frozenset):
            return sorted(repr(inner(item)) for item in value)
        if isinstance(value, dict):
            return [[inner(key), inner(item)] for key, item in value.items()]
        if isinstance(value, CodeType):
            steps = list(dis.get_instructions(value))
            self._waiting += [step.argval for step in steps if step.opname == "LOAD_GLOBAL"]
            return [value.co_code, value.co_names, value.co_varnames, inner(value.co_consts)]
        if isinstance(value, partial):
            return inner([value.func, value.args, value.keywords])
        if isinstance(value, property):
            return inner(value.fget)
        if isinstance(value, type):
            return self._of_class(value, inner)
        if callable(value) and not inspect.ismodule(value):
            value = inspect.unwrap(value)  # jit, static methods, and the methods of Linen
        if isinstance(value, FunctionType) and value.__module__ == self._module:
            cells = [cell.cell_contents for cell in value.__closure__ or ()]
            return inner([value.__code__, value.__defaults__, value.__kwdefaults__, cells])
        if is_dataclass(value):
            return inner([type(value), [getattr(value, f.name, None) for f in fields(value)]])
        if hasattr(type(value), "__array__") and hasattr(value, "shape"):
            return _of_array(value)
        if isinstance(value, ModuleType | FunctionType):
            self.modules.append(vars(value) if isinstance(value, ModuleType) else value.__globals__)
        if isinstance(name := getattr(value, "__name__", None), str):
            return name
        return inner(type(value))

    def _of_class(self, kind: type, inner: Any) -> Any:
        if kind.__module__ != self._module:
            self.modules.append(_namespace(kind))
            return kind.__qualname__
        # Defaults of fields count through config.json. Libraries add attributes of their own.
        left_out = {field.name for field in fields(kind)} if is_dataclass(kind) else set()
        members = {
            name: member
            for name, member in sorted(vars(kind).items())
            if name not in left_out
            and (not name.startswith("_") or _is_written_in(self._module, member))
        }
        return inner([kind.__bases__, members])


def _is_written_in(module: str | None, member: Any) -> bool:
    """Returns whether `member` is a method from the text of `module`, and not one that `dataclass`
    has made, or that computes the annotations."""
    function = inspect.unwrap(member) if callable(member) else None
    if not isinstance(function, FunctionType) or function.__module__ != module:
        return False
    code = function.__code__
    return "__create_fn__" not in code.co_qualname and code.co_name != "__annotate__"


def _of_array(value: Any) -> Any:
    try:
        array = np.ascontiguousarray(value)
    except TypeError, RuntimeError:  # random keys, or an array of several hosts
        return repr(value)
    content = repr(array.tolist()).encode() if array.dtype.hasobject else array.tobytes()
    return [array.shape, str(array.dtype), hashlib.sha256(content).hexdigest()]
