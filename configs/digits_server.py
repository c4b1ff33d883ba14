"""Eight workers around a parameter server, with adaptive delay compensation (Zheng et al. 2017), on
scikit-learn's 8 × 8 digits: no download.

    research train configs/digits_server.py
    research train configs/digits_server.py --algorithm async-sgd       without compensation
    research train configs/digits_server.py --algorithm synchronous     one worker

The run has 20 epochs and takes some seconds. Expect a validation loss of 0.083 (0.059 to 0.096 over
5 seeds) and an accuracy of 96.8 %. With async-sgd the loss is 0.475 (0.251 to 0.763) and the
accuracy 84.7 %. One worker reaches 0.067 (0.059 to 0.076) and 97.3 %.

These are the mean validation losses of 5 seeds, on an AMD EPYC. Stable runs differ by about 0.03
between seeds. λ is `--algorithm.compensation`, and `--algorithm.compensation-decay None` keeps it
constant. The last row is this config.

    learning rate                          0.2      0.3      0.4
    one worker                             0.074    0.067    0.066
    4 workers: async-sgd                   0.075    0.073    0.085
               staleness-aware-sgd         0.107    0.090    0.082
               dc-asgd, λ = 1, constant    0.076    0.067    0.080
               dc-asgd, λ = 2, adaptive    0.076    0.069    0.073
    8 workers: async-sgd                   0.093    0.475    1.544
               staleness-aware-sgd         0.172    0.137    0.117
               dc-asgd, λ = 1, constant    0.097    0.332    1 seed diverges
               dc-asgd, λ = 2, adaptive    0.080    0.083    2 seeds diverge
"""

from research import SGD, Experiment, ImagesConfig, MLPConfig, RunConfig
from research.algorithms import DelayCompensatedSGD, LogNormalDurations

experiment = Experiment(
    model=MLPConfig(widths=(64,)),
    data=ImagesConfig(name="digits", batch=32),
    algorithm=DelayCompensatedSGD(
        workers=8,
        durations=LogNormalDurations(spread=0.2),
        compensation=2,
        compensation_decay=0.95,
    ),
    optimizer=SGD(learning_rate=0.3, clip=None),
    run=RunConfig(steps=900, log_every=50, evaluate_every=300, checkpoint_every=300),
)
