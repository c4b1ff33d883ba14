"""The settings of the training loop: length, seed, logging, evaluation and checkpoints."""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from research.base.configuration import NonNegativeInt, PositiveFloat, PositiveInt, Seed
from research.base.meanings import BUDGET, COUNTER, LENGTH, OPERATION, START, declare
from research.base.paths import FilePath, PretrainedModel
from research.base.piecewise import Piecewise, as_texts, read_changes
from research.base.risks import check_names
from research.errors import UserError


@dataclass(frozen=True)
class RunConfig:
    """Length and seed of a run, and how often it logs, evaluates and saves."""

    directory: FilePath | None = field(default=None, metadata=declare(OPERATION))
    """Folder for the run's checkpoints, metrics and settings. By default, it is a new one named
    runs/<config>-<date>-<time>. If you give it to `resume`, the run continues in that new
    folder."""

    steps: NonNegativeInt = field(default=1000, metadata=declare(LENGTH))
    """Number of training steps. If you set `tokens` or `examples` instead, the run computes it from
    these."""

    seed: Seed = 0
    """Random seed for the initial weights, the order of the data and dropout."""

    log_every: PositiveInt = field(default=10, metadata=declare(OPERATION))
    """Number of steps between two entries in the log of metrics."""

    evaluate_every: NonNegativeInt = field(default=0, metadata=declare(OPERATION))
    """Number of steps between evaluations on the validation split, or 0 to evaluate only at the
    end."""

    evaluate_batches: NonNegativeInt = field(default=0, metadata=declare(OPERATION))
    """Number of batches that each evaluation reads, or 0 for the whole split."""

    checkpoint_every: NonNegativeInt = field(default=500, metadata=declare(OPERATION))
    """Number of steps between checkpoints. With 0, the run saves only after `checkpoint_minutes`,
    and at its end."""

    snapshot_every: NonNegativeInt | None = field(default=None, metadata=declare(OPERATION))
    """Number of steps between the snapshots that an elastic run keeps in the hosts' memory.
    Training waits for each of them, and 0 switches them off. By default, snapshots are instead
    taken in the background, as often as `snapshot_seconds` allows."""

    keep_checkpoints: PositiveInt = field(default=2, metadata=declare(OPERATION))
    """Number of recent checkpoints to keep. Older ones are deleted."""

    keep_every: PositiveInt | None = field(default=None, metadata=declare(OPERATION))
    """Number of steps between permanent checkpoints, which are never deleted. By default, there are
    none."""

    compress_checkpoints: bool = field(default=False, metadata=declare(OPERATION))
    """Whether to compress checkpoints. That saves about a sixth of the space, or more if most
    numbers are 0. A save then takes about twice as long."""

    sample_tokens: NonNegativeInt = field(default=256, metadata=declare(OPERATION))
    """Number of tokens that a language model generates as a sample after training, or 0 for no
    sample."""

    initialize_from: PretrainedModel | None = field(default=None, metadata=declare(START))
    """Source of the initial weights, which are otherwise random. It can be a run folder, RUN@STEP,
    RUN@best, an export, an Orbax checkpoint, safetensors files, or a Hugging Face model. To take
    that model's architecture too, use --model hf:NAME instead."""

    tensorboard: bool = field(default=True, metadata=declare(OPERATION))
    """Whether to write TensorBoard events into the run folder."""

    wandb_project: str | None = field(default=None, metadata=declare(OPERATION))
    """Name of a Weights & Biases project that also receives the metrics. By default, nothing is
    sent."""

    compilation_cache: bool = field(default=True, metadata=declare(OPERATION))
    """Whether to cache compiled programs on disk, so that the next start is faster."""

    deterministic: bool = field(default=False, metadata=declare(OPERATION))
    """Whether GPUs use only deterministic operations, so that a repeated run gives the same bits.
    That can be slower. Runs with differential privacy always use them."""

    keep_best: str | None = field(default="auto", metadata=declare(OPERATION))
    """Evaluation metric by which the run chooses its best step, such as loss, accuracy or max:NAME.
    That step's checkpoint is saved and kept too. auto uses the loss, except in private runs, which
    keep no best step. None keeps none either."""

    data_threads: PositiveInt | None = field(default=None, metadata=declare(OPERATION))
    """Number of threads that read, decode and transform examples. By default, image files get
    several threads, and other data get them if that is faster. The batches are the same with any
    number."""

    data_processes: NonNegativeInt | None = field(default=None, metadata=declare(OPERATION))
    """Number of worker processes that load batches, which helps if your transforms compute in
    Python. By default there are none, except that image files get most cores of a host with 8 or
    more. The batches are the same with any number."""

    checkpoint_minutes: PositiveFloat | None = field(default=30.0, metadata=declare(OPERATION))
    """Longest time between two checkpoints, in minutes. With None, only `checkpoint_every`
    decides."""

    new_layers: tuple[str, ...] = field(default=(), metadata=declare(START))
    """Names of layers that start with random weights, instead of those from `initialize_from`. An
    output layer with another number of outputs always does."""

    log_layers: bool = field(default=False, metadata=declare(OPERATION))
    """Whether to log the norms of each layer's parameters, gradient and update, and the gradient
    noise scale. Each logged step then computes three more gradients. Private runs refuse this
    option."""

    profile: tuple[PositiveInt, ...] = field(default=(), metadata=declare(OPERATION))
    """First and last step to profile, such as 10 15. You can read the trace with Perfetto, XProf or
    `research inspect RUN`. By default, no step is profiled."""

    snapshot_seconds: PositiveFloat = field(default=2.0, metadata=declare(OPERATION))
    """Shortest time between two snapshots of an elastic run, in seconds. A large state gets fewer
    snapshots, so that they cost about 1 % of the run's time. `snapshot_every` overrides this."""

    pad_streams: bool = field(default=False, metadata=declare(LENGTH))
    """Whether to keep training when one host's part of a stream has ended. That host then fills its
    batches with examples of weight 0, until all parts have ended. By default, the run stops with an
    error at the end of the shortest part, if another part has more than one batch left."""

    tokens: PositiveFloat | None = field(default=None, metadata=declare(BUDGET))
    """Length of the run in tokens, such as 2e9, as an alternative to `steps`. It is rounded up to
    whole steps."""

    examples: PositiveFloat | None = field(default=None, metadata=declare(BUDGET))
    """Length of the run in examples, as an alternative to `steps`. It is rounded up to whole steps.
    To train for some epochs, multiply their number by the size of the training set."""

    batch_schedule: tuple[str, ...] = ()
    """Changes of the batch size during the run, each as STEP:SIZE. With 100:64 500:128, the first
    100 steps use --data.batch. The size is then 64, and 128 after step 500. In Python, you can also
    give a dict such as {100: 64}."""

    consumed: tuple[NonNegativeInt, ...] = field(default=(), metadata=declare(COUNTER))
    """Progress of the run so far: a step, and the numbers of examples and tokens up to that step.
    You need not set it. A resume or a branch does if earlier steps had another batch size, so that
    `tokens` and `examples` count correctly."""

    tasks: tuple[str, ...] = field(default=(), metadata=declare(OPERATION))
    """Tasks of lm-evaluation-harness, such as hellaswag, on which each evaluation scores a language
    model. The scores are logged under names such as validation_hellaswag/acc_norm."""

    task_folder: FilePath | None = field(default=None, metadata=declare(OPERATION))
    """Folder with YAML files that define your own `tasks`. By default, only the tasks of
    lm-evaluation-harness are available."""

    task_examples: PositiveInt | None = field(default=None, metadata=declare(OPERATION))
    """Number of examples to score from the beginning of each of the `tasks`. By default, all are
    scored."""

    tokens_per_parameter: PositiveFloat | None = field(default=None, metadata=declare(BUDGET))
    """Length of the run in tokens for each parameter of the model, such as 20, as an alternative to
    `steps`. Embeddings and frozen weights count as parameters. The run computes `tokens` from
    it."""

    public_weights: bool = field(default=False, metadata=declare(OPERATION))
    """Whether you declare, for differential privacy, that no weights were made from the private
    data. This covers the initial weights, a teacher, arrays given to `from_loss`, and arrays that
    your own code loads. Models from the Hugging Face Hub need no declaration."""

    public_tokenizer: bool = field(default=False, metadata=declare(OPERATION))
    """Whether you declare, for differential privacy, that your tokenizer folder and chat template
    were made without the private data. The byte tokenizer, one from the Hugging Face Hub, and that
    of the initial weights need no declaration."""

    accept: tuple[str, ...] = field(default=(), metadata=declare(OPERATION))
    """Names of risks with which the run continues, although its results may be wrong. A refusal
    prints the name. The run's folder records each risk that it meets, and reports repeat it."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "batch_schedule", as_texts(self.batch_schedule))
        if isinstance(self.tasks, str):  # one name, not its letters
            object.__setattr__(self, "tasks", (self.tasks,))
        if isinstance(self.accept, str):
            object.__setattr__(self, "accept", (self.accept,))
        if isinstance(self.accept, tuple | list):  # `check` refuses other types
            check_names(self.accept)

    def batch_sizes(self, first: int) -> Piecewise[int]:
        """Returns the batch size of each step. Raises UserError for an invalid schedule."""

        def size(step: int, text: str) -> int:
            if not (step and 0 < int(text) < 2**31):
                raise ValueError
            return int(text)

        form = "steps from 1 on, each with a batch size of 1 or more: write 100:64 500:128"
        changes = read_changes(self.batch_schedule, size, "--run.batch-schedule", form)
        return Piecewise([(0, first), *changes])

    def ready_for(self, names: Iterable[str]) -> "RunConfig":
        """Returns these settings without their length in tokens or examples, if one of the settings
        with these `names` replaces it. Raises UserError if several do."""
        options = {name.removeprefix("run.").replace("_", "-") for name in names}
        lengths = sorted(options & {"steps", "tokens", "examples", "tokens-per-parameter"})
        if lengths[1:]:
            raise UserError(f"--run.{' and --run.'.join(lengths)} each set the length: give one")
        if not lengths:
            return self
        return replace(self, tokens=None, examples=None, tokens_per_parameter=None)
