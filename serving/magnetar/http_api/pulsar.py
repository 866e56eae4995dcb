"""Passes requests for Pulsar's HTTP API to `magnetar.pulsar.admin`, and converts the results to responses."""

from http import HTTPStatus
from typing import TYPE_CHECKING

import structlog
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response

from magnetar.http_api.callers import context_of
from magnetar.http_api.formats import HttpRequest

if TYPE_CHECKING:
    from magnetar.broker.broker import Broker

PATHS = ("/admin/{rest:path}", "/lookup/{rest:path}")
METHODS = ["GET", "PUT", "POST", "DELETE"]

log = structlog.get_logger("magnetar.pulsar")


async def respond(broker: Broker | None, received: Request, request: HttpRequest) -> Response:
    """Runs in the broker's event loop. `broker` is None until it has started."""
    if broker is None or not broker.is_serving:
        return refusal(HTTPStatus.SERVICE_UNAVAILABLE, "the broker is starting or stopping: try again")
    if not broker.settings.pulsar_listen:
        return refusal(HTTPStatus.NOT_FOUND, "the broker does not serve Pulsar's clients: set pulsar_listen")
    response = await _outcome(broker, received, request)
    broker.metrics.pulsar_admin_requests.labels(request.method, f"{response.status_code:d}").inc()
    return response


async def _outcome(broker: Broker, received: Request, request: HttpRequest) -> Response:
    # Imported here to save memory in brokers that do not serve Pulsar's clients.
    from magnetar.pulsar.admin.call import AdminRequest, Binary
    from magnetar.pulsar.admin.routes import handle, problem_of

    if broker.settings.pulsar_require_tls and not request.is_encrypted:
        return refusal(HTTPStatus.FORBIDDEN, "the broker requires TLS of Pulsar's clients: use https")
    host, port = received.scope["server"]
    local = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    try:
        context = await context_of(broker, request, "Pulsar's requests", trusts_loopback=True)  # As on the Pulsar port.
        asked = AdminRequest(request.method, received.scope["path"], request.query, request.body, local)
        result = await handle(broker.api, context, asked)
    except Exception as error:
        if problem := problem_of(error):
            return refusal(problem.status, str(problem))
        log.error("a request to Pulsar's HTTP API failed", path=request.path, exc_info=error)
        return refusal(HTTPStatus.INTERNAL_SERVER_ERROR, "internal error: the server's log has the details")
    if result is None:
        return Response(status_code=HTTPStatus.NO_CONTENT)
    if isinstance(result, Binary):
        response = Response(result.body, media_type="application/octet-stream")
        # Java's admin client depends on the case of the names, which Starlette would lower.
        response.raw_headers += [(name.encode(), value.encode()) for name, value in result.headers.items()]
        return response
    return PlainTextResponse(result) if isinstance(result, bytes) else JSONResponse(result)


def refusal(status: int, reason: str) -> Response:
    return JSONResponse({"reason": reason}, status)
