"""A resume calls `create`, which tells the values that its arrays may hold."""

import jax.numpy as jnp
import pytest

from research.errors import Diverged
from tests.run_folder.test_own_run import train


def test_an_array_may_hold_what_it_would_begin_with(tmp_path):
    def create():
        return {"mask": jnp.log(jnp.arange(2.0)), "history": jnp.full(2, jnp.nan), "w": jnp.ones(2)}

    train(tmp_path, 1, create, lambda state: state | {"history": jnp.ones(2)})
    train(tmp_path, 2, create, lambda _: create())
    with pytest.raises(Diverged, match=r"state\.w has an infinity at step 3"):
        train(tmp_path, 3, create, lambda state: state | {"w": state["mask"]})
    with pytest.raises(Diverged, match=r"state\.mask has NaN at step 3"):
        train(tmp_path, 3, create, lambda state: state | {"mask": state["history"]})
