"""A plugin of pytest that gives the workers of xdist TCMalloc, if it is installed.

XLA's compiler allocates many small objects, for which glibc's malloc is slower. The commands that
tests start keep the allocator that users have, because the product tunes it.
"""

import os
from ctypes.util import find_library

import pytest


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes():
    if library := find_library("tcmalloc_minimal"):
        os.environ.setdefault("LD_PRELOAD", library)


def pytest_configure():
    if os.environ.get("LD_PRELOAD", "").startswith("libtcmalloc_minimal"):
        del os.environ["LD_PRELOAD"]  # this worker has loaded it
