"""`research.load`: a run, or the folder of a site of a federation, with its trained model."""

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

from research.base.file_status import exists
from research.data.schema import Schema
from research.errors import UserError
from research.experiment import Experiment
from research.run_folder.storage.logs.kept_steps import Step
from research.runs.results.load import ChosenMesh, Run
from research.runs.results.trained_model import TrainedModel


class SiteRun(Run):
    """The folder of a site. Its model is the final one of the federation, or its personal one."""

    def __init__(self, path: Path | str, personal: bool = False):
        super().__init__(path)
        self._personal = personal

    @functools.cached_property
    def model(self) -> TrainedModel:
        """The model that the site got at the end of the run."""
        from research.deployment.federation.final_model import load_model  # needs an extra

        return load_model(self.path, self._personal)

    @functools.cached_property
    def schema(self) -> Schema:
        """How the site's raw records become inputs, and what the outputs mean."""
        return self.model.schema

    def _repr_mimebundle_(self, **options: Any) -> dict[str, str]:
        return {"text/plain": repr(self)}  # the state and the curve are at the server

    def __repr__(self) -> str:
        return f"research.load({str(self.path)!r}{', personal=True' * self._personal})"


def is_site(path: Path | str) -> bool:
    """Returns whether a folder belongs to a federation, and is not the run of its server."""
    folder = Path(path).expanduser()
    is_member = exists(folder / "federation.json") or exists(folder / "submission.json")
    return is_member and not exists(folder / "checkpoints")


def load(
    path: Path | str, step: Step = None, personal: bool = False, mesh: ChosenMesh = None
) -> Run:
    """Opens a run folder, or the folder of a site of a federation.

    Args:
        path: the folder.
        step: checkpoint to use: its step, or "best" (None: the newest).
        personal: whether to use a site's personal model, which some algorithms train. Otherwise, a
            site has the final model of its federation.
        mesh: a `MeshConfig` for the model, or a dict of the axes to change (None: the run's mesh).

    Returns:
        A `Run`, with the settings, the metrics and the trained model.

    Raises:
        UserError: if the folder has no run.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.LinearConfig(),
        ...     data=research.ImagesConfig(name="digits"),
        ...     run=research.RunConfig(steps=20),
        ... )
        >>> run = research.load(str(research.train(experiment)))
        >>> run.experiment.run.steps, run.model.step
        (20, 20)
    """
    if not is_site(path):
        if personal:
            raise UserError(
                f"--personal needs the folder of a site, and {path} is a run: leave it out"
            )
        return Run(path, step, mesh)
    if mesh is not None:
        raise UserError(f"{path} is a site, whose model takes no mesh: leave it out")
    if step is not None:
        raise UserError(f"--step needs a run, and {path} is a site's folder: leave it out")
    return SiteRun(path, personal)


def harness_model(
    path: Path | str, change: Callable[[Experiment], Experiment] = lambda e: e, step: Step = None
) -> Any:
    """Returns the language model of a run, for `lm_eval.simple_evaluate`.

    Args:
        path: the run, or its folder.
        change: function that returns other settings for the run's `Experiment`, such as a mesh.
        step: checkpoint to use: its step, or "best" (None: the newest).

    Returns:
        A model of lm-evaluation-harness. Its batches have as many tokens as those of the training.

    Raises:
        UserError: if lm_eval is not installed, or if the run has trained no language model.

    Example:
        >>> from pathlib import Path
        >>> import research
        >>> _ = Path("text.txt").write_text("the cat sat on the mat. " * 100)
        >>> experiment = research.Experiment(
        ...     model=research.TransformerConfig(layers=1, width=16, heads=2),
        ...     data=research.TextConfig(source="text.txt", context=32, batch=8),
        ...     run=research.RunConfig(steps=2, sample_tokens=0),
        ... )
        >>> model = research.harness_model(research.train(experiment))
        >>> model.step, model.max_length  # now: lm_eval.simple_evaluate(model, tasks=[...])
        (2, 32)
    """
    from research.runs.results.harness import HarnessModel  # needs an extra

    return HarnessModel(path, change, step)
