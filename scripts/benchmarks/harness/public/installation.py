"""Installs each collection of models into a folder of its own, below build/public_models/."""

import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from harness import REPOSITORY
from research.errors import UserError

_HAIKU = "dm-haiku==0.0.17 jmp==0.0.4 jraph==0.0.6.dev0 tabulate==0.10.0"
_EQUINOX = "equinox==0.13.8 jaxtyping==0.3.11 wadler-lindig==0.1.8"
PINS = {
    "transformers": "transformers==4.57.6 huggingface-hub==0.36.2 tokenizers==0.22.2",
    "keras_hub": "keras-hub==0.32.0 keras==3.15.1 h5py==3.16.0 namex==0.1.0 optree==0.20.0",
    "tunix": "google-tunix==0.1.8 einops==0.8.2 jaxtyping==0.3.11 wadler-lindig==0.1.8",
    "penzai": "penzai==0.2.5 ordered-set==4.1.0",
    "equimo": "equimo==2.7.0 equinox==0.13.8 banax==0.1.5 einops==0.8.2 jaxtyping==0.3.11 "
    "loguru==0.8.0 lz4==4.4.5 wadler-lindig==0.1.8",
    "diffusers": "diffusers==0.35.2 huggingface-hub==0.36.2",
    "haiku": f"{_HAIKU} egnn-jax==0.3 alphafold-colabfold==2.3.13 ml-collections==1.1.0",
    "graphcast": "git+https://github.com/google-deepmind/graphcast"
    f"@7077d40a36db6541e3ed72ccaed1c0d202fa6014 {_HAIKU} chex==0.1.92 toolz==1.2.0",
    "pdequinox": f"pdequinox==0.1.2 {_EQUINOX}",
    "force_fields": f"nequix==0.4.5 jax-md==0.2.29 e3nn-jax==0.21.0 {_EQUINOX} {_HAIKU} "
    "einops==0.8.2 ml-collections==1.1.0",
}
"""Each collection, and then what its models import beyond our own dependencies."""

ENVIRONMENT = {
    "HF_HUB_OFFLINE": "1",
    "KERAS_BACKEND": "jax",
    "KERAS_HOME": str(REPOSITORY / "build" / "public_models" / "keras_home"),
    "USE_TORCH": "0",  # `transformers` would spend seconds on importing it
    "TRANSFORMERS_VERBOSITY": "error",
}


def activate(collection: str) -> None:
    """Installs a `collection` if needed, and puts it before our own packages.

    Call it before anything imports `transformers`, since version 5 has no Flax models.
    """
    folder = install(collection)
    os.environ.update(ENVIRONMENT)
    if str(folder) not in sys.path:
        sys.path.insert(0, str(folder))


def install(collection: str) -> Path:
    """Returns the folder of a `collection`, after installing it there if it is missing."""
    pins = PINS[collection]
    digest = hashlib.sha256(f"{pins} {sys.implementation.cache_tag}".encode()).hexdigest()
    folder = REPOSITORY / "build" / "public_models" / f"{collection}-{digest[:8]}"
    if folder.exists():
        return folder
    folder.parent.mkdir(parents=True, exist_ok=True)
    # An interrupted installation must not look like a finished one.
    with tempfile.TemporaryDirectory(dir=folder.parent) as temporary:
        target = Path(temporary) / "packages"
        command = [*_installer(), "--quiet", "--no-deps", "--target", str(target), *pins.split()]
        done = subprocess.run(command, capture_output=True, text=True)
        if done.returncode:
            cause = " ".join(done.stderr.split())[-300:]
            raise UserError(f"cannot install {pins} ({cause}): check that pip reaches its index")
        if not folder.exists():  # another process may have been faster
            target.rename(folder)
    return folder


def _installer() -> list[str]:
    """Returns the command of pip. uv is faster, but does not read the index from pip's settings."""
    has_pip = subprocess.run([sys.executable, "-m", "pip", "--version"], capture_output=True)
    if has_pip.returncode == 0:
        return [sys.executable, "-m", "pip", "install", "--no-compile"]
    return [shutil.which("uv") or "uv", "pip", "install", "--python", sys.executable]
