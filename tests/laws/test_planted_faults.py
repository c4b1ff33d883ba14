"""Every law can fail: it catches a fault that is planted in the product.

Each fault meets a case that CI also runs without it. It gets new runs, never a shared one.
"""

import traceback
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from research import Stepper, train
from research.algorithms.private.engine import clipping
from research.communication import Replicas
from research.errors import UserError
from research.experiment import Experiment
from research.methods import stack
from research.models.parameters import without_model
from research.parallel.gradients import step as passes
from research.parallel.kernels import embedding_lookup
from research.recipe import RunStep
from research.run_folder.storage.saving.checkpoints import Checkpoints
from tests.laws import (
    test_communication,
    test_entry,
    test_errors,
    test_layout,
    test_memory,
    test_precision,
    test_replica,
    test_resume,
    test_sensitivity,
    test_structure,
)
from tests.laws.algorithms import EXAMPLES
from tests.laws.run import Step, largest_error
from tests.laws.test_layout_of_models import assert_equal_traces

DILOCO, SYNCHRONOUS = EXAMPLES["diloco"], EXAMPLES["synchronous"]


@pytest.fixture
def plant(monkeypatch):
    """`plant(owner, name, fault)` passes every result of a function through `fault`."""

    def wrap(owner, name, fault):
        sound = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *given, **named: fault(sound(*given, **named)))

    return wrap


@pytest.mark.quick_cases
@pytest.mark.parametrize("factor", [1.001, np.nan])
def test_the_layout_law_catches_gradients_that_depend_on_the_mesh(factor, plant):
    def scaled(result):
        gradients, sums = result
        if jax.sharding.get_abstract_mesh().size > 1:
            gradients = jax.tree.map(lambda leaf: factor * leaf, gradients)
        return gradients, sums

    plant(passes, "accumulated_gradient", scaled)
    with pytest.raises(AssertionError, match="the mesh changes"):
        test_layout.assert_equal_on_one_device(SYNCHRONOUS, SYNCHRONOUS.run(SYNCHRONOUS.places[0]))


@pytest.mark.quick_cases
@pytest.mark.parametrize("kinked", [False, True])
def test_the_layout_law_catches_a_nan_that_no_loss_shows(kinked):
    def step(gradient):
        gradients = {"a": np.ones(2), "b": np.array([1.0, gradient])}
        return Step(1.0, SimpleNamespace(optimizer=[gradients]))

    sound = [step(1.0), step(1.0)]
    assert_equal_traces(sound, sound, kinked)
    with pytest.raises(AssertionError, match="inf"):
        assert_equal_traces([step(1.0), step(np.nan)], sound, kinked)


@pytest.mark.quick_cases
@pytest.mark.parametrize("dtype", [np.float32, jnp.bfloat16])
@pytest.mark.parametrize("pair", [(np.nan, 1), (1, np.nan), (np.nan, np.nan), (1, np.inf)], ids=str)
def test_an_array_that_is_not_finite_has_an_infinite_error(pair, dtype):
    trees = ({"a": np.ones(1, dtype), "b": np.array([value], dtype)} for value in pair)
    assert largest_error(*trees) == (np.inf, "['b']")


@pytest.mark.quick_cases
def test_the_resume_law_catches_an_optimizer_state_that_is_lost(plant, tmp_path):
    def forgetful(result):
        step, state = result
        return step, state._replace(optimizer=jax.tree.map(np.zeros_like, state.optimizer))

    plant(Checkpoints, "restore", forgetful)
    run = SYNCHRONOUS.run(SYNCHRONOUS.places[0])
    with pytest.raises(AssertionError, match="without the resume"):
        test_resume.test_an_algorithm_continues_bit_for_bit_from_a_checkpoint(
            SYNCHRONOUS, run, tmp_path
        )


@pytest.mark.exhaustive
def test_the_replica_law_catches_models_that_swap_their_results_side_by_side(plant):
    def swapped(mapped):
        return lambda *stacked: jax.tree.map(lambda leaf: leaf[::-1], mapped(*stacked))

    plant(stack, "side_by_side", swapped)
    with pytest.raises(AssertionError, match="^vmap"):
        test_replica.test_a_schedule_changes_nothing(DILOCO)


@pytest.mark.exhaustive
def test_the_communication_law_catches_a_message_that_changes_no_result(monkeypatch):
    sound = Replicas.sum

    def twice(replicas, x, spec=None):
        total = jax.lax.optimization_barrier(sound(replicas, x, spec) + 0 * x)
        return sound(replicas, total, spec) / replicas.count

    monkeypatch.setattr(Replicas, "sum", twice)
    with pytest.raises(AssertionError, match="all-reduce"):
        test_communication.assert_sends_what_is_stated(DILOCO.run(DILOCO.places[0]))


@pytest.mark.quick_cases
def test_the_sensitivity_law_catches_a_clip_that_is_a_little_too_wide(plant):
    plant(clipping, "clip_factors", lambda clip: clip._replace(factors=1.001 * clip.factors))
    with pytest.raises(AssertionError, match=r"0\.500\d* <="):
        test_sensitivity.test_one_example_changes_the_sum_by_no_more_than_the_bound(
            "data2-per-example"
        )


@pytest.mark.quick_cases
def test_the_error_law_catches_a_traceback(monkeypatch, config, tmp_path, mistake):
    sound = Experiment.check

    def noisy(experiment):
        try:
            sound(experiment)
        except UserError:
            traceback.print_exc()
            raise

    monkeypatch.setattr(Experiment, "check", noisy)
    words = "--optimizer.microbatches 3"
    sentence = dict(test_errors.GENERAL)[words]
    with pytest.raises(AssertionError, match="Traceback"):
        test_errors.test_a_mistake_on_the_command_line(words, sentence, config, tmp_path, mistake)


@pytest.mark.exhaustive
@pytest.mark.long  # `make test` has no compiler for GPUs
@test_precision.pytestmark
def test_the_precision_law_catches_a_lookup_in_bfloat16(monkeypatch):
    monkeypatch.setattr(embedding_lookup, "_take_locally", lambda table, tokens: table[tokens])
    with pytest.raises(AssertionError, match=r"scatter adds 256 terms to bf16\[76, 8\]"):
        test_precision.test_a_model_on_one_gpu_sums_in_float32("lstm")


@pytest.mark.exhaustive
def test_the_structure_law_catches_a_list_that_is_taken_for_a_stack_by_its_name(monkeypatch):
    sound = RunStep.descriptions.func
    by_name = property(lambda model: {name: without_model(name) for name in sound(model)})
    monkeypatch.setattr(RunStep, "descriptions", by_name)
    monkeypatch.setattr(test_structure, "trained", test_structure.trained.__wrapped__)  # no cache
    with pytest.raises(AssertionError, match=r"assert \[\d+"):  # the bytes
        test_structure.test_losses_and_bytes_are_those_of_a_plain_list("powersgd", "renamed")


@pytest.mark.exhaustive
@pytest.mark.long  # `make test` does not run this law
def test_the_memory_law_catches_an_initialization_of_whole_stacks(plant, tmp_path, monkeypatch):
    experiment = test_memory.experiment_of("own-stage", tmp_path, monkeypatch)
    phases = {"start": lambda: Stepper(experiment)}
    test_memory.assert_within_the_limit("own-stage", phases)

    def gathered(arrays):
        if jax.sharding.get_abstract_mesh().empty:  # a trace for shapes
            return arrays
        return jax.lax.optimization_barrier(jax.lax.with_sharding_constraint(arrays, jax.P()))

    plant(RunStep, "start", gathered)
    with pytest.raises(AssertionError, match=r"'start', 'jit\(initial\)'"):
        test_memory.assert_within_the_limit("own-stage", phases)


@pytest.mark.exhaustive
@pytest.mark.long  # `make test` does not run this law
def test_the_entry_law_catches_a_stepper_that_forgets_a_file(plant, tmp_path):
    parent = train(test_entry.EXPERIMENT, directory=tmp_path / "parent")
    plant(Stepper, "save", lambda path: (path / "environment.json").unlink() or path)
    with pytest.raises(AssertionError, match="environment.json"):
        test_entry.test_all_leave_the_same_folder(parent, tmp_path)
