"""Runs with other seeds and numbers share their programs, and keep the bits of constants."""

import jax
import numpy as np
import pytest

import research
from research.algorithms import DiLoCo
from research.parallel.compiling.collectives import collectives

BASE = research.Experiment(
    model=research.LinearConfig(),
    data=research.ImagesConfig("digits", batch=8),
    # The rate equals 1 - β2, and the decay 1 - β1.
    optimizer=research.AdamW(learning_rate=0.001, weight_decay=0.1, warmup_steps=2),
    run=research.RunConfig(steps=6, seed=2**32 - 1),
    mesh=research.MeshConfig(data=2),
)
OTHER = {"seed": 1, "learning_rate": 0.02, "beta1": 0.8, "beta2": 0.9, "weight_decay": 0.3}
OUTER = {"outer_learning_rate": 0.5, "outer_momentum": 0.5}
DILOCO = BASE.replace(algorithm=DiLoCo(replicas=4, period=2), mesh={"replica": 2})


@pytest.mark.parametrize(("experiment", "change"), [(BASE, OTHER), (DILOCO, OTHER | OUTER)])
def test_other_numbers_have_the_same_programs(experiment, change):
    texts = set()
    for each in (experiment.replace(change), experiment):
        training = research.prepare(each).training
        functions, mesh = training.functions, training.setup.mesh
        with jax.set_mesh(mesh):
            init = functions.shared(functions.init, None)
            texts.add((init.as_text(), training.lowered_at(0).as_text()))
    assert len(texts) == 1
    with jax.set_mesh(mesh):
        steps = training.compile(), training.lower().compile()
        results = [(init.compile()(None),), (functions.init(),)]
        for _, batch in zip(range(6), training.feed(0), strict=False):
            results = [step(last[0], batch) for step, last in zip(steps, results, strict=True)]
            jax.tree.map(np.testing.assert_array_equal, *results)
    assert len({sum(c.total for c in collectives(s.as_text(), mesh.shape)) for s in steps}) == 1
