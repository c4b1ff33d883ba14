"""Law 4: over `replica` the compiled step sends what the algorithm states, and nothing else.

Here for every algorithm; `test_communication_of_models.py` is about the other axes of the mesh.
"""

from collections import Counter
from dataclasses import replace
from typing import Any

import jax
import pytest

from research.aggregation.robust import Median
from research.algorithms import PostLocalSGD, StreamingDiLoCo
from research.communication import Int8, LowBit, Mean
from research.cost.expected_communication import STATISTICS, TOLERANCE, expected, traffic
from research.cost.step import Step
from research.experiment import SGD, MeshConfig
from research.parallel.compiling.collectives import collectives
from research.recipe.evaluation.one_model import evaluator_of
from tests.laws.algorithms import ASYNCHRONOUS, ENSEMBLES, FEDERATED, REPLICATED, Row, over_places
from tests.laws.models import MODELS, SMALL
from tests.laws.run import Run
from tests.laws.sent import SCALARS, Sent, all_collectives, over_replica, sent_over_replica

pytestmark = pytest.mark.quick_cases

STAGES = MeshConfig(replica=2, stage=2, data=2)


def only(rows: dict[str, Row], name: str) -> dict[str, Row]:
    return {name: rows[name]} if name in rows else {}


def assert_sends_what_is_stated(run: Run) -> None:
    """In number, type and parties; and whether in every step, or in some."""
    stated: Sent = Counter()
    for when, messages in run.engine.scheduled_messages():
        sometimes = not all(when(step) for step in range(100))
        for message in messages:
            if message.elements > 1 or message.kind not in SCALARS:
                key = (message.kind, message.dtype, message.parties, sometimes)
                stated[key] += message.elements
    assert stated
    assert sent_over_replica(run.trained_program(), run.mesh) == stated


@pytest.mark.slow_cases(
    "diloco-replica8",
    "diloco-replica2-stage2-data2",
    "gradient-averaging-replica8",
    "gradient-averaging-replica2-stage2-data2",
    "sign-replica8",
    "sign-replica2-stage2-data2",
)
@over_places(REPLICATED | only(ENSEMBLES, "batch-ensemble"))
def test_every_message_is_stated(row: Row, place: str, shared_run: Run) -> None:
    assert_sends_what_is_stated(shared_run)


@pytest.mark.ci_cases(
    "async-sgd-replica2-fsdp2-tensor2",
    "async-easgd-replica2-fsdp2-tensor2",
    "backup-workers-replica2-fsdp2-tensor2",
    "fedavg-replica4-tensor2",
)
@over_places(ASYNCHRONOUS | FEDERATED | only(ENSEMBLES, "snapshot-ensemble"))
def test_the_bytes_over_replica_are_stated(row: Row, place: str) -> None:
    """As `research inspect` compares them. XLA may send small arrays in a message over other axes
    too, so messages of one kind are added up. The optimizer that remembers gradients has a state
    that no step reads, and that is not sent."""
    run = row.run(place, SGD())
    experiment = run.setup.experiment
    step = Step.of(run.engine, experiment.model, experiment.data.batch, experiment.pipeline)
    sent, stated = Counter[str](), Counter[str]()
    for message in traffic(collectives(run.program(), step.mesh), expected(step)):
        if "replica" in message.axes:
            sent[message.kind] += round(message.wire)
            stated[message.kind] += round(message.expected or 0)
    for kind in sent:
        assert abs(sent[kind] - stated[kind]) <= TOLERANCE * stated[kind] + STATISTICS, (
            f"{kind}: the program sends {sent[kind]} bytes, and the algorithm states {stated[kind]}"
        )


@pytest.mark.ci_cases("deep-ensemble-replica2-fsdp2-tensor2")
@over_places(only(ENSEMBLES, "deep-ensemble"))
def test_members_that_share_nothing_send_nothing(row: Row, place: str, shared_run: Run) -> None:
    """Not even a scalar over `replica`; and where every member has one device, nothing at all."""
    run = shared_run
    step = run.trained_program()
    assert not over_replica(step, run.mesh)
    alone = run.mesh.size == run.mesh.shape["replica"]
    assert alone == (not all_collectives(step))


@pytest.mark.exhaustive
@over_places(ENSEMBLES)
def test_a_prediction_of_an_ensemble_is_one_message(row: Row, place: str, shared_run: Run) -> None:
    run = shared_run
    with jax.set_mesh(run.mesh):
        batch = next(run.training.evaluation_batches(run.setup.data.validation))
        for function in (run.training.programs.evaluate, run.training.programs.of("predict")):
            text = function.lower(run.engine.abstract_state, batch).compile().as_text()
            kinds = [visit.instruction.opcode for visit, _ in over_replica(str(text), run.mesh)]
            assert kinds == ["all-gather"]


# Fragments and stages -------------------------------------------------------------------------


@pytest.mark.exhaustive
@pytest.mark.parametrize("exchange", [Mean(), Int8(), LowBit(3), Median(byzantine=0)])
def test_fragments_of_layers_never_leave_their_stages(exchange: Any) -> None:
    """Four layers on two stages: a fragment has one layer of each."""
    case = SMALL["text"].with_model(layers=4)
    algorithm = StreamingDiLoCo(period=4, exchange=exchange)
    assert_sends_what_is_stated(Run(case, STAGES, algorithm, microbatches=2))


@pytest.mark.exhaustive
def test_fragments_that_stages_do_not_hold_give_the_losses_of_one_device() -> None:
    case, algorithm = SMALL["text"], StreamingDiLoCo(replicas=2, period=2)
    alone, staged = Run(case, None, algorithm), Run(case, STAGES, algorithm, microbatches=2)
    found, expected = ([step.loss for step in run.trace(alone.init())] for run in (staged, alone))
    assert found == pytest.approx(expected, rel=2e-5)  # as in the layout law


# By hand --------------------------------------------------------------------------------------

COPIES = {"backup-workers": 1, "async-easgd": 3, "buffered-sgd": 4, "decoupled-diloco": 4}
"""Number of arrays as large as the model that a step sums over `replica`, if not 2: a gradient, and
what a worker has fetched. Backup workers have the server's parameters. Workers with steps of their
own keep parameters, momentum and (here) the last gradients. If the server collects updates, they
also keep the parameters that they started with."""


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ASYNCHRONOUS)
def test_the_arrays_that_a_simulated_server_sends(name: str) -> None:
    """However many workers there are."""
    row = ASYNCHRONOUS[name]
    run = Run(SMALL[row.case], MeshConfig(replica=4), replace(row.algorithm, workers=8))
    parameters = sum(leaf.size for leaf in jax.tree.leaves(run.engine.abstract_state.parameters))
    wanted = {("all-reduce", "float32", 4, False): COPIES.get(name, 2) * parameters}
    assert sent_over_replica(run.program(), run.mesh) == wanted


@pytest.mark.exhaustive
def test_a_snapshot_ensemble_sends_parameters_and_gradients_of_one_member() -> None:
    run = Run(SMALL["table"], MeshConfig(replica=4), ENSEMBLES["snapshot-ensemble"].algorithm)
    parameters = jax.tree.leaves(run.engine.single.abstract_state.parameters)
    wanted = {("all-reduce", "float32", 4, False): 2 * sum(leaf.size for leaf in parameters)}
    assert sent_over_replica(run.program(), run.mesh) == wanted


@pytest.mark.exhaustive
def test_the_bytes_that_are_logged_are_those_of_the_model() -> None:
    """By hand: 4 bytes a parameter, of which a ring of n sends 2 · (n-1)/n."""
    algorithm = PostLocalSGD(replicas=4, period=3, first_local_step=2)
    run = Run(MODELS["mlp"], MeshConfig(replica=2, data=1, fsdp=2), algorithm)
    with jax.set_mesh(run.mesh):
        state = run.training.programs.init()
        one = sum(leaf.size for leaf in jax.tree.leaves(evaluator_of(run.engine).parameters(state)))
        logged = [run.training.extra_metrics(step, state) for step in range(1, 10)]
    whole = 4 * one * 2 * 3 / 4
    # Gradients in steps 1 and 2, parameters after 5 and 8: of 4 replicas, wherever they are.
    assert [values["bytes_sent"] for values in logged] == pytest.approx(
        [whole, whole, 0, 0, whole, 0, 0, whole, 0], rel=1e-4
    )
    assert logged[-1]["bytes_sent_total"] == sum(values["bytes_sent"] for values in logged)
