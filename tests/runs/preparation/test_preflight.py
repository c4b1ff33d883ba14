"""Checks before the first step."""

from pathlib import Path

import jax
import pytest

from research.errors import UserError
from research.run_folder.restoring import check_disk_space


def test_a_disk_that_is_too_small_is_an_error_before_the_first_step(tmp_path: Path) -> None:
    small, large = (jax.ShapeDtypeStruct((n,), "float32") for n in (2, 2**50))
    check_disk_space(tmp_path, {"a": small})
    with pytest.raises(UserError, match=r"takes 4,503,599,627\.4 MB, and host .* MB free for "):
        check_disk_space(tmp_path, {"a": small, "b": large})
