"""A data set of a user's own examples, from arrays, a sequence or a stream.

In a private run, no example changes another one, its split, or the number of classes.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from research.data.dataset import SPLITS, Dataset, LabeledArrays, NaturalClients, Scaled, Scaling
from research.data.files.finder import Partial
from research.data.loading import ignored_label
from research.data.privacy_units import (
    CLASSES,
    SCALING,
    SPLIT,
    Units,
    hashes_of,
    hashes_of_clients,
    hashes_of_persons,
    numbered,
    one_of_each,
)
from research.data.schema import Classes, Schema
from research.data.schema.private import RARE_CLASSES, SIGNIFICANT, Noise, private_counts
from research.data.source import Example, Source, as_bytes, failure, map_arrays, read_rows, size_of
from research.data.splits import Part, Splits, split_examples
from research.data.stream_kinds import is_stream
from research.data.stream_splits import hold_out
from research.data.streams import MAX_BYTES, MAX_EXAMPLES, NO_SIZE, Stream, settled
from research.data.user_examples import (
    ArrayExamples,
    AsGiven,
    Fingerprint,
    Preparation,
    Prepared,
    SequenceExamples,
    Transform,
    collect,
    count,
    describe_arrays,
    digest_of,
    fingerprint,
    is_sequence,
    leaves,
    num_classes,
    read_in_turn,
    sample,
    seeding,
    specification_of,
    to_arrays,
    with_target_type,
)
from research.errors import UserError

MAX_CHANNELS = 4
"""Maximum size of an image's last dimension that is taken for its channels."""
PERSONS = "persons"
"""Stands for the column of persons in the schema of arrays."""
SCALE_OF_BYTES = 127.5, 63.75
"""Mean and deviation that cost no privacy: a half and a quarter of the range."""
CHUNK = 4096
"""Number of examples that are read or converted to float64 together."""


def own_dataset(
    train: Any,
    validation: Any = 0.1,
    test: Any = 0.0,
    name: str = "own data",
    clients: Any = None,
    classes: int | None = None,
    persons: Any = None,
    schema: Schema | None = None,
    *,
    transform: Transform | None = None,
    evaluation_transform: Transform | None = None,
    inputs: str | Sequence[str] = (),
    target: str = "",
    epochs: int = 1,
    batched: bool = False,
) -> Dataset:
    """Returns a data set of your own examples, for the method `load` of a class of your own.

    Whole numbers in y are classes, floats are values to predict, and booleans are several labels.
    Targets with the label -1 or -100 do not count. If x is an array of bytes, such as the pixels of
    images, it is standardized with the mean and the standard deviation of the training examples.

    A sequence may augment its examples at random. The run then says what it cannot repeat exactly.
    In contrast, a `transform` repeats exactly.

    Args:
        train: arrays, as `(x, y)` or a dict, or a dict with the arrays of each client. It can also
            be a sequence of examples that are read when needed, or a stream. A stream is a grain
            `IterDataset`, a streaming Hugging Face data set, a PyTorch DataLoader, or a function
            that returns an iterator.
        validation: examples in the same form, or a share of the training examples.
        test: the same for the test split.
        name: name of the data in the run's summary and in errors.
        clients: the client of each training example.
        classes: number of classes (None: the largest label plus 1).
        persons: the person of each training example. A held-out share takes whole persons, and
            these are the unit of privacy.
        schema: the schema of a private run.
        transform: `transform(example, generator)` changes each training example. The NumPy
            generator is seeded by (seed, epoch, index).
        evaluation_transform: the same for validation and test examples, seeded by the index alone.
        inputs: names of the columns that the model reads after the transform, such as those of a
            Hugging Face data set.
        target: name of the column that the model predicts.
        epochs: maximum number of passes over a stream.
        batched: whether a stream yields batches. That is known of DataLoaders and of grain.

    Returns:
        A `Dataset` with the three splits.

    Raises:
        UserError: with names and shapes, if the examples do not fit together.

    Example:
        >>> import numpy as np
        >>> from research.data import own_dataset
        >>> x = np.random.default_rng(0).normal(size=(100, 4))
        >>> data = own_dataset((x, np.arange(100) % 3), validation=0.2)
        >>> len(data.train) + len(data.validation), data.specification.outputs
        (100, 3)
    """
    stated, dropped = schema or Schema(), tuple[str, ...]()
    is_private = stated.split == "record"
    names_of_inputs = (inputs,) if isinstance(inputs, str) else tuple(inputs)
    preparation = Preparation(transform, evaluation_transform, names_of_inputs, target)
    given = GivenExamples(train, validation, test, preparation, epochs, batched)
    splits = given.splits(clients, persons, is_private)
    if is_estimated := classes is None and bool(names := getattr(stated.targets, "names", ())):
        classes = len(names)
        splits, dropped = without_rare_classes(splits, classes)
    has_test = splits.test is not splits.validation
    parts = [splits.train.examples, splits.validation.examples]
    parts += [splits.test.examples] if has_test else []
    sources = given.sources(parts, is_private)
    example = _check_same_arrays(sources, transform is not None)
    known = [part if isinstance(part, dict) else sample(part) for part in parts]
    couplings = list(getattr(train, "couplings", ()))
    couplings += stated.couplings_of_persons("" if persons is None else PERSONS)
    has_bytes = isinstance(sources[0], LabeledArrays) and sources[0].inputs.dtype == np.uint8
    if (has_bytes or as_bytes(sources[0])) and not is_private:
        couplings.append(SCALING)
    units = None
    if (hashes := splits.train.hashes) is not None:
        units = (
            Units("example", "", hashes) if persons is None else Units.of_persons(PERSONS, hashes)
        )
    elif _has_shares(validation, test):
        couplings.append(SPLIT)
    labels: list[Any] = [part.get("targets") for part in known]
    if "targets" not in example or example["targets"].dtype.kind in "bf":
        classes = None
    elif classes is None and given.labels:
        classes = len(given.labels)
    elif classes is None:
        labels = [x.head["targets"] if isinstance(x, Stream) else x.targets for x in sources]
        if isinstance(sources[0], Stream):
            classes = max(int(max(each.max() for each in labels)), 1) + 1
            given.notes.append(
                f"the first examples of the stream and the held-out ones have {classes} classes: "
                "--data.classes states their number"
            )
        else:
            classes = num_classes(*labels)
        couplings.append(CLASSES)
    specification = specification_of(example, classes)
    if classes is not None:
        specification = replace(specification, ignored=ignored_label(*labels))
    fingerprints = [*map(given.fingerprint, SPLITS, parts, known)]

    def joined(digests: Iterable[str]) -> str:
        sizes = [size_of(source) for source in sources]
        if isinstance(sources[0], Stream):  # as in the digests of stored runs
            sizes[1:] = [a or b for a, b in zip(sources[0].nominal_sizes, sizes[1:], strict=False)]
        text = "".join([str(sizes), *digests, "" if units is None else units.digest])
        return hashlib.sha256(text.encode()).hexdigest()

    is_random = any(each.random for each in fingerprints)
    is_split_by_content = units is not None and persons is None
    data = Dataset(
        name=name,
        train=sources[0],
        validation=sources[1],
        test=sources[-1],
        specification=specification,
        unit="tokens" if _is_text(example) else "examples",
        tokenizer=None,
        digest=joined(each.digest for each in fingerprints),
        earlier_digest=joined(map(digest_of, known)) if is_random else "",
        test_is_validation=not has_test,
        clients=splits.clients,
        couplings=tuple(couplings),
        dropped=dropped,
        notes=(
            *splits.notes,
            *given.notes,
            *_describe_randomness(fingerprints, is_split_by_content),
        ),
        labels=given.labels if len(given.labels) == classes else (),
        units=units,
        is_transformed=evaluation_transform is not None,
    )
    if not is_private:
        return data
    found: Any = data.schema
    targets = found.targets
    if isinstance(targets, Classes) and is_estimated:
        origin: Any = getattr(stated.targets, "origin", "private")
        targets = replace(targets, origin=origin)
    return replace(data, schema=replace(stated, inputs=found.inputs, targets=targets))


def _check_same_arrays(sources: list[Any], has_transform: bool) -> Example:
    """Returns a training example. Raises UserError if those of other splits have other arrays."""
    example, *others = (
        map_arrays(lambda array: array[0], x.sample()) if isinstance(x, Stream) else x[0]
        for x in sources
    )
    for split, other in zip(SPLITS[1:], others, strict=False):
        if describe_arrays(other) != describe_arrays(example):
            raise UserError(
                f"an example of {split} has {describe_arrays(other)}, but one of train has "
                f"{describe_arrays(example)}: all splits need the same arrays"
                + ", so add or change `evaluation_transform`"
                * has_transform
            )
    return example


class GivenExamples:
    """The three splits as a user gives them, and their way to sources."""

    def __init__(
        self, train: Any, validation: Any, test: Any, steps: Preparation, epochs: int, batched: bool
    ):
        self.notes: list[str] = []
        self._steps, self._has_shares = steps, _has_shares(validation, test)
        self._batched, self._epochs, self._has_images = batched, epochs, False
        self._forms: dict[str, Any] = {}  # of the arrays that are still to be transformed
        self._fingerprints: dict[str, Fingerprint] = {}
        self.labels: tuple[str, ...] = ()
        """Names of the classes, if a Hugging Face data set has them."""
        if steps.target and isinstance(features := getattr(train, "features", None), Mapping):
            self.labels = tuple(getattr(features.get(steps.target), "names", ()))
        self._values = [*map(self._opened, SPLITS, (train, validation, test))]
        if (epochs != 1 or batched) and not isinstance(self._values[0], Stream):
            raise UserError(
                "--data.epochs and --data.batched are for streams, such as a function that returns "
                "an iterator: leave them out, and set the length with --run.steps"
            )
        if steps.transform is not None and steps.evaluation_transform is None:
            self.notes.append("held-out examples are not transformed: see `evaluation_transform`")

    def _opened(self, split: str, value: Any) -> Any:
        """Returns arrays, a share, a prepared sequence, or the stream of training examples."""
        if isinstance(value, Mapping) and hasattr(value, "push_to_hub"):
            raise UserError(f"{split} has the splits {[*value]}: give one, such as data['train']")
        is_batches = self._batched and is_sequence(value) and isinstance(value, Iterable)
        value, steps = settled(value, split), self._steps
        if is_stream(value) or is_batches:
            stream = Stream(value, split, self._batched, self._epochs)
            [first] = stream.first(1)
            stream.preparation = self._steps_of(split, first)
            return stream if split == "train" else self._collected(split, stream)
        if not steps or isinstance(value, int | float):
            return value
        has_transform = replace(steps, inputs=(), target="")
        if isinstance(value, Mapping) and has_transform and (steps.inputs or steps.target):
            value = ArrayExamples(map_arrays(np.asarray, value))  # the columns are chosen later
        if not is_sequence(value):
            self._forms[split] = value = steps.columns(value)
            return value
        if not (hasattr(value, "__getitem__") or isinstance(value, Iterable)):
            return value  # it is refused later
        value = value if hasattr(value, "__getitem__") else list(value)
        if not len(value):
            raise UserError(f"{split} has no examples")
        try:
            first = value[0]
        except Exception as error:
            raise failure(error, f"{split}: example 0") from error
        return Prepared(value, self._steps_of(split, first))

    def _steps_of(self, split: str, first: Any) -> Preparation:
        if split != "train":
            return self._steps
        self._has_images |= self._steps.has_images(first)
        return self._steps.for_training(first, self._has_shares, self.notes)

    def _collected(self, split: str, stream: Stream) -> Example:
        """Returns the held-out examples of a stream, in memory."""
        arrays = stream.collected(MAX_EXAMPLES + 1)
        if count(arrays) > MAX_EXAMPLES or sum(x.nbytes for _, x in leaves(arrays)) >= MAX_BYTES:
            arrays = map_arrays(lambda array: array[:MAX_EXAMPLES], arrays)
            cause = f"{split} has only the first {count(arrays):,} examples of its stream"
            self.notes.append(Partial(f"{cause}: give a list of the examples to evaluate"))
        if stream.fingerprint.random:
            self._fingerprints[split] = stream.fingerprint
        return arrays

    def splits(self, clients: Any, persons: Any, is_private: bool) -> Splits:
        """Returns the splits. Raises UserError for a stream with clients, persons or privacy."""
        train, *held_out = self._values
        if not isinstance(train, Stream):
            return own_splits(train, held_out[0], held_out[1], clients, persons, is_private)
        if is_private or clients is not None or persons is not None:
            raise UserError(NO_SIZE)
        shares = [float(value) if isinstance(value, int | float) else 0.0 for value in held_out]
        drawn = hold_out(train, *shares) if any(shares) else [None, None]
        parts: list[Any] = []
        for split, value, arrays in zip(SPLITS[1:], held_out, drawn, strict=True):
            if arrays is not None:
                self.notes.append(f"{split} has {count(arrays):,} of the stream's first examples")
                self._fingerprints[split] = train.fingerprint
            elif not isinstance(value, int | float):
                value = collect(value, split)
                if is_sequence(value):
                    arrays = SequenceExamples(value, split)  # type: ignore[assignment]
                else:
                    arrays = with_target_type(to_arrays(value, split))
            parts.append(None if arrays is None else Part(arrays))
        if train.held_out:
            self.notes.append(
                "training skips all exact copies of held-out examples (see held_out_skipped): a "
                "stream that repeats and augments by itself needs separate validation examples"
            )
        if parts[0] is None:
            raise UserError("--data.validation is 0, but a run needs validation examples: add some")
        return Splits(Part(train), parts[0], parts[1] or parts[0], None)

    def sources(self, parts: list[Any], is_private: bool) -> list[Any]:
        """Returns the source of each split. Images are standardized."""
        steps, train = replace(self._steps, inputs=(), target=""), parts[0]
        if not (steps or self._has_images or isinstance(train, Stream)):
            return _to_sources(parts, is_private)
        sources: list[Any] = [
            ArrayExamples(part) if isinstance(part, dict) else part for part in parts
        ]
        for number, (split, value, part) in enumerate(
            zip(SPLITS, self._values, parts, strict=False)
        ):
            form = self._forms.get("train" if isinstance(value, int | float) else split)
            if form is None or (steps.evaluation_transform is None and number) or not steps:
                continue
            by_client = isinstance(form, Mapping) and isinstance(next(iter(form.values())), tuple)
            examples = AsGiven(part, () if by_client else form)
            own = steps if number else steps.for_training(examples[0], self._has_shares, self.notes)
            sources[number] = SequenceExamples(Prepared(examples, own), split)
            if own.evaluation_transform is None and examples.targets is not None:
                sources[number].targets = examples.targets
        images = sample(sources[0])["inputs"]
        original: Any = train["inputs"] if isinstance(train, dict) else None
        has_bytes = getattr(original, "dtype", None) == np.uint8 and {*train} == {
            "inputs",
            "targets",
        }
        if getattr(images, "dtype", None) != np.uint8 or not (has_bytes or self._has_images):
            return sources
        is_alike = original is not None and original.shape[1:] == images.shape[1:]
        scale = SCALE_OF_BYTES if is_private else statistics(original if is_alike else images)
        scaling = Scaling(images.shape[1:], *scale)
        if isinstance(train, Stream):
            train.scaling = scaling

        def fits(source: Any) -> bool:  # other sources are refused later
            inputs: Any = None if isinstance(source, Stream) else source[0]["inputs"]
            return (
                getattr(inputs, "dtype", None) == np.uint8 and np.shape(inputs) == images.shape[1:]
            )

        return [Scaled(source, scaling) if fits(source) else source for source in sources]

    def fingerprint(self, split: str, part: Any, known: Example) -> Fingerprint:
        """Returns the fingerprint of a split, of which `known` has all or some examples."""
        if isinstance(part, Stream):
            return part.fingerprint
        if isinstance(part, dict):
            return self._fingerprints.get(split) or Fingerprint(digest_of(part))
        if (found := fingerprint(part, known)).random:
            read_in_turn(part)  # so that a program that seeds its generators repeats its run
        return found


def _describe_randomness(fingerprints: list[Fingerprint], is_split_by_content: bool) -> list[str]:
    """Returns sentences about what a run cannot repeat, given the fingerprint of each split."""
    effects = ["a resumed or repeated run sees other ones", *["each evaluation differs"] * 2]
    sentences = [
        f"the {split} examples have random {', '.join(each.random)}, so {effect}"
        for split, each, effect in zip(SPLITS, fingerprints, effects, strict=False)
        if each.random
    ]
    if is_split_by_content and fingerprints[0].unseeded:
        sentences.append(
            "this private run cannot be resumed or evaluated, because random contents decide its "
            "split: give separate validation examples, or keep the generator in the sequence"
        )
    elif unseeded := sorted({name for each in fingerprints for name in each.unseeded}):
        sentences.append(
            f"the generator of the {', '.join(unseeded)} cannot be seeded, so the check for "
            "changed data sees only the rest of the examples, and the sequence's NumPy arrays"
        )
    return sentences


def own_splits(
    train: Any, validation: Any, test: Any, clients: Any, persons: Any, is_private: bool
) -> Splits:
    """Returns the splits. In a private run, or with `persons`, each unit decides its own one."""
    is_lazy = is_sequence(train) and not isinstance(train, list)
    if persons is None and not (is_private and (_has_shares(validation, test) or not is_lazy)):
        return split_examples(train, validation, test, clients)
    return split_examples(train, validation, test, clients, lambda p: hashes_of_units(p, persons))


def _has_shares(*held_out: Any) -> bool:
    return any(isinstance(share, int | float) and share for share in held_out)


def _to_sources(parts: list[Any], is_private: bool) -> list[Any]:
    """Returns the source of each split. The first one is for training, and has the statistics."""
    train = parts[0]
    inputs: Any = train.get("inputs") if isinstance(train, dict) else None
    has_floats = isinstance(inputs, np.ndarray) and inputs.dtype.kind == "f"
    has_bytes = isinstance(inputs, np.ndarray) and inputs.dtype == np.uint8
    if not (has_floats or has_bytes) or set(train) != {"inputs", "targets"}:
        return [ArrayExamples(part) if isinstance(part, dict) else part for part in parts]
    scale: Any = 0.0, 1.0
    if has_bytes:
        scale = SCALE_OF_BYTES if is_private else statistics(inputs)
    return [LabeledArrays(part["inputs"], part["targets"], *scale) for part in parts]


def statistics(inputs: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns the mean and standard deviation of `inputs` `[examples, ...]`.

    Each feature of a table, and each channel of an image, has its own. The standard deviation of a
    constant feature is 1.
    """
    has_channels = inputs.ndim == 2 or (inputs.ndim > 3 and inputs.shape[-1] <= MAX_CHANNELS)
    axes = tuple(range(inputs.ndim - 1)) if has_channels else None
    weights = [len(inputs[start : start + CHUNK]) for start in range(0, len(inputs), CHUNK)]

    def mean_of(function: Any) -> np.ndarray:
        chunks = (inputs[start : start + CHUNK] for start in range(0, len(inputs), CHUNK))
        means = [function(chunk.astype(np.float64)).mean(axis=axes) for chunk in chunks]
        return np.average(means, axis=0, weights=weights)

    mean = mean_of(lambda values: values)
    deviation = np.sqrt(mean_of(lambda values: (values - mean) ** 2))
    return mean, np.where(deviation > 0, deviation, 1.0)


def _is_text(example: Example) -> bool:
    """Returns whether the example has tokens, and a token for each of them as its target."""
    inputs, targets = example["inputs"], example.get("targets")
    arrays = (np.ndarray, np.generic)
    return (
        isinstance(inputs, arrays)
        and isinstance(targets, arrays)
        and inputs.dtype.kind == targets.dtype.kind == "i"
        and inputs.ndim == 1
        and inputs.shape == targets.shape
    )


def hashes_of_units(part: Part, persons: Any) -> np.ndarray:
    """Returns the hash of each example's person, or of its content if `persons` is None.

    Raises UserError unless each example has a person.
    """
    if persons is None:
        return numbered(_contents(part), part.owners)
    names = np.asarray(persons).astype(str)
    if names.shape != (len(part),) or np.isin(names, ("", "nan", "None", "<NA>")).any():
        raise UserError(
            f"persons has shape {names.shape}, but must have one name or number for each of the "
            f"{len(part)} training examples, and no missing one"
        )
    return hashes_of_persons(names.tolist())


def _contents(part: Part) -> np.ndarray:
    """Returns a hash of each example's arrays, uint64 `[examples]`."""
    hashes, source = [], part.examples
    is_random = not isinstance(source, dict) and bool(fingerprint(source, sample(source)).random)
    for start in range(0, len(part), CHUNK):
        chunk = part.select(np.arange(start, min(start + CHUNK, len(part))))
        rows = chunk.examples
        if not isinstance(rows, dict):
            rows = _seeded_rows(rows) if is_random else read_rows(rows, np.arange(len(chunk)))
        arrays = [array for _, array in sorted(leaves(rows), key=lambda leaf: leaf[0])]
        contents = (b"".join(array[i].tobytes() for array in arrays) for i in range(len(chunk)))
        hashes.append(hashes_of(contents))
    return np.concatenate(hashes)


def _seeded_rows(source: Source) -> Example:
    """Returns all examples, each from the same seed. So none depends on those before it."""
    examples = []
    with seeding(source) as seed:
        for index in range(len(source)):
            seed()
            examples.append(source[index])
    return map_arrays(lambda *arrays: np.stack(arrays), *examples)


def largest_labels(part: Part) -> np.ndarray | None:
    """Returns the largest class of each example, `[examples]`, or None if there are no classes."""
    examples: Any = part.examples
    targets = (examples if isinstance(examples, dict) else examples[0]).get("targets")
    if getattr(targets, "dtype", np.dtype(float)).kind not in "iu":
        return None
    targets = examples["targets"] if isinstance(examples, dict) else examples.targets
    return targets.reshape(len(part), -1).max(axis=1)


def with_private_classes(schema: Schema, splits: Splits, has_persons: bool, noise: Noise) -> Schema:
    """Returns `schema` with the classes up to the largest frequent one.

    The classes stay open unless they cover nearly all examples. Only noisy counts decide this.
    """
    part = (splits.train, splits.validation)[noise.split]
    if (labels := largest_labels(part)) is None:
        return schema
    units = part.hashes if has_persons and noise.sample == "units" else None
    if noise.sample == "clients" and splits.clients is not None:
        units = hashes_of_clients(splits.clients.names, splits.clients.train)
    if units is not None:
        labels = labels[one_of_each(units, _contents(part))]
    frequent = private_counts(map(str, labels[labels >= 0]), noise.part("names", 0.75))
    number, classes = max([1, *map(int, frequent)]) + 1, Classes()
    of_others = noise.part("others", 0.25)
    others = of_others.added(float(np.count_nonzero(labels >= number)))
    if frequent and others <= SIGNIFICANT * of_others.multiplier:
        classes = Classes("", tuple(map(str, range(number))), noise.origin)
    return noise.recorded(replace(schema, targets=classes), PERSONS * has_persons)


def without_rare_classes(splits: Splits, classes: int) -> tuple[Splits, tuple[str, ...]]:
    """Returns the examples whose labels are below `classes`, and a sentence about the others."""
    has_test = splits.test is not splits.validation
    before = [splits.train, splits.validation, *([splits.test] if has_test else [])]
    labels: list[Any] = [largest_labels(part) for part in before]
    if not (rare := sum(np.count_nonzero(own >= classes) for own in labels)):
        return splits, ()
    kept = (np.flatnonzero(own < classes) for own in labels)
    parts: list[Any] = [part.select(own) for part, own in zip(before, kept, strict=True)]
    parts = [parts[0], parts[1], parts[-1]]
    clients = splits.clients
    if clients is not None:
        clients = NaturalClients(clients.names, *(part.owners for part in parts))
    sentence = f"{rare:,} examples {RARE_CLASSES.replace('name all', 'give their number')}"
    return Splits(parts[0], parts[1], parts[2], clients, splits.notes), (sentence,)
