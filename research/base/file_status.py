"""Whether a file exists, with an error if the disk cannot tell.

The methods of `Path` answer False after any error. On a network disk that fails for a moment, a
privacy ledger, a checkpoint or a part of the data would then seem to be absent.
"""

import errno
import os
import stat

type Place = str | os.PathLike[str]

_ABSENT = errno.ENOENT, errno.ENOTDIR, errno.ELOOP


def exists(path: Place) -> bool:
    """Returns whether there is anything at `path`. Raises OSError if that is unknown."""
    return _mode(path) != 0


def is_file(path: Place) -> bool:
    """Returns whether there is a regular file at `path`. Raises OSError if that is unknown."""
    return stat.S_ISREG(_mode(path))


def is_dir(path: Place) -> bool:
    """Returns whether there is a folder at `path`. Raises OSError if that is unknown."""
    return stat.S_ISDIR(_mode(path))


def _mode(path: Place) -> int:
    try:
        return os.stat(path).st_mode
    except ValueError:  # no name has a null character
        return 0
    except OSError as error:
        if error.errno in _ABSENT:
            return 0
        raise
