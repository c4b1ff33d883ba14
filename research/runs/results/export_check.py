"""Compares a Hugging Face export with its run on one example, as `transformers` computes it."""

from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

import jax
import numpy as np

from research.base.file_status import exists
from research.data.schema import TextInputs
from research.data.schema.encoding import decoded, tokenizer_of
from research.errors import UserError, in_one_line
from research.experiment import Experiment
from research.hosts.group.log import inform, log
from research.hosts.group.processes import on_process_0
from research.models.classifiers import ImageClassifierConfig
from research.models.huggingface import find_model
from research.models.huggingface.classifier_weights import Outputs
from research.models.huggingface.tensors import WeightFiles, read_json
from research.pytorch.hub.configs import ConvertedConfig
from research.runs.origins.settings import content_of_file
from research.runs.preparation.pretrained import is_hugging_face
from research.runs.results.trained_model import TrainedModel

if TYPE_CHECKING:
    from research.pytorch.hub.architecture import Architecture

MAX_BYTES = 2 * 2**30
"""Size of the largest weights that are compared. One host has to load them whole."""


def check_export(
    trained: TrainedModel, experiment: Experiment, folder: Path, outputs: Outputs | None = None
) -> None:
    """Raises UserError, and removes the export in `folder`, if it predicts something else than the
    run. An adapter has no config, so it needs a classifier's `outputs`. All processes must call."""
    place = experiment.run.initialize_from or ""
    if not is_hugging_face(place):
        return
    is_adapter = on_process_0(lambda: exists(folder / "adapter_config.json"))
    weights = find_model(place) if is_adapter else folder
    package = "peft" if is_adapter else "torch"
    size = on_process_0(lambda: sum(file.stat().st_size for file in WeightFiles(weights).paths))
    if size > MAX_BYTES or find_spec(package) is None:
        log(f"the export is not compared with the run, which needs `{package}` and at most 2 GiB")
        return
    is_timm = on_process_0(lambda: "pretrained_cfg" in read_json(weights / "config.json"))
    if is_timm or (example := _example(trained, experiment.model)) is None:
        return
    from research.pytorch.hub.architecture import predictions_of

    inputs, task, given = example
    results = decoded(trained(inputs), trained.schema.targets, trained.has_logits)
    [(kind, expected)] = results.items()
    dtypes = {getattr(experiment.model, name, None) for name in ("dtype", "products")}
    is_float32 = dtypes | {experiment.compute.dtype} <= {None, "float32"}
    # float8 keeps three bits of a factor, and accelerators round the factors of float32 too.
    is_rounded = is_adapter and _has_rounded_base(experiment, weights)
    share = 1e-3 if is_float32 and not is_rounded and jax.default_backend() == "cpu" else 0.2
    tolerance = share * max(np.abs(expected).max(), 1.0)

    def difference(**options: object) -> float:
        if task == "text-classification":
            options |= {"truncation": True}
        module = None
        if is_adapter:
            base = _architecture(trained, experiment.model, weights)
            module = base.with_adapter(weights, folder, outputs)
        exported = predictions_of(folder, task, given, kind == "outputs", options, module)
        # The mean over positions forgives a token for which rounding has chosen another expert.
        return float(np.abs(exported - expected).max(-1).mean())

    def check() -> None:
        padded = {"padding": "max_length", "max_length": inputs.shape[1]}
        try:
            found = difference()
            if found <= tolerance or not np.isfinite(expected).all():  # a run may have diverged
                return
            if task == "text-classification" and difference(**padded) <= tolerance:
                inform(f"this family also reads its padding, so call its pipeline with {padded}")
                return
            problem = f"its {kind} differ by {found:.2g} from the run's"
        except Exception as error:  # each family fails in its own way
            problem = in_one_line(error)
        for file in folder.iterdir():
            if content_of_file(file.name):
                file.unlink()
        fix = "leave --only-adapter out" if is_adapter else "use --format jax"
        raise UserError(f"this export fails in `transformers` ({problem}): {fix}")

    on_process_0(check)


def _architecture(trained: TrainedModel, model: object, base: Path) -> "Architecture":
    """Returns the form of an adapter's base in `transformers`."""
    from research.pytorch.hub.architecture import Architecture

    if isinstance(model, ConvertedConfig):
        return model.architecture(trained._engine.single.built.specification)
    settings = (base / "config.json").read_text(encoding="utf-8")
    return Architecture(settings, "tokens", vocabulary_size=getattr(model, "vocabulary_size", None))


def _has_rounded_base(experiment: Experiment, base: Path) -> bool:
    """Returns whether a run keeps fewer bits of its frozen weights than `transformers` loads."""
    if experiment.adapter is None or experiment.adapter.base_dtype != "bfloat16":
        return False
    tensors = WeightFiles(base).tensors.values()
    rows = getattr(experiment.model, "vocabulary_size", None)
    has_added_rows = rows is not None and all(tensor.shape[:1] != (rows,) for tensor in tensors)
    return has_added_rows or any(tensor.dtype != "BF16" for tensor in tensors)


def _example(trained: TrainedModel, model: object) -> tuple[np.ndarray, str, object] | None:
    """Returns an example for the run, the task in `transformers`, and the same example for that.
    There is none for a classifier of tokens without a tokenizer."""
    specification, inputs = trained._engine.single.built.specification, trained.schema.any_inputs
    if isinstance(model, ImageClassifierConfig):
        images = np.random.default_rng(0).standard_normal((1, *specification.shape), np.float32)
        pixels = model.pixels(jax.numpy.asarray(images)).transpose(0, 3, 1, 2)
        return images, "image-classification", pixels
    if isinstance(inputs, TextInputs):
        # A model that pools its tokens, such as Funnel, cannot read a single word.
        is_pair = len(inputs.columns) == 2
        texts = ("a b", "c d") if is_pair else "a b c d"
        tokens, _ = tokenizer_of(inputs).encode_padded([texts], inputs.context)
        given = {"text": texts[0], "text_pair": texts[1]} if is_pair else texts
        return tokens, "text-classification", given
    if specification.example_of("tokens")["targets"].shape != specification.shape:
        return None
    # `transformers` knows no separator of documents. Every mesh can divide 128 positions.
    usable = [n for n in range(specification.outputs) if n != getattr(model, "separator", None)]
    tokens = np.resize(np.array(usable, np.int32), (1, min(specification.shape[0], 128)))
    return tokens, "text-generation", tokens
