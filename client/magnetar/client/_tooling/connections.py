"""How the client reaches brokers, and how a blocking client reaches its event loop."""

from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any

from magnetar.client._core.portal import Portal
from magnetar.client._transport.bootstrap import NoBroker
from magnetar.client._transport.broker_error import UNAUTHENTICATED, BrokerError, unavailable
from magnetar.client._transport.contexts import NamedFile, PathLike, client_context, read_context
from magnetar.client._transport.credentials import Credentials, credentials
from magnetar.client._transport.identities import Identities
from magnetar.client._transport.rpc import NO_ANSWER, GrpcRpc
from magnetar.client.client import Client

if TYPE_CHECKING:
    from magnetar.client import sync


__all__ = [
    "NO_ANSWER",
    "UNAUTHENTICATED",
    "BrokerError",
    "Credentials",
    "GrpcRpc",
    "Identities",
    "NamedFile",
    "NoBroker",
    "PathLike",
    "Portal",
    "asyncio_client_of",
    "client_context",
    "credentials",
    "in_loop",
    "portal_of",
    "read_context",
    "unavailable",
]


def asyncio_client_of(client: sync.Client) -> Client:
    """Returns the asyncio client behind a blocking client. Only coroutines that `portal_of` runs may use it."""
    return client._inner


def portal_of(client: sync.Client) -> Portal:
    """Returns the portal that runs coroutines in a blocking client's event loop. Raises ClientClosed."""
    return client._portal()


def in_loop[R](client: sync.Client, work: Callable[[Client], Coroutine[Any, Any, R]]) -> Future[R]:
    """Starts a coroutine that uses a blocking client's asyncio client, without waiting for it. Raises ClientClosed."""
    return client._in_loop(work)
