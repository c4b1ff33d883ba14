"""Exports a trained model with its schema, for `transformers` or for any program with JAX."""

from functools import partial
from pathlib import Path
from typing import Literal

from flax import nnx

from research.data.schema import TokenInputs
from research.data.tokenizer_files import special_tokens, write_tokenizer
from research.errors import UserError
from research.models import TransformerConfig, huggingface
from research.models.frozen import is_frozen
from research.parallel.process_0 import on_process_0, to_host
from research.parallel.processes import is_first
from research.parallel.saying import log
from research.runs.export_function import export_function
from research.runs.load import TrainedModel
from research.runs.restore import LoadedRun
from research.runs.sample import read_tokenizer
from research.runs.saved import with_own_source
from research.runs.stored_schema import SCHEMA, stored_schema
from research.training.folder import RunFolder

Format = Literal["auto", "huggingface", "jax"]


@with_own_source
def export(
    path: Path | str, destination: Path | str, only_adapter: bool = False, format: Format = "auto"
) -> Path:
    """Writes the model of a run and its schema into the folder `destination`.

    The `format` huggingface is a folder for `transformers`, and jax has safetensors and a
    serialized function. auto chooses the first one for transformers. With `only_adapter`, it writes
    a LoRA adapter for `peft`, without the published model. With several processes, all must call
    this, and process 0 writes.
    """
    destination = Path(destination)
    folder = RunFolder.existing(path)
    if destination.exists() and not destination.is_dir():
        raise UserError(f"--to {destination} is a file: give a folder")
    loaded = LoadedRun(folder)
    is_transformer = isinstance(loaded.experiment.model, TransformerConfig)
    if only_adapter or format == "huggingface" or (format == "auto" and is_transformer):
        _export_transformer(loaded, folder, destination, only_adapter)
        if (folder.path / SCHEMA).exists():
            on_process_0(lambda: stored_schema(folder).write(destination / SCHEMA))
    else:
        model = TrainedModel.of(loaded, lambda: stored_schema(folder))
        export_function(model, destination)
        if isinstance(model.schema.inputs, TokenInputs):
            on_process_0(lambda: write_tokenizer(read_tokenizer(folder), destination))
    log(f"exported step {loaded.step} of {folder.path} to {destination}")
    return destination


def _export_transformer(
    loaded: LoadedRun, folder: RunFolder, destination: Path, only_adapter: bool
) -> None:
    """Writes a Hugging Face folder. Of an ensemble, it writes member 0, or the last snapshot."""
    model = loaded.experiment.model
    if not isinstance(model, TransformerConfig):
        raise UserError(
            f"{folder.path} trained a {type(model).__name__}, but only transformers have a Hugging "
            "Face folder or an adapter: use --format jax"
        )
    tokenizer = read_tokenizer(folder)
    if only_adapter:
        lora, published = loaded.experiment.adapter, loaded.experiment.run.initialize_from
        if lora is None or published is None:
            raise UserError(
                f"{folder.path} trained a whole model, not an adapter: leave --only-adapter out"
            )
        module = loaded.functions.model(loaded.state)
        nnx.update(module, to_host(nnx.state(module, nnx.All(nnx.Param, nnx.Not(is_frozen)))))
        write_model = partial(
            huggingface.export_adapter,
            model,
            loaded.specification,
            module,
            lora,
            published,
            destination,
        )
    else:
        parameters = to_host(loaded.functions.parameters(loaded.state), keep=is_first())
        tokens = special_tokens(tokenizer)
        write_model = partial(
            huggingface.export, model, loaded.specification, parameters, destination, tokens
        )

    def write() -> None:
        write_model()
        write_tokenizer(tokenizer, destination)
        for weights in destination.glob("*.safetensors"):  # which only their owner can read so far
            weights.chmod((destination / "tokenizer.json").stat().st_mode)

    on_process_0(write)
