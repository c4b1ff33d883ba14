"""A script that is started again never gets the weights of another data file, seed or rate."""

import json
import sys

import numpy as np
import pytest

from research.errors import UserError
from research.run_folder.resuming.loop_inputs import LoopInputs
from tests.run_folder.test_own_run import open_run

SCRIPT = """
import sys, time, types, jax, numpy as np, research
data = np.load("data.npy")
loader = types.SimpleNamespace(parts=np.split(data, 2))
example = np.random.default_rng().normal(size=(4, 3))
noise = np.random.default_rng()
shuffler = np.random.default_rng(3)
began = time.perf_counter()

@JIT
def step(w, batch):
    return w - 0.1 * research.grad(lambda w: ((batch @ w - 1) ** 2).mean())(w)

def create():
    return jax.random.normal(jax.random.key(0), example.shape[1:])

with research.open_run("run", epochs=2, tensorboard=False) as run:
    w = run.restore_or(create)
    first = w + 0
    for epoch in run:
        for batch in run.batches(loader.parts):
            w = step(w, 2 * shuffler.permutation(batch))
            run.record(w, moved=abs(w - first).sum(), time=began + noise.random())
    title = "a plot"
"""
DATA = np.random.default_rng(0).normal(size=(16, 3)).astype("float32")


@pytest.fixture(params=["research.jit(mesh={})", "jax.jit"])
def start(request, tmp_path, monkeypatch):
    """Returns a function that runs the script after some edits. It has finished once."""

    def start(*edits, data=DATA):
        script = SCRIPT.replace("JIT", request.param)
        for old, new in edits:
            assert old in script
            script = script.replace(old, new)
        np.save("data.npy", data)
        (tmp_path / "train.py").write_text(script)
        variables = {}
        try:
            exec(compile(script, tmp_path / "train.py", "exec"), variables)
            return variables["w"]
        finally:
            variables.clear()  # as a process ends, and its step with it

    monkeypatch.chdir(tmp_path)
    start.weights = start()
    start.is_traced = request.param != "jax.jit"
    return start


@pytest.mark.slow_cases("research.jit(mesh={})")
def test_a_finished_script_returns_its_weights_only_for_the_same_training(start, monkeypatch):
    harmless = [("a plot", "a figure"), ("@", "# a comment\n@"), ("False", "False, log_every=5")]
    for edits in ([], harmless):
        np.testing.assert_array_equal(start(*edits), start.weights)
    one_changed = DATA.copy()
    one_changed[13, 1] = 0
    with pytest.raises(UserError, match="`loader.parts.1` has other values"):
        start(data=one_changed)
    refusals = {
        ("key(0)", "key(1)"): "state is created with other values",
        ("rng(3)", "rng(4)"): "`shuffler.seed` is 4 in place of 3",
        ("2 * shuffler", "3 * shuffler"): "no longer has the number 2",
        ("0.1", "0.2"): "0.2 in place of 0.1" if start.is_traced else "code up to the loop",
    }
    for edit, words in refusals.items():
        with pytest.raises(UserError, match=words):
            start(edit)
    monkeypatch.setattr(sys, "argv", [*sys.argv, "run"])  # the folder may have moved
    start()
    monkeypatch.setattr(sys, "argv", [*sys.argv, "--optimizer", "adam"])
    if start.is_traced:
        start(("import sys", "import os, sys"))
    else:
        with pytest.raises(UserError, match="other arguments"):
            start()


def test_more_epochs_need_the_same_data_set_and_seed(start):
    longer = "epochs=2", "epochs=3"
    with pytest.raises(UserError, match="`loader.parts.0` has other examples"):
        start(longer, data=DATA + 1)
    with pytest.raises(UserError, match="another seed"):
        start(longer, ("key(0)", "key(1)"))
    start(longer, data=np.concatenate([DATA[:8][::-1], DATA[8:]]))


def test_a_private_run_keeps_only_the_sizes_of_its_data():
    data = DATA.astype(float)
    mean, rate = data.mean(), 0.1
    positives = int((data > 0).sum())
    inputs = LoopInputs.of_caller({})
    run = []
    for _ in run:
        run.record(data - mean, rate, positives)
    assert inputs.numbers == {"mean": mean, "rate": rate, "positives": positives}
    assert len(inputs.arrays["data"]) > 1
    stored = json.loads(json.dumps(inputs.without_examples()._asdict()))
    assert (stored["numbers"], stored["arrays"]) == ({"rate": 0.1}, {"data": [16]})


def test_tensors_and_tables_are_read_if_they_can_be():
    torch, pandas = pytest.importorskip("torch"), pytest.importorskip("pandas")
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.ones(9)))
    table = pandas.DataFrame({"text": ["a", "b"], "label": [0, 1]})
    unreadable = torch.eye(2).to_sparse(), torch.ones(2, device="meta")
    inputs = LoopInputs.of_caller({})
    run = []
    for _ in run:
        run.record(loader, table, unreadable)
    assert inputs.arrays.keys() == {"loader.dataset.tensors.0", "table"}


def test_a_finished_loop_keeps_its_integers_and_flags_except_those_of_the_job(tmp_path):
    def start(rows=8, is_centered=False, print_every=100, batch_size=2):
        loader = Loader(batch_size)
        with open_run(tmp_path, epochs=1) as run:
            total = run.restore_or(lambda: 0.0)
            for _ in run:
                for batch in run.batches(loader):
                    total += float(batch[:rows].sum() - is_centered)
                    run.record(total, is_shown=run.step % print_every)

    start()
    start(print_every=7)
    for name, value in {"rows": 4, "is_centered": True, "batch_size": 4}.items():
        with pytest.raises(UserError, match=f"{name}` is {value} in place of"):
            start(**{name: value})


class Loader:
    def __init__(self, batch_size):
        self.batch_size = batch_size

    def __iter__(self):
        return iter(np.split(DATA, len(DATA) // self.batch_size))
