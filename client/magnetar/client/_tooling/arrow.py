"""Received messages as pyarrow columns. Importing this module imports pyarrow."""

from magnetar.client._core.arrow import SCHEMA, record_batch

__all__ = ["SCHEMA", "record_batch"]
