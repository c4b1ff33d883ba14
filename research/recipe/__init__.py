"""The plain step that a run writes for the model, the loss and the optimizer of its experiment.

    model.py    the module and its objective, with the facts that its traces show
    plan.py     the run's statement to the compiler: its layout, its stages and its passes
    loss.py     the module as a pure loss, which the compiler differentiates
    step.py     the update, which a family of algorithms takes as it takes a user's step

Start with `RunStep.update`.
"""

from research.recipe.model import BuiltModel, ModelConfig, key_of_model
from research.recipe.plan import RunPlan
from research.recipe.step import RunStep

__all__ = ["BuiltModel", "ModelConfig", "RunPlan", "RunStep", "key_of_model"]
