"""Data: text, images and tables, the batches of each step, and the clients that own the examples.

A config such as `TextConfig` or `ArraysConfig` loads a `Dataset`: sources of NumPy examples for
training, validation and test, and the shapes that a model needs. `own_dataset` makes one from your
own examples. `Batches` chooses the examples of a training step as a pure function of (seed, step).
A stream has a position instead. `evaluation_batches` reads a split in order. `federate` divides a
data set among clients with a `Partition`.

Files come from `$RESEARCH_DATA`, the cache, or a download. Their SHA-256 digests are checked.
"""

from research.base.cache import cache_folder
from research.data.arrays import ArraysConfig
from research.data.canaries import Canaries, with_canaries
from research.data.corpus import TokensConfig, tokenize_documents
from research.data.dataset import DataConfig, Dataset, LabeledArrays
from research.data.distillation import PATE, DistillationData, SoftLabels
from research.data.federated.clients import Clients
from research.data.federated.cohorts import Cohorts, HeldOut, check_cohort
from research.data.federated.feature_partition import Feature, ImageShift
from research.data.federated.federation import PARTITIONS, FederatedDataset, federate
from research.data.federated.partition import (
    IID,
    Automatic,
    Dirichlet,
    DirichletByLabel,
    Natural,
    Partition,
    Quantity,
    Shards,
    Similarity,
)
from research.data.federated.poisoning import add_trigger, flip_labels, insert_backdoor
from research.data.images.config import ImageFolderConfig
from research.data.images.out_of_distribution import ood_examples
from research.data.images.published import ImagesConfig
from research.data.loading import load_data
from research.data.own_dataset import own_dataset
from research.data.sampling.batches import Batches, evaluated_examples, evaluation_batches
from research.data.sampling.members import MemberBatches
from research.data.sampling.poisson import CyclicBatches, PoissonBatches
from research.data.shapes import shapes_of_run, shapes_only
from research.data.source import Source, read_rows
from research.data.synthetic import SyntheticConfig
from research.data.tables.config import CSVConfig, ParquetConfig
from research.data.tables.labeled_texts import LabeledTextConfig
from research.data.tables.published import TableConfig
from research.data.texts.chat import ChatConfig
from research.data.texts.preferences import PreferenceConfig
from research.data.texts.text import TextConfig, TokenWindows
from research.data.tokenizers.tokenizer import (
    ByteTokenizer,
    SubwordTokenizer,
    Tokenizer,
    tokenizer_from_json,
)

__all__ = [
    "IID",
    "PARTITIONS",
    "PATE",
    "ArraysConfig",
    "Automatic",
    "Batches",
    "ByteTokenizer",
    "CSVConfig",
    "Canaries",
    "ChatConfig",
    "Clients",
    "Cohorts",
    "CyclicBatches",
    "DataConfig",
    "Dataset",
    "Dirichlet",
    "DirichletByLabel",
    "DistillationData",
    "Feature",
    "FederatedDataset",
    "HeldOut",
    "ImageFolderConfig",
    "ImageShift",
    "ImagesConfig",
    "LabeledArrays",
    "LabeledTextConfig",
    "MemberBatches",
    "Natural",
    "ParquetConfig",
    "Partition",
    "PoissonBatches",
    "PreferenceConfig",
    "Quantity",
    "Shards",
    "Similarity",
    "SoftLabels",
    "Source",
    "SubwordTokenizer",
    "SyntheticConfig",
    "TableConfig",
    "TextConfig",
    "TokenWindows",
    "Tokenizer",
    "TokensConfig",
    "add_trigger",
    "cache_folder",
    "check_cohort",
    "evaluated_examples",
    "evaluation_batches",
    "federate",
    "flip_labels",
    "insert_backdoor",
    "load_data",
    "ood_examples",
    "own_dataset",
    "read_rows",
    "shapes_of_run",
    "shapes_only",
    "tokenize_documents",
    "tokenizer_from_json",
    "with_canaries",
]
