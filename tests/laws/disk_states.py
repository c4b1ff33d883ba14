"""Tells whether two faults have left the same files, apart from times and random names."""

import hashlib
import re
from collections.abc import Hashable
from pathlib import Path

RANDOM = re.compile(rb"[0-9a-f]{8,}|(?<=/tmp)\w{8}$|(?<=tfevents)[\d.]+")
"""Parts of a path that differ between two runs."""
TOKEN = re.compile(rb"(?<![.\w])[0-9a-f]{16,}")
TIME = re.compile(
    rb'(?:(?<=second)s?|(?<=goodput))": [-.\de]+'
    rb"|\d{4}-\d\d-\d\dT[\d:]+|(?<![.\w])\d{10}\d*(\.\d+)?\b"
)
TREE = re.compile(r"/d/[0-9a-f]+$|/manifest\.ocdbt")
"""Files between which the threads of TensorStore divide the arrays as they arrive."""


def state_of(disk: Path, uploaded: dict[str, bytes]) -> Hashable:
    """Returns the names, permissions and contents of all files. The caller has to compare the
    arrays of checkpoints itself, since only the presence of their `TREE` counts here."""
    paths = {str(path): path for path in disk.rglob("*")}
    files = {name: path.read_bytes() for name, path in paths.items() if path.is_file()} | uploaded
    # A digest or an identifier counts by the file that it belongs to.
    owners = {
        hashlib.sha256(files[name]).hexdigest().encode(): _plain(Path(name).name)
        for name in sorted(files)
    }
    for name in sorted(name for name in files if TOKEN.fullmatch(files[name])):
        owners[files[name]] = owners.get(files[name], b"") + _plain(name)

    def content_of(name: str) -> Hashable:
        if not (content := files.get(name)) or TREE.search(name) or name.endswith("/.lock"):
            return bool(content)
        if name.endswith("/.approved"):  # it has the inode and the time of another file
            return True
        if name.endswith("/.writers"):  # they are only compared with the other files
            return tuple(sorted(owners.get(each, b"") for each in content.split()))
        if "tfevents" in name:
            return len(content)
        if "index.html" in name:
            return content.rstrip().endswith(b"</html>")
        content = re.sub(rb"/d/[0-9a-f]+", b"/d/", content)
        content = re.sub(rb'("segment": {\s+"name": )"\w+"', rb"\1", content)
        content = re.sub(rb'"segments": \[[^]]*]', lambda found: TOKEN.sub(b"", found[0]), content)
        content = TIME.sub(b"", TOKEN.sub(lambda found: owners.get(found[0], found[0]), content))
        lines = tuple(dict.fromkeys(content.split(b"\n"))) if "digests" in name else content
        return hash(lines)

    modes = {name: path.stat().st_mode for name, path in paths.items()}
    return frozenset((_plain(name), modes.get(name), content_of(name)) for name in paths | files)


def _plain(name: str) -> bytes:
    return RANDOM.sub(b"*", name.encode())
