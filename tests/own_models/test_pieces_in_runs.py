"""A U-Net trains on stages without any setting, and its checkpoints have the user's tree."""

from dataclasses import dataclass

import jax
import numpy as np
import pytest
from flax import nnx

import research
from tests.own_models import unet


class NormalizedUNet(unet.UNet):
    def __init__(self, rngs):
        super().__init__(4, rngs)
        self.down = nnx.Sequential(self.down, nnx.BatchNorm(4, rngs=rngs))
        self.up = nnx.Sequential(self.up, nnx.BatchNorm(1, rngs=rngs))


@dataclass(frozen=True)
class NormalizedConfig:
    def build(self, specification, rngs):
        return NormalizedUNet(rngs)


SGD = research.SGD(learning_rate=0.1, warmup_steps=0, microbatches=2)
ALONE = unet.experiment.replace({"optimizer": SGD, "mesh.data": 1}, log_every=1)
STAGED = ALONE.replace({"mesh.stage": 2, "mesh.data": 2})


@pytest.mark.exhaustive
def test_a_run_on_stages_resumes_on_fsdp_with_the_same_losses(tmp_path):
    reference = research.Stepper(ALONE)
    expected = [reference.step()["loss"] for _ in range(4)]
    stepper = research.Stepper(STAGED)
    stepper.step()
    stepper.step()
    stepper.save(tmp_path / "run")
    run = research.resume(tmp_path / "run", lambda e: e.replace({"mesh.stage": 1, "mesh.fsdp": 2}))
    np.testing.assert_allclose(run.metrics["loss"], expected, rtol=1e-5)


@pytest.mark.exhaustive
def test_each_piece_updates_its_own_statistics(capsys):
    def after_a_step(experiment):
        stepper = research.Stepper(experiment, model=NormalizedConfig(), independent_examples=True)
        stepper.step()
        return jax.tree.leaves((stepper.state.parameters, stepper.state.buffers))

    for actual, expected in zip(after_a_step(STAGED), after_a_step(ALONE), strict=True):
        np.testing.assert_allclose(actual, expected, rtol=1e-4, atol=1e-6)
    assert "every piece" not in capsys.readouterr().err
