"""A site's training by scikit-learn, for a linear model with two classes.

    research federate join FOLDER --data my_patients.csv --trainer scripts/sklearn_trainer.py:train

For two classes, scikit-learn has one output where our model has two. So it trains their difference.
"""

import numpy as np
from sklearn.neural_network import MLPClassifier


def train(parameters, round):
    """Trains the difference of the two outputs by logistic regression."""
    model = MLPClassifier((), solver="sgd", momentum=0, alpha=0)
    # Both outputs move, so their difference moves twice as far.
    model.learning_rate_init = 2 * round.learning_rate
    first = round.batches[0]
    model.partial_fit(first["inputs"], first["targets"], classes=[0, 1])  # creates the arrays
    arrays = {"output/kernel": model.coefs_[0], "output/bias": model.intercepts_[0]}
    for name, array in arrays.items():
        array[...] = np.diff(parameters[name])
    examples, loss_sum, correct = 0, 0.0, 0
    for batch in round.batches:
        inputs, labels = batch["inputs"], batch["targets"]
        correct += np.sum(model.predict(inputs) == labels)
        model.partial_fit(inputs, labels)
        examples += len(labels)
        loss_sum += len(labels) * model.loss_
    new = {
        name: old + (arrays[name] - np.diff(old)) * [-0.5, 0.5] for name, old in parameters.items()
    }
    return new, examples, {"loss": loss_sum / examples, "accuracy": correct / examples}
