"""Calls that may never return, such as those of a dead disk, driver or peer.

They run in daemon threads. Python would wait at its exit for the threads of an executor.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait


def in_background[Result](function: Callable[[], Result]) -> Future[Result]:
    """Starts `function()`, and returns its future."""
    future: Future[Result] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def within[Result](seconds: float, function: Callable[[], Result]) -> Result:
    """Returns `function()`. Raises TimeoutError after `seconds`, and leaves its thread behind."""
    future = in_background(function)
    if not wait([future], seconds).done:
        raise TimeoutError(f"no answer within {seconds:g} s")
    return future.result()
