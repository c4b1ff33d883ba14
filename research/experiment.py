"""The typed description of a run: model, data, optimizer, algorithm, mesh and length.

A config is a Python file with `experiment = Experiment(...)`. A notebook builds the same object.
It is immutable, can be stored as JSON, and needs no devices.

`research` and stored configs import the losses and the optimizers from this file.
"""

import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any

import optax
from flax import nnx

from research.algorithms import Algorithm, Synchronous
from research.algorithms.own_loss import (
    CountingTreeLoss,
    TreeLoss,
    TreeModel,
    arguments_of,
)
from research.base import Tree
from research.base.configuration import (
    Find,
    changed_fields,
    check,
    check_texts,
    choices,
    field_types,
    from_json,
    is_shipped,
    normalized,
    option_name,
    to_json,
    with_settings,
)
from research.base.file_status import exists, is_dir
from research.base.meanings import (
    CALLBACK,
    EXAMPLES,
    KERNEL,
    MESH,
    OBSERVER,
    PLACEMENT,
    declare,
)
from research.base.paths import expand_homes, find_config
from research.base.piecewise import Piecewise
from research.base.run_config import RunConfig
from research.base.user_code.modules import load_file
from research.data import (
    ArraysConfig,
    CSVConfig,
    DataConfig,
    ImageFolderConfig,
    ImagesConfig,
    ParquetConfig,
    SyntheticConfig,
    TableConfig,
    TextConfig,
)
from research.data.corpus import TokensConfig
from research.data.distillation import Distillation
from research.data.tables.labeled_texts import LabeledTextConfig
from research.data.texts.chat import ChatConfig
from research.data.texts.preferences import PreferenceConfig
from research.data.trees import TreeData, form_of
from research.errors import UserError
from research.losses import (  # noqa: F401
    AbsoluteError,
    BinaryCrossEntropy,
    Contrastive,
    CrossEntropy,
    Loss,
    LossFunction,
    ObjectiveFunction,
    SquaredError,
)
from research.migrations.retired_settings import without_retired
from research.models import (
    CifarResNetConfig,
    CNNConfig,
    LinearConfig,
    LSTMConfig,
    MLPConfig,
    ResNetConfig,
    TransformerConfig,
)
from research.models.classifiers import (
    BertConfig,
    ImageClassifierConfig,
    ImageNetResNetConfig,
    ViTConfig,
)
from research.models.huggingface.classifiers import read_classifier, read_preprocessing
from research.models.huggingface.config_json import NoPort
from research.models.huggingface.families import FAMILIES, read_config
from research.models.huggingface.hub import check_preprocessing, find_model
from research.models.huggingface.tensors import check_folder, read_json
from research.models.specification import Specification
from research.models.wrapping.compute import ComputeConfig, in_one_place, shares_settings
from research.models.wrapping.lora import Head, LoRA
from research.optimizers import (  # noqa: F401
    LAMB,
    SGD,
    SOAP,
    Adagrad,
    Adam,
    AdamW,
    Lion,
    Muon,
    Optax,
    Optimizer,
    OwnOptimizer,
    OwnScheduledOptimizer,
    Shampoo,
    Yogi,
    as_optimizer,
)
from research.optimizers.any_optax import FinishedOptimizer
from research.parallel.pipelines.schedules import PipelineConfig
from research.parallel.rewrites.order import OFFLOADING, RewriteSettings
from research.parallel.spmd.mesh import MeshConfig
from research.parallel.weight_rules.sharding_rules import ShardingConfig
from research.pytorch.hub.configs import (
    ConvertedConfig,
    ConvertedImageConfig,
    ConvertedTextConfig,
    converted_config,
)
from research.recipe import ModelConfig
from research.recipe.mup import MuP
from research.recipe.objectives import Turn


@dataclass(frozen=True)
class HuggingFace:
    """A model of Hugging Face with its weights and its tokenizer.

    An experiment replaces it by the config with the same form, and takes the initial weights and
    the tokenizer or the preprocessing of images from it.
    """

    place: str
    """Folder, or name on the Hub such as `openai-community/gpt2`."""

    def __post_init__(self) -> None:
        if isinstance(self.place, Path):
            object.__setattr__(self, "place", str(self.place))
        if not isinstance(self.place, str) or not self.place:
            raise UserError(
                "--model hf needs a model: write hf:FOLDER, or hf:NAME with a name on the Hugging "
                "Face Hub, such as hf:openai-community/gpt2"
            )

    def config(self, classifies: bool = False) -> ModelConfig:
        """Returns the form of the model: its port, or else a config that converts it from PyTorch.
        No ported language model `classifies` texts. Raises UserError if there is no such model."""
        folder = find_model(self.place, weights=False)
        check_folder(folder)
        path = folder / "config.json"
        description = read_json(path)
        # A run standardizes its targets, whereas such a head predicts them in their own units.
        new_head = description.get("problem_type") == "regression"
        try:
            if (classifier := read_classifier(folder)) is not None:
                pixels: dict[str, Any] = {}
                if isinstance(classifier.config, ImageClassifierConfig) and classifier.architecture:
                    check_preprocessing(self.place)
                    if exists(folder / "preprocessor_config.json"):
                        pixels = read_preprocessing(folder)
                return replace(classifier.config, new_head=new_head, **pixels)
            if str(description.get("model_type")) in FAMILIES and not classifies:
                return read_config(description, path)[1]
        except NoPort:
            if "architecture" in description:  # the models of timm are not converted
                raise
        return replace(converted_config(folder), new_head=new_head)

    def build(self, specification: Specification, rngs: nnx.Rngs) -> nnx.Module:
        """Returns a model of this form with random parameters."""
        return self.config().build(specification, rngs)


MODELS: dict[str, type] = choices(
    ModelConfig,
    {
        "transformer": TransformerConfig,
        "lstm": LSTMConfig,
        "mlp": MLPConfig,
        "cnn": CNNConfig,
        "resnet": ResNetConfig,
        "cifar-resnet": CifarResNetConfig,
        "linear": LinearConfig,
        "hf": HuggingFace,
        "imagenet-resnet": ImageNetResNetConfig,
        "vit": ViTConfig,
        "bert": BertConfig,
        "converted-text": ConvertedTextConfig,
        "converted-image": ConvertedImageConfig,
    },
)
"""Models by name."""

DATASETS: dict[str, type] = choices(
    DataConfig,
    {
        "text": TextConfig,
        "tokens": TokensConfig,
        "chat": ChatConfig,
        "preferences": PreferenceConfig,
        "labeled-text": LabeledTextConfig,
        "images": ImagesConfig,
        "table": TableConfig,
        "synthetic": SyntheticConfig,
        "csv": CSVConfig,
        "parquet": ParquetConfig,
        "image-folder": ImageFolderConfig,
        "arrays": ArraysConfig,
    },
)
"""Kinds of data by name."""

_OF_OPTAX = optax.GradientTransformation, optax.MultiSteps


@dataclass(frozen=True)
class Experiment:
    """All settings of a run. It is immutable: `replace` returns a changed copy.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.MLPConfig(widths=(32,)),
        ...     data=research.ImagesConfig(name="digits", batch=64),
        ...     optimizer=research.AdamW(learning_rate=0.003),
        ... )
        >>> diloco = experiment.replace(algorithm=research.algorithms.DiLoCo(replicas=4), steps=50)
        >>> diloco.check()  # raises UserError for invalid settings
        >>> research.Experiment.from_json(diloco.to_json()) == diloco
        True
    """

    model: ModelConfig = field(default_factory=TransformerConfig)
    """Model to train."""

    data: DataConfig = field(default_factory=TextConfig, metadata=declare(EXAMPLES))
    """Data set and batch size."""

    loss: Loss | LossFunction | None = None
    """Loss to minimize (None: cross-entropy for classes and tokens, binary cross-entropy for
    booleans, the squared error for other numbers)."""

    algorithm: Algorithm = Synchronous()
    """Training algorithm."""

    optimizer: Optimizer | OwnOptimizer | OwnScheduledOptimizer = AdamW()
    """Optimizer and its learning rate. In Python, it can also be a function of `learning_rate`, or
    of the number of steps, that returns any optimizer of optax."""

    run: RunConfig = RunConfig()
    """Length of the run, logging, evaluation and checkpoints."""

    mesh: MeshConfig = field(default=MeshConfig(), metadata=declare(MESH))
    """Device mesh: number of devices for each kind of parallelism."""

    pipeline: PipelineConfig = PipelineConfig()
    """Schedule of pipeline parallelism."""

    adapter: LoRA | Head | None = None
    """Part that is trained while the pretrained weights stay frozen: low-rank matrices, or the head
    (None: all weights)."""

    distillation: Distillation | None = field(default=None, metadata=declare(EXAMPLES))
    """Teacher whose predictions replace the labels (None: the labels of the data)."""

    callbacks: tuple[Callable[[dict[str, Any]], Any], ...] = field(
        default=(), metadata=declare(CALLBACK)
    )
    """Functions that get each logged record and each new checkpoint, and can stop the run."""

    sharding: ShardingConfig = field(default=ShardingConfig(), metadata=declare(PLACEMENT))
    """Stage of ZeRO, and rules that split the parameters of a model of your own."""

    objective: ObjectiveFunction | tuple[Turn, ...] | None = None
    """Function of the module, the batch and a context, which calls the module itself and replaces
    the loss. In Python, several objectives can take turns (None: the loss)."""

    independent_examples: bool | None = None
    """Whether the objective of a batch is the sum of those of its single examples. DP-SGD needs
    that. With False, it sees the whole batch, also with microbatches and stages (None: the same,
    unless it is a proven sum)."""

    loss_by_microbatch: bool = field(default=False, kw_only=True, metadata=declare(KERNEL))
    """Whether a loss that may compare examples gets one microbatch at a time, and compares only
    these examples. That needs less memory than the whole batch."""

    after_step: Callable[..., Any] | None = None
    """Function of the module and a context that changes the module after each update."""

    on_evaluation: Callable[..., Any] | None = field(default=None, metadata=declare(OBSERVER))
    """Function of the module and a context that returns numbers, images or texts by name, at each
    evaluation."""

    compute: ComputeConfig = ComputeConfig()
    """Scan, activation checkpointing and mixed precision for a model of your own."""

    mup: MuP = field(default=MuP(), kw_only=True)
    """Base model for μP, with which the best settings of a small model also suit this one."""

    def __post_init__(self) -> None:
        """Converts lists, NumPy's numbers, paths and `~`, makes a record of an optimizer that is a
        function, and takes a pretrained model apart."""
        optimizer: object = self.optimizer
        if isinstance(self.model, TreeModel) and isinstance(optimizer, _OF_OPTAX):
            optimizer = FinishedOptimizer(optimizer)
        object.__setattr__(self, "optimizer", as_optimizer(optimizer))
        base: object = self.mup
        if base is None:
            object.__setattr__(self, "mup", MuP())
        if isinstance(base, Experiment):
            own = base.objective if isinstance(base.objective, TreeLoss) else None
            object.__setattr__(self, "mup", MuP(base_model=base.model, base_objective=own))
        start = getattr(self.run, "initialize_from", None)
        if (step := getattr(start, "_step", None)) is not None:  # research.load(RUN, step=N)
            object.__setattr__(self, "run", replace(self.run, initialize_from=f"{start}@{step}"))
        for each in fields(self):
            value = getattr(self, each.name)
            with contextlib.suppress(NameError):  # of a user's annotation, which `check` reports
                value = normalized(field_types(Experiment)[each.name], value)
            object.__setattr__(self, each.name, expand_homes(value))
        if isinstance(self.model, HuggingFace):
            self._take_apart(self.model)
        if isinstance(self.compute, ComputeConfig):  # `check` reports anything else
            model, compute = in_one_place(self.model, self.compute)
            object.__setattr__(self, "model", model)
            object.__setattr__(self, "compute", compute)
        with contextlib.suppress(Exception):  # of an invalid setting, which `check` reports
            if (steps := self._steps()) != self.run.steps:
                object.__setattr__(self, "run", replace(self.run, steps=steps))

    @classmethod
    def from_loss(
        cls,
        loss: Callable[..., Tree],
        parameters: Tree,
        examples: Tree = None,
        *,
        clients: Sequence[Tree] | None = None,
        validation: Tree = None,
        persons: Tree = None,
        state: Tree = None,
        frozen: Tree = None,
        has_aux: bool = False,
        has_count: bool = False,
        **settings: object,
    ) -> "Experiment":
        """Returns the experiment that trains any pytree by `loss(parameters, batch)`.

        Args:
            loss: a pure function that returns the mean loss of a batch. It may also have the
                arguments `key`, `training`, `state` and `frozen`.
            parameters: any pytree, whose floats are trained, or a function of a key that returns
                one. Only a function gives each seed and each member its own initialization, and
                lets μP set its size.
            examples: a pytree of arrays [examples, ...], of which a batch has some rows. One batch
                is enough if you give a `Stepper` your own. With a config such as `TextConfig()`,
                a batch is a dict with `inputs` and `targets`.
            clients: a list with such a pytree for each client, in place of `examples`.
            validation: held-out examples like `examples`. With `clients`, these are one central
                set, or a list with those of each client (None: the run has only training scores).
            persons: the name or number of each training example's person, or a list with those of
                each client. Private training then protects persons (None: single examples).
            state: a pytree or its function. The loss then returns `loss, new_state`.
            frozen: a pytree of weights that do not train, or its function.
            has_aux: whether the loss also returns metrics, as `loss, metrics` or as
                `loss, (new_state, metrics)`. These are means over the batch.
            has_count: whether the loss returns `(mean, count)` in the place of its mean. The count
                weighs a batch among others. Without it, the traced loss must show its count, as
                `(losses * mask).sum() / mask.sum()` does.
            **settings: as in `replace`, such as `algorithm`, `mesh`, `steps`, or `batch` (default:
                all `examples`). For a `Stepper`, `optimizer` can be a finished one of optax.

        Returns:
            An `Experiment` for `train`, a `Stepper` or any other function that takes one.

        Raises:
            UserError: if the examples or the arguments of the loss do not fit.

        Example:
            >>> import numpy as np
            >>> import optax
            >>> import research
            >>> def loss(weights, x):
            ...     return ((x @ weights - 1) ** 2).mean()
            >>> x = np.eye(8)
            >>> experiment = research.Experiment.from_loss(loss, np.zeros(8), x)
            >>> stepper = research.Stepper(experiment, optimizer=optax.sgd(2.0))
            >>> stepper.step(x)["loss"], float(stepper.trees().parameters[0])
            (1.0, 0.5)
        """
        data, form = _data_of_loss(examples, clients, validation, persons)
        model = TreeModel(parameters, state, frozen)
        trees = [name for name in ("state", "frozen") if getattr(model, name) is not None]
        arguments = tuple(f"{name}={role}" for name, role in arguments_of(loss, trees).items())
        objective = (CountingTreeLoss if has_count else TreeLoss)(loss, arguments, has_aux, form)
        return cls(model=model, data=data, objective=objective).replace(settings)

    @property
    def batch_sizes(self) -> Piecewise[int]:
        """The batch size of each step."""
        return self.run.batch_sizes(self.data.batch)

    def examples_per_step(self, client_examples: Callable[[], int]) -> Piecewise[int]:
        """Returns the examples of each step. `client_examples` returns a client's mean size."""
        return self.batch_sizes.map(lambda n: self.algorithm.examples_per_step(n, client_examples))

    def _steps(self) -> int:
        """Returns the length in steps. Raises UserError if the settings do not determine it."""
        run = self.run
        if not (length := run.tokens or run.examples):
            return run.steps
        run.ready_for(name for name in ("tokens", "examples") if getattr(run, name))
        if not isinstance(context := getattr(self.data, "context", None) if run.tokens else 1, int):
            raise UserError("--run.tokens needs data with a --data.context: use --run.examples")

        def unknown() -> int:
            raise UserError(
                f"--run.{'tokens' if run.tokens else 'examples'} cannot count the rounds of "
                f"--algorithm {option_name(self.algorithm)}, whose clients differ: use --run.steps"
            )

        counts = self.examples_per_step(unknown).map(lambda count: context * count)
        step, examples, tokens = (*run.consumed, 0, 0, 0)[:3]
        left = length - (tokens if run.tokens else examples)
        return counts.steps_for(counts.before(step) + left) if left > 0 else step

    def _take_apart(self, model: HuggingFace) -> None:
        """Sets form, initial weights and tokenizer of a pretrained model."""
        object.__setattr__(self, "model", model.config(isinstance(self.data, LabeledTextConfig)))
        if isinstance(self.data, TextConfig | ChatConfig):  # others have their own tokenizer
            object.__setattr__(self, "data", replace(self.data, tokenizer=model.place))
        if not is_dir(Path(str(self.run.initialize_from).rsplit("@", 1)[0], "checkpoints")):
            object.__setattr__(self, "run", replace(self.run, initialize_from=model.place))

    def replace(self, changes: "Change | None" = None, /, **settings: Any) -> "Experiment":
        """Returns a copy with other settings. Raises UserError for an unknown or ambiguous name.

            experiment.replace(steps=150, learning_rate=0.01)
            experiment.replace({"algorithm.server_optimizer.learning_rate": 0.4})
            experiment.replace(algorithm="diloco", period=20, mesh={"data": 2})

        A name is a field of the experiment, a path, or a field of one of its parts. `run` comes
        first, so `seed` is `run.seed`. `changes` can also be a function of the experiment.
        """
        if isinstance(changes, Mapping):
            if twice := changes.keys() & settings.keys():
                raise UserError(f"`{min(twice)}` is given twice: leave one value out")
            settings = {**changes, **settings}
            changes = None
        changed = changes(self) if callable(changes) else changes or self
        if not isinstance(changed, Experiment):
            raise UserError(
                f"a change must give an Experiment, but gives {changed!r:.60}: name the settings, "
                "as in steps=150"
            )
        if callable(settings.get("optimizer")):  # other settings may be those of its record
            settings["optimizer"] = as_optimizer(settings["optimizer"])
        named = settings | (dict(run) if isinstance(run := settings.get("run"), Mapping) else {})
        changed = changed.ready_for(str(name) for name in named if named[name] is not None)
        return with_settings(changed, settings, "experiment", first="run") if settings else changed

    def ready_for(self, names: Iterable[str]) -> "Experiment":
        """Returns the experiment without a length that the settings with these `names` replace."""
        run = self.run.ready_for(names) if isinstance(self.run, RunConfig) else self.run
        return self if run == self.run else replace(self, run=run)

    def __repr__(self) -> str:
        """Returns the settings that differ from their defaults, one part in each line."""
        parts = "".join(f"\n    {text}," for text in changed_fields(self))
        return f"Experiment({parts}\n)" if parts else "Experiment()"

    def check(self) -> None:
        """Raises UserError for a setting with a wrong type or an invalid value."""
        check(self, "experiment")
        check_texts(self, "experiment")
        self._check_objective()
        self.algorithm.check(self.mesh, self.optimizer, self.data.batch)
        can_offload = self.sharding.offloaded in (None, *self.algorithm.offloads)
        OFFLOADING.check_option(RewriteSettings(algorithm_offloads=can_offload))
        _ = self.batch_sizes, self._steps()
        lacks_remat = self.compute.memory_gb and not shares_settings(self.model)
        computes = self.compute.runs_blocks or self.compute.dtype or lacks_remat
        if computes and is_shipped(type(self.model)):
            raise UserError(
                f"--compute is for a model of your own, and --model is {option_name(self.model)}: "
                "use the model's settings, such as --model.dtype, or --model.products for float8"
            )
        if isinstance(self.model, ConvertedConfig) and self.run.initialize_from is None:
            raise UserError(
                "a family without a port starts from pretrained weights: use --model hf:NAME, or "
                "convert a new module of PyTorch with `research.from_torch`"
            )
        is_random = self.run.initialize_from is None and is_shipped(type(self.model))
        if self.adapter is not None and is_random:  # a user's `build` can load weights itself
            raise UserError(
                f"--adapter {option_name(self.adapter)} freezes a pretrained model, but this model "
                "begins with random weights: use --model hf:NAME or --run.initialize-from, or "
                "leave --adapter out"
            )
        if self.distillation is not None:
            self.distillation.check()
            if not self.algorithm.shares_data:
                raise UserError(
                    "--distillation needs all examples in one place, but the clients of this "
                    "algorithm keep their own data: leave it out"
                )

    def _check_objective(self) -> None:
        if self.objective is not None and self.loss is not None:
            raise UserError(
                "--objective replaces --loss, but both are given: leave one of them out"
            )
        if self.objective == ():
            raise UserError("--objective has no turns: give it a function, or at least one Turn")
        if isinstance(self.objective, tuple) and not self.algorithm.allows_turns:
            raise UserError(
                "objectives that take turns are not implemented for --algorithm "
                f"{option_name(self.algorithm)}: use synchronous, deep-ensemble or diloco"
            )

    def to_json(self) -> dict[str, Any]:
        """Returns the experiment in a form for the json module."""
        return to_json(self)

    @classmethod
    def from_json(cls, content: dict[str, Any], find: Find | None = None) -> "Experiment":
        """Returns the experiment from the output of `to_json`.

        `find` imports the user's own classes and functions (None: there are none). Raises UserError
        for an unknown field or a wrong type.
        """
        return from_json(cls, without_retired(content), "experiment", find)

    @classmethod
    def load(cls, path: Path | str) -> "Experiment":
        """Returns the `experiment` of a config: a file, or one that `find_config` knows by name.

        Raises UserError for a file that is missing, does not run, or defines no experiment.
        """
        path = find_config(Path(path))
        if path.suffix == ".json":
            raise UserError(
                f"{path} is no Python file: only `research train RUN/config.json` takes the "
                "settings of a run, and research.load(RUN).experiment has them in Python"
            )
        experiment = getattr(load_file(path), "experiment", None)
        if not isinstance(experiment, cls):
            raise UserError(f"{path} does not define `experiment = Experiment(...)`")
        experiment.check()
        return experiment


def _data_of_loss(
    examples: Tree, clients: Sequence[Tree] | None, validation: Tree, persons: Tree
) -> tuple[DataConfig, str | None]:
    """Returns the data for these arguments of `from_loss`, and the form of a batch."""
    if (examples is None) == (clients is None):
        raise UserError("`from_loss` needs either `examples` or `clients`: give one of them")
    if callable(getattr(examples, "load", None)):
        if validation is not None:
            raise UserError(f"{type(examples).__name__} has its own splits: leave out `validation`")
        if persons is not None:
            raise UserError(f"{type(examples).__name__} names its own persons: leave out `persons`")
        return examples, None
    if clients is None:
        held_out = None if validation is None else [validation]
        persons = None if persons is None else [persons]
        return TreeData.of([examples], held_out, False, persons=persons), form_of(examples)

    if not isinstance(clients, list) or not clients:
        raise UserError(
            "`clients` must be a list with the examples of each client: write it as in "
            "[(x0, y0), (x1, y1)]"
        )
    form = form_of(clients[0])
    central = None
    if not isinstance(validation, list) or form_of(validation) == form:
        central, validation = validation, None
    for name, given in ("validation", validation), ("persons", persons):
        if given is not None and not (isinstance(given, list) and len(given) == len(clients)):
            other = ", or the examples of one central set" if name == "validation" else ""
            raise UserError(
                f"`{name}` must be a list with an entry for each of the {len(clients)} clients: "
                f"give such a list{other}"
            )
    return TreeData.of(clients, validation, True, central, persons), form


Change = Callable[[Experiment], Experiment] | Mapping[str, Any]
"""Other settings for an experiment: their values by name, or a function that returns it changed."""
