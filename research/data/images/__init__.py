"""Images: published data sets, and folders of users' files."""

from research.data.images.published import ImagesConfig

__all__ = ["ImagesConfig"]
