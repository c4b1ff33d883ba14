"""Decodes image files."""

from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import numpy as np

from research.errors import UserError

if TYPE_CHECKING:
    from PIL.Image import Image

Color = Literal["color", "gray"]


def decode(files: Iterable[Path], size: int, color: Color, legacy: bool = False) -> np.ndarray:
    """Returns the images in `files`, uint8 `[images, size, size, channels]`."""
    with ThreadPoolExecutor() as threads:  # Pillow decodes without Python's global lock
        return np.stack(
            list(threads.map(partial(read_pixels, size=size, color=color, legacy=legacy), files))
        )


def read_pixels(file: Path, size: int, color: Color, legacy: bool = False) -> np.ndarray:
    """Returns the image in `file`, `[size, size, channels]`."""
    from PIL import Image, ImageOps

    try:
        with Image.open(file) as image:
            upright = ImageOps.exif_transpose(_to_8_bits(image))
            fitted = ImageOps.fit(upright.convert("RGB" if color == "color" else "L"), (size, size))
    except (OSError, SyntaxError, ValueError, Image.DecompressionBombError) as error:
        raise UserError(f"{file} is no image that Pillow can read ({error}): delete it") from error
    pixels = np.asarray(fitted)
    return pixels if color == "color" else pixels[..., None]


def _to_8_bits(image: "Image") -> "Image":
    """Returns an image with 16 bits per pixel in 8 bits. Pillow would cut all values above 255."""
    from PIL import Image

    if not image.mode.startswith("I"):
        return image
    return Image.fromarray((np.asarray(image).astype(np.uint32) >> 8).astype(np.uint8))
