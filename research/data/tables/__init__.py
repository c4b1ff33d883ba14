"""Tables: published ones, the readers of users' files, and their encoding as arrays."""

from research.data.tables.published import CREDIT_COLUMNS, TableConfig

__all__ = ["CREDIT_COLUMNS", "TableConfig"]
