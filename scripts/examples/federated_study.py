"""Compares FedAvg with SCAFFOLD on IID and non-IID clients, over several seeds: `sweep`.

    python scripts/examples/federated_study.py

It also draws runs/federated_study.png, and downloads nothing. On a CPU, the 12 runs took 70 s.
Non-IID clients cost FedAvg more than SCAFFOLD, at this one learning rate. The table has the
validation loss and accuracy of three seeds, with 95 % confidence intervals:

    | FedAvg on IID | 3 | 0.09862 ± 0.01815 | 0.9611 ± 0.0138 |
    | SCAFFOLD on IID | 3 | 0.08277 ± 0.01768 | 0.9722 ± 0.0138 |
    | FedAvg on non-IID | 3 | 0.4217 ± 0.0767 | 0.8833 ± 0.0138 |
    | SCAFFOLD on non-IID | 3 | 0.1859 ± 0.0507 | 0.9426 ± 0.0347 |
"""

import research
from research.algorithms import FedAvg, Scaffold
from research.data import IID, Dirichlet

ALGORITHMS = {"FedAvg": FedAvg, "SCAFFOLD": Scaffold}
PARTITIONS = {
    "IID": IID(num_clients=20),
    "non-IID": Dirichlet(num_clients=20, alpha=0.1),  # most clients have only a few labels
}


def main(rounds=30, seeds=(0, 1, 2)):
    """Trains the runs that are still missing, and prints their table."""
    experiment = research.Experiment(
        model=research.MLPConfig(widths=(32,)),
        data=research.ImagesConfig(name="digits", batch=16),  # the batch of a client's local step
        optimizer=research.SGD(learning_rate=0.1, schedule="constant", clip=None),
        run=research.RunConfig(steps=rounds, log_every=5, evaluate_every=5),
    )
    variants = {}
    for partition_name, partition in PARTITIONS.items():
        for name, algorithm in ALGORITHMS.items():
            method = algorithm(partition=partition, clients_per_round=4, local_epochs=5)
            variants[f"{name} on {partition_name}"] = experiment.replace(algorithm=method)

    table = research.sweep(variants, "runs/federated_study", seeds=seeds)
    print(table.to_markdown())
    research.plot_runs("runs/federated_study", "validation_loss").save("runs/federated_study.png")


if __name__ == "__main__":
    main()
