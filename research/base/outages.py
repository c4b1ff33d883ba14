"""Lets a job wait for a network, a name service or a server that fails for a while.

Exit status 2 tells a scheduler that a restart would not help, so an outage must not cause it. A
command in a terminal does not wait: its user sees the error, and decides.
"""

import errno
import os
import socket
import sys
from collections.abc import Callable, Iterator

from research.errors import RunError, UserError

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

reasons_to_give_up: list[Callable[[], bool]] = []
"""Each tells whether a run that has got a signal must stop waiting for its data, to be saved."""


def patience() -> int:
    """Returns the seconds for which this process waits for the network, or for a lock."""
    is_job = bool(os.environ.get("RESEARCH_REQUEUE"))
    text = os.environ.get(VARIABLE) or str(JOB_SECONDS if is_job else 0)
    if not text.isdecimal():
        raise UserError(f"{VARIABLE} must be a whole number of seconds, but is {text}: change it")
    return int(text)


def despite_outages[Result](action: Callable[[], Result], server: str) -> Result:
    """Returns `action()`, and repeats it during an outage of `server`.

    Raises RunError if the outage outlasts `patience()`. If that is 0, raises the action's error.
    """
    import tenacity  # takes 0.1 s, which `research --help` does not need

    seconds = patience()
    if not seconds:
        return action()

    def report(attempt: tenacity.RetryCallState) -> None:
        assert attempt.outcome is not None and attempt.seconds_since_start is not None
        error = attempt.outcome.exception()
        # The text of an error may repeat a signed address.
        problem = f"{server} does not answer ({type(_outage_in(error)).__name__})"
        if attempt.seconds_since_start >= seconds:
            raise RunError(
                f"{problem} after {seconds} s: check the network of this host, or raise {VARIABLE}"
            ) from error
        if attempt.attempt_number == 1:
            print(f"warning: {problem}: waiting up to {seconds} s", file=sys.stderr, flush=True)

    def is_outage(error: BaseException) -> bool:
        return isinstance(error, Exception) and _outage_in(error) is not None  # and no Ctrl-C

    return tenacity.Retrying(
        retry=tenacity.retry_if_exception(is_outage),
        wait=tenacity.wait_exponential(0.5, max=LONGEST_PAUSE),
        before_sleep=report,
    )(action)


def with_three_attempts[Result](
    action: Callable[[], Result], is_temporary: Callable[[BaseException], bool], pause: float
) -> Result:
    """Returns `action()`. The pauses after temporary errors are `pause` and 5 × `pause` s."""
    import tenacity

    return tenacity.Retrying(
        retry=tenacity.retry_if_exception_type() & tenacity.retry_if_exception(is_temporary),
        wait=tenacity.wait_exponential(pause, exp_base=5),
        stop=tenacity.stop_after_attempt(3),
        reraise=True,
    )(action)


def may_pass(error: BaseException) -> bool:
    """Returns whether an error is one of a network or a disk, and no mistake of the user."""
    return getattr(error, "errno", None) in (errno.EIO, errno.ESTALE) or bool(_outage_in(error))


def status_of(error: BaseException) -> int:
    """Returns 2 for a UserError, and 1 for other errors. A UserError also has 1 if a failed disk or
    an outage has caused it, except for an address that nobody has answered: it may be wrong."""
    numbers = {getattr(cause, "errno", None) for cause in causes(error)}
    is_unknown = any(isinstance(cause, socket.gaierror) for cause in causes(error))
    is_cut = _outage_in(error) and not (is_unknown or numbers & {errno.ECONNREFUSED, *ERRNOS})
    has_failed = numbers & {errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.ESTALE}
    return 2 if isinstance(error, UserError) and not (is_cut or has_failed) else 1


def retried[Result](read: Callable[[], Result]) -> Result:
    """Returns `read()`, with three more attempts if its error may pass. A job then waits on."""

    def is_temporary(error: BaseException) -> bool:
        return may_pass(error) and not isinstance(error, RunError)

    try:
        return read()  # tenacity would add 20 µs to every example
    except Exception as error:
        if not is_temporary(error):
            raise

    def attempts() -> Result:
        if any(is_overdue() for is_overdue in tuple(reasons_to_give_up)):
            raise RunError("a signal has ended the wait for the source of the data")
        return with_three_attempts(read, is_temporary, pause=0.1)

    return despite_outages(attempts, "the source of the data")


def causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yields an error, and all that have led to it."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


def _outage_in(error: BaseException | None) -> BaseException | None:
    """Returns the cause of an error that shows an outage, or None for causes such as HTTP 404."""
    listed = tuple(getattr(sys.modules.get(module), name, ()) for module, name in LISTS.items())
    for cause in causes(error):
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
