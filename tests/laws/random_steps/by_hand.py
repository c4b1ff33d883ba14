"""Each method as its paper has it, around the plain step of a `Problem`.

A function here takes the inputs of all calls, and returns the last state and all metrics.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax

PERIOD, MU, BOUND, LOCAL_ROWS = 2, 0.5, 0.05, 8
WORKERS, ALPHA = 4, 0.3


def plain_gradients(problem):
    return [jax.value_and_grad(loss, has_aux=True) for loss in problem.losses]


def example_axis(problem):
    return int("scan" in problem.case.habits)


def mean(trees, weights=None):
    def average(*arrays):
        average = np.average(np.array(arrays, float), axis=0, weights=weights)
        return (average if arrays[0].dtype.kind == "f" else average.round()).astype(arrays[0].dtype)

    return jax.tree.map(average, *trees)


def model_of(state):
    """Returns all arrays that hold weights: those that the optimizer updates, and its own `z`."""
    weights = state.get("masters", state["weights"])
    return {"weights": weights, "z": optax.tree.get(state["moments"], "z")}


def with_model(state, model):
    new = {"weights": model["weights"]}
    if "masters" in state:
        new = {"masters": model["weights"], "weights": optax.tree.cast(new["weights"], "float16")}
    if model["z"] is not None:
        new["moments"] = optax.tree.set(state["moments"], z=model["z"])
    return state | new


def _replicas(problem, batches, on_gradients=None, exchange=None):
    axis = example_axis(problem)
    advance = problem.advance(plain_gradients(problem), on_gradients)
    advance = jax.jit(jax.vmap(advance, axis_name="replicas"))
    first = problem.create()
    copies = [first | {"key": jax.random.fold_in(first["key"], number)} for number in range(2)]
    metrics = []
    for number, batch in enumerate(batches, 1):
        halves = jax.tree.map(lambda rows: np.stack(np.split(rows, 2, axis)), batch)
        states, (losses, aux) = advance(jax.tree.map(lambda *x: jnp.stack(x), *copies), halves)
        copies = [jax.tree.map(lambda rows, n=n: rows[n], states) for n in range(2)]
        if exchange and number % PERIOD == 0:
            model = exchange(mean([*map(model_of, copies)]))
            copies = [with_model(state, model) for state in copies]
        # A loss in a loop has the same weight for each replica.
        loss = np.average(losses, weights=None if axis else aux["targets"])
        metrics.append(problem.results(loss, {"size": aux["size"].ravel()}, batch))
    return mean(copies) | {"key": copies[0]["key"]}, metrics


def diloco(problem, batches):
    outer = optax.sgd(0.7, momentum=0.9, nesterov=True)
    start = model_of(problem.create())
    velocity = outer.init(start)

    def exchange(average):
        nonlocal start, velocity
        updates, velocity = outer.update(optax.tree.sub(start, average), velocity)
        start = optax.apply_updates(start, updates)
        return start

    return _replicas(problem, batches, exchange=exchange)


def gradient_averaging(problem, batches):
    return _replicas(problem, batches, lambda gradients, _: jax.lax.pmean(gradients, "replicas"))


def stale_gradients(problem, batches):
    """In these few calls, each worker sends its first gradient, at the initial weights."""
    first = problem.create()
    masks = first.get("mask", first["weights"])
    stale = jax.tree.map(problem.view.of_weight, first["weights"], masks)
    [gradient] = plain_gradients(problem)
    step = jax.jit(problem.step([lambda _, batch, key: gradient(stale, batch, key)]))
    state = first
    metrics = []
    for staleness, batch in enumerate(batches):
        after, results = step(state, batch)
        update = optax.tree.sub(model_of(after), model_of(state))
        model = optax.tree.add_scale(model_of(state), 1 / max(staleness, 1), update)
        state = with_model(after, model)
        metrics.append(results)
    return state, metrics


def elastic_workers(problem, batches):
    """Two workers take turns, and each is pulled to the center after its step."""
    step = jax.jit(problem.step(plain_gradients(problem)))
    server = problem.create()
    workers = [server] * 2
    metrics = []
    for number, batch in enumerate(batches):
        own = workers[number % 2]
        moments = _with_counters_of(server["moments"], own["moments"])
        state = with_model(server | {"moments": moments}, model_of(own))
        state, results = step(state, batch)
        force = optax.tree.scale(ALPHA, optax.tree.sub(model_of(state), model_of(server)))
        workers[number % 2] = with_model(state, optax.tree.sub(model_of(state), force))
        center = optax.tree.add(model_of(server), force)
        moments = _with_counters_of(state["moments"], server["moments"])
        server = with_model(state | {"moments": moments}, center)
        metrics.append(results)
    return server, metrics


def _with_counters_of(source, moments):
    """No update reads these counters, so they are the server's, like all else outside the model."""
    for name in "gradient_step", "step_count":  # one call of `set` misses the inner one of a chain
        if (counter := optax.tree.get(source, name)) is not None:
            moments = optax.tree.set(moments, **{name: counter})
    return jax.tree.map(_with_idle_count, source, moments, is_leaf=_is_muon)


def _is_muon(node):
    return isinstance(node, optax.contrib.MuonState)


def _with_idle_count(source, own):
    """Nor does any read the count of a Muon that has no matrix."""
    return source if _is_muon(own) and not jax.tree.leaves(own.mu) else own


def fedavg(problem, rounds, mu=0.0):
    axis = example_axis(problem)

    @jax.jit
    def step(state, batch, start):
        def with_proximal_term(gradients, weights):
            return optax.tree.add_scale(gradients, mu, optax.tree.sub(weights, start))

        advance = problem.advance(plain_gradients(problem), with_proximal_term)
        state, (loss, aux) = advance(state, batch)
        return state, problem.results(loss, aux, batch), aux["targets"]

    server = problem.create()
    metrics = []
    for number, clients in enumerate(rounds):
        states = []
        steps = []
        for client, examples in clients.items():
            key = jax.random.fold_in(jax.random.fold_in(server["key"], number), client)
            state = server | {"key": key}
            cuts = range(LOCAL_ROWS, examples["mask"].shape[axis], LOCAL_ROWS)
            parts = (np.split(examples[name], cuts, axis) for name in ("x", "mask"))
            for x, mask in zip(*parts, strict=True):
                batch = {"x": x, "mask": mask}
                state, results, targets = step(state, batch, model_of(server)["weights"])
                last = mask[-1] if axis else mask
                # A loss in a loop has the weight of its rows.
                counts = {"masked mean": last.sum(), "loss": len(last) if axis else targets}
                steps.append((results, dict.fromkeys(results, len(last)) | counts))
            states.append(state)
        average = mean(states, [examples["mask"].shape[axis] for examples in clients.values()])
        renewed = {name: server[name] for name in ("moments", "key")}
        server = with_model(average | renewed, model_of(average))
        metrics.append(_of_round(*zip(*steps, strict=True)))
    return server, metrics


def _of_round(results, counts):
    """Adds up the sums of all local steps, keeps their maximum, and averages by the `counts`."""
    of_round = {}
    for name in results[0]:
        values = [each[name] for each in results]
        weights = [each[name] for each in counts]
        is_total = name in ("sum", "count", "examples")
        of_round[name] = sum(values) if is_total else np.average(values, weights=weights)
        if name == "largest":
            of_round[name] = max(values)
    if "root" in of_round:
        of_round["root"] = np.sqrt(of_round["loss"])
    return of_round


def dp_sgd(problem, batches):
    """Has no noise, and samples all examples. Its metrics come from single examples."""

    def clipped(weights, batch, key):
        def of_example(example):
            alone = jax.tree.map(lambda array: array[None], example)
            gradient, _ = jax.grad(problem.loss, has_aux=True)(weights, alone, key)
            gradient = optax.tree.cast(gradient, "float32")
            return optax.tree.scale(1 / jnp.maximum(optax.tree.norm(gradient) / BOUND, 1), gradient)

        gradients = jax.tree.map(lambda rows: rows.mean(0), jax.vmap(of_example)(batch))
        return problem.loss(weights, batch, key), gradients

    step = jax.jit(problem.step([clipped]))
    state = problem.create()
    for batch in batches:
        state, _ = step(state, batch)
    return state, []


def run(problem, first, batches):
    """A run from these `first` parameters and statistics. It differentiates the summed loss of the
    whole batch, so microbatches must not show in any result."""
    in_run = problem.network.in_run()
    gradient = jax.jit(jax.value_and_grad(in_run.total, has_aux=True))
    update = jax.jit(problem.optimizer.update)
    (parameters, statistics), losses = first, []
    moments = problem.optimizer.init(parameters)
    for batch in batches:
        (value, (count, statistics)), summed = gradient(parameters, statistics, batch)
        value, count, summed = jax.device_get((value, count, summed))
        gradients = jax.tree.map(np.float32(1 / count).__mul__, summed)
        updates, moments = update(gradients, moments, parameters)
        parameters = in_run.after_step(jax.tree.map(np.add, parameters, jax.device_get(updates)))
        losses.append(np.float32(value / count))
    return (parameters, statistics), losses
