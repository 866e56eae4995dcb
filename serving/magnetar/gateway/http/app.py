"""The gateway's ASGI application: decides which requests are allowed, routes them, and reports their errors."""

import logging
from importlib.resources import files

from prometheus_client import CONTENT_TYPE_LATEST, generate_latest
from starlette.routing import compile_path
from starlette.types import Receive, Scope, Send

from magnetar.client import MagnetarError
from magnetar.gateway.core.errors import INTERNAL, for_caller, shown
from magnetar.gateway.core.gateway import Gateway
from magnetar.gateway.core.publishing import outcomes_of
from magnetar.gateway.http.exchange import Disconnected, Exchange
from magnetar.gateway.http.handlers import Values
from magnetar.gateway.http.openapi import openapi_document
from magnetar.gateway.http.parameters import parse_query
from magnetar.gateway.http.routes import ROUTES, TOPIC, Route
from magnetar.rpc.http_listener import host_name, is_local_host
from magnetar.rpc.version import VERSION

TEXT = "text/plain; charset=utf-8"
PROBES = ("/livez", "/readyz")
PREFLIGHT = {
    "access-control-allow-methods": "GET, POST",
    "access-control-allow-headers": (
        "authorization,cache-control,content-type,idempotency-key,last-event-id,traceparent,tracestate,worker-id"
    ),
    "access-control-max-age": "600",
}

log = logging.getLogger("magnetar.gateway")


async def index(exchange: Exchange, _: Values) -> None:
    await exchange.respond_json({"magnetar": VERSION, "openapi": "/openapi.json", "proto": "/gateway.proto"})


async def openapi(exchange: Exchange, _: Values) -> None:
    await exchange.respond_json(openapi_document())


async def proto(exchange: Exchange, _: Values) -> None:
    await exchange.respond(200, files("magnetar.api.v1").joinpath("gateway.proto").read_bytes(), TEXT)


async def metrics(exchange: Exchange, _: Values) -> None:
    await exchange.respond(200, generate_latest(exchange.gateway.metrics.registry), CONTENT_TYPE_LATEST)


_OTHER_ROUTES = (
    Route("GET", "/", index),
    Route("GET", "/openapi.json", openapi),
    Route("GET", "/gateway.proto", proto),
    Route("GET", "/metrics", metrics),
)
_PATTERNS = [(compile_path(route.path)[0], route) for route in (*ROUTES, *_OTHER_ROUTES)]


class HttpApp:
    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._settings = gateway.settings

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        exchange, operation = Exchange(self._gateway, scope, receive, send), "other"
        if scope["path"] in PROBES:
            await exchange.respond(200, b"ok\n", TEXT)
            return
        try:
            with exchange.reservations:
                if await self._admit(exchange) and (found := await _route_of(exchange)):
                    route, in_path = found
                    operation = route.handler.__name__ if route in ROUTES else "other"
                    await route.handler(exchange, {**in_path, **parse_query(scope["query_string"], route.parameters)})
        except Disconnected:
            exchange.code = "ok" if exchange.is_started else "cancelled"
        except Exception as error:
            await _report(exchange, error)
        self._gateway.metrics.requests.labels("http", operation, exchange.code).inc()

    async def _admit(self, exchange: Exchange) -> bool:
        """Responds to the requests that must not reach a handler, and returns whether this one may.

        A gateway without tokens trusts everyone who can reach it. However, it must not trust the web pages that a user
        on the same network visits. Such a page could send requests to the gateway's address. With DNS rebinding, the
        page could also make its own domain name resolve to the gateway. TLS already prevents DNS rebinding.
        """
        headers, is_encrypted = exchange.headers, exchange.scope["scheme"] == "https"
        host, origin = headers.get("host", ""), headers.get("origin")
        # Browsers send no Origin header when a page embeds a URL as an image or a script.
        is_embedded = headers.get("sec-fetch-site") in ("cross-site", "same-site") and origin is None
        if self._settings.certificate is not None and not is_encrypted:
            await exchange.refuse(400, "tls_required", "this gateway requires TLS: use https://")
        elif not (is_encrypted or is_local_host(host) or host_name(host) in self._settings.hosts):
            remedy = "use an IP address, or start the gateway with --allow-host"
            await exchange.refuse(421, "wrong_host", f"unknown host name: {remedy} (host=`{shown(host_name(host))}`)")
        elif is_embedded or (origin is not None and origin.lower() not in self._settings.origins):
            problem = "web pages may call the gateway only if it was started with --allow-origin for their origin"
            await exchange.refuse(403, "wrong_origin", f"{problem} (origin=`{shown(origin or '')}`)")
        else:
            if origin is not None:
                exchange.response_headers["access-control-allow-origin"] = origin
            if origin is None or exchange.scope["method"] != "OPTIONS":
                return True
            exchange.response_headers |= PREFLIGHT
            await exchange.respond(204)
        return False


async def _route_of(exchange: Exchange) -> tuple[Route, dict[str, str]] | None:
    """Returns the route and the parameters in the path, or responds with an error and returns None."""
    method, path = exchange.scope["method"], exchange.scope["path"].removesuffix("/") or "/"
    matches = {route.method: (route, found.groupdict()) for one, route in _PATTERNS if (found := one.fullmatch(path))}
    if method in matches:
        return matches[method]
    if matches:
        exchange.response_headers["allow"] = ", ".join(matches)
        await exchange.refuse(405, "wrong_method", f"use {' or '.join(matches)} for this path")
    else:
        hint = f"paths begin with {TOPIC}, such as /v1/topics/public/default/orders/messages; see /openapi.json"
        await exchange.refuse(404, "no_such_path", f"no such path: {hint}")
    return None


async def _report(exchange: Exchange, error: Exception) -> None:
    status, message = for_caller(error, has_token="authorization" in exchange.headers)
    if status is INTERNAL:
        log.error("an HTTP request failed unexpectedly", exc_info=error)
    exchange.code = status.code
    if not exchange.is_started:
        details: dict[str, object] = {}
        if isinstance(error, MagnetarError) and (outcomes := outcomes_of(error)):
            details = {"outcomes": outcomes, "ids": [None if id is None else str(id) for id in error.ids]}
        await exchange.refuse(status.http, status.code, message, **details)
