"""The values of a `config.json` of Hugging Face, as `transformers` reads them.

That library supplies each family's defaults, and translates the names of its earlier versions. It
needs seconds to import, so its result is cached.
"""

import hashlib
import json
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from research.base.cache import cache_folder, read_cached, save_atomically
from research.base.formats import Json
from research.base.optional_packages import quiet_transformers
from research.errors import UserError, in_one_line
from research.models.decoder.config import HIGH_FREQUENCY, LOW_FREQUENCY
from research.models.decoder.transformer import TransformerConfig

if TYPE_CHECKING:
    from transformers import PreTrainedConfig


def library_config(description: Json) -> "PreTrainedConfig":
    """Returns the config of `transformers` for the content of a `config.json`. It runs no remote
    code. Raises UserError if the library refuses it."""
    quiet_transformers()
    from transformers import AutoConfig

    description = json.loads(json.dumps(description), object_hook=_without_code)
    with TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(json.dumps(description))
        try:
            return AutoConfig.from_pretrained(folder, trust_remote_code=False)
        except Exception as error:  # each family validates its settings in its own way
            raise invalid_config(error) from error


def completed(description: Json) -> Json:
    """Returns the content of a `config.json` with all settings, under today's names."""
    key = json.dumps([version("transformers"), description])
    cached = cache_folder() / "configs" / f"{hashlib.sha256(key.encode()).hexdigest()}.json"
    content = read_cached(cached)
    if content is None:
        content = library_config(description).to_json_string(use_diff=False).encode()
        save_atomically(cached, content)
    return json.loads(content)


def _without_code(settings: Json) -> Json:
    """Leaves out the entries of config.json that can name code or kernels on the Hub."""
    if settings.keys() == {"__float__"}:  # the spelling of infinity
        return settings
    return {
        name: value
        for name, value in settings.items()
        if not (name.startswith("_") or "implementation" in name or name == "auto_map")
    }


def invalid_config(error: Exception) -> UserError:
    """Returns the error for settings that `transformers` refuses."""
    return UserError(
        f"`transformers` cannot create this model ({in_one_line(error)}): correct its config.json, "
        "or choose another --model"
    )


class NoPort(UserError):
    """A valid setting that our own modules lack."""


class Settings:
    """Values by name. Errors contain the path of the file."""

    def __init__(self, values: dict[str, Any], path: Path):
        self.values = values
        self.path = path

    def get(self, key: str, default: Any = None) -> Any:
        """Returns the value, or `default` if it is missing or null."""
        value = self.values.get(key)
        return default if value is None else value

    def positive_int(self, key: str, default: int | None = None) -> int:
        """Returns a whole number above 0."""
        value = self.get(key, default)
        if not isinstance(value, int) or isinstance(value, bool) or value < 1:
            raise UserError(f"{key} in {self.path} must be a whole number above 0, but is {value}")
        return value

    def number(self, key: str, default: float | None = None) -> float:
        """Returns a number."""
        value = self.get(key, default)
        if not isinstance(value, int | float) or isinstance(value, bool):
            raise UserError(f"{key} in {self.path} must be a number, but is {value}")
        return float(value)

    def require(self, key: str, *allowed: Any) -> Any:
        """Returns the value, which must be one of `allowed`. The first one is the default."""
        value = self.get(key, allowed[0])
        if value not in allowed:
            raise NoPort(
                f"{self.path} has {key} {value}, but Reigen supports only "
                f"{', '.join(map(str, dict.fromkeys(allowed)))}: use another model"
            )
        return value

    def inner(self, key: str) -> "Settings | None":
        """Returns the object under `key`, or None if it is missing."""
        value = self.get(key)
        if value is not None and not isinstance(value, dict):
            raise UserError(f"{key} in {self.path} must be an object, but is {value}")
        return None if value is None else Settings(value, self.path)


def rotary_fields(rope: Settings | None) -> dict[str, Any]:
    """Returns the fields of our config for the object `rope_parameters`."""
    assert rope is not None, "`transformers` adds it"
    kind = rope.get("rope_type")
    if kind not in ("default", "linear", "llama3") or rope.number("partial_rotary_factor", 1) != 1:
        raise NoPort(
            f"{rope.path} has rotary positions of type {rope.values}, but our transformer supports "
            "only default, linear and llama3, over all of head_dim"
        )
    fields: dict[str, Any] = {
        "positions": "rotary",
        "rope_theta": rope.number("rope_theta", 10_000.0),
        "rope_factor": 1.0 if kind == "default" else rope.number("factor", 1.0),
    }
    if kind == "llama3":
        rope.require("low_freq_factor", LOW_FREQUENCY)
        rope.require("high_freq_factor", HIGH_FREQUENCY)
        fields["rope_trained_context"] = rope.positive_int("original_max_position_embeddings")
    return fields


def rotary_object(config: TransformerConfig) -> dict[str, Any]:
    """Returns the object that `rotary_fields` reads."""
    rope: dict[str, Any] = {"rope_type": "default", "rope_theta": config.rope_theta}
    if config.rope_trained_context is not None:
        rope |= {
            "rope_type": "llama3",
            "factor": config.rope_factor,
            "low_freq_factor": LOW_FREQUENCY,
            "high_freq_factor": HIGH_FREQUENCY,
            "original_max_position_embeddings": config.rope_trained_context,
        }
    elif config.rope_factor != 1:
        rope |= {"rope_type": "linear", "factor": config.rope_factor}
    return rope


def write_rotary(config: TransformerConfig) -> dict[str, Any]:
    """Returns the entries of `config.json` for rotary positions, for `transformers` 4 and 5."""
    rope = rotary_object(config)
    old = {} if rope["rope_type"] == "default" else {"rope_scaling": rope}
    return {"rope_theta": config.rope_theta, **old, "rope_parameters": rope}
