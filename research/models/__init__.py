"""The models: Flax NNX modules that name their dimensions and do not depend on the devices.

Every model has a frozen config with `build(specification, rngs)`, which returns the module. The
module maps inputs [batch, ...] to float32 logits [..., classes]. The metadata of a parameter
contains its logical axes, which `research.parallel.spmd.layout` maps to the mesh.
"""

from research.models.classifiers import BertConfig, ImageNetResNetConfig, ViTConfig
from research.models.decoder.transformer import Transformer, TransformerConfig
from research.models.model import Extras, Model
from research.models.small.cnn import CNN, CNNConfig
from research.models.small.linear_and_mlp import MLP, Linear, LinearConfig, MLPConfig
from research.models.small.lstm import LSTM, LSTMConfig
from research.models.small.resnet import CifarResNetConfig, ResNet, ResNetConfig
from research.models.specification import Specification

__all__ = [
    "CNN",
    "LSTM",
    "MLP",
    "BertConfig",
    "CNNConfig",
    "CifarResNetConfig",
    "Extras",
    "ImageNetResNetConfig",
    "LSTMConfig",
    "Linear",
    "LinearConfig",
    "MLPConfig",
    "Model",
    "ResNet",
    "ResNetConfig",
    "Specification",
    "Transformer",
    "TransformerConfig",
    "ViTConfig",
]
