"""A copy of our decoder in a user's folder gets the program of the original, and its rewrites."""

import importlib
from pathlib import Path

import jax
import jax.numpy as jnp
import pytest
from flax import nnx

from research import ComputeConfig, Experiment, MeshConfig, TransformerConfig
from research.errors import UserError
from research.experiment import ChatConfig
from research.models import decoder
from research.models.wrapping.any_module import predicted
from research.runs.preparation.prepare import without_separator
from tests.laws.models import SMALL, Case
from tests.laws.run import RELATIVE, Run

TEXT = SMALL["text"]
FEW_LOGITS = 5 * 80
"""Logits of 5 tokens, so that every device has several chunks."""


@pytest.fixture
def copied(tmp_path, monkeypatch):
    """Returns a function that gives a case a copy of the decoder, with some texts replaced."""
    package = tmp_path / f"decoder_of_{tmp_path.name}"
    package.mkdir()
    monkeypatch.syspath_prepend(tmp_path)

    def copy(case: Case, edits: dict[str, str] | None = None) -> Case:
        for file in Path(decoder.__file__).parent.glob("*.py"):
            source = file.read_text(encoding="utf-8").replace(decoder.__name__, package.name)
            for old, new in (edits or {}).items():
                source = source.replace(old, new)
            (package / file.name).write_text(source, encoding="utf-8")
        config = importlib.import_module(f"{package.name}.transformer").TransformerConfig
        return Case(config(**vars(case.model)), case.data)

    return copy


def lowered(run: Run) -> str:
    with jax.set_mesh(run.mesh):
        return run.training.lower().as_text()


@pytest.mark.parametrize(
    ("changes", "mesh", "zero"),
    [
        ({"max_logits": FEW_LOGITS, "dtype": "bfloat16"}, MeshConfig(data=1, fsdp=2), 1),
        pytest.param(
            {"max_logits": FEW_LOGITS, "experts": 2},
            MeshConfig(data=1, expert=2, context=2, tensor=2),
            None,
            marks=pytest.mark.exhaustive,
        ),
        pytest.param({"products": "auto"}, MeshConfig(), None, marks=pytest.mark.exhaustive),
    ],
    ids=["zero", "experts", "products"],
)
def test_a_copy_has_the_program_of_the_original(changes, mesh, zero, copied):
    case = TEXT.with_model(**changes)
    original, copy = (lowered(Run(each, mesh, zero=zero)) for each in (case, copied(case)))
    is_same = original == copy  # pytest would take minutes to show their difference
    assert is_same


@pytest.mark.exhaustive
def test_chunks_keep_a_change_of_the_head(copied):
    plain = 'return constrain(logits, "batch"'
    case = copied(TEXT, {plain: 'return constrain(5 * jnp.tanh(9 * logits), "batch"'})
    whole, chunks = Run(case), Run(case.with_model(max_logits=FEW_LOGITS))
    [note] = chunks.engine.single.notes
    assert "chunks of tokens" in note.text
    totals = []
    for run in (whole, chunks):
        run.state = whole.init()
        totals.append(run.totals())
    assert totals[1] == pytest.approx(totals[0], rel=RELATIVE)


def test_plain_attention_in_a_copy_gets_a_kernel(copied):
    def notes(case: Case) -> list[str]:
        single = Run(case).engine.single
        return [note.text for note in single.trace_rewrites(rows=1)]

    long = TEXT.with_data(context=1100, batch=1)
    plain = "jax.nn.dot_product_attention(query, key, value, is_causal=True)"
    edits = {"self._attend_on_mesh(query, key, value, layer, documents, mask)": plain}
    assert notes(long) == notes(copied(long, edits)) == ["attention runs in blocks, causal"]


@pytest.mark.parametrize(("name", "value"), [("remat", "deep_dots"), ("max_logits", 100)])
def test_a_setting_of_the_model_is_another_name_of_that_of_compute(name, value, copied):
    for model in (TransformerConfig(), copied(TEXT).model):
        experiment = Experiment(model, compute=ComputeConfig(**{name: value}))
        experiment.check()
        assert experiment == Experiment(model).replace({f"model.{name}": value})
        assert experiment.replace({f"model.{name}": getattr(model, name)}) == Experiment(model)


def test_a_copy_ignores_its_separator_in_conversations_too(copied):
    model = copied(TEXT.with_model(separator=10)).model
    assert without_separator(Experiment(model, ChatConfig())).model.separator is None


@pytest.mark.parametrize(
    "edits",
    [
        {"window, query, key, value, *mask_inputs": "window, 2 * query, key, value, *mask_inputs"},
        {"mask_inputs = has_no_window, documents": "mask_inputs = has_no_window, documents // 2"},
    ],
    ids=["scores", "mask"],
)
def test_a_ring_refuses_a_changed_attention(edits, copied):
    case = copied(TEXT.with_model(separator=10), edits)
    with pytest.raises(UserError, match="use --model.context-parallelism all_to_all"):
        lowered(Run(case, MeshConfig(data=1, context=2)))


def test_a_ring_takes_an_unchanged_copy(copied):
    case = copied(TEXT.with_model(separator=10, window=4, full_attention_every=2))
    assert "while" in lowered(Run(case, MeshConfig(data=1, context=2)))


def attention_of_copy(copied, attend: str, **settings):
    """Returns the program of a copy's attention over 1,100 tokens, whose result is `attend`."""
    plain = "plain_attention(self.is_causal, window, query, key, value, *mask_inputs)"
    config = copied(TEXT.with_model(positions="learned", **settings), {plain: attend}).model
    package = type(config).__module__.removesuffix(".transformer")
    layer = importlib.import_module(f"{package}.attention").Attention(config, nnx.Rngs(0))
    return jax.make_jaxpr(lambda x: predicted(lambda m: m(x), layer))(
        jnp.ones((1, 1100, config.width))
    )


def test_a_copy_keeps_the_precision_that_its_attention_states(copied):
    scores = "jnp.einsum('bqhd,bkhd->bhqk', query, key, precision='high')"
    attend = f"jnp.einsum('bhqk,bkhd->bqhd', jax.nn.softmax({scores}), value)"
    assert "Precision.HIGH," in str(attention_of_copy(copied, attend))
