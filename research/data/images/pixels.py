"""Reads image files as arrays, by the size and the scale in a schema.

An image is decoded as a viewer shows it, and keeps all its levels.

An image with 8 bits per channel gives uint8. Deeper ones give float32 on the same scale, without
rounding: 65,535 of a 16-bit image and 1.0 of a float image become 255. No value depends on other
images, or on the brightest pixel. The standardization of the data set restores the contrast of
images that use a part of the scale, such as those with 12 bits.
"""

import contextlib
import math
import struct
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np

from research.base.framing import resize_and_crop
from research.base.plain_text import listed
from research.data.copies import originals_of
from research.data.dataset import LabeledArrays, Scaled, Scaling
from research.data.images.folders import LabeledFiles
from research.data.own_dataset import statistics
from research.data.schema import ImageInputs
from research.data.source import Example, RowSource, Source, Workers, current, read_each, reading
from research.data.user_examples import Transform, checked_example
from research.errors import UserError

if TYPE_CHECKING:
    from PIL.Image import Image


Color = Literal["color", "gray"]
AugmentationKind = Literal["none", "flip", "crop", "crop_and_flip"]

_LUMA = np.array([[0.299], [0.587], [0.114]], np.float32)  # ITU-R 601, as in Pillow
_NEARLY_WHITE = 240
_MODES = {"color": "RGB", "gray": "L"}
_ORIENTATION = 0x0112  # the number of this tag in Exif


def pixels_of(files: Sequence["Path | Image"], inputs: ImageInputs) -> np.ndarray:
    """Returns the images, resized and cropped: `[images, size, size, channels]`, 0 to `white`.

    Raises one UserError for all files that are no images.
    """

    def read(file: "Path | Image") -> Any:
        try:
            return read_pixels(file, inputs)
        except UserError as error:
            return str(error), str(file)

    with ThreadPoolExecutor() as threads:  # Pillow decodes without Python's global lock
        images = list(threads.map(read, files))
    if failed := [image for image in images if isinstance(image, tuple)]:
        others = listed([file for _, file in failed[1:]], 10)
        raise UserError(
            failed[0][0] + (f"; these cannot be read either: {others}" if others else "")
        )
    _check_depths(files, images)
    return _centered(np.stack(images), inputs)


def _check_depths(files: Sequence["Path | Image"], images: list[np.ndarray]) -> None:
    """Raises UserError if deep images use a small part of their scale, and others have 8 bits."""
    deep = [number for number, image in enumerate(images) if image.dtype != np.uint8]
    shallow = [number for number, image in enumerate(images) if image.dtype == np.uint8]
    if not (deep and shallow):
        return
    brightest = max(images[number].max() for number in deep)
    if 3 * brightest < max(images[number].max() for number in shallow):  # 14 bits, or fewer
        raise UserError(
            f"{files[deep[0]]} has 16 bits, but no such image exceeds {257 * brightest:,.0f} of "
            f"65,535, and {files[shallow[0]]} has 8 bits: the model could tell both kinds apart "
            "by their brightness, so save all images with the same scale"
        )


def read_pixels(
    file: "Path | Image", inputs: ImageInputs, crop: "RandomCrop | None" = None
) -> np.ndarray:
    """Returns the middle square of an image, uint8 or float32 `[side, side, channels]`.

    With the framing crop, its side is the `size` of the `inputs`, and otherwise their `resize`.
    A random `crop` takes the place of the middle square.

    Raises UserError for a file that is no image.
    """
    from PIL import Image, ImageOps

    side, color, interpolation = inputs.resize or inputs.size, inputs.color, inputs.interpolation

    def fit(image: "Image.Image") -> np.ndarray:
        if crop is not None:
            image = crop(image)
        elif inputs.framing == "square":
            image = ImageOps.fit(image, (side, side), Image.Resampling[interpolation.upper()])
        elif inputs.framing == "stretch":
            image = resize_and_crop(image, None, side, interpolation)
        else:
            image = resize_and_crop(image, side, inputs.size, interpolation)
        return np.atleast_3d(np.asarray(image))

    is_open = isinstance(file, Image.Image)
    try:
        with contextlib.nullcontext(file) if is_open else Image.open(file) as opened:  # type: ignore[arg-type]
            image: Any = opened
            if crop is not None:
                crop.choose(image)
            planes = _deep_planes(image, None if is_open else file)
            if planes is None:
                upright, mode = image, _MODES[color]
                upright.load()
                if upright.getexif().get(_ORIENTATION, 1) != 1:
                    upright = ImageOps.exif_transpose(upright)
                opaque = _opaque(upright)
                return fit(opaque if opaque.mode == mode else opaque.convert(mode))
    except (OSError, SyntaxError, ValueError, struct.error, Image.DecompressionBombError) as error:
        raise UserError(
            f"{file} is no image that Pillow can read ({error}): delete it (training can also "
            "leave it out, with --data.damaged skip)"
        ) from error
    if not np.isfinite(planes).all():
        raise UserError(f"{file} has pixels that are NaN or infinite: replace them by numbers")
    if color == "gray" and planes.shape[-1] == 3:
        planes = planes @ _LUMA
    pixels = np.concatenate([fit(Image.fromarray(p)) for p in np.moveaxis(planes, -1, 0)], axis=-1)
    return np.broadcast_to(pixels, (*pixels.shape[:2], 3 if color == "color" else 1)).copy()


class RandomCrop:
    """A random part of one image, resized to a square, as in Szegedy et al. 2015, arXiv:1409.4842.

    Its share of the area is uniform from `smallest` to 1, and the logarithm of its aspect ratio
    from 3/4 to 4/3. If ten such parts do not fit, it is the largest one in the middle.
    """

    def __init__(self, generator: np.random.Generator, size: int, smallest: float, flips: bool):
        self._generator, self._size, self._smallest, self._flips = generator, size, smallest, flips
        self._box = 0.0, 0.0, 1.0, 1.0  # as shares of the width and the height

    def choose(self, image: "Image") -> None:
        """Chooses the part. Lets a JPEG decode fewer pixels, if the part has twice too many."""
        width, height = image.size
        if image.format != "TIFF" and image.getexif().get(_ORIENTATION, 1) in (5, 6, 7, 8):
            width, height = height, width
        for _ in range(10):
            share, ratio, left, top = self._generator.random(4).tolist()
            area = width * height * (self._smallest + share * (1 - self._smallest))
            ratio = (4 / 3) ** (2 * ratio - 1)
            across, down = math.sqrt(area * ratio), math.sqrt(area / ratio)
            if across <= width and down <= height:
                break
        else:
            across, down = min(width, height * 4 / 3), min(height, width * 4 / 3)
            left = top = 0.5
        left, top = left * (1 - across / width), top * (1 - down / height)
        self._box = left, top, min(left + across / width, 1), min(top + down / height, 1)
        if (excess := min(across, down) / self._size) >= 2:
            image.draft(None, (math.ceil(image.width / excess), math.ceil(image.height / excess)))

    def __call__(self, image: "Image") -> "Image":
        from PIL import Image

        box: Any = tuple(
            share * side for share, side in zip(self._box, image.size * 2, strict=True)
        )
        image = image.resize((self._size, self._size), Image.Resampling.BILINEAR, box)
        return image.transpose(Image.Transpose.FLIP_LEFT_RIGHT) if self._flips else image


def _deep_planes(image: "Image", file: Any) -> np.ndarray | None:
    """Returns float32 `[height, width, 1 or 3]` if the image has more than 8 bits per channel."""
    from PIL import Image, ImageOps

    def pixels(opened: "Image.Image") -> np.ndarray:
        return np.atleast_3d(np.asarray(ImageOps.exif_transpose(opened), np.float32))

    if image.mode == "F":
        return pixels(image) * 255
    if image.mode.startswith("I"):
        return pixels(image) / 257
    if file is None or not (tiles := _tiles_of_low_bytes(image)):
        return None
    with Image.open(file) as again:
        again.tile = tiles
        planes = (pixels(image) * 256 + pixels(again)) / 257
    opacity = planes[..., 3:] / 255 if planes.shape[-1] == 4 else np.float32(1)
    return planes[..., :3] * opacity + 255 * (1 - opacity)


def _tiles_of_low_bytes(image: Any) -> list[Any]:
    """Returns tiles with which Pillow decodes the low bytes of 16-bit colors, if there are any.

    Pillow keeps only the high byte. With the other byte order, that is the low one.
    """
    other = {"B": "L", "L": "B", "N": "B" if sys.byteorder == "little" else "L"}
    tiles = []
    for tile in image.tile:
        mode, *rest = tile.args if isinstance(tile.args, tuple) and tile.args else (tile.args,)
        if not isinstance(mode, str) or mode[:-1] not in ("RGB;16", "RGBA;16"):
            return []
        swapped = mode[:-1] + other[mode[-1]]
        tiles.append(tile._replace(args=(swapped, *rest) if rest else swapped))
    return tiles


def _opaque(image: "Image") -> "Image":
    """Returns an image on white, or on black if it is white ink that would not show."""
    from PIL import Image

    if not image.has_transparency_data:
        return image
    colors = image.convert("RGBA")
    on_white = Image.alpha_composite(Image.new("RGBA", image.size, "white"), colors)
    is_blank = np.asarray(on_white).min() >= _NEARLY_WHITE
    if not is_blank or not colors.getchannel("A").getbbox():
        return on_white
    return Image.alpha_composite(Image.new("RGBA", image.size, "black"), colors)


MAX_BYTES_IN_MEMORY = 2 * 2**30
"""Images that take more space are read from their files in every epoch."""
SAMPLED_IMAGES = 1000
"""Number of images that determine the mean and standard deviation if not all are in memory."""


def _centered(pixels: np.ndarray, inputs: ImageInputs) -> np.ndarray:
    """Returns the middle of `[..., height, width, channels]`, from 0 to `white`."""
    if (side := pixels.shape[-2]) > inputs.size:
        center = slice((side - inputs.size) // 2, (side + inputs.size) // 2)
        pixels = np.ascontiguousarray(pixels[..., center, center, :])
    return pixels if inputs.white == 255 else pixels * np.float32(inputs.white / 255)


def standardized(pixels: np.ndarray, targets: np.ndarray, inputs: ImageInputs) -> LabeledArrays:
    """Returns the examples for `pixels` from 0 to `white`, which are scaled when they are read."""
    scale = (np.array(values) * inputs.white for values in (inputs.mean, inputs.deviation))
    return LabeledArrays(pixels, targets, *scale)


class Augmentation(NamedTuple):
    """The random changes of training images."""

    kind: AugmentationKind = "none"
    smallest_crop: float = 0.08
    transform: Transform | None = None


def read_images(
    splits: list[LabeledFiles],
    inputs: ImageInputs,
    augmentation: Augmentation | None = None,
    num_drawn: int = 0,
) -> tuple[list[Source], ImageInputs]:
    """Returns the images of each split, in memory if there is enough space, and `inputs` with the
    scale of the training images, if it was open. Augmented images stay in their files.

    In memory, the first `num_drawn` held-out splits lose their copies of training images. Such
    files differ in their bytes, as if another program has saved a photo again.
    """
    files = [[file for file, _ in split] for split in splits]
    if sum(map(len, splits)) * np.prod(inputs.shape) > MAX_BYTES_IN_MEMORY:
        if inputs.is_open:
            sample = files[0][:: -(-len(files[0]) // SAMPLED_IMAGES)]
            inputs = _with_scale_of(pixels_of(sample, inputs), inputs)
        sources: list[Source] = [ImageFiles(split, inputs) for split in splits[1:]]
        return [ImageFiles(splits[0], inputs, augmentation), *sources], inputs
    together = pixels_of([file for split in files for file in split], inputs)
    labels = np.array([label for split in splits for _, label in split])
    starts = np.cumsum([len(split) for split in files[:-1]])
    arrays, targets = np.split(together, starts), np.split(labels, starts)
    if num_drawn:
        is_new = np.split(~_repeat_training(files, originals_of([together, labels])), starts)
        for number in range(1, 1 + num_drawn):
            if is_new[number].any():  # or else a new run is refused for its copies
                arrays[number] = arrays[number][is_new[number]]
                targets[number] = targets[number][is_new[number]]
    if inputs.is_open:
        inputs = _with_scale_of(arrays[0], inputs)
    sources = [standardized(x, y, inputs) for x, y in zip(arrays, targets, strict=True)]
    if augmentation is not None:
        sources[0] = ImageFiles(splits[0], inputs, augmentation)
    return sources, inputs


def _repeat_training(files: list[list[Path]], originals: np.ndarray) -> np.ndarray:
    """Returns whether each image of all splits is a held-out copy of a training image."""
    from PIL import Image

    every = [file for split in files for file in split]
    is_copy = (originals < len(files[0])) & (np.arange(len(every)) >= len(files[0]))
    for index in np.flatnonzero(is_copy):
        # Images of other sizes are different ones, which only the resizing has made equal.
        with Image.open(every[index]) as copy, Image.open(every[originals[index]]) as original:
            is_copy[index] = sorted(copy.size) == sorted(original.size)
    return is_copy


def _with_scale_of(pixels: np.ndarray, inputs: ImageInputs) -> ImageInputs:
    mean, deviation = (tuple((values / inputs.white).tolist()) for values in statistics(pixels))
    return replace(inputs, mean=mean, deviation=deviation, origin="inferred")


class ImageFiles(Scaled):
    """Images that are read from their files when they are needed."""

    def __init__(
        self,
        files: LabeledFiles,
        inputs: ImageInputs,
        augmentation: Augmentation | None = None,
    ):
        scale = (np.array(values) * inputs.white for values in (inputs.mean, inputs.deviation))
        pixels = _PixelsOfFiles(files, inputs, augmentation or Augmentation())
        super().__init__(pixels, Scaling(inputs.shape, *scale))
        self.targets = pixels.targets
        """Class of each image, int32 `[images]`."""


class _PixelsOfFiles(RowSource):
    """The images of files before their scaling. They are augmented if they are read to train."""

    decodes_files = True

    def __init__(self, files: LabeledFiles, inputs: ImageInputs, augmentation: Augmentation):
        self.targets = np.array([label for _, label in files], np.int32)
        self._files = [str(file) for file, _ in files]
        self._inputs, self._augmentation = inputs, augmentation

    def __len__(self) -> int:
        return len(self._files)

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns `inputs`, uint8 or float32 `[rows, size, size, channels]`, and `targets`."""
        numbers = [int(index) for index in indexes]
        with contextlib.closing(Workers()) as own, reading(workers=current().workers or own):
            pixels, labels = zip(*read_each(self._read, numbers, "help"), strict=True)
        return {"inputs": np.stack(pixels), "targets": np.array(labels, np.int32)}

    def _read(self, index: int) -> tuple[np.ndarray, Any]:
        settings, inputs, file = current(), self._inputs, self._files[index]
        kind, smallest, transform = Augmentation() if settings.seed is None else self._augmentation
        generator: Any = settings.generator(index) if kind != "none" or transform else None
        flips = "flip" in kind and generator.random() < 0.5
        crop = RandomCrop(generator, inputs.size, smallest, flips) if "crop" in kind else None
        pixels = read_pixels(Path(file), inputs, crop)
        pixels = _centered(pixels[:, ::-1] if flips and crop is None else pixels, inputs)
        if transform is None:
            return pixels, self.targets[index]
        where, pair = (
            f"the transform of image {index}, {file},",
            (pixels.copy(), self.targets[index]),
        )
        example = checked_example(lambda: transform(pair, generator), where)
        pixels = example["inputs"]
        label: Any = example.get("targets")
        if (
            np.shape(pixels) != inputs.shape
            or getattr(label, "dtype", None) != np.int32
            or label.ndim
        ):
            raise UserError(f"{where} must return pixels of shape {inputs.shape}, and their class")
        return pixels, label
