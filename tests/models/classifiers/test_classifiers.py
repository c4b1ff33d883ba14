"""Published classifiers compute what `transformers` computes, from the raw record on."""

import csv
from dataclasses import replace

import jax
import numpy as np
import pytest
from flax import nnx
from PIL import Image

import research
from research.data import CSVConfig, ImageFolderConfig, TextConfig
from research.data.tables.labeled_texts import LabeledTextConfig
from research.errors import UserError
from research.experiment import AdamW, Experiment, Head, HuggingFace, ImagesConfig, LoRA, RunConfig
from research.models.classifiers import BertConfig, ImageNetResNetConfig
from research.models.huggingface import find_model
from research.models.huggingface.classifier_weights import ClassifierWeights, path_of
from research.models.huggingface.classifiers import read_classifier
from research.models.specification import ArrayType, Specification
from research.models.wrapping.any_module import Structure, forward
from research.models.wrapping.building import abstract_module
from research.runs.preparation.prepare import prepare
from research.runs.preparation.pretrained_inputs import with_data_for_model
from research.runs.results.export import export

torch = pytest.importorskip("torch", reason="PyTorch is not installed")

ENCODER = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
ENCODER |= {"intermediate_size": 24, "num_labels": 2}
TOKENIZERS = {"Bert": "google-bert/bert-base-uncased", "Roberta": "FacebookAI/roberta-base"}
TEXTS = [("A fine, moving film.", "NA"), ("dull " * 40, "It is naïve and much too long.")]


def saved(model, folder):
    """Saves a model in which every weight and every statistic matters."""
    torch.manual_seed(0)
    for name, value in model.state_dict().items():
        if value.is_floating_point():
            value += torch.rand_like(value) if "var" in name else 0.2 * torch.randn_like(value)
    model.eval().save_pretrained(folder)
    return model


def trained(place, data, folder, steps=0, **settings):
    run = RunConfig(steps=steps, directory=str(folder / "run"), tensorboard=False)
    optimizer = AdamW(learning_rate=1e-2, warmup_steps=0)
    return research.train(
        Experiment(HuggingFace(str(place)), data, optimizer=optimizer, run=run, **settings)
    )


def assert_same(run, records, model, **inputs):
    with torch.no_grad():
        expected = model.eval()(**inputs).logits.softmax(-1).numpy()
    assert np.ptp(expected, axis=0).max() > 1e-3, "the records must matter"
    result = research.load(run).model.predict(records).probabilities
    np.testing.assert_allclose(result, expected, atol=1e-4)  # float32 sums in another order


@pytest.fixture
def photos(tmp_path):
    random = np.random.default_rng(0)
    for number in range(20):
        (folder := tmp_path / "photos" / "ab"[number % 2]).mkdir(parents=True, exist_ok=True)
        shape = (45 + number, 60, 3) if number % 3 else (71, 50 + number, 3)
        pixels = random.integers(0, 100 + 150 * (number % 2), shape, np.uint8)
        Image.fromarray(pixels).save(folder / f"{number}.png")
    return tmp_path / "photos"


@pytest.mark.exhaustive
@pytest.mark.parametrize(("family", "adapter"), [("ResNet", None), ("ViT", LoRA(rank=2))])
def test_image_files_get_the_outputs_of_transformers(family, adapter, photos, tmp_path):
    import transformers

    if family == "ViT":
        config = transformers.ViTConfig(image_size=32, patch_size=8, **ENCODER)
        processor = transformers.ViTImageProcessorPil(size={"height": 32, "width": 32})
    else:
        sizes = {"embedding_size": 8, "hidden_sizes": [8, 16], "depths": [1, 1]}
        config = transformers.ResNetConfig(**sizes, num_labels=2)
        processor = transformers.ConvNextImageProcessorPil(size={"shortest_edge": 32})
    read = transformers.AutoModelForImageClassification
    model = saved(read.from_config(config), tmp_path / "base")
    processor.save_pretrained(tmp_path / "base")
    images = [Image.open(file).copy() for file in sorted(photos.rglob("*.png"))[6:14]]
    pixels = processor(images, return_tensors="pt")
    data = ImageFolderConfig(str(photos), batch=8)
    assert_same(
        trained(tmp_path / "base", data, tmp_path, adapter=adapter), images, model, **pixels
    )

    run = trained(tmp_path / "base", data, tmp_path / "tuned", 2, adapter=adapter)
    tuned = read.from_pretrained(export(run, tmp_path / "export"))
    assert tuned.config.id2label == {0: "a", 1: "b"}
    assert (tuned(**pixels).logits - model(**pixels).logits).abs().max() > 0.01
    assert_same(run, images, tuned, **pixels)


PROCESSORS = {
    "ResNet": ("ConvNextImageProcessorPil", {"size": {"shortest_edge": 32}}),
    "RegNet": ("BitImageProcessorPil", {"size": {"shortest_edge": 36}, "crop_size": 32}),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("family", "shape"), [("ResNet", (8, 8)), ("RegNet", (8, 12))], ids=["ported", "converted"]
)
def test_an_exported_processor_resizes_arrays_as_the_model_has(family, shape, tmp_path):
    import transformers

    sizes = {"embedding_size": 8, "hidden_sizes": [8], "depths": [1], "groups_width": 8}
    config = getattr(transformers, f"{family}Config")(**sizes, num_labels=2)
    saved(transformers.AutoModelForImageClassification.from_config(config), tmp_path / "base")
    name, settings = PROCESSORS[family]
    getattr(transformers, name)(**settings).save_pretrained(tmp_path / "base")
    # A bicubic curve through black and white pixels leaves their range.
    images = 255 * np.random.default_rng(0).integers(2, size=(24, *shape, 3), dtype=np.uint8)
    labels = np.arange(24) % 2
    data = research.ArraysConfig((images[:16], labels[:16]), (images[16:], labels[16:]), batch=8)
    run = trained(tmp_path / "base", data, tmp_path)

    processor = transformers.AutoImageProcessor.from_pretrained(export(run, tmp_path / "export"))
    expected = processor([*map(Image.fromarray, images)], return_tensors="np").pixel_values
    model = research.load(run).experiment.model
    scaled = (images / 255 - model.data_mean) / model.data_deviation
    pixels = model.pixels(np.float32(scaled)).transpose(0, 3, 1, 2)
    # Pillow rounds to whole gray levels after each of its two passes.
    np.testing.assert_allclose(pixels, expected, atol=1.5 / 255 / min(model.deviation))


def text_model(family, folder):
    import transformers

    torch.manual_seed(0)  # or the outputs of two records can be equal by chance

    name = TOKENIZERS.get(family, TOKENIZERS["Bert"])
    tokenizer = transformers.AutoTokenizer.from_pretrained(find_model(name, weights=False))
    sizes = {"dim": 16, "n_layers": 1, "n_heads": 2, "hidden_dim": 24}
    sizes = sizes if family == "DistilBert" else ENCODER
    config = getattr(transformers, f"{family}Config")(**sizes, vocab_size=len(tokenizer))
    model = transformers.AutoModelForSequenceClassification.from_config(config)
    tokenizer.save_pretrained(folder)
    return saved(model, folder), tokenizer


@pytest.fixture
def reviews(tmp_path):
    with (tmp_path / "reviews.csv").open("w", newline="") as file:
        rows = []
        for number in range(40):
            title, body = TEXTS[number % 2]
            rows.append((f"{number} {title}", body, ("good", "bad")[number % 2]))
        csv.writer(file).writerows([("title", "body", "label"), *rows])
    return str(tmp_path / "reviews.csv")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "family", ["Bert", "Roberta", pytest.param("DistilBert", marks=pytest.mark.exhaustive)]
)
@pytest.mark.downloads
def test_pairs_of_texts_get_the_outputs_of_transformers(family, reviews, tmp_path):
    model, tokenizer = text_model(family, tmp_path / "base")
    data = LabeledTextConfig(reviews, "label", ("title", "body"), context=24, batch=8)
    titles, bodies = map(list, zip(*TEXTS, strict=True))
    inputs = tokenizer(
        titles, bodies, padding=True, truncation=True, max_length=24, return_tensors="pt"
    )
    if family == "DistilBert":
        del inputs["token_type_ids"]
    run = trained(tmp_path / "base", data, tmp_path)
    assert_same(run, {"title": titles, "body": bodies}, model, **inputs)


@pytest.mark.exhaustive
@pytest.mark.downloads
def test_a_new_head_learns_a_table_with_a_column_of_texts(reviews, tmp_path, capsys):
    import transformers

    model, tokenizer = text_model("DistilBert", tmp_path / "base")
    model.distilbert.save_pretrained(tmp_path / "base")  # without a head, and without prefixes
    data = CSVConfig(reviews, "label", batch=8)
    with pytest.raises(
        UserError, match="has 2 columns of texts .* --data.inputs among title, body"
    ):
        trained(tmp_path / "base", data, tmp_path)
    run = trained(tmp_path / "base", replace(data, inputs=("title",)), tmp_path, 40, adapter=Head())
    titles = [title for title, _ in TEXTS]
    assert research.evaluate(run)["accuracy"] == 1
    read = transformers.AutoModelForSequenceClassification.from_pretrained
    tuned = read(export(run, tmp_path / "export"))
    inputs = tokenizer(titles, padding=True, return_tensors="pt", return_token_type_ids=False)
    assert_same(run, {"title": titles}, tuned, **inputs)
    for name, value in model.distilbert.state_dict().items():
        assert torch.equal(tuned.distilbert.state_dict()[name], value), name


@pytest.mark.downloads
def test_a_classifier_names_the_data_that_it_needs(tmp_path):
    text_model("DistilBert", tmp_path / "base")
    with pytest.raises(UserError, match="classifies texts.*use --data labeled-text"):
        trained(tmp_path / "base", ImagesConfig(), tmp_path)
    with pytest.raises(UserError, match="classifies images.*use --data image-folder"):
        prepare(Experiment(ImageNetResNetConfig(), TextConfig()))


def timm_logits(folder, x):
    """Returns the outputs of timm's ResNet-18, written with PyTorch's functions."""
    from safetensors.torch import load_file

    weights, functional = load_file(folder / "model.safetensors"), torch.nn.functional

    def layer(x, convolution, norm, stride=1):
        kernel = weights[f"{convolution}.weight"]
        x = functional.conv2d(x, kernel, None, stride, kernel.shape[-1] // 2)
        parts = "running_mean", "running_var", "weight", "bias"
        return functional.batch_norm(x, *(weights[f"{norm}.{part}"] for part in parts))

    x = functional.max_pool2d(layer(x, "conv1", "bn1", 2).relu(), 3, 2, 1)
    for name in (f"layer{stage}.{block}" for stage in (1, 2, 3, 4) for block in (0, 1)):
        stride = 2 if f"{name}.downsample.0.weight" in weights else 1
        inner = layer(x, f"{name}.conv1", f"{name}.bn1", stride).relu()
        x = layer(x, f"{name}.downsample.0", f"{name}.downsample.1", 2) if stride == 2 else x
        x = (x + layer(inner, f"{name}.conv2", f"{name}.bn2")).relu()
    return functional.linear(x.mean((2, 3)), weights["fc.weight"], weights["fc.bias"])


@pytest.mark.parametrize(
    "name",
    [
        "timm/resnet18.a1_in1k",
        *(
            pytest.param(name, marks=pytest.mark.exhaustive)
            for name in (
                "microsoft/resnet-50",
                "google/vit-base-patch16-224",
                "distilbert/distilbert-base-uncased-finetuned-sst-2-english",
                "google-bert/bert-base-uncased",
                "FacebookAI/roberta-base",
            )
        ),
    ],
)
@pytest.mark.downloads
def test_real_weights_give_the_original_outputs(name):
    import transformers
    from sklearn.datasets import load_sample_image

    folder, config = find_model(name), HuggingFace(name).config()
    weights = ClassifierWeights(folder)
    if isinstance(config, BertConfig):
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
        encoded = tokenizer([text for _, text in TEXTS], padding=True, return_tensors="pt")
        model = transformers.AutoModelForSequenceClassification.from_pretrained(folder).eval()
        inputs, expected = encoded.input_ids.int().numpy(), model(**encoded).logits
        specification = Specification(inputs.shape[1:], 2, {"inputs": ArrayType((), "int32")})
    else:
        pixels = load_sample_image("china.jpg")[None, 100:324, 200:424] / 255
        inputs = ((pixels - config.mean) / config.deviation).astype(np.float32)
        x = torch.from_numpy(inputs).permute(0, 3, 1, 2)
        read = transformers.AutoModelForImageClassification.from_pretrained
        expected = timm_logits(folder, x) if "timm" in name else read(folder).eval()(x).logits
        specification = Specification((224, 224, 3), 1000)
    structure = Structure(abstract_module(config, specification))

    def parameter(keys, like):
        if weights.has(path := path_of(keys)):
            return weights.read(path, like.shape)
        layer, _, kind = path.rpartition(".")  # a new layer, which `transformers` has drawn
        theirs = model.get_submodule(read_classifier(folder).names[layer])
        return (theirs.bias if kind == "bias" else theirs.weight.T).detach().numpy()

    parameters = jax.tree.map_with_path(parameter, nnx.to_pure_dict(structure.parameters))
    result = jax.jit(lambda p, x: forward(structure.merge(p, {}), x)[0])(parameters, inputs)
    np.testing.assert_allclose(result, expected.detach(), atol=1e-3)


@pytest.mark.parametrize(("stated", "expected"), [(None, 224), (32, 32), (64, 64)])
def test_a_stated_size_of_images_is_kept(stated, expected):
    data = research.ImageFolderConfig("photos", size=stated)
    experiment = with_data_for_model(Experiment(ImageNetResNetConfig(size=224), data))
    assert experiment.model.size == experiment.data._completed().size == expected


def test_a_smaller_classifier_does_not_start_from_the_first_layers(photos, tmp_path):
    import transformers

    sizes = ENCODER | {"num_hidden_layers": 2, "image_size": 16, "patch_size": 8}
    saved(transformers.ViTForImageClassification(transformers.ViTConfig(**sizes)), tmp_path / "vit")
    model = replace(read_classifier(tmp_path / "vit").config, layers=1)
    experiment = Experiment(model, ImageFolderConfig(path=str(photos), batch=8))
    with pytest.raises(UserError, match="more layers than the model.*accept fewer-layers"):
        research.Stepper(experiment, initialize_from=str(tmp_path / "vit"))
