"""Coordination services start in advance, so that no generation waits for one."""

import time
from pathlib import Path

import pytest

from research.deployment.elastic.coordination import CoordinationService


@pytest.mark.parametrize(
    ("host", "begin"),
    [("127.0.0.1", "127.0.0.1:"), (None, "unix:/")],  # None: only this user can reach the service
)
def test_a_service_that_dies_in_advance_is_replaced(host: str | None, begin: str) -> None:
    service = CoordinationService()
    try:
        service._next.kill()
        service.start(host, 2)
        assert service.address() is None  # the controller must not wait
        deadline = time.monotonic() + 120
        while (address := service.address()) is None:
            assert time.monotonic() < deadline
            time.sleep(0.05)
        assert address.startswith(begin) and service.is_alive()
        service.end()
        assert not service.is_alive()
        assert not Path(address.removeprefix("unix:")).parent.exists() or host
    finally:
        service.close()
