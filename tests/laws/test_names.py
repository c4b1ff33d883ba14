"""A parameter has the user's name everywhere, however the state stacks the module's layers.

The reference of an optimizer is optax on the module's own tree. That of noise is a plain list.
"""

from dataclasses import dataclass
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx

import research
from research.aggregation import GaussianNoise, Mimic, Quantize
from research.algorithms import (
    DPSGD,
    FedAvg,
    FedAvgDPSGD,
    FedPer,
    GradientAveraging,
    SecureDPSGD,
)
from research.algorithms.federated.engine.base import ClientPrivacy
from research.errors import UserError
from research.optimizers import OwnOptimizer, ScheduledOptimizer, groups_by_name
from research.recipe.evaluation.one_model import evaluator_of
from research.recipe.findings import findings
from tests.laws.run import RELATIVE

WIDTH = 8


class Normalized(nnx.Module):
    def __init__(self, rngs):
        self.linear, self.norm = (
            nnx.Linear(WIDTH, WIDTH, rngs=rngs),
            nnx.BatchNorm(WIDTH, rngs=rngs),
        )

    def __call__(self, x):
        return self.norm(self.linear(x))


class Network(nnx.Module):
    def __init__(self, form, rngs):
        def layer(n):
            if form == "normalized":
                return Normalized(rngs)
            has_bias = not {"slice": n == 0, "groups": n % 2}.get(form)
            return nnx.Linear(WIDTH, WIDTH, use_bias=has_bias, rngs=rngs)

        self.layers = nnx.List([layer(n) for n in range(5 if form in ("slice", "five") else 4)])
        self.head = nnx.Linear(WIDTH, 3, rngs=rngs)

    def __call__(self, x):
        for layer in self.layers:
            x = x + jnp.tanh(layer(x))
        return self.head(x)


class Linen(linen.Module):
    @linen.compact
    def __call__(self, x):
        for _ in range(4):
            x = x + jnp.tanh(linen.Dense(WIDTH)(x))
        return linen.Dense(3, name="head")(x)


@dataclass(frozen=True)
class Model:
    form: str = "list"

    def build(self, specification, rngs):
        return Linen() if self.form == "linen" else Network(self.form, rngs)


X = np.random.default_rng(0).normal(size=(96, WIDTH)).astype(np.float32)
SGD = partial(research.SGD, learning_rate=0.1, schedule="constant")
BASE = research.Experiment(
    model=Model(),
    data=research.ArraysConfig(train=(X, X[:, :3].argmax(axis=1)), batch=8),
    optimizer=SGD(),
    mesh=research.MeshConfig(data=1),
    run=research.RunConfig(steps=4, log_every=1, tensorboard=False),
)
SCAN = {"compute.scan": True}
STAGES = {"mesh.stage": 2, "optimizer.microbatches": 2}
ROUNDS = STAGES | {"pipeline.schedule": "interleaved"}
LAYOUTS = {
    "scan": ("list", SCAN),
    "rounds-zero": ("list", ROUNDS | {"mesh.fsdp": 2, "sharding.zero": 1}),
    "uneven": ("five", STAGES),
    "slice": ("slice", ROUNDS),
    "groups": ("groups", STAGES),
    "linen": ("linen", STAGES),
}


def depth(path):
    """Returns the number of the layer, as in `layers/2` or `Dense_2`, or -1."""
    ends = [str(key.key)[-1] for key in path]
    return next((int(end) for end in ends if end.isdigit()), -1)


def by_depth(function):
    return partial(jax.tree.map_with_path, lambda path, _: function(depth(path)))


def unequal_states():
    """Freezes a layer, and gives the others three kinds of state. The clipping joins them all."""
    kinds = {
        0: optax.inject_hyperparams(optax.adamw)(0.1),
        1: optax.set_to_zero(),
        2: optax.adafactor(0.1, min_dim_size_to_factor=2),
        3: optax.sgd(0.1, momentum=0.9),
    }
    groups = optax.partition(kinds, by_depth(lambda n: n % 4))
    return optax.chain(optax.clip_by_global_norm(1.0), groups)


def tree_as_mask():
    mask = {"layers": {n: {"kernel": n > 0, "bias": False} for n in range(4)}, "head": False}
    return optax.adamw(0.1, weight_decay=0.5, mask=mask)


def with_the_loss():
    return optax.masked(optax.polyak_sgd(), by_depth(lambda n: n < 2))


def schedule_free():
    return optax.contrib.schedule_free(unequal_states(), 0.1)


def named_groups():
    kinds = {"frozen": optax.set_to_zero(), "trained": optax.adam(0.1)}
    return optax.partition(kinds, groups_by_name({"layers/0*": "frozen", "*": "trained"}))


def assert_updates_of(expected, optimizer, layout):
    """Compares two updates of `optimizer` with those of optax's `expected`. Returns its state."""
    form, settings = LAYOUTS[layout]
    setup = research.prepare(BASE.replace(model=Model(form), optimizer=optimizer).replace(settings))
    single, gradient = setup.training.engine.single, partial(jax.tree.map, jnp.cos)

    def update(state):
        return single.apply_update(state, gradient(state.parameters), None, jnp.float32(1))[0]

    def plain(w, state):
        update = optax.with_extra_args_support(expected).update
        updates, state = update(gradient(w), state, w, value=jnp.float32(1))
        return optax.apply_updates(w, updates), state

    with jax.set_mesh(setup.mesh):
        update, own = jax.jit(update, out_shardings=single.shardings), jax.jit(single.layout.listed)
        first = single.init()
        last = update(update(first))
        w, found = jax.device_get((own(first.parameters), own(last.parameters)))
    right, _ = jax.jit(lambda w: plain(*plain(w, expected.init(w))))(w)
    jax.tree.map(
        partial(np.testing.assert_allclose, atol=1e-5), found, right
    )  # float32, other sums
    return last.optimizer


def cases(in_ci, *others):
    rest = (pytest.param(*each, marks=pytest.mark.exhaustive) for each in others)
    return [*in_ci, *rest]


@pytest.mark.slow_cases("tree_as_mask-rounds-zero")
@pytest.mark.parametrize(
    ("function", "layout"),
    cases(
        [(unequal_states, "slice"), (tree_as_mask, "rounds-zero")],
        *((unequal_states, layout) for layout in LAYOUTS if layout != "slice"),
        (with_the_loss, "linen"),
        (schedule_free, "scan"),
        (named_groups, "groups"),
    ),
)
def test_an_optimizer_updates_as_optax_does_on_the_own_tree(function, layout):
    state = assert_updates_of(function(), function, layout)
    matrices = [x for x in jax.tree.leaves(state) if x.shape[-2:] == (WIDTH, WIDTH)]
    whole = [x for x in matrices if "stage" not in str(x.sharding.spec)]
    assert layout == "scan" or len(whole) == 2 * (layout == "slice")  # Adam of layer 0


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("factors", "layout"),
    cases(
        [({"layers/1": 0, "layers/2": 0.5}, "rounds-zero")],
        ({"layers": 0}, "slice"),
        ({"layers/0*": 0, "layers/3": 2.0}, "groups"),  # no name of the stack `layers/0_of_2`
        ({"Dense_1": 0}, "linen"),
    ),
)
@pytest.mark.parametrize("name", cases(["adamw"], ["lamb"]))
def test_rate_factors_select_layers(name, factors, layout):
    def factor(n):
        own = [f for name, f in factors.items() if str(n) in name or (name == "layers" and n >= 0)]
        return own[0] if own else 1.0

    def trained(factor):
        mask = partial(jax.tree.map, lambda w: w.ndim == 2)
        return getattr(optax, name)(0.1 * factor, weight_decay=0.5, mask=mask)

    kinds = optax.partition({f: trained(f) for f in {1.0, *factors.values()}}, by_depth(factor))
    expected = optax.chain(
        optax.masked(optax.set_to_zero(), by_depth(lambda n: factor(n) == 0)),
        optax.clip_by_global_norm(1.0),
        kinds,
    )
    settings = {"learning_rate": 0.1, "schedule": "constant", "rate_factors": factors}
    ours = research.AdamW(weight_decay=0.5, **settings)
    of_optax = research.Optax(name=name, arguments={"weight_decay": 0.5}, **settings)
    assert_updates_of(expected, ours if name == "adamw" else of_optax, layout)


@dataclass(frozen=True)
class Subclass(ScheduledOptimizer):
    def transformation(self, rate):
        return optax.chain(
            optax.lars(rate), optax.masked(optax.scale(0), by_depth(lambda n: n < 1))
        )


@pytest.mark.exhaustive
def test_a_subclass_of_our_optimizers_sees_single_layers():
    optimizer = Subclass(learning_rate=10, schedule="constant", clip=None)
    assert_updates_of(optimizer.transformation(10.0), optimizer, "scan")


def lookahead():
    return optax.lookahead(optax.sgd(0.1), sync_period=2, slow_step_size=0.25)


@pytest.mark.exhaustive
def test_lookahead_keeps_a_share_of_its_fast_steps():
    def synchronized(updates, steps, _):  # the second step returns to w + (u₁ + u₂) / 4
        change = jax.tree.map(lambda u, v: (u + v) / 4 - v, updates, steps) if steps else updates
        return change, updates

    expected = optax.chain(optax.sgd(0.1), optax.GradientTransformation(lambda _: {}, synchronized))
    assert_updates_of(expected, lookahead, "scan")


@pytest.mark.exhaustive
def test_a_schedule_free_optimizer_evaluates_the_average_of_only_its_layers():
    settings = {"learning_rate": 0.1, "schedule": "constant", "clip": None}
    optimizer = research.Optax(name="schedule_free_adamw", rate_factors={"layers/1": 0}, **settings)
    setup = research.prepare(BASE.replace(SCAN, optimizer=optimizer))
    single, plain = setup.training.engine.single, optax.contrib.schedule_free_adamw(0.1)

    def evaluated(state):
        w = y = single.layout.listed(state.parameters)
        theirs = plain.init(y)
        for _ in range(2):
            state = single.apply_update(state, jax.tree.map(jnp.cos, state.parameters), None)[0]
            updates, theirs = plain.update(jax.tree.map(jnp.cos, y), theirs, y)
            y = optax.apply_updates(y, updates)
        x = optax.contrib.schedule_free_eval_params(theirs, y)
        x["layers"][1] = w["layers"][1]
        return evaluator_of(setup.training.engine).parameters(state), x

    with jax.set_mesh(setup.mesh):
        found, expected = jax.jit(evaluated)(single.init())
    jax.tree.map(partial(np.testing.assert_allclose, atol=1e-5), found, expected)


def label_without_optimizer():
    return optax.partition({-1: optax.sgd(0.1)}, by_depth(lambda n: n))


def test_labels_that_fit_only_the_stacks_by_chance_are_refused():
    with pytest.raises(UserError, match="the optimizer fails for the module's parameters"):
        research.prepare(BASE.replace(SCAN, optimizer=label_without_optimizer))


def trained(experiment):
    """Returns the parameters after two steps, and the norms of their gradients."""
    stepper = research.Stepper(experiment)
    norms = [stepper.step().get("gradient_norm", 0.0) for _ in range(2)]
    return {**stepper.parameters(), "norms": np.array(norms)}


def first(model, batch, context):
    errors = (model(batch["inputs"]) - batch["inputs"][:, :3]) ** 2
    return errors.sum(), errors.size, {}


def second(model, batch, context):
    return first(model, batch, context)


CLIENTS = {"partition": research.data.IID(num_clients=4), "clients_per_round": 4}
PRIVATE = {"noise_multiplier": 1.0, "epsilon": 1000.0, "seed": 1}
NOISE = GaussianNoise(count=1, strength=0.1)
ONE_FROZEN = SGD(rate_factors={"layers/1": 0}, clip=0.1)
TURNS = research.Turn(first, ("layers/0", "layers/2")), research.Turn(second, ("layers/1", "head"))
SETTINGS = {
    "turns": {"objective": TURNS, "independent_examples": True, "optimizer": SGD(weight_decay=0.5)},
    "dp-sgd": {"algorithm": DPSGD(clip_by_layer=True, **PRIVATE), "optimizer": unequal_states},
    "clients": {
        "algorithm": FedAvg(
            local_steps=1,
            attack=NOISE,
            privacy=ClientPrivacy(**PRIVATE),
            sampling="poisson",
            weighting="uniform",
            **CLIENTS,
        ),
        "optimizer": ONE_FROZEN,
    },
    "muon": {"optimizer": research.Muon(learning_rate=0.01, matrices={"layers/2": "adam"})},
    "exact": {"algorithm": DPSGD(exact_noise=True, **PRIVATE), "optimizer": ONE_FROZEN},
    "local-noise": {
        "algorithm": FedAvgDPSGD(local_steps=1, **CLIENTS, **PRIVATE),
        "optimizer": ONE_FROZEN,
    },
    "secure": {"algorithm": SecureDPSGD(**CLIENTS, **PRIVATE)},
    "codec": {"algorithm": FedAvg(local_steps=1, aggregate=(Quantize(codec="qsgd"),), **CLIENTS)},
    "mimic": {"algorithm": FedAvg(local_steps=1, attack=Mimic(count=1), **CLIENTS)},
    "replicas": {
        "algorithm": GradientAveraging(replicas=2, attack=NOISE, clipping="before"),
        "optimizer": ONE_FROZEN,
    },
    "personal": {
        "model": Model("slice"),
        "algorithm": FedPer(local_steps=1, personal_parameters=("layers",), **CLIENTS),
    },
}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "layout"),
    cases(
        [("turns", ROUNDS), ("dp-sgd", SCAN), ("clients", SCAN)],
        *((name, SCAN) for name in [*SETTINGS][3:]),
        *((name, ROUNDS) for name in ("clients", "muon", "replicas")),
    ),
    ids=lambda value: value if isinstance(value, str) else "scan" if value is SCAN else "rounds",
)
def test_stacking_changes_no_choice_and_no_draw(name, layout):
    experiment = BASE.replace(
        **SETTINGS[name], accept="simulated-privacy"
    )  # both need the same noise
    found, expected = trained(experiment.replace(layout)), trained(experiment)
    # Exact noise rounds each gradient, and Muon's iterations enlarge the errors of float32.
    jax.tree.map(partial(np.testing.assert_allclose, rtol=RELATIVE, atol=1e-4), found, expected)


def test_personal_layers_that_divide_a_stack_are_refused():
    algorithm = FedPer(personal_parameters=("layers/3",), **CLIENTS)
    with pytest.raises(UserError, match="layers/3 are only some of the stacked blocks"):
        research.prepare(BASE.replace(SCAN, algorithm=algorithm))
    research.prepare(BASE.replace(SCAN | {"pipeline.blocks": "layers[:-1]"}, algorithm=algorithm))


def test_the_summary_has_the_names_of_the_module():
    optimizer = SGD(rate_factors={"layers/2": 0})
    setup = research.prepare(BASE.replace(SCAN, model=Model("slice"), optimizer=optimizer))
    lines = findings(setup.training.engine.single)
    assert lines["frozen"] == f"{WIDTH**2 + WIDTH} parameters: layers/2/bias, layers/2/kernel"
    assert lines["blocks"] == "4 blocks of layers[1:5] run in a scan"


@pytest.mark.exhaustive
def test_a_stack_with_batch_norm_starts_from_a_run(tmp_path):
    experiment = BASE.replace(model=Model("normalized"))
    run = research.train(experiment, steps=1, directory=str(tmp_path / "run"))
    plain, stacked = (
        research.Stepper(experiment.replace(settings), initialize_from=str(run.path)).module
        for settings in ({}, SCAN)
    )
    assert np.any(plain.layers[3].norm.mean[...] != 0)
    jax.tree.map(np.testing.assert_array_equal, nnx.state(stacked), nnx.state(plain))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("optimizer", "form"),
    cases(
        [(OwnOptimizer(function=unequal_states), "slice")],
        (OwnOptimizer(function=unequal_states), "list"),
        (research.Adam(learning_rate=0.01, rate_factors={"layers/1": 0}), "list"),
    ),
)
def test_a_run_with_a_frozen_layer_resumes_in_and_out_of_stacks(optimizer, form, tmp_path):
    experiment = BASE.replace(model=Model(form), optimizer=optimizer, keep_every=1)
    run = research.train(experiment, directory=str(tmp_path / "run"))
    staged = research.branch(run, STAGES, step=1, directory=str(tmp_path / "staged"))
    again = research.branch(
        staged,
        {"mesh.stage": 1, "pipeline.blocks": None},
        step=2,
        directory=str(tmp_path / "again"),
    )
    for other in (staged, again):
        assert list(other.metrics["loss"]) == pytest.approx(list(run.metrics["loss"]), rel=RELATIVE)
