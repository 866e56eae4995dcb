"""What the handlers of commands know of a client's connection."""

from collections.abc import Callable, Coroutine
from typing import Any, Protocol, TypeAlias

from google.protobuf.message import Message

from magnetar.broker_api.lookup import Client
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import Context
from magnetar.pulsar.protocol.errors import Refusal

NO_REQUEST = (1 << 64) - 1
"""The request id with which the broker closes a producer or a consumer."""


class PulsarClient(Client, Protocol):
    """An authenticated connection.

    Attributes:
        peer: The client's address, as `host:port`.
        local: The address to which the client has connected.
        software: The name and version of the client's library.
        keeps_service_url: Whether lookups tell the client to reach every broker through its service URL.
        is_writable: False while the client has too many bytes to read.
        frame_bytes_max: The size of the largest frame that the client accepts.
        on_writable: Called when `is_writable` becomes true.
        on_permissions_changed: Called when the caller or the grants have changed.
        on_end: Called once, when the connection has closed and its tasks have been cancelled.
    """

    peer: str
    local: str
    software: str
    keeps_service_url: bool
    is_closed: bool
    is_writable: bool
    frame_bytes_max: int
    on_writable: list[Callable[[], None]]
    on_permissions_changed: list[Callable[[], None]]
    on_end: list[Callable[[], None]]

    def send(self, name: str, body: Message, content: bytes = b"") -> None:
        """Sends a command, with the arguments of `frames.frame`."""

    def write(self, frames: bytes) -> None:
        """Sends frames. All frames of one turn of the event loop leave together, in the order of the calls."""

    def hold(self, until: Coroutine[Any, Any, None]) -> None:
        """Handles no further command until the coroutine has finished."""

    def disconnect(self, why: str) -> None:
        """Closes the connection. The client reconnects, and opens its producers and consumers again."""

    async def probe(self) -> None:
        """Pings the client. Returns when it has sent something, or has been disconnected for staying silent."""

    def report(self, name: str, refusal: Refusal, topic: str = "") -> None:
        """Counts and logs a refusal that the handler of a command answers by itself."""

    def allows(self, rule: Rule, resource: Resource | None) -> bool:
        """Like `check`, but returns the result and writes nothing to the audit log."""

    def context(self, method: str) -> Context:
        """Returns a command as a native call, through which its administrative changes are audited."""


Handler: TypeAlias = Callable[[Any], Coroutine[Any, Any, None] | None]
"""Takes the body of a command, and sends the response. Handlers are called in the order in which commands arrive.

If a handler returns a coroutine, it runs as a task while later commands are handled, and is cancelled when the
connection closes. If either raises a `Refusal` or an operational error, the client gets the command's error response.
The handler of `send` takes a pair of the body and the frame's content.
"""

Handlers: TypeAlias = dict[str, Handler]
"""The handlers of one connection, by the names of the fields of `Command`."""
