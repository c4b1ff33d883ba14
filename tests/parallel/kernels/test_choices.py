"""A kernel that the user has not asked for is used only after a trial, on all processes alike.

Where a test takes this CPU for a GPU, JAX really refuses cuDNN's attention.
"""

import json
import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import jax
import jax.numpy as jnp
import pytest
from flax import nnx

import research
from research.errors import RunError, UserError
from research.hosts.group.log import forget_printed
from research.models.decoder import attention as our_attention
from research.models.wrapping.any_module import predicted
from research.parallel.kernels import blockwise_attention, choices, cudnn_attention
from research.parallel.kernels.attention_trials import AttentionTrial
from research.parallel.kernels.choices import TARGET, KernelChoices, has_fault
from research.parallel.rewrites.attention import replacement as rewrite
from research.recipe import rewrites as recipe_rewrites
from research.runs.opening import Continued, New, opened
from research.runs.preparation import kernels
from research.runs.preparation.prepare import prepare
from tests.ports import free_port

ROOT = Path(__file__).parents[3]


@pytest.fixture(autouse=True)
def no_earlier_trials():
    choices._fault_on_device.cache_clear()
    forget_printed()


def right(trial, query, key, value):
    return jax.nn.dot_product_attention(
        query, key, value, mask=trial.mask, is_causal=True, local_window_size=(trial.window - 1, 0)
    )


def without_mask(trial, *arrays):
    window = trial.window - 1, 0
    return jax.nn.dot_product_attention(*arrays, is_causal=True, local_window_size=window)


def nan_gradient(trial, query, key, value):
    return right(trial, query + jnp.sqrt(query - query), key, value)


def trial_of(attend):
    return AttentionTrial("a kernel", attend, 16, True, True, True, True)


@pytest.mark.parametrize("attend", [right, without_mask, nan_gradient])
def test_a_trial_compares_output_and_gradients_once(attend, capsys):
    calls, found = [], []
    trial = trial_of(lambda *arguments: calls.append(1) or attend(*arguments))
    with jax.set_mesh(jax.sharding.Mesh(jax.devices(), ("data",))):
        jax.eval_shape(lambda: found.extend([has_fault(trial), has_fault(trial)]))
    assert found == [attend is not right] * 2 and len(calls) == 1
    assert capsys.readouterr().err.count("differs from its plain form") == (attend is not right)


def test_a_fault_after_the_agreement_names_the_switches():
    agreed = TARGET.changed(choices=KernelChoices(is_agreed=True))
    with agreed, pytest.raises(RunError, match=r"is refused.*kernels=False"):
        has_fault(trial_of(cudnn_attention._attend_in_trial))


@pytest.mark.exhaustive
def test_our_transformer_tries_splash_attention_on_a_tpu(monkeypatch, capsys):
    config = research.TransformerConfig(
        width=64, heads=4, key_value_heads=2, window=32, dtype="bfloat16"
    )
    layer = our_attention.Attention(config, nnx.Rngs(0))

    def traced():
        attend = jax.make_jaxpr(
            lambda x, documents: predicted(lambda m: m(x, documents=documents), layer)
        )
        return str(attend(jnp.zeros((1, 128, 64)), jnp.zeros((1, 128), int)))

    monkeypatch.setattr(rewrite, "platform", lambda: "tpu")
    assert "pallas_call" not in traced()
    assert "splash attention (heads of width 16" in capsys.readouterr().err  # on no CPU
    choices._fault_on_device.cache_clear()
    interpreted = partial(blockwise_attention.splash_attention_with, interpret=True)
    monkeypatch.setattr(blockwise_attention, "splash_attention_with", interpreted)
    assert "pallas_call" in traced()


def test_a_loss_runs_in_blocks_if_cudnn_is_refused(monkeypatch, capsys):
    def loss(w, x):
        x = (x @ w).reshape(8, 128, 2, 8)
        return jnp.square(jax.nn.dot_product_attention(x, x, x, is_causal=True)).mean()

    monkeypatch.setattr(rewrite, "platform", lambda: "gpu")
    w, x = jnp.eye(16), jax.random.normal(jax.random.key(0), (8, 128, 16))
    sharded = research.shard(loss, w, x, mesh={"data": -1}, dtype="bfloat16")
    assert sharded.check(w, x)
    text = (
        "attention runs in blocks, causal, without a fused kernel, because cuDNN has failed its "
        "trial on these devices"
    )
    assert text in [note.text for note in sharded.notes]
    assert "cuDNN's attention (heads of width 8, causal) is refused" in capsys.readouterr().err


@pytest.mark.exhaustive
def test_a_resumed_run_keeps_its_kernels(monkeypatch, tmp_path, capsys):
    calls, file = [], tmp_path / "run/kernels.json"

    def working_cudnn(form, operands, terms):
        calls.append(operands.query.shape)
        return jax.nn.dot_product_attention(*operands, is_causal=form.band.is_causal)

    for module in (rewrite, kernels, recipe_rewrites):
        monkeypatch.setattr(module, "platform", lambda: "gpu")
    model = research.TransformerConfig(layers=1, width=16, heads=2, dtype="bfloat16")
    experiment = research.Experiment(model, research.TextConfig(context=8, batch=8))
    request = New(experiment.replace(directory=str(file.parent)))
    with TARGET.changed(absent_memory=4e9), opened(request) as opening:
        opening.prepare(prepare)
    stored = json.loads(file.read_text())
    assert [*stored["faults"]] == ["cuDNN's attention (heads of width 8, causal)"]
    assert stored["max_workspace"] == 1e9
    assert "gets no fused kernel" in capsys.readouterr().err

    def continued():
        with opened(Continued(file.parent, lambda saved: saved)) as opening:
            setup = opening.prepare(prepare)
            opening.record_start(setup.experiment, opening.move_data(setup, 0), 0)
        calls.clear()
        with jax.set_mesh(setup.mesh):
            setup.training.lower()
        return setup

    choices._fault_on_device.cache_clear()
    monkeypatch.setattr(cudnn_attention, "_in_one_call", working_cudnn)
    setup = continued()
    assert not calls and setup.kernels.max_workspace == 1e9
    assert json.loads(file.read_text()) == stored
    assert setup.with_experiment(setup.experiment).kernels.faults == stored["faults"]

    file.write_text(json.dumps(stored | {"faults": 3}))
    with pytest.raises(UserError, match=r"kernels\.json is damaged"):
        continued()

    file.unlink()  # as in a run of an earlier version
    assert continued().kernels.max_workspace == float("inf") and calls
    assert json.loads(file.read_text()) == {"faults": {}, "max_workspace": None}


PROGRAM = """
from research.hosts.group import processes
processes.initialize(1)
import jax, jax.numpy as jnp
import research
from research.parallel.kernels import cudnn_attention
from research.parallel.rewrites.attention import replacement as attention
from research.parallel.rewrites import order

def only_process_0_has_cudnn(form, operands, terms):
    assert processes.index() == 0, "no cuDNN"
    return jax.nn.dot_product_attention(*operands, is_causal=form.band.is_causal, scale=form.scale)

def loss(w, x):
    x = (x @ w).reshape(2, 128, 2, 8)
    return jax.nn.dot_product_attention(x, x, x, is_causal=True).sum()

attention.platform = order.platform = lambda: "gpu"
cudnn_attention._in_one_call = only_process_0_has_cudnn
w, x = (jax.ShapeDtypeStruct(shape, jnp.bfloat16) for shape in ((16, 16), (2, 128, 16)))
sharded = research.shard(loss, w, x, mesh={"data": 2})
jax.eval_shape(sharded.value_and_grad, w, x)
print(sharded.notes[0].text)
"""


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_all_processes_avoid_a_kernel_that_fails_in_one(tmp_path):
    (program := tmp_path / "program.py").write_text(PROGRAM)
    environment = os.environ | {
        "PYTHONPATH": str(ROOT),
        "RESEARCH_COORDINATOR": f"127.0.0.1:{free_port()}",
        "RESEARCH_PROCESSES": "2",
    }
    children = [
        subprocess.Popen(
            [sys.executable, str(program)],
            env=environment | {"RESEARCH_PROCESS": str(number)},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for number in range(2)
    ]
    outputs = [child.communicate(timeout=120) for child in children]
    for output, log in outputs:
        assert "attention runs in blocks" in output, log
    assert "is refused (no cuDNN) in process 1" in outputs[0][1]
