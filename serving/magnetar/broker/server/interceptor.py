"""Checks and error handling that apply to all calls to a broker.

A broker that is starting or stopping rejects calls, and admin calls require a session. Operational errors are
translated into RPC errors, which are counted in the metrics.
"""

import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from google.protobuf.descriptor import MethodDescriptor

from magnetar.broker.server.rejections import rejection_of
from magnetar.broker.server.similar_names import SimilarNames
from magnetar.catalog.errors import RETRY_AFTER_MS, NameNotFound
from magnetar.node.authorization import Resource, Rule
from magnetar.node.declarations import Handler
from magnetar.node.rpc import GONE, Context, RpcError, ServerStream, UnaryHandler, unavailable
from magnetar.placement.ownership import Ownership
from magnetar.shard.metrics import BrokerMetrics
from magnetar.v1 import common_pb2

StreamHandler = Callable[[ServerStream], Awaitable[None]]
"""The handler of a bidirectional stream."""

ResponseHandler = Callable[[bytes, ServerStream], Awaitable[None]]
"""The handler of a single request with a streaming response."""


_NEED_A_SESSION = frozenset({"AdminService", "AccessService", "SchemaService", "GeoAdminService"})
_HANDLE_OUTAGES = frozenset({"ClusterLevel", "RegisterSchema", "ReadSchemas"})
"""The methods of those services that producers and consumers call. Their handlers also work without a session."""


class CallGuard:
    """Wraps the handlers of a broker's services."""

    def __init__(
        self, is_serving: Callable[[], bool], ownership: Ownership, metrics: BrokerMetrics, names: SimilarNames
    ) -> None:
        self._is_serving = is_serving
        self._names = names
        self._ownership = ownership
        self._metrics = metrics

    def wrap(self, method: MethodDescriptor, handler: Handler) -> Handler:
        """Returns the handler with the checks that apply to its method."""
        if method.name == "AskHandOff":  # A broker hands off its shards while it is stopping.
            return handler
        if method.name == "Heartbeat":  # The response of a starting broker shows that its previous process is gone.
            return handler
        if method.server_streaming:
            kind = re.sub(r"\B(?=[A-Z])", "_", method.name).lower()
            return self.stream(kind, handler) if method.client_streaming else self.server_stream(kind, handler)
        is_admin = method.containing_service.name in _NEED_A_SESSION and method.name not in _HANDLE_OUTAGES
        return self.administration(handler) if is_admin else self.unary(handler)

    def unary(self, handler: UnaryHandler) -> UnaryHandler:
        async def call(data: bytes, context: Context) -> bytes:
            with self._translating():
                try:
                    return await handler(data, context)
                except NameNotFound as refused:
                    # Keep only the names. Keeping the exception would form a reference cycle with this frame, and so
                    # keep the request in memory.
                    topic, subscription = refused.topic, refused.subscription
                raise await self._names.not_found(
                    topic, subscription, lambda name: context.allows(Rule.DESCRIBE, Resource(name))
                )

        return call

    def administration(self, handler: UnaryHandler) -> UnaryHandler:
        """Wraps an admin handler so that it fails fast while the broker has no session.

        Without a session, the metadata store is presumably unreachable.
        """

        async def call(data: bytes, context: Context) -> bytes:
            if self._ownership.session is None:
                raise unavailable(
                    "the metadata store does not respond: check that it is running and that this broker can reach it "
                    f"(broker=`{self._ownership.broker_id}`)",
                    retry_after_ms=RETRY_AFTER_MS,
                )
            return await handler(data, context)

        return self.unary(call)

    def server_stream(self, kind: str, handler: ResponseHandler) -> ResponseHandler:
        async def call(data: bytes, stream: ServerStream) -> None:
            with self._translating(), self._metrics.stream(kind):
                await handler(data, stream)

        return call

    def stream(self, kind: str, handler: StreamHandler) -> StreamHandler:
        async def call(stream: ServerStream) -> None:
            with self._translating(), self._metrics.stream(kind):
                await handler(stream)

        return call

    @contextmanager
    def _translating(self) -> Iterator[None]:
        try:
            if not self._is_serving():
                raise unavailable(
                    "the broker is starting or stopping: use another broker", retry_after_ms=RETRY_AFTER_MS
                )
            yield
        except RpcError as refused:
            # Re-raise the error as it is. Translating it like other errors would chain it to itself, and that reference
            # cycle would keep the request in memory.
            self._metrics.refused(refused.reason)
            raise
        except Exception as error:
            translated = rejection_of(error)
            if translated is None:
                if not isinstance(error, GONE):
                    self._metrics.refused(common_pb2.ERROR_REASON_INTERNAL)
                raise
            self._metrics.refused(translated.reason)
            raise translated from error
