"""A user's config or layer gets the features of our models through the same optional methods."""

from dataclasses import dataclass

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from research import ComputeConfig, Experiment, MeshConfig, TransformerConfig
from research.algorithms import Setup, Synchronous
from research.algorithms.ensembles.deep_ensemble import member_hyperparameters
from research.cost.inspect_program import Step, formula_flops
from research.data import TextConfig, shapes_only
from research.errors import UserError
from research.models import Specification
from research.models.optional_methods import with_portable_kernels
from research.optimizers import SGD
from research.recipe.plan import place
from research.runs.results.sample import context_of
from research.tools.reproduction.cost import seconds_per_example

TEXT = Specification((8,), outputs=10)


@dataclass(frozen=True)
class Bigram:
    """A language model with nothing but `build`. Its fields only share their names with ours."""

    max_context: int = 99
    widths: tuple[int, ...] = (4,)

    def build(self, specification, rngs):
        return nnx.Embed(specification.outputs, specification.outputs, rngs=rngs)


class Declaring(Bigram):
    def context_limits(self, specification):
        return 1, self.max_context

    def active_parameters(self, shapes):
        return shapes["embedding"].size / 2

    def summed_attention_width(self):
        return 3

    def mask_hidden_units(self, parameters, units):
        return parameters * (jnp.arange(4) < units)


def test_a_config_states_its_longest_context():
    assert context_of(Experiment(Bigram()), TEXT) == 8
    assert context_of(Experiment(Declaring()), TEXT) == 99
    assert context_of(Experiment(TransformerConfig(max_context=32)), TEXT) == 32


def test_portable_kernels_replace_only_those_of_accelerators():
    demanding = TransformerConfig(attention="cudnn", expert_kernel="pallas")
    assert with_portable_kernels(demanding) == TransformerConfig()
    for config in (TransformerConfig(attention="xla", expert_kernel="xla"), Bigram()):
        assert with_portable_kernels(config) == config


def test_a_config_states_the_sizes_in_the_formula_of_flops():
    def flops(config):
        mesh = MeshConfig(data=1).build(jax.devices()[:1])
        setup = Setup(config, shapes_only(TEXT, "tokens", 16), SGD(), mesh, 1, 2)
        engine = Synchronous().build(setup).engine
        return formula_flops(Step.of(engine, config, 2, setup.pipeline))

    assert flops(Bigram()) is None
    assert flops(Declaring()) == 6 * 50 + 12 * 3 * 8


def test_a_config_masks_its_hidden_units_for_an_ensemble():
    members = member_hyperparameters(Declaring(), SGD(), 1, width=(4, 2))
    np.testing.assert_array_equal(members.initialize({"width": 2}, jnp.ones(4)), [1, 1, 0, 0])
    with pytest.raises(UserError, match="widths does not work for a Bigram"):
        member_hyperparameters(Bigram(), SGD(), 1, width=(4, 2))


def test_a_layer_refuses_a_split_of_the_sequence():
    class Windows(nnx.Module):
        splits_sequence = True

        def check_sequence_split(self, specification):
            parts = jax.sharding.get_abstract_mesh().shape["context"]
            raise UserError(f"{specification.shape[0]} tokens in {parts} parts")

    module = nnx.Sequential(Windows())
    module.to_nnx__compute = ComputeConfig(fused_attention=False)  # so only the layer uses the axis
    mesh = MeshConfig(data=1, context=2).build(jax.devices()[:2])
    with pytest.raises(UserError, match="8 tokens in 2 parts"):
        place(module, [], TEXT, mesh, outside=())


def test_the_data_decide_whether_a_timed_batch_has_tokens():
    """`nnx.Embed` refuses the floats that other data would get."""
    assert seconds_per_example(Experiment(Bigram(), TextConfig(context=8, tokenizer="byte"))) > 0
