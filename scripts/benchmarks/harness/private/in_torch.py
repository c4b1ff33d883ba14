"""The six models in PyTorch, of layers for which Opacus has rules, and their steps."""

from collections.abc import Callable
from itertools import pairwise

import peft
import torch
import transformers
from torch import nn

from harness.private.sizes import CLASSES, GROUPS, HEAD_DIM, LORA_RANK, PATCH, Examples, Sizes


class Block(nn.Module):
    """A layer of a transformer."""

    def __init__(self, width: int, is_causal: bool):
        super().__init__()
        self.is_causal = is_causal
        self.qkv = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.out = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        heads = self.qkv(x).unflatten(2, (-1, HEAD_DIM)).transpose(1, 2).chunk(3, dim=1)
        attended = nn.functional.scaled_dot_product_attention(*heads, is_causal=self.is_causal)
        x = x + self.out(attended.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class Encoder(nn.Module):
    """Adds positions to its inputs, and applies the blocks."""

    def __init__(self, sizes: Sizes, length: int, is_causal: bool = False):
        super().__init__()
        self.positions = nn.Embedding(length, sizes.width)
        blocks = (Block(sizes.width, is_causal) for _ in range(sizes.layers))
        self.blocks = nn.Sequential(*blocks, nn.LayerNorm(sizes.width))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        positions = torch.arange(x.shape[1]).repeat(len(x), 1)  # Opacus needs them by example
        return self.blocks(x + self.positions(positions))


class Apply(nn.Module):
    """A function without weights as a layer."""

    def __init__(self, function: Callable[[torch.Tensor], torch.Tensor]):
        super().__init__()
        self.forward = function


def transformer(sizes: Sizes) -> nn.Module:
    """Returns a language model whose head is its table."""
    table = nn.Embedding(sizes.words, sizes.width)
    head = nn.Linear(sizes.width, sizes.words, bias=False)
    head.weight = table.weight
    nn.init.normal_(table.weight, std=sizes.width**-0.5)
    return nn.Sequential(table, Encoder(sizes, sizes.length, is_causal=True), head)


class Llama(nn.Module):
    """The Llama of `transformers`, with peft's LoRA on all its layers."""

    def __init__(self, sizes: Sizes):
        super().__init__()
        config = transformers.LlamaConfig(
            vocab_size=sizes.words,
            hidden_size=sizes.width,
            intermediate_size=3 * sizes.width,
            num_hidden_layers=sizes.layers,
            num_attention_heads=sizes.width // HEAD_DIM,
            use_cache=False,
        )
        adapter = peft.LoraConfig(r=LORA_RANK, target_modules="all-linear")
        self.model = peft.get_peft_model(transformers.LlamaForCausalLM(config), adapter)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.model(input_ids=tokens).logits


def vit(sizes: Sizes) -> nn.Module:
    """Returns a vision transformer."""
    return nn.Sequential(
        nn.Conv2d(3, sizes.width, PATCH, PATCH),
        Apply(lambda x: x.flatten(2).transpose(1, 2)),
        Encoder(sizes, (sizes.length // PATCH) ** 2),
        Apply(lambda x: x.mean(1)),
        nn.Linear(sizes.width, CLASSES),
    )


class Residual(nn.Module):
    """A block of a ResNet that halves its images."""

    def __init__(self, before: int, width: int):
        super().__init__()
        self.shortcut = nn.Conv2d(before, width, 1, 2)
        self.path = nn.Sequential(
            nn.Conv2d(before, width, 3, 2, padding=1),
            nn.GroupNorm(GROUPS, width),
            nn.ReLU(),
            nn.Conv2d(width, width, 3, padding=1),
            nn.GroupNorm(GROUPS, width),
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.relu(self.shortcut(x) + self.path(x))


def resnet(sizes: Sizes) -> nn.Module:
    """Returns a ResNet with GroupNorm, and with one block in each stage."""
    widths = [sizes.width * 2**stage for stage in range(sizes.layers + 1)]
    return nn.Sequential(
        nn.Conv2d(3, sizes.width, 3, padding=1),
        nn.ReLU(),
        *(Residual(*pair) for pair in pairwise(widths)),
        Apply(lambda x: x.mean((2, 3))),
        nn.Linear(widths[-1], CLASSES),
    )


class Recommender(nn.Module):
    """An MLP on one row of each table."""

    def __init__(self, sizes: Sizes):
        super().__init__()
        tables = (nn.Embedding(sizes.words, sizes.width) for _ in range(sizes.length))
        self.tables = nn.ModuleList(tables)
        hidden = sizes.length * sizes.width
        layers = (nn.Sequential(nn.Linear(hidden, hidden), nn.ReLU()) for _ in range(sizes.layers))
        self.mlp = nn.Sequential(*layers, nn.Linear(hidden, CLASSES))

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        rows = [table(ids[:, [number]]) for number, table in enumerate(self.tables)]
        return self.mlp(torch.cat(rows, dim=1).flatten(1))


def text_classifier(sizes: Sizes) -> nn.Module:
    """Returns a convolution and a transformer."""
    return nn.Sequential(
        nn.Embedding(sizes.words, sizes.width),
        Apply(lambda x: x.transpose(1, 2)),
        nn.Conv1d(sizes.width, sizes.width, 3, padding=1),
        Apply(lambda x: x.transpose(1, 2)),
        Encoder(sizes, sizes.length),
        Apply(lambda x: x.mean(1)),
        nn.Linear(sizes.width, CLASSES),
    )


MODULES: dict[str, Callable[[Sizes], nn.Module]] = {
    "transformer": transformer,
    "lora": Llama,
    "vit": vit,
    "resnet": resnet,
    "recommender": Recommender,
    "equinox": text_classifier,
}


def num_trained(module: nn.Module) -> int:
    """Returns the number of a module's trained weights."""
    return sum(weight.numel() for weight in module.parameters() if weight.requires_grad)


def opacus_step(module: nn.Module, batch: Examples, mode: str, rate: float) -> Callable[[], None]:
    """Returns a step of Opacus on a fixed `batch`. Its `mode` is `hooks` or `ghost`."""
    import opacus

    inputs = torch.as_tensor(batch.inputs)
    labels = torch.as_tensor(batch.labels).long()
    if inputs.ndim == 4:
        inputs = inputs.permute(0, 3, 1, 2).contiguous()
    if mode == "ghost" and isinstance(module, nn.Sequential) and labels.ndim == 2:
        module[-1].weight = nn.Parameter(module[-1].weight.clone())  # it refuses tied weights
    trained = [weight for weight in module.parameters() if weight.requires_grad]
    criterion = nn.CrossEntropyLoss()
    model, optimizer, *rest = opacus.PrivacyEngine(accountant="rdp").make_private(
        module=module.train(),
        optimizer=torch.optim.Adam(trained, rate, fused=True),
        criterion=criterion,
        data_loader=torch.utils.data.DataLoader(range(100 * len(inputs)), len(inputs)),
        noise_multiplier=1.0,
        max_grad_norm=1.0,
        poisson_sampling=False,
        grad_sample_mode=mode,
    )
    if mode == "ghost":
        criterion = rest[0]

    def step() -> None:
        logits = model(inputs)
        shape = {"shape": logits.shape} if mode == "ghost" and labels.ndim == 2 else {}
        criterion(logits.flatten(0, -2), labels.flatten(), **shape).backward()
        optimizer.step()
        optimizer.zero_grad()

    return step
