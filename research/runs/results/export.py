"""Exports the trained model of a run or a site: chooses the format, and writes the model's records.

`export_hugging_face.py`, `export_jax.py` and `export_adapter.py` each write one format.

In all formats, a private model has `guarantee.json`: ε, δ, the unit, and whether ε holds.
`origins.json` lists what the model was made from, and what each file holds.
"""

import contextlib
import json
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

from flax import nnx

from research.base.destinations import writing
from research.base.file_status import exists
from research.base.risks import accepting, refuse_unless_accepted
from research.base.run_config import RunConfig
from research.data.federated.one_site import Texts, site_schema, site_tokenizer
from research.data.schema import TableInputs, TokenInputs, Values
from research.data.tokenizers.auto_tokenizer import SETTINGS, VOCABULARIES
from research.data.tokenizers.tokenizer import write_tokenizer
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import inform, log
from research.hosts.group.processes import on_process_0
from research.privacy.origins import (
    Origin,
    declarations_in,
    violations_of,
    with_declarations,
    without_digests,
)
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
from research.runs.origins.gathering import examined_if_private
from research.runs.origins.inheritance import origins_of_model
from research.runs.origins.settings import EXPORTED_FILES, content_of_file, undeclared_exports
from research.runs.preparation.privacy_guarantee import (
    SIMULATED,
    advice,
    guarantee_of,
    print_guarantee,
    report_pretraining,
    require_guarantee,
)
from research.runs.preparation.restore import LoadedRun
from research.runs.preparation.saved_experiment import SCHEMA, stored_schema, with_own_source
from research.runs.results.export_adapter import export_adapter
from research.runs.results.export_hugging_face import (
    export_for_hugging_face,
    fits_hugging_face,
)
from research.runs.results.export_jax import (
    FUNCTION,
    Function,
    export_function,
    origins_of_function,
)
from research.runs.results.export_own_module import OWN_STEPS, OwnWeights
from research.runs.results.load import ChosenMesh, chosen_step, on_mesh
from research.runs.results.sample import read_tokenizer
from research.runs.results.trained_model import TrainedModel
from research.runs.storage.guarantee import protected_data
from research.runs.storage.origin_list import ORIGINS, write_origins
from research.runs.storage.privacy_records import GUARANTEE

Format = Literal["auto", "huggingface", "jax"]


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
    module: nnx.Module | None = None,
) -> Path:
    """Writes the model of a run and its schema into the folder `destination`.

    With several processes, all must call this, and process 0 writes one layer at a time.

    Args:
        path: a `Run`, or its folder.
        destination: a folder without another model. Only the same export is replaced.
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
            whose ε does not hold needs `simulated-privacy`. A model whose data have an
            `evaluation_transform` needs `lost-transform`, unless your own `function` applies it.
        module: the run's `module` after your own loop has trained it further. The export then has
            its weights. This works for `transformers` and for adapters, but not in the format jax.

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
    if module is not None:
        origins = [*origins, OWN_STEPS]
    guarantee = guarantee_of(folder, loaded, step, origins)
    earlier_files = _files_in(destination)
    experiment = loaded.experiment
    schema = partial(stored_schema, folder, loaded.step)
    model = TrainedModel.of(loaded, schema)
    model.check_predicts()
    kind = _kind_of(model, experiment, is_named, only_adapter, format)
    name = f"step {loaded.step}"
    if module is not None:
        if kind == "for JAX" or model.is_ensemble:
            raise UserError(
                "`module` is for one model of `transformers` or its adapter: save any other one "
                "with `research.open_run`"
            )
        model = OwnWeights.of(loaded, schema)
        model.take(module, has_adapter=experiment.adapter is not None)
        name = f"your own steps after {name}"
    with contextlib.ExitStack() as stack:
        met = stack.enter_context(accepting_in(folder.path, [*experiment.run.accept, *accept]))
        _check_transform(model, function)
        stack.enter_context(
            _exporting(destination, folder, f"{name} {kind}", guarantee, experiment)
        )
        if kind != "for JAX":
            tokenizer = read_tokenizer(folder) if folder.has("tokenizer") else None
            if only_adapter:
                export_adapter(model, experiment, tokenizer, destination, format == "huggingface")
            else:
                export_for_hugging_face(model, experiment, tokenizer, destination)
            if exists(folder.path / SCHEMA):
                on_process_0(lambda: _write_schema(model, destination))
        else:
            hides_scales = guarantee is not None and bool(model.schema.by_client)
            problem = export_function(model, destination, function, inputs, hides_scales)
            if isinstance(model.schema.inputs, TokenInputs):
                on_process_0(lambda: write_tokenizer(read_tokenizer(folder), destination))
        if guarantee is not None:
            added = undeclared_exports(_files_in(destination) - earlier_files)
            added += origins_of_function(model, experiment, function, inputs, problem)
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
    log(f"exported {name} of {folder.path} to {destination}")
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


def _check_transform(model: TrainedModel, function: str | Function | None) -> None:
    """Raises UserError if an export would lack a transform. That is code in Python, which no format
    can hold, and the schema would say that the model takes raw records."""
    is_method = function is None or (isinstance(function, str) and function.isidentifier())
    if model.is_transformed and is_method:
        refuse_unless_accepted(
            "lost-transform",
            "the model takes the results of `evaluation_transform`, and an export lacks that step",
            "give a --function that transforms its inputs in JAX, with raw examples as --inputs",
        )


def _kind_of(
    model: TrainedModel, experiment: Experiment, is_named: bool, only_adapter: bool, format: Format
) -> Literal["as an adapter", "for transformers", "for JAX"]:
    """Returns the kind of an export. A folder takes only one, since `transformers` would add an
    adapter to the weights beside it, which already contain it."""
    if only_adapter:
        return "as an adapter"
    is_free = format == "auto" and not is_named
    if format == "huggingface" or (is_free and fits_hugging_face(model, experiment)):
        return "for transformers"
    return "for JAX"


def _write_schema(model: TrainedModel, destination: Path) -> None:
    """Writes the schema. For `transformers` and `peft`, the head contains the targets' scale."""
    schema, targets = model.schema, model.schema.targets
    has_plain_head = model.has_logits or exists(destination / "adapter.json")
    if isinstance(targets, Values) and not has_plain_head:
        columns = tuple(replace(column, mean=0.0, deviation=1.0) for column in targets.columns)
        schema = replace(schema, targets=Values(columns))
    schema.write(destination / SCHEMA)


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
    tokenizer = site_tokenizer(experiment.data) if isinstance(experiment.data, Texts) else None
    kind = _kind_of(model, experiment, is_named, only_adapter, format)
    name = f"the {'personal' if is_personal else 'shared'} model of step {model.step} {kind}"
    with (
        accepting([*experiment.run.accept, *accept]) as met,
        _exporting(destination, site, name, guarantee, experiment),
    ):
        if only_adapter:
            export_adapter(model, experiment, tokenizer, destination, format == "huggingface")
        elif kind == "for transformers":
            export_for_hugging_face(model, experiment, tokenizer, destination)
        else:
            is_table = isinstance(model.schema.inputs, TableInputs)
            has_own_scales = is_table and not site_schema(experiment.data).is_complete
            hides_scales = guarantee is not None and has_own_scales
            problem = export_function(model, destination, function, inputs, hides_scales)
            if tokenizer is not None:
                write_tokenizer(tokenizer, destination)
        if guarantee is not None:
            added = undeclared_exports(_files_in(destination) - earlier_files)
            added += origins_of_function(model, experiment, function, inputs, problem)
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
    writer = f"an export of {model}, from the run {run.known_identity() or run.path.resolve()}"
    patterns = [*EXPORTED_FILES, f"{GUARANTEE}.json", f"{ORIGINS}.json", "parent.json", RISKS]
    patterns += [*VOCABULARIES, *SETTINGS]  # `transformers` would prefer a chat_template.jinja
    with contextlib.ExitStack() as stack:
        on_process_0(lambda: stack.enter_context(writing(destination, writer, patterns)))
        yield
