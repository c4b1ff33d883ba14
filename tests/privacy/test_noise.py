"""Noise from ChaCha20: as RFC 8439 says, with dense normal numbers, and the same on all meshes."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import ChaCha20
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P
from scipy.stats import kstest

from research.parallel.spmd.mesh import MeshConfig
from research.privacy.noise import COUNTS, blocks, gaussian, key_words

KEY = bytes(range(32))
WORDS = jnp.asarray(key_words(KEY))


def test_a_block_is_that_of_rfc_8439() -> None:
    """§2.3.2: key 00:01:...:1f, counter 1, nonce 00:00:00:09:00:00:00:4a:00:00:00:00."""
    nonce = tuple(np.frombuffer(bytes.fromhex("000000090000004a00000000"), "<u4").tolist())
    block = jax.jit(blocks, static_argnums=2)(WORDS, jnp.arange(1, 4, dtype=jnp.uint32), nonce)
    expected = (
        "10f1e7e4d13b5915500fdd1fa32071c4c7d1f4c733c068030422aa9ac3d46c4e"
        "d2826446079faa0914c2d705d98b02a2b5129cd1de164eb9cbd083e8a2503c4e"
    )
    assert np.asarray(block)[:, 0].astype("<u4").tobytes().hex() == expected
    # The next blocks, by another implementation.
    start = (1).to_bytes(4, "little") + bytes.fromhex("000000090000004a00000000")
    stream = Cipher(ChaCha20(KEY, start), mode=None).encryptor().update(bytes(3 * 64))
    assert np.asarray(block).T.astype("<u4").tobytes() == stream


def test_noise_is_normal_and_dense() -> None:
    like = {"a": jnp.zeros((100, 999)), "b": jnp.zeros(7), "c": jnp.zeros(())}
    noise = jax.jit(lambda key: gaussian(like, key))(WORDS)
    assert [leaf.shape for leaf in jax.tree.leaves(noise)] == [(100, 999), (7,), ()]
    numbers = np.ravel(noise["a"])
    assert kstest(numbers, "norm").pvalue > 1e-3
    # With 2^23 possible values, about 600 of 10^5 numbers would appear twice.
    assert len(numbers) - len(np.unique(numbers)) < 300
    others = (
        gaussian(like, jnp.asarray(key_words(bytes(32)))),
        gaussian(like, WORDS, purpose=COUNTS),
        gaussian({"0": like["b"], **like}, WORDS),  # the array has another number
    )
    for other in others:
        assert abs(np.corrcoef(numbers, np.ravel(other["a"]))[0, 1]) < 5 / np.sqrt(len(numbers))


def test_the_chunks_of_a_cpu_give_the_noise_of_one_piece(monkeypatch) -> None:
    like = [jnp.zeros((5, 12)), jnp.zeros(9)]
    whole = gaussian(like, WORDS)
    monkeypatch.setattr("research.privacy.noise.CACHED_BLOCKS", 7)
    for part, expected in zip(gaussian(like, WORDS), whole, strict=True):
        np.testing.assert_allclose(part, expected, rtol=1e-6, atol=1e-7)


@pytest.mark.slow_cases("spec0")
@pytest.mark.parametrize("spec", [P("data"), P("fsdp", ("data", "tensor")), P(None, "tensor"), P()])
def test_noise_is_the_same_on_every_mesh(spec: P) -> None:
    """Shards begin within a block and at its start. Rounding may differ between programs."""
    mesh = MeshConfig(data=2, fsdp=2, tensor=2).build(jax.devices("cpu"))
    like = [jnp.zeros((4, 12)), jnp.zeros((8, 32))]
    whole = jax.jit(lambda key: gaussian(like, key))(WORDS)
    with jax.set_mesh(mesh):
        shardings = [NamedSharding(mesh, spec)] * 2
        program = jax.jit(lambda key: gaussian(like, key, shardings)).lower(WORDS).compile()
        parts = program(WORDS)
    for part, expected in zip(parts, whole, strict=True):
        np.testing.assert_allclose(part, expected, rtol=1e-6, atol=1e-7)
    assert "all-" not in program.as_text() and "collective" not in program.as_text()
