"""Imports the user's modules from the copy in a run folder.

A module that is already loaded with the same text stays, unless it imports one that has changed.
So a class exists only once in a process, also for libraries that remember it by its name.
"""

import contextlib
import importlib.abc
import importlib.util
import sys
import sysconfig
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any

from research.base.configuration import module_name
from research.base.user_code.modules import FileLoader, SavedLoader, is_as_it_was
from research.base.user_code.source import BY_NAME, COMPILED, SourceFile, imported_content
from research.errors import UserError

Modules = dict[str, ModuleType]


@contextlib.contextmanager
def importable(
    files: Sequence[SourceFile], folder: Path, warn: Callable[[str], None] = lambda line: None
) -> Iterator[None]:
    """Makes Python import the modules of the copy in `folder` instead of the originals.

    A module that the copy lacks comes from its original folder, and `warn` gets a line about it.
    At the end, the modules that were imported before are back.
    """
    finder = _Finder(files, folder)
    first = sys.meta_path[0]
    if not finder.files or (isinstance(first, _Finder) and first.files == finder.files):
        yield
        return
    before = finder.loaded()
    reused = _unchanged(finder.files, before)
    texts = tuple((f.path, f.content, f.original, repr(f.script)) for f in files)
    earlier = _imported_beside(texts, frozenset(reused.values()))
    originals = _OriginalFinder(finder, before, warn)
    _exchange(before, reused | earlier)
    sys.meta_path[:] = [finder, *sys.meta_path, originals]
    try:
        yield
    finally:
        sys.meta_path.remove(finder)
        sys.meta_path.remove(originals)
        after = finder.loaded()
        earlier |= {name: after[name] for name in finder.files.keys() & after.keys() - {*reused}}
        stays = {name: each for name, each in after.items() if _is_compiled(each)}
        _exchange(after, stays | before)


@lru_cache(16)
def _imported_beside(texts: Any, reused: frozenset[ModuleType]) -> Modules:
    """Returns the place for the modules that a copy with these `texts` has added to the `reused`
    ones. So a process that opens a run twice imports them once."""
    return {}


def _exchange(old: Modules, new: Modules) -> None:
    """Replaces modules, also as attributes of their packages, which `from a import b` reads."""
    for name, module in old.items():
        package, _, last = name.rpartition(".")
        if new.get(name) is not module:
            sys.modules.pop(name, None)
            if package in new and vars(new[package]).get(last) is module:
                delattr(new[package], last)
    sys.modules.update(new)
    for name, module in new.items():
        package, _, last = name.rpartition(".")
        if package in new:
            vars(new[package]).setdefault(last, module)


def _unchanged(files: dict[str, SourceFile], loaded: Modules) -> Modules:
    """Returns the `loaded` modules that are what the copy of the `files` would give."""
    if (main := module_name("__main__")) in files and main not in loaded:
        loaded = loaded | {main: sys.modules["__main__"]}
    changed = {n for n in loaded if n in files and not _is_loaded_from(loaded[n], files[n])}
    size = 0
    while size < (size := len(changed)):
        changed |= {
            name
            for name in files.keys() & loaded.keys()
            if not changed.isdisjoint(files[name].imports) or BY_NAME.search(files[name].content)
        }
    same = {name: loaded[name] for name in files.keys() & loaded.keys() - changed}
    # The others are folders without `__init__.py`, or modules whose text the run does not know.
    is_same_place = bool(same) and not changed
    return {
        name: module
        for name, module in loaded.items()
        if name in same or is_same_place or any(each.startswith(f"{name}.") for each in same)
    }


def _is_loaded_from(module: ModuleType, file: SourceFile) -> bool:
    namespace, loader = vars(module), getattr(module, "__loader__", None)
    if str(Path(namespace.get("__file__") or "").absolute()) != file.original:
        return False
    if isinstance(loader, SavedLoader):
        return (loader.content, loader.script) == (file.content, file.script)
    try:
        is_given = isinstance(loader, FileLoader)
        content = namespace["__loader__"].content if is_given else imported_content(namespace, [])
        return content == file.content and is_as_it_was(namespace, content, file.script)
    except UserError, OSError:
        return False


class _Finder(importlib.abc.MetaPathFinder):
    """Finds the modules of a copy, unless they have the name of an installed one."""

    def __init__(self, files: Sequence[SourceFile], folder: Path):
        own = [file for file in files if not _is_installed_module(file.module.partition(".")[0])]
        self.files, self.folder = {file.module: file for file in own}, folder
        self.packages = {name.partition(".")[0] for name in self.files}

    def find_spec(self, fullname: str, path: Any, target: Any = None) -> ModuleSpec | None:
        if (file := self.files.get(fullname)) is not None:
            is_package = Path(file.path).name == "__init__.py"
            loader = SavedLoader(
                file.content, str(self.folder / file.path), is_package, file.original, file.script
            )
            return importlib.util.spec_from_loader(fullname, loader)
        if any(name.startswith(f"{fullname}.") for name in self.files):  # a folder with modules
            return ModuleSpec(fullname, None, is_package=True)
        return None

    def loaded(self) -> Modules:
        """Returns the imported modules in the packages of the copy."""
        modules = [*sys.modules.items()]
        return {n: each for n, each in modules if each and n.partition(".")[0] in self.packages}


class _OriginalFinder(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Finds what a copy lacks beside its originals: compiled modules, of which many can be loaded
    only once, and modules that the run had not imported yet."""

    def __init__(self, copy: _Finder, loaded: Modules, warn: Callable[[str], None]):
        self._roots = dict.fromkeys(root for file in copy.files.values() for root in file.roots)
        self._copy, self._loaded, self._warn = copy, loaded, warn

    def find_spec(self, fullname: str, path: Any, target: Any = None) -> ModuleSpec | None:
        if _is_compiled(module := self._loaded.get(fullname)):
            return ModuleSpec(fullname, self, origin=vars(module)["__file__"])
        folders = [str(root.joinpath(*fullname.split(".")[:-1])) for root in self._roots]
        found = PathFinder.find_spec(fullname, folders)
        if found is None or str(found.origin).endswith(COMPILED):
            return found
        if found.origin is None:  # any folder would be a package
            return found if fullname.partition(".")[0] in self._copy.packages else None
        self._warn(f"{self._copy.folder} lacks `{fullname}`, so it comes from {found.origin}")
        vars(found.loader)["content"] = Path(found.origin).read_bytes()  # for the next copy
        return found

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return self._loaded[spec.name]

    def exec_module(self, module: ModuleType) -> None:
        """Does nothing, because the module is loaded."""


def _is_compiled(module: Any) -> bool:
    return type(module) is ModuleType and str(vars(module).get("__file__")).endswith(COMPILED)


def _is_installed_module(name: str) -> bool:
    folders = [sysconfig.get_path(kind) for kind in ("purelib", "platlib")]
    return name in sys.stdlib_module_names or PathFinder.find_spec(name, folders) is not None
