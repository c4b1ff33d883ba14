"""Gives each test one device, and says whether that is a GPU."""

import jax
import pytest

from research.hosts.system import jax_internals
from research.parallel.rewrites.attention import replacement
from tests.cudnn_stand_in import use_stand_in
from tests.gpu.device import ON_GPU


def pytest_report_header():
    if ON_GPU:
        return f"device: {jax.devices()[0].device_kind}, with JAX {jax.__version__}"
    return "device: a CPU with stand-ins for the kernels (`make test-gpu` uses a GPU)"


@pytest.fixture(autouse=True)
def one_device(monkeypatch):
    """Gives a CPU the habits of the one visible GPU, on which short attention gets kernels too."""
    if not ON_GPU:
        devices = jax.devices()[:1]
        monkeypatch.setattr(jax, "devices", lambda *_: devices)
        monkeypatch.setattr(replacement, "LONGEST_WHOLE", replacement.BLOCK - 1)


@pytest.fixture
def runs_in_cudnn(monkeypatch):
    """Returns whether a step's program calls cuDNN's attention. On a CPU, it calls a stand-in."""
    if ON_GPU:
        return lambda lowered: "cudnn$fmha" in lowered.as_text()
    use_stand_in(monkeypatch)
    calls = []

    def count_calls(module, name):
        stand_in = getattr(module, name)

        def counted(*arguments, **options):
            calls.append(name)
            return stand_in(*arguments, **options)

        monkeypatch.setattr(module, name, counted)

    count_calls(jax.nn, "dot_product_attention")
    count_calls(jax_internals, "cudnn_attention")
    return lambda lowered: bool(calls)
