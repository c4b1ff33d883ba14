"""Reigen: distributed learning in JAX.

    from research import Experiment, train
    from research.algorithms import DiLoCo

    train(Experiment(algorithm=DiLoCo(replicas=4, period=50)))

The interface is `__all__` of this package and of the modules in `_PUBLIC_MODULES`. All of it is
imported at its first use, so that `research --help` is fast.
"""

import importlib
from typing import TYPE_CHECKING, Any

from research.base.garbage import collecting_rarely as _collecting_rarely

if TYPE_CHECKING:
    from research import aggregation as aggregation
    from research import algorithms as algorithms
    from research import checks as checks
    from research import communication as communication
    from research import comparison as comparison
    from research import data as data
    from research import errors as errors
    from research import layers as layers
    from research import losses as losses
    from research import models as models
    from research import optimizers as optimizers
    from research import plots as plots
    from research import privacy as privacy
    from research import secure_aggregation as secure_aggregation
    from research.base import Tree
    from research.base.configuration import (
        NonNegativeFloat,
        NonNegativeInt,
        PositiveFloat,
        PositiveInt,
        PositiveShare,
        Share,
    )
    from research.deployment.load import harness_model, load
    from research.experiment import (
        LAMB,
        SGD,
        SOAP,
        AbsoluteError,
        Adagrad,
        Adam,
        AdamW,
        ArraysConfig,
        BinaryCrossEntropy,
        ChatConfig,
        CNNConfig,
        ComputeConfig,
        Contrastive,
        CrossEntropy,
        CSVConfig,
        Experiment,
        Head,
        HuggingFace,
        ImageFolderConfig,
        ImagesConfig,
        LabeledTextConfig,
        LinearConfig,
        Lion,
        LoRA,
        LSTMConfig,
        MeshConfig,
        MLPConfig,
        Muon,
        MuP,
        Optax,
        ParquetConfig,
        PipelineConfig,
        PreferenceConfig,
        ResNetConfig,
        RunConfig,
        Shampoo,
        ShardingConfig,
        SquaredError,
        SyntheticConfig,
        TableConfig,
        TextConfig,
        TokensConfig,
        TransformerConfig,
        Turn,
        Yogi,
    )
    from research.hosts.group.processes import join_processes
    from research.hosts.system.cpu import create_virtual_devices
    from research.models.sampling.entry import Generation, generate
    from research.models.wrapping.lora import without_adapter
    from research.models.wrapping.modes import with_modes
    from research.parallel.library.shard import shard
    from research.parallel.steps.gradient import grad, value_and_grad
    from research.parallel.steps.jit import jit
    from research.pytorch.entry import from_torch
    from research.pytorch.hub.configs import ConvertedImageConfig, ConvertedTextConfig
    from research.pytorch.static_input import StaticInput
    from research.run_folder.own_run import OwnRun, open_run
    from research.runs.coordinate_check import coordinate_check
    from research.runs.planning.exploration import inspect, plan
    from research.runs.preparation.prepare import prepare
    from research.runs.results.compare_runs import compare_runs
    from research.runs.results.evaluate import evaluate
    from research.runs.results.export import export
    from research.runs.results.figures import plot_runs
    from research.runs.results.load import Run
    from research.runs.results.scaling_laws import scaling_laws
    from research.runs.rewind import rewind
    from research.runs.stepping.stepper import Stepper
    from research.runs.storage.table import run_table, step_table
    from research.runs.sweep import sweep
    from research.runs.train import branch, resume, train

__all__ = [
    "LAMB",
    "SGD",
    "SOAP",
    "AbsoluteError",
    "Adagrad",
    "Adam",
    "AdamW",
    "ArraysConfig",
    "BinaryCrossEntropy",
    "CNNConfig",
    "CSVConfig",
    "ChatConfig",
    "ComputeConfig",
    "Contrastive",
    "ConvertedImageConfig",
    "ConvertedTextConfig",
    "CrossEntropy",
    "Experiment",
    "Generation",
    "Head",
    "HuggingFace",
    "ImageFolderConfig",
    "ImagesConfig",
    "LSTMConfig",
    "LabeledTextConfig",
    "LinearConfig",
    "Lion",
    "LoRA",
    "MLPConfig",
    "MeshConfig",
    "MuP",
    "Muon",
    "NonNegativeFloat",
    "NonNegativeInt",
    "Optax",
    "OwnRun",
    "ParquetConfig",
    "PipelineConfig",
    "PositiveFloat",
    "PositiveInt",
    "PositiveShare",
    "PreferenceConfig",
    "ResNetConfig",
    "Run",
    "RunConfig",
    "Shampoo",
    "ShardingConfig",
    "Share",
    "SquaredError",
    "StaticInput",
    "Stepper",
    "SyntheticConfig",
    "TableConfig",
    "TextConfig",
    "TokensConfig",
    "TransformerConfig",
    "Tree",
    "Turn",
    "Yogi",
    "branch",
    "compare_runs",
    "coordinate_check",
    "create_virtual_devices",
    "evaluate",
    "export",
    "from_torch",
    "generate",
    "grad",
    "harness_model",
    "inspect",
    "jit",
    "join_processes",
    "load",
    "open_run",
    "plan",
    "plot_runs",
    "prepare",
    "resume",
    "rewind",
    "run_table",
    "scaling_laws",
    "shard",
    "step_table",
    "sweep",
    "train",
    "value_and_grad",
    "with_modes",
    "without_adapter",
]

_PUBLIC_MODULES = (
    "aggregation",
    "algorithms",
    "checks",
    "communication",
    "comparison",
    "data",
    "errors",
    "layers",
    "losses",
    "models",
    "optimizers",
    "plots",
    "privacy",
    "secure_aggregation",
)
"""The public modules. `__all__` lacks them, so `import *` keeps a user's variable `data`."""

_MODULES = {
    **dict.fromkeys(
        ("NonNegativeFloat", "NonNegativeInt", "PositiveFloat"), "research.base.configuration"
    ),
    **dict.fromkeys(("PositiveInt", "PositiveShare", "Share"), "research.base.configuration"),
    "Run": "research.runs.results.load",
    **dict.fromkeys(("run_table", "step_table"), "research.runs.storage.table"),
    **dict.fromkeys(("inspect", "plan"), "research.runs.planning.exploration"),
    "Stepper": "research.runs.stepping.stepper",
    "Tree": "research.base",
    "compare_runs": "research.runs.results.compare_runs",
    "scaling_laws": "research.runs.results.scaling_laws",
    "coordinate_check": "research.runs.coordinate_check",
    "plot_runs": "research.runs.results.figures",
    "export": "research.runs.results.export",
    "prepare": "research.runs.preparation.prepare",
    "harness_model": "research.deployment.load",
    "create_virtual_devices": "research.hosts.system.cpu",
    "join_processes": "research.hosts.group.processes",
    "evaluate": "research.runs.results.evaluate",
    **dict.fromkeys(("Generation", "generate"), "research.models.sampling.entry"),
    "from_torch": "research.pytorch.entry",
    **dict.fromkeys(
        ("ConvertedImageConfig", "ConvertedTextConfig"), "research.pytorch.hub.configs"
    ),
    "StaticInput": "research.pytorch.static_input",
    "load": "research.deployment.load",
    "branch": "research.runs.train",
    "resume": "research.runs.train",
    "shard": "research.parallel.library.shard",
    "jit": "research.parallel.steps.jit",
    **dict.fromkeys(("grad", "value_and_grad"), "research.parallel.steps.gradient"),
    **dict.fromkeys(("OwnRun", "open_run"), "research.run_folder.own_run"),
    "rewind": "research.runs.rewind",
    "sweep": "research.runs.sweep",
    "train": "research.runs.train",
    "with_modes": "research.models.wrapping.modes",
    "without_adapter": "research.models.wrapping.lora",
}
"""Modules of the names that are not in `research.experiment`."""

importlib.import_module("research.base.user_code.modules").watch_imports()


@_collecting_rarely()
def _import(name: str) -> Any:
    """Imports a public name at its first use."""
    if name in _PUBLIC_MODULES:
        return _import_module(f"research.{name}", name)
    if name not in __all__:
        raise AttributeError(f"module 'research' has no attribute {name!r}")
    value = getattr(_import_module(_MODULES.get(name, "research.experiment"), name), name)
    globals()[name] = value
    return value


def _import_module(path: str, public_name: str) -> object:
    try:
        return importlib.import_module(path)
    except ModuleNotFoundError as error:
        from research.base.optional_packages import explain_light_installation

        if explained := explain_light_installation(error, f"research.{public_name}"):
            raise explained from None
        raise


if not TYPE_CHECKING:  # a type checker would accept every misspelled name
    __getattr__ = _import


def __dir__() -> list[str]:
    """Returns the public names, for editors and notebooks."""
    return sorted({*globals(), *__all__, *_PUBLIC_MODULES})
