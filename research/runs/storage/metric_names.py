"""Names, units and meanings of the metrics in `metrics.jsonl`.

Evaluations during a run add the same names with `validation_` in front, or with `training_` if
the data have no held-out examples.
"""

import re
from typing import NamedTuple


class Metric(NamedTuple):
    """Unit and meaning of a metric."""

    unit: str
    meaning: str


SPREAD = {
    f"{owner}_{name}_{statistic}": Metric(
        "nats" if name == "loss" else "share", f"{text} of the {name} over clients, {model}"
    )
    for owner, model in (("client", "by the server's model"), ("personal", "by their own models"))
    for name in ("loss", "accuracy")
    for statistic, text in (
        ("mean", "mean"),
        ("deviation", "standard deviation"),
        ("worst_tenth", "mean over the worst tenth"),
    )
}

METRICS = {
    "All runs": {
        "step": Metric("steps", "number of steps so far; a step of federated learning is a round"),
        "loss": Metric("nats", "mean loss of a token, example or predicted number in the batch"),
        "loss_mean": Metric("nats", "mean loss of the steps since the last logged one"),
        "loss_min": Metric("nats", "lowest loss of these steps"),
        "loss_max": Metric("nats", "highest loss of these steps"),
        "accuracy": Metric("share", "share of correct predictions, for classes and tokens"),
        "absolute_error": Metric("", "mean absolute error, for predicted numbers"),
        "squared_error": Metric("", "mean squared error, for --loss absolute-error"),
        "reward": Metric("nats", "DPO's mean reward of the chosen answers"),
        "reward_margin": Metric("nats", "its lead over the reward of the rejected answers"),
        "perplexity": Metric("tokens", "exponential of the loss; only in evaluations of text"),
        "bits_per_byte": Metric("bits", "loss per byte of text; by `research evaluate`"),
        "byte_perplexity": Metric("bytes", "exponential of the loss per byte of text"),
        "word_perplexity": Metric("words", "exponential of the loss per word of text"),
        "gradient_norm": Metric("", "norm of the gradient, before it is clipped"),
        "gradient_norm_mean": Metric("", "its mean in the steps since the last logged one"),
        "gradient_norm_min": Metric("", "its lowest value in these steps"),
        "gradient_norm_max": Metric("", "its highest value in these steps"),
        "parameter_norm": Metric("", "norm of all parameters, after the step"),
        "batches_skipped": Metric("batches", "skipped so far, by --optimizer.skip-non-finite"),
        "held_out_skipped": Metric("examples", "held-out examples of a stream, skipped so far"),
        "learning_rate": Metric("", "learning rate of the step"),
        "seconds": Metric("s", "time since the run began, without the time between its parts"),
        "tokens_per_second": Metric("tokens/s", "speed since the last logged step, for text"),
        "examples_per_second": Metric("examples/s", "the same for other data"),
        "mfu": Metric("share", "model FLOPs per second, of the devices' peak, if that is known"),
        "goodput": Metric("share", "of the time so far without starts, saves and repeated steps"),
        "data_wait_seconds": Metric("s", "mean time per step in which the run waited for data"),
    },
    "With --run.log-layers": {
        "parameter_norm/LAYER": Metric("", "norm of a layer's parameters, after the step"),
        "gradient_norm/LAYER": Metric("", "norm of a layer's gradient, before it is clipped"),
        "update_norm/LAYER": Metric("", "norm of the change of a layer's parameters in the step"),
        "gradient_variance": Metric("", "estimated variance of an example's gradient, tr Σ"),
        "gradient_signal": Metric("", "estimated squared norm of the true gradient; may be < 0"),
        "gradient_noise_scale": Metric("examples", "ratio of the moving averages of these two"),
    },
    "With --run.tasks": {
        "TASK/METRIC": Metric("", "score of lm_eval, such as hellaswag/acc; only in evaluations"),
    },
    "Several processes": {
        "slowest_process": Metric("", "number of the process that waits longest for its data"),
        "step_seconds_N": Metric("s", "mean time of a step of process N"),
        "data_wait_seconds_N": Metric("s", "mean time per step in which process N waits for data"),
    },
    "Communication": {
        "bytes_sent": Metric("bytes", "sent by a replica in this step, or by worker and server"),
        "bytes_sent_total": Metric("bytes", "the same for all steps so far"),
        "messages_sent_total": Metric("messages", "sent so far, counted like the bytes"),
        "distance_before_exchange": Metric("", "distance of replicas after a step's local update"),
        "consensus_distance": Metric("", "root mean square distance of replicas from their mean"),
        "spectral_gap": Metric("", "least share by which gossip reduces differences in a step"),
        "replicas_dropped": Metric("replicas", "excluded so far, since a gradient was not finite"),
    },
    "Asynchronous workers": {
        "virtual_seconds": Metric("s", "simulated time since the run began"),
        "staleness": Metric("updates", "number of updates that this step's gradient has missed"),
        "staleness_mean": Metric("updates", "mean number of updates that a gradient has missed"),
        "staleness_maximum": Metric("updates", "largest number of updates that one has missed"),
        "staleness_N": Metric("gradients", "that have missed N updates, or N to the next number"),
        "merges": Metric("merges", "number of times that the server has merged updates"),
        "pushes_refused": Metric("gradients", "refused by the server, since they were too stale"),
        "pushes_duplicate": Metric("gradients", "delivered twice, and counted once"),
        "pushes_revoked": Metric("gradients", "of workers that were given up before"),
        "workers_lost": Metric("workers", "number of times that a worker has died or hung"),
    },
    "Federated learning": {
        "clients": Metric("clients", "that answered in this round"),
        "clients_dropped": Metric("clients", "that failed, or sent numbers that are not finite"),
        "clients_not_finite": Metric("clients", "of this round that sent such numbers"),
        "groups": Metric("groups", "of clients whose sums the server got in this round"),
        "byzantine": Metric("clients", "of this round that simulate an attack"),
        "backdoor_success": Metric("share", "of marked images that get the attacker's label"),
        "clients_evaluated": Metric("clients", "that have examples in the evaluated split"),
        "clients_without_examples": Metric("clients", "that have none"),
        "clients_absent": Metric("clients", "that are sites, and have not answered"),
        **SPREAD,
    },
    "Differential privacy": {
        "epsilon": Metric("", "privacy budget ε that is spent so far"),
        "delta": Metric("", "δ for which this ε holds"),
        "epsilon_holds": Metric("", "0 if ε does not hold (see guarantee.json); else not logged"),
        "clip_norm": Metric("", "largest norm of an example's gradient in this step"),
        "share_clipped": Metric("share", "of the step's examples whose gradient was clipped"),
        "examples_drawn": Metric("examples", "in the batch of this step; keep it secret"),
        "examples_dropped": Metric("examples", "left out so far, since they were not finite"),
        "examples_not_finite": Metric("examples", "that clients have left out in this round"),
    },
    "Ensembles": {
        "loss_lowest": Metric("nats", "loss of the best member"),
        "loss_highest": Metric("nats", "loss of the worst member"),
        "members_frozen": Metric("members", "that stopped, since their loss was not finite"),
        "first_frozen": Metric("steps", "before the first member stopped; -1: none did"),
    },
    "Mixtures of experts": {
        "balance_loss": Metric("nats", "penalty for experts that are not equally busy"),
        "router_z_loss": Metric("nats", "penalty for large logits of the router"),
        "router_entropy": Metric("nats", "mean entropy of the router's choice"),
        "expert_load_max": Metric("times", "load of the busiest expert, in even shares"),
        "dropped_share": Metric("share", "of tokens that an expert had no place for"),
    },
}
"""All metrics by topic. N in a name is a number."""


def metric(name: str) -> Metric | None:
    """Returns the unit and meaning of a metric in `metrics.jsonl`, or None for one that is new."""
    if re.match(r"validation_.+/", name):
        name = "TASK/METRIC"
    name = re.sub(r"_norm/.*", "_norm/LAYER", re.sub("^(validation|training)_", "", name))
    name = re.sub(r"_\d+$", "_N", name)
    return next((topic[name] for topic in METRICS.values() if name in topic), None)
