"""The values of a `config.json` of Hugging Face, with their types checked."""

from pathlib import Path
from typing import Any

from research.errors import UserError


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

    def number(self, key: str, default: float) -> float:
        """Returns a number."""
        value = self.get(key, default)
        if not isinstance(value, int | float) or isinstance(value, bool):
            raise UserError(f"{key} in {self.path} must be a number, but is {value}")
        return float(value)

    def require(self, key: str, *allowed: Any) -> Any:
        """Returns the value, which must be one of `allowed`. The first one is the default."""
        value = self.get(key, allowed[0])
        if value not in allowed:
            raise UserError(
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
