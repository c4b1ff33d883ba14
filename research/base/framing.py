"""Brings an image to the size of a pretrained model, as the processors of `transformers` do."""

from PIL import Image, ImageOps


def resize_and_crop(
    image: Image.Image, shorter_side: int | None, size: int, interpolation: str
) -> Image.Image:
    """Returns the middle square of `size` pixels, after resizing the image to its `shorter_side`
    (None: the whole image is stretched to that square)."""
    method = Image.Resampling[interpolation.upper()]
    if shorter_side is None:
        return image.resize((size, size), method)
    width, height = (shorter_side * side // min(image.size) for side in image.size)
    if width * height > 100 * shorter_side**2:  # a long strip would fill the memory
        width = height = shorter_side
        image = ImageOps.fit(image, (width, height), method)
    left, top = (width - size) // 2, (height - size) // 2
    return image.resize((width, height), method).crop((left, top, left + size, top + size))
