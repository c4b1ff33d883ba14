"""Flax's annotations and the rules of a config split parameters, and change no result."""

import json

import jax
import numpy as np
import pytest
from flax import linen, nnx

import research
from research.errors import UserError
from research.parallel.spmd.layout import describe_sharding
from research.parallel.weight_rules.sharding_rules import ShardingConfig
from tests.own_models import gpt
from tests.own_models.axes import (
    VOCABULARY,
    Built,
    assert_same,
    in_plain_flax,
    run_step_of,
    specs,
    step_of,
    token_batch,
)


class Net(nnx.Module):
    def __init__(self, rngs, up=None, down=None, hidden=12, **metadata):
        def start(names):
            normal = nnx.initializers.lecun_normal()
            return normal if names is None else nnx.with_partitioning(normal, names, **metadata)

        self.embed = nnx.Embed(VOCABULARY, 8, rngs=rngs)
        self.up = nnx.Linear(8, hidden, kernel_init=start(up), rngs=rngs)
        self.down = nnx.Linear(hidden, VOCABULARY, kernel_init=start(down), rngs=rngs)

    def __call__(self, tokens):
        return self.down(nnx.gelu(self.up(self.embed(tokens))))


def net(*arguments, **options):
    return Built(lambda rngs: Net(rngs, *arguments, **options))


class LinenNet(linen.Module):
    annotate: object
    name_of_hidden: str

    @linen.compact
    def __call__(self, tokens):
        normal, hidden = linen.initializers.lecun_normal(), self.name_of_hidden
        x = linen.Embed(VOCABULARY, 8, name="embed")(tokens)
        x = linen.Dense(12, kernel_init=self.annotate(normal, (None, hidden)), name="up")(x)
        x = linen.with_logical_constraint(linen.gelu(x), ("batch", "length", hidden))
        start = self.annotate(normal, (hidden, None))
        return linen.Dense(VOCABULARY, kernel_init=start, name="down")(x)


SPLIT = {
    "mesh names": (net((None, "tensor"), ("tensor", None)), {}),
    "the guide's names": (net(jax.P(None, "model"), jax.P("model")), {}),
    "the layout's names": (net(("embed", "mlp"), ("mlp", "embed")), {}),
    "own names": (net((None, "wide"), ("wide", None)), {"axes": {"wide": "tensor"}}),
    "Flax's rules": (net((None, "wide"), ("wide", None), sharding_rules=(("wide", "model"),)), {}),
    "rules": (net(), {"rules": {"up.kernel": (None, "tensor"), "d*.kernel": jax.P("tensor")}}),
    "a rule wins": (net(("tensor", None), ("tensor", None)), {"rules": ("up.kernel=None,mlp",)}),
    "Linen": (Built(lambda _: LinenNet(linen.with_partitioning, "model")), {}),
    "logical Linen": (Built(lambda _: LinenNet(linen.with_logical_partitioning, "mlp")), {}),
}


@pytest.mark.slow_cases("mesh names", "Linen", "logical Linen")
@pytest.mark.parametrize("kind", SPLIT)
def test_a_split_model_equals_plain_flax(kind):
    model, sharding = SPLIT[kind]
    single, batch = run_step_of(model, {"data": 2, "tensor": 2}, **sharding), token_batch()
    assert specs(single)["up.kernel"] == (None, "tensor")
    assert specs(single)["down.kernel"] == ("tensor", None)
    if kind in ("mesh names", "Linen", "logical Linen"):  # the others have the same program
        result = step_of(single, batch)
        assert_same(result, *in_plain_flax(Net(nnx.Rngs(0)), result.parameters, batch))


def test_fsdp_takes_a_free_dimension_unless_the_model_places_it():
    mesh = {"fsdp": 2, "tensor": 2}
    assert specs(run_step_of(net((None, "tensor")), mesh))["up.kernel"] == ("fsdp", "tensor")
    stated = specs(run_step_of(net((None, ("fsdp", "tensor")), (None, None)), mesh))
    assert stated["up.kernel"] == (None, ("fsdp", "tensor"))
    assert stated["down.kernel"] == (None, None)
    assert stated["embed.embedding"] == ("fsdp", None)


@pytest.mark.exhaustive
@pytest.mark.parametrize("metadata", [{}, {nnx.PARTITION_NAME: "layers"}], ids=str)
def test_a_scan_keeps_the_annotations_of_its_layers(metadata):
    class Scanned(Net):
        def __init__(self, rngs):
            super().__init__(rngs)
            start = nnx.with_partitioning(nnx.initializers.lecun_normal(), (None, "tensor"))
            make = nnx.vmap(
                lambda key: nnx.Linear(8, 8, kernel_init=start, rngs=nnx.Rngs(key)),
                transform_metadata=metadata,
            )
            self.layers = make(jax.random.split(rngs.params(), 3))

        def __call__(self, tokens):
            run = nnx.scan(
                lambda x, layer: layer(x), out_axes=nnx.Carry, transform_metadata=metadata
            )
            return self.down(self.up(run(self.embed(tokens), self.layers)))

    single = run_step_of(Built(Scanned), {"tensor": 2})
    assert specs(single)["layers.kernel"] == (None, None, "tensor")
    assert np.isfinite(step_of(single, token_batch()).metrics["loss"])


MISTAKES = [
    (net(), {"rules": {"upp.kernel": (None, "tensor")}}, r"upp.kernel matches no.*up\.kernel"),
    (net(), {"rules": {"p.kernel": (None, "tensor")}}, r"p.kernel matches no parameter"),
    (net(), {"rules": {"kernel": (), "up.kernel": ()}}, r"an earlier rule takes up\.kernel"),
    (net(), {"rules": {"up.bias": (None, "tensor")}}, r"up\.bias \[12\] has 1 dimensions"),
    (net(), {"rules": {"up.kernel": (None, "tnesor")}}, r"up\.kernel names `tnesor`"),
    (net(), {"rules": {"up.kernel": (None, "replica")}}, r"names `replica`"),
    (net(), {"rules": ("up.kernel",)}, r"needs a name and `=`"),
    (net(), {"axes": {"wide": "tensor"}}, r"--sharding\.axes wide is no name"),
    (net(), {}, r"does not use `tensor`.*--sharding\.rules"),
    (net((None, "wide")), {}, r"does not use `tensor`.*its names wide"),
    (net((None, None, "tensor")), {}, r"up\.kernel \[8, 12\] has 2 dimensions, but its annot"),
    (net((None, "tensor"), hidden=7), {}, r"dimension 1 of .* up\.kernel \[8, 7\].*make it 6 or 8"),
    (net((None, "mlp"), hidden=7), {}, r"up\.kernel \[8, 7\] does not divide over tensor = 2"),
]


@pytest.mark.parametrize(("model", "sharding", "message"), MISTAKES, ids=range(len(MISTAKES)))
def test_a_mistake_names_the_parameter_and_the_fix(model, sharding, message):
    with pytest.raises(UserError, match=message):
        run_step_of(model, {"tensor": 2}, **sharding)


def test_a_name_without_an_axis_is_reported(capsys):
    run_step_of(net(("narrow", "tensor")), {"tensor": 2})
    assert "the annotations narrow lead to no mesh axis" in capsys.readouterr().err


def test_the_summary_says_what_is_split():
    single = run_step_of(net((None, "tensor"), ("tensor", None)), {"tensor": 2})
    # 8·12 + 12·16 of 16·8 + 8·12 + 12 + 12·16 + 16 weights
    assert describe_sharding(single.abstract_state.parameters) == (
        "tensor splits 2 of 5 parameters (65% of the weights; "
        "the largest replicated one is embed.embedding)"
    )
    assert describe_sharding(run_step_of(net(), {"data": 2}).abstract_state.parameters) is None


def test_rules_survive_json():
    sharding = ShardingConfig({"up.kernel": (None, ("fsdp", "tensor"))}, {"wide": None})
    experiment = research.Experiment(sharding=sharding)
    again = research.Experiment.from_json(json.loads(json.dumps(experiment.to_json())))
    assert again.sharding.parsed_rules() == [("up.kernel", (None, ("fsdp", "tensor")))]
    assert again.sharding.parsed_axes() == {"wide": None}


@pytest.mark.exhaustive
def test_a_run_of_an_unedited_model_is_resumed_on_another_mesh_and_sampled(tmp_path):
    from research.tools.cli.main import main

    def experiment(name, steps, **parts):
        return research.Experiment(
            model=gpt.GPTConfig(),
            data=research.TextConfig(context=16, batch=16),
            optimizer=research.SGD(learning_rate=0.1, microbatches=2),
            run=research.RunConfig(
                directory=str(tmp_path / name),
                steps=steps,
                log_every=1,
                evaluate_batches=1,
                sample_tokens=4,
            ),
            sharding=ShardingConfig({"up.kernel": (None, "tensor")}),
            pipeline=research.PipelineConfig("interleaved", blocks="blocks"),
            **parts,
        )

    split = research.train(experiment("split", 3, mesh=research.MeshConfig(tensor=2, stage=2)))
    plain = research.train(experiment("plain", 3))
    losses = [research.load(run).metrics["loss"] for run in (split, plain)]
    np.testing.assert_allclose(*losses, rtol=2e-5)
    assert not main(["resume", str(split), "--run.steps", "4", "--mesh.stage", "1"])
    assert not main(["evaluate", str(split)])
    assert not main(["sample", str(split)])
    assert research.load(split).metrics["step"][-1] == 4
