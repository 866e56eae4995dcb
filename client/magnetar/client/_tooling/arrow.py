"""Received messages as pyarrow columns. Importing this module imports pyarrow."""

from magnetar.client._core.arrow import SCHEMA, with_places

__all__ = ["SCHEMA", "with_places"]
