"""The tensors in a model's safetensors files, and the parameters of our transformer in them.

A tensor is the concatenation of one or more of our parameters of one layer. It is a matrix or a
vector [out]. GPT-2 stores matrices as [in, out], and the other families as [out, in]. All families
order rotary features as we do, so nothing is permuted.

A reader takes any part of a tensor, and a writer one tensor at a time. No file stays mapped, so the
memory of a process holds only the parts that it has asked for. With the digest of these files, a
run notices that a model's weights were replaced.
"""

import contextlib
import hashlib
import json
import math
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import ml_dtypes  # noqa: F401 (gives NumPy the type bfloat16)
import numpy as np

from research.base.file_status import exists, is_file
from research.errors import UserError
from research.hosts.group.processes import is_first, on_process_0
from research.models.wrapping.lora import LowRankSum
from research.parallel.layer_stacks.rows import Layers

INDEX = "model.safetensors.index.json"
SHARD_BYTES = 5_000_000_000  # Hugging Face's own limit, "5GB"
FLOATS = ("F64", "F32", "F16", "BF16")
"""Names of the supported types in a file."""


class Stored(NamedTuple):
    """The description of a tensor in its file."""

    file: Path
    shape: tuple[int, ...]
    dtype: str


class WeightFiles:
    """The tensors in a folder, or in one file."""

    def __init__(self, folder: Path):
        """Reads the headers. Raises UserError if a file is missing, cut short, or a pickle."""
        self.folder, self.paths = folder, _weight_files(folder)
        self.tensors: dict[str, Stored] = {}
        for path in self.paths:
            with _open(path) as file:
                for name in file.keys():  # noqa: SIM118 (it is no dict)
                    part = file.get_slice(name)
                    self.tensors[name] = Stored(path, tuple(part.get_shape()), part.get_dtype())

    def check(self, name: str, shape: tuple[int, ...]) -> None:
        """Raises UserError unless the tensor exists, with floats of this `shape`."""
        if (stored := self.tensors.get(name)) is None:
            raise UserError(
                f"{self.folder} has no tensor {name} of shape {shape}: download or export it "
                "again, or use the config.json of this model"
            )
        if stored.dtype not in FLOATS:
            kind = {"I": "int", "U": "uint", "F": "float"}.get(stored.dtype[0], stored.dtype[0])
            raise UserError(
                f"tensor {name} in {self.folder} has quantized weights of type "
                f"{kind}{stored.dtype[1:].lower()}: use a model with float32, float16 or bfloat16 "
                "weights"
            )
        if stored.shape != shape:
            raise UserError(
                f"tensor {name} in {self.folder} has shape {stored.shape}, but config.json "
                f"requires {shape}: use the config.json of this model"
            )

    def read(self, name: str, part: tuple[slice, ...] = ()) -> np.ndarray:
        """Returns a `part` of a tensor in the type of its file. Raises UserError if it is not
        finite."""
        value = self.read_unchecked(name, part)
        if not _is_finite(value):
            raise UserError(
                f"tensor {name} in {self.folder} contains NaN or infinite numbers: download it "
                "again, or use another model"
            )
        return value

    def read_unchecked(self, name: str, part: tuple[slice, ...] = ()) -> np.ndarray:
        """Returns a `part` of a tensor in the type of its file, whatever its values."""
        with _open(self.tensors[name].file) as file:
            return file.get_slice(name)[part] if part else file.get_tensor(name)


def write_files(
    path: Path, types: Mapping[str, Any], parts: Iterator[np.ndarray], limit: int, is_shared: bool
) -> None:
    """Writes tensors with the shapes and dtypes of `types`, whose `parts` arrive in order. More
    than `limit` bytes go into numbered files with an index. Raises UserError if the disk fails.

    If the tensors are shared by the processes, all call this, and process 0 writes.
    """
    sizes = {name: math.prod(x.shape) * x.dtype.itemsize for name, x in types.items()}
    groups: list[dict[str, Any]] = [{}]
    for name, size in sizes.items():
        if groups[-1] and sum(sizes[each] for each in groups[-1]) + size > limit:
            groups.append({})
        groups[-1][name] = types[name]
    numbered = (f"{path.stem}-{n + 1:05}-of-{len(groups):05}" for n in range(len(groups)))
    files = dict(zip(map(path.with_stem, numbered) if groups[1:] else [path], groups, strict=True))
    index, errors = Path(f"{path}.index.json"), list[OSError]()

    def finish() -> None:
        if errors:
            for file in path.parent.glob(f"{path.stem}*{path.suffix}.part"):
                file.unlink()
            problem = f"{path.parent} cannot be written ({errors[0].strerror})"
            raise UserError(f"{problem}: export to another folder") from errors[0]
        for earlier in (path, index, *path.parent.glob(f"{path.stem}-?????-of-*{path.suffix}")):
            earlier.unlink(missing_ok=True)
        for file in files:
            Path(f"{file}.part").rename(file)
        if groups[1:]:
            places = {name: file.name for file, group in files.items() for name in group}
            content = {"metadata": {"total_size": sum(sizes.values())}, "weight_map": places}
            index.write_text(json.dumps(content, indent=2) + "\n")

    # All processes gather in this one loop. From different lines, JAX 0.12 hangs on CPUs.
    for file, group in files.items():
        for number, data in enumerate(_contents(group, parts)):
            try:
                if not errors and (is_first() or not is_shared):
                    path.parent.mkdir(parents=True, exist_ok=True)
                    with open(f"{file}.part", "ab" if number else "wb") as opened:
                        opened.write(data)
            except OSError as error:
                errors.append(error)
    return on_process_0(finish) if is_shared else finish()


def _contents(types: Mapping[str, Any], parts: Iterator[np.ndarray]) -> Iterator[Any]:
    """Yields the bytes of one file. The library's writer needs all its tensors in memory."""
    header: dict[str, Any] = {"__metadata__": {"format": "pt"}}
    size = 0
    for name, like in types.items():
        start, size = size, size + math.prod(like.shape) * like.dtype.itemsize
        kind = re.sub(r"loat|(?<=u)int|nt|omplex|fn$", "", like.dtype.name).upper()  # BF16, U8
        header[name] = {"dtype": kind, "shape": like.shape, "data_offsets": (start, size)}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)  # aligns the tensors
    yield len(text).to_bytes(8, "little") + text
    while size > 0:
        with next(parts).ravel().view(np.uint8).data as data:  # freed before the next part
            size -= len(data)
            yield data
    assert size == 0, "the parts have other sizes than the tensors"


def index_in(folder: Path) -> Path | None:
    """Returns the list of a model's files, if it has several."""
    return next(filter(exists, (folder / INDEX, folder / "weights.safetensors.index.json")), None)


def check_folder(folder: Path) -> None:
    """Raises UserError if `transformers` would read other weights than `WeightFiles`."""
    if exists(folder / "adapter_config.json"):
        raise UserError(
            f"{folder} has an adapter, which a run does not load: save the model with peft's "
            "`merge_and_unload`, or use a copy without adapter_config.json for the weights alone"
        )
    description = read_json(folder / "config.json")
    if description.get("quantization_config"):
        raise UserError(
            f"{folder / 'config.json'} has quantization_config, but a run does not quantize: use "
            "a model with float32, float16 or bfloat16 weights, and without this entry"
        )
    name = description.get("transformers_weights") or "model.safetensors"
    if exists(file := folder / str(name)) and file not in _weight_files(folder):
        raise UserError(f"{folder} has two sets of weights, one in {name}: use a copy with one set")


def check_unused(unused: Iterable[str], used: Collection[str], place: Path | str) -> None:
    """Raises UserError for an `unused` tensor in a layer or a numbered block that the model has.

    Beside `layers.0.query.weight`, that is `layers.0.query.bias` or `layers.0.adapter.weight`. The
    head of another task is harmless, and so is a mask that older files store as `layers.0.bias`.
    """

    def block_of(name: str) -> str:
        block = re.match(r".*\.\d+\.", name)
        return block[0] if block else name

    blocks = {block_of(name) for name in used}
    for name in unused:
        layer, _, kind = name.rpartition(".")
        if f"{layer}.weight" in used or (kind == "weight" and block_of(name) in blocks):
            raise unknown_tensor(name, place)


def unknown_tensor(name: str, place: Path | str) -> UserError:
    """Returns the error for a tensor that the model would lose."""
    return UserError(
        f"{place} contains a tensor {name}, which the model of its config.json does not have: use "
        "the config.json of these weights"
    )


def read_json(path: Path) -> dict[str, Any]:
    """Returns the object in a JSON file of a model. Raises UserError if there is none."""
    try:
        contents = json.loads(path.read_bytes())
    except FileNotFoundError:
        raise UserError(f"{path} does not exist: use the folder of a Hugging Face model") from None
    except (ValueError, OSError) as error:
        raise UserError(f"{path} cannot be read as JSON ({error}): download it again") from error
    if not isinstance(contents, dict):
        raise UserError(f"{path} must contain a JSON object, not a {type(contents).__name__}")
    return contents


def _is_finite(value: np.ndarray) -> bool:
    if value.dtype.name == "bfloat16":  # its own functions are several times slower
        return bool((value.view(np.uint16) & 0x7FFF).max(initial=0) < 0x7F80)
    return bool(np.isfinite(value).all())


def _open(path: Path) -> Any:
    from safetensors import SafetensorError, safe_open

    try:
        return safe_open(path, framework="numpy")
    except (SafetensorError, OSError) as error:
        raise UserError(
            f"{path} is not a complete safetensors file ({error}): delete it, and download it again"
        ) from error


def _weight_files(folder: Path) -> list[Path]:
    if is_file(folder):
        return [folder]
    if listing := index_in(folder):
        index = read_json(listing).get("weight_map")
        if not isinstance(index, dict):
            raise UserError(f"{listing} has no weight_map: download it again")
        names = sorted({str(file) for file in index.values()})
        for name in names:
            if Path(name).name != name or not is_file(folder / name):
                raise UserError(
                    f"{folder} has no file {name}, but {listing.name} refers to it: download it"
                )
        return [folder / name for name in names]
    if exists(folder / "model.safetensors"):
        return [folder / "model.safetensors"]
    for pattern in ("*.bin", "*.pt", "*.pth", "*.bin.index.json"):
        for path in sorted(folder.glob(pattern)):
            raise UserError(
                f"{folder} stores its weights in {path.name}, a pickle file, which is not read "
                f"because it can run any code: convert it to safetensors, for example with "
                f"save_pretrained of transformers"
            )
    raise UserError(
        f"{folder} has no model.safetensors: download all files of the model, or use another folder"
    )


def digest_of_files(paths: Sequence[Path], cache: Path) -> str:
    """Returns a SHA-256 of the files' contents. It does not depend on their folder.

    The folder `cache` remembers the digests of large files until they change.
    """
    return hashlib.sha256("".join(_digest(path, cache) for path in paths).encode()).hexdigest()


def _digest(path: Path, cache: Path) -> str:
    status = path.stat()
    identity = path.resolve(), status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
    note = cache / hashlib.sha256(repr(identity).encode()).hexdigest()
    with contextlib.suppress(OSError, ValueError):
        if re.fullmatch("[0-9a-f]{64}", digest := note.read_text()):
            return digest
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    if status.st_size > 2**26:  # a small file can change twice within one tick of the clock
        with contextlib.suppress(OSError):
            cache.mkdir(parents=True, exist_ok=True)
            note.write_text(digest)
    return digest


ParameterPath = tuple[str, ...]


@dataclass(frozen=True)
class Tensor:
    """One tensor of a Hugging Face file."""

    name: str
    """Name in the file."""

    paths: tuple[ParameterPath, ...]
    """Paths of our parameters in their nested dict."""

    shapes: tuple[tuple[int, ...], ...]
    """Shapes of our parameters, without the axes that `index` selects from."""

    index: tuple[int, ...] = ()
    """Position on the leading axes of our parameters: the layer, and for experts their number."""

    rows: int | None = None
    """Input features of a matrix (None: a vector)."""

    transposed: bool = False
    """Whether the file stores [out, in]."""

    offset: float = 0.0
    """Our parameter minus the number in the file. Gemma stores the scale of a norm minus 1."""

    @property
    def shape(self) -> tuple[int, ...]:
        """Shape of the tensor in the file."""
        size = sum(math.prod(shape) for shape in self.shapes)
        if self.rows is None:
            return (size,)
        shape = (self.rows, size // self.rows)
        return shape[::-1] if self.transposed else shape

    def gather(self, parameters: dict[str, Any]) -> list[Any]:
        """Returns this tensor's layer of each of its parameters on the host (None: a missing bias).

        If they are sharded over hosts, all processes must call this.
        """
        return [_on_host(lookup(parameters, path), self.index) for path in self.paths]

    def from_parameters(self, parameters: dict[str, Any]) -> np.ndarray:
        """Returns the tensor for the file, in float32. Missing parameters (biases) are zero."""
        parts = []
        for part, shape in zip(self.gather(parameters), self.shapes, strict=True):
            if isinstance(part, LowRankSum):
                product = np.tensordot(part.down, np.float32(part.scale) * part.up, 1)
                part = np.add(product, part.kernel, out=product)
            part = np.zeros(shape, np.float32) if part is None else np.asarray(part, np.float32)
            part = part - np.float32(self.offset) if self.offset else part
            parts.append(part.reshape(-1) if self.rows is None else part.reshape(self.rows, -1))
        tensor = np.concatenate(parts, axis=-1) if len(parts) > 1 else parts[0]
        if not self.transposed:
            return tensor
        transposed = np.empty(self.shape, np.float32)
        copy_in_tiles(transposed.T, tensor)
        return transposed


def with_mean_rows(table: np.ndarray, count: int) -> np.ndarray:
    """Returns `table` with rows for `count` added tokens. `transformers` draws them at the mean."""
    mean = table.mean(0, np.float64).astype(table.dtype)
    return np.concatenate([table, np.tile(mean, (count, 1))])


def copy_in_tiles(target: np.ndarray, source: np.ndarray) -> None:
    """Copies a matrix. If `target` is transposed, a few rows at a time stay in the cache."""
    for row in range(0, len(source), 128):
        target[row : row + 128] = source[row : row + 128]


def _on_host(leaf: Any, index: tuple[int, ...]) -> Any:
    """Returns one layer of a parameter. Its devices gather nothing else."""
    if isinstance(leaf, LowRankSum):
        arrays = (_on_host(each, index) for each in (leaf.kernel, leaf.down, leaf.up))
        return LowRankSum(*arrays, leaf.scale)  # type: ignore[call-arg]
    return None if leaf is None else Layers.of(leaf).on_host(index)


def lookup(parameters: dict[str, Any], path: ParameterPath) -> Any:
    """Returns the leaf at `path`, or None."""
    node: Any = parameters
    for key in path:
        if not isinstance(node, dict) or key not in node:
            return None
        node = node[key]
    return node


def linear(
    name: str,
    layer: int,
    inputs: tuple[int, ...],
    outputs: Mapping[str, tuple[int, ...]],
    *,
    bias: bool,
    transposed: bool = True,
) -> Iterator[Tensor]:
    """Yields weight and bias of a linear layer in block number `layer`.

    `outputs` has the names of our modules in the tensor, such as `attention.query`, with the shapes
    of their outputs.
    """
    paths = [("blocks", *module.split(".")) for module in outputs]
    kernels = tuple((*path, "kernel") for path in paths)
    shapes = tuple(inputs + shape for shape in outputs.values())
    yield Tensor(f"{name}.weight", kernels, shapes, (layer,), math.prod(inputs), transposed)
    if bias:
        biases = tuple((*path, "bias") for path in paths)
        yield Tensor(f"{name}.bias", biases, tuple(outputs.values()), (layer,))


def norm(
    name: str,
    path: ParameterPath,
    size: int,
    index: tuple[int, ...],
    bias: bool = False,
    offset: float = 0,
) -> Iterator[Tensor]:
    """Yields the scale of a normalization, and its bias."""
    yield Tensor(f"{name}.weight", ((*path, "scale"),), ((size,),), index, offset=offset)
    if bias:
        yield Tensor(f"{name}.bias", ((*path, "bias"),), ((size,),), index)


def table(name: str, parameter: str, rows: int, columns: int, transposed: bool = False) -> Tensor:
    """Returns a matrix outside of the blocks: embeddings, positions, or the output head."""
    return Tensor(name, ((parameter,),), ((rows, columns),), (), rows, transposed)
