"""The kernels of accelerators equal their plain forms. Pallas interprets them on a CPU."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from research.parallel.kernels import grouped_matmul
from research.parallel.kernels.attention_inputs import Band, Documents, Form, Operands, Terms
from research.parallel.kernels.blockwise_attention import _computed_blocks, splash_attention_with
from research.parallel.kernels.choices import TARGET, KernelChoices
from research.parallel.kernels.custom_kernels import difference, stated_work
from research.parallel.kernels.grouped_matmul import TILES, Kernel, difference_from_numpy, megablox
from research.parallel.spmd.compilation import HOPPER

BFLOAT16 = 2**-8
"""Each result is summed in float32, and rounded once."""


def splash_attention(query, key, value, documents, is_causal, window, interpret=False):
    form = Form(query.shape[3] ** -0.5, Band(is_causal, window))
    terms = Terms()
    if documents is not None:
        terms = Terms(documents=Documents(documents, documents, bound=2**31 - 1))
    return splash_attention_with(form, Operands(query, key, value), terms, interpret=interpret)


@pytest.mark.ci_cases("uneven-tiles")
@pytest.mark.parametrize("kernel", [TILES, megablox(interpret=True)], ids=["tiles", "megablox"])
@pytest.mark.parametrize("sizes", [(70, 0, 1, 190, 0), (0, 0, 3)], ids=["uneven", "few"])
def test_a_grouped_matmul_and_its_gradients_equal_those_of_numpy(kernel, sizes):
    assert difference_from_numpy(kernel, sizes) <= BFLOAT16


@pytest.mark.slow_cases("tall-tiles")
@pytest.mark.parametrize(
    "sizes", [(70, 0, 1, 190, 0), (900, 131)], ids=["short-tiles", "tall-tiles"]
)
def test_the_kernels_of_the_h100_equal_numpy_in_the_interpreter(sizes):
    from jax._src.pallas.mosaic_gpu.interpret.params import force_gpu_interpret_mode

    with force_gpu_interpret_mode():
        assert difference_from_numpy(grouped_matmul.MOSAIC_GPU, sizes) <= BFLOAT16


def shifted(rows, weights, sizes, transposed):
    return TILES.matmul(rows, weights, sizes.at[0].add(-1).at[1].add(1), transposed)


def broken(*_):
    raise RuntimeError("no assembler")


@pytest.mark.parametrize(
    ("matmul", "fault"),
    [(TILES.matmul, None), (shifted, "differs from its plain form"), (broken, "(no assembler)")],
    ids=["right", "one-row-is-wrong", "broken"],
)
def test_a_gpu_tries_its_grouped_kernel_while_a_model_is_traced(matmul, fault, monkeypatch):
    monkeypatch.setattr(grouped_matmul, "MOSAIC_GPU", Kernel(matmul, TILES.outer))
    monkeypatch.setattr(grouped_matmul, "platform", lambda: "gpu")
    monkeypatch.setattr(grouped_matmul, "compute_capability", lambda: HOPPER)
    weights, found, choices = jnp.zeros((2, 128, 128), jnp.bfloat16), [], KernelChoices()
    with jax.set_mesh(jax.sharding.Mesh(jax.devices(), ("data",))), TARGET.changed(choices=choices):
        jax.eval_shape(lambda: found.append(grouped_matmul.choose_kernel("auto", weights)))
    assert found[0] is (TILES if fault else grouped_matmul.MOSAIC_GPU)
    assert not fault or fault in choices.faults["the grouped matmul of Pallas"]


@pytest.mark.ci_cases("window-documents")
@pytest.mark.parametrize(
    ("is_causal", "window", "is_packed"),
    [(True, None, False), (True, 100, True), (False, None, False)],
    ids=["causal", "window-documents", "all-keys"],
)
def test_splash_attention_and_its_gradients_equal_a_dense_softmax(is_causal, window, is_packed):
    length, random = 300, np.random.default_rng(0)  # padded to 3 blocks
    *arrays, gradient = (random.normal(size=(1, length, n, 64)) for n in (4, 2, 2, 4))
    documents = (np.arange(length) // 170)[None] if is_packed else None
    distance = np.arange(length)[:, None] - np.arange(length)
    mask = ((distance >= 0) | (not is_causal)) & (distance < (window or length))
    if is_packed:
        mask &= documents == documents.T

    def with_gradients(attend, *arrays):
        output, backward = jax.vjp(attend, *arrays)
        return output, *backward(jnp.asarray(gradient))

    settings = {"documents": documents, "is_causal": is_causal, "window": window}
    fused = partial(splash_attention, **settings, interpret=True)
    plain = partial(jax.nn.dot_product_attention, mask=mask[None, None])
    results, expected = (jax.jit(partial(with_gradients, f))(*arrays) for f in (fused, plain))
    assert difference(results, expected) < 1e-5  # float32, summed in another order
    blocks = np.pad(mask if not is_packed else (distance >= 0) & (distance < window), (0, 84))
    used = blocks.reshape(3, 128, 3, 128).any(axis=(1, 3)).sum()
    assert not is_causal or _computed_blocks(3, 128, window) == used


def test_the_kernels_of_tpus_and_their_gradients_are_lowered_without_a_tpu():
    def calls(function, *shapes):
        arrays = [jax.ShapeDtypeStruct(shape, jnp.bfloat16) for shape in shapes]
        both = jax.value_and_grad(lambda arrays: function(*arrays).astype(jnp.float32).sum())
        lowered = jax.jit(both).trace(arrays).lower(lowering_platforms=("tpu",))
        return lowered.as_text().count("@tpu_custom_call")

    attention = partial(splash_attention, documents=None, is_causal=True, window=None)
    assert calls(attention, *[(1, 1024, 2, 128)] * 3) == 3  # output, dq, and dk with dv
    experts = partial(grouped_matmul.multiply, megablox(), sizes=jnp.array([700, 0, 324]))
    assert calls(experts, (1024, 128), (3, 128, 256)) == 3  # output, and a gradient of each input


def test_the_innermost_statement_of_work_counts():
    assert stated_work("jit(step)/transpose(jvp(flops_12))/flops_34/pallas_call") == 34
    assert stated_work("jit(step)/dot_general") == 0
