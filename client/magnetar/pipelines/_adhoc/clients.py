"""Gives the functions for notebooks and scripts a blocking client."""

from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

from magnetar.client import InvalidArgument, sync

if TYPE_CHECKING:
    from magnetar.client.app import SharedClient


def blocking_client(client: sync.Client | SharedClient | None) -> AbstractContextManager[sync.Client]:
    """Returns a context that closes the client only if it has opened one. Raises InvalidArgument."""
    if client is None:
        return sync.connect()
    if isinstance(client, sync.Client):
        return nullcontext(client)
    from magnetar.client.app import SharedClient

    if not isinstance(client, SharedClient):
        raise InvalidArgument(
            "client must be a blocking or a shared client: pass magnetar.client.app.shared(), or leave it out "
            f"(type=`{type(client).__module__}.{type(client).__name__}`)"
        )
    return client.connection()
