"""DP-FedAvg: rounds with Poisson sampling, compared with the equations of McMahan et al. 2018."""

from dataclasses import replace
from typing import Any

import jax
import numpy as np
import pytest

from research.aggregation import Clip, Quantize
from research.algorithms import ClientPrivacy, FedAvg
from research.errors import UserError
from research.parallel.spmd.mesh import MeshConfig
from research.privacy import Event, accounting
from tests.algorithms.federated.tiny import (
    BASE,
    CLIENTS,
    LOCAL_SGD,
    TOLERANCE,
    as_vector,
    batch,
    initial_parameters,
    only,
    run,
    training,
)
from tests.engines import programs_of

POISSON = FedAvg(**BASE, sampling="poisson", weighting="uniform")
Q = POISSON.clients_per_round / CLIENTS
BOUND = 0.05


def private(noise: float = 0.0, secret: int = 9) -> FedAvg:
    privacy = ClientPrivacy(clip=BOUND, noise_multiplier=noise, seed=secret)
    return replace(POISSON, privacy=privacy)


def test_clients_are_sampled_independently() -> None:
    cohorts, rounds = training(private()).batches, 3_000
    sampled = np.zeros((rounds, CLIENTS))
    for step in range(rounds):
        members = cohorts.sampled_clients(step)
        sampled[step, members[members >= 0]] = 1
    deviation = np.sqrt(Q * (1 - Q) / rounds)
    assert np.abs(sampled.mean(axis=0) - Q).max() < 5 * deviation
    assert sampled.sum(axis=1).var() == pytest.approx(CLIENTS * Q * (1 - Q), rel=0.15)
    rows = cohorts.rows(0, range(cohorts.cohort))
    assert rows["sampled"].sum() == sampled[0].sum() == rows["present"].sum()
    assert rows["order"][~rows["sampled"]].sum() == 0 and not rows["steps"][~rows["sampled"]].any()


def test_the_unused_rows_of_a_sample_send_no_bytes() -> None:
    engine = training(private()).engine
    assert engine.population.cohort > POISSON.clients_per_round
    sent = engine.extra_metrics(1, engine.abstract_state)["bytes_sent"]
    assert sent == POISSON.clients_per_round * 2 * 4 * 18  # 18 weights, down and up


def test_a_round_equals_the_equation_of_mcmahan_2018() -> None:
    """Without noise: w + Σ clip(Δ_k) / (q·K). The divisor is the expected number of clients, not
    the actual one."""
    engine = training(FedAvg(**{**BASE, "clients_per_round": 1}, weighting="uniform")).engine
    rows = batch(training(private()), 0)
    del rows["privacy_key"]
    updates = []
    with jax.set_mesh(engine.mesh):
        for row in np.flatnonzero(rows.pop("sampled")):
            client_batch = only(rows, [row])
            updates.append(
                as_vector(
                    programs_of(engine).step(programs_of(engine).init(), client_batch)[0].parameters
                )
                - initial_parameters()
            )
    norms = np.linalg.norm(updates, axis=1)
    assert norms.max() > BOUND
    clipped = np.array(updates) * np.minimum(1, BOUND / norms)[:, None]
    state, metrics = run(private(), 1)
    np.testing.assert_allclose(
        as_vector(state.parameters) - initial_parameters(),
        clipped.sum(axis=0) / POISSON.clients_per_round,
        **TOLERANCE,
    )
    assert metrics[0]["clients"] == len(updates) and metrics[0]["clients_dropped"] == 0
    assert accounting.spent(state.stages["noise"]) == [(Event(0.0, np.float32(Q)), 1)]


@pytest.mark.exhaustive
def test_rounds_are_the_same_on_any_number_of_devices() -> None:
    """Cohorts and noise are equal. Sums differ by rounding, because their order differs."""
    on_one_device, _ = run(private(noise=0.5), 4)
    on_two_devices, _ = run(private(noise=0.5), 4, devices=2)
    np.testing.assert_allclose(
        as_vector(on_one_device.parameters), as_vector(on_two_devices.parameters), **TOLERANCE
    )
    # The same seed selects the same clients, so the difference is the noise.
    without_noise, _ = run(private(), 4)
    noise = as_vector(on_one_device.parameters) - as_vector(without_noise.parameters)
    assert 0.3 < noise.std() / (0.5 * BOUND / POISSON.clients_per_round * np.sqrt(4)) < 2
    other_seed, _ = run(private(noise=0.5, secret=9 + 2**40), 4)
    assert (
        np.abs(as_vector(on_one_device.parameters) - as_vector(other_seed.parameters)).max() > 1e-4
    )


def test_a_round_without_clients_adds_only_noise() -> None:
    federated = training(private(noise=1.0))
    rows = batch(federated, 0)
    nobody = np.zeros(federated.batches.cohort, bool)
    with jax.set_mesh(federated.setup.mesh):
        engine = federated.engine
        state, metrics = programs_of(engine).step(
            programs_of(engine).init(), rows | {"sampled": nobody, "present": nobody}
        )
        assert (
            np.isfinite(as_vector(state.parameters)).all() and as_vector(state.parameters).std() > 0
        )
        assert metrics["loss"] == 0 and metrics["clients"] == 0
    assert engine.stop_reason({name: float(value) for name, value in metrics.items()}) is None


def test_resolve_sets_noise_and_seed_once() -> None:
    """Resolving the settings in config.json again changes nothing."""
    algorithm = replace(POISSON, privacy=ClientPrivacy(epsilon=1.0, delta=1e-2, clip=BOUND))
    run_setup = training(algorithm).setup
    resolved = algorithm.resolve(run_setup)
    assert resolved.privacy is not None and resolved.privacy.noise_multiplier is not None
    assert resolved.resolve(run_setup) == resolved
    account = resolved.build(run_setup).account
    assert account is not None and account.budget.epsilon == 1
    assert account.event.noise_multiplier >= resolved.privacy.noise_multiplier


@pytest.mark.parametrize(
    ("change", "sentence"),
    [
        ({"sampling": "uniform"}, "use --algorithm.sampling poisson --algorithm.weighting uniform"),
        ({"weighting": "examples"}, "use --algorithm.sampling poisson --algorithm.weighting unif"),
        ({"min_clients": 2}, "--algorithm.min-clients 2 would end the run if few clients take"),
        (
            {"aggregate": (Quantize("int8"),)},
            "no privacy analysis for quantize: leave it out of --algo",
        ),
        ({"client_momentum": 0.9}, "does not work with --algorithm.sampling poisson"),
    ],
)
def test_rounds_without_a_known_privacy_analysis_are_rejected(
    change: dict[str, Any], sentence: str
) -> None:
    with pytest.raises(UserError) as caught:
        replace(private(1.0), **change).check(MeshConfig(), LOCAL_SGD, 4)
    assert sentence in str(caught.value)
    replace(private(1.0), aggregate=(Clip(1.0),)).check(MeshConfig(), LOCAL_SGD, 4)


def test_a_round_with_exact_noise_has_the_same_sum_and_the_accounted_noise() -> None:
    """The grid for so few clients is fine, so the sum without noise hardly changes."""

    def exact(noise: float) -> FedAvg:
        privacy = ClientPrivacy(clip=BOUND, noise_multiplier=noise, exact_noise=True, seed=9)
        return replace(POISSON, privacy=privacy)

    little = 1e-4
    states = [run(algorithm, 1)[0] for algorithm in (private(), exact(little))]
    without_noise, with_noise = (as_vector(state.parameters) for state in states)
    deviation = little * BOUND / POISSON.clients_per_round
    np.testing.assert_allclose(with_noise, without_noise, atol=5 * deviation)
    noise = (with_noise - without_noise).std() / deviation
    assert 0.4 < noise < 1.8  # of 18 numbers
    with pytest.raises(UserError, match="exact-noise True needs .*schedule vmap .* use scan"):
        replace(exact(1.0), schedule="vmap").check(MeshConfig(), LOCAL_SGD, 4)
