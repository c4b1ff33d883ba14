"""Finds the files of every kind of data and their splits, and keeps the account of them.

`find_files` lists a file, a folder or a pattern, with the reason for each file that it leaves out.
Files name their split by the conventions of Hugging Face:

    data/test-00000-of-00001.parquet, wiki.valid.txt      a word in the name of a file
    validation/data-00000.arrow, split=test/0.parquet     a word in the name of a folder
    README.md                                             `data_files` in the card of a data set

The words are those of `datasets.data_files`, and a few more such as `holdout` and `testset`. Prose
and code often have them by chance, as in `test_model.py`. Such a file is trained on, with a note.
"""

import contextlib
import glob
import hashlib
import json
import os
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath
from urllib.parse import unquote

from research.base.file_status import exists, is_dir, is_file
from research.base.plain_text import quoted
from research.base.risks import refuse_unless_accepted
from research.data.files.file_contents import COMPRESSED, ending, is_hidden, open_bytes
from research.errors import UserError

SPLIT_WORDS = {
    "train": ("train", "training"),
    "validation": ("validation", "valid", "val", "dev", "validate"),
    "test": ("test", "testing", "eval", "evaluation", "holdout"),
}
HELD_OUT = ("validation", "test")
OTHER = "other"
"""Role of the files of a further split, such as `unsupervised`, and of the data set's card."""
DOUBTFUL = "doubtful"
"""Role of the files that may have the word of a split by chance."""

TEXT = (".txt", ".md", ".py", ".rst", ".tex")
CARD = "README.md"

_SPLIT_OF_WORD = {word: split for split, words in SPLIT_WORDS.items() for word in words}
_EXACT_WORDS = {s: words[: 3 if s == "validation" else 2] for s, words in SPLIT_WORDS.items()}
"""The names that count before others, if several folders fit a split."""
_SHARD = re.compile(r"\w+-\d{5}-of-\d{5}.*")
_WORD = re.compile(
    rf"(?:^split=|(?<![^-._ \d/]))({'|'.join(_SPLIT_OF_WORD)})(?:(?:data)?(?:set)?|images)"
    r"(?![^-._ \d/])",
    re.IGNORECASE,
)

Named = dict[str, tuple[int, str]]
"""Number of files of each role, and the name of the first one."""


@dataclass
class Count:
    """The account of the files, the records or the fields of a data set."""

    used: int = 0
    noun: str = ""
    """Name of the counted items, such as `rows`."""
    left_out: Counter[str] = field(default_factory=Counter)
    """Number of the others, by the reason, such as `are hidden`."""
    names: dict[str, list[str]] = field(default_factory=dict)
    """Names of the first ones of each reason."""

    @property
    def found(self) -> int:
        """Number of all of them."""
        return self.used + self.left_out.total()

    def leave_out(self, reason: str, count: int = 1, *names: str) -> None:
        """Counts some that are not used."""
        if count:
            self.left_out[reason] += int(count)
            known = self.names.setdefault(reason, [])
            known += names[: SHOWN_NAMES - len(known)]

    def __add__(self, other: "Count") -> "Count":
        total = Count(self.used + other.used, self.noun or other.noun)
        for part in (self, other):
            for reason, count in part.left_out.items():
                total.leave_out(reason, count, *part.names[reason])
        return total

    def __str__(self) -> str:
        found = f"{self.found:,} {self.noun}".rstrip()
        if not self.left_out:
            return f"{found} found, all used"
        reasons = []
        for reason, count in self.left_out.items():
            names = ", ".join([*self.names[reason], "…"][:count]) if self.names[reason] else ""
            reasons.append(f"{count:,} {reason}" + (f" ({names})" if names else ""))
        left_out = f"{self.left_out.total():,} left out: {'; '.join(reasons)}"
        return f"{found} found, {self.used:,} used, {left_out}"


SHOWN_NAMES = 5

Account = dict[str, Count]
"""The counts of `files`, `records` and `fields`."""


class Public(str):
    """A note about settings or the names of files only, so that a private run can show it."""


class Leak(str):
    """A note that says why held-out scores are too good, and the fix. It refuses a new run."""

    risk: str | None = "leaked-validation"
    """Name with which a user can accept it."""


class Partial(Leak):
    """Such a note about held-out examples that are left out."""

    risk = "uneven-examples"


class Undecided(Leak):
    """Such a note about a setting that the user must state."""

    risk = None


def refuse_leaks(notes: Iterable[str]) -> None:
    """Raises UserError for all `Undecided` notes, or else for the first `Leak` that the user has
    not accepted."""
    leaks = [note for note in notes if isinstance(note, Leak)]
    # One setting can answer several of them, so the user must see them all.
    if undecided := [note for note in leaks if note.risk is None]:
        raise UserError("; also ".join(undecided))
    for note in leaks:
        assert note.risk is not None
        cause, _, fix = note.rpartition(": ")
        refuse_unless_accepted(note.risk, cause, fix)


def count_fields(used: int, others: Mapping[str, str]) -> Count:
    """Returns the account of fields, given the reason for each of the `others`."""
    count = Count(used)
    for name, reason in others.items():
        count.leave_out(reason, 1, name)
    return count


@dataclass
class Found:
    """The files of a file, a folder or a pattern."""

    source: str
    files: list[Path]
    """The files to read, in the order of their paths."""
    others: dict[Path, str] = field(default_factory=dict)
    """Reason why each further file is left out."""
    folders: Sequence[Path] = ()
    """The folders that a pattern matches."""
    other_formats: dict[Path, Path] = field(default_factory=dict)
    """The original of each file that is left out as its copy in another format. Only a reader can
    compare the two."""

    def leave_out(self, files: Iterable[Path], reason: str) -> None:
        """Moves some of the files to the others."""
        self.others |= dict.fromkeys(files, reason)
        self.files = [file for file in self.files if file not in self.others]

    def splits(self, is_wanted: bool = True) -> "FileSplits":
        """Returns the splits of the files."""
        return find_splits({self.source: self.files}, is_wanted)

    def count(self, splits: "FileSplits | None" = None) -> Count:
        """Returns the account of the files. With `splits`, those of further splits are left out."""
        is_used = splits is not None and splits.is_used
        unused = [f for f in self.files if splits and is_used and splits.roles[f] == OTHER]
        count = Count(len(self.files) - len(unused))
        for file, reason in (self.others | dict.fromkeys(unused, "are in no split")).items():
            is_below = file.is_relative_to(self.source)
            count.leave_out(
                reason, 1, str(file.relative_to(self.source)) if is_below else file.name
            )
        return count


Kind = Callable[[Path], bool]
"""Returns whether a file has a format."""

HIDDEN, OTHER_KIND, REPEATED = "are hidden", "are of another kind", "repeat another file"
UNREADABLE = "are folders that cannot be read"
_RECORDS = (".parquet", ".pq", ".arrow", ".jsonl", ".ndjson", ".json", ".csv", ".tsv")
_DESCRIPTIONS = ("dataset_info.json", "dataset_infos.json", "dataset_dict.json", "state.json")


def find_files(source: str, *kinds: Kind, checks_patterns: bool = False) -> Found:
    """Returns the files of a `source`: a file, a folder or a pattern. There may be none.

    Of a folder, these are the files of the first of the `kinds` that it has. With
    `checks_patterns`, this also holds for a file and a pattern. Each file is there once.
    """
    place, is_folder, paths = Path(source), os.path.isdir(source), list[str]()
    if is_folder:
        real = dict(walk(place))
    else:
        paths = [source] if os.path.exists(source) else glob.glob(source, recursive=True)
        real = {p: os.path.realpath(p) for p in sorted(map(Path, paths)) if not os.path.isdir(p)}
    found = Found(source, list(real), folders=[Path(p) for p in paths if os.path.isdir(p)])
    if not os.path.exists(source):
        found.leave_out(_closed_to(source), UNREADABLE)
    if len(real) == 1 and not (is_folder or checks_patterns):
        return found
    if is_folder:
        found.leave_out([file for file in real if is_hidden(file, place)], HIDDEN)
    others = [file for file in found.files if not os.path.isfile(file)]
    found.leave_out(others, "lead to no file")
    found.leave_out(filter(_is_closed, others), UNREADABLE)
    found.leave_out(_outdated(found.files), "are cached or earlier results")
    descriptions = [file for file in found.files if file.name in _DESCRIPTIONS]
    found.leave_out(descriptions, "describe the data")
    if is_folder or checks_patterns:
        chosen = next(filter(None, (set(filter(kind, found.files)) for kind in kinds)), set())
        found.leave_out([file for file in found.files if file not in chosen], OTHER_KIND)
    copies = dict(_repeated(found.files, real))
    found.leave_out(copies, REPEATED)
    for copy, original in copies.items():
        if real[copy] == real[original]:
            continue
        if ending(copy) != ending(original):
            found.other_formats[copy] = original
        elif not _has_same_bytes(copy, original):
            raise no_copy(copy, original)
    return found


def _closed_to(pattern: str) -> list[Path]:
    """Returns the folders in which `glob` could not look for a `pattern`. It hides their errors."""
    parts, closed = Path(pattern).parts, set[Path]()
    for depth, part in enumerate(parts):
        if depth and parts[depth - 1] == "**":  # its folders have been listed
            continue
        above = Path(*parts[: depth + 1 if part == "**" else depth])
        matches = glob.glob(os.path.join(above, ""), recursive=True)
        name = None if glob.escape(part) != part else part
        closed.update(folder for folder in map(Path, matches) if _is_closed(folder, name))
    return sorted(closed)


def _is_closed(folder: Path, name: str | None = None) -> bool:
    """Returns whether a folder fails to say if it has this `name` (None: which names it has)."""
    try:
        if name is None:
            os.scandir(folder).close()
        else:
            os.lstat(folder / name)
    except OSError as error:
        return os.path.isdir(folder) and not isinstance(error, FileNotFoundError)
    return False


def walk(folder: Path) -> Iterator[tuple[Path, str]]:
    """Yields the files at any depth in the order of their paths, each with its path without links.

    A link to a folder above it is not followed, and counts as a file.
    """

    def below(current: Path, above: tuple[str, ...]) -> Iterator[tuple[Path, str]]:
        try:
            entries = sorted(os.scandir(current), key=lambda entry: entry.name)
        except OSError:  # such as `lost+found`
            yield current, above[-1]
            return
        for entry in entries:
            path, real = current / entry.name, os.path.join(above[-1], entry.name)
            is_entered = os.path.isdir(path)
            if entry.is_symlink():
                real = os.path.realpath(path)
                is_entered &= not any(Path(a).is_relative_to(real) for a in above)
            yield from below(path, (*above, real)) if is_entered else [(path, real)]

    return below(folder, (os.path.realpath(folder),))


def _outdated(files: list[Path]) -> Iterator[Path]:
    """Yields the files that `datasets` or Delta Lake no longer count as a part of their table."""
    for folder in {file.parent for file in files if file.suffix == ".arrow"}:
        own = [file for file in files if file.parent == folder and file.suffix == ".arrow"]
        state = folder / "state.json"
        if exists(state) or exists(folder / "dataset_info.json"):
            yield from (file for file in own if file.name.startswith("cache-"))
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            current = {each["filename"] for each in json.loads(state.read_bytes())["_data_files"]}
            yield from (file for file in own if current and file.name not in current)
    is_current: dict[Path, bool] = {}
    for log in (f for f in files if f.parent.name == "_delta_log" and f.suffix == ".json"):
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            for action in map(json.loads, log.read_bytes().splitlines()):
                for name in (name for name in ("remove", "add") if name in action):
                    is_current[log.parent.parent / unquote(action[name]["path"])] = name == "add"
    yield from (file for file in files if not is_current.get(file, True))


def _repeated(files: list[Path], real: Mapping[Path, str]) -> Iterator[tuple[Path, Path]]:
    """Yields further links to a file, and those that have the name of its copy in an archive or in
    another format. Each comes with the file that stays."""

    def name(file: Path) -> Path:
        unpacked = file.with_suffix("") if file.suffix.lower() in COMPRESSED else file
        return unpacked.with_suffix("") if ending(file) in _RECORDS else unpacked

    def rank(file: Path) -> tuple[bool, bool, bool]:  # a file of a held-out split stays there
        splits = _splits_in("/".join(file.parts[-3:]))
        return splits.keys().isdisjoint(HELD_OUT), not splits, real[file] != os.path.abspath(file)

    places, names = Counter(real[file] for file in files), Counter(map(name, files))
    at_place: dict[str, Path] = {}
    with_name: dict[Path, Path] = {}
    for file in sorted((f for f in files if places[real[f]] > 1 or names[name(f)] > 1), key=rank):
        originals = at_place.setdefault(real[file], file), with_name.setdefault(name(file), file)
        if original := next((each for each in originals if each != file), None):
            yield file, original


def no_copy(file: Path, original: Path) -> UserError:
    """Returns the error for a `file` that only looks like a copy of an `original`."""
    return UserError(
        f"{file} has other content than {original}, but would be left out: move one of them away, "
        "or give them one format and different names to use both"
    )


def _has_same_bytes(one: Path, other: Path) -> bool:
    with open_bytes(one) as first, open_bytes(other) as second:
        digests = [hashlib.file_digest(file, "sha256").digest() for file in (first, second)]
    return digests[0] == digests[1]


def hash_of_bytes(files: Iterable[Path]) -> "hashlib._Hash":
    """Returns the SHA-256 of all bytes of some files. Pipes cannot be read twice, and add none."""
    digest = hashlib.sha256()
    for path in filter(is_file, files):
        with path.open("rb") as file:
            hashlib.file_digest(file, lambda: digest)
    return digest


MAX_HASHED = 2**31
"""Number of bytes up to which `digest_of_files` reads all of them."""
BLOCK = 2**20


def digest_of_files(files: Sequence[Path]) -> str:
    """Returns the SHA-256 of the sizes and the contents of files.

    If these are larger than `MAX_HASHED` together, blocks at even distances stand for them.
    """
    sizes = [file.stat().st_size for file in files]
    digest, step, number = hashlib.sha256(repr(sizes).encode()), sum(sizes) // MAX_HASHED + 1, 0
    for path, size in zip(files, sizes, strict=True):
        blocks = range(0, size, BLOCK)
        if starts := blocks[-number % step :: step]:
            with path.open("rb") as file:
                for start in starts:
                    file.seek(start)
                    digest.update(file.read(BLOCK))
        number += len(blocks)
    return digest.hexdigest()


@dataclass(frozen=True)
class FileSplits:
    """Files, and what their names say about them."""

    names: dict[Path, str]
    """Name of each file below its folder."""
    roles: dict[Path, str]
    """A split, `OTHER` or `DOUBTFUL` for each file."""
    is_wanted: bool = True
    """Value of --data.file-splits."""

    @property
    def is_used(self) -> bool:
        """Whether the names keep any file from training."""
        return self.is_wanted and divides(self.roles.values())

    def by_split(self) -> dict[str, list[Path]]:
        """Returns the files of each split that has any, in their order."""
        splits: dict[str, list[Path]] = {split: [] for split in (*SPLIT_WORDS, OTHER)}
        is_used = self.is_used
        for path, role in self.roles.items():
            splits[split_of_role(role, is_used)].append(path)
        return {split: splits[split] for split in SPLIT_WORDS if splits[split]}

    def clients(self) -> dict[Path, str]:
        """Returns a name for each file that is the same in all splits: `a.txt` for `test/a.txt`."""
        root = os.path.commonpath([path.absolute().parent for path in self.names])
        names = {path: path.absolute().relative_to(root).as_posix() for path in self.names}
        if not self.is_used:
            return names
        word = r"[-._ /]*\0[-._ /]*"  # with the marks around it
        parts = {path: re.split(word, _WORD.sub("\0", name)) for path, name in names.items()}
        return {path: ".".join(filter(None, own)) for path, own in parts.items()}

    def named(self) -> Named:
        """Returns the number of files of each role, and the name of the first one."""
        first = {role: self.names[path] for path, role in reversed(self.roles.items())}
        return {role: (count, first[role]) for role, count in Counter(self.roles.values()).items()}

    @property
    def notes(self) -> list[str]:
        """Sentences about the files that are held out, or only look so."""
        return describe_roles(self.named(), self.is_wanted)


def divides(roles: Iterable[str]) -> bool:
    """Returns whether some files with these `roles` are for training, and others are not."""
    return len({split_of_role(role, True) == "train" for role in set(roles)}) == 2


def split_of_role(role: str, is_used: bool) -> str:
    """Returns the split of a file, or `OTHER` if it is left out."""
    return role if is_used and role != DOUBTFUL else "train"


def describe_roles(named: Named, is_wanted: bool = True) -> list[str]:
    """Returns a sentence for each role but training."""
    sentences = []
    for role in (role for role in (*HELD_OUT, OTHER, DOUBTFUL) if role in named):
        count, first = named[role]
        files = quoted(first) + (f" and {count - 1:,} more files" if count > 1 else "")
        split = "no training data" if role == OTHER else f"the {role} split"
        if role == DOUBTFUL:
            if is_wanted:
                sentences.append(
                    f"{files}: trained on, because the name is no sure sign of a split; a folder "
                    "`test` or `validation` holds files out"
                )
        elif not is_wanted:
            sentences.append(
                f"{files}: {split} by name, but trained on; a new run with "
                "--data.file-splits True holds such files out"
            )
        elif not divides(named):
            sentences.append(f"{files}: {split} by name, but trained on, for lack of other files")
        else:
            use = f"left out, as {split}" if role == OTHER else split
            sentences.append(f"{files}: {use} by name (--data.file-splits False trains on all)")
    return list(map(Public, sentences))


def find_splits(sources: Mapping[str, Sequence[Path]], is_wanted: bool = True) -> FileSplits:
    """Returns the splits of the files of some `sources`: folders, patterns or single files.

    Folders above a source say nothing. Neither does the name of a file that is the only source.
    """
    roots = {
        source: Path(source).absolute()
        if is_dir(Path(source))
        else Path(os.path.commonpath([path.absolute().parent for path in files]))
        for source, files in sources.items()
    }
    names, stated = dict[Path, str](), dict[Path, str]()
    has_one_root = len(set(roots.values())) == 1
    for source, files in sources.items():
        root = roots[source]
        own = {path: path.absolute().relative_to(root).as_posix() for path in files}
        names |= own if has_one_root else {p: f"{root.name}/{name}" for p, name in own.items()}
        stated |= _roles_in_card(root, own) if is_dir(Path(source)) else {}
    if len(names) == 1 and not any(is_dir(Path(source)) for source in sources):
        return FileSplits(names, dict.fromkeys(names, "train"), is_wanted)
    return FileSplits(names, _roles_by_name(names) | stated, is_wanted)


def _roles_by_name(names: dict[Path, str]) -> dict[Path, str]:
    """Returns the role of each file. A name that is only a split's word counts before others."""
    parts = {path: _parts(name) for path, name in names.items()}
    words = {path: [_splits_in(part) for part in own] for path, own in parts.items()}
    # In `blood_test_train.csv` beside `blood_test_val.csv`, one word is part of the title.
    shared = Counter(SPLIT_WORDS.keys())
    for in_name, *_ in words.values():
        shared &= in_name
    has_train = any("train" in found for own in words.values() for found in own)
    roles = {}
    for path, own in parts.items():
        found = [each - shared if len(each) > 1 else each for each in words[path]]
        places = [place for place, each in enumerate(found) if len(each) == 1]
        bare = [place for place in places if _is_bare(own[place])]
        if ending(path) == ".txt" and not has_train:
            places = bare
        elif ending(path) in TEXT and ending(path) != ".txt":  # only by their folders
            places = bare = [p for p in bare if p and (has_train or p == len(own) - 1)]
        if places:
            [roles[path]] = found[(bare or places)[0]]
        elif any(split in each for each in words[path] for split in HELD_OUT):
            roles[path] = DOUBTFUL
        elif has_train and not any(words[path]) and _is_of_other_split(path):
            roles[path] = OTHER
        else:
            roles[path] = "train"
    cards = [path for path, name in names.items() if name == CARD]
    is_data_set = has_train and any(role in HELD_OUT for role in roles.values())
    return roles | dict.fromkeys(cards if is_data_set else (), OTHER)


def _parts(name: str) -> list[str]:
    """Returns a file's name without its ending, and its folders from the inside out."""
    path = PurePosixPath(name)
    stem = PurePosixPath(path.stem).stem if path.suffix.lower() in COMPRESSED else path.stem
    return [stem, *reversed(path.parts[:-1])]


def _splits_in(part: str) -> Counter[str]:
    return Counter(_SPLIT_OF_WORD[word.casefold()] for word in _WORD.findall(part))


def _is_bare(part: str) -> bool:
    """Returns whether a name has only numbers beside the word of its split."""
    return re.fullmatch(r"(?:[-._ \d]|of)*", _WORD.sub("", part)) is not None


def _is_of_other_split(path: Path) -> bool:
    """Returns whether a file is named as the Hub's shards are, or is part of a saved split."""
    is_saved = path.suffix == ".arrow" and exists(path.parent.parent / "dataset_dict.json")
    return is_saved or _SHARD.fullmatch(path.name) is not None


def _roles_in_card(folder: Path, names: dict[Path, str]) -> dict[Path, str]:
    """Returns the splits that the card of a data set states for its files."""
    card = folder / CARD
    if not is_file(card) or not re.match(rb"(?s)\s*---.*?data_files:", card.read_bytes()):
        return {}
    from huggingface_hub import metadata_load

    roles: dict[Path, str] = {}
    try:
        for config in (metadata_load(card) or {}).get("configs", ()):
            entries = config.get("data_files")
            for entry in entries if isinstance(entries, list) else ():
                if not isinstance(entry, dict):  # a pattern of training files
                    continue
                splits = _splits_in(str(entry["split"]))
                role = next(iter(splits)) if len(splits) == 1 else OTHER
                patterns = entry["path"] if isinstance(entry["path"], list) else [entry["path"]]
                for pattern in (each.removeprefix("./").replace("**/", "*") for each in patterns):
                    roles |= {p: role for p, name in names.items() if fnmatchcase(name, pattern)}
    except Exception as error:  # of YAML, or of its structure
        reason = str(error).partition("\n")[0]
        raise UserError(
            f"the `configs` in {card} cannot be read ({reason}): correct them, or remove the file"
        ) from error
    # A data set may call its training split `corpus` or `en`.
    return roles if "train" in roles.values() else {p: r for p, r in roles.items() if r != OTHER}


def split_of_name(name: str) -> str | None:
    """Returns the split that a word of a folder's name stands for, if there is exactly one."""
    splits = _splits_in(re.sub("[^A-Za-z]+|(?<=[a-z])(?=[A-Z])", " ", name))
    return next(iter(splits)) if len(splits) == 1 else None


def subfolders(folder: Path) -> list[str]:
    """Returns the names of the folders in `folder`, without those that begin with `.` or `_`."""
    return sorted(
        child.name
        for child in folder.iterdir()
        if child.name[0] != "_" and not is_hidden(child, folder) and is_dir(child)
    )


def split_folders(folder: Path) -> dict[str, Path | None]:
    """Returns the folder of each split, or None, if these have the folders of classes."""
    names = subfolders(folder)
    exact = {
        split: next((folder / word for word in words if word in names), None)
        for split, words in _EXACT_WORDS.items()
    }
    roles = {folder / name: split_of_name(name) for name in names if subfolders(folder / name)}
    if len(names) == 1 and None in roles.values():  # the Hub's `data/train`
        inner = split_folders(folder / names[0])
        return inner if inner["train"] else dict.fromkeys(inner)
    if [*roles.values()].count("test") > 1:  # `eval` beside `test`
        tests = (path for path, role in roles.items() if role == "test")
        roles |= {path: "validation" for path in tests if "eval" in path.name.lower()}
    found: dict[str, Path | None] = {}
    for split in SPLIT_WORDS:
        fitting = [path for path, role in roles.items() if role == split]
        if exact[split] in fitting:
            fitting = [path for path in fitting if path == exact[split]]
        found[split] = fitting[0] if len(fitting) == 1 else None
    is_alone = not (found["validation"] or found["test"])
    if is_alone and not all(map(split_of_name, names)) and found["train"] != exact["train"]:
        return dict.fromkeys(found)  # the class `Train` among vehicles
    return {  # an archive unpacks to `seg_train/seg_train`
        split: path / path.name if path and subfolders(path) == [path.name] else path
        for split, path in found.items()
    }
