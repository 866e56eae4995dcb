"""Serves the schema registry's REST API, and converts errors to Confluent's codes."""

import json
import re
import socket
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import structlog

from magnetar.catalog.errors import rpc_error_of
from magnetar.http_api.callers import context_of
from magnetar.http_api.formats import HttpRequest, error_body
from magnetar.http_api.routes import Call, Handler
from magnetar.schema_registry.errors import RegistryCode, SchemaProblem
from magnetar.v1 import common_pb2

if TYPE_CHECKING:
    from magnetar.broker.broker import Broker
    from magnetar.node.telemetry import HttpServer

_CODES = {
    common_pb2.ERROR_REASON_UNAUTHENTICATED: (401, 40101),
    common_pb2.ERROR_REASON_NOT_AUTHORIZED: (403, 40301),
    common_pb2.ERROR_REASON_REFUSED: (422, 42205),
    common_pb2.ERROR_REASON_INVALID_ARGUMENT: (422, 42201),
}
"""The HTTP status and error code for each RPC error. All other errors become 503, which clients retry."""

_OF_SERIALIZERS = re.compile(r"POST subjects/.+|GET subjects/.+/versions/\w+|GET schemas/(ids|guids)/[^/]+(/schema)?")
"""The requests that serializers make. They are served from the last known records during an outage of the store."""

log = structlog.get_logger("magnetar.schemas")


class SchemaRest:
    """Serves the schema registry over HTTP. Implements `node.telemetry.HttpApi`."""

    def __init__(self, broker: Callable[[], Broker | None]) -> None:
        """`broker` returns the broker, or None if it has not started yet."""
        self._started = broker

    @property
    def _broker(self) -> Broker:
        """Returns the broker. Raises SchemaProblem if the broker is starting or stopping."""
        broker = self._started()
        problems = ["the broker is starting"] if broker is None else broker.problems()
        if broker is None or not broker.is_serving:
            raise SchemaProblem(RegistryCode.NOT_READY, f"{problems[0]}: try again")
        return broker

    def serve(self, listener: socket.socket, probes: HttpServer) -> Callable[[], Awaitable[None]]:
        # Imported here so that only brokers load Starlette and uvicorn.
        from magnetar.http_api.server import BrokerHttpServer

        return BrokerHttpServer(listener, probes, self.respond, self._started).stop

    async def respond(self, handler: Handler, request: HttpRequest) -> tuple[int, bytes]:
        """Authenticates the caller, runs the handler, and returns the status and the body of the response."""
        status, body = await self._outcome(handler, request)
        broker = self._started()
        if broker is not None:
            broker.metrics.schema_requests.labels(request.method, str(status)).inc()
        return status, body

    async def _outcome(self, handler: Handler, request: HttpRequest) -> tuple[int, bytes]:
        try:
            broker, context = self._broker, await context_of(self._broker, request, "schemas")
            if broker.is_cut_off and not _OF_SERIALIZERS.fullmatch(f"{request.method} {request.path}"):
                raise SchemaProblem(RegistryCode.NOT_READY, f"{broker.problems()[0]}: try again")
            with broker.registries.available() as registry:
                result = await handler(Call(registry, context, request))
            return 200, result if isinstance(result, bytes) else json.dumps(result).encode()
        except SchemaProblem as problem:
            return problem.code.status, error_body(problem.code, problem.message)
        except Exception as error:
            rpc_error = rpc_error_of(error)
            if rpc_error is None:
                log.error("a request to the schema registry failed", path=request.path, exc_info=error)
                return 500, error_body(RegistryCode.STORE, "internal error: the server's log has the details")
            status, code = _CODES.get(rpc_error.reason, (503, 50301))
            return status, error_body(code, rpc_error.message)
