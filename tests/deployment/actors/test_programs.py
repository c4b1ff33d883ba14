"""The messages between the programs of a server and a worker, without Ray."""

import numpy as np
import pytest

import research
from research.algorithms import AsyncEASGD, AsyncSGD
from research.deployment.actors.programs import ServerProcess, WorkerProcess
from research.deployment.actors.server_run import SentOpening
from research.runs.opening import New, opened


@pytest.mark.exhaustive
@pytest.mark.parametrize("algorithm", [AsyncSGD(1), AsyncEASGD(1, period=2)], ids=["sgd", "easgd"])
def test_leases_and_pushes_have_no_frozen_parameter(algorithm, tmp_path):
    experiment = research.Experiment(
        model=research.MLPConfig(widths=(7,)),
        data=research.ImagesConfig(name="digits", batch=8),
        algorithm=algorithm,
        optimizer=research.SGD(0.1, rate_factors={"hidden": 0}),
        mesh=research.MeshConfig(data=1),
        run=research.RunConfig(str(tmp_path / "run"), steps=4, tensorboard=False),
    )
    sizes = []
    with opened(New(experiment, "run", None), check=lambda folder: None) as opening:
        sent = SentOpening(opening)
        server = ServerProcess(sent, None, None)

        def ask(name, *arguments):
            answer = getattr(server, name)(*arguments)
            if name == "push":
                sizes.extend([len(arguments[-1]), len(answer[1])])
            return answer

        WorkerProcess(sent.experiment, 0, None, None).work(ask)
        assert server.stop()["error"] is None
    assert 4 * 7 * 10 < max(sizes) < 4 * 64 * 7  # bytes of the trained and of the frozen matrix
    simulated = research.Stepper(experiment.replace(directory=None))
    for _ in range(4):
        simulated.step()
    found = research.load(tmp_path / "run").module.output.kernel[...]
    expected = simulated.parameters()["output/kernel"]
    np.testing.assert_allclose(found, expected, atol=1e-6)  # other programs round differently
