"""Lets a job wait for a network, a name service or a server that fails for a while.

Exit status 2 tells a scheduler that a restart would not help, so an outage must not cause it. A
command in a terminal does not wait: its user sees the error, and decides.
"""

import errno
import os
import socket
import sys
import time
from collections.abc import Callable, Iterator
from typing import TypeVar

from research.errors import Preempted, RunError, UserError

Result = TypeVar("Result")

VARIABLE = "RESEARCH_WAIT_SECONDS"

JOB_SECONDS = 300
"""Default of `VARIABLE` in elastic launches, and in jobs that their scheduler restarts."""

LONGEST_PAUSE = 15.0
"""Longest time between two attempts (seconds)."""

ERRNOS = {errno.ENETDOWN, errno.ENETUNREACH, errno.EHOSTDOWN, errno.EHOSTUNREACH}
STATUSES = {408, 429, 500, 502, 503, 504}
"""HTTP statuses with which a server asks for another attempt."""

CLASSES = {
    *("ConnectionError", "TimeoutError", "IncompleteRead"),  # Python, urllib3 and requests
    "ChunkedEncodingError",  # requests
    *("TimeoutException", "NetworkError", "RemoteProtocolError"),  # httpx, as the Hub repeats them
    *("ServerDisconnectedError", "ClientOSError", "ClientPayloadError"),  # aiohttp
}
"""Names of base classes. Each HTTP library has its own beside Python's, and most are optional."""

LISTS = {"s3fs.core": "S3_RETRYABLE_ERRORS", "gcsfs.retry": "RETRIABLE_EXCEPTIONS"}
"""Where the libraries of stores list the errors that they repeat."""

S3_CODES = {"RequestTimeout", "RequestTimeoutException", "PriorRequestNotComplete"}
"""Codes that botocore repeats, although their status is 400."""


def patience() -> int:
    """Returns the seconds for which this process waits for the network, or for a lock."""
    text = os.environ.get(VARIABLE) or str(JOB_SECONDS if Preempted.is_enabled() else 0)
    if not text.isdecimal():
        raise UserError(f"{VARIABLE} must be a whole number of seconds, but is {text}: change it")
    return int(text)


def despite_outages(action: Callable[[], Result], server: str) -> Result:
    """Returns `action()`, and repeats it during an outage of `server`.

    Raises RunError if the outage outlasts `patience()`. If that is 0, raises the action's error.
    """
    seconds, pause = patience(), 0.0
    deadline = time.monotonic() + seconds
    while True:
        try:
            return action()
        except Exception as error:
            if not seconds or (outage := _outage_in(error)) is None:
                raise
            # The text of an error may repeat a signed address.
            problem = f"{server} does not answer ({type(outage).__name__})"
            if time.monotonic() >= deadline:
                raise RunError(
                    f"{problem} after {seconds} s: check the network of this host, or raise "
                    f"{VARIABLE}"
                ) from error
            if not pause:
                print(f"warning: {problem}: waiting up to {seconds} s", file=sys.stderr, flush=True)
        pause = min(2 * pause or 0.5, LONGEST_PAUSE)
        time.sleep(pause)


def may_pass(error: BaseException) -> bool:
    """Returns whether an error is one of a network or a disk, and no mistake of the user."""
    return getattr(error, "errno", None) in (errno.EIO, errno.ESTALE) or bool(_outage_in(error))


def status_of(error: BaseException) -> int:
    """Returns 2 for a UserError, and 1 for other errors. A UserError also has 1 if a failed disk or
    an outage has caused it, except for an address that nobody has answered: it may be wrong."""
    numbers = {getattr(cause, "errno", None) for cause in _causes(error)}
    is_unknown = any(isinstance(cause, socket.gaierror) for cause in _causes(error))
    is_cut = _outage_in(error) and not (is_unknown or numbers & {errno.ECONNREFUSED, *ERRNOS})
    has_failed = numbers & {errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.ESTALE}
    return 2 if isinstance(error, UserError) and not (is_cut or has_failed) else 1


def retried(read: Callable[[], Result]) -> Result:
    """Returns `read()`, with three attempts if its error may pass. A job then waits on."""
    for pause in (0.1, 0.5):
        try:
            return read()
        except Exception as error:
            if isinstance(error, RunError) or not may_pass(error):
                raise
        time.sleep(pause)
    return despite_outages(read, "the source of the data")


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yields an error, and all that have led to it."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


def _outage_in(error: BaseException) -> BaseException | None:
    """Returns the cause of an error that shows an outage, or None for causes such as HTTP 404."""
    listed = tuple(getattr(sys.modules.get(module), name, ()) for module, name in LISTS.items())
    for cause in _causes(error):
        if (status := _http_status(cause) or 0) >= 400:
            return cause if status in STATUSES else None
        if (
            isinstance(cause, (socket.gaierror, *listed))
            or getattr(cause, "errno", None) in ERRNOS
            or not CLASSES.isdisjoint(kind.__name__ for kind in type(cause).__mro__)
        ):
            return cause
    return None


def _http_status(error: BaseException) -> int | None:
    response = getattr(error, "response", None)
    if isinstance(response, dict):  # botocore
        if response.get("Error", {}).get("Code") in S3_CODES:
            return 408
        return response.get("ResponseMetadata", {}).get("HTTPStatusCode")
    # requests and httpx, aiohttp, gcsfs
    for owner, name in ((response, "status_code"), (error, "status"), (error, "code")):
        if isinstance(status := getattr(owner, name, None), int):
            return status
    return None
