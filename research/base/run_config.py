"""The settings of the training loop: length, seed, logging, evaluation and checkpoints."""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from research.base.configuration import NonNegativeInt, PositiveFloat, PositiveInt, Seed
from research.base.meanings import BUDGET, COUNTER, LENGTH, OPERATION, START, declare
from research.base.paths import FilePath, PretrainedModel
from research.base.piecewise import Piecewise, as_texts, read_changes
from research.errors import UserError


@dataclass(frozen=True)
class RunConfig:
    """Length and seed of a run, and how often it logs, evaluates and saves."""

    directory: FilePath | None = field(default=None, metadata=declare(OPERATION))
    """Folder of the run (None: runs/<config>-<date>-<time>). `resume` continues in a new one."""

    steps: NonNegativeInt = field(default=1000, metadata=declare(LENGTH))
    """Number of training steps. It follows from `tokens` or `examples`, if one of these is set."""

    seed: Seed = 0
    """Seed of initialization, data order and dropout."""

    log_every: PositiveInt = field(default=10, metadata=declare(OPERATION))
    """Number of steps from one logged step to the next."""

    evaluate_every: NonNegativeInt = field(default=0, metadata=declare(OPERATION))
    """Number of steps between evaluations on the validation split (0: only at the end)."""

    evaluate_batches: NonNegativeInt = field(default=0, metadata=declare(OPERATION))
    """Number of batches in an evaluation (0: the whole split)."""

    checkpoint_every: NonNegativeInt = field(default=500, metadata=declare(OPERATION))
    """Number of steps between checkpoints (0: by time, and at the end)."""

    snapshot_every: NonNegativeInt | None = field(default=None, metadata=declare(OPERATION))
    """Number of steps between the snapshots of an elastic run in host memory. Training waits for
    each one (None: by time and in the background, see `snapshot_seconds`; 0: none)."""

    keep_checkpoints: PositiveInt = field(default=2, metadata=declare(OPERATION))
    """Number of checkpoints to keep. Older ones are deleted."""

    keep_every: PositiveInt | None = field(default=None, metadata=declare(OPERATION))
    """Number of steps between checkpoints that are saved and never deleted (None: none)."""

    compress_checkpoints: bool = field(default=False, metadata=declare(OPERATION))
    """Whether checkpoints are compressed. That saves a sixth of the space, or more if most numbers
    are 0, and takes about twice as long."""

    sample_tokens: NonNegativeInt = field(default=256, metadata=declare(OPERATION))
    """Number of tokens that a language model generates after training (0: none)."""

    initialize_from: PretrainedModel | None = field(default=None, metadata=declare(START))
    """Initial weights: a run, RUN@STEP or RUN@best, an export, an Orbax tree, safetensors, or a
    Hugging Face model (None: random weights). --model hf:NAME also takes its architecture."""

    tensorboard: bool = field(default=True, metadata=declare(OPERATION))
    """Whether the run folder also gets TensorBoard events."""

    wandb_project: str | None = field(default=None, metadata=declare(OPERATION))
    """Weights & Biases project that also receives the metrics (None: none)."""

    compilation_cache: bool = field(default=True, metadata=declare(OPERATION))
    """Whether compiled programs are cached, so that the next start is faster."""

    deterministic: bool = field(default=False, metadata=declare(OPERATION))
    """Whether GPUs use only operations that give the same bits in every run, which can be slower.
    Private runs always do."""

    keep_best: str | None = field(default="auto", metadata=declare(OPERATION))
    """Metric of evaluations whose best step is saved and kept too, such as loss, accuracy or
    max:NAME (auto: loss, except in private runs; None: none)."""

    data_threads: PositiveInt | None = field(default=None, metadata=declare(OPERATION))
    """Number of threads that read, decode and transform examples (None: several for images in
    files, and for other data if that is faster). It changes no batch."""

    data_processes: NonNegativeInt | None = field(default=None, metadata=declare(OPERATION))
    """Number of processes that read batches, for transforms that compute in Python (None: 0, but
    most cores for images in files if there are 8 or more). It changes no batch."""

    checkpoint_minutes: PositiveFloat | None = field(default=30.0, metadata=declare(OPERATION))
    """Time after the last checkpoint at which the next one is saved, at the latest (None: only by
    steps)."""

    new_layers: tuple[str, ...] = field(default=(), metadata=declare(START))
    """Names of layers that do not get their weights from `initialize_from`. A head with another
    number of outputs is new anyway."""

    log_layers: bool = field(default=False, metadata=declare(OPERATION))
    """Whether logged steps also log the norms of each layer's parameters, gradient and update, and
    the gradient noise scale. This computes three more gradients. Private runs refuse it."""

    profile: tuple[PositiveInt, ...] = field(default=(), metadata=declare(OPERATION))
    """First and last step of a trace for Perfetto, XProf and `research inspect RUN`, such as 10 15
    (empty: none)."""

    snapshot_seconds: PositiveFloat = field(default=2.0, metadata=declare(OPERATION))
    """Minimum time between two snapshots, unless `snapshot_every` is set. Those of a large state
    are further apart, so that they cost about 1 % of the run."""

    pad_streams: bool = field(default=False, metadata=declare(LENGTH))
    """Whether a host whose part of a stream has ended fills its batches with examples of weight 0,
    until all parts have ended. Otherwise, the run ends with the shortest part."""

    tokens: PositiveFloat | None = field(default=None, metadata=declare(BUDGET))
    """Length of the run in tokens, such as 2e9, rounded up to whole steps (None: `steps`)."""

    examples: PositiveFloat | None = field(default=None, metadata=declare(BUDGET))
    """Length of the run in examples, rounded up to whole steps (None: `steps`)."""

    batch_schedule: tuple[str, ...] = ()
    """Later batch sizes. With 100:64 500:128, --data.batch holds for 100 steps, then 64, and 128
    after step 500. In Python, it can be a dict such as {100: 64}."""

    consumed: tuple[NonNegativeInt, ...] = field(default=(), metadata=declare(COUNTER))
    """A step, and the examples and tokens up to it, from which `tokens` or `examples` count on. A
    resume or a branch sets it, if earlier steps had other batches."""

    tasks: tuple[str, ...] = field(default=(), metadata=declare(OPERATION))
    """Tasks of lm-evaluation-harness on which each evaluation scores a language model, such as
    hellaswag. Their metrics have names such as validation_hellaswag/acc_norm."""

    task_folder: FilePath | None = field(default=None, metadata=declare(OPERATION))
    """Folder with your own `tasks`, as YAML files (None: only those of the library)."""

    task_examples: PositiveInt | None = field(default=None, metadata=declare(OPERATION))
    """Number of examples of each of the `tasks` that are scored, from its beginning (None: all)."""

    tokens_per_parameter: PositiveFloat | None = field(
        default=None, metadata=declare(BUDGET, since="0.10")
    )
    """Length of the run in tokens for each parameter, such as 20. Embeddings and frozen weights
    count. The run sets `tokens` from it (None: `steps`)."""

    public_weights: bool = field(default=False, metadata=declare(OPERATION, since="0.11"))
    """Whether you declare that the initial weights, a teacher, arrays given to `from_loss`, and
    arrays that your code brings along never saw the private data. The Hub needs no declaration."""

    public_tokenizer: bool = field(default=False, metadata=declare(OPERATION, since="0.12"))
    """Whether you declare that a tokenizer from a folder, and a chat template, were made without
    the private data. Bytes, the Hub, and the initial weights' tokenizer need no declaration."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "batch_schedule", as_texts(self.batch_schedule))
        if isinstance(self.tasks, str):  # one name, not its letters
            object.__setattr__(self, "tasks", (self.tasks,))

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
