"""Exports a trained model with its schema, for `transformers` or for any program with JAX.

A transformer is exported with its tokenizer, for `transformers` and `peft`. Any model can be
exported as files that need JAX and safetensors only:

schema.json           how raw records become the inputs
weights.safetensors   all arrays of the model, by name; above 5 GB, numbered files with an index
function.jax          `function(weights, inputs)`, serialized by `jax.export`

The function returns a dict: `probabilities`, or `values` in their own units, or else the `outputs`
of the model. An ensemble adds its uncertainty. The weights are written even if no function can be.

An adapter that `peft` does not know is exported alone as `adapter.safetensors`, which is
`weights.safetensors` without the frozen weights. `adapter.json` has its settings and its base.

In all formats, a private model has `guarantee.json`: ε, δ, the unit, and whether ε holds.
`origins.json` lists what the model was made from, and what each file holds.
"""

import contextlib
import json
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, cast

import jax
import jax.numpy as jnp
from flax import nnx

from research.base.configuration import nearest, to_json
from research.base.destinations import writing
from research.base.file_status import exists
from research.base.risks import accepting
from research.base.run_config import RunConfig
from research.base.signatures import signature_of
from research.base.user_code.modules import find
from research.data.federated.one_site import Texts, site_schema, site_tokenizer
from research.data.schema import ImageInputs, Schema, TableInputs, TokenInputs
from research.data.schema.encoding import decoded, uncertainty
from research.data.tokenizers.tokenizer import Tokenizer, special_tokens, write_tokenizer
from research.errors import UserError, in_one_line, place_of_error
from research.experiment import Experiment
from research.hosts.group.log import inform, log
from research.hosts.group.processes import is_first, on_process_0, to_host
from research.models import TransformerConfig, huggingface
from research.models.classifiers import ClassifierConfig, ImageClassifierConfig
from research.models.frozen import is_frozen
from research.models.huggingface import find_model
from research.models.huggingface.classifier_weights import export_classifier, export_preprocessing
from research.models.huggingface.families import write_config
from research.models.huggingface.tensors import SHARD_BYTES, write_files
from research.models.model import Rows
from research.models.specification import by_position
from research.models.wrapping.any_module import forward, linen_streams, predicted, ready_to_call
from research.models.wrapping.effects import methods_of
from research.models.wrapping.lora import LoRA, unmerged
from research.models.wrapping.modes import FLAGS, name_of, wrapped_linen
from research.models.wrapping.sharding_annotations import call_sharded
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.layer_stacks.rows import Layers
from research.privacy.brought_arrays import Program, origins_in_programs
from research.privacy.origins import (
    Origin,
    declarations_in,
    violations_of,
    with_declarations,
    without_digests,
)
from research.pytorch.hub.configs import ConvertedConfig
from research.run_folder.storage.arrays.translation import as_key, is_key
from research.run_folder.storage.disk_errors import matching
from research.run_folder.storage.folder import RunFolder, write_atomically
from research.run_folder.storage.logs.kept_steps import Step
from research.run_folder.storage.outcomes import Outcome
from research.run_folder.storage.risk_records import (
    RISKS,
    RiskRecord,
    accepting_in,
    report_risks,
    risks_of_model,
)
from research.runs.origins.arrays import constants_of_libraries
from research.runs.origins.gathering import examined_if_private
from research.runs.origins.inheritance import origins_of_model
from research.runs.origins.settings import EXPORTED_FILES, content_of_file, undeclared_exports
from research.runs.preparation.pretrained import is_hugging_face
from research.runs.preparation.privacy_guarantee import (
    SIMULATED,
    advice,
    guarantee_of,
    print_guarantee,
    report_pretraining,
    require_guarantee,
)
from research.runs.preparation.restore import LoadedRun, stored_modules
from research.runs.preparation.saved_experiment import SCHEMA, stored_schema, with_own_source
from research.runs.results.load import ChosenMesh, chosen_step, on_mesh
from research.runs.results.sample import has_tokenizer, read_tokenizer
from research.runs.results.trained_model import TrainedModel
from research.runs.storage.guarantee import protected_data
from research.runs.storage.origin_list import ORIGINS, write_origins
from research.runs.storage.privacy_records import GUARANTEE

if TYPE_CHECKING:
    from research.pytorch.hub.modules import HubModel

Format = Literal["auto", "huggingface", "jax"]
Function = Callable[[Any, Any], Any]
"""`function(module, inputs)`: the outputs for a batch of inputs."""


@with_own_source
def export(
    path: Path | str,
    destination: Path | str,
    only_adapter: bool = False,
    format: Format = "auto",
    step: Step = None,
    function: str | Function | None = None,
    inputs: Any = None,
    mesh: ChosenMesh = None,
    accept: str | Sequence[str] = (),
) -> Path:
    """Writes the model of a run and its schema into the folder `destination`.

    With several processes, all must call this, and process 0 writes one layer at a time.

    Args:
        path: a `Run`, or its folder.
        destination: a folder without another model. Only an export of the same step is replaced.
        only_adapter: whether to leave out the pretrained weights. `peft` reads the LoRA adapter
            of a language model, and any other adapter becomes `adapter.safetensors`.
        format: huggingface is a folder for `transformers`, and jax has safetensors and a serialized
            function. auto chooses the first one for single transformers and pretrained models.
        step: the step of a checkpoint, or "best" (None: the last step of a finished run).
        function: what the format jax serializes: the name of a method, or `function(module,
            inputs)` or its place `FILE.py:NAME` (None: the module's call).
        inputs: examples [batch, ...] of that function's inputs: an array, a tuple, a dict, or their
            place (None: those of the data).
        mesh: the devices onto which the weights are read, as in `load`.
        accept: the names of risks to accept, beside those in the run's settings. A private model
            whose ε does not hold needs `simulated-privacy`.

    Returns:
        The folder `destination`.

    Raises:
        UserError: if the folder or the format does not fit, or the run is unfinished and you gave
            no `step`. Also if the function fails and you gave `function` or `inputs`; without
            them, that is a warning. The weights are still written.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.LinearConfig(),
        ...     data=research.ImagesConfig(name="digits"),
        ...     run=research.RunConfig(steps=2),
        ... )
        >>> folder = research.export(research.train(experiment), "model")
        >>> (folder / "weights.safetensors").exists()
        True
    """
    is_named, problem = function is not None or inputs is not None, None
    _check_options(is_named, only_adapter, format)
    accept = RunConfig(accept=accept).accept  # type: ignore[arg-type]
    destination, step = Path(destination), chosen_step(path, step)
    folder = RunFolder.existing(path)
    loaded = LoadedRun(folder, on_mesh(path, mesh), step, only_weights=True)
    if step is None:
        _check_finished(folder, loaded.step)
    origins = examined_if_private(folder)
    guarantee = guarantee_of(folder, loaded, step, origins)
    earlier_files = _files_in(destination)
    is_free = format == "auto" and not is_named
    experiment = loaded.experiment
    model = TrainedModel.of(loaded, lambda: stored_schema(folder, loaded.step))
    model.check_predicts()
    with (
        accepting_in(folder.path, [*experiment.run.accept, *accept]) as met,
        _exporting(destination, folder, f"step {loaded.step}", guarantee, experiment),
    ):
        if (
            only_adapter
            or format == "huggingface"
            or (is_free and _fits_hugging_face(model, experiment))
        ):
            tokenizer = read_tokenizer(folder) if has_tokenizer(folder) else None
            if only_adapter:
                _export_adapter(model, experiment, tokenizer, destination, format)
            else:
                _export_for_hugging_face(model, experiment, tokenizer, destination)
            if exists(folder.path / SCHEMA):
                on_process_0(lambda: stored_schema(folder, loaded.step).write(destination / SCHEMA))
        else:
            hides_scales = guarantee is not None and bool(model.schema.by_client)
            problem = export_function(model, destination, function, inputs, hides_scales)
            if isinstance(model.schema.inputs, TokenInputs):
                on_process_0(lambda: write_tokenizer(read_tokenizer(folder), destination))
        if guarantee is not None:
            added = undeclared_exports(_files_in(destination) - earlier_files)
            added += _origins_of_function(model, experiment, function, inputs, problem)
            if added:
                origins = with_declarations([*origins, *added], declarations_in(origins))
                guarantee = guarantee_of(folder, loaded, step, origins)
                _check_written(guarantee, experiment, destination, earlier_files)
        risks = risks_of_model(folder.path, loaded.step, met)
        on_process_0(lambda: _write_guarantee(guarantee, destination))
        # A private run from these weights is judged by their origins.
        origins = origins_of_model(folder, origins, loaded.step, step == "best")
        if guarantee is not None:
            origins = without_digests(origins, protected_data(folder))
        on_process_0(lambda: _publish_origins(origins, destination))
        _write_risks(risks, destination, is_private=guarantee is not None)
    log(f"exported step {loaded.step} of {folder.path} to {destination}")
    print_guarantee(guarantee)
    if guarantee is not None:
        report_pretraining(origins)
    _report(problem, is_named)
    return destination


def _check_finished(folder: RunFolder, step: int) -> None:
    """Raises UserError unless `step` is the end of the run. A callback or a `Stepper` can choose
    that end too."""
    steps = folder.read("config")["run"]["steps"]
    outcome = Outcome.read(folder.path)
    has_ended = outcome.state in ("finished", "ended") and outcome.step == step
    if step < steps and not has_ended:
        raise UserError(
            f"{folder.place} is not finished, and its last checkpoint has step {step} of {steps}: "
            f"continue the run first, or export that checkpoint with --step {step}"
        )


def _check_options(is_named: bool, only_adapter: bool, format: Format) -> None:
    if is_named and (only_adapter or format == "huggingface"):
        other = "--only-adapter" if only_adapter else "--format huggingface"
        raise UserError(f"--function and --inputs are for --format jax: leave {other} out")


def _fits_hugging_face(trained: TrainedModel, experiment: Experiment) -> bool:
    """Returns whether `transformers` has the model. Warns of a transformer that it lacks."""
    model = experiment.model
    if trained.is_ensemble:
        return False
    if not isinstance(model, TransformerConfig):
        return _is_pretrained_classifier(experiment) or _is_converted_language_model(trained, model)
    try:
        write_config(model.complete(trained._functions.specification))
    except UserError as error:
        inform(f"this export has --format jax, because {error}")
        return False
    return True


def _is_converted_language_model(trained: TrainedModel, model: object) -> bool:
    specification = trained._functions.specification
    return isinstance(model, ConvertedConfig) and model.architecture(specification).task == "tokens"


def _is_pretrained_classifier(experiment: Experiment) -> bool:
    """Returns whether the run has fine-tuned a Hugging Face classifier, whose files it can fill."""
    place = experiment.run.initialize_from
    return isinstance(experiment.model, ClassifierConfig | ConvertedConfig) and is_hugging_face(
        place
    )


def _report(problem: str | None, is_named: bool) -> None:
    """Says why an export has no function. That is an error if the user has named one."""
    if problem and is_named:
        raise UserError(f"{problem}: correct --function, or give examples of its --inputs")
    if problem:
        inform(f"{problem}: name a method or FILE.py:NAME with --function (in Python, `function=`)")


def _check_guarantee(guarantee: dict[str, Any] | None, experiment: Experiment) -> None:
    if guarantee is not None:
        require_guarantee(guarantee["violations"], advice(guarantee["violations"], experiment))


def _check_written(
    guarantee: dict[str, Any] | None, experiment: Experiment, destination: Path, earlier: set[str]
) -> None:
    """Checks the verdict that includes the written files, and removes these after a refusal."""
    try:
        _check_guarantee(guarantee, experiment)
    except UserError:
        for name in (_files_in(destination) - earlier) | {FUNCTION}:
            (destination / name).unlink(missing_ok=True)
        raise


def _write_risks(risks: list[RiskRecord], destination: Path, is_private: bool) -> None:
    if is_private:  # the cause of another risk can have a digest of the data
        risks = [
            risk if risk.name == SIMULATED else risk._replace(cause="private") for risk in risks
        ]
    if content := report_risks(risks):
        text = json.dumps(content, indent=2, ensure_ascii=False) + "\n"
        on_process_0(lambda: write_atomically(destination / RISKS, text))


def _write_guarantee(guarantee: dict[str, Any] | None, destination: Path) -> None:
    if guarantee is not None:
        text = json.dumps(guarantee, indent=2, ensure_ascii=False) + "\n"
        write_atomically(destination / f"{GUARANTEE}.json", text)


def _files_in(destination: Path) -> set[str]:
    """Returns the names of an export's files, without the records of its verdict."""
    records = {f"{GUARANTEE}.json", f"{ORIGINS}.json", RISKS}
    return {path.name for path in matching(destination, "*")} - records


def _publish_origins(origins: list[Origin], destination: Path) -> None:
    contents = {name: content_of_file(name) for name in sorted(_files_in(destination))}
    write_origins(destination, origins, {name: holds for name, holds in contents.items() if holds})


def _origins_of_function(
    model: TrainedModel,
    experiment: Experiment,
    function: str | Function | None,
    inputs: Any,
    problem: str | None,
) -> list[Origin]:
    """Returns the origins of the arrays that a named `function` has brought into `function.jax`."""
    if function is None or problem:
        return []
    modules = stored_modules(model._functions, model._state)
    weights, pure = _pure_function(model, modules, _call_of(modules[0], function), decodes=False)
    shapes = {name: jax.ShapeDtypeStruct(a.shape, a.dtype) for name, a in weights.items()}
    types = model.input_types if inputs is None else _types_of(inputs)
    record = jax.tree.map(lambda t: jax.ShapeDtypeStruct((1, *t.shape), t.dtype), types)
    program = Program("the exported function", lambda: make_jaxpr(pure)(shapes, record))
    code = find(function) if isinstance(function, str) and ":" in function else function
    known = partial(constants_of_libraries, experiment, model._functions.single)
    return origins_in_programs([program], code, known)


def export_site_model(
    site: RunFolder,
    is_personal: bool,
    model: TrainedModel,
    experiment: Experiment,
    destination: Path,
    only_adapter: bool,
    format: Format,
    guarantee: dict[str, Any] | None = None,
    function: str | Function | None = None,
    inputs: Any = None,
    accept: Sequence[str] = (),
) -> None:
    """Writes the final or personal model of a site with its `guarantee`, as `export` does."""
    is_named, problem = function is not None or inputs is not None, None
    _check_options(is_named, only_adapter, format)
    model.check_predicts()
    earlier_files = _files_in(destination)
    is_free = format == "auto" and not is_named
    tokenizer = site_tokenizer(experiment.data) if isinstance(experiment.data, Texts) else None
    kind = "personal" if is_personal else "shared"
    name = f"the {kind} model of step {model.step}"
    with (
        accepting([*experiment.run.accept, *accept]) as met,
        _exporting(destination, site, name, guarantee, experiment),
    ):
        if only_adapter:
            _export_adapter(model, experiment, tokenizer, destination, format)
        elif format == "huggingface" or (is_free and _fits_hugging_face(model, experiment)):
            _export_for_hugging_face(model, experiment, tokenizer, destination)
        else:
            is_table = isinstance(model.schema.inputs, TableInputs)
            has_own_scales = is_table and not site_schema(experiment.data).is_complete
            hides_scales = guarantee is not None and has_own_scales
            problem = export_function(model, destination, function, inputs, hides_scales)
            if tokenizer is not None:
                write_tokenizer(tokenizer, destination)
        if guarantee is not None:
            added = undeclared_exports(_files_in(destination) - earlier_files)
            added += _origins_of_function(model, experiment, function, inputs, problem)
            reasons = violations_of(replace(origin, declaration="") for origin in added)
            violations = [*guarantee["violations"], *reasons]
            guarantee = guarantee | {"holds": not violations, "violations": violations}
            _check_written(guarantee, experiment, destination, earlier_files)
        _write_guarantee(guarantee, destination)
        risks = risks_of_model(site.path, model.step, met)
        _write_risks(risks, destination, is_private=guarantee is not None)
    log(f"exported the site's model of step {model.step} to {destination}")
    print_guarantee(guarantee)
    _report(problem, is_named)


@contextlib.contextmanager
def _exporting(
    destination: Path,
    run: RunFolder,
    model: str,
    guarantee: dict[str, Any] | None,
    experiment: Experiment,
) -> Iterator[None]:
    """Raises UserError if the ε of a private model does not hold, or if `destination` has files of
    any model but this `model` of the `run`."""
    _check_guarantee(guarantee, experiment)
    writer = f"an export of {model} of the run {run.known_identity() or run.path.resolve()}"
    patterns = [*EXPORTED_FILES, f"{GUARANTEE}.json", f"{ORIGINS}.json", "parent.json", RISKS]
    with contextlib.ExitStack() as stack:
        on_process_0(lambda: stack.enter_context(writing(destination, writer, patterns)))
        yield


def _export_for_hugging_face(
    trained: TrainedModel,
    experiment: Experiment,
    tokenizer: Tokenizer | None,
    destination: Path,
) -> None:
    """Writes a Hugging Face folder.

    All processes must call this. No host holds more than one tensor of a transformer beside its
    shards.
    """
    model, place = experiment.model, experiment.run.initialize_from
    functions, state = trained._functions, trained._state
    if trained.is_ensemble:
        raise UserError(
            "a Hugging Face folder holds one model, but this run has trained an ensemble: use "
            "--format jax, which has all members"
        )
    if isinstance(model, TransformerConfig):
        if tokenizer is None:
            raise UserError("this run has no tokenizer for a Hugging Face folder: use --format jax")
        module = stored_modules(functions, state)[0]
        if isinstance(module, nnx.Module):
            parameters = unmerged(module)
        else:
            parameters = functions.parameters(state)
        tokens = special_tokens(tokenizer)
        huggingface.export(model, functions.specification, parameters, destination, tokens)
        on_process_0(lambda: _add_tokenizer(tokenizer, destination))
        return
    if _is_converted_language_model(trained, model):
        cast("HubModel", trained.module).save(destination)
        if tokenizer is not None:
            on_process_0(lambda: _add_tokenizer(tokenizer, destination))
        return
    if place is None or not _is_pretrained_classifier(experiment):
        raise UserError(
            f"this run trained a {type(model).__name__}, but only transformers and pretrained "
            "models have a Hugging Face folder: use --format jax"
        )
    numbers = range(functions.specification.outputs)
    labels = getattr(trained.schema.targets, "names", None) or [*map(str, numbers)]
    source = find_model(place, weights=False)
    if isinstance(model, ImageClassifierConfig):
        model = replace(model, crop=_crop_in_training(model, trained.schema))
    if isinstance(model, ConvertedConfig):
        cast("HubModel", trained.module).save(destination, labels)
        on_process_0(lambda: export_preprocessing(model, source, destination))
        return
    parameters = to_host(functions.parameters(state), keep=is_first())
    on_process_0(lambda: export_classifier(model, parameters, labels, source, destination))


def _crop_in_training(model: ImageClassifierConfig, schema: Schema) -> float | None:
    """Returns the share of an image that the model has seen. Only files get its own `crop`."""
    inputs = schema.any_inputs
    if not isinstance(inputs, ImageInputs) or inputs.framing == "stretch":
        return None
    return model.crop if inputs.framing == "crop" else 1.0


def _add_tokenizer(tokenizer: Tokenizer, destination: Path) -> None:
    write_tokenizer(tokenizer, destination)
    for weights in matching(destination, "*.safetensors"):  # only their owner may read them
        weights.chmod((destination / "tokenizer.json").stat().st_mode)


def _export_adapter(
    trained: TrainedModel,
    experiment: Experiment,
    tokenizer: Tokenizer | None,
    destination: Path,
    format: Format,
) -> None:
    """Writes a model without its frozen weights: for `peft` if that knows it. All processes must
    call this."""
    model, adapter, base = experiment.model, experiment.adapter, experiment.run.initialize_from
    if adapter is None:
        raise UserError("this run trained a whole model, not an adapter: leave --only-adapter out")
    modules = stored_modules(trained._functions, trained._state)
    is_one_lora = isinstance(adapter, LoRA) and not adapter.trained and not trained.is_ensemble
    peft_knows_names = isinstance(model, TransformerConfig | ConvertedConfig)
    if is_one_lora and peft_knows_names and _fits_hugging_face(trained, experiment):
        assert isinstance(adapter, LoRA) and base
        [module] = modules
        matrices = nnx.state(module, nnx.All(nnx.Param, nnx.Not(is_frozen)))
        nnx.update(module, jax.tree.map(lambda array: Layers.of(array).on_host(), matrices))
        if isinstance(model, TransformerConfig):
            arguments = model, trained._functions.specification, module, adapter, base, destination
            on_process_0(lambda: huggingface.export_adapter(*arguments))
        else:
            on_process_0(lambda: module.save_adapter(destination, adapter, base))
        if tokenizer is not None:
            on_process_0(lambda: _add_tokenizer(tokenizer, destination))
        return
    if format == "huggingface":
        raise UserError(
            "--format huggingface has only the LoRA adapter of one language model, without "
            "--adapter.trained: leave --format out"
        )
    arrays: Weights = {}
    for number, module in enumerate(modules):
        state = nnx.state(module, nnx.Not(nnx.Any(nnx.RngState, is_frozen)))
        arrays |= _by_name(state, number if trained.is_ensemble else None)
    _write_weights(destination / "adapter.safetensors", _as_layers(arrays))
    settings = json.dumps({"adapter": to_json(adapter), "base": base}, indent=2) + "\n"
    on_process_0(lambda: write_atomically(destination / "adapter.json", settings))


WEIGHTS, FUNCTION = "weights.safetensors", "function.jax"
PLATFORMS = ("cpu", "cuda", "tpu")

Weights = dict[str, Any]


def export_function(
    model: TrainedModel,
    folder: Path,
    function: str | Function | None = None,
    inputs: Any = None,
    hides_scales: bool = False,
) -> str | None:
    """Writes the schema, the weights and the function of `model` into `folder`. See `export`.

    If it `hides_scales`, the schema has no inputs. No ε covers the scales that each client has
    computed from its own records.

    Returns the reason if there is no function. With several processes, all must call this.
    """
    modules = stored_modules(model._functions, model._state)
    types = model.input_types if inputs is None else _types_of(inputs)
    call = _call_of(modules[0], function)
    weights, pure = _pure_function(model, modules, call, function is None and inputs is None)
    _write_weights(folder / WEIGHTS, weights)

    def write() -> str | None:
        schema = model.schema
        if hides_scales:
            schema = replace(schema, inputs=None, by_client=None)
        schema.write(folder / SCHEMA)
        (folder / FUNCTION).unlink(missing_ok=True)  # an earlier one may not fit these weights
        try:
            serialized = _serialized(pure, weights, types)
        except Exception as error:
            # The fix of a UserError is one for training.
            is_ours = isinstance(error, UserError) and not error.place
            reason = str(error).split(": ")[0] if is_ours else in_one_line(error)
            reason = ": ".join(filter(None, (place_of_error(error), reason)))
            return f"{folder} has the weights, but no {FUNCTION} ({reason})"
        (folder / FUNCTION).write_bytes(serialized)
        return None

    return on_process_0(write)


def _by_name(state: nnx.State, member: int | None) -> Weights:
    """Returns the arrays of a module, which may be a `member` of an ensemble."""
    prefix = [] if member is None else [f"member_{member}"]
    arrays = jax.tree.leaves_with_path(state)
    return {".".join([*prefix, *_names(path)]): array for path, array in arrays}


def _as_layers(arrays: Weights) -> Weights:
    return {n: Layers.of(jax.random.key_data(a) if is_key(a) else a) for n, a in arrays.items()}


def _write_weights(file: Path, weights: Weights) -> None:
    aligned = dict(sorted(weights.items(), key=lambda item: -item[1].dtype.itemsize))
    write_files(file, aligned, chain(*aligned.values()), SHARD_BYTES, is_shared=True)


def _types_of(inputs: Any) -> Any:
    """Returns the types of one record of the user's example `inputs`."""
    inputs = find(inputs) if isinstance(inputs, str) else inputs
    leaves = jax.tree.leaves(inputs)
    if not leaves or not all(getattr(x, "shape", ()) and hasattr(x, "dtype") for x in leaves):
        raise UserError("--inputs must be an array [batch, ...], or a tuple or dict of such arrays")
    narrowed = jax.dtypes.canonicalize_dtype
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], narrowed(x.dtype)), inputs)


def _call_of(module: Any, function: str | Function | None) -> Function:
    """Returns the user's `function` in evaluation mode. Raises UserError if it does not exist."""
    if function is None or function == "__call__":
        return lambda module, inputs: forward(module, inputs)[0]
    own: Any = function
    if isinstance(function, str):
        own = _method(module, function) if function.isidentifier() else find(function)
    if not callable(own):
        raise UserError(f"--function {function} is no function: name a method, or FILE.py:NAME")

    def call(module: Any, inputs: Any) -> Any:
        keys = jax.random.split(jax.random.key(0), len(jax.tree.leaves(inputs)[0]))
        with ready_to_call(
            module, False, Rows(keys, None, None, linen_streams(module, False)), None
        ):
            return own(module, by_position(inputs) or inputs)

    return lambda module, inputs: call_sharded(call, module, inputs)


def _method(module: Any, name: str) -> Function:
    """Returns a call of the method or layer `name`, with its usual flags set for evaluation."""
    owner = wrapped_linen(module) or module
    if not callable(method := getattr(owner, name, None)):
        names = {each.__name__ for each in methods_of([owner]) if each.__name__[0] != "_"}
        hint = nearest(name, ["__call__", *sorted(names - {"setup"})])
        raise UserError(f"--function {name} is no method of {name_of(module)}: {hint}")
    flags = {flag: not FLAGS[flag] for flag in signature_of(method).parameters if flag in FLAGS}

    def call(module: Any, inputs: Any) -> Any:
        if isinstance(inputs, dict):
            return getattr(module, name)(**inputs, **flags)
        return getattr(module, name)(*by_position(inputs) or (inputs,), **flags)

    return call


def _pure_function(
    model: TrainedModel, modules: list[Any], call: Function, decodes: bool
) -> tuple[Weights, Callable[[Weights, Any], Any]]:
    """Returns the arrays of the model by name, and a function of these and of a batch of inputs.

    If it `decodes`, the outputs of `call` predict the targets.
    """
    own: Weights = {}
    members = []
    for number, module in enumerate(modules):
        graph, *parts = nnx.split(module, nnx.RngState, ...)
        keys, state = parts
        arrays = _by_name(state, number if model.is_ensemble else None)
        own |= arrays
        members.append((graph, keys, jax.tree.structure(state), [*arrays]))
    weights = _as_layers(own)
    targets, has_logits = model.schema.targets, model.has_logits

    def function(weights: Weights, inputs: Any) -> dict[str, Any]:
        outputs = []
        for graph, keys, tree, names in members:
            state = jax.tree.unflatten(tree, [as_key(own[name], weights[name]) for name in names])
            module = nnx.merge(graph, keys, state)
            outputs.append(predicted(lambda m: _plain(call(m, inputs)), module, is_exported=True))
        if not decodes and model.is_ensemble:  # [records, members, ...]
            outputs = [jax.tree.map(lambda *x: jnp.stack(x, min(x[0].ndim, 1)), *outputs)]
        if not decodes:
            return {"outputs": outputs[0]}
        each = [decoded(output, targets, has_logits, jnp) for output in outputs]
        if not model.is_ensemble:
            return each[0]
        combined = decoded(model.combine(jnp.stack(outputs)), targets, has_logits, jnp)
        return combined | uncertainty(each, targets, jnp)

    return weights, function


def _plain(outputs: Any) -> Any:
    """Returns `outputs` with dicts in place of the user's classes, which other programs lack."""
    if outputs is None or jax.tree_util.all_leaves([outputs]):
        return outputs
    parts, tree = jax.tree.flatten_with_path(outputs, lambda node: node is not outputs)
    if type(outputs) in (tuple, list, dict, OrderedDict):
        return jax.tree.unflatten(tree, [_plain(part) for _, part in parts])
    return {_names(path)[0]: _plain(part) for path, part in parts}


def _names(path: Any) -> list[str]:
    names = [jax.tree_util.keystr((key,), simple=True) for key in path]
    return names[:-1] if names[-1] == "value" and len(names) > 1 else names


def _serialized(function: Any, weights: Weights, inputs: Any) -> bytes:
    """Returns the function for any number of records."""
    shapes = {name: jax.ShapeDtypeStruct(a.shape, a.dtype) for name, a in weights.items()}
    platforms = PLATFORMS
    if jax.default_backend() != "cpu":  # models choose kernels for the device that they are on
        platforms = None  # type: ignore[assignment]

    def exported(function: Any) -> bytes:
        [records] = jax.export.symbolic_shape("records")
        batch = jax.tree.map(lambda t: jax.ShapeDtypeStruct((records, *t.shape), t.dtype), inputs)
        return bytes(
            jax.export.export(jax.jit(function), platforms=platforms)(shapes, batch).serialize()
        )

    def one_by_one(weights: Weights, inputs: Any, in_a_loop: bool = False) -> Any:
        def of_record(record: Any) -> Any:
            results = function(weights, jax.tree.map(lambda array: array[None], record))
            return jax.tree.map(lambda x: x[0] if x.shape[:1] == (1,) else x, results)

        return jax.lax.map(of_record, inputs) if in_a_loop else jax.vmap(of_record)(inputs)

    with contextlib.suppress(Exception):  # a module that needs the size of its batch, as in len(x)
        return exported(function)
    with contextlib.suppress(NotImplementedError):  # `vmap` lacks some operations, as `ragged_dot`
        return exported(one_by_one)
    return exported(lambda weights, inputs: one_by_one(weights, inputs, in_a_loop=True))
