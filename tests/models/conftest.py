"""Fixtures for the tests of several models."""

from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from research.models.parameters import parameter_shardings
from research.models.specification import Specification
from research.parallel.spmd.layout import batch_sharding
from research.parallel.spmd.mesh import MeshConfig

Step = Callable[..., tuple[float, dict[str, Any], dict[str, Any], jax.Array]]


@pytest.fixture(autouse=True)
def exact_matmuls() -> Iterator[None]:
    """Makes accelerators multiply float32 exactly, so that the tolerances hold there too."""
    with jax.default_matmul_precision("highest"):
        yield


@pytest.fixture
def step() -> Step:
    """Returns a function that computes a training step as the training loop does.

    It merges the module from dicts inside jit, differentiates it, and splits it again. The results
    are loss, gradients, buffers after the step, and logits.
    """

    def run(
        config: Any,
        specification: Specification,
        inputs: np.ndarray,
        *,
        mesh: MeshConfig | None = None,
        train: bool = True,
        keys: jax.Array | None = None,
        seed: int = 0,
    ) -> tuple[float, dict[str, Any], dict[str, Any], jax.Array]:
        model = config.build(specification, nnx.Rngs(seed))
        graph, parameters, buffers = nnx.split(model, nnx.Param, ...)
        targets = np.arange(len(inputs)) % specification.classes

        @jax.jit
        def compiled(
            parameters: dict[str, Any], buffers: dict[str, Any], inputs: jax.Array
        ) -> tuple[tuple[jax.Array, tuple[Any, jax.Array]], dict[str, Any]]:
            def loss(parameters: dict[str, Any]) -> tuple[jax.Array, tuple[Any, jax.Array]]:
                model = nnx.merge(graph, parameters, buffers)
                logits = model(inputs, train=train, keys=keys)
                new_buffers = nnx.to_pure_dict(nnx.split(model, nnx.Param, ...)[2])
                likelihood = jax.nn.log_softmax(logits)[jnp.arange(len(targets)), targets]
                return -likelihood.mean(), (new_buffers, logits)

            return jax.value_and_grad(loss, has_aux=True)(parameters)

        arguments = (nnx.to_pure_dict(parameters), nnx.to_pure_dict(buffers), inputs)
        if mesh is None:
            (loss, (new_buffers, logits)), gradients = compiled(*arguments)
        else:
            built = mesh.build()
            shardings = (
                parameter_shardings(parameters, built),
                parameter_shardings(buffers, built),
                batch_sharding(built, len(inputs)),
            )
            with jax.set_mesh(built):
                (loss, (new_buffers, logits)), gradients = compiled(
                    *jax.device_put(arguments, shardings)
                )
        return float(loss), jax.device_get(gradients), jax.device_get(new_buffers), logits

    return run


@pytest.fixture(
    params=[MeshConfig(data=8), MeshConfig(data=2, fsdp=2, tensor=2)],
    ids=["data8", "data2-fsdp2-tensor2"],
)
def mesh(request: pytest.FixtureRequest) -> MeshConfig:
    """Returns meshes of 8 devices. With another number of devices, the test is skipped."""
    if jax.device_count() != 8:
        pytest.skip(f"needs 8 devices, {jax.device_count()} are available")
    chosen: MeshConfig = request.param
    return chosen


@pytest.fixture
def count() -> Callable[[Any, Specification], int]:
    """Returns a function that counts the parameters of a config's model."""

    def parameters(config: Any, specification: Specification) -> int:
        model = nnx.eval_shape(lambda: config.build(specification, nnx.Rngs(0)))
        return sum(leaf.size for leaf in jax.tree.leaves(nnx.state(model, nnx.Param)))

    return parameters
